//! The start of a recovery, and the nodes whose reports it awaits (PROTOCOL R10, CONTROL C13).

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::Bug;
use uuid::Uuid;

use super::{Adoption, KnownLedger, Ledger, ReportStatus, Revision, VolumeRecord};
use crate::cluster::ControlMember;
use crate::gray_failure::Stability;
use crate::ids::{Instance, MemberId, NodeId, PoolId, VolumeId};
use crate::nodes::Node;
use crate::rebuild::OutageAges;
use crate::state::{ClusterChange, EventKind, State};

/// Turns a restored or salvaged state into that of a single-member cluster. All other nodes must rejoin.
pub fn reset_for_recovery(
    state: &mut State,
    incarnation: u64,
    id: MemberId,
    member: ControlMember,
    change: ClusterChange,
) {
    let as_of = Revision { incarnation, revision: state.revision };
    if let Some(newest) = Ledger::of(state, incarnation) {
        let restored_credentials = newest.credentials.clone();
        state.ledger.insert((), KnownLedger { newest, restored_credentials, is_awaited: true });
    }
    // The previous members are not revoked: their volumes keep replicating until they have rejoined (CONTROL C26).
    state.member_keys.retain(|disk, _| state.members.values().all(|member| member.disk != *disk));
    state.members.retain(|_, _| false);
    state.backups.disown();
    state.members.insert(id, member);
    state.last_member = state.last_member.max(id);
    state.replica_moves.retain(|_, _| false);
    state.tokens.retain(|_, _| false);
    // A login may have been revoked since, and its user can easily create another.
    state.logins.retain(|_, _| false);
    state.failures.retain(|_, _| false);
    state.outage_ages = OutageAges::default();
    // A volume may have been undeleted and deleted again since, so every retention starts over.
    state.trash_ages_s.retain(|_, _| false);
    let nodes: Vec<NodeId> = state.nodes.keys().copied().collect();
    for node in nodes {
        if let Some(node) = state.nodes.get_mut(&node) {
            // The node must register again.
            node.instance = Instance(Uuid::nil());
            node.member = MemberId::default();
            node.stability = Stability::default();
        }
    }
    let volumes: Vec<_> = state.volumes.iter().map(|(id, volume)| (*id, volume.clone())).collect();
    for (id, volume) in volumes {
        state.volumes.remove(&id);
        let epoch = volume.primary_epoch;
        let newest = VolumeRecord { as_of, volume };
        state.adoptions.insert(id, Adoption { newest, epoch, fence: None, stored_replicas: BTreeMap::new() });
    }
    state.node_reports = Some(BTreeMap::new());
    state.record_event(EventKind::Cluster { change });
    state.revision.advance();
}

/// Returns the node expected to report for a pool. A node that joined after the backup is identified by the pool's
/// ID.
pub(super) fn reporter_of(state: &State, pool: PoolId) -> NodeId {
    state.node_of(pool).unwrap_or(NodeId(pool.0))
}

/// Returns whether a node's volume report is still outstanding.
pub fn awaits_report(state: &State, node: NodeId) -> bool {
    state.node_reports.as_ref().is_some_and(|node_reports| !node_reports.contains_key(&node))
}

/// Returns the names of the nodes that have not reported yet. They may hold volumes that are missing from the
/// state.
pub fn unreported_nodes(state: &State) -> BTreeSet<String> {
    let nodes = state
        .nodes
        .iter()
        .filter(|(id, node)| awaits_report(state, **id) && may_have_records(state, **id, node));
    nodes.map(|(id, _)| state.node_name(*id)).collect()
}

/// A node that has registered again and has no pools has nothing to report.
fn may_have_records(state: &State, id: NodeId, node: &Node) -> bool {
    node.instance.0.is_nil() || state.pools.values().any(|pool| pool.node == id)
}

/// Returns whether `node` may have newer information about `volume` than this state, and so must not act on the
/// state.
pub fn may_be_stale(state: &State, volume: VolumeId, node: NodeId) -> bool {
    state.adoptions.contains_key(&volume) || awaits_report(state, node)
}

/// Returns the names of the nodes whose missing reports block the adoption of any volume.
pub fn pending_nodes(state: &State) -> BTreeSet<String> {
    state.adoptions.values().flat_map(|adoption| pending_nodes_for(state, adoption)).collect()
}

/// Returns the names of the nodes whose missing reports block the adoption of one volume.
pub fn pending_nodes_for(state: &State, adoption: &Adoption) -> BTreeSet<String> {
    let nodes = adoption.newest.volume.pools().into_iter().map(|pool| reporter_of(state, pool));
    let mut pending_nodes: BTreeSet<String> =
        nodes.filter(|node| awaits_report(state, *node)).map(|node| state.node_name(node)).collect();
    pending_nodes.extend(extra_pending_nodes_for(state, adoption));
    pending_nodes
}

/// Returns the names of the nodes that must report before a volume is adopted or can be given up. A clone waits
/// for its ancestors, and any node may have a stale replica that would revive a deleted volume.
pub(crate) fn awaited_nodes(state: &State, adoption: &Adoption) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut visited = BTreeSet::new();
    let mut queue = vec![adoption];
    while let Some(next) = queue.pop() {
        names.extend(pending_nodes_for(state, next));
        for ancestor in next.newest.volume.ancestors() {
            if let Some(adoption) = state.adoptions.get(&ancestor.volume)
                && visited.insert(ancestor.volume)
            {
                queue.push(adoption);
            }
        }
    }
    if names.is_empty() {
        return unreported_nodes(state);
    }
    names
}

/// Returns the unreported nodes that matter even without a replica. The primary may be the only node that knows of
/// a change to an in-sync set. If one of the volume's nodes is lost, the replicas may have moved to any node.
pub(super) fn extra_pending_nodes_for(state: &State, adoption: &Adoption) -> BTreeSet<String> {
    let pools = adoption.newest.volume.pools();
    // A node that joined after the backup and has a replica is already awaited under the ID of its pool.
    let has_unknown_pool = pools.iter().any(|pool| !state.pools.contains_key(pool));
    let primary = adoption.primary().filter(|node| state.nodes.contains_key(node) || !has_unknown_pool);
    let primary = if state.has_bug(Bug::AdoptWithoutPrimary) { None } else { primary };
    let status = |node| state.node_reports.as_ref()?.get(&node);
    let mut nodes = pools.into_iter().map(|pool| reporter_of(state, pool)).chain(primary);
    let mut pending = if nodes.any(|node| status(node) == Some(&ReportStatus::Lost)) {
        unreported_nodes(state)
    } else {
        BTreeSet::new()
    };
    if let Some(primary) = primary
        && awaits_report(state, primary)
    {
        pending.insert(state.node_name(primary));
    }
    pending
}
