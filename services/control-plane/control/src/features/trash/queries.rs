//! Queries about the volumes in the trash (CONTROL C62).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::{TrashEntry, TrashRef};
use crate::ids::{PoolId, VolumeId};
use crate::recovery;
use crate::state::{State, VolumeKey};
use crate::volumes::{Presence, Volume};

/// A volume in the trash.
#[derive(Debug, Clone, Copy)]
pub struct TrashedVolume<'a> {
    pub id: VolumeId,
    pub volume: &'a Volume,
    pub entry: &'a TrashEntry,
}

impl TrashedVolume<'_> {
    /// Returns the form in which commands name this stay in the trash.
    pub fn reference(&self) -> TrashRef {
        TrashRef { volume: self.id, epoch: self.entry.epoch }
    }

    /// Returns the bytes that all its replicas are charged.
    pub fn held_bytes(&self) -> u64 {
        self.volume.space_by_pool().into_values().fold(0, u64::saturating_add)
    }

    /// Returns whether its recorded age has reached [`TrashSettings::minimum_s`](super::TrashSettings::minimum_s).
    pub(super) fn is_old(&self, state: &State) -> bool {
        state.trash_ages_s.get(&self.id).is_some_and(|age_s| *age_s >= state.trash.minimum_s())
    }

    /// Returns whether it is known to have no data, no snapshots and no source.
    pub(super) fn is_empty(&self) -> bool {
        let volume = self.volume;
        volume.is_plain()
            && !volume.awaits_usage_report()
            && volume.segments.iter().all(|segment| segment.history.usage.allocated_bytes == 0)
    }
}

/// Returns whether a deleted volume keeps its former charge until its primary has reported what it still holds.
pub(super) fn is_releasing_space(volume: &Volume) -> bool {
    volume.is_hidden() && !volume.is_flattening() && volume.awaits_usage_report()
}

/// Returns whether nodes have yet to report after a recovery. They free no deleted volume until then.
pub(super) fn is_recovering(state: &State) -> bool {
    !recovery::unreported_nodes(state).is_empty()
}

/// Returns the volumes in the trash, oldest first. Those that await adoption are left out.
pub fn trashed(state: &State) -> Vec<TrashedVolume<'_>> {
    let candidates = state.volumes_with([VolumeKey::Trashed]);
    let mut all = Vec::from_iter(candidates.filter_map(|(id, _)| trashed_volume(state, id)));
    all.sort_by_key(|trashed| (trashed.entry.position, trashed.id));
    all
}

/// Returns the volumes in the trash in the order in which they are purged early. The next is always the oldest of
/// the project whose volumes have the most `weight`, so a project that fills the trash displaces its own volumes
/// (CONTROL C67).
pub(super) fn purge_order<'a>(
    state: &'a State,
    weight: impl Fn(&TrashedVolume<'a>) -> u64,
) -> Vec<TrashedVolume<'a>> {
    // The weight of a volume's project at the time when the volume is its oldest.
    let mut sums = BTreeMap::<&str, u64>::new();
    let mut weighted = Vec::new();
    for trashed in trashed(state).into_iter().rev() {
        let sum = sums.entry(trashed.volume.project()).or_default();
        *sum = sum.saturating_add(weight(&trashed));
        weighted.push((*sum, trashed));
    }
    weighted.sort_by_key(|(sum, trashed)| (Reverse(*sum), trashed.entry.position, trashed.id));
    weighted.into_iter().map(|(_, trashed)| trashed).collect()
}

/// Returns the volumes that may be purged for their space, in order of preference.
pub fn purgeable(state: &State) -> Vec<TrashedVolume<'_>> {
    let mut all = purge_order(state, |trashed| trashed.held_bytes());
    all.retain(|trashed| trashed.is_old(state));
    all
}

/// Returns the bytes that the trash is charged in a pool.
pub(crate) fn bytes_in_pool(state: &State, pool: PoolId) -> u64 {
    trashed(state).iter().filter_map(|trashed| trashed.volume.space_by_pool().remove(&pool)).sum()
}

/// Looks up a volume in the trash.
pub fn trashed_volume(state: &State, id: VolumeId) -> Option<TrashedVolume<'_>> {
    let volume = state.volumes.get(&id)?;
    let Presence::Trashed(entry) = &volume.presence else { return None };
    Some(TrashedVolume { id, volume, entry })
}

/// Returns the volumes whose conditions are those of the cluster. No host depends on the ones in the trash.
pub(crate) fn monitored_volumes(state: &State) -> impl Iterator<Item = VolumeId> {
    let adopted = state.volumes.iter().filter(|(_, volume)| !volume.is_trashed()).map(|(id, _)| id);
    adopted.chain(state.adoptions.keys()).copied()
}

/// Returns whether deleted volumes have space that they could give back, or are giving back.
pub fn has_deleted_data(state: &State) -> bool {
    !state.tombstones.is_empty()
        || state.volumes.values().any(|volume| volume.is_trashed() || is_releasing_space(volume))
}
