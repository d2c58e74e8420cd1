//! Brings volumes into the machine on which it runs, and takes them out again.
//!
//! Nothing is kept but in the kernel and in the cluster: what is connected and mounted is looked up each time, and
//! another copy of the plugin goes on where one was killed.

mod filesystem;
mod paths;
mod publishing;
mod staging;
#[cfg(test)]
mod tests;
mod using;

use std::collections::HashMap;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ashlar_proto::v1::Volume;
use tonic::{Request, Response, Status};
use uuid::Uuid;

use crate::busy::Busy;
use crate::machine::{Machine, Mount};
use ashlar_csi::v1::node_server;
use ashlar_csi::v1::node_service_capability::rpc::Type as Offer;
use ashlar_csi::v1::node_service_capability::{Rpc, Type};
use ashlar_csi::v1::{
    NodeExpandVolumeRequest, NodeExpandVolumeResponse, NodeGetCapabilitiesRequest,
    NodeGetCapabilitiesResponse, NodeGetInfoRequest, NodeGetInfoResponse, NodeGetVolumeStatsRequest,
    NodeGetVolumeStatsResponse, NodePublishVolumeRequest, NodePublishVolumeResponse, NodeServiceCapability,
    NodeStageVolumeRequest, NodeStageVolumeResponse, NodeUnpublishVolumeRequest, NodeUnpublishVolumeResponse,
    NodeUnstageVolumeRequest, NodeUnstageVolumeResponse, Topology,
};

/// What works.
const OFFERS: [Offer; 5] = [
    Offer::StageUnstageVolume,
    Offer::GetVolumeStats,
    Offer::ExpandVolume,
    Offer::VolumeCondition,
    Offer::SingleNodeMultiWriter,
];

/// Most volumes on a machine: each has a connection to every node with a copy, with some queues of its own.
const VOLUMES_MAX: i64 = 128;

/// How long something may take that neither reads nor writes much.
const SHORT: Duration = Duration::from_secs(10);

/// Between two looks at something that the kernel is about to do.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// The cluster, as far as a machine asks it.
pub(crate) trait Cluster: std::fmt::Debug + Send + Sync + 'static {
    /// A volume that this host may use. Others are unknown to it.
    fn attached(&self, id: Uuid, host: &str) -> impl Future<Output = Result<Volume, Status>> + Send;

    /// This host makes a file system there, or has made it.
    fn record_format(
        &self,
        id: Uuid,
        host: &str,
        filesystem: &str,
        is_done: bool,
    ) -> impl Future<Output = Result<(), Status>> + Send;
}

/// The part of the plugin that runs on each machine.
#[derive(Debug)]
pub(crate) struct Node<M, C> {
    /// The machine, as the orchestrator calls it.
    name: String,
    /// Where it stands, by its labels.
    topology: HashMap<String, String>,
    machine: M,
    cluster: C,
    several_copies: SeveralCopies,
    busy: Busy,
}

/// Which machines may use volumes with several copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SeveralCopies {
    /// Those that go on over another path when a node fails.
    WithAllPaths,
    /// Also those that have a single path, and lose the volume with that.
    Anyhow,
}

/// Serves [`Node`].
#[derive(Debug)]
pub(crate) struct Service<M, C>(pub(crate) Arc<Node<M, C>>);

fn invalid(field: &str, why: &str) -> Status {
    Status::invalid_argument(format!("{field}: {why}"))
}

/// Volumes have ids that the cluster has given them: nothing else was ever here.
fn volume_id(text: &str) -> Result<Uuid, Status> {
    if text.is_empty() {
        return Err(invalid("volume_id", "it is missing"));
    }
    Uuid::parse_str(text).map_err(|_| Status::not_found(format!("there is no volume {text}")))
}

/// Something went wrong on the machine. It may do the next time.
fn failed(doing: impl Into<String>) -> impl FnOnce(std::io::Error) -> Status {
    let doing = doing.into();
    move |error| Status::internal(format!("{doing}: {error}"))
}

fn at<'a>(mounts: &'a [Mount], place: &Path) -> Option<&'a Mount> {
    // The last one hides those before.
    mounts.iter().rev().find(|mount| mount.at == place)
}

impl<M: Machine, C: Cluster> Node<M, C> {
    pub(crate) fn new(
        (name, topology): (String, HashMap<String, String>),
        machine: M,
        cluster: C,
        several_copies: SeveralCopies,
    ) -> Self {
        Self { name, topology, machine, cluster, several_copies, busy: Busy::default() }
    }

    fn place(&self, field: &str, path: &str) -> Result<PathBuf, Status> {
        let place = Path::new(path);
        let is_plain = place.components().all(|part| part != std::path::Component::ParentDir);
        if !place.is_absolute() || !is_plain {
            return Err(invalid(field, "it is no absolute path"));
        }
        Ok(self.machine.resolve(place))
    }

    fn mounts(&self) -> Result<Vec<Mount>, Status> {
        self.machine.mounts().map_err(failed("reading what is mounted"))
    }

    async fn unmount(&self, place: &Path, limit: Duration) -> Result<(), Status> {
        self.run("umount", &[&place.to_string_lossy()], limit).await
    }

    /// Takes away all that is mounted at a place, one on the other.
    async fn unmount_all(&self, place: &Path) -> Result<(), Status> {
        while at(&self.mounts()?, place).is_some() {
            self.unmount(place, SHORT).await?;
        }
        Ok(())
    }

    /// Runs a program that must do what it is asked to.
    async fn run(&self, program: &str, arguments: &[&str], limit: Duration) -> Result<(), Status> {
        let ended = self.machine.run(program, arguments, limit).await;
        let ended = ended.map_err(failed(format!("running {program} {}", arguments.join(" "))))?;
        if ended.code == 0 {
            return Ok(());
        }
        let (code, why) = (ended.code, [ended.errors, ended.output].join("; "));
        Err(Status::internal(format!("{program} {} ended with {code}: {why}", arguments.join(" "))))
    }
}

/// [`ashlar_telemetry::grpc::run_to_completion`], and answers.
async fn to_its_end<T: Send + 'static>(
    work: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<Response<T>, Status> {
    ashlar_telemetry::grpc::run_to_completion(work)
        .await?
        .map(Response::new)
        .inspect_err(|status| tracing::warn!(code = %status.code(), "{}", status.message()))
}

#[tonic::async_trait]
impl<M: Machine, C: Cluster> node_server::Node for Service<M, C> {
    async fn node_stage_volume(
        &self,
        request: Request<NodeStageVolumeRequest>,
    ) -> Result<Response<NodeStageVolumeResponse>, Status> {
        let node = Arc::clone(&self.0);
        to_its_end(async move { node.stage(request.into_inner()).await.map(|()| NodeStageVolumeResponse {}) })
            .await
    }

    async fn node_unstage_volume(
        &self,
        request: Request<NodeUnstageVolumeRequest>,
    ) -> Result<Response<NodeUnstageVolumeResponse>, Status> {
        let node = Arc::clone(&self.0);
        to_its_end(
            async move { node.unstage(request.into_inner()).await.map(|()| NodeUnstageVolumeResponse {}) },
        )
        .await
    }

    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> Result<Response<NodePublishVolumeResponse>, Status> {
        let node = Arc::clone(&self.0);
        to_its_end(
            async move { node.publish(request.into_inner()).await.map(|()| NodePublishVolumeResponse {}) },
        )
        .await
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> Result<Response<NodeUnpublishVolumeResponse>, Status> {
        let node = Arc::clone(&self.0);
        to_its_end(async move {
            node.unpublish(request.into_inner()).await.map(|()| NodeUnpublishVolumeResponse {})
        })
        .await
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<NodeGetVolumeStatsRequest>,
    ) -> Result<Response<NodeGetVolumeStatsResponse>, Status> {
        let node = Arc::clone(&self.0);
        to_its_end(async move { node.stats(request.into_inner()).await }).await
    }

    async fn node_expand_volume(
        &self,
        request: Request<NodeExpandVolumeRequest>,
    ) -> Result<Response<NodeExpandVolumeResponse>, Status> {
        let node = Arc::clone(&self.0);
        to_its_end(async move { node.expand(request.into_inner()).await }).await
    }

    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> Result<Response<NodeGetCapabilitiesResponse>, Status> {
        let offered = |offer: Offer| Some(Type::Rpc(Rpc { r#type: offer.into() }));
        let capabilities = OFFERS.map(|offer| NodeServiceCapability { r#type: offered(offer) }).into();
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities }))
    }

    async fn node_get_info(
        &self,
        _: Request<NodeGetInfoRequest>,
    ) -> Result<Response<NodeGetInfoResponse>, Status> {
        let segments = self.0.topology.clone();
        Ok(Response::new(NodeGetInfoResponse {
            node_id: self.0.name.clone(),
            max_volumes_per_node: VOLUMES_MAX,
            accessible_topology: (!segments.is_empty()).then_some(Topology { segments }),
        }))
    }
}
