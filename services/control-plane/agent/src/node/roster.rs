//! The roster: a control plane backup that lists only members, nodes and pools (CONTROL C13).
//!
//! Each node keeps the roster in its metadata, and thus on its devices. If every state directory is lost, restoring the
//! roster tells the new control plane which nodes to wait for, and their reports supply the volumes (PROTOCOL R10). It
//! contains no keys, so a discarded device gives no access to the cluster.
//!
//! The roster also has the node's [`Ledger`], which it reports in every kind of recovery.

use std::collections::BTreeMap;

use ashlar_control::nodes::{Node, Pool};
use ashlar_control::recovery::{Backup, Ledger};
use ashlar_control::state::State;
use ashlar_volume::state::State as NodeState;
use uuid::Uuid;

use crate::environment::Environment;
use crate::error::AgentError;
use crate::node::local_node::LocalNode;

/// A node's record of a cluster that it has belonged to.
#[derive(Debug, Default)]
pub struct StoredCluster {
    /// Number of volumes with a replica on the node.
    pub volumes: usize,
    /// The roster, as an encoded [`Backup`].
    pub roster: Option<String>,
}

/// Extracts the roster, without the fields that change in normal operation.
fn roster_of(state: &State) -> State {
    let mut roster = State::new(state.cluster);
    roster.feature_level = state.feature_level;
    roster.last_member = state.last_member;
    roster.members = state.members.clone();
    roster.encryption = state.encryption;
    for (id, node) in &state.nodes {
        roster.nodes.insert(
            *id,
            Node {
                is_down: false,
                is_given_up: false,
                is_lost: false,
                stability: Default::default(),
                ..node.clone()
            },
        );
    }
    for (id, pool) in &state.pools {
        roster.pools.insert(*id, Pool { provisioned_bytes: 0, cache: None, ..pool.clone() });
    }
    roster
}

/// Durably stores the roster of `state`, unless it equals that of `saved`. The node must not owe a recovery report.
pub(crate) async fn save_roster<E: Environment>(
    node: &LocalNode<E>,
    incarnation: u64,
    state: &State,
    saved: Option<&State>,
) -> Result<(), AgentError> {
    let ledger = Ledger::of(state, incarnation);
    let is_saved = saved.is_some_and(|saved| {
        saved.feature_level == state.feature_level
            && Ledger::of(saved, incarnation)
                .zip(ledger.as_ref())
                .is_none_or(|(old, new)| old.says_the_same(new))
            && saved.members == state.members
            && saved.nodes == state.nodes
            && saved.encryption == state.encryption
            && saved.pools.keys().eq(state.pools.keys())
    });
    // Until this process is registered, the member may still be replaying old log entries.
    if is_saved || state.nodes.get(&node.id()).is_none_or(|known| known.instance != node.instance()) {
        return Ok(());
    }
    let cluster = state.cluster;
    let mut roster = roster_of(state);
    if let Some(ledger) = ledger {
        roster.ledger.get_or_default(()).newest = ledger;
    }
    let roster = Backup { incarnation, state: roster }.encode()?;
    let store = move |local: &mut NodeState| {
        local.rosters.insert(cluster, String::from_utf8_lossy(&roster).into());
        // This cluster knows the epochs of its own volumes, but not those of other clusters.
        if local.foreign_volumes.is_empty() {
            local.is_restored = false;
        }
        if !local.is_restored {
            local.abandoned_devices.clear();
        }
    };
    Ok(node.engine().metadata().update(store).await?)
}

/// Returns the roster that this node has last stored for its cluster.
pub(super) fn stored_roster(local: &NodeState) -> Option<State> {
    Some(Backup::decode(local.rosters.get(&local.cluster?)?.as_bytes()).ok()?.state)
}

/// Implements [`crate::Agent::stored_clusters`].
pub(crate) fn stored_clusters<E: Environment>(
    node: &LocalNode<E>,
) -> Result<BTreeMap<Uuid, StoredCluster>, AgentError> {
    let local = node.engine().state()?;
    let mut clusters = BTreeMap::<_, StoredCluster>::new();
    for (id, roster) in &local.rosters {
        clusters.entry(*id).or_default().roster = Some(roster.to_string());
    }
    let owner = |volume| local.foreign_volumes.get(volume).copied().or(local.cluster);
    for id in local.replicas.keys().filter_map(owner) {
        clusters.entry(id).or_default().volumes += 1;
    }
    Ok(clusters)
}
