//! Abort stops waiting commands but not executing ones, and reports which case applied (NVMe Base 2.0 §5.1).

use crate::fixture::wire::{
    Pdu, Sgl, Wire, admin, flush, new_sqe, nvm, pdu_type, read, rw, sgl_type, status,
};
use crate::fixture::{Fixture, Host, eventually};

/// A feature identifier.
const HOST_IDENTIFIER: u8 = 0x81;

const SLICE: u32 = 128 * 1024;
/// Per-queue budget, in slices, for R2Ts and for large reads.
const SLICES_PER_QUEUE: u16 = 32;

/// DW0 of an Abort: whether the command was aborted.
#[derive(Debug, PartialEq, Eq)]
enum AbortResult {
    Aborted,
    NotAborted,
}

fn send_abort(host: &mut Host, qid: u8, cid: u16) {
    let mut sqe = new_sqe(admin::ABORT, host.admin.cid());
    sqe[40] = qid;
    sqe[42..44].copy_from_slice(&cid.to_le_bytes());
    let capsule = host.admin.capsule(&sqe, &[]);
    host.admin.send(&capsule);
}

fn abort_result(response: &Pdu) -> AbortResult {
    assert_eq!(response.status(), 0);
    if response.dw0() & 1 == 0 { AbortResult::Aborted } else { AbortResult::NotAborted }
}

fn abort(host: &mut Host, qid: u8, cid: u16) -> AbortResult {
    send_abort(host, qid, cid);
    abort_result(&host.admin.pdu())
}

fn send(io: &mut Wire, sqe: &[u8; 64], data: &[u8]) {
    let capsule = io.capsule(sqe, data);
    io.send(&capsule);
}

fn next_completion(io: &mut Wire) -> (u16, u16) {
    let pdu = io.pdu();
    (pdu.response_cid(), pdu.status())
}

fn half(mut sqe: [u8; 64], fuse: u8) -> [u8; 64] {
    sqe[1] |= fuse;
    sqe
}

#[test]
fn write_waiting_for_r2t_budget_is_aborted_immediately() {
    let fixture = Fixture::start(2);
    let mut host = fixture.host();
    let mut io = host.io(1, 127, 0);
    let write = |cid| rw(nvm::WRITE, cid, 0, SLICE / 512, Sgl::Transport(SLICE));
    for cid in 0..SLICES_PER_QUEUE + 2 {
        send(&mut io, &write(cid), &[]);
    }
    let r2ts: Vec<Pdu> = (0..SLICES_PER_QUEUE).map(|_| io.pdu()).collect();
    assert_eq!(abort(&mut host, 1, SLICES_PER_QUEUE), AbortResult::Aborted);
    assert_eq!(next_completion(&mut io), (SLICES_PER_QUEUE, status::ABORT_REQUESTED));
    assert_eq!(
        abort(&mut host, 1, SLICES_PER_QUEUE),
        AbortResult::NotAborted,
        "command has already completed"
    );
    // All other writes complete, including the one queued behind the aborted write.
    let mut open = r2ts;
    let mut done = Vec::new();
    while done.len() <= usize::from(SLICES_PER_QUEUE) {
        if let Some(r2t) = open.pop() {
            let data = io.h2c_data(r2t.cccid(), r2t.ttag(), 0, &vec![7; SLICE as usize], true);
            io.send(&data);
            continue;
        }
        let pdu = io.pdu();
        if pdu.kind == pdu_type::R2T {
            open.push(pdu);
        } else {
            assert_eq!(pdu.status(), 0);
            done.push(pdu.response_cid());
        }
    }
    assert!(done.contains(&(SLICES_PER_QUEUE + 1)) && !done.contains(&SLICES_PER_QUEUE), "{done:?}");
    drop((host, io));
    fixture.stop();
}

#[test]
fn read_waiting_for_buffer_is_aborted_but_executing_read_is_not() {
    let fixture = Fixture::start(2);
    let mut host = fixture.host();
    let mut io = host.io(1, 127, 0);
    fixture.disk.hold(true);
    for cid in 0..=SLICES_PER_QUEUE {
        send(&mut io, &read(cid, 0, SLICE / 512), &[]);
    }
    eventually("other reads reach the backend", || fixture.disk.waiting() == usize::from(SLICES_PER_QUEUE));
    assert_eq!(abort(&mut host, 1, 0), AbortResult::NotAborted, "read is executing in the backend");
    assert_eq!(abort(&mut host, 1, SLICES_PER_QUEUE), AbortResult::Aborted);
    assert_eq!(next_completion(&mut io), (SLICES_PER_QUEUE, status::ABORT_REQUESTED));
    fixture.disk.hold(false);
    let mut done = 0;
    while done < SLICES_PER_QUEUE {
        let pdu = io.pdu();
        if pdu.kind == pdu_type::CAPSULE_RESP && pdu.status() == 0 {
            done += 1;
        }
    }
    assert_eq!(abort(&mut host, 1, 0), AbortResult::NotAborted, "command has already completed");
    assert_eq!(abort(&mut host, 2, 0), AbortResult::NotAborted, "no such queue");
    drop((host, io));
    fixture.stop();
}

#[test]
fn aborting_write_blocked_by_fused_pair_does_not_affect_pair() {
    let (fixture, mut host, mut io) = Fixture::with_io(2);
    let old = fixture.disk.read(4096, 512);
    fixture.disk.hold(true);
    send(&mut io, &half(rw(nvm::COMPARE, 1, 8, 1, Sgl::Capsule(512)), 1), &old);
    send(&mut io, &half(rw(nvm::WRITE, 2, 8, 1, Sgl::Capsule(512)), 2), &[8; 512]);
    eventually("pair reaches the backend", || fixture.disk.waiting() == 1);
    send(&mut io, &rw(nvm::WRITE, 3, 8, 1, Sgl::Capsule(512)), &[9; 512]);
    let mut zeroes = rw(nvm::WRITE_ZEROES, 4, 8, 1, Sgl::Transport(0));
    zeroes[40..42].copy_from_slice(&8u16.to_le_bytes());
    send(&mut io, &zeroes, &[]);
    // This write does not overlap the pair. Once it executes, the earlier commands have been received too.
    send(&mut io, &rw(nvm::WRITE, 5, 1024, 1, Sgl::Capsule(512)), &[5; 512]);
    eventually("non-overlapping write reaches the backend", || fixture.disk.waiting() == 2);
    for cid in [1, 2, 5] {
        assert_eq!(abort(&mut host, 1, cid), AbortResult::NotAborted, "command {cid} is executing");
    }
    for cid in [3, 4] {
        assert_eq!(abort(&mut host, 1, cid), AbortResult::Aborted);
        assert_eq!(next_completion(&mut io), (cid, status::ABORT_REQUESTED));
    }
    fixture.disk.hold(false);
    let mut done: Vec<_> = (0..3).map(|_| next_completion(&mut io)).collect();
    done.sort_unstable();
    assert_eq!(done, [(1, 0), (2, 0), (5, 0)]);
    assert!(fixture.disk.read(4096, 512) == [8; 512], "the pair's data, not the aborted write's");
    // The gate must be open again.
    send(&mut io, &rw(nvm::WRITE, 3, 8, 1, Sgl::Capsule(512)), &[9; 512]);
    assert_eq!(next_completion(&mut io), (3, 0));
    drop((host, io));
    fixture.stop();
}

#[test]
fn pending_first_half_of_fused_pair_is_aborted() {
    let (fixture, mut host, mut io) = Fixture::with_io(2);
    send(&mut io, &half(rw(nvm::COMPARE, 1, 8, 1, Sgl::Capsule(512)), 1), &[0; 512]);
    // Send only part of the next header, so that the first half stays pending.
    let next = io.capsule(&flush(2), &[]);
    io.send(&next[..4]);
    eventually("first half is pending", || abort(&mut host, 1, 1) == AbortResult::Aborted);
    assert_eq!(next_completion(&mut io), (1, status::ABORT_REQUESTED));
    io.send(&next[4..]);
    assert_eq!(next_completion(&mut io), (2, 0), "next command runs unfused");
    send(&mut io, &half(rw(nvm::WRITE, 3, 8, 1, Sgl::Capsule(512)), 2), &[1; 512]);
    assert_eq!(next_completion(&mut io), (3, status::MISSING_FUSED));
    assert_eq!(fixture.disk.writes(), 0);
    drop((host, io));
    fixture.stop();
}

#[test]
fn aborting_either_half_waiting_for_data_fails_both() {
    for (aborted, statuses) in [
        (1, [(1, status::ABORT_REQUESTED), (2, status::FAILED_FUSED)]),
        (2, [(1, status::FAILED_FUSED), (2, status::ABORT_REQUESTED)]),
    ] {
        for compared in [false, true] {
            let (fixture, mut host, mut io) = Fixture::with_io(2);
            let sgl = Sgl::Transport(512);
            send(&mut io, &half(rw(nvm::COMPARE, 1, 8, 1, sgl), 1), &[]);
            send(&mut io, &half(rw(nvm::WRITE, 2, 8, 1, sgl), 2), &[]);
            let mut r2t = io.pdu();
            if compared {
                let data = io.h2c_data(1, r2t.ttag(), 0, &fixture.disk.read(4096, 512), true);
                io.send(&data);
                r2t = io.pdu();
            }
            assert_eq!(r2t.kind, pdu_type::R2T);
            assert_eq!(r2t.cccid(), if compared { 2 } else { 1 });
            send_abort(&mut host, 1, aborted);
            // Wait until the Abort has reached the core of the I/O queue.
            fixture.barrier(&mut host);
            send(&mut io, &flush(9), &[]);
            assert_eq!(
                next_completion(&mut io),
                (9, 0),
                "pair must not complete while R2T data is outstanding"
            );
            let data = io.h2c_data(r2t.cccid(), r2t.ttag(), 0, &[3; 512], true);
            io.send(&data);
            assert_eq!([next_completion(&mut io), next_completion(&mut io)], statuses);
            assert_eq!(abort_result(&host.admin.pdu()), AbortResult::Aborted);
            assert_eq!(fixture.disk.writes(), 0);
            drop((host, io));
            fixture.stop();
        }
    }
}

#[test]
fn an_aborted_event_request_completes_before_its_abort() {
    let fixture = Fixture::start(1);
    let mut host = fixture.host();
    for cid in [20, 21] {
        send(&mut host.admin, &new_sqe(admin::ASYNC_EVENT_REQUEST, cid), &[]);
    }
    send_abort(&mut host, 0, 21);
    assert_eq!(next_completion(&mut host.admin), (21, status::ABORT_REQUESTED));
    assert_eq!(abort_result(&host.admin.pdu()), AbortResult::Aborted);
    assert_eq!(abort(&mut host, 0, 21), AbortResult::NotAborted);
    send_abort(&mut host, 0, 20);
    assert_eq!(next_completion(&mut host.admin), (20, status::ABORT_REQUESTED));
    assert_eq!(abort_result(&host.admin.pdu()), AbortResult::Aborted);
    drop(host);
    fixture.stop();
}

#[test]
fn an_admin_command_that_waits_for_its_data_is_aborted() {
    let fixture = Fixture::start(1);
    let mut host = fixture.host();
    // The 16 bytes of the identifier are transferred by R2T.
    let mut sqe = new_sqe(admin::SET_FEATURES, 30);
    sqe[32] = 16;
    sqe[39] = sgl_type::TRANSPORT;
    sqe[40] = HOST_IDENTIFIER;
    sqe[44] = 1;
    send(&mut host.admin, &sqe, &[]);
    let r2t = host.admin.pdu();
    assert_eq!(r2t.kind, pdu_type::R2T);
    assert_eq!(r2t.cccid(), 30);
    assert_eq!(r2t.length(), 16);
    send_abort(&mut host, 0, 30);
    fixture.barrier(&mut host);
    let data = host.admin.h2c_data(30, r2t.ttag(), 0, &[1; 16], true);
    host.admin.send(&data);
    assert_eq!(next_completion(&mut host.admin), (30, status::ABORT_REQUESTED));
    assert_eq!(abort_result(&host.admin.pdu()), AbortResult::Aborted);
    drop(host);
    fixture.stop();
}

#[test]
fn pending_abort_does_not_block_association_teardown() {
    let (fixture, mut host, mut io) = Fixture::with_io(2);
    send(&mut io, &rw(nvm::WRITE, 1, 0, 1, Sgl::Transport(512)), &[]);
    assert_eq!(io.pdu().kind, pdu_type::R2T);
    send_abort(&mut host, 1, 1);
    fixture.barrier(&mut host);
    // The host never sends the data or closes the I/O queue, so the target must close it.
    drop(host);
    io.drain();
    eventually("all connections close", || fixture.target.metrics().connections == 0);
    fixture.stop();
}
