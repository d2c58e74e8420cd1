//! `ashlar io verify`: writes a self-describing pattern, records acknowledged writes, and verifies them immediately or
//! after a restart, failover or power loss.
//!
//! - [`pattern`]: block format and classification
//! - [`order`]: sequential and random access order
//! - [`state`]: the state file of acknowledged writes
//! - [`worker`]: write and check passes on the data core
//! - [`findings`]: the report

mod findings;
mod order;
mod pattern;
mod state;
mod worker;

use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output::{self, Format};
use ashlar_client::progress::{ByteCounter, Progress, REDRAW_INTERVAL};
use ashlar_client::units::{format_bytes, format_count, format_ns, parse_duration};
use ashlar_initiator::Fua;
use ashlar_nvme::Lba;
use ashlar_reactor::{CoreId, CoresHandle};
use clap::{Args, ValueEnum};
use serde::Serialize;
use uuid::Uuid;

use self::findings::Findings;
use self::order::{Order, PassOrder};
use self::pattern::{BLOCK_BYTES, Generation};
use self::state::{Identity, State, StateFile};
use self::worker::{CheckMode, CountAfter, PassResult, WorkerConfig};
use super::session::{PathStats, SessionArgs, SessionHandle, Span, current};
use crate::data_cores::core_failure;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// Bytes at the start of the range that are probed for existing data, such as file system signatures.
const PROBE_BYTES: u64 = 128 * 1024;

/// Interval between state file updates.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Phases to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Phase {
    /// Write the pattern.
    Write,
    /// Verify the pattern from an earlier run.
    Check,
    /// Write the pattern, then verify it.
    Both,
}

/// Options of `ashlar io verify`.
#[derive(Debug, Clone, Args)]
pub struct VerifyArgs {
    #[command(flatten)]
    session: SessionArgs,
    /// Phase to run. Any phase except `check` destroys existing data
    #[arg(long, value_enum, default_value = "both")]
    phase: Phase,
    /// State file that records acknowledged writes for a later check
    #[arg(long, value_name = "FILE")]
    state: Option<PathBuf>,
    /// Pattern seed. Defaults to the seed in the state file, or a random one
    #[arg(long, conflicts_with = "tag")]
    seed: Option<u64>,
    /// Derive the seed from this string
    #[arg(long)]
    tag: Option<String>,
    /// Access order
    #[arg(long, value_enum, default_value = "sequential")]
    order: Order,
    /// Number of write passes over the range
    #[arg(long, default_value_t = 1)]
    passes: u32,
    /// Repeat write passes for this duration
    #[arg(long, value_name = "TIME", value_parser = parse_duration, conflicts_with = "passes")]
    time: Option<Duration>,
    /// Rate limit in commands per second. Unlimited by default
    #[arg(long, value_name = "IOPS")]
    rate: Option<NonZeroU32>,
    /// Treat a write as durable on completion (write) or after the next flush (flush)
    #[arg(long, value_name = "EVENT", value_enum, default_value = "write")]
    count_after: CountAfter,
    /// Set Force Unit Access (FUA), so that each write is durable on completion
    #[arg(long)]
    fua: bool,
    /// Overwrite the range even if it appears to contain other data
    #[arg(long)]
    yes: bool,
}

/// Statistics of the write phase.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct WriteStats {
    bytes: u64,
    seconds: f64,
    newest_generation: u32,
    #[serde(flatten)]
    path_stats: PathStats,
}

/// The JSON document of `ashlar io verify`.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct VerifyReport {
    seed: u64,
    offset: u64,
    length: u64,
    /// Longest time without a completion while commands were in flight.
    longest_pause_seconds: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    write: Option<WriteStats>,
    #[serde(skip_serializing_if = "Option::is_none")]
    check: Option<Findings>,
}

/// Runs `ashlar io verify`.
pub(crate) fn run(args: &VerifyArgs, format: Format) -> Outcome {
    let seed = args.seed()?;
    let attached = SessionHandle::open(&args.session)?;
    let name = attached.name.clone();
    let report = verify(args, &attached, seed);
    // Drop the worker before the session that it uses.
    let _ = attached.run(|| async {
        worker::remove();
        Ok(())
    });
    attached.close();
    let report = report?;
    match format {
        Format::Table => output::print(&report.render())?,
        Format::Structured => output::print_document(&report)?,
    }
    match report.check.as_ref().map(Findings::failed_blocks) {
        None | Some(0) => Ok(()),
        Some(wrong) => {
            let reason = format!("{} blocks failed verification", format_count(wrong));
            Err(Failure::new(Exit::Failed, format!("verifying {name}"), reason))
        }
    }
}

impl VerifyArgs {
    /// Returns the identity recorded in the state file, if the file exists.
    fn saved_identity(&self) -> Outcome<Option<Identity>> {
        match &self.state {
            Some(path) => State::read_identity(path),
            None => Ok(None),
        }
    }

    fn seed(&self) -> Outcome<u64> {
        let action = "determining the seed";
        if self.passes == 0 {
            return Err(Failure::usage("parsing --passes", "must be at least 1"));
        }
        if let Some(seed) = self.seed {
            return Ok(seed);
        }
        if let Some(tag) = &self.tag {
            return Ok(Uuid::new_v5(&Uuid::NAMESPACE_OID, tag.as_bytes()).as_u64_pair().0);
        }
        match (self.saved_identity()?.map(|saved| saved.seed), self.phase, &self.state) {
            (Some(seed), _, _) => Ok(seed),
            (None, Phase::Check, Some(path)) => {
                Err(Failure::new(Exit::NotFound, action, format!("state file {} not found", path.display()))
                    .hint("run --phase write with this --state first"))
            }
            (None, Phase::Check, None) => Err(Failure::usage(
                action,
                "--phase check requires --state, or the --seed or --tag used for writing",
            )),
            // A fresh seed keeps data from an earlier run from passing the check.
            (None, Phase::Write | Phase::Both, _) => Ok(Uuid::new_v4().as_u64_pair().0),
        }
    }

    fn worker_config(&self, attached: &SessionHandle, seed: u64) -> Outcome<WorkerConfig> {
        let action = || format!("preparing to verify {}", attached.name);
        let lba_bytes = attached.info.block_bytes.max(1);
        if !BLOCK.is_multiple_of(lba_bytes) {
            let reason = format!("logical block size {lba_bytes} exceeds the pattern's block size {BLOCK}");
            return Err(Failure::new(Exit::Precondition, action(), reason));
        }
        // Default to the state file's length, because the namespace may have grown.
        let requested = self.session.length.or(self.saved_identity()?.map(|saved| saved.length));
        let Span { offset, length } = attached.range(&self.session, requested)?;
        let length = match requested {
            // Without an explicit length, skip a trailing partial block.
            None => length - length % BLOCK,
            Some(length) => length,
        };
        if !offset.is_multiple_of(BLOCK) || !length.is_multiple_of(BLOCK) || length == 0 {
            return Err(Failure::usage(action(), format!("offset and length must be multiples of {BLOCK}")));
        }
        if !attached.size.is_multiple_of(BLOCK) {
            return Err(Failure::usage(action(), format!("--size must be a multiple of {BLOCK}")));
        }
        let check_mode = match (self.phase, &self.state) {
            (Phase::Check, None) => CheckMode::Seed,
            _ => CheckMode::Floors,
        };
        Ok(WorkerConfig {
            name: attached.name.clone(),
            lba_bytes,
            offset,
            length,
            unit: attached.size,
            depth: attached.depth,
            submit_interval: self.rate.map_or(Duration::ZERO, |rate| Duration::from_secs(1) / rate.get()),
            seed,
            count_after: self.count_after,
            fua: if self.fua { Fua::Yes } else { Fua::No },
            check_mode,
        })
    }

    fn open_state(&self, attached: &SessionHandle, config: &WorkerConfig) -> Outcome<State> {
        let identity = Identity {
            subsystem: attached.target.subsystem.to_string(),
            nsid: attached.target.nsid.0,
            nguid: attached.info.nguid.iter().map(|byte| format!("{byte:02x}")).collect(),
            seed: config.seed,
            offset: config.offset,
            length: config.length,
        };
        match (&self.state, self.phase) {
            (None, _) => Ok(State::in_memory(&identity)),
            (Some(path), Phase::Check) => State::open(path, &identity),
            (Some(path), Phase::Write | Phase::Both) => State::open_or_create(path, &identity),
        }
    }
}

fn verify(args: &VerifyArgs, attached: &SessionHandle, seed: u64) -> Outcome<VerifyReport> {
    let config = args.worker_config(attached, seed)?;
    let state = args.open_state(attached, &config)?;
    let done = ByteCounter::default();
    let worker_config = config.clone();
    let floors = state.floors;
    let newest = state.newest_sent;
    let worker_done = done.clone();
    attached.run(move || async move {
        worker::install(worker_config, floors, newest, worker_done);
        Ok(())
    })?;
    let mut run = Run { args, attached, config, done, file: state.file, last_save: Instant::now(), newest };
    let write = match args.phase {
        Phase::Write | Phase::Both => {
            run.check_unused()?;
            attached.start_writing()?;
            Some(run.write()?)
        }
        Phase::Check => None,
    };
    let check = match args.phase {
        Phase::Check | Phase::Both => Some(run.check()?),
        Phase::Write => None,
    };
    let longest_pause_seconds = attached.run(|| async { worker::longest_pause() })?.as_secs_f64();
    let offset = run.config.offset;
    let length = run.config.length;
    Ok(VerifyReport { seed, offset, length, longest_pause_seconds, write, check })
}

/// Main-thread state of a run.
struct Run<'a> {
    args: &'a VerifyArgs,
    attached: &'a SessionHandle,
    config: WorkerConfig,
    done: ByteCounter,
    file: Option<StateFile>,
    /// The last periodic update of `file`. A pass can be shorter than [`SAVE_INTERVAL`].
    last_save: Instant,
    newest: Generation,
}

/// Returns whether the start of a range, which is aligned to logical blocks, holds only zeros or a verify pattern.
pub(super) fn is_unused(attached: &SessionHandle, offset: u64, length: u64) -> Outcome<bool> {
    let action = attached.error_context("probing for existing data in");
    let lba_bytes = attached.info.block_bytes;
    let transfer_max = attached.info.transfer_max.max(BLOCK);
    let length = length.min(PROBE_BYTES).next_multiple_of(lba_bytes);
    attached.run(move || async move {
        let mut at = 0;
        while at < length {
            let bytes = transfer_max.min(length - at);
            let read = current()?.read(Lba((offset + at) / lba_bytes), bytes as u32).await;
            if !pattern::is_unused(&read.map_err(|error| action.failed(&error))?) {
                return Ok(false);
            }
            at += bytes;
        }
        Ok(true)
    })
}

impl Run<'_> {
    fn pass_order(&self, generation: Generation) -> PassOrder {
        let units = self.config.length.div_ceil(self.config.unit);
        PassOrder::new(self.args.order, units, self.config.seed ^ u64::from(generation.0))
    }

    /// Fails if the start of the range holds anything but zeros or a verify pattern, unless `--yes` is set.
    fn check_unused(&self) -> Outcome {
        if self.args.yes {
            return Ok(());
        }
        let name = &self.config.name;
        if is_unused(self.attached, self.config.offset, self.config.length)? {
            return Ok(());
        }
        let reason = "the range contains other data, which would be destroyed";
        Err(Failure::new(Exit::Precondition, format!("writing a pattern to {name}"), reason)
            .hint("use --yes to overwrite it, or `--phase check` to verify an earlier run"))
    }

    fn write(&mut self) -> Outcome<WriteStats> {
        let start = Instant::now();
        let end = self.args.time.map(|time| ashlar_reactor::clock::read() + time);
        let before = self.done.bytes();
        let total = match self.args.time {
            None => Some(self.config.length.saturating_mul(u64::from(self.args.passes))),
            Some(_) => None,
        };
        let mut passes = 0;
        while self.args.time.is_some() || passes < self.args.passes {
            let next = self.newest.0.checked_add(1).map(Generation).ok_or_else(|| {
                Failure::new(Exit::Precondition, "writing another pass", "generation counter overflow")
                    .hint("start over with a new state file")
            })?;
            // Persist the generation before writing it, so that a check knows every generation that may be present.
            if let Some(file) = &mut self.file {
                file.write_header(next)?;
            }
            self.newest = next;
            let order = self.pass_order(next);
            let pass = self
                .run_with_progress("writing", total, before, move || worker::write_pass(order, next, end))?;
            if pass == PassResult::OutOfTime {
                break;
            }
            passes += 1;
        }
        self.attached.flush()?;
        save(&self.attached.cores(), self.file.as_mut())?;
        Ok(WriteStats {
            bytes: self.done.bytes() - before,
            seconds: start.elapsed().as_secs_f64(),
            newest_generation: self.newest.0,
            path_stats: self.attached.path_stats(),
        })
    }

    fn check(&mut self) -> Outcome<Findings> {
        let order = self.pass_order(self.newest);
        let before = self.done.bytes();
        let total = Some(self.config.length);
        let findings =
            self.run_with_progress("checking", total, before, move || worker::check_pass(order))?;
        save(&self.attached.cores(), self.file.as_mut())?;
        Ok(findings)
    }

    /// Runs a pass on the core while a background thread draws progress and updates the state file.
    fn run_with_progress<T, Work, Fut>(
        &mut self,
        label: &'static str,
        total: Option<u64>,
        before: u64,
        work: Work,
    ) -> Outcome<T>
    where
        T: Send + 'static,
        Work: FnOnce() -> Fut + Send + 'static,
        Fut: Future<Output = Outcome<T>> + 'static,
    {
        let ended = Arc::new(AtomicBool::new(false));
        let watcher = {
            let ended = Arc::clone(&ended);
            let done = self.done.clone();
            let cores = self.attached.cores();
            let mut file = self.file.take();
            let mut last_save = self.last_save;
            std::thread::spawn(move || {
                let progress = Progress::new(label, total);
                let mut result = Ok(());
                while !ended.load(Ordering::Acquire) {
                    progress.set(done.bytes() - before);
                    if last_save.elapsed() >= SAVE_INTERVAL && result.is_ok() {
                        result = save(&cores, file.as_mut());
                        last_save = Instant::now();
                    }
                    std::thread::park_timeout(REDRAW_INTERVAL);
                }
                (file, last_save, result)
            })
        };
        let result = self.attached.start(work).wait();
        ended.store(true, Ordering::Release);
        watcher.thread().unpark();
        let (file, last_save, saved) = watcher.join().map_err(|_| {
            Failure::new(Exit::Failed, "updating the state file", "background thread panicked")
        })?;
        self.file = file;
        self.last_save = last_save;
        let result = result.map_err(core_failure)?;
        if result.is_err() {
            // Save the writes acknowledged before the failure for a later check. The I/O error takes precedence over a
            // save error.
            let _ = save(&self.attached.cores(), self.file.as_mut());
        }
        let value = result?;
        saved?;
        Ok(value)
    }
}

/// Writes changed floors to the state file.
fn save(cores: &CoresHandle, file: Option<&mut StateFile>) -> Outcome {
    let chunks = cores.run_on(CoreId(0), worker::take_dirty_floors).wait().map_err(core_failure)??;
    let Some(file) = file else { return Ok(()) };
    if chunks.is_empty() {
        return Ok(());
    }
    for (chunk, floors) in chunks {
        file.write_chunk(chunk, &floors)?;
    }
    file.sync()
}

impl VerifyReport {
    fn render(&self) -> String {
        let mut text = format!("longest pause {}\n", format_ns(self.longest_pause_seconds * 1e9));
        if let Some(written) = &self.write {
            let speed = written.bytes as f64 / written.seconds.max(1e-9);
            text.push_str(&format!(
                "wrote {} up to generation {} in {:.1} s, {}/s{}, flushed\nseed {}\n",
                format_bytes(written.bytes),
                written.newest_generation,
                written.seconds,
                format_bytes(speed as u64),
                written.path_stats,
                self.seed
            ));
        }
        if let Some(findings) = &self.check {
            text.push_str(&format!("checked {} from offset {}\n", format_bytes(self.length), self.offset));
            text.push_str(&findings.render());
            text.push_str(match (findings.failed_blocks(), findings.good()) {
                (0, 0) => "nothing to verify: no writes were acknowledged\n",
                (0, _) => "verified\n",
                _ => "",
            });
        }
        text
    }
}
