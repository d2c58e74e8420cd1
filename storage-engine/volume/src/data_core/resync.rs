//! Starts the resync of one core's shards of an out-of-sync replica (PROTOCOL R3, R4).

use std::collections::BTreeSet;
use std::rc::Rc;

use ashlar_io::ReplicaId;
use ashlar_replication::{InSyncSet, PeerError, RemovalReason, ResyncError, ShardError};
use ashlar_store::{Layer, SegmentId, ShardIndex};

use super::open_volume::{Eviction, Resync};
use super::state::{CoreCalls, CoreError, DataCore};
use super::takeover::ReplicaLocation;

impl<C: CoreCalls> DataCore<C> {
    /// Starts resyncing a replica, unless it is unreachable or already resyncing. `shards` must cover all of this
    /// core's shards of the segment. Calls for one volume must not overlap. For `snapshots`, see
    /// [`ashlar_replication::Volume::set_snapshots_of`].
    ///
    /// # Errors
    /// Fails if a newer primary exists. Also returns the error of the previous attempt, after starting a new one.
    pub async fn start_resync(
        &self,
        SegmentId { volume: id, index: segment }: SegmentId,
        set: InSyncSet,
        replica: ReplicaId,
        snapshots: Option<Layer>,
        shards: Vec<(ShardIndex, ReplicaLocation)>,
    ) -> Result<(), CoreError> {
        let Some(volume) = self.volume(id) else { return Ok(()) };
        // All cores must vote on the same in-sync set for the replica to be added.
        volume.apply_set(segment, set);
        volume.shards.set_snapshots_of(replica, snapshots);
        if matches!(volume.resyncs.borrow().get(&replica), Some(Resync::Running)) {
            return Ok(());
        }
        let mut peers = Vec::new();
        let mut instances = BTreeSet::new();
        let requests = shards.into_iter().map(|(shard, location)| ((replica, shard), location));
        for ((_, shard), result) in self.fence_replicas(id, volume.membership.epoch, requests).await {
            let (instance, peer) = match result {
                Ok(fenced) => fenced,
                Err(PeerError::TimedOut | PeerError::Detached) => return Ok(()),
                Err(error) => return Err(error.into()),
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
        let tracked = peers.iter().map(|(shard, peer)| ((segment, replica, *shard), Rc::downgrade(peer)));
        volume.peers.borrow_mut().retain(|(_, peer)| peer.strong_count() > 0);
        volume.peers.borrow_mut().extend(tracked);
        let previous = volume.resyncs.borrow_mut().insert(replica, Resync::Running);
        volume.spawn(async move |volume| {
            let result = volume.shards.resync(segment, replica, peers).await;
            // An attempt may have reattached a device that was detached meanwhile, which would keep it locked.
            let mut shards = Vec::new();
            volume.for_each_local(|(_, id, shard), peer| {
                if id == replica && peer.is_stopped() {
                    shards.push(shard);
                }
            });
            if !shards.is_empty() {
                let reason = match &result {
                    Ok(()) => "replica stopped".to_owned(),
                    Err(error) => error.to_string(),
                };
                let reason = RemovalReason::Failed(reason);
                volume.evict_stopped(vec![Eviction { segment, replica, shards, reason }]).await;
            }
            // Without host I/O, nothing else notices that the source's device was reopened (PROTOCOL R3).
            if let Err(ResyncError::Source(ShardError::Failed { cause: PeerError::Stopped { .. }, .. })) =
                result
            {
                volume.has_failed.set(true);
            }
            match result {
                Ok(()) => volume.resyncs.borrow_mut().remove(&replica),
                Err(error) => volume.resyncs.borrow_mut().insert(replica, Resync::Failed(error)),
            };
        });
        match previous {
            Some(Resync::Failed(error)) => Err(CoreError::Resync(replica, error)),
            _ => Ok(()),
        }
    }
}
