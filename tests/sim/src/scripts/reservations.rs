//! NVMe reservations (PROTOCOL R23, CONTROL C30).

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_agent::Agent;
use ashlar_control::Command;
use ashlar_control::failover::PathPolicy;
use ashlar_control::operator::Request;
use ashlar_control::volumes::VolumeCommand;
use ashlar_io::{BLOCK_BYTES, Buffer, World};
use ashlar_nvme::reservation::{
    Change, Issuer, OutstandingCommands, Registration, ReservationType, Reservations,
};
use ashlar_nvme::status::Retry;
use ashlar_nvme::{HostId, Nqn, Status};
use ashlar_volume::data_core::{Durability, ShardRequest, ShardResponse};
use ashlar_volume::task::until;
use futures_util::future::{join, join_all};

use crate::cluster::{Process, SimEnvironment};
use crate::harness::Harness;
use crate::history::BLOCKS;
use crate::rpc::{run_in, timeout};

const A: HostId = HostId([0xA; 16]);
const B: HostId = HostId([0xB; 16]);

const RTYPE: ReservationType = ReservationType::WriteExclusive;

/// The contested block, which the random workload and its model do not use.
const OFFSET: u64 = (BLOCKS + 2) * BLOCK_BYTES as u64;

/// How long a host waits for I/O, which never completes on an isolated primary.
const IO_TIMEOUT: Duration = Duration::from_secs(3);

fn key(host: HostId) -> u64 {
    host.0[0].into()
}

fn register(host: HostId) -> Change {
    Change::Register { action: Registration::Register { new: key(host) }, ptpl: Some(true) }
}

fn preempt(host: HostId, victim: HostId) -> Change {
    Change::Preempt {
        key: key(host),
        preempted: key(victim),
        rtype: RTYPE,
        commands: OutstandingCommands::Keep,
    }
}

fn process(h: &Harness, node: usize) -> Option<Rc<Process>> {
    h.cluster.machine(node).process()
}

async fn call<T: 'static>(
    h: &Harness,
    node: usize,
    command: impl AsyncFnOnce(Rc<Agent<SimEnvironment>>) -> Result<T, Status> + 'static,
) -> Result<T, Status> {
    let process = process(h, node).ok_or(Status::INTERNAL_PATH_ERROR)?;
    let agent = process.agent.get().cloned().ok_or(Status::INTERNAL_PATH_ERROR)?;
    run_in(&process.world, command(agent)).await.unwrap_or(Err(Status::INTERNAL_PATH_ERROR))
}

async fn send(h: &Harness, node: usize, host: HostId, change: Change) -> Result<(), Status> {
    let id = h.volume_id();
    let issuer = Issuer::new(host, &Nqn::parse("nqn.2014-08.org.example:host").expect("parse NQN"));
    let result = call(h, node, async move |agent| agent.change_reservations(id, issuer, change).await).await;
    h.cluster.simulation.note(format!("host {:x} on n{node}: {change:?}: {result:?}", key(host)));
    result
}

async fn report(h: &Harness, node: usize) -> Result<Arc<Reservations>, Status> {
    let id = h.volume_id();
    call(h, node, async move |agent| agent.reservations(id).await).await
}

/// Sends a command to the current primary until its outcome is known.
async fn send_with_retry(h: &Harness, host: HostId, change: Change) -> Result<(), Status> {
    loop {
        match send(h, h.primary().await, host, change).await {
            Err(status) if status.retry() == Retry::MaySucceed => h.sleep_ms(100).await,
            result => return result,
        }
    }
}

async fn change(h: &Harness, host: HostId, change: Change) {
    let result = send_with_retry(h, host, change).await;
    h.ensure(result.is_ok(), &format!("{change:?} failed: {result:?}")).await;
}

async fn acquire(h: &Harness, host: HostId) {
    change(h, host, register(host)).await;
    change(h, host, Change::Acquire { key: key(host), rtype: RTYPE }).await;
}

/// Awaits I/O that [`run_in`] has started. Returns `None` if it times out, its process dies, or it fails.
async fn within_io_timeout<T>(h: &Harness, io: impl Future<Output = Option<Option<T>>>) -> Option<T> {
    let finished = timeout(&h.cluster.world, IO_TIMEOUT, io).await?;
    finished.flatten()
}

/// Writes a new value on a random core, whatever the ANA state, like a command whose data arrives late. Returns whether
/// the write succeeded.
async fn write(h: &Harness, node: usize, host: HostId) -> bool {
    let Some(process) = process(h, node) else { return false };
    let id = h.volume_id();
    let Some(gate) = h.random().pick(&process.platform.cores).gate(id) else { return false };
    let mut buffer = process.world.spare_buffer(1);
    h.value().fill(OFFSET / BLOCK_BYTES as u64, &mut buffer);
    let request = ShardRequest::Write(buffer.freeze(), Durability::Cached);
    let written = run_in(&process.world.clone(), async move {
        let piece = gate.layout().single_piece(OFFSET, BLOCK_BYTES as u64)?;
        let submitted = gate.submit(&piece, &request, None);
        process.environment.fences.write(&process.world, id, host, submitted).await?.ok()
    });
    within_io_timeout(h, written).await.is_some()
}

/// Checks that `host` can write, if necessary after a switchover.
async fn ensure_writes(h: &Harness, host: HostId, message: &str) {
    for _ in 0..20 {
        if write(h, h.primary().await, host).await {
            return;
        }
        h.sleep_ms(100).await;
    }
    h.ensure(false, message).await;
}

/// Returns the contents of the contested block; empty if it reads as zeroes.
async fn read(h: &Harness) -> Vec<u8> {
    loop {
        let process = process(h, h.primary().await).expect("the primary is running");
        let gate = process.platform.cores[0].gate(h.volume_id()).expect("the primary has a gate");
        let read = run_in(&process.world, async move {
            let piece = gate.layout().single_piece(OFFSET, BLOCK_BYTES as u64)?;
            match gate.submit(&piece, &ShardRequest::Read, None).await.ok()? {
                ShardResponse::Blocks(bytes) => Some(bytes.to_vec()),
                _ => Some(Vec::new()),
            }
        });
        match within_io_timeout(h, read).await {
            Some(bytes) => return bytes,
            None => h.sleep_ms(100).await,
        }
    }
}

/// Keeps writing through every node.
async fn keep_writing(h: &Harness, host: HostId) {
    let writer = async |node| loop {
        write(h, node, host).await;
        h.sleep_ms(1 + h.random().below(40)).await;
    };
    join_all([0, 0, 1, 1, 2, 2].map(writer)).await;
}

async fn ensure_fenced(h: &Harness, host: HostId, message: &str) {
    let written = join_all(h.cluster.machines().iter().map(|machine| write(h, machine.index, host))).await;
    h.ensure(!written.contains(&true), message).await;
}

/// Disrupts the primary in a random way, or not at all.
async fn disrupt(h: &Harness) {
    let [primary, next] = h.roles().await;
    h.sleep_ms(h.random().below(60)).await;
    match h.random().below(5) {
        0 => {}
        1 => h.crash(primary),
        2 => h.isolate(primary),
        // Writes stay in flight until the replica is removed.
        3 => h.cluster.network.partition(primary, next),
        _ => {
            let volume = h.volume_id();
            let to = h.node_id(next);
            let paths = PathPolicy::Preserve;
            h.operator.execute(&Request::MoveVolume { volume, to, paths }).await;
        }
    }
}

/// Two hosts preempt each other in turn, while the victim writes through every node and the primary fails.
pub(super) async fn preempt_fences_writes(h: &Harness) {
    acquire(h, A).await;
    for (host, victim) in [(B, A), (A, B), (B, A)] {
        change(h, host, register(host)).await;
        ensure_writes(h, victim, "the holder cannot write").await;
        let round = async {
            let fence = async {
                h.sleep_ms(h.random().below(60)).await;
                // A conflict means that an attempt whose outcome was unknown has taken effect.
                _ = send_with_retry(h, host, preempt(host, victim)).await;
                h.ensure(h.volume().reservations.state.is_holder(host), "the preempt was lost (R23)").await;
                let fenced = ensure_fenced(h, victim, "a host wrote after it was preempted (R23)");
                let (contents, ()) = join(read(h), fenced).await;
                contents
            };
            let (contents, ()) = join(fence, disrupt(h)).await;
            h.settle().await;
            let primary = h.primary().await;
            h.crash(primary);
            h.wait_for_failover(primary).await;
            ensure_fenced(h, victim, "a new primary admitted a preempted host (R23)").await;
            h.ensure(read(h).await == contents, "a write of a preempted host has landed (R23)").await;
        };
        until(keep_writing(h, victim), round).await;
        h.settle().await;
    }
}

/// A release that timed out reaches the leader after a later command, and another one after a failover.
pub(super) async fn late_reservation_change(h: &Harness) {
    acquire(h, A).await;
    for is_failover in [false, true] {
        let primary = h.primary().await;
        h.delay(|command| matches!(command, Command::Volume(VolumeCommand::SetReservations { .. })));
        let released = send(h, primary, A, Change::Release { key: key(A), rtype: RTYPE }).await;
        h.ensure(released == Err(Status::NAMESPACE_NOT_READY), "an uncommitted release succeeded (R23)")
            .await;
        h.cluster.delay_filter.take();
        if is_failover {
            h.isolate(primary);
            h.wait_for_failover(primary).await;
            h.ensure(report(h, primary).await.is_err(), "a superseded primary sent a report (R23)").await;
            h.settle().await;
        } else {
            change(h, A, Change::Acquire { key: key(A), rtype: RTYPE }).await;
        }
        h.operator.propose(h.cluster.delayed.take().swap_remove(0)).await;
        h.ensure(h.volume().reservations.state.is_holder(A), "a late release was applied (C30)").await;
    }
}

/// Without a quorum, a reservation cannot change, but stays in force.
pub(super) async fn reservation_without_quorum(h: &Harness) {
    acquire(h, A).await;
    let primary = h.primary().await;
    h.cluster.control_blocked.borrow_mut().extend(0..3);
    let registered = send(h, primary, B, register(B)).await;
    h.ensure(registered == Err(Status::NAMESPACE_NOT_READY), "a change needed no quorum (R23)").await;
    let is_reported = report(h, primary).await.is_ok_and(|state| state.is_holder(A));
    h.ensure(is_reported && write(h, primary, A).await, "the holder needed a quorum (R23)").await;
    h.ensure(!write(h, primary, B).await, "the reservation needed a quorum (R23)").await;
    h.crash(primary);
    h.start(primary);
    h.ensure_unavailable("a restarted primary serves without a quorum (R23)").await;
    h.settle().await;
    ensure_writes(h, A, "the holder cannot write").await;
    ensure_fenced(h, B, "the reservation was lost (R23)").await;
}

/// A reservation outlasts the loss of all power and of the control plane, until an operator clears it.
pub(super) async fn reservation_survives_outages(h: &Harness) {
    let backup = h.cluster.versioned_state();
    acquire(h, A).await;
    for restored in [None, Some(backup)] {
        for machine in &h.cluster.machines() {
            h.cluster.cut_power(machine);
        }
        if restored.is_some() {
            h.cluster.bootstrap(&h.cluster.machine(0), restored);
        }
        h.settle().await;
        ensure_writes(h, A, "the holder cannot write").await;
        ensure_fenced(h, B, "the reservation was lost (R23)").await;
    }
    let is_cleared =
        h.operator.propose(Command::Volume(VolumeCommand::ClearReservations { volume: h.volume_id() })).await;
    h.ensure(is_cleared, "failed to clear the reservation").await;
    ensure_writes(h, B, "a cleared reservation is still enforced (C30)").await;
}
