//! Adds connected hosts and I/O counters to volume status.

use std::collections::BTreeMap;

use ashlar_proto::v1::{Volume, VolumeLoad};
use ashlar_target::Target;
use ashlar_target::target::NamespaceMetrics;
use ashlar_volume::status::VolumeStatus;

use super::status_to_proto;
use crate::storage::Storage;

fn load(namespace: &NamespaceMetrics) -> VolumeLoad {
    let counts = &namespace.counts;
    let ([reads, writes, ..], [read_bytes, written_bytes, ..]) = (counts.operations, counts.bytes);
    let (reads_ns, writes_ns) = (counts.read_latency.sum_ns, counts.write_latency.sum_ns);
    VolumeLoad { reads, writes, read_bytes, written_bytes, reads_ns, writes_ns }
}

/// Converts the status of locally served volumes to API form, including connected hosts and load.
pub(crate) async fn with_usage(volumes: Vec<VolumeStatus>, target: &Target<Storage>) -> Vec<Volume> {
    if volumes.is_empty() {
        // Avoid a round trip to the cores.
        return Vec::new();
    }
    let metrics = target.metrics();
    let by_volume =
        metrics.namespaces.iter().filter_map(|namespace| Some((namespace.volume?.to_string(), namespace)));
    let by_volume: BTreeMap<String, &NamespaceMetrics> = by_volume.collect();
    // Unresponsive cores are reported by the health check.
    let connected = target.connected().await.unwrap_or_default();
    let convert = |status: VolumeStatus| {
        let volume = status_to_proto(status);
        let Some(namespace) = by_volume.get(&volume.uid) else { return volume };
        let hosts = connected.iter().filter(|(subsystem, _)| *subsystem == namespace.subsystem);
        let connected_host_nqns = hosts.map(|(_, host)| host.to_string()).collect();
        Volume { connected_host_nqns, load: Some(load(namespace)), ..volume }
    };
    volumes.into_iter().map(convert).collect()
}
