//! Starting and stopping the data cores, and running functions on them.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use atomic_waker::AtomicWaker;
use crossbeam_queue::ArrayQueue;

use crate::arena::{Arena, BufferCounts};
use crate::balancing::BalancerThread;
use crate::clock::Instant;
use crate::core::{Core, SendCore};
use crate::layout::{Layout, Machine, Threads};
use crate::limits::{CORE_NICE, SPIN_MAX};
use crate::numa::{NumaNode, Topology};
use crate::remote::Remote;
use crate::stages::Stages;
use crate::sys::ThreadHandle;
use crate::thread::{DataThread, RemoteThread, Request, Shared};
use crate::{CoreId, Error, sys};

#[derive(Debug, Clone)]
pub struct CoresConfig {
    /// One entry per data core: the CPU that it contributes, or `None` to leave the threads unpinned. A core stays on
    /// the NUMA node of its CPU, and threads are pinned to these CPUs while a node has several.
    pub cpus: Vec<Option<usize>>,
    /// Whether threads stay on `cpus`. Otherwise the only thread of a NUMA node may use any of that node's CPUs.
    pub is_confined: bool,
    pub threads: Threads,
    /// Buffers per core.
    pub buffers: BufferCounts,
    /// Whether to register the buffers with io_uring. That speeds up file I/O but not sockets, and counts against the
    /// locked-memory limit, which all of a user's processes share.
    pub register_buffers: bool,
    /// Maximum busy-poll time before sleeping, capped at [`SPIN_MAX`]. Zero disables busy-polling.
    pub spin: Duration,
}

impl CoresConfig {
    /// Returns a configuration for `count` unpinned cores, each with a thread of its own.
    pub fn unpinned(count: usize) -> Self {
        Self {
            cpus: vec![None; count],
            is_confined: false,
            threads: Threads::for_tests(Threads::Fixed(count)),
            buffers: BufferCounts::default(),
            register_buffers: true,
            spin: SPIN_MAX,
        }
    }
}

/// The running data cores. Dropping it without [`Cores::stop`] stops them without waiting for their tasks.
pub struct Cores {
    handle: CoresHandle,
    shared: Shared,
    threads: Vec<thread::JoinHandle<Vec<SendCore>>>,
    balancer: Option<BalancerThread>,
}

impl fmt::Debug for Cores {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cores").field("handle", &self.handle).finish_non_exhaustive()
    }
}

/// A handle to the data cores that can be used from any thread.
#[derive(Clone)]
pub struct CoresHandle {
    remotes: Arc<[Arc<Remote>]>,
    threads: Arc<[Arc<RemoteThread>]>,
}

impl fmt::Debug for CoresHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CoresHandle").field("cores", &self.remotes.len()).finish()
    }
}

/// Activity counters of one core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CoreCounters {
    /// Task polls.
    pub polls: u64,
    /// Current number of tasks.
    pub tasks: u64,
    /// Moves to another thread.
    pub moves: u64,
    /// The thread that runs the core now, as an index into [`CoresHandle::thread_counters`].
    pub thread: usize,
}

/// Activity counters of one data thread. The three times add up to the time since it started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ThreadCounters {
    /// Event loop iterations.
    pub iterations: u64,
    /// `io_uring_enter` system calls.
    pub enters: u64,
    pub submissions: u64,
    pub completions: u64,
    /// Nanoseconds spent working, or waiting for a CPU to work on.
    pub busy_ns: u64,
    /// Nanoseconds spent busy-polling.
    pub spin_ns: u64,
    /// Nanoseconds asleep in the kernel, including a sleep in progress.
    pub sleep_ns: u64,
    /// The number of cores that the thread runs now.
    pub cores: usize,
}

impl Cores {
    /// Starts the configured cores. On failure, no thread is left running.
    pub fn start(config: &CoresConfig) -> Result<Self, Error> {
        let topology = Topology::system();
        let layout = Layout::plan(config, &topology, &Machine::detect())?;
        let (mut cores, arena) = Self::prepare(config, &layout, &topology, sys::bind_memory)?;
        let handles = cores.spawn_threads(&layout).inspect_err(|_| cores.shared.exit_threads())?;
        cores.send_cores(&arena);
        if config.threads == Threads::Balanced && layout.can_move_cores() {
            let balancer = BalancerThread::start(layout, cores.shared.clone(), handles);
            cores.balancer = Some(balancer.map_err(|source| Error::Balancer { source })?);
        }
        Ok(cores)
    }

    /// Runs an async function on one core, using only the calling thread, then stops the core like [`Cores::stop`].
    /// Useful for instruction-level profiling, because no other thread is involved.
    ///
    /// # Panics
    /// Unless exactly one core is configured.
    pub fn run_here<T, F, Fut>(config: &CoresConfig, drain: Duration, function: F) -> Result<T, Error>
    where
        T: Send + 'static,
        F: FnOnce() -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        assert_eq!(config.cpus.len(), 1, "run_here requires exactly one core");
        let config = CoresConfig { threads: Threads::Fixed(1), ..config.clone() };
        let topology = Topology::system();
        let layout = Layout::plan(&config, &topology, &Machine::detect())?;
        let (cores, arena) = Self::prepare(&config, &layout, &topology, sys::bind_memory)?;
        let (thread, _) = set_up_thread(0, layout.initial_cpus(0), cores.shared.clone())?;
        cores.send_cores(&arena);
        let handle = cores.handle();
        let reply = cores.handle.run_on(CoreId(0), move || async move {
            let value = function().await;
            handle.request_stop(drain);
            value
        });
        Self::check_leaks(run_or_abort(0, thread))?;
        reply.wait()
    }

    /// Allocates the state that cores and threads share. `bind` assigns memory to a NUMA node.
    fn prepare(
        config: &CoresConfig,
        layout: &Layout,
        topology: &Topology,
        mut bind: impl FnMut(libc::iovec, NumaNode) -> std::io::Result<()>,
    ) -> Result<(Self, Arc<Arena>), Error> {
        let count = config.cpus.len();
        let mut threads = Vec::new();
        for index in 0..layout.thread_count() {
            let thread = RemoteThread::new(index).map_err(|source| Error::Start {
                thread: index,
                operation: "create an eventfd and receive buffers",
                source,
            })?;
            threads.push(Arc::new(thread));
        }
        let threads: Arc<[Arc<RemoteThread>]> = threads.into();
        let mut remotes = Vec::with_capacity(count);
        for (index, cpu) in config.cpus.iter().enumerate() {
            let id = CoreId(index as u16);
            let numa_node = cpu.and_then(|cpu| topology.cpu_node(cpu));
            remotes.push(Remote::new(id, count, numa_node, Arc::clone(&threads), layout.initial_thread(id)));
        }
        let arena = Arena::new(config.buffers, count)
            .map_err(|source| Error::Arena { bytes: count * config.buffers.bytes(), source })?;
        // The first ring to register the arena faults in all of it, by default on the node of that ring's thread.
        for (region, remote) in arena.regions().into_iter().zip(&remotes) {
            if let Some(node) = remote.numa_node
                && let Err(error) = bind(region, node)
            {
                tracing::info!(core = %remote.id, node = node.0, %error,
                    "failed to bind I/O buffers to their NUMA node; on a multi-socket machine, allow mbind(2)");
            }
        }
        let arena = Arc::new(arena);
        let handle = CoresHandle { remotes: remotes.into(), threads };
        let shared = Shared {
            threads: Arc::clone(&handle.threads),
            cores: Arc::clone(&handle.remotes),
            arena: config.register_buffers.then(|| Arc::clone(&arena)),
            spin: config.spin,
            rotates: matches!(config.threads, Threads::Rotating(_)),
            running: Arc::new(AtomicUsize::new(count)),
            balancer_pause: Arc::default(),
        };
        Ok((Cores { handle, shared, threads: Vec::new(), balancer: None }, arena))
    }

    /// Starts the data threads, and waits until all have their rings.
    fn spawn_threads(&mut self, layout: &Layout) -> Result<Vec<ThreadHandle>, Error> {
        let mut outcomes = Vec::new();
        for index in 0..layout.thread_count() {
            let (started, outcome) = mpsc::channel();
            let cpus = layout.initial_cpus(index).to_vec();
            let shared = self.shared.clone();
            let thread = thread::Builder::new()
                .name(format!("data-{index}"))
                .spawn(move || thread_main(index, &cpus, shared, &started))
                .map_err(|source| Error::Start { thread: index, operation: "spawn thread", source })?;
            self.threads.push(thread);
            outcomes.push(outcome);
        }
        outcomes.iter().map(|outcome| outcome.recv().expect("a thread reports how it started")).collect()
    }

    /// Creates the cores, and sends each to its first thread.
    fn send_cores(&self, arena: &Arc<Arena>) {
        for remote in self.handle.remotes.iter() {
            let core = Core::new(remote.id, Arc::clone(&self.handle.remotes), Arc::clone(arena));
            let thread = remote.assigned.load(Ordering::Relaxed);
            self.handle.threads[thread].send(Request::Adopt(SendCore::new(Box::new(core))));
        }
    }

    /// Returns a handle that can be used from any thread.
    pub fn handle(&self) -> CoresHandle {
        self.handle.clone()
    }

    /// Requests shutdown (see [`crate::stop_requested`]), waits up to `drain` for tasks to finish, then drops the rest.
    ///
    /// # Errors
    /// [`Error::Leaked`] if tasks, operations or buffers were left over. The cores are stopped regardless.
    pub fn stop(mut self, drain: Duration) -> Result<(), Error> {
        self.stop_all(drain)
    }

    fn stop_all(&mut self, drain: Duration) -> Result<(), Error> {
        // The balancer must not bind a thread that has exited, because its ID can be reused.
        self.balancer = None;
        self.handle.request_stop(drain);
        // A panic aborts the process, so joining cannot fail.
        let stopped_cores = self.threads.drain(..).filter_map(|thread| thread.join().ok()).flatten();
        Self::check_leaks(stopped_cores.collect())
    }

    /// Returns an error if any core stopped with unfinished tasks, operations or buffers.
    fn check_leaks(stopped_cores: Vec<SendCore>) -> Result<(), Error> {
        let mut result = Ok(());
        for core in stopped_cores.into_iter().map(SendCore::into_inner) {
            let tasks = core.dropped_tasks();
            let operations = core.ops.borrow().live();
            let buffers = core.pool.outstanding();
            if tasks + operations + buffers > 0 {
                result = Err(Error::Leaked { core: core.id, tasks, operations, buffers });
            }
            if operations + buffers > 0 {
                // The kernel or a buffer's owner may still write to the arena or to a receive buffer, so leak them
                // instead of unmapping them.
                std::mem::forget(core);
            }
        }
        result
    }
}

impl Drop for Cores {
    fn drop(&mut self) {
        if !self.threads.is_empty() {
            // Callers that need the error use `stop`.
            let _ = self.stop_all(Duration::ZERO);
        }
    }
}

fn thread_main(
    index: usize,
    cpus: &[usize],
    shared: Shared,
    started: &mpsc::Sender<Result<ThreadHandle, Error>>,
) -> Vec<SendCore> {
    // The receiver is only gone if startup has already failed.
    match set_up_thread(index, cpus, shared) {
        Ok((thread, handle)) => {
            let _ = started.send(Ok(handle));
            run_or_abort(index, thread)
        }
        Err(error) => {
            let _ = started.send(Err(error));
            Vec::new()
        }
    }
}

/// Makes the calling thread a data thread. It is bound to `cpus`, unless that is empty.
fn set_up_thread(index: usize, cpus: &[usize], shared: Shared) -> Result<(DataThread, ThreadHandle), Error> {
    sys::set_thread_nice(CORE_NICE);
    let handle = ThreadHandle::current().map_err(|source| Error::Start {
        thread: index,
        operation: "find the thread's CPU clock",
        source,
    })?;
    if !cpus.is_empty() {
        handle.bind(cpus).map_err(|source| Error::Start {
            thread: index,
            operation: "pin thread to CPU",
            source,
        })?;
    }
    Ok((DataThread::new(index, shared)?, handle))
}

/// Aborts on a panic: the surviving cores could otherwise acknowledge writes that are never executed.
fn run_or_abort(index: usize, thread: DataThread) -> Vec<SendCore> {
    let guard = AbortOnPanic(index);
    let stopped_cores = thread.run();
    std::mem::forget(guard);
    stopped_cores
}

struct AbortOnPanic(usize);

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        eprintln!("data thread {} panicked; aborting the process", self.0);
        std::process::abort();
    }
}

type BoxedTask = Pin<Box<dyn Future<Output = ()>>>;

impl CoresHandle {
    fn request_stop(&self, drain: Duration) {
        let deadline = crate::clock::read() + drain;
        for remote in self.remotes.iter() {
            remote.request_stop(deadline);
        }
    }

    /// Returns the number of cores.
    pub fn count(&self) -> usize {
        self.remotes.len()
    }

    pub fn ids(&self) -> impl Iterator<Item = CoreId> + use<> {
        (0..self.remotes.len() as u16).map(CoreId)
    }

    /// Returns the NUMA node of a core, or `None` if the core is not pinned or its node is unknown.
    pub fn numa_node(&self, core: CoreId) -> Option<NumaNode> {
        self.remotes.get(core.index())?.numa_node
    }

    /// Records how many lanes a core runs, so that new connections can prefer other cores.
    pub fn set_lane_count(&self, core: CoreId, lanes: usize) {
        if let Some(remote) = self.remotes.get(core.index()) {
            remote.lanes.store(lanes, Ordering::Relaxed);
        }
    }

    /// Returns the number recorded by [`CoresHandle::set_lane_count`], initially zero.
    pub fn lane_count(&self, core: CoreId) -> usize {
        self.remotes.get(core.index()).map_or(0, |remote| remote.lanes.load(Ordering::Relaxed))
    }

    /// Returns a core's counters, or zeroes if the core does not exist.
    pub fn counters(&self, core: CoreId) -> CoreCounters {
        let Some(remote) = self.remotes.get(core.index()) else { return CoreCounters::default() };
        let counters = &remote.counters;
        CoreCounters {
            polls: counters.polls.load(Ordering::Relaxed),
            tasks: counters.tasks.load(Ordering::Relaxed),
            moves: counters.moves.get(),
            thread: counters.thread.load(Ordering::Relaxed),
        }
    }

    /// Returns the counters of all data threads, including those that run no core now.
    pub fn thread_counters(&self) -> Vec<ThreadCounters> {
        self.threads.iter().map(|thread| read_counters(thread, crate::clock::read())).collect()
    }

    /// Returns the per-stage latency of host commands, summed over all cores.
    pub fn stages(&self) -> Stages {
        let mut sum = Stages::default();
        for remote in self.remotes.iter() {
            remote.stages.add_to(&mut sum);
        }
        sum
    }

    /// Runs an async function on a core. The result can be awaited anywhere, or obtained with the blocking
    /// [`Reply::wait`] outside the data cores. This allocates, so the I/O path uses [`crate::call()`] instead.
    pub fn run_on<T, F, Fut>(&self, core: CoreId, function: F) -> Reply<T>
    where
        T: Send + 'static,
        F: FnOnce() -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        let shared = Arc::new(ReplySlot::new());
        let sender = ReplySender(Arc::clone(&shared));
        let reply = Reply { core, shared };
        self.spawn_on(core, Box::new(move || Box::pin(async move { sender.send(function().await) })));
        reply
    }

    /// The part of [`Self::run_on`] that is not compiled again for each of its many callers. If the core does not
    /// exist, dropping the task resolves its reply to [`Error::Stopped`].
    fn spawn_on(&self, core: CoreId, create: Box<dyn FnOnce() -> BoxedTask + Send>) {
        let Some(remote) = self.remotes.get(core.index()) else { return };
        let closure = move || crate::spawn_now(crate::allocations::as_management(create));
        if crate::context::try_with_core(|current| Arc::ptr_eq(&current.peers, &self.remotes)) == Some(true) {
            crate::post(core, closure);
        } else {
            remote.push_control_closure(Box::new(closure));
        }
    }
}

fn read_counters(thread: &RemoteThread, now: Instant) -> ThreadCounters {
    let counters = &thread.counters;
    let spin_ns = counters.spin_ns.get();
    let sleep_ns = counters.sleep.total_ns(now);
    ThreadCounters {
        iterations: counters.iterations.get(),
        enters: counters.enters.get(),
        submissions: counters.submissions.get(),
        completions: counters.completions.get(),
        busy_ns: (now.since(thread.created).as_nanos() as u64).saturating_sub(spin_ns + sleep_ns),
        spin_ns,
        sleep_ns,
        cores: counters.cores.load(Ordering::Relaxed),
    }
}

struct ReplySlot<T> {
    value: ArrayQueue<T>,
    /// The sender was dropped, possibly after sending a value. Set before the waker is taken.
    closed: AtomicBool,
    waker: AtomicWaker,
}

impl<T> ReplySlot<T> {
    fn new() -> Self {
        Self { value: ArrayQueue::new(1), closed: AtomicBool::new(false), waker: AtomicWaker::new() }
    }

    /// Marks the slot closed and returns the registered waker. A receiver that registers later sees the flag.
    fn close(&self) -> Option<Waker> {
        self.closed.store(true, Ordering::Release);
        self.waker.take()
    }

    /// Polls for the value. Resolves to `None` if the sender was dropped without sending.
    fn poll(&self, context: &mut Context<'_>) -> Poll<Option<T>> {
        self.waker.register(context.waker());
        // Load the flag first: the sender stores the value before closing.
        let closed = self.closed.load(Ordering::Acquire);
        match self.value.pop() {
            Some(value) => Poll::Ready(Some(value)),
            None if closed => Poll::Ready(None),
            None => Poll::Pending,
        }
    }
}

struct ReplySender<T>(Arc<ReplySlot<T>>);

impl<T> ReplySender<T> {
    fn send(&self, value: T) {
        // Cannot fail: only one value is ever sent.
        let _ = self.0.value.push(value);
    }
}

impl<T> Drop for ReplySender<T> {
    fn drop(&mut self) {
        if let Some(waker) = self.0.close() {
            waker.wake();
        }
    }
}

/// The pending result of [`CoresHandle::run_on`]. Dropping it does not cancel the function.
pub struct Reply<T> {
    core: CoreId,
    shared: Arc<ReplySlot<T>>,
}

impl<T> fmt::Debug for Reply<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reply").field("core", &self.core).finish_non_exhaustive()
    }
}

impl<T> Future for Reply<T> {
    type Output = Result<T, Error>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let core = self.core;
        self.shared.poll(context).map(|value| value.ok_or(Error::Stopped { core }))
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

impl<T> Reply<T> {
    /// Blocks the thread until the result is available. Must not be called on a data core.
    pub fn wait(mut self) -> Result<T, Error> {
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        let mut context = Context::from_waker(&waker);
        loop {
            if let Poll::Ready(result) = Pin::new(&mut self).poll(&mut context) {
                return result;
            }
            thread::park();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[derive(Default)]
    struct WakeCounter(AtomicUsize);

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    fn reply<T>() -> (ReplySender<T>, Reply<T>) {
        let shared = Arc::new(ReplySlot::new());
        (ReplySender(Arc::clone(&shared)), Reply { core: CoreId(3), shared })
    }

    fn poll<T>(reply: &mut Reply<T>, waker: &Waker) -> Poll<Result<T, Error>> {
        Pin::new(reply).poll(&mut Context::from_waker(waker))
    }

    #[test]
    fn poll_during_sender_drop_returns_stopped() {
        let (sender, mut reply) = reply::<u8>();
        // Simulate a sender in the middle of `drop`: it has looked for a waker and found none.
        assert!(sender.0.close().is_none());
        let result = poll(&mut reply, Waker::noop());
        assert!(
            matches!(result, Poll::Ready(Err(Error::Stopped { core: CoreId(3) }))),
            "a pending reply would never be woken"
        );
    }

    #[test]
    fn sender_drop_wakes_receiver_with_or_without_value() {
        for value in [None, Some(7)] {
            let (sender, mut reply) = reply::<u8>();
            let wakes = Arc::new(WakeCounter::default());
            let waker = Waker::from(Arc::clone(&wakes));
            assert!(poll(&mut reply, &waker).is_pending());
            if let Some(value) = value {
                sender.send(value);
            }
            drop(sender);
            assert_eq!(wakes.0.load(Ordering::SeqCst), 1);
            match (poll(&mut reply, &waker), value) {
                (Poll::Ready(Ok(received)), Some(sent)) => assert_eq!(received, sent),
                (Poll::Ready(Err(Error::Stopped { .. })), None) => {}
                (other, _) => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn buffers_of_pinned_cores_are_bound_before_any_ring_exists() {
        let sysfs = crate::numa::tests::four_sockets();
        let config =
            CoresConfig { cpus: vec![Some(7), None, Some(0), Some(5), Some(2)], ..CoresConfig::unpinned(5) };
        let mut bound = Vec::new();
        let bind = |region: libc::iovec, node: NumaNode| {
            bound.push((region.iov_base, region.iov_len, node.0));
            // A failure must not prevent startup or further bindings.
            Err(std::io::ErrorKind::PermissionDenied.into())
        };
        let topology = Topology::at(sysfs.path());
        let layout = Layout::plan(&config, &topology, &Machine::detect()).expect("plan threads");
        let (cores, arena) = Cores::prepare(&config, &layout, &topology, bind).expect("prepare");
        let regions = arena.regions();
        let expected = [(0, 3), (2, 0), (3, 1), (4, 2)];
        assert_eq!(bound, expected.map(|(core, node)| (regions[core].iov_base, regions[core].iov_len, node)));
        assert_eq!(cores.handle().numa_node(CoreId(0)), Some(NumaNode(3)));
    }

    #[test]
    fn run_on_nonexistent_core_fails_immediately() {
        let handle = CoresHandle { remotes: Arc::new([]), threads: Arc::new([]) };
        let result = handle.run_on(CoreId(0), || async {}).wait();
        assert!(matches!(result, Err(Error::Stopped { core: CoreId(0) })));
    }

    #[test]
    fn concurrent_send_and_wait_lose_no_wakeup() {
        for round in 0..2000 {
            let (sender, reply) = reply::<u32>();
            let barrier = Arc::new(Barrier::new(2));
            let thread_barrier = Arc::clone(&barrier);
            let other = thread::spawn(move || {
                thread_barrier.wait();
                if round % 2 == 0 {
                    sender.send(round);
                }
            });
            barrier.wait();
            // Hangs if the wakeup is lost.
            let result = reply.wait();
            assert_eq!(result.ok(), (round % 2 == 0).then_some(round));
            other.join().expect("join thread");
        }
    }
}
