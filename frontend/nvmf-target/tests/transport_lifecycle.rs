//! Lifecycle of connections, controllers and namespaces with commands in flight.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use crate::fixture::backend::{Disk, DiskOpener};
use crate::fixture::wire::{
    CC_DISABLED, CC_ENABLED, DYNAMIC_CNTLID, Sgl, Wire, fabrics_sqe, fctype, flush, nvm, pdu_type, property,
    read, rw, status,
};
use crate::fixture::{BYTES, Digests, Fixture, HOST, Host, SUBSYSTEM, eventually, limits, namespace, nqn};
use ashlar_nvme::ids::{DISCOVERY_NQN, Nguid, Nqn, Nsid};
use ashlar_reactor::{CoreId, CoresConfig, Threads};
use ashlar_target::inventory::{AnaState, HostAccess, Permission};
use ashlar_target::limits::Limits;
use ashlar_target::target::{ChangeError, NewNamespace, NewSubsystem};

fn connect_io(fixture: &Fixture, qid: u16, cntlid: u16, host: &str) -> (u16, u32) {
    let mut io = fixture.connect();
    io.initialize(Digests::OFF, 0, 0);
    let response = io.fabrics_connect(qid, 31, 0, cntlid, SUBSYSTEM, host);
    (response.status(), response.dw0())
}

#[test]
fn controller_ids_come_from_configured_range() {
    let fixture = Fixture::start(2);
    fixture.target.set_controller_ids(&(100..104));
    // All hosts stay connected, so the last one gets the only remaining ID.
    let hosts: Vec<Host> = (0..4).map(|_| fixture.host()).collect();
    let mut ids: Vec<u16> = hosts.iter().map(|host| host.cntlid).collect();
    ids.sort_unstable();
    assert_eq!(ids, [100, 101, 102, 103]);
    drop(hosts);
    fixture.stop();
}

/// Sends an admin Connect and returns the connection with the status and the controller ID.
fn connect_admin(fixture: &Fixture, subsystem: &str) -> (Wire, (u16, u32)) {
    let mut admin = fixture.connect();
    admin.initialize(Digests::OFF, 0, 0);
    let response = admin.fabrics_connect(0, 31, 0, DYNAMIC_CNTLID, subsystem, HOST);
    (admin, (response.status(), response.dw0()))
}

#[test]
fn each_subsystem_has_its_own_controller_ids() {
    const OTHER: &str = "nqn.2026-01.io.ashlar:other";
    let fixture = Fixture::start(1);
    fixture.target.set_controller_ids(&(1..2));
    fixture.block_on(|target| async move {
        let new = NewSubsystem {
            nqn: OTHER.parse().expect("parse NQN"),
            serial: "2".into(),
            model: "Ashlar".into(),
            project: String::new(),
            hosts: HostAccess::any_read_write(),
            security: Default::default(),
        };
        target.add_subsystem(new).await.expect("add subsystem");
    });
    let others = [DISCOVERY_NQN, DISCOVERY_NQN, OTHER].map(|nqn| connect_admin(&fixture, nqn));
    let results = others.each_ref().map(|(_, result)| *result);
    assert_eq!(results, [(0, 1), (0, 2), (0, 1)], "the range does not limit discovery");
    assert_eq!(connect_admin(&fixture, OTHER).1, (status::CONNECT_CONTROLLER_BUSY, 0));
    let host = fixture.host();
    assert_eq!(host.cntlid, 1);
    let mut first = host.io(1, 31, 0);

    // Ending the other controllers with the same ID must not affect this one.
    drop(others);
    eventually("the other ID is released", || connect_admin(&fixture, OTHER).1 == (0, 1));
    let mut second = host.io(2, 31, 0);
    for io in [&mut first, &mut second] {
        assert_eq!(io.command(&flush(1), &[]).status(), 0);
    }
    drop((host, first, second));
    fixture.stop();
}

#[test]
fn admin_connect_creates_controller_without_evicting_others() {
    let fixture = Fixture::start(2);
    let mut hosts: Vec<Host> = (0..6).map(|_| fixture.host()).collect();
    let mut ids: Vec<u16> = hosts.iter().map(|host| host.cntlid).collect();
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), 6, "controller IDs must be unique");
    for host in &mut hosts {
        assert_eq!(host.admin.property_get(property::CSTS, false).dw0() & 1, 1, "still ready");
    }
    let last = hosts.pop().expect("last host").cntlid;
    eventually("connection closes", || fixture.target.metrics().connections == 5);
    assert_ne!(fixture.host().cntlid, last, "controller ID must not be reused immediately");
    drop(hosts);
    fixture.stop();
}

#[test]
fn host_can_reconnect_while_old_association_exists() {
    let fixture = Fixture::start(2);
    let old = fixture.host();
    let mut old_io = old.io(1, 31, 0);
    let new = fixture.host();
    let mut new_io = new.io(1, 31, 0);
    assert_eq!(new_io.command(&flush(1), &[]).status(), 0);
    assert_eq!(old_io.command(&flush(1), &[]).status(), 0);
    drop((old, old_io, new, new_io));
    fixture.stop();
}

#[test]
fn io_connects_must_match_their_controller() {
    let (fixture, mut host, _io) = Fixture::with_io(2);
    let unknown = host.cntlid + 2;
    assert_eq!(
        connect_io(&fixture, 2, unknown, HOST),
        (status::CONNECT_INVALID_PARAMETERS, 0x1_0010),
        "no such controller"
    );
    let (status, _) = connect_io(&fixture, 2, host.cntlid, "nqn.2026-01.io.ashlar:other");
    assert_ne!(status, 0, "another host's controller");
    assert_ne!(connect_io(&fixture, 1, host.cntlid, HOST).0, 0, "the queue exists");
    assert_eq!(host.admin.property_set(property::CC, CC_DISABLED).status(), 0);
    assert_ne!(connect_io(&fixture, 2, host.cntlid, HOST).0, 0, "disabled");
    drop(host);
    fixture.stop();
}

#[test]
fn hosts_that_are_not_allowed_are_denied() {
    let fixture = Fixture::start(1);
    let mut connected = fixture.host();
    fixture.block_on(|target| async move {
        target.set_hosts(&nqn(), HostAccess::default()).await.expect("update target")
    });
    let mut admin = fixture.connect();
    admin.initialize(Digests::OFF, 0, 0);
    let response = admin.fabrics_connect(0, 31, 0, DYNAMIC_CNTLID, SUBSYSTEM, HOST);
    assert_eq!(response.status(), status::CONNECT_INVALID_HOST);
    admin.expect_closed();
    connected.admin.drain();
    fixture.stop();
}

#[test]
fn disconnected_host_may_reconnect() {
    let (fixture, mut host, mut io) = Fixture::with_io(2);
    fixture.block_on(|target| async move { target.disconnect_hosts(&nqn()).await.expect("update target") });
    io.expect_closed();
    host.admin.drain();
    drop(fixture.host());
    fixture.stop();
}

#[test]
fn read_only_host_cannot_modify_the_namespace() {
    let (fixture, writer, mut old_io) = Fixture::with_io(1);
    fixture.block_on(|target| async move {
        let host = ashlar_nvme::ids::Nqn::parse(HOST).expect("parse NQN");
        let hosts = HostAccess::Listed([(host, Permission::ReadOnly)].into());
        target.set_hosts(&nqn(), hosts).await.expect("update target")
    });
    // The association that could write has ended.
    old_io.drain();
    let mut host = fixture.host();
    let mut io = host.io(1, 31, 0);
    let write = rw(nvm::WRITE, 1, 0, 1, Sgl::Capsule(512));
    assert_eq!(io.command(&write, &[1; 512]).status(), status::WRITE_PROTECTED);
    assert_eq!(
        io.command(&rw(nvm::WRITE_ZEROES, 1, 0, 1, Sgl::Transport(0)), &[]).status(),
        status::WRITE_PROTECTED,
        "Write Zeroes"
    );
    let deallocate = rw(nvm::DATASET_MANAGEMENT, 1, 4 << 32, 1, Sgl::Capsule(16));
    assert_eq!(io.command(&deallocate, &[0; 16]).status(), status::WRITE_PROTECTED);
    for (mut half, fuse) in [(rw(nvm::COMPARE, 2, 0, 1, Sgl::Capsule(512)), 1), (write, 2)] {
        half[1] |= fuse;
        let capsule = io.capsule(&half, &[0; 512]);
        io.send(&capsule);
    }
    assert_eq!([io.pdu().status(), io.pdu().status()], [status::FAILED_FUSED, status::WRITE_PROTECTED]);
    assert_eq!(io.command(&flush(1), &[]).status(), 0);
    let capsule = io.capsule(&read(3, 0, 1), &[]);
    io.send(&capsule);
    assert_eq!(io.collect(3).data.len(), 512);
    // Identify with CNS 00h and 08h, and the offset of NSATTR in each structure.
    for (cns, offset) in [(0, 99), (8, 8)] {
        let capsule = host.admin.capsule(&rw(6, 9, cns, 1, Sgl::Transport(4096)), &[]);
        host.admin.send(&capsule);
        assert_eq!(host.admin.collect(9).data[offset], 1, "CNS {cns}");
    }
    drop((writer, old_io, host, io));
    fixture.stop();
}

#[test]
fn revoked_host_is_reported_until_last_command_finishes() {
    let (fixture, host, mut io) = Fixture::with_io(2);
    let has_host = |name: &'static str| {
        let host = Nqn::parse(name).expect("parse NQN");
        fixture.block_on(|target| async move { target.has_host(&nqn(), &host).await.expect("query cores") })
    };
    assert!(has_host(HOST) && !has_host("nqn.2026-01.io.ashlar:other"));
    fixture.disk.hold(true);
    let capsule = io.capsule(&flush(1), &[]);
    io.send(&capsule);
    eventually("command reaches the backend", || fixture.disk.waiting() == 1);
    fixture.block_on(|target| async move {
        target.set_hosts(&nqn(), HostAccess::default()).await.expect("update target")
    });
    io.drain();
    assert!(has_host(HOST), "a command is still in flight");
    fixture.disk.hold(false);
    eventually("host is no longer reported", || !has_host(HOST));
    drop((host, io));
    fixture.stop();
}

#[test]
fn io_queues_are_spread_over_the_cores() {
    let fixture = Fixture::start(2);
    let hosts: Vec<Host> = (0..3).map(|_| fixture.host()).collect();
    let queues: Vec<Wire> = hosts.iter().flat_map(|host| (1..=3).map(|qid| host.io(qid, 31, 0))).collect();
    let cores: Vec<_> = fixture.target.metrics().cores.into_iter().map(|core| core.queues).collect();
    assert_eq!(cores.iter().map(|core| core.io).sum::<usize>(), 9);
    assert!(cores[0].io.abs_diff(cores[1].io) <= 1, "{cores:?}");
    assert!(cores[0].admin.abs_diff(cores[1].admin) <= 1, "{cores:?}");
    drop((queues, hosts));
    fixture.stop();
}

#[test]
fn disabling_closes_the_io_queues_and_keeps_the_admin_queue() {
    let fixture = Fixture::start(2);
    let mut host = fixture.host();
    let mut queues: Vec<Wire> = (1..=4).map(|qid| host.io(qid, 31, 0)).collect();
    fixture.disk.hold(true);
    let capsule = queues[0].capsule(&flush(1), &[]);
    queues[0].send(&capsule);
    eventually("command reaches the backend", || fixture.disk.waiting() == 1);
    assert_eq!(host.admin.property_set(property::CC, CC_DISABLED).status(), 0);
    for queue in &mut queues {
        queue.drain();
    }
    assert_eq!(
        host.admin.property_get(property::CSTS, false).dw0() & 1,
        1,
        "RDY stays set while a command is running"
    );
    fixture.disk.hold(false);
    let mut ready = 1;
    let deadline = std::time::Instant::now() + crate::fixture::TIMEOUT;
    while ready == 1 && std::time::Instant::now() < deadline {
        ready = host.admin.property_get(property::CSTS, false).dw0() & 1;
    }
    assert_eq!(ready, 0, "RDY clears after all commands finish");
    assert_eq!(host.admin.property_set(property::CC, CC_ENABLED).status(), 0);
    let mut io = host.io(1, 31, 0);
    assert_eq!(io.command(&flush(1), &[]).status(), 0, "I/O works after re-enabling");
    drop((host, io, queues));
    fixture.stop();
}

#[test]
fn losing_the_admin_queue_ends_the_io_queues() {
    let fixture = Fixture::start(2);
    let host = fixture.host();
    let cntlid = host.cntlid;
    let mut queues: Vec<Wire> = (1..=4).map(|qid| host.io(qid, 31, 0)).collect();
    // Leave an R2T outstanding.
    let capsule = queues[1].capsule(&rw(nvm::WRITE, 1, 0, 1, Sgl::Transport(512)), &[]);
    queues[1].send(&capsule);
    assert_eq!(queues[1].pdu().kind, pdu_type::R2T);
    drop(host);
    for queue in &mut queues {
        queue.drain();
    }
    assert_ne!(connect_io(&fixture, 5, cntlid, HOST).0, 0, "controller has ended");
    eventually("all connections close", || fixture.target.metrics().connections == 0);
    assert_eq!(fixture.disk.writes(), 0);
    fixture.stop();
}

#[test]
fn io_connect_racing_with_admin_disconnect_is_closed_cleanly() {
    let fixture = Fixture::start(2);
    for _ in 0..50 {
        let host = fixture.host();
        let cntlid = host.cntlid;
        let mut io = fixture.connect();
        io.initialize(Digests::OFF, 0, 0);
        let capsule = io.connect_capsule(1, 31, 0, cntlid, SUBSYSTEM, HOST);
        drop(host);
        io.send(&capsule);
        // The Connect is rejected, or admitted and then closed. The queue never stays open.
        if let Some(response) = io.try_pdu() {
            assert!(
                matches!(response.status(), 0 | status::CONNECT_INVALID_PARAMETERS),
                "{:#x}",
                response.status()
            );
            assert!(!response.dnr(), "DNR would stop the host from reconnecting");
        }
        io.drain();
    }
    eventually("all connections close", || fixture.target.metrics().connections == 0);
    fixture.stop();
}

#[test]
fn disconnect_ends_one_queue_and_no_other() {
    let (fixture, host, mut first) = Fixture::with_io(2);
    let mut second = host.io(2, 31, 0);
    let sqe = fabrics_sqe(fctype::DISCONNECT, 9);
    assert_eq!(first.command(&sqe, &[]).status(), 0);
    first.expect_closed();
    drop(first);
    assert_eq!(second.command(&flush(1), &[]).status(), 0);
    eventually("disconnected queue closes", || fixture.target.metrics().connections == 2);
    let mut again = host.io(1, 31, 0);
    assert_eq!(again.command(&flush(1), &[]).status(), 0, "queue ID is reusable");
    drop((host, again, second));
    fixture.stop();
}

#[test]
fn controller_expires_without_keep_alive() {
    let fixture = Fixture::start(2);
    let mut admin = fixture.connect();
    admin.initialize(Digests::OFF, 0, 0);
    let mut capsule = admin.connect_capsule(0, 31, 0, DYNAMIC_CNTLID, SUBSYSTEM, HOST);
    // KATO, 1000 ms, at byte 48 of the command.
    capsule[8 + 48..8 + 52].copy_from_slice(&1000u32.to_le_bytes());
    admin.send(&capsule);
    assert_eq!(admin.pdu().status(), 0);
    let mut without_keep_alive = fixture.host();
    admin.drain();
    assert_eq!(
        without_keep_alive.admin.property_get(property::CSTS, false).status(),
        0,
        "KATO 0 does not expire"
    );
    drop(without_keep_alive);
    fixture.stop();
}

#[test]
fn incomplete_handshake_times_out() {
    let fixture = Fixture::limited(Limits { connect_timeout: Duration::from_millis(500), ..limits() });
    let mut idle = fixture.connect();
    let mut halfway = fixture.connect();
    halfway.initialize(Digests::OFF, 0, 0);
    halfway.send(&[4, 0, 72]);
    idle.expect_closed();
    halfway.expect_closed();
    eventually("all connections close", || fixture.target.metrics().connections == 0);
    fixture.stop();
}

#[test]
fn slow_reader_does_not_block_other_queues_or_lose_data() {
    let fixture = Fixture::start(1);
    let host = fixture.host();
    let mut slow_reader = host.io(1, 127, 4);
    let mut busy = host.io(2, 31, 0);
    let mut bytes = Vec::new();
    for cid in 0..100 {
        bytes.extend(slow_reader.capsule(&read(cid, 0, 2048), &[]));
    }
    slow_reader.send(&bytes);
    for cid in 0..200 {
        assert_eq!(busy.command(&flush(cid), &[]).status(), 0);
    }
    let mut got = 0;
    let mut last = 0;
    while last < 100 {
        let pdu = slow_reader.pdu();
        got += pdu.data.len();
        // The SUCCESS flag completes a read.
        if pdu.flags & 8 != 0 {
            last += 1;
        }
    }
    assert_eq!(got, 100 << 20);
    drop((host, slow_reader, busy));
    fixture.stop();
}

#[test]
fn disconnect_mid_transfer_leaks_nothing() {
    let fixture = Fixture::start(1);
    let host = fixture.host();
    let mut io = host.io(1, 127, 0);
    for cid in 0..100 {
        let capsule = io.capsule(&rw(nvm::WRITE, cid, 0, 2048, Sgl::Transport(1 << 20)), &[]);
        io.send(&capsule);
    }
    let r2t = io.pdu();
    let bytes = io.h2c_data(r2t.cccid(), r2t.ttag(), r2t.offset(), &vec![1; r2t.length() as usize], true);
    io.send(&bytes[..bytes.len() / 2]);
    let mut other = host.io(2, 31, 0);
    assert_eq!(other.command(&rw(nvm::WRITE, 1, 0, 1, Sgl::Capsule(512)), &[5; 512]).status(), 0);
    drop(io);
    eventually("connection closes", || fixture.target.metrics().connections == 2);
    drop((host, other));
    fixture.stop();
}

#[test]
fn subsystem_removal_waits_for_running_commands() {
    let (fixture, host, mut io) = Fixture::with_io(2);
    fixture.disk.hold(true);
    let capsule = io.capsule(&rw(nvm::WRITE, 1, 0, 1, Sgl::Capsule(512)), &[1; 512]);
    io.send(&capsule);
    eventually("command reaches the backend", || fixture.disk.waiting() == 1);
    let target = fixture.target.clone();
    let disk = fixture.disk.clone();
    let cores = fixture.cores.as_ref().expect("cores are running").handle();
    let writes_after_removal = cores.run_on(CoreId(0), move || async move {
        target.remove_subsystem(&nqn()).await.expect("remove subsystem");
        disk.writes()
    });
    io.drain();
    assert!(fixture.target.metrics().namespaces.is_empty());
    assert_eq!(fixture.disk.writes(), 0);
    fixture.disk.hold(false);
    assert_eq!(writes_after_removal.wait().expect("run task on core"), 1, "the removal waited for the write");
    drop((host, io));
    fixture.stop();
}

#[test]
fn namespaces_can_change_while_hosts_are_connected() {
    let (fixture, host, mut io) = Fixture::with_io(2);
    let mut second = read(1, 0, 1);
    second[4] = 2;
    assert_eq!(io.command(&second, &[]).status(), status::INVALID_FIELD, "namespace does not exist yet");
    fixture.block_on(|target| async move {
        let opener = DiskOpener(Disk::new(1 << 20));
        target.add_namespace(&nqn(), namespace(2), opener).await.expect("add namespace");
        target.resize_namespace(&nqn(), Nsid(1), 8).await.expect("resize namespace");
    });
    let capsule = io.capsule(&second, &[]);
    io.send(&capsule);
    assert_eq!(io.collect(1).data.len(), 512);
    assert_eq!(io.command(&read(2, 8, 1), &[]).status(), status::LBA_OUT_OF_RANGE, "read past the new size");
    fixture.block_on(|target| async move {
        target.set_ana_state(&nqn(), Nsid(1), AnaState::Inaccessible).await.expect("update target");
    });
    assert_eq!(io.command(&read(3, 0, 1), &[]).status(), status::ANA_INACCESSIBLE);
    drop((host, io));
    fixture.stop();
}

#[test]
fn invalid_changes_are_rejected() {
    let fixture = Fixture::start(1);
    let opener = || DiskOpener(Disk::new(1 << 20));
    let errors = fixture.block_on(move |target| async move {
        let add = async |new: NewNamespace| {
            target.add_namespace(&nqn(), new, opener()).await.expect_err("reject change")
        };
        let other = namespace(2);
        let too_large = NewNamespace { blocks: Some(BYTES as u64), ..other };
        vec![
            add(namespace(1)).await,
            add(NewNamespace { uuid: namespace(1).uuid, ..other }).await,
            add(NewNamespace { nguid: namespace(1).nguid, ..other }).await,
            add(NewNamespace { nguid: Nguid::default(), ..other }).await,
            add(NewNamespace { nsid: Nsid(4097), ..other }).await,
            add(too_large).await,
            target.resize_namespace(&nqn(), Nsid(1), 1 << 40).await.expect_err("reject change"),
            target.resize_namespace(&nqn(), Nsid(9), 8).await.expect_err("reject change"),
        ]
    });
    assert!(matches!(errors[0], ChangeError::NamespaceExists { nsid: Nsid(1), .. }), "{errors:?}");
    assert!(matches!(errors[1], ChangeError::IdentityTaken { field: "UUID", .. }), "{errors:?}");
    assert!(matches!(errors[2], ChangeError::IdentityTaken { field: "NGUID", .. }), "{errors:?}");
    assert!(matches!(errors[3], ChangeError::NoIdentity { field: "NGUID", .. }), "{errors:?}");
    assert!(matches!(errors[4], ChangeError::BadNsid(Nsid(4097))), "{errors:?}");
    assert!(matches!(errors[5], ChangeError::BadSize { .. }), "{errors:?}");
    assert!(matches!(errors[6], ChangeError::BadSize { .. }), "{errors:?}");
    assert!(matches!(errors[7], ChangeError::NoNamespace { .. }), "{errors:?}");
    fixture.stop();
}

/// Blocks a core's thread, and returns once it is blocked. The returned function lets it continue.
fn stall(fixture: &Fixture, core: u16) -> impl FnOnce() + use<> {
    let (blocked, is_blocked) = std::sync::mpsc::channel();
    let (resume, resumed) = std::sync::mpsc::channel::<()>();
    let cores = fixture.cores.as_ref().expect("cores are running").handle();
    let done = cores.run_on(CoreId(core), move || async move {
        if blocked.send(()).is_ok() {
            // Returns when `resume` is dropped.
            let _ = resumed.recv();
        }
    });
    is_blocked.recv().expect("block the core");
    move || {
        drop(resume);
        done.wait().expect("run task on core");
    }
}

/// Returns cores of which one continues while the other is stalled.
fn two_independent_cores() -> CoresConfig {
    CoresConfig { threads: Threads::Fixed(2), ..CoresConfig::unpinned(2) }
}

/// A stall that the target notices.
const LONG_STALL: Duration = Duration::from_millis(400);

/// A controller with one I/O queue.
struct Path {
    io: Wire,
    host: Host,
}

/// Connects one host twice, and lets it use only the first path until it has settled on that.
fn two_paths(fixture: &Fixture) -> [Path; 2] {
    let mut paths = [fixture.host(), fixture.host()].map(|host| Path { io: host.io(1, 31, 0), host });
    for _ in 0..2 {
        std::thread::sleep(Duration::from_millis(200));
        assert_eq!(paths[0].io.command(&flush(1), &[]).status(), 0);
    }
    paths
}

/// Stalls the only core while each of `queues` sends a write.
fn write_during_stall(fixture: &Fixture, queues: &mut [&mut Wire]) {
    let resume = stall(fixture, 0);
    for io in queues {
        let capsule = io.capsule(&rw(nvm::WRITE, 2, 0, 1, Sgl::Capsule(512)), &[1; 512]);
        io.send(&capsule);
    }
    std::thread::sleep(LONG_STALL);
    resume();
}

#[test]
fn stall_keeps_a_host_with_one_controller() {
    let fixture = Fixture::limited(Limits::default());
    let host = fixture.host();
    let mut io = host.io(1, 31, 0);
    write_during_stall(&fixture, &mut [&mut io]);
    assert_eq!(io.pdu().status(), 0);
    assert_eq!(fixture.disk.writes(), 1);
    drop((host, io));
    fixture.stop();
}

#[test]
fn stall_keeps_the_active_and_the_standby_path_of_a_host() {
    let fixture = Fixture::limited(Limits::default());
    let [mut active, mut standby] = two_paths(&fixture);
    write_during_stall(&fixture, &mut [&mut active.io]);
    assert_eq!(active.io.pdu().status(), 0);
    assert_eq!(fixture.disk.writes(), 1);
    // Outlasts the hold.
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(standby.io.command(&flush(1), &[]).status(), 0);
    drop((active, standby));
    fixture.stop();
}

/// Either write could be an old one that the host has retried on the other path.
#[test]
fn stall_keeps_only_one_of_two_paths_with_commands() {
    let fixture = Fixture::limited(Limits::default());
    let [mut active, mut standby] = two_paths(&fixture);
    write_during_stall(&fixture, &mut [&mut active.io, &mut standby.io]);
    standby.io.expect_closed();
    standby.host.admin.drain();
    assert_eq!(active.io.pdu().status(), 0);
    assert_eq!(fixture.disk.writes(), 1);
    drop((active, standby));
    fixture.stop();
}

/// The target never learns that the host has abandoned the first path, as if its link were down.
#[test]
fn stalled_write_does_not_follow_its_retry_on_a_standby_path() {
    let fixture = Fixture::start_with(&two_independent_cores(), Limits::default());
    let [mut old, mut new] = two_paths(&fixture);
    let resume = stall(&fixture, 0);
    let capsule = old.io.capsule(&rw(nvm::WRITE, 2, 0, 1, Sgl::Capsule(512)), &[1; 512]);
    old.io.send(&capsule);
    assert_eq!(new.io.command(&rw(nvm::WRITE, 2, 0, 1, Sgl::Capsule(512)), &[2; 512]).status(), 0);
    std::thread::sleep(LONG_STALL);
    resume();
    old.io.expect_closed();
    assert_eq!(fixture.disk.read(0, 512), [2; 512]);
    drop((old, new));
    fixture.stop();
}

/// The stall is too short to be noticed, and keep-alive is off.
#[test]
fn abandoned_write_does_not_follow_its_retry_on_another_core() {
    let fixture = Fixture::start_with(
        &two_independent_cores(),
        Limits { stall_max: Duration::from_secs(3600), ..Limits::default() },
    );
    // These keep core 0 ahead, so that both queues of the next host go to core 1.
    let idle = fixture.host();
    let idle_io = idle.io(1, 31, 0);
    let old = fixture.host();
    let mut old_io = old.io(1, 31, 0);
    assert_eq!(old_io.command(&flush(1), &[]).status(), 0);
    let resume = stall(&fixture, 1);
    let capsule = old_io.capsule(&rw(nvm::WRITE, 2, 0, 1, Sgl::Capsule(512)), &[1; 512]);
    old_io.send(&capsule);
    drop((old_io, old));
    let new = fixture.host();
    let mut io = new.io(1, 31, 0);
    assert_eq!(io.command(&rw(nvm::WRITE, 2, 0, 1, Sgl::Capsule(512)), &[2; 512]).status(), 0);
    resume();
    let disk = fixture.disk.clone();
    drop((new, io, idle, idle_io));
    eventually("all connections close", || fixture.target.metrics().connections == 0);
    fixture.stop();
    assert_eq!(disk.read(0, 512), [2; 512]);
}

/// The core stalls after it has checked its timers.
#[test]
fn stall_within_iteration_discards_delayed_commands() {
    let fixture = Fixture::limited(Limits::default());
    let host = fixture.host();
    let mut io = host.io(1, 31, 0);
    let second = fixture.host();
    assert_eq!(io.command(&flush(1), &[]).status(), 0);
    let _second_io = second.io(1, 31, 0);
    let cores = fixture.cores.as_ref().expect("cores are running").handle();
    let stalled = cores.run_on(CoreId(0), || async {
        let due = ashlar_reactor::now() + Duration::from_millis(50);
        // The next iteration sees both this expired timer and the write.
        std::thread::sleep(Duration::from_millis(100));
        ashlar_reactor::sleep_until(due).await;
        std::thread::sleep(Duration::from_millis(600));
    });
    std::thread::sleep(Duration::from_millis(50));
    let capsule = io.capsule(&rw(nvm::WRITE, 2, 0, 1, Sgl::Capsule(512)), &[1; 512]);
    io.send(&capsule);
    stalled.wait().expect("run task on core");
    io.expect_closed();
    assert_eq!(fixture.disk.writes(), 0, "a write delayed by the stall must not execute");
    drop((host, io));
    fixture.stop();
}

/// The host may have reconnected and written to the remaining ranges.
#[test]
fn discard_stops_when_controller_is_disabled() {
    let (fixture, mut host, mut io) = Fixture::with_io(1);
    fixture.disk.hold(true);
    let mut discard = rw(nvm::DATASET_MANAGEMENT, 1, 0, 1, Sgl::Capsule(32));
    // Two ranges, to be deallocated (NVM Command Set 1.0 section 3.2.3).
    discard[40..].fill(0);
    discard[40] = 1;
    discard[44] = 4;
    let range = |lba: u64| [&[0; 4][..], &1_u32.to_le_bytes(), &lba.to_le_bytes()].concat();
    let capsule = io.capsule(&discard, &[range(0), range(8)].concat());
    io.send(&capsule);
    eventually("command reaches the backend", || fixture.disk.waiting() == 1);
    let disabled = host.admin.property_set(property::CC, CC_DISABLED);
    assert_eq!(disabled.status(), 0);
    io.expect_closed();
    let before = fixture.disk.read(8 * 512, 512);
    fixture.disk.hold(false);
    let disk = fixture.disk.clone();
    drop((host, io));
    fixture.stop();
    assert_eq!(disk.read(8 * 512, 512), before);
    assert!(before.iter().any(|byte| *byte != 0) && disk.read(0, 512).iter().all(|byte| *byte == 0));
}

#[test]
fn stall_keeps_admin_queue_of_connecting_host() {
    let fixture = Fixture::limited(Limits::default());
    let host = fixture.host();
    let cores = fixture.cores.as_ref().expect("cores are running").handle();
    let stalled = cores.run_on(CoreId(0), || async { std::thread::sleep(Duration::from_millis(600)) });
    stalled.wait().expect("run task on core");
    let mut io = host.io(1, 31, 0);
    assert_eq!(io.command(&flush(1), &[]).status(), 0);
    drop((host, io));
    fixture.stop();
}

#[test]
fn a_thousand_connects_leak_no_descriptor() {
    let fixture = Fixture::start(2);
    let descriptors = || std::fs::read_dir("/proc/self/fd").expect("read procfs").count();
    drop(fixture.host());
    eventually("connection closes", || fixture.target.metrics().connections == 0);
    let before = descriptors();
    for round in 0..1000 {
        match round % 4 {
            0 => drop(fixture.host().io(1, 31, 0)),
            1 => drop(fixture.connect()),
            2 => {
                fixture.connect().initialize(Digests::OFF, 0, 0);
            }
            _ => drop(fixture.host()),
        }
    }
    eventually("all connections close", || fixture.target.metrics().connections == 0);
    // Other tests of this process have descriptors of their own.
    eventually("descriptors are closed", || descriptors() <= before + 64);
    fixture.stop();
}

#[test]
fn stop_waits_for_running_commands() {
    let (fixture, _host, mut io) = Fixture::with_io(2);
    fixture.disk.hold(true);
    let capsule = io.capsule(&rw(nvm::WRITE, 1, 0, 1, Sgl::Capsule(512)), &[1; 512]);
    io.send(&capsule);
    eventually("command reaches the backend", || fixture.disk.waiting() == 1);
    let disk = fixture.disk.clone();
    let release = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(100));
        disk.hold(false);
    });
    let disk = fixture.disk.clone();
    fixture.stop();
    assert_eq!(disk.writes(), 1);
    release.join().expect("join thread");
    io.drain();
}

#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Release);
    }
}

#[test]
fn new_io_queue_wakes_the_task_that_watches_connections() {
    let fixture = Fixture::start(1);
    let flag = Arc::<WakeFlag>::default();
    let target = fixture.target.clone();
    let waker = Waker::from(Arc::clone(&flag));
    let mut change = Box::pin(target.wait_for_connection_change(target.connection_generation()));
    let mut context = Context::from_waker(&waker);
    assert!(change.as_mut().poll(&mut context).is_pending());
    let host = fixture.host();
    let _io = host.io(1, 31, 0);
    eventually("the task is woken", || flag.0.load(Ordering::Acquire));
    assert!(change.as_mut().poll(&mut context).is_ready());
    fixture.stop();
}
