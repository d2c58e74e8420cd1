//! Lists what deltas hold, for resync, recovery, changed ranges and space accounting. Reads no data.

use std::collections::BTreeMap;

use ashlar_io::World;

use super::Layers;
use super::view::{LastHome, Search, Source};
use crate::checksum::Checksum;
use crate::format::checksum_page::PAGE_CHECKSUMS;
use crate::format::shard::ShardSlot;
use crate::ids::{Blocks, Delta, ExtentId, ExtentIndex, Layer, ShardId, Version};
use crate::lane::checksum_cache::PageChecksums;
use crate::lane::layer_types::{Footprint, LayerUpdate, Lineage, PackUsage};
use crate::lane::tables::shards::Uncommitted;
use crate::lane::types::{ExtentReport, LaneError};

impl<W: World> Layers<W> {
    /// Implements [`crate::lane::Lane::delta_extents`].
    pub(in crate::lane) async fn delta_extents(
        &self,
        shard: ShardId,
        delta: Delta,
    ) -> Result<Vec<ExtentReport>, LaneError> {
        self.index.load_index(self.index.require_shard(shard)?).await?;
        let slot = self.index.require_shard(shard)?;
        let physical: BTreeMap<_, _> =
            self.shards.extents_and_packs(slot).into_iter().map(|all| (all.index, all)).collect();
        let mut reports = BTreeMap::new();
        if delta.is_base() {
            reports.extend(physical.range(..ExtentIndex::FIRST_PACK).map(|(index, home)| (*index, *home)));
        }
        let layers = self.index.cells();
        for index in layers.extents(slot) {
            let entries = layers.entries(slot, index).filter(|entry| delta.contains(entry.layer));
            for pack in entries.filter_map(|entry| physical.get(&entry.cell.index)) {
                let report = reports.entry(index).or_insert(ExtentReport {
                    index,
                    last: Version::ZERO,
                    is_uncertain: false,
                });
                report.last = report.last.max(pack.last);
            }
        }
        let mut reports = reports.into_values().collect();
        self.damage.add_uncertain_extents(slot, delta, &mut reports);
        Ok(reports)
    }

    /// Implements [`crate::lane::Lane::view_extents`].
    pub(in crate::lane) fn view_extents(
        &self,
        shard: ShardId,
        last: Layer,
    ) -> Result<Vec<ExtentReport>, LaneError> {
        let slot = self.index.require_shard(shard)?;
        let (homes, packs): (Vec<_>, Vec<_>) =
            self.shards.extents_and_packs(slot).into_iter().partition(|extent| !extent.index.is_pack());
        let newest = packs.iter().map(|pack| pack.last).max().unwrap_or(Version::ZERO);
        let mut reports: BTreeMap<_, _> = homes.into_iter().map(|home| (home.index, home)).collect();
        if let Some(layers) = self.index.cells().get(slot) {
            for index in layers.extents_through(last) {
                let report =
                    reports.entry(index).or_insert(ExtentReport { index, last: newest, is_uncertain: false });
                report.last = report.last.max(newest);
            }
        }
        let mut reports = reports.into_values().collect();
        self.damage.add_uncertain_extents(slot, Delta::through(last), &mut reports);
        Ok(reports)
    }

    /// Implements [`crate::lane::Lane::delta_checksums`].
    pub(in crate::lane) async fn delta_checksums(
        &self,
        shard: ShardId,
        delta: Delta,
        index: ExtentIndex,
    ) -> Result<PageChecksums, LaneError> {
        let _guard = self.locks.lock(super::logical_extent(shard, index)?, Blocks::ALL).await;
        let search = Search::delta(shard, delta, index, Blocks::ALL);
        let sources = self.locate(&search, LastHome::Assumed).await?;
        let uncertain = self.uncertain_sources(&search, &sources);
        let mut checksums = Box::new([Checksum::UNWRITTEN; PAGE_CHECKSUMS]);
        let mut stored = Vec::new();
        for (block, source) in sources.into_iter().enumerate() {
            match source {
                Source::Absent => {}
                Source::Zero { .. } => checksums[block] = Checksum::ZERO,
                Source::Stored { location, .. } => stored.push((location, block)),
            }
        }
        stored.sort_unstable();
        for blocks in stored.chunk_by(|(a, _), (b, _)| a.index == b.index) {
            let (first, _) = blocks[0];
            let page = self
                .checksums
                .stored_checksums(ExtentId { segment: shard.segment, index: first.index })
                .await?;
            for (location, block) in blocks {
                checksums[*block] = page[location.block as usize];
            }
        }
        for bad in &uncertain {
            checksums[bad.block as usize] = Checksum::LOST;
        }
        Ok(checksums)
    }

    /// Implements [`crate::lane::Lane::changed_ranges`].
    pub(in crate::lane) async fn changed_ranges(
        &self,
        shard: ShardId,
        layers: Delta,
        index: ExtentIndex,
    ) -> Result<Vec<Blocks>, LaneError> {
        let search = Search::delta(shard, layers, index, Blocks::ALL);
        let mut sources = self.locate(&search, LastHome::Checked).await?;
        // An uncertain block may have changed.
        for bad in self.uncertain_sources(&search, &sources) {
            sources[bad.block as usize] = Source::Zero { depth: 0, layer: layers.last() };
        }
        let mut ranges = Vec::new();
        let mut first = 0;
        for run in sources.chunk_by(|a, b| (*a == Source::Absent) == (*b == Source::Absent)) {
            if run[0] != Source::Absent {
                ranges.push(Blocks::new(first, run.len() as u32).expect("a run lies within the extent"));
            }
            first += run.len() as u32;
        }
        Ok(ranges)
    }

    /// Implements [`crate::lane::Lane::uncommitted_layers`].
    pub(in crate::lane) fn uncommitted_layers(&self, shard: ShardSlot) -> Vec<LayerUpdate> {
        let tables = self.tables.borrow();
        let Some(state) = tables.shards.get(&shard) else { return Vec::new() };
        state.uncommitted.iter().filter_map(Uncommitted::layer_update).collect()
    }

    /// Implements [`crate::lane::Lane::pack_usage`].
    pub(in crate::lane) fn pack_usage(&self, shard: ShardSlot) -> PackUsage {
        self.index.cells().get(shard).map(|index| index.packs.usage()).unwrap_or_default()
    }

    /// Implements [`crate::lane::Lane::footprint`].
    pub(in crate::lane) fn footprint(
        &self,
        shard: ShardId,
        head: Option<Delta>,
    ) -> Result<Footprint, LaneError> {
        let slot = self.index.require_shard(shard)?;
        let extent_blocks = u64::from(Blocks::ALL.count());
        let PackUsage { packs, used_cells: cells, .. } = self.pack_usage(slot);
        let excess_extents = self.allocator.excess_extents(slot);
        let has_homes = head.is_some_and(|head| head.is_base());
        if has_homes && self.lineage(slot) == Lineage::Original {
            // Reclamation folds the head's cells into its homes.
            return Ok(Footprint { held_blocks: packs * extent_blocks, cells, excess_extents });
        }
        let layers = self.index.cells();
        let own_cells = if let Some(index) = layers.get(slot)
            && let Some(head) = head
        {
            let layers = index.totals.data_cells(head);
            // Until they are reclaimed, the hidden versions of a deleted snapshot are in the head's delta too.
            if index.last_reclaim.head == Some(head) { layers.sum() } else { layers.max().unwrap_or(0) }
        } else {
            0
        };
        let extents = if has_homes { packs } else { self.tables.borrow().extent_count(slot) };
        Ok(Footprint {
            held_blocks: (extents * extent_blocks).saturating_sub(own_cells),
            cells,
            excess_extents,
        })
    }
}
