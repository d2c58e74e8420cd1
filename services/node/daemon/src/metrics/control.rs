//! Metrics of the node's Raft member.

use std::fmt;

use ashlar_control_server::metrics::{MemberMetrics, RaftMetrics};
use prometheus_client::encoding::DescriptorEncoder;

use super::encoding::{Descriptor, counter, counters, gauge, gauges};
use super::latency;

const FAILED: Descriptor =
    Descriptor::count("control_failed", "1 if the Raft member on this node has stopped after a fatal error.");
const LEADER: Descriptor = Descriptor::count("control_leader", "1 if this member is the Raft leader.");
const LEADER_KNOWN: Descriptor =
    Descriptor::count("control_leader_known", "1 if this member knows the current leader.");
const TERM: Descriptor = Descriptor::count("control_term", "Current Raft term.");
const ELECTIONS: Descriptor =
    Descriptor::count("control_elections", "Raft terms started since the process started.");
const MEMBERS: Descriptor = Descriptor::count("control_members", "Number of Raft members, by role.");
const TOLERATED: Descriptor = Descriptor::count(
    "control_tolerated_failures",
    "Additional voter failures that the quorum can tolerate (leader only).",
);
const MEMBER_LAG: Descriptor = Descriptor::count(
    "control_member_lag_entries",
    "Log entries not yet replicated to a member (leader only).",
);
const APPLIED: Descriptor =
    Descriptor::count("control_applied_index", "Index of the last applied log entry.");
const LAG: Descriptor =
    Descriptor::count("control_lag_entries", "Log entries not yet applied to the state machine.");
const LOG_ENTRIES: Descriptor =
    Descriptor::count("control_log_entries", "Number of retained Raft log entries.");
const LOG_SIZE: Descriptor = Descriptor::bytes("control_log", "Size of the retained Raft log.");
const COMMITS: Descriptor =
    Descriptor::seconds("control_commit_latency", "Time from proposing a command to its result.");
const FSYNCS: Descriptor =
    Descriptor::seconds("control_fsync_latency", "Latency of durable Raft log writes.");
const SNAPSHOTS: Descriptor = Descriptor::count("control_snapshots", "Raft snapshots sent and received.");

pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, member: &MemberMetrics) -> Result<(), fmt::Error> {
    match member {
        MemberMetrics::Failed => gauge(encoder, &FAILED, 1_u64),
        MemberMetrics::Running(metrics) => {
            gauge(encoder, &FAILED, 0_u64)?;
            encode_membership(encoder, metrics)?;
            encode_log(encoder, metrics)
        }
    }
}

fn encode_membership(encoder: &mut DescriptorEncoder<'_>, metrics: &RaftMetrics) -> Result<(), fmt::Error> {
    gauge(encoder, &LEADER, u64::from(metrics.is_leader))?;
    gauge(encoder, &LEADER_KNOWN, u64::from(metrics.has_leader))?;
    gauge(encoder, &TERM, metrics.term)?;
    counter(encoder, &ELECTIONS, metrics.elections)?;
    let members = [("voter", metrics.voters), ("learner", metrics.learners)];
    gauges(encoder, &MEMBERS, members.map(|(role, count)| ([("role", role)], count)))?;
    if let Some(tolerated) = metrics.tolerated_failures {
        gauge(encoder, &TOLERATED, tolerated)?;
    }
    let lags: Vec<_> = metrics.lags.iter().map(|(member, lag)| (member.to_string(), lag)).collect();
    gauges(
        encoder,
        &MEMBER_LAG,
        lags.iter()
            .map(|(member, (name, lag))| ([("member", member.as_str()), ("name", name.as_str())], *lag)),
    )
}

fn encode_log(encoder: &mut DescriptorEncoder<'_>, metrics: &RaftMetrics) -> Result<(), fmt::Error> {
    gauge(encoder, &APPLIED, metrics.applied_index)?;
    gauge(encoder, &LAG, metrics.lag_entries)?;
    gauge(encoder, &LOG_ENTRIES, metrics.log_entries)?;
    gauge(encoder, &LOG_SIZE, metrics.log_bytes)?;
    for (name, times) in [(&COMMITS, &metrics.commits), (&FSYNCS, &metrics.fsyncs)] {
        latency::encode_one(encoder, name, times)?;
    }
    let snapshots = [("sent", metrics.snapshots.sent), ("received", metrics.snapshots.received)];
    counters(encoder, &SNAPSHOTS, snapshots.map(|(direction, count)| ([("direction", direction)], count)))
}
