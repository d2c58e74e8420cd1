//! Keeps pack maps in memory and on the device (SNAPSHOTS L6).
//!
//! Like a checksum page, a map reflects only written records and may be newer than the journal tail. Every record sets
//! cells to absolute values, so replaying it on a newer map is harmless.

use std::cell::RefCell;
use std::collections::BTreeMap;

use ashlar_io::{Buffer, Bug, World};

use super::index::Location;
use crate::checksum::Checksum;
use crate::format::{BadBlock, Extent, MapRef, PackMap, Slot, Tag, TagKind};
use crate::ids::{Blocks, ExtentId, ShardId};
use crate::lane::checksum_io::has_page;
use crate::lane::tables::{ExtentInfo, Tables};
use crate::lane::{Inner, Lane, LaneError, ShardSlot, retry, try_for_each_concurrent};

/// The map of a pack in memory.
#[derive(Debug, Default)]
pub(in crate::lane) struct MapState {
    tags: PackMap,
    /// Tags from the journal, until recovery has read the checkpointed map.
    replayed: BTreeMap<u32, Tag>,
    is_dirty: bool,
}

impl Tables {
    /// Notes tags from the journal, if `extent` is a pack.
    pub(in crate::lane) fn replay_tags(&mut self, extent: Extent, cells: Blocks, tag: Tag) {
        if let Some(map) = self.maps.get_mut(&extent) {
            map.replayed.extend((cells.first()..cells.end()).zip(tag.per_cell()));
        }
    }

    /// Frees a cell if recovery has resolved it to `checksum` because its first write did not land. The block then has
    /// its previous version again (SNAPSHOTS L3).
    pub(in crate::lane) fn free_unlanded_cell(&mut self, extent: Extent, cell: u32, checksum: Checksum) {
        if checksum == Checksum::UNWRITTEN
            && let Some(map) = self.maps.get_mut(&extent)
        {
            map.replayed.insert(cell, Tag::FREE);
        }
    }

    /// Returns the logical extent and block with which the checksum of a physical block is seeded.
    pub(in crate::lane) fn logical_address(&self, extent: Extent, block: u32) -> (ExtentId, u32) {
        let id = self.info(extent).id;
        let map = self.maps.get(&extent);
        let tag = map.and_then(|map| map.replayed.get(&block).copied().or_else(|| map.tags.get(block)));
        let (index, block) = tag.map_or((id.index, block), Tag::address);
        (ExtentId { index, ..id }, block)
    }
}

impl<W: World> Inner<W> {
    /// Returns the tag of a cell, or `None` if `pack` is not an allocated pack or has no such cell.
    pub(in crate::lane) fn tag(&self, pack: ExtentId, cell: u32) -> Option<Tag> {
        let tables = self.tables.borrow();
        tables.maps.get(&pack.is_pack().then(|| tables.find(pack))??)?.tags.get(cell)
    }

    /// Returns the cells of a pack that are in use, with their tags.
    pub(super) fn used_cells(&self, pack: ExtentId) -> Vec<(u32, Tag)> {
        let tables = self.tables.borrow();
        let map = tables.find(pack).and_then(|extent| tables.maps.get(&extent));
        map.map(|map| map.tags.used().collect()).unwrap_or_default()
    }

    /// Makes the tags of a written record visible, if `id` is a pack.
    pub(super) fn publish_tags(&self, id: ExtentId, cells: Blocks, tag: Tag) {
        let mut tables = self.tables.borrow_mut();
        let Some(extent) = id.is_pack().then(|| tables.find(id)).flatten() else { return };
        let mut index = self.layers.index.borrow_mut();
        let (Some(index), Some(map)) =
            (index.get_mut(tables.info(extent).shard), tables.maps.get_mut(&extent))
        else {
            return;
        };
        for (block, new) in (cells.first()..cells.end()).zip(tag.per_cell()) {
            if let Some(old) = map.tags.get(block).filter(|old| *old != new) {
                map.tags.set(block, new);
                map.is_dirty = true;
                index.retag(Location { index: id.index, block }, old, new);
            }
        }
    }

    /// Applies the replayed tags and builds the index. This is the last step of recovery.
    pub(in crate::lane) fn index_packs(&self) {
        let packs: Vec<_> = self.tables.borrow().maps.keys().copied().collect();
        for map in self.tables.borrow_mut().maps.values_mut() {
            for (cell, tag) in std::mem::take(&mut map.replayed) {
                map.tags.set(cell, tag);
                map.is_dirty = true;
            }
        }
        for extent in packs {
            self.index_pack(extent);
            self.verify_unused_cells(extent);
        }
    }

    /// Adds a pack to the index.
    pub(in crate::lane) fn index_pack(&self, extent: Extent) {
        let (tables, mut index) = (self.tables.borrow(), self.layers.index.borrow_mut());
        let &ExtentInfo { id, shard, .. } = tables.info(extent);
        let index = index.get_or_insert(shard);
        index.add_pack(id.index);
        for (block, tag) in tables.maps.get(&extent).into_iter().flat_map(|map| map.tags.used()) {
            index.retag(Location { index: id.index, block }, Tag::FREE, tag);
        }
    }

    /// Removes a pack that is being freed from the index.
    pub(in crate::lane) fn unindex_pack(&self, extent: Extent) {
        let &ExtentInfo { id, shard, .. } = self.tables.borrow().info(extent);
        let mut index = self.layers.index.borrow_mut();
        for (block, tag) in self.used_cells(id) {
            index.get_or_insert(shard).retag(Location { index: id.index, block }, tag, Tag::FREE);
        }
        index.remove_pack(shard, id.index);
    }

    /// Marks the blocks of a suspect pack that hold no data as verified, because no read will (PROTOCOL S2).
    pub(in crate::lane) fn verify_unused_cells(&self, extent: Extent) {
        let &ExtentInfo { id, suspect, .. } = self.tables.borrow().info(extent);
        for cell in Blocks::ALL.singles().take_while(|_| suspect && id.is_pack()) {
            if self.tag(id, cell.first()).is_none_or(|tag| tag.kind != TagKind::Data) {
                self.mark_verified(extent, cell);
            }
        }
    }

    /// Reads the checkpointed maps, and returns the shard of each one that is lost (PROTOCOL S22). The journal must
    /// have been replayed: a pack that it frees may be overwritten.
    pub(in crate::lane) async fn load_maps(&self) -> Result<Vec<ShardSlot>, LaneError> {
        let (packs, lost) =
            (Vec::from_iter(self.tables.borrow().maps.keys().copied()), RefCell::new(Vec::new()));
        try_for_each_concurrent(packs, async |extent: Extent| {
            let &ExtentInfo { id: pack, shard, map: Some(expected), .. } = self.tables.borrow().info(extent) else {
                return Ok::<_, LaneError>(());
            };
            let [first, second] = PackMap::addresses(&self.site.layout, extent, expected.slot);
            let (tags, is_dirty) = match self.read_map(first, pack, expected).await? {
                Ok(tags) => (Ok(tags), false),
                Err(_) => (self.read_map(second, pack, expected).await?, true),
            };
            let tags = tags.unwrap_or_else(|error| {
                tracing::error!(device = %self.site.device, %pack, %error, "failed to read both copies of a pack map");
                lost.borrow_mut().push(shard);
                PackMap::default()
            });
            if let Some(map) = self.tables.borrow_mut().maps.get_mut(&extent) {
                (map.tags, map.is_dirty) = (tags, is_dirty);
            }
            Ok(())
        })
        .await?;
        Ok(lost.into_inner())
    }

    /// Reads one copy of a map. The outer error means that the device has failed.
    async fn read_map(
        &self,
        address: u64,
        pack: ExtentId,
        expected: MapRef,
    ) -> Result<Result<PackMap, BadBlock>, LaneError> {
        let buffer = self.world.spare_buffer(PackMap::BLOCKS);
        match retry::read(&self.world, &self.disk, address, buffer).await {
            (Ok(()), buffer) => Ok(PackMap::decode(&buffer, pack, expected)),
            (Err(error), _) => match self.read_failed(error).await {
                LaneError::Disk(_) => Ok(Err(BadBlock::Unreadable)),
                stopped => Err(stopped),
            },
        }
    }

    /// Writes the dirty maps. A checkpoint calls this once, so the slot that the current root refers to stays intact.
    pub(in crate::lane) async fn write_maps(&self) -> Result<(), LaneError> {
        let dirty: Vec<_> = self
            .tables
            .borrow()
            .maps
            .iter()
            .filter(|(_, map)| map.is_dirty)
            .map(|(extent, _)| *extent)
            .collect();
        try_for_each_concurrent(dirty, async |extent: Extent| self.write_map(extent).await).await
    }

    async fn write_map(&self, extent: Extent) -> Result<(), LaneError> {
        let mut buffer = self.world.spare_buffer(PackMap::BLOCKS);
        let written = {
            let mut tables = self.tables.borrow_mut();
            // The pack may have been freed, and its slab released, since the list was built.
            let Some(&ExtentInfo { id, map: old, .. }) = tables.owns(extent).then(|| tables.info(extent))
            else {
                return Ok(());
            };
            let Some(map) = tables.maps.get_mut(&extent) else { return Ok(()) };
            map.is_dirty = false;
            let slot = match old {
                Some(MapRef { slot: Slot::Even, .. }) if !self.world.bug(Bug::OneSlotPackMaps) => Slot::Odd,
                _ => Slot::Even,
            };
            MapRef { slot, crc: map.tags.encode(&mut buffer, id) }
        };
        let (_guard, data) = (self.io_guard(extent), buffer.freeze());
        for address in PackMap::addresses(&self.site.layout, extent, written.slot) {
            self.metadata_writes.update(|count| count + 1);
            retry::write(&self.world, &self.disk, address, &data).await?;
        }
        let mut tables = self.tables.borrow_mut();
        if has_page(tables.info(extent).state) {
            tables.modify(extent).map = Some(written);
        }
        Ok(())
    }
}

impl<W: World> Lane<W> {
    /// Verifies both copies of the maps of a shard's packs, which are otherwise read only when the lane opens. Returns
    /// the number of damaged copies, and starts a checkpoint that rewrites them from memory.
    ///
    /// # Errors
    /// Fails if the shard does not exist or the lane has stopped.
    pub async fn scrub_maps(&self, shard: ShardId) -> Result<u64, LaneError> {
        let (inner, slot) = (&self.0, self.0.require_shard(shard)?);
        let current = |pack: ExtentId| {
            let tables = inner.tables.borrow();
            tables.find(pack).and_then(|extent| Some((extent, tables.info(extent).map?)))
        };
        let mut damaged = 0;
        for report in self.extents_and_packs(slot) {
            let pack = ExtentId { segment: shard.segment, index: report.index };
            let Some((extent, expected)) = current(pack) else { continue };
            for address in PackMap::addresses(&inner.site.layout, extent, expected.slot) {
                if inner.read_map(address, pack, expected).await?.is_err()
                    && current(pack) == Some((extent, expected))
                    && let Some(map) = inner.tables.borrow_mut().maps.get_mut(&extent)
                {
                    map.is_dirty = true;
                    damaged += 1;
                    inner.request_checkpoint();
                }
            }
        }
        Ok(damaged)
    }
}
