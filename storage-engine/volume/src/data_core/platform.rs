//! The environment of one data core.

use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::latency::Histogram;
use ashlar_io::{Buffer, CoreId, Dial, DiskOperation, World};
use ashlar_replication::remote::{Identity, Session};
use ashlar_store::lane::{Lane, LaneConfig, LaneLocation, OpenError, SlabMap};
use futures_util::future::LocalBoxFuture;

use super::request::ShardRequest;
use crate::core_allocator::ConnectionKey;

/// A data core of another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CoreAddress {
    /// The node's cluster address.
    pub address: SocketAddr,
    pub core: CoreId,
}

/// A reading of one thread's CPU clock.
#[derive(Debug, Clone, Copy, Default)]
pub struct ThreadTime {
    /// The kernel's ID of the thread.
    pub thread: i32,
    pub cpu_time: Duration,
}

impl ThreadTime {
    /// Returns the CPU time used since `earlier`, or `None` if that is a reading of another thread.
    pub(super) fn since(self, earlier: Self) -> Option<Duration> {
        (self.thread == earlier.thread).then(|| self.cpu_time.saturating_sub(earlier.cpu_time))
    }
}

/// Latency and errors of one type of disk operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OperationCounts {
    pub operation: DiskOperation,
    /// Latency of completed operations.
    pub latency: Histogram,
    /// Bytes read or written.
    pub bytes: u64,
    /// Number of failed operations.
    pub failed: u64,
}

/// A part of the latency of a host request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestStage {
    /// The round trip to the core that owns the shard.
    CrossCore,
    /// The time on that core.
    Replication,
}

/// The I/O buffer type of a data core.
pub type BufferOf<C> = <<C as CorePlatform>::World as World>::Buffer;

/// The [`ShardRequest`] type of a platform.
pub type RequestOf<C> = ShardRequest<DataOf<C>>;

/// The contents of a buffer that can no longer change.
pub(super) type DataOf<C> = <BufferOf<C> as Buffer>::Data;

/// The disk type of a data core.
pub type DiskOf<C> = <<C as CorePlatform>::World as World>::Disk;

/// Services that a data core needs in addition to its [`World`].
pub trait CorePlatform: Sized + 'static {
    /// Clock, tasks and buffers of this core.
    type World: World;
    /// An exclusively locked device. The lock is held until all clones, and all disks opened from them, are dropped.
    type Device: Clone + Debug + Send + 'static;
    /// Opens connections to another node.
    type Dialer: Dial<Buffer = BufferOf<Self>>;
    /// Cancels a host request whose controller has ended (PROTOCOL R9).
    type CancelToken: Clone + Send + 'static;

    /// Maximum number of operations in a latency probe. Enough to use up the burst allowance of a throttled device.
    const PROBE_OPERATIONS: u32 = 256;

    /// Returns whether a request must no longer start.
    fn is_canceled(token: &Self::CancelToken) -> bool;

    /// Identifies the host queue of a request, uniquely within the process (PROTOCOL Q1).
    fn queue_id(token: &Self::CancelToken) -> u64;

    /// Records the latency of one piece of a host request, if the platform collects it.
    fn record_latency(_stage: RequestStage, _request: &RequestOf<Self>, _bytes: usize, _elapsed: Duration) {}

    fn world(&self) -> &Self::World;

    /// Returns the number of data cores of the node.
    fn core_count(&self) -> u16;

    /// Opens a device for I/O on this core.
    ///
    /// # Errors
    /// Fails if the process has no resources for another handle.
    fn open_disk(&self, device: &Self::Device) -> io::Result<DiskOf<Self>>;

    /// Returns a dialer for the node at `address`, which selects the receiving core by `key`.
    fn dialer(&self, address: SocketAddr, key: ConnectionKey) -> Self::Dialer;

    /// Calls [`Session::new`]. A platform repeats this to have the session's tasks compiled in its own crate.
    fn start_session(
        &self,
        dialer: Self::Dialer,
        identity: Identity,
        core: CoreId,
    ) -> Rc<Session<Self::World, Self::Dialer>> {
        Session::new(self.world().clone(), dialer, identity, core)
    }

    /// Calls [`Lane::open`]. A platform repeats this to have the lane's tasks compiled in its own crate.
    fn open_lane(
        &self,
        disk: DiskOf<Self>,
        location: LaneLocation,
        slabs: Arc<SlabMap>,
        config: LaneConfig,
    ) -> LocalBoxFuture<'static, Result<Lane<Self::World>, OpenError>> {
        Box::pin(Lane::open(self.world().clone(), disk, location, slabs, config))
    }

    /// Returns the CPU time of the thread that runs this core now, if the platform measures it.
    fn thread_time(&self) -> ThreadTime {
        ThreadTime::default()
    }

    /// Returns a disk's I/O statistics, if the platform collects them.
    fn disk_counts(&self, _disk: &DiskOf<Self>) -> Vec<OperationCounts> {
        Vec::new()
    }
}
