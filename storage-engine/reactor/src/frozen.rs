//! Immutable, reference-counted buffers that can be written to several disks at once, from any core.
//!
//! The arena holds a reference count for each buffer, so freezing, cloning and slicing do not allocate. Dropping the
//! last reference, on any core, releases the buffer.

use std::fmt;
use std::mem::ManuallyDrop;
use std::ops::{Deref, Range};
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicU32, Ordering, fence};

use crate::buffer::IoBuf;

/// Maximum reference count. Prevents leaked clones from overflowing the count and freeing a buffer that is in use.
const REF_COUNT_MAX: u32 = u32::MAX / 2;

/// A buffer that can be the source of an asynchronous write.
///
/// # Safety
/// The bytes must stay valid, unchanged and at the same address for the value's lifetime, even if it is moved.
pub(crate) unsafe trait StableBytes: 'static {
    /// Returns the address and length of the bytes.
    fn stable_bytes(&self) -> (*const u8, u32);

    /// Returns the index of the registered region containing the bytes, for fixed writes on the current core.
    fn registered_region(&self) -> Option<u16>;
}

// SAFETY: a buffer owns its memory until it is dropped. Modifying it requires a mutable reference, which the owning
// operation does not expose.
unsafe impl StableBytes for IoBuf {
    fn stable_bytes(&self) -> (*const u8, u32) {
        (self.pointer().cast_const(), self.len() as u32)
    }

    fn registered_region(&self) -> Option<u16> {
        self.fixed_index()
    }
}

/// An immutable, reference-counted slice of a buffer.
pub struct FrozenBuf {
    /// Dropped with the last reference.
    buffer: ManuallyDrop<IoBuf>,
    ref_count: NonNull<AtomicU32>,
    /// Offset of the slice within the buffer.
    start: u32,
    len: u32,
}

// SAFETY: the bytes are read-only while shared, the count is atomic, and the last reference has exclusive ownership of
// an `IoBuf`, which is `Send`.
unsafe impl Send for FrozenBuf {}
// SAFETY: as above.
unsafe impl Sync for FrozenBuf {}

// SAFETY: this reference keeps the buffer alive, and no mutable access is possible.
unsafe impl StableBytes for FrozenBuf {
    #[inline]
    fn stable_bytes(&self) -> (*const u8, u32) {
        (self.buffer.pointer().wrapping_add(self.start as usize).cast_const(), self.len)
    }

    #[inline]
    fn registered_region(&self) -> Option<u16> {
        self.buffer.fixed_index()
    }
}

impl IoBuf {
    /// Makes the buffer immutable and shareable. Only heap buffers need an allocation, for the reference count.
    #[inline]
    pub fn freeze(self) -> FrozenBuf {
        let ref_count =
            self.ref_count().unwrap_or_else(|| NonNull::from(Box::leak(Box::new(AtomicU32::new(0)))));
        // SAFETY: the count lives as long as the buffer.
        unsafe { ref_count.as_ref() }.store(1, Ordering::Relaxed);
        let len = self.len() as u32;
        FrozenBuf { buffer: ManuallyDrop::new(self), ref_count, start: 0, len }
    }
}

impl FrozenBuf {
    /// Returns a new reference to a byte range of this buffer.
    ///
    /// # Panics
    /// If the range is out of bounds.
    pub fn subrange(&self, subrange: Range<usize>) -> FrozenBuf {
        assert!(
            subrange.start <= subrange.end && subrange.end <= self.len(),
            "range {subrange:?} is out of bounds for a buffer of {} bytes",
            self.len()
        );
        let mut clone = self.clone();
        clone.start += subrange.start as u32;
        clone.len = subrange.len() as u32;
        clone
    }

    /// Frees the buffer and its reference count.
    ///
    /// # Safety
    /// `self` must be the last reference, and must not be used again.
    #[inline(never)]
    unsafe fn release(&mut self) {
        // Order all reads through other references before the buffer is reused.
        fence(Ordering::Acquire);
        if self.buffer.is_on_heap() {
            // SAFETY: `freeze` created the pointer from a box, and no other reference exists.
            drop(unsafe { Box::from_raw(self.ref_count.as_ptr()) });
        }
        // SAFETY: by this function's contract.
        unsafe { ManuallyDrop::drop(&mut self.buffer) };
    }

    #[inline]
    fn count(&self) -> &AtomicU32 {
        // SAFETY: the count lives as long as the buffer, which `self` keeps alive.
        unsafe { self.ref_count.as_ref() }
    }
}

impl Clone for FrozenBuf {
    #[inline(always)]
    fn clone(&self) -> Self {
        let before = self.count().fetch_add(1, Ordering::Relaxed);
        assert!(before < REF_COUNT_MAX, "too many references to a buffer: they are being leaked");
        // SAFETY: this duplicates the `IoBuf`, but all references only read it and only the last one drops it.
        let buffer = unsafe { ptr::read(&raw const self.buffer) };
        Self { buffer, ref_count: self.ref_count, start: self.start, len: self.len }
    }
}

impl Drop for FrozenBuf {
    #[inline]
    fn drop(&mut self) {
        // The only reference cannot be cloned concurrently, so it needs no atomic decrement.
        if self.count().load(Ordering::Relaxed) == 1 || self.count().fetch_sub(1, Ordering::Release) == 1 {
            // SAFETY: this was the last reference, and it is being dropped.
            unsafe { self.release() };
        }
    }
}

impl Deref for FrozenBuf {
    type Target = [u8];

    #[inline(always)]
    fn deref(&self) -> &[u8] {
        let (address, len) = self.stable_bytes();
        // SAFETY: `freeze` starts with the whole buffer, which is initialized, and slicing only shrinks the range.
        unsafe { std::slice::from_raw_parts(address, len as usize) }
    }
}

impl fmt::Debug for FrozenBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrozenBuf")
            .field("start", &self.start)
            .field("len", &self.len)
            .field("buffer", &*self.buffer)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_share_memory_and_reference_count() {
        let mut buffer = IoBuf::heap(3 * 4096);
        for (number, block) in buffer.chunks_mut(4096).enumerate() {
            block.fill(number as u8);
        }
        let whole = buffer.freeze();
        let tail = whole.subrange(4096..3 * 4096);
        let last = tail.subrange(4096..8192);
        let address = whole.as_ptr();
        drop(whole);
        assert_eq!(tail.as_ptr(), address.wrapping_add(4096));
        drop(tail);
        assert_eq!(last.len(), 4096);
        assert_eq!(last[0], 2);
        assert_eq!(last.count().load(Ordering::Relaxed), 1);
    }

    #[test]
    fn out_of_bounds_slice_panics() {
        let frozen = IoBuf::heap(4096).freeze();
        let outside = std::panic::catch_unwind(|| frozen.subrange(0..4097));
        assert!(outside.is_err());
    }

    #[test]
    fn clones_can_be_read_from_many_threads() {
        let mut buffer = IoBuf::heap(4096);
        buffer.fill(7);
        let frozen = buffer.freeze();
        let readers: Vec<_> = (0..4)
            .map(|_| {
                let shared = frozen.clone();
                std::thread::spawn(move || {
                    (0..1000).all(|_| {
                        let clone = shared.clone();
                        clone.iter().all(|&byte| byte == 7)
                    })
                })
            })
            .collect();
        for reader in readers {
            assert!(reader.join().expect("join reader"));
        }
        assert_eq!(frozen.count().load(Ordering::Relaxed), 1);
    }
}
