//! Tests of the rules on three nodes and a volume with replicas on the first two.

mod incidents;
mod scrubs;
mod state_disks;
mod stop_check;
mod volumes;

use std::collections::BTreeMap;

use ashlar_io::PrimaryEpoch;

use super::Diagnosis;
use super::*;
use crate::MissingPath;
use crate::backups::BackupTarget;
use crate::cluster::ControlMember;
use crate::command::Command;
use crate::credentials::{Credential, CredentialRole};
use crate::failover::{HostPath, NO_CANDIDATE, PathState};
use crate::fixture::{SEGMENT_BYTES, apply_ok, cluster, id, nodes, set_scheduling};
use crate::gray_failure::Impairment;
use crate::ids::{DeviceId, DiskId, Instance, Layer, MemberId, NodeId, PoolId, ReplicaId, SnapshotId};
use crate::nodes::{self, Device, DrainProgress, NodeCommand, SchedulingState};
use crate::raft::FollowerStatus;
use crate::rebuild::RebuildStart;
use crate::reconcile::FailureKey;
use crate::report::{BlackHole, NodeReport, Reports, STALE_AFTER, VolumeSymptoms};
use crate::snapshots::{Proposer, SealStage, SnapshotCommand, SnapshotUsage};
use crate::trash::TrashEntry;
use crate::volumes::{Primary, Replica, Segment, SpecPatch, Volume};

const VOLUME: VolumeId = VolumeId(uuid::Uuid::from_u128(1));

fn report(seen: &mut Observation, node: u128, update: impl FnOnce(&mut NodeReport)) {
    let node = NodeId(id(node));
    let mut report = seen.reports.latest(node).map(|(report, _)| report.clone()).unwrap_or_default();
    update(&mut report);
    seen.reports.insert(node, report);
}

fn symptom(seen: &mut Observation, update: impl FnOnce(&mut VolumeSymptoms)) {
    report(seen, 1, |report| report.update_volume(VOLUME, |volume| update(&mut volume.symptoms)));
}

fn volume(seen: &mut Observation) -> &mut Volume {
    seen.state.volumes.get_mut(&VOLUME).expect("volume exists")
}

fn healthy() -> Observation {
    let mut seen = Observation {
        state: cluster(1),
        reports: Reports::default(),
        live_nodes: nodes([1, 2, 3]),
        local: MemberId(3),
        has_leader: true,
        lacks_leader_report: false,
        voters: [1, 2, 3].map(MemberId).into(),
        followers: BTreeMap::new(),
        now_ms: 0,
    };
    for node in 1..=3 {
        seen.state.members.insert(MemberId(node as u64), ControlMember::new(DiskId(id(node)), String::new()));
        report(&mut seen, node, |report| report.summary.instance = Some(Instance(id(node))));
    }
    volume(&mut seen).primary = Some(Primary { node: NodeId(id(1)), instance: Instance(id(1)) });
    let epoch = volume(&mut seen).primary_epoch;
    report(&mut seen, 1, |report| report.update_volume(VOLUME, |volume| volume.open_epoch = Some(epoch)));
    expect(&seen, VolumeHealth::Healthy, &[]);
    seen
}

/// Checks the volume's health, and that each condition contains the respective text.
#[track_caller]
fn expect(seen: &Observation, health: VolumeHealth, expected: &[&str]) {
    let line = |found: &Condition| {
        format!("{:?} {}: {}", found.kind, found.object.describe(&seen.state), found.cause)
    };
    let lines: Vec<_> = seen.conditions().iter().map(line).collect();
    assert_eq!(lines.len(), expected.len(), "{lines:#?}");
    assert!(lines.iter().zip(expected).all(|(line, text)| line.contains(text)), "{lines:#?}");
    assert_eq!(VolumeHealth::from_conditions(&seen.volume_checker()(VOLUME)), health);
}

#[test]
fn cut_between_two_followers_is_reported_and_keeps_the_third_node_running() {
    let mut seen = healthy();
    seen.state.members.get_mut(&MemberId(2)).expect("member exists").address = "a2".to_owned();
    report(&mut seen, 2, |report| report.summary.silent_peers = nodes([3]));
    expect(&seen, VolumeHealth::Healthy, &["NetworkPathDown node n2: link to a2 is down from n3"]);
    stop_check::expect_blockers(&seen, [1], &["with 1 of 3 voters left that reach each other"]);
    stop_check::expect_blockers(&seen, [3], &[]);
    report(&mut seen, 3, |report| report.summary.instance = None);
    expect(&seen, VolumeHealth::Healthy, &["NodeStatusUnknown node n3"]);
}

/// Returns a healthy cluster in which node N has the addresses `aN` and `bN`.
fn with_two_networks() -> Observation {
    let mut seen = healthy();
    for node in 1..=3 {
        let member = seen.state.members.get_mut(&MemberId(node)).expect("member exists");
        member.address = format!("a{node}");
        member.fallback_addresses = vec![format!("b{node}")];
    }
    seen
}

#[test]
fn loopback_addresses_are_reported_only_in_a_cluster_of_several_machines() {
    let mut seen = healthy();
    let set_address = |seen: &mut Observation, member, address: &str| {
        seen.state.members.get_mut(&MemberId(member)).expect("member exists").address = address.to_owned();
    };
    for member in 1..=3 {
        set_address(&mut seen, member, &format!("127.0.0.1:{member}"));
    }
    seen.state.nodes.get_mut(&NodeId(id(1))).expect("node exists").addresses = vec!["[::1]:4420".to_owned()];
    expect(&seen, VolumeHealth::Healthy, &[]);
    set_address(&mut seen, 1, "10.0.0.1:4421");
    set_address(&mut seen, 2, "10.0.0.2:4421");
    let portal =
        "AddressUnusable node n1: hosts on other machines cannot connect to its loopback portal [::1]:4420";
    expect(&seen, VolumeHealth::Healthy, &[portal, "n3: other machines cannot connect"]);
}

#[test]
fn repaired_link_is_not_called_down() {
    let mut seen = with_two_networks();
    for node in [2, 3] {
        report(&mut seen, node, |report| _ = report.summary.addresses.failed.insert("a1".to_owned()));
    }
    for (node, cause) in [(2, "link to a1 is down"), (3, "link to a1 works again")] {
        report(&mut seen, node, |report| _ = report.summary.addresses.recovering.insert("a1".to_owned()));
        expect(&seen, VolumeHealth::Healthy, &[cause]);
    }
}

#[test]
fn address_of_two_nodes_is_not_blamed_on_a_link() {
    let mut seen = with_two_networks();
    seen.state.members.get_mut(&MemberId(2)).expect("member exists").fallback_addresses =
        vec!["b1".to_owned()];
    report(&mut seen, 3, |report| _ = report.summary.addresses.failed.insert("b1".to_owned()));
    let expected = ["n1: its address b1 is also configured on node n2", "n2: its address b1 is also"];
    expect(&seen, VolumeHealth::Healthy, &expected);
}

#[test]
fn missing_address_is_reported_for_a_node_that_it_keeps_from_registering() {
    let mut seen = with_two_networks();
    seen.live_nodes = nodes([1, 2]);
    report(&mut seen, 3, |report| {
        report.summary.instance = Some(Instance(id(99)));
        report.summary.addresses.missing.insert("a3".to_owned());
    });
    assert_eq!(find(&seen, Kind::NodeDown).cause, "unreachable at a3 and b3");
    assert_eq!(find(&seen, Kind::AddressMissing).object, Object::Node(NodeId(id(3))));
    seen.reports.advance(STALE_AFTER, |_| true);
    assert!(seen.conditions().iter().all(|condition| condition.kind != Kind::AddressMissing));
}

#[test]
fn failed_link_is_attributed_to_the_node_that_nobody_reaches() {
    let mut seen = with_two_networks();
    let fail = |seen: &mut Observation, node, address: &str| {
        report(seen, node, |report| _ = report.summary.addresses.failed.insert(address.to_owned()));
    };
    fail(&mut seen, 2, "a1");
    expect(&seen, VolumeHealth::Healthy, &["NetworkPathDown node n1: link to a1 is down from n2"]);
    for (node, address) in [(3, "a1"), (1, "a2"), (1, "a3")] {
        fail(&mut seen, node, address);
    }
    let cable = "n1: link to a1 is down from all other nodes";
    expect(&seen, VolumeHealth::Healthy, &[cable]);
    fail(&mut seen, 1, "b2");
    report(&mut seen, 3, |report| _ = report.summary.addresses.missing.insert("c3".to_owned()));
    let missing = "AddressMissing node n3: no interface has the listen address c3";
    expect(&seen, VolumeHealth::Healthy, &[cable, "n2: link to b2 is down from n1", missing]);
}

#[test]
fn stale_reports_are_never_healthy() {
    let mut seen = healthy();
    seen.reports.advance(STALE_AFTER, |_| true);
    report(&mut seen, 3, |_| {});
    expect(&seen, VolumeHealth::Unknown, &["n1 is not reporting", "Unknown node n1", "Unknown node n2"]);
    assert!(![Object::Volume(VOLUME), Object::Pool(PoolId(id(2)))].iter().any(seen.conclusiveness_checker()));
    let expected = [
        "1 of 3 voters are reachable (missing: node n1, node n2)",
        "n1 is unreachable; node n2 is",
        "Down node n1",
        "Down node n2",
    ];
    expect(&seen.without_leader(), VolumeHealth::Unavailable, &expected);
}

#[test]
fn pending_rebuild_is_announced_if_it_has_a_destination() {
    let mut seen = healthy();
    seen.live_nodes = nodes([1, 3]);
    let segment = volume(&mut seen).segments.get_mut(0).expect("segment exists");
    segment.replicas.get_mut(&ReplicaId(id(12))).expect("replica exists").in_sync = None;
    report(&mut seen, 3, |report| {
        report.summary.rebuild_outlook.pending.insert(PoolId(id(2)), RebuildStart::InMinutes(29));
    });
    let start = "the rebuild starts in 29 min";
    expect(&seen, VolumeHealth::Degraded, &["QuorumAtRisk", start, start]);
    let obstacles: [fn(&mut crate::State); 4] = [
        |state| _ = state.pools.remove(&PoolId(id(3))),
        |state| state.pools.get_mut(&PoolId(id(3))).expect("pool exists").capacity_bytes = 1,
        |state| "hdd".clone_into(&mut state.pools.get_mut(&PoolId(id(3))).expect("pool exists").class),
        |state| set_scheduling(state, 3, SchedulingState::Cordoned),
    ];
    for obstacle in obstacles {
        let mut seen = seen.clone();
        obstacle(&mut seen.state);
        assert!(!seen.volume_checker()(VOLUME)[0].cause.contains("rebuild"));
    }
}

#[test]
fn lack_of_spare_capacity_names_the_node() {
    let mut seen = healthy();
    report(&mut seen, 3, |report| {
        report.summary.rebuild_outlook.shortfalls.insert(NodeId(id(2)), 64 << 20);
    });
    expect(&seen, VolumeHealth::Healthy, &["of its replicas: 64 MiB of node n2"]);
}

#[test]
fn withheld_rebuilds_name_the_override() {
    let mut seen = healthy();
    report(&mut seen, 3, |report| report.summary.rebuild_outlook.withheld_bytes = 64 << 20);
    expect(&seen, VolumeHealth::Healthy, &["another 64 MiB of their replicas would fill pools beyond 80%"]);
    assert!(seen.conditions()[0].remedy.contains("`ashlar node rebuild NAME`"));
}

#[test]
fn lack_of_resources_is_blamed_on_the_node() {
    let mut seen = healthy();
    report(&mut seen, 3, |report| report.summary.resource_shortage = Some("out of memory".to_owned()));
    expect(&seen, VolumeHealth::Healthy, &["NodeResourcesLow node n3: ashlard is out of memory"]);
    let row = serde_json::json!({ "pool": id(3), "path": "/x", "is_missing": true, "capacity_bytes": 0 });
    seen.state.devices.insert(DeviceId(id(3)), serde_json::from_value(row).expect("valid device"));
    let expected =
        "NodeResourcesLow node n3: ashlard is out of memory; until that ends, it may be unable to open /x";
    expect(&seen, VolumeHealth::Healthy, &[expected]);
    report(&mut seen, 3, |report| report.summary.resource_shortage = None);
    expect(&seen, VolumeHealth::Healthy, &["DeviceMissing"]);
}

#[test]
fn device_with_damaged_shards_is_reported() {
    let mut seen = healthy();
    let device = DeviceId(id(1));
    let row = serde_json::json!({ "pool": id(1), "path": "/x", "is_missing": false, "capacity_bytes": 0 });
    seen.state.devices.insert(device, serde_json::from_value(row).expect("valid device"));
    report(&mut seen, 1, |report| report.summary.devices.entry(device).or_default().damaged_shards = 3);
    expect(&seen, VolumeHealth::Healthy, &["DeviceMetadataLost device n1:/x: 3 shards"]);
    for (is_failing, expected) in [(true, "DeviceFailing device n1:/x: text"), (false, "DeviceAtRisk")] {
        let warned = crate::report::DeviceReport {
            warnings: vec!["text".to_owned()],
            is_failing,
            ..Default::default()
        };
        report(&mut seen, 1, |report| {
            report.summary.devices.insert(device, warned);
        });
        expect(&seen, VolumeHealth::Healthy, &[expected]);
    }
}

#[test]
fn pool_is_critical_only_if_writes_can_fail() {
    let mut seen = healthy();
    let device = DeviceId(id(1));
    let row = serde_json::json!({ "pool": id(1), "path": "/x", "is_missing": false, "capacity_bytes": 0 });
    seen.state.devices.insert(device, serde_json::from_value(row).expect("valid device"));
    for (used_mib, free_mib, failure, expected) in [
        (80, 20, None, &[][..]),
        (99, 1, None, &["PoolNearFull pool n1/p1: 1 MiB of 100 MiB"]),
        (49, 1, None, &["PoolFull"]),
        (1, 1, Some("lane stopped"), &["DeviceMissing device n1:/x: lane stopped"]),
        (0, 0, Some("missing"), &["DeviceMissing"]),
    ] {
        report(&mut seen, 1, |report| {
            let device = report.summary.devices.entry(device).or_default();
            device.used_bytes = used_mib << 20;
            device.free_bytes = free_mib << 20;
            device.failure = failure.map(str::to_owned);
        });
        expect(&seen, VolumeHealth::Healthy, expected);
        let command = if failure.is_some() { "device replace" } else { "device add --pool p1 n1:PATH" };
        for Condition { remedy, .. } in seen.conditions() {
            assert!(remedy.contains(command), "{remedy}");
        }
    }
}

#[test]
fn thick_snapshots_warn_before_they_are_refused() {
    let mut seen = healthy();
    let primary = volume(&mut seen).primary.expect("volume has a primary");
    let proposer = Proposer { volume: VOLUME, primary, epoch: PrimaryEpoch::ZERO };
    let change = |seen: &mut Observation, change| apply_ok(&mut seen.state, Command::Snapshot(change));
    apply_ok(
        &mut seen.state,
        Command::update_volume(VOLUME, SpecPatch { has_thick_snapshots: Some(true), ..SpecPatch::default() }),
    );
    let snapshot = SnapshotId(id(1));
    let name = "s".to_owned();
    change(&mut seen, SnapshotCommand::Create { snapshot, name, volumes: [VOLUME].into(), policy: None });
    expect(&seen, VolumeHealth::Healthy, &[]);
    let stage = SealStage::Persisted;
    change(&mut seen, SnapshotCommand::Seal { proposer, layer: Layer(0), segments: BTreeMap::new(), stage });
    // Of 100 segments, 2.25 are needed for the head and the next snapshot.
    for (segments, expected) in [
        (78, &[][..]),
        (79, &["PoolNearFull pool n1/p1: thick snapshots hold 4.9 GiB", "PoolNearFull pool n2/p2"]),
        (1, &[]),
    ] {
        let segments =
            [(0, SnapshotUsage { held_bytes: segments * SEGMENT_BYTES, ..Default::default() })].into();
        let revision = volume(&mut seen).history.revision;
        change(&mut seen, SnapshotCommand::ReportUsage { proposer, revision, segments });
        expect(&seen, VolumeHealth::Healthy, expected);
    }
    report(&mut seen, 1, |report| report.summary.index_percent = 400);
    expect(&seen, VolumeHealth::Healthy, &["SnapshotIndexLarge node n1: the snapshot index needs 400%"]);
    report(&mut seen, 1, |report| report.summary.index_percent = 79);
    // The only shard needs 12.25 segments on one device for its snapshots to grow by a quarter.
    let segments = [(0, SnapshotUsage { held_bytes: 8 * SEGMENT_BYTES, ..Default::default() })].into();
    let revision = volume(&mut seen).history.revision;
    change(&mut seen, SnapshotCommand::ReportUsage { proposer, revision, segments });
    for (segments, expected) in [(13, &[][..]), (12, &["is outgrowing the devices"])] {
        let device = DeviceId(id(1));
        let pool = PoolId(id(1));
        let capacity_bytes = segments * SEGMENT_BYTES;
        apply_ok(
            &mut seen.state,
            Command::Node(NodeCommand::SetDevice {
                device,
                pool,
                path: String::new(),
                is_missing: false,
                is_read_only: false,
                is_volatile: false,
                capacity_bytes,
            }),
        );
        expect(&seen, VolumeHealth::Healthy, expected);
    }
}

#[track_caller]
fn find(seen: &Observation, kind: Kind) -> Condition {
    seen.conditions().into_iter().find(|found| found.kind == kind).expect("find condition")
}

#[test]
fn missing_leader_is_named_as_the_blocker() {
    let mut seen = healthy();
    seen.state.members.get_mut(&MemberId(1)).expect("member exists").address = "10.0.0.1:9420".to_owned();
    seen.reports.advance(STALE_AFTER, |_| true);
    report(&mut seen, 2, |_| {});
    report(&mut seen, 3, |report| report.summary.instance = Some(Instance(id(9))));
    let seen = seen.without_leader();
    let Condition { cause, remedy, .. } = find(&seen, Kind::VolumeUnavailable);
    assert!(cause.ends_with("has no leader"), "{cause}; {remedy}");
    assert!(remedy.contains("quorum"), "{cause}; {remedy}");
    assert_eq!(find(&seen, Kind::NodeStatusUnknown).remedy, "resolve NoLeader first");
    assert_eq!(find(&seen, Kind::NodeDown).cause, "unreachable at 10.0.0.1:9420");
}

#[test]
fn follower_without_a_report_from_the_leader_doubts_its_own_view() {
    let seen = Observation { lacks_leader_report: true, ..healthy() };
    expect(&seen, VolumeHealth::Healthy, &["MemberLagging node n3: has no current report from the leader"]);
}

#[test]
fn blocked_failover_is_reported_once() {
    let mut seen = healthy();
    volume(&mut seen).primary = None;
    let key = |task: &str| FailureKey { volume: Some(VOLUME), node: None, task: task.to_owned() };
    seen.state.failures.insert(key("failover"), NO_CANDIDATE.to_owned());
    expect(&seen, VolumeHealth::Unavailable, &["VolumeUnavailable"]);
    seen.state.failures.insert(key("rebuild"), "no capacity".to_owned());
    expect(&seen, VolumeHealth::Unavailable, &["VolumeUnavailable", "v1: rebuild: no capacity"]);
}

#[test]
fn remedy_of_a_waiting_drain_connects_the_host() {
    let progress = DrainProgress {
        missing_key: None,
        throttled_volume: None,
        primary_volumes: 1,
        replicas: 0,
        replica_bytes: 0,
        blocked: None,
        missing_paths: vec![MissingPath {
            host: "h".to_owned(),
            volume: "v1".to_owned(),
            node: "n2".to_owned(),
            command: "nvme connect".to_owned(),
        }],
        is_done: false,
    };
    let Diagnosis { cause, remedy } = nodes::describe_cordon("n1", Some(progress));
    assert_eq!(cause, "drain is waiting for host h to connect to volume v1 on node n2");
    assert!(remedy.contains("`nvme connect`"), "{remedy}");
    assert!(remedy.contains("drain n1 --force"), "{remedy}");
}

#[test]
fn member_node_and_credential_problems_are_reported() {
    let mut seen = healthy();
    seen.followers
        .insert(MemberId(2), FollowerStatus { lag_entries: 500, is_reachable: true, diverged: true });
    seen.state.members.insert(MemberId(4), ControlMember::new(DiskId(id(4)), String::new()));
    report(&mut seen, 2, |report| {
        report.summary.version = "9".to_owned();
        report.summary.clock_offset_ms = -5000;
    });
    set_scheduling(&mut seen.state, 3, SchedulingState::Cordoned);
    let day_s: u64 = 86_400;
    for (name, days_left, ttl_s) in [
        ("old", 0, 365 * day_s),
        ("soon", 3, 365 * day_s),
        ("late", 15, 365 * day_s),
        ("week", 2, 7 * day_s),
        ("new-week", 3, 7 * day_s),
        ("hours", 0, 7200),
    ] {
        let credential = Credential {
            role: CredentialRole::Viewer,
            certificate: String::new(),
            expires_at_ms: days_left * day_s * 1000,
            ttl_s,
            host: None,
            project: None,
            creator: None,
            has_chosen_ttl: None,
        };
        seen.state.credentials.insert(name.to_owned(), credential);
    }
    let expected = [
        "Diverged node n2",
        "500 entries",
        "Orphaned node number 4",
        "9 on n2",
        "old: expired",
        "soon: expires within 3 d",
        "week: expires within 2 d",
        "n3: cordoned",
        "-5000 ms",
    ];
    expect(&seen, VolumeHealth::Healthy, &expected);
}

#[test]
fn ten_thousand_conditions_of_one_kind_hide_no_other() {
    let mut seen = healthy();
    let volume = volume(&mut seen).clone();
    for number in 2..=10_000 {
        seen.state.volumes.insert(VolumeId(id(number)), volume.clone());
    }
    seen.live_nodes = nodes([2, 3]);
    let all = seen.conditions();
    assert_eq!(all.len(), 10_002);
    assert_eq!(listed(&all).count(), LISTED_PER_KIND_MAX + 2);
    assert_eq!(listed(&all).last().map(|found| found.kind), Some(Kind::NodeDown));
}

#[test]
fn missing_landlock_is_reported_while_a_target_is_a_directory() {
    let mut seen = healthy();
    report(&mut seen, 2, |report| report.summary.has_unconfined_transfers = true);
    let target = |url: &str| -> BackupTarget {
        serde_json::from_value(serde_json::json!({ "url": url, "is_read_only": true })).expect("parse target")
    };
    seen.state.backups.targets.insert("remote".to_owned(), target("s3://bucket"));
    expect(&seen, VolumeHealth::Healthy, &[]);
    seen.state.backups.targets.insert("local".to_owned(), target("/backups"));
    expect(&seen, VolumeHealth::Healthy, &["TransferUnconfined node n2"]);
}

/// `ASHLAR_WRITE=1` regenerates the table.
#[test]
fn reference_lists_every_kind() {
    const RULER: &str = "| Kind | Severity | Meaning |\n|---|---|---|\n";
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/health.md");
    let page = std::fs::read_to_string(path).expect("read reference");
    let (introduction, table) = page.split_once(RULER).expect("find table");
    let row = |kind: &Kind| {
        format!("| `{}` | {} | {} |\n", kind.name(), kind.severity().name(), kind.description())
    };
    let rows: String = Kind::ALL.iter().map(row).collect();
    match std::env::var_os("ASHLAR_WRITE") {
        Some(_) => std::fs::write(path, [introduction, RULER, &rows].concat()).expect("write reference"),
        None => assert_eq!(table, rows, "run this test with ASHLAR_WRITE=1"),
    }
}

#[test]
fn zone_with_most_voters_is_reported_only_if_there_is_another() {
    for (zones, expected) in
        [("aaa", &[][..]), ("abc", &[]), ("abb", &["QuorumInOneDomain cluster: losing zone b"])]
    {
        let mut seen = healthy();
        for (number, zone) in (1..).zip(zones.chars()) {
            let node = seen.state.nodes.get_mut(&NodeId(id(number))).expect("node exists");
            node.topology = [("zone".to_owned(), zone.to_string())].into();
        }
        expect(&seen, VolumeHealth::Healthy, expected);
    }
}

#[test]
fn upgrade_is_pending_below_the_newest_feature_level() {
    let mut seen = healthy();
    seen.state.feature_level = crate::FeatureLevel(crate::FeatureLevel::NEWEST.0 - 1);
    expect(&seen, VolumeHealth::Healthy, &["upgrade is not finalized"]);
}

#[test]
fn lack_of_connections_is_named() {
    let mut seen = healthy();
    let shortage = "all 9 NVMe connections are in use";
    report(&mut seen, 3, |report| report.summary.connection_shortage = Some(shortage.to_owned()));
    let expected = format!("NodeResourcesLow node n3: connections are refused, because {shortage}");
    expect(&seen, VolumeHealth::Healthy, &[&expected]);
}
