//! In-memory state of a lane: slabs, extents and shards.
//!
//! This state may be ahead of the durable journal. Checkpoints write only [`ExtentInfo::entry`], which never is.

use std::collections::{BTreeSet, VecDeque};

use ashlar_io::{SegmentIndex, VolumeId};
use rustc_hash::{FxHashMap, FxHashSet};
use smallvec::SmallVec;
use uuid::Uuid;

use super::census::{Census, Listing};
use super::pack_maps::PackMaps;
use super::types::{Occupancy, ShardSlot, ShardStage, Space, TailKind, TailRecord, Verdict};
use crate::checksum::Checksum;
use crate::format::{
    Allocation, ChangeSubject, Entry, Layout, MapRef, PageRef, PhysicalExtent, ShardEntry, Slab, TagKind,
};
use crate::ids::{Blocks, ExtentId, ExtentIndex, Layer, SegmentId, ShardId, Version};

/// Maximum number of checksum vectors kept for reuse by large writes.
const SPARE_CHECKSUM_VECTORS: usize = 1024;

/// The checksums of one write, stored inline for up to 16 KiB of data.
pub(super) type WriteChecksums = SmallVec<[Checksum; 4]>;

/// Allocation state of a physical extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExtentState {
    /// Available for allocation.
    Free,
    /// Reserved for staged writes (PROTOCOL S9). Checkpointed as free.
    Staging,
    /// Allocated, but the record is not durable yet. Checkpointed as free.
    Allocating,
    /// In use.
    Allocated,
    /// Freed, but the record is not durable yet. Checkpointed as allocated (PROTOCOL S7).
    Freeing,
    /// Freed, but not reusable until in-flight I/O completes (PROTOCOL S7).
    Draining,
}

impl ExtentState {
    /// Returns whether an extent in this state needs its checksum page. `Freeing` does, because a crash before the free
    /// record is durable restores the extent (PROTOCOL S7).
    pub(super) fn has_page(self) -> bool {
        matches!(self, Self::Allocated | Self::Allocating | Self::Freeing)
    }
}

/// Whether an extent is open for overwrites.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OpenState {
    /// An open record must be journaled first.
    Closed,
    /// The open record is being written.
    Opening,
    /// Overwrites may proceed.
    Open,
}

/// In-memory state of a physical extent.
#[derive(Debug, Clone)]
pub(super) struct ExtentInfo {
    pub(super) state: ExtentState,
    pub(super) id: ExtentId,
    pub(super) shard: ShardSlot,
    pub(super) last: Version,
    pub(super) open: OpenState,
    /// Open at a crash and not verified since (PROTOCOL S2).
    pub(super) suspect: bool,
    /// Newest checksum page generation. `page_crc` is set if the current allocation has a page.
    pub(super) page_generation: u64,
    pub(super) page_crc: Option<u32>,
    /// The on-disk map of a pack.
    pub(super) map: Option<MapRef>,
    /// Number of I/Os in flight.
    pub(super) in_flight: u32,
    /// The lane's tick counter at the last write.
    pub(super) last_write: u64,
    /// What the table page on the device lists.
    pub(super) listed: Option<Listing>,
}

impl ExtentInfo {
    fn from_entry(entry: &Entry) -> Self {
        let nil_id = ExtentId {
            segment: SegmentId { volume: VolumeId(Uuid::nil()), index: SegmentIndex::FIRST },
            index: ExtentIndex::FIRST,
        };
        let allocation = entry.allocation;
        Self {
            state: if allocation.is_some() { ExtentState::Allocated } else { ExtentState::Free },
            id: allocation.map_or(nil_id, |allocation| allocation.extent),
            shard: allocation.map_or(ShardSlot(0), |allocation| allocation.shard),
            last: allocation.map_or(Version::ZERO, |allocation| allocation.last),
            open: if allocation.is_some_and(|allocation| allocation.open) {
                OpenState::Open
            } else {
                OpenState::Closed
            },
            suspect: allocation.is_some_and(|allocation| allocation.suspect),
            page_generation: entry.page_generation,
            page_crc: allocation.and_then(|allocation| allocation.page_crc),
            map: allocation.and_then(|allocation| allocation.map),
            in_flight: 0,
            last_write: 0,
            listed: Listing::of(entry),
        }
    }

    /// Returns the table entry to checkpoint. Allocations and frees appear only once their records are durable.
    pub(super) fn entry(&self) -> Entry {
        let allocation =
            matches!(self.state, ExtentState::Allocated | ExtentState::Freeing).then_some(Allocation {
                extent: self.id,
                shard: self.shard,
                last: self.last,
                open: self.open != OpenState::Closed,
                suspect: self.suspect,
                page_crc: self.page_crc,
                map: self.map,
            });
        Entry { page_generation: self.page_generation, allocation }
    }

    /// Returns the reference to the on-disk checksum page, if any.
    pub(super) fn page(&self) -> Option<PageRef> {
        Some(PageRef { generation: self.page_generation, crc: self.page_crc? })
    }

    /// Returns whether the extent can be closed: open, not suspect and without I/O in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.open != OpenState::Closed
            && self.in_flight == 0
            && !self.suspect
            && self.state == ExtentState::Allocated
    }

    fn clear(&mut self) {
        self.suspect = false;
        self.page_crc = None;
        self.map = None;
        self.last = Version::ZERO;
    }
}

/// A slab that the lane owns.
#[derive(Debug)]
pub(super) struct SlabState {
    /// Owner generation, which tells this ownership of the slab from earlier ones (PROTOCOL S7).
    pub(super) generation: u64,
    pub(super) extents: Vec<ExtentInfo>,
    /// Table page references for the root.
    pub(super) pages: Vec<Option<PageRef>>,
    /// Dirty flag of each table page.
    pub(super) dirty: Vec<bool>,
    /// Number of table page writes in flight.
    pub(super) writing: u32,
}

/// The slabs of a lane, indexed by slab number because each write does several lookups.
#[derive(Debug, Default)]
pub(super) struct Slabs(Vec<Option<SlabState>>);

impl Slabs {
    #[inline]
    pub(super) fn get(&self, slab: Slab) -> Option<&SlabState> {
        self.0.get(slab.0 as usize)?.as_ref()
    }

    #[inline]
    pub(super) fn get_mut(&mut self, slab: Slab) -> Option<&mut SlabState> {
        self.0.get_mut(slab.0 as usize)?.as_mut()
    }

    /// Inserts a slab, or removes it if `state` is `None`.
    fn set(&mut self, slab: Slab, state: Option<SlabState>) {
        let index = slab.0 as usize;
        if self.0.len() <= index {
            self.0.resize_with(index + 1, || None);
        }
        self.0[index] = state;
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (Slab, &SlabState)> {
        let all = self.0.iter().enumerate();
        all.filter_map(|(slab, state)| Some((Slab(slab as u32), state.as_ref()?)))
    }
}

/// Operation of an uncommitted record.
#[derive(Debug, Clone)]
pub(super) enum UncommittedKind {
    Write {
        blocks: Blocks,
        checksums: WriteChecksums,
    },
    Zero {
        blocks: Blocks,
    },
    Free,
    /// An unused sequence number. Only the subject's shard and version are meaningful.
    Empty,
    /// A change to a layer. The subject's physical extent is meaningless.
    Layered {
        kind: TagKind,
        layer: Layer,
        blocks: Blocks,
        checksums: WriteChecksums,
    },
}

/// A record above its shard's commit watermark (PROTOCOL S1).
#[derive(Debug, Clone)]
pub(super) struct Uncommitted {
    /// Record number, updated when the record is carried forward.
    pub(super) record: u64,
    pub(super) subject: ChangeSubject,
    pub(super) kind: UncommittedKind,
}

impl Uncommitted {
    /// Converts to a [`TailRecord`] with all blocks marked valid.
    pub(super) fn report(&self) -> TailRecord {
        let kind = match &self.kind {
            UncommittedKind::Write { blocks, checksums } => {
                let checksums = checksums.iter().map(|checksum| (*checksum, Verdict::Valid)).collect();
                TailKind::Write { blocks: *blocks, checksums }
            }
            UncommittedKind::Zero { blocks } => TailKind::Zero { blocks: *blocks },
            UncommittedKind::Free => TailKind::Free,
            UncommittedKind::Empty | UncommittedKind::Layered { .. } => TailKind::Empty,
        };
        let ChangeSubject { index, version, origin, .. } = self.subject;
        TailRecord { extent: index, version, origin, kind }
    }
}

/// Per-shard state of a lane.
#[derive(Debug)]
pub(super) struct ShardState {
    pub(super) id: ShardId,
    pub(super) committed: Version,
    pub(super) base: Version,
    pub(super) single: bool,
    pub(super) stage: ShardStage,
    pub(super) uncommitted: VecDeque<Uncommitted>,
    /// Whether the shard is queued in [`Tables::pending_marks`].
    pub(super) mark_pending: bool,
}

impl ShardState {
    pub(super) fn new(id: ShardId) -> Self {
        Self {
            id,
            committed: Version::ZERO,
            base: Version::ZERO,
            single: false,
            stage: ShardStage::Live,
            uncommitted: VecDeque::new(),
            mark_pending: false,
        }
    }

    /// Restores a shard from a root entry or journal record.
    pub(super) fn from_entry(entry: &ShardEntry) -> Self {
        Self {
            id: entry.shard,
            committed: entry.committed,
            base: entry.base,
            single: entry.single,
            stage: entry.stage,
            uncommitted: VecDeque::new(),
            mark_pending: false,
        }
    }

    /// Returns the shard's on-disk entry.
    pub(super) fn entry(&self, slot: ShardSlot) -> ShardEntry {
        ShardEntry {
            shard: self.id,
            slot,
            single: self.single,
            committed: self.committed,
            base: self.base,
            stage: self.stage,
        }
    }

    fn assert_consistent(&self) {
        let versions = self.uncommitted.iter().map(|record| record.subject.version);
        debug_assert!(versions.clone().is_sorted(), "uncommitted records are in version order");
        debug_assert!(
            versions.min().is_none_or(|oldest| oldest > self.committed),
            "committed records are dropped"
        );
    }

    /// Returns the version of the newest replicated change.
    pub(super) fn newest_version(&self) -> Version {
        self.uncommitted.back().map_or(self.committed, |record| record.subject.version)
    }

    /// Advances the commit watermark to `version`. Returns whether it moved.
    pub(super) fn commit(&mut self, version: Version) -> bool {
        self.commit_with(version, drop)
    }

    /// Like [`ShardState::commit`], and passes the heap-allocated checksums of committed writes to `release`.
    #[inline]
    fn commit_with(&mut self, version: Version, mut release: impl FnMut(WriteChecksums)) -> bool {
        if version <= self.committed {
            return false;
        }
        self.committed = version;
        while let Some(record) = self.uncommitted.front_mut()
            && record.subject.version <= version
        {
            // Moving the whole record out can compile to a copy byte by byte, which costs a tenth of a write.
            if let UncommittedKind::Write { checksums, .. } | UncommittedKind::Layered { checksums, .. } =
                &mut record.kind
                && checksums.spilled()
            {
                release(std::mem::take(checksums));
            }
            self.uncommitted.pop_front();
        }
        debug_assert!(
            self.uncommitted.back().is_none_or(|newest| newest.subject.version > version),
            "a commit drops all records up to its version"
        );
        if self.uncommitted.is_empty() {
            // Rewinds the ring, so that the next records reuse memory that is in the CPU cache.
            self.uncommitted.clear();
        }
        true
    }

    /// Retains a record, sorted by version, until it is committed. Records usually arrive in order, except those that
    /// waited for an extent to be allocated.
    #[inline]
    pub(super) fn track_uncommitted(&mut self, record: Uncommitted) {
        let version = record.subject.version;
        if version <= self.committed {
            return;
        }
        let later = self.uncommitted.iter().rev().take_while(|other| other.subject.version > version).count();
        match later {
            0 => self.uncommitted.push_back(record),
            _ => self.uncommitted.insert(self.uncommitted.len() - later, record),
        }
    }
}

/// Maps logical to physical extents and lists the extents of each shard.
#[derive(Debug, Default)]
struct ExtentMap {
    by_id: FxHashMap<ExtentId, PhysicalExtent>,
    by_shard: FxHashMap<ShardSlot, FxHashSet<PhysicalExtent>>,
    /// Number of times that an extent or a shard was added or removed.
    changes: u64,
    /// Number of extents in each slab that has any.
    by_slab: FxHashMap<Slab, u32>,
    extents_per_slab: u32,
}

impl ExtentMap {
    fn insert(&mut self, id: ExtentId, shard: ShardSlot, extent: PhysicalExtent) {
        self.changes += 1;
        self.by_id.insert(id, extent);
        if self.by_shard.entry(shard).or_default().insert(extent) {
            *self.by_slab.entry(Slab(extent.0 / self.extents_per_slab)).or_default() += 1;
        }
    }

    /// Removes the mapping for `id` if it still points to `extent`.
    fn remove(&mut self, id: ExtentId, shard: ShardSlot, extent: PhysicalExtent) {
        self.changes += 1;
        if self.by_id.get(&id) == Some(&extent) {
            self.by_id.remove(&id);
        }
        let slab = Slab(extent.0 / self.extents_per_slab);
        if self.by_shard.entry(shard).or_default().remove(&extent)
            && let Some(count @ 2..) = self.by_slab.remove(&slab)
        {
            self.by_slab.insert(slab, count - 1);
        }
    }
}

/// All in-memory tables of a lane.
#[derive(Debug)]
pub(super) struct Tables {
    pub(super) layout: Layout,
    pub(super) slabs: Slabs,
    index: ExtentMap,
    free: BTreeSet<PhysicalExtent>,
    pub(super) shards: FxHashMap<ShardSlot, ShardState>,
    by_shard: FxHashMap<ShardId, ShardSlot>,
    /// Shards whose commit watermark has yet to be journaled.
    pub(super) pending_marks: VecDeque<ShardSlot>,
    /// Number of extents that are not closed.
    pub(super) open_extents: usize,
    spare_checksums: Vec<WriteChecksums>,
    /// Number of extents reserved for staging.
    staging_extents: u64,
    pub(super) maps: PackMaps,
    pub(super) census: Census,
}

impl Tables {
    pub(super) fn new(layout: Layout) -> Self {
        Self {
            layout,
            slabs: Slabs::default(),
            index: ExtentMap { extents_per_slab: layout.extents_per_slab(), ..ExtentMap::default() },
            free: BTreeSet::new(),
            shards: FxHashMap::default(),
            by_shard: FxHashMap::default(),
            pending_marks: VecDeque::new(),
            open_extents: 0,
            spare_checksums: Vec::new(),
            staging_extents: 0,
            maps: PackMaps::default(),
            census: Census::default(),
        }
    }

    /// Asserts that the free list, the index and the counters agree with the state of each extent.
    pub(super) fn assert_consistent(&self) {
        let mut free = 0;
        let mut open = 0;
        let mut staging = 0;
        let mut listed = 0;
        let mut packs = 0;
        for (extent, info) in self.extents() {
            let is_free = info.state == ExtentState::Free;
            debug_assert_eq!(self.free.contains(&extent), is_free, "only free extents can be allocated");
            debug_assert!(!is_free || info.in_flight == 0, "a free extent has no I/O in flight");
            free += usize::from(is_free);
            open += usize::from(info.open != OpenState::Closed);
            staging += u64::from(info.state == ExtentState::Staging);
            listed += usize::from(info.listed.is_some());
            packs += usize::from(info.state.has_page() && info.id.is_pack());
        }
        debug_assert_eq!(self.free.len(), free, "free extents lie in the lane's own slabs");
        debug_assert_eq!(self.open_extents, open, "each open extent is counted once");
        debug_assert_eq!(self.staging_extents, staging, "each staging extent is counted once");
        debug_assert_eq!(self.census.total(), listed, "the root counts what the table pages list");
        debug_assert_eq!(
            self.maps.states.len(),
            packs,
            "each pack has a map until its free record is durable"
        );
        for (id, extent) in &self.index.by_id {
            let info = self.info(*extent);
            debug_assert_eq!(info.id, *id, "the index leads to the extent that stores the data");
            debug_assert!(
                matches!(info.state, ExtentState::Allocating | ExtentState::Allocated),
                "the index has only allocated extents"
            );
        }
        for (slot, shard) in &self.shards {
            shard.assert_consistent();
            debug_assert!(
                !shard.mark_pending || self.pending_marks.contains(slot),
                "a new commit watermark is queued for the journal"
            );
        }
        self.maps.assert_consistent();
    }

    /// Adds a slab with its table entries. Missing entries are free.
    pub(super) fn add_slab(
        &mut self,
        slab: Slab,
        generation: u64,
        pages: Vec<Option<PageRef>>,
        entries: &[Entry],
    ) {
        debug_assert!(self.slabs.get(slab).is_none(), "a lane acquires only slabs that it does not own");
        debug_assert_eq!(pages.len(), self.layout.table_pages() as usize, "each table page has a reference");
        let count = self.layout.extents_per_slab() as usize;
        let free = Entry::default();
        let extents: Vec<_> =
            (0..count).map(|index| ExtentInfo::from_entry(entries.get(index).unwrap_or(&free))).collect();
        for (extent, info) in self.layout.extents_of(slab).zip(&extents) {
            self.census.replace(None, info.listed);
            match info.state {
                ExtentState::Free => {
                    self.free.insert(extent);
                }
                _ => {
                    self.index.insert(info.id, info.shard, extent);
                    if info.id.is_pack() {
                        self.maps.insert(extent);
                    }
                    self.open_extents += usize::from(info.open != OpenState::Closed);
                }
            }
        }
        let dirty = vec![false; self.layout.table_pages() as usize];
        self.slabs.set(slab, Some(SlabState { generation, extents, pages, dirty, writing: 0 }));
    }

    /// Removes a slab. All its extents must be free.
    pub(super) fn remove_slab(&mut self, slab: Slab) {
        for extent in self.layout.extents_of(slab) {
            let was_free = self.free.remove(&extent);
            assert!(was_free, "only an empty slab is released");
            let listed = self.info(extent).listed;
            self.census.replace(listed, None);
        }
        self.slabs.set(slab, None);
    }

    /// Returns whether the lane owns the slab that contains `extent`.
    #[inline]
    pub(super) fn owns(&self, extent: PhysicalExtent) -> bool {
        self.layout.has_extent(extent) && self.slabs.get(self.layout.slab_of(extent).0).is_some()
    }

    /// Returns the physical extent that stores `id`.
    #[inline]
    pub(super) fn find(&self, id: ExtentId) -> Option<PhysicalExtent> {
        self.index.by_id.get(&id).copied()
    }

    /// Returns the state of an extent.
    ///
    /// # Panics
    /// If the lane does not own the extent's slab.
    #[inline]
    pub(super) fn info(&self, extent: PhysicalExtent) -> &ExtentInfo {
        let (slab, index) = self.layout.slab_of(extent);
        let state = self.slabs.get(slab).expect("extent belongs to a slab of this lane");
        &state.extents[index as usize]
    }

    /// Returns the mutable state of an extent and marks its table page dirty.
    ///
    /// # Panics
    /// See [`Tables::info`].
    #[inline]
    pub(super) fn modify(&mut self, extent: PhysicalExtent) -> &mut ExtentInfo {
        let (slab, index) = self.layout.slab_of(extent);
        let state = self.slabs.get_mut(slab).expect("extent belongs to a slab of this lane");
        state.dirty[(index / crate::format::layout::ENTRIES_PER_PAGE) as usize] = true;
        &mut state.extents[index as usize]
    }

    /// Like [`Tables::modify`], but leaves the page clean. For changes that are not persisted.
    ///
    /// # Panics
    /// See [`Tables::info`].
    #[inline]
    pub(super) fn info_mut(&mut self, extent: PhysicalExtent) -> &mut ExtentInfo {
        let (slab, index) = self.layout.slab_of(extent);
        let state = self.slabs.get_mut(slab).expect("extent belongs to a slab of this lane");
        &mut state.extents[index as usize]
    }

    /// Returns the extent that will be allocated next.
    pub(super) fn next_free(&self) -> Option<PhysicalExtent> {
        self.free.first().copied()
    }

    fn take_free(&mut self) -> Option<PhysicalExtent> {
        let extent = self.free.pop_first()?;
        let info = self.info(extent);
        assert_eq!(
            info.state,
            ExtentState::Free,
            "an extent is reused only after its free record is durable"
        );
        assert_eq!(info.in_flight, 0, "an extent is reused only after its I/O has completed");
        Some(extent)
    }

    /// Allocates a free extent for `id`. Checkpoints include it after [`Tables::finish_allocation`].
    pub(super) fn allocate(&mut self, id: ExtentId, shard: ShardSlot) -> Option<PhysicalExtent> {
        debug_assert!(self.find(id).is_none(), "a logical extent is stored once");
        let extent = self.take_free()?;
        self.assign(extent, id, shard, ExtentState::Allocating);
        Some(extent)
    }

    /// Reserves a free extent for staging until the lane closes (PROTOCOL S9).
    pub(super) fn reserve_for_staging(&mut self) -> Option<PhysicalExtent> {
        let extent = self.take_free()?;
        self.info_mut(extent).state = ExtentState::Staging;
        self.staging_extents += 1;
        Some(extent)
    }

    /// Assigns `extent` to `id`, with all blocks unwritten.
    pub(super) fn assign(
        &mut self,
        extent: PhysicalExtent,
        id: ExtentId,
        shard: ShardSlot,
        state: ExtentState,
    ) {
        self.free.remove(&extent);
        self.set_open(extent, OpenState::Closed);
        let &ExtentInfo { state: before, id: old, shard: old_shard, .. } = self.info(extent);
        debug_assert!(
            matches!(before, ExtentState::Free | ExtentState::Allocated),
            "only replay reassigns an extent, and nothing is in transition then"
        );
        if matches!(before, ExtentState::Allocated | ExtentState::Allocating) {
            self.index.remove(old, old_shard, extent);
        }
        let info = self.modify(extent);
        info.clear();
        info.state = state;
        info.id = id;
        info.shard = shard;
        self.index.insert(id, shard, extent);
        if id.is_pack() {
            self.maps.insert(extent);
        } else if old.is_pack() {
            self.maps.remove(extent);
        }
    }

    /// Completes an allocation once its record is durable.
    pub(super) fn finish_allocation(&mut self, extent: PhysicalExtent) {
        let info = self.modify(extent);
        debug_assert!(info.in_flight > 0, "an allocation counts as I/O until it is finished");
        if info.state == ExtentState::Allocating {
            info.state = ExtentState::Allocated;
        }
    }

    /// Starts freeing an extent by removing it from the index.
    pub(super) fn begin_free(&mut self, extent: PhysicalExtent) {
        let &ExtentInfo { id, shard, state, .. } = self.info(extent);
        assert!(matches!(state, ExtentState::Allocating | ExtentState::Allocated), "an extent is freed once");
        self.index.remove(id, shard, extent);
        self.info_mut(extent).state = ExtentState::Freeing;
    }

    /// Completes a free once its record is durable (PROTOCOL S7). The extent is reusable when its in-flight I/O
    /// finishes.
    pub(super) fn finish_free(&mut self, extent: PhysicalExtent) {
        let &ExtentInfo { id, shard, state, .. } = self.info(extent);
        // Replay frees an allocated extent in one step.
        assert!(matches!(state, ExtentState::Freeing | ExtentState::Allocated), "an extent is freed once");
        self.index.remove(id, shard, extent);
        if id.is_pack() {
            self.maps.remove(extent);
        }
        self.set_open(extent, OpenState::Closed);
        let info = self.modify(extent);
        info.clear();
        info.state = if info.in_flight == 0 { ExtentState::Free } else { ExtentState::Draining };
        if info.state == ExtentState::Free {
            self.free.insert(extent);
        }
    }

    /// Sets the open state of an extent.
    pub(super) fn set_open(&mut self, extent: PhysicalExtent, open: OpenState) {
        let before = std::mem::replace(&mut self.modify(extent).open, open);
        debug_assert!(
            open != OpenState::Opening || before == OpenState::Closed,
            "only a closed extent is opened"
        );
        debug_assert!(
            open == OpenState::Closed || self.info(extent).state.has_page(),
            "only an allocated extent is open"
        );
        self.open_extents += usize::from(open != OpenState::Closed);
        self.open_extents -= usize::from(before != OpenState::Closed);
    }

    /// Allows parallel overwrites once the open record is durable.
    pub(super) fn finish_opening(&mut self, extent: PhysicalExtent) {
        let info = self.info_mut(extent);
        if info.open == OpenState::Opening {
            info.open = OpenState::Open;
        }
    }

    /// Counts an I/O as in flight on the extent.
    #[inline]
    pub(super) fn begin_io(&mut self, extent: PhysicalExtent) {
        let info = self.info_mut(extent);
        debug_assert!(
            !matches!(info.state, ExtentState::Free | ExtentState::Staging),
            "I/O starts only on an extent that stores data"
        );
        info.in_flight += 1;
    }

    /// Records a write at `version` and the current tick. Returns whether the extent is suspect.
    #[inline]
    pub(super) fn record_write(&mut self, extent: PhysicalExtent, version: Version, tick: u64) -> bool {
        let info = self.modify(extent);
        debug_assert!(
            !matches!(info.state, ExtentState::Free | ExtentState::Staging),
            "a change completes before its extent can be reused"
        );
        info.last = info.last.max(version);
        info.last_write = tick;
        info.suspect
    }

    /// Counts an I/O on the extent as finished.
    #[inline]
    pub(super) fn end_io(&mut self, extent: PhysicalExtent) {
        let info = self.info_mut(extent);
        info.in_flight = info.in_flight.checked_sub(1).expect("each I/O ends once");
        if info.in_flight == 0 && info.state == ExtentState::Draining {
            info.state = ExtentState::Free;
            self.free.insert(extent);
        }
    }

    /// Returns the space in the lane's own slabs. Staging extents count as neither used nor free.
    pub(super) fn space(&self) -> Space {
        let all = self.slabs.iter().count() as u64 * u64::from(self.layout.extents_per_slab());
        let free = self.free.len() as u64;
        Space { used: all - free - self.staging_extents, free }
    }

    pub(super) fn occupancy(&self) -> Occupancy {
        Occupancy { extents: self.index.by_id.len() as u64, slabs: self.index.by_slab.len() as u64 }
    }

    /// Returns an empty slab that can be released, with its owner generation. Skips slabs with table writes in flight,
    /// which could overwrite the next owner's pages.
    pub(super) fn empty_slab(&self) -> Option<(Slab, u64)> {
        let idle = |state: &SlabState| {
            state.writing == 0 && state.extents.iter().all(|info| info.state == ExtentState::Free)
        };
        self.slabs.iter().rev().find(|(_, state)| idle(state)).map(|(slab, state)| (slab, state.generation))
    }

    /// Returns the slot of a shard.
    pub(super) fn slot(&self, shard: ShardId) -> Option<ShardSlot> {
        self.by_shard.get(&shard).copied()
    }

    /// Adds a shard under a slot.
    pub(super) fn add_shard(&mut self, slot: ShardSlot, state: ShardState) {
        // The slot is still in use if replay has yet to reach the removal of its shard, or if that record was lost.
        self.remove_shard(slot);
        self.by_shard.insert(state.id, slot);
        self.shards.insert(slot, state);
    }

    /// Returns an unused shard slot, without a search unless shards have been removed.
    pub(super) fn unused_slot(&self) -> ShardSlot {
        let mut slot = ShardSlot(self.shards.len() as u32);
        while self.shards.contains_key(&slot) {
            slot.0 -= 1;
        }
        slot
    }

    /// Copies the checksums of a write, reusing the memory of a committed one if they do not fit inline.
    #[inline]
    pub(super) fn copy_checksums(&mut self, checksums: &[Checksum]) -> WriteChecksums {
        let mut copy = WriteChecksums::new();
        if checksums.len() > copy.inline_size() {
            copy = self.spare_checksums.pop().unwrap_or_default();
            copy.clear();
        }
        match checksums {
            [checksum] => copy.push(*checksum),
            _ => copy.extend_from_slice(checksums),
        }
        copy
    }

    pub(super) fn remove_shard(&mut self, slot: ShardSlot) {
        self.index.changes += 1;
        if let Some(state) = self.shards.remove(&slot)
            && self.slot(state.id) == Some(slot)
        {
            self.by_shard.remove(&state.id);
        }
    }

    /// Advances a shard's commit watermark and queues it for journaling.
    pub(super) fn mark_committed(&mut self, slot: ShardSlot, version: Version) {
        let Some(shard) = self.shards.get_mut(&slot) else { return };
        let release = |checksums: WriteChecksums| {
            if self.spare_checksums.len() < SPARE_CHECKSUM_VECTORS {
                self.spare_checksums.push(checksums);
            }
        };
        let has_advanced = shard.commit_with(version, release);
        if has_advanced && !shard.mark_pending {
            shard.mark_pending = true;
            self.pending_marks.push_back(slot);
        }
    }

    pub(super) fn size_changes(&self) -> u64 {
        self.index.changes
    }

    /// Returns the number of extents allocated to a shard.
    pub(super) fn extent_count(&self, slot: ShardSlot) -> u64 {
        self.index.by_shard.get(&slot).map_or(0, |extents| extents.len() as u64)
    }

    /// Iterates over a shard's extents in no particular order.
    pub(super) fn extents_of(&self, slot: ShardSlot) -> impl Iterator<Item = &ExtentInfo> {
        self.index.by_shard.get(&slot).into_iter().flatten().map(|extent| self.info(*extent))
    }

    /// Iterates over all extents of the lane's slabs in disk order.
    pub(super) fn extents(&self) -> impl Iterator<Item = (PhysicalExtent, &ExtentInfo)> {
        self.slabs.iter().flat_map(|(slab, state)| self.layout.extents_of(slab).zip(&state.extents))
    }
}

#[cfg(test)]
mod tests {
    use ashlar_io::PrimaryEpoch;

    use super::*;
    use crate::ids::ShardIndex;

    #[test]
    fn slab_with_page_write_in_flight_is_not_released() {
        let mut tables = Tables::new(Layout::plan(1 << 18, 1).expect("plan layout"));
        tables.add_slab(Slab(0), 1, vec![None], &[]);
        assert_eq!(tables.empty_slab(), Some((Slab(0), 1)));
        tables.slabs.get_mut(Slab(0)).expect("slab exists").writing = 1;
        assert_eq!(tables.empty_slab(), None);
    }

    #[test]
    fn out_of_order_records_are_kept_until_committed() {
        let segment = SegmentId { volume: VolumeId(Uuid::nil()), index: SegmentIndex::FIRST };
        let mut shard = ShardState::new(ShardId { segment, index: ShardIndex(0) });
        let version = |sequence| Version { epoch: PrimaryEpoch(1), sequence };
        for sequence in [1, 3, 4, 2] {
            let subject = ChangeSubject::empty(ShardSlot(0), version(sequence));
            shard.track_uncommitted(Uncommitted { record: 0, subject, kind: UncommittedKind::Empty });
        }
        assert!(shard.commit(version(2)));
        assert!(!shard.commit(version(2)));
        let left: Vec<_> = shard.uncommitted.iter().map(|record| record.subject.version.sequence).collect();
        assert_eq!(left, [3, 4]);
    }
}
