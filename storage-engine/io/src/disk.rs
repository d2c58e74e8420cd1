//! Block device abstraction: an array of 4 KiB blocks.

use std::fmt;
use std::fmt::Debug;
use std::future::Future;
use std::ops::Range;

use crate::Buffer;
use crate::sync::FifoMutex;

/// Power-fail atomicity of 4 KiB writes (PROTOCOL S2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tearing {
    /// An aligned block is written completely or not at all.
    Atomic,
    /// A block may be partially written, or nothing proves otherwise.
    Torn,
}

/// Size and capabilities of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskGeometry {
    /// Size in blocks, rounded down.
    pub blocks: u64,
    /// Whether completed but unflushed writes can be lost on power failure (PROTOCOL S6). If not, that stays so when
    /// the drive's cache is turned on (S30).
    pub volatile_cache: bool,
    /// Whether [`Disk::write_fua`] is cheaper than a write and a flush.
    pub fua: bool,
    /// Power-fail atomicity of block writes.
    pub tearing: Tearing,
    pub discard: bool,
    /// Whether space may be allocated on first write from shared backing storage; see [`Disk::reserve`].
    pub sparse: bool,
}

/// The kernel's current view of the properties of a disk that can change while it is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskState {
    /// Size in blocks, rounded down. A device that was unplugged has none.
    pub blocks: u64,
    /// Whether a volatile write cache is turned on.
    pub volatile_cache: bool,
    pub is_read_only: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskOperation {
    Read,
    Write,
    /// A flush of the volatile cache.
    Flush,
    Discard,
}

impl DiskOperation {
    /// Returns the lowercase name used in errors and metric labels.
    pub const fn name(self) -> &'static str {
        match self {
            DiskOperation::Read => "read",
            DiskOperation::Write => "write",
            DiskOperation::Flush => "flush",
            DiskOperation::Discard => "discard",
        }
    }
}

impl fmt::Display for DiskOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// What an error says about the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskErrorKind {
    /// The storage behind a thin disk is full, so the blocks themselves are not at fault.
    NoSpace,
    Other,
}

/// A failed disk operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{operation} at block {block} failed: {cause}")]
pub struct DiskError {
    /// The operation that failed.
    pub operation: DiskOperation,
    /// First block of the operation.
    pub block: u64,
    pub kind: DiskErrorKind,
    /// Error reported by the device or the operating system.
    pub cause: String,
}

/// The backing storage of a sparse disk is out of space.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DiskFull(pub String);

/// Handle to a disk opened on one core. Clones refer to the same disk.
///
/// Concurrent operations are unordered. Dropping a future detaches its operation: it may or may not take effect, and
/// its buffer stays alive until the operation finishes.
///
/// Adjacent reads, or adjacent writes, that are in flight together may be merged into one request. A bad block then
/// fails all of them.
pub trait Disk: Clone + Debug + 'static {
    /// Buffer type for reads.
    type Buffer: Buffer;

    /// Returns the size and capabilities at the time of opening. If the disk is enlarged, I/O can reach the new blocks
    /// once they have been reported in a [`DiskState`].
    fn geometry(&self) -> DiskGeometry;

    /// Reads into `buffer`, starting at `block`. The buffer is always returned; after an error its contents are
    /// unspecified.
    fn read(
        &self,
        block: u64,
        buffer: Self::Buffer,
    ) -> impl Future<Output = (Result<(), DiskError>, Self::Buffer)>;

    /// Writes `data`, starting at `block`. After an error each block is old, new or, without atomic writes, torn.
    fn write(
        &self,
        block: u64,
        data: <Self::Buffer as Buffer>::Data,
    ) -> impl Future<Output = Result<(), DiskError>>;

    /// Writes with Force Unit Access: `data` is durable on completion, and other writes need not be.
    fn write_fua(
        &self,
        block: u64,
        data: <Self::Buffer as Buffer>::Data,
    ) -> impl Future<Output = Result<(), DiskError>> {
        async move {
            self.write(block, data).await?;
            self.flush().await
        }
    }

    /// Makes every write that completed before this was called durable.
    fn flush(&self) -> impl Future<Output = Result<(), DiskError>>;

    /// Preallocates `blocks` on a sparse disk so that writing them cannot run out of space. Contents are unchanged.
    /// Does nothing on other disks.
    fn reserve(&self, blocks: Range<u64>) -> impl Future<Output = Result<(), DiskFull>>;

    /// Discards `blocks`, leaving their contents unspecified. This is a hint: a disk without discard support returns
    /// success.
    fn discard(&self, blocks: Range<u64>) -> impl Future<Output = Result<(), DiskError>>;

    /// Returns the lock that keeps the retries through this handle and its clones from being merged with each other
    /// (PROTOCOL S36). A disk that never merges requests has none.
    fn retry_lock(&self) -> Option<&FifoMutex> {
        None
    }
}
