//! `ashlar perf`: an NVMe/TCP load generator.
//!
//! - `plan`: workload groups, and the assignment of queues to cores
//! - `offsets`: offset generation and rate limiting
//! - `worker`: the per-core I/O loop
//! - `stats`, `report`: statistics and their output
//! - `progress`: the progress bar

mod offsets;
mod plan;
mod progress;
mod report;
mod stats;
mod worker;

use std::cell::RefCell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ashlar_client::confirm;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output::{self, Format};
use ashlar_client::units::{parse_count, parse_duration, parse_size};
use ashlar_initiator::{
    Controller, FlowControl, HostConfig, IoQueue, MissingNamespace, Namespace, QueueConnector,
};
use ashlar_nvme::identify::controller::vwc;
use ashlar_nvme::log::AnaState;
use ashlar_nvme::{Nsid, Qid};
use ashlar_reactor::{CoreId, CoresHandle, ThreadCounters, core_local, now, sleep, spawn_join};
use clap::Args;

use self::plan::{GroupSpec, Pattern, Plan, Rw, Workload};
use self::progress::{LiveCounters, Progress};
use self::report::{CoreReport, QueueStats, Report, RunInfo, TargetInfo};
use self::worker::{ConnectedQueue, LbaRange, QueueFailure, QueueResult, StopFlag, Window};
use crate::connect::{ConnectionArgs, ErrorContext, Switch};
use crate::data_cores::{DataCores, core_failure};
use crate::earlier_loss;
use crate::io::target::{Target, TargetArgs};

/// Delay before the first command, so that every core has spawned its tasks.
const START_DELAY: Duration = Duration::from_millis(20);

/// Benchmark an NVMe/TCP namespace
#[derive(Debug, Clone, Args)]
pub struct PerfArgs {
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
    /// I/O type. All types except read destroy existing data, and need --yes
    #[arg(long, value_enum, default_value = "read")]
    rw: Rw,
    /// Percentage of reads for --rw mixed
    #[arg(long, value_name = "PERCENT", default_value_t = 50)]
    read_percent: u8,
    /// Access pattern
    #[arg(long, value_enum, default_value = "random")]
    pattern: Pattern,
    /// I/O size
    #[arg(short, long, default_value = "4k", value_parser = parse_size)]
    size: u64,
    /// Queue depth
    #[arg(short, long, default_value_t = 128)]
    depth: u16,
    /// Number of I/O queues (TCP connections), distributed across the worker threads
    #[arg(short, long, default_value_t = 1)]
    queues: u16,
    /// Number of unpinned worker threads
    #[arg(long, default_value_t = 1, conflicts_with = "cpus")]
    cores: u16,
    /// CPUs to pin worker threads to, one thread each, such as 1 or 0,2-3
    #[arg(long, value_name = "LIST")]
    cpus: Option<String>,
    /// Duration of the measurement
    #[arg(short, long, default_value = "10s", value_parser = parse_duration)]
    time: Duration,
    /// Warm-up time, excluded from the results
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_duration)]
    warmup: Duration,
    /// IOPS limit for the whole workload, or for each --group. Unlimited by default
    #[arg(long, value_name = "IOPS", value_parser = parse_count)]
    rate: Option<u64>,
    /// Starting byte offset in the namespace
    #[arg(long, default_value = "0", value_parser = parse_size)]
    offset: u64,
    /// Size of the range to use. Defaults to the rest of the namespace
    #[arg(long, value_parser = parse_size)]
    length: Option<u64>,
    /// Submission queue flow control. Turning it off saves one response per read if the target agrees
    #[arg(long, value_enum, default_value = "off")]
    sq_flow_control: Switch,
    /// Define a group of queues with its own settings, such as hog:queues=1,depth=512. Repeatable. Keys: rw,
    /// read-percent, pattern, size, depth, queues, rate. Unset keys default to the options above
    #[arg(long, value_name = "NAME:KEY=VALUE,...")]
    group: Vec<GroupSpec>,
    /// Confirm that a workload with writes may destroy the data in the range
    #[arg(long)]
    yes: bool,
}

/// Connections that a core holds between the stages of a run.
#[derive(Default)]
struct CoreConnections {
    controller: RefCell<Option<Controller>>,
    queues: RefCell<Vec<ConnectedQueue>>,
}

impl PerfArgs {
    fn plan(&self, cores: usize) -> Outcome<Plan> {
        let size = u32::try_from(self.size).unwrap_or(u32::MAX);
        let base = Workload {
            rw: self.rw,
            read_percent: self.read_percent,
            pattern: self.pattern,
            size,
            depth: self.depth,
            queues: self.queues,
            rate: self.rate,
        };
        Plan::new(&base, &self.group, cores)
            .map_err(|reason| Failure::usage("configuring the workload", reason))
    }

    fn cpus(&self) -> Outcome<Vec<Option<usize>>> {
        match &self.cpus {
            Some(list) => {
                let cpus =
                    plan::parse_cpus(list).map_err(|reason| Failure::usage("parsing --cpus", reason))?;
                Ok(cpus.into_iter().map(Some).collect())
            }
            None if self.cores == 0 => Err(Failure::usage("parsing --cores", "must be at least 1")),
            None => Ok(vec![None; usize::from(self.cores)]),
        }
    }

    /// Returns the LBA range to use, validated against the namespace and the plan's I/O sizes.
    fn lba_range(&self, setup: &ControllerSetup, plan: &Plan) -> Outcome<LbaRange> {
        let namespace = &setup.namespace;
        let transfer_max = setup.transfer_max;
        let action = format!("validating the workload for namespace {}", namespace.nsid);
        let fail = |reason: String| Failure::new(Exit::Usage, &*action, reason);
        let block = u64::from(namespace.block_bytes.max(1));
        let bytes = namespace.blocks.saturating_mul(block);
        let aligned = |bytes: u64| bytes.is_multiple_of(block);
        if !aligned(self.offset) || !self.length.is_none_or(aligned) {
            return Err(fail(format!(
                "--offset and --length must be multiples of the block size ({block} bytes)"
            )));
        }
        let length = self.length.unwrap_or(bytes.saturating_sub(self.offset));
        if self.offset.checked_add(length).is_none_or(|end| end > bytes) {
            return Err(fail(format!(
                "{length} bytes at offset {} exceed the namespace size ({bytes} bytes)",
                self.offset
            )));
        }
        for group in &plan.groups {
            let size = group.load.size;
            if !aligned(u64::from(size)) {
                return Err(fail(format!(
                    "I/O size {size} is not a multiple of the block size ({block} bytes)"
                )));
            }
            if size > transfer_max {
                return Err(fail(format!(
                    "I/O size {size} exceeds the controller's maximum transfer size ({transfer_max} bytes)"
                )));
            }
            if u64::from(size) > length {
                return Err(fail(format!("I/O size {size} exceeds the range ({length} bytes)")));
            }
        }
        Ok(LbaRange {
            nsid: namespace.nsid,
            block_bytes: namespace.block_bytes,
            first: self.offset / block,
            blocks: length / block,
            has_write_cache: setup.has_write_cache,
        })
    }
}

/// Runs `ashlar perf`.
pub fn run(args: &PerfArgs, format: Format) -> Outcome {
    let cpus = args.cpus()?;
    let plan = args.plan(cpus.len())?;
    if plan.groups.iter().any(|group| group.load.rw != Rw::Read) {
        confirm::require("starting the benchmark", args.yes, "its writes would destroy existing data")?;
    }
    let data_cores = DataCores::start(cpus.clone())?;
    let result = measure(args, &data_cores, &plan, &cpus);
    for core in 0..cpus.len() as u16 {
        // Drop the queues before their controller, and both before the core stops.
        let _ = data_cores.run_on(core, || async {
            let connections = core_local::<CoreConnections>();
            drop(connections.queues.take());
            if let Some(controller) = connections.controller.take() {
                // The measurement is complete, so errors during shutdown are ignored.
                let _ = controller.shut_down().await;
            }
            Ok(())
        });
    }
    data_cores.stop();
    let report = result?;
    match format {
        Format::Table => output::print(&report.tables()),
        Format::Structured => output::print_document(&report),
    }
}

struct ControllerSetup {
    address: SocketAddr,
    connector: QueueConnector,
    namespace: Namespace,
    transfer_max: u32,
    has_write_cache: bool,
    io_queues: u16,
    queue_entries: u16,
}

fn measure(args: &PerfArgs, data_cores: &DataCores, plan: &Plan, cpus: &[Option<usize>]) -> Outcome<Report> {
    let target = args.target.resolve(&args.connection)?;
    let subsystem = target.subsystem.to_string();
    let setup = attach(args, target, data_cores, plan)?;
    let range = args.lba_range(&setup, plan)?;
    let max_depth = plan.groups.iter().map(|group| group.load.depth).max().unwrap_or(1);
    if usize::from(setup.io_queues) < plan.queues.len() || setup.queue_entries <= max_depth {
        let reason = format!(
            "the target allows {} queues of depth {}, but the workload needs {} of depth up to {max_depth}",
            setup.io_queues,
            setup.queue_entries.saturating_sub(1),
            plan.queues.len()
        );
        return Err(Failure::new(Exit::Precondition, "connecting the I/O queues", reason)
            .hint("lower --queues or --depth, or raise the target's limits"));
    }
    let flow_control = connect_queues(data_cores, plan, &setup.connector, cpus.len())?;
    if plan.groups.iter().any(|group| group.load.rw == Rw::Commit) {
        start_committing(data_cores, plan, range.nsid, &subsystem)?;
    }

    let start = ashlar_reactor::clock::read() + START_DELAY;
    let window = Window { start, measure: start + args.warmup, end: start + args.warmup + args.time };
    let live: Vec<Arc<LiveCounters>> = cpus.iter().map(|_| Arc::default()).collect();
    let (stats, counters) = drive(data_cores, plan, range, window, &live)?;
    let target = TargetInfo {
        address: setup.address.to_string(),
        subsystem,
        nsid: range.nsid.0,
        block_bytes: u64::from(range.block_bytes),
        namespace_bytes: setup.namespace.blocks * u64::from(range.block_bytes),
        header_digest: args.connection.header_digest,
        data_digest: args.connection.data_digest,
        sq_flow_control: flow_control == Switch::On,
        volatile_write_cache: setup.has_write_cache,
    };
    let run = RunInfo {
        target,
        seconds: args.time.as_secs_f64(),
        warmup_seconds: args.warmup.as_secs_f64(),
        cores: core_reports(cpus, &counters),
    };
    Ok(Report::new(run, plan, &stats))
}

/// Delay between attempts to find a volume's primary.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// A connected path on which the namespace is accessible.
struct AccessiblePath {
    address: SocketAddr,
    controller: Controller,
    namespace: Namespace,
}

/// Connects to the first path on which the namespace is accessible. A run uses a single path.
async fn connect_accessible_path(target: &Target, config: &HostConfig) -> Outcome<AccessiblePath> {
    let Target { addresses, subsystem, nsid, .. } = target;
    let mut first_failure = None;
    for &address in addresses {
        let connecting = ErrorContext::new(format!("connecting to {subsystem} at {address}"));
        let identifying =
            ErrorContext::new(format!("identifying namespace {nsid} of {subsystem} at {address}"));
        let probe = async {
            let controller = Controller::connect(address, subsystem, config).await;
            let controller = controller.map_err(|error| connecting.failed(&error))?;
            let namespace = controller.namespace(*nsid).await.map_err(|error| identifying.failed(&error))?;
            let access =
                controller.ana_state(&namespace).await.map_err(|error| identifying.failed(&error))?;
            Ok((controller, namespace, access))
        };
        let failure = match probe.await {
            Ok((controller, namespace, AnaState::Optimized | AnaState::NonOptimized)) => {
                return Ok(AccessiblePath { address, controller, namespace });
            }
            Ok((controller, _, access)) => {
                // No I/O used this controller, so errors during shutdown are ignored.
                let _ = controller.shut_down().await;
                let action = format!("using namespace {nsid} of {subsystem} at {address}");
                Failure::new(Exit::Unavailable, action, format!("path state is {access:?}").to_lowercase())
                    .hint("specify the primary's address, or use --volume")
            }
            Err(failure) => failure,
        };
        first_failure = first_failure.or(Some(failure));
    }
    Err(first_failure.unwrap_or_else(|| {
        Failure::new(Exit::Unavailable, format!("connecting to {subsystem}"), "no paths available")
    }))
}

/// Connects the controller on the first core and identifies the namespace.
fn attach(args: &PerfArgs, target: Target, data_cores: &DataCores, plan: &Plan) -> Outcome<ControllerSetup> {
    let mut config = target.config.clone();
    let max_depth = plan.groups.iter().map(|group| group.load.depth).max().unwrap_or(1);
    // One entry of a queue always stays empty.
    config.queue_entries = max_depth.saturating_add(1);
    config.io_queues = plan.queues.len() as u16;
    config.flow_control = match args.sq_flow_control {
        Switch::On => FlowControl::Enabled,
        Switch::Off => FlowControl::Disabled,
    };
    let retry_timeout = if args.target.unknown_subsystem_policy() == MissingNamespace::Wait {
        config.admin_timeout
    } else {
        Duration::ZERO
    };
    data_cores.run(move || async move {
        let start = now();
        let AccessiblePath { address, controller, namespace } = loop {
            match connect_accessible_path(&target, &config).await {
                // A volume that was just created or moved may not be accessible yet.
                Err(failure)
                    if [Exit::NotFound, Exit::Unavailable].contains(&failure.exit())
                        && now().since(start) < retry_timeout =>
                {
                    sleep(RETRY_BACKOFF).await;
                }
                other => break other?,
            }
        };
        let info = controller.info();
        let setup = ControllerSetup {
            address,
            connector: controller.connector(),
            namespace,
            transfer_max: info.transfer_max,
            has_write_cache: info.identify.vwc & vwc::PRESENT != 0,
            io_queues: info.io_queues,
            queue_entries: info.queue_entries,
        };
        core_local::<CoreConnections>().controller.replace(Some(controller));
        Ok(setup)
    })
}

/// Connects each queue on its core. Returns the SQ flow control setting negotiated with the target.
fn connect_queues(
    data_cores: &DataCores,
    plan: &Plan,
    connector: &QueueConnector,
    cores: usize,
) -> Outcome<Switch> {
    let mut flow_control = Switch::Off;
    for core in 0..cores {
        let plans: Vec<_> =
            plan.queues.iter().cloned().enumerate().filter(|(_, queue)| queue.core == core).collect();
        let connector = connector.clone();
        let disabled = data_cores.run_on(core as u16, move || async move {
            let mut disabled = true;
            for (index, plan) in plans {
                let action = ErrorContext::new(format!("connecting I/O queue {}", plan.qid));
                let queue = IoQueue::connect(&connector, Qid(plan.qid))
                    .await
                    .map_err(|error| action.failed(&error))?;
                disabled &= queue.flow_control_is_disabled();
                core_local::<CoreConnections>().queues.borrow_mut().push(ConnectedQueue {
                    queue,
                    index,
                    plan,
                });
            }
            Ok(disabled)
        })?;
        if !disabled {
            flow_control = Switch::On;
        }
    }
    Ok(flow_control)
}

/// Keeps a loss of writes that precedes the run from failing its first commit.
fn start_committing(data_cores: &DataCores, plan: &Plan, nsid: Nsid, subsystem: &str) -> Outcome {
    let name = format!("namespace {nsid} of {subsystem}");
    data_cores.run_on(plan.queues[0].core as u16, move || async move {
        let connections = core_local::<CoreConnections>();
        let queues = connections.queues.take();
        let collected = earlier_loss::collect(&name, async || queues[0].queue.flush(nsid).await).await;
        connections.queues.replace(queues);
        collected.map_err(|error| ErrorContext::new(format!("flushing {name}")).failed(&error))
    })
}

/// The counters of each core's thread at the start and end of the measurement.
struct CounterSamples {
    before: Vec<ThreadCounters>,
    after: Vec<ThreadCounters>,
}

/// Returns the counters of each core's thread, by core.
fn thread_counters(cores: &CoresHandle) -> Vec<ThreadCounters> {
    let threads = cores.thread_counters();
    cores.ids().map(|core| threads[cores.counters(core).thread]).collect()
}

/// Runs the workload on all cores and shows progress until it completes.
fn drive(
    data_cores: &DataCores,
    plan: &Plan,
    range: LbaRange,
    window: Window,
    live: &[Arc<LiveCounters>],
) -> Outcome<(Vec<QueueStats>, CounterSamples)> {
    let handle = data_cores.cores().handle();
    let stop = Arc::new(StopFlag::default());
    let ended = Arc::new(AtomicBool::new(false));
    let replies: Vec<_> = live
        .iter()
        .enumerate()
        .map(|(core, live)| {
            let live = Arc::clone(live);
            let stop = Arc::clone(&stop);
            handle.run_on(CoreId(core as u16), move || async move {
                let queues = core_local::<CoreConnections>().queues.take();
                // Spawn a separate task, because this future is polled while the core is processing its inbox.
                let work = spawn_join(worker::drive_all(queues, range, window, live, stop));
                work.await.unwrap_or_default()
            })
        })
        .collect();

    let watcher = {
        let ended = Arc::clone(&ended);
        let live = live.to_vec();
        let length = window.end.since(window.start);
        std::thread::spawn(move || {
            let mut progress = Progress::new(live, length);
            while !ended.load(Ordering::Relaxed) {
                progress.draw();
                std::thread::park_timeout(progress::REDRAW_INTERVAL);
            }
        })
    };
    std::thread::sleep(window.measure.since(ashlar_reactor::clock::read()));
    let before = thread_counters(&handle);

    let mut results: Vec<QueueResult> = Vec::new();
    let mut core_error = None;
    for reply in replies {
        match reply.wait() {
            Ok(queues) => results.extend(queues),
            Err(error) => core_error = Some(core_failure(error)),
        }
    }
    let samples = CounterSamples { before, after: thread_counters(&handle) };
    ended.store(true, Ordering::Relaxed);
    watcher.thread().unpark();
    // The progress thread has no result.
    let _ = watcher.join();
    if let Some(failure) = core_error {
        return Err(failure);
    }
    Ok((stats_by_queue(plan, results)?, samples))
}

/// Returns the statistics in the order of `plan.queues`, or the first failure of a queue.
fn stats_by_queue(plan: &Plan, results: Vec<QueueResult>) -> Outcome<Vec<QueueStats>> {
    let mut stats = vec![QueueStats::default(); plan.queues.len()];
    for QueueResult { index, stats: queue_stats, failure } in results {
        let action = || {
            let qid = plan.queues.get(index).map_or(0, |queue| queue.qid);
            format!("running the workload on I/O queue {qid}")
        };
        match failure {
            Some(QueueFailure::Queue(error)) => return Err(ErrorContext::new(action()).failed(&error)),
            Some(QueueFailure::Command(reason)) => return Err(Failure::new(Exit::Failed, action(), reason)),
            None => {}
        }
        if let Some(slot) = stats.get_mut(index) {
            *slot = queue_stats;
        }
    }
    Ok(stats)
}

fn busy_share(before: &ThreadCounters, after: &ThreadCounters) -> f64 {
    let busy_ns = after.busy_ns.saturating_sub(before.busy_ns);
    let idle_ns = (after.sleep_ns + after.spin_ns).saturating_sub(before.sleep_ns + before.spin_ns);
    busy_ns as f64 / (busy_ns + idle_ns).max(1) as f64
}

fn core_reports(cpus: &[Option<usize>], samples: &CounterSamples) -> Vec<CoreReport> {
    cpus.iter()
        .zip(samples.before.iter().zip(&samples.after))
        .map(|(cpu, (before, after))| CoreReport {
            cpu: *cpu,
            busy_share: busy_share(before, after),
            enters: after.enters - before.enters,
            iterations: after.iterations - before.iterations,
        })
        .collect()
}
