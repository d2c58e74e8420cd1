//! Chunks: ascending ranges of a volume, each with data or with zeroes.
//!
//! A chunk is one Zstandard frame. It holds the number of ranges, an entry for each, and then the data of all ranges.

use std::io::{self, Write as _};
use std::ops::Range;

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
        (offset, data) = (range.end, rest);
        Some((range, if are_zero { &[][..] } else { run }))
    })
}

/// The contents of a chunk.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Chunk {
    /// Each range, and whether it has data.
    entries: Vec<(Range<u64>, bool)>,
    /// The data of all ranges, from `data_start` on.
    bytes: Vec<u8>,
    data_start: usize,
}

impl Chunk {
    /// Appends a range that starts at or after the end of the last. Without `data`, it has only zeroes.
    pub fn push(&mut self, range: Range<u64>, data: &[u8]) {
        let zeroes = (data.is_empty() && !range.is_empty()).then(|| (range.clone(), data));
        for (range, data) in split_zeroes(range.start, data).chain(zeroes) {
            self.bytes.extend_from_slice(data);
            match self.entries.last_mut() {
                Some((last, has_data)) if last.end == range.start && *has_data != data.is_empty() => {
                    last.end = range.end
                }
                _ => self.entries.push((range, !data.is_empty())),
            }
        }
    }

    /// Returns the size of the data in bytes.
    pub fn data_bytes(&self) -> u64 {
        (self.bytes.len() - self.data_start) as u64
    }

    /// Iterates over the ranges and their data, which is empty for zeroes.
    pub fn ranges(&self) -> impl Iterator<Item = (Range<u64>, &[u8])> {
        let mut rest = &self.bytes[self.data_start..];
        self.entries.iter().map(move |(range, has_data)| {
            let data;
            (data, rest) = rest.split_at(if *has_data { (range.end - range.start) as usize } else { 0 });
            (range.clone(), data)
        })
    }

    pub(crate) fn compress(&self) -> io::Result<Vec<u8>> {
        let mut table = Vec::from((self.entries.len() as u64).to_le_bytes());
        for (range, has_data) in &self.entries {
            table.extend(range.start.to_le_bytes());
            table.extend(((range.end - range.start) | if *has_data { 0 } else { ZEROES }).to_le_bytes());
        }
        let data = &self.bytes[self.data_start..];
        let bound = zstd::zstd_safe::compress_bound(table.len() + data.len());
        if bound > CHUNK_BYTES_MAX {
            return Err(io::Error::other(format!("it exceeds {CHUNK_BYTES_MAX} bytes")));
        }
        let mut encoder = zstd::Encoder::new(Vec::with_capacity(bound), COMPRESSION_LEVEL)?;
        encoder.set_pledged_src_size(Some((table.len() + data.len()) as u64))?;
        encoder.write_all(&table)?;
        encoder.write_all(data)?;
        encoder.finish()
    }

    /// Returns `None` if the frame or its contents are invalid.
    pub(crate) fn decompress(frame: &[u8]) -> Option<Self> {
        let size = usize::try_from(zstd::zstd_safe::get_frame_content_size(frame).ok()??).ok()?;
        let bytes = zstd::bulk::decompress(frame, size.min(CHUNK_BYTES_MAX)).ok()?;
        let mut numbers = bytes.as_chunks::<8>().0.iter().copied().map(u64::from_le_bytes);
        let (mut entries, mut end, mut data_bytes) = (Vec::new(), 0, 0);
        for _ in 0..numbers.next()? {
            let (start, word) = (numbers.next()?, numbers.next()?);
            let (length, has_data) = (word & !ZEROES, word & ZEROES == 0);
            if start < end || length == 0 || !(start | length).is_multiple_of(BLOCK_BYTES as u64) {
                return None;
            }
            end = start.checked_add(length)?;
            data_bytes += if has_data { length } else { 0 };
            entries.push((start..end, has_data));
        }
        let data_start = 8 + 16 * entries.len();
        ((bytes.len() - data_start) as u64 == data_bytes).then_some(Self { entries, bytes, data_start })
    }
}
