//! Runs write and check passes on the data core and tracks each block's floor: the oldest generation that a read may
//! return.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::progress::ByteCounter;
use ashlar_initiator::{Fua, Payload};
use ashlar_nvme::Lba;
use ashlar_reactor::{Instant, IoBuf, core_local, now, spawn_join};
use clap::ValueEnum;

use super::findings::Findings;
use super::order::PassOrder;
use super::pattern::{self, BLOCK_BYTES, Expect, Generation, Mismatch, Verdict};
use super::state::CHUNK;
use crate::connect::ErrorContext;
use crate::io::session::{Span, current};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// When a write counts as acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum CountAfter {
    /// When the write completes.
    Write,
    /// When a later flush completes. Use for power-loss tests on devices with a volatile cache.
    Flush,
}

/// Parameters of a verify run.
#[derive(Debug, Clone)]
pub(crate) struct WorkerConfig {
    /// Namespace name used in messages.
    pub(crate) name: String,
    /// Logical block size in bytes.
    pub(crate) lba_bytes: u64,
    /// Byte offset of the range.
    pub(crate) offset: u64,
    /// Length of the range in bytes.
    pub(crate) length: u64,
    /// Bytes per command.
    pub(crate) unit: u64,
    /// Commands in flight.
    pub(crate) depth: u16,
    /// Interval between scheduled command submissions.
    pub(crate) submit_interval: Duration,
    /// Seed of the pattern.
    pub(crate) seed: u64,
    /// When a write counts as acknowledged.
    pub(crate) count_after: CountAfter,
    /// Whether writes force unit access.
    pub(crate) fua: Fua,
    /// Source of the expected generations.
    pub(crate) check_mode: CheckMode,
}

/// Source of the generations that a check expects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CheckMode {
    /// Per-block floors from this run or from a state file.
    Floors,
    /// Only the seed is known. Every block must hold the pattern, in any generation.
    Seed,
}

/// State of a run on the data core.
#[derive(Debug)]
pub(crate) struct Worker {
    config: WorkerConfig,
    done: ByteCounter,
    newest_sent: Cell<Generation>,
    floors: RefCell<Vec<u32>>,
    /// Chunks of `floors` not yet saved to the state file.
    dirty: RefCell<BTreeSet<usize>>,
    /// Floor updates that take effect after the next flush.
    unflushed: RefCell<Vec<Unflushed>>,
    findings: RefCell<Findings>,
    /// Index of the next step in the current pass.
    step: Cell<u64>,
    pauses: PauseTracker,
    failed: RefCell<Option<Failure>>,
}

/// A block range whose generation was written or read but not yet flushed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Unflushed {
    first: u64,
    blocks: u64,
    generation: Generation,
    /// Disconnect count at the time. If it changes, the target may have restarted and lost the write, so a later flush
    /// proves nothing.
    disconnects: u64,
}

/// Returns the total number of reconnects and path changes.
fn disconnects() -> Outcome<u64> {
    let session = current()?;
    Ok(session.reconnects() + session.path_changes())
}

#[derive(Default)]
struct CurrentWorker(RefCell<Option<Rc<Worker>>>);

/// Installs a worker on the current core, replacing any previous one.
pub(crate) fn install(config: WorkerConfig, floors: Vec<u32>, newest_sent: Generation, done: ByteCounter) {
    core_local::<CurrentWorker>().0.replace(Some(Rc::new(Worker {
        config,
        done,
        newest_sent: Cell::new(newest_sent),
        floors: RefCell::new(floors),
        dirty: RefCell::default(),
        unflushed: RefCell::default(),
        findings: RefCell::default(),
        step: Cell::new(0),
        pauses: PauseTracker { last: Cell::new(now()), in_flight: Cell::default(), longest: Cell::default() },
        failed: RefCell::default(),
    })));
}

/// Tracks the longest gap between completions while commands are in flight.
#[derive(Debug)]
struct PauseTracker {
    last: Cell<Instant>,
    in_flight: Cell<u32>,
    longest: Cell<Duration>,
}

impl PauseTracker {
    /// Records a submission.
    fn begin(&self) {
        if self.in_flight.get() == 0 {
            self.last.set(now());
        }
        self.in_flight.set(self.in_flight.get() + 1);
    }

    /// Records a completion.
    fn end(&self) {
        self.in_flight.set(self.in_flight.get() - 1);
        let pause = now() - self.last.replace(now());
        self.longest.set(self.longest.get().max(pause));
    }
}

/// Returns the longest I/O pause across all passes.
pub(crate) fn longest_pause() -> Outcome<Duration> {
    Ok(current_worker()?.pauses.longest.get())
}

/// Drops the current core's worker.
pub(crate) fn remove() {
    core_local::<CurrentWorker>().0.take();
}

fn current_worker() -> Outcome<Rc<Worker>> {
    let worker = core_local::<CurrentWorker>().0.borrow().clone();
    worker.ok_or_else(|| Failure::new(Exit::Failed, "verifying", "no worker is installed on this core"))
}

/// Result of a write pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PassResult {
    /// Every unit was written.
    Complete,
    /// The deadline passed.
    OutOfTime,
}

/// Writes every unit once with `generation`, in the given order, stopping early at `deadline`.
pub(crate) async fn write_pass(
    order: PassOrder,
    generation: Generation,
    deadline: Option<Instant>,
) -> Outcome<PassResult> {
    let worker = current_worker()?;
    worker.newest_sent.set(generation);
    let pass = worker
        .clone()
        .run(order, deadline, move |worker, unit| async move { worker.write_unit(unit, generation).await });
    pass.await
}

/// Reads and classifies every unit once.
pub(crate) async fn check_pass(order: PassOrder) -> Outcome<Findings> {
    let worker = current_worker()?;
    worker.findings.replace(Findings::default());
    worker.clone().run(order, None, |worker, unit| async move { worker.check_unit(unit).await }).await?;
    Ok(worker.findings.take())
}

/// Takes the unsaved chunks of floors. Flushes first if only flushed writes count.
pub(crate) async fn take_dirty_floors() -> Outcome<Vec<(usize, Vec<u32>)>> {
    let worker = current_worker()?;
    if worker.config.count_after == CountAfter::Flush {
        let flushed = worker.unflushed.take();
        if !flushed.is_empty() {
            let action = ErrorContext::new(format!("flushing {}", worker.config.name));
            current()?.flush().await.map_err(|error| action.failed(&error))?;
            let current_disconnects = disconnects()?;
            for range in flushed.into_iter().filter(|range| range.disconnects == current_disconnects) {
                worker.raise_floors(range.first, range.blocks, range.generation);
            }
        }
    }
    let dirty = worker.dirty.take();
    let floors = worker.floors.borrow();
    let mut chunks = Vec::new();
    for chunk in dirty {
        let start = chunk * CHUNK;
        let end = (start + CHUNK).min(floors.len());
        if let Some(part) = floors.get(start..end) {
            chunks.push((chunk, part.to_vec()));
        }
    }
    Ok(chunks)
}

impl Worker {
    /// Runs a pass with `depth` concurrent tasks, each taking the next unit as it finishes one.
    async fn run<Work, Fut>(
        self: Rc<Self>,
        order: PassOrder,
        deadline: Option<Instant>,
        work: Work,
    ) -> Outcome<PassResult>
    where
        Work: Fn(Rc<Worker>, u64) -> Fut + Clone + 'static,
        Fut: Future<Output = Outcome>,
    {
        self.step.set(0);
        let start = now();
        let pass = Rc::new(Cell::new(PassResult::Complete));
        let mut tasks = Vec::new();
        for _ in 0..self.config.depth {
            let worker = Rc::clone(&self);
            let order = order.clone();
            let work = work.clone();
            let pass = Rc::clone(&pass);
            tasks.push(spawn_join(async move {
                while worker.failed.borrow().is_none() {
                    if deadline.is_some_and(|deadline| now() >= deadline) {
                        pass.set(PassResult::OutOfTime);
                        break;
                    }
                    let step = worker.step.replace(worker.step.get() + 1);
                    let Some(unit) = order.unit(step) else { break };
                    let steps = u32::try_from(step).unwrap_or(u32::MAX);
                    let due = start + worker.config.submit_interval.saturating_mul(steps);
                    ashlar_reactor::sleep_until(due).await;
                    worker.pauses.begin();
                    let result = work(Rc::clone(&worker), unit).await;
                    worker.pauses.end();
                    if let Err(failure) = result {
                        worker.failed.borrow_mut().get_or_insert(failure);
                    }
                }
            }));
        }
        for task in tasks {
            // A task is canceled only when the core stops, and the result is then unused.
            let _ = task.await;
        }
        match self.failed.take() {
            Some(failure) => Err(failure),
            None => Ok(pass.get()),
        }
    }

    /// Returns the part of the namespace that a unit covers. The last unit may be shorter.
    fn span(&self, unit: u64) -> Span {
        let at = unit * self.config.unit;
        Span { offset: self.config.offset + at, length: self.config.unit.min(self.config.length - at) }
    }

    async fn write_unit(&self, unit: u64, generation: Generation) -> Outcome {
        let Span { offset, length: bytes } = self.span(unit);
        let mut buffer = IoBuf::take(bytes as usize).unwrap_or_else(|| IoBuf::heap(bytes as usize));
        for (index, block) in (0_u64..).zip(buffer.as_chunks_mut::<BLOCK_BYTES>().0) {
            pattern::fill(block, self.config.seed, offset + index * BLOCK, generation);
        }
        let slba = Lba(offset / self.config.lba_bytes);
        if let Err(error) = current()?.write(slba, Payload::from(buffer), self.config.fua).await {
            let action = ErrorContext::new(format!(
                "writing {bytes} bytes at offset {offset} of {}",
                self.config.name
            ));
            return Err(action.failed(&error));
        }
        let first = (offset - self.config.offset) / BLOCK;
        let count = bytes / BLOCK;
        self.acknowledge(first, count, generation)?;
        self.done.add(bytes);
        Ok(())
    }

    async fn check_unit(&self, unit: u64) -> Outcome {
        let Span { offset, length: bytes } = self.span(unit);
        let slba = Lba(offset / self.config.lba_bytes);
        // The cast is lossless: the maximum transfer size is below 4 GiB.
        let read = current()?.read(slba, bytes as u32).await;
        match read {
            Ok(buffer) => {
                for (index, block) in (0_u64..).zip(buffer.as_chunks::<BLOCK_BYTES>().0) {
                    self.check_block(offset + index * BLOCK, block)?;
                }
            }
            // An error status marks these blocks unreadable and the check continues. A path error says nothing about
            // the data.
            Err(error) if error.status().is_some_and(|status| !status.is_path_related()) => {
                let mut findings = self.findings.borrow_mut();
                for block in 0..bytes / BLOCK {
                    findings.add(offset + block * BLOCK, Verdict::Mismatch(Mismatch::Unreadable));
                }
            }
            Err(error) => {
                let action = ErrorContext::new(format!(
                    "reading {bytes} bytes at offset {offset} of {}",
                    self.config.name
                ));
                return Err(action.failed(&error));
            }
        }
        self.done.add(bytes);
        Ok(())
    }

    fn check_block(&self, offset: u64, block: &[u8]) -> Outcome {
        let index = (offset - self.config.offset) / BLOCK;
        let expect = match self.config.check_mode {
            CheckMode::Seed => Expect::Any,
            CheckMode::Floors => {
                let floor = self.floors.borrow().get(index as usize).copied().unwrap_or_default();
                Expect::Between { floor: Generation(floor), ceiling: self.newest_sent.get() }
            }
        };
        let verdict = pattern::classify(block, self.config.seed, offset, expect);
        if let Verdict::Unacknowledged(generation) = verdict
            && self.config.check_mode == CheckMode::Floors
        {
            // Later reads must not return older data than this one did (design §1, D2).
            self.acknowledge(index, 1, generation)?;
        }
        self.findings.borrow_mut().add(offset, verdict);
        Ok(())
    }

    /// Records that `blocks` blocks from `first` hold `generation`. With [`CountAfter::Flush`] this takes effect at the
    /// next flush.
    fn acknowledge(&self, first: u64, blocks: u64, generation: Generation) -> Outcome {
        match self.config.count_after {
            CountAfter::Write => self.raise_floors(first, blocks, generation),
            CountAfter::Flush => {
                let range = Unflushed { first, blocks, generation, disconnects: disconnects()? };
                self.unflushed.borrow_mut().push(range);
            }
        }
        Ok(())
    }

    /// Raises the floor of `count` blocks from `first` to at least `generation`.
    fn raise_floors(&self, first: u64, count: u64, generation: Generation) {
        let mut floors = self.floors.borrow_mut();
        let mut dirty = self.dirty.borrow_mut();
        let first = first as usize;
        for (index, floor) in floors.iter_mut().enumerate().skip(first).take(count as usize) {
            if *floor < generation.0 {
                *floor = generation.0;
                dirty.insert(index / CHUNK);
            }
        }
    }
}
