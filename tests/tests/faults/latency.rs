//! `ashlar volume latency` names a rate limit, a slow disk, a busy neighbor and a slow link.

use std::net::SocketAddr;
use std::process::{Child, Stdio};

use ashlar_tests::cluster::{Cluster, NAMES, configuration_with};
use ashlar_tests::command::{ashlar, succeed, wait_until};
use ashlar_tests::loop_device::{LoopDevice, RateLimit, Throttle};
use ashlar_tests::namespaces::{Network, run_isolated};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use ashlar_tests::testbed::json;
use serde_json::Value;

const NODES: usize = 3;

/// The primary of all volumes is the first node, and faults are injected on the last. This one is neither.
const ASKED: usize = 1;
const SLOW: usize = 2;

/// A host that runs until it is dropped.
struct Load(Child);

impl Drop for Load {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn words(text: &str) -> Vec<&str> {
    text.split(' ').collect()
}

fn start_node(index: usize, portal: SocketAddr, peers: SocketAddr, device: &str) -> Node {
    let node = Node::start(&[portal], |directory| {
        configuration_with(directory, NAMES[index], portal, peers, device)
    });
    node.expect("start ashlard")
}

fn create_volume(cluster: &Cluster, name: &str) {
    cluster.run(&words(&format!("volume create {name} --size 64m --replicas {NODES} --allow-any-host")));
    cluster.wait_until_healthy(name);
    if cluster.primary(name) != 0 {
        cluster.run(&["volume", "move", name, NAMES[0]]);
        cluster.wait_until_healthy(name);
    }
}

fn measure(cluster: &Cluster, volume: &str, interval: &str) -> Value {
    json(&mut cluster.command_on(ASKED, &["volume", "latency", volume, "--interval", interval, "-o", "json"]))
}

/// Returns once the first writes have completed.
fn start_writes(cluster: &Cluster, volume: &str, options: &str) -> Load {
    let perf = format!("perf --volume {volume} --yes --rw write --time 10m {options}");
    let load = Load(cluster.command(&words(&perf)).stdout(Stdio::null()).spawn().expect("start ashlar perf"));
    wait_until("the host is writing", || measure(cluster, volume, "1s")["writes"].is_object());
    load
}

/// Asserts the type of the bottleneck of `db`, and that its message contains `culprit`.
#[track_caller]
fn assert_bottleneck(cluster: &Cluster, kind: &str, culprit: &str) -> Value {
    let report = measure(cluster, "db", "3s");
    println!("{}", succeed(&mut cluster.command_on(ASKED, &["volume", "latency", "db", "--interval", "1s"])));
    let bottleneck = &report["bottleneck"];
    assert_eq!(bottleneck["kind"], format!("BOTTLENECK_KIND_{kind}"), "{report:#}");
    assert!(bottleneck["message"].as_str().is_some_and(|message| message.contains(culprit)), "{report:#}");
    report
}

/// With 32 writes outstanding at 100 IOPS, a host waits 320 ms for each.
fn check_rate_limit(cluster: &Cluster) {
    cluster.run(&words("volume set db --iops-limit 100"));
    let load = start_writes(cluster, "db", "--depth 32");
    let report = assert_bottleneck(cluster, "LIMIT", "I/O limit");
    let is_expected = |latency_ns: Option<f64>| latency_ns.is_some_and(|ns| (270e6..400e6).contains(&ns));
    assert!(is_expected(report["writes"]["total_ns"].as_f64()), "{report:#}");
    wait_until("top includes the wait for the limit", || {
        let top = json(&mut cluster.command(&words("top --once -o json")));
        is_expected(top["volumes"][0]["mean_write_ns"].as_f64())
    });
    let details = cluster.run(&words("volume show db"));
    assert!(details.contains("latency     write "), "{details}");
    let viewer = cluster.nodes[0].directory().join("viewer").display().to_string();
    cluster.run(&["credential", "create", "viewer", &viewer, "--role", "viewer"]);
    let text = succeed(ashlar().args(["volume", "latency", "db", "--api", &viewer]));
    assert!(text.contains("Bottleneck: Writes take"), "{text}");
    assert_eq!(report["backlogged"], false);
    drop(load);

    cluster.run(&words("volume set db --iops-limit 300"));
    let load = start_writes(cluster, "db", "--depth 1023 --size 8k");
    wait_until("commands wait in the connection", || measure(cluster, "db", "1s")["backlogged"] == true);
    drop(load);
    cluster.run(&words("volume set db --iops-limit 0"));
}

#[test]
#[ignore = "make test-long: runs loads for 30 s, and needs root for loop devices and the blkio cgroup"]
fn limit_slow_disk_and_busy_neighbor_are_named() {
    let devices = [(); NODES].map(|()| LoopDevice::sparse(1024).expect("create loop device"));
    let throttle = Throttle::new().expect("create blkio cgroup");
    let ports = free_ports(2 * NODES).expect("reserve ports");
    let paths = devices.each_ref().map(|device| device.path().display().to_string());
    let start = |index: usize| {
        succeed(ashlar().args(["device", "format", &paths[index]]));
        start_node(index, ports[index], ports[NODES + index], &paths[index])
    };
    let cluster = Cluster::form((0..NODES).map(start).collect());
    create_volume(&cluster, "db");
    create_volume(&cluster, "batch");
    assert_bottleneck(&cluster, "IDLE", "idle");

    check_rate_limit(&cluster);

    throttle.set(&devices[SLOW..], RateLimit::Iops(100)).expect("throttle one device");
    let load = start_writes(&cluster, "db", "--depth 8");
    assert_bottleneck(&cluster, "DEVICE", &format!("device {} on node {}", paths[SLOW], NAMES[SLOW]));
    drop(load);

    throttle.set(&devices, RateLimit::Iops(300)).expect("throttle all devices alike");
    let _neighbor = start_writes(&cluster, "batch", "--depth 32");
    let _load = start_writes(&cluster, "db", "--depth 1 --rate 20");
    assert_bottleneck(&cluster, "NEIGHBOR", "volume batch");
}

#[test]
#[ignore = "make test-long: runs loads for 20 s"]
fn slow_link_is_named_and_a_silent_primary_is_unknown() {
    run_isolated("faults::latency::slow_link_is_named_and_a_silent_primary_is_unknown", || {
        let network = Network::new(NODES);
        let start = |index: usize| {
            let address = |port| SocketAddr::new(network.address(index), port);
            network.on(index, || start_node(index, address(4420), address(4421), "memory:1 GiB"))
        };
        let mut cluster = Cluster::form((0..NODES).map(start).collect());
        create_volume(&cluster, "db");
        // Each write then takes half a second, far longer than a process on a busy machine waits for a CPU.
        network.shape(SLOW, Some(4));
        let load = network.on(0, || start_writes(&cluster, "db", "--depth 4 --size 64k"));
        let report = assert_bottleneck(&cluster, "LINK", "between node a and node c");
        assert_eq!(report["replicas"].as_array().map(Vec::len), Some(NODES), "{report:#}");
        drop(load);

        cluster.nodes[0].suspend().expect("suspend the primary");
        let report = measure(&cluster, "db", "100ms");
        assert!(report["writes"].is_null(), "{report:#}");
        // A quick failover leaves a primary that is idle.
        if report["primary_node"] == NAMES[0] {
            assert_eq!(report["bottleneck"]["kind"], "BOTTLENECK_KIND_UNKNOWN", "{report:#}");
        }
    });
}
