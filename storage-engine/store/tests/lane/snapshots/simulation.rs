//! A randomized test that takes, reads, clones, reverts and deletes snapshots during I/O, reclamation and checkpoints,
//! with crashes, power losses, torn writes, corruption, resyncs and shard moves.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Tearing, World};
use ashlar_sim::disk::DeviceSettings;
use ashlar_sim::executor::Simulation;
use ashlar_sim::random::Random;
use ashlar_store::device::Severity;
use ashlar_store::lane::{LaneConfig, ShardSlot, ShardStage};
use ashlar_store::{EXTENT_BLOCKS, Version};

use super::model::Model;
use super::replica::{copy_shard, resync, scrub};
use super::volume::SimLane;
use super::workload::Workload;
use super::{Outcome, ensure};
use crate::lane::fixture::{DEVICE_BLOCKS, Fixture, extent, run_in};

/// The lane of the second replica. The first moves between lanes 0 and 1.
const REPLICA_LANE: usize = 2;

#[test]
fn views_match_the_model_under_faults() {
    let only = std::env::var("ASHLAR_SEED").ok().map(|seed| seed.parse().expect("ASHLAR_SEED is a number"));
    run_seeds(only.map_or(0..32, |seed| seed..seed + 1));
}

#[test]
#[ignore = "make test-long: make test runs fewer seeds"]
fn views_match_the_model_for_many_seeds() {
    run_seeds(32..400);
}

fn run_seeds(seeds: Range<u64>) {
    let is_single = seeds.end - seeds.start == 1;
    let mut failures = Vec::new();
    let mut logged_crashes = 0;
    for seed in seeds {
        match run_seed(seed) {
            Ok(count) => logged_crashes += count,
            Err(error) => failures.push(format!("seed {seed}: {error}")),
        }
        if failures.len() == 5 {
            break;
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(is_single || logged_crashes >= 10, "only {logged_crashes} crashes found writes in the log");
}

/// Returns the number of crashes at which logged writes waited for write-back.
fn run_seed(seed: u64) -> Outcome<u32> {
    let mut random = Random::new(seed);
    let mut settings = *random.pick(&[DeviceSettings::durable as fn(u64) -> _, DeviceSettings::volatile]);
    if random.one_in(8) {
        settings = DeviceSettings::sparse;
    }
    let mut settings = settings(DEVICE_BLOCKS);
    if random.one_in(4) {
        settings.geometry.tearing = Tearing::Torn;
    }
    let config = LaneConfig {
        cache_pages: *random.pick(&[1, 4, 4096]),
        index_bytes: [0, 4096, usize::MAX][seed as usize % 3],
        ..LaneConfig::default()
    };
    // Only whole extents fill several packs, but they are slow to check.
    let (window, rounds) = if seed % 16 == 15 { (EXTENT_BLOCKS, 12) } else { (48, 24) };
    run_in(&Simulation::new(seed), settings, 3, async move |fixture: Fixture| {
        let lanes = fixture.open_layered(config).await?;
        let model = Rc::new(RefCell::new(Model::new(window)));
        model.borrow_mut().has_erasures = random.coin();
        let mut run =
            Run { fixture, config, random, lanes, primary: 0, model, base: Version::ZERO, logged_crashes: 0 };
        for round in 0..rounds {
            run.round().await.map_err(|error| format!("round {round}: {error}"))?;
        }
        run.finish().await?;
        Ok(run.logged_crashes)
    })
}

struct Run {
    fixture: Fixture,
    config: LaneConfig,
    random: Random,
    lanes: Vec<SimLane>,
    primary: usize,
    model: Rc<RefCell<Model>>,
    /// The version at which the second replica was last in sync.
    base: Version,
    logged_crashes: u32,
}

impl Run {
    fn lane(&self) -> &SimLane {
        &self.lanes[self.primary]
    }

    /// Lends the model to code that awaits. No task may be running.
    async fn with_model<T>(&mut self, work: impl AsyncFnOnce(&mut Self, &mut Model) -> T) -> T {
        let mut model = self.model.replace(Model::new(0));
        let result = work(self, &mut model).await;
        self.model.replace(model);
        result
    }

    fn next_version(&self) -> Version {
        self.fixture.change(ShardSlot(0), extent(0)).version
    }

    async fn round(&mut self) -> Outcome {
        self.with_model(Self::prepare).await?;
        let running = Rc::default();
        let failure = Rc::new(RefCell::new(Ok(())));
        let fixture = self.fixture.clone();
        let lane = self.lane().clone();
        let model = Rc::clone(&self.model);
        let workload = Workload { fixture, lane, model, running, failure: Rc::clone(&failure) };
        workload.start(&mut self.random);
        let clock = self.fixture.simulation.world();
        let choice = self.random.below(12);
        if choice < 7 {
            let micros_max =
                *self.random.pick(&[1, 4]) * if self.lane().is_volatile() { 15_000 } else { 800 };
            clock.sleep(Duration::from_micros(self.random.below(micros_max))).await;
            self.logged_crashes += u32::from(self.lane().counters().log_blocks > 0);
            match self.random.one_in(4) {
                true => self.fixture.kill(()).await,
                false => self.fixture.lose_power(),
            }
            drop(workload);
            self.lanes.clear();
            failure.replace(Ok(()))?;
            self.with_model(Self::recover).await?;
        } else if choice == 7 {
            self.move_family(|| workload.running.get() == 0).await?;
        } else {
            while workload.running.get() > 0 {
                clock.sleep(Duration::from_millis(1)).await;
            }
        }
        failure.replace(Ok(()))?;
        self.with_model(Self::verify).await
    }

    /// Changes the set of views, and sometimes damages a block.
    async fn prepare(&mut self, model: &mut Model) -> Outcome {
        for _ in 0..self.random.below(4) {
            model.administer(&mut self.random);
            self.apply_deletions(model).await?;
        }
        for expected in model.volumes.values() {
            self.lane().shard(expected.volume.shard).await?;
        }
        self.lane().settle().await?;
        if self.random.one_in(10) {
            let values =
                Vec::from_iter(model.volumes.values().flat_map(|all| all.views.values().flatten().copied()));
            let value = *self.random.pick(&values);
            if value != 0 {
                self.fixture.corrupt_value(self.primary, value);
                model.corrupted.insert(value);
            }
        }
        Ok(())
    }

    async fn apply_deletions(&self, model: &mut Model) -> Outcome {
        for volume in model.collect_garbage() {
            for lane in &self.lanes {
                lane.delete_shard(volume.shard).await?;
            }
        }
        Ok(())
    }

    /// Opens the lanes after a crash, and adopts the outcome of the changes that were not durable.
    async fn recover(&mut self, model: &mut Model) -> Outcome {
        if model.corrupted.is_empty() && self.random.one_in(4) {
            let errors = self.fixture.findings(Severity::Error).await?;
            ensure!(errors.is_empty(), "the offline check failed: {errors:?}");
        }
        self.lanes = self.fixture.open_layered(self.config).await?;
        if self.random.one_in(6) {
            self.fixture.lose_power();
            self.lanes.clear();
            self.lanes = self.fixture.open_layered(self.config).await?;
        }
        if self.random.coin() {
            model.check_listings(self.lane()).await?;
        }
        for number in Vec::from_iter(model.volumes.keys().copied()) {
            let volume = model.get(number).volume.clone();
            let reported =
                self.lane().uncommitted_layers(self.lane().slot(volume.shard).ok_or("lost shard")?);
            for version in &model.get(number).uncommitted {
                ensure!(
                    reported.iter().any(|update| update.version == *version),
                    "{version} is not reported"
                );
            }
            for (position, mut allowed) in std::mem::take(&mut model.get(number).unflushed) {
                let index = position as u32 / model.window;
                let block = crate::lane::blocks(position as u32 % model.window, 1);
                allowed.push(model.get(number).views[&volume.head()][position]);
                let is_damaged = allowed.iter().any(|value| model.corrupted.contains(value));
                let value = match volume.read(self.lane(), volume.head(), index, block).await {
                    Ok(values) if allowed.contains(&values[0]) => values[0],
                    Err(_) if is_damaged => {
                        let value = model.new_value(number);
                        volume.write(&self.fixture, self.lane(), index, block, value).await?;
                        value
                    }
                    read => {
                        return Err(
                            format!("{position} of {number} is {read:x?}, not in {allowed:x?}").into()
                        );
                    }
                };
                model.get(number).views.get_mut(&volume.head()).expect("the head exists")[position] = value;
            }
        }
        Ok(())
    }

    /// Moves all shards to the other lane, the first of them during the workload.
    async fn move_family(&mut self, is_quiet: impl Fn() -> bool) -> Outcome {
        let source = self.lane();
        let destination = &self.lanes[1 - self.primary];
        let shards = Vec::from_iter(source.shards().into_values());
        for shard in &shards {
            copy_shard(&self.fixture, *shard, [source, destination], &is_quiet).await?;
        }
        for shard in shards {
            let updates = |lane: &SimLane| lane.slot(shard).map(|slot| lane.uncommitted_layers(slot));
            ensure!(updates(source) == updates(destination), "the move changed the uncommitted records");
            destination.set_stage(shard, ShardStage::Live).await?;
            source.delete_shard(shard).await?;
        }
        self.primary = 1 - self.primary;
        Ok(())
    }

    /// Checks all views, and sometimes repairs, commits, reclaims and resyncs.
    async fn verify(&mut self, model: &mut Model) -> Outcome {
        let lane = self.lane().clone();
        model.check_views(&lane).await?;
        if !model.corrupted.is_empty() {
            scrub(&self.fixture, &lane, model).await?;
        }
        lane.settle().await?;
        let version = self.next_version();
        let commits = !self.random.one_in(3);
        for expected in model.volumes.values_mut() {
            expected.unflushed.clear();
            if commits {
                lane.mark_committed(lane.slot(expected.volume.shard).ok_or("lost shard")?, version);
                expected.uncommitted.clear();
            }
        }
        // This also removes the damaged blocks that no view sees.
        if !model.corrupted.is_empty() || self.random.one_in(6) {
            for expected in model.volumes.values() {
                let reclaimed = expected.volume.reclaim(&lane).await?;
                ensure!(reclaimed.corrupt_blocks == 0 && !reclaimed.is_deferred, "incomplete: {reclaimed:?}");
            }
            model.corrupted.clear();
            model.check_inventory(&lane).await?;
        }
        if self.random.one_in(4) {
            let replica = &self.lanes[REPLICA_LANE];
            for expected in model.volumes.values() {
                resync(&self.fixture, &expected.volume, [&lane, replica], self.base).await?;
                if self.random.coin() {
                    expected.volume.reclaim(replica).await?;
                }
            }
            replica.flush().await?;
            self.base = if model.has_erasures { Version::ZERO } else { self.next_version() };
            model.check_views(replica).await.map_err(|error| format!("after a resync: {error}"))?;
        }
        Ok(())
    }

    /// Deletes the snapshots and then the volumes, and checks that nothing needs a comparison or stays allocated.
    async fn finish(&mut self) -> Outcome {
        let mut model = self.model.replace(Model::new(0));
        let lane = self.lane().clone();
        model.delete_snapshots();
        self.apply_deletions(&mut model).await?;
        let mut extents = BTreeMap::new();
        for expected in model.volumes.values() {
            let volume = &expected.volume;
            volume.reclaim(&lane).await?;
            for delta in volume.retention.deltas() {
                ensure!(
                    lane.delta_extents(volume.shard, delta).await?.iter().all(|all| !all.is_uncertain),
                    "{delta:?} needs a comparison"
                );
            }
            let slot = lane.slot(volume.shard).ok_or("lost shard")?;
            let is_plain = volume.ancestors.is_empty() && volume.retention.snapshots.is_empty();
            ensure!(!is_plain || lane.pack_usage(slot).packs == 0, "a volume without snapshots has packs");
            extents.insert(volume.shard, lane.extent_count(slot));
        }
        model.check_views(&lane).await?;
        model.check_inventory(&lane).await?;
        ensure!(lane.occupancy().extents == extents.values().sum(), "extents leaked: {:?}", lane.occupancy());
        for lane in &self.lanes {
            for shard in extents.keys() {
                lane.delete_shard(*shard).await?;
            }
            lane.close().await?;
            ensure!(lane.space().used == 0, "extents leaked: {:?}", lane.space());
        }
        Ok(())
    }
}
