//! `LayerService`: the space and the changes of a volume record's layers, which only its primary can determine.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_agent::{ChangeQuery, ViewSpace};
use ashlar_control::ids::{Layer, VolumeId};
use ashlar_control::state::{SnapshotState, State};
use ashlar_proto::control::v1::layer_service_client::LayerServiceClient;
use ashlar_proto::control::v1::layer_service_server::LayerService;
use ashlar_proto::control::v1::{
    ListLayerChangesRequest, ListLayerChangesResponse, MeasureLayersRequest, MeasureLayersResponse,
};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{Snapshot, SnapshotSpace};
use ashlar_workflows::changed_ranges::{RANGES_MAX, first_ranges};
use ashlar_workflows::snapshot_catalog::Entry;
use futures_util::{StreamExt as _, stream};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::context::Api;
use crate::convert::volume_id;

/// Time for measuring one page of snapshots, after which the rest is unknown. Shorter than the timeout of the CLI.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of volumes that one request measures at a time. Measuring scans their indexes on the data cores.
const MEASUREMENTS_MAX: usize = 8;

impl Api {
    pub(crate) fn primary_client(
        &self,
        state: &State,
        record: VolumeId,
    ) -> Option<LayerServiceClient<Channel>> {
        let primary = state.known_record(record)?.primary.filter(|primary| !state.is_down(primary.node))?;
        Some(LayerServiceClient::new(self.plane.channel(&state.address(primary.node)?)?))
    }

    /// Sets the space of those `snapshots` whose primaries respond in time. `entries` are in the same order.
    pub(crate) async fn add_space(&self, state: &State, entries: &[Entry<'_>], snapshots: &mut [Snapshot]) {
        let records = BTreeSet::from_iter(entries.iter().map(|entry| entry.record));
        let measure = |record: VolumeId| async move {
            let request = self.plane.peer_request(MeasureLayersRequest { volume: record.to_string() });
            let response = self.primary_client(state, record)?.measure_layers(request).await.ok()?;
            Some((record, response.into_inner().views))
        };
        let responses = stream::iter(records).map(measure).buffer_unordered(MEASUREMENTS_MAX);
        let responses: Vec<_> = responses.take_until(tokio::time::sleep(MEASURE_TIMEOUT)).collect().await;
        let measured = BTreeMap::from_iter(responses.into_iter().flatten());
        for (entry, snapshot) in entries.iter().zip(snapshots) {
            let views = measured.get(&entry.record).filter(|_| entry.snapshot.state == SnapshotState::Ready);
            snapshot.space = views.and_then(|views| views.get(&entry.layer.0)).copied();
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
        let (ranges, end_offset) = first_ranges(&changes, RANGES_MAX);
        Ok(Response::new(ListLayerChangesResponse { ranges, end_offset }))
    }
}
