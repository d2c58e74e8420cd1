//! Everything that hosts have observed of one volume.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_control::ids::Instance;
use ashlar_control::state::{Segment, Volume};
use ashlar_sim::model::{Durability, Model};

/// Blocks used at the start of each extent. Kept small so that requests often overlap.
pub(crate) const BLOCKS: u64 = 4;

#[derive(Clone)]
pub(crate) struct History {
    /// Addressed by block number within the volume.
    pub(crate) model: Model,
    /// Number of times that unflushed writes may have been lost.
    pub(crate) cache_losses: u64,
    /// The highest primary epoch assigned to each instance.
    pub(crate) epochs: BTreeMap<Instance, u32>,
    /// The highest primary epoch whose takeover is known to have finished.
    pub(crate) served_epoch: u32,
    /// Number of acknowledged data writes, by the first block of their extent.
    pub(crate) writes: BTreeMap<u64, u64>,
    /// Whether the operator has requested the volume's deletion.
    pub(crate) may_be_deleted: bool,
}

impl History {
    pub(crate) fn new(durability: Durability) -> Self {
        Self {
            model: Model::new(durability),
            cache_losses: 0,
            epochs: BTreeMap::new(),
            served_epoch: 0,
            writes: BTreeMap::new(),
            may_be_deleted: false,
        }
    }

    /// Records a committed configuration. Unflushed writes may be lost only if every in-sync replica of a segment has
    /// lost its cache (PROTOCOL R19).
    pub(crate) fn observe(&mut self, volume: &Volume, lost_caches: &BTreeSet<Instance>) {
        self.epochs.extend(volume.primary.map(|primary| (primary.instance, volume.primary_epoch)));
        let is_exposed = |segment: &Segment| {
            segment
                .replicas
                .values()
                .filter_map(|replica| replica.in_sync)
                .all(|instance| lost_caches.contains(&instance))
        };
        if volume.segments.iter().any(is_exposed) {
            self.cache_losses += 1;
            self.model.lose_cache();
        }
    }
}
