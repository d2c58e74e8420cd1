//! Whole-device operations: format, open, grow and offline inspection.
//!
//! | module | purpose |
//! |---|---|
//! | [`signature`] | detects existing data that must not be overwritten |
//! | [`mod@format`] | formats a disk |
//! | [`open`] | finds the newest valid superblock |
//! | [`grow`] | extends a device after its disk was enlarged |
//! | [`catalog`] | reads and writes replication metadata |
//! | [`mod@inspect`] | reports device contents for diagnostics |
//! | [`mod@check`] | verifies all metadata and checksums |
//! | [`salvage`] | reads what is left of a volume |

mod block_io;
pub mod catalog;
pub mod check;
mod data_check;
pub mod format;
pub mod grow;
pub mod inspect;
mod journal_scan;
mod lane_view;
pub mod open;
pub mod salvage;
pub mod signature;

pub use catalog::{
    Catalog, CatalogError, WrittenCatalog, allocate_catalog, extend_catalog, read_catalog, write_catalog,
};
pub use check::{CheckReport, Component, Depth, Finding, Severity, check};
pub use format::{ExistingData, FormatError, FormatOptions, TornBlocks, format};
pub use grow::{GrowError, grow, is_copy_unwritable, restore};
pub use inspect::{DeviceReport, history, inspect};
pub use journal_scan::read_position;
pub use open::{CopyState, OpenDevice, OpenError, open};
pub use salvage::{Defect, DefectRange, LaneFault, Salvage, SalvagePlan, SegmentPlan};
pub use signature::{Signature, Signatures};
