//! A discrete-event simulation of a server that runs the real [`Balancer`], one per NUMA node.
//!
//! Hosts send 4 KiB requests to a local mirror with 32 lanes. A request is a series of [`Step`]s on the cores of its
//! connection and its two lanes. As in the reactor, an iteration gives a turn to each core that has work, including
//! calls from the same iteration, and then enters the kernel once. An idle thread polls, and then sleeps.
//!
//! The costs are fitted to measurements in a virtual machine with loop devices, which `scenarios` compares them with.
//! Devices and the network have a latency, but no limit on their rate, so that the threads are always the bottleneck.
//! All times are in nanoseconds.

use std::cmp::Ordering;
use std::collections::{BinaryHeap, VecDeque};
use std::time::Duration;

use super::{Balancer, INTERVAL, Sample};
use crate::limits::{PAUSE_MIN, SPIN_MAX, SPIN_MIN, TASKS_PER_ITERATION};

/// Time until a sleeping thread runs again.
const WAKEUP_LATENCY: u64 = 16_000;
/// CPU time of a thread for going to sleep and waking up.
const WAKEUP_COST: u64 = 9_000;
/// CPU time for waking another thread.
const NOTIFY_COST: u64 = 2_000;
/// CPU time of an iteration and its system call, apart from the work.
const ITERATION_COST: u64 = 2_500;
/// CPU time for the cache misses of a message to another thread.
const HOP_COST: u64 = 500;
/// CPU time of a thread for taking over a core, including its cold caches.
const MOVE_COST: u64 = 100_000;
/// The part of a step that runs in the core's turn. The rest runs when the thread enters the kernel.
const USER_PERCENT: u64 = 40;
/// Mean time that a request and its response spend in the host and the network.
const HOST_LATENCY: u64 = 50_000;
/// Mean latency of a loop device or a drive with power-loss protection.
pub(super) const FAST_DEVICE: u64 = 25_000;
/// Mean latency of a read from flash.
pub(super) const SLOW_DEVICE: u64 = 90_000;

const LANES: usize = 32;

#[derive(Clone, Copy, Debug)]
enum Step {
    /// The connection's core parses the command.
    Receive,
    /// The owner computes the checksum, and writes to its log and its journal.
    Order,
    /// The second lane writes to its log and its journal.
    Replicate,
    OwnerLogged,
    ReplicaLogged,
    /// The owner learns that one of the two replicas has the write.
    Acknowledge,
    /// A lane writes the data in place, after the acknowledgment.
    WriteBack,
    WrittenBack,
    Read,
    Verify,
    Respond,
}

impl Step {
    /// Returns the CPU time for each request.
    fn cost(self) -> u64 {
        match self {
            Self::Order => 4_000,
            Self::Replicate => 3_000,
            Self::Receive | Self::WriteBack => 2_500,
            Self::Read => 2_000,
            Self::OwnerLogged | Self::ReplicaLogged | Self::Verify | Self::Respond => 1_500,
            Self::WrittenBack => 1_000,
            Self::Acknowledge => 250,
        }
    }

    /// Returns the CPU time that all such steps of a turn share, such as that of a TCP segment or a journal block.
    fn batch_cost(self) -> u64 {
        match self {
            Self::Respond => 14_000,
            Self::Receive => 8_000,
            Self::Order | Self::Replicate => 7_000,
            Self::OwnerLogged | Self::ReplicaLogged | Self::Read | Self::Verify => 2_000,
            Self::WriteBack | Self::WrittenBack => 1_000,
            Self::Acknowledge => 0,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Machine {
    pub(super) nodes: usize,
    /// Per node.
    pub(super) cores: usize,
    /// Per node.
    pub(super) threads: usize,
    pub(super) device_latency: u64,
    /// CPU times and wakeups, relative to those of the virtual machine.
    pub(super) cost_percent: u64,
    pub(super) polls: bool,
    /// Whether other processes leave a thread only 50–70% of a CPU.
    pub(super) is_contended: bool,
    /// An interval is cut short after about this many requests, and its counters are scaled up. That saves most of the
    /// time at high rates, but makes the samples noisier than real ones.
    pub(super) requests_per_interval: usize,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Arrivals {
    /// A closed loop with this many requests in flight on each connection.
    Depth(usize),
    /// An open loop: a Poisson process with this many requests per second in all.
    Rate(u64),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Job {
    pub(super) arrivals: Arrivals,
    pub(super) connections: usize,
    pub(super) writes: bool,
    /// The share of the requests that go to the first shard. The others are spread evenly.
    pub(super) hot_percent: usize,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Policy {
    Balanced,
    /// The cores are dealt out to all threads, and stay there: a thread per core, if there are as many.
    Fixed,
}

/// What happened during one [`Simulation::run`].
#[derive(Debug, Default)]
pub(super) struct Report {
    elapsed: u64,
    /// Per job, in ascending order.
    latencies: Vec<Vec<u64>>,
    busy: u64,
    sleeps: u64,
    pub(super) moves: usize,
}

impl Report {
    /// Returns the requests per second.
    pub(super) fn rate(&self, job: usize) -> f64 {
        self.latencies[job].len() as f64 * 1e9 / self.elapsed as f64
    }

    pub(super) fn percentile_us(&self, job: usize, percent: usize) -> f64 {
        let latencies = &self.latencies[job];
        latencies[latencies.len() * percent / 100] as f64 / 1e3
    }

    /// Returns the CPU time without polling.
    pub(super) fn cpu_us_per_request(&self) -> f64 {
        self.busy as f64 / 1e3 / self.requests()
    }

    pub(super) fn sleeps_per_request(&self) -> f64 {
        self.sleeps as f64 / self.requests()
    }

    fn requests(&self) -> f64 {
        self.latencies.iter().map(Vec::len).sum::<usize>() as f64
    }
}

/// SplitMix64.
pub(super) struct Random(pub(super) u64);

impl Random {
    pub(super) fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.0;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (bits ^ (bits >> 31)) as usize % bound
    }

    fn exponential(&mut self, mean: u64) -> u64 {
        let uniform = (self.below(1 << 30) + 1) as f64 / f64::from(1 << 30);
        (-uniform.ln() * mean as f64) as u64
    }

    /// Returns a latency of which a third varies.
    fn latency(&mut self, mean: u64) -> u64 {
        mean * 2 / 3 + self.exponential(mean / 3)
    }
}

#[derive(Clone, Copy, Debug)]
struct Request {
    job: usize,
    is_write: bool,
    connection: usize,
    shard: usize,
    start: u64,
    acknowledgments: u8,
}

#[derive(Clone, Copy, Debug)]
struct Work {
    core: usize,
    step: Step,
    request: usize,
}

#[derive(Debug)]
enum Event {
    /// The next request of an open loop is due.
    Arrival {
        job: usize,
    },
    Deliver(Work),
    Iterate {
        thread: usize,
    },
}

/// An event in the queue, where the earliest is the greatest.
struct Scheduled {
    time: u64,
    event: Event,
}

impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> Ordering {
        other.time.cmp(&self.time)
    }
}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        self.time == other.time
    }
}

impl Eq for Scheduled {}

#[derive(Default)]
struct Core {
    thread: usize,
    queue: VecDeque<Work>,
    /// Whether the core is in its thread's `ready`, or has its turn.
    is_ready: bool,
    work: u64,
}

#[derive(Default)]
struct Thread {
    ready: VecDeque<usize>,
    /// `None` while an `Event::Iterate` is scheduled.
    idle_since: Option<u64>,
    spin_budget: u64,
    /// The share of a CPU that the thread gets in this interval.
    cpu_percent: u64,
    /// CPU time that is added to the next iteration.
    debt: u64,
    busy: u64,
    /// Time without a CPU during iterations.
    preempted: u64,
    pauses: u64,
    iterations: u64,
}

/// The progress of an iteration, in CPU time.
#[derive(Default)]
struct Iteration {
    thread: usize,
    user: u64,
    kernel: u64,
    /// Messages to other threads, which are published after the last turn.
    messages: Vec<Work>,
    /// Completed steps that start I/O, each with the kernel time after which it does.
    submissions: Vec<(u64, Work)>,
}

pub(super) struct Simulation {
    machine: Machine,
    /// Per node. Empty for `Policy::Fixed`.
    balancers: Vec<Balancer>,
    cores: Vec<Core>,
    threads: Vec<Thread>,
    /// All jobs that were ever started; `None` once stopped.
    jobs: Vec<Option<Job>>,
    requests: slab::Slab<Request>,
    events: BinaryHeap<Scheduled>,
    now: u64,
    /// Requests completed in this interval.
    completed: usize,
    random: Random,
    report: Report,
}

impl Simulation {
    pub(super) fn new(machine: Machine, policy: Policy) -> Self {
        let mut cores = Vec::new();
        let mut threads = Vec::new();
        let mut balancers = Vec::new();
        for _ in 0..machine.nodes {
            for core in 0..machine.cores {
                let thread = if policy == Policy::Fixed { core % machine.threads } else { 0 };
                cores.push(Core { thread: threads.len() + thread, ..Core::default() });
            }
            for _ in 0..machine.threads {
                threads.push(Thread { idle_since: Some(0), cpu_percent: 100, ..Thread::default() });
            }
            if policy == Policy::Balanced {
                balancers.push(Balancer::new(machine.cores, machine.threads));
            }
        }
        Self {
            machine,
            balancers,
            cores,
            threads,
            jobs: Vec::new(),
            requests: slab::Slab::new(),
            events: BinaryHeap::new(),
            now: 0,
            completed: 0,
            random: Random(1),
            report: Report::default(),
        }
    }

    /// Returns the job's index.
    pub(super) fn start(&mut self, job: Job) -> usize {
        let index = self.jobs.len();
        self.jobs.push(Some(job));
        match job.arrivals {
            Arrivals::Rate(_) => self.schedule(self.now, Event::Arrival { job: index }),
            Arrivals::Depth(depth) => {
                for slot in 0..depth * job.connections {
                    self.send(index, slot % job.connections, self.now);
                }
            }
        }
        index
    }

    pub(super) fn stop(&mut self, job: usize) {
        self.jobs[job] = None;
    }

    /// Returns the number of threads that have a core.
    pub(super) fn threads_in_use(&self) -> usize {
        (0..self.threads.len()).filter(|&thread| self.cores.iter().any(|core| core.thread == thread)).count()
    }

    pub(super) fn run(&mut self, milliseconds: u128) -> Report {
        self.report.latencies = vec![Vec::new(); self.jobs.len()];
        for _ in 0..milliseconds / INTERVAL.as_millis() {
            let elapsed = self.run_interval();
            self.balance(elapsed);
            self.report.elapsed += elapsed;
            for thread in &mut self.threads {
                self.report.busy += thread.busy;
                thread.busy = 0;
                thread.preempted = 0;
                thread.pauses = 0;
                thread.iterations = 0;
                if self.machine.is_contended {
                    thread.cpu_percent = 50 + self.random.below(21) as u64;
                }
            }
            for core in &mut self.cores {
                core.work = 0;
            }
        }
        for latencies in &mut self.report.latencies {
            latencies.sort_unstable();
        }
        std::mem::take(&mut self.report)
    }

    /// Returns the simulated time.
    fn run_interval(&mut self) -> u64 {
        let start = self.now;
        let end = start + INTERVAL.as_nanos() as u64;
        // A deep queue completes in large batches, and a sample must cover several.
        let requests_max = self.machine.requests_per_interval + self.requests.len();
        self.completed = 0;
        while self.completed < requests_max {
            if self.events.peek().is_none_or(|next| next.time >= end) {
                self.now = end;
                break;
            }
            let next = self.events.pop().expect("the queue is not empty");
            self.now = next.time;
            match next.event {
                Event::Arrival { job } => self.arrive(job),
                Event::Deliver(work) => self.deliver(work),
                Event::Iterate { thread } => self.iterate(thread),
            }
        }
        self.now - start
    }

    fn balance(&mut self, elapsed: u64) {
        let scale = INTERVAL.as_nanos() as f64 / elapsed as f64;
        // The next sample is scaled up too, but a move happens only once.
        let move_cost = (MOVE_COST as f64 / scale) as u64;
        for node in 0..self.balancers.len() {
            let first_core = node * self.machine.cores;
            let first_thread = node * self.machine.threads;
            let cores = &self.cores[first_core..][..self.machine.cores];
            let threads = &self.threads[first_thread..][..self.machine.threads];
            let busy: Vec<_> = threads.iter().map(|t| Duration::from_nanos(t.busy).mul_f64(scale)).collect();
            let idle = threads.iter().map(|t| elapsed.saturating_sub(t.busy + t.preempted));
            let idle: Vec<_> = idle.map(|idle| Duration::from_nanos(idle).mul_f64(scale)).collect();
            let pauses: Vec<_> =
                threads.iter().map(|t| Duration::from_nanos(t.pauses).mul_f64(scale)).collect();
            let work: Vec<_> = cores.iter().map(|c| Duration::from_nanos(c.work).mul_f64(scale)).collect();
            let iterations: Vec<_> = threads.iter().map(|t| (t.iterations as f64 * scale) as u64).collect();
            let sample = Sample {
                elapsed: INTERVAL,
                thread_busy: &busy,
                thread_idle: &idle,
                thread_pauses: &pauses,
                core_work: &work,
                thread_iterations: &iterations,
                limit: self.machine.threads,
            };
            if self.balancers[node].update(&sample) {
                for (core, thread) in self.balancers[node].placement().to_vec().into_iter().enumerate() {
                    self.place(first_core + core, first_thread + thread, move_cost);
                }
            }
        }
    }

    fn place(&mut self, core: usize, to: usize, cost: u64) {
        let from = std::mem::replace(&mut self.cores[core].thread, to);
        if from == to {
            return;
        }
        self.report.moves += 1;
        self.threads[to].debt += cost;
        if self.cores[core].is_ready {
            self.threads[from].ready.retain(|&ready| ready != core);
            self.threads[to].ready.push_back(core);
        }
        self.wake(to);
    }

    fn schedule(&mut self, time: u64, event: Event) {
        self.events.push(Scheduled { time, event });
    }

    fn arrive(&mut self, job: usize) {
        let Some(Job { arrivals: Arrivals::Rate(rate), connections, .. }) = self.jobs[job] else { return };
        let connection = self.random.below(connections);
        self.send(job, connection, self.now);
        let next = self.now + self.random.exponential(1_000_000_000 / rate);
        self.schedule(next, Event::Arrival { job });
    }

    fn send(&mut self, job: usize, connection: usize, start: u64) {
        let Some(Job { writes, hot_percent, .. }) = self.jobs[job] else { return };
        let shard = if self.random.below(100) < hot_percent { 0 } else { self.random.below(LANES) };
        let request = self.requests.insert(Request {
            job,
            is_write: writes,
            connection,
            shard,
            start,
            acknowledgments: 0,
        });
        let work = Work { core: self.connection_core(request), step: Step::Receive, request };
        let time = start + self.random.latency(HOST_LATENCY);
        self.schedule(time, Event::Deliver(work));
    }

    /// Successive connections are on different nodes. The first writer and the first reader are both on node 0.
    fn connection_core(&self, request: usize) -> usize {
        let Request { is_write, connection, .. } = self.requests[request];
        let first = if is_write { 2 } else { 5 };
        (first + 13 * connection) % self.cores.len()
    }

    fn lane_core(&self, request: usize, replica: usize) -> usize {
        let lane = (self.requests[request].shard + 13 * replica) % LANES;
        lane * self.cores.len() / LANES
    }

    fn deliver(&mut self, work: Work) {
        self.enqueue(work);
        self.wake(self.cores[work.core].thread);
    }

    fn enqueue(&mut self, work: Work) {
        let core = &mut self.cores[work.core];
        core.queue.push_back(work);
        if !core.is_ready {
            core.is_ready = true;
            self.threads[core.thread].ready.push_back(work.core);
        }
    }

    fn is_asleep(&self, thread: usize) -> bool {
        let thread = &self.threads[thread];
        thread.idle_since.is_some_and(|since| self.now - since >= thread.spin_budget)
    }

    /// Starts an iteration if the thread is idle, and adapts its polling as `Spin` does.
    fn wake(&mut self, index: usize) {
        let is_asleep = self.is_asleep(index);
        let cost_percent = self.machine.cost_percent;
        let thread = &mut self.threads[index];
        let Some(since) = thread.idle_since.take() else { return };
        let spin_max = SPIN_MAX.as_nanos() as u64;
        let spin_min = SPIN_MIN.as_nanos() as u64;
        let start = if is_asleep { self.now + WAKEUP_LATENCY * cost_percent / 100 } else { self.now };
        if start - since >= PAUSE_MIN.as_nanos() as u64 {
            thread.pauses += start - since;
        }
        if self.machine.polls && start - since <= thread.spin_budget + spin_max {
            thread.spin_budget = (thread.spin_budget * 2).clamp(spin_min, spin_max);
        } else if thread.spin_budget / 2 >= spin_min {
            thread.spin_budget /= 2;
        } else {
            thread.spin_budget = 0;
        }
        if is_asleep {
            thread.busy += WAKEUP_COST * cost_percent / 100;
            self.report.sleeps += 1;
        }
        self.schedule(start, Event::Iterate { thread: index });
    }

    fn iterate(&mut self, thread: usize) {
        if self.threads[thread].ready.is_empty() && self.threads[thread].debt == 0 {
            self.threads[thread].idle_since = Some(self.now);
            return;
        }
        let user = std::mem::take(&mut self.threads[thread].debt);
        let mut iteration = Iteration { thread, user, kernel: ITERATION_COST, ..Iteration::default() };
        let mut unfinished = Vec::new();
        while let Some(core) = self.threads[thread].ready.pop_front() {
            self.turn(core, &mut iteration);
            if self.cores[core].queue.is_empty() {
                self.cores[core].is_ready = false;
            } else {
                unfinished.push(core);
            }
        }
        self.threads[thread].ready.extend(unfinished);

        let cpu_percent = self.threads[thread].cpu_percent;
        let cost_percent = self.machine.cost_percent;
        let mut notified = Vec::new();
        for work in iteration.messages {
            let receiver = self.cores[work.core].thread;
            if self.is_asleep(receiver) && !notified.contains(&receiver) {
                notified.push(receiver);
                iteration.user += NOTIFY_COST;
            }
            self.schedule(self.now + iteration.user * cost_percent / cpu_percent, Event::Deliver(work));
        }
        for (kernel, work) in iteration.submissions {
            self.submit(work, self.now + (iteration.user + kernel) * cost_percent / cpu_percent);
        }
        let cost = (iteration.user + iteration.kernel) * cost_percent;
        let busy = cost / 100;
        let duration = cost / cpu_percent;
        self.threads[thread].busy += busy;
        self.threads[thread].preempted += duration - busy;
        self.threads[thread].iterations += 1;
        self.schedule(self.now + duration, Event::Iterate { thread });
    }

    fn turn(&mut self, core: usize, iteration: &mut Iteration) {
        let start = iteration.user;
        let mut batches = 0_u32;
        for _ in 0..TASKS_PER_ITERATION {
            let Some(work) = self.cores[core].queue.pop_front() else { break };
            let batch = 1 << work.step as u32;
            let cost = work.step.cost() + if batches & batch == 0 { work.step.batch_cost() } else { 0 };
            batches |= batch;
            iteration.user += cost * USER_PERCENT / 100;
            iteration.kernel += cost * (100 - USER_PERCENT) / 100;
            self.execute(work, iteration);
        }
        self.cores[core].work += iteration.user - start;
    }

    fn execute(&mut self, work: Work, iteration: &mut Iteration) {
        let request = work.request;
        match work.step {
            Step::Receive => {
                let step = if self.requests[request].is_write { Step::Order } else { Step::Read };
                self.call(Work { core: self.lane_core(request, 0), step, request }, iteration);
            }
            Step::Order => {
                iteration.submissions.push((iteration.kernel, work));
                self.call(
                    Work { core: self.lane_core(request, 1), step: Step::Replicate, request },
                    iteration,
                );
            }
            Step::OwnerLogged | Step::ReplicaLogged => {
                let owner = self.lane_core(request, 0);
                self.call(Work { core: owner, step: Step::Acknowledge, request }, iteration);
                self.call(Work { step: Step::WriteBack, ..work }, iteration);
            }
            Step::Acknowledge if self.requests[request].acknowledgments == 0 => {
                self.requests[request].acknowledgments = 1;
            }
            Step::Acknowledge | Step::Verify => {
                self.call(
                    Work { core: self.connection_core(request), step: Step::Respond, request },
                    iteration,
                );
            }
            Step::Replicate | Step::WriteBack | Step::Read | Step::Respond => {
                iteration.submissions.push((iteration.kernel, work));
            }
            Step::WrittenBack => {}
        }
    }

    fn call(&mut self, work: Work, iteration: &mut Iteration) {
        if self.cores[work.core].thread == iteration.thread {
            self.enqueue(work);
        } else {
            iteration.user += HOP_COST;
            iteration.messages.push(work);
        }
    }

    /// Starts the I/O of a step at `time`.
    fn submit(&mut self, work: Work, time: u64) {
        let step = match work.step {
            Step::Order => Step::OwnerLogged,
            Step::Replicate => Step::ReplicaLogged,
            Step::WriteBack => Step::WrittenBack,
            Step::Read => Step::Verify,
            Step::Respond => return self.complete(work.request, time),
            step => unreachable!("{step:?} starts no I/O"),
        };
        let time = time + self.random.latency(self.machine.device_latency);
        self.schedule(time, Event::Deliver(Work { step, ..work }));
    }

    fn complete(&mut self, request: usize, time: u64) {
        let Request { job, connection, start, .. } = self.requests.remove(request);
        self.report.latencies[job].push(time - start);
        self.completed += 1;
        if let Some(Job { arrivals: Arrivals::Depth(_), .. }) = self.jobs[job] {
            self.send(job, connection, time);
        }
    }
}
