//! Prometheus metrics. Each scrape renders a sample and the status of the node as OpenMetrics text.
//!
//! Data cores update their own counters and never block on a scrape. `docs/reference/metrics.md` documents every
//! metric, and a test checks that it is complete.
//!
//! | module | contents |
//! |---|---|
//! | `cluster` | `ashlar_cluster_…` |
//! | `control` | `ashlar_control_…` |
//! | `cores` | `ashlar_core_…`, `ashlar_thread_…`, `ashlar_stage_…` |
//! | `devices` | `ashlar_device_…` |
//! | `encoding` | descriptors, labels, counters and gauges |
//! | `exemplars` | trace exemplars for volume write latency |
//! | `health` | `ashlar_health_…` |
//! | `latency` | histogram encoding |
//! | `node` | process, host connection and API metrics |
//! | `volumes` | `ashlar_volume_…` |
//! | [`server`] | `/metrics`, `/healthz` |

use std::collections::BTreeMap;
use std::fmt;

use ashlar_api::{RequestCounts, Sample};
use ashlar_control_server::metrics::MemberMetrics;
use ashlar_volume::status::{DeviceStatus, VolumeStatus};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;

mod cluster;
mod control;
mod cores;
mod devices;
mod encoding;
mod exemplars;
mod health;
mod latency;
mod node;
pub mod server;
mod volumes;

pub use exemplars::Exemplar;
pub use health::{HealthMetrics, IncidentLabels};
pub use node::{LastReload, NodeCounts};

use crate::cluster::status::ClusterStatus;

/// Prefix of every metric.
const PREFIX: &str = "ashlar";

/// Point-in-time values of all metrics.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    /// The counters of the data cores and of host I/O.
    pub sample: Sample,
    /// Process-level counters.
    pub node: NodeCounts,
    /// The volumes whose primary is this node.
    pub volumes: Vec<VolumeStatus>,
    pub devices: Vec<DeviceStatus>,
    /// Raft member metrics, if the node runs a member.
    pub member: Option<MemberMetrics>,
    /// The cluster, if the node is in one.
    pub cluster: Option<ClusterStatus>,
    /// Health conditions, if the node is in a cluster.
    pub health: Option<HealthMetrics>,
    /// Management API call counters.
    pub calls: RequestCounts,
    /// Slow-write exemplars by volume ID. Cleared if the scraper does not support them.
    pub exemplars: BTreeMap<String, Exemplar>,
}

/// Renders a snapshot in the OpenMetrics text format.
///
/// # Errors
/// Propagates formatting errors, which do not occur when writing to a `String`.
pub fn render(mut snapshot: Snapshot) -> Result<String, fmt::Error> {
    let exemplars = std::mem::take(&mut snapshot.exemplars);
    let mut registry = Registry::with_prefix(PREFIX);
    registry.register_collector(Box::new(snapshot));
    let mut text = String::new();
    encode(&mut text, &registry)?;
    if exemplars.is_empty() { Ok(text) } else { exemplars::add(&text, exemplars) }
}

impl Collector for Snapshot {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        node::encode(&mut encoder, &self.node, self.sample.payload)?;
        node::encode_connections(&mut encoder, &self.sample.target)?;
        cores::encode_threads(&mut encoder, &self.sample.threads)?;
        cores::encode(&mut encoder, &self.sample.cores)?;
        cores::encode_target(&mut encoder, &self.sample.target)?;
        cores::encode_stages(&mut encoder, &self.sample.stages)?;
        volumes::encode(&mut encoder, &self.volumes, &self.sample.target)?;
        volumes::encode_health(&mut encoder, &self.volumes, self.cluster.as_ref())?;
        if let Some(health) = &self.health {
            health::encode(&mut encoder, health)?;
        }
        devices::encode(&mut encoder, &self.devices)?;
        node::encode_calls(&mut encoder, &self.calls)?;
        if let Some(cluster) = &self.cluster {
            cluster::encode(&mut encoder, cluster)?;
        }
        if let Some(member) = &self.member {
            control::encode(&mut encoder, member)?;
        }
        Ok(())
    }
}
