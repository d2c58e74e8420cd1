//! Assigns lanes and incoming replication connections to data cores (PROTOCOL M2, M4).
//!
//! Assignments exist only in memory, so a node can restart with any number of cores.

use std::collections::BTreeMap;
use std::sync::Arc;

use ashlar_io::{Bug, CoreId, DeviceId, NodeId};
use parking_lot::Mutex;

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

#[derive(Debug)]
struct CoreLoad {
    id: CoreId,
    numa_node: NumaNode,
    /// The device of each lane.
    lanes: Vec<DeviceId>,
    connections: usize,
}

#[derive(Debug)]
struct Assignments {
    cores: Vec<CoreLoad>,
    /// Never shrinks. The number of possible sources limits its size.
    connections: BTreeMap<Source, CoreId>,
    /// Injected bug: reassign the core on every reconnect.
    forgets_connections: bool,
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

    /// Assigns a lane of `device` to a core with the fewest lanes, preferably on the device's NUMA node.
    pub(crate) fn assign_lane(&self, device: DeviceId, numa_node: NumaNode) -> CoreId {
        let mut state = self.0.lock();
        let best = state.cores.iter_mut().min_by_key(|core| {
            let is_remote = numa_node.is_some() && core.numa_node != numa_node;
            let lanes_of_device = core.lanes.iter().filter(|id| **id == device).count();
            (core.lanes.len(), is_remote, lanes_of_device, core.connections)
        });
        let core = best.expect("a node has at least one core");
        core.lanes.push(device);
        core.id
    }

    /// Removes the assignments of a device's lanes.
    pub(crate) fn release_lanes(&self, device: DeviceId) {
        for core in &mut self.0.lock().cores {
            core.lanes.retain(|id| *id != device);
        }
    }

    /// Returns the cores that run a lane of `device`, in ascending order.
    pub(crate) fn lane_cores(&self, device: DeviceId) -> Vec<CoreId> {
        self.0.lock().cores.iter().filter(|core| core.lanes.contains(&device)).map(|core| core.id).collect()
    }

    /// Returns the number of lanes on each core.
    pub fn lane_counts(&self) -> Vec<usize> {
        self.0.lock().cores.iter().map(|core| core.lanes.len()).collect()
    }

    /// Returns the core that serves the connections from the source of `key`. It never changes, because only that core
    /// can drain the requests of an earlier connection.
    ///
    /// A new source gets the core that it asks for, if that has a lane. Otherwise it gets the least loaded core,
    /// preferably one without lanes and on the NUMA node of the network interface.
    pub fn connection_core(&self, key: ConnectionKey, numa_node: NumaNode) -> CoreId {
        let mut state = self.0.lock();
        if !state.forgets_connections
            && let Some(core) = state.connections.get(&key.source())
        {
            return *core;
        }
        let best = state.cores.iter_mut().min_by_key(|core| {
            let is_remote = numa_node.is_some() && core.numa_node != numa_node;
            let is_wanted = core.id == key.destination() && !core.lanes.is_empty();
            (!is_wanted, core.lanes.len() + core.connections, core.lanes.len(), is_remote)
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

    fn attach(allocator: &CoreAllocator, device: u16, numa_node: u16) -> [u16; 4] {
        [(); 4].map(|()| allocator.assign_lane(DeviceId(Uuid::from_u128(device.into())), Some(numa_node)).0)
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
