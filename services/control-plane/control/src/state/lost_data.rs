//! The views of volumes that lost blocks affect.

use std::collections::BTreeSet;

use super::integrity::LostRange;
use super::{Integrity, Replica, Snapshot, State, Volume};
use crate::ids::{Layer, VolumeId};

/// A lost range that affects a volume, with the volume that holds the blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LostData<'a> {
    /// The volume itself, or an ancestor.
    pub owner: VolumeId,
    /// The oldest snapshot of the owner that contains the blocks, or `None` if only its head does.
    pub snapshot: Option<&'a Snapshot>,
    /// The blocks.
    pub range: LostRange,
}

impl State {
    /// Returns the lost ranges of a volume's head and snapshots, and then those of the snapshots that it inherits from.
    /// The control plane does not know whether a later layer has overwritten them.
    pub fn lost_data<'a>(&'a self, id: VolumeId, volume: &'a Volume) -> Vec<LostData<'a>> {
        let inherited = volume.ancestors().into_iter().filter_map(|ancestor| {
            Some((ancestor.volume, self.volumes.get(&ancestor.volume)?, ancestor.layer))
        });
        let mut found = Vec::new();
        for (owner, holder, newest) in [(id, volume, Layer(u32::MAX))].into_iter().chain(inherited) {
            for &range in holder.integrity.lost.iter().filter(|range| range.layer <= newest) {
                let snapshot = holder.history.snapshots.range(range.layer..).next().map(|(_, item)| item);
                found.push(LostData { owner, snapshot, range });
            }
        }
        found
    }

    /// Returns the volumes that hold the data of a volume and of its snapshots: itself and its ancestors.
    pub fn data_holders(&self, id: VolumeId) -> BTreeSet<VolumeId> {
        let Some(volume) = self.volumes.get(&id) else { return BTreeSet::new() };
        volume.ancestors().into_iter().map(|ancestor| ancestor.volume).chain([id]).collect()
    }
}

impl Integrity {
    /// Returns whether a replica may have the writes that the in-sync ones have lost.
    pub(crate) fn is_newer(&self, replica: &Replica) -> bool {
        replica.in_sync.is_none() && !replica.is_blank && self.newer_pools.contains(&replica.pool)
    }
}
