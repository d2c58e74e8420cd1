//! Checks lane recovery reports and resumes the shards, as replication would (PROTOCOL S1).

use ashlar_io::PrimaryEpoch;
use ashlar_sim::world::SimWorld;
use ashlar_store::ExtentIndex;
use ashlar_store::ids::{Blocks, Version};
use ashlar_store::lane::{Lane, Origin, ShardCondition, ShardReport, TailKind, TailRecord, Verdict};

use super::Engine;
use super::media_faults::{Damage, Medium};
use super::state::State;

impl Engine {
    /// Checks the reports of newly opened lanes and starts a new epoch for each shard.
    pub(super) async fn recover_shards(&self, lanes: &[Lane<SimWorld>], epoch: PrimaryEpoch) {
        let shards = self.state.borrow().shards.len();
        for index in 0..shards {
            let id = self.state.borrow().shards[index].id;
            let lane = &lanes[self.state.borrow().shards[index].lane];
            let report = lane.report(id);
            let report = report.as_ref();
            let checked = check(&self.state.borrow(), index, report, self.medium);
            lane.set_incomplete_segments([id.segment]);
            let slot = match lane.shard(id).await {
                Ok(slot) => slot,
                Err(error) => return self.simulation.fail(format!("failed to register shard: {error}")),
            };
            // The older root may need journal blocks that have been overwritten. The lane must then say so (S22). If it
            // has lost the whole shard, it can do that only once the shard is registered again.
            let reports_lost_records = self.medium == Medium::Damaged(Damage::Root)
                && self.state.borrow().damaged
                && lane.condition(id) != ShardCondition::Intact;
            if let Err(violation) = checked
                && !self.state.borrow().has_lost_records
                && !reports_lost_records
            {
                self.simulation.fail(format!("shard {}: {violation}", id.index));
            }
            let committed = report.map_or(Version::ZERO, |report| report.committed);
            self.state.borrow_mut().shards[index].begin(epoch, slot, committed);
            self.simulation.note(format!(
                "shard {} recovered: committed {committed}, {} uncommitted records",
                id.index,
                report.map_or(0, |report| report.tail.len())
            ));
        }
    }
}

/// Checks that a report contains every acknowledged update above the commit watermark, no version that was never
/// assigned, and no corrupt block that was not damaged (PROTOCOL S2).
fn check(state: &State, index: usize, report: Option<&ShardReport>, medium: Medium) -> Result<(), String> {
    let shard = &state.shards[index];
    let has_lost_metadata =
        state.damaged && matches!(medium, Medium::Damaged(Damage::Root | Damage::TablePage));
    let may_be_damaged =
        |extent, block| medium.may_lose_data() || has_lost_metadata || state.is_corrupt(extent, block);
    let committed = report.map_or(Version::ZERO, |report| report.committed);
    let tail = report.map(|report| report.tail.as_slice()).unwrap_or_default();
    if committed > shard.committed {
        return Err(format!("recovered watermark {committed} was never committed (S1)"));
    }
    for record in tail {
        let copy = record.origin == Origin::Copy;
        if !copy && !shard.assigned.contains(&record.version) {
            return Err(format!("recovered version {} was never assigned", record.version));
        }
        let TailKind::Write { blocks, checksums } = &record.kind else { continue };
        for (block, (_, verdict)) in (blocks.first()..).zip(checksums) {
            if *verdict == Verdict::Corrupt && !may_be_damaged(record.extent.0, block) {
                return Err(format!("undamaged block {block} is corrupt after a crash: {record:?} (S2)"));
            }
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
            let is_permitted = *verdict == Verdict::Valid
                || may_be_damaged(acknowledged.extent, block)
                || is_superseded(tail, *version, acknowledged.extent, block);
            if !is_permitted {
                return Err(format!("block {block} of acknowledged write {version} is {verdict:?} (S1)"));
            }
        }
    }
    Ok(())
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
