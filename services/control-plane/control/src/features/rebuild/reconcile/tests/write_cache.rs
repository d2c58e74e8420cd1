//! Tests of the choice between protected and volatile write caches.

use super::*;
use crate::replicas::ReplicaCommand;
use crate::volumes::WriteCache;

/// Returns a volume in pools 1 and 2. Of the spare pools, 3 is protected, and 4 is volatile but emptier.
fn with_spare_pools(mode: WriteCache) -> State {
    let mut state = cluster(1);
    start(&mut state, 4, 4);
    add_pool(&mut state, 4, 4);
    let volatile = state.pools.get_mut(&PoolId(id(4))).expect("pool exists");
    volatile.is_volatile = true;
    volatile.capacity_bytes *= 10;
    state.volumes.get_mut(&VolumeId(id(1))).expect("volume exists").spec.write_cache = mode;
    set_primary(&mut state, 1, 1);
    state
}

/// Returns the pool of the only replica that a pass places.
fn destination(state: &State, live_nodes: &BTreeSet<NodeId>, expired: &ExpiredOutages) -> u128 {
    match &plan_pass(state, live_nodes, expired)[..] {
        [Command::Replica(ReplicaCommand::Place { new, .. })] => new.pool.0.as_u128(),
        other => panic!("unexpected commands: {other:?}"),
    }
}

fn rebuild_destination(mode: WriteCache, live_nodes: &BTreeSet<NodeId>) -> u128 {
    let mut state = with_spare_pools(mode);
    change(&mut state, 1, ReplicaId(id(12)), None);
    destination(&state, live_nodes, &ExpiredOutages { nodes: nodes([2]), ..ExpiredOutages::default() })
}

#[test]
fn rebuild_prefers_a_protected_pool_for_a_write_through_volume() {
    assert_eq!(rebuild_destination(WriteCache::WriteThrough, &nodes([1, 3, 4])), 3);
    assert_eq!(rebuild_destination(WriteCache::WriteBack, &nodes([1, 3, 4])), 4);
}

#[test]
fn rebuild_uses_a_volatile_pool_if_no_other_is_eligible() {
    assert_eq!(rebuild_destination(WriteCache::WriteThrough, &nodes([1, 4])), 4);
}

#[test]
fn drain_prefers_a_protected_pool_for_a_write_through_volume() {
    let mut state = with_spare_pools(WriteCache::WriteThrough);
    let live_nodes = nodes([1, 2, 3, 4]);
    set_scheduling(&mut state, 2, SchedulingState::Draining);
    assert_eq!(destination(&state, &live_nodes, &ExpiredOutages::default()), 3);
    set_scheduling(&mut state, 3, SchedulingState::Cordoned);
    assert_eq!(destination(&state, &live_nodes, &ExpiredOutages::default()), 4);
}
