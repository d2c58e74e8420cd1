//! What `ashlard` does from its start until it is killed: the engine, the agent and the Raft member.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_agent::{Agent, Environment, LatencyLimits, NodeInfo, VersionedState};
use ashlar_cipher::{Keyring, MasterKey};
use ashlar_control::Command;
use ashlar_control::cluster::{ClusterCommand, ControlMember, JoinRequest, plan_join};
use ashlar_control::ids::{NodeId, StartToken};
use ashlar_control::leader::Reconcilers;
use ashlar_control::raft::{FatalError, Identity, Member, MemberChange};
use ashlar_io::World;
use ashlar_sim::ProcessSettings;
use ashlar_volume::{Engine, EngineError, RecoverError};

use super::environment::SimEnvironment;
use super::{Cluster, Machine, Process, RETRY_DELAY};
use crate::associations::{Associations, portal_ip};
use crate::backups;
use crate::database::{MetadataDatabase, StateDisk};
use crate::fault_classes::FaultClass;
use crate::platform::{SimNode, SimPlatform};
use crate::routes::RouteTable;
use crate::rpc::{now_ms, wait_until};

const TOKEN_TTL_MS: u64 = 10_000;

/// The time that a moved member spends probing its previous address.
const ANNOUNCE_DELAY: Duration = Duration::from_secs(2);

/// Maximum drift of each clock, so that two clocks differ by at most 1% (PROTOCOL R12).
const DRIFT_PPM_MAX: u64 = 5_000;

/// Interval at which a node reads its keyring file.
const READ_INTERVAL: Duration = Duration::from_secs(1);

impl Cluster {
    /// Starts a machine's process unless it is running. The number of cores can change with every start.
    pub(crate) fn start(self: &Rc<Self>, machine: &Rc<Machine>) {
        if machine.process().is_some() || machine.is_retired.get() {
            return;
        }
        let mut random = self.simulation.random();
        let drift_ppm = random.below(2 * DRIFT_PPM_MAX + 1) as i32 - DRIFT_PPM_MAX as i32;
        let world =
            self.simulation.start(ProcessSettings { drift_ppm, ..ProcessSettings::named(&machine.name) });
        let network = self.network.clone();
        let drives = Rc::clone(&machine.drives);
        let journal_positions = Rc::clone(&machine.journal_positions);
        let routes = Rc::<RouteTable>::default();
        let node = SimNode {
            routes: Rc::clone(&routes),
            world: world.clone(),
            machine: machine.index,
            network,
            drives,
            journal_positions,
            shifts_connections: self.settings.shifts_connections,
        };
        // Drawn even if the number is fixed.
        let random_cores = random.between(1, 4) as u16;
        let process = Rc::new(Process {
            world: world.clone(),
            platform: SimPlatform::start(node, self.settings.cores.get().unwrap_or(random_cores)),
            environment: SimEnvironment {
                cluster: Rc::downgrade(self),
                world: world.clone(),
                entropy: self.keys.entropy.clone(),
                machine: machine.index,
                raft: Rc::default(),
                routes,
                exports: Rc::default(),
                fences: Rc::default(),
                associations: Rc::new(RefCell::new(Associations::new(machine.index))),
            },
            agent: OnceCell::new(),
            requests: Cell::new(0),
        });
        machine.process.replace(Some(Rc::clone(&process)));
        world.spawn(Rc::clone(self).run_node(Rc::clone(machine), process));
    }

    async fn run_node(self: Rc<Self>, machine: Rc<Machine>, process: Rc<Process>) {
        let world = &process.world;
        // The service manager restarts the daemon until it can open its databases.
        wait_until(world, || machine.state_disk.get() < StateDisk::Full).await;
        let store = MetadataDatabase {
            world: world.clone(),
            rows: Rc::clone(&machine.metadata),
            disk: Rc::clone(&machine.state_disk),
        };
        let mut settings = self.settings.engine(machine.pools.borrow().clone());
        if machine.accepts_outdated_backup.get() {
            settings.restore.missing_devices = ashlar_volume::MissingDevices::Accept;
        }
        let on_rollback = || panic!("metadata was rolled back");
        let engine = Engine::start(
            process.platform.clone(),
            store,
            settings,
            on_rollback,
            ashlar_agent::amend_outdated_record,
        );
        let agent = match engine.await {
            Err(EngineError::Recover(RecoverError::Outdated(_))) => {
                machine.has_refused_restore.set(true);
                return;
            }
            engine => Agent::start(engine.expect("start engine"), process.environment.clone()),
        };
        let mut topology = BTreeMap::new();
        if self.settings.faults.has(FaultClass::Zones) {
            let zone = machine.index.saturating_sub(1) % 3;
            topology.insert("zone".to_owned(), zone.to_string());
        }
        agent.start_registration(NodeInfo {
            name: machine.name.clone(),
            addresses: vec![format!("{}:4420", portal_ip(machine.index))],
            topology,
            // Gray faults exceed both limits.
            latency_limits: LatencyLimits {
                slow: Duration::from_millis(10),
                single_copy: Duration::from_millis(60),
            },
        });
        machine
            .instances
            .borrow_mut()
            .insert(agent.local().instance, Rc::clone(&process.platform.opened_caches));
        let node = process.agent.get_or_init(|| agent).local().node;
        self.supply_keys(&process);
        backups::run_jobs(&self, &process, node);
        world.spawn(Rc::clone(&self).discover_peers(Rc::clone(&process)));
        if self.network.subnets().len() > 1 {
            world.spawn(Rc::clone(&self).select_routes(Rc::clone(&process)));
        }
        world.spawn(Rc::clone(&self).announce_address(Rc::clone(&machine), process.environment.clone()));
        self.run_member(&machine, &process, node).await;
    }

    /// Joins the Raft group and runs the member. Starts it again after a storage failure or a change of identity.
    async fn run_member(self: &Rc<Self>, machine: &Machine, process: &Process, node: NodeId) {
        let world = &process.world;
        loop {
            let Some(identity) = machine.identity.get() else {
                world.sleep(RETRY_DELAY).await;
                self.join(machine, node).await;
                continue;
            };
            if machine.state_disk.get() == StateDisk::Exhausted {
                world.sleep(RETRY_DELAY).await;
                continue;
            }
            if machine.discarded_disk.get() == Some(identity.disk) {
                world.sleep(RETRY_DELAY).await;
                self.repair_member(machine, identity).await;
                continue;
            }
            let database = machine.raft.borrow().clone();
            database.mount(&machine.state_disk);
            let mut settings = self.settings.raft.clone();
            let halting_bug = self.settings.halting_bug.get();
            if let Some(bug) = halting_bug {
                settings.bugs = settings.bugs.with(bug);
            }
            let member = Member::start(identity, database.clone(), settings);
            let member = member.expect("start member");
            let reconcilers = Reconcilers::new(self.settings.rebuild_after, world.random())
                .with_settle_time(self.settings.settle_time);
            let send = |envelope| self.send(machine.index, envelope);
            let ended = process
                .environment
                .raft
                .run(world, member, &database, reconcilers, send, |member| self.observe(member))
                .await;
            match ended {
                Ok(()) => {}
                Err(FatalError::Invariant { .. }) if halting_bug.is_some() => process.environment.raft.halt(),
                Err(error) => self.simulation.fail(format!("the member on {} halted: {error}", machine.name)),
            }
            // A member that was removed, or has met a violated invariant, stays stopped.
            wait_until(world, || {
                process.environment.raft.has_failed.take() || machine.identity.get() != Some(identity)
            })
            .await;
        }
    }

    /// Makes one attempt to add a machine to the Raft group, with a new join token.
    async fn join(self: &Rc<Self>, machine: &Machine, node: NodeId) -> Option<()> {
        let new = machine.as_member(&self.network);
        let hash = self.world.random().to_string();
        let disk = new.disk;
        let cluster = Rc::clone(self);
        let index = machine.index;
        let name = machine.name.clone();
        let address = new.address.clone();
        let request = JoinRequest { token_hash: hash.clone(), disk, node: Some(node), name, address };
        let handler = async move |leader: Rc<Process>| {
            let environment = &leader.environment;
            let now_ms = now_ms(&leader.world);
            let identity = environment.identity()?;
            let add_token = Command::Cluster(ClusterCommand::AddToken {
                hash,
                expires_at_ms: now_ms + TOKEN_TTL_MS,
                creator: None,
            });
            environment.propose(add_token).await.ok()?.ok()?;
            let current = environment.read().await.ok()?;
            let command = plan_join(&current.state, request, now_ms).ok()?;
            environment.propose(command).await.ok()?.ok()?;
            // A request from before a restore would add an orphaned member, which only an operator removes.
            if cluster.machine(index).disk.get() != disk {
                return None;
            }
            environment.raft.submit(|member| member.change_members(&MemberChange::Add(vec![new])).ok()).await;
            let state = environment.raft.versioned_state()?.state;
            let (&id, _) = state.members.iter().find(|(_, member)| member.disk == disk)?;
            Some(Identity { id, disk, ..identity })
        };
        let leader = self.leader()?.environment.machine;
        let identity = self.call(machine.index, leader, handler).await?;
        // A restore may have replaced the control directory meanwhile.
        if machine.disk.get() != disk {
            return None;
        }
        machine.identity.set(Some(identity));
        Some(())
    }

    /// Keeps a member's registered address up to date.
    async fn announce_address(self: Rc<Self>, machine: Rc<Machine>, environment: SimEnvironment) {
        let mut seen = None;
        loop {
            let VersionedState { revision, state } = environment.wait_for_change(seen.take()).await;
            let ControlMember { disk, address, fallback_addresses } = machine.as_member(&self.network);
            let is_outdated = |known: &ControlMember| {
                known.address != address || known.fallback_addresses != fallback_addresses
            };
            match state.members.iter().find(|(_, known)| known.disk == disk && is_outdated(known)) {
                Some((&member, _)) => {
                    environment.world.sleep(ANNOUNCE_DELAY).await;
                    let token = StartToken(disk.0);
                    _ = environment
                        .propose(Command::Cluster(ClusterCommand::SetAddress {
                            member,
                            disk,
                            address,
                            fallback_addresses,
                            previous: None,
                            token,
                        }))
                        .await;
                }
                None => seen = Some(revision),
            }
        }
    }

    /// Lets a process read its keyring file from now on, if the run has keys. A broken one is unreadable, or has
    /// another key.
    pub(crate) fn supply_keys(&self, process: &Process) {
        let Some(agent) = process.agent.get().cloned() else { return };
        if !self.keys.are_used() {
            return;
        }
        let keys = Rc::clone(&self.keys);
        let world = process.world.clone();
        let machine = process.environment.machine;
        let wrong = MasterKey::generate(&keys.entropy).expect("generate key");
        let broken = if world.random().is_multiple_of(2) {
            Ok(Keyring::from_iter([wrong]))
        } else {
            Err("injected fault".to_owned())
        };
        let read = move || {
            agent.set_keyring(if keys.is_missing_on(machine) { broken.clone() } else { Ok(keys.keyring()) })
        };
        read();
        process.world.spawn(async move {
            loop {
                world.sleep(READ_INTERVAL).await;
                read();
            }
        });
    }
}
