//! Volume metrics: health, replication and host I/O.
//!
//! The number of series per volume is fixed, regardless of replica, segment and core counts. A test enforces the bound.

use std::collections::BTreeMap;
use std::fmt;

use ashlar_control::projects::QualifiedName;
use ashlar_control::volumes::VolumeHealth;
use ashlar_target::target::{Metrics, NamespaceMetrics};
use ashlar_volume::status::VolumeStatus;
use prometheus_client::encoding::DescriptorEncoder;

use super::encoding::{Descriptor, Labels, counters, gauge, gauges, infos};
use super::latency;
use crate::cluster::status::ClusterStatus;

const INFO: Descriptor = Descriptor::count("volume", "ID, name and project of a volume.");
const SIZE: Descriptor = Descriptor::bytes("volume_size", "Provisioned size of a volume.");
const USED: Descriptor =
    Descriptor::bytes("volume_used", "Space used by one replica, counting the segments stored on this node.");
const HEALTH: Descriptor =
    Descriptor::count("volume_health", "Always 1; the health label is the current health of the volume.");
const REPLICAS: Descriptor = Descriptor::count(
    "volume_replicas",
    "Desired replica count, and the lowest in-sync count of any segment.",
);
const RESYNC: Descriptor = Descriptor::bytes("volume_resync_remaining", "Estimated bytes left to resync.");
const RESYNC_RATE: Descriptor = Descriptor::count(
    "volume_resync_bytes_per_second",
    "Average rate of running resyncs since they started.",
);
const OLDEST_DEGRADED: Descriptor = Descriptor::seconds(
    "oldest_degraded",
    "Longest time for which this node has seen a replica out of sync.",
);
const BLOCKS: Descriptor = Descriptor::count(
    "volume_blocks",
    "Blocks found corrupted, blocks repaired, and reads of unrecoverable blocks.",
);
const LOST: Descriptor =
    Descriptor::bytes("volume_lost", "Size of the blocks that are known to have no valid replica.");
const SCRUB_VERIFIED: Descriptor =
    Descriptor::bytes("volume_scrub_verified", "Replica data verified by scrubs.");
const LAST_SCRUB: Descriptor = Descriptor::seconds(
    "volume_last_scrub_timestamp",
    "Unix time at which the last scrub finished, or 0 if none has.",
);
const OPERATIONS: Descriptor =
    Descriptor::count("volume_operations", "Completed host commands, including failed ones.");
const DATA: Descriptor = Descriptor::bytes("volume_data", "Data transferred by successful reads and writes.");
const ERRORS: Descriptor = Descriptor::count("volume_errors", "Failed host commands.");
const COMMANDS: Descriptor =
    Descriptor::count("volume_commands", "Host commands in flight (current queue depth).");
const THROTTLED: Descriptor =
    Descriptor::seconds("volume_throttled", "Time that host commands waited for the volume's I/O limits.");
const LATENCY: Descriptor = Descriptor::seconds(
    "volume_latency",
    "Host command latency, from arrival to completion, including the wait for I/O limits.",
);

pub(super) fn encode(
    encoder: &mut DescriptorEncoder<'_>,
    volumes: &[VolumeStatus],
    target: &Metrics,
) -> Result<(), fmt::Error> {
    let names = volumes.iter().map(|volume| {
        let project = QualifiedName::parse(&volume.name).project.to_owned();
        [("volume", volume.id.clone()), ("name", volume.name.clone()), ("project", project)]
    });
    infos(encoder, &INFO, names)?;
    gauges(encoder, &SIZE, volumes.iter().map(|volume| (volume_label(volume), volume.provisioned_bytes)))?;
    encode_replicas(encoder, volumes)?;
    encode_blocks(encoder, volumes)?;
    // The target also has namespaces for volumes whose primary is another node. They have no metrics here.
    let namespaces: BTreeMap<String, &NamespaceMetrics> =
        target.namespaces.iter().map(|namespace| (namespace.uuid.to_string(), namespace)).collect();
    let served: Vec<_> = volumes
        .iter()
        .filter_map(|volume| Some((volume.id.as_str(), *namespaces.get(&volume.id)?)))
        .collect();
    encode_commands(encoder, &served)
}

/// Expands each volume into one series per value of a second label.
fn by_label<'a, const N: usize>(
    volumes: &'a [VolumeStatus],
    label: &'static str,
    values: impl Fn(&VolumeStatus) -> [(&'static str, u64); N] + 'a,
) -> impl Iterator<Item = (Labels<'a, 2>, u64)> {
    volumes.iter().flat_map(move |volume| {
        values(volume).map(|(value, count)| ([("volume", volume.id.as_str()), (label, value)], count))
    })
}

fn volume_label(volume: &VolumeStatus) -> Labels<'_, 1> {
    [("volume", volume.id.as_str())]
}

pub(super) fn encode_health(
    encoder: &mut DescriptorEncoder<'_>,
    volumes: &[VolumeStatus],
    cluster: Option<&ClusterStatus>,
) -> Result<(), fmt::Error> {
    let find = |id: &String| {
        let cluster = cluster?;
        cluster.volumes.get(id).or(cluster.hidden_volumes.get(id))
    };
    let health = |id: &String| match find(id) {
        Some(VolumeHealth::Healthy) => "healthy",
        Some(VolumeHealth::Resyncing) => "resyncing",
        Some(VolumeHealth::Degraded) => "degraded",
        Some(VolumeHealth::Unavailable) => "unavailable",
        Some(VolumeHealth::Unknown) | None => "unknown",
    };
    let labels =
        volumes.iter().map(|volume| [("volume", volume.id.as_str()), ("health", health(&volume.id))]);
    gauges(encoder, &HEALTH, labels.map(|labels| (labels, 1_u64)))
}

fn encode_replicas(encoder: &mut DescriptorEncoder<'_>, volumes: &[VolumeStatus]) -> Result<(), fmt::Error> {
    gauges(encoder, &USED, volumes.iter().map(|volume| (volume_label(volume), volume.used_bytes)))?;
    let replicas = by_label(volumes, "state", |volume| {
        [("desired", volume.replica_count), ("in_sync", volume.replicas_in_sync)]
    });
    gauges(encoder, &REPLICAS, replicas)?;
    let remaining = volumes.iter().map(|volume| {
        let remaining =
            volume.replicas.iter().map(|replica| replica.total_bytes.saturating_sub(replica.done_bytes));
        (volume_label(volume), remaining.sum::<u64>())
    });
    gauges(encoder, &RESYNC, remaining)?;
    let rates = volumes.iter().map(|volume| {
        (volume_label(volume), volume.replicas.iter().map(|replica| replica.bytes_per_s).sum::<f64>())
    });
    gauges(encoder, &RESYNC_RATE, rates)?;
    let degraded =
        volumes.iter().flat_map(|volume| &volume.replicas).filter_map(|replica| replica.degraded_s);
    gauge(encoder, &OLDEST_DEGRADED, degraded.fold(0.0, f64::max))
}

fn encode_blocks(encoder: &mut DescriptorEncoder<'_>, volumes: &[VolumeStatus]) -> Result<(), fmt::Error> {
    let blocks = by_label(volumes, "event", |volume| {
        [
            ("corrupted", volume.corrupted_blocks),
            ("repaired", volume.repaired_blocks),
            ("lost", volume.lost_blocks),
        ]
    });
    counters(encoder, &BLOCKS, blocks)?;
    let damaged = volumes.iter().filter(|volume| volume.lost_bytes > 0);
    gauges(encoder, &LOST, damaged.map(|volume| (volume_label(volume), volume.lost_bytes)))?;
    let verified = volumes.iter().map(|volume| (volume_label(volume), volume.scrub.verified_bytes));
    counters(encoder, &SCRUB_VERIFIED, verified)?;
    let ended = volumes.iter().map(|volume| (volume_label(volume), volume.scrub.ended_s.unwrap_or(0)));
    gauges(encoder, &LAST_SCRUB, ended)
}

fn encode_commands(
    encoder: &mut DescriptorEncoder<'_>,
    served: &[(&str, &NamespaceMetrics)],
) -> Result<(), fmt::Error> {
    let labels = |&id, operation| [("volume", id), ("operation", operation)];
    let operations = served.iter().flat_map(|(id, namespace)| {
        let [read, write, flush, others @ ..] = namespace.counts.operations;
        [("read", read), ("write", write), ("flush", flush), ("other", others.iter().sum())]
            .map(|(operation, count)| (labels(id, operation), count))
    });
    counters(encoder, &OPERATIONS, operations)?;
    let transferred = served.iter().flat_map(|(id, namespace)| {
        let [read, write, ..] = namespace.counts.bytes;
        [("read", read), ("write", write)].map(|(operation, bytes)| (labels(id, operation), bytes))
    });
    counters(encoder, &DATA, transferred)?;
    let errors = served.iter().map(|(id, namespace)| {
        let errors = namespace.counts.errors.iter().map(|(_, count)| count);
        ([("volume", *id)], errors.sum::<u64>())
    });
    counters(encoder, &ERRORS, errors)?;
    let commands = served.iter().map(|(id, namespace)| ([("volume", *id)], namespace.counts.in_flight));
    gauges(encoder, &COMMANDS, commands)?;
    let throttled =
        served.iter().map(|(id, namespace)| ([("volume", *id)], namespace.counts.throttled.as_secs_f64()));
    counters(encoder, &THROTTLED, throttled)?;
    let latencies = served.iter().flat_map(|(id, namespace)| {
        let counts = &namespace.counts;
        [("read", counts.read_latency), ("write", counts.write_latency)]
            .map(|(operation, latency)| (labels(id, operation), latency))
    });
    latency::encode(encoder, &LATENCY, latencies)
}
