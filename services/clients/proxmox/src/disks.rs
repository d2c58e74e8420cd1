//! Allocates, clones, resizes, renames and frees disks, and turns them into templates.

use std::time::{Duration, Instant};

use ashlar_client::requests::update_volume;
use ashlar_proto::confirmation::CONFIRM_ANY;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{CloneVolumeRequest, CreateVolumeRequest, DeleteVolumeRequest, Volume, VolumeSpec};
use tonic::{Code, Status};

use crate::names::{DiskName, SnapshotName, TEMPLATE_SNAPSHOT};
use crate::node::Node;
use crate::storage::{Disk, DiskInfo, LABELS, Storage, if_found, labels};

/// Guests, and the images that are copied to their disks, expect sectors of this size.
const BLOCK_BYTES: u32 = 512;

/// How many unused names to try. Each failure means that a concurrent command has taken one.
const NAME_ATTEMPTS_MAX: usize = 64;

/// How long the kernel may take to notice that a volume has grown.
const GROWTH_TIMEOUT: Duration = Duration::from_secs(30);

impl<N: Node> Storage<N> {
    /// Creates a disk. Its size is `bytes`, rounded up to a multiple of 4 KiB. Without a name, it gets the next number.
    /// The block size and the labels in `spec` are replaced.
    pub async fn allocate(
        &self,
        guest: u32,
        name: Option<&DiskName>,
        bytes: u64,
        spec: &VolumeSpec,
    ) -> Result<DiskInfo, Status> {
        self.with_name(guest, name, async |name| {
            let spec = VolumeSpec { block_size: BLOCK_BYTES, ..spec.clone() };
            let request = CreateVolumeRequest { size_bytes: bytes, ..self.new_volume(&name, None, spec) };
            let response =
                self.call(async |channel| VolumeServiceClient::new(channel).create_volume(request).await);
            let volume = response.await?.into_inner().volume.unwrap_or_default();
            Ok(Disk { name, parent: None, volume })
        })
        .await
    }

    /// Creates a disk for `guest` that shares the blocks of a template, or of a snapshot of any disk.
    pub async fn clone_disk(
        &self,
        source: &DiskName,
        snapshot: Option<&SnapshotName>,
        guest: u32,
    ) -> Result<DiskInfo, Status> {
        let disk = self.claim(self.disk(source).await?).await?;
        let origin = match snapshot {
            Some(snapshot) => snapshot.in_ashlar(),
            None if source.is_template() => {
                self.ensure_snapshot(&disk, TEMPLATE_SNAPSHOT).await?;
                TEMPLATE_SNAPSHOT.to_owned()
            }
            None => {
                return Err(Status::failed_precondition("a linked clone needs a template or a snapshot"));
            }
        };
        let parent = source.is_template().then_some(source);
        self.with_name(guest, None, async |name| {
            // As on other storage types, a linked clone takes only what its guest changes.
            let spec = VolumeSpec { thin: Some(true), ..VolumeSpec::default() };
            let request = CloneVolumeRequest {
                source: disk.snapshot_resource(&origin),
                volume: Some(self.new_volume(&name, parent, spec)),
                read_only: false,
            };
            let response =
                self.call(async |channel| VolumeServiceClient::new(channel).clone_volume(request).await);
            let response = response.await?.into_inner();
            if response.already_existed {
                return Err(Status::already_exists(format!("another command has created disk {name}")));
            }
            Ok(Disk { name, parent: parent.cloned(), volume: response.volume.unwrap_or_default() })
        })
        .await
    }

    /// Grows a disk, and returns its new size in bytes. If it is active on this node, its device has that size too.
    pub async fn resize(&self, name: &DiskName, bytes: u64) -> Result<u64, Status> {
        let disk = self.disk(name).await?;
        let desired = Volume { name: disk.volume.name, size_bytes: bytes, ..Volume::default() };
        let volume = self.update(desired, &["size_bytes"]).await?;
        let start = Instant::now();
        while self.node.device_bytes(&volume)?.is_some_and(|bytes| bytes < volume.size_bytes) {
            if start.elapsed() > GROWTH_TIMEOUT {
                return Err(Status::unavailable(
                    "the volume has grown, but its device on this node has not; check its paths with `nvme \
                     list-subsys`, and resize it again",
                ));
            }
            tokio::time::sleep(ashlar_attach::POLL_INTERVAL).await;
        }
        Ok(volume.size_bytes)
    }

    /// Gives a disk and its snapshots to `guest`. Without a new name, it gets the next number.
    pub async fn rename(
        &self,
        name: &DiskName,
        guest: u32,
        new_name: Option<&DiskName>,
    ) -> Result<DiskInfo, Status> {
        let disk = self.disk(name).await?;
        self.vacate(&disk).await?;
        self.with_name(guest, new_name, async |name| self.set_name(&disk, name).await).await
    }

    /// Turns a disk into a template, which is read-only.
    pub async fn make_template(&self, name: &DiskName) -> Result<DiskInfo, Status> {
        if name.is_template() {
            return Err(Status::failed_precondition("the disk is already a template"));
        }
        let disk = self.disk(name).await?;
        self.vacate(&disk).await?;
        // An interrupted attempt may have left a snapshot with older contents.
        self.discard_snapshot(&disk, TEMPLATE_SNAPSHOT).await?;
        self.ensure_snapshot(&disk, TEMPLATE_SNAPSHOT).await?;
        // Proxmox's name for a template has no room for the template that it was cloned from.
        let disk = Disk { parent: None, ..disk };
        Ok(self.set_name(&disk, name.to_template()).await?.info())
    }

    /// Deletes the snapshots that Proxmox has taken of a disk, and moves the disk to the trash. Succeeds if it does not
    /// exist.
    pub async fn free(&self, name: &DiskName) -> Result<(), Status> {
        let Some(disk) = if_found(self.disk(name).await)? else { return self.deactivate(name).await };
        if disk.volume.spec().delete_protection {
            return Err(Status::failed_precondition(format!(
                "volume {} is protected from deletion; clear that with `ashlar volume set --unprotect`",
                disk.volume.display_name
            )));
        }
        self.vacate(&disk).await?;
        // Snapshots outlive their volume, so they go first: afterwards, a repeated command would not find them.
        for snapshot in self.list_snapshots(name).await? {
            self.discard_snapshot(&disk, &snapshot.name.in_ashlar()).await?;
        }
        self.discard_snapshot(&disk, TEMPLATE_SNAPSHOT).await?;
        // No host has access any more, so a volume whose primary is down can be deleted too.
        let request = DeleteVolumeRequest { name: disk.volume.name, force: true, purge: false };
        self.call(async |channel| VolumeServiceClient::new(channel).delete_volume(request).await)
            .await
            .map(drop)
    }

    /// Ends everything that refers to a disk by its name: attachments and views. Fails if linked clones do.
    async fn vacate(&self, disk: &Disk) -> Result<(), Status> {
        if disk.name.is_template()
            && let Some(clone) =
                self.disks().await?.iter().find(|other| other.parent.as_ref() == Some(&disk.name))
        {
            return Err(Status::failed_precondition(format!(
                "the template has linked clones, such as {}; remove them first",
                clone.name
            )));
        }
        self.release(disk).await?;
        for snapshot in self.list_snapshots(&disk.name).await? {
            self.remove_view(&disk.name, &snapshot.name).await?;
        }
        Ok(())
    }

    fn new_volume(
        &self,
        name: &DiskName,
        parent: Option<&DiskName>,
        spec: VolumeSpec,
    ) -> CreateVolumeRequest {
        CreateVolumeRequest {
            display_name: self.id.volume_name(name, None),
            spec: Some(VolumeSpec { labels: labels(&self.id, name, parent), ..spec }),
            ..CreateVolumeRequest::default()
        }
    }

    /// Prepares a disk for its use. A short name becomes a full one, which hides it from other entries.
    pub(crate) async fn claim(&self, disk: Disk) -> Result<Disk, Status> {
        if disk.has_short_name() { self.set_name(&disk, disk.name.clone()).await } else { Ok(disk) }
    }

    /// Confirms any consequences, because a plugin of Proxmox VE has no way to ask.
    async fn update(&self, desired: Volume, fields: &[&str]) -> Result<Volume, Status> {
        self.call(async |channel| update_volume(channel, desired, fields, CONFIRM_ANY.to_owned()).await).await
    }

    /// Changes a volume's name and this plugin's labels in one step.
    async fn set_name(&self, disk: &Disk, name: DiskName) -> Result<Disk, Status> {
        let desired = Volume {
            name: disk.volume.name.clone(),
            display_name: self.id.volume_name(&name, None),
            spec: Some(VolumeSpec {
                labels: labels(&self.id, &name, disk.parent.as_ref()),
                ..VolumeSpec::default()
            }),
            ..Volume::default()
        };
        let label_fields = LABELS.map(|key| format!("spec.labels.{key}"));
        let fields = Vec::from_iter(label_fields.iter().map(String::as_str).chain(["display_name"]));
        let volume = self.update(desired, &fields).await?;
        Ok(Disk { name, parent: disk.parent.clone(), volume })
    }

    /// Runs `claim` with the requested name, or else with the unused names of `guest` until one is not taken.
    async fn with_name(
        &self,
        guest: u32,
        requested: Option<&DiskName>,
        claim: impl AsyncFn(DiskName) -> Result<Disk, Status>,
    ) -> Result<DiskInfo, Status> {
        if let Some(name) = requested {
            if name.guest() != guest {
                return Err(Status::invalid_argument(format!(
                    "the name {name} belongs to another guest; use one that starts with vm-{guest}-"
                )));
            }
            // The cluster refuses a duplicate only if it has the full name.
            if if_found(self.disk(name).await)?.is_some_and(|disk| disk.has_short_name()) {
                return Err(Status::already_exists(format!(
                    "disk {name} already exists; choose another name"
                )));
            }
            return Ok(claim(name.clone()).await?.info());
        }
        let existing = Vec::from_iter(self.disks().await?.into_iter().map(|disk| disk.name));
        for name in DiskName::unused(guest, &existing).take(NAME_ATTEMPTS_MAX) {
            match claim(name).await {
                Err(status) if status.code() == Code::AlreadyExists => {}
                claimed => return Ok(claimed?.info()),
            }
        }
        Err(Status::aborted(format!(
            "other commands took {NAME_ATTEMPTS_MAX} names of guest {guest}; try again"
        )))
    }
}
