//! `BackupRecoveryService` handlers.

use ashlar_proto::v1;
use ashlar_proto::v1::backup_recovery_service_server::BackupRecoveryService;
use ashlar_workflows as workflows;
use tonic::{Request, Response, Status};

use crate::context::Api;

#[tonic::async_trait]
impl BackupRecoveryService for Api {
    async fn plan_recovery(
        &self,
        request: Request<v1::PlanRecoveryRequest>,
    ) -> Result<Response<v1::PlanRecoveryResponse>, Status> {
        let request = request.into_inner();
        let plan = self
            .query_target(async move |client| workflows::backups::plan_recovery(client, &request).await)
            .await?;
        Ok(Response::new(plan))
    }

    async fn apply_recovery(
        &self,
        request: Request<v1::ApplyRecoveryRequest>,
    ) -> Result<Response<v1::ApplyRecoveryResponse>, Status> {
        let request = request.into_inner();
        let id = self
            .run_transfer(async move |client| workflows::backups::apply_recovery(client, request).await)
            .await?;
        Ok(Response::new(v1::ApplyRecoveryResponse { volume_uid: id.to_string() }))
    }
}
