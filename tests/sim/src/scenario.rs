//! The phases of a cluster run.

use std::rc::Rc;
use std::time::Duration;

use ashlar_control::raft::Settings;
use ashlar_io::World;
use ashlar_sim::disk::DeviceSettings;
use ashlar_sim::scenario::Scenario;
use ashlar_sim::{Random, RunError, Simulation};
use ashlar_store::format::layout::MIN_DEVICE_BLOCKS;
use ashlar_volume::task::until;

use crate::cluster::{Cluster, ClusterSettings};
use crate::faults::Faults;
use crate::operator::{DRIVE_SETS, NODES_MAX, Operator};
use crate::rpc::{timeout, wait_until};
use crate::{audit, host, liveness};

/// Virtual time within which a cluster without faults must converge.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// How long the cluster must stay converged at the end. Longer than any failure detection timeout.
const STABLE_TIME: Duration = Duration::from_secs(6);

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The mix of events in a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    /// One to five nodes and several volumes, with as many operations as faults.
    Operations,
    /// Three nodes and one busy volume, with faults and switchovers in quick succession.
    Failover,
}

/// A whole-cluster scenario.
#[derive(Debug, Clone, Copy)]
pub struct ClusterScenario {
    /// The mix of events.
    pub profile: Profile,
    /// A bug to inject into the control plane.
    pub control_bug: Option<ashlar_control::Bug>,
}

impl Scenario for ClusterScenario {
    fn name(&self) -> &'static str {
        match self.profile {
            Profile::Operations => "cluster",
            Profile::Failover => "failover",
        }
    }

    fn description(&self) -> &'static str {
        match self.profile {
            Profile::Operations => {
                "one to five whole nodes with a random operator and faults: D1-D5, liveness"
            }
            Profile::Failover => "three whole nodes and a busy volume with rapid failovers: D1-D5, liveness",
        }
    }

    fn run(&self, simulation: &Simulation) -> Result<(), RunError> {
        let mut random = simulation.random();
        let drive = if random.one_in(3) { DeviceSettings::volatile } else { DeviceSettings::durable };
        let settings = ClusterSettings {
            drive: DeviceSettings { late_max: Duration::from_secs(2), ..drive(MIN_DEVICE_BLOCKS) },
            rebuild_after: random.pick(&[Some(3), Some(8), None]).map(Duration::from_secs),
            // A short log makes returning members need snapshots.
            raft: Settings {
                seed: random.bits(),
                log_bytes_max: 20_000,
                chunk_bytes: 8_000,
                bug: self.control_bug,
                ..Settings::default()
            },
        };
        simulation.note(format!("{settings:?}"));
        let cluster = Cluster::new(simulation, settings);
        let run = Run { operator: Operator::new(&cluster), cluster, profile: self.profile, random };
        simulation.run(run.run())?.map_err(RunError::Failed)
    }
}

impl ClusterScenario {
    /// Returns the scenario without an injected control plane bug.
    pub const fn new(profile: Profile) -> Self {
        Self { profile, control_bug: None }
    }
}

struct Run {
    cluster: Rc<Cluster>,
    operator: Rc<Operator>,
    profile: Profile,
    random: Random,
}

impl Run {
    async fn run(mut self) -> Result<(), String> {
        self.set_up().await?;
        let (cluster, mut random) = (Rc::clone(&self.cluster), self.random.fork());
        // Some runs have almost no I/O, so that failures must be detected without it.
        let interval_ms =
            if self.profile == Profile::Failover { 60 } else { *random.pick(&[100, 300, 5_000]) };
        let workload = async {
            loop {
                host::submit(&cluster, 1, &mut random);
                cluster.world.sleep(Duration::from_millis(random.below(interval_ms))).await;
            }
        };
        until(workload, self.disturb()).await;
        cluster.simulation.note("all faults cleared");
        self.converge(Duration::ZERO).await?;
        // Only I/O reveals a brief outage of an idle drive. The host may then have to retry after a takeover.
        for path in host::optimized_paths(&cluster) {
            timeout(&cluster.world, STABLE_TIME, path.verify(&mut self.random))
                .await
                .map(drop)
                .ok_or("I/O hangs after the last fault")?;
        }
        self.converge(STABLE_TIME).await?;
        for path in host::optimized_paths(&cluster) {
            let verified = timeout(&cluster.world, STABLE_TIME, path.verify(&mut self.random)).await;
            verified
                .ok_or("I/O hangs in a converged cluster")?
                .map_err(|error| format!("I/O failed in a converged cluster: {error}"))?;
        }
        self.converge(Duration::ZERO).await?;
        audit::check(&cluster).await.map_err(|error| error.to_string())
    }

    async fn set_up(&mut self) -> Result<(), String> {
        let Self { cluster, random, profile, .. } = self;
        let (nodes, drive_sets, volumes) = match profile {
            Profile::Operations => (random.between(1, NODES_MAX as u64), &DRIVE_SETS[..], 2),
            Profile::Failover => (3, &DRIVE_SETS[..1], 1),
        };
        let machines: Vec<_> = (0..nodes)
            .map(|_| cluster.add_machine(drive_sets[random.index(drive_sets.len())], random))
            .collect();
        cluster.bootstrap(&machines[0], None);
        machines.iter().for_each(|machine| cluster.start(machine));
        self.converge(2 * CHECK_INTERVAL).await?;
        let domains = if nodes == 1 { self.cluster.state().pools.len() as u64 } else { nodes };
        for _ in 0..volumes {
            let replica_count = self.random.between(2, 3).min(domains) as u32;
            self.operator.execute(&self.operator.create_request(replica_count, None, &mut self.random)).await;
        }
        if self.cluster.state().volumes.is_empty() {
            return Err("failed to create a volume in a new cluster".to_owned());
        }
        self.operator.back_up_or_restore(&mut self.random);
        self.converge(Duration::ZERO).await
    }

    /// Starts random faults and operations, and waits until the faults have cleared.
    async fn disturb(&mut self) {
        let Self { cluster, operator, random, profile } = self;
        let faults = Faults::new(cluster);
        for _ in 0..random.between(5, 25) {
            let max_ms = *random.pick(&[20, 1_500, 5_000]);
            let delay = Duration::from_millis(random.below(max_ms));
            // Takeovers and resyncs take only milliseconds, so aim half of the events at the next configuration change.
            if random.coin() {
                cluster.world.sleep(delay).await
            } else {
                _ = timeout(&cluster.world, delay, cluster.changed.notified()).await
            }
            host::submit(cluster, random.below(12), random);
            timeout(&cluster.world, delay, cluster.simulation.after_steps(random.below(400))).await;
            match (*profile, random.below(20)) {
                (Profile::Operations, 0..10) => operator.act(random),
                (Profile::Failover, 0..5) => operator.move_volume(random),
                (Profile::Failover, 5) => operator.back_up_or_restore(random),
                _ => faults.inject(random.fork()),
            }
        }
        wait_until(&cluster.world, || faults.are_cleared()).await;
    }

    /// Waits until all operations have ended and the cluster has been converged for `stable_time`.
    async fn converge(&self, stable_time: Duration) -> Result<(), String> {
        let (world, mut last_problem) = (&self.cluster.world, String::new());
        let wait = async {
            let mut since = world.now();
            loop {
                let pending = self.operator.pending.borrow().first().cloned();
                let result = match (pending, liveness::check(&self.cluster)) {
                    (Some(operation), result) => {
                        Err(format!("operation has not ended: {operation}; {result:?}"))
                    }
                    (None, result) => result,
                };
                match result {
                    Ok(()) if world.now().since(since) >= stable_time => return,
                    Ok(()) => {}
                    Err(problem) => {
                        last_problem = problem;
                        self.operator.withdraw_unsatisfiable().await;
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
