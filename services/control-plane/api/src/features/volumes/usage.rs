//! Measures the space that volumes use, with one request to each node that has a replica of any of them.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use ashlar_control::ids::{NodeId, VolumeId};
use ashlar_control::state::State;
use ashlar_control::volumes;
use ashlar_proto::control::v1::MeasureReplicasRequest;
use ashlar_proto::control::v1::replica_service_client::ReplicaServiceClient;
use ashlar_proto::v1::{Volume, VolumeHealth};
use futures_util::future::join_all;
use uuid::Uuid;

use crate::context::Api;

/// How long a listing waits for a node. After it, the other replicas are used.
const LISTING_TIMEOUT: Duration = Duration::from_secs(1);

/// Allocated bytes by replica UUID.
type NodeUsage = HashMap<String, u64>;

/// Returns the ID of a volume whose replicas are open, which they are only while it is served.
fn measurable_id(volume: &Volume) -> Option<VolumeId> {
    if matches!(volume.health(), VolumeHealth::Unknown | VolumeHealth::Unavailable) {
        return None;
    }
    Uuid::parse_str(&volume.uid).ok().map(VolumeId)
}

/// Returns the bytes that one replica of a volume has allocated, if an in-sync replica of every segment was measured.
fn used_bytes(state: &State, id: VolumeId, measured: &BTreeMap<NodeId, NodeUsage>) -> Option<u64> {
    let mut total = 0_u64;
    for segment in &state.volumes.get(&id)?.segments {
        total = total.saturating_add(segment_bytes(state, segment, measured)?);
    }
    Some(total)
}

/// Returns the most that an in-sync replica of a segment has allocated, if any was measured.
fn segment_bytes(
    state: &State,
    segment: &volumes::Segment,
    measured: &BTreeMap<NodeId, NodeUsage>,
) -> Option<u64> {
    let in_sync = segment.replicas.iter().filter(|(_, replica)| replica.in_sync.is_some());
    let sizes = in_sync.filter_map(|(id, replica)| {
        let by_replica = measured.get(&state.node_of(replica.pool)?)?;
        Some(by_replica.get(&id.to_string()).copied().unwrap_or(0))
    });
    sizes.max()
}

/// Sets `used_bytes` where it can be measured. The volumes must have their live status.
pub(super) async fn add_usage(api: &Api, volumes: &mut [Volume]) {
    add_usage_within(api, volumes, LISTING_TIMEOUT).await;
}

/// Like [`add_usage`], but waits up to `timeout` for each node.
pub(crate) async fn add_usage_within(api: &Api, volumes: &mut [Volume], timeout: Duration) {
    let Ok(state) = api.plane.read_local(State::clone).await else { return };
    let mut by_node = BTreeMap::<NodeId, Vec<String>>::new();
    for id in volumes.iter().filter_map(measurable_id) {
        let pools = state.volumes.get(&id).map(volumes::Volume::pools).unwrap_or_default();
        for node in pools.into_iter().filter_map(|pool| state.node_of(pool)) {
            by_node.entry(node).or_default().push(id.to_string());
        }
    }
    let timeouts = api.node_timeouts(timeout).await;
    let mut nodes = Vec::new();
    let mut calls = Vec::new();
    for (node, mut ids) in by_node {
        if !state.is_down(node) {
            // A replica that is measured twice would count twice.
            ids.dedup();
            nodes.push(node);
            calls.push(tokio::time::timeout(timeouts.of(node), measure_on(api, &state, node, ids)));
        }
    }
    let responses = nodes.into_iter().zip(join_all(calls).await);
    let measured = BTreeMap::from_iter(responses.filter_map(|(node, usage)| Some((node, usage.ok()??))));
    for volume in volumes {
        volume.used_bytes = measurable_id(volume).and_then(|id| used_bytes(&state, id, &measured));
    }
}

async fn measure_on(api: &Api, state: &State, node: NodeId, volumes: Vec<String>) -> Option<NodeUsage> {
    let mut client = ReplicaServiceClient::new(api.plane.channel(&state.address(node)?)?);
    let request = api.plane.peer_request(MeasureReplicasRequest { volumes });
    let response = client.measure_replicas(request).await.ok()?;
    Some(response.into_inner().allocated_bytes)
}
