//! Registers this member's address, and stops the member if it is a duplicate (CONTROL C7).
//!
//! After an address change, peers keep sending to the old address, so the member does not know the leader and tries
//! each peer. A copy of the control directory looks like such a move. Two checks tell them apart: a probe of the old
//! address finds an original that is running, and the start token finds one that has started since the copy was made.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use ashlar_control::cluster::ClusterCommand;
use ashlar_control::ids::StartToken;
use ashlar_control::raft::Identity;
use ashlar_control::{Command, Entry, Outcome, Rejection};
use ashlar_proto::control::v1::member_service_client::MemberServiceClient;
use ashlar_proto::control::v1::{ProbeRequest, ProposeRequest};
use uuid::Uuid;

use crate::clock::now_ms;
use crate::member_record::{MemberRecord, StartTokens};
use crate::plane::ControlPlane;
use crate::raft_driver::RaftHandle;
use crate::timers;

/// Delay between attempts to register after a start.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Interval between address checks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Number of consecutive leaderless polls after which the address is announced anyway. The local state may be stale,
/// and peers may have recorded a different address.
const LEADERLESS_POLLS_MAX: u32 = 5;

/// Number of times to probe the previous address.
const PROBE_ATTEMPTS: u32 = 3;

/// Timeout for one call to a peer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps this member's registration up to date until the member stops.
pub(crate) async fn run(plane: Weak<ControlPlane>, raft: Weak<RaftHandle>, identity: Identity) {
    let mut is_registered = false;
    let mut leaderless_polls = 0;
    loop {
        timers::tick(if is_registered { POLL_INTERVAL } else { RETRY_DELAY }).await;
        let (Some(plane), Some(raft)) = (plane.upgrade(), raft.upgrade()) else { return };
        let observed =
            raft.read_local(|member| (member.state().members.clone(), member.status().leader.is_some()));
        let Ok((members, has_leader)) = observed.await else { continue };
        // A new member has no entry until it has applied its own addition.
        let Some(local) = members.get(&identity.id) else { continue };
        let registered = local.address.as_str();
        let fallbacks = plane.fallback_addresses();
        leaderless_polls = if has_leader { 0 } else { leaderless_polls + 1 };
        let current = plane.address();
        let has_moved = registered != current;
        if has_moved {
            if has_duplicate(&plane, identity, registered).await {
                let evidence = format!("the node at {registered} has a copy of the same control directory");
                plane.stop_duplicate(&evidence).await;
                return;
            }
            tracing::info!(previous = registered, current, "member address has changed");
        }
        let is_outdated = has_moved || fallbacks != local.fallback_addresses;
        if is_outdated || !is_registered || leaderless_polls >= LEADERLESS_POLLS_MAX {
            leaderless_polls = 0;
            let others = members.iter().filter(|(id, _)| **id != identity.id);
            let mut addresses = BTreeMap::from_iter(others.map(|(id, member)| (*id, member.address.clone())));
            // Hints come first, because each outdated address can cost a timeout.
            let mut peers =
                Vec::from_iter(addresses.keys().filter_map(|id| raft.address_book.lock().hint(*id)));
            addresses.retain(|_, address| !peers.contains(address));
            peers.extend(addresses.into_values());
            match register(&plane, &raft, identity, fallbacks, peers).await {
                Some(Err(Rejection::StaleInstance)) => {
                    plane.stop_duplicate("the cluster has seen a newer copy of this control directory").await;
                    return;
                }
                Some(_) => is_registered = true,
                None => {}
            }
        }
        // Advertise even without a quorum, which may be unable to form until peers know this address.
        raft.advertise(identity.id, &current);
    }
}

/// Returns whether another process with this identity runs at the previous address, which means that the control
/// directory was copied. Probes repeatedly in case that process is slow or still starting.
async fn has_duplicate(plane: &ControlPlane, identity: Identity, previous_address: &str) -> bool {
    for _ in 1..PROBE_ATTEMPTS {
        if probe_duplicate(plane, identity, previous_address).await {
            return true;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    probe_duplicate(plane, identity, previous_address).await
}

async fn probe_duplicate(plane: &ControlPlane, identity: Identity, previous_address: &str) -> bool {
    let Some(channel) = plane.channel(previous_address) else { return false };
    let mut client = MemberServiceClient::new(channel);
    let result = tokio::time::timeout(
        PROBE_TIMEOUT,
        client.probe(plane.peer_request(ProbeRequest { omit_keys: true })),
    )
    .await;
    let Ok(Ok(response)) = result else { return false };
    let response = response.into_inner();
    response.disk == identity.disk.0.as_bytes() && response.process != plane.process.as_bytes()
}

/// Commits this member's addresses with a new start token. Returns `None` if the outcome is unknown.
async fn register(
    plane: &ControlPlane,
    raft: &RaftHandle,
    identity: Identity,
    fallback_addresses: Vec<String>,
    peers: Vec<String>,
) -> Option<Result<Outcome, Rejection>> {
    // Persist the token first, and reuse one that is in doubt, so that a crash cannot make this member look stale.
    let tokens = update_tokens(plane, identity, |tokens| {
        if tokens.proposed == tokens.committed {
            tokens.proposed = Some(StartToken(Uuid::new_v4()));
        }
    })
    .await?;
    let command = Command::Cluster(ClusterCommand::SetAddress {
        member: identity.id,
        disk: identity.disk,
        address: plane.address(),
        fallback_addresses,
        previous: tokens.committed,
        token: tokens.proposed?,
    });
    let result =
        propose_anywhere(plane, raft, Entry { now_ms: now_ms(), request: None, command }, peers).await?;
    if result.is_ok() {
        update_tokens(plane, identity, move |stored| {
            if *stored == tokens {
                stored.committed = stored.proposed;
            }
        })
        .await?;
    }
    Some(result)
}

/// Durably updates the start tokens. Returns `None` on an I/O error or if the node has left the cluster.
async fn update_tokens(
    plane: &ControlPlane,
    identity: Identity,
    update: impl FnOnce(&mut StartTokens) + Send + 'static,
) -> Option<StartTokens> {
    let _guard = plane.membership_lock.lock().await;
    let directory = plane.settings.directory.clone();
    let updated = tokio::task::spawn_blocking(move || {
        let Some(mut record) = MemberRecord::load(&directory)?.filter(|record| record.disk == identity.disk)
        else {
            return Ok(None);
        };
        let before = record.start_tokens;
        update(&mut record.start_tokens);
        if record.start_tokens == before {
            return Ok(Some(before));
        }
        record.save(&directory).map(|()| Some(record.start_tokens))
    });
    match updated.await.ok()? {
        Ok(tokens) => tokens,
        Err(error) => {
            tracing::warn!(%error, "failed to save start token");
            None
        }
    }
}

/// Offers an entry to this member and then to each peer, until it reaches the leader.
async fn propose_anywhere(
    plane: &ControlPlane,
    raft: &RaftHandle,
    entry: Entry,
    peers: Vec<String>,
) -> Option<Result<Outcome, Rejection>> {
    if let Ok(result) = raft.propose(entry.clone()).await {
        return Some(result);
    }
    let entry = entry.encode().ok()?;
    for address in peers {
        let Some(channel) = plane.channel(&address) else { continue };
        let mut client = MemberServiceClient::new(channel);
        let call = client.propose(plane.peer_request(ProposeRequest { entry: entry.clone() }));
        if let Ok(Ok(response)) = tokio::time::timeout(PROBE_TIMEOUT, call).await {
            return serde_json::from_slice(&response.get_ref().result).ok();
        }
    }
    None
}
