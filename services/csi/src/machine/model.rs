//! A machine and a cluster with one volume, for tests: the plugin can be killed after any effect that it has.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ashlar_proto::v1::Volume;
use parking_lot::{Mutex, MutexGuard};
use tonic::Status;
use uuid::Uuid;

use super::{Controller, Disk, Ended, Machine, Mount, Place, Room, Route};
use crate::attachment::SUBSYSTEM;
use crate::node::Cluster;

/// All that is there.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct World {
    /// The volume, as the cluster knows it.
    pub(crate) volume: Volume,
    pub(crate) controllers: Vec<Controller>,
    pub(crate) mounts: Vec<Mount>,
    pub(crate) places: BTreeSet<PathBuf>,
    /// A file system on the disk, and whether it is whole.
    pub(crate) content: Option<(String, bool)>,
    /// Its size.
    pub(crate) filesystem_bytes: u64,
    /// It was mounted: to make another one would lose files.
    pub(crate) has_files: bool,
    /// Nobody answers at the volume's addresses any more.
    pub(crate) is_dead: bool,
    /// Each path is a disk of its own.
    pub(crate) has_single_paths: bool,
    /// How often the file system is flushed without an end.
    pub(crate) flushes_left: usize,
    /// How long was waited for what did not end.
    pub(crate) waited: Duration,
    /// Effects until the plugin is killed.
    pub(crate) effects_left: usize,
}

/// See the module.
#[derive(Debug, Clone)]
pub(crate) struct Model(Arc<Mutex<World>>);

pub(crate) const HOST: &str = "nqn.2026-01.io.ashlar:csi.here.00000000-0000-0000-0000-000000000007";

/// A controller that cannot be disconnected.
pub(crate) const STUCK: &str = "nvme-stuck";

/// Content that no program knows.
pub(crate) const UNKNOWN: &str = "unknown";

impl World {
    /// Waits in vain.
    fn wait(&mut self, limit: Duration) -> io::Result<()> {
        self.waited += limit;
        Err(io::ErrorKind::TimedOut.into())
    }
}

impl Model {
    /// A volume that is nowhere yet, for [`HOST`].
    pub(crate) fn new(id: Uuid) -> Self {
        let volume = Volume {
            uid: id.to_string(),
            subsystem_nqn: format!("{SUBSYSTEM}{id}"),
            size_bytes: 1 << 30,
            host_nqns: vec![HOST.to_owned()],
            addresses: vec!["10.0.0.1:4420".to_owned(), "[fd00::2]:4420".to_owned()],
            ..Volume::default()
        };
        Self::from(World {
            volume,
            controllers: Vec::new(),
            mounts: Vec::new(),
            places: BTreeSet::new(),
            content: None,
            filesystem_bytes: 0,
            has_files: false,
            is_dead: false,
            has_single_paths: false,
            flushes_left: 0,
            waited: Duration::ZERO,
            effects_left: usize::MAX,
        })
    }

    pub(crate) fn world(&self) -> MutexGuard<'_, World> {
        self.0.lock()
    }

    fn act<T>(&self, change: impl FnOnce(&mut World) -> T) -> io::Result<T> {
        let mut world = self.world();
        world.effects_left = world.effects_left.checked_sub(1).ok_or_else(|| {
            // Nothing that it would do after that is done.
            io::Error::other("the plugin was killed")
        })?;
        Ok(change(&mut world))
    }

    fn disk_now(&self) -> Disk {
        Disk { name: "nvme0n1".to_owned(), number: "259:0".to_owned(), bytes: self.world().volume.size_bytes }
    }

    fn mount(&self, arguments: &[&str]) -> io::Result<()> {
        let disk = self.disk_now();
        let there = |at: &str| Mount {
            at: at.into(),
            device: disk.number.clone(),
            root: "/".to_owned(),
            filesystem: String::new(),
            is_read_only: false,
            is_frozen: false,
        };
        match arguments {
            ["-t", filesystem, "-o", _, _, at] => self.act(|world| {
                assert_eq!(world.content, Some(((*filesystem).to_owned(), true)), "it is whole");
                world.has_files = true;
                world.mounts.push(Mount { filesystem: (*filesystem).to_owned(), ..there(at) });
            }),
            ["-o", "bind", from, at] if *from == disk.path() => self.act(|world| {
                let (device, root) = ("0:5".to_owned(), format!("/{}", disk.name));
                world.mounts.push(Mount { device, root, filesystem: "devtmpfs".to_owned(), ..there(at) });
            }),
            ["-o", "bind", from, at] => self.act(|world| {
                let mount =
                    world.mounts.iter().find(|mount| mount.at == Path::new(from)).expect("it is there");
                let mount = Mount { at: at.into(), ..mount.clone() };
                world.mounts.push(mount);
            }),
            ["-o", "remount,bind,ro", at] => self.act(|world| {
                let mount = world.mounts.iter_mut().find(|mount| mount.at == Path::new(at));
                mount.expect("it is there").is_read_only = true;
            }),
            other => panic!("nobody mounts {other:?}"),
        }
    }

    fn make_filesystem(&self, name: &str) -> io::Result<()> {
        self.act(|world| {
            assert!(!world.has_files, "files are lost");
            world.content = Some((name.to_owned(), false));
        })?;
        self.act(|world| {
            world.content = Some((name.to_owned(), true));
            world.filesystem_bytes = world.volume.size_bytes;
        })
    }
}

impl From<World> for Model {
    fn from(world: World) -> Self {
        Self(Arc::new(Mutex::new(world)))
    }
}

impl Machine for Model {
    fn controllers(&self) -> io::Result<Vec<Controller>> {
        let World { controllers, is_dead, .. } = &*self.world();
        let seen = controllers.iter().map(|one| Controller { is_live: !is_dead, ..one.clone() });
        Ok(seen.collect())
    }

    fn joins_paths(&self) -> bool {
        !self.world().has_single_paths
    }

    fn disk(&self, volume: Uuid) -> io::Result<Option<Disk>> {
        let is_here = {
            let world = self.world();
            world.volume.uid == volume.to_string() && !world.controllers.is_empty()
        };
        Ok(is_here.then(|| self.disk_now()))
    }

    fn has_disk(&self, number: &str) -> bool {
        number == self.disk_now().number && !self.world().controllers.is_empty()
    }

    fn mounts(&self) -> io::Result<Vec<Mount>> {
        Ok(self.world().mounts.clone())
    }

    fn resolve(&self, path: &Path) -> PathBuf {
        path.to_owned()
    }

    async fn connect(&self, route: &Route) -> io::Result<()> {
        let Route { address, subsystem, host: (host, _), io_queues } = route.clone();
        self.act(|world| {
            let name = format!("nvme-{address}");
            assert!(world.controllers.iter().all(|one| one.name != name), "a path is there once");
            let address = Some(address);
            world.controllers.push(Controller {
                name,
                subsystem,
                host,
                address,
                io_queues,
                is_live: true,
                is_kept: true,
            });
            world.controllers.sort_by(|one, other| one.name.cmp(&other.name));
        })
    }

    fn never_give_up(&self, controller: &str) -> io::Result<()> {
        self.act(|world| {
            let own = world.controllers.iter_mut().filter(|one| one.name == controller);
            own.for_each(|one| one.is_kept = true);
        })
    }

    async fn disconnect(&self, controller: &str) -> io::Result<()> {
        if controller == STUCK {
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.act(|world| world.controllers.retain(|one| one.name != controller))
    }

    async fn is_blank(&self, _: &Disk) -> io::Result<bool> {
        let world = self.world();
        if world.is_dead { Err(io::ErrorKind::TimedOut.into()) } else { Ok(world.content.is_none()) }
    }

    async fn flush(&self, _: &Path, limit: Duration) -> io::Result<()> {
        let mut world = self.world();
        if world.is_dead && !world.controllers.is_empty() {
            return world.wait(limit);
        }
        if let Some(left) = world.flushes_left.checked_sub(1) {
            world.flushes_left = left;
            return world.wait(limit);
        }
        Ok(())
    }

    async fn run(&self, program: &str, arguments: &[&str], limit: Duration) -> io::Result<Ended> {
        let mut ended = Ended::default();
        match program {
            "blkid" => match &self.world().content {
                Some((name, _)) if name != UNKNOWN => {
                    ended.output = format!("DEVNAME=/dev/nvme0n1\nTYPE={name}\nUSAGE=filesystem")
                }
                _ => ended.code = 2,
            },
            "wipefs" => {}
            "mkfs.ext4" => self.make_filesystem("ext4")?,
            "mkfs.xfs" => self.make_filesystem("xfs")?,
            "e2fsck" => self.act(|_| ())?,
            "mount" => self.mount(arguments)?,
            "umount" if self.world().is_dead && !self.world().controllers.is_empty() => {
                self.world().wait(limit)?;
            }
            "umount" => self.act(|world| {
                let last = world.mounts.iter().rposition(|mount| arguments == [mount.at.to_string_lossy()]);
                last.map(|last| world.mounts.remove(last)).expect("it is mounted");
            })?,
            "resize2fs" | "xfs_growfs" => {
                self.act(|world| world.filesystem_bytes = world.volume.size_bytes)?
            }
            other => panic!("nobody has {other}"),
        }
        Ok(ended)
    }

    fn make(&self, place: &Path, _: Place) -> io::Result<()> {
        self.act(|world| {
            world.places.insert(place.to_owned());
        })
    }

    fn remove(&self, place: &Path) -> io::Result<()> {
        self.act(|world| {
            assert!(world.mounts.iter().all(|mount| mount.at != place), "nothing is there");
            world.places.remove(place);
        })
    }

    async fn room(&self, _: &Path) -> io::Result<Room> {
        let bytes = self.world().filesystem_bytes;
        Ok(Room { bytes: (bytes, bytes / 4), inodes: (100, 99) })
    }
}

impl Cluster for Model {
    async fn attached(&self, id: Uuid, host: &str) -> Result<Volume, Status> {
        let volume = self.world().volume.clone();
        if volume.uid == id.to_string() && volume.host_nqns.iter().any(|known| known == host) {
            return Ok(volume);
        }
        Err(Status::not_found("it is not there, or not published"))
    }

    async fn record_format(&self, _: Uuid, _: &str, filesystem: &str, is_done: bool) -> Result<(), Status> {
        let recorded = self.act(|world| {
            (world.volume.filesystem, world.volume.formatting) = (filesystem.to_owned(), !is_done);
        });
        recorded.map_err(|error| Status::unavailable(error.to_string()))
    }
}

/// Where the volume is reached.
pub(crate) fn addresses(world: &World) -> Vec<SocketAddr> {
    world.controllers.iter().filter_map(|one| one.address).collect()
}
