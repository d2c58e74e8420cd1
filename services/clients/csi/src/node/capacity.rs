//! `NodeGetVolumeStats` and `NodeExpandVolume`.

use std::time::{Duration, Instant};

use ashlar_attach::host::{Disk, FilesystemUsage, Host, Mount, Usage};
use ashlar_attach::mounts::{self, find_mount};
use ashlar_attach::{POLL_INTERVAL, SHORT_TIMEOUT, filesystem, io_error, paths};
use ashlar_proto::v1::Volume;
use tonic::Status;
use uuid::Uuid;

use super::{Cluster, Node, volume_id};
use crate::capacity::{Bounds, bounds, signed};
use crate::condition::condition;
use crate::fields::required;
use ashlar_csi::v1::volume_usage::Unit;
use ashlar_csi::v1::{
    NodeExpandVolumeRequest, NodeExpandVolumeResponse, NodeGetVolumeStatsRequest, NodeGetVolumeStatsResponse,
    VolumeCondition, VolumeUsage,
};

/// How long a statistics request waits for the volume's health. Usage is reported even without the cluster.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(5);

fn usage(Usage { total, available }: Usage, unit: Unit) -> VolumeUsage {
    let used = signed(total.saturating_sub(available));
    VolumeUsage { available: signed(available), total: signed(total), used, unit: unit.into() }
}

impl<M: Host, C: Cluster> Node<M, C> {
    /// Returns the disk and mount of the volume mounted at `path`.
    fn mounted_volume(&self, id: Uuid, path: &str) -> Result<(Disk, Mount), Status> {
        let not_found = || Status::not_found(format!("volume {id} is not mounted at {path}"));
        let mount_point = self.resolve_path("volume_path", path).map_err(|_| not_found())?;
        let disk = paths::disk(&self.host, id)?.ok_or_else(not_found)?;
        let mounts = mounts::list(&self.host)?;
        let mount =
            find_mount(&mounts, &mount_point).filter(|mount| mount.uses_disk(&disk)).ok_or_else(not_found)?;
        Ok((disk, mount.clone()))
    }

    /// Returns the cluster's description of an attached volume, unless the cluster does not respond.
    async fn query_volume(&self, id: Uuid) -> Option<Volume> {
        let (_, attachment) = self.attachments().ok()?.into_keys().find(|(volume, _)| *volume == id)?;
        let host_nqn = attachment.host_nqn();
        let response =
            tokio::time::timeout(HEALTH_TIMEOUT, self.cluster.attached_volume(id, &host_nqn)).await.ok()?;
        response.ok()
    }

    /// Returns the condition of a mounted volume, as seen from this host.
    async fn mounted_condition(&self, id: Uuid, mount: &Mount) -> Result<VolumeCondition, Status> {
        let paths = paths::of_volume(&self.host, id)?;
        let live = paths.iter().filter(|controller| controller.is_live).count();
        if live == 0 {
            let message = "no live path to the volume; I/O is blocked".to_owned();
            return Ok(VolumeCondition { abnormal: true, message });
        }

        let volume = self.query_volume(id).await.unwrap_or_default();
        // The cluster lists only this host.
        let may_write = !volume.read_only && volume.read_only_host_nqns.is_empty();
        if may_write && mount.is_filesystem_read_only {
            let message = "the file system is read-only".to_owned();
            return Ok(VolumeCondition { abnormal: true, message });
        }

        let VolumeCondition { abnormal, message } = condition(&volume);
        let message = format!("{live} of {} paths are live; {message}", paths.len());
        Ok(VolumeCondition { abnormal, message })
    }

    pub(super) async fn stats(
        &self,
        request: NodeGetVolumeStatsRequest,
    ) -> Result<NodeGetVolumeStatsResponse, Status> {
        required("volume_path", &request.volume_path)?;
        let id = volume_id(&request.volume_id)?;
        let (disk, mount) = self.mounted_volume(id, &request.volume_path)?;
        let usage = if mount.is_raw(&disk) {
            vec![usage(Usage { total: disk.bytes, available: 0 }, Unit::Bytes)]
        } else {
            let FilesystemUsage { bytes, inodes } = self
                .host
                .usage(&mount.mount_point)
                .await
                .map_err(io_error(format!("get file system usage of {}", request.volume_path)))?;
            vec![usage(bytes, Unit::Bytes), usage(inodes, Unit::Inodes)]
        };
        let volume_condition = Some(self.mounted_condition(id, &mount).await?);
        Ok(NodeGetVolumeStatsResponse { usage, volume_condition })
    }

    pub(super) async fn expand(
        &self,
        request: NodeExpandVolumeRequest,
    ) -> Result<NodeExpandVolumeResponse, Status> {
        required("volume_path", &request.volume_path)?;
        let id = volume_id(&request.volume_id)?;
        let Bounds { min, max } = bounds(request.capacity_range)?;
        let _guard = self.locks.try_acquire(&id.to_string())?;
        let (mut disk, mount) = self.mounted_volume(id, &request.volume_path)?;
        if max.is_some_and(|max| disk.bytes > max) {
            let reason =
                format!("capacity_range: the volume already has {} bytes and cannot shrink", disk.bytes);
            return Err(Status::out_of_range(reason));
        }
        if mount.is_filesystem_read_only && !mount.is_raw(&disk) {
            let reason =
                format!("cannot expand the read-only file system of volume {id}; stage it read-write");
            return Err(Status::failed_precondition(reason));
        }
        let start = Instant::now();
        // The kernel picks up the new size from an asynchronous event.
        while disk.bytes < min.unwrap_or(0) {
            if start.elapsed() > SHORT_TIMEOUT {
                let reason = format!(
                    "timed out waiting for the block device to grow; its size is still {} bytes",
                    disk.bytes
                );
                return Err(Status::unavailable(reason));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            (disk, _) = self.mounted_volume(id, &request.volume_path)?;
        }
        if !mount.is_raw(&disk) {
            filesystem::grow(&self.host, &disk, &mount.mount_point, &mount.filesystem).await?;
        }
        Ok(NodeExpandVolumeResponse { capacity_bytes: signed(disk.bytes) })
    }
}
