//! Opens and closes a volume as its primary (PROTOCOL R1, R3, R13).
//!
//! The previous primary may still be running, and its last writes may have reached only some replicas. A takeover
//! stops it at the replicas and makes those agree, before any host sees their data:
//!
//! 1. Locate the replicas and assign each shard to a core.
//! 2. Fence the in-sync replicas with the new epoch. That fails the old primary's writes, and waits for the leases
//!    under which it serves reads. Enforce the volume's reservations, so that a preempted host stays locked out (R24),
//!    and have its snapshot list persisted (SNAPSHOTS A1).
//! 3. Remove replicas from the in-sync sets: unreachable ones are about to miss writes, and restarted ones may have
//!    lost a volatile cache. Either could otherwise be promoted later without an acknowledged write.
//! 4. Open the shards, which makes the remaining replicas identical.
//! 5. If all of them had restarted, step 3 has kept them; record their new instances. Doing that before step 4 would
//!    allow the removal of a replica that has the only copy of a write.
//! 6. Admit host I/O.
//!
//! For example, with an in-sync set of a, b and c, where b' is b after a restart:
//!
//! ```text
//! fenced       step 3 removes   step 4 uses   step 5 records
//! b, c         a                b, c
//! b', c        a, b             c
//! a', b', c'                    a', b', c'    a', b', c'
//! b', c'       a                b', c'        b', c'           with volatile caches, only after a wait for a (R31)
//! ```
//!
//! A failed takeover is never repeated in its epoch, because only a new one can fence its requests (R1).
//!
//! `ashlar_control::takeover` computes the changes of steps 3 and 5. Unwritten segments only have their in-sync sets
//! updated; see `unwritten`. `docs/design/walkthroughs/failover.md` follows a whole failover.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use ashlar_control::apply::Rejection;
use ashlar_control::command::{Command, ITEMS_MAX, InSyncChange};
use ashlar_control::feature_level::FeatureLevel;
use ashlar_control::ids::{self, Instance, VolumeId};
use ashlar_control::state::{PrimaryChangeCause, Volume};
use ashlar_control::takeover::{self, ReachedReplicas};
use ashlar_io::Bug;
use ashlar_replication::{Limits, PeerProtocol, ReplicaId};
use ashlar_volume::Platform;
use ashlar_volume::data_core::{CoreId, InSyncSets, ShardPlan};
use futures_util::future::join_all;

use crate::agent::{Agent, layout};
use crate::environment::Environment;
use crate::error::AgentError;
use crate::history::initial_history;
use crate::in_sync_set::{self, in_sync_set_of};
use crate::primary_volume::{PrimaryVolume, volume_at_epoch};
use crate::replicas::Locations;
use crate::shard_owners::{assign_shards, initial_route};

/// Returns the replicas for which one instance accepted the fence on all `shards` shards (PROTOCOL R4).
fn fully_fenced(fenced: impl Iterator<Item = (u32, ReplicaId, uuid::Uuid)>, shards: u32) -> ReachedReplicas {
    let mut counts = BTreeMap::<_, u32>::new();
    fenced.for_each(|key| *counts.entry(key).or_default() += 1);
    counts.retain(|_, count| *count == shards);
    counts
        .into_keys()
        .map(|(segment, id, instance)| ((segment, ids::ReplicaId(id.0)), Instance(instance)))
        .collect()
}

impl<E: Environment> Agent<E> {
    /// Takes a volume over in its current epoch.
    pub(crate) async fn take_over(
        self: &Rc<Self>,
        id: VolumeId,
        volume: &Rc<Volume>,
    ) -> Result<PrimaryVolume, AgentError> {
        let epoch = volume.primary_epoch;
        let layout = layout(volume)?;
        let cores = self.platform().core_count();
        let (unwritten, locations) = self.find_unwritten(id, volume).await?;
        let plans = assign_shards((id, layout), unwritten.others(volume), &locations, cores);
        let mut route = initial_route(layout, &plans);
        if layout.segments() > 1 {
            route.add_spare_owners(cores);
        }
        let proposer = in_sync_set::start(self, id, epoch, route.clone());
        let mut primary = PrimaryVolume {
            id,
            epoch,
            route,
            spec: Rc::clone(volume),
            handled_devices: BTreeSet::new(),
            unwritten,
            proposer,
        };
        if let Err(error) = self.open(&mut primary, plans, &locations).await {
            self.close(primary).await?;
            return Err(error);
        }
        tracing::info!(volume = %volume.name, %id, epoch, "opened volume as primary");
        Ok(primary)
    }

    async fn open(
        &self,
        primary: &mut PrimaryVolume,
        plans: BTreeMap<CoreId, Vec<ShardPlan>>,
        locations: &Locations,
    ) -> Result<(), AgentError> {
        let id = primary.id.0;
        let epoch = primary.epoch;
        let layout = primary.route.layout;
        let mut reached = self.fence(primary, plans).await?;
        let versioned = self.env.read().await?;
        volume_at_epoch(&versioned.state, primary)?;
        self.distribute_initial_history(&versioned, (primary.id, &primary.spec), &mut reached).await?;
        if !primary.spec.is_hidden() {
            self.load_reservations((primary.id, epoch), &versioned).await?;
        }
        let mut state = versioned.state;
        // An empty replica proves that a segment is unwritten only if it would suffice to open the segment.
        let volume = volume_at_epoch(&state, primary)?;
        let mut all_reached = reached.clone();
        all_reached.extend(primary.unwritten.reached(&state, volume, locations));
        let mut removals = takeover::begin(&state, primary.id, volume, &all_reached)?;
        let is_unwritten = |removal: &InSyncChange| primary.unwritten.contains(removal.segment.index);
        // The sets of unwritten segments are replaced in bulk, unless the control plane must record a possible loss.
        removals.retain(|removal| {
            !is_unwritten(removal)
                || takeover::may_lose_writes(&state, volume, removal.segment.index, &all_reached)
        });
        let changes_unwritten = removals.iter().any(is_unwritten);
        let absent = Vec::from_iter(removals.iter().map(|removal| ReplicaId(removal.replica.0)));
        self.commit_members(removals).await?;
        if changes_unwritten {
            state = self.env.read().await?.state;
        }
        self.commit_unwritten_sets(primary, &state, locations).await?;
        let first_writes = primary.unwritten.sender();
        let history = initial_history(&primary.spec);
        let (mut restarted, mut sets) = self.read_members(primary, &reached).await?;
        let initial = Arc::clone(&sets);
        let requests = primary.proposer.requests.clone();
        let protocol = match state.feature_level {
            level if level >= FeatureLevel::MAINTENANCE => PeerProtocol::Equalization,
            level if level >= FeatureLevel::RESYNC => PeerProtocol::Resync,
            FeatureLevel::INTEGRITY => PeerProtocol::Provenance,
            _ => PeerProtocol::Layers,
        };
        let limits = Limits { protocol, ..Limits::default() };
        let opened = self.engine.on_all_cores(move |core| async move {
            core.open((id, layout), (epoch, limits), history, &initial, requests, first_writes).await
        });
        opened.await?.into_iter().collect::<Result<(), _>>()?;
        // A stale epoch means that a member was removed concurrently, which can happen only once per member.
        while !restarted.is_empty() {
            match self.commit_members(restarted).await {
                Ok(()) | Err(AgentError::Rejected(Rejection::StaleEpoch { .. })) => {}
                Err(error) => return Err(error),
            }
            (restarted, sets) = self.read_members(primary, &reached).await?;
        }
        self.apply_io_limits(primary).await?;
        let route = primary.route.clone();
        let admitted =
            self.engine.on_all_cores(move |core| async move { core.admit_io(id, route, &sets, absent) });
        admitted.await?.into_iter().collect::<Result<(), _>>()?;
        self.apply_resync_limit(primary).await
    }

    pub(crate) async fn fence(
        &self,
        primary: &PrimaryVolume,
        plans: BTreeMap<CoreId, Vec<ShardPlan>>,
    ) -> Result<ReachedReplicas, AgentError> {
        let id = primary.id.0;
        let epoch = primary.epoch;
        let calls = plans.into_iter().map(|(core, plans)| {
            self.platform().run_on(core, move |core| async move { core.fence(id, epoch, plans).await })
        });
        let mut fenced = Vec::new();
        for result in join_all(calls).await {
            fenced.extend(result??);
        }
        let mut reached = fully_fenced(fenced.into_iter(), primary.spec.shards);
        if self.bug(Bug::RejoinSilently) {
            for ((segment, replica), instance) in &mut reached {
                let recorded = primary
                    .spec
                    .segments
                    .get(*segment as usize)
                    .and_then(|segment| segment.replicas.get(replica));
                *instance = recorded.and_then(|replica| replica.in_sync).unwrap_or(*instance);
            }
        }
        Ok(reached)
    }

    /// Returns the changes that record the instances of restarted members, and the current in-sync sets. Persists the
    /// volume record first, as for every later change (PROTOCOL R10).
    async fn read_members(
        &self,
        primary: &PrimaryVolume,
        reached: &ReachedReplicas,
    ) -> Result<(Vec<InSyncChange>, Arc<InSyncSets>), AgentError> {
        let versioned = self.env.read().await?;
        let volume = volume_at_epoch(&versioned.state, primary)?;
        self.save_records(&versioned, [primary.id]).await?;
        let sets = primary
            .unwritten
            .others(volume)
            .map(|(index, segment)| (index, in_sync_set_of(segment)))
            .collect();
        Ok((takeover::confirm(primary.id, volume, reached), Arc::new(sets)))
    }

    async fn commit_members(&self, changes: Vec<InSyncChange>) -> Result<(), AgentError> {
        for changes in changes.chunks(ITEMS_MAX) {
            self.commit(Command::ChangeInSyncSets { primary: self.local, changes: changes.to_vec() }).await?;
        }
        Ok(())
    }

    /// Requests a new epoch for this node, in which the volume is closed and taken over again.
    pub(crate) async fn request_reopen(&self, primary: &PrimaryVolume) -> Result<(), AgentError> {
        self.change_primary((primary.id, primary.epoch), Some(self.local), PrimaryChangeCause::Requested)
            .await
    }

    /// Returns false if an open volume has lost its last in-sync device or has been fenced on any core.
    pub(crate) async fn is_active(&self, id: VolumeId) -> Result<bool, AgentError> {
        let cores = self.engine.on_all_cores(move |core| async move {
            core.volume(id.0).is_some_and(|volume| !volume.needs_takeover())
        });
        Ok(!cores.await?.contains(&false))
    }

    /// Redirects hosts to other paths, drains in-flight I/O and releases the volume's leases.
    pub(crate) async fn close(&self, primary: PrimaryVolume) -> Result<(), AgentError> {
        let id = primary.id.0;
        let epoch = primary.epoch;
        // Fails the writes that are waiting for an in-sync set change.
        drop(primary.proposer);
        self.engine.on_all_cores(move |core| async move { core.close(id).await }).await?;
        // A release from one core applies to the whole node, so all cores must have stopped I/O first.
        self.engine.on_all_cores(move |core| async move { core.release_leases(id, epoch).await }).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn replica_is_reached_only_if_one_instance_has_all_shards() {
        let id = Uuid::from_u128;
        // Replica 1 is complete, 2 has a shard on a missing device, and 3 restarted between two requests.
        let fenced = [(1, 7), (1, 7), (2, 7), (3, 7), (3, 8)]
            .map(|(replica, instance)| (0, ReplicaId(id(replica)), id(instance)));
        assert_eq!(
            fully_fenced(fenced.into_iter(), 2),
            [((0, ids::ReplicaId(id(1))), Instance(id(7)))].into()
        );
    }
}
