//! Lists what deltas hold, for resync, recovery, changed ranges and space accounting. Reads no data.

use std::collections::BTreeMap;

use ashlar_io::World;

use super::types::{Footprint, LayerUpdate, Lineage, PackUsage};
use super::view::{LastHome, Search, Source};
use crate::checksum::Checksum;
use crate::format::Tag;
use crate::format::checksum_page::PAGE_CHECKSUMS;
use crate::ids::{Blocks, Delta, ExtentId, ExtentIndex, Layer, ShardId, Version};
use crate::lane::checksum_cache::PageChecksums;
use crate::lane::tables::{Uncommitted, UncommittedKind};
use crate::lane::{ExtentReport, Lane, LaneError, ShardSlot};

impl Uncommitted {
    /// Returns the change to a layer that the record describes, if any.
    pub(in crate::lane) fn layer_update(&self) -> Option<LayerUpdate> {
        let UncommittedKind::Layered { kind, layer, blocks, ref checksums } = self.kind else { return None };
        let tag = Tag { kind, layer, index: self.subject.index, blocks };
        Some(LayerUpdate { version: self.subject.version, tag, checksums: checksums.to_vec() })
    }
}

impl<W: World> Lane<W> {
    /// Returns the logical extents in which a delta holds anything. Versions and suspect flags are kept per pack, so
    /// they may be too high, but never too low (PROTOCOL R5, S2).
    ///
    /// # Errors
    /// Fails if the shard is missing or the lane has stopped.
    pub async fn delta_extents(&self, shard: ShardId, delta: Delta) -> Result<Vec<ExtentReport>, LaneError> {
        self.0.load_index(self.0.require_shard(shard)?).await?;
        let slot = self.0.require_shard(shard)?;
        let physical: BTreeMap<_, _> =
            self.extents_and_packs(slot).into_iter().map(|all| (all.index, all)).collect();
        let mut reports = BTreeMap::new();
        if delta.is_base() {
            reports.extend(physical.range(..ExtentIndex::FIRST_PACK).map(|(index, home)| (*index, *home)));
        }
        let layers = self.0.layers.index.borrow();
        for index in layers.extents(slot) {
            let entries = layers.entries(slot, index).filter(|entry| delta.contains(entry.layer));
            for pack in entries.filter_map(|entry| physical.get(&entry.cell.index)) {
                let report = reports.entry(index).or_insert(ExtentReport {
                    index,
                    last: Version::ZERO,
                    suspect: false,
                });
                report.last = report.last.max(pack.last);
                report.suspect |= pack.suspect;
            }
        }
        let mut reports = reports.into_values().collect();
        self.0.add_uncertain_extents(slot, delta, &mut reports);
        Ok(reports)
    }

    /// Like [`Lane::delta_extents`] for all layers up to `last`, but performs no I/O and is less exact: an extent whose
    /// older cells are gone may be listed, and an extent with cells has the newest version of any pack.
    ///
    /// # Errors
    /// Fails if the shard is missing or the lane has stopped.
    pub fn view_extents(&self, shard: ShardId, last: Layer) -> Result<Vec<ExtentReport>, LaneError> {
        let slot = self.0.require_shard(shard)?;
        let (homes, packs): (Vec<_>, Vec<_>) =
            self.extents_and_packs(slot).into_iter().partition(|extent| !extent.index.is_pack());
        let newest = packs.iter().map(|pack| pack.last).max().unwrap_or(Version::ZERO);
        let has_suspect_pack = packs.iter().any(|pack| pack.suspect);
        let mut reports: BTreeMap<_, _> = homes.into_iter().map(|home| (home.index, home)).collect();
        if let Some(layers) = self.0.layers.index.borrow().get(slot) {
            for index in layers.extents_through(last) {
                let report =
                    reports.entry(index).or_insert(ExtentReport { index, last: newest, suspect: false });
                report.last = report.last.max(newest);
                report.suspect |= has_suspect_pack && layers.totals.suspects.contains(&index);
            }
        }
        let mut reports = reports.into_values().collect();
        self.0.add_uncertain_extents(slot, Delta::through(last), &mut reports);
        Ok(reports)
    }

    /// Like [`Lane::checksums`], for one delta. [`Checksum::UNWRITTEN`] means that a block is inherited. The result
    /// does not depend on where the blocks are stored.
    ///
    /// # Errors
    /// Fails if the shard is missing or the lane has stopped.
    pub async fn delta_checksums(
        &self,
        shard: ShardId,
        delta: Delta,
        index: ExtentIndex,
    ) -> Result<PageChecksums, LaneError> {
        let _guard = self.0.layers.locks.lock(super::logical_extent(shard, index)?, Blocks::ALL).await;
        let search = Search::delta(shard, delta, index, Blocks::ALL);
        let sources = self.0.locate(&search, LastHome::Assumed).await?;
        let uncertain = self.0.uncertain_sources(&search, &sources);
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
            let page = self.stored_checksums(ExtentId { segment: shard.segment, index: first.index }).await?;
            for (location, block) in blocks {
                checksums[*block] = page[location.block as usize];
            }
        }
        for bad in &uncertain {
            checksums[bad.block as usize] = Checksum::LOST;
        }
        Ok(checksums)
    }

    /// Returns the ranges of a logical extent that were written or discarded in `layers`. With the layers after one
    /// snapshot up to a later one, these are the changes between the two.
    ///
    /// # Errors
    /// Fails if the shard is missing or the lane has stopped.
    pub async fn changed_ranges(
        &self,
        shard: ShardId,
        layers: Delta,
        index: ExtentIndex,
    ) -> Result<Vec<Blocks>, LaneError> {
        let search = Search::delta(shard, layers, index, Blocks::ALL);
        let mut sources = self.0.locate(&search, LastHome::Checked).await?;
        // An uncertain block may have changed.
        for bad in self.0.uncertain_sources(&search, &sources) {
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

    /// Returns a shard's replicated changes to layers above its commit watermark, in version order. After a crash, any
    /// of their blocks may be missing; [`Lane::read_delta`] shows what the lane holds.
    pub fn uncommitted_layers(&self, shard: ShardSlot) -> Vec<LayerUpdate> {
        let tables = self.0.tables.borrow();
        let Some(state) = tables.shards.get(&shard) else { return Vec::new() };
        state.uncommitted.iter().filter_map(Uncommitted::layer_update).collect()
    }

    /// Returns the space in a shard's packs. They count as full until the shard is first loaded (SNAPSHOTS L16).
    pub fn pack_usage(&self, shard: ShardSlot) -> PackUsage {
        self.0.layers.index.borrow().get(shard).map(|index| index.packs.usage()).unwrap_or_default()
    }

    /// Returns what snapshots cost in a shard whose head, if it has one, has the delta `head`. Performs no I/O, so
    /// the result is too high until the shard is first loaded.
    ///
    /// # Errors
    /// Fails if the shard is missing or the lane has stopped.
    pub fn footprint(&self, shard: ShardId, head: Option<Delta>) -> Result<Footprint, LaneError> {
        let slot = self.0.require_shard(shard)?;
        let extent_blocks = u64::from(Blocks::ALL.count());
        let PackUsage { packs, used_cells: cells, .. } = self.pack_usage(slot);
        let has_homes = head.is_some_and(|head| head.is_base());
        if has_homes && self.0.lineage(slot) == Lineage::Original {
            // Reclamation folds the head's cells into its homes.
            return Ok(Footprint { held_blocks: packs * extent_blocks, cells });
        }
        let layers = self.0.layers.index.borrow();
        let own_cells = if let Some(index) = layers.get(slot)
            && let Some(head) = head
        {
            let layers = index.totals.data_cells(head);
            // Until they are reclaimed, the hidden versions of a deleted snapshot are in the head's delta too.
            if index.last_reclaim.head == Some(head) { layers.sum() } else { layers.max().unwrap_or(0) }
        } else {
            0
        };
        let extents = if has_homes { packs } else { self.0.tables.borrow().extent_count(slot) };
        Ok(Footprint { held_blocks: (extents * extent_blocks).saturating_sub(own_cells), cells })
    }
}
