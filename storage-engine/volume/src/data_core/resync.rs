//! Starts the resyncs of one core's shards of out-of-sync replicas (PROTOCOL R3, R4).

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_io::{ReplicaId, SegmentIndex, VolumeId};
use ashlar_replication::{InSyncSet, PeerError, RemovalReason};
use ashlar_store::{Layer, ShardIndex};

use super::open_volume::{Eviction, OpenVolume, Peer, Resync};
use super::state::{CoreCalls, CoreError, DataCore};
use super::takeover::{FenceResult, ReplicaLocation, ReplicaShard};

/// What the control plane knows about a replica that is to be resynced.
#[derive(Debug, Clone)]
pub struct OutOfSyncReplica {
    pub segment: SegmentIndex,
    pub replica: ReplicaId,
    /// The in-sync set of the segment.
    pub set: InSyncSet,
    /// See [`ashlar_replication::Volume::set_snapshots_of`].
    pub snapshots: Option<Layer>,
}

/// One core's part in the resync of a replica.
#[derive(Debug, Clone)]
pub struct ResyncPlan {
    pub segment: SegmentIndex,
    pub replica: ReplicaId,
    /// All of this core's shards of the segment.
    pub shards: Vec<(ShardIndex, ReplicaLocation)>,
}

impl<C: CoreCalls> DataCore<C> {
    /// Updates what this core knows about `replicas`. Returns those whose resync it has yet to start.
    pub fn prepare_resyncs(&self, id: VolumeId, replicas: &[OutOfSyncReplica]) -> Vec<ReplicaId> {
        let Some(volume) = self.volume(id) else { return Vec::new() };
        let mut idle = Vec::new();
        for &OutOfSyncReplica { segment, replica, ref set, snapshots } in replicas {
            // All cores must vote on the same in-sync set for the replica to be added.
            volume.apply_set(segment, set.clone());
            volume.shards.set_snapshots_of(replica, snapshots);
            if volume.shards.is_out_of_sync(segment, replica) && !is_resyncing(&volume, replica) {
                idle.push(replica);
            }
        }
        idle
    }

    /// Starts resyncing replicas that [`Self::prepare_resyncs`] has seen, except those that are unreachable or already
    /// resyncing. Calls for one volume must not overlap.
    ///
    /// Returns an error for each replica that has a newer primary, or whose previous attempt has failed. A new attempt
    /// is started in the latter case.
    pub async fn start_resyncs(&self, id: VolumeId, mut plans: Vec<ResyncPlan>) -> Vec<CoreError> {
        let Some(volume) = self.volume(id) else { return Vec::new() };
        plans.retain(|plan| !is_resyncing(&volume, plan.replica));
        let requests = plans.iter().flat_map(|plan| {
            plan.shards.iter().map(move |(shard, location)| ((plan.replica, *shard), *location))
        });
        let mut fenced = self.fence_replicas(id, volume.membership.epoch, requests).await;
        plans.iter().filter_map(|plan| start_resync(&volume, plan, &mut fenced).err()).collect()
    }
}

fn is_resyncing<C: CoreCalls>(volume: &OpenVolume<C>, replica: ReplicaId) -> bool {
    matches!(volume.resyncs.borrow().get(&replica), Some(Resync::Running))
}

/// Starts one resync, with the peers that it takes from `fenced`.
fn start_resync<C: CoreCalls>(
    volume: &Rc<OpenVolume<C>>,
    plan: &ResyncPlan,
    fenced: &mut BTreeMap<ReplicaShard, FenceResult<C>>,
) -> Result<(), CoreError> {
    let ResyncPlan { segment, replica, .. } = *plan;
    let mut peers = Vec::new();
    let mut instances = BTreeSet::new();
    for &(shard, _) in &plan.shards {
        let (instance, peer) = match fenced.remove(&(replica, shard)) {
            Some(Ok(fenced)) => fenced,
            None | Some(Err(PeerError::TimedOut | PeerError::Detached)) => return Ok(()),
            Some(Err(error)) => return Err(error.into()),
        };
        instances.insert(instance);
        peers.push((shard, Rc::new(peer)));
    }
    // More than one instance means that the node restarted midway. The next attempt will see only one.
    let Some(instance) = instances.pop_first() else { return Ok(()) };
    if !instances.is_empty() {
        return Ok(());
    }
    volume.membership.instances.borrow_mut().insert(replica, instance);
    let tracked = peers.iter().map(|(shard, peer)| (*shard, Rc::downgrade(peer)));
    volume.track_peers(segment, replica, tracked.collect());
    let previous = volume.resyncs.borrow_mut().insert(replica, Resync::Running);
    volume.spawn(async move |volume| resync(volume, segment, replica, peers).await);
    match previous {
        Some(Resync::Failed(error)) => Err(CoreError::Resync(replica, error)),
        _ => Ok(()),
    }
}

/// Runs a resync, and records its outcome.
async fn resync<C: CoreCalls>(
    volume: &OpenVolume<C>,
    segment: SegmentIndex,
    replica: ReplicaId,
    peers: Vec<(ShardIndex, Rc<Peer<C>>)>,
) {
    let result = volume.shards.resync(segment, replica, peers).await;
    // An attempt may have reattached a device that was detached meanwhile, which would keep it locked.
    let shards = volume.stopped_shards(segment, replica);
    if !shards.is_empty() {
        let reason = match &result {
            Ok(()) => "replica stopped".to_owned(),
            Err(error) => error.to_string(),
        };
        let reason = RemovalReason::Failed(reason);
        volume.evict_stopped(vec![Eviction { segment, replica, shards, reason }]).await;
    }
    match result {
        Ok(()) => volume.resyncs.borrow_mut().remove(&replica),
        Err(error) => volume.resyncs.borrow_mut().insert(replica, Resync::Failed(error)),
    };
}
