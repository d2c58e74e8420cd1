//! Checks that a joining node and the running members can connect to each other, before anything changes.
//!
//! The node calls `CheckJoin` on the member in its token, and then on each peer that this member can reach. A member
//! connects back to the node and returns its own portals, to which the node then connects.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use ashlar_control::cluster::{ControlMember, FeatureLevel, UnsupportedFeatureLevel};
use ashlar_control::ids::MemberId;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::{AddMemberRequest, CheckJoinRequest, CheckJoinResponse, Member};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::Channel;

use crate::dialer::connect_to_join;
use crate::error::ControlPlaneError;
use crate::membership::join_error;
use crate::plane::ControlPlane;
use crate::split_brain::first_reachable;

/// Timeout for one connection. It allows for a lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(2500);

/// How long to wait for the answer of a peer. It may have to try four addresses.
const PEER_TIMEOUT: Duration = Duration::from_secs(15);

/// Why one side cannot use the addresses of the other. The text follows the name of the connecting side.
#[derive(Debug, thiserror::Error)]
enum PathError {
    #[error(
        "cannot connect to {addresses}: {cause}; open the port in the firewalls between them, or select another \
         network with `--address` or `--network`"
    )]
    Cluster { addresses: String, cause: io::Error },
    #[error(
        "cannot connect to the portal {portal}: {cause}; open the port in the firewalls between them, or pass \
         `--skip-portal-check` if it is open only to hosts"
    )]
    Portal { portal: SocketAddr, cause: io::Error },
    #[error(
        "cannot use this node's loopback address {0}; remove or correct `listen` under [cluster] and [[portal]] in \
         this node's configuration and restart ashlard, or pass `--address` if it has none"
    )]
    Loopback(String),
    #[error("has the address {0} itself; select another one with `--address` or in the configuration")]
    Duplicate(String),
}

impl PathError {
    fn at_joining_node(self) -> ControlPlaneError {
        ControlPlaneError::JoinCheck(format!("this node {self}"))
    }
}

pub(crate) fn is_loopback(address: &str) -> bool {
    address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}

/// Opens and closes a connection, and returns the address to which `address` has resolved.
async fn connect(address: &str) -> io::Result<SocketAddr> {
    timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await??.peer_addr()
}

/// Returns the first of a node's cluster addresses that accepts a connection. One is enough (CONTROL C52).
async fn reach(addresses: &[String]) -> Result<SocketAddr, PathError> {
    let mut cause = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for address in addresses {
        match connect(address).await {
            Ok(reached) => return Ok(reached),
            Err(error) => cause = error,
        }
    }
    Err(PathError::Cluster { addresses: addresses.join(" or "), cause })
}

/// Connects to those of a node's portals that share the IP address at which it was `reached`. The others may be on a
/// network that only hosts have.
async fn check_portals(reached: SocketAddr, portals: &[String]) -> Result<(), PathError> {
    for portal in portals {
        let Ok(portal) = portal.parse::<SocketAddr>() else { continue };
        if portal.ip() == reached.ip()
            || (portal.ip().is_unspecified() && portal.is_ipv4() == reached.is_ipv4())
        {
            let portal = SocketAddr::new(reached.ip(), portal.port());
            connect(&portal.to_string()).await.map_err(|cause| PathError::Portal { portal, cause })?;
        }
    }
    Ok(())
}

/// Checks the path from a member that has the addresses `own` to a joining node.
async fn check_path(own: &[String], addresses: &[String], portals: &[String]) -> Result<(), PathError> {
    // In both cases, the member would connect to its own machine.
    if let Some(address) = addresses.iter().find(|address| is_loopback(address))
        && own.iter().all(|own| own.parse::<SocketAddr>().is_ok_and(|own| !own.ip().is_loopback()))
    {
        return Err(PathError::Loopback(address.clone()));
    }
    if let Some(address) = addresses.iter().find(|address| own.contains(address)) {
        return Err(PathError::Duplicate(address.clone()));
    }
    check_portals(reach(addresses).await?, portals).await
}

fn all_addresses(first: &str, fallbacks: &[String]) -> Vec<String> {
    std::iter::once(first.to_owned()).chain(fallbacks.iter().cloned()).collect()
}

impl ControlPlane {
    /// Connects to a joining node, whose token the caller has verified.
    ///
    /// # Errors
    /// Fails if this member cannot use the node's addresses.
    pub async fn check_path_to(&self, node: &AddMemberRequest, portals: &[String]) -> Result<(), Status> {
        let addresses = all_addresses(&node.address, &node.fallback_addresses);
        let checked = check_path(&self.addresses(), &addresses, portals).await;
        checked.map_err(|error| Reason::AddressUnusable.status(error.to_string()))
    }

    /// Returns the other members that accept connections. One that is down must not prevent a join.
    ///
    /// # Errors
    /// Fails if the node is not in a cluster.
    pub async fn reachable_peers(&self) -> Result<Vec<Member>, Status> {
        let local = self.identity().map(|identity| identity.id);
        let members = self.read_local(|state| state.members.clone()).await?;
        let mut checks = JoinSet::new();
        for (&id, member) in members.iter().filter(|(id, _)| Some(**id) != local) {
            checks.spawn(if_reachable(id, member.clone()));
        }
        Ok(checks.join_all().await.into_iter().flatten().collect())
    }
}

async fn if_reachable(id: MemberId, member: ControlMember) -> Option<Member> {
    let ControlMember { address, fallback_addresses, .. } = member;
    first_reachable(all_addresses(&address, &fallback_addresses)).await?;
    Some(Member { id: id.0, address, fallback_addresses, ..Member::default() })
}

pub(crate) fn unsupported(address: &str, cause: UnsupportedFeatureLevel) -> ControlPlaneError {
    ControlPlaneError::JoinCheck(format!("cannot join the node at {address}: {cause}"))
}

/// Checks that this node supports the cluster's level. The member has checked only that the node is not behind it.
fn check_feature_level(address: &str, response: &CheckJoinResponse) -> Result<(), ControlPlaneError> {
    FeatureLevel(response.feature_level).check().map_err(|cause| unsupported(address, cause))
}

/// Runs all checks from the joining node. `channel` leads to the token's member at `address`.
pub(crate) async fn check_members(
    address: &str,
    channel: Channel,
    ca_fingerprint: &str,
    node: &AddMemberRequest,
    portals: Option<&[SocketAddr]>,
) -> Result<(), ControlPlaneError> {
    let check = MemberCheck {
        ca_fingerprint: ca_fingerprint.to_owned(),
        includes_portals: portals.is_some(),
        request: CheckJoinRequest {
            member: Some(node.clone()),
            portals: portals.unwrap_or_default().iter().map(SocketAddr::to_string).collect(),
            list_peers: false,
        },
    };
    let request = CheckJoinRequest { list_peers: true, ..check.request.clone() };
    let response = ClusterServiceClient::new(channel).check_join(request).await;
    let response = response.map_err(|status| join_error(address, status))?.into_inner();
    check_feature_level(address, &response)?;
    let reached = reach(&[address.to_owned()]).await.map_err(PathError::at_joining_node)?;
    check.connect_to_portals(reached, &response).await?;
    let own = all_addresses(&node.address, &node.fallback_addresses);
    let mut checks = JoinSet::new();
    for peer in response.peers {
        let mut addresses = all_addresses(&peer.address, &peer.fallback_addresses);
        // A reinstalled node finds its own former member. A loopback address is that member's fault, not this node's.
        addresses
            .retain(|address| !own.contains(address) && is_loopback(address) == reached.ip().is_loopback());
        if !addresses.is_empty() {
            checks.spawn(check.clone().check_peer(addresses));
        }
    }
    checks.join_all().await.into_iter().collect()
}

/// What a joining node checks with each member.
#[derive(Clone)]
struct MemberCheck {
    ca_fingerprint: String,
    includes_portals: bool,
    request: CheckJoinRequest,
}

impl MemberCheck {
    async fn connect_to_portals(
        &self,
        reached: SocketAddr,
        response: &CheckJoinResponse,
    ) -> Result<(), ControlPlaneError> {
        if !self.includes_portals {
            return Ok(());
        }
        check_portals(reached, &response.portals).await.map_err(PathError::at_joining_node)
    }

    /// Fails only for a network problem. A peer that hangs, has no quorum or has a certificate of another CA than the
    /// token's cannot take part in the check.
    async fn check_peer(self, addresses: Vec<String>) -> Result<(), ControlPlaneError> {
        let reached = reach(&addresses).await.map_err(PathError::at_joining_node)?;
        let address = reached.to_string();
        let Some(channel) = connect_to_join(&address, &self.ca_fingerprint).await.ok() else { return Ok(()) };
        let mut client = ClusterServiceClient::new(channel);
        match timeout(PEER_TIMEOUT, client.check_join(self.request.clone())).await {
            Ok(Ok(response)) => self.connect_to_portals(reached, response.get_ref()).await,
            Ok(Err(status)) if Reason::from_status(&status) == Some(Reason::AddressUnusable) => {
                Err(join_error(&address, status))
            }
            Ok(Err(_)) | Err(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[test]
    fn node_refuses_a_cluster_that_reports_no_supported_level() {
        let check = |feature_level| {
            check_feature_level("a:1", &CheckJoinResponse { feature_level, ..CheckJoinResponse::default() })
        };
        check(FeatureLevel::OLDEST.0).expect("the level is supported");
        for level in [0, FeatureLevel::OLDEST.0 - 1] {
            let error = check(level).expect_err("the cluster is too old").to_string();
            assert!(error.contains("`ashlar backup recover`"), "{error}");
        }
    }

    #[tokio::test]
    async fn member_refuses_addresses_that_it_cannot_use() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind listener");
        let open = listener.local_addr().expect("get address").to_string();
        // Bound, so that no other test takes the port, but not listening.
        let socket = TcpSocket::new_v4().expect("create socket");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("bind socket");
        let closed = socket.local_addr().expect("get address");
        let wildcard = format!("0.0.0.0:{}", closed.port());
        let closed = closed.to_string();
        let check = async |own: &str, addresses: &[&str], portal: &str| {
            let addresses = Vec::from_iter(addresses.iter().map(|address| (*address).to_owned()));
            check_path(&[own.to_owned()], &addresses, &[portal.to_owned()]).await
        };
        let own = "127.0.0.1:1";
        check(own, &[&closed, &open], &open).await.expect("one cluster address is enough");
        check(own, &[&open], "192.0.2.1:4420").await.expect("the portal is on the network of the hosts");
        assert!(matches!(check(own, &[&closed], &open).await, Err(PathError::Cluster { .. })));
        assert!(matches!(check(own, &[&open], &closed).await, Err(PathError::Portal { .. })));
        assert!(matches!(check(own, &[&open], &wildcard).await, Err(PathError::Portal { .. })));
        assert!(matches!(check(&open, &[&open], &open).await, Err(PathError::Duplicate(_))));
        assert!(matches!(check("10.0.0.1:4421", &[&open], &open).await, Err(PathError::Loopback(_))));
    }
}
