//! Counts the exclusive and shared space of a shard's views, in one pass over its index.
//!
//! Views are numbered from the oldest. Each version of a block is seen by a range of them, which ends at the view that
//! has the next version.

use std::ops::Range;

use ashlar_io::World;

use super::Layers;
use crate::EXTENT_BLOCKS;
use crate::format::TagKind;
use crate::ids::{Delta, ShardId};
use crate::lane::layer_index::entry::Entry;
use crate::lane::layer_types::{Retention, ViewUsage};
use crate::lane::types::LaneError;

/// Number of block versions to count before yielding to host I/O.
const VERSIONS_PER_YIELD: u64 = 4096;

/// The counters of one view, in blocks.
#[derive(Debug, Clone, Copy, Default)]
struct Counters {
    exclusive: u64,
    /// Shared versions that this view is the first to see.
    shared_starts: u64,
    /// Shared versions that this view is the first not to see.
    shared_ends: u64,
    /// Blocks of homes that this view is the first not to see.
    home_ends: u64,
}

struct UsageCounter {
    deltas: Vec<Delta>,
    /// One for each delta, and one for the ranges that extend to the end.
    views: Vec<Counters>,
}

impl UsageCounter {
    fn new(deltas: Vec<Delta>, homes: usize) -> Self {
        let mut views = vec![Counters::default(); deltas.len() + 1];
        views[deltas.len()].home_ends = homes as u64 * u64::from(EXTENT_BLOCKS);
        Self { deltas, views }
    }

    fn add(&mut self, views: Range<usize>, blocks: u64) {
        match views.len() {
            0 => {}
            1 => self.views[views.start].exclusive += blocks,
            _ => {
                self.views[views.start].shared_starts += blocks;
                self.views[views.end].shared_ends += blocks;
            }
        }
    }

    /// Counts the entries of one logical extent, given in the order of the index. Returns the number of block versions.
    fn add_extent(&mut self, mut entries: Vec<Entry>, has_home: bool) -> u64 {
        // Without runs and zero ranges, the entries of each block are already in order.
        if entries.iter().any(|entry| entry.kind != TagKind::Data)
            || !entries.is_sorted_by_key(|entry| (entry.blocks.first(), entry.layer))
        {
            entries.sort_unstable_by_key(|entry| (entry.layer, entry.kind));
        }
        let mut ends = [self.deltas.len(); EXTENT_BLOCKS as usize];
        let mut versions = 0;
        for entry in entries.iter().rev() {
            let view = self.deltas.partition_point(|delta| delta.last() < entry.layer);
            for end in &mut ends[entry.blocks.indices()] {
                debug_assert!(view <= *end, "the versions of a block are visited from the newest");
                if entry.kind == TagKind::Data {
                    self.add(view..*end, 1);
                }
                if has_home {
                    self.views[*end].home_ends -= 1;
                    self.views[view].home_ends += 1;
                }
                *end = view;
            }
            versions += u64::from(entry.blocks.count());
        }
        versions
    }

    fn finish(mut self) -> Vec<ViewUsage> {
        for end in 0..self.views.len() {
            self.add(0..end, self.views[end].home_ends);
        }
        let mut shared = 0;
        let mut usage = Vec::with_capacity(self.deltas.len());
        for (delta, view) in self.deltas.iter().zip(self.views) {
            shared += view.shared_starts;
            shared -= view.shared_ends;
            usage.push(ViewUsage { layer: delta.last(), exclusive: view.exclusive, shared });
        }
        usage
    }
}

impl<W: World> Layers<W> {
    /// Implements [`crate::lane::Lane::view_usage`].
    pub(in crate::lane) async fn view_usage(
        &self,
        shard: ShardId,
        retention: &Retention,
    ) -> Result<Vec<ViewUsage>, LaneError> {
        let mut slot = self.index.require_shard(shard)?;
        let _pin = self.index.pin_index(slot).await?;
        let homes = self.shards.extents(slot);
        let redirected = self.index.cells().extents(slot);
        let mut counter = UsageCounter::new(retention.deltas(), homes.len());
        let mut versions = 0;
        for index in redirected {
            let entries = self.index.cells().entries(slot, index).collect();
            let has_home = homes.binary_search_by_key(&index, |home| home.index).is_ok();
            versions += counter.add_extent(entries, has_home);
            if versions >= VERSIONS_PER_YIELD {
                self.device.world.yield_now().await;
                slot = self.index.require_shard(shard)?;
                versions = 0;
                self.index.load_index(slot).await?;
            }
        }
        Ok(counter.finish())
    }
}
