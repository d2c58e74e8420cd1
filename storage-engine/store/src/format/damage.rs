//! The damage section of a root: the blocks whose contents are uncertain because metadata was lost (PROTOCOL S22).

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::{PrimaryEpoch, SegmentIndex, VolumeId};
use uuid::Uuid;

use crate::ids::{Blocks, Delta, EXTENT_BLOCKS, ExtentIndex, Layer, SegmentId, ShardId, ShardIndex, Version};

const WORDS: usize = EXTENT_BLOCKS as usize / 64;

const FLAG_LISTED: u32 = 1 << 0;
const FLAG_VERSION: u32 = 1 << 1;
const FLAG_TOP: u32 = 1 << 2;

/// What a lane has lost and not yet repaired.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LaneDamage {
    /// The shards with uncertain blocks.
    pub shards: BTreeMap<ShardId, ShardDamage>,
    /// The lane may have lost whole shards, and has yet to learn of which segments.
    pub may_lack_shards: bool,
    /// The segments of which the lane may have lost whole shards. A new shard of one of them starts out damaged.
    pub segments: BTreeSet<SegmentId>,
}

/// The uncertain blocks of one shard.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShardDamage {
    /// Number of the first journal record after the damage was found. Earlier repairs do not count.
    pub since: u64,
    /// An upper bound of the lost versions, once one is known.
    pub version: Option<Version>,
    /// The highest layer that may have lost anything, once it is known.
    pub top: Option<Layer>,
    /// Whether `extents` has all extents with uncertain blocks. Until then, those that it lacks are uncertain too.
    pub is_listed: bool,
    /// The repairs of each extent, from the highest layer down.
    pub extents: BTreeMap<ExtentIndex, Vec<Repair>>,
}

/// Blocks of an extent that are certain again in some layers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repair {
    pub delta: Delta,
    words: [u64; WORDS],
}

impl Repair {
    /// Creates a repair without blocks.
    pub const fn new(delta: Delta) -> Self {
        Self { delta, words: [0; WORDS] }
    }

    /// Adds blocks.
    pub fn add(&mut self, blocks: Blocks) {
        for block in blocks.indices() {
            self.words[block / 64] |= 1 << (block % 64);
        }
    }

    /// Returns whether a block of the extent is included.
    pub fn contains(&self, block: u32) -> bool {
        self.words.get(block as usize / 64).is_some_and(|word| word >> (block % 64) & 1 == 1)
    }
}

fn put(out: &mut Vec<u8>, values: impl IntoIterator<Item = u32>) {
    out.extend(values.into_iter().flat_map(u32::to_le_bytes));
}

fn put_segment(out: &mut Vec<u8>, segment: SegmentId) {
    out.extend(segment.volume.0.as_bytes());
    put(out, [segment.index.0]);
}

impl LaneDamage {
    /// Returns whether nothing is uncertain.
    pub fn is_empty(&self) -> bool {
        self.shards.is_empty() && self.segments.is_empty() && !self.may_lack_shards
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put(out, [self.may_lack_shards.into(), self.segments.len() as u32]);
        for segment in &self.segments {
            put_segment(out, *segment);
        }
        put(out, [self.shards.len() as u32]);
        for (shard, damage) in &self.shards {
            put_segment(out, shard.segment);
            put(out, [shard.index.0]);
            damage.encode(out);
        }
    }

    /// Returns `None` if the section is malformed.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut input = Input(bytes);
        let may_lack_shards = input.u32()? != 0;
        let segments = input.list(Input::segment)?;
        let shards = input.list(|input| {
            let segment = input.segment()?;
            let index = ShardIndex(input.u32()?);
            let damage = ShardDamage::decode(input)?;
            Some((ShardId { segment, index }, damage))
        })?;
        input.0.is_empty().then_some(Self { shards, may_lack_shards, segments })
    }
}

impl ShardDamage {
    fn encode(&self, out: &mut Vec<u8>) {
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        let flags = flag(self.is_listed, FLAG_LISTED)
            | flag(self.version.is_some(), FLAG_VERSION)
            | flag(self.top.is_some(), FLAG_TOP);
        let version = self.version.unwrap_or(Version::ZERO);
        put(out, [flags, self.top.map_or(0, |top| top.0), version.epoch.0]);
        out.extend([version.sequence, self.since].into_iter().flat_map(u64::to_le_bytes));
        put(out, [self.extents.len() as u32]);
        for (index, repairs) in &self.extents {
            put(out, [index.0, repairs.len() as u32]);
            for Repair { delta, words } in repairs {
                let is_partial = words.iter().any(|word| *word != u64::MAX);
                put(out, [delta.first().0, delta.last().0, is_partial.into()]);
                if is_partial {
                    out.extend(words.iter().flat_map(|word| word.to_le_bytes()));
                }
            }
        }
    }

    fn decode(input: &mut Input<'_>) -> Option<Self> {
        let flags = input.u32()?;
        let top = Layer(input.u32()?);
        let version = Version { epoch: PrimaryEpoch(input.u32()?), sequence: input.u64()? };
        let since = input.u64()?;
        let repair = |input: &mut Input<'_>| {
            let first = input.u32()?;
            let last = input.u32()?;
            let delta = Delta::new(first.checked_sub(1).map(Layer), Layer(last))?;
            let mut words = [u64::MAX; WORDS];
            let is_partial = input.u32()? != 0;
            if is_partial {
                for word in &mut words {
                    *word = input.u64()?;
                }
            }
            Some(Repair { delta, words })
        };
        let index = |input: &mut Input<'_>| input.u32().map(ExtentIndex).filter(|index| !index.is_pack());
        Some(Self {
            since,
            version: (flags & FLAG_VERSION != 0).then_some(version),
            top: (flags & FLAG_TOP != 0).then_some(top),
            is_listed: flags & FLAG_LISTED != 0,
            extents: input.list(|input| Some((index(input)?, input.list(repair)?)))?,
        })
    }
}

/// The bytes that have yet to be decoded.
struct Input<'a>(&'a [u8]);

impl Input<'_> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (bytes, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn segment(&mut self) -> Option<SegmentId> {
        Some(SegmentId {
            volume: VolumeId(Uuid::from_bytes(self.array()?)),
            index: SegmentIndex(self.u32()?),
        })
    }

    /// Decodes a count and that many items. Each consumes input, so a bogus count allocates little.
    fn list<T, C: FromIterator<T>>(&mut self, item: impl Fn(&mut Self) -> Option<T>) -> Option<C> {
        (0..self.u32()?).map(|_| item(self)).collect()
    }
}
