//! Journal replay. Records are applied to the tables as soon as the landed watermark covers them (PROTOCOL S1).

use std::collections::VecDeque;
use std::sync::Arc;

use ashlar_io::World;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use super::landed_writes::LandedWrites;
use crate::checksum::Checksum;
use crate::format::shard::ShardSlot;
use crate::format::{
    ChangeSubject, JournalBlock, LaneDamage, PhysicalExtent, Record, RecordChecksums, ShardEntry, Slab, Tag,
};
use crate::ids::{Blocks, ExtentId, Version};
use crate::lane::checksum_cache::ChecksumCache;
use crate::lane::damage::state::Damage;
use crate::lane::slabs::{Claim, SlabMap};
use crate::lane::tables::Tables;
use crate::lane::tables::extents::ExtentState;
use crate::lane::tables::shards::{ShardState, Uncommitted, UncommittedKind};

/// An extent record, queued in journal order until the landed watermark passes it.
pub(super) enum PendingRecord {
    Write {
        subject: ChangeSubject,
        blocks: Blocks,
        checksums: SmallVec<Checksum, 4>,
        log_address: Option<u64>,
    },
    /// Gives blocks a checksum that stands for no data.
    Zero {
        subject: ChangeSubject,
        blocks: Blocks,
        checksum: Checksum,
    },
    /// Sets the tags of cells. Has no effect on a home extent.
    Tags {
        extent: PhysicalExtent,
        cells: Blocks,
        tag: Tag,
    },
    Allocate {
        subject: ChangeSubject,
        extent_id: ExtentId,
    },
    Free {
        subject: ChangeSubject,
    },
    Imported {
        extent: PhysicalExtent,
        version: Version,
    },
    Resolved {
        extent: PhysicalExtent,
        block: u32,
        checksum: Checksum,
    },
}

/// State accumulated during journal replay.
pub(super) struct Replay {
    pub(super) tables: Tables,
    pub(super) cache: ChecksumCache,
    /// Records whose data is not known to have landed, with their numbers.
    pub(super) window: VecDeque<(u64, PendingRecord)>,
    /// Records above the commit watermark, by shard.
    pub(super) tails: FxHashMap<ShardSlot, Vec<Uncommitted>>,
    /// Slabs with a journaled release, and their generations before it.
    pub(super) released: Vec<(Slab, u64)>,
    /// Owned slabs whose headers were lost, and their generations.
    pub(super) lost_headers: Vec<(Slab, u64)>,
    /// A slab that is also owned by another lane, and that lane.
    pub(super) conflict: Option<(Slab, u32)>,
    pub(super) damage: Damage,
    landed_writes: LandedWrites,
    lane: u32,
    slabs: Arc<SlabMap>,
}

impl Replay {
    pub(super) fn new(
        tables: Tables,
        cache: ChecksumCache,
        lane: u32,
        slabs: Arc<SlabMap>,
        lost_headers: Vec<(Slab, u64)>,
        damage: LaneDamage,
    ) -> Self {
        Self {
            tables,
            cache,
            window: VecDeque::new(),
            tails: FxHashMap::default(),
            released: Vec::new(),
            lost_headers,
            conflict: None,
            damage: Damage::new(damage),
            landed_writes: LandedWrites::default(),
            lane,
            slabs,
        }
    }

    /// Replays one block. Its landed watermark may also cover its own records, whose data can complete while the block
    /// waits to be submitted.
    pub(super) fn block(&mut self, block: &JournalBlock<'_>) {
        self.apply_landed(block.header.landed);
        for (number, record) in block.records() {
            self.replay_record(number, &record);
        }
        self.apply_landed(block.header.landed);
    }

    fn apply_landed(&mut self, landed: u64) {
        while let Some((number, _)) = self.window.front() {
            if *number >= landed {
                break;
            }
            let Some((_, record)) = self.window.pop_front() else { break };
            let Self { tables, cache, landed_writes, .. } = self;
            match &record {
                PendingRecord::Write { subject, blocks, checksums, .. } => {
                    if landed_writes.push(subject, *blocks, checksums) {
                        landed_writes.apply_region(subject.extent, tables, cache);
                    }
                }
                // Tags commute with writes.
                PendingRecord::Tags { .. } => apply(tables, cache, &record, WriteState::Landed),
                _ => {
                    landed_writes.apply_region(record.extent(), tables, cache);
                    apply(tables, cache, &record, WriteState::Landed);
                }
            }
        }
    }

    /// Applies the remaining landed writes after the last block.
    pub(super) async fn finish(&mut self, world: &impl World) {
        while self.landed_writes.apply_next(&mut self.tables, &mut self.cache) {
            world.yield_now().await;
        }
    }

    fn replay_record(&mut self, number: u64, record: &Record<'_>) {
        match record {
            &Record::Write { subject, blocks, checksums, log_address } => {
                let kind = UncommittedKind::Write { blocks, checksums: checksums.iter().collect() };
                self.track_uncommitted(number, subject, kind);
                if !subject.carried {
                    self.window
                        .push_back((number, PendingRecord::write(subject, blocks, checksums, log_address)));
                }
            }
            Record::Zero { subject, blocks } => {
                let kind = UncommittedKind::Zero { blocks: *blocks };
                self.track_uncommitted(number, *subject, kind);
                if !subject.carried {
                    let subject = *subject;
                    let blocks = *blocks;
                    let checksum = Checksum::ZERO;
                    self.window.push_back((number, PendingRecord::Zero { subject, blocks, checksum }));
                }
            }
            // A placement affects checksums exactly like a write or zero record (SNAPSHOTS L3).
            &Record::Placed { subject, blocks, tag, checksums, log_address } => {
                let record = match tag.kind.marker() {
                    Some(checksum) => PendingRecord::Zero { subject, blocks, checksum },
                    None => PendingRecord::write(subject, blocks, checksums, log_address),
                };
                let tags = PendingRecord::Tags { extent: subject.extent, cells: blocks, tag };
                self.window.push_back((number, tags));
                self.window.push_back((number, record));
            }
            &Record::Updated { subject, tag: Tag { kind, layer, blocks, .. }, checksums } => {
                let checksums = checksums.iter().collect();
                self.track_uncommitted(
                    number,
                    subject,
                    UncommittedKind::Layered { kind, layer, blocks, checksums },
                );
            }
            Record::Allocate { subject, extent_id } => {
                self.window.push_back((
                    number,
                    PendingRecord::Allocate { subject: *subject, extent_id: *extent_id },
                ));
            }
            Record::Free { subject } => {
                self.track_uncommitted(number, *subject, UncommittedKind::Free);
                if !subject.carried {
                    self.window.push_back((number, PendingRecord::Free { subject: *subject }));
                }
            }
            Record::Empty { shard, version, .. } => {
                self.track_uncommitted(
                    number,
                    ChangeSubject::empty(*shard, *version),
                    UncommittedKind::Empty,
                );
            }
            Record::Resolved { extent, block, checksum } => {
                let resolved =
                    PendingRecord::Resolved { extent: *extent, block: (*block).into(), checksum: *checksum };
                self.window.push_back((number, resolved));
            }
            Record::Imported { extent, version } => {
                self.window
                    .push_back((number, PendingRecord::Imported { extent: *extent, version: *version }));
            }
            Record::Damaged { shard } => self.damage.apply_damaged(number, *shard),
            Record::Repaired(repaired) => self.damage.apply_repaired(number, repaired),
            Record::Committed { shard, version } => self.mark_committed(*shard, *version),
            Record::Shard(entry) => self.shard_updated(entry),
            Record::ShardRemoved { shard } => self.shard_removed(number, *shard),
            Record::SlabAcquired { slab, generation } => self.slab_acquired(*slab, *generation),
            Record::SlabReleased { slab, generation } => {
                let owned = self.tables.slabs.get(*slab).is_some_and(|state| state.generation == *generation);
                if owned {
                    self.clear_slab(*slab);
                    self.tables.remove_slab(*slab);
                    self.released.push((*slab, *generation));
                }
            }
        }
    }

    fn shard_updated(&mut self, entry: &ShardEntry) {
        let mut state = ShardState::from_entry(entry);
        if let Some(known) = self.tables.shards.get(&entry.slot)
            && known.id == state.id
        {
            state.commit(known.committed);
        }
        self.tables.add_shard(entry.slot, state);
        self.mark_committed(entry.slot, entry.committed);
    }

    fn shard_removed(&mut self, number: u64, shard: ShardSlot) {
        if let Some(state) = self.tables.shards.get(&shard) {
            self.damage.apply_removal(number, state.id);
        }
        self.tables.remove_shard(shard);
        self.tails.remove(&shard);
    }

    /// Replays a slab acquisition. The header is written before the record, so an older header means that the current
    /// one was lost.
    fn slab_acquired(&mut self, slab: Slab, generation: u64) {
        if self.tables.slabs.get(slab).is_some() {
            return;
        }
        match self.slabs.claim(slab, self.lane, generation) {
            Claim::HeaderLost => {
                let pages = vec![None; self.tables.layout.table_pages() as usize];
                self.tables.add_slab(slab, generation, pages, &[]);
                self.lost_headers.push((slab, generation));
            }
            Claim::Conflict(other) => self.conflict = Some((slab, other)),
            Claim::Confirmed | Claim::Outdated => {}
        }
    }

    /// Drops the pending records of a released slab and frees its extents. Only empty slabs are released, but the free
    /// records may still be pending.
    fn clear_slab(&mut self, slab: Slab) {
        let layout = self.tables.layout;
        self.window.retain(|(_, record)| layout.slab_of(record.extent()).0 != slab);
        for extent in layout.extents_of(slab) {
            self.cache.remove(extent);
            if self.tables.info(extent).state != ExtentState::Free {
                self.tables.finish_free(extent);
            }
        }
    }

    fn mark_committed(&mut self, shard: ShardSlot, version: Version) {
        if let Some(state) = self.tables.shards.get_mut(&shard) {
            state.commit(version);
        }
        if let Some(tail) = self.tails.get_mut(&shard) {
            tail.retain(|record| record.subject.version > version);
        }
    }

    fn track_uncommitted(&mut self, record: u64, subject: ChangeSubject, kind: UncommittedKind) {
        let Some(state) = self.tables.shards.get(&subject.shard) else { return };
        if subject.version <= state.committed {
            return;
        }
        let tail = self.tails.entry(subject.shard).or_default();
        // A record appears twice if it was carried forward by an interrupted checkpoint.
        if subject.carried || matches!(kind, UncommittedKind::Empty) {
            let is_same =
                |old: &ChangeSubject| old.version == subject.version && old.origin == subject.origin;
            if let Some(old) = tail.iter_mut().find(|old| is_same(&old.subject)) {
                old.record = record;
                return;
            }
        }
        tail.push(Uncommitted { record, subject, kind });
    }
}

impl PendingRecord {
    fn write(
        subject: ChangeSubject,
        blocks: Blocks,
        checksums: RecordChecksums<'_>,
        log_address: Option<u64>,
    ) -> Self {
        Self::Write { subject, blocks, checksums: checksums.iter().collect(), log_address }
    }

    pub(super) fn extent(&self) -> PhysicalExtent {
        match self {
            PendingRecord::Write { subject, .. }
            | PendingRecord::Zero { subject, .. }
            | PendingRecord::Allocate { subject, .. }
            | PendingRecord::Free { subject } => subject.extent,
            PendingRecord::Tags { extent, .. }
            | PendingRecord::Imported { extent, .. }
            | PendingRecord::Resolved { extent, .. } => *extent,
        }
    }
}

/// Whether a record's checksums can be trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteState {
    /// The data has landed.
    Landed,
    /// The data on disk must be checked; see the `verify` module.
    InDoubt,
}

/// Applies one record to the tables.
pub(super) fn apply(
    tables: &mut Tables,
    cache: &mut ChecksumCache,
    record: &PendingRecord,
    write_state: WriteState,
) {
    let extent = record.extent();
    if !tables.owns(extent) {
        return;
    }
    if let PendingRecord::Allocate { extent_id, subject } = record {
        cache.remove(extent);
        tables.assign(extent, *extent_id, subject.shard, ExtentState::Allocated);
        tables.modify(extent).last = subject.version;
        return;
    }
    debug_assert!(
        matches!(tables.info(extent).state, ExtentState::Free | ExtentState::Allocated),
        "no extent is in transition during replay"
    );
    // The table is newer than this record and the extent has since been freed.
    if tables.info(extent).state != ExtentState::Allocated {
        return;
    }
    match record {
        PendingRecord::Allocate { .. } => {}
        PendingRecord::Free { .. } => {
            cache.remove(extent);
            tables.finish_free(extent);
        }
        PendingRecord::Resolved { block, checksum, .. } => {
            if write_state == WriteState::Landed {
                cache.set(extent, *block, *checksum);
                tables.free_unlanded_cell(extent, *block, *checksum);
            }
        }
        PendingRecord::Tags { cells, tag, .. } => tables.replay_tags(extent, *cells, *tag),
        PendingRecord::Imported { version, .. } => {
            let info = tables.modify(extent);
            info.last = info.last.max(*version);
        }
        // The checksums are set by `LandedWrites` or, if in doubt, by the `verify` module.
        PendingRecord::Write { subject, .. } => {
            let info = tables.modify(extent);
            info.last = info.last.max(subject.version);
        }
        PendingRecord::Zero { subject, blocks, checksum } => {
            for block in blocks.first()..blocks.end() {
                cache.set(extent, block, *checksum);
            }
            let info = tables.modify(extent);
            info.last = info.last.max(subject.version);
        }
    }
}
