//! Management API requests that several commands make.

use std::time::Duration;

use ashlar_proto::credential::Channel;
use ashlar_proto::readiness::Readiness;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::host_service_client::HostServiceClient;
use ashlar_proto::v1::node_service_client::NodeServiceClient;
use ashlar_proto::v1::project_service_client::ProjectServiceClient;
use ashlar_proto::v1::snapshot_service_client::SnapshotServiceClient;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{
    EndMaintenanceRequest, GetCapacityRequest, GetHealthRequest, GetHostKeysRequest, GetVolumeRequest,
    Health, HostKeys, ListNodesRequest, ListNodesResponse, ListProjectsRequest, ListProjectsResponse,
    ListSnapshotsRequest, ListSnapshotsResponse, ListVolumesRequest, Retention, StartMaintenanceRequest,
    UpdateVolumeRequest, Volume,
};
use prost_types::FieldMask;
use tonic::Status;

use crate::api::{ApiArgs, EndpointArgs};
use crate::exit::Outcome;

pub fn fetch_health(node: &ApiArgs) -> Outcome<Health> {
    let response = node.call("checking the cluster", async |channel| {
        ClusterServiceClient::new(channel).get_health(GetHealthRequest {}).await
    })?;
    Ok(response.into_inner().health.unwrap_or_default())
}

pub async fn fetch_nodes(channel: Channel) -> Result<ListNodesResponse, Status> {
    Ok(NodeServiceClient::new(channel).list_nodes(ListNodesRequest::default()).await?.into_inner())
}

/// Fetches the projects that the caller may see.
pub async fn fetch_projects(channel: Channel) -> Result<ListProjectsResponse, Status> {
    Ok(ProjectServiceClient::new(channel).list_projects(ListProjectsRequest {}).await?.into_inner())
}

/// Takes one step toward the maintenance of a node, and returns whether the node can be stopped.
pub async fn request_maintenance(
    channel: Channel,
    node: &str,
    reason: &str,
) -> Result<Readiness<()>, Status> {
    let request = StartMaintenanceRequest { name: format!("nodes/{node}"), reason: reason.to_owned() };
    let blockers = NodeServiceClient::new(channel).start_maintenance(request).await?.into_inner().blockers;
    Ok(if blockers.is_empty() { Readiness::Ready(()) } else { Readiness::Pending(blockers.join("; ")) })
}

pub fn end_maintenance(api: &ApiArgs, node: &str) -> Outcome {
    let request = EndMaintenanceRequest { name: format!("nodes/{node}") };
    api.call(&format!("ending the maintenance of node {node}"), async |channel| {
        NodeServiceClient::new(channel).end_maintenance(request).await.map(drop)
    })
}

/// Fetches all pages of ListVolumes.
pub async fn all_volumes(channel: Channel) -> Result<Vec<Volume>, Status> {
    volume_pages(channel, ListVolumesRequest::default()).await
}

/// Like [`all_volumes`], and has the nodes measure `used_bytes`.
pub async fn all_volumes_with_usage(channel: Channel) -> Result<Vec<Volume>, Status> {
    volume_pages(channel, ListVolumesRequest { include_usage: true, ..Default::default() }).await
}

async fn volume_pages(channel: Channel, mut request: ListVolumesRequest) -> Result<Vec<Volume>, Status> {
    let mut client = VolumeServiceClient::new(channel);
    let mut volumes = Vec::new();
    loop {
        let page = client.list_volumes(request.clone()).await?.into_inner();
        volumes.extend(page.volumes);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return Ok(volumes);
        }
    }
}

/// Fetches the current state of a volume by name or ID.
pub async fn fetch_volume(channel: Channel, name: &str) -> Result<Volume, Status> {
    let request = GetVolumeRequest { name: format!("volumes/{name}"), ..GetVolumeRequest::default() };
    Ok(VolumeServiceClient::new(channel).get_volume(request).await?.into_inner().volume.unwrap_or_default())
}

/// Gives the `fields` of the volume that `desired` names the values that they have there.
pub async fn update_volume(
    channel: Channel,
    desired: Volume,
    fields: &[&str],
    confirmation: String,
) -> Result<Volume, Status> {
    let update_mask = Some(FieldMask { paths: fields.iter().map(|field| (*field).to_owned()).collect() });
    let request = UpdateVolumeRequest { volume: Some(desired), update_mask, confirmation };
    Ok(VolumeServiceClient::new(channel)
        .update_volume(request)
        .await?
        .into_inner()
        .volume
        .unwrap_or_default())
}

/// Returns the retention for the counts of the newest, days, weeks and months, or `None` if none is given.
pub fn requested_retention(counts: [Option<u32>; 4]) -> Option<Retention> {
    let [last, daily, weekly, monthly] = counts.map(Option::unwrap_or_default);
    counts.iter().any(Option::is_some).then_some(Retention { last, daily, weekly, monthly })
}

/// Fetches a volume with its subsystem NQN and path addresses.
pub fn fetch_with_paths(name: &str, endpoint: &EndpointArgs, timeout: Duration) -> Outcome<Volume> {
    let action = format!("getting the paths of volume {name}");
    let request =
        GetVolumeRequest { name: format!("volumes/{name}"), allow_stale: true, ..Default::default() };
    let found = endpoint.call(timeout, &action, async |channel| {
        Ok(VolumeServiceClient::new(channel).get_volume(request).await?.into_inner().volume)
    })?;
    Ok(found.unwrap_or_default())
}

/// Fetches all pages of ListSnapshots.
pub async fn all_snapshots(
    channel: Channel,
    mut request: ListSnapshotsRequest,
) -> Result<ListSnapshotsResponse, Status> {
    let mut client = SnapshotServiceClient::new(channel);
    let mut all = ListSnapshotsResponse::default();
    loop {
        let page = client.list_snapshots(request.clone()).await?.into_inner();
        all.snapshots.extend(page.snapshots);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return Ok(all);
        }
    }
}

/// Fetches a host's current keys.
pub async fn fetch_keys(channel: Channel, nqn: &str) -> Result<HostKeys, Status> {
    let request = GetHostKeysRequest { worker_key: String::new(), host_nqn: nqn.to_owned() };
    Ok(HostServiceClient::new(channel).get_host_keys(request).await?.into_inner().keys.unwrap_or_default())
}

/// Returns the total size in bytes of the volumes with the default settings that still fit.
///
/// # Errors
/// Fails without a quorum.
pub async fn fetch_available_bytes(channel: Channel) -> Result<u64, Status> {
    let response = VolumeServiceClient::new(channel).get_capacity(GetCapacityRequest::default()).await?;
    Ok(response.into_inner().available_bytes)
}
