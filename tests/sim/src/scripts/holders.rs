//! Boots that compete for an exclusive attachment (CONTROL C89).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::rc::Rc;

use ashlar_agent::Environment as _;
use ashlar_control::Command;
use ashlar_control::health::Kind;
use ashlar_control::hosts::{self, ANY_HOST, HostCommand, TAKEOVER_DELAY};
use ashlar_control::volumes::VolumePatch;
use ashlar_nvme::HostId;

use crate::associations::{Host, HostState};
use crate::harness::Harness;
use crate::health;

const NQN: &str = "nqn.2026-01.io.ashlar:host.web.0.00000000-0000-8000-8000-000000000001";

const DELAY_MS: u64 = TAKEOVER_DELAY.as_secs() * 1000;

async fn allow(h: &Harness, host: &str) {
    let patch = VolumePatch { hosts: Some(BTreeSet::from([host.to_owned()])), ..VolumePatch::default() };
    let is_applied = h.operator.propose(Command::update_volume(h.volume_id(), patch)).await;
    h.ensure(is_applied, "failed to change the volume's hosts").await;
}

fn start(h: &Harness, machine: &str, boot: &str) -> Rc<Host> {
    let host = Rc::new(Host::with_boot(NQN.to_owned(), HostId::for_boot(NQN, machine, boot)));
    h.cluster.hosts.borrow_mut().push(Rc::clone(&host));
    host
}

fn start_copy(h: &Harness, original: &Host, address: IpAddr) -> Rc<Host> {
    let copy = Rc::new(original.copy_with_ram(address));
    h.cluster.hosts.borrow_mut().push(Rc::clone(&copy));
    copy
}

/// Returns the addresses from which the attachment is connected to a node.
async fn sources_on(h: &Harness, node: usize) -> Vec<IpAddr> {
    let process = h.cluster.machine(node).process().expect("the node is running");
    let connected = process.environment.connected_hosts().await;
    connected.get(&h.volume_id()).and_then(|hosts| hosts.get(NQN)).into_iter().flatten().copied().collect()
}

fn holds(h: &Harness, host: &Host) -> bool {
    h.volume().grants.get(NQN).and_then(|grant| grant.holder.as_ref()).map(|holder| holder.boot.id)
        == host.boot
}

fn is_connected(h: &Harness) -> bool {
    hosts::is_connected(&h.cluster.state(), h.volume_id(), NQN)
}

fn has_conflict(h: &Harness) -> bool {
    let found = h.cluster.leader().and_then(|leader| health::conditions(&leader)).unwrap_or_default();
    found.iter().any(|condition| condition.kind == Kind::AttachmentConflict)
}

/// Attaches the volume, and returns the boot that holds it.
async fn attach(h: &Harness) -> Rc<Host> {
    allow(h, NQN).await;
    let first = start(h, "web", "first");
    h.wait("the first boot to connect", || holds(h, &first) && is_connected(h)).await;
    first
}

async fn cut_off(h: &Harness, host: &Host) {
    host.blocked.borrow_mut().extend(0..h.cluster.machines().len());
    h.wait("the holder to be absent", || !is_connected(h)).await;
}

/// Returns the volume to the workload of the final checks.
async fn detach(h: &Harness) {
    for host in h.cluster.hosts.borrow().iter().filter(|host| host.nqn == NQN) {
        host.state.set(HostState::Stopped);
    }
    let revoke = HostCommand::Revoke { volume: h.volume_id(), host: NQN.to_owned() };
    let complete = HostCommand::CompleteRevocation { volume: h.volume_id(), host: NQN.to_owned() };
    for command in [revoke, complete] {
        h.ensure(h.operator.propose(Command::Host(command)).await, "failed to detach the volume").await;
    }
    allow(h, ANY_HOST).await;
}

/// An exact copy waits while the holder is connected or briefly absent, and another machine waits forever. The copy
/// reaches only a node that is not the primary.
pub(super) async fn new_boot_takes_over_from_an_absent_holder(h: &Harness) {
    let first = attach(h).await;
    let copy = start(h, "web", "second");
    let primary = h.primary().await;
    copy.blocked.borrow_mut().insert(primary);
    start(h, "other", "third");
    h.wait("a conflict", || has_conflict(h)).await;

    for _ in 0..2 {
        first.blocked.take();
        h.wait("the holder to reconnect", || is_connected(h)).await;
        cut_off(h, &first).await;
        h.sleep_ms(DELAY_MS - 1_000).await;
        h.ensure(holds(h, &first), "a boot took over too early (C89)").await;
    }
    h.sleep_ms(4_000).await;
    h.ensure(holds(h, &copy), "the new boot did not take over (C89)").await;

    h.wait("the new holder to connect", || is_connected(h)).await;
    first.blocked.take();
    copy.state.set(HostState::Dead);
    h.sleep_ms(DELAY_MS + 10_000).await;
    h.ensure(holds(h, &copy) && !is_connected(h), "a fenced boot or another machine took over (C89)").await;
    detach(h).await;
}

/// The volume stays open, but without a quorum the cluster cannot tell whether the holder is still absent.
pub(super) async fn outage_does_not_count_toward_a_takeover(h: &Harness) {
    let first = attach(h).await;
    cut_off(h, &first).await;
    let [_, _, others @ ..] = h.roles::<5>().await;
    for node in others {
        h.isolate(node);
    }
    // Each failed attempt to reach the quorum takes seconds.
    h.sleep_ms(8 * DELAY_MS).await;
    let copy = start(h, "web", "second");
    h.cluster.network.heal();
    h.sleep_ms(DELAY_MS / 2).await;
    h.ensure(holds(h, &first), "the outage was counted as an absence (C89)").await;
    h.wait("the new boot to take over", || holds(h, &copy)).await;
    detach(h).await;
}

/// After a long absence, the holder returns while no path can be committed.
pub(super) async fn holder_that_returns_without_a_quorum_stays(h: &Harness) {
    let first = attach(h).await;
    cut_off(h, &first).await;
    h.sleep_ms(DELAY_MS + 5_000).await;
    let [_, _, others @ ..] = h.roles::<5>().await;
    for node in others {
        h.isolate(node);
    }
    first.blocked.take();
    h.sleep_ms(5_000).await;
    start(h, "web", "second");
    h.sleep_ms(20_000).await;
    h.cluster.network.heal();
    h.wait("a conflict", || has_conflict(h) || !holds(h, &first)).await;
    h.ensure(holds(h, &first), "a connected holder was replaced (C89)").await;
    detach(h).await;
}

/// A copy with the RAM reaches a standby first, which then becomes the primary. Once the copy is gone, the host can
/// change its address.
pub(super) async fn running_copy_stays_out_after_a_failover(h: &Harness) {
    let original = attach(h).await;
    let [primary, standby] = h.roles().await;
    original.blocked.borrow_mut().insert(standby);
    h.sleep_ms(5_000).await;
    let copy = start_copy(h, &original, [10, 2, 0, 2].into());
    h.wait("a conflict", || has_conflict(h)).await;
    original.blocked.take();
    h.sleep_ms(2 * DELAY_MS).await;
    h.kill(primary);
    h.wait("a failover", || h.serving() == Some(standby)).await;
    h.sleep_ms(2 * DELAY_MS).await;
    let sources = sources_on(h, standby).await;
    h.ensure(sources == [original.source()], &format!("the new primary serves {sources:?} (C89)")).await;

    copy.state.set(HostState::Dead);
    h.wait("the conflict to end", || !has_conflict(h)).await;
    h.sleep_ms(5_000).await;
    original.state.set(HostState::Dead);
    let moved = start_copy(h, &original, [10, 2, 0, 3].into());
    h.sleep_ms(5_000).await;
    let sources = sources_on(h, standby).await;
    h.ensure(sources == [moved.source()], &format!("a lone host is refused for {sources:?} (C89)")).await;
    h.ensure(!has_conflict(h), "a change of address counts as a conflict (C89)").await;
    detach(h).await;
}

/// A node that keeps failing does not affect the volume, and so does not delay a takeover.
pub(super) async fn flapping_standby_does_not_delay_a_takeover(h: &Harness) {
    let first = attach(h).await;
    let [_, standby] = h.roles().await;
    cut_off(h, &first).await;
    let second = start(h, "web", "second");
    for _ in 0..3 {
        h.isolate(standby);
        h.sleep_ms(8_000).await;
        h.cluster.network.heal();
        h.sleep_ms(12_000).await;
    }
    h.ensure(holds(h, &second), "the new boot did not take over (C89)").await;
    detach(h).await;
}
