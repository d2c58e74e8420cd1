//! Reads what is left of a volume from its devices, offline and without modifying them.
//!
//! The lanes are opened read-only, like those of a worn-out drive (PROTOCOL S35). Salvage therefore sees exactly what a
//! node would. Unlike a node, it also returns blocks that cannot be verified, and says which those are. It even
//! reads a lane that has lost its root.

use std::collections::BTreeSet;
use std::sync::Arc;

use ashlar_io::{BLOCK_BYTES, PoolId, SegmentIndex, VolumeId, World};

use crate::format::Superblock;
use crate::ids::{Blocks, Delta, EXTENT_BLOCKS, ExtentIndex, Layer, SegmentId, ShardId, ShardIndex, Version};
use crate::lane::{
    Access, Ancestor, Lane, LaneConfig, LaneError, LaneLocation, OpenError, ShardStage, SlabMap, View,
};

/// The volume or snapshot to read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SalvagePlan {
    pub volume: VolumeId,
    /// The layer that the snapshot ended, or `None` for the newest data.
    pub snapshot: Option<Layer>,
    /// Size in blocks.
    pub blocks: u64,
    /// Number of extents in a full segment.
    pub segment_extents: u32,
    /// Number of shards per segment.
    pub shards: u32,
    /// The segments in order. Those beyond the end have the default.
    pub segments: Vec<SegmentPlan>,
}

/// What is known about one segment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SegmentPlan {
    /// The volume and layer of each snapshot from which the segment inherits, nearest first.
    pub ancestors: Vec<(VolumeId, Layer)>,
    /// The pools of the in-sync replicas, or `None` if they are unknown.
    pub in_sync_pools: Option<BTreeSet<PoolId>>,
    /// Whether all devices of an in-sync replica are given, so that a shard that none of them has was never written.
    pub has_all_devices: bool,
}

/// Why blocks of the image cannot be trusted, from bad to worse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Defect {
    /// The blocks are valid, but come from a replica, a copy or a rootless lane that may have missed writes.
    Outdated,
    /// The blocks fail their checksum, or lost metadata may have described newer ones.
    Unverified,
    /// Nothing could be read.
    Missing,
}

/// Consecutive blocks with the same defect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DefectRange {
    /// First block, from the start of the volume.
    pub first: u64,
    /// Number of blocks.
    pub blocks: u64,
    pub defect: Defect,
}

/// The open lanes of the devices to salvage.
#[derive(Debug)]
pub struct Salvage<W: World> {
    world: W,
    shards_per_segment: u32,
    lanes: Vec<OpenLane<W>>,
    has_failed_lanes: bool,
}

#[derive(Debug)]
struct OpenLane<W: World> {
    lane: Lane<W>,
    pool: PoolId,
    is_rootless: bool,
}

/// What is wrong with a lane.
#[derive(Debug, thiserror::Error)]
pub enum LaneFault {
    #[error("lane {0} has lost its root, and is read from its slabs; its newest writes may be missing")]
    Rootless(u32),
    /// Its shards will be missing.
    #[error("failed to open lane {0}: {1}")]
    Closed(u32, OpenError),
}

/// A lane's copy of a shard.
struct Source<'a, W: World> {
    lane: &'a Lane<W>,
    /// Version of its newest change, committed or not.
    newest: Version,
    is_outdated: bool,
    /// The extents in which it or an ancestor has anything, or `None` if an ancestor is missing.
    extents: Option<BTreeSet<ExtentIndex>>,
}

/// A shard of the view, and its copies from best to worst.
struct ShardSources<'a, W: World> {
    id: ShardId,
    delta: Delta,
    ancestors: Vec<Ancestor>,
    sources: Vec<Source<'a, W>>,
}

impl<W: World> Salvage<W> {
    /// Starts without any device. `shards_per_segment` is needed only for lanes that have lost their roots.
    pub fn new(world: W, shards_per_segment: u32) -> Self {
        Self { world, shards_per_segment, lanes: Vec::new(), has_failed_lanes: false }
    }

    /// Opens the lanes of a device, as far as possible.
    pub async fn add_device(&mut self, disk: W::Disk, superblock: &Superblock) -> Vec<LaneFault> {
        let &Superblock { device, layout, pool, .. } = superblock;
        let access = Access::ReadOnly { is_flushed: false };
        let slabs = SlabMap::open(&self.world, &disk, device, &layout, access).await.map(Arc::new);
        let mut faults = Vec::new();
        for number in 0..layout.lanes() {
            let site = LaneLocation { device, layout, lane: number };
            let open = async { self.open_lane(&disk, site, slabs.clone()?, pool).await };
            match Box::pin(open).await {
                Ok(open) => {
                    // Nothing closes the lane, so its tasks would keep the device locked.
                    open.lane.stop_background_tasks();
                    faults.extend(open.is_rootless.then_some(LaneFault::Rootless(number)));
                    self.lanes.push(open);
                }
                Err(error) => faults.push(LaneFault::Closed(number, error)),
            }
        }
        self.has_failed_lanes |= !faults.is_empty();
        faults
    }

    async fn open_lane(
        &self,
        disk: &W::Disk,
        site: LaneLocation,
        slabs: Arc<SlabMap>,
        pool: PoolId,
    ) -> Result<OpenLane<W>, OpenError> {
        let world = self.world.clone();
        match Lane::open(world.clone(), disk.clone(), site, Arc::clone(&slabs), LaneConfig::default()).await {
            Err(OpenError::NoRoot { .. }) => {
                let lane = Lane::open_without_root(world, disk.clone(), site, slabs, self.shards_per_segment)
                    .await?;
                Ok(OpenLane { lane, pool, is_rootless: true })
            }
            opened => Ok(OpenLane { lane: opened?, pool, is_rootless: false }),
        }
    }

    /// Returns the volumes of which any shard was found.
    pub fn volumes(&self) -> BTreeSet<VolumeId> {
        self.lanes
            .iter()
            .flat_map(|open| open.lane.shards().into_values())
            .map(|id| id.segment.volume)
            .collect()
    }

    /// Calls `write` with the first block and the data of each range that is not all zeroes, in ascending order.
    /// Returns the ranges that cannot be trusted.
    ///
    /// # Errors
    /// Returns the first error of `write`.
    pub async fn read<E>(
        &self,
        plan: &SalvagePlan,
        mut write: impl FnMut(u64, &[u8]) -> Result<(), E>,
    ) -> Result<Vec<DefectRange>, E> {
        let mut defects = Vec::new();
        let unknown = SegmentPlan::default();
        let segment_blocks = u64::from(plan.segment_extents.max(1)) * u64::from(EXTENT_BLOCKS);
        for (index, first) in (0..).map(SegmentIndex).zip((0..plan.blocks).step_by(segment_blocks as usize)) {
            let id = SegmentId { volume: plan.volume, index };
            let end = plan.blocks.min(first + segment_blocks);
            let segment = plan.segments.get(index.position()).unwrap_or(&unknown);
            let ids = ShardIndex::all(plan.shards.min(plan.segment_extents).max(1))
                .map(|index| ShardId { segment: id, index });
            let shards = Vec::from_iter(ids.map(|id| self.sources(plan, segment, id)));
            let is_complete =
                segment.has_all_devices && segment.ancestors.is_empty() && !self.may_lack_shards(id);
            for ((extent, first), shard) in (0..)
                .map(ExtentIndex)
                .zip((first..end).step_by(EXTENT_BLOCKS as usize))
                .zip(shards.iter().cycle())
            {
                let count = (end - first).min(EXTENT_BLOCKS.into()) as u32;
                let is_empty = |source: &Source<'_, W>| {
                    source.extents.as_ref().is_some_and(|all| !all.contains(&extent))
                };
                match shard.sources.first() {
                    None if is_complete => {}
                    None => push(&mut defects, first, count.into(), Defect::Missing),
                    Some(best) if is_empty(best) && !best.is_outdated => {}
                    Some(_) => shard.read_extent(extent, first, count, &mut write, &mut defects).await?,
                }
            }
            self.world.yield_now().await;
        }
        Ok(defects)
    }

    fn may_lack_shards(&self, segment: SegmentId) -> bool {
        let mut lanes = self.lanes.iter().map(|open| open.lane.damage());
        self.has_failed_lanes
            || lanes.any(|lane| lane.may_lack_shards || lane.incomplete_segments.contains(&segment))
    }

    fn sources(&self, plan: &SalvagePlan, segment: &SegmentPlan, id: ShardId) -> ShardSources<'_, W> {
        // A backup of the volume's record may predate its newest snapshot, so the head is not taken from it.
        let delta = Delta::through(plan.snapshot.unwrap_or(Layer(u32::MAX)));
        let ancestor = |&(volume, layer)| Ancestor {
            shard: ShardId { segment: SegmentId { volume, ..id.segment }, ..id },
            layer,
        };
        let ancestors = Vec::from_iter(segment.ancestors.iter().map(ancestor));
        let mut sources = Vec::new();
        let mut committed_sequence = 0;
        for OpenLane { lane, pool, is_rootless } in &self.lanes {
            let Some(slot) = lane.slot(id) else { continue };
            let marks = lane.marks(slot).expect("the lane has the shard");
            let stage = lane.stage(id).expect("the lane has the shard");
            let levels = ancestors.iter().map(|ancestor| (ancestor.shard, ancestor.layer));
            let extents = Self::view_extents(lane, plan, id, levels.chain([(id, delta.last())]));
            // A base is set only during a resync, so such a replica may be missing updates (PROTOCOL R5).
            let is_outdated = *is_rootless
                || stage != ShardStage::Live
                || marks.base != Version::ZERO
                || segment.in_sync_pools.as_ref().is_some_and(|pools| !pools.contains(pool));
            let newest = lane.uncommitted(slot).pop().map_or(marks.committed, |record| record.version);
            committed_sequence = committed_sequence.max(marks.committed.sequence);
            sources.push(Source { lane, newest, is_outdated, extents });
        }
        // The list of in-sync replicas may itself be outdated (PROTOCOL S5).
        for source in &mut sources {
            source.is_outdated |= source.newest.sequence < committed_sequence;
        }
        sources.sort_by_key(|source| (source.is_outdated, std::cmp::Reverse(source.newest)));
        ShardSources { id, delta, ancestors, sources }
    }

    /// Returns the extents in which any of `levels` has anything, or `None` if one cannot be listed. Each level is the
    /// shard `id` or an ancestor, with its newest visible layer.
    fn view_extents(
        lane: &Lane<W>,
        plan: &SalvagePlan,
        id: ShardId,
        levels: impl Iterator<Item = (ShardId, Layer)>,
    ) -> Option<BTreeSet<ExtentIndex>> {
        let mut extents = BTreeSet::new();
        for (shard, last) in levels {
            let indices = id.index.extents(plan.segment_extents, plan.shards.max(1));
            lane.limit_damaged_extents(shard, indices);
            let reports = lane.view_extents(shard, last).ok()?;
            extents.extend(reports.iter().map(|report| report.index));
        }
        Some(extents)
    }
}

impl<W: World> ShardSources<'_, W> {
    /// Reads the first `count` blocks of an extent that starts at block `first` of the volume.
    async fn read_extent<E>(
        &self,
        index: ExtentIndex,
        first: u64,
        count: u32,
        write: &mut impl FnMut(u64, &[u8]) -> Result<(), E>,
        defects: &mut Vec<DefectRange>,
    ) -> Result<(), E> {
        for start in (0..count).step_by(W::MAX_BUFFER_BLOCKS) {
            let Some(blocks) = Blocks::new(start, (count - start).min(W::MAX_BUFFER_BLOCKS as u32)) else {
                break;
            };
            let mut chunk = Chunk::new(blocks);
            for source in &self.sources {
                if chunk.defects.iter().any(Option::is_some)
                    && let Err(LaneError::Disk(_) | LaneError::MissingShard { .. }) =
                        self.improve(&mut chunk, source, index, blocks).await
                {
                    for block in blocks.singles() {
                        // The block keeps its defect.
                        let _ = self.improve(&mut chunk, source, index, block).await;
                    }
                }
            }
            let first = first + u64::from(start);
            let mut offset = 0;
            let has_data =
                Vec::from_iter(chunk.bytes.as_chunks::<BLOCK_BYTES>().0.iter().map(|block| has_data(block)));
            for run in has_data.chunk_by(PartialEq::eq) {
                if run[0] {
                    write(
                        first + offset as u64,
                        &chunk.bytes[offset * BLOCK_BYTES..][..run.len() * BLOCK_BYTES],
                    )?;
                }
                offset += run.len();
            }
            for (block, defect) in (first..).zip(chunk.defects) {
                if let Some(defect) = defect {
                    push(defects, block, 1, defect);
                }
            }
        }
        Ok(())
    }

    /// Replaces those of `blocks` of which `source` has a better version.
    async fn improve(
        &self,
        chunk: &mut Chunk,
        source: &Source<'_, W>,
        index: ExtentIndex,
        blocks: Blocks,
    ) -> Result<(), LaneError> {
        let view = View { shard: self.id, delta: self.delta, ancestors: &self.ancestors };
        let read = source.lane.read_view_unverified(view, index, blocks).await?;
        for (position, block) in (blocks.first()..blocks.end()).enumerate() {
            let found = match &read.buffer {
                Some(data) => &data[position * BLOCK_BYTES..][..BLOCK_BYTES],
                None => &[0; BLOCK_BYTES][..],
            };
            let defect = if !read.corrupt.contains(&block) {
                source.is_outdated.then_some(Defect::Outdated)
            } else if has_data(found) {
                Some(Defect::Unverified)
            } else {
                Some(Defect::Missing)
            };
            let offset = (block - chunk.first) as usize;
            if defect < chunk.defects[offset] {
                chunk.defects[offset] = defect;
                chunk.bytes[offset * BLOCK_BYTES..][..BLOCK_BYTES].copy_from_slice(found);
            }
        }
        Ok(())
    }
}

/// The best version so far of consecutive blocks of an extent.
struct Chunk {
    first: u32,
    bytes: Vec<u8>,
    defects: Vec<Option<Defect>>,
}

impl Chunk {
    fn new(blocks: Blocks) -> Self {
        let count = blocks.count() as usize;
        Self {
            first: blocks.first(),
            bytes: vec![0; count * BLOCK_BYTES],
            defects: vec![Some(Defect::Missing); count],
        }
    }
}

fn has_data(block: &[u8]) -> bool {
    block != [0; BLOCK_BYTES]
}

fn push(defects: &mut Vec<DefectRange>, first: u64, blocks: u64, defect: Defect) {
    match defects.last_mut() {
        Some(last) if last.first + last.blocks == first && last.defect == defect => last.blocks += blocks,
        _ => defects.push(DefectRange { first, blocks, defect }),
    }
}
