//! R2T transfers: multiple outstanding R2Ts, reordered data, and commands that fail mid-transfer.

use crate::fixture::wire::{Pdu, Sgl, Wire, admin, flush, new_sqe, nvm, pdu_type, rw, status};
use crate::fixture::{Digests, Fixture, Host, eventually};

const SLICE: usize = 128 * 1024;

/// The target's limit on outstanding R2Ts per command, regardless of MAXR2T.
const TARGET_R2TS_MAX: usize = 4;

fn data(len: usize, seed: usize) -> Vec<u8> {
    (0..len).map(|offset| (offset ^ (offset >> 8) ^ (offset >> 16) ^ seed) as u8).collect()
}

/// Encodes the data requested by `r2t` as H2CData PDUs of at most `piece` bytes.
fn h2c_pdus(io: &Wire, r2t: &Pdu, payload: &[u8], piece: usize) -> Vec<Vec<u8>> {
    let from = r2t.offset() as usize;
    let end = (r2t.offset() + r2t.length()) as usize;
    let pieces = (from..end).step_by(piece).map(|offset| {
        let to = (offset + piece).min(end);
        io.h2c_data(r2t.cccid(), r2t.ttag(), offset as u32, &payload[offset..to], to == end)
    });
    pieces.collect()
}

fn serve_r2t(io: &mut Wire, r2t: &Pdu, payload: &[u8]) {
    let bytes = h2c_pdus(io, r2t, payload, SLICE).concat();
    io.send(&bytes);
}

/// Sends a command whose data is transferred by R2T.
fn begin(io: &mut Wire, opcode: u8, cid: u16, len: usize) {
    let sqe = rw(opcode, cid, 0, (len / 512) as u32, Sgl::Transport(len as u32));
    let capsule = io.capsule(&sqe, &[]);
    io.send(&capsule);
}

/// Returns the R2Ts sent so far, using a Flush as a barrier.
fn sent_so_far(io: &mut Wire, flush_cid: u16) -> Vec<Pdu> {
    let capsule = io.capsule(&flush(flush_cid), &[]);
    io.send(&capsule);
    let mut r2ts = Vec::new();
    loop {
        let pdu = io.pdu();
        if pdu.kind == pdu_type::CAPSULE_RESP {
            assert_eq!(pdu.response_cid(), flush_cid, "command must not complete yet");
            return r2ts;
        }
        assert_eq!(pdu.kind, pdu_type::R2T, "an R2T");
        r2ts.push(pdu);
    }
}

#[test]
fn outstanding_r2ts_honor_maxr2t() {
    let fixture = Fixture::start(1);
    let host = fixture.host();
    for (qid, maxr2t) in [(1, 0), (2, 1), (3, 2), (4, 3), (5, 100), (6, u32::MAX)] {
        let r2ts_max = (maxr2t as usize).saturating_add(1).min(TARGET_R2TS_MAX);
        let payload = data(8 * SLICE, maxr2t as usize);
        let mut io = host.io_with_r2ts(qid, 31, 0, maxr2t);
        fixture.disk.hold(true);
        begin(&mut io, nvm::WRITE, 7, payload.len());
        let mut r2ts: Vec<Pdu> = (0..r2ts_max).map(|_| io.pdu()).collect();
        fixture.disk.hold(false);
        assert_eq!(sent_so_far(&mut io, 100), [], "no more than {r2ts_max}");
        fixture.disk.hold(true);
        let offsets: Vec<usize> = r2ts.iter().map(|r2t| r2t.offset() as usize / SLICE).collect();
        assert_eq!(offsets, (0..r2ts_max).collect::<Vec<_>>());
        // The next R2T is sent while the first slice is being written.
        let first = r2ts.remove(0);
        serve_r2t(&mut io, &first, &payload);
        eventually("first slice reaches the backend", || fixture.disk.waiting() == 1);
        r2ts.push(io.pdu());
        fixture.disk.hold(false);
        let mut requested = r2ts_max + 1;
        while !r2ts.is_empty() {
            let r2t = r2ts.remove(0);
            serve_r2t(&mut io, &r2t, &payload);
            while requested < 8 && r2ts.len() < r2ts_max {
                r2ts.push(io.pdu());
                assert_eq!(r2ts[r2ts.len() - 1].offset() as usize, requested * SLICE, "in order");
                requested += 1;
            }
        }
        assert_eq!(io.pdu().status(), 0);
        assert!(fixture.disk.read(0, payload.len()) == payload);
    }
    drop(host);
    fixture.stop();
}

/// The order in which the host serves outstanding R2Ts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Order {
    OldestFirst,
    NewestFirst,
    /// Interleaved, one PDU of each at a time.
    Mixed,
}

/// Sends a write's data in the given order and returns its status.
fn feed(io: &mut Wire, cid: u16, payload: &[u8], piece: usize, order: Order, r2ts_max: usize) -> u16 {
    let mut next = 0;
    let mut waiting: Vec<Vec<Vec<u8>>> = Vec::new();
    loop {
        // Collect all R2Ts that the target sends unprompted, then send data.
        let expected = r2ts_max.min((payload.len() - next).div_ceil(SLICE) + waiting.len());
        if waiting.len() < expected || waiting.is_empty() {
            let pdu = io.pdu();
            if pdu.kind == pdu_type::CAPSULE_RESP {
                assert_eq!(pdu.response_cid(), cid, "completion must follow all R2T data");
                assert_eq!(waiting.len(), 0, "completion must follow all R2T data");
                assert_eq!(next, payload.len(), "all data must be requested");
                return pdu.status();
            }
            assert_eq!(pdu.kind, pdu_type::R2T, "without gaps");
            assert_eq!(pdu.cccid(), cid, "without gaps");
            assert_eq!(pdu.offset() as usize, next, "without gaps");
            next += pdu.length() as usize;
            waiting.push(h2c_pdus(io, &pdu, payload, piece));
            continue;
        }
        let sent = match order {
            Order::OldestFirst => waiting.remove(0).concat(),
            Order::NewestFirst => waiting.pop().expect("outstanding R2T").concat(),
            Order::Mixed => {
                let sent = waiting.iter_mut().map(|pieces| pieces.remove(0)).collect::<Vec<_>>().concat();
                waiting.retain(|pieces| !pieces.is_empty());
                sent
            }
        };
        io.send(&sent);
        // The R2T window advances only when the oldest slice arrives, so send all outstanding data.
        if order != Order::OldestFirst {
            for pieces in waiting.drain(..) {
                io.send(&pieces.concat());
            }
        }
    }
}

#[test]
fn writes_succeed_for_any_length_and_data_order() {
    let fixture = Fixture::start(1);
    for (digests, maxr2t) in [(Digests::OFF, 0), (Digests::OFF, 1), (Digests::ON, 3), (Digests::OFF, 9)] {
        let host = Host::new(fixture.address, digests);
        let mut io = host.io_with_r2ts(1, 31, 0, maxr2t);
        let r2ts_max = (maxr2t as usize + 1).min(TARGET_R2TS_MAX);
        // Around every boundary between slices.
        let blocks = (1..=8).flat_map(|slice| [slice * 256 - 1, slice * 256, slice * 256 + 1]);
        for blocks in [1, 2].into_iter().chain(blocks).filter(|blocks| *blocks <= 2048) {
            for order in [Order::OldestFirst, Order::NewestFirst, Order::Mixed] {
                let payload = data(blocks * 512, blocks);
                let piece = if order == Order::Mixed { 50 * 1024 } else { SLICE };
                let cid = io.cid();
                begin(&mut io, nvm::WRITE, cid, payload.len());
                assert_eq!(feed(&mut io, cid, &payload, piece, order, r2ts_max), 0);
                assert!(
                    fixture.disk.read(0, payload.len()) == payload,
                    "{blocks} blocks, {order:?}, MAXR2T {maxr2t}"
                );
            }
        }
        drop((io, host));
    }
    fixture.stop();
}

#[test]
fn fragmented_write_with_several_r2ts_succeeds() {
    let fixture = Fixture::start(1);
    let host = Host::new(fixture.address, Digests::ON);
    let mut io = host.io_with_r2ts(1, 31, 0, 3);
    let payload = data(4 * SLICE, 5);
    for cut in [1, 7, 23, 24, 25, 131, 4099, 131_101] {
        let cid = io.cid();
        begin(&mut io, nvm::WRITE, cid, payload.len());
        let r2ts: Vec<Pdu> = (0..4).map(|_| io.pdu()).collect();
        let bytes: Vec<u8> =
            r2ts.iter().flat_map(|r2t| h2c_pdus(&io, r2t, &payload, 60_000).concat()).collect();
        // Fragment the start of the stream, splitting headers, data and digests.
        let (head, tail) = bytes.split_at((cut * 300).min(bytes.len()));
        for piece in head.chunks(cut) {
            io.send(piece);
        }
        io.send(tail);
        assert_eq!(io.pdu().status(), 0);
        assert!(fixture.disk.read(0, payload.len()) == payload, "cut every {cut} bytes");
    }
    drop((io, host));
    fixture.stop();
}

#[test]
fn failed_write_completes_only_after_outstanding_data() {
    let fixture = Fixture::start(1);
    let host = fixture.host();
    let mut io = host.io_with_r2ts(1, 31, 0, 3);
    for bad in 0..8 {
        let payload = data(8 * SLICE, bad + 1);
        fixture.disk.fail_at(bad * SLICE + 5);
        let failures = fixture.disk.failed();
        let cid = io.cid();
        begin(&mut io, nvm::WRITE, cid, payload.len());
        let mut outstanding: Vec<Pdu> = Vec::new();
        for _ in 0..=bad {
            if outstanding.is_empty() {
                outstanding.push(io.pdu());
            }
            let first = outstanding.remove(0);
            serve_r2t(&mut io, &first, &payload);
        }
        eventually("backend write fails", || fixture.disk.failed() > failures);
        if bad < 7 {
            outstanding.extend(sent_so_far(&mut io, 0x8000));
            assert_eq!(outstanding.len(), TARGET_R2TS_MAX.min(7 - bad));
        }
        for r2t in outstanding {
            assert_eq!(sent_so_far(&mut io, 0x8000), [], "no R2T after the failure");
            serve_r2t(&mut io, &r2t, &payload);
        }
        let response = io.pdu();
        assert_eq!(response.response_cid(), cid, "slice {bad}");
        assert_eq!(response.status(), status::WRITE_FAULT, "slice {bad}");
        assert!(fixture.disk.read(0, bad * SLICE) == payload[..bad * SLICE], "earlier slices were written");
        assert!(
            fixture.disk.read((bad + 1) * SLICE, (7 - bad) * SLICE) != payload[(bad + 1) * SLICE..]
                || bad == 7
        );
        fixture.disk.fail_at(usize::MAX);
        // The queue is still usable.
        begin(&mut io, nvm::WRITE, cid, payload.len());
        assert_eq!(feed(&mut io, cid, &payload, SLICE, Order::OldestFirst, TARGET_R2TS_MAX), 0);
        assert!(fixture.disk.read(0, payload.len()) == payload);
    }
    drop((io, host));
    fixture.stop();
}

#[test]
fn digest_error_or_miscompare_waits_for_outstanding_data() {
    let fixture = Fixture::start(1);
    let host = Host::new(fixture.address, Digests::ON);
    let mut io = host.io_with_r2ts(1, 31, 0, 3);
    let disk = fixture.disk.read(0, 4 * SLICE);
    for (opcode, expected) in
        [(nvm::WRITE, status::TRANSIENT_TRANSPORT_ERROR), (nvm::COMPARE, status::COMPARE_FAILURE)]
    {
        let mut payload = if opcode == nvm::WRITE { data(4 * SLICE, 77) } else { disk.clone() };
        payload[9] ^= 1;
        let cid = io.cid();
        begin(&mut io, opcode, cid, payload.len());
        let r2ts: Vec<Pdu> = (0..4).map(|_| io.pdu()).collect();
        let mut first = h2c_pdus(&io, &r2ts[0], &payload, SLICE).concat();
        if opcode == nvm::WRITE {
            *first.last_mut().expect("PDU has a digest") ^= 1;
        }
        io.send(&first);
        for r2t in &r2ts[1..] {
            assert_eq!(sent_so_far(&mut io, 0x8000), []);
            serve_r2t(&mut io, r2t, &payload);
        }
        let response = io.pdu();
        assert_eq!(response.response_cid(), cid);
        assert_eq!(response.status(), expected);
    }
    assert!(fixture.disk.read(0, 4 * SLICE) == disk, "nothing was written");
    drop((io, host));
    fixture.stop();
}

/// Sends an Abort for a command on I/O queue 1 and waits until its core has processed it, but not for the Abort's
/// completion.
fn abort(fixture: &Fixture, host: &mut Host, cid: u16) {
    let mut sqe = new_sqe(admin::ABORT, 3);
    sqe[40] = 1;
    sqe[42..44].copy_from_slice(&cid.to_le_bytes());
    let capsule = host.admin.capsule(&sqe, &[]);
    host.admin.send(&capsule);
    fixture.barrier(host);
}

#[test]
fn aborted_write_completes_after_outstanding_data() {
    let fixture = Fixture::start(2);
    let mut host = fixture.host();
    let mut io = host.io_with_r2ts(1, 31, 0, 1);
    let payload = data(4 * SLICE, 3);
    begin(&mut io, nvm::WRITE, 77, payload.len());
    let r2ts = [io.pdu(), io.pdu()];
    abort(&fixture, &mut host, 77);
    assert_eq!(sent_so_far(&mut io, 0x8000), []);
    let half = h2c_pdus(&io, &r2ts[1], &payload, SLICE / 2);
    io.send(&half[0]);
    assert_eq!(sent_so_far(&mut io, 0x8000), [], "data of both R2Ts is still outstanding");
    serve_r2t(&mut io, &r2ts[0], &payload);
    io.send(&half[1]);
    let aborted = io.pdu();
    assert_eq!(aborted.response_cid(), 77);
    assert_eq!(aborted.status(), status::ABORT_REQUESTED);
    let response = host.admin.pdu();
    assert_eq!(response.status(), 0, "aborted");
    assert_eq!(response.dw0() & 1, 0, "aborted");
    // The command ID can be reused immediately.
    begin(&mut io, nvm::WRITE, 77, 1024);
    let again = io.pdu();
    serve_r2t(&mut io, &again, &[2; 1024]);
    assert_eq!(io.pdu().status(), 0);
    assert!(fixture.disk.read(0, 1024) == [2; 1024]);
    drop((host, io));
    fixture.stop();
}

#[test]
fn disconnect_with_outstanding_r2ts_leaks_nothing() {
    let fixture = Fixture::start(1);
    let host = fixture.host();
    for round in 0..8 {
        let mut io = host.io_with_r2ts(1, 127, 0, 3);
        for cid in 0..20 {
            begin(&mut io, nvm::WRITE, cid, 8 * SLICE);
        }
        let r2ts: Vec<Pdu> = (0..4 + round).map(|_| io.pdu()).collect();
        let payload = vec![1; 8 * SLICE];
        let bytes = h2c_pdus(&io, &r2ts[round % 4], &payload, SLICE).concat();
        io.send(&bytes[..bytes.len() * round / 8]);
        drop(io);
        eventually("connection closes", || fixture.target.metrics().connections == 1);
    }
    drop(host);
    fixture.stop();
}
