//! Decides which copies of segments may start, if not all can run at once (CONTROL C11, C67).
//!
//! A copy keeps its slot until it is done, and a tenant can make that take forever. Canceling it would waste what it
//! has copied. So a copy that has a better claim than those in the slots starts in addition to them:
//!
//! - A repair does not count the moves.
//! - A copy counts those of volumes with a resync limit only if its own volume has one, and then counts no others.
//! - A project that has less than an equal share does not count the other projects.
//!
//! The excess ends by itself, because no other copy starts until the total is below the limit again.

use std::collections::{BTreeMap, BTreeSet};

use super::{ClassifiedSegment, Classifier};
use crate::ids::PoolId;
use crate::volumes::{Segment, Volume};
use crate::{ClusterView, gray_failure, nodes};

/// Number of slots, which is limited so that the least redundant segments get enough bandwidth.
pub(super) const REBUILDS_MAX: usize = 16;

/// Raises that limit in large clusters, which can lose many nodes at once and have many sources to rebuild from.
const REBUILDS_PER_NODE: usize = 2;

pub(super) fn rebuilds_max(view: ClusterView<'_>) -> usize {
    REBUILDS_MAX.max(REBUILDS_PER_NODE * view.live_nodes.len())
}

/// Returns whether a live node has an in-sync replica to rebuild from.
pub(crate) fn has_source(view: ClusterView<'_>, segment: &Segment) -> bool {
    segment.replicas.values().any(|replica| replica.in_sync.is_some() && view.is_pool_live(replica.pool))
}

/// Why a segment needs a new replica, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Need {
    /// It has lost one.
    Repair,
    /// Its replica count was raised. Once the copy runs, the state cannot tell it from a repair.
    Addition,
    /// It has enough in sync, but one must leave its pool.
    Move,
}

impl Need {
    pub(super) fn of(segment: &ClassifiedSegment<'_>) -> Self {
        let mut leaving = segment.lost.iter().chain(&segment.evict);
        if is_fully_redundant(segment.volume, segment.all) {
            Self::Move
        } else if leaving.any(|(_, replica)| replica.in_sync.is_none()) {
            Self::Repair
        } else {
            Self::Addition
        }
    }
}

fn is_fully_redundant(volume: &Volume, segment: &Segment) -> bool {
    segment.in_sync().count() >= volume.spec.replica_count as usize
}

/// The properties of a running copy that decide whom it holds up.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Holder<'a> {
    project: &'a str,
    is_throttled: bool,
    is_move: bool,
    /// Copies to slow pools are suspended (CONTROL C19), so they hold up only further ones to such pools.
    is_suspended: bool,
}

impl<'a> Holder<'a> {
    fn new(volume: &'a Volume, segment: &Segment) -> Self {
        Self {
            project: volume.project(),
            is_throttled: volume.spec.resync_limit.is_some(),
            is_move: is_fully_redundant(volume, segment),
            is_suspended: false,
        }
    }
}

/// The running copies, including those that one pass of the reconciler starts.
pub(super) struct Slots<'a> {
    max: usize,
    /// The slots of each project that has a running or waiting copy. At least one.
    share: usize,
    holders: BTreeMap<Holder<'a>, usize>,
    slow_pools: BTreeSet<PoolId>,
    has_refused_repair: bool,
}

impl<'a> Slots<'a> {
    /// Counts the copies that have a source and a destination. Stalled ones must not hold up the others.
    pub(super) fn new(classifier: &Classifier<'a>, waiting: &[ClassifiedSegment<'a>]) -> Self {
        let view = classifier.view;
        let slow_pools = gray_failure::slow_pools(view.state);
        let undersized = nodes::undersized_pools(view.state);
        let mut holders = BTreeMap::new();
        for volume in view.state.volumes.values().filter(|volume| volume.primary.is_some()) {
            for segment in volume.segments.iter().filter(|segment| has_source(view, segment)) {
                for (id, replica) in &segment.replicas {
                    if replica.is_blank
                        && replica.in_sync.is_none()
                        && !classifier.is_lost(*id, replica)
                        && view.is_pool_live(replica.pool)
                        && !undersized.contains(&replica.pool)
                    {
                        let is_suspended = slow_pools.contains(&replica.pool);
                        *holders
                            .entry(Holder { is_suspended, ..Holder::new(volume, segment) })
                            .or_default() += 1;
                    }
                }
            }
        }
        let mut projects = BTreeSet::from_iter(holders.keys().map(|holder| holder.project));
        projects.extend(waiting.iter().map(|segment| segment.volume.project()));
        let max = rebuilds_max(view);
        let share = (max / projects.len().max(1)).max(1);
        Self { max, share, holders, slow_pools, has_refused_repair: false }
    }

    /// Returns whether a copy of `segment` to `pool` may start. Repairs must ask before the other copies.
    pub(super) fn admits(&mut self, segment: &ClassifiedSegment<'a>, pool: PoolId) -> bool {
        let new = Holder::new(segment.volume, segment.all);
        let is_repair = Need::of(segment) == Need::Repair;
        let is_slow = self.slow_pools.contains(&pool);
        let mut total = 0;
        let mut own = 0;
        for (holder, count) in &self.holders {
            let is_ignored = holder.is_throttled != new.is_throttled
                || (holder.is_move && is_repair)
                || (holder.is_suspended && !is_slow);
            if is_ignored {
                continue;
            }
            total += count;
            if holder.project == new.project {
                own += count;
            }
        }
        // Other copies yield to repairs, but not entirely, or a repair that never ends would stop every drain.
        let share = if self.has_refused_repair && !is_repair { 1 } else { self.share };
        let is_admitted = total < self.max || own < share;
        self.has_refused_repair |= is_repair && !is_admitted;
        is_admitted
    }

    /// Counts a copy that starts.
    pub(super) fn take(&mut self, segment: &ClassifiedSegment<'a>) {
        *self.holders.entry(Holder::new(segment.volume, segment.all)).or_default() += 1;
    }
}
