//! Opens and closes a volume as its primary (PROTOCOL R1, R3, R13).
//!
//! The previous primary may still be running, and its last writes may have reached only some replicas. A takeover
//! stops it at the replicas and makes those agree, before any host sees their data:
//!
//! 1. Locate the replicas and assign each shard to a core.
//! 2. Fence the in-sync replicas with the new epoch. That fails the old primary's writes, and waits for the leases
//!    under which it serves reads. Enforce the volume's reservations, so that a preempted host stays locked out (R23),
//!    and have its snapshot list persisted (SNAPSHOTS A1).
//! 3. Remove replicas from the in-sync sets: unreachable ones are about to miss writes, and restarted ones may have
//!    lost a volatile cache. Either could otherwise be promoted later without an acknowledged write.
//!    If those that remain may all have lost one, record that first (R36).
//! 4. Open the shards, which makes the remaining replicas identical.
//! 5. If all of them had restarted, step 3 has kept them; record their new instances. Doing that before step 4 would
//!    allow the removal of a replica that has the only copy of a write.
//! 6. Admit host I/O. After a loss, the next Flush of each host that it concerns fails (R37).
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

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_control::command::{Command, ITEMS_MAX};
use ashlar_control::ids::VolumeId;
use ashlar_control::replicas::{
    self, InSyncChange, PrimaryChange, ReachedReplicas, ReplicaCommand, UnflushedChange,
};
use ashlar_control::state::{PrimaryChangeCause, Rejection};
use ashlar_control::volumes::Volume;
use ashlar_io::{Bug, CoreId, PrimaryEpoch, SegmentIndex};
use ashlar_replication::OpenParameters;
use ashlar_volume::data_core::{InSyncSets, ShardPlan};
use ashlar_volume::{EngineError, Platform};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::calls::agent_calls::AgentCalls;
use crate::conversions::{initial_history, layout};
use crate::environment::{Environment, VersionedState};
use crate::error::AgentError;
use crate::monitors::blocked_links::BlockedLinks;
use crate::monitors::host_paths::HostPaths;
use crate::node::local_node::LocalNode;
use crate::node::volume_records::save_records;
use crate::primary::in_sync_set::in_sync_set_of;
use crate::primary::missing_devices::{Resignation, plan_resignation};
use crate::primary::open_volume::{OpenVolume, change_primary};
use crate::primary::primary_volume::PrimaryVolume;
use crate::primary::shard_owners::{assign_shards, initial_route};
use crate::primary::unwritten::UnwrittenSegments;
use crate::primary::write_loss;
use crate::replicas::locator::{Locations, ReplicaLocator};
use crate::reservations::ReservationExecutor;
use crate::state::volume_table::VolumeSlot;

/// Maximum number of volumes without connected hosts that are opened concurrently during failover.
const CONCURRENT_OPENS_MAX: usize = 32;

pub(crate) struct Takeover<E: Environment> {
    node: Rc<LocalNode<E>>,
    locator: Rc<ReplicaLocator<E>>,
    calls: Rc<AgentCalls<E>>,
    reservations: Rc<ReservationExecutor<E>>,
    host_paths: Rc<HostPaths<E>>,
    blocked_links: Rc<BlockedLinks<E>>,
    /// The highest primary epoch in which this process has tried to open each volume. An entry outlives its volume,
    /// because a control plane restore can undo the deletion (PROTOCOL R1).
    used_epochs: RefCell<BTreeMap<VolumeId, PrimaryEpoch>>,
    /// Limits concurrent takeovers of volumes without connected hosts.
    permits: Semaphore,
}

impl<E: Environment> Takeover<E> {
    pub(crate) fn new(
        node: &Rc<LocalNode<E>>,
        locator: &Rc<ReplicaLocator<E>>,
        calls: &Rc<AgentCalls<E>>,
        reservations: &Rc<ReservationExecutor<E>>,
        host_paths: &Rc<HostPaths<E>>,
        blocked_links: &Rc<BlockedLinks<E>>,
    ) -> Self {
        Self {
            node: Rc::clone(node),
            locator: Rc::clone(locator),
            calls: Rc::clone(calls),
            reservations: Rc::clone(reservations),
            host_paths: Rc::clone(host_paths),
            blocked_links: Rc::clone(blocked_links),
            used_epochs: RefCell::default(),
            permits: Semaphore::new(CONCURRENT_OPENS_MAX),
        }
    }

    /// Claims the only takeover that an epoch permits. Returns false if the volume has failed in this epoch, or a
    /// restored control plane has returned to it (PROTOCOL R1).
    pub(crate) fn claim_epoch(&self, id: VolumeId, epoch: PrimaryEpoch) -> bool {
        let mut used_epochs = self.used_epochs.borrow_mut();
        if used_epochs.get(&id).is_some_and(|used| *used >= epoch) {
            return false;
        }
        used_epochs.insert(id, epoch);
        true
    }

    /// Waits until a takeover may start. A volume with connected hosts needs no permit.
    pub(crate) async fn admit(&self, id: VolumeId) -> Option<SemaphorePermit<'_>> {
        if self.host_paths.has_hosts(id) { None } else { self.permits.acquire().await.ok() }
    }

    /// Gives up the current epoch of a volume that this node cannot serve in it.
    pub(crate) async fn resign(&self, id: VolumeId, volume: &Volume) -> Result<(), AgentError> {
        if !self.node.bug(Bug::AgentKeepsFailedEpoch)
            && let Resignation::Now(cause) = plan_resignation(&self.node, &self.locator, id, volume).await?
        {
            let change = PrimaryChange { volume: id, epoch: volume.primary_epoch, primary: None, cause };
            change_primary(&self.node, change).await?;
            if matches!(cause, PrimaryChangeCause::DeviceMissing) {
                tracing::error!(
                    volume = %volume.name,
                    "volume suspended: its last in-sync replica is on a missing device"
                );
            }
        }
        Ok(())
    }

    /// Takes a volume over in its current epoch, which the caller has claimed.
    pub(crate) async fn take_over(
        &self,
        id: VolumeId,
        slot: &VolumeSlot,
        volume: &Rc<Volume>,
    ) -> Result<PrimaryVolume<E>, AgentError> {
        let epoch = volume.primary_epoch;
        debug_assert_eq!(
            self.used_epochs.borrow().get(&id),
            Some(&epoch),
            "a takeover has claimed its epoch"
        );
        let layout = layout(volume)?;
        let cores = self.node.platform().core_count();
        let (mut unwritten, locations) =
            UnwrittenSegments::find(&self.node, &self.locator, id, volume).await?;
        let responders = locations.nodes.iter().map(|(node, responder)| (*node, responder.instance));
        self.locator.check_sources(responders, &locations).await?;
        let plans = assign_shards(id, layout, unwritten.others(volume), &locations, cores);
        let mut route = initial_route(layout, &plans);
        if layout.segments() > 1 {
            route.add_spare_owners(cores);
        }
        let primary = OpenVolume::new(&self.node, &self.blocked_links, id, volume, route);
        if let Err(error) = self.open(&primary, slot, &mut unwritten, plans, &locations).await {
            primary.close().await?;
            return Err(error);
        }
        tracing::info!(volume = %volume.name, %id, %epoch, "opened volume as primary");
        Ok(PrimaryVolume::new(&self.node, &self.locator, primary, unwritten))
    }

    async fn open(
        &self,
        primary: &OpenVolume<E>,
        slot: &VolumeSlot,
        unwritten: &mut UnwrittenSegments<E>,
        plans: BTreeMap<CoreId, Vec<ShardPlan>>,
        locations: &Locations,
    ) -> Result<(), AgentError> {
        let id = primary.id();
        let epoch = primary.epoch();
        let layout = primary.route().layout;
        let mut reached = primary.fence(plans).await?;
        let versioned = self.node.env().read().await?;
        primary.record_in(&versioned.state)?;
        self.distribute_initial_history(&versioned, primary.id(), primary.record(), &mut reached).await?;
        if !primary.record().is_hidden() {
            self.reservations.load(primary.id(), epoch, &versioned).await?;
        }
        let state = &versioned.state;
        // An empty replica proves that a segment is unwritten only if it would suffice to open the segment.
        let volume = primary.record_in(state)?;
        let mut all_reached = reached.clone();
        all_reached.extend(unwritten.reached(state, volume, locations));
        let mut removals = replicas::begin_takeover(state, primary.id(), volume, &all_reached)?;
        write_loss::record_if_lost(&self.node, primary, versioned.clone(), &all_reached).await?;
        // The sets of unwritten segments are replaced in bulk.
        removals.retain(|removal| !unwritten.contains(SegmentIndex(removal.segment.index)));
        let absent = Vec::from_iter(removals.iter().map(|removal| removal.replica));
        self.commit_members(removals).await?;
        unwritten.commit_sets(primary, state, locations).await?;
        let first_writes = unwritten.sender();
        let (history, ancestry) = initial_history(primary.record());
        let (mut restarted, mut sets) = self.read_members(primary, unwritten, &reached).await?;
        let initial = Arc::clone(&sets);
        let requests = primary.membership_requests().clone();
        let spec = OpenParameters { id, layout, epoch, history, ancestry };
        let opened = self
            .node
            .engine()
            .on_all_cores(move |core| async move { core.open(spec, &initial, requests, first_writes).await });
        opened.await?.into_iter().collect::<Result<(), _>>()?;
        // A stale epoch means that a member was removed concurrently, which can happen only once per member.
        while !restarted.is_empty() {
            match self.commit_members(restarted).await {
                Ok(()) | Err(AgentError::Rejected(Rejection::StaleEpoch { .. })) => {}
                Err(error) => return Err(error),
            }
            (restarted, sets) = self.read_members(primary, unwritten, &reached).await?;
        }
        self.resume_writes(primary, slot).await?;
        primary.apply_io_limits().await?;
        primary.apply_provisioning().await?;
        let route = primary.route().clone();
        let admitted = self
            .node
            .engine()
            .on_all_cores(move |core| async move { core.admit_io(id, route, &sets, absent) });
        admitted.await?.into_iter().collect::<Result<(), _>>()?;
        primary.apply_resync_limit().await
    }

    /// Records that the volume can have unflushed writes again, and has a loss of earlier ones reported to the hosts.
    async fn resume_writes(&self, primary: &OpenVolume<E>, slot: &VolumeSlot) -> Result<(), AgentError> {
        // The local state includes this takeover's changes, because it has read the in-sync sets since.
        let mut versioned = self.node.env().read_local().await?;
        if !primary.record_in(&versioned.state)?.unflushed.allows_writes() {
            write_loss::commit(&self.node, UnflushedChange::Resume { proposer: primary.proposer() }).await?;
            versioned = self.node.env().read().await?;
            // A restored control plane must not take the volume for flushed (PROTOCOL R10).
            save_records(&self.node, &versioned, [primary.id()]).await?;
        }
        write_loss::post_notice(&self.node, primary.id(), slot, primary.record_in(&versioned.state)?).await
    }

    /// Has the history with which a takeover opens `volume` persisted. The replicas of a node that fails to do so no
    /// longer count as reached.
    async fn distribute_initial_history(
        &self,
        current: &VersionedState,
        id: VolumeId,
        volume: &Volume,
        reached: &mut ReachedReplicas,
    ) -> Result<(), AgentError> {
        if volume.is_plain() {
            return Ok(());
        }
        let node_of = |(index, replica): &(u32, _)| {
            current.state.node_of(volume.segments.get(*index as usize)?.replicas.get(replica)?.pool)
        };
        let nodes = reached.keys().filter_map(node_of).collect();
        for (node, error) in self.calls.distribute_history(current, id, volume, nodes).await {
            // A primary needs its state directory, but none of its devices.
            if node == self.node.id() && !matches!(error, AgentError::Engine(EngineError::BackupFailed)) {
                return Err(error);
            }
            tracing::warn!(volume = %volume.name, %error, "failed to persist snapshot list during takeover");
            reached.retain(|replica, _| node_of(replica) != Some(node));
        }
        Ok(())
    }

    /// Returns the changes that record the instances of restarted members, and the current in-sync sets. Persists the
    /// volume record first, as for every later change (PROTOCOL R10).
    async fn read_members(
        &self,
        primary: &OpenVolume<E>,
        unwritten: &UnwrittenSegments<E>,
        reached: &ReachedReplicas,
    ) -> Result<(Vec<InSyncChange>, Arc<InSyncSets>), AgentError> {
        let versioned = self.node.env().read().await?;
        let volume = primary.record_in(&versioned.state)?;
        save_records(&self.node, &versioned, [primary.id()]).await?;
        let sets =
            unwritten.others(volume).map(|(index, segment)| (index, in_sync_set_of(segment))).collect();
        Ok((replicas::confirm_takeover(primary.id(), volume, reached), Arc::new(sets)))
    }

    async fn commit_members(&self, changes: Vec<InSyncChange>) -> Result<(), AgentError> {
        for changes in changes.chunks(ITEMS_MAX) {
            let command = Command::Replica(ReplicaCommand::ChangeInSyncSets {
                primary: self.node.as_primary(),
                changes: changes.to_vec(),
            });
            self.node.commit(command).await?;
        }
        Ok(())
    }
}
