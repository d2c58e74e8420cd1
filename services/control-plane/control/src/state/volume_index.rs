//! Finds volumes by what they contain, so that the cost of a command does not depend on all the others.
//! For the same reason, it keeps the number of volumes in each project and the sums of what they use.
//!
//! The index is derived from the volumes and never stored. It remembers the version of the table that it describes, and
//! a lookup also considers whatever has changed since. It is therefore correct however the table is modified.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use uuid::Uuid;

use crate::backups::BACKUP_PREFIX;
use crate::ids::{PoolId, ReplicaId, SeriesId, SnapshotId, VolumeId};
use crate::projects::ProjectUsage;
use crate::snapshots::Snapshot;
use crate::volumes::Volume;

type Volumes = OrdMap<VolumeId, Volume>;

/// The usage of each project that has any.
type Usages = OrdMap<String, ProjectUsage>;

/// The estimated bytes of the records that each project has in each pool.
type MetadataSizes = OrdMap<(PoolId, String), u64>;

/// What a snapshot is looked up by.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotKey<'a> {
    /// Its ID, which the members of a group share.
    Id(SnapshotId),
    /// Its name, likewise.
    Name(&'a str),
    /// Whether it is [temporary](Snapshot::is_temporary).
    Temporary,
    /// Whether a backup or a standby has taken it.
    Backup,
}

impl<'a> SnapshotKey<'a> {
    pub(crate) fn of(snapshot: &'a Snapshot) -> impl Iterator<Item = Self> {
        let temporary = snapshot.is_temporary().then_some(Self::Temporary);
        let backup = snapshot.name.starts_with(BACKUP_PREFIX).then_some(Self::Backup);
        [Self::Id(snapshot.id), Self::Name(&snapshot.name)].into_iter().chain(temporary).chain(backup)
    }
}

/// What a volume is looked up by.
#[derive(Debug, Clone, Copy)]
pub(crate) enum VolumeKey<'a> {
    Name(&'a str),
    Clone,
    /// A segment inherits from this volume.
    Ancestor(VolumeId),
    Replica(ReplicaId),
    Snapshot(SnapshotKey<'a>),
    /// It is being restored from this series, or is a standby of it.
    Restore(SeriesId),
    /// Its allow list has this NQN.
    Host(&'a str),
    Trashed,
}

impl VolumeKey<'_> {
    fn hash(self) -> u32 {
        let (kind, bytes): (u32, &[u8]) = match &self {
            Self::Name(name) => (0, name.as_bytes()),
            Self::Clone => (1, &[]),
            Self::Ancestor(id) => (2, id.0.as_bytes()),
            Self::Replica(id) => (3, id.0.as_bytes()),
            Self::Snapshot(SnapshotKey::Id(id)) => (4, id.0.as_bytes()),
            Self::Snapshot(SnapshotKey::Name(name)) => (5, name.as_bytes()),
            Self::Snapshot(SnapshotKey::Temporary) => (6, &[]),
            Self::Snapshot(SnapshotKey::Backup) => (7, &[]),
            Self::Restore(id) => (8, id.0.as_bytes()),
            Self::Host(nqn) => (9, nqn.as_bytes()),
            Self::Trashed => (10, &[]),
        };
        crc32c::crc32c_append(kind, bytes)
    }
}

/// Returns the keys of a volume, except those of the parts that are the same in `other`.
fn keys<'a>(volume: &'a Volume, other: Option<&Volume>) -> Vec<VolumeKey<'a>> {
    let mut keys = vec![VolumeKey::Name(&volume.name)];
    if volume.origin.is_some() {
        keys.push(VolumeKey::Clone);
    }
    if volume.is_trashed() {
        keys.push(VolumeKey::Trashed);
    }
    keys.extend(volume.contents.restore().map(|restore| VolumeKey::Restore(restore.series)));
    if other.is_none_or(|other| other.grants != volume.grants) {
        keys.extend(volume.grants.hosts().map(|nqn| VolumeKey::Host(nqn.as_str())));
    }
    for (index, segment) in volume.segments.iter().enumerate() {
        if other.is_some_and(|other| other.segments.get(index) == Some(segment)) {
            continue;
        }
        keys.extend(segment.history.ancestors.iter().map(|ancestor| VolumeKey::Ancestor(ancestor.volume)));
        keys.extend(segment.replicas.keys().copied().map(VolumeKey::Replica));
    }
    let snapshots = &volume.history.snapshots;
    let shares_snapshots = other.is_some_and(|other| Arc::ptr_eq(snapshots, &other.history.snapshots));
    if !shares_snapshots {
        keys.extend(snapshots.values().flat_map(SnapshotKey::of).map(VolumeKey::Snapshot));
    }
    keys
}

/// A volume that differs between two versions of the table.
struct Change<'a> {
    id: VolumeId,
    /// `None` if the volume was added.
    old: Option<&'a Volume>,
    /// `None` if the volume was removed.
    new: Option<&'a Volume>,
}

impl<'a> Change<'a> {
    /// Returns by how much the number of volumes in each project has changed.
    fn project_differences(&self) -> Vec<(&'a str, i64)> {
        let old = self.old.map(Volume::project);
        let new = self.new.map(Volume::project);
        let mut differences = Vec::new();
        if old != new {
            differences.extend(old.map(|project| (project, -1)));
            differences.extend(new.map(|project| (project, 1)));
        }
        differences
    }

    /// Returns by how much the number of keys with each hash has changed.
    fn count_differences(&self) -> BTreeMap<u32, i32> {
        let mut differences = BTreeMap::<u32, i32>::new();
        if let Some(old) = self.old {
            for key in keys(old, self.new) {
                *differences.entry(key.hash()).or_default() -= 1;
            }
        }
        if let Some(new) = self.new {
            for key in keys(new, self.old) {
                *differences.entry(key.hash()).or_default() += 1;
            }
        }
        differences.retain(|_, difference| *difference != 0);
        differences
    }

    fn update_metadata_sizes(&self, sizes: &mut MetadataSizes) {
        let charge = |volume: &'a Volume| (volume.project(), volume.pools(), volume.metadata_bytes());
        let old = self.old.map(charge);
        let new = self.new.map(charge);
        if old == new {
            return;
        }
        if let Some((project, pools, bytes)) = new {
            for pool in pools {
                *sizes.entry((pool, project.to_owned())).or_default() += bytes;
            }
        }
        if let Some((project, pools, bytes)) = old {
            for key in pools.into_iter().map(|pool| (pool, project.to_owned())) {
                match sizes[&key] - bytes {
                    0 => sizes.remove(&key),
                    left => sizes.insert(key, left),
                };
            }
        }
    }

    /// The arithmetic wraps, so that a subtraction always undoes an addition.
    fn update_usages(&self, usages: &mut Usages) {
        let old = self.old.map(|volume| (volume.project(), volume.usage()));
        let new = self.new.map(|volume| (volume.project(), volume.usage()));
        if old == new {
            return;
        }
        if let Some((project, usage)) = old {
            update_usage(usages, project, usage, u64::wrapping_sub);
        }
        if let Some((project, usage)) = new {
            update_usage(usages, project, usage, u64::wrapping_add);
        }
    }
}

fn update_usage(usages: &mut Usages, project: &str, operand: ProjectUsage, operation: fn(u64, u64) -> u64) {
    let usage = usages.get(project).copied().unwrap_or_default().combine(operand, operation);
    if usage == ProjectUsage::default() {
        usages.remove(project);
    } else {
        usages.insert(project.to_owned(), usage);
    }
}

fn changes<'a>(old: &'a Volumes, new: &'a Volumes) -> impl Iterator<Item = Change<'a>> {
    old.diff(new).map(|item| match item {
        DiffItem::Add(id, new) => Change { id: *id, old: None, new: Some(new) },
        DiffItem::Remove(id, old) => Change { id: *id, old: Some(old), new: None },
        DiffItem::Update { old: (_, old), new: (id, new) } => {
            Change { id: *id, old: Some(old), new: Some(new) }
        }
    })
}

/// See the [module documentation](self).
#[derive(Debug, Clone, Default)]
pub struct VolumeIndex {
    volumes: Volumes,
    /// The number of keys with each hash in each volume.
    counts: OrdMap<(u32, VolumeId), i32>,
    usages: Usages,
    metadata_sizes: MetadataSizes,
    /// The number of volumes in each project that has any. Unlike `usages`, it includes those that use nothing.
    project_sizes: OrdMap<String, i64>,
}

/// Derived data does not distinguish states.
impl PartialEq for VolumeIndex {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for VolumeIndex {}

impl VolumeIndex {
    /// Catches up with the `current` volumes.
    pub(super) fn update(&mut self, current: &Volumes) {
        let Self { volumes, counts, usages, metadata_sizes, project_sizes } = self;
        for change in changes(volumes, current) {
            change.update_usages(usages);
            change.update_metadata_sizes(metadata_sizes);
            for (project, difference) in change.project_differences() {
                let size = project_sizes.get(project).copied().unwrap_or(0) + difference;
                if size == 0 {
                    project_sizes.remove(project);
                } else {
                    project_sizes.insert(project.to_owned(), size);
                }
            }
            for (hash, difference) in change.count_differences() {
                let key = (hash, change.id);
                let count = counts.get(&key).copied().unwrap_or(0) + difference;
                if count == 0 {
                    counts.remove(&key);
                } else {
                    counts.insert(key, count);
                }
            }
        }
        volumes.clone_from(current);
    }

    /// Returns a superset of the `current` volumes that have one of `keys`.
    pub(super) fn candidates<'k>(
        &self,
        current: &Volumes,
        keys: impl IntoIterator<Item = VolumeKey<'k>>,
    ) -> BTreeSet<VolumeId> {
        let mut ids = BTreeSet::from_iter(changes(&self.volumes, current).map(|change| change.id));
        for hash in keys.into_iter().map(VolumeKey::hash) {
            let first = (hash, VolumeId(Uuid::nil()));
            let last = (hash, VolumeId(Uuid::max()));
            ids.extend(self.counts.range(first..=last).map(|((_, id), _)| *id));
        }
        ids
    }

    /// Returns the projects of the `current` volumes.
    pub(crate) fn projects<'a>(&'a self, current: &'a Volumes) -> BTreeSet<&'a str> {
        let mut sizes =
            BTreeMap::from_iter(self.project_sizes.iter().map(|(name, size)| (name.as_str(), *size)));
        for change in changes(&self.volumes, current) {
            for (project, difference) in change.project_differences() {
                *sizes.entry(project).or_default() += difference;
            }
        }
        sizes.retain(|_, size| *size > 0);
        sizes.into_keys().collect()
    }

    /// Returns the usage of the `current` volumes and those that are `pending` adoption.
    pub(crate) fn usage_by_project<'a>(
        &self,
        current: &Volumes,
        pending: impl Iterator<Item = &'a Volume>,
    ) -> BTreeMap<String, ProjectUsage> {
        let mut usages = self.usages.clone();
        for change in changes(&self.volumes, current) {
            change.update_usages(&mut usages);
        }
        for volume in pending {
            update_usage(&mut usages, volume.project(), volume.usage(), u64::wrapping_add);
        }
        usages.into_iter().collect()
    }

    /// Returns the sums of [`Volume::metadata_bytes`] of the `current` volumes, by pool and project.
    pub(crate) fn metadata_by_pool(&self, current: &Volumes) -> MetadataSizes {
        let mut sizes = self.metadata_sizes.clone();
        for change in changes(&self.volumes, current) {
            change.update_metadata_sizes(&mut sizes);
        }
        sizes
    }

    /// Returns whether the index has what a new one for the `current` volumes would.
    pub(super) fn is_accurate(&self, current: &Volumes) -> bool {
        let mut updated = self.clone();
        updated.update(current);
        let mut rebuilt = Self::default();
        rebuilt.update(current);
        updated.counts == rebuilt.counts
            && updated.usages == rebuilt.usages
            && updated.metadata_sizes == rebuilt.metadata_sizes
            && updated.project_sizes == rebuilt.project_sizes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, id};
    use crate::{State, projects};

    #[test]
    fn projects_follow_renamed_and_removed_volumes_before_and_after_an_update() {
        fn expect(state: &mut State, projects: &[&str]) {
            for _ in 0..2 {
                assert_eq!(Vec::from_iter(projects::projects_with_volumes(state)), projects);
                state.update_index();
            }
            assert!(state.has_accurate_index());
        }
        let mut state = cluster(2);
        expect(&mut state, &["default"]);
        state.volumes.get_mut(&VolumeId(id(2))).expect("volume exists").name = "shop/v2".to_owned();
        expect(&mut state, &["default", "shop"]);
        state.volumes.remove(&VolumeId(id(1)));
        expect(&mut state, &["shop"]);
        state.volumes.remove(&VolumeId(id(2)));
        expect(&mut state, &[]);
    }

    #[test]
    fn lookup_visits_only_the_matching_and_the_changed_volumes() {
        let mut state = cluster(100);
        let visited =
            |state: &State, key| Vec::from_iter(state.volumes_with([key]).map(|(id, _)| id.0.as_u128()));
        assert_eq!(visited(&state, VolumeKey::Replica(ReplicaId(id(71)))), [7]);
        state.volumes.get_mut(&VolumeId(id(9))).expect("volume exists").name = "new".to_owned();
        assert_eq!(["v7", "new"].map(|name| visited(&state, VolumeKey::Name(name))), [vec![7, 9], vec![9]]);
        state.update_index();
        assert_eq!(["v9", "new"].map(|name| visited(&state, VolumeKey::Name(name))), [vec![], vec![9]]);
    }
}
