//! A deterministic single-threaded executor with virtual time.
//!
//! Each step polls a randomly chosen ready task and advances time slightly. When no task is ready, time jumps to the
//! next event. Killing a process drops its tasks at their current await points and leaves its submitted I/O with the
//! devices (see [`crate::disk`]).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::future::{Future, pending, poll_fn};
use std::panic::Location;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use ashlar_io::Bugs;
use parking_lot::Mutex;

use crate::log;
use crate::process::{Process, ProcessId, ProcessSettings};
use crate::random::Random;
use crate::trace::{Event, Trace};

/// Maximum virtual duration of one poll. Nonzero so that timers can fire while tasks are still ready.
const POLL_NS_MAX: u64 = 1_000;

/// Failure of a simulation run.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RunError {
    /// A check failed.
    #[error("{0}")]
    Failed(String),
    /// The run is unfinished, but no task is ready and no event is scheduled.
    #[error("deadlock; blocked tasks:\n{}", .waiting.join("\n"))]
    Deadlock {
        /// Process and spawn location of each blocked task.
        waiting: Vec<String>,
    },
    /// The run exceeded its step limit, which suggests a livelock.
    #[error("exceeded the limit of {steps} steps; remaining tasks:\n{}", .tasks.join("\n"))]
    StepLimit {
        /// The limit.
        steps: u64,
        /// Process and spawn location of each task.
        tasks: Vec<String>,
    },
}

/// How often each situation or check occurred, by name.
pub type Coverage = BTreeMap<&'static str, u64>;

type TaskId = u64;
type Ready = Arc<Mutex<Vec<TaskId>>>;

/// Waker that adds its task to the ready queue unless it is already queued.
#[derive(Debug)]
struct TaskWaker {
    task: TaskId,
    queued: AtomicBool,
    ready: Ready,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.queued.swap(true, Ordering::Relaxed) {
            self.ready.lock().push(self.task);
        }
    }
}

struct Task {
    process: ProcessId,
    spawned_at: &'static Location<'static>,
    signal: Arc<TaskWaker>,
    polls: u64,
    /// `None` while the task is being polled.
    future: Option<Pin<Box<dyn Future<Output = ()>>>>,
}

/// The future that ends a run. It may borrow from the caller, so its task holds only a placeholder.
struct Main<'a> {
    task: Option<TaskId>,
    future: Pin<&'a mut dyn Future<Output = ()>>,
}

/// A scheduled action.
pub(crate) enum TimerAction {
    Wake(Waker),
    Call(Box<dyn FnOnce()>),
}

/// Identifies a scheduled action for cancellation: due time and a unique number.
pub(crate) type TimerId = (u64, u64);

/// Something that outlives processes and has work of theirs in flight, such as a device.
pub(crate) trait ProcessObserver {
    /// Called after the tasks of a process have been dropped.
    fn process_ended(&self, process: ProcessId);

    /// Drops all work at the end of a run, to break reference cycles.
    fn run_ended(&self);
}

/// A shared handle to one simulation run.
#[derive(Clone)]
pub struct Simulation {
    inner: Rc<Inner>,
}

struct Inner {
    seed: u64,
    bugs: Bugs,
    steps_max: u64,
    now_ns: Cell<u64>,
    wall_clock_offset_ms: Cell<u64>,
    steps: Cell<u64>,
    has_latency_spikes: Cell<bool>,
    is_ordered: Cell<bool>,
    next_id: Cell<u64>,
    current: Cell<ProcessId>,
    random: RefCell<Random>,
    tasks: RefCell<BTreeMap<TaskId, Task>>,
    ready: Ready,
    events: RefCell<BTreeMap<TimerId, TimerAction>>,
    /// Tasks that wait for a number of steps.
    by_step: RefCell<BTreeMap<TimerId, Waker>>,
    /// Tasks that wait for a number of steps, or until no other task is ready.
    yielded: RefCell<BTreeMap<TimerId, Waker>>,
    processes: RefCell<Vec<Rc<Process>>>,
    observers: RefCell<Vec<Box<dyn ProcessObserver>>>,
    trace: RefCell<Trace>,
    failed: RefCell<Option<String>>,
    coverage: RefCell<Coverage>,
}

impl fmt::Debug for Simulation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Simulation(seed {}, {} ns)", self.inner.seed, self.now_ns())
    }
}

impl Simulation {
    /// Default step limit of a run, which ends a livelock. The longest runs of a cluster need about half of it.
    pub const STEPS_MAX: u64 = 4_000_000;

    /// Creates a run for a test, with [`Self::bugs_from_environment`] injected.
    pub fn new(seed: u64) -> Self {
        Self::with_limit(seed, Self::bugs_from_environment(), Self::STEPS_MAX)
    }

    /// Returns the bugs in `ASHLAR_BUGS`, with which `ops/scripts/check-bugs` shows that a test detects them.
    ///
    /// # Panics
    /// Panics if the variable names an unknown bug.
    pub fn bugs_from_environment() -> Bugs {
        std::env::var("ASHLAR_BUGS").unwrap_or_default().parse().expect("ASHLAR_BUGS names bugs")
    }

    /// Stops the rare long delays between cores and on the network, which would dominate a latency measurement.
    pub fn disable_latency_spikes(&self) {
        self.inner.has_latency_spikes.set(false);
    }

    /// Polls tasks in the order in which they were woken, and lets no time pass while any is ready. For tests that
    /// arrange one interleaving.
    pub fn schedule_in_order(&self) {
        self.inner.is_ordered.set(true);
    }

    /// Counts one occurrence of a situation or check, to show that the runs reach it.
    pub fn cover(&self, name: &'static str) {
        *self.inner.coverage.borrow_mut().entry(name).or_default() += 1;
    }

    pub(crate) fn take_coverage(&self) -> Coverage {
        self.inner.coverage.take()
    }

    pub(crate) fn has_latency_spikes(&self) -> bool {
        self.inner.has_latency_spikes.get()
    }

    /// Creates a run that fails after `steps_max` polls.
    pub fn with_limit(seed: u64, bugs: Bugs, steps_max: u64) -> Self {
        let inner = Inner {
            seed,
            bugs,
            steps_max,
            // Start above zero, as a real monotonic clock would.
            now_ns: Cell::new(1_000_000_000),
            wall_clock_offset_ms: Cell::new(0),
            steps: Cell::new(0),
            has_latency_spikes: Cell::new(true),
            is_ordered: Cell::new(false),
            next_id: Cell::new(0),
            current: Cell::new(ProcessId::SCENARIO),
            random: RefCell::new(Random::new(seed)),
            tasks: RefCell::default(),
            ready: Ready::default(),
            events: RefCell::default(),
            by_step: RefCell::default(),
            yielded: RefCell::default(),
            processes: RefCell::default(),
            observers: RefCell::default(),
            trace: RefCell::default(),
            coverage: RefCell::default(),
            failed: RefCell::default(),
        };
        let this = Self { inner: Rc::new(inner) };
        // The scenario runs in its own process, which is never killed.
        this.start_process(ProcessSettings::named("scenario"));
        this
    }

    pub fn seed(&self) -> u64 {
        self.inner.seed
    }

    /// Returns the injected bugs.
    pub fn bugs(&self) -> Bugs {
        self.inner.bugs
    }

    /// Returns how far the wall clocks of all machines are ahead, in milliseconds. Monotonic clocks are not affected.
    pub fn wall_clock_offset_ms(&self) -> &Cell<u64> {
        &self.inner.wall_clock_offset_ms
    }

    /// Returns the virtual time in nanoseconds, without clock drift.
    pub fn now_ns(&self) -> u64 {
        self.inner.now_ns.get()
    }

    /// Returns the number of polls so far.
    pub fn steps(&self) -> u64 {
        self.inner.steps.get()
    }

    /// Returns a new independent random number generator.
    pub fn random(&self) -> Random {
        self.inner.random.borrow_mut().fork()
    }

    /// Appends an event to the trace.
    pub fn trace(&self, event: Event) {
        self.inner.trace.borrow_mut().push(self.now_ns(), event);
    }

    /// Appends a message to the trace.
    pub fn note(&self, note: impl Into<String>) {
        self.trace(Event::Note(note.into()));
    }

    /// Returns the hash of all events so far.
    pub fn trace_hash(&self) -> u64 {
        self.inner.trace.borrow().hash()
    }

    /// Keeps the last `count` events from now on.
    pub fn keep_events(&self, count: usize) {
        self.inner.trace.borrow_mut().set_capacity(count);
    }

    /// Formats up to `count` of the most recent retained events.
    pub fn trace_tail(&self, count: usize) -> String {
        self.inner.trace.borrow().tail(count)
    }

    /// Fails the run before the next poll. Only the first failure is reported.
    pub fn fail(&self, message: impl Into<String>) {
        self.inner.failed.borrow_mut().get_or_insert(message.into());
    }

    pub(crate) fn start_process(&self, settings: ProcessSettings) -> Rc<Process> {
        let process = {
            let mut processes = self.inner.processes.borrow_mut();
            let id = ProcessId(processes.len());
            processes.push(Rc::new(Process::new(id, settings, self.random())));
            Rc::clone(&processes[id.0])
        };
        self.trace(Event::Started { process: process.name() });
        process
    }

    pub(crate) fn process(&self, id: ProcessId) -> Rc<Process> {
        Rc::clone(&self.inner.processes.borrow()[id.0])
    }

    pub(crate) fn add_observer(&self, observer: Box<dyn ProcessObserver>) {
        self.inner.observers.borrow_mut().push(observer);
    }

    /// Kills a process and drops its tasks. Each of its in-flight device operations completes normally, partially, late
    /// or not at all (PROTOCOL S18). Completed writes are unaffected.
    pub fn kill(&self, process: ProcessId) {
        self.end_process(process);
        self.notify_observers(process);
    }

    pub(crate) fn notify_observers(&self, ended: ProcessId) {
        for observer in self.inner.observers.borrow().iter() {
            observer.process_ended(ended);
        }
    }

    /// Drops the tasks of a process, and leaves its submitted I/O as it is.
    pub(crate) fn end_process(&self, process: ProcessId) {
        self.process(process).end();
        let removed: Vec<Task> = {
            let mut tasks = self.inner.tasks.borrow_mut();
            let ids: Vec<_> =
                tasks.iter().filter(|(_, task)| task.process == process).map(|(id, _)| *id).collect();
            ids.iter().filter_map(|id| tasks.remove(id)).collect()
        };
        let tasks = removed.len();
        drop(removed);
        self.trace(Event::Killed { process: self.process(process).name(), tasks });
    }

    /// Suspends a process for `duration`. Its clock keeps running.
    pub fn suspend(&self, process: ProcessId, duration: Duration) {
        let until = self.now_ns() + nanos(duration);
        self.note(format!("{} is suspended for {duration:?}", self.process(process).name()));
        self.process(process).suspend_until(until);
    }

    pub(crate) fn spawn(
        &self,
        process: ProcessId,
        spawned_at: &'static Location<'static>,
        future: impl Future<Output = ()> + 'static,
    ) -> Option<TaskId> {
        if !self.process(process).is_alive() {
            return None;
        }
        let task = self.fresh_id();
        let signal = Arc::new(TaskWaker {
            task,
            queued: AtomicBool::new(false),
            ready: Arc::clone(&self.inner.ready),
        });
        let entry = Task {
            process,
            spawned_at,
            signal: Arc::clone(&signal),
            polls: 0,
            future: Some(Box::pin(future)),
        };
        self.inner.tasks.borrow_mut().insert(task, entry);
        signal.wake();
        Some(task)
    }

    fn fresh_id(&self) -> u64 {
        let id = self.inner.next_id.get();
        self.inner.next_id.set(id + 1);
        id
    }

    /// Schedules an action at the given virtual time.
    pub(crate) fn schedule(&self, at_ns: u64, action: TimerAction) -> TimerId {
        let id = (at_ns, self.fresh_id());
        self.inner.events.borrow_mut().insert(id, action);
        id
    }

    /// Calls `action` after `delay`, outside of any process. Cheaper than a task.
    pub fn after(&self, delay: Duration, action: impl FnOnce() + 'static) {
        self.schedule(self.now_ns() + nanos(delay), TimerAction::Call(Box::new(action)));
    }

    /// Returns the name of the process whose task was polled last.
    pub(crate) fn current_process(&self) -> Rc<str> {
        self.process(self.inner.current.get()).name()
    }

    pub(crate) fn cancel(&self, id: TimerId) {
        let canceled = self.inner.events.borrow_mut().remove(&id);
        drop(canceled);
    }

    /// Waits for `count` polls, so that a fault can be injected between any two.
    pub async fn after_steps(&self, count: u64) {
        self.wait_in(&self.inner.by_step, count).await;
    }

    /// Yields for as many polls as there are ready tasks, or until no task is ready.
    pub(crate) async fn after_ready(&self) {
        let ready = self.inner.ready.lock().len();
        self.wait_in(&self.inner.yielded, ready as u64 + 1).await;
    }

    async fn wait_in(&self, queue: &RefCell<BTreeMap<TimerId, Waker>>, count: u64) {
        let mut waiting = None;
        poll_fn(|context| {
            let Some(id) = waiting else {
                let id = (self.steps() + count, self.fresh_id());
                waiting = Some(id);
                queue.borrow_mut().insert(id, context.waker().clone());
                return Poll::Pending;
            };
            match queue.borrow_mut().get_mut(&id) {
                Some(waker) => {
                    waker.clone_from(context.waker());
                    Poll::Pending
                }
                None => Poll::Ready(()),
            }
        })
        .await;
    }

    /// Runs the simulation until `main` returns. `main` runs in the scenario's process.
    #[track_caller]
    pub fn run<T>(&self, main: impl Future<Output = T>) -> Result<T, RunError> {
        let result = RefCell::new(None);
        let future = pin!(async {
            let value = main.await;
            result.replace(Some(value));
        });
        let mut main = Main { task: self.spawn(ProcessId::SCENARIO, Location::caller(), pending()), future };
        log::traced(self, || self.run_until(&mut main, &result))
    }

    fn run_until<T>(&self, main: &mut Main<'_>, result: &RefCell<Option<T>>) -> Result<T, RunError> {
        loop {
            if let Some(message) = self.inner.failed.borrow_mut().take() {
                return Err(RunError::Failed(message));
            }
            if let Some(value) = result.borrow_mut().take() {
                return Ok(value);
            }
            if self.steps() >= self.inner.steps_max {
                return Err(RunError::StepLimit { steps: self.steps(), tasks: self.task_names() });
            }
            if !self.step(main) {
                return Err(RunError::Deadlock { waiting: self.task_names() });
            }
        }
    }

    fn task_names(&self) -> Vec<String> {
        let name = |task: &Task| {
            let name = self.process(task.process).name();
            format!("  {name}: {}, polled {} times", task.spawned_at, task.polls)
        };
        self.inner.tasks.borrow().values().map(name).collect()
    }

    /// Advances the simulation by one step. Returns `false` if nothing can run.
    fn step(&self, main: &mut Main<'_>) -> bool {
        self.fire_due();
        let steps = self.steps();
        for queue in [&self.inner.by_step, &self.inner.yielded] {
            while let Some(waker) = pop_until(queue, steps) {
                waker.wake();
            }
        }
        if let Some(task) = self.choose() {
            self.poll(task, main);
            return true;
        }
        if let Some(waker) = pop_until(&self.inner.yielded, u64::MAX) {
            waker.wake();
            return true;
        }
        let next = self.inner.events.borrow().first_key_value().map(|((due_ns, _), _)| *due_ns);
        let Some(at_ns) = next else { return false };
        self.inner.now_ns.set(self.now_ns().max(at_ns));
        true
    }

    fn fire_due(&self) {
        while let Some(action) = pop_until(&self.inner.events, self.now_ns()) {
            match action {
                TimerAction::Wake(waker) => waker.wake(),
                TimerAction::Call(call) => call(),
            }
        }
    }

    fn choose(&self) -> Option<TaskId> {
        let mut ready = self.inner.ready.lock();
        if ready.is_empty() {
            return None;
        }
        if self.inner.is_ordered.get() {
            return Some(ready.remove(0));
        }
        let index = self.inner.random.borrow_mut().index(ready.len());
        Some(ready.swap_remove(index))
    }

    fn poll(&self, id: TaskId, main: &mut Main<'_>) {
        let mut tasks = self.inner.tasks.borrow_mut();
        // The task may have been dropped after it was woken.
        let Some(task) = tasks.get_mut(&id) else { return };
        task.signal.queued.store(false, Ordering::Relaxed);
        let Some(mut future) = task.future.take() else { return };
        task.polls += 1;
        let process = task.process;
        let signal = Arc::clone(&task.signal);
        drop(tasks);
        let process = self.process(process);
        let waker = Waker::from(signal);
        if let Some(until) = process.suspended(self.now_ns()) {
            self.schedule(until, TimerAction::Wake(waker));
            self.put_back(id, future);
            return;
        }
        self.inner.steps.set(self.steps() + 1);
        self.inner.trace.borrow_mut().hash_value(id);
        self.inner.current.set(process.id());
        process.read_clock(self.now_ns());
        let context = &mut Context::from_waker(&waker);
        let ended = if main.task == Some(id) {
            main.future.as_mut().poll(context).is_ready()
        } else {
            future.as_mut().poll(context).is_ready()
        };
        if !self.inner.is_ordered.get() {
            self.inner.now_ns.set(self.now_ns() + self.inner.random.borrow_mut().below(POLL_NS_MAX));
        }
        if ended {
            let task = self.inner.tasks.borrow_mut().remove(&id);
            drop(task);
        } else {
            self.put_back(id, future);
        }
    }

    fn put_back(&self, id: TaskId, future: Pin<Box<dyn Future<Output = ()>>>) {
        // A task that killed its own process has been removed, so its future is dropped here.
        let mut left_over = Some(future);
        if let Some(task) = self.inner.tasks.borrow_mut().get_mut(&id) {
            task.future = left_over.take();
        }
        drop(left_over);
    }

    /// Drops all tasks and events to break reference cycles.
    pub fn finish(&self) {
        let processes = self.inner.processes.borrow().clone();
        for process in &processes {
            process.end();
        }
        let tasks = self.inner.tasks.take();
        drop(tasks);
        let observers = self.inner.observers.take();
        for observer in &observers {
            observer.run_ended();
        }
        let events = self.inner.events.take();
        drop(events);
        self.inner.by_step.take();
        self.inner.yielded.take();
    }
}

/// Removes and returns the first entry if it is due at `now`.
fn pop_until<T>(queue: &RefCell<BTreeMap<TimerId, T>>, now: u64) -> Option<T> {
    let mut queue = queue.borrow_mut();
    let first = queue.first_entry()?;
    let (due, _) = *first.key();
    if due <= now { Some(first.remove()) } else { None }
}

pub(crate) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
