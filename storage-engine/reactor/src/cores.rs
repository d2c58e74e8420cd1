//! Starting and stopping the data cores, and running functions on them.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use atomic_waker::AtomicWaker;
use crossbeam_queue::ArrayQueue;

use crate::arena::{Arena, BufferCounts};
use crate::clock::Instant;
use crate::core::{Core, Leftovers};
use crate::limits::{CANCEL_WAIT, CORE_NICE, SPIN_MAX};
use crate::numa::{NumaNode, Topology};
use crate::remote::Remote;
use crate::spin::Spin;
use crate::stages::Stages;
use crate::{CoreId, Error, sys};

#[derive(Debug, Clone)]
pub struct CoresConfig {
    /// One entry per data core: the CPU to pin its thread to, or `None` to leave it unpinned.
    pub cpus: Vec<Option<usize>>,
    /// Buffers per core.
    pub buffers: BufferCounts,
    /// Whether to register the buffers with io_uring. That speeds up file I/O but not sockets, and counts against the
    /// locked-memory limit, which all of a user's processes share.
    pub register_buffers: bool,
    /// Maximum busy-poll time before sleeping, capped at [`SPIN_MAX`]. Zero disables busy-polling.
    pub spin: Duration,
}

impl CoresConfig {
    /// Returns a configuration for `count` unpinned cores.
    pub fn unpinned(count: usize) -> Self {
        Self {
            cpus: vec![None; count],
            buffers: BufferCounts::default(),
            register_buffers: true,
            spin: SPIN_MAX,
        }
    }
}

/// The running data cores. Dropping it without [`Cores::stop`] stops them without waiting for their tasks.
#[derive(Debug)]
pub struct Cores {
    handle: CoresHandle,
    threads: Vec<thread::JoinHandle<Option<StoppedCore>>>,
    drain_until: Arc<AtomicU64>,
}

/// A handle to the data cores that can be used from any thread.
#[derive(Clone)]
pub struct CoresHandle {
    remotes: Arc<[Arc<Remote>]>,
}

impl fmt::Debug for CoresHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CoresHandle").field("cores", &self.remotes.len()).finish()
    }
}

struct StoppedCore {
    core: Core,
    leftovers: Leftovers,
}

// SAFETY: the core is sent only after its loop has exited and its tasks are dropped, so it is never used by two
// threads. The receiver only reads counts and drops it.
unsafe impl Send for StoppedCore {}

/// Activity counters of one core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CoreCounters {
    /// Event loop iterations.
    pub iterations: u64,
    /// `io_uring_enter` system calls.
    pub enters: u64,
    pub submissions: u64,
    pub completions: u64,
    pub polls: u64,
    /// Nanoseconds spent busy-polling.
    pub spin_ns: u64,
    /// Nanoseconds asleep in the kernel. Busy time is elapsed time minus `spin_ns` and `sleep_ns`.
    pub sleep_ns: u64,
    /// Current number of tasks.
    pub tasks: u64,
}

impl Cores {
    /// Starts one thread per configured core and waits until all are running. On failure, no core is left running.
    pub fn start(config: &CoresConfig) -> Result<Self, Error> {
        let (mut cores, launchers) = Self::prepare(config, &Topology::system(), sys::bind_memory)?;
        let count = launchers.len();
        let (started, outcomes) = mpsc::channel();
        for launcher in launchers {
            let id = launcher.remote.id;
            let started = started.clone();
            let thread = thread::Builder::new()
                .name(format!("core-{}", id.0))
                .spawn(move || launcher.run(&started))
                .map_err(|source| Error::Start { core: id, operation: "spawn thread", source })?;
            cores.threads.push(thread);
        }
        drop(started);
        for outcome in outcomes.iter().take(count) {
            outcome?;
        }
        Ok(cores)
    }

    /// Runs an async function using the calling thread as the only core, then stops the core like [`Cores::stop`].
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
        let (cores, launchers) = Self::prepare(config, &Topology::system(), sys::bind_memory)?;
        let handle = cores.handle();
        let drain_until = Arc::clone(&cores.drain_until);
        let reply = cores.handle.run_on(CoreId(0), move || async move {
            let value = function().await;
            handle.request_stop(&drain_until, drain);
            value
        });
        let (started, outcomes) = mpsc::channel();
        let stopped_cores = launchers.into_iter().filter_map(|launcher| launcher.run(&started)).collect();
        drop(started);
        for outcome in outcomes.iter() {
            outcome?;
        }
        Self::check_leaks(stopped_cores)?;
        reply.wait()
    }

    /// Allocates the state that the cores need before their threads start. `bind` assigns memory to a NUMA node.
    fn prepare(
        config: &CoresConfig,
        topology: &Topology,
        mut bind: impl FnMut(libc::iovec, NumaNode) -> std::io::Result<()>,
    ) -> Result<(Self, Vec<CoreLauncher>), Error> {
        if config.cpus.is_empty() {
            return Err(Error::NoCores);
        }
        let mut remotes = Vec::with_capacity(config.cpus.len());
        for (index, cpu) in config.cpus.iter().enumerate() {
            let id = CoreId(index as u16);
            let event_fd = sys::event_fd().map_err(|source| Error::Start {
                core: id,
                operation: "create eventfd",
                source,
            })?;
            let numa_node = cpu.and_then(|cpu| topology.cpu_node(cpu));
            remotes.push(Remote::new(id, config.cpus.len(), numa_node, event_fd));
        }
        let arena = Arena::new(config.buffers, remotes.len())
            .map_err(|source| Error::Arena { bytes: remotes.len() * config.buffers.bytes(), source })?;
        // The first ring to register the arena faults in all of it, by default on the node of that ring's core.
        for (region, remote) in arena.regions().into_iter().zip(&remotes) {
            if let Some(node) = remote.numa_node
                && let Err(error) = bind(region, node)
            {
                tracing::info!(core = %remote.id, node = node.0, %error,
                    "failed to bind I/O buffers to their NUMA node; on a multi-socket machine, allow mbind(2)");
            }
        }
        let arena = Arc::new(arena);
        let drain_until = Arc::new(AtomicU64::new(u64::MAX));
        let handle = CoresHandle { remotes: remotes.into() };
        let launchers = handle.remotes.iter().zip(&config.cpus).map(|(remote, cpu)| CoreLauncher {
            remote: Arc::clone(remote),
            arena: Arc::clone(&arena),
            register_buffers: config.register_buffers,
            cpu: *cpu,
            spin: config.spin,
            drain_until: Arc::clone(&drain_until),
            peers: handle.clone(),
        });
        let launchers = launchers.collect();
        Ok((Cores { handle, threads: Vec::new(), drain_until }, launchers))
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
        self.handle.request_stop(&self.drain_until, drain);
        let mut stopped_cores = Vec::new();
        for thread in self.threads.drain(..) {
            // A panic aborts the process, and a thread that failed to start returns `None`.
            if let Ok(Some(stopped)) = thread.join() {
                stopped_cores.push(stopped);
            }
        }
        Self::check_leaks(stopped_cores)
    }

    /// Returns an error if any core stopped with unfinished tasks, operations or buffers.
    fn check_leaks(stopped_cores: Vec<StoppedCore>) -> Result<(), Error> {
        let mut result = Ok(());
        for stopped in stopped_cores {
            let buffers = stopped.core.pool.outstanding();
            let Leftovers { tasks, operations } = stopped.leftovers;
            if tasks + operations + buffers > 0 {
                result = Err(Error::Leaked { core: stopped.core.id, tasks, operations, buffers });
            }
            if operations + buffers > 0 {
                // The kernel or a buffer's owner may still write to the arena, so leak it instead of unmapping it.
                std::mem::forget(stopped);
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

struct CoreLauncher {
    remote: Arc<Remote>,
    arena: Arc<Arena>,
    register_buffers: bool,
    cpu: Option<usize>,
    spin: Duration,
    drain_until: Arc<AtomicU64>,
    peers: CoresHandle,
}

impl CoreLauncher {
    fn run(self, started: &mpsc::Sender<Result<(), Error>>) -> Option<StoppedCore> {
        let id = self.remote.id;
        // Abort on panic: the surviving cores could otherwise acknowledge writes that are never executed.
        let guard = AbortOnPanic(id);
        let set_up = || {
            sys::set_thread_nice(CORE_NICE);
            if let Some(cpu) = self.cpu {
                sys::pin_to_cpu(cpu).map_err(|source| Error::Start {
                    core: id,
                    operation: "pin thread to CPU",
                    source,
                })?;
            }
            Core::new(id, self.peers.remotes, self.arena, self.register_buffers)
        };
        let core = match set_up() {
            Ok(core) => core,
            Err(error) => {
                // The receiver is only gone if startup has already failed.
                let _ = started.send(Err(error));
                std::mem::forget(guard);
                return None;
            }
        };
        let _ = started.send(Ok(()));
        let until = || {
            let ns = self.drain_until.load(Ordering::Acquire);
            (ns != u64::MAX).then(|| Instant::from_ns(ns))
        };
        core.run(&mut Spin::new(self.spin), until);
        let leftovers = core.shut_down(CANCEL_WAIT);
        core.clear_current();
        std::mem::forget(guard);
        Some(StoppedCore { core, leftovers })
    }
}

struct AbortOnPanic(CoreId);

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        eprintln!("data core {} panicked; aborting the process", self.0);
        std::process::abort();
    }
}

type BoxedTask = Pin<Box<dyn Future<Output = ()>>>;

impl CoresHandle {
    fn request_stop(&self, drain_until: &AtomicU64, drain: Duration) {
        drain_until.store((crate::clock::read() + drain).as_ns(), Ordering::Release);
        for remote in self.remotes.iter() {
            remote.stopping.store(true, Ordering::Release);
            remote.notify();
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
        let load = |value: &AtomicU64| value.load(Ordering::Relaxed);
        let counters = &remote.counters;
        CoreCounters {
            iterations: load(&counters.iterations),
            enters: load(&counters.enters),
            submissions: load(&counters.submissions),
            completions: load(&counters.completions),
            polls: load(&counters.polls),
            spin_ns: load(&counters.spin_ns),
            sleep_ns: load(&counters.sleep_ns),
            tasks: load(&counters.tasks),
        }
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
        if crate::core::try_with(|current| Arc::ptr_eq(&current.peers, &self.remotes)) == Some(true) {
            crate::post(core, closure);
        } else {
            remote.push_control_closure(Box::new(closure));
        }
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
    use std::sync::atomic::AtomicUsize;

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
            CoresConfig { cpus: vec![Some(7), None, Some(0), Some(5), Some(2)], ..CoresConfig::unpinned(0) };
        let mut bound = Vec::new();
        let bind = |region: libc::iovec, node: NumaNode| {
            bound.push((region.iov_base, region.iov_len, node.0));
            // A failure must not prevent startup or further bindings.
            Err(std::io::ErrorKind::PermissionDenied.into())
        };
        let (cores, launchers) = Cores::prepare(&config, &Topology::at(sysfs.path()), bind).expect("prepare");
        let regions = launchers[0].arena.regions();
        let expected = [(0, 3), (2, 0), (3, 1), (4, 2)];
        assert_eq!(bound, expected.map(|(core, node)| (regions[core].iov_base, regions[core].iov_len, node)));
        assert_eq!(cores.handle().numa_node(CoreId(0)), Some(NumaNode(3)));
    }

    #[test]
    fn run_on_nonexistent_core_fails_immediately() {
        let handle = CoresHandle { remotes: Arc::new([]) };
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
