//! Reads and writes over real sockets: in-capsule and by R2T, arbitrarily fragmented, with and without digests.

use std::collections::BTreeMap;

use crate::fixture::backend::pattern;
use crate::fixture::wire::{ReadResult, Sgl, Wire, flush, nvm, pdu_type, read, rw, status};
use crate::fixture::{Digests, Fixture, Host, eventually};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

fn expected(position: usize, len: usize) -> Vec<u8> {
    (position..position + len).map(|position| pattern(position as u64)).collect()
}

#[test]
fn read_returns_data_followed_by_response() {
    let (fixture, host, mut io) = Fixture::with_io(1);
    for (lba, blocks) in [(0, 1), (8, 8), (16, 2048)] {
        let cid = io.cid();
        let capsule = io.capsule(&read(cid, lba, blocks), &[]);
        io.send(&capsule);
        let ReadResult { data, response } = io.collect(cid);
        assert!(data == expected(lba as usize * 512, blocks as usize * 512), "{blocks} blocks");
        assert_eq!(response.expect("response is required with flow control").status(), 0);
    }
    drop((io, host));
    fixture.stop();
}

#[test]
fn success_flag_is_used_only_without_flow_control() {
    let fixture = Fixture::start(1);
    let host = fixture.host();
    let mut io = host.io(1, 31, 4);
    let capsule = io.capsule(&read(5, 0, 8), &[]);
    io.send(&capsule);
    let ReadResult { data, response } = io.collect(5);
    assert_eq!(data.len(), 4096);
    assert_eq!(response, None);
    let response = io.command(&flush(6), &[]);
    assert_eq!(response.sqhd(), 0xFFFF);
    // A failed read has no data PDU, so it needs a response capsule.
    let response = io.command(&read(7, 1 << 40, 8), &[]);
    assert_eq!(response.status(), status::LBA_OUT_OF_RANGE);
    drop((io, host));
    fixture.stop();
}

#[test]
fn sqhd_counts_modulo_the_queues_entries() {
    let fixture = Fixture::start(1);
    let host = fixture.host();
    // Connect itself was the first of four entries.
    let mut io = host.io(1, 3, 0);
    let heads: Vec<u16> = (0..6).map(|cid| io.command(&flush(cid), &[]).sqhd()).collect();
    assert_eq!(heads, [2, 3, 0, 1, 2, 3]);
    drop((io, host));
    fixture.stop();
}

#[test]
fn a_write_in_the_capsule_is_read_back() {
    for digests in [Digests::OFF, Digests::ON] {
        let fixture = Fixture::start(1);
        let host = Host::new(fixture.address, digests);
        let mut io = host.io(1, 31, 0);
        let data: Vec<u8> = (0..16384u32).map(|i| (i * 31) as u8).collect();
        let cid = io.cid();
        let response = io.command(&rw(nvm::WRITE, cid, 8, 32, Sgl::Capsule(16384)), &data);
        assert_eq!(response.status(), 0);
        assert!(fixture.disk.read(4096, 16384) == data);
        let cid = io.cid();
        let capsule = io.capsule(&read(cid, 8, 32), &[]);
        io.send(&capsule);
        assert!(io.collect(cid).data == data);
        drop((io, host));
        fixture.stop();
    }
}

/// Serves R2Ts with PDUs of at most `piece` bytes until the write completes. Returns the requested ranges and the
/// status.
fn feed(io: &mut Wire, cid: u16, data: &[u8], piece: usize) -> (Vec<(u32, u32)>, u16) {
    let mut requested = Vec::new();
    loop {
        let pdu = io.pdu();
        if pdu.kind == pdu_type::CAPSULE_RESP {
            assert_eq!(pdu.response_cid(), cid);
            return (requested, pdu.status());
        }
        assert_eq!(pdu.kind, pdu_type::R2T, "R2T");
        assert_eq!(pdu.cccid(), cid, "R2T");
        requested.push((pdu.offset(), pdu.length()));
        let from = pdu.offset() as usize;
        let len = pdu.length() as usize;
        let mut bytes = Vec::new();
        for position in (from..from + len).step_by(piece) {
            let end = (position + piece).min(from + len);
            bytes.extend(io.h2c_data(
                cid,
                pdu.ttag(),
                position as u32,
                &data[position..end],
                end == from + len,
            ));
        }
        io.send(&bytes);
    }
}

#[test]
fn r2ts_ascend_without_gaps_at_every_size() {
    let fixture = Fixture::start(1);
    for digests in [Digests::OFF, Digests::ON] {
        let host = Host::new(fixture.address, digests);
        let mut io = host.io(1, 31, 0);
        for blocks in [1, 8, 33, 255, 256, 257, 511, 512, 2048] {
            let len = blocks as usize * 512;
            let data: Vec<u8> = (0..len).map(|i| (i * 7 + blocks as usize) as u8).collect();
            for piece in [512, 65536, 131_072] {
                let cid = io.cid();
                let capsule = io.capsule(&rw(nvm::WRITE, cid, 0, blocks, Sgl::Transport(len as u32)), &[]);
                io.send(&capsule);
                let (requested, status) = feed(&mut io, cid, &data, piece);
                assert_eq!(status, 0);
                let mut next = 0;
                for (offset, len) in requested {
                    assert_eq!(offset, next);
                    assert!(len > 0 && len <= 131_072);
                    next += len;
                }
                assert_eq!(next as usize, len);
                assert!(fixture.disk.read(0, len) == data, "{blocks} blocks in pieces of {piece}");
            }
        }
    }
    fixture.stop();
}

/// Returns an encoded stream of flushes, writes and reads, and their command IDs.
fn script(io: &Wire) -> (Vec<u8>, Vec<u16>) {
    let mut bytes = Vec::new();
    let mut cids = Vec::new();
    for index in 0..12u16 {
        let cid = 0x4000 + index * 257;
        cids.push(cid);
        match index % 3 {
            0 => bytes.extend(io.capsule(&flush(cid), &[])),
            1 => {
                let data: Vec<u8> = (0..2048u32).map(|i| (i + u32::from(index)) as u8).collect();
                bytes.extend(
                    io.capsule(&rw(nvm::WRITE, cid, u64::from(index) * 8, 4, Sgl::Capsule(2048)), &data),
                );
            }
            _ => bytes.extend(io.capsule(&read(cid, 4096, 1), &[])),
        }
    }
    (bytes, cids)
}

fn replay(digests: Digests, cut: &mut dyn FnMut() -> usize) {
    let fixture = Fixture::start(1);
    let host = Host::new(fixture.address, digests);
    let mut io = host.io(1, 31, 0);
    let (bytes, mut cids) = script(&io);
    let mut rest = &bytes[..];
    while !rest.is_empty() {
        let (piece, after) = rest.split_at(cut().min(rest.len()));
        io.send(piece);
        rest = after;
    }
    while !cids.is_empty() {
        let pdu = io.pdu();
        if pdu.kind == pdu_type::CAPSULE_RESP {
            assert_eq!(pdu.status(), 0);
            cids.retain(|cid| *cid != pdu.response_cid());
        }
    }
    for index in (1..12).step_by(3) {
        let data: Vec<u8> = (0..2048u32).map(|i| (i + index) as u8).collect();
        assert!(fixture.disk.read(index as usize * 4096, 2048) == data);
    }
    drop((io, host));
    fixture.stop();
}

#[test]
fn stream_fragmented_at_every_byte_is_parsed() {
    replay(Digests::OFF, &mut || 1);
    replay(Digests::ON, &mut || 1);
}

#[test]
fn randomly_fragmented_stream_is_parsed() {
    for seed in 0..4 {
        let mut rng = SplitMix64::seed_from_u64(seed);
        replay(Digests::ON, &mut || rng.random_range(1..=700));
    }
}

#[test]
fn c2h_data_honors_hpda() {
    let fixture = Fixture::start(1);
    let host = fixture.host();
    let mut io = fixture.connect();
    // HPDA 31: data starts at multiples of 128 bytes.
    io.initialize(Digests { header: true, data: false }, 31, 0);
    let response = io.fabrics_connect(1, 31, 0, host.cntlid, crate::fixture::SUBSYSTEM, crate::fixture::HOST);
    assert_eq!(response.status(), 0);
    let capsule = io.capsule(&read(9, 0, 8), &[]);
    io.send(&capsule);
    let pdu = io.pdu();
    assert_eq!(pdu.kind, pdu_type::C2H_DATA, "PDO");
    assert_eq!(pdu.header[3], 128, "PDO");
    assert!(pdu.data == expected(0, 4096));
    assert_eq!(io.pdu().status(), 0);
    drop((io, host));
    fixture.stop();
}

#[test]
fn small_read_overtakes_large_reads() {
    let fixture = Fixture::start(1);
    let host = fixture.host();
    let mut io = host.io(1, 31, 4);
    let mut bytes = Vec::new();
    for cid in 0..8 {
        bytes.extend(io.capsule(&read(cid, 0, 2048), &[]));
    }
    bytes.extend(io.capsule(&read(100, 0, 8), &[]));
    io.send(&bytes);
    let mut before = 0;
    let mut remaining = 9;
    let mut small_seen = false;
    while remaining > 0 {
        let pdu = io.pdu();
        // The SUCCESS flag completes a read.
        if pdu.flags & 8 != 0 {
            remaining -= 1;
        }
        if pdu.cccid() == 100 {
            small_seen = true;
        } else if !small_seen {
            before += pdu.data.len();
        }
    }
    // 8 MiB of reads were submitted before the small one.
    assert!(before <= 2 * 131_072, "{before} bytes came first");
    drop((io, host));
    fixture.stop();
}

#[test]
fn metrics_count_operations_and_connections() {
    let (fixture, host, mut io) = Fixture::with_io(2);
    for cid in 0..5 {
        assert_eq!(io.command(&flush(cid), &[]).status(), 0);
    }
    assert_eq!(io.command(&read(9, 1 << 40, 1), &[]).status(), status::LBA_OUT_OF_RANGE);
    let metrics = fixture.target.metrics();
    assert_eq!(metrics.namespaces.len(), 1);
    assert_eq!(metrics.namespaces[0].counts.operations[2], 5);
    assert_eq!(metrics.connections, 2);
    drop((io, host));
    eventually("both connections are gone", || fixture.target.metrics().connections == 0);
    fixture.stop();
}

/// Returns the namespace's error counts by status.
fn errors(fixture: &Fixture) -> BTreeMap<u16, u64> {
    let errors = fixture.target.metrics().namespaces[0].counts.errors.clone();
    errors.into_iter().map(|(status, count)| (status.code(), count)).collect()
}

#[test]
fn rejected_commands_count_as_errors_but_not_operations() {
    let fixture = Fixture::start(2);
    let host = Host::new(fixture.address, Digests::ON);
    let mut io = host.io(1, 31, 0);
    let sgl = Sgl::Transport(512);
    assert_eq!(io.command(&read(1, 1 << 40, 1), &[]).status(), status::LBA_OUT_OF_RANGE);
    assert_eq!(io.command(&read(1, 1 << 41, 1), &[]).status(), status::LBA_OUT_OF_RANGE);
    assert_eq!(io.command(&rw(0x7D, 1, 0, 1, sgl), &[]).status(), status::INVALID_OPCODE);
    assert_eq!(io.command(&rw(nvm::READ, 1, 0, 2, sgl), &[]).status(), status::DATA_SGL_LENGTH_INVALID);
    assert_eq!(io.command(&half(read(1, 0, 1), 3), &[]).status(), status::INVALID_FIELD, "a reserved FUSE");
    assert_eq!(io.command(&half(rw(nvm::WRITE, 1, 0, 1, sgl), 2), &[]).status(), status::MISSING_FUSED);
    let mut capsule = io.capsule(&rw(nvm::WRITE, 1, 0, 1, Sgl::Capsule(512)), &[1; 512]);
    *capsule.last_mut().expect("PDU has a digest") ^= 1;
    io.send(&capsule);
    assert_eq!(io.pdu().status(), status::TRANSIENT_TRANSPORT_ERROR);
    // Pairs with mismatched or out-of-range LBAs, then a first half followed by an unfused command.
    for bytes in [
        [half(rw(nvm::COMPARE, 1, 0, 1, sgl), 1), half(rw(nvm::WRITE, 2, 8, 1, sgl), 2)],
        [half(rw(nvm::COMPARE, 1, 0, 1, sgl), 1), half(rw(nvm::WRITE, 2, 1 << 40, 1, sgl), 2)],
        [half(rw(nvm::COMPARE, 1, 0, 1, sgl), 1), rw(nvm::READ, 2, 1 << 40, 1, sgl)],
    ] {
        let bytes = bytes.map(|sqe| io.capsule(&sqe, &[])).concat();
        io.send(&bytes);
        let completions = [io.pdu().status(), io.pdu().status()];
        assert!(completions.iter().all(|status| *status != 0), "{completions:x?}");
    }
    let mut unknown_namespace = read(1, 1 << 40, 1);
    unknown_namespace[4] = 9;
    assert_eq!(
        io.command(&unknown_namespace, &[]).status(),
        status::INVALID_FIELD,
        "unknown namespace, so the error is not counted"
    );
    let expected = [
        (status::LBA_OUT_OF_RANGE, 4),
        (status::INVALID_OPCODE, 1),
        (status::DATA_SGL_LENGTH_INVALID, 1),
        (status::INVALID_FIELD, 3),
        (status::MISSING_FUSED, 2),
        (status::TRANSIENT_TRANSPORT_ERROR, 1),
        (status::FAILED_FUSED, 1),
    ];
    assert_eq!(errors(&fixture), BTreeMap::from(expected));
    let operations =
        |fixture: &Fixture| fixture.target.metrics().namespaces[0].counts.operations.iter().sum::<u64>();
    assert_eq!(operations(&fixture), 0, "no command was executed");
    // Reuse the ID of a running command.
    fixture.disk.hold(true);
    let capsules = [io.capsule(&flush(5), &[]), io.capsule(&flush(5), &[])].concat();
    io.send(&capsules);
    assert_eq!(io.pdu().status(), status::COMMAND_ID_CONFLICT);
    assert_eq!(errors(&fixture).get(&status::COMMAND_ID_CONFLICT), Some(&1));
    fixture.disk.hold(false);
    assert_eq!(io.pdu().status(), 0);
    assert_eq!(operations(&fixture), 1, "only the original command was executed");
    drop((io, host));
    fixture.stop();
}

/// A half of a fused pair: FUSE in bits 1:0 of byte 1.
fn half(mut sqe: [u8; 64], fuse: u8) -> [u8; 64] {
    sqe[1] |= fuse;
    sqe
}

#[test]
fn fused_commands_are_paired_and_complete_in_order() {
    let (fixture, host, mut io) = Fixture::with_io(1);
    let completions = |io: &mut Wire, count: usize| -> Vec<(u16, u16)> {
        (0..count).map(|_| io.pdu()).map(|pdu| (pdu.response_cid(), pdu.status())).collect()
    };
    let pair = |io: &Wire, old: &[u8], new: &[u8]| {
        let mut bytes = io.capsule(&half(rw(nvm::COMPARE, 1, 8, 1, Sgl::Capsule(512)), 1), old);
        bytes.extend(io.capsule(&half(rw(nvm::WRITE, 2, 8, 1, Sgl::Capsule(512)), 2), new));
        bytes
    };
    let bytes = pair(&io, &expected(4096, 512), &[8; 512]);
    io.send(&bytes);
    assert_eq!(completions(&mut io, 2), [(1, 0), (2, 0)]);
    assert!(fixture.disk.read(4096, 512) == [8; 512]);
    let bytes = pair(&io, &expected(4096, 512), &[9; 512]);
    io.send(&bytes);
    assert_eq!(completions(&mut io, 2), [(1, status::COMPARE_FAILURE), (2, status::FAILED_FUSED)]);
    assert!(fixture.disk.read(4096, 512) == [8; 512]);
    // A first half without its second, then a second without its first.
    let mut bytes = io.capsule(&half(rw(nvm::COMPARE, 1, 8, 1, Sgl::Capsule(512)), 1), &[8; 512]);
    bytes.extend(io.capsule(&flush(3), &[]));
    bytes.extend(io.capsule(&half(rw(nvm::WRITE, 2, 8, 1, Sgl::Capsule(512)), 2), &[9; 512]));
    io.send(&bytes);
    assert_eq!(completions(&mut io, 3), [(1, status::MISSING_FUSED), (3, 0), (2, status::MISSING_FUSED)]);
    drop((io, host));
    fixture.stop();
}

#[test]
fn latency_includes_the_wait_for_a_rate_limit() {
    let (fixture, host, mut io) = Fixture::with_io(2);
    fixture.disk.throttle(true);
    let capsule = io.capsule(&rw(nvm::WRITE, 1, 0, 1, Sgl::Capsule(512)), &[2; 512]);
    io.send(&capsule);
    eventually("command waits", || fixture.disk.waiting() == 1);
    fixture.disk.throttle(false);
    assert_eq!(io.pdu().status(), 0);
    let counts = fixture.target.metrics().namespaces.remove(0).counts;
    let limit_ns = counts.write_latency.sum_ns - counts.unthrottled_write_latency.sum_ns;
    assert!(limit_ns > 0);
    assert_eq!(u128::from(limit_ns / 1000), counts.throttled.as_micros());
    drop((host, io));
    fixture.stop();
}
