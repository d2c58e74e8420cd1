//! Test fixture: a one-node cluster with a volume mirrored on two devices.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use ashlar_tests::cluster::{NO_GRAY_FAILURE_DETECTION, create_mirror};
pub(crate) use ashlar_tests::command::{ashlar, succeed, wait_until};
use ashlar_tests::metrics;
use ashlar_tests::node::Node;
use ashlar_tests::ports::{free_port, free_ports};
use ashlar_tests::replicas::EXTENT_BYTES;
pub(crate) use ashlar_tests::replicas::assert_intact_and_identical;

/// Pool names. Each pool holds one replica.
pub(crate) const POOLS: [&str; 2] = ["a", "b"];

/// At least two extents for each lane that a volume uses on a device.
pub(crate) const EXTENTS: u64 = 8;

/// A node with two formatted files as its devices, and the volume `db` with a replica on each.
pub(crate) struct Mirror {
    pub(crate) node: Node,
    pub(crate) portal: SocketAddr,
    pub(crate) metrics: SocketAddr,
    pub(crate) subsystem: String,
}

impl Mirror {
    pub(crate) fn start() -> Mirror {
        let ports = free_ports(2).expect("reserve ports");
        let portal = ports[0];
        let metrics = ports[1];
        let node = Node::start(&[portal, metrics], |directory| configuration(directory, portal, metrics));
        let node = node.expect("start process");
        let subsystem = create_mirror(&node, &(EXTENTS * EXTENT_BYTES).to_string());
        Mirror { node, portal, metrics, subsystem }
    }

    pub(crate) fn device(&self, pool: &str) -> PathBuf {
        device(self.node.directory(), pool)
    }

    /// Returns the number of writes completed since the daemon started.
    pub(crate) fn writes(&self) -> f64 {
        self.metric("ashlar_volume_operations_total", "operation=\"write\"")
    }

    /// Sums the series of a metric that have `label`.
    pub(crate) fn metric(&self, metric: &str, label: &str) -> f64 {
        let page = metrics::scrape(self.metrics).expect("scrape metrics");
        let counts = page.lines().filter(|line| line.starts_with(metric) && line.contains(label));
        counts.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
    }

    /// Builds an `ashlar io verify` command that tracks acknowledged writes and reconnects after restarts.
    pub(crate) fn verify(&self, phase: &[&str]) -> Command {
        let mut command = ashlar();
        command.args(["io", "verify", "--subsystem", &self.subsystem, "--address", &self.portal.to_string()]);
        command.arg("--state").arg(self.node.directory().join("verify.state"));
        command.args(["--reconnect", "120s"]).args(phase);
        command
    }

    /// Returns whether the volume currently has the given health.
    pub(crate) fn has_health(&self, health: &str) -> bool {
        self.volume_status()["health"] == format!("VOLUME_HEALTH_{health}")
    }

    /// Waits until the volume has the given health.
    pub(crate) fn wait_for(&self, health: &str) {
        wait_until(&format!("the volume is {health}"), || self.has_health(health));
    }

    /// Returns the volume's JSON description, or null if the API is unavailable.
    pub(crate) fn volume_status(&self) -> serde_json::Value {
        let output = self.node.cli(&["volume", "show", "db", "-o", "json"]).output().expect("run command");
        let response: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        response["volumes"][0].clone()
    }

    /// Stops the node and asserts that both replicas are intact and identical.
    pub(crate) fn stop_and_check(&mut self) {
        let volume = self.volume_status()["uid"].as_str().expect("volume has a UID").to_owned();
        self.node.stop().expect("stop node");
        assert_intact_and_identical(&POOLS.map(|pool| self.device(pool)), &volume, EXTENTS);
    }
}

fn device(directory: &Path, pool: &str) -> PathBuf {
    directory.join(format!("device-{pool}"))
}

/// Creates a file and formats it as a device.
pub(crate) fn format(path: &Path) {
    succeed(ashlar().args(["device", "format", "--create", "1g"]).arg(path));
}

fn configuration(directory: &Path, portal: SocketAddr, metrics: SocketAddr) -> String {
    let mut text = format!(
        "[cores]\ncount = 2\npin = false\n[metrics]\nlisten = \"{metrics}\"\n[[portal]]\nlisten = \"{portal}\"\n\
         [state]\ndirectory = \"{}\"\n",
        directory.join("state").display()
    );
    for pool in POOLS {
        let path = device(directory, pool);
        format(&path);
        let path = path.display();
        let _ =
            write!(text, "[[pool]]\nname = \"{pool}\"\n[[device]]\npath = \"{path}\"\npool = \"{pool}\"\n");
    }
    let port = free_port().expect("reserve port");
    text + &format!("[cluster]\nlisten = \"{port}\"\nname = \"a\"\n{NO_GRAY_FAILURE_DETECTION}")
}
