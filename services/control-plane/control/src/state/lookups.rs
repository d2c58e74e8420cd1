//! Lookups of volumes through the index.

use super::{State, VolumeKey};
use crate::ids::VolumeId;
use crate::volumes::Volume;

impl State {
    /// Makes the indexes catch up with the volumes and series, which keeps lookups cheap.
    pub(crate) fn update_index(&mut self) {
        self.volume_index.update(&self.volumes);
        self.backups.update_index();
    }

    /// Returns a superset of the volumes that have one of `keys`, in the order of their IDs.
    pub(crate) fn volumes_with<'k, K: IntoIterator<Item = VolumeKey<'k>>>(
        &self,
        keys: K,
    ) -> impl Iterator<Item = (VolumeId, &Volume)> + use<'_, K> {
        let ids = self.volume_index.candidates(&self.volumes, keys);
        ids.into_iter().filter_map(|id| Some((id, self.volumes.get(&id)?)))
    }

    /// Like [`Self::volumes_with`], followed by all volumes that await adoption.
    pub(crate) fn known_volumes_with<'k, K: IntoIterator<Item = VolumeKey<'k>>>(
        &self,
        keys: K,
    ) -> impl Iterator<Item = (VolumeId, &Volume)> + use<'_, K> {
        self.volumes_with(keys).chain(self.adoptions.iter().map(|(id, item)| (*id, &item.newest.volume)))
    }

    /// Returns whether the index has what a new one would.
    pub(crate) fn has_accurate_index(&self) -> bool {
        self.volume_index.is_accurate(&self.volumes)
    }
}
