//! A simulated three-member Raft group with a lossy network.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::ids::{DiskId, MemberId};
use ashlar_control::raft::{
    Completion, Envelope, Identity, Member, ProposeError, Role, Settings, Ticket, bootstrap,
};
use ashlar_control::state::{ControlMember, State};
use ashlar_control::{Command, Entry};
use ashlar_io::World as _;
use ashlar_io::sync::Notify;
use ashlar_sim::network::Network;
use ashlar_sim::{Random, SimWorld, Simulation};
use futures_util::future::{Either, select};
use uuid::Uuid;

use crate::disk::{Bug, Disk};
use crate::rng::Rng;

pub(crate) const MEMBERS: usize = 3;

/// Raft tick interval, the same as in production.
const TICK: Duration = Duration::from_millis(100);

/// Timeout for a proposal or read.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Where the Raft members run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Deployment {
    /// On the storage nodes, sharing their process, power and network failures.
    Colocated,
    /// On separate machines.
    Dedicated,
}

/// State of one member. The disk survives process restarts.
struct MemberSlot {
    identity: Identity,
    disk: Disk,
    member: RefCell<Option<Member<Disk>>>,
    responses: RefCell<BTreeMap<Ticket, Completion>>,
}

/// Shared handle to the simulated Raft group.
#[derive(Clone)]
pub(crate) struct RaftGroup(Rc<Inner>);

struct Inner {
    simulation: Simulation,
    world: SimWorld,
    network: Network,
    deployment: Deployment,
    random: RefCell<Random>,
    chance: RefCell<Rng>,
    slots: Vec<MemberSlot>,
    /// Partitioned links, as (from, to).
    cut: RefCell<BTreeSet<(usize, usize)>>,
    responded: Notify,
    /// Highest applied index at which invariants were checked.
    checked_index: Cell<u64>,
}

fn slot_of(member: MemberId) -> usize {
    usize::try_from(member.0).map_or(0, |number| number.saturating_sub(1))
}

impl RaftGroup {
    pub(crate) fn bootstrap(
        simulation: &Simulation,
        network: &Network,
        deployment: Deployment,
        mut random: Random,
    ) -> Self {
        let disk_id = |number: usize| DiskId(Uuid::from_u128(number as u128 + 100));
        let member_id = |number: usize| MemberId(number as u64 + 1);
        let address =
            |number: usize| ControlMember { disk: disk_id(number), address: format!("m{number}:1") };
        let founders = (0..MEMBERS).map(|number| (member_id(number), address(number))).collect();
        let slots = (0..MEMBERS).map(|number| {
            let (cluster, id, disk) = (Uuid::from_u128(1), member_id(number), disk_id(number));
            let identity = Identity { cluster, incarnation: 1, id, disk };
            let mut disk = Disk::new(Bug::None);
            bootstrap(&mut disk, identity, &founders).expect("the disk is blank");
            disk.sync_all();
            MemberSlot { identity, disk, member: RefCell::default(), responses: RefCell::default() }
        });
        let raft_group = Self(Rc::new(Inner {
            simulation: simulation.clone(),
            world: simulation.world(),
            network: network.clone(),
            deployment,
            chance: RefCell::new(Rng::new(random.bits())),
            random: RefCell::new(random),
            slots: slots.collect(),
            cut: RefCell::default(),
            responded: Notify::new(),
            checked_index: Cell::default(),
        }));
        let this = raft_group.clone();
        raft_group.0.world.spawn(async move {
            loop {
                this.0.world.sleep(TICK).await;
                for slot in 0..MEMBERS {
                    this.0.slots[slot].member.borrow_mut().iter_mut().for_each(Member::tick);
                    this.drive(slot);
                }
            }
        });
        raft_group
    }

    pub(crate) fn start(&self, slot: usize) {
        let entry = &self.0.slots[slot];
        if entry.member.borrow().is_some() {
            return;
        }
        let settings = Settings { seed: 7, log_bytes_max: 20_000, chunk_bytes: 8_000, ..Settings::default() };
        match Member::start(entry.identity, entry.disk.clone(), settings) {
            Ok(member) => *entry.member.borrow_mut() = Some(member),
            Err(error) => self.0.simulation.fail(format!("member {slot} failed to start: {error}")),
        }
    }

    /// Crashes a member. With `loses_power`, unsynced writes may be lost.
    pub(crate) fn crash(&self, slot: usize, loses_power: bool) {
        let entry = &self.0.slots[slot];
        if entry.member.borrow_mut().take().is_none() {
            return;
        }
        self.0.simulation.note(format!("control plane member {slot} crashes"));
        entry.responses.borrow_mut().clear();
        match loses_power {
            true => entry.disk.crash(&mut self.0.chance.borrow_mut()),
            false => entry.disk.sync_all(),
        }
    }

    /// Injects a random fault: cuts a link, heals all links, or crashes a member temporarily.
    pub(crate) fn inject_fault(&self, random: &mut Random) {
        let (one, other) = (random.index(MEMBERS), random.index(MEMBERS));
        match random.below(4) {
            0 => {
                self.0.cut.borrow_mut().insert((one, other));
            }
            1 => self.0.cut.borrow_mut().clear(),
            _ if self.0.deployment == Deployment::Colocated => {}
            _ => {
                self.crash(one, random.coin());
                let (this, delay) = (self.clone(), Duration::from_millis(random.below(5_000)));
                self.0.world.spawn(async move {
                    this.0.world.sleep(delay).await;
                    this.start(one);
                });
            }
        }
    }

    /// Heals all partitions and restarts dedicated members.
    pub(crate) fn heal(&self) {
        self.0.cut.borrow_mut().clear();
        if self.0.deployment == Deployment::Dedicated {
            (0..MEMBERS).for_each(|slot| self.start(slot));
        }
    }

    fn can_deliver(&self, from: usize, to: usize) -> bool {
        let link_up = self.0.deployment == Deployment::Dedicated || self.0.network.is_open(from, to);
        link_up && !self.0.cut.borrow().contains(&(from, to))
    }

    /// Drives a member and dispatches its responses and messages.
    fn drive(&self, slot: usize) {
        let entry = &self.0.slots[slot];
        let output = match entry.member.borrow_mut().as_mut().map(Member::process) {
            None => return,
            Some(Ok(output)) => output,
            Some(Err(error)) => return self.0.simulation.fail(format!("member {slot} failed: {error}")),
        };
        self.check_invariants(slot);
        entry.responses.borrow_mut().extend(output.completions);
        self.0.responded.notify_all();
        for message in output.messages {
            self.send(slot, message.envelope);
        }
    }

    /// Checks the state machine's invariants whenever the applied index advances.
    fn check_invariants(&self, slot: usize) {
        let member = self.0.slots[slot].member.borrow();
        let Some(member) = member.as_ref() else { return };
        let index = member.applied().index;
        if index > self.0.checked_index.replace(index.max(self.0.checked_index.get()))
            && let Err(broken) = member.state().check_invariants()
        {
            self.0.simulation.fail(format!("member {slot}: {broken}"));
        }
    }

    fn send(&self, from: usize, envelope: Envelope) {
        let to = slot_of(envelope.to);
        let mut random = self.0.random.borrow_mut();
        if !self.can_deliver(from, to) || random.one_in(100) {
            return;
        }
        let slowest = if random.one_in(50) { 300_000 } else { 1_000 };
        let delay = Duration::from_micros(random.below(slowest));
        let this = self.clone();
        self.0.world.spawn(async move {
            this.0.world.sleep(delay).await;
            let received =
                this.0.slots[to].member.borrow_mut().as_mut().map(|member| member.receive(envelope));
            // Rejected messages are ignored; production only logs them.
            if received.is_some() {
                this.drive(to);
            }
        });
    }

    /// Inspects a member's local state. Returns `None` if the member is down.
    pub(crate) fn state<T>(&self, slot: usize, inspect: impl FnOnce(&State) -> T) -> Option<T> {
        self.0.slots[slot].member.borrow().as_ref().map(|member| inspect(member.state()))
    }

    /// Returns the leader known to a member, if the two can reach each other.
    fn leader(&self, slot: usize) -> Option<usize> {
        let leader = self.0.slots[slot].member.borrow().as_ref()?.status().leader?;
        let leader = slot_of(leader);
        let is_reached = leader == slot || self.can_deliver(slot, leader) && self.can_deliver(leader, slot);
        is_reached.then_some(leader)
    }

    /// Returns any member that considers itself the leader.
    pub(crate) fn any_leader(&self) -> Option<usize> {
        let is_leader = |member: &Member<Disk>| member.status().role == Role::Leader;
        (0..MEMBERS).find(|slot| self.0.slots[*slot].member.borrow().as_ref().is_some_and(is_leader))
    }

    async fn wait_for_response(&self, slot: usize, ticket: Ticket) -> Option<Completion> {
        self.drive(slot);
        let waits = async {
            loop {
                if let Some(response) = self.0.slots[slot].responses.borrow_mut().remove(&ticket) {
                    return response;
                }
                self.0.responded.notified().await;
            }
        };
        match select(std::pin::pin!(waits), std::pin::pin!(self.0.world.sleep(REQUEST_TIMEOUT))).await {
            Either::Left((response, _)) => Some(response),
            Either::Right(_) => None,
        }
    }

    /// Proposes a command through the leader known to `slot`, then inspects the result and the leader's state. Returns
    /// `None` if the outcome is unknown.
    pub(crate) async fn propose<T>(
        &self,
        slot: usize,
        command: Command,
        inspect: impl FnOnce(Completion, &State) -> T,
    ) -> Option<T> {
        let leader = self.leader(slot)?;
        let entry = Entry { now_ms: self.0.simulation.now_ns() / 1_000_000, request: None, command };
        let proposed = self.0.slots[leader].member.borrow_mut().as_mut()?.propose(&entry);
        let ticket = match proposed {
            Ok(ticket) => ticket,
            Err(ProposeError::NotLeader { .. } | ProposeError::Busy) => return None,
            Err(error) => {
                self.0.simulation.fail(format!("proposal rejected: {error}"));
                return None;
            }
        };
        let response = self.wait_for_response(leader, ticket).await?;
        self.state(leader, |state| inspect(response, state))
    }

    /// Performs a linearizable read.
    pub(crate) async fn read<T>(&self, slot: usize, inspect: impl FnOnce(&State) -> T) -> Option<T> {
        let ticket = self.0.slots[slot].member.borrow_mut().as_mut()?.read();
        match self.wait_for_response(slot, ticket).await? {
            Completion::ReadReady => self.state(slot, inspect),
            _ => None,
        }
    }
}
