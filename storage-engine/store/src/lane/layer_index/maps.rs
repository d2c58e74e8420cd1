//! Keeps pack maps in memory and on the device (SNAPSHOTS L6).
//!
//! Like a checksum page, a map reflects only written records and may be newer than the journal tail. Every record sets
//! cells to absolute values, so replaying it on a newer map is harmless.

use std::cell::RefCell;

use ashlar_io::{Bug, World};
use rustc_hash::FxHashMap;

use super::LayerIndex;
use crate::checksum::Checksum;
use crate::format::TagKind;
use crate::format::pack::CellRun;
use crate::format::shard::ShardSlot;
use crate::format::{BadBlock, CellSummary, MapRef, PackMap, PhysicalExtent, Slot, Tag};
use crate::ids::{Blocks, ExtentId, ExtentIndex, ShardId};
use crate::lane::concurrency::try_for_each_concurrent;
use crate::lane::copies::{BadCopy, CopyWriter};
use crate::lane::pack_maps::MapState;
use crate::lane::tables::Tables;
use crate::lane::tables::extents::ExtentInfo;
use crate::lane::tables::io_guard::IoGuard;
use crate::lane::types::LaneError;

/// Reads of each copy before a map counts as lost. A probe after each error shows that the device works.
const READ_ATTEMPTS: usize = 2;

/// The outcome of loading the map of a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MapLoad {
    InMemory,
    /// Both copies are damaged.
    Lost,
}

impl Tables {
    /// Notes tags from the journal, if `extent` is a pack.
    pub(in crate::lane) fn replay_tags(&mut self, extent: PhysicalExtent, cells: Blocks, tag: Tag) {
        self.maps.update(extent, |map| map.replayed.extend((cells.first()..cells.end()).zip(tag.per_cell())));
    }

    /// Frees a cell if recovery has resolved it to `checksum` because its first write did not land. The block then has
    /// its previous version again (SNAPSHOTS L3).
    pub(in crate::lane) fn free_unlanded_cell(
        &mut self,
        extent: PhysicalExtent,
        cell: u32,
        checksum: Checksum,
    ) {
        if checksum == Checksum::UNWRITTEN {
            self.maps.update(extent, |map| map.replayed.insert(cell, Tag::FREE));
        }
    }

    /// Returns the logical extent and block with which the checksum of a physical block is seeded.
    pub(in crate::lane) fn logical_address(&self, extent: PhysicalExtent, block: u32) -> (ExtentId, u32) {
        let id = self.info(extent).id;
        let Some(map) = self.maps.states.get(&extent) else { return (id, block) };
        let tag = map.replayed.get(&block).copied().or_else(|| map.tags.as_ref()?.get(block));
        match tag {
            Some(tag) => (ExtentId { index: tag.index, ..id }, tag.blocks.first()),
            None => (id, block),
        }
    }
}

impl<W: World> LayerIndex<W> {
    /// Returns the tag of a cell of a loaded shard, or `None` if `pack` is not an allocated pack or has no such cell.
    pub(in crate::lane) fn tag(&self, pack: ExtentId, cell: u32) -> Option<Tag> {
        if !pack.is_pack() {
            return None;
        }
        let tables = self.tables.borrow();
        tables.maps.get(tables.find(pack)?)?.get(cell)
    }

    /// Returns the logical extents that have cells in a pack whose map is in memory, with duplicates.
    pub(in crate::lane) fn extents_in(&self, pack: PhysicalExtent) -> Vec<ExtentIndex> {
        let tables = self.tables.borrow();
        let Some(map) = tables.maps.get(pack) else { return Vec::new() };
        map.iter().map(|run| run.tag.index).collect()
    }

    /// Makes the tags of a written record visible, if `id` is a pack. Its shard must be pinned.
    pub(in crate::lane) fn publish_tags(&self, id: ExtentId, cells: Blocks, tag: Tag) {
        if !id.is_pack() {
            return;
        }
        let mut tables = self.tables.borrow_mut();
        let Some(extent) = tables.find(id) else { return };
        // An overwrite keeps the tags of its cells.
        let run = CellRun { first: cells.first(), tag };
        if tag.kind == TagKind::Data && tables.maps.get(extent).is_some_and(|map| map.contains(run)) {
            return;
        }
        let shard = tables.info(extent).shard;
        let cells = cells.first()..cells.end();
        debug_assert!(!self.index.borrow().is_unloaded(shard, id.index), "the shard is pinned");
        tables.maps.update(extent, |state| {
            debug_assert!(state.tags.is_some(), "the maps of a loaded shard are in memory");
            let Some(map) = &mut state.tags else { return };
            let [old, new] = map.fill(cells.clone(), tag);
            if old != new {
                state.is_dirty = true;
                self.index.borrow_mut().retag(shard, id.index, cells.clone(), &old, &new);
            }
        });
        drop(tables);
        self.trim_index();
    }

    /// Reads the maps of those `extents` that are packs, and adds the shard of each one that is lost to `lost`
    /// (PROTOCOL S22). The journal must have been replayed: a pack that it frees may be overwritten.
    pub(in crate::lane) async fn recover_maps(
        &self,
        extents: impl IntoIterator<Item = PhysicalExtent>,
        lost: &mut Vec<ShardSlot>,
        then: impl Fn(PhysicalExtent),
    ) -> Result<(), LaneError> {
        let lost = RefCell::new(lost);
        let packs =
            extents.into_iter().filter(|extent| self.tables.borrow().maps.states.contains_key(extent));
        try_for_each_concurrent(packs, async |pack: PhysicalExtent| {
            if self.load_map(pack).await? == MapLoad::Lost {
                lost.borrow_mut().push(self.tables.borrow().info(pack).shard);
                self.give_up_map(pack);
            }
            then(pack);
            Ok(())
        })
        .await
    }

    /// Adds all packs to the index. Reads the maps that recovery has to change, and those of shards without a
    /// summary (SNAPSHOTS L16). Only changed maps stay in memory.
    pub(in crate::lane) async fn index_packs(
        &self,
        summaries: &[(ShardSlot, CellSummary)],
        lost: &mut Vec<ShardSlot>,
    ) -> Result<(), LaneError> {
        let summaries = FxHashMap::from_iter(summaries.iter().map(|(shard, summary)| (*shard, summary)));
        let mut packs = Vec::new();
        {
            let tables = self.tables.borrow();
            let mut index = self.index.borrow_mut();
            for (&extent, state) in &tables.maps.states {
                let &ExtentInfo { id, shard, map, .. } = tables.info(extent);
                let is_unchanged = map.is_some() && state.tags.is_none() && state.replayed.is_empty();
                let summary = if is_unchanged { summaries.get(&shard).copied() } else { None };
                index.add_unread_pack(shard, id.index, summary);
                if summary.is_none() {
                    packs.push(extent);
                }
            }
        }
        self.recover_maps(packs, lost, |extent| {
            let &ExtentInfo { id, shard, .. } = self.tables.borrow().info(extent);
            self.tables.borrow_mut().maps.update(extent, |state| {
                let map = state.tags.get_or_insert_default();
                for (cell, tag) in std::mem::take(&mut state.replayed) {
                    map.fill(cell..cell + 1, tag);
                    state.is_dirty = true;
                }
                self.index.borrow_mut().count_unloaded_pack(shard, id.index, map);
            });
            let kept_bytes = self.tables.borrow_mut().maps.evict(extent);
            self.loading.unwritten_bytes.update(|bytes| bytes + kept_bytes);
        })
        .await
    }

    /// Returns the summary of a shard for the next root, if it has packs.
    pub(in crate::lane) fn cell_summary(&self, shard: ShardSlot) -> Option<CellSummary> {
        let mut index = self.index.borrow_mut();
        index.get_mut(shard)?.cell_summary(self.device.world.bug(Bug::KeepOldCellSummary))
    }

    /// Adds a newly allocated pack to the index.
    pub(in crate::lane) fn index_pack(&self, extent: PhysicalExtent) {
        let &ExtentInfo { id, shard, .. } = self.tables.borrow().info(extent);
        self.tables.borrow_mut().maps.update(extent, |state| state.tags = Some(PackMap::default()));
        self.index.borrow_mut().add_empty_pack(shard, id.index);
    }

    /// Removes a pack that is being freed from the index.
    pub(in crate::lane) fn unindex_pack(&self, extent: PhysicalExtent) {
        let tables = self.tables.borrow();
        let &ExtentInfo { id, shard, .. } = tables.info(extent);
        self.index.borrow_mut().remove_pack(shard, id.index, tables.maps.get(extent));
    }

    /// Reads the map of a pack unless it is in memory.
    pub(super) async fn load_map(&self, extent: PhysicalExtent) -> Result<MapLoad, LaneError> {
        if self.tables.borrow().maps.get(extent).is_some() {
            return Ok(MapLoad::InMemory);
        }
        let set = |tags, is_dirty| {
            self.tables.borrow_mut().maps.update(extent, |state| {
                state.tags = Some(tags);
                state.is_dirty = is_dirty;
            });
        };
        let &ExtentInfo { id: pack, map: Some(expected), .. } = self.tables.borrow().info(extent) else {
            set(PackMap::default(), false);
            return Ok(MapLoad::InMemory);
        };
        let copies = [PackMap::addresses(&self.device.site.layout, extent, expected.slot); READ_ATTEMPTS];
        let mut is_bad = false;
        for address in copies.into_iter().flatten() {
            match self.read_map(address, pack, expected).await? {
                Ok(tags) => {
                    set(tags, is_bad);
                    if is_bad {
                        self.journal.request_checkpoint();
                    }
                    return Ok(MapLoad::InMemory);
                }
                Err(_) if is_bad => {}
                Err(cause) => {
                    is_bad = true;
                    self.device.report(BadCopy { address, cause });
                }
            }
        }
        Ok(MapLoad::Lost)
    }

    /// Replaces a lost map with an empty one. The caller must mark its shard as damaged.
    pub(super) fn give_up_map(&self, extent: PhysicalExtent) {
        let mut tables = self.tables.borrow_mut();
        let pack = tables.info(extent).id;
        tracing::error!(device = %self.device.site.device, %pack, "failed to read both copies of a pack map");
        tables.maps.update(extent, |state| {
            state.tags = Some(PackMap::default());
            state.is_dirty = true;
        });
    }

    /// Reads one copy of a map. The outer error means that the device has failed.
    async fn read_map(
        &self,
        address: u64,
        pack: ExtentId,
        expected: MapRef,
    ) -> Result<Result<PackMap, BadBlock>, LaneError> {
        let bytes = self.device.read_metadata(address, PackMap::BLOCKS).await?;
        Ok(bytes.and_then(|bytes| PackMap::decode(&bytes, pack, expected)))
    }

    /// Writes the dirty maps. A checkpoint calls this once, so the slot that the current root refers to stays intact.
    pub(in crate::lane) async fn write_maps(&self) -> Result<(), LaneError> {
        let loading = &self.loading;
        let unwritten_bytes = loading.unwritten_bytes.get();
        let dirty = {
            let states = &self.tables.borrow().maps.states;
            Vec::from_iter(states.iter().filter(|(_, map)| map.is_dirty).map(|(extent, _)| *extent))
        };
        try_for_each_concurrent(dirty, async |extent: PhysicalExtent| self.write_map(extent).await).await?;
        loading.unwritten_bytes.update(|bytes| bytes.saturating_sub(unwritten_bytes));
        Ok(())
    }

    async fn write_map(&self, extent: PhysicalExtent) -> Result<(), LaneError> {
        let mut buffer = self.device.world.spare_buffer(PackMap::BLOCKS);
        let written = {
            let mut tables = self.tables.borrow_mut();
            // The pack may have been freed, and its slab released, since the list was built.
            if !tables.owns(extent) {
                return Ok(());
            }
            let &ExtentInfo { id, map: old, .. } = tables.info(extent);
            let Some(MapState { tags: Some(tags), is_dirty, is_writing, .. }) =
                tables.maps.states.get_mut(&extent)
            else {
                return Ok(());
            };
            assert!(!*is_writing, "a map is written once per checkpoint");
            *is_dirty = false;
            *is_writing = true;
            let slot = match old {
                Some(MapRef { slot: Slot::Even, .. }) if !self.device.world.bug(Bug::OneSlotPackMaps) => {
                    Slot::Odd
                }
                _ => Slot::Even,
            };
            MapRef { slot, crc: tags.encode(&mut buffer, id) }
        };
        let _guard = IoGuard::new(&self.tables, extent);
        let addresses = PackMap::addresses(&self.device.site.layout, extent, written.slot);
        self.device.write_copies(&CopyWriter::default(), addresses, buffer).await?;
        let mut tables = self.tables.borrow_mut();
        if tables.info(extent).state.has_page() {
            tables.modify(extent).map = Some(written);
        }
        tables.maps.update(extent, |state| state.is_writing = false);
        let &ExtentInfo { id, shard, .. } = tables.info(extent);
        if self.index.borrow().is_unloaded(shard, id.index) {
            tables.maps.evict(extent);
        }
        Ok(())
    }

    /// Verifies both copies of the maps of a shard's packs, of which a load reads only one. Returns the number of bad
    /// copies, and starts a checkpoint that rewrites them.
    pub(in crate::lane) async fn scrub_maps(&self, shard: ShardId) -> Result<u64, LaneError> {
        let slot = self.require_shard(shard)?;
        let current = |pack: ExtentId| {
            let tables = self.tables.borrow();
            let extent = tables.find(pack)?;
            let map = tables.info(extent).map?;
            Some((extent, map))
        };
        let mut damaged = 0;
        let reports = self.tables.borrow().extent_reports(slot);
        for report in reports {
            let pack = ExtentId { segment: shard.segment, index: report.index };
            let Some((extent, expected)) = current(pack) else { continue };
            for address in PackMap::addresses(&self.device.site.layout, extent, expected.slot) {
                let Err(cause) = self.read_map(address, pack, expected).await? else { continue };
                self.load_index(slot).await?;
                if current(pack) == Some((extent, expected)) {
                    self.tables.borrow_mut().maps.update(extent, |state| state.is_dirty = true);
                    self.device.report(BadCopy { address, cause });
                    damaged += 1;
                    self.journal.request_checkpoint();
                }
            }
        }
        Ok(damaged)
    }
}
