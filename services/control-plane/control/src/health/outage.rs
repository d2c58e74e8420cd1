//! Reconstructs a loss of the quorum after it has ended (CONTROL C88).
//!
//! Nothing can be recorded without a quorum. But each node reports how long it last had no leader, and the cluster had
//! none for at most the shortest of those times. A node that has started since then knows no such time. If all have,
//! the whole cluster was down.

use std::time::Duration;

use super::incident_record::{IncidentNotice, IncidentPhase, IncidentRecord};
use super::key::Object;
use super::kind::{Kind, Severity};
use super::observation::Observation;
use crate::report::LeaderGap;
use crate::state::{EventKind, NodeChange};

/// A shorter time without a leader is an ordinary election.
const OUTAGE_MS_MIN: u64 = 10_000;

/// The part of an outage's notice that depends on who has witnessed it.
struct Account {
    began_ms: u64,
    summary: &'static str,
    cause: String,
    impact: &'static str,
}

impl Observation {
    /// Returns the latest time that this node has spent without a leader, once it is reporting.
    pub(super) fn leader_gap(&self) -> Option<LeaderGap> {
        let (node, _) = self.state.node_of_member(self.local)?;
        self.reports.latest(node).map(|(report, _)| report.summary.leader_gap)
    }

    /// Returns the outage before this member's term as leader, which began `leading_for` ago, unless there was none or
    /// it has been recorded. The other nodes must have had time to report.
    pub(crate) fn unrecorded_outage(&self, leading_for: Duration) -> Option<IncidentRecord> {
        let ended_ms = self.now_ms.saturating_sub(leading_for.as_millis() as u64);
        let Account { began_ms, summary, cause, impact } = self.account_of_outage(ended_ms)?;
        let notice = IncidentNotice {
            id: self.state.past_incidents.last_id.next(),
            phase: IncidentPhase::Ended,
            severity: Severity::Critical,
            is_planned: false,
            kind: Kind::NoLeader.name().to_owned(),
            began_ms,
            lasted_s: (ended_ms - began_ms) / 1000,
            summary: summary.to_owned(),
            cause,
            impact: impact.to_owned(),
            activity: String::new(),
            remedy: String::new(),
        };
        Some(IncidentRecord {
            notice,
            object: Object::Cluster,
            subject: Object::Cluster.describe(&self.state),
        })
    }

    fn account_of_outage(&self, ended_ms: u64) -> Option<Account> {
        let recorded_ms = self.state.past_incidents.outage_recorded_ms;
        let start_of = |gap: LeaderGap| ended_ms.saturating_sub(gap.seconds.saturating_mul(1000));
        let mut witnessed_ms = None;
        let mut restarted = Vec::new();
        for (id, node) in &self.state.nodes {
            let Some(gap) = self.view().report(*id).map(|report| report.summary.leader_gap) else { continue };
            if gap.is_since_start {
                restarted.push(node.name.as_str());
            } else {
                witnessed_ms = witnessed_ms.max(Some(start_of(gap)));
            }
        }
        let Some(witnessed_ms) = witnessed_ms else {
            let began_ms = start_of(self.leader_gap()?);
            return (began_ms > recorded_ms && self.has_restarted()).then(|| Account {
                began_ms,
                summary: "all nodes were down",
                cause: "for how long is unknown; the time given is from the start of the new leader"
                    .to_owned(),
                impact: "there was no quorum, and all volumes were unavailable",
            });
        };
        let began_ms = witnessed_ms.max(recorded_ms);
        let cause = match restarted.as_slice() {
            [] => "the nodes could not reach each other, or too many were down".to_owned(),
            [name] => format!("node {name} was down, and has been started again"),
            names => {
                format!("{} nodes were down, including {}", names.len(), names[..2].join(" and "))
            }
        };
        (ended_ms.saturating_sub(began_ms) >= OUTAGE_MS_MIN).then_some(Account {
            began_ms,
            summary: "the control plane had no quorum",
            cause,
            impact: "changes and failovers were blocked, and volumes that needed the missing nodes were unavailable",
        })
    }

    /// Tells a restart of this node from the creation of the cluster.
    fn has_restarted(&self) -> bool {
        let Some((_, local)) = self.state.node_of_member(self.local) else { return false };
        self.state.events.values().any(|event| {
            matches!(&event.kind, EventKind::Node { node, change: NodeChange::Started } if *node == local.name)
        })
    }
}
