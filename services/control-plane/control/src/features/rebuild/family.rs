//! Moves clones together with their ancestors (CONTROL C34).
//!
//! A segment of a *family* has a parent or dependents. It ranks its replicas, and the first of them, up to the desired
//! count, are its *targets*. The others are surplus. A clone takes its pools from its parent's targets, and a replica
//! that is anywhere else is *displaced*. Changes thus spread in two waves:
//!
//! 1. From the root down, each segment adds a replica once its parent is in sync in the new pool.
//! 2. From the leaves up, each segment removes its displaced replica once its targets are in sync.
//!
//! No segment waits for a dependent in order to add a replica, unless it is at the limit of active replicas. All
//! dependents then agree on the pool to leave, because it is the one that is not a target. They can always leave it:
//! they have at most as many replicas as there are targets, and may use a target that is itself being drained.

use super::ClassifiedSegment;
use super::dependents::{Destination, Target};
use crate::ids::{PoolId, ReplicaId};
use crate::volumes::{Replica, Volume};
use crate::{ClusterView, placement};

impl ClassifiedSegment<'_> {
    fn is_displaced(&self, replica: &Replica) -> bool {
        self.parent.as_ref().is_some_and(|targets| targets.iter().all(|target| target.pool != replica.pool))
    }

    /// Returns the replicas that are not lost, the targets first.
    fn ranked(&self) -> Vec<(ReplicaId, Replica)> {
        let mut evict = self.evict.clone();
        evict.sort_by_key(|(_, replica)| {
            (self.is_displaced(replica), replica.in_sync.is_none(), replica.pool)
        });
        [self.keep.as_slice(), &evict].concat()
    }

    pub(super) fn targets(&self) -> Vec<Target> {
        let mut targets = Vec::new();
        for (rank, (_, replica)) in self.ranked().into_iter().take(self.desired()).enumerate() {
            targets.push(Target {
                pool: replica.pool,
                is_kept: rank < self.keep.len(),
                is_in_sync: replica.in_sync.is_some(),
            });
        }
        targets
    }

    /// Returns whether a dependent has a replica in a pool, so that the segment cannot leave it.
    fn is_pinned(&self, pool: PoolId) -> bool {
        self.dependents.iter().any(|(_, segment)| segment.replica_in(pool).is_some())
    }

    /// Returns the replicas that can be removed now, or `None` if the segment is not part of a family.
    pub(super) fn surplus(&self) -> Option<Vec<ReplicaId>> {
        if self.parent.is_none() && self.dependents.is_empty() {
            return None;
        }
        let ranked = self.ranked();
        let Some((targets, rest)) = ranked.split_at_checked(self.desired()) else { return Some(Vec::new()) };
        let is_replaced = targets.iter().all(|(_, replica)| replica.in_sync.is_some());
        // A new replica in a slow pool counts as lost too. Removing it would only have it placed there again.
        let lost = if is_replaced && !self.needs_replica() { self.lost.as_slice() } else { &[] };
        let rest = rest.iter().filter(|(_, replica)| replica.in_sync.is_none() || is_replaced);
        let removable = lost.iter().chain(rest).filter(|(_, replica)| !self.is_pinned(replica.pool));
        Some(removable.map(|(id, _)| *id).collect())
    }

    /// Returns the parent's targets in which the segment has no replica.
    pub(super) fn unused_targets(&self) -> impl Iterator<Item = Target> {
        self.parent.iter().flatten().copied().filter(|target| self.all.replica_in(target.pool).is_none())
    }

    /// Returns where a clone can add a replica now.
    pub(super) fn destination(&self, view: ClusterView<'_>) -> Destination {
        let (kept, leaving): (Vec<_>, Vec<_>) = self.unused_targets().partition(|target| target.is_kept);
        let ready = |targets: &[Target]| {
            Vec::from_iter(targets.iter().filter(|target| target.is_in_sync).map(|target| target.pool))
        };
        let pools = ready(&kept);
        if !pools.is_empty() {
            return Destination::Among(pools);
        }
        let needs_displaced =
            self.ranked().iter().take(self.desired()).any(|(_, item)| self.is_displaced(item));
        let bytes = self.volume.segment_space(self.id.index.into());
        // The placement rules do not apply: the parent is leaving an interim pool because they refuse it, and the
        // family could not move at all without one.
        let fits =
            |pool: &PoolId| view.is_pool_live(*pool) && placement::available_bytes(view, *pool) >= bytes;
        if kept.is_empty()
            && needs_displaced
            && let Some(interim) = ready(&leaving).into_iter().find(fits)
        {
            return Destination::Interim(interim);
        }
        Destination::Wait
    }

    /// Returns the dependents that will follow the segment's next replica.
    pub(super) fn followers(&self) -> impl Iterator<Item = &Volume> {
        let followers = self.dependents.iter().filter(|(volume, segment)| {
            let staying = self.keep.iter().filter(|(_, replica)| segment.replica_in(replica.pool).is_some());
            staying.count() < volume.spec.replica_count as usize
        });
        followers.map(|(volume, _)| *volume)
    }
}
