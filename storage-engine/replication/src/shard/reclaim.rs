//! Frees the space of deleted snapshots on a replica, one paced step at a time (SNAPSHOTS H8, PROTOCOL Q3).

use std::cell::Cell;
use std::rc::Rc;

use ashlar_io::sync::Event;
use ashlar_io::{Bug, World};
use ashlar_store::EXTENT_BLOCKS;
use ashlar_store::lane::{Reclaimed, Retention};
use ashlar_store::qos::Urgency;

use super::error::ShardError;
use super::state::ShardState;
use crate::member::Member;
use crate::peer::{Peer, PeerError, ReclaimFrom, ReclaimStep};

/// Passes the result of a step from the task that runs it to the caller.
struct StepResponse {
    result: Cell<Option<Result<ReclaimStep, PeerError>>>,
    arrived: Event,
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Frees what no view sees on `member`. A failure of the replica defers the work.
    ///
    /// # Errors
    /// Fails if the shard is demoted.
    pub(crate) async fn reclaim(self: &Rc<Self>, member: &Rc<Member<P>>) -> Result<Reclaimed, ShardError> {
        if self.is_plain() || self.views().is_empty() {
            return Ok(Reclaimed::default());
        }
        // Deletions during the run wait for the next one, because their requests have not been drained.
        let retention = self.group.history.retention(self.id.segment.index);
        if !self.world.bug(Bug::ReclaimBeforeDrain) {
            self.drain_requests().await?;
        }
        let mut from = ReclaimFrom::Start;
        let mut copied = 0;
        let cause = loop {
            // One block stands for the step's records.
            self.pace(member, copied + 1, Urgency::Maintenance).await;
            match self.reclaim_step(member, retention.clone(), from).await {
                Ok(ReclaimStep::Paused { blocks }) => {
                    from = ReclaimFrom::LastStep;
                    copied = blocks.min(EXTENT_BLOCKS);
                }
                Ok(ReclaimStep::Finished { reclaimed }) => return Ok(reclaimed),
                Err(cause) => break cause,
            }
        };
        tracing::debug!(shard = %self.id, replica = %member.replica, %cause, "failed to reclaim space");
        if matches!(cause, PeerError::Stopped { .. } | PeerError::Fenced { .. }) {
            self.member_failed(member, cause);
        }
        self.check_primary()?;
        Ok(Reclaimed { is_deferred: true, ..Reclaimed::default() })
    }

    /// Runs a step in its own task. Like an update, it finishes and counts as in flight even if the caller gives up.
    async fn reclaim_step(
        self: &Rc<Self>,
        member: &Rc<Member<P>>,
        retention: Retention,
        from: ReclaimFrom,
    ) -> Result<ReclaimStep, PeerError> {
        let lock = self.watch_lock();
        let step = async {
            let response = Rc::new(StepResponse { result: Cell::new(None), arrived: Event::new() });
            let recipient = member.track_update();
            let sender = Rc::clone(&response);
            self.world.spawn(async move {
                sender.result.set(Some(recipient.member().peer.reclaim(retention, from).await));
                sender.arrived.set();
            });
            response.arrived.wait().await;
            response.result.take().expect("the result is stored before it is announced")
        };
        self.call(member, &lock, step).await
    }
}
