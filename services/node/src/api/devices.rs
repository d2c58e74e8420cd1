//! `DeviceService`: lists, adds and removes devices, forwarding to other nodes where needed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ashlar_agent::AgentHandle;
use ashlar_control::ids::{DeviceId, NodeId};
use ashlar_control::state::State;
use ashlar_control_server::ControlPlane;
use ashlar_control_server::api::{Api as ClusterApi, RequestOrigin};
use ashlar_control_server::devices::removal;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::device_service_client::DeviceServiceClient;
use ashlar_proto::v1::device_service_server::DeviceService;
use ashlar_proto::v1::{
    AddDeviceRequest, AddDeviceResponse, Device, DeviceHealth, ListDevicesRequest, ListDevicesResponse,
    RemoveDeviceRequest, RemoveDeviceResponse,
};
use ashlar_volume::status::DeviceStatus;
use futures_util::future::join_all;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};
use uuid::Uuid;

use super::{parse_uuid, resource_id, timestamp, to_status};

/// Timeout for listing another node's devices.
const REMOTE_LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// Implementation of `DeviceService`, for either API clients or other cluster members.
#[derive(Debug, Clone)]
pub(crate) struct DeviceApi {
    pub(crate) plane: Arc<ControlPlane>,
    pub(crate) agent: AgentHandle,
    pub(crate) origin: RequestOrigin,
}

/// Another node's address, and its devices as registered in the control plane.
struct RemoteNode {
    name: String,
    address: Option<String>,
    registered: Vec<Device>,
}

fn remote_nodes(state: &State, local: NodeId) -> Vec<RemoteNode> {
    let remote = |(id, node): (&NodeId, &ashlar_control::state::Node)| {
        let devices = state.devices.iter().filter(|(_, device)| state.node_of(device.pool) == Some(*id));
        let registered = devices.map(|(device, registered)| Device {
            name: format!("devices/{device}"),
            uid: device.to_string(),
            pool: state.pools.get(&registered.pool).map(|pool| pool.name.clone()).unwrap_or_default(),
            path: registered.path.clone(),
            reason: format!("node {} is unreachable", node.name),
            ..Device::default()
        });
        RemoteNode { name: node.name.clone(), address: state.address(*id), registered: registered.collect() }
    };
    state.nodes.iter().filter(|(id, _)| **id != local).map(remote).collect()
}

/// Returns the name of the node that owns a remote device, and its address if it is still a member. Returns `None` for
/// a local or unknown device.
fn remote_owner(state: &State, device: DeviceId, local: NodeId) -> Option<(String, Option<String>)> {
    let node = state.node_of(state.devices.get(&device)?.pool).filter(|node| *node != local)?;
    Some((state.node_name(node), state.address(node)))
}

impl DeviceApi {
    async fn authorize(&self, metadata: &MetadataMap) -> Result<(), Status> {
        ClusterApi::new(Arc::clone(&self.plane), self.origin).check_caller(metadata).await.map(drop)
    }

    /// Lists another node's devices, falling back to the registered ones if the node is unreachable.
    async fn list_remote(&self, plane: &ControlPlane, remote: RemoteNode) -> Vec<Device> {
        let RemoteNode { name, address, registered } = remote;
        let call = async {
            let mut client = DeviceServiceClient::new(plane.channel(&address?)?);
            let response =
                client.list_devices(plane.peer_request(ListDevicesRequest { local_only: true })).await;
            Some(response.ok()?.into_inner().devices)
        };
        let reported = tokio::time::timeout(REMOTE_LIST_TIMEOUT, call).await.ok().flatten();
        reported
            .unwrap_or(registered)
            .into_iter()
            .map(|device| Device { node: name.clone(), ..device })
            .collect()
    }
}

#[tonic::async_trait]
impl DeviceService for DeviceApi {
    async fn list_devices(
        &self,
        request: Request<ListDevicesRequest>,
    ) -> Result<Response<ListDevicesResponse>, Status> {
        self.authorize(request.metadata()).await?;
        let local = self.agent.device_statuses().await.map_err(|error| to_status(&error))?;
        let mut devices: Vec<Device> = local.into_iter().map(to_proto).collect();
        let (plane, local) = (&self.plane, self.agent.local());
        if !request.get_ref().local_only && plane.identity().is_some() {
            let view = plane.read_local(move |state| {
                let draining =
                    state.devices.keys().filter_map(|id| Some((id.to_string(), removal(state, *id)?)));
                (
                    state.node_name(local.node),
                    remote_nodes(state, local.node),
                    draining.collect::<BTreeMap<_, _>>(),
                )
            });
            let (name, remote_nodes, draining) = view.await?;
            devices.iter_mut().for_each(|device| device.node.clone_from(&name));
            let call = remote_nodes.into_iter().map(|remote| self.list_remote(plane, remote));
            devices.extend(join_all(call).await.into_iter().flatten());
            devices.iter_mut().for_each(|device| device.removal = draining.get(&device.uid).copied());
            devices.sort_by(|a, b| (&a.node, &a.path).cmp(&(&b.node, &b.path)));
        }
        Ok(Response::new(ListDevicesResponse { devices }))
    }

    async fn add_device(
        &self,
        request: Request<AddDeviceRequest>,
    ) -> Result<Response<AddDeviceResponse>, Status> {
        self.authorize(request.metadata()).await?;
        let AddDeviceRequest { path, pool, .. } = request.into_inner();
        let device_path = PathBuf::from(&path);
        if !device_path.is_absolute() {
            let text = format!("invalid path {path:?}: expected an absolute path");
            return Err(Reason::InvalidField.status(text));
        }
        crate::config::Name::parse(&pool)
            .map_err(|error| Reason::InvalidField.status(format!("pool: {error}")))?;
        let added =
            self.agent.add_device(device_path, pool).await.map_err(|error| to_status(&error))?.to_string();
        let local = self.agent.device_statuses().await.map_err(|error| to_status(&error))?;
        let device = local.into_iter().find(|device| device.id == added).map(to_proto);
        Ok(Response::new(AddDeviceResponse { device }))
    }

    async fn remove_device(
        &self,
        request: Request<RemoveDeviceRequest>,
    ) -> Result<Response<RemoveDeviceResponse>, Status> {
        self.authorize(request.metadata()).await?;
        let device = device_id(&request.get_ref().name)?;
        let (plane, local) = (&self.plane, self.agent.local());
        if self.origin == RequestOrigin::Local
            && plane.identity().is_some()
            && let Some((node, address)) =
                plane.read_local(move |state| remote_owner(state, DeviceId(device), local.node)).await?
        {
            let Some(channel) = address.and_then(|address| plane.channel(&address)) else {
                let text = format!(
                    "the device belongs to node {node}, which is no longer a cluster member; if the node \
                     is permanently lost, run `ashlar node remove {node}`"
                );
                return Err(Reason::DeviceUnusable.status(text));
            };
            let request = plane.peer_request(request.into_inner());
            let removed = DeviceServiceClient::new(channel).remove_device(request).await;
            return removed.map_err(|status| match Reason::from_status(&status) {
                Some(_) => status,
                None => Reason::NotReady.status(format!(
                    "the device belongs to node {node}, which is unreachable: {}. If the node is \
                     permanently lost, remove it and its devices with `ashlar cluster remove`",
                    status.message()
                )),
            });
        }
        self.agent.remove_device(device).await.map_err(|error| to_status(&error))?;
        Ok(Response::new(RemoveDeviceResponse {}))
    }
}

fn device_id(name: &str) -> Result<Uuid, Status> {
    let text = resource_id("devices", name)?;
    parse_uuid(text)
        .ok_or_else(|| Reason::InvalidField.status(format!("invalid name: device ID {text:?} is not a UUID")))
}

fn to_proto(device: DeviceStatus) -> Device {
    let health = match (device.missing_since_s, &device.failure) {
        (Some(_), _) => DeviceHealth::Missing,
        (None, Some(_)) => DeviceHealth::Damaged,
        (None, None) => DeviceHealth::Healthy,
    };
    Device {
        name: format!("devices/{}", device.id),
        uid: device.id,
        pool: device.pool,
        path: device.path,
        health: health.into(),
        reason: device.failure.unwrap_or_default(),
        missing_since: device.missing_since_s.map(timestamp),
        used_bytes: device.used_bytes,
        free_bytes: device.free_bytes,
        ..Device::default()
    }
}
