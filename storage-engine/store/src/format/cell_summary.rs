//! The summary section of a root, with which a lane opens without reading its pack maps (SNAPSHOTS L16).

use std::iter;

use smallvec::SmallVec;
use zerocopy::little_endian::U32;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::format::shard::ShardSlot;
use crate::ids::{ExtentIndex, Layer};

/// Maximum size of a bitmap in words. The 256 extents of a shard take eight.
const WORDS_MAX: usize = 256;

/// A set of logical extents, as a bitmap over `first`, `first + stride` and so on. The extents of a shard are evenly
/// spaced within their segment.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ExtentSet {
    first: u32,
    stride: u32,
    words: SmallVec<u32, 8>,
}

impl ExtentSet {
    /// Collects extent indices in any order. Returns `None` if they span more than 8,192 strides.
    pub fn new(indices: impl Iterator<Item = ExtentIndex> + Clone) -> Option<Self> {
        let indices = indices.map(|index| index.0);
        let Some(first) = indices.clone().min() else { return Some(Self::default()) };
        let last = indices.clone().fold(first, u32::max);
        let stride = indices.clone().fold(0, |stride, index| gcd(index - first, stride)).max(1);
        let words = ((last - first) / stride / u32::BITS) as usize + 1;
        if words > WORDS_MAX {
            return None;
        }
        let mut words: SmallVec<_, _> = iter::repeat_n(0, words).collect();
        for bit in indices.map(|index| (index - first) / stride) {
            words[(bit / u32::BITS) as usize] |= 1 << (bit % u32::BITS);
        }
        Some(Self { first, stride, words })
    }

    /// Iterates over the indices in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = ExtentIndex> {
        let is_set = |bit: &u32| self.words[(bit / u32::BITS) as usize] >> (bit % u32::BITS) & 1 == 1;
        let bits = (0..self.words.len() as u32 * u32::BITS).filter(is_set);
        bits.map(|bit| ExtentIndex(self.first.saturating_add(bit.saturating_mul(self.stride))))
    }
}

fn gcd(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { gcd(b, a % b) }
}

/// Where a shard has cells, as of the records that were written before the root. It may cover cells that are gone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CellSummary {
    /// The logical extents that have cells.
    pub extents: ExtentSet,
    /// No cell has a lower layer.
    pub oldest: Layer,
    /// No cell has a higher layer.
    pub newest: Layer,
    /// The approximate number of entries in the shard's index.
    pub entries: u32,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawSummary {
    shard: U32,
    oldest: U32,
    newest: U32,
    entries: U32,
    first: U32,
    stride: U32,
    words: U32,
}

/// Appends as many summaries as fit within a length of `capacity` bytes for all of `out`.
pub(super) fn encode(summaries: &[(ShardSlot, CellSummary)], out: &mut Vec<u8>, capacity: u64) {
    for (shard, CellSummary { extents, oldest, newest, entries }) in summaries {
        if (out.len() + size_of::<RawSummary>() + size_of_val(&extents.words[..])) as u64 > capacity {
            return;
        }
        let raw = RawSummary {
            shard: shard.0.into(),
            oldest: oldest.0.into(),
            newest: newest.0.into(),
            entries: (*entries).into(),
            first: extents.first.into(),
            stride: extents.stride.into(),
            words: (extents.words.len() as u32).into(),
        };
        out.extend_from_slice(raw.as_bytes());
        out.extend(extents.words.iter().flat_map(|word| word.to_le_bytes()));
    }
}

/// Decodes a section. Returns `None` if it is truncated or has an invalid field.
pub(super) fn decode(mut bytes: &[u8]) -> Option<Vec<(ShardSlot, CellSummary)>> {
    let mut summaries = Vec::new();
    while !bytes.is_empty() {
        let (raw, rest) = RawSummary::ref_from_prefix(bytes).ok()?;
        let count = raw.words.get() as usize;
        if count > WORDS_MAX {
            return None;
        }
        let (words, rest) = <[U32]>::ref_from_prefix_with_elems(rest, count).ok()?;
        let words = words.iter().map(|word| word.get()).collect();
        let extents = ExtentSet { first: raw.first.get(), stride: raw.stride.get(), words };
        if extents.iter().any(ExtentIndex::is_pack) {
            return None;
        }
        let oldest = Layer(raw.oldest.get());
        let newest = Layer(raw.newest.get());
        let summary = CellSummary { extents, oldest, newest, entries: raw.entries.get() };
        summaries.push((ShardSlot(raw.shard.get()), summary));
        bytes = rest;
    }
    Some(summaries)
}
