//! The placement rules: whether a replica may go to a pool, and if not, why (CONTROL C11).
//!
//! Every planner asks [`Eligibility::verdict`], and only ranks the pools that it does not refuse. There are two kinds
//! of rules:
//!
//! - Those that depend only on the pool and its node are the rows of the table in [`Survey::standing`], which has a
//!   column for each [`Purpose`]. They are evaluated once per planning pass.
//! - Those that also depend on the replica are in [`Eligibility::check`]. It runs for every pair of a replica and a
//!   pool, so it must not allocate.
//!
//! A new rule needs a [`Reason`], an entry in one of these two places, and a sentence in [`Eligibility::describe`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::ids::{NodeId, PoolId};
use crate::nodes::{Node, Pool, SchedulingState};
use crate::projects::{self, NodeMetadata};
use crate::size::Size;
use crate::snapshots::{self, DeviceLimits, FamilySize};
use crate::state::State;
use crate::volumes::{FailureDomain, Replica, Volume, WriteCache};
use crate::{ClusterView, gray_failure};

/// Maximum number of pools or nodes that a message names for one reason.
const NAMED_MAX: usize = 3;

/// Why a replica is placed. The more it is needed, the poorer a pool it accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A segment of a new or grown volume. It has no data to copy, so its node need not be up.
    NewSegment,
    /// A segment of a new clone. It can only choose among the pools of its parent, so a refused pool just ranks last.
    Clone,
    /// A replica that a segment lacks after a failure, or because of a drain or a changed setting.
    Rebuild,
    /// A rebuild that a later failure would need. A maintenance will have ended by then.
    FutureRebuild,
    /// A move that can be left undone: for balance, for locality, or to spread the clones of a snapshot.
    OptionalMove,
}

/// What is wrong with a pool, in the order in which it is checked. Of two last resorts, the earlier is the worse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    WrongClass,
    /// The volume is pinned to another node (CONTROL C75).
    PinnedElsewhere,
    /// The volume is a clone, and its parent is not in the pool (CONTROL C34).
    NotWithSource,
    /// The node lacks the topology label that defines the volume's failure domain.
    MissingLabel,
    /// The pool has a replica of the segment that stays.
    HasReplica,
    SharedDomain,
    /// A move would bring together replicas that are on different nodes, although the failure domain allows that.
    SharedNode,
    /// The pool has no usable device.
    Offline,
    NodeDown,
    Maintenance,
    Draining,
    Cordoned,
    /// A device or the node is slow, or the node is flapping (CONTROL C19, C54).
    Slow,
    /// The node has a gray failure that does not slow down all its I/O, or is unstable.
    Impaired,
    /// The node has not been stable for long enough since its last fault (CONTROL C54).
    Probation,
    /// A device is missing or being drained.
    LosingDevice,
    /// The node's metadata takes most of the space that its devices have for a copy (CONTROL C90).
    MetadataFull,
    /// The pool has a replica of the segment that is being replaced.
    HasLeavingReplica,
    VolatileCache,
    /// No device can hold a shard together with its snapshots and clones (CONTROL C33).
    DevicesTooSmall,
    NoSpace,
}

/// The reasons for which a pool is a last resort. Of two sets, the one with the worse reason is the greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Drawbacks(u32);

impl Drawbacks {
    const NONE: Self = Self(0);

    fn with(self, reason: Reason) -> Self {
        Self(self.0 | (1 << (u32::BITS - 1 - reason as u32)))
    }

    fn contains(self, reason: Reason) -> bool {
        self.with(reason) == self
    }
}

/// Whether a replica may go to a pool. The better verdict is the lesser.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict {
    Eligible,
    /// Only if no pool has a better verdict.
    LastResort(Drawbacks),
    Refused(Reason),
}

impl Verdict {
    pub(crate) fn is_refused(self) -> bool {
        matches!(self, Self::Refused(_))
    }
}

/// What a volume requires of all its pools.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Requirements<'a> {
    /// The pool class, or `None` for any.
    pub(crate) class: Option<&'a str>,
    /// The name of the node, or `None` for any.
    pub(crate) node: Option<&'a str>,
    pub(crate) domain: &'a FailureDomain,
    pub(crate) is_write_through: bool,
}

impl<'a> Requirements<'a> {
    pub(crate) fn of(volume: &'a Volume) -> Self {
        Self {
            class: volume.spec.class.as_deref(),
            node: volume.pinned_node(),
            domain: &volume.spec.domain,
            is_write_through: volume.spec.write_cache == WriteCache::WriteThrough,
        }
    }

    /// A volume that accepts any class still keeps each segment in the class of its `current` pool.
    pub(crate) fn for_rebuild(volume: &'a Volume, current: Option<&'a Pool>) -> Self {
        let requirements = Self::of(volume);
        Self { class: requirements.class.or(current.map(|pool| pool.class.as_str())), ..requirements }
    }

    fn allows_class(&self, pool: &Pool) -> bool {
        self.class.is_none_or(|class| class == pool.class)
    }

    fn allows_node(&self, node: &Node) -> bool {
        self.node.is_none_or(|name| name == node.name)
    }
}

/// What a new replica does for its segment.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Role<'a> {
    /// Any pool is better than going without it.
    Addition,
    /// It replaces a lost or slow replica, and would be replaced in turn if its own pool were slow.
    Replacement,
    /// It takes over from a healthy replica, and must not be worse than that one.
    Move { from: &'a Pool },
}

/// A replica that needs a pool.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReplicaRequest<'a> {
    pub(crate) requirements: Requirements<'a>,
    pub(crate) role: Role<'a>,
    /// The bytes to provision.
    pub(crate) bytes: u64,
    /// What must fit on single devices.
    pub(crate) family: FamilySize,
    /// The pools that a clone's parent offers, or `None` if the segment has no parent.
    pub(crate) source_pools: Option<&'a [PoolId]>,
    /// The pools of the replicas that are being replaced. A pool never holds two replicas of one segment.
    pub(crate) leaving: &'a [PoolId],
}

impl<'a> ReplicaRequest<'a> {
    pub(crate) fn new(requirements: Requirements<'a>, bytes: u64) -> Self {
        let family = FamilySize::default();
        Self { requirements, role: Role::Addition, bytes, family, source_pools: None, leaving: &[] }
    }

    /// Returns the request for an optional move, which stays within the class of the pool that it leaves.
    pub(crate) fn moving(volume: &'a Volume, from: &'a Pool, bytes: u64, family: FamilySize) -> Self {
        let requirements = Requirements { class: Some(&from.class), ..Requirements::of(volume) };
        Self { role: Role::Move { from }, family, ..Self::new(requirements, bytes) }
    }
}

/// The identity of one failure domain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DomainId<'a> {
    Pool(PoolId),
    Node(NodeId),
    Label(&'a str),
}

/// A pool and its node, as one [`Eligibility`] sees them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Location<'a> {
    pub(crate) id: PoolId,
    pub(crate) pool: &'a Pool,
    pub(crate) node: &'a Node,
    standing: Result<Drawbacks, Reason>,
}

impl<'a> Location<'a> {
    /// Returns whether the pool refuses every replica, whatever its volume and size.
    pub(crate) fn is_closed(&self) -> bool {
        self.standing.is_err()
    }

    /// Returns `None` if the node does not have the topology label.
    pub(crate) fn domain(&self, kind: &FailureDomain) -> Option<DomainId<'a>> {
        match kind {
            FailureDomain::Device => Some(DomainId::Pool(self.id)),
            FailureDomain::Node => Some(DomainId::Node(self.pool.node)),
            FailureDomain::Topology(key) => Some(DomainId::Label(self.node.topology.get(key)?)),
        }
    }

    /// Returns whether the pool can be expected to work for the near future.
    fn stays_up(&self) -> bool {
        !self.node.is_down && self.node.maintenance.is_none() && self.pool.capacity_bytes > 0
    }
}

/// What a rule does to a pool to which it applies.
#[derive(Clone, Copy)]
enum Effect {
    Allow,
    /// Makes it a last resort.
    Avoid,
    Refuse,
}

/// The inputs of the rules for pools, including those that take a visit of every device.
struct Survey<'a> {
    view: ClusterView<'a>,
    purpose: Purpose,
    planned_drains: &'a BTreeSet<NodeId>,
    slow_pools: BTreeSet<PoolId>,
    pools_losing_devices: BTreeSet<PoolId>,
    metadata: BTreeMap<NodeId, NodeMetadata>,
}

impl Survey<'_> {
    /// Applies the rules that depend only on a pool and its node.
    fn standing(&self, id: PoolId, pool: &Pool, node: &Node) -> Result<Drawbacks, Reason> {
        use Effect::{Allow, Avoid, Refuse};

        let state = self.view.state;
        let is_offline = pool.is_offline();
        let is_down = match self.purpose {
            // Any member plans these, but only the leader knows which nodes are live.
            Purpose::NewSegment | Purpose::Clone => node.is_down,
            Purpose::Rebuild | Purpose::FutureRebuild | Purpose::OptionalMove => {
                !self.view.is_live(pool.node)
            }
        };
        let is_in_maintenance = node.maintenance.is_some();
        let is_draining = state.is_draining(pool.node) || self.planned_drains.contains(&pool.node);
        let is_cordoned = node.scheduling == SchedulingState::Cordoned;
        let is_slow = self.slow_pools.contains(&id);
        let is_impaired = !is_slow && gray_failure::is_impaired(state, pool.node);
        let is_on_probation = node.stability.faults.is_on_probation();
        let is_losing_device = self.pools_losing_devices.contains(&id);
        let is_crowded = self.metadata.get(&pool.node).is_some_and(NodeMetadata::is_crowded);
        #[rustfmt::skip]
        let rules = [
            //                                         New              Re-     Future   Optional
            //                                         segment  Clone   build   rebuild  move
            (Reason::Offline,      is_offline,        [Avoid,   Allow,  Avoid,  Refuse,  Refuse]),
            (Reason::NodeDown,     is_down,           [Avoid,   Avoid,  Refuse, Refuse,  Refuse]),
            (Reason::Maintenance,  is_in_maintenance, [Avoid,   Avoid,  Refuse, Allow,   Refuse]),
            (Reason::Draining,     is_draining,       [Refuse,  Avoid,  Refuse, Refuse,  Refuse]),
            (Reason::Cordoned,     is_cordoned,       [Refuse,  Avoid,  Refuse, Refuse,  Refuse]),
            (Reason::Slow,         is_slow,           [Avoid,   Allow,  Avoid,  Avoid,   Refuse]),
            (Reason::Impaired,     is_impaired,       [Avoid,   Allow,  Avoid,  Avoid,   Refuse]),
            (Reason::Probation,    is_on_probation,   [Allow,   Allow,  Avoid,  Allow,   Refuse]),
            (Reason::LosingDevice, is_losing_device,  [Allow,   Allow,  Allow,  Allow,   Refuse]),
            (Reason::MetadataFull, is_crowded,        [Avoid,   Avoid,  Avoid,  Allow,   Refuse]),
        ];
        let mut drawbacks = Drawbacks::NONE;
        for (reason, _, effects) in rules.into_iter().filter(|(_, applies, _)| *applies) {
            match effects[self.purpose as usize] {
                Allow => {}
                Avoid => drawbacks = drawbacks.with(reason),
                Refuse => return Err(reason),
            }
        }
        Ok(drawbacks)
    }
}

/// The placement rules for one purpose, in one view of the cluster.
pub(crate) struct Eligibility<'a> {
    view: ClusterView<'a>,
    purpose: Purpose,
    /// Sorted by ID.
    locations: Vec<Location<'a>>,
    device_limits: DeviceLimits,
    pub(super) slow_pools: BTreeSet<PoolId>,
}

impl<'a> Eligibility<'a> {
    /// Visits every pool and device, so a planner calls it once per pass.
    pub(crate) fn new(view: ClusterView<'a>, purpose: Purpose) -> Self {
        Self::with_drains(view, purpose, &BTreeSet::new())
    }

    /// Like [`Self::new`], as if the nodes in `planned_drains` were draining already.
    pub(crate) fn with_drains(
        view: ClusterView<'a>,
        purpose: Purpose,
        planned_drains: &BTreeSet<NodeId>,
    ) -> Self {
        let state = view.state;
        let leaving = state.devices.values().filter(|device| device.is_missing || device.draining.is_some());
        let survey = Survey {
            view,
            purpose,
            planned_drains,
            slow_pools: gray_failure::slow_pools(state),
            pools_losing_devices: leaving.map(|device| device.pool).collect(),
            metadata: projects::node_metadata(state),
        };
        let mut locations = Vec::with_capacity(state.pools.len());
        for (&id, pool) in &state.pools {
            let Some(node) = state.nodes.get(&pool.node) else { continue };
            let standing = survey.standing(id, pool, node);
            locations.push(Location { id, pool, node, standing });
        }
        Self {
            view,
            purpose,
            locations,
            device_limits: snapshots::device_limits(state),
            slow_pools: survey.slow_pools,
        }
    }

    /// Returns all pools, including the closed ones, sorted by ID.
    pub(crate) fn locations(&self) -> &[Location<'a>] {
        &self.locations
    }

    pub(crate) fn location(&self, id: PoolId) -> Option<&Location<'a>> {
        let index = self.locations.binary_search_by_key(&id, |location| location.id).ok()?;
        self.locations.get(index)
    }

    /// Returns whether a replica may go to the pool `to`. `free_bytes` is what the planner may still provision there,
    /// and `others` are the pools of the segment's replicas that stay.
    pub(crate) fn verdict<'b>(
        &self,
        request: &ReplicaRequest<'_>,
        to: &Location<'b>,
        free_bytes: u64,
        others: impl IntoIterator<Item = &'b Location<'b>>,
    ) -> Verdict {
        match self.check(request, to, free_bytes, others) {
            Ok(Drawbacks::NONE) => Verdict::Eligible,
            Ok(drawbacks) => Verdict::LastResort(drawbacks),
            Err(reason) => Verdict::Refused(reason),
        }
    }

    fn check<'b>(
        &self,
        request: &ReplicaRequest<'_>,
        to: &Location<'b>,
        free_bytes: u64,
        others: impl IntoIterator<Item = &'b Location<'b>>,
    ) -> Result<Drawbacks, Reason> {
        let requirements = &request.requirements;
        if !requirements.allows_class(to.pool) {
            return Err(Reason::WrongClass);
        }
        if !requirements.allows_node(to.node) {
            return Err(Reason::PinnedElsewhere);
        }
        if request.source_pools.is_some_and(|pools| !pools.contains(&to.id)) {
            return Err(Reason::NotWithSource);
        }

        let domain = to.domain(requirements.domain).ok_or(Reason::MissingLabel)?;
        let changes_node = matches!(request.role, Role::Move { from } if from.node != to.pool.node);
        let mut is_first = true;
        let mut other_stays_up = false;
        for other in others {
            if other.id == to.id {
                return Err(Reason::HasReplica);
            }
            if other.domain(requirements.domain) == Some(domain) {
                return Err(Reason::SharedDomain);
            }
            if changes_node && other.pool.node == to.pool.node {
                return Err(Reason::SharedNode);
            }
            is_first = false;
            other_stays_up |= other.stays_up();
        }

        let mut drawbacks = to.standing?;
        if self.purpose == Purpose::NewSegment && drawbacks != Drawbacks::NONE {
            // A new segment needs one replica that can be written.
            if is_first && drawbacks.contains(Reason::Offline) {
                return Err(Reason::Offline);
            }
            // A node in maintenance may stop at any time, so the segment must not depend on it (CONTROL C51).
            if !other_stays_up && drawbacks.contains(Reason::Maintenance) {
                return Err(Reason::Maintenance);
            }
        }
        if matches!(request.role, Role::Replacement) && drawbacks.contains(Reason::Slow) {
            return Err(Reason::Slow);
        }
        if request.leaving.contains(&to.id) {
            return Err(Reason::HasLeavingReplica);
        }
        if to.pool.is_volatile {
            if matches!(request.role, Role::Move { from } if !from.is_volatile) {
                return Err(Reason::VolatileCache);
            }
            // The volume would be safe there, but every write would wait for a flush (NVME N16).
            if requirements.is_write_through {
                drawbacks = drawbacks.with(Reason::VolatileCache);
            }
        }

        if request.family.bytes > 0 && !request.family.fits_pool(&self.device_limits, to.id) {
            return Err(Reason::DevicesTooSmall);
        }
        if free_bytes >= request.bytes {
            Ok(drawbacks)
        } else if drawbacks.contains(Reason::Offline) {
            Err(Reason::Offline)
        } else {
            Err(Reason::NoSpace)
        }
    }

    /// Puts the refusals among `verdicts` into words.
    pub(crate) fn explain<'b>(
        &self,
        request: &ReplicaRequest<'_>,
        verdicts: impl IntoIterator<Item = (&'b Location<'b>, Verdict)>,
    ) -> Refusals {
        let mut refused = BTreeMap::<Reason, Vec<&Location<'_>>>::new();
        for (location, verdict) in verdicts {
            // That a pool cannot have two replicas of a segment goes without saying.
            if let Verdict::Refused(reason) = verdict
                && reason != Reason::HasReplica
            {
                refused.entry(reason).or_default().push(location);
            }
        }
        let mut sentences = BTreeMap::new();
        for (reason, locations) in refused {
            let (subject, sentence) = self.describe(reason, request, locations[0]);
            sentences.insert(reason, sentence + &self.name_the_rest(subject, locations));
        }
        Refusals(sentences)
    }

    /// Returns the sentence for one refused pool, and what it is about.
    fn describe(&self, reason: Reason, request: &ReplicaRequest<'_>, to: &Location<'_>) -> (Subject, String) {
        let state = self.view.state;
        let pool = state.pool_name(to.id);
        let node = &to.node.name;
        let domain = request.requirements.domain;
        let of_pool = |predicate: &str| (Subject::Pool, format!("pool {pool} {predicate}"));
        let of_node = |predicate: &str| (Subject::Node, format!("node {node} {predicate}"));
        let undo = || format!("(undo with `ashlar node uncordon {node}`)");
        match reason {
            Reason::WrongClass if self.purpose == Purpose::NewSegment => of_pool("is of another class"),
            Reason::WrongClass => of_pool("is of another class (`ashlar volume set --class` changes that)"),
            Reason::PinnedElsewhere => {
                (Subject::Volume, describe_pin(state, request.requirements.node.unwrap_or_default()))
            }
            Reason::NotWithSource => {
                (Subject::Volume, "until it is flattened, a clone can use only its source's pools".to_owned())
            }
            Reason::MissingLabel => of_node(&format!("has no {domain} label")),
            Reason::HasReplica => of_pool("already has a replica"),
            Reason::SharedDomain => of_pool(&format!("shares its {domain} with another replica")),
            Reason::SharedNode => of_pool("shares its node with another replica"),
            Reason::Offline => of_pool("is offline"),
            Reason::NodeDown => of_node("is down"),
            Reason::Maintenance => of_node("is in maintenance"),
            Reason::Draining if !state.is_draining(to.pool.node) => of_node("is to be drained"),
            Reason::Draining => of_node(&format!("is draining or drained {}", undo())),
            Reason::Cordoned => of_node(&format!("is cordoned {}", undo())),
            Reason::Slow => of_pool("is slow or on a flapping node"),
            Reason::Impaired => of_node("is impaired or unstable"),
            Reason::Probation => of_node("is on probation after a fault"),
            Reason::LosingDevice => of_pool("has a device that is missing or being drained"),
            Reason::MetadataFull => of_node("has little room for more metadata"),
            Reason::HasLeavingReplica => of_pool("has a replica that is being replaced"),
            Reason::VolatileCache => of_pool("has a volatile write cache"),
            Reason::DevicesTooSmall => {
                let FamilySize { families, bytes } = request.family;
                let need = format!("with its snapshots and clones it needs {families} x {}", Size(bytes));
                (Subject::Pool, format!("{need}, each on a single device, which pool {pool} lacks"))
            }
            // The free bytes are left out, because every change to the message of a blocked rebuild is a Raft entry.
            Reason::NoSpace => of_pool("has too little free capacity"),
        }
    }

    /// Continues a sentence about the first of `locations` with the others to which it applies.
    fn name_the_rest(&self, subject: Subject, mut locations: Vec<&Location<'_>>) -> String {
        match subject {
            Subject::Volume => locations.clear(),
            Subject::Node => {
                let mut seen = BTreeSet::new();
                locations.retain(|location| seen.insert(location.pool.node));
            }
            Subject::Pool => {}
        }
        let mut text = String::new();
        for location in locations.iter().take(NAMED_MAX).skip(1) {
            text += if text.is_empty() { ", likewise " } else { ", " };
            match subject {
                Subject::Node => text += &location.node.name,
                Subject::Pool | Subject::Volume => text += &self.view.state.pool_name(location.id),
            }
        }
        match locations.len().saturating_sub(NAMED_MAX) {
            0 => text,
            unnamed => format!("{text} and {unnamed} more"),
        }
    }
}

/// What the sentence for a [`Reason`] is about.
#[derive(Clone, Copy)]
enum Subject {
    Volume,
    Node,
    Pool,
}

fn describe_pin(state: &State, node: &str) -> String {
    if state.nodes.values().any(|known| known.name == node) {
        format!("the volume is pinned to node {node}")
    } else {
        format!("the volume is pinned to {node}, which is not the name of a storage node")
    }
}

/// Why pools were refused: one sentence per reason, which names a few of them. It is displayed as the continuation of
/// a message, with a semicolon before each sentence.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Refusals(BTreeMap<Reason, String>);

impl fmt::Display for Refusals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.values().try_for_each(|sentence| write!(f, "; {sentence}"))
    }
}

/// Returns whether an existing replica must move, because its volume now requires another class or node. The other
/// rules only keep new replicas away.
pub(crate) fn is_misplaced(state: &State, volume: &Volume, replica: &Replica) -> bool {
    let Some(pool) = state.pools.get(&replica.pool) else { return false };
    let requirements = Requirements::of(volume);
    let is_on_wrong_node = || state.nodes.get(&pool.node).is_some_and(|node| !requirements.allows_node(node));
    !requirements.allows_class(pool) || (requirements.node.is_some() && is_on_wrong_node())
}

/// Returns whether an existing replica in `pool` is in a known failure domain that contains none of `others`.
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
