//! `VolumeService` handlers and pagination.

use ashlar_control::credentials::CredentialRole;
use ashlar_control::failover::PathPolicy;
use ashlar_control::hosts::{GrantHost, HostCommand, KeySet};
use ashlar_control::ids::VolumeId;
use ashlar_control::integrity::IntegrityCommand;
use ashlar_control::state::{EXTENT_BYTES, State};
use ashlar_control::volumes::{self, Deletion, Format, VolumeCommand};
use ashlar_control::{ClusterView, Command, operator, projects, trash};
use ashlar_nvme::{Nqn, redact_host_nqn};
use ashlar_proto::names::Name;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::volume_service_server::VolumeService;
use ashlar_proto::v1::{
    AcceptLostBlocksRequest, AcceptLostBlocksResponse, BindHostRequest, BindHostResponse, CancelScrubRequest,
    CancelScrubResponse, CheckHostRequest, CheckHostResponse, CheckVolumeRequest, CheckVolumeResponse,
    ClearReservationRequest, ClearReservationResponse, CloneVolumeRequest, CloneVolumeResponse,
    CreateVolumeRequest, CreateVolumeResponse, DeleteVolumeRequest, DeleteVolumeResponse,
    FlattenVolumeRequest, FlattenVolumeResponse, GetCapacityRequest, GetCapacityResponse, GetVolumeRequest,
    GetVolumeResponse, GrantHostRequest, GrantHostResponse, ListVolumesRequest, ListVolumesResponse,
    MeasureLatencyRequest, MeasureLatencyResponse, MoveVolumeRequest, MoveVolumeResponse,
    RecordFormatRequest, RecordFormatResponse, RecoverVolumeRequest, RecoverVolumeResponse,
    RegisterHostRequest, RegisterHostResponse, RevertVolumeRequest, RevertVolumeResponse, RevokeHostRequest,
    RevokeHostResponse, ScrubVolumeRequest, ScrubVolumeResponse, UpdateVolumeRequest, UpdateVolumeResponse,
    Volume,
};
use ashlar_workflows as workflows;
use ashlar_workflows::lookup::{page_size, resource_id, volume_not_found};
use ashlar_workflows::trash::check_hosts_can_change;
use ashlar_workflows::volumes::CreatedClone;
use ashlar_workflows::volumes::spec::{mask_field, validate_create};
use prost::Message as _;
use tonic::{Request, Response, Status};
use uuid::Uuid;

use super::requests::{
    describe_volume, describe_volume_by_name, find, resolve_mutable_volume, resolve_volume,
    state_for_listing, to_proto, update_fields,
};
use super::status::{add_observed_status, check_no_connected_hosts};
use super::usage::add_usage;
use crate::authorization::host_scope::check_host_may_format;
use crate::authorization::login;
use crate::context::Api;
use crate::features::failover::refresh_host_paths;
use crate::features::hosts::bindings::{Worker, bind_attachment};
use crate::features::hosts::registry::{check_host_is_registered, renew_host};
use crate::features::hosts::revocation::{grants_of, revoke_and_fence};
use crate::features::hosts::service::{DEFAULT_KEY_TYPES, generate_keys};
use crate::features::integrity::{accept_lost, change_scrub};
use crate::features::latency::volume_latency;
use crate::features::nodes::service::resolve_node;
use crate::features::operations::{
    accept_operation_name, flatten_operation_name, revert_operation_name, scrub_operation_name,
};

/// Page limits in volumes and bytes. They keep a response below the 4 MiB gRPC message limit even after live status is
/// added.
const PAGE_MAX: usize = 1000;
const PAGE_BYTES_MAX: usize = 2 << 20;

/// The fields, with their subfields, that the CSI controller plugin and a shared console may update.
const ROUTINE_FIELDS: [&str; 3] = ["size_bytes", "replica_count", "io_limits"];

/// The order of a listing: project, name and ID. Names can collide during control plane recovery.
type SortKey<'a> = (&'a str, &'a str, VolumeId);

fn parse_page_token(token: &str) -> Option<SortKey<'_>> {
    let [project, name, id] = <[&str; 3]>::try_from(Vec::from_iter(token.split('/'))).ok()?;
    Some((project, name, VolumeId(id.parse().ok()?)))
}

/// Returns the requested page. The token is the sort key of the last volume returned, so concurrent creates and deletes
/// cause no duplicates or gaps. Only the page is described, because all volumes together can have 50 MB of hosts.
fn page<T>(
    mut all: Vec<(SortKey<'_>, T)>,
    request: &ListVolumesRequest,
    describe: impl Fn(VolumeId, T) -> Volume,
) -> Result<ListVolumesResponse, Status> {
    if !request.page_token.is_empty() {
        let after = parse_page_token(&request.page_token);
        let after = after.ok_or_else(|| Reason::InvalidField.status("invalid page_token"))?;
        all.retain(|(key, _)| *key > after);
    }
    all.sort_by_key(|(key, _)| *key);
    let size = page_size(request.page_size, PAGE_MAX);
    let mut response = ListVolumesResponse::default();
    let mut bytes = 0;
    for ((_, _, id), record) in all {
        let volume = describe(id, record);
        bytes += volume.encoded_len();
        let is_full = response.volumes.len() == size || bytes > PAGE_BYTES_MAX;
        if is_full && let Some(last) = response.volumes.last() {
            response.next_page_token = format!("{}/{}/{}", last.project, last.display_name, last.uid);
            break;
        }
        response.volumes.push(volume);
    }
    Ok(response)
}

fn check_nqn(nqn: &str) -> Result<(), Status> {
    Nqn::parse(nqn)
        .map(drop)
        .map_err(|error| Reason::InvalidField.status(format!("host_nqn: {nqn:?}: {error}")))
}

/// Resolves the volume of a request that grants or revokes one host's access.
async fn resolve_for_host(api: &Api, name: &str) -> Result<VolumeId, Status> {
    let id = resolve_mutable_volume(api, resource_id("volumes", name)?).await?;
    api.plane.read_local(move |state| check_hosts_can_change(state, id)).await??;
    if api.plane.read(move |state| find(state, id)).await?.is_some_and(|volume| volume.allow_any_host) {
        let text = "the volume allows any host; per-host access does not apply";
        return Err(Reason::AnyHostAllowed.status(text));
    }
    Ok(id)
}

#[tonic::async_trait]
impl VolumeService for Api {
    async fn list_volumes(
        &self,
        request: Request<ListVolumesRequest>,
    ) -> Result<Response<ListVolumesResponse>, Status> {
        let (state, observation) = state_for_listing(self).await?;
        let mut listed = Vec::new();
        for (id, volume) in self.scope.volumes(&state) {
            if !volume.is_hidden() && self.scope.lists(volume.project()) {
                listed.push(((volume.project(), volume.bare_name(), id), volume));
            }
        }
        let mut response = page(listed, request.get_ref(), |id, volume| to_proto(&state, id, volume))?;
        add_observed_status(self, observation, &mut response.volumes).await;
        if request.get_ref().include_usage {
            add_usage(self, &mut response.volumes).await;
        }
        for volume in &mut response.volumes {
            redact_host_nqns(&request, volume);
        }
        Ok(Response::new(response))
    }

    async fn get_volume(
        &self,
        request: Request<GetVolumeRequest>,
    ) -> Result<Response<GetVolumeResponse>, Status> {
        let GetVolumeRequest { name, host_nqn, allow_stale, include_usage } = request.get_ref();
        check_host(&request, host_nqn)?;
        let mut volume = describe_volume_by_name(self, resource_id("volumes", name)?, *allow_stale).await?;
        if !host_nqn.is_empty() {
            volume.revoking_host_nqns.clear();
            volume.reservation = None;
            volume.host_nqns.retain(|host| host == host_nqn);
            volume.read_only_host_nqns.retain(|host| host == host_nqn);
            volume.keyed_host_nqns.retain(|host| host == host_nqn);
            volume.host_bindings.retain(|binding| binding.host_nqn == *host_nqn);
            volume.connected_host_nqns.retain(|host| host == host_nqn);
            if volume.host_nqns.is_empty() {
                // A restored control plane may have lost the grant, so report "not ready" until recovery completes.
                resolve_mutable_volume(self, resource_id("volumes", name)?).await?;
                // Do not reveal the volume's existence to hosts without access.
                return Err(volume_not_found(resource_id("volumes", name)?));
            }
        }
        if *include_usage {
            add_usage(self, std::slice::from_mut(&mut volume)).await;
        }
        redact_host_nqns(&request, &mut volume);
        Ok(Response::new(GetVolumeResponse { volume: Some(volume) }))
    }

    async fn measure_latency(
        &self,
        request: Request<MeasureLatencyRequest>,
    ) -> Result<Response<MeasureLatencyResponse>, Status> {
        Ok(Response::new(volume_latency(self, request.get_ref()).await?))
    }

    async fn create_volume(
        &self,
        request: Request<CreateVolumeRequest>,
    ) -> Result<Response<CreateVolumeResponse>, Status> {
        login::check_new_volume(&request, request.get_ref())?;
        // The state machine must be deterministic, so the proposer chooses the ID.
        let volume = VolumeId(Uuid::new_v4());
        let new = validate_create(&self.scope, request.into_inner())?;
        workflows::execute(self, operator::Request::CreateVolume { volume, new }).await?;
        // The volume is committed. Its nodes set it up on their own, so its status may not be ready yet.
        Ok(Response::new(CreateVolumeResponse { volume: Some(describe_volume(self, volume).await?) }))
    }

    async fn clone_volume(
        &self,
        request: Request<CloneVolumeRequest>,
    ) -> Result<Response<CloneVolumeResponse>, Status> {
        login::check_copy(&request, request.get_ref().volume.as_ref())?;
        let authority = self.authority(&request);
        let api = self.clone();
        let request = request.into_inner();
        // Continue if the client times out, so that its retry finds the clone even if snapshots are slow.
        let created = ashlar_telemetry::grpc::run_to_completion(async move {
            workflows::volumes::create_clone(&api, &request, authority).await
        });
        let CreatedClone { id, already_existed } = created.await??;
        Ok(Response::new(CloneVolumeResponse {
            volume: Some(describe_volume(self, id).await?),
            already_existed,
        }))
    }

    async fn flatten_volume(
        &self,
        request: Request<FlattenVolumeRequest>,
    ) -> Result<Response<FlattenVolumeResponse>, Status> {
        let volume = resolve_mutable_volume(self, resource_id("volumes", &request.get_ref().name)?).await?;
        workflows::trash::flatten(self, volume).await?;
        // Operations are listed from local state, which this read brings up to date.
        self.plane.read(|_| ()).await?;
        Ok(Response::new(FlattenVolumeResponse { operation: flatten_operation_name(&volume.to_string()) }))
    }

    async fn revert_volume(
        &self,
        request: Request<RevertVolumeRequest>,
    ) -> Result<Response<RevertVolumeResponse>, Status> {
        let RevertVolumeRequest { name, snapshot } = request.get_ref();
        let id = workflows::volumes::revert(self, resource_id("volumes", name)?, snapshot).await?;
        let volume = describe_volume(self, id).await?;
        Ok(Response::new(RevertVolumeResponse {
            operation: revert_operation_name(&volume.name),
            volume: Some(volume),
        }))
    }

    async fn check_volume(
        &self,
        request: Request<CheckVolumeRequest>,
    ) -> Result<Response<CheckVolumeResponse>, Status> {
        let new = validate_create(&self.scope, request.into_inner().request.unwrap_or_default())?;
        let volume = VolumeId(Uuid::new_v4());
        let state = workflows::dry_run(self, operator::Request::CreateVolume { volume, new }).await?;
        // The volume does not exist, so it has no identifiers.
        let volume = find(&state, volume).map(|volume| Volume {
            name: String::new(),
            uid: String::new(),
            subsystem_nqn: String::new(),
            ..volume
        });
        Ok(Response::new(CheckVolumeResponse { volume }))
    }

    async fn get_capacity(
        &self,
        request: Request<GetCapacityRequest>,
    ) -> Result<Response<GetCapacityResponse>, Status> {
        let spec = request.into_inner().spec;
        let request = CreateVolumeRequest { display_name: "unused".to_owned(), spec, ..Default::default() };
        let new = validate_create(&self.scope, request)?;
        let (capacity, replica_count) = self
            .plane
            .query(|view| {
                let state = trash::without_purgeable(view);
                let capacity = volumes::capacity(ClusterView { state: &state, ..view }, &new);
                (capacity, new.resolve_spec(view.state).replica_count)
            })
            .await?;
        let project = self.scope.home().to_owned();
        let quota_left_bytes =
            self.plane.read_local(move |state| projects::quota_left_bytes(state, &project)).await?;
        let allowed_bytes = quota_left_bytes
            .map_or(u64::MAX, |left| left / u64::from(replica_count) / EXTENT_BYTES * EXTENT_BYTES);
        Ok(Response::new(match capacity {
            Ok((capacity, domain)) => GetCapacityResponse {
                max_volume_bytes: capacity.largest_bytes.min(allowed_bytes),
                available_bytes: capacity.total_bytes.min(allowed_bytes),
                unusable_bytes: capacity.unusable_bytes,
                failure_domain: domain.to_string(),
                reason: String::new(),
            },
            Err(error) => GetCapacityResponse { reason: error.to_string(), ..GetCapacityResponse::default() },
        }))
    }

    async fn update_volume(
        &self,
        request: Request<UpdateVolumeRequest>,
    ) -> Result<Response<UpdateVolumeResponse>, Status> {
        let role = request.extensions().get().copied();
        let is_shared_console = login::is_from_shared_console(&request);
        let may_lower_replicas = login::require_recent(&request, "lower the replica count of a volume");
        let UpdateVolumeRequest { volume, update_mask, confirmation } = request.into_inner();
        let volume = volume.unwrap_or_default();
        let mask = update_mask.unwrap_or_default();
        let is_routine = |path: &String| {
            mask_field(path).split('.').next().is_some_and(|field| ROUTINE_FIELDS.contains(&field))
        };
        if !mask.paths.iter().all(is_routine) {
            let fields = ROUTINE_FIELDS.join(", ");
            if is_shared_console {
                return Err(login::refusal(&format!("update other fields than {fields}")));
            }
            if role == Some(CredentialRole::CsiController) {
                return Err(
                    Reason::NotAllowed.status(format!("this credential's role can only update {fields}"))
                );
            }
        }
        if let Err(refusal) = may_lower_replicas
            && mask.paths.iter().any(|path| mask_field(path) == "replica_count")
        {
            let id = resolve_volume(self, resource_id("volumes", &volume.name)?).await?;
            let current = self.plane.read(|state| state.volumes.get(&id).map(|item| item.spec.replica_count));
            let wanted = volume.spec.as_ref().map_or(0, |spec| spec.replica_count);
            if current.await?.is_some_and(|current| wanted < current) {
                return Err(refusal);
            }
        }
        let api = self.with_confirmation(confirmation);
        let volume = update_fields(&api, resource_id("volumes", &volume.name)?, &volume, &mask.paths).await?;
        Ok(Response::new(UpdateVolumeResponse { volume: Some(volume) }))
    }

    async fn grant_host(
        &self,
        request: Request<GrantHostRequest>,
    ) -> Result<Response<GrantHostResponse>, Status> {
        let GrantHostRequest { name, host_nqn: host, exclusive, read_only, generate_keys: is_keyed, unbound } =
            request.into_inner();
        check_nqn(&host)?;
        let volume = resolve_for_host(self, &name).await?;
        let keys = if is_keyed { generate_keys(DEFAULT_KEY_TYPES)? } else { KeySet::new() };
        let grant = GrantHost {
            volume,
            host,
            is_exclusive: exclusive,
            is_read_only: read_only,
            keys,
            is_unbound: unbound,
        };
        workflows::submit(self, Command::Host(HostCommand::Grant(grant))).await?;
        Ok(Response::new(GrantHostResponse { volume: Some(describe_volume(self, volume).await?) }))
    }

    async fn bind_host(
        &self,
        request: Request<BindHostRequest>,
    ) -> Result<Response<BindHostResponse>, Status> {
        check_host(&request, &request.get_ref().host_nqn)?;
        let worker = Worker::of(&request, &request.get_ref().worker_key);
        let request = request.into_inner();
        check_nqn(&request.host_nqn)?;
        let name = resource_id("volumes", &request.name)?;
        let volume = resolve_mutable_volume(self, name).await?;
        let state = self.plane.read_local(State::clone).await?;
        // Do not reveal the volume's existence to hosts without access.
        if !state.visible_volume(volume).is_some_and(|volume| volume.grants.lists(&request.host_nqn)) {
            return Err(volume_not_found(name));
        }
        bind_attachment(self, volume, request, worker).await?;
        Ok(Response::new(BindHostResponse {}))
    }

    async fn revoke_host(
        &self,
        request: Request<RevokeHostRequest>,
    ) -> Result<Response<RevokeHostResponse>, Status> {
        let RevokeHostRequest { name, host_nqn: host } = request.into_inner();
        let is_name = Name::parse(&host).is_ok();
        if !is_name {
            check_nqn(&host)?;
        }
        let volume = resolve_for_host(self, &name).await?;
        let mut hosts = grants_of(&self.plane.read(State::clone).await?, volume, &host);
        // An update of the list may have removed the NQN without waiting for its writes.
        if !is_name && !hosts.contains(&host) {
            hosts.push(host);
        }
        revoke_and_fence(self, volume, hosts).await?;
        Ok(Response::new(RevokeHostResponse { volume: Some(describe_volume(self, volume).await?) }))
    }

    async fn register_host(
        &self,
        request: Request<RegisterHostRequest>,
    ) -> Result<Response<RegisterHostResponse>, Status> {
        renew_host(self, request.into_inner().host).await?;
        Ok(Response::new(RegisterHostResponse {}))
    }

    async fn check_host(
        &self,
        request: Request<CheckHostRequest>,
    ) -> Result<Response<CheckHostResponse>, Status> {
        check_host_is_registered(self, request.into_inner().host).await?;
        Ok(Response::new(CheckHostResponse {}))
    }

    async fn record_format(
        &self,
        request: Request<RecordFormatRequest>,
    ) -> Result<Response<RecordFormatResponse>, Status> {
        check_host(&request, &request.get_ref().host_nqn)?;
        check_host_may_format(self, &request).await?;
        let worker = Worker::of(&request, &request.get_ref().worker_key);
        let RecordFormatRequest { name, host_nqn: host, filesystem, done, .. } = request.into_inner();
        let volume = resolve_mutable_volume(self, resource_id("volumes", &name)?).await?;
        self.plane.read_local(|state| worker.check_claim(state, &host)).await??;
        // A line break would let a host forge lines in the description of the volume.
        if filesystem.contains(char::is_control) {
            return Err(Reason::InvalidField.status("filesystem: must not have control characters"));
        }
        let format = Format { filesystem, is_done: done };
        workflows::submit(self, Command::Volume(VolumeCommand::RecordFormat { volume, host, format }))
            .await?;
        Ok(Response::new(RecordFormatResponse {}))
    }

    async fn move_volume(
        &self,
        request: Request<MoveVolumeRequest>,
    ) -> Result<Response<MoveVolumeResponse>, Status> {
        let MoveVolumeRequest { name, node, force } = request.get_ref();
        let volume = resolve_mutable_volume(self, resource_id("volumes", name)?).await?;
        let to = resolve_node(self, node).await?;
        let paths = if *force { PathPolicy::Force } else { PathPolicy::Preserve };
        if paths == PathPolicy::Preserve
            && let Some(primary) =
                self.plane.read_local(move |state| state.volumes.get(&volume)?.primary).await?
        {
            refresh_host_paths(self, primary.node).await?;
        }
        workflows::failover::switch_over(self, volume, to, paths).await?;
        Ok(Response::new(MoveVolumeResponse {}))
    }

    async fn recover_volume(
        &self,
        request: Request<RecoverVolumeRequest>,
    ) -> Result<Response<RecoverVolumeResponse>, Status> {
        let RecoverVolumeRequest { name, node, accept_data_loss } = request.get_ref();
        if !accept_data_loss {
            let text = "recovery can lose recent writes; set accept_data_loss to proceed";
            return Err(Reason::InvalidField.status(text));
        }
        let volume = resolve_volume(self, resource_id("volumes", name)?).await?;
        let from = resolve_node(self, node).await?;
        workflows::execute(self, operator::Request::RecoverVolume { volume, from }).await?;
        tracing::warn!(%volume, node = %from, "recovered volume with accepted data loss");
        Ok(Response::new(RecoverVolumeResponse {}))
    }

    async fn scrub_volume(
        &self,
        request: Request<ScrubVolumeRequest>,
    ) -> Result<Response<ScrubVolumeResponse>, Status> {
        let volumes =
            change_scrub(self, &request.get_ref().name, |volume| IntegrityCommand::StartScrub { volume })
                .await?;
        let operations = volumes.iter().map(|volume| scrub_operation_name(volume)).collect();
        Ok(Response::new(ScrubVolumeResponse { volumes, operations }))
    }

    async fn cancel_scrub(
        &self,
        request: Request<CancelScrubRequest>,
    ) -> Result<Response<CancelScrubResponse>, Status> {
        change_scrub(self, &request.get_ref().name, |volume| IntegrityCommand::CancelScrub { volume })
            .await?;
        Ok(Response::new(CancelScrubResponse {}))
    }

    async fn accept_lost_blocks(
        &self,
        request: Request<AcceptLostBlocksRequest>,
    ) -> Result<Response<AcceptLostBlocksResponse>, Status> {
        let volumes = accept_lost(self, request.get_ref()).await?;
        let operations = volumes.iter().map(|volume| accept_operation_name(volume)).collect();
        Ok(Response::new(AcceptLostBlocksResponse { operations }))
    }

    async fn clear_reservation(
        &self,
        request: Request<ClearReservationRequest>,
    ) -> Result<Response<ClearReservationResponse>, Status> {
        let volume = resolve_mutable_volume(self, resource_id("volumes", &request.get_ref().name)?).await?;
        workflows::submit(self, Command::Volume(VolumeCommand::ClearReservations { volume })).await?;
        Ok(Response::new(ClearReservationResponse {}))
    }

    async fn delete_volume(
        &self,
        request: Request<DeleteVolumeRequest>,
    ) -> Result<Response<DeleteVolumeResponse>, Status> {
        let role = request.extensions().get::<CredentialRole>().copied();
        if role == Some(CredentialRole::CsiController) && request.get_ref().purge {
            return Err(Reason::NotAllowed.status("this credential's role cannot purge volumes"));
        }
        if login::is_from_shared_console(&request) && request.get_ref().purge {
            return Err(login::refusal("purge volumes"));
        }
        let volume = resolve_volume(self, resource_id("volumes", &request.get_ref().name)?).await?;
        let DeleteVolumeRequest { force, purge, .. } = request.into_inner();
        // Do not have anyone disconnect hosts for a deletion that is refused anyway.
        let is_protected = self
            .plane
            .read_local(move |state| state.volumes.get(&volume).is_some_and(|item| item.spec.is_protected))
            .await?;
        if !force && !is_protected {
            check_no_connected_hosts(self, volume).await?;
        }
        let deletion = if purge { Deletion::Permanent } else { Deletion::ToTrash };
        let trashed_as = workflows::trash::delete_volume(self, volume, deletion).await?;
        self.secure_against_recovery().await;
        Ok(Response::new(DeleteVolumeResponse { trashed_as: trashed_as.unwrap_or_default() }))
    }
}

/// Restricts the CSI node plugin to volumes attached to its own host, by requiring a host NQN. All plugin instances
/// share one credential, but host NQNs are random per attachment and known only to that host.
fn check_host<T>(request: &Request<T>, host_nqn: &str) -> Result<(), Status> {
    match request.extensions().get() {
        Some(role @ CredentialRole::CsiNode) if host_nqn.is_empty() => {
            let text = format!("host_nqn is required for credentials with role {role}");
            Err(Reason::NotAllowed.status(text))
        }
        _ => Ok(()),
    }
}

/// Redacts host NQNs for the viewer role, keeping them distinguishable. A full NQN is enough to connect and write.
fn redact_host_nqns<T>(request: &Request<T>, volume: &mut Volume) {
    if request.extensions().get() != Some(&CredentialRole::Viewer) {
        return;
    }
    if let Some(reservation) = &mut volume.reservation {
        reservation.registrants.iter_mut().for_each(super::reservations::redact_host_id);
    }
    let lists = [
        &mut volume.host_nqns,
        &mut volume.read_only_host_nqns,
        &mut volume.revoking_host_nqns,
        &mut volume.connected_host_nqns,
        &mut volume.keyed_host_nqns,
    ];
    let bound = volume.host_bindings.iter_mut().map(|binding| &mut binding.host_nqn);
    for nqn in lists.into_iter().flatten().chain(bound) {
        *nqn = redact_host_nqn(nqn);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Returns the entry of a volume, whose record is its name.
    fn entry(name: &str, number: u128) -> (SortKey<'_>, &str) {
        (("", name, VolumeId(Uuid::from_u128(number))), name)
    }

    fn describe(id: VolumeId, name: &str) -> Volume {
        Volume { display_name: name.to_owned(), uid: id.to_string(), ..Volume::default() }
    }

    #[test]
    fn pagination_lists_each_volume_once() {
        let all = [entry("a", 1), entry("b", 1), entry("b", 2), entry("c", 1), entry("d", 1)];
        let mut request = ListVolumesRequest { page_size: 2, ..Default::default() };
        let mut seen = Vec::new();
        loop {
            let page = page(all.into_iter().rev().collect(), &request, describe).expect("valid page token");
            assert!((1..=2).contains(&page.volumes.len()));
            seen.extend(page.volumes);
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                break;
            }
        }
        assert_eq!(seen, all.map(|((_, _, id), name)| describe(id, name)));
        request.page_token = "x".to_owned();
        assert!(page(all.to_vec(), &request, describe).is_err());
    }

    #[test]
    fn page_of_large_volumes_fits_a_message_and_costs_only_its_own_volumes() {
        let described = Cell::new(0);
        let first = page(vec![entry("e", 1); 20], &ListVolumesRequest::default(), |id, name| {
            described.update(|count| count + 1);
            // The maximum number of hosts, each with an NQN of maximum length.
            Volume { host_nqns: vec!["n".repeat(223); 1024], ..describe(id, name) }
        });
        let first = first.expect("list first page");
        assert!((1..19).contains(&first.volumes.len()) && first.encoded_len() < 4 << 20);
        assert_eq!(described.get(), first.volumes.len() + 1);
    }
}
