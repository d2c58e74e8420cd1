//! The files in which a host remembers its attachments.
//!
//! ```text
//! /var/lib/ashlar-attach/    only for root, because it holds keys
//!   volumes/ID               a record
//!   credentials/DIGEST       a copy of each credential file that a record or a detached volume has used
//!   detached                 the credentials with which volumes were last attached
//!   pending                  the volume for which an attach has called the cluster, until its record is saved
//! /run/ashlar-attach/        locks
//!   ID.attached              the volume was attached since the host started
//! ```

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io::{self, ErrorKind, Write as _};
use std::net::SocketAddr;
use std::num::NonZero;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use ashlar_proto::credential::{Credential, HOST_STATE_DIRECTORY};
use ashlar_proto::v1::{GetAttachmentResponse, HostKeys};
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;
use tonic::Status;
use uuid::Uuid;

use crate::host::{ConnectParams, Host};
use crate::io_error;

/// Shortest prefix that identifies a volume by its ID.
const ID_PREFIX_MIN: usize = 8;

/// Number of detached volumes whose credential is remembered.
const DETACHED_MAX: usize = 256;

/// What a host knows about one attachment. It suffices to connect and mount without the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub volume: Uuid,
    /// The name that the cluster has last reported.
    pub name: String,
    /// The project that it has last reported. It is not part of the link's name.
    pub project: String,
    /// Whether the link with that name leads to this volume. Another attached volume may have had the name first.
    pub has_link: bool,
    /// A node's socket, or the stored copy of a credential file.
    pub api: PathBuf,
    /// The NQN with which the host identifies itself to the API.
    pub host_nqn: String,
    /// The NQN with which this attachment connects.
    pub nqn: String,
    /// The UUID of the attachment, from which the Host Identifier of each boot is derived.
    pub host_id: String,
    pub keys: Option<Keys>,
    pub uses_tls: bool,
    /// The paths that the API has last reported.
    pub addresses: BTreeSet<SocketAddr>,
    /// The paths that discovery has last reported, if that was later. They omit nodes that are down.
    pub discovered: BTreeSet<SocketAddr>,
    pub mount: Option<MountRecord>,
    /// A detach has begun, so the volume must not be connected again.
    pub is_detaching: bool,
    pub lifetime: Lifetime,
}

/// The credential with which a volume was last attached, so that it can be attached again without `--api`.
#[derive(Debug, Serialize, Deserialize)]
struct DetachedVolume {
    name: String,
    project: String,
    api: PathBuf,
}

/// Returns whether `NAME` or `PROJECT/NAME` can mean a volume. Without a selected project, `NAME` matches any.
fn matches_name(argument: &str, selected: Option<&str>, own_project: &str, own_name: &str) -> bool {
    match argument.split_once('/') {
        Some((project, name)) => own_name == name && own_project == project,
        None => own_name == argument && selected.is_none_or(|project| own_project == project),
    }
}

/// How long an attachment lasts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Lifetime {
    /// The host connects again after a reboot.
    #[default]
    UntilDetached,
    /// The host gives the attachment up after a reboot, and forgets it once it is fenced. This suits a hypervisor,
    /// whose guests may have moved.
    UntilReboot,
}

/// The DH-HMAC-CHAP secrets of an attachment, in their text form.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keys {
    pub host: String,
    pub controller: String,
}

impl std::fmt::Debug for Keys {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Keys").finish_non_exhaustive()
    }
}

/// Where and how the file system of a volume is mounted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountRecord {
    /// An absolute path without symbolic links.
    pub directory: PathBuf,
    pub filesystem: String,
    /// The options that the user has given.
    pub flags: Vec<String>,
    pub is_read_only: bool,
}

impl Record {
    pub(super) fn is_named(&self, name: &str, selected: Option<&str>) -> bool {
        matches_name(name, selected, &self.project, &self.name)
    }

    pub(super) fn connect_params(&self, host: &impl Host) -> ConnectParams {
        // One queue per CPU, like `nvme connect`.
        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        let keys = self.keys.clone().map(|keys| HostKeys {
            host_key: keys.host,
            controller_key: keys.controller,
            ..HostKeys::default()
        });
        ConnectParams {
            volume: self.volume,
            host_nqn: self.nqn.clone(),
            host_id: self.host_id.clone(),
            machine: host.machine_identity(),
            io_queues: u32::try_from(cpus).unwrap_or(u32::MAX),
            keys,
            uses_tls: self.uses_tls,
        }
    }
}

/// Replaces a file atomically and durably, and creates its directory if necessary.
pub(super) fn write_file(path: &Path, contents: &[u8], mode: u32) -> Result<(), Status> {
    let write = || -> io::Result<()> {
        let directory = path.parent().ok_or(ErrorKind::InvalidInput)?;
        fs::create_dir_all(directory)?;
        let mut file = NamedTempFile::new_in(directory)?;
        file.write_all(contents)?;
        file.as_file().set_permissions(Permissions::from_mode(mode))?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        File::open(directory)?.sync_all()
    };
    write().map_err(io_error(format!("write {}", path.display())))
}

/// Removes a file or a link, if it exists.
pub(super) fn remove_file(path: &Path) -> Result<(), Status> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(io_error(format!("remove {}", path.display()))),
    }
}

fn write_secret(path: &Path, value: &impl Serialize) -> Result<(), Status> {
    let text = serde_json::to_vec_pretty(value).map_err(|error| Status::internal(error.to_string()))?;
    write_file(path, &text, 0o600)
}

fn read_credential(path: &Path) -> Result<Credential, Status> {
    let read = Credential::read(path).map_err(io::Error::from);
    read.map_err(io_error(format!("read the credential file {}", path.display())))
}

fn list(directory: &Path) -> Result<Vec<PathBuf>, Status> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries.and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect()),
    };
    entries.map_err(io_error(format!("list {}", directory.display())))
}

/// The state directory of a host.
#[derive(Debug)]
pub(super) struct Store {
    directory: PathBuf,
    locks: PathBuf,
}

impl Store {
    pub(super) fn new(root: &Path) -> Self {
        Self {
            directory: root.join(HOST_STATE_DIRECTORY.trim_start_matches('/')),
            locks: root.join("run/ashlar-attach"),
        }
    }

    fn lock_file(&self, name: &str) -> io::Result<File> {
        for directory in [&self.directory, &self.locks] {
            fs::create_dir_all(directory.parent().ok_or(ErrorKind::InvalidInput)?)?;
            DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        }
        File::create(self.locks.join(name))
    }

    fn lock(&self, name: &str) -> Result<File, Status> {
        let locked = self.lock_file(name).and_then(|file| file.lock().map(|()| file));
        locked.map_err(|error| match error.kind() {
            ErrorKind::PermissionDenied => {
                Status::permission_denied("permission denied; run this command as root")
            }
            _ => io_error(format!("lock {}", self.locks.join(name).display()))(error),
        })
    }

    /// Waits until no other attach or detach runs. The lock is held until the file is dropped.
    pub(super) fn lock_commands(&self) -> Result<File, Status> {
        self.lock("commands")
    }

    /// Waits until the service has left a volume, and keeps it away until the file is dropped.
    pub(super) fn lock_volume(&self, volume: Uuid) -> Result<File, Status> {
        self.lock(&volume.to_string())
    }

    /// Like [`Self::lock_volume`], but returns `None` if a command has the lock.
    pub(super) fn try_lock_volume(&self, volume: Uuid) -> Result<Option<File>, Status> {
        self.try_lock(&volume.to_string())
    }

    /// Like [`Self::lock_commands`], but returns `None` if a command runs.
    pub(super) fn try_lock_commands(&self) -> Result<Option<File>, Status> {
        self.try_lock("commands")
    }

    fn try_lock(&self, name: &str) -> Result<Option<File>, Status> {
        let locked = self.lock_file(name).and_then(|file| match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        });
        locked.map_err(io_error(format!("lock {}", self.locks.join(name).display())))
    }

    fn boot_marker(&self, volume: Uuid) -> PathBuf {
        self.locks.join(format!("{volume}.attached"))
    }

    /// Notes that a volume is attached, in a place that a reboot clears.
    pub(super) fn mark_attached(&self, volume: Uuid) -> Result<(), Status> {
        write_file(&self.boot_marker(volume), &[], 0o600)
    }

    /// Makes an attachment that was to last until a reboot expire now.
    pub(super) fn mark_expired(&self, volume: Uuid) -> Result<(), Status> {
        remove_file(&self.boot_marker(volume))
    }

    /// Returns whether the host should give an attachment up.
    pub(super) fn is_expired(&self, record: &Record) -> bool {
        record.lifetime == Lifetime::UntilReboot
            && matches!(self.boot_marker(record.volume).try_exists(), Ok(false))
    }

    fn record_path(&self, volume: Uuid) -> PathBuf {
        self.directory.join("volumes").join(volume.to_string())
    }

    /// Returns the IDs of the volumes that have a record, in ascending order.
    pub(super) fn volumes(&self) -> Result<BTreeSet<Uuid>, Status> {
        let files = list(&self.directory.join("volumes"))?;
        Ok(files.iter().filter_map(|file| Uuid::parse_str(file.file_name()?.to_str()?).ok()).collect())
    }

    pub(super) fn load(&self, volume: Uuid) -> Result<Option<Record>, Status> {
        let path = self.record_path(volume);
        let read = || -> io::Result<Record> { Ok(serde_json::from_slice(&fs::read(&path)?)?) };
        match read() {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            record => record.map(Some).map_err(io_error(format!("read {}", path.display()))),
        }
    }

    /// Returns the readable records. The service reports the others.
    pub(super) fn records(&self) -> Result<Vec<Record>, Status> {
        Ok(self.volumes()?.into_iter().filter_map(|volume| self.load(volume).ok().flatten()).collect())
    }

    /// Finds a record by the name of its link, or by the start of its volume's ID.
    pub(super) fn find(&self, volume: &str, project: Option<&str>) -> Result<Option<Record>, Status> {
        let records = self.records()?;
        let named = records
            .iter()
            .filter(|record| record.is_named(volume, project))
            .max_by_key(|record| record.has_link);
        let has_id =
            |record: &&Record| volume.len() >= ID_PREFIX_MIN && record.volume.to_string().starts_with(volume);
        Ok(named.or_else(|| records.iter().find(has_id)).cloned())
    }

    pub(super) fn save(&self, record: &Record) -> Result<(), Status> {
        write_secret(&self.record_path(record.volume), record)
    }

    pub(super) fn remove(&self, volume: Uuid) -> Result<(), Status> {
        remove_file(&self.record_path(volume))?;
        remove_file(&self.boot_marker(volume))
    }

    /// Returns the path under which `api` stays usable: that of a socket, or of a copy of a credential file.
    pub(super) fn keep_api(&self, api: &Path) -> Result<PathBuf, Status> {
        let api = fs::canonicalize(api).map_err(io_error(format!("resolve {}", api.display())))?;
        if fs::metadata(&api).is_ok_and(|metadata| metadata.file_type().is_socket()) {
            return Ok(api);
        }
        let credential = read_credential(&api)?;
        let copy = self.credential_path(&credential);
        write_secret(&copy, &credential)?;
        Ok(copy)
    }

    fn credential_path(&self, credential: &Credential) -> PathBuf {
        let digest = Uuid::new_v5(&Uuid::NAMESPACE_X500, credential.certificate.as_bytes());
        self.directory.join("credentials").join(digest.to_string())
    }

    /// Returns whether there is a copy of this credential file, or of any.
    pub(super) fn has_credential(&self, file: Option<&Path>) -> Result<bool, Status> {
        let stored = list(&self.directory.join("credentials"))?;
        match file {
            Some(file) if file.is_file() => {
                Ok(stored.contains(&self.credential_path(&read_credential(file)?)))
            }
            Some(_) => Ok(false),
            None => Ok(!stored.is_empty()),
        }
    }

    /// Returns the detached volumes, oldest first. The list is a convenience, so a damaged one counts as empty.
    fn detached(&self) -> Vec<DetachedVolume> {
        let text = fs::read(self.directory.join("detached")).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    /// Keeps the credential of a record that is about to be removed. The caller holds the lock of the commands.
    pub(super) fn keep_credential(&self, record: &Record) -> Result<(), Status> {
        // A hypervisor passes its credential with each command.
        if record.lifetime == Lifetime::UntilReboot || !record.api.starts_with(&self.directory) {
            return Ok(());
        }
        let mut detached = self.detached();
        detached.retain(|volume| volume.name != record.name || volume.project != record.project);
        let Record { name, project, api, .. } = record.clone();
        detached.push(DetachedVolume { name, project, api });
        let surplus = detached.len().saturating_sub(DETACHED_MAX);
        write_secret(&self.directory.join("detached"), &detached.split_off(surplus))
    }

    /// Returns the credential with which a volume of this name was last attached.
    pub(super) fn credential_of_detached(&self, name: &str, project: Option<&str>) -> Option<PathBuf> {
        let is_named = |volume: &DetachedVolume| matches_name(name, project, &volume.project, &volume.name);
        self.detached().into_iter().rfind(is_named).map(|volume| volume.api)
    }

    /// Returns the credential of the volume that was detached last.
    pub(super) fn latest_credential(&self) -> Option<PathBuf> {
        self.detached().pop().map(|volume| volume.api)
    }

    /// Lets a stored credential follow the cluster to new nodes and a new CA.
    pub(super) fn refresh_credential(
        &self,
        api: &Path,
        response: &GetAttachmentResponse,
    ) -> Result<(), Status> {
        if !api.starts_with(&self.directory) || response.api_addresses.is_empty() {
            return Ok(());
        }
        let stored = read_credential(api)?;
        let addresses = response.api_addresses.clone();
        let current =
            Credential { addresses, ca_certificate: response.ca_certificate.clone(), ..stored.clone() };
        if current == stored { Ok(()) } else { write_secret(api, &current) }
    }

    /// Deletes the credentials that no record or detached volume uses. The caller holds the lock of the commands.
    pub(super) fn remove_unused_credentials(&self) -> Result<(), Status> {
        let mut used = BTreeSet::from_iter(self.detached().into_iter().map(|volume| volume.api));
        used.extend(self.records()?.into_iter().map(|record| record.api));
        let mut files = list(&self.directory.join("credentials"))?;
        files.retain(|file| !used.contains(file));
        files.iter().try_for_each(|file| remove_file(file))
    }

    /// Returns whether an attach of `volume` may have been granted without being recorded.
    pub(super) fn is_pending(&self, volume: &str) -> bool {
        fs::read_to_string(self.directory.join("pending")).is_ok_and(|pending| pending == volume)
    }

    pub(super) fn set_pending(&self, volume: &str) -> Result<(), Status> {
        write_file(&self.directory.join("pending"), volume.as_bytes(), 0o600)
    }

    pub(super) fn clear_pending(&self) -> Result<(), Status> {
        remove_file(&self.directory.join("pending"))
    }
}
