//! Starts the resyncs of the out-of-sync replicas of an open volume.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_control::Command;
use ashlar_control::ids::{PoolId, ReplicaId};
use ashlar_control::integrity::IntegrityCommand;
use ashlar_control::snapshots::Proposer;
use ashlar_control::state::State;
use ashlar_control::volumes::Replica;
use ashlar_io::{Bug, CoreId, SegmentIndex};
use ashlar_replication::ResyncError;
use ashlar_store::ShardIndex;
use ashlar_volume::Platform;
use ashlar_volume::data_core::{CoreError, OutOfSyncReplica, ResyncPlan, ShardRoute};
use futures_util::future::join_all;

use crate::conversions::store_layer;
use crate::environment::{Environment, OpenScope};
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::primary::in_sync_set::in_sync_set_of;
use crate::primary::open_volume::OpenVolume;
use crate::primary::shard_owners::{assign_shards, set_owners};
use crate::primary::unwritten::UnwrittenSegments;
use crate::replicas::locator::{Locations, ReplicaLocator};

/// Number of replicas whose resyncs start with one request to their node. The next request queues behind their
/// reports, which keeps the requests in flight far below what could time out.
const REPLICAS_PER_CALL: usize = 8;

/// Returns each owner core's part in a resync, or `None` if some shard is unavailable (PROTOCOL R4).
fn plan(
    route: &ShardRoute,
    locations: &Locations,
    segment: SegmentIndex,
    replica: ReplicaId,
) -> Option<BTreeMap<CoreId, ResyncPlan>> {
    let mut by_core = BTreeMap::new();
    for shard in ShardIndex::all(route.layout.shards()) {
        let location = locations.shard(segment, replica, shard)?;
        let new = || ResyncPlan { segment, replica, shards: Vec::new() };
        by_core.entry(route.owner(segment, shard)?).or_insert_with(new).shards.push((shard, location));
    }
    Some(by_core)
}

/// A replica whose resync has yet to start on some core.
struct IdleReplica {
    segment: SegmentIndex,
    id: ReplicaId,
    pool: PoolId,
}

/// Tells the cores about the out-of-sync replicas that are not `avoided`, and returns those that are not resyncing.
async fn find_idle<E: Environment>(
    node: &LocalNode<E>,
    primary: &OpenVolume<E>,
    unwritten: &UnwrittenSegments<E>,
    avoided: &BTreeSet<ReplicaId>,
) -> Result<Vec<IdleReplica>, AgentError> {
    let mut out_of_sync = Vec::new();
    let mut idle = Vec::new();
    for (index, segment) in unwritten.others(primary.record()) {
        for (&id, Replica { pool, in_sync, .. }) in &segment.replicas {
            if in_sync.is_some() || avoided.contains(&id) {
                continue;
            }
            let set = in_sync_set_of(segment);
            let snapshots = primary.record().newest_snapshot_on(segment, id).map(store_layer);
            out_of_sync.push(OutOfSyncReplica { segment: index, replica: id, set, snapshots });
            idle.push(IdleReplica { segment: index, id, pool: *pool });
        }
    }
    let id = primary.id();
    let out_of_sync = Arc::new(out_of_sync);
    let prepared =
        node.engine().on_all_cores(move |core| async move { core.prepare_resyncs(id, &out_of_sync) });
    let wanted = BTreeSet::from_iter(prepared.await?.into_iter().flatten());
    idle.retain(|replica| wanted.contains(&replica.id));
    Ok(idle)
}

/// Stops the resyncs of the replicas that are about to be removed, and returns those replicas.
pub(crate) async fn suspend_unwanted<E: Environment>(
    node: &LocalNode<E>,
    primary: &OpenVolume<E>,
) -> Result<Vec<ReplicaId>, AgentError> {
    let volume = primary.record();
    let segments = (0..).map(SegmentIndex).zip(&volume.segments);
    let unwanted = Vec::from_iter(
        segments.filter_map(|(index, segment)| Some((index, volume.unwanted_replica(segment)?))),
    );
    let replicas = Vec::from_iter(unwanted.iter().map(|(_, replica)| *replica));
    if !unwanted.is_empty() {
        let id = primary.id();
        let suspended = node.engine().on_all_cores(move |core| async move {
            let Some(volume) = core.volume(id) else { return };
            for (segment, replica) in unwanted {
                volume.suspend_replica(segment, replica, "replica is being removed");
            }
        });
        suspended.await?;
    }
    Ok(replicas)
}

/// Starts resyncing all available out-of-sync replicas. One replica's failure does not block the others.
pub(crate) async fn start_resyncs<E: Environment>(
    node: &LocalNode<E>,
    locator: &ReplicaLocator<E>,
    primary: &OpenVolume<E>,
    unwritten: &UnwrittenSegments<E>,
    state: &State,
    avoided: &BTreeSet<ReplicaId>,
) -> Result<(), AgentError> {
    if node.bug(Bug::AgentSkipsResync) {
        return Ok(());
    }
    let id = primary.id();
    // This runs again after each commit, so it must not locate all shards (PROTOCOL R39).
    let idle = find_idle(node, primary, unwritten, avoided).await?;
    if idle.is_empty() {
        return Ok(());
    }
    // The volume stays pending, so its next pass tries again.
    let Some(_permit) = locator.admit_resync().await else { return Ok(()) };
    let pools = idle.iter().map(|replica| replica.pool).collect();
    let scope = OpenScope::Segments(idle.iter().map(|replica| replica.segment).collect());
    let mut locations = locator.locate_in_pools(id, &pools, &scope).await?;
    let segments =
        idle.iter().filter_map(|replica| primary.record().segments.get(replica.segment.position()));
    let members = segments.flat_map(|segment| segment.replicas.values());
    let sources = members.filter_map(|member| state.node_of(member.pool).zip(member.in_sync));
    locator.check_sources(sources, &locations).await?;
    unwritten.complete_written(id, primary.record(), &mut locations).await?;
    let mut route = primary.route().clone();
    if node.bug(Bug::ReassignOwnersInEpoch) {
        let written = unwritten.others(primary.record());
        let plans = assign_shards(id, route.layout, written, &locations, node.platform().core_count());
        set_owners(&mut route, &plans);
    }
    let mut first_error = None;
    let mut first_refusal = None;
    let mut newer_pools = BTreeSet::new();
    for replicas in idle.chunks(REPLICAS_PER_CALL) {
        let mut by_core = BTreeMap::<CoreId, Vec<_>>::new();
        for replica in replicas {
            for (core, plan) in plan(&route, &locations, replica.segment, replica.id).unwrap_or_default() {
                by_core.entry(core).or_default().push(plan);
            }
        }
        let starts = by_core.into_iter().map(|(core, plans)| {
            node.platform().run_on(core, move |core| async move { core.start_resyncs(id, plans).await })
        });
        for errors in join_all(starts).await {
            for error in errors? {
                if let CoreError::Resync(newer, ResyncError::SourceRolledBack { .. }) = &error {
                    let replica = replicas.iter().find(|replica| replica.id == *newer);
                    newer_pools.extend(replica.map(|replica| replica.pool));
                }
                if is_refused_as_read_only(state, replicas, &error) {
                    first_refusal.get_or_insert(AgentError::ReadOnlyDestination(error));
                } else {
                    first_error.get_or_insert(AgentError::Core(error));
                }
            }
        }
    }
    report_rollback(node, primary, newer_pools).await?;
    first_error.or(first_refusal).map_or(Ok(()), Err)
}

/// Returns whether the destination of a resync has failed in a pool that has a read-only device.
fn is_refused_as_read_only(state: &State, replicas: &[IdleReplica], error: &CoreError) -> bool {
    let CoreError::Resync(id, ResyncError::Replica(_)) = error else { return false };
    let Some(replica) = replicas.iter().find(|replica| replica.id == *id) else { return false };
    state.devices.values().any(|device| device.pool == replica.pool && device.is_read_only)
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
    tracing::error!(volume = %primary.record().name, "stopping volume: its in-sync replicas were rolled back");
    let proposer = Proposer { volume: primary.id(), primary: node.as_primary(), epoch: primary.epoch() };
    let change = IntegrityCommand::ReportRollback { proposer, newer_pools };
    node.commit(Command::Integrity(change)).await
}
