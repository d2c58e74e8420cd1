//! The CSI GroupController service: crash-consistent snapshots of several volumes.

use std::collections::BTreeSet;

use ashlar_proto::v1::Snapshot;
use tonic::{Request, Response, Status};
use uuid::Uuid;

use super::Controller;
use super::snapshots::to_csi_snapshot;
use crate::cluster::optional;
use crate::fields::required;
use crate::snapshot_id::SnapshotId;
use ashlar_csi::v1::group_controller_server::GroupController;
use ashlar_csi::v1::group_controller_service_capability::{Rpc, Type, rpc};
use ashlar_csi::v1::{
    self as csi, CreateVolumeGroupSnapshotRequest, CreateVolumeGroupSnapshotResponse,
    DeleteVolumeGroupSnapshotRequest, DeleteVolumeGroupSnapshotResponse, GetVolumeGroupSnapshotRequest,
    GetVolumeGroupSnapshotResponse, GroupControllerGetCapabilitiesRequest,
    GroupControllerGetCapabilitiesResponse, GroupControllerServiceCapability, VolumeGroupSnapshot,
};

/// Returns `None` if there are no members.
fn to_csi_group(members: Vec<Snapshot>) -> Option<VolumeGroupSnapshot> {
    let first = members.first()?;
    let group_snapshot_id = first.uid.clone();
    let creation_time = first.create_time;
    // Here, the member of a group of one also needs the group's ID.
    let to_member =
        |member| csi::Snapshot { group_snapshot_id: group_snapshot_id.clone(), ..to_csi_snapshot(member) };
    let snapshots = Vec::from_iter(members.into_iter().map(to_member));
    let ready_to_use = snapshots.iter().all(|member| member.ready_to_use);
    Some(VolumeGroupSnapshot { group_snapshot_id, snapshots, creation_time, ready_to_use })
}

impl Controller {
    /// Looks up a group and checks the caller's list of its members. That may include members that were deleted
    /// individually, or else the rest of the group could never be deleted.
    async fn group(&self, id: &str, snapshot_ids: &[String]) -> Result<VolumeGroupSnapshot, Status> {
        let not_found = || Status::not_found(format!("group snapshot {id} not found"));
        let uid = Uuid::parse_str(required("group_snapshot_id", id)?).map_err(|_| not_found())?;
        let group =
            to_csi_group(self.cluster.group_members(&uid.to_string()).await?).ok_or_else(not_found)?;
        let is_foreign = |id: &&String| !SnapshotId::parse(id).is_ok_and(|member| member.uid == uid);
        if let Some(foreign) = snapshot_ids.iter().find(is_foreign) {
            let reason = format!("snapshot_ids: {foreign} is not a member of group snapshot {id}");
            return Err(Status::invalid_argument(reason));
        }
        if let Some(omitted) =
            group.snapshots.iter().find(|member| !snapshot_ids.contains(&member.snapshot_id))
        {
            let reason = format!("snapshot_ids: member {} is missing; list all members", omitted.snapshot_id);
            return Err(Status::invalid_argument(reason));
        }
        Ok(group)
    }
}

#[tonic::async_trait]
impl GroupController for Controller {
    async fn group_controller_get_capabilities(
        &self,
        _: Request<GroupControllerGetCapabilitiesRequest>,
    ) -> Result<Response<GroupControllerGetCapabilitiesResponse>, Status> {
        let rpc = Rpc { r#type: rpc::Type::CreateDeleteGetVolumeGroupSnapshot.into() };
        let capabilities = vec![GroupControllerServiceCapability { r#type: Some(Type::Rpc(rpc)) }];
        Ok(Response::new(GroupControllerGetCapabilitiesResponse { capabilities }))
    }

    async fn create_volume_group_snapshot(
        &self,
        request: Request<CreateVolumeGroupSnapshotRequest>,
    ) -> Result<Response<CreateVolumeGroupSnapshotResponse>, Status> {
        let CreateVolumeGroupSnapshotRequest { name, source_volume_ids, parameters } = request.into_inner();
        required("source_volume_ids", source_volume_ids.first())?;
        let volumes = BTreeSet::from_iter(source_volume_ids.iter().map(String::as_str));
        if crate::parameters::backup_target(&parameters)?.is_some() {
            return Err(Status::invalid_argument("parameters: group snapshots cannot have a backupTarget"));
        }
        let members = self.take_snapshot(&name, volumes).await?;
        Ok(Response::new(CreateVolumeGroupSnapshotResponse { group_snapshot: to_csi_group(members) }))
    }

    async fn delete_volume_group_snapshot(
        &self,
        request: Request<DeleteVolumeGroupSnapshotRequest>,
    ) -> Result<Response<DeleteVolumeGroupSnapshotResponse>, Status> {
        let DeleteVolumeGroupSnapshotRequest { group_snapshot_id, snapshot_ids } = request.into_inner();
        let _guard = self.snapshot_locks.try_acquire(&group_snapshot_id)?;
        if let Some(group) = optional(self.group(&group_snapshot_id, &snapshot_ids).await)? {
            self.cluster.delete_snapshot(format!("volumes/-/snapshots/{}", group.group_snapshot_id)).await?;
        }
        Ok(Response::new(DeleteVolumeGroupSnapshotResponse {}))
    }

    async fn get_volume_group_snapshot(
        &self,
        request: Request<GetVolumeGroupSnapshotRequest>,
    ) -> Result<Response<GetVolumeGroupSnapshotResponse>, Status> {
        let GetVolumeGroupSnapshotRequest { group_snapshot_id, snapshot_ids } = request.into_inner();
        let group = self.group(&group_snapshot_id, &snapshot_ids).await?;
        Ok(Response::new(GetVolumeGroupSnapshotResponse { group_snapshot: Some(group) }))
    }
}
