//! Evaluates the recorded host paths: which hosts a node can serve, and which depend on it (CONTROL C17, C18).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use ashlar_io::Bug;
use ashlar_nvme::connect_command;

use super::{HostPath, PathState, VolumePaths, queries};
use crate::ClusterView;
use crate::hosts::{HostAttachment, shown_nqn};
use crate::ids::{NodeId, VolumeId};
use crate::nodes::SchedulingState;
use crate::report::BlackHole;
use crate::volumes::{Volume, subsystem};

/// How long a path to the primary must be down before the primary moves. A host that disconnects or crashes loses its
/// other paths within this time. With 2 s of keep-alive timeout (NVME N7), it leaves 2 s of the 5 s goal for the rest.
const PATH_LOSS_DELAY_MS: u64 = 1_000;

/// Time that a host has to connect its remaining paths after the first.
const CONNECT_DELAY_MS: u64 = 3_000;

/// How long a host without any connection still holds up drains and moves: several attempts to reconnect.
const RECONNECT_WINDOW_MS: u64 = 5_000;

/// How long a host may lack a standby path before that is reported. The CSI plugin connects new paths every 5 s.
pub(crate) const STANDBY_DELAY_MS: u64 = 10_000;

/// Age at which a connection no longer counts as flapping.
const STABLE_AFTER_MS: u64 = 30_000;

/// A path that a host needs and does not have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingPath {
    /// The host's NQN, without any secret part.
    pub host: String,
    /// The volume's name.
    pub volume: String,
    /// The name of the node to connect to.
    pub node: String,
    /// The command that connects the path.
    pub command: String,
}

impl fmt::Display for MissingPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, volume, node, command } = self;
        write!(
            f,
            "host {host} has no path to volume {volume} on node {node}; check that no firewall blocks it, and on that \
             host, run `{command}`"
        )
    }
}

/// A path that a host will need when the primary fails.
pub(crate) struct MissingStandby {
    pub(crate) path: MissingPath,
    /// The node to connect to.
    pub(crate) node: NodeId,
    /// Whether the next failover can stall the host, and not only a second one.
    pub(crate) blocks_failover: bool,
}

/// One host's paths.
struct Host<'a> {
    nqn: &'a str,
    paths: BTreeMap<NodeId, HostPath>,
    now_ms: u64,
}

impl Host<'_> {
    /// A clock that jumps backward must not block anything, so it makes paths older too.
    fn age_ms(&self, path: &HostPath) -> u64 {
        self.now_ms.abs_diff(path.since_ms)
    }

    /// Returns the node and the age of each connection.
    fn connections(&self) -> impl Iterator<Item = (NodeId, u64)> {
        let connected = self.paths.iter().filter(|(_, path)| path.state == PathState::Connected);
        connected.map(|(node, path)| (*node, self.age_ms(path)))
    }

    fn is_connected(&self) -> bool {
        self.connections().next().is_some()
    }

    /// Treats the selected paths as disconnected, unless the host has no other connection.
    fn avoid(&mut self, is_avoided: impl Fn(NodeId) -> bool) {
        if self.connections().any(|(node, _)| !is_avoided(node)) {
            let avoided = self.paths.iter_mut().filter(|(node, _)| is_avoided(**node));
            for (_, path) in avoided {
                path.state = PathState::Disconnected;
            }
        }
    }

    fn reaches(&self, node: NodeId) -> bool {
        self.reached_within(node, 0)
    }

    fn reached_within(&self, node: NodeId, window_ms: u64) -> bool {
        self.paths
            .get(&node)
            .is_some_and(|path| path.state == PathState::Connected || self.age_ms(path) < window_ms)
    }

    /// Like [`Self::reaches`], but a host that has just lost all its paths is expected back on them.
    fn uses(&self, node: NodeId) -> bool {
        self.reached_within(node, if self.is_connected() { 0 } else { RECONNECT_WINDOW_MS })
    }

    fn is_stranded(&self, primary: NodeId) -> bool {
        !self.reached_within(primary, PATH_LOSS_DELAY_MS)
            && self.connections().any(|(_, age_ms)| age_ms >= CONNECT_DELAY_MS)
    }

    /// Whether the host has been connected to `primary` for long enough to be expected to have standby paths.
    fn is_settled_on(&self, primary: NodeId) -> bool {
        self.connections().any(|(node, age_ms)| node == primary && age_ms >= STANDBY_DELAY_MS)
    }
}

/// The paths of one volume's allowed hosts. Nodes that are down, stopping or drained by force do not count.
pub(crate) struct Connectivity<'a> {
    view: ClusterView<'a>,
    id: VolumeId,
    volume: &'a Volume,
    record: Option<&'a VolumePaths>,
    hosts: Vec<Host<'a>>,
}

impl<'a> Connectivity<'a> {
    pub(crate) fn new(view: ClusterView<'a>, id: VolumeId, volume: &'a Volume) -> Self {
        Self::through(view, id, volume, |node| has_usable_paths(view, node))
    }

    fn through(
        view: ClusterView<'a>,
        id: VolumeId,
        volume: &'a Volume,
        is_included: impl Fn(NodeId) -> bool,
    ) -> Self {
        let state = view.state;
        let hosts = queries::host_paths(state, id, volume).map(|(nqn, paths)| {
            let mut paths = paths.clone();
            paths.retain(|node, _| is_included(*node) && !state.has_bug(Bug::IgnoreHostPaths));
            let mut host = Host { nqn, paths, now_ms: view.now_ms };
            host.avoid(|node| black_hole(view, id, nqn, node).is_some());
            host
        });
        Self { view, id, volume, record: state.paths.get(&id), hosts: hosts.collect() }
    }

    /// Returns the node of every connection.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.hosts.iter().flat_map(|host| host.connections().map(|(node, _)| node))
    }

    /// Returns the number of hosts that are connected, but not to `node`.
    pub(crate) fn unserved(&self, node: NodeId) -> usize {
        self.hosts.iter().filter(|host| host.is_connected() && !host.reaches(node)).count()
    }

    /// Returns whether an operator chose `node` as the primary.
    pub(crate) fn is_requested(&self, node: NodeId) -> bool {
        self.record.is_some_and(|record| record.requested_primary == Some(node))
    }

    /// Returns whether an operator chose a node other than `node` as the primary.
    pub(crate) fn has_other_request(&self, node: NodeId) -> bool {
        self.record.and_then(|record| record.requested_primary).is_some_and(|requested| requested != node)
    }

    pub(crate) fn connected_hosts(&self) -> usize {
        self.hosts.iter().filter(|host| host.is_connected()).count()
    }

    /// Returns for how long the only host has both run on the volume's home and been connected to it, if it is.
    pub(crate) fn time_at_home_ms(&self) -> Option<u64> {
        let home = self.record?.home?;
        let (_, age_ms) =
            self.hosts.iter().flat_map(Host::connections).find(|(node, _)| *node == home.node)?;
        Some(age_ms.min(self.view.now_ms.abs_diff(home.since_ms)))
    }

    /// Returns whether the primary has recently moved because a host had no path to it.
    pub(crate) fn was_rerouted_within(&self, window_ms: u64) -> bool {
        self.record
            .and_then(|record| record.rerouted_ms)
            .is_some_and(|at_ms| self.view.now_ms.abs_diff(at_ms) < window_ms)
    }

    /// Returns whether no connection to `node` is new.
    pub(crate) fn is_stable(&self, node: NodeId) -> bool {
        self.hosts
            .iter()
            .all(|host| host.connections().all(|(to, age_ms)| to != node || age_ms >= STABLE_AFTER_MS))
    }

    fn stranded(&self, primary: NodeId) -> impl Iterator<Item = &Host<'a>> {
        self.hosts
            .iter()
            .filter(move |host| has_usable_paths(self.view, primary) && host.is_stranded(primary))
    }

    /// Returns whether a switchover would resume the I/O of a host, other than one that an operator has cut off.
    pub(crate) fn gains_host(&self, from: NodeId, to: NodeId) -> bool {
        let forced_ms = self.record.and_then(|record| record.forced_ms);
        self.stranded(from)
            .any(|host| host.reaches(to) && host.paths.values().any(|path| Some(path.since_ms) > forced_ms))
    }

    /// Returns whether a switchover would stall the I/O of a host.
    pub(crate) fn loses_host(&self, from: NodeId, to: NodeId) -> bool {
        self.hosts.iter().any(|host| host.reached_within(from, PATH_LOSS_DELAY_MS) && !host.reaches(to))
    }

    fn dependents(&self, from: NodeId, to: NodeId) -> impl Iterator<Item = &Host<'a>> {
        self.hosts.iter().filter(move |host| host.uses(from) && !host.uses(to))
    }

    /// Returns a path that must exist before a planned switchover.
    pub(crate) fn missing_path(&self, from: NodeId, to: NodeId) -> Option<MissingPath> {
        self.dependents(from, to).next().map(|host| self.describe(host, to))
    }

    /// Returns the paths that must exist before `node` can be taken out of service.
    fn replacements(&self, node: NodeId) -> Vec<MissingPath> {
        let state = self.view.state;
        let primary = self.volume.primary.map(|primary| primary.node);
        if !self.hosts.iter().any(|host| host.uses(node)) {
            return Vec::new();
        }
        let stays = |other: NodeId| other != node && self.view.is_live(other) && !state.is_leaving(other);
        let others = queries::advertised_nodes(state, self.id, self.volume).into_iter().chain(self.nodes());
        let best = others.filter(|other| *other != node).min_by_key(|other| {
            (!stays(*other), Some(*other) != primary, self.dependents(node, *other).count())
        });
        let Some(best) = best else { return Vec::new() };
        self.hosts
            .iter()
            .filter(|host| host.uses(node))
            .filter(|host| {
                if primary == Some(node) {
                    // The hosts of a primary need one node in common.
                    !host.uses(best)
                } else {
                    !host.paths.keys().any(|other| stays(*other) && host.uses(*other))
                }
            })
            .map(|host| self.describe(host, best))
            .collect()
    }

    /// Returns a missing path of each served host that could follow fewer failovers than the replicas allow (CONTROL
    /// C16). Any node can be the primary, so a path through a former replica node counts too.
    pub(crate) fn missing_standbys(&self) -> Vec<MissingStandby> {
        let Some(primary) = self.volume.primary.map(|primary| primary.node) else { return Vec::new() };
        let served = Vec::from_iter(self.hosts.iter().filter(|host| host.is_settled_on(primary)));
        if served.is_empty() || self.volume.spec.replica_count == 1 {
            return Vec::new();
        }
        let replicas = self.volume.segments.iter().flat_map(|segment| segment.replicas.values());
        let in_sync = replicas.filter(|replica| replica.in_sync.is_some());
        let mut standbys =
            BTreeSet::from_iter(in_sync.filter_map(|replica| self.view.state.node_of(replica.pool)));
        standbys.retain(|node| *node != primary && has_usable_paths(self.view, *node));
        let required = standbys.len().min((self.volume.spec.replica_count as usize).saturating_sub(1));
        let nodes = BTreeSet::from_iter(served.iter().flat_map(|host| host.paths.keys().copied()));
        let has_common_node =
            nodes.iter().any(|node| served.iter().all(|host| self.has_standby_path(host, primary, *node)));
        let mut missing = Vec::new();
        for host in served {
            let paths = host.paths.keys().filter(|node| self.has_standby_path(host, primary, **node)).count();
            if (paths < required || !has_common_node)
                && let Some(&node) =
                    standbys.iter().find(|node| !self.has_standby_path(host, primary, **node))
            {
                let path = self.describe(host, node);
                missing.push(MissingStandby { path, node, blocks_failover: !has_common_node });
            }
        }
        missing
    }

    fn has_standby_path(&self, host: &Host<'_>, primary: NodeId, node: NodeId) -> bool {
        // A path that drops large packets has a condition of its own.
        node != primary
            && (host.reached_within(node, STANDBY_DELAY_MS)
                || black_hole(self.view, self.id, host.nqn, node).is_some())
    }

    fn describe(&self, host: &Host<'_>, node: NodeId) -> MissingPath {
        let state = self.view.state;
        let volume = self.volume.name.clone();
        let portal = state.nodes.get(&node).and_then(|node| node.addresses.first());
        let command = if HostAttachment::parse(host.nqn).is_some() {
            // `nvme connect` would use the host's own NQN, which has no access.
            Some("systemctl restart ashlar-attach".to_owned())
        } else {
            portal.and_then(|portal| connect_command(portal, &subsystem(self.id)))
        };
        let command = command.unwrap_or_else(|| format!("ashlar volume connect {volume} | sh"));
        MissingPath {
            host: shown_nqn(state, self.volume, host.nqn),
            volume,
            node: state.node_name(node),
            command,
        }
    }
}

fn has_usable_paths(view: ClusterView<'_>, id: NodeId) -> bool {
    let Some(node) = view.state.nodes.get(&id) else { return false };
    view.is_live(id) && !node.is_stopping && node.scheduling != SchedulingState::ForceDraining
}

/// Returns the direction in which `node` reports that a host's path to a volume drops data.
pub(crate) fn black_hole(view: ClusterView<'_>, id: VolumeId, host: &str, node: NodeId) -> Option<BlackHole> {
    view.report(node)?.volumes.get(&id)?.black_holes.get(host).copied()
}

/// Returns the missing path of each host that is connected to a volume, but not to its primary.
pub fn stranded_hosts(view: ClusterView<'_>, id: VolumeId) -> Vec<MissingPath> {
    map_stranded_hosts(view, id, |_, path| path)
}

/// Like [`stranded_hosts`], but passes each host's unredacted NQN and missing path to `map`.
pub(crate) fn map_stranded_hosts<T>(
    view: ClusterView<'_>,
    id: VolumeId,
    map: impl Fn(&str, MissingPath) -> T,
) -> Vec<T> {
    let Some(volume) = view.state.volumes.get(&id) else { return Vec::new() };
    let Some(primary) = volume.primary else { return Vec::new() };
    // Include the hosts that a forced drain has cut off.
    let hosts = Connectivity::through(view, id, volume, |node| view.is_live(node));
    hosts.stranded(primary.node).map(|host| map(host.nqn, hosts.describe(host, primary.node))).collect()
}

/// Returns the paths that hosts must connect before `node` can be taken out of service.
pub(crate) fn replacement_paths(view: ClusterView<'_>, node: NodeId) -> Vec<MissingPath> {
    let volumes = view.state.paths.keys().filter_map(|id| Some((*id, view.state.volumes.get(id)?)));
    volumes.flat_map(|(id, volume)| Connectivity::new(view, id, volume).replacements(node)).collect()
}
