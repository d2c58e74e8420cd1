//! Sends and receives node reports (CONTROL C16).

use super::envelope::{Body, Priority};
use super::member::Member;
use super::report_exchange::Message;
use super::settings::TICK;
use super::storage::Storage;
use super::validation::MessageError;
use crate::ids::{MemberId, NodeId};
use crate::rebuild::RebuildOutlook;
use crate::report::{NodeReport, Reports};

impl<S: Storage> Member<S> {
    /// Replaces the local node's report. A change is sent to all members on the next tick.
    pub fn submit_report(&mut self, node: NodeId, mut report: NodeReport) {
        report.summary.followers = self.followers();
        report
            .summary
            .followers
            .retain(|_, status| !status.is_reachable || status.diverged || status.lag_entries > 0);
        report.summary.rebuild_outlook = self.exchange.rebuild_outlook.clone();
        report.summary.silent_peers = self.exchange.silent_peers.nodes();
        report.summary.silent_peers.remove(&node);
        report.summary.leader_gap = self.exchange.leader_watch.gap();
        self.exchange.reports.insert(node, report.clone());
        self.exchange.submitted = Some((node, report));
    }

    /// Sets the outlook that the following local reports carry.
    pub(crate) fn set_rebuild_outlook(&mut self, outlook: RebuildOutlook) {
        self.exchange.rebuild_outlook = outlook;
    }

    /// Returns the latest report of each node.
    pub fn reports(&self) -> &Reports {
        &self.exchange.reports
    }

    pub(super) fn tick_reports(&mut self) {
        self.exchange.reports.advance(TICK, |node| self.state.nodes.contains_key(&node));
        self.exchange.silent_peers.advance(TICK, &self.state, &self.exchange.reports);
        let status = self.status();
        self.exchange.leader_watch.advance(TICK, status.leader.map(|_| status.term));
        self.exchange.sent_age = self.exchange.sent_age.saturating_add(TICK);
        if self.is_in_large_cluster() {
            self.exchange.discard_repetition();
        }
        let Some(update) = self.exchange.next_update(self.starts) else { return };
        self.exchange.applied.retain(|member, _| self.state.members.contains_key(member));
        let requesters = std::mem::take(&mut self.exchange.requesters);
        let peers = self.state.members.keys().copied().filter(|id| *id != self.identity.id);
        let (full, partial): (Vec<_>, Vec<_>) = peers.partition(|id| requesters.contains(id));
        if !full.is_empty() {
            self.send_report(&full, &Message::Update(Box::new(self.exchange.full_update(&update))));
        }
        self.send_report(&partial, &Message::Update(Box::new(update)));
    }

    pub(super) fn receive_report(&mut self, from: MemberId, bytes: &[u8]) -> Result<(), MessageError> {
        match serde_json::from_slice(bytes).map_err(|_| MessageError::Invalid("malformed node report"))? {
            Message::FullUpdateRequest => {
                self.exchange.requesters.insert(from);
            }
            Message::Update(update) => {
                if !self.exchange.apply(from, *update) {
                    self.send_report(&[from], &Message::FullUpdateRequest);
                }
            }
        }
        Ok(())
    }

    fn send_report(&mut self, recipients: &[MemberId], message: &Message) {
        match serde_json::to_vec(message) {
            Ok(bytes) => {
                for &to in recipients {
                    self.send(to, Priority::Bulk, Body::Report(bytes.clone()));
                }
            }
            Err(error) => tracing::error!(%error, "failed to encode node report"),
        }
    }
}
