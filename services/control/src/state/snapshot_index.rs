//! Finds the volumes that have a snapshot without visiting all others.
//!
//! The index is derived from the volumes and never stored. It remembers the version of the table that it describes, and
//! a lookup also returns whatever has changed since. It is therefore correct however the table is modified.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use uuid::Uuid;

use super::{Snapshot, Volume};
use crate::ids::{SnapshotId, VolumeId};

/// What a snapshot is looked up by.
#[derive(Debug, Clone, Copy)]
pub enum SnapshotKey<'a> {
    /// Its ID, which the members of a group share.
    Id(SnapshotId),
    /// Its name, likewise.
    Name(&'a str),
    /// Whether it is [temporary](Snapshot::is_temporary).
    Temporary,
}

impl<'a> SnapshotKey<'a> {
    fn of(snapshot: &'a Snapshot) -> impl Iterator<Item = Self> {
        let temporary = snapshot.is_temporary().then_some(Self::Temporary);
        [Self::Id(snapshot.id), Self::Name(&snapshot.name)].into_iter().chain(temporary)
    }

    pub(super) fn matches(self, snapshot: &Snapshot) -> bool {
        match self {
            Self::Id(id) => snapshot.id == id,
            Self::Name(name) => snapshot.name == name,
            Self::Temporary => snapshot.is_temporary(),
        }
    }

    fn hash(self) -> u32 {
        match self {
            Self::Id(SnapshotId(id)) => crc32c::crc32c(id.as_bytes()),
            Self::Name(name) => crc32c::crc32c(name.as_bytes()),
            Self::Temporary => 0,
        }
    }
}

/// See the [module documentation](self).
#[derive(Debug, Clone, Default)]
pub struct SnapshotIndex {
    volumes: OrdMap<VolumeId, Volume>,
    entries: OrdSet<(u32, VolumeId)>,
}

/// Derived data does not distinguish states.
impl PartialEq for SnapshotIndex {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for SnapshotIndex {}

fn hashes(volume: Option<&Volume>) -> BTreeSet<u32> {
    let snapshots = volume.into_iter().flat_map(|volume| volume.history.snapshots.values());
    snapshots.flat_map(SnapshotKey::of).map(SnapshotKey::hash).collect()
}

/// Returns the old and the new record of each volume whose snapshots may differ.
fn changes<'a>(
    old: &'a OrdMap<VolumeId, Volume>,
    new: &'a OrdMap<VolumeId, Volume>,
) -> impl Iterator<Item = (VolumeId, Option<&'a Volume>, Option<&'a Volume>)> {
    old.diff(new).filter_map(|item| match item {
        DiffItem::Add(id, new) => Some((*id, None, Some(new))),
        DiffItem::Remove(id, old) => Some((*id, Some(old), None)),
        DiffItem::Update { old: (_, old), new: (id, new) } => (!Arc::ptr_eq(
            &old.history.snapshots,
            &new.history.snapshots,
        ))
        .then_some((*id, Some(old), Some(new))),
    })
}

impl SnapshotIndex {
    /// Catches up with `volumes`, which keeps lookups cheap.
    pub(super) fn update(&mut self, volumes: &OrdMap<VolumeId, Volume>) {
        for (id, old, new) in changes(&self.volumes, volumes) {
            let (old, new) = (hashes(old), hashes(new));
            old.difference(&new).for_each(|hash| _ = self.entries.remove(&(*hash, id)));
            self.entries.extend(new.difference(&old).map(|hash| (*hash, id)));
        }
        self.volumes = volumes.clone();
    }

    /// Returns a superset of the `volumes` that have a snapshot with `key`.
    pub(super) fn candidates(
        &self,
        volumes: &OrdMap<VolumeId, Volume>,
        key: SnapshotKey<'_>,
    ) -> BTreeSet<VolumeId> {
        let [first, last] = [Uuid::nil(), Uuid::max()].map(|id| (key.hash(), VolumeId(id)));
        let indexed = self.entries.range(first..=last).map(|(_, id)| *id);
        indexed.chain(changes(&self.volumes, volumes).map(|(id, ..)| id)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, id};
    use crate::ids::Layer;
    use crate::state::{SnapshotState, State};

    fn set_snapshot(state: &mut State, volume: u128, name: String) {
        let (id, state_of_snapshot) = (SnapshotId(id(volume)), SnapshotState::Ready);
        let (created_ms, bytes, group_size, format, schedule) = Default::default();
        let snapshot =
            Snapshot { id, name, state: state_of_snapshot, created_ms, bytes, group_size, format, schedule };
        let history = &mut state.volumes.get_mut(&VolumeId(id.0)).expect("volume exists").history;
        Arc::make_mut(&mut history.snapshots).insert(Layer(1), snapshot);
    }

    #[test]
    fn lookup_visits_only_the_owner_and_the_changed_volumes() {
        let mut state = cluster(100);
        (1..=100).for_each(|volume| set_snapshot(&mut state, volume, format!("s{volume}")));
        let visited = |state: &State, name| {
            let candidates = state.snapshot_index.candidates(&state.volumes, SnapshotKey::Name(name));
            Vec::from_iter(candidates.iter().map(|volume| volume.0.as_u128()))
        };
        state.take_changes().expect("serialize rows");
        set_snapshot(&mut state, 9, "renamed".to_owned());
        assert_eq!([visited(&state, "s7"), visited(&state, "renamed")], [vec![7, 9], vec![9]]);
        state.take_changes().expect("serialize rows");
        assert_eq!([visited(&state, "s9"), visited(&state, "renamed")], [vec![], vec![9]]);
    }
}
