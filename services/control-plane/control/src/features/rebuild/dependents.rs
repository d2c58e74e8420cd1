//! The clones that depend on each segment, and the pools that it offers them (CONTROL C34).

use std::collections::BTreeMap;

use crate::ids::{PoolId, SegmentId};
use crate::snapshots::{self, FamilySize};
use crate::state::State;
use crate::volumes::{Segment, Volume};

/// A segment of a clone.
pub(super) type Dependent<'a> = (&'a Volume, &'a Segment);

/// The segments that have an ancestor in each segment, directly or not.
pub(crate) struct Dependents<'a>(BTreeMap<SegmentId, Vec<Dependent<'a>>>);

impl<'a> Dependents<'a> {
    pub(crate) fn new(state: &'a State) -> Self {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for (_, clone) in snapshots::all_clones(state) {
            for (index, segment) in (0..).zip(&clone.segments) {
                for ancestor in &segment.history.ancestors {
                    all.entry(SegmentId { volume: ancestor.volume, index })
                        .or_default()
                        .push((clone, segment));
                }
            }
        }
        Self(all)
    }

    pub(crate) fn of(&self, id: SegmentId) -> &[Dependent<'a>] {
        self.0.get(&id).map_or(&[], Vec::as_slice)
    }

    /// Returns the clones that follow a segment's replica when it leaves `pool`.
    fn in_pool(&self, id: SegmentId, pool: PoolId) -> impl Iterator<Item = &'a Volume> {
        let local = self.of(id).iter().filter(move |(_, segment)| segment.replica_in(pool).is_some());
        local.map(|(volume, _)| *volume)
    }

    /// Returns the bytes that follow a segment's replica when it leaves `pool`.
    pub(crate) fn bytes_in(&self, id: SegmentId, pool: PoolId) -> u64 {
        self.in_pool(id, pool).map(|volume| volume.segment_space(id.index.into())).sum()
    }

    /// Returns the size of the families in `pool` whose root is the segment `id` of `root`.
    pub(crate) fn family_in(&self, id: SegmentId, root: &'a Volume, pool: PoolId) -> FamilySize {
        FamilySize::of(self.in_pool(id, pool).chain([root]), id.index.into())
    }
}

/// A pool that a parent offers to its clones.
#[derive(Debug, Clone, Copy)]
pub(super) struct Target {
    pub(super) pool: PoolId,
    /// The parent's replica stays. Otherwise it has yet to be replaced.
    pub(super) is_kept: bool,
    pub(super) is_in_sync: bool,
}

/// Where a clone can add a replica.
pub(super) enum Destination {
    /// In any of these pools that the scheduler accepts.
    Among(Vec<PoolId>),
    /// In a pool that the parent will leave later, in order to release another one now.
    Interim(PoolId),
    /// Nowhere, until the parent has made progress.
    Wait,
}
