//! Single-replica mode: with only one replica in sync, a journal record must be durable before its data is written
//! (PROTOCOL S2).
//!
//! On entry, new writes switch to record-first order immediately, and the marker is written once earlier writes
//! complete. On exit, the marker is cleared first. The marker is therefore never set while data can reach the device
//! without its record.

use std::cell::Cell;
use std::rc::Rc;

use ashlar_io::World;
use ashlar_store::lane::Order;

use crate::peer::Peer;
use crate::shard::{Job, Recipients, ShardState};

/// State of the single-replica marker.
#[derive(Debug, Default)]
pub(super) struct ModeState {
    /// The marker value that was last written to all in-sync replicas, or `None` if unknown or mixed.
    marker: Cell<Option<bool>>,
    changing: Cell<bool>,
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    fn is_single(&self) -> bool {
        self.failures.set().members.len() == 1
    }

    /// Records the marker value that all replicas reported.
    pub(crate) fn init_marker(&self, single: bool) {
        self.mode.marker.set(Some(single));
        if !single && !self.is_single() {
            self.order.set(Order::Parallel);
        }
    }

    /// Enters or leaves single-replica mode to match the size of the in-sync set.
    pub(crate) fn update_mode(self: &Rc<Self>) {
        if self.is_single() {
            self.order.set(Order::RecordFirst);
        }
        if self.mode.changing.replace(true) {
            return;
        }
        let shard = Rc::clone(self);
        self.world.spawn(async move {
            shard.change_mode().await;
            shard.mode.changing.set(false);
        });
    }

    async fn change_mode(self: &Rc<Self>) {
        loop {
            let single = self.is_single();
            if self.mode.marker.get() == Some(single) {
                if !single {
                    self.order.set(Order::Parallel);
                }
                return;
            }
            if single {
                self.wait_complete().await;
            }
            // Replicas may disagree until the fanout completes.
            self.mode.marker.set(None);
            // A resync destination must not get the marker, because its copies are written in parallel order.
            let recipients = if single {
                Recipients::Some(self.in_sync().iter().map(|member| member.slot).collect())
            } else {
                Recipients::All
            };
            if self.broadcast(Job::Single(single), recipients).await.is_err() {
                // The last replica failed. Keep record-first order and retry on the next in-sync set change.
                return;
            }
            self.mode.marker.set(Some(single));
        }
    }
}
