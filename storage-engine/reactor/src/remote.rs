//! The thread-safe part of a core: its incoming queues, its counters and the wakeup eventfd.
//!
//! Sleep protocol: the core sets `sleeping`, rechecks the queues and `notified`, then waits in the kernel. A producer
//! publishes its work, then checks `sleeping`. Both sides fence between the two steps, so either the core sees the work
//! or the producer sees that it must wake the core.

use std::collections::BTreeMap;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, AtomicUsize, Ordering, fence};
use std::sync::{Arc, Weak};

use crossbeam_queue::SegQueue;
use crossbeam_utils::CachePadded;
use parking_lot::RwLock;

use crate::call::Inbox;
use crate::core_id::{CoreId, CoreKey};
use crate::numa::NumaNode;
use crate::stages::StageLatencies;
use crate::sys;
use crate::task::TaskId;

/// A function to run on a core. It may spawn tasks there.
pub(crate) type Closure = Box<dyn FnOnce() + Send>;

/// All cores of the process, for wakers that are used on other threads. Data cores find their peers without it.
static REGISTRY: RwLock<BTreeMap<CoreKey, Weak<Remote>>> = RwLock::new(BTreeMap::new());

pub(crate) struct Remote {
    pub(crate) id: CoreId,
    pub(crate) key: CoreKey,
    pub(crate) numa_node: Option<NumaNode>,
    /// See [`crate::CoresHandle::set_lane_count`].
    pub(crate) lanes: AtomicUsize,
    /// Descriptor of the core's ring, −1 before it exists and after it stopped.
    pub(crate) ring_fd: AtomicI32,
    event_fd: OwnedFd,
    sleeping: CachePadded<AtomicBool>,
    /// Tasks woken by other threads. Not used for I/O: the reply to a call wakes its task locally.
    woken: SegQueue<TaskId>,
    /// Calls and replies from data cores.
    pub(crate) inbox: Inbox,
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

impl Drop for Remote {
    fn drop(&mut self) {
        REGISTRY.write().remove(&self.key);
    }
}

impl Remote {
    /// Creates the state of core `id` in a set of `cores` cores.
    pub(crate) fn new(id: CoreId, cores: usize, numa_node: Option<NumaNode>, event_fd: OwnedFd) -> Arc<Self> {
        let remote = Arc::new(Self {
            id,
            key: CoreKey::unique(),
            numa_node,
            lanes: AtomicUsize::new(0),
            ring_fd: AtomicI32::new(-1),
            event_fd,
            sleeping: CachePadded::new(AtomicBool::new(false)),
            woken: SegQueue::new(),
            inbox: Inbox::new(cores),
            control_inbox: SegQueue::new(),
            stopping: AtomicBool::new(false),
            stopped: AtomicBool::new(false),
            notified: AtomicBool::new(false),
            counters: CachePadded::default(),
            stages: CachePadded::default(),
        });
        REGISTRY.write().insert(remote.key, Arc::downgrade(&remote));
        remote
    }

    pub(crate) fn find(key: CoreKey) -> Option<Arc<Self>> {
        REGISTRY.read().get(&key)?.upgrade()
    }

    pub(crate) fn raw_event_fd(&self) -> RawFd {
        self.event_fd.as_raw_fd()
    }

    /// The caller must then wake the core.
    pub(crate) fn push_woken(&self, task: TaskId) {
        self.woken.push(task);
    }

    pub(crate) fn pop_woken(&self) -> Option<TaskId> {
        pop(&self.woken)
    }

    pub(crate) fn push_control_closure(&self, closure: Closure) {
        self.control_inbox.push(closure);
        self.wake();
        // The fence in `wake` ensures that either the stopping core sees the closure or we see `stopped`.
        if self.stopped.load(Ordering::Relaxed) {
            self.drop_closures();
        }
    }

    /// Drops all queued and future closures, which resolves their replies to an error.
    pub(crate) fn close_control_inbox(&self) {
        self.stopped.store(true, Ordering::SeqCst);
        fence(Ordering::SeqCst);
        self.drop_closures();
    }

    fn drop_closures(&self) {
        while self.pop_control_closure().is_some() {}
    }

    #[inline]
    pub(crate) fn pop_control_closure(&self) -> Option<Closure> {
        pop(&self.control_inbox)
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.woken.is_empty()
            || self.inbox.has_messages()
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
        self.inbox.deactivate_idle_senders();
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

    /// Returns whether the core sleeps and the caller is the one that must wake it.
    fn claim_wakeup(&self) -> bool {
        fence(Ordering::SeqCst);
        self.sleeping.load(Ordering::Relaxed) && self.sleeping.swap(false, Ordering::AcqRel)
    }

    /// Wakes the core if it sleeps, through its eventfd.
    pub(crate) fn wake(&self) {
        if self.claim_wakeup() {
            sys::signal_event_fd(&self.event_fd);
        }
    }

    /// Like [`Self::wake`], but saves the system call: `send` queues a message to the ring with the given descriptor.
    pub(crate) fn wake_through_ring(&self, send: impl FnOnce(RawFd)) {
        if !self.claim_wakeup() {
            return;
        }
        let fd = self.ring_fd.load(Ordering::Acquire);
        if fd < 0 {
            sys::signal_event_fd(&self.event_fd);
        } else {
            send(fd);
        }
    }
}

/// Avoids the memory fence that popping from an empty queue executes.
#[inline(always)]
fn pop<T>(queue: &SegQueue<T>) -> Option<T> {
    if queue.is_empty() { None } else { queue.pop() }
}
