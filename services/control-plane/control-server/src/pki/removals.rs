//! Protects a member that may have missed a removal or the retirement of a CA (CONTROL C28).
//!
//! Before such a member accepts a peer, it probes all others for the keys that they have revoked. The removed node is
//! among them and can lie, so a report never changes the keyring and never admits a peer that the keyring refuses. It
//! only suspends trust until the local state has caught up.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::trust::{Peer, PeerError, Trust, TrustReport};

/// Time after the last contact with a leader, or the last round of probes, at which another round is due. It is longer
/// than an election, so that a failover does not wait for a probe of the failed leader.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);

/// Reports by the key of their sender.
pub(super) type Reports = BTreeMap<String, TrustReport>;

/// What this process has learned from probes.
#[derive(Debug, Default)]
pub(super) struct Removals {
    /// A report stays until its sender replaces it, or the local state has caught up with it or removed the sender.
    reports: Mutex<Reports>,
    /// The time of the last contact with a leader, or the end of the last round.
    confirmed: Mutex<Option<Instant>>,
    round: tokio::sync::Mutex<()>,
}

impl Removals {
    pub(super) fn confirm(&self) {
        *self.confirmed.lock() = Some(Instant::now());
    }

    /// Held during a round. Lock it only on the failover runtime: a waiter that is not polled blocks those behind it.
    pub(super) fn round(&self) -> &tokio::sync::Mutex<()> {
        &self.round
    }

    /// Stores reports, replacing earlier ones of the same senders.
    pub(super) fn add_reports(&self, reports: Reports) {
        self.reports.lock().extend(reports);
    }

    pub(super) fn is_round_due(&self) -> bool {
        self.confirmed.lock().is_none_or(|confirmed| confirmed.elapsed() >= ROUND_INTERVAL)
    }

    /// Checks a peer that `trust` accepts against the reports that are ahead of `trust`.
    pub(super) fn check(&self, trust: &Trust, peer: &Peer) -> Result<(), PeerError> {
        let mut reports = self.reports.lock();
        reports.retain(|sender, report| trust.member_disk(sender).is_some() && trust.is_behind(report));
        if reports.is_empty() {
            return Ok(());
        }
        // One report suffices to refuse a peer, but it takes a majority of the other members to discard a report.
        let others = trust.member_count().saturating_sub(1);
        let is_outvoted = |key: &str| {
            reports.values().filter(|report| report.removed_keys.contains(key)).count() * 2 > others
        };
        let credible = Vec::from_iter(reports.iter().filter(|(sender, _)| !is_outvoted(sender)));
        let is_removed = |key: &str| credible.iter().any(|(_, report)| report.removed_keys.contains(key));
        // A removed node may have the CA key, so a certificate no longer proves membership.
        let is_member = credible.is_empty()
            || trust.member_disk(peer.key()).is_some()
            || credible
                .iter()
                .any(|(sender, report)| report.member_keys.contains(peer.key()) && !is_removed(sender));
        if is_member && !is_removed(peer.key()) { Ok(()) } else { Err(PeerError::Disputed) }
    }
}
