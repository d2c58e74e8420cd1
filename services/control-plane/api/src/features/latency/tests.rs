//! Tests of the breakdown and the diagnosis, on measurements of one second.

use std::time::Duration;

use ashlar_proto::control::v1::{DeviceIo, HostIo, Interval, IoKind, PrimaryIo, ReplicaIo};
use ashlar_proto::v1::{Bottleneck, BottleneckKind, LatencyBreakdown};

use super::measurement::{Measurement, Pool};
use super::report;

const NODES: [&str; 3] = ["a", "b", "c"];

/// The number of commands of each type, and of requests to each replica.
const COUNT: u64 = 100;

/// Returns the total time of [`COUNT`] requests.
fn total_ns(mean_us: u64) -> u64 {
    COUNT * mean_us * 1000
}

/// Returns an idle volume whose primary is `a`, with one segment and a replica on each of [`NODES`].
fn idle() -> Measurement {
    let pool = |node: &str| Pool {
        name: format!("{node}/fast"),
        node: node.to_owned(),
        is_in_sync: true,
        replicas: [(format!("replica-{node}"), 0)].into(),
        devices: [(format!("device-{node}"), format!("/dev/sd{node}"))].into(),
    };
    let response = |node: &str| Interval {
        elapsed_ns: 1_000_000_000,
        primary: (node == "a").then(PrimaryIo::default),
        ..Interval::default()
    };
    Measurement {
        uid: "db-uid".to_owned(),
        name: "db".to_owned(),
        has_limits: false,
        primary_node: "a".to_owned(),
        interval: Duration::from_secs(1),
        pools: NODES.map(pool).into(),
        slow_devices: [].into(),
        nodes: NODES.map(|node| (node.to_owned(), response(node))).into(),
        volume_names: [("batch-uid".to_owned(), "batch".to_owned())].into(),
    }
}

impl Measurement {
    fn node(&mut self, name: &str) -> &mut Interval {
        self.nodes.get_mut(name).expect("the node has responded")
    }

    fn primary_mut(&mut self) -> &mut PrimaryIo {
        self.node("a").primary.as_mut().expect("a is the primary")
    }

    fn add_commands(&mut self, kind: IoKind, mean_us: u64) {
        self.node("a").hosts.push(HostIo {
            volume: "db-uid".to_owned(),
            kind: kind.into(),
            count: COUNT,
            bytes: COUNT * 4096,
            total_ns: total_ns(mean_us),
            ..HostIo::default()
        });
    }

    fn add_requests(&mut self, kind: IoKind, node: &str, network_us: u64, device_us: u64) {
        self.primary_mut().replicas.push(ReplicaIo {
            replica: format!("replica-{node}"),
            kind: kind.into(),
            count: COUNT,
            total_ns: total_ns(network_us + device_us),
        });
        self.node(node).devices.push(DeviceIo {
            volume: "db-uid".to_owned(),
            device: format!("device-{node}"),
            kind: kind.into(),
            count: COUNT,
            bytes: COUNT * 4096,
            total_ns: total_ns(device_us),
            queue_ns: 0,
        });
    }

    /// Adds a volume that has nine times the requests on the node's device, with `depth` of them outstanding.
    fn add_neighbor(&mut self, node: &str, depth: u64) {
        self.node(node).devices.push(DeviceIo {
            volume: "batch-uid".to_owned(),
            device: format!("device-{node}"),
            kind: IoKind::Write.into(),
            count: 9 * COUNT,
            bytes: 9 * COUNT * 4096,
            total_ns: depth * 1_000_000_000,
            queue_ns: 0,
        });
    }
}

/// Returns a volume with writes. The arrays have the mean time for each of [`NODES`].
fn writing(command_us: u64, network_us: [u64; 3], device_us: [u64; 3]) -> Measurement {
    let mut measurement = idle();
    measurement.add_commands(IoKind::Write, command_us);
    for (index, node) in NODES.into_iter().enumerate() {
        measurement.add_requests(IoKind::Write, node, network_us[index], device_us[index]);
    }
    measurement
}

#[track_caller]
fn diagnose(measurement: &Measurement, expected: BottleneckKind) -> Bottleneck {
    let bottleneck = report(measurement).bottleneck.expect("a report has a bottleneck");
    assert_eq!(bottleneck.kind(), expected, "{bottleneck:?}");
    bottleneck
}

/// Returns limit, queue, network and device in microseconds.
fn parts_us(breakdown: Option<LatencyBreakdown>) -> [u64; 4] {
    let breakdown = breakdown.expect("commands have completed");
    let parts = [Some(breakdown.limit_ns), breakdown.queue_ns, breakdown.network_ns, breakdown.device_ns];
    parts.map(|ns| ns.expect("the part is known") / 1000)
}

#[test]
fn limit_is_part_of_the_latency_and_is_named() {
    let mut measurement = writing(80_000, [0, 100, 200], [300; 3]);
    measurement.node("a").hosts[0].limit_ns = total_ns(79_000);
    assert_eq!(parts_us(report(&measurement).writes), [79_000, 500, 200, 300]);
    let bottleneck = diagnose(&measurement, BottleneckKind::Limit);
    assert!(bottleneck.message.starts_with("Writes take 80.0 ms"), "{bottleneck:?}");
    assert!(bottleneck.remedy.contains("ashlar volume set db --iops-limit"), "{bottleneck:?}");
}

#[test]
fn slow_device_is_named_although_most_time_is_spent_in_the_queue() {
    let measurement = writing(100_000, [0, 200, 200], [100, 100, 20_000]);
    let report = report(&measurement);
    assert_eq!(parts_us(report.writes), [0, 79_800, 200, 20_000]);
    assert_eq!(parts_us(report.replicas[1].writes), [0, 0, 200, 100]);
    assert_eq!(report.reads, None);
    let bottleneck = diagnose(&measurement, BottleneckKind::Device);
    assert!(bottleneck.message.contains("device /dev/sdc on node c"), "{bottleneck:?}");
}

#[test]
fn equally_slow_devices_are_all_named() {
    let measurement = writing(21_000, [0, 200, 200], [100, 19_000, 20_000]);
    let bottleneck = diagnose(&measurement, BottleneckKind::Device);
    assert!(
        bottleneck.message.contains("/dev/sdc on node c and device /dev/sdb on node b"),
        "{bottleneck:?}"
    );
    assert_eq!(bottleneck.nodes, ["c", "b"]);
}

#[test]
fn replacement_is_advised_only_for_a_device_that_health_finds_slow() {
    let mut measurement = writing(1_600, [0, 200, 200], [100, 1_200, 1_300]);
    let remedy = diagnose(&measurement, BottleneckKind::Device).remedy;
    assert!(!remedy.to_lowercase().contains("replace"), "{remedy}");
    measurement.slow_devices.insert("device-b".to_owned());
    let remedy = diagnose(&measurement, BottleneckKind::Device).remedy;
    assert!(remedy.contains("`ashlar device show b:/dev/sdb`, and replace it"), "{remedy}");
}

#[test]
fn slowest_device_of_a_pool_is_named() {
    let mut measurement = writing(11_000, [0, 200, 200], [100, 100, 10_000]);
    measurement.pools[2].devices.insert("second".to_owned(), "/dev/sdx".to_owned());
    let devices = &mut measurement.node("c").devices;
    devices.push(DeviceIo { device: "second".to_owned(), total_ns: total_ns(19_900), ..devices[0].clone() });
    devices[0].total_ns = total_ns(100);
    assert_eq!(parts_us(report(&measurement).replicas[3].writes), [0, 0, 200, 19_900]);
    assert_eq!(diagnose(&measurement, BottleneckKind::Device).path, "/dev/sdx");
}

#[test]
fn slow_link_is_named_by_its_nodes() {
    let one = diagnose(&writing(21_000, [0, 200, 20_000], [100; 3]), BottleneckKind::Link);
    assert_eq!(one.nodes, ["a", "c"]);
    assert!(one.remedy.contains("of node c."), "{one:?}");
    let both = diagnose(&writing(21_000, [0, 18_000, 20_000], [100; 3]), BottleneckKind::Link);
    assert!(both.message.contains("between node a and nodes b, c"), "{both:?}");
    assert!(both.remedy.contains("of nodes a, b, c."), "{both:?}");
}

#[test]
fn neighbor_is_named_only_if_it_is_busy_on_the_slow_resource() {
    let with_neighbor = |node, depth| {
        let mut measurement = writing(21_000, [0, 200, 200], [100, 100, 20_000]);
        measurement.add_neighbor(node, depth);
        measurement
    };
    let bottleneck = diagnose(&with_neighbor("c", 32), BottleneckKind::Neighbor);
    assert!(bottleneck.message.contains("node c, where the busy volume batch causes 90%"), "{bottleneck:?}");
    assert!(bottleneck.remedy.contains("ashlar volume set batch"), "{bottleneck:?}");
    diagnose(&with_neighbor("c", 1), BottleneckKind::Device);
    diagnose(&with_neighbor("b", 32), BottleneckKind::Device);
}

#[test]
fn saturated_thread_is_not_mistaken_for_a_slow_link() {
    let mut measurement = writing(6000, [0, 200, 5000], [100; 3]);
    measurement.node("c").thread_utilization = 0.99;
    assert_eq!(diagnose(&measurement, BottleneckKind::Cpu).nodes, ["c"]);
    measurement.add_neighbor("c", 32);
    assert_eq!(diagnose(&measurement, BottleneckKind::Neighbor).neighbor, "batch");
}

#[test]
fn fast_replicas_are_not_blamed() {
    diagnose(&writing(400, [0, 200, 200], [100; 3]), BottleneckKind::None);
    let mut measurement = writing(30_000, [0, 200, 200], [100; 3]);
    diagnose(&measurement, BottleneckKind::Queue);
    measurement.node("a").hosts[0].transfer_ns = total_ns(25_000);
    diagnose(&measurement, BottleneckKind::HostLink);
}

#[test]
fn flush_of_a_durable_write_counts_as_device_time() {
    let mut measurement = writing(9000, [0, 200, 200], [100; 3]);
    measurement.add_requests(IoKind::Flush, "b", 200, 8000);
    assert_eq!(
        parts_us(report(&measurement).writes),
        [0, 8700, 200, 100],
        "a background flush adds no latency"
    );
    measurement.primary_mut().flushed_writes = COUNT;
    assert_eq!(parts_us(report(&measurement).writes), [0, 500, 400, 8100]);
    assert_eq!(diagnose(&measurement, BottleneckKind::Device).nodes, ["b"]);
}

#[test]
fn each_segment_waits_for_its_own_slowest_replica() {
    let mut measurement = writing(5000, [0; 3], [1000, 2000, 6000]);
    measurement.pools[2].replicas.insert("replica-c".to_owned(), 1);
    measurement.node("a").hosts[0].count *= 2;
    measurement.node("a").hosts[0].total_ns *= 2;
    assert_eq!(parts_us(report(&measurement).writes), [0, 1000, 0, 4000]);
}

#[test]
fn parts_never_exceed_the_total() {
    let mut measurement = writing(1000, [0; 3], [100, 100, 2000]);
    measurement.node("c").devices[0].total_ns *= 2;
    assert_eq!(parts_us(report(&measurement).writes), [0, 0, 0, 1000]);
}

#[test]
fn idle_volume_is_told_from_a_stalled_one() {
    let mut measurement = idle();
    diagnose(&measurement, BottleneckKind::Idle);
    measurement.primary_mut().stalled_commands = 8;
    measurement.primary_mut().stalled_replicas.push("replica-b".to_owned());
    assert_eq!(diagnose(&measurement, BottleneckKind::Stalled).nodes, ["b"]);
}

#[test]
fn figures_of_a_silent_node_are_unknown() {
    let mut measurement = writing(21_000, [0, 200, 200], [100, 100, 20_000]);
    measurement.nodes.remove("c");
    let partial = report(&measurement);
    for breakdown in [partial.writes, partial.replicas[2].writes] {
        let breakdown = breakdown.expect("the primary knows the total");
        assert!(breakdown.total_ns > 20_000_000);
        assert_eq!([breakdown.queue_ns, breakdown.network_ns, breakdown.device_ns], [None; 3]);
    }
    assert_eq!(diagnose(&measurement, BottleneckKind::Unknown).nodes, ["c"]);
    measurement.nodes.remove("a");
    assert_eq!(report(&measurement).writes, None);
    assert!(diagnose(&measurement, BottleneckKind::Unknown).message.contains("node a, did not respond"));
}
