//! Long outages and the conditions that they raise (CONTROL C16).

use ashlar_control::Command;
use ashlar_control::health::{Kind, Object};
use ashlar_control::replicas::ReplicaCommand;
use ashlar_io::{BLOCK_BYTES, World};
use ashlar_sim::network::{Bandwidth, Subnet};
use futures_util::future::{join, join_all};

use crate::harness::Harness;
use crate::health::{conditions, false_alarm};
use crate::history::BLOCKS;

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
    h.delay(|command| matches!(command, Command::Replica(ReplicaCommand::ChangeInSyncSets { .. })));
    h.drive(replica, 0).device.hang();
    expect(h, observer, Kind::VolumeStalled, Object::Device(h.drive(replica, 0).id)).await;
}

/// Requests that wait for a full link for 12 s raise a warning, and cost no redundancy (PROTOCOL R35).
pub(super) async fn full_link_is_explained(h: &Harness) {
    const WRITES: u64 = 64;
    let [primary, replica, observer] = h.roles().await;
    let epoch = h.volume().segments[0].membership_epoch;
    let bytes_per_second = WRITES * BLOCKS * BLOCK_BYTES as u64 / 12;
    let bandwidth = Bandwidth { bytes_per_second, queue_bytes: 3_000, send_queue_bytes: 64 << 10 };
    // A single slow link would be a fault of its node (CONTROL C19).
    let set_all = |bandwidth| {
        for machine in h.cluster.machines() {
            h.cluster.network.set_bandwidth(machine.index, Subnet::First, bandwidth);
        }
    };
    set_all(Some(bandwidth));
    let path = h.path(primary);
    let writes = join_all((0..WRITES).map(|_| path.write(0..BLOCKS, h.value())));
    let pool = h.cluster.state().devices[&h.drive(replica, 0).id].pool;
    let warning = expect(h, observer, Kind::VolumeCongested, Object::Pool(pool));
    let (results, ()) = join(writes, warning).await;
    set_all(None);
    h.ensure(results.iter().all(Result::is_ok), "a write failed").await;
    h.ensure(h.volume().segments[0].membership_epoch == epoch, "a replica was evicted").await;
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
