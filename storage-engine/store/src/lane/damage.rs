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

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use ashlar_io::World;

use super::journal::SpaceClass;
use super::types::{ExtentReport, LaneError, ShardSlot};
use super::{Head, Inner, Lane, Retention};
use crate::checksum::Checksum;
use crate::format::damage::Repair;
use crate::format::{LaneDamage, Record, Repaired, ShardDamage};
use crate::ids::{
    Blocks, Delta, ExtentId, ExtentIndex, Layer, LogicalBlock, SegmentId, ShardId, ShardIndex, Version,
};

/// The only layer of a volume that never had a snapshot.
pub(super) const PLAIN: Delta = Delta::single(Layer::BASE);

/// Whether a shard has uncertain blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShardCondition {
    /// It has none.
    Intact,
    /// It has some, and the listings of its extents include them.
    Damaged,
    /// It has some, but the listings are incomplete until [`Lane::limit_damaged_extents`] is called.
    Unlisted,
}

/// The damage of a lane.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DamageReport {
    /// The shards with uncertain blocks.
    pub shards: Vec<ShardId>,
    /// Whether the lane waits for [`Lane::set_incomplete_segments`].
    pub may_lack_shards: bool,
    /// The segments of which the lane may have lost whole shards.
    pub incomplete_segments: Vec<SegmentId>,
}

impl ShardDamage {
    /// Returns the highest of `layers` in which a block is uncertain.
    fn uncertain_layer(&self, address: LogicalBlock, layers: RangeInclusive<Layer>) -> Option<Layer> {
        let repairs = match self.extents.get(&address.extent) {
            Some(repairs) => &repairs[..],
            None if self.is_listed => return None,
            None => &[],
        };
        let mut layer = self.top.map_or(*layers.end(), |top| top.min(*layers.end()));
        for repair in repairs {
            if repair.delta.contains(layer) && repair.contains(address.block) {
                layer = repair.delta.previous()?;
            }
        }
        layers.contains(&layer).then_some(layer)
    }

    fn is_uncertain(&self, index: ExtentIndex, blocks: Blocks, delta: Delta) -> bool {
        let is_uncertain = |block| {
            let address = LogicalBlock { extent: index, block };
            self.uncertain_layer(address, delta.first()..=delta.last()).is_some()
        };
        // Repairs proceed in ascending order.
        (blocks.first()..blocks.end()).rev().any(is_uncertain)
    }

    pub(super) fn repair(&mut self, index: ExtentIndex, blocks: Blocks, delta: Delta) {
        debug_assert!(!index.is_pack(), "uncertainty is tracked for logical extents");
        if self.is_listed && !self.extents.contains_key(&index) {
            return;
        }
        let repairs = self.extents.entry(index).or_default();
        let found = repairs.binary_search_by(|repair| {
            (delta.last(), delta.first()).cmp(&(repair.delta.last(), repair.delta.first()))
        });
        let position = found.unwrap_or_else(|position| {
            repairs.insert(position, Repair::new(delta));
            position
        });
        repairs[position].add(blocks);
        self.prune(index);
    }

    /// Removes an extent from the list if it has no uncertain blocks.
    fn prune(&mut self, index: ExtentIndex) {
        if self.is_listed && !self.is_uncertain(index, Blocks::ALL, Delta::through(Layer(u32::MAX))) {
            self.extents.remove(&index);
        }
    }

    fn prune_all(&mut self) {
        for index in Vec::from_iter(self.extents.keys().copied()) {
            self.prune(index);
        }
    }

    /// Excludes the layers above `head`. Returns whether anything changed.
    fn limit_layers(&mut self, head: Layer) -> bool {
        if self.top.is_some_and(|top| top <= head) {
            return false;
        }
        self.top = Some(head);
        self.prune_all();
        true
    }
}

/// Shrinks a damage section that does not fit its root, by making all blocks of the damaged shards uncertain.
pub(super) fn omit_repairs(section: &mut LaneDamage) {
    for damage in section.shards.values_mut() {
        damage.is_listed = false;
        damage.extents = BTreeMap::new();
    }
}

/// The damage of an open lane.
#[derive(Debug, Default)]
pub(super) struct Damage {
    pub(super) state: RefCell<LaneDamage>,
    /// Number of the newest [`Record::Damaged`].
    newest_damaged_record: Cell<Option<u64>>,
}

impl Damage {
    pub(super) fn new(state: LaneDamage) -> Self {
        Self { state: RefCell::new(state), ..Self::default() }
    }

    /// Returns whether no shard is damaged.
    #[inline]
    pub(super) fn is_absent(&self) -> bool {
        self.state.borrow().shards.is_empty()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state.borrow().is_empty()
    }

    #[inline]
    pub(super) fn contains(&self, shard: ShardId) -> bool {
        self.state.borrow().shards.contains_key(&shard)
    }

    /// Returns the damage section for the next root.
    pub(super) fn section(&self) -> Option<LaneDamage> {
        (!self.is_empty()).then(|| self.state.borrow().clone())
    }

    /// Returns whether a replay from `first_record` would damage a shard again. That forgets the list of its extents,
    /// which has no record, so that extents which the volume has gained since would become uncertain.
    pub(super) fn is_replayed_from(&self, first_record: u64) -> bool {
        self.newest_damaged_record.get() >= Some(first_record)
    }

    pub(super) fn uncertain_layer(
        &self,
        shard: ShardId,
        address: LogicalBlock,
        layers: RangeInclusive<Layer>,
    ) -> Option<Layer> {
        self.state.borrow().shards.get(&shard)?.uncertain_layer(address, layers)
    }

    /// Changes the damage of a shard, if it has any, and removes it once no uncertain block is left.
    fn update<T>(&self, shard: ShardId, change: impl FnOnce(&mut ShardDamage) -> T) -> Option<T> {
        let mut state = self.state.borrow_mut();
        let damage = state.shards.get_mut(&shard)?;
        let result = change(damage);
        if damage.is_listed && damage.extents.is_empty() {
            state.shards.remove(&shard);
            tracing::debug!(%shard, "shard has no uncertain blocks left");
        }
        Some(result)
    }

    /// Applies a [`Record::Damaged`], unless the root already reflects it.
    pub(super) fn apply_damaged(&self, number: u64, shard: ShardId) {
        self.newest_damaged_record.update(|newest| newest.max(Some(number)));
        let mut state = self.state.borrow_mut();
        if state.shards.get(&shard).is_none_or(|damage| damage.since < number) {
            state.shards.insert(shard, ShardDamage { since: number, ..ShardDamage::default() });
        }
    }

    /// Applies a [`Record::Repaired`], unless the shard has been damaged again since.
    pub(super) fn apply_repaired(&self, number: u64, repaired: &Repaired) {
        self.update(repaired.shard, |damage| {
            if damage.since <= number {
                damage.top = damage.top.or(repaired.top);
                damage.repair(repaired.index, repaired.blocks, repaired.delta);
            }
        });
    }

    /// Applies the removal of a shard, unless the damage is that of a later one.
    pub(super) fn apply_removal(&self, number: u64, shard: ShardId) {
        let mut state = self.state.borrow_mut();
        if state.shards.get(&shard).is_some_and(|damage| damage.since <= number) {
            state.shards.remove(&shard);
        }
    }
}

impl<W: World> Inner<W> {
    pub(super) fn shard_id(&self, slot: ShardSlot) -> Option<ShardId> {
        Some(self.tables.borrow().shards.get(&slot)?.id)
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
        let found = match owner.and_then(|slot| self.shard_id(slot)) {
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
        Err(LaneError::Mismatch { extent, blocks: bad.into_iter().collect(), suspect: false })
    }

    /// Adds the extents with uncertain blocks in `delta` to a sorted listing. They count as suspect, and as changed by
    /// the newest version that may have been lost, so that a resync neither skips nor frees them (PROTOCOL R5).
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
            let report = ExtentReport { index, last, suspect: true };
            match reports.binary_search_by_key(&index, |report| report.index) {
                Ok(found) => reports[found] = ExtentReport { last: last.max(reports[found].last), ..report },
                Err(position) => reports.insert(position, report),
            }
        }
    }

    fn limit_damaged_layers(&self, shard: ShardId, head: Layer) {
        if self.damage.update(shard, |damage| damage.limit_layers(head)) == Some(true) {
            self.request_checkpoint();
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
        self.request_checkpoint();
    }

    pub(super) fn forget_damage(&self, slot: ShardSlot) {
        if let Some(shard) = self.shard_id(slot) {
            self.damage.apply_removal(u64::MAX, shard);
        }
    }
}

impl<W: World> Lane<W> {
    /// Returns whether a shard has uncertain blocks.
    #[inline]
    pub fn condition(&self, shard: ShardId) -> ShardCondition {
        match self.0.damage.state.borrow().shards.get(&shard) {
            None => ShardCondition::Intact,
            Some(damage) if damage.is_listed => ShardCondition::Damaged,
            Some(_) => ShardCondition::Unlisted,
        }
    }

    /// Returns what the lane has lost and not yet repaired.
    pub fn damage(&self) -> DamageReport {
        let state = self.0.damage.state.borrow();
        DamageReport {
            shards: state.shards.keys().copied().collect(),
            may_lack_shards: state.may_lack_shards,
            incomplete_segments: state.segments.iter().copied().collect(),
        }
    }

    /// Tells a damaged shard the indices of all extents that it can have. Only the first call has an effect.
    pub fn limit_damaged_extents(&self, shard: ShardId, extents: impl IntoIterator<Item = ExtentIndex>) {
        if self.condition(shard) != ShardCondition::Unlisted {
            return;
        }
        self.0.damage.update(shard, |damage| {
            let mut repairs = std::mem::take(&mut damage.extents);
            for index in extents {
                damage.extents.insert(index, repairs.remove(&index).unwrap_or_default());
            }
            damage.is_listed = true;
            damage.prune_all();
        });
        self.0.request_checkpoint();
    }

    /// Tells a damaged shard that no view is above `head`, which the caller must have learned after the lane was
    /// opened. Requests without a layer imply that the volume has none.
    pub fn limit_damaged_layers(&self, shard: ShardId, head: Layer) {
        self.0.limit_damaged_layers(shard, head);
    }

    /// Makes uncertain blocks readable after a completed change has replaced them in `delta`, or with `None` in a
    /// volume without layers. Completes when the record is written.
    ///
    /// # Errors
    /// Fails if the lane has stopped.
    pub async fn mark_repaired(
        &self,
        shard: ShardId,
        delta: Option<Delta>,
        index: ExtentIndex,
        blocks: Blocks,
    ) -> Result<(), LaneError> {
        let inner = &self.0;
        if delta.is_none() {
            inner.limit_damaged_layers(shard, Layer::BASE);
        }
        let delta = delta.unwrap_or(PLAIN);
        let found =
            inner.damage.update(shard, |damage| (damage.is_uncertain(index, blocks, delta), damage.top));
        let Some((is_uncertain, top)) = found else { return Ok(()) };
        if !is_uncertain {
            return Ok(());
        }
        // If a crash undid the change but not its repair record, the uncertain contents would be served.
        inner.wait_for_recovery_result().await?;
        inner.flush().await?;
        inner.journal.wait_for_space(SpaceClass::Ordinary).await?;
        debug_assert!(!inner.journal.is_in_doubt(), "no later recovery can undo the repair");
        let repaired = Repaired { shard, index, blocks, delta, top };
        let ticket = inner.journal.append(&Record::Repaired(repaired));
        inner.damage.apply_repaired(ticket.record, &repaired);
        ticket.done();
        inner.journal.wait_durable(&ticket).await
    }

    /// Forgets the uncertainty that no view in `retention` can see any more. A deleted snapshot may have been the only
    /// view of an uncertain block, which no read would then ever repair.
    pub(super) async fn forget_hidden_damage(
        &self,
        shard: ShardId,
        retention: &Retention,
    ) -> Result<(), LaneError> {
        if retention.head == Head::Deleted
            && let Some(&last) = retention.snapshots.last()
        {
            self.limit_damaged_layers(shard, last);
        }
        let extents = self.0.damage.update(shard, |damage| Vec::from_iter(damage.extents.keys().copied()));
        let Some(extents) = extents else { return Ok(()) };
        for index in extents {
            for delta in retention.deltas() {
                let is_affected = |damage: &mut ShardDamage| damage.is_uncertain(index, Blocks::ALL, delta);
                if self.0.damage.update(shard, is_affected) != Some(true) {
                    continue;
                }
                let checksums = self.delta_checksums(shard, delta, index).await?;
                let mut first = 0;
                for run in checksums.chunk_by(|a, b| (*a == Checksum::LOST) == (*b == Checksum::LOST)) {
                    let count = run.len() as u32;
                    if run[0] != Checksum::LOST
                        && let Some(certain) = Blocks::new(first, count)
                    {
                        self.mark_repaired(shard, Some(delta), index, certain).await?;
                    }
                    first += count;
                }
            }
        }
        Ok(())
    }

    /// Names the segments that may have had shards in a lane that may lack some, before any shard is added. Their
    /// missing shards must be added to this lane, where they start out damaged.
    pub fn set_incomplete_segments(&self, segments: impl IntoIterator<Item = SegmentId>) {
        let mut state = self.0.damage.state.borrow_mut();
        if std::mem::take(&mut state.may_lack_shards) {
            state.segments.extend(segments);
            self.0.request_checkpoint();
        }
    }

    /// Forgets the incomplete segments for which `is_freed` returns true.
    pub fn forget_incomplete_segments(&self, is_freed: impl Fn(SegmentId) -> bool) {
        self.0.damage.state.borrow_mut().segments.retain(|segment| !is_freed(*segment));
    }
}
