//! The steps of a shard move that run on data cores (PROTOCOL V1–V4). The source lane's core drives them, so a pause
//! never depends on the control thread.

use std::cell::Cell;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Bug, CoreId, ReplicaId, World};
use ashlar_replication::LocalPeer;
use ashlar_store::ShardId;
use ashlar_store::lane::{BadSectors, ExportProgress, Lane, LaneError, ShardStage, TransferError};
use ashlar_store::qos::Urgency;
use futures_util::future::{Either, join_all, select};

use super::state::{CoreCalls, DataCore};
use crate::ids::{LaneAddress, LaneId};
use crate::task::until;

/// Seconds after which a lane that has not completed a step is stopped. They are slept one by one, so that a stall of
/// the process counts only once.
const STEP_TIMEOUT_S: u32 = 60;

/// The move of one shard. The members of a family have the same lanes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ShardMove {
    pub(crate) shard: ShardId,
    /// Number of ancestors.
    pub(crate) depth: usize,
    pub(crate) replica: ReplicaId,
    pub(crate) from: LaneAddress,
    pub(crate) to: LaneAddress,
    pub(crate) bad_sectors: BadSectors,
}

#[derive(Debug)]
pub(crate) struct CopiedBatch {
    pub(crate) bytes: u64,
    /// What remains after the batch.
    pub(crate) progress: ExportProgress,
}

/// Result of an attempt to switch a family to its destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cutover {
    /// The pause was too short. The source is still live, and the move can continue.
    TimedOut,
    Committed,
    /// The source has stopped, and may or may not be retired.
    SourceFailed,
    /// The source is retired. The destination has stopped, and may or may not be live.
    DestinationFailed,
}

fn detached(LaneId { device, .. }: LaneId) -> TransferError {
    LaneError::Stopped(format!("device {device} was detached")).into()
}

impl<C: CoreCalls> DataCore<C> {
    /// Runs a step on a lane of any core. The step is canceled only if the lane stops.
    pub(crate) async fn on_lane<T, F, Fut>(
        &self,
        LaneAddress { core, lane: id }: LaneAddress,
        step: F,
    ) -> Result<T, TransferError>
    where
        T: Send + 'static,
        F: FnOnce(Rc<Self>, Lane<C::World>) -> Fut + Send + 'static,
        Fut: Future<Output = Result<T, TransferError>> + 'static,
    {
        let call = self.call(core, move |core| async move {
            let lane = core.lanes.borrow().get(&id).cloned().ok_or_else(|| detached(id))?;
            let mut step = select(Box::pin(step(Rc::clone(&core), lane.clone())), Box::pin(lane.failure()));
            for _ in 0..STEP_TIMEOUT_S {
                match until(core.world().sleep(Duration::from_secs(1)), &mut step).await {
                    Some(Either::Left((result, _))) => return result,
                    Some(Either::Right((error, _))) => return Err(error.into()),
                    None => {}
                }
            }
            lane.stop("timed out during a shard move");
            Err(detached(id))
        });
        call.await.unwrap_or_else(|| Err(detached(id)))
    }

    /// Durably changes a shard's stage. After a failure the stage is unknown, so the lane is stopped.
    pub(crate) async fn set_stage(
        &self,
        lane: LaneAddress,
        shard: ShardId,
        stage: ShardStage,
    ) -> Result<(), TransferError> {
        self.on_lane(lane, move |_, lane| async move {
            Ok(lane.set_stage(shard, stage).await.inspect_err(|error| lane.stop(&error.to_string()))?)
        })
        .await
    }

    /// Begins the export and the import. See [`Lane::accept_unreadable`] for `accepted`.
    pub(crate) async fn begin_move(
        &self,
        ShardMove { shard, depth, from, to, .. }: ShardMove,
        accepted: Vec<Range<u64>>,
    ) -> Result<(), TransferError> {
        let export = self.on_lane(from, move |_, lane| async move {
            if depth > 0 {
                // An empty shard keeps its placement even if its creation was lost when the lane was reopened.
                lane.shard(shard).await?;
            }
            lane.begin_export(shard)?;
            // A lane that takes writes stores the acceptance itself, after which the blocks are readable.
            if lane.is_read_only() { lane.accept_unreadable(shard, accepted) } else { Ok(()) }
        });
        export.await?;
        self.on_lane(to, move |_, lane| async move { lane.begin_import(shard).await }).await
    }

    pub(crate) async fn copy_batch(&self, plan: ShardMove) -> Result<CopiedBatch, TransferError> {
        let ShardMove { shard, from, to, bad_sectors, .. } = plan;
        let export = self.on_lane(from, move |core, lane| async move {
            core.measure_background(&lane, lane.export(shard, bad_sectors)).await
        });
        let batch = export.await?;
        let bytes = batch.bytes();
        let import = self.on_lane(to, move |core, lane| async move {
            core.measure_background(&lane, lane.import(shard, &batch)).await
        });
        import.await?;
        Ok(CopiedBatch { bytes, progress: self.source_lane(plan)?.export_progress(shard)? })
    }

    /// Reports the latency of `io` to the device's throttle.
    async fn measure_background<T>(&self, lane: &Lane<C::World>, io: impl Future<Output = T>) -> T {
        let started = self.world().now();
        let result = io.await;
        lane.throttle().record_background(self.world().now().since(started));
        result
    }

    /// Charges a batch to the background throttles of both devices, and waits until they allow the next.
    pub(crate) async fn pace_move(&self, plan: ShardMove, bytes: u64) {
        let pace = |LaneAddress { core, lane: id }: LaneAddress| {
            self.call(core, move |core| async move {
                let Some(lane) = core.lanes.borrow().get(&id).cloned() else { return };
                lane.throttle().acquire(core.world(), bytes as u32, Urgency::Maintenance).await;
            })
        };
        join_all([plan.from, plan.to].map(pace)).await;
    }

    fn source_lane(&self, plan: ShardMove) -> Result<Lane<C::World>, TransferError> {
        self.lanes.borrow().get(&plan.from.lane).cloned().ok_or_else(|| detached(plan.from.lane))
    }

    /// Pauses a family, given ancestors first, completes the copies and commits the move. If the commit cannot start
    /// within `limit`, the shards resume on the source, as they do after an error. Needs the placement lock.
    pub(crate) async fn cut_over(
        &self,
        family: &[ShardMove],
        limit: Duration,
    ) -> Result<Cutover, TransferError> {
        // Recovery decides the outcome by the root, which must therefore be retired first (SNAPSHOTS F5).
        let root = family.first().expect("a family has a root");
        assert!(root.depth == 0 && family.is_sorted_by_key(|plan| plan.depth), "ancestors come first");
        assert!(
            family.iter().all(|plan| plan.from == root.from && plan.to == root.to),
            "a family moves between the same lanes"
        );
        debug_assert_eq!(root.from.core, self.id, "the core of the source drives the cutover");
        let mut expired = pin!(self.world().sleep(limit));
        let is_paused = Cell::new(true);
        if until(&mut expired, self.pause(family)).await.is_none() {
            self.resume().await;
            return Ok(Cutover::TimedOut);
        }
        let mut catch_up = pin!(self.complete_copies(family, &is_paused));
        let result = match until(&mut expired, &mut catch_up).await {
            Some(Ok(())) => Ok(self.commit_move(family).await),
            Some(Err(error)) => Err(error),
            None => {
                is_paused.set(false);
                self.resume().await;
                // The batch in flight is no longer pending, so it must not be dropped.
                return catch_up.await.map(|()| Cutover::TimedOut);
            }
        };
        self.resume().await;
        result
    }

    /// Completes the copies of a family whose source is read-only.
    pub(crate) async fn complete_unpaused(&self, family: &[ShardMove]) -> Result<(), TransferError> {
        self.complete_copies(family, &Cell::new(true)).await
    }

    /// Like [`Self::cut_over`], after [`Self::complete_unpaused`].
    pub(crate) async fn switch_over(&self, family: &[ShardMove], limit: Duration) -> Cutover {
        let outcome = match until(self.world().sleep(limit), self.pause(family)).await {
            Some(()) => self.commit_move(family).await,
            None => Cutover::TimedOut,
        };
        self.resume().await;
        outcome
    }

    /// Copies the pending blocks and the metadata of a paused family. Returns early if the pause ends.
    async fn complete_copies(
        &self,
        family: &[ShardMove],
        is_paused: &Cell<bool>,
    ) -> Result<(), TransferError> {
        let mut imports = Vec::new();
        for &plan @ ShardMove { shard, to, .. } in family {
            while is_paused.get() && self.source_lane(plan)?.export_progress(shard)?.pending > 0 {
                self.copy_batch(plan).await?;
            }
            if !is_paused.get() {
                return Ok(());
            }
            let metadata = self.source_lane(plan)?.export_metadata(shard)?;
            imports.push(
                self.on_lane(to, move |_, lane| async move { lane.finish_import(shard, metadata).await }),
            );
        }
        join_all(imports).await.into_iter().collect()
    }

    /// After a failure, the routes lead to the lane that has stopped, so neither copy is served.
    async fn commit_move(&self, family: &[ShardMove]) -> Cutover {
        let levels = || family.chunk_by(|a, b| a.depth == b.depth);
        for level in levels() {
            if self.world().bug(Bug::MoveKeepsSourceLive) {
                break;
            }
            let retired = level.iter().map(|plan| self.set_stage(plan.from, plan.shard, ShardStage::Retired));
            if join_all(retired).await.iter().any(Result::is_err) {
                return Cutover::SourceFailed;
            }
        }
        let mut outcome = Cutover::Committed;
        for level in levels().rev() {
            let activated = level.iter().map(|plan| self.set_stage(plan.to, plan.shard, ShardStage::Live));
            if join_all(activated).await.iter().any(Result::is_err) {
                outcome = Cutover::DestinationFailed;
                break;
            }
        }
        join_all(family.iter().map(|plan| self.redirect(*plan))).await;
        outcome
    }

    async fn redirect(&self, ShardMove { shard, replica, from, to, .. }: ShardMove) {
        let was_served = self.server().is_ok_and(|server| server.unregister(replica, shard));
        if !was_served {
            return;
        }
        let registered = self.call(to.core, move |core| async move {
            let lane = core.lanes.borrow().get(&to.lane).cloned()?;
            let server = core.server().ok()?;
            let peer = LocalPeer::moved(core.world().clone(), lane, shard)?;
            server.register(replica, shard, Rc::new(peer));
            server.redirect(replica, shard).await.ok()
        });
        if registered.await.flatten().is_none() {
            // Only at shutdown. Some routes may still lead to the retired copy.
            for lane in &self.lanes_of(from.lane.device) {
                lane.stop("a shard move was interrupted");
            }
        }
    }

    async fn pause(&self, family: &[ShardMove]) {
        let shards = Vec::from_iter(family.iter().map(|plan| (plan.replica, plan.shard)));
        let pause = move |core: Rc<Self>| async move {
            if let Ok(server) = core.server() {
                server.pause(&shards).await;
            }
        };
        join_all(CoreId::all(self.platform.core_count()).map(|core| self.call(core, pause.clone()))).await;
    }

    async fn resume(&self) {
        let resume = |core: Rc<Self>| async move {
            if let Ok(server) = core.server() {
                server.resume();
            }
        };
        join_all(CoreId::all(self.platform.core_count()).map(|core| self.call(core, resume))).await;
    }
}
