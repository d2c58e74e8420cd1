//! Simulates machines as network namespaces connected by a bridge.
//!
//! The test re-executes itself in new namespaces, so it needs no root privileges and leaves nothing behind.
//!
//! Neighbor entries are static. A partition replaces one with an unused MAC address, which silently drops packets in
//! one direction and needs no firewall support.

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
/// A MAC address that no interface has.
const BLACKHOLE_MAC: &str = "02:00:00:00:ff:ff";
/// Environment variable that marks the re-executed process.
const ISOLATED_VARIABLE: &str = "ASHLAR_FAULT_ISOLATED";
/// New user, network, mount and PID namespaces. All processes are killed when the first exits.
const UNSHARE: &str = "--user --map-root-user --net --mount --pid --fork --kill-child --mount-proc";

/// Runs `body` in new namespaces. `name` is the calling test's full path.
pub(crate) fn run_isolated(name: &str, body: impl FnOnce()) {
    if std::env::var_os(ISOLATED_VARIABLE).is_some() {
        return body();
    }
    let mut unshare = Command::new("unshare");
    // `ip netns` needs a writable /run.
    let script = "mount -t tmpfs none /run && exec \"$0\" \"$@\" 2>&1";
    unshare.args(UNSHARE.split(' ')).args(["sh", "-c", script]);
    unshare.arg(std::env::current_exe().expect("locate test binary")).args([
        name,
        "--exact",
        "--include-ignored",
        "--nocapture",
    ]);
    let process = unshare.env(ISOLATED_VARIABLE, "1").stdout(Stdio::piped()).spawn();
    let mut process = process.expect("the tests need `unshare` (package util-linux)");
    let lines = BufReader::new(process.stdout.take().expect("stream is piped")).lines();
    // Hide the inner summary line so that the test is not counted twice.
    for line in lines.map_while(Result::ok).filter(|line| !line.starts_with("test result")) {
        println!("{line}");
    }
    let status = process.wait().expect("wait for child");
    assert!(
        status.success(),
        "{status}: see the output above; this test also requires unprivileged user namespaces"
    );
}

/// A set of bridged network namespaces.
#[derive(Debug)]
pub(crate) struct Network {
    machines: usize,
    /// Number of active cuts on each (from, to) link.
    cuts: Mutex<BTreeMap<(usize, usize), u32>>,
}

fn namespace_name(machine: usize) -> String {
    format!("machine{machine}")
}

fn mac_address(machine: usize) -> String {
    format!("02:00:00:00:00:{:02x}", machine + 1)
}

/// Runs `ip` with space-separated arguments.
fn ip(args: &str) {
    let output = Command::new("ip").args(args.split(' ')).output();
    let output = output.expect("the tests need `ip` (package iproute2)");
    assert!(output.status.success(), "ip {args}: {}", String::from_utf8_lossy(&output.stderr));
}

impl Network {
    /// Creates `machines` fully connected namespaces.
    pub(crate) fn new(machines: usize) -> Self {
        let network = Self { machines, cuts: Mutex::default() };
        ip("link add bridge type bridge");
        ip("link set bridge up");
        for machine in 0..machines {
            let namespace = namespace_name(machine);
            let address = network.address(machine);
            let port = format!("port{machine}");
            ip(&format!("netns add {namespace}"));
            let end = format!("eth0 netns {namespace} address {}", mac_address(machine));
            ip(&format!("link add {end} type veth peer name {port}"));
            ip(&format!("link set {port} master bridge up"));
            ip(&format!("-n {namespace} address add {address}/24 dev eth0"));
            ip(&format!("-n {namespace} link set lo up"));
            ip(&format!("-n {namespace} link set eth0 up"));
        }
        for from in 0..machines {
            for to in network.others(from) {
                network.set_neighbor(from, to, &mac_address(to));
            }
        }
        network
    }

    /// Returns a machine's IP address.
    pub(crate) fn address(&self, machine: usize) -> IpAddr {
        let last = u8::try_from(machine + 1).expect("machine index fits in an octet");
        Ipv4Addr::new(10, 0, 0, last).into()
    }

    fn others(&self, machine: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.machines).filter(move |other| *other != machine)
    }

    fn set_neighbor(&self, from: usize, to: usize, mac_address: &str) {
        let namespace = namespace_name(from);
        let address = self.address(to);
        ip(&format!("-n {namespace} neighbor replace {address} lladdr {mac_address} dev eth0 nud permanent"));
    }

    /// Drops packets in one direction until a matching call to [`Network::heal`].
    pub(crate) fn cut(&self, from: usize, to: usize) {
        let mut cuts = self.cuts.lock();
        let count = cuts.entry((from, to)).or_default();
        *count += 1;
        if *count == 1 {
            self.set_neighbor(from, to, BLACKHOLE_MAC);
        }
    }

    /// Reverts one cut.
    pub(crate) fn heal(&self, from: usize, to: usize) {
        let mut cuts = self.cuts.lock();
        let count = cuts.entry((from, to)).or_default();
        *count = count.saturating_sub(1);
        if *count == 0 {
            self.set_neighbor(from, to, &mac_address(to));
        }
    }

    /// Runs `work` in a machine's namespace, which any processes and threads that it spawns inherit.
    pub(crate) fn on<T: Send>(&self, machine: usize, work: impl FnOnce() -> T + Send) -> T {
        let path = Path::new(NAMESPACES).join(namespace_name(machine));
        let in_namespace = move || {
            let namespace = File::open(path).expect("open namespace");
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
                .expect("enter namespace");
            work()
        };
        thread::scope(|scope| {
            scope.spawn(in_namespace).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, UdpSocket};
    use std::time::Duration;

    use super::*;

    /// Long enough for any datagram to be delivered.
    const RECEIVE_TIMEOUT: Duration = Duration::from_millis(200);

    #[test]
    fn a_cut_works_one_way_until_it_is_healed() {
        run_isolated("faults::network::tests::a_cut_works_one_way_until_it_is_healed", cut_and_heal);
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
}
