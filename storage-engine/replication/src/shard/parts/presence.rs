//! The extents of a shard in which any view may have data, even if inherited (SNAPSHOTS H4).

use std::cell::RefCell;

use ashlar_store::ExtentIndex;

use crate::allocation::AllocationCounter;
use crate::layout::EXTENT_BYTES;

pub(crate) struct PresentExtents {
    /// Number of shards in the segment, which is the distance between the indices of one shard's extents.
    shards: u32,
    /// Indexed by the extent's position in the shard.
    flags: RefCell<Vec<bool>>,
}

impl PresentExtents {
    pub(crate) fn new(shards: u32) -> Self {
        Self { shards, flags: RefCell::default() }
    }

    #[inline]
    fn position(&self, extent: ExtentIndex) -> usize {
        (extent.0 / self.shards) as usize
    }

    /// Adds an extent, and counts it in `total` if it is new.
    #[inline]
    pub(crate) fn insert(&self, extent: ExtentIndex, total: &AllocationCounter) {
        let position = self.position(extent);
        let mut flags = self.flags.borrow_mut();
        if flags.len() <= position {
            flags.resize(position + 1, false);
        }
        if !flags[position] {
            flags[position] = true;
            total.add_extent();
        }
    }

    /// Undoes [`Self::insert`], if the extent is present.
    pub(crate) fn remove(&self, extent: ExtentIndex, total: &AllocationCounter) {
        if self.contains(extent) {
            self.flags.borrow_mut()[self.position(extent)] = false;
            total.remove_extent();
        }
    }

    pub(crate) fn contains(&self, extent: ExtentIndex) -> bool {
        self.flags.borrow().get(self.position(extent)).copied().unwrap_or(false)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.flags.borrow().iter().filter(|is_present| **is_present).count() as u64 * EXTENT_BYTES
    }
}
