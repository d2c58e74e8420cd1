//! Tests of primaries and replicas that follow their hosts (CONTROL C72, C73).

use super::*;
use crate::failover::{self, FailoverCommand, PathChange, PathState};
use crate::hosts::ANY_HOST;
use crate::placement::SPREAD_GROUP_LABEL;
use crate::rebalance::{Localities, Locality, LocalityObstacle, LocalityStatus, LocalityWait, RemoteCause};
use crate::replicas::{PrimaryChange, ReplicaCommand};
use crate::state::PrimaryChangeCause;
use crate::volumes::{SpecPatch, Volume};

/// The number of passes after which the default locality delay has passed and a copy has started.
const DELAY_PASSES: u32 = 33;

const VOLUME: VolumeId = VolumeId(uuid::Uuid::from_u128(1));

fn allow_any_host(new: &mut NewVolume) {
    new.hosts = [ANY_HOST.to_owned()].into();
}

impl Model {
    /// Four nodes, and a volume with replicas on the first two. The pools are too large to need rebalancing.
    fn with_volume(edit: impl Fn(&mut NewVolume)) -> Self {
        let mut model = Self::new(&[100, 100]);
        assert!(model.create(|new| {
            allow_any_host(new);
            edit(new);
        }));
        model.add_node(100);
        model.add_node(100);
        model.settle();
        model
    }

    fn apply_now(&mut self, command: Command) {
        self.state.now_ms = self.view().now_ms;
        apply_ok(&mut self.state, command);
    }

    /// Connects a host on the node `origin` to the nodes that are advertised at this moment.
    fn connect_once(&mut self, volume: VolumeId, host: &str, origin: u128) {
        for node in failover::advertised_nodes(&self.state, volume, &self.state.volumes[&volume]) {
            let state = Some(PathState::Connected);
            let change =
                PathChange { volume, host: host.to_owned(), state, origin: Some(NodeId(id(origin))) };
            self.apply_now(Command::Failover(FailoverCommand::ReportPaths { node, changes: vec![change] }));
        }
    }

    /// Connects a host, which then also discovers its own node.
    fn connect(&mut self, volume: VolumeId, host: &str, origin: u128) {
        self.connect_once(volume, host, origin);
        self.connect_once(volume, host, origin);
    }

    fn disconnect(&mut self, host: &str) {
        for node in self.live_nodes.clone() {
            let change = PathChange { volume: VOLUME, host: host.to_owned(), state: None, origin: None };
            self.apply_now(Command::Failover(FailoverCommand::ReportPaths { node, changes: vec![change] }));
        }
    }

    fn status(&self, volume: VolumeId) -> LocalityStatus {
        Localities::new(self.view()).status(volume, &self.state.volumes[&volume])
    }

    fn primary(&self) -> u128 {
        self.state.volumes[&VOLUME].primary.expect("volume has a primary").node.0.as_u128()
    }

    /// Returns the one of the first two nodes that is not the primary.
    fn standby(&self) -> u128 {
        3 - self.primary()
    }

    /// Runs failover alone, `seconds` after the previous pass.
    fn fail_over_after(&mut self, seconds: u64) {
        self.elapsed += Duration::from_secs(seconds);
        self.run(Failover::default());
    }
}

#[test]
fn primary_follows_within_seconds_to_a_node_with_a_replica() {
    let mut model = Model::with_volume(|_| {});
    assert_eq!(model.status(VOLUME), LocalityStatus::NoHost);
    model.connect(VOLUME, "a", model.standby());
    model.fail_over_after(2);
    assert_eq!(model.status(VOLUME), LocalityStatus::Pending(LocalityWait::Switchover));
    model.fail_over_after(1);
    assert_eq!(model.status(VOLUME), LocalityStatus::Local);
}

#[test]
fn operator_and_maintenance_outrank_locality() {
    let mut model = Model::with_volume(|new| new.spec.locality = Some(Locality::Off));
    let primary = NodeId(id(model.primary()));
    let home = model.standby();
    model.connect(VOLUME, "a", home);
    model.settle();
    assert_eq!(model.status(VOLUME), LocalityStatus::Remote(RemoteCause::Disabled));

    let follow = Command::update_volume(
        VOLUME,
        SpecPatch { locality: Some(Locality::Follow), ..SpecPatch::default() },
    );
    model.apply_now(follow.clone());
    assert!(model.execute(&Request::MoveVolume { volume: VOLUME, to: primary, paths: PathPolicy::Preserve }));
    model.settle();
    assert_eq!(model.status(VOLUME), LocalityStatus::Remote(RemoteCause::Requested));
    model.apply_now(follow);
    model.settle();
    assert_eq!(model.status(VOLUME), LocalityStatus::Local);

    model.state.nodes.get_mut(&NodeId(id(home))).expect("node exists").maintenance =
        Some("reboot".to_owned());
    model.settle();
    assert_eq!(model.status(VOLUME), LocalityStatus::Blocked(LocalityObstacle::NodeUnavailable));
}

#[test]
fn primary_returns_ever_later_to_a_node_that_fails_to_serve() {
    let mut model = Model::with_volume(|_| {});
    let home = model.primary();
    let node = NodeId(id(model.standby()));
    let other = crate::volumes::Primary { node, instance: model.state.nodes[&node].instance };
    model.connect(VOLUME, "a", home);
    for backoff_s in [6, 12, 24] {
        let epoch = model.state.volumes[&VOLUME].primary_epoch;
        let change =
            PrimaryChange { volume: VOLUME, epoch, primary: Some(other), cause: PrimaryChangeCause::Failed };
        model.apply_now(Command::Replica(ReplicaCommand::ChangePrimaries { moves: vec![change] }));
        model.fail_over_after(backoff_s - 1);
        assert_ne!(model.primary(), home);
        model.fail_over_after(1);
        assert_eq!(model.primary(), home);
    }
}

#[test]
fn replica_follows_after_the_delay_and_is_added_first() {
    let mut model = Model::with_volume(|new| new.bytes = Some(2 * SEGMENT_BYTES));
    model.connect(VOLUME, "a", 3);
    model.reconcile(29);
    assert_eq!(model.status(VOLUME), LocalityStatus::Pending(LocalityWait::Delay { remaining_s: 10 }));
    assert_eq!(model.copied_bytes, 0);
    model.reconcile(4);
    assert_eq!(model.segments(), [2, 2, 2, 0]);
    assert_eq!(model.status(VOLUME), LocalityStatus::Pending(LocalityWait::Copies { segments: 2 }));
    model.settle();
    assert_eq!(model.status(VOLUME), LocalityStatus::Local);
    assert_eq!(model.segments().iter().sum::<u64>(), 4);
    assert_eq!(model.copied_bytes, 2 * SEGMENT_BYTES);
}

#[test]
fn only_replica_follows_too() {
    let mut model = Model::with_volume(|new| new.spec.replica_count = Some(1));
    model.connect(VOLUME, "a", 3);
    model.reconcile(DELAY_PASSES);
    model.settle();
    assert_eq!(model.segments(), [0, 0, 1, 0]);
    assert_eq!(model.status(VOLUME), LocalityStatus::Local);
}

#[test]
fn host_that_moves_every_minute_moves_no_replica() {
    let mut model = Model::with_volume(|_| {});
    for origin in [3, 4].repeat(10) {
        model.connect(VOLUME, "a", origin);
        model.reconcile(6);
        model.disconnect("a");
    }
    assert_eq!(model.copied_bytes, 0);
}

#[test]
fn second_host_discards_an_unfinished_copy() {
    let mut model = Model::with_volume(|_| {});
    model.connect(VOLUME, "a", 3);
    model.reconcile(DELAY_PASSES);
    assert_eq!(model.segments(), [1, 1, 1, 0]);
    model.connect(VOLUME, "b", 4);
    model.reconcile(2 * DELAY_PASSES);
    model.settle();
    assert_eq!(model.segments(), [1, 1, 0, 0]);
    assert_eq!(model.status(VOLUME), LocalityStatus::Remote(RemoteCause::SeveralHosts));
}

#[test]
fn host_that_dies_with_its_node_is_followed_to_the_next() {
    let mut model = Model::with_volume(|_| {});
    let dead = model.primary();
    let survivor = model.standby();
    model.connect(VOLUME, "a", dead);
    model.live_nodes.remove(&NodeId(id(dead)));
    model.disconnect("a");
    model.reconcile(1);
    model.connect(VOLUME, "b", survivor);
    assert_eq!(model.status(VOLUME), LocalityStatus::Local);
}

#[test]
fn host_without_a_path_to_its_own_node_moves_nothing() {
    let mut model = Model::with_volume(|_| {});
    model.connect_once(VOLUME, "a", 3);
    assert_eq!(model.status(VOLUME), LocalityStatus::Pending(LocalityWait::Path));
    model.reconcile(DELAY_PASSES);
    assert_eq!(model.status(VOLUME), LocalityStatus::Blocked(LocalityObstacle::NoPath));
    assert_eq!(model.copied_bytes, 0);
}

#[test]
fn volume_moves_only_if_all_of_it_fits_a_suitable_pool() {
    let mut model = Model::with_volume(|new| new.bytes = Some(3 * SEGMENT_BYTES));
    model.add_node(3);
    model.add_node(100).is_volatile = true;
    for (origin, reason) in [(5, "has too little free capacity"), (6, "has a volatile write cache")] {
        model.connect(VOLUME, "a", origin);
        model.reconcile(DELAY_PASSES);
        let status = model.status(VOLUME);
        let LocalityStatus::Blocked(obstacle) = status else { panic!("{status:?}") };
        let pool = model.state.pool_name(PoolId(id(origin)));
        assert!(obstacle.to_string().contains(&format!("; pool {pool} {reason};")), "{obstacle}");
        model.disconnect("a");
    }
    assert_eq!(model.copied_bytes, 0);
}

#[test]
fn replica_in_the_zone_of_the_host_is_the_one_that_moves() {
    let mut model =
        Model::with_volume(|new| new.spec.domain = Some(FailureDomain::Topology("zone".to_owned())));
    let standby = model.standby();
    let primary_zone = zone(model.primary());
    model.state.nodes.get_mut(&NodeId(id(4))).expect("node exists").topology = primary_zone;
    model.connect(VOLUME, "a", 4);
    model.reconcile(DELAY_PASSES);
    model.settle();
    assert_eq!(model.state.volumes[&VOLUME].pools(), [PoolId(id(standby)), PoolId(id(4))].into());
    assert_eq!(model.status(VOLUME), LocalityStatus::Local);
}

#[test]
fn rebalancing_moves_only_what_is_not_local() {
    let mut model = Model::new(&[5, 5]);
    let volumes = [1, 2, 3, 4].map(|number| VolumeId(id(number)));
    for volume in volumes {
        assert!(model.create(allow_any_host));
        model.connect(volume, "a", 1);
    }
    model.add_node(100);
    model.settle();
    model.reconcile(DELAY_PASSES);
    assert_eq!(model.segments(), [4, 0, 4]);
    assert_eq!(model.copied_bytes, 4 * SEGMENT_BYTES);
    assert_eq!(volumes.map(|volume| model.status(volume)), [const { LocalityStatus::Local }; 4]);
}

fn in_group(new: &mut NewVolume) {
    allow_any_host(new);
    new.spec.replica_count = Some(1);
    new.bytes = Some(2 * SEGMENT_BYTES);
    new.spec.labels.get_or_insert_default().insert(SPREAD_GROUP_LABEL.to_owned(), "db".to_owned());
}

/// Returns the nodes of each volume, in the order of their IDs.
fn nodes_by_volume(model: &Model) -> Vec<Vec<u128>> {
    let nodes = |volume: &Volume| {
        let nodes = volume.pools().into_iter().filter_map(|pool| model.state.node_of(pool));
        nodes.map(|node| node.0.as_u128()).collect()
    };
    model.state.volumes.values().map(nodes).collect()
}

#[test]
fn spread_group_gets_a_node_per_volume_and_keeps_it() {
    // By free capacity, all three would be on the first node.
    let mut model = Model::new(&[1000, 4, 3]);
    for _ in 0..3 {
        assert!(model.create(in_group));
    }
    assert_eq!(nodes_by_volume(&model), [[1], [2], [3]]);
    model.settle();
    assert_eq!(nodes_by_volume(&model), [[1], [2], [3]], "rebalancing keeps the group apart");
    assert!(model.create(in_group), "a group may have more volumes than there are nodes");
}

#[test]
fn spread_group_follows_its_hosts_only_to_different_nodes() {
    let mut model = Model::new(&[100, 100, 100]);
    assert!(model.create(in_group) && model.create(in_group));
    model.settle();
    assert_eq!(nodes_by_volume(&model), [[1], [2]]);
    let other = VolumeId(id(2));
    model.connect(VOLUME, "first", 2);
    assert_eq!(model.status(VOLUME), LocalityStatus::Blocked(LocalityObstacle::SpreadGroup));
    model.connect(other, "second", 1);
    for volume in [VOLUME, other] {
        assert!(matches!(model.status(volume), LocalityStatus::Pending(_)), "the volumes trade places");
    }
}

#[test]
fn pinned_volume_neither_follows_its_host_nor_is_rebalanced() {
    let mut model = Model::new(&[1000, 4]);
    let name = model.state.nodes[&NodeId(id(2))].name.clone();
    let pin = |new: &mut NewVolume| {
        allow_any_host(new);
        new.spec.replica_count = Some(1);
        new.bytes = Some(3 * SEGMENT_BYTES);
        new.spec.node = Some(Some(name.clone()));
    };
    assert!(model.create(pin));
    assert!(!model.create(pin), "the node is full");
    model.settle();
    assert_eq!(nodes_by_volume(&model), [[2]]);
    model.connect(VOLUME, "host", 1);
    assert_eq!(model.status(VOLUME), LocalityStatus::Blocked(LocalityObstacle::Pinned));
}
