//! Handles the effect of missing devices on volumes (PROTOCOL R4).
//!
//! Remote replicas with shards on a missing device are evicted from the in-sync set. A write would detect this
//! immediately; the check here covers idle volumes. A volume whose last in-sync replica is on a missing device is not
//! assigned to this node again until a device or node returns.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_control::ids::{DeviceId, NodeId, PoolId, ReplicaId, VolumeId};
use ashlar_control::replicas;
use ashlar_control::state::{PrimaryChangeCause, State};
use ashlar_control::volumes::{Segment, Volume};
use ashlar_io::SegmentIndex;
use ashlar_replication::RemovalReason;
use ashlar_store::ShardIndex;
use ashlar_volume::ShardCores;
use ashlar_volume::data_core::Eviction;

use crate::environment::{Environment, OpenScope, RemoteReplicas};
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::primary::open_volume::{Convergence, OpenVolume};
use crate::primary::unwritten::UnwrittenSegments;
use crate::replicas::locator::{Locations, ReplicaLocator};

/// Unavailable devices and pools on other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MissingStorage {
    /// Missing devices on nodes that are up.
    devices: BTreeMap<DeviceId, (PoolId, NodeId)>,
    /// Pools on nodes that are down.
    pools: BTreeSet<PoolId>,
}

impl MissingStorage {
    pub(crate) fn from_state(state: &State, local: NodeId) -> Self {
        let mut missing = Self::default();
        for (id, pool) in state.pools.iter() {
            if pool.node != local && state.is_down(pool.node) {
                missing.pools.insert(*id);
            }
        }
        for (id, device) in state.devices.iter() {
            if device.is_missing
                && let Some(node) = state.node_of(device.pool)
                && node != local
                && !state.is_down(node)
            {
                missing.devices.insert(*id, (device.pool, node));
            }
        }
        missing
    }

    /// Returns whether the volume has an out-of-sync replica on a node that is up, other than the `avoided` ones.
    pub(crate) fn can_resync(&self, volume: &Volume, avoided: &BTreeSet<ReplicaId>) -> bool {
        let mut replicas = volume.segments.iter().flat_map(|segment| &segment.replicas);
        replicas.any(|(id, replica)| {
            replica.in_sync.is_none() && !self.pools.contains(&replica.pool) && !avoided.contains(id)
        })
    }
}

/// Returns the in-sync replicas in `pool` that have shards missing from `stored`.
fn incomplete_replicas(volume: &Volume, pool: PoolId, stored: &ShardCores) -> Vec<Eviction> {
    let mut evictions = Vec::new();
    for (index, segment) in (0..).map(SegmentIndex).zip(&volume.segments) {
        let in_pool =
            segment.replicas.iter().filter(|(_, replica)| replica.pool == pool && replica.in_sync.is_some());
        for (&replica, _) in in_pool {
            let cores = stored.get(&(index, replica)).map_or(&[][..], Vec::as_slice);
            let is_missing = |shard: &ShardIndex| cores.get(shard.position()).is_none_or(Option::is_none);
            let shards: Vec<ShardIndex> = ShardIndex::all(volume.shards).filter(is_missing).collect();
            if !shards.is_empty() {
                let reason = RemovalReason::Failed("a device is missing on the replica's node".to_owned());
                evictions.push(Eviction { segment: index, replica, shards, reason });
            }
        }
    }
    evictions
}

/// Returns whether some segment has only in-sync replicas that lack shards or are on nodes that are down. The cluster
/// state cannot answer this: it knows which pools have missing devices, but not which replicas use those devices.
fn lacks_shards(state: &State, volume: &Volume, locations: &Locations) -> bool {
    for (index, segment) in (0..).map(SegmentIndex).zip(&volume.segments) {
        let may_be_complete = |id: ReplicaId, pool: PoolId| {
            if locations.shard_count(index, id) == volume.shards || locations.unwritten.contains_key(&id) {
                return true;
            }
            // A node that is up but has not responded may have the shards.
            state
                .node_of(pool)
                .is_some_and(|node| !locations.nodes.contains_key(&node) && !state.is_down(node))
        };
        let mut in_sync = segment.replicas.iter().filter(|(_, replica)| replica.in_sync.is_some());
        if !in_sync.any(|(id, replica)| may_be_complete(*id, replica.pool)) {
            return true;
        }
    }
    false
}

/// What the primary of a failed volume does next.
pub(super) enum Resignation {
    Now(PrimaryChangeCause),
    /// The volume depends on a local device that has not been reported missing yet. No other node could open it either.
    AfterDeviceReport,
}

/// Determines why a volume failed on this node, and when the node gives it up.
pub(super) async fn plan_resignation<E: Environment>(
    node: &LocalNode<E>,
    locator: &ReplicaLocator<E>,
    id: VolumeId,
    volume: &Volume,
) -> Result<Resignation, AgentError> {
    let state = node.env().read_local().await?.state;
    if replicas::is_blocked_by_missing_device(&state, volume) {
        let located = locator.locate_replicas(id, volume, &OpenScope::Assigned).await;
        let is_blocked = located.is_ok_and(|locations| lacks_shards(&state, volume, &locations));
        let cause = if is_blocked { PrimaryChangeCause::DeviceMissing } else { PrimaryChangeCause::Failed };
        return Ok(Resignation::Now(cause));
    }
    let local = node.engine().state()?;
    let devices = node.engine().devices();
    let mut incomplete = BTreeSet::new();
    if let Some(segments) = local.replicas.get(&id) {
        for replica in segments.iter().flatten() {
            if !replica.devices.iter().all(|device| devices.is_attached(*device)) {
                incomplete.insert(replica.id);
            }
        }
    }
    let is_unavailable = |segment: &Segment| segment.in_sync().all(|replica| incomplete.contains(&replica));
    if volume.segments.iter().any(is_unavailable) {
        return Ok(Resignation::AfterDeviceReport);
    }
    Ok(Resignation::Now(PrimaryChangeCause::Failed))
}

/// The missing remote devices, as far as one open volume is concerned.
#[derive(Default)]
pub(super) struct MissingDevices {
    /// Those whose effect on the volume has been handled.
    handled: BTreeSet<DeviceId>,
}

impl MissingDevices {
    /// Evicts the replicas that have shards on missing remote devices. Pending if a node could not be queried.
    pub(super) async fn evict_incomplete<E: Environment>(
        &mut self,
        locator: &ReplicaLocator<E>,
        primary: &OpenVolume<E>,
        unwritten: &UnwrittenSegments<E>,
        state: &State,
        missing: &MissingStorage,
    ) -> Result<Convergence, AgentError> {
        let mut convergence = Convergence::Converged;
        self.handled.retain(|device| missing.devices.contains_key(device));
        for (device, (pool, node)) in &missing.devices {
            if self.handled.contains(device) || !primary.record().pools().contains(pool) {
                continue;
            }
            let Some(RemoteReplicas { opened, .. }) =
                locator.open_remote(state, *node, primary.id(), OpenScope::Assigned).await
            else {
                convergence = Convergence::Pending;
                continue;
            };
            let mut evictions = incomplete_replicas(primary.record(), *pool, &opened.shards);
            evictions.retain(|eviction| !unwritten.contains(eviction.segment));
            primary.evict(Vec::new(), evictions).await?;
            self.handled.insert(*device);
        }
        Ok(convergence)
    }
}

#[cfg(test)]
mod tests {

    use ashlar_control::nodes::NodeCommand;
    use ashlar_control::state::List;
    use ashlar_control::volumes::Replica;
    use ashlar_control::{Command, Entry, apply, ids};
    use ashlar_io::{CoreId, MembershipEpoch, PrimaryEpoch};
    use ashlar_volume::data_core::ReplicaLocation;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn volume_is_blocked_only_if_its_own_shards_are_missing() {
        let id = Uuid::from_u128(1);
        let mut segments = List::default();
        segments.push(Segment {
            membership_epoch: MembershipEpoch::FIRST,
            removals: Vec::new(),
            replicas: [(ReplicaId(id), replica(1, true))].into(),
            history: Default::default(),
        });
        let state = State::new(Uuid::nil());
        let volume = volume(segments);
        let mut locations = Locations::default();
        for _ in 0..volume.shards {
            assert!(lacks_shards(&state, &volume, &locations));
            let shards = locations.shards.entry((SegmentIndex::FIRST, ReplicaId(id))).or_default();
            shards.push(Some(ReplicaLocation::Local(CoreId::FIRST)));
        }
        assert!(!lacks_shards(&state, &volume, &locations));
    }

    fn replica(pool: u128, is_in_sync: bool) -> Replica {
        Replica {
            pool: PoolId(Uuid::from_u128(pool)),
            in_sync: is_in_sync.then_some(ids::Instance(Uuid::from_u128(9))),
            is_blank: false,
            left_at: None,
        }
    }

    fn volume(segments: List<Segment>) -> Volume {
        Volume {
            name: "db".to_owned(),
            bytes: 2,
            padding_bytes: 0,
            segment_bytes: 1,
            shards: 3,
            spec: Default::default(),
            encryption: None,
            grants: Default::default(),
            presence: Default::default(),
            contents: Default::default(),
            origin: None,
            policies: Vec::new(),
            backup_targets: BTreeSet::new(),
            format: None,
            primary_epoch: PrimaryEpoch(1),
            primary: None,
            blocked_nodes: BTreeSet::new(),
            reservations: Default::default(),
            integrity: Default::default(),
            unflushed: Default::default(),
            history: Default::default(),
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
            let node = NodeId(id(number));
            let pool = PoolId(id(number));
            execute(Command::Node(NodeCommand::Register {
                node,
                name: format!("n{number}"),
                instance: ids::Instance(id(number)),
                member: ids::MemberId(1),
                addresses: Vec::new(),
                topology: BTreeMap::new(),
            }));
            let name = "fast".to_owned();
            let class = "nvme".to_owned();
            let capacity_bytes = 1 << 30;
            execute(Command::Node(NodeCommand::SetPool {
                pool,
                node,
                name,
                class,
                capacity_bytes,
                is_volatile: false,
            }));
        }
        let mut segments = List::default();
        let replicas = [(1, true), (2, false)]
            .map(|(pool, is_in_sync)| (ReplicaId(id(pool)), replica(pool, is_in_sync)));
        segments.push(Segment {
            membership_epoch: MembershipEpoch::FIRST,
            removals: Vec::new(),
            replicas: replicas.into(),
            history: Default::default(),
        });
        let volume = volume(segments);
        for is_down in [true, false] {
            let state = execute(Command::Node(NodeCommand::SetDown { node: NodeId(id(2)), is_down }));
            assert_eq!(
                MissingStorage::from_state(&state, NodeId(id(1))).can_resync(&volume, &BTreeSet::new()),
                !is_down
            );
        }
    }

    #[test]
    fn only_in_sync_replicas_with_missing_shards_are_evicted() {
        let id = Uuid::from_u128;
        let mut segments = List::default();
        for (first, in_sync) in [(10, true), (20, false)] {
            let replicas = [(first, replica(1, in_sync)), (first + 1, replica(2, true))];
            let replicas = replicas.map(|(number, replica)| (ReplicaId(id(number)), replica)).into();
            segments.push(Segment {
                membership_epoch: MembershipEpoch::FIRST,
                removals: Vec::new(),
                replicas,
                history: Default::default(),
            });
        }
        let volume = volume(segments);
        let stored = ShardCores::from([(
            (SegmentIndex::FIRST, ReplicaId(id(10))),
            vec![None, Some(CoreId::FIRST), None],
        )]);
        let evictions = incomplete_replicas(&volume, PoolId(id(1)), &stored);
        let evictions: Vec<_> = evictions
            .iter()
            .map(|eviction| (eviction.segment, eviction.replica, &eviction.shards[..]))
            .collect();
        assert_eq!(evictions, [(SegmentIndex::FIRST, ReplicaId(id(10)), &[0, 2].map(ShardIndex)[..])]);
    }
}
