//! `LayerService`: the space, the changes and the data of a volume's layers, which only its primary has.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_agent::{ChangeQuery, DataRequest, ViewSpace};
use ashlar_control::ids::{Layer, VolumeId};
use ashlar_control::snapshots::SnapshotState;
use ashlar_control::state::State;
use ashlar_io::PrimaryEpoch;
use ashlar_proto::control::v1::layer_service_client::LayerServiceClient;
use ashlar_proto::control::v1::layer_service_server::LayerService;
use ashlar_proto::control::v1::transfer_data_request::Operation;
use ashlar_proto::control::v1::{
    ListLayerChangesRequest, ListLayerChangesResponse, MeasureLayersRequest, MeasureLayersResponse,
    TransferDataRequest, TransferDataResponse,
};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{Snapshot, SnapshotSpace};
use ashlar_volume::DataRange;
use ashlar_workflows::snapshots::catalog::Entry;
use ashlar_workflows::snapshots::{RANGES_MAX, first_ranges};
use ashlar_workflows::transfer::{ranges_from_proto, ranges_to_proto, transfer_status};
use futures_util::{StreamExt as _, stream};
use tonic::{Request, Response, Status};

use crate::context::Api;
use crate::convert::volume_id;

/// Time for measuring one page of snapshots, after which the rest is unknown. Shorter than the timeout of the CLI.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of volumes that one request measures at a time. Measuring scans their indexes on the data cores.
const MEASUREMENTS_MAX: usize = 8;

/// Time after which a transfer from another node is repeated. The primary may be cut off.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);

/// Like [`ashlar_workflows::DataClient::transfer`], for a primary on another node.
pub(crate) async fn transfer_remotely(
    api: &Api,
    state: &State,
    volume: VolumeId,
    request: DataRequest,
) -> Result<Vec<DataRange>, Status> {
    let failed = |cause: &str| {
        Reason::NotReady.status(format!("failed to reach volume {}: {cause}", state.volume_name(volume)))
    };
    let blank = |ranges: Vec<_>| ranges.into_iter().map(DataRange::blank).collect();
    let (operation, ranges) = match request {
        DataRequest::ReadSnapshot(Layer(layer), ranges) => (Operation::ReadLayer(layer), blank(ranges)),
        DataRequest::Read(epoch, ranges) => (Operation::ReadEpoch(epoch.0), blank(ranges)),
        DataRequest::Write(epoch, ranges) => (Operation::WriteEpoch(epoch.0), ranges),
        DataRequest::Flush(epoch) => (Operation::FlushEpoch(epoch.0), Vec::new()),
    };
    let operation = Some(operation);
    let ranges = ranges_to_proto(ranges);
    let request =
        api.plane.peer_request(TransferDataRequest { volume: volume.to_string(), operation, ranges });
    let mut client =
        primary_client(api, state, volume).ok_or_else(|| failed("it has no reachable primary"))?;
    match tokio::time::timeout(TRANSFER_TIMEOUT, client.transfer_data(request)).await {
        Ok(Ok(response)) => Ok(ranges_from_proto(response.into_inner().ranges)),
        Ok(Err(status)) if Reason::from_status(&status).is_some() => Err(status),
        Ok(Err(status)) => Err(failed(status.message())),
        Err(_) => Err(failed("its primary does not respond")),
    }
}

pub(crate) fn primary_client(api: &Api, state: &State, volume: VolumeId) -> Option<LayerServiceClient> {
    let primary = state.known_volume(volume)?.primary.filter(|primary| !state.is_down(primary.node))?;
    Some(LayerServiceClient::new(api.plane.channel(&state.address(primary.node)?)?))
}

/// Sets the space of those `snapshots` whose primaries respond in time. `entries` are in the same order.
pub(super) async fn add_space(api: &Api, state: &State, entries: &[Entry<'_>], snapshots: &mut [Snapshot]) {
    let volumes = BTreeSet::from_iter(entries.iter().map(|entry| entry.volume_id));
    let measure = |volume: VolumeId| async move {
        let request = api.plane.peer_request(MeasureLayersRequest { volume: volume.to_string() });
        let response = primary_client(api, state, volume)?.measure_layers(request).await.ok()?;
        Some((volume, response.into_inner().views))
    };
    let responses = stream::iter(volumes).map(measure).buffer_unordered(MEASUREMENTS_MAX);
    let responses: Vec<_> = responses.take_until(tokio::time::sleep(MEASURE_TIMEOUT)).collect().await;
    let measured = BTreeMap::from_iter(responses.into_iter().flatten());
    for (entry, snapshot) in entries.iter().zip(snapshots) {
        if entry.snapshot.state == SnapshotState::Ready
            && let Some(views) = measured.get(&entry.volume_id)
        {
            snapshot.space = views.get(&entry.layer.0).copied();
        }
    }
}

#[tonic::async_trait]
impl LayerService for Api {
    async fn measure_layers(
        &self,
        request: Request<MeasureLayersRequest>,
    ) -> Result<Response<MeasureLayersResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let views = self.agent.view_usage(volume_id(&request.get_ref().volume)?).await;
        let views = views.map_err(|error| Reason::NotReady.status(error.to_string()))?;
        let convert = |(Layer(layer), ViewSpace { exclusive_bytes, shared_bytes })| {
            (layer, SnapshotSpace { exclusive_bytes, shared_bytes })
        };
        Ok(Response::new(MeasureLayersResponse { views: views.into_iter().map(convert).collect() }))
    }

    async fn transfer_data(
        &self,
        request: Request<TransferDataRequest>,
    ) -> Result<Response<TransferDataResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let TransferDataRequest { volume, operation, ranges } = request.into_inner();
        let ranges = ranges_from_proto(ranges);
        let offsets = || ranges.iter().map(|part| part.range.clone()).collect();
        let operation = operation.ok_or_else(|| Reason::InvalidField.status("the operation is missing"))?;
        let request = match operation {
            Operation::ReadLayer(layer) => DataRequest::ReadSnapshot(Layer(layer), offsets()),
            Operation::ReadEpoch(epoch) => DataRequest::Read(PrimaryEpoch(epoch), offsets()),
            Operation::WriteEpoch(epoch) => DataRequest::Write(PrimaryEpoch(epoch), ranges),
            Operation::FlushEpoch(epoch) => DataRequest::Flush(PrimaryEpoch(epoch)),
        };
        let ranges = self.agent.transfer(volume_id(&volume)?, request).await;
        let ranges = ranges_to_proto(ranges.map_err(|error| transfer_status(&error))?);
        Ok(Response::new(TransferDataResponse { ranges }))
    }

    async fn list_layer_changes(
        &self,
        request: Request<ListLayerChangesRequest>,
    ) -> Result<Response<ListLayerChangesResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let request = request.into_inner();
        let query = ChangeQuery {
            from: request.after_layer.map(Layer),
            to: Layer(request.last_layer),
            window: request.start_offset..request.end_offset,
        };
        let changes = self.agent.changed_ranges(volume_id(&request.volume)?, query).await;
        let changes = changes.map_err(|error| Reason::NotReady.status(error.to_string()))?;
        let page = first_ranges(&changes, RANGES_MAX);
        Ok(Response::new(ListLayerChangesResponse { ranges: page.ranges, end_offset: page.end }))
    }
}
