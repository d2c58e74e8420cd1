//! Measures the queue depth of a lane's writes, from which the lane chooses how to write (PROTOCOL S2).

use std::cell::Cell;

/// Number of writes over which the depth is averaged.
const SAMPLES: u32 = 8;

/// The blocks of the writes that have been journaled and not yet acknowledged.
#[derive(Debug, Default)]
pub(super) struct WriteLoad {
    blocks: Cell<u32>,
    /// [`SAMPLES`] times the moving average of `blocks` at the start of a write.
    scaled_mean: Cell<u32>,
}

impl WriteLoad {
    /// Returns the depth in blocks that a new write of `blocks` blocks meets, including itself. A deep queue that
    /// completes and refills in batches is empty at times, so this is at least the recent average.
    #[inline]
    pub(super) fn depth_with(&self, blocks: u32) -> u32 {
        (self.blocks.get() + blocks).max(self.scaled_mean.get() / SAMPLES)
    }

    #[inline]
    pub(super) fn begin(&self, blocks: u32) {
        self.blocks.update(|total| total + blocks);
        self.scaled_mean.update(|mean| mean - mean / SAMPLES + self.blocks.get());
    }

    #[inline]
    pub(super) fn end(&self, blocks: u32) {
        self.blocks.update(|total| total.checked_sub(blocks).expect("each write ends once"));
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
        load.end(64);
        assert!(load.depth_with(1) > 32);
        for _ in 0..64 {
            load.begin(1);
            load.end(1);
        }
        assert_eq!(load.depth_with(1), 1);
    }
}
