//! Replicas are given up at bad moments (PROTOCOL R32, R41).

use std::ops::Range;

use ashlar_control::failover::PathPolicy;
use ashlar_control::health::Object;
use ashlar_control::operator::Request;
use ashlar_control::volumes::VolumePatch;
use ashlar_sim::value::Value;
use ashlar_store::EXTENT_BLOCKS;

use super::resync::is_addition;
use crate::drive::Drive;
use crate::harness::Harness;
use crate::health;

/// One block in each of two shards.
const BLOCKS: [u64; 2] = [1, EXTENT_BLOCKS as u64];

async fn set_replica_count(h: &Harness, count: u32) {
    let mut patch = VolumePatch::default();
    patch.spec.replica_count = Some(count);
    let request = Request::UpdateVolume { volume: h.volume_id(), patch };
    h.retry("set the replica count", async || h.operator.execute(&request).await.then_some(())).await;
}

async fn drain(h: &Harness, node: usize) {
    h.execute(Request::DrainNode { node: h.node_id(node), paths: PathPolicy::Preserve }).await;
}

fn has_replicas(h: &Harness, count: usize) -> bool {
    h.volume().segments.iter().all(|segment| segment.replicas.len() == count)
}

/// Writes [`BLOCKS`], and waits until they are at rest on all replicas.
async fn fill(h: &Harness) -> [Value; 2] {
    let values = [h.write_block(BLOCKS[0]).await, h.write_block(BLOCKS[1]).await];
    h.settle().await;
    values
}

fn corrupt(drive: &Drive, block: u64, value: Value) {
    drive.device.corrupt(drive.locate(block, value));
}

async fn read_all(h: &Harness) {
    // Until the primary has dropped a removed replica, that could still repair a read.
    h.settle().await;
    for block in BLOCKS {
        h.read(h.primary().await, block).await;
    }
}

/// Returns the causes and remedies of the volume's conditions.
fn advice(h: &Harness) -> String {
    let conditions = h.cluster.leader().and_then(|leader| health::conditions(&leader)).unwrap_or_default();
    let own = conditions.into_iter().filter(|condition| condition.object == Object::Volume(h.volume_id()));
    own.map(|condition| format!("{}; {}\n", condition.cause, condition.remedy)).collect()
}

/// Checks for some seconds that the first segment keeps a number of replicas.
async fn ensure_kept(h: &Harness, counts: Range<usize>) {
    for _ in 0..100 {
        let count = h.volume().segments[0].replicas.len();
        h.ensure(counts.contains(&count), "the only good copy of a block was removed (R41)").await;
        h.sleep_ms(100).await;
    }
}

/// The replica count drops to one just after a node has died. Most segments are unwritten.
pub(super) async fn fewer_replicas_after_a_death(h: &Harness) {
    fill(h).await;
    let nodes: [usize; 3] = h.roles().await;
    let victim = *h.random().pick(&nodes);
    // The cluster learns of it only from the silence.
    h.isolate(victim);
    h.cut_power(victim);
    set_replica_count(h, 1).await;
    h.wait("the removals", || has_replicas(h, 1)).await;
    read_all(h).await;
}

/// Each replica has damage that no read has found, so either needs the other.
pub(super) async fn fewer_replicas_repair_the_survivor(h: &Harness) {
    let values = fill(h).await;
    let nodes: [usize; 2] = h.roles().await;
    for index in 0..2 {
        corrupt(&h.drive(nodes[index], 0), BLOCKS[index], values[index]);
    }
    set_replica_count(h, 1).await;
    h.wait("the removal", || has_replicas(h, 1)).await;
    read_all(h).await;
}

/// The new copy of a drained replica is damaged before the old one goes.
pub(super) async fn drain_repairs_the_new_replica(h: &Harness) {
    let values = fill(h).await;
    let [old, _] = h.roles().await;
    h.delay(is_addition);
    drain(h, old).await;
    h.wait_for_delayed().await;
    let new = h.drive(1 - old, 0);
    corrupt(&new, BLOCKS[0], values[0]);
    h.heal();
    h.wait("the drain", || has_replicas(h, 1) && !h.is_in_sync(old)).await;
    read_all(h).await;
}

/// The source of a rebuild has damage that no read has found. The absent replica returns after the rebuild.
pub(super) async fn rebuild_keeps_the_only_good_copy(h: &Harness) {
    let values = fill(h).await;
    let [source, absent, spare] = h.roles().await;
    corrupt(&h.drive(source, 0), BLOCKS[1], values[1]);
    h.make_stale(absent).await;
    h.wait("the rebuild", || h.is_in_sync(spare)).await;
    // The next primary may know nothing of the loss.
    if h.random().coin() {
        h.kill(source);
        h.start(source);
    }
    ensure_kept(h, 3..4).await;
    drain(h, absent).await;
    h.wait("the reason for the stalled drain", || advice(h).contains("may have the only copy")).await;
    h.start(absent);
    h.wait("the drain", || has_replicas(h, 2)).await;
    read_all(h).await;
}

/// The same for a missing drive, whose data would be rebuilt on the other drive of its pool.
pub(super) async fn missing_drive_keeps_the_only_good_copy(h: &Harness) {
    let values = fill(h).await;
    let [source, other] = h.roles().await;
    let holder = |node| {
        let drives = [h.drive(node, 0), h.drive(node, 1)];
        drives
            .into_iter()
            .find(|drive| drive.find(BLOCKS[1], values[1]).is_some())
            .expect("a drive has the block")
    };
    corrupt(&holder(source), BLOCKS[1], values[1]);
    let missing = holder(other);
    missing.device.fail();
    h.wait("the report of the loss", || !h.volume().integrity.lost.is_empty()).await;
    ensure_kept(h, 2..4).await;
    read_all(h).await;
}

/// Two replicas fall out of sync one after the other, and the last one is lost. The newer of the two is kept, whichever
/// node the operator names.
pub(super) async fn recovery_keeps_the_newer_replica(h: &Harness) {
    let [last, first, second] = h.roles().await;
    let [older, newer] = if h.random().coin() { [first, second] } else { [second, first] };
    let volume = h.volume_id();
    h.make_stale(older).await;
    h.write(last, 1).await;
    h.kill(newer);
    h.wait("the replica's removal", || !h.is_in_sync(newer)).await;
    h.kill(last);
    h.start(older);
    h.ensure_unavailable("a stale replica is served without consent (R15)").await;
    h.operator.declare_absent_lost(volume).await;
    let request = Request::RecoverVolume { volume, from: h.node_id(older) };
    h.ensure(!h.operator.execute(&request).await, "a newer replica that may return was given up (R32)").await;
    h.start(newer);
    h.wait("the offer", || advice(h).contains(&format!("--from n{newer} "))).await;
    h.execute(request).await;
    h.read(h.primary().await, 1).await;
}
