//! Adds, drains and rebuilds local devices.
//!
//! If the rest of its pool has the capacity, a working device is *evacuated* by shard moves, and a missing one is
//! rebuilt there. Otherwise the control plane places replicas in other pools. An evacuation is recorded as a drain that
//! lists no replicas. The device leaves the pool once it is empty (PROTOCOL R4).

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::command::ITEMS_MAX;
use ashlar_control::ids::{DeviceId, IdGenerator, PoolId, ReplicaId, SegmentId};
use ashlar_control::nodes::{self, NodeCommand, ReplicaLoss};
use ashlar_control::operator::{self, Request};
use ashlar_control::replicas::{self, RemovalRef, RemovedPart, ReplicaCommand};
use ashlar_control::state::State;
use ashlar_control::trash::{self, Relief};
use ashlar_control::{ClusterView, Command, integrity, recovery};
use ashlar_io::{Bug, SegmentIndex};
use ashlar_volume::state::LostReplicas;
use ashlar_volume::{EngineError, OnOtherPool, Platform};

use crate::devices::registration::Registration;
use crate::devices::shared_space;
use crate::environment::{ControlError, Environment};
use crate::error::{AgentError, RebuildBlocker};
use crate::node::local_node::LocalNode;
use crate::replicas::local::clones_by_replica;

type SegmentReplica = (SegmentId, ReplicaId);

/// How long the removal of a device waits for purged volumes to be freed. Shorter than the timeout of the CLI.
const PURGE_TIMEOUT: Duration = Duration::from_secs(8);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A pool without one of its devices.
struct RestOfPool {
    pool: PoolId,
    /// The capacity of the attached devices that stay.
    capacity_bytes: u64,
    /// The data in the pool beyond what is provisioned, which thin volumes have written since their last reports.
    unprovisioned_bytes: u64,
}

impl RestOfPool {
    /// Returns whether it can hold what `state` provisions in the pool.
    fn suffices(&self, state: &State) -> bool {
        let Some(pool) = state.pools.get(&self.pool) else { return false };
        // Replicas that are about to be freed need no capacity.
        let tombstones = state.tombstones.get(&self.pool).into_iter().flat_map(BTreeMap::values);
        let unfreed_bytes: u64 = tombstones.map(|tombstone| tombstone.bytes).sum();
        let provisioned_bytes = pool.provisioned_bytes.saturating_sub(unfreed_bytes);
        provisioned_bytes.saturating_add(self.unprovisioned_bytes) <= self.capacity_bytes
    }
}

/// Whether the other attached devices of a pool can hold what is provisioned and stored in it.
enum Remainder {
    Sufficient,
    Insufficient(PoolId),
    /// The device is not attached, or not registered.
    Unknown,
}

/// What must leave a device before it can be removed.
struct Assigned {
    /// The state from a linearizable read on which this is based.
    state: State,
    /// The replicas that must move to other pools.
    replicas: BTreeSet<ReplicaId>,
}

/// The part of a missing device that can be rebuilt within its pool.
#[derive(Default)]
struct RebuildPlan {
    /// The replicas to rebuild.
    lost: Vec<SegmentReplica>,
    /// Those of them to invalidate first.
    invalid: Vec<SegmentReplica>,
    /// The removals to request, for replicas that wait for a verification (PROTOCOL R41).
    requests: Vec<RemovalRef>,
    /// Set if a segment still needs the device.
    blocker: Option<RebuildBlocker>,
}

/// Checks that the rest of a pool can take the data of a missing device.
fn check_capacity(state: &State, device: DeviceId, pool: PoolId) -> Result<(), RebuildBlocker> {
    // The pool's remaining capacity is unknown until the device is reported missing.
    if !state.devices.get(&device).is_some_and(|device| device.is_missing) {
        return Err(RebuildBlocker::NotReported);
    }
    if nodes::undersized_pools(state).contains(&pool) { Err(RebuildBlocker::NoCapacity) } else { Ok(()) }
}

/// Explains why a segment's in-sync replica in `pool` keeps a missing device from being removed.
fn explain_blocker(state: &State, id: SegmentId, pool: PoolId) -> RebuildBlocker {
    let volume = state.volume_name(id.volume);
    let replicas = state.segment(id).into_iter().flat_map(|segment| segment.replicas.values());
    let others =
        replicas.filter(|replica| replica.pool != pool && (replica.in_sync.is_some() || !replica.is_blank));
    let nodes = others.filter_map(|replica| Some((state.node_of(replica.pool)?, replica)));
    match nodes.min_by_key(|(node, replica)| (state.is_down(*node), replica.in_sync.is_none())) {
        Some((node, replica))
            if replica.in_sync.is_some() || trash::trashed_volume(state, id.volume).is_none() =>
        {
            RebuildBlocker::NewestReplica { volume, node: state.node_name(node) }
        }
        _ => RebuildBlocker::LastReplica { volume, deletion: integrity::describe_deletion(state, id.volume) },
    }
}

/// Explains why some replicas of a missing device are not rebuilt. Verifications that are making progress come first,
/// because any other reason moves all remaining replicas to other pools.
fn choose_blocker(
    state: &State,
    unverified: &[RemovalRef],
    needed: Option<RebuildBlocker>,
) -> Option<RebuildBlocker> {
    let mut blocker = needed;
    for RemovalRef { segment, .. } in unverified {
        let Some(volume) = state.volumes.get(&segment.volume) else { continue };
        if volume.has_lost_blocks_in(segment.index) {
            blocker.get_or_insert(RebuildBlocker::LostBlocks { volume: state.volume_name(segment.volume) });
        } else if volume.primary.is_some() {
            return Some(RebuildBlocker::Unverified);
        }
    }
    blocker.or((!unverified.is_empty()).then_some(RebuildBlocker::Unverified))
}

/// Returns the replicas that are assigned to a pool, including those that its node has not created yet.
fn replicas_in(state: &State, pool: PoolId) -> impl Iterator<Item = ReplicaId> {
    let volumes =
        state.volumes.values().chain(state.adoptions.values().map(|adoption| &adoption.newest.volume));
    let replicas = volumes.flat_map(|volume| &volume.segments).flat_map(|segment| &segment.replicas);
    replicas.filter(move |(_, replica)| replica.pool == pool).map(|(id, _)| *id)
}

fn has_missing_device(state: &State, pool: PoolId) -> bool {
    state.devices.values().any(|device| device.pool == pool && device.is_missing)
}

/// Keeps no state of its own: the progress of a drain is in the cluster state and in the engine.
pub(crate) struct DeviceAdmin<E: Environment> {
    node: Rc<LocalNode<E>>,
    registration: Rc<Registration<E>>,
}

impl<E: Environment> DeviceAdmin<E> {
    pub(crate) fn new(node: &Rc<LocalNode<E>>, registration: &Rc<Registration<E>>) -> Self {
        Self { node: Rc::clone(node), registration: Rc::clone(registration) }
    }

    /// Implements [`crate::Agent::add_device`].
    pub(crate) async fn add_device(
        &self,
        path: &Path,
        pool: &str,
        on_other_pool: OnOtherPool,
    ) -> Result<DeviceId, AgentError> {
        let _exclusive = self.registration.lock_devices().await;
        // The name must not stand for a pool that another node has imported meanwhile (PROTOCOL R22).
        match self.registration.release_imported_pools().await {
            Err(AgentError::Control(ControlError::NotInCluster)) => {}
            released => released?,
        }
        let device = self.node.engine().device_admin().add_device(path, pool, on_other_pool).await?;
        let state = match self.node.env().read().await {
            Err(ControlError::NotInCluster) => return Ok(device),
            versioned => versioned?.state,
        };
        if state.devices.get(&device).is_some_and(|device| device.draining.is_some()) {
            self.node.commit(Command::Node(NodeCommand::DrainDevice { device, replicas: None })).await?;
        }
        self.registration.register().await?;
        Ok(device)
    }

    /// Implements [`crate::Agent::remove_device`].
    pub(crate) async fn remove_device(&self, device: DeviceId) -> Result<(), AgentError> {
        self.declare_lost(device).await?;
        let result = self.remove_or_drain(device).await;
        if matches!(result, Err(AgentError::Plan(_))) && self.make_room_in_pool(device).await? {
            return self.remove_or_drain(device).await;
        }
        result
    }

    /// Records that an operator does not expect a missing device back. That permits the remedies which its removal may
    /// have to wait for (PROTOCOL R38).
    async fn declare_lost(&self, device: DeviceId) -> Result<(), AgentError> {
        if self.node.engine().devices().is_attached(device) {
            return Ok(());
        }
        let state = match self.node.env().read().await {
            Err(ControlError::NotInCluster) => return Ok(()),
            versioned => versioned?.state,
        };
        let is_local = |pool| state.node_of(pool) == Some(self.node.id());
        if state
            .devices
            .get(&device)
            .is_some_and(|known| known.is_missing && !known.is_lost && is_local(known.pool))
        {
            self.node.commit(Command::Node(NodeCommand::MarkDeviceLost { device })).await?;
        }
        Ok(())
    }

    /// Purges old trash if that lets the rest of a pool take the data of a device (CONTROL C64). Returns whether it
    /// can now.
    async fn make_room_in_pool(&self, device: DeviceId) -> Result<bool, AgentError> {
        if trash::trashed(&self.node.env().read_local().await?.state).is_empty() {
            return Ok(false);
        }
        let platform = self.node.platform();
        let started = platform.now();
        while platform.now().since(started) < PURGE_TIMEOUT {
            let live_nodes = self.node.env().live_nodes().await?;
            let state = self.node.env().read().await?.state;
            let Some(rest) = self.rest_of_pool(&state, device).await? else { return Ok(false) };
            if rest.suffices(&state) {
                return Ok(true);
            }
            let reports = self.node.env().reports().await;
            let now_ms = platform.unix_time_s() * 1000;
            let view = ClusterView { state: &state, live_nodes: &live_nodes, reports: &reports, now_ms };
            match trash::relief_for_request(view, None, |view| rest.suffices(view.state)) {
                Relief::Impossible => return Ok(false),
                Relief::Pending => platform.sleep(POLL_INTERVAL).await,
                Relief::Purge(command) => self.node.commit(*command).await?,
            }
        }
        Ok(false)
    }

    async fn remove_or_drain(&self, device: DeviceId) -> Result<(), AgentError> {
        match self.remove_now(device).await {
            Err(
                AgentError::Rebuild(RebuildBlocker::NoCapacity)
                | AgentError::Engine(EngineError::DeviceInUse(_)),
            ) => self.start_drain(device).await,
            result => result,
        }
    }

    /// Removes a device without moving replicas to other pools.
    async fn remove_now(&self, device: DeviceId) -> Result<(), AgentError> {
        if !self.node.engine().devices().is_attached(device) {
            return self.rebuild_in_pool(device).await;
        }
        let _exclusive = self.registration.lock_devices().await;
        if self.is_capacity_needed(device).await? || !self.withdraw_capacity(device).await? {
            return Err(EngineError::DeviceInUse(device).into());
        }
        self.node.engine().device_admin().retire_device(device).await?;
        self.registration.request_check();
        Ok(())
    }

    async fn remainder_without(&self, state: &State, device: DeviceId) -> Result<Remainder, AgentError> {
        if !self.node.engine().devices().is_attached(device) {
            return Ok(Remainder::Unknown);
        }
        Ok(match self.rest_of_pool(state, device).await? {
            Some(rest) if rest.suffices(state) => Remainder::Sufficient,
            Some(rest) => Remainder::Insufficient(rest.pool),
            None => Remainder::Unknown,
        })
    }

    /// Returns `None` if the device or its pool is not registered.
    async fn rest_of_pool(&self, state: &State, device: DeviceId) -> Result<Option<RestOfPool>, AgentError> {
        let known = state.devices.get(&device).filter(|known| state.pools.contains_key(&known.pool));
        let Some(pool) = known.map(|known| known.pool) else { return Ok(None) };
        let staying =
            state.devices.iter().filter(|(_, other)| other.pool == pool && other.draining.is_none());
        let devices = self.node.engine().devices();
        let staying = staying.map(|(id, _)| *id).filter(|id| *id != device && !devices.is_read_only(*id));
        let capacity_bytes = devices.pool_capacity(staying);
        let unprovisioned_bytes = shared_space::unprovisioned_bytes(&self.node, state, pool).await?;
        Ok(Some(RestOfPool { pool, capacity_bytes, unprovisioned_bytes }))
    }

    /// Returns whether provisioned space depends on a device, which may hold no shard yet.
    async fn is_capacity_needed(&self, device: DeviceId) -> Result<bool, AgentError> {
        let state = match self.node.env().read().await {
            Err(ControlError::NotInCluster) => return Ok(false),
            versioned => versioned?.state,
        };
        match self.remainder_without(&state, device).await? {
            Remainder::Insufficient(pool) => Ok(!has_missing_device(&state, pool)),
            Remainder::Sufficient | Remainder::Unknown => Ok(false),
        }
    }

    /// Returns a device's pool if that has no other attached device.
    fn dependent_pool(&self, device: DeviceId) -> Result<Option<PoolId>, AgentError> {
        let devices = &self.node.engine().state()?.devices;
        let Some(record) = devices.get(&device) else { return Ok(None) };
        let has_other_device = devices.iter().any(|(id, other)| {
            *id != device && other.pool == record.pool && self.node.engine().devices().is_attached(*id)
        });
        Ok(if has_other_device { None } else { Some(record.pool) })
    }

    /// Stops placements in a pool that is about to lose its last device. Returns whether the pool can do without the
    /// device. A new segment starts in sync, so it could be neither opened nor rebuilt in a pool without devices.
    async fn withdraw_capacity(&self, device: DeviceId) -> Result<bool, AgentError> {
        let Some(pool) = self.dependent_pool(device)? else { return Ok(true) };
        let mut state = match self.node.env().read().await {
            Err(ControlError::NotInCluster) => return Ok(true),
            versioned => versioned?.state,
        };
        let is_empty = |state: &State| replicas_in(state, pool).next().is_none();
        let has_capacity = |state: &State| state.pools.get(&pool).is_some_and(|pool| pool.capacity_bytes > 0);
        if is_empty(&state) && has_capacity(&state) {
            if self.node.engine().devices().is_attached(device) {
                self.node
                    .commit(Command::Node(NodeCommand::DrainDevice {
                        device,
                        replicas: Some(BTreeSet::new()),
                    }))
                    .await?;
                // The registration starts from the local state, which must include the drain.
                self.node.env().read().await?;
            }
            self.registration.register().await?;
            state = self.node.env().read().await?.state;
        }
        Ok(is_empty(&state) && !has_capacity(&state))
    }

    /// Returns all replicas recorded on a device, including obsolete ones.
    fn stored_on(&self, device: DeviceId) -> Result<Vec<SegmentReplica>, AgentError> {
        let stored = self.node.engine().state()?.replicas_on(device).into_iter();
        Ok(stored
            .map(|(segment, id)| (SegmentId { volume: segment.volume, index: segment.index.0 }, id))
            .collect())
    }

    async fn assigned_on(&self, device: DeviceId) -> Result<Assigned, AgentError> {
        let stored = self.stored_on(device)?;
        let state = self.node.env().read().await?.state;
        let assigned = stored.into_iter().filter(|(segment, id)| state.replica(*segment, *id).is_some());
        let undersized = match self.remainder_without(&state, device).await? {
            Remainder::Sufficient => return Ok(Assigned { state, replicas: BTreeSet::new() }),
            Remainder::Insufficient(pool) if !has_missing_device(&state, pool) => Some(pool),
            Remainder::Insufficient(_) | Remainder::Unknown => self.dependent_pool(device)?,
        };
        let dependent = undersized.into_iter().flat_map(|pool| replicas_in(&state, pool));
        let replicas = assigned.map(|(_, id)| id).chain(dependent).collect();
        Ok(Assigned { state, replicas })
    }

    async fn start_drain(&self, device: DeviceId) -> Result<(), AgentError> {
        let live_nodes = self.node.env().live_nodes().await?;
        let Assigned { state, replicas } = self.assigned_on(device).await?;
        let view = ClusterView {
            reports: &self.node.env().reports().await,
            state: &state,
            live_nodes: &live_nodes,
            now_ms: self.node.platform().unix_time_s() * 1000,
        };
        let request = Request::DrainDevice { device, replicas };
        let mut ids = IdGenerator::new(self.node.platform().new_id().as_u64_pair().0);
        self.node.commit(operator::plan(view, &request, &mut ids)?).await
    }

    /// Plans to rebuild `lost`, the replicas on a missing device, except every family that needs that device for an
    /// in-sync replica (SNAPSHOTS F3), or whose other replicas have yet to be verified (PROTOCOL R41).
    async fn select_rebuildable(
        &self,
        state: &State,
        device: DeviceId,
        pool: PoolId,
        mut lost: Vec<SegmentReplica>,
    ) -> Result<RebuildPlan, AgentError> {
        let local = self.node.engine().state()?;
        let stored =
            |id: SegmentId| ashlar_store::SegmentId { volume: id.volume, index: SegmentIndex(id.index) };
        let root = |id: SegmentId| local.family_root(stored(id), pool);
        let volumes = BTreeSet::from_iter(lost.iter().map(|(segment, _)| segment.volume));
        let clones = BTreeMap::from_iter(volumes.into_iter().flat_map(|id| clones_by_replica(state, id)));
        let needs_verification = replicas::verifies_removals(state)
            && !state.devices.get(&device).is_some_and(|known| known.is_lost);
        let mut invalid = Vec::new();
        let mut kept = BTreeMap::new();
        let mut unverified = Vec::new();
        for &(segment, id) in &lost {
            let Some(volume) = state.volumes.get(&segment.volume) else { continue };
            let (Some(record), Some(replica)) = (state.segment(segment), state.replica(segment, id)) else {
                continue;
            };
            let missing =
                self.node.engine().replicas().missing_shards(stored(segment), pool, volume.shards).await;
            let clone = clones.get(&id).and_then(|clones| clones.in_sync);
            match replica.in_sync.map(|_| segment.volume).or(clone) {
                // A replica is recorded on all devices of its pool, but may have no shard on this one.
                Some(_) if missing.is_empty() => {}
                Some(user) => {
                    kept.insert(root(segment), SegmentId { volume: user, ..segment });
                }
                None => {
                    invalid.push((segment, id));
                    let part = RemovedPart::Shards(missing.iter().map(|shard| shard.0).collect());
                    let is_verified =
                        record.removal(id, &part).is_some_and(|found| record.is_verified(found));
                    if needs_verification && !is_verified {
                        unverified.push(RemovalRef::new(segment, record, id, part));
                    }
                }
            }
        }
        unverified.retain(|request| !kept.contains_key(&root(request.segment)));
        let waiting = BTreeSet::from_iter(unverified.iter().map(|request| root(request.segment)));
        lost.retain(|(segment, _)| match kept.get(&root(*segment)) {
            Some(user) => self.node.bug(Bug::RecreateNeededAncestor) && user.volume != segment.volume,
            None => !waiting.contains(&root(*segment)),
        });
        invalid
            .retain(|(segment, _)| !kept.contains_key(&root(*segment)) && !waiting.contains(&root(*segment)));
        let needed = kept.into_values().next().map(|user| explain_blocker(state, user, pool));
        let blocker = choose_blocker(state, &unverified, needed);
        let is_requested = |request: &RemovalRef| {
            state
                .segment(request.segment)
                .is_some_and(|it| it.removal(request.replica, &request.part).is_some())
        };
        unverified.retain(|request| !is_requested(request));
        Ok(RebuildPlan { lost, invalid, requests: unverified, blocker })
    }

    /// Marks a missing device as lost and rebuilds its data within its pool. If it holds in-sync replicas, rebuilds
    /// only the others and returns an error.
    async fn rebuild_in_pool(&self, device: DeviceId) -> Result<(), AgentError> {
        let record = self.node.engine().state()?.devices.get(&device).cloned();
        let record = record
            .filter(|record| !record.presence.is_removed())
            .ok_or(EngineError::UnknownDevice(device))?;
        let stored = self.stored_on(device)?;
        let RebuildPlan { lost, invalid, blocker, .. } =
            self.plan_rebuild(device, record.pool, stored).await?;
        self.invalidate(&invalid).await?;
        if !self.withdraw_capacity(device).await? {
            return Err(RebuildBlocker::NoCapacity.into());
        }
        let replicas = lost.into_iter().map(|(_, replica)| replica).collect();
        let lost = LostReplicas { presence: record.presence, replicas };
        self.node.engine().rebuilds().rebuild_device(device, lost).await?;
        match blocker {
            Some(blocker) => Err(blocker.into()),
            None => Ok(()),
        }
    }

    /// Decides which of the replicas that are `stored` on a missing device to rebuild. Fails if there are some, but
    /// none can be rebuilt now. Requests the verifications that the others wait for.
    async fn plan_rebuild(
        &self,
        device: DeviceId,
        pool: PoolId,
        stored: Vec<SegmentReplica>,
    ) -> Result<RebuildPlan, AgentError> {
        if stored.is_empty() {
            return Ok(RebuildPlan::default());
        }
        let state = self.node.env().read().await?.state;
        self.check_reported(&state, pool, &stored)?;
        let is_assigned = stored.iter().any(|(segment, id)| state.replica(*segment, *id).is_some());
        if is_assigned && !self.node.engine().placement().has_usable_device(pool).await {
            return Err(RebuildBlocker::NoCapacity.into());
        }
        let plan = self.select_rebuildable(&state, device, pool, stored).await?;
        if is_assigned && let Err(shortage) = check_capacity(&state, device, pool) {
            let needed = plan.blocker.filter(|blocker| {
                matches!(blocker, RebuildBlocker::LastReplica { .. } | RebuildBlocker::NewestReplica { .. })
            });
            return Err(needed.unwrap_or(shortage).into());
        }
        for batch in plan.requests.chunks(ITEMS_MAX) {
            let command = ReplicaCommand::RequestRemovals { removals: batch.to_vec() };
            // The next pass repeats a request that has met a change of its segment.
            self.node.env().propose(Command::Replica(command)).await??;
        }
        if plan.lost.is_empty() {
            return Err(plan.blocker.expect("only a needed replica is left out of a rebuild").into());
        }
        Ok(plan)
    }

    /// Fails if `state` assigns the pool to another node, or may be outdated for one of the `stored` replicas.
    fn check_reported(
        &self,
        state: &State,
        pool: PoolId,
        stored: &[SegmentReplica],
    ) -> Result<(), RebuildBlocker> {
        let node = self.node.id();
        if state.node_of(pool).is_some_and(|owner| owner != node)
            || stored.iter().any(|(segment, _)| recovery::may_be_stale(state, segment.volume, node))
        {
            return Err(RebuildBlocker::NotReported);
        }
        Ok(())
    }

    /// Has the control plane record that out-of-sync replicas have lost their data.
    async fn invalidate(&self, replicas: &[SegmentReplica]) -> Result<(), AgentError> {
        for batch in replicas.chunks(ITEMS_MAX) {
            let command = Command::Node(NodeCommand::ReportReplicaLoss {
                replicas: batch.to_vec(),
                loss: ReplicaLoss::Data,
            });
            let verdict = self.node.env().propose(command).await?;
            // A rejection means that an in-sync set has changed since the check.
            verdict.map_err(|_| RebuildBlocker::NotReported)?;
        }
        Ok(())
    }

    /// Rebuilds overdue missing devices and advances drains. One device's failure does not block the others.
    pub(crate) async fn reconcile(&self) -> Result<(), AgentError> {
        let mut outcome = Ok(());
        for device in self.node.engine().rebuilds().overdue_devices()? {
            outcome = outcome.and(self.rebuild_missing(device).await);
        }
        let state = self.node.env().read_local().await?.state;
        let pools = self.node.pools()?;
        let read_only = self.node.engine().rebuilds().overdue_read_only_devices();
        for device in self.node.engine().devices().failing_devices().into_iter().chain(read_only) {
            outcome = outcome.and(self.evacuate_failing(device).await);
        }
        for (id, device) in state.devices.iter().filter(|(_, device)| pools.contains(&device.pool)) {
            if let Some(reported) = &device.draining {
                outcome = outcome.and(self.advance_drain(*id, reported).await);
            }
        }
        outcome
    }

    /// Starts to drain a failing drive if its data fits elsewhere. Does not repeat a drain that an operator has
    /// canceled.
    async fn evacuate_failing(&self, device: DeviceId) -> Result<(), AgentError> {
        if self.node.engine().state()?.evacuated_devices.contains(&device) {
            return Ok(());
        }
        // Without a quorum, the next pass tries again.
        let is_read_only = self.node.engine().devices().is_read_only(device);
        if !is_read_only && !self.fits_on_sound_devices(device).await.unwrap_or(false) {
            return Ok(());
        }
        match self.start_drain(device).await {
            Ok(()) => {
                tracing::warn!(%device, "draining a failing drive");
                let metadata = self.node.engine().metadata();
                metadata.update(move |state| state.evacuated_devices.insert(device)).await?;
            }
            // The health condition asks for a replacement.
            Err(error) => tracing::debug!(%device, %error, "cannot drain a failing drive"),
        }
        Ok(())
    }

    /// Returns whether the data of a failing device fits on devices that report no defect, of which there must be one.
    /// The drives of a mirror tend to fail together, and must not make way for each other.
    async fn fits_on_sound_devices(&self, device: DeviceId) -> Result<bool, AgentError> {
        let live_nodes = self.node.env().live_nodes().await?;
        let reports = self.node.env().reports().await;
        let Assigned { mut state, replicas } = self.assigned_on(device).await?;
        let now_ms = self.node.platform().unix_time_s() * 1000;
        let view = ClusterView { state: &state, live_nodes: &live_nodes, reports: &reports, now_ms };
        let reported = state
            .nodes
            .keys()
            .filter_map(|node| view.report(*node))
            .flat_map(|report| &report.summary.devices);
        let failing =
            BTreeSet::from_iter(reported.filter(|(_, report)| report.is_failing).map(|(id, _)| *id));
        // Of two nodes whose drives fail at the same time, at least one thus knows of the other.
        if !failing.contains(&device) {
            return Ok(false);
        }
        let mut sound_bytes = BTreeMap::<PoolId, u64>::new();
        for (id, known) in &state.devices {
            let is_sound = !failing.contains(id) && known.draining.is_none() && !known.is_missing;
            *sound_bytes.entry(known.pool).or_default() += if is_sound { known.capacity_bytes } else { 0 };
        }
        if sound_bytes.values().all(|bytes| *bytes == 0) {
            return Ok(false);
        }
        if replicas.is_empty() {
            let Some(rest) = self.rest_of_pool(&state, device).await? else { return Ok(false) };
            let capacity_bytes = rest.capacity_bytes.min(sound_bytes[&rest.pool]);
            return Ok(RestOfPool { capacity_bytes, ..rest }.suffices(&state));
        }
        for (id, bytes) in sound_bytes {
            if let Some(pool) = state.pools.get_mut(&id) {
                pool.capacity_bytes = pool.capacity_bytes.min(bytes);
            }
        }
        let view = ClusterView { state: &state, live_nodes: &live_nodes, reports: &reports, now_ms };
        Ok(operator::plan(view, &Request::DrainDevice { device, replicas }, &mut IdGenerator::new(0)).is_ok())
    }

    /// Rebuilds as much of a missing device within its pool as is possible now.
    async fn rebuild_missing(&self, device: DeviceId) -> Result<(), AgentError> {
        let pool = self.node.engine().state()?.devices.get(&device).map(|device| device.pool);
        // With nothing to rebuild on, keep the device, so that it is usable without reformatting if it returns.
        if let Some(pool) = pool
            && !self.stored_on(device)?.is_empty()
            && !self.node.engine().placement().has_usable_device(pool).await
        {
            return Ok(());
        }
        match self.rebuild_in_pool(device).await {
            // The device may return with the only copy of some data, so drain it instead.
            Err(
                error @ AgentError::Rebuild(
                    RebuildBlocker::LastReplica { .. }
                    | RebuildBlocker::NewestReplica { .. }
                    | RebuildBlocker::LostBlocks { .. },
                ),
            ) => {
                let state = self.node.env().read_local().await?.state;
                if state.devices.get(&device).is_some_and(|device| device.draining.is_none()) {
                    self.start_drain(device).await.map_err(|_| error)
                } else {
                    Ok(())
                }
            }
            // The control plane rebuilds the replicas elsewhere, and the old data is freed if the device returns.
            Err(AgentError::Rebuild(RebuildBlocker::NoCapacity | RebuildBlocker::NotReported)) => Ok(()),
            Err(AgentError::Rebuild(RebuildBlocker::Unverified)) => Ok(()),
            result => result,
        }
    }

    /// Removes a draining device once it is empty. `reported` lists the replicas that the control plane knows to be on
    /// it.
    async fn advance_drain(
        &self,
        device: DeviceId,
        reported: &BTreeSet<ReplicaId>,
    ) -> Result<(), AgentError> {
        // An evacuation continues, or can still be canceled, if the device returns in time.
        if reported.is_empty()
            && self.node.engine().rebuilds().is_awaited(device)?
            && !self.assigned_on(device).await?.replicas.is_empty()
        {
            return Ok(());
        }
        // Otherwise it is rebuilt in its pool, since no other may be able to take over.
        if !self.node.engine().devices().is_attached(device) && !self.stored_on(device)?.is_empty() {
            let state = self.node.env().read().await?.state;
            if state.devices.get(&device).is_some_and(|device| device.draining.is_some()) {
                self.rebuild_missing(device).await?;
            }
        }
        let Assigned { state, replicas: remaining } = self.assigned_on(device).await?;
        // The drain may have been canceled since the local state was read.
        if state.devices.get(&device).is_none_or(|device| device.draining.is_none()) {
            return Ok(());
        }
        let becomes_evacuation = remaining.is_empty() && !reported.is_empty();
        if !remaining.is_subset(reported) || becomes_evacuation {
            // Report replicas that were placed before this node learned of the drain, or switch to an evacuation.
            return self
                .node
                .commit(Command::Node(NodeCommand::DrainDevice { device, replicas: Some(remaining) }))
                .await;
        }
        if !remaining.is_empty() || self.node.bug(Bug::AgentNeverRetiresDevice) {
            return Ok(());
        }
        match self.remove_now(device).await {
            // The old replicas have not been freed yet, or the removal has not been registered yet.
            Err(AgentError::Engine(EngineError::DeviceInUse(_) | EngineError::UnknownDevice(_))) => Ok(()),
            result => result,
        }
    }
}
