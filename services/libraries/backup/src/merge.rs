//! Merges the ascending ranges of several backups. Where they overlap, the newest backup applies.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use crate::chunk::Chunk;

/// The data after which a step ends.
const STEP_BYTES: u64 = 4 << 20;

/// The number of ranges after which it ends. Those of zeroes have no data to count.
const STEP_RANGES_MAX: usize = 4096;

/// The current chunk of each backup.
pub(crate) struct Merge {
    /// Ranges and their data, which is empty for zeroes. The oldest backup is first.
    backups: Vec<VecDeque<(Range<u64>, Bytes)>>,
    offset: u64,
}

impl Merge {
    pub(crate) fn new(backups: usize, offset: u64) -> Self {
        Self { backups: vec![VecDeque::new(); backups], offset }
    }

    /// Returns the offset up to which everything has been returned.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// Replaces the ranges of a backup. The previous ones must end at or below the offset.
    pub(crate) fn load(&mut self, backup: usize, ranges: impl Iterator<Item = (Range<u64>, Bytes)>) {
        self.backups[backup] = ranges.collect();
    }

    /// Returns the next range below `end` that comes from one backup.
    fn next(&mut self, end: u64) -> Option<(Range<u64>, Bytes)> {
        let mut found = None;
        let mut piece = end..end;
        for ranges in self.backups.iter_mut().rev() {
            while ranges.pop_front_if(|(range, _)| range.end <= self.offset).is_some() {}
            let Some(first @ (range, _)) = ranges.front() else { continue };
            let start = range.start.max(self.offset);
            // It shows up to where a newer backup starts.
            if start < piece.start {
                found = Some(first);
                piece = start..range.end.min(piece.start);
            }
        }
        self.offset = piece.end;
        let (range, data) = found?;
        let within = |offset: u64| data.len().min((offset - range.start) as usize);
        Some((piece.clone(), data.slice(within(piece.start)..within(piece.end))))
    }

    /// Advances towards `end`, below which all ranges must be loaded. Adjacent data is joined, for large writes.
    pub(crate) fn advance(&mut self, end: u64) -> Chunk {
        let mut pieces = Vec::new();
        let mut bytes = 0;
        while bytes < STEP_BYTES && pieces.len() < STEP_RANGES_MAX {
            let Some((range, data)) = self.next(end) else { break };
            bytes += data.len() as u64;
            pieces.push((range, data));
        }
        let adjacent = pieces.chunk_by(|(before, left), (after, right)| {
            before.end == after.start && left.is_empty() == right.is_empty()
        });
        let joined = adjacent.filter_map(|pieces| match pieces {
            [(first, _), .., (last, _)] => {
                let parts = Vec::from_iter(pieces.iter().map(|(_, data)| &data[..]));
                Some((first.start..last.end, parts.concat().into()))
            }
            _ => pieces.first().cloned(),
        });
        Chunk(joined.collect())
    }
}
