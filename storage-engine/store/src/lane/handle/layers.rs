//! Requests for snapshots and clones.

use ashlar_io::World;

use super::Lane;
use crate::format::shard::ShardSlot;
use crate::ids::{Blocks, Delta, ExtentIndex, Layer, ShardId};
use crate::lane::checksum_cache::PageChecksums;
use crate::lane::layer_index::IndexUsage;
use crate::lane::layer_types::{
    DeltaData, Footprint, LayerUpdate, Lineage, PackUsage, Reclaimed, Retention, View, ViewUsage,
};
use crate::lane::types::{BufferSource, Change, DataOf, ExtentReport, LaneError, ReadData, Write};

impl<W: World> Lane<W> {
    /// Changes [`crate::lane::LaneConfig::index_bytes`]. An index above the new limit shrinks in the background.
    pub fn set_index_bytes(&self, bytes: usize) {
        self.0.metadata.index.set_index_bytes(bytes);
    }

    /// Returns the memory of the snapshot index.
    pub fn index_usage(&self) -> IndexUsage {
        self.0.metadata.index.index_usage()
    }

    /// Tells the lane whether a shard has ancestors, in which case scattered writes allocate no homes.
    /// This affects only placement. It moves with the shard, but is not persisted.
    pub fn set_lineage(&self, shard: ShardSlot, lineage: Lineage) {
        self.0.layers.set_lineage(shard, lineage);
    }

    /// Returns the logical extents in which a delta holds anything. Versions and flags are kept per pack, so they
    /// may be too high, but never too low (PROTOCOL R5).
    ///
    /// # Errors
    /// Fails if the shard is missing or the lane has stopped.
    pub fn delta_extents(
        &self,
        shard: ShardId,
        delta: Delta,
    ) -> impl Future<Output = Result<Vec<ExtentReport>, LaneError>> {
        self.0.layers.delta_extents(shard, delta)
    }

    /// Like [`Lane::delta_extents`] for all layers up to `last`, but performs no I/O and is less exact: an extent whose
    /// older cells are gone may be listed, and an extent with cells has the newest version of any pack.
    ///
    /// # Errors
    /// Fails if the shard is missing or the lane has stopped.
    pub fn view_extents(&self, shard: ShardId, last: Layer) -> Result<Vec<ExtentReport>, LaneError> {
        self.0.layers.view_extents(shard, last)
    }

    /// Like [`Lane::checksums`], for one delta. [`Checksum::UNWRITTEN`] means that a block is inherited. The result
    /// does not depend on where the blocks are stored.
    ///
    /// # Errors
    /// Fails if the shard is missing or the lane has stopped.
    ///
    /// [`Checksum::UNWRITTEN`]: crate::checksum::Checksum::UNWRITTEN
    pub fn delta_checksums(
        &self,
        shard: ShardId,
        delta: Delta,
        index: ExtentIndex,
    ) -> impl Future<Output = Result<PageChecksums, LaneError>> {
        self.0.layers.delta_checksums(shard, delta, index)
    }

    /// Returns the ranges of a logical extent that were written or discarded in `layers`. With the layers after one
    /// snapshot up to a later one, these are the changes between the two.
    ///
    /// # Errors
    /// Fails if the shard is missing or the lane has stopped.
    pub fn changed_ranges(
        &self,
        shard: ShardId,
        layers: Delta,
        index: ExtentIndex,
    ) -> impl Future<Output = Result<Vec<Blocks>, LaneError>> {
        self.0.layers.changed_ranges(shard, layers, index)
    }

    /// Returns a shard's replicated changes to layers above its commit watermark, in version order. After a crash, any
    /// of their blocks may be missing; [`Lane::read_delta`] shows what the lane holds.
    pub fn uncommitted_layers(&self, shard: ShardSlot) -> Vec<LayerUpdate> {
        self.0.layers.uncommitted_layers(shard)
    }

    /// Returns the space in a shard's packs. They count as full until the shard is first loaded (SNAPSHOTS L16).
    pub fn pack_usage(&self, shard: ShardSlot) -> PackUsage {
        self.0.layers.pack_usage(shard)
    }

    /// Returns what snapshots cost in a shard whose head, if it has one, has the delta `head`. Performs no I/O, so
    /// the result is too high until the shard is first loaded.
    ///
    /// # Errors
    /// Fails if the shard is missing or the lane has stopped.
    pub fn footprint(&self, shard: ShardId, head: Option<Delta>) -> Result<Footprint, LaneError> {
        self.0.layers.footprint(shard, head)
    }

    /// Frees what none of the views in `retention` sees. Works on a full device, may run during any other I/O, and can
    /// be repeated at any time. A volume without any view is removed with [`Lane::delete_shard`] instead.
    ///
    /// `pace` is called after each step with the number of blocks copied, while no lock is held (PROTOCOL Q3). Only
    /// there may the future be dropped.
    ///
    /// # Errors
    /// Fails if layers are not allowed, the shard is missing or the lane has stopped.
    pub async fn reclaim(
        &self,
        shard: ShardId,
        retention: &Retention,
        pace: impl AsyncFnMut(u64),
    ) -> Result<Reclaimed, LaneError> {
        if self.is_read_only() {
            return Ok(Reclaimed { is_deferred: true, ..Reclaimed::default() });
        }
        self.0.layers.reclaim(shard, retention, pace).await
    }

    /// Reads and verifies blocks of the logical extent `index` as a view sees them.
    ///
    /// # Errors
    /// Fails on an I/O error, if the shard or a needed ancestor is missing, or if an ancestor was deleted. Corrupt
    /// blocks are reported as [`LaneError::Mismatch`] if they belong to the view's own delta, and otherwise, for one
    /// layer at a time, as [`LaneError::InheritedMismatch`].
    #[inline]
    pub fn read_view(
        &self,
        view: View<'_>,
        index: ExtentIndex,
        blocks: Blocks,
        source: BufferSource<W::Buffer>,
    ) -> impl Future<Output = Result<ReadData<W::Buffer>, LaneError>> {
        self.0.layers.read_view(view, index, blocks, source)
    }

    /// Reads and verifies only what one delta holds for `blocks`, for resync, repair and scrub. Corrupt blocks are
    /// listed in the result and returned as they are.
    ///
    /// # Errors
    /// Fails on an I/O error or if the shard is missing.
    pub fn read_delta(
        &self,
        shard: ShardId,
        delta: Delta,
        index: ExtentIndex,
        blocks: Blocks,
    ) -> impl Future<Output = Result<DeltaData<W::Buffer>, LaneError>> {
        self.0.layers.read_delta(shard, delta, index, blocks)
    }

    /// Like [`Lane::read_delta`], for everything that a view sees.
    pub(crate) fn read_view_unverified(
        &self,
        view: View<'_>,
        index: ExtentIndex,
        blocks: Blocks,
    ) -> impl Future<Output = Result<DeltaData<W::Buffer>, LaneError>> {
        self.0.layers.read_view_unverified(view, index, blocks)
    }

    /// Returns the exclusive and shared space of each view, oldest first. Reads no data or checksums.
    ///
    /// # Errors
    /// Fails if the shard is missing or the lane has stopped.
    pub fn view_usage(
        &self,
        shard: ShardId,
        retention: &Retention,
    ) -> impl Future<Output = Result<Vec<ViewUsage>, LaneError>> {
        self.0.layers.view_usage(shard, retention)
    }

    /// Like [`Lane::write`], for a volume that is a clone or has ever had a snapshot. A block that the delta already
    /// has data for is overwritten in place. Nothing is read or copied.
    ///
    /// # Errors
    /// Fails like [`Lane::write`], or if layers are not allowed. A `NoSpace` error changes no block.
    #[inline]
    pub fn write_layer(
        &self,
        delta: Delta,
        write: &Write<'_, DataOf<W>>,
    ) -> impl Future<Output = Result<(), LaneError>> {
        self.0.layers.write_layer(delta, write)
    }

    /// Makes blocks read as zeroes in a delta, whatever they would inherit, and releases the delta's own data
    /// (SNAPSHOTS L2). Takes one cell, unless the blocks can be marked in an existing home.
    ///
    /// # Errors
    /// Fails if layers are not allowed or the lane has stopped. A `NoSpace` error changes no block.
    pub fn zero_layer(
        &self,
        delta: Delta,
        change: Change,
        blocks: Blocks,
    ) -> impl Future<Output = Result<(), LaneError>> {
        self.0.layers.zero_layer(delta, change, blocks)
    }

    /// Removes everything that a delta holds for `blocks`, so that they are inherited again. This undoes uncommitted
    /// changes and removes surplus blocks during a resync. It must not remove committed changes, because it may leave
    /// no version for [`Lane::delta_extents`] to report. It takes a cell for each zero range that it splits.
    ///
    /// # Errors
    /// See [`Lane::zero_layer`].
    pub fn erase_layer(
        &self,
        delta: Delta,
        change: Change,
        blocks: Blocks,
    ) -> impl Future<Output = Result<(), LaneError>> {
        self.0.layers.erase_layer(delta, change, blocks)
    }
}
