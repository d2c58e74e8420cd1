//! Checks that every injectable violation of docs/design/protocol.md is detected by some test.

use std::fs;
use std::path::Path;

use ashlar_cluster_sim::{ClusterScenario, Profile, scenarios};
use ashlar_control::Bug as ControlBug;
use ashlar_io::Bug;
use ashlar_sim::Bugs;
use ashlar_sim::runner::{Plan, run_seeds};
use ashlar_sim::scenario::{Scenario, run};

/// How a bug is detected.
enum Detection {
    /// By this scenario, within the seed budget.
    ByScenario(&'static str),
    /// By this scenario, but only with a second bug injected, because the two rules back each other up.
    ByScenarioWith(Bug, &'static str),
    /// Together with this bug, whose entry names the scenario.
    PairedWith(Bug),
    /// By a dedicated test in this file, relative to `storage-engine/`.
    ByTestFile(&'static str),
}

use Detection::{ByScenario, ByScenarioWith, ByTestFile, PairedWith};

const RESYNC: Detection = ByTestFile("replication/src/resync/tests.rs");
const RULES: Detection = ByTestFile("replication/src/rule_tests.rs");
const IO_COST: Detection = ByTestFile("store/tests/lane/metadata_cost.rs");
const LANE_TESTS: Detection = ByTestFile("store/tests/lane/main.rs");
const LANE: Detection = ByScenario("lane");
const MIRROR: Detection = ByScenario("mirror");
const CLUSTER: Detection = ByScenario("cluster");
const FAILOVER: Detection = ByScenario("failover");
const REMOTE: Detection = ByTestFile("replication/src/remote/tests.rs");

/// Seed budget per bug, several times the most that has been needed.
const SEEDS: u64 = 3000;

/// Seed budget for the slower multi-node scenarios.
const MULTI_NODE_SEEDS: u64 = 1000;

fn detection(bug: Bug) -> Detection {
    match bug {
        Bug::AcknowledgeBeforeAll
        | Bug::ForgetDeallocations
        | Bug::TrustReturnedInstance
        | Bug::HoleInBase
        | Bug::BaseDuringResync
        | Bug::CompareOneSide
        | Bug::KeepFreedExtents
        | Bug::CopyOvertakesWrite
        | Bug::OpenBeforeEqual
        | Bug::ReadInFlight
        | Bug::ReadStaleReplica => MIRROR,
        Bug::AcceptOldEpoch
        | Bug::DropReplicaBeforeCommit
        | Bug::AddWhileResyncing
        | Bug::StartLateCommand
        | Bug::FlushOneCore
        | Bug::LowerEpochAtRestore
        | Bug::ReadWithoutLease
        | Bug::CoverByLocalReplica
        | Bug::RestartSequence
        | Bug::RejoinSilently
        | Bug::AgentKeepsFailedEpoch
        | Bug::AddReplicaOnFirstVote
        | Bug::AgentSkipsResync => FAILOVER,
        Bug::AgentHidesMissingDevice
        | Bug::AgentNeverRetiresDevice
        | Bug::AgentLeaksObsoleteReplicas
        | Bug::AgentIgnoresResize => CLUSTER,
        Bug::CountLeaseFromResponse
        | Bug::FenceBeforeLeaseEnds
        | Bug::ObjectToTakeover
        | Bug::FenceWithRequestsInFlight
        | Bug::ReleaseBeforePromotion => REMOTE,
        Bug::KeepOldIncarnation => ByScenarioWith(Bug::IgnoreBrokenChain, "lane"),
        Bug::IgnoreBrokenChain => PairedWith(Bug::KeepOldIncarnation),
        Bug::SkipHashProof | Bug::FreeRacingWrite => RESYNC,
        Bug::CommitBeforeEqual | Bug::ReconcileWritesOnly => ByTestFile("replication/src/recovery/tests.rs"),
        Bug::AdoptWithoutVersion
        | Bug::LeaveSequenceUnfilled
        | Bug::RepairWithoutReread
        | Bug::CleanBeforeFlushed
        | Bug::FlushWithoutLease
        | Bug::ReadSuspectFromOneReplica
        | Bug::ServeIncomplete => RULES,
        Bug::ReadPageOnOverwrite | Bug::SerializeColdRead => IO_COST,
        Bug::ShowChecksumEarly | Bug::CapacityBeforeHandover => LANE_TESTS,
        Bug::GrowFrontFirst => ByTestFile("store/tests/device/grow.rs"),
        _ => LANE,
    }
}

fn scenario(name: &str) -> &'static dyn Scenario {
    scenarios().find(|scenario| scenario.name() == name).expect("scenario exists")
}

/// Returns a seed known to expose `bug`. If it no longer does, the following seeds are tried.
fn first_seed(bug: Bug) -> u64 {
    match bug {
        Bug::KeepOldIncarnation => 914,
        Bug::SuspectInMemoryOnly => 236,
        Bug::ReuseBeforeFreeDurable => 84,
        Bug::AcknowledgeOutOfOrder => 61,
        Bug::LowerEpochAtRestore => 38,
        Bug::MarkLandedEarly => 53,
        Bug::DropReplicaBeforeCommit => 53,
        Bug::IgnoreGapBelowAcked => 41,
        Bug::FillJournalReserve => 3,
        Bug::FuaWithoutFlush => 28,
        Bug::OpenNotFlushed => 24,
        Bug::CopyOvertakesWrite => 18,
        _ => 1,
    }
}

fn fails(name: &str, bug: Bug, bugs: Bugs) -> bool {
    let seeds = if ["lane", "mirror"].contains(&name) { SEEDS } else { MULTI_NODE_SEEDS };
    let plan = Plan { bugs, events: 0, ..Plan::new(first_seed(bug), seeds) };
    exposes(bug, scenario(name), &plan)
}

/// Returns whether some seed fails with the bug and passes without it.
fn exposes(bug: impl std::fmt::Debug, buggy: &dyn Scenario, plan: &Plan) -> bool {
    run_seeds(buggy, plan).failures.first().is_some_and(|outcome| {
        println!("{bug:?}: seed {}: {:?}", outcome.seed, outcome.failure);
        run(scenario(buggy.name()), outcome.seed, Bugs::NONE, 0).failure.is_none()
    })
}

/// The bugs in Raft storage are covered by the tests of `ashlar-control`.
#[test]
fn every_control_plane_bug_is_detected() {
    let cases = [
        (ControlBug::KeepRestartedPrimary, Profile::Failover, 1),
        (ControlBug::SkipRebuild, Profile::Operations, 1),
        (ControlBug::KeepDrainedReplica, Profile::Operations, 1),
        (ControlBug::SkipLearnerPromotion, Profile::Failover, 1),
        (ControlBug::DecideUnderOldEpoch, Profile::Failover, 1),
        (ControlBug::ForgetTombstone, Profile::Operations, 1),
    ];
    assert!(ControlBug::RECONCILERS.iter().all(|bug| cases.iter().any(|case| case.0 == *bug)));
    let is_detected = |&(bug, profile, seed): &_| {
        let plan = Plan { events: 0, ..Plan::new(seed, MULTI_NODE_SEEDS) };
        exposes(bug, &ClusterScenario { profile, control_bug: Some(bug) }, &plan)
    };
    let undetected: Vec<_> = cases.into_iter().filter(|case| !is_detected(case)).collect();
    assert!(undetected.is_empty(), "undetected bugs: {undetected:?}");
}

#[test]
fn every_injected_bug_is_detected() {
    let is_detected = |bug: &Bug| match detection(*bug) {
        ByScenario(name) => fails(name, *bug, Bugs::NONE.with(*bug)),
        ByScenarioWith(other, name) => fails(name, *bug, Bugs::NONE.with(*bug).with(other)),
        PairedWith(other) => matches!(detection(other), ByScenarioWith(this, _) if this == *bug),
        ByTestFile(file) => {
            let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../storage-engine").join(file);
            fs::read_to_string(path).expect("read test file").contains(&format!("Bug::{bug:?}"))
        }
    };
    let undetected: Vec<_> = Bug::ALL.iter().filter(|bug| !is_detected(bug)).collect();
    assert!(undetected.is_empty(), "undetected bugs: {undetected:?}");
}
