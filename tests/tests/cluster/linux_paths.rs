//! A Linux host keeps its file system through link failures, drains and key rotations (CONTROL C17, C18, C24).

use std::error::Error;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use ashlar_tests::cluster::{Cluster, NAMES, configuration};
use ashlar_tests::command::wait_until;
use ashlar_tests::guest::{Builder, Guest, Kernel};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use serde_json::Value;

/// A run takes about two minutes, and several times longer on a loaded machine.
const GUEST_TIMEOUT: Duration = Duration::from_mins(12);

/// As in `linux_host/lib.sh`.
const HOST_NQN: &str = "nqn.2014-08.org.nvmexpress:uuid:a5b1a1d0-0000-4000-8000-000000000001";

const CREATE: [&str; 7] = ["volume", "create", "db", "--size", "16m", "--replicas", "2"];

/// Starts a node that advertises the address under which the guest reaches it.
pub(super) fn node(index: usize, ports: &[SocketAddr]) -> Node {
    let portal = ports[index];
    let peers = ports[3 + index];
    let listen = format!("listen = \"{portal}\"\n");
    let advertise = format!("{listen}advertise = \"10.0.2.2:{}\"\n", portal.port());
    Node::start(&[portal], |directory| {
        configuration(directory, NAMES[index], portal, peers).replace(&listen, &advertise)
    })
    .expect("start node")
}

/// Handles a request from the guest.
fn respond(cluster: &mut Cluster, ports: &[SocketAddr], args: &[&str]) -> String {
    let index = |name: &str| NAMES.iter().position(|other| *other == name).expect("node exists");
    match args {
        ["ashlar", args @ ..] => return cluster.run(args).trim().replace('\n', "; "),
        ["primary"] => return NAMES[cluster.primary("db")].to_owned(),
        ["port", name] => return ports[index(name)].port().to_string(),
        ["drain", name] => {
            cluster.run(&["node", "drain", name, "--no-wait"]);
            wait_until("the drain is complete", || !cluster.run(&["operation", "list"]).contains("drain-"));
        }
        ["stop", name] => cluster.nodes[index(name)].stop().expect("stop node"),
        ["start", name] => {
            cluster.nodes[index(name)].restart().expect("start node");
            cluster.wait_until_healthy("db");
        }
        // An emulated host can take longer to connect than one attempt waits.
        ["move", name] => wait_until("the host has connected to the node", || {
            cluster.command(&["volume", "move", "db", name]).output().expect("run command").status.success()
        }),
        ["kill", name] => cluster.nodes[index(name)].crash().expect("kill node"),
        ["secured"] => {
            let listed = cluster.run(&["host", "connections", "-o", "json"]);
            let listed: Value = serde_json::from_str(&listed).expect("parse JSON");
            let connections = listed["connections"].as_array().into_iter().flatten();
            let secured =
                connections.filter(|path| path["authenticated"] == true && path["encrypted"] == true);
            return secured.count().to_string();
        }
        ["print", words @ ..] => println!("{}", words.join(" ")),
        other => panic!("unexpected {other:?}"),
    }
    "done".to_owned()
}

/// Runs `script` on a host, against a volume with replicas on nodes a and b.
fn run(guest: Builder, script: &str, prepare: impl FnOnce(&Cluster)) -> Result<(), Box<dyn Error>> {
    let ports = free_ports(6)?;
    let mut cluster = Cluster::form((0..3).map(|index| node(index, &ports)).collect());
    cluster.run(&["node", "cordon", "c"]);
    prepare(&cluster);
    cluster.run(&["node", "uncordon", "c"]);
    cluster.wait_until_healthy("db");
    let guest = guest
        // Busybox's version cannot match ports.
        .program(Path::new("/sbin/ip"))
        .script(include_str!("../linux_host/lib.sh"))
        .script(include_str!("paths_lib.sh"))
        .script(script);
    let report = guest.start()?.finish(GUEST_TIMEOUT, |args| respond(&mut cluster, &ports, args))?;
    assert!(report.passed("the file system is clean"), "{:?}", report.checks);
    Ok(())
}

#[test]
#[ignore = "make test-long: boots a Linux guest"]
fn linux_host_keeps_its_disk_while_it_has_a_path() -> Result<(), Box<dyn Error>> {
    run(Guest::builder(Kernel::V6_12, "cluster-paths"), include_str!("paths.sh"), |cluster| {
        cluster.run(&[&CREATE[..], &["--allow-any-host"]].concat());
    })
}

#[test]
#[ignore = "make test-long: boots a Linux guest"]
fn linux_host_with_keys_survives_failover_and_key_rotation() -> Result<(), Box<dyn Error>> {
    let script = concat!(include_str!("../linux_host/tls_lib.sh"), include_str!("paths_with_keys.sh"));
    run(Guest::builder(Kernel::V6_12, "cluster-keys").tls_tools()?, script, |cluster| {
        cluster.run(&["host", "create", HOST_NQN, "--generate", "host,controller,tls"]);
        cluster.run(&[&CREATE[..], &["--host", HOST_NQN, "--require", "authentication,tls"]].concat());
    })
}
