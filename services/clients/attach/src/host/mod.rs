//! The interface to the host operating system: NVMe controllers, block devices and mounts.

// For tests, also of other crates. A feature for it would make Cargo build the CLI in two variants.
pub mod fake;
mod linux;
mod mountinfo;
mod stack;
mod users;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ashlar_nvme::HostId;
use ashlar_proto::v1::HostKeys;
use uuid::Uuid;

pub use linux::Linux;

/// Why a volume that requires authentication cannot be attached to some hosts, and the remedy.
pub(crate) const NO_AUTHENTICATION: &str = "the kernel does not support DH-HMAC-CHAP; use one with \
    CONFIG_NVME_HOST_AUTH (CONFIG_NVME_AUTH before Linux 6.7), or a volume that does not require it";

/// Operations on the host. Each call has at most one side effect, or leaves partial work that can be detected, so a
/// restarted program can resume after a crash at any point.
pub trait Host: Debug + Send + Sync + 'static {
    /// Lists the NVMe controllers of Ashlar volumes, including those that this program did not connect.
    fn controllers(&self) -> io::Result<Vec<Controller>>;

    /// Returns the machine ID and the firmware UUID, as far as this host has them. A copy of it should differ in one.
    fn machine_identity(&self) -> String;

    /// Returns an identifier that changes at each boot.
    fn boot_id(&self) -> io::Result<String>;

    /// Returns whether native NVMe multipath is enabled. Without it, each path is a separate block device.
    fn has_multipath(&self) -> bool;

    /// Returns whether the kernel knows a connect option. It writes unknown ones to its log, including any secret.
    fn has_connect_option(&self, name: &str) -> io::Result<bool>;

    /// Returns whether the kernel supports DH-HMAC-CHAP.
    fn can_authenticate(&self) -> io::Result<bool>;

    /// Returns the DH-HMAC-CHAP secrets with which a controller connects, if it has any.
    fn controller_keys(&self, controller: &str) -> Option<HostKeys>;

    /// Makes the attributes of all present and future NVMe-oF controllers unreadable for users other than root.
    fn hide_controllers(&self) -> io::Result<()>;

    /// Returns the address from which this host would connect to `portal`, or `None` if there is no route.
    fn source_address(&self, portal: SocketAddr) -> Option<IpAddr>;

    /// Returns whether an address is assigned to this host.
    fn has_address(&self, address: IpAddr) -> bool;

    /// Finds a connected volume's block device by namespace UUID, or its overlay if it has one.
    fn disk(&self, volume: Uuid) -> io::Result<Option<Disk>>;

    /// Puts an overlay on a disk: a writable device whose changes stay on this host, and are lost when it is removed.
    fn add_overlay(&self, disk: &Disk) -> impl Future<Output = io::Result<()>> + Send;

    /// Returns whether a block device with this `MAJOR:MINOR` number exists. A stale mount can outlive its device.
    fn has_disk(&self, number: &str) -> bool;

    /// Returns whether a symbolic link leads to the device node of a disk.
    fn is_link_to(&self, link: &Path, disk: &Disk) -> bool;

    /// Describes what uses a disk or its partitions, other than mounts of the whole disk: "held by dm-3".
    fn users(&self, disk: &Disk) -> io::Result<Vec<String>>;

    /// Lists a disk, its partitions and all devices that are stacked on them, each before those that it uses.
    fn stack(&self, disk: &Disk) -> io::Result<Vec<Layer>>;

    /// Lists the processes that use one of these devices, or a file on it. Devices are given as `MAJOR:MINOR`.
    fn processes(&self, devices: &BTreeSet<String>) -> impl Future<Output = io::Result<Vec<u32>>> + Send;

    /// Returns the state of a controller's I/O, without sending any.
    fn traffic(&self, controller: &Controller) -> Traffic;

    /// Returns whether the kernel has a disk open exclusively, for example for a mount in any namespace.
    fn is_claimed(&self, disk: &Disk) -> impl Future<Output = io::Result<bool>> + Send;

    /// Lists all mounts.
    fn mounts(&self) -> io::Result<Vec<Mount>>;

    /// Resolves symlinks in the parent directories of `path`, without accessing a file system mounted on it.
    fn resolve(&self, path: &Path) -> PathBuf;

    /// Connects a controller. The attempt continues if the future is dropped.
    fn connect(
        &self,
        params: &ConnectParams,
        address: SocketAddr,
    ) -> impl Future<Output = io::Result<()>> + Send;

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
pub struct Controller {
    /// The kernel's name for the controller, such as `nvme0`.
    pub name: String,
    pub volume: Uuid,
    /// The host NQN used to connect.
    pub host_nqn: String,
    /// The portal address, or `None` for other transports.
    pub address: Option<SocketAddr>,
    pub io_queues: u32,
    /// Whether the controller is in the `live` state.
    pub is_live: bool,
    /// Whether `ctrl_loss_tmo` is off. Otherwise the kernel eventually removes a lost controller, and removes the disk
    /// with the last one.
    pub reconnects_forever: bool,
}

/// The I/O on one path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Traffic {
    /// Whether the kernel would send I/O on this path. Without a usable path, it queues I/O where that is not counted.
    pub is_usable: bool,
    /// The requests that await a response.
    pub in_flight: u64,
    /// The sectors that were read, written or discarded so far.
    pub sectors: u64,
}

/// Parameters for connecting the controllers of one attachment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectParams {
    pub volume: Uuid,
    /// The NQN of the attachment.
    pub host_nqn: String,
    /// The UUID of the attachment, from which the Host Identifier of each boot is derived.
    pub host_id: String,
    /// What identifies the machine across boots. Only a boot with the same value can take an attachment over.
    pub machine: String,
    pub io_queues: u32,
    /// The attachment's keys, if it must authenticate.
    pub keys: Option<HostKeys>,
    /// Whether to derive a TLS key from the authentication (secure concatenation).
    pub uses_tls: bool,
}

/// Returns the Host Identifier of an attachment for this boot. By it, the cluster tells a host that reconnects from one
/// that has rebooted or is a copy (NVME N16, CONTROL C89). It is derived, because Linux requires the same one on all
/// paths with one host NQN, even if different processes connect them.
pub(crate) fn boot_host_id(host: &impl Host, attachment_id: &str, machine: &str) -> io::Result<Uuid> {
    Ok(HostId::for_boot(attachment_id, machine, &host.boot_id()?).into())
}

/// A block device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    /// The device name in `/dev`.
    pub name: String,
    /// The device number, as `MAJOR:MINOR`.
    pub number: String,
    pub bytes: u64,
    /// The device-mapper name, if this is an overlay.
    pub overlay: Option<String>,
}

impl Disk {
    /// Returns the path of the device node.
    pub fn path(&self) -> String {
        format!("/dev/{}", self.name)
    }
}

/// A block device in the stack on a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layer {
    /// The path of the device node.
    pub path: String,
    /// The device number, as `MAJOR:MINOR`.
    pub number: String,
    pub kind: LayerKind,
    pub is_swap: bool,
}

/// The driver that provides a [`Layer`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LayerKind {
    /// The disk itself, or a partition.
    Plain,
    /// A device-mapper device with this name, for example of LVM or LUKS.
    Mapper(String),
    /// An md array.
    Array,
    Loop,
}

/// An entry in the mount table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    pub mount_point: PathBuf,
    /// Device number of the file system.
    pub device: String,
    /// The root of the mount within the file system.
    pub root: String,
    /// The file system type.
    pub filesystem: String,
    /// Whether this mount is read-only.
    pub is_read_only: bool,
    /// Whether the superblock is read-only, either by request or after a file system error.
    pub is_filesystem_read_only: bool,
}

impl Mount {
    /// Returns whether this mounts the file system on `disk` or its device node.
    pub fn uses_disk(&self, disk: &Disk) -> bool {
        self.device == disk.number || self.is_raw(disk)
    }

    /// Returns whether the file system is backed by a block device. Virtual ones such as `tmpfs` have major number 0
    /// (Linux, Documentation/admin-guide/devices.txt).
    pub fn is_on_disk(&self) -> bool {
        !self.device.starts_with("0:")
    }

    /// Returns whether this is a bind mount of a device node that has been deleted.
    pub fn is_deleted_device(&self) -> bool {
        self.filesystem == "devtmpfs" && self.root.ends_with("//deleted")
    }

    /// Returns whether this is a bind mount of the device node of `disk`.
    pub fn is_raw(&self, disk: &Disk) -> bool {
        self.filesystem == "devtmpfs" && self.root == format!("/{}", disk.name)
    }
}

/// The type of a mount point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MountPointKind {
    /// For a file system.
    Directory,
    /// For a raw block device.
    File,
}

/// The exit code and output of a command.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CommandOutput {
    /// The exit code, or -1 if the process was killed by a signal.
    pub code: i32,
    /// Standard output, trimmed.
    pub stdout: String,
    /// Standard error, trimmed.
    pub stderr: String,
}

/// Space and inode usage of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FilesystemUsage {
    pub bytes: Usage,
    pub inodes: Usage,
}

/// The amount of one resource of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    pub total: u64,
    /// What unprivileged users can still allocate.
    pub available: u64,
}
