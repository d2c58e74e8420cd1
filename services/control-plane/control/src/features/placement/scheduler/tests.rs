//! Tests of replica placement.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::*;
use crate::fixture::{nodes, view};
use crate::ids::{Instance, MemberId};
use crate::nodes::{Node, Pool, SchedulingState};
use crate::placement::{CapacityTracker, scheduler};

const GIB: u64 = 1 << 30;

/// The scheduler does not read the view's live nodes.
static NO_NODES: BTreeSet<NodeId> = BTreeSet::new();

fn place(state: &State, request: &PlacementRequest) -> Result<Vec<Vec<PoolId>>, InsufficientCapacity> {
    scheduler::place(view(state, &NO_NODES), request)
}

/// Builds a cluster with one node and pool per `(zone, GiB)` pair, numbered from 1.
fn cluster(nodes: &[(&str, u64)]) -> State {
    let mut state = State::new(Uuid::nil());
    for (number, (zone, gib)) in (1..).zip(nodes) {
        let id = NodeId(Uuid::from_u128(number));
        let name = format!("n{number}");
        let topology = [("zone".to_owned(), (*zone).to_owned())].into();
        let instance = Instance(Uuid::from_u128(number));
        state.nodes.insert(
            id,
            Node {
                name,
                instance,
                member: MemberId(0),
                addresses: Vec::new(),
                topology,
                scheduling: SchedulingState::Ready,
                is_down: false,
                is_given_up: false,
                is_lost: false,
                is_stopping: false,
                maintenance: None,
                impairment: None,
                stability: Default::default(),
                controller_slot: 0,
                metadata_capacity_bytes: None,
            },
        );
        let pool = Pool {
            node: id,
            name: "fast".to_owned(),
            class: "nvme".to_owned(),
            capacity_bytes: gib * GIB,
            is_volatile: false,
            cache: None,
            provisioned_bytes: 0,
        };
        state.pools.insert(PoolId(Uuid::from_u128(number)), pool);
    }
    state
}

fn request(replica_count: u32, segments: usize, required: FailureDomain) -> PlacementRequest {
    let class = Some("nvme".to_owned());
    let preferred_topology = BTreeMap::new();
    PlacementRequest {
        replica_count,
        segments: vec![10 * GIB; segments],
        class,
        node: None,
        group_counts: None,
        required,
        preferred_topology,
        offline_pools: BTreeMap::new(),
        write_cache: WriteCache::WriteBack,
        is_thin: false,
    }
}

fn rebuild_tracker(view: ClusterView<'_>) -> CapacityTracker<'_> {
    CapacityTracker::new(view, Eligibility::new(view, Purpose::Rebuild))
}

fn numbers(placed: &[Vec<PoolId>]) -> Vec<Vec<u128>> {
    placed.iter().map(|pools| pools.iter().map(|pool| pool.0.as_u128()).collect()).collect()
}

#[test]
fn segments_are_spread_by_free_capacity() {
    let state = cluster(&[("a", 40), ("b", 40), ("c", 40), ("d", 40)]);
    let placed = place(&state, &request(2, 8, FailureDomain::Node)).expect("volume fits exactly");
    let mut count = BTreeMap::<u128, u32>::new();
    for pools in numbers(&placed) {
        assert_ne!(pools[0], pools[1]);
        for pool in pools {
            *count.entry(pool).or_default() += 1;
        }
    }
    assert_eq!(count.into_values().collect::<Vec<_>>(), [4, 4, 4, 4]);
    let rejected = place(&state, &request(2, 9, FailureDomain::Node)).expect_err("cluster is full");
    assert_eq!(
        rejected.to_string(),
        "need 2 nodes, but 0 have a pool of class nvme with 10 GiB of unprovisioned capacity after \
         placing the first 80 GiB; pool n1/fast has too little free capacity, likewise n2/fast, n3/fast and 1 more; \
         add nodes or devices, use fewer replicas, or, if space is lacking, make reserved volumes thin with \
         `--provisioning thin`"
    );
}

#[test]
fn one_replica_is_placed_in_preferred_topology() {
    let state = cluster(&[("a", 40), ("b", 80), ("b", 80), ("c", 80)]);
    let preferred_topology = |zone: &str| [("zone".to_owned(), zone.to_owned())].into();
    let placed = |preferred_topology| {
        place(&state, &PlacementRequest { preferred_topology, ..request(2, 5, FailureDomain::Node) })
            .expect("place replicas")
    };
    let with_first = |placed: &[Vec<u128>]| placed.iter().filter(|pools| pools.contains(&1)).count();
    assert_eq!(
        with_first(&numbers(&placed(preferred_topology("a")))),
        4,
        "zone a has capacity for four segments"
    );
    assert!(with_first(&numbers(&placed(preferred_topology("nowhere")))) < 4);
    let state = cluster(&[("b", 40), ("b", 10), ("c", 10)]);
    let placed = place(
        &state,
        &PlacementRequest {
            preferred_topology: preferred_topology("c"),
            ..request(2, 1, FailureDomain::Node)
        },
    );
    assert_eq!(
        numbers(&placed.expect("place replicas")),
        [[3, 1]],
        "other replicas are placed by free capacity"
    );
}

#[test]
fn placement_error_lists_eligible_domains() {
    let state = cluster(&[("a", 40), ("a", 40), ("b", 40), ("c", 5)]);
    let rejected =
        place(&state, &request(3, 1, FailureDomain::Topology("zone".to_owned()))).expect_err("two zones");
    let expected = "need 3 zones, but 2 have a pool of class nvme with 10 GiB of unprovisioned capacity: \
        a, b; pool n2/fast shares its zone with another replica; pool n4/fast has too little free capacity; add";
    assert!(rejected.to_string().starts_with(expected), "{rejected}");
}

#[test]
fn placement_error_explains_unusable_capacity() {
    let mut state = cluster(&[("a", 40), ("b", 40), ("c", 5)]);
    state.nodes.get_mut(&NodeId(Uuid::from_u128(2))).expect("node exists").scheduling =
        SchedulingState::Cordoned;
    let view = view(&state, &NO_NODES);
    let rejected =
        scheduler::place(view, &request(2, 1, FailureDomain::Node)).expect_err("only n1 is usable");
    let expected = ": n1; node n2 is cordoned (undo with `ashlar node uncordon n2`); pool n3/fast has too \
        little free capacity; add";
    assert!(rejected.to_string().contains(expected), "{rejected}");
    let request = request(1, 1, FailureDomain::Node);
    let rejected =
        rebuild_tracker(view).reserve(&request.replica(10 * GIB), &[]).expect_err("all nodes are down");
    assert!(rejected.to_string().contains("; node n1 is down, likewise n2, n3;"), "{rejected}");
}

#[test]
fn additional_replica_uses_live_node_in_unused_domain() {
    let state = cluster(&[("a", 40), ("b", 80), ("b", 60), ("c", 5)]);
    let pool = |number| PoolId(Uuid::from_u128(number));
    let reserve = |domain: FailureDomain, others: &[PoolId], dead: u128| {
        let live_nodes = state.nodes.keys().copied().filter(|node| node.0.as_u128() != dead).collect();
        let request = request(1, 1, domain);
        let mut tracker = rebuild_tracker(view(&state, &live_nodes));
        tracker.reserve(&request.replica(10 * GIB), others).map(|pool| pool.0.as_u128())
    };
    let first = [pool(1)];
    assert_eq!(
        [reserve(FailureDomain::Node, &first, 0), reserve(FailureDomain::Node, &first, 2)],
        [Ok(2), Ok(3)]
    );
    let zone = FailureDomain::Topology("zone".to_owned());
    let rejected = reserve(zone, &[pool(1), pool(2)], 0).expect_err("zone c has too little capacity");
    assert_eq!(rejected.needed, 3);
    assert_eq!(rejected.eligible, ["a", "b"]);
}

#[test]
fn reservations_reduce_remaining_capacity() {
    let state = cluster(&[("a", 40), ("b", 20), ("c", 10)]);
    let live_nodes = nodes([1, 2, 3]);
    let mut tracker = rebuild_tracker(view(&state, &live_nodes));
    let others = [PoolId(Uuid::from_u128(1))];
    let request = request(1, 1, FailureDomain::Node);
    let replica = request.replica(10 * GIB);
    let placed: Vec<_> =
        (0..4).map(|_| tracker.reserve(&replica, &others).ok().map(|pool| pool.0.as_u128())).collect();
    assert_eq!(placed, [Some(2), Some(2), Some(3), None]);
}

#[test]
fn down_nodes_are_used_only_as_last_resort() {
    let mut state = cluster(&[("a", 80), ("b", 40), ("c", 40)]);
    let largest = NodeId(Uuid::from_u128(1));
    state.nodes.get_mut(&largest).expect("node exists").is_down = true;
    let placed = |replica_count| {
        let placed = place(&state, &request(replica_count, 1, FailureDomain::Node)).expect("place replicas");
        numbers(&placed).concat().into_iter().collect::<BTreeSet<_>>()
    };
    assert_eq!(placed(2), BTreeSet::from([2, 3]));
    assert_eq!(placed(3), BTreeSet::from([1, 2, 3]));
}

#[test]
fn nodes_in_maintenance_are_a_last_resort_and_never_hold_the_only_working_replica() {
    let mut state = cluster(&[("a", 80), ("b", 40), ("c", 40)]);
    let node = |number| NodeId(Uuid::from_u128(number));
    let placed = |state: &State, replica_count| {
        let placed = place(state, &request(replica_count, 1, FailureDomain::Node)).ok()?;
        Some(numbers(&placed).concat())
    };
    state.nodes.get_mut(&node(1)).expect("node exists").maintenance = Some("reboot".to_owned());
    assert_eq!(placed(&state, 2), Some(vec![2, 3]));
    assert_eq!(placed(&state, 3), Some(vec![2, 3, 1]));
    assert_eq!(
        capacity(view(&state, &NO_NODES), &request(1, 100, FailureDomain::Node)).total_bytes,
        80 * GIB
    );
    for number in [2, 3] {
        state.nodes.get_mut(&node(number)).expect("node exists").is_down = true;
    }
    assert_eq!(placed(&state, 3), None);
}

#[test]
fn placement_error_names_a_maintenance_only_if_it_is_the_obstacle() {
    let mut state = cluster(&[("a", 40), ("b", 40), ("c", 5)]);
    let node = |number| NodeId(Uuid::from_u128(number));
    let error = |state: &State, replica_count| {
        let request = request(replica_count, 1, FailureDomain::Node);
        place(state, &request).expect_err("too few nodes").to_string()
    };
    state.nodes.get_mut(&node(1)).expect("node exists").maintenance = Some("reboot".to_owned());
    assert!(error(&state, 3).contains(": n1, n2; pool n3/fast has too little free capacity; add nodes"));
    state.nodes.get_mut(&node(2)).expect("node exists").is_down = true;
    assert!(error(&state, 2).contains(": n2; node n1 is in maintenance; pool n3/fast has too little"));
}

#[test]
fn thin_segments_take_almost_no_space_but_are_spread_by_their_size() {
    let state = cluster(&[("a", 20), ("b", 40)]);
    let reserved = request(1, 9, FailureDomain::Node);
    assert!(place(&state, &reserved).is_err());
    let thin = PlacementRequest { is_thin: true, ..reserved };
    let placed = numbers(&place(&state, &thin).expect("place replicas")).concat();
    assert_eq!(placed.iter().filter(|pool| **pool == 1).count(), 3);
}

#[test]
fn impaired_nodes_are_used_only_as_last_resort() {
    let mut state = cluster(&[("a", 80), ("b", 40)]);
    let largest = state.nodes.get_mut(&NodeId(Uuid::from_u128(1))).expect("node exists");
    largest.impairment = Some(crate::gray_failure::Impairment::CpuStarved);
    assert_eq!(
        numbers(&place(&state, &request(2, 1, FailureDomain::Node)).expect("place replicas")),
        [[2, 1]]
    );
}

#[test]
fn volatile_cache_is_the_mildest_drawback_of_a_pool() {
    let mut state = cluster(&[("a", 90), ("b", 80), ("c", 70), ("d", 60)]);
    for number in [1, 2] {
        let node = state.nodes.get_mut(&NodeId(Uuid::from_u128(number))).expect("node exists");
        node.impairment = Some(crate::gray_failure::Impairment::CpuStarved);
    }
    for number in [1, 3] {
        state.pools.get_mut(&PoolId(Uuid::from_u128(number))).expect("pool exists").is_volatile = true;
    }
    let request =
        PlacementRequest { write_cache: WriteCache::WriteThrough, ..request(4, 1, FailureDomain::Node) };
    assert_eq!(numbers(&place(&state, &request).expect("place replicas")), [[4, 3, 2, 1]]);
}

#[test]
fn optional_move_refuses_what_a_rebuild_takes_as_a_last_resort() {
    let mut state = cluster(&[("a", 40)]);
    let node = state.nodes.get_mut(&NodeId(Uuid::from_u128(1))).expect("node exists");
    node.impairment = Some(crate::gray_failure::Impairment::CpuStarved);
    let live_nodes = nodes([1]);
    let request = request(1, 1, FailureDomain::Node);
    let [rebuild, optional] = [Purpose::Rebuild, Purpose::OptionalMove].map(|purpose| {
        let eligibility = Eligibility::new(view(&state, &live_nodes), purpose);
        eligibility.verdict(&request.replica(GIB), &eligibility.locations()[0], GIB, [])
    });
    assert!(matches!(rebuild, Verdict::LastResort(_)), "{rebuild:?}");
    assert_eq!(optional, Verdict::Refused(Reason::Slow));
}

#[test]
fn total_capacity_can_exceed_the_largest_volume() {
    let gib = |nodes: &[(&str, u64)]| {
        let found = capacity(view(&cluster(nodes), &NO_NODES), &request(2, 100, FailureDomain::Node));
        (found.largest_bytes / GIB, found.total_bytes / GIB, found.unusable_bytes / GIB)
    };
    assert_eq!(gib(&[("a", 8); 3]), (8, 12, 0));
    assert_eq!(gib(&[("a", 100), ("b", 40), ("c", 30)]), (70, 70, 30));
}

#[test]
fn total_capacity_leaves_out_nodes_that_are_down() {
    let mut state = cluster(&[("a", 8); 3]);
    let first = *state.nodes.keys().next().expect("there are nodes");
    state.nodes.get_mut(&first).expect("node exists").is_down = true;
    assert_eq!(capacity(view(&state, &NO_NODES), &request(2, 100, FailureDomain::Node)).total_bytes, 8 * GIB);
}

proptest::proptest! {
    #[test]
    fn largest_volume_fits_and_one_more_extent_does_not(
        sizes in proptest::collection::vec(0..50_u64, 1..7),
        replicas in 1..=3_u32,
    ) {
        let state = cluster(&Vec::from_iter(["a", "b", "c", "d"].into_iter().cycle().zip(sizes)));
        let request = request(replicas, 100, FailureDomain::Topology("zone".to_owned()));
        let Capacity { largest_bytes, total_bytes, .. } = capacity(view(&state, &NO_NODES), &request);
        let fits = |bytes: u64| {
            let segments = (0..bytes).step_by(10 << 30).map(|start| (bytes - start).min(10 * GIB)).collect();
            place(&state, &PlacementRequest { segments, ..request.clone() }).is_ok()
        };
        assert!(fits(largest_bytes) && !fits(largest_bytes + EXTENT_BYTES) && largest_bytes <= total_bytes);
    }
}

#[test]
fn cordoned_nodes_are_skipped() {
    let mut state = cluster(&[("a", 40), ("b", 40), ("c", 40)]);
    if let Some(node) = state.nodes.get_mut(&NodeId(Uuid::from_u128(2))) {
        node.scheduling = SchedulingState::Cordoned;
    }
    let placed = place(&state, &request(2, 2, FailureDomain::Node)).expect("two others are there");
    assert!(numbers(&placed).iter().all(|pools| !pools.contains(&2)));
}
