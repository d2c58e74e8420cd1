//! Requests about damaged metadata and uncertain blocks (PROTOCOL S22, S33).

use ashlar_io::World;

use super::Lane;
use crate::ids::{Blocks, Delta, ExtentIndex, Layer, SegmentId, ShardId};
use crate::lane::damage::{DamageReport, ShardCondition};
use crate::lane::types::LaneError;

impl<W: World> Lane<W> {
    /// Verifies both copies of the metadata that describes a shard. Returns the number of bad copies, and starts a
    /// checkpoint that rewrites them.
    ///
    /// # Errors
    /// Fails if the shard does not exist or the device has failed.
    pub fn scrub_metadata(&self, shard: ShardId) -> impl Future<Output = Result<u64, LaneError>> {
        self.0.scrubber.scrub(shard)
    }

    /// Returns whether a shard has uncertain blocks.
    #[inline]
    pub fn condition(&self, shard: ShardId) -> ShardCondition {
        self.0.metadata.damage.condition(shard)
    }

    /// Returns what the lane has lost and not yet repaired.
    pub fn damage(&self) -> DamageReport {
        self.0.metadata.damage.damage()
    }

    /// Tells a damaged shard the indices of all extents that it can have. Only the first call has an effect.
    pub fn limit_damaged_extents(&self, shard: ShardId, extents: impl IntoIterator<Item = ExtentIndex>) {
        self.0.metadata.damage.limit_damaged_extents(shard, extents);
    }

    /// Tells a damaged shard that no view is above `head`, which the caller must have learned after the lane was
    /// opened. Requests without a layer imply that the volume has none.
    pub fn limit_damaged_layers(&self, shard: ShardId, head: Layer) {
        self.0.metadata.damage.limit_damaged_layers(shard, head);
    }

    /// Makes uncertain blocks readable after a completed change has replaced them in `delta`, or with `None` in a
    /// volume without layers. Completes when the record is written.
    ///
    /// # Errors
    /// Fails if the lane has stopped.
    pub fn mark_repaired(
        &self,
        shard: ShardId,
        delta: Option<Delta>,
        index: ExtentIndex,
        blocks: Blocks,
    ) -> impl Future<Output = Result<(), LaneError>> {
        self.0.metadata.damage.mark_repaired(shard, delta, index, blocks)
    }

    /// Names the segments that may have had shards in a lane that may lack some, before any shard is added. Their
    /// missing shards must be added to this lane, where they start out damaged.
    pub fn set_incomplete_segments(&self, segments: impl IntoIterator<Item = SegmentId>) {
        self.0.metadata.damage.set_incomplete_segments(segments);
    }

    /// Forgets the incomplete segments for which `is_freed` returns true.
    pub fn forget_incomplete_segments(&self, is_freed: impl Fn(SegmentId) -> bool) {
        self.0.metadata.damage.forget_incomplete_segments(is_freed);
    }
}
