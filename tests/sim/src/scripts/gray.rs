//! Gray failures are named and routed around, and the cluster recovers by itself afterwards (CONTROL C19).

use std::time::Duration;

use ashlar_control::gray_failure::{self, Impairment};
use ashlar_control::health::{Kind, Object};
use ashlar_io::World;

use super::setup::{PAIR, Setup};
use crate::database::StateDisk;
use crate::faults::shut_down;
use crate::gray_faults::GrayFault;
use crate::harness::Harness;
use crate::health::conditions;
use crate::host;
use crate::rpc::timeout;

/// Time within which a gray failure must be routed around.
const DEADLINE: Duration = Duration::from_secs(30);

/// Below the delay of every gray fault, and above the usual jitter.
const FAST: Duration = Duration::from_millis(60);

impl Harness {
    /// Runs `body` while `nodes` have a fault.
    async fn with_fault(&self, fault: GrayFault, nodes: &[usize], body: impl Future<Output = ()>) {
        let ends =
            Vec::from_iter(nodes.iter().map(|node| fault.start(&self.cluster, self.cluster.machine(*node))));
        body.await;
        for end in ends {
            end();
        }
    }

    /// Waits for `condition` while a host writes, because only a replica that delays writes is dropped.
    async fn write_until(&self, what: &str, condition: impl Fn() -> bool) {
        let world = &self.cluster.world;
        let deadline = world.now() + 2 * DEADLINE;
        while !condition() {
            self.ensure(world.now() < deadline, &format!("timed out waiting for {what}")).await;
            if let Some(path) = host::path_to(&self.cluster, self.volume_id()) {
                // A write fails if the primary moves meanwhile.
                let _ = path.write(0..1, self.value()).await;
            }
            self.sleep_ms(130).await;
        }
    }

    /// Checks that `condition` holds within the deadline, and that I/O is fast from then on.
    async fn ensure_routed_around(&self, what: &str, condition: impl Fn() -> bool) {
        let world = &self.cluster.world;
        let mut slow_requests = 0;
        let deadline = world.now() + DEADLINE;
        self.write_until(what, || condition() && self.serving().is_some()).await;
        self.ensure(world.now() < deadline, &format!("{what} took too long")).await;
        for _ in 0..20 {
            self.sleep_ms(130).await;
            let primary = self.primary().await;
            let start = world.now();
            self.write(primary, 0).await;
            self.read(primary, 0).await;
            slow_requests += u32::from(world.now().since(start) > FAST);
        }
        self.ensure(slow_requests <= 3, "I/O is still slow").await;
    }

    /// Checks that no primary or in-sync set changes for longer than the detection and the hold-down take.
    async fn ensure_stable(&self) {
        let epochs = || (self.volume().primary_epoch, self.volume().segments[0].membership_epoch);
        let before = epochs();
        self.sleep_ms(35_000).await;
        self.ensure(epochs() == before, "the volume's configuration is not stable").await;
    }

    fn impairment(&self, node: usize) -> Option<Impairment> {
        gray_failure::impairment_of(&self.cluster.state(), self.node_id(node))
    }

    fn has_slow_drive(&self, node: usize) -> bool {
        self.cluster
            .state()
            .devices
            .iter()
            .any(|(id, device)| *id == self.drive(node, 0).id && device.is_slow)
    }

    /// Makes the leader the primary, and returns it.
    pub(super) async fn leading_primary(&self) -> usize {
        let leader = self.cluster.leader().expect("the cluster has converged").environment.machine;
        if self.primary().await != leader {
            self.switch_over(leader).await;
        }
        leader
    }

    /// Checks that a node with a fault loses all its roles.
    async fn ensure_relieved(&self, node: usize, cause: Impairment) {
        let is_avoided =
            || self.impairment(node) == Some(cause) && self.serving() != Some(node) && !self.is_in_sync(node);
        self.ensure_routed_around("the node to be avoided", is_avoided).await;
        self.wait("another leader", || {
            self.cluster.leader().is_some_and(|leader| leader.environment.machine != node)
        })
        .await;
    }
}

/// A drive of any node writes slowly. It stays out while it has no load, and returns after its recovery.
pub(super) async fn slow_drive(h: &Harness) {
    let node = h.random().index(3);
    let body = async {
        h.ensure_routed_around("the eviction", || h.has_slow_drive(node) && !h.is_in_sync(node)).await;
        h.ensure_stable().await;
    };
    h.with_fault(GrayFault::SlowWrites, &[node], body).await;
    h.wait("the replica's return", || h.is_in_sync(node)).await;
}

/// All drives are equally slow, although one of them has no load that would show it.
pub(super) async fn all_drives_slow(h: &Harness) {
    let body = async {
        for _ in 0..DEADLINE.as_secs() {
            h.sleep_ms(1_000).await;
            h.ensure(
                gray_failure::slow_pools(&h.cluster.state()).is_empty(),
                "a drive is no slower than its peers",
            )
            .await;
        }
    };
    h.with_fault(GrayFault::SlowWrites, &[0, 1, 2], body).await;
}

/// A drive is slow under another volume's writes. The idle volume keeps its replica there, and is served from it after
/// the other one has failed.
pub(super) async fn idle_volume_keeps_slow_replica(h: &Harness) {
    let [good, slow] = h.roles().await;
    let idle = h.volume_id();
    h.write(good, 0).await;
    let busy = h.create_volume(Setup { replicas: 3, ..PAIR }).await;
    h.settle().await;
    let body = async {
        h.select(busy);
        h.write_until("the eviction", || h.has_slow_drive(slow) && !h.is_in_sync(slow)).await;
        h.select(idle);
        h.sleep_ms(5_000).await;
        h.ensure(h.is_in_sync(slow), "a replica that has missed no write was dropped").await;
        h.kill(good);
        h.read(h.wait_for_failover(good).await, 0).await;
    };
    h.with_fault(GrayFault::SlowWrites, &[slow], body).await;
}

/// One drive of a mirror delays the writes, but by less than the limit for a single copy.
pub(super) async fn mirror_keeps_mildly_slow_replica(h: &Harness) {
    let [primary, slow] = h.roles().await;
    let body = async {
        h.write_until("the slow drive", || h.has_slow_drive(slow)).await;
        for _ in 0..50 {
            h.write(primary, 0).await;
            h.sleep_ms(130).await;
            h.ensure(h.is_in_sync(slow), "a mirror was reduced to one copy").await;
        }
    };
    h.with_fault(GrayFault::MildlySlowWrites, &[slow], body).await;
}

/// The primary's drive reads slowly. It delays no write, so it stays in sync, and the reads go elsewhere.
pub(super) async fn slow_reader_stays_in_sync(h: &Harness) {
    let primary = h.primary().await;
    h.write(primary, 0).await;
    let body = async {
        let reads = async {
            while !h.has_slow_drive(primary) {
                h.read(primary, 0).await;
                h.sleep_ms(130).await;
            }
        };
        h.ensure(timeout(&h.cluster.world, DEADLINE, reads).await.is_some(), "the drive is not named").await;
        h.sleep_ms(2_000).await;
        let start = h.cluster.world.now();
        for _ in 0..10 {
            h.read(primary, 0).await;
        }
        h.ensure(h.cluster.world.now().since(start) < 5 * FAST, "reads are still slow").await;
        h.ensure(h.is_in_sync(primary), "a replica that has missed no write was dropped").await;
    };
    h.with_fault(GrayFault::SlowReads, &[primary], body).await;
}

/// A drive completes writes while its health probes time out, as behind a long queue. It stays attached.
pub(super) async fn drive_with_progress_is_not_detached(h: &Harness) {
    let [primary, slow] = h.roles().await;
    h.write(primary, 0).await;
    let drive = h.drive(slow, 0);
    drive.device.set_slowdown(Duration::from_secs(5), Duration::ZERO);
    for _ in 0..16 {
        h.write(primary, 0).await;
        h.sleep_ms(500).await;
        h.ensure(h.is_in_sync(slow), "a drive that makes progress was detached").await;
    }
    drive.device.set_slowdown(Duration::ZERO, Duration::ZERO);
}

/// The last good replica becomes slow too. It stays in sync, and the evicted one returns for redundancy.
pub(super) async fn last_good_drive_slows_down(h: &Harness) {
    let [first, last] = h.roles().await;
    let both_slow = async {
        let has_changed = || (h.has_slow_drive(last) && h.is_in_sync(first)) || !h.is_in_sync(last);
        h.write_until("both replicas", has_changed).await;
        h.sleep_ms(5_000).await;
        h.ensure(h.is_in_sync(first) && h.is_in_sync(last), "a replica was evicted without a good one").await;
    };
    let body = async {
        h.ensure_routed_around("the eviction", || !h.is_in_sync(first)).await;
        h.with_fault(GrayFault::SlowWrites, &[last], both_slow).await;
    };
    h.with_fault(GrayFault::SlowWrites, &[first], body).await;
}

/// The node that is both primary and leader gets 5% of a CPU.
pub(super) async fn starved_leader(h: &Harness) {
    let node = h.leading_primary().await;
    h.with_fault(GrayFault::CpuStarvation, &[node], h.ensure_relieved(node, Impairment::CpuStarved)).await;
}

/// A starved leader does not take a short silence of a healthy node for a failure (CONTROL C1).
pub(super) async fn starved_leader_waits_longer(h: &Harness) {
    let leader = h.leading_primary().await;
    let body = async {
        let peer = (leader + 1) % 3;
        let process = h.cluster.leader().expect("the cluster has converged");
        let is_aware = || {
            let member = process.environment.raft.member().expect("the leader is running");
            member
                .reports()
                .latest(h.node_id(leader))
                .is_some_and(|(report, _)| report.summary.measurements.requests_probes)
        };
        h.wait("the leader's suspicion", is_aware).await;
        h.cluster.control_blocked.borrow_mut().insert(peer);
        // The starved leader ticks at half the normal rate.
        h.sleep_ms(3_500).await;
        h.ensure(!h.cluster.state().is_down(h.node_id(peer)), "a healthy node was declared down").await;
    };
    h.with_fault(GrayFault::CpuStarvation, &[leader], body).await;
}

/// Any node loses packets to all others.
pub(super) async fn lossy_interface(h: &Harness) {
    let node = h.random().index(3);
    h.with_fault(GrayFault::LossyInterface, &[node], h.ensure_relieved(node, Impairment::Network)).await;
}

/// Only the link between the primary and the other replica loses packets.
pub(super) async fn lossy_link(h: &Harness) {
    let [primary, other] = h.roles().await;
    let is_avoided = |node, peer| {
        h.impairment(node) == Some(Impairment::Link(h.node_id(peer)))
            && h.is_in_sync(node) != h.is_in_sync(peer)
            && h.serving().is_some_and(|primary| h.is_in_sync(primary))
    };
    let body = h.ensure_routed_around("the link to be avoided", || {
        is_avoided(primary, other) || is_avoided(other, primary)
    });
    h.with_fault(GrayFault::LossyLink(other), &[primary], body).await;
}

/// All links lose packets, so there is a warning but no culprit.
pub(super) async fn all_links_lossy(h: &Harness) {
    let has_warning = || {
        let found =
            h.cluster.machine(0).process().and_then(|process| conditions(&process)).unwrap_or_default();
        found.iter().any(|found| found.kind == Kind::NetworkSlow && found.object == Object::Cluster)
    };
    let body = async {
        h.wait("the warning", has_warning).await;
        h.ensure((0..3).all(|node| h.impairment(node).is_none()), "a node is no worse than its peers").await;
    };
    h.with_fault(GrayFault::LossyInterface, &[0, 1, 2], body).await;
}

/// The primary's large packets are dropped. It is replaced, and the other replicas stay in sync (CONTROL C53).
pub(super) async fn primary_drops_large_packets(h: &Harness) {
    let [primary, first, second] = h.roles().await;
    h.write(primary, 0).await;
    let has_others = || h.is_in_sync(first) && h.is_in_sync(second);
    let body = async {
        let has_moved = || h.serving().is_some_and(|node| node != primary) && !h.is_in_sync(primary);
        h.ensure_routed_around("the switchover", || has_moved() || !has_others()).await;
        h.ensure(has_others(), "a replica was evicted for the primary's fault").await;
        h.ensure(h.impairment(primary) == Some(Impairment::Network), "the primary is not named").await;
    };
    h.with_fault(GrayFault::MtuMismatch, &[primary], body).await;
}

/// The primary can send large packets, but not receive them. It has no replica, so all its reads fail (CONTROL C53).
pub(super) async fn primary_receives_no_large_packets(h: &Harness) {
    let [first, second, primary] = h.roles().await;
    h.write(first, 0).await;
    h.switch_over(primary).await;
    h.read(primary, 0).await;
    let set_fault = |is_active| {
        for peer in [first, second] {
            h.cluster.network.set_payload_loss(peer, primary, is_active);
        }
    };
    set_fault(true);
    let membership_epoch = h.volume().segments[0].membership_epoch;
    // The read fails if the primary moves meanwhile.
    let _ = timeout(&h.cluster.world, DEADLINE, h.path(primary).read(0..1)).await;
    h.read(h.wait_for_failover(primary).await, 0).await;
    let is_unchanged = h.volume().segments[0].membership_epoch == membership_epoch;
    h.ensure(is_unchanged, "a replica was evicted for the primary's fault").await;
    h.ensure(h.impairment(primary) == Some(Impairment::Network), "the primary is not named").await;
    set_fault(false);
}

/// A replica's node drops large packets. The primary stays, and does not wait for a verdict (CONTROL C53).
pub(super) async fn replica_drops_large_packets(h: &Harness) {
    let [primary, faulty, other] = h.roles().await;
    h.write(primary, 0).await;
    let network = &h.cluster.network;
    network.set_payload_loss(primary, faulty, true);
    let start = h.cluster.world.now();
    h.write(primary, 0).await;
    h.ensure(h.cluster.world.now().since(start) < DEADLINE / 4, "the eviction was held back").await;
    h.ensure(h.is_in_sync(other) && !h.is_in_sync(faulty), "the wrong replica was evicted").await;
    network.set_payload_loss(primary, faulty, false);
}

/// The removal of a replica whose process has ended waits for no check of the links (CONTROL C53).
pub(super) async fn refusal_needs_no_link_check(h: &Harness) {
    let primary = h.leading_primary().await;
    let killed = (primary + 1) % 3;
    h.write(primary, 0).await;
    // A read needs the leases. Before a new primary has them, a refusal can also wait for their probe.
    h.read(primary, 0).await;
    // A check of this link would take over a second.
    let other = (primary + 2) % 3;
    h.cluster.network.set_payload_loss(primary, other, true);
    h.kill(killed);
    h.sleep_ms(500).await;
    h.ensure(!h.is_in_sync(killed), "the eviction was held back").await;
    h.cluster.network.set_payload_loss(primary, other, false);
}

/// The primary and leader cannot write its metadata, and then the next primary stops.
pub(super) async fn full_state_disk(h: &Harness) {
    let full = h.leading_primary().await;
    let body = async {
        let is_avoided = || h.impairment(full) == Some(Impairment::StateDisk) && h.serving() != Some(full);
        h.ensure_routed_around("the switchover", is_avoided).await;
        let next = h.primary().await;
        shut_down(&h.cluster, &h.cluster.machine(next)).await;
        h.kill(next);
        h.ensure_routed_around("the third node", || h.serving() == Some(3 - full - next)).await;
    };
    h.with_fault(GrayFault::StateDisk(StateDisk::Full), &[full], body).await;
}
