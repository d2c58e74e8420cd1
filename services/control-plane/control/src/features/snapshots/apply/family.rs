//! Keeps the replicas of clones with those of their ancestors (CONTROL C34), also when data loss is accepted.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::Bug;

use super::{clones, lifecycle};
use crate::ids::{Layer, PoolId, SegmentId, VolumeId};
use crate::nodes::PinnedVolumes;
use crate::replicas;
use crate::snapshots::SnapshotError;
use crate::snapshots::queries::family;
use crate::state::{Rejection, ReplicaChange, State, VolumeChange};
use crate::volumes::{self, PlacementSettings, Segment, Volume, add_tombstone};

fn not_in_sync(state: &State, id: SegmentId, pool: PoolId) -> Rejection {
    SnapshotError::SourceNotInSync { volume: state.volume_name(id.volume), pool: state.pool_name(pool) }
        .into()
}

fn has_clone(state: &State, id: SegmentId, pool: PoolId, clone: VolumeId) -> Rejection {
    let volume = state.volume_name(id.volume);
    let pool = state.pool_name(pool);
    SnapshotError::ReplicaHasClone { volume, pool, clone: state.volume_name(clone) }.into()
}

/// Checks that a new replica of a segment would be with one of its parent.
pub(crate) fn check_placement(state: &State, id: SegmentId, pool: PoolId) -> Result<(), Rejection> {
    let parent = state.segment(id).and_then(Segment::parent);
    match parent.and_then(|volume| state.segment(SegmentId { volume, ..id })) {
        Some(parent) if parent.replica_in(pool).is_none() => Err(not_in_sync(state, id, pool)),
        _ => Ok(()),
    }
}

/// Checks that an out-of-sync replica of a segment may join the in-sync set.
pub(crate) fn check_join(state: &State, id: SegmentId, pool: PoolId) -> Result<(), Rejection> {
    if family::may_join(state, id, pool) || state.has_bug(Bug::JoinBeforeParent) {
        return Ok(());
    }
    Err(not_in_sync(state, id, pool))
}

/// Checks that no clone is in sync in the pool of a replica that is about to lose its data.
pub(crate) fn check_unused(state: &State, id: SegmentId, pool: PoolId) -> Result<(), Rejection> {
    match family::dependents_of(state, id).into_iter().find(|(.., segment)| segment.is_in_sync_in(pool)) {
        Some((clone, ..)) if !state.has_bug(Bug::RemoveParentFirst) => Err(has_clone(state, id, pool, clone)),
        _ => Ok(()),
    }
}

fn dependent_ids(state: &State, id: SegmentId) -> Vec<SegmentId> {
    family::dependents_of(state, id).into_iter().map(|(volume, ..)| SegmentId { volume, ..id }).collect()
}

/// Removes the replicas that depend on a segment's replica in `pool`.
pub(crate) fn remove_dependents(state: &mut State, id: SegmentId, pool: PoolId) {
    for id in dependent_ids(state, id) {
        let Some((replica, info)) = state.segment(id).and_then(|segment| segment.replica_in(pool)) else {
            continue;
        };
        let is_local =
            state.volumes.get(&id.volume).is_some_and(|volume| replicas::is_on_primary(state, volume, &info));
        let Some(volume) = state.volumes.get_mut(&id.volume) else { continue };
        let bytes = volume.segment_space(id.index.into());
        if let Some(segment) = volume.segments.get_mut(id.index as usize) {
            segment.take_replica(replica);
            segment.membership_epoch.advance();
        }
        // The primary uses local and in-sync replicas until it closes the volume.
        if is_local || info.in_sync.is_some() {
            volume.primary_epoch.advance();
            lifecycle::on_new_epoch(state, id.volume);
        }
        add_tombstone(state, id.volume, pool, replica, bytes);
        state.record_replica_event(id.volume, pool, ReplicaChange::Removed);
    }
}

/// Marks the replicas that depend on a segment's replica in `pool` as blank.
pub(crate) fn invalidate_dependents(state: &mut State, id: SegmentId, pool: PoolId) {
    for id in dependent_ids(state, id) {
        let segment =
            state.volumes.get_mut(&id.volume).and_then(|item| item.segments.get_mut(id.index as usize));
        if let Some(segment) = segment
            && let Some(replica) = segment.replicas.values_mut().find(|replica| replica.pool == pool)
        {
            replica.is_blank = true;
            segment.membership_epoch.advance();
        }
    }
}

/// Checks that every clone of a segment has its latest data in `kept`, the only pool in which the segment remains.
pub(crate) fn check_recovery(state: &State, id: SegmentId, kept: PoolId) -> Result<(), Rejection> {
    for (clone, volume, segment) in family::dependents_of(state, id) {
        let is_complete = segment.is_in_sync_in(kept)
            && replicas::latest_data(state, volume, segment)
                .is_available(|node| Some(node) == state.node_of(kept));
        if is_complete {
            continue;
        }
        let mut members = segment.replicas.values().filter(|replica| replica.in_sync.is_some());
        if let Some(other) = members.find(|replica| replica.pool != kept) {
            return Err(has_clone(state, id, other.pool, clone));
        }
    }
    Ok(())
}

/// Deletes the snapshots from `first` on, which a replica that has become authoritative does not have.
pub(crate) fn delete_missed(state: &mut State, id: VolumeId, first: Layer) {
    if state.has_bug(Bug::KeepMissedSnapshots) {
        return;
    }
    let Some(volume) = state.volumes.get(&id) else { return };
    let layers = volume.history.listed().map(|(layer, _)| layer);
    let missed = Vec::from_iter(layers.filter(|layer| *layer >= first));
    for layer in missed {
        lifecycle::delete_ready(state, id, layer);
    }
}

/// Changes the settings of a volume and of its hidden sources. If that would separate a clone from its source, the
/// clone is flattened first where possible, and the change is refused otherwise.
pub(crate) fn set_placement(
    state: &mut State,
    id: VolumeId,
    wanted: PlacementSettings,
) -> Result<(), Rejection> {
    let volume = state.volumes.get(&id).ok_or_else(|| Rejection::NotFound(format!("volume {id}")))?;
    let before = volume.requested_placement();
    if wanted == before {
        return Ok(());
    }
    let events = [
        (wanted.replica_count != before.replica_count).then_some(VolumeChange::ReplicaCountChanged),
        (wanted.domain != before.domain).then_some(VolumeChange::FailureDomainChanged),
        (wanted.class != before.class).then_some(VolumeChange::ClassChanged),
        (wanted.node != before.node).then_some(VolumeChange::NodeChanged),
    ];
    match linked_changes(state, id, volume, &wanted) {
        Ok(changed) => {
            for (id, settings) in changed {
                volumes::find_mut(state, id)?.set_placement(settings);
            }
        }
        Err(_) if family::can_flatten(state, id) => {
            clones::flatten(state, id)?;
            if let Some(flatten) = volumes::find_mut(state, id)?.flatten_mut() {
                flatten.next_placement = Some(wanted);
            }
        }
        Err(rejection) => return Err(rejection),
    }
    for event in events.into_iter().flatten() {
        state.record_volume_event(id, event);
    }
    Ok(())
}

/// Returns the new settings of all volumes that change with those of a volume.
fn linked_changes(
    state: &State,
    id: VolumeId,
    volume: &Volume,
    wanted: &PlacementSettings,
) -> Result<BTreeMap<VolumeId, PlacementSettings>, Rejection> {
    let mut changed = BTreeMap::from([(id, wanted.clone())]);
    if !volume.is_plain() {
        // No client knows a hidden source, so it gets as many replicas as its clones need.
        for ancestor in volume.ancestors() {
            if let Some(source) = state.volumes.get(&ancestor.volume).filter(|source| source.is_hidden()) {
                let replica_count = source.spec.replica_count.max(wanted.replica_count);
                changed.insert(ancestor.volume, PlacementSettings { replica_count, ..source.placement() });
            }
        }
        if wanted.node != volume.spec.node {
            changed.extend(unpin_deleted_clones(state, id)?);
        }
        check_links(state, &changed)?;
    }
    Ok(changed)
}

/// Returns the settings that let the deleted clones of `source` follow it to another node, since no client can unpin
/// those. Fails if any other clone is pinned (CONTROL C75).
fn unpin_deleted_clones(
    state: &State,
    source: VolumeId,
) -> Result<Vec<(VolumeId, PlacementSettings)>, Rejection> {
    let mut deleted = Vec::new();
    let mut pinned = Vec::new();
    for (id, clone) in family::all_clones(state) {
        if clone.spec.node.is_none()
            || clone.ancestors().into_iter().all(|ancestor| ancestor.volume != source)
        {
            continue;
        }
        if clone.is_hidden() {
            deleted.push((id, PlacementSettings { node: None, ..clone.placement() }));
        } else {
            pinned.push(clone);
        }
    }
    if let Some(clones) = PinnedVolumes::new(pinned.into_iter()) {
        let volume = state.volume_name(source);
        return Err(SnapshotError::PinnedClones { volume, clones: Box::new(clones) }.into());
    }
    Ok(deleted)
}

fn check_links(state: &State, changed: &BTreeMap<VolumeId, PlacementSettings>) -> Result<(), Rejection> {
    let settings = |id, volume: &Volume| changed.get(&id).cloned().unwrap_or_else(|| volume.placement());
    for (id, clone) in family::all_clones(state) {
        let sources = BTreeSet::from_iter(clone.ancestors().into_iter().map(|ancestor| ancestor.volume));
        for source in sources {
            if !changed.contains_key(&source) && !changed.contains_key(&id) {
                continue;
            }
            let Some(volume) = state.volumes.get(&source) else { continue };
            if !settings(id, clone).can_follow(&settings(source, volume)) {
                let access = clone.access();
                let volume = volume.display_name(source);
                let clone = clone.display_name(id);
                return Err(SnapshotError::SharedPlacement { volume, clone, access }.into());
            }
        }
    }
    Ok(())
}
