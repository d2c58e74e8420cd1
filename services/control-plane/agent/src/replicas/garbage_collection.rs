//! Frees the local replicas of deleted volumes, and replicas that have moved elsewhere (PROTOCOL R10, CONTROL C11).
//!
//! Data is freed only on positive evidence from a linearizable read: a tombstone, or an existing volume that no longer
//! lists the replica. The absence of a volume is not enough, because the control plane may have been restored.
//!
//! Clones are freed before their ancestors, because a shard that is being freed reads as zeroes (SNAPSHOTS F7).

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::{Arc, Weak};

use ashlar_control::Command;
use ashlar_control::ids::{PoolId, ReplicaId, VolumeId};
use ashlar_control::recovery::{self, Revision};
use ashlar_control::state::State;
use ashlar_control::volumes::VolumeCommand;
use ashlar_io::Bug;
use ashlar_store::SegmentId;
use ashlar_volume::state::{ReplicaState, State as NodeState};

use crate::environment::Environment;
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::replicas::local::LocalReplicas;
use crate::state::volume_table::{Phase, VolumeTable};

/// Returns whether a volume is in the state or awaits adoption.
pub(crate) fn exists(state: &State, volume: VolumeId) -> bool {
    state.volumes.contains_key(&volume) || state.adoptions.contains_key(&volume)
}

fn has_tombstone(state: &State, replica: &ReplicaState) -> bool {
    state.tombstones.get(&replica.pool).is_some_and(|pool| pool.contains_key(&replica.id))
}

/// Returns the local replicas that their volume no longer lists. They have no tombstone if the node was removed and
/// then rejoined. `state` must be newer than `local`.
fn orphans(state: &State, local: &NodeState) -> BTreeSet<ReplicaId> {
    let is_orphan = |(segment, replica): &(SegmentId, &ReplicaState)| {
        let id = segment.volume;
        let assigned =
            state.volumes.get(&id).and_then(|volume| volume.segments.get(segment.index.position()));
        assigned.is_some_and(|segment| !segment.replicas.contains_key(&replica.id))
            && !recovery::may_be_stale(state, id, local.node)
    };
    local.all_replicas().filter(is_orphan).map(|(_, replica)| replica.id).collect()
}

/// Returns the deleted volumes that have metadata on this node but no replica on any node. Until then, the metadata
/// keeps a restored control plane from adopting another node's stale replica. `state` must be newer than `local`.
fn stale_records(state: &State, local: &NodeState) -> BTreeSet<VolumeId> {
    let unfreed = state.unfreed_volumes();
    let all = local.volume_records.keys().chain(local.takeovers.keys()).chain(local.scrubs.keys()).copied();
    all.filter(|id| !local.replicas.contains_key(id) && !local.foreign_volumes.contains_key(id))
        .filter(|id| !exists(state, *id) && !unfreed.contains(id))
        .collect()
}

/// Returns the segments that still have a parent on this node, although they have been flattened. A segment never
/// gains ancestors, so `state` may be outdated.
fn flattened(state: &State, local: &NodeState) -> Vec<SegmentId> {
    let linked = local.all_replicas().filter(|(_, replica)| replica.parent.is_some());
    let is_flat = |id: &SegmentId| {
        let segment =
            state.volumes.get(&id.volume).and_then(|volume| volume.segments.get(id.index.position()));
        segment.is_some_and(|segment| segment.parent().is_none())
    };
    linked.map(|(id, _)| id).filter(is_flat).collect()
}

/// Leaves for a later round the replicas from which others in `garbage` inherit. A deleted volume is freed as a whole,
/// so all its replicas wait.
fn defer_ancestors(state: &State, garbage: &mut Vec<(SegmentId, &ReplicaState)>) {
    let unit = |volume, index, pool| (volume, exists(state, volume).then_some((index, pool)));
    let parents =
        garbage.iter().filter_map(|(id, replica)| Some(unit(replica.parent?, id.index, replica.pool)));
    let parents = BTreeSet::from_iter(parents);
    garbage.retain(|(id, replica)| !parents.contains(&unit(id.volume, id.index, replica.pool)));
}

/// The cluster state and the node state in which a search found no garbage.
struct SearchedStates {
    cluster: Revision,
    local: Weak<NodeState>,
}

pub(crate) struct GarbageCollector<E: Environment> {
    node: Rc<LocalNode<E>>,
    volumes: Rc<VolumeTable>,
    replicas: Rc<LocalReplicas<E>>,
    without_garbage: Option<SearchedStates>,
}

impl<E: Environment> GarbageCollector<E> {
    pub(crate) fn new(
        node: &Rc<LocalNode<E>>,
        volumes: &Rc<VolumeTable>,
        replicas: &Rc<LocalReplicas<E>>,
    ) -> Self {
        Self {
            node: Rc::clone(node),
            volumes: Rc::clone(volumes),
            replicas: Rc::clone(replicas),
            without_garbage: None,
        }
    }

    pub(crate) async fn collect(&mut self) -> Result<(), AgentError> {
        let freed = self.node.engine().replicas().free_deleted().await;
        self.free_obsolete().await.and(freed.map_err(AgentError::from))
    }

    async fn free_obsolete(&mut self) -> Result<(), AgentError> {
        let before = self.node.engine().state()?;
        let pools = self.node.pools()?;
        let known = self.node.env().read_local().await?;
        let local = Arc::downgrade(&before);
        if let Some(searched) = &self.without_garbage
            && searched.cluster == known.revision
            && searched.local.ptr_eq(&local)
        {
            return Ok(());
        }
        self.node.engine().replicas().unlink_segments(flattened(&known.state, &before)).await?;
        if !self.has_garbage(&known.state, &before, &pools) {
            self.without_garbage = Some(SearchedStates { cluster: known.revision, local });
            return Ok(());
        }
        let versioned = self.node.env().read().await?;
        // Later opens see the deletion.
        self.replicas.wait_for_opens().await;
        let state = &versioned.state;
        let incarnation = self.node.env().identity().map(|identity| identity.incarnation);
        if !self.has_garbage(state, &before, &pools) || incarnation != Some(versioned.revision.incarnation) {
            return Ok(());
        }
        self.free_garbage(state, &before, pools).await
    }

    /// Returns whether `state` applies to this node and shows that it has something to free.
    fn has_garbage(&self, state: &State, local: &NodeState, pools: &BTreeSet<PoolId>) -> bool {
        let owns_pools =
            pools.iter().all(|pool| state.node_of(*pool).is_none_or(|owner| owner == self.node.id()));
        if local.cluster != Some(state.cluster)
            || recovery::awaits_report(state, self.node.id())
            || !owns_pools
        {
            return false;
        }
        pools.iter().any(|pool| state.tombstones.contains_key(pool))
            || !orphans(state, local).is_empty()
            || !stale_records(state, local).is_empty()
    }

    /// Frees replicas and records. `state` must come from a linearizable read that started after `before` was taken.
    async fn free_garbage(
        &self,
        state: &State,
        before: &NodeState,
        pools: BTreeSet<PoolId>,
    ) -> Result<(), AgentError> {
        let local = self.node.engine().state()?;
        let orphans = orphans(state, before);
        let mut forgotten = &stale_records(state, before) & &stale_records(state, &local);
        let mut deleted = forgotten.clone();
        let mut outcome = Ok(());
        let mut obsolete = Vec::new();
        let mut garbage = Vec::from_iter(local.all_replicas());
        garbage.retain(|(_, replica)| has_tombstone(state, replica) || orphans.contains(&replica.id));
        if !self.node.bug(Bug::FreeAncestorBeforeClone) {
            defer_ancestors(state, &mut garbage);
        }
        for (segment, replica) in garbage {
            if !exists(state, segment.volume) {
                deleted.insert(segment.volume);
            } else if !self.is_stale_primary(state, segment.volume)
                && !self.node.bug(Bug::AgentLeaksObsoleteReplicas)
            {
                obsolete.push((segment, replica));
            }
        }
        for (segment, replica) in self.node.engine().replicas().free_unwritten(obsolete).await? {
            // Freeing takes time, so the volume may have started to open since the check above.
            if !self.is_stale_primary(state, segment.volume) {
                let freed = self.node.engine().replicas().free_replica(segment, replica.id).await;
                outcome = outcome.and(freed);
            }
        }
        deleted.retain(|id| !self.volumes.contains(*id));
        self.node.engine().replicas().delete_volumes(deleted.clone()).await?;
        forgotten = if self.node.bug(Bug::ForgetDeletedVolumeEarly) {
            deleted.clone()
        } else {
            &forgotten & &deleted
        };
        let forget = move |local: &mut NodeState| {
            for id in forgotten {
                local.forget_volume(id);
            }
        };
        self.node.engine().metadata().update(forget).await?;
        for id in deleted.iter().filter(|id| local.replicas.contains_key(*id)) {
            tracing::info!(%id, "released local replicas of deleted volume");
        }
        outcome = outcome.and(self.node.engine().replicas().free_deleted().await);
        self.clear_tombstones(state, pools).await?;
        Ok(outcome?)
    }

    /// A primary that has not learned of its demotion may still read its local replica (PROTOCOL R10).
    fn is_stale_primary(&self, state: &State, id: VolumeId) -> bool {
        let Some(Phase::Opening(epoch) | Phase::Open(epoch)) = self.volumes.phase(id) else { return false };
        state.volumes.get(&id).is_none_or(|volume| volume.primary_epoch != epoch)
    }

    /// Clears the tombstones of replicas that are no longer on record, which returns their capacity to the pool.
    async fn clear_tombstones(&self, state: &State, pools: BTreeSet<PoolId>) -> Result<(), AgentError> {
        let stored: BTreeSet<ReplicaId> =
            self.node.engine().state()?.all_replicas().map(|(_, replica)| replica.id).collect();
        // After a restore, only its tombstones keep a late report from reviving a deleted volume (PROTOCOL R10).
        let may_forget =
            recovery::unreported_nodes(state).is_empty() || self.node.bug(Bug::ForgetDeletedVolumeEarly);
        for (&pool, tombstones) in state.tombstones.iter().filter(|(pool, _)| pools.contains(pool)) {
            let cleared = tombstones.iter().filter(|(id, tombstone)| {
                !stored.contains(*id) && (may_forget || exists(state, tombstone.volume))
            });
            let replicas = BTreeSet::from_iter(cleared.map(|(id, _)| *id));
            if !replicas.is_empty() {
                self.node.commit(Command::Volume(VolumeCommand::ClearTombstones { pool, replicas })).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {

    use ashlar_control::ids::NodeId;
    use ashlar_control::volumes::Tombstone;
    use ashlar_io::{PrimaryEpoch, SegmentIndex};
    use ashlar_volume::state::TakeoverState;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn deleted_source_is_freed_after_its_clone() {
        let [source, clone, pool] = [1, 2, 3].map(Uuid::from_u128);
        let replica = |id, parent| ReplicaState {
            id: ReplicaId(id),
            pool: PoolId(pool),
            devices: BTreeSet::new(),
            parent,
        };
        let inherited = replica(source, None);
        let inheriting = replica(clone, Some(VolumeId(source)));
        let all = [(&inherited, 0), (&inherited, 1), (&inheriting, 0)].map(|(replica, index)| {
            (SegmentId { volume: VolumeId(replica.id.0), index: SegmentIndex(index) }, replica)
        });
        for (mut garbage, expected) in [(all.to_vec(), &all[2..]), (all[..2].to_vec(), &all[..2])] {
            defer_ancestors(&State::new(Uuid::nil()), &mut garbage);
            assert_eq!(garbage, expected);
        }
    }

    #[test]
    fn unknown_volume_keeps_its_replicas_until_there_is_a_tombstone() {
        let [with_replica, foreign, metadata_only] = [1, 2, 3].map(Uuid::from_u128).map(VolumeId);
        let [pool, id] = [4, 5].map(Uuid::from_u128);
        let mut state = State::new(Uuid::nil());
        let mut local = NodeState::new(NodeId(Uuid::nil()));
        for volume in [with_replica, foreign, metadata_only] {
            local
                .takeovers
                .insert(volume, TakeoverState { epoch: PrimaryEpoch(1), node: NodeId(Uuid::nil()) });
        }
        let replica =
            ReplicaState { id: ReplicaId(id), pool: PoolId(pool), devices: BTreeSet::new(), parent: None };
        local.replicas.insert(with_replica, vec![vec![replica.clone()]]);
        local.foreign_volumes.insert(foreign, Uuid::max());
        assert_eq!(stale_records(&state, &local), [metadata_only].into());
        assert!(orphans(&state, &local).is_empty() && !has_tombstone(&state, &replica));
        state
            .tombstones
            .insert(PoolId(pool), [(ReplicaId(id), Tombstone { volume: with_replica, bytes: 1 })].into());
        assert!(has_tombstone(&state, &replica));
        assert!(!has_tombstone(&state, &ReplicaState { id: ReplicaId(Uuid::max()), ..replica }));
    }
}
