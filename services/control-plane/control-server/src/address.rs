//! Registers this member's address, and stops the member if it is a duplicate (CONTROL C7).
//!
//! After an address change, peers keep sending to the old address, so the member does not know the leader and tries
//! each peer. A copy of the control directory looks like such a move. Two checks tell them apart: a probe of the old
//! address finds an original that is running, and the start token finds one that has started since the copy was made.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use ashlar_control::cluster::ClusterCommand;
use ashlar_control::ids::{MemberId, StartToken};
use ashlar_control::raft::Identity;
use ashlar_control::{Command, Entry, Outcome, Rejection};
use ashlar_proto::control::v1::member_service_client::MemberServiceClient;
use ashlar_proto::control::v1::{ProbeRequest, ProposeRequest};
use ashlar_proto::reason::Reason;
use uuid::Uuid;

use crate::clock::now_ms;
use crate::error::ControlPlaneError;
use crate::leader::{LEADER_WAIT_MAX, peer_request};
use crate::member_record::MemberRecord;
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

/// Timeout for one probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// What a rejected start token shows.
pub(crate) const STALE_TOKEN_EVIDENCE: &str = "the cluster has seen a newer copy of this control directory";

/// The reason that a member's addresses and start token are not known to be committed.
#[derive(Debug)]
pub(crate) enum RegisterError {
    Record(ControlPlaneError),
    /// No leader has confirmed the outcome.
    NoLeader,
    /// A peer reports that this member was removed.
    Removed,
    Rejected(Rejection),
}

/// Keeps this member's registration up to date until the member stops.
pub(crate) async fn run(plane: Weak<ControlPlane>, raft: Weak<RaftHandle>, identity: Identity) {
    let mut is_registered = false;
    let mut leaderless_polls = 0;
    let mut recorded_members = None;
    loop {
        timers::tick(if is_registered { POLL_INTERVAL } else { RETRY_DELAY }).await;
        let (Some(plane), Some(raft)) = (plane.upgrade(), raft.upgrade()) else { return };
        let observed =
            raft.read_local(|member| (member.state().members.clone(), member.status().leader.is_some()));
        let Ok((members, has_leader)) = observed.await else { continue };
        // A new member has no entry until it has applied its own addition.
        let Some(local) = members.get(&identity.id) else { continue };
        if recorded_members.as_ref() != Some(&members) {
            let addresses = members.iter().map(|(id, member)| (*id, member.addresses().cloned().collect()));
            if record_addresses(&plane, identity, addresses.collect()).await {
                recorded_members = Some(members.clone());
            }
        }
        let registered = local.address.as_str();
        let fallbacks = plane.fallback_addresses();
        leaderless_polls = if has_leader { 0 } else { leaderless_polls + 1 };
        let current = plane.address();
        let has_moved = registered != current;
        if let Some(evidence) = find_duplicate(&plane, identity, registered).await {
            return plane.stop_duplicate(&evidence).await;
        }
        if has_moved {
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
            match register(&plane, identity, &peers).await {
                // If the member has failed meanwhile, its repair may have replaced the token.
                _ if !plane.raft().is_ok_and(|running| Arc::ptr_eq(&running, &raft)) => return,
                Err(RegisterError::Rejected(Rejection::StaleInstance)) => {
                    return plane.stop_duplicate(STALE_TOKEN_EVIDENCE).await;
                }
                Ok(_) | Err(RegisterError::Rejected(_)) => is_registered = true,
                Err(RegisterError::Record(error)) => tracing::warn!(%error, "failed to save start token"),
                Err(RegisterError::NoLeader | RegisterError::Removed) => {}
            }
        }
        // Advertise even without a quorum, which may be unable to form until peers know this address.
        raft.advertise(identity.id, &current);
    }
}

/// Saves the members' addresses in the record, where a repair finds them. Returns whether that has succeeded.
async fn record_addresses(
    plane: &ControlPlane,
    identity: Identity,
    addresses: BTreeMap<MemberId, Vec<String>>,
) -> bool {
    let update = |record: &mut MemberRecord| {
        if let Some(membership) = &mut record.membership {
            membership.addresses = addresses;
        }
    };
    update_record(plane, identity, update).await.is_ok()
}

/// Returns the evidence if this member is not at its `registered` address, and another process with its identity is.
/// The control directory was then copied. Probes repeatedly in case that process is slow or still starting.
pub(crate) async fn find_duplicate(
    plane: &ControlPlane,
    identity: Identity,
    registered: &str,
) -> Option<String> {
    if registered == plane.address() {
        return None;
    }
    for attempt in 0..PROBE_ATTEMPTS {
        if attempt > 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        if probe_duplicate(plane, identity, registered).await {
            return Some(format!("the node at {registered} has a copy of the same control directory"));
        }
    }
    None
}

async fn probe_duplicate(plane: &ControlPlane, identity: Identity, previous_address: &str) -> bool {
    let Some(channel) = plane.channel(previous_address) else { return false };
    let mut client = MemberServiceClient::new(channel);
    let result = tokio::time::timeout(
        PROBE_TIMEOUT,
        client.probe(peer_request(Some(identity), ProbeRequest { omit_keys: true })),
    )
    .await;
    let Ok(Ok(response)) = result else { return false };
    let response = response.into_inner();
    response.disk == identity.disk.0.as_bytes() && response.process != plane.process.as_bytes()
}

/// Commits this member's addresses with a start token, and returns the token. It is a new one, unless an earlier one
/// was in doubt. The member need not be running.
pub(crate) async fn register(
    plane: &ControlPlane,
    identity: Identity,
    peers: &[String],
) -> Result<StartToken, RegisterError> {
    // Persist the token first, and reuse one that is in doubt, so that a crash cannot make this member look stale.
    let propose = |record: &mut MemberRecord| {
        let tokens = &mut record.start_tokens;
        let in_doubt = tokens.proposed.filter(|proposed| Some(*proposed) != tokens.committed);
        let token = in_doubt.unwrap_or_else(|| StartToken(Uuid::new_v4()));
        tokens.proposed = Some(token);
        (tokens.committed, token)
    };
    let (previous, token) = update_record(plane, identity, propose).await.map_err(RegisterError::Record)?;
    let command = Command::Cluster(ClusterCommand::SetAddress {
        member: identity.id,
        disk: identity.disk,
        address: plane.address(),
        fallback_addresses: plane.fallback_addresses(),
        previous,
        token,
    });
    let entry = Entry { now_ms: now_ms(), request: None, command };
    propose_anywhere(plane, identity, entry, peers).await?.map_err(RegisterError::Rejected)?;
    let commit = move |record: &mut MemberRecord| {
        if record.start_tokens.proposed == Some(token) {
            record.start_tokens.committed = Some(token);
        }
    };
    update_record(plane, identity, commit).await.map_err(RegisterError::Record)?;
    Ok(token)
}

/// Durably changes the member record. Fails on an I/O error or if the node has left the cluster.
async fn update_record<T: Send + 'static>(
    plane: &ControlPlane,
    identity: Identity,
    update: impl FnOnce(&mut MemberRecord) -> T + Send + 'static,
) -> Result<T, ControlPlaneError> {
    let _guard = plane.membership_lock.lock().await;
    let directory = plane.settings.directory.clone();
    let updated = tokio::task::spawn_blocking(move || {
        let Some(mut record) = MemberRecord::load(&directory)?.filter(|record| record.disk == identity.disk)
        else {
            return Err(ControlPlaneError::NoMember(directory));
        };
        let result = update(&mut record);
        record.save(&directory)?;
        Ok(result)
    });
    updated.await.map_err(std::io::Error::other)?
}

/// Offers an entry to this member and then to each peer, until it reaches the leader.
async fn propose_anywhere(
    plane: &ControlPlane,
    identity: Identity,
    entry: Entry,
    peers: &[String],
) -> Result<Result<Outcome, Rejection>, RegisterError> {
    if let Ok(raft) = plane.raft()
        && let Ok(result) = raft.propose(entry.clone()).await
    {
        return Ok(result);
    }
    let entry = entry.encode().map_err(|_| RegisterError::NoLeader)?;
    for channel in peers.iter().filter_map(|address| plane.channel(address)) {
        let mut client = MemberServiceClient::new(channel);
        let call = client.propose(peer_request(Some(identity), ProposeRequest { entry: entry.clone() }));
        // A dead peer fails sooner. A commit may take this long if the disks are slow.
        match tokio::time::timeout(LEADER_WAIT_MAX, call).await {
            Ok(Ok(response)) => {
                return serde_json::from_slice(&response.get_ref().result)
                    .map_err(|_| RegisterError::NoLeader);
            }
            Ok(Err(status)) if Reason::from_status(&status) == Some(Reason::MemberRemoved) => {
                return Err(RegisterError::Removed);
            }
            Ok(Err(_)) | Err(_) => {}
        }
    }
    Err(RegisterError::NoLeader)
}
