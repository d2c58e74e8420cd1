//! Whether nodes can be stopped without losing a volume, a host's last path or the quorum (CONTROL C51).

use std::collections::BTreeSet;

use super::{MaintenanceStart, Node, NodeCommand, queries};
use crate::cluster::LAG_ENTRIES_MAX;
use crate::failover::{self, Connectivity};
use crate::health::Observation;
use crate::ids::{NodeId, ReplicaId, VolumeId};
use crate::volumes::{Replica, Segment, Volume};
use crate::{ClusterView, Command};

/// Maximum number of volumes, and of host paths, that are named individually.
const NAMED_MAX: usize = 8;

impl Observation {
    /// Returns why `nodes` must not be stopped together. Other nodes count as stopped if they are in maintenance, are
    /// shutting down or have no current report.
    pub fn stop_blockers(&self, nodes: &BTreeSet<NodeId>) -> Vec<String> {
        if !self.has_leader || self.lacks_leader_report {
            return vec!["the contacted node has no current state from a control plane leader".to_owned()];
        }
        if !self.state.adoptions.is_empty() {
            return vec!["a control plane recovery is still waiting for volumes".to_owned()];
        }
        let others = self.state.nodes.iter().filter(|(id, _)| !nodes.contains(id));
        let mut remaining = BTreeSet::new();
        let mut absent = Vec::new();
        for (id, node) in others {
            match self.absence(*id, node) {
                Some(cause) => absent.push(format!("node {} {cause}", node.name)),
                None => {
                    remaining.insert(*id);
                }
            }
        }
        let check = StopCheck { view: self.view(), stopping: nodes, remaining };
        let mut blockers = Vec::from_iter(self.quorum_blocker(&check.remaining));
        blockers.extend(check.volume_blockers());
        if blockers.is_empty() {
            // Another path is of no use to the hosts of a volume that is unavailable.
            blockers = check.path_blockers();
        }
        if !blockers.is_empty() {
            blockers.extend(absent);
        }
        blockers
    }

    /// Returns the command that starts the maintenance of a node, or `None` once the node may be stopped.
    ///
    /// # Errors
    /// Returns the reasons to wait.
    pub fn plan_maintenance(&self, node: NodeId, reason: String) -> Result<Option<Command>, Vec<String>> {
        let blockers = self.stop_blockers(&[node].into());
        if !blockers.is_empty() {
            return Err(blockers);
        }
        let in_maintenance = queries::nodes_in_maintenance(&self.state);
        if !in_maintenance.contains(&node) {
            return Ok(Some(Command::Node(NodeCommand::SetMaintenance {
                node,
                start: Some(MaintenanceStart { reason, others: in_maintenance }),
            })));
        }
        let transfers = self.pending_transfers(node);
        if transfers.is_empty() { Ok(None) } else { Err(transfers) }
    }

    /// Describes the switchovers and the vote transfer that must finish before a node in maintenance is stopped.
    fn pending_transfers(&self, node: NodeId) -> Vec<String> {
        let view = self.view();
        let state = &self.state;
        let mut moving = Vec::new();
        // A pinned volume has no other node to switch over to (CONTROL C75).
        let is_movable = |volume: &Volume| !volume.is_trashed() && volume.pinned_node().is_none();
        for (&id, volume) in state.volumes.iter().filter(|(_, volume)| is_movable(volume)) {
            let Some(primary) = volume.primary else { continue };
            let open_epoch = view.report(primary.node).and_then(|report| report.volumes.get(&id)?.open_epoch);
            let has_replica = || volume.pools().into_iter().any(|pool| state.node_of(pool) == Some(node));
            let is_opening = view.is_live(primary.node) && open_epoch != Some(volume.primary_epoch);
            if primary.node == node || (is_opening && has_replica()) {
                moving.push(volume.display_name(id));
            }
        }
        let mut transfers = Vec::from_iter(describe(moving, "the switchover is not complete for", ""));
        let is_voter = state.nodes.get(&node).is_some_and(|node| self.voters.contains(&node.member));
        if is_voter && self.voters.len() == 1 {
            transfers.push("the node still has the only vote".to_owned());
        }
        transfers
    }

    /// Returns why a node cannot be relied on, if it cannot.
    fn absence(&self, id: NodeId, node: &Node) -> Option<&'static str> {
        if node.maintenance.is_some() {
            Some("is in maintenance")
        } else if !self.live_nodes.contains(&id) {
            Some("is down")
        } else if node.is_stopping {
            Some("is shutting down")
        } else if self.view().report(id).is_none() {
            Some("is not reporting")
        } else {
            None
        }
    }

    /// Returns a blocker unless up-to-date voters on the `remaining` nodes form a majority that one of them reaches.
    fn quorum_blocker(&self, remaining: &BTreeSet<NodeId>) -> Option<String> {
        let members = remaining.iter().filter_map(|id| Some((*id, self.state.nodes.get(id)?.member)));
        let current = members.filter(|(_, member)| {
            self.followers
                .get(member)
                .is_none_or(|follower| !follower.diverged && follower.lag_entries <= LAG_ENTRIES_MAX)
        });
        let total = self.voters.len();
        // A sole voter transfers its vote to a learner when it shuts down or enters maintenance (CONTROL C7).
        let left = current.filter(|(_, member)| total == 1 || self.voters.contains(member));
        let left = Vec::from_iter(left.map(|(node, _)| node));
        let view = self.view();
        let voters = left.iter().map(|leader| votes_for(view, *leader, &left)).max().unwrap_or(0);
        if voters > total / 2 {
            return None;
        }
        let clause = if voters < left.len() { " that reach each other" } else { "" };
        Some(format!("the control plane would lose its quorum, with {voters} of {total} voters left{clause}"))
    }
}

/// Counts the voters that can exchange messages with `leader` in both directions.
fn votes_for(view: ClusterView<'_>, leader: NodeId, voters: &[NodeId]) -> usize {
    voters.iter().filter(|voter| hears(view, leader, **voter) && hears(view, **voter, leader)).count()
}

fn hears(view: ClusterView<'_>, node: NodeId, peer: NodeId) -> bool {
    view.report(node).is_some_and(|report| !report.summary.silent_peers.contains(&peer))
}

/// Checks the effect of stopping a set of nodes on volumes and host paths.
struct StopCheck<'a> {
    view: ClusterView<'a>,
    stopping: &'a BTreeSet<NodeId>,
    /// The nodes that keep running.
    remaining: BTreeSet<NodeId>,
}

impl StopCheck<'_> {
    fn volume_blockers(&self) -> Vec<String> {
        let mut pinned = Vec::new();
        let mut single = Vec::new();
        let mut replicated = Vec::new();
        let mut locked = Vec::new();
        // A volume in the trash may be unavailable for a while.
        for (&id, volume) in self.view.state.volumes.iter().filter(|(_, volume)| !volume.is_trashed()) {
            let loses_primary = volume.primary.is_some_and(|primary| self.stopping.contains(&primary.node));
            let sources = |segment| self.sources(id, volume, segment);
            let mut affected = volume.segments.iter().filter(|segment| self.is_affected(segment));
            if affected.any(|segment| sources(segment).next().is_none()) {
                let names = match volume.pinned_node() {
                    // The volume is meant to stop with its node, once its workload has (CONTROL C75).
                    Some(_) if Connectivity::new(self.view, id, volume).connected_hosts() == 0 => continue,
                    Some(_) => &mut pinned,
                    None if volume.spec.replica_count == 1 => &mut single,
                    None => &mut replicated,
                };
                names.push(volume.display_name(id));
            } else if loses_primary
                && volume.encryption.is_some()
                && volume
                    .segments
                    .iter()
                    .flat_map(sources)
                    .all(|node| self.view.can_unlock(node, volume) != Some(true))
            {
                locked.push(volume.display_name(id));
            }
        }
        let blockers = [
            describe(replicated, "no other node has an in-sync replica of", ""),
            describe(
                single,
                "there is only one replica of",
                " (add one with `ashlar volume set NAME --replicas 2`)",
            ),
            describe(pinned, "a host is still connected to pinned", " (stop its workload first)"),
            describe(locked, "no other replica node has the master key of", ""),
        ];
        blockers.into_iter().flatten().collect()
    }

    /// Returns whether a segment has an in-sync replica on a stopping node.
    fn is_affected(&self, segment: &Segment) -> bool {
        let in_sync = segment.replicas.values().filter(|replica| replica.in_sync.is_some());
        let mut nodes = in_sync.filter_map(|replica| self.view.state.node_of(replica.pool));
        nodes.any(|node| self.stopping.contains(&node))
    }

    /// Returns the remaining nodes that have a complete and working replica of a segment.
    fn sources<'s>(
        &'s self,
        id: VolumeId,
        volume: &'s Volume,
        segment: &'s Segment,
    ) -> impl Iterator<Item = NodeId> + 's {
        segment
            .replicas
            .iter()
            .filter_map(move |(replica_id, replica)| self.source_node(id, volume, *replica_id, replica))
    }

    /// Returns the node of a replica if that node keeps running and the replica can serve the latest data.
    fn source_node(
        &self,
        id: VolumeId,
        volume: &Volume,
        replica_id: ReplicaId,
        replica: &Replica,
    ) -> Option<NodeId> {
        let report = |node| self.view.report(node)?.volumes.get(&id);
        let node = self.view.state.node_of(replica.pool).filter(|node| self.remaining.contains(node))?;
        // A broken replica leaves the in-sync set only after a delay, or when the volume is written.
        let is_broken = report(node).is_some_and(|own| {
            own.missing_replicas.contains(&replica_id) || own.damaged_pools.contains(&replica.pool)
        });
        let primary = volume.primary.and_then(|primary| report(primary.node));
        let is_blocking = primary.is_some_and(|primary| primary.symptoms.blocking.contains(&replica.pool));
        let is_in_sync = replica.in_sync == Some(self.view.state.nodes.get(&node)?.instance);
        (is_in_sync && !is_broken && !is_blocking).then_some(node)
    }

    /// Describes the paths that hosts must connect before the nodes stop.
    fn path_blockers(&self) -> Vec<String> {
        let paths = self.stopping.iter().flat_map(|node| {
            let mut live_nodes = self.remaining.clone();
            live_nodes.insert(*node);
            live_nodes.retain(|other| self.view.live_nodes.contains(other));
            failover::replacement_paths(ClusterView { live_nodes: &live_nodes, ..self.view }, *node)
        });
        paths.take(NAMED_MAX).map(|path| path.to_string()).collect()
    }
}

/// Returns a sentence about the volumes with these names, if there are any.
fn describe(mut names: Vec<String>, problem: &str, remedy: &str) -> Option<String> {
    let (noun, more) = match names.len() {
        0 => return None,
        1 => ("volume", String::new()),
        2..=NAMED_MAX => ("volumes", String::new()),
        count => ("volumes", format!(" and {} more", count - NAMED_MAX)),
    };
    names.sort();
    names.truncate(NAMED_MAX);
    Some(format!("{problem} {noun} {}{more}{remedy}", names.join(", ")))
}
