//! The storage nodes on which hosts run (CONTROL C72).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ashlar_io::Bug;

use crate::failover::{self, PathState};
use crate::ids::{NodeId, VolumeId};
use crate::rebalance::{Home, Locality};
use crate::state::State;
use crate::volumes::Volume;

/// Maps the source addresses of the connections that one node accepts to storage nodes.
#[derive(Debug)]
pub struct Origins {
    /// The nodes that have registered each address, as a portal or for their member. Has no loopback address.
    owners: BTreeMap<IpAddr, BTreeSet<NodeId>>,
    /// The nodes that have a pool.
    storage_nodes: BTreeSet<NodeId>,
    /// The accepting node, unless it may share its machine with other nodes.
    loopback: Option<NodeId>,
}

impl Origins {
    /// Creates the map for connections to the node `local`.
    pub fn new(state: &State, local: NodeId) -> Self {
        let mut owners = BTreeMap::<_, BTreeSet<_>>::new();
        for (&id, node) in &state.nodes {
            let member = state.members.get(&node.member).into_iter().flat_map(|member| member.addresses());
            for address in node.addresses.iter().chain(member) {
                let Ok(address) = address.parse::<SocketAddr>() else { continue };
                let ip = address.ip().to_canonical();
                if !ip.is_loopback() {
                    owners.entry(ip).or_default().insert(id);
                }
            }
        }
        let has_own_machine =
            state.is_single_node() || owners.values().any(|nodes| nodes.iter().eq([&local]));
        Self {
            owners,
            storage_nodes: state.pools.values().map(|pool| pool.node).collect(),
            loopback: has_own_machine.then_some(local),
        }
    }

    /// Returns the storage node that has all of `sources`, if there is exactly one.
    pub fn node_with(&self, sources: &BTreeSet<IpAddr>) -> Option<NodeId> {
        let nodes = sources.iter().map(|source| self.owner(source.to_canonical()));
        only(nodes).flatten().filter(|node| self.storage_nodes.contains(node))
    }

    fn owner(&self, ip: IpAddr) -> Option<NodeId> {
        if ip.is_loopback() { self.loopback } else { only(self.owners.get(&ip)?.iter().copied()) }
    }
}

/// Returns the value that all of `values` have, unless they differ or there is none.
fn only<T: PartialEq>(mut values: impl Iterator<Item = T>) -> Option<T> {
    let first = values.next()?;
    values.all(|value| value == first).then_some(first)
}

/// Returns the storage node from which all of a volume's connections come, if they are those of one host. Paths
/// through nodes that are down do not count, because their end is not reported.
pub(crate) fn find_home(state: &State, id: VolumeId, volume: &Volume) -> Option<NodeId> {
    let connections = failover::host_paths(state, id, volume).flat_map(|(host, paths)| {
        let connected =
            paths.iter().filter(|(node, path)| path.state == PathState::Connected && !state.is_down(**node));
        connected.map(move |(_, path)| (host, path.origin))
    });
    if state.has_bug(Bug::FollowOneOfTwoHosts) {
        return connections.filter_map(|(_, origin)| origin).max();
    }
    only(connections)?.1
}

/// Returns where a volume's only host runs, whether or not the volume follows it.
pub fn home_of(state: &State, id: VolumeId) -> Option<Home> {
    state.paths.get(&id)?.home
}

/// Returns the node that a volume follows.
pub fn followed_node(state: &State, id: VolumeId, volume: &Volume) -> Option<NodeId> {
    match volume.spec.locality {
        Locality::Follow => home_of(state, id).map(|home| home.node),
        Locality::Off => None,
    }
}

/// Returns the node from which rebalancing takes neither the primary nor a replica of a volume. Without a home,
/// that is the primary if a host is or recently was there, so that a restart or live migration moves nothing.
pub(crate) fn local_node(state: &State, id: VolumeId, volume: &Volume) -> Option<NodeId> {
    if volume.spec.locality == Locality::Off {
        return None;
    }
    if let Some(home) = home_of(state, id) {
        return Some(home.node);
    }
    let primary = volume.primary?.node;
    let mut paths = failover::host_paths(state, id, volume).flat_map(|(_, paths)| paths.values());
    paths.any(|path| path.origin == Some(primary)).then_some(primary)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, id, start};

    /// Returns the origin that node 1 finds for `sources`, if the nodes have `portals`. Node 4 has no pool.
    fn origin(portals: [&str; 4], sources: &[&str]) -> Option<u128> {
        let mut state = cluster(0);
        start(&mut state, 4, 4);
        for (number, portal) in (1..).zip(portals) {
            state.nodes.get_mut(&NodeId(id(number))).expect("node exists").addresses =
                vec![portal.to_owned()];
        }
        let sources = sources.iter().map(|source| source.parse().expect("parse address")).collect();
        Origins::new(&state, NodeId(id(1))).node_with(&sources).map(|node| node.0.as_u128())
    }

    #[test]
    fn source_address_identifies_a_storage_node() {
        let portals = ["10.0.0.1:4420", "10.0.0.2:4420", "[fd00::3]:4420", "10.0.0.4:4420"];
        assert_eq!(origin(portals, &["10.0.0.2", "::ffff:10.0.0.2"]), Some(2));
        assert_eq!(origin(portals, &["fd00::3"]), Some(3));
        assert_eq!(origin(portals, &["127.0.0.1", "10.0.0.1"]), Some(1));
        assert_eq!(origin(portals, &["10.0.0.4"]), None);
        assert_eq!(origin(portals, &["10.0.0.2", "10.0.0.9"]), None, "two machines share the NQN");
    }

    #[test]
    fn nodes_on_one_machine_are_no_origin() {
        let loopback = ["127.0.0.1:4420", "127.0.0.2:4420", "127.0.0.3:4420", "127.0.0.4:4420"];
        assert_eq!(origin(loopback, &["127.0.0.1"]), None);
        let shared = ["10.0.0.1:4420", "10.0.0.1:4421", "10.0.0.1:4422", "10.0.0.1:4423"];
        assert_eq!(origin(shared, &["10.0.0.1"]), None);
        assert_eq!(origin(shared, &["127.0.0.1"]), None);
    }
}
