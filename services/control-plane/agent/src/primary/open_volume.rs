//! A volume on the data cores of its primary, during one epoch.

use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_control::command::Command;
use ashlar_control::ids::{Instance, ReplicaId, VolumeId};
use ashlar_control::replicas::{PrimaryChange, ReachedReplicas, ReplicaCommand};
use ashlar_control::snapshots::Proposer;
use ashlar_control::state::{PrimaryChangeCause, Rejection, State};
use ashlar_control::volumes::Volume;
use ashlar_io::{Bug, CoreId, PrimaryEpoch, SegmentIndex};
use ashlar_replication::{InSyncSet, RemovalReason};
use ashlar_store::ShardIndex;
use ashlar_store::qos::TokenBucket;
use ashlar_volume::data_core::{Eviction, MembershipRequest, ShardPlan, ShardRoute};
use ashlar_volume::{Platform, RateLimit};
use futures_util::future::join_all;
use tokio::sync::mpsc;

use crate::environment::Environment;
use crate::error::AgentError;
use crate::monitors::blocked_links::BlockedLinks;
use crate::node::local_node::LocalNode;
use crate::primary::in_sync_set::{ProposerHandle, in_sync_set_of};
use crate::primary::shard_owners::set_owners;

/// Returns the replicas for which one instance accepted the fence on all `shards` shards (PROTOCOL R4).
fn fully_fenced(
    fenced: impl Iterator<Item = (SegmentIndex, ReplicaId, Instance)>,
    shards: u32,
) -> ReachedReplicas {
    let mut counts = BTreeMap::<_, u32>::new();
    for key in fenced {
        *counts.entry(key).or_default() += 1;
    }
    counts.retain(|_, count| *count == shards);
    counts.into_keys().map(|(segment, id, instance)| ((segment.0, id), instance)).collect()
}

/// Requests a new primary epoch. Succeeds as well if the epoch has already changed, since the dispatcher is about to
/// deliver that.
pub(crate) async fn change_primary<E: Environment>(
    node: &LocalNode<E>,
    change: PrimaryChange,
) -> Result<(), AgentError> {
    match node.commit(Command::Replica(ReplicaCommand::ChangePrimaries { moves: vec![change] })).await {
        Err(AgentError::Rejected(Rejection::StaleEpoch { .. })) => Ok(()),
        result => result,
    }
}

/// Result of a successful step in reconciling an open volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Convergence {
    Converged,
    /// The step must be repeated soon, even if the cluster state does not change.
    Pending,
}

/// Exists from the start of a takeover until [`OpenVolume::close`].
pub(crate) struct OpenVolume<E: Environment> {
    node: Rc<LocalNode<E>>,
    id: VolumeId,
    epoch: PrimaryEpoch,
    route: ShardRoute,
    /// The description that was last applied. Its size and its primary epoch never change.
    record: Rc<Volume>,
    proposer: ProposerHandle,
}

impl<E: Environment> OpenVolume<E> {
    /// Starts the proposer for the current epoch of `volume`.
    pub(crate) fn new(
        node: &Rc<LocalNode<E>>,
        blocked_links: &Rc<BlockedLinks<E>>,
        id: VolumeId,
        volume: &Rc<Volume>,
        route: ShardRoute,
    ) -> Self {
        let epoch = volume.primary_epoch;
        let proposer = ProposerHandle::start(node, blocked_links, id, epoch, route.clone());
        Self { node: Rc::clone(node), id, epoch, route, record: Rc::clone(volume), proposer }
    }

    pub(crate) fn id(&self) -> VolumeId {
        self.id
    }

    pub(crate) fn epoch(&self) -> PrimaryEpoch {
        self.epoch
    }

    /// Returns how the control plane identifies this primary.
    pub(crate) fn proposer(&self) -> Proposer {
        Proposer { volume: self.id, primary: self.node.as_primary(), epoch: self.epoch }
    }

    pub(crate) fn route(&self) -> &ShardRoute {
        &self.route
    }

    pub(crate) fn record(&self) -> &Volume {
        &self.record
    }

    /// Returns the queue of requests to change an in-sync set.
    pub(crate) fn membership_requests(&self) -> &mpsc::Sender<MembershipRequest> {
        self.proposer.requests()
    }

    /// Returns the volume's record in `state`. Fails if the volume is gone or has another primary epoch.
    pub(crate) fn record_in<'a>(&self, state: &'a State) -> Result<&'a Volume, AgentError> {
        let volume = state.volumes.get(&self.id).ok_or(AgentError::VolumeNotFound)?;
        if volume.primary_epoch == self.epoch { Ok(volume) } else { Err(AgentError::Superseded) }
    }

    /// Fences the replicas of the shards in `plans` with this epoch. Returns those that have accepted it on all shards.
    pub(crate) async fn fence(
        &self,
        plans: BTreeMap<CoreId, Vec<ShardPlan>>,
    ) -> Result<ReachedReplicas, AgentError> {
        let id = self.id;
        let epoch = self.epoch;
        let calls = plans.into_iter().map(|(core, plans)| {
            self.node.platform().run_on(core, move |core| async move { core.fence(id, epoch, plans).await })
        });
        let mut fenced = Vec::new();
        for result in join_all(calls).await {
            fenced.extend(result??);
        }
        let mut reached = fully_fenced(fenced.into_iter(), self.record.shards);
        if self.node.bug(Bug::RejoinSilently) {
            for ((segment, replica), instance) in &mut reached {
                let recorded = self
                    .record
                    .segments
                    .get(*segment as usize)
                    .and_then(|segment| segment.replicas.get(replica));
                *instance = recorded.and_then(|replica| replica.in_sync).unwrap_or(*instance);
            }
        }
        Ok(reached)
    }

    /// Routes host I/O to the owners of shards that have just been opened.
    pub(crate) async fn add_owners(
        &mut self,
        plans: &BTreeMap<CoreId, Vec<ShardPlan>>,
    ) -> Result<(), AgentError> {
        set_owners(&mut self.route, plans);
        self.proposer.set_route(self.route.clone());
        let id = self.id;
        let route = self.route.clone();
        let updated = self.node.engine().on_all_cores(move |core| async move {
            if let Some(gate) = core.gate(id) {
                gate.update_route(route);
            }
        });
        updated.await?;
        Ok(())
    }

    /// Applies a new description of the same size: evicts removed replicas and updates the limits.
    pub(crate) async fn apply(&mut self, volume: &Rc<Volume>) -> Result<(), AgentError> {
        debug_assert_eq!(volume.primary_epoch, self.epoch, "a new epoch closes the volume");
        debug_assert_eq!(volume.bytes, self.record.bytes, "a resize reopens the volume");
        let before = std::mem::replace(&mut self.record, Rc::clone(volume));
        let mut evictions = Vec::new();
        let mut sets = Vec::new();
        for (segment, (before, after)) in
            (0..).map(SegmentIndex).zip(before.segments.iter().zip(&volume.segments))
        {
            for removed in before.replicas.keys().filter(|replica| !after.replicas.contains_key(replica)) {
                let shards = ShardIndex::all(volume.shards).collect();
                let reason = RemovalReason::Failed("replica was removed by the control plane".to_owned());
                evictions.push(Eviction { segment, replica: *removed, shards, reason });
                sets.push((segment, in_sync_set_of(after)));
            }
        }
        self.evict(sets, evictions).await?;
        if before.spec.io_limits != volume.spec.io_limits {
            self.apply_io_limits().await?;
        }
        if before.spec.is_thin != volume.spec.is_thin {
            self.apply_provisioning().await?;
        }
        if before.spec.resync_limit != volume.spec.resync_limit {
            self.apply_resync_limit().await?;
        }
        Ok(())
    }

    /// Applies `sets` and starts evicting replicas on all cores. Does not wait, because an eviction needs a quorum.
    pub(crate) async fn evict(
        &self,
        sets: Vec<(SegmentIndex, InSyncSet)>,
        evictions: Vec<Eviction>,
    ) -> Result<(), AgentError> {
        let id = self.id;
        if !evictions.is_empty() {
            let started = self.node.engine().on_all_cores(move |core| async move {
                let Some(volume) = core.volume(id) else { return };
                for (segment, set) in sets {
                    volume.apply_set(segment, set);
                }
                volume.start_evictions(evictions);
            });
            started.await?;
        }
        Ok(())
    }

    /// Applies the volume's limits on host I/O.
    pub(crate) async fn apply_io_limits(&self) -> Result<(), AgentError> {
        let limits = self.record.spec.io_limits;
        let commands = RateLimit { per_s: limits.iops, burst: limits.burst_ios };
        let bytes = RateLimit { per_s: limits.bytes_per_s, burst: limits.burst_bytes };
        Ok(self.node.engine().gates().configure_qos(self.id, commands, bytes).await?)
    }

    /// Makes writes fail in a full pool if the volume is thin, and wait otherwise (SNAPSHOTS F10).
    pub(crate) async fn apply_provisioning(&self) -> Result<(), AgentError> {
        let id = self.id;
        let is_thin = self.record.spec.is_thin;
        let applied = self.node.engine().on_all_cores(move |core| async move {
            if let Some(gate) = core.gate(id) {
                gate.set_thin(is_thin);
            }
        });
        applied.await?;
        Ok(())
    }

    /// Applies the volume's resync rate limit, which all cores share.
    pub(crate) async fn apply_resync_limit(&self) -> Result<(), AgentError> {
        let id = self.id;
        let limit = self.record.spec.resync_limit.map(|limit| TokenBucket::from(limit.get()));
        let applied = self.node.engine().on_all_cores(move |core| async move {
            if let Some(volume) = core.volume(id) {
                volume.set_resync_limit(limit);
            }
        });
        applied.await?;
        Ok(())
    }

    /// Requests a new epoch for this node, in which the volume is closed and taken over again.
    pub(crate) async fn request_reopen(&self) -> Result<(), AgentError> {
        let primary = Some(self.node.as_primary());
        let cause = PrimaryChangeCause::Requested;
        change_primary(&self.node, PrimaryChange { volume: self.id, epoch: self.epoch, primary, cause }).await
    }

    /// Returns false if the volume has lost its last in-sync device or has been fenced on any core.
    pub(crate) async fn is_active(&self) -> Result<bool, AgentError> {
        let id = self.id;
        let cores = self.node.engine().on_all_cores(move |core| async move {
            core.volume(id).is_some_and(|volume| !volume.needs_takeover())
        });
        Ok(!cores.await?.contains(&false))
    }

    /// Redirects hosts to other paths, drains in-flight I/O and releases the volume's leases.
    pub(crate) async fn close(self) -> Result<(), AgentError> {
        let id = self.id;
        let epoch = self.epoch;
        // Fails the writes that are waiting for an in-sync set change.
        drop(self.proposer);
        self.node.engine().on_all_cores(move |core| async move { core.close(id).await }).await?;
        // A release from one core applies to the whole node, so all cores must have stopped I/O first.
        self.node
            .engine()
            .on_all_cores(move |core| async move { core.release_leases(id, epoch).await })
            .await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn replica_is_reached_only_if_one_instance_has_all_shards() {
        let id = Uuid::from_u128;
        // Replica 1 is complete, 2 has a shard on a missing device, and 3 restarted between two requests.
        let fenced = [(1, 7), (1, 7), (2, 7), (3, 7), (3, 8)]
            .map(|(replica, instance)| (SegmentIndex::FIRST, ReplicaId(id(replica)), Instance(id(instance))));
        assert_eq!(fully_fenced(fenced.into_iter(), 2), [((0, ReplicaId(id(1))), Instance(id(7)))].into());
    }
}
