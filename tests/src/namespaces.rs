//! Simulates machines as network namespaces connected by a bridge, or by two.
//!
//! A test or benchmark re-executes itself in new namespaces, so it needs no root privileges and leaves nothing behind.
//!
//! The first subnet has static neighbor entries. A partition replaces one with an unused MAC address, which silently
//! drops packets in one direction and needs no firewall support.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;

use parking_lot::Mutex;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::Value;

/// Where `ip netns` keeps namespaces.
const NAMESPACES: &str = "/run/netns";
/// A MAC address that no interface has.
const BLACKHOLE_MAC: &str = "02:00:00:00:ff:ff";
/// Environment variable that marks the re-executed process.
const ISOLATED_VARIABLE: &str = "ASHLAR_FAULT_ISOLATED";
/// New user, network, mount and PID namespaces. All processes are killed when the first exits.
const UNSHARE: &str = "--user --map-root-user --net --mount --pid --fork --kill-child --mount-proc";

/// Returns whether this is the process that [`rerun_isolated`] has started.
#[must_use]
pub fn is_isolated() -> bool {
    std::env::var_os(ISOLATED_VARIABLE).is_some()
}

/// Runs `body` in new namespaces. `name` is the calling test's full path.
pub fn run_isolated(name: &str, body: impl FnOnce()) {
    rerun_isolated(&[name, "--exact", "--include-ignored", "--nocapture"], body);
}

/// Runs `body` in new namespaces, by starting this program with `arguments`, which must lead to the same call.
pub fn rerun_isolated(arguments: &[impl AsRef<OsStr>], body: impl FnOnce()) {
    if is_isolated() {
        return body();
    }
    let mut unshare = Command::new("unshare");
    // `ip netns` needs a writable /run.
    let script = "mount -t tmpfs none /run && exec \"$0\" \"$@\" 2>&1";
    unshare.args(UNSHARE.split(' ')).args(["sh", "-c", script]);
    unshare.arg(std::env::current_exe().expect("locate this program")).args(arguments);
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

/// One of two networks, each with its own bridge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subnet {
    First,
    /// Exists after [`Network::add_second_subnet`].
    Second,
}

impl Subnet {
    /// Returns a machine's IP address on this subnet.
    #[must_use]
    pub fn address(self, machine: usize) -> IpAddr {
        let last = u8::try_from(machine + 1).expect("machine index fits in an octet");
        Ipv4Addr::new(10, self as u8, 0, last).into()
    }

    fn bridge(self) -> String {
        format!("bridge{}", self as u8)
    }

    /// Returns the name of the bridge's end of a machine's cable.
    fn port(self, machine: usize) -> String {
        format!("port{}-{machine}", self as u8)
    }
}

/// A set of bridged network namespaces.
#[derive(Debug)]
pub struct Network {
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

/// Runs a program of iproute2 with space-separated arguments, and returns its output.
fn iproute2(program: &str, args: &str) -> Vec<u8> {
    let output = Command::new(program).args(args.split(' ')).output();
    let output = output.expect("the tests need `ip` and `tc` (package iproute2)");
    assert!(output.status.success(), "{program} {args}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

fn ip(args: &str) {
    iproute2("ip", args);
}

impl Network {
    /// Creates `machines` fully connected namespaces.
    #[must_use]
    pub fn new(machines: usize) -> Self {
        let network = Self { machines, cuts: Mutex::default() };
        for machine in 0..machines {
            let namespace = namespace_name(machine);
            ip(&format!("netns add {namespace}"));
            ip(&format!("-n {namespace} link set lo up"));
        }
        network.add_subnet(Subnet::First);
        for from in 0..machines {
            for to in network.others(from) {
                network.set_neighbor(from, to, &mac_address(to));
            }
        }
        network
    }

    /// Connects all machines to [`Subnet::Second`] too.
    pub fn add_second_subnet(&self) {
        self.add_subnet(Subnet::Second);
    }

    fn add_subnet(&self, subnet: Subnet) {
        let interface = format!("eth{}", subnet as u8);
        ip(&format!("link add {} up type bridge", subnet.bridge()));
        for machine in 0..self.machines {
            let namespace = namespace_name(machine);
            let end = format!("{interface} netns {namespace} address {}", mac_address(machine));
            ip(&format!("link add {end} type veth peer name {}", subnet.port(machine)));
            self.plug(machine, subnet);
            ip(&format!("-n {namespace} address add {}/24 dev {interface}", subnet.address(machine)));
            ip(&format!("-n {namespace} link set {interface} up"));
        }
    }

    /// Sets the MTU of all interfaces and switch ports of `subnet`.
    pub fn set_mtu(&self, subnet: Subnet, bytes: u32) {
        for machine in 0..self.machines {
            ip(&format!("-n {} link set eth{} mtu {bytes}", namespace_name(machine), subnet as u8));
            self.set_port_mtu(machine, subnet, bytes);
        }
    }

    /// Makes a machine's switch port silently drop larger packets, except those that are yet to be segmented.
    pub fn set_port_mtu(&self, machine: usize, subnet: Subnet, bytes: u32) {
        ip(&format!("link set {} mtu {bytes}", subnet.port(machine)));
    }

    /// Silently drops all of a machine's packets on `subnet`. Its interface stays up.
    pub fn unplug(&self, machine: usize, subnet: Subnet) {
        ip(&format!("link set {} nomaster", subnet.port(machine)));
    }

    /// Reverts [`Network::unplug`].
    pub fn plug(&self, machine: usize, subnet: Subnet) {
        ip(&format!("link set {} master {} up", subnet.port(machine), subnet.bridge()));
    }

    /// Limits both directions of a machine's link to the first subnet, or removes an existing limit. Each direction
    /// has a queue of 20 ms.
    pub fn shape(&self, machine: usize, mbit_per_s: Option<u64>) {
        let change = |device: &str| match mbit_per_s {
            Some(rate) => {
                format!("qdisc replace dev {device} root tbf rate {rate}mbit burst 256k latency 20ms")
            }
            None => format!("qdisc delete dev {device} root"),
        };
        iproute2("tc", &format!("-n {} {}", namespace_name(machine), change("eth0")));
        iproute2("tc", &change(&Subnet::First.port(machine)));
    }

    /// Returns the bytes that a machine has sent on the first subnet, including protocol headers.
    #[must_use]
    pub fn sent_bytes(&self, machine: usize) -> u64 {
        self.counter(machine, "tx")
    }

    /// Returns the bytes that a machine has received on the first subnet, including protocol headers.
    #[must_use]
    pub fn received_bytes(&self, machine: usize) -> u64 {
        self.counter(machine, "rx")
    }

    fn counter(&self, machine: usize, direction: &str) -> u64 {
        let output = iproute2("ip", &format!("-n {} -json -stats link show eth0", namespace_name(machine)));
        let links: Value = serde_json::from_slice(&output).expect("parse JSON");
        links[0]["stats64"][direction]["bytes"].as_u64().expect("interface has counters")
    }

    /// Returns a machine's IP address on the first subnet.
    #[must_use]
    pub fn address(&self, machine: usize) -> IpAddr {
        Subnet::First.address(machine)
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
    pub fn cut(&self, from: usize, to: usize) {
        let mut cuts = self.cuts.lock();
        let count = cuts.entry((from, to)).or_default();
        *count += 1;
        if *count == 1 {
            self.set_neighbor(from, to, BLACKHOLE_MAC);
        }
    }

    /// Reverts one cut.
    pub fn heal(&self, from: usize, to: usize) {
        let mut cuts = self.cuts.lock();
        let count = cuts.entry((from, to)).or_default();
        *count = count.saturating_sub(1);
        if *count == 0 {
            self.set_neighbor(from, to, &mac_address(to));
        }
    }

    /// Runs `work` in a machine's namespace, which any processes and threads that it spawns inherit.
    pub fn on<T: Send>(&self, machine: usize, work: impl FnOnce() -> T + Send) -> T {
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
