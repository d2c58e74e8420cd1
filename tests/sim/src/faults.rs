//! Transient faults. Each clears itself after a random time, so several can overlap.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{SegmentIndex, World};
use ashlar_sim::Random;
use ashlar_sim::disk::{self, Injector};
use ashlar_sim::fault_matrix::{Fault, Guarantee, Replicas, Zone};
use ashlar_store::lane::ShardStage;
use ashlar_store::{SegmentId, ShardId, ShardIndex};
use futures_util::future::join4;

use crate::cluster::{Cluster, Machine};
use crate::drive::Drive;
use crate::fault_classes::FaultClass;
use crate::gray_faults::GrayFault;
use crate::history::ResetReplica;
use crate::media_faults::Media;
use crate::rpc::{run_in, timeout, wait_until};
use crate::{drive_changes, full_pools, host, multipath, write_faults};

/// Time after which the service manager kills a node that is shutting down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// About the time that it takes to detect a gray failure.
const DETECTION_TIME: Duration = Duration::from_secs(18);

/// Media faults that destroy no data, and so may strike a last replica.
const TRANSIENT_ERRORS: Injector = Injector {
    zones: &Zone::ALL,
    faults: &[Fault::ReadErrorOnce, Fault::WriteErrorOnce],
    replicas: Replicas::One,
    worst: Guarantee::Reported,
    per_million: 100_000,
    min_gap: 10,
};

/// One year.
pub(crate) const CLOCK_JUMP_MS: u64 = 365 * 24 * 3600 * 1000;

/// Larger than any machine index, so that adding it to an address gives an unused one.
const ADDRESS_STEP: usize = 100;

/// Stops two machines and swaps their addresses. If they are the same machine, it gets an unused address.
pub(crate) fn change_addresses(cluster: &Cluster, machines: &[Rc<Machine>; 2]) {
    let first = cluster.network.address(machines[0].index);
    let second = cluster.network.address(machines[1].index);
    let addresses = if first == second { [first + ADDRESS_STEP; 2] } else { [second, first] };
    for (machine, address) in machines.iter().zip(addresses) {
        cluster.kill(machine);
        cluster.network.set_address(machine.index, address);
    }
}

/// Stops all machines and gives each an unused address.
pub(crate) fn change_all_addresses(cluster: &Cluster) {
    for machine in cluster.machines() {
        change_addresses(cluster, &[Rc::clone(&machine), machine]);
    }
}

/// Runs a node's graceful shutdown. The caller then kills the process.
pub(crate) async fn shut_down(cluster: &Cluster, machine: &Machine) {
    let Some(process) = machine.process() else { return };
    let Some(agent) = process.agent.get().cloned() else { return };
    cluster.simulation.note(format!("{} shuts down", machine.name));
    cluster.wait_checker.note_graceful_stop(agent.local().instance);
    let shutdown = run_in(&process.world.clone(), async move {
        process.environment.raft.step_down(&process.world).await;
        agent.stop().await;
        agent.flush_devices().await;
        for core in process.platform.cores.iter() {
            core.shut_down().await;
        }
    });
    timeout(&cluster.world, SHUTDOWN_TIMEOUT, shutdown).await;
}

/// Resets an attached drive while its node runs: the drive loses its volatile cache and fails I/O, until the node has
/// detached it.
pub(crate) async fn reset_drive(cluster: &Cluster, machine: &Machine, drive: &Drive) {
    let Some(process) = machine.process() else { return };
    let Some(agent) = process.agent.get() else { return };
    let is_attached = || agent.engine().devices().is_attached(drive.id);
    let has_ended = || machine.process().is_none_or(|current| !Rc::ptr_eq(&current, &process));
    if !is_attached() || !drive.device.is_healthy() {
        return;
    }
    let mut affected = Vec::new();
    let state = cluster.state();
    // A drive that was opened without a cache must lose nothing, even if it has one by now (PROTOCOL S30).
    let uses_cache = agent.engine().devices().can_lose_writes(drive.id);
    let pool = state.devices.get(&drive.id).map(|device| device.pool);
    for (&id, volume) in &state.volumes {
        for (index, segment) in (0..).map(SegmentIndex).zip(&volume.segments) {
            let is_on_drive = |shard| {
                let shard = ShardId { segment: SegmentId { volume: id, index }, index: shard };
                let mut copies = process.platform.cores.iter().flat_map(|core| core.shard_stages(shard));
                copies.any(|copy| copy == (drive.id, ShardStage::Live))
            };
            if let Some((replica_id, replica)) =
                segment.replicas.iter().find(|(_, replica)| Some(replica.pool) == pool)
                && uses_cache
                && ShardIndex::all(volume.shards).any(is_on_drive)
            {
                let reset = ResetReplica { in_sync: replica.in_sync, has_returned: false };
                cluster.history(id).reset_replicas.insert(*replica_id, reset);
                affected.push((id, *replica_id));
            }
        }
    }
    cluster.simulation.cover("drives that lost their cache on a running node");
    drive.device.fail_and_lose_cache();
    cluster.update_histories();
    wait_until(&cluster.world, || !is_attached() || has_ended()).await;
    if !drive.is_broken.get() {
        drive.device.recover();
    }
    for (volume, replica) in affected {
        if let Some(reset) = cluster.history(volume).reset_replicas.get_mut(&replica) {
            reset.has_returned = true;
        }
    }
}

/// Cuts the power of all machines while hosts are writing.
pub(crate) async fn cut_all_power(cluster: &Rc<Cluster>, random: &mut Random) {
    host::submit(cluster, 12, random);
    let max_us = *random.pick(&[500, 5_000]);
    cluster.world.sleep(Duration::from_micros(random.below(max_us))).await;
    for machine in cluster.machines() {
        cluster.cut_power(&machine);
    }
}

/// Starts all machines after a power cut. The first one crashes up to three times, during its recovery or after its
/// takeover. The last one returns only after that, and the others at any time, so that there is often a quorum.
pub(crate) async fn restart_unsteadily(cluster: &Rc<Cluster>, random: &mut Random) {
    let mut down = cluster.machines();
    let first = down.swap_remove(random.index(down.len()));
    cluster.start(&first);
    for _ in 0..random.below(4) {
        while down.len() > 1 && !random.one_in(4) {
            cluster.start(&down.swap_remove(random.index(down.len())));
        }
        let max_ms = *random.pick(&[20, 3_000, 10_000]);
        let delay = Duration::from_millis(random.below(max_ms));
        if random.coin() {
            cluster.world.sleep(delay).await;
        } else {
            timeout(&cluster.world, delay, cluster.changed.notified()).await;
        }
        cluster.simulation.cover("restarts of the first node after a power cut");
        if random.coin() {
            cluster.kill(&first)
        } else {
            cluster.cut_power(&first)
        }
        cluster.start(&first);
    }
    while !down.is_empty() {
        cluster.world.sleep(Duration::from_millis(random.below(1_000))).await;
        cluster.start(&down.swap_remove(random.index(down.len())));
    }
}

/// The traffic of a machine that a partition blocks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Outgoing,
    Incoming,
    Both,
}

pub(crate) struct Faults {
    cluster: Rc<Cluster>,
    media: Rc<Media>,
    active: Cell<u32>,
}

impl Faults {
    pub(crate) fn new(cluster: &Rc<Cluster>, media: &Rc<Media>) -> Rc<Self> {
        Rc::new(Self { cluster: Rc::clone(cluster), media: Rc::clone(media), active: Cell::new(0) })
    }

    pub(crate) fn are_cleared(&self) -> bool {
        self.active.get() == 0
    }

    /// Starts a random fault.
    pub(crate) fn inject(self: &Rc<Self>, mut random: Random) {
        self.active.update(|active| active + 1);
        let faults = Rc::clone(self);
        self.cluster.world.spawn(async move {
            let offset_ms = faults.cluster.simulation.wall_clock_offset_ms();
            let jumps = faults.cluster.settings.faults.has(FaultClass::ClockJump) && random.clone().one_in(5);
            let jump_ms = if jumps { CLOCK_JUMP_MS } else { 0 };
            offset_ms.update(|ms| ms + jump_ms);
            let pools = faults.fill_pools(random.clone());
            let drives = drive_changes::inject(&faults.cluster, random.clone());
            let refusals = write_faults::inject(&faults.cluster, random.clone());
            join4(faults.run(&mut random), pools, drives, refusals).await;
            offset_ms.update(|ms| ms - jump_ms);
            faults.active.update(|active| active - 1);
        });
    }

    /// Fills the pools of one machine or all, during some of the other faults.
    async fn fill_pools(&self, mut random: Random) {
        if self.cluster.settings.faults.has(FaultClass::FullPool) && random.fork().one_in(3) {
            let machines =
                if random.coin() { self.cluster.machines() } else { vec![self.victim(&mut random)] };
            full_pools::fill(&self.cluster, &machines, Duration::from_millis(random.below(10_000))).await;
        }
    }

    /// Picks a machine, with a bias toward primaries.
    fn victim(&self, random: &mut Random) -> Rc<Machine> {
        let state = self.cluster.state();
        let mut machines = self.cluster.machines();
        for primary in state.volumes.values().filter_map(|volume| volume.primary) {
            let machine = machines.iter().find(|machine| machine.node(&state) == Some(primary.node)).cloned();
            if let Some(machine) = machine {
                machines.push(machine);
            }
        }
        Rc::clone(random.pick(&machines))
    }

    async fn run(&self, random: &mut Random) {
        let cluster = &self.cluster;
        let machine = self.victim(random);
        // Shorter than a lease, about as long as a failover, or longer than the rebuild delay.
        let max_ms = *random.pick(&[300, 3_000, 5_000, 12_000]);
        let duration = Duration::from_millis(random.below(max_ms));
        if cluster.keys.are_used() && random.one_in(3) {
            return self.lose_keys(machine, duration, random).await;
        }
        if !cluster.settings.faults.media().is_empty() && random.one_in(3) {
            self.media.strike(random);
            return match random.below(4) {
                0 => self.crash(&[machine], duration, random).await,
                1 => self.crash_twice(duration, random).await,
                _ => {}
            };
        }
        if !cluster.hosts.borrow().is_empty() && random.one_in(5) {
            return self.cut_host_links(&machine, 2 * duration, random).await;
        }
        if random.one_in(8) {
            let end = GrayFault::random(cluster, random).start(cluster, machine);
            cluster.world.sleep(if random.one_in(4) { DETECTION_TIME + duration } else { duration }).await;
            return end();
        }
        match random.below(19) {
            0..4 => self.crash(&[machine], duration, random).await,
            4 => self.crash(&cluster.machines(), duration, random).await,
            5 | 6 => {
                shut_down(cluster, &machine).await;
                self.crash(&[machine], duration, random).await;
            }
            7..11 => self.partition(machine.index, duration, random).await,
            11 => self.block_control_traffic(&machine, duration).await,
            12 => cluster.network.reset_random_connections(),
            13 => {
                if let Some(process) = machine.process() {
                    cluster.simulation.suspend(process.world.process(), duration);
                }
                cluster.world.sleep(duration).await;
            }
            14 if random.one_in(3) => {
                change_all_addresses(cluster);
                self.crash(&cluster.machines(), duration, random).await;
            }
            14 => {
                let moving = [machine, self.victim(random)];
                change_addresses(cluster, &moving);
                self.crash(&moving, duration, random).await;
            }
            15 => {
                let drive = Rc::clone(random.pick(&machine.drives.borrow()));
                drive.device.set_faults(disk::Faults::random(TRANSIENT_ERRORS));
                cluster.world.sleep(duration).await;
                drive.device.set_faults(disk::Faults::NONE);
            }
            16 => {
                cut_all_power(cluster, random).await;
                restart_unsteadily(cluster, random).await;
            }
            17 if cluster.is_volatile() => {
                let drive = Rc::clone(random.pick(&machine.drives.borrow()));
                host::submit(cluster, 12, random);
                cluster.world.sleep(Duration::from_micros(random.below(5_000))).await;
                reset_drive(cluster, &machine, &drive).await;
            }
            _ => self.stop_drive(&machine, duration, random).await,
        }
    }

    /// Disconnects some or all hosts from a machine for `duration`.
    async fn cut_host_links(&self, machine: &Machine, duration: Duration, random: &mut Random) {
        let cluster = &self.cluster;
        multipath::cut_links(cluster, machine.index, random);
        cluster.world.sleep(duration).await;
        cluster.simulation.note(format!("restored the host links of {}", machine.name));
        for host in cluster.hosts.borrow().iter() {
            host.blocked.borrow_mut().remove(&machine.index);
        }
    }

    async fn block_control_traffic(&self, machine: &Machine, duration: Duration) {
        let cluster = &self.cluster;
        cluster.simulation.note(format!("blocked control traffic of {}", machine.name));
        cluster.control_blocked.borrow_mut().insert(machine.index);
        cluster.world.sleep(duration).await;
        cluster.simulation.note(format!("unblocked control traffic of {}", machine.name));
        cluster.control_blocked.borrow_mut().remove(&machine.index);
    }

    /// Hangs or fails a random drive for `duration`.
    async fn stop_drive(&self, machine: &Machine, duration: Duration, random: &mut Random) {
        let drive = Rc::clone(random.pick(&machine.drives.borrow()));
        if !drive.device.is_healthy() {
            return;
        }
        if random.coin() {
            drive.device.hang();
        } else {
            drive.device.fail();
        }
        self.cluster.world.sleep(duration).await;
        if !drive.is_broken.get() {
            drive.device.recover();
        }
    }

    /// Breaks the keyring file of one machine or all. They usually restart, which clears the keys in their memory.
    async fn lose_keys(&self, machine: Rc<Machine>, duration: Duration, random: &mut Random) {
        let machines = if random.coin() { self.cluster.machines() } else { vec![machine] };
        for machine in &machines {
            self.cluster.keys.withhold(machine.index);
        }
        if !random.one_in(4) {
            self.crash(&machines, duration / 4, random).await;
        }
        for machine in &machines {
            self.cluster.world.sleep(2 * duration / machines.len() as u32).await;
            self.cluster.keys.provide(machine.index);
        }
    }

    /// Crashes all machines, and then one of them again, often before the first takeover has ended.
    async fn crash_twice(&self, duration: Duration, random: &mut Random) {
        self.crash(&self.cluster.machines(), duration, random).await;
        timeout(&self.cluster.world, duration, self.cluster.changed.notified()).await;
        self.crash(&[self.victim(random)], duration, random).await;
    }

    /// Crashes machines simultaneously and restarts them one by one, in random order. Media faults are most dangerous
    /// meanwhile, because they strike either a drive that must recover or the source of a resync.
    async fn crash(&self, machines: &[Rc<Machine>], duration: Duration, random: &mut Random) {
        for machine in machines {
            if random.coin() { self.cluster.kill(machine) } else { self.cluster.cut_power(machine) }
        }
        let mut down = machines.to_vec();
        while !down.is_empty() {
            self.cluster.world.sleep(duration / machines.len() as u32).await;
            if random.one_in(2 * machines.len() as u64) {
                self.media.strike(random);
            }
            self.cluster.start(&down.swap_remove(random.index(down.len())));
        }
    }

    /// Blocks a machine's incoming traffic, outgoing traffic or both, for one peer or for all.
    async fn partition(&self, machine: usize, duration: Duration, random: &mut Random) {
        let mut peers = self.cluster.machines();
        if random.one_in(3) {
            peers = vec![Rc::clone(random.pick(&peers))];
        }
        let direction = *random.pick(&[Direction::Outgoing, Direction::Incoming, Direction::Both]);
        let mut routes = Vec::new();
        for peer in peers.iter().map(|peer| peer.index).filter(|peer| *peer != machine) {
            if direction != Direction::Incoming {
                routes.push((machine, peer));
            }
            if direction != Direction::Outgoing {
                routes.push((peer, machine));
            }
        }
        for &(from, to) in &routes {
            self.cluster.network.partition(from, to);
        }
        self.cluster.world.sleep(duration).await;
        for (from, to) in routes {
            self.cluster.network.reconnect(from, to);
        }
    }
}
