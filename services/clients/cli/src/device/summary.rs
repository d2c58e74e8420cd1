//! What the commands print about a formatted device.

use ashlar_client::output::{Column, render_table, table};
use ashlar_client::units::format_bytes;
use ashlar_reactor::world::{AnyDisk, ReactorWorld};
use ashlar_store::device::read_catalog;
use ashlar_store::format::Superblock;
use serde::Serialize;

use super::offline::BLOCK_BYTES;
use super::state_backup::cluster_of;

/// Identity and geometry of a device, for display.
#[derive(Debug, Clone, Serialize)]
pub(super) struct DeviceSummary {
    pub(super) device: String,
    pub(super) label: String,
    pub(super) node: Option<String>,
    pub(super) pool: Option<String>,
    pub(super) cluster: Option<String>,
    pub(super) bytes: u64,
    pub(super) lanes: u32,
    pub(super) slabs: u32,
    pub(super) extents: u32,
    pub(super) journal_bytes: u64,
    pub(super) formatted_at_s: u64,
    pub(super) non_atomic_writes: bool,
}

impl DeviceSummary {
    /// Describes a device that a node may have used. Nodes record their cluster in the catalog.
    pub(super) async fn read(disk: &AnyDisk, superblock: &Superblock) -> Self {
        let catalog = read_catalog(&ReactorWorld, disk, superblock).await;
        let cluster = catalog.ok().and_then(|catalog| cluster_of(&catalog.bytes));
        Self { cluster: cluster.map(|id| id.to_string()), ..Self::from_superblock(superblock) }
    }

    /// Describes a device that is in no cluster.
    pub(super) fn from_superblock(superblock: &Superblock) -> Self {
        let layout = &superblock.layout;
        let non_nil = |id: uuid::Uuid| (!id.is_nil()).then(|| id.to_string());
        let journal_blocks: u64 = (0..layout.lanes()).map(|lane| layout.journal(lane).blocks).sum();
        Self {
            device: superblock.device.to_string(),
            label: superblock.label.to_string(),
            node: non_nil(superblock.node.0),
            pool: non_nil(superblock.pool.0),
            cluster: None,
            bytes: layout.device_blocks() * BLOCK_BYTES,
            lanes: layout.lanes(),
            slabs: layout.slabs(),
            extents: layout.extents(),
            journal_bytes: journal_blocks * BLOCK_BYTES,
            formatted_at_s: superblock.formatted_at,
            non_atomic_writes: superblock.non_atomic_writes,
        }
    }

    pub(super) fn render(&self) -> String {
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
            rows.add_row(["writes", "overwrites are logged (device lacks atomic 4 KiB writes)"]);
        }
        render_table(&rows)
    }
}

/// Explains what it costs that a device cannot write blocks atomically, and how to avoid that.
pub(super) fn tearing_note(path: &str, format_4k: Option<u32>) -> String {
    let remedy = format_4k.map_or_else(String::new, |index| {
        format!(
            "To avoid that, remove the device from its pool and switch the drive to 4 KiB sectors, which erases all \
             its partitions:\n  nvme format --lbaf={index} {path}\n"
        )
    });
    format!(
        "{path} does not guarantee atomic 4 KiB writes, so every overwrite goes through the write log and is \
         written twice. That can halve its write throughput and double its wear.\n{remedy}"
    )
}
