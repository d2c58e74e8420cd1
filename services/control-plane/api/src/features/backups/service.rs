//! `BackupService` handlers.

use ashlar_control::backups::BackupCommand;
use ashlar_control::ids::VolumeId;
use ashlar_control::state::State;
use ashlar_proto::v1;
use ashlar_proto::v1::backup_service_server::BackupService;
use ashlar_workflows as workflows;
use ashlar_workflows::backups::list_targets;
use ashlar_workflows::lookup::{resolve_in, resource_id};
use tonic::{Request, Response, Status};

use super::target_checks;
use crate::authorization::login;
use crate::context::Api;
use crate::features::volumes::requests::describe_volume;
use crate::pagination::{sign_token, verify_token};

type Reply<T> = Result<Response<T>, Status>;

/// Returns the volumes of a project that were backed up, or have a policy, for a target that no longer exists.
fn with_lost_targets(state: &State, project: &str) -> impl Iterator<Item = VolumeId> {
    let visible =
        state.volumes.iter().filter(move |(_, volume)| volume.project() == project && !volume.is_hidden());
    visible.filter_map(move |(id, volume)| {
        let of_policies = volume.policies.iter().filter_map(|item| item.policy.target.as_ref());
        let mut targets = volume.backup_targets.iter().chain(of_policies);
        targets.any(|target| !state.backups.targets.contains_key(target)).then_some(*id)
    })
}

#[tonic::async_trait]
impl BackupService for Api {
    async fn set_backup_target(
        &self,
        request: Request<v1::SetBackupTargetRequest>,
    ) -> Reply<v1::SetBackupTargetResponse> {
        let request = request.into_inner();
        let before = self.plane.read(State::clone).await?;
        let target = self
            .with_confirmation(request.confirmation.clone())
            .run_transfer(async |client| workflows::backups::set_target(client, request).await)
            .await?;
        let node_errors = target_checks::wait_for_other_nodes(self, &before, &target.display_name).await;
        Ok(Response::new(v1::SetBackupTargetResponse { target: Some(target), node_errors }))
    }

    async fn update_backup_target(
        &self,
        request: Request<v1::UpdateBackupTargetRequest>,
    ) -> Reply<v1::UpdateBackupTargetResponse> {
        let request = request.into_inner();
        let target = self
            .with_confirmation(request.confirmation.clone())
            .run_transfer(async |client| workflows::backups::update_target(client, request).await)
            .await?;
        Ok(Response::new(v1::UpdateBackupTargetResponse { target: Some(target) }))
    }

    async fn list_backup_targets(
        &self,
        request: Request<v1::ListBackupTargetsRequest>,
    ) -> Reply<v1::ListBackupTargetsResponse> {
        let read = self.read_state(request.get_ref().allow_stale).await?;
        let targets = list_targets(&read.state, &self.scope);
        Ok(Response::new(v1::ListBackupTargetsResponse { targets, stale: read.is_stale() }))
    }

    async fn delete_backup_target(
        &self,
        request: Request<v1::DeleteBackupTargetRequest>,
    ) -> Reply<v1::DeleteBackupTargetResponse> {
        let v1::DeleteBackupTargetRequest { name, force } = request.into_inner();
        let name = resource_id("backupTargets", &name)?.to_owned();
        workflows::backups::change_backups(self, BackupCommand::RemoveTarget { name, force }).await?;
        Ok(Response::new(v1::DeleteBackupTargetResponse {}))
    }

    async fn create_backup(
        &self,
        request: Request<v1::CreateBackupRequest>,
    ) -> Reply<v1::CreateBackupResponse> {
        let request = request.into_inner();
        self.run_transfer(async move |client| workflows::backups::create_backup(client, &request).await)
            .await
            .map(Response::new)
    }

    async fn list_backups(&self, request: Request<v1::ListBackupsRequest>) -> Reply<v1::ListBackupsResponse> {
        let request = request.into_inner();
        self.query_target(async move |client| {
            workflows::backups::catalog::list_backups(client, &request).await
        })
        .await
        .map(Response::new)
    }

    async fn get_backup(&self, request: Request<v1::GetBackupRequest>) -> Reply<v1::GetBackupResponse> {
        let name = request.into_inner().name;
        let backup = self
            .query_target(async move |client| workflows::backups::catalog::get_backup(client, &name).await)
            .await?;
        Ok(Response::new(v1::GetBackupResponse { backup: Some(backup) }))
    }

    async fn delete_backup(
        &self,
        request: Request<v1::DeleteBackupRequest>,
    ) -> Reply<v1::DeleteBackupResponse> {
        let name = request.into_inner().name;
        self.run_transfer(async move |client| workflows::backups::delete_backup(client, &name).await).await?;
        Ok(Response::new(v1::DeleteBackupResponse {}))
    }

    async fn delete_backup_series(
        &self,
        request: Request<v1::DeleteBackupSeriesRequest>,
    ) -> Reply<v1::DeleteBackupSeriesResponse> {
        let name = request.into_inner().name;
        self.run_transfer(async move |client| workflows::backups::delete_series(client, &name).await).await?;
        Ok(Response::new(v1::DeleteBackupSeriesResponse {}))
    }

    async fn verify_backup(
        &self,
        request: Request<v1::VerifyBackupRequest>,
    ) -> Reply<v1::VerifyBackupResponse> {
        let mut request = request.into_inner();
        // The token says what has been verified and what digest comes next, so it decides whether a backup is damaged.
        request.page_token = verify_token(&request.page_token)?.to_owned();
        let mut response = self
            .query_target(async move |client| workflows::backups::verify_backup(client, &request).await)
            .await?;
        response.next_page_token = sign_token(&response.next_page_token)?;
        Ok(Response::new(response))
    }

    async fn restore_backup(
        &self,
        request: Request<v1::RestoreBackupRequest>,
    ) -> Reply<v1::RestoreBackupResponse> {
        login::check_copy(&request, request.get_ref().volume.as_ref())?;
        let authority = self.authority(&request);
        let request = request.into_inner();
        let id = self
            .run_transfer(async move |client| {
                workflows::backups::restore_backup(client, request, authority).await
            })
            .await?;
        Ok(Response::new(v1::RestoreBackupResponse { volume: Some(describe_volume(self, id).await?) }))
    }

    async fn restore_backup_in_place(
        &self,
        request: Request<v1::RestoreBackupInPlaceRequest>,
    ) -> Reply<v1::RestoreBackupInPlaceResponse> {
        let request = request.into_inner();
        let started = self
            .run_transfer(async move |client| workflows::backups::restore_in_place(client, &request).await)
            .await?;
        let volume = Some(describe_volume(self, started.volume).await?);
        Ok(Response::new(v1::RestoreBackupInPlaceResponse { volume, snapshot: started.snapshot }))
    }

    async fn dismiss_stopped_backups(
        &self,
        request: Request<v1::DismissStoppedBackupsRequest>,
    ) -> Reply<v1::DismissStoppedBackupsResponse> {
        let state = self.plane.read(State::clone).await?;
        let selected = match (resource_id("volumes", &request.get_ref().volume)?, self.scope.project()) {
            ("-", None) => vec![None],
            ("-", Some(project)) => with_lost_targets(&state, project).map(Some).collect(),
            (name, _) => vec![Some(resolve_in(&state, &self.scope, name)?)],
        };
        for volume in selected {
            workflows::backups::change_backups(self, BackupCommand::DismissStopped { volume }).await?;
        }
        Ok(Response::new(v1::DismissStoppedBackupsResponse {}))
    }

    async fn acknowledge_restore_damage(
        &self,
        request: Request<v1::AcknowledgeRestoreDamageRequest>,
    ) -> Reply<v1::AcknowledgeRestoreDamageResponse> {
        let name = request.into_inner().name;
        self.run_transfer(async move |client| {
            workflows::backups::acknowledge_unrestored(client, &name).await
        })
        .await?;
        Ok(Response::new(v1::AcknowledgeRestoreDamageResponse {}))
    }

    async fn promote_standby(
        &self,
        request: Request<v1::PromoteStandbyRequest>,
    ) -> Reply<v1::PromoteStandbyResponse> {
        let v1::PromoteStandbyRequest { name, force } = request.into_inner();
        self.run_transfer(async move |client| {
            workflows::backups::promote_standby(client, &name, force).await
        })
        .await?;
        Ok(Response::new(v1::PromoteStandbyResponse {}))
    }
}
