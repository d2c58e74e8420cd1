//! `DeviceService`: lists, adds and removes devices, forwarding to other nodes where needed.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use ashlar_agent::{AgentError, ImportOptions, device_warnings};
use ashlar_control::Command;
use ashlar_control::ids::{DeviceId, NodeId};
use ashlar_control::nodes::NodeCommand;
use ashlar_control::state::State;
use ashlar_control_server::ControlPlane;
use ashlar_control_server::devices::removal;
use ashlar_io::{Bugs, DriveInfo};
use ashlar_proto::device_path::DevicePath;
use ashlar_proto::names::Name;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::device_service_client::DeviceServiceClient;
use ashlar_proto::v1::device_service_server::DeviceService;
use ashlar_proto::v1::{
    AddDeviceRequest, AddDeviceResponse, CancelDeviceRemovalRequest, CancelDeviceRemovalResponse, Device,
    DeviceHealth, DeviceWriteCache, Drive, ImportDevicesRequest, ImportDevicesResponse, ListDevicesRequest,
    ListDevicesResponse, RemoveDeviceRequest, RemoveDeviceResponse, ScanDisksRequest, ScanDisksResponse,
    Smart,
};
use ashlar_reactor::world::medium;
use ashlar_store::device::TornBlocks;
use ashlar_store::format::layout::MAX_LANES;
use ashlar_telemetry::grpc::run_to_completion;
use ashlar_volume::OnOtherPool;
use ashlar_volume::status::DeviceStatus;
use ashlar_workflows::lookup::resource_id;
use futures_util::future::join_all;
use tonic::transport::server::UdsConnectInfo;
use tonic::{Request, Response, Status};
use uuid::Uuid;

use super::default_pools::{Deployment, default_pool};
use super::disk_scan::scan_nodes;
use super::format::{blocking, check_lanes, prepare_device};
use super::overwrite_policy::{Caller, OverwritePolicy};
use crate::authorization::login;
use crate::context::node_timeouts::NodeTimeouts;
use crate::context::{Api, RequestOrigin};
use crate::convert::{timestamp, to_status};

/// Timeout for listing another node's devices.
const REMOTE_LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// Time that `AddDevice` waits for the control plane to register the device, so that its capacity can be used.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(8);

/// Another node's address, and its devices as registered in the control plane.
struct RemoteNode {
    id: NodeId,
    name: String,
    address: Option<String>,
    registered: Vec<Device>,
}

fn remote_nodes(state: &State, local: NodeId) -> Vec<RemoteNode> {
    state
        .nodes
        .iter()
        .filter(|(id, _)| **id != local)
        .map(|(id, node)| remote_node(state, *id, node))
        .collect()
}

fn remote_node(state: &State, id: NodeId, node: &ashlar_control::nodes::Node) -> RemoteNode {
    let devices = state.devices.iter().filter(|(_, device)| state.node_of(device.pool) == Some(id));
    let registered = devices.map(|(device, registered)| Device {
        name: format!("devices/{device}"),
        uid: device.to_string(),
        pool: state.pools.get(&registered.pool).map(|pool| pool.name.clone()).unwrap_or_default(),
        path: registered.path.clone(),
        // A node that is only busy misses the timeout too.
        reason: format!("node {} did not respond", node.name),
        ..Device::default()
    });
    RemoteNode { id, name: node.name.clone(), address: state.address(id), registered: registered.collect() }
}

/// The node that has a device.
struct Owner {
    name: String,
    /// `None` if the node is no longer a member.
    address: Option<String>,
}

/// Returns `None` for a local or unknown device.
fn remote_owner(state: &State, device: DeviceId, local: NodeId) -> Option<Owner> {
    let node = state.node_of(state.devices.get(&device)?.pool).filter(|node| *node != local)?;
    Some(Owner { name: state.node_name(node), address: state.address(node) })
}

/// Returns the node name for the ID of each device that another node has attached, unless that node is down.
fn devices_of_live_peers(state: &State, local: NodeId) -> BTreeMap<String, String> {
    let mut devices = BTreeMap::new();
    for (id, device) in state.devices.iter().filter(|(_, device)| !device.is_missing) {
        let peer = state.node_of(device.pool).filter(|node| *node != local);
        if let Some(node) = peer.and_then(|node| state.nodes.get(&node))
            && !node.is_down
        {
            devices.insert(id.to_string(), node.name.clone());
        }
    }
    devices
}

/// Adds a device to the node that `request.path` names.
async fn add_on_any_node(api: &Api, request: AddDeviceRequest, caller: Caller) -> Result<Device, Status> {
    let DevicePath { node, path } = DevicePath::parse(&request.path);
    let Some(node) = node else {
        // A client uses whichever address of its credential responds first.
        if request.force && caller == Caller::Network && has_peers(api).await? {
            let text = format!("--force with a credential needs the node too: specify NODE:{path}");
            return Err(Reason::InvalidField.status(text));
        }
        return add_locally(api, request, caller).await;
    };
    let state = api.plane.read(State::clone).await?;
    let id = find_node(&state, node)?;
    let device = if id == api.agent.local().node {
        add_locally(api, AddDeviceRequest { path: path.to_owned(), ..request.clone() }, caller).await?
    } else {
        // With the ID, a node that has taken over the address cannot mistake the disk for its own.
        let path = format!("{id}:{path}");
        forward_addition(api, &state, id, AddDeviceRequest { path, ..request.clone() }).await?
    };
    Ok(Device { node: state.node_name(id), ..device })
}

async fn forward_addition(
    api: &Api,
    state: &State,
    node: NodeId,
    request: AddDeviceRequest,
) -> Result<Device, Status> {
    let name = state.node_name(node);
    let mut client = device_client(api, state, node)?;
    let response = client.add_device(api.plane.peer_request(request)).await.map_err(|status| {
        match Reason::from_status(&status) {
            Some(_) => status,
            None => Reason::NotReady.status(format!(
                "node {name} did not answer: {}; see `ashlar node list`, and repeat the command when it is up",
                status.message()
            )),
        }
    })?;
    let device = response.into_inner().device.unwrap_or_default();
    // The caller's next request may depend on this node's copy of the state.
    let registered = wait_until_registered(api, device_id(&device.name)?);
    let _ = tokio::time::timeout(REGISTRATION_TIMEOUT, registered).await;
    Ok(device)
}

/// Returns a client with which to forward a request to another node.
///
/// # Errors
/// Fails if the node is not a member, or if the request was already forwarded, and so has reached the wrong node.
pub(super) fn device_client(api: &Api, state: &State, node: NodeId) -> Result<DeviceServiceClient, Status> {
    let name = state.node_name(node);
    if api.origin == RequestOrigin::Network {
        let text =
            format!("another node has answered at the address of node {name}; see `ashlar cluster check`");
        return Err(Reason::NotReady.status(text));
    }
    let channel = state.address(node).and_then(|address| api.plane.channel(&address));
    channel.map(DeviceServiceClient::new).ok_or_else(|| {
        Reason::NodeDown
            .status(format!("node {name} has left the cluster; join it again with `ashlar cluster join`"))
    })
}

async fn add_locally(api: &Api, request: AddDeviceRequest, caller: Caller) -> Result<Device, Status> {
    let owned = api.clone();
    let added = run_to_completion(async move { format_and_add(&owned, request, caller).await }).await??;
    // Without a quorum, the device is still added, and is registered later.
    let _ = tokio::time::timeout(REGISTRATION_TIMEOUT, wait_until_registered(api, added)).await;
    let local = api.agent.device_statuses().await.map_err(|error| to_status(&error))?;
    let device = local.into_iter().find(|device| device.id == added.to_string());
    device.map(to_proto).ok_or_else(|| {
        Reason::DeviceUnusable.status(format!("device {added} was removed while it was being added"))
    })
}

async fn has_peers(api: &Api) -> Result<bool, Status> {
    Ok(api.plane.identity().is_some() && api.plane.read_local(|state| !state.is_single_node()).await?)
}

async fn format_and_add(api: &Api, request: AddDeviceRequest, caller: Caller) -> Result<DeviceId, Status> {
    let AddDeviceRequest { path, pool, force, non_atomic_writes, lanes } = request;
    if lanes > MAX_LANES {
        return Err(
            Reason::InvalidField.status(format!("invalid lanes {lanes}: must be at most {MAX_LANES}"))
        );
    }
    if !Path::new(&path).is_absolute() {
        let text = format!("invalid path {path:?}: expected an absolute path");
        return Err(Reason::InvalidField.status(text));
    }
    let _lock = api.add_device_lock.lock().await;
    let devices = api.agent.device_statuses().await.map_err(|error| to_status(&error))?;
    let on_other_pool = if pool.is_empty() { OnOtherPool::Keep } else { OnOtherPool::Refuse };
    let pool = if pool.is_empty() { select_pool(api, &devices, &path).await? } else { pool };
    Name::parse(&pool).map_err(|error| Reason::InvalidField.status(format!("pool: {error}")))?;
    let lanes = (lanes > 0).then_some(lanes);
    let attached = devices.iter().find(|device| device.path == path && device.missing_since_s.is_none());
    let prepared = match attached {
        Some(attached) => check_lanes(attached.lanes, lanes),
        None => {
            let overwrite =
                if force { Some(choose_overwrite_policy(api, &devices, caller).await?) } else { None };
            let torn = if non_atomic_writes { TornBlocks::Assume } else { TornBlocks::Detect };
            prepare_device(&api.cores, Path::new(&path), overwrite, torn, lanes).await
        }
    };
    prepared.map_err(|error| error.reason().status(error.to_string()))?;
    api.agent.add_device(path.into(), pool, on_other_pool).await.map_err(|error| to_status(&error))
}

/// Returns the limits of a forced format, given this node's `devices`.
async fn choose_overwrite_policy(
    api: &Api,
    devices: &[DeviceStatus],
    caller: Caller,
) -> Result<OverwritePolicy, Status> {
    let local = api.agent.local().node;
    let mut devices_in_use = BTreeMap::new();
    let mut local_name = local.to_string();
    if api.plane.identity().is_some() {
        let state = api.plane.read(State::clone).await?;
        local_name = state.node_name(local);
        devices_in_use = devices_of_live_peers(&state, local);
    }
    for device in devices.iter().filter(|device| device.missing_since_s.is_none()) {
        devices_in_use.insert(device.id.clone(), local_name.clone());
    }
    Ok(OverwritePolicy { caller, devices_in_use, bugs: Bugs::NONE })
}

async fn select_pool(api: &Api, devices: &[DeviceStatus], path: &str) -> Result<String, Status> {
    let deployment = if has_peers(api).await? { Deployment::Cluster } else { Deployment::SingleNode };
    // Opening the device reports a bad path.
    let medium = blocking(Path::new(path), medium).await.flatten().unwrap_or("file");
    Ok(default_pool(devices, path, medium, deployment))
}

/// Waits until the control plane lists a device. The node registers the pool's capacity before the device.
async fn wait_until_registered(api: &Api, id: DeviceId) -> Result<(), Status> {
    let mut revisions = api.plane.revisions()?;
    let is_registered = move |state: &State| state.devices.get(&id).is_some_and(|device| !device.is_missing);
    while !api.plane.read_local(is_registered).await? {
        if revisions.changed().await.is_err() {
            break;
        }
    }
    Ok(())
}

/// Converts the error of a removal, and adds that the request has nevertheless declared a missing device lost.
async fn removal_refusal(api: &Api, device: DeviceId, error: &AgentError) -> Status {
    let status = to_status(error);
    // The agent has read the state since the declaration, so this member has applied it.
    let observation = api.plane.observe().await.ok();
    let Some(loss) = observation.and_then(|seen| seen.describe_declared_loss(device)) else {
        return status;
    };
    let message = format!("{}. {loss}", status.message());
    Status::with_details(status.code(), message, status.details().to_vec().into())
}

/// Lists another node's devices, falling back to the registered ones if the node does not respond in time.
async fn list_remote(plane: &ControlPlane, remote: RemoteNode, timeouts: &NodeTimeouts) -> Vec<Device> {
    let RemoteNode { id, name, address, registered } = remote;
    let call = async {
        let mut client = DeviceServiceClient::new(plane.channel(&address?)?);
        let response = client.list_devices(plane.peer_request(ListDevicesRequest { local_only: true })).await;
        Some(response.ok()?.into_inner().devices)
    };
    let reported = tokio::time::timeout(timeouts.of(id), call).await.ok().flatten();
    reported.unwrap_or(registered).into_iter().map(|device| Device { node: name.clone(), ..device }).collect()
}

#[tonic::async_trait]
impl DeviceService for Api {
    async fn list_devices(
        &self,
        request: Request<ListDevicesRequest>,
    ) -> Result<Response<ListDevicesResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let local = self.agent.device_statuses().await.map_err(|error| to_status(&error))?;
        let mut devices: Vec<Device> = local.into_iter().map(to_proto).collect();
        let plane = &self.plane;
        let local = self.agent.local();
        if !request.get_ref().local_only && plane.identity().is_some() {
            let state = plane.read_local(State::clone).await?;
            let name = state.node_name(local.node);
            let draining =
                state.devices.keys().filter_map(|id| Some((id.to_string(), removal(&state, *id)?)));
            let draining = BTreeMap::from_iter(draining);
            let remote_nodes = remote_nodes(&state, local.node);
            for device in &mut devices {
                device.node.clone_from(&name);
            }
            let timeouts = self.node_timeouts(REMOTE_LIST_TIMEOUT).await;
            let call = remote_nodes.into_iter().map(|remote| list_remote(plane, remote, &timeouts));
            devices.extend(join_all(call).await.into_iter().flatten());
            for device in &mut devices {
                device.removal = draining.get(&device.uid).copied();
            }
            devices.sort_by(|a, b| (&a.node, &a.path).cmp(&(&b.node, &b.path)));
        }
        let mut stored_clusters = Vec::new();
        if plane.is_unjoined() {
            let stored = self.agent.stored_clusters().await.map_err(|error| to_status(&error))?;
            stored_clusters.extend(stored.keys().map(Uuid::to_string));
        }
        Ok(Response::new(ListDevicesResponse { devices, stored_clusters }))
    }

    async fn scan_disks(
        &self,
        request: Request<ScanDisksRequest>,
    ) -> Result<Response<ScanDisksResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        scan_nodes(self, request.into_inner()).await.map(Response::new)
    }

    async fn add_device(
        &self,
        request: Request<AddDeviceRequest>,
    ) -> Result<Response<AddDeviceResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        if login::is_from_shared_console(&request) && request.get_ref().force {
            return Err(login::refusal("format a disk that is not blank"));
        }
        let is_local = request.extensions().get::<UdsConnectInfo>().is_some();
        let caller = if is_local { Caller::Socket } else { Caller::Network };
        let device = Some(add_on_any_node(self, request.into_inner(), caller).await?);
        Ok(Response::new(AddDeviceResponse { device }))
    }

    async fn import_devices(
        &self,
        request: Request<ImportDevicesRequest>,
    ) -> Result<Response<ImportDevicesResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let ImportDevicesRequest { paths, accept_missing_devices, discard_obsolete } = request.into_inner();
        if paths.is_empty() || !paths.iter().all(|path| Path::new(path).is_absolute()) {
            return Err(Reason::InvalidField.status("invalid paths: expected one or more absolute paths"));
        }
        let options = ImportOptions { accept_missing_devices, discard_obsolete };
        let imported = self.agent.import_devices(paths.into_iter().map(Into::into).collect(), options).await;
        let imported = imported.map_err(|error| to_status(&error))?;
        let ids = Vec::from_iter(imported.iter().map(DeviceId::to_string));
        let local = self.agent.device_statuses().await.map_err(|error| to_status(&error))?;
        let devices = local.into_iter().filter(|device| ids.contains(&device.id)).map(to_proto).collect();
        Ok(Response::new(ImportDevicesResponse { devices }))
    }

    async fn remove_device(
        &self,
        request: Request<RemoveDeviceRequest>,
    ) -> Result<Response<RemoveDeviceResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let device = device_id(&request.get_ref().name)?;
        let plane = &self.plane;
        let local = self.agent.local();
        if self.origin == RequestOrigin::Local
            && plane.identity().is_some()
            && let Some(Owner { name: node, address }) =
                plane.read_local(move |state| remote_owner(state, device, local.node)).await?
        {
            let Some(channel) = address.and_then(|address| plane.channel(&address)) else {
                let text = format!(
                    "the device belongs to node {node}, which has left the control plane; if the node \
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
        match self.agent.remove_device(device).await {
            Ok(()) => Ok(Response::new(RemoveDeviceResponse {})),
            Err(error) => Err(removal_refusal(self, device, &error).await),
        }
    }

    async fn cancel_device_removal(
        &self,
        request: Request<CancelDeviceRemovalRequest>,
    ) -> Result<Response<CancelDeviceRemovalResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let device = device_id(&request.get_ref().name)?;
        let refusal = |cause| Err(Reason::DeviceUnusable.status(format!("device {device} {cause}")));
        let Some(found) = self.plane.read(move |state| state.devices.get(&device).cloned()).await? else {
            return Err(Reason::NoSuchResource.status(format!("device {device} not found")));
        };
        if found.draining.is_none() {
            return refusal("is not being removed");
        }
        if found.is_missing {
            return refusal("is missing; reattach it first");
        }
        self.commit(Command::Node(NodeCommand::DrainDevice { device, replicas: None })).await?;
        Ok(Response::new(CancelDeviceRemovalResponse {}))
    }
}

pub(crate) fn find_node(state: &State, name_or_id: &str) -> Result<NodeId, Status> {
    state.find_node(name_or_id).ok_or_else(|| {
        Reason::NoSuchResource.status(format!("node {name_or_id} not found; see `ashlar node list`"))
    })
}

fn device_id(name: &str) -> Result<DeviceId, Status> {
    let text = resource_id("devices", name)?;
    Uuid::parse_str(text)
        .map(DeviceId)
        .map_err(|_| Reason::InvalidField.status(format!("invalid name: device ID {text:?} is not a UUID")))
}

fn to_proto(device: DeviceStatus) -> Device {
    let warnings = device_warnings(&device).join("; ");
    let drive = device.drive.map(describe_drive);
    let health = match (device.missing_since_s, &device.failure) {
        (Some(_), _) => DeviceHealth::Missing,
        (None, Some(_)) => DeviceHealth::Damaged,
        (None, None) if !warnings.is_empty() => DeviceHealth::AtRisk,
        (None, None) => DeviceHealth::Healthy,
    };
    let write_cache = match device.is_volatile {
        Some(true) => DeviceWriteCache::Volatile,
        Some(false) => DeviceWriteCache::None,
        None => DeviceWriteCache::Unspecified,
    };
    Device {
        name: format!("devices/{}", device.id),
        uid: device.id,
        pool: device.pool,
        path: device.path,
        health: health.into(),
        reason: device.failure.unwrap_or(warnings),
        missing_since: device.missing_since_s.map(timestamp),
        used_bytes: device.used_bytes,
        free_bytes: device.free_bytes,
        lanes: device.lanes,
        drive,
        non_atomic_writes: device.non_atomic_writes,
        write_cache: write_cache.into(),
        ..Device::default()
    }
}

fn describe_drive(DriveInfo { model, serial, smart, format_4k }: DriveInfo) -> Drive {
    let smart = smart.map(|smart| Smart {
        warnings: smart.warnings().into_iter().map(str::to_owned).collect(),
        temperature_celsius: smart.temperature_celsius,
        spare_percent: smart.spare_percent.into(),
        wear_percent: smart.wear_percent.into(),
        media_errors: smart.media_errors,
    });
    Drive { model, serial, smart, lba_format: format_4k.map(u32::from) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_that_refuses_writes_is_not_healthy() {
        assert_eq!(to_proto(DeviceStatus::default()).health(), DeviceHealth::Healthy);
        let read_only = DeviceStatus { read_only_cause: Some("full".to_owned()), ..DeviceStatus::default() };
        let unwritable = DeviceStatus { unwritable_blocks: 2, ..DeviceStatus::default() };
        for (status, reason) in [(read_only, "read-only"), (unwritable, "2 blocks cannot be written")] {
            let device = to_proto(status);
            assert_eq!(device.health(), DeviceHealth::AtRisk);
            assert!(device.reason.starts_with(reason), "{}", device.reason);
        }
    }
}
