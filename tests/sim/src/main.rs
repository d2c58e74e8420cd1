//! `ashlar-sim`: runs scenarios over many seeds and prints a command to reproduce each failure.

use std::num::NonZeroUsize;
use std::process::ExitCode;

use ashlar_cluster_sim::{SCRIPTS, find, scenarios};
use ashlar_io::Bug;
use ashlar_sim::runner::{Plan, Summary, run_seeds};
use ashlar_sim::scenario::{EVENTS_SHOWN, Scenario, capture_panics};
use clap::Parser;

/// Run deterministic simulations of the storage engine and of whole clusters.
#[derive(Debug, Parser)]
#[command(name = "ashlar-sim", version)]
struct Arguments {
    /// Number of seeds to run per scenario.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// First seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Run only this scenario or script.
    #[arg(long)]
    scenario: Option<String>,
    /// Inject a protocol bug to check that the simulator detects it.
    #[arg(long)]
    bug: Vec<Bug>,
    /// Number of threads (default: one per CPU).
    #[arg(long)]
    threads: Option<NonZeroUsize>,
    /// Number of trace events to print for a failed run.
    #[arg(long, default_value_t = EVENTS_SHOWN)]
    events: usize,
    /// Stop a scenario after this many failures.
    #[arg(long, default_value_t = 1)]
    failures: usize,
    /// List scenarios and injectable bugs, then exit.
    #[arg(long)]
    list: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if arguments.list {
        list();
        return ExitCode::SUCCESS;
    }
    let selected: Vec<_> = match &arguments.scenario {
        Some(name) => find(name).into_iter().collect(),
        None => scenarios().collect(),
    };
    if selected.is_empty() {
        eprintln!("unknown scenario; use --list to see the available scenarios");
        return ExitCode::FAILURE;
    }
    capture_panics();
    let mut plan = Plan::new(arguments.seed, arguments.seeds);
    plan.bugs = arguments.bug.iter().copied().collect();
    plan.threads = arguments.threads.unwrap_or(plan.threads);
    plan.events = arguments.events;
    plan.failures_max = arguments.failures;
    let mut all_passed = true;
    for scenario in selected {
        let summary = run_seeds(scenario, &plan);
        report(scenario, &arguments, &summary);
        all_passed &= summary.failures.is_empty();
    }
    if all_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn list() {
    println!("scenarios:");
    for scenario in scenarios() {
        println!("  {:<16} {}", scenario.name(), scenario.description());
    }
    println!("scripts:");
    for script in SCRIPTS {
        println!("  {}", script.name());
    }
    println!("injectable bugs:");
    for bug in Bug::ALL {
        println!("  {:<4} {bug}", bug.rule());
    }
}

fn report(scenario: &dyn Scenario, arguments: &Arguments, summary: &Summary) {
    for failure in &summary.failures {
        println!("{}", failure.trace);
        println!(
            "{} FAILED with seed {}: {}",
            scenario.name(),
            failure.seed,
            failure.failure.as_deref().unwrap_or_default()
        );
        let bugs: String = arguments.bug.iter().map(|bug| format!(" --bug {bug}")).collect();
        println!(
            "to reproduce: cargo run --profile sim -p ashlar-cluster-sim -- --scenario {} --seed {} --seeds 1{bugs}",
            scenario.name(),
            failure.seed
        );
    }
    println!(
        "{}: {} seeds passed, {} failed, {} steps",
        scenario.name(),
        summary.passed,
        summary.failures.len(),
        summary.steps
    );
}
