//! Gives a node access to a disk or a snapshot, and takes it from the others.
//!
//! Two nodes use a disk at once during a live migration, and must never do so after an HA restart. Proxmox activates
//! the disk in the same way in both cases, but it has moved the guest's configuration to the new node only in the
//! second. So the owner of a guest fences all other hosts before it attaches, and any other node does not.
//!
//! A host cannot connect to a snapshot. It reads one through a view: a read-only clone that takes no space. A view that
//! a crash leaves behind is used by the next activation, and is deleted with its snapshot at the latest.

use std::time::{Duration, Instant};

use ashlar_client::api::is_outcome_unknown;
use ashlar_client::display::describe_population;
use ashlar_proto::v1::attachment_service_client::AttachmentServiceClient;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{
    Attachment, CloneVolumeRequest, CreateVolumeRequest, DeleteVolumeRequest, GetAttachmentRequest,
    RevokeHostRequest, Volume,
};
use tonic::{Code, Status};

use crate::names::{DiskName, SnapshotName, TEMPLATE_SNAPSHOT};
use crate::node::{Access, GuestRole, Node};
use crate::outage;
use crate::storage::{Disk, POLL_INTERVAL, Storage, if_found};

/// How long to retry fencing a host. If it was also the volume's primary, the volume must fail over first.
const FENCE_TIMEOUT: Duration = Duration::from_secs(45);

/// Attempts to detach. The node has its own connection to the API, which moves to the next member after each failure,
/// and two of five voters may be cut off.
const DETACH_ATTEMPTS_MAX: usize = 3;

/// No further attempt starts after this time.
const DETACH_RETRY_TIMEOUT: Duration = Duration::from_secs(20);

impl<N: Node> Storage<N> {
    /// Makes a disk available at [`crate::StorageId::device_path`], until it is deactivated or the node restarts. Waits
    /// for some minutes while the cluster or the disk is unavailable.
    pub async fn activate(&self, name: &DiskName) -> Result<(), Status> {
        let first_role = self.role(name)?;
        outage::retry(outage::wait_limit(), async || self.try_activate(name, first_role).await).await
    }

    /// Several nodes read a template at once, for example to make full clones of it, so none owns it.
    fn role(&self, name: &DiskName) -> Result<GuestRole, Status> {
        if name.is_template() { Ok(GuestRole::Other) } else { self.node.role(name.guest()) }
    }

    async fn try_activate(&self, name: &DiskName, first_role: GuestRole) -> Result<(), Status> {
        let disk = self.disk(name).await?;
        if let Some(state) = describe_population(&disk.volume) {
            return Err(Status::failed_precondition(format!(
                "volume {} is not complete ({}); wait until it is, or run `ashlar volume promote` on a standby",
                disk.volume.display_name,
                state.trim_end()
            )));
        }
        // The device's link has the name of the volume.
        let disk = self.claim(disk).await?;
        let volume = &disk.volume;
        if !volume.reverting_to.is_empty() {
            return Err(Status::failed_precondition(
                "the disk is still being rolled back; wait until `ashlar operation list` no longer shows that",
            ));
        }
        self.check_open(volume)?;
        let own = self.own_attachment(volume).await?;
        let role = self.role(name)?;
        // This node would otherwise attach like the target of a migration, and run the guest beside its new owner.
        if first_role == GuestRole::Owner && role == GuestRole::Other {
            return Err(Status::aborted(format!(
                "guest {} has moved to another node meanwhile; start it there",
                name.guest()
            )));
        }
        if role == GuestRole::Owner {
            self.fence_others(volume, own.as_ref()).await?;
        }
        let is_read_only = match own {
            Some(attachment) => attachment.read_only,
            None if volume.read_only => true,
            // A disk that was allocated under a template's name has yet to be filled.
            None => name.is_template() && if_found(self.snapshot(&disk, TEMPLATE_SNAPSHOT).await)?.is_some(),
        };
        self.attach(volume, if is_read_only { Access::ReadOnly } else { Access::ReadWrite }).await
    }

    /// Succeeds if the disk is not active or does not exist.
    pub async fn deactivate(&self, name: &DiskName) -> Result<(), Status> {
        self.detach(&self.id.volume_name(name, None)).await
    }

    /// Makes a snapshot readable at [`crate::StorageId::device_path`]. Waits like [`Self::activate`].
    pub async fn activate_snapshot(&self, name: &DiskName, snapshot: &SnapshotName) -> Result<(), Status> {
        outage::retry(outage::wait_limit(), async || self.try_activate_snapshot(name, snapshot).await).await
    }

    async fn try_activate_snapshot(&self, name: &DiskName, snapshot: &SnapshotName) -> Result<(), Status> {
        let disk = self.disk(name).await?;
        let request = CloneVolumeRequest {
            source: self.snapshot(&disk, &snapshot.in_ashlar()).await?.name,
            volume: Some(CreateVolumeRequest {
                display_name: self.id.volume_name(name, Some(snapshot)),
                ..CreateVolumeRequest::default()
            }),
            read_only: true,
        };
        let response =
            self.call(async |channel| VolumeServiceClient::new(channel).clone_volume(request).await);
        let view = response.await?.into_inner().volume.unwrap_or_default();
        self.check_open(&view)?;
        self.attach(&view, Access::ReadOnly).await
    }

    /// Detaches a snapshot's view, and deletes it unless another node has attached it too.
    pub async fn deactivate_snapshot(&self, name: &DiskName, snapshot: &SnapshotName) -> Result<(), Status> {
        match self.detach_view(name, snapshot).await? {
            Some(view) if view.host_nqns.is_empty() => self.purge_view(&view).await,
            _ => Ok(()),
        }
    }

    /// Deletes a snapshot's view, if it has one. Other nodes lose it as in [`Self::release`].
    pub(crate) async fn remove_view(&self, name: &DiskName, snapshot: &SnapshotName) -> Result<(), Status> {
        let Some(view) = self.detach_view(name, snapshot).await? else { return Ok(()) };
        self.take_from_others(name, &view).await?;
        self.purge_view(&view).await
    }

    async fn detach_view(&self, name: &DiskName, snapshot: &SnapshotName) -> Result<Option<Volume>, Status> {
        let view_name = self.id.volume_name(name, Some(snapshot));
        self.detach(&view_name).await?;
        // A writable volume is not a view, whatever its name is, and must not be purged.
        Ok(if_found(self.volume(&view_name).await)?.filter(|view| view.read_only))
    }

    async fn purge_view(&self, view: &Volume) -> Result<(), Status> {
        let request = DeleteVolumeRequest { name: view.name.clone(), force: false, purge: true };
        let deleted =
            self.call(async |channel| VolumeServiceClient::new(channel).delete_volume(request).await);
        if_found(deleted.await).map(drop)
    }

    /// Leaves a disk without hosts. Proxmox often leaves disks active that it no longer uses, also on other nodes.
    /// Fails if the device is open on this node, or if another node is connected and this one does not own the guest.
    pub(crate) async fn release(&self, disk: &Disk) -> Result<(), Status> {
        self.deactivate(&disk.name).await?;
        self.take_from_others(&disk.name, &self.volume(&disk.volume.uid).await?).await
    }

    /// Fences the hosts of a volume that this node has detached.
    async fn take_from_others(&self, name: &DiskName, volume: &Volume) -> Result<(), Status> {
        let is_connected = volume.host_nqns.iter().any(|nqn| volume.connected_host_nqns.contains(nqn));
        if is_connected && self.node.role(name.guest())? != GuestRole::Owner {
            return Err(Status::failed_precondition(format!(
                "volume {} is active on another node; repeat this on the node of guest {}, or run `ashlar volume \
                 revoke` if nothing uses it there",
                volume.display_name,
                name.guest()
            )));
        }
        self.fence_others(volume, None).await
    }

    /// The remains of an earlier attachment can be in the way: a grant that a killed command did not record, or a
    /// record that the node cannot check, because its credential was replaced. A detach removes them unless in use.
    async fn attach(&self, volume: &Volume, access: Access) -> Result<(), Status> {
        match Box::pin(self.node.attach(volume, access)).await {
            Err(refusal) if refusal.code() == Code::FailedPrecondition => {
                let detached = self.detach(&volume.display_name).await;
                detached.map_err(|status| if is_outcome_unknown(&status) { status } else { refusal })?;
                Box::pin(self.node.attach(volume, access)).await
            }
            result => result,
        }
    }

    /// Repeats a detach whose outcome is unknown, which completes the earlier attempt.
    async fn detach(&self, name: &str) -> Result<(), Status> {
        let start = Instant::now();
        for _ in 1..DETACH_ATTEMPTS_MAX {
            match Box::pin(self.node.detach(name)).await {
                Err(status) if is_outcome_unknown(&status) && start.elapsed() < DETACH_RETRY_TIMEOUT => {}
                result => return result,
            }
        }
        Box::pin(self.node.detach(name)).await
    }

    async fn own_attachment(&self, volume: &Volume) -> Result<Option<Attachment>, Status> {
        let request = GetAttachmentRequest {
            name: volume.name.clone(),
            host_nqn: self.node.host_nqn()?,
            ..GetAttachmentRequest::default()
        };
        let response =
            self.call(async |channel| AttachmentServiceClient::new(channel).get_attachment(request).await);
        Ok(if_found(response.await)?.and_then(|response| response.into_inner().attachment))
    }

    /// Returns once no write of any host but `own` can take effect.
    async fn fence_others(&self, volume: &Volume, own: Option<&Attachment>) -> Result<(), Status> {
        let start = Instant::now();
        let hosts = volume.host_nqns.iter().chain(&volume.revoking_host_nqns);
        for nqn in hosts.filter(|nqn| own.is_none_or(|own| own.nqn != **nqn)) {
            while let Err(status) = self.revoke(volume, nqn).await {
                if !is_outcome_unknown(&status) || start.elapsed() > FENCE_TIMEOUT {
                    let reason = format!("failed to fence the previous host: {}", status.message());
                    return Err(Status::new(status.code(), reason));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn revoke(&self, volume: &Volume, nqn: &str) -> Result<(), Status> {
        let request = RevokeHostRequest { name: volume.name.clone(), host_nqn: nqn.to_owned() };
        self.call(async |channel| VolumeServiceClient::new(channel).revoke_host(request).await)
            .await
            .map(drop)
    }
}
