//! The CSI Identity service: plugin name, capabilities and readiness.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tonic::{Request, Response, Status};

use crate::cluster::Cluster;
use ashlar_csi::v1::identity_server::Identity;
use ashlar_csi::v1::plugin_capability::{Service, Type, VolumeExpansion, service, volume_expansion};
use ashlar_csi::v1::{
    GetPluginCapabilitiesRequest, GetPluginCapabilitiesResponse, GetPluginInfoRequest, GetPluginInfoResponse,
    PluginCapability, ProbeRequest, ProbeResponse,
};

/// The driver name used in StorageClasses and the CSIDriver object.
pub(crate) const NAME: &str = "csi.ashlar.io";

/// Timeout for probing the cluster. Short, because health checks time out within seconds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Implements the CSI Identity service.
#[derive(Debug)]
pub(crate) struct Plugin {
    cluster: Arc<Cluster>,
    /// Whether the node plugins report topology labels.
    has_topology: bool,
}

impl Plugin {
    pub(crate) fn new(cluster: Arc<Cluster>, has_topology: bool) -> Self {
        Self { cluster, has_topology }
    }
}

#[tonic::async_trait]
impl Identity for Plugin {
    async fn get_plugin_info(
        &self,
        _: Request<GetPluginInfoRequest>,
    ) -> Result<Response<GetPluginInfoResponse>, Status> {
        let name = NAME.to_owned();
        let vendor_version = env!("CARGO_PKG_VERSION").to_owned();
        Ok(Response::new(GetPluginInfoResponse { name, vendor_version, manifest: HashMap::new() }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<GetPluginCapabilitiesRequest>,
    ) -> Result<Response<GetPluginCapabilitiesResponse>, Status> {
        let service = |service_type: service::Type| Type::Service(Service { r#type: service_type.into() });
        let expansion = VolumeExpansion { r#type: volume_expansion::Type::Online.into() };
        // All processes must report the same capabilities, whichever services they run (CSI, GetPluginCapabilities).
        let mut types = vec![
            service(service::Type::ControllerService),
            service(service::Type::GroupControllerService),
            service(service::Type::SnapshotMetadataService),
        ];
        if self.has_topology {
            // Without this capability, CreateVolume receives no topology preference.
            types.push(service(service::Type::VolumeAccessibilityConstraints));
        }
        types.push(Type::VolumeExpansion(expansion));
        let capabilities =
            types.into_iter().map(|capability| PluginCapability { r#type: Some(capability) }).collect();
        Ok(Response::new(GetPluginCapabilitiesResponse { capabilities }))
    }

    async fn probe(&self, _: Request<ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        // Report an unreachable cluster as not ready instead of as an error: restarting the plugin would not help.
        let result = tokio::time::timeout(PROBE_TIMEOUT, self.cluster.probe()).await;
        let result = result.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")));
        if let Err(status) = &result {
            tracing::warn!(error = status.message(), "cluster probe failed");
        }
        Ok(Response::new(ProbeResponse { ready: Some(result.is_ok()) }))
    }
}
