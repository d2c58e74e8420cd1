//! `NodePublishVolume` and `NodeUnpublishVolume`: bind-mounting a staged volume for a workload.

use std::path::Path;

use ashlar_attach::host::{Host, Mount, MountPointKind};
use ashlar_attach::mounts::{self, find_mount};
use ashlar_attach::{SHORT_TIMEOUT, io_error, paths, run};
use tonic::Status;
use uuid::Uuid;

use super::{Cluster, Node, volume_id};
use crate::access;
use crate::attachment::Attachment;
use crate::fields::required;
use ashlar_csi::v1::volume_capability::AccessType;
use ashlar_csi::v1::volume_capability::access_mode::Mode;
use ashlar_csi::v1::{
    NodePublishVolumeRequest, NodeStageVolumeRequest, NodeUnpublishVolumeRequest, VolumeCapability,
};

/// Returns whether this is one of the kubelet's own bind mounts of a published volume, for `subPath` or a raw device
/// (kubernetes/kubernetes, pkg/volume/util/subpath and pkg/volume/csi/csi_block.go). These do not count as other users,
/// and may be left over when the volume is published again.
fn is_kubelet_mount(mount_point: &Path) -> bool {
    let components: Vec<&str> = mount_point.iter().filter_map(|component| component.to_str()).collect();
    let raw = components.iter().position(|component| *component == "volumeDevices");
    components.contains(&"volume-subpaths")
        || raw.is_some_and(|raw| components.get(raw + 1) != Some(&"publish"))
}

/// Fails if a single-writer volume, which is staged at `staged`, is already published.
fn check_no_other_workload(
    mounts: &[Mount],
    staged: &Path,
    is_this_volume: impl Fn(&Mount) -> bool,
) -> Result<(), Status> {
    let is_for_workload =
        |mount: &Mount| mount.mount_point != staged && !is_kubelet_mount(&mount.mount_point);
    if let Some(other) = mounts.iter().find(|mount| is_for_workload(mount) && is_this_volume(mount)) {
        let other = other.mount_point.display();
        let reason = format!("single-writer volume is already published at {other}");
        return Err(Status::failed_precondition(reason));
    }
    Ok(())
}

impl<M: Host, C: Cluster> Node<M, C> {
    pub(super) async fn publish(&self, request: NodePublishVolumeRequest) -> Result<(), Status> {
        let target = self.resolve_path("target_path", &request.target_path)?;
        let capability = required("volume_capability", request.volume_capability.clone())?;
        let id = volume_id(&request.volume_id)?;
        if request.staging_target_path.is_empty() {
            return Err(Status::failed_precondition(
                "staging_target_path: not set; call NodeStageVolume first",
            ));
        }
        let staged = self.resolve_path("staging_target_path", &request.staging_target_path)?;
        access::sharing(&capability)?;
        let mode = capability.access_mode.map(|mode| mode.mode());
        let mut is_read_only = request.readonly || access::is_read_only(&capability);
        let _guard = self.locks.try_acquire(&id.to_string())?;
        self.restage_if_reattached(id, &request, &capability).await?;
        let not_staged = || Status::failed_precondition(format!("volume {id} is not staged"));
        let disk = paths::disk(&self.host, id)?.ok_or_else(not_staged)?;
        mounts::remove_stale_mount(&self.host, &target).await?;
        let mounts = mounts::list(&self.host)?;
        let is_raw = matches!(capability.access_type, Some(AccessType::Block(_)));
        let source = if is_raw {
            disk.path()
        } else {
            let mount = find_mount(&mounts, &staged).filter(|mount| mount.device == disk.number);
            // A bind mount inherits this.
            is_read_only |= mount.ok_or_else(not_staged)?.is_read_only;
            staged.to_string_lossy().into_owned()
        };
        let is_this_volume =
            |mount: &Mount| if is_raw { mount.is_raw(&disk) } else { mount.device == disk.number };
        let existing = find_mount(&mounts, &target);
        if mode == Some(Mode::SingleNodeSingleWriter) && existing.is_none() {
            check_no_other_workload(&mounts, &staged, is_this_volume)?;
        }
        match existing {
            Some(mount) if !is_this_volume(mount) => {
                let reason = format!("a different device is already mounted at {}", target.display());
                return Err(Status::failed_precondition(reason));
            }
            Some(mount) if mount.is_read_only && !is_read_only => {
                return Err(Status::already_exists("volume is already published read-only at this path"));
            }
            Some(_) => {}
            None => {
                let kind = if is_raw { MountPointKind::File } else { MountPointKind::Directory };
                self.host
                    .create_mount_point(&target, kind)
                    .map_err(io_error(format!("create mount point {}", target.display())))?;
                run(&self.host, "mount", &["-o", "bind", &source, &target.to_string_lossy()], SHORT_TIMEOUT)
                    .await?;
            }
        }
        // A bind mount can only be made read-only by remounting it.
        if is_read_only && !existing.is_some_and(|mount| mount.is_read_only) {
            run(&self.host, "mount", &["-o", "remount,bind,ro", &target.to_string_lossy()], SHORT_TIMEOUT)
                .await?;
        }
        Ok(())
    }

    /// Stages a volume that was force-detached while in use and has been attached again. The kubelet does not restage a
    /// volume that it never unstaged (kubernetes/kubernetes, pkg/volume/util/operationexecutor), and the old paths are
    /// fenced. The caller holds the volume's lock.
    async fn restage_if_reattached(
        &self,
        id: Uuid,
        request: &NodePublishVolumeRequest,
        capability: &VolumeCapability,
    ) -> Result<(), Status> {
        let Ok(attachment) = Attachment::from_context(&request.publish_context) else { return Ok(()) };
        if !paths::of_attachment(&self.host, id, &attachment.host_nqn())?.is_empty() {
            return Ok(());
        }
        let stage = NodeStageVolumeRequest {
            volume_id: request.volume_id.clone(),
            publish_context: request.publish_context.clone(),
            staging_target_path: request.staging_target_path.clone(),
            volume_capability: Some(capability.clone()),
            volume_context: request.volume_context.clone(),
        };
        self.stage_locked(id, &stage, capability).await
    }

    pub(super) async fn unpublish(&self, request: NodeUnpublishVolumeRequest) -> Result<(), Status> {
        let target = self.resolve_path("target_path", &request.target_path)?;
        let id = match volume_id(&request.volume_id) {
            Err(status) if crate::cluster::is_not_found(&status) => return Ok(()),
            id => id?,
        };
        let _guard = self.locks.try_acquire(&id.to_string())?;
        mounts::unmount_all(&self.host, &target).await?;
        self.host
            .remove_mount_point(&target)
            .map_err(io_error(format!("remove mount point {}", target.display())))
    }
}
