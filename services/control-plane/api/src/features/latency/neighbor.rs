//! Finds the volume that competes for a device or node.
//!
//! A slow resource is not a neighbor's fault just because the neighbor uses it too. The neighbor must also be *busy*,
//! which means that it would use more if it could, and the busy neighbors must cause a good part of the load.

use std::collections::BTreeMap;

use super::measurement::Measurement;
use crate::sampler::cost;

/// A volume is busy if it keeps this many requests outstanding on some node, not counting those that wait for a limit.
const BUSY_DEPTH: f64 = 2.0;

/// It is also busy from this throughput, because its requests may wait on a primary that was not measured.
const BUSY_BYTES_PER_SECOND: f64 = 50e6;

/// The share of the load from which busy neighbors count. A fair queue gives one of them about half.
const SHARE_MIN: f64 = 0.4;

/// The busy volume that causes the most load on a resource.
#[derive(Debug, Clone)]
pub(super) struct Neighbor {
    /// `None` if the caller may not see the volume, or it has been deleted.
    pub(super) name: Option<String>,
    /// Its part of the load, from 0 to 1.
    pub(super) share: f64,
}

fn is_busy(measurement: &Measurement, volume: &str) -> bool {
    measurement.nodes.iter().any(|(name, node)| {
        let is_busy = |waited_ns: u64, bytes: u64| {
            measurement.per_second(name, waited_ns) >= BUSY_DEPTH * 1e9
                || measurement.per_second(name, bytes) >= BUSY_BYTES_PER_SECOND
        };
        let commands = || node.hosts.iter().filter(|io| io.volume == volume);
        let requests = || node.devices.iter().filter(|io| io.volume == volume);
        let commands_ns = commands().map(|io| io.total_ns.saturating_sub(io.limit_ns)).sum();
        is_busy(commands_ns, commands().map(|io| io.bytes).sum())
            || is_busy(requests().map(|io| io.total_ns).sum(), requests().map(|io| io.bytes).sum())
    })
}

/// `costs` has the load on the resource by volume UUID.
fn busiest(measurement: &Measurement, mut costs: BTreeMap<&str, f64>) -> Option<Neighbor> {
    let total: f64 = costs.values().sum();
    costs.retain(|volume, _| *volume != measurement.uid && is_busy(measurement, volume));
    if costs.values().sum::<f64>() < SHARE_MIN * total {
        return None;
    }
    let (volume, cost) = costs.into_iter().max_by(|a, b| a.1.total_cmp(&b.1))?;
    Some(Neighbor { name: measurement.volume_names.get(volume).cloned(), share: cost / total })
}

/// `device` is a UUID.
pub(super) fn on_device(measurement: &Measurement, node: &str, device: &str) -> Option<Neighbor> {
    let mut costs = BTreeMap::<&str, f64>::new();
    for io in measurement.nodes.get(node)?.devices.iter().filter(|io| io.device == device) {
        *costs.entry(&io.volume).or_default() += cost(io.count, io.bytes) as f64;
    }
    busiest(measurement, costs)
}

/// Both the commands of hosts and the requests to devices use a node's link and CPUs.
pub(super) fn on_node(measurement: &Measurement, node: &str) -> Option<Neighbor> {
    let node = measurement.nodes.get(node)?;
    let mut costs = BTreeMap::<&str, f64>::new();
    for io in &node.hosts {
        *costs.entry(&io.volume).or_default() += cost(io.count, io.bytes) as f64;
    }
    for io in &node.devices {
        *costs.entry(&io.volume).or_default() += cost(io.count, io.bytes) as f64;
    }
    busiest(measurement, costs)
}
