//! The thread-safe part of a core: its incoming queues and its counters. A producer publishes its work here, and then
//! wakes the core (see `wakeup`).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};
use std::sync::{Arc, Weak};

use crossbeam_queue::SegQueue;
use crossbeam_utils::CachePadded;
use parking_lot::RwLock;

use crate::call::Inbox;
use crate::clock::Instant;
use crate::core_id::{CoreId, CoreKey};
use crate::numa::NumaNode;
use crate::op_table::{Completion, Key};
use crate::stages::StageLatencies;
use crate::task::TaskId;
use crate::thread::{Counter, NEVER, RemoteThread};
use crate::wakeup::Parking;

/// Neither is part of ordinary I/O: the reply to a call wakes its task locally, and so does a completion unless the
/// core has moved.
pub(crate) enum Event {
    /// A task was woken outside its core.
    Woken(TaskId),
    /// An operation has completed in the ring of a thread that the core has left.
    Completed(Key, Completion),
}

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
    /// The thread that is to run the core. The thread that runs it now hands it over after its next turn.
    pub(crate) assigned: AtomicUsize,
    threads: Arc<[Arc<RemoteThread>]>,
    pub(crate) parking: Parking,
    events: SegQueue<Event>,
    /// Calls and replies from data cores.
    pub(crate) inbox: Inbox,
    /// Closures sent by control threads. Unbounded so that host load cannot make them fail; the queue stays short
    /// because each sender waits for its reply.
    control_inbox: SegQueue<Closure>,
    /// When the remaining tasks are dropped, in nanoseconds; [`NEVER`] until shutdown is requested.
    stop_deadline: AtomicU64,
    /// The core no longer runs closures.
    stopped: AtomicBool,
    /// There is work outside the queues: a move or shutdown was requested.
    notified: AtomicBool,
    pub(crate) counters: CachePadded<Counters>,
    /// Written only by the owning core.
    pub(crate) stages: CachePadded<StageLatencies>,
}

/// Counters written by the core's thread and readable from any thread.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) polls: AtomicU64,
    pub(crate) tasks: AtomicU64,
    /// The duration of the turns that the core had on a thread with other cores.
    pub(crate) work_ns: Counter,
    pub(crate) moves: Counter,
    /// The thread that runs the core.
    pub(crate) thread: AtomicUsize,
}

impl Drop for Remote {
    fn drop(&mut self) {
        REGISTRY.write().remove(&self.key);
    }
}

impl Remote {
    /// Creates the state of core `id` in a set of `cores` cores. It starts on `thread`.
    pub(crate) fn new(
        id: CoreId,
        cores: usize,
        numa_node: Option<NumaNode>,
        threads: Arc<[Arc<RemoteThread>]>,
        thread: usize,
    ) -> Arc<Self> {
        let remote = Arc::new(Self {
            id,
            key: CoreKey::unique(),
            numa_node,
            lanes: AtomicUsize::new(0),
            assigned: AtomicUsize::new(thread),
            threads,
            parking: Parking::new(),
            events: SegQueue::new(),
            inbox: Inbox::new(cores),
            control_inbox: SegQueue::new(),
            stop_deadline: AtomicU64::new(NEVER.as_ns()),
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

    /// The caller must then wake the core.
    pub(crate) fn push_woken(&self, task: TaskId) {
        self.events.push(Event::Woken(task));
    }

    /// The caller must then wake the core.
    pub(crate) fn push_completion(&self, key: Key, completion: Completion) {
        self.events.push(Event::Completed(key, completion));
    }

    #[inline(always)]
    pub(crate) fn pop_event(&self) -> Option<Event> {
        pop(&self.events)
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
        !self.events.is_empty()
            || self.inbox.has_messages()
            || !self.control_inbox.is_empty()
            || self.notified.load(Ordering::Relaxed)
    }

    /// Makes the core drop the tasks that have not finished by `deadline`, and stop.
    pub(crate) fn request_stop(&self, deadline: Instant) {
        self.stop_deadline.store(deadline.as_ns().min(NEVER.as_ns() - 1), Ordering::Release);
        self.notify();
    }

    #[inline]
    pub(crate) fn stop_deadline(&self) -> Instant {
        Instant::from_ns(self.stop_deadline.load(Ordering::Acquire))
    }

    #[inline]
    pub(crate) fn is_stopping(&self) -> bool {
        self.stop_deadline() != NEVER
    }

    /// Moves the core to `thread` after its next turn.
    pub(crate) fn assign(&self, thread: usize) {
        if self.assigned.swap(thread, Ordering::Relaxed) != thread {
            self.notify();
        }
    }

    /// Forces the core to take another turn.
    fn notify(&self) {
        self.notified.store(true, Ordering::SeqCst);
        self.wake();
    }

    /// Clears the notification. The core calls this before it or its thread checks for shutdown and moves.
    pub(crate) fn clear_notification(&self) {
        if self.notified.load(Ordering::Relaxed) {
            self.notified.swap(false, Ordering::SeqCst);
        }
    }

    /// Parks the core on `thread`, which runs it. Returns false, leaving it active, if there is pending work.
    #[inline]
    pub(crate) fn park(&self, thread: usize) -> bool {
        self.inbox.deactivate_idle_senders();
        self.parking.park(thread, || self.has_work())
    }

    /// Makes sure that the core gets a turn. A data thread uses [`crate::thread::Ring::wake_core`] instead.
    pub(crate) fn wake(&self) {
        if let Some(thread) = self.parking.claim() {
            self.threads[thread].wake_core(self.id);
        }
    }
}

/// Avoids the memory fence that popping from an empty queue executes.
#[inline(always)]
fn pop<T>(queue: &SegQueue<T>) -> Option<T> {
    if queue.is_empty() { None } else { queue.pop() }
}
