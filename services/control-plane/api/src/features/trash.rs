//! `TrashService` handlers.

use ashlar_control::Command;
use ashlar_control::cluster::{ClusterCommand, ClusterUpdate};
use ashlar_control::state::State;
use ashlar_control::trash::{self, TRASH_AGE_STEP_S, TrashSettings, TrashedVolume};
use ashlar_control::volumes::VolumeHealth;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::trash_service_server::TrashService;
use ashlar_proto::{v1, volume_claim};
use ashlar_workflows as workflows;
use ashlar_workflows::Client as _;
use ashlar_workflows::lookup::resource_id;
use ashlar_workflows::scope::bare_name;
use ashlar_workflows::trash::{Undeleted, find_trashed};
use tonic::{Request, Response, Status};

use crate::context::Api;
use crate::convert::timestamp;
use crate::features::health::health_to_proto;
use crate::features::volumes::requests::describe_volume;

type Reply<T> = Result<Response<T>, Status>;

fn settings_to_proto(settings: TrashSettings) -> v1::TrashSettings {
    v1::TrashSettings { retention_seconds: settings.retention_s, minimum_seconds: settings.minimum_s() }
}

/// Estimates the Unix time in seconds at which a volume expires. The time since its deletion is the best guess of its
/// age, as far as it agrees with the recorded one (CONTROL C62).
fn expiry_s(state: &State, trashed: TrashedVolume<'_>, now_s: u64) -> u64 {
    let recorded_s = u64::from(state.trash_ages_s.get(&trashed.id).copied().unwrap_or(0));
    let elapsed_s = now_s.saturating_sub(trashed.entry.deleted_ms / 1000);
    let age_s = elapsed_s.clamp(recorded_s, recorded_s + u64::from(TRASH_AGE_STEP_S));
    now_s + u64::from(state.trash.retention_s).saturating_sub(age_s)
}

fn to_proto(
    state: &State,
    trashed: TrashedVolume<'_>,
    health: VolumeHealth,
    now_s: u64,
) -> v1::TrashedVolume {
    let TrashedVolume { id, volume, entry } = trashed;
    let claim = volume_claim(|key| volume.spec.labels.get(key).cloned());
    v1::TrashedVolume {
        name: format!("trash/{id}"),
        uid: id.to_string(),
        display_name: bare_name(&volume.display_name(id)),
        former_name: volume.bare_name().to_owned(),
        project: volume.project().to_owned(),
        size_bytes: volume.bytes,
        provisioned_bytes: trashed.held_bytes(),
        delete_time: Some(timestamp(entry.deleted_ms / 1000)),
        expire_time: Some(timestamp(expiry_s(state, trashed, now_s))),
        health: health_to_proto(health).into(),
        claim: claim.map(|claim| format!("{}/{}", claim.namespace, claim.name)).unwrap_or_default(),
    }
}

#[tonic::async_trait]
impl TrashService for Api {
    async fn list_trash(&self, _: Request<v1::ListTrashRequest>) -> Reply<v1::ListTrashResponse> {
        // Like a list of volumes, this works without a quorum.
        let state = self.plane.read_local(State::clone).await?;
        let observation = self.plane.observe().await.ok();
        let conditions = observation.as_ref().map(|observation| observation.volume_checker());
        let now_s = self.now_ms() / 1000;
        let mut volumes = Vec::new();
        for trashed in
            trash::trashed(&state).into_iter().filter(|trashed| self.scope.lists(trashed.volume.project()))
        {
            let health = match &conditions {
                Some(conditions) => VolumeHealth::from_conditions(&conditions(trashed.id)),
                None => VolumeHealth::Unknown,
            };
            volumes.push(to_proto(&state, trashed, health, now_s));
        }
        Ok(Response::new(v1::ListTrashResponse { volumes, settings: Some(settings_to_proto(state.trash)) }))
    }

    async fn undelete_volume(
        &self,
        request: Request<v1::UndeleteVolumeRequest>,
    ) -> Reply<v1::UndeleteVolumeResponse> {
        let v1::UndeleteVolumeRequest { name, display_name, confirmation } = request.into_inner();
        let api = self.with_confirmation(confirmation);
        let Undeleted { volume, became_thin } =
            workflows::trash::undelete_volume(&api, resource_id("trash", &name)?, &display_name).await?;
        let volume = Some(describe_volume(self, volume).await?);
        Ok(Response::new(v1::UndeleteVolumeResponse { volume, became_thin }))
    }

    async fn purge_volume(&self, request: Request<v1::PurgeVolumeRequest>) -> Reply<v1::PurgeVolumeResponse> {
        let state = self.plane.read(State::clone).await?;
        let trashed = find_trashed(&state, &self.scope, resource_id("trash", &request.get_ref().name)?)?;
        workflows::trash::purge(self, trashed).await?;
        self.secure_against_recovery().await;
        Ok(Response::new(v1::PurgeVolumeResponse {}))
    }

    async fn update_trash_settings(
        &self,
        request: Request<v1::UpdateTrashSettingsRequest>,
    ) -> Reply<v1::UpdateTrashSettingsResponse> {
        let v1::UpdateTrashSettingsRequest { settings, update_mask, confirmation } = request.into_inner();
        let settings = settings.unwrap_or_default();
        let mut trash = None;
        for path in update_mask.unwrap_or_default().paths {
            match path.as_str() {
                "retention_seconds" => {
                    trash = Some(TrashSettings { retention_s: settings.retention_seconds })
                }
                other => {
                    return Err(
                        Reason::InvalidField.status(format!("update_mask: {other} cannot be changed"))
                    );
                }
            }
        }
        let update = ClusterUpdate { trash, ..ClusterUpdate::default() };
        let api = self.with_confirmation(confirmation);
        workflows::submit(&api, Command::Cluster(ClusterCommand::Update { update })).await?;
        let settings = self.plane.read(|state| state.trash).await?;
        Ok(Response::new(v1::UpdateTrashSettingsResponse { settings: Some(settings_to_proto(settings)) }))
    }
}
