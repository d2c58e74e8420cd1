//! io_uring provided buffers, shared by all connections of a core. The kernel picks a buffer only when data arrives, so
//! idle connections hold no memory.
//!
//! The kernel consumes buffers in FIFO order. Offering all of them would cycle through the whole pool and miss the CPU
//! cache on every receive, so only the few most recently used are offered. That number doubles whenever the kernel runs
//! out.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::io;
use std::ops::{Deref, Range};
use std::ptr::NonNull;
use std::rc::Rc;
use std::slice;
use std::sync::atomic::{AtomicU16, Ordering};

use ashlar_io::sync::Notify;
use io_uring::{IoUring, cqueue, types::BufRingEntry};

use crate::limits::{PROVIDED_BUFFER_BYTES, PROVIDED_BUFFERS};
use crate::op_table::Completion;
use crate::sys;

/// Initial number of buffers offered. A single busy connection then alternates between two.
const OFFERED_MIN: u16 = 1;

/// ID of the ring's only buffer group.
pub(crate) const BUFFER_GROUP: u16 = 0;

/// The core's provided buffers.
#[derive(Clone)]
pub(crate) struct ProvidedBuffers(Rc<BufferRing>);

struct BufferRing {
    entries: NonNull<BufRingEntry>,
    memory: NonNull<u8>,
    tail: Cell<u16>,
    /// Free buffers that are not offered to the kernel, most recently used last.
    spare: RefCell<Vec<u16>>,
    /// Number of [`ReceivedBuf`]s that refer to each buffer.
    references: Box<[Cell<usize>]>,
    /// Offered to the kernel and not seen in a completion yet.
    offered: Cell<u16>,
    /// Number of buffers to keep offered.
    offer_limit: Cell<u16>,
    releases: Cell<u64>,
    released: Notify,
}

fn entries_bytes() -> usize {
    PROVIDED_BUFFERS as usize * size_of::<BufRingEntry>()
}

impl ProvidedBuffers {
    pub(crate) fn register(ring: &IoUring) -> io::Result<Self> {
        let entries = sys::map_memory(entries_bytes())?.cast::<BufRingEntry>();
        let memory = sys::map_huge_pages(PROVIDED_BUFFERS as usize * PROVIDED_BUFFER_BYTES)?;
        let shared = BufferRing {
            entries,
            memory,
            tail: Cell::new(0),
            spare: RefCell::new((0..PROVIDED_BUFFERS).rev().collect()),
            references: (0..PROVIDED_BUFFERS).map(|_| Cell::new(0)).collect(),
            offered: Cell::new(0),
            offer_limit: Cell::new(OFFERED_MIN),
            releases: Cell::new(0),
            released: Notify::new(),
        };
        let provided = ProvidedBuffers(Rc::new(shared));
        let address = entries.as_ptr() as u64;
        // SAFETY: the entries are page-aligned, zeroed, and stay mapped until after the ring is closed
        // (`Core` drops its ring first, and a `ReceivedBuf` cannot outlive the core's tasks).
        unsafe {
            ring.submitter().register_buf_ring_with_flags(address, PROVIDED_BUFFERS, BUFFER_GROUP, 0)?;
        }
        provided.0.refill();
        Ok(provided)
    }

    /// Takes ownership of the buffer selected in a completion.
    pub(crate) fn received(&self, completion: Completion) -> Option<ReceivedBuf> {
        let index = cqueue::buffer_select(completion.flags)?;
        self.0.offered.set(self.0.offered.get().saturating_sub(1));
        self.0.refill();
        // A failed receive has no data.
        let len = usize::try_from(completion.result).unwrap_or(0).min(PROVIDED_BUFFER_BYTES);
        self.0.references.get(usize::from(index))?.set(1);
        Some(ReceivedBuf { shared: Rc::clone(&self.0), index, start: 0, len })
    }

    /// Returns the total number of buffer releases so far.
    pub(crate) fn releases(&self) -> u64 {
        self.0.releases.get()
    }

    /// Handles `ENOBUFS` by offering more buffers or, if all are in use, waiting for a release. `releases` is the count
    /// from before the receive was submitted, so that a release in between is not missed.
    pub(crate) async fn wait(&self, releases: u64) {
        let shared = &self.0;
        if !shared.spare.borrow().is_empty() {
            shared.offer_limit.set(shared.offer_limit.get().saturating_mul(2).min(PROVIDED_BUFFERS));
            shared.refill();
        } else if self.releases() == releases {
            shared.released.notified().await;
        }
    }
}

impl BufferRing {
    fn address(&self, index: u16) -> NonNull<u8> {
        // SAFETY: `index` is below the number of buffers, so this is within the mapping.
        unsafe { self.memory.add(index as usize * PROVIDED_BUFFER_BYTES) }
    }

    fn release(&self, index: u16) {
        self.spare.borrow_mut().push(index);
        self.refill();
        self.releases.set(self.releases.get() + 1);
        self.released.notify_all();
    }

    fn refill(&self) {
        while self.offered.get() < self.offer_limit.get() {
            let Some(index) = self.spare.borrow_mut().pop() else { return };
            self.offer(index);
        }
    }

    fn offer(&self, index: u16) {
        let tail = self.tail.get();
        let slot = (tail % PROVIDED_BUFFERS) as usize;
        // SAFETY: `slot` is within the ring, and we own the entries from the tail onward. The tail overlays an unused
        // field of the first entry, is aligned, and is only read by the kernel, with acquire ordering.
        unsafe {
            let entry = self.entries.add(slot).as_mut();
            entry.set_addr(self.address(index).as_ptr() as u64);
            entry.set_len(PROVIDED_BUFFER_BYTES as u32);
            entry.set_bid(index);
            let shared_tail = BufRingEntry::tail(self.entries.as_ptr()).cast::<AtomicU16>();
            (*shared_tail).store(tail.wrapping_add(1), Ordering::Release);
        }
        self.tail.set(tail.wrapping_add(1));
        self.offered.set(self.offered.get() + 1);
    }
}

impl Drop for BufferRing {
    fn drop(&mut self) {
        // SAFETY: these are the two mappings created in `register`, and the ring that used them is closed.
        unsafe {
            sys::unmap_memory(self.entries.cast(), entries_bytes());
            sys::unmap_memory(self.memory, PROVIDED_BUFFERS as usize * PROVIDED_BUFFER_BYTES);
        }
    }
}

/// Received bytes in a provided buffer. Drop it promptly: a core has only [`PROVIDED_BUFFERS`] buffers.
pub struct ReceivedBuf {
    shared: Rc<BufferRing>,
    index: u16,
    start: usize,
    len: usize,
}

impl ReceivedBuf {
    /// Returns another reference to `range` of these bytes, or `None` if it is out of bounds.
    #[inline]
    pub fn slice(&self, range: Range<usize>) -> Option<Self> {
        let start = range.start;
        let len = self.get(range)?.len();
        self.references().update(|count| count + 1);
        Some(Self { shared: Rc::clone(&self.shared), index: self.index, start: self.start + start, len })
    }

    /// Keeps at most the first `len` bytes.
    #[inline]
    pub fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }

    /// Inserts `prefix` before these bytes and returns both for modification. Returns `None` if they do not fit or the
    /// buffer has another reference.
    pub(crate) fn prepend(&mut self, prefix: &[u8]) -> Option<&mut [u8]> {
        let len = prefix.len() + self.len;
        if self.references().get() != 1 || self.start + len > PROVIDED_BUFFER_BYTES {
            return None;
        }
        // SAFETY: the range is within the buffer, whose memory is initialized. The buffer is not offered to the kernel,
        // and its only reference is borrowed mutably for as long as the slice lives.
        let bytes = unsafe {
            slice::from_raw_parts_mut(self.shared.address(self.index).as_ptr().add(self.start), len)
        };
        if !prefix.is_empty() {
            bytes.copy_within(..self.len, prefix.len());
            bytes[..prefix.len()].copy_from_slice(prefix);
        }
        self.len = len;
        Some(bytes)
    }

    #[inline]
    fn references(&self) -> &Cell<usize> {
        &self.shared.references[usize::from(self.index)]
    }
}

impl Deref for ReceivedBuf {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        // SAFETY: the buffer is not offered to the kernel while it has references, and `start + len` is within it.
        unsafe { slice::from_raw_parts(self.shared.address(self.index).as_ptr().add(self.start), self.len) }
    }
}

impl fmt::Debug for ReceivedBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReceivedBuf").field("len", &self.len).finish_non_exhaustive()
    }
}

impl Drop for ReceivedBuf {
    #[inline]
    fn drop(&mut self) {
        self.references().update(|count| count - 1);
        if self.references().get() == 0 {
            self.shared.release(self.index);
        }
    }
}
