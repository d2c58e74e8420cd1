//! Probes the other members for removals that this member may have missed (CONTROL C28).

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ashlar_control::ids::DiskId;
use ashlar_control::pki::CaGeneration;
use ashlar_proto::control::v1::member_service_client::MemberServiceClient;
use ashlar_proto::control::v1::{ProbeRequest, ProbeResponse};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::Peer;
use super::removals::Reports;
use super::trust::TrustReport;
use crate::dialer::Dialer;
use crate::peer_discovery::resolve;
use crate::plane::ControlPlane;

/// Timeout for a round. It is shorter than the timeouts of the calls that wait for it.
const ROUND_TIMEOUT: Duration = Duration::from_millis(1500);

/// Time left to the remaining members once a majority has reported nothing new.
const MINORITY_TIMEOUT: Duration = Duration::from_millis(250);

impl From<ProbeResponse> for TrustReport {
    fn from(response: ProbeResponse) -> Self {
        Self {
            member_keys: response.member_keys.into_iter().collect(),
            removed_keys: response.removed_keys.into_iter().collect(),
            oldest_ca: CaGeneration(response.oldest_ca_generation),
        }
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
        // A separate task completes the round even if the waiting call is canceled.
        let round = self.runtime.handle().clone().spawn(async move {
            let _guard = self.pki.removals.round().lock().await;
            if self.pki.removals.is_round_due()
                && let Some(reports) = self.probe_removals().await
            {
                self.pki.add_reports(reports);
                self.pki.removals.confirm();
            }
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
        let known = raft.read_local(move |member| {
            let mut known = book.lock().known(member);
            // Routes are selected only after a handshake, which waits for this round.
            let others = member.state().members.iter().filter(|(id, _)| **id != member.identity().id);
            known.extend(others.flat_map(|(_, other)| other.fallback_addresses.iter().cloned()));
            known
        });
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
