//! A fake host and a fake single-volume cluster, which can simulate a crash after any side effect.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ashlar_proto::names::SUBSYSTEM_NQN_PREFIX;
use ashlar_proto::v1::{HostKeys, Volume};
use parking_lot::{Mutex, MutexGuard};
use uuid::Uuid;

use super::{
    CommandOutput, ConnectParams, Controller, Disk, FilesystemUsage, Host, Layer, LayerKind, Mount,
    MountPointKind, Traffic, Usage,
};
use crate::filesystem::FormatProgress;

/// The complete state of the fake host and cluster.
#[derive(Debug, Clone, PartialEq)]
pub struct FakeState {
    /// The cluster's record of the volume.
    pub volume: Volume,
    /// The node IDs that the cluster knows.
    pub registered: BTreeSet<String>,
    pub controllers: Vec<Controller>,
    pub mounts: Vec<Mount>,
    pub mount_points: BTreeSet<PathBuf>,
    /// The file system on the disk, and how far formatting got.
    pub content: Option<(String, FormatProgress)>,
    /// The size of the file system.
    pub filesystem_bytes: u64,
    /// The file system has been mounted, so reformatting would lose data.
    pub has_files: bool,
    /// The file system's journal has to be replayed.
    pub needs_recovery: bool,
    pub overlay: Option<Overlay>,
    /// What [`Host::users`] reports.
    pub users: Vec<String>,
    /// The disk is mounted in another mount namespace.
    pub is_mounted_elsewhere: bool,
    /// What `systemctl is-system-running` prints.
    pub system_state: &'static str,
    /// The sectors that are still to be written back. Each `sync` writes one, and times out if more remain.
    pub dirty_sectors: u64,
    /// udev has not made the volume's link lead to the disk.
    pub is_link_stale: bool,
    /// [`Host::controllers`] fails.
    pub is_sysfs_unreadable: bool,
    /// All of the volume's addresses are unreachable.
    pub is_unreachable: bool,
    /// Native NVMe multipath is disabled.
    pub multipath_disabled: bool,
    /// A connect option that the kernel does not know.
    pub missing_option: Option<&'static str>,
    /// The host's only IP address.
    pub address: IpAddr,
    pub has_nft: bool,
    /// The commands that have created the nftables table, if it exists.
    pub firewall: Option<String>,
    pub are_controllers_hidden: bool,
    /// Number of upcoming flushes that will time out.
    pub flush_timeouts: usize,
    /// Total simulated time spent in operations that timed out.
    pub waited: Duration,
    /// Number of side effects before the simulated crash, or `None` for no crash.
    pub effects_left: Option<usize>,
}

/// The state of the overlay on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overlay {
    /// Stays until `dmsetup` removes it.
    Kept,
    /// Is removed with its last mount.
    Released,
}

/// Implements [`Host`] on shared state. Tests implement their view of the cluster on it too.
#[derive(Debug, Clone)]
pub struct FakeHost(Arc<Mutex<FakeState>>);

pub const HOST_NQN: &str = "nqn.2026-01.io.ashlar:csi.here.00000000-0000-0000-0000-000000000007";

/// A controller that cannot be disconnected.
pub const STUCK: &str = "nvme-stuck";

/// Disk content that `blkid` and `wipefs` do not recognize.
pub const UNKNOWN: &str = "unknown";

impl FakeState {
    fn cannot_recover(&self) -> bool {
        self.needs_recovery && !self.volume.read_only_host_nqns.is_empty() && self.overlay.is_none()
    }

    /// Simulates an operation that times out after `limit`.
    fn time_out(&mut self, limit: Duration) -> io::Result<()> {
        self.waited += limit;
        Err(io::ErrorKind::TimedOut.into())
    }
}

impl FakeHost {
    /// Creates a fake with an unstaged volume that is published to [`HOST_NQN`].
    pub fn new(id: Uuid) -> Self {
        let volume = Volume {
            uid: id.to_string(),
            subsystem_nqn: format!("{SUBSYSTEM_NQN_PREFIX}{id}"),
            size_bytes: 1 << 30,
            host_nqns: vec![HOST_NQN.to_owned()],
            addresses: vec!["10.0.0.1:4420".to_owned(), "[fd00::2]:4420".to_owned()],
            ..Volume::default()
        };
        Self::from(FakeState {
            volume,
            registered: BTreeSet::new(),
            controllers: Vec::new(),
            mounts: Vec::new(),
            mount_points: BTreeSet::new(),
            content: None,
            filesystem_bytes: 0,
            has_files: false,
            needs_recovery: false,
            overlay: None,
            users: Vec::new(),
            is_mounted_elsewhere: false,
            system_state: "running",
            dirty_sectors: 0,
            is_link_stale: false,
            is_sysfs_unreadable: false,
            is_unreachable: false,
            multipath_disabled: false,
            missing_option: None,
            address: IpAddr::from([10, 0, 0, 100]),
            has_nft: true,
            firewall: None,
            are_controllers_hidden: false,
            flush_timeouts: 0,
            waited: Duration::ZERO,
            effects_left: None,
        })
    }

    pub fn state(&self) -> MutexGuard<'_, FakeState> {
        self.0.lock()
    }

    /// Applies a side effect, unless the simulated crash is due.
    pub fn apply_effect<T>(&self, change: impl FnOnce(&mut FakeState) -> T) -> io::Result<T> {
        let mut state = self.state();
        if state.effects_left == Some(0) {
            // Every later side effect fails too.
            return Err(io::Error::other("the process was killed"));
        }
        state.effects_left = state.effects_left.map(|left| left - 1);
        Ok(change(&mut state))
    }

    fn current_disk(&self) -> Disk {
        let state = self.state();
        let overlay = state.overlay.map(|_| "overlay".to_owned());
        let (name, number) = if overlay.is_some() { ("dm-0", "254:0") } else { ("nvme0n1", "259:0") };
        Disk { name: name.to_owned(), number: number.to_owned(), bytes: state.volume.size_bytes, overlay }
    }

    fn mount(&self, arguments: &[&str]) -> io::Result<()> {
        let disk = self.current_disk();
        let mount_at = |target: &str| Mount {
            mount_point: target.into(),
            device: disk.number.clone(),
            root: "/".to_owned(),
            filesystem: String::new(),
            is_read_only: false,
            is_filesystem_read_only: false,
        };
        match arguments {
            ["-t", filesystem, "-o", options, _, target] => self.apply_effect(|state| {
                assert_eq!(
                    state.content,
                    Some(((*filesystem).to_owned(), FormatProgress::Finished)),
                    "mounted an incomplete file system"
                );
                state.has_files = true;
                let is_read_only = options.ends_with(",ro");
                state.mounts.push(Mount {
                    filesystem: (*filesystem).to_owned(),
                    is_read_only,
                    is_filesystem_read_only: is_read_only,
                    ..mount_at(target)
                });
            }),
            ["-o", "bind", from, target] if *from == disk.path() => self.apply_effect(|state| {
                let device = "0:5".to_owned();
                let root = format!("/{}", disk.name);
                state.mounts.push(Mount {
                    device,
                    root,
                    filesystem: "devtmpfs".to_owned(),
                    ..mount_at(target)
                });
            }),
            ["-o", "bind", from, target] => self.apply_effect(|state| {
                let mount = state
                    .mounts
                    .iter()
                    .find(|mount| mount.mount_point == Path::new(from))
                    .expect("find mount");
                let mount = Mount { mount_point: target.into(), ..mount.clone() };
                state.mounts.push(mount);
            }),
            ["-o", "remount,bind,ro", target] => self.apply_effect(|state| {
                let mount = state.mounts.iter_mut().find(|mount| mount.mount_point == Path::new(target));
                mount.expect("find mount").is_read_only = true;
            }),
            other => panic!("unexpected mount arguments: {other:?}"),
        }
    }

    fn format(&self, name: &str) -> io::Result<()> {
        self.apply_effect(|state| {
            assert!(!state.has_files, "formatted a file system that contains data");
            state.content = Some((name.to_owned(), FormatProgress::Started));
        })?;
        self.apply_effect(|state| {
            state.content = Some((name.to_owned(), FormatProgress::Finished));
            state.filesystem_bytes = state.volume.size_bytes;
        })
    }
}

impl From<FakeState> for FakeHost {
    fn from(state: FakeState) -> Self {
        Self(Arc::new(Mutex::new(state)))
    }
}

impl Host for FakeHost {
    fn controllers(&self) -> io::Result<Vec<Controller>> {
        let FakeState { controllers, is_unreachable, is_sysfs_unreadable, .. } = &*self.state();
        if *is_sysfs_unreadable {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        let current = controllers.iter().map(|path| Controller { is_live: !is_unreachable, ..path.clone() });
        Ok(current.collect())
    }

    fn machine_identity(&self) -> String {
        "machine".to_owned()
    }

    fn boot_id(&self) -> io::Result<String> {
        Ok("boot".to_owned())
    }

    fn has_multipath(&self) -> bool {
        !self.state().multipath_disabled
    }

    fn has_connect_option(&self, name: &str) -> io::Result<bool> {
        Ok(self.state().missing_option != Some(name))
    }

    fn can_authenticate(&self) -> io::Result<bool> {
        self.has_connect_option("dhchap_secret")
    }

    fn controller_keys(&self, controller: &str) -> Option<HostKeys> {
        let state = self.state();
        let host_nqn = &state.controllers.iter().find(|path| path.name == controller)?.host_nqn;
        state.volume.keyed_host_nqns.contains(host_nqn).then(|| keys_of(host_nqn))
    }

    fn hide_controllers(&self) -> io::Result<()> {
        self.state().are_controllers_hidden = true;
        Ok(())
    }

    fn source_address(&self, _: SocketAddr) -> Option<IpAddr> {
        Some(self.state().address)
    }

    fn has_address(&self, address: IpAddr) -> bool {
        self.state().address == address
    }

    fn disk(&self, volume: Uuid) -> io::Result<Option<Disk>> {
        let is_connected = {
            let state = self.state();
            state.volume.uid == volume.to_string() && !state.controllers.is_empty()
        };
        Ok(is_connected.then(|| self.current_disk()))
    }

    async fn add_overlay(&self, _: &Disk) -> io::Result<()> {
        self.apply_effect(|state| assert_eq!(state.overlay.replace(Overlay::Kept), None))
    }

    fn has_disk(&self, number: &str) -> bool {
        number == self.current_disk().number && !self.state().controllers.is_empty()
    }

    fn is_link_to(&self, _: &Path, _: &Disk) -> bool {
        !self.state().is_link_stale
    }

    fn users(&self, _: &Disk) -> io::Result<Vec<String>> {
        Ok(self.state().users.clone())
    }

    fn stack(&self, disk: &Disk) -> io::Result<Vec<Layer>> {
        Ok(vec![Layer {
            path: disk.path(),
            number: disk.number.clone(),
            kind: LayerKind::Plain,
            is_swap: false,
        }])
    }

    async fn processes(&self, _: &BTreeSet<String>) -> io::Result<Vec<u32>> {
        Ok(Vec::new())
    }

    fn traffic(&self, controller: &Controller) -> Traffic {
        let sectors = u64::MAX - self.state().dirty_sectors;
        Traffic { is_usable: controller.is_live, in_flight: 0, sectors }
    }

    async fn is_claimed(&self, _: &Disk) -> io::Result<bool> {
        let state = self.state();
        Ok(state.is_mounted_elsewhere || !state.mounts.is_empty())
    }

    fn mounts(&self) -> io::Result<Vec<Mount>> {
        Ok(self.state().mounts.clone())
    }

    fn resolve(&self, path: &Path) -> PathBuf {
        path.to_owned()
    }

    async fn connect(&self, params: &ConnectParams, address: SocketAddr) -> io::Result<()> {
        let ConnectParams { volume, host_nqn, io_queues, keys, uses_tls, .. } = params.clone();
        assert_eq!(
            uses_tls,
            self.state().volume.spec().required_security.is_some_and(|required| required.tls)
        );
        let is_keyed = self.state().volume.keyed_host_nqns.contains(&host_nqn);
        if keys != is_keyed.then(|| keys_of(&host_nqn)) {
            return Err(io::Error::other("key was rejected"));
        }
        self.apply_effect(|state| {
            let name = format!("nvme-{address}");
            assert!(state.controllers.iter().all(|path| path.name != name), "connected the same path twice");
            let address = Some(address);
            state.controllers.push(Controller {
                name,
                volume,
                host_nqn,
                address,
                io_queues,
                is_live: true,
                reconnects_forever: true,
            });
            state.controllers.sort_by(|path, other| path.name.cmp(&other.name));
        })
    }

    fn disable_loss_timeout(&self, controller: &str) -> io::Result<()> {
        self.apply_effect(|state| {
            for path in &mut state.controllers {
                if path.name == controller {
                    path.reconnects_forever = true;
                }
            }
        })
    }

    async fn disconnect(&self, controller: &str) -> io::Result<()> {
        if controller == STUCK {
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.apply_effect(|state| state.controllers.retain(|path| path.name != controller))
    }

    async fn is_blank(&self, _: &Disk) -> io::Result<bool> {
        let state = self.state();
        if state.is_unreachable { Err(io::ErrorKind::TimedOut.into()) } else { Ok(state.content.is_none()) }
    }

    async fn flush(&self, _: &Path, limit: Duration) -> io::Result<()> {
        let mut state = self.state();
        if state.is_unreachable && !state.controllers.is_empty() {
            return state.time_out(limit);
        }
        if let Some(left) = state.flush_timeouts.checked_sub(1) {
            state.flush_timeouts = left;
            return state.time_out(limit);
        }
        Ok(())
    }

    async fn run(&self, program: &str, arguments: &[&str], limit: Duration) -> io::Result<CommandOutput> {
        let mut output = CommandOutput::default();
        let writes = ["mkfs.ext4", "mkfs.xfs", "e2fsck", "resize2fs", "xfs_growfs"].contains(&program);
        assert!(
            !writes || self.state().volume.read_only_host_nqns.is_empty(),
            "{program} on a read-only disk"
        );
        match program {
            "blkid" => match &self.state().content {
                // mkfs.ext4 writes the signature last.
                Some((name, FormatProgress::Started)) if name == "ext4" => output.code = 2,
                Some((name, _)) if name != UNKNOWN => {
                    output.stdout = format!("DEVNAME=/dev/nvme0n1\nTYPE={name}\nUSAGE=filesystem")
                }
                _ => output.code = 2,
            },
            "wipefs" => {}
            "nft" if !self.state().has_nft => return Err(io::ErrorKind::NotFound.into()),
            "nft" if arguments[0] == "list" => match self.state().firewall.clone() {
                Some(table) => output.stdout = table,
                None => output.code = 1,
            },
            "nft" => self.state().firewall = Some(arguments.concat()),
            "mkfs.ext4" | "mkfs.xfs" if arguments == ["-V"] => {}
            "mkfs.ext4" => self.format("ext4")?,
            "mkfs.xfs" => self.format("xfs")?,
            "systemctl" if arguments == ["is-system-running"] => {
                output.stdout = self.state().system_state.into()
            }
            "sync" => {
                self.apply_effect(|state| state.dirty_sectors = state.dirty_sectors.saturating_sub(1))?;
                if self.state().dirty_sectors > 0 {
                    return Err(io::ErrorKind::TimedOut.into());
                }
            }
            "e2fsck" | "modprobe" | "systemctl" | "udevadm" | "unshare" => self.apply_effect(|_| ())?,
            "dmsetup" => self.apply_effect(|state| {
                state.overlay = if state.mounts.is_empty() { None } else { Some(Overlay::Released) };
            })?,
            "mount" if self.state().cannot_recover() => output.code = 32,
            "mount" => self.mount(arguments)?,
            "umount" if self.state().is_unreachable && !self.state().controllers.is_empty() => {
                self.state().time_out(limit)?;
            }
            "umount" if arguments[0] == "--all-targets" => self.apply_effect(|state| state.mounts.clear())?,
            "umount" => self.apply_effect(|state| {
                let last =
                    state.mounts.iter().rposition(|mount| arguments == [mount.mount_point.to_string_lossy()]);
                state.mounts.remove(last.expect("find mount"));
                if state.overlay == Some(Overlay::Released) && state.mounts.is_empty() {
                    state.overlay = None;
                }
            })?,
            "resize2fs" | "xfs_growfs" => {
                self.apply_effect(|state| state.filesystem_bytes = state.volume.size_bytes)?
            }
            other => panic!("unexpected command: {other}"),
        }
        Ok(output)
    }

    fn create_mount_point(&self, mount_point: &Path, _: MountPointKind) -> io::Result<()> {
        self.apply_effect(|state| {
            state.mount_points.insert(mount_point.to_owned());
        })
    }

    fn remove_mount_point(&self, mount_point: &Path) -> io::Result<()> {
        self.apply_effect(|state| {
            assert!(
                state.mounts.iter().all(|mount| mount.mount_point != mount_point),
                "removed a mount point that is in use"
            );
            state.mount_points.remove(mount_point);
        })
    }

    async fn usage(&self, _: &Path) -> io::Result<FilesystemUsage> {
        let bytes = self.state().filesystem_bytes;
        Ok(FilesystemUsage {
            bytes: Usage { total: bytes, available: bytes / 4 },
            inodes: Usage { total: 100, available: 99 },
        })
    }
}

/// Returns the keys that the fake cluster expects from a keyed host.
pub fn keys_of(host_nqn: &str) -> HostKeys {
    HostKeys { host_key: format!("secret of {host_nqn}"), ..HostKeys::default() }
}

/// Returns the addresses of all controllers.
pub fn addresses(state: &FakeState) -> Vec<SocketAddr> {
    state.controllers.iter().filter_map(|path| path.address).collect()
}
