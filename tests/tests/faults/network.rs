//! Tests of the namespaces in which faults are injected.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use ashlar_tests::namespaces::{Network, run_isolated};

/// Long enough for any datagram to be delivered.
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(200);

#[test]
fn a_cut_works_one_way_until_it_is_healed() {
    run_isolated("faults::network::a_cut_works_one_way_until_it_is_healed", cut_and_heal);
}

fn cut_and_heal() {
    let network = Network::new(2);
    let bind = |machine| {
        let address = SocketAddr::new(network.address(machine), 4420);
        let socket = network.on(machine, || UdpSocket::bind(address)).expect("bind socket");
        socket.set_read_timeout(Some(RECEIVE_TIMEOUT)).expect("set read timeout");
        (socket, address)
    };
    let ends = [bind(0), bind(1)];
    let arrives = |from: usize, to: usize| {
        let (sender, _) = &ends[from];
        let (receiver, address) = &ends[to];
        sender.send_to(b"?", *address).expect("send succeeds despite the cut");
        receiver.recv(&mut [0; 1]).is_ok()
    };
    assert!(arrives(0, 1) && arrives(1, 0));
    network.cut(0, 1);
    network.cut(0, 1);
    assert!(!arrives(0, 1) && arrives(1, 0));
    network.heal(0, 1);
    assert!(!arrives(0, 1), "one of two cuts remains");
    network.heal(0, 1);
    assert!(arrives(0, 1));
}
