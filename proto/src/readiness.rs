//! Determines through the API whether a node has finished joining its cluster.

use tonic::Status;

use crate::credential::Channel;
use crate::reason::Reason;
use crate::v1::cluster_service_client::ClusterServiceClient;
use crate::v1::device_service_client::DeviceServiceClient;
use crate::v1::node_service_client::NodeServiceClient;
use crate::v1::{
    Cluster, Device, DeviceHealth, GetClusterRequest, ListDevicesRequest, ListNodesRequest, Member,
    MemberRole, Node,
};

/// Result of checking a condition once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readiness<T> {
    /// The condition holds. Contains the resource that was checked.
    Ready(T),
    /// The condition does not hold yet. Contains a description of the current state.
    Pending(String),
}

/// Checks that the cluster has a leader, that no learner is due for promotion, and that the contacted node and its
/// pools are registered, so that replicas can be placed on it.
///
/// # Errors
/// Fails if an API call fails.
pub async fn node_readiness(channel: Channel) -> Result<Readiness<Cluster>, Status> {
    let cluster = match ClusterServiceClient::new(channel.clone()).get_cluster(GetClusterRequest {}).await {
        Err(status) if Reason::from_status(&status) == Some(Reason::NotInCluster) => {
            return Ok(Readiness::Pending(status.message().to_owned()));
        }
        response => response?.into_inner().cluster.unwrap_or_default(),
    };
    if let Some(reason) = membership_blocker(&cluster) {
        return Ok(Readiness::Pending(reason));
    }
    let nodes = NodeServiceClient::new(channel.clone()).list_nodes(ListNodesRequest::default()).await?;
    let node = nodes.get_ref().nodes.iter().find(|node| node.member_id == cluster.contacted_id);
    let request = ListDevicesRequest { local_only: true };
    let devices = DeviceServiceClient::new(channel).list_devices(request).await?.into_inner().devices;
    Ok(match registration_blocker(node, &devices) {
        Some(reason) => Readiness::Pending(reason),
        None => Readiness::Ready(cluster),
    })
}

/// Returns why the control plane membership has not settled, if it has not.
fn membership_blocker(cluster: &Cluster) -> Option<String> {
    let members = || cluster.members.iter();
    // Only the leader's response says which members are reachable.
    if cluster.leader_id == 0 || cluster.responder_id != cluster.leader_id {
        let hint = firewall_hint(cluster, |member| {
            member.unreachable || member.id == cluster.leader_id || member.id == cluster.contacted_id
        });
        return Some(format!("no control plane leader is reachable{hint}"));
    }
    if !members().any(|member| member.id == cluster.contacted_id && !member.unreachable) {
        let hint = firewall_hint(cluster, |member| member.id == cluster.contacted_id);
        return Some(format!("the control plane leader cannot reach this node{hint}"));
    }
    let voters = members().filter(|member| member.role() == MemberRole::Voter).count();
    let learners = members().filter(|member| member.role() == MemberRole::Learner && !member.unreachable);
    // The leader promotes learners up to the largest odd number of voters (CONTROL C7).
    let limit = cluster.voter_limit as usize;
    let expected = (voters + learners.count()).min(limit).saturating_sub(1) | 1;
    (voters < expected).then(|| format!("{voters} of {expected} nodes have been promoted to voters"))
}

/// Returns a clause that names the addresses of the suspected members, or nothing if none is known.
fn firewall_hint(cluster: &Cluster, is_suspect: impl Fn(&Member) -> bool) -> String {
    const NAMED_MAX: usize = 8;
    let suspects = cluster.members.iter().filter(|member| is_suspect(member)).take(NAMED_MAX);
    let addresses = Vec::from_iter(suspects.map(|member| member.address.as_str()));
    if addresses.is_empty() {
        return String::new();
    }
    format!(
        "; check that all nodes can connect to {}, and that no firewall blocks the port",
        addresses.join(" and ")
    )
}

/// Returns what the cluster's record of a node still lacks, given the node's local devices.
fn registration_blocker(node: Option<&Node>, devices: &[Device]) -> Option<String> {
    let Some(node) = node else {
        return Some("the node is not registered; see the ashlard log if this persists".to_owned());
    };
    let mut present = devices.iter().filter(|device| device.health() != DeviceHealth::Missing);
    let device = present.find(|device| node.pools.iter().all(|pool| pool.display_name != device.pool))?;
    Some(format!("pool {} is not registered", device.pool))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::Pool;

    fn cluster(voters: u64, learners: u64) -> Cluster {
        let member = |id| {
            let role = if id <= voters { MemberRole::Voter } else { MemberRole::Learner };
            Member { id, role: role.into(), ..Member::default() }
        };
        let members = (1..=voters + learners).map(member).collect();
        Cluster {
            leader_id: 1,
            responder_id: 1,
            contacted_id: 1,
            members,
            voter_limit: 5,
            ..Cluster::default()
        }
    }

    #[test]
    fn membership_is_pending_only_while_a_promotion_is_due() {
        for (voters, learners) in [(1, 0), (1, 1), (2, 0), (3, 0), (3, 1), (5, 4)] {
            assert_eq!(membership_blocker(&cluster(voters, learners)), None, "{voters} + {learners}");
        }
        for (voters, learners) in [(1, 2), (2, 1), (3, 2), (4, 3)] {
            assert!(membership_blocker(&cluster(voters, learners)).is_some(), "{voters} + {learners}");
        }
    }

    #[test]
    fn learners_do_not_block_a_cluster_whose_zones_call_for_three_voters() {
        assert_eq!(membership_blocker(&Cluster { voter_limit: 3, ..cluster(3, 2) }), None);
        assert!(membership_blocker(&Cluster { voter_limit: 3, ..cluster(1, 4) }).is_some());
    }

    #[test]
    fn unreachable_learner_blocks_only_itself() {
        let mut cluster = cluster(1, 2);
        cluster.members[2].unreachable = true;
        assert_eq!(membership_blocker(&cluster), None);
        assert!(membership_blocker(&Cluster { contacted_id: 3, ..cluster }).is_some());
    }

    #[test]
    fn node_that_nobody_reaches_names_its_address() {
        let mut cluster = Cluster { contacted_id: 2, ..cluster(1, 1) };
        cluster.members[1].address = "10.0.0.2:4421".to_owned();
        cluster.members[1].unreachable = true;
        for leader_id in [0, 1] {
            let blocker =
                membership_blocker(&Cluster { leader_id, ..cluster.clone() }).expect("node is not ready");
            assert!(blocker.contains("connect to 10.0.0.2:4421,"), "{blocker}");
        }
    }

    #[test]
    fn membership_requires_a_response_from_the_leader() {
        assert!(membership_blocker(&Cluster { leader_id: 0, ..cluster(3, 0) }).is_some());
        assert!(membership_blocker(&Cluster { responder_id: 2, ..cluster(3, 0) }).is_some());
    }

    #[test]
    fn registration_requires_the_node_and_each_of_its_pools() {
        let devices = ["fast", "slow"].map(|pool| Device { pool: pool.to_owned(), ..Device::default() });
        let pools = vec![Pool { display_name: "fast".to_owned(), ..Pool::default() }];
        let node = Node { pools, ..Node::default() };
        assert!(registration_blocker(None, &[]).is_some());
        assert_eq!(registration_blocker(Some(&Node::default()), &[]), None);
        assert_eq!(registration_blocker(Some(&node), &devices[..1]), None);
        let blocker = registration_blocker(Some(&node), &devices);
        assert_eq!(blocker.as_deref(), Some("pool slow is not registered"));
    }
}
