//! Transport protocol violations: the host receives a termination request with the correct FES and FEI, and only its
//! connection is closed.

use crate::fixture::wire::{Sgl, Wire, admin, flush, nvm, pdu_type, property, read, rw, status};
use crate::fixture::{Digests, Fixture, HOST, Host, SUBSYSTEM};

const INVALID_FIELD: u16 = 1;
const SEQUENCE: u16 = 2;
const HEADER_DIGEST: u16 = 3;
const OUT_OF_RANGE: u16 = 4;
const LIMIT_EXCEEDED: u16 = 5;
const UNSUPPORTED: u16 = 6;

/// Sends `bytes`, then expects a termination request with `fatal` that echoes the header, followed by a disconnect.
fn expect_fatal(wire: &mut Wire, bytes: &[u8], fatal: (u16, u32), case: &str) {
    wire.send(bytes);
    let pdu = wire.pdu();
    assert_eq!(pdu.kind, pdu_type::C2H_TERM_REQ, "{case}: C2HTermReq");
    assert_eq!(pdu.flags, 0, "{case}: C2HTermReq");
    assert_eq!(pdu.header[3], 0, "{case}: C2HTermReq");
    assert_eq!(pdu.fatal(), fatal, "{case}");
    assert!(pdu.data.len() >= 8 && pdu.data.len() <= 128, "{case}: echoes {} bytes", pdu.data.len());
    assert!(bytes.starts_with(&pdu.data), "{case}: echoes the offending header");
    wire.expect_closed();
}

fn changed(bytes: &[u8], offset: usize, value: u8) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes[offset] = value;
    bytes
}

#[test]
fn termination_identifies_invalid_icreq_field() {
    let fixture = Fixture::start(1);
    let good = Wire::icreq(Digests::OFF, 0, 0);
    let cases: [(usize, u8, (u16, u32), &str); 8] = [
        (0, 0x0A, (INVALID_FIELD, 0), "unknown type"),
        (0, 0x01, (INVALID_FIELD, 0), "a controller's PDU"),
        (0, 0x04, (SEQUENCE, 0), "a command before ICReq"),
        (2, 72, (INVALID_FIELD, 2), "HLEN"),
        (4, 127, (INVALID_FIELD, 4), "PLEN"),
        (8, 1, (UNSUPPORTED, 8), "PFV"),
        (10, 32, (INVALID_FIELD, 10), "HPDA"),
        (11, 4, (INVALID_FIELD, 11), "DGST"),
    ];
    for (offset, value, fatal, case) in cases {
        expect_fatal(&mut fixture.connect(), &changed(&good, offset, value), fatal, case);
    }
    fixture.stop();
}

#[test]
fn termination_identifies_invalid_capsule_field() {
    let (fixture, host, mut other_queue) = Fixture::with_io(1);
    let plain = |io: &Wire| io.capsule(&flush(1), &[]);
    let with_data = |io: &Wire| io.capsule(&rw(nvm::WRITE, 1, 0, 1, Sgl::Capsule(512)), &[0; 512]);
    type Case<'a> = (&'a dyn Fn(&Wire) -> Vec<u8>, usize, u8, (u16, u32), &'a str);
    let cases: [Case<'_>; 11] = [
        (&plain, 0, 0x05, (INVALID_FIELD, 0), "a response from the host"),
        (&plain, 0, 0x08, (INVALID_FIELD, 0), "an undefined type"),
        (&plain, 0, 0x00, (SEQUENCE, 0), "duplicate ICReq"),
        (&plain, 1, 0x01, (INVALID_FIELD, 1), "a header digest that was not negotiated"),
        (&with_data, 1, 0x02, (INVALID_FIELD, 1), "a data digest that was not negotiated"),
        (&plain, 2, 71, (INVALID_FIELD, 2), "HLEN"),
        (&with_data, 3, 70, (INVALID_FIELD, 3), "PDO inside the header"),
        (&with_data, 3, 74, (INVALID_FIELD, 3), "unaligned PDO"),
        (&plain, 4, 71, (INVALID_FIELD, 4), "PLEN below the header"),
        (&plain, 4, 7, (INVALID_FIELD, 4), "PLEN below the common header"),
        // 512 + 72 bytes become 16384 + 72 + 256.
        (&with_data, 5, 0x42, (LIMIT_EXCEEDED, 0), "more in-capsule data than was offered"),
    ];
    for (make, offset, value, fatal, case) in cases {
        let mut io = host.io(2, 31, 0);
        let bytes = changed(&make(&io), offset, value);
        expect_fatal(&mut io, &bytes, fatal, case);
        drop(io);
        crate::fixture::eventually("the queue id is free again", || {
            fixture.target.metrics().connections == 2
        });
    }
    assert_eq!(other_queue.command(&flush(1), &[]).status(), 0, "other queues are unaffected");
    drop((other_queue, host));
    fixture.stop();
}

#[test]
fn termination_identifies_invalid_h2c_data_field() {
    let fixture = Fixture::start(1);
    let host = fixture.host();
    type Make<'a> = &'a dyn Fn(&Wire, u16) -> Vec<u8>;
    let block = [1; 512];
    let two = [1; 1024];
    let cases: [(Make<'_>, (u16, u32), &str); 9] = [
        (&|io, ttag| io.h2c_data(8, ttag, 0, &two, true), (INVALID_FIELD, 8), "another command"),
        (&|io, ttag| io.h2c_data(7, ttag + 1, 0, &two, true), (INVALID_FIELD, 10), "an unknown tag"),
        (&|io, ttag| io.h2c_data(7, ttag, 512, &block, true), (INVALID_FIELD, 12), "a gap"),
        (&|io, ttag| io.h2c_data(7, ttag, 2, &block, false), (INVALID_FIELD, 12), "unaligned offset"),
        (&|io, ttag| io.h2c_data(7, ttag, 1024, &block, true), (OUT_OF_RANGE, 0), "past the range"),
        (&|io, ttag| io.h2c_data(7, ttag, 512, &two, true), (OUT_OF_RANGE, 0), "across the range's end"),
        (&|io, ttag| io.h2c_data(7, ttag, 0, &block, true), (INVALID_FIELD, 1), "LAST too early"),
        (&|io, ttag| io.h2c_data(7, ttag, 0, &two, false), (INVALID_FIELD, 1), "LAST missing"),
        (
            &|io, ttag| changed(&io.h2c_data(7, ttag, 0, &two, true), 17, 3),
            (INVALID_FIELD, 16),
            "DATAL inconsistent with PLEN",
        ),
    ];
    for (make, fatal, case) in cases {
        let mut io = host.io(2, 31, 0);
        let capsule = io.capsule(&rw(nvm::WRITE, 7, 0, 2, Sgl::Transport(1024)), &[]);
        io.send(&capsule);
        let r2t = io.pdu();
        assert_eq!(r2t.kind, pdu_type::R2T, "R2T");
        assert_eq!(r2t.offset(), 0, "R2T");
        assert_eq!(r2t.length(), 1024, "R2T");
        let bytes = make(&io, r2t.ttag());
        expect_fatal(&mut io, &bytes, fatal, case);
        drop(io);
        crate::fixture::eventually("the queue id is free again", || {
            fixture.target.metrics().connections == 1
        });
    }
    assert_eq!(fixture.disk.writes(), 0, "nothing was written");
    drop(host);
    fixture.stop();
}

#[test]
fn unsolicited_data_terminates_connection() {
    let (fixture, host, mut io) = Fixture::with_io(1);
    let bytes = io.h2c_data(1, 0, 0, &[0; 512], true);
    expect_fatal(&mut io, &bytes, (INVALID_FIELD, 10), "no transfer at all");
    drop(host);
    fixture.stop();
}

#[test]
fn header_digest_error_terminates_connection_and_reports_digest() {
    let fixture = Fixture::start(1);
    let host = Host::new(fixture.address, Digests { header: true, data: false });
    let mut io = host.io(1, 31, 0);
    let mut bytes = io.capsule(&flush(1), &[]);
    bytes[72] ^= 0x80;
    let received = u32::from_le_bytes(bytes[72..76].try_into().expect("four bytes"));
    expect_fatal(&mut io, &bytes, (HEADER_DIGEST, received), "header digest");
    drop(host);
    fixture.stop();
}

#[test]
fn a_wrong_data_digest_fails_its_command_only() {
    let fixture = Fixture::start(1);
    let host = Host::new(fixture.address, Digests { header: false, data: true });
    let mut io = host.io(1, 31, 0);
    let mut bytes = io.capsule(&rw(nvm::WRITE, 1, 0, 1, Sgl::Capsule(512)), &[9; 512]);
    let end = bytes.len() - 1;
    bytes[end] ^= 1;
    io.send(&bytes);
    assert_eq!(io.pdu().status(), status::TRANSIENT_TRANSPORT_ERROR);
    let capsule = io.capsule(&rw(nvm::WRITE, 2, 0, 256, Sgl::Transport(131_072)), &[]);
    io.send(&capsule);
    let r2t = io.pdu();
    // Large enough to be received in place.
    let mut bytes = io.h2c_data(2, r2t.ttag(), 0, &vec![9; 131_072], true);
    bytes[30_000] ^= 1;
    io.send(&bytes);
    assert_eq!(io.pdu().status(), status::TRANSIENT_TRANSPORT_ERROR);
    assert_eq!(fixture.disk.writes(), 0);
    assert_eq!(io.command(&flush(3), &[]).status(), 0, "queue is still usable");
    drop((io, host));
    fixture.stop();
}

#[test]
fn a_termination_request_from_the_host_ends_its_connection() {
    let fixture = Fixture::start(1);
    let host = fixture.host();
    for echoed in [0usize, 72] {
        let mut io = host.io(1, 31, 0);
        let mut bytes = vec![2, 0, 24, 0];
        bytes.extend((24 + echoed as u32).to_le_bytes());
        bytes.extend([2, 0, 0, 0, 0, 0]);
        bytes.resize(24 + echoed, 0);
        io.send(&bytes);
        io.expect_closed();
        drop(io);
        crate::fixture::eventually("the queue id is free again", || {
            fixture.target.metrics().connections == 1
        });
    }
    drop(host);
    fixture.stop();
}

#[test]
fn duplicate_command_id_is_rejected_without_affecting_original() {
    let (fixture, host, mut io) = Fixture::with_io(1);
    let capsule = io.capsule(&rw(nvm::WRITE, 5, 0, 1, Sgl::Transport(512)), &[]);
    io.send(&capsule);
    let r2t = io.pdu();
    assert_eq!(io.command(&flush(5), &[]).status(), status::COMMAND_ID_CONFLICT);
    let data = io.h2c_data(5, r2t.ttag(), 0, &[3; 512], true);
    io.send(&data);
    let response = io.pdu();
    assert_eq!(response.response_cid(), 5);
    assert_eq!(response.status(), 0);
    assert_eq!(io.command(&flush(5), &[]).status(), 0, "command ID is reusable");
    drop((io, host));
    fixture.stop();
}

#[test]
fn host_can_shut_down_with_the_command_ids_of_outstanding_event_requests() {
    let fixture = Fixture::start(1);
    let mut host = fixture.host();
    let next = host.admin.cid() + 1;
    for cid in next..next + 3 {
        let mut request = flush(cid);
        request[0] = admin::ASYNC_EVENT_REQUEST;
        request[4..8].fill(0);
        let capsule = host.admin.capsule(&request, &[]);
        host.admin.send(&capsule);
    }
    let configuration = host.admin.property_get(property::CC, false);
    assert_eq!(configuration.response_cid(), next);
    assert_eq!(configuration.status(), 0);
    assert_eq!(host.admin.property_set(property::CC, configuration.dw0() | 1 << 14).status(), 0);
    crate::fixture::eventually("shutdown is complete", || {
        let response = host.admin.property_get(property::CSTS, false);
        assert_eq!(response.status(), 0);
        response.dw0() >> 2 & 3 == 2
    });
    drop(host);
    fixture.stop();
}

#[test]
fn more_commands_than_the_queue_has_entries_end_the_connection() {
    let fixture = Fixture::start(1);
    let host = fixture.host();
    fixture.disk.hold(true);
    let mut io = host.io(1, 3, 0);
    for cid in 0..4 {
        let capsule = io.capsule(&flush(cid), &[]);
        io.send(&capsule);
    }
    let bytes = io.capsule(&flush(9), &[]);
    expect_fatal(&mut io, &bytes, (SEQUENCE, 0), "fifth command on a four-entry queue");
    fixture.disk.hold(false);
    drop(host);
    fixture.stop();
}

#[test]
fn out_of_range_queue_size_is_rejected() {
    let fixture = Fixture::start(1);
    let host = fixture.host();
    // Connect Invalid Parameters, SQSIZE at byte 44.
    for sqsize in [0, 1024, 0xFFFF] {
        let mut io = fixture.connect();
        io.initialize(Digests::OFF, 0, 0);
        let response = io.fabrics_connect(1, sqsize, 0, host.cntlid, SUBSYSTEM, HOST);
        assert_eq!(response.status(), status::CONNECT_INVALID_PARAMETERS, "SQSIZE {sqsize}");
        assert_eq!(response.dw0(), 44, "SQSIZE {sqsize}");
        io.expect_closed();
    }
    for sqsize in [1, 1023] {
        let mut io = host.io(1, sqsize, 0);
        assert_eq!(io.command(&flush(1), &[]).status(), 0);
        drop(io);
        crate::fixture::eventually("the queue id is free again", || {
            fixture.target.metrics().connections == 1
        });
    }
    drop(host);
    fixture.stop();
}

#[test]
fn a_first_command_that_is_not_connect_is_out_of_sequence() {
    let fixture = Fixture::start(1);
    let mut io = fixture.connect();
    io.initialize(Digests::OFF, 0, 0);
    let response = io.command(&read(1, 0, 1), &[]);
    assert_eq!(response.status(), status::COMMAND_SEQUENCE_ERROR);
    io.expect_closed();
    fixture.stop();
}

#[test]
fn invalid_sgl_descriptors_return_specific_statuses() {
    let (fixture, host, mut io) = Fixture::with_io(1);
    let mut bad = |change: &dyn Fn(&mut [u8; 64]), data: &[u8]| {
        let mut sqe = rw(nvm::WRITE, 1, 0, 1, Sgl::Capsule(512));
        change(&mut sqe);
        io.command(&sqe, data).status()
    };
    let data = [0; 512];
    assert_eq!(bad(&|sqe| sqe[39] = 0x00, &data), status::SGL_DESCRIPTOR_TYPE_INVALID);
    assert_eq!(bad(&|sqe| sqe[1] = 0x00, &data), status::INVALID_FIELD, "PRPs are Invalid Field");
    assert_eq!(bad(&|sqe| sqe[25] = 2, &data), status::SGL_OFFSET_INVALID);
    assert_eq!(bad(&|sqe| sqe[32] = 1, &data), status::DATA_SGL_LENGTH_INVALID);
    assert_eq!(bad(&|sqe| sqe[33] = 4, &data), status::DATA_SGL_LENGTH_INVALID, "longer than the capsule");
    assert_eq!(bad(&|sqe| sqe[1] = 0x80, &data), 0, "PSDT 10b is accepted");
    drop((io, host));
    fixture.stop();
}
