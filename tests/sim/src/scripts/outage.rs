//! Outages of all replicas, after which a node or a drive does not return (PROTOCOL R3, R31, R32).

use std::time::Duration;

use ashlar_control::health::{Condition, Kind, Object};
use ashlar_control::operator::Request;
use ashlar_control::snapshots::Access;
use ashlar_control::state::{EventKind, VolumeChange};
use ashlar_store::EXTENT_BLOCKS;
use futures_util::future::join;

use crate::harness::Harness;
use crate::history::BLOCKS;
use crate::rpc::run_in;
use crate::{full_pools, health};

/// Longer than [`Harness::ensure_unavailable`] takes, and than any delay of a takeover that need not wait.
const WAIT: Duration = Duration::from_secs(20);

/// The first block of the second segment, which these scripts leave unwritten until the outage is over.
const SECOND_SEGMENT: u64 = 2 * EXTENT_BLOCKS as u64;

/// Writes some blocks with a flush, and others without.
pub(super) async fn fill(h: &Harness) {
    let primary = h.primary().await;
    for block in 0..BLOCKS {
        h.write(primary, block).await;
        if block == 1 {
            h.ensure(h.path(primary).flush().await.is_ok(), "the flush failed").await;
        }
    }
}

/// Reads and overwrites what [`fill`] wrote.
pub(super) async fn verify(h: &Harness) {
    let primary = h.primary().await;
    for block in 0..BLOCKS {
        h.read(primary, block).await;
        h.write(primary, block).await;
    }
}

pub(super) fn has_reported_loss(h: &Harness) -> bool {
    let state = h.cluster.state();
    let mut events = state.events.values();
    events
        .any(|event| matches!(event.kind, EventKind::Volume { change: VolumeChange::PossibleWriteLoss, .. }))
}

/// Returns the leader's explanation of why the volume is unavailable.
fn explanation(h: &Harness) -> Option<Condition> {
    let mut found = health::conditions(&*h.cluster.leader()?)?.into_iter();
    found.find(|found| found.kind == Kind::VolumeUnavailable && found.object == Object::Volume(h.volume_id()))
}

async fn wait_for_explanation(h: &Harness, duration: &str, absent: usize) {
    let texts = [format!("waiting {duration}"), format!("for the replicas in n{absent}/a,")];
    h.wait("a condition that describes the wait", || {
        explanation(h).is_some_and(|found| texts.iter().all(|text| found.cause.contains(text)))
    })
    .await;
}

/// Cuts the power of all nodes, after which one of the replicas' nodes has no working drive. Returns that node.
async fn lose_power_and_drive(h: &Harness) -> usize {
    let nodes: [_; 3] = h.roles().await;
    let dead = *h.random().pick(&nodes);
    for node in nodes {
        h.cut_power(node);
    }
    h.drive(dead, 0).device.fail();
    for node in nodes {
        h.start(node);
    }
    dead
}

/// Two nodes lose power, and the one that has kept its cache stays down. Two of the three segments are unwritten.
pub(super) async fn node_stays_down(h: &Harness) {
    h.cluster.settings.replica_wait.set(Some(WAIT));
    for node in 0..3 {
        h.drive(node, 0).has_cache_id.set(true);
    }
    fill(h).await;
    let absent = h.random().index(3);
    h.kill(absent);
    for node in (0..3).filter(|node| *node != absent) {
        h.cut_power(node);
        h.start(node);
    }
    h.ensure_unavailable("replicas that lost their caches did not wait (R31)").await;
    wait_for_explanation(h, "up to", absent).await;
    verify(h).await;
    h.ensure(has_reported_loss(h), "there is no event about the unflushed writes").await;
    h.write(h.primary().await, SECOND_SEGMENT).await;
}

/// A node returns from a power cut without its drive. The volume has a snapshot and a clone.
pub(super) async fn drive_stays_dead(h: &Harness) {
    h.cluster.settings.replica_wait.set(Some(WAIT));
    h.overwrite().await;
    let clone = h.clone_snapshot(h.snapshot().await, Access::ReadWrite).await;
    fill(h).await;
    let dead = lose_power_and_drive(h).await;
    h.ensure_unavailable("replicas that lost their caches did not wait (R31)").await;
    wait_for_explanation(h, "up to", dead).await;
    verify(h).await;
    h.select(clone);
    verify(h).await;
}

/// All processes crash, but one drive provably keeps its cache. Not even unflushed writes are lost.
pub(super) async fn kept_cache_is_served_at_once(h: &Harness) {
    h.cluster.settings.replica_wait.set(None);
    let kept = h.random().index(3);
    let other = (kept + 1) % 3;
    let absent = (kept + 2) % 3;
    h.kill(kept);
    h.drive(kept, 0).has_cache_id.set(true);
    h.settle().await;
    h.sleep_ms(3_000).await;
    fill(h).await;
    h.kill(kept);
    h.cut_power(other);
    h.cut_power(absent);
    h.start(kept);
    h.start(other);
    verify(h).await;
    h.ensure(!has_reported_loss(h), "an event reports a loss that is impossible").await;
}

/// The replicas that have lost a write also have no shared space left for it, and none may be removed (SNAPSHOTS H6).
pub(super) async fn full_pools_lose_their_caches(h: &Harness) {
    h.snapshot().await;
    let nodes @ [kept, others @ ..] = h.roles::<3>().await;
    let blocks = [0, EXTENT_BLOCKS.into()];
    for block in blocks {
        h.write(kept, block).await;
    }
    h.kill(kept);
    for node in others {
        h.cut_power(node);
    }
    for node in nodes {
        h.start(node);
    }
    let read = async {
        for block in blocks {
            h.read(h.primary().await, block).await;
        }
    };
    join(full_pools::fill(&h.cluster, &h.cluster.machines(), Duration::from_secs(10)), read).await;
}

/// Drives with power-loss protection need no proof.
pub(super) async fn durable_replicas_are_served_at_once(h: &Harness) {
    h.cluster.settings.replica_wait.set(None);
    fill(h).await;
    for node in 0..3 {
        h.cut_power(node);
    }
    let absent = h.random().index(3);
    for node in (0..3).filter(|node| *node != absent) {
        h.start(node);
    }
    verify(h).await;
    h.ensure(!has_reported_loss(h), "an event reports a loss that is impossible").await;
}

/// No leader lasts as long as the wait, and takeovers keep failing meanwhile.
pub(super) async fn wait_survives_leader_changes(h: &Harness) {
    h.cluster.settings.replica_wait.set(Some(WAIT));
    fill(h).await;
    lose_power_and_drive(h).await;
    for _ in 0..12 {
        h.sleep_ms(5_000).await;
        if h.serving().is_some() {
            return verify(h).await;
        }
        if let Some(leader) = h.cluster.leader() {
            let world = leader.world.clone();
            run_in(&world, async move { leader.environment.raft.step_down(&leader.world).await }).await;
        }
    }
    h.ensure(false, "the wait does not end (R31)").await;
}

/// With an unlimited wait, the operator follows the remedy of the health condition.
pub(super) async fn operator_ends_unlimited_wait(h: &Harness) {
    h.cluster.settings.replica_wait.set(None);
    fill(h).await;
    let dead = lose_power_and_drive(h).await;
    for _ in 0..12 {
        h.ensure_unavailable("an unlimited wait has ended (R31)").await;
    }
    wait_for_explanation(h, "indefinitely", dead).await;
    let is_offered = || explanation(h).is_some_and(|found| found.remedy.contains("volume recover"));
    h.ensure(!is_offered(), "a recovery is offered although the drive may return (R38)").await;
    h.operator.declare_absent_lost(h.volume_id()).await;
    h.wait("the offer of a recovery", is_offered).await;
    let remedy = explanation(h).expect("the wait is explained").remedy;
    let from =
        (0..3).find(|node| remedy.contains(&format!("--from n{node} "))).expect("the remedy names a node");
    h.execute(Request::RecoverVolume { volume: h.volume_id(), from: h.node_id(from) }).await;
    verify(h).await;
    h.ensure((0..3).all(|node| h.is_in_sync(node) == (node != dead)), "an intact replica was given up").await;
}

/// The drive of the last in-sync replica dies on a running node, and the operator promotes a stale replica.
pub(super) async fn stale_replica_replaces_dead_drive(h: &Harness) {
    let [last, stale] = h.roles().await;
    let volume = h.volume_id();
    h.write(last, 0).await;
    h.ensure(h.path(last).flush().await.is_ok(), "the flush failed").await;
    let before = h.cluster.history(volume).clone();
    h.make_stale(stale).await;
    h.drive(last, 0).device.fail();
    h.start(stale);
    h.wait("the suspension", || h.serving().is_none()).await;
    h.ensure_unavailable("a stale replica is served without consent (R15)").await;
    let process = h.cluster.machine(last).process().expect("node is running");
    let device = h.drive(last, 0).id;
    let agent = process.agent.get().cloned().expect("node has started");
    let refusal = run_in(&process.world, async move {
        agent.remove_device(device).await.map_err(|error| error.to_string())
    })
    .await;
    h.cluster.simulation.note(format!("script: removal of the drive: {refusal:?}"));
    let advises_deletion =
        refusal.and_then(Result::err).is_some_and(|text| text.contains("delete the volume"));
    h.ensure(!advises_deletion, "the operator is told to delete a recoverable volume").await;
    *h.cluster.history(volume) = before;
    let refused = Request::RecoverVolume { volume, from: h.node_id(last) };
    h.ensure(!h.operator.execute(&refused).await, "a dead drive became authoritative (R32)").await;
    h.execute(Request::RecoverVolume { volume, from: h.node_id(stale) }).await;
    h.read(h.primary().await, 0).await;
}
