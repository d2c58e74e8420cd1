//! Fetches the live status of volumes from their primaries.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_control::ids::VolumeId;
use ashlar_control::state::{Primary, State};
use ashlar_proto::control::v1::DescribeRequest;
use ashlar_proto::control::v1::replica_service_client::ReplicaServiceClient;
use ashlar_proto::v1::{Volume, VolumeHealth};
use futures_util::future::join_all;
use uuid::Uuid;

use crate::context::Api;
use crate::volume_report::with_usage;

/// Timeout for querying a primary. After it, the primary's volumes are reported as unavailable.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's cluster address and name.
struct NodeEndpoint {
    address: String,
    name: String,
}

/// If all in-sync replicas of some segment are on nodes that are down, returns the name of one such node.
fn blocking_node(state: &State, volume: &ashlar_control::state::Volume) -> Option<String> {
    volume.segments.iter().find_map(|segment| {
        let nodes = segment.replicas.values().filter(|replica| replica.in_sync.is_some());
        let mut nodes = nodes.filter_map(|replica| state.node_of(replica.pool)).peekable();
        let first = *nodes.peek()?;
        nodes.all(|node| state.is_down(node)).then(|| state.node_name(first))
    })
}

impl Api {
    /// Adds health, replica status and load to volumes.
    pub(crate) async fn add_live_status(&self, volumes: &mut [Volume]) {
        let ids: Vec<_> = volumes.iter().filter_map(|volume| Uuid::parse_str(&volume.uid).ok()).collect();
        let plane = &self.plane;
        let primaries = plane.read_local(move |state| {
            let mut primaries: BTreeMap<Primary, (Option<NodeEndpoint>, Vec<String>)> = BTreeMap::new();
            let (mut under_replicated, mut blocked) = (BTreeSet::new(), BTreeMap::new());
            for id in ids {
                let Some(volume) = state.volumes.get(&VolumeId(id)) else { continue };
                // The primary reports only existing replicas, so it cannot detect that there are too few.
                if volume
                    .segments
                    .iter()
                    .any(|segment| segment.replicas.len() < volume.replica_count as usize)
                {
                    under_replicated.insert(id.to_string());
                }
                if let Some(node) = blocking_node(state, volume) {
                    blocked.insert(id.to_string(), node);
                }
                let Some(primary) = volume.primary else { continue };
                let entry =
                    primaries.entry(primary).or_insert_with(|| (endpoint_of(state, primary), Vec::new()));
                entry.1.push(id.to_string());
            }
            (primaries, under_replicated, blocked)
        });
        let (primaries, under_replicated, mut blocked) = primaries.await.unwrap_or_default();
        let query = primaries.into_iter().map(|(primary, (endpoint, ids))| async move {
            (
                endpoint.as_ref().map(|endpoint| endpoint.name.clone()),
                self.query_primary(primary, endpoint, ids).await,
            )
        });
        let mut reported = BTreeMap::new();
        let mut unreachable = Vec::new();
        for (name, response) in join_all(query).await {
            match response {
                Some(volumes) => {
                    reported.extend(volumes.into_iter().map(|volume| (volume.uid.clone(), volume)))
                }
                None => unreachable.extend(name),
            }
        }
        for volume in volumes.iter_mut() {
            let Some(reported) = reported.remove(&volume.uid) else {
                volume.health = VolumeHealth::Unavailable.into();
                if unreachable.contains(&volume.primary_node) {
                    volume.reason =
                        format!("primary node {} is unreachable; {}", volume.primary_node, volume.reason);
                }
                continue;
            };
            let blocked = blocked.remove(&volume.uid);
            let is_degraded = (under_replicated.contains(&volume.uid) || blocked.is_some())
                && reported.health() == VolumeHealth::Healthy;
            let health = if is_degraded { VolumeHealth::Degraded.into() } else { reported.health };
            (volume.health, volume.blocks, volume.scrub) = (health, reported.blocks, reported.scrub);
            (volume.replicas, volume.load) = (reported.replicas, reported.load);
            volume.connected_host_nqns = reported.connected_host_nqns;
            if volume.health() == VolumeHealth::Unavailable {
                volume.reason = format!("node {} is opening the volume", volume.primary_node);
            } else {
                volume.reason = blocked.map_or_else(String::new, |node| {
                    format!("the only in-sync replica of a segment is on node {node}, which is unreachable")
                });
            }
        }
    }

    async fn query_primary(
        &self,
        primary: Primary,
        endpoint: Option<NodeEndpoint>,
        volumes: Vec<String>,
    ) -> Option<Vec<Volume>> {
        if primary == self.agent.local() {
            return Some(with_usage(self.agent.volume_statuses().await.ok()?, &*self.target).await);
        }
        let plane = &self.plane;
        let query = async {
            let mut client = ReplicaServiceClient::new(plane.channel(&endpoint?.address)?);
            Some(
                client
                    .describe(plane.peer_request(DescribeRequest { volumes }))
                    .await
                    .ok()?
                    .into_inner()
                    .volumes,
            )
        };
        tokio::time::timeout(PRIMARY_TIMEOUT, query).await.ok().flatten()
    }
}

fn endpoint_of(state: &State, primary: Primary) -> Option<NodeEndpoint> {
    let node = state.nodes.get(&primary.node)?;
    Some(NodeEndpoint { address: state.address(primary.node)?, name: node.name.clone() })
}
