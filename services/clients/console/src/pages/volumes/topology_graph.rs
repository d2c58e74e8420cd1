//! The way from a volume's hosts to its devices, joined from the volume, the connections, the nodes and the devices.
//!
//! Only the volume is required. A credential that is limited to a project can list neither nodes nor devices, and any
//! of the lists may be unavailable; the graph then has less detail.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_client::describe::volume::is_served;
use ashlar_proto::v1::{Connection, Device, DeviceHealth, ListConnectionsResponse, Node, Replica, Volume};

/// What is currently known besides the volume.
#[derive(Clone, Copy, Default)]
pub(super) struct Surroundings<'a> {
    pub(super) nodes: &'a [Node],
    pub(super) devices: &'a [Device],
    pub(super) connections: Option<&'a ListConnectionsResponse>,
}

impl<'a> Surroundings<'a> {
    pub(super) fn node(&self, name: &str) -> Option<&'a Node> {
        self.nodes.iter().find(|node| node.display_name == name)
    }

    fn is_unreachable(&self, name: &str) -> bool {
        self.node(name).is_some_and(|node| node.unreachable)
    }
}

/// Each state is declared before those that are less important to show.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HostState {
    /// Connected only to nodes that cannot serve its I/O.
    NoPathToPrimary,
    /// Its access was revoked, but it may still have writes in flight.
    Revoking,
    Connected,
    Unknown,
    NotConnected,
}

pub(super) struct Host<'a> {
    pub(super) nqn: &'a str,
    pub(super) state: HostState,
    /// The names of the nodes to which it is known to be connected.
    pub(super) nodes: BTreeSet<&'a str>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PathState {
    Active,
    Unreachable,
    Unknown,
    /// ANA inaccessible until its node becomes the primary.
    Standby,
}

/// A node that exports the volume.
pub(super) struct Path<'a> {
    pub(super) node: &'a str,
    pub(super) state: PathState,
    pub(super) addresses: Vec<&'a str>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReplicaState {
    NodeUnreachable,
    Offline,
    Resyncing,
    InSync,
}

/// The replicas of all segments that are in one pool.
pub(super) struct PoolReplicas<'a> {
    pub(super) node: &'a str,
    pub(super) replica: &'a Replica,
    pub(super) state: ReplicaState,
    /// The devices of the pool, with the healthy ones last.
    pub(super) devices: Vec<&'a Device>,
}

/// Each list starts with what matters most, so that a drawing can leave out the rest.
pub(super) struct Graph<'a> {
    pub(super) hosts: Vec<Host<'a>>,
    pub(super) paths: Vec<Path<'a>>,
    pub(super) pools: Vec<PoolReplicas<'a>>,
}

impl<'a> Graph<'a> {
    pub(super) fn new(volume: &'a Volume, surroundings: Surroundings<'a>) -> Self {
        let all = surroundings.connections.iter().flat_map(|response| &response.connections);
        let connections =
            Vec::from_iter(all.filter(|connection| connection.subsystem_nqn == volume.subsystem_nqn));
        Self {
            hosts: hosts(volume, &connections, surroundings),
            paths: paths(volume, &connections, surroundings),
            pools: pools(volume, surroundings),
        }
    }
}

fn hosts<'a>(
    volume: &'a Volume,
    connections: &[&'a Connection],
    surroundings: Surroundings,
) -> Vec<Host<'a>> {
    let mut nodes_by_host = BTreeMap::<&str, BTreeSet<&str>>::new();
    for nqn in volume.host_nqns.iter().chain(&volume.connected_host_nqns).chain(&volume.revoking_host_nqns) {
        nodes_by_host.entry(nqn).or_default();
    }
    for connection in connections {
        nodes_by_host.entry(&connection.host_nqn).or_default().insert(&connection.node);
    }
    let has_primary_responded = surroundings
        .connections
        .is_some_and(|response| !response.unreachable_nodes.contains(&volume.primary_node));
    let mut hosts = Vec::new();
    for (nqn, nodes) in nodes_by_host {
        let is_in = |list: &[String]| list.iter().any(|listed| listed == nqn);
        let state = if is_in(&volume.revoking_host_nqns) {
            HostState::Revoking
        } else if !is_served(volume) {
            HostState::Unknown
        } else if nodes.contains(volume.primary_node.as_str()) {
            HostState::Connected
        } else if !nodes.is_empty() && has_primary_responded {
            HostState::NoPathToPrimary
        } else if is_in(&volume.connected_host_nqns) {
            HostState::Connected
        } else {
            HostState::NotConnected
        };
        hosts.push(Host { nqn, state, nodes });
    }
    hosts.sort_by_key(|host| host.state);
    hosts
}

fn paths<'a>(
    volume: &'a Volume,
    connections: &[&'a Connection],
    surroundings: Surroundings<'a>,
) -> Vec<Path<'a>> {
    let mut addresses_by_node = BTreeMap::<&str, Vec<&str>>::new();
    for node in surroundings.nodes {
        for address in node.addresses.iter().filter(|address| volume.addresses.contains(address)) {
            addresses_by_node.entry(&node.display_name).or_default().push(address);
        }
    }
    for connection in connections {
        addresses_by_node.entry(&connection.node).or_default();
    }
    if !volume.primary_node.is_empty() {
        addresses_by_node.entry(&volume.primary_node).or_default();
    }
    let mut paths = Vec::new();
    for (node, addresses) in addresses_by_node {
        let state = if surroundings.is_unreachable(node) {
            PathState::Unreachable
        } else if !is_served(volume) {
            PathState::Unknown
        } else if node == volume.primary_node {
            PathState::Active
        } else {
            PathState::Standby
        };
        paths.push(Path { node, state, addresses });
    }
    paths.sort_by_key(|path| (path.node != volume.primary_node, path.state));
    paths
}

fn pools<'a>(volume: &'a Volume, surroundings: Surroundings<'a>) -> Vec<PoolReplicas<'a>> {
    let mut pools = Vec::new();
    for replica in &volume.replicas {
        // A pool that has been removed is named by its UID alone.
        let (node, pool) = replica.pool.split_once('/').unwrap_or_default();
        let state = if surroundings.is_unreachable(node) {
            ReplicaState::NodeUnreachable
        } else if replica.resync.is_some() {
            ReplicaState::Resyncing
        } else if replica.segments_offline > 0 {
            ReplicaState::Offline
        } else if replica.segments_resyncing > 0 {
            ReplicaState::Resyncing
        } else {
            ReplicaState::InSync
        };
        let in_pool = surroundings.devices.iter().filter(|device| device.node == node && device.pool == pool);
        let mut devices = Vec::from_iter(in_pool);
        devices.sort_by_key(|device| (device.health() == DeviceHealth::Healthy, &device.path));
        pools.push(PoolReplicas { node, replica, state, devices });
    }
    pools.sort_by_key(|pool| {
        let are_devices_healthy = pool.devices.iter().all(|device| device.health() == DeviceHealth::Healthy);
        (pool.state, are_devices_healthy, &pool.replica.pool)
    });
    pools
}
