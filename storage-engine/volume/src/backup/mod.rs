//! Backs up the node state to the devices, in case the state directory is lost (PROTOCOL R4, R10).
//!
//! Each device's catalog is updated asynchronously after a change, so a backup can list a replica as in sync that
//! missed the latest writes. This is harmless when all devices are present, because opening a volume compares its
//! replicas. A restore therefore requires all expected devices, unless the operator declares the missing ones lost.
//!
//! The two slots of a catalog are written in turn. Each write appends the rows that have changed since the slot was
//! last written, until the slot has doubled in size and starts over with the whole state. The cost of a change thus
//! does not depend on the number of volumes.
//!
//! A backup that lacks a snapshot would hide all later writes. If the state does not fit, the previous backup is
//! therefore marked as outdated, which a restore also accepts only with the operator's consent (SNAPSHOTS F8).

mod catalog;
mod restore;
mod writer;

pub(crate) use catalog::allocate as allocate_catalog;
pub use restore::DeviceBackup;
pub(crate) use restore::{load_state, read_device};
pub use writer::{BackupCoverage, Backups};
