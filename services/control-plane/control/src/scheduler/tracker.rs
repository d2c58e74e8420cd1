//! Placement of additional replicas of existing segments, one after the other.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use super::{Candidate, InsufficientCapacity, candidates, obstacles};
use crate::ClusterView;
use crate::ids::{NodeId, PoolId, SegmentId};
use crate::state::{DeviceLimits, FailureDomain, FamilySize, Node, Pool};

/// Placement requirements for an additional replica of an existing segment.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaRequest<'a> {
    /// Segment size in bytes.
    pub bytes: u64,
    /// Required pool class.
    pub class: &'a str,
    /// Failure domain that replicas must not share.
    pub domain: &'a FailureDomain,
    /// Pools of the replicas that will remain.
    pub others: &'a [PoolId],
    /// Pools of the replicas being replaced. A pool never holds two replicas of one segment.
    pub excluded: &'a [PoolId],
}

/// Tracks the free capacity of pools on live nodes across a series of placements.
pub struct CapacityTracker<'a> {
    view: ClusterView<'a>,
    candidates: Vec<Candidate<'a>>,
    device_limits: DeviceLimits,
    /// These are a last resort.
    pub(crate) slow_pools: BTreeSet<PoolId>,
    /// The pools that a capacity check has chosen for segments with clones, which those can follow (CONTROL C34).
    pub(crate) planned: BTreeMap<SegmentId, Vec<PoolId>>,
    /// Whether the next reservations must stay within the limits of [`Self::set_limits`]. All count toward them.
    pub(crate) enforces_limits: bool,
}

impl<'a> CapacityTracker<'a> {
    /// Creates a tracker for the schedulable pools on live nodes.
    pub fn new(
        view: ClusterView<'a>,
        slow_pools: BTreeSet<PoolId>,
        is_live: impl Fn(NodeId) -> bool,
    ) -> Self {
        let is_usable =
            |candidate: &Candidate<'_>| candidate.node.is_schedulable() && is_live(candidate.pool.node);
        let candidates = candidates(view, &slow_pools).filter(is_usable).collect();
        let device_limits = view.state.device_limits();
        Self { view, candidates, device_limits, slow_pools, planned: BTreeMap::new(), enforces_limits: false }
    }

    /// Limits the bytes that are reserved in each pool from now on.
    pub(crate) fn set_limits(&mut self, limit_bytes: impl Fn(PoolId) -> u64) {
        for candidate in &mut self.candidates {
            candidate.allowed_bytes = limit_bytes(candidate.id);
        }
    }

    /// Returns the pools whose devices are too small for a family.
    pub(crate) fn too_small_for(&self, family: FamilySize) -> Vec<PoolId> {
        let pools = self.candidates.iter().map(|candidate| candidate.id);
        pools.filter(|pool| !family.fits_pool(&self.device_limits, *pool)).collect()
    }

    /// Picks a pool in an unused failure domain and reserves capacity in it.
    ///
    /// # Errors
    /// Fails if no such pool has enough capacity.
    pub fn reserve(&mut self, request: &ReplicaRequest<'_>) -> Result<PoolId, InsufficientCapacity> {
        self.reserve_if(request, |_, pool, _| pool.class == request.class)
    }

    /// Like [`Self::reserve`], but `accepts` replaces the class. It is given each pool with its remaining bytes.
    pub(crate) fn reserve_if(
        &mut self,
        request: &ReplicaRequest<'_>,
        accepts: impl Fn(PoolId, &Pool, u64) -> bool,
    ) -> Result<PoolId, InsufficientCapacity> {
        let ReplicaRequest { bytes, class, domain, others, excluded } = *request;
        let known = others.iter().filter_map(|id| Candidate::new(self.view, *id)?.domain_name(domain));
        let taken = BTreeSet::from_iter(known);
        let fits = |candidate: &Candidate<'_>| {
            accepts(candidate.id, candidate.pool, candidate.free_bytes)
                && candidate.free_bytes >= bytes
                && !excluded.contains(&candidate.id)
        };
        let is_in_unused_domain = |candidate: &Candidate<'_>| {
            candidate.domain_name(domain).is_some_and(|domain_name| !taken.contains(&domain_name))
        };
        let enforces_limits = self.enforces_limits;
        let is_allowed = |candidate: &Candidate<'_>| !enforces_limits || candidate.allowed_bytes >= bytes;
        let rank = |candidate: &&mut Candidate<'_>| {
            let id = std::cmp::Reverse(candidate.id);
            (is_allowed(candidate), !candidate.is_impaired, candidate.free_ppm(bytes), id)
        };
        let best = self
            .candidates
            .iter_mut()
            .filter(|candidate| fits(candidate) && is_in_unused_domain(candidate))
            .max_by_key(rank);
        let is_withheld = match best {
            Some(best) if is_allowed(best) => {
                best.provision(bytes);
                return Ok(best.id);
            }
            Some(_) => true,
            None => false,
        };
        let mut shortage = InsufficientCapacity {
            needed: u32::try_from(taken.len() + 1).unwrap_or(u32::MAX),
            domain: domain.clone(),
            class: Some(class.to_owned()),
            bytes,
            placed: 0,
            eligible: Vec::new(),
            obstacles: Vec::new(),
            is_withheld,
            is_pinned: false,
        };
        if !is_withheld {
            let fitting = self.candidates.iter().filter(|candidate| fits(candidate));
            let mut eligible = taken;
            eligible.extend(fitting.filter_map(|candidate| candidate.domain_name(domain)));
            shortage.eligible = eligible.into_iter().map(Cow::into_owned).collect();
            let is_absent = |id: NodeId, node: &Node| node.maintenance.is_some() || !self.view.is_live(id);
            shortage.obstacles = obstacles(self.view, Some(class), bytes, is_absent);
        }
        Err(shortage)
    }
}
