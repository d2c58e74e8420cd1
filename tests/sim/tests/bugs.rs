//! Checks that every injectable violation of docs/design/protocol.md is detected by some test.

use std::fs;
use std::path::Path;

use ashlar_cluster_sim::{ClusterScenario, FaultClass, FaultSelection, Profile, SCRIPTS, find};
use ashlar_control::Bug as ControlBug;
use ashlar_io::Bug;
use ashlar_sim::Bugs;
use ashlar_sim::runner::{Plan, run_seeds};
use ashlar_sim::scenario::{Scenario, run};

/// How a bug is detected.
enum Detection {
    /// By this scenario, within the seed budget.
    ByScenario(&'static str),
    /// By this script within a few seeds, with a failure message that contains this text.
    ByScript(&'static str, &'static str),
    /// By a dedicated test in this file, relative to `storage-engine/`.
    InTestFile(&'static str),
}

use Detection::{ByScenario, ByScript, InTestFile};

const RESYNC: Detection = InTestFile("replication/src/resync/tests.rs");
const RULES: Detection = InTestFile("replication/src/rule_tests.rs");
const IO_COST: Detection = InTestFile("store/tests/lane/metadata_cost.rs");
const LANE_TESTS: Detection = InTestFile("store/tests/lane/mod.rs");
const LANE: Detection = ByScenario("lane");
const MIRROR: Detection = ByScenario("mirror");
const REMOTE: Detection = InTestFile("replication/src/remote/tests.rs");

/// Seed budget per bug, several times the most that has been needed.
const SEEDS: u64 = 3000;

/// Seed budget of a script, which exposes its bugs with most seeds.
const SCRIPT_SEEDS: u64 = 10;

/// Seed budget of a random cluster scenario in which only the relevant fault classes are enabled.
const CLUSTER_SEEDS: u64 = 100;

const NO_CONVERGENCE: &str = "no convergence";
const NO_REMOVAL: &str = "waiting for the drive's removal";

fn detection(bug: Bug) -> Detection {
    match bug {
        Bug::MoveHidesVolatileCache => ByScript("move_to_volatile_cache", "(V3)"),
        Bug::MoveKeepsSourceLive => ByScript("move_crashes_and_loses_destination", "(V4)"),
        Bug::DeleteUndecidedShard => ByScript("move_crashes_and_loses_source", "(D1, D2)"),
        Bug::ServeIncomingShard => ByScript("move_crashes_and_loses_source", "(V4)"),
        Bug::NeverMoveShards | Bug::FailWriteBeforeMove => ByScript("grow_after_adding_a_drive", "NoSpace"),
        Bug::MoveMissesWrites | Bug::MoveDropsUncommitted => InTestFile("store/tests/lane/transfer.rs"),
        Bug::AcknowledgeBeforeAll
        | Bug::ForgetDeallocations
        | Bug::TrustReturnedInstance
        | Bug::BaseDuringResync
        | Bug::CompareOneSide
        | Bug::KeepFreedExtents
        | Bug::CopyOvertakesWrite
        | Bug::OpenBeforeEqual
        | Bug::ReadInFlight
        | Bug::ReadStaleReplica => MIRROR,
        Bug::AcceptWithoutEvidence
        | Bug::TrustOutdatedReplica
        | Bug::StopResyncAtBadSector
        | Bug::ScrubSkipsComparison => InTestFile("replication/src/lost_block_tests.rs"),
        Bug::OverwriteUnflushedRecord | Bug::WriteErasedInParallel => {
            InTestFile("replication/tests/mirror/power_cuts.rs")
        }
        Bug::FifoDeviceQueue => ByScript("heavy_writer_on_secondary", "(Q1)"),
        Bug::FifoHostQueues => ByScript("deep_queue", "(Q1)"),
        Bug::LimitPerCore => ByScript("io_limits", "(Q2)"),
        Bug::UnthrottledBackground => ByScript("rebuild_beside_busy_volume", "(Q3)"),
        Bug::AcceptOldEpoch => ByScript("superseded_primary_writes", "(D5)"),
        Bug::DropReplicaBeforeCommit | Bug::ReadWithoutLease | Bug::CoverByLocalReplica => {
            ByScript("isolated_primary", "(D5)")
        }
        Bug::AddWhileResyncing | Bug::AddReplicaOnFirstVote => {
            ByScript("source_dies_after_addition", "(D1, D2)")
        }
        Bug::StartLateCommand => ByScript("late_command", "(D1, D2)"),
        Bug::FlushOneCore | Bug::CleanBeforeFlushed => ByScript("power_loss_after_flush", "(D1, D2)"),
        Bug::ShutdownKeepsCaching => ByScript("power_loss_during_shutdown", "(D1, D2)"),
        Bug::FlushWithoutLease => ByScript("superseded_primary_flushes", "(D5)"),
        Bug::ReadAfterLastReplicaFails => ByScript("source_fails_before_addition", "(D1, D2)"),
        Bug::LowerEpochAtRestore => ByScript("restore_after_replica_failure", "(R10)"),
        Bug::ForgetDeletedVolumeEarly => ByScript("restore_after_deletion", "(R10)"),
        Bug::RestartSequence => ByScript("switchover_and_resize", "(R15)"),
        // The control plane rejects the resulting removal, so the takeover never ends.
        Bug::RejoinSilently => ByScript("unflushed_writes", NO_CONVERGENCE),
        Bug::TrustLostCache | Bug::SkipReplicaWait => ByScript("node_stays_down", "(R31)"),
        Bug::WaitForAllReplicas => ByScript("wait_survives_leader_changes", "(R31)"),
        Bug::AgentKeepsFailedEpoch => ByScript("source_fails_before_addition", "waiting for the resignation"),
        Bug::AgentWritesToSlowReplica => ByScript("slow_drive", "I/O is still slow"),
        Bug::AgentHidesFullStateDisk => ByScript("full_state_disk", "waiting for the switchover"),
        Bug::AgentSkipsResync => ByScript("source_dies_after_addition", "waiting for the addition"),
        Bug::OpenAllSegments => ByScript("cost_is_independent_of_size", "the baseline is"),
        Bug::ReadUnwrittenWithoutLease => ByScript("superseded_primary_reads_zeroes", "(D5)"),
        Bug::MissingShardsAreUnwritten => ByScript("segment_on_missing_drive", "(R21)"),
        Bug::ListUnwrittenBeforeFence => ByScript("first_write_races_takeover", "(D1, D2)"),
        Bug::TrustRegisteredAddress => {
            ByScript("node_takes_address_of_dead_node", "the restarted node's replica")
        }
        Bug::OpenUnwrittenInDoubt => ByScript("first_write_races_addition", "(R21)"),
        Bug::ImportIgnoresAbsentDevices => ByScript("pool_is_imported_in_parts", "(R22)"),
        Bug::ImportTrustsBackup => ByScript("import_with_outdated_backup", "(D1, D2)"),
        Bug::ImportKeepsDeletedVolume => ByScript("deleted_volume_is_freed_after_restore", "leaked"),
        Bug::AgentHidesMissingDevice => ByScript("drive_fails_during_resync", "reported missing"),
        Bug::AgentNeverRetiresDevice | Bug::AgentLeaksObsoleteReplicas => ByScript("drain_drive", NO_REMOVAL),
        Bug::AgentDropsConnectedExport => ByScript("host_outlives_replicas", "(C17)"),
        Bug::TakeoverIgnoresReservations => ByScript("preempt_fences_writes", "(R24)"),
        Bug::AcknowledgeReservationEarly => ByScript("preempt_fences_writes", "(R25)"),
        Bug::AgentIgnoresResize => ByScript("switchover_and_resize", NO_CONVERGENCE),
        Bug::CountLeaseFromResponse
        | Bug::FenceBeforeLeaseEnds
        | Bug::ObjectToTakeover
        | Bug::FenceWithRequestsInFlight
        | Bug::ReleaseBeforePromotion => REMOTE,
        Bug::ReassignOwnersInEpoch => ByScript("replacement_has_fewer_lanes", "waiting for the rebuild"),
        Bug::FenceEntryCoreOnly => ByScript("forwarded_write_outlives_primary", "(M6)"),
        Bug::ReconnectToOtherCore => ByScript("forwarded_write_outlives_connection", "(D1, D2)"),
        Bug::CallOvertakesWatermark => ByScript("power_fails_after_resync", "cost a replica"),
        Bug::ForgetAbandonedCall => InTestFile("replication/src/remote/cross_core_tests.rs"),
        Bug::KeepOldIncarnation | Bug::IgnoreBrokenChain | Bug::ReuseBeforeFreeDurable => {
            InTestFile("store/tests/lane/recovery.rs")
        }
        Bug::SkipHashProof | Bug::FreeRacingWrite | Bug::HoleInBase => RESYNC,
        Bug::FailDeviceOnBadMetadata | Bug::ServeUncertainBlocks | Bug::IgnoreJournalPosition => {
            InTestFile("store/tests/lane/damage.rs")
        }
        Bug::CommitBeforeEqual | Bug::ReconcileWritesOnly => InTestFile("replication/src/recovery/tests.rs"),
        Bug::AdoptWithoutVersion
        | Bug::CommitWithoutLastReplica
        | Bug::LeaveSequenceUnfilled
        | Bug::RepairWithoutReread
        | Bug::ReadSuspectFromOneReplica
        | Bug::ServeIncomplete => RULES,
        Bug::ReadPageOnOverwrite | Bug::SerializeColdRead => IO_COST,
        Bug::ShowChecksumEarly | Bug::CapacityBeforeHandover => LANE_TESTS,
        Bug::GrowFrontFirst => InTestFile("store/tests/device/grow.rs"),
        _ => snapshot_detection(bug).unwrap_or(LANE),
    }
}

/// Returns `None` unless `bug` violates a rule of docs/design/snapshots.md.
fn snapshot_detection(bug: Bug) -> Option<Detection> {
    Some(match bug {
        Bug::NewDeviceWithoutLayers => ByScript("family_drive_is_replaced", NO_REMOVAL),
        Bug::PlaceCloneInAnyLane => ByScript("family_drive_is_replaced", "waiting for a path"),
        Bug::RecreateNeededAncestor => ByScript("family_waits_for_its_drive", "no running primary"),
        Bug::QuotaOmitsRewrite => ByScript("family_outgrows_its_drive", "AwaitingSpace"),
        Bug::FreeAncestorBeforeClone => ByScript("deleted_clone_is_still_read", "(D1, D2)"),
        Bug::MoveLeavesClones => ByScript("family_moves_while_clones_change", "(F2)"),
        Bug::RecoverySplitsFamily => ByScript("family_move_crashes", "(F2)"),
        Bug::ReadDeletedAncestor => ByScript("source_overwrites_deleted_clone", "(D1, D2)"),
        Bug::AgentSwitchesWithoutGroup => ByScript("group_snapshot_orders_writes", "(H1)"),
        Bug::AgentSkipsSeal => ByScript("power_loss_after_snapshot", "(H3)"),
        Bug::ReadyBeforeSealIsPersisted => ByScript("restore_keeps_ready_snapshot", "(C39)"),
        Bug::AgentSkipsHistoryRecord => ByScript("restore_after_snapshot_deletion", "(H3)"),
        Bug::SnapshotWithoutBackup => ByScript("backup_writes_fail", "(D1, D2)"),
        Bug::AgentSkipsReclaim => ByScript("deletions_free_space", "leaked"),
        Bug::AgentSkipsFlattenCopy => ByScript("flattened_clone_outlives_source", "(D1, D2)"),
        Bug::ReclaimUnverifiedSuspects => ByScript("torn_block_is_reclaimed", "leaked"),
        Bug::AgentExportsIdentityTwice => ByScript("revert_waits_for_old_export", "(A6)"),
        Bug::AgentSkipsAncestorRepair => ByScript("clone_read_repairs_ancestor", "the ancestor's repair"),
        _ if bug.rule().starts_with('L') => InTestFile("store/tests/lane/snapshots/bugs.rs"),
        _ if bug.rule().starts_with('H') => InTestFile("replication/tests/snapshots/rules.rs"),
        _ => return None,
    })
}

fn scenario(name: &str) -> &'static dyn Scenario {
    find(name).expect("scenario exists")
}

/// Returns a seed known to expose `bug`. If it no longer does, the following seeds are tried.
fn first_seed(bug: Bug) -> u64 {
    match bug {
        Bug::SuspectInMemoryOnly => 30,
        Bug::AcknowledgeOutOfOrder => 19,
        Bug::MarkLandedEarly => 41,
        Bug::ForgetRecoveryResult => 37,
        Bug::CloseBeforeDataDurable => 27,
        Bug::IgnoreGapBelowAcked => 41,
        Bug::FillJournalReserve => 48,
        Bug::FuaWithoutFlush => 11,
        Bug::OpenNotFlushed => 72,
        Bug::CopyOvertakesWrite => 18,
        _ => 1,
    }
}

/// Returns `bug` together with any rule that must be disabled for it to have an effect.
fn unmasked(bug: Bug) -> Bugs {
    match bug {
        // Persisting the record of the seal flushes the drives too.
        Bug::AgentSkipsSeal => Bugs::NONE.with(bug).with(Bug::ReadyBeforeSealIsPersisted),
        _ => Bugs::NONE.with(bug),
    }
}

fn fails(name: &str, bug: Bug, bugs: Bugs) -> bool {
    let plan = Plan { bugs, events: 0, ..Plan::new(first_seed(bug), SEEDS) };
    exposes(bug, scenario(name), &plan)
}

/// Returns whether some seed fails with the bug and passes without it.
fn exposes(bug: impl std::fmt::Debug, buggy: &dyn Scenario, plan: &Plan) -> bool {
    run_seeds(buggy, plan).failures.first().is_some_and(|outcome| {
        println!("{bug:?}: seed {}: {:?}", outcome.seed, outcome.failure);
        run(scenario(buggy.name()), outcome.seed, Bugs::NONE, 0).failure.is_none()
    })
}

/// Returns whether a script fails with `message` under a seed with which it passes without the bug.
fn script_exposes(bug: impl std::fmt::Debug, buggy: &dyn Scenario, bugs: Bugs, message: &str) -> bool {
    (1..=SCRIPT_SEEDS).any(|seed| {
        let failure = run(buggy, seed, bugs, 0).failure;
        println!("{bug:?}: seed {seed}: {failure:?}");
        failure.is_some_and(|failure| failure.contains(message))
            && run(scenario(buggy.name()), seed, Bugs::NONE, 0).failure.is_none()
    })
}

/// The bugs in Raft storage are covered by the tests of `ashlar-control`.
#[test]
fn every_control_plane_bug_is_detected() {
    let cases = [
        (ControlBug::KeepRestartedPrimary, "repeated_power_loss", "waiting for a promotion"),
        (ControlBug::IgnoreHostPaths, "host_loses_link", "despite a working path"),
        (ControlBug::IgnoreHostPaths, "drain_waits_for_host", "(C18)"),
        (ControlBug::RerouteForAnyHost, "hosts_conflict", "(C18)"),
        (ControlBug::AdoptWithoutPrimary, "restore_waits_for_primary", "(R10)"),
        (ControlBug::SkipRebuild, "drain_drive", NO_REMOVAL),
        (ControlBug::KeepDrainedReplica, "drain_drive", NO_REMOVAL),
        (ControlBug::IgnoreRebalancePause, "rebalance_onto_new_node", "was paused"),
        (ControlBug::OvershootRebalance, "rebalance_onto_new_node", "than necessary"),
        (ControlBug::RebalanceIntoUsedDomain, "rebalance_onto_new_node", "than necessary"),
        (ControlBug::SkipLearnerPromotion, "replace_leader", "members vote"),
        (ControlBug::KeepOnlyVote, "two_nodes_stop_in_turn", "waiting for the other node"),
        (ControlBug::IgnoreSeeds, "all_addresses_change", "waiting for a leader"),
        (ControlBug::IgnoreSlowPeers, "all_drives_slow", "a drive is no slower"),
        (ControlBug::KeepRecoveredDeviceSlow, "slow_drive", "waiting for the replica's return"),
        (ControlBug::KeepImpairedLeader, "starved_leader", "waiting for another leader"),
        (ControlBug::DecideUnderOldEpoch, "late_addition", "(R15)"),
        (ControlBug::AcceptStaleReservation, "late_reservation_change", "(C30)"),
        (ControlBug::ForgetLostBlocks, "lost_blocks_outlive_primaries", "(C43)"),
        (ControlBug::ScrubWithoutAncestors, "clone_inherits_lost_block", "(C46)"),
        (ControlBug::IgnoreStall, "blocked_eviction_is_explained", "(C16)"),
        (ControlBug::OmitCause, "lost_last_drive_is_explained", "(C16)"),
        (ControlBug::TrustStaleReport, "stuck_agent_is_explained", "(C16)"),
        (ControlBug::ForgetTombstone, "delete_while_node_is_down", "provisioned bytes"),
    ];
    assert!(ControlBug::RECONCILERS.iter().all(|bug| cases.iter().any(|case| case.0 == *bug)));
    let is_detected = |&(bug, name, message): &(_, &str, &str)| {
        let mut script = *SCRIPTS.iter().find(|script| script.name() == name).expect("script exists");
        script.control_bug = Some(bug);
        script_exposes(bug, &script, Bugs::NONE, message)
    };
    let undetected: Vec<_> = cases.into_iter().filter(|case| !is_detected(case)).collect();
    assert!(undetected.is_empty(), "undetected bugs: {undetected:?}");
}

/// No script leads these runs to the combination of faults that exposes the bug.
#[test]
fn random_destructive_faults_expose_bugs() {
    use FaultClass::{BadSector, BitRot, DeadDrive, DeadMachine, Metadata};
    for (bug, classes, message) in [
        (Bug::AcceptWithoutEvidence, &[BitRot][..], "(D1, D2)"),
        (Bug::WaitForAllReplicas, &[DeadMachine], NO_CONVERGENCE),
        (Bug::StopResyncAtBadSector, &[BadSector, DeadDrive], NO_CONVERGENCE),
        (Bug::FailDeviceOnBadMetadata, &[BitRot, Metadata], NO_CONVERGENCE),
    ] {
        let faults = FaultSelection::Exactly(classes.iter().copied().collect());
        let scenario = ClusterScenario { profile: Profile::Failover, faults };
        let exposes = |seed| {
            let failure = run(&scenario, seed, Bugs::NONE.with(bug), 0).failure;
            println!("{bug:?}: seed {seed}: {failure:?}");
            failure.is_some_and(|failure| failure.contains(message))
                && run(&scenario, seed, Bugs::NONE, 0).failure.is_none()
        };
        assert!((1..=CLUSTER_SEEDS).any(exposes), "{bug:?} is undetected");
    }
}

#[test]
fn every_cluster_bug_is_detected() {
    assert_detected(|detection| matches!(detection, ByScript(..)));
}

#[test]
fn every_storage_engine_bug_is_detected() {
    assert_detected(|detection| !matches!(detection, ByScript(..)));
}

fn assert_detected(is_selected: fn(Detection) -> bool) {
    let is_detected = |bug: &Bug| match detection(*bug) {
        ByScenario(name) => fails(name, *bug, Bugs::NONE.with(*bug)),
        ByScript(name, message) => script_exposes(bug, scenario(name), unmasked(*bug), message),
        InTestFile(file) => {
            let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../storage-engine").join(file);
            fs::read_to_string(path).expect("read test file").contains(&format!("Bug::{bug:?}"))
        }
    };
    let undetected: Vec<_> =
        Bug::ALL.iter().filter(|bug| is_selected(detection(**bug)) && !is_detected(bug)).collect();
    assert!(undetected.is_empty(), "undetected bugs: {undetected:?}");
}
