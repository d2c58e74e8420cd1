//! Measures the queue depth of a lane's writes, from which the lane chooses how to write (PROTOCOL S2).

use std::cell::Cell;

/// Number of writes over which the depth is averaged.
const SAMPLES: u32 = 8;

/// An amount in flight, and its moving average at the start of a write.
#[derive(Debug, Default)]
struct Depth {
    current: Cell<u32>,
    /// [`SAMPLES`] times the average.
    scaled_mean: Cell<u32>,
}

impl Depth {
    /// A deep queue that completes and refills in batches is empty at times, so this is at least the recent average.
    #[inline]
    fn with(&self, amount: u32) -> u32 {
        (self.current.get() + amount).max(self.scaled_mean.get() / SAMPLES)
    }

    #[inline]
    fn begin(&self, amount: u32) {
        self.current.update(|total| total + amount);
        self.scaled_mean.update(|mean| mean - mean / SAMPLES + self.current.get());
    }

    #[inline]
    fn end(&self, amount: u32) {
        self.current.update(|total| total.checked_sub(amount).expect("each write ends once"));
    }
}

/// The writes that have been journaled and not yet acknowledged.
#[derive(Debug, Default)]
pub(super) struct WriteLoad {
    blocks: Depth,
    writes: Depth,
}

impl WriteLoad {
    /// Returns the depth in blocks that a new write of `blocks` blocks meets, including itself.
    #[inline]
    pub(super) fn depth_with(&self, blocks: u32) -> u32 {
        self.blocks.with(blocks)
    }

    /// Returns the number of writes that a new one meets, including itself.
    #[inline]
    pub(super) fn writes_with_next(&self) -> u32 {
        self.writes.with(1)
    }

    #[inline]
    pub(super) fn begin(&self, blocks: u32) {
        self.blocks.begin(blocks);
        self.writes.begin(1);
    }

    #[inline]
    pub(super) fn end(&self, blocks: u32) {
        self.blocks.end(blocks);
        self.writes.end(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn depth_outlasts_a_batch_but_follows_a_lasting_change() {
        let load = WriteLoad::default();
        for _ in 0..64 {
            load.begin(1);
        }
        for _ in 0..64 {
            load.end(1);
        }
        assert!(load.depth_with(1) > 32);
        for _ in 0..64 {
            load.begin(1);
            load.end(1);
        }
        assert_eq!(load.depth_with(1), 1);
    }

    #[test]
    fn large_write_counts_once() {
        let load = WriteLoad::default();
        load.begin(4);
        assert_eq!(load.depth_with(4), 8);
        assert_eq!(load.writes_with_next(), 2);
    }
}
