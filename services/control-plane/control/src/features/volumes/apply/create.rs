//! Applies [`CreateVolume`]. A rejection may leave partial effects, so the caller passes a copy of the state.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::MembershipEpoch;

use super::records::{check_name, check_new_replicas, find_mut};
use crate::state::{BLOCK_BYTES, EXTENT_BYTES, Rejection, State, VolumeChange, invalid};
use crate::volumes::{
    CapacityDemand, Contents, CreateVolume, IndependentSource, InitialContents, Placement, Replica,
    SEGMENTS_MAX, Segment, Volume, VolumeSource,
};
use crate::{backups, encryption, hosts, snapshots};

pub(super) fn create(state: &mut State, request: &CreateVolume) -> Result<(), Rejection> {
    let id = request.volume;
    if state.volumes.contains_key(&id) {
        return Err(Rejection::AlreadyExists(format!("volume {id}")));
    }
    check_name(state, &request.name)?;
    request.spec.check()?;
    match &request.source {
        VolumeSource::Independent(source) => create_independent(state, request, source)?,
        VolumeSource::Snapshot(source) => snapshots::create_clone(state, request, *source)?,
    }
    let volume = find_mut(state, id)?;
    volume.padding_bytes = request.padding_bytes;
    // Unlike later grants, these are accepted while the contents are incomplete. No node admits the hosts until then.
    for nqn in &request.hosts {
        volume.grants.add(nqn);
    }
    hosts::check_grants(volume, &volume.grants)?;
    hosts::update_key_versions(state, id);
    Ok(())
}

fn create_independent(
    state: &mut State,
    request: &CreateVolume,
    source: &IndependentSource,
) -> Result<(), Rejection> {
    let id = request.volume;
    check_geometry(request.bytes, source.segment_bytes, source.shards.into())?;
    let spec = request.spec.clone();
    let mut volume =
        Volume::new(request.name.clone(), request.bytes, source.segment_bytes, source.shards, spec);
    if let Some(data_key) = &source.data_key {
        volume.encryption = Some(encryption::of_new_volume(state, data_key)?);
    }
    let mut demand = CapacityDemand::default();
    add_segments(state, &mut volume, &request.segments, &mut demand)?;
    demand.provision(state)?;
    state.volumes.insert(id, volume);
    state.record_volume_event(id, VolumeChange::Created);
    match &source.contents {
        InitialContents::Empty => Ok(()),
        InitialContents::Import => backups::start_population(state, id, Contents::Importing),
        InitialContents::Backup { restore, grants } => {
            backups::start_population(state, id, Contents::Restoring(restore.clone()))?;
            backups::grant_recovered(state, id, grants)
        }
    }
}

fn check_geometry(bytes: u64, segment_bytes: u64, shards: u64) -> Result<(), Rejection> {
    if bytes == 0 || !bytes.is_multiple_of(BLOCK_BYTES) {
        return invalid(format!("volume size {bytes} is not a positive multiple of {BLOCK_BYTES} bytes"));
    }
    if segment_bytes == 0 || !segment_bytes.is_multiple_of(EXTENT_BYTES) {
        return invalid(format!(
            "segment size {segment_bytes} is not a positive multiple of the extent size"
        ));
    }
    if shards == 0 || shards > segment_bytes / EXTENT_BYTES {
        return invalid(format!(
            "shard count {shards} must be between 1 and the number of extents per segment"
        ));
    }
    Ok(())
}

/// Appends the segments required by the volume's size. Their replicas are all empty, so they start in sync,
/// except in offline pools.
pub(super) fn add_segments(
    state: &State,
    volume: &mut Volume,
    new: &[Vec<Placement>],
    demand: &mut CapacityDemand,
) -> Result<(), Rejection> {
    let count = Volume::segment_count(volume.bytes, volume.segment_bytes);
    let existing = volume.segments.len() as u64;
    if count > SEGMENTS_MAX {
        return invalid(format!("{count} segments exceed the limit of {SEGMENTS_MAX}"));
    }
    if existing + new.len() as u64 != count {
        return invalid(format!("expected {count} segments, got {existing} existing and {} new", new.len()));
    }
    let mut ids = BTreeSet::new();
    for (index, placements) in (existing..).zip(new) {
        if placements.len() != volume.spec.replica_count as usize {
            return invalid(format!(
                "segment {index} has {} replicas, expected {}",
                placements.len(),
                volume.spec.replica_count
            ));
        }
        let mut replicas = BTreeMap::new();
        let mut pools = BTreeSet::new();
        for Placement { replica, pool } in placements {
            if !pools.insert(*pool) || !ids.insert(*replica) {
                return invalid(format!(
                    "segment {index} has two replicas in pool {pool} or a duplicate replica ID"
                ));
            }
            let node = state.pools.get(pool).ok_or_else(|| Rejection::NotFound(format!("pool {pool}")))?.node;
            let is_online = !demand.offline_pools.contains_key(pool);
            let in_sync = if is_online { state.nodes.get(&node).map(|node| node.instance) } else { None };
            replicas
                .insert(*replica, Replica { pool: *pool, in_sync, is_blank: existing > 0, left_at: None });
            demand.add(*pool, volume.segment_space(index));
        }
        // The last online pool may have failed since the command was planned.
        if let Some(&pool) = pools.first()
            && replicas.values().all(|replica| replica.in_sync.is_none())
        {
            return Err(Rejection::NoSpace { pool, free_bytes: 0 });
        }
        volume.segments.push(Segment {
            membership_epoch: MembershipEpoch::FIRST,
            removals: Vec::new(),
            replicas,
            history: Default::default(),
        });
    }
    check_new_replicas(state, &ids)
}
