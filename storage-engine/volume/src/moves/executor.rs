//! Executes one shard move (PROTOCOL V1–V4).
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
//!
//! The shards of a family go through each step together. Ancestors are retired first and activated last, so no clone
//! is served until all have switched, and the state of the root decides the outcome (SNAPSHOTS F4, F5).

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_store::lane::{BadSectors, ShardStage, TransferError};

use super::deferred::defer_step;
use super::family::Families;
use super::policy::{CurrentPolicy, PlannedMove};
use super::tracker::MoveTracker;
use crate::backup::Backups;
use crate::data_core::{CopiedBatch, Cutover, ShardMove};
use crate::error::MoveError;
use crate::lanes::stop_lanes;
use crate::placement::{Placement, PlacementMap};
use crate::platform::Platform;
use crate::state::{MetadataStore, MoveStep};

/// A pass over a shard ends early once at most this many reads are pending.
const CUTOVER_PENDING: usize = 4;

/// Number of passes over the shards before they are paused. Each copies what changed during the previous one.
const PASSES: u32 = 4;

/// Initial and maximum limit of a pause, which doubles with each attempt. Well below the replica timeout.
const PAUSE_LIMIT_MIN: Duration = Duration::from_millis(50);
const PAUSE_LIMIT_MAX: Duration = Duration::from_millis(1_600);

/// Number of pauses after which a move is given up.
const CUTOVER_ATTEMPTS: u32 = 16;

/// Time between two pauses, in which the waiting requests start.
const PAUSE_GAP: Duration = Duration::from_millis(10);

/// Copies a family to its destination and switches to the copy.
pub(super) struct MoveExecutor<P: Platform> {
    platform: P,
    metadata: MetadataStore,
    placement: Rc<Placement>,
    backups: Rc<Backups<P>>,
    families: Rc<Families<P>>,
    policy: Rc<CurrentPolicy>,
    tracker: Rc<MoveTracker>,
}

impl<P: Platform> MoveExecutor<P> {
    pub(super) fn new(
        platform: P,
        metadata: MetadataStore,
        placement: Rc<Placement>,
        backups: Rc<Backups<P>>,
        families: Rc<Families<P>>,
        policy: Rc<CurrentPolicy>,
        tracker: Rc<MoveTracker>,
    ) -> Self {
        Self { platform, metadata, placement, backups, families, policy, tracker }
    }

    /// Performs steps 2 to 5. Afterwards, [`super::remnants::delete_remnants`] deletes whichever copies are not live.
    pub(super) async fn move_shard(&self, planned: &PlannedMove) -> Result<(), MoveError> {
        let members = self.families.validate(&*self.placement.lock().await, planned);
        let root = members.and_then(|members| members.first().copied()).ok_or(TransferError::Canceled)?;
        let result = self.copy_and_commit(planned, root).await;
        let end = self.platform.run_on(root.from.core, move |core| async move {
            for lane in &core.lanes_of(root.from.lane.device) {
                lane.end_export();
            }
        });
        end.await?;
        result
    }

    /// Returns the current members of a move, ancestors first, and begins to move those that are not among the
    /// `started` ones. Clones may be created and deleted at any time, which must not keep a family from moving.
    async fn update_members(
        &self,
        map: &mut PlacementMap,
        planned: &PlannedMove,
        root: ShardMove,
        started: Vec<ShardMove>,
    ) -> Result<Vec<ShardMove>, MoveError> {
        let mut members = self.families.validate(map, planned).ok_or(TransferError::Canceled)?;
        let mut started = BTreeMap::from_iter(started.into_iter().map(|plan| (plan.replica, plan)));
        for member in &mut members {
            // A lane was reopened on another core.
            if member.from != root.from || member.to != root.to {
                return Err(TransferError::Canceled.into());
            }
            match started.remove(&member.replica).map(|plan| plan.bad_sectors) {
                // The other replicas have failed since unreadable blocks were given up.
                Some(BadSectors::MarkLost) if member.bad_sectors == BadSectors::Fail => {
                    return Err(TransferError::Canceled.into());
                }
                Some(bad_sectors) => member.bad_sectors = bad_sectors,
                None => {
                    let plan = *member;
                    let accepted = self.policy.get().accepted_in(plan.shard.segment);
                    let begin = self.platform.run_on(plan.from.core, move |core| async move {
                        core.begin_move(plan, accepted).await
                    });
                    begin.await??;
                    map.record_stage(plan.shard, planned.to, ShardStage::Incoming);
                }
            }
        }
        // A flattened clone leaves a partial copy. After a commit, a state restored from the devices could activate it.
        let state = self.metadata.state()?;
        let is_flattened = |plan: &ShardMove| {
            state.segment_replicas(plan.shard.segment).iter().any(|replica| replica.id == plan.replica)
        };
        if started.values().any(is_flattened) { Err(TransferError::Canceled.into()) } else { Ok(members) }
    }

    /// Copies one member until it has completed the given pass, or few reads are pending.
    async fn copy_pass(&self, planned: &PlannedMove, plan: ShardMove, pass: u32) -> Result<(), MoveError> {
        loop {
            let copy =
                self.platform.run_on(plan.from.core, move |core| async move { core.copy_batch(plan).await });
            let CopiedBatch { bytes, progress } = match copy.await? {
                // A clone was deleted. Should it still be a member at the cutover, that fails in the same way.
                Err(TransferError::Canceled) if plan.depth > 0 => return Ok(()),
                copied => copied?,
            };
            self.tracker.record_copied(planned.shard.lane.device, bytes);
            if !self.policy.get().allows(planned) {
                return Err(TransferError::Canceled.into());
            }
            // Later passes must outrun the hosts' writes.
            if bytes > 0 && pass == 0 && !self.policy.is_urgent() {
                self.platform
                    .run_on(plan.from.core, move |core| async move { core.pace_move(plan, bytes).await })
                    .await?;
            }
            if progress.pending <= CUTOVER_PENDING || progress.passes > pass {
                return Ok(());
            }
        }
    }

    /// Performs steps 3 to 5 for a read-only source. Its blocks cannot change, so step 3 needs no pause. The record in
    /// the node state commits the move (PROTOCOL S35).
    async fn cut_over_read_only(
        &self,
        map: &PlacementMap,
        ShardMove { from, .. }: ShardMove,
        family: Vec<ShardMove>,
    ) -> Result<Cutover, MoveError> {
        let members = family.clone();
        self.platform
            .run_on(from.core, move |core| async move { core.complete_unpaused(&members).await })
            .await??;
        let shards = family.iter().map(|plan| plan.shard).collect();
        defer_step(&self.platform, &self.metadata, map, from.lane, shards, MoveStep::Retire).await?;
        // A state that is restored from the devices must not bring the source back once the destination has changed.
        self.backups.wait_for_backup().await;
        let switch = self
            .platform
            .run_on(from.core, move |core| async move { core.switch_over(&family, PAUSE_LIMIT_MAX).await });
        let cutover = switch.await?;
        if cutover != Cutover::TimedOut {
            return Ok(cutover);
        }
        // There is no way back. Attaching the source again completes the move.
        stop_lanes(&self.platform, from.lane.device, "timed out during a shard move".to_owned()).await?;
        Ok(Cutover::SourceFailed)
    }

    async fn copy_and_commit(&self, planned: &PlannedMove, root: ShardMove) -> Result<(), MoveError> {
        let from = planned.shard.lane;
        let to = planned.to;
        assert_ne!(from, to, "a move has two different lanes");
        let mut members = Vec::new();
        for pass in 0..PASSES {
            members = self.update_members(&mut *self.placement.lock().await, planned, root, members).await?;
            for member in &members {
                self.copy_pass(planned, *member, pass).await?;
            }
        }
        // Empty the write caches first, which shortens the pause.
        for lane in [root.from, root.to] {
            let flush = self.platform.run_on(lane.core, move |core| async move {
                core.on_lane(lane, |_, lane| async move { Ok(lane.flush().await?) }).await
            });
            flush.await??;
        }
        for attempt in 0..CUTOVER_ATTEMPTS {
            let limit = (PAUSE_LIMIT_MIN * (1 << attempt)).min(PAUSE_LIMIT_MAX);
            let mut map = self.placement.lock().await;
            members = self.update_members(&mut map, planned, root, members).await?;
            let family = members.clone();
            let cutover = if map.is_read_only(from.device) {
                self.cut_over_read_only(&map, root, family).await?
            } else {
                let cut_over = self
                    .platform
                    .run_on(root.from.core, move |core| async move { core.cut_over(&family, limit).await });
                cut_over.await??
            };
            if matches!(cutover, Cutover::Committed | Cutover::DestinationFailed) {
                for member in &members {
                    map.record_move(member.shard, from, to);
                }
            }
            let failed = match cutover {
                Cutover::Committed => return Ok(()),
                Cutover::SourceFailed => from.device,
                Cutover::DestinationFailed => to.device,
                Cutover::TimedOut => {
                    drop(map);
                    self.platform.sleep(PAUSE_GAP).await;
                    continue;
                }
            };
            // The stage on this device is unknown until it is attached again, so the other copy must be kept.
            map.detach(failed);
            return Err(MoveError::DeviceFailed(failed));
        }
        Err(MoveError::TooBusy)
    }
}
