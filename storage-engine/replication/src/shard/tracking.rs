//! Has the replicas track their changes while the segment has an out-of-sync replica (PROTOCOL R34).
//!
//! A replica starts with the updates above its commit watermark. Those include all that the departed replica has
//! missed, as long as the watermark has not moved since its removal. The shard therefore holds the watermark back until
//! all replicas have started. Writes do not wait for that.
//!
//! The replicas are told only when the watermark is about to move, so an idle shard sends nothing (R39).

use std::rc::Rc;

use ashlar_io::{Bug, World};
use ashlar_store::{ExtentIndex, Version};

use super::fanout::Recipients;
use super::request::Job;
use super::state::ShardState;
use crate::block_set::BlockSet;
use crate::peer::{Peer, Tracking};
use crate::range_lock::RangeLock;

impl<W: World, P: Peer<W>> ShardState<W, P> {
    fn needed_tracking(&self) -> Tracking {
        if self.failures.set().has_out_of_sync { Tracking::On } else { Tracking::Off }
    }

    /// Stops the tracking, or schedules its start, to match the in-sync set.
    pub(crate) fn update_tracking(self: &Rc<Self>) {
        if self.tracking.is_changing() {
            return;
        }
        match (self.tracking.requested(), self.needed_tracking()) {
            (Tracking::Off, Tracking::On) => self.tracking.defer_start(),
            (Tracking::On, Tracking::Off) => self.change_tracking(),
            (Tracking::Off, Tracking::Off) | (Tracking::On, Tracking::On) => self.tracking.cancel_start(),
        }
    }

    /// Starts the tracking if that was deferred.
    #[cold]
    pub(super) fn start_due_tracking(&self) {
        if self.tracking.is_due()
            && let Some(shard) = self.group.shard(self.slot)
        {
            shard.change_tracking();
        }
    }

    /// Waits until the replicas track what the in-sync set needs, so that the commit watermark may advance.
    pub(crate) async fn wait_for_tracking(&self) {
        while self.tracking.holds_watermark() {
            self.start_due_tracking();
            self.tracking.wait_for_change().await;
        }
    }

    fn change_tracking(self: &Rc<Self>) {
        self.tracking.begin_change();
        let shard = Rc::clone(self);
        self.world.spawn(async move {
            let state = &shard.tracking;
            while state.requested() != shard.needed_tracking() {
                state.request(shard.needed_tracking());
                // A replica that does not track only makes a later resync read more.
                let _best_effort =
                    shard.broadcast(Job::TrackChanges(state.requested()), Recipients::All).await;
            }
            shard.commit(state.end_change());
        });
    }

    /// Returns the blocks of an extent that the in-sync replicas have changed above `version`, if one of them knows.
    pub(crate) async fn changed_since(
        self: &Rc<Self>,
        lock: &RangeLock,
        extent: ExtentIndex,
        version: Version,
    ) -> Option<BlockSet> {
        for member in self.members.in_sync() {
            if self.tracking.requested() == Tracking::Off {
                return None;
            }
            if let Ok(Some(changes)) = self.call(&member, lock, member.peer.changed_blocks(extent)).await
                && (changes.since <= version || self.world.bug(Bug::TrustLateTracking))
            {
                return Some(changes.blocks);
            }
        }
        None
    }
}
