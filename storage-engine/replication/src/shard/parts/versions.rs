//! The versions that a shard has assigned, and its watermarks (PROTOCOL S1, R8, R15).

use std::cell::{Cell, RefCell};

use ashlar_io::PrimaryEpoch;
use ashlar_io::sync::Notify;
use ashlar_store::Version;

use crate::sequence::Sequence;

/// The highest numbers on any in-sync replica when the shard opened.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct AtOpen {
    /// No earlier primary has used a higher sequence number.
    pub(crate) sequence: u64,
    pub(crate) committed: Version,
}

/// Keeps *committed* <= *complete* <= *newest*.
#[derive(Debug)]
pub(crate) struct Versions {
    sequence: RefCell<Sequence>,
    /// Notified when the *complete* watermark advances.
    completed: Notify,
    committed: Cell<Version>,
    /// Version of the last equalizing write, or `None` during recovery.
    recovery_end: Cell<Option<Version>>,
    at_open: Cell<AtOpen>,
}

impl Versions {
    /// Starts in recovery, and at sequence number 0.
    pub(crate) fn new(epoch: PrimaryEpoch) -> Self {
        Self {
            sequence: RefCell::new(Sequence::new(epoch, 0)),
            completed: Notify::new(),
            committed: Cell::new(Version::ZERO),
            recovery_end: Cell::new(None),
            at_open: Cell::default(),
        }
    }

    /// Continues after the sequence number `last`, once all replicas have reported.
    pub(crate) fn resume(&self, last: u64, at_open: AtOpen) {
        let unused = self.newest();
        assert_eq!(unused.sequence, 0, "no version is assigned before all replicas have reported");
        self.sequence.replace(Sequence::new(unused.epoch, last));
        self.at_open.set(at_open);
    }

    pub(crate) fn at_open(&self) -> AtOpen {
        self.at_open.get()
    }

    /// Notes that every in-doubt block has been given a new version.
    pub(crate) fn end_recovery(&self) {
        assert_eq!(self.committed(), Version::ZERO, "nothing is committed while blocks are in doubt");
        self.recovery_end.set(Some(self.newest()));
    }

    pub(crate) fn is_recovering(&self) -> bool {
        self.recovery_end.get().is_none()
    }

    /// Returns whether `version` covers all equalizing writes. A lower commit watermark would pass blocks that are
    /// still in doubt (PROTOCOL R8).
    #[inline]
    pub(crate) fn covers_recovery(&self, version: Version) -> bool {
        self.recovery_end.get().is_some_and(|end| end <= version)
    }

    #[inline]
    pub(crate) fn assign(&self) -> Version {
        let version = self.sequence.borrow_mut().assign();
        debug_assert!(version > self.committed(), "recovery sees each new update as uncommitted");
        version
    }

    /// See [`Sequence::finish`].
    #[inline]
    pub(crate) fn finish(&self, version: Version) -> Option<Version> {
        let advanced = self.sequence.borrow_mut().finish(version);
        if advanced.is_some() {
            self.wake_waiters();
        }
        advanced
    }

    #[inline]
    pub(crate) fn commit(&self, version: Version) {
        let complete = self.complete();
        assert!(version <= complete, "the commit watermark never passes an incomplete update");
        assert_eq!(version.epoch, complete.epoch, "a primary commits only watermarks of its own epoch");
        self.committed.set(version);
    }

    /// See [`Sequence::newest`].
    pub(crate) fn newest(&self) -> Version {
        self.sequence.borrow().newest()
    }

    /// See [`Sequence::complete`].
    #[inline]
    pub(crate) fn complete(&self) -> Version {
        self.sequence.borrow().complete()
    }

    /// Returns the version up to which all updates are durable on all in-sync replicas.
    #[inline]
    pub(crate) fn committed(&self) -> Version {
        self.committed.get()
    }

    /// Waits until the *complete* watermark advances, or for [`Self::wake_waiters`].
    pub(crate) async fn advanced(&self) {
        self.completed.notified().await;
    }

    #[inline]
    pub(crate) fn wake_waiters(&self) {
        self.completed.notify_all();
    }
}
