//! The Linux implementation of [`Host`]. Uses sysfs and `/dev/nvme-fabrics` directly, without udev or nvme-cli.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use ashlar_proto::names::SUBSYSTEM_NQN_PREFIX;
use ashlar_proto::v1::HostKeys;
use rustix::fs::{OFlags, statvfs, syncfs};
use rustix::io::Errno;
use uuid::Uuid;

use super::{
    CommandOutput, ConnectParams, Controller, Disk, FilesystemUsage, Host, Layer, Mount, MountPointKind,
    NO_AUTHENTICATION, Traffic, Usage, boot_host_id, mountinfo, stack, users,
};
use crate::locks::OperationLocks;

/// The control device for creating NVMe-oF connections.
const FABRICS: &str = "/dev/nvme-fabrics";

/// A random UUID that the kernel generates at each boot. All containers see the same one.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// The ID of the installation (machine-id(5)), and the UUID of the mainboard or virtual machine.
const MACHINE_IDENTITY_FILES: [&str; 2] = ["/etc/machine-id", "/sys/class/dmi/id/product_uuid"];

/// The parent of all NVMe-oF controllers in sysfs.
const FABRICS_CONTROLLERS: &str = "/sys/devices/virtual/nvme-fabrics/ctl";

/// Module parameters of the NVMe driver, including `multipath`.
const PARAMETERS: &str = "/sys/module/nvme_core/parameters";

/// Binaries that must be in `PATH` to attach any volume with any file system.
const REQUIRED_BINARIES: [&str; 10] = [
    "mount",
    "umount",
    "blkid",
    "wipefs",
    "blockdev",
    "mkfs.ext4",
    "e2fsck",
    "resize2fs",
    "mkfs.xfs",
    "xfs_growfs",
];

/// Timeout for blocking system calls.
const SYSCALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for checking that a portal accepts connections.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Bytes checked at each end of a disk, where file systems and partition tables keep their signatures.
const SIGNATURE_AREA_BYTES: u64 = 1 << 20;

/// The unit of sizes in sysfs and in device-mapper tables, regardless of the block size.
const SECTOR_BYTES: u64 = 512;

/// Prefix of the device-mapper name of an overlay.
const OVERLAY_PREFIX: &str = "ashlar-overlay-";

/// Capacity of an overlay: twice the largest log of XFS, which exceeds the default journal of ext4.
const OVERLAY_BYTES_MAX: u64 = 4 << 30;

/// The local Linux host.
#[derive(Debug, Default)]
pub struct Linux {
    /// Connection attempts in progress; at most one per subsystem and address.
    connecting: OperationLocks,
    /// Cached, because the kernel takes long to list its symbols.
    has_authentication_code: OnceLock<bool>,
}

/// Runs blocking work that can hang on an unreachable volume. On timeout, its thread is abandoned.
async fn run_blocking<T: Send + 'static>(
    limit: Duration,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    match tokio::time::timeout(limit, tokio::task::spawn_blocking(work)).await {
        Ok(done) => done.unwrap_or_else(|error| Err(io::Error::other(error))),
        Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, format!("timed out after {limit:?}"))),
    }
}

fn has_binary(name: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(name).is_file())
}

/// Reads a sysfs attribute. Returns `None` if the device was just removed or has no such attribute.
pub(super) fn attribute(directory: &Path, name: &str) -> Option<String> {
    fs::read_to_string(directory.join(name)).ok().map(|text| text.trim().to_owned())
}

/// Writes a controller's sysfs attribute. Succeeds if the controller has already been removed.
fn write_controller_attribute(controller: &str, name: &str, value: &str) -> io::Result<()> {
    let file = Path::new("/sys/class/nvme").join(controller).join(name);
    match OpenOptions::new().write(true).open(file) {
        Ok(mut file) => file.write_all(value.as_bytes()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

pub(super) fn directories(path: impl AsRef<Path>) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| entry.map(|entry| entry.path())).collect(),
        // The directory does not exist until the driver is loaded.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

pub(super) fn name_of(directory: &Path) -> String {
    directory.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

/// Parses `traddr=10.0.0.1,trsvcid=4420`, ignoring other fields.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let field = |name: &str| text.split(',').find_map(|field| field.strip_prefix(name)?.strip_prefix('='));
    let ip = field("traddr")?.parse().ok()?;
    let port = field("trsvcid")?.parse().ok()?;
    Some(SocketAddr::new(ip, port))
}

fn read_disk(directory: &Path) -> Option<Disk> {
    Some(Disk {
        name: name_of(directory),
        number: attribute(directory, "dev")?,
        bytes: attribute(directory, "size")?.parse::<u64>().ok()? * SECTOR_BYTES,
        overlay: attribute(directory, "dm/name").filter(|name| name.starts_with(OVERLAY_PREFIX)),
    })
}

fn read_controller(directory: &Path) -> Option<Controller> {
    let subsystem = attribute(directory, "subsysnqn")?;
    let volume = Uuid::parse_str(subsystem.strip_prefix(SUBSYSTEM_NQN_PREFIX)?).ok()?;
    let queues: u32 = attribute(directory, "queue_count")?.parse().ok()?;
    Some(Controller {
        name: name_of(directory),
        volume,
        host_nqn: attribute(directory, "hostnqn").unwrap_or_default(),
        address: attribute(directory, "address").and_then(|text| parse_address(&text)),
        // `queue_count` includes the admin queue.
        io_queues: queues.saturating_sub(1),
        is_live: attribute(directory, "state").as_deref() == Some("live"),
        reconnects_forever: attribute(directory, "ctrl_loss_tmo").as_deref() == Some("off"),
    })
}

/// Reads the hidden block device of a path (Linux, Documentation/block/stat.rst).
fn read_traffic(directory: &Path) -> Option<Traffic> {
    // A path has no such state until it has a namespace.
    let state = attribute(directory, "ana_state")?;
    let text = attribute(directory, "stat")?;
    let field = |index: usize| text.split_whitespace().nth(index)?.parse::<u64>().ok();
    Some(Traffic {
        is_usable: matches!(state.as_str(), "optimized" | "non-optimized"),
        in_flight: field(8)?,
        sectors: field(2)?.wrapping_add(field(6)?).wrapping_add(field(13)?),
    })
}

/// Returns a message listing all missing prerequisites, so that they can be fixed with one restart.
fn missing_prerequisites(has_binary: impl Fn(&str) -> bool, has_fabrics: bool) -> Option<String> {
    let mut missing: Vec<String> =
        REQUIRED_BINARIES.into_iter().filter(|name| !has_binary(name)).map(str::to_owned).collect();
    if !has_fabrics {
        missing.push(format!("{FABRICS} (`modprobe nvme-tcp`)"));
    }
    if missing.is_empty() {
        return None;
    }
    Some(format!("missing host prerequisites: {}", missing.join(", ")))
}

/// Returns false if a symbol table has the NVMe driver without its authentication code. A container may hide the table.
fn may_have_authentication(symbols: &str) -> bool {
    symbols.contains(" nvme_auth_negotiate") || !symbols.contains(" nvme_init_ctrl")
}

/// Returns whether a kernel release is older than 6.7. Those list the options for authentication even if they were
/// built without it, like that of Debian 12.
fn lists_unsupported_options(release: &str) -> bool {
    release.split(['.', '-']).map_while(|number| number.parse::<u32>().ok()).lt([6, 7])
}

/// Returns whether both ends of a disk contain only zeroes.
fn is_blank(disk: &File, bytes: u64) -> io::Result<bool> {
    let mut buffer = vec![0; SIGNATURE_AREA_BYTES.min(bytes) as usize];
    for offset in [0, bytes.saturating_sub(SIGNATURE_AREA_BYTES)] {
        disk.read_exact_at(&mut buffer, offset)?;
        if buffer.iter().any(|byte| *byte != 0) {
            return Ok(false);
        }
    }
    Ok(true)
}

impl Linux {
    /// Checks the host's prerequisites. The error lists any that are missing.
    pub fn new() -> io::Result<Self> {
        match missing_prerequisites(has_binary, Path::new(FABRICS).exists()) {
            Some(message) => Err(io::Error::other(message)),
            None => Ok(Self::default()),
        }
    }
}

impl Host for Linux {
    fn controllers(&self) -> io::Result<Vec<Controller>> {
        Ok(directories("/sys/class/nvme")?
            .iter()
            .filter_map(|directory| read_controller(directory))
            .collect())
    }

    fn machine_identity(&self) -> String {
        MACHINE_IDENTITY_FILES
            .map(|path| fs::read_to_string(path).unwrap_or_default().trim().to_owned())
            .join("/")
    }

    fn boot_id(&self) -> io::Result<String> {
        let text =
            fs::read_to_string(BOOT_ID).map_err(|error| io::Error::other(format!("{BOOT_ID}: {error}")))?;
        Ok(text.trim().to_owned())
    }

    fn has_multipath(&self) -> bool {
        // The parameter is absent if the kernel was built without multipath support.
        attribute(Path::new(PARAMETERS), "multipath").as_deref() == Some("Y")
    }

    fn has_connect_option(&self, name: &str) -> io::Result<bool> {
        // Since Linux 5.17, reading the device lists the connect options. Older kernels fail with EINVAL.
        match fs::read_to_string(FABRICS) {
            Ok(options) => Ok(options.trim().split([',', '=']).any(|option| option == name)),
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn can_authenticate(&self) -> io::Result<bool> {
        let has_code = || {
            !lists_unsupported_options(&rustix::system::uname().release().to_string_lossy())
                || may_have_authentication(&fs::read_to_string("/proc/kallsyms").unwrap_or_default())
        };
        Ok(self.has_connect_option("dhchap_secret")? && *self.has_authentication_code.get_or_init(has_code))
    }

    fn controller_keys(&self, controller: &str) -> Option<HostKeys> {
        let directory = Path::new("/sys/class/nvme").join(controller);
        let secret = |name| attribute(&directory, name).filter(|text| text.starts_with("DHHC-1:"));
        Some(HostKeys {
            host_key: secret("dhchap_secret")?,
            controller_key: secret("dhchap_ctrl_secret").unwrap_or_default(),
            ..HostKeys::default()
        })
    }

    fn hide_controllers(&self) -> io::Result<()> {
        // A controller's own files are readable from their creation, and stay so through a descriptor that was opened
        // before a chmod. The mode applies to every mount of sysfs.
        fs::set_permissions(FABRICS_CONTROLLERS, Permissions::from_mode(0o700))
    }

    fn source_address(&self, portal: SocketAddr) -> Option<IpAddr> {
        let any: IpAddr =
            if portal.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        // This only looks up the route, and sends nothing.
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(portal).ok()?;
        Some(socket.local_addr().ok()?.ip().to_canonical())
    }

    fn has_address(&self, address: IpAddr) -> bool {
        UdpSocket::bind((address, 0)).is_ok()
    }

    fn disk(&self, volume: Uuid) -> io::Result<Option<Disk>> {
        let disk = |directory: &PathBuf| {
            // Skip the hidden per-path devices.
            if attribute(directory, "hidden").as_deref() == Some("1") {
                return None;
            }
            let uuid = Uuid::parse_str(&attribute(directory, "uuid")?).ok()?;
            if uuid != volume {
                return None;
            }
            let disk = read_disk(directory)?;
            let holders = directories(directory.join("holders")).unwrap_or_default();
            let overlay =
                holders.iter().filter_map(|holder| read_disk(holder)).find(|holder| holder.overlay.is_some());
            Some(overlay.unwrap_or(disk))
        };
        Ok(directories("/sys/block")?.iter().find_map(disk))
    }

    async fn add_overlay(&self, disk: &Disk) -> io::Result<()> {
        let run =
            async |program, arguments: &[&str]| match self.run(program, arguments, SYSCALL_TIMEOUT).await? {
                CommandOutput { code: 0, stdout, .. } => Ok(stdout),
                CommandOutput { stderr, .. } => Err(io::Error::other(format!("{program} failed: {stderr}"))),
            };
        // The file is sparse, and is freed with the loop device.
        let file = tempfile::NamedTempFile::new()?;
        file.as_file().set_len(OVERLAY_BYTES_MAX)?;
        let changes = run("losetup", &["--find", "--show", &file.path().to_string_lossy()]).await?;
        // A transient snapshot with chunks of 4 KiB (Linux, Documentation/admin-guide/device-mapper/snapshot.rst).
        let table = format!("0 {} snapshot {} {changes} N 8", disk.bytes / SECTOR_BYTES, disk.number);
        let name = format!("{OVERLAY_PREFIX}{}", disk.number.replace(':', "-"));
        let created = run("dmsetup", &["create", &name, "--noudevsync", "--table", &table]).await;
        // This takes effect when the overlay closes the loop device.
        let detached = run("losetup", &["--detach", &changes]).await;
        created?;
        detached?;
        Ok(())
    }

    fn has_disk(&self, number: &str) -> bool {
        let directory = Path::new("/sys/dev/block").join(number);
        // An overlay outlives its disk, and then has a dangling link to it.
        let below = directories(directory.join("slaves")).unwrap_or_default();
        directory.exists() && below.iter().all(|link| link.exists())
    }

    fn is_link_to(&self, link: &Path, disk: &Disk) -> bool {
        fs::canonicalize(link).is_ok_and(|target| target == Path::new(&disk.path()))
    }

    fn users(&self, disk: &Disk) -> io::Result<Vec<String>> {
        users::find(Path::new("/"), disk, &self.mounts()?)
    }

    fn stack(&self, disk: &Disk) -> io::Result<Vec<Layer>> {
        stack::layers(Path::new("/"), disk)
    }

    async fn processes(&self, devices: &BTreeSet<String>) -> io::Result<Vec<u32>> {
        let devices = devices.clone();
        run_blocking(SYSCALL_TIMEOUT, move || stack::processes(Path::new("/"), &devices)).await
    }

    fn traffic(&self, controller: &Controller) -> Traffic {
        let children = directories(Path::new("/sys/class/nvme").join(&controller.name)).unwrap_or_default();
        let traffic = children.iter().find_map(|child| read_traffic(child)).unwrap_or_default();
        Traffic { is_usable: traffic.is_usable && controller.is_live, ..traffic }
    }

    async fn is_claimed(&self, disk: &Disk) -> io::Result<bool> {
        let path = disk.path();
        run_blocking(SYSCALL_TIMEOUT, move || {
            match OpenOptions::new().read(true).custom_flags(OFlags::EXCL.bits().cast_signed()).open(path) {
                Ok(_) => Ok(false),
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Ok(true),
                Err(error) => Err(error),
            }
        })
        .await
    }

    fn mounts(&self) -> io::Result<Vec<Mount>> {
        Ok(mountinfo::parse(&fs::read_to_string("/proc/self/mountinfo")?))
    }

    fn resolve(&self, path: &Path) -> PathBuf {
        let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else { return path.to_owned() };
        fs::canonicalize(directory).map_or_else(|_| path.to_owned(), |directory| directory.join(name))
    }

    async fn connect(&self, params: &ConnectParams, address: SocketAddr) -> io::Result<()> {
        let ConnectParams { volume, host_nqn: nqn, host_id, machine, io_queues, keys, uses_tls } = params;
        let id = boot_host_id(self, host_id, machine)?;
        let subsystem = format!("{SUBSYSTEM_NQN_PREFIX}{volume}");
        // Same options as `ashlar volume connect`: reconnect for as long as the volume is attached.
        let mut options = format!(
            "transport=tcp,traddr={},trsvcid={},nqn={subsystem},hostnqn={nqn},hostid={id},nr_io_queues={io_queues},\
             keep_alive_tmo=1,reconnect_delay=1,ctrl_loss_tmo=-1",
            address.ip(),
            address.port()
        );
        if let Some(keys) = keys {
            options +=
                &format!(",dhchap_secret={},dhchap_ctrl_secret={}", keys.host_key, keys.controller_key);
        }
        if *uses_tls {
            options += ",concat";
        }
        let guard = self.connecting.try_acquire(&format!("{subsystem} at {address}"));
        let guard = guard.map_err(|_| io::Error::from(io::ErrorKind::AlreadyExists))?;
        let has_keys = keys.is_some();
        run_blocking(SYSCALL_TIMEOUT, move || {
            let _guard = guard;
            // The kernel connects one controller at a time, so an address that drops packets would block all others for
            // minutes.
            drop(TcpStream::connect_timeout(&address, PROBE_TIMEOUT)?);
            // No need to read the response: the new controller is discovered through sysfs.
            let written =
                OpenOptions::new().read(true).write(true).open(FABRICS)?.write_all(options.as_bytes());
            written.map_err(|error| match Errno::from_io_error(&error) {
                // Older kernels accept the secrets even if they were built without authentication.
                Some(Errno::PROTONOSUPPORT) => io::Error::new(io::ErrorKind::Unsupported, NO_AUTHENTICATION),
                // Linux 6.1 reports that case like any rejected Connect.
                Some(Errno::IO) if has_keys => io::Error::other(format!(
                    "{error}: either the storage node refused the host, or {NO_AUTHENTICATION}"
                )),
                _ => error,
            })
        })
        .await
    }

    fn disable_loss_timeout(&self, controller: &str) -> io::Result<()> {
        write_controller_attribute(controller, "ctrl_loss_tmo", "-1")
    }

    async fn disconnect(&self, controller: &str) -> io::Result<()> {
        let controller = controller.to_owned();
        run_blocking(SYSCALL_TIMEOUT, move || {
            write_controller_attribute(&controller, "delete_controller", "1")
        })
        .await
    }

    async fn is_blank(&self, disk: &Disk) -> io::Result<bool> {
        let path = disk.path();
        let bytes = disk.bytes;
        run_blocking(SYSCALL_TIMEOUT, move || is_blank(&File::open(path)?, bytes)).await
    }

    async fn flush(&self, mount_point: &Path, limit: Duration) -> io::Result<()> {
        let mount_point = mount_point.to_owned();
        run_blocking(limit, move || Ok(syncfs(File::open(mount_point)?)?)).await
    }

    async fn run(&self, program: &str, arguments: &[&str], limit: Duration) -> io::Result<CommandOutput> {
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null());
        let output = run_blocking(limit, move || command.output()).await?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        Ok(CommandOutput {
            code: output.status.code().unwrap_or(-1),
            stdout: text(&output.stdout),
            stderr: text(&output.stderr),
        })
    }

    fn create_mount_point(&self, mount_point: &Path, kind: MountPointKind) -> io::Result<()> {
        let result = match kind {
            MountPointKind::Directory => fs::create_dir(mount_point),
            MountPointKind::File => {
                OpenOptions::new().write(true).create_new(true).open(mount_point).map(drop)
            }
        };
        match result {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            result => result,
        }
    }

    fn remove_mount_point(&self, mount_point: &Path) -> io::Result<()> {
        let removed = match fs::symlink_metadata(mount_point) {
            Ok(metadata) if metadata.is_dir() => fs::remove_dir(mount_point),
            Ok(metadata) if metadata.is_file() && metadata.len() == 0 => fs::remove_file(mount_point),
            Ok(_) => Err(io::Error::other("not a directory or an empty file")),
            Err(error) => Err(error),
        };
        match removed {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    async fn usage(&self, mount_point: &Path) -> io::Result<FilesystemUsage> {
        let mount_point = mount_point.to_owned();
        run_blocking(SYSCALL_TIMEOUT, move || {
            let stats = statvfs(&mount_point)?;
            let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
            Ok(FilesystemUsage {
                bytes: Usage { total: bytes(stats.f_blocks), available: bytes(stats.f_bavail) },
                inodes: Usage { total: stats.f_files, available: stats.f_ffree },
            })
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_missing_prerequisites_are_reported_together() {
        assert_eq!(missing_prerequisites(|_| true, true), None);
        let message = missing_prerequisites(|name| !name.ends_with("xfs"), false);
        assert_eq!(
            message.as_deref(),
            Some("missing host prerequisites: mkfs.xfs, /dev/nvme-fabrics (`modprobe nvme-tcp`)")
        );
    }

    #[test]
    fn disk_is_blank_only_if_both_ends_are_zero() {
        let path = std::env::temp_dir().join(format!("ashlar-attach-{}", Uuid::new_v4()));
        let disk =
            File::options().read(true).write(true).create_new(true).open(&path).expect("create temp file");
        fs::remove_file(&path).expect("unlink temp file");
        for bytes in [4096, 3 * SIGNATURE_AREA_BYTES] {
            disk.set_len(0).and_then(|()| disk.set_len(bytes)).expect("resize file");
            assert!(is_blank(&disk, bytes).expect("read file"));
            for byte in [0, bytes - 1] {
                disk.write_all_at(&[1], byte).expect("write file");
                assert!(!is_blank(&disk, bytes).expect("read file"), "{byte} of {bytes}");
                disk.write_all_at(&[0], byte).expect("write file");
            }
        }
    }

    #[test]
    fn driver_without_authentication_code_is_detected() {
        let driver = "0000000000000000 t nvme_init_ctrl\t[nvme_core]\n";
        let complete = format!("{driver}0000000000000000 t nvme_auth_negotiate\t[nvme_core]\n");
        assert!(!may_have_authentication(driver));
        assert!(may_have_authentication(&complete));
        assert!(may_have_authentication(""));
        assert!(lists_unsupported_options("6.1.0-50-cloud-amd64"));
        assert!(!lists_unsupported_options("6.12.95+deb12-cloud-amd64"));
    }

    #[test]
    fn parses_sysfs_controller_addresses() {
        let parse = |text| parse_address(text).map(|address| address.to_string());
        assert_eq!(parse("traddr=10.0.0.1,trsvcid=4420").as_deref(), Some("10.0.0.1:4420"));
        let newer = "traddr=fd00::1,trsvcid=4421,host_traddr=fd00::2,src_addr=fd00::2";
        assert_eq!(parse(newer).as_deref(), Some("[fd00::1]:4421"));
        assert_eq!(parse("0000:00:04.0"), None);
    }
}
