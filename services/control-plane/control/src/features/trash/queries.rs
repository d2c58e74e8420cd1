//! Queries about the volumes in the trash (CONTROL C62).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::{TrashEntry, TrashRef};
use crate::ids::VolumeId;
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
}

impl Volume {
    /// Returns whether the volume was purged, and its primary has yet to report what its snapshots still hold.
    pub fn is_reclaiming_head(&self) -> bool {
        let history = &self.history;
        !self.has_head() && !self.is_flattening() && history.reported_revision != history.revision
    }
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
pub(super) fn purge_order<'a>(state: &'a State, weight: impl Fn(&Volume) -> u64) -> Vec<TrashedVolume<'a>> {
    // The weight of a volume's project at the time when the volume is its oldest.
    let mut sums = BTreeMap::<&str, u64>::new();
    let mut weighted = Vec::new();
    for trashed in trashed(state).into_iter().rev() {
        let sum = sums.entry(trashed.volume.project()).or_default();
        *sum = sum.saturating_add(weight(trashed.volume));
        weighted.push((*sum, trashed));
    }
    weighted.sort_by_key(|(sum, trashed)| (Reverse(*sum), trashed.entry.position, trashed.id));
    weighted.into_iter().map(|(_, trashed)| trashed).collect()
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
        || state.volumes.values().any(|volume| volume.is_trashed() || volume.is_reclaiming_head())
}
