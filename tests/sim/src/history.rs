//! Everything that hosts have observed of one volume.

use std::collections::BTreeMap;

use ashlar_control::ids::{Instance, VolumeId};
use ashlar_control::state::Volume;
use ashlar_io::PrimaryEpoch;
use ashlar_sim::model::{Durability, Model};

use crate::oracle::Oracle;

/// Blocks used at the start of each extent, unless the run is dense. Kept small so that requests often overlap.
pub(crate) const BLOCKS: u64 = 4;

/// What happened to the writes of a process that is no longer running.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    Killed,
    /// Its machine has also lost power with a volatile write cache.
    LostCache,
}

#[derive(Clone)]
pub(crate) struct History {
    /// Addressed by block number within the volume.
    pub(crate) model: Model,
    /// Number of times that unflushed writes may have been lost.
    pub(crate) cache_losses: u64,
    /// The highest primary epoch assigned to each instance.
    pub(crate) epochs: BTreeMap<Instance, PrimaryEpoch>,
    /// The highest primary epoch whose takeover is known to have finished.
    pub(crate) served_epoch: PrimaryEpoch,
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
            served_epoch: PrimaryEpoch::ZERO,
            writes: BTreeMap::new(),
            may_be_deleted: false,
        }
    }

    /// Records a committed configuration. Unflushed writes may be lost only if every in-sync replica of a segment has
    /// lost its cache, or if some have and the others have crashed and their copies are damaged.
    pub(crate) fn observe(
        &mut self,
        id: VolumeId,
        volume: &Volume,
        ended: &BTreeMap<Instance, Ending>,
        oracle: Option<&Oracle>,
    ) {
        if let Some(primary) = volume.primary {
            self.epochs.insert(primary.instance, volume.primary_epoch);
        }
        for (index, segment) in volume.segments.iter().enumerate() {
            let members = || segment.replicas.values().filter_map(|replica| replica.in_sync);
            let has_lost_cache = |instance| ended.get(&instance) == Some(&Ending::LostCache);
            if members().all(has_lost_cache) {
                self.cache_losses += 1;
                self.model.lose_cache();
            } else if members().any(has_lost_cache) && members().all(|instance| ended.contains_key(&instance))
            {
                let mut kept = Vec::new();
                for (replica_id, replica) in &segment.replicas {
                    if replica.in_sync.is_some_and(|instance| !has_lost_cache(instance)) {
                        kept.push(*replica_id);
                    }
                }
                let damaged =
                    oracle.map(|oracle| oracle.damaged_unflushed_blocks(id, index, &kept, &self.model));
                self.model.lose_cache_of(&damaged.unwrap_or_default());
            }
        }
    }
}
