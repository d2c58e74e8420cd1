//! Delivers each node's report to all members (CONTROL C16).
//!
//! An update carries the node's summary and the volumes that changed since the previous update. A receiver that has
//! missed a change requests a full update, and its copy ages faster until that arrives. Updates are sent only when the
//! agent submits a report, so the report of a node whose agent is stuck becomes stale although its member is running.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};

use super::leader_watch::LeaderWatch;
use super::silent_peers::SilentPeers;
use crate::ids::{MemberId, NodeId, VolumeId};
use crate::rebuild::RebuildOutlook;
use crate::report::{NodeReport, NodeSummary, Reports, VolumeReport};

/// Minimum time between two identical reports in a large cluster, whose traffic grows with the square of its size.
/// Every second periodic report is then sent, so one lost update does not make a report stale.
const REPETITION_DELAY: Duration = Duration::from_millis(1500);

/// Orders the updates of a member: the number of its starts, and a counter.
type Sequence = (u64, u64);

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Message {
    Update(Box<Update>),
    FullUpdateRequest,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Update {
    node: NodeId,
    sequence: Sequence,
    /// The last update that changed a volume, or `None` if `volumes` is complete.
    base: Option<Sequence>,
    summary: NodeSummary,
    /// `None` removes an entry.
    volumes: BTreeMap<VolumeId, Option<VolumeReport>>,
}

#[derive(Debug, Default)]
pub(super) struct ReportExchange {
    pub(super) reports: Reports,
    /// The local report to send on the next tick.
    pub(super) submitted: Option<(NodeId, NodeReport)>,
    /// Added to the local report while this member leads.
    pub(super) rebuild_outlook: RebuildOutlook,
    pub(super) silent_peers: SilentPeers,
    pub(super) leader_watch: LeaderWatch,
    /// The last local report that was sent, and the number of reports sent.
    sent: NodeReport,
    sent_count: u64,
    /// The time since `sent` was sent.
    pub(super) sent_age: Duration,
    /// The base of the next update.
    base: Option<Sequence>,
    /// Members whose next update must be a full one.
    pub(super) requesters: BTreeSet<MemberId>,
    /// The last update applied from each member.
    pub(super) applied: BTreeMap<MemberId, Sequence>,
}

impl ReportExchange {
    /// Discards the submitted report if it repeats a recent one, and no member waits for a full update.
    pub(super) fn discard_repetition(&mut self) {
        if self.sent_age < REPETITION_DELAY && self.requesters.is_empty() {
            self.submitted.take_if(|(_, report)| *report == self.sent);
        }
    }

    /// Returns the update for the submitted report, if there is one.
    pub(super) fn next_update(&mut self, starts: u64) -> Option<Update> {
        let (node, report) = self.submitted.take()?;
        let changes = self.sent.volumes.diff(&report.volumes).map(|change| match change {
            DiffItem::Add(id, volume) | DiffItem::Update { new: (id, volume), .. } => {
                (*id, Some(volume.clone()))
            }
            DiffItem::Remove(id, _) => (*id, None),
        });
        let volumes: BTreeMap<_, _> = changes.collect();
        self.sent_count += 1;
        let sequence = (starts, self.sent_count);
        let base = self.base;
        if base.is_none() || !volumes.is_empty() {
            self.base = Some(sequence);
        }
        self.sent = report;
        self.sent_age = Duration::ZERO;
        Some(Update { node, sequence, base, summary: self.sent.summary.clone(), volumes })
    }

    /// Converts the latest update to a full one.
    pub(super) fn full_update(&self, latest: &Update) -> Update {
        let volumes = self.sent.volumes.iter().map(|(id, volume)| (*id, Some(volume.clone()))).collect();
        Update { base: None, volumes, summary: latest.summary.clone(), ..*latest }
    }

    /// Applies an update. Returns false if a full update is needed.
    pub(super) fn apply(&mut self, from: MemberId, update: Update) -> bool {
        let applied = self.applied.get(&from).copied();
        if applied >= Some(update.sequence) {
            return true;
        }
        let volumes = match self.reports.latest(update.node) {
            _ if update.base.is_none() => Default::default(),
            Some((report, _)) if applied >= update.base => report.volumes.clone(),
            _ => {
                self.reports.record_missed_update(update.node);
                return false;
            }
        };
        let mut report = NodeReport { summary: update.summary, volumes };
        for (id, volume) in update.volumes {
            report.set_volume(id, volume);
        }
        self.reports.insert(update.node, report);
        self.applied.insert(from, update.sequence);
        true
    }
}

#[cfg(test)]
mod tests {
    use ashlar_io::PrimaryEpoch;
    use uuid::Uuid;

    use super::*;
    use crate::fixture::id;
    use crate::raft::TICK;
    use crate::report::REPORT_INTERVAL;

    const NODE: NodeId = NodeId(Uuid::nil());
    const SENDER: MemberId = MemberId(1);

    fn open(
        sender: &mut ReportExchange,
        volumes: std::ops::Range<u128>,
        epoch: Option<PrimaryEpoch>,
    ) -> Update {
        let mut report = sender.sent.clone();
        for volume in volumes {
            report.update_volume(VolumeId(id(volume)), |volume| volume.open_epoch = epoch)
        }
        sender.submitted = Some((NODE, report));
        sender.next_update(1).expect("a report was submitted")
    }

    #[test]
    fn update_size_does_not_depend_on_the_number_of_volumes() {
        let mut sender = ReportExchange::default();
        let mut receiver = ReportExchange::default();
        assert!(receiver.apply(SENDER, open(&mut sender, 0..10_000, Some(PrimaryEpoch(1)))));
        for (volumes, epoch) in
            [(0..10_000, Some(PrimaryEpoch(1))), (7..8, Some(PrimaryEpoch(2))), (8..9, None)]
        {
            let update = open(&mut sender, volumes, epoch);
            assert!(serde_json::to_vec(&update).expect("encode update").len() < 1000);
            assert!(receiver.apply(SENDER, update));
            assert_eq!(receiver.reports.latest(NODE).map(|(report, _)| report), Some(&sender.sent));
        }
    }

    #[test]
    fn only_recent_repetitions_that_nobody_has_requested_are_discarded() {
        let mut sender = ReportExchange::default();
        let resubmit = |sender: &mut ReportExchange, index_percent| {
            let mut report = sender.sent.clone();
            report.summary.index_percent = index_percent;
            sender.submitted = Some((NODE, report));
            sender.discard_repetition();
            sender.next_update(1).is_some()
        };
        assert_eq!([1, 1, 2].map(|percent| resubmit(&mut sender, percent)), [true, false, true]);
        sender.sent_age = REPETITION_DELAY;
        assert_eq!([2, 2].map(|percent| resubmit(&mut sender, percent)), [true, false]);
        sender.requesters.insert(SENDER);
        assert!(resubmit(&mut sender, 2));
    }

    #[test]
    fn report_keeps_aging_after_a_lost_change_until_a_full_update_arrives() {
        let mut sender = ReportExchange::default();
        let mut receiver = ReportExchange::default();
        assert!(receiver.apply(SENDER, open(&mut sender, 0..2, Some(PrimaryEpoch(1)))));
        open(&mut sender, 0..0, None);
        assert!(receiver.apply(SENDER, open(&mut sender, 0..0, None)), "the lost update had no changes");
        let delayed = open(&mut sender, 0..2, Some(PrimaryEpoch(2)));
        let latest = open(&mut sender, 0..1, None);
        receiver.reports.advance(TICK, |_| true);
        assert!(!receiver.apply(SENDER, latest.clone()));
        assert_eq!(receiver.reports.latest(NODE).map(|(_, age)| age), Some(TICK + REPORT_INTERVAL));
        assert!(receiver.apply(SENDER, sender.full_update(&latest)));
        assert!(receiver.apply(SENDER, delayed));
        assert_eq!(receiver.reports.latest(NODE), Some((&sender.sent, Default::default())));
    }

    /// A renamed field would silently take its default during a rolling upgrade.
    #[test]
    fn golden_update_round_trips() {
        let text = include_str!("golden/report.json");
        let message: Message = serde_json::from_str(text).expect("decode update");
        let golden: serde_json::Value = serde_json::from_str(text).expect("parse JSON");
        assert_eq!(serde_json::to_value(&message).expect("encode update"), golden);
    }
}
