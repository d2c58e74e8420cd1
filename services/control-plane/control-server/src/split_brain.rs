//! Split-brain checks before a restore or recovery. If the old control plane is still running, a new one would manage
//! the same volumes concurrently (CONTROL C13).

use std::time::Duration;

use ashlar_control::raft::Identity;
use ashlar_control::state::State;
use ashlar_proto::control::v1::CheckLeaderRequest;
use ashlar_proto::control::v1::member_service_client::MemberServiceClient;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::GetClusterRequest;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;

use crate::dialer::Dialer;
use crate::leader::peer_request;

/// Timeout for probing a member that is presumed lost.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the first address that accepts a TCP connection.
pub async fn first_reachable(addresses: Vec<String>) -> Option<String> {
    for address in addresses {
        let connecting = tokio::net::TcpStream::connect(&address);
        if let Ok(Ok(_)) = tokio::time::timeout(PROBE_TIMEOUT, connecting).await {
            return Some(address);
        }
    }
    None
}

/// Returns the addresses of all other members.
pub(crate) fn peer_addresses(local: Identity, state: &State) -> Vec<String> {
    let others = state.members.iter().filter(|(id, _)| **id != local.id);
    others.flat_map(|(_, member)| member.addresses().cloned()).collect()
}

/// Returns the address of a member that has a leader or no longer recognizes this member. Either shows that the cluster
/// is still running.
pub(crate) async fn find_active_member(
    dialer: &Dialer,
    local: Identity,
    addresses: Vec<String>,
) -> Option<String> {
    for address in addresses {
        if first_reachable(vec![address.clone()]).await.is_none() {
            continue;
        }
        let Ok(channel) = dialer.connect_lazy(&address) else { continue };
        let mut client = ClusterServiceClient::new(channel);
        let call = client.get_cluster(peer_request(Some(local), GetClusterRequest {}));
        let is_active = match tokio::time::timeout(PROBE_TIMEOUT, call).await {
            Ok(Ok(response)) => response.into_inner().cluster.is_some_and(|cluster| cluster.leader_id != 0),
            Ok(Err(status)) => {
                matches!(Reason::from_status(&status), Some(Reason::OtherCluster | Reason::MemberRemoved))
            }
            Err(_) => false,
        };
        if is_active {
            return Some(address);
        }
    }
    None
}

/// Returns the address of a member that has a leader. The dialer needs no certificate.
pub(crate) async fn find_member_with_leader(dialer: &Dialer, addresses: Vec<String>) -> Option<String> {
    for address in addresses {
        let Ok(channel) = dialer.connect_lazy(&address) else { continue };
        let mut client = MemberServiceClient::new(channel);
        let response = tokio::time::timeout(PROBE_TIMEOUT, client.check_leader(CheckLeaderRequest {})).await;
        if matches!(response, Ok(Ok(response)) if response.get_ref().has_leader) {
            return Some(address);
        }
    }
    None
}
