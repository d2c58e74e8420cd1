//! Takes, lists and deletes the snapshots of a disk, and rolls it back.

use std::time::Duration;

use ashlar_client::requests::all_snapshots;
use ashlar_proto::v1::snapshot_service_client::SnapshotServiceClient;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{
    CreateSnapshotRequest, CreateSnapshotResponse, DeleteSnapshotRequest, ListSnapshotsRequest,
    RevertVolumeRequest,
};
use serde::Serialize;
use tonic::Status;

use crate::names::{DiskName, SnapshotName};
use crate::node::Node;
use crate::storage::{Disk, Storage, if_found};

/// How long to wait for a rollback, which copies what has changed since the snapshot. Proxmox does not hold its storage
/// lock meanwhile, so the limit of 60 s does not apply.
const ROLLBACK_TIMEOUT: Duration = Duration::from_hours(24);

/// A snapshot that Proxmox has taken.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct SnapshotInfo {
    pub name: SnapshotName,
    pub id: String,
    /// Seconds since the Unix epoch.
    pub timestamp: i64,
}

impl<N: Node> Storage<N> {
    /// Fails if the name is in use, because that snapshot has older contents.
    pub async fn create_snapshot(&self, name: &DiskName, snapshot: &SnapshotName) -> Result<(), Status> {
        let disk = self.claim(self.disk(name).await?).await?;
        if self.ensure_snapshot(&disk, &snapshot.in_ashlar()).await?.already_existed {
            return Err(Status::already_exists(format!(
                "the disk already has a snapshot {snapshot}; delete it, or choose another name"
            )));
        }
        Ok(())
    }

    /// Lists the snapshots that Proxmox has taken of a disk, oldest first.
    pub async fn list_snapshots(&self, name: &DiskName) -> Result<Vec<SnapshotInfo>, Status> {
        let disk = self.disk(name).await?;
        let request = ListSnapshotsRequest { volume: disk.volume.name, ..ListSnapshotsRequest::default() };
        let listed = self.call(async |channel| all_snapshots(channel, request).await).await?;
        let own = listed.snapshots.into_iter().filter_map(|snapshot| {
            Some(SnapshotInfo {
                name: SnapshotName::from_ashlar(&snapshot.display_name)?,
                id: snapshot.uid,
                timestamp: snapshot.create_time.unwrap_or_default().seconds,
            })
        });
        Ok(own.collect())
    }

    /// Succeeds if the snapshot or its disk does not exist.
    pub async fn delete_snapshot(&self, name: &DiskName, snapshot: &SnapshotName) -> Result<(), Status> {
        let Some(disk) = if_found(self.disk(name).await)? else { return Ok(()) };
        self.remove_view(name, snapshot).await?;
        self.discard_snapshot(&disk, &snapshot.in_ashlar()).await
    }

    /// Returns when the disk has the contents of the snapshot. It keeps its size and its later snapshots. If the caller
    /// is interrupted, the cluster completes the rollback, and the disk cannot be activated until then.
    pub async fn rollback(&self, name: &DiskName, snapshot: &SnapshotName) -> Result<(), Status> {
        let disk = self.disk(name).await?;
        let target = self.snapshot(&disk, &snapshot.in_ashlar()).await?;
        self.release(&disk).await?;
        let request = RevertVolumeRequest { name: disk.volume.name.clone(), snapshot: target.uid };
        self.call(async |channel| VolumeServiceClient::new(channel).revert_volume(request).await).await?;
        if !self.wait_for(&disk.volume, ROLLBACK_TIMEOUT, |volume| volume.reverting_to.is_empty()).await? {
            return Err(Status::deadline_exceeded(
                "the rollback continues in the cluster, and the disk cannot be activated until it is done; see \
                 `ashlar operation list`",
            ));
        }
        Ok(())
    }

    /// Takes a snapshot with this name in Ashlar, unless it exists.
    pub(crate) async fn ensure_snapshot(
        &self,
        disk: &Disk,
        name: &str,
    ) -> Result<CreateSnapshotResponse, Status> {
        self.wait_until_open(&disk.volume).await?;
        let request =
            CreateSnapshotRequest { display_name: name.to_owned(), volumes: vec![disk.volume.name.clone()] };
        let response =
            self.call(async |channel| SnapshotServiceClient::new(channel).create_snapshot(request).await);
        Ok(response.await?.into_inner())
    }

    /// Deletes the snapshot with this name in Ashlar, if it exists.
    pub(crate) async fn discard_snapshot(&self, disk: &Disk, name: &str) -> Result<(), Status> {
        let request = DeleteSnapshotRequest { name: disk.snapshot_resource(name) };
        let deleted =
            self.call(async |channel| SnapshotServiceClient::new(channel).delete_snapshot(request).await);
        if_found(deleted.await).map(drop)
    }
}
