//! Replica placement: spreads replicas across failure domains and prefers the pools with the largest share of free
//! capacity (CONTROL C8, C11).
//!
//! The proposer runs the scheduler. Applying the command only checks that the capacity is still available.

mod spread;
mod tracker;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::ClusterView;
use crate::ids::{NodeId, PoolId};
use crate::size::Size;
use crate::state::{EXTENT_BYTES, Node, Pool, SchedulingState, Segment, State, Volume};

pub use self::spread::SPREAD_GROUP_LABEL;
pub(crate) use self::spread::{SpreadGroups, group_counts};
pub use self::tracker::{CapacityTracker, ReplicaRequest};
pub use crate::state::FailureDomain;

/// Physical usage at which a pool accepts nothing more beyond its capacity. The rest is left to existing volumes.
const OVERCOMMIT_USAGE_PERCENT_MAX: u64 = 80;

impl ClusterView<'_> {
    /// Returns how many more bytes the scheduler provisions in a pool (CONTROL C11).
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
    /// A pool has the capacity, but only beyond its limit (CONTROL C11). The two lists are then empty.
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
        write!(f, " with {} of unprovisioned capacity", Size(self.bytes))?;
        if self.placed > 0 {
            write!(f, " after placing the first {}", Size(self.placed))?;
        }
        if !self.eligible.is_empty() {
            write!(f, ": {}", self.eligible.join(", "))?;
        }
        for obstacle in &self.obstacles {
            write!(f, "; {obstacle}")?;
        }
        let remedy = if !self.is_pinned {
            "add nodes or devices, use fewer replicas, or see `ashlar pool set --help` for overcommit"
        } else if self.needed > 1 {
            "each replica needs its own pool of that node, with `--failure-domain device`; otherwise use \
             `--replicas 1`, another `--pin` or `--unpin`"
        } else {
            "choose another node with `--pin`, or release an existing volume with `ashlar volume set VOLUME --unpin`"
        };
        write!(f, "; {remedy}")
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

/// Explains that a strictly local volume can use only one node (CONTROL C75).
pub(crate) fn pin_obstacle(state: &State, node: &str) -> String {
    if state.nodes.values().any(|known| known.name == node) {
        format!("the volume is pinned to node {node}")
    } else {
        format!("the volume is pinned to {node}, which is not the name of a storage node")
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
    /// The node has got an earlier segment in this run.
    has_segment: bool,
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
            has_segment: false,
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
    let mut candidates: Vec<Candidate<'_>> = candidates(view, &view.state.slow_pools())
        .filter(|candidate| request.class.as_ref().is_none_or(|class| *class == candidate.pool.class))
        .filter(|candidate| request.node.as_ref().is_none_or(|name| *name == candidate.node.name))
        .filter(|candidate| request.replica_count > 1 || candidate.node.maintenance.is_none())
        .collect();
    for candidate in &mut candidates {
        candidate.free_bytes += request.offline_pools.get(&candidate.id).unwrap_or(&0);
    }
    candidates
}

/// Returns the pools on nodes that are neither cordoned nor draining.
fn candidates<'a>(view: ClusterView<'a>, slow: &BTreeSet<PoolId>) -> impl Iterator<Item = Candidate<'a>> {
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
            // A volume whose segments were on several nodes would fail with each of them.
            let spread = request.group_counts.as_ref().map(|counts| {
                (
                    std::cmp::Reverse(counts.get(&candidate.pool.node).copied().unwrap_or(0)),
                    candidate.has_segment,
                )
            });
            (
                is_online(candidate.id),
                stays_up(node),
                !node.is_down,
                !candidate.is_impaired,
                spread,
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
        let node = best.pool.node;
        for candidate in candidates.iter_mut().filter(|candidate| candidate.pool.node == node) {
            candidate.has_segment = true;
        }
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
    let mut obstacles = obstacles(view, request.class.as_deref(), bytes, |_, node| is_absent(node));
    obstacles.extend(request.node.as_deref().map(|node| pin_obstacle(view.state, node)));
    InsufficientCapacity {
        needed: request.replica_count,
        domain: request.required.clone(),
        class: request.class.clone(),
        bytes,
        placed: 0,
        eligible: eligible.into_iter().map(Cow::into_owned).collect(),
        obstacles,
        is_withheld: false,
        is_pinned: request.node.is_some(),
    }
}

#[cfg(test)]
mod tests;
