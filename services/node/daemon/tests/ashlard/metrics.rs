//! Checks metric names, values and cardinality, and that `docs/reference/metrics.md` documents every metric.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::time::{Duration, UNIX_EPOCH};

use ashlar_api::Sample;
use ashlar_node::cluster::status::ClusterStatus;
use ashlar_node::metrics::{Exemplar, Snapshot, render};
use ashlar_target::target::{Metrics, NamespaceMetrics};
use ashlar_volume::status::VolumeStatus;
use flate2::Compression;
use flate2::write::GzEncoder;
use uuid::Uuid;

use crate::exposition::{parse, value};
use crate::sample_metrics::{SNAPSHOTS, VOLUME, busy, cluster, namespace, snapshot, volume};

const DOCUMENT: &str = include_str!("../../../../../docs/reference/metrics.md");

#[test]
fn exposition_is_valid_openmetrics() {
    for snapshot in [snapshot(), Snapshot::default()] {
        let page = render(snapshot).expect("render metrics");
        parse(&page).expect("valid OpenMetrics text");
    }
}

#[test]
fn node_metrics_have_the_expected_values() {
    let page = parse(&render(snapshot()).expect("render metrics")).expect("valid OpenMetrics text");
    for (name, labels, expected) in [
        ("ashlar_thread_time_seconds_total", vec![("thread", "0"), ("state", "busy")], 0.5),
        ("ashlar_thread_time_seconds_total", vec![("thread", "0"), ("state", "spin")], 1.0),
        ("ashlar_thread_time_seconds_total", vec![("thread", "0"), ("state", "sleep")], 2.5),
        ("ashlar_thread_time_seconds_total", vec![("thread", "1"), ("state", "busy")], 0.0),
        ("ashlar_thread_iterations_total", vec![("thread", "0")], 10.0),
        ("ashlar_thread_syscalls_total", vec![("thread", "0")], 11.0),
        ("ashlar_thread_submissions_total", vec![("thread", "0")], 12.0),
        ("ashlar_thread_completions_total", vec![("thread", "0")], 13.0),
        ("ashlar_thread_cores", vec![("thread", "0")], 2.0),
        ("ashlar_core_moves_total", vec![], 5.0),
        ("ashlar_core_task_polls_total", vec![("core", "0")], 14.0),
        ("ashlar_core_tasks", vec![("core", "0")], 3.0),
        ("ashlar_core_queues", vec![("core", "1"), ("kind", "io")], 3.0),
        ("ashlar_core_queues", vec![("core", "1"), ("kind", "admin")], 2.0),
        ("ashlar_core_latency_seconds_count", vec![("core", "1"), ("operation", "read")], 30.0),
        ("ashlar_core_latency_seconds_sum", vec![("core", "1"), ("operation", "read")], 0.5),
        (
            "ashlar_stage_latency_seconds_count",
            vec![("stage", "cross_core"), ("operation", "write"), ("size", "64KiB")],
            10.0,
        ),
        ("ashlar_network_payload_bytes_total", vec![("class", "background"), ("direction", "sent")], 4096.0),
        ("ashlar_connections", vec![], 11.0),
        ("ashlar_connections_refused_total", vec![], 5.0),
        ("ashlar_host_authentications_total", vec![], 6.0),
        ("ashlar_host_authentication_failures_total", vec![("reason", "wrong_key")], 7.0),
        ("ashlar_controllers", vec![], 3.0),
        ("ashlar_start_time_seconds", vec![], 1_700_000_000.0),
        ("ashlar_config_reloads_total", vec![("result", "applied")], 2.0),
        ("ashlar_config_reloads_total", vec![("result", "failed")], 1.0),
        ("ashlar_config_applied", vec![], 0.0),
        ("ashlar_api_calls_total", vec![("method", "VolumeService/CreateVolume"), ("code", "OK")], 3.0),
        ("ashlar_api_latency_seconds_count", vec![], 10.0),
        ("ashlar_command_errors_total", vec![("status", "LBA Out of Range")], 33.0),
        ("ashlar_core_commands", vec![("core", "1")], 90.0),
        ("ashlar_device_info", vec![("device", "d"), ("path", "/dev/x")], 1.0),
        ("ashlar_device_space_bytes", vec![("device", "d"), ("state", "used")], 4096.0),
        ("ashlar_device_metadata_io_total", vec![("device", "d"), ("kind", "journal")], 11.0),
        ("ashlar_device_metadata_errors_total", vec![("device", "d")], 2.0),
        ("ashlar_device_writes_total", vec![("device", "d"), ("method", "fresh")], 13.0),
        ("ashlar_device_writes_total", vec![("device", "d"), ("method", "record_first")], 14.0),
        ("ashlar_device_writes_total", vec![("device", "d"), ("method", "logged")], 15.0),
        ("ashlar_device_write_log_backlog_bytes", vec![("device", "d")], 16384.0),
        ("ashlar_device_failed", vec![("device", "d")], 1.0),
        ("ashlar_oldest_degraded_seconds", vec![], 90.0),
        ("ashlar_health_status", vec![], 1.0),
        ("ashlar_health_conditions", vec![("kind", "NoLeader"), ("severity", "critical")], 0.0),
        ("ashlar_health_condition", vec![("kind", "NodeDown"), ("object", "node right")], 1.0),
        ("ashlar_control_failed", vec![], 0.0),
        ("ashlar_control_leader", vec![], 1.0),
        ("ashlar_control_term", vec![], 4.0),
        ("ashlar_control_members", vec![("role", "voter")], 3.0),
        ("ashlar_control_tolerated_failures", vec![], 1.0),
        ("ashlar_control_member_lag_entries", vec![("member", "2")], 5.0),
        ("ashlar_control_snapshots_total", vec![("direction", "received")], 2.0),
        ("ashlar_control_commit_latency_seconds_count", vec![], 2.0),
        ("ashlar_control_commit_latency_seconds_sum", vec![], 3.0),
        ("ashlar_device_errors_total", vec![("device", "d"), ("operation", "write")], 2.0),
        ("ashlar_device_latency_seconds_count", vec![("device", "d"), ("operation", "write")], 5.0),
        ("ashlar_pool_info", vec![("name", "b")], 1.0),
        ("ashlar_pool_space_bytes", vec![("state", "provisioned")], 60.0),
        ("ashlar_pool_space_bytes", vec![("state", "trash")], 20.0),
        ("ashlar_node_info", vec![("name", "left")], 1.0),
        ("ashlar_cluster_nodes", vec![("state", "unreachable")], 1.0),
        ("ashlar_cluster_volumes", vec![("state", "unavailable")], 1.0),
        ("ashlar_cluster_degraded_volumes", vec![], 1.0),
        ("ashlar_cluster_available_bytes", vec![], 30.0),
        ("ashlar_cluster_volume_locality", vec![("state", "local")], 4.0),
        ("ashlar_cluster_failovers_total", vec![], 3.0),
        ("ashlar_cluster_snapshot_aborts_total", vec![], 2.0),
        ("ashlar_credential_expiry_timestamp_seconds", vec![("credential", "csi")], 1_800_000_000.0),
        ("ashlar_project_provisioned_bytes", vec![("project", "shop")], 40.0),
        ("ashlar_project_quota_bytes", vec![("project", "shop")], 50.0),
        ("ashlar_build_info", vec![("version", env!("CARGO_PKG_VERSION"))], 1.0),
    ] {
        assert_eq!(value(&page, name, &labels), Some(expected), "{name} {labels:?}");
    }
}

#[test]
fn volume_metrics_are_exported_only_by_the_primary() {
    let page = parse(&render(snapshot()).expect("render metrics")).expect("valid OpenMetrics text");
    let id = VOLUME.to_string();
    let value =
        |name, labels: &[(&str, &str)]| value(&page, name, &[&[("volume", id.as_str())], labels].concat());
    for (name, labels, expected) in [
        ("ashlar_volume_info", vec![("name", "db")], 1.0),
        ("ashlar_volume_claim_info", vec![("pvc_namespace", "shop"), ("pvc_name", "data")], 1.0),
        ("ashlar_volume_size_bytes", vec![], 1_073_741_824.0),
        ("ashlar_volume_used_bytes", vec![], 4_194_304.0),
        ("ashlar_volume_snapshots", vec![], 24.0),
        ("ashlar_volume_snapshot_held_bytes", vec![], 536_870_912.0),
        ("ashlar_volume_last_snapshot_timestamp_seconds", vec![], 1_750_000_000.0),
        ("ashlar_volume_last_backup_timestamp_seconds", vec![("target", "s3")], 1_740_000_000.0),
        ("ashlar_volume_damaged_backups", vec![("target", "s3")], 2.0),
        ("ashlar_volume_last_backup_verification_timestamp_seconds", vec![("target", "s3")], 1_739_000_000.0),
        ("ashlar_volume_standby_timestamp_seconds", vec![], 1_730_000_000.0),
        ("ashlar_volume_health", vec![("health", "resyncing")], 1.0),
        ("ashlar_volume_replicas", vec![("state", "in_sync")], 1.0),
        ("ashlar_volume_resync_remaining_bytes", vec![], 30.0),
        ("ashlar_volume_resync_bytes_per_second", vec![], 5.0),
        ("ashlar_volume_blocks_total", vec![("event", "repaired")], 6.0),
        ("ashlar_volume_lost_bytes", vec![], 8192.0),
        ("ashlar_volume_scrub_verified_bytes_total", vec![], 2_097_152.0),
        ("ashlar_volume_operations_total", vec![("operation", "write")], 22.0),
        ("ashlar_volume_operations_total", vec![("operation", "other")], 242.0),
        ("ashlar_volume_data_bytes_total", vec![("operation", "write")], 220.0),
        ("ashlar_volume_errors_total", vec![], 44.0),
        ("ashlar_volume_commands", vec![], 99.0),
        ("ashlar_volume_throttled_seconds_total", vec![], 11.0),
        // The fast reads fall between 32 µs and 128 µs.
        ("ashlar_volume_latency_seconds_bucket", vec![("operation", "read"), ("le", "0.000032")], 0.0),
        ("ashlar_volume_latency_seconds_bucket", vec![("operation", "read"), ("le", "0.000128")], 22.0),
        ("ashlar_volume_latency_seconds_bucket", vec![("operation", "read"), ("le", "+Inf")], 33.0),
        ("ashlar_volume_latency_seconds_sum", vec![("operation", "read")], 1.1),
    ] {
        assert_eq!(value(name, &labels), Some(expected), "{name} {labels:?}");
    }
    let ids: BTreeSet<&str> = page
        .values()
        .flat_map(|family| &family.samples)
        .filter_map(|sample| Some(sample.labels.get("volume")?.as_str()))
        .collect();
    assert_eq!(ids, BTreeSet::from([id.as_str()]));
}

#[test]
fn slow_write_exemplar_is_attached_to_its_bucket() {
    let ended = UNIX_EPOCH + Duration::from_millis(1_700_000_000_500);
    let exemplar = Exemplar { trace: 0xab, latency: Duration::from_micros(90), ended };
    let exemplars = BTreeMap::from([(VOLUME.to_string(), exemplar), ("moved away".to_owned(), exemplar)]);
    let text = render(Snapshot { exemplars, ..snapshot() }).expect("render metrics");
    let lines: Vec<&str> = text.lines().filter(|line| line.contains("trace_id")).collect();
    let [line] = lines[..] else { panic!("{lines:?}") };
    assert!(line.contains("operation=\"write\"") && line.contains("le=\"0.000128\""), "{line}");
    let (_, shown) = line.split_once(" # ").expect("an exemplar follows a value");
    assert_eq!(shown, "{trace_id=\"000000000000000000000000000000ab\"} 0.00009 1700000000.500");
}

/// Enforces the cardinality and size limits stated in `docs/reference/metrics.md`.
#[test]
fn thousand_volumes_stay_within_series_and_size_limits() {
    const VOLUMES: u32 = 1000;
    let mut volumes = Vec::new();
    let mut namespaces = Vec::new();
    for number in 0..VOLUMES {
        let id = Uuid::from_u128(u128::MAX - u128::from(number));
        // Use Kubernetes-style names.
        let name = format!("pvc-{id}");
        // Only volumes with lost blocks have a series for them.
        let lost_bytes = if number % 10 == 0 { 4096 } else { 0 };
        volumes.push(VolumeStatus { id: id.to_string(), name, lost_bytes, ..volume() });
        let counts = busy();
        namespaces.push(NamespaceMetrics { counts, ..namespace(id) });
    }
    let target = Metrics { namespaces, ..Metrics::default() };
    let sample = Sample { target, ..snapshot().sample };
    let exemplar = Exemplar { trace: u128::MAX, latency: Duration::from_micros(90), ended: UNIX_EPOCH };
    let exemplars = volumes.iter().map(|volume| (volume.id.clone(), exemplar)).collect();
    let snapshots = volumes.iter().map(|volume| (volume.id.clone(), SNAPSHOTS)).collect();
    let cluster = Some(ClusterStatus { snapshots, ..cluster() });
    let text =
        render(Snapshot { sample, volumes, cluster, exemplars, ..snapshot() }).expect("render metrics");
    let series = text.lines().filter(|line| line.contains("volume=\"")).count();
    assert!(series <= 60 * VOLUMES as usize, "{series} series");
    let mut compressed = GzEncoder::new(Vec::new(), Compression::fast());
    compressed.write_all(text.as_bytes()).expect("compress metrics");
    let compressed = compressed.finish().expect("compress metrics").len();
    assert!(
        text.len() < 5_500_000 && compressed < 1_000_000,
        "{} bytes, {compressed} compressed",
        text.len()
    );
}

/// Compares types and label names too, so that an increase in cardinality is always deliberate.
#[test]
fn every_metric_is_documented_with_its_labels_and_every_documented_metric_exists() {
    let page = parse(&render(snapshot()).expect("render metrics")).expect("valid OpenMetrics text");
    let served = page.iter().map(|(name, family)| {
        let suffix = match family.kind.as_str() {
            "counter" => "_total",
            "info" => "_info",
            _ => "",
        };
        let labels = family.samples.iter().flat_map(|sample| sample.labels.keys().cloned());
        let labels: BTreeSet<String> = labels.filter(|label| label != "le").collect();
        (format!("{name}{suffix}"), (family.kind.clone(), labels))
    });
    let documented = DOCUMENT.lines().filter(|line| line.starts_with("| `ashlar_")).map(|line| {
        let mut cells = line.split(" | ");
        let mut cell = || cells.next().expect("metric, type, labels, meaning");
        let name = cell().trim_matches(['|', ' ', '`']).to_owned();
        let kind = cell().to_owned();
        // Each label is between backticks.
        let labels: BTreeSet<String> = cell().split('`').skip(1).step_by(2).map(str::to_owned).collect();
        (name, (kind, labels))
    });
    let served: BTreeMap<_, _> = served.collect();
    let documented: BTreeMap<_, _> = documented.collect();
    assert_eq!(served, documented);
}

#[test]
fn parser_rejects_invalid_expositions() {
    for (page, reason) in [
        ("x 1\n", "the page does not end with # EOF"),
        ("x 1\n# EOF\n", "a sample before any family: x 1"),
        ("# TYPE x gauge\nx 1\n# EOF\n", "x lacks help or type"),
        ("# HELP x y\n# TYPE x counter\nx 1\n# EOF\n", "x does not belong to the counter x"),
        ("# HELP x y\n# TYPE x gauge\nx{a=\"b} 1\n# EOF\n", "invalid sample: x{a=\"b} 1"),
        ("# HELP x y\n# TYPE x gauge\nx{} 1\n# EOF\n", "invalid sample: x{} 1"),
        ("# HELP x y\n# TYPE x gauge\nx 1\nx 2\n# EOF\n", "duplicate sample: x 2"),
        (
            "# HELP x y\n# TYPE x gauge\n# UNIT x seconds\nx 1\n# EOF\n",
            "x does not end in its unit, \
         seconds",
        ),
        (
            "# HELP x y\n# TYPE x histogram\nx_sum 1\nx_count 2\nx_bucket{le=\"1.0\"} \
             3\nx_bucket{le=\"+Inf\"} 2\n\
             # EOF\n",
            "buckets of x {} are not cumulative",
        ),
    ] {
        assert_eq!(parse(page).map(|_| ()), Err(reason.to_owned()));
    }
}
