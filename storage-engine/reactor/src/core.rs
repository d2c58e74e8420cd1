//! A data core: the unit of ownership. It has tasks, timers, operations and buffers, but no thread of its own.
//!
//! The thread that runs it (see `thread`) gives it *turns*. A turn does the following:
//!
//! 1. Fires due timers. Their tasks go first, so that stall detection runs before any input that arrived during a stall
//!    is processed (PROTOCOL R9).
//! 2. Polls the ready tasks, delivers calls from other cores, then resumes the tasks waiting in [`crate::drained`].
//! 3. Publishes calls to other cores.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{RawWaker, RawWakerVTable, Waker};

use ashlar_io::sync::Notify;

use crate::allocation_cache::AllocationCache;
use crate::allocations::AllocationCounts;
use crate::arena::{Arena, Pool};
use crate::call::Calls;
use crate::clock::Instant;
use crate::context::{try_with_core, try_with_ring};
use crate::core_id::CoreId;
use crate::limits::{CANCEL_WAIT, IDLE_SENDER_TURNS, TASKS_PER_ITERATION};
use crate::local::Locals;
use crate::op_table::{Completion, Key, OpTable};
use crate::remote::{Event, Remote};
use crate::task::{QueueEnd, Runnable, TaskFuture, TaskId, Tasks};
use crate::thread::{NEVER, Ring};
use crate::timer_heap::Timers;

pub(crate) struct Core {
    pub(crate) id: CoreId,
    pub(crate) remote: Arc<Remote>,
    /// All cores that were started together, including this one.
    pub(crate) peers: Arc<[Arc<Remote>]>,
    pub(crate) calls: Calls,
    pub(crate) allocations: AllocationCache,
    pub(crate) allocation_counts: AllocationCounts,
    pub(crate) ops: RefCell<OpTable>,
    pub(crate) timers: RefCell<Timers>,
    pub(crate) pool: Pool,
    pub(crate) locals: Locals,
    /// Each read or write of a regular file holds a reference while it is in flight.
    pub(crate) file_transfers: Rc<()>,
    /// Notified on every turn once shutdown has been requested.
    pub(crate) stop: Rc<Notify>,
    /// Tasks to wake after the next batch of completions.
    next_iteration: RefCell<VecDeque<Waker>>,
    /// Tasks to wake when no other task is ready.
    drain_waiters: RefCell<Vec<Waker>>,
    /// Number of times that `drain_waiters` have been woken.
    drains: Cell<u64>,
    /// Empty between turns; kept for its capacity.
    due_timers: RefCell<Vec<Waker>>,
    tasks: RefCell<Tasks>,
    now: Cell<Instant>,
    wake_to: Cell<QueueEnd>,
    phase: Cell<Phase>,
    turns: Cell<u64>,
    polls: Cell<u64>,
    /// The value of `polls` when the core came to its thread.
    polls_at_arrival: Cell<u64>,
    /// Tasks that had not finished when the core shut down.
    dropped_tasks: Cell<usize>,
}

#[derive(Clone, Copy)]
enum Phase {
    Running,
    /// The tasks are gone. The core waits for their canceled operations.
    Closing {
        deadline: Instant,
    },
}

/// The state of a core after a turn.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Turn {
    Continues,
    Stopped,
}

/// A core between two threads.
pub(crate) struct SendCore(Box<Core>);

// SAFETY: a core contains values that are not `Send`, mostly `Rc`s, but it moves together with everything that they
// share. A task is `'static` and was created on the core, and values enter and leave a core only if they are `Send`. It
// could share a value with its thread only through a thread-local, which Clippy forbids, or by holding a thread's
// resource, such as a lock guard, across an `await`, which Clippy forbids too. The reactor's own objects refer to a
// ring only by its thread's index or through `RemoteThread`, which is `Sync`. No turn is in progress, because one
// borrows the core.
unsafe impl Send for SendCore {}

impl SendCore {
    pub(crate) fn new(core: Box<Core>) -> Self {
        Self(core)
    }

    pub(crate) fn into_inner(self) -> Box<Core> {
        self.0
    }
}

impl Core {
    pub(crate) fn new(id: CoreId, peers: Arc<[Arc<Remote>]>, arena: Arc<Arena>) -> Self {
        let remote = Arc::clone(&peers[id.index()]);
        Self {
            id,
            tasks: RefCell::new(Tasks::new(remote.key)),
            remote,
            calls: Calls::new(peers.len()),
            peers,
            allocations: AllocationCache::default(),
            allocation_counts: AllocationCounts::new(),
            ops: RefCell::new(OpTable::new(id)),
            timers: RefCell::default(),
            pool: Pool::new(arena, id),
            locals: Locals::default(),
            file_transfers: Rc::default(),
            stop: Rc::default(),
            next_iteration: RefCell::default(),
            drain_waiters: RefCell::default(),
            drains: Cell::new(0),
            due_timers: RefCell::new(Vec::with_capacity(TASKS_PER_ITERATION)),
            now: Cell::new(crate::clock::read()),
            wake_to: Cell::new(QueueEnd::Back),
            phase: Cell::new(Phase::Running),
            turns: Cell::new(0),
            polls: Cell::new(0),
            polls_at_arrival: Cell::new(0),
            dropped_tasks: Cell::new(0),
        }
    }

    #[inline]
    pub(crate) fn now(&self) -> Instant {
        self.now.get()
    }

    /// Prepares the core to run on the thread of `ring`.
    pub(crate) fn arrive(&self, ring: &Ring) {
        self.pool.set_registered(ring.has_registered_buffers);
        self.polls_at_arrival.set(self.polls.get());
        self.remote.counters.thread.store(ring.index, Ordering::Relaxed);
    }

    pub(crate) fn has_run_since_move(&self) -> bool {
        self.polls.get() != self.polls_at_arrival.get()
    }

    // ---- tasks ----

    #[inline(always)]
    pub(crate) fn spawn<F: Future<Output = ()> + 'static>(&self, create: impl FnOnce() -> F) {
        self.queue_task(TaskFuture::new(&self.allocations, create));
    }

    fn queue_task(&self, future: TaskFuture) {
        let mut tasks = self.tasks.borrow_mut();
        let id = tasks.insert(future).id;
        tasks.wake(id, QueueEnd::Back);
    }

    /// Spawns a task and polls it immediately.
    #[inline(always)]
    pub(crate) fn spawn_now<F: Future<Output = ()> + 'static>(&self, create: impl FnOnce() -> F) {
        let future = TaskFuture::new(&self.allocations, create);
        let task = self.tasks.borrow_mut().insert(future);
        // SAFETY: the task is new.
        unsafe { self.poll_task(task) };
    }

    /// # Safety
    /// See [`Runnable::poll`].
    #[inline(always)]
    unsafe fn poll_task(&self, task: Runnable) {
        self.polls.update(|polls| polls + 1);
        let id = task.id;
        // SAFETY: the functions of `WAKER` are thread-safe and never dereference the data.
        let waker = unsafe { Waker::new(id.to_waker_data(), &WAKER) };
        // SAFETY: by this function's contract.
        if unsafe { task.poll(&waker) }.is_ready() {
            self.remove_task(id);
        }
    }

    fn remove_task(&self, id: TaskId) {
        let future = self.tasks.borrow_mut().remove(id);
        future.expect("a task completes once").release(&self.allocations);
    }

    /// Polls up to `budget` ready tasks and returns the unused budget.
    fn run_tasks(&self, mut budget: usize) -> usize {
        while budget > 0 {
            let Some(task) = self.tasks.borrow_mut().next_ready() else { break };
            // SAFETY: the task is in the table. Only a turn calls this function, so no poll is in progress.
            unsafe { self.poll_task(task) };
            budget -= 1;
        }
        budget
    }

    /// Runs one turn's share of tasks and incoming calls.
    fn run_ready(&self) {
        let mut budget = self.run_tasks(TASKS_PER_ITERATION);
        self.drain_remote();
        if self.tasks.borrow().has_ready() {
            budget = self.run_tasks(budget);
        }
        // The first round runs even without budget, so that a saturated core does not starve these tasks.
        while !self.drain_waiters.borrow().is_empty() {
            self.drains.update(|drains| drains + 1);
            let waiters = self.wake_to_front(&self.drain_waiters);
            budget = self.run_tasks(budget.max(waiters));
            if budget == 0 {
                return;
            }
        }
    }

    /// Returns whether the core has nothing to do, apart from what other threads have queued.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        !self.tasks.borrow().has_ready()
            && !self.calls.has_received()
            && self.next_iteration.borrow().is_empty()
            && self.drain_waiters.borrow().is_empty()
    }

    /// Processes wakeups, closures and calls queued by other threads.
    fn drain_remote(&self) {
        self.remote.clear_notification();
        self.handle_events();
        if self.turns.get().is_multiple_of(IDLE_SENDER_TURNS) {
            self.remote.inbox.deactivate_idle_senders();
        }
        if self.remote.inbox.has_messages() {
            self.calls.receive(self);
        }
        if self.calls.has_received() {
            // The core may have stalled since it read the clock. A forwarded read or flush must not be checked against
            // a lease at a time before it arrived (PROTOCOL R12).
            self.read_clock();
        }
        // Run control closures before the calls just received: a calling core may already have applied an update that
        // was broadcast to all cores.
        while let Some(closure) = self.remote.pop_control_closure() {
            closure();
        }
        self.calls.deliver(self);
        if self.remote.is_stopping() {
            self.stop.notify_all();
        }
    }

    #[inline(always)]
    fn handle_events(&self) {
        while let Some(event) = self.remote.pop_event() {
            self.handle_event(event);
        }
    }

    #[cold]
    fn handle_event(&self, event: Event) {
        match event {
            Event::Woken(id) => {
                self.tasks.borrow_mut().wake(id, QueueEnd::Back);
            }
            Event::Completed(key, completion) => {
                // Unlike those of its own thread, this completion may have arrived during a stall of this turn.
                self.read_clock();
                self.fire_timers();
                self.complete(key, completion);
            }
        }
    }

    // ---- turns ----

    /// Does the work that is ready. The core must be the current one, and `now` must be later than its completions.
    #[inline]
    pub(crate) fn take_turn(&self, now: Instant) -> Turn {
        self.now.set(now);
        self.turns.update(|turns| turns + 1);
        if let Phase::Closing { deadline } = self.phase.get() {
            return self.await_operations(deadline);
        }
        self.fire_timers();
        self.wake_next_iteration();
        self.run_ready();
        self.calls.publish(self);
        let tasks = self.tasks.borrow().len();
        self.remote.counters.polls.store(self.polls.get(), Ordering::Relaxed);
        self.remote.counters.tasks.store(tasks as u64, Ordering::Relaxed);
        if self.remote.is_stopping() && (tasks == 0 || self.now() >= self.remote.stop_deadline()) {
            return self.close();
        }
        Turn::Continues
    }

    /// Returns when the core needs its next turn if nothing happens.
    #[inline]
    pub(crate) fn next_deadline(&self) -> Instant {
        if let Phase::Closing { deadline } = self.phase.get() {
            return deadline;
        }
        let timer = self.timers.borrow_mut().next_deadline().unwrap_or(NEVER);
        timer.min(self.remote.stop_deadline())
    }

    /// Passes a completion to its operation. The core must be the current one.
    #[inline(always)]
    pub(crate) fn complete(&self, key: Key, completion: Completion) {
        let outcome = self.ops.borrow_mut().complete(key, completion);
        outcome.finish(completion);
    }

    /// Drops the remaining tasks and the core-local values.
    #[cold]
    fn close(&self) -> Turn {
        self.dropped_tasks.set(self.tasks.borrow().len());
        self.remote.close_control_inbox();
        self.calls.close(self);
        // Dropping either can create more of both, so repeat until none is left.
        loop {
            let task = self.tasks.borrow_mut().take_any();
            match task {
                Some(future) => future.release(&self.allocations),
                None if self.locals.drop_last() => {}
                None => break,
            }
            self.calls.publish(self);
        }
        self.next_iteration.borrow_mut().clear();
        self.drain_waiters.borrow_mut().clear();
        let deadline = crate::clock::read() + CANCEL_WAIT;
        self.phase.set(Phase::Closing { deadline });
        self.await_operations(deadline)
    }

    #[cold]
    fn await_operations(&self, deadline: Instant) -> Turn {
        self.remote.clear_notification();
        self.handle_events();
        self.calls.publish(self);
        // Stale wakeups would keep the core from being idle.
        self.tasks.borrow_mut().clear_run_queue();
        if self.ops.borrow().live() > 0 && self.now() < deadline { Turn::Continues } else { Turn::Stopped }
    }

    /// Returns the number of tasks that were dropped because they had not finished at shutdown.
    pub(crate) fn dropped_tasks(&self) -> usize {
        self.dropped_tasks.get()
    }

    fn read_clock(&self) {
        self.now.set(crate::clock::read());
    }

    #[inline(always)]
    fn fire_timers(&self) {
        if self.timers.borrow().may_be_due(self.now()) {
            self.fire_due_timers();
        }
    }

    #[inline(never)]
    fn fire_due_timers(&self) {
        while let Some(waker) = self.timers.borrow_mut().pop_due(self.now()) {
            self.due_timers.borrow_mut().push(waker);
        }
        if !self.due_timers.borrow().is_empty() {
            self.wake_to_front(&self.due_timers);
        }
    }

    /// Empties `wakers` so that their tasks run next, in order. Returns their number.
    fn wake_to_front(&self, wakers: &RefCell<Vec<Waker>>) -> usize {
        let count = wakers.borrow().len();
        self.wake_to.set(QueueEnd::Front);
        loop {
            // Release the borrow before waking.
            let waker = wakers.borrow_mut().pop();
            let Some(waker) = waker else { break };
            waker.wake();
        }
        self.wake_to.set(QueueEnd::Back);
        count
    }

    /// Returns how often the wakers passed to [`Core::on_drained`] have been woken.
    pub(crate) fn drains(&self) -> u64 {
        self.drains.get()
    }

    /// Schedules `waker` to be woken when no other task is ready.
    pub(crate) fn on_drained(&self, waker: Waker) {
        self.drain_waiters.borrow_mut().push(waker);
    }

    /// Schedules `waker` to be woken after the next batch of completions.
    pub(crate) fn on_next_iteration(&self, waker: Waker) {
        self.next_iteration.borrow_mut().push_back(waker);
    }

    fn wake_next_iteration(&self) {
        let waiting = self.next_iteration.borrow().len();
        for _ in 0..waiting {
            // Release the borrow before waking.
            let waker = self.next_iteration.borrow_mut().pop_front();
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }
}

static WAKER: RawWakerVTable = RawWakerVTable::new(|data| RawWaker::new(data, &WAKER), wake, wake, |_| {});

/// Wakes a task from any thread.
fn wake(data: *const ()) {
    let id = TaskId::from_waker_data(data);
    if try_with_core(|core| core.tasks.borrow_mut().wake(id, core.wake_to.get())) != Some(true) {
        wake_remotely(id);
    }
}

#[cold]
fn wake_remotely(id: TaskId) {
    let has_finished = try_with_core(|core| core.remote.key == id.core()) == Some(true);
    if has_finished {
        return;
    }
    if try_with_ring(|ring| wake_peer(ring, id)) == Some(true) {
        return;
    }
    if let Some(remote) = Remote::find(id.core()) {
        remote.push_woken(id);
        remote.wake();
    }
}

/// Returns false if the task's core was not started together with the thread of `ring`.
fn wake_peer(ring: &Ring, id: TaskId) -> bool {
    let Some(peer) = ring.cores.iter().find(|peer| peer.key == id.core()) else { return false };
    peer.push_woken(id);
    ring.wake_core(peer);
    true
}
