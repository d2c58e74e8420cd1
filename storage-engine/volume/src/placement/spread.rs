//! Decides how many lanes of each device a volume uses (PROTOCOL M2).
//!
//! A large device has 16 lanes on any machine, but a lane helps only if it relieves a core. Beyond that, it divides the
//! same writes among more journals. All volumes therefore use the *first* few lanes of their devices, and the other
//! lanes stay empty. The [core allocator](crate::CoreAllocator) spreads the first `n` lanes evenly for every `n`, so
//! the volumes are still spread after a restart with another number of cores.

use std::collections::BTreeMap;

use ashlar_io::CoreId;
use ashlar_replication::layout::SHARDS_PER_SEGMENT;
use ashlar_store::format::layout::{BASE_LANES, MAX_LANES};

use super::map::DeviceCapacity;

/// Loads within this factor count as equal, so that no lanes are added for a negligible gain.
const LOAD_TOLERANCE: f64 = 1.05;

/// The devices of one replica.
type ReplicaDevices<'a> = Vec<&'a DeviceCapacity>;

/// Returns the most lanes that a volume uses on each of its `devices` on a node: enough for one lane per shard of a
/// segment. On a very large node, enough for half of the cores, which leaves the others to hosts and connections.
pub(crate) fn lanes_per_device_max(devices: usize, cores: usize) -> usize {
    let lanes = (SHARDS_PER_SEGMENT as usize).max(cores / 2);
    lanes.div_ceil(devices.max(1)).max(BASE_LANES as usize)
}

/// Returns the load of the busiest core if `replicas` use the first `lanes` lanes of each device. Each replica has a
/// load of 1, which its devices share by size.
fn peak_load(replicas: &[ReplicaDevices<'_>], lanes: usize) -> f64 {
    let mut loads = BTreeMap::<CoreId, f64>::new();
    for devices in replicas {
        let extents: u64 = devices.iter().map(|device| device.space.extents()).sum();
        for device in devices {
            let share = device.space.extents() as f64 / extents.max(1) as f64;
            let cores = &device.lane_cores[..lanes.min(device.lane_cores.len())];
            for core in cores {
                *loads.entry(*core).or_default() += share / cores.len() as f64;
            }
        }
    }
    loads.into_values().fold(0.0, f64::max)
}

/// Keeps the numbers of lanes that have about the lowest `load`.
fn retain_lowest(candidates: &mut Vec<usize>, load: impl Fn(usize) -> f64) {
    let lowest = candidates.iter().map(|lanes| load(*lanes)).fold(f64::INFINITY, f64::min);
    candidates.retain(|lanes| load(*lanes) <= lowest * LOAD_TOLERANCE);
}

/// Returns the fewest lanes per device that leave the busiest core with the least load.
///
/// A tie goes to the number that also spreads each replica by itself. On four cores, a mirror of two devices thus has
/// four lanes on each instead of two, so that both replicas of a shard can be written without a call between cores.
pub(super) fn lanes_per_device(replicas: &[ReplicaDevices<'_>]) -> usize {
    let devices = replicas.iter().flatten();
    let last_core = devices.clone().flat_map(|device| &device.lane_cores).max();
    let cores = last_core.map_or(0, |core| core.index() + 1);
    let lanes_max = lanes_per_device_max(devices.count(), cores).min(MAX_LANES as usize);
    let mut candidates = Vec::from_iter(1..=lanes_max);
    retain_lowest(&mut candidates, |lanes| peak_load(replicas, lanes));
    retain_lowest(&mut candidates, |lanes| {
        replicas.chunks(1).map(|replica| peak_load(replica, lanes)).fold(0.0, f64::max)
    });
    *candidates.first().expect("some candidate has the lowest load")
}
