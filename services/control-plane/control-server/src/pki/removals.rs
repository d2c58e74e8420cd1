//! Protects a member that may have missed a removal or the retirement of a CA (CONTROL C28).
//!
//! Before such a member accepts a peer, it probes all others for the keys that they have revoked. The removed node is
//! among them and can lie, so a report never changes the keyring and never admits a peer that the keyring refuses. It
//! only suspends trust until the local state has caught up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ashlar_control::ids::DiskId;
use ashlar_control::state::CaGeneration;
use ashlar_proto::control::v1::member_service_client::MemberServiceClient;
use ashlar_proto::control::v1::{ProbeRequest, ProbeResponse};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::trust::Trust;
use super::{Peer, PeerError, Pki};
use crate::dialer::Dialer;
use crate::peer_discovery::resolve;
use crate::plane::ControlPlane;

/// Time after the last contact with a leader, or the last round of probes, at which another round is due. It is longer
/// than an election, so that a failover does not wait for a probe of the failed leader.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);

/// Timeout for a round. It is shorter than the timeouts of the calls that wait for it.
const ROUND_TIMEOUT: Duration = Duration::from_millis(1500);

/// Time left to the remaining members once a majority has reported nothing new.
const MINORITY_TIMEOUT: Duration = Duration::from_millis(250);

/// Whom a member claims to trust. Keys are given by their fingerprints.
#[derive(Debug, Clone, Default)]
pub(crate) struct TrustReport {
    pub(crate) member_keys: BTreeSet<String>,
    pub(crate) removed_keys: BTreeSet<String>,
    pub(crate) oldest_ca: CaGeneration,
}

impl From<ProbeResponse> for TrustReport {
    fn from(response: ProbeResponse) -> Self {
        Self {
            member_keys: response.member_keys.into_iter().collect(),
            removed_keys: response.removed_keys.into_iter().collect(),
            oldest_ca: CaGeneration(response.oldest_ca_generation),
        }
    }
}

/// Reports by the key of their sender.
pub(super) type Reports = BTreeMap<String, TrustReport>;

/// What this process has learned from probes.
#[derive(Debug, Default)]
pub(super) struct Removals {
    /// A report stays until its sender replaces it, or the local state has caught up with it or removed the sender.
    reports: Mutex<Reports>,
    /// The time of the last contact with a leader, or the end of the last round.
    confirmed: Mutex<Option<Instant>>,
    /// Held during a round.
    round: Arc<tokio::sync::Mutex<()>>,
}

impl Removals {
    fn confirm(&self) {
        *self.confirmed.lock() = Some(Instant::now());
    }

    fn is_round_due(&self) -> bool {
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

impl Pki {
    /// Returns whom this node trusts, according to its own state.
    pub(crate) fn trust_report(&self) -> TrustReport {
        self.active().map(|active| active.keyring.trust.report()).unwrap_or_default()
    }

    /// Waits for the round of probes that is in progress, if any.
    pub(crate) async fn wait_for_probes(&self) {
        drop(self.removals.round.lock().await);
    }

    /// Checks a peer against the keyring and the reports of other members.
    pub(super) fn check(&self, peer: &Peer) -> Result<(), PeerError> {
        let active = self.active().ok_or(PeerError::Untrusted)?;
        active.keyring.trust.check(peer)?;
        self.removals.check(&active.keyring.trust, peer)
    }

    /// Stores the reports of a round, and closes the connections that they dispute.
    pub(super) fn add_reports(&self, reports: Reports) {
        self.removals.reports.lock().extend(reports);
        self.connections.close_untrusted(|peer| self.check(peer));
    }
}

impl ControlPlane {
    /// Checks that no member has reported the removal of `peer`. Probes the members first if this one has just started
    /// or has lost contact with the leader.
    ///
    /// # Errors
    /// Fails if the peer is not trusted, or its membership is disputed.
    pub async fn confirm_peer(self: &Arc<Self>, peer: &Peer) -> Result<(), Status> {
        Arc::clone(self).probe_removals_if_due().await;
        Ok(self.pki.check(peer)?)
    }

    /// Checks the sender of a Raft message, and records the contact if there is a leader.
    ///
    /// # Errors
    /// Fails like [`Self::confirm_peer`] and [`Self::check_peer`].
    pub async fn check_raft_sender(self: &Arc<Self>, peer: &Peer, disk: DiskId) -> Result<(), Status> {
        self.confirm_peer(peer).await?;
        self.check_peer(peer, disk)?;
        if self.raft().is_ok_and(|raft| raft.has_leader()) {
            self.pki.removals.confirm();
        }
        Ok(())
    }

    /// Runs a round of probes if one is due, or waits for the one in progress.
    pub(crate) async fn probe_removals_if_due(self: Arc<Self>) {
        if !self.pki.removals.is_round_due() {
            return;
        }
        let guard = Arc::clone(&self.pki.removals.round).lock_owned().await;
        if !self.pki.removals.is_round_due() {
            return;
        }
        // A separate task completes the round even if the waiting call is canceled.
        let round = tokio::spawn(async move {
            if let Some(reports) = self.probe_removals().await {
                self.pki.add_reports(reports);
                self.pki.removals.confirm();
            }
            drop(guard);
        });
        // A panic has already been reported.
        let _ = round.await;
    }

    /// Returns the reports of the members that respond in time, or `None` if this member is not running.
    async fn probe_removals(self: &Arc<Self>) -> Option<Reports> {
        let raft = self.raft().ok()?;
        let active = self.pki.active()?;
        let trust = &active.keyring.trust;
        let mut reports = Reports::new();
        let others = trust.member_count().saturating_sub(1);
        // A pair has no third member to ask.
        if others < 2 {
            return Some(reports);
        }
        let mut deadline = Instant::now() + ROUND_TIMEOUT;
        let book = Arc::clone(&raft.address_book);
        let known = raft.read_local(move |member| book.lock().known(member));
        // A stalled state disk must not block data links.
        let Ok(known) = timeout_at(deadline, known).await else { return Some(reports) };
        let known = known.ok()?;
        let mut probes = JoinSet::new();
        for address in &known {
            probes.spawn(Arc::clone(self).probe_trust(address.clone()));
        }
        // Members that have moved are found through the seeds. A slow lookup must not delay the other probes.
        let mut seeds = std::pin::pin!(resolve(&self.settings.seeds));
        let mut is_resolved = false;
        let mut is_behind = false;
        while !is_resolved || !probes.is_empty() {
            let is_settled = reports.len() * 2 > others && !is_behind;
            if is_settled {
                deadline = deadline.min(Instant::now() + MINORITY_TIMEOUT);
            }
            tokio::select! {
                addresses = &mut seeds, if !is_resolved => {
                    is_resolved = true;
                    for address in addresses.into_iter().filter(|address| !known.contains(address)) {
                        probes.spawn(Arc::clone(self).probe_trust(address));
                    }
                }
                Some(probed) = probes.join_next() => {
                    let Ok(Some((sender, report))) = probed else { continue };
                    if trust.member_disk(sender.key()).is_some_and(|disk| disk != active.keyring.disk) {
                        is_behind |= trust.is_behind(&report);
                        reports.insert(sender.key().to_owned(), report);
                    }
                }
                () = tokio::time::sleep_until(deadline) => break,
            }
        }
        if is_behind {
            tracing::warn!(
                "another member reports a removal or CA rotation that this member has not applied; if this \
                 warning repeats, block the removed nodes in the network and restart this node"
            );
        }
        Some(reports)
    }

    /// Returns the report of the node at `address`, and the key with which that node has authenticated.
    async fn probe_trust(self: Arc<Self>, address: String) -> Option<(Peer, TrustReport)> {
        let sender = Arc::new(OnceLock::new());
        let dialer = Dialer::Probe(Arc::clone(&self.pki), Arc::clone(&sender));
        let mut client = MemberServiceClient::new(dialer.connect(&address).await.ok()?);
        let response = client.probe(self.peer_request(ProbeRequest { omit_keys: false })).await.ok()?;
        Some((sender.get()?.clone(), response.into_inner().into()))
    }
}
