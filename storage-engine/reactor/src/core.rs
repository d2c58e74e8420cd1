//! The event loop of a data core: one thread and one io_uring.
//!
//! Each iteration does the following:
//!
//! 1. Polls the ready tasks, delivers calls from other cores, then resumes the tasks waiting in [`crate::drained`].
//! 2. Publishes calls to other cores, then submits operations and collects completions in one system call.
//! 3. If idle, busy-polls briefly, then sleeps until an event or the next timer. A core that does not poll sleeps in
//!    the system call of step 2.
//! 4. Reads the clock and fires due timers. Timers go first so that stall detection runs before any input that arrived
//!    during a stall is processed (PROTOCOL R9).
//! 5. Wakes the tasks whose operations completed.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{RawWaker, RawWakerVTable, Waker};
use std::time::Duration;

use ashlar_io::sync::Notify;
use io_uring::{IoUring, opcode, squeue, types};

use crate::allocation_cache::AllocationCache;
use crate::arena::{Arena, Pool};
use crate::call::Calls;
use crate::clock::Instant;
use crate::core_id::CoreId;
use crate::error::Error;
use crate::limits::{
    COMPLETION_ENTRIES, FIXED_FILES, IDLE_SENDER_ITERATIONS, LOCK_ATTEMPTS, LOCK_BACKOFF, SUBMISSION_ENTRIES,
    TASKS_PER_ITERATION,
};
use crate::net::provided::ProvidedBuffers;
use crate::op_table::{Completion, Key, OpTable};
use crate::remote::Remote;
use crate::spin::Spin;
use crate::task::{QueueEnd, Runnable, TaskFuture, TaskId, Tasks};
use crate::timer_heap::Timers;

/// `user_data` of completions that are discarded.
pub(crate) const IGNORED: u64 = 1 << 63;
/// `user_data` of the read on the wakeup eventfd.
const EVENT_FD: u64 = IGNORED | 1;
/// `user_data` of a wakeup message from another core's ring.
const PEER: u64 = IGNORED | 2;

thread_local! {
    static CURRENT: Cell<*const Core> = const { Cell::new(std::ptr::null()) };
}

/// Calls `f` with the current thread's core.
///
/// # Panics
/// If called outside a data core.
#[inline(always)]
pub(crate) fn with<R>(f: impl FnOnce(&Core) -> R) -> R {
    match try_with(f) {
        Some(result) => result,
        None => panic!(
            "called outside a data core: this function must run on a thread started by ashlar_reactor::Cores"
        ),
    }
}

#[inline(always)]
pub(crate) fn try_with<R>(f: impl FnOnce(&Core) -> R) -> Option<R> {
    let core = CURRENT.get();
    // SAFETY: `CURRENT` is null or points to the core running on this thread; it is cleared before that core is moved
    // or dropped.
    Some(f(unsafe { core.as_ref() }?))
}

pub(crate) struct Core {
    pub(crate) id: CoreId,
    pub(crate) remote: Arc<Remote>,
    /// All cores that were started together, including this one.
    pub(crate) peers: Arc<[Arc<Remote>]>,
    pub(crate) calls: Calls,
    pub(crate) allocations: AllocationCache,
    ring: RefCell<IoUring>,
    pub(crate) ops: RefCell<OpTable>,
    pub(crate) timers: RefCell<Timers>,
    pub(crate) pool: Pool,
    pub(crate) receive_buffers: ProvidedBuffers,
    pub(crate) fixed_files: RefCell<Vec<u32>>,
    /// Each read or write of a regular file holds a reference while it is in flight.
    pub(crate) file_transfers: Rc<()>,
    /// Notified on every iteration once shutdown has been requested.
    pub(crate) stop: Rc<Notify>,
    /// Tasks to wake after the next batch of completions.
    next_iteration: RefCell<VecDeque<Waker>>,
    /// Tasks to wake when no other task is ready.
    drain_waiters: RefCell<Vec<Waker>>,
    /// Number of times that `drain_waiters` have been woken.
    drains: Cell<u64>,
    /// Empty between iterations; kept for its capacity.
    due_timers: RefCell<Vec<Waker>>,
    tasks: RefCell<Tasks>,
    now: Cell<Instant>,
    wake_to: Cell<QueueEnd>,
    event_fd_value: Box<Cell<u64>>,
    event_fd_armed: Cell<bool>,
    counts: LocalCounters,
}

/// The work that a core had not finished when it shut down.
#[derive(Clone, Copy)]
pub(crate) struct Leftovers {
    /// Tasks that were dropped.
    pub(crate) tasks: usize,
    /// Operations that are still in flight.
    pub(crate) operations: usize,
}

#[derive(Default)]
struct LocalCounters {
    iterations: Cell<u64>,
    enters: Cell<u64>,
    submissions: Cell<u64>,
    completions: Cell<u64>,
    polls: Cell<u64>,
    spin_ns: Cell<u64>,
    sleep_ns: Cell<u64>,
}

fn add(cell: &Cell<u64>, amount: u64) {
    cell.set(cell.get() + amount);
}

/// Runs a setup step that locks memory, trying up to [`LOCK_ATTEMPTS`] times while it fails with `ENOMEM`.
fn retry_on_enomem<T>(mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for _ in 1..LOCK_ATTEMPTS {
        match attempt() {
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory => std::thread::sleep(LOCK_BACKOFF),
            other => return other,
        }
    }
    attempt()
}

impl Core {
    pub(crate) fn new(
        id: CoreId,
        peers: Arc<[Arc<Remote>]>,
        arena: Arc<Arena>,
        register_buffers: bool,
    ) -> Result<Self, Error> {
        let remote = Arc::clone(&peers[id.index()]);
        let build = || {
            IoUring::builder()
                .setup_single_issuer()
                .setup_defer_taskrun()
                .setup_taskrun_flag()
                .setup_cqsize(COMPLETION_ENTRIES)
                .build(SUBMISSION_ENTRIES)
        };
        let ring = retry_on_enomem(build).map_err(|source| Error::Ring { core: id, source })?;
        let pool = Pool::new(Arc::clone(&arena), id);
        // Without CAP_IPC_LOCK, registration may exceed RLIMIT_MEMLOCK. I/O then uses unregistered buffers, which is
        // slightly slower.
        if register_buffers && arena.bytes_per_core() > 0 {
            // SAFETY: the regions stay mapped until the arena is dropped, which is after the ring is closed.
            match unsafe { ring.submitter().register_buffers(&arena.regions()) } {
                Ok(()) => pool.set_registered(),
                Err(error) => {
                    tracing::warn!(core = %id, %error,
                        "failed to register I/O buffers with io_uring; raise the locked-memory limit \
                         (LimitMEMLOCK)")
                }
            }
        }
        let fixed_files = match ring.submitter().register_files_sparse(FIXED_FILES) {
            Ok(()) => (0..FIXED_FILES).rev().collect(),
            Err(_) => Vec::new(),
        };
        remote.ring_fd.store(ring.as_raw_fd(), Ordering::Release);
        let receive_buffers = retry_on_enomem(|| ProvidedBuffers::register(&ring))
            .map_err(|source| Error::Start { core: id, operation: "register receive buffers", source })?;
        Ok(Self {
            id,
            tasks: RefCell::new(Tasks::new(remote.key)),
            remote,
            calls: Calls::new(peers.len()),
            peers,
            allocations: AllocationCache::default(),
            ring: RefCell::new(ring),
            ops: RefCell::new(OpTable::new()),
            timers: RefCell::default(),
            pool,
            receive_buffers,
            fixed_files: RefCell::new(fixed_files),
            file_transfers: Rc::default(),
            stop: Rc::default(),
            next_iteration: RefCell::default(),
            drain_waiters: RefCell::default(),
            drains: Cell::new(0),
            due_timers: RefCell::new(Vec::with_capacity(TASKS_PER_ITERATION)),
            now: Cell::new(crate::clock::read()),
            wake_to: Cell::new(QueueEnd::Back),
            event_fd_value: Box::new(Cell::new(0)),
            event_fd_armed: Cell::new(false),
            counts: LocalCounters::default(),
        })
    }

    #[inline]
    pub(crate) fn now(&self) -> Instant {
        self.now.get()
    }

    pub(crate) fn with_ring<R>(&self, f: impl FnOnce(&IoUring) -> R) -> R {
        f(&self.ring.borrow())
    }

    /// Queues an entry for submission with the rest of this iteration's batch.
    ///
    /// # Safety
    /// All memory and descriptors that the entry references must stay valid until it completes.
    #[inline]
    pub(crate) unsafe fn push(&self, entry: squeue::Entry) {
        let mut ring = self.ring.borrow_mut();
        add(&self.counts.submissions, 1);
        // SAFETY: by this function's contract.
        while unsafe { ring.submission().push(&entry) }.is_err() {
            self.submit_full_queue(&ring);
        }
    }

    #[cold]
    fn submit_full_queue(&self, ring: &IoUring) {
        add(&self.counts.enters, 1);
        // EBUSY, EAGAIN, ENOMEM and EINTR are transient.
        if let Err(error) = ring.submit() {
            assert!(is_transient(&error), "core {}: io_uring submission failed: {error}", self.id);
        }
    }

    /// Wakes another core if it sleeps, with a message through this core's ring.
    pub(crate) fn wake_peer(&self, peer: &Remote) {
        peer.wake_through_ring(|fd| {
            let entry = opcode::MsgRingData::new(types::Fd(fd), 0, PEER, None).build().user_data(IGNORED);
            // A completion would end this core's sleep at once.
            let entry = entry.flags(squeue::Flags::SKIP_SUCCESS);
            // SAFETY: the message references no memory. If the peer has stopped, the operation fails and the error is
            // ignored.
            unsafe { self.push(entry) };
        });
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
        add(&self.counts.polls, 1);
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
            // SAFETY: the task is in the table. Only the event loop calls this function, so no poll is in progress.
            unsafe { self.poll_task(task) };
            budget -= 1;
        }
        budget
    }

    /// Runs one iteration's share of tasks and incoming calls.
    fn run_ready(&self) {
        let mut budget = self.run_tasks(TASKS_PER_ITERATION);
        self.drain_remote();
        if self.tasks.borrow().has_ready() {
            budget = self.run_tasks(budget);
        }
        // The first round runs even without budget, so that a saturated core does not starve these tasks.
        while !self.drain_waiters.borrow().is_empty() {
            add(&self.drains, 1);
            let waiters = self.wake_to_front(&self.drain_waiters);
            budget = self.run_tasks(budget.max(waiters));
            if budget == 0 {
                return;
            }
        }
    }

    fn is_idle(&self) -> bool {
        !self.tasks.borrow().has_ready()
            && !self.calls.has_received()
            && self.next_iteration.borrow().is_empty()
            && self.drain_waiters.borrow().is_empty()
    }

    /// Processes wakeups, closures and calls queued by other threads.
    fn drain_remote(&self) {
        self.remote.clear_notification();
        while let Some(id) = self.remote.pop_woken() {
            self.tasks.borrow_mut().wake(id, QueueEnd::Back);
        }
        if self.counts.iterations.get().is_multiple_of(IDLE_SENDER_ITERATIONS) {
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
        if self.remote.stopping.load(Ordering::Acquire) {
            self.stop.notify_all();
        }
    }

    // ---- the loop ----

    /// Runs until shutdown is requested and either all tasks have finished or the deadline returned by `drain` has
    /// passed.
    pub(crate) fn run(&self, spin: &mut Spin, drain: impl Fn() -> Option<Instant>) {
        CURRENT.set(std::ptr::from_ref(self));
        loop {
            self.run_ready();
            self.calls.publish(self);
            if self.remote.stopping.load(Ordering::Acquire) {
                let none_left = self.tasks.borrow().len() == 0;
                if none_left || drain().is_some_and(|deadline| self.now() >= deadline) {
                    break;
                }
            }
            let is_stopping = self.remote.stopping.load(Ordering::Relaxed);
            let asleep_since = self.enter(spin, if is_stopping { drain() } else { None });
            self.read_clock();
            if let Some(since) = asleep_since {
                let slept = self.now() - since;
                spin.record_sleep(slept);
                add(&self.counts.sleep_ns, slept.as_nanos() as u64);
            }
            self.fire_timers();
            self.reap();
            self.wake_next_iteration();
            self.publish_counters();
        }
    }

    /// Drops the remaining tasks and waits up to `wait` for in-flight operations.
    pub(crate) fn shut_down(&self, wait: Duration) -> Leftovers {
        let dropped = self.tasks.borrow().len();
        self.remote.close_control_inbox();
        self.calls.close(self);
        // Dropping a task can spawn others, so repeat until none is left.
        loop {
            let Some(future) = self.tasks.borrow_mut().take_any() else { break };
            future.release(&self.allocations);
            self.calls.publish(self);
        }
        self.cancel_event_fd();
        // Flush pending submissions, which may include wakeups for other cores.
        self.enter_kernel(0, None);
        let deadline = crate::clock::read() + wait;
        while self.ops.borrow().live() > 0 && self.now() < deadline {
            self.sleep_in_kernel(crate::clock::read(), Some(deadline));
            self.read_clock();
            self.reap();
            self.calls.publish(self);
        }
        self.remote.ring_fd.store(-1, Ordering::Release);
        Leftovers { tasks: dropped, operations: self.ops.borrow().live() }
    }

    pub(crate) fn clear_current(&self) {
        CURRENT.set(std::ptr::null());
    }

    /// Submits queued entries and collects completions. Sleeps only if the core is idle and busy-polling finds no work.
    /// Returns when the sleep began, if there was one.
    fn enter(&self, spin: &mut Spin, drain_deadline: Option<Instant>) -> Option<Instant> {
        self.arm_event_fd();
        if !self.is_idle() || self.has_completions() {
            self.enter_if_needed();
            return None;
        }
        let timer = self.timers.borrow_mut().next_deadline();
        let deadline = timer.into_iter().chain(drain_deadline).min();
        if spin.has_budget() {
            self.enter_if_needed();
            if self.has_completions() {
                return None;
            }
            let before = crate::clock::read();
            spin.poll(before, deadline, || {
                self.needs_enter() || self.has_completions() || self.remote.has_work()
            });
            add(&self.counts.spin_ns, (crate::clock::read() - before).as_nanos() as u64);
            self.enter_if_needed();
            // The task work flag alone must not keep the core awake: the kernel can leave it set until the next event.
            if self.has_completions() || self.remote.has_work() {
                return None;
            }
        }
        let before = crate::clock::read();
        if deadline.is_some_and(|deadline| deadline <= before) || !self.remote.prepare_sleep() {
            self.enter_if_needed();
            return None;
        }
        self.sleep_in_kernel(before, deadline);
        self.remote.mark_awake();
        Some(before)
    }

    fn enter_if_needed(&self) {
        if self.needs_enter() {
            self.enter_kernel(0, None);
        }
    }

    fn sleep_in_kernel(&self, now: Instant, deadline: Option<Instant>) {
        let limit = deadline.map(|deadline| deadline.since(now).max(Duration::from_nanos(1)));
        self.enter_kernel(1, limit);
    }

    fn needs_enter(&self) -> bool {
        let mut ring = self.ring.borrow_mut();
        let queue = ring.submission();
        !queue.is_empty() || queue.taskrun() || queue.cq_overflow()
    }

    fn has_completions(&self) -> bool {
        !self.ring.borrow_mut().completion().is_empty()
    }

    fn enter_kernel(&self, min_complete: usize, limit: Option<Duration>) {
        add(&self.counts.enters, 1);
        let mut ring = self.ring.borrow_mut();
        let result = match limit {
            Some(limit) => {
                let time = types::Timespec::from(limit);
                ring.submitter().submit_with_args(min_complete, &types::SubmitArgs::new().timespec(&time))
            }
            None => {
                let queued = ring.submission().len() as u32;
                const GETEVENTS: u32 = 1;
                // SAFETY: no argument is passed, so the call itself accesses only the ring.
                unsafe {
                    ring.submitter().enter::<libc::sigset_t>(queued, min_complete as u32, GETEVENTS, None)
                }
            }
        };
        if let Err(error) = result {
            assert!(is_transient(&error), "core {}: io_uring_enter: {error}", self.id);
        }
    }

    fn read_clock(&self) {
        self.now.set(crate::clock::read());
    }

    fn fire_timers(&self) {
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

    fn reap(&self) {
        loop {
            let entry = self.ring.borrow_mut().completion().next();
            let Some(entry) = entry else { return };
            add(&self.counts.completions, 1);
            match entry.user_data() {
                IGNORED | PEER => {}
                EVENT_FD => self.event_fd_armed.set(false),
                operation => {
                    let completion = Completion { result: entry.result(), flags: entry.flags() };
                    let outcome = self.ops.borrow_mut().complete(Key::from_user_data(operation), completion);
                    outcome.finish(completion);
                }
            }
        }
    }

    fn arm_event_fd(&self) {
        if self.event_fd_armed.replace(true) {
            return;
        }
        let fd = types::Fd(self.remote.raw_event_fd());
        let entry = opcode::Read::new(fd, self.event_fd_value.as_ptr().cast(), 8).build().user_data(EVENT_FD);
        // SAFETY: the boxed value and the descriptor in `Remote` both outlive the ring.
        unsafe { self.push(entry) };
    }

    fn cancel_event_fd(&self) {
        if self.event_fd_armed.get() {
            // SAFETY: a cancellation references no memory.
            unsafe { self.push(opcode::AsyncCancel::new(EVENT_FD).build().user_data(IGNORED)) };
        }
    }

    fn publish_counters(&self) {
        add(&self.counts.iterations, 1);
        let counts = &self.counts;
        let shared = &self.remote.counters;
        shared.iterations.store(counts.iterations.get(), Ordering::Relaxed);
        shared.enters.store(counts.enters.get(), Ordering::Relaxed);
        shared.submissions.store(counts.submissions.get(), Ordering::Relaxed);
        shared.completions.store(counts.completions.get(), Ordering::Relaxed);
        shared.polls.store(counts.polls.get(), Ordering::Relaxed);
        shared.spin_ns.store(counts.spin_ns.get(), Ordering::Relaxed);
        shared.sleep_ns.store(counts.sleep_ns.get(), Ordering::Relaxed);
        shared.tasks.store(self.tasks.borrow().len() as u64, Ordering::Relaxed);
    }
}

fn is_transient(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::EINTR | libc::EAGAIN | libc::ENOMEM | libc::EBUSY | libc::ETIME)
    )
}

static WAKER: RawWakerVTable = RawWakerVTable::new(|data| RawWaker::new(data, &WAKER), wake, wake, |_| {});

/// Wakes a task from any thread.
fn wake(data: *const ()) {
    let id = TaskId::from_waker_data(data);
    if try_with(|core| core.tasks.borrow_mut().wake(id, core.wake_to.get())) != Some(true) {
        wake_remotely(id);
    }
}

#[cold]
fn wake_remotely(id: TaskId) {
    let has_finished = try_with(|core| core.remote.key == id.core()) == Some(true);
    if has_finished {
        return;
    }
    let peer = try_with(|core| core.peers.iter().find(|peer| peer.key == id.core()).cloned());
    let Some(remote) = peer.flatten().or_else(|| Remote::find(id.core())) else { return };
    remote.push_woken(id);
    if try_with(|core| core.wake_peer(&remote)).is_none() {
        remote.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_locking_is_retried_only_on_enomem() {
        let mut busy = 2;
        let mut attempts = 0;
        let locked = retry_on_enomem(|| match busy {
            0 => Ok(()),
            _ => {
                busy -= 1;
                Err(io::ErrorKind::OutOfMemory.into())
            }
        });
        assert!(locked.is_ok());
        let other = retry_on_enomem(|| {
            attempts += 1;
            Err::<(), _>(io::ErrorKind::PermissionDenied.into())
        });
        assert!(other.is_err());
        assert_eq!(attempts, 1, "other errors must not be retried");
    }
}
