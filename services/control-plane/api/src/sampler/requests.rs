//! Answers `DescribeLoad`, and sends it to other nodes.

use std::cmp::Reverse;
use std::ops::RangeInclusive;
use std::time::Duration;

use ashlar_control::ids::NodeId;
use ashlar_control::state::State;
use ashlar_io::BLOCK_BYTES;
use ashlar_proto::control::v1::describe_load_request::Period;
use ashlar_proto::control::v1::replica_service_client::ReplicaServiceClient;
use ashlar_proto::control::v1::{DescribeLoadRequest, DescribeLoadResponse, NewPeriod, RecentPeriod};
use ashlar_proto::reason::Reason;
use tonic::Status;

use super::history::Selection;
use super::interval;
use super::reader::Sampler;
use crate::context::Api;
use crate::convert::{to_status, volume_id};

const DURATIONS: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(60);

/// Maximum number of entries about other volumes in each list of a new period. The busiest are kept.
const NEIGHBOR_ENTRIES_MAX: usize = 256;

/// Checks the length of a new period. `None` stands for one that is not a valid duration.
pub(crate) fn check_duration(duration: Option<Duration>) -> Result<Duration, Status> {
    let valid = duration.filter(|duration| DURATIONS.contains(duration));
    valid.ok_or_else(|| Reason::InvalidField.status("invalid interval: expected 100 ms to 60 s"))
}

/// The cost of requests as the fair queues count it (PROTOCOL Q1).
pub(crate) fn cost(count: u64, bytes: u64) -> u64 {
    count.saturating_add(bytes / BLOCK_BYTES as u64)
}

fn keep_busiest<T>(entries: &mut Vec<T>, is_own: impl Fn(&T) -> bool, cost: impl Fn(&T) -> u64) {
    entries.sort_by_key(|entry| Reverse((is_own(entry), cost(entry))));
    entries.truncate(entries.partition_point(is_own) + NEIGHBOR_ENTRIES_MAX);
}

impl Sampler {
    /// Implements `ReplicaService.DescribeLoad`.
    pub(crate) async fn describe(&self, period: Period) -> Result<DescribeLoadResponse, Status> {
        match period {
            Period::Recent(RecentPeriod { all_volumes, volumes, devices }) => {
                let selection = if devices {
                    Selection::Devices
                } else if all_volumes {
                    Selection::All
                } else {
                    Selection::Volumes(volumes.into_iter().collect())
                };
                Ok(self.recent.lock().describe(&selection, ashlar_reactor::clock::read()))
            }
            Period::LatestSteps(_) => {
                let latest_steps = self.recent.lock().latest_steps();
                Ok(DescribeLoadResponse { latest_steps, ..DescribeLoadResponse::default() })
            }
            Period::Measure(period) => self.measure(&period).await,
        }
    }

    async fn measure(&self, period: &NewPeriod) -> Result<DescribeLoadResponse, Status> {
        let volume = volume_id(&period.volume)?;
        let duration = check_duration(Some(Duration::from_millis(period.duration_ms)))?;
        let before = self.sample_with_timings(volume).await.map_err(|error| to_status(&error))?;
        tokio::time::sleep(duration).await;
        let after = self.sample_with_timings(volume).await.map_err(|error| to_status(&error))?;
        let mut interval = interval::between(&before, &after);
        let uid = volume.to_string();
        keep_busiest(&mut interval.hosts, |io| io.volume == uid, |io| cost(io.count, io.bytes));
        keep_busiest(&mut interval.devices, |io| io.volume == uid, |io| cost(io.count, io.bytes));
        Ok(DescribeLoadResponse { current: Some(interval), ..DescribeLoadResponse::default() })
    }
}

/// Returns what the sampler of a node has measured, or `None` if that fails or takes longer than `timeout`.
pub(crate) async fn fetch_load(
    api: &Api,
    state: &State,
    node: NodeId,
    period: Period,
    timeout: Duration,
) -> Option<DescribeLoadResponse> {
    if node == api.agent.local().node {
        return tokio::time::timeout(timeout, api.sampler.describe(period)).await.ok()?.ok();
    }
    let mut client = ReplicaServiceClient::new(api.plane.channel(&state.address(node)?)?);
    let call = client.describe_load(api.plane.peer_request(DescribeLoadRequest { period: Some(period) }));
    Some(tokio::time::timeout(timeout, call).await.ok()?.ok()?.into_inner())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_keeps_the_volume_and_the_busiest_others() {
        let mut entries = Vec::from_iter(0..1000_u64);
        keep_busiest(&mut entries, |entry| *entry == 3, |entry| *entry);
        assert_eq!(entries.len(), 1 + NEIGHBOR_ENTRIES_MAX);
        assert_eq!(entries[..2], [3, 999]);
    }
}
