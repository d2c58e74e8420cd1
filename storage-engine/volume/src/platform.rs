//! The environment of a node's control thread: time, tasks, data cores and device paths.
//!
//! `ashlard` implements [`Platform`] with tokio and the reactor, and the simulator with seeded models.

use std::any::Any;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Bug, CoreId, DiskState, DriveInfo, Instant};
use ashlar_store::format::{BadSuperblock, Superblock};
use futures_util::future::{LocalBoxFuture, join_all};
use uuid::Uuid;

use crate::core_allocator::{CoreAllocator, NumaNode};
use crate::data_core::{CoreCalls, CorePlatform, DataCore};

/// The locked device type of a platform.
pub type DeviceOf<P> = <<P as Platform>::Core as CorePlatform>::Device;

/// A task for a data core, with its type and that of its output erased.
///
/// The control thread has more than a hundred kinds of task. They share the code that takes a task to its core and the
/// output back, which would otherwise be compiled for each.
pub type BoxedTask<C> = Box<dyn FnOnce(Rc<DataCore<C>>) -> LocalBoxFuture<'static, BoxedOutput> + Send>;

/// The output of a [`BoxedTask`].
pub type BoxedOutput = Box<dyn Any + Send>;

fn box_task<C, T, Fut>(task: impl FnOnce(Rc<DataCore<C>>) -> Fut + Send + 'static) -> BoxedTask<C>
where
    C: CoreCalls,
    T: Send + 'static,
    Fut: Future<Output = T> + 'static,
{
    Box::new(move |core| Box::pin(async move { Box::new(task(core).await) as BoxedOutput }))
}

fn unbox_output<T: 'static>(output: BoxedOutput) -> T {
    *output.downcast().expect("a task's output has the type that the task was boxed with")
}

/// Runs the task that `create` returns on each data core, and returns the outputs in core order.
async fn run_boxed_on_all<P: Platform>(
    platform: &P,
    create: Box<dyn Fn() -> BoxedTask<P::Core>>,
) -> Result<Vec<BoxedOutput>, CoreStopped> {
    let tasks = CoreId::all(platform.core_count()).map(|core| platform.run_boxed(core, create()));
    join_all(tasks).await.into_iter().collect()
}

/// A data core has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("data core {0} has stopped")]
pub struct CoreStopped(pub CoreId);

/// See the [module documentation](self). All methods are called on one thread.
pub trait Platform: Clone + 'static {
    /// The environment of each data core.
    type Core: CoreCalls;

    /// Returns the number of data cores, which is at least 1.
    fn core_count(&self) -> u16;

    /// Returns the process's allocator, with which the platform must also route incoming replication connections.
    fn core_allocator(&self) -> &CoreAllocator;

    /// Returns the NUMA node to which a device is attached.
    fn numa_node(&self, _device: &DeviceOf<Self>) -> NumaNode {
        None
    }

    /// Called whenever [`CoreAllocator::lane_counts`] may have changed.
    fn lanes_changed(&self) {}

    /// Runs a task on a data core. Once started, the task completes even if the returned future is dropped.
    fn run_boxed(
        &self,
        core: CoreId,
        task: BoxedTask<Self::Core>,
    ) -> impl Future<Output = Result<BoxedOutput, CoreStopped>>;

    /// Like [`Self::run_boxed`], for a task of any type.
    fn run_on<T, F, Fut>(&self, core: CoreId, task: F) -> impl Future<Output = Result<T, CoreStopped>>
    where
        T: Send + 'static,
        F: FnOnce(Rc<DataCore<Self::Core>>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        let output = self.run_boxed(core, box_task(task));
        async move { output.await.map(unbox_output) }
    }

    /// Runs a task on all data cores concurrently, and waits for all of them. Returns the results in core order.
    fn on_all_cores<T, F, Fut>(&self, task: F) -> impl Future<Output = Result<Vec<T>, CoreStopped>>
    where
        T: Send + 'static,
        F: FnOnce(Rc<DataCore<Self::Core>>) -> Fut + Clone + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        let outputs = run_boxed_on_all(self, Box::new(move || box_task(task.clone())));
        async move { Ok(outputs.await?.into_iter().map(unbox_output).collect()) }
    }

    /// Returns the time on the same monotonic clock that the data cores use.
    fn now(&self) -> Instant;

    /// Returns the wall-clock time in seconds since the Unix epoch.
    fn unix_time_s(&self) -> u64;

    /// Sleeps for at least `duration`.
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()>;

    /// Waits for the next run of a periodic task. May take 0.5 to 1.5 times the `interval`, so that tasks run together.
    fn tick(&self, interval: Duration) -> impl Future<Output = ()> {
        self.sleep(interval)
    }

    /// Spawns a task on the control thread.
    fn spawn(&self, task: impl Future<Output = ()> + 'static);

    /// Returns a random UUID.
    fn new_id(&self) -> Uuid;

    /// Returns the paths of all block devices, which are searched for missing devices.
    fn block_devices(&self) -> Vec<PathBuf>;

    /// Reads the superblock at `path` without locking the device. A device that is absent or hangs is unreadable.
    fn peek_superblock(&self, path: &Path) -> impl Future<Output = Result<Superblock, BadSuperblock>>;

    /// Locks a device exclusively. Fails with [`io::ErrorKind::ResourceBusy`] while it is locked, including by this
    /// process or by I/O that is still in flight (PROTOCOL S18).
    fn lock_device(&self, path: &Path) -> impl Future<Output = io::Result<DeviceOf<Self>>>;

    /// Returns the current state of a device, or an error if it has disappeared. I/O can then reach all its blocks.
    fn refresh_device(&self, device: &DeviceOf<Self>) -> impl Future<Output = io::Result<DiskState>>;

    /// Lets a device that rejects all changes since a failed flush be tested again. No lane may be writing to it.
    fn forget_failed_flush(&self, _device: &DeviceOf<Self>) {}

    /// Describes the resource, such as file descriptors, that the process has recently lacked (CONTROL C16).
    fn resource_shortage(&self) -> Option<String> {
        None
    }

    /// Returns whether I/O on a device has recently had to wait for resources of the process.
    fn is_starved(&self, _device: &DeviceOf<Self>) -> bool {
        false
    }

    /// Has every write to a device made durable, as if it had been locked without a volatile cache (PROTOCOL S30).
    fn bypass_cache(&self, device: &mut DeviceOf<Self>);

    /// Returns a value that never recurs once the device may have lost its volatile write cache, not even in another
    /// process. Returns `None` if such a loss cannot be detected (PROTOCOL R3).
    fn cache_id(&self, device: &DeviceOf<Self>) -> impl Future<Output = Option<String>>;

    /// Queries a drive within a few seconds. Returns `None` if the device is not one, or does not respond.
    fn drive_info(&self, _device: &DeviceOf<Self>) -> impl Future<Output = Option<DriveInfo>> {
        async { None }
    }

    /// Returns what [`Self::save_journal_positions`] has last stored, or fails with [`io::ErrorKind::NotFound`].
    fn load_journal_positions(&self) -> impl Future<Output = io::Result<Vec<u8>>>;

    /// Atomically and durably replaces a small record that is kept apart from the devices (PROTOCOL S25).
    fn save_journal_positions(&self, bytes: Vec<u8>) -> impl Future<Output = io::Result<()>>;

    /// Returns the memory that the checksum caches of all lanes may use together, in bytes.
    fn cache_bytes(&self) -> u64;

    /// Returns whether `bug` is injected. Only the simulator overrides this.
    fn bug(&self, _bug: Bug) -> bool {
        false
    }
}
