//! Runs the cluster scenarios with a few fixed seeds. `make sim` runs more.

use ashlar_cluster_sim::{ClusterScenario, Profile};
use ashlar_sim::Bugs;
use ashlar_sim::runner::{Plan, run_seeds};
use ashlar_sim::scenario::run;

fn assert_passes(profile: Profile, seeds: u64) {
    if let Some(outcome) = run_seeds(&ClusterScenario::new(profile), &Plan::new(1, seeds)).failures.first() {
        panic!("{}seed {}: {:?}", outcome.trace, outcome.seed, outcome.failure);
    }
}

#[test]
fn cluster_stays_consistent_and_converges_under_operations_and_faults() {
    assert_passes(Profile::Operations, 12);
}

#[test]
fn acknowledged_writes_survive_failovers() {
    assert_passes(Profile::Failover, 8);
}

#[test]
fn cluster_runs_are_deterministic() {
    for seed in 1..=3 {
        let hash = || run(&ClusterScenario::new(Profile::Operations), seed, Bugs::NONE, 0).trace_hash;
        assert_eq!(hash(), hash(), "seed {seed}");
    }
}
