//! Starts the resyncs of the out-of-sync replicas of an open volume.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_control::Command;
use ashlar_control::command::{IntegrityChange, Proposer};
use ashlar_control::ids::{PoolId, ReplicaId};
use ashlar_control::state::Replica;
use ashlar_io::{Bug, CoreId, SegmentIndex};
use ashlar_replication::ResyncError;
use ashlar_store::{SegmentId, ShardIndex};
use ashlar_volume::Platform;
use ashlar_volume::data_core::{CoreError, ReplicaLocation, ShardRoute};
use futures_util::future::join_all;

use crate::conversions::store_layer;
use crate::environment::Environment;
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::primary::in_sync_set::in_sync_set_of;
use crate::primary::open_volume::OpenVolume;
use crate::primary::shard_owners::{assign_shards, set_owners};
use crate::primary::unwritten::UnwrittenSegments;
use crate::replicas::locator::{Locations, ReplicaLocator};

/// Each owner core's shards of a replica, with their locations.
type ResyncPlan = BTreeMap<CoreId, Vec<(ShardIndex, ReplicaLocation)>>;

/// Returns `None` if some shard is unavailable (PROTOCOL R4).
fn plan(
    route: &ShardRoute,
    locations: &Locations,
    segment: SegmentIndex,
    replica: ReplicaId,
) -> Option<ResyncPlan> {
    let mut by_core = ResyncPlan::new();
    for shard in ShardIndex::all(route.layout.shards()) {
        let location = *locations.shards.get(&(segment, replica, shard))?;
        by_core.entry(route.owner(segment, shard)?).or_default().push((shard, location));
    }
    Some(by_core)
}

/// Starts resyncing all available out-of-sync replicas. One replica's failure does not block the others.
pub(crate) async fn start_resyncs<E: Environment>(
    node: &LocalNode<E>,
    locator: &ReplicaLocator<E>,
    primary: &OpenVolume<E>,
    unwritten: &UnwrittenSegments<E>,
    avoided: &BTreeSet<ReplicaId>,
) -> Result<(), AgentError> {
    if node.bug(Bug::AgentSkipsResync) {
        return Ok(());
    }
    let mut locations = locator.locate_replicas(primary.id(), primary.spec()).await?;
    unwritten.complete_written(primary.id(), primary.spec(), &mut locations).await?;
    let mut route = primary.route().clone();
    if node.bug(Bug::ReassignOwnersInEpoch) {
        let written = unwritten.others(primary.spec());
        let plans =
            assign_shards(primary.id(), route.layout, written, &locations, node.platform().core_count());
        set_owners(&mut route, &plans);
    }
    let mut outcome = Ok(());
    let mut newer_pools = BTreeSet::new();
    for (index, segment) in unwritten.others(primary.spec()) {
        for (&replica, Replica { pool, in_sync, .. }) in &segment.replicas {
            if in_sync.is_some() || avoided.contains(&replica) {
                continue;
            }
            let id = SegmentId { volume: primary.id(), index };
            let Some(by_core) = plan(&route, &locations, index, replica) else { continue };
            let snapshots = primary.spec().newest_snapshot_on(segment, replica).map(store_layer);
            let starts = by_core.into_iter().map(|(core, shards)| {
                let set = in_sync_set_of(segment);
                node.platform().run_on(core, move |core| async move {
                    core.start_resync(id, set, replica, snapshots, shards).await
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
    report_rollback(node, primary, newer_pools).await?;
    Ok(outcome?)
}

/// Stops the volume if any pool has committed writes that the in-sync replicas lack (PROTOCOL R33).
async fn report_rollback<E: Environment>(
    node: &LocalNode<E>,
    primary: &OpenVolume<E>,
    newer_pools: BTreeSet<PoolId>,
) -> Result<(), AgentError> {
    if newer_pools.is_empty() {
        return Ok(());
    }
    tracing::error!(volume = %primary.spec().name, "stopping volume: its in-sync replicas were rolled back");
    let proposer = Proposer { volume: primary.id(), primary: node.as_primary(), epoch: primary.epoch() };
    let change = IntegrityChange::ReportRollback { proposer, newer_pools };
    node.commit(Command::ChangeIntegrity { change }).await
}
