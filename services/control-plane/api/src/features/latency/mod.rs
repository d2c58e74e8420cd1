//! Answers "why is this volume slow?" (docs/design/qos.md).
//!
//! The node that is asked has the samplers of the primary and of all replicas measure at the same time, and combines
//! their intervals. It needs no quorum, and nothing is kept between calls.
//!
//! | module | contents |
//! |---|---|
//! | `measurement` | the results of all nodes, with the names of what they refer to |
//! | `breakdown` | the split of the latency into limit, queue, network and device |
//! | `bottleneck` | the cause, in words |
//! | `neighbor` | the volume that competes for a resource |

mod bottleneck;
mod breakdown;
mod measurement;
mod neighbor;
#[cfg(test)]
mod tests;

use std::time::Duration;

use ashlar_control::replicas;
use ashlar_control::state::State;
use ashlar_proto::control::v1::describe_load_request::Period;
use ashlar_proto::control::v1::{IoKind, NewPeriod};
use ashlar_proto::v1::{MeasureLatencyRequest, MeasureLatencyResponse};
use ashlar_workflows::lookup::{resolve_in, resource_id, volume_not_found};
use futures_util::future::join_all;
use tonic::Status;

use self::breakdown::CommandDelay;
use self::measurement::Measurement;
use crate::context::Api;
use crate::context::stale_reads::Patience;
use crate::features::volumes::requests::resolve_volume;
use crate::sampler::check_duration;
use crate::sampler::requests::fetch_load;

const DEFAULT_INTERVAL: Duration = Duration::from_secs(2);

/// How long a node may take beyond the interval. After that, its figures are unknown.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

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

/// Implements `VolumeService.MeasureLatency`.
pub(crate) async fn volume_latency(
    api: &Api,
    request: &MeasureLatencyRequest,
) -> Result<MeasureLatencyResponse, Status> {
    let interval = match request.interval {
        Some(interval) => check_duration(interval.try_into().ok())?,
        None => DEFAULT_INTERVAL,
    };
    let key = resource_id("volumes", &request.name)?;
    let stale = |error: Status| async move {
        let state = api.plane.read_local(State::clone).await?;
        resolve_in(&state, &api.scope, key).map_err(|_| error)
    };
    let id = api.read_or_stale(Patience::Brief, resolve_volume(api, key), stale).await?;
    let state = api.plane.read_local(State::clone).await?;
    let volume = state.known_volume(id).ok_or_else(|| volume_not_found(key))?;
    let mut nodes = replicas::replica_nodes(&state, volume);
    nodes.retain(|node| !state.is_down(*node));
    nodes.extend(volume.primary.map(|primary| primary.node));
    let period =
        Period::Measure(NewPeriod { volume: id.to_string(), duration_ms: interval.as_millis() as u64 });
    let calls =
        nodes.iter().map(|node| fetch_load(api, &state, *node, period.clone(), interval + NODE_TIMEOUT));
    let responses = join_all(Vec::from_iter(calls)).await;
    let mut measurement = Measurement::new(&state, id, volume, interval);
    for (node, response) in nodes.into_iter().zip(responses) {
        if let Some(measured) = response.and_then(|response| response.current) {
            measurement.add_node(&state, &api.scope, node, measured);
        }
    }
    Ok(report(&measurement))
}
