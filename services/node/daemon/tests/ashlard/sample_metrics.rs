//! Sample data for the metrics tests.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_api::{PayloadCounts, RequestCounts, Sample};
use ashlar_auth::dhchap::Failure;
use ashlar_control::health::Kind;
use ashlar_control::ids::{MemberId, NodeId, PoolId};
use ashlar_control::nodes::Pool;
use ashlar_control::raft::SnapshotCounts;
use ashlar_control::volumes::VolumeHealth;
use ashlar_control_server::metrics::{MemberMetrics, RaftMetrics};
use ashlar_io::{DiskOperation, PrimaryEpoch};
use ashlar_node::cluster::status::{
    BackupSummary, ClusterStatus, LocalityCount, NodeCount, ProjectSummary, SnapshotSummary,
};
use ashlar_node::metrics::{HealthMetrics, IncidentLabels, LastReload, NodeCounts, Snapshot};
use ashlar_nvme::Status;
use ashlar_nvme::ids::{Nqn, Nsid};
use ashlar_proto::VolumeClaim;
use ashlar_reactor::latency::{BUCKETS, Histogram};
use ashlar_reactor::stages::{Direction, Size, Stage, Stages};
use ashlar_reactor::{CoreCounters, ThreadCounters};
use ashlar_target::target::{
    AuthenticationMetrics, CoreMetrics, CoreQueues, Counts, Metrics, NamespaceMetrics,
};
use ashlar_transfer::TransferCounts;
use ashlar_volume::data_core::OperationCounts;
use ashlar_volume::status::{DeviceStatus, ReplicaStatus, ScrubProgress, ScrubStage, VolumeStatus};
use uuid::Uuid;

/// An NQN that needs escaping in a label.
pub(crate) fn nqn() -> Nqn {
    Nqn::parse("nqn.2026-01.io.x:a\"b\\c").expect("valid NQN")
}

/// Returns per-core counters, scaled by `factor`.
fn counts(factor: u64) -> Counts {
    let mut buckets = [0; BUCKETS];
    buckets[1] = 2 * factor;
    buckets[BUCKETS - 1] = factor;
    Counts {
        operations: [1, 2, 3, 4, 5, 6, 7].map(|count| count * factor),
        bytes: [10, 20, 30, 40, 50, 60, 70].map(|count| count * factor),
        read_latency: Histogram { buckets, sum_ns: 100_000_000 * factor },
        unthrottled_read_latency: Histogram { buckets, sum_ns: 50_000_000 * factor },
        errors: vec![(Status::LBA_OUT_OF_RANGE, 3 * factor), (Status::COMPARE_FAILURE, factor)],
        in_flight: 9 * factor,
        throttled: Duration::from_secs(factor),
        ..Counts::default()
    }
}

/// Returns counters as large as those of a volume after years of use.
pub(crate) fn busy() -> Counts {
    let latency = Histogram { buckets: [98_765_432_109; BUCKETS], sum_ns: 123_456_789_012_345_678 };
    Counts {
        operations: [987_654_321_098; 7],
        bytes: [98_765_432_109_876; 7],
        read_latency: latency,
        write_latency: latency,
        unthrottled_read_latency: latency,
        unthrottled_write_latency: latency,
        in_flight: 128,
        ..Counts::default()
    }
}

/// The volume's id.
pub(crate) const VOLUME: Uuid = Uuid::from_u128(3);

/// ID of the volume's pool.
const POOL: Uuid = Uuid::from_u128(2);

pub(crate) fn volume() -> VolumeStatus {
    let replica = ReplicaStatus {
        pool: "b".to_owned(),
        in_sync: 3,
        resyncing: 1,
        offline: 0,
        done_bytes: 10,
        total_bytes: 40,
        bytes_per_s: 5.0,
        eta_s: Some(6.0),
        reason: None,
        degraded_s: Some(90.0),
    };
    VolumeStatus {
        name: "db".to_owned(),
        id: VOLUME.to_string(),
        provisioned_bytes: 1 << 30,
        used_bytes: 1 << 22,
        primary_epoch: PrimaryEpoch(4),
        replica_count: 2,
        replicas_in_sync: 1,
        replicas: vec![replica],
        corrupted_blocks: 7,
        repaired_blocks: 6,
        lost_blocks: 1,
        lost_bytes: 8192,
        copied_blocks: 0,
        scrub: ScrubProgress {
            stage: ScrubStage::Running,
            done_bytes: 1 << 20,
            verified_bytes: 1 << 21,
            bad_blocks: 3,
            divergent_blocks: 0,
            lost_blocks: 2,
            unread_blocks: 0,
            started_s: Some(1000),
            ended_s: Some(900),
        },
    }
}

fn device() -> DeviceStatus {
    let mut latency = Histogram::default();
    latency.buckets[0] = 5;
    DeviceStatus {
        drive: Some(ashlar_io::DriveInfo { smart: Some(Default::default()), ..Default::default() }),
        non_atomic_writes: false,
        lacks_write_log: false,
        is_volatile: Some(false),
        unwritable_blocks: 0,
        read_only_cause: None,
        lanes: 4,
        moves: None,
        moved_bytes: 0,
        missing_since_s: None,
        id: "d".to_owned(),
        path: "/dev/x".to_owned(),
        pool: "b".to_owned(),
        pool_id: PoolId(POOL),
        used_bytes: 4096,
        free_bytes: 8192,
        journal_writes: 11,
        metadata_writes: 12,
        bad_metadata_copies: 2,
        fresh_writes: 13,
        record_first_writes: 14,
        logged_writes: 15,
        log_backlog_bytes: 16384,
        index: Default::default(),
        damaged_shards: 0,
        damaged_volumes: Default::default(),
        operations: vec![OperationCounts {
            operation: DiskOperation::Write,
            latency,
            bytes: 4096,
            failed: 2,
        }],
        failure: Some("I/O timed out".to_owned()),
    }
}

/// Returns the metrics of the namespace of a volume.
pub(crate) fn namespace(volume: Uuid) -> NamespaceMetrics {
    let mut sum = counts(1);
    sum += &counts(10);
    NamespaceMetrics { subsystem: nqn(), nsid: Nsid(1), uuid: volume, bytes: 1 << 20, counts: sum }
}

pub(crate) const SNAPSHOTS: SnapshotSummary =
    SnapshotSummary { count: 24, held_bytes: 1 << 29, newest_s: 1_750_000_000 };

pub(crate) fn cluster() -> ClusterStatus {
    let pool = Pool {
        node: NodeId(Uuid::from_u128(8)),
        name: "b".to_owned(),
        class: "any".to_owned(),
        capacity_bytes: 100,
        is_volatile: false,
        cache: None,

        provisioned_bytes: 60,
    };
    ClusterStatus {
        node: Uuid::from_u128(8),
        name: "left".to_owned(),
        nodes: NodeCount { ready: 2, unreachable: 1, ..NodeCount::default() },
        volumes: [(VOLUME.to_string(), VolumeHealth::Resyncing), ("other".to_owned(), VolumeHealth::Unknown)]
            .into(),
        claims: [(VOLUME.to_string(), VolumeClaim { namespace: "shop".to_owned(), name: "data".to_owned() })]
            .into(),
        hidden_volumes: [("hidden".to_owned(), VolumeHealth::Unavailable)].into(),
        snapshots: [(VOLUME.to_string(), SNAPSHOTS)].into(),
        backups: [(
            (VOLUME.to_string(), "s3".to_owned()),
            BackupSummary { newest_s: 1_740_000_000, damaged: 2, verified_s: 1_739_000_000 },
        )]
        .into(),
        standbys: [(VOLUME.to_string(), 1_730_000_000)].into(),
        locality: Some(LocalityCount { local: 4, blocked: 1, ..LocalityCount::default() }),
        failovers: 3,
        snapshot_aborts: 2,
        pools: BTreeMap::from([(PoolId(POOL), pool)]),
        available_bytes: Some(30),
        trash_bytes: BTreeMap::from([(PoolId(POOL), 20)]),
        credentials: BTreeMap::from([("csi".to_owned(), 1_800_000_000)]),
        projects: [("shop".to_owned(), ProjectSummary { provisioned_bytes: 40, quota_bytes: Some(50) })]
            .into(),
    }
}

/// Returns the Raft metrics of a leader.
fn raft_metrics() -> RaftMetrics {
    let mut commits = Histogram { sum_ns: 3_000_000_000, ..Histogram::default() };
    commits.buckets[3] = 2;
    RaftMetrics {
        is_leader: true,
        term: 4,
        voters: 3,
        tolerated_failures: Some(1),
        lags: BTreeMap::from([(MemberId(2), ("right".to_owned(), 5))]),
        snapshots: SnapshotCounts { sent: 1, received: 2 },
        commits,
        ..RaftMetrics::default()
    }
}

fn stages(latency: Histogram) -> Stages {
    let mut stages = Stages::default();
    *stages.get_mut(Stage::CrossCore, Direction::Write, Size::Medium) = latency;
    stages
}

pub(crate) fn snapshot() -> Snapshot {
    let core = CoreCounters { polls: 14, tasks: 3, moves: 2, thread: 0 };
    let thread = ThreadCounters {
        iterations: 10,
        enters: 11,
        submissions: 12,
        completions: 13,
        busy_ns: 500_000_000,
        spin_ns: 1_000_000_000,
        sleep_ns: 2_500_000_000,
        cores: 2,
    };
    let latency = Histogram { buckets: [1; BUCKETS], sum_ns: 4_000_000 };
    let sample = Sample {
        stages: stages(latency),
        payload: PayloadCounts { background_sent: 4096, ..PayloadCounts::default() },
        cores: vec![core, CoreCounters { moves: 3, ..CoreCounters::default() }],
        threads: vec![thread, ThreadCounters::default()],
        target: Metrics {
            // The local volume, and a volume whose primary is another node.
            namespaces: vec![namespace(VOLUME), namespace(Uuid::from_u128(4))],
            cores: vec![
                CoreMetrics { queues: CoreQueues { io: 4, admin: 1 }, counts: counts(1) },
                CoreMetrics { queues: CoreQueues { io: 3, admin: 2 }, counts: counts(10) },
            ],
            connections: 11,
            refused: 5,
            authentication: AuthenticationMetrics { succeeded: 6, failed: [(Failure::WrongKey, 7)].into() },
        },
        ..Sample::default()
    };
    Snapshot {
        sample,
        exemplars: BTreeMap::new(),
        calls: RequestCounts { calls: [(("VolumeService/CreateVolume", "OK"), 3)].into(), latency },
        volumes: vec![volume()],
        devices: vec![device()],
        cluster: Some(cluster()),
        health: Some(HealthMetrics {
            counts: [(Kind::NoLeader, 0), (Kind::NodeDown, 1)].into(),
            objects: [(Kind::NodeDown, "node right".to_owned())].into(),
            incidents: vec![IncidentLabels {
                id: "3".to_owned(),
                kind: Kind::NodeDown,
                object: "node right".to_owned(),
                severity: "warning",
                summary: "node right is down".to_owned(),
            }],
        }),
        member: Some(MemberMetrics::Running(Box::new(raft_metrics()))),
        node: NodeCounts {
            start_s: 1_700_000_000,
            reloads_applied: 2,
            reloads_failed: 1,
            last_reload: LastReload::Failed,
            transfers: TransferCounts { processes: 1, crashes: 3, hangs: 2 },
        },
    }
}
