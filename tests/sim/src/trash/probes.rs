//! Exact checks of early purges in a cluster without faults (CONTROL C64).
//!
//! There are three pools. Whatever must go to all that are usable leaves the scheduler no choice, so sums decide what
//! fits. They do not hold for snapshots, with which a probe only checks that a purge has not been in vain.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_control::failover::PathPolicy;
use ashlar_control::ids::{NodeId, PoolId, VolumeId};
use ashlar_control::operator::Request;
use ashlar_control::state::{EXTENT_BYTES, State};
use ashlar_control::trash::{self, PurgeCause};
use ashlar_control::volumes::Segment;
use ashlar_control::{ClusterView, nodes, placement};
use ashlar_io::World;
use ashlar_sim::Random;

use super::{NODES, Run};
use crate::rpc::{timeout, wait_until};

/// Time within which a drain or a rebuild must have finished.
const MOVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the available bytes of each pool. The state alone does not tell: a write that was in flight when its volume
/// was deleted can take an extent after the volume has been measured.
fn available_by_pool(view: ClusterView<'_>) -> BTreeMap<PoolId, u64> {
    view.state.pools.keys().map(|&pool| (pool, placement::available_bytes(view, pool))).collect()
}

/// Returns whether each pool has room for `bytes` more once the volumes in `purged` are gone.
fn has_room(state: &State, available: &BTreeMap<PoolId, u64>, bytes: u64, purged: &[VolumeId]) -> bool {
    available.iter().all(|(id, available_bytes)| {
        let freed = purged.iter().filter_map(|volume| state.volumes[volume].space_by_pool().get(id).copied());
        bytes <= available_bytes + freed.sum::<u64>()
    })
}

fn purgeable(state: &State) -> Vec<VolumeId> {
    trash::purgeable(state).iter().map(|trashed| trashed.id).collect()
}

/// Returns whether the two nodes besides `leaving` can each hold all volumes but those in `purged`.
fn fits_without(state: &State, leaving: NodeId, purged: &[VolumeId]) -> bool {
    let mut bytes = 0;
    for (_, volume) in state.volumes.iter().filter(|(id, _)| !purged.contains(id)) {
        bytes += (0..volume.segments.len() as u64).map(|index| volume.segment_space(index)).sum::<u64>();
    }
    state.pools.values().all(|pool| pool.node == leaving || bytes <= pool.capacity_bytes)
}

impl Run {
    /// Returns the volumes purged for `cause` after the first `skipped` purges, and whether there were no others.
    fn purged_for(&self, cause: PurgeCause, skipped: usize) -> (Vec<VolumeId>, bool) {
        let purges = self.checker.purges().split_off(skipped);
        let matching = Vec::from_iter(purges.iter().filter(|(_, other)| *other == cause).map(|(id, _)| *id));
        let is_alone = matching.len() == purges.len();
        (matching, is_alone)
    }

    /// Creates a volume on all nodes, of a size that needs none of the trash, some of it, or more than there is.
    pub(super) async fn probe_request(&self, random: &mut Random) -> Result<(), String> {
        self.harness.converge(Duration::ZERO).await?;
        let operator = &self.harness.operator;
        let available = operator.view(available_by_pool).await;
        let state = self.harness.cluster.state();
        let trash = purgeable(&state);
        let skipped = self.checker.purges().len();
        let largest = |purged: &[VolumeId]| {
            (1_u64..)
                .take_while(|extents| has_room(&state, &available, extents * EXTENT_BYTES, purged))
                .last()
                .unwrap_or(0)
        };
        let extents = random.between(largest(&[]).max(1), largest(&trash) + 2);
        let bytes = extents * EXTENT_BYTES;
        let is_name_taken = random.one_in(6);
        let name = if is_name_taken { super::PROTECTED_NAME } else { "probe" };
        let (volume, request) = self.create_request(name, extents, NODES, random);
        let has_succeeded = self.checker.excuse(operator.execute(&request)).await;

        let (purged, is_alone) = self.purged_for(PurgeCause::BlockedRequest, skipped);
        if has_succeeded {
            operator.delete_volume(volume).await;
        } else if purged.is_empty() {
            self.harness.cluster.simulation.cover("refused requests that purged nothing");
        } else {
            return Err(format!("{purged:?} were purged for a request that failed (C64)"));
        }
        if self.has_snapshots {
            return Ok(());
        }
        if has_succeeded != (!is_name_taken && has_room(&state, &available, bytes, &trash)) {
            return Err(format!(
                "a request for {extents} extents had the wrong result: {has_succeeded} (C64)"
            ));
        }
        if !is_alone {
            return Ok(());
        }
        if let Some((last, earlier)) = purged.split_last() {
            if !trash.starts_with(&purged) || has_room(&state, &available, bytes, earlier) {
                return Err(format!("{last} was purged needlessly, of {purged:?} in {trash:?} (C64)"));
            }
            self.harness.cluster.simulation.cover("purges shown to be necessary");
        }
        Ok(())
    }

    /// Drains a node, which must succeed if the volumes in use fit on the others.
    pub(super) async fn probe_drain(&self, random: &mut Random) -> Result<(), String> {
        self.harness.converge(Duration::ZERO).await?;
        let cluster = &self.harness.cluster;
        let operator = &self.harness.operator;
        let state = cluster.state();
        let node = *random.pick(&Vec::from_iter(state.nodes.keys().copied()));
        let skipped = self.checker.purges().len();
        let is_admitted = operator.execute(&Request::DrainNode { node, paths: PathPolicy::Preserve }).await;
        if is_admitted != fits_without(&state, node, &purgeable(&state)) {
            return Err(format!("the drain of {node} had the wrong result: {is_admitted} (C64)"));
        }
        if is_admitted {
            let drained = async {
                while !operator.view(|view| nodes::drain_progress(view, node).is_done).await {
                    operator.pause().await;
                }
            };
            timeout(&cluster.world, MOVE_TIMEOUT, drained).await.ok_or("the trash blocks a drain (C64)")?;
            cluster.simulation.cover("drains with volumes in the trash");
        }
        let (purged, _) = self.purged_for(PurgeCause::BlockedRebuild, skipped);
        if !purged.is_empty() && (!is_admitted || fits_without(&state, node, &[])) {
            return Err(format!("{purged:?} were purged needlessly for a drain (C64)"));
        }
        Ok(())
    }

    /// Stops a node until the volumes in use have been rebuilt, if they fit on the others.
    pub(super) async fn probe_rebuild(&self, random: &mut Random) -> Result<(), String> {
        self.harness.converge(Duration::ZERO).await?;
        let cluster = &self.harness.cluster;
        let state = cluster.state();
        let machine = cluster.machine(random.index(NODES as usize));
        let node = machine.node(&state).ok_or("a node has not registered")?;
        if !fits_without(&state, node, &purgeable(&state)) {
            return Ok(());
        }
        let skipped = self.checker.purges().len();
        cluster.kill(&machine);
        let is_rebuilt = || {
            let state = cluster.state();
            let is_redundant = |segment: &Segment| {
                let in_sync = segment.replicas.values().filter(|replica| replica.in_sync.is_some());
                in_sync.filter(|replica| state.node_of(replica.pool) != Some(node)).count() == 2
            };
            let in_use = state.volumes.values().filter(|volume| !volume.is_trashed());
            in_use.flat_map(|volume| &volume.segments).all(is_redundant)
        };
        let rebuilt = wait_until(&cluster.world, is_rebuilt);
        timeout(&cluster.world, MOVE_TIMEOUT, rebuilt).await.ok_or("the trash blocks a rebuild (C64)")?;
        cluster.simulation.cover("rebuilds with volumes in the trash");
        // The trash is rebuilt last.
        cluster.world.sleep(Duration::from_secs(2)).await;
        cluster.start(&machine);
        let (purged, _) = self.purged_for(PurgeCause::BlockedRebuild, skipped);
        if !purged.is_empty() && fits_without(&state, node, &[]) {
            return Err(format!("{purged:?} were purged needlessly for a rebuild (C64)"));
        }
        Ok(())
    }
}
