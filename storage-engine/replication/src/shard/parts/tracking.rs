//! What a shard has told its replicas about change tracking (PROTOCOL R34).

use std::cell::Cell;

use ashlar_io::sync::Notify;
use ashlar_store::Version;

use crate::peer::Tracking;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    /// The replicas have been told what the in-sync set needs.
    #[default]
    Current,
    /// They must start tracking before the commit watermark advances.
    Due,
    /// They are being told.
    Changing,
}

#[derive(Debug, Default)]
pub(crate) struct TrackingState {
    requested: Cell<Tracking>,
    stage: Cell<Stage>,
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
    pub(crate) fn holds_watermark(&self) -> bool {
        self.stage.get() != Stage::Current
    }

    pub(crate) fn is_due(&self) -> bool {
        self.stage.get() == Stage::Due
    }

    pub(crate) fn is_changing(&self) -> bool {
        self.stage.get() == Stage::Changing
    }

    /// Notes that the replicas have yet to start tracking.
    pub(crate) fn defer_start(&self) {
        debug_assert!(!self.is_changing(), "a running change adapts to the in-sync set by itself");
        self.stage.set(Stage::Due);
    }

    /// Notes that the replicas need not be told anything.
    pub(crate) fn cancel_start(&self) {
        debug_assert!(!self.is_changing(), "a running change adapts to the in-sync set by itself");
        self.stage.set(Stage::Current);
    }

    pub(crate) fn begin_change(&self) {
        self.stage.set(Stage::Changing);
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
        self.stage.set(Stage::Current);
        self.changed.notify_all();
        self.held_back.take()
    }

    /// Waits until no change is in progress.
    pub(crate) async fn wait_for_change(&self) {
        while self.is_changing() {
            self.changed.notified().await;
        }
    }
}
