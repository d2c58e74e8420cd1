//! Keeps an open volume's replicas in line with the control plane: resyncs out-of-sync replicas and drops removed ones.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_control::command::{IntegrityChange, Proposer};
use ashlar_control::ids::PoolId;
use ashlar_control::state::{Replica, Volume};
use ashlar_control::{Command, FeatureLevel};
use ashlar_io::Bug;
use ashlar_replication::{InSyncSet, ReplicaId, ResyncError};
use ashlar_store::SegmentId;
use ashlar_store::qos::TokenBucket;
use ashlar_volume::data_core::{CoreError, CoreId, Eviction, ReplicaLocation, ShardRoute};
use ashlar_volume::{Platform, RateLimit};
use futures_util::future::join_all;

use crate::agent::Agent;
use crate::environment::Environment;
use crate::error::AgentError;
use crate::in_sync_set::in_sync_set_of;
use crate::primary_volume::PrimaryVolume;
use crate::replicas::Locations;
use crate::shard_owners::{assign_shards, set_owners};

/// Each owner core's shards of a replica, with their locations.
type ResyncPlan = BTreeMap<CoreId, Vec<(u32, ReplicaLocation)>>;

/// Returns `None` if some shard is unavailable (PROTOCOL R4).
fn plan(route: &ShardRoute, locations: &Locations, segment: u32, replica: ReplicaId) -> Option<ResyncPlan> {
    let mut by_core = ResyncPlan::new();
    for shard in 0..route.layout.shards() {
        let location = *locations.shards.get(&(segment, replica, shard))?;
        by_core.entry(route.owner(segment, shard)?).or_default().push((shard, location));
    }
    Some(by_core)
}

impl<E: Environment> Agent<E> {
    /// Applies a new description of the same size: evicts removed replicas and updates the resync limit.
    pub(crate) async fn apply_replica_changes(
        &self,
        primary: &mut PrimaryVolume,
        volume: &Rc<Volume>,
    ) -> Result<(), AgentError> {
        let before = std::mem::replace(&mut primary.spec, Rc::clone(volume));
        let mut evictions = Vec::new();
        let mut sets = Vec::new();
        for (segment, (before, after)) in (0..).zip(before.segments.iter().zip(&volume.segments)) {
            for removed in before.replicas.keys().filter(|replica| !after.replicas.contains_key(replica)) {
                let shards = (0..volume.shards).collect();
                let reason = "replica was removed by the control plane".to_owned();
                evictions.push(Eviction { segment, replica: ReplicaId(removed.0), shards, reason });
                sets.push((segment, in_sync_set_of(after)));
            }
        }
        self.evict(primary, sets, evictions).await?;
        if before.io_limits != volume.io_limits {
            self.apply_io_limits(primary).await?;
        }
        if before.resync_limit != volume.resync_limit {
            self.apply_resync_limit(primary).await?;
        }
        Ok(())
    }

    /// Applies `sets` and starts evicting replicas on all cores. Does not wait, because an eviction needs a quorum.
    pub(crate) async fn evict(
        &self,
        primary: &PrimaryVolume,
        sets: Vec<(u32, InSyncSet)>,
        evictions: Vec<Eviction>,
    ) -> Result<(), AgentError> {
        let id = primary.id.0;
        if !evictions.is_empty() {
            let started = self.engine.on_all_cores(move |core| async move {
                let Some(volume) = core.volume(id) else { return };
                sets.into_iter().for_each(|(segment, set)| volume.apply_set(segment, set));
                volume.start_evictions(evictions);
            });
            started.await?;
        }
        Ok(())
    }

    /// Applies the volume's limits on host I/O.
    pub(crate) async fn apply_io_limits(&self, primary: &PrimaryVolume) -> Result<(), AgentError> {
        let limits = primary.spec.io_limits;
        let commands = RateLimit { per_s: limits.iops, burst: limits.burst_ios };
        let bytes = RateLimit { per_s: limits.bytes_per_s, burst: limits.burst_bytes };
        Ok(self.engine.configure_qos(primary.id.0, commands, bytes).await?)
    }

    /// Applies the volume's resync rate limit, which all cores share.
    pub(crate) async fn apply_resync_limit(&self, primary: &PrimaryVolume) -> Result<(), AgentError> {
        let id = primary.id.0;
        let limit = primary.spec.resync_limit.map(|limit| TokenBucket::from(limit.get()));
        self.engine
            .on_all_cores(
                move |core| async move { core.volume(id).map(|volume| volume.set_resync_limit(limit)) },
            )
            .await?;
        Ok(())
    }

    /// Starts resyncing all available out-of-sync replicas. One replica's failure does not block the others.
    pub(crate) async fn start_resyncs(
        &self,
        primary: &PrimaryVolume,
        avoided: &BTreeSet<ReplicaId>,
    ) -> Result<(), AgentError> {
        if self.bug(Bug::AgentSkipsResync) {
            return Ok(());
        }
        let mut locations = self.locate_replicas(primary.id, &primary.spec).await?;
        self.complete_written(primary.id, &primary.spec, &primary.unwritten, &mut locations).await?;
        let mut route = primary.route.clone();
        if self.bug(Bug::ReassignOwnersInEpoch) {
            let written = primary.unwritten.others(&primary.spec);
            let plans =
                assign_shards((primary.id, route.layout), written, &locations, self.platform().core_count());
            set_owners(&mut route, &plans);
        }
        let mut outcome = Ok(());
        let mut newer_pools = BTreeSet::new();
        for (index, segment) in primary.unwritten.others(&primary.spec) {
            for (replica, Replica { pool, .. }) in segment
                .replicas
                .iter()
                .filter(|(id, replica)| replica.in_sync.is_none() && !avoided.contains(&ReplicaId(id.0)))
            {
                let id = SegmentId { volume: primary.id.0, index };
                let replica = ReplicaId(replica.0);
                let Some(by_core) = plan(&route, &locations, index, replica) else { continue };
                let starts = by_core.into_iter().map(|(core, shards)| {
                    let set = in_sync_set_of(segment);
                    self.platform().run_on(core, move |core| async move {
                        core.start_resync(id, set, replica, shards).await
                    })
                });
                for started in join_all(starts).await {
                    let started = started?;
                    if let Err(CoreError::Resync(_, ResyncError::SourceRolledBack { .. })) = started {
                        newer_pools.insert(*pool);
                    }
                    outcome = outcome.and(started);
                }
            }
        }
        self.report_rollback(primary, newer_pools).await?;
        Ok(outcome?)
    }

    /// Stops the volume if any pool has committed writes that the in-sync replicas lack (PROTOCOL R33).
    async fn report_rollback(
        &self,
        primary: &PrimaryVolume,
        newer_pools: BTreeSet<PoolId>,
    ) -> Result<(), AgentError> {
        let level = self.dispatched.borrow().as_ref().map(|state| state.feature_level);
        if newer_pools.is_empty() || level < Some(FeatureLevel::INTEGRITY) {
            return Ok(());
        }
        tracing::error!(volume = %primary.spec.name, "stopping volume: its in-sync replicas were rolled back");
        let proposer = Proposer { volume: primary.id, primary: self.local, epoch: primary.epoch };
        self.commit(Command::ChangeIntegrity {
            change: IntegrityChange::ReportRollback { proposer, newer_pools },
        })
        .await
    }
}
