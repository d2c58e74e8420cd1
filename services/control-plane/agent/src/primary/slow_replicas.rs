//! Takes slow replicas out of the I/O path, as long as their segment has a good one (CONTROL C19). The replicas of
//! a node that is shutting down are treated as slow, because writes would wait for its lease to expire.
//!
//! This is an ordinary removal from the in-sync set (PROTOCOL R2). Unlike that of a failed replica, it is voluntary, so
//! it is attempted only right after a good replica has responded, and is not retried on a newer in-sync set.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_control::ids::{NodeId, ReplicaId};
use ashlar_control::state::State;
use ashlar_io::{Bug, MembershipEpoch, SegmentIndex};
use ashlar_replication::RemovalReason;
use ashlar_volume::data_core::{MemberChange, MembershipRequest};
use futures_util::future::join_all;
use tokio::sync::oneshot;

use crate::environment::Environment;
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::primary::open_volume::OpenVolume;
use crate::primary::unwritten::UnwrittenSegments;
use crate::replicas::locator::ReplicaLocator;
use crate::state::slow_pools::SlowPools;

/// How long a pass waits for its removals.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(2);

const REASON: &str = "the replica's device, node or link is slow, or its node is stopping";

/// Returns whether some primary is about to remove a replica on `node` from an in-sync set. A volume's first segment
/// stands for all, since it is the only one that is never unwritten.
pub(crate) fn awaits_removal(state: &State, node: NodeId) -> bool {
    let mut by_primary = BTreeMap::new();
    state.volumes.values().any(|volume| {
        let Some(primary) = volume.primary else { return false };
        let Some(segment) = volume.segments.first() else { return false };
        let slow = by_primary.entry(primary.node).or_insert_with(|| SlowPools::new(state, primary.node));
        let mut local = segment.replicas.values().filter(|replica| state.node_of(replica.pool) == Some(node));
        local.any(|replica| replica.in_sync.is_some() && slow.contains(replica.pool))
            && slow.good(state, segment).next().is_some()
    })
}

/// Takes the next step in avoiding a volume's slow replicas, and returns them. The commit of a removal triggers the
/// next pass, which stops the writes.
pub(super) async fn avoid_slow_replicas<E: Environment>(
    node: &LocalNode<E>,
    locator: &ReplicaLocator<E>,
    primary: &OpenVolume<E>,
    unwritten: &UnwrittenSegments<E>,
    state: &State,
    slow: &SlowPools,
) -> Result<BTreeSet<ReplicaId>, AgentError> {
    let volume = primary.spec();
    let avoided = slow.avoided(state, volume);
    if avoided.is_empty() {
        return Ok(avoided);
    }
    let mut in_sync = Vec::new();
    let mut out_of_sync = Vec::new();
    for (index, segment) in unwritten.others(volume) {
        for (&id, replica) in segment.replicas.iter().filter(|(id, _)| avoided.contains(*id)) {
            match replica.in_sync {
                Some(_) => in_sync.push((index, segment, id)),
                None => out_of_sync.push((index, id)),
            }
        }
    }
    if !node.bug(Bug::AgentWritesToSlowReplica) {
        let id = primary.id();
        let suspended = node.engine().on_all_cores(move |core| async move {
            let Some(volume) = core.volume(id) else { return };
            for (segment, replica) in out_of_sync {
                volume.suspend_replica(segment, replica, REASON);
            }
        });
        suspended.await?;
    }
    if !in_sync.is_empty() {
        let located = locator.locate_replicas(primary.id(), volume).await?;
        in_sync.retain(|(index, segment, _)| {
            slow.good(state, segment).any(|good| located.shard_count(*index, good) == volume.shards)
        });
        let removals = in_sync
            .into_iter()
            .map(|(index, segment, replica)| remove(primary, index, segment.membership_epoch, replica));
        // The next pass reconsiders a removal that fails.
        node.timeout(REMOVAL_TIMEOUT, join_all(removals)).await;
    }
    Ok(avoided)
}

async fn remove<E: Environment>(
    primary: &OpenVolume<E>,
    segment: SegmentIndex,
    expected_epoch: MembershipEpoch,
    replica: ReplicaId,
) {
    let (reply, response) = oneshot::channel();
    let change = MemberChange::Remove(RemovalReason::Failed(REASON.to_owned()));
    let request = MembershipRequest { segment, expected_epoch, replica, change, reply };
    if primary.membership_requests().send(request).await.is_ok() {
        let _ = response.await;
    }
}
