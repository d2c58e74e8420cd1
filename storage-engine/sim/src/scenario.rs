//! The [`Scenario`] trait and the execution of a single seed.

#![expect(clippy::disallowed_methods, reason = "a simulation stays on its thread")]

use std::any::Any;
use std::cell::RefCell;
use std::panic::{self, AssertUnwindSafe};

use ashlar_io::Bugs;

use crate::executor::{Coverage, RunError, Simulation};
use crate::trace::Trace;

/// A workload with its fault schedule and checks.
pub trait Scenario: Sync {
    /// Returns the name used on the command line.
    fn name(&self) -> &'static str;

    /// Returns a one-line description, including the rules that the scenario checks.
    fn description(&self) -> &'static str;

    /// Runs the scenario. All randomness must come from [`Simulation::random`].
    fn run(&self, simulation: &Simulation) -> Result<(), RunError>;
}

/// Result of one run.
#[derive(Debug, Clone)]
pub struct Outcome {
    pub seed: u64,
    /// The failure message, if the run failed.
    pub failure: Option<String>,
    /// Number of polls.
    pub steps: u64,
    /// Hash of all events, used to check determinism.
    pub trace_hash: u64,
    /// The last trace events of a failed run.
    pub trace: String,
    /// The counts of [`Simulation::cover`].
    pub coverage: Coverage,
}

/// Default number of trace events shown for a failure.
pub const EVENTS_SHOWN: usize = Trace::DEFAULT_CAPACITY;

thread_local! {
    /// Location and message of this thread's last panic.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Installs a panic hook that records panics as run failures instead of printing them.
pub fn capture_panics() {
    panic::set_hook(Box::new(|info| {
        let location = info.location().map_or_else(String::new, |location| format!(" at {location}"));
        let text = format!("panic{location}: {}", payload(info.payload()));
        PANIC.with(|last| last.replace(Some(text)));
    }));
}

fn payload(payload: &dyn Any) -> &str {
    let text = payload.downcast_ref::<&str>().copied();
    text.or_else(|| payload.downcast_ref::<String>().map(String::as_str)).unwrap_or("non-string payload")
}

/// Runs a scenario under a seed.
pub fn run(scenario: &dyn Scenario, seed: u64, bugs: Bugs, events_shown: usize) -> Outcome {
    let simulation = Simulation::with_limit(seed, bugs, Simulation::STEPS_MAX);
    simulation.keep_events(events_shown);
    let result = panic::catch_unwind(AssertUnwindSafe(|| scenario.run(&simulation)));
    let failure = match result {
        Ok(result) => result.err().map(|stop| stop.to_string()),
        Err(panicked) => {
            let captured = PANIC.with(|last| last.take());
            Some(captured.unwrap_or_else(|| format!("panic: {}", payload(&*panicked))))
        }
    };
    let trace = if failure.is_some() { simulation.trace_tail(events_shown) } else { String::new() };
    let steps = simulation.steps();
    let trace_hash = simulation.trace_hash();
    let outcome = Outcome { seed, failure, steps, trace_hash, trace, coverage: simulation.take_coverage() };
    simulation.finish();
    outcome
}
