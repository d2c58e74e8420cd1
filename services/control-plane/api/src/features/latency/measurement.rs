//! The measurements of all nodes of a volume, and where its replicas are.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_control::ids::{NodeId, PoolId, VolumeId};
use ashlar_control::state::State;
use ashlar_control::volumes::Volume;
use ashlar_proto::control::v1::{DeviceIo, HostIo, Interval, IoKind, PrimaryIo};
use ashlar_workflows::scope::Scope;

use crate::sampler::rates;

/// A pool that has replicas of the volume.
#[derive(Debug, Clone)]
pub(super) struct Pool {
    /// As `NODE/POOL`.
    pub(super) name: String,
    pub(super) node: String,
    pub(super) is_in_sync: bool,
    /// The segment index of each replica, by UUID.
    pub(super) replicas: BTreeMap<String, usize>,
    /// The path of each device, by UUID.
    pub(super) devices: BTreeMap<String, String>,
}

/// Everything that the breakdown and the diagnosis depend on.
#[derive(Debug, Clone)]
pub(super) struct Measurement {
    pub(super) uid: String,
    pub(super) name: String,
    pub(super) has_limits: bool,
    /// Empty if the volume has no primary.
    pub(super) primary_node: String,
    pub(super) interval: Duration,
    /// Sorted by name.
    pub(super) pools: Vec<Pool>,
    /// The UUIDs of the devices that health reports as slow (CONTROL C19).
    pub(super) slow_devices: BTreeSet<String>,
    /// The nodes that have responded, by name.
    pub(super) nodes: BTreeMap<String, Interval>,
    /// The names of the volumes that those nodes mention and the caller may see, by UUID.
    pub(super) volume_names: BTreeMap<String, String>,
}

impl Measurement {
    /// Describes a volume for which no node has responded yet.
    pub(super) fn new(state: &State, id: VolumeId, volume: &Volume, interval: Duration) -> Self {
        let mut pools = BTreeMap::<PoolId, Pool>::new();
        for (index, segment) in volume.segments.iter().enumerate() {
            for (replica_id, replica) in &segment.replicas {
                let pool = pools.entry(replica.pool).or_insert_with(|| Pool {
                    name: state.pool_name(replica.pool),
                    node: state.node_of(replica.pool).map(|node| state.node_name(node)).unwrap_or_default(),
                    is_in_sync: true,
                    replicas: BTreeMap::new(),
                    devices: BTreeMap::new(),
                });
                pool.is_in_sync &= replica.in_sync.is_some();
                pool.replicas.insert(replica_id.to_string(), index);
            }
        }
        for (device_id, device) in &state.devices {
            if let Some(pool) = pools.get_mut(&device.pool) {
                pool.devices.insert(device_id.to_string(), device.path.clone());
            }
        }
        let mut pools = Vec::from_iter(pools.into_values());
        pools.sort_by(|a, b| a.name.cmp(&b.name));
        let slow_devices = state.devices.iter().filter(|(_, device)| device.is_slow);
        Self {
            uid: id.to_string(),
            name: volume.display_name(id),
            has_limits: volume.spec.io_limits.iops > 0 || volume.spec.io_limits.bytes_per_s > 0,
            primary_node: volume.primary.map(|primary| state.node_name(primary.node)).unwrap_or_default(),
            interval,
            pools,
            slow_devices: slow_devices.map(|(id, _)| id.to_string()).collect(),
            nodes: BTreeMap::new(),
            volume_names: BTreeMap::new(),
        }
    }

    pub(super) fn add_node(&mut self, state: &State, scope: &Scope, node: NodeId, interval: Interval) {
        let of_hosts = interval.hosts.iter().map(|io| &io.volume);
        for uid in of_hosts.chain(interval.devices.iter().map(|io| &io.volume)) {
            if let Ok(id) = uid.parse().map(VolumeId)
                && let Some(volume) = state.known_volume(id)
                && scope.contains(volume.project())
            {
                self.volume_names.insert(uid.clone(), volume.display_name(id));
            }
        }
        self.nodes.insert(state.node_name(node), interval);
    }

    /// Returns `None` unless the primary has responded, and has served the volume throughout.
    pub(super) fn primary(&self) -> Option<&PrimaryIo> {
        self.nodes.get(&self.primary_node)?.primary.as_ref()
    }

    /// Returns the volume's host commands of one type, if any have completed.
    pub(super) fn commands(&self, kind: IoKind) -> Option<&HostIo> {
        let hosts = &self.nodes.get(&self.primary_node)?.hosts;
        hosts.iter().find(|io| io.volume == self.uid && io.kind() == kind && io.count > 0)
    }

    /// Returns the volume's requests on the devices of a pool.
    pub(super) fn device_io(&self, pool: &Pool) -> Vec<&DeviceIo> {
        let all = self.nodes.get(&pool.node).into_iter().flat_map(|node| &node.devices);
        all.filter(|io| io.volume == self.uid && io.count > 0 && pool.devices.contains_key(&io.device))
            .collect()
    }

    /// Converts a count of a node to a rate.
    pub(super) fn per_second(&self, node: &str, count: u64) -> f64 {
        let elapsed_ns = self.nodes.get(node).map_or(0, |node| node.elapsed_ns);
        rates::per_second(count, elapsed_ns.max(self.interval.as_nanos() as u64))
    }
}
