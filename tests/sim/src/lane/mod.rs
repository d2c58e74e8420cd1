//! Store scenario: random I/O on the lanes of one small device, with crashes and power loss at any step, checked
//! against the model (PROTOCOL S1–S8, S12, S15, S16, S18).
//!
//! The scenario stands in for the replication layer: it assigns versions, orders overlapping requests, advances the
//! commit watermark and processes recovery reports.

mod addresses;
mod damage;
mod media_faults;
mod recovery;
mod shard;
mod state;
mod worker;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{Bug, PrimaryEpoch, Tearing, World};
use ashlar_sim::disk::{Device, DeviceSettings, Latency, SimDisk};
use ashlar_sim::executor::{RunError, Simulation};
use ashlar_sim::model::{Durability, Model};
use ashlar_sim::process::ProcessSettings;
use ashlar_sim::random::Random;
use ashlar_sim::scenario::Scenario;
use ashlar_sim::tiny_layout::{self, Capacity};
use ashlar_sim::world::SimWorld;
use ashlar_store::lane::{Lane, LaneConfig, LaneLocation, OpenError, SlabMap};

use self::addresses::{BLOCKS, EXTENTS, SHARDS};
use self::media_faults::{Damage, Medium};
use self::shard::Shard;
use self::state::{ProcessState, State};
use self::worker::Worker;

/// Staging extents needed on a non-atomic device: three for each of up to two lanes.
const STAGING_EXTENTS: u32 = 6;
/// Operation timeout in virtual time, far above the slowest device operation with retries.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);

/// The `lane` scenario.
#[derive(Debug)]
pub(crate) struct Lanes;

impl Scenario for Lanes {
    fn name(&self) -> &'static str {
        "lane"
    }

    fn description(&self) -> &'static str {
        "lanes of a small device with a tiny journal, crashes and power losses: S1-S8, S12, S15, S16, S18"
    }

    fn run(&self, simulation: &Simulation) -> Result<(), RunError> {
        let mut random = simulation.random();
        let engine = Engine::new(simulation, &mut random);
        let simulation = simulation.clone();
        simulation.clone().run(async move {
            for round in 0..random.between(3, 10) {
                engine.run_process(PrimaryEpoch(round as u32), &mut random).await;
            }
            match engine.medium {
                Medium::Damaged(damage) => engine.verify_damage(damage, &mut random).await,
                _ => engine.verify(&mut random).await,
            }
        })
    }
}

/// Scenario state that persists across process restarts.
#[derive(Clone)]
struct Engine {
    simulation: Simulation,
    device: Device,
    sites: Rc<Vec<LaneLocation>>,
    config: LaneConfig,
    volatile: bool,
    medium: Medium,
    state: Rc<RefCell<State>>,
}

impl Engine {
    fn new(simulation: &Simulation, random: &mut Random) -> Self {
        let torn = random.one_in(4);
        // Staged writes need extra extents (PROTOCOL S9).
        let used = if torn { EXTENTS + STAGING_EXTENTS } else { EXTENTS };
        let capacity = if !torn && random.one_in(3) { Capacity::Insufficient } else { Capacity::Sufficient };
        let layout = tiny_layout::generate(used, capacity, random);
        let id = tiny_layout::device_id(random);
        let volatile = random.one_in(3);
        let settings = if volatile { DeviceSettings::volatile } else { DeviceSettings::durable };
        let mut settings = settings(layout.device_blocks());
        settings.geometry.fua = volatile && random.coin();
        if torn {
            settings.geometry.tearing = Tearing::Torn;
        }
        // High write jitter increases reordering between concurrent writes.
        settings.write = Latency::micros(10, *random.pick(&[20, 1000]));
        let zones = Rc::new(move |block| tiny_layout::zone(&layout, block));
        let device = Device::new(simulation, "disk", settings, zones);
        tiny_layout::write_roots(&device, &layout, id);
        let durability = if volatile { Durability::Flushed } else { Durability::Acknowledged };
        let lanes = layout.lanes();
        let site = |lane| LaneLocation { device: id, layout, lane };
        let medium = if torn { Medium::Healthy } else { Medium::draw(random) };
        device.set_faults(medium.faults(random));
        let shards = (0..SHARDS).map(|index| Shard::new(index, lanes, medium, random)).collect();
        let config = LaneConfig {
            cache_pages: random.between(1, u64::from(EXTENTS)) as usize,
            close_after: Duration::from_millis(*random.pick(&[0, 0, 500, 60_000])),
            // Use the default, or a small value that keeps several journal blocks in flight at any load.
            early_bytes: if random.coin() { 2048 } else { random.between(1, 200) as usize },
            non_atomic_writes: false,
            ..LaneConfig::default()
        };
        let blocks =
            (0..EXTENTS).flat_map(|extent| (0..BLOCKS).map(move |block| addresses::address(extent, block)));
        let mut to_forge = BTreeSet::new();
        for block in blocks {
            if random.one_in(4) {
                to_forge.insert(block);
            }
        }
        simulation.note(format!(
            "{:?}, {config:?}, volatile {volatile}, torn {torn}, medium {medium:?}",
            layout.geometry()
        ));
        Self {
            simulation: simulation.clone(),
            device,
            sites: Rc::new((0..lanes).map(site).collect()),
            config,
            volatile,
            medium,
            state: Rc::new(RefCell::new(State {
                model: Model::new(durability),
                shards,
                damaged: false,
                has_lost_records: false,
                lost: BTreeSet::new(),
                to_forge,
            })),
        }
    }

    /// Runs one process: opens the lanes, runs the workload, then crashes.
    async fn run_process(&self, epoch: PrimaryEpoch, random: &mut Random) {
        let world = self.simulation.start(ProcessSettings::named(&format!("process {epoch}")));
        let process_state = Rc::<ProcessState>::default();
        let engine = self.clone();
        let task_world = world.clone();
        let task = Rc::clone(&process_state);
        let mut fork = random.fork();
        world.spawn(async move {
            let Some(lanes) = engine.open(&task_world, epoch).await else { return };
            let workers = fork.between(1, 12) as u32;
            task.workers.set(workers);
            for _ in 0..workers {
                let worker = Worker::new(&engine, &task_world, &lanes, &task, fork.fork());
                task_world.spawn(worker.work());
            }
            while task.workers.get() > 0 {
                task.changed.notified().await;
            }
            engine.close(&lanes).await;
            task.closed.set(true);
            task.changed.notify_all();
        });
        let limit = *random.pick(&[300, 2_000, 8_000]);
        let steps = random.between(1, limit);
        self.simulation.after_steps(steps).await;
        if random.coin() {
            // Crash right after an acknowledgment to catch premature ones.
            process_state.acknowledged.notified().await;
        }
        if random.one_in(6) {
            process_state.closing.set(true);
            while !process_state.closed.get() {
                process_state.changed.notified().await;
            }
        }
        self.check_timeouts();
        self.crash(&world, random);
    }

    fn crash(&self, world: &SimWorld, random: &mut Random) {
        let mut state = self.state.borrow_mut();
        let state = &mut *state;
        let power = random.coin();
        if power {
            self.simulation.power_loss(&[world.process()], std::slice::from_ref(&self.device));
            state.model.power_loss();
        } else {
            self.simulation.kill(world.process());
            state.model.crash();
        }
        let cache_lost = power && self.volatile;
        for shard in &mut state.shards {
            shard.crash(cache_lost);
        }
    }

    /// Fails the run if an operation has exceeded its timeout.
    fn check_timeouts(&self) {
        let now = self.simulation.now_ns();
        for shard in &self.state.borrow().shards {
            if let Some((since, operation)) = shard.oldest()
                && now - since > OPERATION_TIMEOUT.as_nanos() as u64
            {
                self.simulation.fail(format!("{operation} timed out after {OPERATION_TIMEOUT:?}"));
            }
        }
    }

    /// Opens the device and its lanes. On error, fails the run and returns `None`.
    async fn open(&self, world: &SimWorld, epoch: PrimaryEpoch) -> Option<Vec<Lane<SimWorld>>> {
        match self.open_lanes(world).await {
            Ok(lanes) => {
                self.simulation.note("lanes are open");
                self.recover_shards(&lanes, epoch).await;
                Some(lanes)
            }
            Err(error) => {
                self.simulation.fail(format!("failed to open lane: {error}"));
                None
            }
        }
    }

    async fn open_lanes(&self, world: &SimWorld) -> Result<Vec<Lane<SimWorld>>, OpenError> {
        let disk = self.open_device(world).await;
        let site = self.sites[0];
        let slabs = Arc::new(SlabMap::read(world, &disk, site.device, &site.layout).await?);
        let mut lanes = Vec::new();
        for site in self.sites.iter() {
            let slabs = Arc::clone(&slabs);
            lanes.push(Lane::open(world.clone(), disk.clone(), *site, slabs, self.config).await?);
        }
        Ok(lanes)
    }

    /// Opens the device once the previous process has no I/O in flight (PROTOCOL S18).
    async fn open_device(&self, world: &SimWorld) -> SimDisk {
        if self.simulation.bugs().contains(Bug::OpenBusyDevice) {
            return self.device.open_busy(world);
        }
        loop {
            match self.device.open(world) {
                Ok(disk) => return disk,
                Err(_) => world.sleep(Duration::from_millis(100)).await,
            }
        }
    }

    async fn close(&self, lanes: &[Lane<SimWorld>]) {
        for lane in lanes {
            if let Err(error) = lane.close().await {
                self.simulation.fail(format!("failed to close lane: {error}"));
            }
        }
        self.simulation.note("lanes are closed");
    }

    /// Reopens the lanes and checks every block against the model.
    async fn verify(&self, random: &mut Random) {
        let engine = self.clone();
        let fork = random.fork();
        self.run_verifier(async move |world| {
            if let Some(lanes) = engine.open(&world, PrimaryEpoch(u32::MAX)).await {
                engine.read_all(&world, &lanes, fork).await;
            }
        })
        .await;
    }

    /// Damages the idle device and checks that the damage is detected.
    async fn verify_damage(&self, damage: Damage, random: &mut Random) {
        let engine = self.clone();
        let mut fork = random.fork();
        self.run_verifier(async move |world| {
            // Wait for the previous process's I/O to finish.
            while engine.device.in_flight() > 0 {
                world.sleep(Duration::from_millis(100)).await;
            }
            let site = *fork.pick(&engine.sites);
            let is_damaged = damage != Damage::Data && engine.damage(damage, &site, &mut fork);
            match (engine.open_lanes(&world).await, damage) {
                // The older root may need the whole journal, or be the only one.
                (Err(OpenError::JournalFull { .. } | OpenError::NoRoot { .. }), Damage::Root)
                    if is_damaged => {}
                (Ok(lanes), _) => {
                    engine.recover_shards(&lanes, PrimaryEpoch(u32::MAX)).await;
                    engine.read_all(&world, &lanes, fork.fork()).await;
                    if damage == Damage::Data {
                        // Corrupt data only now that no extent is suspect.
                        engine.damage(damage, &site, &mut fork);
                        engine.read_all(&world, &lanes, fork).await;
                    }
                }
                (Err(error), _) => engine.simulation.fail(format!("failed to open lane: {error}")),
            }
        })
        .await;
    }

    /// Applies `damage`. Returns `false` if there was nothing to damage.
    fn damage(&self, damage: Damage, site: &LaneLocation, random: &mut Random) -> bool {
        let mut state = self.state.borrow_mut();
        state.damaged = damage.apply(&self.device, site, &mut state, random);
        state.damaged
    }

    /// Runs `work` to completion in a new process.
    async fn run_verifier(&self, work: impl AsyncFnOnce(SimWorld) + 'static) {
        let world = self.simulation.start(ProcessSettings::named("verifier"));
        let done = Rc::new(Notify::new());
        let task_world = world.clone();
        let finished = Rc::clone(&done);
        world.spawn(async move {
            work(task_world).await;
            finished.notify_one();
        });
        done.notified().await;
    }

    async fn read_all(&self, world: &SimWorld, lanes: &[Lane<SimWorld>], random: Random) {
        Worker::new(self, world, lanes, &Rc::default(), random).read_all().await;
        self.check_space(lanes);
    }

    /// Checks that no extents have leaked.
    fn check_space(&self, lanes: &[Lane<SimWorld>]) {
        for lane in lanes {
            let known: usize = lane.shards().keys().map(|shard| lane.extents(*shard).len()).sum();
            let used = lane.space().used;
            if used != known as u64 {
                self.simulation.fail(format!("{used} extents are allocated, but shards own {known} (S7)"));
            }
        }
    }
}
