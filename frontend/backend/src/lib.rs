//! The asynchronous block storage interface between a frontend and a volume, with one handle per data core. It is
//! independent of the frontend's command set and transport.
//!
//! Backends use byte offsets. The frontend validates every range against the backend's size and unit of access first.
//! Calls on one core may run concurrently; any required ordering is up to the backend.
//!
//! | module | contents |
//! |---|---|
//! | `cancel` | cancellation of commands that wait inside a backend |
//! | `data` | the payloads of reads and writes |
//! | `error` | failures of an operation |

mod cancel;
mod data;
mod error;

use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Deref;

use ashlar_reactor::CoreId;

pub use cancel::CancelToken;
pub use data::{ReadData, WriteData};
pub use error::BackendError;

/// A non-empty byte range within a backend, aligned to [`BackendInfo::access_bytes`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ByteRange {
    /// First byte.
    pub offset: u64,
    /// Number of bytes. Reads and writes have at most 128 KiB, the size of the largest I/O buffer.
    pub len: u64,
}

impl ByteRange {
    /// Returns the exclusive end offset.
    pub const fn end(self) -> u64 {
        self.offset + self.len
    }

    /// Returns whether the ranges share at least one byte.
    pub const fn overlaps(self, other: ByteRange) -> bool {
        self.offset < other.end() && other.offset < self.end()
    }
}

/// The condition under which a write is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The write is visible to later reads. It is durable after the next flush, or immediately if there is no volatile
    /// cache.
    Cached,
    /// The write is durable (force unit access, or the host has disabled the write cache).
    Durable,
}

/// The way in which a range is cleared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Clear {
    /// The range reads as zeroes, and its space is freed if the backend supports that.
    Deallocate,
    /// The range reads as zeroes and stays allocated, if the backend makes that distinction.
    Zero,
    /// The host no longer uses the range. It must read as zeroes afterwards, as with [`Self::Deallocate`].
    Discard,
}

/// How much of a backend is backed by storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Provisioning {
    /// The backend does not track allocation, so all of it counts as allocated.
    Full,
    /// Writes allocate space and deallocation frees it.
    Thin {
        /// Bytes allocated, or `None` if that is currently unknown. May exceed the size by less than one unit of
        /// allocation.
        allocated_bytes: Option<u64>,
    },
}

/// Backend properties that stay constant while the backend is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackendInfo {
    /// Size in bytes.
    pub bytes: u64,
    /// Smallest unit of access in bytes: 512 or 4096. The block size that hosts see is at least this.
    pub access_bytes: u32,
    /// Whether acknowledged but unflushed writes can be lost on power failure.
    pub volatile_cache: bool,
}

/// The origin of a host's command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sender {
    /// Identifies the host, and is the same on all its connections to all nodes.
    pub host: u128,
    /// Numbers the connection's controller within this process, from 1. Later controllers have higher numbers.
    pub controller: u64,
    /// Number of this controller's failed flushes that are known to have reached the host.
    pub failures_received: u32,
}

/// Per-core handle to block storage.
///
/// Any future may be dropped at any await point. As after a power loss, the operation then may or may not have taken
/// effect.
///
/// Writes and clears must check `cancel` before each modification, after the last wait in which a later command could
/// overtake them (PROTOCOL R9).
pub trait Backend: 'static {
    /// Charges a command with `bytes` of data to the backend's rate limits, unless it would have to wait.
    #[inline]
    fn try_admit(&self, _bytes: u64) -> bool {
        true
    }

    /// Charges a command with `bytes` of data to the backend's rate limits, and waits until it may start.
    fn admit(&self, _bytes: u64) -> impl Future<Output = ()> {
        async {}
    }

    /// Returns the current allocation of the whole backend, including other cores.
    fn provisioning(&self) -> Provisioning {
        Provisioning::Full
    }

    /// Returns the cores that execute the backend's requests, wherever they are submitted, with weights in proportion
    /// to their shares. A request costs less on such a core. Empty if all cores are equally good.
    fn core_weights(&self) -> BTreeMap<CoreId, usize> {
        BTreeMap::new()
    }

    /// Reads a range. `cancel` identifies the queue and need not be checked.
    fn read(
        &self,
        range: ByteRange,
        cancel: &CancelToken,
    ) -> impl Future<Output = Result<ReadData, BackendError>>;

    /// Writes `data`, which has the range's length.
    fn write(
        &self,
        range: ByteRange,
        data: WriteData<impl Deref<Target = [u8]>>,
        durability: Durability,
        cancel: &CancelToken,
    ) -> impl Future<Output = Result<(), BackendError>>;

    /// Makes all previously acknowledged writes durable, including those from other cores.
    fn flush(&self) -> impl Future<Output = Result<(), BackendError>>;

    /// Like [`Self::flush`], for a host's explicit request. Must also fail if acknowledged writes may have been lost,
    /// and that host has not been told yet.
    fn flush_for(&self, _sender: Sender) -> impl Future<Output = Result<(), BackendError>> {
        self.flush()
    }

    /// Notes that a host has no state from before `sender` connected, so that no earlier loss of writes concerns it.
    fn record_reboot(&self, _sender: Sender) -> impl Future<Output = Result<(), BackendError>> {
        async { Ok(()) }
    }

    /// Returns whether [`Sender::host`] could be told of a loss of writes. Otherwise its writes must be durable.
    #[inline]
    fn may_cache_writes_of(&self, _host: u128) -> bool {
        true
    }

    /// Clears a range of any length, yielding to other tasks periodically if it is long.
    fn clear(
        &self,
        range: ByteRange,
        mode: Clear,
        durability: Durability,
        cancel: &CancelToken,
    ) -> impl Future<Output = Result<(), BackendError>>;
}
