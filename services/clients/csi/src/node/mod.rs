//! The CSI Node service: connects, mounts and unmounts volumes on the local host.
//!
//! The service is stateless. Every call reads the current connections and mounts from the kernel, so a restarted plugin
//! can resume any operation.

mod capacity;
mod filesystem;
mod isolation;
#[cfg(test)]
mod isolation_tests;
mod multipath;
mod publish;
mod registration;
mod stage;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ashlar_attach::filesystem::FormatProgress;
use ashlar_attach::host::Host;
use ashlar_attach::locks::OperationLocks;
use ashlar_proto::v1::{BindHostRequest, HostKeys, Volume};
use tonic::{Request, Response, Status};
use uuid::Uuid;

pub(crate) use self::isolation::{Isolation, Measure};
use crate::fields::required;
use ashlar_csi::v1::node_server;
use ashlar_csi::v1::node_service_capability::rpc::Type as RpcType;
use ashlar_csi::v1::node_service_capability::{Rpc, Type};
use ashlar_csi::v1::{
    NodeExpandVolumeRequest, NodeExpandVolumeResponse, NodeGetCapabilitiesRequest,
    NodeGetCapabilitiesResponse, NodeGetInfoRequest, NodeGetInfoResponse, NodeGetVolumeStatsRequest,
    NodeGetVolumeStatsResponse, NodePublishVolumeRequest, NodePublishVolumeResponse, NodeServiceCapability,
    NodeStageVolumeRequest, NodeStageVolumeResponse, NodeUnpublishVolumeRequest, NodeUnpublishVolumeResponse,
    NodeUnstageVolumeRequest, NodeUnstageVolumeResponse, Topology,
};

/// Supported node capabilities.
const CAPABILITIES: [RpcType; 5] = [
    RpcType::StageUnstageVolume,
    RpcType::GetVolumeStats,
    RpcType::ExpandVolume,
    RpcType::VolumeCondition,
    RpcType::SingleNodeMultiWriter,
];

/// Maximum volumes per host. Each volume has a controller, with its own queues, for every replica node.
const VOLUMES_MAX: i64 = 128;

/// The part of the cluster API that the node plugin uses.
pub(crate) trait Cluster: std::fmt::Debug + Send + Sync + 'static {
    /// Looks up a volume. Fails with `NOT_FOUND` unless `host_nqn` has access to it.
    fn attached_volume(
        &self,
        id: Uuid,
        host_nqn: &str,
    ) -> impl Future<Output = Result<Volume, Status>> + Send;

    /// Sets the addresses from which an attachment may connect, and its keys.
    fn bind(&self, request: BindHostRequest) -> impl Future<Output = Result<(), Status>> + Send;

    /// Returns the keys that were generated for an attachment.
    fn host_keys(&self, host_nqn: &str) -> impl Future<Output = Result<HostKeys, Status>> + Send;

    /// Registers a node ID, or renews its registration.
    fn register(&self, node: &str) -> impl Future<Output = Result<(), Status>> + Send;

    /// Records that the host has started or finished formatting the volume.
    fn record_format(
        &self,
        id: Uuid,
        host_nqn: &str,
        filesystem: &str,
        progress: FormatProgress,
    ) -> impl Future<Output = Result<(), Status>> + Send;
}

/// The node plugin, which runs on every host.
#[derive(Debug)]
pub(crate) struct Node<M, C> {
    /// The CSI node ID.
    name: String,
    /// The host's topology labels.
    topology: HashMap<String, String>,
    host: M,
    cluster: C,
    multipath_policy: MultipathPolicy,
    isolation: Isolation,
    locks: OperationLocks,
}

/// Whether replicated volumes require native NVMe multipath.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MultipathPolicy {
    /// Reject replicated volumes on a host that cannot fail over to another path.
    Required,
    /// Allow a single path. The volume is inaccessible if that path fails.
    Optional,
}

/// The gRPC service for a [`Node`].
#[derive(Debug)]
pub(crate) struct Service<M, C>(pub(crate) Arc<Node<M, C>>);

fn invalid(field: &str, reason: &str) -> Status {
    Status::invalid_argument(format!("{field}: {reason}"))
}

/// Parses a volume ID. All IDs are UUIDs, so any other value is `NOT_FOUND`.
fn volume_id(text: &str) -> Result<Uuid, Status> {
    Uuid::parse_str(required("volume_id", text)?)
        .map_err(|_| Status::not_found(format!("volume {text} not found")))
}

impl<M: Host, C: Cluster> Node<M, C> {
    pub(crate) fn new(
        name: String,
        topology: HashMap<String, String>,
        host: M,
        cluster: C,
        multipath_policy: MultipathPolicy,
    ) -> Self {
        Self {
            name,
            topology,
            host,
            cluster,
            multipath_policy,
            isolation: Isolation::default(),
            locks: OperationLocks::default(),
        }
    }

    pub(crate) fn with_isolation(self, isolation: Isolation) -> Self {
        Self { isolation, ..self }
    }

    fn resolve_path(&self, field: &str, path: &str) -> Result<PathBuf, Status> {
        let mount_point = Path::new(required(field, path)?);
        let has_parent_dir =
            mount_point.components().any(|component| component == std::path::Component::ParentDir);
        if !mount_point.is_absolute() || has_parent_dir {
            return Err(invalid(field, "must be an absolute path without '..'"));
        }
        Ok(self.host.resolve(mount_point))
    }
}

/// Runs `work` to completion even if the caller disconnects, and logs any error.
async fn run_to_completion<T: Send + 'static>(
    work: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<Response<T>, Status> {
    let result = ashlar_telemetry::grpc::run_to_completion(work).await?;
    if let Err(status) = &result {
        tracing::warn!(code = %status.code(), "{}", status.message());
    }
    result.map(Response::new)
}

#[tonic::async_trait]
impl<M: Host, C: Cluster> node_server::Node for Service<M, C> {
    async fn node_stage_volume(
        &self,
        request: Request<NodeStageVolumeRequest>,
    ) -> Result<Response<NodeStageVolumeResponse>, Status> {
        let node = Arc::clone(&self.0);
        run_to_completion(async move {
            node.stage(request.into_inner()).await.map(|()| NodeStageVolumeResponse {})
        })
        .await
    }

    async fn node_unstage_volume(
        &self,
        request: Request<NodeUnstageVolumeRequest>,
    ) -> Result<Response<NodeUnstageVolumeResponse>, Status> {
        let node = Arc::clone(&self.0);
        run_to_completion(async move {
            node.unstage(request.into_inner()).await.map(|()| NodeUnstageVolumeResponse {})
        })
        .await
    }

    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> Result<Response<NodePublishVolumeResponse>, Status> {
        let node = Arc::clone(&self.0);
        run_to_completion(async move {
            node.publish(request.into_inner()).await.map(|()| NodePublishVolumeResponse {})
        })
        .await
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> Result<Response<NodeUnpublishVolumeResponse>, Status> {
        let node = Arc::clone(&self.0);
        run_to_completion(async move {
            node.unpublish(request.into_inner()).await.map(|()| NodeUnpublishVolumeResponse {})
        })
        .await
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<NodeGetVolumeStatsRequest>,
    ) -> Result<Response<NodeGetVolumeStatsResponse>, Status> {
        let node = Arc::clone(&self.0);
        run_to_completion(async move { node.stats(request.into_inner()).await }).await
    }

    async fn node_expand_volume(
        &self,
        request: Request<NodeExpandVolumeRequest>,
    ) -> Result<Response<NodeExpandVolumeResponse>, Status> {
        let node = Arc::clone(&self.0);
        run_to_completion(async move { node.expand(request.into_inner()).await }).await
    }

    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> Result<Response<NodeGetCapabilitiesResponse>, Status> {
        let to_capability = |rpc: RpcType| Some(Type::Rpc(Rpc { r#type: rpc.into() }));
        let capabilities =
            CAPABILITIES.map(|rpc| NodeServiceCapability { r#type: to_capability(rpc) }).into();
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities }))
    }

    async fn node_get_info(
        &self,
        _: Request<NodeGetInfoRequest>,
    ) -> Result<Response<NodeGetInfoResponse>, Status> {
        // The caller may publish to the ID at once. The plugin must also start while the cluster is unavailable.
        self.0.try_register().await;
        let segments = self.0.topology.clone();
        Ok(Response::new(NodeGetInfoResponse {
            node_id: self.0.name.clone(),
            max_volumes_per_node: VOLUMES_MAX,
            accessible_topology: (!segments.is_empty()).then_some(Topology { segments }),
        }))
    }
}
