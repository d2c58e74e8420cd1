//! Names what limits a volume, and a remedy.
//!
//! The largest part of the latency is not always the cause. A fair queue keeps requests away from a saturated device
//! or link, so most of the time is then spent in the queue. The diagnosis therefore looks at the slowest resource
//! behind the queue, and then at who else uses that resource.

use std::collections::BTreeSet;

use ashlar_proto::control::v1::{IoKind, PrimaryIo};
use ashlar_proto::v1::{Bottleneck, BottleneckKind};

use super::breakdown::{CommandDelay, Parts, RoundTrip};
use super::measurement::{Measurement, Pool};
use super::neighbor::{self, Neighbor};

/// A type of command is diagnosed only if it has this share of the time that all commands have taken.
const TIME_SHARE_MIN: f64 = 0.1;

/// The share of the latency from which a limit is the bottleneck. Nothing else would raise the rate then.
const LIMIT_SHARE_MIN: f64 = 0.3;

/// A device or link that responds within this time is not slow.
const FAST_NS: f64 = 1e6;

/// Commands that are faster than this count as not delayed. The fair queues aim no lower.
const UNDISTURBED_NS: f64 = 250e3;

/// The utilization from which a data thread delays everything that its cores measure. A thread that can pass cores on
/// to others does so before it gets this busy.
const SATURATED: f64 = 0.9;

/// The resource that has the largest part in the latency, with who else uses it.
struct Finding {
    kind: BottleneckKind,
    /// Completes the sentence "Writes take 5 ms, mostly because of".
    resource: String,
    remedy: String,
    nodes: Vec<String>,
    path: String,
    neighbor: Option<Neighbor>,
}

fn bottleneck(kind: BottleneckKind, message: String, remedy: &str) -> Bottleneck {
    Bottleneck { kind: kind.into(), message, remedy: remedy.to_owned(), ..Bottleneck::default() }
}

fn format_time(ns: f64) -> String {
    if ns < 1e6 { format!("{:.0} µs", ns / 1e3) } else { format!("{:.1} ms", ns / 1e6) }
}

fn format_nodes(nodes: &[String]) -> String {
    match nodes {
        [node] => format!("node {node}"),
        _ => format!("nodes {}", nodes.join(", ")),
    }
}

/// Returns the start of a sentence, such as "Writes take 5.0 ms".
fn describe(delay: &CommandDelay<'_>) -> String {
    let commands = match delay.kind {
        IoKind::Read => "Reads",
        IoKind::Write => "Writes",
        IoKind::Flush => "Flushes",
        IoKind::Unspecified => "Commands",
    };
    format!("{commands} take {}", format_time(delay.total_ns))
}

pub(super) fn find(measurement: &Measurement) -> Bottleneck {
    let Some(primary) = measurement.primary() else { return unmeasured(measurement) };
    let Some(delay) = slowest_commands(measurement) else { return without_completions(measurement, primary) };
    let commands = describe(&delay);
    if delay.limit_ns > LIMIT_SHARE_MIN * delay.total_ns {
        let waited = format_time(delay.limit_ns);
        return limited(
            measurement,
            format!("{commands}, of which they wait {waited} for the volume's I/O limit."),
        );
    }
    if let Some(unknown) = delay.unknown_pool() {
        let node = &unknown.pool.node;
        let message = format!(
            "{commands}, of which they wait {} for node {node}. Its own figures are missing, so it is unknown \
             whether its device or the network is the cause.",
            format_time(unknown.total_ns)
        );
        let remedy = "Check the node with `ashlar cluster check`, and measure again.";
        return Bottleneck {
            nodes: vec![node.clone()],
            ..bottleneck(BottleneckKind::Unknown, message, remedy)
        };
    }
    let Finding { kind, resource, remedy, nodes, path, neighbor } = slowest_resource(measurement, &delay);
    let found = match neighbor {
        Some(Neighbor { name: None, share }) if delay.total_ns >= UNDISTURBED_NS => {
            let message = format!(
                "{commands}, mostly because of {resource}, where another busy volume causes {:.0}% of the load.",
                share * 100.0
            );
            let remedy = "A cluster administrator can see which volume it is, and limit it.";
            bottleneck(BottleneckKind::Neighbor, message, remedy)
        }
        Some(Neighbor { name: Some(name), share }) if delay.total_ns >= UNDISTURBED_NS => {
            let message = format!(
                "{commands}, mostly because of {resource}, where the busy volume {name} causes {:.0}% of the load.",
                share * 100.0
            );
            let remedy = format!(
                "Limit that volume with `ashlar volume set {name} --iops-limit COUNT` or `--bandwidth-limit SIZE`."
            );
            Bottleneck { neighbor: name, ..bottleneck(BottleneckKind::Neighbor, message, &remedy) }
        }
        _ if delay.total_ns < FAST_NS && kind != BottleneckKind::Cpu => {
            let remedy = "If hosts see much more, check their CPUs and their network path to the primary.";
            return bottleneck(
                BottleneckKind::None,
                format!("{commands}, and nothing holds them up."),
                remedy,
            );
        }
        _ => bottleneck(kind, format!("{commands}, mostly because of {resource}."), &remedy),
    };
    Bottleneck { nodes, path, ..found }
}

fn unmeasured(measurement: &Measurement) -> Bottleneck {
    let node = &measurement.primary_node;
    let cause = if node.is_empty() {
        "the volume has no primary".to_owned()
    } else if measurement.nodes.contains_key(node) {
        format!("node {node} did not serve the volume throughout the measurement")
    } else {
        format!("the primary, node {node}, did not respond")
    };
    let remedy = format!("See `ashlar volume show {}`, and measure again.", measurement.name);
    bottleneck(BottleneckKind::Unknown, format!("The latency is unknown, because {cause}."), &remedy)
}

fn limited(measurement: &Measurement, message: String) -> Bottleneck {
    let remedy = format!(
        "Raise the limit with `ashlar volume set {} --iops-limit COUNT` or `--bandwidth-limit SIZE`; 0 removes it.",
        measurement.name
    );
    bottleneck(BottleneckKind::Limit, message, &remedy)
}

fn without_completions(measurement: &Measurement, primary: &PrimaryIo) -> Bottleneck {
    let seconds = measurement.interval.as_secs_f64();
    if primary.stalled_commands == 0 {
        let message = format!("The volume is idle: no read, write or flush has completed in {seconds} s.");
        return bottleneck(BottleneckKind::Idle, message, "Measure again while hosts use it.");
    }
    let stall =
        format!("No command has completed in {seconds} s, with {} in flight", primary.stalled_commands);
    let is_stalled = |pool: &&Pool| primary.stalled_replicas.iter().any(|id| pool.replicas.contains_key(id));
    let nodes =
        BTreeSet::from_iter(measurement.pools.iter().filter(is_stalled).map(|pool| pool.node.clone()));
    let nodes = Vec::from_iter(nodes);
    let message = if !nodes.is_empty() {
        format!("{stall}. They wait for {}.", format_nodes(&nodes))
    } else if measurement.has_limits {
        format!("{stall}. They may be waiting for the volume's I/O limit.")
    } else {
        format!("{stall}.")
    };
    let remedy = "See `ashlar cluster check`, and measure again with a longer interval.";
    Bottleneck { nodes, ..bottleneck(BottleneckKind::Stalled, message, remedy) }
}

/// Returns the type of command with the highest latency, among those that matter.
fn slowest_commands(measurement: &Measurement) -> Option<CommandDelay<'_>> {
    let kinds = [IoKind::Read, IoKind::Write, IoKind::Flush].into_iter();
    let mut delays = Vec::from_iter(kinds.filter_map(|kind| CommandDelay::of(measurement, kind)));
    let all_ns: f64 = delays.iter().map(|delay| delay.total_ns * delay.per_second).sum();
    delays.retain(|delay| delay.total_ns * delay.per_second >= TIME_SHARE_MIN * all_ns);
    delays.into_iter().max_by(|a, b| a.total_ns.total_cmp(&b.total_ns))
}

/// The pool that adds the most to one part of the latency.
struct Worst<'a> {
    pool: &'a Pool,
    kind: IoKind,
    /// The sum of that part over all pools.
    sum_ns: f64,
}

fn worst<'a>(delay: &CommandDelay<'a>, part: fn(Parts) -> f64) -> Option<Worst<'a>> {
    let time_ns = |parts: Option<Parts>| parts.map_or(0.0, part);
    let sum_ns: f64 = delay.pools.iter().map(|delay| time_ns(delay.parts)).sum();
    let worst = delay.pools.iter().max_by(|a, b| time_ns(a.parts).total_cmp(&time_ns(b.parts)))?;
    (sum_ns > 0.0).then_some(Worst { pool: worst.pool, kind: worst.kind, sum_ns })
}

fn slowest_resource(measurement: &Measurement, delay: &CommandDelay<'_>) -> Finding {
    let primary = &measurement.primary_node;
    let replicas_ns = delay.replicas_ns();
    let slowest_replica = delay.pools.iter().max_by(|a, b| a.total_ns.total_cmp(&b.total_ns));
    for node in std::iter::once(primary).chain(slowest_replica.map(|delay| &delay.pool.node)) {
        if measurement.nodes.get(node).is_some_and(|node| node.thread_utilization >= SATURATED) {
            return cpu(measurement, node);
        }
    }
    let queue_ns = delay.total_ns - delay.limit_ns - delay.transfer_ns - replicas_ns;
    let is_queue_the_cause = replicas_ns.max(delay.transfer_ns) < FAST_NS.min(queue_ns);
    if is_queue_the_cause {
        return queue(measurement);
    }
    if delay.transfer_ns > replicas_ns {
        return host_link(measurement);
    }
    match (worst(delay, Parts::in_lane), worst(delay, |parts| parts.network)) {
        (Some(lanes), Some(network)) if network.sum_ns > lanes.sum_ns => link(measurement, &network),
        (Some(lanes), _) => device(measurement, &lanes),
        (None, Some(network)) => link(measurement, &network),
        (None, None) => queue(measurement),
    }
}

/// Starts a finding about a node as a whole.
fn on_node(
    measurement: &Measurement,
    node: &str,
    kind: BottleneckKind,
    resource: String,
    remedy: String,
) -> Finding {
    let neighbor = neighbor::on_node(measurement, node);
    Finding { kind, resource, remedy, nodes: vec![node.to_owned()], path: String::new(), neighbor }
}

fn cpu(measurement: &Measurement, node: &str) -> Finding {
    let remedy = "If only a few of the node's data threads are busy, let hosts use more I/O queues. Otherwise give the \
        node more CPUs and check its `[cores]` table, or move primaries to other nodes with `ashlar volume move`.";
    let resource = format!("a saturated data thread on node {node}");
    on_node(measurement, node, BottleneckKind::Cpu, resource, remedy.to_owned())
}

fn queue(measurement: &Measurement) -> Finding {
    let node = &measurement.primary_node;
    let remedy = "The replicas are fast. Lower the hosts' queue depth or request size, and avoid concurrent writes to \
        the same blocks.";
    let resource = format!("the queue on node {node}");
    on_node(measurement, node, BottleneckKind::Queue, resource, remedy.to_owned())
}

fn host_link(measurement: &Measurement) -> Finding {
    let node = &measurement.primary_node;
    let remedy = "Check the speed, load and packet loss of that path, and the CPUs of the hosts.";
    let resource = format!("the network between the hosts and node {node}");
    on_node(measurement, node, BottleneckKind::HostLink, resource, remedy.to_owned())
}

/// Names all nodes that are about as slow to reach as the worst. If no node is faster, the primary's own link may be
/// the cause.
fn link(measurement: &Measurement, worst: &Worst<'_>) -> Finding {
    let primary = &measurement.primary_node;
    let network_ns = |pool: &Pool| Some(RoundTrip::of(measurement, pool, worst.kind)?.parts?.network);
    let slow_ns = network_ns(worst.pool).unwrap_or(0.0) / 2.0;
    let mut slow = BTreeSet::new();
    let mut has_fast_link = false;
    for pool in measurement.pools.iter().filter(|pool| pool.node != *primary) {
        match network_ns(pool) {
            Some(ns) if ns >= slow_ns => {
                slow.insert(pool.node.clone());
            }
            Some(_) => has_fast_link = true,
            None => {}
        }
    }
    let mut nodes = Vec::from_iter(slow);
    let resource = format!("the network between node {primary} and {}", format_nodes(&nodes));
    nodes.insert(0, primary.clone());
    let suspects = if has_fast_link { &nodes[1..] } else { &nodes[..] };
    let neighbor = suspects.iter().find_map(|node| neighbor::on_node(measurement, node));
    let remedy = format!(
        "Check the link speed, load and packet loss of {}. `ashlar operation list` shows background traffic.",
        format_nodes(suspects)
    );
    Finding { kind: BottleneckKind::Link, resource, remedy, nodes, path: String::new(), neighbor }
}

/// Returns the device of a pool on which requests have spent the most time.
fn busiest_device<'a>(measurement: &'a Measurement, pool: &'a Pool, kind: IoKind) -> &'a String {
    let requests = measurement.device_io(pool).into_iter().filter(|io| io.kind() == kind);
    let busiest = requests.max_by_key(|io| io.total_ns);
    &busiest.expect("a pool has time in its lanes only with requests").device
}

/// Names the busiest device of the worst pool, and that of each pool that is about as slow.
///
/// Some device always has the largest part in the latency, which does not make it faulty. Only health compares a device
/// with the others of its class, so only its verdict leads to the advice to replace one.
fn device(measurement: &Measurement, worst: &Worst<'_>) -> Finding {
    let Pool { node, devices, .. } = worst.pool;
    let device = busiest_device(measurement, worst.pool, worst.kind);
    let path = &devices[device];
    let mut resource = format!("device {path} on node {node}");
    let mut nodes = vec![node.clone()];

    let lane_ns = |pool: &Pool| Some(RoundTrip::of(measurement, pool, worst.kind)?.parts?.in_lane());
    let slow_ns = lane_ns(worst.pool).unwrap_or(0.0) / 2.0;
    let is_faulty = |device: &String| measurement.slow_devices.contains(device);
    let mut faulty = is_faulty(device).then(|| format!("{node}:{path}"));
    for pool in measurement.pools.iter().filter(|pool| !std::ptr::eq(*pool, worst.pool)) {
        if lane_ns(pool).is_some_and(|ns| ns > slow_ns) {
            let device = busiest_device(measurement, pool, worst.kind);
            let path = &pool.devices[device];
            resource += &format!(" and device {path} on node {}", pool.node);
            if faulty.is_none() && is_faulty(device) {
                faulty = Some(format!("{}:{path}", pool.node));
            }
            if !nodes.contains(&pool.node) {
                nodes.push(pool.node.clone());
            }
        }
    }
    let remedy = match faulty {
        Some(faulty) => format!(
            "Health reports {faulty} as much slower than the others of its class. Check it with `ashlar device show \
             {faulty}`, and replace it."
        ),
        None => "Health has found no such device to be slower than the others of its class. Look for background work in \
             `ashlar operation list`. For a lower latency, reduce the load, add devices or use a faster class."
            .to_owned(),
    };
    let neighbor = neighbor::on_device(measurement, node, device);
    Finding { kind: BottleneckKind::Device, resource, remedy, nodes, path: path.clone(), neighbor }
}
