//! Runs the scenarios with a few fixed seeds. `make sim` runs more.

use std::thread;

use ashlar_cluster_sim::{ClusterScenario, Profile, SCRIPTS, find, scenarios};
use ashlar_io::Bugs;
use ashlar_sim::runner::{Plan, STACK_BYTES, Summary, run_seeds};
use ashlar_sim::scenario::{Scenario, run};

fn assert_passes(scenario: &dyn Scenario, seeds: u64) -> Summary {
    let summary = run_seeds(scenario, &Plan::new(1, seeds));
    if let Some(outcome) = summary.failures.first() {
        panic!("{}{}, seed {}: {:?}", outcome.trace, scenario.name(), outcome.seed, outcome.failure);
    }
    summary
}

#[test]
fn cluster_stays_consistent_and_converges_under_operations_and_faults() {
    assert_passes(&ClusterScenario::new(Profile::Operations), 4);
}

#[test]
#[ignore = "make test-long: make test runs fewer seeds"]
fn cluster_seeds_reach_the_snapshot_checks() {
    let Summary { coverage, .. } = assert_passes(&ClusterScenario::new(Profile::Operations), 12);
    // Only what any dozen seeds reach, because each change to the code changes what a seed does.
    for name in [
        "snapshots ready in groups",
        "racing writes before a cut",
        "racing writes after a cut",
        "inherited blocks checked",
        "changed blocks listed",
        "unchanged blocks omitted",
        "snapshot extents audited",
    ] {
        assert!(coverage.contains_key(name), "no {name}: {coverage:?}");
    }
}

#[test]
fn acknowledged_writes_survive_failovers() {
    assert_passes(&ClusterScenario::new(Profile::Failover), 4);
}

#[test]
fn snapshots_and_clones_survive_restores() {
    assert_passes(&ClusterScenario::new(Profile::Restore), 2);
}

#[test]
fn backups_equal_their_snapshots_and_leak_no_objects() {
    let Summary { coverage, .. } = assert_passes(&ClusterScenario::new(Profile::Backup), 3);
    assert!(coverage.contains_key("incremental backups"), "{coverage:?}");
}

#[test]
fn encrypted_volumes_survive_missing_keys_and_rotations() {
    let Summary { coverage, .. } = assert_passes(&ClusterScenario::new(Profile::Encryption), 2);
    assert!(coverage.contains_key("rotations of the master key"), "{coverage:?}");
}

#[test]
fn volumes_survive_full_and_flapping_links() {
    assert_passes(&ClusterScenario::new(Profile::Network), 3);
}

#[test]
#[ignore = "make test-long: make test runs fewer seeds"]
fn network_seeds_reach_every_kind_of_run() {
    let Summary { coverage, .. } = assert_passes(&ClusterScenario::new(Profile::Network), 60);
    for name in [
        "bursts that kept a link full for over 4 s",
        "runs that lose one of two networks under a light load",
        "runs that lose one of two networks with full links",
        "runs with flapping links and other faults",
        "flapping cables",
        "flapping switches",
    ] {
        assert!(coverage.contains_key(name), "no {name}: {coverage:?}");
    }
}

/// Runs every second script, so that each test stays far from the time limit. `ops/scripts/check-bugs` relies on these
/// runs, so no injected bug may need a long script.
fn assert_scripts_pass(first: usize) {
    for script in SCRIPTS.iter().filter(|script| !script.is_long()).skip(first).step_by(2) {
        assert_passes(script, 1);
    }
}

#[test]
fn even_scripts_pass() {
    assert_scripts_pass(0);
}

#[test]
fn odd_scripts_pass() {
    assert_scripts_pass(1);
}

#[test]
#[ignore = "make test-long: takes several minutes"]
fn every_script_passes_with_more_seeds() {
    for script in SCRIPTS {
        assert_passes(script, 4);
    }
}

#[test]
#[ignore = "covers more timings than one seed of each script, at several times the cost"]
fn reservation_scripts_pass_with_many_seeds() {
    let names = ["preempt", "reservation"];
    let scripts = SCRIPTS.iter().filter(|script| names.iter().any(|name| script.name().contains(name)));
    for script in scripts {
        assert_passes(script, 25);
    }
}

fn named(name: &str) -> &'static dyn Scenario {
    find(name).expect("scenario exists")
}

#[test]
fn undeleted_volumes_are_intact_and_no_purge_is_needless() {
    assert_passes(named("trash"), 1);
}

#[test]
#[ignore = "make test-long: make test runs fewer seeds"]
fn trash_seeds_reach_purges_and_thin_undeletes() {
    let Summary { coverage, .. } = assert_passes(named("trash"), 60);
    for name in [
        "volumes read after an undelete",
        "purges after the retention",
        "volumes undeleted as thin",
        "purges for a rebuild or drain",
        "purges shown to be necessary",
        "refused requests that purged nothing",
    ] {
        assert!(coverage.contains_key(name), "no {name}: {coverage:?}");
    }
}

#[test]
fn volumes_follow_hosts_that_move_and_die() {
    assert_passes(named("locality"), 1);
}

#[test]
#[ignore = "make test-long: make test runs fewer seeds"]
fn locality_seeds_reach_every_probe() {
    let Summary { coverage, .. } = assert_passes(named("locality"), 60);
    for name in [
        "primaries that followed within seconds",
        "replicas moved to their host",
        "replicas moved by rebalancing",
        "hosts that died with their primary",
        "hosts that kept moving",
        "live migrations that outlasted the delay",
        "operator moves that outranked a host",
        "clones with a host",
        "runs with a full node",
    ] {
        assert!(coverage.contains_key(name), "no {name}: {coverage:?}");
    }
}

#[test]
fn lanes_survive_crashes_and_power_losses() {
    let Summary { coverage, .. } = assert_passes(named("lane"), 30);
    for name in [
        "lanes with fresh writes",
        "durable lanes with logged and record-first writes",
        "crashes before write-back",
    ] {
        assert!(coverage.contains_key(name), "no {name}: {coverage:?}");
    }
}

#[test]
#[ignore = "make test-long: make test runs fewer seeds"]
fn lane_seeds_reach_every_write_method() {
    let Summary { coverage, .. } = assert_passes(named("lane"), 400);
    for name in [
        "volatile lanes with logged and record-first writes",
        "lanes that overwrite without a log",
        "wrapped write logs",
    ] {
        assert!(coverage.contains_key(name), "no {name}: {coverage:?}");
    }
}

#[test]
fn raft_group_keeps_acknowledged_commands() {
    assert_passes(named("raft"), 20);
}

#[test]
#[ignore = "make test-long: make test runs fewer seeds"]
fn raft_group_keeps_acknowledged_commands_with_more_seeds() {
    let Summary { coverage, .. } = assert_passes(named("raft"), 400);
    for name in [
        "Raft snapshots",
        "acknowledged commands",
        "linearizable reads",
        "power losses",
        "repaired members",
        "replaced members",
        "salvaged states",
    ] {
        assert!(coverage.get(name).is_some_and(|count| *count >= 16), "too few {name}: {coverage:?}");
    }
}

fn assert_is_deterministic(scenario: &dyn Scenario) {
    let hash = || run(scenario, 1, Bugs::NONE, 0).trace_hash;
    let hashes = thread::scope(|scope| {
        let thread = thread::Builder::new().stack_size(STACK_BYTES);
        thread.spawn_scoped(scope, || [hash(), hash()]).expect("start thread").join().expect("run scenario")
    });
    assert_eq!(hashes[0], hashes[1], "{}", scenario.name());
}

#[test]
fn runs_are_deterministic() {
    for name in ["lane", "raft", "failover"] {
        assert_is_deterministic(named(name));
    }
}

#[test]
#[ignore = "make test-long: make test runs the cheaper scenarios"]
fn runs_of_every_scenario_are_deterministic() {
    scenarios().for_each(assert_is_deterministic);
}
