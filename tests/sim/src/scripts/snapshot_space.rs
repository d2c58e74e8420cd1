//! The space that snapshots use, and its limit.

use std::cell::Cell;
use std::num::NonZeroU64;
use std::time::Duration;

use ashlar_agent::{AgentError, ViewSpace};
use ashlar_control::Command;
use ashlar_control::ids::VolumeId;
use ashlar_control::operator::Request;
use ashlar_control::state::EXTENT_BYTES;
use ashlar_control::volumes::SpecPatch;
use ashlar_io::{BLOCK_BYTES, World as _};
use ashlar_store::EXTENT_BLOCKS;
use ashlar_volume::data_core::IoError;
use futures_util::future::{join, join_all, join3};

use super::moves::{fill, on_agent, start_removal, wait_for_removal};
use super::setup::{PAIR, Setup};
use crate::harness::Harness;
use crate::history::BLOCKS;

/// A primary runs two measurements of a volume at a time, and accepts more once they have ended.
pub(super) async fn space_measurements_are_limited(h: &Harness) {
    h.overwrite().await;
    let id = h.snapshot().await.volume;
    h.write_block(0).await;
    h.settle().await;
    let exclusive_bytes = BLOCK_BYTES as u64;
    let expected = ViewSpace { exclusive_bytes, shared_bytes: h.volume().bytes - exclusive_bytes };
    let ((first, second, third), later) = on_agent(h, h.primary().await, async move |agent| {
        let measure = || agent.view_usage(id);
        (join3(measure(), measure(), measure()).await, measure().await)
    })
    .await;
    h.ensure(matches!(third, Err(AgentError::MeasurementBusy)), "a third measurement was admitted").await;
    for views in [first, second, later] {
        let is_correct = views.as_ref().is_ok_and(|views| views.values().eq(&[expected; 2]));
        h.ensure(is_correct, &format!("measured {views:?}, expected {expected:?} for both views")).await;
    }
}

async fn make_thin(h: &Harness) {
    let change = Command::update_volume(
        h.volume_id(),
        SpecPatch { has_thick_snapshots: Some(false), ..SpecPatch::default() },
    );
    h.ensure(h.operator.propose(change).await, "failed to make the snapshots thin").await;
}

/// Makes the snapshots of the volume thin, and returns a new volume that takes nearly all the rest of its pools.
async fn leave_one_extent(h: &Harness) -> VolumeId {
    make_thin(h).await;
    // A snapshot reserves a margin for packs. One more extent is spare, but each shard needs one for its first pack.
    let margin_extents = 1 + u64::from(h.volume().shards);
    leave_extents(h, margin_extents + 1).await
}

/// Returns a new volume that takes all of the pools but the selected volume's size and `spare` extents.
async fn leave_extents(h: &Harness, spare: u64) -> VolumeId {
    let thin = h.volume_id();
    let capacity = h.cluster.state().pools.values().map(|pool| pool.capacity_bytes).min().unwrap_or(0);
    let extents = (capacity - h.volume().bytes) / EXTENT_BYTES - spare;
    let neighbor = h.create_volume(Setup { extents, shard_extents: extents, ..PAIR }).await;
    h.settle().await;
    h.select(thin);
    neighbor
}

/// Thin snapshots use up their pools. Only writes to their own volume wait, until they are deleted (SNAPSHOTS F9).
pub(super) async fn snapshots_fill_the_pool(h: &Harness) {
    let thin = h.volume_id();
    let mut snapshots = Vec::new();
    let neighbor = leave_one_extent(h).await;
    h.overwrite().await;
    snapshots.push(h.snapshot().await);
    h.sleep_ms(3000).await;
    h.write_block(0).await;
    let second = u64::from(EXTENT_BLOCKS);
    let result = h.path(h.primary().await).write(second..second + 1, h.value()).await;
    h.ensure(matches!(result, Err(IoError::AwaitingSpace)), &format!("the write returned {result:?} (F9)"))
        .await;
    h.wait("the condition", || h.cluster.state().conditions.keys().any(|key| key.kind == "PoolFull")).await;
    snapshots.push(h.snapshot().await);
    h.verify().await;
    h.select(neighbor);
    fill(h).await;
    h.select(thin);
    for snapshot in snapshots {
        h.delete_snapshot(snapshot).await;
    }
    h.sleep_ms(3000).await;
    h.write_block(second).await;
    h.select(neighbor);
    h.delete_volume().await;
}

/// Submits a write until it succeeds, as Linux does after a path error. Returns the number of attempts.
async fn requeue_write(h: &Harness, block: u64, finished: &Cell<u64>) -> u64 {
    let value = h.value();
    let mut attempts = 1;
    while let Err(error) = h.path(h.primary().await).write(block..block + 1, value).await {
        let is_requeued = matches!(error, IoError::AwaitingSpace | IoError::NotPrimary | IoError::NotReady);
        h.ensure(is_requeued, &format!("a write to a reserved volume failed: {error} (F10)")).await;
        h.sleep_ms(1).await;
        attempts += 1;
    }
    finished.update(|count| count + 1);
    attempts
}

/// A queue full of overwrites waits in a full pool, through a switchover, until the snapshot is deleted. Reads
/// continue, and the writes are handed back neither late nor in a busy loop (SNAPSHOTS F10).
pub(super) async fn reserved_writes_wait_for_space(h: &Harness) {
    const WRITES: u64 = 24;
    let neighbor = leave_one_extent(h).await;
    h.overwrite().await;
    let snapshot = h.snapshot().await;
    h.sleep_ms(3000).await;
    h.write_block(0).await;
    let first = u64::from(EXTENT_BLOCKS);
    let finished = Cell::new(0);
    let started = h.cluster.world.now();
    let writes = join_all((0..WRITES).map(|index| requeue_write(h, first + index % BLOCKS, &finished)));
    let operate = async {
        let has_condition = |kind| h.cluster.state().conditions.keys().any(|key| key.kind == kind);
        h.wait("the conditions", || has_condition("PoolFull") && has_condition("VolumeIoErrors")).await;
        let [_, secondary] = h.roles().await;
        h.switch_over(secondary).await;
        h.sleep_ms(25_000).await;
        h.read(h.primary().await, first).await;
        h.ensure(finished.get() == 0, "a write succeeded in a full pool").await;
        h.delete_snapshot(snapshot).await;
    };
    let (attempts, ()) = join(writes, operate).await;
    let attempts = attempts.into_iter().max().unwrap_or(0);
    let mean_hold = h.cluster.world.now().since(started) / attempts as u32;
    // The hold shrinks with the number of writes on a core, to no less than this.
    let is_paced = (Duration::from_millis(60)..Duration::from_secs(21)).contains(&mean_hold);
    h.ensure(is_paced, &format!("a write was handed back every {mean_hold:?} (F10)")).await;
    h.verify().await;
    h.select(neighbor);
    h.delete_volume().await;
}

/// A pool's only drive is drained. A volume with thin snapshots stays writable there meanwhile (SNAPSHOTS F9).
pub(super) async fn snapshots_grow_during_a_drain(h: &Harness) {
    make_thin(h).await;
    let [primary, node] = h.roles().await;
    h.overwrite().await;
    h.snapshot().await;
    let limit = |bytes_per_s| {
        Command::update_volume(
            h.volume_id(),
            SpecPatch { resync_limit: Some(bytes_per_s), ..SpecPatch::default() },
        )
    };
    h.operator.propose(limit(NonZeroU64::new(1024))).await;
    let drive = h.drive(node, 0);
    start_removal(h, node, &drive).await;
    h.sleep_ms(3000).await;
    h.ensure(h.is_in_sync(node), "the drain ended too early").await;
    h.write(primary, 0).await;
    h.operator.propose(limit(None)).await;
    wait_for_removal(h, &drive).await;
}

/// A write that finds the pool full waits until the snapshot of the last backup has been released (BACKUP B16).
pub(super) async fn backup_gives_way_to_writes(h: &Harness) {
    h.start_backups().await;
    // The writes of a reserved volume would wait in any case.
    let thin = SpecPatch { is_thin: Some(true), has_thick_snapshots: Some(false), ..SpecPatch::default() };
    h.execute(Request::UpdateVolume { volume: h.volume_id(), patch: thin.into() }).await;
    let neighbor = leave_extents(h, 1).await;
    h.overwrite().await;
    h.back_up(h.volume_id()).await;
    h.sleep_ms(3000).await;
    h.ensure(h.volume().history.snapshots.len() == 1, "the base was released while the pool had space").await;
    for block in [0, u64::from(EXTENT_BLOCKS)] {
        let result = h.path(h.primary().await).write(block..block + 1, h.value()).await;
        h.ensure(result.is_ok(), &format!("the write returned {result:?} (B16)")).await;
    }
    h.ensure(h.volume().history.snapshots.is_empty(), "the base was not released").await;
    h.verify().await;
    h.select(neighbor);
    h.delete_volume().await;
}
