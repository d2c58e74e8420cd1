//! `BackupRecoveryService` handlers.

use ashlar_proto::v1;
use ashlar_proto::v1::backup_recovery_service_server::BackupRecoveryService;
use tonic::{Request, Response, Status};

use crate::context::Api;

#[tonic::async_trait]
impl BackupRecoveryService for Api {
    async fn plan_recovery(
        &self,
        request: Request<v1::PlanRecoveryRequest>,
    ) -> Result<Response<v1::PlanRecoveryResponse>, Status> {
        let request = request.into_inner();
        let plan = self.run_transfer(async move |workflows| workflows.plan_recovery(&request).await).await?;
        Ok(Response::new(plan))
    }

    async fn apply_recovery(
        &self,
        request: Request<v1::ApplyRecoveryRequest>,
    ) -> Result<Response<v1::ApplyRecoveryResponse>, Status> {
        let request = request.into_inner();
        let id = self.run_transfer(async move |workflows| workflows.apply_recovery(request).await).await?;
        Ok(Response::new(v1::ApplyRecoveryResponse { volume_uid: id.to_string() }))
    }
}
