//! Node status as seen by the leader: reachability, pools and drain progress.

use std::collections::BTreeSet;

use ashlar_control::health::Observation;
use ashlar_control::ids::{MemberId, NodeId, PoolId};
use ashlar_control::nodes::{self, SchedulingState};
use ashlar_control::report::Reports;
use ashlar_control::{ClusterView, State, cluster, placement};
use ashlar_proto::v1::node_service_client::NodeServiceClient;
use ashlar_proto::v1::{Drain, ListNodesRequest, Node, Pool};
use tonic::Status;

use crate::clock::now_ms;
use crate::leader::{Delivery, Leader, raft_error_status};
use crate::plane::ControlPlane;
use crate::raft_driver::LocalMember;

/// Maximum number of missing host paths that a blocked drain lists.
const LISTED_PATHS_MAX: usize = 8;

impl ControlPlane {
    /// Lists all nodes through the leader, which knows their reachability.
    pub async fn nodes(&self, delivery: Delivery) -> Result<Vec<Node>, Status> {
        self.call_leader(delivery, |leader| {
            let request = self.peer_request(ListNodesRequest::default());
            Box::pin(async move {
                match leader {
                    Leader::Local(raft) => {
                        let snapshot = raft.read(LeaderSnapshot::new).await.map_err(raft_error_status)?;
                        Ok(snapshot.nodes())
                    }
                    Leader::Remote(_, channel) => {
                        Ok(NodeServiceClient::new(channel).list_nodes(request).await?.into_inner().nodes)
                    }
                }
            })
        })
        .await
    }

    /// Lists all nodes as this member knows them. Needs no quorum, and may be out of date.
    pub async fn local_nodes(&self) -> Result<Vec<Node>, Status> {
        let raft = self.member()?;
        let observation = raft.read_local(|member| Observation::new(member, now_ms()));
        let observation = observation.await.map_err(raft_error_status)?;
        Ok(describe(observation.view(), |id, _| !observation.live_nodes.contains(&id)))
    }
}

/// What the leader knows of the nodes. Describing a drain reads all volumes, which the Raft thread must not do.
struct LeaderSnapshot {
    state: State,
    reports: Reports,
    live_nodes: BTreeSet<NodeId>,
    /// Includes the leader.
    reachable: BTreeSet<MemberId>,
}

impl LeaderSnapshot {
    fn new(leader: &LocalMember) -> Self {
        let followers = leader.followers().into_iter().filter(|(_, follower)| follower.is_reachable);
        Self {
            state: leader.state().clone(),
            reports: leader.reports().clone(),
            live_nodes: leader.live_nodes().unwrap_or_default(),
            reachable: followers.map(|(id, _)| id).chain([leader.identity().id]).collect(),
        }
    }

    fn nodes(&self) -> Vec<Node> {
        let Self { state, reports, live_nodes, reachable } = self;
        let view = ClusterView { state, live_nodes, reports, now_ms: now_ms() };
        describe(view, |_, node| !reachable.contains(&node.member))
    }
}

fn describe(view: ClusterView<'_>, is_unreachable: impl Fn(NodeId, &nodes::Node) -> bool) -> Vec<Node> {
    let state = view.state;
    let pool = |(id, pool): (&PoolId, &nodes::Pool)| Pool {
        uid: id.to_string(),
        display_name: pool.name.clone(),
        class: pool.class.clone(),
        capacity_bytes: pool.capacity_bytes,
        provisioned_bytes: pool.provisioned_bytes,
        name: format!("pools/{id}"),

        available_bytes: placement::available_bytes(view, *id),
        used_bytes: view.pool_usage(*id).map(|usage| usage.used_bytes),
    };
    let to_proto = |(id, node): (&NodeId, &nodes::Node)| Node {
        name: format!("nodes/{id}"),
        uid: id.to_string(),
        display_name: node.name.clone(),
        addresses: node.addresses.clone(),
        cluster_addresses: state
            .members
            .get(&node.member)
            .into_iter()
            .flat_map(cluster::ControlMember::addresses)
            .cloned()
            .collect(),
        topology: node.topology.clone().into_iter().collect(),
        cordoned: node.scheduling != SchedulingState::Ready,
        maintenance_reason: node.maintenance.clone().unwrap_or_default(),
        unstable: node.stability.faults.is_unstable(),
        probation_seconds: node.stability.faults.probation_s,
        member_id: node.member.0,
        conditions: Vec::new(),
        unreachable: is_unreachable(*id, node),
        pools: nodes::nonempty_pools(state, *id).map(pool).collect(),
        drain: state.is_draining(*id).then(|| drain_progress(view, *id)),
    };
    let mut nodes: Vec<Node> = state.nodes.iter().map(to_proto).collect();
    nodes.sort_by(|node, other| node.display_name.cmp(&other.display_name));
    nodes
}

/// Returns the progress of a node drain.
pub(crate) fn drain_progress(view: ClusterView<'_>, node: NodeId) -> Drain {
    let progress = nodes::drain_progress(view, node);
    let mut reasons = Vec::from_iter(progress.blocked.map(|error| error.to_string()));
    reasons.extend(progress.missing_key);
    reasons.extend(progress.missing_paths.iter().take(LISTED_PATHS_MAX).map(ToString::to_string));
    if !progress.missing_paths.is_empty() {
        let name = view.state.node_name(node);
        let count = progress.missing_paths.len();
        reasons.push(format!("`ashlar node drain {name} --force` ignores missing paths ({count} in total)"));
    }
    Drain {
        primary_volumes: progress.primary_volumes,
        replicas: progress.replicas,
        replica_bytes: progress.replica_bytes,
        blocked_reason: reasons.join("; "),
        done: progress.is_done,
    }
}
