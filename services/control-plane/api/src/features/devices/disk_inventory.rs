//! Lists a node's disks, and finds the reason why one should not be offered for storage (CONTROL C59).
//!
//! Everything here makes blocking system calls, and needs only sysfs and read access to block devices. The mount table
//! is not consulted, because the daemon's sandbox or container may hide mounts. An exclusive open sees them all.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ashlar_io::BLOCK_BYTES;
use ashlar_reactor::world::{describe_data, medium};
use ashlar_store::device::signature;
use ashlar_store::format::layout::MIN_DEVICE_BLOCKS;
use rustix::fs::OFlags;

use super::attached_volumes::{STACK_DEPTH_MAX, has_volume_below};

/// The unit of a block device's size in sysfs, whatever its sector size.
const SECTOR_BYTES: u64 = 512;

/// Delay before the second attempt to claim a disk. The first may have met the brief claim of another scanner.
const CLAIM_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Why a disk is not offered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unusable {
    #[error("an attached Ashlar volume, or stored on one")]
    AttachedVolume,
    #[error("already added to pool {0}")]
    Added(String),
    #[error("has partitions")]
    Partitioned,
    #[error("part of {0} (LVM, RAID, multipath or encryption)")]
    Held(String),
    #[error("in use: mounted, swap space, or held by a program")]
    InUse,
    #[error("read-only")]
    ReadOnly,
    #[error("smaller than 1 GiB")]
    TooSmall,
    /// Even a blank one may be the new volume of some workload. It can still be added by name.
    #[error("not a local disk")]
    NotLocal,
    #[error("removable")]
    Removable,
    #[error("not blank: {0}")]
    Data(String),
    #[error("cannot be read: {0}")]
    Unreadable(String),
}

impl From<io::Error> for Unusable {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::ResourceBusy => Self::InUse,
            _ => Self::Unreadable(error.to_string()),
        }
    }
}

/// A block device other than a partition.
#[derive(Debug, Clone)]
pub(crate) struct BlockDevice {
    /// Such as `/dev/sdb`.
    pub(crate) kernel_path: PathBuf,
    /// The path that is most likely to name the same disk after a reboot.
    pub(crate) stable_path: PathBuf,
    pub(crate) size_bytes: u64,
    pub(crate) medium: &'static str,
    pub(crate) model: String,
    pub(crate) serial: String,
    /// `None` if nothing is known against using it.
    pub(crate) unusable: Option<Unusable>,
}

/// Lists the block devices that have a medium, without opening any. `sysfs` is `/sys/block`, and `dev` is `/dev`.
pub(crate) fn list(sysfs: &Path, dev: &Path) -> io::Result<Vec<BlockDevice>> {
    let mut links = stable_links(&dev.join("disk/by-path"));
    links.extend(stable_links(&dev.join("disk/by-id")));
    let mut devices = Vec::new();
    for entry in fs::read_dir(sysfs)? {
        let entry = entry?;
        let name = entry.file_name();
        let directory = entry.path();
        let sectors = attribute(&directory, "size").and_then(|text| text.parse::<u64>().ok());
        let size_bytes = sectors.unwrap_or(0).saturating_mul(SECTOR_BYTES);
        // The individual paths of an NVMe namespace are hidden.
        if size_bytes == 0 || is_set(&directory, "hidden") {
            continue;
        }
        let kernel_path = dev.join(&name);
        let serial = attribute(&directory, "device/serial").or_else(|| attribute(&directory, "serial"));
        devices.push(BlockDevice {
            stable_path: links.remove(&name).unwrap_or_else(|| kernel_path.clone()),
            size_bytes,
            medium: medium(&kernel_path).unwrap_or_default(),
            model: attribute(&directory, "device/model").unwrap_or_default(),
            serial: serial.unwrap_or_default(),
            unusable: check_attributes(&directory, size_bytes).err(),
            kernel_path,
        });
    }
    devices.sort_by(|a, b| a.kernel_path.cmp(&b.kernel_path));
    Ok(devices)
}

fn attribute(directory: &Path, name: &str) -> Option<String> {
    let bytes = fs::read(directory.join(name)).ok()?;
    // The firmware chooses some of these, and they end up on a terminal.
    Some(String::from_utf8_lossy(&bytes).trim().replace(char::is_control, ""))
}

fn is_set(directory: &Path, name: &str) -> bool {
    attribute(directory, name).is_some_and(|value| value == "1")
}

/// Returns the entries of a directory, or none if it cannot be read.
fn entries(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Returns the best link in `directory` for each kernel name. Worldwide names are preferred, because serial numbers can
/// be duplicates, and all namespaces of an NVMe drive have the same.
fn stable_links(directory: &Path) -> BTreeMap<OsString, PathBuf> {
    let mut links = entries(directory);
    links.sort_by_cached_key(|link| {
        let name = link.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let is_worldwide = ["wwn-", "nvme-eui.", "nvme-uuid."].iter().any(|prefix| name.starts_with(prefix));
        (!is_worldwide, name.len(), name)
    });
    let mut best = BTreeMap::new();
    for link in links {
        if let Ok(target) = fs::read_link(&link)
            && let Some(name) = target.file_name()
        {
            best.entry(name.to_owned()).or_insert(link);
        }
    }
    best
}

fn check_attributes(directory: &Path, size_bytes: u64) -> Result<(), Unusable> {
    if has_volume_below(directory, STACK_DEPTH_MAX) {
        return Err(Unusable::AttachedVolume);
    }
    if entries(directory).iter().any(|entry| entry.join("partition").exists()) {
        return Err(Unusable::Partitioned);
    }
    if let Some(holder) = entries(&directory.join("holders")).first().and_then(|holder| holder.file_name()) {
        return Err(Unusable::Held(holder.to_string_lossy().into_owned()));
    }
    if is_set(directory, "ro") {
        return Err(Unusable::ReadOnly);
    }
    if size_bytes < MIN_DEVICE_BLOCKS * BLOCK_BYTES as u64 {
        return Err(Unusable::TooSmall);
    }
    if !is_local(directory, size_bytes) {
        return Err(Unusable::NotLocal);
    }
    if is_set(directory, "removable") {
        return Err(Unusable::Removable);
    }
    Ok(())
}

/// Returns whether a block device is a drive of this machine, or a loop device on a file.
fn is_local(directory: &Path, size_bytes: u64) -> bool {
    if let Some(backing_file) = attribute(directory, "loop/backing_file") {
        // The kubelet puts a loop device on each raw block volume.
        return fs::metadata(backing_file).is_ok_and(|file| file.is_file() && file.len() >= size_bytes);
    }
    // Logical volumes, arrays, zvols, NBD and DRBD have no parent device.
    let Ok(device) = directory.join("device").canonicalize() else { return false };
    let is_iscsi = device.ancestors().any(|ancestor| ancestor.join("iscsi_session").exists());
    let is_rbd = device.parent().is_some_and(|bus| bus.ends_with("rbd"));
    // With NVMe multipath, the parent is a subsystem, which has a link to each controller.
    let mut controllers = entries(&device);
    controllers.push(device);
    let mut transports = controllers.iter().filter_map(|controller| attribute(controller, "transport"));
    let is_fabrics = transports.any(|transport| ["tcp", "rdma", "fc", "loop"].contains(&transport.as_str()));
    !is_iscsi && !is_rbd && !is_fabrics
}

/// Fails with `ResourceBusy` if a file system or a program has claimed the disk.
fn check_unclaimed(path: &Path) -> io::Result<()> {
    // The claim ends at once, so that it does not make a mount fail. Opening for writing would trigger udev.
    let claim = || File::options().read(true).custom_flags(OFlags::EXCL.bits() as i32).open(path).map(drop);
    claim().or_else(|_| {
        std::thread::sleep(CLAIM_RETRY_DELAY);
        claim()
    })
}

/// Checks that a disk is unused, and as blank as `AddDevice` requires. This hangs if the disk does.
pub(crate) fn check_contents(path: &Path, size_bytes: u64) -> Result<(), Unusable> {
    check_unclaimed(path)?;
    let file = File::open(path)?;
    let found = signature::find_with(size_bytes, |bytes, offset| file.read_exact_at(bytes, offset))?;
    let data = match found.values().min() {
        Some(signature) => Some(signature.to_string()),
        None => describe_data(path)?,
    };
    data.map_or(Ok(()), |data| Err(Unusable::Data(data)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// Creates the directory of a 2 GiB disk, with more attributes given as `NAME=VALUE`.
    fn add_disk(sysfs: &Path, name: &str, attributes: &[&str]) {
        for text in ["size=4194304"].iter().chain(attributes) {
            let (file, value) = text.split_once('=').expect("attribute has a value");
            let path = sysfs.join(name).join(file);
            fs::create_dir_all(path.parent().expect("path has a parent")).expect("create directory");
            fs::write(path, format!("{value}\n")).expect("write attribute");
        }
    }

    #[test]
    fn only_whole_local_disks_are_candidates() {
        const DRIVE: &str = "device/model=Drive";
        let root = tempfile::tempdir().expect("create directory");
        let disks: [(&str, &[&str], Option<Unusable>); 11] = [
            ("dm-0", &[], Some(Unusable::NotLocal)),
            ("loop0", &["loop/backing_file=/dev/null"], Some(Unusable::NotLocal)),
            ("nvme0n1", &[DRIVE, "device/nvme0/transport=pcie"], None),
            ("nvme1n1", &["device/model=Ashlar volume"], Some(Unusable::AttachedVolume)),
            ("nvme2n1", &[DRIVE, "device/nvme2/transport=tcp"], Some(Unusable::NotLocal)),
            ("sda", &[DRIVE, "sda1/partition=1"], Some(Unusable::Partitioned)),
            ("sdb", &[DRIVE, "holders/md0="], Some(Unusable::Held("md0".to_owned()))),
            ("sdc", &[DRIVE, "ro=1"], Some(Unusable::ReadOnly)),
            ("sdd", &[DRIVE, "size=8"], Some(Unusable::TooSmall)),
            ("sde", &[DRIVE, "removable=1"], Some(Unusable::Removable)),
            ("sdf", &[DRIVE, "device/iscsi_session="], Some(Unusable::NotLocal)),
        ];
        for (name, attributes, _) in &disks {
            add_disk(root.path(), name, attributes);
        }
        add_disk(root.path(), "loop1", &["size=0"]);
        add_disk(root.path(), "nvme0c0n1", &[DRIVE, "hidden=1"]);
        let found = list(root.path(), Path::new("/nowhere")).expect("list disks");
        let found = Vec::from_iter(found.into_iter().map(|disk| (disk.kernel_path, disk.unusable)));
        assert_eq!(found, disks.map(|(name, _, unusable)| (Path::new("/nowhere").join(name), unusable)));
    }

    #[test]
    fn most_stable_link_names_a_disk() {
        let sysfs = tempfile::tempdir().expect("create directory");
        let dev = tempfile::tempdir().expect("create directory");
        for name in ["sda", "vda", "vdb", "vdc"] {
            add_disk(sysfs.path(), name, &[]);
        }
        for (link, name) in [
            ("by-id/ata-A", "sda"),
            ("by-id/wwn-0x5000", "sda"),
            ("by-id/virtio-serial", "vda"),
            ("by-path/pci-1", "vda"),
            ("by-path/pci-2", "vdb"),
        ] {
            let link = dev.path().join("disk").join(link);
            fs::create_dir_all(link.parent().expect("path has a parent")).expect("create directory");
            symlink(format!("../../{name}"), link).expect("create link");
        }
        let found = list(sysfs.path(), dev.path()).expect("list disks");
        let expected = ["disk/by-id/wwn-0x5000", "disk/by-id/virtio-serial", "disk/by-path/pci-2", "vdc"];
        let paths = Vec::from_iter(found.into_iter().map(|disk| disk.stable_path));
        assert_eq!(paths, expected.map(|path| dev.path().join(path)));
    }

    #[test]
    fn inactive_data_is_found() {
        const SIZE_BYTES: u64 = 8 << 20;
        let check = |offset: u64, data: &[u8]| {
            let disk = tempfile::NamedTempFile::new().expect("create file");
            disk.as_file().set_len(SIZE_BYTES).expect("resize file");
            disk.as_file().write_all_at(data, offset).expect("write file");
            check_contents(disk.path(), SIZE_BYTES)
        };
        assert_eq!(check(0, b""), Ok(()));
        let data = |text: &str| Err(Unusable::Data(text.to_owned()));
        assert_eq!(check(0, b"ASLS"), data("unreadable Ashlar superblock"));
        assert_eq!(
            check(1 << 20, &0xc001_d00d_u32.to_le_bytes()),
            data("a signature of type VMFS_volume_member")
        );
        assert_eq!(check(5 << 20, b"data"), data("unrecognized data"));
    }
}
