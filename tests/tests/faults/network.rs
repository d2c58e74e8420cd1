//! Machines that are network namespaces on one switch.
//!
//! A test runs as a process in namespaces of its own: what it makes is nobody else's concern and goes with it, however
//! it ends, and nobody needs to be root for it.
//!
//! Neighbours are entered by hand. A cut is a wrong hardware address: what one machine sends to the other goes nowhere,
//! and neither of them is told. It works one way, and on every kernel that has namespaces.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;

use parking_lot::Mutex;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// Where `ip netns` keeps namespaces.
const NAMESPACES: &str = "/run/netns";
/// Nobody has this hardware address.
const NOWHERE: &str = "02:00:00:00:ff:ff";
/// Environment variable that tells the process that it has namespaces of its own.
const ALONE: &str = "ASHLAR_FAULT_ALONE";
/// Users, network, mounts and processes of its own; all processes end with the first.
const UNSHARE: &str = "--user --map-root-user --net --mount --pid --fork --kill-child --mount-proc";

/// Runs the body of a test in namespaces of its own. `name` is that of the test, with its module.
pub(crate) fn alone(name: &str, body: impl FnOnce()) {
    if std::env::var_os(ALONE).is_some() {
        return body();
    }
    let mut unshare = Command::new("unshare");
    // `ip netns` needs a folder that it may write to.
    let script = "mount -t tmpfs none /run && exec \"$0\" \"$@\" 2>&1";
    unshare.args(UNSHARE.split(' ')).args(["sh", "-c", script]);
    unshare.arg(std::env::current_exe().expect("it runs")).args([name, "--exact", "--nocapture"]);
    let process = unshare.env(ALONE, "1").stdout(Stdio::piped()).spawn();
    let mut process = process.expect("the tests need `unshare` (package util-linux)");
    let lines = BufReader::new(process.stdout.take().expect("it is piped")).lines();
    // Its result is that of this test: nobody shall count it twice.
    lines
        .map_while(Result::ok)
        .filter(|line| !line.starts_with("test result"))
        .for_each(|line| println!("{line}"));
    let status = process.wait().expect("our child");
    assert!(status.success(), "{status}: it says why above, or users may have no namespaces on this machine");
}

/// The machines.
#[derive(Debug)]
pub(crate) struct Network {
    machines: usize,
    /// How many cuts there are from one machine to another.
    cuts: Mutex<BTreeMap<(usize, usize), u32>>,
}

fn own(machine: usize) -> String {
    format!("machine{machine}")
}

fn hardware(machine: usize) -> String {
    format!("02:00:00:00:00:{:02x}", machine + 1)
}

/// Runs `ip` with words that have no spaces in them.
fn ip(words: &str) {
    let output = Command::new("ip").args(words.split(' ')).output();
    let output = output.expect("the tests need `ip` (package iproute2)");
    assert!(output.status.success(), "ip {words}: {}", String::from_utf8_lossy(&output.stderr));
}

impl Network {
    /// So many machines that reach each other.
    pub(crate) fn new(machines: usize) -> Self {
        let network = Self { machines, cuts: Mutex::default() };
        ip("link add bridge type bridge");
        ip("link set bridge up");
        for machine in 0..machines {
            let (own, address, port) = (own(machine), network.address(machine), format!("port{machine}"));
            ip(&format!("netns add {own}"));
            let end = format!("eth0 netns {own} address {}", hardware(machine));
            ip(&format!("link add {end} type veth peer name {port}"));
            ip(&format!("link set {port} master bridge up"));
            ip(&format!("-n {own} address add {address}/24 dev eth0"));
            ip(&format!("-n {own} link set lo up"));
            ip(&format!("-n {own} link set eth0 up"));
        }
        for from in 0..machines {
            network.others(from).for_each(|to| network.send(from, to, &hardware(to)));
        }
        network
    }

    /// Where others reach a machine.
    pub(crate) fn address(&self, machine: usize) -> IpAddr {
        let last = u8::try_from(machine + 1).expect("a few machines");
        Ipv4Addr::new(10, 0, 0, last).into()
    }

    fn others(&self, machine: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.machines).filter(move |other| *other != machine)
    }

    fn send(&self, from: usize, to: usize, hardware: &str) {
        let (own, address) = (own(from), self.address(to));
        ip(&format!("-n {own} neighbor replace {address} lladdr {hardware} dev eth0 nud permanent"));
    }

    /// Loses what is sent from one machine to the other, until [`Network::heal`] was called as often.
    pub(crate) fn cut(&self, from: usize, to: usize) {
        let mut cuts = self.cuts.lock();
        let count = cuts.entry((from, to)).or_default();
        *count += 1;
        if *count == 1 {
            self.send(from, to, NOWHERE);
        }
    }

    /// Takes back one cut.
    pub(crate) fn heal(&self, from: usize, to: usize) {
        let mut cuts = self.cuts.lock();
        let count = cuts.entry((from, to)).or_default();
        *count = count.saturating_sub(1);
        if *count == 0 {
            self.send(from, to, &hardware(to));
        }
    }

    /// Does something on a machine; processes and threads that are started there stay there.
    pub(crate) fn on<T: Send>(&self, machine: usize, work: impl FnOnce() -> T + Send) -> T {
        let path = Path::new(NAMESPACES).join(own(machine));
        let there = move || {
            let namespace = File::open(path).expect("it was made");
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
                .expect("we are root");
            work()
        };
        thread::scope(|scope| {
            scope.spawn(there).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, UdpSocket};
    use std::time::Duration;

    use super::*;

    /// Long enough for a datagram that is on its way.
    const PATIENCE: Duration = Duration::from_millis(200);

    #[test]
    fn a_cut_works_one_way_until_it_is_healed() {
        alone("network::tests::a_cut_works_one_way_until_it_is_healed", cut_and_heal);
    }

    fn cut_and_heal() {
        let network = Network::new(2);
        let bind = |machine| {
            let address = SocketAddr::new(network.address(machine), 4420);
            let socket = network.on(machine, || UdpSocket::bind(address)).expect("it has the address");
            socket.set_read_timeout(Some(PATIENCE)).expect("a time");
            (socket, address)
        };
        let ends = [bind(0), bind(1)];
        let arrives = |from: usize, to: usize| {
            ends[from].0.send_to(b"?", ends[to].1).expect("nobody tells the sender");
            ends[to].0.recv(&mut [0; 1]).is_ok()
        };
        assert!(arrives(0, 1) && arrives(1, 0));
        network.cut(0, 1);
        network.cut(0, 1);
        assert!(!arrives(0, 1) && arrives(1, 0));
        network.heal(0, 1);
        assert!(!arrives(0, 1), "there were two");
        network.heal(0, 1);
        assert!(arrives(0, 1));
    }
}
