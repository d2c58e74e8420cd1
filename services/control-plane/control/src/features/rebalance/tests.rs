//! Tests of rebalancing together with the other reconcilers, on a model in which a copy takes one pass.

mod locality;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::reconcile::primaries;
use super::reconcile::replicas::progress;
use super::{Blocker, PrimaryBalancer, Progress, RebalanceUpdate, ReplicaBalancer, SETTLE_TIME};
use crate::cluster::{ClusterCommand, ClusterUpdate};
use crate::failover::{Failover, PathPolicy};
use crate::fixture::{SEGMENT_BYTES, add_pool, apply_confirmed, apply_ok, id, set_scheduling, start};
use crate::gray_failure::GrayFailureCommand;
use crate::ids::{IdGenerator, NodeId, PoolId, SegmentId, VolumeId};
use crate::nodes::{NodeCommand, Pool, SchedulingState};
use crate::operator::{self, Request};
use crate::placement::pending_segments;
use crate::rebuild::Rebuild;
use crate::reconcile::Reconciler;
use crate::replicas::{InSyncChange, ReplicaCommand, replica_nodes};
use crate::report::Reports;
use crate::state::EXTENT_BYTES;
use crate::volumes::{FailureDomain, NewVolume, SpecPatch, VolumeCommand};
use crate::{ClusterView, Command, State};

/// Nodes with one pool each, numbered from 1.
struct Model {
    state: State,
    live_nodes: BTreeSet<NodeId>,
    reports: Reports,
    ids: IdGenerator,
    elapsed: Duration,
    replicas: ReplicaBalancer,
    primaries: PrimaryBalancer,
    /// Size of all replicas that reconcilers have placed.
    copied_bytes: u64,
}

impl Model {
    /// Takes the capacity of each pool, in segments.
    fn new(capacities: &[u64]) -> Self {
        let mut model = Self {
            state: State::new(id(0)),
            live_nodes: BTreeSet::new(),
            reports: Reports::default(),
            ids: IdGenerator::new(1),
            elapsed: Duration::ZERO,
            replicas: ReplicaBalancer::new(SETTLE_TIME),
            primaries: PrimaryBalancer::new(SETTLE_TIME),
            copied_bytes: 0,
        };
        for capacity in capacities.iter() {
            model.add_node(*capacity);
        }
        model
    }

    /// Three pools that are 80% provisioned.
    fn crowded(edit: impl Fn(&mut NewVolume)) -> Self {
        let mut model = Self::new(&[5, 5, 5]);
        assert!((0..6).all(|_| model.create(&edit)));
        model.settle();
        model
    }

    /// Adds a node. Nodes are assigned to three zones in turn.
    fn add_node(&mut self, segments: u64) -> &mut Pool {
        let number = self.state.nodes.len() as u128 + 1;
        let pool = PoolId(id(number));
        let node = NodeId(id(number));
        start(&mut self.state, number, number);
        self.state.nodes.get_mut(&node).expect("node exists").topology = zone(number % 3);
        let name = "p".to_owned();
        let class = "nvme".to_owned();
        let capacity_bytes = segments * SEGMENT_BYTES;
        apply_ok(
            &mut self.state,
            Command::Node(NodeCommand::SetPool {
                pool,
                node,
                name,
                class,
                capacity_bytes,
                is_volatile: false,
            }),
        );
        self.live_nodes.insert(node);
        self.state.pools.get_mut(&pool).expect("pool exists")
    }

    fn view(&self) -> ClusterView<'_> {
        let now_ms = self.elapsed.as_secs() * 1000;
        ClusterView { state: &self.state, live_nodes: &self.live_nodes, reports: &self.reports, now_ms }
    }

    fn execute(&mut self, request: &Request) -> bool {
        let mut ids = IdGenerator::new(self.state.revision.0 + 2);
        let Ok(command) = operator::plan(self.view(), request, &mut ids) else { return false };
        apply_ok(&mut self.state, command);
        true
    }

    fn create(&mut self, edit: impl Fn(&mut NewVolume)) -> bool {
        let number = self.state.volumes.len() as u128 + 1;
        let mut new = crate::fixture::new_volume(number, SEGMENT_BYTES);
        edit(&mut new);
        self.execute(&Request::CreateVolume { volume: VolumeId(id(number)), new })
    }

    fn pause(&mut self, is_paused: bool) {
        let update = RebalanceUpdate { is_paused: Some(is_paused), ..RebalanceUpdate::default() };
        let update = ClusterUpdate { rebalance: Some(update), ..ClusterUpdate::default() };
        apply_ok(&mut self.state, Command::Cluster(ClusterCommand::Update { update }));
    }

    fn end_probations(&mut self) {
        for node in self.live_nodes.clone() {
            apply_ok(&mut self.state, Command::GrayFailure(GrayFailureCommand::ReleaseNode { node }));
        }
    }

    fn run<R: Reconciler>(&mut self, mut reconciler: R) -> R {
        let mut ids = std::mem::replace(&mut self.ids, IdGenerator::new(0));
        for command in reconciler.plan(self.view(), self.elapsed, &mut ids).commands {
            if let Command::Replica(ReplicaCommand::Place { segment, .. }) = &command {
                self.copied_bytes += self.state.volumes[&segment.volume].segment_space(segment.index.into());
            }
            apply_confirmed(&mut self.state, command);
        }
        self.ids = ids;
        reconciler
    }

    fn reconcile(&mut self, passes: u32) {
        for _ in 0..passes {
            self.elapsed += Duration::from_secs(10);
            self.run(Failover::default());
            self.run(Rebuild::new(None));
            let replicas = std::mem::take(&mut self.replicas);
            self.replicas = self.run(replicas);
            let primaries = std::mem::take(&mut self.primaries);
            self.primaries = self.run(primaries);
        }
    }

    /// Completes all copies and frees all removed replicas. Returns the number of copies.
    fn complete_copies(&mut self) -> usize {
        let state = self.state.clone();
        let mut copies = 0;
        for (&id, volume) in &state.volumes {
            for (index, segment) in (0..).zip(&volume.segments) {
                for (&replica, new) in segment.replicas.iter().filter(|(_, new)| new.in_sync.is_none()) {
                    let change = InSyncChange {
                        segment: SegmentId { volume: id, index },
                        epoch: segment.membership_epoch,
                        primary_epoch: volume.primary_epoch,
                        replica,
                        joins: Some(state.nodes[&state.pools[&new.pool].node].instance),
                        is_incomplete: false,
                    };
                    let primary = volume.primary.expect("volume has a primary");
                    apply_ok(
                        &mut self.state,
                        Command::Replica(ReplicaCommand::ChangeInSyncSets { primary, changes: vec![change] }),
                    );
                    copies += 1;
                }
            }
        }
        for (&pool, replicas) in &state.tombstones {
            apply_ok(
                &mut self.state,
                Command::Volume(VolumeCommand::ClearTombstones {
                    pool,
                    replicas: replicas.keys().copied().collect(),
                }),
            );
        }
        copies
    }

    /// Runs until nothing has changed for several rebalancing delays.
    fn settle(&mut self) {
        let mut idle_passes = 0;
        for _ in 0..1000 {
            let revision = self.state.revision;
            self.reconcile(1);
            self.complete_copies();
            idle_passes = if revision == self.state.revision { idle_passes + 1 } else { 0 };
            if idle_passes == 6 {
                assert_eq!(self.state.check_invariants(), Ok(()));
                assert_eq!(progress(self.view()), None);
                assert!(self.state.volumes.values().all(|volume| pending_segments(&self.state, volume) == 0));
                return;
            }
        }
        panic!("rebalancing does not end: {:?}", self.segments());
    }

    /// Returns the provisioned size of each pool, in segments.
    fn segments(&self) -> Vec<u64> {
        self.state.pools.values().map(|pool| pool.provisioned_bytes / SEGMENT_BYTES).collect()
    }

    fn primary_counts(&self) -> Vec<usize> {
        let primaries = || self.state.volumes.values().filter_map(|volume| volume.primary);
        self.state
            .nodes
            .keys()
            .map(|node| primaries().filter(|primary| primary.node == *node).count())
            .collect()
    }

    /// Returns the largest difference in utilization, in percentage points.
    fn spread(&self) -> f64 {
        let shares = || {
            self.state.pools.values().map(|pool| pool.provisioned_bytes as f64 / pool.capacity_bytes as f64)
        };
        100.0 * (shares().fold(0.0, f64::max) - shares().fold(f64::MAX, f64::min))
    }

    /// Returns the bytes that must move for equal utilization.
    fn excess_bytes(&self) -> f64 {
        let sum = |bytes: fn(&Pool) -> u64| self.state.pools.values().map(bytes).sum::<u64>() as f64;
        let mean = sum(|pool| pool.provisioned_bytes) / sum(|pool| pool.capacity_bytes);
        let excess =
            |pool: &Pool| (pool.provisioned_bytes as f64 - mean * pool.capacity_bytes as f64).max(0.0);
        self.state.pools.values().map(excess).sum()
    }
}

fn zone(number: u128) -> BTreeMap<String, String> {
    [("zone".to_owned(), number.to_string())].into()
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 48,
        max_shrink_iters: 0,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    /// No pool has more than a third of the capacity, so an even placement exists.
    #[test]
    fn rebalance_ends_even_and_moves_little(
        old in vec(20..30_u64, 3..6),
        new in vec(15..30_u64, 1..4),
        volumes in vec((1..48_u64, 1..=3_u32), 8..30),
        leader_change in 0..12_u32,
    ) {
        let mut model = Model::new(&old);
        for (extents, replicas) in volumes {
            model.create(|new| {
                new.bytes = Some(extents * EXTENT_BYTES);
                new.spec.replica_count = Some(replicas);
            });
        }
        for capacity in new.iter() {
            model.add_node(*capacity);
        }
        let minimum = model.excess_bytes();
        for _ in 0..leader_change {
            model.reconcile(1);
            prop_assert!(model.complete_copies() <= 4);
        }
        model.replicas = ReplicaBalancer::new(SETTLE_TIME);
        model.settle();
        let ratio = model.copied_bytes as f64 / minimum;
        prop_assert!(model.spread() <= 10.0 && ratio <= 1.2, "spread {}, ratio {ratio}", model.spread());
    }

    /// Pools of any size, few replicas and zones can make an even placement impossible.
    #[test]
    fn constrained_rebalance_ends_without_detours(
        old in vec(2..16_u64, 2..7),
        new in vec(1..60_u64, 1..4),
        volumes in vec((1..40_u64, 1..=3_u32, 0..3_usize), 1..16),
    ) {
        let domains = [FailureDomain::Device, FailureDomain::Node, FailureDomain::Topology("zone".to_owned())];
        let mut model = Model::new(&old);
        for (extents, replicas, domain) in volumes {
            model.create(|new| {
                new.bytes = Some(extents * EXTENT_BYTES);
                new.spec.replica_count = Some(replicas);
                new.spec.domain = Some(domains[domain].clone());
            });
        }
        for capacity in new.iter() {
            model.add_node(*capacity);
        }
        let before = model.state.clone();
        model.settle();
        let mut displaced_bytes = 0;
        for (id, volume) in &model.state.volumes {
            for (index, (new, old)) in (0..).zip(volume.segments.iter().zip(&before.volumes[id].segments)) {
                let moved = new.replicas.values().filter(|new| old.replicas.values().all(|old| old.pool != new.pool));
                displaced_bytes += moved.count() as u64 * volume.segment_space(index);
            }
        }
        prop_assert!(model.copied_bytes * 10 <= displaced_bytes * 12, "{} of {displaced_bytes}", model.copied_bytes);
    }
}

#[test]
fn large_new_node_takes_one_replica_of_every_segment() {
    let mut model = Model::crowded(|_| {});
    model.add_node(20);
    model.settle();
    assert_eq!(model.segments(), [2, 2, 2, 6]);
    assert_eq!(model.copied_bytes / SEGMENT_BYTES, 6);
    assert!(
        model.primary_counts().iter().all(|count| (1..=2).contains(count)),
        "{:?}",
        model.primary_counts()
    );
}

/// Returns one node with two pools, and mirrors that got the failure domain of a single node.
fn single_server(volumes: usize) -> Model {
    let mut model = Model::new(&[100]);
    add_pool(&mut model.state, 11, 1);
    assert!((0..volumes).all(|_| model.create(|_| {})));
    model.settle();
    model
}

fn node_counts(model: &Model) -> Vec<usize> {
    Vec::from_iter(model.state.volumes.values().map(|volume| replica_nodes(&model.state, volume).len()))
}

#[test]
fn mirrors_of_a_single_server_spread_when_it_grows_unless_they_are_pinned() {
    let mut model = single_server(3);
    let to = NodeId(id(1));
    assert!(model.execute(&Request::MoveVolume { volume: VolumeId(id(2)), to, paths: PathPolicy::Preserve }));
    let pin = SpecPatch { node: Some(Some("n1".to_owned())), ..SpecPatch::default() };
    apply_ok(&mut model.state, Command::update_volume(VolumeId(id(3)), pin));
    model.add_node(100);
    model.add_node(100);
    model.settle();
    assert_eq!(node_counts(&model), [2, 2, 1]);
    assert_eq!(model.copied_bytes, 2 * SEGMENT_BYTES);
}

#[test]
fn mirror_that_no_other_node_can_take_is_reported() {
    let mut model = single_server(1);
    let blocked = |model: &mut Model| {
        model.settle();
        let mut balancer = std::mem::take(&mut model.replicas);
        let plan = balancer.plan(model.view(), model.elapsed, &mut IdGenerator::new(0));
        model.replicas = balancer;
        Vec::from_iter(plan.blocked.into_values())
    };
    assert!(blocked(&mut model).is_empty());
    model.add_node(100).class = "hdd".to_owned();
    assert!(blocked(&mut model)[0].starts_with("all replicas are on node n1: "));
    model.add_node(100);
    assert!(blocked(&mut model).is_empty());
    assert_eq!(node_counts(&model), [2]);
}

#[test]
fn pause_cancels_copies_and_keeps_the_plan() {
    let mut model = Model::crowded(|_| {});
    model.add_node(20);
    model.reconcile(2);
    assert_eq!(progress(model.view()), None, "the delay has not passed");
    model.reconcile(5);
    assert_eq!(model.segments(), [4, 4, 4, 4], "four copies run, and no replica is removed yet");
    model.pause(true);
    model.reconcile(5);
    assert_eq!(model.complete_copies(), 0);
    assert_eq!(model.segments(), [4, 4, 4, 0]);
    let paused = progress(model.view()).expect("moves remain");
    assert_eq!(paused.replicas, 6);
    assert_eq!(paused.blocked, Some(Blocker::Paused));
    model.pause(false);
    model.reconcile(2);
    model.complete_copies();
    model.reconcile(2);
    let Progress { remaining_bytes, total_bytes, bytes_per_s, .. } =
        progress(model.view()).expect("moves remain");
    assert_eq!(remaining_bytes, 2 * SEGMENT_BYTES);
    assert_eq!(total_bytes, 6 * SEGMENT_BYTES);
    assert!(bytes_per_s > 0);
}

#[test]
fn pause_keeps_the_copies_of_a_drain_to_the_destination_of_a_move() {
    for drained in [1, 2] {
        let mut model = Model::new(&[2, 2]);
        model.create(|_| {});
        model.pause(true);
        model.add_node(20);
        model.reconcile(5);
        assert_eq!(model.state.replica_moves.len(), 1);
        set_scheduling(&mut model.state, drained, SchedulingState::Draining);
        model.reconcile(5);
        assert_eq!(model.copied_bytes, SEGMENT_BYTES, "the copy is started once");
        assert_eq!(model.complete_copies(), 1);
    }
}

#[test]
fn moves_are_canceled_if_the_destination_fails() {
    let mut model = Model::crowded(|_| {});
    model.add_node(20);
    model.reconcile(5);
    model.live_nodes.remove(&NodeId(id(4)));
    model.settle();
    assert_eq!(model.segments(), [4, 4, 4, 0]);
    assert_eq!(model.copied_bytes / SEGMENT_BYTES, 4);
}

#[test]
fn moving_replica_stays_if_the_replica_count_rises() {
    let mut model = Model::new(&[2, 2]);
    model.create(|_| {});
    model.add_node(20);
    model.reconcile(5);
    assert_eq!(model.segments(), [1, 1, 1]);
    apply_ok(
        &mut model.state,
        Command::update_volume(VolumeId(id(1)), SpecPatch { replica_count: Some(3), ..SpecPatch::default() }),
    );
    model.settle();
    assert_eq!(model.segments(), [1, 1, 1]);
    assert_eq!(model.copied_bytes, SEGMENT_BYTES);
}

#[test]
fn cordoned_volatile_and_other_class_pools_get_nothing() {
    let mut model = Model::crowded(|_| {});
    model.add_node(20).is_volatile = true;
    model.add_node(20).class = "hdd".to_owned();
    model.add_node(20);
    set_scheduling(&mut model.state, 6, SchedulingState::Cordoned);
    model.settle();
    assert_eq!(model.copied_bytes, 0);
}

#[test]
fn replicas_stay_in_the_preferred_topology() {
    let mut model = Model::new(&[5, 5]);
    assert!((0..4).all(|_| model.create(|new| new.spec.preferred_topology = Some(zone(1)))));
    model.add_node(100);
    model.settle();
    assert_eq!(model.segments(), [4, 0, 4]);
}

#[test]
fn primaries_return_to_a_node_that_was_down_after_its_probation() {
    let mut model = Model::crowded(|_| {});
    model.live_nodes.remove(&NodeId(id(1)));
    model.reconcile(1);
    model.live_nodes.insert(NodeId(id(1)));
    model.settle();
    let progress = |model: &Model| primaries::primary_progress(model.view());
    assert_eq!(model.primary_counts()[0], 0);
    assert_eq!(progress(&model), None, "no switchover is due");
    model.pause(true);
    model.end_probations();
    model.settle();
    let paused = progress(&model).expect("primaries can move");
    assert_eq!(paused.switchovers, 2);
    assert_eq!(paused.remaining, Err(super::Blocker::Paused));
    model.pause(false);
    assert!(progress(&model).is_some_and(|progress| progress.remaining.is_ok_and(|eta| !eta.is_zero())));
    model.settle();
    assert_eq!(model.primary_counts(), [2, 2, 2]);
    assert_eq!(progress(&model), None);
}

#[test]
fn replicas_move_to_a_node_that_has_crashed_after_its_probation() {
    let mut model = Model::crowded(|_| {});
    model.add_node(20);
    start(&mut model.state, 4, 104);
    model.settle();
    assert_eq!(model.copied_bytes, 0);
    model.end_probations();
    model.settle();
    assert_eq!(model.segments(), [2, 2, 2, 6]);
}

#[test]
fn requested_primary_keeps_its_role_and_its_replica() {
    let mut model = Model::new(&[5, 5]);
    for number in 1..=4 {
        model.create(|_| {});
        let volume = VolumeId(id(number));
        let to = NodeId(id(1));
        assert!(model.execute(&Request::MoveVolume { volume, to, paths: PathPolicy::Preserve }));
    }
    model.add_node(100);
    model.settle();
    assert_eq!(model.segments(), [4, 0, 4]);
    assert_eq!(model.primary_counts(), [4, 0, 0]);
}
