//! Replica placement: spreads replicas across failure domains and prefers the pools with the largest share of free
//! capacity (CONTROL C8, C11).
//!
//! The proposer runs the scheduler. Applying the command only checks that the capacity is still available.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::ClusterView;
use crate::ids::{NodeId, PoolId, SegmentId};
use crate::size::Size;
use crate::state::{
    DeviceLimits, EXTENT_BYTES, FamilySize, Node, Pool, SchedulingState, Segment, State, Volume,
};

pub use crate::state::FailureDomain;

/// Physical usage at which a pool accepts nothing more beyond its capacity. The rest is left to existing volumes.
const OVERCOMMIT_USAGE_PERCENT_MAX: u64 = 80;

impl ClusterView<'_> {
    /// Returns how many more bytes the scheduler provisions in a pool (CONTROL C23).
    pub fn available_bytes(&self, id: PoolId) -> u64 {
        match self.state.pools.get(&id) {
            Some(pool) if pool.overcommit_percent.is_some() && self.usage_headroom(id) > 0 => {
                pool.free_bytes()
            }
            Some(pool) => {
                let unprovisioned_bytes = self.shared_space(id).map_or(0, |space| space.unprovisioned_bytes);
                pool.capacity_bytes.saturating_sub(pool.provisioned_bytes).saturating_sub(unprovisioned_bytes)
            }
            None => 0,
        }
    }

    /// Returns how many bytes can be written to a pool before overcommit is suspended, or 0 if its usage is unknown.
    pub(crate) fn usage_headroom(&self, id: PoolId) -> u64 {
        let Some(pool) = self.state.pools.get(&id) else { return 0 };
        let Some(usage) = self.pool_usage(id) else { return 0 };
        (pool.capacity_bytes / 100 * OVERCOMMIT_USAGE_PERCENT_MAX).saturating_sub(usage.used_bytes)
    }
}

/// Placement requirements for new segments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacementRequest {
    /// Number of replicas per segment.
    pub replica_count: u32,
    /// Size of each segment in bytes.
    pub segments: Vec<u64>,
    /// Required pool class, or `None` for any.
    pub class: Option<String>,
    /// Failure domain that replicas of a segment must not share.
    pub required: FailureDomain,
    /// Topology labels of the preferred location for one replica of each segment.
    pub preferred_topology: BTreeMap<String, String>,
    /// Free bytes of offline pools that may be used as a last resort. One replica of each segment is always online.
    pub offline_pools: BTreeMap<PoolId, u64>,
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
    /// The domains that do have enough capacity.
    pub eligible: Vec<String>,
    /// Why pools that have enough unprovisioned capacity cannot be used.
    pub obstacles: Vec<String>,
    /// A pool has the capacity, but only beyond its limit (CONTROL C55). The two lists are then empty.
    pub is_withheld: bool,
}

impl std::error::Error for InsufficientCapacity {}

impl fmt::Display for InsufficientCapacity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts_pools = self.domain == FailureDomain::Device;
        let noun = if counts_pools { "separate pool".to_owned() } else { self.domain.to_string() };
        let plural = if self.needed == 1 { "" } else { "s" };
        let found = self.eligible.len();
        let verb = match found {
            1 if counts_pools => "is",
            1 => "has",
            _ if counts_pools => "are",
            _ => "have",
        };
        write!(f, "need {} {noun}{plural}, but {found} {verb} a pool", self.needed)?;
        if let Some(class) = &self.class {
            write!(f, " of class {class}")?;
        }
        write!(f, " with {} of unprovisioned capacity for a segment", Size(self.bytes))?;
        if self.placed > 0 {
            write!(f, " after placing the first {}", Size(self.placed))?;
        }
        if self.eligible.is_empty() {
            f.write_str(": none")?;
        } else {
            write!(f, ": {}", self.eligible.join(", "))?;
        }
        for obstacle in &self.obstacles {
            write!(f, "; {obstacle}")?;
        }
        f.write_str(
            "; add nodes or devices, use fewer replicas, or see `ashlar pool set --help` for overcommit",
        )
    }
}

/// Maximum number of obstacles that an error lists.
const OBSTACLES_MAX: usize = 5;

/// Explains why pools of `class` with `bytes` of unprovisioned capacity are ruled out. `is_absent` selects the nodes
/// that cannot be used because they are in maintenance or down.
fn obstacles(
    view: ClusterView<'_>,
    class: Option<&str>,
    bytes: u64,
    is_absent: impl Fn(NodeId, &Node) -> bool,
) -> Vec<String> {
    let explain = |(id, pool): (&PoolId, &Pool)| {
        let node = view.state.nodes.get(&pool.node)?;
        let name = &node.name;
        if class.is_some_and(|class| class != pool.class) || pool.free_bytes() < bytes {
            None
        } else if node.scheduling != SchedulingState::Ready {
            let state = if view.state.is_draining(pool.node) { "draining or drained" } else { "cordoned" };
            Some(format!("node {name} is {state} (undo with `ashlar node uncordon {name}`)"))
        } else if is_absent(pool.node, node) {
            let state = if node.maintenance.is_some() { "in maintenance" } else { "down" };
            Some(format!("node {name} is {state}"))
        } else if view.available_bytes(*id) < bytes {
            let reason = match view.pool_usage(*id) {
                Some(_) => format!("it is at least {OVERCOMMIT_USAGE_PERCENT_MAX}% used"),
                None => "its usage is unknown".to_owned(),
            };
            Some(format!("overcommit of pool {} is suspended because {reason}", view.state.pool_name(*id)))
        } else {
            None
        }
    };
    let all: BTreeSet<String> = view.state.pools.iter().filter_map(explain).collect();
    all.into_iter().take(OBSTACLES_MAX).collect()
}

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
    /// See [`State::slow_pools`], which visits every device.
    pub(crate) slow_pools: BTreeSet<PoolId>,
    /// The pools that a capacity check has chosen for segments with clones, which those can follow (CONTROL C34).
    pub(crate) planned: BTreeMap<SegmentId, Vec<PoolId>>,
    /// Whether the next reservations must stay within the limits of [`Self::set_limits`]. All count toward them.
    pub(crate) enforces_limits: bool,
}

impl<'a> CapacityTracker<'a> {
    /// Creates a tracker for the schedulable pools on live nodes.
    pub fn new(view: ClusterView<'a>, is_live: impl Fn(NodeId) -> bool) -> Self {
        let is_usable =
            |candidate: &Candidate<'_>| candidate.node.is_schedulable() && is_live(candidate.pool.node);
        let candidates = candidates(view).filter(is_usable).collect();
        let device_limits = view.state.device_limits();
        let slow_pools = view.state.slow_pools();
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

/// Returns the failure domain of a pool, or `None` if its `node` does not have the topology label.
pub(crate) fn domain_name<'a>(node: &'a Node, pool: &Pool, domain: &FailureDomain) -> Option<Cow<'a, str>> {
    match domain {
        FailureDomain::Device => Some(Cow::Owned(format!("{}/{}", node.name, pool.name))),
        FailureDomain::Node => Some(Cow::Borrowed(node.name.as_str())),
        FailureDomain::Topology(key) => Some(Cow::Borrowed(node.topology.get(key)?.as_str())),
    }
}

/// Returns whether `pool` is in a known failure domain that contains none of `others`.
pub(crate) fn is_separate(
    state: &State,
    domain: &FailureDomain,
    pool: PoolId,
    mut others: impl Iterator<Item = PoolId>,
) -> bool {
    match domain {
        FailureDomain::Device => others.all(|other| other != pool),
        FailureDomain::Node => others.all(|other| state.node_of(other) != state.node_of(pool)),
        FailureDomain::Topology(key) => {
            let label = |pool| state.nodes.get(&state.node_of(pool)?)?.topology.get(key);
            label(pool).is_some_and(|own| others.all(|other| label(other) != Some(own)))
        }
    }
}

/// Counts the segments that do not have exactly the requested replicas, all in sync and correctly placed.
pub fn pending_segments(state: &State, volume: &Volume) -> u64 {
    let is_settled = |segment: &Segment| {
        let pools = || segment.replicas.values().map(|replica| replica.pool);
        segment.replicas.len() == volume.replica_count as usize
            && volume.history.next_placement.is_none()
            && !segment.replicas.keys().any(|id| volume.history.must_leave(*id))
            && segment.replicas.values().enumerate().all(|(index, replica)| {
                replica.in_sync.is_some()
                    && !state.is_misplaced(volume, replica)
                    && is_separate(state, &volume.domain, replica.pool, pools().take(index))
            })
    };
    volume.segments.iter().filter(|segment| !is_settled(segment)).count() as u64
}

/// A pool that may be chosen.
struct Candidate<'a> {
    id: PoolId,
    pool: &'a Pool,
    node: &'a Node,
    /// Available bytes, less earlier placements in this run.
    free_bytes: u64,
    /// What remains of the limit of [`CapacityTracker::set_limits`].
    allowed_bytes: u64,
    /// Provisioned bytes, including earlier placements in this run.
    provisioned_bytes: u64,
    /// The pool is slow or its node is impaired, so it is a last resort.
    is_impaired: bool,
}

impl<'a> Candidate<'a> {
    fn new(view: ClusterView<'a>, id: PoolId) -> Option<Self> {
        let pool = view.state.pools.get(&id)?;
        let free_bytes = view.available_bytes(id);
        let provisioned_bytes = pool.provisioned_bytes;
        Some(Self {
            id,
            pool,
            node: view.state.nodes.get(&pool.node)?,
            free_bytes,
            allowed_bytes: u64::MAX,
            provisioned_bytes,
            is_impaired: view.state.is_impaired(pool.node),
        })
    }

    fn provision(&mut self, bytes: u64) {
        self.free_bytes -= bytes;
        self.allowed_bytes = self.allowed_bytes.saturating_sub(bytes);
        self.provisioned_bytes += bytes;
    }

    fn domain_name(&self, domain: &FailureDomain) -> Option<Cow<'a, str>> {
        domain_name(self.node, self.pool, domain)
    }

    /// Returns the free share of the pool after placing `bytes`, in parts per million. Integers keep the ranking
    /// deterministic. The share is negative beyond the physical capacity, so overcommit is a last resort.
    fn free_ppm(&self, bytes: u64) -> i128 {
        let capacity = i128::from(self.pool.capacity_bytes);
        (capacity - i128::from(self.provisioned_bytes) - i128::from(bytes)) * 1_000_000 / capacity.max(1)
    }
}

/// Chooses pools for the replicas of each segment.
///
/// # Errors
/// Fails if too few failure domains have enough capacity.
pub fn place(
    view: ClusterView<'_>,
    request: &PlacementRequest,
) -> Result<Vec<Vec<PoolId>>, InsufficientCapacity> {
    let mut candidates = candidates_for(view, request);
    let mut placed = 0;
    let mut segments = Vec::new();
    for &bytes in &request.segments {
        let chosen = place_segment(view, &mut candidates, request, bytes)
            .map_err(|shortage| InsufficientCapacity { placed, ..shortage })?;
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
    /// An upper bound on the total size of new volumes. It can be larger, because segments are placed whole.
    pub total_bytes: u64,
    /// Unprovisioned pool capacity that would remain, because other failure domains have none for the other replicas.
    pub unusable_bytes: u64,
}

/// Returns the capacity for volumes that consist of a prefix of the request's segments, the last one shortened.
pub fn capacity(view: ClusterView<'_>, request: &PlacementRequest) -> Capacity {
    let mut candidates = candidates_for(view, request);
    // Combines the available bytes of the pools in each failure domain, and sorts the results in descending order.
    let by_domain = |candidates: &[Candidate<'_>], combine: fn(u64, u64) -> u64| {
        let mut domains = BTreeMap::<String, u64>::new();
        for candidate in candidates {
            if let Some(name) = candidate.domain_name(&request.required) {
                let bytes = domains.entry(name.into_owned()).or_default();
                *bytes = combine(*bytes, candidate.free_bytes / EXTENT_BYTES * EXTENT_BYTES);
            }
        }
        let mut sizes = Vec::from_iter(domains.into_values());
        sizes.sort_by_key(|bytes| std::cmp::Reverse(*bytes));
        sizes
    };
    // The `large` largest domains hold at most one replica each, so the others must hold the rest.
    let replicas = request.replica_count.max(1) as usize;
    let sums = by_domain(&candidates, u64::saturating_add);
    let bound = |large: usize| {
        sums.iter().skip(large).copied().fold(0, u64::saturating_add) / (replicas - large) as u64
    };
    let mut largest_bytes = 0;
    let total_bytes = (0..replicas).map(bound).min().unwrap_or(0);
    for &bytes in &request.segments {
        let fitting = by_domain(&candidates, u64::max).get(replicas - 1).map_or(0, |free| bytes.min(*free));
        largest_bytes += fitting;
        if place_segment(view, &mut candidates, request, bytes).is_err() {
            break;
        }
    }
    let free_bytes = sums.iter().copied().fold(0, u64::saturating_add);
    let unusable_bytes = free_bytes.saturating_sub(total_bytes.saturating_mul(replicas as u64));
    Capacity { largest_bytes, total_bytes, unusable_bytes }
}

fn candidates_for<'a>(view: ClusterView<'a>, request: &PlacementRequest) -> Vec<Candidate<'a>> {
    let mut candidates: Vec<Candidate<'_>> = candidates(view)
        .filter(|candidate| request.class.as_ref().is_none_or(|class| *class == candidate.pool.class))
        .filter(|candidate| request.replica_count > 1 || candidate.node.maintenance.is_none())
        .collect();
    for candidate in &mut candidates {
        candidate.free_bytes += request.offline_pools.get(&candidate.id).unwrap_or(&0);
    }
    candidates
}

/// Returns the pools on nodes that are neither cordoned nor draining.
fn candidates(view: ClusterView<'_>) -> impl Iterator<Item = Candidate<'_>> {
    let slow = view.state.slow_pools();
    let all = view.state.pools.keys().filter_map(move |id| Candidate::new(view, *id));
    all.filter(|candidate| candidate.node.scheduling == SchedulingState::Ready).map(move |candidate| {
        Candidate { is_impaired: candidate.is_impaired || slow.contains(&candidate.id), ..candidate }
    })
}

fn place_segment(
    view: ClusterView<'_>,
    candidates: &mut [Candidate<'_>],
    request: &PlacementRequest,
    bytes: u64,
) -> Result<Vec<PoolId>, InsufficientCapacity> {
    let mut chosen = Vec::<PoolId>::new();
    let mut taken = BTreeSet::new();
    let is_online = |pool| !request.offline_pools.contains_key(&pool);
    let stays_up = |node: &Node| !node.is_down && node.maintenance.is_none();
    // A node in maintenance may stop at any time, so the segment must not depend on it (CONTROL C51).
    let mut survives_maintenance = false;
    for _ in 0..request.replica_count {
        let free = |candidate: &&mut Candidate<'_>| {
            let domain = candidate.domain_name(&request.required);
            candidate.free_bytes >= bytes
                && domain.is_some_and(|domain| !taken.contains(&domain))
                && (is_online(candidate.id) || !chosen.is_empty())
                && (candidate.node.maintenance.is_none() || survives_maintenance)
        };
        let rank = |candidate: &&mut Candidate<'_>| {
            let affinity =
                if chosen.is_empty() { candidate.node.affinity(&request.preferred_topology) } else { 0 };
            let free_ppm = candidate.free_ppm(bytes);
            let id = std::cmp::Reverse(candidate.id);
            // Avoid nodes that are down or about to be: a replica there would soon be out of sync.
            let node = candidate.node;
            (
                is_online(candidate.id),
                stays_up(node),
                !node.is_down,
                !candidate.is_impaired,
                affinity,
                free_ppm,
                id,
            )
        };
        let Some(best) = candidates.iter_mut().filter(free).max_by_key(rank) else {
            let is_absent = |node: &Node| node.maintenance.is_some() && !survives_maintenance;
            return Err(shortage(view, candidates, request, bytes, &chosen, is_absent));
        };
        best.provision(bytes);
        taken.extend(best.domain_name(&request.required));
        survives_maintenance |= stays_up(best.node) && is_online(best.id);
        chosen.push(best.id);
    }
    Ok(chosen)
}

fn shortage(
    view: ClusterView<'_>,
    candidates: &[Candidate<'_>],
    request: &PlacementRequest,
    bytes: u64,
    chosen: &[PoolId],
    is_absent: impl Fn(&Node) -> bool,
) -> InsufficientCapacity {
    // Pools already chosen for this segment had enough capacity too.
    let has_capacity =
        |candidate: &&Candidate<'_>| candidate.free_bytes >= bytes || chosen.contains(&candidate.id);
    let eligible = candidates
        .iter()
        .filter(has_capacity)
        .filter(|candidate| !is_absent(candidate.node))
        .filter_map(|candidate| candidate.domain_name(&request.required));
    let eligible = BTreeSet::from_iter(eligible);
    InsufficientCapacity {
        needed: request.replica_count,
        domain: request.required.clone(),
        class: request.class.clone(),
        bytes,
        placed: 0,
        eligible: eligible.into_iter().map(Cow::into_owned).collect(),
        obstacles: obstacles(view, request.class.as_deref(), bytes, |_, node| is_absent(node)),
        is_withheld: false,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use uuid::Uuid;

    use super::*;
    use crate::Command;
    use crate::fixture::{apply_ok, report_usage, view};
    use crate::ids::{Instance, MemberId};

    const GIB: u64 = 1 << 30;

    /// The scheduler does not read the view's live nodes.
    static NO_NODES: BTreeSet<NodeId> = BTreeSet::new();

    fn place(state: &State, request: &PlacementRequest) -> Result<Vec<Vec<PoolId>>, InsufficientCapacity> {
        super::place(view(state, &NO_NODES), request)
    }

    /// Builds a cluster with one node and pool per `(zone, GiB)` pair, numbered from 1.
    fn cluster(nodes: &[(&str, u64)]) -> State {
        let mut state = State::new(Uuid::nil());
        for (number, (zone, gib)) in (1..).zip(nodes) {
            let id = NodeId(Uuid::from_u128(number));
            let name = format!("n{number}");
            let topology = [("zone".to_owned(), (*zone).to_owned())].into();
            let instance = Instance(Uuid::from_u128(number));
            state.nodes.insert(
                id,
                Node {
                    name,
                    instance,
                    member: MemberId(0),
                    addresses: Vec::new(),
                    topology,
                    scheduling: SchedulingState::Ready,
                    is_down: false,
                    is_given_up: false,
                    is_stopping: false,
                    maintenance: None,
                    impairment: None,
                    dropouts: Default::default(),
                    controller_slot: 0,
                },
            );
            let pool = Pool {
                node: id,
                name: "fast".to_owned(),
                class: "nvme".to_owned(),
                capacity_bytes: gib * GIB,
                overcommit_percent: None,
                is_volatile: false,
                cache: None,
                provisioned_bytes: 0,
            };
            state.pools.insert(PoolId(Uuid::from_u128(number)), pool);
        }
        state
    }

    fn request(replica_count: u32, segments: usize, required: FailureDomain) -> PlacementRequest {
        let class = Some("nvme".to_owned());
        let preferred_topology = BTreeMap::new();
        PlacementRequest {
            replica_count,
            segments: vec![10 * GIB; segments],
            class,
            required,
            preferred_topology,
            offline_pools: BTreeMap::new(),
        }
    }

    fn numbers(placed: &[Vec<PoolId>]) -> Vec<Vec<u128>> {
        placed.iter().map(|pools| pools.iter().map(|pool| pool.0.as_u128()).collect()).collect()
    }

    #[test]
    fn segments_are_spread_by_free_capacity() {
        let state = cluster(&[("a", 40), ("b", 40), ("c", 40), ("d", 40)]);
        let placed = place(&state, &request(2, 8, FailureDomain::Node)).expect("volume fits exactly");
        let mut count = BTreeMap::<u128, u32>::new();
        for pools in numbers(&placed) {
            assert_ne!(pools[0], pools[1]);
            for pool in pools {
                *count.entry(pool).or_default() += 1;
            }
        }
        assert_eq!(count.into_values().collect::<Vec<_>>(), [4, 4, 4, 4]);
        let rejected = place(&state, &request(2, 9, FailureDomain::Node)).expect_err("cluster is full");
        assert_eq!(
            rejected.to_string(),
            "need 2 nodes, but 0 have a pool of class nvme with 10 GiB of unprovisioned capacity for a segment after \
             placing the first 80 GiB: none; add nodes or devices, use fewer replicas, or see \
             `ashlar pool set --help` for overcommit"
        );
    }

    #[test]
    fn one_replica_is_placed_in_preferred_topology() {
        let state = cluster(&[("a", 40), ("b", 80), ("b", 80), ("c", 80)]);
        let preferred_topology = |zone: &str| [("zone".to_owned(), zone.to_owned())].into();
        let placed = |preferred_topology| {
            place(&state, &PlacementRequest { preferred_topology, ..request(2, 5, FailureDomain::Node) })
                .expect("place replicas")
        };
        let with_first = |placed: &[Vec<u128>]| placed.iter().filter(|pools| pools.contains(&1)).count();
        assert_eq!(
            with_first(&numbers(&placed(preferred_topology("a")))),
            4,
            "zone a has capacity for four segments"
        );
        assert!(with_first(&numbers(&placed(preferred_topology("nowhere")))) < 4);
        let state = cluster(&[("b", 40), ("b", 10), ("c", 10)]);
        let placed = place(
            &state,
            &PlacementRequest {
                preferred_topology: preferred_topology("c"),
                ..request(2, 1, FailureDomain::Node)
            },
        );
        assert_eq!(
            numbers(&placed.expect("place replicas")),
            [[3, 1]],
            "other replicas are placed by free capacity"
        );
    }

    #[test]
    fn placement_error_lists_eligible_domains() {
        let state = cluster(&[("a", 40), ("a", 40), ("b", 40), ("c", 5)]);
        let rejected =
            place(&state, &request(3, 1, FailureDomain::Topology("zone".to_owned()))).expect_err("two zones");
        let expected = "need 3 zones, but 2 have a pool of class nvme with 10 GiB of unprovisioned capacity for a \
            segment: a, b; add";
        assert!(rejected.to_string().starts_with(expected), "{rejected}");
    }

    #[test]
    fn placement_error_explains_unusable_capacity() {
        let mut state = cluster(&[("a", 40), ("b", 40), ("c", 5)]);
        state.nodes.get_mut(&NodeId(Uuid::from_u128(2))).expect("node exists").scheduling =
            SchedulingState::Cordoned;
        apply_ok(&mut state, Command::SetOvercommit { pool: PoolId(Uuid::from_u128(3)), percent: 400 });
        let reports = report_usage(&mut state, 3, 4 * GIB);
        let view = ClusterView { reports: &reports, ..view(&state, &NO_NODES) };
        let rejected =
            super::place(view, &request(2, 1, FailureDomain::Node)).expect_err("only n1 is usable");
        let expected = ": n1; node n2 is cordoned (undo with `ashlar node uncordon n2`); overcommit of pool n3/fast \
            is suspended because it is at least 80% used; add";
        assert!(rejected.to_string().contains(expected), "{rejected}");
        let spec = ReplicaRequest {
            bytes: 10 * GIB,
            class: "nvme",
            domain: &FailureDomain::Node,
            others: &[],
            excluded: &[],
        };
        let rejected = CapacityTracker::new(view, |_| false).reserve(&spec).expect_err("all nodes are down");
        assert!(rejected.to_string().contains("; node n1 is down;"), "{rejected}");
    }

    #[test]
    fn additional_replica_uses_live_node_in_unused_domain() {
        let state = cluster(&[("a", 40), ("b", 80), ("b", 60), ("c", 5)]);
        let pool = |number| PoolId(Uuid::from_u128(number));
        let reserve = |domain: FailureDomain, others: &[PoolId], dead: u128| {
            let mut tracker = CapacityTracker::new(view(&state, &NO_NODES), |node| node.0.as_u128() != dead);
            let spec =
                ReplicaRequest { bytes: 10 * GIB, class: "nvme", domain: &domain, others, excluded: &[] };
            tracker.reserve(&spec).map(|pool| pool.0.as_u128())
        };
        let first = [pool(1)];
        assert_eq!(
            [reserve(FailureDomain::Node, &first, 0), reserve(FailureDomain::Node, &first, 2)],
            [Ok(2), Ok(3)]
        );
        let zone = FailureDomain::Topology("zone".to_owned());
        let rejected = reserve(zone, &[pool(1), pool(2)], 0).expect_err("zone c has too little capacity");
        assert_eq!(rejected.needed, 3);
        assert_eq!(rejected.eligible, ["a", "b"]);
    }

    #[test]
    fn reservations_reduce_remaining_capacity() {
        let state = cluster(&[("a", 40), ("b", 20), ("c", 10)]);
        let mut tracker = CapacityTracker::new(view(&state, &NO_NODES), |_| true);
        let others = [PoolId(Uuid::from_u128(1))];
        let spec = ReplicaRequest {
            bytes: 10 * GIB,
            class: "nvme",
            domain: &FailureDomain::Node,
            others: &others,
            excluded: &[],
        };
        let placed: Vec<_> =
            (0..4).map(|_| tracker.reserve(&spec).ok().map(|pool| pool.0.as_u128())).collect();
        assert_eq!(placed, [Some(2), Some(2), Some(3), None]);
    }

    #[test]
    fn down_nodes_are_used_only_as_last_resort() {
        let mut state = cluster(&[("a", 80), ("b", 40), ("c", 40)]);
        let largest = NodeId(Uuid::from_u128(1));
        state.nodes.get_mut(&largest).expect("node exists").is_down = true;
        let placed = |replica_count| {
            let placed =
                place(&state, &request(replica_count, 1, FailureDomain::Node)).expect("place replicas");
            numbers(&placed).concat().into_iter().collect::<BTreeSet<_>>()
        };
        assert_eq!(placed(2), BTreeSet::from([2, 3]));
        assert_eq!(placed(3), BTreeSet::from([1, 2, 3]));
    }

    #[test]
    fn nodes_in_maintenance_are_a_last_resort_and_never_hold_the_only_working_replica() {
        let mut state = cluster(&[("a", 80), ("b", 40), ("c", 40)]);
        let node = |number| NodeId(Uuid::from_u128(number));
        let placed = |state: &State, replica_count| {
            let placed = place(state, &request(replica_count, 1, FailureDomain::Node)).ok()?;
            Some(numbers(&placed).concat())
        };
        state.nodes.get_mut(&node(1)).expect("node exists").maintenance = Some("reboot".to_owned());
        assert_eq!(placed(&state, 2), Some(vec![2, 3]));
        assert_eq!(placed(&state, 3), Some(vec![2, 3, 1]));
        assert_eq!(
            capacity(view(&state, &NO_NODES), &request(1, 100, FailureDomain::Node)).total_bytes,
            80 * GIB
        );
        for number in [2, 3] {
            state.nodes.get_mut(&node(number)).expect("node exists").is_down = true;
        }
        assert_eq!(placed(&state, 3), None);
    }

    #[test]
    fn placement_error_names_a_maintenance_only_if_it_is_the_obstacle() {
        let mut state = cluster(&[("a", 40), ("b", 40), ("c", 5)]);
        let node = |number| NodeId(Uuid::from_u128(number));
        let error = |state: &State, replica_count| {
            let request = request(replica_count, 1, FailureDomain::Node);
            place(state, &request).expect_err("too few nodes").to_string()
        };
        state.nodes.get_mut(&node(1)).expect("node exists").maintenance = Some("reboot".to_owned());
        assert!(error(&state, 3).contains(": n1, n2; add nodes"));
        state.nodes.get_mut(&node(2)).expect("node exists").is_down = true;
        assert!(error(&state, 2).contains(": n2; node n1 is in maintenance; add nodes"));
    }

    #[test]
    fn overcommit_is_a_last_resort_and_requires_known_low_usage() {
        let mut state = cluster(&[("a", 20), ("b", 20)]);
        let pool = PoolId(Uuid::from_u128(1));
        apply_ok(&mut state, Command::SetOvercommit { pool, percent: 200 });
        assert!(place(&state, &request(1, 5, FailureDomain::Node)).is_err(), "usage is unknown");
        let mut placed = |used_gib, segments| {
            let reports = report_usage(&mut state, 1, used_gib * GIB);
            let view = ClusterView { reports: &reports, ..view(&state, &NO_NODES) };
            super::place(view, &request(1, segments, FailureDomain::Node))
                .ok()
                .map(|all| numbers(&all).concat())
        };
        assert_eq!(placed(15, 6), Some(vec![1, 2, 1, 2, 1, 1]));
        assert_eq!(placed(15, 7), None);
        assert_eq!(placed(16, 5), None);
        assert_eq!(placed(16, 4), Some(vec![1, 2, 1, 2]));
    }

    #[test]
    fn impaired_nodes_are_used_only_as_last_resort() {
        let mut state = cluster(&[("a", 80), ("b", 40)]);
        let largest = state.nodes.get_mut(&NodeId(Uuid::from_u128(1))).expect("node exists");
        largest.impairment = Some(crate::state::Impairment::CpuStarved);
        assert_eq!(
            numbers(&place(&state, &request(2, 1, FailureDomain::Node)).expect("place replicas")),
            [[2, 1]]
        );
    }

    #[test]
    fn total_capacity_can_exceed_the_largest_volume() {
        let gib = |nodes: &[(&str, u64)]| {
            let found = capacity(view(&cluster(nodes), &NO_NODES), &request(2, 100, FailureDomain::Node));
            (found.largest_bytes / GIB, found.total_bytes / GIB, found.unusable_bytes / GIB)
        };
        assert_eq!(gib(&[("a", 8); 3]), (8, 12, 0));
        assert_eq!(gib(&[("a", 100), ("b", 40), ("c", 30)]), (70, 70, 30));
    }

    proptest::proptest! {
        #[test]
        fn largest_volume_fits_and_one_more_extent_does_not(
            sizes in proptest::collection::vec(0..50_u64, 1..7),
            replicas in 1..=3_u32,
        ) {
            let state = cluster(&Vec::from_iter(["a", "b", "c", "d"].into_iter().cycle().zip(sizes)));
            let request = request(replicas, 100, FailureDomain::Topology("zone".to_owned()));
            let Capacity { largest_bytes, total_bytes, .. } = capacity(view(&state, &NO_NODES), &request);
            let fits = |bytes: u64| {
                let segments = (0..bytes).step_by(10 << 30).map(|start| (bytes - start).min(10 * GIB)).collect();
                place(&state, &PlacementRequest { segments, ..request.clone() }).is_ok()
            };
            assert!(fits(largest_bytes) && !fits(largest_bytes + EXTENT_BYTES) && largest_bytes <= total_bytes);
        }
    }

    #[test]
    fn cordoned_nodes_are_skipped() {
        let mut state = cluster(&[("a", 40), ("b", 40), ("c", 40)]);
        if let Some(node) = state.nodes.get_mut(&NodeId(Uuid::from_u128(2))) {
            node.scheduling = SchedulingState::Cordoned;
        }
        let placed = place(&state, &request(2, 2, FailureDomain::Node)).expect("two others are there");
        assert!(numbers(&placed).iter().all(|pools| !pools.contains(&2)));
    }
}
