//! Tests of leases, fencing and sessions.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Bug, CoreId, Instance, NodeId, PrimaryEpoch, VolumeId, World};
use ashlar_sim::network::Network;
use ashlar_sim::{ProcessSettings, SimWorld, Simulation};
use ashlar_store::ShardIndex;
use uuid::Uuid;

use super::calls::Recipient;
use super::cross_core_tests::TestNode;
use super::fencing::{Fence, LeaseHolder, ProcessId, TakeoverLedger, TakeoverRecord};
use super::message::{Address, Request, ShardKey, ShardRequest};
use super::server::Identity;
use super::session::Session;
use crate::membership::ReplicaId;
use crate::peer::PeerError;

pub(super) const VOLUME: VolumeId = VolumeId(Uuid::from_u128(7));

#[derive(Clone, Default)]
pub(super) struct MemoryLedger(Rc<RefCell<BTreeMap<VolumeId, TakeoverRecord>>>);

impl TakeoverLedger for MemoryLedger {
    fn last(&self, volume: VolumeId) -> Option<TakeoverRecord> {
        self.0.borrow().get(&volume).copied()
    }

    async fn record(&self, volume: VolumeId, takeover: TakeoverRecord) -> Result<(), PeerError> {
        self.0.borrow_mut().insert(volume, takeover);
        Ok(())
    }
}

pub(super) fn identity(node: u128) -> Identity {
    let id = Uuid::from_u128(node);
    Identity { cluster: VOLUME.0, node: NodeId(id), instance: Instance(id) }
}

fn other_process(instance: u128) -> ProcessId {
    ProcessId { node: identity(2).node, instance: Instance(Uuid::from_u128(instance)) }
}

/// Runs `test` in a simulated process and returns its result.
pub(super) fn simulate<T: 'static>(test: impl AsyncFnOnce(SimWorld) -> T + 'static) -> T {
    let simulation = Simulation::new(1);
    let world = simulation.start(ProcessSettings::named("here"));
    let result = Rc::new(RefCell::new(None));
    let output = Rc::clone(&result);
    let task_world = world.clone();
    world.spawn(async move {
        let value = test(task_world).await;
        *output.borrow_mut() = Some(value);
    });
    let scenario = simulation.world();
    let value = simulation.run(async move {
        loop {
            if let Some(value) = result.borrow_mut().take() {
                return value;
            }
            scenario.sleep(Duration::from_millis(1)).await;
        }
    });
    simulation.finish();
    value.expect("simulation completes")
}

#[track_caller]
pub(super) fn assert_holds(property: impl AsyncFnOnce(SimWorld) -> bool + 'static) {
    assert!(simulate(property));
}

/// Starts a replica server in another process. Returns a counter of accepted connections.
fn start_server(local: &SimWorld, network: &Network) -> Rc<Cell<u32>> {
    let remote = local.simulation().start(ProcessSettings::named("there"));
    let listener = network.listen(1, &remote);
    let world = remote.clone();
    let accepted = Rc::new(Cell::new(0));
    let counted = Rc::clone(&accepted);
    remote.spawn(async move {
        let server = TestNode::start(&world, MemoryLedger::default(), identity(2), 1).1.remove(0);
        loop {
            let link = listener.accept().await;
            counted.set(counted.get() + 1);
            world.spawn(Rc::clone(&server).serve(link));
        }
    });
    accepted
}

#[test]
fn lease_starts_when_request_is_sent() {
    assert_holds(async |local: SimWorld| {
        let network = Network::new(local.simulation());
        start_server(&local, &network);
        let session = Session::new(local.clone(), network.dialer(0, &local, 1), identity(1), CoreId::FIRST);
        session.renew().await.expect("renew lease");
        let has_lease = |now| session.has_lease(VOLUME, PrimaryEpoch(1), identity(2).instance, now);
        assert!(has_lease(local.now()), "lease was just renewed");
        // Delay the next renewal response by five seconds.
        network.partition(1, 0);
        let healing = async {
            local.sleep(Duration::from_secs(5)).await;
            network.heal();
        };
        let (renewed, ()) = futures_util::future::join(session.renew(), healing).await;
        renewed.expect("renew lease after the partition heals");
        !has_lease(local.now())
    });
}

#[test]
fn mtu_check_tells_dropped_payloads_from_a_partition_and_spares_other_sessions() {
    simulate(async |local: SimWorld| {
        let network = Network::new(local.simulation());
        let accepted = start_server(&local, &network);
        let session = Session::new(local.clone(), network.dialer(0, &local, 1), identity(1), CoreId::FIRST);
        session.renew().await.expect("renew lease");
        let check = || super::check_mtu(&local, network.dialer(0, &local, 1), identity(1), 0);
        assert_eq!(check().await, super::LinkState::Open);
        for (from, to) in [(0, 1), (1, 0)] {
            network.set_payload_loss(from, to, true);
            assert_eq!(check().await, super::LinkState::Blocked, "from {from} to {to}");
            network.set_payload_loss(from, to, false);
        }
        session.renew().await.expect("renew lease after the checks");
        assert_eq!(accepted.get(), 4, "the session has not reconnected");
        network.partition(0, 1);
        assert_eq!(check().await, super::LinkState::Silent);
    });
}

/// Nodes can have different core counts, so several cores may connect to the same remote core.
#[test]
fn sessions_from_different_cores_coexist() {
    let connections = simulate(async |local: SimWorld| {
        let network = Network::new(local.simulation());
        let accepted = start_server(&local, &network);
        let session = |core| Session::new(local.clone(), network.dialer(0, &local, 1), identity(1), core);
        let sessions = [session(CoreId::FIRST), session(CoreId(1))];
        for _ in 0..5 {
            for session in &sessions {
                session.renew().await.expect("renew lease");
                local.sleep(Duration::from_millis(50)).await;
            }
        }
        accepted.get()
    });
    assert_eq!(connections, 2);
}

#[test]
fn drain_waits_for_outstanding_calls_to_same_shard() {
    simulate(async |local: SimWorld| {
        let network = Network::new(local.simulation());
        start_server(&local, &network);
        let session = Session::new(local.clone(), network.dialer(0, &local, 1), identity(1), CoreId::FIRST);
        session.renew().await.expect("renew lease");
        network.partition(1, 0);
        let replica = ReplicaId(VOLUME.0);
        let caller = Rc::clone(&session);
        let drained = Rc::new(Cell::new(false));
        local.spawn(async move {
            let address = Address { volume: VOLUME, replica, shard: ShardIndex(0), epoch: PrimaryEpoch(1) };
            let request =
                Request::Shard { address, scope: crate::Scope::Plain, request: ShardRequest::Flush };
            caller.call(Recipient::AnyInstance, request, None).await.expect_err("replica does not exist");
        });
        local.sleep(Duration::from_millis(1)).await;
        let waiting = Rc::clone(&session);
        let done = Rc::clone(&drained);
        local.spawn(async move {
            waiting
                .calls
                .drain(ShardKey { replica, shard: ShardIndex(0) }, waiting.calls.next_sequence())
                .await;
            done.set(true);
        });
        session.calls.drain(ShardKey { replica, shard: ShardIndex(1) }, session.calls.next_sequence()).await;
        local.sleep(Duration::from_secs(1)).await;
        assert!(!drained.get(), "call is still outstanding");
        network.heal();
        local.sleep(Duration::from_secs(10)).await;
        assert!(drained.get());
    });
}

#[test]
fn takeover_waits_for_in_flight_requests() {
    assert_holds(async |world: SimWorld| {
        let fence = Fence::new(VOLUME, None, world.now(), false);
        let old_primary = LeaseHolder::new(identity(1).process());
        let new_primary = LeaseHolder::new(identity(2).process());
        fence.take_over(&world, PrimaryEpoch(1), &old_primary).await.expect("initial takeover");
        let permit = fence.admit(PrimaryEpoch(1)).expect("admit request of the current epoch");
        let is_complete = Rc::new(Cell::new(false));
        let done = Rc::clone(&is_complete);
        let task_fence = Rc::clone(&fence);
        let task_world = world.clone();
        world.spawn(async move {
            task_fence
                .take_over(&task_world, PrimaryEpoch(2), &new_primary)
                .await
                .expect("take over with a newer epoch");
            done.set(true);
        });
        world.sleep(Duration::from_secs(10)).await;
        let waits = !is_complete.get();
        assert!(
            matches!(fence.admit(PrimaryEpoch(1)), Err(PeerError::Fenced { epoch: PrimaryEpoch(2) })),
            "new requests are fenced"
        );
        drop(permit);
        world.sleep(Duration::from_secs(1)).await;
        assert!(is_complete.get());
        waits
    });
}

#[test]
fn lease_is_honored_after_replica_restart() {
    let waited = |node: u128| {
        simulate(async move |world: SimWorld| {
            let ledger = MemoryLedger::default();
            ledger
                .record(VOLUME, TakeoverRecord { epoch: PrimaryEpoch(3), node: identity(1).node })
                .await
                .expect("record takeover");
            let started = world.now();
            let fence = Fence::new(VOLUME, ledger.last(VOLUME), started, false);
            let lease_holder =
                LeaseHolder::new(ProcessId { node: identity(node).node, instance: identity(9).instance });
            fence
                .take_over(&world, PrimaryEpoch(4), &lease_holder)
                .await
                .expect("take over with a newer epoch");
            world.now().since(started)
        })
    };
    assert!(waited(2) >= super::LEASE, "previous primary may still be serving reads");
    assert!(waited(1) < Duration::from_millis(10), "a node does not wait for its own previous lease");
}

#[test]
fn takeover_waits_for_lease_regranted_after_restart() {
    // The previous primary may still be serving reads.
    assert_holds(async |world: SimWorld| {
        let ledger = MemoryLedger::default();
        let old_primary = LeaseHolder::new(identity(1).process());
        let new_primary = LeaseHolder::new(identity(2).process());
        ledger
            .record(VOLUME, TakeoverRecord { epoch: PrimaryEpoch(3), node: old_primary.process.node })
            .await
            .expect("record takeover");
        let fence = Fence::new(VOLUME, ledger.last(VOLUME), world.now(), false);
        assert!(fence.admit(PrimaryEpoch(3)).is_err(), "no takeover since the restart");
        fence
            .take_over(&world, PrimaryEpoch(3), &old_primary)
            .await
            .expect("repeat takeover with the current epoch");
        world.sleep(Duration::from_secs(60)).await;
        assert_eq!(old_primary.grant_lease(world.now()), [], "no volume is fenced yet");
        let started = world.now();
        fence.take_over(&world, PrimaryEpoch(4), &new_primary).await.expect("take over with a newer epoch");
        assert_eq!(old_primary.grant_lease(world.now()), [(VOLUME, PrimaryEpoch(4))]);
        world.now().since(started) >= super::LEASE
    });
}

#[test]
fn takeover_does_not_wait_for_released_lease() {
    let waited = simulate(async |world: SimWorld| {
        let fence = Fence::new(VOLUME, None, world.now(), false);
        let old_primary = LeaseHolder::new(identity(1).process());
        let new_primary = LeaseHolder::new(identity(2).process());
        fence.take_over(&world, PrimaryEpoch(1), &old_primary).await.expect("initial takeover");
        // The lease covers all of the primary's volumes, so it remains valid after one is released.
        old_primary.grant_lease(world.now());
        fence.release(&old_primary, PrimaryEpoch(1));
        let started = world.now();
        fence.take_over(&world, PrimaryEpoch(2), &new_primary).await.expect("take over with a newer epoch");
        world.now().since(started)
    });
    assert!(waited < Duration::from_millis(10), "switchover must not wait for lease expiry");
}

#[test]
fn release_ends_the_exclusion_even_if_the_node_missed_the_last_epoch() {
    let excluded = simulate(async |world: SimWorld| {
        let fence = Fence::new(VOLUME, None, world.now(), false);
        let old = LeaseHolder::new(identity(1).process());
        let new = LeaseHolder::new(identity(2).process());
        fence.take_over(&world, PrimaryEpoch(2), &old).await.expect("initial takeover");
        fence.take_over(&world, PrimaryEpoch(4), &new).await.expect("take over with a newer epoch");
        [1, 3].map(|epoch| {
            fence.release(&old, PrimaryEpoch(epoch));
            old.grant_lease(world.now()).len()
        })
    });
    assert_eq!(excluded, [1, 0]);
}

#[test]
fn lease_is_held_until_switchover_is_committed() {
    assert_holds(async |world: SimWorld| {
        let fence = Fence::new(VOLUME, None, world.now(), false);
        let old_primary = LeaseHolder::new(identity(1).process());
        let new_primary = LeaseHolder::new(identity(2).process());
        fence.take_over(&world, PrimaryEpoch(1), &old_primary).await.expect("initial takeover");
        old_primary.grant_lease(world.now());
        if world.bug(Bug::ReleaseBeforePromotion) {
            fence.release(&old_primary, PrimaryEpoch(1));
        }
        // The old primary is unaware of this takeover and serves reads until its lease expires.
        let started = world.now();
        fence.take_over(&world, PrimaryEpoch(2), &new_primary).await.expect("take over with a newer epoch");
        world.now().since(started) >= super::LEASE
    });
}

#[test]
fn removing_volume_clears_its_fence() {
    let is_removed = simulate(async |world: SimWorld| {
        let ledger = MemoryLedger::default();
        let server = TestNode::start(&world, ledger.clone(), identity(1), 1).1.remove(0);
        server.take_over(VOLUME, PrimaryEpoch(5)).await.expect("initial takeover");
        let rejected = server.take_over(VOLUME, PrimaryEpoch(4)).await;
        assert!(matches!(rejected, Err(PeerError::Fenced { epoch: PrimaryEpoch(5) })), "{rejected:?}");
        ledger.0.borrow_mut().clear();
        server.remove_volume(VOLUME);
        server.take_over(VOLUME, PrimaryEpoch(4)).await.is_ok()
    });
    assert!(is_removed);
}

/// The handshake of a process that has exited may arrive late.
#[test]
fn late_handshakes_do_not_evict_active_lease() {
    simulate(async |world: SimWorld| {
        let server = TestNode::start(&world, MemoryLedger::default(), identity(1), 1).1.remove(0);
        let lease_holder = |process| server.lease_holder(other_process(process));
        let running = lease_holder(100);
        for process in 0..10 {
            world.sleep(Duration::from_secs(1)).await;
            running.grant_lease(world.now());
            lease_holder(process);
            assert!(
                Rc::ptr_eq(&running, &lease_holder(100)),
                "lease holder was replaced by instance {process}"
            );
        }
    });
}

/// A takeover reaches every core, including those that the primary connects to only later.
#[test]
fn late_handshakes_do_not_evict_primary_that_has_no_lease_yet() {
    simulate(async |world: SimWorld| {
        let server = TestNode::start(&world, MemoryLedger::default(), identity(1), 1).1.remove(0);
        let lease_holder = |process| server.lease_holder(other_process(process));
        server.take_over_for(other_process(0), VOLUME, PrimaryEpoch(1)).await.expect("initial takeover");
        for process in 1..10 {
            drop(lease_holder(process));
        }
        let started = world.now();
        lease_holder(0).grant_lease(started);
        server.take_over(VOLUME, PrimaryEpoch(2)).await.expect("take over with a newer epoch");
        assert!(world.now().since(started) >= super::LEASE, "takeover did not wait for the lease");
    });
}

/// Only the control plane decides who is primary (PROTOCOL R1).
#[test]
fn takeover_succeeds_while_previous_primary_holds_a_lease() {
    assert_holds(async |local: SimWorld| {
        let network = Network::new(local.simulation());
        start_server(&local, &network);
        let old = Session::new(local.clone(), network.dialer(0, &local, 1), identity(1), CoreId::FIRST);
        let new = Session::new(local.clone(), network.dialer(0, &local, 1), identity(3), CoreId::FIRST);
        let takeover = |epoch| Request::TakeOver { volume: VOLUME, epoch, shards: Vec::new() };
        old.call(Recipient::AnyInstance, takeover(PrimaryEpoch(1)), None).await.expect("first takeover");
        old.renew().await.expect("renew lease");
        new.call(Recipient::AnyInstance, takeover(PrimaryEpoch(2)), None).await.is_ok()
    });
}
