//! Tests of the conditions of volumes.

use super::*;
use crate::nodes::NodeCommand;
use crate::volumes::Presence;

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
    volume(&mut seen).spec.replica_count = 3;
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
    volume(&mut seen).spec.replica_count = 3;
    expect(&seen, VolumeHealth::Degraded, &["2 of 3 replicas are in sync; pool n3/p3 is out of sync"]);
    symptom(&mut seen, |symptoms| symptoms.resyncing = [pool].into());
    expect(&seen, VolumeHealth::Resyncing, &["VolumeResyncing"]);
    seen.live_nodes = nodes([1, 3]);
    expect(
        &seen,
        VolumeHealth::Degraded,
        &["QuorumAtRisk", "NodeDown node n2", "Degraded volume v1: 1 of 3"],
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
    volume(&mut seen).spec.replica_count = 1;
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
    volume(&mut seen).spec.write_cache = crate::volumes::WriteCache::WriteThrough;
    assert!(is_slow(&seen));
    assert!(seen.conditions().iter().any(|found| found.remedy.contains("`ashlar device replace OLD NEW`")));
    seen.state.pools.get_mut(&PoolId(id(1))).expect("pool exists").is_volatile = true;
    assert!(find(&seen, Kind::WriteThroughSlow).cause.contains("pools n1/p1 and n2/p2 have"));
    volume(&mut seen).spec.write_cache = crate::volumes::WriteCache::WriteBack;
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
        let removal = crate::Command::Node(NodeCommand::Remove { node: NodeId(id(1)) });
        let refusal =
            crate::apply::execute(&mut seen.state.clone(), &removal).expect_err("the node is needed");
        for text in [refusal.to_string(), find(seen, Kind::NodeDown).remedy] {
            assert!(text.contains(step) && text.ends_with("then run `ashlar node remove n1`"), "{text}");
        }
    };
    seen.live_nodes = nodes([2, 3]);
    assert!(find(&seen, Kind::NodeDown).remedy.ends_with("and run `ashlar cluster remove n1`"));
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
    volume(&mut seen).presence = Presence::Trashed(entry.into());
    expect_step(&seen, "`ashlar trash purge v1~00000000 --yes`");
    volume(&mut seen).presence = Presence::Purged;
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
    record.spec.replica_count = 1;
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
        volume(&mut seen).grants.add("a");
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
fn volume_is_unknown_once_the_report_of_its_live_primary_is_discarded() {
    let mut seen = healthy();
    seen.reports.forget_node(NodeId(id(1)));
    assert_eq!(VolumeHealth::from_conditions(&seen.volume_checker()(VOLUME)), VolumeHealth::Unknown);
}
