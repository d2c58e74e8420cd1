//! Disk I/O buffers. A buffer is filled by a single owner, then frozen and shared.

use std::fmt::Debug;
use std::ops::{Deref, DerefMut, Range};

/// Block size in bytes: the engine's unit of I/O (design §2).
pub const BLOCK_BYTES: usize = 4096;

/// Aligned, exclusively owned I/O memory. The length is a multiple of the block size.
pub trait Buffer: DerefMut<Target = [u8]> + Debug + Send + 'static {
    /// Immutable, shareable form of the buffer.
    type Data: Data;

    /// Makes the buffer immutable so that it can be written to several disks concurrently.
    fn freeze(self) -> Self::Data;
}

/// Immutable data that can be written to several disks concurrently, including from other cores. Clones share the
/// underlying memory.
pub trait Data: Deref<Target = [u8]> + Clone + Debug + Send + 'static {
    /// Returns a view of the given byte range.
    ///
    /// # Panics
    /// If `range` is out of bounds or not block-aligned.
    fn slice(&self, range: Range<usize>) -> Self;
}
