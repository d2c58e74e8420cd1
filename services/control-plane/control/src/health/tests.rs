//! Tests of the rules on three nodes and a volume with replicas on the first two.

mod stop_check;

use std::collections::BTreeMap;

use ashlar_io::PrimaryEpoch;

use super::condition::Diagnosis;
use super::*;
use crate::MissingPath;
use crate::fixture::{cluster, id, nodes, set_scheduling};
use crate::ids::{DeviceId, DiskId, Instance, MemberId, NodeId, PoolId, ReplicaId};
use crate::raft::FollowerStatus;
use crate::rebuild_outlook::RebuildStart;
use crate::reconcile::drain::DrainProgress;
use crate::reconcile::failover::NO_CANDIDATE;
use crate::report::{BlackHole, NodeReport, Reports, STALE_AFTER, VolumeSymptoms};
use crate::state::{
    Access, BackupTarget, ControlMember, Credential, CredentialRole, Device, FailureKey, HostPath,
    Impairment, PathState, Primary, Replica, SchedulingState, Segment, TrashEntry, Volume,
};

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
    expect(&seen, VolumeHealth::Healthy, &["lack of space: 64 MiB of node n2"]);
}

#[test]
fn withheld_rebuilds_name_the_override() {
    let mut seen = healthy();
    report(&mut seen, 3, |report| report.summary.rebuild_outlook.withheld_bytes = 64 << 20);
    expect(&seen, VolumeHealth::Healthy, &["another 64 MiB of their replicas would fill pools beyond 80%"]);
    assert!(seen.conditions()[0].remedy.contains("`ashlar node rebuild NAME`"));
}

#[test]
fn silent_node_is_blamed_for_an_outage_before_it_is_declared_down() {
    let mut seen = healthy();
    volume(&mut seen).primary = None;
    seen.reports.advance(STALE_AFTER, |_| true);
    report(&mut seen, 1, |_| {});
    report(&mut seen, 3, |_| {});
    expect(&seen, VolumeHealth::Unavailable, &["node n2 is not reporting", "Unknown node n2"]);
}

#[test]
fn report_of_an_earlier_epoch_or_another_instance_proves_nothing() {
    let mut seen = healthy();
    volume(&mut seen).primary_epoch.advance();
    expect(&seen, VolumeHealth::Unavailable, &["n1 is opening"]);
    report(&mut seen, 1, |report| report.summary.instance = Some(Instance(id(9))));
    expect(&seen, VolumeHealth::Unavailable, &["n1 has restarted", "Unknown node n1"]);
}

#[test]
fn report_from_before_a_restart_proves_nothing() {
    let mut seen = healthy();
    seen.state.nodes.get_mut(&NodeId(id(1))).expect("node exists").instance = Instance(id(9));
    expect(&seen, VolumeHealth::Unavailable, &["n1 has restarted", "Unknown node n1"]);
}

#[test]
fn replica_that_was_never_placed_is_not_said_to_have_failed() {
    let mut seen = healthy();
    volume(&mut seen).replica_count = 3;
    expect(&seen, VolumeHealth::Degraded, &["2 of 3 replicas are in sync; no other replica has been placed"]);
    assert!(find(&seen, Kind::VolumeDegraded).remedy.contains("maintenance"));
}

#[test]
fn redundancy_counts_reachable_replicas_against_the_requested_number() {
    let mut seen = healthy();
    let pool = PoolId(id(3));
    let replicas = &mut volume(&mut seen).segments.get_mut(0).expect("segment exists").replicas;
    replicas.insert(ReplicaId(id(13)), Replica { pool, in_sync: None, ..replicas[&ReplicaId(id(11))] });
    expect(&seen, VolumeHealth::Healthy, &[]);
    volume(&mut seen).replica_count = 3;
    expect(&seen, VolumeHealth::Degraded, &["2 of 3 replicas are in sync; pool n3/p3 is out of sync"]);
    symptom(&mut seen, |symptoms| symptoms.resyncing = [pool].into());
    expect(&seen, VolumeHealth::Resyncing, &["VolumeResyncing"]);
    seen.live_nodes = nodes([1, 3]);
    expect(
        &seen,
        VolumeHealth::Degraded,
        &["QuorumAtRisk", "NodeDown node n2", "NoRedundancy volume v1: 1 of 3"],
    );
}

#[test]
fn slow_replica_degrades_a_volume_only_if_io_waits_for_it() {
    let slow_node = |node| {
        let mut seen = healthy();
        seen.state.nodes.get_mut(&NodeId(id(node))).expect("node exists").impairment =
            Some(Impairment::CpuStarved);
        seen
    };
    expect(&slow_node(3), VolumeHealth::Healthy, &["NodeSlow node n3"]);
    let expected = ["VolumeSlow volume v1: writes wait for a slow replica; pool n2/p2", "NodeSlow node n2"];
    let mut seen = slow_node(2);
    expect(&seen, VolumeHealth::Healthy, &["NodeSlow node n2"]);
    report(&mut seen, 1, |report| {
        report.update_volume(VOLUME, |volume| volume.delaying_pools = [PoolId(id(2))].into())
    });
    expect(&seen, VolumeHealth::Degraded, &expected);

    let mut seen = slow_node(2);
    volume(&mut seen).replica_count = 1;
    volume(&mut seen).segments.get_mut(0).expect("segment exists").replicas.remove(&ReplicaId(id(11)));
    expect(&seen, VolumeHealth::Degraded, &expected);
    expect(&slow_node(1), VolumeHealth::Degraded, &["VolumeSlow volume v1", "NodeSlow node n1"]);
}

#[test]
fn only_a_write_through_volume_is_slow_on_a_volatile_pool() {
    let mut seen = healthy();
    seen.state.pools.get_mut(&PoolId(id(2))).expect("pool exists").is_volatile = true;
    let is_slow =
        |seen: &Observation| seen.conditions().iter().any(|found| found.kind == Kind::WriteThroughSlow);
    volume(&mut seen).write_cache = crate::state::WriteCache::WriteThrough;
    assert!(is_slow(&seen));
    assert!(seen.conditions().iter().any(|found| found.remedy.contains("`ashlar device replace OLD NEW`")));
    seen.state.pools.get_mut(&PoolId(id(1))).expect("pool exists").is_volatile = true;
    assert!(find(&seen, Kind::WriteThroughSlow).cause.contains("pools n1/p1 and n2/p2 have"));
    volume(&mut seen).write_cache = crate::state::WriteCache::WriteBack;
    assert!(!is_slow(&seen));
}

#[test]
fn poor_links_without_a_culprit_are_a_warning_on_the_cluster() {
    let mut seen = healthy();
    for (node, peer) in [(1, 3), (3, 1), (2, 3)] {
        report(&mut seen, node, |report| report.summary.measurements.poor_links = nodes([peer]));
    }
    expect(&seen, VolumeHealth::Healthy, &["avoided: between n1 and n3, between n2 and n3"]);
    let mut impair = |impairment| {
        seen.state.nodes.get_mut(&NodeId(id(3))).expect("node exists").impairment = Some(impairment);
        seen.clone()
    };
    let expected = ["avoided: between n2 and n3", "NetworkSlow node n3"];
    expect(&impair(Impairment::Link(NodeId(id(1)))), VolumeHealth::Healthy, &expected);
    expect(&impair(Impairment::Network), VolumeHealth::Healthy, &["NetworkSlow node n3"]);
}

#[test]
fn failing_and_stalled_io_is_not_healthy() {
    let mut seen = healthy();
    symptom(&mut seen, |symptoms| {
        symptoms.error = Some((0, "no space".to_owned()));
        symptoms.has_lost_blocks = true;
    });
    expect(
        &seen,
        VolumeHealth::Degraded,
        &["data in n1/p1 and n2/p2 do not succeed: no space", "VolumeDataLost"],
    );
    symptom(&mut seen, |symptoms| symptoms.blocking = [PoolId(id(2))].into());
    expect(
        &seen,
        VolumeHealth::Unavailable,
        &["pool n2/p2 does not respond", "VolumeIoErrors", "VolumeDataLost"],
    );
}

/// Adds the device `/x` to pool 1.
fn add_device(seen: &mut Observation) -> &mut Device {
    let row = serde_json::json!({ "pool": id(1), "path": "/x", "is_missing": false, "capacity_bytes": 0 });
    seen.state.devices.insert(DeviceId(id(1)), serde_json::from_value(row).expect("valid device"));
    seen.state.devices.get_mut(&DeviceId(id(1))).expect("device exists")
}

#[test]
fn writes_that_wait_for_a_read_only_device_lead_to_its_remedy() {
    let mut seen = healthy();
    add_device(&mut seen).is_read_only = true;
    symptom(&mut seen, |symptoms| symptoms.error = Some((0, "writes wait".to_owned())));
    expect(&seen, VolumeHealth::Degraded, &["writes wait; device n1:/x is read-only"]);
    let remedy = find(&seen, Kind::VolumeIoErrors).remedy;
    assert!(remedy.contains("DeviceFailing") && remedy.contains("`ashlar device replace "), "{remedy}");
}

#[test]
fn outage_names_the_read_only_device_of_an_in_sync_replica() {
    let mut seen = healthy();
    add_device(&mut seen).is_read_only = true;
    volume(&mut seen).primary = None;
    let outage = find(&seen, Kind::VolumeUnavailable);
    assert!(outage.cause.contains("device n1:/x is read-only"), "{}", outage.cause);
    assert_eq!(outage.caused_by, [Object::Device(DeviceId(id(1)))].into());
    let segment = volume(&mut seen).segments.get_mut(0).expect("segment exists");
    segment.replicas.get_mut(&ReplicaId(id(11))).expect("replica exists").in_sync = None;
    assert!(find(&seen, Kind::VolumeUnavailable).caused_by.is_empty());
}

#[test]
fn recovery_is_offered_only_once_the_node_is_declared_lost() {
    let mut seen = healthy();
    let remedy = |seen: &Observation| find(seen, Kind::VolumeUnavailable).remedy;
    seen.live_nodes = nodes([2, 3]);
    assert!(!remedy(&seen).contains("lost"), "a failover suffices: {}", remedy(&seen));
    let stale =
        volume(&mut seen).segments.get_mut(0).and_then(|all| all.replicas.get_mut(&ReplicaId(id(12))));
    stale.expect("replica exists").in_sync = None;
    assert!(remedy(&seen).contains("`ashlar node mark-lost n1`"), "{}", remedy(&seen));
    assert!(!remedy(&seen).contains("volume recover"), "{}", remedy(&seen));
    seen.state.nodes.get_mut(&NodeId(id(1))).expect("node exists").is_lost = true;
    assert!(remedy(&seen).contains("`ashlar volume recover v1 --from n2 "), "{}", remedy(&seen));
    seen.live_nodes = nodes([3]);
    assert!(remedy(&seen).starts_with("bring back a node or device that has another"), "{}", remedy(&seen));
    volume(&mut seen).segments.get_mut(0).expect("segment exists").replicas.remove(&ReplicaId(id(12)));
    assert!(remedy(&seen).starts_with("no other replica is left"), "{}", remedy(&seen));
    assert!(remedy(&seen).contains("`ashlar volume delete v1 --yes --purge`"), "{}", remedy(&seen));
}

/// Makes the replica in pool 2 stale, and the device of the other one missing.
fn lose_last_device(seen: &mut Observation) {
    let segment = volume(seen).segments.get_mut(0).expect("segment exists");
    segment.replicas.get_mut(&ReplicaId(id(12))).expect("replica exists").in_sync = None;
    volume(seen).primary = None;
    add_device(seen).is_missing = true;
    report(seen, 1, |report| {
        report.summary.devices.entry(DeviceId(id(1))).or_default().failure = Some("missing".to_owned());
    });
}

#[test]
fn declared_loss_of_a_device_names_the_recovery_that_it_permits() {
    let mut seen = healthy();
    let device = DeviceId(id(1));
    lose_last_device(&mut seen);
    assert_eq!(seen.describe_declared_loss(device), None);
    seen.state.devices.get_mut(&device).expect("device exists").is_lost = true;
    let text = seen.describe_declared_loss(device).expect("the device is lost");
    assert!(text.ends_with("`ashlar volume recover v1 --from n2 --accept-data-loss`"), "{text}");
    assert_eq!(find(&seen, Kind::DeviceMissing).cause, "missing; declared lost");
}

#[test]
fn pool_of_the_last_replica_is_unavailable_with_its_device_or_node() {
    let mut seen = healthy();
    let unavailable =
        |seen: &Observation| Vec::from_iter(seen.unavailable_pools(&seen.volume_checker()(VOLUME)));
    assert_eq!(unavailable(&seen), []);
    lose_last_device(&mut seen);
    assert_eq!(unavailable(&seen), [(PoolId(id(1)), "a device is missing")]);
    seen.live_nodes = nodes([2, 3]);
    assert_eq!(unavailable(&seen), [(PoolId(id(1)), "its node is unreachable")]);
}

#[test]
fn each_step_in_removing_a_dead_node_names_the_next() {
    let mut seen = healthy();
    let segment = |seen: &mut Observation, update: fn(&mut Segment)| {
        update(volume(seen).segments.get_mut(0).expect("segment exists"));
    };
    let expect_step = |seen: &Observation, step: &str| {
        let removal = crate::Command::RemoveNode { node: NodeId(id(1)) };
        let refusal =
            crate::apply::execute(&mut seen.state.clone(), &removal).expect_err("the node is needed");
        for text in [refusal.to_string(), find(seen, Kind::NodeDown).remedy] {
            assert!(text.contains(step) && text.ends_with("then run `ashlar node remove n1`"), "{text}");
        }
    };
    seen.live_nodes = nodes([2, 3]);
    assert!(find(&seen, Kind::NodeDown).remedy.ends_with("lost, run `ashlar cluster remove n1`"));
    seen.state.members.remove(&MemberId(1));
    assert!(find(&seen, Kind::NodeDown).remedy.ends_with("lost, run `ashlar node remove n1`"));
    segment(&mut seen, |segment| {
        segment.replicas.get_mut(&ReplicaId(id(12))).expect("replica exists").in_sync = None;
    });
    expect_step(&seen, "`ashlar volume show v1`");
    segment(&mut seen, |segment| _ = segment.replicas.remove(&ReplicaId(id(12))));
    expect_step(&seen, "`ashlar volume delete v1 --yes --purge`");
    let entry = TrashEntry {
        position: 0,
        epoch: volume(&mut seen).primary_epoch,
        deleted_ms: 0,
        grants: BTreeMap::new(),
        allows_any_host: false,
        policies: Vec::new(),
    };
    volume(&mut seen).history.trash = Some(entry.into());
    expect_step(&seen, "`ashlar trash purge v1~00000000 --yes`");
    volume(&mut seen).history.trash = None;
    volume(&mut seen).history.access = Access::Hidden;
    expect_step(&seen, "delete the snapshots and clones");
}

#[test]
fn lost_blocks_are_named_until_the_record_is_cleared() {
    let mut seen = healthy();
    let ranges = (0..6).map(|index| (crate::ids::Layer(0), index * 4, index * 4 + 2, 2).into());
    volume(&mut seen).integrity.lost = ranges.collect();
    let cause = "12 blocks have no valid data on any in-sync replica and cannot be read: bytes 0-8191, \
                 16384-24575, 32768-40959, 49152-57343, and 2 more ranges";
    expect(&seen, VolumeHealth::Degraded, &[cause]);
    assert!(seen.conditions()[0].remedy.starts_with("overwrite"));
    assert!(!seen.conditions()[0].remedy.contains("--from"));
    report(&mut seen, 1, |report| {
        report.update_volume(VOLUME, |volume| volume.damaged_pools = [PoolId(id(1))].into());
    });
    assert!(find(&seen, Kind::VolumeDataLost).remedy.contains("add `--from n2/p2`"));
    let replicas = volume(&mut seen).segments.get_mut(0).expect("segment exists").replicas.values_mut();
    for replica in replicas.skip(1) {
        replica.in_sync = None;
    }
    volume(&mut seen).primary = None;
    expect(&seen, VolumeHealth::Unavailable, &["VolumeUnavailable", cause]);
    let remedy = find(&seen, Kind::VolumeDataLost).remedy;
    assert!(remedy.contains("wait for the resync in pool n2/p2") && !remedy.contains("accept"), "{remedy}");
}

#[test]
fn idle_volume_is_not_healthy_without_the_device_of_its_only_replica() {
    let mut seen = healthy();
    let device = DeviceId(id(7));
    let row = serde_json::json!({ "pool": id(1), "path": "/x", "is_missing": true, "capacity_bytes": 0 });
    seen.state.devices.insert(device, serde_json::from_value(row).expect("valid device"));
    let record = volume(&mut seen);
    record.replica_count = 1;
    let replicas = &mut record.segments.get_mut(0).expect("segment exists").replicas;
    replicas.retain(|_, replica| replica.pool == PoolId(id(1)));
    let missing = replicas.keys().copied().collect();
    report(&mut seen, 1, |report| {
        report.summary.devices.entry(device).or_default().failure = Some("unplugged".to_owned());
    });
    expect(&seen, VolumeHealth::Healthy, &["DeviceMissing"]);
    report(&mut seen, 1, |report| report.update_volume(VOLUME, |volume| volume.missing_replicas = missing));
    assert!(find(&seen, Kind::VolumeIoErrors).cause.contains("n1:/x is missing or has failed"));
}

#[test]
fn io_error_names_a_replica_that_was_evicted_since() {
    let mut seen = healthy();
    let pool = PoolId(id(2));
    let replicas = volume(&mut seen).segments.get_mut(0).expect("segment exists").replicas.values_mut();
    for replica in replicas.filter(|replica| replica.pool == pool) {
        replica.in_sync = None;
    }
    symptom(&mut seen, |symptoms| {
        symptoms.error = Some((0, "no space".to_owned()));
        symptoms.failures.insert(pool, "timed out".to_owned());
    });
    assert!(find(&seen, Kind::VolumeIoErrors).caused_by.contains(&Object::Pool(pool)));
}

#[test]
fn black_hole_names_the_host_and_the_node() {
    let black_hole = |node, state| {
        let mut seen = healthy();
        volume(&mut seen).hosts.insert("a".to_owned());
        let paths = [1, 2].map(|node| (NodeId(id(node)), HostPath { state, since_ms: 0, origin: None }));
        seen.state.paths.get_or_default(VOLUME).hosts.insert("a".to_owned(), paths.into());
        seen.now_ms = 10_000;
        report(&mut seen, node, |report| {
            report.update_volume(VOLUME, |volume| {
                volume.black_holes = [("a".into(), BlackHole::ToHost)].into()
            });
        });
        seen
    };
    let expected = ["HostPathMissing volume v1: data from node n1 to host a was not delivered"];
    expect(&black_hole(1, PathState::Connected), VolumeHealth::Degraded, &expected);
    let expected = ["HostPathUnreliable volume v1: data from node n2 to host a was not delivered"];
    expect(&black_hole(2, PathState::Connected), VolumeHealth::Healthy, &expected);
    expect(&black_hole(1, PathState::Disconnected), VolumeHealth::Healthy, &[]);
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
        (1, 1, Some("lane stopped"), &["DeviceDamaged device n1:/x: lane stopped"]),
        (0, 0, Some("missing"), &["DeviceMissing"]),
    ] {
        report(&mut seen, 1, |report| {
            let device = report.summary.devices.entry(device).or_default();
            device.used_bytes = used_mib << 20;
            device.free_bytes = free_mib << 20;
            device.failure = failure.map(str::to_owned);
        });
        expect(&seen, VolumeHealth::Healthy, expected);
        for Condition { remedy, .. } in seen.conditions() {
            assert!(remedy.contains("`ashlar device add --pool p1 n1:PATH`"), "{remedy}");
        }
    }
}

#[test]
fn thick_snapshots_warn_before_they_are_refused() {
    use crate::command::{Command, Proposer, SnapshotChange};
    use crate::fixture::{SEGMENT_BYTES, apply_ok};
    use crate::ids::{Layer, SnapshotId};
    use crate::state::{Provisioning, SnapshotUsage};

    let mut seen = healthy();
    let primary = volume(&mut seen).primary.expect("volume has a primary");
    let proposer = Proposer { volume: VOLUME, primary, epoch: PrimaryEpoch::ZERO };
    let change =
        |seen: &mut Observation, change| apply_ok(&mut seen.state, Command::ChangeSnapshots { change });
    change(&mut seen, SnapshotChange::SetProvisioning { volume: VOLUME, provisioning: Provisioning::Thick });
    let snapshot = SnapshotId(id(1));
    let name = "s".to_owned();
    change(&mut seen, SnapshotChange::Create { snapshot, name, volumes: [VOLUME].into(), policy: None });
    expect(&seen, VolumeHealth::Healthy, &[]);
    change(&mut seen, SnapshotChange::Seal { proposer, layer: Layer(0), segments: BTreeMap::new() });
    // Of 100 segments, 2.25 are needed for the head and the next snapshot.
    for (segments, expected) in [
        (78, &[][..]),
        (79, &["SnapshotSpaceLow pool n1/p1: snapshots hold 4.9 GiB", "SnapshotSpaceLow pool n2/p2"]),
        (1, &[]),
    ] {
        let segments =
            [(0, SnapshotUsage { held_bytes: segments * SEGMENT_BYTES, ..Default::default() })].into();
        let revision = volume(&mut seen).history.revision;
        change(&mut seen, SnapshotChange::ReportUsage { proposer, revision, segments });
        expect(&seen, VolumeHealth::Healthy, expected);
    }
    report(&mut seen, 1, |report| report.summary.index_percent = 400);
    expect(&seen, VolumeHealth::Healthy, &["SnapshotIndexLarge node n1: the snapshot index needs 400%"]);
    report(&mut seen, 1, |report| report.summary.index_percent = 79);
    // The only shard needs 12.25 segments on one device for its snapshots to grow by a quarter.
    let segments = [(0, SnapshotUsage { held_bytes: 8 * SEGMENT_BYTES, ..Default::default() })].into();
    let revision = volume(&mut seen).history.revision;
    change(&mut seen, SnapshotChange::ReportUsage { proposer, revision, segments });
    for (segments, expected) in [(13, &[][..]), (12, &["is outgrowing the devices"])] {
        let device = DeviceId(id(1));
        let pool = PoolId(id(1));
        let capacity_bytes = segments * SEGMENT_BYTES;
        apply_ok(
            &mut seen.state,
            Command::SetDevice {
                device,
                pool,
                path: String::new(),
                is_missing: false,
                is_read_only: false,
                is_volatile: false,
                capacity_bytes,
            },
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
