//! Checks that every injectable violation of docs/design/protocol.md is detected by some test.

use std::fs;
use std::path::Path;

use ashlar_io::Bug;
use ashlar_sim::runner::{Plan, run_seeds};
use ashlar_sim::scenario::Scenario;
use ashlar_sim::{Bugs, scenarios};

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
const NODES: Detection = ByScenario("nodes");
const REMOTE: Detection = ByTestFile("replication/src/remote/tests.rs");

/// Seed budget per bug, several times the most that has been needed.
const SEEDS: u64 = 3000;

/// Seed budget for the slower multi-node scenarios.
const MULTI_NODE_SEEDS: u64 = 300;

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
        | Bug::LowerEpochAtRestore
        | Bug::ObjectToTakeover => NODES,
        Bug::ReadWithoutLease | Bug::CoverByLocalReplica => ByScenario("late-writes"),
        Bug::RestartSequence => ByScenario("second-failure"),
        Bug::RejoinSilently => ByScenario("unflushed"),
        Bug::DecideUnderOldEpoch => ByScenario("late-addition"),
        Bug::ForgetTombstone => ByScenario("deleted"),
        Bug::CountLeaseFromResponse
        | Bug::FenceBeforeLeaseEnds
        | Bug::FenceWithRequestsInFlight
        | Bug::ReleaseBeforePromotion => REMOTE,
        Bug::KeepOldIncarnation => ByScenarioWith(Bug::IgnoreBrokenChain, "lane"),
        Bug::IgnoreBrokenChain => PairedWith(Bug::KeepOldIncarnation),
        Bug::SkipHashProof | Bug::FreeRacingWrite => RESYNC,
        Bug::CommitBeforeEqual | Bug::ReconcileWritesOnly => ByTestFile("replication/src/recovery/tests.rs"),
        Bug::AdoptWithoutVersion
        | Bug::LeaveSequenceUnfilled
        | Bug::RepairWithoutReread
        | Bug::ReadSuspectFromOneReplica
        | Bug::ServeIncomplete => RULES,
        Bug::ReadPageOnOverwrite | Bug::SerializeColdRead => IO_COST,
        Bug::ShowChecksumEarly | Bug::CapacityBeforeHandover => LANE_TESTS,
        Bug::GrowFrontFirst => ByTestFile("store/tests/device/grow.rs"),
        _ => LANE,
    }
}

fn scenario(name: &str) -> &'static dyn Scenario {
    let found = scenarios::ALL.iter().find(|scenario| scenario.name() == name);
    *found.expect("scenario exists")
}

/// Returns a seed known to expose `bug`. If it no longer does, the following seeds are tried.
fn first_seed(bug: Bug) -> u64 {
    match bug {
        Bug::KeepOldIncarnation => 914,
        Bug::SuspectInMemoryOnly => 236,
        Bug::ReuseBeforeFreeDurable => 84,
        Bug::ReadWithoutLease | Bug::CoverByLocalReplica => 77,
        Bug::AcknowledgeOutOfOrder => 61,
        Bug::LowerEpochAtRestore => 60,
        Bug::MarkLandedEarly => 53,
        Bug::DropReplicaBeforeCommit => 43,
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
    !run_seeds(scenario(name), &plan).failures.is_empty()
}

#[test]
fn every_injected_bug_is_detected() {
    let is_detected = |bug: &Bug| match detection(*bug) {
        ByScenario(name) => fails(name, *bug, Bugs::NONE.with(*bug)),
        ByScenarioWith(other, name) => fails(name, *bug, Bugs::NONE.with(*bug).with(other)),
        PairedWith(other) => matches!(detection(other), ByScenarioWith(this, _) if this == *bug),
        ByTestFile(file) => {
            let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file);
            fs::read_to_string(path).expect("read test file").contains(&format!("Bug::{bug:?}"))
        }
    };
    let undetected: Vec<_> = Bug::ALL.iter().filter(|bug| !is_detected(bug)).collect();
    assert!(undetected.is_empty(), "undetected bugs: {undetected:?}");
}
