//! Per-core I/O loop: keeps each queue full and records completions. Each completion costs one handler call, with no
//! task, allocation or clock read per command.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ashlar_initiator::{
    CompletedCommand, Data, Handler, HostError, IoQueue, Payload, Sink, SubmitError, Submitter, Token,
};
use ashlar_nvme::{CommandId, Lba, Nsid, nvm};
use ashlar_reactor::{Instant, now, sleep_until, spawn_join, yield_now};
use rand::{Rng, SeedableRng};
use rand_xoshiro::SplitMix64;

use super::offsets::{Offsets, RateLimiter};
use super::plan::{QueuePlan, Rw};
use super::progress::LiveCounters;
use super::report::QueueStats;

/// Maximum write buffer memory per queue. Each in-flight command has its own buffer up to this limit; beyond it,
/// buffers are shared.
const PAYLOAD_BYTES_MAX: usize = 64 << 20;

/// Interval at which a rate-limited queue checks whether the run has ended.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The LBA range that a run accesses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LbaRange {
    pub(crate) nsid: Nsid,
    /// Logical block size in bytes.
    pub(crate) block_bytes: u32,
    /// Starting LBA.
    pub(crate) first: u64,
    /// Number of logical blocks.
    pub(crate) blocks: u64,
    /// Whether the controller reports a volatile write cache. Like Linux, a commit sends no Flush otherwise.
    pub(crate) has_write_cache: bool,
}

/// Timeline of a run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Window {
    /// Start of the warm-up.
    pub(crate) start: Instant,
    /// Start of the measurement.
    pub(crate) measure: Instant,
    /// End of the measurement. Submission stops, and later completions are not counted.
    pub(crate) end: Instant,
}

/// Reason that a queue stopped early.
#[derive(Debug, Clone)]
pub(crate) enum QueueFailure {
    /// A command failed.
    Command(String),
    /// The queue's connection failed.
    Queue(HostError),
}

/// A cancellation flag shared by all cores.
#[derive(Debug, Default)]
pub(crate) struct StopFlag(AtomicBool);

impl StopFlag {
    /// Stops all queues.
    pub(crate) fn raise(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    fn is_raised(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// A connected queue and its workload.
#[derive(Debug)]
pub(crate) struct ConnectedQueue {
    pub(crate) queue: IoQueue,
    /// Index into the plan's queues.
    pub(crate) index: usize,
    /// The queue's workload.
    pub(crate) plan: QueuePlan,
}

/// Result of running one queue.
#[derive(Debug)]
pub(crate) struct QueueResult {
    /// Index into the plan's queues.
    pub(crate) index: usize,
    pub(crate) stats: QueueStats,
    /// Reason that the queue stopped early, if any.
    pub(crate) failure: Option<QueueFailure>,
}

/// A command in flight.
#[derive(Debug, Clone, Copy, Default)]
struct Slot {
    sent_ns: u64,
    kind: Kind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Kind {
    #[default]
    Read,
    Write,
    Flush,
}

/// Generates the I/O for one queue.
struct Generator {
    range: LbaRange,
    size: u32,
    blocks: u32,
    rw: Rw,
    offsets: Offsets,
    mix: SplitMix64,
    /// Read probability, scaled to 2^32.
    read_threshold: u64,
    limiter: Option<RateLimiter>,
    window: Window,
    slots: Vec<Slot>,
    /// Slots with no command in flight.
    idle: Vec<u32>,
    payloads: Vec<Payload>,
    stats: QueueStats,
    live: Arc<LiveCounters>,
    stop: Arc<StopFlag>,
    batch_ops: u64,
    /// Cached time for the current batch, or `None` between batches.
    clock: Option<Instant>,
    finished: bool,
    failure: Option<QueueFailure>,
}

impl Generator {
    fn new(
        plan: &QueuePlan,
        payloads: Vec<Payload>,
        range: LbaRange,
        window: Window,
        live: Arc<LiveCounters>,
        stop: Arc<StopFlag>,
    ) -> Self {
        let load = &plan.load;
        let blocks = load.size / range.block_bytes.max(1);
        let units = range.blocks / u64::from(blocks.max(1));
        let depth = usize::from(load.depth);
        // Seed by queue ID, so that queues differ but runs are reproducible.
        let seed = u64::from(plan.qid);
        let mut stats = QueueStats::default();
        if load.reads() > 0 {
            stats.read.preallocate();
        }
        if load.reads() < 100 {
            stats.write.preallocate();
        }
        Self {
            range,
            size: load.size,
            blocks,
            rw: load.rw,
            offsets: Offsets::new(load.pattern, plan.partition, units, seed),
            mix: SplitMix64::seed_from_u64(seed ^ 0xD15C_0000),
            read_threshold: (u64::from(load.reads()) << 32) / 100,
            limiter: plan.rate.map(RateLimiter::new),
            window,
            slots: vec![Slot::default(); depth],
            idle: (0..u32::from(load.depth)).rev().collect(),
            payloads,
            stats,
            live,
            stop,
            batch_ops: 0,
            clock: None,
            finished: false,
            failure: None,
        }
    }

    #[inline]
    fn clock(&mut self) -> Instant {
        *self.clock.get_or_insert_with(now)
    }

    /// Submits commands while a slot is free, the queue has space and the rate limit allows.
    fn fill(&mut self, queue: &mut Submitter<'_>) {
        while !self.finished {
            let Some(slot) = self.idle.pop() else { break };
            let clock = self.clock();
            let due = match &mut self.limiter {
                Some(limiter) => limiter.try_acquire(clock.since(self.window.start).as_nanos() as u64),
                None => true,
            };
            if !due || !self.send(queue, slot, clock) {
                self.idle.push(slot);
                break;
            }
        }
    }

    #[inline]
    fn send(&mut self, queue: &mut Submitter<'_>, slot: u32, clock: Instant) -> bool {
        let unit = self.offsets.next();
        let slba = Lba(self.range.first + unit * u64::from(self.blocks));
        let is_read = match self.read_threshold {
            0 => false,
            read_threshold if read_threshold == 1 << 32 => true,
            read_threshold => (self.mix.next_u64() >> 32) < read_threshold,
        };
        let token = Token(u64::from(slot));
        let (kind, sent) = if is_read {
            (Kind::Read, queue.read(token, self.range.nsid, slba, self.blocks, self.size, Sink::Discard))
        } else {
            let at = slot as usize % self.payloads.len().max(1);
            let Some(payload) = self.payloads.get(at) else { return false };
            (Kind::Write, queue.write(token, self.range.nsid, slba, self.blocks, payload))
        };
        match sent {
            Ok(()) => {
                if let Some(slot) = self.slots.get_mut(slot as usize) {
                    *slot = Slot { sent_ns: clock.as_ns(), kind };
                }
                true
            }
            // A lost connection is reported through the in-flight completions and by `run`.
            Err(SubmitError::Full(_) | SubmitError::Lost) => false,
        }
    }

    #[inline]
    fn begin(&mut self, queue: &mut Submitter<'_>) {
        self.fill(queue);
    }

    #[inline]
    fn complete(&mut self, queue: &mut Submitter<'_>, done: &CompletedCommand) {
        let clock = self.clock();
        let number = done.token.0 as u32;
        if !done.is_success() {
            self.fail(done);
            return;
        }
        let Some(slot) = self.slots.get_mut(number as usize) else { return };
        if self.rw == Rw::Commit && slot.kind == Kind::Write && self.range.has_write_cache {
            slot.kind = Kind::Flush;
            if queue.submit(done.token, nvm::flush(CommandId(0), self.range.nsid), Data::None).is_err() {
                self.idle.push(number);
            }
            return;
        }
        if clock >= self.window.measure && clock < self.window.end {
            let ns = clock.as_ns().saturating_sub(slot.sent_ns);
            match slot.kind {
                Kind::Read => self.stats.read.record(ns),
                Kind::Write | Kind::Flush => self.stats.write.record(ns),
            }
        }
        self.batch_ops += 1;
        if clock >= self.window.end || self.finished {
            self.finished = true;
            return;
        }
        if self.limiter.is_some() {
            self.idle.push(number);
            self.fill(queue);
        } else if !self.send(queue, number, clock) {
            self.idle.push(number);
        }
    }

    #[cold]
    fn fail(&mut self, done: &CompletedCommand) {
        self.finished = true;
        self.stop.raise();
        if self.failure.is_none() {
            let kind = self.slots.get(done.token.0 as usize).map_or(Kind::Read, |slot| slot.kind);
            self.failure = Some(QueueFailure::Command(match done.status() {
                Some(status) => format!("{kind:?} failed: {status}").to_lowercase(),
                None => format!("{kind:?} failed: {:?}", done.outcome).to_lowercase(),
            }));
        }
    }

    #[inline]
    fn end_of_batch(&mut self, queue: &mut Submitter<'_>) {
        self.live.add(self.batch_ops, self.batch_ops * u64::from(self.size));
        self.batch_ops = 0;
        if self.stop.is_raised() {
            self.finished = true;
        }
        // Retry slots that found the queue full or were rate-limited.
        if !self.idle.is_empty() {
            self.fill(queue);
        }
        self.clock = None;
    }
}

/// A [`Generator`] shared with its pacing task.
struct SharedGenerator(Rc<RefCell<Generator>>);

impl Handler for Generator {
    fn begin(&mut self, queue: &mut Submitter<'_>) {
        Generator::begin(self, queue);
    }

    #[inline]
    fn complete(&mut self, queue: &mut Submitter<'_>, done: CompletedCommand) {
        Generator::complete(self, queue, &done);
    }

    #[inline]
    fn end_of_batch(&mut self, queue: &mut Submitter<'_>) {
        Generator::end_of_batch(self, queue);
    }
}

impl Handler for SharedGenerator {
    fn begin(&mut self, queue: &mut Submitter<'_>) {
        self.0.borrow_mut().begin(queue);
    }

    fn complete(&mut self, queue: &mut Submitter<'_>, done: CompletedCommand) {
        self.0.borrow_mut().complete(queue, &done);
    }

    fn end_of_batch(&mut self, queue: &mut Submitter<'_>) {
        self.0.borrow_mut().end_of_batch(queue);
    }

    fn is_done(&self) -> bool {
        self.0.borrow().finished
    }
}

/// Submits commands that become due between completions, and ends the run at its deadline.
async fn run_pacer(queue: IoQueue, load: Rc<RefCell<Generator>>, ended: Rc<Cell<bool>>) {
    while !ended.get() {
        let wake = {
            let load = load.borrow();
            let due = load.limiter.map_or(0, |limiter| limiter.due_ns());
            (load.window.start + Duration::from_nanos(due))
                .min(now() + STOP_POLL_INTERVAL)
                .min(load.window.end)
        };
        // Always sleep, to yield to other tasks.
        sleep_until(wake.max(now() + Duration::from_nanos(1))).await;
        if ended.get() {
            return;
        }
        queue.submit_with(|submitter| {
            let mut load = load.borrow_mut();
            load.clock = None;
            if load.clock() >= load.window.end || load.stop.is_raised() {
                load.finished = true;
            }
            load.fill(submitter);
            load.clock = None;
        });
    }
}

/// Returns a queue's write buffers, all with the same incompressible data. Yields after each, because the queues are
/// connected, and their controller would otherwise miss its keep-alives.
async fn payloads(plan: &QueuePlan) -> Vec<Payload> {
    let load = &plan.load;
    if load.reads() == 100 {
        return Vec::new();
    }
    let mut data = vec![0; load.size as usize];
    SplitMix64::seed_from_u64(plan.qid.into()).fill_bytes(&mut data);
    let count = (PAYLOAD_BYTES_MAX / data.len().max(1)).clamp(1, usize::from(load.depth));
    let mut payloads = Vec::with_capacity(count);
    for _ in 0..count {
        payloads.push(Payload::copy_of(&data));
        yield_now().await;
    }
    payloads
}

/// Drives one queue through the run.
async fn drive(
    ready: ConnectedQueue,
    range: LbaRange,
    window: Window,
    live: Arc<LiveCounters>,
    stop: Arc<StopFlag>,
) -> QueueResult {
    let ConnectedQueue { queue, index, plan } = ready;
    let load = Generator::new(&plan, payloads(&plan).await, range, window, live, Arc::clone(&stop));
    sleep_until(window.start).await;
    let (result, load) = if load.limiter.is_some() {
        let shared = Rc::new(RefCell::new(load));
        let ended = Rc::new(Cell::new(false));
        let pacer = spawn_join(run_pacer(queue.clone(), Rc::clone(&shared), Rc::clone(&ended)));
        let (result, handler) = queue.run(SharedGenerator(Rc::clone(&shared))).await;
        ended.set(true);
        drop(handler);
        // The task exits on its own, and is canceled only when the core stops.
        let _ = pacer.await;
        let load = Rc::try_unwrap(shared).ok().map(RefCell::into_inner);
        (result, load)
    } else {
        let (result, load) = queue.run(load).await;
        (result, Some(load))
    };
    let (stats, mut failure) = load.map(|load| (load.stats, load.failure)).unwrap_or_default();
    if let Err(error) = result {
        stop.raise();
        // The connection error is more informative than the command failures that it caused.
        failure = Some(QueueFailure::Queue(error));
    }
    QueueResult { index, stats, failure }
}

/// Drives all queues of this core.
pub(crate) async fn drive_all(
    queues: Vec<ConnectedQueue>,
    range: LbaRange,
    window: Window,
    live: Arc<LiveCounters>,
    stop: Arc<StopFlag>,
) -> Vec<QueueResult> {
    let tasks: Vec<_> = queues
        .into_iter()
        .map(|ready| spawn_join(drive(ready, range, window, Arc::clone(&live), Arc::clone(&stop))))
        .collect();
    let mut results = Vec::with_capacity(tasks.len());
    for task in tasks {
        if let Ok(result) = task.await {
            results.push(result);
        }
    }
    results
}
