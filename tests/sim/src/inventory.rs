//! What each block of a drive holds, learned by decoding the writes that the drive receives. The injector uses this to
//! aim at blocks that matter, and to tell the oracle what a damaged block described.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::BLOCK_BYTES;
use ashlar_sim::disk::{Content, Device};
use ashlar_sim::fault_matrix::Zone;
use ashlar_sim::tiny_layout::{first_copy, zone};
use ashlar_store::format::pack::PACK_CELLS;
use ashlar_store::format::{
    Area, DeviceId, JournalBlock, JournalHeader, Layout, PackMap, PhysicalExtent, Record, RootHeader, Slab,
    Slot, Superblock,
};
use ashlar_store::lane::JournalPosition;
use ashlar_store::{EXTENT_BLOCKS, ExtentId, ShardId, ShardIndex};

/// Position of the shard index within the extent index of a pack.
const PACK_SHARD_SHIFT: u32 = 24;

/// The kind of a stored block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Structure {
    Zone(Zone),
    /// These lie in the data zone.
    PackMap,
}

impl Structure {
    /// Returns the name under which a run counts the faults in this structure.
    pub(crate) fn coverage(self) -> &'static str {
        match self {
            Self::Zone(Zone::Superblock) => "damaged superblocks",
            Self::Zone(Zone::Catalog) => "damaged catalog blocks",
            Self::Zone(Zone::Root) => "damaged root blocks",
            Self::Zone(Zone::Journal) => "damaged journal blocks",
            Self::Zone(Zone::SlabHeader) => "damaged slab headers",
            Self::Zone(Zone::TablePage) => "damaged table pages",
            Self::Zone(Zone::ChecksumPage) => "damaged checksum pages",
            Self::Zone(Zone::Data) => "damaged data blocks",
            Self::PackMap => "damaged pack maps",
        }
    }
}

pub(crate) const DATA: Structure = Structure::Zone(Zone::Data);

/// The data that a damaged metadata block may have described.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Scope {
    Extent(ExtentId),
    Shard(ShardId),
    Lane(u32),
}

/// The last write to an address.
#[derive(Clone)]
pub(crate) struct Write {
    pub(crate) structure: Structure,
    pub(crate) previous: Content,
    pub(crate) content: Content,
    /// Position among all writes to the drive.
    order: u64,
    is_damaged: bool,
}

#[derive(Clone)]
pub(crate) struct Inventory {
    layout: Layout,
    id: DeviceId,
    count: u64,
    writes: BTreeMap<u64, Write>,
    /// The lane and header of each journal block.
    headers: BTreeMap<u64, (u32, JournalHeader)>,
    /// The lane and number of the last record about each data block.
    records: BTreeMap<u64, (u32, u64)>,
    /// Every shard that each lane has had.
    shards: BTreeSet<(u32, ShardId)>,
    /// The lane that last acquired each slab.
    slabs: BTreeMap<Slab, u32>,
    /// The last allocation of each extent.
    extents: BTreeMap<PhysicalExtent, ExtentId>,
    /// The extents that have been freed since. Like those that were never allocated, they may hold a write log.
    freed: BTreeSet<PhysicalExtent>,
}

impl Inventory {
    pub(crate) fn new(layout: Layout, id: DeviceId) -> Self {
        Self {
            layout,
            id,
            count: Default::default(),
            writes: Default::default(),
            headers: Default::default(),
            records: Default::default(),
            shards: Default::default(),
            slabs: Default::default(),
            extents: Default::default(),
            freed: Default::default(),
        }
    }

    pub(crate) fn record_write(&mut self, address: u64, previous: Content, content: &Content) {
        self.follow_growth(address, content);
        let structure = match zone(&self.layout, address) {
            Zone::Catalog if address == self.layout.scratch_block() => return,
            Zone::Data if self.is_pack_map(address) => Structure::PackMap,
            zone => Structure::Zone(zone),
        };
        self.count += 1;
        let content = content.clone();
        let order = self.count;
        if structure == Structure::Zone(Zone::Journal) {
            self.record_journal_block(address, &content);
        }
        // A copy in the write log matters only until its write has landed, so it always counts among the last writes.
        if self.extent_at(address).is_some_and(|(extent, _)| self.freed.contains(&extent)) {
            self.records.remove(&address);
        }
        self.writes.insert(address, Write { structure, previous, content, order, is_damaged: false });
    }

    /// Adopts a larger layout at the first write of its superblock.
    fn follow_growth(&mut self, address: u64, content: &Content) {
        if address + 1 < self.layout.device_blocks() {
            return;
        }
        let Some(Ok(superblock)) = content.bytes().map(|bytes| Superblock::decode(bytes, address)) else {
            return;
        };
        if superblock.layout.device_blocks() > self.layout.device_blocks() {
            for old in &self.layout.superblocks()[2..] {
                self.writes.remove(old);
            }
            self.layout = superblock.layout;
        }
    }

    /// Returns whether the back copies of the superblock can be found even if they are not at the end of the drive.
    pub(crate) fn has_front_superblock(&self) -> bool {
        !self.is_damaged(0) || !self.is_damaged(1)
    }

    fn is_pack_map(&self, address: u64) -> bool {
        let Some((extent, block)) = self.extent_at(address) else { return false };
        let is_pack =
            !self.freed.contains(&extent) && self.extents.get(&extent).is_some_and(|id| id.is_pack());
        is_pack && block >= PACK_CELLS
    }

    fn record_journal_block(&mut self, address: u64, content: &Content) -> Option<()> {
        let layout = self.layout;
        let lane = self.lane_at(address)?;
        self.headers.remove(&address);
        let block = JournalBlock::open(content.bytes()?, &layout, self.id, lane, address).ok()?;
        self.headers.insert(address, (lane, block.header));
        for (number, record) in block.records() {
            let mut describe = |extent, blocks: std::ops::Range<u32>| {
                self.records.extend(blocks.map(|block| (layout.extent_block(extent, block), (lane, number))));
            };
            match record {
                Record::Write { subject, blocks, .. } | Record::Placed { subject, blocks, .. } => {
                    describe(subject.extent, blocks.first()..blocks.end());
                    // A power loss may have undone the extent's release.
                    if !subject.carried {
                        self.freed.remove(&subject.extent);
                    }
                }
                Record::Resolved { extent, block, .. } => {
                    describe(extent, block.into()..u32::from(block) + 1)
                }
                Record::Allocate { subject, extent_id } => {
                    self.extents.insert(subject.extent, extent_id);
                    self.freed.remove(&subject.extent);
                }
                Record::Free { subject } if !subject.carried => {
                    self.freed.insert(subject.extent);
                }
                Record::Shard(entry) => {
                    self.shards.insert((lane, entry.shard));
                }
                Record::SlabAcquired { slab, .. } => {
                    self.slabs.insert(slab, lane);
                }
                _ => {}
            }
        }
        Some(())
    }

    /// Returns the lane of a root or journal block.
    fn lane_at(&self, address: u64) -> Option<u32> {
        let address = first_copy(&self.layout, address);
        (0..self.layout.lanes()).find(|lane| {
            let roots = Slot::BOTH.map(|slot| self.layout.root(*lane, slot));
            roots.iter().chain([&self.layout.journal(*lane)]).any(|area| area.range().contains(&address))
        })
    }

    fn slab_at(&self, address: u64) -> Option<Slab> {
        let offset = address.checked_sub(self.layout.geometry().slabs_first)?;
        let slab = Slab((offset / self.layout.slab_blocks()) as u32);
        self.layout.has_slab(slab).then_some(slab)
    }

    /// Returns the extent that contains `address`, and the block's index in it.
    fn extent_at(&self, address: u64) -> Option<(PhysicalExtent, u32)> {
        let offset =
            |extent| Some((extent, address.checked_sub(self.layout.extent_block(extent, 0))? as u32));
        let last = self.layout.extents_of(self.slab_at(address)?).filter_map(offset).last();
        last.filter(|(_, block)| *block < EXTENT_BLOCKS)
    }

    pub(crate) fn get(&self, address: u64) -> &Write {
        &self.writes[&address]
    }

    pub(crate) fn mark_damaged(&mut self, address: u64) {
        if let Some(write) = self.writes.get_mut(&address) {
            write.is_damaged = true;
        }
    }

    pub(crate) fn is_damaged(&self, address: u64) -> bool {
        self.writes.get(&address).is_some_and(|write| write.is_damaged)
    }

    /// Returns whether the last write to `address` has reached the drive and was not damaged.
    fn is_stored(&self, device: &Device, address: u64) -> bool {
        self.writes
            .get(&address)
            .is_some_and(|write| !write.is_damaged && device.peek(address) == write.content)
    }

    fn is_durable(&self, device: &Device, address: u64) -> bool {
        !device.is_cached(address) && self.is_stored(device, address)
    }

    /// Returns the header and the order of the newest journal block of a lane that replay is certain to reach.
    fn newest_durable(&self, device: &Device, lane: u32) -> Option<(JournalHeader, u64)> {
        let is_reachable = |newest: &JournalHeader| {
            (newest.acked_through + 1..=newest.sequence).all(|sequence| {
                let address = self.layout.journal_block(lane, sequence);
                let found = self.headers.get(&address).map(|(_, found)| (found.sequence, found.incarnation));
                found == Some((sequence, newest.incarnation)) && self.is_durable(device, address)
            })
        };
        let headers =
            self.headers.iter().filter(|(_, (other, header))| *other == lane && is_reachable(header));
        headers
            .map(|(address, (_, header))| (*header, self.writes[address].order))
            .max_by_key(|(_, order)| *order)
    }

    /// Returns the position of the last journal block that was written to a lane.
    pub(crate) fn newest_written(&self, lane: u32) -> JournalPosition {
        let headers = self.headers.values().filter(|(other, _)| *other == lane);
        let positions = headers.map(|(_, header)| JournalPosition {
            incarnation: header.incarnation,
            sequence: header.sequence,
        });
        positions.max().unwrap_or_default()
    }

    /// Returns the undamaged blocks, newest first.
    pub(crate) fn stored(&self, device: &Device) -> Vec<u64> {
        let mut stored = Vec::from_iter(self.writes.keys().copied().filter(|at| self.is_stored(device, *at)));
        stored.retain(|address| self.may_damage(*address));
        // Until an enlarged drive has grown, only a front copy tells where the back copies are.
        if device.disk_state().blocks > self.layout.device_blocks() {
            stored.retain(|address| *address > 1 || !self.is_damaged(address ^ 1));
        }
        stored.sort_by_key(|address| std::cmp::Reverse(self.writes[address].order));
        stored
    }

    /// Like [`Self::stored`], but without the drive's *last writes*: the data and journal blocks that no durable
    /// journal block confirms yet. After a crash, damage to those looks exactly like a write that was interrupted.
    pub(crate) fn confirmed(&self, device: &Device) -> Vec<u64> {
        let newest = Vec::from_iter((0..self.layout.lanes()).map(|lane| self.newest_durable(device, lane)));
        let is_confirmed = |address: &u64| {
            let write = &self.writes[address];
            match write.structure {
                DATA => self.records.get(address).is_some_and(|(lane, number)| {
                    newest[*lane as usize]
                        .is_some_and(|(header, order)| header.landed > *number && order > write.order)
                }),
                Structure::Zone(Zone::Journal) => self.headers.get(address).is_some_and(|(lane, own)| {
                    newest[*lane as usize].is_some_and(|(header, _)| header.acked_through >= own.sequence)
                }),
                _ => true,
            }
        };
        let durable = self.stored(device).into_iter().filter(|address| !device.is_cached(*address));
        durable.filter(is_confirmed).collect()
    }

    /// Returns `false` for a block that is damaged already, and for the last copy of a superblock. A drive without that
    /// cannot be identified, so it would simply be dead.
    pub(crate) fn may_damage(&self, address: u64) -> bool {
        let copies = self.layout.superblocks();
        !self.is_damaged(address)
            && !(0..copies.len()).any(|copy| copies[copy] == address && self.is_damaged(copies[copy ^ 2]))
    }

    /// Returns the block that has the other copy of the metadata at `address`. For a journal block, that is the next.
    pub(crate) fn other_copy(&self, address: u64) -> Option<u64> {
        match self.writes[&address].structure {
            Structure::Zone(Zone::Superblock | Zone::Data) => None,
            Structure::Zone(Zone::Journal) => {
                let (lane, header) = self.headers.get(&address)?;
                Some(self.layout.journal_block(*lane, header.sequence + 1))
            }
            Structure::Zone(_) => self
                .layout
                .copies(first_copy(&self.layout, address))
                .into_iter()
                .find(|copy| *copy != address),
            Structure::PackMap => {
                let (pack, _) = self.extent_at(address)?;
                let [first, second] = PackMap::addresses(&self.layout, pack, Slot::Even);
                Some(if address < second { address + (second - first) } else { address - (second - first) })
            }
        }
    }

    /// Returns whether a block in each copy of a catalog or root slot is damaged.
    fn is_slot_lost(&self, slot: Area) -> bool {
        let is_damaged = |first| (first..first + slot.blocks).any(|at| self.is_damaged(at));
        self.layout.copies(slot.first).into_iter().all(is_damaged)
    }

    /// Returns whether a damaged journal block is among the last writes, or next to another damaged one, so that some
    /// records may have no copy (PROTOCOL S5).
    fn has_lost_records(&self, device: &Device, address: u64) -> bool {
        let Some(&(lane, JournalHeader { sequence, .. })) = self.headers.get(&address) else { return true };
        let newest = self.newest_durable(device, lane);
        let neighbors = [sequence - 1, sequence + 1].map(|other| self.layout.journal_block(lane, other));
        newest.is_none_or(|(newest, _)| newest.acked_through < sequence)
            || neighbors.into_iter().any(|neighbor| self.is_damaged(neighbor))
    }

    /// Returns what may be lost with the damaged metadata block at `address`. That is nothing as long as its other copy
    /// is undamaged (PROTOCOL S32).
    pub(crate) fn scope(&self, device: &Device, address: u64) -> Option<Scope> {
        let contents_of = |extent| {
            let id: ExtentId = *self.extents.get(&extent)?;
            // The top bit marks a pack.
            let pack_index = id.index.0 & (u32::MAX >> 1);
            let shard = ShardId { segment: id.segment, index: ShardIndex(pack_index >> PACK_SHARD_SHIFT) };
            Some(if id.is_pack() { Scope::Shard(shard) } else { Scope::Extent(id) })
        };
        match self.writes[&address].structure {
            Structure::Zone(Zone::Superblock | Zone::Catalog | Zone::SlabHeader | Zone::Data) => None,
            Structure::Zone(Zone::Root) => {
                let lane = self.lane_at(address)?;
                let is_lost = |slot| self.is_slot_lost(self.layout.root(lane, slot));
                Slot::BOTH.into_iter().any(is_lost).then_some(Scope::Lane(lane))
            }
            Structure::Zone(Zone::Journal) => {
                self.has_lost_records(device, address).then_some(Scope::Lane(self.lane_at(address)?))
            }
            Structure::Zone(Zone::TablePage | Zone::ChecksumPage)
                if !self.is_damaged(self.other_copy(address)?) =>
            {
                None
            }
            Structure::Zone(Zone::TablePage) => {
                self.slabs.get(&self.slab_at(address)?).copied().map(Scope::Lane)
            }
            Structure::Zone(Zone::ChecksumPage) => {
                let pages = |extent| Slot::BOTH.map(|slot| self.layout.checksum_page(extent, slot));
                let mut extents = self.layout.extents_of(self.slab_at(address)?);
                contents_of(
                    extents.find(|extent| pages(*extent).contains(&first_copy(&self.layout, address)))?,
                )
            }
            Structure::PackMap => {
                let (pack, _) = self.extent_at(address)?;
                let is_damaged =
                    |first| (first..first + PackMap::BLOCKS as u64).any(|at| self.is_damaged(at));
                let is_lost = |slot| PackMap::addresses(&self.layout, pack, slot).into_iter().all(is_damaged);
                if Slot::BOTH.into_iter().any(is_lost) { contents_of(pack) } else { None }
            }
        }
    }

    pub(crate) fn has_lost_catalog(&self) -> bool {
        Slot::BOTH.into_iter().any(|slot| self.is_slot_lost(self.layout.catalog(slot)))
    }

    /// Returns whether a lane has no valid root, which makes the drive unusable (PROTOCOL S22). Both copies of one may
    /// be damaged while a crash has interrupted the write of the other.
    pub(crate) fn has_lost_roots(&self, device: &Device) -> bool {
        let is_valid = |lane, slot, first: u64| {
            let area = first..first + self.layout.root(lane, slot).blocks;
            let blocks = area.clone().map(|at| device.peek(at).bytes().unwrap_or(&[0; BLOCK_BYTES]).to_vec());
            let bytes = Vec::from_iter(blocks.flatten());
            let (first, body) = bytes.split_at(BLOCK_BYTES);
            let header = RootHeader::decode(first, &self.layout, self.id, lane, slot);
            !area.into_iter().any(|at| self.is_damaged(at))
                && header.and_then(|header| header.decode_body(body, &self.layout)).is_ok()
        };
        let has_valid_copy = |lane, slot| {
            let copies = self.layout.copies(self.layout.root(lane, slot).first);
            copies.into_iter().any(|first| is_valid(lane, slot, first))
        };
        (0..self.layout.lanes()).any(|lane| {
            Slot::BOTH.into_iter().any(|slot| self.is_slot_lost(self.layout.root(lane, slot)))
                && !Slot::BOTH.into_iter().any(|slot| has_valid_copy(lane, slot))
        })
    }

    pub(crate) fn has_data(&self) -> bool {
        !self.extents.is_empty()
    }

    pub(crate) fn has_shard(&self, lane: u32, shard: ShardId) -> bool {
        self.shards.contains(&(lane, shard))
    }
}
