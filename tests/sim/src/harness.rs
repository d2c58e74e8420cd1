//! The start and the final checks that random and scripted runs share.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::ids::VolumeId;
use ashlar_control::raft::Settings;
use ashlar_control::rebalance::{RebalanceUpdate, SETTLE_TIME};
use ashlar_io::{Bugs, World};
use ashlar_sim::disk::DeviceSettings;
use ashlar_sim::{Random, Simulation};
use ashlar_store::format::layout::MIN_DEVICE_BLOCKS;

use crate::cluster::Cluster;
use crate::drive::Drive;
use crate::fault_classes::FaultClasses;
use crate::history::BLOCKS;
use crate::operator::Operator;
use crate::rpc::{timeout, wait_until};
use crate::settings::ClusterSettings;
use crate::{audit, health, host, liveness, multipath};

/// Virtual time within which a cluster without faults must converge.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// How long the cluster must stay converged at the end. Longer than any failure detection timeout.
const STABLE_TIME: Duration = Duration::from_secs(6);

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Virtual time after which a healthy cluster must have stopped moving anything.
const REST_TIMEOUT: Duration = Duration::from_secs(300);

/// Longer than the interval of any reconciler that moves something.
const PASS_TIME: Duration = Duration::from_secs(4);

/// The write cache of all drives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cache {
    Durable,
    Volatile,
    Random,
}

/// Returns the default settings of a run.
pub(crate) fn settings(cache: Cache, bugs: Bugs, random: &mut Random) -> ClusterSettings {
    let is_volatile = match cache {
        Cache::Durable => false,
        Cache::Volatile => true,
        Cache::Random => random.one_in(3),
    };
    let drive = if is_volatile { DeviceSettings::volatile } else { DeviceSettings::durable };
    let mut drive = DeviceSettings { late_max: Duration::from_secs(2), ..drive(MIN_DEVICE_BLOCKS) };
    drive.geometry.fua = is_volatile && random.coin();
    let seed = random.bits();
    ClusterSettings {
        drive,
        rebuild_after: None,
        settle_time: SETTLE_TIME,
        replica_wait: Cell::new(Some(Duration::from_secs(60))),
        // A short log makes returning members need snapshots.
        raft: Settings { seed, log_bytes_max: 20_000, chunk_bytes: 8_000, bugs, ..Settings::default() },
        halting_bug: Cell::new(None),
        journal_blocks: 64,
        slabs: Drive::SLABS,
        cores: Cell::new(None),
        lanes: Cell::new(None),
        shifts_connections: false,
        scrub: None,
        // Without memory, an index is evicted whenever it is not in use.
        index_bytes: seed.is_multiple_of(2).then_some(0),
        faults: FaultClasses::default(),
        blocks: BLOCKS,
    }
}

/// A cluster and its operator.
pub(crate) struct Harness {
    pub(crate) cluster: Rc<Cluster>,
    pub(crate) operator: Rc<Operator>,
    /// The volume on which the steps of a script act.
    pub(crate) selected: Cell<Option<VolumeId>>,
}

impl Harness {
    pub(crate) fn new(simulation: &Simulation, settings: ClusterSettings) -> Self {
        simulation.note(format!("{settings:?}"));
        let cluster = Cluster::new(simulation, settings);
        Self { operator: Operator::new(&cluster), cluster, selected: Cell::new(None) }
    }

    pub(crate) fn random(&self) -> Random {
        self.cluster.simulation.random()
    }

    /// Forms a cluster with one machine for each entry of `nodes`, which names the pool of each drive.
    pub(crate) async fn boot(&self, nodes: &[&[&str]]) -> Result<(), String> {
        let machines: Vec<_> = nodes.iter().map(|pools| self.cluster.add_machine(pools)).collect();
        self.cluster.bootstrap(&machines[0], None);
        for machine in &machines {
            self.cluster.start(machine);
        }
        self.cluster.world.spawn(health::monitor(Rc::clone(&self.cluster)));
        self.converge(2 * CHECK_INTERVAL).await
    }

    /// Returns how long reading a whole volume may take. What its own bandwidth limit demands is not a hang.
    fn time_to_verify(&self, id: VolumeId) -> Duration {
        let state = self.cluster.state();
        let Some(volume) = state.volumes.get(&id) else { return STABLE_TIME };
        let throttled_ms = (volume.bytes * 1000).checked_div(volume.spec.io_limits.bytes_per_s);
        STABLE_TIME + Duration::from_millis(throttled_ms.unwrap_or(0))
    }

    /// Checks that a cluster without faults, in which every node may receive moves, stops moving replicas and
    /// primaries.
    pub(crate) async fn check_rest(&self) -> Result<(), String> {
        let cluster = &self.cluster;
        self.operator.release_nodes().await;
        let layout = || {
            let state = cluster.state();
            let volumes = state.volumes.iter().map(|(id, volume)| {
                let replicas = volume.segments.iter().flat_map(|segment| segment.replicas.keys().copied());
                (*id, volume.primary, Vec::from_iter(replicas))
            });
            Vec::from_iter(volumes)
        };
        let quiet_time = 2 * cluster.settings.settle_time + PASS_TIME;
        let start = cluster.world.now();
        while cluster.world.now().since(start) < REST_TIMEOUT {
            let before = layout();
            cluster.world.sleep(quiet_time).await;
            if layout() == before {
                cluster.simulation.cover("healthy clusters that came to rest");
                return Ok(());
            }
        }
        Err(format!("a healthy cluster still moves replicas or primaries after {REST_TIMEOUT:?} (C22)"))
    }

    /// Checks that the cluster converges and serves the right data, then stops it and audits its drives.
    pub(crate) async fn finish(&self) -> Result<(), String> {
        let cluster = &self.cluster;
        multipath::heal(cluster);
        cluster.simulation.note("all faults cleared");
        self.converge(Duration::ZERO).await?;
        // A move that starts after the rebalancing delay would disturb the remaining checks.
        let update = RebalanceUpdate { is_paused: Some(true), ..RebalanceUpdate::default() };
        while !self.operator.update_rebalance(update).await {
            self.converge(CHECK_INTERVAL).await?;
        }
        // Only I/O reveals a brief outage of an idle drive. The host may then have to retry after a takeover.
        for path in host::optimized_paths(cluster) {
            let limit = self.time_to_verify(path.volume);
            if timeout(&cluster.world, limit, path.verify(&mut self.random())).await.is_none() {
                return Err("I/O hangs after the last fault".to_owned());
            }
        }
        self.converge(STABLE_TIME).await?;
        for path in host::optimized_paths(cluster) {
            let limit = self.time_to_verify(path.volume);
            let verified = timeout(&cluster.world, limit, path.verify(&mut self.random())).await;
            verified
                .ok_or("I/O hangs in a converged cluster")?
                .map_err(|error| format!("I/O failed in a converged cluster: {error}"))?;
        }
        self.operator.release_nodes().await;
        let healthy = wait_until(&cluster.world, || health::false_alarm(cluster).is_none());
        timeout(&cluster.world, CONVERGENCE_TIMEOUT, healthy).await;
        if let Some(alarm) = health::false_alarm(cluster) {
            return Err(alarm);
        }
        self.converge(Duration::ZERO).await?;
        Box::pin(audit::check(cluster)).await.map_err(|error| error.to_string())
    }

    /// Waits until all operations have ended and the cluster has been converged for `stable_time`.
    pub(crate) async fn converge(&self, stable_time: Duration) -> Result<(), String> {
        let world = &self.cluster.world;
        let mut last_problem = String::new();
        let wait = async {
            let start = world.now();
            let mut since = start;
            loop {
                let pending = self.operator.pending.borrow().first().cloned();
                let mut result = liveness::check(&self.cluster);
                if let Some(operation) = pending {
                    result = Err(format!("operation has not ended: {operation}; {result:?}"));
                }
                match result {
                    Ok(()) if world.now().since(since) >= stable_time => return,
                    Ok(()) => {}
                    Err(problem) => {
                        last_problem = problem;
                        self.operator.withdraw_unsatisfiable().await;
                        self.operator.follow_remedies(world.now().since(start)).await;
                        since = world.now();
                    }
                }
                world.sleep(CHECK_INTERVAL).await;
            }
        };
        let converged = timeout(world, CONVERGENCE_TIMEOUT, wait).await;
        converged.ok_or_else(|| format!("no convergence within {CONVERGENCE_TIMEOUT:?}: {last_problem}"))
    }
}
