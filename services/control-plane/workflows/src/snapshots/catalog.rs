//! Finds snapshots in the cluster state and converts them to their API form.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use ashlar_control::ids::{Layer, SnapshotId, VolumeId};
use ashlar_control::snapshots::{self, Ancestor, Snapshot, SnapshotRef, SnapshotState};
use ashlar_control::state::{SnapshotKey, State};
use ashlar_control::volumes::Volume;
use ashlar_proto::reason::Reason;
use ashlar_proto::{short_id, v1};
use tonic::Status;
use uuid::Uuid;

use crate::lookup::check_all_reported;
use crate::scope::{Scope, relative_name};

/// Maximum number of clones listed per snapshot. Keeps a page below the 4 MiB gRPC message limit.
const CLONES_MAX: usize = 32;

/// Maximum number of snapshots that an error lists.
const LISTED_MAX: usize = 8;

/// One volume's part of a snapshot.
#[derive(Debug, Clone, Copy)]
pub struct Entry<'a> {
    pub volume_id: VolumeId,
    /// The volume, which may be hidden or awaiting adoption.
    pub volume: &'a Volume,
    /// The layer that the snapshot ended.
    pub layer: Layer,
    pub snapshot: &'a Snapshot,
}

impl Entry<'_> {
    /// Returns the form in which commands name the snapshot.
    pub fn reference(&self) -> SnapshotRef {
        SnapshotRef { volume: self.volume_id, snapshot: self.snapshot.id }
    }

    fn qualified_name(&self) -> String {
        format!("{}@{}", self.volume.name, self.snapshot.name)
    }

    /// Returns the position in listings, which never changes.
    pub fn sort_key(&self) -> SortKey {
        SortKey { created_ms: self.snapshot.created_ms, snapshot: self.snapshot.id, volume: self.volume_id }
    }
}

/// Orders snapshots by age, and keeps the members of a group together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SortKey {
    pub created_ms: u64,
    pub snapshot: SnapshotId,
    pub volume: VolumeId,
}

/// Selects snapshots by UIDs or display names. `None` matches any.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Selector<'a> {
    pub volume: Option<&'a str>,
    /// The snapshot, or its group.
    pub snapshot: Option<&'a str>,
}

impl fmt::Display for Selector<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("snapshot")?;
        if let Some(snapshot) = self.snapshot {
            write!(f, " {snapshot}")?;
        }
        if let Some(volume) = self.volume {
            write!(f, " of volume {volume}")?;
        }
        Ok(())
    }
}

/// Describes the first few `entries` for an error message.
fn list<'a>(entries: &[Entry<'a>], describe: impl Fn(&Entry<'a>) -> String) -> String {
    let mut items = Vec::from_iter(entries.iter().take(LISTED_MAX).map(describe));
    if entries.len() > LISTED_MAX {
        items.push(format!("and {} more", entries.len() - LISTED_MAX));
    }
    items.join(", ")
}

impl<'a> Selector<'a> {
    /// Selects the snapshots of all volumes that have this name or UID.
    pub fn group(name: &'a str) -> Self {
        Self { volume: None, snapshot: Some(name) }
    }

    /// Parses the resource name of a snapshot.
    pub fn parse(name: &'a str) -> Result<Self, Status> {
        let parts = name.strip_prefix("volumes/").and_then(|rest| rest.rsplit_once("/snapshots/"));
        match parts {
            Some((volume, snapshot))
                if !volume.is_empty() && !snapshot.is_empty() && !snapshot.contains('/') =>
            {
                Ok(Self { volume: (volume != "-").then_some(volume), snapshot: Some(snapshot) })
            }
            _ => Err(Reason::InvalidField
                .status(format!("invalid name {name:?}: expected volumes/ID/snapshots/ID"))),
        }
    }

    /// Returns the volumes that may have a match.
    fn candidates(self, state: &State) -> BTreeSet<VolumeId> {
        let Some(name) = self.snapshot else { return state.known_volumes().map(|(id, _)| id).collect() };
        let id = Uuid::parse_str(name).ok().map(|id| SnapshotKey::Id(SnapshotId(id)));
        let found = id
            .into_iter()
            .chain([SnapshotKey::Name(name)])
            .flat_map(|key| snapshots::find_snapshots(state, key));
        found.map(|(id, ..)| id).chain(state.adoptions.keys().copied()).collect()
    }

    /// Returns the matches in `scope` in listing order, including those that await adoption.
    pub fn all<'s>(self, state: &'s State, scope: &Scope) -> Vec<Entry<'s>> {
        let volume_id = self.volume.and_then(|key| Uuid::parse_str(key).ok()).map(VolumeId);
        let volume_id = volume_id.filter(|id| scope.has_volume(state, *id));
        let volume_name = match (self.volume, volume_id) {
            (Some(key), None) => Some(scope.stored_name(state, key)),
            _ => None,
        };
        let snapshot_id = self.snapshot.and_then(|key| Uuid::parse_str(key).ok());
        let is_volume = |id: VolumeId, volume: &Volume| {
            self.volume.is_none() || volume_id == Some(id) || volume_name.as_ref() == Some(&volume.name)
        };
        let is_snapshot = |entry: &Entry<'_>| {
            let is_searched = self.volume.is_some() || scope.lists(entry.volume.project());
            let has_name = self.snapshot.is_none_or(|key| key == entry.snapshot.name);
            (is_searched && has_name) || snapshot_id == Some(entry.snapshot.id.0)
        };
        let volumes = self.candidates(state).into_iter().filter_map(|id| Some((id, state.known_volume(id)?)));
        let volumes =
            volumes.filter(|(id, volume)| scope.contains(volume.project()) && is_volume(*id, volume));
        let entries = volumes.flat_map(|(volume_id, volume)| {
            volume.history.listed().map(move |(layer, snapshot)| Entry { volume_id, volume, layer, snapshot })
        });
        let mut found = Vec::from_iter(entries.filter(is_snapshot));
        found.sort_by_key(Entry::sort_key);
        found
    }

    /// Like [`Self::all`], but if nothing matches exactly, the volume and the snapshot may be short IDs.
    pub fn all_expanded<'s>(self, state: &'s State, scope: &Scope) -> Result<Vec<Entry<'s>>, Status> {
        let exact = self.all(state, scope);
        if !exact.is_empty() {
            return Ok(exact);
        }
        let volume_ids = scope.volumes(state).map(|(id, _)| id);
        let volume = short_id::expand(self.volume.unwrap_or_default(), volume_ids)?;
        let snapshots = scope.volumes(state).flat_map(|(_, volume)| volume.history.listed());
        let snapshot_ids = snapshots.map(|(_, snapshot)| snapshot.id);
        let snapshot = short_id::expand(self.snapshot.unwrap_or_default(), snapshot_ids)?;
        if volume.is_none() && snapshot.is_none() {
            return Ok(exact);
        }
        let volume = volume.map(|id| id.to_string());
        let snapshot = snapshot.map(|id| id.to_string());
        let whole = Selector {
            volume: volume.as_deref().or(self.volume),
            snapshot: snapshot.as_deref().or(self.snapshot),
        };
        Ok(whole.all(state, scope))
    }

    /// Returns the matching members of one snapshot or group. Fails if there are none, or if several have the name.
    pub fn members<'s>(self, state: &'s State, scope: &Scope) -> Result<Vec<Entry<'s>>, Status> {
        let entries = self.all_expanded(state, scope)?;
        let first = entries.first().ok_or_else(|| self.not_found(state))?;
        if entries.iter().all(|entry| entry.snapshot.id == first.snapshot.id) {
            return Ok(entries);
        }
        let matches =
            list(&entries, |entry| format!("{} (ID {})", entry.qualified_name(), entry.snapshot.id));
        Err(Reason::InvalidField.status(format!("{self} is ambiguous; specify one of {matches}")))
    }

    /// Returns the only match.
    pub fn one<'s>(self, state: &'s State, scope: &Scope) -> Result<Entry<'s>, Status> {
        match &self.members(state, scope)?[..] {
            [only] => Ok(*only),
            group => {
                let names = list(group, Entry::qualified_name);
                Err(Reason::InvalidField
                    .status(format!("{self} covers several volumes; specify one of {names}")))
            }
        }
    }

    /// Returns the error for a selector without a match.
    pub fn not_found(self, state: &State) -> Status {
        match check_all_reported(state, &self.to_string()) {
            Ok(()) => Reason::NoSuchResource.status(format!("{self} not found")),
            Err(not_ready) => not_ready,
        }
    }
}

/// Converts snapshots to their API form, without their space.
pub fn to_proto(state: &State, scope: &Scope, entries: &[Entry<'_>]) -> Vec<v1::Snapshot> {
    let mut clones = BTreeMap::<Ancestor, Vec<String>>::new();
    for (id, volume) in scope.volumes(state).filter(|(_, volume)| !volume.is_plain()) {
        for ancestor in volume.ancestors() {
            clones.entry(ancestor).or_default().push(volume.display_name(id));
        }
    }
    for names in clones.values_mut() {
        names.sort();
    }
    entries.iter().map(|entry| entry_to_proto(entry, &clones)).collect()
}

/// `clones` has the names of the volumes that depend on each layer.
fn entry_to_proto(entry: &Entry<'_>, clones: &BTreeMap<Ancestor, Vec<String>>) -> v1::Snapshot {
    let Entry { volume_id, volume, layer, snapshot } = *entry;
    let state = match snapshot.state {
        SnapshotState::Pending => v1::SnapshotState::Pending,
        SnapshotState::Ready | SnapshotState::Hidden => v1::SnapshotState::Ready,
    };
    let clones = clones.get(&Ancestor { volume: volume_id, layer }).into_iter().flatten();
    v1::Snapshot {
        name: format!("volumes/{volume_id}/snapshots/{}", snapshot.id),
        uid: snapshot.id.to_string(),
        display_name: snapshot.name.clone(),
        volume: volume.bare_name().to_owned(),
        project: volume.project().to_owned(),
        volume_uid: volume_id.to_string(),
        volume_deleted: volume.is_hidden(),
        state: state.into(),
        create_time: UNIX_EPOCH.checked_add(Duration::from_millis(snapshot.created_ms)).map(Into::into),
        size_bytes: snapshot.bytes,
        padding_bytes: snapshot.padding_bytes,
        group_size: snapshot.group_size,
        policy: snapshot.policy.clone().unwrap_or_default(),
        filesystem: snapshot.format.as_ref().map(|format| format.filesystem.clone()).unwrap_or_default(),
        clones: clones.take(CLONES_MAX).map(|name| relative_name(name, volume.project())).collect(),
        space: None,
    }
}

/// Describes the source of a clone.
pub fn origin(state: &State, volume: &Volume) -> Option<v1::VolumeOrigin> {
    let source = volume.source()?;
    let parent = state.known_volume(source.volume);
    let snapshot = parent.and_then(|parent| parent.history.find(source.snapshot));
    let snapshot = snapshot.map(|(_, snapshot)| snapshot).filter(|snapshot| !snapshot.is_temporary());
    Some(v1::VolumeOrigin {
        snapshot_uid: source.snapshot.to_string(),
        snapshot: snapshot.map(|snapshot| snapshot.name.clone()).unwrap_or_default(),
        volume_uid: if parent.is_some() { source.volume.to_string() } else { String::new() },
        volume: parent.map(|parent| relative_name(&parent.name, volume.project())).unwrap_or_default(),
        dependent: volume.segments.iter().any(|segment| segment.parent().is_some()),
        flattening: volume.is_flattening(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_name_selects_a_member_or_a_group() {
        let parse = |name| Selector::parse(name).ok();
        assert_eq!(
            parse("volumes/db/snapshots/s"),
            Some(Selector { volume: Some("db"), snapshot: Some("s") })
        );
        assert_eq!(parse("volumes/-/snapshots/s"), Some(Selector::group("s")));
        assert_eq!(
            parse("volumes/red/snapshots/snapshots/s"),
            Some(Selector { volume: Some("red/snapshots"), snapshot: Some("s") })
        );
        for invalid in
            ["", "volumes/db", "volumes//snapshots/s", "volumes/-/snapshots/", "volumes/a/snapshots/s/t"]
        {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
