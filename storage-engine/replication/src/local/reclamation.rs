//! Runs [`Lane::reclaim`] one step per request, so that the primary paces it and a fence never waits for a whole run.
//!
//! Between requests the run is suspended where it holds no lock and may be dropped. Nothing polls it there.

use std::cell::Cell;
use std::fmt;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use ashlar_io::World;
use ashlar_store::ShardId;
use ashlar_store::lane::{Lane, LaneError, Reclaimed, Retention};
use futures_util::future::{FutureExt as _, LocalBoxFuture};

use crate::peer::ReclaimStep;

/// A run of reclamation on one shard.
pub(super) struct Reclamation {
    retention: Retention,
    /// The number of blocks that the last step copied, from its end until it is reported.
    copied: Rc<Cell<Option<u64>>>,
    run: LocalBoxFuture<'static, Result<Reclaimed, LaneError>>,
}

impl fmt::Debug for Reclamation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reclamation").field("retention", &self.retention).finish_non_exhaustive()
    }
}

impl Reclamation {
    pub(super) fn new<W: World>(lane: &Lane<W>, shard: ShardId, retention: Retention) -> Self {
        let copied = Rc::new(Cell::new(None));
        let lane = lane.clone();
        let views = retention.clone();
        let unreported = Rc::clone(&copied);
        let pause = async move |blocks| {
            unreported.set(Some(blocks));
            // Needs no waker, because the next step polls the run.
            poll_fn(|_| if unreported.get().is_some() { Poll::Pending } else { Poll::Ready(()) }).await;
        };
        let run = async move { lane.reclaim(shard, &views, pause).await };
        Self { retention, copied, run: run.boxed_local() }
    }

    pub(super) fn is_for(&self, retention: &Retention) -> bool {
        self.retention == *retention
    }

    /// Runs until the next pause. Must not be called again unless it returns [`ReclaimStep::Paused`].
    pub(super) async fn step(&mut self) -> Result<ReclaimStep, LaneError> {
        poll_fn(|context| match (self.run.poll_unpin(context), self.copied.take()) {
            (Poll::Ready(result), _) => {
                Poll::Ready(result.map(|reclaimed| ReclaimStep::Finished { reclaimed }))
            }
            // A step copies at most 128 KiB.
            (Poll::Pending, Some(blocks)) => Poll::Ready(Ok(ReclaimStep::Paused { blocks: blocks as u32 })),
            (Poll::Pending, None) => Poll::Pending,
        })
        .await
    }
}
