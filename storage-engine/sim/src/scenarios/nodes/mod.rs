//! Three-node scenario: random failovers, crashes, process stalls, partitions, connection resets and control plane
//! outages. Every read from any primary is checked against the model (PROTOCOL R1-R3, R6, R8-R10, R12-R17).
//!
//! There are no media faults. Some runs use volatile write caches.

mod cases;
mod control_plane;
mod fake_control_plane;
mod machine;
mod worker;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, World};
use ashlar_replication::ReplicaId;
use ashlar_store::ids::{Blocks, ExtentId};
use ashlar_store::lane::ReadData;
use futures_util::future::select;
use uuid::Uuid;

pub use self::cases::Case;
pub use self::control_plane::{
    ConfigChange, ControlPlane, ControlPlaneFactory, ControlPlaneSetup, NodeInstance, Requester, VolumeConfig,
};
use self::fake_control_plane::FakeControlPlane;
use self::machine::{DurableState, Process, ServedVolume};
use self::worker::addresses;
use crate::executor::{RunError, Simulation};
use crate::model::{Durability, Model};
use crate::network::Network;
use crate::process::ProcessSettings;
use crate::random::Random;
use crate::scenario::Scenario;
use crate::scenarios::replica_device::{
    BLOCKS, DeviceProfile, EXTENTS, OpenDevice, ReplicaDevice, SEGMENT, SHARDS,
};
use crate::value::Value;

/// Number of machines, each with one replica.
pub const MACHINES: usize = 3;
/// Time allowed for all replicas to be in sync after faults stop.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);
/// The clocks of two machines differ by up to 1%.
const DRIFT_PPM: u64 = 5_000;

/// The `nodes` scenario.
#[derive(Debug)]
pub struct Nodes;

impl Nodes {
    /// Runs the scenario with the control plane created by `factory`.
    ///
    /// # Errors
    /// Fails if a check fails or the run does not finish.
    pub fn run_with(
        &self,
        simulation: &Simulation,
        factory: ControlPlaneFactory<'_>,
    ) -> Result<(), RunError> {
        let mut random = simulation.random();
        let is_volatile = random.one_in(3);
        let cluster = Cluster::new(simulation, is_volatile, factory, &mut random);
        cluster.clone().run(async move {
            (0..MACHINES).for_each(|machine| cluster.start(machine, &mut random));
            cluster.promote_random(&mut random);
            for _ in 0..random.between(3, 25) {
                let limit = *random.pick(&[200, 2_000, 10_000]);
                run_steps(&cluster, limit, &mut random).await;
                cluster.inject_fault(&mut random);
            }
            cluster.heal(&mut random).await;
        })
    }
}

impl Scenario for Nodes {
    fn name(&self) -> &'static str {
        "nodes"
    }

    fn description(&self) -> &'static str {
        "three replicas on three machines, takeovers, partitions, crashes: R1-R3, R6, R8-R10, R12-R17"
    }

    fn run(&self, simulation: &Simulation) -> Result<(), RunError> {
        self.run_with(simulation, &FakeControlPlane::create)
    }
}

/// Waits for a random number of steps up to `limit`, or a random timeout if the cluster is idle.
async fn run_steps(cluster: &Cluster, limit: u64, random: &mut Random) {
    let steps = pin!(cluster.simulation.after_steps(random.between(1, limit)));
    let world = cluster.simulation.world();
    select(steps, pin!(world.sleep(Duration::from_millis(random.between(1, 3_000))))).await;
}

/// A shared handle to the simulated cluster.
#[derive(Clone)]
struct Cluster(Rc<Inner>);

struct Inner {
    simulation: Simulation,
    network: Network,
    control_plane: Rc<dyn ControlPlane>,
    model: RefCell<Model>,
    disks: Vec<ReplicaDevice>,
    durable_states: Vec<DurableState>,
    processes: RefCell<Vec<Option<Process>>>,
    /// Whether devices have volatile write caches.
    is_volatile: bool,
    /// In-sync replica instances whose device has lost power.
    lost_power: RefCell<BTreeSet<(ReplicaId, Uuid)>>,
    /// Maximum delay between a host's requests, in microseconds.
    think_time_us: Cell<u64>,
    /// Set to stop the workload.
    closing: Cell<bool>,
}

impl std::ops::Deref for Cluster {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        &self.0
    }
}

impl Cluster {
    fn new(
        simulation: &Simulation,
        is_volatile: bool,
        factory: ControlPlaneFactory<'_>,
        random: &mut Random,
    ) -> Self {
        let profile = DeviceProfile { volatile: is_volatile, per_million: 0 };
        let durability = if is_volatile { Durability::Flushed } else { Durability::Acknowledged };
        let disk = |number| ReplicaDevice::new(simulation, number, profile, false, random);
        let disks: Vec<ReplicaDevice> = (0..MACHINES as u32).map(disk).collect();
        let network = Network::new(simulation);
        let control_plane = factory(ControlPlaneSetup {
            simulation: simulation.clone(),
            network: network.clone(),
            replicas: disks.iter().map(|disk| disk.replica).collect(),
            is_volatile,
            random: random.fork(),
        });
        Self(Rc::new(Inner {
            simulation: simulation.clone(),
            network,
            control_plane,
            model: RefCell::new(Model::new(durability)),
            disks,
            durable_states: (0..MACHINES).map(|_| DurableState::default()).collect(),
            processes: RefCell::new((0..MACHINES).map(|_| None).collect()),
            is_volatile,
            lost_power: RefCell::default(),
            think_time_us: Cell::new(0),
            closing: Cell::new(false),
        }))
    }

    /// Runs a scenario to its end.
    fn run(&self, scenario: impl Future<Output = ()> + 'static) -> Result<(), RunError> {
        let outcome = self.simulation.run(scenario);
        // Break the reference cycle between the cluster and its processes.
        self.processes.take();
        outcome
    }

    fn fail(&self, message: impl Into<String>) {
        self.simulation.fail(message);
    }

    fn disk(&self, machine: usize) -> ReplicaDevice {
        self.disks[machine].clone()
    }

    fn durable_state(&self, machine: usize) -> DurableState {
        self.durable_states[machine].clone()
    }

    fn replicas(&self) -> Vec<ReplicaId> {
        self.disks.iter().map(|disk| disk.replica).collect()
    }

    fn machine_of(&self, replica: ReplicaId) -> usize {
        self.disks.iter().position(|disk| disk.replica == replica).expect("each replica is on a machine")
    }

    fn process(&self, machine: usize) -> Option<Process> {
        self.processes.borrow()[machine].clone()
    }

    fn start(&self, machine: usize, random: &mut Random) {
        if self.process(machine).is_some() {
            return;
        }
        let drift_ppm = random.below(2 * DRIFT_PPM + 1) as i32 - DRIFT_PPM as i32;
        let name = format!("machine {machine}");
        let world = self.simulation.start(ProcessSettings { drift_ppm, ..ProcessSettings::named(&name) });
        let process = Process::start(self, machine, world, random.fork());
        self.control_plane.started(NodeInstance { machine, instance: process.instance });
        self.processes.borrow_mut()[machine] = Some(process);
    }

    /// Kills a machine's process, with a power loss half of the time.
    fn kill(&self, machine: usize, random: &mut Random) {
        let Some(process) = self.processes.borrow_mut()[machine].take() else { return };
        let id = process.world.process();
        let loses_power = random.coin();
        if loses_power {
            self.simulation.power_loss(&[id], &[self.disks[machine].device.clone()]);
        } else {
            self.simulation.kill(id);
        }
        self.network.process_ended();
        self.control_plane.ended(machine, loses_power);
        let (writes, reads) = process.in_flight.take();
        let mut model = self.model.borrow_mut();
        writes.into_iter().for_each(|write| model.mark_in_doubt(write));
        reads.into_iter().for_each(|read| model.read_failed(read));
        if loses_power && self.is_volatile && self.record_power_loss(machine) {
            // Unflushed writes may be lost (PROTOCOL R19).
            model.power_loss();
        }
    }

    /// Records a power loss on `machine`. Returns whether every in-sync replica instance has now lost power.
    fn record_power_loss(&self, machine: usize) -> bool {
        let (members, replica) = (self.control_plane.config().members, self.disks[machine].replica);
        let mut lost_power = self.lost_power.borrow_mut();
        lost_power.extend(members.get(&replica).map(|instance| (replica, *instance)));
        members.into_iter().all(|member| lost_power.contains(&member))
    }

    /// Returns the serving process with the highest epoch, which hosts would use.
    fn newest_primary(&self) -> Option<(Process, Rc<ServedVolume>)> {
        let serves = |machine| {
            let process: Process = self.process(machine)?;
            let serving = process.serving.borrow().clone().filter(|serving| !serving.stopped.is_set())?;
            Some((process, serving))
        };
        (0..MACHINES).filter_map(serves).max_by_key(|(_, serving)| serving.epoch)
    }

    /// Promotes a random running in-sync machine, without notifying the current primary.
    fn promote_random(&self, random: &mut Random) {
        let members = self.control_plane.config().members;
        let is_eligible = |machine: &usize| {
            self.process(*machine).is_some() && members.contains_key(&self.disks[*machine].replica)
        };
        let candidates: Vec<usize> = (0..MACHINES).filter(is_eligible).collect();
        if candidates.is_empty() {
            return;
        }
        self.promote(*random.pick(&candidates));
    }

    fn promote(&self, machine: usize) {
        if let Some(process) = self.process(machine) {
            self.control_plane.promote(NodeInstance { machine, instance: process.instance });
        }
    }

    /// Returns whether the machine is running and has freed all extents of the volume.
    fn is_free(&self, machine: usize) -> bool {
        let opened = self.process(machine).and_then(|process| process.opened.borrow().clone());
        let has = |opened: &OpenDevice, index| {
            let id = ExtentId { segment: SEGMENT, index };
            opened.lanes.iter().any(|lane| lane.contains(id))
        };
        opened.is_some_and(|opened| !(0..EXTENTS).any(|extent| has(&opened, extent)))
    }

    fn ensure_primary(&self, random: &mut Random) {
        if self.primary().is_none() {
            self.promote_random(random);
        }
    }

    /// Returns the assigned primary process, if it is running.
    fn primary(&self) -> Option<Process> {
        let primary = self.control_plane.config().primary?;
        self.process(primary.machine).filter(|process| process.instance == primary.instance)
    }

    /// Returns the volume if the assigned primary is serving it under the current epoch.
    fn serving(&self) -> Option<Rc<ServedVolume>> {
        let serving = self.primary()?.serving.borrow().clone()?;
        (serving.epoch == self.control_plane.config().epoch).then_some(serving)
    }

    fn is_in_sync(&self, machine: usize) -> bool {
        self.control_plane.config().members.contains_key(&self.disks[machine].replica)
    }

    /// Returns the served volume if all replicas are in sync.
    fn converged(&self) -> Option<Rc<ServedVolume>> {
        let members = self.control_plane.config().members;
        let is_running = |(replica, instance): (&ReplicaId, &Uuid)| {
            self.process(self.machine_of(*replica)).is_some_and(|process| process.instance == *instance)
        };
        let all = members.len() == MACHINES && members.iter().all(is_running);
        self.serving().filter(|_| all)
    }

    /// Blocks a machine's outgoing traffic, incoming traffic, or both.
    fn isolate(&self, machine: usize, random: &mut Random) {
        let (can_send, can_receive) = *random.pick(&[(false, false), (false, true), (true, false)]);
        for other in (0..MACHINES).filter(|other| *other != machine) {
            if !can_send {
                self.network.partition(machine, other);
            }
            if !can_receive {
                self.network.partition(other, machine);
            }
        }
    }

    fn inject_fault(&self, random: &mut Random) {
        let machine = random.index(MACHINES);
        let other = (machine + random.between(1, MACHINES as u64 - 1) as usize) % MACHINES;
        match random.below(18) {
            0 | 1 => self.kill(machine, random),
            2 => (0..MACHINES).for_each(|machine| self.kill(machine, random)),
            3..=5 => (0..MACHINES).for_each(|machine| self.start(machine, random)),
            6 => self.network.partition(machine, other),
            7 => self.isolate(machine, random),
            13 => {
                // Fail over while the old primary is isolated.
                if let Some(primary) = self.control_plane.config().primary {
                    self.isolate(primary.machine, random);
                    if random.coin() {
                        self.control_plane.partition(primary.machine);
                    }
                    self.promote_random(random);
                }
            }
            8 | 9 => {
                self.network.heal();
                self.control_plane.heal();
            }
            10 => self.network.reset_random_connections(),
            11 => {
                let pause = Duration::from_millis(random.below(3_000));
                if let Some(process) = self.process(machine) {
                    self.simulation.suspend(process.world.process(), pause);
                }
            }
            12 => self.control_plane.set_outage(random.coin()),
            14 => self.inject_control_plane_fault(machine, random),
            15 => {
                if let Some((process, _)) = self.newest_primary() {
                    process.switchover_requested.set(true);
                    if random.coin() {
                        self.promote_random(random);
                    }
                }
            }
            _ => self.promote_random(random),
        }
    }

    fn inject_control_plane_fault(&self, machine: usize, random: &mut Random) {
        match random.one_in(3) {
            true => self.control_plane.partition(machine),
            false => self
                .control_plane
                .inject_fault(self.durable_states.iter().filter_map(DurableState::config).collect(), random),
        }
    }

    /// Clears all faults, then checks that all replicas resync and are identical.
    async fn heal(&self, random: &mut Random) {
        self.simulation.note("all faults cleared");
        self.network.heal();
        self.control_plane.heal();
        (0..MACHINES).for_each(|machine| self.start(machine, random));
        let started = self.simulation.now_ns();
        let world = self.simulation.world();
        loop {
            self.ensure_primary(random);
            if let Some(serving) = self.converged() {
                self.stop_hosts(&serving).await;
                // A machine that is still suspended may have been removed in the meantime.
                if self.converged().is_some_and(|now| Rc::ptr_eq(&now, &serving)) {
                    return self.compare(&serving).await;
                }
            }
            if self.simulation.now_ns() - started > CONVERGENCE_TIMEOUT.as_nanos() as u64 {
                return self.fail(format!(
                    "cluster did not converge within {CONVERGENCE_TIMEOUT:?}: {:?}",
                    self.control_plane.config()
                ));
            }
            world.sleep(Duration::from_millis(50)).await;
        }
    }

    /// Stops the workload and waits for its requests to complete.
    async fn stop_hosts(&self, volume: &ServedVolume) {
        self.closing.set(true);
        while volume.hosts.get() > 0 {
            self.simulation.world().sleep(Duration::from_millis(1)).await;
        }
        for shard in 0..SHARDS {
            volume.shard(0, shard).expect("all shards are open").quiesce().await;
        }
    }

    /// Checks that every block is identical on all machines and matches the model.
    async fn compare(&self, volume: &ServedVolume) {
        for extent in 0..EXTENTS {
            let id = ExtentId { segment: SEGMENT, index: extent };
            let shard = volume.shard(0, extent % SHARDS).expect("all shards are open");
            if let Err(error) = shard.verify(extent).await {
                return self.fail(format!("failed to verify extent {extent}: {error}"));
            }
            for block in 0..BLOCKS {
                let range = Blocks::new(block, 1).expect("block range fits in an extent");
                let address = addresses(extent, range).next().expect("one block");
                let mut values = Vec::new();
                for machine in 0..MACHINES {
                    let opened = self.process(machine).and_then(|process| process.opened.borrow().clone());
                    let opened = opened.expect("in-sync device is open");
                    let lane = opened.peers[(extent % SHARDS) as usize].lane().clone();
                    values.push(match lane.read(id, range).await {
                        Ok(ReadData::Zeroes) => Some(Value::Zero),
                        Ok(ReadData::Buffer(bytes)) => Value::decode(address, &bytes[..BLOCK_BYTES]),
                        Err(error) => {
                            return self.fail(format!("failed to read from idle machine {machine}: {error}"));
                        }
                    });
                }
                let model = self.model.borrow();
                if let Err(violation) = model.check_replicas(address, &values) {
                    return self.fail(violation.to_string());
                }
                let possible = model.possible(address);
                if values[0].is_none_or(|value| !possible.contains(&value)) {
                    return self.fail(format!(
                        "block {address} holds {values:?}, expected one of {possible:?} (D1)"
                    ));
                }
            }
        }
        self.simulation.note("all replicas match");
    }
}

#[cfg(test)]
mod tests;
