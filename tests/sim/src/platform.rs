//! The volume runtime's platform. All cores of a node share one simulated process, whose tasks interleave randomly.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Bug, CoreId, Dial, DiskState, DriveInfo, Instant, Link, LinkError, World};
use ashlar_sim::SimWorld;
use ashlar_sim::buffer::SimBuffer;
use ashlar_sim::cores::CoreQueues;
use ashlar_sim::disk::{DeviceLock, SimDisk};
use ashlar_sim::network::{Network, SimLink};
use ashlar_store::format::{BadBlock, BadSuperblock, Superblock};
use ashlar_volume::data_core::{CoreCalls, CorePlatform, DataCore, NetworkThrottle, OperationCounts};
use ashlar_volume::{BoxedOutput, BoxedTask, ConnectionKey, CoreAllocator, CoreStopped, Platform};
use uuid::Uuid;

use crate::controller::Controller;
use crate::drive::Drive;
use crate::routes::RouteTable;
use crate::rpc::{new_id, now_ms, run_in};

/// The drives of a machine. While its process runs, drives are only appended.
pub(crate) type Drives = Rc<RefCell<Vec<Rc<Drive>>>>;

#[derive(Debug, Clone)]
pub(crate) struct LockedDrive {
    /// Position in the machine's [`Drives`].
    index: usize,
    lock: DeviceLock,
}

/// The cache modes in which a process has opened any drive.
#[derive(Default)]
pub(crate) struct OpenedCaches {
    pub(crate) volatile: Cell<bool>,
    pub(crate) durable: Cell<bool>,
}

/// What the cores of a process share.
#[derive(Clone)]
pub(crate) struct SimNode {
    pub(crate) world: SimWorld,
    pub(crate) machine: usize,
    pub(crate) network: Network,
    pub(crate) routes: Rc<RouteTable>,
    pub(crate) drives: Drives,
    pub(crate) journal_positions: Rc<RefCell<Option<Vec<u8>>>>,
    /// See [`crate::settings::ClusterSettings::shifts_connections`].
    pub(crate) shifts_connections: bool,
}

pub(crate) struct SimCore {
    node: SimNode,
    id: CoreId,
    cores: Rc<RefCell<Vec<Weak<DataCore<Self>>>>>,
    queues: Rc<CoreQueues>,
}

impl CorePlatform for SimCore {
    type World = SimWorld;
    type Device = LockedDrive;
    type Dialer = CoreDialer;
    type CancelToken = Controller;

    // Simulated devices have no burst allowance.
    const PROBE_OPERATIONS: u32 = 12;

    fn queue_id(controller: &Controller) -> u64 {
        controller.queue
    }

    fn is_canceled(controller: &Controller) -> bool {
        controller.has_ended()
    }

    fn world(&self) -> &SimWorld {
        &self.node.world
    }

    fn core_count(&self) -> u16 {
        self.cores.borrow().len() as u16
    }

    fn open_disk(&self, locked: &LockedDrive) -> io::Result<SimDisk> {
        Ok(self.node.drives.borrow()[locked.index].device.open_locked(&locked.lock))
    }

    fn disk_counts(&self, disk: &SimDisk) -> Vec<OperationCounts> {
        disk.counts()
            .map(|(operation, latency, bytes)| OperationCounts { operation, latency, bytes, failed: 0 })
            .into()
    }

    fn dialer(&self, address: SocketAddr, key: ConnectionKey) -> CoreDialer {
        CoreDialer { node: self.node.clone(), address, dialed: Cell::default(), key }
    }
}

impl CoreCalls for SimCore {
    fn call<T, F, Fut>(
        &self,
        core: CoreId,
        task: F,
    ) -> impl Future<Output = Option<T>> + Unpin + use<T, F, Fut> + 'static
    where
        T: Send + 'static,
        F: FnOnce(Rc<DataCore<Self>>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        let state = Weak::clone(&self.cores.borrow()[core.index()]);
        self.queues.call((self.id.0, core.0), async move { Some(task(state.upgrade()?).await) })
    }
}

/// Connects to a machine and sends the connection key in the first message.
pub(crate) struct CoreDialer {
    node: SimNode,
    /// The machine's first address.
    address: SocketAddr,
    /// The network address of the latest attempt.
    dialed: Cell<Option<usize>>,
    key: ConnectionKey,
}

impl Dial for CoreDialer {
    type Buffer = SimBuffer;
    type Link = SimLink;

    async fn dial(&self) -> Result<SimLink, LinkError> {
        let SimNode { network, machine, world, routes, .. } = &self.node;
        let selected = routes.select(self.address);
        self.dialed.set(Some(selected));
        let link = network.dialer(*machine, world, selected).dial().await?;
        link.send(&self.key.0.to_le_bytes(), None).await?;
        Ok(link)
    }

    async fn rerouted(&self) {
        let routes = &self.node.routes;
        loop {
            routes.changed.notified().await;
            if self.dialed.get().is_some_and(|dialed| dialed != routes.select(self.address)) {
                return;
            }
        }
    }
}

#[derive(Clone)]
pub(crate) struct SimPlatform {
    node: SimNode,
    pub(crate) cores: Rc<[Rc<DataCore<SimCore>>]>,
    pub(crate) queues: Rc<CoreQueues>,
    /// The core of every replication connection accepted so far.
    pub(crate) connection_cores: Rc<RefCell<Vec<CoreId>>>,
    /// The number of tasks that the control thread has run on data cores.
    pub(crate) control_calls: Rc<Cell<u64>>,
    pub(crate) opened_caches: Rc<OpenedCaches>,
    allocator: CoreAllocator,
}

impl SimPlatform {
    /// Starts the data cores and accepts replication connections for them.
    pub(crate) fn start(node: SimNode, cores: u16) -> Self {
        let queues = CoreQueues::new(node.world.clone());
        let registry = Rc::new(RefCell::new(Vec::new()));
        let platform =
            |id| SimCore { node: node.clone(), id, cores: Rc::clone(&registry), queues: Rc::clone(&queues) };
        let throttle = NetworkThrottle::new(cores);
        let cores: Rc<[_]> =
            CoreId::all(cores).map(|id| DataCore::new(id, platform(id), &throttle)).collect();
        registry.replace(cores.iter().map(Rc::downgrade).collect());
        let listener = node.network.listen(node.machine, &node.world);
        let allocator = CoreAllocator::new(cores.iter().map(|_| None), |bug| node.world.bug(bug));
        let platform = Self {
            node,
            cores,
            queues,
            connection_cores: Rc::default(),
            control_calls: Rc::default(),
            opened_caches: Rc::default(),
            allocator,
        };
        let acceptor = platform.clone();
        platform.spawn(async move {
            loop {
                acceptor.spawn(acceptor.clone().serve(listener.accept().await));
            }
        });
        platform
    }

    async fn serve(self, link: SimLink) {
        let mut preamble = Vec::new();
        let Ok(_) = link.receive(&mut preamble).await else { return };
        let sent = u32::from_le_bytes(preamble.try_into().expect("the first message is a key"));
        let key = ConnectionKey(sent + u32::from(self.node.shifts_connections));
        let core = self.allocator.connection_core(key, None);
        self.connection_cores.borrow_mut().push(core);
        self.cores[core.index()].serve(link).await;
    }

    fn find(&self, path: &Path) -> Option<(usize, Rc<Drive>)> {
        self.node.drives.borrow().iter().cloned().enumerate().find(|(_, drive)| drive.path == path)
    }
}

impl Platform for SimPlatform {
    type Core = SimCore;

    fn core_count(&self) -> u16 {
        self.cores.len() as u16
    }

    fn core_allocator(&self) -> &CoreAllocator {
        &self.allocator
    }

    async fn run_boxed(&self, id: CoreId, task: BoxedTask<SimCore>) -> Result<BoxedOutput, CoreStopped> {
        self.control_calls.set(self.control_calls.get() + 1);
        let core = Rc::clone(&self.cores[id.index()]);
        run_in(&self.node.world, async move { task(core).await }).await.ok_or(CoreStopped(id))
    }

    fn now(&self) -> Instant {
        self.node.world.now()
    }

    fn unix_time_s(&self) -> u64 {
        now_ms(&self.node.world) / 1000
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> {
        self.node.world.sleep(duration)
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.node.world.spawn(task);
    }

    fn new_id(&self) -> Uuid {
        new_id(&self.node.world)
    }

    fn block_devices(&self) -> Vec<PathBuf> {
        self.node.drives.borrow().iter().map(|drive| drive.path.clone()).collect()
    }

    async fn peek_superblock(&self, path: &Path) -> Result<Superblock, BadSuperblock> {
        let superblock = self.find(path).and_then(|(_, drive)| drive.superblock());
        superblock.ok_or(BadBlock::Unreadable.into())
    }

    async fn lock_device(&self, path: &Path) -> io::Result<LockedDrive> {
        let (index, drive) = self.find(path).ok_or(io::ErrorKind::NotFound)?;
        let lock = drive.device.lock(&self.node.world).map_err(|_| io::ErrorKind::ResourceBusy)?;
        let OpenedCaches { volatile, durable } = &*self.opened_caches;
        let mode = if drive.device.disk_state().volatile_cache { volatile } else { durable };
        mode.set(true);
        Ok(LockedDrive { index, lock })
    }

    async fn refresh_device(&self, locked: &LockedDrive) -> io::Result<DiskState> {
        Ok(self.node.drives.borrow()[locked.index].device.disk_state())
    }

    fn bypass_cache(&self, locked: &mut LockedDrive) {
        locked.lock.bypass_cache();
    }

    async fn cache_id(&self, locked: &LockedDrive) -> Option<String> {
        let drive = &self.node.drives.borrow()[locked.index];
        drive
            .has_cache_id
            .get()
            .then(|| (drive.device.power_losses() - drive.hidden_resets.get()).to_string())
    }

    async fn drive_info(&self, locked: &LockedDrive) -> Option<DriveInfo> {
        let smart = self.node.drives.borrow()[locked.index].smart.get()?;
        Some(DriveInfo { smart: Some(smart), ..DriveInfo::default() })
    }

    async fn load_journal_positions(&self) -> io::Result<Vec<u8>> {
        self.node.journal_positions.borrow().clone().ok_or(io::ErrorKind::NotFound.into())
    }

    async fn save_journal_positions(&self, bytes: Vec<u8>) -> io::Result<()> {
        self.node.journal_positions.replace(Some(bytes));
        Ok(())
    }

    fn cache_bytes(&self) -> u64 {
        64 * BLOCK_BYTES as u64
    }

    fn bug(&self, bug: Bug) -> bool {
        self.node.world.bug(bug)
    }
}
