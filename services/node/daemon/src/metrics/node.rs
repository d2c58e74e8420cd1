//! Process-level metrics: version, start time, configuration reloads, host connections and API calls.

use std::collections::BTreeMap;
use std::fmt;

use ashlar_api::{PayloadCounts, RequestCounts};
use ashlar_nvme::Status;
use ashlar_target::target::Metrics;
use ashlar_transfer::TransferCounts;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;

use super::encoding::{Descriptor, counter, counters, gauge};
use super::latency;

const START: Descriptor = Descriptor::seconds("start_time", "Unix time at which the node started.");
const RELOADS: Descriptor = Descriptor::count("config_reloads", "Configuration reloads, by result.");
const VALID: Descriptor = Descriptor::count(
    "config_applied",
    "1 if the most recently loaded configuration was applied, otherwise 0.",
);

const TRANSFER_PROCESSES: Descriptor =
    Descriptor::count("transfer_processes", "Processes that access backup targets.");
const TRANSFER_FAILURES: Descriptor =
    Descriptor::count("transfer_process_failures", "Transfer processes that had to be replaced, by reason.");

const PAYLOAD: Descriptor = Descriptor::bytes(
    "network_payload",
    "Volume data exchanged with hosts and nodes, by direction and class.",
);

const CONNECTIONS: Descriptor = Descriptor::count(
    "connections",
    "Host TCP connections, including those that have not completed Connect.",
);
const REFUSED: Descriptor =
    Descriptor::count("connections_refused", "Connections that were refused because a limit was reached.");
const AUTHENTICATIONS: Descriptor =
    Descriptor::count("host_authentications", "Successful DH-HMAC-CHAP transactions, one or more per queue.");
const AUTHENTICATION_FAILURES: Descriptor = Descriptor::count(
    "host_authentication_failures",
    "Hosts that were refused or disconnected for their credentials, by reason.",
);
const CONTROLLERS: Descriptor = Descriptor::count("controllers", "NVMe controllers, one per host and path.");
const ERRORS: Descriptor = Descriptor::count("command_errors", "Failed host commands, by NVMe status.");
const CALLS: Descriptor =
    Descriptor::count("api_calls", "Management API calls, by method and gRPC status code.");
const CALL_LATENCY: Descriptor =
    Descriptor::seconds("api_latency", "Time from a management API request to the start of its response.");

/// Process-level counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NodeCounts {
    /// Unix start time in seconds.
    pub start_s: u64,
    /// Reloads of a valid configuration.
    pub reloads_applied: u64,
    /// Reloads that left the previous configuration in effect.
    pub reloads_failed: u64,
    /// Result of the most recent reload.
    pub last_reload: LastReload,
    pub transfers: TransferCounts,
}

/// Result of the most recent configuration load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LastReload {
    #[default]
    Applied,
    /// The previous configuration is still in effect.
    Failed,
}

pub(super) fn encode_calls(
    encoder: &mut DescriptorEncoder<'_>,
    counts: &RequestCounts,
) -> Result<(), fmt::Error> {
    let labels = |(method, code)| [("method", method), ("code", code)];
    counters(encoder, &CALLS, counts.calls.iter().map(|(call, count)| (labels(*call), *count)))?;
    latency::encode_one(encoder, &CALL_LATENCY, &counts.latency)
}

pub(super) fn encode(
    encoder: &mut DescriptorEncoder<'_>,
    node: &NodeCounts,
    payload: PayloadCounts,
) -> Result<(), fmt::Error> {
    encoder
        .encode_descriptor("build", "Version of the running binary.", None, MetricType::Info)?
        .encode_info(&[("version", env!("CARGO_PKG_VERSION"))])?;
    gauge(encoder, &START, node.start_s)?;
    let reloads = [("applied", node.reloads_applied), ("failed", node.reloads_failed)];
    counters(encoder, &RELOADS, reloads.map(|(result, count)| ([("result", result)], count)))?;
    let applied = u64::from(node.last_reload == LastReload::Applied);
    gauge(encoder, &VALID, applied)?;
    let labels = |class, direction| [("class", class), ("direction", direction)];
    let payload = [
        (labels("hosts", "sent"), payload.hosts_sent),
        (labels("hosts", "received"), payload.hosts_received),
        (labels("background", "sent"), payload.background_sent),
        (labels("background", "received"), payload.background_received),
    ];
    counters(encoder, &PAYLOAD, payload)?;
    let TransferCounts { processes, crashes, hangs } = node.transfers;
    gauge(encoder, &TRANSFER_PROCESSES, processes)?;
    let failures = [("crashed", crashes), ("hung", hangs)];
    counters(encoder, &TRANSFER_FAILURES, failures.map(|(reason, count)| ([("reason", reason)], count)))
}

pub(super) fn encode_connections(
    encoder: &mut DescriptorEncoder<'_>,
    target: &Metrics,
) -> Result<(), fmt::Error> {
    gauge(encoder, &CONNECTIONS, target.connections as u64)?;
    counter(encoder, &REFUSED, target.refused)?;
    counter(encoder, &AUTHENTICATIONS, target.authentication.succeeded)?;
    let failures = target.authentication.failed.iter();
    let failures = failures.map(|(reason, count)| ([("reason", reason.name())], *count));
    counters(encoder, &AUTHENTICATION_FAILURES, failures)?;
    let controllers: usize = target.cores.iter().map(|core| core.queues.admin).sum();
    gauge(encoder, &CONTROLLERS, controllers as u64)?;
    let mut errors: BTreeMap<String, u64> = BTreeMap::new();
    for (status, count) in target.cores.iter().flat_map(|core| &core.counts.errors) {
        *errors.entry(status_name(*status)).or_default() += count;
    }
    let labeled = errors.iter().map(|(status, count)| ([("status", status.as_str())], *count));
    counters(encoder, &ERRORS, labeled)
}

/// Returns the name of a status for I/O commands. Fabrics commands reuse some codes with other meanings.
fn status_name(status: Status) -> String {
    status.name().map_or_else(|| status.to_string(), str::to_owned)
}
