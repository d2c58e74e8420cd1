//! Only one boot of a host uses an exclusive attachment (CONTROL C89).

use std::net::{IpAddr, SocketAddr};

use ashlar_auth::SecurityPolicy;
use ashlar_nvme::holder::{Boot, Holder};
use ashlar_nvme::ids::{HostId, Nqn};
use ashlar_target::inventory::Portal;

use crate::fixture::wire::{CC_ENABLED, DYNAMIC_CNTLID, Wire, flush, property, status};
use crate::fixture::{Digests, Fixture, HOST, SUBSYSTEM, eventually, nqn};

const ATTACHMENT: &str = "nqn.2026-01.io.ashlar:host.web.0.00000000-0000-8000-8000-000000000001";

/// One controller of [`ATTACHMENT`]. All have the same Host Identifier.
struct Path {
    admin: Wire,
    io: Wire,
}

fn source(last: u8) -> IpAddr {
    [127, 0, 0, last].into()
}

impl Path {
    /// Returns `None` if the admin Connect is refused, which must allow a retry.
    fn connect(source: IpAddr, portal: SocketAddr) -> Option<Self> {
        let open = || {
            let mut wire = Wire::connect_from(source, portal);
            wire.initialize(Digests::OFF, 0, 0);
            wire
        };
        let mut admin = open();
        let response = admin.fabrics_connect(0, 31, 0, DYNAMIC_CNTLID, SUBSYSTEM, ATTACHMENT);
        if response.status() != 0 {
            assert_eq!((response.status(), response.dnr()), (status::CONNECT_CONTROLLER_BUSY, false));
            return None;
        }
        assert_eq!(admin.property_set(property::CC, CC_ENABLED).status(), 0);
        let mut io = open();
        assert_eq!(io.fabrics_connect(1, 31, 0, response.dw0() as u16, SUBSYSTEM, ATTACHMENT).status(), 0);
        Some(Self { admin, io })
    }

    fn works(&mut self) -> bool {
        let capsule = self.io.capsule(&flush(1), &[]);
        self.io.send(&capsule);
        self.io.try_pdu().is_some_and(|response| response.status() == 0)
    }
}

fn add_portal(fixture: &Fixture) -> SocketAddr {
    let listen = SocketAddr::new(source(1), 0);
    let portal =
        Portal { listen, advertise: None, port_id: 2, discovery_only: false, tls: Default::default() };
    fixture.block_on(move |target| async move { target.add_portal(portal).await.expect("add portal") })
}

#[test]
fn running_copy_does_no_io_although_it_has_reached_a_free_portal_first() {
    let fixture = Fixture::start(2);
    let second_portal = add_portal(&fixture);
    let mut original = Path::connect(source(2), fixture.address).expect("the portal is free");
    let mut copy = Path::connect(source(13), second_portal).expect("the portal is free");
    let capsule = copy.io.capsule(&flush(1), &[]);
    copy.io.send(&capsule);
    assert!(Path::connect(source(3), fixture.address).is_none());
    assert!(original.works());
    let refusals = fixture.block_on(|target| async move { target.refused_boots().await });
    assert!(
        refusals
            .iter()
            .map(|refusal| (refusal.boot.address, refusal.original))
            .eq([(source(3), Some(source(2)))])
    );
    assert!(copy.io.try_pdu().is_none_or(|response| response.status() != 0));
    assert!(original.works());
    drop((original, copy));
    fixture.stop();
}

#[test]
fn lone_host_uses_two_networks_and_changes_its_address() {
    let fixture = Fixture::start(2);
    let second_portal = add_portal(&fixture);
    let first = Path::connect(source(2), fixture.address).expect("the portal is free");
    let mut second = Path::connect(source(12), second_portal).expect("the portal is free");
    first.admin.blackhole();
    first.io.blackhole();
    let mut moved = None;
    eventually("the host reconnects", || {
        moved = Path::connect(source(4), fixture.address);
        moved.is_some()
    });
    assert!(second.works() && moved.as_mut().is_some_and(Path::works));
    drop((first, second, moved));
    fixture.stop();
}

#[test]
fn pinned_holder_connects_from_no_other_address() {
    let fixture = Fixture::start(1);
    let mut copy = Path::connect(source(3), fixture.address).expect("the portal is free");
    let mut holder = Holder::new(Boot { id: HostId([7; 16]), address: source(2) });
    holder.pinned = Some(source(2));
    let holders = [(Nqn::parse(ATTACHMENT).expect("parse NQN"), Some(holder))].into();
    let policy = SecurityPolicy { holders, ..SecurityPolicy::default() };
    fixture
        .block_on(|target| async move { target.set_security(&nqn(), policy).await.expect("update target") });
    copy.admin.drain();
    assert!(Path::connect(source(3), fixture.address).is_none());
    assert!(Path::connect(source(2), fixture.address).is_some_and(|mut original| original.works()));
    drop(copy);
    fixture.stop();
}

#[test]
fn new_holder_is_admitted_only_after_the_commands_of_the_previous_one() {
    // The first identifier is the one that the fixture's hosts use.
    let [old, new] = [7, 8].map(|last| {
        let mut id = [7; 16];
        id[15] = last;
        Boot { id: HostId(id), address: [127, 0, 0, 1].into() }
    });
    let (fixture, host, mut io) = Fixture::with_io(2);
    let set_holder = |holder: Holder| {
        let holders = [(Nqn::parse(HOST).expect("parse NQN"), Some(holder))].into();
        let policy = SecurityPolicy { holders, ..SecurityPolicy::default() };
        fixture.block_on(|target| async move {
            target.set_security(&nqn(), policy).await.expect("update target")
        });
    };
    let connect = |boot: Boot| {
        let mut admin = fixture.connect();
        admin.initialize(Digests::OFF, 0, 0);
        let mut capsule = admin.connect_capsule(0, 31, 0, DYNAMIC_CNTLID, SUBSYSTEM, HOST);
        let data = capsule.len() - 1024;
        capsule[data..data + 16].copy_from_slice(&boot.id.0);
        admin.send(&capsule);
        admin.pdu().status()
    };
    let mut holder = Holder::new(old);
    set_holder(holder.clone());
    assert_eq!(connect(new), status::CONNECT_CONTROLLER_BUSY);
    let refusals = fixture.block_on(|target| async move { target.refused_boots().await });
    assert!(refusals.iter().map(|refusal| refusal.boot).eq([new]));

    fixture.disk.hold(true);
    let capsule = io.capsule(&flush(1), &[]);
    io.send(&capsule);
    eventually("command reaches the backend", || fixture.disk.waiting() == 1);
    holder.replace(new);
    set_holder(holder);
    io.drain();
    assert_eq!(connect(new), status::CONNECT_CONTROLLER_BUSY, "a command is still in flight");
    fixture.disk.hold(false);
    eventually("the new holder is admitted", || connect(new) == 0);
    assert_eq!(connect(old), status::CONNECT_INVALID_HOST);
    drop((host, io));
    fixture.stop();
}
