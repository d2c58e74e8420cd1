//! Measures the cost of remote replicas. Devices are in memory, so the network path dominates.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Instant;

use ashlar_tests::cluster::{Cluster, create_mirror};
use ashlar_tests::command::{ashlar, succeed};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use ashlar_tests::statistics::median;

use crate::Settings;
use crate::fixture::{Cores, Deployment, form};

/// Round trips per round.
const TRIPS: u32 = 20_000;

/// Workloads for measuring encryption overhead: (write size in KiB, queue depth).
const ENCRYPTED: [(u32, u32); 3] = [(4, 1), (4, 128), (128, 8)];

/// The portal and subsystem of an exported volume.
struct Endpoint {
    address: SocketAddr,
    subsystem: String,
}

impl Endpoint {
    /// Creates a volume and returns the endpoint on its primary.
    fn create(cluster: &Cluster, portals: &[SocketAddr], name: &str, replicas: &str) -> Self {
        cluster.run(&[
            "volume",
            "create",
            name,
            "--size",
            "256m",
            "--replicas",
            replicas,
            "--allow-any-host",
        ]);
        cluster.wait_until_healthy(name);
        let subsystem = cluster.volume(name)["subsystem_nqn"].as_str().expect("volume has an NQN").to_owned();
        Self { address: portals[cluster.primary(name)], subsystem }
    }

    /// Runs random writes of `kib` KiB.
    fn write(&self, settings: Settings, kib: u32, depth: u32) -> WriteResult {
        let mut perf = ashlar();
        perf.args([
            "perf",
            "--yes",
            "-o",
            "json",
            "--warmup",
            "500ms",
            "--rw",
            "write",
            "--pattern",
            "random",
        ]);
        perf.args(["--address", &self.address.to_string(), "--subsystem", &self.subsystem]);
        perf.args([
            "--size",
            &format!("{kib}k"),
            "--depth",
            &depth.to_string(),
            "--time",
            &format!("{}s", settings.seconds),
        ]);
        let report: serde_json::Value = serde_json::from_str(&succeed(&mut perf)).expect("parse JSON");
        let number = |pointer: &str| {
            report.pointer(pointer).and_then(serde_json::Value::as_f64).expect("value is a number")
        };
        WriteResult { iops: number("/total/all/iops"), median_us: number("/total/all/latency_ns/p50") / 1e3 }
    }
}

struct WriteResult {
    iops: f64,
    median_us: f64,
}

/// Median latencies of one round at depth 1, in microseconds.
struct Latencies {
    one_node: f64,
    round_trip: f64,
    two_nodes: f64,
    three_nodes: f64,
}

/// Starts a one-node cluster with two local replicas.
fn local() -> (Node, Endpoint) {
    let address = free_ports(1).expect("bind port")[0];
    let node = Node::start(&[address], |directory| {
        format!(
            "[state]\ndirectory = \"{}\"\n[cores]\ncount = 1\npin = false\n[metrics]\nenabled = false\n\
             [[portal]]\nlisten = \"{address}\"\n[[pool]]\nname = \"a\"\n[[pool]]\nname = \"b\"\n\
             [[device]]\npath = \"memory:1 GiB\"\npool = \"a\"\n[[device]]\npath = \"memory:1 GiB\"\n\
             pool = \"b\"\n[cluster]\nlisten = \"127.0.0.1:0\"\n",
            directory.join("state").display()
        )
    });
    let node = node.expect("start process");
    let subsystem = create_mirror(&node, "256m");
    (node, Endpoint { address, subsystem })
}

/// Returns the median loopback round-trip time for a 4 KiB request and a 64-byte response, in microseconds.
fn round_trip() -> f64 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind port");
    let address = listener.local_addr().expect("get local address");
    let server = thread::spawn(move || {
        let (mut stream, _) = listener.accept()?;
        stream.set_nodelay(true)?;
        let mut block = [0; 4096];
        for _ in 0..TRIPS {
            stream.read_exact(&mut block)?;
            stream.write_all(&block[..64])?;
        }
        std::io::Result::Ok(())
    });
    let mut stream = TcpStream::connect(address).expect("connect");
    stream.set_nodelay(true).expect("set TCP_NODELAY");
    let times = (0..TRIPS).map(|_| {
        let start_time = Instant::now();
        stream.write_all(&[1; 4096]).expect("send request");
        stream.read_exact(&mut [0; 64]).expect("read response");
        start_time.elapsed().as_secs_f64() * 1e6
    });
    let times: Vec<f64> = times.collect();
    server.join().expect("join thread").expect("serve requests");
    median(&times, |time| *time)
}

/// Runs the benchmark and prints its tables.
pub(crate) fn run(settings: Settings) {
    let (_node, local) = local();
    let Deployment { cluster, portals, .. } = form(Cores::One, "\"data\"", |_| "memory:2 GiB".to_owned());
    let two = Endpoint::create(&cluster, &portals, "two", "2");
    let three = Endpoint::create(&cluster, &portals, "three", "3");
    let Deployment { cluster: encrypting, portals: encrypted_portals, .. } =
        form(Cores::One, "false", |_| "memory:2 GiB".to_owned());
    let encrypted = Endpoint::create(&encrypting, &encrypted_portals, "two", "2");
    let mut depth_1 = Vec::new();
    let mut depth_128 = Vec::new();
    let mut encryption_ratios = Vec::new();
    for _ in 0..settings.rounds {
        depth_1.push(Latencies {
            one_node: local.write(settings, 4, 1).median_us,
            round_trip: round_trip(),
            two_nodes: two.write(settings, 4, 1).median_us,
            three_nodes: three.write(settings, 4, 1).median_us,
        });
        depth_128.push((two.write(settings, 4, 128).iops, three.write(settings, 4, 128).iops));
        encryption_ratios.push(ENCRYPTED.map(|(kib, depth)| {
            let plaintext_iops = two.write(settings, kib, depth).iops;
            let encrypted_iops = encrypted.write(settings, kib, depth).iops;
            encrypted_iops / plaintext_iops
        }));
    }
    let median_of = |pick: fn(&Latencies) -> f64| median(&depth_1, pick);
    println!("| 4 KiB write, depth 1, median of {} rounds | time |\n|---|---|", settings.rounds);
    println!("| two replicas on one node | {:.0} µs |", median_of(|round| round.one_node));
    println!("| loopback round trip | {:.0} µs |", median_of(|round| round.round_trip));
    println!("| two replicas on two nodes | {:.0} µs |", median_of(|round| round.two_nodes));
    println!("| three replicas on three nodes | {:.0} µs |", median_of(|round| round.three_nodes));
    println!(
        "| two nodes / (one node + round trip) | {:.2} |\n",
        median_of(|round| round.two_nodes / (round.one_node + round.round_trip))
    );
    let median_of = |pick: fn(&(f64, f64)) -> f64| median(&depth_128, pick);
    println!("| 4 KiB writes, depth 128 | IOPS |\n|---|---|");
    println!("| two replicas on two nodes | {:.1}k |", median_of(|(two, _)| two / 1e3));
    println!("| three replicas on three nodes | {:.1}k |", median_of(|(_, three)| three / 1e3));
    println!("| three replicas / two replicas | {:.2} |\n", median_of(|(two, three)| three / two));
    println!("| two replicas on two nodes | IOPS, encrypted / plaintext |\n|---|---|");
    for (index, (kib, depth)) in ENCRYPTED.into_iter().enumerate() {
        let ratio = median(&encryption_ratios, |ratios| ratios[index]);
        println!("| {kib} KiB writes, depth {depth} | {ratio:.2} |");
    }
    println!();
}
