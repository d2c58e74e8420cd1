//! Scripted three-node scenarios for known replication pitfalls (design §7). The order of events is fixed and their
//! timing is random. The workload runs throughout.

use std::time::Duration;

use ashlar_io::World;

use super::fake_control_plane::FakeControlPlane;
use super::{Cluster, ControlPlaneFactory, MACHINES, run_steps};
use crate::executor::{RunError, Simulation};
use crate::random::Random;
use crate::scenario::Scenario;

/// Timeout for each condition that a script waits for.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// See [`super::Inner::think_time_us`].
const THINK_TIME_US: u64 = 6_000;

/// A scripted failure scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Case {
    /// Delayed writes of the old primary arrive after failover, five times in a row.
    LateWrites,
    /// Stale replicas return while the only up-to-date replica is down, and must not serve.
    StaleReplica,
    /// All nodes repeatedly crash during writes, leaving different data under the same epoch.
    EqualEpochs,
    /// A write reaches only one of two backups. The old primary resyncs during a second failover between them.
    ThirdParty,
    /// The source or destination of a resync crashes at a random step.
    CrashInResync,
    /// A replica repeatedly crashes at later and later steps of its resync.
    Flapping,
    /// The new primary crashes during its takeover.
    SecondFailure,
    /// Nodes lose power with unflushed overwrites, and only one returns at first.
    Unflushed,
    /// A canceled addition reaches the control plane late, and the added replica is then the only survivor.
    LateAddition,
    /// The volume is deleted while a node is offline, and the node then returns.
    Deleted,
}

impl Case {
    /// All cases.
    pub const ALL: [Self; 10] = [
        Self::LateWrites,
        Self::StaleReplica,
        Self::EqualEpochs,
        Self::ThirdParty,
        Self::CrashInResync,
        Self::Flapping,
        Self::SecondFailure,
        Self::Unflushed,
        Self::LateAddition,
        Self::Deleted,
    ];

    /// Runs the case with the control plane created by `factory`.
    ///
    /// # Errors
    /// Fails if a check fails or the run does not finish.
    pub fn run_with(self, simulation: &Simulation, factory: ControlPlaneFactory<'_>) -> Result<(), RunError> {
        let mut random = simulation.random();
        let is_volatile = self == Case::Unflushed || random.one_in(3);
        let cluster = Cluster::new(simulation, is_volatile, factory, &mut random);
        // Scripts run for a long time and depend on timing rather than load, so slow down the workload.
        cluster.think_time_us.set(THINK_TIME_US);
        cluster.clone().run(async move {
            (0..MACHINES).for_each(|machine| cluster.start(machine, &mut random));
            cluster.promote_random(&mut random);
            let mut script = Script { cluster: &cluster, random: &mut random };
            script.all_in_sync().await;
            script.run(self).await;
            if self != Case::Deleted {
                cluster.heal(&mut random).await;
            }
        })
    }
}

impl Scenario for Case {
    fn name(&self) -> &'static str {
        match self {
            Self::LateWrites => "late-writes",
            Self::StaleReplica => "stale-replica",
            Self::EqualEpochs => "equal-epochs",
            Self::ThirdParty => "third-party",
            Self::CrashInResync => "resync-crash",
            Self::Flapping => "flapping",
            Self::SecondFailure => "second-failure",
            Self::Unflushed => "unflushed",
            Self::LateAddition => "late-addition",
            Self::Deleted => "deleted",
        }
    }

    fn description(&self) -> &'static str {
        match self {
            Self::LateWrites => "writes of an old primary arrive after failover, five times in a row",
            Self::StaleReplica => "stale replicas return before the up-to-date one and must not serve",
            Self::EqualEpochs => "all nodes crash during writes, leaving different data under the same epoch",
            Self::ThirdParty => "an old primary resyncs during a failover between two replicas that differed",
            Self::CrashInResync => "the source, the destination or both crash during a resync",
            Self::Flapping => "a replica crashes at every step of its resync",
            Self::SecondFailure => "the new primary crashes during its takeover",
            Self::Unflushed => "power loss with unflushed overwrites; only one node returns at first: R3",
            Self::LateAddition => "a canceled in-sync set addition reaches the control plane late: R2, R15",
            Self::Deleted => "a replica of a deleted volume returns and is freed: R10",
        }
    }

    fn run(&self, simulation: &Simulation) -> Result<(), RunError> {
        self.run_with(simulation, &FakeControlPlane::create)
    }
}

struct Script<'a> {
    cluster: &'a Cluster,
    random: &'a mut Random,
}

impl Script<'_> {
    async fn run(&mut self, case: Case) {
        match case {
            Case::LateWrites => self.late_writes().await,
            Case::StaleReplica => self.stale_replica().await,
            Case::EqualEpochs => self.equal_epochs().await,
            Case::ThirdParty => self.third_party().await,
            Case::CrashInResync => self.crash_in_resync().await,
            Case::Flapping => self.flapping().await,
            Case::SecondFailure => self.second_failure().await,
            Case::Unflushed => self.unflushed().await,
            Case::LateAddition => self.late_addition().await,
            Case::Deleted => self.deleted().await,
        }
    }

    async fn late_writes(&mut self) {
        for _ in 0..5 {
            let old = self.primary().await;
            self.steps(2_000).await;
            let is_switchover = self.random.coin();
            if let Some(primary) = self.cluster.primary().filter(|_| is_switchover) {
                primary.switchover_requested.set(true);
                self.pause(70).await;
            }
            self.cluster.isolate(old, self.random);
            if self.random.coin() {
                self.cluster.control_plane.partition(old);
            }
            if !is_switchover {
                self.steps(500).await;
            }
            self.cluster.promote(other_than(old, self.random));
            self.wait_for_new_primary(old).await;
            self.steps(2_000).await;
            self.cluster.network.heal();
            self.cluster.control_plane.heal();
            self.steps(2_000).await;
            self.all_in_sync().await;
        }
    }

    async fn stale_replica(&mut self) {
        let last = self.primary().await;
        let others: Vec<usize> = (0..MACHINES).filter(|machine| *machine != last).collect();
        others.iter().for_each(|machine| self.cluster.kill(*machine, self.random));
        self.wait("only one replica is in sync", |cluster| cluster.control_plane.config().members.len() == 1)
            .await;
        self.cluster.simulation.world().sleep(Duration::from_millis(self.random.between(100, 5_000))).await;
        self.cluster.kill(last, self.random);
        others.iter().for_each(|machine| self.cluster.start(*machine, self.random));
        for _ in 0..5 {
            self.cluster.promote_random(self.random);
            self.steps(2_000).await;
            if self.cluster.newest_primary().is_some() {
                self.cluster.fail("a stale replica is serving the volume");
            }
        }
        self.cluster.start(last, self.random);
        self.cluster.promote_random(self.random);
        self.steps(3_000).await;
    }

    async fn equal_epochs(&mut self) {
        for _ in 0..self.random.between(2, 6) {
            self.steps(3_000).await;
            (0..MACHINES).for_each(|machine| self.cluster.kill(machine, self.random));
            (0..MACHINES).for_each(|machine| self.cluster.start(machine, self.random));
            self.cluster.promote_random(self.random);
        }
    }

    async fn third_party(&mut self) {
        let old = self.primary().await;
        let (reached, missed) = two_others(old, self.random);
        self.steps(2_000).await;
        self.cluster.network.partition(old, missed);
        self.steps(500).await;
        self.cluster.kill(old, self.random);
        self.cluster.network.heal();
        self.cluster.promote(missed);
        self.wait_for_new_primary(old).await;
        self.cluster.start(old, self.random);
        self.steps(6_000).await;
        self.cluster.kill(missed, self.random);
        self.cluster.promote(reached);
        self.steps(3_000).await;
        self.cluster.start(missed, self.random);
        self.steps(3_000).await;
    }

    async fn crash_in_resync(&mut self) {
        for _ in 0..self.random.between(1, 4) {
            let source = self.primary().await;
            let (returning, third) = two_others(source, self.random);
            self.cluster.kill(returning, self.random);
            self.wait("the replica is out of sync", |cluster| !cluster.is_in_sync(returning)).await;
            self.steps(5_000).await;
            self.cluster.start(returning, self.random);
            self.steps(8_000).await;
            match self.random.below(3) {
                0 => self.cluster.kill(returning, self.random),
                1 => self.cluster.kill(source, self.random),
                _ => {
                    self.cluster.kill(source, self.random);
                    self.cluster.kill(returning, self.random);
                }
            }
            if self.cluster.is_in_sync(third) {
                self.cluster.promote(third);
            }
            self.steps(3_000).await;
            (0..MACHINES).for_each(|machine| self.cluster.start(machine, self.random));
            self.all_in_sync().await;
        }
    }

    async fn flapping(&mut self) {
        let source = self.primary().await;
        let flaps = other_than(source, self.random);
        let mut steps = 0;
        for _ in 0..25 {
            self.cluster.kill(flaps, self.random);
            self.steps(300).await;
            self.cluster.start(flaps, self.random);
            steps += self.random.between(1, 400);
            self.cluster.simulation.after_steps(steps).await;
        }
    }

    async fn second_failure(&mut self) {
        for _ in 0..self.random.between(1, 5) {
            let first = self.primary().await;
            let (second, third) = two_others(first, self.random);
            self.steps(2_000).await;
            self.cluster.kill(first, self.random);
            self.cluster.promote(second);
            self.steps(3_000).await;
            self.cluster.kill(second, self.random);
            if self.cluster.is_in_sync(third) {
                self.cluster.promote(third);
            }
            self.steps(3_000).await;
            (0..MACHINES).for_each(|machine| self.cluster.start(machine, self.random));
            self.all_in_sync().await;
        }
    }

    async fn unflushed(&mut self) {
        for _ in 0..2 {
            let primary = self.primary().await;
            let (first, other) = two_others(primary, self.random);
            self.steps(3_000).await;
            self.cluster.kill(first, self.random);
            self.cluster.start(first, self.random);
            self.cluster.kill(other, self.random);
            if self.random.coin() {
                self.cluster.kill(primary, self.random);
            } else {
                self.cluster.isolate(primary, self.random);
            }
            self.cluster.promote(first);
            self.steps(3_000).await;
            self.cluster.network.heal();
            (0..MACHINES).for_each(|machine| self.cluster.start(machine, self.random));
            self.all_in_sync().await;
        }
    }

    async fn late_addition(&mut self) {
        let primary = self.primary().await;
        let (returning, third) = two_others(primary, self.random);
        self.cluster.kill(returning, self.random);
        self.wait("the replica is out of sync", |cluster| !cluster.is_in_sync(returning)).await;
        self.cluster.control_plane.partition(primary);
        self.cluster.start(returning, self.random);
        let before = self.cluster.control_plane.delayed_count();
        self.wait("an addition request is delayed", |cluster| cluster.control_plane.delayed_count() > before)
            .await;
        self.pause(500).await;
        self.cluster.control_plane.heal();
        self.pause(500).await;
        self.cluster.kill(returning, self.random);
        self.wait("the replica is out of sync again", |cluster| !cluster.is_in_sync(returning)).await;
        self.pause(5_000).await;
        self.cluster.kill(primary, self.random);
        self.cluster.kill(third, self.random);
        self.cluster.start(returning, self.random);
        self.cluster.promote_random(self.random);
        if self.cluster.primary().is_some() && !self.cluster.is_volatile {
            // A promoted replica must have all data. With volatile caches it would wait for the others instead.
            self.primary().await;
            self.steps(3_000).await;
        }
    }

    async fn deleted(&mut self) {
        self.steps(5_000).await;
        let offline = self.random.index(MACHINES);
        self.cluster.kill(offline, self.random);
        self.steps(5_000).await;
        self.cluster.control_plane.delete();
        self.wait("running nodes have freed the volume", |cluster| {
            (0..MACHINES).all(|machine| machine == offline || cluster.is_free(machine))
        })
        .await;
        self.cluster.start(offline, self.random);
        self.wait("the returning node has freed the volume", |cluster| cluster.is_free(offline)).await;
    }

    /// Sleeps for up to `limit` milliseconds.
    async fn pause(&mut self, limit: u64) {
        self.cluster.simulation.world().sleep(Duration::from_millis(self.random.below(limit))).await;
    }

    /// Waits for up to `limit` steps.
    async fn steps(&mut self, limit: u64) {
        run_steps(self.cluster, limit, self.random).await;
    }

    /// Waits until the volume is served and returns the primary's machine.
    async fn primary(&mut self) -> usize {
        self.wait("the volume is served", |cluster| cluster.serving().is_some()).await;
        self.cluster.control_plane.config().primary.map_or(0, |primary| primary.machine)
    }

    async fn wait_for_new_primary(&mut self, old: usize) {
        let has_moved = |cluster: &Cluster| {
            let primary = cluster.control_plane.config().primary;
            cluster.serving().is_some() && primary.is_some_and(|primary| primary.machine != old)
        };
        self.wait("a different primary serves the volume", has_moved).await;
    }

    async fn all_in_sync(&mut self) {
        self.wait("all replicas are in sync", |cluster| cluster.converged().is_some()).await;
    }

    async fn wait(&mut self, description: &str, condition: impl Fn(&Cluster) -> bool) {
        let world = self.cluster.simulation.world();
        let until = world.now() + WAIT_TIMEOUT;
        while !condition(self.cluster) {
            if world.now() > until {
                return self.cluster.fail(format!("timed out waiting until {description}"));
            }
            self.cluster.ensure_primary(self.random);
            world.sleep(Duration::from_millis(5)).await;
        }
    }
}

fn other_than(machine: usize, random: &mut Random) -> usize {
    two_others(machine, random).0
}

fn two_others(machine: usize, random: &mut Random) -> (usize, usize) {
    let (one, other) = ((machine + 1) % MACHINES, (machine + 2) % MACHINES);
    if random.coin() { (one, other) } else { (other, one) }
}
