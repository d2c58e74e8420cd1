//! Applies landed writes in disk order during replay.
//!
//! In journal order, each of millions of random writes would miss the CPU cache in the extent table and twice in the
//! checksum cache. Writes to different extents commute, so they are collected by region and applied extent by extent.

use crate::checksum::Checksum;
use crate::format::{ChangeSubject, PhysicalExtent};
use crate::ids::{Blocks, Version};
use crate::lane::checksum_cache::ChecksumCache;
use crate::lane::tables::Tables;
use crate::lane::tables::extents::ExtentState;

/// Extents per region. The metadata of a region fits in a level 2 cache.
const REGION_EXTENTS: usize = 1024;

/// Number of collected blocks at which a region is applied, which bounds its memory to about 256 KiB.
const REGION_BLOCKS_MAX: usize = 8192;

struct LandedBlock {
    extent: PhysicalExtent,
    block: u32,
    checksum: Checksum,
    version: Version,
}

/// Blocks that have yet to be applied, by region and in journal order.
#[derive(Default)]
pub(super) struct LandedWrites(Vec<Vec<LandedBlock>>);

impl LandedWrites {
    /// Collects a write. Returns true if its region is full and must be applied.
    pub(super) fn push(&mut self, subject: &ChangeSubject, blocks: Blocks, checksums: &[Checksum]) -> bool {
        let ChangeSubject { extent, version, .. } = *subject;
        let index = extent.0 as usize / REGION_EXTENTS;
        if self.0.len() <= index {
            self.0.resize_with(index + 1, Vec::new);
        }
        for (block, &checksum) in (blocks.first()..).zip(checksums) {
            self.0[index].push(LandedBlock { extent, block, checksum, version });
        }
        self.0[index].len() >= REGION_BLOCKS_MAX
    }

    /// Applies the region of `extent`. This must precede any other change to the extent's allocation or checksums.
    pub(super) fn apply_region(
        &mut self,
        extent: PhysicalExtent,
        tables: &mut Tables,
        cache: &mut ChecksumCache,
    ) {
        if let Some(region) = self.0.get_mut(extent.0 as usize / REGION_EXTENTS) {
            apply(region, tables, cache);
        }
    }

    /// Applies and removes one region. Returns false if none is left.
    pub(super) fn apply_next(&mut self, tables: &mut Tables, cache: &mut ChecksumCache) -> bool {
        let Some(mut region) = self.0.pop() else { return false };
        apply(&mut region, tables, cache);
        true
    }
}

fn apply(region: &mut Vec<LandedBlock>, tables: &mut Tables, cache: &mut ChecksumCache) {
    // The sort is stable, so the newest write of a block is applied last.
    region.sort_by_key(|landed| landed.extent);
    for blocks in region.chunk_by(|a, b| a.extent == b.extent) {
        let extent = blocks[0].extent;
        // The table may be newer than these records, and the extent freed since.
        if !tables.owns(extent) || tables.info(extent).state != ExtentState::Allocated {
            continue;
        }
        let info = tables.modify(extent);
        for landed in blocks {
            info.last = info.last.max(landed.version);
            cache.set(extent, landed.block, landed.checksum);
        }
    }
    region.clear();
}
