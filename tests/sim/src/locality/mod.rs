//! Runs in which hosts live on the storage nodes, move between them and die with them (CONTROL C72, C73).
//!
//! A run probes one rule in the quiet cluster, and continues with random moves, operations and faults. The hosts then
//! stay where they are, and their volumes must join them. The final checks of every run find lost data and leaked
//! replicas.
//!
//! | module | contents |
//! |---|---|
//! | `pod` | a workload that moves |
//! | `checker` | no move reduces the redundancy, breaks a failure domain or flattens a clone |
//! | `probes` | when the primary and the data must follow a host, and when they must not |

mod checker;
mod pod;
mod probes;

use std::rc::Rc;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::ids::VolumeId;
use ashlar_control::operator::Request;
use ashlar_control::rebalance::{Locality, RebalanceUpdate};
use ashlar_control::snapshots::{Access, SnapshotRef};
use ashlar_control::volumes::{FailureDomain, SpecPatch};
use ashlar_io::World;
use ashlar_sim::scenario::Scenario;
use ashlar_sim::{Random, RunError, Simulation};
use ashlar_volume::task::until;

use crate::drive::Drive;
use crate::fault_classes::{FaultClass, FaultSelection};
use crate::faults::Faults;
use crate::harness::{self, Cache, Harness};
use crate::media_faults::Media;
use crate::operator::{DRIVE_SETS, EAGER_REBALANCE, EAGER_SETTLE_TIME};
use crate::oracle::Oracle;
use crate::rpc::{timeout, wait_until};
use crate::{host, multipath};

pub(crate) use self::pod::{Naming, Pod};
pub(crate) use self::probes::Probes;

/// The locality delay during probes. It is longer than the primary needs to follow a host.
pub(crate) const DELAY_S: u32 = 5;

/// How long a host that keeps moving stays on each node.
pub(crate) const SHORT_STAY: Duration = Duration::from_millis(3_500);

/// What may keep a volume from following its host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    None,
    /// One node has room for part of a volume at most.
    FullNode,
    /// One volume has a snapshot, and usually a clone with a host of its own.
    Snapshot,
}

/// The `locality` scenario.
pub(crate) struct LocalityScenario;

impl Scenario for LocalityScenario {
    fn name(&self) -> &'static str {
        "locality"
    }

    fn description(&self) -> &'static str {
        "hosts that move between storage nodes and die with them: volumes follow, no needless move"
    }

    fn run(&self, simulation: &Simulation) -> Result<(), RunError> {
        let mut random = simulation.random();
        let mut settings = harness::settings(Cache::Random, simulation.bugs(), &mut random);
        settings.rebuild_after = random.pick(&[Some(3), Some(8), None]).map(Duration::from_secs);
        if random.coin() {
            settings.settle_time = EAGER_SETTLE_TIME;
        }
        let classes = [FaultClass::Fua, FaultClass::ClockJump, FaultClass::Zones].into_iter().collect();
        settings.faults = FaultSelection::Subset(classes).draw(&mut random);
        let obstacle =
            *random.pick(&[Obstacle::None, Obstacle::None, Obstacle::FullNode, Obstacle::Snapshot]);
        if obstacle == Obstacle::Snapshot {
            settings.slabs = Drive::SNAPSHOT_SLABS;
        }
        let oracle = Oracle::new(settings.blocks + 2);
        let harness = Harness::new(simulation, settings);
        harness.cluster.oracle.replace(Some(oracle));
        simulation
            .run(async move {
                let probes = Probes::new(&harness);
                Run { harness: &harness, probes, obstacle, pods: Vec::new(), random }.run().await
            })?
            .map_err(RunError::Failed)
    }
}

struct Run<'a> {
    harness: &'a Harness,
    probes: Probes<'a>,
    obstacle: Obstacle,
    pods: Vec<Rc<Pod>>,
    random: Random,
}

impl Run<'_> {
    async fn run(mut self) -> Result<(), String> {
        let Harness { cluster, operator, .. } = self.harness;
        let volumes = self.set_up().await?;
        let mut filler = None;
        if self.obstacle == Obstacle::FullNode {
            let machine = self.any_machine();
            filler = Some(self.probes.fill(machine, self.random.below(4)).await?);
            cluster.simulation.cover("runs with a full node");
        }
        self.harness.converge(Duration::ZERO).await?;
        let workload = host::run_workload(cluster, 400, self.random.fork());
        let events = async {
            self.probe(&volumes).await?;
            self.disturb().await;
            Ok::<(), String>(())
        };
        until(workload, events).await.unwrap_or(Ok(()))?;
        multipath::heal(cluster);
        self.harness.converge(Duration::ZERO).await?;
        for pod in &self.pods {
            if !pod.host().is_running() {
                pod.move_to(pod.machine());
            }
            if !self.random.one_in(4) {
                let locality = cluster.state().volumes[&pod.volume].spec.locality;
                operator
                    .propose(Command::update_volume(
                        pod.volume,
                        SpecPatch { locality: Some(locality), ..SpecPatch::default() },
                    ))
                    .await;
            }
        }
        operator.release_nodes().await;
        self.probes.check_rest(&self.pods).await?;
        if let Some(filler) = filler {
            // The final checks would write to all its extents.
            operator.delete_volume(filler).await;
        }
        self.harness.finish().await
    }

    fn any_machine(&mut self) -> usize {
        self.random.index(self.harness.cluster.machines().len())
    }

    fn other_machine(&mut self, machine: usize) -> usize {
        let count = self.harness.cluster.machines().len();
        (machine + 1 + self.random.index(count - 1)) % count
    }

    /// Returns the volumes that get a host. The first follows it.
    async fn set_up(&mut self) -> Result<Vec<VolumeId>, String> {
        let Harness { cluster, operator, .. } = self.harness;
        let random = &mut self.random;
        let nodes = *random.pick(&[3, 3, 3, 4, 4, 5]);
        let has_two_pools = self.obstacle != Obstacle::FullNode && random.one_in(6);
        self.harness.boot(&vec![DRIVE_SETS[if has_two_pools { 2 } else { 0 }]; nodes]).await?;
        let is_eager = cluster.settings.settle_time == EAGER_SETTLE_TIME;
        let rebalance = if is_eager { EAGER_REBALANCE } else { RebalanceUpdate::default() };
        let update = RebalanceUpdate { locality_delay_s: Some(DELAY_S), ..rebalance };
        if !operator.update_rebalance(update).await {
            return Err("failed to set the locality delay".to_owned());
        }
        let mut volumes = Vec::new();
        for index in 0..random.between(1, 3) {
            let replicas = *random.pick(&[1, 2, 2, 2, 3]);
            // Three nodes are in two zones.
            let uses_zones = cluster.settings.faults.has(FaultClass::Zones) && (replicas < 3 || nodes > 3);
            let domain =
                if uses_zones { FailureDomain::Topology("zone".to_owned()) } else { FailureDomain::Node };
            let mut request = operator.create_request_in_any_mode(replicas, Some(domain), random);
            let Request::CreateVolume { volume, new } = &mut request else { unreachable!("not a creation") };
            if index > 0 && random.one_in(5) {
                new.spec.locality = Some(Locality::Off);
            }
            volumes.push(*volume);
            if !operator.execute(&request).await {
                return Err("failed to create a volume in a new cluster".to_owned());
            }
        }
        self.harness.converge(Duration::ZERO).await?;
        // Unwritten segments move without a copy.
        for path in host::optimized_paths(cluster) {
            _ = path.fill(random).await;
        }
        if self.obstacle == Obstacle::Snapshot {
            let volume = *random.pick(&volumes);
            if let Some(snapshot) = operator.snapshot(&[volume], 0).await
                && !random.one_in(4)
                && let Some(clone) =
                    operator.clone_snapshot(SnapshotRef { volume, snapshot }, Access::ReadWrite).await
            {
                cluster.simulation.cover("clones with a host");
                volumes.push(clone);
            }
        }
        Ok(volumes)
    }

    fn start_pod(&mut self, volume: VolumeId, machine: usize) -> Rc<Pod> {
        let naming = *self.random.pick(&[Naming::PerMachine, Naming::Fixed]);
        let pod = Pod::start(&self.harness.cluster, volume, machine, naming);
        self.pods.push(Rc::clone(&pod));
        pod
    }

    /// Starts a pod for each volume, and probes a rule with the first.
    async fn probe(&mut self, volumes: &[VolumeId]) -> Result<(), String> {
        let cluster = &self.harness.cluster;
        for &volume in &volumes[1..] {
            let machine = self.any_machine();
            self.start_pod(volume, machine);
        }
        let volume = volumes[0];
        let machines = 0..cluster.machines().len();
        let holders = Vec::from_iter(machines.filter(|machine| self.probes.has_data(volume, *machine)));
        // Rebalancing could take the data away before the host arrives.
        let stays_put = cluster.settings.settle_time != EAGER_SETTLE_TIME;
        if stays_put && let [.., first, second] = holders[..] {
            let pod = self.start_pod(volume, first);
            return self.probes.die_with_primary(&pod, second).await;
        }
        let first = self.any_machine();
        let second = self.other_machine(first);
        let pod = self.start_pod(volume, first);
        match self.random.below(3) {
            0 => {
                let third = self.other_machine(second);
                self.probes.wander(&pod, &[second, third, second], SHORT_STAY).await
            }
            1 => self.probes.migrate_slowly(&pod, second).await,
            _ => self.probes.move_primary_away(&pod, second).await,
        }
    }

    /// Starts random moves, operations and faults, and waits until the faults have cleared.
    async fn disturb(&mut self) {
        let Harness { cluster, operator, .. } = self.harness;
        // With a short delay, more replicas move between the faults.
        let locality_delay_s = Some(*self.random.pick(&[1, 1, 2, DELAY_S]));
        let rebalance = if self.random.coin() { RebalanceUpdate::default() } else { EAGER_REBALANCE };
        operator.update_rebalance(RebalanceUpdate { locality_delay_s, ..rebalance }).await;
        let faults = Faults::new(cluster, &Media::new(cluster));
        for _ in 0..self.random.between(5, 12) {
            // Copies and switchovers take only milliseconds, so most events aim at the next configuration change.
            let max_ms = *self.random.pick(&[20, 3_000, 9_000]);
            let delay = Duration::from_millis(self.random.below(max_ms));
            timeout(&cluster.world, delay, cluster.changed.notified()).await;
            host::submit(cluster, self.random.below(8), &mut self.random);
            timeout(&cluster.world, delay, cluster.simulation.after_steps(self.random.below(400))).await;
            match self.random.below(16) {
                0..4 => faults.inject(self.random.fork()),
                4 => operator.move_volume(&mut self.random),
                5 => {
                    let machine = cluster.machine(self.any_machine());
                    operator.spawn_removal(format!("drain {}", machine.name), async move |operator| {
                        operator.drain(&machine).await;
                    });
                }
                // Few moves would otherwise meet a fault.
                6..8 => operator
                    .spawn("release nodes".to_owned(), async |operator| operator.release_nodes().await),
                _ => self.act_on_pod(),
            }
            self.reschedule();
        }
        wait_until(&cluster.world, || faults.are_cleared()).await;
    }

    fn act_on_pod(&mut self) {
        let Harness { cluster, operator, .. } = self.harness;
        let pod = Rc::clone(self.random.pick(&self.pods));
        let machine = self.other_machine(pod.machine());
        let duration = Duration::from_millis(self.random.below(10_000));
        match self.random.below(8) {
            // A machine without a process may have no power.
            0..5 if cluster.machine(machine).process().is_none() => pod.stop(),
            0..3 => pod.move_to(machine),
            3 | 4 => {
                let source = pod.start_migration(machine);
                operator.spawn(format!("migrate the host of {}", pod.volume), async move |operator| {
                    operator.cluster.world.sleep(duration).await;
                    pod.disconnect(&source);
                });
            }
            _ => {
                let victim = cluster.machine(pod.machine());
                if pod.host().is_running() && self.probes.is_local(&pod) {
                    cluster.simulation.cover("hosts that died with their primary");
                }
                cluster.cut_power(&victim);
                operator.spawn(format!("restore the power of {}", victim.name), async move |operator| {
                    operator.cluster.world.sleep(duration).await;
                    operator.cluster.start(&victim);
                });
            }
        }
    }

    /// Restarts some of the pods that have ended.
    fn reschedule(&mut self) {
        for pod in self.pods.clone() {
            let machine = self.any_machine();
            let is_up = self.harness.cluster.machine(machine).process().is_some();
            if !pod.host().is_running() && is_up && self.random.coin() {
                pod.move_to(machine);
            }
        }
    }
}
