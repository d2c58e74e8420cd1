//! Commands that create, change and delete volumes.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::{Bug, MembershipEpoch, PrimaryEpoch};

use super::records::{
    CapacityDemand, check_name, check_new, check_replica_count, check_unprotected, find, invalid, visible,
    writable,
};
use super::{Rejection, adoption, backups, clones, family, family_limits, hosts, policies, projects};
use crate::command::{Command, Placement};
use crate::ids::{PoolId, ReplicaId, VolumeId};
use crate::state::{
    BLOCK_BYTES, EXTENT_BYTES, FailureDomain, IoLimitsUpdate, List, QualifiedName, Replica, SEGMENTS_MAX,
    Segment, SnapshotRef, State, Volume, VolumeChange,
};

pub(super) fn create(state: &mut State, id: VolumeId, command: &Command) -> Result<(), Rejection> {
    let Command::CreateVolume {
        name,
        bytes,
        segment_bytes,
        shards,
        replica_count,
        domain,
        class,
        block_size,
        write_cache,
        preferred_topology,
        hosts: allowed_hosts,
        segments,
        ..
    } = command
    else {
        return invalid("expected a CreateVolume command".to_owned());
    };
    if state.volumes.contains_key(&id) {
        return Err(Rejection::AlreadyExists(format!("volume {id}")));
    }
    check_name(state, name)?;
    check_geometry(*bytes, *segment_bytes, u64::from(*shards))?;
    check_replica_count(*replica_count)?;
    hosts::check_count(allowed_hosts.len())?;
    let mut volume = Volume {
        name: name.clone(),
        bytes: *bytes,
        segment_bytes: *segment_bytes,
        shards: *shards,
        replica_count: *replica_count,
        domain: domain.clone(),
        class: class.clone(),
        node: None,
        block_size: *block_size,
        write_cache: *write_cache,
        encryption: None,
        preferred_topology: preferred_topology.clone(),
        resync_limit: None,
        locality: Default::default(),
        io_limits: Default::default(),
        hosts: allowed_hosts.clone(),
        read_only_hosts: BTreeSet::new(),
        revoking_hosts: BTreeSet::new(),
        keyed_hosts: BTreeMap::new(),
        host_bindings: BTreeMap::new(),
        required_security: BTreeSet::new(),
        labels: BTreeMap::new(),
        is_protected: false,
        format: None,
        primary_epoch: PrimaryEpoch::ZERO,
        primary: None,
        blocked_nodes: BTreeSet::new(),
        reservations: Default::default(),
        integrity: Default::default(),
        unflushed: Default::default(),
        history: Default::default(),
        segments: List::default(),
    };
    let mut demand = CapacityDemand::default();
    add_segments(state, &mut volume, segments, &mut demand)?;
    demand.provision(state)?;
    state.volumes.insert(id, volume);
    hosts::update_volume(state, id);
    state.record_volume_event(id, VolumeChange::Created);
    Ok(())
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

/// Renames a volume and its backup series, because backups are looked up by the name of their volume.
pub(super) fn rename(state: &mut State, id: VolumeId, name: &str) -> Result<(), Rejection> {
    let volume = visible(state, id)?;
    if volume.name == name {
        return Ok(());
    }
    check_name(state, name)?;
    if volume.project() != QualifiedName::parse(name).project {
        projects::check_move(volume)?;
        projects::on_move(state, id, name);
    }
    state.backups.rename(id, name);
    let old = std::mem::replace(&mut find(state, id)?.name, name.to_owned());
    policies::on_rename(state, &old, name);
    state.record_volume_event(id, VolumeChange::Renamed);
    Ok(())
}

/// Sets the desired replica count. The leader adds or removes replicas to match.
pub(super) fn set_replica_count(
    state: &mut State,
    id: VolumeId,
    replica_count: u32,
) -> Result<(), Rejection> {
    check_replica_count(replica_count)?;
    family::set_placement(state, id, VolumeChange::ReplicaCountChanged, |new| {
        new.replica_count = replica_count
    })
}

/// Sets the failure domain. The leader migrates the replicas that violate it.
pub(super) fn set_domain(state: &mut State, id: VolumeId, domain: &FailureDomain) -> Result<(), Rejection> {
    family::set_placement(state, id, VolumeChange::FailureDomainChanged, |new| new.domain = domain.clone())
}

/// Sets the pool class. The leader migrates replicas to pools of that class.
pub(super) fn set_class(state: &mut State, id: VolumeId, class: Option<&String>) -> Result<(), Rejection> {
    family::set_placement(state, id, VolumeChange::ClassChanged, |new| new.class = class.cloned())
}

pub(super) fn set_io_limits(
    state: &mut State,
    id: VolumeId,
    update: &IoLimitsUpdate,
) -> Result<(), Rejection> {
    update.apply(&mut find(state, id)?.io_limits);
    Ok(())
}

/// Appends the segments required by the volume's size. Their replicas are all empty, so they start in sync,
/// except in offline pools.
fn add_segments(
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
        if placements.len() != volume.replica_count as usize {
            return invalid(format!(
                "segment {index} has {} replicas, expected {}",
                placements.len(),
                volume.replica_count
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
            let unknown = || Rejection::NotFound(format!("pool {pool}"));
            let node = state.pools.get(pool).ok_or_else(unknown)?.node;
            let is_online = !demand.offline_pools.contains_key(pool);
            let in_sync = if is_online { state.nodes.get(&node).map(|node| node.instance) } else { None };
            replicas.insert(*replica, Replica { pool: *pool, in_sync, is_blank: existing > 0 });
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
            replicas,
            history: Default::default(),
        });
    }
    check_new(state, &ids)
}

pub(super) fn grow(
    state: &mut State,
    id: VolumeId,
    bytes: u64,
    new: &[Vec<Placement>],
) -> Result<(), Rejection> {
    let mut volume = writable(state, id)?.clone();
    if bytes <= volume.bytes || !bytes.is_multiple_of(BLOCK_BYTES) {
        return invalid(format!("cannot expand volume {id} from {} to {bytes} bytes", volume.bytes));
    }
    let mut demand = CapacityDemand { offline_pools: state.offline_pools(&volume), ..Default::default() };
    // The current last segment may grow too.
    let last = volume.segments.len().saturating_sub(1) as u64;
    let before = volume.segment_space(last);
    volume.bytes = bytes;
    let growth = volume.segment_space(last) - before;
    for replica in volume.segments.last().into_iter().flat_map(|segment| segment.replicas.values()) {
        demand.add(replica.pool, growth);
    }
    add_segments(state, &mut volume, new, &mut demand)?;
    family_limits::check_size(state, id, &volume)?;
    if !state.has_bug(Bug::GrowWithoutProvisioning) {
        demand.provision(state)?;
    }
    state.volumes.insert(id, volume);
    state.record_volume_event(id, VolumeChange::Resized);
    Ok(())
}

pub(super) fn delete(state: &mut State, id: VolumeId) -> Result<(), Rejection> {
    if state.adoptions.contains_key(&id) {
        return adoption::delete_pending(state, id);
    }
    let volume = visible(state, id)?;
    if volume.primary.is_some() {
        return Err(Rejection::InUse(format!("volume {} still has a primary", volume.name)));
    }
    if !state.has_bug(Bug::PurgeProtectedVolume) {
        check_unprotected(volume, "delete")?;
    }
    destroy(state, id);
    Ok(())
}

/// Deletes a visible volume permanently.
pub(super) fn destroy(state: &mut State, id: VolumeId) {
    let standby = state.volumes.get(&id).and_then(|volume| volume.history.restore()?.reached.clone());
    state.record_volume_event(id, VolumeChange::Deleted);
    clones::hide(state, id);
    if let Some((_, snapshot)) = standby {
        backups::release(state, SnapshotRef { volume: id, snapshot });
    }
    backups::on_volume_deleted(state, id);
}

pub(super) fn clear_tombstones(
    state: &mut State,
    id: PoolId,
    replicas: &BTreeSet<ReplicaId>,
) -> Result<(), Rejection> {
    let pool = state.pools.get_mut(&id).ok_or_else(|| Rejection::NotFound(format!("pool {id}")))?;
    if let Some(tombstones) = state.tombstones.get_mut(&id) {
        // Replicas without a tombstone were already reported as freed.
        for tombstone in replicas.iter().filter_map(|replica| tombstones.remove(replica)) {
            pool.provisioned_bytes = pool.provisioned_bytes.saturating_sub(tombstone.bytes);
        }
        if tombstones.is_empty() {
            state.tombstones.remove(&id);
        }
    }
    Ok(())
}
