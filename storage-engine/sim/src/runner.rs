//! Runs many seeds of a scenario in parallel, each on a single thread.

use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use ashlar_io::Bugs;
use parking_lot::Mutex;

use crate::executor::Coverage;
use crate::scenario::{EVENTS_SHOWN, Outcome, Scenario, run};

/// Parameters for a batch of runs.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// The first seed.
    pub first: u64,
    /// Number of seeds.
    pub seeds: u64,
    /// Bugs to inject.
    pub bugs: Bugs,
    /// Number of worker threads.
    pub threads: NonZeroUsize,
    /// Number of failures after which to stop.
    pub failures_max: usize,
    /// Number of trace events to keep for a failed run.
    pub events: usize,
}

impl Plan {
    /// Creates a plan that runs `seeds` seeds starting at `first`, on all CPUs and without injected bugs.
    pub fn new(first: u64, seeds: u64) -> Self {
        let threads = thread::available_parallelism().unwrap_or(NonZeroUsize::MIN);
        Self { first, seeds, bugs: Bugs::NONE, threads, failures_max: 1, events: EVENTS_SHOWN }
    }
}

/// Stack size of a thread that runs seeds. Without optimization, the nested futures of a node can exceed the default.
pub const STACK_BYTES: usize = 16 << 20;

/// Results of a batch of runs.
#[derive(Debug, Clone, Default)]
pub struct Summary {
    /// Number of runs that passed.
    pub passed: u64,
    /// Total polls across all runs.
    pub steps: u64,
    /// Total coverage counts across all runs.
    pub coverage: Coverage,
    /// Failed runs, sorted by seed.
    pub failures: Vec<Outcome>,
}

/// Runs a plan.
pub fn run_seeds(scenario: &dyn Scenario, plan: &Plan) -> Summary {
    let next = AtomicU64::new(0);
    let summary = Mutex::new(Summary::default());
    let work = || {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let enough = || summary.lock().failures.len() >= plan.failures_max;
            if index >= plan.seeds || enough() {
                return;
            }
            let outcome = run(scenario, plan.first.wrapping_add(index), plan.bugs, plan.events);
            let mut summary = summary.lock();
            summary.steps += outcome.steps;
            for (name, count) in &outcome.coverage {
                *summary.coverage.entry(name).or_default() += count;
            }
            if outcome.failure.is_some() {
                summary.failures.push(outcome);
            } else {
                summary.passed += 1;
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..plan.threads.get() {
            let thread = thread::Builder::new().stack_size(STACK_BYTES);
            thread.spawn_scoped(scope, work).expect("start simulator thread");
        }
    });
    let mut summary = summary.into_inner();
    summary.failures.sort_by_key(|outcome| outcome.seed);
    summary
}
