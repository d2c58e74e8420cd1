//! The space of the write log: a ring over a few extents, which need not be adjacent on the device.

use std::collections::VecDeque;

use crate::format::PhysicalExtent;
use crate::ids::EXTENT_BLOCKS;
use crate::lane::flush::FlushSequence;

/// A point in the ring, in blocks. It keeps rising when the ring wraps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) struct Position(u64);

/// Consecutive blocks within one extent of the ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Slot {
    pub(super) extent: PhysicalExtent,
    /// Index of the first block in the extent.
    pub(super) first: u32,
    pub(super) end: Position,
}

/// The space before `end`, whose data has been written in place. That is durable at `durable_at`.
#[derive(Debug, Clone, Copy)]
struct Released {
    end: Position,
    durable_at: FlushSequence,
}

/// Hands out space in order, and takes it back in the same order.
#[derive(Debug, Default)]
pub(super) struct Ring {
    extents: Vec<PhysicalExtent>,
    head: Position,
    /// The space before this position is reusable.
    tail: Position,
    /// Oldest first, with at most one element per flush.
    released: VecDeque<Released>,
}

impl Ring {
    pub(super) fn new(extents: Vec<PhysicalExtent>) -> Self {
        Self { extents, ..Self::default() }
    }

    pub(super) fn extents(&self) -> &[PhysicalExtent] {
        &self.extents
    }

    /// Returns the next `count` blocks, unless recovery could still need their contents, or those of the `headroom`
    /// blocks after them, when the device's flushes have reached `now`.
    pub(super) fn allocate(&mut self, count: u32, headroom: u32, now: FlushSequence) -> Option<Slot> {
        assert!(count <= EXTENT_BLOCKS, "a write lies within one extent");
        while let Some(released) = self.released.pop_front_if(|released| released.durable_at <= now) {
            self.tail = released.end;
        }
        let extent_blocks = u64::from(EXTENT_BLOCKS);
        let mut start = self.head.0;
        if start % extent_blocks + u64::from(count) > extent_blocks {
            start = start.next_multiple_of(extent_blocks);
        }
        let end = Position(start + u64::from(count));
        let capacity = self.extents.len() as u64 * extent_blocks;
        if end.0 + u64::from(headroom) - self.tail.0 > capacity {
            return None;
        }
        self.head = end;
        let extent = self.extents[(start % capacity / extent_blocks) as usize];
        Some(Slot { extent, first: (start % extent_blocks) as u32, end })
    }

    /// Makes the space before `end` reusable once the device's flushes have reached `durable_at`.
    pub(super) fn release(&mut self, end: Position, durable_at: FlushSequence) {
        assert!(self.tail <= end && end <= self.head, "only allocated space is released");
        match self.released.back_mut() {
            Some(newest) if newest.durable_at == durable_at => newest.end = end,
            _ => self.released.push_back(Released { end, durable_at }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: FlushSequence = FlushSequence(0);
    const FLUSHED: FlushSequence = FlushSequence(2);

    #[test]
    fn slot_never_spans_two_extents() {
        let mut ring = Ring::new(vec![PhysicalExtent(7), PhysicalExtent(3)]);
        ring.allocate(1020, 0, NOW).expect("ring is empty");
        let slot = ring.allocate(5, 0, NOW).expect("second extent is empty");
        assert_eq!((slot.extent, slot.first), (PhysicalExtent(3), 0));
    }

    #[test]
    fn space_is_reused_only_after_its_data_is_durable_in_place() {
        let mut ring = Ring::new(vec![PhysicalExtent(7)]);
        let oldest = ring.allocate(24, 0, NOW).expect("ring is empty");
        ring.allocate(1000, 0, NOW).expect("the rest fits");
        ring.release(oldest.end, FLUSHED);
        assert_eq!(ring.allocate(1, 0, NOW), None);
        assert_eq!(ring.allocate(25, 0, FLUSHED), None);
        assert_eq!(ring.allocate(24, 0, FLUSHED).map(|slot| slot.first), Some(0));
    }

    #[test]
    fn headroom_is_left_to_others() {
        let mut ring = Ring::new(vec![PhysicalExtent(7)]);
        ring.allocate(1000, 24, NOW).expect("ring is empty");
        assert_eq!(ring.allocate(1, 24, NOW), None);
        assert!(ring.allocate(24, 0, NOW).is_some());
    }

    #[test]
    fn ring_without_extents_has_no_space() {
        assert_eq!(Ring::default().allocate(1, 0, NOW), None);
    }
}
