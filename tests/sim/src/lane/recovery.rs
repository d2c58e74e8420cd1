//! Checks lane recovery reports and resumes the shards, as replication would (PROTOCOL S1).

use ashlar_io::PrimaryEpoch;
use ashlar_sim::world::SimWorld;
use ashlar_store::ExtentIndex;
use ashlar_store::ids::{Blocks, Version};
use ashlar_store::lane::{Lane, Order, ShardReport, TailKind, TailRecord, Verdict};

use super::Engine;
use super::media_faults::{Damage, Medium};
use super::shard::Shard;

impl Engine {
    /// Checks the reports of newly opened lanes and starts a new epoch for each shard.
    pub(super) async fn recover_shards(&self, lanes: &[Lane<SimWorld>], epoch: PrimaryEpoch) {
        let mut random = self.simulation.random();
        let shards = self.state.borrow().shards.len();
        for index in 0..shards {
            let (id, lane, order) = {
                let state = self.state.borrow();
                let shard = &state.shards[index];
                (shard.id, &lanes[shard.lane], shard.choose_order(&mut random))
            };
            let report = lane.report(id);
            let checked = check(&self.state.borrow().shards[index], report, self.medium);
            if let Err(violation) = checked
                && !self.state.borrow().has_lost_records
            {
                self.simulation.fail(format!("shard {}: {violation}", id.index));
            }
            lane.set_incomplete_segments([id.segment]);
            let slot = match lane.shard(id).await {
                Ok(slot) => slot,
                Err(error) => return self.simulation.fail(format!("failed to register shard: {error}")),
            };
            let is_single = order == Order::RecordFirst;
            if is_single != report.is_some_and(|report| report.single)
                && let Err(error) = lane.set_single(slot, is_single).await
            {
                return self.simulation.fail(format!("failed to set single-replica mode: {error}"));
            }
            let mut state = self.state.borrow_mut();
            let shard = &mut state.shards[index];
            shard.begin(epoch, slot, order);
            let committed = report.map_or(Version::ZERO, |report| report.committed);
            shard.acknowledged.retain(|version, _| *version > committed);
            self.simulation.note(format!(
                "shard {} recovered: committed {committed}, {} uncommitted records",
                id.index,
                report.map_or(0, |report| report.tail.len())
            ));
        }
    }
}

/// Checks that a report contains every acknowledged update above the commit watermark, and no version that was never
/// assigned.
fn check(shard: &Shard, report: Option<&ShardReport>, medium: Medium) -> Result<(), String> {
    // Some media faults legitimately lose data.
    let may_lose_data =
        medium.may_lose_data() || matches!(medium, Medium::Damaged(Damage::Root | Damage::TablePage));
    let committed = report.map_or(Version::ZERO, |report| report.committed);
    let tail = report.map(|report| report.tail.as_slice()).unwrap_or_default();
    if committed > shard.committed {
        return Err(format!("recovered watermark {committed} was never committed (S1)"));
    }
    for record in tail {
        let copy = record.origin == ashlar_store::lane::Origin::Copy;
        if !copy && !shard.assigned.contains(&record.version) {
            return Err(format!("recovered version {} was never assigned", record.version));
        }
        if shard.always_single && !may_lose_data && is_bad(record) {
            return Err(format!("{record:?} has unjournaled data in single-replica mode (S2)"));
        }
    }
    for (version, acknowledged) in
        shard.acknowledged.range(committed..).filter(|(version, _)| **version > committed)
    {
        let index = tail.iter().position(|record| record.version == *version);
        let Some(index) = index else {
            return Err(format!(
                "acknowledged version {version} is missing after recovery: {acknowledged:?} (S1)"
            ));
        };
        let Some(blocks) = acknowledged.wrote else { continue };
        let TailKind::Write { checksums: sums, .. } = &tail[index].kind else {
            return Err(format!("write {version} was recovered as {:?}", tail[index].kind));
        };
        for (block, (_, verdict)) in (blocks.first()..).zip(sums) {
            // A later write's data may have been stored without its record (PROTOCOL S2).
            let is_permitted = match verdict {
                Verdict::Valid => true,
                _ if may_lose_data => true,
                Verdict::Corrupt => !shard.always_single,
                Verdict::NotLanded => {
                    let arbitrated = shard.arbitrated.contains(&(acknowledged.extent, block));
                    arbitrated || is_superseded(tail, *version, acknowledged.extent, block)
                }
            };
            if !is_permitted {
                return Err(format!("block {block} of acknowledged write {version} is {verdict:?} (S1)"));
            }
        }
    }
    Ok(())
}

fn is_bad(record: &TailRecord) -> bool {
    let TailKind::Write { checksums, .. } = &record.kind else { return false };
    checksums.iter().any(|(_, verdict)| *verdict == Verdict::Corrupt)
}

/// Returns whether a newer update covers the block. Compares versions, because carried-forward records are out of
/// order.
fn is_superseded(tail: &[TailRecord], version: Version, extent: u32, block: u32) -> bool {
    let within = |blocks: &Blocks| (blocks.first()..blocks.end()).contains(&block);
    tail.iter().filter(|record| record.extent == ExtentIndex(extent) && record.version > version).any(
        |record| match &record.kind {
            TailKind::Write { blocks, .. } | TailKind::Zero { blocks } => within(blocks),
            TailKind::Free => true,
            TailKind::Empty => false,
        },
    )
}
