//! Each fault is one incident that names its cause, from its start to the end of the recovery (CONTROL C88).

use ashlar_control::health::{IncidentNotice, IncidentPhase, Kind};
use ashlar_control::state::EventKind;

use crate::gray_faults::GrayFault;
use crate::harness::Harness;
use crate::health::{false_alarm, observe};

/// Returns the incident events since the one with the ID `after`.
fn notices(h: &Harness, after: u64) -> Vec<IncidentNotice> {
    let mut notices = Vec::new();
    for event in h.cluster.state().events.values() {
        if let EventKind::Incident(notice) = &event.kind
            && notice.id.0 > after
        {
            notices.push(IncidentNotice::clone(notice));
        }
    }
    notices
}

/// Waits until the cluster is healthy, and returns the last ID of an incident.
pub(super) async fn calm(h: &Harness) -> u64 {
    h.wait("the first reports", || false_alarm(&h.cluster).is_none()).await;
    // The nodes remember their start for a while.
    h.sleep_ms(20_000).await;
    h.cluster.state().past_incidents.last_id.0
}

/// Checks that one incident has begun since [`calm`] returned `after`, and that it stays the only one on `observer`.
pub(super) async fn ensure_one_incident(h: &Harness, after: u64, observer: usize, cause: Kind) {
    let is_named = || notices(h, after).iter().any(|notice| notice.kind == cause.name());
    h.wait(&format!("an incident for {cause:?}"), is_named).await;
    for _ in 0..20 {
        let process = h.cluster.machine(observer).process().expect("the observer is running");
        let observation = observe(&process).expect("the observer has a member");
        drop(process);
        let mut shown = observation.incidents(&observation.conditions());
        shown.retain(|incident| incident.id.is_none_or(|id| id.0 > after));
        let is_expected = matches!(&shown[..], [only] if only.cause.kind == cause);
        h.ensure(is_expected, &format!("{cause:?} is not the only incident (C88): {shown:#?}")).await;
        h.sleep_ms(1_000).await;
    }
}

/// Checks that the incident ends, and that the event log has no other.
pub(super) async fn ensure_incident_ends(h: &Harness, after: u64) {
    let has_ended = || notices(h, after).iter().any(|notice| notice.phase == IncidentPhase::Ended);
    h.wait("the end of the incident", has_ended).await;
    let all = notices(h, after);
    let is_one = all.iter().all(|notice| notice.id.0 == after + 1);
    h.ensure(is_one, &format!("one fault caused several incidents (C88): {all:#?}")).await;
}

/// The node's replica is rebuilt on the third node meanwhile.
pub(super) async fn dead_node_is_one_incident(h: &Harness) {
    let after = calm(h).await;
    let [primary, observer, _] = h.roles().await;
    h.kill(primary);
    ensure_one_incident(h, after, observer, Kind::NodeDown).await;
    h.settle().await;
    ensure_incident_ends(h, after).await;
}

pub(super) async fn dead_drive_is_one_incident(h: &Harness) {
    let after = calm(h).await;
    let [_, replica, observer] = h.roles().await;
    h.drive(replica, 0).device.fail();
    ensure_one_incident(h, after, observer, Kind::DeviceMissing).await;
    h.settle().await;
    ensure_incident_ends(h, after).await;
}

pub(super) async fn slow_drive_is_one_incident(h: &Harness) {
    let after = calm(h).await;
    let [_, replica, observer] = h.roles().await;
    let end = GrayFault::SlowWrites.start(&h.cluster, h.cluster.machine(replica));
    ensure_one_incident(h, after, observer, Kind::DeviceSlow).await;
    end();
    ensure_incident_ends(h, after).await;
}

/// The link between the two followers is cut.
pub(super) async fn lost_link_is_one_incident(h: &Harness) {
    let after = calm(h).await;
    let leader = h.cluster.leader().expect("the cluster has converged").environment.machine;
    let [a, b] = [1, 2].map(|offset| (leader + offset) % 3);
    h.cluster.network.partition(a, b);
    h.cluster.network.partition(b, a);
    ensure_one_incident(h, after, leader, Kind::NetworkPathDown).await;
    h.settle().await;
    ensure_incident_ends(h, after).await;
}

/// The quorum is lost for 40 s, first with a survivor and then without one.
pub(super) async fn outages_are_recorded_afterward(h: &Harness) {
    for (nodes, summary) in [(0..2, "the control plane had no quorum"), (0..3, "all nodes were down")] {
        let after = calm(h).await;
        for node in nodes {
            h.kill(node);
        }
        h.sleep_ms(40_000).await;
        h.settle().await;
        h.sleep_ms(20_000).await;
        let mut outages = notices(h, after);
        outages.retain(|notice| notice.kind == Kind::NoLeader.name());
        let is_recorded = matches!(&outages[..], [only] if only.summary == summary && only.id.0 == after + 1);
        h.ensure(is_recorded, &format!("the outage is not recorded once (C88): {outages:#?}")).await;
    }
}
