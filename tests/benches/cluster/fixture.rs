//! Cluster setup and statistics for the cluster benchmarks.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use ashlar_tests::cluster::{Cluster, NAMES, configuration_with, with_insecure};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;

/// A cluster, and the addresses of its nodes.
pub(crate) struct Deployment {
    pub(crate) cluster: Cluster,
    pub(crate) portals: Vec<SocketAddr>,
    pub(crate) metrics: Vec<SocketAddr>,
}

/// The data cores of each node.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Cores {
    /// One unpinned core with few buffers.
    One,
    /// The daemon's defaults.
    Default,
}

/// Returns `configuration` without its tables for cores and buffers, which come before that for metrics.
fn with_default_cores(configuration: &str) -> String {
    let start = configuration.find("[cores]").expect("find the cores");
    let end = configuration.find("[metrics]").expect("find the metrics");
    format!("{}{}", &configuration[..start], &configuration[end..])
}

/// Starts three nodes. `insecure` is the value of `cluster.insecure`; `device` creates a device in a node's directory
/// and returns its path.
pub(crate) fn form(cores: Cores, insecure: &str, device: impl Fn(&Path) -> String) -> Deployment {
    let ports = free_ports(9).expect("reserve ports");
    let (portals, rest) = ports.split_at(3);
    let (peers, metrics) = rest.split_at(3);
    let mut nodes = Vec::new();
    for (index, &portal) in portals.iter().enumerate() {
        let configure = |directory: &Path| {
            let text = configuration_with(directory, NAMES[index], portal, peers[index], &device(directory));
            let text = match cores {
                Cores::One => text,
                Cores::Default => with_default_cores(&text),
            };
            let metrics = format!("[metrics]\nlisten = \"{}\"", metrics[index]);
            with_insecure(&text, insecure).replace("[metrics]\nenabled = false", &metrics)
        };
        nodes.push(Node::start(&[portal], configure).expect("start process"));
    }
    Deployment { cluster: Cluster::form(nodes), portals: portals.to_vec(), metrics: metrics.to_vec() }
}

/// Returns the time taken by `operation`.
pub(crate) fn timed<T>(operation: impl FnOnce() -> T) -> Duration {
    let start_time = Instant::now();
    operation();
    start_time.elapsed()
}

/// Returns the given percentile, in milliseconds.
pub(crate) fn percentile(times: &[Duration], percent: usize) -> f64 {
    let mut times = times.to_vec();
    times.sort_unstable();
    let index = (times.len() * percent).div_ceil(100).clamp(1, times.len().max(1)) - 1;
    times.get(index).map_or(f64::NAN, |time| time.as_secs_f64() * 1e3)
}
