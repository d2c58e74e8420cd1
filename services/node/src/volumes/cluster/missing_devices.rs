//! Handles the effect of missing devices on cluster volumes (PROTOCOL R4).
//!
//! Remote replicas with shards on a missing device are evicted from the in-sync set. A write would detect this
//! immediately; this check covers idle volumes. A volume whose last in-sync replica is on a missing local device waits
//! for that device.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_control::ids::{DeviceId, NodeId, PoolId, VolumeId};
use ashlar_control::state::{Segment, State, Volume};
use ashlar_replication::ReplicaId;
use futures_util::future::join_all;
use uuid::Uuid;

use super::lifecycle::{ClusterVolumes, PrimaryVolume, ShardCores};
use super::per_core::{self, Eviction};
use crate::state::{ReplicaState, SegmentState};

/// Returns the in-sync replicas in `pool` that have shards missing from `stored`.
fn incomplete_replicas(volume: &Volume, pool: PoolId, stored: &ShardCores) -> Vec<Eviction> {
    let mut evictions = Vec::new();
    for (index, segment) in (0..).zip(&volume.segments) {
        let in_pool =
            segment.replicas.iter().filter(|(_, replica)| replica.pool == pool && replica.in_sync.is_some());
        for (id, _) in in_pool {
            let replica = ReplicaId(id.0);
            let is_missing = |shard: &u32| !stored.contains_key(&(index, replica, *shard));
            let shards: Vec<u32> = (0..volume.shards).filter(is_missing).collect();
            let reason = "a device is missing on the replica's node".to_owned();
            evictions.extend((!shards.is_empty()).then_some(Eviction {
                segment: index,
                replica,
                shards,
                reason,
            }));
        }
    }
    evictions
}

/// Unavailable devices and pools on other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MissingStorage {
    /// Missing devices on nodes that are up, with the pool and the node's address.
    devices: BTreeMap<DeviceId, (PoolId, String)>,
    /// Pools on nodes that are down.
    pools: BTreeSet<PoolId>,
}

impl MissingStorage {
    /// Collects the missing storage of all nodes other than `local`.
    pub fn from_state(state: &State, local: NodeId) -> Self {
        let mut missing = Self::default();
        let remote = state.pools.iter().filter(|(_, pool)| pool.node != local);
        missing.pools.extend(remote.filter(|(_, pool)| state.is_down(pool.node)).map(|(id, _)| *id));
        for (id, device) in state.devices.iter().filter(|(_, device)| device.is_missing) {
            let node = state.node_of(device.pool).filter(|node| *node != local && !state.is_down(*node));
            if let Some(address) = node.and_then(|node| state.address(node)) {
                missing.devices.insert(*id, (device.pool, address));
            }
        }
        missing
    }

    /// Returns whether the volume has an out-of-sync replica on a node that is up.
    pub fn can_resync(&self, volume: &Volume) -> bool {
        let mut replicas = volume.segments.iter().flat_map(|segment| segment.replicas.values());
        replicas.any(|replica| replica.in_sync.is_none() && !self.pools.contains(&replica.pool))
    }
}

/// The reason a volume could not be opened on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenFailure {
    /// A retry may succeed.
    Transient,
    /// The last in-sync replica is on a device that the control plane knows to be missing.
    MissingDevice,
    /// The last in-sync replica is on a missing device that has not been reported yet. No other node could open the
    /// volume either.
    UnreportedDevice,
}

/// Splits local replica IDs into those whose devices are all attached and the rest.
fn partition_by_completeness(stored: &[SegmentState], attached: &BTreeSet<Uuid>) -> [BTreeSet<Uuid>; 2] {
    let replicas = stored.iter().flat_map(|segment| &segment.replicas);
    // A replica has no devices if its pool had none when it was recorded.
    let is_complete =
        |replica: &&ReplicaState| !replica.devices.is_empty() && replica.devices.is_subset(attached);
    let (complete, incomplete): (Vec<_>, Vec<_>) = replicas.partition(is_complete);
    [complete, incomplete].map(|all| all.into_iter().map(|replica| replica.id).collect())
}

impl ClusterVolumes {
    /// Determines why a volume could not be opened.
    pub async fn classify_open_failure(&self, id: VolumeId, volume: &Volume) -> OpenFailure {
        let attached: BTreeSet<Uuid> = self.engine.devices().keys().copied().collect();
        let stored =
            self.engine.metadata.state().ok().and_then(|state| state.cluster_replicas.get(&id.0).cloned());
        let [complete, incomplete] = partition_by_completeness(&stored.unwrap_or_default(), &attached);
        let is_local = |segment: &Segment| segment.in_sync().any(|replica| complete.contains(&replica.0));
        if volume.segments.iter().all(is_local) {
            return OpenFailure::Transient;
        }
        let volume_copy = volume.clone();
        if self
            .plane
            .read_local(move |state| state.is_blocked_by_missing_device(&volume_copy))
            .await
            .unwrap_or(false)
        {
            return OpenFailure::MissingDevice;
        }
        let is_unavailable =
            |segment: &Segment| segment.in_sync().all(|replica| incomplete.contains(&replica.0));
        if volume.segments.iter().any(is_unavailable) {
            OpenFailure::UnreportedDevice
        } else {
            OpenFailure::Transient
        }
    }

    /// Evicts the replicas that have shards on missing remote devices. `handled` tracks the devices already checked.
    /// Returns false if a node could not be queried.
    pub async fn evict_incomplete(
        &self,
        primary: &PrimaryVolume,
        volume: &Volume,
        missing: &MissingStorage,
        handled: &mut BTreeSet<DeviceId>,
    ) -> bool {
        let mut all_checked = true;
        handled.retain(|device| missing.devices.contains_key(device));
        let uses = |pool| {
            let mut replicas = volume.segments.iter().flat_map(|segment| segment.replicas.values());
            replicas.any(|replica| replica.pool == pool)
        };
        for (device, (pool, address)) in &missing.devices {
            if handled.contains(device) || !uses(*pool) {
                continue;
            }
            let Some((_, stored)) = self.open_remote_replicas(primary.id(), address.clone()).await else {
                all_checked = false;
                continue;
            };
            let (id, evictions) = (primary.id(), incomplete_replicas(volume, *pool, &stored));
            let per_core = self.engine.cores.ids().map(|core| {
                let evictions = evictions.clone();
                self.engine.cores.run_on(core, move || async move { per_core::evict(id, evictions).await })
            });
            // Fails only if a core is shutting down.
            join_all(per_core.collect::<Vec<_>>()).await;
            handled.insert(*device);
        }
        all_checked
    }
}

#[cfg(test)]
mod tests {
    use ashlar_control::state::{BlockSize, FailureDomain, List, Replica};
    use ashlar_control::{Command, Entry, apply, ids};

    use super::*;
    use crate::state::InSync;

    #[test]
    fn replica_is_complete_only_if_all_its_devices_are_attached() {
        let id = Uuid::from_u128;
        let replica = |number, devices: &[u128]| ReplicaState {
            id: id(number),
            pool: id(9),
            devices: devices.iter().copied().map(id).collect(),
            in_sync: InSync::Yes,
        };
        let replicas = vec![replica(1, &[11]), replica(2, &[11, 12]), replica(3, &[])];
        let stored = [SegmentState { membership_epoch: 0, replicas }];
        // Device 13 was added later and is irrelevant.
        let attached = BTreeSet::from([id(11), id(13)]);
        let expected = [BTreeSet::from([id(1)]), BTreeSet::from([id(2), id(3)])];
        assert_eq!(partition_by_completeness(&stored, &attached), expected);
    }

    fn replica(pool: u128, is_in_sync: bool) -> Replica {
        Replica {
            pool: PoolId(Uuid::from_u128(pool)),
            in_sync: is_in_sync.then_some(ids::Instance(Uuid::from_u128(9))),
            is_blank: false,
            since_ms: 0,
        }
    }

    fn volume(segments: List<Segment>) -> Volume {
        Volume {
            name: "db".to_owned(),
            bytes: 2,
            segment_bytes: 1,
            shards: 3,
            replica_count: 2,
            domain: FailureDomain::Node,
            class: None,
            block_size: BlockSize::default(),
            preferred_topology: BTreeMap::new(),
            resync_limit: None,
            hosts: BTreeSet::new(),
            revoking_hosts: BTreeSet::new(),
            format: None,
            primary_epoch: 1,
            primary: None,
            blocked_nodes: BTreeSet::new(),
            segments,
        }
    }

    #[test]
    fn no_resync_while_replica_node_is_down() {
        let id = Uuid::from_u128;
        let mut state = State::new(Uuid::nil());
        let mut execute = |command| {
            apply(&mut state, &Entry { now_ms: 0, request: None, command }).expect("apply command");
            state.clone()
        };
        for number in [1, 2] {
            let (node, pool) = (NodeId(id(number)), PoolId(id(number)));
            execute(Command::RegisterNode {
                node,
                name: format!("n{number}"),
                instance: ids::Instance(id(number)),
                member: ids::MemberId(1),
                addresses: Vec::new(),
                topology: BTreeMap::new(),
            });
            let (name, class, capacity_bytes) = ("fast".to_owned(), "nvme".to_owned(), 1 << 30);
            execute(Command::SetPool { pool, node, name, class, capacity_bytes, is_volatile: false });
        }
        let mut segments = List::default();
        let replicas = [(1, true), (2, false)]
            .map(|(pool, is_in_sync)| (ids::ReplicaId(id(pool)), replica(pool, is_in_sync)));
        segments.push(Segment { membership_epoch: 1, replicas: replicas.into() });
        let volume = volume(segments);
        for is_down in [true, false] {
            let state = execute(Command::SetNodeDown { node: NodeId(id(2)), is_down });
            assert_eq!(MissingStorage::from_state(&state, NodeId(id(1))).can_resync(&volume), !is_down);
        }
    }

    #[test]
    fn only_in_sync_replicas_with_missing_shards_are_evicted() {
        let id = Uuid::from_u128;
        let mut segments = List::default();
        for (first, in_sync) in [(10, true), (20, false)] {
            let replicas = [(first, replica(1, in_sync)), (first + 1, replica(2, true))];
            let replicas = replicas.map(|(number, replica)| (ids::ReplicaId(id(number)), replica)).into();
            segments.push(Segment { membership_epoch: 1, replicas });
        }
        let volume = volume(segments);
        let stored = ShardCores::from([((0, ReplicaId(id(10)), 1), 0)]);
        let evictions = incomplete_replicas(&volume, PoolId(id(1)), &stored);
        let evictions: Vec<_> = evictions
            .iter()
            .map(|eviction| (eviction.segment, eviction.replica, &eviction.shards[..]))
            .collect();
        assert_eq!(evictions, [(0, ReplicaId(id(10)), &[0, 2][..])]);
    }
}
