//! Attaches a volume. What can be checked on the host is checked before the cluster grants anything. After the grant,
//! the attachment is recorded first, so that a later failure leaves a volume that is attached in the ordinary way.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use ashlar_proto::v1::{AttachVolumeRequest, Attachment, GetAttachmentRequest, RecordFormatRequest, Volume};
use tonic::{Code, Status};

use super::detach::Unreachable;
use super::reconcile::Standing;
use super::system::already_mounted;
use super::{
    Attacher, Cluster, Endpoint, Lifetime, MountRecord, Record, resource_name, volume_id, with_hint,
};
use crate::filesystem::{self, FormatAction, FormatProgress, Recorded, UNKNOWN_CONTENT};
use crate::host::{Disk, Host, MountPointKind};
use crate::mounts::{self, find_mount};
use crate::{SHORT_TIMEOUT, io_error, paths, run};

/// The file systems that can be created and mounted. The first is the default.
const FILESYSTEMS: [&str; 2] = ["ext4", "xfs"];

/// Attempts to connect each path, because nodes learn of a new attachment asynchronously. The service continues later.
const CONNECT_ATTEMPTS: usize = 3;

/// Delay between those attempts.
const CONNECT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// An attempt that takes this long has waited for a node that is down, and is not repeated. A refusal is immediate.
const SLOW_CONNECT: Duration = Duration::from_secs(3);

/// Whether to create a file system if the volume is blank.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Mkfs {
    Never,
    /// Create the default one, or use any that the volume has.
    Any,
    /// Create this one, and fail if the volume has another.
    Only(String),
}

/// The arguments of `ashlar volume attach`.
#[derive(Debug, Clone)]
pub struct AttachRequest {
    /// A name or an ID.
    pub volume: String,
    pub endpoint: Endpoint,
    /// The host's own NQN.
    pub host_nqn: String,
    /// The name under which administrators see the host.
    pub host_name: String,
    /// The absolute path of the `ashlar` binary, which the service runs.
    pub program: PathBuf,
    pub is_shared: bool,
    pub is_read_only: bool,
    /// Hide the contents from this host's LVM, md and ZFS until the volume is detached.
    pub is_for_guest: bool,
    pub lifetime: Lifetime,
    /// The directory on which to mount the file system.
    pub mount: Option<PathBuf>,
    pub mount_flags: Vec<String>,
    pub mkfs: Mkfs,
}

impl AttachRequest {
    /// Returns whether the units and rules of an ended attachment suit this request. They then stay in place, because a
    /// service that waits for the mount would otherwise start on the bare directory.
    fn continues(&self, ended: &Record, directory: Option<&Path>) -> bool {
        let suits = |mount: &MountRecord| {
            let is_same =
                directory.is_none_or(|new| mount.directory == new && mount.flags == self.mount_flags);
            let is_safe = mount.is_read_only || !(self.is_read_only || self.is_shared);
            is_same && is_safe && !self.is_for_guest
        };
        !ended.is_detaching && ended.mount.as_ref().is_none_or(suits)
    }
}

/// The result of a successful attach.
#[derive(Debug, Clone)]
pub struct Attached {
    pub record: Record,
    pub live_paths: usize,
    /// The file system that this call has created.
    pub created_filesystem: Option<String>,
    pub warnings: Vec<String>,
}

/// Returns whether a value can be written into a unit file as it is.
fn is_plain(text: &str) -> bool {
    text.trim() == text && !text.chars().any(|character| character.is_control() || character == '\\')
}

fn earlier_attachment_error(record: &Record, status: &Status) -> Status {
    let reason = format!("failed to remove the earlier attachment of {}: {}", record.name, status.message());
    Status::new(status.code(), reason)
}

fn same_identity(volume: &str) -> Status {
    Status::failed_precondition(format!(
        "the volume is attached to a host with this NQN, but not to this one; if this machine is a copy of another, \
         give it an NQN of its own in /etc/nvme/hostnqn, and otherwise run `ashlar volume detach {volume}` first"
    ))
}

impl<H: Host, C: Cluster> Attacher<H, C> {
    /// Attaches a volume, or completes an earlier attempt.
    pub async fn attach(&self, request: &AttachRequest) -> Result<Attached, Status> {
        let _commands = self.store.lock_commands()?;
        // Programs may start although this command fails or is killed, and must not write to the root disk then.
        self.protect_bare_directory(request).await;
        let status = match Box::pin(self.try_attach(request)).await {
            Ok(attached) => return Ok(attached),
            Err(status) => status,
        };
        // The removal of an earlier attachment may have lifted the protection.
        Err(match self.protect_bare_directory(request).await {
            Some(directory) => {
                let directory = directory.display();
                with_hint(&status, &format!("{directory} stays write protected; `chattr -i` undoes that"))
            }
            None => status,
        })
    }

    /// Creates and protects the mount point, unless it has files or a mount. Returns it if that has worked.
    async fn protect_bare_directory(&self, request: &AttachRequest) -> Option<PathBuf> {
        let directory = self.resolve_directory(request.mount.as_deref()?).ok()?;
        if find_mount(&mounts::list(&self.host).ok()?, &directory).is_some() {
            return None;
        }
        match fs::read_dir(&directory).map(|mut entries| entries.next()) {
            Ok(None) => {}
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.host.create_mount_point(&directory, MountPointKind::Directory).ok()?;
            }
            Ok(Some(_)) | Err(_) => return None,
        }
        self.protect_mount_point(&directory).await.is_none().then_some(directory)
    }

    async fn try_attach(&self, request: &AttachRequest) -> Result<Attached, Status> {
        let directory = self.check_host(request).await?;
        self.check_not_refused(&request.volume).await?;
        let api = self.select_api(&request.endpoint, &request.volume, &request.host_nqn).await?;
        let existing = self.query(&api, &request.volume, &request.host_nqn, None).await;
        let existing = existing.map_err(|status| match &request.endpoint {
            Endpoint::Default(socket) if *socket == api => with_hint(
                &status,
                "unless this is a storage node, pass the host's credential file with --api",
            ),
            _ => status,
        })?;
        let existing = existing.and_then(|response| response.attachment);
        let own = match &existing {
            Some(attachment) => {
                self.store.load(volume_id(attachment)?)?.filter(|record| record.nqn == attachment.nqn)
            }
            None => None,
        };
        if existing.is_some() && own.is_none() && !self.store.is_pending(&request.volume) {
            return Err(same_identity(&request.volume));
        }
        let ended = self.clear_conflicts(request, own.as_ref(), directory.as_deref()).await?;
        if let Some(directory) = &directory {
            self.check_directory(request, own.as_ref().or(ended.as_ref()), directory)?;
        }

        let attachment = self.request_access(request, &api, own.as_ref()).await?;
        let volume = volume_id(&attachment)?;
        // The name now belongs to another volume.
        if let Some(ended) = ended.filter(|ended| ended.volume != volume) {
            let _volume = self.store.lock_volume(ended.volume)?;
            self.forget_ended(ended).await?;
        }
        let _volume = self.store.lock_volume(volume)?;
        let record = self.record_attachment(request, &api, &attachment, directory.as_deref()).await?;
        let completed = self.complete(request, record, &attachment, directory).await;
        completed.map_err(|status| {
            let remedy = format!("repeat the command, or run `ashlar volume detach {}`", request.volume);
            with_hint(&status, &format!("the volume stays attached: {remedy}"))
        })
    }

    /// Checks the request and the host's prerequisites. Returns the resolved mount directory.
    async fn check_host(&self, request: &AttachRequest) -> Result<Option<PathBuf>, Status> {
        if request.is_shared && request.mount.is_some() && !request.is_read_only {
            return Err(Status::invalid_argument(
                "mounting ext4 or XFS on several hosts corrupts it; add --read-only, or omit --shared or --mount",
            ));
        }
        if !request.mount_flags.iter().all(|flag| is_plain(flag)) {
            return Err(Status::invalid_argument(
                "--mount-options contains a backslash or a control character",
            ));
        }
        self.load_driver().await?;
        paths::hide_controllers(&self.host)?;
        if !self.host.has_multipath() {
            return Err(Status::failed_precondition(
                "this host cannot fail over because native NVMe multipath is disabled; boot with \
                 nvme_core.multipath=Y (requires CONFIG_NVME_MULTIPATH)",
            ));
        }
        self.reload_udev().await?;
        request.mount.as_deref().map(|directory| self.resolve_directory(directory)).transpose()
    }

    /// Returns a mount point as the mount table names it, without accessing a file system that is mounted there.
    fn resolve_directory(&self, directory: &Path) -> Result<PathBuf, Status> {
        let failed = || io_error(format!("resolve {}", directory.display()));
        let mut resolved: PathBuf = std::path::absolute(directory).map_err(failed())?.components().collect();
        if fs::read_link(&resolved).is_ok() {
            resolved = fs::canonicalize(&resolved).map_err(failed())?;
        }
        let invalid = || Status::invalid_argument(format!("{directory:?} cannot be used as a mount point"));
        if resolved.file_name().is_none() || !resolved.to_str().is_some_and(is_plain) {
            return Err(invalid());
        }
        fs::create_dir_all(resolved.parent().ok_or_else(invalid)?).map_err(failed())?;
        Ok(self.host.resolve(&resolved))
    }

    /// Frees the link and the directory from other records, which may be of a volume that was renamed or deleted.
    /// Returns the record of an ended attachment that the request continues, which is only disconnected.
    async fn clear_conflicts(
        &self,
        request: &AttachRequest,
        own: Option<&Record>,
        directory: Option<&Path>,
    ) -> Result<Option<Record>, Status> {
        let mut continued = None;
        let conflicts = |other: &Record| {
            let has_directory =
                other.mount.as_ref().is_some_and(|mount| Some(mount.directory.as_path()) == directory);
            own.is_none_or(|own| own.volume != other.volume)
                && (has_directory || other.is_named(&request.volume, self.project.as_deref()))
        };
        for other in self.store.records()?.iter().filter(|other| conflicts(other)) {
            let _volume = self.store.lock_volume(other.volume)?;
            let Some(mut other) = self.store.load(other.volume)? else { continue };
            match self.standing(&other.api, &other).await {
                Standing::Ended
                    if continued.is_none()
                        && other.is_named(&request.volume, self.project.as_deref())
                        && request.continues(&other, directory) =>
                {
                    self.disconnect_ended(&other).await?;
                    continued = Some(other);
                    continue;
                }
                Standing::Ended => {
                    self.forget_ended(other).await?;
                    continue;
                }
                Standing::Current(response) => other = self.follow(&other, &response).await?,
                Standing::Refused(_) | Standing::Unknown(_) => {}
            }
            if conflicts(&other) {
                let Record { name, volume, .. } = other;
                return Err(Status::failed_precondition(format!(
                    "attached volume {name} has the same name or directory; run `ashlar volume detach {volume}` first"
                )));
            }
        }
        Ok(continued)
    }

    /// Disconnects an attachment that the cluster has ended, but leaves its units and rules.
    async fn disconnect_ended(&self, record: &Record) -> Result<(), Status> {
        let released = self.release_device(record, Unreachable::Refuse).await;
        released.map_err(|status| earlier_attachment_error(record, &status))?;
        paths::disconnect(&self.host, &paths::of_attachment(&self.host, record.volume, &record.nqn)?).await
    }

    /// Removes what is left of an attachment that the cluster has ended.
    async fn forget_ended(&self, mut record: Record) -> Result<(), Status> {
        let disconnected = self.disconnect(&mut record, Unreachable::Refuse).await;
        disconnected.map_err(|status| earlier_attachment_error(&record, &status))?;
        self.store.remove(record.volume)
    }

    fn check_directory(
        &self,
        request: &AttachRequest,
        own: Option<&Record>,
        directory: &Path,
    ) -> Result<(), Status> {
        if let Some(mount) = own.and_then(|own| own.mount.as_ref()) {
            if mount.directory == directory && mount.flags == request.mount_flags {
                return Ok(());
            }
            return Err(Status::failed_precondition(format!(
                "the volume is attached with a mount at {}; detach it to change the directory or the options",
                mount.directory.display()
            )));
        }
        self.check_no_foreign_unit(directory)?;
        if let Some(mount) = find_mount(&mounts::list(&self.host)?, directory) {
            let disk = own.map(|own| paths::disk(&self.host, own.volume)).transpose()?.flatten();
            let is_own = disk.is_some_and(|disk| disk.number == mount.device);
            return if is_own { Ok(()) } else { Err(already_mounted(directory)) };
        }
        match fs::read_dir(directory).map(|mut entries| entries.next()) {
            Ok(None) => Ok(()),
            Ok(Some(_)) => Err(Status::failed_precondition(format!(
                "{} is not empty, and the mount would hide its files; move them, or choose another directory",
                directory.display()
            ))),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) => Err(io_error(format!("read {}", directory.display()))(error)),
        }
    }

    /// Has the cluster grant the attachment, or confirm the one in `own`.
    async fn request_access(
        &self,
        request: &AttachRequest,
        api: &Path,
        own: Option<&Record>,
    ) -> Result<Attachment, Status> {
        let call = AttachVolumeRequest {
            name: resource_name(&request.volume),
            host_nqn: request.host_nqn.clone(),
            host_name: request.host_name.clone(),
            shared: request.is_shared,
            read_only: request.is_read_only,
            authenticate: paths::can_authenticate(&self.host)?,
        };
        self.store.set_pending(&request.volume)?;
        let response = self.cluster.attach(api, call).await;
        let refusals = [Code::NotFound, Code::FailedPrecondition, Code::PermissionDenied];
        if response.as_ref().is_err_and(|status| refusals.contains(&status.code())) {
            self.store.clear_pending()?;
        }
        let response = response?;
        let attachment = response.attachment.unwrap_or_default();
        if response.already_existed && attachment.connected && own.is_none() {
            self.store.clear_pending()?;
            return Err(same_identity(&request.volume));
        }
        if attachment.keys_lost {
            return Err(Status::failed_precondition(format!(
                "the cluster has lost or revoked the keys of this attachment; detach the volume first, and if that \
                 does not help, run `ashlar volume revoke {} {}` on a node",
                request.volume, request.host_name
            )));
        }
        if attachment.keys.is_some()
            && let Some(volume) = &attachment.volume
            && let Err(status) = paths::check_key_support(&self.host, "this host", volume)
        {
            if own.is_none() {
                self.release(api, &volume.uid, &request.host_nqn).await?;
                self.store.clear_pending()?;
            }
            return Err(status);
        }
        Ok(attachment)
    }

    async fn record_attachment(
        &self,
        request: &AttachRequest,
        api: &Path,
        attachment: &Attachment,
        directory: Option<&Path>,
    ) -> Result<Record, Status> {
        let volume = volume_id(attachment)?;
        let earlier = self.store.load(volume)?;
        // A new attachment outlasts a reboot only once its disk is known not to be a copy of another.
        let is_checked = earlier.as_ref().is_some_and(|earlier| earlier.lifetime == Lifetime::UntilDetached);
        let mut mount = None;
        match earlier {
            Some(earlier) if earlier.nqn == attachment.nqn => mount = earlier.mount,
            Some(earlier) if request.continues(&earlier, directory) => {
                // If the volume was renamed since, `clear_conflicts` has not found this record.
                self.disconnect_ended(&earlier).await?;
                mount = earlier.mount;
            }
            Some(earlier) => self.forget_ended(earlier).await?,
            None => {}
        }
        let new = Record {
            volume,
            name: String::new(),
            project: String::new(),
            has_link: false,
            api: self.store.keep_api(api)?,
            host_nqn: request.host_nqn.clone(),
            nqn: attachment.nqn.clone(),
            host_id: attachment.host_id.clone(),
            keys: None,
            uses_tls: false,
            addresses: BTreeSet::new(),
            discovered: BTreeSet::new(),
            mount,
            is_detaching: false,
            lifetime: if is_checked { request.lifetime } else { Lifetime::UntilReboot },
        };
        let record = self.updated(&new, attachment)?;
        if request.is_for_guest {
            self.add_guest_rules(volume).await?;
        }
        self.store.mark_attached(volume)?;
        self.store.save(&record)?;
        self.store.clear_pending()?;
        self.store.remove_unused_credentials()?;
        Ok(record)
    }

    /// Connects, formats and mounts a recorded attachment.
    async fn complete(
        &self,
        request: &AttachRequest,
        mut record: Record,
        attachment: &Attachment,
        directory: Option<PathBuf>,
    ) -> Result<Attached, Status> {
        let filter_warning = if request.is_for_guest { self.extend_lvm_filter() } else { None };
        self.apply_link(&record).await?;
        self.install_service(&request.program).await?;
        self.take_over(&record).await?;
        let mut warnings = self.connect_every_path(&record).await?;
        let params = record.connect_params(&self.host);
        let disk = paths::connect_volume(&self.host, &params, &record.addresses).await?;
        self.wait_for_links(&record, &disk).await?;
        if request.lifetime == Lifetime::UntilDetached {
            warnings.extend(self.persist_unless_duplicate(&mut record, &disk).await?);
        }
        if !self.has_systemd() {
            warnings
                .push("systemd is not running, so nothing follows new paths or mounts at boot".to_owned());
        }
        warnings.extend(filter_warning);
        if !record.has_link {
            warnings.push(format!("/dev/ashlar/{} belongs to another attached volume", record.name));
        }
        let controllers = paths::of_attachment(&self.host, record.volume, &record.nqn)?;
        let live_paths = controllers.iter().filter(|controller| controller.is_live).count();
        let mut attached = Attached { record, live_paths, created_filesystem: None, warnings };

        if attached.record.mount.is_none() && (directory.is_some() || request.mkfs != Mkfs::Never) {
            let filesystem = self.prepare_filesystem(&mut attached, attachment, &disk, &request.mkfs).await?;
            if let Some(directory) = directory {
                let flags = request.mount_flags.clone();
                let mount = MountRecord { directory, filesystem, flags, is_read_only: attachment.read_only };
                self.mount_first_time(&mut attached, attachment, &disk, mount).await?;
            }
        }
        if let Some(mount) = &attached.record.mount {
            self.install_mount(attached.record.volume, mount).await?;
            self.ensure_mounted(&disk, mount).await?;
            attached.warnings.extend(self.protect_mount_point(&mount.directory).await);
        }
        Ok(attached)
    }

    /// Returns a warning for each path that could not be connected.
    async fn connect_every_path(&self, record: &Record) -> Result<Vec<String>, Status> {
        let params = record.connect_params(&self.host);
        let mut errors = Vec::new();
        for attempt in 0..CONNECT_ATTEMPTS {
            if attempt > 0 {
                tokio::time::sleep(CONNECT_RETRY_DELAY).await;
            }
            let controllers = paths::of_attachment(&self.host, record.volume, &record.nqn)?;
            let start = Instant::now();
            errors =
                paths::connect(&self.host, &params, paths::missing(&controllers, &record.addresses)).await;
            if errors.is_empty() || start.elapsed() >= SLOW_CONNECT {
                break;
            }
        }
        Ok(errors
            .iter()
            .map(|error| format!("failed to connect to {error}; the service keeps trying"))
            .collect())
    }

    async fn record_format(
        &self,
        record: &Record,
        filesystem: &str,
        progress: FormatProgress,
    ) -> Result<(), Status> {
        let request = RecordFormatRequest {
            name: resource_name(record.volume),
            host_nqn: record.nqn.clone(),
            filesystem: filesystem.to_owned(),
            done: progress == FormatProgress::Finished,
            ..RecordFormatRequest::default()
        };
        self.cluster.record_format(&record.api, request).await
    }

    /// Returns the volume's file system, which is created if the volume is blank and `mkfs` allows it.
    async fn prepare_filesystem(
        &self,
        attached: &mut Attached,
        attachment: &Attachment,
        disk: &Disk,
        mkfs: &Mkfs,
    ) -> Result<String, Status> {
        let volume = attachment.volume.clone().unwrap_or_default();
        let found = filesystem::probe_content(&self.host, disk).await?;
        let filesystem = choose_filesystem(&volume, found.as_deref(), mkfs);
        // Unlike under Kubernetes, an administrator may have formatted the device by hand after an interrupted attempt.
        let has_signature = found.as_deref().is_some_and(|found| found != UNKNOWN_CONTENT);
        let recorded = if has_signature { Recorded::Unformatted } else { Recorded::of(&volume) };
        if filesystem::decide(&filesystem, recorded, found.as_deref())? == FormatAction::UseExisting {
            return Ok(filesystem);
        }
        if attachment.read_only {
            return Err(Status::failed_precondition("the volume is read-only and has no file system"));
        }
        if *mkfs == Mkfs::Never {
            return Err(Status::failed_precondition(
                "the volume has no file system; add --mkfs to create one",
            ));
        }
        if !volume.formatting {
            self.check_unwritten(&attached.record).await?;
        }
        let installed = run(&self.host, &format!("mkfs.{filesystem}"), &["-V"], SHORT_TIMEOUT).await;
        installed.map_err(|status| with_hint(&status, "install e2fsprogs for ext4, or xfsprogs for XFS"))?;
        self.record_format(&attached.record, &filesystem, FormatProgress::Started).await?;
        filesystem::create(&self.host, disk, &filesystem).await?;
        self.record_format(&attached.record, &filesystem, FormatProgress::Finished).await?;
        attached.created_filesystem = Some(filesystem.clone());
        Ok(filesystem)
    }

    /// Fails if the volume has data, which a probe of its two ends would miss.
    async fn check_unwritten(&self, record: &Record) -> Result<(), Status> {
        let name = resource_name(record.volume);
        let request = GetAttachmentRequest {
            name,
            host_nqn: record.host_nqn.clone(),
            include_usage: true,
            ..GetAttachmentRequest::default()
        };
        let attachment = self.cluster.get(&record.api, request).await?.attachment;
        match attachment.and_then(|attachment| attachment.volume?.used_bytes) {
            Some(0) => Ok(()),
            Some(bytes) => Err(Status::failed_precondition(format!(
                "volume has no file system, but {} MiB of data; refusing to format it unless you erase it with \
                 `blkdiscard {}`",
                bytes.div_ceil(1 << 20),
                record.device()
            ))),
            None => Err(Status::unavailable("the volume's nodes have not reported whether it is blank")),
        }
    }

    /// Mounts a file system, and records the mount once that has worked.
    async fn mount_first_time(
        &self,
        attached: &mut Attached,
        attachment: &Attachment,
        disk: &Disk,
        mount: MountRecord,
    ) -> Result<(), Status> {
        let was_formatting = attachment
            .volume
            .as_ref()
            .is_some_and(|volume| volume.formatting && volume.filesystem == mount.filesystem);
        let may_be_partial = was_formatting && attached.created_filesystem.is_none() && !mount.is_read_only;
        self.ensure_mounted(disk, &mount).await.map_err(|status| {
            if may_be_partial {
                with_hint(
                    &status,
                    "an earlier --mkfs was interrupted, and `wipefs --all` lets it start again",
                )
            } else if mount.is_read_only {
                with_hint(
                    &status,
                    "a journal cannot be replayed on a read-only volume, so try a writable clone",
                )
            } else {
                status
            }
        })?;
        if may_be_partial {
            self.record_format(&attached.record, &mount.filesystem, FormatProgress::Finished).await?;
        }
        attached.record.mount = Some(mount);
        self.store.save(&attached.record)
    }
}

/// Returns the file system that was requested, else the one that the volume has or was being given, else the default.
fn choose_filesystem(volume: &Volume, found: Option<&str>, mkfs: &Mkfs) -> String {
    if let Mkfs::Only(requested) = mkfs {
        return requested.clone();
    }
    let mut candidates = found.into_iter().chain([volume.filesystem.as_str()]);
    candidates.find(|candidate| FILESYSTEMS.contains(candidate)).unwrap_or(FILESYSTEMS[0]).to_owned()
}
