//! Announces this member's address after it changes. Peers keep sending to the old address, so the member cannot learn
//! the leader and must try each peer.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use ashlar_control::ids::MemberId;
use ashlar_control::raft::Identity;
use ashlar_control::{Command, Entry};
use ashlar_proto::control::v1::member_service_client::MemberServiceClient;
use ashlar_proto::control::v1::{ProbeRequest, ProposeRequest};

use crate::clock::now_ms;
use crate::plane::ControlPlane;
use crate::raft_driver::RaftHandle;

/// Interval between address checks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Number of consecutive leaderless polls after which the address is announced anyway. The local state may be stale,
/// and peers may have recorded a different address.
const LEADERLESS_POLLS_MAX: u32 = 5;

/// Number of times to probe the previous address.
const PROBE_ATTEMPTS: u32 = 3;

/// Timeout for one probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Member addresses according to the local state.
struct MemberAddresses {
    local: String,
    others: Vec<String>,
    has_leader: bool,
}

async fn read_addresses(raft: &RaftHandle, local: MemberId) -> Option<Option<MemberAddresses>> {
    let known = raft.read_local(move |member| {
        let has_leader = member.status().leader.is_some();
        let all = member.state().members.iter();
        let mut all: BTreeMap<_, _> = all.map(|(id, member)| (*id, member.address.clone())).collect();
        all.remove(&local).map(|local| MemberAddresses {
            local,
            others: all.into_values().collect(),
            has_leader,
        })
    });
    known.await.ok()
}

/// Keeps this member's registered address up to date until the member stops.
pub(crate) async fn run(plane: Weak<ControlPlane>) {
    let mut leaderless_polls = 0;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(plane) = plane.upgrade() else { return };
        let (Some(identity), Ok(raft)) = (plane.identity(), plane.raft()) else { return };
        let known = match read_addresses(&raft, identity.id).await {
            Some(Some(known)) => known,
            // The member has not applied its own addition yet.
            Some(None) => continue,
            None => return,
        };
        if known.local == plane.address() {
            leaderless_polls = if known.has_leader { 0 } else { leaderless_polls + 1 };
            if leaderless_polls < LEADERLESS_POLLS_MAX {
                continue;
            }
            leaderless_polls = 0;
        } else if has_duplicate(&plane, identity, &known.local).await {
            drop(raft);
            plane.stop_duplicate(&known.local).await;
            return;
        } else {
            tracing::info!(previous = known.local, current = plane.address(), "member address has changed");
        }
        announce(&plane, &raft, identity, known.others).await;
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
    let result = tokio::time::timeout(PROBE_TIMEOUT, client.probe(plane.peer_request(ProbeRequest {}))).await;
    let Ok(Ok(response)) = result else { return false };
    let response = response.into_inner();
    response.disk == identity.disk.0.as_bytes() && response.process != plane.process.as_bytes()
}

async fn announce(plane: &ControlPlane, raft: &Arc<RaftHandle>, identity: Identity, others: Vec<String>) {
    let address = plane.address().to_owned();
    let command = Command::SetAddress { member: identity.id, disk: identity.disk, address };
    let entry = Entry { now_ms: now_ms(), request: None, command };
    if raft.propose(entry.clone()).await.is_ok() {
        return;
    }
    let Ok(entry) = entry.encode() else { return };
    for other in others {
        let Some(channel) = plane.channel(&other) else { continue };
        let mut client = MemberServiceClient::new(channel);
        if client.propose(plane.peer_request(ProposeRequest { entry: entry.clone() })).await.is_ok() {
            return;
        }
    }
}
