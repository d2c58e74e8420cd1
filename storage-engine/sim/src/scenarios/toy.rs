//! Self-test of the simulator, using a trivial store that writes blocks in place.
//!
//! Model blocks map directly to device blocks, so any failure is a bug in the simulated disk or the model.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, Buffer, Bug, Disk, World};

use crate::disk::{Device, DeviceSettings, SimDisk};
use crate::executor::{RunError, Simulation};
use crate::fault_matrix::Zone;
use crate::model::{Durability, Model};
use crate::process::ProcessSettings;
use crate::random::Random;
use crate::scenario::Scenario;
use crate::value::Value;
use crate::world::SimWorld;

/// Number of blocks used. Kept small so that they are often overwritten.
const BLOCKS: u64 = 24;
/// Maximum request size in blocks.
const WRITE_BLOCKS_MAX: u64 = 4;
/// Number of crashes per run.
const CRASHES: u64 = 12;

/// The `toy` scenario.
#[derive(Debug)]
pub(super) struct Toy;

impl Scenario for Toy {
    fn name(&self) -> &'static str {
        "toy"
    }

    fn description(&self) -> &'static str {
        "blocks written in place on one device, with crashes and power losses: tests the simulator itself"
    }

    fn run(&self, simulation: &Simulation) -> Result<(), RunError> {
        let mut random = simulation.random();
        let volatile = random.coin();
        let settings = if volatile { DeviceSettings::volatile } else { DeviceSettings::durable };
        let durability = if volatile { Durability::Flushed } else { Durability::Acknowledged };
        // A very large device checks that unwritten blocks use no memory.
        let device = Device::new(simulation, "disk", settings(1 << 31), Rc::new(|_| Zone::Data));
        let model = Rc::new(RefCell::new(Model::new(durability)));
        let simulation = simulation.clone();
        simulation.clone().run(async move {
            for round in 0..CRASHES {
                let world = simulation.start(ProcessSettings::named(&format!("process {round}")));
                let disk = open(&simulation, &device, &world).await;
                let store =
                    Store { world: world.clone(), disk, model: Rc::clone(&model), busy: Rc::default() };
                for _ in 0..random.between(1, 4) {
                    let (store, random) = (store.clone(), random.fork());
                    world.spawn(async move { store.work(random).await });
                }
                simulation.after_steps(random.between(1, 800)).await;
                if random.coin() {
                    simulation.kill(world.process());
                    model.borrow_mut().crash();
                } else {
                    simulation.power_loss(&[world.process()], std::slice::from_ref(&device));
                    model.borrow_mut().power_loss();
                }
            }
        })
    }
}

/// Opens the device once the previous process has no I/O in flight (PROTOCOL S18).
async fn open(simulation: &Simulation, device: &Device, world: &SimWorld) -> SimDisk {
    if simulation.bugs().contains(Bug::OpenBusyDevice) {
        return device.open_busy(world);
    }
    loop {
        match device.open(world) {
            Ok(disk) => return disk,
            Err(_) => simulation.world().sleep(std::time::Duration::from_millis(100)).await,
        }
    }
}

#[derive(Clone)]
struct Store {
    world: SimWorld,
    disk: SimDisk,
    model: Rc<RefCell<Model>>,
    /// Bit mask of blocks with I/O in flight. The disk does not order overlapping operations.
    busy: Rc<Cell<u64>>,
}

impl Store {
    async fn work(&self, mut random: Random) {
        loop {
            let count = random.between(1, WRITE_BLOCKS_MAX);
            let first = random.below(BLOCKS - count + 1);
            let mask = ((1 << count) - 1) << first;
            if self.busy.get() & mask != 0 {
                self.world.sleep(std::time::Duration::from_micros(10)).await;
                continue;
            }
            self.busy.set(self.busy.get() | mask);
            match random.below(8) {
                0..=3 => self.write(first, count, &mut random).await,
                4 => self.flush().await,
                _ => self.read(first, count).await,
            }
            self.busy.set(self.busy.get() & !mask);
        }
    }

    async fn write(&self, first: u64, count: u64, random: &mut Random) {
        let mut buffer = self.world.buffer(count as usize).await;
        let value = if random.one_in(5) { Value::Zero } else { Value::new(random) };
        for (address, block) in (first..).zip(buffer.chunks_exact_mut(BLOCK_BYTES)) {
            value.fill(address, block);
        }
        let write = self.model.borrow_mut().write((first..first + count).map(|address| (address, value)));
        match self.disk.write(first, buffer.freeze()).await {
            Ok(()) => self.model.borrow_mut().acknowledge(write),
            Err(error) => self.world.simulation().fail(error.to_string()),
        }
    }

    async fn flush(&self) {
        let flush = self.model.borrow_mut().flush();
        match self.disk.flush().await {
            Ok(()) => self.model.borrow_mut().flushed(flush),
            Err(error) => self.world.simulation().fail(error.to_string()),
        }
    }

    async fn read(&self, first: u64, count: u64) {
        let buffer = self.world.buffer(count as usize).await;
        let read = self.model.borrow_mut().read(first..first + count);
        let (result, buffer) = self.disk.read(first, buffer).await;
        if let Err(error) = result {
            self.world.simulation().fail(error.to_string());
        }
        if let Err(violation) = self.model.borrow_mut().check_read(read, &buffer) {
            self.world.simulation().fail(violation.to_string());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bugs::Bugs;
    use crate::runner::{Plan, run_seeds};
    use crate::scenario::run;

    #[test]
    fn device_matches_model_across_crashes_and_power_loss() {
        let summary = run_seeds(&Toy, &Plan::new(1, 100));
        if let Some(failure) = summary.failures.first() {
            panic!("{}seed {}: {:?}", failure.trace, failure.seed, failure.failure);
        }
    }

    #[test]
    fn runs_are_deterministic() {
        for seed in 0..10 {
            let (first, second) = (run(&Toy, seed, Bugs::NONE, 0), run(&Toy, seed, Bugs::NONE, 0));
            assert_eq!((first.trace_hash, first.steps), (second.trace_hash, second.steps));
            assert_ne!(first.trace_hash, run(&Toy, seed + 1, Bugs::NONE, 0).trace_hash);
        }
    }

    #[test]
    fn late_writes_of_dead_process_are_detected() {
        let mut plan = Plan::new(1, 400);
        plan.bugs = Bugs::NONE.with(Bug::OpenBusyDevice);
        assert!(!run_seeds(&Toy, &plan).failures.is_empty());
    }
}
