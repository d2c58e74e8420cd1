//! Exhaustive model check of takeovers, fencing, leases, in-sync set changes and switchovers, for three nodes and one
//! block (PROTOCOL R1, R2, R12, R13, R15).
//!
//! This checks an abstract model, not the implementation. Keep it consistent with `remote/fencing`, `remote/session`,
//! `shard/lease`, `shard/fanout` and `in_sync_set` in the replication crate.

use stateright::{Checker, Model, Property};

const NODES: usize = 3;
/// Bounds on the number of primary epochs and writes explored.
const EPOCHS: u8 = 2;
const WRITES: u8 = 1;

/// The safety property.
const LINEARIZABLE: &str = "reads are linearizable";
/// A reachability property, which shows that the model is not vacuous.
const FAILOVER_REACHABLE: &str = "another node reads what the first one wrote";

/// A set of nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Nodes(u8);

impl Nodes {
    const ALL: Self = Self((1 << NODES) - 1);

    fn one(node: usize) -> Self {
        Self(1 << node)
    }

    fn has(self, node: usize) -> bool {
        self.0 >> node & 1 == 1
    }

    fn with(self, node: usize) -> Self {
        Self(self.0 | 1 << node)
    }

    fn without(self, node: usize) -> Self {
        Self(self.0 & !(1 << node))
    }

    fn contains(self, other: Self) -> bool {
        other.0 & !self.0 == 0
    }

    fn iter(self) -> impl Iterator<Item = usize> {
        (0..NODES).filter(move |node| self.has(*node))
    }
}

/// The block's content: a write and its epoch, ordered from oldest to newest (PROTOCOL R8).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
struct Value {
    epoch: u8,
    write: u8,
}

/// State of a node that acts as primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct PrimaryState {
    epoch: u8,
    /// Replicas whose acknowledgments and leases are required.
    waits_for: Nodes,
    leases: Nodes,
    /// Resynced replicas whose addition may not be committed yet (R2).
    joining: Nodes,
    /// Canceled additions that can still commit. Always empty if membership epochs are checked (R15).
    late: Nodes,
    /// A committed in-sync set that this primary has not received yet.
    undelivered_set: Option<Nodes>,
    /// The in-flight write and the replicas that have accepted it.
    write: Option<(u8, Nodes)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Node {
    /// The newest primary epoch that this node has seen.
    fenced: u8,
    value: Value,
    /// Nodes to which this node has granted a lease.
    granted: Nodes,
    /// The epoch of a takeover in progress, and the nodes that have acknowledged its fence.
    opening: Option<(u8, Nodes)>,
    serving: Option<PrimaryState>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct State {
    /// The primary epoch committed by the control plane.
    epoch: u8,
    primary: usize,
    members: Nodes,
    nodes: [Node; NODES],
    writes: u8,
    /// For each write, the bit set of values that were readable when it started, and that it supersedes.
    supersedes: [u8; WRITES as usize + 1],
    /// Bit set of the writes that a read may return, in addition to pending ones.
    readable: u8,
    /// Bit set of the writes that have started but were neither acknowledged nor read.
    pending: u8,
    has_stale_read: bool,
}

/// A rule to omit, to show that it is necessary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Without {
    Nothing,
    /// Replicas accept requests from older epochs.
    Fence,
    /// Reads complete without a lease.
    Lease,
    /// A fence is acknowledged while another node still holds a lease.
    LeaseWait,
    /// The primary stops waiting for a replica before its removal is committed.
    CommittedRemoval,
    /// A replica is added although the primary does not wait for it.
    WaitBeforeAdd,
    /// In-sync set changes are accepted under a stale membership epoch.
    MembershipEpoch,
    /// The primary releases its leases before a successor is promoted, and keeps serving.
    CommittedSwitchover,
    /// A primary with a local replica reads without leases from the others.
    RemoteLeases,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Step {
    Promote(usize),
    Begin(usize),
    Fence(usize, usize),
    AcknowledgeFence(usize, usize),
    Open(usize),
    Write(usize),
    Accept(usize, usize),
    Acknowledge(usize),
    Read(usize),
    Lapse(usize, usize),
    Expire(usize, usize),
    Renew(usize, usize),
    Remove(usize, usize),
    Learn(usize),
    Attach(usize, usize),
    Add(usize, usize),
    Release(usize),
}

impl State {
    /// Returns whether the control plane has `node` as the primary under `epoch`.
    fn is_primary(&self, node: usize, epoch: u8) -> bool {
        self.primary == node && self.epoch == epoch
    }

    fn begin_write(&mut self) -> u8 {
        self.writes += 1;
        self.pending |= 1 << self.writes;
        self.supersedes[usize::from(self.writes)] = self.readable;
        self.writes
    }

    fn acknowledge(&mut self, write: u8) {
        // A write that was already read has taken effect and may have been superseded.
        if self.pending >> write & 1 == 1 {
            self.pending &= !(1 << write);
            self.readable = self.readable & !self.supersedes[usize::from(write)] | 1 << write;
        }
    }

    /// Grants a lease. A node needs none from itself, because it can check its own fence.
    fn grant_lease(&mut self, replica: usize, to: usize) {
        if replica != to {
            self.nodes[replica].granted = self.nodes[replica].granted.with(to);
        }
    }

    fn read(&mut self, value: Value) {
        let bit: u8 = 1 << value.write;
        self.has_stale_read |= (self.readable | self.pending) & bit == 0;
        self.readable = bit;
        self.pending &= !bit;
    }

    /// Applies a step. Returns `false` if the step is not enabled.
    fn apply(&mut self, step: Step, without: Without) -> bool {
        match step {
            Step::Promote(node) => {
                let is_enabled = self.epoch < EPOCHS && self.members.has(node);
                if is_enabled {
                    self.epoch += 1;
                    self.primary = node;
                }
                is_enabled
            }
            Step::Begin(node) => {
                let epoch = self.epoch;
                let local = &mut self.nodes[node];
                let is_enabled = self.primary == node && local.fenced < epoch;
                if is_enabled {
                    // The node fences itself first, which ends its previous epoch.
                    local.fenced = epoch;
                    local.opening = Some((epoch, Nodes::default()));
                    local.serving = None;
                }
                is_enabled
            }
            Step::Fence(node, replica) => {
                let Some((epoch, _)) = self.nodes[node].opening else { return false };
                let is_enabled = self.nodes[replica].fenced < epoch;
                if is_enabled {
                    self.nodes[replica].fenced = epoch;
                    self.nodes[replica].opening = None;
                }
                is_enabled
            }
            Step::AcknowledgeFence(node, replica) => {
                let Some((epoch, acknowledged)) = self.nodes[node].opening else { return false };
                let is_free = self.nodes[replica].granted.without(node) == Nodes::default();
                let is_enabled = self.nodes[replica].fenced == epoch
                    && !acknowledged.has(replica)
                    && (is_free || without == Without::LeaseWait);
                if is_enabled {
                    self.nodes[node].opening = Some((epoch, acknowledged.with(replica)));
                }
                is_enabled
            }
            Step::Open(node) => {
                let Some((epoch, acknowledged)) = self.nodes[node].opening else { return false };
                let members = Nodes(self.members.0 & acknowledged.0);
                if !self.is_primary(node, epoch) || members == Nodes::default() {
                    return false;
                }
                self.members = members;
                let newest = members.iter().map(|member| self.nodes[member].value).max().unwrap_or_default();
                for member in members.iter() {
                    self.nodes[member].value = Value { epoch, ..newest };
                    self.grant_lease(member, node);
                }
                let serving = PrimaryState {
                    epoch,
                    waits_for: members,
                    leases: members.without(node),
                    joining: Nodes::default(),
                    late: Nodes::default(),
                    undelivered_set: None,
                    write: None,
                };
                self.nodes[node].opening = None;
                self.nodes[node].serving = Some(serving);
                true
            }
            Step::Release(node) => {
                let is_early = without == Without::CommittedSwitchover;
                let is_enabled =
                    self.nodes[node].serving.is_some_and(|serving| serving.epoch < self.epoch || is_early);
                if is_enabled {
                    if !is_early {
                        self.nodes[node].serving = None;
                    }
                    for other in &mut self.nodes {
                        other.granted = other.granted.without(node);
                    }
                }
                is_enabled
            }
            Step::Expire(replica, node) => {
                // The drift margins ensure that a lease expires on the primary first (R12).
                let relies = self.nodes[node].serving.is_some_and(|serving| serving.leases.has(replica));
                let is_enabled = self.nodes[replica].granted.has(node) && !relies;
                if is_enabled {
                    self.nodes[replica].granted = self.nodes[replica].granted.without(node);
                }
                is_enabled
            }
            _ => self.serve(step, without),
        }
    }

    /// Applies a step of a node that considers itself the primary.
    fn serve(&mut self, step: Step, without: Without) -> bool {
        let (Step::Write(node)
        | Step::Accept(node, _)
        | Step::Acknowledge(node)
        | Step::Read(node)
        | Step::Lapse(node, _)
        | Step::Renew(node, _)
        | Step::Remove(node, _)
        | Step::Learn(node)
        | Step::Attach(node, _)
        | Step::Add(node, _)) = step
        else {
            return false;
        };
        let Some(mut local) = self.nodes[node].serving else { return false };
        let accepts_epoch = |replica: usize| self.nodes[replica].fenced == local.epoch;
        let is_enabled = match step {
            Step::Write(_) if local.write.is_none() && self.writes < WRITES => {
                local.write = Some((self.begin_write(), Nodes::default()));
                true
            }
            Step::Accept(_, replica) => match local.write {
                Some((write, accepted))
                    if local.waits_for.has(replica)
                        && !accepted.has(replica)
                        && (accepts_epoch(replica) || without == Without::Fence) =>
                {
                    self.nodes[replica].value = Value { epoch: local.epoch, write };
                    local.write = Some((write, accepted.with(replica)));
                    true
                }
                _ => false,
            },
            Step::Acknowledge(_) => match local.write {
                Some((write, accepted)) if accepted.contains(local.waits_for) => {
                    self.acknowledge(write);
                    local.write = None;
                    true
                }
                _ => false,
            },
            Step::Read(_) => {
                let has_leases = local.leases.contains(local.waits_for.without(node))
                    || without == Without::Lease
                    || (without == Without::RemoteLeases && local.waits_for.has(node));
                let source = local.waits_for.iter().find(|replica| accepts_epoch(*replica));
                match source {
                    Some(replica) if local.write.is_none() && has_leases && accepts_epoch(node) => {
                        self.read(self.nodes[replica].value);
                        true
                    }
                    _ => false,
                }
            }
            Step::Lapse(_, replica) if local.leases.has(replica) => {
                local.leases = local.leases.without(replica);
                true
            }
            Step::Renew(_, replica)
                if replica != node
                    && local.waits_for.has(replica)
                    && !local.leases.has(replica)
                    && accepts_epoch(replica) =>
            {
                local.leases = local.leases.with(replica);
                self.grant_lease(replica, node);
                true
            }
            _ => self.change_membership(step, node, &mut local, without),
        };
        if is_enabled {
            self.nodes[node].serving = Some(local);
        }
        is_enabled
    }

    /// Applies a step that changes the in-sync set.
    fn change_membership(
        &mut self,
        step: Step,
        node: usize,
        local: &mut PrimaryState,
        without: Without,
    ) -> bool {
        let is_primary = self.is_primary(node, local.epoch);
        match step {
            Step::Remove(_, replica) if without == Without::CommittedRemoval => {
                local.waits_for = local.waits_for.without(replica);
                local.waits_for != Nodes::default()
            }
            Step::Remove(_, replica) => {
                let is_enabled = is_primary
                    && self.members.has(replica)
                    && self.members != Nodes::one(replica)
                    && local.undelivered_set.is_none();
                if is_enabled {
                    self.members = self.members.without(replica);
                    if without == Without::MembershipEpoch {
                        local.late = local.late.with(replica);
                    }
                    local.joining = local.joining.without(replica);
                    local.undelivered_set = Some(self.members);
                }
                is_enabled
            }
            Step::Learn(_) => match local.undelivered_set.take() {
                Some(members) => {
                    local.waits_for = Nodes(members.0 | local.joining.0);
                    true
                }
                None => false,
            },
            // The replica is resynced. The primary waits for it from now on, even before its addition commits (R2).
            Step::Attach(_, replica) => {
                let is_free = self.nodes[replica].granted.without(node) == Nodes::default();
                let is_enabled = !local.waits_for.has(replica)
                    && local.write.is_none()
                    && local.undelivered_set.is_none()
                    && self.nodes[replica].fenced <= local.epoch
                    && is_free;
                let source =
                    local.waits_for.iter().find(|replica| self.nodes[*replica].fenced == local.epoch);
                match source {
                    Some(source) if is_enabled => {
                        self.nodes[replica].value = self.nodes[source].value;
                        self.nodes[replica].fenced = local.epoch;
                        self.grant_lease(replica, node);
                        local.waits_for = local.waits_for.with(replica);
                        local.leases = local.leases.with(replica).without(node);
                        local.joining = local.joining.with(replica);
                        true
                    }
                    _ => false,
                }
            }
            Step::Add(_, replica) => {
                let is_requested = local.joining.has(replica)
                    || local.late.has(replica)
                    || without == Without::WaitBeforeAdd;
                let is_enabled = is_primary && is_requested && !self.members.has(replica);
                if is_enabled {
                    self.members = self.members.with(replica);
                    local.late = local.late.without(replica);
                }
                is_enabled
            }
            _ => false,
        }
    }
}

struct Takeovers(Without);

impl Model for Takeovers {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        // Node 0 is the primary, and all nodes are in sync.
        let others = Nodes::ALL.without(0);
        let serving = PrimaryState {
            epoch: 1,
            waits_for: Nodes::ALL,
            leases: others,
            joining: Nodes::default(),
            late: Nodes::default(),
            undelivered_set: None,
            write: None,
        };
        let node = |number| Node {
            fenced: 1,
            granted: if others.has(number) { Nodes::one(0) } else { Nodes::default() },
            serving: (number == 0).then_some(serving),
            ..Node::default()
        };
        vec![State {
            epoch: 1,
            primary: 0,
            members: Nodes::ALL,
            nodes: [0, 1, 2].map(node),
            writes: 0,
            supersedes: [0; WRITES as usize + 1],
            readable: 1,
            pending: 0,
            has_stale_read: false,
        }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        let mut all = Vec::new();
        for node in 0..NODES {
            all.extend([
                Step::Promote(node),
                Step::Begin(node),
                Step::Open(node),
                Step::Write(node),
                Step::Acknowledge(node),
                Step::Read(node),
                Step::Learn(node),
                Step::Release(node),
            ]);
            for other in 0..NODES {
                all.extend([
                    Step::Fence(node, other),
                    Step::AcknowledgeFence(node, other),
                    Step::Accept(node, other),
                    Step::Lapse(node, other),
                    Step::Expire(node, other),
                    Step::Renew(node, other),
                    Step::Remove(node, other),
                    Step::Attach(node, other),
                    Step::Add(node, other),
                ]);
            }
        }
        steps.extend(all.into_iter().filter(|step| state.clone().apply(*step, self.0)));
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        let is_enabled = state.apply(step, self.0);
        if is_enabled && state != *before { Some(state) } else { None }
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(LINEARIZABLE, |_, state: &State| !state.has_stale_read),
            Property::sometimes(FAILOVER_REACHABLE, |_, state: &State| {
                state.readable == 2 && state.nodes[1].serving.is_some_and(|serving| serving.epoch == 2)
            }),
        ]
    }
}

/// Explores all interleavings and returns whether any produces a stale read.
fn finds_stale_read(without: Without) -> bool {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let checker = Takeovers(without).checker().threads(threads).spawn_bfs().join();
    checker.assert_any_discovery(FAILOVER_REACHABLE);
    checker.discovery(LINEARIZABLE).is_some()
}

#[test]
#[ignore = "make test-long: checks a model, which does not change with the code"]
fn reads_are_linearizable_in_all_interleavings() {
    assert!(!finds_stale_read(Without::Nothing));
}

#[test]
fn each_rule_is_needed() {
    for without in [
        Without::Fence,
        Without::Lease,
        Without::LeaseWait,
        Without::CommittedRemoval,
        Without::WaitBeforeAdd,
        Without::MembershipEpoch,
        Without::CommittedSwitchover,
        Without::RemoteLeases,
    ] {
        assert!(finds_stale_read(without), "omitting {without:?} causes no stale read");
    }
}
