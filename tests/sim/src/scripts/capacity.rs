//! Rebalancing between nodes, and thin volumes (CONTROL C11, C22, C33).

use std::collections::BTreeSet;

use ashlar_control::health::Kind;
use ashlar_control::ids::VolumeId;
use ashlar_control::operator::Request;
use ashlar_control::rebalance::RebalanceUpdate;
use ashlar_control::snapshots::Access;
use ashlar_control::state::{EXTENT_BYTES, EventKind, ReplicaChange};
use ashlar_control::volumes::{Segment, SpecPatch, VolumePatch};
use ashlar_sim::value::Value;
use ashlar_store::EXTENT_BLOCKS;
use ashlar_volume::data_core::IoError;
use ashlar_volume::task::until;

use super::incidents::{calm, ensure_one_incident};
use super::setup::{ONE_DRIVE, PAIR, Setup};
use crate::harness::Harness;
use crate::operator::EAGER_REBALANCE;

async fn configure(h: &Harness, update: RebalanceUpdate) {
    h.ensure(h.operator.update_rebalance(update).await, "failed to configure rebalancing").await;
}

/// Unwritten segments move without a copy.
async fn write_all_extents(h: &Harness) {
    for extent in 0..h.volume().bytes / EXTENT_BYTES {
        h.write(h.primary().await, extent * u64::from(EXTENT_BLOCKS)).await;
    }
}

/// Returns the number of replicas that were placed after the volume was created.
fn copies(h: &Harness) -> usize {
    let is_copy = |kind: &EventKind| matches!(kind, EventKind::Replica { change: ReplicaChange::Placed, .. });
    h.cluster.state().events.values().filter(|event| is_copy(&event.kind)).count()
}

/// Returns whether nothing is moving, and the pools differ by at most one replica.
fn is_balanced(h: &Harness) -> bool {
    let state = h.cluster.state();
    let sizes = || state.pools.values().map(|pool| pool.provisioned_bytes);
    state.replica_moves.is_empty() && sizes().max() <= sizes().min().map(|min| min + h.volume().segment_bytes)
}

/// A node with two pools joins three that have four replicas each. Four moves make them even.
pub(super) async fn rebalance_onto_new_node(h: &Harness) {
    configure(h, RebalanceUpdate { is_paused: Some(true), ..EAGER_REBALANCE }).await;
    write_all_extents(h).await;
    h.cluster.start(&h.cluster.add_machine(&["a", "b"]));
    h.wait("a rebalance plan", || !h.cluster.state().replica_moves.is_empty()).await;
    h.sleep_ms(3000).await;
    h.ensure(copies(h) == 0, "a replica moved while rebalancing was paused").await;
    configure(h, EAGER_REBALANCE).await;
    let check = async {
        loop {
            h.cluster.changed.notified().await;
            let state = h.cluster.state();
            let is_redundant = |segment: &Segment| {
                let in_sync = segment.replicas.values().filter(|replica| replica.in_sync.is_some());
                BTreeSet::from_iter(in_sync.map(|replica| state.node_of(replica.pool))).len() >= 2
            };
            h.ensure(h.volume().segments.iter().all(is_redundant), "rebalancing reduced redundancy").await;
            h.ensure(copies(h) <= 4, "more replicas moved than necessary").await;
        }
    };
    let finish = async {
        h.wait("even utilization", || is_balanced(h)).await;
        h.sleep_ms(5000).await;
    };
    until(check, finish).await;
}

/// Sources, destinations, primaries and leaders crash at any stage of a move.
pub(super) async fn crashes_during_rebalance(h: &Harness) {
    configure(h, RebalanceUpdate { concurrency: Some(1), ..EAGER_REBALANCE }).await;
    write_all_extents(h).await;
    h.cluster.start(&h.cluster.add_machine(ONE_DRIVE));
    for started in 1..=3 {
        h.wait("a move", || copies(h) >= started).await;
        h.sleep_ms(*h.random().pick(&[0, 5, 500])).await;
        h.burst(300).await;
        h.crash(h.random().index(4));
        h.sleep_ms(*h.random().pick(&[0, 2000])).await;
        h.heal();
        // The crash is on record by then, and would stop the moves for minutes.
        h.sleep_ms(4000).await;
        h.operator.release_nodes().await;
    }
    h.wait("even utilization", || is_balanced(h)).await;
}

fn provision(h: &Harness, is_thin: bool) -> Request {
    let spec = SpecPatch { is_thin: Some(is_thin), has_thick_snapshots: Some(false), ..SpecPatch::default() };
    Request::UpdateVolume { volume: h.volume_id(), patch: spec.into() }
}

fn capacity_extents(h: &Harness) -> u64 {
    let pools = h.cluster.state().pools;
    pools.values().map(|pool| pool.capacity_bytes / EXTENT_BYTES).min().expect("there are pools")
}

/// Creates and selects a thin volume that is larger than its pools.
async fn create_filler(h: &Harness) -> VolumeId {
    let extents = capacity_extents(h);
    let filler = h.create_volume(Setup { extents: 2, shard_extents: extents, ..PAIR }).await;
    h.execute(provision(h, true)).await;
    let patch = VolumePatch { bytes: Some((extents + 1) * EXTENT_BYTES), ..VolumePatch::default() };
    h.execute(Request::UpdateVolume { volume: filler, patch }).await;
    h.settle().await;
    filler
}

/// A thin volume fills the smaller of two pools. Only allocating writes fail, until space is freed.
pub(super) async fn thin_volume_fills_a_pool(h: &Harness) {
    let fitting = capacity_extents(h);
    let extents = fitting + 16;
    let block = |extent| extent * u64::from(EXTENT_BLOCKS);
    let grow = |extents| Request::UpdateVolume {
        volume: h.volume_id(),
        patch: VolumePatch { bytes: Some(extents * EXTENT_BYTES), ..VolumePatch::default() },
    };
    h.ensure(!h.operator.execute(&grow(extents)).await, "a reserved volume has outgrown a pool").await;
    h.execute(provision(h, true)).await;
    h.execute(grow(extents)).await;
    h.settle().await;
    let node = h.primary().await;
    let mut extent = 0;
    let write = async |extent| h.path(node).write(block(extent)..block(extent) + 1, h.value()).await;
    while extent < extents - 1 && write(extent).await.is_ok() {
        extent += 1;
    }
    let result = write(extent).await;
    let is_full = extent >= fitting && matches!(result, Err(IoError::NoSpace));
    h.ensure(is_full, &format!("write to extent {extent} of {fitting} returned {result:?}")).await;
    h.write(node, 1).await;
    h.read(node, block(extent)).await;
    h.sleep_ms(3000).await;
    h.ensure(!h.operator.execute(&provision(h, false)).await, "a reservation exceeds the pool").await;
    let is_in_sync = h.volume().segments.iter().all(|segment| segment.in_sync().count() == 2);
    h.ensure(is_in_sync, "a full pool cost a replica").await;
    h.ensure(h.path(node).write(0..block(1), Value::Zero).await.is_ok(), "deallocation failed").await;
    h.sleep_ms(3000).await;
    h.write(node, block(extent)).await;
    h.cluster.history(h.volume_id()).may_be_deleted = true;
    h.execute(Request::DeleteVolume { volume: h.volume_id() }).await;
}

/// Writes to the extents of a volume from `extent` on until its pools are full. Returns the first that was refused.
async fn fill_pools(h: &Harness, volume: VolumeId, mut extent: u64) -> u64 {
    h.select(volume);
    loop {
        let block = extent * u64::from(EXTENT_BLOCKS);
        match h.path(h.primary().await).write(block..block + 1, h.value()).await {
            Ok(()) => extent += 1,
            Err(IoError::NoSpace) => return extent,
            Err(error) => h.ensure(false, &format!("write to extent {extent} failed: {error}")).await,
        }
    }
}

/// A thin volume uses up the unreserved space. A reserved one with a snapshot can then still write its new extents, but
/// its overwrites wait (CONTROL C33, SNAPSHOTS F9).
pub(super) async fn reservation_outlasts_a_thin_neighbor(h: &Harness) {
    let reserved = h.volume_id();
    h.execute(provision(h, false)).await;
    h.write_block(0).await;
    h.snapshot().await;
    let filler = create_filler(h).await;
    let last_incident = calm(h).await;
    fill_pools(h, filler, 0).await;
    h.wait("the condition", || h.cluster.state().conditions.keys().any(|key| key.kind == "PoolFull")).await;
    h.select(reserved);
    let result = h.path(h.primary().await).write(0..1, h.value()).await;
    h.ensure(
        matches!(result, Err(IoError::AwaitingSpace)),
        &format!("the overwrite returned {result:?} (F9)"),
    )
    .await;
    ensure_one_incident(h, last_incident, 0, Kind::PoolFull).await;
    for extent in 1..h.volume().bytes / EXTENT_BYTES {
        h.write_block(extent * u64::from(EXTENT_BLOCKS)).await;
    }
    h.select(filler);
    h.delete_volume().await;
}

/// A source, its clones and their snapshots are deleted in a random order, each while the pools are full. The others
/// keep their data, and all space is returned (CONTROL C33, C35).
pub(super) async fn deletions_in_full_pool(h: &Harness) {
    h.execute(provision(h, true)).await;
    // The second extent gets no home, so folding it needs space.
    h.write_block(0).await;
    let mut volumes = vec![h.volume_id()];
    let mut snapshots = vec![h.snapshot().await];
    for access in [Access::ReadWrite, Access::ReadOnly] {
        h.overwrite().await;
        let source = h.snapshot().await;
        h.overwrite().await;
        h.select(h.clone_snapshot(source, access).await);
        snapshots.push(source);
        volumes.push(h.volume_id());
    }
    let capacity = capacity_extents(h);
    let filler = create_filler(h).await;
    let mut filled = fill_pools(h, filler, 0).await;
    for remaining in (1..=volumes.len() + snapshots.len()).rev() {
        let index = h.random().index(remaining);
        if index < snapshots.len() {
            h.delete_snapshot(snapshots.remove(index)).await;
        } else {
            h.select(volumes.remove(index - snapshots.len()));
            h.delete_volume().await;
        }
        h.settle().await;
        filled = fill_pools(h, filler, filled).await;
        for &volume in &volumes {
            h.operator.read_volume(volume).await;
        }
    }
    h.ensure(filled == capacity, &format!("only {filled} of {capacity} extents can be written")).await;
    h.delete_volume().await;
}
