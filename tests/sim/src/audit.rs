//! Reads the drives of a stopped cluster directly, without trusting any node's metadata.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;

use ashlar_control::ids::{PoolId, VolumeId};
use ashlar_control::snapshots::Guarantee;
use ashlar_control::state::EXTENT_BYTES;
use ashlar_control::volumes::Volume;
use ashlar_io::{BLOCK_BYTES, SegmentIndex, World};
use ashlar_sim::SimWorld;
use ashlar_sim::buffer::SimBuffer;
use ashlar_sim::value::Value;
use ashlar_store::lane::{Lane, LaneConfig, LaneLocation, ReadData, ShardSlot, SlabMap};
use ashlar_store::{Blocks, EXTENT_BLOCKS, ExtentId, ExtentIndex, SegmentId, ShardId, ShardIndex};

use crate::cluster::Cluster;
use crate::snapshot_audit::LayeredShard;

/// Divides the blocks of an extent that the workload and the final checks write into reads.
pub(crate) fn used_blocks(cluster: &Cluster) -> impl Iterator<Item = Blocks> {
    let end = cluster.settings.blocks as u32 + 1;
    let step = SimWorld::MAX_BUFFER_BLOCKS;
    (0..end).step_by(step).filter_map(move |first| Blocks::new(first, (end - first).min(step as u32)))
}

/// Where a drive stores a shard.
pub(crate) struct StoredShard {
    pub(crate) lane: Lane<SimWorld>,
    pub(crate) slot: ShardSlot,
}

impl StoredShard {
    fn allocated_extents(&self) -> u64 {
        self.lane.extents(self.slot).len() as u64 + self.lane.pack_usage(self.slot).packs
    }
}

type Shards = BTreeMap<(PoolId, ShardId), StoredShard>;

/// Checks that every replica has the expected data (D3), and that every allocated extent belongs to a replica. All
/// extents of all volumes must have been read, and written if possible, just before.
pub(crate) async fn check(cluster: &Cluster) -> Result<(), Box<dyn Error>> {
    for machine in cluster.machines() {
        cluster.kill(&machine);
        for drive in machine.drives.borrow().iter() {
            drive.device.lose_power();
        }
    }
    let state = cluster.state();
    let mut shards = stored_shards(cluster).await?;
    for (id, volume) in &state.volumes {
        for (index, segment) in (0..).map(SegmentIndex).zip(&volume.segments) {
            for pool in segment.replicas.values().map(|replica| replica.pool) {
                let segment = SegmentId { volume: *id, index };
                check_replica(cluster, volume, pool, segment, &mut shards)
                    .await
                    .map_err(|error| format!("{segment} on {}: {error}", state.pool_name(pool)))?;
            }
        }
    }
    // A node never frees a shard that it does not know, because its own state may be the outdated one (PROTOCOL R22).
    for drive in cluster.drives().iter().filter(|drive| drive.may_revive_shards.get()) {
        let pool = state.devices.get(&drive.id).map(|device| device.pool);
        shards.retain(|(other, _), _| Some(*other) != pool);
    }
    let is_accepted = |volume, block, values: Vec<Value>| cluster.is_accepted(volume, block, || values);
    match shards.iter().find(|(_, stored)| stored.allocated_extents() > 0) {
        Some(((pool, shard), _)) => Err(format!("leaked {shard} on {}", state.pool_name(*pool)).into()),
        None => Ok(cluster.snapshots.borrow().check_changes(is_accepted)?),
    }
}

/// Checks one replica of a segment, and removes it from `shards`.
async fn check_replica(
    cluster: &Cluster,
    volume: &Volume,
    pool: PoolId,
    segment: SegmentId,
    shards: &mut Shards,
) -> Result<(), Box<dyn Error>> {
    let position = u64::from(segment.index.0);
    for index in 0..(volume.segment_len(position) / EXTENT_BYTES) as u32 {
        let first =
            (position * volume.segment_bytes / EXTENT_BYTES + u64::from(index)) * u64::from(EXTENT_BLOCKS);
        let extent = ExtentId { segment, index: ExtentIndex(index) };
        let id = ShardId { segment, index: extent.index.shard(volume.shards) };
        let stored = shards.get(&(pool, id));
        if volume.is_plain() {
            let StoredShard { lane, .. } = stored.ok_or_else(|| format!("extent {index} is missing (D3)"))?;
            for blocks in used_blocks(cluster) {
                compare(cluster, segment.volume, first, blocks, &lane.read(extent, blocks).await?)?;
            }
            check_sequence(cluster, lane, extent, first)
                .map_err(|error| format!("extent {index}: {error} (R15)"))?;
        } else {
            let shard = LayeredShard { cluster, volume, id, stored };
            for blocks in used_blocks(cluster) {
                shard.check_views(extent.index, first, blocks).await?;
                shard
                    .check_space(extent.index, blocks)
                    .await
                    .map_err(|error| format!("extent {index}: {error}"))?;
            }
        }
    }
    let mut allocated = 0;
    for index in 0..volume.shards {
        if let Some(stored) = shards.remove(&(pool, ShardId { segment, index: ShardIndex(index) })) {
            allocated += stored.allocated_extents();
        }
    }
    let provisioned = volume.segment_space(position) / EXTENT_BYTES;
    // Thin volumes and snapshots are provisioned only after they have grown (C33).
    let is_guaranteed = volume.guarantee() == Guarantee::AllWrites;
    if is_guaranteed && allocated > provisioned {
        return Err(
            format!("{allocated} extents are allocated, but only {provisioned} provisioned (C33)").into()
        );
    }
    Ok(())
}

/// Checks that sequence numbers were not reused. Each acknowledged write has consumed one, unless it was lost.
fn check_sequence(
    cluster: &Cluster,
    lane: &Lane<SimWorld>,
    extent: ExtentId,
    first: u64,
) -> Result<(), String> {
    let history = cluster.history(extent.segment.volume);
    let writes = if history.cache_losses > 0 { 0 } else { history.writes.get(&first).copied().unwrap_or(0) };
    let slots = lane.shards().into_iter().filter(|(_, shard)| shard.segment == extent.segment);
    let mut stored = slots.flat_map(|(slot, _)| lane.extents(slot));
    match stored.find(|stored| stored.index == extent.index && stored.last.sequence < writes) {
        Some(stored) => Err(format!("version is {} after {writes} writes", stored.last)),
        None => Ok(()),
    }
}

/// Returns the address and value of `blocks` of the extent that starts at block `first`. Omits a block if the
/// operator has accepted the loss of one of its `possible` values.
pub(crate) fn decode(
    cluster: &Cluster,
    volume: VolumeId,
    first: u64,
    blocks: Blocks,
    data: &ReadData<SimBuffer>,
    possible: impl Fn(u64) -> Vec<Value>,
) -> Result<Vec<(u64, Value)>, String> {
    let mut values = Vec::new();
    for index in 0..blocks.count() as usize {
        let address = first + u64::from(blocks.first()) + index as u64;
        if cluster.is_accepted(volume, address, || possible(address)) {
            continue;
        }
        let value = match data {
            ReadData::Zeroes => Value::Zero,
            ReadData::Buffer(bytes) => cluster
                .keys
                .decode(volume, address, &bytes[index * BLOCK_BYTES..][..BLOCK_BYTES])
                .ok_or_else(|| format!("block {address} is garbage (D3)"))?,
        };
        values.push((address, value));
    }
    Ok(values)
}

/// Compares blocks of a volume's head with the model.
pub(crate) fn compare(
    cluster: &Cluster,
    volume: VolumeId,
    first: u64,
    blocks: Blocks,
    data: &ReadData<SimBuffer>,
) -> Result<(), Box<dyn Error>> {
    let possible = |address| cluster.history(volume).model.possible(address);
    for (address, value) in decode(cluster, volume, first, blocks, data, possible)? {
        let possible = possible(address);
        if possible.iter().any(|expected| *expected != value) {
            return Err(format!("block {address} is {value:?} instead of {possible:?} (D3)").into());
        }
    }
    Ok(())
}

async fn stored_shards(cluster: &Cluster) -> Result<Shards, Box<dyn Error>> {
    let world = &cluster.world;
    let state = cluster.state();
    let mut shards = Shards::new();
    for drive in cluster.machines().iter().flat_map(|machine| machine.drives.borrow().clone()) {
        let Some(pool) = state.devices.get(&drive.id).map(|device| device.pool) else { continue };
        let disk = drive.device.open(world)?;
        let device = drive.id;
        let layout = drive.superblock().ok_or("a drive has no superblock")?.layout;
        let slabs = Arc::new(SlabMap::read(world, &disk, device, &layout).await?);
        for lane in 0..layout.lanes() {
            let location = LaneLocation { device, layout, lane };
            let lane =
                Lane::open(world.clone(), disk.clone(), location, Arc::clone(&slabs), LaneConfig::default())
                    .await?;
            for (slot, shard) in lane.shards() {
                let stored = StoredShard { lane: lane.clone(), slot };
                if stored.allocated_extents() == 0 {
                    shards.entry((pool, shard)).or_insert(stored);
                    continue;
                }
                let duplicate = shards.insert((pool, shard), stored);
                if duplicate.is_some_and(|other| other.allocated_extents() > 0) {
                    return Err(format!("{shard} is stored twice on {}", state.pool_name(pool)).into());
                }
            }
        }
    }
    Ok(shards)
}
