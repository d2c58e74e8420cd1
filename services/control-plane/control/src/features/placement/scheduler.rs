//! Replica placement: spreads replicas across failure domains and prefers the pools with the largest share of free
//! capacity (CONTROL C8, C11).
//!
//! The proposer runs the scheduler. Applying the command only checks that the capacity is still available.
//! The rules that say which pools qualify are in `eligibility`, for this and all other planners.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::eligibility::{DomainId, is_misplaced, is_separate};
use super::{Eligibility, Location, Purpose, Reason, Refusals, ReplicaRequest, Requirements, Verdict};
use crate::ids::{NodeId, PoolId};
use crate::size::Size;
use crate::state::{EXTENT_BYTES, State};
use crate::volumes::{FailureDomain, Segment, Volume, VolumeSpec, WriteCache};
use crate::{ClusterView, snapshots};

/// Returns the free part of a pool's unreserved space, which is what can still be provisioned (CONTROL C11).
pub fn available_bytes(view: ClusterView<'_>, id: PoolId) -> u64 {
    let unprovisioned_bytes = snapshots::shared_space(view, id).map_or(0, |space| space.unprovisioned_bytes);
    view.state.pools.get(&id).map_or(0, |pool| pool.free_bytes().saturating_sub(unprovisioned_bytes))
}

/// Placement requirements for new segments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacementRequest {
    /// Number of replicas per segment.
    pub replica_count: u32,
    /// Size of each segment in bytes.
    pub segments: Vec<u64>,
    /// The segments have no reservation, so their sizes only rank the pools.
    pub is_thin: bool,
    /// Required pool class, or `None` for any.
    pub class: Option<String>,
    /// The name of the node that must have all replicas, or `None` for any.
    pub node: Option<String>,
    /// For a volume in a spread group, how many others of the group each node has (CONTROL C74).
    pub group_counts: Option<BTreeMap<NodeId, usize>>,
    /// Failure domain that replicas of a segment must not share.
    pub required: FailureDomain,
    /// Topology labels of the preferred location for one replica of each segment.
    pub preferred_topology: BTreeMap<String, String>,
    /// Free bytes of offline pools that may be used as a last resort. One replica of each segment is always online.
    pub offline_pools: BTreeMap<PoolId, u64>,
    /// With write-through, a pool with a volatile cache is a last resort.
    pub write_cache: WriteCache,
}

impl PlacementRequest {
    /// Returns the request for segments of these sizes, in online pools and without regard to a spread group.
    pub(crate) fn new(spec: &VolumeSpec, segments: Vec<u64>) -> Self {
        Self {
            replica_count: spec.replica_count,
            segments,
            is_thin: spec.is_thin,
            class: spec.class.clone(),
            node: spec.node.clone(),
            group_counts: None,
            required: spec.domain.clone(),
            preferred_topology: spec.preferred_topology.clone(),
            offline_pools: BTreeMap::new(),
            write_cache: spec.write_cache,
        }
    }

    /// Returns the free space that a new segment of `bytes` takes.
    fn charge(&self, bytes: u64) -> u64 {
        if self.is_thin { bytes.min(EXTENT_BYTES) } else { bytes }
    }

    fn replica(&self, bytes: u64) -> ReplicaRequest<'_> {
        let requirements = Requirements {
            class: self.class.as_deref(),
            node: self.node.as_deref(),
            domain: &self.required,
            is_write_through: self.write_cache == WriteCache::WriteThrough,
        };
        ReplicaRequest::new(requirements, self.charge(bytes))
    }
}

/// Too few failure domains have enough free capacity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InsufficientCapacity {
    /// Number of failure domains required.
    pub needed: u32,
    /// The kind of failure domain.
    pub domain: FailureDomain,
    /// The requested pool class.
    pub class: Option<String>,
    /// Free bytes required in each domain.
    pub bytes: u64,
    /// Bytes of the volume that were placed before the failure.
    pub placed: u64,
    /// The request has several segments, so `bytes` is less than its size.
    pub is_segmented: bool,
    /// The domains that do have enough capacity.
    pub eligible: Vec<String>,
    /// Why the other pools cannot be used.
    pub refusals: Refusals,
    /// A pool has the capacity, but only beyond its limit (CONTROL C11). There are then no refusals.
    pub is_withheld: bool,
    /// The volume can use only one node, so more nodes would not help (CONTROL C75).
    pub is_pinned: bool,
}

impl std::error::Error for InsufficientCapacity {}

impl fmt::Display for InsufficientCapacity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts_pools = self.domain == FailureDomain::Device;
        let noun = if counts_pools { "separate pool".to_owned() } else { self.domain.to_string() };
        let plural = if self.needed == 1 { "" } else { "s" };
        let found = self.eligible.len();
        write!(f, "need {} {noun}{plural}, but ", self.needed)?;
        match found {
            _ if counts_pools => write!(f, "found {found}")?,
            1 => write!(f, "1 has a pool")?,
            _ => write!(f, "{found} have a pool")?,
        }
        if let Some(class) = &self.class {
            write!(f, " of class {class}")?;
        }
        write!(f, " with {} of unprovisioned capacity", Size(self.bytes))?;
        if self.placed > 0 {
            write!(f, " after placing the first {}", Size(self.placed))?;
        } else if self.is_segmented {
            write!(f, " for the first of the new segments")?;
        }
        if !self.eligible.is_empty() {
            write!(f, ": {}", self.eligible.join(", "))?;
        }
        write!(f, "{}", self.refusals)?;
        let remedy = if !self.is_pinned && self.needed == 1 {
            "add devices, choose a smaller size, or make reserved volumes thin with `--provisioning thin`, whose writes \
             fail when the pool is full"
        } else if !self.is_pinned {
            "add nodes or devices, use fewer replicas, or, if space is lacking, make reserved volumes thin with \
             `--provisioning thin`"
        } else if self.needed > 1 {
            "each replica needs its own pool of that node, with `--failure-domain device`; otherwise use \
             `--replicas 1` or another `--pin`, or do not pin the volume"
        } else {
            "choose another node with `--pin`, or release an existing volume with `ashlar volume set VOLUME --unpin`"
        };
        write!(f, "; {remedy}")
    }
}

/// Counts the segments that do not have exactly the requested replicas, all in sync and correctly placed.
pub fn pending_segments(state: &State, volume: &Volume) -> u64 {
    let is_settled = |segment: &Segment| {
        let pools = || segment.replicas.values().map(|replica| replica.pool);
        segment.replicas.len() == volume.spec.replica_count as usize
            && volume.next_placement().is_none()
            && !segment.replicas.keys().any(|id| volume.must_leave(*id))
            && segment.replicas.values().enumerate().all(|(index, replica)| {
                replica.in_sync.is_some()
                    && !is_misplaced(state, volume, replica)
                    && is_separate(state, &volume.spec.domain, replica.pool, pools().take(index))
            })
    };
    volume.segments.iter().filter(|segment| !is_settled(segment)).count() as u64
}

/// A pool, and what one run has placed in it.
#[derive(Clone)]
pub(super) struct Candidate<'a> {
    pub(crate) location: Location<'a>,
    /// Available bytes, less earlier placements in this run.
    pub(crate) free_bytes: u64,
    /// What remains of the limit of [`CapacityTracker::set_limits`].
    pub(crate) allowed_bytes: u64,
    /// Provisioned bytes, including earlier placements in this run.
    provisioned_bytes: u64,
    /// The node has got an earlier segment in this run.
    has_segment: bool,
}

impl Candidate<'_> {
    pub(crate) fn provision(&mut self, bytes: u64) {
        self.free_bytes -= bytes;
        self.allowed_bytes = self.allowed_bytes.saturating_sub(bytes);
        self.provisioned_bytes += bytes;
    }

    /// Returns the free share of the pool after placing `bytes`, in parts per million. Integers keep the ranking
    /// deterministic. The share is negative if thin volumes could outgrow the pool.
    pub(crate) fn free_ppm(&self, bytes: u64) -> i128 {
        let capacity = i128::from(self.location.pool.capacity_bytes);
        (capacity - i128::from(self.provisioned_bytes) - i128::from(bytes)) * 1_000_000 / capacity.max(1)
    }
}

/// Chooses pools for the replicas of each segment.
///
/// # Errors
/// Fails if too few failure domains have enough capacity.
pub(crate) fn place(
    view: ClusterView<'_>,
    request: &PlacementRequest,
) -> Result<Vec<Vec<PoolId>>, InsufficientCapacity> {
    let eligibility = Eligibility::new(view, Purpose::NewSegment);
    let mut candidates = candidates_for(view, &eligibility, request);
    let is_segmented = request.segments.len() > 1;
    let mut placed = 0;
    let mut segments = Vec::new();
    for &bytes in &request.segments {
        let chosen = place_segment(&eligibility, &mut candidates, request, bytes)
            .map_err(|shortage| InsufficientCapacity { placed, is_segmented, ..shortage })?;
        segments.push(chosen);
        placed += bytes;
    }
    Ok(segments)
}

/// The space for new volumes with given placement requirements, in bytes of volume size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capacity {
    /// The size of the largest volume that [`place`] accepts.
    pub largest_bytes: u64,
    /// An upper bound on the total size of new volumes on the nodes that are up. While all are, it is at least
    /// `largest_bytes`, because segments are placed whole.
    pub total_bytes: u64,
    /// Unprovisioned pool capacity that would remain, because other failure domains have none for the other replicas.
    pub unusable_bytes: u64,
}

/// Returns the capacity for volumes that consist of a prefix of the request's segments, the last one shortened.
pub(crate) fn capacity(view: ClusterView<'_>, request: &PlacementRequest) -> Capacity {
    let eligibility = Eligibility::new(view, Purpose::NewSegment);
    let mut candidates = candidates_for(view, &eligibility, request);
    candidates.retain(|candidate| {
        match eligibility.verdict(&request.replica(0), &candidate.location, 0, []) {
            // Such a pool cannot take the first replica of a segment, but it can take a later one.
            Verdict::Refused(Reason::Maintenance | Reason::Offline) => request.replica_count > 1,
            verdict => !verdict.is_refused(),
        }
    });
    // Combines the available bytes of the pools in each failure domain, and sorts the results in descending order.
    let by_domain = |candidates: &[Candidate<'_>], combine: fn(u64, u64) -> u64| {
        let mut domains = BTreeMap::<DomainId<'_>, u64>::new();
        for candidate in candidates {
            if let Some(domain) = candidate.location.domain(&request.required) {
                let bytes = domains.entry(domain).or_default();
                *bytes = combine(*bytes, candidate.free_bytes / EXTENT_BYTES * EXTENT_BYTES);
            }
        }
        let mut sizes = Vec::from_iter(domains.into_values());
        sizes.sort_by_key(|bytes| Reverse(*bytes));
        sizes
    };
    // The `large` largest domains hold at most one replica each, so the others must hold the rest.
    let replicas = request.replica_count.max(1) as usize;
    // A node that is down can be given a replica, but may never come back to store it.
    let reachable =
        Vec::from_iter(candidates.iter().filter(|candidate| !candidate.location.node.is_down).cloned());
    let sums = by_domain(&reachable, u64::saturating_add);
    let bound = |large: usize| {
        sums.iter().skip(large).copied().fold(0, u64::saturating_add) / (replicas - large) as u64
    };
    let mut largest_bytes = 0;
    let total_bytes = (0..replicas).map(bound).min().unwrap_or(0);
    for &bytes in &request.segments {
        let free_bytes = by_domain(&candidates, u64::max).get(replicas - 1).copied().unwrap_or(0);
        largest_bytes += if free_bytes >= request.charge(bytes) { bytes } else { free_bytes };
        if place_segment(&eligibility, &mut candidates, request, bytes).is_err() {
            break;
        }
    }
    let free_bytes = sums.iter().copied().fold(0, u64::saturating_add);
    let unusable_bytes = free_bytes.saturating_sub(total_bytes.saturating_mul(replicas as u64));
    Capacity { largest_bytes, total_bytes, unusable_bytes }
}

fn candidates_for<'a>(
    view: ClusterView<'_>,
    eligibility: &Eligibility<'a>,
    request: &PlacementRequest,
) -> Vec<Candidate<'a>> {
    let mut candidates = candidates(view, eligibility);
    let growth = if request.is_thin { possible_growth(view.state) } else { BTreeMap::new() };
    for candidate in &mut candidates {
        candidate.free_bytes += request.offline_pools.get(&candidate.location.id).unwrap_or(&0);
        candidate.provisioned_bytes += growth.get(&candidate.location.id).unwrap_or(&0);
    }
    candidates
}

/// Returns the bytes by which thin volumes can still grow in each pool. Ranked by their charges alone, all new thin
/// volumes would go to the same pools.
fn possible_growth(state: &State) -> BTreeMap<PoolId, u64> {
    let mut growth = BTreeMap::<PoolId, u64>::new();
    for volume in state.volumes.values().filter(|volume| volume.spec.is_thin && !volume.is_hidden()) {
        let unwritten = |index| volume.segment_len(index).saturating_sub(volume.segment_space(index));
        for (pool, bytes) in volume.sum_by_pool(|index, _| unwritten(index)) {
            *growth.entry(pool).or_default() += bytes;
        }
    }
    growth
}

/// Includes the pools that refuse every replica, so that an error can name them.
pub(super) fn candidates<'a>(view: ClusterView<'_>, eligibility: &Eligibility<'a>) -> Vec<Candidate<'a>> {
    let candidates = eligibility.locations().iter().map(|&location| Candidate {
        location,
        free_bytes: available_bytes(view, location.id),
        allowed_bytes: u64::MAX,
        provisioned_bytes: location.pool.provisioned_bytes,
        has_segment: false,
    });
    candidates.collect()
}

fn place_segment<'a>(
    eligibility: &Eligibility<'a>,
    candidates: &mut [Candidate<'a>],
    request: &PlacementRequest,
    bytes: u64,
) -> Result<Vec<PoolId>, InsufficientCapacity> {
    let replica = request.replica(bytes);
    let mut chosen = Vec::<Location<'a>>::new();
    for _ in 0..request.replica_count {
        let ranked = candidates.iter_mut().filter_map(|candidate| {
            let location = &candidate.location;
            let verdict = eligibility.verdict(&replica, location, candidate.free_bytes, &chosen);
            if verdict.is_refused() {
                return None;
            }
            // A volume whose segments were on several nodes would fail with each of them.
            let spread = request.group_counts.as_ref().map(|counts| {
                (counts.get(&location.pool.node).copied().unwrap_or(0), !candidate.has_segment)
            });
            let affinity =
                if chosen.is_empty() { location.node.affinity(&request.preferred_topology) } else { 0 };
            let rank = (verdict, spread, Reverse(affinity), Reverse(candidate.free_ppm(bytes)), location.id);
            Some((rank, candidate))
        });
        let Some((_, best)) = ranked.min_by_key(|(rank, _)| *rank) else {
            let shortage = shortage(eligibility, candidates, &replica, &chosen);
            return Err(InsufficientCapacity { needed: request.replica_count, ..shortage });
        };
        best.provision(replica.bytes);
        best.provisioned_bytes += bytes - replica.bytes;
        chosen.push(best.location);
        let node = best.location.pool.node;
        for candidate in candidates.iter_mut().filter(|candidate| candidate.location.pool.node == node) {
            candidate.has_segment = true;
        }
    }
    Ok(chosen.iter().map(|location| location.id).collect())
}

/// Explains why none of the `candidates` can take a replica in addition to those in `others`.
pub(super) fn shortage(
    eligibility: &Eligibility<'_>,
    candidates: &[Candidate<'_>],
    request: &ReplicaRequest<'_>,
    others: &[Location<'_>],
) -> InsufficientCapacity {
    let Requirements { class, node, domain, .. } = request.requirements;
    let eligible = BTreeSet::from_iter(others.iter().filter_map(|other| domain_name(other, domain)));
    let verdicts = candidates.iter().map(|Candidate { location, free_bytes, .. }| {
        (location, eligibility.verdict(request, location, *free_bytes, others))
    });
    InsufficientCapacity {
        needed: u32::try_from(eligible.len() + 1).unwrap_or(u32::MAX),
        domain: domain.clone(),
        class: class.map(str::to_owned),
        bytes: request.bytes,
        placed: 0,
        is_segmented: false,
        eligible: eligible.into_iter().collect(),
        refusals: eligibility.explain(request, verdicts),
        is_withheld: false,
        is_pinned: node.is_some(),
    }
}

/// Returns `None` if the node does not have the topology label.
fn domain_name(location: &Location<'_>, kind: &FailureDomain) -> Option<String> {
    Some(match location.domain(kind)? {
        DomainId::Pool(_) => format!("{}/{}", location.node.name, location.pool.name),
        DomainId::Node(_) => location.node.name.clone(),
        DomainId::Label(value) => value.to_owned(),
    })
}

#[cfg(test)]
mod tests;
