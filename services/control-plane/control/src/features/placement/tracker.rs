//! Placement of additional replicas of existing segments, one after the other.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::scheduler::{Candidate, candidates, shortage};
use super::{Eligibility, InsufficientCapacity, Location, ReplicaRequest};
use crate::ClusterView;
use crate::ids::{PoolId, SegmentId};
use crate::nodes::Pool;

/// Tracks the free capacity of pools across a series of placements.
pub(crate) struct CapacityTracker<'a> {
    eligibility: Eligibility<'a>,
    candidates: Vec<Candidate<'a>>,
    /// The pools that a capacity check has chosen for segments with clones, which those can follow (CONTROL C34).
    pub(crate) planned: BTreeMap<SegmentId, Vec<PoolId>>,
    /// Whether the next reservations must stay within the limits of [`Self::set_limits`]. All count toward them.
    pub(crate) enforces_limits: bool,
}

/// Why no pool was reserved.
enum Miss {
    /// Every pool was refused.
    Refused,
    /// A pool has the capacity, but only beyond its limit.
    Withheld,
}

impl<'a> CapacityTracker<'a> {
    pub(crate) fn new(view: ClusterView<'a>, eligibility: Eligibility<'a>) -> Self {
        let candidates = candidates(view, &eligibility);
        Self { eligibility, candidates, planned: BTreeMap::new(), enforces_limits: false }
    }

    pub(crate) fn is_slow(&self, pool: PoolId) -> bool {
        self.eligibility.slow_pools.contains(&pool)
    }

    /// Limits the bytes that are reserved in each pool from now on.
    pub(crate) fn set_limits(&mut self, limit_bytes: impl Fn(PoolId) -> u64) {
        for candidate in &mut self.candidates {
            candidate.allowed_bytes = limit_bytes(candidate.location.id);
        }
    }

    /// Reserves capacity in the best pool for a replica. `others` are the pools of the replicas that will remain.
    ///
    /// # Errors
    /// Fails with the reasons if every pool is refused.
    pub(crate) fn reserve(
        &mut self,
        request: &ReplicaRequest<'_>,
        others: &[PoolId],
    ) -> Result<PoolId, InsufficientCapacity> {
        let others = self.locations(others);
        match self.reserve_best(request, &others, |_, _| true) {
            Ok(pool) => Ok(pool),
            Err(Miss::Refused) => Err(shortage(&self.eligibility, &self.candidates, request, &others)),
            // A mass failure withholds thousands of replicas in every pass, and no refusal is the cause.
            Err(Miss::Withheld) => Err(InsufficientCapacity {
                is_withheld: true,
                ..shortage(&self.eligibility, &[], request, &others)
            }),
        }
    }

    /// Like [`Self::reserve`], among the pools that are worth it to the caller. `is_useful` is given each pool with its
    /// remaining bytes.
    pub(crate) fn reserve_if(
        &mut self,
        request: &ReplicaRequest<'_>,
        others: &[PoolId],
        is_useful: impl Fn(&Pool, u64) -> bool,
    ) -> Option<PoolId> {
        let others = self.locations(others);
        self.reserve_best(request, &others, is_useful).ok()
    }

    fn locations(&self, pools: &[PoolId]) -> Vec<Location<'a>> {
        pools.iter().filter_map(|id| self.eligibility.location(*id)).copied().collect()
    }

    fn reserve_best(
        &mut self,
        request: &ReplicaRequest<'_>,
        others: &[Location<'a>],
        is_useful: impl Fn(&Pool, u64) -> bool,
    ) -> Result<PoolId, Miss> {
        let bytes = request.bytes;
        let ranked = self.candidates.iter_mut().filter_map(|candidate| {
            let Candidate { location, free_bytes, .. } = &*candidate;
            let verdict = self.eligibility.verdict(request, location, *free_bytes, others);
            if verdict.is_refused() || !is_useful(location.pool, *free_bytes) {
                return None;
            }
            let is_withheld = self.enforces_limits && candidate.allowed_bytes < bytes;
            Some(((is_withheld, verdict, Reverse(candidate.free_ppm(bytes)), location.id), candidate))
        });
        let ((is_withheld, ..), best) = ranked.min_by_key(|(rank, _)| *rank).ok_or(Miss::Refused)?;
        if is_withheld {
            return Err(Miss::Withheld);
        }
        best.provision(bytes);
        Ok(best.location.id)
    }
}
