//! The device service: finding, checking, formatting and adding disks.

pub(crate) mod attached_volumes;
mod default_pools;
mod disk_inventory;
mod disk_scan;
pub(crate) mod format;
mod overwrite_policy;
pub(crate) mod probes;
mod service;
