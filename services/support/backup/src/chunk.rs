//! Chunks: ascending ranges of a volume, each with data or with zeroes.
//!
//! A chunk is one Zstandard frame. It holds the number of ranges, an entry for each, and then the data of all ranges.

use std::io::{self, Write as _};
use std::ops::Range;

use bytes::Bytes;

use crate::metadata::ChunkEntry;

/// The unit in which zeroes are detected, and to which all ranges are aligned.
pub const BLOCK_BYTES: usize = 4096;

/// Maximum size of a chunk, both compressed and not. Readers allocate no more.
pub const CHUNK_BYTES_MAX: usize = 16 << 20;

/// Compresses at about the speed of a 10 Gbit/s link.
const COMPRESSION_LEVEL: i32 = 1;

/// Set in the length of a range of zeroes.
const ZEROES: u64 = 1 << 63;

/// Splits the data at `offset` into the longest runs of blocks that are all zero, or all not. The former have no data.
pub fn split_zeroes(mut offset: u64, mut data: &[u8]) -> impl Iterator<Item = (Range<u64>, &[u8])> {
    let is_zero = |block: &[u8]| *block == [0; BLOCK_BYTES][..block.len()];
    std::iter::from_fn(move || {
        let mut blocks = data.chunks(BLOCK_BYTES).map(is_zero);
        let are_zero = blocks.next()?;
        let count = 1 + blocks.take_while(|next| *next == are_zero).count();
        let (run, rest) = data.split_at(data.len().min(count * BLOCK_BYTES));
        let range = offset..offset + run.len() as u64;
        offset = range.end;
        data = rest;
        Some((range, if are_zero { &[][..] } else { run }))
    })
}

/// The contents of a chunk.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Chunk(pub(crate) Vec<(Range<u64>, Bytes)>);

impl Chunk {
    /// Appends a range that starts at or after the end of the last. Without `data`, it has only zeroes.
    pub fn push(&mut self, range: Range<u64>, data: &Bytes) {
        if data.is_empty() && !range.is_empty() {
            self.push_run(range, Bytes::new());
            return;
        }
        for (range, part) in split_zeroes(range.start, data) {
            self.push_run(range, data.slice_ref(part));
        }
    }

    /// Appends either data or zeroes. Adjacent ranges of zeroes are joined.
    fn push_run(&mut self, range: Range<u64>, data: Bytes) {
        if let Some((last_range, last_data)) = self.0.last_mut()
            && last_range.end == range.start
            && last_data.is_empty()
            && data.is_empty()
        {
            last_range.end = range.end;
            return;
        }
        self.0.push((range, data));
    }

    /// Returns the size of the data in bytes.
    pub fn data_bytes(&self) -> u64 {
        self.0.iter().map(|(_, data)| data.len() as u64).sum()
    }

    /// Returns the size of the chunk before compression.
    pub(crate) fn encoded_bytes(&self) -> usize {
        8 + 16 * self.0.len() + self.data_bytes() as usize
    }

    /// Iterates over the ranges and their data, which is empty for zeroes.
    pub fn into_ranges(self) -> impl Iterator<Item = (Range<u64>, Bytes)> {
        self.0.into_iter()
    }

    pub(crate) fn compress(&self) -> io::Result<Vec<u8>> {
        let mut table = Vec::from((self.0.len() as u64).to_le_bytes());
        for (range, data) in &self.0 {
            let length = range.end - range.start;
            let word = if data.is_empty() { length | ZEROES } else { length };
            table.extend(range.start.to_le_bytes());
            table.extend(word.to_le_bytes());
        }
        let size = self.encoded_bytes();
        let bound = zstd::zstd_safe::compress_bound(size);
        if bound > CHUNK_BYTES_MAX {
            return Err(io::Error::other(format!("it exceeds {CHUNK_BYTES_MAX} bytes")));
        }
        let mut encoder = zstd::Encoder::new(Vec::with_capacity(bound), COMPRESSION_LEVEL)?;
        encoder.set_pledged_src_size(Some(size as u64))?;
        encoder.write_all(&table)?;
        for (_, data) in &self.0 {
            encoder.write_all(data)?;
        }
        encoder.finish()
    }

    /// Returns `None` if the frame or its contents are invalid, or do not match the entry.
    pub(crate) fn decompress(frame: &[u8], entry: &ChunkEntry) -> Option<Self> {
        let mut rest = Bytes::from(zstd::bulk::decompress(frame, entry.bytes as usize).ok()?);
        let mut take = |length: u64| (length <= rest.len() as u64).then(|| rest.split_to(length as usize));
        let count = u64::from_le_bytes(*take(8)?.first_chunk()?);
        let table = take(count.checked_mul(16)?)?;
        let mut entries = Vec::new();
        let mut end = entry.start;
        let (words, _) = table.as_chunks::<8>();
        let (rows, _) = words.as_chunks::<2>();
        for row in rows {
            let [start, word] = row.map(u64::from_le_bytes);
            let length = word & !ZEROES;
            if start < end || length == 0 || !(start | length).is_multiple_of(BLOCK_BYTES as u64) {
                return None;
            }
            end = start.checked_add(length)?;
            let data_bytes = if word & ZEROES == 0 { length } else { 0 };
            entries.push((start..end, take(data_bytes)?));
        }
        (rest.is_empty() && end <= entry.end).then_some(Self(entries))
    }
}
