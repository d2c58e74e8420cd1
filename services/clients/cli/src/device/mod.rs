//! `ashlar device`: offline device tools and online device management.
//!
//! - [`format`]: formats a block device or file
//! - [`inspect`]: dumps on-disk metadata, or the history of one block
//! - [`check`]: read-only consistency check
//! - [`salvage`], [`state_backup`]: copies what is readable of a volume to an image
//! - [`import`]: takes over the devices of another node
//! - [`scan`]: lists the blank disks of all nodes
//! - [`online`]: manages the devices of running nodes through the API
//! - [`offline`], [`summary`]: what these commands share

mod check;
mod format;
mod import;
mod inspect;
mod offline;
pub(crate) mod online;
mod salvage;
mod scan;
mod state_backup;
mod summary;

use ashlar_client::exit::Outcome;
use ashlar_client::output::Format;
use clap::Subcommand;

use crate::watch::ListArgs;

/// Manage storage devices
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum DeviceCommand {
    /// List devices, including missing ones
    List(ListArgs),
    /// Show a device
    Show(online::ShowArgs),
    /// List the blank disks of all nodes
    Scan(scan::ScanArgs),
    /// Add disks of one or more nodes, formatting blank ones
    Add(online::AddArgs),
    /// Take over devices that were moved here from another node, keeping their data
    Import(import::ImportArgs),
    /// Drain a device and remove it from its pool, or remove a missing device
    Remove(online::RemoveArgs),
    /// Replace a device with a new one on the same node
    Replace(online::ReplaceArgs),
    /// Format a block device or file for use by Ashlar (offline)
    Format(format::FormatArgs),
    /// Show a device's on-disk metadata, or the history of one block (offline)
    Inspect(inspect::InspectArgs),
    /// Check a device for corruption without modifying it (offline)
    Check(check::CheckArgs),
    /// Copy what is readable of a volume to an image file, without modifying the devices (offline)
    Salvage(salvage::SalvageArgs),
}

/// Runs `ashlar device`.
pub(crate) fn run(command: &DeviceCommand, format: Format) -> Outcome {
    match command {
        DeviceCommand::Format(args) => format::run(args, format),
        DeviceCommand::Inspect(args) => inspect::run(args, format),
        DeviceCommand::Check(args) => check::run(args, format),
        DeviceCommand::Salvage(args) => salvage::run(args, format),
        DeviceCommand::List(args) => online::list(args, format),
        DeviceCommand::Show(args) => online::show(args, format),
        DeviceCommand::Scan(args) => scan::run(args, format),
        DeviceCommand::Add(args) => online::add(args, format),
        DeviceCommand::Import(args) => import::run(args, format),
        DeviceCommand::Remove(args) => online::remove(args),
        DeviceCommand::Replace(args) => online::replace(args),
    }
}
