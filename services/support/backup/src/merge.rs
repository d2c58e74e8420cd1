//! Merges the ascending ranges of several backups. Where they overlap, the newest backup applies.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use crate::chunk::Chunk;

/// The data after which a step ends.
const STEP_BYTES: u64 = 4 << 20;

/// The number of ranges after which it ends. Those of zeroes have no data to count.
const STEP_RANGES_MAX: usize = 4096;

/// A range and its data, which is empty for zeroes.
type Piece = (Range<u64>, Bytes);

/// What is left of the current chunk of a backup.
#[derive(Clone, Default)]
struct Current {
    ranges: VecDeque<Piece>,
    /// Whether the chunk is damaged. It may then have changed any block of the ranges, which have no data.
    is_lost: bool,
}

/// The current chunk of each backup.
pub(crate) struct Merge {
    /// The oldest backup is first.
    backups: Vec<Current>,
    offset: u64,
}

/// The result of [`Merge::advance`].
pub(crate) struct Merged {
    pub(crate) chunk: Chunk,
    /// The ranges whose newest contents may be in a damaged chunk.
    pub(crate) lost: Vec<Range<u64>>,
}

/// A range that comes from one backup.
struct Selection {
    piece: Piece,
    is_lost: bool,
}

impl Merge {
    pub(crate) fn new(backups: usize, offset: u64) -> Self {
        Self { backups: vec![Current::default(); backups], offset }
    }

    /// Returns the offset up to which everything has been returned.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// Replaces the ranges of a backup. The previous ones must end at or below the offset.
    pub(crate) fn load(&mut self, backup: usize, ranges: impl Iterator<Item = Piece>) {
        self.backups[backup] = Current { ranges: ranges.collect(), is_lost: false };
    }

    /// Like [`Self::load`] for a damaged chunk, which hides all older data in the ranges that it may have changed.
    pub(crate) fn load_lost(&mut self, backup: usize, changed: Vec<Range<u64>>) {
        let ranges = changed.into_iter().map(|range| (range, Bytes::new())).collect();
        self.backups[backup] = Current { ranges, is_lost: true };
    }

    /// Returns the next range below `end`.
    fn next(&mut self, end: u64) -> Option<Selection> {
        let mut found = None;
        let mut piece = end..end;
        for Current { ranges, is_lost } in self.backups.iter_mut().rev() {
            while ranges.pop_front_if(|(range, _)| range.end <= self.offset).is_some() {}
            let Some(first @ (range, _)) = ranges.front() else { continue };
            let start = range.start.max(self.offset);
            // It shows up to where a newer backup starts.
            if start < piece.start {
                found = Some((first, *is_lost));
                piece = start..range.end.min(piece.start);
            }
        }
        self.offset = piece.end;
        let ((range, data), is_lost) = found?;
        let within = |offset: u64| data.len().min((offset - range.start) as usize);
        let data = data.slice(within(piece.start)..within(piece.end));
        Some(Selection { piece: (piece, data), is_lost })
    }

    /// Advances towards `end`, below which all ranges must be loaded. Adjacent data is joined, for large writes.
    pub(crate) fn advance(&mut self, end: u64) -> Merged {
        let mut pieces = Vec::new();
        let mut lost = Vec::new();
        let mut bytes = 0;
        while bytes < STEP_BYTES && pieces.len() + lost.len() < STEP_RANGES_MAX {
            let Some(Selection { piece: (range, data), is_lost }) = self.next(end) else { break };
            bytes += data.len() as u64;
            if is_lost {
                lost.push(range);
            } else {
                pieces.push((range, data));
            }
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
        Merged { chunk: Chunk(joined.collect()), lost }
    }
}
