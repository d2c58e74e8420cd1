//! Requested scrubs, and the record and the acceptance of lost blocks (CONTROL C43).

use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::health::{Kind, Object};
use ashlar_control::integrity::{IntegrityCommand, Scrub, ScrubCounts, ScrubStage};
use ashlar_control::recovery::RecoveryCommand;
use ashlar_control::snapshots::Access;
use ashlar_control::state::EXTENT_BYTES;
use ashlar_io::World;
use ashlar_sim::network::Subnet;
use ashlar_sim::value::Value;
use ashlar_store::EXTENT_BLOCKS;
use ashlar_volume::ScrubSettings;

use super::resync::is_addition;
use super::setup::{MIRROR, Setup};
use crate::harness::Harness;
use crate::health;
use crate::history::BLOCKS;

/// Needs 8 s for a mirrored extent, and scrubs only on request.
pub(super) const SLOW_SCRUB: ScrubSettings = ScrubSettings { bytes_per_s: 1 << 20, interval: None };

/// As slow, but a periodic pass is always running.
pub(super) const ENDLESS_SCRUB: ScrubSettings =
    ScrubSettings { interval: Some(Duration::ZERO), ..SLOW_SCRUB };

async fn request(h: &Harness, change: IntegrityCommand) {
    let is_accepted = h.operator.propose(Command::Integrity(change.clone())).await;
    h.ensure(is_accepted, &format!("failed to commit {change:?}")).await;
}

fn latest_scrub(h: &Harness) -> Scrub {
    h.volume().integrity.scrub.expect("a scrub was requested")
}

/// Waits until no scrub is running, and returns the findings in all volumes.
async fn scrub_results(h: &Harness) -> ScrubCounts {
    let scrubs =
        || Vec::from_iter(h.cluster.state().volumes.values().filter_map(|volume| volume.integrity.scrub));
    h.wait("the end of the scrub", || scrubs().iter().all(|scrub| scrub.stage == ScrubStage::Finished)).await;
    scrubs().iter().fold(ScrubCounts::default(), |sum, scrub| sum.combine(scrub.counts, u64::saturating_add))
}

/// Scrubs the selected volume and its ancestors, and returns the findings.
pub(super) async fn scrub(h: &Harness) -> ScrubCounts {
    request(h, IntegrityCommand::StartScrub { volume: h.volume_id() }).await;
    scrub_results(h).await
}

async fn ensure_scrub_finds(h: &Harness, lost_blocks: u64) {
    let counts = scrub(h).await;
    let message = format!("expected a scrub to find {lost_blocks} lost blocks (C43): {counts:?}");
    h.ensure(counts.verified_bytes > 0 && counts.lost_blocks == lost_blocks, &message).await;
}

/// The replicas read their own data, and only digests cross the network (PROTOCOL R27).
pub(super) async fn scrub_sends_no_data(h: &Harness) {
    let [_, replica] = h.roles().await;
    h.write_block(0).await;
    let sent_bytes = || h.cluster.network.sent_bytes(replica, Subnet::First);
    let before = sent_bytes();
    let counts = scrub(h).await;
    h.ensure(sent_bytes() - before < counts.verified_bytes / 8, "a scrub sent data to the primary").await;
}

fn corrupt(h: &Harness, nodes: [usize; 2], block: u64, value: Value) {
    for drive in nodes.map(|node| h.drive(node, 0)) {
        drive.device.corrupt(drive.locate(block, value));
    }
}

fn lost_blocks(h: &Harness) -> Vec<u64> {
    h.volume().integrity.lost.iter().flat_map(|range| range.start..range.end).collect()
}

/// Returns the cause of the volume's `VolumeDataLost` condition on a node.
fn loss_reported_by(h: &Harness, node: usize) -> Option<String> {
    let conditions = health::conditions(&*h.cluster.machine(node).process()?)?;
    let volume = Object::Volume(h.volume_id());
    let loss =
        conditions.into_iter().find(|found| found.kind == Kind::VolumeDataLost && found.object == volume)?;
    Some(loss.cause)
}

/// Three blocks are lost. They stay on record without further reads while the primary changes and restarts. One is
/// overwritten, one accepted, and the next primary finds one intact again.
pub(super) async fn lost_blocks_outlive_primaries(h: &Harness) {
    let [first, second, observer] = h.roles().await;
    let blocks = [0, 2, u64::from(EXTENT_BLOCKS)];
    let mut values = Vec::new();
    for block in blocks {
        values.push(h.write_block(block).await);
    }
    h.settle().await;
    let drive = h.drive(second, 0);
    let address = drive.locate(blocks[2], values[2]);
    let intact = drive.device.peek(address);
    for (block, value) in blocks.into_iter().zip(values) {
        corrupt(h, [first, second], block, value);
    }
    ensure_scrub_finds(h, 3).await;
    let is_named = || loss_reported_by(h, observer).is_some_and(|cause| cause.contains("0-4095, 8192-12287"));
    h.wait("the condition", is_named).await;
    h.switch_over(second).await;
    h.kill(second);
    h.start(second);
    for _ in 0..100 {
        h.ensure(lost_blocks(h) == blocks && is_named(), "lost blocks were forgotten (C43)").await;
        h.sleep_ms(100).await;
    }
    h.wait("the resync", || h.is_in_sync(first) && h.is_in_sync(second)).await;
    h.write_block(blocks[0]).await;
    h.wait("an overwritten block to leave the record", || lost_blocks(h) == blocks[1..]).await;
    let volume = h.volume_id();
    let sources = BTreeSet::new();
    request(h, IntegrityCommand::AcceptLost { volume, blocks: 0..blocks[2], sources }).await;
    h.wait("the acceptance", || h.volume().integrity.acceptance.is_none()).await;
    h.ensure(lost_blocks(h) == blocks[2..], "the wrong blocks were accepted (C43)").await;
    ensure_scrub_finds(h, 1).await;
    // The model does not know the accepted contents.
    h.write_block(blocks[1]).await;
    drive.device.overwrite(address, intact);
    h.switch_over(if h.primary().await == first { second } else { first }).await;
    h.wait("the condition to clear", || loss_reported_by(h, observer).is_none()).await;
}

/// Loses a block on the primary while the other replica, which has it intact, is down. Returns the two nodes.
async fn lose_block_during_outage(h: &Harness, block: u64) -> [usize; 2] {
    let [primary, absent] = h.roles().await;
    let value = h.write_block(block).await;
    h.settle().await;
    h.make_stale(absent).await;
    let drive = h.drive(primary, 0);
    drive.device.corrupt(drive.locate(block, value));
    ensure_scrub_finds(h, 1).await;
    h.wait("the record of the loss", || lost_blocks(h) == [block]).await;
    h.wait("the node to be down", || h.cluster.state().is_down(h.node_id(absent))).await;
    [primary, absent]
}

fn acceptance(h: &Harness) -> IntegrityCommand {
    IntegrityCommand::AcceptLost { volume: h.volume_id(), blocks: 0..u64::MAX, sources: BTreeSet::new() }
}

fn is_acceptance_offered(h: &Harness) -> bool {
    let conditions = h.cluster.leader().and_then(|leader| health::conditions(&leader)).unwrap_or_default();
    conditions.iter().any(|condition| condition.remedy.contains("accept-lost-blocks"))
}

async fn ensure_acceptance_is_refused(h: &Harness) {
    h.ensure(!is_acceptance_offered(h), "an acceptance is offered before the resync (R38)").await;
    let is_accepted = h.operator.propose(Command::Integrity(acceptance(h))).await;
    h.ensure(!is_accepted, "an acceptance was permitted before the resync (R38)").await;
}

pub(super) async fn mark_lost(h: &Harness, node: usize) {
    let is_marked =
        h.operator.propose(Command::Recovery(RecoveryCommand::MarkNodeLost { node: h.node_id(node) })).await;
    h.ensure(is_marked, "failed to declare a node lost").await;
}

/// Lost blocks cannot be accepted while a replica is down or resyncing, and that replica repairs them.
pub(super) async fn acceptance_waits_for_absent_replica(h: &Harness) {
    let block = u64::from(EXTENT_BLOCKS);
    let [primary, absent] = lose_block_during_outage(h, block).await;
    ensure_acceptance_is_refused(h).await;
    h.delay(is_addition);
    h.start(absent);
    h.wait("the node to be up", || !h.cluster.state().is_down(h.node_id(absent))).await;
    ensure_acceptance_is_refused(h).await;
    h.settle().await;
    h.read(primary, block).await;
}

/// A node that was declared lost shows up after the acceptance has committed, and before a primary carries it out.
pub(super) async fn acceptance_ends_when_lost_node_returns(h: &Harness) {
    let block = u64::from(EXTENT_BLOCKS);
    let [primary, absent] = lose_block_during_outage(h, block).await;
    mark_lost(h, absent).await;
    h.kill(primary);
    h.retry("accept the block", async || {
        h.operator.propose(Command::Integrity(acceptance(h))).await.then_some(())
    })
    .await;
    h.start(absent);
    h.wait("the node to be up", || !h.cluster.state().is_down(h.node_id(absent))).await;
    h.kill(absent);
    h.start(primary);
    h.wait("the end of the acceptance", || h.volume().integrity.acceptance.is_none()).await;
    h.ensure(lost_blocks(h) == [block], "a block was accepted that a replica has intact (R38)").await;
    h.settle().await;
    h.read(h.primary().await, block).await;
}

/// Once the other replica is declared lost, the acceptance is offered and works.
pub(super) async fn acceptance_follows_declared_loss(h: &Harness) {
    let block = u64::from(EXTENT_BLOCKS);
    let [primary, absent] = lose_block_during_outage(h, block).await;
    mark_lost(h, absent).await;
    h.wait("the offer", || is_acceptance_offered(h)).await;
    request(h, acceptance(h)).await;
    h.wait("the acceptance", || lost_blocks(h).is_empty()).await;
    // The model does not know the accepted contents.
    h.write(primary, block).await;
}

/// A clone inherits a lost block, possibly from a deleted volume. Both commands on the clone reach it.
pub(super) async fn clone_inherits_lost_block(h: &Harness) {
    let [first, second, observer] = h.roles().await;
    let value = h.write_block(1).await;
    let source = h.snapshot().await;
    let clone = h.clone_snapshot(source, Access::ReadWrite).await;
    if h.random().coin() {
        h.delete_volume().await;
    } else {
        h.write_block(1).await;
    }
    h.settle().await;
    h.select(clone);
    corrupt(h, [first, second], 1, value);
    ensure_scrub_finds(h, 1).await;
    let is_named = |cause: String| cause.contains("4096-8191 inherited from snapshot");
    h.wait("the clone's condition", || loss_reported_by(h, observer).is_some_and(is_named)).await;
    let sources = h.volume().pools().into_iter().take(h.random().below(2) as usize).collect();
    request(h, IntegrityCommand::AcceptLost { volume: clone, blocks: 0..u64::MAX, sources }).await;
    h.wait("the condition to clear", || loss_reported_by(h, observer).is_none()).await;
    ensure_scrub_finds(h, 0).await;
    // The model does not know the accepted contents.
    h.delete_volume().await;
    h.delete_snapshot(source).await;
}

/// The next primary continues a requested scrub at its checkpoint, and repairs a block that is never read.
pub(super) async fn scrub_resumes_on_new_primary(h: &Harness) {
    let [_, second] = h.roles().await;
    h.overwrite().await;
    let bytes = h.volume().bytes;
    // This block has not been written yet, so the drive has only one copy of it.
    let block = (bytes / EXTENT_BYTES - 1) * u64::from(EXTENT_BLOCKS) + BLOCKS;
    let value = h.write_block(block).await;
    h.settle().await;
    let stored = h.cluster.drives().into_iter().find_map(|drive| Some((drive.find(block, value)?, drive)));
    let (address, drive) = stored.expect("some drive has the block");
    drive.device.corrupt(address);
    request(h, IntegrityCommand::StartScrub { volume: h.volume_id() }).await;
    // The canceled pass must end before its successor starts, or both would be counted.
    h.sleep_ms(2000).await;
    request(h, IntegrityCommand::CancelScrub { volume: h.volume_id() }).await;
    request(h, IntegrityCommand::StartScrub { volume: h.volume_id() }).await;
    h.wait("a checkpoint", || latest_scrub(h).offset > 0).await;
    h.ensure(latest_scrub(h).stage == ScrubStage::Running, "the scrub exceeded its rate").await;
    h.switch_over(second).await;
    let counts = scrub_results(h).await;
    let is_resumed = (2 * bytes..=2 * (bytes + EXTENT_BYTES)).contains(&counts.verified_bytes);
    h.ensure(is_resumed, &format!("the scrub did not resume at its checkpoint (C43): {counts:?}")).await;
    let is_repaired = counts.repaired_blocks == 1 && drive.holds(block, value)(address);
    h.ensure(is_repaired, &format!("the scrub did not repair the block: {counts:?}")).await;
}

/// A small volume is scrubbed on request during a long periodic pass over another.
pub(super) async fn requested_scrub_goes_first(h: &Harness) {
    h.overwrite().await;
    h.sleep_ms(5000).await;
    h.create_volume(Setup { extents: 1, shards: 1, ..MIRROR }).await;
    h.write_block(0).await;
    let start = h.cluster.world.now();
    ensure_scrub_finds(h, 0).await;
    // The periodic pass finishes its current extent first.
    h.ensure(h.cluster.world.now().since(start) < Duration::from_secs(20), "the scrub had to wait (C43)")
        .await;
}
