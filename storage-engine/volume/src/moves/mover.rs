//! The task that plans and runs the shard moves of a node.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{Bug, DeviceId, Instant, PoolId};

use super::executor::MoveExecutor;
use super::family::{Families, complete_replica};
use super::planner::{LOW_SPACE_PERCENT, Planner, Rebalancing};
use super::policy::{Candidate, CurrentPolicy, MovePolicy, MoveReason, PlannedMove};
use super::quotas::LayeredQuotas;
use super::remnants::delete_remnants;
use super::tracker::{MoveProgress, MoveTracker};
use crate::backup::Backups;
use crate::error::MoveError;
use crate::ids::LaneId;
use crate::placement::{Placement, PlacementMap, measure_space};
use crate::platform::Platform;
use crate::space::EXTENT_BYTES;
use crate::state::MetadataStore;

/// Time after which the rest of a plan is discarded.
const PLAN_LIFETIME: Duration = Duration::from_secs(2);

/// After a plan without moves, wait this multiple of its duration, so that a large node does not plan all the time.
const IDLE_FACTOR: u32 = 20;

/// The moves that were planned for one pool, and what they were planned from.
struct PoolPlan<'a> {
    map: &'a PlacementMap,
    policy: &'a MovePolicy,
    planner: &'a Planner,
    moves: &'a [PlannedMove],
}

/// What has yet to move off a device.
struct Backlog {
    reason: MoveReason,
    /// Zero if the amount is unknown, because the plan has no move for the device.
    extents: u64,
}

impl PoolPlan<'_> {
    /// Returns `None` if nothing has to move off the device.
    fn backlog(&self, device: DeviceId, previous: Option<&MoveProgress>) -> Option<Backlog> {
        if self.policy.evacuating.contains(&device) {
            let extents = self.map.devices()[&device].space.used();
            return Some(Backlog { reason: MoveReason::Evacuation, extents });
        }
        let outgoing = self.moves.iter().filter(|planned| planned.shard.lane.device == device);
        if let Some(reason) = outgoing.clone().map(|planned| planned.reason).min() {
            let extents = if reason == MoveReason::Rebalance {
                self.planner.excess(device)
            } else {
                outgoing.map(|planned| planned.shard.used).sum()
            };
            return Some(Backlog { reason, extents });
        }
        if self.planner.oversubscribed().any(|other| other == device) {
            return Some(Backlog { reason: MoveReason::Capacity, extents: 0 });
        }
        if self.moves.is_empty() {
            return None;
        }
        // A device keeps its progress for as long as others in its pool have moves.
        previous.map(|previous| Backlog { reason: previous.reason, extents: 0 })
    }
}

/// Returns the state of rebalancing in the pool of `devices`, given the progress under the `previous` plan.
fn rebalancing_of(
    devices: &BTreeSet<DeviceId>,
    policy: &MovePolicy,
    previous: &BTreeMap<DeviceId, MoveProgress>,
) -> Rebalancing {
    if policy.is_rebalance_paused || !policy.slow.is_disjoint(devices) {
        return Rebalancing::Paused;
    }
    let was_rebalancing = devices
        .iter()
        .filter_map(|id| previous.get(id))
        .any(|progress| progress.reason == MoveReason::Rebalance);
    if was_rebalancing { Rebalancing::Running } else { Rebalancing::Idle }
}

/// Moves shards as the current [`MovePolicy`] and the usage of the devices require.
pub struct Mover<P: Platform> {
    platform: P,
    metadata: MetadataStore,
    placement: Rc<Placement>,
    backups: Rc<Backups<P>>,
    tracker: Rc<MoveTracker>,
    families: Rc<Families<P>>,
    executor: MoveExecutor<P>,
    policy: Rc<CurrentPolicy>,
    policy_changed: Notify,
    quotas: LayeredQuotas,
    /// The devices whose lanes report a lack of space as permanent.
    exhausted: RefCell<BTreeSet<DeviceId>>,
}

impl<P: Platform> Mover<P> {
    pub(crate) fn new(
        platform: P,
        metadata: MetadataStore,
        placement: Rc<Placement>,
        backups: Rc<Backups<P>>,
        tracker: Rc<MoveTracker>,
    ) -> Self {
        let policy = Rc::new(CurrentPolicy::default());
        let families = Rc::new(Families::new(platform.clone(), metadata.clone(), policy.clone()));
        let executor = MoveExecutor::new(
            platform.clone(),
            metadata.clone(),
            placement.clone(),
            backups.clone(),
            families.clone(),
            policy.clone(),
            tracker.clone(),
        );
        Self {
            platform,
            metadata,
            placement,
            backups,
            tracker,
            families,
            executor,
            policy,
            policy_changed: Notify::new(),
            quotas: LayeredQuotas::default(),
            exhausted: RefCell::default(),
        }
    }

    /// Notes that the lanes of a device have been opened, and so expect moves to free space again.
    pub(crate) fn record_attached(&self, device: DeviceId) {
        self.exhausted.borrow_mut().remove(&device);
    }

    /// Applies a policy and starts any moves that are due. Must be called every few seconds.
    ///
    /// # Errors
    /// Fails if a necessary move is blocked, or the node is shutting down.
    pub async fn reconcile_moves(&self, policy: MovePolicy) -> Result<(), MoveError> {
        let mut map = self.placement.lock().await;
        map.set_layouts(&policy.layouts);
        self.policy.set(policy);
        if !self.tracker.move_progress().is_empty() {
            // A throttled move can take long enough for a device to fill up.
            self.measure_urgency(&mut map).await?;
        }
        self.policy_changed.notify_one();
        for (device, progress) in self.tracker.move_progress() {
            if let Some(cause) = progress.blocked {
                return Err(MoveError::Blocked(device, cause));
            }
        }
        Ok(())
    }

    pub(crate) async fn run(self: Rc<Self>) {
        loop {
            self.policy_changed.notified().await;
            // Fails only at shutdown or if the metadata store cannot write, which it logs.
            while self.run_moves().await.is_ok_and(|planned| planned > 0) {}
        }
    }

    async fn measure_urgency(&self, map: &mut PlacementMap) -> Result<(), MoveError> {
        self.quotas.update(&self.platform, map, self.policy.get()).await?;
        measure_space(&self.platform, map).await?;
        let mut devices = map.devices().values().map(|device| &device.space);
        self.policy.set_urgent(
            devices.any(|space| space.is_oversubscribed() && space.is_nearly_full(LOW_SPACE_PERCENT)),
        );
        Ok(())
    }

    /// Makes one plan and executes it for a while. Returns the number of planned moves.
    async fn run_moves(&self) -> Result<usize, MoveError> {
        delete_remnants(&self.platform, &self.metadata, &self.placement).await?;
        let mut map = self.placement.lock().await;
        let started = self.platform.now();
        self.measure_urgency(&mut map).await?;
        let moves = self.plan_moves(&map).await?;
        self.update_exhausted(&map, &moves).await?;
        self.update_replica_devices(&map, &moves).await?;
        drop(map);
        if moves.is_empty() {
            let elapsed = self.platform.now().since(started);
            self.platform.sleep((elapsed * IDLE_FACTOR).min(PLAN_LIFETIME * 2)).await;
        } else {
            // A state restored from the devices must know where to look for the shards (PROTOCOL R4).
            self.backups.wait_for_backup().await;
        }
        let deadline = self.platform.now() + PLAN_LIFETIME;
        for planned in &moves {
            if self.platform.now() >= deadline {
                break;
            }
            let result = self.executor.move_shard(planned).await;
            if result.as_ref().is_err_and(|error| self.tracker.is_new_damage(&planned.shard, error)) {
                let state = self.metadata.state()?;
                let Candidate { id, lane, .. } = planned.shard;
                if let Some(device) = state.devices.get(&lane.device) {
                    let family = state.family(id, device.pool);
                    self.tracker.add_due_scrubs(family.into_iter().map(|(_, shard)| shard.segment.volume));
                }
            }
            self.tracker.record_result(&planned.shard, result, self.platform.now());
            delete_remnants(&self.platform, &self.metadata, &self.placement).await?;
        }
        Ok(moves.len())
    }

    /// Returns the families of a pool that can move now.
    async fn candidates(&self, map: &PlacementMap, pool: PoolId) -> Result<Vec<Candidate>, MoveError> {
        let mut candidates = self.families.candidates(map, pool).await?;
        let now = self.platform.now();
        candidates.retain(|family| !self.tracker.is_backing_off(family, now));
        Ok(candidates)
    }

    /// Plans the moves of all pools and updates the progress.
    async fn plan_moves(&self, map: &PlacementMap) -> Result<Vec<PlannedMove>, MoveError> {
        let now = self.platform.now();
        let previous = self.tracker.move_progress();
        self.tracker.forget_old_failures(now);
        let policy = self.policy.get();
        let mut moves = Vec::new();
        let mut progress = BTreeMap::new();
        let mut paused = BTreeMap::new();
        for (pool, mut devices) in map.usable_devices() {
            devices.retain(|id| policy.evacuating.contains(id) || policy.destinations.contains(id));
            let rebalancing = rebalancing_of(&devices, &policy, &previous);
            let spaces = devices.iter().map(|id| (*id, map.devices()[id].space.clone())).collect();
            let planner = Planner::new(spaces, &policy.evacuating, rebalancing);
            if !planner.has_work() || self.platform.bug(Bug::NeverMoveShards) {
                if policy.is_rebalance_paused && policy.slow.is_disjoint(&devices) {
                    paused.extend(self.paused_moves(map, pool, planner.resumed()).await?);
                }
                continue;
            }
            let planned = planner.clone().plan(self.candidates(map, pool).await?);
            let plan = PoolPlan { map, policy: &policy, planner: &planner, moves: &planned };
            for id in devices {
                if let Some(current) = self.device_progress(&plan, id, previous.get(&id), now) {
                    progress.insert(id, current);
                }
            }
            moves.extend(planned);
        }
        self.tracker.record_plan(progress, paused);
        moves.sort_by_key(|planned| planned.reason);
        Ok(moves)
    }

    /// Returns the progress of a device under a new plan, or `None` if nothing has to move off it.
    fn device_progress(
        &self,
        plan: &PoolPlan<'_>,
        device: DeviceId,
        previous: Option<&MoveProgress>,
        now: Instant,
    ) -> Option<MoveProgress> {
        let Backlog { reason, extents } = plan.backlog(device, previous)?;
        let is_blocked = plan.moves.is_empty() && plan.map.has_shards_on(device);
        Some(MoveProgress {
            reason,
            started: previous.map_or(now, |previous| previous.started),
            done_bytes: previous.map_or(0, |previous| previous.done_bytes),
            bytes_per_s: previous.map_or(0, |previous| previous.bytes_per_s),
            remaining_bytes: extents * EXTENT_BYTES,
            blocked: is_blocked.then(|| self.tracker.blocked_reason(device)),
        })
    }

    /// Returns what the `resumed` planner of a paused pool would move off each device.
    async fn paused_moves(
        &self,
        map: &PlacementMap,
        pool: PoolId,
        resumed: Planner,
    ) -> Result<BTreeMap<DeviceId, MoveProgress>, MoveError> {
        if !resumed.has_work() {
            return Ok(BTreeMap::new());
        }
        let planned = resumed.clone().plan(self.candidates(map, pool).await?);
        let sources: BTreeSet<DeviceId> = planned.iter().map(|planned| planned.shard.lane.device).collect();
        let progress = |device| MoveProgress {
            reason: MoveReason::Rebalance,
            started: self.platform.now(),
            done_bytes: 0,
            remaining_bytes: resumed.excess(device) * EXTENT_BYTES,
            bytes_per_s: 0,
            blocked: Some("rebalancing is paused; run `ashlar rebalance resume`".to_owned()),
        };
        Ok(sources.into_iter().map(|device| (device, progress(device))).collect())
    }

    /// Tells the lanes whether a write that finds no space should wait for a move (PROTOCOL V5).
    async fn update_exhausted(&self, map: &PlacementMap, moves: &[PlannedMove]) -> Result<(), MoveError> {
        let mut relieved: BTreeSet<_> = moves.iter().map(|planned| planned.shard.lane.device).collect();
        relieved.extend(self.tracker.awaited_retries(self.platform.now()));
        // The volumes of other clusters use space without a quota.
        let has_foreign = !self.metadata.state()?.foreign_volumes.is_empty();
        let exhausted = map.devices().iter().filter(|(id, device)| {
            (has_foreign || device.space.is_oversubscribed())
                && device.space.is_nearly_full(1)
                && !relieved.contains(*id)
        });
        let exhausted: BTreeSet<_> = exhausted.map(|(id, _)| *id).collect();
        if self.exhausted.replace(exhausted.clone()) != exhausted {
            self.platform.on_all_cores(|core| async move { core.set_exhausted(&exhausted) }).await?;
        }
        Ok(())
    }

    /// Adds the destinations of `moves` to the devices of their replicas (PROTOCOL R4), and removes the devices that
    /// have been evacuated.
    async fn update_replica_devices(
        &self,
        map: &PlacementMap,
        moves: &[PlannedMove],
    ) -> Result<(), MoveError> {
        let state = self.metadata.state()?;
        let evacuating = self.policy.get().evacuating.clone();
        for device in evacuating.into_iter().filter(|id| map.is_usable(id) && !map.has_shards_on(*id)) {
            let pool = map
                .usable_devices()
                .remove(&map.devices()[&device].pool)
                .expect("the device itself is usable");
            let staying = &pool & &self.policy.get().destinations;
            if !staying.is_empty() && !state.replicas_on(device).is_empty() {
                self.metadata.update(move |state| state.release_device(device, &staying)).await?;
            }
        }
        let mut added = BTreeSet::new();
        for &PlannedMove { shard, to: LaneId { device, .. }, .. } in moves {
            let pool = map.devices()[&device].pool;
            for (_, member) in self.families.members(map, &state, shard, pool) {
                if let Some(replica) = complete_replica(map, &state, member, pool)
                    && !replica.devices.contains(&device)
                {
                    added.insert((member.segment, replica.id, device));
                }
            }
        }
        if added.is_empty() {
            return Ok(());
        }
        let update = self.metadata.update(move |state| {
            for (segment, id, device) in added {
                if let Some(replica) = state.replica_mut(segment, id) {
                    replica.devices.insert(device);
                }
            }
        });
        Ok(update.await?)
    }
}
