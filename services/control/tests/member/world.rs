//! The simulated cluster: members, network, a client and fault injection.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use ashlar_control::Entry;
use ashlar_control::apply::Outcome;
use ashlar_control::command::Command;
use ashlar_control::ids::{DiskId, Instance, MemberId, NodeId};
use ashlar_control::raft::{
    Body, Completion, Envelope, FatalError, Identity, Member, Output, Role, SalvagedState, Settings, Ticket,
    bootstrap, salvage,
};
use ashlar_control::state::{ControlMember, Credential, CredentialRole};
use uuid::Uuid;

use crate::member::corruption::corrupt;
use crate::member::disk::{Bug, Disk};
use crate::member::invariants::{Invariants, ReadFloor, name};
use crate::member::rng::Rng;

/// Simulation steps per Raft tick. Messages can arrive on any step.
const TICK: u64 = 10;

/// Deadline for electing a leader once faults stop. Allows for a few election rounds.
const ELECTION_TICKS_MAX: u64 = 100;

/// A simulated machine whose disk survives crashes.
pub(crate) struct Machine {
    disk: Disk,
    identity: Identity,
    pub(crate) member: Option<Member<Disk>>,
    /// The time at which a crashed machine restarts.
    down_until: u64,
}

/// A pending client request.
#[derive(Debug, Clone)]
pub(crate) enum PendingRequest {
    Command(usize),
    Read(ReadFloor),
    Other,
}

/// Coverage counters, used to check that the simulation exercised faults.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Coverage {
    pub(crate) crashes: u64,
    pub(crate) snapshots: u64,
    pub(crate) commands: u64,
    pub(crate) reads: u64,
}

pub(crate) struct World {
    rng: Rng,
    pub(crate) now: u64,
    bug: Bug,
    pub(crate) machines: BTreeMap<MemberId, Machine>,
    /// In-flight messages, ordered by arrival time.
    network: BTreeMap<(u64, u64), Envelope>,
    sent: u64,
    /// Blocked links, as `(from, to)`.
    partitions: BTreeSet<(MemberId, MemberId)>,
    pub(crate) pending: BTreeMap<(MemberId, Ticket), PendingRequest>,
    pub(crate) invariants: Invariants,
    commands: usize,
    pub(crate) coverage: Coverage,
    /// Whether message loss, partitions and crashes are injected.
    pub(crate) inject_faults: bool,
    /// Corrupts one in this many messages.
    pub(crate) corrupt_one_in: Option<usize>,
    /// Whether the client is paused.
    pub(crate) is_client_paused: bool,
}

pub(crate) fn disk_id(number: u64) -> DiskId {
    DiskId(Uuid::from_u128(u128::from(number) + 100))
}

pub(crate) fn control_member(number: u64) -> ControlMember {
    ControlMember { disk: disk_id(number), address: format!("m{number}:1") }
}

fn register(node: NodeId, name: String) -> Command {
    let (instance, addresses) = (Instance(Uuid::nil()), Vec::new());
    Command::RegisterNode { member: MemberId(1), node, name, instance, addresses, topology: BTreeMap::new() }
}

/// Shows the Raft status of each member.
impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut list = f.debug_map();
        for (id, machine) in &self.machines {
            let state = machine.member.as_ref().map(|member| {
                let members: Vec<u64> = member.state().members.keys().map(|id| id.0).collect();
                (member.status(), member.applied(), members, member.voters())
            });
            list.entry(&id.0, &state);
        }
        list.finish()
    }
}

impl World {
    /// Creates a cluster with the given number of members.
    pub(crate) fn new(seed: u64, members: u64, bug: Bug) -> Self {
        let mut world = Self {
            rng: Rng::new(seed),
            now: 0,
            bug,
            machines: BTreeMap::new(),
            network: BTreeMap::new(),
            sent: 0,
            partitions: BTreeSet::new(),
            pending: BTreeMap::new(),
            invariants: Invariants::default(),
            commands: 0,
            coverage: Coverage::default(),
            inject_faults: true,
            corrupt_one_in: None,
            is_client_paused: false,
        };
        let initial_members =
            (1..=members).map(|number| (MemberId(number), control_member(number))).collect();
        for number in 1..=members {
            world.add_machine(MemberId(number), disk_id(number));
            let machine = &mut world.machines.get_mut(&MemberId(number)).expect("machine exists");
            bootstrap(&mut machine.disk, machine.identity, &initial_members).expect("bootstrap cluster");
            machine.disk.sync_all();
        }
        world
    }

    pub(crate) fn add_machine(&mut self, id: MemberId, disk: DiskId) {
        let identity = Identity { cluster: Uuid::from_u128(1), incarnation: 1, id, disk };
        let machine = Machine { disk: Disk::new(self.bug), identity, member: None, down_until: self.now };
        self.machines.insert(id, machine);
    }

    fn start(&mut self, id: MemberId) -> Result<(), String> {
        let Some(machine) = self.machines.get_mut(&id) else { return Ok(()) };
        let settings = Settings {
            seed: 7,
            bugs: if let Bug::Member(bug) = self.bug { Some(bug) } else { None }.into_iter().collect(),
            // Small enough to force multi-chunk snapshots.
            log_bytes_max: 5_000,
            chunk_bytes: 8_000,
            ..Settings::default()
        };
        let member = Member::start(machine.identity, machine.disk.clone(), settings);
        match member {
            Ok(member) => machine.member = Some(member),
            // The power failed again during startup.
            Err(FatalError::Storage(_)) => self.crash(id),
            Err(error) => return Err(format!("member {id} failed to start: {error}")),
        }
        Ok(())
    }

    fn crash(&mut self, id: MemberId) {
        let Some(machine) = self.machines.get_mut(&id) else { return };
        machine.member = None;
        self.coverage.crashes += 1;
        machine.disk.crash(&mut self.rng);
        machine.down_until = self.now + self.rng.next() % (40 * TICK);
        self.pending.retain(|(member, _), _| *member != id);
    }

    /// Processes a member's pending work and checks the results.
    pub(crate) fn process(&mut self, id: MemberId) -> Result<(), String> {
        let Some(member) = self.machines.get_mut(&id).and_then(|machine| machine.member.as_mut()) else {
            return Ok(());
        };
        let Ok(Output { messages, completions, .. }) = member.process() else {
            self.crash(id);
            return Ok(());
        };
        self.invariants.check(id, member)?;
        for (ticket, result) in completions {
            let request = self.pending.remove(&(id, ticket));
            match (request, result) {
                (Some(PendingRequest::Command(number)), Completion::Applied(result)) => {
                    if result != Ok(Outcome::Done) {
                        return Err(format!("command {number} returned {result:?}"));
                    }
                    self.invariants.acknowledged.insert(number);
                    self.coverage.commands += 1;
                }
                (Some(PendingRequest::Read(floor)), Completion::ReadReady) => {
                    self.invariants.check_read(member, &floor)?;
                    self.coverage.reads += 1;
                }
                (Some(PendingRequest::Other), _) | (Some(_), Completion::Dropped | Completion::Unknown) => {}
                (request, result) => return Err(format!("{request:?} completed with {result:?}")),
            }
        }
        for message in messages {
            self.coverage.snapshots +=
                u64::from(matches!(message.envelope.body, Body::ChunkRequest { chunk: 0, .. }));
            self.send(message.envelope);
        }
        Ok(())
    }

    fn send(&mut self, envelope: Envelope) {
        let is_partitioned = self.partitions.contains(&(envelope.from, envelope.to));
        if is_partitioned || (self.inject_faults && self.rng.one_in(20)) {
            return;
        }
        let is_late = self.inject_faults && self.rng.one_in(30);
        let delay = 1 + self.rng.next() % if is_late { 20 * TICK } else { TICK };
        if self.inject_faults && self.rng.one_in(50) {
            // Duplicate the message.
            self.sent += 1;
            self.network.insert((self.now + 2 * delay, self.sent), envelope.clone());
        }
        self.sent += 1;
        self.network.insert((self.now + delay, self.sent), envelope);
    }

    /// Advances the simulation by one step.
    pub(crate) fn step(&mut self) -> Result<(), String> {
        self.now += 1;
        while let Some(entry) = self.network.first_entry()
            && entry.key().0 <= self.now
        {
            let mut envelope = entry.remove();
            if self.corrupt_one_in.is_some_and(|times| self.rng.one_in(times)) {
                corrupt(&mut envelope, &mut self.rng);
            }
            let to = envelope.to;
            if let Some(member) = self.machines.get_mut(&to).and_then(|machine| machine.member.as_mut()) {
                // Rejections are expected, because removed members keep sending.
                let _ = member.receive(envelope);
                if !self.rng.one_in(4) {
                    self.process(to)?;
                }
            }
        }
        let ids: Vec<MemberId> = self.machines.keys().copied().collect();
        for &id in &ids {
            let machine = &mut self.machines.get_mut(&id).expect("machine exists");
            match &mut machine.member {
                Some(member) if (self.now + id.0 * 3).is_multiple_of(TICK) => {
                    member.tick();
                    self.process(id)?;
                }
                None if machine.down_until <= self.now => self.start(id)?,
                _ => {}
            }
        }
        let id = self.rng.pick(&ids);
        if !self.is_client_paused && self.rng.one_in(6) {
            // Send most requests to the leader.
            let recipient = self.leader().filter(|_| !self.rng.one_in(3)).unwrap_or(id);
            self.submit_request(recipient);
            self.process(recipient)?;
        }
        if self.inject_faults {
            self.inject_fault(id, &ids);
        }
        Ok(())
    }

    fn inject_fault(&mut self, id: MemberId, ids: &[MemberId]) {
        match self.rng.below(1500) {
            0..3 => self.crash(id),
            3..6 => {
                let (writes, last_write_lands) = (self.rng.below(6), self.rng.one_in(2));
                self.machines[&id].disk.fail_power_after(writes, last_write_lands);
            }
            6..9 => self.partitions.extend(ids.iter().flat_map(|other| [(id, *other), (*other, id)])),
            9..14 => drop(self.partitions.insert((id, self.rng.pick(ids)))),
            14..20 => self.partitions.clear(),
            _ => {}
        }
    }

    /// Submits a random client request: a new command, a retry or a read.
    fn submit_request(&mut self, id: MemberId) {
        let Some(member) = self.machines.get_mut(&id).and_then(|machine| machine.member.as_mut()) else {
            return;
        };
        if self.rng.one_in(3) {
            let ticket = member.read();
            self.pending.insert((id, ticket), PendingRequest::Read(self.invariants.floor()));
            return;
        }
        if self.rng.one_in(4) {
            // Without a request key, applying this command twice shows only in the revision.
            let command = register(NodeId(Uuid::nil()), "plain".to_owned());
            if let Ok(ticket) = member.propose(&Entry { now_ms: self.now, request: None, command }) {
                self.pending.insert((id, ticket), PendingRequest::Other);
            }
            return;
        }
        let number = match self.rng.one_in(3) {
            true => self.rng.below(self.commands + 1),
            false => self.commands,
        };
        let request = number.to_string();
        // Applying a retry a second time would fail, because the credential exists.
        let credential =
            Credential { certificate: String::new(), role: CredentialRole::Viewer, expires_at_ms: u64::MAX };
        let command = Command::AddCredential { name: name(number), credential };
        if let Ok(ticket) = member.propose(&Entry { now_ms: self.now, request: Some(request), command }) {
            self.commands = self.commands.max(number + 1);
            self.pending.insert((id, ticket), PendingRequest::Command(number));
        }
    }

    /// Stops injecting faults and heals all partitions.
    pub(crate) fn heal(&mut self) {
        self.inject_faults = false;
        self.partitions.clear();
        for machine in self.machines.values_mut() {
            machine.down_until = self.now;
            machine.disk.fail_power_after(usize::MAX, true);
        }
    }

    /// Crashes all machines and salvages the state of the most up-to-date member.
    pub(crate) fn crash_and_salvage(&mut self) -> Option<SalvagedState> {
        let ids: Vec<MemberId> = self.machines.keys().copied().collect();
        let salvaged = ids.into_iter().filter_map(|id| {
            let applied = self.machines[&id].member.as_ref().map(|member| member.state().revision);
            self.crash(id);
            let salvaged = salvage(&mut self.machines.get_mut(&id)?.disk).ok()?;
            // The revision must not regress, because nodes' volume records are compared with it.
            assert!(
                Some(salvaged.state.revision) >= applied,
                "member {id} had applied revision {applied:?}, but salvaged {salvaged:?}"
            );
            Some(salvaged)
        });
        salvaged.max_by_key(|candidate| (candidate.last.term, candidate.last.index))
    }

    pub(crate) fn leader(&self) -> Option<MemberId> {
        let is_leader = |member: &Member<Disk>| member.status().role == Role::Leader;
        self.machines
            .iter()
            .find(|(_, machine)| machine.member.as_ref().is_some_and(is_leader))
            .map(|(id, _)| *id)
    }

    /// Steps until the condition holds and returns the elapsed ticks.
    pub(crate) fn run_until(
        &mut self,
        description: &str,
        ticks: u64,
        mut condition: impl FnMut(&mut Self) -> bool,
    ) -> Result<u64, String> {
        let start = self.now;
        while !condition(self) {
            if self.now - start > ticks * TICK {
                return Err(format!("timed out after {ticks} ticks waiting for {description}: {self:?}"));
            }
            self.step()?;
        }
        Ok((self.now - start) / TICK)
    }

    /// Heals all faults and checks that a leader is elected, commands commit and the members converge.
    pub(crate) fn recover(&mut self) -> Result<(), String> {
        self.heal();
        self.run_until("leader", ELECTION_TICKS_MAX, |world| world.leader().is_some())?;
        let acknowledged = self.coverage.commands;
        self.run_until("a commit", 100, |world| world.coverage.commands > acknowledged)?;
        // The leader has applied all earlier entries, so its member list is current.
        self.stop_removed_members();
        self.is_client_paused = true;
        self.run_until("convergence", 200, Self::has_converged)?;
        self.is_client_paused = false;
        let leader = self.leader().and_then(|id| self.machines.get(&id)?.member.as_ref());
        // Corrupted messages can cause real checksum mismatches.
        if self.corrupt_one_in.is_none()
            && let Some((id, _)) =
                leader.into_iter().flat_map(Member::followers).find(|(_, follower)| follower.diverged)
        {
            return Err(format!("member {id} is reported as diverged without injected corruption"));
        }
        self.machines
            .values()
            .filter_map(|machine| machine.member.as_ref())
            .try_for_each(|member| self.invariants.check_end(member.state()))
    }

    fn has_converged(&mut self) -> bool {
        let members = || self.machines.values().filter_map(|machine| machine.member.as_ref());
        let indexes: BTreeSet<u64> = members().map(|member| member.applied().index).collect();
        indexes.len() == 1 && members().count() == self.machines.len()
    }
}
