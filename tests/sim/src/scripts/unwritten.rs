//! Segments that open on their first write, and the cost of those that have not changed (PROTOCOL R21, R39).

use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::nodes::{NodeCommand, Pool};
use ashlar_control::operator::Request;
use ashlar_control::replicas::ReplicaCommand;
use ashlar_control::volumes::{SpecPatch, VolumePatch};
use ashlar_io::BLOCK_BYTES;
use ashlar_sim::fault_matrix::Zone;
use ashlar_sim::value::Value;
use ashlar_store::EXTENT_BLOCKS;

use crate::faults::change_addresses;
use crate::harness::Harness;
use crate::rpc::timeout;

const STALL_TIME: Duration = Duration::from_secs(3);

/// Half the time that 200 segments would take under the limits for written ones.
const REBUILD_TIME_MAX: Duration = Duration::from_secs(15);

/// The capacity that pools appear to have, so that a volume can be much larger than the drives.
const LARGE_CAPACITY_BYTES: u64 = 1 << 40;

fn first_block(h: &Harness, segment: u64) -> u64 {
    segment * h.volume().segment_bytes / BLOCK_BYTES as u64
}

fn members(h: &Harness, segment: usize) -> usize {
    h.volume().segments[segment].in_sync().count()
}

/// Returns the numbers of replication messages, journal writes and committed commands so far.
fn counts(h: &Harness) -> [u64; 3] {
    let writes =
        |node| h.drive(node, 0).device.counts().get(&Zone::Journal).map_or(0, |counts| counts.writes);
    [h.cluster.network.sent_messages(), (0..3).map(writes).sum(), h.cluster.state().revision.0]
}

async fn cost(h: &Harness, action: impl Future<Output = ()>) -> [u64; 3] {
    let before = counts(h);
    action.await;
    let after = counts(h);
    std::array::from_fn(|index| after[index] - before[index])
}

/// Fails over, uses the last segment without writing data, and resyncs the old primary.
async fn fail_over_and_resync(h: &Harness) {
    let old = h.primary().await;
    let last = h.volume().segments.len() - 1;
    h.kill(old);
    let new = h.wait_for_failover(old).await;
    let block = first_block(h, last as u64);
    h.read(new, block).await;
    h.ensure(h.path(new).write(block..block + 1, Value::Zero).await.is_ok(), "a deallocation failed").await;
    h.start(old);
    h.wait("the resync", || h.volume().segments.iter().all(|segment| segment.in_sync().count() == 3)).await;
}

async fn enlarge_pools(h: &Harness) {
    h.delay(|command| {
        matches!(command, Command::Node(NodeCommand::SetPool { capacity_bytes: ..LARGE_CAPACITY_BYTES, .. }))
    });
    for (&pool, record) in &h.cluster.state().pools {
        let Pool { node, name, class, is_volatile, .. } = record.clone();
        let capacity_bytes = LARGE_CAPACITY_BYTES;
        h.operator
            .propose(Command::Node(NodeCommand::SetPool {
                pool,
                node,
                name,
                class,
                capacity_bytes,
                is_volatile,
            }))
            .await;
    }
}

/// Opening, failover, resync and deletion cost no more with 200 segments than failover and resync do with 3.
pub(super) async fn cost_is_independent_of_size(h: &Harness) {
    let volume = h.volume_id();
    h.write(h.primary().await, first_block(h, 1)).await;
    let small = cost(h, fail_over_and_resync(h)).await;
    let check = async |what: &str, large: [u64; 3]| {
        let text =
            format!("{what} took {large:?} messages, journal writes and commands; the baseline is {small:?}");
        h.cluster.simulation.note(&text);
        // The margin covers lease renewals and elections, which depend on the timing.
        h.ensure(large.iter().zip(small).all(|(large, small)| *large <= 3 * small), &text).await;
    };
    enlarge_pools(h).await;
    let opening = cost(h, async {
        let epoch = h.volume().primary_epoch;
        let patch = VolumePatch { bytes: Some(200 * h.volume().segment_bytes), ..VolumePatch::default() };
        h.execute(Request::UpdateVolume { volume, patch }).await;
        h.wait("the reopening", || h.volume().primary_epoch > epoch && h.serving().is_some()).await;
    })
    .await;
    check("opening", opening).await;
    check("failover", cost(h, fail_over_and_resync(h)).await).await;
    h.read(h.primary().await, first_block(h, 1)).await;
    let rebuild = async {
        for replica_count in [2, 3] {
            h.operator
                .propose(Command::update_volume(
                    volume,
                    SpecPatch { replica_count: Some(replica_count), ..SpecPatch::default() },
                ))
                .await;
            let is_done = || {
                h.volume().segments.iter().all(|segment| segment.in_sync().count() == replica_count as usize)
            };
            h.wait("the new replica count", is_done).await;
        }
    };
    let revision = h.cluster.state().revision.0;
    let is_rebuilt = timeout(&h.cluster.world, REBUILD_TIME_MAX, rebuild).await.is_some();
    h.ensure(is_rebuilt, "unwritten segments were rebuilt no faster than written ones").await;
    let commands = h.cluster.state().revision.0 - revision;
    h.ensure(commands < 50, &format!("rebuilding unwritten segments took {commands} commands (R39)")).await;
    let deletion = cost(h, async {
        h.cluster.history(volume).may_be_deleted = true;
        h.execute(Request::DeleteVolume { volume }).await;
        h.wait("the deletion", || h.cluster.state().tombstones.is_empty()).await;
    })
    .await;
    check("deletion", deletion).await;
}

/// Kills a node, writes one block without it, and resyncs it.
async fn miss_one_write(h: &Harness, node: usize) {
    let all_have = |count| h.volume().segments.iter().all(|segment| segment.in_sync().count() == count);
    // Covers the commit watermarks.
    h.sleep_ms(3_000).await;
    h.kill(node);
    h.wait("the removal of all replicas", || all_have(2)).await;
    h.write(h.primary().await, 0).await;
    h.start(node);
    h.wait("the resync", || all_have(3)).await;
}

/// Segments that have shards, but do not change, add neither commands nor journal writes to the failure and the return
/// of a primary or a secondary.
pub(super) async fn unchanged_segments_cost_no_writes(h: &Harness) {
    const SEGMENTS: u64 = 40;
    let fail_both_roles = async || {
        for role in 0..2 {
            miss_one_write(h, h.roles::<2>().await[role]).await;
        }
    };
    let [_, small_writes, small_commands] = cost(h, fail_both_roles()).await;
    enlarge_pools(h).await;
    let epoch = h.volume().primary_epoch;
    let patch = VolumePatch { bytes: Some(SEGMENTS * h.volume().segment_bytes), ..VolumePatch::default() };
    h.execute(Request::UpdateVolume { volume: h.volume_id(), patch }).await;
    h.wait("the reopening", || h.volume().primary_epoch > epoch && h.serving().is_some()).await;
    for segment in 1..SEGMENTS {
        // The drives are too small to keep an extent of each segment.
        let block = first_block(h, segment);
        let path = h.path(h.primary().await);
        h.ensure(path.write(block..block + 1, h.value()).await.is_ok(), "a write failed").await;
        let extent = block..block + u64::from(EXTENT_BLOCKS);
        h.ensure(path.write(extent, Value::Zero).await.is_ok(), "a deallocation failed").await;
    }
    let [_, writes, commands] = cost(h, fail_both_roles()).await;
    let text = format!(
        "{SEGMENTS} segments took {writes} journal writes and {commands} commands; the baseline is {small_writes} and \
         {small_commands} (R39)"
    );
    h.cluster.simulation.note(&text);
    h.ensure(writes <= 2 * small_writes && commands <= 2 * small_commands, &text).await;
    h.delete_volume().await;
}

/// The first write to a segment needs no command.
pub(super) async fn first_write_without_quorum(h: &Harness) {
    let primary = h.primary().await;
    h.delay(|_| true);
    h.write(primary, first_block(h, 2)).await;
    h.kill(primary);
    h.settle().await;
    h.read(h.primary().await, first_block(h, 2)).await;
}

/// A replica becomes unreachable just before the first write, and is resynced later.
pub(super) async fn first_write_with_unreachable_replica(h: &Harness) {
    let [primary, node] = h.roles().await;
    h.isolate(node);
    h.write(primary, first_block(h, 1)).await;
}

/// The old primary writes to a segment after the new one has first listed it as unwritten.
pub(super) async fn first_write_races_takeover(h: &Harness) {
    let [old, new] = h.roles().await;
    let path = h.path(old);
    let block = first_block(h, 1);
    h.cluster.is_listing_delayed.set(true);
    // The old primary does not learn of the switchover.
    h.cluster.frozen_machine.set(Some(old));
    let write = async {
        h.wait("the promotion", || h.assigned() == Some(new)).await;
        h.sleep_ms(200).await;
        _ = path.write(block..block + 1, h.value()).await;
        h.cluster.is_listing_delayed.take();
        h.cluster.frozen_machine.take();
    };
    futures_util::future::join(h.switch_over(new), write).await;
    h.read(new, block).await;
}

/// The addition of an empty replica commits late, after a host has sent the first write.
pub(super) async fn first_write_races_addition(h: &Harness) {
    let [_, node] = h.roles().await;
    h.kill(node);
    h.wait("the replica's removal", || members(h, 0) == 2 && members(h, 1) == 2).await;
    h.delay(|command| {
        matches!(
            command,
            Command::Replica(ReplicaCommand::ReplaceUnwrittenSets { .. })
                | Command::Replica(ReplicaCommand::ChangeInSyncSets { .. })
        )
    });
    h.start(node);
    let addition = || {
        let delayed = h.cluster.delayed.borrow();
        delayed
            .iter()
            .find(|command| matches!(command, Command::Replica(ReplicaCommand::ReplaceUnwrittenSets { .. })))
            .cloned()
    };
    h.wait("the addition", || addition().is_some()).await;
    let path = h.path(h.primary().await);
    let block = first_block(h, 1);
    let written = path.write(block..block + 1, h.value()).await;
    h.cluster.delay_filter.take();
    let is_added = h.operator.propose(addition().expect("the addition was delayed")).await;
    h.ensure(written.is_err() || !is_added, "a replica was added as empty after a write (R21)").await;
}

/// A node restarts at the registered address of one that stays down, and so receives the calls for both.
pub(super) async fn node_takes_address_of_dead_node(h: &Harness) {
    let [_, mut secondaries @ ..] = h.roles::<3>().await;
    // Responses are merged in the order of node IDs, so the one attributed to the dead node would prevail.
    secondaries.sort_by_key(|node| h.node_id(*node));
    change_addresses(&h.cluster, &secondaries.map(|node| h.cluster.machine(node)));
    h.start(secondaries[0]);
    h.wait("the restarted node's replica of segment 1 to rejoin", || members(h, 1) == 2).await;
}

/// An isolated primary must not return zeroes for a segment that its successor has written.
pub(super) async fn superseded_primary_reads_zeroes(h: &Harness) {
    let old = h.primary().await;
    let block = first_block(h, 1);
    let path = h.path(old);
    h.isolate(old);
    h.write(h.wait_for_failover(old).await, block).await;
    timeout(&h.cluster.world, STALL_TIME, path.read(block..block + 1)).await;
}

/// A node restarts without the drive that has all shards of a written segment.
pub(super) async fn segment_on_missing_drive(h: &Harness) {
    h.grow().await;
    h.settle().await;
    h.ensure(h.volume().pools().len() == 2, "both segments are in one pool").await;
    h.write(0, first_block(h, 1)).await;
    let first = h.cluster.state().devices[&h.drive(0, 0).id].pool;
    let is_on_second = h.volume().segments[1].replicas.values().all(|replica| replica.pool != first);
    h.kill(0);
    h.drive(0, is_on_second.into()).device.fail();
    h.start(0);
    h.ensure_unavailable("a segment on a missing drive is served as unwritten (R21)").await;
}
