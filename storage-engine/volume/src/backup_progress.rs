//! How far the state backups on the devices have advanced.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use ashlar_io::sync::Notify;
use ashlar_store::format::catalog::CatalogTooLarge;
use uuid::Uuid;

/// What the devices have of a revision of the node state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupCoverage {
    /// A restore would include the revision, or the node has no attached device.
    Complete,
    /// The state is too large. A restore would be refused as outdated.
    MarkOnly,
}

/// The progress of backups, in revisions of the node state.
#[derive(Debug, Default)]
pub(crate) struct BackupProgress {
    /// The last revision whose writes have all succeeded, failed or timed out.
    pub(crate) attempted: Cell<u64>,
    /// The last revision that any device has stored.
    pub(crate) stored: Cell<u64>,
    /// The last revision for which any device has stored a mark.
    pub(crate) marked: Cell<u64>,
    pub(crate) finished: Notify,
    /// Notified by tasks that wait for a backup.
    pub(crate) wanted: Notify,
    /// The devices whose catalog was too small for the last backup.
    pub(crate) overflows: RefCell<BTreeMap<Uuid, CatalogTooLarge>>,
}

impl BackupProgress {
    pub(crate) async fn wait_for_attempt(&self, revision: u64) {
        while self.attempted.get() < revision {
            self.wanted.notify_one();
            self.finished.notified().await;
        }
    }
}
