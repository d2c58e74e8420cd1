//! The steps for snapshots and clones. Like the others, they act on the selected volume.

use ashlar_control::ids::VolumeId;
use ashlar_control::snapshots::{Access, SnapshotCommand, SnapshotRef};
use ashlar_control::state::EXTENT_BYTES;
use ashlar_sim::value::Value;
use ashlar_store::EXTENT_BLOCKS;

use crate::harness::Harness;
use crate::history::BLOCKS;
use crate::host;
use crate::snapshot_operations::RACING_WRITES;

/// Attempts at an operation that a latency spike or a change of the primary can abort.
const ATTEMPTS_MAX: usize = 20;

impl Harness {
    pub(super) async fn retry<T>(&self, what: &str, attempt: impl AsyncFn() -> Option<T>) -> T {
        for _ in 0..ATTEMPTS_MAX {
            if let Some(result) = attempt().await {
                return result;
            }
            self.operator.pause().await;
        }
        self.cluster.simulation.fail(format!("failed to {what}"));
        std::future::pending().await
    }

    /// Takes a snapshot, and returns at the moment when it is ready.
    pub(super) async fn snapshot(&self) -> SnapshotRef {
        let volume = self.volume_id();
        let snapshot =
            self.retry("take a snapshot", async || self.operator.snapshot(&[volume], 0).await).await;
        SnapshotRef { volume, snapshot }
    }

    /// Takes a snapshot of a group while a host issues dependent writes to it.
    pub(super) async fn snapshot_group(&self, group: &[VolumeId]) -> Vec<SnapshotRef> {
        let snapshot =
            self.retry("snapshot a group", async || self.operator.snapshot(group, RACING_WRITES).await).await;
        group.iter().map(|&volume| SnapshotRef { volume, snapshot }).collect()
    }

    /// Creates a clone and waits until it is served.
    pub(super) async fn clone_snapshot(&self, source: SnapshotRef, access: Access) -> VolumeId {
        let clone =
            self.retry("clone a snapshot", async || self.operator.clone_snapshot(source, access).await).await;
        self.wait_for_path(clone).await;
        clone
    }

    async fn wait_for_path(&self, volume: VolumeId) {
        self.wait("a path", || host::path_to(&self.cluster, volume).is_some()).await;
    }

    /// Reads and checks a snapshot through a temporary clone.
    pub(super) async fn read_snapshot(&self, source: SnapshotRef) {
        let clone = self.clone_snapshot(source, Access::ReadOnly).await;
        self.operator.read_volume(clone).await;
        self.retry("delete a clone", async || self.operator.delete_volume(clone).await.then_some(())).await;
    }

    pub(super) async fn list_changes(&self, from: Option<SnapshotRef>, to: SnapshotRef) {
        self.retry("list changed ranges", async || self.operator.list_changes(from, to).await).await;
    }

    pub(super) async fn delete_snapshot(&self, target: SnapshotRef) {
        let SnapshotRef { volume, snapshot } = target;
        let delete = async || self.operator.delete_snapshot(snapshot, Some(volume)).await.then_some(());
        self.retry("delete a snapshot", delete).await;
    }

    pub(super) async fn delete_volume(&self) {
        self.retry("delete the volume", async || {
            self.operator.delete_volume(self.volume_id()).await.then_some(())
        })
        .await;
    }

    /// Reverts the snapshot's volume, and selects it.
    pub(super) async fn revert(&self, source: SnapshotRef) {
        self.retry("revert the volume", async || self.operator.revert(source).await.then_some(())).await;
        self.select(source.volume);
        self.wait_for_path(source.volume).await;
    }

    pub(super) async fn start_flatten(&self) {
        let change = SnapshotCommand::Flatten { volume: self.volume_id() };
        self.retry("start a flatten", async || self.operator.change(change.clone()).await.then_some(()))
            .await;
    }

    pub(super) async fn flatten(&self) {
        self.start_flatten().await;
        self.wait("the flatten", || self.volume().ancestors().is_empty()).await;
    }

    /// Writes a new value to a block through any primary, and returns it.
    pub(super) async fn write_block(&self, block: u64) -> Value {
        self.retry("write", async || {
            let path = host::path_to(&self.cluster, self.volume_id())?;
            let value = self.value();
            path.write(block..block + 1, value).await.ok()?;
            Some(value)
        })
        .await
    }

    /// Writes the first block and a random one of every extent.
    pub(super) async fn overwrite(&self) {
        for first in (0..self.volume().bytes / EXTENT_BYTES).map(|extent| extent * u64::from(EXTENT_BLOCKS)) {
            for block in [first, first + self.random().between(1, BLOCKS - 1)] {
                self.write_block(block).await;
            }
        }
    }

    /// Reads all used blocks and checks them against the model.
    pub(super) async fn verify(&self) {
        self.operator.read_volume(self.volume_id()).await;
    }
}
