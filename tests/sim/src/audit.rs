//! Reads the drives of a stopped cluster directly, without trusting any node's metadata.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;

use ashlar_control::ids::{DeviceId, PoolId, VolumeId};
use ashlar_control::state::EXTENT_BYTES;
use ashlar_io::BLOCK_BYTES;
use ashlar_sim::SimWorld;
use ashlar_sim::value::Value;
use ashlar_store::lane::{Lane, LaneConfig, LaneLocation, ReadData, SlabMap};
use ashlar_store::{Blocks, EXTENT_BLOCKS, ExtentId, SegmentId};

use crate::cluster::Cluster;
use crate::history::BLOCKS;

/// The lane that stores each allocated extent.
type Extents = BTreeMap<(PoolId, ExtentId), Lane<SimWorld>>;

/// Checks that every replica has the expected data (D3), and that every allocated extent belongs to a replica. All
/// extents of all volumes must have been read and written just before.
pub(crate) async fn check(cluster: &Cluster) -> Result<(), Box<dyn Error>> {
    for machine in cluster.machines() {
        cluster.kill(&machine);
        machine.drives.borrow().iter().for_each(|drive| drive.device.lose_power());
    }
    let (state, mut extents) = (cluster.state(), allocated_extents(cluster).await?);
    for (&id, volume) in &state.volumes {
        let per_segment = volume.segment_bytes / EXTENT_BYTES;
        for (index, segment) in (0..).zip(&volume.segments) {
            for extent in 0..volume.segment_len(index) / EXTENT_BYTES {
                let first = (index * per_segment + extent) * u64::from(EXTENT_BLOCKS);
                let extent = ExtentId {
                    segment: SegmentId { volume: id.0, index: index as u32 },
                    index: extent as u32,
                };
                for replica in segment.replicas.values() {
                    let location = format!("{extent:?} on {}", state.pool_name(replica.pool));
                    let lane = extents
                        .remove(&(replica.pool, extent))
                        .ok_or_else(|| format!("{location} is missing (D3)"))?;
                    compare(cluster, &lane, extent, first)
                        .await
                        .map_err(|error| format!("{location}: {error} (D3)"))?;
                    check_sequence(cluster, &lane, extent, first)
                        .map_err(|error| format!("{location}: {error} (R15)"))?;
                }
            }
        }
    }
    match extents.into_keys().next() {
        Some((pool, extent)) => Err(format!("leaked {extent:?} on {}", state.pool_name(pool)).into()),
        None => Ok(()),
    }
}

/// Checks that sequence numbers were not reused. Each acknowledged write has consumed one, unless it was lost.
fn check_sequence(
    cluster: &Cluster,
    lane: &Lane<SimWorld>,
    extent: ExtentId,
    first: u64,
) -> Result<(), String> {
    let history = cluster.history(VolumeId(extent.segment.volume));
    let writes = history.writes.get(&first).copied().filter(|_| history.cache_losses == 0).unwrap_or(0);
    let slots = lane.shards().into_iter().filter(|(_, shard)| shard.segment == extent.segment);
    let mut stored = slots.flat_map(|(slot, _)| lane.extents(slot));
    match stored.find(|stored| stored.index == extent.index && stored.last.sequence < writes) {
        Some(stored) => Err(format!("version is {} after {writes} writes", stored.last)),
        None => Ok(()),
    }
}

async fn compare(
    cluster: &Cluster,
    lane: &Lane<SimWorld>,
    extent: ExtentId,
    first: u64,
) -> Result<(), Box<dyn Error>> {
    let ReadData::Buffer(bytes) =
        lane.read(extent, Blocks::new(0, BLOCKS as u32 + 1).expect("valid range")).await?
    else {
        return Err("extent has no data".into());
    };
    for (address, bytes) in (first..).zip(bytes.chunks_exact(BLOCK_BYTES)) {
        let (value, possible) = (
            Value::decode(address, bytes),
            cluster.history(VolumeId(extent.segment.volume)).model.possible(address),
        );
        if possible.iter().any(|expected| Some(*expected) != value) {
            return Err(format!("block {address} is {value:?} instead of {possible:?}").into());
        }
    }
    Ok(())
}

async fn allocated_extents(cluster: &Cluster) -> Result<Extents, Box<dyn Error>> {
    let (world, state, mut extents) = (&cluster.world, cluster.state(), Extents::new());
    for drive in cluster.machines().iter().flat_map(|machine| machine.drives.borrow().clone()) {
        let Some(pool) = state.devices.get(&DeviceId(drive.id)).map(|device| device.pool) else { continue };
        let (disk, device, layout) =
            (drive.device.open(world)?, ashlar_store::format::DeviceId(drive.id), drive.layout);
        let slabs = Arc::new(SlabMap::read(world, &disk, device, &layout).await?);
        for lane in 0..layout.lanes() {
            let location = LaneLocation { device, layout, lane };
            let lane =
                Lane::open(world.clone(), disk.clone(), location, Arc::clone(&slabs), LaneConfig::default())
                    .await?;
            for (slot, shard) in lane.shards() {
                for extent in lane.extents(slot) {
                    let extent = ExtentId { segment: shard.segment, index: extent.index };
                    if extents.insert((pool, extent), lane.clone()).is_some() {
                        return Err(format!("{extent:?} is stored twice on {}", state.pool_name(pool)).into());
                    }
                }
            }
        }
    }
    Ok(extents)
}
