//! Raft member metrics.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use ashlar_control::ids::MemberId;
use ashlar_control::raft::{Role, SnapshotCounts};
use ashlar_io::latency::Histogram;

use crate::plane::{ControlPlane, MemberUnavailable};
use crate::raft_driver::LocalMember;

/// Returns how many more voters can fail without losing quorum. Returns 0 unless this member is the leader.
pub fn tolerated_failures(member: &LocalMember) -> u32 {
    let voters = member.voters();
    let followers = member.followers();
    if member.status().role != Role::Leader {
        return 0;
    }
    let is_reachable = |id: &&MemberId| followers.get(id).is_none_or(|follower| follower.is_reachable);
    let spare = voters.iter().filter(is_reachable).count().saturating_sub(voters.len() / 2 + 1);
    u32::try_from(spare).unwrap_or(u32::MAX)
}

/// The state of a node's member, for metrics export.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberMetrics {
    /// The member has halted.
    Failed,
    Running(Box<RaftMetrics>),
}

/// Metrics of a running member.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RaftMetrics {
    pub is_leader: bool,
    /// Whether this member knows a leader.
    pub has_leader: bool,
    /// The current Raft term.
    pub term: u64,
    /// Number of terms started since the process started.
    pub elections: u64,
    pub voters: u64,
    pub learners: u64,
    /// Number of further voters that can fail without losing quorum. Leader only.
    pub tolerated_failures: Option<u64>,
    /// Replication lag of each peer in entries, with the name of its node. Leader only.
    pub lags: BTreeMap<MemberId, (String, u64)>,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Number of local log entries not yet applied.
    pub lag_entries: u64,
    /// Number of retained log entries.
    pub log_entries: u64,
    /// Size of the retained log.
    pub log_bytes: u64,
    /// Snapshots sent and received.
    pub snapshots: SnapshotCounts,
    /// Latency from proposal to completion.
    pub commits: Histogram,
    /// Latency of synced log writes.
    pub fsyncs: Histogram,
}

impl ControlPlane {
    /// Returns the member's metrics, or `None` if the node has no member or it does not respond.
    pub async fn metrics(&self) -> Option<MemberMetrics> {
        let raft = match self.raft() {
            Ok(raft) => raft,
            Err(MemberUnavailable::Unjoined | MemberUnavailable::Stopping) => return None,
            Err(MemberUnavailable::Failed(_)) => return Some(MemberMetrics::Failed),
        };
        let mut metrics = raft.read_local(collect_metrics).await.ok()?;
        metrics.elections = self.counters.elections.load(Ordering::Relaxed);
        metrics.commits = self.counters.commits.snapshot();
        metrics.fsyncs = self.counters.fsyncs.snapshot();
        Some(MemberMetrics::Running(Box::new(metrics)))
    }
}

fn collect_metrics(member: &LocalMember) -> RaftMetrics {
    let raft_status = member.status();
    let voters = member.voters().len() as u64;
    let log = member.log_size();
    let is_leader = raft_status.role == Role::Leader;
    let followers = member.followers();
    let name = |id| {
        member
            .state()
            .node_of_member(id)
            .map_or_else(|| format!("member {id}"), |(_, node)| node.name.clone())
    };
    let applied_index = member.applied().index;
    RaftMetrics {
        is_leader,
        has_leader: raft_status.leader.is_some(),
        term: raft_status.term,
        voters,
        learners: (member.state().members.len() as u64).saturating_sub(voters),
        tolerated_failures: is_leader.then(|| tolerated_failures(member).into()),
        lags: followers.into_iter().map(|(id, follower)| (id, (name(id), follower.lag_entries))).collect(),
        applied_index,
        lag_entries: member.last_index().saturating_sub(applied_index),
        log_entries: log.entries,
        log_bytes: log.bytes,
        snapshots: member.snapshot_counts(),
        ..RaftMetrics::default()
    }
}
