//! The thread that measures the data threads, and applies the decisions of each group's [`Balancer`].
//!
//! It is a thread of its own because it must run when the data threads are saturated, and it reads files. On an
//! idle node, its wakeups would add a tenth or more to the CPU time, so it pauses until a data thread has work again.

use std::io;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use crate::balancer::{Balancer, INTERVAL, Sample};
use crate::clock;
use crate::layout::{Group, Layout};
use crate::limits::{CORE_NICE, CPU_LIMIT_INTERVAL};
use crate::sys::{self, ThreadHandle};
use crate::thread::{RemoteThread, Shared};

/// A lone thread that is busy for less than this fraction of an interval is far from being split.
const IDLE_FRACTION: f64 = 0.02;

/// Dropping this stops the thread, and waits for it.
pub(crate) struct BalancerThread {
    stop: mpsc::Sender<()>,
    thread: Option<thread::JoinHandle<()>>,
}

impl BalancerThread {
    /// `handles` has one entry per data thread.
    pub(crate) fn start(layout: Layout, shared: Shared, handles: Vec<ThreadHandle>) -> io::Result<Self> {
        let (stop, stopped) = mpsc::channel();
        let builder = thread::Builder::new().name("balancer".to_owned());
        let thread = builder.spawn(move || run(&layout, &shared, &handles, &stopped))?;
        Ok(Self { stop, thread: Some(thread) })
    }
}

impl Drop for BalancerThread {
    fn drop(&mut self) {
        let Some(thread) = self.thread.take() else { return };
        // Sending and joining fail only if the thread has panicked, which it has reported.
        let _ = self.stop.send(());
        // Also ends a pause that is about to begin.
        thread.thread().unpark();
        let _ = thread.join();
    }
}

fn run(layout: &Layout, shared: &Shared, handles: &[ThreadHandle], stopped: &mpsc::Receiver<()>) {
    sys::set_thread_nice(CORE_NICE);
    let mut groups =
        Vec::from_iter(layout.groups.iter().map(|group| GroupBalancer::new(group, shared, handles)));
    let mut limits = layout.limits(sys::parallelism());
    let mut limits_read = clock::read();
    let mut sampled = limits_read;
    while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let now = clock::read();
        for (group, limit) in groups.iter_mut().zip(&limits) {
            group.update(now - sampled, *limit);
        }
        sampled = now;
        if now - limits_read >= CPU_LIMIT_INTERVAL {
            limits = layout.limits(sys::parallelism());
            limits_read = now;
        }
        if groups.iter().all(|group| group.is_idle) {
            shared.balancer_pause.wait(CPU_LIMIT_INTERVAL);
        }
    }
}

/// The totals of a data thread at one time.
#[derive(Clone, Copy, Default)]
struct ThreadTotals {
    cpu: Duration,
    run_queue: Duration,
    spin: Duration,
    /// Includes the wait for a CPU after each wakeup.
    sleep: Duration,
    pauses: Duration,
    working_iterations: u64,
}

struct GroupBalancer<'a> {
    group: &'a Group,
    shared: &'a Shared,
    /// Of the group's threads.
    handles: &'a [ThreadHandle],
    balancer: Balancer,
    thread_totals: Vec<ThreadTotals>,
    core_work_ns: Vec<u64>,
    /// The position of the thread that runs all the cores, if one does.
    lone_thread: Option<usize>,
    /// Whether that thread has had almost no work in the last interval.
    is_idle: bool,
}

impl<'a> GroupBalancer<'a> {
    fn new(group: &'a Group, shared: &'a Shared, handles: &'a [ThreadHandle]) -> Self {
        let handles = &handles[group.threads.clone()];
        // Registering the buffers has taken CPU time, which is not load.
        let totals = handles.iter().map(|handle| ThreadTotals {
            cpu: handle.cpu_time().unwrap_or_default(),
            ..ThreadTotals::default()
        });
        Self {
            group,
            shared,
            handles,
            balancer: Balancer::new(group.cores.len(), group.threads.len()),
            thread_totals: totals.collect(),
            core_work_ns: vec![0; group.cores.len()],
            lone_thread: Some(0),
            is_idle: false,
        }
    }

    fn update(&mut self, elapsed: Duration, limit: usize) {
        let mut thread_busy = Vec::with_capacity(self.handles.len());
        let mut thread_idle = Vec::with_capacity(self.handles.len());
        let mut thread_pauses = Vec::with_capacity(self.handles.len());
        let mut thread_iterations = Vec::with_capacity(self.handles.len());
        let threads = &self.shared.threads[self.group.threads.clone()];
        for ((thread, handle), before) in threads.iter().zip(self.handles).zip(&mut self.thread_totals) {
            let after = read_totals(thread, *handle, *before);
            let spin = after.spin - before.spin;
            let cpu = after.cpu.saturating_sub(before.cpu);
            let runnable = cpu + after.run_queue.saturating_sub(before.run_queue);
            let asleep = after.sleep.saturating_sub(before.sleep).min(elapsed.saturating_sub(runnable));
            thread_busy.push(cpu.saturating_sub(spin));
            thread_idle.push(asleep + spin);
            thread_pauses.push(after.pauses - before.pauses);
            thread_iterations.push(after.working_iterations - before.working_iterations);
            *before = after;
        }
        let mut core_work = Vec::with_capacity(self.group.cores.len());
        for (core, before_ns) in self.group.cores.iter().zip(&mut self.core_work_ns) {
            let after_ns = self.shared.cores[core.index()].counters.work_ns.get();
            core_work.push(Duration::from_nanos(after_ns - *before_ns));
            *before_ns = after_ns;
        }
        let sample = Sample {
            elapsed,
            thread_busy: &thread_busy,
            thread_idle: &thread_idle,
            thread_pauses: &thread_pauses,
            core_work: &core_work,
            thread_iterations: &thread_iterations,
            limit,
        };
        if self.balancer.update(&sample) {
            self.apply();
        }
        // After a pause, `elapsed` is longer, and a load that has just begun would look light.
        let idle_max = INTERVAL.mul_f64(IDLE_FRACTION);
        self.is_idle = self.lone_thread.is_some_and(|position| thread_busy[position] < idle_max);
    }

    fn apply(&mut self) {
        let placement = self.balancer.placement();
        let lone_thread =
            placement.first().copied().filter(|first| placement.iter().all(|other| other == first));
        if lone_thread != self.lone_thread {
            for position in self.lone_thread.into_iter().chain(lone_thread) {
                self.bind(position, Some(position) == lone_thread);
            }
            self.lone_thread = lone_thread;
        }
        for (core, position) in self.group.cores.iter().zip(placement) {
            self.shared.cores[core.index()].assign(self.group.threads.start + position);
        }
    }

    fn bind(&self, position: usize, is_lone: bool) {
        // An administrator may have narrowed the affinity of all threads, including this one, since the start.
        let mut cpus = sys::allowed_cpus();
        cpus.retain(|cpu| self.group.cpus(position, is_lone).contains(cpu));
        if !cpus.is_empty()
            && let Err(error) = self.handles[position].bind(&cpus)
        {
            // The process's cpuset has changed. The kernel keeps the thread on CPUs that are still allowed.
            tracing::debug!(thread = self.group.threads.start + position, ?cpus, %error,
                "failed to bind data thread to CPUs");
        }
    }
}

fn read_totals(thread: &RemoteThread, handle: ThreadHandle, before: ThreadTotals) -> ThreadTotals {
    let working_iterations = thread.counters.working_iterations.get();
    let sleep = Duration::from_nanos(thread.counters.sleep.total_ns(clock::read()));
    // Saves a system call for each thread without cores.
    if working_iterations == before.working_iterations {
        return ThreadTotals { sleep, ..before };
    }
    ThreadTotals {
        cpu: handle.cpu_time().unwrap_or(before.cpu),
        run_queue: handle.run_queue_time().unwrap_or(before.run_queue),
        spin: Duration::from_nanos(thread.counters.spin_ns.get()),
        sleep,
        pauses: Duration::from_nanos(thread.counters.pause_ns.get()),
        working_iterations,
    }
}
