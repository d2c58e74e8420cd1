//! Traits through which the storage engine accesses its environment (design §4, §10): disks, peer links, buffers, the
//! clock, randomness and tasks.
//!
//! The store and replication crates are generic over [`World`]. The reactor implements it with io_uring and the
//! simulator with seeded models, so both run the same engine code. A `World` belongs to one core. Only buffers cross
//! threads, so that another core can use them for I/O on its disk.

mod buffer;
mod bug;
mod clock;
mod disk;
mod drive;
mod epoch;
mod ids;
mod index;
pub mod latency;
mod link;
pub mod sync;
pub mod trace;

use std::future::Future;
use std::task::{Context, Waker};
use std::time::Duration;

pub use buffer::{BLOCK_BYTES, Buffer, Data};
pub use bug::{Bug, Bugs, UnknownBug};
pub use clock::Instant;
pub use disk::{Disk, DiskError, DiskErrorKind, DiskFull, DiskGeometry, DiskOperation, DiskState, Tearing};
pub use drive::{DriveInfo, Smart};
pub use epoch::{MembershipEpoch, PrimaryEpoch};
pub use ids::{
    ControllerSerial, CoreId, DeviceId, HostIdentity, Instance, NodeId, PoolId, ReplicaId, VolumeId,
};
pub use index::{ExtentIndex, SegmentIndex, ShardIndex};
pub use link::{Dial, Link, LinkError, LinkMode, LinkSecurity, PROGRESS_BYTES, URGENT_SOCKET_PRIORITY};

/// Per-core runtime environment of the storage engine.
pub trait World: Clone + 'static {
    /// Block device type.
    type Disk: Disk<Buffer = Self::Buffer>;
    /// I/O buffer type.
    type Buffer: Buffer;

    /// Returns the current time on a clock that includes system suspend (PROTOCOL R12). The value is cached once per
    /// reactor iteration, so the call is cheap.
    fn now(&self) -> Instant;

    /// Sleeps for at least `duration`.
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()>;

    /// Spawns a task on this core. The task runs until it completes or the core shuts down.
    fn spawn(&self, task: impl Future<Output = ()> + 'static);

    /// Like [`Self::spawn`], but may create the future directly in the task's memory, which saves copying a large one.
    fn spawn_with<F: Future<Output = ()> + 'static>(&self, create: impl FnOnce() -> F) {
        self.spawn(create());
    }

    /// Like [`Self::spawn_with`], but runs the task up to its first wait before returning. Tasks that are spawned this
    /// way therefore start in order.
    fn spawn_now<F: Future<Output = ()> + 'static>(&self, create: impl FnOnce() -> F) {
        let mut task = Box::pin(create());
        // The task replaces the waker when it is polled again.
        if task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
            self.spawn(task);
        }
    }

    /// Yields to other ready tasks. Long-running work calls this periodically.
    fn yield_now(&self) -> impl Future<Output = ()>;

    /// Waits until this core has run its ready tasks and the calls from other cores, without waiting for I/O. Use it
    /// to let a batch fill before submitting it. A saturated core resumes the caller earlier.
    fn drained(&self) -> impl Future<Output = ()> {
        self.yield_now()
    }

    /// Returns 64 random bits.
    fn random(&self) -> u64;

    /// Allocates a pooled buffer of `blocks` blocks (at most [`World::MAX_BUFFER_BLOCKS`]), waiting until one is free.
    /// The contents are unspecified.
    fn buffer(&self, blocks: usize) -> impl Future<Output = Self::Buffer>;

    /// Allocates a buffer without waiting. Use this for I/O that holders of pooled buffers depend on (journal blocks,
    /// tables, checksum pages), where waiting could deadlock. The caller must bound its own usage.
    fn spare_buffer(&self, blocks: usize) -> Self::Buffer;

    /// Maximum buffer size in blocks; at least 32.
    const MAX_BUFFER_BLOCKS: usize;

    /// Starts loading `value` into the CPU cache. Only a hint.
    #[inline]
    fn prefetch<T>(_value: &T) {}

    /// Returns whether changes with this sequence number are sampled for tracing.
    #[inline(always)]
    fn is_traced(&self, _sequence: u64) -> bool {
        false
    }

    /// Records a completed step of a traced change.
    fn record_step(&self, _step: trace::Step) {}

    /// Returns whether `bug` is injected. Only the simulator overrides this; elsewhere it is the constant `false` and
    /// the faulty branch is compiled out.
    #[inline(always)]
    fn bug(&self, _bug: Bug) -> bool {
        false
    }
}
