//! Only one boot of a host uses an exclusive attachment (CONTROL C89).

use ashlar_auth::SecurityPolicy;
use ashlar_nvme::holder::{Boot, Holder};
use ashlar_nvme::ids::{HostId, Nqn};

use crate::fixture::wire::{DYNAMIC_CNTLID, flush, status};
use crate::fixture::{Digests, Fixture, HOST, SUBSYSTEM, eventually, nqn};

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
