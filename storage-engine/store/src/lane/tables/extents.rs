//! The in-memory state of physical extents, and of the slabs that they lie in.

use ashlar_io::{SegmentIndex, VolumeId};
use uuid::Uuid;

use crate::format::shard::ShardSlot;
use crate::format::{Allocation, Entry, MapRef, PageRef, Slab};
use crate::ids::{ExtentId, ExtentIndex, SegmentId, Version};
use crate::lane::flush::FlushSequence;

/// Allocation state of a physical extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::lane) enum ExtentState {
    /// Available for allocation.
    Free,
    /// Reserved for the write log (PROTOCOL S2). Checkpointed as free.
    Log,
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
    pub(in crate::lane) fn has_page(self) -> bool {
        matches!(self, Self::Allocated | Self::Allocating | Self::Freeing)
    }
}

/// In-memory state of a physical extent.
#[derive(Debug, Clone)]
pub(in crate::lane) struct ExtentInfo {
    pub(in crate::lane) state: ExtentState,
    pub(in crate::lane) id: ExtentId,
    pub(in crate::lane) shard: ShardSlot,
    pub(in crate::lane) last: Version,
    /// Newest checksum page generation. `page_crc` is set if the current allocation has a page.
    pub(in crate::lane) page_generation: u64,
    pub(in crate::lane) page_crc: Option<u32>,
    /// The on-disk map of a pack.
    pub(in crate::lane) map: Option<MapRef>,
    /// Number of I/Os in flight.
    pub(in crate::lane) in_flight: u32,
    /// From when it is durable that the blocks without data have none (PROTOCOL S2).
    pub(in crate::lane) cleared_at: FlushSequence,
}

impl ExtentInfo {
    pub(super) fn from_entry(entry: &Entry) -> Self {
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
            page_generation: entry.page_generation,
            page_crc: allocation.and_then(|allocation| allocation.page_crc),
            map: allocation.and_then(|allocation| allocation.map),
            in_flight: 0,
            cleared_at: FlushSequence::default(),
        }
    }

    /// Returns the table entry to checkpoint. Allocations and frees appear only once their records are durable.
    pub(in crate::lane) fn entry(&self) -> Entry {
        let allocation =
            matches!(self.state, ExtentState::Allocated | ExtentState::Freeing).then_some(Allocation {
                extent: self.id,
                shard: self.shard,
                last: self.last,
                page_crc: self.page_crc,
                map: self.map,
            });
        Entry { page_generation: self.page_generation, allocation }
    }

    /// Returns the reference to the on-disk checksum page, if any.
    pub(in crate::lane) fn page(&self) -> Option<PageRef> {
        Some(PageRef { generation: self.page_generation, crc: self.page_crc? })
    }

    #[inline]
    pub(super) fn record_write(&mut self, version: Version) {
        debug_assert!(
            !matches!(self.state, ExtentState::Free | ExtentState::Log),
            "a change completes before its extent can be reused"
        );
        if version > self.last {
            self.last = version;
        }
    }

    #[inline]
    pub(super) fn end_io(&mut self) {
        self.in_flight = self.in_flight.checked_sub(1).expect("each I/O ends once");
    }

    pub(super) fn clear(&mut self) {
        self.page_crc = None;
        self.map = None;
        self.last = Version::ZERO;
    }
}

/// A slab that the lane owns.
#[derive(Debug)]
pub(in crate::lane) struct SlabState {
    /// Owner generation, which tells this ownership of the slab from earlier ones (PROTOCOL S7).
    pub(in crate::lane) generation: u64,
    pub(in crate::lane) extents: Vec<ExtentInfo>,
    /// Table page references for the root.
    pub(in crate::lane) pages: Vec<Option<PageRef>>,
    /// Dirty flag of each table page.
    pub(in crate::lane) dirty: Vec<bool>,
    /// Number of table page writes in flight.
    pub(in crate::lane) writing: u32,
}

/// The slabs of a lane, indexed by slab number because each write does several lookups.
#[derive(Debug, Default)]
pub(in crate::lane) struct Slabs(Vec<Option<SlabState>>);

impl Slabs {
    #[inline]
    pub(in crate::lane) fn get(&self, slab: Slab) -> Option<&SlabState> {
        self.0.get(slab.0 as usize)?.as_ref()
    }

    #[inline]
    pub(in crate::lane) fn get_mut(&mut self, slab: Slab) -> Option<&mut SlabState> {
        self.0.get_mut(slab.0 as usize)?.as_mut()
    }

    /// Inserts a slab, or removes it if `state` is `None`.
    pub(super) fn set(&mut self, slab: Slab, state: Option<SlabState>) {
        let index = slab.0 as usize;
        if self.0.len() <= index {
            self.0.resize_with(index + 1, || None);
        }
        self.0[index] = state;
    }

    pub(in crate::lane) fn iter(&self) -> impl DoubleEndedIterator<Item = (Slab, &SlabState)> {
        let all = self.0.iter().enumerate();
        all.filter_map(|(slab, state)| Some((Slab(slab as u32), state.as_ref()?)))
    }
}
