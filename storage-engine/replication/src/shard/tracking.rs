//! Has the replicas track their changes while the segment has an out-of-sync replica (PROTOCOL R34).
//!
//! A replica starts with the updates above its commit watermark. Those include all that the departed replica has
//! missed, as long as the watermark has not moved since its removal. The shard therefore holds the watermark back until
//! all replicas have started. Writes do not wait for that.

use std::cell::Cell;
use std::rc::Rc;

use ashlar_io::sync::Notify;
use ashlar_io::{Bug, World};
use ashlar_store::{ExtentIndex, Version};

use crate::block_set::BlockSet;
use crate::peer::{Peer, Tracking};
use crate::range_lock::RangeLock;
use crate::shard::{Job, Recipients, ShardState};

/// What the replicas were last told.
#[derive(Debug, Default)]
pub(super) struct TrackingState {
    requested: Cell<Tracking>,
    pub(super) is_changing: Cell<bool>,
    /// The version that the commit watermark would have reached during the change.
    pub(super) held_back: Cell<Version>,
    changed: Notify,
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    fn needed_tracking(&self) -> Tracking {
        if self.failures.set().has_out_of_sync { Tracking::On } else { Tracking::Off }
    }

    /// Starts or stops the tracking to match the in-sync set.
    pub(crate) fn update_tracking(self: &Rc<Self>) {
        if self.needed_tracking() == self.tracking.requested.get() || self.tracking.is_changing.get() {
            return;
        }
        self.tracking.is_changing.set(true);
        let shard = Rc::clone(self);
        self.world.spawn(async move {
            let state = &shard.tracking;
            while state.requested.get() != shard.needed_tracking() {
                debug_assert!(
                    state.is_changing.get(),
                    "the watermark is held back until the replicas are told"
                );
                state.requested.set(shard.needed_tracking());
                // A replica that does not track only makes a later resync read more.
                let _best_effort =
                    shard.broadcast(Job::TrackChanges(state.requested.get()), Recipients::All).await;
            }
            state.is_changing.set(false);
            state.changed.notify_all();
            shard.commit(state.held_back.take());
        });
    }

    /// Waits until the replicas have been told, and the commit watermark may advance.
    pub(crate) async fn wait_for_tracking(&self) {
        while self.tracking.is_changing.get() {
            self.tracking.changed.notified().await;
        }
    }

    /// Returns the blocks of an extent that the in-sync replicas have changed above `version`, if one of them knows.
    /// Includes the lost blocks, which the comparison may heal.
    pub(crate) async fn changed_since(
        self: &Rc<Self>,
        lock: &RangeLock,
        extent: ExtentIndex,
        version: Version,
    ) -> Option<BlockSet> {
        for member in self.in_sync() {
            if self.tracking.requested.get() == Tracking::Off {
                return None;
            }
            if let Ok(Some(mut changes)) = self.call(&member, lock, member.peer.changed_blocks(extent)).await
                && (changes.since <= version || self.world.bug(Bug::TrustLateTracking))
            {
                for run in self.lost_runs().into_iter().filter(|run| run.extent == extent) {
                    changes.blocks.add(run.blocks);
                }
                return Some(changes.blocks);
            }
        }
        None
    }
}
