//! What the primary of a volume knows about its snapshots during one epoch.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use ashlar_control::ids::Layer;
use ashlar_control::state::Volume;
use ashlar_io::sync::Notify;
use ashlar_replication::{Ancestry, History};
use ashlar_volume::task::CancelSignal;
use tokio::sync::Semaphore;

/// The history of a volume in one of this node's primary epochs.
#[derive(Debug)]
pub(crate) struct OpenHistory {
    pub(crate) epoch: u32,
    /// The newest record of the epoch.
    pub(crate) committed: RefCell<Rc<Volume>>,
    /// The newest record whose history is in effect on the data cores.
    pub(crate) applied: RefCell<Option<Rc<Volume>>>,
    /// The last snapshot for which all cores have switched to the next layer.
    pub(crate) switched: Cell<Option<Layer>>,
    /// Whether any core listed lost blocks at the last check.
    pub(crate) has_lost_blocks: Cell<bool>,
    /// Notified when any of the above changes.
    pub(crate) changed: Notify,
    /// Limits concurrent calls of `Agent::view_usage`.
    pub(crate) measurements: Semaphore,
    /// Orders the flushes of `Agent::transfer` after its earlier writes.
    pub(crate) writes: Semaphore,
    pub(crate) closed: CancelSignal,
}

impl OpenHistory {
    /// Takes note of a committed record. One from a later epoch is for the next primary to act on.
    pub(crate) fn update(&self, volume: &Rc<Volume>) {
        if volume.primary_epoch == self.epoch {
            self.committed.replace(Rc::clone(volume));
            self.changed.notify_all();
        }
    }

    pub(crate) fn set_has_lost_blocks(&self, has_lost_blocks: bool) {
        if self.has_lost_blocks.replace(has_lost_blocks) != has_lost_blocks {
            self.changed.notify_all();
        }
    }

    pub(crate) fn has_lost_blocks(&self) -> bool {
        self.has_lost_blocks.get()
    }

    /// Cancels all activities.
    pub(crate) fn close(&self) {
        self.closed.cancel();
    }

    pub(crate) fn committed(&self) -> Rc<Volume> {
        Rc::clone(&self.committed.borrow())
    }

    pub(crate) fn applied(&self) -> Option<Rc<Volume>> {
        self.applied.borrow().clone()
    }

    /// Waits until `probe` finds something in this history.
    pub(crate) async fn wait_for<T>(&self, probe: impl Fn(&Self) -> Option<T>) -> T {
        loop {
            if let Some(found) = probe(self) {
                return found;
            }
            self.changed.notified().await;
        }
    }

    pub(crate) async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        self.wait_for(|history| condition(history).then_some(())).await;
    }
}

/// The part of a record that must be persisted before it takes effect.
#[derive(Debug, PartialEq)]
pub(crate) struct CommittedHistory {
    pub(crate) views: History,
    pub(crate) ancestry: Ancestry,
    /// A restored control plane would abort the newest snapshot (CONTROL C39).
    pub(crate) is_unsealed: bool,
}
