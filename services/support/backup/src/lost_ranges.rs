//! The parts of a volume that a restore could not write, because their chunks are damaged (BACKUP B18).

use std::ops::Range;

use crate::replay::ReplayStep;

/// Number of ranges beyond which the closest are merged.
pub const LOST_RANGES_MAX: usize = 256;

/// Covers every block whose newest contents are unknown after the steps so far.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LostRanges {
    /// Ascending byte ranges that do not touch.
    pub ranges: Vec<Range<u64>>,
    /// Whether ranges have been merged, so that they may include restored blocks.
    pub is_widened: bool,
}

impl LostRanges {
    /// Removes what a step writes, and adds what it has lost.
    pub fn apply(&mut self, step: &ReplayStep) {
        let mut written = step.chunk.0.iter().map(|(range, _)| range).peekable();
        let mut remaining = step.lost.clone();
        for mut rest in self.ranges.drain(..) {
            while let Some(&range) = written.peek()
                && range.start < rest.end
            {
                if rest.start < range.start {
                    remaining.push(rest.start..range.start);
                }
                rest.start = rest.start.max(range.end);
                if range.end > rest.end {
                    break;
                }
                written.next();
            }
            if !rest.is_empty() {
                remaining.push(rest);
            }
        }
        remaining.sort_by_key(|range| range.start);
        for range in remaining {
            match self.ranges.last_mut() {
                Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
                _ => self.ranges.push(range),
            }
        }
        while self.ranges.len() > LOST_RANGES_MAX {
            let gap = |after: &usize| self.ranges[*after].start - self.ranges[after - 1].end;
            let after = (1..self.ranges.len()).min_by_key(gap).expect("there are several ranges");
            let end = self.ranges.remove(after).end;
            self.ranges[after - 1].end = end;
            self.is_widened = true;
        }
    }
}
