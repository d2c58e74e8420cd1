//! Long outages and the conditions that they raise (CONTROL C16).

use ashlar_control::Command;
use ashlar_control::health::{Kind, Object};
use ashlar_io::World;

use crate::harness::Harness;
use crate::health::{conditions, false_alarm};

/// Long enough for the health monitor to judge an outage.
const OUTAGE_MS: u64 = 14_000;

/// Starts a write, lets the outage last, and checks that `observer` blames `culprit` in a condition of this kind.
async fn expect(h: &Harness, observer: usize, kind: Kind, culprit: Object) {
    if let Some(primary) = h.serving() {
        let path = h.path(primary);
        let value = h.value();
        h.cluster.world.spawn(async move { drop(path.write(0..1, value).await) });
    }
    h.sleep_ms(OUTAGE_MS).await;
    let found =
        h.cluster.machine(observer).process().and_then(|process| conditions(&process)).unwrap_or_default();
    let is_named = found.iter().any(|found| found.kind == kind && found.caused_by.contains(&culprit));
    h.ensure(is_named, &format!("no {kind:?} names {culprit:?}: {found:?}")).await;
}

pub(super) async fn load_raises_no_condition(h: &Harness) {
    h.wait("the first reports", || false_alarm(&h.cluster).is_none()).await;
    for _ in 0..100 {
        h.sleep_ms(100).await;
        let alarm = false_alarm(&h.cluster);
        h.ensure(alarm.is_none(), &alarm.unwrap_or_default()).await;
    }
}

pub(super) async fn blocked_eviction_is_explained(h: &Harness) {
    let [_, replica, observer] = h.roles().await;
    h.delay(|command| matches!(command, Command::ChangeInSyncSets { .. }));
    h.drive(replica, 0).device.hang();
    expect(h, observer, Kind::VolumeStalled, Object::Device(h.drive(replica, 0).id)).await;
}

pub(super) async fn lost_last_drive_is_explained(h: &Harness) {
    let [primary, observer] = h.roles().await;
    h.drive(primary, 0).device.fail();
    expect(h, observer, Kind::VolumeUnavailable, Object::Device(h.drive(primary, 0).id)).await;
    let count = |text| {
        h.cluster.state().events.values().filter(|event| event.kind.to_string().starts_with(text)).count()
    };
    h.ensure(count("VolumeUnavailable raised") == 1, "the outage is not recorded exactly once").await;
    h.heal();
    h.wait("the event that clears the condition", || count("VolumeUnavailable cleared") == 1).await;
}

/// The Raft member keeps running, and the last report describes a healthy volume.
pub(super) async fn stuck_agent_is_explained(h: &Harness) {
    let [primary, observer] = h.roles().await;
    h.wait("the first reports", || false_alarm(&h.cluster).is_none()).await;
    let process = h.cluster.machine(primary).process().expect("the primary is running");
    process.agent.get().expect("the primary has an agent").engine().stop();
    drop(process);
    h.drive(primary, 0).device.hang();
    // Some reads succeed until the eviction has failed on every core.
    h.sleep_ms(OUTAGE_MS).await;
    expect(h, observer, Kind::VolumeStatusUnknown, Object::Node(h.node_id(primary))).await;
    h.kill(primary);
}

pub(super) async fn lost_quorum_is_explained(h: &Harness) {
    let [primary, replica, other] = h.roles().await;
    h.kill(replica);
    h.kill(other);
    expect(h, primary, Kind::VolumeStalled, Object::Node(h.node_id(replica))).await;
    h.kill(primary);
    h.start(other);
    expect(h, other, Kind::VolumeUnavailable, Object::Node(h.node_id(replica))).await;
}
