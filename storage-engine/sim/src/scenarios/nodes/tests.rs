//! Runs the three-node scenarios with fixed seeds.

use super::*;
use crate::runner::{Plan, run_seeds};

fn assert_passes(scenario: &dyn Scenario, seeds: u64) {
    if let Some(failure) = run_seeds(scenario, &Plan::new(1, seeds)).failures.first() {
        panic!("{}{}, seed {}: {:?}", failure.trace, scenario.name(), failure.seed, failure.failure);
    }
}

#[test]
fn acknowledged_writes_survive_failovers() {
    assert_passes(&Nodes, 8);
}

#[test]
fn scripted_failure_cases_pass() {
    Case::ALL.iter().for_each(|case| assert_passes(case, 2));
}
