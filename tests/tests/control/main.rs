//! Runs the simulator's node scenarios against three real control plane members (CONTROL C5). Raft and the state
//! machine decide primaries and in-sync sets while members crash.
//!
//! Use `ASHLAR_SEEDS=1000 cargo test --test control` to search for rare failures.

mod control_plane;
#[path = "../../../services/control/tests/member/disk.rs"]
#[allow(dead_code, reason = "other tests use the rest")]
mod disk;
mod raft_group;
#[path = "../../../services/control/tests/member/rng.rs"]
#[allow(dead_code, reason = "other tests use the rest")]
mod rng;

use ashlar_sim::runner::{Plan, run_seeds};
use ashlar_sim::scenario::Scenario;
use ashlar_sim::scenarios::nodes::{Case, Nodes};
use ashlar_sim::{RunError, Simulation};
use control_plane::RaftControlPlane;
use raft_group::Deployment;

/// Default number of seeds per scenario.
const SEEDS: u64 = 3;

fn seeds() -> u64 {
    std::env::var("ASHLAR_SEEDS").map_or(SEEDS, |seeds| seeds.parse().expect("ASHLAR_SEEDS is a number"))
}

/// Members run on the storage nodes, so losing two nodes also loses quorum.
struct Colocated;

impl Scenario for Colocated {
    fn name(&self) -> &'static str {
        "colocated"
    }

    fn description(&self) -> &'static str {
        "three machines, each with a replica and a member of the control plane"
    }

    fn run(&self, simulation: &Simulation) -> Result<(), RunError> {
        Nodes.run_with(simulation, &|cast| RaftControlPlane::bootstrap(cast, Deployment::Colocated))
    }
}

/// Members run on dedicated machines.
struct Dedicated;

impl Scenario for Dedicated {
    fn name(&self) -> &'static str {
        "dedicated"
    }

    fn description(&self) -> &'static str {
        "three machines with a replica, and three with a member of the control plane"
    }

    fn run(&self, simulation: &Simulation) -> Result<(), RunError> {
        Nodes.run_with(simulation, &|cast| RaftControlPlane::bootstrap(cast, Deployment::Dedicated))
    }
}

/// A failure case known from other storage systems.
struct KnownCase(Case);

impl Scenario for KnownCase {
    fn name(&self) -> &'static str {
        self.0.name()
    }

    fn description(&self) -> &'static str {
        self.0.description()
    }

    fn run(&self, simulation: &Simulation) -> Result<(), RunError> {
        self.0.run_with(simulation, &|cast| RaftControlPlane::bootstrap(cast, Deployment::Dedicated))
    }
}

fn assert_passes(scenario: &dyn Scenario, seeds: u64) {
    let summary = run_seeds(scenario, &Plan::new(1, seeds));
    println!("{}: {} seeds, {} steps", scenario.name(), summary.passed, summary.steps);
    if let Some(failure) = summary.failures.first() {
        panic!("{}{}, seed {}: {:?}", failure.trace, scenario.name(), failure.seed, failure.failure);
    }
}

#[test]
fn colocated_control_plane_loses_no_data() {
    assert_passes(&Colocated, 4 * seeds());
}

#[test]
fn member_crashes_lose_no_committed_decision() {
    assert_passes(&Dedicated, 4 * seeds());
}

#[test]
fn known_failure_cases_pass_with_the_real_control_plane() {
    Case::ALL.iter().for_each(|case| assert_passes(&KnownCase(*case), seeds()));
}
