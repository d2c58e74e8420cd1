//! Runs with random faults and operations.

use std::rc::Rc;
use std::time::Duration;

use ashlar_control::FeatureLevel;
use ashlar_io::World;
use ashlar_sim::scenario::Scenario;
use ashlar_sim::{Random, RunError, Simulation};
use ashlar_volume::ScrubSettings;
use ashlar_volume::task::until;
use futures_util::future::{FutureExt as _, OptionFuture, join};

use crate::drive::Drive;
use crate::fault_classes::{FaultClass, FaultSelection};
use crate::faults::Faults;
use crate::harness::{self, Cache, Harness};
use crate::host;
use crate::machine_restore::MachineRestore;
use crate::media_faults::Media;
use crate::multipath;
use crate::network_faults::{self, NetworkFaults};
use crate::operator::{DRIVE_SETS, EAGER_REBALANCE, EAGER_SETTLE_TIME, NODES_MAX};
use crate::oracle::Oracle;
use crate::rpc::{timeout, wait_until};

/// Time for a host to resume I/O after losing links. It includes the hold-down time of an earlier switchover.
const REROUTE_TIMEOUT: Duration = Duration::from_secs(20);

/// Blocks per extent in most dense runs.
const DENSE_BLOCKS: u64 = 130;

/// Blocks per extent in the other dense runs. Too slow with snapshots.
const NEARLY_FULL_BLOCKS: u64 = 1_000;

/// The mix of events in a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    /// One to five nodes and several volumes, with as many operations as faults.
    Operations,
    /// Three nodes and one busy volume, with faults and switchovers in quick succession.
    Failover,
    /// Like `Operations`, with bursts of snapshot operations and frequent restores of the control plane.
    Restore,
    /// Like `Operations`, with backups to a faulty target, restores, standbys, imports and exports.
    Backup,
    /// Like `Backup`, with mostly encrypted volumes, missing keys and rotations.
    Encryption,
    /// Three to five nodes on one or two slow networks, whose links are full, fail and flap.
    Network,
}

impl Profile {
    fn has_backups(self) -> bool {
        matches!(self, Self::Backup | Self::Encryption)
    }
}

/// A whole-cluster scenario.
#[derive(Debug, Clone, Copy)]
pub struct ClusterScenario {
    /// The mix of events.
    pub profile: Profile,
    /// How each seed gets its fault classes.
    pub faults: FaultSelection,
}

impl Scenario for ClusterScenario {
    fn name(&self) -> &'static str {
        match self.profile {
            Profile::Operations => "cluster",
            Profile::Failover => "failover",
            Profile::Restore => "restore",
            Profile::Backup => "backup",
            Profile::Encryption => "encryption",
            Profile::Network => "network",
        }
    }

    fn description(&self) -> &'static str {
        match self.profile {
            Profile::Operations => {
                "one to five whole nodes with a random operator and faults: D1-D5, snapshots, liveness"
            }
            Profile::Failover => "three whole nodes and a busy volume with rapid failovers: D1-D5, liveness",
            Profile::Restore => "like cluster, with more snapshot operations and control plane restores",
            Profile::Backup => "like cluster, with backups to a faulty object store, restores and images",
            Profile::Encryption => "like backup, with encrypted volumes, missing keys and rotations",
            Profile::Network => "full and flapping links on one or two networks: D1-D5, no needless failover",
        }
    }

    fn run(&self, simulation: &Simulation) -> Result<(), RunError> {
        let mut random = simulation.random();
        let mut settings = harness::settings(Cache::Random, simulation.bugs(), &mut random);
        settings.rebuild_after = random.pick(&[Some(3), Some(8), None]).map(Duration::from_secs);
        if !random.one_in(3) {
            settings.settle_time = EAGER_SETTLE_TIME;
        }
        settings.replica_wait.set(random.pick(&[Some(0), Some(4), Some(60), None]).map(Duration::from_secs));
        let has_snapshots = match self.profile {
            Profile::Operations => !random.one_in(5),
            Profile::Failover | Profile::Network => false,
            Profile::Restore | Profile::Backup | Profile::Encryption => true,
        };
        if has_snapshots {
            settings.slabs = Drive::SNAPSHOT_SLABS;
        }
        settings.faults = self.faults.draw(&mut random);
        // Only such runs have restores and imports.
        if self.profile.has_backups() && random.coin() {
            settings.faults = settings.faults.without_damage();
        }
        if settings.faults.has(FaultClass::Dense) {
            let fills_extents = !has_snapshots && random.one_in(4);
            settings.blocks = if fills_extents { NEARLY_FULL_BLOCKS } else { DENSE_BLOCKS };
        }
        if self.profile == Profile::Network {
            settings.faults = settings.faults.without_damage();
            settings.blocks = network_faults::BLOCKS;
        }
        // Most runs are scrubbed only at the end, so that damage accumulates.
        let interval = random.one_in(4).then_some(Duration::from_secs(20));
        settings.scrub = Some(ScrubSettings { bytes_per_s: 1 << 30, interval });
        // Two more blocks serve the final checks and the reads through superseded primaries.
        let oracle = Oracle::new(settings.blocks + 2);
        let harness = Harness::new(simulation, settings);
        harness.cluster.oracle.replace(Some(oracle));
        if self.profile.has_backups() {
            harness.cluster.enable_backups(self.profile == Profile::Encryption, &mut random);
        }
        let has_slow_network = self.profile == Profile::Network;
        let run = Run {
            network: has_slow_network.then(|| NetworkFaults::new(&harness.cluster, &mut random)),
            media: Media::new(&harness.cluster),
            harness,
            profile: self.profile,
            has_snapshots,
            random,
        };
        simulation.run(run.run())?.map_err(RunError::Failed)
    }
}

impl ClusterScenario {
    /// Returns the scenario with this mix of events.
    pub const fn new(profile: Profile) -> Self {
        Self { profile, faults: FaultSelection::Any }
    }
}

struct Run {
    harness: Harness,
    media: Rc<Media>,
    /// `None` if there is one network with unlimited bandwidth.
    network: Option<NetworkFaults>,
    profile: Profile,
    has_snapshots: bool,
    random: Random,
}

impl Run {
    async fn run(mut self) -> Result<(), String> {
        self.set_up().await?;
        let cluster = Rc::clone(&self.harness.cluster);
        let mut random = self.random.fork();
        // Some runs have almost no I/O, so that failures must be detected without it.
        let interval_ms = match self.profile {
            Profile::Failover => 60,
            Profile::Network => 1_000,
            _ => *random.pick(&[100, 300, 5_000]),
        };
        let operator = Rc::clone(&self.harness.operator);
        let impatience = random.coin().then(|| operator.act_impatiently(random.fork()));
        let faults = async {
            if let Some(network) = self.network.clone() {
                return self.disturb_network(&network).await;
            }
            self.strike_last_writes().await?;
            let is_restored = cluster.settings.faults.has(FaultClass::RestoredMachine);
            let restore = is_restored.then(|| MachineRestore::prepare(&cluster, &mut self.random));
            self.disturb().await;
            if let Some(restore) = restore {
                self.restore_machine(restore).await?;
            }
            self.strike_last_writes().await
        };
        let background =
            join(host::run_workload(&cluster, interval_ms, random), OptionFuture::from(impatience));
        until(background.map(drop), faults).await.unwrap_or(Ok(()))?;
        self.harness.repair(&mut self.random).await?;
        if !cluster.hosts.borrow().is_empty() {
            multipath::heal(&cluster);
            self.harness.converge(Duration::ZERO).await?;
            for _ in 0..2 {
                let machine = self.random.pick(&cluster.machines()).index;
                multipath::cut_links(&cluster, machine, &mut self.random);
            }
            multipath::check_progress(&cluster, REROUTE_TIMEOUT).await?;
        }
        if self.has_snapshots {
            multipath::heal(&cluster);
            self.harness.converge(Duration::ZERO).await?;
            if self.profile == Profile::Backup {
                self.harness.force_random_recoveries(&mut self.random).await?;
            }
            if self.profile.has_backups() {
                self.harness.finish_backups(&mut self.random).await?;
            }
            self.harness.operator.finish_snapshots(&mut self.random);
        }
        // With the default settle time, this takes longer than the rest of a run.
        if cluster.settings.settle_time == EAGER_SETTLE_TIME || self.random.one_in(8) {
            multipath::heal(&cluster);
            self.harness.converge(Duration::ZERO).await?;
            self.harness.check_rest().await?;
        }
        while cluster.state().feature_level < FeatureLevel::NEWEST {
            multipath::heal(&cluster);
            operator.finalize_upgrade();
            self.harness.converge(Duration::ZERO).await?;
        }
        self.harness.finish().await
    }

    async fn set_up(&mut self) -> Result<(), String> {
        let Self { harness, random, profile, .. } = self;
        let Harness { cluster, operator, .. } = &*harness;
        let (nodes, drive_sets, volumes) = match profile {
            Profile::Operations | Profile::Restore | Profile::Backup | Profile::Encryption => {
                (random.between(1, NODES_MAX as u64), &DRIVE_SETS[..], 2)
            }
            Profile::Failover => (3, &DRIVE_SETS[..1], 1),
            Profile::Network => (*random.pick(&[3, 3, 4, 5]), &DRIVE_SETS[..1], random.between(1, 2)),
        };
        harness.boot(&Vec::from_iter((0..nodes).map(|_| *random.pick(drive_sets)))).await?;
        if *profile == Profile::Encryption {
            operator.enable_encryption().await;
        }
        let domains = if nodes == 1 { cluster.state().pools.len() as u64 } else { nodes };
        for _ in 0..volumes {
            let replica_count = random.between(2, 3).min(domains) as u32;
            operator.execute(&operator.create_request_in_any_mode(replica_count, None, random)).await;
        }
        if cluster.state().volumes.is_empty() {
            return Err("failed to create a volume in a new cluster".to_owned());
        }
        for _ in 0..random.below(3) {
            cluster.attach_host().has_discovery.set(random.coin());
        }
        if cluster.settings.settle_time == EAGER_SETTLE_TIME && !random.one_in(4) {
            operator.update_rebalance(EAGER_REBALANCE).await;
        }
        if profile.has_backups() {
            operator.add_backup_target().await?;
        }
        operator.back_up_or_restore(random);
        harness.converge(Duration::ZERO).await?;
        if cluster.settings.faults.damages_drives() || cluster.settings.faults.has(FaultClass::Dense) {
            self.media.take_images();
            for path in host::optimized_paths(cluster) {
                // A switchover may interrupt this.
                _ = path.fill(random).await;
            }
        }
        Ok(())
    }

    /// Injects the faults that only another replica can reveal, while no other fault can remove that replica.
    async fn strike_last_writes(&mut self) -> Result<(), String> {
        if !self.media.strikes_last_writes() {
            return Ok(());
        }
        multipath::heal(&self.harness.cluster);
        self.harness.converge(Duration::ZERO).await?;
        self.media.strike_last_writes(&mut self.random).await;
        self.harness.converge(Duration::ZERO).await?;
        self.media.take_images();
        Ok(())
    }

    async fn restore_machine(&mut self, restore: MachineRestore) -> Result<(), String> {
        multipath::heal(&self.harness.cluster);
        self.harness.converge(Duration::ZERO).await?;
        restore.run(&self.harness.cluster, &mut self.random).await;
        self.harness.converge(Duration::ZERO).await?;
        self.media.take_images();
        Ok(())
    }

    /// Limits the bandwidth, and injects either faults that must have no effect, or faults of all kinds.
    async fn disturb_network(&mut self, network: &NetworkFaults) -> Result<(), String> {
        network.limit_bandwidth();
        if self.random.coin() {
            network.check_tolerance(&self.harness, &mut self.random).await?;
        } else {
            join(network.disturb(self.random.fork()), self.disturb()).await;
            multipath::heal(&self.harness.cluster);
            self.harness.converge(Duration::ZERO).await?;
        }
        network.remove_limits();
        Ok(())
    }

    /// Starts random faults and operations, and waits until the faults have cleared.
    async fn disturb(&mut self) {
        let Self {
            harness: Harness { cluster, operator, .. }, media, random, profile, has_snapshots, ..
        } = self;
        let faults = Faults::new(cluster, media);
        let has_schedules = *has_snapshots && cluster.settings.faults.has(FaultClass::Schedules);
        let has_policy = profile.has_backups() && random.one_in(3);
        let events = if *profile == Profile::Network { random.below(8) } else { random.between(5, 25) };
        for event in 0..events {
            if cluster.state().feature_level < FeatureLevel::NEWEST && random.one_in(8) {
                operator.finalize_upgrade();
            }
            if has_policy && [1, 4, 9].contains(&event) {
                operator.run_backup_policy(random).await;
            }
            // Twice in most runs, so that the policies also delete snapshots.
            if has_schedules && [2, 7].contains(&event) {
                operator.add_snapshot_policies().await;
                operator.wait_for_policies().await;
            }
            let max_ms = *random.pick(&[20, 1_500, 5_000]);
            let delay = Duration::from_millis(random.below(max_ms));
            // Takeovers and resyncs take only milliseconds, so aim half of the events at the next configuration change.
            if random.coin() {
                cluster.world.sleep(delay).await;
            } else {
                timeout(&cluster.world, delay, cluster.changed.notified()).await;
            }
            host::submit(cluster, random.below(12), random);
            // These come on top of the other events, so that a fault often strikes while one is in progress.
            let operations = match profile {
                Profile::Restore => random.below(5),
                _ => u64::from(*has_snapshots && !random.one_in(3)),
            };
            for _ in 0..operations {
                operator.act_on_snapshots(random);
                if !random.one_in(4) {
                    operator.wait_for_primaries().await;
                }
                let head_start_us = *random.pick(&[2_000, 10_000, 300_000]);
                cluster.world.sleep(Duration::from_micros(random.below(head_start_us))).await;
            }
            if profile.has_backups() {
                if random.one_in(4) {
                    cluster.disturb_bucket(random);
                }
                if random.one_in(8) {
                    operator.act_on_damage(random);
                }
                operator.act_on_backups(random);
                let head_start_ms = *random.pick(&[20, 400, 800]);
                cluster.world.sleep(Duration::from_millis(random.below(head_start_ms))).await;
            }
            if *profile == Profile::Encryption && random.one_in(6) {
                operator.start_rotation();
            }
            timeout(&cluster.world, delay, cluster.simulation.after_steps(random.below(400))).await;
            match random.below(12) {
                0 => operator.lose_hardware(random),
                1 => media.take_images(),
                // Few optional moves would otherwise meet a fault.
                2..5 => operator
                    .spawn("release nodes".to_owned(), async |operator| operator.release_nodes().await),
                _ => {}
            }
            match (*profile, random.below(20)) {
                (Profile::Operations, 0..2) | (Profile::Backup | Profile::Encryption, 0)
                    if *has_snapshots =>
                {
                    operator.back_up_or_restore(random)
                }
                (Profile::Operations, 0..10)
                | (Profile::Restore | Profile::Backup | Profile::Encryption, 8..12) => operator.act(random),
                (Profile::Failover | Profile::Network, 0..5) => operator.move_volume(random),
                (Profile::Failover, 5) | (Profile::Restore, 0..8) => operator.back_up_or_restore(random),
                _ => faults.inject(random.fork()),
            }
        }
        wait_until(&cluster.world, || faults.are_cleared()).await;
    }
}
