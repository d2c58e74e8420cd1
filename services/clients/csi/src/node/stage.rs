//! `NodeStageVolume` and `NodeUnstageVolume`: connecting a volume and mounting it at the staging path.

use std::io::ErrorKind;
use std::time::Duration;

use ashlar_attach::host::{Disk, Host, MountPointKind};
use ashlar_attach::mounts::{self, find_mount};
use ashlar_attach::{SHORT_TIMEOUT, filesystem, io_error, paths, run};
use tonic::Status;
use uuid::Uuid;

use super::{Cluster, MultipathPolicy, Node, volume_id};
use crate::access;
use crate::attachment::Attachment;
use crate::fields::required;
use crate::parameters::ConnectionParameters;
use ashlar_csi::v1::volume_capability::AccessType;
use ashlar_csi::v1::{NodeStageVolumeRequest, NodeUnstageVolumeRequest, VolumeCapability};

/// Timeout for flushing dirty data before unmounting. Together with up to 10 s for disconnecting and 5 s for
/// unmounting, this bounds unstaging an unreachable volume to 30 s.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(14);

fn already_staged(filesystem: &str) -> Status {
    Status::already_exists(format!("volume is already staged with file system {filesystem}"))
}

impl<M: Host, C: Cluster> Node<M, C> {
    pub(super) async fn stage(&self, request: NodeStageVolumeRequest) -> Result<(), Status> {
        required("staging_target_path", &request.staging_target_path)?;
        let capability = required("volume_capability", request.volume_capability.as_ref())?;
        let id = volume_id(&request.volume_id)?;
        let _guard = self.locks.try_acquire(&id.to_string())?;
        self.stage_locked(id, &request, capability).await
    }

    /// Stages a volume. The caller must hold the volume's operation lock.
    pub(super) async fn stage_locked(
        &self,
        id: Uuid,
        request: &NodeStageVolumeRequest,
        capability: &VolumeCapability,
    ) -> Result<(), Status> {
        let mount_point = self.resolve_path("staging_target_path", &request.staging_target_path)?;
        access::sharing(capability)?;
        let attachment = Attachment::from_context(&request.publish_context)?;
        let connection = ConnectionParameters::from_context(&request.volume_context)?;
        let volume = self.cluster.attached_volume(id, &attachment.host_nqn()).await?;
        if volume.spec().replica_count > 1
            && !self.host.has_multipath()
            && self.multipath_policy == MultipathPolicy::Required
        {
            return Err(Status::failed_precondition(format!(
                "volume {id} has {} replicas, but this host cannot fail over because native NVMe \
                 multipath is disabled; boot with nvme_core.multipath=Y (requires CONFIG_NVME_MULTIPATH), \
                 or start the plugin with --allow-single-path",
                volume.spec().replica_count
            )));
        }
        let volume = self.isolate(id, &attachment, volume).await?;
        let mut disk = self.connect_volume(id, &attachment, &volume, connection).await?;
        if let Some(kib) = connection.read_ahead_kib {
            // Sectors of 512 bytes.
            run(&self.host, "blockdev", &["--setra", &(kib * 2).to_string(), &disk.path()], SHORT_TIMEOUT)
                .await?;
        }
        let Some(AccessType::Mount(mount)) = &capability.access_type else {
            // A raw block volume needs no staging mount.
            return match find_mount(&mounts::list(&self.host)?, &mount_point) {
                Some(mount) if mount.device == disk.number => Err(already_staged(&mount.filesystem)),
                _ => Ok(()),
            };
        };
        let filesystem = access::filesystem(mount)?.name;
        let is_read_only = volume.read_only || volume.read_only_host_nqns.contains(&attachment.host_nqn());
        mounts::remove_stale_mount(&self.host, &mount_point).await?;
        match find_mount(&mounts::list(&self.host)?, &mount_point) {
            Some(mount) if mount.device != disk.number => {
                let reason = format!("a different device is already mounted at {}", mount_point.display());
                return Err(Status::failed_precondition(reason));
            }
            Some(mount) if mount.filesystem != filesystem => return Err(already_staged(&mount.filesystem)),
            Some(_) => {}
            None => {
                if is_read_only {
                    self.require_filesystem(&volume, &disk, filesystem).await?;
                } else {
                    self.prepare_filesystem(id, &attachment.host_nqn(), &volume, &disk, filesystem).await?;
                }
                let created = self.host.create_mount_point(&mount_point, MountPointKind::Directory);
                created.map_err(io_error(format!("create mount point {}", mount_point.display())))?;
                let options = mounts::options(&mount.mount_flags, filesystem, is_read_only);
                match mounts::mount(&self.host, &disk, filesystem, &options, &mount_point).await {
                    Err(status) if is_read_only && disk.overlay.is_none() => {
                        disk = self.add_overlay(id, &disk, &status).await?;
                        mounts::mount(&self.host, &disk, filesystem, &options, &mount_point).await?;
                    }
                    mounted => mounted?,
                }
            }
        }
        self.release_overlay(&disk).await?;
        if is_read_only {
            return Ok(());
        }
        filesystem::grow(&self.host, &disk, &mount_point, filesystem).await
    }

    /// Lets the journal of a write-protected file system be replayed, which a snapshot of a mounted one needs. Skipping
    /// the journal instead would lose synced files and show inconsistent metadata.
    async fn add_overlay(&self, id: Uuid, disk: &Disk, mount_error: &Status) -> Result<Disk, Status> {
        self.host.add_overlay(disk).await.map_err(|error| {
            Status::failed_precondition(format!(
                "{}; if the journal needs recovery, this host needs dm-snapshot and loop devices for a read-only \
                 mount: {error}",
                mount_error.message()
            ))
        })?;
        paths::disk(&self.host, id)?
            .ok_or_else(|| Status::unavailable(format!("volume {id} was disconnected")))
    }

    /// Makes the kernel remove an overlay as soon as it is not mounted.
    async fn release_overlay(&self, disk: &Disk) -> Result<(), Status> {
        let Some(name) = &disk.overlay else { return Ok(()) };
        run(&self.host, "dmsetup", &["remove", "--deferred", "--noudevsync", name], SHORT_TIMEOUT).await
    }

    /// Unstages a volume. Does not contact the cluster, and completes even if all replica nodes are unreachable.
    pub(super) async fn unstage(&self, request: NodeUnstageVolumeRequest) -> Result<(), Status> {
        let mount_point = self.resolve_path("staging_target_path", &request.staging_target_path)?;
        let id = match volume_id(&request.volume_id) {
            Err(status) if crate::cluster::is_not_found(&status) => return Ok(()),
            id => id?,
        };
        let _guard = self.locks.try_acquire(&id.to_string())?;
        let controllers = || paths::of_volume(&self.host, id);
        if let Some(disk) = paths::disk(&self.host, id)? {
            let mounts = mounts::list(&self.host)?;
            let published =
                mounts.iter().find(|mount| mount.mount_point != mount_point && mount.uses_disk(&disk));
            if let Some(mount) = published {
                let other = mount.mount_point.display();
                return Err(Status::failed_precondition(format!("volume is still published at {other}")));
            }
            // Staging may have failed after it added the overlay.
            self.release_overlay(&disk).await?;
        }
        if find_mount(&mounts::list(&self.host)?, &mount_point).is_some() {
            // Flush first: once the mount is detached, a retry could not tell that writeback is still in progress.
            if let Err(error) = self.host.flush(&mount_point, FLUSH_TIMEOUT).await {
                let is_live = controllers()?.iter().any(|controller| controller.is_live);
                if is_live && error.kind() == ErrorKind::TimedOut {
                    let reason = format!("volume {id} is still flushing dirty data; retry later");
                    return Err(Status::unavailable(reason));
                }
                tracing::warn!(%id, %error, "flush failed; unstaging volume and discarding unwritten data");
                if !is_live {
                    // Fail the pending I/O so that the unmount does not hang.
                    paths::disconnect(&self.host, &controllers()?).await?;
                }
                mounts::unmount_with_retry(&self.host, &mount_point).await?;
            }
            mounts::unmount_all(&self.host, &mount_point).await?;
        }
        paths::disconnect(&self.host, &controllers()?).await
    }
}
