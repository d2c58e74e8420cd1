//! Keeps volumes with thin snapshots from using the space that is guaranteed to others (SNAPSHOTS F9).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

use ashlar_io::{Bug, VolumeId, World};

use super::{Change, Inner, Lane, LaneError, Origin, ShardStage};

/// The extents that some volumes may still allocate, in all lanes of a pool together.
#[derive(Debug, Clone, Default)]
pub struct SpaceLimit {
    pub volumes: Arc<BTreeSet<VolumeId>>,
    /// Lanes only take from this. Its owner adds what they have freed.
    pub remaining_extents: Arc<AtomicI64>,
}

impl<W: World> Lane<W> {
    /// Makes the allocations of some volumes fail with a permanent [`LaneError::NoSpace`] once they exceed `limit`.
    pub fn set_space_limit(&self, limit: Option<SpaceLimit>) {
        self.0.space_limit.replace(limit);
    }
}

impl<W: World> Inner<W> {
    /// Takes one extent from the limit, if that applies to the change. The copy of a moving shard replaces its source,
    /// and so is exempt. An [`Origin::Equalization`] counts, but is never refused.
    pub(super) fn charge_extent(&self, change: Change) -> Result<(), LaneError> {
        debug_assert!(self.tables.borrow().next_free().is_some(), "an allocation that is charged succeeds");
        let limit = self.space_limit.borrow();
        let Some(limit) = limit.as_ref() else { return Ok(()) };
        let stage = self.tables.borrow().shards.get(&change.shard).map(|shard| shard.stage);
        if !limit.volumes.contains(&change.extent.segment.volume) || stage == Some(ShardStage::Incoming) {
            return Ok(());
        }
        let take = |left: i64| (left > 0).then(|| left - 1);
        let is_taken = limit.remaining_extents.fetch_update(Relaxed, Relaxed, take).is_ok();
        let may_exceed = change.origin == Origin::Equalization && !self.world.bug(Bug::LimitEqualization);
        if is_taken || may_exceed || self.world.bug(Bug::IgnoreSpaceLimit) {
            return Ok(());
        }
        Err(LaneError::NoSpace { extent: change.extent, is_temporary: false })
    }
}
