//! `ashlar-sim`: runs scenarios over many seeds and prints a command to reproduce each failure.

use std::io::{self, Write};
use std::num::NonZeroUsize;
use std::process::ExitCode;

use ashlar_cluster_sim::{ClusterScenario, FaultClass, FaultSelection, Profile, SCRIPTS, find, scenarios};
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
    /// Fault classes of which each seed of a random cluster scenario enables a subset.
    #[arg(long, value_delimiter = ',', num_args = 0..)]
    faults: Option<Vec<FaultClass>>,
    /// Enable all classes of --faults in every seed.
    #[arg(long, requires = "faults")]
    no_swarm: bool,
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

impl Arguments {
    fn fault_selection(&self) -> FaultSelection {
        match self.faults.as_ref().map(|classes| classes.iter().copied().collect()) {
            None => FaultSelection::Any,
            Some(classes) if self.no_swarm => FaultSelection::Exactly(classes),
            Some(classes) => FaultSelection::Subset(classes),
        }
    }

    /// Returns the options besides the scenario and the seed that determine a run.
    fn run_options(&self) -> String {
        let mut options: String = self.bug.iter().map(|bug| format!(" --bug {bug}")).collect();
        if let Some(classes) = &self.faults {
            options +=
                &format!(" --faults {}", Vec::from_iter(classes.iter().map(FaultClass::to_string)).join(","));
        }
        if self.no_swarm {
            options += " --no-swarm";
        }
        options
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let out = &mut io::stdout();
    let result = if arguments.list { list(out).map(|()| ExitCode::SUCCESS) } else { run(out, &arguments) };
    match result {
        Ok(code) => code,
        // The reader has seen enough. A run that is cut short has not passed, however.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe && arguments.list => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("failed to write to standard output: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(out: &mut impl Write, arguments: &Arguments) -> io::Result<ExitCode> {
    let selected: Vec<_> = match &arguments.scenario {
        Some(name) => find(name).into_iter().collect(),
        None => scenarios().collect(),
    };
    if selected.is_empty() {
        eprintln!("unknown scenario; use --list to see the available scenarios");
        return Ok(ExitCode::FAILURE);
    }
    capture_panics();
    let mut plan = Plan::new(arguments.seed, arguments.seeds);
    plan.bugs = arguments.bug.iter().copied().collect();
    plan.threads = arguments.threads.unwrap_or(plan.threads);
    plan.events = arguments.events;
    plan.failures_max = arguments.failures;
    let mut all_passed = true;
    let clusters = [
        Profile::Operations,
        Profile::Failover,
        Profile::Restore,
        Profile::Backup,
        Profile::Encryption,
        Profile::Network,
    ]
    .map(|profile| ClusterScenario { profile, faults: arguments.fault_selection() });
    for scenario in selected {
        let configured = clusters.iter().find(|cluster| cluster.name() == scenario.name());
        let scenario = configured.map_or(scenario, |cluster| cluster as &dyn Scenario);
        let summary = run_seeds(scenario, &plan);
        report(out, scenario, arguments, &summary)?;
        all_passed &= summary.failures.is_empty();
    }
    Ok(if all_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn list(out: &mut impl Write) -> io::Result<()> {
    writeln!(out, "scenarios:")?;
    for scenario in scenarios() {
        writeln!(out, "  {:<16} {}", scenario.name(), scenario.description())?;
    }
    writeln!(out, "scripts:")?;
    for script in SCRIPTS {
        writeln!(out, "  {}", script.name())?;
    }
    writeln!(out, "injectable bugs:")?;
    for bug in Bug::ALL {
        writeln!(out, "  {:<4} {bug}", bug.rule())?;
    }
    Ok(())
}

fn report(
    out: &mut impl Write,
    scenario: &dyn Scenario,
    arguments: &Arguments,
    summary: &Summary,
) -> io::Result<()> {
    for failure in &summary.failures {
        writeln!(out, "{}", failure.trace)?;
        writeln!(
            out,
            "{} FAILED with seed {}: {}",
            scenario.name(),
            failure.seed,
            failure.failure.as_deref().unwrap_or_default()
        )?;
        let options = arguments.run_options();
        writeln!(
            out,
            "to reproduce: cargo run --profile checked -p ashlar-cluster-sim -- --scenario {} --seed {} --seeds 1{options}",
            scenario.name(),
            failure.seed
        )?;
    }
    writeln!(
        out,
        "{}: {} seeds passed, {} failed, {} steps",
        scenario.name(),
        summary.passed,
        summary.failures.len(),
        summary.steps
    )?;
    for (name, count) in &summary.coverage {
        writeln!(out, "{count:>10} {name}")?;
    }
    Ok(())
}
