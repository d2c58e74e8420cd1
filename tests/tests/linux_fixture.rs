//! Test fixture for interoperability with Linux hosts: a one-node cluster, its volumes and the keys of the host.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use ashlar_tests::cluster::NO_GRAY_FAILURE_DETECTION;
use ashlar_tests::command::{ashlar, succeed, wait_until};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_port;
use serde_json::Value;

/// As in `linux_host/lib.sh`.
pub(crate) const HOST_NQN: &str = "nqn.2014-08.org.nvmexpress:uuid:a5b1a1d0-0000-4000-8000-000000000001";

/// Formats two devices in `directory`, and returns the configuration of a node that uses them. It has no metrics and
/// portal tables, and ends in the `[cluster]` table.
pub(crate) fn storage_configuration(directory: &Path) -> String {
    let mut text =
        format!("[cores]\ncount = 2\npin = false\n[state]\ndirectory = {:?}\n", directory.join("state"));
    for pool in ["a", "b"] {
        let path = directory.join(format!("device-{pool}"));
        succeed(ashlar().args(["device", "format", "--create", "2g"]).arg(&path));
        let _ = writeln!(text, "[[pool]]\nname = {pool:?}\n[[device]]\npath = {path:?}\npool = {pool:?}");
    }
    let peers = free_port().expect("reserve port");
    text + &format!("[cluster]\nlisten = \"{peers}\"\nname = \"a\"\n{NO_GRAY_FAILURE_DETECTION}")
}

/// Creates a volume that is mirrored on the node's devices, and returns its subsystem NQN once it is healthy.
pub(crate) fn create_volume(node: &Node, name: &str, options: &[&str]) -> String {
    succeed(node.cli(&["volume", "create", name, "--failure-domain", "device"]).args(options));
    succeed(&mut node.cli(&["volume", "wait", name]));
    let response = succeed(&mut node.cli(&["volume", "show", name, "-o", "json"]));
    let response: Value = serde_json::from_str(&response).expect("parse JSON");
    response["volumes"][0]["subsystem_nqn"].as_str().expect("volume has an NQN").to_owned()
}

/// A set of keys to import: options of `ashlar host create`, each with its file.
pub(crate) type KeyFiles = Vec<(&'static str, PathBuf)>;

/// Manages the keys with which [`HOST_NQN`] accesses the volume `db`.
pub(crate) struct HostKeys {
    /// A portal that does not require TLS.
    portal: SocketAddr,
    subsystem: String,
    /// Unset until the host is registered.
    current: Option<KeyFiles>,
    changes: usize,
}

impl HostKeys {
    pub(crate) fn new(portal: SocketAddr, subsystem: &str) -> Self {
        Self { portal, subsystem: subsystem.to_owned(), current: None, changes: 0 }
    }

    /// Makes the node accept only `keys`: one set, or the new and the previous set of a rotation.
    pub(crate) fn accept(&mut self, node: &Node, keys: &[KeyFiles]) {
        let (oldest, newer) = keys.split_last().expect("at least one set of keys");
        self.import(node, oldest);
        succeed(&mut node.cli(&["host", "rotate", HOST_NQN, "--finish"]));
        for files in newer {
            self.import(node, files);
        }
        self.wait_until_applied(node);
    }

    /// Registers the host or starts a rotation, unless `files` are its current keys.
    fn import(&mut self, node: &Node, files: &KeyFiles) {
        let verb = match &self.current {
            None => "create",
            Some(current) if current == files => return,
            Some(_) => "rotate",
        };
        let mut command = node.cli(&["host", verb, HOST_NQN]);
        for (option, path) in files {
            command.arg(option).arg(path);
        }
        succeed(&mut command);
        self.current = Some(files.clone());
    }

    /// Waits until the target has the committed keys. Trying them would disturb the counts of failures that the tests
    /// check, so this waits for a later change instead: the target gets a volume's hosts and keys together.
    fn wait_until_applied(&mut self, node: &Node) {
        self.changes += 1;
        let observer = format!("nqn.2014-08.org.example:observer-{}", self.changes);
        succeed(&mut node.cli(&["volume", "grant", "db", &observer]));
        let mut discover = ashlar();
        discover.args(["nvme", "discover", "-o", "json", "--host-nqn", &observer]);
        discover.args(["--address", &self.portal.to_string()]);
        wait_until("the node has applied the keys", || {
            let output = discover.output().expect("run command");
            String::from_utf8_lossy(&output.stdout).contains(&self.subsystem)
        });
    }
}
