//! Runs the scripts in `ops/console/src/tests`, which use the console in headless Chromium.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};

use ashlar_tests::cluster::{Cluster, NAMES, node_with_defaults};
use ashlar_tests::command::{ashlar, succeed};
use ashlar_tests::console::Console;
use ashlar_tests::ports::free_ports;
use serde_json::{Map, json};

const NODE_COUNT: usize = 3;

/// Runs a script against a new cluster. Each line of its output is a request to stop or start a process.
fn run_script(name: &str) {
    let tools =
        succeed(&mut Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/scripts/console-tools")));
    let ports = free_ports(2 * NODE_COUNT).expect("reserve ports");
    let nodes =
        (0..NODE_COUNT).map(|index| node_with_defaults(index, ports[index], ports[NODE_COUNT + index]));
    let mut cluster = Cluster::form(nodes.collect());
    let mut console = Console::local(&cluster.nodes[0]);
    let directories =
        NAMES.iter().zip(&cluster.nodes).map(|(name, node)| (name.to_string(), json!(node.directory())));
    let settings = json!({
        "program": Path::new(ashlar().get_program()),
        "link": console.link(),
        "directories": Map::from_iter(directories),
    });

    let mut command = Command::new("node");
    command.arg(Path::new(tools.trim()).join("src/tests").join(name)).arg(settings.to_string());
    let mut script = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("start node");
    let mut replies = script.stdin.take().expect("input is a pipe");
    let index = |name: &str| NAMES.iter().position(|known| *known == name).expect("find the node");
    for request in BufReader::new(script.stdout.take().expect("output is a pipe")).lines() {
        let request = request.expect("read request");
        match request.split_once(' ') {
            Some(("crash", name)) => cluster.nodes[index(name)].crash().expect("kill node"),
            Some(("restart", name)) => cluster.nodes[index(name)].restart().expect("restart node"),
            Some(("stop", "console")) => console.stop(),
            _ => panic!("unknown request {request:?}"),
        }
        writeln!(replies, "done").expect("write reply");
    }
    assert!(script.wait().expect("wait for the script").success(), "{name} has failed");
}

#[test]
#[ignore = "make test-long: needs Chromium"]
fn every_action_has_its_effect() {
    run_script("actions.js");
}

#[test]
#[ignore = "make test-long: needs Chromium"]
fn new_administrator_needs_no_shell() {
    run_script("first-day.js");
}

#[test]
#[ignore = "make test-long: needs Chromium"]
fn open_page_follows_failures() {
    run_script("failures.js");
}

#[test]
#[ignore = "make test-long: needs Chromium"]
fn pages_have_no_serious_accessibility_violation() {
    run_script("accessibility.js");
}
