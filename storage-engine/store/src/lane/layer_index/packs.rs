//! The packs of a shard, and the allocation of their cells.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::entry::{Location, PerBlock};
use crate::format::pack::PACK_CELLS;
use crate::ids::{ExtentId, ExtentIndex, ShardId, ShardIndex};
use crate::lane::layer_types::PackUsage;

/// The low bits of a pack's extent index number the packs of a shard. The bits above hold the shard index, so that a
/// pack keeps its ID when it moves to a lane with other shards of the segment.
const PACK_NUMBER_BITS: u32 = 24;

/// Shard indices that fit in a pack's extent index. Segments have 32 shards.
pub(in crate::lane) const SHARDS_MAX: u32 = ExtentIndex::FIRST_PACK.0 >> PACK_NUMBER_BITS;

/// Returns the shard that a pack belongs to.
pub(in crate::lane) fn shard_of_pack(pack: ExtentIndex) -> ShardIndex {
    ShardIndex((pack.0 >> PACK_NUMBER_BITS) % SHARDS_MAX)
}

/// Iterates over the IDs that the packs of a shard may have, in ascending order.
pub(in crate::lane) fn pack_ids(shard: ShardId) -> impl Iterator<Item = ExtentId> {
    assert!(shard.index.0 < SHARDS_MAX, "the packs of different shards have different IDs");
    let first = ExtentIndex::FIRST_PACK.0 | shard.index.0 << PACK_NUMBER_BITS;
    (0..1 << PACK_NUMBER_BITS)
        .map(move |number| ExtentId { segment: shard.segment, index: ExtentIndex(first | number) })
}

/// The size of a bitmap of cells.
const WORDS: usize = PACK_CELLS.div_ceil(64) as usize;

/// The cells of a pack that are neither in use nor reserved.
#[derive(Debug, Default)]
struct FreeCells([u64; WORDS]);

impl FreeCells {
    fn all() -> Self {
        Self(std::array::from_fn(|word| u64::MAX >> (64 * (word as u32 + 1)).saturating_sub(PACK_CELLS)))
    }

    fn contains(&self, cell: u32) -> bool {
        self.0[cell as usize / 64] >> (cell % 64) & 1 == 1
    }

    fn count(&self) -> u32 {
        self.0.iter().map(|word| word.count_ones()).sum()
    }

    fn iter(&self) -> impl Iterator<Item = u32> {
        (0..).step_by(64).zip(self.0.iter().copied()).flat_map(|(first, mut word)| {
            std::iter::from_fn(move || {
                if word == 0 {
                    return None;
                }
                let bit = word.trailing_zeros();
                word &= word - 1;
                Some(first + bit)
            })
        })
    }

    /// Returns the first of `count` consecutive free cells.
    fn find_run(&self, count: u32) -> Option<u32> {
        let mut run = 0..0;
        for cell in self.iter() {
            if cell != run.end {
                run.start = cell;
            }
            run.end = cell + 1;
            if run.end - run.start == count {
                return Some(run.start);
            }
        }
        None
    }
}

/// The packs of one shard, by extent index.
#[derive(Debug, Default)]
pub(in crate::lane) struct Packs {
    packs: BTreeSet<ExtentIndex>,
    /// The packs that have free cells.
    with_space: BTreeMap<ExtentIndex, FreeCells>,
    /// A pack that is being emptied, whose cells are not handed out.
    pub(in crate::lane) draining: Option<ExtentIndex>,
}

impl Packs {
    /// Adds a pack, or frees all its cells.
    pub(in crate::lane) fn insert(&mut self, pack: ExtentIndex) {
        self.packs.insert(pack);
        self.with_space.insert(pack, FreeCells::all());
    }

    /// Adds a pack without free cells.
    pub(in crate::lane) fn insert_full(&mut self, pack: ExtentIndex) {
        self.packs.insert(pack);
    }

    pub(in crate::lane) fn remove(&mut self, pack: ExtentIndex) {
        self.packs.remove(&pack);
        self.with_space.remove(&pack);
    }

    pub(in crate::lane) fn len(&self) -> usize {
        self.packs.len()
    }

    /// Marks cells as in use.
    pub(in crate::lane) fn take(&mut self, pack: ExtentIndex, cells: impl IntoIterator<Item = u32>) {
        let Some(free) = self.with_space.get_mut(&pack) else { return };
        for cell in cells {
            free.0[cell as usize / 64] &= !(1 << (cell % 64));
        }
        if free.0.iter().all(|word| *word == 0) {
            self.with_space.remove(&pack);
        }
    }

    /// Makes cells available again.
    pub(in crate::lane) fn release(&mut self, pack: ExtentIndex, cells: Range<u32>) {
        assert!(cells.end <= PACK_CELLS, "the blocks of the map are never handed out");
        if self.packs.contains(&pack) {
            let free = self.with_space.entry(pack).or_default();
            for cell in cells {
                debug_assert!(!free.contains(cell), "a cell is released once");
                free.0[cell as usize / 64] |= 1 << (cell % 64);
            }
        }
    }

    fn available_packs(&self) -> impl Iterator<Item = (ExtentIndex, &FreeCells)> {
        self.with_space
            .iter()
            .map(|(pack, free)| (*pack, free))
            .filter(|(pack, _)| Some(*pack) != self.draining)
    }

    /// Reserves `count` consecutive cells, and returns the first.
    pub(in crate::lane) fn reserve_run(&mut self, count: u32) -> Option<Location> {
        let (index, first) =
            self.available_packs().find_map(|(pack, free)| Some((pack, free.find_run(count)?)))?;
        self.take(index, first..first + count);
        Some(Location { index, block: first })
    }

    /// Reserves `count` cells, consecutive ones if possible. Reserves none if there are too few.
    pub(in crate::lane) fn reserve(&mut self, count: usize) -> Option<PerBlock<Location>> {
        if let Some(first) = self.reserve_run(count as u32) {
            return Some((first.block..).take(count).map(|block| Location { block, ..first }).collect());
        }
        let all = self
            .available_packs()
            .flat_map(|(index, free)| free.iter().map(move |block| Location { index, block }));
        let cells: PerBlock<_> = all.take(count).collect();
        if cells.len() < count {
            return None;
        }
        for cell in &cells {
            self.take(cell.index, [cell.block]);
        }
        Some(cells)
    }

    /// Iterates over the packs and their numbers of free cells.
    pub(in crate::lane) fn iter(&self) -> impl Iterator<Item = (ExtentIndex, u32)> {
        self.packs.iter().map(|pack| (*pack, self.with_space.get(pack).map_or(0, FreeCells::count)))
    }

    pub(in crate::lane) fn usage(&self) -> PackUsage {
        let packs = self.packs.len() as u64;
        let free_cells = self.iter().map(|(_, free)| u64::from(free)).sum();
        debug_assert!(
            self.with_space.keys().all(|pack| self.packs.contains(pack)),
            "free cells lie in the shard's packs"
        );
        PackUsage { packs, used_cells: packs * u64::from(PACK_CELLS) - free_cells, free_cells }
    }
}
