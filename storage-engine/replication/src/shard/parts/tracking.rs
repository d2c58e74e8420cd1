//! What a shard has told its replicas about change tracking (PROTOCOL R34).

use std::cell::Cell;

use ashlar_io::sync::Notify;
use ashlar_store::Version;

use crate::peer::Tracking;

#[derive(Debug, Default)]
pub(crate) struct TrackingState {
    requested: Cell<Tracking>,
    is_changing: Cell<bool>,
    /// The version that the commit watermark would have reached during the change.
    held_back: Cell<Version>,
    changed: Notify,
}

impl TrackingState {
    /// Returns what the replicas were last told, or are being told.
    pub(crate) fn requested(&self) -> Tracking {
        self.requested.get()
    }

    /// Returns whether the commit watermark must be held back.
    #[inline]
    pub(crate) fn is_changing(&self) -> bool {
        self.is_changing.get()
    }

    pub(crate) fn begin_change(&self) {
        self.is_changing.set(true);
    }

    pub(crate) fn request(&self, tracking: Tracking) {
        debug_assert!(self.is_changing(), "the watermark is held back until the replicas are told");
        self.requested.set(tracking);
    }

    pub(crate) fn hold_back(&self, committed: Version) {
        self.held_back.update(|held_back| held_back.max(committed));
    }

    /// Returns the commit watermark that was held back.
    pub(crate) fn end_change(&self) -> Version {
        self.is_changing.set(false);
        self.changed.notify_all();
        self.held_back.take()
    }

    /// Waits until the replicas have been told, and the commit watermark may advance.
    pub(crate) async fn wait_for_change(&self) {
        while self.is_changing() {
            self.changed.notified().await;
        }
    }
}
