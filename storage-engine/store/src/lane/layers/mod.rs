//! Snapshots and clones (`docs/design/snapshots.md`, cited as SNAPSHOTS).
//!
//! The ordinary extents of a shard, its *homes*, hold the oldest version of each block. Newer versions are redirected
//! to the cells of *packs*, each tagged with its logical address and layer. A view sees the newest version up to its
//! layer. A clone is another shard, which inherits the blocks that it has no version of.
//!
//! The lane does not know which snapshots exist. Each request names the layers that it applies to.
//!
//! | module | purpose |
//! |---|---|
//! | `index`, `versions`, `data_entries`, `entry` | find the versions of a block |
//! | `loading` | keeps the index within its memory limit |
//! | `packs` | finds free cells |
//! | `maps` | reads, checkpoints and scrubs pack maps |
//! | `placement` | allocates cells, and journals what cells and homes hold |
//! | `update` | writes, discards and erasures |
//! | `view` | reads |
//! | `inventory` | listings for resync, changed ranges and space accounting |
//! | `usage` | exclusive and shared space of each view |
//! | `reclaim` | frees the space of deleted snapshots |
//! | `deletions` | keeps clones from reading deleted snapshots |
//! | `locks` | orders reclamation and updates |

mod data_entries;
mod deletions;
mod entry;
mod index;
mod inventory;
mod loading;
mod locks;
mod maps;
mod packs;
mod placement;
mod reclaim;
mod types;
mod update;
mod usage;
mod versions;
mod view;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::{Bug, World};

use self::index::Index;
use self::loading::Loading;
use self::locks::RangeLocks;
use super::journal::SpaceClass;
use super::types::{LaneError, ShardSlot};
use super::{Inner, Lane, POLL_INTERVAL};
use crate::format::Superblock;
use crate::ids::{ExtentId, ExtentIndex, ShardId};

pub(super) use self::deletions::DeletedSnapshots;
pub use self::loading::IndexUsage;
pub(super) use self::placement::Mark;
pub use self::types::{
    Ancestor, DeltaData, Footprint, Head, LayerUpdate, Lineage, PackUsage, Reclaimed, Retention, View,
    ViewUsage,
};

/// The allocations that have failed for lack of space.
#[derive(Clone, Copy, Default)]
struct Refusals {
    count: u64,
    /// Whether the last failure was temporary.
    is_temporary: bool,
}

/// The layer state of a lane that is not persisted.
#[derive(Default)]
pub(super) struct Layers {
    is_allowed: Cell<bool>,
    index: RefCell<Index>,
    loading: Loading,
    locks: RangeLocks,
    pub(super) deleted: RefCell<BTreeMap<ShardSlot, DeletedSnapshots>>,
    /// See [`Lane::set_lineage`].
    pub(super) clones: RefCell<BTreeSet<ShardSlot>>,
    refusals: Cell<Refusals>,
    /// The shard for which a step of reclamation is running.
    reclaiming: Cell<Option<ShardId>>,
}

impl Layers {
    /// Returns the state of a lane whose index may take `index_bytes`.
    pub(super) fn new(index_bytes: usize) -> Self {
        let layers = Self::default();
        layers.loading.limit_bytes.set(index_bytes);
        layers
    }
}

impl<W: World> Lane<W> {
    /// Allows changes to layers until the lane closes. `superblock` must come from [`crate::device::enable_layers`] or
    /// from the device (SNAPSHOTS L12).
    ///
    /// # Errors
    /// Fails if the superblock lacks the feature or belongs to another device.
    pub fn allow_layers(&self, superblock: &Superblock) -> Result<(), LaneError> {
        if superblock.layers && superblock.device == self.device() {
            self.0.layers.is_allowed.set(true);
            return Ok(());
        }
        Err(LaneError::LayersDisabled { device: self.device() })
    }

    /// Tells the lane whether a shard has ancestors, in which case scattered writes allocate no homes (SNAPSHOTS L14).
    /// This affects only placement. It moves with the shard, but is not persisted.
    pub fn set_lineage(&self, shard: ShardSlot, lineage: Lineage) {
        let mut clones = self.0.layers.clones.borrow_mut();
        match lineage {
            Lineage::Clone => clones.insert(shard),
            Lineage::Original => clones.remove(&shard),
        };
    }

    /// Makes all completed changes durable, and ensures that recovery will not treat them as in doubt (PROTOCOL S1).
    /// From then on, damage to their data is reported as a mismatch and never exposes an older version.
    ///
    /// # Errors
    /// Fails if the lane has stopped.
    pub async fn settle(&self) -> Result<(), LaneError> {
        let inner = &self.0;
        inner.wait_for_recovery_result().await?;
        inner.journal.wait_for_space(SpaceClass::Ordinary).await?;
        inner.flush().await?;
        let end = inner.journal.barrier().record;
        inner.sync_journal().await?;
        self.wait_landed(end).await
    }
}

impl<W: World> Inner<W> {
    pub(super) fn lineage(&self, shard: ShardSlot) -> Lineage {
        if self.layers.clones.borrow().contains(&shard) { Lineage::Clone } else { Lineage::Original }
    }

    pub(super) fn check_layers_allowed(&self) -> Result<(), LaneError> {
        if self.layers.is_allowed.get() || self.world.bug(Bug::LayersWithoutFeature) {
            return Ok(());
        }
        Err(LaneError::LayersDisabled { device: self.site.device })
    }

    /// Waits until the result of recovery is durable, which it is at once unless the journal was full. Until then,
    /// another recovery could revive a cell that this one has freed (SNAPSHOTS L3).
    pub(super) async fn wait_for_recovery_result(&self) -> Result<(), LaneError> {
        while self.journal.is_in_doubt() {
            self.journal.check()?;
            self.request_checkpoint();
            self.world.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the slot of a shard. A missing shard is never treated as empty (PROTOCOL R4).
    fn require_shard(&self, shard: ShardId) -> Result<ShardSlot, LaneError> {
        self.journal.check()?;
        self.tables.borrow().slot(shard).ok_or(LaneError::MissingShard { segment: shard.segment })
    }
}

/// Returns the ID of a logical extent of `shard`.
fn logical_extent(shard: ShardId, index: ExtentIndex) -> Result<ExtentId, LaneError> {
    let extent = ExtentId { segment: shard.segment, index };
    if extent.is_pack() || shard.index.0 >= packs::SHARDS_MAX {
        return Err(LaneError::OutOfRange { extent });
    }
    Ok(extent)
}
