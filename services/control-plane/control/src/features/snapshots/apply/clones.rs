//! Clones, flattening and hidden volumes (CONTROL C34–C36).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_io::{Bug, MembershipEpoch};

use super::space::{self, update_space};
use super::{family_limits, lifecycle};
use crate::ids::{Layer, ReplicaId, SegmentId, VolumeId};
use crate::size::Size;
use crate::snapshots::queries::family;
use crate::snapshots::{
    AbortCause, Access, CopyLayout, CopyStage, Origin, Proposer, SegmentHistory, Snapshot, SnapshotError,
    SnapshotRef, SnapshotState,
};
use crate::state::{BLOCK_BYTES, List, Rejection, State, VolumeChange, round_up_to_extents};
use crate::volumes::{
    self, CapacityDemand, CloneSource, Contents, CopyKind, CreateVolume, Placement, PlacementSettings,
    Presence, Replica, SEGMENTS_MAX, Segment, Volume, VolumeSpec,
};
use crate::{hosts, trash};

/// Returns the volume and layer of the snapshot `source` in its copy `id`, if new clones can inherit from that.
fn find_copy(state: &State, source: SnapshotRef, id: VolumeId) -> Result<(&Volume, Layer), Rejection> {
    let copy = family::copies_of(state, source).find(|(other, copy)| *other == id && !copy.is_flattening());
    // The leader may have released the copy since the command was planned.
    copy.map(|(_, copy)| (copy, Layer::default())).ok_or(Rejection::StaleEpoch { epoch: 0 })
}

/// Returns a clone whose segments have ancestors, but no replicas. It has the placement settings of its parent instead
/// of those in `spec`, because it starts out in the parent's pools, but no more replicas than `spec` asks for.
pub(crate) fn draft_clone(
    state: &State,
    CloneSource { snapshot: source, copy, access }: CloneSource,
    name: &str,
    bytes: u64,
    spec: &VolumeSpec,
) -> Result<Volume, Rejection> {
    let (original, layer, snapshot) = lifecycle::find_ready(state, source)?;
    let replica_count = spec.replica_count.min(original.spec.replica_count);
    let (parent, layer) = match copy {
        Some(copy) => find_copy(state, source, copy)?,
        None => (original, layer),
    };
    if parent.is_flattening() {
        return Err(SnapshotError::Flattening(parent.name.clone()).into());
    }
    if replica_count > parent.spec.replica_count {
        let volume = parent.name.clone();
        let clone = name.to_owned();
        return Err(SnapshotError::SharedPlacement { volume, clone, access: Some(access) }.into());
    }
    check_size(name, access, bytes, snapshot, parent.segment_bytes)?;
    if spec.block_size != parent.spec.block_size {
        return Err(Rejection::Invalid(format!(
            "invalid block_size {}: a clone of volume {} must use {}",
            spec.block_size.bytes(),
            original.name,
            parent.spec.block_size.bytes()
        )));
    }
    let mut segments = List::default();
    for index in 0..Volume::segment_count(bytes, parent.segment_bytes) {
        let ancestors = parent.ancestors_for_clone(copy.unwrap_or(source.volume), layer, index as usize);
        let history = SegmentHistory { ancestors, ..SegmentHistory::default() };
        segments.push(Segment {
            membership_epoch: MembershipEpoch::FIRST,
            removals: Vec::new(),
            replicas: BTreeMap::new(),
            history,
        });
    }
    let spec = spec.clone().with_placement(PlacementSettings { replica_count, ..parent.placement() });
    Ok(Volume {
        encryption: parent.encryption.clone(),
        format: snapshot.format.clone(),
        origin: Some(Origin { snapshot: source, access, flatten: None }),
        segments,
        ..Volume::new(name.to_owned(), bytes, parent.segment_bytes, parent.shards, spec)
    })
}

/// Checks that a clone named `name` can have this size and access.
fn check_size(
    name: &str,
    access: Access,
    bytes: u64,
    snapshot: &Snapshot,
    segment_bytes: u64,
) -> Result<(), Rejection> {
    let max = match access {
        Access::ReadWrite => SEGMENTS_MAX.saturating_mul(segment_bytes),
        Access::ReadOnly => snapshot.bytes,
    };
    if bytes < snapshot.bytes {
        return Err(Rejection::Invalid(format!(
            "invalid size for clone {name}: must be at least {} ({} bytes), the size of its source",
            Size(snapshot.bytes),
            snapshot.bytes
        )));
    }
    if bytes > max || !bytes.is_multiple_of(BLOCK_BYTES) {
        return Err(Rejection::Invalid(format!(
            "invalid size {bytes} for a clone of snapshot {}: must be a multiple of {} from {} to {max} bytes",
            snapshot.name, BLOCK_BYTES, snapshot.bytes
        )));
    }
    Ok(())
}

/// Returns whether `parent` has a replica in each of the pools, and is in sync in at least one (CONTROL C34).
fn can_inherit(parent: &Segment, placements: &[Placement]) -> bool {
    placements.iter().all(|placement| parent.replica_in(placement.pool).is_some())
        && placements.iter().any(|placement| parent.is_in_sync_in(placement.pool))
}

/// Gives a draft its replicas, and adds it to the state. They are all empty, so they start in sync wherever
/// their parent is.
fn insert(
    state: &mut State,
    id: VolumeId,
    mut volume: Volume,
    segments: &[Vec<Placement>],
) -> Result<(), Rejection> {
    if state.known_volume(id).is_some() {
        return Err(Rejection::AlreadyExists(format!("volume {id}")));
    }
    if segments.len() != volume.segments.len() {
        let expected = volume.segments.len();
        let got = segments.len();
        return Err(Rejection::Invalid(format!("expected {expected} segments, got {got}")));
    }
    let mut demand = CapacityDemand::default();
    let mut ids = BTreeSet::new();
    for (index, placements) in (0_u32..).zip(segments) {
        let bytes = volume.segment_space(index.into());
        let Some(segment) = volume.segments.get_mut(index as usize) else { continue };
        if !(1..=volume.spec.replica_count as usize).contains(&placements.len()) {
            return Err(Rejection::Invalid(format!("segment {index} has {} replicas", placements.len())));
        }
        let parent = segment.parent().and_then(|volume| state.segment(SegmentId { volume, index }));
        if let Some(parent) = parent
            && !can_inherit(parent, placements)
        {
            // The parent has changed since the command was planned.
            return Err(Rejection::StaleEpoch { epoch: parent.membership_epoch.0 });
        }
        for &Placement { replica, pool } in placements {
            if segment.replica_in(pool).is_some() || !ids.insert(replica) {
                return Err(Rejection::Invalid(format!(
                    "segment {index} has two replicas in pool {pool} or a duplicate replica ID"
                )));
            }
            let node = state.node_of(pool).and_then(|node| state.nodes.get(&node));
            let instance = node.ok_or_else(|| Rejection::NotFound(format!("pool {pool}")))?.instance;
            let is_blank = parent.is_some_and(|parent| !parent.is_in_sync_in(pool));
            let in_sync = if is_blank { None } else { Some(instance) };
            segment.replicas.insert(replica, Replica { pool, in_sync, is_blank, left_at: None });
            demand.add(pool, bytes);
        }
    }
    volumes::check_new_replicas(state, &ids)?;
    demand.provision(state)?;
    family_limits::check_shard_count(state, &volume)?;
    family_limits::check_size(state, id, &volume)?;
    state.volumes.insert(id, volume);
    Ok(())
}

pub(crate) fn create_clone(
    state: &mut State,
    request: &CreateVolume,
    source: CloneSource,
) -> Result<(), Rejection> {
    let id = request.volume;
    let volume = draft_clone(state, source, &request.name, request.bytes, &request.spec)?;
    insert(state, id, volume, &request.segments)?;
    state.record_volume_event(id, VolumeChange::Created);
    // If its parent's pools cannot give the clone what it asks for, this starts a flatten.
    super::family::set_placement(state, id, request.spec.placement())
}

/// Returns a new copy of a snapshot: a hidden clone that is being flattened (CONTROL C48).
///
/// A flatten writes to the oldest layer, so the clone's own snapshot can exist from the start.
pub(crate) fn draft_copy(
    state: &State,
    source: SnapshotRef,
    parent_copy: Option<VolumeId>,
) -> Result<Volume, Rejection> {
    let (original, _, snapshot) = lifecycle::find_ready(state, source)?;
    let spec = original.spec.inherit(CopyKind::Clone);
    // No host connects to a copy, and its clones take their settings from the original.
    let spec = VolumeSpec { required_security: BTreeSet::new(), ..spec };
    let source = CloneSource { snapshot: source, copy: parent_copy, access: Access::ReadWrite };
    let mut copy = draft_clone(state, source, &original.name, snapshot.bytes, &spec)?;
    if copy.depth() == 0 {
        return Err(Rejection::Invalid(format!("snapshot {} has no data to copy", snapshot.name)));
    }
    let own = Snapshot { state: SnapshotState::Hidden, policy: None, ..snapshot.clone() };
    copy.history.head = Layer(1);
    copy.history.snapshots = Arc::new([(Layer::default(), own)].into());
    copy.presence = Presence::SnapshotCopy { leaving: BTreeSet::new() };
    copy.set_flatten_stage(CopyStage::Copying);
    Ok(copy)
}

pub(super) fn create_copy(
    state: &mut State,
    layout: &CopyLayout,
    leaving: &BTreeSet<ReplicaId>,
) -> Result<(), Rejection> {
    let mut copy = draft_copy(state, layout.source, layout.copy)?;
    copy.presence = Presence::SnapshotCopy { leaving: leaving.clone() };
    insert(state, layout.volume, copy, &layout.segments)
}

pub(super) fn release_copy(state: &mut State, id: VolumeId) -> Result<(), Rejection> {
    let copy = state.volumes.get_mut(&id).ok_or_else(|| Rejection::NotFound(format!("volume {id}")))?;
    copy.release_copy();
    lifecycle::collect_unused(state, [id]);
    Ok(())
}

/// Drops a volume's head and the snapshots of its policies. The volume remains while it has other snapshots, and gets a
/// new primary for them (CONTROL C35).
pub(crate) fn drop_head(state: &mut State, id: VolumeId) {
    lifecycle::abort(state, id, AbortCause::Deleted);
    lifecycle::expire_scheduled(state, id);
    hosts::remove_hosts(state, id);
    update_space(state, id, |volume| {
        // The head's space stays provisioned until the primary has reclaimed it.
        space::hold(volume, |volume, index| {
            let held =
                volume.segments.get(index as usize).map_or(0, |segment| segment.history.usage.held_bytes);
            volume.segment_space(index).saturating_sub(round_up_to_extents(held))
        });
        volume.presence = Presence::Purged;
        // A finished copy has changed what the snapshots consist of, so that flatten must run to its end.
        match volume.flatten_mut() {
            Some(flatten) if flatten.stage == CopyStage::Copied => flatten.next_placement = None,
            _ => volume.clear_flatten(),
        }
        volume.contents = Contents::Complete;
        volume.integrity.unrestored = None;
        volume.policies.clear();
        volume.primary = None;
        volume.primary_epoch.advance();
    });
    lifecycle::collect_unused(state, [id]);
}

pub(super) fn flatten(state: &mut State, id: VolumeId) -> Result<(), Rejection> {
    // A rebuild or a drain may have to flatten a clone in the trash.
    let volume = match trash::trashed_volume(state, id) {
        Some(trashed) if trashed.volume.is_writable() => trashed.volume,
        _ => volumes::find_writable(state, id)?,
    };
    if volume.is_flattening() || volume.ancestors().is_empty() {
        return Ok(());
    }
    // The clone would keep all its ancestors, which would no longer move together.
    if let Some(clone) = family::cloned_layers(state, id).into_values().next() {
        return Err(SnapshotError::HasClones {
            volume: volume.name.clone(),
            clone: state.volume_name(clone),
            access: state.known_volume(clone).and_then(Volume::access),
        }
        .into());
    }
    space::try_update(state, id, |volume| volume.set_flatten_stage(CopyStage::Copying))
}

pub(super) fn report_copied(state: &mut State, proposer: Proposer) -> Result<(), Rejection> {
    let volume = lifecycle::served_by(state, proposer)?;
    match volume.flatten_stage() {
        Some(CopyStage::Copying) => {}
        Some(CopyStage::Copied) => return Ok(()),
        None => return Err(Rejection::Invalid(format!("volume {} is not being flattened", volume.name))),
    }
    let keeps_stale = state.has_bug(Bug::KeepUnflattenedReplica);
    update_space(state, proposer.volume, |volume| {
        space::hold(volume, |volume, index| {
            let inherits = volume.segments.get(index as usize).and_then(Segment::parent).is_some();
            let is_covered = volume.is_reserved() && volume.history.snapshots.is_empty();
            if inherits && !is_covered { volume.segment_len(index) } else { 0 }
        });
        volume.set_flatten_stage(CopyStage::Copied);
        // Without ancestors, replication would take a volume in layer 0 for plain, and ignore its packs.
        volume.history.head = volume.history.head.max(Layer(1));
        for_each_inheriting(volume, |segment| {
            // The copies belong to every snapshot, even to those that had no shards.
            segment.history.written_since = Some(Layer::default());
            // The other replicas would read zeroes in place of the inherited blocks.
            let mut has_invalidated = false;
            for replica in segment.replicas.values_mut() {
                if replica.in_sync.is_none() && !keeps_stale {
                    replica.is_blank = true;
                    has_invalidated = true;
                }
            }
            if has_invalidated {
                segment.membership_epoch.advance();
            }
        });
    });
    Ok(())
}

fn for_each_inheriting(volume: &mut Volume, change: impl Fn(&mut Segment)) {
    for index in 0..volume.segments.len() {
        let inherits = volume.segments.get(index).and_then(Segment::parent).is_some();
        if inherits && let Some(segment) = volume.segments.get_mut(index) {
            change(segment);
        }
    }
}

/// Ends a flatten whose copy is complete, which lets the settings that waited for it take effect.
pub(crate) fn unlink_clone(volume: &mut Volume) {
    volume.set_placement(volume.requested_placement());
    for_each_inheriting(volume, |segment| segment.history.ancestors.clear());
    volume.clear_flatten();
    volume.history.revision.advance();
}

pub(super) fn drop_ancestors(state: &mut State, proposer: Proposer) -> Result<(), Rejection> {
    let volume = lifecycle::served_by(state, proposer)?;
    let ancestors = volume.ancestors();
    if ancestors.is_empty() {
        return Ok(());
    }
    if volume.flatten_stage() != Some(CopyStage::Copied) {
        return Err(Rejection::Invalid(format!("volume {} still needs its ancestors", volume.name)));
    }
    update_space(state, proposer.volume, unlink_clone);
    state.record_volume_event(proposer.volume, VolumeChange::Flattened);
    lifecycle::collect_unused(state, ancestors.into_iter().map(|ancestor| ancestor.volume));
    Ok(())
}
