//! Answers "why is this volume slow?" (docs/design/qos.md).
//!
//! The node that is asked has the primary and the nodes of all replicas measure at the same time, and combines their
//! results. It needs no quorum, and nothing is kept between calls.
//!
//! | module | contents |
//! |---|---|
//! | `sample` | one node's measurement: the difference between two readings of its counters |
//! | `measurement` | the results of all nodes, with the names of what they refer to |
//! | `breakdown` | the split of the latency into limit, queue, network and device |
//! | `bottleneck` | the cause, in words |
//! | `neighbor` | the volume that competes for a resource |

mod bottleneck;
mod breakdown;
mod measurement;
mod neighbor;
mod sample;
#[cfg(test)]
mod tests;

use std::ops::RangeInclusive;
use std::time::Duration;

use ashlar_control::ids::{NodeId, VolumeId};
use ashlar_control::state::State;
use ashlar_proto::control::v1::replica_service_client::ReplicaServiceClient;
use ashlar_proto::control::v1::{IoKind, MeasureIoRequest, MeasureIoResponse};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{MeasureLatencyRequest, MeasureLatencyResponse};
use ashlar_workflows::lookup::{resolve_in, resource_id, volume_not_found};
use futures_util::future::join_all;
use tonic::Status;

use self::breakdown::CommandDelay;
use self::measurement::Measurement;
use crate::context::Api;
use crate::stale_reads::Patience;

const DEFAULT_INTERVAL: Duration = Duration::from_secs(2);
const INTERVALS: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(60);

/// How long a node may take beyond the interval. After that, its figures are unknown.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

fn check_interval(interval: Option<Duration>) -> Result<Duration, Status> {
    let valid = interval.filter(|interval| INTERVALS.contains(interval));
    valid.ok_or_else(|| Reason::InvalidField.status("invalid interval: expected 100 ms to 60 s"))
}

fn report(measurement: &Measurement) -> MeasureLatencyResponse {
    let commands = |kind| Some(CommandDelay::of(measurement, kind)?.to_proto());
    MeasureLatencyResponse {
        volume: measurement.name.clone(),
        primary_node: measurement.primary_node.clone(),
        interval: measurement.interval.try_into().ok(),
        reads: commands(IoKind::Read),
        writes: commands(IoKind::Write),
        flushes: commands(IoKind::Flush),
        replicas: breakdown::replicas(measurement),
        bottleneck: Some(bottleneck::find(measurement)),
        backlogged: measurement.primary().is_some_and(|primary| primary.backlogged),
    }
}

impl Api {
    /// Implements `VolumeService.MeasureLatency`.
    pub(crate) async fn latency(
        &self,
        request: &MeasureLatencyRequest,
    ) -> Result<MeasureLatencyResponse, Status> {
        let interval = match request.interval {
            Some(interval) => check_interval(interval.try_into().ok())?,
            None => DEFAULT_INTERVAL,
        };
        let key = resource_id("volumes", &request.name)?;
        let stale = |error: Status| async move {
            let state = self.plane.read_local(State::clone).await?;
            resolve_in(&state, &self.scope, key).map_err(|_| error)
        };
        let id = self.read_or_stale(Patience::Brief, self.resolve(key), stale).await?;
        let state = self.plane.read_local(State::clone).await?;
        let volume = state.known_volume(id).ok_or_else(|| volume_not_found(key))?;
        let mut nodes = state.replica_nodes(volume);
        nodes.retain(|node| !state.is_down(*node));
        nodes.extend(volume.primary.map(|primary| primary.node));
        let query = |node: &NodeId| {
            tokio::time::timeout(interval + NODE_TIMEOUT, self.query_io(&state, *node, id, interval))
        };
        let responses = join_all(Vec::from_iter(nodes.iter().map(query))).await;
        let mut measurement = Measurement::new(&state, id, volume, interval);
        for (node, response) in nodes.into_iter().zip(responses) {
            if let Ok(Some(response)) = response {
                measurement.add_node(&state, &self.scope, node, response);
            }
        }
        Ok(report(&measurement))
    }

    async fn query_io(
        &self,
        state: &State,
        node: NodeId,
        volume: VolumeId,
        interval: Duration,
    ) -> Option<MeasureIoResponse> {
        let request =
            MeasureIoRequest { volume: volume.to_string(), interval_ms: interval.as_millis() as u64 };
        if node == self.agent.local().node {
            return self.sample_io(&request).await.ok();
        }
        let mut client = ReplicaServiceClient::new(self.plane.channel(&state.address(node)?)?);
        Some(client.measure_io(self.plane.peer_request(request)).await.ok()?.into_inner())
    }
}
