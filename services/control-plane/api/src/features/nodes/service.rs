//! Node API handlers: list, cordon, drain, maintenance, mark lost and remove.

use ashlar_control::failover::PathPolicy;
use ashlar_control::gray_failure::GrayFailureCommand;
use ashlar_control::ids::NodeId;
use ashlar_control::nodes::{NodeCommand, SchedulingState};
use ashlar_control::recovery::{self, Adoption, RecoveryCommand};
use ashlar_control::state::State;
use ashlar_control::{Command, operator};
use ashlar_control_server::leader::Delivery;
use ashlar_control_server::split_brain::first_reachable;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::node_service_server::NodeService;
use ashlar_proto::v1::{
    CheckStopRequest, CheckStopResponse, CordonNodeRequest, CordonNodeResponse, DrainNodeRequest,
    DrainNodeResponse, EndMaintenanceRequest, EndMaintenanceResponse, ListNodesRequest, ListNodesResponse,
    MarkNodeLostRequest, MarkNodeLostResponse, RebuildNodeRequest, RebuildNodeResponse, ReleaseNodeRequest,
    ReleaseNodeResponse, RemoveNodeRequest, RemoveNodeResponse, StartMaintenanceRequest,
    StartMaintenanceResponse, UncordonNodeRequest, UncordonNodeResponse,
};
use ashlar_workflows as workflows;
use ashlar_workflows::lookup::{find_node, resource_id};
use tonic::{Request, Response, Status};
use uuid::Uuid;

use super::maintenance::{enter_maintenance, stop_blockers};
use crate::context::Api;
use crate::context::stale_reads::Patience;
use crate::features::failover::refresh_host_paths;
use crate::features::health::add_node_conditions;

/// Resolves a resource name to a node ID.
pub(crate) async fn resolve_node(api: &Api, name: &str) -> Result<NodeId, Status> {
    let name_or_id = resource_id("nodes", name)?;
    let node = find_node(&api.plane.read(State::clone).await?, name_or_id)?;
    node.ok_or_else(|| Reason::NoSuchResource.status(format!("node {name_or_id} not found")))
}

async fn set_scheduling(api: &Api, name: &str, scheduling: SchedulingState) -> Result<(), Status> {
    let node = resolve_node(api, name).await?;
    api.commit(Command::Node(NodeCommand::SetScheduling { node, scheduling })).await.map(drop)
}

#[tonic::async_trait]
impl NodeService for Api {
    async fn list_nodes(
        &self,
        request: Request<ListNodesRequest>,
    ) -> Result<Response<ListNodesResponse>, Status> {
        let delivery = self.check_caller(request.metadata()).await?;
        let mut stale = false;
        let confirmed = self.plane.nodes(delivery);
        let mut nodes = if request.get_ref().allow_stale {
            let local = |_| {
                stale = true;
                self.plane.local_nodes()
            };
            self.read_or_stale(Patience::Brief, confirmed, local).await?
        } else {
            confirmed.await?
        };
        if delivery == Delivery::Direct {
            add_node_conditions(self, &mut nodes).await;
        }
        Ok(Response::new(ListNodesResponse { nodes, stale }))
    }

    async fn cordon_node(
        &self,
        request: Request<CordonNodeRequest>,
    ) -> Result<Response<CordonNodeResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        set_scheduling(self, &request.get_ref().name, SchedulingState::Cordoned).await?;
        Ok(Response::new(CordonNodeResponse {}))
    }

    async fn drain_node(
        &self,
        request: Request<DrainNodeRequest>,
    ) -> Result<Response<DrainNodeResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let node = resolve_node(self, &request.get_ref().name).await?;
        let paths = if request.get_ref().force { PathPolicy::Force } else { PathPolicy::Preserve };
        if paths == PathPolicy::Preserve {
            refresh_host_paths(self, node).await?;
        }
        workflows::execute(self, operator::Request::DrainNode { node, paths }).await?;
        Ok(Response::new(DrainNodeResponse {}))
    }

    async fn uncordon_node(
        &self,
        request: Request<UncordonNodeRequest>,
    ) -> Result<Response<UncordonNodeResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        set_scheduling(self, &request.get_ref().name, SchedulingState::Ready).await?;
        Ok(Response::new(UncordonNodeResponse {}))
    }

    async fn check_stop(
        &self,
        request: Request<CheckStopRequest>,
    ) -> Result<Response<CheckStopResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        Ok(Response::new(CheckStopResponse {
            blockers: stop_blockers(self, &request.get_ref().names).await?,
        }))
    }

    async fn start_maintenance(
        &self,
        request: Request<StartMaintenanceRequest>,
    ) -> Result<Response<StartMaintenanceResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let StartMaintenanceRequest { name, reason } = request.into_inner();
        let blockers = enter_maintenance(self, resolve_node(self, &name).await?, reason).await?;
        Ok(Response::new(StartMaintenanceResponse { blockers }))
    }

    async fn end_maintenance(
        &self,
        request: Request<EndMaintenanceRequest>,
    ) -> Result<Response<EndMaintenanceResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let node = resolve_node(self, &request.get_ref().name).await?;
        self.commit(Command::Node(NodeCommand::SetMaintenance { node, start: None })).await?;
        Ok(Response::new(EndMaintenanceResponse {}))
    }

    async fn release_node(
        &self,
        request: Request<ReleaseNodeRequest>,
    ) -> Result<Response<ReleaseNodeResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let node = resolve_node(self, &request.get_ref().name).await?;
        self.commit(Command::GrayFailure(GrayFailureCommand::ReleaseNode { node })).await?;
        Ok(Response::new(ReleaseNodeResponse {}))
    }

    async fn rebuild_node(
        &self,
        request: Request<RebuildNodeRequest>,
    ) -> Result<Response<RebuildNodeResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let node = resolve_node(self, &request.get_ref().name).await?;
        self.commit(Command::Node(NodeCommand::Rebuild { node })).await?;
        Ok(Response::new(RebuildNodeResponse {}))
    }

    async fn mark_node_lost(
        &self,
        request: Request<MarkNodeLostRequest>,
    ) -> Result<Response<MarkNodeLostResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let MarkNodeLostRequest { name, replaced } = request.get_ref();
        let node = match name.strip_prefix("nodes/").map(Uuid::parse_str) {
            // Skip the lookup: this may be the pool ID of a node that is missing from the backup.
            Some(Ok(id)) => NodeId(id),
            _ => resolve_node(self, name).await?,
        };
        let portals = self.plane.read(move |state| state.nodes.get(&node).map(|node| node.addresses.clone()));
        let portals = portals.await?.unwrap_or_default();
        if !replaced && let Some(portal) = first_reachable(portals).await {
            let text = format!(
                "the node's portal {portal} still accepts connections; if the node is running, rejoin it \
                 with `ashlar cluster join TOKEN --leave-current`; if another machine has its address, \
                 pass `--replaced`"
            );
            return Err(Reason::NodeInUse.status(text));
        }
        self.commit(Command::Recovery(RecoveryCommand::MarkNodeLost { node })).await?;
        Ok(Response::new(MarkNodeLostResponse {}))
    }

    async fn remove_node(
        &self,
        request: Request<RemoveNodeRequest>,
    ) -> Result<Response<RemoveNodeResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let node = resolve_node(self, &request.get_ref().name).await?;
        let member_name = self.plane.read(move |state| {
            let node = state.nodes.get(&node)?;
            state.members.contains_key(&node.member).then(|| node.name.clone())
        });
        if let Some(name) = member_name.await? {
            let text =
                format!("the node is still in the control plane; run `ashlar cluster remove {name}` instead");
            return Err(Reason::NodeInUse.status(text));
        }
        // Removing the node's pools would leave its volumes awaiting adoption forever.
        let pending = self.plane.read(move |state| {
            let depends_on_node = |adoption: &&Adoption| {
                adoption.newest.volume.pools().iter().any(|pool| state.node_of(*pool) == Some(node))
                    || recovery::pending_nodes_for(state, adoption).contains(&state.node_name(node))
            };
            state.adoptions.values().find(depends_on_node).map(|adoption| adoption.newest.volume.name.clone())
        });
        if let Some(name) = pending.await? {
            let text = format!(
                "volume {name} is awaiting recovery and may depend on this node; `ashlar cluster status` \
                 lists the nodes that have not reported yet"
            );
            return Err(Reason::NodeInUse.status(text));
        }
        self.commit(Command::Node(NodeCommand::Remove { node })).await?;
        Ok(Response::new(RemoveNodeResponse {}))
    }
}
