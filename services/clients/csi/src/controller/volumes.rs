//! `CreateVolume`, `DeleteVolume`, `ControllerExpandVolume`, `ControllerModifyVolume` and `ValidateVolumeCapabilities`.

use std::collections::HashMap;
use std::time::Duration;

use ashlar_proto::v1::{self, Volume, VolumeSpec};
use ashlar_proto::{PVC_NAME_LABEL, SPREAD_GROUP_LABEL};
use tonic::Status;

use super::Controller;
use super::clones::{ContentSource, is_clone};
use super::names::volume_name;
use crate::access;
use crate::attachment::Attachment;
use crate::capacity::{self, Bounds, bounds, requested, signed};
use crate::cluster::optional;
use crate::condition::condition;
use crate::fields::required;
use crate::parameters::{self, VolumeParameters};
use crate::topology;
use ashlar_csi::v1::volume_capability::AccessType;
use ashlar_csi::v1::{
    self as csi, ControllerExpandVolumeRequest, ControllerExpandVolumeResponse,
    ControllerModifyVolumeRequest, CreateVolumeRequest, CreateVolumeResponse,
    ValidateVolumeCapabilitiesRequest, ValidateVolumeCapabilitiesResponse,
    validate_volume_capabilities_response::Confirmed,
};

/// How long `CreateVolume` waits for the primary to open a new volume. Half of the provisioner's default timeout.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between health checks of a new volume.
const OPEN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Converts a volume to its CSI representation.
pub(super) fn to_csi_volume(volume: &Volume) -> csi::Volume {
    csi::Volume {
        capacity_bytes: signed(requested(volume.size_bytes, volume.padding_bytes)),
        volume_id: volume.uid.clone(),
        volume_context: HashMap::new(),
        content_source: None,
        accessible_topology: topology::accessible(volume),
    }
}

/// Checks that an existing volume supports the capabilities and has the parameters.
fn check_compatibility(
    volume: &Volume,
    capabilities: &[csi::VolumeCapability],
    parameters: &HashMap<String, String>,
    mutable_parameters: &HashMap<String, String>,
) -> Result<(), Status> {
    let min_bytes = access::check(capabilities)?;
    if volume.size_bytes < min_bytes {
        return Err(Status::invalid_argument(format!("the file system requires {min_bytes} bytes")));
    }
    let settings = if parameters.is_empty() {
        VolumeParameters::of(volume)
    } else {
        VolumeParameters::parse(parameters)?
    };
    if !settings.modified(mutable_parameters)?.matches(volume) {
        return Err(Status::invalid_argument("parameters: do not match the volume"));
    }
    Ok(())
}

impl Controller {
    pub(super) async fn create(&self, request: CreateVolumeRequest) -> Result<CreateVolumeResponse, Status> {
        let name = required("name", &request.name)?;
        let min_bytes = access::check(&request.volume_capabilities)?;
        let settings = VolumeParameters::parse(&request.parameters)?.modified(&request.mutable_parameters)?;
        let Bounds { min, max } = bounds(request.capacity_range)?;
        let size_bytes = capacity::size(request.capacity_range, min_bytes)?;
        let source = request.volume_content_source.as_ref().map(ContentSource::parse).transpose()?;
        if source.is_none() && request.volume_capabilities.iter().all(access::is_shared_filesystem) {
            return Err(Status::invalid_argument(
                "volume_content_source: a ReadOnlyMany file system needs a snapshot or a volume as its source",
            ));
        }
        let _guard = self.locks.try_acquire(name)?;
        let display_name = volume_name(name);
        let mut labels = parameters::labels(&request.parameters);
        if labels.contains_key(PVC_NAME_LABEL) {
            labels.extend(access::claim_labels(&request.volume_capabilities));
        }
        let pinned_node = if settings.is_strictly_local {
            topology::selected_node(request.accessibility_requirements.as_ref())?
        } else {
            String::new()
        };
        let is_spread = settings.spec.replica_count == 1
            && labels.contains_key(SPREAD_GROUP_LABEL)
            && pinned_node.is_empty();
        let spread_turn = if is_spread { Some(self.spread_lock.lock().await) } else { None };
        let spec = VolumeSpec {
            pinned_node: pinned_node.clone(),
            preferred_topology: topology::preferred(request.accessibility_requirements),
            labels,
            ..settings.spec.clone()
        };
        let create_request = v1::CreateVolumeRequest {
            display_name: display_name.clone(),
            size_bytes,
            padding_bytes: size_bytes - min.unwrap_or(size_bytes),
            spec: Some(spec),
            host_nqns: Vec::new(),
            allow_any_host: false,
            encrypted: settings.encrypted,
        };
        let (volume, is_compatible) = if let Some(source) = source {
            let clone = self.create_clone(source, create_request, request.capacity_range, min_bytes).await?;
            let is_compatible = settings.matches_clone(&clone);
            (clone, is_compatible)
        } else if let Some(created) = self.cluster.create(create_request).await? {
            (created, true)
        } else {
            let existing = self.cluster.volume_by_name(&display_name).await?;
            let is_compatible = settings.matches(&existing) && !is_clone(&existing);
            (existing, is_compatible)
        };
        drop(spread_turn);
        let is_compatible = is_compatible && volume.spec().pinned_node == pinned_node;
        let sizes = min.unwrap_or(0).max(min_bytes)..=max.unwrap_or(u64::MAX);
        if !is_compatible || !sizes.contains(&volume.size_bytes) {
            return Err(Status::already_exists(format!(
                "volume {display_name} already exists with a different size, source or parameters: {} bytes, {} \
                 replicas, failure domain {}",
                volume.size_bytes,
                volume.spec().replica_count,
                volume.spec().failure_domain
            )));
        }
        // The volume exists either way, and its condition reports any lasting problem.
        let _ = tokio::time::timeout(OPEN_TIMEOUT, self.wait_until_normal(&volume.uid)).await;
        let volume_context = settings.connection.context();
        let content_source = request.volume_content_source;
        let mut volume = csi::Volume { volume_context, content_source, ..to_csi_volume(&volume) };
        // An existing volume may need its padding to meet the request, and the provisioner deletes a smaller one.
        volume.capacity_bytes = volume.capacity_bytes.max(signed(min.unwrap_or(0)));
        Ok(CreateVolumeResponse { volume: Some(volume) })
    }

    /// Returns once the volume's condition is normal or cannot be read.
    async fn wait_until_normal(&self, id: &str) {
        while self.cluster.volume(id).await.is_ok_and(|volume| condition(&volume).abnormal) {
            tokio::time::sleep(OPEN_POLL_INTERVAL).await;
        }
    }

    pub(super) async fn delete(&self, id: &str) -> Result<(), Status> {
        let _guard = self.locks.try_acquire(required("volume_id", id)?)?;
        let Some(volume) = optional(self.cluster.volume(id).await)? else { return Ok(()) };
        for host in &volume.revoking_host_nqns {
            self.cluster.revoke(id, host.clone()).await?;
        }
        if let Some(host) = volume.host_nqns.first() {
            // Do not reveal the host NQN, which is enough to gain access.
            let user = match Attachment::parse(host) {
                Some(attachment) => format!("node {}", attachment.node),
                None => "a host".to_owned(),
            };
            return Err(Status::failed_precondition(format!("volume {id} is in use by {user}")));
        }
        optional(self.cluster.delete(id).await).map(drop)
    }

    pub(super) async fn expand(
        &self,
        request: ControllerExpandVolumeRequest,
    ) -> Result<ControllerExpandVolumeResponse, Status> {
        let id = required("volume_id", &request.volume_id)?;
        let range = request.capacity_range.filter(|range| *range != csi::CapacityRange::default());
        let Bounds { min, max } = bounds(Some(required("capacity_range", range)?))?;
        if let Some(capability) = &request.volume_capability {
            access::sharing(capability)?;
        }
        let _guard = self.locks.try_acquire(id)?;
        let mut volume = self.cluster.volume(id).await?;
        if max.is_some_and(|max| volume.size_bytes > max) {
            let reason = format!(
                "capacity_range: the volume already has {} bytes and cannot shrink",
                volume.size_bytes
            );
            return Err(Status::out_of_range(reason));
        }
        if let Some(min) = min
            && requested(volume.size_bytes, volume.padding_bytes) < min
        {
            // If the padding covers the request, only the reported size grows.
            let size_bytes =
                if volume.size_bytes < min { capacity::size(range, 0)? } else { volume.size_bytes };
            let desired = Volume { size_bytes, padding_bytes: size_bytes - min, ..Volume::default() };
            volume = self.cluster.update(id, desired, &["size_bytes"]).await?;
        }
        let kind = request.volume_capability.and_then(|capability| capability.access_type);
        Ok(ControllerExpandVolumeResponse {
            capacity_bytes: to_csi_volume(&volume).capacity_bytes,
            // The block device grows automatically, but a file system must be resized on the node.
            node_expansion_required: !matches!(kind, Some(AccessType::Block(_))),
        })
    }

    /// Changes the parameters that the request names. The cluster adds or removes replicas in the background.
    pub(super) async fn modify(&self, request: ControllerModifyVolumeRequest) -> Result<(), Status> {
        let id = required("volume_id", &request.volume_id)?;
        let _guard = self.locks.try_acquire(id)?;
        let current = VolumeParameters::of(&self.cluster.volume(id).await?);
        let desired = current.clone().modified(&request.mutable_parameters)?.spec;
        let mut fields = Vec::new();
        // An unchanged replica count is omitted, because the cluster rejects it while a replica cannot be placed.
        if desired.replica_count != current.spec.replica_count {
            fields.push("spec.replica_count");
        }
        if desired.io_limits.unwrap_or_default() != current.spec.io_limits.unwrap_or_default() {
            fields.push("spec.io_limits");
        }
        if !fields.is_empty() {
            self.cluster.update(id, Volume { spec: Some(desired), ..Volume::default() }, &fields).await?;
        }
        Ok(())
    }

    pub(super) async fn validate(
        &self,
        request: ValidateVolumeCapabilitiesRequest,
    ) -> Result<ValidateVolumeCapabilitiesResponse, Status> {
        let ValidateVolumeCapabilitiesRequest {
            volume_id,
            volume_context,
            volume_capabilities,
            parameters,
            mutable_parameters,
        } = request;
        // A missing field fails the call, whereas an unsupported capability is only left unconfirmed.
        if volume_capabilities.is_empty() {
            access::check(&volume_capabilities)?;
        }
        let volume = self.cluster.volume(required("volume_id", &volume_id)?).await?;
        let validation = check_compatibility(&volume, &volume_capabilities, &parameters, &mutable_parameters);
        let confirmed = Confirmed { volume_context, volume_capabilities, parameters, mutable_parameters };
        Ok(match validation {
            Ok(()) => {
                ValidateVolumeCapabilitiesResponse { confirmed: Some(confirmed), message: String::new() }
            }
            Err(reason) => {
                ValidateVolumeCapabilitiesResponse { confirmed: None, message: reason.message().to_owned() }
            }
        })
    }
}
