//! `ashlar device`: offline device tools and online device management.
//!
//! - [`format`]: formats a block device or file
//! - [`inspect`]: dumps on-disk metadata, or the history of one block
//! - [`check`]: read-only consistency check
//! - [`salvage`], [`state_backup`]: copies what is readable of a volume to an image
//! - [`import`]: takes over the devices of another node
//! - [`online`]: manages the devices of running nodes through the API

mod check;
mod format;
mod import;
mod inspect;
pub(crate) mod online;
mod salvage;
mod state_backup;

use std::future::Future;
use std::path::Path;

use ashlar_reactor::world::{AnyDevice, AnyDisk, ClaimError, FileDevice};
use ashlar_store::device::OpenError;
use ashlar_store::format::Superblock;
use clap::Subcommand;
use serde::Serialize;

use crate::connect::DataCores;
use crate::exit::{Exit, Failure, Outcome};
use crate::output::{Column, Format, render_table, table};
use crate::units::format_bytes;
use crate::watch::ListArgs;

/// Manage storage devices
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum DeviceCommand {
    /// Format a block device or file for use by Ashlar (offline)
    Format(format::FormatArgs),
    /// Show a device's on-disk metadata, or the history of one block (offline)
    Inspect(inspect::InspectArgs),
    /// Check a device for corruption without modifying it (offline)
    Check(check::CheckArgs),
    /// Copy what is readable of a volume to an image file, without modifying the devices (offline)
    Salvage(salvage::SalvageArgs),
    /// List devices, including missing ones
    List(ListArgs),
    /// Show a device
    Show(online::ShowArgs),
    /// Add devices to a running node, formatting blank ones
    Add(online::AddArgs),
    /// Take over devices that were moved here from another node, keeping their data
    Import(import::ImportArgs),
    /// Drain a device and remove it from its pool, or remove a missing device
    Remove(online::RemoveArgs),
    /// Replace a device with a new one on the same node
    Replace(online::ReplaceArgs),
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
        DeviceCommand::Add(args) => online::add(args, format),
        DeviceCommand::Import(args) => import::run(args, format),
        DeviceCommand::Remove(args) => online::remove(args),
        DeviceCommand::Replace(args) => online::replace(args),
    }
}

/// Explains what it costs that a device cannot write blocks atomically, and how to avoid that.
fn staging_note(path: &str, format_4k: Option<u32>) -> String {
    let remedy = format_4k.map_or_else(String::new, |index| {
        format!(
            "To avoid that, remove the device from its pool and switch the drive to 4 KiB sectors, which erases all \
             its partitions:\n  nvme format --lbaf={index} {path}\n"
        )
    });
    format!(
        "{path} does not guarantee atomic 4 KiB writes, so every block is written twice. That halves its write \
         throughput and doubles its wear.\n{remedy}"
    )
}

/// Opens a device exclusively and runs `work` on a data core.
fn with_disk<T, F, Fut>(path: &Path, action: &str, work: F) -> Outcome<T>
where
    T: Send + 'static,
    F: FnOnce(AnyDisk) -> Fut + Send + 'static,
    Fut: Future<Output = Outcome<T>> + 'static,
{
    let action = format!("{action} {}", path.display());
    let locked = FileDevice::claim(path).map_err(|error| lock_failure(&action, &error))?;
    let device = AnyDevice::File(locked);
    let cores = DataCores::for_devices()?;
    let result = cores.run(move || async move {
        let disk = device.open().map_err(|error| Failure::file(action, &error))?;
        work(disk).await
    });
    cores.stop();
    result
}

fn lock_failure(action: &str, error: &ClaimError) -> Failure {
    match error {
        ClaimError::System { source, .. } => Failure::file(action, source),
        ClaimError::InUse { .. } => Failure::new(Exit::Conflict, action, error)
            .hint("unmount it, or stop the ashlard process that is using it"),
        _ => Failure::new(Exit::Precondition, action, error),
    }
}

/// Converts an error from opening a device to a failure.
fn open_failure(action: &str, error: &OpenError) -> Failure {
    let exit = match error {
        OpenError::NotFormatted { .. } => Exit::NotFound,
        OpenError::UnsupportedFormat(_) | OpenError::Obsolete | OpenError::Shrunk { .. } => {
            Exit::Precondition
        }
        _ => Exit::Failed,
    };
    Failure::new(exit, action, error)
}

/// Superblock fields, for display.
#[derive(Debug, Clone, Serialize)]
struct DeviceSummary {
    device: String,
    label: String,
    node: Option<String>,
    pool: Option<String>,
    cluster: Option<String>,
    bytes: u64,
    lanes: u32,
    slabs: u32,
    extents: u32,
    journal_bytes: u64,
    formatted_at_s: u64,
    non_atomic_writes: bool,
}

impl DeviceSummary {
    fn from_superblock(superblock: &Superblock) -> Self {
        let layout = &superblock.layout;
        let non_nil = |id: uuid::Uuid| (!id.is_nil()).then(|| id.to_string());
        let journal_blocks: u64 = (0..layout.lanes()).map(|lane| layout.journal(lane).blocks).sum();
        Self {
            device: superblock.device.to_string(),
            label: superblock.label.to_string(),
            node: non_nil(superblock.node),
            pool: non_nil(superblock.pool),
            cluster: superblock.cluster.map(|id| id.to_string()),
            bytes: layout.device_blocks() * BLOCK_BYTES,
            lanes: layout.lanes(),
            slabs: layout.slabs(),
            extents: layout.extents(),
            journal_bytes: journal_blocks * BLOCK_BYTES,
            formatted_at_s: superblock.formatted_at,
            non_atomic_writes: superblock.non_atomic_writes,
        }
    }

    fn render(&self) -> String {
        let mut rows = table(&[Column::Text("field"), Column::Text("value")]);
        let unassigned = || "unassigned".to_owned();
        rows.add_row(["device", &self.device]);
        if !self.label.is_empty() {
            rows.add_row(["label", &self.label]);
        }
        rows.add_row(["node", &self.node.clone().unwrap_or_else(unassigned)]);
        rows.add_row(["pool", &self.pool.clone().unwrap_or_else(unassigned)]);
        if let Some(cluster) = &self.cluster {
            rows.add_row(["cluster", cluster]);
        }
        rows.add_row(["size", &format_bytes(self.bytes)]);
        rows.add_row(["lanes", &self.lanes.to_string()]);
        rows.add_row(["slabs", &self.slabs.to_string()]);
        rows.add_row(["extents", &self.extents.to_string()]);
        rows.add_row(["journals", &format_bytes(self.journal_bytes)]);
        if self.non_atomic_writes {
            rows.add_row(["writes", "double-written (device lacks atomic 4 KiB writes)"]);
        }
        render_table(&rows)
    }
}

/// Block size in bytes, as a `u64`.
const BLOCK_BYTES: u64 = ashlar_io::BLOCK_BYTES as u64;
