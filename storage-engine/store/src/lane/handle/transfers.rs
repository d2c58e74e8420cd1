//! Requests that move and delete shards (PROTOCOL V1).

use std::ops::Range;

use ashlar_io::World;

use super::Lane;
use crate::format::shard::{ShardSlot, ShardStage};
use crate::ids::ShardId;
use crate::lane::exports::{ExportProgress, TransferError};
use crate::lane::transfer::{BadSectors, Batch, ShardMetadata};
use crate::lane::types::{DataOf, LaneError};
use crate::qos::Cost;

impl<W: World> Lane<W> {
    /// Durably removes a shard. The caller must have freed its extents.
    ///
    /// # Errors
    /// Fails if the lane has stopped.
    pub fn remove_shard(&self, shard: ShardSlot) -> impl Future<Output = Result<(), LaneError>> {
        self.0.transfers.remove_shard(shard)
    }

    /// Starts exporting a shard, or starts over. A lane can export several shards at once.
    ///
    /// # Errors
    /// Fails if the shard does not exist, or is damaged and could be repaired in this lane.
    pub fn begin_export(&self, id: ShardId) -> Result<(), TransferError> {
        self.0.transfers.begin_export(id)
    }

    /// Lets an export treat some blocks like [`BadSectors::MarkLost`]. They are counted from the start of the segment,
    /// and stand for all layers.
    ///
    /// # Errors
    /// Fails if the export has ended or the lane has stopped.
    pub fn accept_unreadable(&self, id: ShardId, blocks: Vec<Range<u64>>) -> Result<(), TransferError> {
        self.0.metadata.exports.accept_unreadable(id, blocks)
    }

    /// Stops tracking the changes of all shards.
    pub fn end_export(&self) {
        self.0.metadata.exports.end_export();
    }

    /// Returns the progress of a shard's export.
    ///
    /// # Errors
    /// Fails if the export has ended or the lane has stopped.
    pub fn export_progress(&self, id: ShardId) -> Result<ExportProgress, TransferError> {
        self.0.metadata.exports.export_progress(id)
    }

    /// Reads the next batch. If this fails or is canceled, or the batch is not imported, the move must be aborted.
    ///
    /// # Errors
    /// Fails if the export has ended or a read fails.
    pub fn export(
        &self,
        id: ShardId,
        bad_sectors: BadSectors,
    ) -> impl Future<Output = Result<Batch<DataOf<W>>, TransferError>> {
        self.0.transfers.export(id, bad_sectors)
    }

    /// Returns a shard's metadata. No change may be in flight.
    ///
    /// # Errors
    /// Fails if the export has ended or the lane has stopped.
    pub fn export_metadata(&self, id: ShardId) -> Result<ShardMetadata, TransferError> {
        self.0.transfers.export_metadata(id)
    }

    /// Adds an empty shard in [`ShardStage::Incoming`].
    ///
    /// # Errors
    /// Fails if the lane already has the shard, has reached its shard limit or has stopped.
    pub fn begin_import(&self, id: ShardId) -> impl Future<Output = Result<(), TransferError>> {
        self.0.transfers.begin_import(id)
    }

    /// Applies a batch from [`Lane::export`]. Batches must be imported in order.
    ///
    /// # Errors
    /// Fails if the shard was deleted, the device is full or the lane has stopped.
    pub fn import(
        &self,
        id: ShardId,
        batch: &Batch<DataOf<W>>,
    ) -> impl Future<Output = Result<(), TransferError>> {
        self.0.transfers.import(id, batch)
    }

    /// Applies the source's metadata and makes the whole copy durable. The shard stays incoming, so more batches and
    /// another call may follow, unless the shard is damaged.
    ///
    /// # Errors
    /// See [`Lane::import`].
    pub fn finish_import(
        &self,
        id: ShardId,
        metadata: ShardMetadata,
    ) -> impl Future<Output = Result<(), TransferError>> {
        self.0.transfers.finish_import(id, metadata)
    }

    /// Durably changes a shard's stage, if the lane has the shard.
    ///
    /// # Errors
    /// Fails if the lane has stopped. The change may still have taken effect.
    pub fn set_stage(&self, id: ShardId, stage: ShardStage) -> impl Future<Output = Result<(), LaneError>> {
        self.0.transfers.set_stage(id, stage)
    }

    /// Like [`Lane::delete_shard`], but keeps a live shard.
    ///
    /// # Errors
    /// Fails if the lane has stopped.
    pub fn delete_remnant(&self, id: ShardId) -> impl Future<Output = Result<(), LaneError>> {
        self.0.transfers.delete_remnant(id)
    }

    /// Durably frees a shard's extents and removes it, if the lane has the shard.
    ///
    /// # Errors
    /// Fails if the lane has stopped.
    pub async fn delete_shard(&self, id: ShardId) -> Result<(), LaneError> {
        // Writes that are still queued must not start after the shard is gone.
        self.0.queue.enter(id.segment.volume.into(), Cost::write(0), self.0.base.device.world.now()).await;
        self.0.transfers.delete_shard(id).await
    }
}
