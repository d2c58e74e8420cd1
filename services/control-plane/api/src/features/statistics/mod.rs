//! `StatisticsService`: the current load, and the host I/O of the last hour.
//!
//! The node that is asked has the sampler of each live node add up the selected volumes, and `merge` combines these
//! sums. Nothing depends on a quorum.

mod merge;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_control::cluster::ControlMember;
use ashlar_control::health::{Kind, Object, Observation};
use ashlar_control::ids::{NodeId, VolumeId};
use ashlar_control::{State, replicas};
use ashlar_control_server::clock::now_ms;
use ashlar_proto::control::v1::describe_load_request::Period;
use ashlar_proto::control::v1::{DescribeLoadResponse, RecentPeriod, StepSums};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::statistics_service_server::StatisticsService;
use ashlar_proto::v1::{GetIoStatisticsRequest, GetIoStatisticsResponse, LinkLoad, NodeLoad};
use ashlar_workflows::lookup::{find_node, resolve_in, resource_id};
use futures_util::future::join_all;
use tonic::{Request, Response, Status};

use self::merge::{NodeIo, Source, merge, node_load};
use crate::context::Api;
use crate::sampler::requests::fetch_load;

/// How long a request waits for a node. After that, the node is reported as unreachable.
const NODE_TIMEOUT: Duration = Duration::from_millis(500);

fn nodes_by_name(state: &State) -> Vec<NodeId> {
    let mut nodes = Vec::from_iter(state.nodes.keys().copied());
    nodes.sort_by_cached_key(|node| state.node_name(*node));
    nodes
}

/// Returns the nodes that have a replica or the primary of a volume.
fn serving_nodes(state: &State, id: VolumeId) -> BTreeSet<NodeId> {
    let Some(volume) = state.known_volume(id) else { return BTreeSet::new() };
    let mut nodes = replicas::replica_nodes(state, volume);
    nodes.extend(volume.primary.map(|primary| primary.node));
    nodes
}

/// Returns the Unix time since which a node is down, if it is. Until the condition is recorded, that is now.
fn down_since_s(observation: &Observation, node: NodeId) -> Option<u64> {
    let view = observation.view();
    let key = Kind::NodeDown.on(Object::Node(node), "", "").key();
    let since_ms = view.state.conditions.get(&key).copied().unwrap_or(view.now_ms);
    view.state.is_down(node).then_some(since_ms / 1000)
}

/// Returns the links of `node` according to its latest report, or none without one.
fn links(observation: &Observation, node: NodeId) -> Vec<LinkLoad> {
    let view = observation.view();
    let Some(report) = view.report(node) else { return Vec::new() };
    let summary = &report.summary;
    let mut links = Vec::new();
    for peer in nodes_by_name(view.state).into_iter().filter(|peer| *peer != node) {
        let responds = observation.live_nodes.contains(&peer) && !summary.silent_peers.contains(&peer);
        let member = view.state.nodes.get(&peer).and_then(|peer| view.state.members.get(&peer.member));
        for address in member.into_iter().flat_map(ControlMember::addresses) {
            links.push(LinkLoad {
                peer: view.state.node_name(peer),
                address: address.clone(),
                connected: responds && !summary.addresses.failed.contains(address),
                slow: summary.measurements.poor_links.contains(&peer),
            });
        }
    }
    links
}

async fn current_observation(api: &Api) -> Result<Observation, Status> {
    api.plane.member()?;
    api.plane.observe().await.map_err(|failure| Reason::NotReady.status(failure.cause))
}

/// Looks something up in the local state. Only a failure is checked with a quorum.
async fn look_up<T>(
    api: &Api,
    local: &State,
    find: impl Fn(&State) -> Result<T, Status>,
) -> Result<T, Status> {
    if let Ok(found) = find(local) {
        return Ok(found);
    }
    let read = api.read_state(true).await?;
    find(&read.state).map_err(|error| read.lookup_error(error))
}

async fn selected_nodes(api: &Api, state: &State, name: &str) -> Result<Vec<NodeId>, Status> {
    if name.is_empty() {
        return Ok(nodes_by_name(state));
    }
    api.scope.check_unlimited("read the statistics of a node")?;
    let key = resource_id("nodes", name)?;
    let find = |state: &State| -> Result<NodeId, Status> {
        find_node(state, key)?.ok_or_else(|| Reason::NoSuchResource.status(format!("node {key} not found")))
    };
    Ok(vec![look_up(api, state, find).await?])
}

/// Selects all volumes that the caller's listings include.
fn volumes_in_scope(api: &Api, state: &State) -> RecentPeriod {
    if api.scope.project().is_none() {
        return RecentPeriod { all_volumes: true, ..RecentPeriod::default() };
    }
    let listed = api.scope.volumes(state).filter(|(_, volume)| api.scope.lists(volume.project()));
    RecentPeriod { volumes: listed.map(|(id, _)| id.to_string()).collect(), ..RecentPeriod::default() }
}

/// Returns `None` if the node does not respond. Another node that is known to be down is not asked.
async fn fetch_recent(
    api: &Api,
    observation: &Observation,
    node: NodeId,
    selection: &RecentPeriod,
) -> Option<DescribeLoadResponse> {
    if node != api.agent.local().node && !observation.live_nodes.contains(&node) {
        return None;
    }
    fetch_load(api, &observation.state, node, Period::Recent(selection.clone()), NODE_TIMEOUT).await
}

/// Groups the copies in `responses` by the UUID of the node that they describe.
fn take_copies<'a>(
    responses: impl Iterator<Item = &'a mut DescribeLoadResponse>,
) -> BTreeMap<String, Vec<StepSums>> {
    let mut copies = BTreeMap::<String, Vec<StepSums>>::new();
    for (node, copy) in responses.flat_map(|response| std::mem::take(&mut response.copies)) {
        copies.entry(node).or_default().push(copy);
    }
    copies
}

#[tonic::async_trait]
impl StatisticsService for Api {
    async fn get_io_statistics(
        &self,
        request: Request<GetIoStatisticsRequest>,
    ) -> Result<Response<GetIoStatisticsResponse>, Status> {
        let GetIoStatisticsRequest { volume, node, include_nodes, devices } = request.into_inner();
        if include_nodes || devices {
            self.scope.check_unlimited("read the load of nodes")?;
        }
        if devices && !volume.is_empty() {
            return Err(Reason::InvalidField.status("devices cannot be combined with volume"));
        }
        let source = if devices { Source::Devices } else { Source::Hosts };
        let observation = current_observation(self).await?;
        let state = &observation.state;
        let nodes = selected_nodes(self, state, &node).await?;
        let (selection, serving) = if volume.is_empty() {
            (
                RecentPeriod { devices, ..volumes_in_scope(self, state) },
                BTreeSet::from_iter(nodes.iter().copied()),
            )
        } else {
            let key = resource_id("volumes", &volume)?;
            let id = look_up(self, state, |state| resolve_in(state, &self.scope, key)).await?;
            (
                RecentPeriod { volumes: vec![id.to_string()], ..RecentPeriod::default() },
                serving_nodes(state, id),
            )
        };
        // Any node may have a copy of a selected node's history.
        let calls = Vec::from_iter(
            state.nodes.keys().map(|node| fetch_recent(self, &observation, *node, &selection)),
        );
        let mut responses = BTreeMap::from_iter(state.nodes.keys().copied().zip(join_all(calls).await));
        let mut copies = take_copies(responses.values_mut().flatten());
        let mut parts = Vec::new();
        let mut loads = Vec::new();
        for node in nodes {
            let response = responses.remove(&node).flatten();
            let name = state.node_name(node);
            if include_nodes && let Some(response) = &response {
                let load = response.current.as_ref().map(node_load).unwrap_or_default();
                loads.push(NodeLoad { node: name.clone(), links: links(&observation, node), ..load });
            }
            parts.push(NodeIo {
                name,
                may_have_served: serving.contains(&node),
                down_since_s: down_since_s(&observation, node),
                response,
                copies: copies.remove(&node.to_string()).unwrap_or_default(),
            });
        }
        Ok(Response::new(GetIoStatisticsResponse { nodes: loads, ..merge(&parts, source, now_ms()) }))
    }
}
