//! Backups of the control plane, and the adoption of the newer state that nodes hold after a restore (PROTOCOL R10).

mod apply;
mod backup_file;
mod command;
mod ledger;
mod outdated;
mod queries;
mod state;

pub(crate) use apply::adoption::{adopt_ready, delete_pending};
pub(crate) use apply::apply;
pub use backup_file::{Backup, BackupError};
pub use command::{RecoveryCommand, VolumeReport};
pub(crate) use ledger::is_suspended;
pub use ledger::{KnownLedger, Ledger, awaits_ledger, lacks_ledger};
pub use outdated::distrust_history;
pub(crate) use queries::awaited_nodes;
pub use queries::{
    awaits_report, may_be_stale, pending_nodes, pending_nodes_for, reset_for_recovery, unreported_nodes,
};
pub use state::{Adoption, Fence, ReportStatus, Revision, VolumeRecord};
