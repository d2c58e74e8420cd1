//! Nodes that form a cluster, asked by the command line.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::command::{ashlar, succeed, wait_until};
use crate::node::Node;
use crate::ports::free_ports;

/// What nodes are called, in their order.
pub const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

/// How long a node may take for an answer. One that stands still gives none.
const ANSWER_MAX: &str = "5s";

/// The cluster. Its nodes have a pool with one device each.
#[derive(Debug)]
pub struct Cluster {
    /// Its nodes, called [`NAMES`].
    pub nodes: Vec<Node>,
}

/// The command line, asking the node with its files in this folder.
fn of(folder: &Path, words: &[&str]) -> Command {
    let mut command = ashlar();
    command.args(words).arg("--api").arg(folder.join("state/api.sock"));
    command
}

/// A node's device.
#[must_use]
pub fn device(folder: &Path) -> std::path::PathBuf {
    folder.join("device")
}

/// The configuration of a node for [`Cluster::form`], whose device is formatted.
///
/// # Panics
/// If that fails.
#[must_use]
pub fn configuration(folder: &Path, name: &str, portal: SocketAddr, cluster: SocketAddr) -> String {
    let device = device(folder);
    succeed(ashlar().args(["device", "format", "--create", "1g"]).arg(&device));
    configuration_with(folder, name, (portal, cluster), &device.display().to_string())
}

/// The same with a device that is there.
#[must_use]
pub fn configuration_with(
    folder: &Path,
    name: &str,
    (portal, cluster): (SocketAddr, SocketAddr),
    device: &str,
) -> String {
    // Nodes that want their data sealed, and others, get on with each other.
    let insecure = if name == "b" { "false" } else { "\"data\"" };
    let mut text = format!("[state]\ndirectory = \"{}\"\n", folder.join("state").display());
    let _ = write!(
        text,
        "[cores]\ncount = 1\npin = false\n[buffers]\nblocks = 256\n[metrics]\nenabled = false\n\
         [[portal]]\nlisten = \"{portal}\"\n[cluster]\nlisten = \"{cluster}\"\ninsecure = {insecure}\nname = \"{name}\"\n\
         [[pool]]\nname = \"fast\"\n[[device]]\npath = \"{}\"\npool = \"fast\"\n",
        device
    );
    text
}

/// Such a configuration with another `insecure`.
///
/// # Panics
/// If it has none.
#[must_use]
pub fn protected(configuration: &str, insecure: &str) -> String {
    let (before, rest) = configuration.split_once("insecure = ").expect("it is there");
    let (_, rest) = rest.split_once('\n').expect("more follows");
    format!("{before}insecure = {insecure}\n{rest}")
}

/// A node for a cluster, with a device of 1 GiB, that is in none.
///
/// # Panics
/// If it does not start.
#[must_use]
pub fn node(index: usize, portal: SocketAddr, peers: SocketAddr) -> Node {
    let node = Node::start(&[portal], |folder| configuration(folder, NAMES[index], portal, peers));
    node.expect("it starts")
}

impl Cluster {
    /// Makes a cluster of so many new nodes.
    ///
    /// # Panics
    /// If it does not come about.
    #[must_use]
    pub fn start(count: usize) -> Self {
        let ports = free_ports(2 * count).expect("ports");
        Self::form((0..count).map(|index| node(index, ports[index], ports[count + index])).collect())
    }

    /// Makes a cluster of nodes that are in none.
    ///
    /// # Panics
    /// If it does not come about.
    #[must_use]
    pub fn form(nodes: Vec<Node>) -> Self {
        let cluster = Self { nodes };
        cluster.done(&["cluster", "init"]);
        (1..cluster.nodes.len()).for_each(|index| cluster.take_in(index, &[]));
        cluster.wait_for_pools();
        cluster.wait_for_votes();
        cluster
    }

    /// Adds a node that is in no cluster.
    ///
    /// # Panics
    /// If it cannot join.
    pub fn add(&mut self, node: Node) {
        self.nodes.push(node);
        self.take_in(self.nodes.len() - 1, &[]);
        self.wait_for_pools();
    }

    /// Lets a node join the cluster of the first one, with these options.
    ///
    /// # Panics
    /// If it cannot.
    pub fn take_in(&self, index: usize, options: &[&str]) {
        let token = self.done(&["cluster", "token"]);
        let token = token.split_whitespace().find(|word| word.contains('/')).expect("a token");
        let join = [&["cluster", "join", token], options].concat();
        succeed(&mut of(self.nodes[index].folder(), &join));
    }

    fn wait_for_pools(&self) {
        wait_until("all pools are known", || {
            let told: Value =
                serde_json::from_str(&self.done(&["node", "list", "-o", "json"])).expect("it is JSON");
            let nodes = told["nodes"].as_array().into_iter().flatten();
            let with_pools =
                nodes.filter(|node| node["pools"].as_array().is_some_and(|pools| !pools.is_empty()));
            with_pools.count() == self.nodes.len()
        });
    }

    /// Until then the first node leads alone, and without it nobody does.
    fn wait_for_votes(&self) {
        let wanted = (self.nodes.len().min(5) - 1) | 1;
        wait_until("members vote", || {
            let told: Value =
                serde_json::from_str(&self.done(&["cluster", "status", "-o", "json"])).expect("it is JSON");
            let members = told["members"].as_array().into_iter().flatten();
            members.filter(|member| member["role"] == "MEMBER_ROLE_VOTER").count() == wanted
        });
    }

    /// A command that the first node answers, to be run by the caller.
    #[must_use]
    pub fn command(&self, words: &[&str]) -> Command {
        self.command_of(0, words)
    }

    /// A command that this node answers, to be run by the caller.
    #[must_use]
    pub fn command_of(&self, node: usize, words: &[&str]) -> Command {
        of(self.nodes[node].folder(), words)
    }

    /// What a command prints that the first node answers.
    ///
    /// # Panics
    /// If it fails.
    pub fn done(&self, words: &[&str]) -> String {
        succeed(&mut self.command(words))
    }

    /// What a command says that must fail with this code.
    ///
    /// # Panics
    /// If it does not.
    pub fn refused(&self, words: &[&str], code: i32) -> String {
        let output = self.command(words).output().expect("it runs");
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(code), "{words:?}: {text}");
        text
    }

    /// What some node that runs says to a command with a JSON document.
    fn told(&self, words: &[&str]) -> Value {
        let told = self.nodes.iter().find_map(|node| {
            let output =
                of(node.folder(), words).args(["-o", "json", "--timeout", ANSWER_MAX]).output().ok()?;
            serde_json::from_slice(&output.stdout).ok()
        });
        told.unwrap_or_default()
    }

    /// A volume, as some node that runs tells it.
    #[must_use]
    pub fn volume(&self, name: &str) -> Value {
        self.told(&["volume", "show", name])["volumes"][0].take()
    }

    /// Waits until all copies of a volume are in sync.
    ///
    /// # Panics
    /// If that does not happen.
    pub fn wait_until_healthy(&self, volume: &str) {
        wait_until("all copies are in sync", || self.volume(volume)["health"] == "VOLUME_HEALTH_HEALTHY");
    }

    /// The node that serves a volume.
    ///
    /// # Panics
    /// If none comes to do so.
    #[must_use]
    pub fn target(&self, volume: &str) -> usize {
        let mut found = None;
        wait_until("the volume is served", || {
            let told = self.volume(volume);
            found = NAMES.iter().position(|name| told["target_node"] == *name);
            found.is_some()
        });
        found.expect("waited for")
    }

    /// The node that leads the control plane, if one does.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        let told = self.told(&["cluster", "status"]);
        let leader = told["members"].as_array()?.iter().find(|member| member["id"] == told["leader_id"])?;
        NAMES.iter().position(|name| leader["node"] == *name)
    }

    /// Nodes that have a copy of a volume.
    #[must_use]
    pub fn holders(&self, volume: &str) -> BTreeSet<usize> {
        let told = self.volume(volume);
        let pools = told["replicas"].as_array().into_iter().flatten();
        let node = |pool: &str| NAMES.iter().position(|name| pool.starts_with(name));
        pools.filter_map(|replica| node(replica["pool"].as_str()?)).collect()
    }
}
