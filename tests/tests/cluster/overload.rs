//! An overloaded cluster gets slower, but keeps serving I/O.

use std::process::{Child, Command};
use std::thread::available_parallelism;

use ashlar_tests::cluster::{Cluster, node_with_defaults};
use ashlar_tests::ports::free_ports;
use serde_json::Value;

const BUSY_PROCESSES_PER_CPU: usize = 20;

/// Spins until it is dropped.
struct BusyProcess(Child);

impl BusyProcess {
    fn start() -> Self {
        let spin = ["--pdeathsig", "KILL", "sh", "-c", "while :; do :; done"];
        Self(Command::new("setpriv").args(spin).spawn().expect("start process"))
    }
}

impl Drop for BusyProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "make test-long: overloads the machine, with no other test beside it"]
fn overloaded_cluster_serves_verified_io() {
    let ports = free_ports(6).expect("reserve ports");
    let cluster = Cluster::form(
        (0..3).map(|index| node_with_defaults(index, ports[index], ports[3 + index])).collect(),
    );
    cluster.run(&["volume", "create", "db", "--size", "256m", "--replicas", "3", "--allow-any-host"]);
    cluster.wait_until_healthy("db");
    let directory = tempfile::tempdir().expect("create temp directory");
    let state = directory.path().join("state");
    let cpus = available_parallelism().expect("count CPUs").get();
    let load = Vec::from_iter((0..cpus * BUSY_PROCESSES_PER_CPU).map(|_| BusyProcess::start()));
    let verify = ["io", "verify", "--volume", "db", "--order", "random", "--size", "16k", "--time", "5m"];
    let report = cluster
        .run(&[&verify[..], &["--state", state.to_str().expect("valid UTF-8"), "-o", "json"]].concat());
    println!("{report}");
    let report: Value = serde_json::from_str(&report).expect("parse JSON");
    assert_eq!(report["check"]["wrong_blocks"], 0);
    drop(load);
    cluster.wait_until_healthy("db");
}
