//! The thread-safe part of a core: closure queues, the list of remotely woken tasks, and the wakeup eventfd.
//!
//! Sleep protocol: the core sets `sleeping`, rechecks the queues and `notified`, then waits in the kernel. A producer
//! publishes its work, then checks `sleeping`. Both sides fence between the two steps, so either the core sees the work
//! or the producer sees that it must wake the core.

use std::os::fd::{AsRawFd, OwnedFd};
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicPtr, AtomicU64, Ordering, fence};

use crossbeam_queue::{ArrayQueue, SegQueue};
use crossbeam_utils::CachePadded;

use crate::CoreId;
use crate::limits::INBOX_CAPACITY;
use crate::stages::StageLatencies;
use crate::task::Header;

/// A function to run on a core. It may spawn tasks there.
pub(crate) type Closure = Box<dyn FnOnce() + Send>;

pub(crate) struct Remote {
    pub(crate) id: CoreId,
    /// Descriptor of the core's ring, −1 before it exists and after it stopped.
    pub(crate) ring_fd: AtomicI32,
    event_fd: OwnedFd,
    sleeping: CachePadded<AtomicBool>,
    /// Tasks woken by other threads, newest first, linked through their headers.
    woken: CachePadded<AtomicPtr<Header>>,
    /// Closures sent by other cores.
    inbox: ArrayQueue<Closure>,
    /// Closures sent by control threads. Unbounded so that host load cannot make them fail; the queue stays short
    /// because each sender waits for its reply.
    control_inbox: SegQueue<Closure>,
    pub(crate) stopping: AtomicBool,
    /// The core no longer runs closures.
    stopped: AtomicBool,
    /// There is work outside the queues: a buffer was returned or shutdown was requested.
    notified: AtomicBool,
    pub(crate) counters: CachePadded<Counters>,
    /// Written only by the owning core.
    pub(crate) stages: CachePadded<StageLatencies>,
}

/// Counters written by the owning core and readable from any thread.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) iterations: AtomicU64,
    pub(crate) enters: AtomicU64,
    pub(crate) submissions: AtomicU64,
    pub(crate) completions: AtomicU64,
    pub(crate) polls: AtomicU64,
    pub(crate) spin_ns: AtomicU64,
    pub(crate) sleep_ns: AtomicU64,
    pub(crate) tasks: AtomicU64,
}

impl Remote {
    pub(crate) fn new(id: CoreId, event_fd: OwnedFd) -> Self {
        Self {
            id,
            ring_fd: AtomicI32::new(-1),
            event_fd,
            sleeping: CachePadded::new(AtomicBool::new(false)),
            woken: CachePadded::new(AtomicPtr::new(ptr::null_mut())),
            inbox: ArrayQueue::new(INBOX_CAPACITY),
            control_inbox: SegQueue::new(),
            stopping: AtomicBool::new(false),
            stopped: AtomicBool::new(false),
            notified: AtomicBool::new(false),
            counters: CachePadded::default(),
            stages: CachePadded::default(),
        }
    }

    pub(crate) fn raw_event_fd(&self) -> i32 {
        self.event_fd.as_raw_fd()
    }

    /// Pushes a task onto the woken list and wakes the core. Takes over the caller's reference.
    pub(crate) fn push_woken(&self, task: NonNull<Header>) {
        let mut head = self.woken.load(Ordering::Relaxed);
        loop {
            Header::set_next(task, head);
            match self.woken.compare_exchange_weak(head, task.as_ptr(), Ordering::AcqRel, Ordering::Relaxed) {
                Ok(_) => break,
                Err(actual) => head = actual,
            }
        }
        self.wake();
    }

    /// Takes the whole list, newest first.
    pub(crate) fn take_woken(&self) -> *mut Header {
        if self.woken.load(Ordering::Relaxed).is_null() {
            return ptr::null_mut();
        }
        self.woken.swap(ptr::null_mut(), Ordering::AcqRel)
    }

    pub(crate) fn push_closure(&self, closure: Closure) -> Result<(), Closure> {
        match crate::core::try_with(|_| ()) {
            Some(()) => self.inbox.push(closure)?,
            None => self.control_inbox.push(closure),
        }
        self.wake();
        // The fence in `wake` ensures that either the stopping core sees the closure or we see `stopped`.
        if self.stopped.load(Ordering::Relaxed) {
            self.drop_closures();
        }
        Ok(())
    }

    /// Drops all queued and future closures, which resolves their replies to an error.
    pub(crate) fn close_inboxes(&self) {
        self.stopped.store(true, Ordering::SeqCst);
        fence(Ordering::SeqCst);
        self.drop_closures();
    }

    fn drop_closures(&self) {
        while self.pop_closure().or_else(|| self.pop_control_closure()).is_some() {}
    }

    pub(crate) fn pop_closure(&self) -> Option<Closure> {
        self.inbox.pop()
    }

    pub(crate) fn pop_control_closure(&self) -> Option<Closure> {
        self.control_inbox.pop()
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.woken.load(Ordering::Acquire).is_null()
            || !self.inbox.is_empty()
            || !self.control_inbox.is_empty()
            || self.notified.load(Ordering::Relaxed)
    }

    /// Forces the core to run another loop iteration.
    pub(crate) fn notify(&self) {
        self.notified.store(true, Ordering::SeqCst);
        self.wake();
    }

    /// Clears the notification. The core calls this before checking for returned buffers and shutdown.
    pub(crate) fn clear_notification(&self) {
        if self.notified.load(Ordering::Relaxed) {
            self.notified.swap(false, Ordering::SeqCst);
        }
    }

    /// Marks the core as sleeping. Returns false, leaving it awake, if there is pending work.
    pub(crate) fn prepare_sleep(&self) -> bool {
        self.sleeping.store(true, Ordering::SeqCst);
        fence(Ordering::SeqCst);
        if self.has_work() {
            self.sleeping.store(false, Ordering::SeqCst);
            return false;
        }
        true
    }

    pub(crate) fn mark_awake(&self) {
        self.sleeping.store(false, Ordering::SeqCst);
    }

    /// Wakes the core if it sleeps: through the ring when the caller is a core, else through an eventfd.
    fn wake(&self) {
        fence(Ordering::SeqCst);
        if !self.sleeping.load(Ordering::Relaxed) || !self.sleeping.swap(false, Ordering::AcqRel) {
            return;
        }
        let fd = self.ring_fd.load(Ordering::Acquire);
        if fd < 0 || !crate::core::wake_peer(fd) {
            crate::sys::signal_event_fd(&self.event_fd);
        }
    }
}
