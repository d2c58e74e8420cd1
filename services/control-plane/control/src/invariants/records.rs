//! What holds for each record after every entry, including its references to other records.

use std::collections::BTreeSet;

use super::space;
use super::violation::{Violation, ensure};
use crate::ids::{DeviceId, Layer, PoolId, SegmentId, VolumeId};
use crate::snapshots::{Ancestor, SnapshotState};
use crate::state::State;
use crate::volumes::{Segment, Volume};

/// A part of the state that can be checked on its own.
#[derive(Debug, Clone, Copy)]
pub(super) enum Record {
    /// A volume without its segments.
    Volume(VolumeId),
    Segment(SegmentId),
    Pool(PoolId),
    /// The provisioned bytes of a pool. Checking them takes a scan of all volumes.
    PoolSpace(PoolId),
    Device(DeviceId),
}

impl Record {
    /// Returns all records of a state, except [`Self::PoolSpace`].
    pub(super) fn all(state: &State) -> Vec<Self> {
        let mut records = Vec::new();
        for (&id, volume) in &state.volumes {
            records.push(Self::Volume(id));
            for (index, _) in (0..).zip(&volume.segments) {
                records.push(Self::Segment(SegmentId { volume: id, index }));
            }
        }
        records.extend(state.pools.keys().copied().map(Self::Pool));
        records.extend(state.devices.keys().copied().map(Self::Device));
        records
    }

    /// Checks the record, if it exists in `state`.
    pub(super) fn check(self, state: &State) -> Result<(), Violation> {
        match self {
            Self::Volume(id) => {
                if let Some(volume) = state.volumes.get(&id) {
                    check_volume(state, id, volume)?;
                    check_snapshots(state, id, volume)?;
                }
            }
            Self::Segment(id) => {
                if let Some(segment) = state.segment(id) {
                    check_replicas(state, id, segment)?;
                    check_ancestors(state, id, segment)?;
                }
            }
            Self::Pool(id) => {
                if let Some(node) = state.node_of(id) {
                    ensure!(state.nodes.contains_key(&node), "pool {id} refers to unknown node {node}");
                }
            }
            Self::PoolSpace(id) => space::check_pool(state, id)?,
            Self::Device(id) => {
                if let Some(pool) = state.devices.get(&id).map(|device| device.pool) {
                    ensure!(state.pools.contains_key(&pool), "device {id} refers to unknown pool {pool}");
                }
            }
        }
        Ok(())
    }
}

fn check_volume(state: &State, id: VolumeId, volume: &Volume) -> Result<(), Violation> {
    let needed = Volume::segment_count(volume.bytes, volume.segment_bytes);
    let found = volume.segments.len() as u64;
    ensure!(found == needed, "volume {id} has {found} segments, but its size needs {needed}");
    if let Some(node) = volume.primary.map(|primary| primary.node) {
        ensure!(state.nodes.contains_key(&node), "volume {id} has its primary on unknown node {node}");
    }
    if volume.is_hidden() {
        ensure!(volume.grants.is_empty(), "volume {id} is hidden, but has hosts (C35)");
    }
    if !volume.has_head() {
        ensure!(!volume.history.snapshots.is_empty(), "volume {id} is hidden, but has no snapshot (C35)");
    }
    Ok(())
}

fn check_snapshots(state: &State, id: VolumeId, volume: &Volume) -> Result<(), Violation> {
    let history = &volume.history;
    for (&layer, snapshot) in history.snapshots.iter() {
        ensure!(
            layer < history.head,
            "volume {id} has a snapshot in layer {layer}, which is not below the head (C32)"
        );
        let is_cut = history.cut.as_ref().is_some_and(|cut| cut.layer == layer);
        ensure!(
            is_cut == (snapshot.state == SnapshotState::Pending),
            "volume {id} has a cut that does not match the snapshot in layer {layer} (C32)"
        );
    }
    let Some(cut) = &history.cut else { return Ok(()) };
    for member in &cut.group {
        let other = state.volumes.get(member).and_then(|member| member.history.cut.as_ref());
        ensure!(
            other.is_some_and(|other| other.group == cut.group),
            "volume {id} has a pending snapshot that is not pending in its whole group (C32)"
        );
    }
    Ok(())
}

/// The in-sync set is a mark on the replicas, so it cannot contain anything else.
fn check_replicas(state: &State, id: SegmentId, segment: &Segment) -> Result<(), Violation> {
    ensure!(segment.in_sync().next().is_some(), "segment {id} has no in-sync replica (R3)");
    let mut pools = BTreeSet::new();
    for pool in segment.replicas.values().map(|replica| replica.pool) {
        ensure!(pools.insert(pool), "segment {id} has two replicas in pool {pool}");
        ensure!(state.pools.contains_key(&pool), "segment {id} refers to unknown pool {pool}");
    }
    Ok(())
}

fn check_ancestors(state: &State, id: SegmentId, segment: &Segment) -> Result<(), Violation> {
    for &Ancestor { volume, layer } in &segment.history.ancestors {
        let source =
            state.segment(SegmentId { volume, ..id }).ok_or_else(|| lost_ancestor(id, volume, layer))?;
        if !state.volumes.get(&volume).is_some_and(|owner| owner.history.snapshots.contains_key(&layer)) {
            return Err(lost_ancestor(id, volume, layer));
        }
        for replica in segment.replicas.values() {
            let is_backed = source.replica_in(replica.pool).is_some_and(|(_, inherited)| {
                replica.in_sync.is_none() || inherited.in_sync.is_some() || !inherited.is_blank
            });
            ensure!(is_backed, "segment {id} is in pool {} without volume {volume} (C34)", replica.pool);
        }
    }
    Ok(())
}

fn lost_ancestor(id: SegmentId, volume: VolumeId, layer: Layer) -> Violation {
    Violation(format!("segment {id} has lost its ancestor in layer {layer} of volume {volume} (C35)"))
}
