//! Queries and updates on the persistent node state. These functions do no I/O; the metadata store persists the result.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use ashlar_replication::Layout;
use ashlar_replication::layout::{SEGMENT_BYTES, SHARDS_PER_SEGMENT};
use ashlar_store::SegmentId;
use uuid::Uuid;

use super::device_discovery::DiscoveryContext;
use super::engine::EngineError;
use super::scrub_scheduler;
use crate::config::{Name, Replicas, VolumeSettings};
use crate::state::{DeviceState, InSync, Presence, ReplicaState, SegmentState, State, VolumeState};

/// IDs of fully usable devices, by pool.
pub(super) type UsableDevices = BTreeMap<Uuid, BTreeSet<Uuid>>;

/// Builds the context for device discovery, assigning IDs to new pools.
pub(super) fn discovery_context(state: &mut State, names: Vec<Name>) -> DiscoveryContext {
    let mut id = |name: &Name| *state.pools.entry(name.to_string()).or_insert_with(Uuid::new_v4);
    let pools = names.into_iter().map(|name| (name.clone(), id(&name))).collect();
    let replicas =
        state.volumes.values().flat_map(|volume| &volume.segments).flat_map(|segment| &segment.replicas);
    let local = state.cluster_replicas.values().flatten().flat_map(|segment| &segment.replicas);
    let expected =
        replicas.chain(local).flat_map(|replica| &replica.devices).chain(state.deleted.values().flatten());
    let expected = expected.copied().collect();
    let removed = |(id, device): (&Uuid, &DeviceState)| device.presence.is_removed().then_some(*id);
    let removed = state.devices.iter().filter_map(removed).collect();
    let names = state.pools.iter().map(|(name, id)| (*id, name.clone())).collect();
    DiscoveryContext { node: state.node, pools, names, expected, removed, in_backoff: BTreeSet::new() }
}

/// Records that a device is present at `path`.
pub(super) fn mark_present(state: &mut State, device: Uuid, pool: Uuid, path: &Path) {
    let path = path.to_owned();
    state.devices.insert(device, DeviceState { pool, path, presence: Presence::Present });
}

/// Marks devices that are not in `attached` as missing. Devices that are already missing keep their timestamp.
pub(super) fn mark_missing(state: &mut State, attached: &BTreeSet<Uuid>, now_s: u64) {
    for (_, device) in state.devices.iter_mut().filter(|(id, _)| !attached.contains(id)) {
        if device.presence == Presence::Present {
            device.presence = Presence::Missing { since_s: now_s };
        }
    }
}

/// Creates a standalone volume or grows an existing one. Returns its ID.
pub(super) fn create_or_grow(
    state: &mut State,
    name: &Name,
    settings: &VolumeSettings,
    pools: Vec<Uuid>,
    usable: &UsableDevices,
) -> Result<Uuid, EngineError> {
    let requested = match &settings.replicas {
        Replicas::Pools(names) => names.len(),
        Replicas::Count(count) => *count,
    };
    let (id, mut volume) = match state.volume(name.as_str()) {
        Some((id, volume)) => (id, volume.clone()),
        None => {
            let available = pools.iter().filter(|pool| usable.contains_key(*pool)).count();
            if available < requested {
                return Err(EngineError::TooFewPools { requested, available });
            }
            let volume = VolumeState {
                name: name.to_string(),
                bytes: settings.bytes,
                segment_bytes: SEGMENT_BYTES,
                shards: SHARDS_PER_SEGMENT,
                primary_epoch: 0,
                segments: Vec::new(),
                scrub: scrub_scheduler::initial_state(),
            };
            (Uuid::new_v4(), volume)
        }
    };
    if settings.bytes < volume.bytes {
        let (current, requested) = (volume.bytes, settings.bytes);
        return Err(EngineError::Shrink { name: name.clone(), current, requested });
    }
    volume.bytes = settings.bytes;
    let count = Layout::new(volume.bytes, volume.segment_bytes, volume.shards)?.segments();
    // New segments use the same pools as the first.
    let pools = match volume.segments.first() {
        Some(first) => first.replicas.iter().map(|replica| replica.pool).collect(),
        None => pools,
    };
    while (volume.segments.len() as u64) < u64::from(count) {
        let replica = |pool: &Uuid| ReplicaState {
            id: Uuid::new_v4(),
            pool: *pool,
            devices: BTreeSet::new(),
            in_sync: InSync::Yes,
        };
        let replicas = pools.iter().map(replica).collect();
        volume.segments.push(SegmentState { membership_epoch: 1, replicas });
    }
    state.volumes.insert(id, volume);
    Ok(id)
}

/// Increments a volume's primary epoch (PROTOCOL R1) and extends each replica to all usable devices of its pool (R4).
pub(super) fn begin_epoch(state: &mut State, id: Uuid, usable: &UsableDevices) -> Option<VolumeState> {
    let volume = state.volumes.get_mut(&id)?;
    for replica in volume.segments.iter_mut().flat_map(|segment| &mut segment.replicas) {
        replica.devices.extend(usable.get(&replica.pool).into_iter().flatten());
    }
    volume.primary_epoch += 1;
    Some(volume.clone())
}

/// Assigns devices to replicas that were created while their pool had no usable device.
pub(super) fn assign_devices(state: &mut State, usable: &UsableDevices) {
    let needs_devices =
        |replica: &ReplicaState| replica.devices.is_empty() && usable.contains_key(&replica.pool);
    let ids: Vec<Uuid> = state
        .volumes
        .iter()
        .filter(|(_, volume)| volume.segments.iter().flat_map(|segment| &segment.replicas).any(needs_devices))
        .map(|(id, _)| *id)
        .collect();
    for id in ids {
        let segments = state.volumes.get_mut(&id).into_iter().flat_map(|volume| &mut volume.segments);
        for replica in
            segments.flat_map(|segment| &mut segment.replicas).filter(|replica| needs_devices(replica))
        {
            replica.devices.extend(usable.get(&replica.pool).into_iter().flatten());
        }
    }
}

/// Replaces a standalone volume with a tombstone that lists the devices to free (PROTOCOL R10).
pub(super) fn delete(state: &mut State, id: Uuid) {
    let Some(volume) = state.volumes.remove(&id) else { return };
    let replicas = volume.segments.iter().flat_map(|segment| &segment.replicas);
    let devices: BTreeSet<Uuid> = replicas.flat_map(|replica| &replica.devices).copied().collect();
    if !devices.is_empty() {
        state.deleted.insert(id, devices);
    }
}

/// Records the node's current cluster. Volumes of the previous cluster become foreign and are kept in case the node
/// rejoins it.
pub(super) fn set_cluster(state: &mut State, cluster: Uuid) {
    let Some(previous) = state.cluster.replace(cluster).filter(|previous| *previous != cluster) else {
        return;
    };
    let mut foreign = std::mem::take(&mut state.foreign_volumes);
    for id in state.cluster_replicas.keys().chain(state.volume_records.keys()) {
        foreign.entry(*id).or_insert(previous);
    }
    state.foreign_volumes = foreign.into_iter().filter(|(_, owner)| *owner != cluster).collect();
}

/// Records the local replicas of a cluster volume, given as (replica ID, pool ID) per segment, and returns those that
/// can be opened.
///
/// A new replica may use every usable device of its pool (PROTOCOL R4). It must start empty, so it is deferred until
/// any obsolete replica of the same segment in that pool has been freed.
pub(super) fn record_cluster_replicas(
    state: &mut State,
    volume: Uuid,
    segments: &[Vec<(Uuid, Uuid)>],
    usable: &UsableDevices,
) -> Vec<SegmentState> {
    let existing = state.cluster_replicas.remove(&volume).unwrap_or_default();
    let existing: Vec<(usize, ReplicaState)> = (0..)
        .zip(existing)
        .flat_map(|(index, segment)| segment.replicas.into_iter().map(move |replica| (index, replica)))
        .collect();
    let replica = |(id, pool): &(Uuid, Uuid)| {
        // A replica recorded while its pool had no usable device is treated as new.
        let before = existing.iter().find(|(_, replica)| replica.id == *id && !replica.devices.is_empty());
        before.map(|(_, replica)| replica.clone()).unwrap_or_else(|| {
            let devices = usable.get(pool).cloned().unwrap_or_default();
            ReplicaState { id: *id, pool: *pool, devices, in_sync: InSync::Yes }
        })
    };
    let segment = |(index, replicas): (usize, &Vec<(Uuid, Uuid)>)| {
        let is_assigned = |id| replicas.iter().any(|(replica, _)| *replica == id);
        let has_obsolete = |pool| {
            existing.iter().any(|(segment_index, entry)| {
                (*segment_index, entry.pool) == (index, pool) && !is_assigned(entry.id)
            })
        };
        let new = replicas.iter().filter(|(_, pool)| !has_obsolete(*pool));
        SegmentState { membership_epoch: 0, replicas: new.map(replica).collect() }
    };
    let local: Vec<SegmentState> = segments.iter().enumerate().map(segment).collect();
    let mut record = local.clone();
    for (index, replica) in existing {
        // Keep obsolete replicas on record until their space is freed.
        if let Some(segment) = record.get_mut(index)
            && segment.replicas.iter().all(|entry| entry.id != replica.id)
        {
            segment.replicas.push(replica);
        }
    }
    state.cluster_replicas.insert(volume, record);
    local
}

/// Removes the record of an obsolete replica whose space has been freed.
pub(super) fn remove_cluster_replica(state: &mut State, volume: Uuid, replica: Uuid) {
    for segment in state.cluster_replicas.get_mut(&volume).into_iter().flatten() {
        segment.replicas.retain(|entry| entry.id != replica);
    }
    if state
        .cluster_replicas
        .get(&volume)
        .is_some_and(|local| local.iter().all(|segment| segment.replicas.is_empty()))
    {
        state.cluster_replicas.remove(&volume);
        // Keep the volume record until the volume is deleted. It may be a restored control plane's only evidence of
        // which replicas are in sync and which are stale (PROTOCOL R10).
        if state.foreign_volumes.remove(&volume).is_some() {
            state.volume_records.remove(&volume);
        }
    }
}

/// Removes all records of a deleted cluster volume, leaving a tombstone for its data.
pub(super) fn delete_cluster_volume(state: &mut State, id: Uuid) {
    state.volume_records.remove(&id);
    state.takeovers.remove(&id);
    state.scrubs.remove(&id);
    state.foreign_volumes.remove(&id);
    let local = state.cluster_replicas.remove(&id).into_iter().flatten().flat_map(|segment| segment.replicas);
    let devices: BTreeSet<Uuid> = local.flat_map(|replica| replica.devices).collect();
    if !devices.is_empty() {
        state.deleted.insert(id, devices);
    }
}

/// Records that a deleted volume's space has been freed on a device.
pub(super) fn mark_freed(state: &mut State, volume: Uuid, device: Uuid) {
    if let Some(devices) = state.deleted.get_mut(&volume) {
        devices.remove(&device);
        if devices.is_empty() {
            state.deleted.remove(&volume);
        }
    }
}

/// The reason a missing device cannot be marked lost.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RemovalBlocker {
    /// The device holds the last in-sync replica of a segment.
    #[error(
        "device holds the last in-sync replica of a segment of volume {volume}; reattach the device, or \
         delete the volume if the device is permanently lost"
    )]
    LastReplica {
        /// The volume.
        volume: String,
    },
    /// The control plane may still rely on the device's replicas.
    #[error("device has not yet been reported missing to the control plane")]
    NotReported,
    /// The rest of the pool is too small, so the control plane must rebuild the replicas elsewhere.
    #[error("the other devices in the pool have insufficient capacity for this device's data")]
    NoCapacity,
    /// The pool has no other usable device.
    #[error("the pool has no other device to rebuild this device's data on")]
    NoOtherDevice,
}

/// Returns the cluster replicas that may have shards on a device.
pub(super) fn cluster_replicas_on(state: &State, device: Uuid) -> Vec<(SegmentId, Uuid)> {
    let segments = state.cluster_replicas.iter().flat_map(|(&volume, segments)| {
        (0..).zip(segments).map(move |(index, segment)| (SegmentId { volume, index }, segment))
    });
    let replicas = segments.flat_map(|(id, segment)| segment.replicas.iter().map(move |entry| (id, entry)));
    replicas
        .filter(|(_, replica)| replica.devices.contains(&device))
        .map(|(id, replica)| (id, replica.id))
        .collect()
}

/// Replicas on a missing device that the control plane has declared lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LostReplicas {
    /// Identifies the outage this applies to. If the device returned in between, its replicas may be in sync again.
    pub(super) presence: Presence,
    pub(super) replicas: BTreeSet<Uuid>,
}

/// Marks a missing device as lost and reassigns its replicas to the rest of its pool (PROTOCOL R4). Returns the
/// standalone volumes to rebuild.
///
/// An in-sync replica of an `open` volume has all its shards on attached devices, so it does not depend on this one.
pub(super) fn mark_lost(
    state: &mut State,
    device: Uuid,
    (usable, open): (&UsableDevices, &BTreeSet<Uuid>),
    lost: Option<&LostReplicas>,
) -> Result<BTreeSet<Uuid>, RemovalBlocker> {
    let Some(DeviceState { pool, presence, .. }) = state.devices.get(&device).cloned() else {
        return Ok(BTreeSet::new());
    };
    let is_on_device = |replica: &ReplicaState| replica.devices.contains(&device);
    let local = cluster_replicas_on(state, device);
    let covers_all = |lost: &LostReplicas| {
        lost.presence == presence && local.iter().all(|(_, replica)| lost.replicas.contains(replica))
    };
    if !local.is_empty() && !lost.is_some_and(covers_all) {
        return Err(RemovalBlocker::NotReported);
    }
    let mut replicas =
        state.volumes.values().flat_map(|entry| &entry.segments).flat_map(|entry| &entry.replicas);
    let needed = replicas.any(is_on_device);
    let no_other = usable.get(&pool).is_none_or(|others| others.iter().all(|other| *other == device));
    if needed && no_other {
        return Err(RemovalBlocker::NoOtherDevice);
    }
    for (id, volume) in &state.volumes {
        let safe = |segment: &SegmentState| {
            let other = segment
                .replicas
                .iter()
                .any(|replica| replica.in_sync == InSync::Yes && !is_on_device(replica));
            segment.replicas.iter().filter(|replica| is_on_device(replica)).all(|replica| {
                match replica.in_sync {
                    InSync::Yes => open.contains(id),
                    InSync::No => other,
                }
            })
        };
        if !volume.segments.iter().all(safe) {
            return Err(RemovalBlocker::LastReplica { volume: volume.name.clone() });
        }
    }
    let mut affected = BTreeSet::new();
    let uses = |segments: &[SegmentState]| {
        segments.iter().flat_map(|segment| &segment.replicas).any(|replica| replica.devices.contains(&device))
    };
    let using = state.volumes.iter().filter(|(_, volume)| uses(&volume.segments));
    for id in using.map(|(id, _)| *id).collect::<Vec<_>>() {
        if let Some(volume) = state.volumes.get_mut(&id)
            && replace_device(&mut volume.segments, device, usable)
        {
            affected.insert(id);
        }
    }
    let using = state.cluster_replicas.iter().filter(|(_, segments)| uses(segments));
    for id in using.map(|(id, _)| *id).collect::<Vec<_>>() {
        if let Some(segments) = state.cluster_replicas.get_mut(&id) {
            replace_device(segments, device, usable);
        }
    }
    let volumes: Vec<Uuid> = state.deleted.keys().copied().collect();
    volumes.into_iter().for_each(|volume| mark_freed(state, volume, device));
    remove_from_pool(state, device, Presence::Lost);
    Ok(affected)
}

/// Reassigns the `lost` replicas from a missing device to the rest of its pool, and marks their data for deletion if
/// the device returns (PROTOCOL R4). Returns the affected segments.
pub(super) fn reassign_lost_replicas(
    state: &mut State,
    device: Uuid,
    lost: &LostReplicas,
    usable: &UsableDevices,
) -> Result<BTreeSet<(Uuid, u32)>, RemovalBlocker> {
    if state.devices.get(&device).is_none_or(|existing| existing.presence != lost.presence) {
        return Err(RemovalBlocker::NotReported);
    }
    let mut affected = BTreeSet::new();
    for volume in state.cluster_replicas.keys().copied().collect::<Vec<_>>() {
        let uses = |segments: &Vec<SegmentState>| {
            let mut replicas = segments.iter().flat_map(|segment| &segment.replicas);
            replicas.any(|replica| replica.devices.contains(&device) && lost.replicas.contains(&replica.id))
        };
        let Some(segments) = state.cluster_replicas.get_mut(&volume).filter(|segments| uses(segments)) else {
            continue;
        };
        for (index, segment) in (0..).zip(segments) {
            for replica in segment.replicas.iter_mut().filter(|replica| lost.replicas.contains(&replica.id)) {
                if replica.devices.remove(&device) {
                    replica.devices.extend(usable.get(&replica.pool).into_iter().flatten());
                    affected.insert((volume, index));
                }
            }
        }
    }
    state.stale_segments.entry(device).or_default().extend(&affected);
    Ok(affected)
}

/// Returns whether standalone volumes may have data on a device.
pub(super) fn has_standalone_volumes(state: &State, device: Uuid) -> bool {
    let mut replicas =
        state.volumes.values().flat_map(|entry| &entry.segments).flat_map(|entry| &entry.replicas);
    replicas.any(|replica| replica.devices.contains(&device))
}

/// Removes an empty device from its pool. Returns false if it may still hold data.
pub(super) fn retire(state: &mut State, device: Uuid) -> bool {
    let is_used = !cluster_replicas_on(state, device).is_empty()
        || has_standalone_volumes(state, device)
        || state.deleted.values().any(|devices| devices.contains(&device));
    if !is_used {
        remove_from_pool(state, device, Presence::Retired);
    }
    !is_used
}

/// Marks a device as removed and drops its added path, unless another device now uses that path.
fn remove_from_pool(state: &mut State, device: Uuid, presence: Presence) {
    state.stale_segments.remove(&device);
    let Some(device) = state.devices.get_mut(&device) else { return };
    device.presence = presence;
    let path = device.path.clone();
    if state.devices.values().all(|other| other.path != path || other.presence != Presence::Present) {
        state.added_devices.remove(&path);
    }
}

/// Replaces `device` with all usable devices of the pool in each replica that uses it. Returns whether any replica
/// changed.
fn replace_device(segments: &mut [SegmentState], device: Uuid, usable: &UsableDevices) -> bool {
    let mut changed = false;
    for replica in segments.iter_mut().flat_map(|segment| &mut segment.replicas) {
        if replica.devices.remove(&device) {
            replica.devices.extend(usable.get(&replica.pool).into_iter().flatten());
            changed = true;
        }
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::FailureDomain;

    const LEFT: Uuid = Uuid::from_u128(1);
    const RIGHT: Uuid = Uuid::from_u128(2);

    fn device(number: u128) -> Uuid {
        Uuid::from_u128(number)
    }

    fn usable(devices: &[(Uuid, u128)]) -> UsableDevices {
        let mut usable = UsableDevices::new();
        for (pool, number) in devices {
            usable.entry(*pool).or_default().insert(device(*number));
        }
        usable
    }

    /// Two pools with a device each (11 and 21), and a volume over both.
    fn mirrored() -> (State, Uuid) {
        let mut state = State::new(Uuid::from_u128(9));
        mark_present(&mut state, device(11), LEFT, Path::new("/a"));
        mark_present(&mut state, device(21), RIGHT, Path::new("/b"));
        let settings = VolumeSettings {
            bytes: 1 << 30,
            replicas: Replicas::Count(2),
            failure_domain: FailureDomain::Device,
        };
        let (name, available) = (Name::parse("db").expect("parse name"), usable(&[(LEFT, 11), (RIGHT, 21)]));
        let id = create_or_grow(&mut state, &name, &settings, vec![LEFT, RIGHT], &available)
            .expect("create volume");
        assert_eq!(begin_epoch(&mut state, id, &available).map(|volume| volume.primary_epoch), Some(1));
        (state, id)
    }

    fn out_of_sync(state: &mut State, id: Uuid, replica: usize) {
        let volume = state.volumes.get_mut(&id).expect("volume exists");
        volume.segments[0].replicas[replica].in_sync = InSync::No;
    }

    #[test]
    fn missing_since_keeps_first_timestamp() {
        let (mut state, _) = mirrored();
        mark_missing(&mut state, &BTreeSet::from([device(11)]), 100);
        mark_missing(&mut state, &BTreeSet::from([device(11)]), 200);
        assert_eq!(state.devices[&device(21)].presence, Presence::Missing { since_s: 100 });
        assert_eq!(state.devices[&device(11)].presence, Presence::Present);
    }

    #[test]
    fn mark_lost_requires_another_device_in_pool() {
        let (mut state, id) = mirrored();
        out_of_sync(&mut state, id, 1);
        let before = state.clone();
        let none = BTreeSet::new();
        assert_eq!(
            mark_lost(&mut state, device(21), (&usable(&[(LEFT, 11)]), &none), None),
            Err(RemovalBlocker::NoOtherDevice)
        );
        assert_eq!(state, before);
        let available = usable(&[(LEFT, 11), (RIGHT, 22)]);
        assert_eq!(mark_lost(&mut state, device(21), (&available, &none), None), Ok(BTreeSet::from([id])));
        let replica = &state.volumes[&id].segments[0].replicas[1];
        assert_eq!(replica.devices, BTreeSet::from([device(22)]));
        assert_eq!(discovery_context(&mut state, Vec::new()).removed, BTreeSet::from([device(21)]));
    }

    #[test]
    fn replica_without_devices_gets_next_attached_device() {
        let (mut state, id) = mirrored();
        let settings = VolumeSettings {
            bytes: 2 * SEGMENT_BYTES,
            replicas: Replicas::Count(2),
            failure_domain: FailureDomain::Device,
        };
        let (name, available) = (Name::parse("db").expect("parse name"), usable(&[(LEFT, 11)]));
        create_or_grow(&mut state, &name, &settings, Vec::new(), &available).expect("grow volume");
        begin_epoch(&mut state, id, &available);
        let devices =
            |state: &State, segment: usize| state.volumes[&id].segments[segment].replicas[1].devices.clone();
        assert_eq!(devices(&state, 1), BTreeSet::new());
        assign_devices(&mut state, &usable(&[(LEFT, 11), (RIGHT, 22)]));
        assert_eq!(devices(&state, 1), BTreeSet::from([device(22)]));
        assert_eq!(devices(&state, 0), BTreeSet::from([device(21)]), "the missing device may hold data");
    }

    #[test]
    fn tombstone_remains_until_all_devices_are_freed() {
        let (mut state, id) = mirrored();
        delete(&mut state, id);
        assert_eq!(state.deleted[&id], BTreeSet::from([device(11), device(21)]));
        assert_eq!(
            discovery_context(&mut state, Vec::new()).expected,
            BTreeSet::from([device(11), device(21)])
        );
        mark_freed(&mut state, id, device(21));
        mark_freed(&mut state, id, device(21));
        assert_eq!(state.deleted.len(), 1);
        mark_freed(&mut state, id, device(11));
        assert!(state.deleted.is_empty());
    }

    #[test]
    fn empty_device_needs_no_replacement() {
        let (mut state, id) = mirrored();
        delete(&mut state, id);
        let none = BTreeSet::new();
        assert_eq!(
            mark_lost(&mut state, device(21), (&usable(&[(LEFT, 11)]), &none), None),
            Ok(none.clone())
        );
        assert_eq!(state.devices[&device(21)].presence, Presence::Lost);
        assert_eq!(state.deleted[&id], BTreeSet::from([device(11)]));
    }

    #[test]
    fn device_with_last_in_sync_replica_cannot_be_marked_lost() {
        let (mut state, id) = mirrored();
        let available = usable(&[(LEFT, 11), (RIGHT, 22)]);
        // The replica is recorded as in sync, and the volume is closed, so it may depend on the device.
        let result = mark_lost(&mut state, device(21), (&available, &BTreeSet::new()), None);
        assert_eq!(result, Err(RemovalBlocker::LastReplica { volume: "db".to_owned() }));
        out_of_sync(&mut state, id, 0);
        let result = mark_lost(&mut state, device(21), (&available, &BTreeSet::new()), None);
        assert_eq!(result, Err(RemovalBlocker::LastReplica { volume: "db".to_owned() }));
    }

    #[test]
    fn mark_lost_requires_control_plane_approval() {
        let (mut state, id) = mirrored();
        delete(&mut state, id);
        let (volume, replica, available) = (device(5), device(6), usable(&[(RIGHT, 22)]));
        let local =
            record_cluster_replicas(&mut state, volume, &[vec![(replica, RIGHT)]], &usable(&[(RIGHT, 21)]));
        assert_eq!(local[0].replicas[0].devices, BTreeSet::from([device(21)]));
        mark_missing(&mut state, &BTreeSet::from([device(22)]), 100);
        let none = BTreeSet::new();
        let mut try_mark_lost = |since_s, replicas: &[Uuid]| {
            let replicas = replicas.iter().copied().collect();
            let lost = LostReplicas { presence: Presence::Missing { since_s }, replicas };
            mark_lost(&mut state, device(21), (&available, &none), Some(&lost))
        };
        assert_eq!(try_mark_lost(100, &[]), Err(RemovalBlocker::NotReported));
        assert_eq!(
            try_mark_lost(90, &[replica]),
            Err(RemovalBlocker::NotReported),
            "approval refers to an earlier outage"
        );
        assert_eq!(try_mark_lost(100, &[replica]), Ok(BTreeSet::new()));
        assert_eq!(state.cluster_replicas[&volume][0].replicas[0].devices, BTreeSet::from([device(22)]));
    }
}
