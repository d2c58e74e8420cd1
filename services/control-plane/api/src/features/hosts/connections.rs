//! Collects the NVMe controllers of all nodes, with the protection that each one uses.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_control::ids::NodeId;
use ashlar_control::state::State;
use ashlar_control::volumes::subsystem;
use ashlar_proto::CONNECTIONS_BYTES_MAX;
use ashlar_proto::control::v1::DescribeConnectionsRequest;
use ashlar_proto::control::v1::replica_service_client::ReplicaServiceClient;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{Connection, ListConnectionsResponse};
use futures_util::future::join_all;
use tonic::Status;

use crate::context::Api;

/// Timeout for querying a node. After it, the node is reported as unreachable.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns this node's connections, without the names of the node and the volume.
pub(crate) async fn local_connections(api: &Api) -> Result<Vec<Connection>, Status> {
    let all = api.target.connections().await;
    let all = all.map_err(|error| Reason::NotReady.status(format!("failed to list connections: {error}")))?;
    Ok(all.into_iter().map(connection_to_proto).collect())
}

fn connection_to_proto(connection: ashlar_target::target::Connection) -> Connection {
    Connection {
        host_nqn: connection.host.to_string(),
        host_address: connection.peer.to_string(),
        subsystem_nqn: connection.subsystem.to_string(),
        authenticated: connection.is_authenticated,
        encrypted: connection.is_encrypted,
        uses_previous_key: connection.uses_previous_key,
        ..Connection::default()
    }
}

async fn query_connections(api: &Api, state: &State, node: NodeId) -> Option<Vec<Connection>> {
    if node == api.agent.local().node {
        return local_connections(api).await.ok();
    }
    let client = ReplicaServiceClient::new(api.plane.channel(&state.address(node)?)?);
    let mut client = client.max_decoding_message_size(CONNECTIONS_BYTES_MAX);
    let response = client.describe_connections(api.plane.peer_request(DescribeConnectionsRequest {})).await;
    Some(response.ok()?.into_inner().connections)
}

/// Queries all nodes. Works without a quorum.
pub(super) async fn cluster_connections(api: &Api) -> Result<ListConnectionsResponse, Status> {
    let state = api.plane.read_local(State::clone).await?;
    let timeouts = api.node_timeouts(NODE_TIMEOUT).await;
    let query = |id: &NodeId| tokio::time::timeout(timeouts.of(*id), query_connections(api, &state, *id));
    let responses = join_all(Vec::from_iter(state.nodes.keys().map(query))).await;
    let exported = state.volumes.iter().filter(|(_, volume)| !volume.is_hidden());
    let volumes = BTreeMap::from_iter(exported.map(|(id, volume)| (subsystem(*id), volume)));
    let mut response = ListConnectionsResponse::default();
    for (node, found) in state.nodes.values().zip(responses) {
        let Ok(Some(found)) = found else {
            response.unreachable_nodes.push(node.name.clone());
            continue;
        };
        for connection in found {
            let volume = volumes.get(&connection.subsystem_nqn);
            // A discovery controller belongs to no project.
            let is_listed = match volume {
                // A host that the volume does not list may be of another project.
                Some(volume) => {
                    api.scope.lists(volume.project())
                        && (api.scope.limit().is_none() || volume.grants.lists(&connection.host_nqn))
                }
                None => api.scope.project().is_none(),
            };
            if is_listed {
                response.connections.push(Connection {
                    node: node.name.clone(),
                    volume: volume.map(|volume| volume.bare_name().to_owned()).unwrap_or_default(),
                    project: volume.map(|volume| volume.project().to_owned()).unwrap_or_default(),
                    ..connection
                });
            }
        }
    }
    Ok(response)
}
