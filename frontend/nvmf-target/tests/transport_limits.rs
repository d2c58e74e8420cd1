//! Timeouts and connection limits that protect the target from stalled, dead or too many hosts.

use std::io::Write as _;
use std::time::Duration;

use crate::fixture::wire::{
    DYNAMIC_CNTLID, Pdu, Sgl, Wire, flush, nvm, pdu_type, property, read, rw, status,
};
use crate::fixture::{Digests, Fixture, HOST, Host, SUBSYSTEM, eventually, limits};
use ashlar_target::limits::Limits;
use ashlar_target::target::ConnectionShortage;

/// Short enough for a test, long enough for a busy machine to make progress in.
const SHORT: Duration = Duration::from_millis(500);

const SLICE: u32 = 128 * 1024;

fn send(io: &mut Wire, sqe: &[u8; 64]) {
    let capsule = io.capsule(sqe, &[]);
    io.send(&capsule);
}

fn start_r2t_write(io: &mut Wire, blocks: u32) -> Pdu {
    send(io, &rw(nvm::WRITE, 7, 0, blocks, Sgl::Transport(blocks * 512)));
    let r2t = io.pdu();
    assert_eq!(r2t.kind, pdu_type::R2T);
    r2t
}

#[test]
fn receive_timeout_closes_only_the_stalled_connection() {
    let fixture = Fixture::limited(Limits { receive_progress: SHORT, ..limits() });
    let host = fixture.host();
    let mut idle = host.io(1, 31, 0);
    type Stall<'a> = (&'a dyn Fn(&mut Wire), &'a str);
    let stalls: [Stall<'_>; 6] = [
        (&|io| io.send(&flush_capsule(io)[..5]), "in a common header"),
        (&|io| io.send(&flush_capsule(io)[..40]), "in a command"),
        (
            &|io| {
                let capsule = io.capsule(&rw(nvm::WRITE, 7, 0, 1, Sgl::Capsule(512)), &[1; 512]);
                io.send(&capsule[..300]);
            },
            "in a capsule's data",
        ),
        (
            &|io| {
                start_r2t_write(io, 2);
            },
            "before R2T data",
        ),
        (
            &|io| {
                let r2t = start_r2t_write(io, SLICE / 512);
                let data = io.h2c_data(7, r2t.ttag(), 0, &[1; SLICE as usize], true);
                io.send(&data[..60_000]);
            },
            "in R2T data",
        ),
        (
            &|io| {
                let r2t = start_r2t_write(io, 2 * SLICE / 512);
                fixture.disk.fail_at(0);
                let data = io.h2c_data(7, r2t.ttag(), 0, &[1; SLICE as usize], true);
                io.send(&data);
                assert_eq!(io.pdu().kind, pdu_type::R2T, "second R2T is sent before the first slice fails");
            },
            "before R2T data of a failed command",
        ),
    ];
    for (stall, case) in stalls {
        let mut io = host.io(2, 31, 0);
        stall(&mut io);
        assert!(io.try_pdu().is_none(), "a host that stalls {case} must be disconnected");
        eventually("queue closes", || fixture.target.metrics().connections == 2);
    }
    assert_eq!(idle.command(&flush(1), &[]).status(), 0, "idle queue must stay open");
    drop((host, idle));
    fixture.stop();
}

fn flush_capsule(io: &Wire) -> Vec<u8> {
    io.capsule(&flush(7), &[])
}

#[test]
fn slow_host_making_progress_stays_connected() {
    // The whole transfer takes twice the progress timeout.
    let limit = Duration::from_secs(2);
    let fixture = Fixture::limited(Limits { receive_progress: limit, ..limits() });
    let host = fixture.host();
    let mut io = host.io(1, 31, 0);
    let r2t = start_r2t_write(&mut io, 8);
    let data = io.h2c_data(7, r2t.ttag(), 0, &[3; 4096], true);
    for piece in data.chunks(data.len() / 40 + 1) {
        std::thread::sleep(limit / 20);
        io.send(piece);
    }
    assert_eq!(io.pdu().status(), 0);
    assert!(fixture.disk.read(0, 4096) == [3; 4096]);
    drop((host, io));
    fixture.stop();
}

#[test]
fn host_trickling_bytes_is_disconnected() {
    let fixture = Fixture::limited(Limits { receive_progress: SHORT, ..limits() });
    let host = fixture.host();
    let mut io = host.io(1, 31, 0);
    let r2t = start_r2t_write(&mut io, SLICE / 512);
    let data = io.h2c_data(7, r2t.ttag(), 0, &[3; SLICE as usize], true);
    let mut bytes = data.chunks(1);
    eventually("queue closes", || {
        if let Some(byte) = bytes.next() {
            // Writes fail once the target has closed the connection.
            let _ = io.stream.write_all(byte);
        }
        fixture.target.metrics().connections == 1
    });
    drop((host, io));
    fixture.stop();
}

#[test]
fn send_timeout_closes_only_the_stalled_connection() {
    let fixture = Fixture::limited(Limits { send_progress: SHORT, ..limits() });
    let host = fixture.host();
    let mut slow_reader = host.io(1, 127, 4);
    let mut busy = host.io(2, 31, 0);
    let mut bytes = Vec::new();
    for cid in 0..100 {
        bytes.extend(slow_reader.capsule(&read(cid, 0, 2048), &[]));
    }
    slow_reader.send(&bytes);
    eventually("stalled connection closes", || {
        assert_eq!(busy.command(&flush(1), &[]).status(), 0);
        fixture.target.metrics().connections == 2
    });
    drop((host, slow_reader, busy));
    fixture.stop();
}

#[test]
fn unreachable_host_is_disconnected_by_tcp_timeout() {
    type Act = fn(&mut Wire);
    let cases: [(Act, &str); 3] = [
        (|_| {}, "disconnect while idle"),
        (
            |io| {
                start_r2t_write(io, 8);
            },
            "disconnect with R2T outstanding",
        ),
        (
            |io| {
                for cid in 0..30 {
                    send(io, &read(cid, 0, 2048));
                }
                assert_eq!(io.pdu().kind, pdu_type::C2H_DATA);
            },
            "disconnect during read",
        ),
    ];
    for (act, case) in cases {
        // Only the TCP timeout can fire; the target's own timeouts are much longer.
        let fixture = Fixture::limited(Limits { peer_timeout: Duration::from_secs(2), ..limits() });
        let mut host = fixture.host();
        let mut io = host.io(1, 127, 0);
        act(&mut io);
        // Drop all packets on this connection. KATO is 0, so keep-alive does not apply.
        io.blackhole();
        eventually(case, || fixture.target.metrics().connections == 1);
        assert_eq!(host.admin.property_get(property::CSTS, false).status(), 0, "admin queue is unaffected");
        host.admin.blackhole();
        eventually(case, || fixture.target.metrics().connections == 0);
        drop((host, io));
        fixture.stop();
    }
}

fn admin_connect(fixture: &Fixture, host: &str) -> (Wire, u16) {
    let mut admin = fixture.connect();
    admin.initialize(Digests::OFF, 0, 0);
    let status = admin.fabrics_connect(0, 31, 0, DYNAMIC_CNTLID, SUBSYSTEM, host).status();
    (admin, status)
}

#[test]
fn controllers_are_limited_per_host() {
    const OTHER: &str = "nqn.2026-01.io.ashlar:other";
    let fixture = Fixture::limited(Limits { controllers_per_host: 2, ..limits() });
    let (first, first_status) = admin_connect(&fixture, HOST);
    let (second, second_status) = admin_connect(&fixture, HOST);
    assert_eq!(first_status, 0);
    assert_eq!(second_status, 0);
    for _ in 0..3 {
        let (mut third, status) = admin_connect(&fixture, HOST);
        assert_eq!(status, status::CONNECT_CONTROLLER_BUSY);
        third.expect_closed();
    }
    let (other, status) = admin_connect(&fixture, OTHER);
    assert_eq!(status, 0, "limit applies per host");
    drop(first);
    eventually("slot is released", || admin_connect(&fixture, HOST).1 == 0);
    drop((second, other));
    // Connects rejected for other reasons do not count against the limit.
    eventually("all connections close", || fixture.target.metrics().connections == 0);
    fixture.block_on(|target| async move {
        target
            .set_hosts(&crate::fixture::nqn(), ashlar_target::inventory::HostAccess::default())
            .await
            .expect("update target");
    });
    for _ in 0..5 {
        assert_eq!(admin_connect(&fixture, HOST).1, status::CONNECT_INVALID_HOST);
    }
    fixture.block_on(|target| async move {
        target
            .set_hosts(&crate::fixture::nqn(), ashlar_target::inventory::HostAccess::any_read_write())
            .await
            .expect("update target");
    });
    let (first, first_status) = admin_connect(&fixture, HOST);
    let (second, second_status) = admin_connect(&fixture, HOST);
    assert_eq!(first_status, 0);
    assert_eq!(second_status, 0);
    drop((first, second));
    fixture.stop();
}

#[test]
fn connections_that_wait_for_connect_are_limited_per_peer() {
    let fixture = Fixture::limited(Limits { unbound_connections_per_peer: 3, ..limits() });
    // A queue that has connected does not count.
    let mut host = fixture.host();
    let idle: Vec<Wire> = (0..3).map(|_| fixture.connect()).collect();
    eventually("all are accepted", || fixture.target.metrics().connections == 4);
    fixture.connect().expect_closed();
    assert_eq!(fixture.target.metrics().refused, 1);
    assert_eq!(host.admin.property_get(property::CSTS, false).status(), 0);
    drop(idle);
    eventually("idle connections close", || fixture.target.metrics().connections == 1);
    let queues: Vec<Wire> = (1..=6).map(|qid| host.io(qid, 31, 0)).collect();
    assert_eq!(fixture.target.metrics().refused, 1, "sequential connects stay within the limit");
    drop((host, queues));
    fixture.stop();
}

#[test]
fn total_connections_are_limited() {
    let fixture = Fixture::limited(Limits { connections: 5, ..limits() });
    let host = fixture.host();
    let mut io = host.io(1, 31, 0);
    let unbound = [(); 3].map(|()| fixture.connect());
    eventually("connections are accepted", || fixture.target.metrics().connections == 5);
    fixture.connect().expect_closed();
    assert_eq!(fixture.target.metrics().refused, 1);
    assert_eq!(io.command(&flush(1), &[]).status(), 0);
    eventually("the cause is reported", || {
        fixture.target.connection_shortage() == Some(ConnectionShortage::Total(5))
    });
    drop(unbound);
    eventually("slot is released", || fixture.target.metrics().connections == 2);
    let another = Host::new(fixture.address, Digests::ON);
    drop((host, io, another));
    fixture.stop();
}

#[test]
fn host_cannot_take_the_connections_of_another() {
    let fixture = Fixture::limited(Limits { connections: 64, ..limits() });
    let host = fixture.host();
    let connect = |qid| {
        let mut io = fixture.connect();
        io.initialize(Digests::OFF, 0, 0);
        (io.fabrics_connect(qid, 31, 0, host.cntlid, SUBSYSTEM, HOST).status(), io)
    };
    // The host gets thirteen sixteenths, of which its admin queue takes two.
    let mut held = Vec::from_iter((1..=50).map(connect));
    assert!(held.iter().all(|(status, _)| *status == 0));
    assert_eq!(fixture.target.connection_shortage(), None);
    assert_eq!(connect(51).0, status::CONNECT_CONTROLLER_BUSY);
    assert_eq!(fixture.target.metrics().refused, 1);
    let shortage = ConnectionShortage::Host { address: fixture.address.ip(), limit: 64 };
    assert_eq!(fixture.target.connection_shortage(), Some(shortage));
    assert_eq!(admin_connect(&fixture, "nqn.2026-01.io.ashlar:other").1, 0);
    held.pop();
    eventually("the share is released", || connect(51).0 == 0);
    drop((host, held));
    fixture.stop();
}

#[test]
fn anonymous_discovery_is_limited_per_address_whatever_the_nqn() {
    let fixture = Fixture::limited(limits());
    let discover = |number: usize| {
        let mut admin = fixture.connect();
        let host = format!("nqn.2026-01.io.ashlar:{number}");
        admin.initialize(Digests::OFF, 0, 0);
        let response =
            admin.fabrics_connect(0, 31, 0, DYNAMIC_CNTLID, ashlar_nvme::Nqn::discovery().as_str(), &host);
        (response.status(), admin)
    };
    let mut held = Vec::from_iter((0..ashlar_target::limits::DISCOVERY_CONTROLLERS_PER_PEER).map(discover));
    assert!(held.iter().all(|(status, _)| *status == 0));
    assert_eq!(discover(held.len()).0, status::CONNECT_CONTROLLER_BUSY);
    assert_eq!(admin_connect(&fixture, HOST).1, 0);
    held.pop();
    eventually("slot is released", || discover(0).0 == 0);
    drop(held);
    fixture.stop();
}
