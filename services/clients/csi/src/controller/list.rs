//! `ListVolumes`, `ControllerGetVolume` and `GetCapacity`.

use ashlar_proto::v1::{self, Volume, VolumeSpec};
use tonic::{Code, Status};

use super::Controller;
use super::volumes::to_csi_volume;
use crate::access;
use crate::attachment::attached_nodes;
use crate::capacity::signed;
use crate::condition::condition;
use crate::fields::{non_negative, required};
use crate::parameters::VolumeParameters;
use ashlar_csi::v1::list_volumes_response::Entry;
use ashlar_csi::v1::volume_capability::access_mode::Mode;
use ashlar_csi::v1::{
    ControllerGetVolumeResponse, GetCapacityRequest, GetCapacityResponse, ListVolumesRequest,
    ListVolumesResponse, VolumeCapability, VolumeStatus,
};

/// Returns the nodes that a volume is published to, and its condition.
fn status(volume: &Volume) -> VolumeStatus {
    VolumeStatus { published_node_ids: attached_nodes(volume), volume_condition: Some(condition(volume)) }
}

/// Converts the error of a listing in which only the token can be invalid. `ABORTED` makes the caller start over.
pub(super) fn restart_on_invalid_token(status: Status) -> Status {
    match status.code() {
        Code::InvalidArgument => Status::aborted(format!("starting_token: {}", status.message())),
        _ => status,
    }
}

impl Controller {
    pub(super) async fn list(&self, request: ListVolumesRequest) -> Result<ListVolumesResponse, Status> {
        let page_size = non_negative("max_entries", request.max_entries)?;
        let page_request =
            v1::ListVolumesRequest { page_size, page_token: request.starting_token, ..Default::default() };
        let page = self.cluster.list_volumes(page_request).await.map_err(restart_on_invalid_token)?;
        let entry = |volume| Entry { volume: Some(to_csi_volume(volume)), status: Some(status(volume)) };
        let entries = page.volumes.iter().map(entry).collect();
        Ok(ListVolumesResponse { entries, next_token: page.next_page_token })
    }

    pub(super) async fn get(&self, id: &str) -> Result<ControllerGetVolumeResponse, Status> {
        let volume = self.cluster.volume(required("volume_id", id)?).await?;
        Ok(ControllerGetVolumeResponse {
            volume: Some(to_csi_volume(&volume)),
            status: Some(status(&volume)),
        })
    }

    pub(super) async fn capacity(&self, request: GetCapacityRequest) -> Result<GetCapacityResponse, Status> {
        let settings = VolumeParameters::parse(&request.parameters)?;
        // Capacity queries for a StorageClass leave the access mode unspecified.
        let has_mode = |capability: &&VolumeCapability| {
            capability.access_mode.is_some_and(|mode| mode.mode() != Mode::Unknown)
        };
        let mut with_mode = request.volume_capabilities.iter().filter(has_mode);
        let is_supported = with_mode.all(|capability| access::sharing(capability).is_ok());
        let capacity = if is_supported {
            let pinned_node = match request.accessible_topology.as_ref().and_then(crate::topology::node) {
                Some(node) if settings.is_strictly_local => node.to_owned(),
                _ => String::new(),
            };
            let spec = Some(VolumeSpec { pinned_node, ..settings.spec });
            self.cluster.capacity(v1::GetCapacityRequest { spec }).await?
        } else {
            v1::GetCapacityResponse::default()
        };
        Ok(GetCapacityResponse {
            available_capacity: signed(capacity.available_bytes),
            maximum_volume_size: Some(signed(capacity.max_volume_bytes)),
            minimum_volume_size: None,
        })
    }
}
