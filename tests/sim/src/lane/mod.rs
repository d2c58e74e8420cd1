//! Store scenario: random I/O on the lanes of one small device, with crashes and power loss at any step, checked
//! against the model (PROTOCOL S1–S8, S18). Unless the device was damaged, every block must
//! read after every crash, with its flushed data or newer.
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
mod workload;

use std::cell::RefCell;
use std::collections::BTreeMap;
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
use ashlar_store::lane::{LOG_EXTENTS, Lane, LaneConfig, LaneLocation, OpenError, SlabMap};
use ashlar_store::{Blocks, EXTENT_BLOCKS};

use self::addresses::{EXTENTS, SHARDS};
use self::media_faults::{Damage, Medium};
use self::shard::Shard;
use self::state::{ProcessState, State};
use self::worker::Worker;
use self::workload::{Scale, Workload};

/// Extents for the write logs of up to two lanes.
const ALL_LOG_EXTENTS: u32 = 2 * LOG_EXTENTS as u32;
/// Size of one lane's write log.
const LOG_BLOCKS: u64 = LOG_EXTENTS as u64 * EXTENT_BLOCKS as u64;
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
        "lanes of a small device with a tiny journal, crashes and power losses: S1–S8, S18"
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
    torn: bool,
    scale: Scale,
    medium: Medium,
    state: Rc<RefCell<State>>,
}

impl Engine {
    fn new(simulation: &Simulation, random: &mut Random) -> Self {
        let torn = random.one_in(4);
        // A drive that tears needs its write logs. Any other has them only while data leaves room (PROTOCOL S2).
        let used = if torn || random.coin() { EXTENTS + ALL_LOG_EXTENTS } else { EXTENTS };
        let capacity = if random.one_in(3) { Capacity::Insufficient } else { Capacity::Sufficient };
        let layout = tiny_layout::generate(used, capacity, random);
        let id = tiny_layout::device_id(random);
        let volatile = random.coin();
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
        let medium = Medium::draw(random);
        device.set_faults(medium.faults(random));
        let shards = (0..SHARDS).map(|index| Shard::new(index, lanes)).collect();
        let config = LaneConfig {
            cache_pages: random.between(1, u64::from(EXTENTS)) as usize,
            // Use the default, or a small value that keeps several journal blocks in flight at any load.
            early_bytes: if random.coin() {
                LaneConfig::default().early_bytes
            } else {
                random.between(1, 200) as usize
            },
            non_atomic_writes: torn,
            ..LaneConfig::default()
        };
        let scale = Scale::draw(random);
        simulation.note(format!(
            "{:?}, {config:?}, volatile {volatile}, torn {torn}, medium {medium:?}, {scale:?}",
            layout.geometry()
        ));
        Self {
            simulation: simulation.clone(),
            device,
            sites: Rc::new((0..lanes).map(site).collect()),
            config,
            volatile,
            torn,
            scale,
            medium,
            state: Rc::new(RefCell::new(State {
                model: Model::new(durability),
                shards,
                damaged: false,
                has_lost_records: false,
                corrupt_block: None,
                writes: BTreeMap::new(),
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
        let workload = Workload::draw(self.scale, random);
        self.simulation.note(format!("{workload:?}"));
        let reads_first = self.scale == Scale::Small && random.one_in(4);
        let mut fork = random.fork();
        world.spawn(async move {
            let Some(lanes) = engine.open(&task_world, epoch).await else { return };
            task.lanes.replace(lanes.clone());
            // Otherwise, most blocks are overwritten before a read can show what the crash has left.
            if reads_first {
                engine.read_all(&task_world, &lanes, fork.fork()).await;
            }
            task.workers.set(workload.workers);
            for _ in 0..workload.workers {
                let worker = Worker::new(&engine, &task_world, &lanes, &task, fork.fork());
                task_world.spawn(worker.work(workload));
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
        for lane in process_state.lanes.take() {
            self.note_counters(&lane, &workload);
        }
        self.crash(&world, random);
    }

    /// Traces the counters of a lane that is about to crash, and counts the situations that it has reached.
    fn note_counters(&self, lane: &Lane<SimWorld>, workload: &Workload) {
        let counters = lane.counters();
        self.simulation.note(format!("{counters:?}"));
        if counters.fresh_writes > 0 {
            self.simulation.cover("lanes with fresh writes");
        }
        if counters.logged_writes > 0 && counters.record_first_writes > 0 {
            self.simulation.cover(if self.volatile {
                "volatile lanes with logged and record-first writes"
            } else {
                "durable lanes with logged and record-first writes"
            });
        }
        if counters.logged_writes == 0 && counters.record_first_writes > 0 {
            self.simulation.cover("lanes that overwrite without a log");
        }
        if counters.logged_writes * u64::from(workload.request_blocks_min) > LOG_BLOCKS {
            self.simulation.cover("wrapped write logs");
        }
        if counters.log_blocks > 0 {
            self.simulation.cover("crashes before write-back");
        }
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
        let mut fork = random.fork();
        self.run_verifier(async move |world| {
            if let Some(lanes) = engine.open(&world, PrimaryEpoch(u32::MAX)).await {
                engine.read_all(&world, &lanes, fork.fork()).await;
                engine.check_capacity(&world, &lanes, fork).await;
            }
        })
        .await;
    }

    /// Checks that a drive with atomic writes gives up its write log when data needs the space (PROTOCOL S2).
    async fn check_capacity(&self, world: &SimWorld, lanes: &[Lane<SimWorld>], random: Random) {
        // With two lanes, free extents may lie in the other's slabs (S7).
        let [lane] = lanes else { return };
        if self.torn || self.medium != Medium::Healthy {
            return;
        }
        Worker::new(self, world, lanes, &Rc::default(), random.clone()).allocate_all().await;
        let expected = EXTENTS.min(self.sites[0].layout.extents());
        let used = lane.space().used;
        if used != u64::from(expected) {
            self.simulation.fail(format!("only {used} of {expected} extents could be allocated (S2)"));
        }
        self.read_all(world, lanes, random).await;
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
            let precedes_recovery = damage != Damage::Data || fork.coin();
            let is_damaged = precedes_recovery && engine.damage(damage, &site, &mut fork);
            match (engine.open_lanes(&world).await, damage) {
                // The older root may need the whole journal, or be the only one.
                (Err(OpenError::JournalFull { .. } | OpenError::NoRoot { .. }), Damage::Root)
                    if is_damaged => {}
                (Ok(lanes), _) => {
                    engine.recover_shards(&lanes, PrimaryEpoch(u32::MAX)).await;
                    engine.replace_uncommitted_damage(&world, &lanes, fork.fork()).await;
                    engine.read_all(&world, &lanes, fork.fork()).await;
                    if !precedes_recovery {
                        engine.damage(damage, &site, &mut fork);
                        engine.read_all(&world, &lanes, fork).await;
                    }
                }
                (Err(error), _) => engine.simulation.fail(format!("failed to open lane: {error}")),
            }
        })
        .await;
    }

    /// Zeroes the corrupt block if its write was not committed. Recovery may have taken the damage for a write that
    /// did not land, which only another replica can reveal. A committed write must never be undone (PROTOCOL S1).
    async fn replace_uncommitted_damage(&self, world: &SimWorld, lanes: &[Lane<SimWorld>], random: Random) {
        let Some(corrupt) = self.state.borrow().corrupt_block else { return };
        let committed = self.state.borrow().shards[Shard::index_of(corrupt.extent)].recovered;
        if corrupt.version > committed {
            let blocks = Blocks::new(corrupt.block, 1).expect("block lies within the extent");
            Worker::new(self, world, lanes, &Rc::default(), random).zero(corrupt.extent, blocks).await;
        }
    }

    /// Applies `damage`. Returns `false` if there was nothing to damage.
    fn damage(&self, damage: Damage, site: &LaneLocation, random: &mut Random) -> bool {
        let mut state = self.state.borrow_mut();
        state.damaged = damage.apply(&self.device, site, self.scale, &mut state, random);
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
