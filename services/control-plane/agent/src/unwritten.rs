//! Segments that have never been written (PROTOCOL R21).
//!
//! Such a segment has no shards on any node and no state on the data cores, so it adds no request and no device I/O to
//! a takeover, resync, scrub or deletion.
//!
//! - A takeover finds the unwritten segments from lists that the nodes produce *after* they are fenced. From then on,
//!   only this primary can write to them.
//! - Empty replicas are identical, so the in-sync set of an unwritten segment is simply its reachable empty replicas.
//!   One command updates the sets of all segments.
//! - The first write waits while the shards are created and opened. Like any write, it needs the control plane only if
//!   an in-sync replica has failed.
//!
//! All of this runs in the volume's task, so a segment never opens while its set is being changed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_control::command::Command;
use ashlar_control::ids::{self, Instance, NodeId, VolumeId};
use ashlar_control::state::{Replica, Segment, State, Volume};
use ashlar_io::Bug;
use ashlar_replication::ReplicaId;
use ashlar_volume::Platform;
use ashlar_volume::data_core::InSyncSets;
use futures_util::future::join_all;
use tokio::sync::mpsc;

use crate::agent::Agent;
use crate::environment::{ControlError, Environment, OpenScope};
use crate::error::AgentError;
use crate::in_sync_set::in_sync_set_of;
use crate::primary_volume::{PrimaryVolume, volume_at_epoch};
use crate::replicas::Locations;
use crate::shard_owners::{assign_shards, set_owners};
use crate::unwritten_segments::{UnwrittenSegments, has_shards};

/// How long an update of the in-sync sets waits for a quorum before it proposes anything. First writes wait meanwhile.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

impl<E: Environment> Agent<E> {
    /// Locates a volume's replicas. Unwritten ones are included only if their node listed them after it was fenced,
    /// because the previous primary can write until then.
    async fn locate_fenced(
        &self,
        id: VolumeId,
        volume: &Volume,
        fenced: &mut BTreeSet<Instance>,
    ) -> Result<Locations, AgentError> {
        let first = self.locate_replicas(id, volume).await?;
        let epoch = volume.primary_epoch;
        let unfenced =
            Vec::from_iter(first.nodes.values().filter(|(instance, _)| !fenced.contains(instance)));
        // A takeover without unwritten replicas fences the nodes as it looks up their shards.
        if unfenced.is_empty() || fenced.is_empty() && first.unwritten.is_empty() {
            return Ok(first);
        }
        let calls = unfenced.into_iter().map(|&(_, address)| {
            self.platform().run_on(0, move |core| async move { core.fence_node(id.0, epoch, address).await })
        });
        for instance in join_all(calls).await {
            fenced.extend(instance?.ok().map(Instance));
        }
        if self.bug(Bug::ListUnwrittenBeforeFence) {
            return Ok(first);
        }
        let fenced_nodes = |locations: &Locations| -> BTreeSet<NodeId> {
            locations
                .nodes
                .iter()
                .filter(|(_, (instance, _))| fenced.contains(instance))
                .map(|(node, _)| *node)
                .collect()
        };
        let scopes = fenced_nodes(&first).into_iter().map(|node| (node, OpenScope::Assigned)).collect();
        let mut second = self.open_on(&self.env.read_local().await?.state, id, scopes).await?;
        let nodes = fenced_nodes(&second);
        second.unwritten.retain(|_, node| nodes.contains(node));
        Ok(second)
    }

    /// Starts a takeover: determines the unwritten segments, and locates the shards of all others.
    pub(crate) async fn find_unwritten(
        &self,
        id: VolumeId,
        volume: &Volume,
    ) -> Result<(UnwrittenSegments, Locations), AgentError> {
        let (in_doubt, wanted, mut fenced) = Default::default();
        let mut locations = self.locate_fenced(id, volume, &mut fenced).await?;
        let segments = (0..).zip(&volume.segments).skip(1).filter(|(index, segment)| {
            segment.parent().is_none()
                && segment.in_sync().any(|id| locations.unwritten.contains_key(&ReplicaId(id.0)))
                && !has_shards(&locations, *index, segment)
        });
        let segments = segments.map(|(index, segment)| (index, segment.clone())).collect();
        let unwritten =
            UnwrittenSegments { segments, in_doubt, wanted, fenced, first_writes: mpsc::unbounded_channel() };
        self.complete_written(id, volume, &unwritten, &mut locations).await?;
        Ok((unwritten, locations))
    }

    /// Creates the shards of the unwritten replicas of written segments, and adds them to `locations`.
    pub(crate) async fn complete_written(
        &self,
        id: VolumeId,
        volume: &Volume,
        unwritten: &UnwrittenSegments,
        locations: &mut Locations,
    ) -> Result<(), AgentError> {
        let mut replicas = Vec::new();
        for (index, segment) in unwritten.others(volume) {
            let ids = segment.replicas.keys().map(|id| ReplicaId(id.0));
            replicas.extend(ids.filter_map(|id| Some((locations.unwritten.remove(&id)?, index, id))));
        }
        if !replicas.is_empty() {
            let state = self.env.read_local().await?.state;
            locations.shards.extend(self.create_shards(&state, id, replicas).await?.shards);
        }
        Ok(())
    }

    /// Makes the reachable empty replicas the in-sync sets. `state` must come from a linearizable read.
    pub(crate) async fn commit_unwritten_sets(
        &self,
        primary: &mut PrimaryVolume,
        state: &State,
        locations: &Locations,
    ) -> Result<(), AgentError> {
        let id = primary.id;
        let volume = volume_at_epoch(state, primary)?;
        primary.unwritten.refresh(volume);
        let sets = primary.unwritten.plan_sets(&primary.unwritten.reached(state, volume, locations));
        let changed: BTreeSet<u32> = sets.iter().flat_map(|set| set.segments.keys()).copied().collect();
        if changed.is_empty() {
            return Ok(());
        }
        if !self.bug(Bug::OpenUnwrittenInDoubt) {
            primary.unwritten.in_doubt.extend(&changed);
        }
        let primary_epoch = primary.epoch;
        self.commit(Command::ReplaceUnwrittenSets { volume: id, primary: self.local, primary_epoch, sets })
            .await?;
        let versioned = self.env.read().await?;
        let volume = volume_at_epoch(&versioned.state, primary)?;
        // As for any in-sync set, persist it before a write depends on it (PROTOCOL R10).
        self.save_records(&versioned, [id]).await?;
        primary.unwritten.refresh(volume);
        primary.unwritten.in_doubt.retain(|index| !changed.contains(index));
        Ok(())
    }

    /// Updates the in-sync sets and opens the wanted segments. Returns false if the sets must be checked again.
    pub(crate) async fn reconcile_unwritten(
        &self,
        primary: &mut PrimaryVolume,
        state: &State,
    ) -> Result<bool, AgentError> {
        primary.unwritten.refresh(&primary.spec);
        self.update_report(|report| {
            report.update_volume(primary.id, |volume| volume.unwritten = primary.unwritten.ranges())
        });
        if self.open_wanted(primary, state).await.is_ok() && !primary.unwritten.may_be_outdated(state) {
            return Ok(true);
        }
        let unwritten = &mut primary.unwritten;
        let locations = self.locate_fenced(primary.id, &primary.spec, &mut unwritten.fenced).await?;
        // A returning replica may have a write that was never acknowledged, so it needs a regular resync.
        let used =
            unwritten.segments.iter().filter(|(index, segment)| has_shards(&locations, **index, segment));
        unwritten.wanted.extend(used.map(|(index, _)| *index));
        if !unwritten.plan_sets(&unwritten.reached(state, &primary.spec, &locations)).is_empty() {
            let no_quorum = || ControlError::Unavailable("no quorum to update the in-sync sets".to_owned());
            let current = self.timeout(QUORUM_TIMEOUT, self.env.read()).await.ok_or_else(no_quorum)??;
            self.commit_unwritten_sets(primary, &current.state, &locations).await?;
        }
        self.open_wanted(primary, state).await.map(|()| false)
    }

    /// Opens each wanted segment whose in-sync replicas are all available, and fails if any other remains.
    pub(crate) async fn open_wanted(
        &self,
        primary: &mut PrimaryVolume,
        state: &State,
    ) -> Result<(), AgentError> {
        let UnwrittenSegments { segments, in_doubt, wanted, fenced, first_writes } = &mut primary.unwritten;
        wanted.extend(std::iter::from_fn(|| first_writes.1.try_recv().ok()));
        wanted.retain(|index| segments.contains_key(index));
        let ready =
            wanted.difference(in_doubt).filter_map(|index| Some((*index, segments.get(index)?.clone())));
        let is_fenced = |replica: &Replica| replica.in_sync.is_none_or(|instance| fenced.contains(&instance));
        let ready =
            BTreeMap::from_iter(ready.filter(|(_, segment)| segment.replicas.values().all(is_fenced)));
        if !ready.is_empty() {
            self.open_segments(primary, state, ready).await?;
        }
        primary.unwritten.wanted.first().map_or(Ok(()), |index| Err(AgentError::FirstWriteBlocked(*index)))
    }

    async fn open_segments(
        &self,
        primary: &mut PrimaryVolume,
        state: &State,
        mut segments: BTreeMap<u32, Segment>,
    ) -> Result<(), AgentError> {
        let id = primary.id;
        let layout = primary.route.layout;
        let mut replicas = Vec::new();
        for (&index, segment) in &mut segments {
            segment.replicas.retain(|_, replica| replica.in_sync.is_some());
            let members = segment.replicas.iter();
            replicas
                .extend(members.filter_map(|(id, replica)| {
                    Some((state.node_of(replica.pool)?, index, ReplicaId(id.0)))
                }));
        }
        let locations = self.create_shards(state, id, replicas).await?;
        let listed = segments.iter().map(|(index, segment)| (*index, segment));
        let mut plans = assign_shards((id, layout), listed, &locations, self.platform().core_count());
        // Continue after an error, because the next step releases the peers that some cores have obtained.
        let reached = self.fence(primary, plans.clone()).await;
        segments.retain(|index, segment| {
            let instance = |id: &ids::ReplicaId| reached.as_ref().ok()?.get(&(*index, *id)).copied();
            let failed = segment.replicas.iter().filter(|(id, replica)| instance(id) != replica.in_sync);
            let failed = Vec::from_iter(failed.filter_map(|(_, replica)| replica.in_sync));
            // A node that responds to calls but not on its replication connection must leave the in-sync sets too.
            primary
                .unwritten
                .fenced
                .retain(|fenced| *fenced == self.local.instance || !failed.contains(fenced));
            failed.is_empty()
        });
        let sets: InSyncSets =
            segments.iter().map(|(index, segment)| (*index, in_sync_set_of(segment))).collect();
        self.engine.on_all_cores(move |core| async move { core.open_unwritten(id.0, &sets) }).await?;
        if segments.is_empty() {
            return reached.map(drop);
        }
        for index in segments.keys() {
            primary.unwritten.segments.remove(index);
            primary.unwritten.wanted.remove(index);
        }
        plans.values_mut().for_each(|plans| plans.retain(|plan| segments.contains_key(&plan.segment)));
        set_owners(&mut primary.route, &plans);
        let route = primary.route.clone();
        primary.proposer.route.replace(route.clone());
        self.engine
            .on_all_cores(move |core| async move { core.gate(id.0).map(|gate| gate.update_route(route)) })
            .await?;
        Ok(())
    }
}
