//! Drives whose cache mode or size changes while they are in use (PROTOCOL S30, S31).

use std::time::Duration;

use ashlar_control::health::Kind;
use ashlar_control::state::{DeviceChange, EXTENT_BYTES, EventKind};
use ashlar_sim::fault_matrix::Zone;
use ashlar_store::EXTENT_BLOCKS;

use super::{moves, outage};
use crate::harness::Harness;
use crate::health;

fn set_caches(h: &Harness, is_on: bool) {
    for node in 0..3 {
        h.drive(node, 0).device.set_cache(is_on);
    }
}

fn count_events(h: &Harness, wanted: DeviceChange) -> usize {
    let is_wanted = |kind: &EventKind| matches!(kind, EventKind::Device { change, .. } if *change == wanted);
    h.cluster.state().events.values().filter(|event| is_wanted(&event.kind)).count()
}

fn count_enlargements(h: &Harness) -> usize {
    let is_wanted =
        |kind: &EventKind| matches!(kind, EventKind::Device { change: DeviceChange::Enlarged { .. }, .. });
    h.cluster.state().events.values().filter(|event| is_wanted(&event.kind)).count()
}

/// Returns the cause of a condition that the leader reports.
fn cause_of(h: &Harness, kind: Kind) -> Option<String> {
    let conditions = health::conditions(&*h.cluster.leader()?)?;
    Some(conditions.into_iter().find(|condition| condition.kind == kind)?.cause)
}

/// The power fails before or after the nodes have noticed the caches. No write is lost, so a node that stays down is
/// not waited for, although the others return with volatile caches.
pub(super) async fn cache_is_turned_on(h: &Harness) {
    h.cluster.settings.replica_wait.set(None);
    outage::fill(h).await;
    set_caches(h, true);
    if h.random().coin() {
        h.wait("the events", || count_events(h, DeviceChange::CacheVolatile) == 3).await;
    }
    outage::fill(h).await;
    for node in 0..3 {
        h.cut_power(node);
    }
    let absent = h.random().index(3);
    for node in (0..3).filter(|node| *node != absent) {
        h.start(node);
    }
    outage::verify(h).await;
    h.ensure(!outage::has_reported_loss(h), "a change of the cache mode counts as a loss of writes").await;
}

/// Health follows the mode of all drives in both directions, without a failover, a resync or a flood of events.
pub(super) async fn cache_mode_flaps(h: &Harness) {
    h.enable_write_through().await;
    let before = h.volume();
    for is_on in [true, false].repeat(5) {
        set_caches(h, is_on);
        h.sleep_ms(1_500).await;
    }
    h.ensure(cause_of(h, Kind::WriteThroughSlow).is_some(), "the caches are not reported").await;
    h.wait("the condition to clear", || cause_of(h, Kind::WriteThroughSlow).is_none()).await;
    h.wait("the events", || count_events(h, DeviceChange::CacheDurable) == 3).await;
    h.ensure(count_events(h, DeviceChange::CacheVolatile) == 3, "each flap has an event").await;
    let after = h.volume();
    let is_undisturbed = after.primary_epoch == before.primary_epoch && after.segments == before.segments;
    h.ensure(is_undisturbed, "the volume has failed over or lost a replica").await;
}

/// Two nodes lose their caches, and boot with them turned off. They must still wait for the third.
pub(super) async fn cache_is_off_after_outage(h: &Harness) {
    h.cluster.settings.replica_wait.set(Some(Duration::from_secs(20)));
    outage::fill(h).await;
    let absent = h.random().index(3);
    h.kill(absent);
    for node in (0..3).filter(|node| *node != absent) {
        h.cut_power(node);
        h.drive(node, 0).device.set_cache(false);
        h.start(node);
    }
    h.ensure_unavailable("replicas that lost their caches did not wait (R31)").await;
    outage::verify(h).await;
}

/// The only drive of a volume grows without being reopened, and all of its new capacity survives a power cut.
pub(super) async fn enlarged_drive_is_filled(h: &Harness) {
    let drive = h.drive(0, 0);
    moves::fill(h).await;
    let opens = drive.device.opens();
    drive.enlarge(4 * drive.layout.slab_blocks());
    h.wait("the event", || count_enlargements(h) == 1).await;
    moves::grow_to_capacity(h).await;
    moves::fill(h).await;
    h.ensure(drive.device.opens() == opens, "the drive was reopened").await;
    let extents = h.volume().bytes / EXTENT_BYTES;
    h.ensure(extents > drive.layout.extents().into(), "the volume fits into the old size").await;
    h.ensure(h.path(0).flush().await.is_ok(), "the flush failed").await;
    h.cut_power(0);
    h.settle().await;
    for extent in 0..extents {
        h.read(0, extent * u64::from(EXTENT_BLOCKS)).await;
    }
}

/// A pool is provisioned to its last extent while its drive counts as atomic, as files did in 0.6. All of it stays
/// writable without that assumption, and another drive makes room for the write logs (PROTOCOL S2).
pub(super) async fn full_pool_turns_out_to_tear(h: &Harness) {
    moves::grow_to_capacity(h).await;
    if h.random().coin() {
        moves::fill(h).await;
    }
    h.kill(0);
    h.drive(0, 0).device.start_tearing();
    h.settle().await;
    for _ in 0..2 {
        moves::fill(h).await;
    }
    moves::add_drive(h, 0).await;
    h.sleep_ms(5_000).await;
    h.wait("room for all write logs", || cause_of(h, Kind::DeviceAtRisk).is_none()).await;
    for _ in 0..4 {
        h.burst(100).await;
        h.cut_power(0);
        h.settle().await;
        h.verify().await;
    }
}

pub(super) async fn power_fails_during_growth(h: &Harness) {
    for added_blocks in [1, 2, 5_000] {
        let node = h.primary().await;
        let drive = h.drive(node, 0);
        let front_writes = || drive.device.counts().get(&Zone::Superblock).map(|counts| counts.writes);
        let before = front_writes();
        drive.enlarge(added_blocks);
        while front_writes() == before {
            h.cluster.simulation.after_steps(1).await;
        }
        h.cluster.simulation.after_steps(h.random().below(20)).await;
        h.cut_power(node);
        h.settle().await;
    }
}

/// Health says why a drive does not grow: first its new end is unwritable, and then it is larger than a device can be.
pub(super) async fn failed_growth_is_reported(h: &Harness) {
    let node = h.primary().await;
    let drive = h.drive(node, 0);
    let is_reported = |text| cause_of(h, Kind::ReconcileFailing).is_some_and(|cause| cause.contains(text));
    let added_blocks = drive.layout.slab_blocks();
    let end = drive.device.disk_state().blocks + added_blocks;
    drive.device.set_unwritable(end - 2..end);
    drive.enlarge(added_blocks);
    h.wait("a condition for the failure", || is_reported("failed to write superblock")).await;
    drive.device.set_unwritable([]);
    h.wait("the event", || count_enlargements(h) == 1).await;
    h.wait("the end of the condition", || !is_reported("grow device")).await;

    let largest = drive.layout.largest();
    drive.enlarge(u64::from(largest.slabs()) * largest.slab_blocks());
    h.wait("a condition for the limit", || is_reported("maximum capacity")).await;
    moves::add_drive(h, node).await;
    moves::start_removal(h, node, &drive).await;
    moves::wait_for_removal(h, &drive).await;
}

/// Health says what has happened, and the drive returns once it has its size again.
pub(super) async fn drive_shrinks(h: &Harness) {
    let [primary, node] = h.roles().await;
    h.write(primary, 0).await;
    let drive = h.drive(node, 0);
    let blocks = drive.layout.device_blocks();
    drive.device.resize(blocks - 10);
    let is_explained =
        || cause_of(h, Kind::DeviceMissing).is_some_and(|cause| cause.contains("restore its size"));
    h.wait("a condition that names the cause", is_explained).await;
    h.write(primary, 0).await;
    drive.device.resize(blocks);
}
