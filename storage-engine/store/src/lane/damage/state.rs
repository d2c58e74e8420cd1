//! Which blocks of which shards are uncertain, as recovery replays it and roots store it (PROTOCOL S22).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::format::damage::Repair;
use crate::format::{LaneDamage, Repaired, ShardDamage};
use crate::ids::{Blocks, Delta, ExtentIndex, Layer, LogicalBlock, ShardId};

/// The only layer of a volume that never had a snapshot.
pub(super) const PLAIN: Delta = Delta::single(Layer::BASE);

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

    pub(super) fn is_uncertain(&self, index: ExtentIndex, blocks: Blocks, delta: Delta) -> bool {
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

    pub(super) fn prune_all(&mut self) {
        for index in Vec::from_iter(self.extents.keys().copied()) {
            self.prune(index);
        }
    }

    /// Excludes the layers above `head`. Returns whether anything changed.
    pub(super) fn limit_layers(&mut self, head: Layer) -> bool {
        if self.top.is_some_and(|top| top <= head) {
            return false;
        }
        self.top = Some(head);
        self.prune_all();
        true
    }
}

/// The damage of an open lane.
#[derive(Debug, Default)]
pub(in crate::lane) struct Damage {
    pub(in crate::lane) state: RefCell<LaneDamage>,
    /// Number of the newest [`Record::Damaged`].
    ///
    /// [`Record::Damaged`]: crate::format::Record::Damaged
    newest_damaged_record: Cell<Option<u64>>,
}

impl Damage {
    pub(in crate::lane) fn new(state: LaneDamage) -> Self {
        Self { state: RefCell::new(state), ..Self::default() }
    }

    /// Returns whether no shard is damaged.
    #[inline]
    pub(in crate::lane) fn is_absent(&self) -> bool {
        self.state.borrow().shards.is_empty()
    }

    pub(in crate::lane) fn is_empty(&self) -> bool {
        self.state.borrow().is_empty()
    }

    #[inline]
    pub(in crate::lane) fn contains(&self, shard: ShardId) -> bool {
        self.state.borrow().shards.contains_key(&shard)
    }

    /// Returns the damage section for the next root.
    pub(in crate::lane) fn section(&self) -> Option<LaneDamage> {
        (!self.is_empty()).then(|| self.state.borrow().clone())
    }

    /// Returns whether a replay from `first_record` would damage a shard again. That forgets the list of its extents,
    /// which has no record, so that extents which the volume has gained since would become uncertain.
    pub(in crate::lane) fn is_replayed_from(&self, first_record: u64) -> bool {
        self.newest_damaged_record.get() >= Some(first_record)
    }

    pub(in crate::lane) fn uncertain_layer(
        &self,
        shard: ShardId,
        address: LogicalBlock,
        layers: RangeInclusive<Layer>,
    ) -> Option<Layer> {
        self.state.borrow().shards.get(&shard)?.uncertain_layer(address, layers)
    }

    /// Changes the damage of a shard, if it has any, and removes it once no uncertain block is left.
    pub(super) fn update<T>(&self, shard: ShardId, change: impl FnOnce(&mut ShardDamage) -> T) -> Option<T> {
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
    ///
    /// [`Record::Damaged`]: crate::format::Record::Damaged
    pub(in crate::lane) fn apply_damaged(&self, number: u64, shard: ShardId) {
        self.newest_damaged_record.update(|newest| newest.max(Some(number)));
        let mut state = self.state.borrow_mut();
        if state.shards.get(&shard).is_none_or(|damage| damage.since < number) {
            state.shards.insert(shard, ShardDamage { since: number, ..ShardDamage::default() });
        }
    }

    /// Applies a [`Record::Repaired`], unless the shard has been damaged again since.
    ///
    /// [`Record::Repaired`]: crate::format::Record::Repaired
    pub(in crate::lane) fn apply_repaired(&self, number: u64, repaired: &Repaired) {
        self.update(repaired.shard, |damage| {
            if damage.since <= number {
                damage.top = damage.top.or(repaired.top);
                damage.repair(repaired.index, repaired.blocks, repaired.delta);
            }
        });
    }

    /// Applies the removal of a shard, unless the damage is that of a later one.
    pub(in crate::lane) fn apply_removal(&self, number: u64, shard: ShardId) {
        let mut state = self.state.borrow_mut();
        if state.shards.get(&shard).is_some_and(|damage| damage.since <= number) {
            state.shards.remove(&shard);
        }
    }
}

/// Shrinks a damage section that does not fit its root, by making all blocks of the damaged shards uncertain.
pub(in crate::lane) fn omit_repairs(section: &mut LaneDamage) {
    for damage in section.shards.values_mut() {
        damage.is_listed = false;
        damage.extents = BTreeMap::new();
    }
}
