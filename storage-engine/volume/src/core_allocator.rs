//! Assigns lanes and incoming replication connections to data cores (PROTOCOL M2, M4).
//!
//! Assignments exist only in memory, so a node can restart with any number of cores.
//!
//! Volumes use the first `n` lanes of each of their devices, where `n` depends on the cores and devices that the node
//! had when they were placed. The first `n` lanes must therefore be spread evenly for every `n`. Two lanes on one core
//! compete once `n` exceeds both of their indices, so a lane goes to the core where that happens as late as possible.
//! For example, two devices with 16 lanes fill 32 cores. Lane 0 of a third device then joins a lane 15, which new
//! volumes no longer use.

use std::collections::BTreeMap;
use std::sync::Arc;

use ashlar_io::{Bug, CoreId, DeviceId, NodeId, PoolId};
use ashlar_store::format::layout::{BASE_LANES, MAX_LANES};
use parking_lot::Mutex;

use crate::placement::lanes_per_device_max;

/// Index of a NUMA node, or `None` if it is unknown.
pub type NumaNode = Option<u16>;

/// What a replication connection tells the receiving node: one byte each for the core that it would like to reach, the
/// source core, and the source node, from the least significant one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionKey(pub u32);

/// The source core and the part of the source node's ID that a key has. Equal sources share a receiving core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Source {
    node: u8,
    core: u8,
}

impl ConnectionKey {
    pub(crate) fn new(node: NodeId, source: CoreId, destination: CoreId) -> Self {
        Self(u32::from_le_bytes([destination.0 as u8, source.0 as u8, node.0.as_u128() as u8, 0]))
    }

    fn source(self) -> Source {
        let [_, core, node, _] = self.0.to_le_bytes();
        Source { node, core }
    }

    fn destination(self) -> CoreId {
        CoreId(self.0.to_le_bytes()[0].into())
    }
}

/// A device whose lanes need cores.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NewDevice {
    pub(crate) id: DeviceId,
    pub(crate) pool: PoolId,
    pub(crate) numa_node: NumaNode,
    pub(crate) lanes: usize,
}

#[derive(Debug, Clone, Copy)]
struct AssignedLane {
    device: DeviceId,
    pool: PoolId,
    index: usize,
}

/// Element `i` is the number of a core's lanes that compete with a new one if volumes use lanes 0 to `i`.
type Competitors = [u32; MAX_LANES as usize];

/// Counts the `lanes` that compete with a new lane, whose index is `index`, while at most `horizon` lanes are used.
fn competitors<'a>(
    lanes: impl Iterator<Item = &'a AssignedLane>,
    index: usize,
    horizon: usize,
) -> Competitors {
    let mut counts = Competitors::default();
    for lane in lanes {
        for count in counts.iter_mut().take(horizon).skip(lane.index.max(index)) {
            *count += 1;
        }
    }
    counts
}

#[derive(Debug)]
struct CoreLoad {
    id: CoreId,
    numa_node: NumaNode,
    lanes: Vec<AssignedLane>,
    connections: usize,
}

impl CoreLoad {
    fn is_remote(&self, numa_node: NumaNode) -> bool {
        numa_node.is_some() && self.numa_node != numa_node
    }

    fn used_lanes(&self, lanes_in_use: usize) -> usize {
        self.lanes.iter().filter(|lane| lane.index < lanes_in_use).count()
    }

    /// Ranks this core for lane `index` of a device, while new volumes use `lanes_in_use` lanes. The lowest is best.
    fn rank(&self, device: &NewDevice, index: usize, lanes_in_use: usize) -> impl Ord + use<> {
        let lanes_of_device = self.lanes.iter().filter(|lane| lane.device == device.id).count();
        // A volume with one replica on this node uses only the lanes of one pool.
        let in_pool = self.lanes.iter().filter(|lane| lane.pool == device.pool);
        let [current, possible] = [lanes_in_use.max(index + 1), MAX_LANES as usize].map(|horizon| {
            [competitors(self.lanes.iter(), index, horizon), competitors(in_pool.clone(), index, horizon)]
        });
        (current, lanes_of_device, self.is_remote(device.numa_node), possible, self.connections)
    }
}

#[derive(Debug)]
struct Assignments {
    cores: Vec<CoreLoad>,
    /// Never shrinks. The number of possible sources limits its size.
    connections: BTreeMap<Source, CoreId>,
    /// Injected bug: reassign the core on every reconnect.
    forgets_connections: bool,
}

impl Assignments {
    /// Returns the most lanes per device that a volume on all devices would use, after `added` more are attached.
    fn lanes_in_use(&self, added: usize) -> usize {
        let lanes = self.cores.iter().flat_map(|core| &core.lanes);
        lanes_per_device_max(lanes.filter(|lane| lane.index == 0).count() + added, self.cores.len())
    }
}

/// The assignments of one process. Clones share them. Data cores must not use it, because it takes a lock.
#[derive(Debug, Clone)]
pub struct CoreAllocator(Arc<Mutex<Assignments>>);

impl CoreAllocator {
    /// Creates an allocator for at least one core, given the NUMA node of each and the injected bugs.
    pub fn new(cores: impl IntoIterator<Item = NumaNode>, bug: impl Fn(Bug) -> bool) -> Self {
        let cores = (0..).map(CoreId).zip(cores).map(|(id, numa_node)| CoreLoad {
            id,
            numa_node,
            lanes: Vec::new(),
            connections: 0,
        });
        let forgets_connections = bug(Bug::ReconnectToOtherCore);
        Self(Arc::new(Mutex::new(Assignments {
            cores: cores.collect(),
            connections: BTreeMap::new(),
            forgets_connections,
        })))
    }

    /// Returns the core of each lane of each device. A lane leaves the NUMA node of its device only for a core that has
    /// fewer competing lanes.
    pub(crate) fn assign_lanes(&self, devices: &[NewDevice]) -> Vec<Vec<CoreId>> {
        let mut state = self.0.lock();
        let lanes_in_use = state.lanes_in_use(devices.len());
        let mut assigned = vec![Vec::new(); devices.len()];
        for index in 0..MAX_LANES as usize {
            for (device, cores) in
                devices.iter().zip(&mut assigned).filter(|(device, _)| index < device.lanes)
            {
                let best = state.cores.iter_mut().min_by_key(|core| core.rank(device, index, lanes_in_use));
                let core = best.expect("a node has at least one core");
                core.lanes.push(AssignedLane { device: device.id, pool: device.pool, index });
                cores.push(core.id);
            }
        }
        assigned
    }

    /// Removes the assignments of a device's lanes.
    pub(crate) fn release_lanes(&self, device: DeviceId) {
        for core in &mut self.0.lock().cores {
            core.lanes.retain(|lane| lane.device != device);
        }
    }

    /// Returns the cores that run the first [`BASE_LANES`] lanes of `device`, in ascending order.
    pub(crate) fn base_lane_cores(&self, device: DeviceId) -> Vec<CoreId> {
        let is_base_lane = |lane: &AssignedLane| lane.device == device && lane.index < BASE_LANES as usize;
        let state = self.0.lock();
        state.cores.iter().filter(|core| core.lanes.iter().any(is_base_lane)).map(|core| core.id).collect()
    }

    /// Returns the number of lanes on each core.
    pub(crate) fn lane_counts(&self) -> Vec<usize> {
        self.0.lock().cores.iter().map(|core| core.lanes.len()).collect()
    }

    /// Returns the number of lanes on each core, without those that new volumes leave empty.
    pub fn used_lane_counts(&self) -> Vec<usize> {
        let state = self.0.lock();
        let lanes_in_use = state.lanes_in_use(0);
        state.cores.iter().map(|core| core.used_lanes(lanes_in_use)).collect()
    }

    /// Returns the core that serves the connections from the source of `key`. It never changes, because only that core
    /// can drain the requests of an earlier connection.
    ///
    /// A new source gets the core that it asks for, if that has a lane. Otherwise it gets the least loaded core,
    /// preferably one without lanes in use and on the NUMA node of the network interface.
    pub fn connection_core(&self, key: ConnectionKey, numa_node: NumaNode) -> CoreId {
        let mut state = self.0.lock();
        if !state.forgets_connections
            && let Some(core) = state.connections.get(&key.source())
        {
            return *core;
        }
        let lanes_in_use = state.lanes_in_use(0);
        let best = state.cores.iter_mut().min_by_key(|core| {
            let lanes = core.used_lanes(lanes_in_use);
            let is_wanted = core.id == key.destination() && !core.lanes.is_empty();
            (!is_wanted, lanes + core.connections, lanes, core.is_remote(numa_node))
        });
        let core = best.expect("a node has at least one core");
        core.connections += 1;
        let id = core.id;
        state.connections.insert(key.source(), id);
        id
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    /// Four NUMA nodes with eight cores each.
    fn four_sockets() -> CoreAllocator {
        CoreAllocator::new((0..32).map(|core| Some(core / 8)), |_| false)
    }

    fn device(number: u16, numa_node: u16, lanes: usize) -> NewDevice {
        let id = DeviceId(Uuid::from_u128(number.into()));
        NewDevice { id, pool: PoolId(Uuid::nil()), numa_node: Some(numa_node), lanes }
    }

    fn attach(allocator: &CoreAllocator, number: u16, numa_node: u16) -> Vec<u16> {
        allocator.assign_lanes(&[device(number, numa_node, 4)]).concat().iter().map(|core| core.0).collect()
    }

    #[test]
    fn unused_lanes_keep_no_used_one_from_its_numa_node() {
        let devices = Vec::from_iter((0..8).map(|number| device(number, number % 4, 16)));
        for (device, cores) in devices.iter().zip(four_sockets().assign_lanes(&devices)) {
            assert!(cores[..4].iter().all(|core| Some(core.0 / 8) == device.numa_node), "{cores:?}");
        }
    }

    #[test]
    fn cores_with_only_unused_lanes_count_as_spare() {
        let allocator = CoreAllocator::new([None; 48], |_| false);
        allocator.assign_lanes(&Vec::from_iter((0..8).map(|number| device(number, 0, 16))));
        assert!(!allocator.lane_counts().contains(&0));
        assert_eq!(allocator.used_lane_counts().iter().filter(|lanes| **lanes == 0).count(), 16);
    }

    #[test]
    fn lanes_leave_their_numa_node_only_for_an_idle_core() {
        for (devices, expected) in [([3, 1, 0, 2, 2, 3, 1, 0], 0), ([2; 8], 24)] {
            let allocator = four_sockets();
            let mut remote_lanes = 0;
            for (device, node) in (0..).zip(devices) {
                remote_lanes +=
                    attach(&allocator, device, node).iter().filter(|core| **core / 8 != node).count();
            }
            assert_eq!(remote_lanes, expected);
            assert_eq!(allocator.lane_counts(), vec![1; 32]);
        }
    }

    #[test]
    fn replacement_device_gets_the_released_cores() {
        let allocator = four_sockets();
        let cores: Vec<_> = (0..8).map(|device| attach(&allocator, device, 0)).collect();
        allocator.release_lanes(DeviceId(Uuid::from_u128(5)));
        assert_eq!(attach(&allocator, 8, 0), cores[5]);
    }

    #[test]
    fn connections_end_on_the_wanted_lane_or_else_on_idle_cores_and_never_move() {
        let allocator = four_sockets();
        assert_eq!(attach(&allocator, 0, 1), [8, 9, 10, 11]);
        let connect = |source, destination| {
            let key = ConnectionKey::new(NodeId(Uuid::max()), CoreId(source), CoreId(destination));
            allocator.connection_core(key, Some(1)).0
        };
        assert_eq!([connect(0, 9), connect(1, 9), connect(2, 3), connect(3, 99)], [9, 9, 12, 13]);
        assert_eq!([connect(0, 10), connect(2, 10)], [9, 12]);
    }
}
