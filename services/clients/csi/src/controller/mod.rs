//! The CSI Controller service: provisions volumes and snapshots, and controls which hosts can access them.

mod backups;
mod clones;
mod groups;
mod list;
mod metadata;
mod names;
mod publish;
mod snapshots;
mod volumes;

use std::sync::Arc;

use ashlar_attach::locks::OperationLocks;
use tonic::{Request, Response, Status};

use self::snapshots::to_csi_snapshot;
use crate::cluster::Cluster;
use crate::fields::required;
use ashlar_csi::v1::controller_server;
use ashlar_csi::v1::controller_service_capability::rpc::Type as RpcType;
use ashlar_csi::v1::controller_service_capability::{Rpc, Type};
use ashlar_csi::v1::{
    ControllerExpandVolumeRequest, ControllerExpandVolumeResponse, ControllerGetCapabilitiesRequest,
    ControllerGetCapabilitiesResponse, ControllerGetVolumeRequest, ControllerGetVolumeResponse,
    ControllerModifyVolumeRequest, ControllerModifyVolumeResponse, ControllerPublishVolumeRequest,
    ControllerPublishVolumeResponse, ControllerServiceCapability, ControllerUnpublishVolumeRequest,
    ControllerUnpublishVolumeResponse, CreateSnapshotRequest, CreateSnapshotResponse, CreateVolumeRequest,
    CreateVolumeResponse, DeleteSnapshotRequest, DeleteSnapshotResponse, DeleteVolumeRequest,
    DeleteVolumeResponse, GetCapacityRequest, GetCapacityResponse, GetSnapshotRequest, GetSnapshotResponse,
    ListSnapshotsRequest, ListSnapshotsResponse, ListVolumesRequest, ListVolumesResponse,
    ValidateVolumeCapabilitiesRequest, ValidateVolumeCapabilitiesResponse,
};

/// Supported controller capabilities.
const CAPABILITIES: [RpcType; 15] = [
    RpcType::CreateDeleteVolume,
    RpcType::PublishUnpublishVolume,
    RpcType::ListVolumes,
    RpcType::GetCapacity,
    RpcType::PublishReadonly,
    RpcType::ExpandVolume,
    RpcType::ModifyVolume,
    RpcType::ListVolumesPublishedNodes,
    RpcType::VolumeCondition,
    RpcType::GetVolume,
    RpcType::SingleNodeMultiWriter,
    RpcType::CreateDeleteSnapshot,
    RpcType::ListSnapshots,
    RpcType::GetSnapshot,
    RpcType::CloneVolume,
];

/// Implements the CSI Controller, GroupController and SnapshotMetadata services.
#[derive(Debug)]
pub(crate) struct Controller {
    cluster: Arc<Cluster>,
    locks: OperationLocks,
    /// Separate, because a snapshot can have the same name as a volume.
    snapshot_locks: OperationLocks,
    /// Held while a volume of a spread group is placed. Claims that are placed at once would all choose the same node.
    spread_lock: tokio::sync::Mutex<()>,
}

impl Controller {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        Self {
            cluster,
            locks: OperationLocks::default(),
            snapshot_locks: OperationLocks::default(),
            spread_lock: tokio::sync::Mutex::default(),
        }
    }
}

#[tonic::async_trait]
impl controller_server::Controller for Controller {
    async fn create_volume(
        &self,
        request: Request<CreateVolumeRequest>,
    ) -> Result<Response<CreateVolumeResponse>, Status> {
        Ok(Response::new(self.create(request.into_inner()).await?))
    }

    async fn delete_volume(
        &self,
        request: Request<DeleteVolumeRequest>,
    ) -> Result<Response<DeleteVolumeResponse>, Status> {
        self.delete(&request.into_inner().volume_id).await?;
        Ok(Response::new(DeleteVolumeResponse {}))
    }

    async fn controller_publish_volume(
        &self,
        request: Request<ControllerPublishVolumeRequest>,
    ) -> Result<Response<ControllerPublishVolumeResponse>, Status> {
        Ok(Response::new(self.publish(request.into_inner()).await?))
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<ControllerUnpublishVolumeRequest>,
    ) -> Result<Response<ControllerUnpublishVolumeResponse>, Status> {
        let ControllerUnpublishVolumeRequest { volume_id, node_id } = request.into_inner();
        self.unpublish(&volume_id, &node_id).await?;
        Ok(Response::new(ControllerUnpublishVolumeResponse {}))
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<ValidateVolumeCapabilitiesRequest>,
    ) -> Result<Response<ValidateVolumeCapabilitiesResponse>, Status> {
        Ok(Response::new(self.validate(request.into_inner()).await?))
    }

    async fn list_volumes(
        &self,
        request: Request<ListVolumesRequest>,
    ) -> Result<Response<ListVolumesResponse>, Status> {
        Ok(Response::new(self.list(request.into_inner()).await?))
    }

    async fn get_capacity(
        &self,
        request: Request<GetCapacityRequest>,
    ) -> Result<Response<GetCapacityResponse>, Status> {
        Ok(Response::new(self.capacity(request.into_inner()).await?))
    }

    async fn controller_get_capabilities(
        &self,
        _: Request<ControllerGetCapabilitiesRequest>,
    ) -> Result<Response<ControllerGetCapabilitiesResponse>, Status> {
        let to_capability = |rpc: RpcType| Some(Type::Rpc(Rpc { r#type: rpc.into() }));
        let capabilities =
            CAPABILITIES.map(|rpc| ControllerServiceCapability { r#type: to_capability(rpc) }).into();
        Ok(Response::new(ControllerGetCapabilitiesResponse { capabilities }))
    }

    async fn controller_expand_volume(
        &self,
        request: Request<ControllerExpandVolumeRequest>,
    ) -> Result<Response<ControllerExpandVolumeResponse>, Status> {
        Ok(Response::new(self.expand(request.into_inner()).await?))
    }

    async fn controller_modify_volume(
        &self,
        request: Request<ControllerModifyVolumeRequest>,
    ) -> Result<Response<ControllerModifyVolumeResponse>, Status> {
        self.modify(request.into_inner()).await?;
        Ok(Response::new(ControllerModifyVolumeResponse {}))
    }

    async fn controller_get_volume(
        &self,
        request: Request<ControllerGetVolumeRequest>,
    ) -> Result<Response<ControllerGetVolumeResponse>, Status> {
        Ok(Response::new(self.get(&request.into_inner().volume_id).await?))
    }

    async fn create_snapshot(
        &self,
        request: Request<CreateSnapshotRequest>,
    ) -> Result<Response<CreateSnapshotResponse>, Status> {
        let CreateSnapshotRequest { source_volume_id, name, parameters } = request.into_inner();
        let volume = required("source_volume_id", &source_volume_id)?;
        let snapshot = match crate::parameters::backup_target(&parameters)? {
            Some(target) => Some(self.back_up(&name, volume, target).await?),
            None => self.take_snapshot(&name, [volume].into()).await?.pop().map(to_csi_snapshot),
        };
        Ok(Response::new(CreateSnapshotResponse { snapshot }))
    }

    async fn delete_snapshot(
        &self,
        request: Request<DeleteSnapshotRequest>,
    ) -> Result<Response<DeleteSnapshotResponse>, Status> {
        self.remove_snapshot(&request.into_inner().snapshot_id).await?;
        Ok(Response::new(DeleteSnapshotResponse {}))
    }

    async fn list_snapshots(
        &self,
        request: Request<ListSnapshotsRequest>,
    ) -> Result<Response<ListSnapshotsResponse>, Status> {
        Ok(Response::new(self.snapshots(request.into_inner()).await?))
    }

    async fn get_snapshot(
        &self,
        request: Request<GetSnapshotRequest>,
    ) -> Result<Response<GetSnapshotResponse>, Status> {
        let snapshot = self.snapshot_or_backup(&request.into_inner().snapshot_id).await?;
        Ok(Response::new(GetSnapshotResponse { snapshot: Some(snapshot) }))
    }
}
