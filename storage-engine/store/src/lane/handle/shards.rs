//! Requests that add shards, list them and move their watermarks.

use std::collections::BTreeMap;

use ashlar_io::World;

use super::Lane;
use crate::format::shard::{ShardSlot, ShardStage};
use crate::ids::{ShardId, Version};
use crate::lane::types::{ExtentReport, LaneError, ShardMarks, ShardReport, TailRecord};

impl<W: World> Lane<W> {
    /// Returns the slot of a shard, adding the shard if necessary. A new shard is durable no later than the first
    /// record that references it.
    ///
    /// # Errors
    /// Fails if the lane has stopped or reached its shard limit.
    pub fn shard(&self, id: ShardId) -> impl Future<Output = Result<ShardSlot, LaneError>> {
        self.0.shards.shard(id)
    }

    /// Returns the slot of a shard, if the lane has it.
    #[inline]
    pub fn slot(&self, id: ShardId) -> Option<ShardSlot> {
        self.0.shards.slot(id)
    }

    /// Returns the shard states found by recovery. Replication must reconcile the records above each commit watermark
    /// (PROTOCOL S1, R5).
    pub fn reports(&self) -> &[ShardReport] {
        self.0.shards.reports()
    }

    /// Returns the entry of [`Lane::reports`] for a shard, unless it describes a predecessor with the same ID.
    pub fn report(&self, shard: ShardId) -> Option<ShardReport> {
        self.0.shards.report(shard)
    }

    /// Returns a shard's current watermarks. [`Lane::reports`] only has their values at recovery.
    pub fn marks(&self, shard: ShardSlot) -> Option<ShardMarks> {
        self.0.shards.marks(shard)
    }

    /// Returns the shard's replicated changes above its commit watermark, in version order, all marked valid. For
    /// recovered records, [`Lane::reports`] has the actual verdicts.
    pub fn uncommitted(&self, shard: ShardSlot) -> Vec<TailRecord> {
        self.0.shards.uncommitted(shard)
    }

    /// Returns a counter that rises whenever [`Lane::shards`] or any [`Lane::extent_count`] may have changed.
    pub fn size_changes(&self) -> u64 {
        self.0.shards.size_changes()
    }

    /// Returns the number of extents allocated to a shard, including its packs.
    pub fn extent_count(&self, shard: ShardSlot) -> u64 {
        self.0.shards.extent_count(shard)
    }

    /// Returns the extents allocated to a shard, without its packs, and those with uncertain blocks (PROTOCOL S22).
    pub fn extents(&self, shard: ShardSlot) -> Vec<ExtentReport> {
        self.0.shards.extents(shard)
    }

    /// Records that the shard's changes up to `version` are durable on every in-sync replica (PROTOCOL S1). The
    /// watermark is journaled with the next block, or within a second.
    #[inline]
    pub fn mark_committed(&self, shard: ShardSlot, version: Version) {
        self.0.shards.mark_committed(shard, version);
    }

    /// Durably sets a shard's base version (PROTOCOL R5).
    ///
    /// # Errors
    /// Fails if the lane has stopped.
    pub fn set_base(&self, shard: ShardSlot, base: Version) -> impl Future<Output = Result<(), LaneError>> {
        self.0.shards.set_base(shard, base)
    }

    /// Returns all shards by slot.
    pub fn shards(&self) -> BTreeMap<ShardSlot, ShardId> {
        self.0.shards.shards()
    }

    /// Returns whether the extent is allocated in this lane.
    pub fn contains(&self, extent: crate::ids::ExtentId) -> bool {
        self.0.shards.contains(extent)
    }

    /// Returns a shard's stage, if the lane has the shard.
    pub fn stage(&self, id: ShardId) -> Option<ShardStage> {
        self.0.shards.stage(id)
    }
}
