//! Exchanges addresses with seeds and peers while some member may have moved (CONTROL C7).

use std::sync::{Arc, Weak};
use std::time::Duration;

use ashlar_control::ids::MemberId;
use ashlar_control::raft::EXCHANGE_INTERVAL;
use ashlar_proto::control::v1::member_service_client::MemberServiceClient;
use ashlar_proto::control::v1::{ExchangeAddressesRequest, ExchangeAddressesResponse, MemberAddress};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::Status;

use crate::leader::raft_error_status;
use crate::plane::ControlPlane;
use crate::raft_driver::{LocalMember, RaftHandle};
use crate::timers;

/// Timeout for one exchange or DNS lookup.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs rounds of exchanges until the member stops.
pub(crate) async fn run(plane: Weak<ControlPlane>, raft: Weak<RaftHandle>) {
    loop {
        timers::tick(EXCHANGE_INTERVAL).await;
        let (Some(plane), Some(raft)) = (plane.upgrade(), raft.upgrade()) else { return };
        if !raft.read_local(LocalMember::is_missing_peers).await.unwrap_or(false) {
            continue;
        }
        let seeds = resolve(&plane.settings.seeds).await;
        let book = Arc::clone(&raft.address_book);
        let addresses = raft.read_local(move |member| book.lock().next_round(member, seeds)).await;
        let mut calls = JoinSet::new();
        for channel in addresses.iter().flatten().filter_map(|address| plane.channel(address)) {
            let request = plane.peer_request(ExchangeAddressesRequest { sender: plane.advertised(&raft) });
            let mut client = MemberServiceClient::new(channel);
            calls.spawn(async move {
                // A peer that times out or fails is skipped in this round.
                timeout(CALL_TIMEOUT, client.exchange_addresses(request)).await.ok()?.ok()
            });
        }
        for response in calls.join_all().await.into_iter().flatten() {
            let ExchangeAddressesResponse { sender, referrals } = response.into_inner();
            plane.record_sender(&raft, sender);
            raft.address_book.lock().add_referrals(referrals);
        }
    }
}

/// Returns every address of each seed, since one name may stand for all nodes, including this one.
pub(crate) async fn resolve(seeds: &[String]) -> Vec<String> {
    let mut addresses = Vec::new();
    for seed in seeds {
        let lookup = timeout(CALL_TIMEOUT, tokio::net::lookup_host(seed)).await;
        match lookup.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(resolved) => addresses.extend(resolved.map(|address| address.to_string())),
            Err(error) => tracing::debug!(seed, %error, "failed to resolve seed"),
        }
    }
    addresses
}

impl ControlPlane {
    /// Returns this member's address, once it has passed the duplicate check.
    fn advertised(&self, raft: &RaftHandle) -> Option<MemberAddress> {
        let id = self.identity()?.id;
        Some(MemberAddress { member: id.0, address: raft.address_book.lock().hint(id)? })
    }

    fn record_sender(&self, raft: &RaftHandle, sender: Option<MemberAddress>) {
        if let Some(MemberAddress { member, address }) = sender
            && self.identity().is_some_and(|local| local.id.0 != member)
        {
            raft.address_book.lock().add_hint(MemberId(member), address);
        }
    }

    /// Answers an authenticated member's address exchange.
    ///
    /// # Errors
    /// Fails if the node is not in a cluster.
    pub async fn exchange_addresses(
        &self,
        request: ExchangeAddressesRequest,
    ) -> Result<ExchangeAddressesResponse, Status> {
        let raft = self.member()?;
        self.record_sender(&raft, request.sender);
        let book = Arc::clone(&raft.address_book);
        let known =
            raft.read_local(move |member| book.lock().known(member)).await.map_err(raft_error_status)?;
        Ok(ExchangeAddressesResponse {
            sender: self.advertised(&raft),
            referrals: known.into_iter().collect(),
        })
    }
}
