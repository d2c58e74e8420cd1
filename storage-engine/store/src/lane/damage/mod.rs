//! Damaged shards: blocks that are *uncertain* because metadata that may have described them was lost (PROTOCOL S22).
//!
//! A checksum cannot reveal such a loss. If a zero record is gone, the old data still matches its old checksum, and if
//! a table entry is gone, the extent looks unwritten. The lane therefore keeps a separate record of uncertain blocks
//! and lays it over all reads and listings, where they appear as lost (S4). Nothing else changes: the damage needs no
//! space, and the last known contents stay available to an operator.
//!
//! Uncertainty is tracked per layer, because a lost cell may have hidden an older version. A read is certain if every
//! layer from the version that it found up to its view is. For example, with snapshots 0 and 1 and the head in layer 2,
//! a host write makes its blocks certain in layer 2. The head can read them, and so can later snapshots, but snapshot
//! 1 cannot until layer 1 has been repaired, and layer 0 too if layer 1 has no version.
//!
//! Recovery knows neither the size of a shard nor its layers, so at first all extents and layers are uncertain. The
//! callers narrow that down with [`Lane::limit_damaged_extents`] and [`Lane::limit_damaged_layers`], and report each
//! change with [`Lane::mark_repaired`]. The shard is intact again when no uncertain block is left.
//!
//! [`Lane::limit_damaged_extents`]: crate::lane::Lane::limit_damaged_extents
//! [`Lane::limit_damaged_layers`]: crate::lane::Lane::limit_damaged_layers
//! [`Lane::mark_repaired`]: crate::lane::Lane::mark_repaired

pub(super) mod state;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::rc::Rc;

use ashlar_io::World;

use self::state::{Damage, PLAIN};
use super::base::LaneBase;
use super::journal::{Journal, SpaceClass};
use super::log::WriteLog;
use super::tables::Tables;
use super::types::{ExtentReport, LaneError};
use crate::format::shard::ShardSlot;
use crate::format::{Record, Repaired, ShardDamage};
use crate::ids::{
    Blocks, Delta, ExtentId, ExtentIndex, Layer, LogicalBlock, SegmentId, ShardId, ShardIndex, Version,
};

/// Whether a shard has uncertain blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShardCondition {
    /// It has none.
    Intact,
    /// It has some, and the listings of its extents include them.
    Damaged,
    /// It has some, but the listings are incomplete until [`Lane::limit_damaged_extents`] is called.
    ///
    /// [`Lane::limit_damaged_extents`]: crate::lane::Lane::limit_damaged_extents
    Unlisted,
}

/// The damage of a lane.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DamageReport {
    /// The shards with uncertain blocks.
    pub shards: Vec<ShardId>,
    /// Whether the lane waits for [`Lane::set_incomplete_segments`].
    ///
    /// [`Lane::set_incomplete_segments`]: crate::lane::Lane::set_incomplete_segments
    pub may_lack_shards: bool,
    /// The segments of which the lane may have lost whole shards.
    pub incomplete_segments: Vec<SegmentId>,
}

/// Lays the damage of a lane over its reads and listings, and journals the changes to it.
pub(super) struct DamageTracker<W: World> {
    journal: Rc<Journal<W>>,
    log: Rc<WriteLog<W>>,
    tables: Rc<RefCell<Tables>>,
    damage: Damage,
}

impl<W: World> DamageTracker<W> {
    pub(super) fn new(base: &LaneBase<W>, damage: Damage) -> Rc<Self> {
        Rc::new(Self {
            journal: Rc::clone(&base.journal),
            log: Rc::clone(&base.log),
            tables: Rc::clone(&base.tables),
            damage,
        })
    }

    /// Returns the damaged shard to which an extent belongs, if any.
    fn damaged_shard_of(&self, id: ExtentId) -> Option<ShardId> {
        let state = self.damage.state.borrow();
        let shard = |index| ShardId { segment: id.segment, index };
        let mut shards = state.shards.range(shard(ShardIndex::FIRST)..=shard(ShardIndex::MAX));
        let owner = {
            let tables = self.tables.borrow();
            tables.find(id).map(|extent| tables.info(extent).shard)
        };
        let found = match owner.and_then(|slot| self.tables.borrow().shard_id(slot)) {
            Some(owner) => shards.find(|(shard, _)| **shard == owner),
            // The lane does not know how extents are assigned to shards, except from the lists.
            None => shards.find(|(_, damage)| !damage.is_listed || damage.extents.contains_key(&id.index)),
        };
        found.map(|(shard, _)| *shard)
    }

    /// Returns which of `blocks` are uncertain, for a request that shows that the volume has no layers.
    pub(super) fn uncertain_blocks(&self, id: ExtentId, blocks: Blocks) -> Vec<u32> {
        if id.is_pack() {
            return Vec::new();
        }
        let Some(shard) = self.damaged_shard_of(id) else { return Vec::new() };
        self.limit_damaged_layers(shard, Layer::BASE);
        let is_uncertain = |block: &u32| {
            let address = LogicalBlock { extent: id.index, block: *block };
            self.damage.uncertain_layer(shard, address, Layer::BASE..=Layer::BASE).is_some()
        };
        (blocks.first()..blocks.end()).filter(is_uncertain).collect()
    }

    /// Adds the uncertain blocks to the result of a read.
    #[cold]
    pub(super) fn fail_uncertain<T>(
        &self,
        extent: ExtentId,
        blocks: Blocks,
        result: Result<T, LaneError>,
    ) -> Result<T, LaneError> {
        let mut bad = BTreeSet::from_iter(self.uncertain_blocks(extent, blocks));
        if bad.is_empty() {
            return result;
        }
        if let Err(LaneError::Mismatch { blocks, .. }) = result {
            bad.extend(blocks);
        }
        Err(LaneError::Mismatch { extent, blocks: bad.into_iter().collect() })
    }

    /// Adds the extents with uncertain blocks in `delta` to a sorted listing. They count as changed by the newest
    /// version that may have been lost, so that a resync neither skips nor frees them (PROTOCOL R5).
    pub(super) fn add_uncertain_extents(
        &self,
        slot: ShardSlot,
        delta: Delta,
        reports: &mut Vec<ExtentReport>,
    ) {
        debug_assert!(reports.is_sorted_by_key(|report| report.index), "the listing is sorted");
        let state = self.damage.state.borrow();
        let tables = self.tables.borrow();
        let Some(shard) = tables.shards.get(&slot) else { return };
        let Some(damage) = state.shards.get(&shard.id) else { return };
        let last = damage.version.unwrap_or(shard.committed);
        for &index in damage.extents.keys().filter(|index| damage.is_uncertain(**index, Blocks::ALL, delta)) {
            let report = ExtentReport { index, last, is_uncertain: true };
            match reports.binary_search_by_key(&index, |report| report.index) {
                Ok(found) => reports[found] = ExtentReport { last: last.max(reports[found].last), ..report },
                Err(position) => reports.insert(position, report),
            }
        }
    }

    /// Takes the first new commit watermark as the bound of the lost versions. It comes from a takeover or resync that
    /// began after the lane was opened (PROTOCOL R3).
    #[cold]
    pub(super) fn limit_damaged_versions(&self, slot: ShardSlot, version: Version) {
        let tables = self.tables.borrow();
        if let Some(shard) = tables.shards.get(&slot)
            && shard.committed < version
        {
            self.damage.update(shard.id, |damage| {
                damage.version.get_or_insert(version);
            });
        }
    }

    /// Marks a shard that is about to be added as damaged if the lane may have had it before.
    pub(super) fn damage_if_recreated(&self, shard: ShardId) {
        if self.damage.state.borrow().segments.contains(&shard.segment) {
            let ticket = self.journal.append(&Record::Damaged { shard });
            self.damage.apply_damaged(ticket.record, shard);
            ticket.done();
        }
    }

    /// Marks `extents` of an open lane's shard as uncertain in `layers`. The journal must have space.
    pub(super) fn damage_cells(
        &self,
        slot: ShardSlot,
        extents: BTreeSet<ExtentIndex>,
        layers: RangeInclusive<Layer>,
    ) {
        let (oldest, top) = layers.into_inner();
        let state = self.tables.borrow().shards.get(&slot).map(|state| (state.id, state.newest_version()));
        let Some((shard, version)) = state else { return };
        let known =
            ShardDamage { version: Some(version), top: Some(top), is_listed: true, ..Default::default() };
        let earlier = self.damage.state.borrow().shards.get(&shard).cloned().unwrap_or(known);
        // The freed cells will be reused, so the next recovery must not trust the map even if it can read it.
        let ticket = self.journal.append(&Record::Damaged { shard });
        self.damage.apply_damaged(ticket.record, shard);
        ticket.done();
        self.damage.update(shard, |damage| {
            *damage = ShardDamage {
                since: ticket.record,
                version: earlier.version.map(|earlier| earlier.max(version)),
                top: earlier.top.map(|earlier| earlier.max(top)),
                is_listed: earlier.is_listed,
                extents: earlier.extents.keys().chain(&extents).map(|index| (*index, Vec::new())).collect(),
            };
            if !earlier.is_listed {
                return;
            }
            let Some(last) = Delta::single(oldest).previous() else { return };
            for index in extents.iter().filter(|index| !earlier.extents.contains_key(index)) {
                damage.repair(*index, Blocks::ALL, Delta::through(last));
            }
        });
        self.journal.request_checkpoint();
    }

    /// Returns the uncertain blocks of a shard that is moving to another lane.
    pub(super) fn export_damage(&self, shard: ShardId) -> Option<ShardDamage> {
        self.damage.state.borrow().shards.get(&shard).cloned()
    }

    /// Gives an incoming shard the uncertain blocks of its source. Until a root has them, a crash makes all its blocks
    /// uncertain. The journal must have space.
    pub(super) fn import_damage(&self, shard: ShardId, source: ShardDamage) {
        // A recovery from an older root must not take the shard for intact.
        let ticket = self.journal.append(&Record::Damaged { shard });
        self.damage.apply_damaged(ticket.record, shard);
        ticket.done();
        self.damage.update(shard, |damage| *damage = ShardDamage { since: ticket.record, ..source });
    }

    pub(super) fn forget_damage(&self, slot: ShardSlot) {
        let shard = self.tables.borrow().shard_id(slot);
        if let Some(shard) = shard {
            self.damage.apply_removal(u64::MAX, shard);
        }
    }

    /// Implements [`crate::lane::Lane::condition`].
    #[inline]
    pub(super) fn condition(&self, shard: ShardId) -> ShardCondition {
        match self.damage.state.borrow().shards.get(&shard) {
            None => ShardCondition::Intact,
            Some(damage) if damage.is_listed => ShardCondition::Damaged,
            Some(_) => ShardCondition::Unlisted,
        }
    }

    /// Implements [`crate::lane::Lane::damage`].
    pub(super) fn damage(&self) -> DamageReport {
        let state = self.damage.state.borrow();
        DamageReport {
            shards: state.shards.keys().copied().collect(),
            may_lack_shards: state.may_lack_shards,
            incomplete_segments: state.segments.iter().copied().collect(),
        }
    }

    /// Implements [`crate::lane::Lane::limit_damaged_extents`].
    pub(super) fn limit_damaged_extents(
        &self,
        shard: ShardId,
        extents: impl IntoIterator<Item = ExtentIndex>,
    ) {
        if self.condition(shard) != ShardCondition::Unlisted {
            return;
        }
        self.damage.update(shard, |damage| {
            let mut repairs = std::mem::take(&mut damage.extents);
            for index in extents {
                damage.extents.insert(index, repairs.remove(&index).unwrap_or_default());
            }
            damage.is_listed = true;
            damage.prune_all();
        });
        self.journal.request_checkpoint();
    }

    /// Implements [`crate::lane::Lane::limit_damaged_layers`].
    pub(super) fn limit_damaged_layers(&self, shard: ShardId, head: Layer) {
        if self.damage.update(shard, |damage| damage.limit_layers(head)) == Some(true) {
            self.journal.request_checkpoint();
        }
    }

    /// Implements [`crate::lane::Lane::mark_repaired`].
    pub(super) async fn mark_repaired(
        &self,
        shard: ShardId,
        delta: Option<Delta>,
        index: ExtentIndex,
        blocks: Blocks,
    ) -> Result<(), LaneError> {
        if delta.is_none() {
            self.limit_damaged_layers(shard, Layer::BASE);
        }
        let delta = delta.unwrap_or(PLAIN);
        let found =
            self.damage.update(shard, |damage| (damage.is_uncertain(index, blocks, delta), damage.top));
        let Some((is_uncertain, top)) = found else { return Ok(()) };
        if !is_uncertain {
            return Ok(());
        }
        // If a crash undid the change but not its repair record, the uncertain contents would be served.
        self.journal.wait_for_recovery_result().await?;
        self.log.flush().await?;
        self.journal.wait_for_space(SpaceClass::Ordinary).await?;
        debug_assert!(!self.journal.is_in_doubt(), "no later recovery can undo the repair");
        let repaired = Repaired { shard, index, blocks, delta, top };
        let ticket = self.journal.append(&Record::Repaired(repaired));
        self.damage.apply_repaired(ticket.record, &repaired);
        ticket.done();
        self.journal.wait_durable(&ticket).await
    }

    /// Implements [`crate::lane::Lane::set_incomplete_segments`].
    pub(super) fn set_incomplete_segments(&self, segments: impl IntoIterator<Item = SegmentId>) {
        let mut state = self.damage.state.borrow_mut();
        if std::mem::take(&mut state.may_lack_shards) {
            state.segments.extend(segments);
            self.journal.request_checkpoint();
        }
    }

    /// Implements [`crate::lane::Lane::forget_incomplete_segments`].
    pub(super) fn forget_incomplete_segments(&self, is_freed: impl Fn(SegmentId) -> bool) {
        self.damage.state.borrow_mut().segments.retain(|segment| !is_freed(*segment));
    }

    /// Returns the damage itself, for lookups, checkpoints and recovery.
    #[inline]
    pub(super) fn state(&self) -> &Damage {
        &self.damage
    }

    /// Returns the listed extents of a shard, if it is damaged.
    pub(super) fn damaged_extents(&self, shard: ShardId) -> Option<Vec<ExtentIndex>> {
        self.damage.update(shard, |damage| Vec::from_iter(damage.extents.keys().copied()))
    }

    /// Returns whether any block of a logical extent is uncertain in `delta`.
    pub(super) fn has_uncertain_blocks(&self, shard: ShardId, index: ExtentIndex, delta: Delta) -> bool {
        self.damage.update(shard, |damage| damage.is_uncertain(index, Blocks::ALL, delta)) == Some(true)
    }
}
