//! io_uring provided buffers, shared by all connections of a thread. The kernel picks a buffer only when data arrives,
//! so idle connections hold no memory.
//!
//! The kernel consumes buffers in FIFO order. Offering all of them would cycle through the whole pool and miss the CPU
//! cache on every receive, so only the few most recently used are offered. That number doubles whenever the kernel runs
//! out.
//!
//! A buffer belongs to the ring that received into it. A core that has moved may still have some, so a buffer's ID
//! names its thread too, and its release can be a request to that thread.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::future::poll_fn;
use std::io;
use std::ops::{Deref, Range};
use std::ptr::NonNull;
use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use io_uring::{IoUring, cqueue, types::BufRingEntry};

use crate::context::with_ring;
use crate::limits::{CORES_MAX, PROVIDED_BUFFER_BYTES, PROVIDED_BUFFERS};
use crate::op_table::Completion;
use crate::sys;
use crate::thread::{RemoteThread, RingRequest};

/// Initial number of buffers offered. A single busy connection then alternates between two.
const OFFERED_MIN: u16 = 1;

/// ID of the ring's only buffer group.
pub(crate) const BUFFER_GROUP: u16 = 0;

const ENTRIES_BYTES: usize = PROVIDED_BUFFERS as usize * size_of::<BufRingEntry>();
const BUFFERS_BYTES: usize = PROVIDED_BUFFERS as usize * PROVIDED_BUFFER_BYTES;

const _: () = assert!(CORES_MAX * PROVIDED_BUFFERS as usize <= 1 << u16::BITS, "a buffer ID has 16 bits");

/// The memory of a thread's provided buffers. It outlives the thread's ring and all cores.
pub(crate) struct ReceiveMemory {
    entries: NonNull<BufRingEntry>,
    buffers: NonNull<u8>,
    /// Number of [`ReceivedBuf`]s that refer to each buffer. They all belong to one core, so loads and stores suffice.
    references: Box<[AtomicUsize]>,
}

// SAFETY: this owns its mappings. The entries are written only by the ring's thread, and each buffer is accessed only
// by the kernel or by the core that has received it.
unsafe impl Send for ReceiveMemory {}
// SAFETY: as above.
unsafe impl Sync for ReceiveMemory {}

impl ReceiveMemory {
    /// Pages are allocated when the thread first receives into them, and so on its NUMA node.
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self {
            entries: sys::map_memory(ENTRIES_BYTES)?.cast(),
            buffers: sys::map_huge_pages(BUFFERS_BYTES)?,
            references: (0..PROVIDED_BUFFERS).map(|_| AtomicUsize::new(0)).collect(),
        })
    }

    #[inline]
    fn address(&self, index: u16) -> NonNull<u8> {
        // SAFETY: `index` is below the number of buffers, so this is within the mapping.
        unsafe { self.buffers.add(index as usize * PROVIDED_BUFFER_BYTES) }
    }
}

impl Drop for ReceiveMemory {
    fn drop(&mut self) {
        // SAFETY: these are the two mappings created in `new`, and the ring that used them is closed.
        unsafe {
            sys::unmap_memory(self.entries.cast(), ENTRIES_BYTES);
            sys::unmap_memory(self.buffers, BUFFERS_BYTES);
        }
    }
}

/// Decides which of a thread's buffers the kernel may use.
pub(crate) struct ProvidedBuffers {
    thread: Arc<RemoteThread>,
    tail: Cell<u16>,
    /// Free buffers that are not offered to the kernel, most recently used last.
    spare: RefCell<Vec<u16>>,
    /// Offered to the kernel and not seen in a completion yet.
    offered: Cell<u16>,
    /// Number of buffers to keep offered.
    offer_limit: Cell<u16>,
    /// Receives that found all buffers in use.
    waiters: RefCell<Vec<Waker>>,
}

impl ProvidedBuffers {
    pub(crate) fn register(ring: &IoUring, thread: &Arc<RemoteThread>) -> io::Result<Self> {
        let address = thread.receive_memory.entries.as_ptr() as u64;
        // SAFETY: the entries are page-aligned, zeroed, and stay mapped until after the ring is closed.
        unsafe {
            ring.submitter().register_buf_ring_with_flags(address, PROVIDED_BUFFERS, BUFFER_GROUP, 0)?;
        }
        let provided = Self {
            thread: Arc::clone(thread),
            tail: Cell::new(0),
            spare: RefCell::new((0..PROVIDED_BUFFERS).rev().collect()),
            offered: Cell::new(0),
            offer_limit: Cell::new(OFFERED_MIN),
            waiters: RefCell::default(),
        };
        provided.refill();
        Ok(provided)
    }

    /// Replaces the buffer that a completion of this ring has taken, or offers more if it found none.
    #[inline(always)]
    pub(crate) fn observe(&self, completion: Completion) {
        if cqueue::buffer_select(completion.flags).is_some() {
            self.offered.update(|offered| offered.saturating_sub(1));
            self.refill();
        } else if completion.result == -libc::ENOBUFS {
            self.offer_limit.update(|limit| limit.saturating_mul(2).min(PROVIDED_BUFFERS));
            self.refill();
        }
    }

    fn poll_available(&self, context: &Context<'_>) -> Poll<()> {
        if self.offered.get() > 0 {
            return Poll::Ready(());
        }
        let mut waiters = self.waiters.borrow_mut();
        if !waiters.iter().any(|waiter| waiter.will_wake(context.waker())) {
            waiters.push(context.waker().clone());
        }
        Poll::Pending
    }

    pub(crate) fn release(&self, index: u16) {
        self.spare.borrow_mut().push(index);
        self.refill();
        if !self.waiters.borrow().is_empty() {
            for waiter in self.waiters.take() {
                waiter.wake();
            }
        }
    }

    fn refill(&self) {
        while self.offered.get() < self.offer_limit.get() {
            let Some(index) = self.spare.borrow_mut().pop() else { return };
            self.offer(index);
        }
    }

    fn offer(&self, index: u16) {
        let memory = &self.thread.receive_memory;
        let tail = self.tail.get();
        let slot = (tail % PROVIDED_BUFFERS) as usize;
        // SAFETY: `slot` is within the ring, and we own the entries from the tail onward. The tail overlays an unused
        // field of the first entry, is aligned, and is only read by the kernel, with acquire ordering.
        unsafe {
            let entry = memory.entries.add(slot).as_mut();
            entry.set_addr(memory.address(index).as_ptr() as u64);
            entry.set_len(PROVIDED_BUFFER_BYTES as u32);
            entry.set_bid(self.thread.index as u16 * PROVIDED_BUFFERS + index);
            let shared_tail = BufRingEntry::tail(memory.entries.as_ptr()).cast::<AtomicU16>();
            (*shared_tail).store(tail.wrapping_add(1), Ordering::Release);
        }
        self.tail.set(tail.wrapping_add(1));
        self.offered.set(self.offered.get() + 1);
    }
}

/// Waits until the ring of the core's thread has a buffer to receive into.
pub(crate) async fn available() {
    poll_fn(|context| with_ring(|ring| ring.receive_buffers.poll_available(context))).await;
}

/// Received bytes in a provided buffer. Drop it promptly: the cores of a thread share [`PROVIDED_BUFFERS`] buffers.
pub struct ReceivedBuf {
    /// The thread whose ring has received the bytes.
    thread: NonNull<RemoteThread>,
    index: u16,
    start: usize,
    len: usize,
}

impl ReceivedBuf {
    /// Takes ownership of the buffer that a completion has selected, in whichever ring.
    pub(crate) fn selected_by(completion: Completion) -> Option<Self> {
        let id = cqueue::buffer_select(completion.flags)?;
        let thread = with_ring(|ring| NonNull::from(&*ring.threads[usize::from(id / PROVIDED_BUFFERS)]));
        // A failed receive has no data.
        let len = usize::try_from(completion.result).unwrap_or(0).min(PROVIDED_BUFFER_BYTES);
        let received = Self { thread, index: id % PROVIDED_BUFFERS, start: 0, len };
        received.references().store(1, Ordering::Relaxed);
        Some(received)
    }

    /// Returns another reference to `range` of these bytes, or `None` if it is out of bounds.
    #[inline]
    pub fn slice(&self, range: Range<usize>) -> Option<Self> {
        let start = range.start;
        let len = self.get(range)?.len();
        let references = self.references();
        references.store(references.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
        Some(Self { thread: self.thread, index: self.index, start: self.start + start, len })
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
        if self.references().load(Ordering::Relaxed) != 1 || self.start + len > PROVIDED_BUFFER_BYTES {
            return None;
        }
        // SAFETY: the range is within the buffer, whose memory is initialized. The buffer is not offered to the kernel,
        // and its only reference is borrowed mutably for as long as the slice lives.
        let bytes = unsafe { slice::from_raw_parts_mut(self.address().as_ptr().add(self.start), len) };
        if !prefix.is_empty() {
            bytes.copy_within(..self.len, prefix.len());
            bytes[..prefix.len()].copy_from_slice(prefix);
        }
        self.len = len;
        Some(bytes)
    }

    #[inline]
    fn thread(&self) -> &RemoteThread {
        // SAFETY: the buffer cannot leave its core, which holds all threads and drops its tasks before them.
        unsafe { self.thread.as_ref() }
    }

    #[inline]
    fn address(&self) -> NonNull<u8> {
        self.thread().receive_memory.address(self.index)
    }

    #[inline]
    fn references(&self) -> &AtomicUsize {
        &self.thread().receive_memory.references[usize::from(self.index)]
    }

    fn release(&self) {
        with_ring(|ring| ring.request(self.thread().index, RingRequest::ReleaseBuffer(self.index)));
    }
}

impl Deref for ReceivedBuf {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        // SAFETY: the buffer is not offered to the kernel while it has references, and `start + len` is within it.
        unsafe { slice::from_raw_parts(self.address().as_ptr().add(self.start), self.len) }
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
        let references = self.references();
        let remaining = references.load(Ordering::Relaxed) - 1;
        references.store(remaining, Ordering::Relaxed);
        if remaining == 0 {
            self.release();
        }
    }
}
