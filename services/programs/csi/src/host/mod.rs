//! The node plugin's interface to the host operating system: NVMe controllers, block devices and mounts.

#[cfg(test)]
pub(crate) mod fake;
mod linux;
mod mountinfo;

use std::fmt::Debug;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ashlar_proto::v1::HostKeys;
use uuid::Uuid;

pub(crate) use linux::Linux;

/// Why a volume that requires authentication cannot be staged on some hosts, and the remedy.
pub(crate) const NO_AUTHENTICATION: &str = "the kernel does not support DH-HMAC-CHAP; use one with \
    CONFIG_NVME_HOST_AUTH (CONFIG_NVME_AUTH before Linux 6.7), or a StorageClass that does not require it";

/// Operations on the host. Each call has at most one side effect, or leaves partial work that can be detected, so a
/// restarted plugin can resume after a crash at any point.
pub(crate) trait Host: Debug + Send + Sync + 'static {
    /// Lists the NVMe controllers of Ashlar volumes, including those that the plugin did not connect.
    fn controllers(&self) -> io::Result<Vec<Controller>>;

    /// Returns whether native NVMe multipath is enabled. Without it, each path is a separate block device.
    fn has_multipath(&self) -> bool;

    /// Returns whether the kernel knows a connect option. It writes unknown ones to its log, including any secret.
    fn has_connect_option(&self, name: &str) -> io::Result<bool>;

    /// Finds a connected volume's block device by namespace UUID, or its overlay if it has one.
    fn disk(&self, volume: Uuid) -> io::Result<Option<Disk>>;

    /// Puts an overlay on a disk: a writable device whose changes stay on this host, and are lost when it is removed.
    fn add_overlay(&self, disk: &Disk) -> impl Future<Output = io::Result<()>> + Send;

    /// Returns whether a block device with this `MAJOR:MINOR` number exists. A stale mount can outlive its device.
    fn has_disk(&self, number: &str) -> bool;

    /// Lists all mounts.
    fn mounts(&self) -> io::Result<Vec<Mount>>;

    /// Resolves symlinks in the parent directories of `path`, without accessing a file system mounted on it.
    fn resolve(&self, path: &Path) -> PathBuf;

    /// Connects a controller. The attempt continues if the future is dropped.
    fn connect(&self, params: &ConnectParams) -> impl Future<Output = io::Result<()>> + Send;

    /// Makes the kernel retry a lost connection indefinitely.
    fn disable_loss_timeout(&self, controller: &str) -> io::Result<()>;

    /// Deletes a controller. Its pending I/O fails or moves to another path.
    fn disconnect(&self, controller: &str) -> impl Future<Output = io::Result<()>> + Send;

    /// Returns whether both ends of a disk, where file systems keep their signatures, contain only zeroes.
    fn is_blank(&self, disk: &Disk) -> impl Future<Output = io::Result<bool>> + Send;

    /// Syncs a file system. On timeout, the sync continues in the background.
    fn flush(&self, mount_point: &Path, limit: Duration) -> impl Future<Output = io::Result<()>> + Send;

    /// Runs a command. On timeout, the process is left running.
    fn run(
        &self,
        program: &str,
        arguments: &[&str],
        limit: Duration,
    ) -> impl Future<Output = io::Result<CommandOutput>> + Send;

    /// Creates an empty file or directory to mount on, unless it exists.
    fn create_mount_point(&self, mount_point: &Path, kind: MountPointKind) -> io::Result<()>;

    /// Removes a mount point. Fails if it is not empty.
    fn remove_mount_point(&self, mount_point: &Path) -> io::Result<()>;

    /// Returns the space and inode usage of a file system.
    fn usage(&self, mount_point: &Path) -> impl Future<Output = io::Result<FilesystemUsage>> + Send;
}

/// An NVMe controller: one path to a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Controller {
    /// The kernel's name for the controller, such as `nvme0`.
    pub(crate) name: String,
    /// NQN of the volume's subsystem.
    pub(crate) subsystem: String,
    /// The host NQN used to connect.
    pub(crate) host_nqn: String,
    /// The portal address, or `None` for other transports.
    pub(crate) address: Option<SocketAddr>,
    pub(crate) io_queues: u32,
    /// Whether the controller is in the `live` state.
    pub(crate) is_live: bool,
    /// Whether `ctrl_loss_tmo` is off. Otherwise the kernel eventually removes a lost controller, and removes the disk
    /// with the last one.
    pub(crate) reconnects_forever: bool,
}

/// Parameters for connecting a controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ConnectParams {
    /// The portal address.
    pub(crate) address: SocketAddr,
    /// NQN of the volume's subsystem.
    pub(crate) subsystem: String,
    /// The NQN of the attachment.
    pub(crate) host_nqn: String,
    /// The host identifier of the attachment, a UUID.
    pub(crate) host_id: String,
    pub(crate) io_queues: u32,
    /// The attachment's keys, if it must authenticate.
    pub(crate) keys: Option<HostKeys>,
    /// Whether to derive a TLS key from the authentication (secure concatenation).
    pub(crate) uses_tls: bool,
}

/// A block device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Disk {
    /// The device name in `/dev`.
    pub(crate) name: String,
    /// The device number, as `MAJOR:MINOR`.
    pub(crate) number: String,
    pub(crate) bytes: u64,
    /// The device-mapper name, if this is an overlay.
    pub(crate) overlay: Option<String>,
}

impl Disk {
    /// Returns the path of the device node.
    pub(crate) fn path(&self) -> String {
        format!("/dev/{}", self.name)
    }
}

/// An entry in the mount table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mount {
    pub(crate) mount_point: PathBuf,
    /// Device number of the file system.
    pub(crate) device: String,
    /// The root of the mount within the file system.
    pub(crate) root: String,
    /// The file system type.
    pub(crate) filesystem: String,
    /// Whether this mount is read-only.
    pub(crate) is_read_only: bool,
    /// Whether the superblock is read-only, either by request or after a file system error.
    pub(crate) is_filesystem_read_only: bool,
}

impl Mount {
    /// Returns whether this mounts the file system on `disk` or its device node.
    pub(crate) fn uses_disk(&self, disk: &Disk) -> bool {
        self.device == disk.number || self.is_raw(disk)
    }

    /// Returns whether the file system is backed by a block device. Virtual ones such as `tmpfs` have major number 0
    /// (Linux, Documentation/admin-guide/devices.txt).
    pub(crate) fn is_on_disk(&self) -> bool {
        !self.device.starts_with("0:")
    }

    /// Returns whether this is a bind mount of a device node that has been deleted.
    pub(crate) fn is_deleted_device(&self) -> bool {
        self.filesystem == "devtmpfs" && self.root.ends_with("//deleted")
    }

    /// Returns whether this is a bind mount of the device node of `disk`.
    pub(crate) fn is_raw(&self, disk: &Disk) -> bool {
        self.filesystem == "devtmpfs" && self.root == format!("/{}", disk.name)
    }
}

/// The type of a mount point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MountPointKind {
    /// For a file system.
    Directory,
    /// For a raw block device.
    File,
}

/// The exit code and output of a command.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct CommandOutput {
    /// The exit code, or -1 if the process was killed by a signal.
    pub(crate) code: i32,
    /// Standard output, trimmed.
    pub(crate) stdout: String,
    /// Standard error, trimmed.
    pub(crate) stderr: String,
}

/// Space and inode usage of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct FilesystemUsage {
    pub(crate) bytes: Usage,
    pub(crate) inodes: Usage,
}

/// The amount of one resource of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Usage {
    pub(crate) total: u64,
    /// What unprivileged users can still allocate.
    pub(crate) available: u64,
}
