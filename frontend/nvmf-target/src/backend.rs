//! The asynchronous storage interface behind a namespace, with one handle per core.
//!
//! Backends use byte offsets, not LBAs. The target validates every range against the namespace's size and LBA format
//! first. Calls on one core may run concurrently; any required ordering is up to the backend.

use std::future::Future;
use std::ops::Deref;
use std::sync::Arc;

use ashlar_nvme::Status;
use ashlar_nvme::reservation::{Change, Issuer, Reservations};
use ashlar_reactor::net::ReceivedBuf;
use ashlar_reactor::{CoreId, IoBuf};

pub use crate::cancel::CancelToken;

/// A non-empty, LBA-aligned byte range within a namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ByteRange {
    /// First byte.
    pub offset: u64,
    /// Number of bytes. Reads and writes have at most [`crate::limits::SLICE_BYTES`].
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
    /// The write is durable (FUA, or the volatile write cache is disabled; NVME N16).
    Durable,
}

/// The way in which a range is cleared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Clear {
    /// The range reads as zeroes, and its space is freed if the backend supports that.
    Deallocate,
    /// The range reads as zeroes and stays allocated, if the backend makes that distinction.
    Zero,
    /// A Dataset Management hint. [`BackendInfo::deallocated`] describes the result of later reads.
    Discard,
}

/// Read behavior of deallocated blocks (DLFEAT).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Deallocated {
    /// Reads are guaranteed to return zeroes.
    Zeroes,
    /// Reads may return any data.
    Unspecified,
}

/// How much of a backend is backed by storage (NVME N28).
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
    /// Smallest unit of access in bytes: 512 or 4096. The namespace's LBA is at least this.
    pub access_bytes: u32,
    /// Whether acknowledged but unflushed writes can be lost on power failure (VWC).
    pub volatile_cache: bool,
    /// Read behavior of discarded blocks.
    pub deallocated: Deallocated,
}

/// Error returned by a backend operation.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackendError {
    /// The data is lost or fails its checksum, and no intact replica exists.
    #[error("unrecovered read error at byte {offset}")]
    Unrecovered {
        /// Offset of the first affected byte.
        offset: u64,
    },
    /// The device failed a write.
    #[error("write failed: {0}")]
    WriteFault(#[source] std::io::Error),
    /// The device failed a read.
    #[error("read failed: {0}")]
    ReadFault(#[source] std::io::Error),
    /// No space is left for new data.
    #[error("no space left")]
    CapacityExceeded,
    /// This node no longer serves the volume; the host must use another path.
    #[error("this path no longer serves the volume")]
    PathLost,
    /// The backend is starting, moving or overloaded; the host should retry.
    #[error("backend is not ready")]
    NotReady,
    /// The command's queue closed or its controller ended before the operation started.
    #[error("command was canceled")]
    Canceled,
}

impl CancelToken {
    /// Fails with [`BackendError::Canceled`] if the token has been canceled.
    #[inline]
    pub fn check(&self) -> Result<(), BackendError> {
        if self.is_canceled() { Err(BackendError::Canceled) } else { Ok(()) }
    }
}

impl BackendError {
    /// Returns the NVMe status to report to the host (NVME N12).
    pub fn status(&self) -> Status {
        match self {
            BackendError::Unrecovered { .. } | BackendError::ReadFault(_) => Status::UNRECOVERED_READ,
            BackendError::WriteFault(_) => Status::UNRECOVERED_WRITE,
            BackendError::CapacityExceeded => Status::CAPACITY_EXCEEDED,
            BackendError::PathLost => Status::INTERNAL_PATH_ERROR,
            BackendError::NotReady => Status::NAMESPACE_NOT_READY,
            BackendError::Canceled => Status::ABORTED_SQ_DELETION,
        }
    }
}

/// Data returned by a read.
pub enum ReadData {
    /// The bytes, in a buffer of exactly the range's length.
    Buffer(IoBuf),
    /// The whole range reads as zeroes, so no buffer is needed.
    Zeroes,
}

/// Payload of a write.
#[derive(Debug)]
pub enum WriteData {
    /// Unaligned bytes in a shared receive buffer. Receive buffers are scarce, so consume the bytes during the call or
    /// copy them with [`WriteData::into_buffer`].
    Received(ReceivedBuf),
    /// An aligned buffer of exactly the range's length.
    Buffer(IoBuf),
}

impl Deref for WriteData {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            WriteData::Received(slice) => slice,
            WriteData::Buffer(buffer) => buffer,
        }
    }
}

impl WriteData {
    /// Returns the payload in an aligned buffer, copying it if necessary.
    #[inline]
    pub fn into_buffer(self) -> IoBuf {
        match self {
            WriteData::Buffer(buffer) => buffer,
            WriteData::Received(slice) => {
                let mut buffer = IoBuf::allocate(slice.len());
                buffer.copy_from_slice(&slice);
                buffer
            }
        }
    }
}

/// Per-core handle to a namespace's storage.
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
        data: WriteData,
        durability: Durability,
        cancel: &CancelToken,
    ) -> impl Future<Output = Result<(), BackendError>>;

    /// Makes all previously acknowledged writes durable, including those from other cores. After a failed flush, no
    /// later flush covering the same writes may succeed (NVME N16).
    fn flush(&self) -> impl Future<Output = Result<(), BackendError>>;

    /// Clears a range of any length, yielding to other tasks periodically if it is long (NVME N10).
    fn clear(
        &self,
        range: ByteRange,
        mode: Clear,
        durability: Durability,
        cancel: &CancelToken,
    ) -> impl Future<Output = Result<(), BackendError>>;

    /// Returns the reservations that are in effect.
    fn reservations(&self) -> impl Future<Output = Result<Arc<Reservations>, Status>> {
        async { Err(Status::INVALID_OPCODE) }
    }

    /// Changes the reservations on behalf of `host`. Succeeds only once the new state is durable and
    /// [`crate::Target::enforce_reservations`] has returned for it (NVME N26).
    fn change_reservations(
        &self,
        _host: Issuer,
        _change: Change,
    ) -> impl Future<Output = Result<(), Status>> {
        async { Err(Status::INVALID_OPCODE) }
    }
}

/// Opens a namespace's storage on each core.
pub trait OpenBackend: Send + Sync + 'static {
    /// The per-core handle type.
    type Backend: Backend;

    /// Returns the backend's constant properties, which are the same on all cores.
    fn info(&self) -> BackendInfo;

    /// Returns the name that hosts see in Identify Namespace (NVME N28).
    fn name(&self) -> Option<&str> {
        None
    }

    /// Opens the handle for `core`. Must be called on that core.
    fn open(&self, core: CoreId) -> impl Future<Output = Result<Self::Backend, BackendError>>;
}
