//! Buffer exhaustion: commands wait and eventually complete, without data loss or leaks.

use std::collections::BTreeMap;
use std::io::Write;
use std::thread;
use std::time::Duration;

use crate::fixture::wire::{Sgl, Wire, admin, flush, nvm, pdu_type, read, rw};
use crate::fixture::{Fixture, eventually, limits};
use ashlar_reactor::{BufferCounts, CoresConfig, Threads};

/// Receive buffers that the connections of a thread share.
const RECEIVE_BUFFERS: u16 = 256;

/// Queue depth of the workload.
const DEPTH: u16 = 24;

fn starved(blocks: u32, capsules: u32, slices: u32) -> Fixture {
    let mut config = CoresConfig::unpinned(1);
    config.buffers = BufferCounts { blocks, capsules, slices };
    Fixture::start_with(&config, limits())
}

/// Transfer lengths in blocks, covering every buffer class and multi-slice transfers.
const LENGTHS: [u32; 6] = [1, 8, 33, 256, 300, 1024];

/// Runs concurrent writes and then reads in a region private to this queue, and verifies the data.
fn run_workload(io: &mut Wire, base: u64, rounds: u16) {
    for round in 0..rounds {
        let fill = |cid: u16| (cid ^ (round * 37)) as u8;
        // Each write has its own range.
        let lba = |cid: u16| base + u64::from(cid) * 64;
        let blocks = |cid: u16| LENGTHS[usize::from(cid) % LENGTHS.len()].min(64);
        let mut bytes = Vec::new();
        for cid in 0..DEPTH {
            bytes.extend(io.capsule(
                &rw(nvm::WRITE, cid, lba(cid), blocks(cid), Sgl::Transport(blocks(cid) * 512)),
                &[],
            ));
        }
        io.send(&bytes);
        let mut remaining = DEPTH;
        while remaining > 0 {
            let pdu = io.pdu();
            if pdu.kind == pdu_type::R2T {
                let data = vec![fill(pdu.cccid()); pdu.length() as usize];
                let data = io.h2c_data(pdu.cccid(), pdu.ttag(), pdu.offset(), &data, true);
                io.send(&data);
            } else {
                assert_eq!(pdu.status(), 0);
                remaining -= 1;
            }
        }
        // Long reads overlap other queues' writes, so only their length is checked.
        let mut bytes = Vec::new();
        for cid in 0..DEPTH {
            bytes.extend(io.capsule(&read(cid, lba(cid), blocks(cid)), &[]));
            bytes.extend(io.capsule(&read(1000 + cid, 0, LENGTHS[usize::from(cid) % LENGTHS.len()]), &[]));
        }
        io.send(&bytes);
        let mut got: BTreeMap<u16, usize> = BTreeMap::new();
        let mut remaining = 2 * DEPTH;
        while remaining > 0 {
            let pdu = io.pdu();
            if pdu.kind == pdu_type::CAPSULE_RESP {
                assert_eq!(pdu.status(), 0);
                remaining -= 1;
                continue;
            }
            let cid = pdu.cccid();
            *got.entry(cid).or_default() += pdu.data.len();
            assert!(
                cid >= 1000 || pdu.data.iter().all(|byte| *byte == fill(cid)),
                "read must return the written data"
            );
        }
        for cid in 0..DEPTH {
            assert_eq!(got[&cid], blocks(cid) as usize * 512);
            assert_eq!(got[&(1000 + cid)], LENGTHS[usize::from(cid) % LENGTHS.len()] as usize * 512);
        }
    }
}

#[test]
fn all_commands_complete_with_scarce_buffers() {
    for (blocks, capsules, slices) in [(2, 2, 2), (1, 1, 1), (64, 1, 4)] {
        let fixture = starved(blocks, capsules, slices);
        let host = fixture.host();
        let mut queues: Vec<Wire> = (1..=4).map(|qid| host.io_with_r2ts(qid, 127, 0, 3)).collect();
        thread::scope(|scope| {
            for (io, base) in queues.iter_mut().zip([0, 4096, 8192, 12288]) {
                scope.spawn(move || run_workload(io, base, 3));
            }
        });
        drop((host, queues));
        fixture.stop();
    }
}

#[test]
fn disconnect_frees_buffers_for_waiting_queues() {
    let fixture = starved(4, 2, 2);
    let host = fixture.host();
    let mut greedy = host.io_with_r2ts(1, 127, 0, 3);
    let mut waiting = host.io(2, 127, 0);
    for cid in 0..DEPTH {
        let capsule = greedy.capsule(&rw(nvm::WRITE, cid, 0, 1024, Sgl::Transport(1024 * 512)), &[]);
        greedy.send(&capsule);
    }
    // This host pins buffers by never sending the requested data.
    assert_eq!(greedy.pdu().kind, pdu_type::R2T);
    let mut bytes = Vec::new();
    for cid in 0..DEPTH {
        bytes.extend(waiting.capsule(&read(cid, 0, 256), &[]));
    }
    waiting.send(&bytes);
    drop(greedy);
    let mut remaining = DEPTH;
    while remaining > 0 {
        let pdu = waiting.pdu();
        if pdu.kind == pdu_type::CAPSULE_RESP && pdu.status() == 0 {
            remaining -= 1;
        }
    }
    drop((host, waiting));
    fixture.stop();
}

#[test]
fn stalled_host_cannot_pin_all_buffers() {
    let fixture = starved(4, 2, 2);
    let host = fixture.host();
    let mut stalled = host.io_with_r2ts(1, 127, 0, 3);
    let mut other = host.io(2, 127, 0);
    for cid in 0..DEPTH {
        let capsule = stalled.capsule(&rw(nvm::WRITE, cid, 0, 1024, Sgl::Transport(1024 * 512)), &[]);
        stalled.send(&capsule);
    }
    assert_eq!(stalled.pdu().kind, pdu_type::R2T);
    for cid in 0..DEPTH {
        let capsule = other.capsule(&read(cid, 0, 256), &[]);
        other.send(&capsule);
        while other.pdu().kind != pdu_type::CAPSULE_RESP {}
    }
    drop((host, stalled, other));
    fixture.stop();
}

#[test]
fn frozen_queues_do_not_block_another_controller() {
    // Each case asks for more than the socket buffers hold: large reads, small reads, and writes without their data.
    for (opcode, blocks) in [(nvm::READ, 2048), (nvm::READ, 32), (nvm::WRITE, 2048)] {
        let fixture = starved(64, 16, 16);
        let frozen = fixture.host();
        let host = fixture.host();
        let mut queues: Vec<Wire> = (1..=4).map(|qid| frozen.io(qid, 1023, 0)).collect();
        for io in &mut queues {
            let command = |cid| io.capsule(&rw(opcode, cid, 0, blocks, Sgl::Transport(blocks * 512)), &[]);
            let commands: Vec<u8> = (0..1000).flat_map(command).collect();
            io.send(&commands);
            io.pdu();
        }
        let mut io = host.io(1, 127, 0);
        run_workload(&mut io, 4096, 5);
        assert_eq!(fixture.target.metrics().connections, 7, "the frozen queues must not have timed out");
        drop((frozen, host, queues, io));
        fixture.stop();
    }
}

#[test]
fn backlog_of_in_capsule_writes_does_not_block_r2t_data() {
    let fixture = starved(4, 2, 2);
    let host = fixture.host();
    let mut io = host.io(1, 127, 0);
    // The first eight writes use up the queue's budget, and their data follows the others.
    let command = |cid| match cid {
        0..8 => io.capsule(&rw(nvm::WRITE, cid, 0, 32, Sgl::Transport(16384)), &[]),
        _ => io.capsule(&rw(nvm::WRITE, cid, 0, 32, Sgl::Capsule(16384)), &[1; 16384]),
    };
    let commands: Vec<u8> = (0..100).flat_map(command).collect();
    io.send(&commands);
    for _ in 0..108 {
        let pdu = io.pdu();
        if pdu.kind == pdu_type::R2T {
            let data = io.h2c_data(pdu.cccid(), pdu.ttag(), 0, &[1; 16384], true);
            io.send(&data);
        } else {
            assert_eq!(pdu.status(), 0);
        }
    }
    drop((host, io));
    fixture.stop();
}

#[test]
fn unreferenced_capsule_data_does_not_pin_receive_buffer() {
    let fixture = Fixture::start(1);
    let host = fixture.host();
    let mut io = host.io(1, 1023, 0);
    for cid in 0..RECEIVE_BUFFERS + 10 {
        // The SGL selects R2T data, which is never sent. The in-capsule bytes are unreferenced.
        let capsule = io.capsule(&rw(nvm::WRITE, cid, 0, 1, Sgl::Transport(512)), &[1; 512]);
        io.send(&capsule);
        // A round trip ensures that the next command arrives in a different buffer.
        let capsule = io.capsule(&flush(1000 + cid), &[]);
        io.send(&capsule);
        while io.pdu().kind == pdu_type::R2T {}
    }
    drop((host, io));
    fixture.stop();
}

fn in_flight(fixture: &Fixture) -> u64 {
    fixture.target.metrics().cores[0].counts.in_flight
}

/// Sends more commands than there are receive buffers, each into a buffer of its own, and expects all of them to start.
/// `running` is the number of commands that are already waiting for the held disk.
fn assert_waiting_commands_pin_nothing(
    fixture: &Fixture,
    io: &mut Wire,
    running: u16,
    sqe: fn(u16) -> [u8; 64],
) {
    let before = in_flight(fixture);
    let commands = running + RECEIVE_BUFFERS + 1;
    for cid in running..commands {
        let capsule = io.capsule(&sqe(cid), &[0; 512]);
        io.send(&capsule);
        let expected = before + u64::from(cid - running) + 1;
        eventually(&format!("command {cid} starts"), || in_flight(fixture) == expected);
    }
    fixture.disk.hold(false);
    for _ in 0..commands {
        assert_eq!(io.pdu().kind, pdu_type::CAPSULE_RESP);
    }
}

#[test]
fn writes_behind_a_hung_fused_pair_do_not_pin_receive_buffers() {
    let fixture = Fixture::start(1);
    let host = fixture.host();
    let mut io = host.io(1, 1023, 0);
    fixture.disk.hold(true);
    for (opcode, cid, fuse) in [(nvm::COMPARE, 0, 1), (nvm::WRITE, 1, 2)] {
        let mut half = rw(opcode, cid, 0, 1, Sgl::Capsule(512));
        half[1] |= fuse;
        let capsule = io.capsule(&half, &[0; 512]);
        io.send(&capsule);
    }
    eventually("the pair reaches the backend", || fixture.disk.waiting() == 1);
    assert_waiting_commands_pin_nothing(&fixture, &mut io, 2, |cid| {
        rw(nvm::WRITE, cid, 0, 1, Sgl::Capsule(512))
    });
    drop((host, io));
    fixture.stop();
}

#[test]
fn compares_behind_a_hung_flush_do_not_pin_receive_buffers() {
    let fixture = Fixture::start(1);
    let host = fixture.host();
    let mut io = host.io(1, 1023, 0);
    fixture.disk.hold(true);
    assert_waiting_commands_pin_nothing(&fixture, &mut io, 0, |cid| {
        let mut compare = rw(nvm::COMPARE, cid, 0, 1, Sgl::Capsule(512));
        // FUA is bit 30 of command dword 12.
        compare[51] |= 0x40;
        compare
    });
    drop((host, io));
    fixture.stop();
}

#[test]
fn unread_responses_are_bounded_by_queue_size() {
    /// Far more than the socket buffers can hold.
    const BYTES_MAX: usize = 64 << 20;
    let (fixture, host, mut io) = Fixture::with_io(1);
    let capsule = io.capsule(&rw(nvm::WRITE, 5, 0, 1, Sgl::Transport(512)), &[]);
    io.send(&capsule);
    // Each of these reuses the ID of the pending command.
    let many = io.capsule(&flush(5), &[]).repeat(1000);
    io.stream.set_write_timeout(Some(Duration::from_millis(500))).expect("set write timeout");
    let mut sent = 0;
    while sent < BYTES_MAX && io.stream.write_all(&many).is_ok() {
        sent += many.len();
    }
    assert!(sent < BYTES_MAX, "target accepted unbounded input");
    drop((host, io));
    fixture.stop();
}

#[test]
fn commands_complete_after_receive_buffer_exhaustion() {
    // A core that moves would also have the buffers of other threads.
    let one_thread = CoresConfig { threads: Threads::Fixed(1), ..CoresConfig::unpinned(1) };
    let fixture = Fixture::start_with(&one_thread, limits());
    let host = fixture.host();
    let mut io = host.io(1, 1023, 0);
    let mut other = host.io(2, 31, 0);
    // The first command of a controller takes a slower path, which need not keep its buffer.
    let first = io.capsule(&rw(nvm::WRITE, 0, 0, 1, Sgl::Capsule(512)), &[0; 512]);
    io.send(&first);
    assert_eq!(io.pdu().status(), 0);
    fixture.disk.hold(true);
    // Send one at a time, so that each write pins its own receive buffer.
    let writes = RECEIVE_BUFFERS + 60;
    for cid in 0..writes {
        let capsule =
            io.capsule(&rw(nvm::WRITE, cid, u64::from(cid), 1, Sgl::Capsule(512)), &[cid as u8; 512]);
        io.send(&capsule);
        if cid < RECEIVE_BUFFERS {
            eventually("write reaches the backend", || fixture.disk.waiting() == usize::from(cid) + 1);
        }
    }
    let capsule = other.capsule(&flush(1), &[]);
    other.send(&capsule);
    assert_eq!(
        fixture.disk.waiting(),
        usize::from(RECEIVE_BUFFERS),
        "there is no buffer to receive the rest into"
    );
    fixture.disk.hold(false);
    let mut done: Vec<u16> = (0..writes).map(|_| io.pdu()).map(|pdu| pdu.response_cid()).collect();
    done.sort_unstable();
    assert_eq!(done, (0..writes).collect::<Vec<_>>());
    assert_eq!(other.pdu().status(), 0);
    for cid in 0..writes {
        assert!(fixture.disk.read(usize::from(cid) * 512, 512) == [cid as u8; 512], "write {cid}");
    }
    drop((host, io, other));
    fixture.stop();
}

/// Any peer that can reach a portal can request log pages.
#[test]
fn unread_admin_responses_do_not_block_reads() {
    let fixture = starved(64, 16, 4);
    let mut idle = fixture.host();
    let host = fixture.host();
    for cid in 1..=30 {
        // Read 1 MiB of the error log (NVMe Base Specification section 5.1.12).
        let mut log = rw(admin::GET_LOG_PAGE, cid, 0, 1, Sgl::Transport(1 << 20));
        // NSID FFFFFFFFh selects controller scope.
        log[4..8].fill(0xFF);
        log[40..].fill(0);
        log[40] = 1;
        log[42..46].copy_from_slice(&0x3_FFFF_u32.to_le_bytes());
        let capsule = idle.admin.capsule(&log, &[]);
        idle.admin.send(&capsule);
    }
    assert_eq!(idle.admin.pdu().kind, pdu_type::C2H_DATA, "expected C2HData");
    let mut io = host.io(1, 31, 0);
    let capsule = io.capsule(&read(1, 0, 256), &[]);
    io.send(&capsule);
    while io.pdu().kind == pdu_type::C2H_DATA {}
    drop((idle, host, io));
    fixture.stop();
}

/// Any peer can send event requests, because discovery admits all hosts.
#[test]
fn event_requests_with_capsule_data_do_not_pin_receive_buffers() {
    const REQUESTS_PER_CONTROLLER: u16 = 4;
    let fixture = Fixture::start(1);
    let mut hosts = Vec::new();
    for _ in 0..=RECEIVE_BUFFERS / REQUESTS_PER_CONTROLLER {
        let mut host = fixture.host();
        for cid in 0..REQUESTS_PER_CONTROLLER {
            let capsule =
                host.admin.capsule(&rw(admin::ASYNC_EVENT_REQUEST, cid, 0, 1, Sgl::Transport(0)), &[1; 4]);
            host.admin.send(&capsule);
            // The round trip needs a free buffer, and puts the next request in a different one.
            fixture.barrier(&mut host);
        }
        hosts.push(host);
    }
    drop(hosts);
    fixture.stop();
}

#[test]
fn flushes_with_capsule_data_do_not_pin_receive_buffers() {
    let fixture = Fixture::start(1);
    let host = fixture.host();
    let mut io = host.io(1, 1023, 0);
    fixture.disk.hold(true);
    for cid in 0..=RECEIVE_BUFFERS {
        let capsule = io.capsule(&flush(cid), &[1; 4]);
        io.send(&capsule);
        eventually("flush reaches the backend", || fixture.disk.waiting() == usize::from(cid) + 1);
    }
    fixture.disk.hold(false);
    drop((host, io));
    fixture.stop();
}
