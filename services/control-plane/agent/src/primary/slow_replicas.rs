//! Takes slow replicas out of the I/O path, where that gains speed and leaves enough redundancy (CONTROL C19).
//!
//! | good replicas of the segment | a slow replica is dropped | and resynced |
//! |---|---|---|
//! | two or more | once it delays a write | when it is no longer slow |
//! | one | once writes wait for it longer than the configured limit | also after [`EXCESSIVE_RETRY`] |
//! | none | never | at once |
//!
//! The replicas of a node that is shutting down need only one good replica and no delayed write, because writes would
//! wait for its lease to expire. Those of a node that is only flapping always need two.
//!
//! This is an ordinary removal from the in-sync set (PROTOCOL R2). Unlike that of a failed replica, it is voluntary, so
//! it is attempted only right after a good replica has responded, and is not retried on a newer in-sync set.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_control::gray_failure;
use ashlar_control::ids::{NodeId, PoolId, ReplicaId};
use ashlar_control::state::State;
use ashlar_control::volumes::{Replica, Volume};
use ashlar_io::{Bug, Instant, MembershipEpoch, SegmentIndex};
use ashlar_replication::{RemovalReason, WriteDelay};
use ashlar_volume::Platform;
use ashlar_volume::data_core::{MemberChange, MembershipRequest};
use futures_util::future::join_all;
use tokio::sync::oneshot;

use crate::environment::{Environment, OpenScope};
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::primary::open_volume::OpenVolume;
use crate::primary::unwritten::UnwrittenSegments;
use crate::replicas::locator::ReplicaLocator;
use crate::state::slow_pools::{Avoidance, LatencyLimits, SlowPools};

/// How long a pass waits for its removals.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum time over which the delays of writes are averaged.
const WINDOW: Duration = Duration::from_secs(2);

/// Time after which a segment with a single good replica tries its slow one again. The load may have ended by then.
const EXCESSIVE_RETRY: Duration = Duration::from_secs(300);

/// For how long a delay is reported, so that the condition of a volume does not follow each burst of writes.
const REPORT_TIME: Duration = Duration::from_secs(60);

/// Returns whether some primary is about to remove a replica on `node` from an in-sync set. A volume's first segment
/// stands for all, since it is the only one that is never unwritten.
pub(crate) fn awaits_removal(state: &State, node: NodeId) -> bool {
    let mut by_primary = BTreeMap::new();
    state.volumes.values().any(|volume| {
        let Some(primary) = volume.primary else { return false };
        let Some(segment) = volume.segments.first() else { return false };
        let slow = by_primary.entry(primary.node).or_insert_with(|| SlowPools::new(state, primary.node));
        let mut local = segment.replicas.values().filter(|replica| state.node_of(replica.pool) == Some(node));
        let is_withdrawn = |pool| slow.avoidance(pool) == Some(Avoidance::Always);
        local.any(|replica| replica.in_sync.is_some() && is_withdrawn(replica.pool))
            && slow.good(state, segment).next().is_some()
    })
}

/// What one slow replica does to the writes of its segment.
#[derive(Debug, Default)]
struct Effect {
    /// In the current window.
    delay: WriteDelay,
    /// Whether it has delayed a write in the previous window.
    is_delaying: bool,
    /// When it last did, unless that is longer ago than [`REPORT_TIME`].
    delayed_at: Option<Instant>,
    /// When the mean delay last exceeded the limit for a single copy, unless that is long ago.
    excessive_at: Option<Instant>,
}

impl Effect {
    fn end_window(&mut self, now: Instant, limits: LatencyLimits) {
        let delay = std::mem::take(&mut self.delay);
        self.is_delaying = delay.longest() >= limits.slow;
        self.delayed_at.take_if(|at| now.since(*at) >= REPORT_TIME);
        if self.is_delaying {
            self.delayed_at = Some(now);
        }
        self.excessive_at.take_if(|at| now.since(*at) >= EXCESSIVE_RETRY);
        if self.is_delaying && delay.mean() >= limits.single_copy {
            self.excessive_at = Some(now);
        }
    }

    /// Implements the table at the top of this module.
    fn calls_for_drop(&self, replica: &Replica, avoidance: Avoidance, good_count: usize) -> bool {
        match (good_count, avoidance) {
            (0, _) | (1, Avoidance::WhenRedundant) => false,
            (_, Avoidance::Always) => true,
            (1, Avoidance::WhenDelaying) => self.excessive_at.is_some(),
            _ => self.is_delaying || replica.in_sync.is_none(),
        }
    }

    /// A replica that was dropped for an excessive delay would cause it again.
    fn is_reported(&self) -> bool {
        self.delayed_at.is_some() || self.excessive_at.is_some()
    }
}

/// The slow replicas of one open volume.
#[derive(Debug, Default)]
pub(super) struct SlowReplicas {
    effects: BTreeMap<ReplicaId, Effect>,
    window_start: Instant,
}

impl SlowReplicas {
    /// Otherwise, [`Self::measure`] must be called periodically.
    pub(super) fn is_empty(&self) -> bool {
        self.effects.is_empty()
    }

    /// Tells the data cores which replicas are slow, and collects the delays that those have caused.
    pub(super) async fn measure<E: Environment>(
        &mut self,
        node: &LocalNode<E>,
        primary: &OpenVolume<E>,
        slow: &SlowPools,
        mut limits: LatencyLimits,
    ) -> Result<(), AgentError> {
        let replicas = slow.replicas(primary.record());
        if self.effects.is_empty() {
            if replicas.is_empty() {
                return Ok(());
            }
            self.window_start = node.platform().now();
        }
        let id = primary.id();
        let watched = replicas.clone();
        let measured = node.engine().on_all_cores(move |core| async move {
            core.volume(id).map(|volume| volume.watch_slow_replicas(&watched))
        });
        let cores = measured.await?;
        self.effects.retain(|replica, _| replicas.contains(replica));
        for replica in replicas {
            let effect = self.effects.entry(replica).or_default();
            for delay in cores.iter().flatten().filter_map(|delays| delays.get(&replica)) {
                effect.delay.merge(*delay);
            }
        }
        if node.bug(Bug::AgentDropsIdleSlowReplica) {
            limits = LatencyLimits { slow: Duration::ZERO, single_copy: Duration::ZERO };
        }
        if node.bug(Bug::AgentDropsSlowMirror) {
            limits.single_copy = Duration::ZERO;
        }
        let now = node.platform().now();
        if now.since(self.window_start) >= WINDOW {
            self.window_start = now;
            for effect in self.effects.values_mut() {
                effect.end_window(now, limits);
            }
        }
        Ok(())
    }

    /// Returns the pools of the replicas that have delayed writes lately.
    pub(super) fn delaying_pools(&self, volume: &Volume) -> BTreeSet<PoolId> {
        let replicas = volume.segments.iter().flat_map(|segment| &segment.replicas);
        let delaying = replicas.filter(|(id, _)| self.effects.get(*id).is_some_and(Effect::is_reported));
        delaying.map(|(_, replica)| replica.pool).collect()
    }

    /// Returns the replicas that must be neither written nor resynced.
    pub(super) fn avoided(&self, state: &State, volume: &Volume, slow: &SlowPools) -> BTreeSet<ReplicaId> {
        let mut avoided = BTreeSet::new();
        for segment in &volume.segments {
            for (&id, replica) in &segment.replicas {
                let Some(effect) = self.effects.get(&id) else { continue };
                let Some(avoidance) = slow.avoidance(replica.pool) else { continue };
                if effect.calls_for_drop(replica, avoidance, slow.good(state, segment).count()) {
                    avoided.insert(id);
                }
            }
        }
        avoided
    }
}

/// Takes the next step in dropping the `avoided` replicas. The commit of a removal triggers the next pass, which stops
/// the writes.
pub(super) async fn drop_replicas<E: Environment>(
    node: &LocalNode<E>,
    locator: &ReplicaLocator<E>,
    primary: &OpenVolume<E>,
    unwritten: &UnwrittenSegments<E>,
    state: &State,
    slow: &SlowPools,
    avoided: &BTreeSet<ReplicaId>,
) -> Result<(), AgentError> {
    let volume = primary.record();
    if avoided.is_empty() {
        return Ok(());
    }
    let mut reasons = BTreeMap::new();
    let mut in_sync = Vec::new();
    let mut out_of_sync = Vec::new();
    for (index, segment) in unwritten.others(volume) {
        for (&id, replica) in segment.replicas.iter().filter(|(id, _)| avoided.contains(*id)) {
            let reason = *reasons
                .entry(replica.pool)
                .or_insert_with(|| gray_failure::avoidance_reason(state, replica.pool));
            match replica.in_sync {
                Some(_) => in_sync.push((index, segment, id, reason)),
                None => out_of_sync.push((index, id, reason)),
            }
        }
    }
    if !node.bug(Bug::AgentWritesToSlowReplica) {
        let id = primary.id();
        let suspended = node.engine().on_all_cores(move |core| async move {
            let Some(volume) = core.volume(id) else { return };
            for (segment, replica, reason) in out_of_sync {
                volume.suspend_replica(segment, replica, reason);
            }
        });
        suspended.await?;
    }
    if !in_sync.is_empty() {
        let located = locator.locate_replicas(primary.id(), volume, &OpenScope::Assigned).await?;
        in_sync.retain(|(index, segment, ..)| {
            slow.good(state, segment).any(|good| located.shard_count(*index, good) == volume.shards)
        });
        let removals = in_sync.into_iter().map(|(index, segment, replica, reason)| {
            remove(primary, index, segment.membership_epoch, replica, reason)
        });
        // The next pass reconsiders a removal that fails.
        node.timeout(REMOVAL_TIMEOUT, join_all(removals)).await;
    }
    Ok(())
}

async fn remove<E: Environment>(
    primary: &OpenVolume<E>,
    segment: SegmentIndex,
    expected_epoch: MembershipEpoch,
    replica: ReplicaId,
    reason: &str,
) {
    let (reply, response) = oneshot::channel();
    let change = MemberChange::Remove(RemovalReason::Failed(reason.to_owned()));
    let request = MembershipRequest { segment, expected_epoch, replica, change, reply };
    if primary.membership_requests().send(request).await.is_ok() {
        let _ = response.await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: LatencyLimits =
        LatencyLimits { slow: Duration::from_millis(10), single_copy: Duration::from_millis(500) };

    fn add_window(effect: &mut Effect, end: Duration, waits_ms: &[u64]) {
        for wait_ms in waits_ms {
            effect.delay.merge(WriteDelay::of(Duration::from_millis(*wait_ms)));
        }
        effect.end_window(Instant::default() + end, LIMITS);
    }

    #[test]
    fn one_long_wait_is_a_delay_but_only_the_mean_is_excessive() {
        let mut effect = Effect::default();
        add_window(&mut effect, WINDOW, &[1, 9]);
        assert!(!effect.is_delaying);
        add_window(&mut effect, 2 * WINDOW, &[1, 1, 900]);
        assert!(effect.is_delaying && effect.excessive_at.is_none());
    }

    #[test]
    fn delay_is_reported_for_a_while_after_the_last_write() {
        let mut effect = Effect::default();
        add_window(&mut effect, WINDOW, &[1]);
        assert!(!effect.is_reported());
        add_window(&mut effect, 2 * WINDOW, &[50]);
        add_window(&mut effect, REPORT_TIME, &[]);
        assert!(effect.is_reported());
        add_window(&mut effect, REPORT_TIME + 2 * WINDOW, &[]);
        assert!(!effect.is_reported());
    }

    #[test]
    fn pause_at_a_dropout_does_not_reduce_a_mirror_to_one_copy() {
        let replica = Replica::blank(PoolId(uuid::Uuid::nil()));
        let mut effect = Effect::default();
        add_window(&mut effect, WINDOW, &[1_500]);
        assert!(effect.calls_for_drop(&replica, Avoidance::WhenDelaying, 1));
        assert!(!effect.calls_for_drop(&replica, Avoidance::WhenRedundant, 1));
        assert!(effect.calls_for_drop(&replica, Avoidance::WhenRedundant, 2));
    }

    #[test]
    fn excessive_delay_is_remembered_until_the_retry() {
        let mut effect = Effect::default();
        add_window(&mut effect, WINDOW, &[400, 700]);
        add_window(&mut effect, EXCESSIVE_RETRY, &[]);
        assert!(!effect.is_delaying && effect.excessive_at.is_some());
        add_window(&mut effect, EXCESSIVE_RETRY + WINDOW, &[]);
        assert_eq!(effect.excessive_at, None);
    }
}
