//! Volume lifecycle commands and capacity accounting.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use ashlar_io::Bug;

use super::{Rejection, SnapshotError, adoption, clones, family, family_limits, host_keys, hosts};
use crate::command::{Command, Placement};
use crate::ids::{PoolId, ReplicaId, VolumeId};
use crate::state::{
    Access, BLOCK_BYTES, EXTENT_BYTES, FailureDomain, IoLimitsUpdate, List, Replica, SEGMENTS_MAX, Segment,
    State, Tombstone, Volume, VolumeChange,
};

/// Maximum replica count (design §7).
pub const REPLICAS_MAX: u32 = 3;

pub(super) fn find(state: &mut State, id: VolumeId) -> Result<&mut Volume, Rejection> {
    state.volumes.get_mut(&id).ok_or_else(|| Rejection::NotFound(format!("volume {id}")))
}

/// Returns a volume unless it is hidden.
pub(super) fn visible(state: &State, id: VolumeId) -> Result<&Volume, Rejection> {
    let volume = state.volumes.get(&id).filter(|volume| !volume.is_hidden());
    volume.ok_or_else(|| Rejection::NotFound(format!("volume {id}")))
}

/// Returns a volume unless it is hidden or read-only.
pub(super) fn writable(state: &State, id: VolumeId) -> Result<&Volume, Rejection> {
    let volume = visible(state, id)?;
    if volume.history.access == Access::ReadOnly {
        return Err(SnapshotError::ReadOnly(volume.name.clone()).into());
    }
    Ok(volume)
}

/// Checks the name of a new volume.
pub(super) fn check_name(state: &State, name: &str) -> Result<(), Rejection> {
    if state.volume(name).is_some() {
        return Err(Rejection::AlreadyExists(format!("volume {name}")));
    }
    if name.is_empty() {
        return invalid("volume name must not be empty".to_owned());
    }
    Ok(())
}

fn invalid<T>(message: String) -> Result<T, Rejection> {
    Err(Rejection::Invalid(message))
}

/// Capacity that a command needs.
#[derive(Debug, Default)]
pub(super) struct CapacityDemand {
    /// Additional bytes to provision, by pool.
    bytes: BTreeMap<PoolId, u64>,
    /// Offline pools that may be used; see [`State::offline_pools`].
    offline_pools: BTreeMap<PoolId, u64>,
}

impl CapacityDemand {
    pub(super) fn add(&mut self, pool: PoolId, bytes: u64) {
        let sum = self.bytes.entry(pool).or_default();
        *sum = sum.saturating_add(bytes);
    }

    /// Provisions the bytes in all pools, or in none if any pool is too full.
    pub(super) fn provision(&self, state: &mut State) -> Result<(), Rejection> {
        for (&id, &bytes) in &self.bytes {
            let pool = state.pools.get(&id).ok_or_else(|| Rejection::NotFound(format!("pool {id}")))?;
            let free_bytes = self.offline_pools.get(&id).copied().unwrap_or(pool.free_bytes());
            if bytes > free_bytes {
                return Err(Rejection::NoSpace { pool: id, free_bytes });
            }
        }
        for (id, bytes) in &self.bytes {
            if let Some(pool) = state.pools.get_mut(id) {
                pool.provisioned_bytes += bytes;
            }
        }
        Ok(())
    }
}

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
    if *bytes == 0 || !bytes.is_multiple_of(BLOCK_BYTES) {
        return invalid(format!("volume size {bytes} is not a positive multiple of {BLOCK_BYTES} bytes"));
    }
    if *segment_bytes == 0 || !segment_bytes.is_multiple_of(EXTENT_BYTES) {
        return invalid(format!(
            "segment size {segment_bytes} is not a positive multiple of the extent size"
        ));
    }
    if *shards == 0 || u64::from(*shards) > segment_bytes / EXTENT_BYTES {
        return invalid(format!(
            "shard count {shards} must be between 1 and the number of extents per segment"
        ));
    }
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
        block_size: *block_size,
        preferred_topology: preferred_topology.clone(),
        resync_limit: None,
        io_limits: Default::default(),
        hosts: allowed_hosts.clone(),
        read_only_hosts: BTreeSet::new(),
        revoking_hosts: BTreeSet::new(),
        keyed_hosts: BTreeMap::new(),
        required_security: BTreeSet::new(),
        labels: BTreeMap::new(),
        format: None,
        primary_epoch: 0,
        primary: None,
        blocked_nodes: BTreeSet::new(),
        reservations: Default::default(),
        integrity: Default::default(),
        history: Default::default(),
        segments: List::default(),
    };
    let mut demand = CapacityDemand::default();
    add_segments(state, &mut volume, segments, &mut demand)?;
    demand.provision(state)?;
    state.volumes.insert(id, volume);
    host_keys::update_volume(state, id);
    state.record_volume_event(id, VolumeChange::Created);
    Ok(())
}

pub(super) fn check_replica_count(replica_count: u32) -> Result<(), Rejection> {
    match replica_count {
        1..=REPLICAS_MAX => Ok(()),
        _ => invalid(format!("invalid replica count {replica_count}: must be between 1 and {REPLICAS_MAX}")),
    }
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

/// Sets the resync bandwidth limit, which the primary enforces.
pub(super) fn set_resync_limit(
    state: &mut State,
    id: VolumeId,
    bytes_per_s: Option<NonZeroU64>,
) -> Result<(), Rejection> {
    find(state, id)?.resync_limit = bytes_per_s;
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
            let in_sync = state.nodes.get(&node).filter(|_| is_online).map(|node| node.instance);
            replicas.insert(*replica, Replica { pool: *pool, in_sync, is_blank: existing > 0 });
            demand.add(*pool, volume.segment_space(index));
        }
        // The last online pool may have failed since the command was planned.
        if let Some(&pool) = pools.first()
            && replicas.values().all(|replica| replica.in_sync.is_none())
        {
            return Err(Rejection::NoSpace { pool, free_bytes: 0 });
        }
        volume.segments.push(Segment { membership_epoch: 1, replicas, history: Default::default() });
    }
    check_new(state, &ids)
}

/// Checks that none of the replica IDs is in use.
pub(super) fn check_new(state: &State, ids: &BTreeSet<ReplicaId>) -> Result<(), Rejection> {
    state.known_replica(ids).map_or(Ok(()), |known| Err(Rejection::AlreadyExists(format!("replica {known}"))))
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
    demand.provision(state)?;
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
    state.record_volume_event(id, VolumeChange::Deleted);
    clones::hide(state, id);
    Ok(())
}

/// Removes a hidden volume that has no snapshot left.
pub(super) fn remove(state: &mut State, id: VolumeId) {
    state.failures.retain(|key, _| key.volume != Some(id));
    state.paths.remove(&id);
    let Some(volume) = state.volumes.remove(&id) else { return };
    for (index, segment) in (0..).zip(&volume.segments) {
        for (replica, info) in &segment.replicas {
            add_tombstone(state, id, info.pool, *replica, volume.segment_space(index));
        }
    }
}

/// Marks a replica for garbage collection. Its space stays provisioned until the node frees it (PROTOCOL R10).
pub(super) fn add_tombstone(
    state: &mut State,
    volume: VolumeId,
    pool: PoolId,
    replica: ReplicaId,
    bytes: u64,
) {
    if state.has_bug(Bug::ForgetTombstone) && state.node_of(pool).is_some_and(|node| state.is_down(node)) {
        return;
    }
    state.tombstones.get_or_default(pool).insert(replica, Tombstone { volume, bytes });
}

pub(super) fn clear_tombstones(
    state: &mut State,
    id: PoolId,
    replicas: &BTreeSet<ReplicaId>,
) -> Result<(), Rejection> {
    let pool = state.pools.get_mut(&id).ok_or_else(|| Rejection::NotFound(format!("pool {id}")))?;
    if let Some(tombstones) = state.tombstones.get_mut(&id) {
        // Replicas without a tombstone were already reported as freed.
        let bytes: u64 = replicas.iter().filter_map(|replica| Some(tombstones.remove(replica)?.bytes)).sum();
        pool.provisioned_bytes = pool.provisioned_bytes.saturating_sub(bytes);
        if tombstones.is_empty() {
            state.tombstones.remove(&id);
        }
    }
    Ok(())
}
