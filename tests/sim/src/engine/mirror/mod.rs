//! Mirror scenario: random I/O on a volume with two local replicas, with media faults, device outages, crashes and
//! power loss. Every read is checked against the model, and idle replicas must be identical (PROTOCOL R1-R5, R7, R8,
//! R11, S1-S5, S8, S13-S16).
//!
//! Two replicas tolerate one failure, so a device is disrupted only while the other is healthy and in sync. In each
//! run, either one device has media faults, or neither does and either may go offline.

mod membership;
mod node;
mod verification;
mod worker;

use std::cell::{Cell, RefCell, RefMut};
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::World;
use ashlar_io::sync::Notify;
use ashlar_sim::disk::{Device, Faults};
use ashlar_sim::executor::{RunError, Simulation};
use ashlar_sim::model::{Durability, Model};
use ashlar_sim::process::ProcessSettings;
use ashlar_sim::random::Random;
use ashlar_sim::scenario::Scenario;
use ashlar_store::ids::{Blocks, EXTENT_BLOCKS};

use crate::engine::mirror::membership::SimMembership;
use crate::engine::mirror::node::Node;
use crate::engine::replica_device::{BLOCKS, DeviceProfile, EXTENTS, Health, ReplicaDevice, SEGMENT, SHARDS};

/// Number of blocks at the start of each extent that also receive sub-block writes.
const SUB_BLOCK_WRITE_BLOCKS: u32 = 6;
/// Minimum write size in bytes. Each model register is half a block.
const HALF_BLOCK: usize = ashlar_io::BLOCK_BYTES / 2;
/// Request timeout, well above the 4 s replica timeout plus retries and membership changes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for both replicas to be in sync after faults stop.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the model addresses of the half blocks in a range.
fn halves(extent: u32, blocks: Blocks) -> impl Iterator<Item = u64> {
    let first = u64::from(extent) * u64::from(EXTENT_BLOCKS);
    2 * (first + u64::from(blocks.first()))..2 * (first + u64::from(blocks.end()))
}

/// The `mirror` scenario.
#[derive(Debug)]
pub(crate) struct Mirror;

impl Scenario for Mirror {
    fn name(&self) -> &'static str {
        "mirror"
    }

    fn description(&self) -> &'static str {
        "two local replicas with media faults, outages, crashes and power loss: R1-R5, R7, R8, R11, S13"
    }

    fn run(&self, simulation: &Simulation) -> Result<(), RunError> {
        let mut random = simulation.random();
        let mirror = MirrorState::new(simulation, &mut random);
        simulation.clone().run(async move {
            for round in 0..random.between(3, 9) {
                mirror.run_process(round, &mut random).await;
            }
            mirror.heal(&mut random).await;
        })
    }
}

/// Scenario state that persists across process restarts.
#[derive(Clone)]
struct MirrorState {
    simulation: Simulation,
    profile: DeviceProfile,
    slots: Rc<RefCell<[ReplicaDevice; 2]>>,
    /// Number of devices created so far.
    device_count: Rc<Cell<u32>>,
    membership: SimMembership,
    epoch: Rc<Cell<u32>>,
    model: Rc<RefCell<Model>>,
    /// Set once an absent replica may no longer be able to prove that it is current (PROTOCOL R27).
    has_lost_evidence: Rc<Cell<bool>>,
}

impl MirrorState {
    fn new(simulation: &Simulation, random: &mut Random) -> Self {
        let profile =
            DeviceProfile { volatile: random.one_in(4), per_million: *random.pick(&[300, 2_000, 8_000]) };
        let faulty = random.coin().then(|| random.index(2));
        let disk = |number: u32, random: &mut Random| {
            ReplicaDevice::new(simulation, number, profile, faulty == Some(number as usize), random)
        };
        let slots = [disk(0, random), disk(1, random)];
        let members = slots.iter().map(|disk| disk.replica).collect();
        let durability = if profile.volatile { Durability::Flushed } else { Durability::Acknowledged };
        let model =
            Model::new(durability).with_registers_per_block((ashlar_io::BLOCK_BYTES / HALF_BLOCK) as u64);
        simulation.note(format!("{profile:?}"));
        Self {
            simulation: simulation.clone(),
            profile,
            slots: Rc::new(RefCell::new(slots)),
            device_count: Rc::new(Cell::new(2)),
            membership: SimMembership::new(simulation, members, random.fork()),
            epoch: Rc::default(),
            has_lost_evidence: Rc::default(),
            model: Rc::new(RefCell::new(model)),
        }
    }

    /// Returns the device currently in `slot`.
    fn disk(&self, slot: usize) -> ReplicaDevice {
        self.slots.borrow()[slot].clone()
    }

    fn disk_mut(&self, slot: usize) -> RefMut<'_, ReplicaDevice> {
        RefMut::map(self.slots.borrow_mut(), |slots| &mut slots[slot])
    }

    fn next_epoch(&self) -> u32 {
        self.epoch.set(self.epoch.get() + 1);
        self.epoch.get()
    }

    /// Returns whether neither device has media faults.
    fn is_intact(&self) -> bool {
        self.slots.borrow().iter().all(|disk| !disk.faulty)
    }

    /// Returns those of `blocks` whose reads may fail: a crash has interrupted a write to them, and the evidence of the
    /// other replica is missing or may be damaged (PROTOCOL R26).
    fn losable(&self, extent: u32, blocks: Blocks) -> Vec<u32> {
        let is_possible = !self.is_intact() || !self.both_in_sync() || self.has_lost_evidence.get();
        let is_interrupted =
            |block: &Blocks| halves(extent, *block).any(|half| self.model.borrow().is_interrupted(half));
        blocks.singles().filter(|block| is_possible && is_interrupted(block)).map(Blocks::first).collect()
    }

    /// Returns whether the device in `slot` may be disrupted, which requires the other to be healthy and in sync.
    fn can_disrupt(&self, slot: usize) -> bool {
        let other = self.disk(1 - slot);
        let is_healthy = other.health == Health::Healthy && self.membership.contains(other.replica);
        is_healthy && (self.is_intact() || self.disk(slot).faulty)
    }

    /// Replaces a device that fails to open with a blank one.
    fn replace(&self, slot: usize, random: &mut Random) {
        let number = self.device_count.replace(self.device_count.get() + 1);
        self.simulation.note(format!("slot {slot} gets device {number}"));
        let disk = ReplicaDevice::new(&self.simulation, number, self.profile, true, random);
        *self.disk_mut(slot) = disk;
    }

    /// Runs one process: opens the volume, runs the workload with faults, then crashes.
    async fn run_process(&self, round: u64, random: &mut Random) {
        self.change_devices(random);
        let world = self.simulation.start(ProcessSettings::named(&format!("process {round}")));
        let node = Node::new(self, world.clone());
        let (task, mut fork) = (node.clone(), random.fork());
        world.spawn(async move {
            if let Some(volume) = task.start().await {
                task.serve(&volume, &mut fork);
            }
        });
        let limit = *random.pick(&[500, 4_000, 16_000]);
        self.run_steps(limit, random).await;
        self.disrupt_device(&node, limit, random).await;
        if random.one_in(4) && self.stop_workload(&node).await {
            self.reopen(&node, random);
            self.run_steps(limit, random).await;
            self.disrupt_device(&node, limit, random).await;
        }
        if random.one_in(5) {
            self.stop_and_verify(&node, random).await;
        }
        self.check_timeouts(&node);
        self.crash(&node, random);
    }

    /// Reopens the volume within the same process and restarts the workload, which must have stopped.
    fn reopen(&self, node: &Node, random: &mut Random) {
        let Some(volume) = node.take_volume() else { return };
        self.simulation.note("reopening volume");
        node.closing.set(false);
        let (task, mut fork) = (node.clone(), random.fork());
        node.world.spawn(async move {
            if let Some(volume) = task.reopen(volume).await {
                task.serve(&volume, &mut fork);
            }
        });
    }

    async fn run_steps(&self, limit: u64, random: &mut Random) {
        self.simulation.after_steps(random.between(1, limit)).await;
    }

    /// Randomly recovers, replaces or unplugs devices while no process is running.
    fn change_devices(&self, random: &mut Random) {
        for slot in 0..2 {
            if self.disk(slot).health != Health::Healthy && random.coin() {
                self.disk_mut(slot).recover();
            }
            if self.disk(slot).open_failures >= 2 {
                self.replace(slot, random);
            }
        }
        let slot = random.index(2);
        if random.one_in(3) && self.disk(slot).health == Health::Healthy && self.can_disrupt(slot) {
            self.simulation.note(format!("slot {slot} is offline"));
            self.disk_mut(slot).health = Health::Offline;
        }
    }

    /// Randomly hangs, fails or recovers a device under load.
    async fn disrupt_device(&self, node: &Node, limit: u64, random: &mut Random) {
        if !random.coin() {
            return;
        }
        let slot = random.index(2);
        let health = self.disk(slot).health;
        match health {
            Health::Offline => {
                self.simulation.note(format!("slot {slot} is online"));
                self.disk_mut(slot).recover();
            }
            Health::Healthy => {
                let other_works = node
                    .replica(1 - slot)
                    .is_some_and(|other| other.lanes.iter().all(|lane| lane.stopped().is_none()));
                if !node.lanes_open.get() || !other_works || !self.can_disrupt(slot) {
                    return;
                }
                self.disk_mut(slot).failures += 1;
                if random.coin() {
                    self.disk(slot).device.hang();
                    self.disk_mut(slot).health = Health::Hung;
                } else {
                    self.disk(slot).device.fail();
                    self.disk_mut(slot).health = Health::Dead;
                }
            }
            // The device failed earlier.
            Health::Hung | Health::Dead => self.disk_mut(slot).recover(),
        }
        self.run_steps(limit, random).await;
        if health == Health::Healthy && random.coin() {
            self.disk_mut(slot).recover();
            self.run_steps(limit, random).await;
        }
    }

    /// Stops the workload. On timeout, fails the run and returns `false`.
    async fn stop_workload(&self, node: &Node) -> bool {
        node.closing.set(true);
        let started = self.simulation.now_ns();
        while node.volume().is_none() || node.workers.get() > 0 {
            self.simulation.world().sleep(Duration::from_millis(1)).await;
            if self.simulation.now_ns() - started > CONVERGENCE_TIMEOUT.as_nanos() as u64 {
                self.simulation.fail("timed out stopping the workload");
                return false;
            }
        }
        true
    }

    /// Stops the workload and compares the replicas if both are healthy and in sync.
    async fn stop_and_verify(&self, node: &Node, random: &mut Random) {
        if !self.stop_workload(node).await {
            return;
        }
        let all_healthy = self
            .slots
            .borrow()
            .iter()
            .all(|disk| disk.health == Health::Healthy && self.membership.contains(disk.replica));
        if all_healthy && self.is_intact() {
            self.verify(node, random).await;
        }
    }

    async fn verify(&self, node: &Node, random: &mut Random) {
        let Some(volume) = node.volume() else { return };
        let done = Rc::new(Notify::new());
        let (finished, task_node, fork, intact) =
            (Rc::clone(&done), node.clone(), random.fork(), self.is_intact());
        node.world.spawn(async move {
            task_node.verify(&volume, intact, fork).await;
            finished.notify_one();
        });
        done.notified().await;
    }

    /// Fails the run if a request has exceeded its timeout.
    fn check_timeouts(&self, node: &Node) {
        let now = self.simulation.now_ns();
        if let Some((since, request)) =
            node.oldest().filter(|(since, _)| now - since > REQUEST_TIMEOUT.as_nanos() as u64)
        {
            self.simulation
                .fail(format!("{request} started at {since} ns and timed out after {REQUEST_TIMEOUT:?}"));
        }
    }

    fn crash(&self, node: &Node, random: &mut Random) {
        let process = node.world.process();
        if random.coin() {
            self.simulation.kill(process);
            return self.model.borrow_mut().crash();
        }
        let devices: Vec<Device> = self.slots.borrow().iter().map(|disk| disk.device.clone()).collect();
        self.simulation.power_loss(&[process], &devices);
        for disk in self.slots.borrow_mut().iter_mut().filter(|disk| disk.health == Health::Hung) {
            disk.health = Health::Healthy;
        }
        self.model.borrow_mut().power_loss();
    }

    /// Clears all faults, then checks that both replicas resync and are identical.
    async fn heal(&self, random: &mut Random) {
        for slot in 0..2 {
            self.disk_mut(slot).recover();
            self.disk(slot).device.set_faults(Faults::NONE);
        }
        for round in 0..3 {
            let world = self.simulation.start(ProcessSettings::named(&format!("verifier {round}")));
            let node = Node::new(self, world.clone());
            let (task, mut fork) = (node.clone(), random.fork());
            world.spawn(async move {
                if task.start().await.is_some() {
                    for slot in 0..2 {
                        task.world.spawn(task.clone().resync_loop(slot, fork.fork()));
                    }
                }
            });
            let started = self.simulation.now_ns();
            while node.volume().is_none() || !self.both_in_sync() {
                self.simulation.world().sleep(Duration::from_millis(50)).await;
                let unusable = (0..2).find(|slot| self.disk(*slot).open_failures > 0);
                if let (Some(slot), true) = (unusable, node.volume().is_some()) {
                    // Media faults have made the device unusable, so replace it.
                    self.replace(slot, random);
                    self.disk(slot).device.set_faults(Faults::NONE);
                    break;
                }
                if self.simulation.now_ns() - started > CONVERGENCE_TIMEOUT.as_nanos() as u64 {
                    let members = self.membership.set().members;
                    return self
                        .simulation
                        .fail(format!("only {members:?} in sync after {CONVERGENCE_TIMEOUT:?}"));
                }
            }
            if self.both_in_sync() && node.volume().is_some() {
                return self.verify(&node, random).await;
            }
            self.crash(&node, random);
        }
        self.simulation.fail("replicas did not resync although both devices are healthy");
    }

    fn both_in_sync(&self) -> bool {
        self.slots.borrow().iter().all(|disk| self.membership.contains(disk.replica))
    }
}
