//! Tests that the core allocator and placement together spread volumes over cores and devices (PROTOCOL M2).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use ashlar_io::{CoreId, DeviceId, PoolId, ReplicaId, SegmentIndex, VolumeId};
use ashlar_replication::layout::SHARDS_PER_SEGMENT;
use ashlar_store::format::layout::MAX_LANES;
use ashlar_store::{SegmentId, ShardId, ShardIndex};
use uuid::Uuid;

use super::{Clones, DeviceCapacity, LinkedReplica, PlacementMap};
use crate::core_allocator::{CoreAllocator, NewDevice};
use crate::ids::LaneId;
use crate::space::{DeviceSpace, LaneSpace};
use crate::state::ReplicaState;

/// The NUMA nodes of a machine, which have equal shares of its cores.
#[derive(Debug, Clone, Copy)]
enum Numa {
    One,
    TwoWithDevicesOnBoth,
    TwoWithDevicesOnOne,
    Four,
}

impl Numa {
    const ALL: [Self; 4] = [Self::One, Self::TwoWithDevicesOnBoth, Self::TwoWithDevicesOnOne, Self::Four];

    fn nodes(self) -> usize {
        match self {
            Self::One => 1,
            Self::TwoWithDevicesOnBoth | Self::TwoWithDevicesOnOne => 2,
            Self::Four => 4,
        }
    }

    fn device_node(self, device: usize) -> u16 {
        match self {
            Self::TwoWithDevicesOnOne => 1,
            _ => (device % self.nodes()) as u16,
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum Attachment {
    /// All devices at once.
    AtStartup,
    /// As by `ashlar device add`.
    OneByOne,
}

/// A node with equal devices of 16 lanes. Its volumes have a replica in each pool.
#[derive(Debug, Clone, Copy)]
struct Machine {
    cores: usize,
    devices: usize,
    pools: usize,
    numa: Numa,
    attachment: Attachment,
}

impl Machine {
    fn new(cores: usize, devices: usize, pools: usize) -> Self {
        Self { cores, devices, pools, numa: Numa::One, attachment: Attachment::AtStartup }
    }

    fn start(self) -> PlacementMap {
        let numa_nodes = (0..self.cores).map(|core| Some((core * self.numa.nodes() / self.cores) as u16));
        let allocator = CoreAllocator::new(numa_nodes, |_| false);
        let mut devices = Vec::from_iter((0..self.devices).map(|number| NewDevice {
            id: DeviceId(Uuid::from_u128(number as u128)),
            pool: PoolId(Uuid::from_u128((number % self.pools) as u128)),
            numa_node: Some(self.numa.device_node(number)),
            lanes: MAX_LANES as usize,
        }));
        let assigned = match self.attachment {
            Attachment::AtStartup => {
                devices.sort_by_key(|device| device.pool);
                allocator.assign_lanes(&devices)
            }
            Attachment::OneByOne => devices.chunks(1).flat_map(|one| allocator.assign_lanes(one)).collect(),
        };
        let mut map = PlacementMap::default();
        for (device, lane_cores) in devices.into_iter().zip(assigned) {
            let lanes = vec![LaneSpace::default(); device.lanes];
            let space =
                DeviceSpace { slabs: 4000, slab_extents: 251, log_extents: 0, logs_yield: true, lanes };
            let capacity = DeviceCapacity {
                pool: device.pool,
                lane_cores,
                space,
                shards_max: 4096,
                is_read_only: false,
            };
            map.attach(device.id, capacity);
        }
        map
    }
}

/// Places some segments of a volume, and returns the lanes of each shard.
fn place(map: &mut PlacementMap, volume: u128, segments: Range<u32>) -> Vec<Vec<LaneId>> {
    let volume = VolumeId(Uuid::from_u128(volume));
    let replicas = Vec::from_iter(map.usable_devices().into_iter().map(|(pool, devices)| LinkedReplica {
        record: ReplicaState { id: ReplicaId(pool.0), pool, devices, parent: None },
        ancestors: Vec::new(),
        clones: Clones::default(),
    }));
    let mut counts = map.volume_counts(volume);
    let mut shards = Vec::new();
    for segment in segments.map(|index| SegmentId { volume, index: SegmentIndex(index) }) {
        for index in ShardIndex::all(SHARDS_PER_SEGMENT) {
            let placed = map.place(ShardId { segment, index }, &replicas, &mut counts).expect("place shard");
            shards.push(placed.into_iter().map(|(_, lane)| lane).collect());
        }
    }
    shards
}

fn distinct_lanes(shards: &[Vec<LaneId>]) -> BTreeSet<LaneId> {
    shards.iter().flatten().copied().collect()
}

fn core_of(map: &PlacementMap, lane: LaneId) -> CoreId {
    map.address_of(lane).expect("the device is attached").core
}

/// Returns the number of times that the most frequent item occurs.
fn highest_count<T: Ord>(items: impl IntoIterator<Item = T>) -> usize {
    let mut counts = BTreeMap::<T, usize>::new();
    for item in items {
        *counts.entry(item).or_default() += 1;
    }
    counts.into_values().max().unwrap_or(0)
}

#[test]
fn one_segment_uses_32_cores_of_a_large_node() {
    for cores in [32, 48, 64] {
        for (devices, pools) in [(2, 1), (2, 2), (4, 1), (4, 2), (8, 1), (8, 2)] {
            for attachment in [Attachment::AtStartup, Attachment::OneByOne] {
                for numa in Numa::ALL {
                    let machine = Machine { cores, devices, pools, numa, attachment };
                    let mut map = machine.start();
                    let shards = place(&mut map, 0, 0..1);
                    assert_eq!(distinct_lanes(&shards).len(), 32, "{machine:?}");
                    let busiest = highest_count(shards.iter().flatten().map(|lane| core_of(&map, *lane)));
                    assert_eq!(busiest, pools, "{machine:?}");
                }
            }
        }
    }
}

#[test]
fn all_volumes_share_as_few_lanes_as_the_cores_need() {
    for (cores, devices, pools, lanes) in [
        (1, 1, 1, 1),
        (4, 1, 1, 4),
        (2, 2, 2, 4),
        (2, 8, 2, 8),
        (4, 8, 1, 8),
        (12, 8, 1, 24),
        (48, 1, 1, 16),
        (48, 8, 2, 32),
        (48, 12, 1, 48),
        (128, 8, 1, 64),
    ] {
        let machine = Machine::new(cores, devices, pools);
        let mut map = machine.start();
        let shards = Vec::from_iter((0..6).flat_map(|volume| place(&mut map, volume, 0..1)));
        assert_eq!(distinct_lanes(&shards).len(), lanes, "{machine:?}");
        let counts = highest_count(shards.iter().flatten().map(|lane| core_of(&map, *lane)));
        assert_eq!(counts, (shards.len() * pools).div_ceil(lanes.min(cores)), "{machine:?}");
    }
}

#[test]
fn mirror_of_two_devices_on_few_cores_writes_each_shard_on_one_core() {
    for cores in [2, 4, 8] {
        let mut map = Machine::new(cores, 2, 2).start();
        for lanes in place(&mut map, 0, 0..1) {
            assert_eq!(core_of(&map, lanes[0]), core_of(&map, lanes[1]), "{cores} cores");
        }
    }
}

#[test]
fn lanes_of_a_volume_are_spread_after_a_restart_with_any_number_of_cores() {
    for (devices, pools) in [(1, 1), (2, 1), (2, 2), (3, 1), (4, 2), (6, 2), (8, 1), (8, 2), (12, 2)] {
        let mut volumes = Vec::new();
        for cores in [2, 4, 12, 48] {
            let mut map = Machine::new(cores, devices, pools).start();
            volumes.extend((0..2).map(|volume| distinct_lanes(&place(&mut map, volume, 0..1))));
        }
        for cores in [1, 2, 3, 4, 5, 6, 7, 8, 12, 16, 24, 31, 32, 48] {
            for numa in Numa::ALL {
                let machine = Machine { numa, ..Machine::new(cores, devices, pools) };
                let map = machine.start();
                for lanes in &volumes {
                    let busiest = highest_count(lanes.iter().map(|lane| core_of(&map, *lane)));
                    // All devices offer the same number of lanes, even if the volume needs a few less.
                    let offered = lanes.len().next_multiple_of(devices);
                    assert!(busiest <= offered.div_ceil(cores), "{machine:?}: {busiest} of {offered} lanes");
                }
            }
        }
    }
}

#[test]
fn busiest_device_limits_one_large_or_eight_small_volumes_to_at_least_97_percent() {
    for devices in 1..=8 {
        for (volumes, segments) in [(1, 32), (8, 1)] {
            let mut map = Machine::new(48, devices, 1).start();
            let shards = Vec::from_iter((0..volumes).flat_map(|volume| place(&mut map, volume, 0..segments)));
            let busiest = highest_count(shards.iter().flatten().map(|lane| lane.device));
            assert!(100 * shards.len() >= 97 * busiest * devices, "{devices} devices, {volumes} volumes");
        }
    }
}
