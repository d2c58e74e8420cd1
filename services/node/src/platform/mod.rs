//! The production [`Platform`]: a tokio `LocalSet` as the control thread, and the io_uring reactor as the data cores.

pub mod devices;
mod peer_links;
mod reactor_core;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_io::Instant;
use ashlar_reactor::world::AnyDevice;
use ashlar_reactor::{CoreId, CoresHandle, Error as ReactorError};
use ashlar_store::format::Superblock;
use ashlar_store::lane::LaneConfig;
use ashlar_volume::data_core::DataCore;
use ashlar_volume::{CoreStopped, Platform};
use procfs_core::{FromRead, Meminfo};
use tokio::task::spawn_blocking;
use uuid::Uuid;

pub(crate) use peer_links::{PeerConnector, accept_link};
pub(crate) use reactor_core::{ReactorCore, current_core};

/// The checksum caches of all lanes together may use total memory divided by this value (PROTOCOL S11).
const CACHE_MEMORY_DIVISOR: u64 = 4;

/// See the [module documentation](self).
#[derive(Debug, Clone)]
pub(crate) struct NodePlatform {
    cores: CoresHandle,
    /// In-memory devices by their synthetic paths.
    memory_devices: Rc<BTreeMap<PathBuf, AnyDevice>>,
}

impl NodePlatform {
    /// Creates the state of each data core.
    pub(crate) async fn start(
        cores: CoresHandle,
        connector: &PeerConnector,
        memory_devices: BTreeMap<PathBuf, AnyDevice>,
    ) -> Result<Self, ReactorError> {
        for core in cores.ids() {
            let connector = connector.clone();
            cores.run_on(core, move || async move { reactor_core::start(core, connector) }).await?;
        }
        Ok(Self { cores, memory_devices: Rc::new(memory_devices) })
    }
}

impl Platform for NodePlatform {
    type Core = ReactorCore;

    fn core_count(&self) -> u16 {
        self.cores.count() as u16
    }

    async fn run_on<T, F, Fut>(&self, core: u16, task: F) -> Result<T, CoreStopped>
    where
        T: Send + 'static,
        F: FnOnce(Rc<DataCore<ReactorCore>>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        let reply = self.cores.run_on(CoreId(core), move || async move { Some(task(current_core()?).await) });
        reply.await.ok().flatten().ok_or(CoreStopped(core))
    }

    fn now(&self) -> Instant {
        ashlar_reactor::clock::read()
    }

    fn unix_time_s(&self) -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> {
        tokio::time::sleep(duration)
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        tokio::task::spawn_local(task);
    }

    fn new_id(&self) -> Uuid {
        Uuid::new_v4()
    }

    fn block_devices(&self) -> Vec<PathBuf> {
        let entries = std::fs::read_dir("/sys/class/block").into_iter().flatten().flatten();
        entries.map(|entry| Path::new("/dev").join(entry.file_name())).collect()
    }

    async fn peek_superblock(&self, path: &Path) -> Option<Superblock> {
        let path = path.to_owned();
        spawn_blocking(move || devices::front_superblock(&path)).await.ok()?
    }

    async fn lock_device(&self, path: &Path) -> io::Result<AnyDevice> {
        let path = path.to_owned();
        match self.memory_devices.get(&path) {
            Some(device) => Ok(device.clone()),
            None => spawn_blocking(move || devices::lock(&path)).await?,
        }
    }

    async fn device_bytes(&self, device: &AnyDevice) -> io::Result<u64> {
        let device = device.clone();
        spawn_blocking(move || devices::current_bytes(&device)).await?
    }

    fn lane_config(&self, lanes: u64) -> LaneConfig {
        let (default, memory) = (LaneConfig::default(), Meminfo::from_file("/proc/meminfo").ok());
        let bytes = memory.map(|memory| memory.mem_total / CACHE_MEMORY_DIVISOR / lanes.max(1));
        let pages = bytes.map_or(default.cache_pages, |bytes| bytes as usize / ashlar_io::BLOCK_BYTES);
        LaneConfig { cache_pages: pages.max(default.cache_pages / 4), ..default }
    }
}
