//! A Raft group under crashes, power failures during writes, slow and lost databases, partitions, and lost, late,
//! duplicated and corrupt messages, while a client proposes and reads (CONTROL C4, C7–C9, C84).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::cluster::{ClusterCommand, ControlMember, RemovalStep, next_removal_step};
use ashlar_control::credentials::{Credential, CredentialCommand, CredentialRole};
use ashlar_control::ids::{DiskId, Instance, MemberId, NodeId, StartToken};
use ashlar_control::leader::Reconcilers;
use ashlar_control::nodes::NodeCommand;
use ashlar_control::raft::{
    Body, Completion, Envelope, FatalError, Identity, Member, MemberChange, Role, Settings, TICK,
    VerifiedCopy, bootstrap, salvage,
};
use ashlar_control::{Command, Entry, Outcome};
use ashlar_io::{Bug, World};
use ashlar_sim::scenario::Scenario;
use ashlar_sim::{ProcessId, ProcessSettings, Random, RunError, Simulation};
use ashlar_volume::task::until;
use futures_util::future::join;
use uuid::Uuid;

use super::corruption::corrupt;
use super::driver::{RaftDriver, SimMember};
use super::invariants::{Invariants, name};
use crate::database::RaftDatabase;
use crate::rpc::{now_ms, timeout, wait_until};

/// Duration of the phase with faults.
const FAULT_TICKS: u32 = 200;

/// Time without faults in which the group must complete its membership changes, and then converge.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);

/// Durations of a sync in milliseconds: from none to longer than a member waits for its disk.
const SYNC_TIMES_MS: [u64; 8] = [0, 0, 0, 20, 20, 300, 2_000, 11_000];

pub(crate) struct RaftScenario;

impl Scenario for RaftScenario {
    fn name(&self) -> &'static str {
        "raft"
    }

    fn description(&self) -> &'static str {
        "a Raft group with crashes, slow and lost disks, partitions and membership changes: C4, C7-C9, C13, C84"
    }

    fn run(&self, simulation: &Simulation) -> Result<(), RunError> {
        let mut random = simulation.random();
        // Low rates keep the group healthy enough to reach more states.
        let corrupt_one_in = random.one_in(5).then(|| *random.pick(&[4, 40, 400]));
        let simulation = simulation.clone();
        let is_faulty = Cell::new(true);
        let group = Rc::new(Group {
            simulation,
            members: Default::default(),
            blocked: Default::default(),
            is_faulty,
            corrupt_one_in,
            invariants: Default::default(),
            commands: Default::default(),
        });
        group.simulation.run(group.play(&mut random))?.map_err(RunError::Failed)
    }
}

struct Machine {
    database: RaftDatabase,
    identity: Identity,
    /// Whether the database was lost, and has not been repaired yet.
    is_damaged: Cell<bool>,
    process: RefCell<Option<(ProcessId, Rc<RaftDriver>)>>,
}

struct Group {
    simulation: Simulation,
    members: RefCell<BTreeMap<MemberId, Rc<Machine>>>,
    /// The links that drop all messages, as (from, to).
    blocked: RefCell<BTreeSet<(MemberId, MemberId)>>,
    is_faulty: Cell<bool>,
    /// Corrupt messages may make members diverge, but must never panic raft-rs (CONTROL C7).
    corrupt_one_in: Option<u64>,
    invariants: RefCell<Invariants>,
    /// Number of distinct commands so far.
    commands: Cell<usize>,
}

fn control_member(number: u64) -> ControlMember {
    ControlMember::new(DiskId(Uuid::from_u128(number.into())), format!("m{number}:1"))
}

impl Group {
    async fn play(self: &Rc<Self>, random: &mut Random) -> Result<(), String> {
        let world = self.simulation.world();
        let size = *random.pick(&[1, 1, 3, 3, 5]);
        let founders = (1..=size).map(|number| (MemberId(number), control_member(number))).collect();
        for number in 1..=size {
            let machine = self.add_machine(MemberId(number), number);
            bootstrap(&mut machine.database.clone(), machine.identity, &founders).expect("bootstrap member");
        }
        let grows = size == 1 && self.corrupt_one_in.is_none();
        let loses_quorum = random.one_in(4);
        let faults = async {
            for _ in 0..FAULT_TICKS {
                world.sleep(TICK).await;
                self.inject_fault(random);
                // While the group grows from one member, a single one can be needed for the quorum.
                if size > 1 && random.one_in(25) {
                    self.lose_database(random);
                }
            }
            if self.corrupt_one_in.is_some() || loses_quorum {
                return;
            }
            self.is_faulty.set(false);
            self.blocked.take();
            // Cancel the power failures that are still scheduled.
            for machine in self.machines() {
                machine.database.fail_power_after(usize::MAX, true);
                machine.database.set_extra_sync_time(Duration::ZERO);
            }
            world.sleep(RECOVERY_TIMEOUT).await;
        };
        let progress = async {
            let changes = async {
                if grows {
                    self.replace_founder().await
                }
            };
            join(changes, wait_until(&world, || !self.is_faulty.get())).await;
            let acknowledged = || self.invariants.borrow().acknowledged.len();
            let before = acknowledged();
            wait_until(&world, || acknowledged() > before).await;
        };
        let has_recovered = until(self.run_client(), until(faults, progress)).await.flatten().is_some();
        if has_recovered {
            self.check_convergence().await
        } else if self.corrupt_one_in.is_some() {
            Ok(())
        } else if loses_quorum {
            self.check_salvage(random)
        } else {
            Err("no command or membership change completes without faults".to_owned())
        }
    }

    fn add_machine(&self, id: MemberId, number: u64) -> Rc<Machine> {
        let identity =
            Identity { cluster: Uuid::from_u128(1), incarnation: 1, id, disk: control_member(number).disk };
        let machine = Rc::new(Machine {
            database: RaftDatabase::default(),
            identity,
            is_damaged: Cell::new(false),
            process: RefCell::default(),
        });
        self.members.borrow_mut().insert(id, Rc::clone(&machine));
        machine
    }

    fn machines(&self) -> Vec<Rc<Machine>> {
        self.members.borrow().values().cloned().collect()
    }

    fn driver(&self, id: MemberId) -> Option<Rc<RaftDriver>> {
        let (_, driver) = self.members.borrow().get(&id)?.process.borrow().clone()?;
        Some(driver)
    }

    fn drivers(&self) -> Vec<Rc<RaftDriver>> {
        self.members.borrow().keys().filter_map(|id| self.driver(*id)).collect()
    }

    fn leader(&self) -> Option<Rc<RaftDriver>> {
        let status = |driver: &RaftDriver| driver.member().map(|member| member.status());
        let leaders = self
            .drivers()
            .into_iter()
            .filter(|driver| status(driver).is_some_and(|status| status.role == Role::Leader));
        leaders.max_by_key(|driver| status(driver).map(|status| status.term))
    }

    /// Fails the run on an error, unless messages are being corrupted.
    fn require(&self, result: Result<(), impl ToString>) {
        if let Err(violation) = result
            && self.corrupt_one_in.is_none()
        {
            self.simulation.fail(violation.to_string());
        }
    }

    fn start(self: &Rc<Self>, machine: Rc<Machine>) {
        let world = self.simulation.start(ProcessSettings::named(&format!("m{}", machine.identity.id)));
        let group = Rc::clone(self);
        let driver = Rc::<RaftDriver>::default();
        machine.process.replace(Some((world.process(), Rc::clone(&driver))));
        // The limits are small, so that snapshots are frequent and have several chunks.
        let bugs = self.simulation.bugs();
        let settings =
            Settings { seed: 7, log_bytes_max: 5_000, chunk_bytes: 8_000, bugs, ..Settings::default() };
        world.clone().spawn(async move {
            while machine.is_damaged.get() {
                world.sleep(TICK).await;
                group.repair(&machine).await;
            }
            let member = match Member::start(machine.identity, machine.database.clone(), settings) {
                Ok(member) => member,
                Err(FatalError::Storage(_)) => return driver.has_failed.set(true),
                Err(error) => return group.require(Err(error)),
            };
            let reconcilers = Reconcilers::new(None, world.random());
            if world.bug(Bug::LogIsNotSynced) {
                machine.database.stop_syncing_log();
            }
            let check = |member: &SimMember| group.require(group.invariants.borrow_mut().check(member));
            let send = |envelope| group.send(envelope);
            group.require(driver.run(&world, member, &machine.database, reconcilers, send, check).await);
        });
    }

    fn cut_power(&self, machine: &Machine, random: &mut Random) {
        if let Some((process, driver)) = machine.process.take() {
            self.simulation.cover("power losses");
            self.simulation.kill(process);
            driver.stop();
        }
        machine.database.lose_power(random);
    }

    /// Destroys the database of a member, unless that would leave the intact ones without a majority.
    fn lose_database(&self, random: &mut Random) {
        let machines = self.machines();
        let damaged = machines.iter().filter(|machine| machine.is_damaged.get()).count();
        if 2 * (damaged + 1) < machines.len() {
            let machine = random.pick(&machines);
            self.cut_power(machine, random);
            machine.database.wipe();
            machine.is_damaged.set(true);
        }
    }

    /// Makes one attempt to repair a member. It asks any members, including stale leaders and lagging followers.
    async fn repair(&self, machine: &Machine) -> Option<()> {
        let mut random = self.simulation.random();
        let Identity { id, disk, .. } = machine.identity;
        let proposer = self.driver(random.pick(&self.machines()).identity.id)?;
        let token = StartToken(Uuid::from_u128(self.simulation.world().random().into()));
        let command = Command::Cluster(ClusterCommand::SetAddress {
            member: id,
            disk,
            address: control_member(id.0).address,
            fallback_addresses: Vec::new(),
            previous: proposer.member()?.state().start_tokens.get(&id).copied(),
            token,
        });
        let entry = Entry { now_ms: now_ms(&self.simulation.world()), request: None, command };
        // The outcome is ignored, so that safety depends on the verification alone.
        proposer.submit(|member| member.propose(&entry).ok()).await;
        let source = self.driver(random.pick(&self.machines()).identity.id)?;
        let rows = source.member()?.copy_state().chunks().expect("serialize state").concat();
        let copy = VerifiedCopy::new(machine.identity, token, rows).ok()?;
        machine.database.wipe();
        copy.write(&mut machine.database.clone()).expect("write to a blank database");
        machine.is_damaged.set(false);
        self.simulation.cover("repaired members");
        Some(())
    }

    fn inject_fault(&self, random: &mut Random) {
        let machines = self.machines();
        let mut blocked = self.blocked.borrow_mut();
        let machine = random.pick(&machines);
        let ids = machines.iter().map(|other| other.identity.id);
        let id = machine.identity.id;
        match random.below(150) {
            0..3 => self.cut_power(machine, random),
            3..6 => machine.database.fail_power_after(random.index(6), random.coin()),
            6..9 => blocked.extend(ids.flat_map(|other| [(id, other), (other, id)])),
            9..14 => {
                blocked.insert((id, random.pick(&machines).identity.id));
            }
            14..20 => blocked.clear(),
            20..24 => {
                machine.database.set_extra_sync_time(Duration::from_millis(*random.pick(&SYNC_TIMES_MS)))
            }
            _ => {}
        }
    }

    fn send(&self, mut envelope: Envelope) {
        let mut random = self.simulation.random();
        let is_faulty = self.is_faulty.get();
        if matches!(envelope.body, Body::ChunkRequest { chunk: 0, .. }) {
            self.simulation.cover("Raft snapshots");
        }
        let Some(driver) = self.driver(envelope.to) else { return };
        let is_blocked = self.blocked.borrow().contains(&(envelope.from, envelope.to));
        if is_blocked || (is_faulty && random.one_in(20)) {
            return;
        }
        if self.corrupt_one_in.is_some_and(|times| random.one_in(times)) {
            corrupt(&mut envelope, &mut random);
        }
        let deliveries = if is_faulty && random.one_in(50) { 2 } else { 1 };
        for _ in 0..deliveries {
            let driver = Rc::clone(&driver);
            let envelope = envelope.clone();
            let delay_ms =
                if is_faulty && random.one_in(30) { random.below(2_000) } else { 10 * random.below(10) };
            self.simulation.after(Duration::from_millis(delay_ms), move || driver.receive(envelope));
        }
    }

    /// Restarts the machines that are down, and sends requests, most of them to the leader.
    async fn run_client(self: &Rc<Self>) {
        let world = self.simulation.world();
        let mut random = self.simulation.random();
        loop {
            for machine in self.machines() {
                match self.driver(machine.identity.id) {
                    Some(driver) if driver.has_failed.get() => self.cut_power(&machine, &mut random),
                    None if !self.is_faulty.get() || random.one_in(30) => self.start(machine),
                    _ => {}
                }
            }
            let any = self.driver(random.pick(&self.machines()).identity.id);
            let driver = match self.leader() {
                Some(leader) if !random.one_in(3) => Some(leader),
                _ => any,
            };
            if let Some(driver) = driver {
                let group = Rc::clone(self);
                let mut random = random.fork();
                world.spawn(async move { group.request(&driver, &mut random).await });
            }
            world.sleep(Duration::from_millis(random.below(120))).await;
        }
    }

    /// Reads, or proposes a new command or a retry.
    async fn request(&self, driver: &RaftDriver, random: &mut Random) {
        let now_ms = now_ms(&self.simulation.world());
        let propose = async |request, command| {
            driver.submit(|member| member.propose(&Entry { now_ms, request, command }).ok()).await
        };
        if random.one_in(3) {
            let floor = self.invariants.borrow().floor();
            if driver.submit(|member| Some(member.read())).await == Some(Completion::ReadReady)
                && let Some(member) = driver.member()
            {
                self.simulation.cover("linearizable reads");
                self.require(self.invariants.borrow_mut().check_read(&member, &floor));
            }
        } else if random.one_in(4) {
            // Without a request key, applying this command twice shows only in the revision.
            let node = NodeId(Uuid::nil());
            let name = "plain".to_owned();
            let instance = Instance(Uuid::nil());
            let member = MemberId(1);
            let addresses = Vec::new();
            let topology = BTreeMap::new();
            propose(
                None,
                Command::Node(NodeCommand::Register { member, node, name, instance, addresses, topology }),
            )
            .await;
        } else {
            let number =
                if random.one_in(3) { random.index(self.commands.get() + 1) } else { self.commands.get() };
            self.commands.update(|count| count.max(number + 1));
            // Applying a retry a second time would fail, because the credential exists.
            let certificate = String::new();
            let role = CredentialRole::Viewer;
            let credential = Credential {
                certificate,
                role,
                expires_at_ms: u64::MAX,
                ttl_s: 0,
                host: None,
                project: None,
                creator: None,
                has_chosen_ttl: None,
            };
            match propose(
                Some(number.to_string()),
                Command::Credential(CredentialCommand::Add { name: name(number), credential }),
            )
            .await
            {
                Some(Completion::Applied(Ok(Outcome::Done))) => {
                    self.simulation.cover("acknowledged commands");
                    self.invariants.borrow_mut().acknowledged.insert(number);
                }
                Some(Completion::Dropped | Completion::Unknown) | None => {}
                Some(other) => self.require(Err(format!("command {number} completed with {other:?}"))),
            }
        }
    }

    /// Grows the group from one member to four, and removes the first. The leader promotes the learners.
    async fn replace_founder(&self) {
        let world = self.simulation.world();
        loop {
            world.sleep(TICK).await;
            let Some(driver) = self.leader() else { continue };
            let Some((state, voters)) =
                driver.member().map(|leader| (leader.state().clone(), leader.voters()))
            else {
                continue;
            };
            let mut missing = Vec::new();
            for number in 2..=4 {
                let wanted = control_member(number);
                let Some((&id, _)) = state.members.iter().find(|(_, member)| member.disk == wanted.disk)
                else {
                    missing.push(wanted);
                    continue;
                };
                if !self.members.borrow().contains_key(&id) {
                    self.add_machine(id, number);
                }
            }
            let step = driver.member().map(|leader| next_removal_step(&leader, MemberId(1)));
            let change = match step {
                _ if !missing.is_empty() => MemberChange::Add(missing),
                _ if voters.len() < 3 => continue,
                Some(Ok(Some(RemovalStep::TransferLeadership(next)))) => {
                    driver.transfer_leadership(next);
                    continue;
                }
                Some(Ok(Some(RemovalStep::RemoveMember))) => MemberChange::Remove([MemberId(1)].into()),
                Some(Ok(Some(RemovalStep::RemoveNode(_)) | None)) => break,
                Some(Err(_)) | None => continue,
            };
            driver.submit(|leader| leader.change_members(&change).ok()).await;
        }
        self.simulation.cover("replaced members");
        let founder = self.members.borrow_mut().remove(&MemberId(1));
        if let Some(machine) = founder {
            self.cut_power(&machine, &mut self.simulation.random());
        }
    }

    async fn check_convergence(&self) -> Result<(), String> {
        let world = self.simulation.world();
        let drivers = self.drivers();
        let applied = |driver: &Rc<RaftDriver>| driver.member().map(|member| member.applied().index);
        let is_equal = || {
            drivers.iter().all(|driver| applied(driver).is_some() && applied(driver) == applied(&drivers[0]))
        };
        timeout(&world, RECOVERY_TIMEOUT, wait_until(&world, is_equal))
            .await
            .ok_or("the members do not converge")?;
        for member in drivers.iter().filter_map(|driver| driver.member()) {
            if let Some((id, _)) = member.followers().into_iter().find(|(_, follower)| follower.diverged) {
                return Err(format!("member {id} is reported as diverged without injected corruption"));
            }
            self.invariants.borrow().check_end(member.state())?;
        }
        Ok(())
    }

    /// After the loss of the quorum, the most up-to-date member has every acknowledged command (CONTROL C13).
    fn check_salvage(&self, random: &mut Random) -> Result<(), String> {
        self.simulation.cover("salvaged states");
        let mut candidates = Vec::new();
        for machine in self.machines() {
            let applied =
                self.driver(machine.identity.id).and_then(|driver| Some(driver.member()?.state().revision));
            self.cut_power(&machine, random);
            let Ok(salvaged) = salvage(&mut machine.database.clone()) else { continue };
            // The revision must not regress, because nodes' volume records are compared with it.
            if Some(salvaged.state.revision) < applied {
                return Err(format!("a member had applied revision {applied:?}, but salvaged {salvaged:?}"));
            }
            candidates.push(salvaged);
        }
        let newest =
            candidates.into_iter().max_by_key(|candidate| (candidate.last.term, candidate.last.index));
        self.invariants.borrow().check_end(&newest.ok_or("no member can be salvaged")?.state)
    }
}
