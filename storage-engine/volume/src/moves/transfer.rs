//! Executes one shard move, and resolves the copies that interrupted moves leave behind (PROTOCOL V1–V4).
//!
//! | step | source | destination | after a crash |
//! |---|---|---|---|
//! | 1. Record the destination among the replica's devices | live | | |
//! | 2. Copy the shard, then the blocks that changed meanwhile | live | incoming | delete the destination |
//! | 3. Pause requests, copy the rest and the metadata, flush | live | incoming | delete the destination |
//! | 4. Retire the source, which commits the move | retired | incoming | continue with step 5 |
//! | 5. Activate the destination, redirect and resume requests | retired | live | delete the source |
//! | 6. Delete the source | | live | |
//!
//! A copy that is not live is a *remnant*. A shard moves only if all devices of its replica are attached and have no
//! remnant of it, so a retired and an incoming copy always belong to the same move.

use std::time::Duration;

use ashlar_io::Bug;
use ashlar_replication::ReplicaId;
use ashlar_store::ShardId;
use ashlar_store::lane::{BadSectors, ShardStage, TransferError};
use uuid::Uuid;

use super::MoveReason;
use super::planner::PlannedMove;
use crate::data_core::{Cutover, LaneId, ShardMove};
use crate::engine::Engine;
use crate::error::MoveError;
use crate::placement::PlacementMap;
use crate::platform::{CoreStopped, Platform};
use crate::state::{ReplicaState, State};

/// The shard is paused once at most this many reads are pending, or after this many passes.
const CUTOVER_PENDING: usize = 4;
const PASSES_MAX: u32 = 4;

/// Initial and maximum limit of a pause, which doubles with each attempt. Well below the replica timeout.
const PAUSE_LIMITS: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(1_600));

/// Number of pauses after which a move is given up.
const CUTOVER_ATTEMPTS: u32 = 16;

/// Time between two pauses, in which the waiting requests start.
const PAUSE_GAP: Duration = Duration::from_millis(10);

/// Returns the replica that a shard belongs to, if all its devices are attached.
pub(super) fn complete_replica<'a>(
    map: &PlacementMap,
    state: &'a State,
    shard: ShardId,
    pool: Uuid,
) -> Option<&'a ReplicaState> {
    let replica = state.segment_replicas(shard.segment).iter().find(|replica| replica.pool == pool);
    replica.filter(|replica| replica.devices.iter().all(|device| map.is_usable(device)))
}

impl<P: Platform> Engine<P> {
    /// Checks a planned move against the current placement.
    fn validate(
        &self,
        map: &PlacementMap,
        &PlannedMove { shard, to, reason }: &PlannedMove,
    ) -> Option<ShardMove> {
        let (state, pool) = (self.state().ok()?, map.devices.get(&to.0)?.pool);
        let replica = complete_replica(map, &state, shard.id, pool)?;
        let is_redundant =
            reason == MoveReason::Evacuation && self.mover.policy().redundant.contains(&replica.id);
        let is_valid = map.lane_in(shard.id, pool) == Some(shard.lane) && replica.devices.contains(&to.0);
        (is_valid && self.mover.policy().destinations.contains(&to.0)).then_some(ShardMove {
            shard: shard.id,
            replica: ReplicaId(replica.id),
            from: (map.core_of(shard.lane)?, shard.lane),
            to: (map.core_of(to)?, to),
            bad_sectors: if is_redundant { BadSectors::MarkLost } else { BadSectors::Fail },
        })
    }

    /// Performs steps 2 to 5. Afterwards, [`Self::delete_remnants`] deletes whichever copy is not live.
    pub(super) async fn move_shard(&self, planned: &PlannedMove) -> Result<(), MoveError> {
        let mut map = self.placement.lock().await;
        let plan = self.validate(&map, planned).ok_or(TransferError::Canceled)?;
        let begun =
            self.platform.run_on(plan.from.0, move |core| async move { core.begin_move(plan).await }).await?;
        if begun.is_ok() {
            map.record_stage(plan.shard, planned.to, ShardStage::Incoming);
        }
        drop(map);
        let result = match begun {
            Ok(()) => self.copy_and_commit(planned, plan).await,
            Err(error) => Err(error.into()),
        };
        let end = self.platform.run_on(plan.from.0, move |core| async move {
            core.lanes_of(plan.from.1.0).iter().for_each(|lane| lane.end_export());
        });
        end.await?;
        result
    }

    async fn copy_and_commit(&self, planned: &PlannedMove, plan: ShardMove) -> Result<(), MoveError> {
        let (from, to) = (planned.shard.lane, planned.to);
        let mut is_first_pass = true;
        loop {
            let copy =
                self.platform.run_on(plan.from.0, move |core| async move { core.copy_batch(plan).await });
            let (bytes, progress) = copy.await??;
            self.mover.record_copied(from.0, bytes);
            if !self.mover.policy().allows(planned) {
                return Err(TransferError::Canceled.into());
            }
            // Later passes must outrun the hosts' writes.
            if bytes > 0 && is_first_pass && !self.mover.is_urgent.get() {
                self.platform
                    .run_on(plan.from.0, move |core| async move { core.pace_move(plan, bytes).await })
                    .await?;
            }
            is_first_pass = progress.passes == 0;
            if progress.pending <= CUTOVER_PENDING || progress.passes >= PASSES_MAX {
                break;
            }
        }
        // Empty the write caches first, which shortens the pause.
        for lane in [plan.from, plan.to] {
            let flush = self.platform.run_on(lane.0, move |core| async move {
                core.on_lane(lane, |_, lane| async move { Ok(lane.flush().await?) }).await
            });
            flush.await??;
        }
        for attempt in 0..CUTOVER_ATTEMPTS {
            let limit = (PAUSE_LIMITS.0 * (1 << attempt)).min(PAUSE_LIMITS.1);
            let mut map = self.placement.lock().await;
            // The other replicas may have failed since unreadable blocks were given up.
            let is_same = |now: &ShardMove| {
                now.replica == plan.replica
                    && (plan.bad_sectors == BadSectors::Fail || now.bad_sectors == plan.bad_sectors)
            };
            self.validate(&map, planned).filter(is_same).ok_or(TransferError::Canceled)?;
            let cutover = self
                .platform
                .run_on(plan.from.0, move |core| async move { core.cut_over(plan, limit).await });
            let cutover = cutover.await??;
            if matches!(cutover, Cutover::Committed | Cutover::DestinationFailed) {
                map.record_stage(plan.shard, from, ShardStage::Retired);
                map.record_stage(plan.shard, to, ShardStage::Live);
            }
            let failed = match cutover {
                Cutover::Committed => return Ok(()),
                Cutover::SourceFailed => from.0,
                Cutover::DestinationFailed => to.0,
                Cutover::TimedOut => {
                    drop(map);
                    self.platform.sleep(PAUSE_GAP).await;
                    continue;
                }
            };
            // The stage on this device is unknown until it is attached again, so the other copy must be kept.
            map.devices.remove(&failed);
            return Err(MoveError::DeviceFailed(failed));
        }
        Err(MoveError::TooBusy)
    }

    /// Completes the moves that were interrupted between steps 4 and 5. Runs whenever devices have been attached.
    pub(crate) async fn recover_moves(&self, map: &mut PlacementMap) -> Result<(), CoreStopped> {
        let remnants = map.remnants();
        for &(shard, pool, to, _) in remnants.iter().filter(|remnant| remnant.3 == ShardStage::Incoming) {
            let source = remnants
                .iter()
                .find(|other| (other.0, other.1, other.3) == (shard, pool, ShardStage::Retired));
            if map.lane_in(shard, pool).is_some()
                || source.is_none() && !self.platform.bug(Bug::ServeIncomingShard)
            {
                continue;
            }
            // Retire the source again, because recovery may have seen the flag only in its newest root.
            let steps = source
                .map(|source| (source.2, ShardStage::Retired))
                .into_iter()
                .chain([(to, ShardStage::Live)]);
            for (lane, stage) in steps {
                let Some(id) = map.core_of(lane) else { break };
                let set = self
                    .platform
                    .run_on(id, move |core| async move { core.set_stage((id, lane), shard, stage).await });
                if set.await?.is_err() {
                    map.devices.remove(&lane.0);
                    break;
                }
                map.record_stage(shard, lane, stage);
            }
        }
        Ok(())
    }

    /// Deletes the remnants of shards that have a live copy, and those whose other copy was on a lost device.
    pub(super) async fn delete_remnants(&self) -> Result<(), MoveError> {
        let map = self.placement.lock().await;
        let (state, remnants) = (self.state()?, map.remnants());
        let is_obsolete = |&&(shard, pool, ..): &&(ShardId, Uuid, LaneId, ShardStage)| {
            let is_alone = remnants.iter().filter(|other| (other.0, other.1) == (shard, pool)).count() == 1;
            let is_complete = complete_replica(&map, &state, shard, pool).is_some()
                || self.platform.bug(Bug::DeleteUndecidedShard);
            map.lane_in(shard, pool).is_some() || is_alone && is_complete
        };
        let obsolete = remnants.iter().filter(is_obsolete);
        let obsolete: Vec<_> =
            obsolete.filter_map(|&(shard, _, lane, _)| Some((shard, (map.core_of(lane)?, lane)))).collect();
        drop(map);
        for (shard, lane) in obsolete {
            let delete = self.platform.run_on(lane.0, move |core| async move {
                core.on_lane(lane, move |_, lane| async move { Ok(lane.delete_remnant(shard).await?) }).await
            });
            // A lane that fails reports its remnants again when it is reopened.
            if delete.await?.is_ok() {
                self.placement.lock().await.forget_remnant(shard, lane.1);
            }
        }
        Ok(())
    }
}
