//! Volume adoption after the control plane was restored from a backup or recovered from one member (PROTOCOL R10,
//! CONTROL C13).
//!
//! The restored state may be older than what the nodes know. A volume therefore cannot be changed until every node with
//! a replica, and the primary, has reported its persisted record. The newest record wins, and epochs never decrease.
//! The existing primary keeps serving I/O in the meantime.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::{Bug, PrimaryEpoch};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{ClusterChange, ControlMember, EventKind, Node, State, Volume};
use crate::ids::{Instance, MemberId, NodeId, PoolId, ReplicaId, VolumeId};

/// A state revision that is ordered across cluster incarnations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Revision {
    /// The cluster's incarnation.
    pub incarnation: u64,
    /// The state's revision.
    pub revision: u64,
}

/// A volume's configuration at a given revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeRecord {
    /// The revision at which the record was taken.
    pub as_of: Revision,
    /// The volume configuration.
    pub volume: Volume,
}

/// A takeover, as recorded by a node whose replicas it fenced (PROTOCOL R6).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fence {
    /// The primary epoch.
    pub epoch: PrimaryEpoch,
    /// The primary's node.
    pub node: NodeId,
}

/// A volume that is waiting for node reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Adoption {
    /// The newest record seen so far.
    pub newest: VolumeRecord,
    /// The highest primary epoch reported by any node.
    pub epoch: PrimaryEpoch,
    /// The newest takeover reported by any node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fence: Option<Fence>,
    /// The replicas that nodes have reported, with their pools.
    pub stored_replicas: BTreeMap<ReplicaId, PoolId>,
}

impl Adoption {
    /// Returns the last known primary. Replica nodes record its fence before it serves I/O, even if their volume
    /// records lag behind.
    pub(crate) fn primary(&self) -> Option<NodeId> {
        let volume = &self.newest.volume;
        let newer = self.fence.filter(|fence| fence.epoch > volume.primary_epoch);
        newer.map(|fence| fence.node).or(volume.primary.map(|primary| primary.node))
    }
}

/// The reason adoption no longer waits for a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReportStatus {
    /// The node has reported all its volumes.
    Reported,
    /// An operator marked the node as permanently lost.
    Lost,
}

impl State {
    /// Turns a restored or salvaged state into that of a single-member cluster. All other nodes must rejoin.
    pub fn reset_for_recovery(
        &mut self,
        incarnation: u64,
        (id, member): (MemberId, ControlMember),
        change: ClusterChange,
    ) {
        let as_of = Revision { incarnation, revision: self.revision };
        // The previous members are not revoked: their volumes keep replicating until they have rejoined (CONTROL C27).
        self.member_keys.retain(|disk, _| self.members.values().all(|member| member.disk != *disk));
        self.members.retain(|_, _| false);
        self.backups.disown(member.disk.0);
        self.members.insert(id, member);
        self.last_member = self.last_member.max(id);
        self.replica_moves.retain(|_, _| false);
        self.tokens.retain(|_, _| false);
        self.failures.retain(|_, _| false);
        let nodes: Vec<NodeId> = self.nodes.keys().copied().collect();
        for node in nodes {
            if let Some(node) = self.nodes.get_mut(&node) {
                // The node must register again.
                node.instance = Instance(Uuid::nil());
                node.member = MemberId::default();
            }
        }
        let volumes: Vec<_> = self.volumes.iter().map(|(id, volume)| (*id, volume.clone())).collect();
        for (id, volume) in volumes {
            self.volumes.remove(&id);
            let epoch = volume.primary_epoch;
            let newest = VolumeRecord { as_of, volume };
            self.adoptions
                .insert(id, Adoption { newest, epoch, fence: None, stored_replicas: BTreeMap::new() });
        }
        self.node_reports = Some(BTreeMap::new());
        self.record_event(EventKind::Cluster { change });
        self.revision += 1;
    }

    /// Returns the node expected to report for a pool. A node that joined after the backup is identified by the pool's
    /// ID.
    pub fn reporter_of(&self, pool: PoolId) -> NodeId {
        self.node_of(pool).unwrap_or(NodeId(pool.0))
    }

    /// Returns whether a node's volume report is still outstanding.
    pub fn awaits_report(&self, node: NodeId) -> bool {
        self.node_reports.as_ref().is_some_and(|node_reports| !node_reports.contains_key(&node))
    }

    /// Returns the names of the nodes that have not reported yet. They may hold volumes that are missing from the
    /// state.
    pub fn unreported_nodes(&self) -> BTreeSet<String> {
        let has_pools = |id: &NodeId| self.pools.values().any(|pool| pool.node == *id);
        // A node that has registered again and has no pools has nothing to report.
        let may_know = |(id, node): &(&NodeId, &Node)| node.instance.0.is_nil() || has_pools(id);
        let nodes = self.nodes.iter().filter(|(id, _)| self.awaits_report(**id)).filter(may_know);
        nodes.map(|(id, _)| self.node_name(*id)).collect()
    }

    /// Returns whether `node` may have newer information about `volume` than this state, and so must not act on the
    /// state.
    pub fn may_be_stale(&self, volume: VolumeId, node: NodeId) -> bool {
        self.adoptions.contains_key(&volume) || self.awaits_report(node)
    }

    /// Returns the names of the nodes whose missing reports block the adoption of any volume.
    pub fn pending_nodes(&self) -> BTreeSet<String> {
        self.adoptions.values().flat_map(|adoption| self.pending_nodes_for(adoption)).collect()
    }

    /// Returns the names of the nodes whose missing reports block the adoption of one volume.
    pub fn pending_nodes_for(&self, adoption: &Adoption) -> BTreeSet<String> {
        let nodes = adoption.newest.volume.pools().into_iter().map(|pool| self.reporter_of(pool));
        let mut pending_nodes: BTreeSet<String> =
            nodes.filter(|node| self.awaits_report(*node)).map(|node| self.node_name(node)).collect();
        pending_nodes.extend(self.extra_pending_nodes_for(adoption));
        pending_nodes
    }

    /// Returns the names of the nodes that must report before a volume is adopted or can be given up. A clone waits
    /// for its ancestors, and any node may have a stale replica that would revive a deleted volume.
    pub(crate) fn awaited_nodes(&self, adoption: &Adoption) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        let mut visited = BTreeSet::new();
        let mut queue = vec![adoption];
        while let Some(next) = queue.pop() {
            names.extend(self.pending_nodes_for(next));
            for ancestor in next.newest.volume.ancestors() {
                queue
                    .extend(self.adoptions.get(&ancestor.volume).filter(|_| visited.insert(ancestor.volume)));
            }
        }
        if names.is_empty() {
            return self.unreported_nodes();
        }
        names
    }

    /// Returns the unreported nodes that matter even without a replica. The primary may be the only node that knows of
    /// a change to an in-sync set. If one of the volume's nodes is lost, the replicas may have moved to any node.
    pub(crate) fn extra_pending_nodes_for(&self, adoption: &Adoption) -> BTreeSet<String> {
        let pools = adoption.newest.volume.pools();
        // A node that joined after the backup and has a replica is already awaited under the ID of its pool.
        let has_unknown_pool = pools.iter().any(|pool| !self.pools.contains_key(pool));
        let primary = adoption.primary().filter(|node| self.nodes.contains_key(node) || !has_unknown_pool);
        let primary = primary.filter(|_| !self.has_bug(Bug::AdoptWithoutPrimary));
        let status = |node| self.node_reports.as_ref()?.get(&node);
        let mut nodes = pools.into_iter().map(|pool| self.reporter_of(pool)).chain(primary);
        let mut pending = match nodes.any(|node| status(node) == Some(&ReportStatus::Lost)) {
            true => self.unreported_nodes(),
            false => BTreeSet::new(),
        };
        pending.extend(primary.filter(|node| self.awaits_report(*node)).map(|node| self.node_name(node)));
        pending
    }
}
