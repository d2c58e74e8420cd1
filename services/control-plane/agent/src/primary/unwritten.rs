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
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::command::Command;
use ashlar_control::ids::{Instance, NodeId, PoolId, ReplicaId, VolumeId};
use ashlar_control::replicas::{ReachedReplicas, ReplicaCommand, UnwrittenSet};
use ashlar_control::state::State;
use ashlar_control::volumes::{Replica, Segment, Volume};
use ashlar_io::{Bug, CoreId, SegmentIndex};
use ashlar_volume::Platform;
use ashlar_volume::data_core::InSyncSets;
use futures_util::future::join_all;
use tokio::sync::mpsc;

use crate::environment::{ControlError, Environment, OpenScope};
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::node::volume_records::save_records;
use crate::primary::in_sync_set::in_sync_set_of;
use crate::primary::open_volume::{Convergence, OpenVolume};
use crate::primary::shard_owners::assign_shards;
use crate::replicas::locator::{Locations, ReplicaLocator, Responder, UnwrittenReplica};

/// How long an update of the in-sync sets waits for a quorum before it proposes anything. First writes wait meanwhile.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

fn has_shards(locations: &Locations, index: SegmentIndex, segment: &Segment) -> bool {
    segment.replicas.keys().any(|id| locations.shard_count(index, *id) > 0)
}

/// The unwritten segments of an open volume.
pub(crate) struct UnwrittenSegments<E: Environment> {
    node: Rc<LocalNode<E>>,
    locator: Rc<ReplicaLocator<E>>,
    /// The newest known description of each.
    segments: BTreeMap<SegmentIndex, Segment>,
    /// Those with a proposed in-sync set that may still commit. They must not open (PROTOCOL R2).
    in_doubt: BTreeSet<SegmentIndex>,
    /// Those that a write or a resync is waiting for.
    wanted: BTreeSet<SegmentIndex>,
    /// The instances that have accepted this primary's epoch and have not failed to open a segment since.
    fenced: BTreeSet<Instance>,
    first_write_sender: mpsc::UnboundedSender<SegmentIndex>,
    first_writes: mpsc::UnboundedReceiver<SegmentIndex>,
}

impl<E: Environment> UnwrittenSegments<E> {
    /// Starts a takeover: determines the unwritten segments, and locates the shards of all others.
    pub(crate) async fn find(
        node: &Rc<LocalNode<E>>,
        locator: &Rc<ReplicaLocator<E>>,
        id: VolumeId,
        volume: &Volume,
    ) -> Result<(Self, Locations), AgentError> {
        let (first_write_sender, first_writes) = mpsc::unbounded_channel();
        let mut unwritten = Self {
            node: Rc::clone(node),
            locator: Rc::clone(locator),
            segments: BTreeMap::new(),
            in_doubt: BTreeSet::new(),
            wanted: BTreeSet::new(),
            fenced: BTreeSet::new(),
            first_write_sender,
            first_writes,
        };
        let mut locations = unwritten.locate_fenced(id, volume, &OpenScope::Assigned).await?;
        let segments = (0..).map(SegmentIndex).zip(&volume.segments).skip(1).filter(|(index, segment)| {
            segment.parent().is_none()
                && segment.in_sync().any(|id| locations.unwritten.contains_key(&id))
                && !has_shards(&locations, *index, segment)
        });
        unwritten.segments = segments.map(|(index, segment)| (index, segment.clone())).collect();
        unwritten.complete_written(id, volume, &mut locations).await?;
        Ok((unwritten, locations))
    }

    pub(crate) fn contains(&self, segment: SegmentIndex) -> bool {
        self.segments.contains_key(&segment)
    }

    /// Returns the segments of `volume` that are not unwritten.
    pub(crate) fn others<'a>(&self, volume: &'a Volume) -> impl Iterator<Item = (SegmentIndex, &'a Segment)> {
        (0..).map(SegmentIndex).zip(&volume.segments).filter(|(index, _)| !self.contains(*index))
    }

    /// Returns the channel on which data cores report first writes.
    pub(crate) fn sender(&self) -> mpsc::UnboundedSender<SegmentIndex> {
        self.first_write_sender.clone()
    }

    /// Waits until a data core reports a first write. Cancel safe.
    pub(crate) async fn wait_for_write(&mut self) {
        if let Some(index) = self.first_writes.recv().await {
            self.wanted.insert(index);
        }
    }

    pub(crate) fn has_waiters(&self) -> bool {
        !self.wanted.is_empty()
    }

    pub(crate) fn ranges(&self) -> Vec<Range<u32>> {
        let indices = Vec::from_iter(self.segments.keys().map(|index| index.0));
        indices.chunk_by(|a, b| a + 1 == *b).map(|run| run[0]..run[0] + run.len() as u32).collect()
    }

    /// Adopts the in-sync sets in `volume` that are newer than the known ones.
    pub(crate) fn refresh(&mut self, volume: &Volume) {
        for (index, known) in &mut self.segments {
            if let Some(newer) = volume.segments.get(index.position())
                && newer.membership_epoch > known.membership_epoch
            {
                known.clone_from(newer);
            }
        }
    }

    /// Returns whether the cluster state suggests that an in-sync set must change.
    fn may_be_outdated(&self, state: &State) -> bool {
        let degraded: BTreeSet<PoolId> =
            state.devices.values().filter(|device| device.is_missing).map(|device| device.pool).collect();
        let is_outdated = |replica: &Replica| {
            let node = state.node_of(replica.pool).and_then(|node| state.nodes.get(&node));
            let running_instance = node.filter(|node| !node.is_down).map(|node| node.instance);
            let may_lack_device = replica.in_sync.is_some() && degraded.contains(&replica.pool);
            replica.in_sync != running_instance || may_lack_device
        };
        !self.in_doubt.is_empty()
            || self.segments.values().flat_map(|segment| segment.replicas.values()).any(is_outdated)
    }

    /// Returns the replicas that are available, empty, and served by a fenced and registered instance.
    pub(crate) fn reached(&self, state: &State, volume: &Volume, locations: &Locations) -> ReachedReplicas {
        let instance = |index: SegmentIndex, id: ReplicaId, replica: &Replica| {
            let node = state.node_of(replica.pool)?;
            let instance = locations.nodes.get(&node)?.instance;
            // A member has shards if an earlier attempt to open the segment failed.
            let is_empty = locations.unwritten.get(&id) == Some(&node)
                || (replica.in_sync.is_some() && locations.shard_count(index, id) == volume.shards);
            let is_registered = state.nodes.get(&node)?.instance == instance;
            (is_empty && is_registered && self.fenced.contains(&instance)).then_some(instance)
        };
        let mut reached = ReachedReplicas::new();
        for (&index, segment) in &self.segments {
            for (id, replica) in &segment.replicas {
                if let Some(instance) = instance(index, *id, replica) {
                    reached.insert((index.0, *id), instance);
                }
            }
        }
        reached
    }

    /// Returns the sets that differ from `reached` or are in doubt. A segment without a reached replica keeps its set.
    fn plan_sets(&self, reached: &ReachedReplicas) -> Vec<UnwrittenSet> {
        let mut sets = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (&index, segment) in &self.segments {
            let instance = |id: &ReplicaId| reached.get(&(index.0, *id)).copied();
            // The blank mark of a member must be removed before the segment can be written (PROTOCOL R10).
            let is_current = segment.replicas.iter().all(|(id, replica)| {
                replica.in_sync == instance(id) && !(replica.is_blank && replica.in_sync.is_some())
            });
            let members =
                segment.replicas.iter().filter_map(|(id, replica)| Some((replica.pool, instance(id)?)));
            let members: BTreeMap<_, _> = members.collect();
            if !members.is_empty() && (!is_current || self.in_doubt.contains(&index)) {
                sets.entry(members).or_default().insert(index.0, segment.membership_epoch);
            }
        }
        sets.into_iter().map(|(members, segments)| UnwrittenSet { members, segments }).collect()
    }

    /// Locates a volume's replicas. Unwritten ones are included only if their node listed them after it was fenced,
    /// because the previous primary can write until then.
    async fn locate_fenced(
        &mut self,
        id: VolumeId,
        volume: &Volume,
        scope: &OpenScope,
    ) -> Result<Locations, AgentError> {
        let first = self.locator.locate_replicas(id, volume, scope).await?;
        let epoch = volume.primary_epoch;
        let unfenced =
            Vec::from_iter(first.nodes.values().filter(|node| !self.fenced.contains(&node.instance)));
        // A takeover without unwritten replicas fences the nodes as it looks up their shards.
        if unfenced.is_empty() || (self.fenced.is_empty() && first.unwritten.is_empty()) {
            return Ok(first);
        }
        let calls = unfenced.into_iter().map(|&Responder { address, .. }| {
            self.node
                .platform()
                .run_on(CoreId::FIRST, move |core| async move { core.fence_node(id, epoch, address).await })
        });
        for result in join_all(calls).await {
            if let Ok(instance) = result? {
                self.fenced.insert(instance);
            }
        }
        if self.node.bug(Bug::ListUnwrittenBeforeFence) {
            return Ok(first);
        }
        let fenced_nodes = |locations: &Locations| -> BTreeSet<NodeId> {
            locations
                .nodes
                .iter()
                .filter(|(_, node)| self.fenced.contains(&node.instance))
                .map(|(node, _)| *node)
                .collect()
        };
        let scopes = fenced_nodes(&first).into_iter().map(|node| (node, scope.clone())).collect();
        let mut second = self.locator.open_on(&self.node.env().read_local().await?.state, id, scopes).await?;
        let nodes = fenced_nodes(&second);
        second.unwritten.retain(|_, node| nodes.contains(node));
        Ok(second)
    }

    /// Creates the shards of the unwritten replicas of written segments, and adds them to `locations`.
    pub(crate) async fn complete_written(
        &self,
        id: VolumeId,
        volume: &Volume,
        locations: &mut Locations,
    ) -> Result<(), AgentError> {
        let mut replicas = Vec::new();
        for (index, segment) in self.others(volume) {
            for &id in segment.replicas.keys() {
                if let Some(node) = locations.unwritten.remove(&id) {
                    replicas.push(UnwrittenReplica { node, segment: index, id });
                }
            }
        }
        if !replicas.is_empty() {
            let state = self.node.env().read_local().await?.state;
            locations.shards.extend(self.locator.create_shards(&state, id, replicas).await?.shards);
        }
        Ok(())
    }

    /// Makes the reachable empty replicas the in-sync sets. `state` must come from a linearizable read.
    pub(crate) async fn commit_sets(
        &mut self,
        primary: &OpenVolume<E>,
        state: &State,
        locations: &Locations,
    ) -> Result<(), AgentError> {
        let id = primary.id();
        let volume = primary.record_in(state)?;
        self.refresh(volume);
        let sets = self.plan_sets(&self.reached(state, volume, locations));
        let changed: BTreeSet<SegmentIndex> =
            sets.iter().flat_map(|set| set.segments.keys()).copied().map(SegmentIndex).collect();
        if changed.is_empty() {
            return Ok(());
        }
        if !self.node.bug(Bug::OpenUnwrittenInDoubt) {
            self.in_doubt.extend(&changed);
        }
        let primary_epoch = primary.epoch();
        let command = Command::Replica(ReplicaCommand::ReplaceUnwrittenSets {
            volume: id,
            primary: self.node.as_primary(),
            primary_epoch,
            sets,
        });
        self.node.commit(command).await?;
        let versioned = self.node.env().read().await?;
        let volume = primary.record_in(&versioned.state)?;
        // As for any in-sync set, persist it before a write depends on it (PROTOCOL R10).
        save_records(&self.node, &versioned, [id]).await?;
        self.refresh(volume);
        self.in_doubt.retain(|index| !changed.contains(index));
        Ok(())
    }

    /// Updates the in-sync sets and opens the wanted segments.
    pub(crate) async fn reconcile(
        &mut self,
        primary: &mut OpenVolume<E>,
        state: &State,
    ) -> Result<Convergence, AgentError> {
        if self.open_wanted(primary, state).await.is_ok() && !self.may_be_outdated(state) {
            return Ok(Convergence::Converged);
        }
        let scope = OpenScope::Segments(self.segments.keys().copied().collect());
        let locations = self.locate_fenced(primary.id(), primary.record(), &scope).await?;
        // A returning replica may have a write that was never acknowledged, so it needs a regular resync.
        let used = self.segments.iter().filter(|(index, segment)| has_shards(&locations, **index, segment));
        self.wanted.extend(used.map(|(index, _)| *index));
        if !self.plan_sets(&self.reached(state, primary.record(), &locations)).is_empty() {
            let no_quorum = || ControlError::Unavailable("no quorum to update the in-sync sets".to_owned());
            let current =
                self.node.timeout(QUORUM_TIMEOUT, self.node.env().read()).await.ok_or_else(no_quorum)??;
            self.commit_sets(primary, &current.state, &locations).await?;
        }
        self.open_wanted(primary, state).await?;
        Ok(Convergence::Pending)
    }

    /// Opens each wanted segment whose in-sync replicas are all available, and fails if any other remains.
    pub(crate) async fn open_wanted(
        &mut self,
        primary: &mut OpenVolume<E>,
        state: &State,
    ) -> Result<(), AgentError> {
        while let Ok(index) = self.first_writes.try_recv() {
            self.wanted.insert(index);
        }
        self.wanted.retain(|index| self.segments.contains_key(index));
        let is_fenced =
            |replica: &Replica| replica.in_sync.is_none_or(|instance| self.fenced.contains(&instance));
        let mut ready = BTreeMap::new();
        for index in self.wanted.difference(&self.in_doubt) {
            let segment = &self.segments[index];
            if segment.replicas.values().all(is_fenced) {
                ready.insert(*index, segment.clone());
            }
        }
        if !ready.is_empty() {
            self.open_segments(primary, state, ready).await?;
        }
        match self.wanted.first() {
            Some(index) => Err(AgentError::FirstWriteBlocked(*index)),
            None => Ok(()),
        }
    }

    async fn open_segments(
        &mut self,
        primary: &mut OpenVolume<E>,
        state: &State,
        mut segments: BTreeMap<SegmentIndex, Segment>,
    ) -> Result<(), AgentError> {
        let id = primary.id();
        let layout = primary.route().layout;
        let mut replicas = Vec::new();
        for (&index, segment) in &mut segments {
            segment.replicas.retain(|_, replica| replica.in_sync.is_some());
            for (&id, replica) in &segment.replicas {
                if let Some(node) = state.node_of(replica.pool) {
                    replicas.push(UnwrittenReplica { node, segment: index, id });
                }
            }
        }
        let locations = self.locator.create_shards(state, id, replicas).await?;
        let listed = segments.iter().map(|(index, segment)| (*index, segment));
        let mut plans = assign_shards(id, layout, listed, &locations, self.node.platform().core_count());
        // Continue after an error, because the next step releases the peers that some cores have obtained.
        let reached = primary.fence(plans.clone()).await;
        segments.retain(|index, segment| {
            let instance = |id: &ReplicaId| reached.as_ref().ok()?.get(&(index.0, *id)).copied();
            let failed = segment.replicas.iter().filter(|(id, replica)| instance(id) != replica.in_sync);
            let failed = Vec::from_iter(failed.filter_map(|(_, replica)| replica.in_sync));
            // A node that responds to calls but not on its replication connection must leave the in-sync sets too.
            self.fenced.retain(|fenced| *fenced == self.node.instance() || !failed.contains(fenced));
            failed.is_empty()
        });
        let sets: InSyncSets =
            segments.iter().map(|(index, segment)| (*index, in_sync_set_of(segment))).collect();
        self.node.engine().on_all_cores(move |core| async move { core.open_unwritten(id, &sets) }).await?;
        if segments.is_empty() {
            return reached.map(drop);
        }
        for index in segments.keys() {
            debug_assert!(
                !self.in_doubt.contains(index),
                "a segment does not open while its in-sync set is in doubt"
            );
            self.segments.remove(index);
            self.wanted.remove(index);
        }
        for plans in plans.values_mut() {
            plans.retain(|plan| segments.contains_key(&plan.segment));
        }
        primary.add_owners(&plans).await
    }
}
