//! Full links, flapping links and the loss of one of two networks, for the `network` scenario.
//!
//! Hosts write in bursts, each of which the links can carry in a known time. A steady queue of the same size would let
//! single requests wait much longer, and the health checks could not tell that from an outage.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::rebalance::RebalanceUpdate;
use ashlar_control::state::{EXTENT_BYTES, State};
use ashlar_io::{BLOCK_BYTES, World};
use ashlar_sim::network::{Bandwidth, Component, Subnet};
use ashlar_sim::value::Value;
use ashlar_sim::{Random, SimWorld};
use ashlar_store::EXTENT_BLOCKS;
use ashlar_volume::data_core::IoError;
use ashlar_volume::task::until;
use futures_util::future::{join, join_all};

use crate::cluster::Cluster;
use crate::harness::Harness;
use crate::rpc::{run_in, timeout, wait_until};
use crate::trace::describe;
use crate::{health, host};

/// Blocks per extent that hosts use. Enough for two of the largest requests.
pub(crate) const BLOCKS: u64 = 2 * REQUEST_BLOCKS_MAX;

const REQUEST_BLOCKS_MAX: u64 = SimWorld::MAX_BUFFER_BLOCKS as u64;

/// The largest request takes 65 to 260 ms, as 1 MiB does at 30 to 130 Mbit/s.
const BYTES_PER_SECOND: [u64; 3] = [500_000, 1_000_000, 2_000_000];

/// Longer than it takes to detect a gray failure.
const LOAD_TIME: Duration = Duration::from_secs(22);

/// A burst that outlasts the timeout of a replica, but does not yet count as an outage.
const LONG_BURST: Duration = Duration::from_millis(5_500);
const SHORT_BURST: Duration = Duration::from_secs(1);

const WRITE_INTERVAL: Duration = Duration::from_millis(200);

/// How long the loss of one of two networks may delay a write.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Time for all connections to return to the preferred subnet, and for the conditions to clear.
const RETURN_TIMEOUT: Duration = Duration::from_secs(120);

/// What hosts do while links fail.
#[derive(Debug, Clone, Copy)]
enum Load {
    /// Small requests only. A few large ones take longer than [`PAUSE_MAX`] on the slowest links, without any fault.
    Light,
    /// Bursts without a break, each of which keeps a link busy for this long.
    Saturating(Duration),
}

#[derive(Clone)]
pub(crate) struct NetworkFaults {
    cluster: Rc<Cluster>,
    bandwidth: Bandwidth,
}

impl NetworkFaults {
    /// Chooses the networks of a cluster that has no machines yet.
    pub(crate) fn new(cluster: &Rc<Cluster>, random: &mut Random) -> Self {
        if !random.one_in(3) {
            cluster.network.add_second_subnet();
        }
        let bytes_per_second = *random.pick(&BYTES_PER_SECOND);
        let queue_ms = *random.pick(&[5, 20, 100]);
        let bandwidth = Bandwidth {
            bytes_per_second,
            queue_bytes: bytes_per_second * queue_ms / 1000,
            send_queue_bytes: *random.pick(&[64 << 10, 256 << 10, 4 << 20]),
        };
        Self { cluster: Rc::clone(cluster), bandwidth }
    }

    pub(crate) fn limit_bandwidth(&self) {
        self.set_bandwidth(Some(self.bandwidth));
    }

    /// The time limits of the final checks assume fast links.
    pub(crate) fn remove_limits(&self) {
        self.set_bandwidth(None);
    }

    fn set_bandwidth(&self, bandwidth: Option<Bandwidth>) {
        let network = &self.cluster.network;
        for machine in self.cluster.machines() {
            for &subnet in network.subnets() {
                network.set_bandwidth(machine.index, subnet, bandwidth);
            }
        }
    }

    /// Fills the links, breaks one of two subnets, or both. Fails unless all I/O succeeds and nothing else changes.
    pub(crate) async fn check_tolerance(&self, harness: &Harness, random: &mut Random) -> Result<(), String> {
        let update = RebalanceUpdate { is_paused: Some(true), ..RebalanceUpdate::default() };
        while !harness.operator.update_rebalance(update).await {
            harness.operator.pause().await;
        }
        harness.converge(Duration::from_secs(1)).await?;
        let cluster = &self.cluster;
        let before = cluster.state();
        let disruption = Cell::new(None);
        let watch = async {
            loop {
                if let Some(found) = find_disruption(&before, &cluster.state()) {
                    disruption.set(Some(found));
                    return;
                }
                timeout(&cluster.world, Duration::from_millis(100), cluster.changed.notified()).await;
            }
        };
        let result = until(watch, self.run_tolerated(random)).await;
        match disruption.take() {
            Some(found) => Err(format!("{found}, although a network worked all the time")),
            None => result.expect("only a disruption ends the watch"),
        }
    }

    async fn run_tolerated(&self, random: &mut Random) -> Result<(), String> {
        let cluster = &self.cluster;
        if cluster.network.subnets().len() == 1 {
            cluster.simulation.cover("runs with only full links");
            let load = Load::Saturating(*random.pick(&[SHORT_BURST, LONG_BURST, LONG_BURST]));
            return self.write_during(cluster.world.sleep(LOAD_TIME), load, random).await;
        }
        let load =
            *random.pick(&[Load::Light, Load::Saturating(SHORT_BURST), Load::Saturating(3 * SHORT_BURST)]);
        cluster.simulation.cover(match load {
            Load::Light => "runs that lose one of two networks under a light load",
            Load::Saturating(_) => "runs that lose one of two networks with full links",
        });
        let subnet = if random.one_in(5) { Subnet::Second } else { Subnet::First };
        let failures = self.fail_components(vec![subnet], random.fork());
        self.write_during(failures, load, random).await?;
        let is_healthy = wait_until(&cluster.world, || health::false_alarm(cluster).is_none());
        // The final checks report a condition that remains.
        let returned = async {
            timeout(&cluster.world, RETURN_TIMEOUT, is_healthy).await;
        };
        self.write_during(returned, Load::Light, random).await
    }

    /// Lets links of all subnets fail and flap, in half of the runs while they are full. Writes may fail meanwhile.
    pub(crate) async fn disturb(&self, mut random: Random) {
        let cluster = &self.cluster;
        cluster.simulation.cover("runs with flapping links and other faults");
        let failures = self.fail_components(cluster.network.subnets().to_vec(), random.fork());
        let load = if random.coin() { Load::Light } else { Load::Saturating(SHORT_BURST) };
        let writes = async {
            loop {
                // A task of its own records the outcome of a write that outlasts the faults.
                let faults = self.clone();
                let mut random = random.fork();
                run_in(&cluster.world, async move { faults.write(load, &mut random).await }).await;
                cluster.world.sleep(WRITE_INTERVAL).await;
            }
        };
        until(writes, failures).await;
    }

    /// Lets a few cables and switches of `subnets` fail, at overlapping times. All work again afterwards.
    async fn fail_components(&self, subnets: Vec<Subnet>, mut random: Random) {
        let machines = self.cluster.machines();
        let mut failures = Vec::new();
        for _ in 0..random.between(1, 2 * subnets.len() as u64) {
            let subnet = *random.pick(&subnets);
            let component = if random.one_in(4) {
                Component::Switch(subnet)
            } else {
                Component::Cable(random.pick(&machines).index, subnet)
            };
            failures.push(self.fail(component, random.fork()));
        }
        join_all(failures).await;
    }

    /// Breaks a component once for a long time, or repeatedly.
    async fn fail(&self, component: Component, mut random: Random) {
        let Cluster { network, simulation, world, .. } = &*self.cluster;
        let rounds = if random.one_in(3) { 1 } else { random.between(3, 6) };
        // Shorter than a lease, about as long as a failover, or longer than all timeouts.
        let down_ms_max = if rounds == 1 { 15_000 } else { *random.pick(&[300, 2_500, 5_000]) };
        let up_ms_max = *random.pick(&[300, 3_000]);
        simulation.cover(match component {
            Component::Cable(..) if rounds > 1 => "flapping cables",
            Component::Cable(..) => "failed cables",
            Component::Switch(_) if rounds > 1 => "flapping switches",
            Component::Switch(_) => "failed switches",
        });
        world.sleep(Duration::from_millis(random.below(3_000))).await;
        for _ in 0..rounds {
            network.cut(component);
            world.sleep(Duration::from_millis(random.between(down_ms_max / 4, down_ms_max))).await;
            network.repair(component);
            world.sleep(Duration::from_millis(random.below(up_ms_max))).await;
        }
    }

    /// Runs `load` until `period` has ended. Every write must succeed in time.
    async fn write_during(
        &self,
        period: impl Future<Output = ()>,
        load: Load,
        random: &mut Random,
    ) -> Result<(), String> {
        let world = &self.cluster.world;
        let limit = match load {
            Load::Light => PAUSE_MAX,
            // A burst may have to be sent again on the other subnet.
            Load::Saturating(burst) => 2 * burst + 2 * PAUSE_MAX,
        };
        let is_over = Cell::new(false);
        let period = async {
            period.await;
            is_over.set(true);
        };
        let writes = async {
            while !is_over.get() {
                match timeout(world, limit, self.write(load, random)).await {
                    Some(Ok(())) => {}
                    Some(Err(error)) => return Err(format!("a write failed under {load:?}: {error}")),
                    None => return Err(format!("writes took over {limit:?} under {load:?}")),
                }
                if matches!(load, Load::Light) {
                    world.sleep(WRITE_INTERVAL).await;
                }
            }
            Ok(())
        };
        self.cluster.is_load_light.set(matches!(load, Load::Light));
        let ((), result) = join(period, writes).await;
        self.cluster.is_load_light.set(false);
        result
    }

    /// Issues one write or one burst to a random volume.
    async fn write(&self, load: Load, random: &mut Random) -> Result<(), IoError> {
        let cluster = &self.cluster;
        let state = cluster.state();
        let id = *random.pick(&Vec::from_iter(state.volumes.keys().copied()));
        let volume = &state.volumes[&id];
        let path = host::path_to(cluster, id).ok_or(IoError::NotPrimary)?;
        let primary = volume.primary.map(|primary| primary.node);
        let burst = match load {
            Load::Light => Duration::ZERO,
            Load::Saturating(burst) => burst,
        };
        let blocks_max = if burst.is_zero() { 1 } else { REQUEST_BLOCKS_MAX };
        let burst_bytes = self.bandwidth.bytes_per_second * burst.as_millis() as u64 / 1000;
        let mut writes = Vec::new();
        let mut sent_bytes = 0;
        while sent_bytes <= burst_bytes {
            let extent = random.below(volume.bytes / EXTENT_BYTES);
            let count = random.between(blocks_max.div_ceil(2), blocks_max);
            let first = extent * u64::from(EXTENT_BLOCKS) + random.below(BLOCKS - count + 1);
            let segment = &volume.segments[(extent * EXTENT_BYTES / volume.segment_bytes) as usize];
            let remote = segment.replicas.values().filter(|replica| state.node_of(replica.pool) != primary);
            sent_bytes += remote.count().max(1) as u64 * count * BLOCK_BYTES as u64;
            writes.push(path.write(first..first + count, Value::new(random)));
        }
        let start = cluster.world.now();
        let results = join_all(writes).await;
        if burst == LONG_BURST && cluster.world.now().since(start) > Duration::from_secs(4) {
            cluster.simulation.cover("bursts that kept a link full for over 4 s");
        }
        results.into_iter().collect()
    }
}

/// Describes a failover, an eviction or a suspicion of a node since `before`, in which all was well.
fn find_disruption(before: &State, state: &State) -> Option<String> {
    for (id, volume) in &state.volumes {
        let mut replicas = volume.segments.iter().flat_map(|segment| segment.replicas.values());
        if replicas.any(|replica| replica.in_sync.is_none()) {
            return Some(format!("a replica was evicted: {}", describe(state, *id)));
        }
        if volume.primary_epoch != before.volumes[id].primary_epoch {
            return Some(format!("the primary changed: {}", describe(state, *id)));
        }
    }
    for node in state.nodes.values() {
        if node.is_down {
            return Some(format!("{} was declared down", node.name));
        }
        if let Some(impairment) = &node.impairment {
            return Some(format!("{} is impaired: {impairment:?}", node.name));
        }
    }
    None
}
