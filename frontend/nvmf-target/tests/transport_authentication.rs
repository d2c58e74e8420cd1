//! DH-HMAC-CHAP on the wire: what a host can do before, during and after authentication (NVME N19 to N21).

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::fixture::wire::{
    CC_ENABLED, DYNAMIC_CNTLID, Pdu, ReadResult, Sgl, Wire, fabrics_sqe, fctype, nvm, property, read, rw,
    sgl_type, status,
};
use crate::fixture::{Digests, Fixture, HOST, SUBSYSTEM, eventually, limits, nqn};
use ashlar_auth::dhchap::{
    Algorithms, DhGroup, Explanation, Failure, HostFailure, HostSuccess, HostTransaction, Parties,
};
use ashlar_auth::{DhchapKey, DhchapKeys, HostKeys, Requirement, SecurityPolicy};
use ashlar_nvme::Nqn;
use ashlar_target::limits::{Limits, UNAUTHENTICATED_COMMANDS_MAX};

/// The security protocol of NVMe in-band authentication.
const SECP_DHCHAP: u8 = 0xE9;
/// ATR in the response to Connect.
const ATR: u32 = 1 << 17;
const REFUSED: Result<(), HostFailure> = Err(HostFailure::Refused(Explanation::Failed));

fn parties() -> Parties {
    Parties { host: Nqn::parse(HOST).expect("parse NQN"), subsystem: nqn() }
}

fn new_keys() -> DhchapKeys {
    let host = DhchapKey::generate().expect("generate key");
    let controller = DhchapKey::generate().expect("generate key");
    DhchapKeys { host, controller: Some(controller) }
}

fn policy(keys: &[&DhchapKeys]) -> SecurityPolicy {
    let keys = HostKeys { dhchap: keys.iter().copied().cloned().collect(), ..HostKeys::default() };
    SecurityPolicy { hosts: [(parties().host, Arc::new(keys))].into(), ..SecurityPolicy::default() }
}

fn set_policy(fixture: &Fixture, subsystem: Nqn, policy: SecurityPolicy) {
    fixture
        .block_on(|target| async move { target.set_security(&subsystem, policy).await.expect("set policy") });
}

/// Gives the host a key, which the fixture's target then requires.
fn secure(fixture: Fixture) -> (Fixture, DhchapKeys) {
    let keys = new_keys();
    set_policy(&fixture, nqn(), policy(&[&keys]));
    (fixture, keys)
}

fn failures(fixture: &Fixture) -> Vec<(Failure, u64)> {
    fixture.target.metrics().authentication.failed.into_iter().filter(|(_, count)| *count > 0).collect()
}

fn expect_failures(fixture: &Fixture, expected: &[(Failure, u64)]) {
    eventually(&format!("failures are {expected:?}"), || failures(fixture) == expected);
}

/// Returns whether each controller is authenticated.
fn controllers(fixture: &Fixture) -> Vec<bool> {
    let connections = fixture.block_on(|target| async move { target.connections().await.expect("list") });
    connections.iter().map(|connection| connection.is_authenticated).collect()
}

fn authentication_command(cid: u16, kind: u8, sgl: u8, length: usize) -> [u8; 64] {
    let mut sqe = fabrics_sqe(kind, cid);
    let length = (length as u32).to_le_bytes();
    sqe[32..36].copy_from_slice(&length);
    sqe[39..44].copy_from_slice(&[sgl, 0, 1, 1, SECP_DHCHAP]);
    sqe[44..48].copy_from_slice(&length);
    sqe
}

fn send(wire: &mut Wire, message: &[u8]) {
    let sqe =
        authentication_command(wire.cid(), fctype::AUTHENTICATION_SEND, sgl_type::IN_CAPSULE, message.len());
    assert_eq!(wire.command(&sqe, message).status(), 0, "Authentication Send");
}

fn exchange(wire: &mut Wire, message: &[u8]) -> Vec<u8> {
    send(wire, message);
    let cid = wire.cid();
    let capsule = wire.capsule(
        &authentication_command(cid, fctype::AUTHENTICATION_RECEIVE, sgl_type::TRANSPORT, 4096),
        &[],
    );
    wire.send(&capsule);
    let ReadResult { data, response } = wire.collect(cid);
    assert_eq!(response.map_or(0, |response| response.status()), 0, "Authentication Receive");
    data
}

/// Runs a transaction, and calls `pause` when only Success2 is missing.
fn authenticate_with(wire: &mut Wire, keys: &DhchapKeys, pause: impl FnOnce()) -> Result<(), HostFailure> {
    let parties = parties();
    let host = HostTransaction::new(&parties, keys, 1);
    let (reply, awaiting) = host.reply(&exchange(wire, &host.negotiate()))?;
    let finished = awaiting.finish(&exchange(wire, &reply));
    pause();
    match &finished {
        Ok(HostSuccess { success2: Some(success2), .. }) => send(wire, success2),
        Err(HostFailure::Rejected(explanation)) => send(wire, &host.failure(*explanation)),
        _ => {}
    }
    finished.map(drop)
}

fn authenticate(wire: &mut Wire, keys: &DhchapKeys) -> Result<(), HostFailure> {
    authenticate_with(wire, keys, || {})
}

/// Connects a queue of four entries, so that SQHD wraps during a transaction, with digests and data alignment.
fn connect(fixture: &Fixture, subsystem: &str, qid: u16, cntlid: u16) -> (Wire, Pdu) {
    let mut wire = fixture.connect();
    wire.initialize(Digests::ON, 15, 0);
    let response = wire.fabrics_connect(qid, 3, 0, cntlid, subsystem, HOST);
    (wire, response)
}

/// Connects a queue that must authenticate. Also returns the controller ID.
fn challenged(fixture: &Fixture, qid: u16, cntlid: u16) -> (Wire, u16) {
    let (wire, response) = connect(fixture, SUBSYSTEM, qid, cntlid);
    assert_eq!(response.status(), 0, "Connect");
    assert_eq!(response.dw0() & ATR, ATR, "Connect");
    (wire, response.dw0() as u16)
}

fn enabled_controller(fixture: &Fixture, keys: &DhchapKeys) -> (Wire, u16) {
    let (mut admin, cntlid) = challenged(fixture, 0, DYNAMIC_CNTLID);
    assert_eq!(authenticate(&mut admin, keys), Ok(()));
    assert_eq!(admin.property_set(property::CC, CC_ENABLED).status(), 0, "enable");
    (admin, cntlid)
}

fn io_queue(fixture: &Fixture, cntlid: u16, keys: &DhchapKeys) -> Wire {
    let (mut io, _) = challenged(fixture, 1, cntlid);
    assert_eq!(authenticate(&mut io, keys), Ok(()));
    verify_io(&mut io, 1);
    io
}

fn write(io: &mut Wire, byte: u8) -> Pdu {
    let sqe = rw(nvm::WRITE, io.cid(), 0, 1, Sgl::Capsule(512));
    io.command(&sqe, &[byte; 512])
}

fn verify_io(io: &mut Wire, byte: u8) {
    assert_eq!(write(io, byte).status(), 0, "Write");
    let cid = io.cid();
    let capsule = io.capsule(&read(cid, 0, 1), &[]);
    io.send(&capsule);
    assert_eq!(io.collect(cid).data, [byte; 512]);
}

#[test]
fn no_other_command_runs_before_authentication() {
    let (fixture, keys) = secure(Fixture::start(2));
    let (mut admin, cntlid) = challenged(&fixture, 0, DYNAMIC_CNTLID);
    assert_eq!(admin.property_set(property::CC, CC_ENABLED).status(), status::AUTHENTICATION_REQUIRED);
    assert_eq!(controllers(&fixture), []);
    assert_eq!(authenticate(&mut admin, &keys), Ok(()));
    // Connect, Property Set, five authentication commands and this one.
    let enabled = admin.property_set(property::CC, CC_ENABLED);
    assert_eq!(enabled.status(), 0);
    assert_eq!(enabled.sqhd(), 8 % 4);
    assert_eq!(controllers(&fixture), [true]);

    let before = fixture.disk.read(0, 512);
    let (mut io, _) = challenged(&fixture, 1, cntlid);
    let response = write(&mut io, 0xEE);
    assert_eq!(response.status(), status::AUTHENTICATION_REQUIRED);
    assert_eq!(response.sqhd(), 2);
    assert!(fixture.disk.read(0, 512) == before);
    assert_eq!(authenticate(&mut io, &DhchapKeys { controller: None, ..keys }), Ok(()));
    assert_eq!(write(&mut io, 1).sqhd(), 7 % 4);
    verify_io(&mut io, 2);
    assert_eq!(fixture.target.metrics().authentication.succeeded, 2);
    assert_eq!(failures(&fixture), Vec::<(Failure, u64)>::new());
    fixture.stop();
}

#[test]
fn wrong_replayed_and_missing_credentials_are_refused_and_counted() {
    let (fixture, keys) = secure(Fixture::start(1));
    let (mut wrong, _) = challenged(&fixture, 0, DYNAMIC_CNTLID);
    assert_eq!(authenticate(&mut wrong, &new_keys()), REFUSED);
    wrong.expect_closed();

    let parties = parties();
    let host = HostTransaction::new(&parties, &keys, 1);
    let (mut original, _) = challenged(&fixture, 0, DYNAMIC_CNTLID);
    let (mut replay, _) = challenged(&fixture, 0, DYNAMIC_CNTLID);
    let (reply, awaiting) = host.reply(&exchange(&mut original, &host.negotiate())).expect("reply");
    exchange(&mut replay, &host.negotiate());
    assert_eq!(awaiting.finish(&exchange(&mut replay, &reply)).map(drop), REFUSED);
    replay.expect_closed();
    drop(original);

    let (mut missing, _) = challenged(&fixture, 0, DYNAMIC_CNTLID);
    for _ in 1..UNAUTHENTICATED_COMMANDS_MAX {
        assert_eq!(missing.property_get(0, true).status(), status::AUTHENTICATION_REQUIRED);
    }
    missing.expect_closed();

    let required = SecurityPolicy { authentication: Requirement::Required, ..SecurityPolicy::default() };
    set_policy(&fixture, nqn(), required);
    assert_eq!(connect(&fixture, SUBSYSTEM, 0, DYNAMIC_CNTLID).1.status(), status::CONNECT_INVALID_HOST);
    expect_failures(&fixture, &[(Failure::WrongKey, 2), (Failure::NoKey, 1), (Failure::Abandoned, 2)]);
    assert_eq!(controllers(&fixture), []);
    drop((wrong, replay, missing));
    fixture.stop();
}

#[test]
fn valid_key_is_useless_from_another_address() {
    let (fixture, keys) = secure(Fixture::limited(limits()));
    let bind = |address: [u8; 4]| {
        let addresses = [(parties().host, [IpAddr::from(address)].into())].into();
        set_policy(&fixture, nqn(), SecurityPolicy { addresses, ..policy(&[&keys]) });
    };
    bind([127, 0, 0, 1]);
    let (mut admin, cntlid) = enabled_controller(&fixture, &keys);
    let mut io = io_queue(&fixture, cntlid, &keys);

    bind([192, 0, 2, 1]);
    io.expect_closed();
    admin.expect_closed();
    let (refused, response) = connect(&fixture, SUBSYSTEM, 0, DYNAMIC_CNTLID);
    assert_eq!(response.status(), status::CONNECT_CONTROLLER_BUSY, "the host must be able to retry");
    expect_failures(&fixture, &[(Failure::Revoked, 1), (Failure::WrongAddress, 1)]);
    drop((admin, io, refused));
    fixture.stop();
}

/// Authenticates an admin queue, and expects its first command to fail with a status that lets the host retry.
fn expect_busy_after_authentication(fixture: &Fixture, keys: &DhchapKeys) {
    let (mut admin, _) = challenged(fixture, 0, DYNAMIC_CNTLID);
    authenticate(&mut admin, keys).expect("authenticate");
    let response = admin.property_get(property::CC, false);
    assert_eq!((response.status(), response.dnr()), (status::CONNECT_CONTROLLER_BUSY, false));
}

#[test]
fn boot_that_is_not_the_holder_gets_an_error_after_its_authentication() {
    let (fixture, keys) = secure(Fixture::start(1));
    let holders = [(parties().host, None)].into();
    set_policy(&fixture, parties().subsystem, SecurityPolicy { holders, ..policy(&[&keys]) });
    expect_busy_after_authentication(&fixture, &keys);
    fixture.stop();
}

#[test]
fn controller_over_the_limit_gets_an_error_after_its_authentication() {
    let (fixture, keys) = secure(Fixture::limited(Limits { controllers_per_host: 1, ..limits() }));
    let first = enabled_controller(&fixture, &keys);
    expect_busy_after_authentication(&fixture, &keys);
    drop(first);
    fixture.stop();
}

#[test]
fn silent_host_is_disconnected() {
    let limits = Limits { authentication_timeout: Duration::from_millis(50), ..limits() };
    let (fixture, _) = secure(Fixture::limited(limits));
    challenged(&fixture, 0, DYNAMIC_CNTLID).0.expect_closed();
    expect_failures(&fixture, &[(Failure::Timeout, 1)]);
    fixture.stop();
}

#[test]
fn unauthenticated_connections_take_nothing_from_the_real_host() {
    let (fixture, keys) = secure(Fixture::limited(Limits { controllers_per_host: 1, ..limits() }));
    fixture.target.set_controller_ids(&(1..3));
    let (_discovery, response) = connect(&fixture, Nqn::discovery().as_str(), 0, DYNAMIC_CNTLID);
    assert_eq!(response.status(), 0);
    assert_eq!(response.dw0() & ATR, 0);
    let _admins = [(); 5].map(|()| challenged(&fixture, 0, DYNAMIC_CNTLID));
    let (_admin, cntlid) = enabled_controller(&fixture, &keys);

    let (mut impostor, _) = challenged(&fixture, 1, cntlid);
    assert!(fixture.block_on(|target| async move { target.connected().await.expect("list") }).is_empty());
    let mut io = io_queue(&fixture, cntlid, &keys);
    assert_eq!(authenticate(&mut impostor, &new_keys()), REFUSED);
    impostor.expect_closed();
    drop(impostor);
    verify_io(&mut io, 2);
    fixture.stop();
}

#[test]
fn controller_id_goes_to_the_first_host_that_authenticates() {
    let (fixture, keys) = secure(Fixture::start(1));
    fixture.target.set_controller_ids(&(1..2));
    let (mut late, proposed) = challenged(&fixture, 0, DYNAMIC_CNTLID);
    let (_admin, cntlid) = enabled_controller(&fixture, &keys);
    assert_eq!(proposed, cntlid);
    assert_eq!(authenticate(&mut late, &keys), Ok(()));
    late.expect_closed();
    io_queue(&fixture, cntlid, &keys);
    fixture.stop();
}

#[test]
fn key_rotation_keeps_only_the_queues_that_reauthenticated() {
    let (fixture, old) = secure(Fixture::start(2));
    let new = new_keys();
    let (mut admin, cntlid) = enabled_controller(&fixture, &old);
    let mut io = io_queue(&fixture, cntlid, &old);
    let (mut stale_admin, stale_cntlid) = enabled_controller(&fixture, &old);
    let mut stale_io = io_queue(&fixture, stale_cntlid, &old);
    set_policy(&fixture, nqn(), policy(&[&new, &old]));
    verify_io(&mut stale_io, 2);
    // Linux re-authenticates after each of its two keys is replaced.
    let half = DhchapKeys { host: new.host.clone(), ..old.clone() };
    assert_eq!(authenticate(&mut admin, &half), Err(HostFailure::Rejected(Explanation::Failed)));
    assert_eq!(authenticate(&mut admin, &new), Ok(()));
    assert_eq!(authenticate(&mut io, &new), Ok(()));
    let connections = fixture.block_on(|target| async move { target.connections().await.expect("list") });
    let stale = connections.iter().filter(|connection| connection.uses_previous_key);
    assert_eq!(stale.count(), 1);
    assert_eq!(connections.len(), 2);

    set_policy(&fixture, nqn(), policy(&[&new]));
    stale_admin.expect_closed();
    stale_io.expect_closed();
    verify_io(&mut io, 3);

    assert_eq!(authenticate(&mut io, &old), REFUSED);
    io.expect_closed();
    drop(io);
    expect_failures(&fixture, &[(Failure::WrongKey, 1), (Failure::RejectedByHost, 1), (Failure::Revoked, 1)]);
    fixture.stop();
}

#[test]
fn key_that_is_removed_during_a_transaction_gives_no_access() {
    let (fixture, removed) = secure(Fixture::start(1));
    let kept = new_keys();
    let remove = || set_policy(&fixture, nqn(), policy(&[&kept]));
    let (mut admin, _) = challenged(&fixture, 0, DYNAMIC_CNTLID);
    assert_eq!(authenticate_with(&mut admin, &removed, remove), Ok(()));
    admin.expect_closed();
    fixture.stop();
}

#[test]
fn new_requirement_disconnects_unauthenticated_hosts() {
    let (fixture, mut host, mut io) = Fixture::with_io(2);
    let (mut discovery, _) = connect(&fixture, Nqn::discovery().as_str(), 0, DYNAMIC_CNTLID);
    let (fixture, keys) = secure(fixture);
    host.admin.expect_closed();
    io.expect_closed();
    assert_eq!(controllers(&fixture), [false]);

    set_policy(&fixture, Nqn::discovery(), policy(&[&keys]));
    discovery.expect_closed();
    assert_eq!(connect(&fixture, Nqn::discovery().as_str(), 0, DYNAMIC_CNTLID).1.dw0() & ATR, ATR);
    fixture.stop();
}

#[test]
fn thousand_failing_handshakes_do_not_disturb_an_established_host() {
    const THREADS: u64 = 8;
    const HANDSHAKES: u64 = 1000;
    let (fixture, keys) = secure(Fixture::start(1));
    let (_admin, cntlid) = enabled_controller(&fixture, &keys);
    let mut io = io_queue(&fixture, cntlid, &keys);
    let wrong = new_keys();
    let attack = |index: u64| {
        let (qid, cntlid) = if index.is_multiple_of(2) { (0, DYNAMIC_CNTLID) } else { (2, cntlid) };
        assert_eq!(authenticate(&mut challenged(&fixture, qid, cntlid).0, &wrong), REFUSED);
    };
    let attack_in_parallel = |handshakes: u64| {
        std::thread::scope(|scope| {
            for _ in 0..THREADS {
                scope.spawn(|| (0..handshakes / THREADS).for_each(attack));
            }
        });
    };
    std::thread::scope(|scope| {
        let attackers = scope.spawn(|| {
            // Key exchanges dominate the test's CPU time, so most handshakes use the null group.
            attack_in_parallel(HANDSHAKES / 5);
            let null = Algorithms { groups: vec![DhGroup::Null], ..Algorithms::default() };
            fixture.block_on(|target| async move { target.set_dhchap_algorithms(null).await.expect("set") });
            attack_in_parallel(HANDSHAKES - HANDSHAKES / 5);
        });
        for byte in (0..=u8::MAX).cycle() {
            if attackers.is_finished() {
                break;
            }
            verify_io(&mut io, byte);
        }
    });
    expect_failures(&fixture, &[(Failure::WrongKey, HANDSHAKES)]);
    assert_eq!(controllers(&fixture), [true]);
    fixture.stop();
}
