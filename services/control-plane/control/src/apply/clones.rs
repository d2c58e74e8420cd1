//! Clones, flattening and hidden volumes (CONTROL C34–C36).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_io::{Bug, MembershipEpoch, PrimaryEpoch};

use super::records::{self, CapacityDemand};
use super::snapshot_space::update;
use super::{Rejection, SnapshotError, family_limits, hosts, snapshot_space as space, snapshots};
use crate::command::{CloneLayout, Placement, Proposer};
use crate::ids::{Layer, ReplicaId, SegmentId, VolumeId};
use crate::size::Size;
use crate::state::{
    AbortCause, Access, BLOCK_BYTES, CopyStage, History, List, Provisioning, Replica, SEGMENTS_MAX, Segment,
    SegmentHistory, Snapshot, SnapshotCopy, SnapshotRef, SnapshotState, State, Volume, VolumeChange,
    WriteCache, round_up_to_extents,
};

/// Returns the volume and layer of the snapshot `source` in its copy `id`, if new clones can inherit from that.
fn find_copy(state: &State, source: SnapshotRef, id: VolumeId) -> Result<(&Volume, Layer), Rejection> {
    let copy = state.copies_of(source).find(|(other, copy)| *other == id && copy.history.flatten.is_none());
    // The leader may have released the copy since the command was planned.
    copy.map(|(_, copy)| (copy, Layer::default())).ok_or(Rejection::StaleEpoch { epoch: 0 })
}

/// What determines a new clone.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CloneSpec<'a> {
    pub(crate) source: SnapshotRef,
    /// The copy of the snapshot to inherit from, or `None` for the original.
    pub(crate) copy: Option<VolumeId>,
    pub(crate) name: &'a str,
    pub(crate) access: Access,
    /// Defaults to the size of the snapshot.
    pub(crate) bytes: Option<u64>,
    /// Defaults to that of the snapshot's volume.
    pub(crate) replica_count: Option<u32>,
}

/// Returns a clone, with default settings. Its segments have ancestors, but no replicas.
pub(crate) fn draft(state: &State, spec: CloneSpec<'_>) -> Result<Volume, Rejection> {
    let CloneSpec { source, copy, name, access, bytes, replica_count } = spec;
    let (original, layer, snapshot) = snapshots::find_ready(state, source)?;
    let bytes = bytes.unwrap_or(snapshot.bytes);
    let replica_count = replica_count.unwrap_or(original.replica_count);
    let (parent, layer) = match copy {
        Some(copy) => find_copy(state, source, copy)?,
        None => (original, layer),
    };
    if parent.history.flatten.is_some() {
        return Err(SnapshotError::Flattening(parent.name.clone()).into());
    }
    records::check_replica_count(replica_count)?;
    if replica_count > parent.replica_count {
        let volume = parent.name.clone();
        let clone = name.to_owned();
        return Err(SnapshotError::SharedPlacement { volume, clone, access }.into());
    }
    check_size(name, access, bytes, snapshot, parent.segment_bytes)?;
    let provisioning = Some(Provisioning::Thin);
    let mut segments = List::default();
    for index in 0..Volume::segment_count(bytes, parent.segment_bytes) {
        let ancestors = parent.ancestors_for_clone(copy.unwrap_or(source.volume), layer, index as usize);
        let history = SegmentHistory { ancestors, ..SegmentHistory::default() };
        segments.push(Segment {
            membership_epoch: MembershipEpoch::FIRST,
            replicas: BTreeMap::new(),
            history,
        });
    }
    Ok(Volume {
        name: name.to_owned(),
        labels: BTreeMap::new(),
        is_protected: false,
        bytes,
        segment_bytes: parent.segment_bytes,
        shards: parent.shards,
        replica_count,
        domain: parent.domain.clone(),
        class: parent.class.clone(),
        node: parent.node.clone(),
        block_size: parent.block_size,
        write_cache: Default::default(),
        encryption: parent.encryption.clone(),
        preferred_topology: BTreeMap::new(),
        resync_limit: None,
        locality: Default::default(),
        io_limits: Default::default(),
        hosts: BTreeSet::new(),
        read_only_hosts: BTreeSet::new(),
        revoking_hosts: BTreeSet::new(),
        keyed_hosts: BTreeMap::new(),
        host_bindings: BTreeMap::new(),
        required_security: BTreeSet::new(),
        primary_epoch: PrimaryEpoch::ZERO,
        primary: None,
        blocked_nodes: BTreeSet::new(),
        format: snapshot.format.clone(),
        reservations: Default::default(),
        integrity: Default::default(),
        unflushed: Default::default(),
        history: History { access, origin: Some(source), provisioning, ..History::default() },
        segments,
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
        Access::Hidden => return Err(Rejection::Invalid("a new clone cannot be hidden".to_owned())),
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
fn insert(state: &mut State, layout: &CloneLayout, mut volume: Volume) -> Result<(), Rejection> {
    let id = layout.volume;
    if state.known_volume(id).is_some() {
        return Err(Rejection::AlreadyExists(format!("volume {id}")));
    }
    if layout.segments.len() != volume.segments.len() {
        let expected = volume.segments.len();
        let got = layout.segments.len();
        return Err(Rejection::Invalid(format!("expected {expected} segments, got {got}")));
    }
    let mut demand = CapacityDemand::default();
    let mut ids = BTreeSet::new();
    for (index, placements) in (0_u32..).zip(&layout.segments) {
        let bytes = volume.segment_space(index.into());
        let Some(segment) = volume.segments.get_mut(index as usize) else { continue };
        if !(1..=layout.replica_count as usize).contains(&placements.len()) {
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
            segment.replicas.insert(replica, Replica { pool, in_sync, is_blank });
            demand.add(pool, bytes);
        }
    }
    records::check_new(state, &ids)?;
    demand.provision(state)?;
    family_limits::check_shard_count(state, &volume)?;
    family_limits::check_size(state, id, &volume)?;
    state.volumes.insert(id, volume);
    Ok(())
}

pub(super) fn create(
    state: &mut State,
    layout: &CloneLayout,
    name: &str,
    access: Access,
    preferred_topology: &BTreeMap<String, String>,
    write_cache: WriteCache,
) -> Result<(), Rejection> {
    records::check_name(state, name)?;
    let spec = CloneSpec {
        source: layout.source,
        copy: layout.copy,
        name,
        access,
        bytes: Some(layout.bytes),
        replica_count: Some(layout.replica_count),
    };
    let volume = draft(state, spec)?;
    insert(state, layout, Volume { preferred_topology: preferred_topology.clone(), write_cache, ..volume })?;
    state.record_volume_event(layout.volume, VolumeChange::Created);
    Ok(())
}

/// Returns a new copy of a snapshot: a hidden clone that is being flattened (CONTROL C48).
///
/// A flatten writes to the oldest layer, so the clone's own snapshot can exist from the start.
pub(crate) fn draft_copy(
    state: &State,
    source: SnapshotRef,
    parent_copy: Option<VolumeId>,
) -> Result<Volume, Rejection> {
    let (original, _, snapshot) = snapshots::find_ready(state, source)?;
    let spec = CloneSpec {
        source,
        copy: parent_copy,
        name: &original.name,
        access: Access::ReadWrite,
        bytes: None,
        replica_count: None,
    };
    let mut copy = draft(state, spec)?;
    if copy.depth() == 0 {
        return Err(Rejection::Invalid(format!("snapshot {} has no data to copy", snapshot.name)));
    }
    let own = Snapshot { state: SnapshotState::Hidden, policy: None, ..snapshot.clone() };
    copy.history = History {
        head: Layer(1),
        access: Access::Hidden,
        snapshots: Arc::new([(Layer::default(), own)].into()),
        flatten: Some(CopyStage::Copying),
        snapshot_copy: Some(SnapshotCopy::default()),
        ..copy.history
    };
    Ok(copy)
}

pub(super) fn create_copy(
    state: &mut State,
    layout: &CloneLayout,
    leaving: &BTreeSet<ReplicaId>,
) -> Result<(), Rejection> {
    let mut copy = draft_copy(state, layout.source, layout.copy)?;
    copy.history.snapshot_copy = Some(SnapshotCopy { leaving: leaving.clone() });
    insert(state, layout, copy)
}

pub(super) fn release_copy(state: &mut State, id: VolumeId) -> Result<(), Rejection> {
    let copy = state.volumes.get_mut(&id).ok_or_else(|| Rejection::NotFound(format!("volume {id}")))?;
    copy.history.snapshot_copy = None;
    snapshots::collect(state, [id]);
    Ok(())
}

/// Drops a volume's head. The volume remains while it has snapshots, and gets a new primary for them (CONTROL C35).
pub(super) fn hide(state: &mut State, id: VolumeId) {
    snapshots::abort(state, id, AbortCause::Deleted);
    hosts::remove_all(state, id);
    update(state, id, |volume| {
        // The head's space stays provisioned until the primary has reclaimed it.
        space::hold(volume, |volume, index| {
            let held =
                volume.segments.get(index as usize).map_or(0, |segment| segment.history.usage.held_bytes);
            volume.segment_space(index).saturating_sub(round_up_to_extents(held))
        });
        volume.history.access = Access::Hidden;
        volume.history.trash = None;
        volume.history.flatten.take_if(|stage| *stage == CopyStage::Copying);
        volume.history.reverting = None;
        volume.history.next_placement = None;
        volume.history.population = None;
        volume.history.unrestored = None;
        volume.history.policies.clear();
        volume.primary = None;
        volume.primary_epoch.advance();
    });
    snapshots::collect(state, [id]);
}

pub(super) fn flatten(state: &mut State, id: VolumeId) -> Result<(), Rejection> {
    // A rebuild or a drain may have to flatten a clone in the trash.
    let volume = match state.trashed_volume(id) {
        Some(trashed) if trashed.volume.history.access == Access::ReadWrite => trashed.volume,
        _ => records::writable(state, id)?,
    };
    if volume.history.flatten.is_some() || volume.ancestors().is_empty() {
        return Ok(());
    }
    // The clone would keep all its ancestors, which would no longer move together.
    if let Some(clone) = state.cloned_layers(id).into_values().next() {
        return Err(SnapshotError::HasClones {
            volume: volume.name.clone(),
            clone: state.volume_name(clone),
            access: state.known_volume(clone).map(|clone| clone.history.access).unwrap_or_default(),
        }
        .into());
    }
    space::try_update(state, id, |volume| volume.history.flatten = Some(CopyStage::Copying))
}

pub(super) fn report_copied(state: &mut State, proposer: Proposer) -> Result<(), Rejection> {
    let volume = snapshots::served_by(state, proposer)?;
    match volume.history.flatten {
        Some(CopyStage::Copying) => {}
        Some(CopyStage::Copied) => return Ok(()),
        None => return Err(Rejection::Invalid(format!("volume {} is not being flattened", volume.name))),
    }
    let keeps_stale = state.has_bug(Bug::KeepUnflattenedReplica);
    update(state, proposer.volume, |volume| {
        space::hold(volume, |volume, index| {
            let inherits = volume.segments.get(index as usize).and_then(Segment::parent).is_some();
            if inherits && !volume.history.snapshots.is_empty() { volume.segment_len(index) } else { 0 }
        });
        volume.history.flatten = Some(CopyStage::Copied);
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
pub(crate) fn unlink(volume: &mut Volume) {
    volume.set_placement(volume.requested_placement());
    for_each_inheriting(volume, |segment| segment.history.ancestors.clear());
    volume.history.flatten = None;
    volume.history.revision.advance();
}

pub(super) fn drop_ancestors(state: &mut State, proposer: Proposer) -> Result<(), Rejection> {
    let volume = snapshots::served_by(state, proposer)?;
    let ancestors = volume.ancestors();
    if ancestors.is_empty() {
        return Ok(());
    }
    if volume.history.flatten != Some(CopyStage::Copied) {
        return Err(Rejection::Invalid(format!("volume {} still needs its ancestors", volume.name)));
    }
    update(state, proposer.volume, unlink);
    state.record_volume_event(proposer.volume, VolumeChange::Flattened);
    snapshots::collect(state, ancestors.into_iter().map(|ancestor| ancestor.volume));
    Ok(())
}
