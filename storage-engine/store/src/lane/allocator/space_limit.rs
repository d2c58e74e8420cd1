//! Keeps thin volumes and snapshots out of the space that is reserved for others (SNAPSHOTS F9).
//!
//! A reservation covers one extent for each logical extent that a shard has written. Whatever the shard allocates
//! beyond that is its *excess*, which it takes from the pool's unreserved space:
//!
//! ```text
//! write                                    written   allocated   excess
//! fill extents 0 and 1                        2          2          0
//! take a snapshot, overwrite extent 0         2          4          2     a pack holds slightly less than an extent
//! fill extent 2                               3          5          2
//! ```
//!
//! The reservation also has a margin for the metadata of packs. Only first writes can use it, and only once the
//! unreserved space is gone.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

use ashlar_io::{Bug, VolumeId, World};

use super::Allocator;
use crate::format::shard::{Origin, ShardSlot, ShardStage};
use crate::ids::{ExtentIndex, Layer};
use crate::lane::tables::shards::Excess;
use crate::lane::types::{Change, LaneError};

/// A reservation has this fraction more space for data in packs, and one pack more per shard (CONTROL C33).
pub const PACK_OVERHEAD_DIVISOR: u64 = 64;

/// The extents that some volumes may still allocate, in all lanes of a pool together.
#[derive(Debug, Clone, Default)]
pub struct SpaceLimit {
    /// The volumes without a reservation. All their extents count.
    pub thin: Arc<BTreeSet<VolumeId>>,
    /// The volumes whose reservation does not cover their snapshots. Only their excess counts.
    pub reserved: Arc<BTreeSet<VolumeId>>,
    /// Lanes only take from this. Its owner adds what they have freed.
    pub remaining_extents: Arc<AtomicI64>,
    /// Whether the pool is about to get space back if it runs out. Any lack of space is then temporary (BACKUP B16).
    pub expects_space: bool,
}

impl SpaceLimit {
    fn take_extent(&self) -> bool {
        self.remaining_extents.try_update(Relaxed, Relaxed, |left| (left > 0).then(|| left - 1)).is_ok()
    }
}

/// What a new home or pack is for.
#[derive(Debug, Clone, Copy)]
pub(in crate::lane) enum Purpose {
    /// A write to a logical extent of which no snapshot of the volume has a version.
    FirstWrite(ExtentIndex),
    /// Anything else, such as a copy on write.
    Other,
}

impl Purpose {
    /// Returns the purpose of an allocation that only the change itself describes.
    pub(in crate::lane) fn of(change: Change) -> Self {
        if change.extent.is_pack() { Self::Other } else { Self::FirstWrite(change.extent.index) }
    }
}

impl<W: World> Allocator<W> {
    /// Implements [`crate::lane::Lane::set_space_limit`].
    pub(in crate::lane) fn set_space_limit(&self, limit: Option<SpaceLimit>) {
        self.space_limit.replace(limit);
    }

    /// Implements [`crate::lane::Lane::excess_extents`].
    ///
    /// The excess is counted again only after extents have been freed. A first write that fits into a pack with free
    /// cells would otherwise give up the space that the rest of its extent needs.
    pub(in crate::lane) fn excess_extents(&self, shard: ShardSlot) -> u64 {
        let allocated = self.tables.borrow().extent_count(shard);
        let known = self.tables.borrow().shards.get(&shard).map(|state| state.excess);
        if let Some(known) = known.filter(|known| known.allocated == allocated) {
            return known.extents;
        }
        let extents = allocated.saturating_sub(self.written_extents(shard).len() as u64);
        self.set_excess(shard, Excess { extents, allocated });
        extents
    }

    /// Returns whether `change` is to a volume without a reservation.
    pub(super) fn is_thin(&self, change: Change) -> bool {
        let limit = self.space_limit.borrow();
        limit.as_ref().is_some_and(|limit| limit.thin.contains(&change.extent.segment.volume))
    }

    fn set_excess(&self, shard: ShardSlot, excess: Excess) {
        if let Some(state) = self.tables.borrow_mut().shards.get_mut(&shard) {
            state.excess = excess;
        }
    }

    /// Returns the logical extents that have a home or cells. The shard's index need not be loaded.
    fn written_extents(&self, shard: ShardSlot) -> BTreeSet<ExtentIndex> {
        let with_cells = self.index.cells().get(shard).map(|cells| cells.extents_through(Layer(u32::MAX)));
        let mut written = with_cells.unwrap_or_default();
        let tables = self.tables.borrow();
        written.extend(tables.extents_of(shard).map(|info| info.id.index).filter(|index| !index.is_pack()));
        written
    }

    /// Accounts for the extent that `change` is about to allocate. The copy of a moving shard replaces its source, and
    /// so is exempt. An [`Origin::Equalization`] counts, but is never refused.
    pub(super) fn charge_extent(&self, change: Change, purpose: Purpose) -> Result<(), LaneError> {
        debug_assert!(self.tables.borrow().next_free().is_some(), "an allocation that is charged succeeds");
        let limit = self.space_limit.borrow();
        let Some(limit) = limit.as_ref() else { return Ok(()) };
        let stage = self.tables.borrow().shards.get(&change.shard).map(|shard| shard.stage);
        let volume = change.extent.segment.volume;
        let is_granted = if stage == Some(ShardStage::Incoming) {
            true
        } else if limit.reserved.contains(&volume) {
            self.charge_reserved(limit, change.shard, purpose)
        } else {
            !limit.thin.contains(&volume) || limit.take_extent()
        };
        let may_exceed =
            change.origin == Origin::Equalization && !self.device.world.bug(Bug::LimitEqualization);
        if is_granted || may_exceed || self.device.world.bug(Bug::IgnoreSpaceLimit) {
            return Ok(());
        }
        Err(LaneError::NoSpace { extent: change.extent, is_temporary: limit.expects_space })
    }

    /// Finds room for one more extent of a reserved volume. Returns whether there is any.
    fn charge_reserved(&self, limit: &SpaceLimit, shard: ShardSlot, purpose: Purpose) -> bool {
        let mut excess = self.excess_extents(shard);
        let allocated = self.tables.borrow().extent_count(shard) + 1;
        let mut written = self.written_extents(shard);
        let mut margin = 0;
        if let Purpose::FirstWrite(index) = purpose {
            written.insert(index);
            margin = written.len() as u64 / PACK_OVERHEAD_DIVISOR + 1;
        }
        let covered = written.len() as u64 + excess;
        if allocated > covered && limit.take_extent() {
            excess += 1;
        } else if allocated > covered + margin {
            return false;
        }
        self.set_excess(shard, Excess { extents: excess, allocated });
        true
    }
}
