//! `ScanDisks`: has each node look for blank disks, and combines the results (CONTROL C59).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::ids::NodeId;
use ashlar_control::state::State;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{Disk, ScanDisksRequest, ScanDisksResponse, UnscannedNode};
use ashlar_telemetry::grpc::run_to_completion;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use tonic::Status;

use super::disk_inventory::{self, BlockDevice, Unusable};
use super::probes::DeviceProbes;
use super::service::{device_client, find_node};
use crate::context::Api;
use crate::convert::to_status;

/// Timeout for examining one disk. A hard disk may have to spin up, and then seeks for some seconds.
const DISK_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout for the scan of a node. It exceeds [`DISK_TIMEOUT`], so that a hung disk does not hide the others.
const NODE_TIMEOUT: Duration = Duration::from_secs(30);

/// Number of disks that a node examines at a time. Each takes a thread and 6 MiB.
const CONCURRENT_DISKS_MAX: usize = 32;

/// Number of disks that a node reports.
const DISKS_MAX: usize = 1024;

pub(super) async fn scan_nodes(api: &Api, request: ScanDisksRequest) -> Result<ScanDisksResponse, Status> {
    let ScanDisksRequest { nodes, include_unusable } = request;
    if api.plane.identity().is_none() && nodes.is_empty() {
        let disks = scan_local(api, include_unusable).await?;
        return Ok(ScanDisksResponse { disks, unscanned_nodes: Vec::new() });
    }
    let state = api.plane.read_local(State::clone).await?;
    let mut selected = BTreeSet::new();
    for node in &nodes {
        selected.insert(find_node(&state, node)?);
    }
    if nodes.is_empty() {
        selected.extend(state.nodes.keys().copied());
        // It may not have registered yet.
        selected.insert(api.agent.local().node);
    }
    let mut selected = Vec::from_iter(selected);
    selected.sort_by_cached_key(|id| state.node_name(*id));
    let scans = Vec::from_iter(selected.iter().map(|id| scan_node(api, &state, *id, include_unusable)));
    let results = join_all(scans).await;
    let mut response = ScanDisksResponse::default();
    for (id, result) in selected.into_iter().zip(results) {
        let node = state.node_name(id);
        match result {
            Ok(disks) => {
                response.disks.extend(disks.into_iter().map(|disk| Disk { node: node.clone(), ..disk }))
            }
            Err(status) => response.unscanned_nodes.push(UnscannedNode { node, reason: describe(&status) }),
        }
    }
    Ok(response)
}

async fn scan_node(
    api: &Api,
    state: &State,
    node: NodeId,
    include_unusable: bool,
) -> Result<Vec<Disk>, Status> {
    let scan = async {
        if node == api.agent.local().node {
            return scan_local(api, include_unusable).await;
        }
        let mut client = device_client(api, state, node)?;
        let request = ScanDisksRequest { nodes: vec![node.to_string()], include_unusable };
        let response = client.scan_disks(api.plane.peer_request(request)).await?.into_inner();
        match response.unscanned_nodes.into_iter().next() {
            Some(unscanned) => Err(Reason::NotReady.status(unscanned.reason)),
            None => Ok(response.disks),
        }
    };
    let result = tokio::time::timeout(NODE_TIMEOUT, scan).await;
    result.map_err(|_| Reason::NotReady.status(format!("no response within {NODE_TIMEOUT:?}")))?
}

async fn scan_local(api: &Api, include_unusable: bool) -> Result<Vec<Disk>, Status> {
    let probes = Arc::clone(&api.scan_probes).lock_owned().await;
    let devices = api.agent.device_statuses().await.map_err(|error| to_status(&error))?;
    let attached = devices.into_iter().filter(|device| device.missing_since_s.is_none());
    let pools = BTreeMap::from_iter(attached.map(|device| (PathBuf::from(device.path), device.pool)));
    // If the scan were canceled, it would not remember the disks that hang.
    let mut found = run_to_completion(async move { examine_all(&probes, pools).await }).await??;
    found.retain(|device| include_unusable || device.unusable.is_none());
    found.sort_by_key(|device| device.unusable.is_some());
    Ok(found.into_iter().take(DISKS_MAX).map(to_proto).collect())
}

/// Returns this node's disks. `pools` has the pool for the path of each of its devices.
async fn examine_all(
    probes: &DeviceProbes,
    pools: BTreeMap<PathBuf, String>,
) -> Result<Vec<BlockDevice>, Status> {
    let listed = probes
        .run(Path::new("/sys/block"), DISK_TIMEOUT, move |sysfs: &Path| list_disks(sysfs, pools))
        .await
        .flatten();
    let devices =
        listed.map_err(|error| Reason::NotReady.status(format!("failed to list /sys/block: {error}")))?;
    let checks = Vec::from_iter(devices.into_iter().map(|device| examine(probes.clone(), device)));
    let mut devices: Vec<BlockDevice> =
        stream::iter(checks).buffer_unordered(CONCURRENT_DISKS_MAX).collect().await;
    devices.sort_by(|a, b| a.kernel_path.cmp(&b.kernel_path));
    Ok(devices)
}

/// Lists the disks in `sysfs`, and marks those that are in a pool. Blocks if a disk hangs.
fn list_disks(sysfs: &Path, pools: BTreeMap<PathBuf, String>) -> std::io::Result<Vec<BlockDevice>> {
    let mut devices = disk_inventory::list(sysfs, Path::new("/dev"))?;
    for (path, pool) in pools {
        let target = path.canonicalize().unwrap_or(path);
        if let Some(device) = devices.iter_mut().find(|device| device.kernel_path == target) {
            device.unusable = Some(Unusable::Added(pool));
        }
    }
    Ok(devices)
}

/// Reads a disk, unless it is already known to be unusable. An attached volume in particular is never opened.
async fn examine(probes: DeviceProbes, mut device: BlockDevice) -> BlockDevice {
    if device.unusable.is_none() {
        let size_bytes = device.size_bytes;
        let check = move |path: &Path| disk_inventory::check_contents(path, size_bytes);
        let checked = probes.run(&device.kernel_path, DISK_TIMEOUT, check).await;
        device.unusable = checked.map_err(Unusable::from).flatten().err();
    }
    device
}

/// Returns why a call has failed. The message of a broken connection is only "http2 error".
fn describe(status: &Status) -> String {
    match std::error::Error::source(status) {
        Some(source) => ashlar_proto::root_cause(source),
        None => status.message().to_owned(),
    }
}

fn to_proto(device: BlockDevice) -> Disk {
    Disk {
        node: String::new(),
        path: device.stable_path.display().to_string(),
        kernel_path: device.kernel_path.display().to_string(),
        size_bytes: device.size_bytes,
        medium: device.medium.to_owned(),
        model: device.model,
        serial: device.serial,
        usable: device.unusable.is_none(),
        reason: device.unusable.map(|reason| reason.to_string()).unwrap_or_default(),
    }
}
