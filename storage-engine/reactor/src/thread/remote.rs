//! The part of a data thread that other threads use: its doorbell, its requests and its counters.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicI32, AtomicU64, AtomicUsize, Ordering};

use crossbeam_queue::SegQueue;
use crossbeam_utils::CachePadded;

use crate::clock::Instant;
use crate::core::SendCore;
use crate::core_id::CoreId;
use crate::limits::CORES_MAX;
use crate::net::provided::ReceiveMemory;
use crate::op_table::Key;
use crate::sys;
use crate::wakeup::Doorbell;

/// A doorbell has one bit for each core, and then this one.
pub(super) const REQUEST_BIT: usize = CORES_MAX;
const DOORBELL_WORDS: usize = REQUEST_BIT / u64::BITS as usize + 1;

/// What only the thread itself can do. All of these follow from a move or from shutdown, so they are rare.
pub(crate) enum Request {
    /// Run this core from now on.
    Adopt(SendCore),
    Ring(RingRequest),
    /// All cores have stopped.
    Exit,
}

/// Releases something that a core has left in a thread's ring.
pub(crate) enum RingRequest {
    /// Cancel an operation.
    Cancel(Key),
    /// Free a slot of the fixed file table.
    ReleaseFile(u32),
    /// Take back a receive buffer.
    ReleaseBuffer(u16),
}

pub(crate) struct RemoteThread {
    pub(crate) index: usize,
    pub(crate) created: Instant,
    pub(super) doorbell: Doorbell<DOORBELL_WORDS>,
    /// Bounded by the cores, and by the operations, files and receive buffers that they have left behind.
    requests: SegQueue<Request>,
    event_fd: OwnedFd,
    /// Descriptor of the thread's ring, −1 before it exists and after the thread has stopped.
    pub(super) ring_fd: AtomicI32,
    pub(crate) receive_memory: ReceiveMemory,
    pub(crate) counters: CachePadded<Counters>,
}

impl RemoteThread {
    pub(crate) fn new(index: usize) -> io::Result<Self> {
        Ok(Self {
            index,
            created: crate::clock::read(),
            doorbell: Doorbell::new(),
            requests: SegQueue::new(),
            event_fd: sys::event_fd()?,
            ring_fd: AtomicI32::new(-1),
            receive_memory: ReceiveMemory::new()?,
            counters: CachePadded::default(),
        })
    }

    pub(crate) fn send(&self, request: Request) {
        self.requests.push(request);
        if self.doorbell.ring(REQUEST_BIT) {
            self.signal();
        }
    }

    pub(super) fn pop_request(&self) -> Option<Request> {
        self.requests.pop()
    }

    /// Makes the thread give a turn to a core that was parked on it.
    pub(crate) fn wake_core(&self, core: CoreId) {
        if self.doorbell.ring(core.index()) {
            self.signal();
        }
    }

    pub(super) fn signal(&self) {
        sys::signal_event_fd(&self.event_fd);
    }

    pub(super) fn raw_event_fd(&self) -> RawFd {
        self.event_fd.as_raw_fd()
    }
}

/// A counter that one thread at a time increases, and any thread reads.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    /// Needs no atomic read-modify-write, because there is only one writer.
    #[inline(always)]
    pub(crate) fn add(&self, amount: u64) {
        self.0.store(self.get().wrapping_add(amount), Ordering::Relaxed);
    }

    #[inline(always)]
    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) iterations: Counter,
    /// Iterations in which a core had a turn.
    pub(crate) working_iterations: Counter,
    pub(crate) enters: Counter,
    pub(crate) submissions: Counter,
    pub(crate) completions: Counter,
    pub(crate) spin_ns: Counter,
    pub(crate) sleep: SleepTime,
    /// The part of `sleep` in completed sleeps of at least [`crate::limits::PAUSE_MIN`].
    pub(crate) pause_ns: Counter,
    pub(crate) cores: AtomicUsize,
}

/// The time that a thread has slept, including a sleep in progress, so that a reader does not have to wake it.
///
/// The lowest bit is set during a sleep. The others hold the total while the thread is awake, and the clock minus the
/// total while it sleeps. Both stay constant, and each is the clock minus the other.
#[derive(Debug, Default)]
pub(crate) struct SleepTime(AtomicU64);

impl SleepTime {
    /// Records that a sleep begins or ends. Only the thread itself calls this.
    #[inline]
    pub(super) fn toggle(&self, now: Instant) {
        let value = self.0.load(Ordering::Relaxed);
        let other_ns = now.as_ns().saturating_sub(value >> 1);
        self.0.store(other_ns << 1 | !value & 1, Ordering::Relaxed);
    }

    pub(crate) fn total_ns(&self, now: Instant) -> u64 {
        let value = self.0.load(Ordering::Relaxed);
        if value & 1 == 0 { value >> 1 } else { now.as_ns().saturating_sub(value >> 1) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sleep_time_includes_a_sleep_in_progress() {
        let sleep = SleepTime::default();
        sleep.toggle(Instant::from_ns(100));
        assert_eq!(sleep.total_ns(Instant::from_ns(130)), 30);
        sleep.toggle(Instant::from_ns(150));
        assert_eq!(sleep.total_ns(Instant::from_ns(900)), 50);
        sleep.toggle(Instant::from_ns(1000));
        assert_eq!(sleep.total_ns(Instant::from_ns(1007)), 57);
    }
}
