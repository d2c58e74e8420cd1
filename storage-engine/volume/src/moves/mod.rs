//! Moves shards between the lanes of a pool: to keep provisioned space writable, to evacuate devices and to even out
//! utilization (PROTOCOL V1–V7).
//!
//! Moves are local to the node. The replica stays in sync, and its primary sees only a short delay. One task measures
//! the lanes, asks the `planner` for moves and executes them one at a time (`transfer`). Plans are never persisted.
//! A shard always moves together with those of its clones (`family`).

mod family;
mod planner;
mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::Bug;
use uuid::Uuid;

use crate::engine::Engine;
use crate::error::MoveError;
use crate::mover::{
    BACKOFF, BACKOFF_AWAITED_MAX, Candidate, MovePolicy, MoveProgress, MoveReason, PlannedMove,
};
use crate::moves::planner::{LOW_SPACE_PERCENT, Planner, Rebalancing};
use crate::moves::transfer::complete_replica;
use crate::placement::PlacementMap;
use crate::platform::Platform;
use crate::space::{DeviceSpace, EXTENT_BYTES, pool_capacity};

/// Time after which the rest of a plan is discarded.
const PLAN_LIFETIME: Duration = Duration::from_secs(2);

/// After a plan without moves, wait this multiple of its duration, so that a large node does not plan all the time.
const IDLE_FACTOR: u32 = 20;

pub(crate) async fn run<P: Platform>(engine: Rc<Engine<P>>) {
    loop {
        engine.mover.policy_changed.notified().await;
        // Fails only at shutdown or if the metadata store cannot write, which it logs.
        while let Ok(1..) = engine.run_moves().await {}
    }
}

impl<P: Platform> Engine<P> {
    /// Returns the bytes that can be provisioned, and then written, on the attached ones of `devices` (PROTOCOL V5).
    pub fn pool_capacity(&self, devices: impl Iterator<Item = Uuid>) -> u64 {
        let attached = self.devices.borrow();
        let writable =
            devices.filter_map(|id| Some(DeviceSpace::new(&attached.get(&id)?.superblock).writable()));
        pool_capacity(&Vec::from_iter(writable)) * EXTENT_BYTES
    }

    /// Returns the progress of each device from which shards are moving or need to move.
    pub fn move_progress(&self) -> BTreeMap<Uuid, MoveProgress> {
        self.mover.progress.borrow().clone()
    }

    /// Returns the volumes with damage that stops a move. A scrub repairs it, or lists the blocks as lost.
    pub fn due_scrubs(&self) -> BTreeSet<Uuid> {
        self.mover.due_scrubs.borrow().clone()
    }

    /// Removes a volume from [`Self::due_scrubs`].
    pub fn forget_due_scrub(&self, volume: Uuid) {
        self.mover.due_scrubs.borrow_mut().remove(&volume);
    }

    /// Applies a policy and starts any moves that are due. Must be called every few seconds.
    ///
    /// # Errors
    /// Fails if a necessary move is blocked, or the node is shutting down.
    pub async fn reconcile_moves(&self, policy: MovePolicy) -> Result<(), MoveError> {
        let mut map = self.placement.lock().await;
        map.set_layouts(&policy.layouts);
        self.mover.policy.replace(Rc::new(policy));
        if !self.mover.progress.borrow().is_empty() {
            // A throttled move can take long enough for a device to fill up.
            self.measure_urgency(&mut map).await?;
        }
        self.mover.policy_changed.notify_one();
        let blocked =
            self.move_progress().into_iter().find_map(|(id, progress)| Some((id, progress.blocked?)));
        blocked.map_or(Ok(()), |(device, cause)| Err(MoveError::Blocked(device, cause)))
    }

    async fn measure_urgency(&self, map: &mut PlacementMap) -> Result<(), MoveError> {
        self.update_quotas(map).await?;
        self.measure_space(map).await?;
        let mut devices = map.devices.values().map(|device| &device.space);
        self.mover
            .is_urgent
            .set(devices.any(|space| space.is_oversubscribed() && space.is_nearly_full(LOW_SPACE_PERCENT)));
        Ok(())
    }

    /// Makes one plan and executes it for a while. Returns the number of planned moves.
    async fn run_moves(&self) -> Result<usize, MoveError> {
        self.delete_remnants().await?;
        let mut map = self.placement.lock().await;
        let started = self.platform.now();
        self.measure_urgency(&mut map).await?;
        let moves = self.plan_moves(&map).await?;
        self.update_exhausted(&map, &moves).await?;
        self.update_replica_devices(&map, &moves).await?;
        drop(map);
        if moves.is_empty() {
            self.platform
                .sleep((self.platform.now().since(started) * IDLE_FACTOR).min(PLAN_LIFETIME * 2))
                .await;
        } else {
            // A state restored from the devices must know where to look for the shards (PROTOCOL R4).
            self.wait_for_backup().await;
        }
        let deadline = self.platform.now() + PLAN_LIFETIME;
        for planned in moves.iter().take_while(|_| self.platform.now() < deadline) {
            let result = self.move_shard(planned).await;
            if result.as_ref().is_err_and(|error| self.mover.is_new_damage(&planned.shard, error)) {
                let state = self.state()?;
                let Candidate { id, lane, .. } = planned.shard;
                let family =
                    state.devices.get(&lane.0).into_iter().flat_map(|device| state.family(id, device.pool));
                self.mover.due_scrubs.borrow_mut().extend(family.map(|(_, shard)| shard.segment.volume));
            }
            self.mover.record_result(&planned.shard, result, self.platform.now());
            self.delete_remnants().await?;
        }
        Ok(moves.len())
    }

    /// Plans the moves of all pools and updates the progress.
    async fn plan_moves(&self, map: &PlacementMap) -> Result<Vec<PlannedMove>, MoveError> {
        let now = self.platform.now();
        let previous = self.move_progress();
        self.mover
            .failures
            .borrow_mut()
            .retain(|_, failure| now.since(failure.at) < BACKOFF.1 + failure.backoff);
        let MovePolicy { destinations, evacuating, slow, is_rebalance_paused, .. } = &*self.mover.policy();
        let mut moves = Vec::new();
        let mut progress = BTreeMap::new();
        let mut paused = BTreeMap::new();
        for (pool, mut devices) in map.usable_devices() {
            devices.retain(|id| evacuating.contains(id) || destinations.contains(id));
            let mut reasons =
                devices.iter().filter_map(|id| previous.get(id)).map(|progress| progress.reason);
            let rebalancing = match reasons.any(|reason| reason == MoveReason::Rebalance) {
                _ if *is_rebalance_paused || !slow.is_disjoint(&devices) => Rebalancing::Paused,
                true => Rebalancing::Running,
                false => Rebalancing::Idle,
            };
            let spaces = devices.iter().map(|id| (*id, map.devices[id].space.clone())).collect();
            let planner = Planner::new(spaces, evacuating, rebalancing);
            if !planner.has_work() || self.platform.bug(Bug::NeverMoveShards) {
                if *is_rebalance_paused && slow.is_disjoint(&devices) {
                    paused.extend(self.paused_moves(map, pool, planner.resumed()).await?);
                }
                continue;
            }
            let planned = planner.clone().plan(self.candidates(map, pool).await?);
            for id in devices {
                let own = || planned.iter().filter(move |planned| planned.shard.lane.0 == id);
                let (reason, remaining) = match own().map(|planned| planned.reason).min() {
                    _ if evacuating.contains(&id) => (MoveReason::Evacuation, map.devices[&id].space.used()),
                    Some(MoveReason::Rebalance) => (MoveReason::Rebalance, planner.excess(id)),
                    Some(reason) => (reason, own().map(|planned| planned.shard.used).sum()),
                    None if planner.oversubscribed().any(|other| other == id) => (MoveReason::Capacity, 0),
                    None if previous.contains_key(&id) && !planned.is_empty() => (previous[&id].reason, 0),
                    None => continue,
                };
                let (started, done_bytes, bytes_per_s) = previous
                    .get(&id)
                    .map_or((now, 0, 0), |old| (old.started, old.done_bytes, old.bytes_per_s));
                let blocked =
                    (planned.is_empty() && map.has_shards_on(id)).then(|| self.mover.blocked_reason(id));
                progress.insert(
                    id,
                    MoveProgress {
                        reason,
                        started,
                        done_bytes,
                        bytes_per_s,
                        remaining_bytes: remaining * EXTENT_BYTES,
                        blocked,
                    },
                );
            }
            moves.extend(planned);
        }
        for (device, ended) in previous.iter().filter(|(id, _)| !progress.contains_key(*id)) {
            tracing::info!(%device, reason = ?ended.reason, bytes = ended.done_bytes, "stopped moving shards off device");
        }
        self.mover.progress.replace(progress);
        self.mover.paused.replace(paused);
        moves.sort_by_key(|planned| planned.reason);
        Ok(moves)
    }

    /// Returns what the `resumed` planner of a paused pool would move off each device.
    async fn paused_moves(
        &self,
        map: &PlacementMap,
        pool: Uuid,
        resumed: Planner,
    ) -> Result<BTreeMap<Uuid, MoveProgress>, MoveError> {
        if !resumed.has_work() {
            return Ok(BTreeMap::new());
        }
        let planned = resumed.clone().plan(self.candidates(map, pool).await?);
        let sources: BTreeSet<Uuid> = planned.iter().map(|planned| planned.shard.lane.0).collect();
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

    /// Tells the lanes whether a write that finds no space should wait for a move (PROTOCOL V6).
    async fn update_exhausted(&self, map: &PlacementMap, moves: &[PlannedMove]) -> Result<(), MoveError> {
        let mut relieved: BTreeSet<_> = moves.iter().map(|planned| planned.shard.lane.0).collect();
        for ((device, _), failure) in self.mover.failures.borrow().iter() {
            let age = self.platform.now().since(failure.at);
            relieved.extend((failure.backoff.max(age) < BACKOFF_AWAITED_MAX).then_some(*device));
        }
        // The volumes of other clusters use space without a quota.
        let has_foreign = !self.state()?.foreign_volumes.is_empty();
        let exhausted = map.devices.iter().filter(|(id, device)| {
            (has_foreign || device.space.is_oversubscribed())
                && device.space.is_nearly_full(1)
                && !relieved.contains(*id)
        });
        let exhausted: BTreeSet<_> = exhausted.map(|(id, _)| *id).collect();
        if self.mover.exhausted.replace(exhausted.clone()) != exhausted {
            self.on_all_cores(|core| async move { core.set_exhausted(&exhausted) }).await?;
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
        let state = self.state()?;
        let evacuating = self.mover.policy().evacuating.clone();
        for device in evacuating.into_iter().filter(|id| map.is_usable(id) && !map.has_shards_on(*id)) {
            let pool = map.usable_devices().remove(&map.devices[&device].pool).unwrap_or_default();
            let staying = &pool & &self.mover.policy().destinations;
            if !staying.is_empty() && !state.replicas_on(device).is_empty() {
                self.metadata.update(move |state| state.release_device(device, &staying)).await?;
            }
        }
        let mut added = BTreeSet::new();
        for &PlannedMove { shard, to: (device, _), .. } in moves {
            let pool = map.devices[&device].pool;
            added.extend(self.members(map, &state, shard, pool).into_iter().filter_map(|(_, member)| {
                let replica = complete_replica(map, &state, member, pool)?;
                (!replica.devices.contains(&device)).then_some((member.segment, replica.id, device))
            }));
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
