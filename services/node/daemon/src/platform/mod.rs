//! The production [`Platform`]: a tokio `LocalSet` as the control thread, and the io_uring reactor as the data cores.

pub mod devices;
pub(crate) mod memory;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_api::DeviceProbes;
use ashlar_control_server::timers;
use ashlar_data_path::peer_links::PeerConnector;
use ashlar_data_path::reactor_core::{self, ReactorCore, current_core};
use ashlar_io::{DiskState, DriveInfo, Instant};
use ashlar_reactor::world::AnyDevice;
use ashlar_reactor::{BufferCounts, CoreId, CoresHandle, Error as ReactorError};
use ashlar_store::format::{BadBlock, BadSuperblock, Superblock};
use ashlar_volume::data_core::NetworkThrottle;
use ashlar_volume::{BoxedOutput, BoxedTask, CoreAllocator, CoreStopped, NumaNode, Platform};
use tokio::task::spawn_blocking;
use uuid::Uuid;

/// Timeout for reading the superblock of a device that may belong to something else.
const PEEK_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for opening a device. A hard disk may have to spin up.
const LOCK_TIMEOUT: Duration = Duration::from_secs(15);

/// The file in the state directory that holds the journal positions.
const POSITIONS_FILE: &str = "journal-positions.json";

/// Atomically and durably replaces a file in `directory`.
pub(crate) fn replace_file(directory: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let path = directory.join(name);
    let new = path.with_extension("new");
    let mut file = File::create(&new)?;
    file.write_all(bytes)?;
    file.sync_data()?;
    fs::rename(new, path)?;
    File::open(directory)?.sync_all()
}

#[derive(Debug, Clone)]
pub(crate) struct NodePlatform {
    cores: CoresHandle,
    allocator: CoreAllocator,
    cache_bytes: u64,
    state_directory: Arc<Path>,
    probes: DeviceProbes,
    /// In-memory devices by their synthetic paths.
    memory_devices: Rc<BTreeMap<PathBuf, AnyDevice>>,
}

impl NodePlatform {
    /// Creates the state of each data core.
    pub(crate) async fn start(
        cores: CoresHandle,
        buffers: BufferCounts,
        connector: &PeerConnector,
        network: &NetworkThrottle,
        state_directory: &Path,
        memory_devices: BTreeMap<PathBuf, AnyDevice>,
    ) -> Result<Self, ReactorError> {
        for core in cores.ids() {
            let connector = connector.clone();
            let network = network.clone();
            cores.run_on(core, move || async move { reactor_core::start(core, connector, &network) }).await?;
        }
        let allocator = CoreAllocator::new(cores.ids().map(|core| Some(cores.numa_node(core)?.0)), |_| false);
        let cache_bytes =
            memory::cache_bytes(memory::limit_bytes(), (buffers.bytes() * cores.count()) as u64);
        let state_directory = state_directory.into();
        let memory_devices = Rc::new(memory_devices);
        Ok(Self {
            cores,
            allocator,
            cache_bytes,
            state_directory,
            probes: DeviceProbes::default(),
            memory_devices,
        })
    }
}

impl Platform for NodePlatform {
    type Core = ReactorCore;

    fn core_count(&self) -> u16 {
        self.cores.count() as u16
    }

    fn core_allocator(&self) -> &CoreAllocator {
        &self.allocator
    }

    fn numa_node(&self, device: &AnyDevice) -> NumaNode {
        Some(device.numa_node()?.0)
    }

    fn lanes_changed(&self) {
        for (core, lanes) in self.cores.ids().zip(self.allocator.used_lane_counts()) {
            self.cores.set_lane_count(core, lanes);
        }
    }

    async fn run_boxed(
        &self,
        core: CoreId,
        task: BoxedTask<ReactorCore>,
    ) -> Result<BoxedOutput, CoreStopped> {
        let run = move || async move { Some(task(current_core()?).await) };
        self.cores.run_on(core, run).await.ok().flatten().ok_or(CoreStopped(core))
    }

    fn now(&self) -> Instant {
        ashlar_reactor::clock::read()
    }

    fn unix_time_s(&self) -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> {
        timers::sleep(duration)
    }

    fn tick(&self, interval: Duration) -> impl Future<Output = ()> {
        timers::tick(interval)
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        tokio::task::spawn_local(task);
    }

    fn new_id(&self) -> Uuid {
        Uuid::new_v4()
    }

    fn block_devices(&self) -> Vec<PathBuf> {
        let Ok(entries) = fs::read_dir("/sys/class/block") else { return Vec::new() };
        entries.flatten().map(|entry| Path::new("/dev").join(entry.file_name())).collect()
    }

    async fn peek_superblock(&self, path: &Path) -> Result<Superblock, BadSuperblock> {
        let peeked = self.probes.run(path, PEEK_TIMEOUT, devices::front_superblock).await;
        peeked.map_err(|_| BadBlock::Unreadable)?
    }

    async fn lock_device(&self, path: &Path) -> io::Result<AnyDevice> {
        let lock = |path: &Path| {
            // A device that hangs must do so here, because the reads that follow have no timeout.
            let _ = devices::front_superblock(path);
            devices::lock(path)
        };
        match self.memory_devices.get(path) {
            Some(device) => Ok(device.clone()),
            None => self.probes.run(path, LOCK_TIMEOUT, lock).await?,
        }
    }

    async fn refresh_device(&self, device: &AnyDevice) -> io::Result<DiskState> {
        let device = device.clone();
        spawn_blocking(move || devices::refresh(&device)).await?
    }

    fn forget_failed_flush(&self, device: &AnyDevice) {
        if let AnyDevice::File(file) = device {
            file.forget_failed_flush();
        }
    }

    fn resource_shortage(&self) -> Option<String> {
        ashlar_reactor::shortage::describe()
    }

    fn is_starved(&self, device: &AnyDevice) -> bool {
        matches!(device, AnyDevice::File(file) if file.is_starved())
    }

    fn bypass_cache(&self, device: &mut AnyDevice) {
        if let AnyDevice::File(file) = device {
            file.bypass_cache();
        }
    }

    async fn cache_id(&self, device: &AnyDevice) -> Option<String> {
        let AnyDevice::File(file) = device.clone() else { return None };
        let identify = move || {
            let id = devices::cache_id(file.path())?;
            // Checked last, so that the ID cannot be that of a file that has replaced the device.
            file.is_at_path().ok()?.then_some(id)
        };
        spawn_blocking(identify).await.ok()?
    }

    async fn drive_info(&self, device: &AnyDevice) -> Option<DriveInfo> {
        let AnyDevice::File(file) = device.clone() else { return None };
        // A path of its own, because a slow log page does not mean that the drive cannot be opened.
        let key = file.path().join("log");
        self.probes.run(&key, PEEK_TIMEOUT, move |_| file.drive_info()).await.ok()?
    }

    async fn load_journal_positions(&self) -> io::Result<Vec<u8>> {
        let path = self.state_directory.join(POSITIONS_FILE);
        spawn_blocking(move || fs::read(path)).await?
    }

    async fn save_journal_positions(&self, bytes: Vec<u8>) -> io::Result<()> {
        let directory = Arc::clone(&self.state_directory);
        spawn_blocking(move || replace_file(&directory, POSITIONS_FILE, &bytes)).await?
    }

    fn cache_bytes(&self) -> u64 {
        self.cache_bytes
    }
}
