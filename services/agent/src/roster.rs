//! The roster: a control plane backup that lists only members, nodes and pools (CONTROL C13).
//!
//! Each node keeps the roster in its metadata, and thus on its devices. If every state directory is lost, restoring the
//! roster tells the new control plane which nodes to wait for, and their reports supply the volumes (PROTOCOL R10). It
//! contains no keys, so a discarded device gives no access to the cluster.

use ashlar_control::backup::Backup;
use ashlar_control::state::{Node, Pool, State};
use ashlar_volume::state::State as NodeState;

use crate::agent::Agent;
use crate::environment::Environment;
use crate::error::AgentError;

/// Extracts the roster, without the fields that change in normal operation.
fn roster_of(state: &State) -> State {
    let mut roster = State::new(state.cluster);
    (roster.feature_level, roster.last_member) = (state.feature_level, state.last_member);
    roster.members = state.members.clone();
    for (id, node) in &state.nodes {
        roster.nodes.insert(*id, Node { is_down: false, ..node.clone() });
    }
    for (id, pool) in &state.pools {
        roster.pools.insert(*id, Pool { provisioned_bytes: 0, ..pool.clone() });
    }
    roster
}

impl<E: Environment> Agent<E> {
    /// Durably stores the roster of `state`, unless it equals that of `saved`. The node must not owe a recovery report.
    pub(crate) async fn save_roster(
        &self,
        incarnation: u64,
        state: &State,
        saved: Option<&State>,
    ) -> Result<(), AgentError> {
        let is_saved = saved.is_some_and(|saved| {
            saved.members == state.members
                && saved.nodes == state.nodes
                && saved.pools.keys().eq(state.pools.keys())
        });
        // Until this process is registered, the member may still be replaying old log entries.
        if is_saved
            || state.nodes.get(&self.local.node).is_none_or(|node| node.instance != self.local.instance)
        {
            return Ok(());
        }
        let (cluster, roster) = (state.cluster, Backup { incarnation, state: roster_of(state) }.encode()?);
        let store = move |local: &mut NodeState| {
            local.rosters.insert(cluster, String::from_utf8_lossy(&roster).into());
            // This cluster knows the epochs of its own volumes, but not those of other clusters.
            local.is_restored &= !local.foreign_volumes.is_empty();
            if !local.is_restored {
                local.abandoned_devices.clear();
            }
        };
        Ok(self.engine.metadata().update(store).await?)
    }

    /// Returns the encoded roster of the cluster whose volumes this node stores, if there is one.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub fn roster(&self) -> Result<Option<String>, AgentError> {
        let local = self.engine.state()?;
        // After a mistaken `cluster init`, all volumes belong to the previous cluster.
        let all_foreign = local.replicas.keys().all(|id| local.foreign_volumes.contains_key(id));
        let previous = local.foreign_volumes.values().next().filter(|_| all_foreign);
        Ok(previous.or(local.cluster.as_ref()).and_then(|id| local.rosters.get(id)).map(ToString::to_string))
    }
}
