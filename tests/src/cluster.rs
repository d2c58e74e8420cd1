//! A cluster of `ashlard` processes, driven through the CLI.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::command::{ashlar, succeed, wait_until};
use crate::node::Node;
use crate::ports::free_ports;

/// Node names, by index.
pub const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

/// A line of the `[cluster]` table that disables gray failure detection, which the simulator tests. On a loaded test
/// machine, it would run probes and move primaries at random times.
pub const NO_GRAY_FAILURE_DETECTION: &str = "slow_threshold_ms = 60000\n";

/// Per-node request timeout, so that a suspended node is skipped.
const REQUEST_TIMEOUT: &str = "5s";

/// A test cluster in which each node has one pool with one device.
#[derive(Debug)]
pub struct Cluster {
    /// The nodes, named after [`NAMES`].
    pub nodes: Vec<Node>,
}

/// Returns the path of a node's device.
#[must_use]
pub fn device(directory: &Path) -> std::path::PathBuf {
    directory.join("device")
}

/// Formats a device and returns a node configuration suitable for [`Cluster::form`].
///
/// # Panics
/// If formatting fails.
#[must_use]
pub fn configuration(directory: &Path, name: &str, portal: SocketAddr, cluster: SocketAddr) -> String {
    let device = device(directory);
    succeed(ashlar().args(["device", "format", "--create", "1g"]).arg(&device));
    configuration_with(directory, name, portal, cluster, &device.display().to_string())
}

/// Like [`configuration`], but uses an existing device.
#[must_use]
pub fn configuration_with(
    directory: &Path,
    name: &str,
    portal: SocketAddr,
    cluster: SocketAddr,
    device: &str,
) -> String {
    // Mix nodes with and without data encryption to check that they interoperate.
    let insecure = if name == "b" { "false" } else { "\"data\"" };
    let mut text = format!("[state]\ndirectory = \"{}\"\n", directory.join("state").display());
    let _ = write!(
        text,
        "[cores]\ncount = 1\npin = false\n[buffers]\nblocks = 256\n[metrics]\nenabled = false\n\
         [[portal]]\nlisten = \"{portal}\"\n[cluster]\nlisten = \"{cluster}\"\ninsecure = {insecure}\nname \
         = \"{name}\"\n{NO_GRAY_FAILURE_DETECTION}\
         [[pool]]\nname = \"fast\"\n[[device]]\npath = \"{device}\"\npool = \"fast\"\n"
    );
    text
}

/// Returns `configuration` with a different value for `insecure`.
///
/// # Panics
/// If the configuration has no `insecure` key.
#[must_use]
pub fn with_insecure(configuration: &str, insecure: &str) -> String {
    let (before, rest) = configuration.split_once("insecure = ").expect("find the insecure key");
    let (_, rest) = rest.split_once('\n').expect("find the end of the line");
    format!("{before}insecure = {insecure}\n{rest}")
}

/// Starts a node with a 1 GiB device that has not joined a cluster.
///
/// # Panics
/// If the node fails to start.
#[must_use]
pub fn node(index: usize, portal: SocketAddr, peers: SocketAddr) -> Node {
    let node = Node::start(&[portal], |directory| configuration(directory, NAMES[index], portal, peers));
    node.expect("start process")
}

/// Like [`node`], but configures only addresses and paths.
///
/// # Panics
/// If the node fails to start.
#[must_use]
pub fn node_with_defaults(index: usize, portal: SocketAddr, peers: SocketAddr) -> Node {
    let node = Node::start(&[portal], |directory| {
        let state = directory.join("state");
        let device = device(directory);
        let name = NAMES[index];
        succeed(ashlar().args(["device", "format", "--create", "1g"]).arg(&device));
        format!(
            "[state]\ndirectory = {state:?}\n[metrics]\nenabled = false\n[[portal]]\nlisten = \"{portal}\"\n\
             [cluster]\nlisten = \"{peers}\"\nname = \"{name}\"\n\
             [[pool]]\nname = \"fast\"\n[[device]]\npath = {device:?}\npool = \"fast\"\n"
        )
    });
    node.expect("start process")
}

/// Creates a one-node cluster on `node`, with a volume `db` that is mirrored on two of its devices. Returns the
/// volume's subsystem NQN once it is healthy.
///
/// # Panics
/// If a command fails.
#[must_use]
pub fn create_mirror(node: &Node, size: &str) -> String {
    succeed(&mut node.cli(&["cluster", "init"]));
    let create = ["volume", "create", "db", "--size", size, "--failure-domain", "device", "--allow-any-host"];
    succeed(&mut node.cli(&create));
    succeed(&mut node.cli(&["volume", "wait", "db"]));
    let response = succeed(&mut node.cli(&["volume", "show", "db", "-o", "json"]));
    let response: Value = serde_json::from_str(&response).expect("parse JSON");
    response["volumes"][0]["subsystem_nqn"].as_str().expect("volume has an NQN").to_owned()
}

impl Cluster {
    /// Starts `count` nodes and forms a cluster from them.
    ///
    /// # Panics
    /// If the cluster does not form.
    #[must_use]
    pub fn start(count: usize) -> Self {
        let ports = free_ports(2 * count).expect("reserve ports");
        Self::form((0..count).map(|index| node(index, ports[index], ports[count + index])).collect())
    }

    /// Forms a cluster from nodes that have not joined one.
    ///
    /// # Panics
    /// If the cluster does not form.
    #[must_use]
    pub fn form(nodes: Vec<Node>) -> Self {
        let cluster = Self { nodes };
        cluster.run(&["cluster", "init"]);
        // Replicas and primaries stay where a test puts them, however long it takes.
        cluster.run(&["rebalance", "pause"]);
        for index in 1..cluster.nodes.len() {
            cluster.join(index, &[]);
        }
        cluster.wait_for_pools();
        cluster.wait_for_voters();
        cluster
    }

    /// Joins a new node to the cluster.
    ///
    /// # Panics
    /// If the join fails.
    pub fn add(&mut self, node: Node) {
        self.nodes.push(node);
        self.join(self.nodes.len() - 1, &[]);
        self.wait_for_pools();
    }

    /// Joins node `index` to the first node's cluster, passing `options` to `cluster join`.
    ///
    /// # Panics
    /// If the join fails.
    pub fn join(&self, index: usize, options: &[&str]) {
        let token = self.run(&["cluster", "token"]);
        let token = token.split_whitespace().find(|word| word.contains('/')).expect("find join token");
        let join = [&["cluster", "join", token], options].concat();
        succeed(&mut self.nodes[index].cli(&join));
    }

    fn wait_for_pools(&self) {
        wait_until("all pools are registered", || {
            let response: Value =
                serde_json::from_str(&self.run(&["node", "list", "-o", "json"])).expect("parse JSON");
            let nodes = response["nodes"].as_array().into_iter().flatten();
            let with_pools =
                nodes.filter(|node| node["pools"].as_array().is_some_and(|pools| !pools.is_empty()));
            with_pools.count() == self.nodes.len()
        });
    }

    /// Waits for learners to be promoted. Until then the first node is the only voter and cannot be lost.
    ///
    /// # Panics
    /// If they are not.
    pub fn wait_for_voters(&self) {
        // The largest odd number of nodes, up to five.
        let expected = (self.nodes.len().min(5) - 1) | 1;
        wait_until("learners are promoted to voters", || {
            let response: Value =
                serde_json::from_str(&self.run(&["cluster", "status", "-o", "json"])).expect("parse JSON");
            let members = response["members"].as_array().into_iter().flatten();
            members.filter(|member| member["role"] == "MEMBER_ROLE_VOTER").count() == expected
        });
    }

    /// Builds a CLI command addressed to the first node.
    #[must_use]
    pub fn command(&self, args: &[&str]) -> Command {
        self.command_on(0, args)
    }

    /// Builds a CLI command addressed to `node`.
    #[must_use]
    pub fn command_on(&self, node: usize, args: &[&str]) -> Command {
        self.nodes[node].cli(args)
    }

    /// Runs a command against the first node and returns its stdout.
    ///
    /// # Panics
    /// If the command fails.
    pub fn run(&self, args: &[&str]) -> String {
        succeed(&mut self.command(args))
    }

    /// Runs a command that must exit with `code` and returns its stderr.
    ///
    /// # Panics
    /// If the exit code differs.
    pub fn expect_failure(&self, args: &[&str], code: i32) -> String {
        let output = self.command(args).output().expect("run command");
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(code), "{args:?}: {text}");
        text
    }

    /// Returns a command's JSON output from the first node that responds.
    fn query_any_node(&self, args: &[&str]) -> Value {
        let response = self.nodes.iter().find_map(|node| {
            let output = node.cli(args).args(["-o", "json", "--timeout", REQUEST_TIMEOUT]).output().ok()?;
            serde_json::from_slice(&output.stdout).ok()
        });
        response.unwrap_or_default()
    }

    /// Returns a volume's JSON description from the first node that responds, or null if none has it.
    #[must_use]
    pub fn volume(&self, name: &str) -> Value {
        self.query_any_node(&["volume", "show", name])["volumes"][0].clone()
    }

    /// Waits until all replicas of a volume are in sync.
    ///
    /// # Panics
    /// On timeout.
    pub fn wait_until_healthy(&self, volume: &str) {
        wait_until("all replicas are in sync", || self.volume(volume)["health"] == "VOLUME_HEALTH_HEALTHY");
    }

    /// Waits until a volume has a primary and returns that node's index.
    ///
    /// # Panics
    /// On timeout.
    #[must_use]
    pub fn primary(&self, volume: &str) -> usize {
        let mut found = None;
        wait_until("the volume has a primary", || {
            let response = self.volume(volume);
            found = NAMES.iter().position(|name| response["primary_node"] == *name);
            found.is_some()
        });
        found.expect("primary is set after the wait")
    }

    /// Takes a snapshot of `volumes` through any node. Retries, because a change of primary aborts it.
    ///
    /// # Panics
    /// On timeout.
    pub fn snapshot(&self, name: &str, volumes: &[&str]) {
        let names = Vec::from_iter(volumes.iter().map(|volume| format!("{volume}@{name}")));
        let mut create = vec!["snapshot", "create"];
        create.extend(names.iter().map(String::as_str));
        let succeeds = |node: &Node| node.cli(&create).status().is_ok_and(|status| status.success());
        wait_until("the snapshot is ready", || self.nodes.iter().any(succeeds));
    }

    /// Waits until a volume is healthy, and returns its contents. It must allow this machine as a host.
    ///
    /// # Panics
    /// If a read fails.
    #[must_use]
    pub fn read(&self, volume: &str) -> Vec<u8> {
        self.wait_until_healthy(volume);
        let output = self.command(&["io", "read", "--volume", volume]).output().expect("run command");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    }

    /// Returns the index of the Raft leader, if there is one.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        let response = self.query_any_node(&["cluster", "status"]);
        let leader =
            response["members"].as_array()?.iter().find(|member| member["id"] == response["leader_id"])?;
        NAMES.iter().position(|name| leader["node"] == *name)
    }

    /// Returns the indices of the nodes that store a replica of the volume.
    #[must_use]
    pub fn replica_nodes(&self, volume: &str) -> BTreeSet<usize> {
        let response = self.volume(volume);
        let pools = response["replicas"].as_array().into_iter().flatten();
        let node = |pool: &str| NAMES.iter().position(|name| pool.starts_with(name));
        pools.filter_map(|replica| node(replica["pool"].as_str()?)).collect()
    }
}
