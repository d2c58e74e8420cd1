//! Tests of incidents, outages and the confirmation of new conditions.

use std::time::Duration;

use super::*;
use crate::report::{DeviceReport, LeaderGap};
use crate::state::NodeChange;

const SECOND: NodeId = NodeId(uuid::Uuid::from_u128(2));
const MINUTE_MS: u64 = 60_000;

fn incidents(seen: &Observation) -> Vec<Incident> {
    seen.incidents(&seen.conditions())
}

#[track_caller]
fn only_incident(seen: &Observation) -> Incident {
    let mut found = incidents(seen);
    assert_eq!(found.len(), 1, "{found:#?}");
    found.remove(0)
}

/// Records the current incidents, as the leader would.
fn record(seen: &mut Observation) {
    for incident in incidents(seen) {
        let notice =
            incident.notice(seen.state.past_incidents.last_id.next(), IncidentPhase::Began, seen.now_ms);
        let object = incident.cause.object;
        let record = IncidentRecord { notice, subject: object.describe(&seen.state), object };
        let changes = HealthChanges { incidents: vec![(incident.key, record)], ..HealthChanges::default() };
        apply_ok(&mut seen.state, Command::RecordHealth(changes));
    }
}

fn evict_second_replica(seen: &mut Observation) {
    let segment = volume(seen).segments.get_mut(0).expect("segment exists");
    let replica = segment.replicas.values_mut().find(|replica| replica.pool == PoolId(id(2)));
    replica.expect("replica exists").in_sync = None;
}

fn with_dead_node() -> Observation {
    let mut seen = healthy();
    seen.live_nodes.remove(&SECOND);
    evict_second_replica(&mut seen);
    let key = FailureKey { volume: Some(VOLUME), node: None, task: "rebuild".to_owned() };
    seen.state.failures.insert(key, "cannot place a replica".to_owned());
    seen
}

fn lose_device(seen: &mut Observation, number: u128) {
    let device = Device {
        pool: PoolId(id(number)),
        path: "/dev/sda".to_owned(),
        is_missing: true,
        is_read_only: false,
        is_lost: false,
        is_slow: false,
        is_volatile: false,
        capacity_bytes: 0,
        draining: None,
    };
    seen.state.devices.insert(DeviceId(id(number)), device);
    let failed = DeviceReport { failure: Some("gone".to_owned()), ..DeviceReport::default() };
    report(seen, number, |report| _ = report.summary.devices.insert(DeviceId(id(number)), failed));
}

#[test]
fn dead_node_is_one_incident_that_leads_with_the_cause() {
    let incident = only_incident(&with_dead_node());
    assert_eq!(incident.conditions.len(), 4);
    assert_eq!(incident.summary, "node n2 is down");
    assert!(
        incident.impact.starts_with("the control plane cannot lose another voter; volume v1 is"),
        "{incident:#?}"
    );
    assert!(incident.remedy.starts_with("start ashlard"));
    assert!(!incident.is_planned);
}

#[test]
fn independent_faults_are_separate_incidents() {
    let mut seen = with_dead_node();
    lose_device(&mut seen, 3);
    report(&mut seen, 1, |report| report.summary.clock_offset_ms = 5_000);
    let kinds = Vec::from_iter(incidents(&seen).iter().map(|incident| incident.cause.kind));
    assert_eq!(kinds, [Kind::NodeDown, Kind::DeviceMissing, Kind::ClockSkew]);
}

#[test]
fn cut_link_is_one_incident_although_both_ends_report_it() {
    let mut seen = healthy();
    report(&mut seen, 2, |report| report.summary.silent_peers = nodes([3]));
    report(&mut seen, 3, |report| report.summary.silent_peers = nodes([2]));
    assert_eq!(only_incident(&seen).key, IncidentKey::Network);
}

#[test]
fn incident_keeps_its_number_when_its_cause_is_found_later() {
    let mut seen = healthy();
    evict_second_replica(&mut seen);
    record(&mut seen);
    report(&mut seen, 1, |report| report.summary.silent_peers = nodes([2]));
    report(&mut seen, 2, |report| report.summary.silent_peers = nodes([1]));
    let incident = only_incident(&seen);
    assert_eq!((&incident.key, incident.id), (&IncidentKey::Network, Some(IncidentId(1))));
    let notice = incident.notice(IncidentId(1), IncidentPhase::Worsened, seen.now_ms);
    let record = IncidentRecord { notice, subject: String::new(), object: incident.cause.object };
    let changes = HealthChanges { incidents: vec![(incident.key, record)], ..HealthChanges::default() };
    apply_ok(&mut seen.state, Command::RecordHealth(changes));
    assert_eq!(Vec::from_iter(seen.state.incidents.keys()), [&IncidentKey::Network]);
}

#[test]
fn incident_lasts_until_the_volumes_have_recovered() {
    let mut seen = with_dead_node();
    record(&mut seen);
    seen.live_nodes.insert(SECOND);
    symptom(&mut seen, |symptoms| _ = symptoms.resyncing.insert(PoolId(id(2))));
    let incident = only_incident(&seen);
    assert_eq!(incident.id, Some(IncidentId(1)));
    assert!(
        incident.summary.contains("recovering") && incident.summary.ends_with("node n2"),
        "{incident:#?}"
    );
    assert_eq!(incident.activity, "is restoring redundancy now");
}

#[test]
fn rebuild_on_another_node_belongs_to_the_dead_device() {
    let mut seen = healthy();
    lose_device(&mut seen, 3);
    evict_second_replica(&mut seen);
    symptom(&mut seen, |symptoms| _ = symptoms.resyncing.insert(PoolId(id(2))));
    assert_eq!(only_incident(&seen).impact, "volume v1 is resyncing");
}

#[test]
fn shutdown_is_planned_for_the_time_of_a_reboot_and_maintenance_until_it_ends() {
    let mut seen = with_dead_node();
    seen.state.nodes.get_mut(&SECOND).expect("node exists").is_stopping = true;
    record(&mut seen);
    assert!(only_incident(&seen).is_planned);
    seen.now_ms += 20 * MINUTE_MS;
    assert!(
        only_incident(&seen).has_worse_cause_than(&seen.state.incidents[&IncidentKey::Node(SECOND)].notice)
    );
    seen.state.nodes.get_mut(&SECOND).expect("node exists").maintenance = Some("kernel".to_owned());
    let incident = only_incident(&seen);
    assert!(incident.is_planned && incident.cause.cause.contains("maintenance (kernel)"), "{incident:#?}");
    assert!(
        incident.remedy.contains("end-maintenance") && !incident.remedy.contains("remove"),
        "{incident:#?}"
    );
}

#[test]
fn crash_loop_is_announced_once_although_it_began_as_an_outage() {
    let mut seen = with_dead_node();
    record(&mut seen);
    let down = only_incident(&seen);
    let recorded = seen.state.incidents[&IncidentKey::Node(SECOND)].notice.clone();
    seen.live_nodes.insert(SECOND);
    seen.state.nodes.get_mut(&SECOND).expect("node exists").stability.faults = crate::fixture::FLAPPING;
    let unstable = only_incident(&seen);
    assert!(unstable.cause.kind == Kind::NodeUnstable && unstable.has_worse_cause_than(&recorded));
    assert!(!down.has_worse_cause_than(&unstable.notice(recorded.id, IncidentPhase::Worsened, seen.now_ms)));
}

#[test]
fn crash_of_a_cordoned_node_is_not_planned() {
    let mut seen = with_dead_node();
    seen.state.nodes.get_mut(&SECOND).expect("node exists").scheduling = SchedulingState::Cordoned;
    assert!(!only_incident(&seen).is_planned);
}

/// Sets the gap that each node reports.
fn report_gaps(seen: &mut Observation, gaps: [(u64, bool); 3]) {
    for (node, (seconds, is_since_start)) in (1..).zip(gaps) {
        report(seen, node, |report| report.summary.leader_gap = LeaderGap { seconds, is_since_start });
    }
}

#[test]
fn lost_quorum_is_one_incident_and_is_recorded_once_under_the_same_id() {
    let mut seen = Observation { now_ms: 10 * MINUTE_MS, ..healthy() };
    report_gaps(&mut seen, [(2, true), (2, true), (40, false)]);
    let during = Observation { has_leader: false, live_nodes: nodes([3]), ..seen.clone() };
    assert_eq!(
        only_incident(&during).summary,
        "the control plane has no quorum, because nodes n1, n2 are unreachable"
    );
    let record = seen.unrecorded_outage(Duration::from_secs(4)).expect("there was an outage");
    assert_eq!(record.notice.id, during.outage().expect("there is no leader").id);
    assert!(record.notice.to_string().contains("ended after 40 s: the control plane had no quorum"));
    seen.state.now_ms = seen.now_ms;
    let changes =
        HealthChanges { incidents: vec![(IncidentKey::Quorum, record)], ..HealthChanges::default() };
    record_health(&mut seen.state, &changes);
    assert!(seen.state.incidents.is_empty());
    assert_eq!(seen.unrecorded_outage(Duration::from_secs(6)), None);
}

#[test]
fn election_and_return_of_an_isolated_node_are_no_outage() {
    let mut seen = Observation { now_ms: 10 * MINUTE_MS, ..healthy() };
    report_gaps(&mut seen, [(2, false), (1, true), (300, false)]);
    assert_eq!(seen.unrecorded_outage(Duration::from_secs(4)), None);
}

#[test]
fn restart_of_all_nodes_is_an_outage_but_the_creation_of_the_cluster_is_not() {
    let mut seen = Observation { now_ms: 10 * MINUTE_MS, ..healthy() };
    report_gaps(&mut seen, [(1, true); 3]);
    assert_eq!(seen.unrecorded_outage(Duration::from_secs(4)), None);
    seen.state.record_node_event(NodeId(id(3)), NodeChange::Started);
    let record = seen.unrecorded_outage(Duration::from_secs(4)).expect("there was an outage");
    assert_eq!(record.notice.summary, "all nodes were down");
}

/// Passes observations to one confirmation. For each, returns whether it was final, and the conditions that remained.
fn confirm<const N: usize>(observations: [&Observation; N]) -> [(bool, usize); N] {
    let mut confirmation = Confirmation::default();
    observations.map(|seen| {
        let mut conditions = seen.conditions();
        (confirmation.check(seen, &mut conditions), conditions.len())
    })
}

#[test]
fn condition_is_omitted_only_if_its_object_was_healthy_during_the_wait() {
    let mut opening = healthy();
    volume(&mut opening).primary = None;
    let mut skewed = healthy();
    report(&mut skewed, 1, |report| report.summary.clock_offset_ms = 5_000);
    let mut degraded = healthy();
    evict_second_replica(&mut degraded);
    assert_eq!(confirm([&opening, &healthy()]), [(false, 1), (true, 0)]);
    assert_eq!(confirm([&opening, &skewed]), [(false, 1), (true, 0)]);
    assert_eq!(confirm([&opening, &degraded]), [(false, 1), (false, 1)]);
    let key = opening.conditions()[0].key();
    opening.state.conditions.insert(key, 0);
    assert_eq!(confirm([&opening]), [(true, 1)]);
}
