//! `KeyService` handlers.

use ashlar_control::Command;
use ashlar_control::cluster::{ClusterCommand, ClusterUpdate};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::key_service_server::KeyService;
use ashlar_proto::v1::{
    ActivateMasterKeyRequest, ActivateMasterKeyResponse, ListMasterKeysRequest, ListMasterKeysResponse,
    SetEncryptionDefaultRequest, SetEncryptionDefaultResponse,
};
use ashlar_workflows as workflows;
use tonic::{Request, Response, Status};

use crate::context::Api;

#[tonic::async_trait]
impl KeyService for Api {
    async fn list_master_keys(
        &self,
        _: Request<ListMasterKeysRequest>,
    ) -> Result<Response<ListMasterKeysResponse>, Status> {
        workflows::encryption::list_master_keys(self).await.map(Response::new)
    }

    async fn activate_master_key(
        &self,
        request: Request<ActivateMasterKeyRequest>,
    ) -> Result<Response<ActivateMasterKeyResponse>, Status> {
        let key = request.get_ref().key_id.parse();
        let key = key.map_err(|cause| Reason::InvalidField.status(format!("key_id: {cause}")))?;
        workflows::encryption::activate_master_key(self, key).await?;
        Ok(Response::new(ActivateMasterKeyResponse {}))
    }

    async fn set_encryption_default(
        &self,
        request: Request<SetEncryptionDefaultRequest>,
    ) -> Result<Response<SetEncryptionDefaultResponse>, Status> {
        let encrypts_by_default = Some(request.get_ref().encrypt_by_default);
        let update = ClusterUpdate { encrypts_by_default, ..ClusterUpdate::default() };
        workflows::submit(self, Command::Cluster(ClusterCommand::Update { update })).await?;
        self.secure_against_recovery().await;
        Ok(Response::new(SetEncryptionDefaultResponse {}))
    }
}
