//! One node's part of a latency measurement: reads the cumulative counters twice, and reports the difference.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_control::ids::{ReplicaId, VolumeId};
use ashlar_io::{BLOCK_BYTES, PrimaryEpoch};
use ashlar_proto::control::v1::{
    DeviceIo, HostIo, IoKind, MeasureIoRequest, MeasureIoResponse, PrimaryIo, ReplicaIo,
};
use ashlar_replication::timing::{LaneTiming, LaneTimingKey, RequestKind, Timing};
use ashlar_target::target::{Counts, Operation};
use ashlar_volume::data_core::{CoreTimings, PrimaryTimings};
use tokio::time::Instant;
use tonic::Status;

use super::check_interval;
use super::neighbor::cost;
use crate::context::Api;
use crate::convert::{to_status, volume_id};

/// Maximum number of entries about other volumes in each list of a response. The busiest are kept.
const NEIGHBOR_ENTRIES_MAX: usize = 256;

/// A node's counters at one moment.
struct Sample {
    at: Instant,
    cores: Vec<CoreTimings>,
    /// The time that each core has spent sleeping or polling without work.
    idle_ns: Vec<u64>,
    hosts: BTreeMap<VolumeId, Counts>,
}

impl Api {
    /// Implements `ReplicaService.MeasureIo`.
    pub(crate) async fn sample_io(&self, request: &MeasureIoRequest) -> Result<MeasureIoResponse, Status> {
        let volume = volume_id(&request.volume)?;
        let interval = check_interval(Some(Duration::from_millis(request.interval_ms)))?;
        let before = self.read_counters(volume).await?;
        tokio::time::sleep(interval).await;
        let after = self.read_counters(volume).await?;
        let uid = volume.to_string();
        let mut hosts = host_io(&before, &after);
        keep_busiest(&mut hosts, |io| io.volume == uid, |io| cost(io.count, io.bytes));
        let mut devices = device_io(&before, &after);
        keep_busiest(&mut devices, |io| io.volume == uid, |io| cost(io.count, io.bytes));
        Ok(MeasureIoResponse {
            elapsed_ns: (after.at - before.at).as_nanos() as u64,
            hosts,
            devices,
            primary: primary_io(volume, &before, &after),
            core_utilization: core_utilization(volume, &before, &after),
        })
    }

    async fn read_counters(&self, volume: VolumeId) -> Result<Sample, Status> {
        let cores = self.agent.timings(volume).await.map_err(|error| to_status(&error))?;
        // A core counts its sleep when it wakes up, which the call above has just made it do.
        let counters = self.cores.ids().map(|core| self.cores.counters(core));
        let idle_ns = counters.map(|counters| counters.spin_ns + counters.sleep_ns).collect();
        let at = Instant::now();
        let namespaces = self.target.metrics().namespaces.into_iter();
        let hosts = namespaces.map(|namespace| (VolumeId(namespace.uuid), namespace.counts)).collect();
        Ok(Sample { at, cores, idle_ns, hosts })
    }
}

fn keep_busiest<T>(entries: &mut Vec<T>, is_own: impl Fn(&T) -> bool, cost: impl Fn(&T) -> u64) {
    entries.sort_by_key(|entry| Reverse((is_own(entry), cost(entry))));
    entries.truncate(entries.partition_point(is_own) + NEIGHBOR_ENTRIES_MAX);
}

fn io_kind(kind: RequestKind) -> IoKind {
    match kind {
        RequestKind::Read => IoKind::Read,
        RequestKind::Write => IoKind::Write,
        RequestKind::Flush => IoKind::Flush,
    }
}

/// Returns the commands since the volume was exported.
fn cumulative_host_io(counts: &Counts, kind: RequestKind) -> HostIo {
    let commands = |operation: Operation| HostIo {
        count: counts.operations[operation as usize],
        bytes: counts.bytes[operation as usize],
        ..HostIo::default()
    };
    match kind {
        RequestKind::Read => HostIo {
            total_ns: counts.read_latency.sum_ns,
            limit_ns: counts.read_latency.sum_ns.saturating_sub(counts.unthrottled_read_latency.sum_ns),
            transfer_ns: counts.read_transfer_ns,
            ..commands(Operation::Read)
        },
        RequestKind::Write => HostIo {
            total_ns: counts.write_latency.sum_ns,
            limit_ns: counts.write_latency.sum_ns.saturating_sub(counts.unthrottled_write_latency.sum_ns),
            transfer_ns: counts.write_transfer_ns,
            ..commands(Operation::Write)
        },
        RequestKind::Flush => HostIo { total_ns: counts.flush_ns, ..commands(Operation::Flush) },
    }
}

fn host_io(before: &Sample, after: &Sample) -> Vec<HostIo> {
    let mut entries = Vec::new();
    for (volume, counts) in &after.hosts {
        let Some(earlier_counts) = before.hosts.get(volume) else { continue };
        for kind in RequestKind::ALL {
            let earlier = cumulative_host_io(earlier_counts, kind);
            let later = cumulative_host_io(counts, kind);
            if later.count > earlier.count {
                entries.push(HostIo {
                    volume: volume.to_string(),
                    kind: io_kind(kind).into(),
                    count: later.count - earlier.count,
                    bytes: later.bytes.saturating_sub(earlier.bytes),
                    total_ns: later.total_ns.saturating_sub(earlier.total_ns),
                    limit_ns: later.limit_ns.saturating_sub(earlier.limit_ns),
                    transfer_ns: later.transfer_ns.saturating_sub(earlier.transfer_ns),
                });
            }
        }
    }
    entries
}

fn device_io(before: &Sample, after: &Sample) -> Vec<DeviceIo> {
    let mut sums = BTreeMap::<LaneTimingKey, LaneTiming>::new();
    for (earlier, later) in before.cores.iter().zip(&after.cores) {
        for (key, timing) in &later.lanes {
            if let Some(timing) = timing.since(earlier.lanes.get(key).copied().unwrap_or_default()) {
                *sums.entry(*key).or_default() += timing;
            }
        }
    }
    let entries = sums.into_iter().map(|(key, timing)| DeviceIo {
        volume: key.volume.to_string(),
        device: key.device.to_string(),
        kind: io_kind(key.kind).into(),
        count: timing.requests.count,
        bytes: timing.blocks * BLOCK_BYTES as u64,
        total_ns: timing.requests.total_ns,
        queue_ns: timing.queue_ns,
    });
    entries.collect()
}

impl Sample {
    fn primaries(&self) -> impl Iterator<Item = &PrimaryTimings> {
        self.cores.iter().filter_map(|core| core.primary.as_ref())
    }

    fn epoch(&self) -> Option<PrimaryEpoch> {
        self.primaries().map(|primary| primary.epoch).max()
    }

    fn awaited_replicas(&self) -> BTreeSet<ReplicaId> {
        self.primaries().flat_map(|primary| &primary.replicas.awaited).copied().collect()
    }

    fn flushed_writes(&self) -> u64 {
        self.primaries().map(|primary| primary.flushed_writes).sum()
    }
}

/// Returns `None` unless the volume was open in the same epoch at both times.
fn primary_io(volume: VolumeId, before: &Sample, after: &Sample) -> Option<PrimaryIo> {
    if before.epoch()? != after.epoch()? {
        return None;
    }
    let mut sums = BTreeMap::<(ReplicaId, RequestKind), Timing>::new();
    for (earlier, later) in before.cores.iter().zip(&after.cores) {
        let (Some(earlier), Some(later)) = (&earlier.primary, &later.primary) else { continue };
        for (key, timing) in &later.replicas.round_trips {
            let earlier_timing = earlier.replicas.round_trips.get(key).copied().unwrap_or_default();
            if let Some(timing) = timing.since(earlier_timing) {
                *sums.entry(*key).or_default() += timing;
            }
        }
    }
    let mut stalled = &before.awaited_replicas() & &after.awaited_replicas();
    let mut replicas = Vec::new();
    for ((replica, kind), Timing { count, total_ns }) in sums {
        stalled.remove(&replica);
        replicas.push(ReplicaIo {
            replica: replica.to_string(),
            kind: io_kind(kind).into(),
            count,
            total_ns,
        });
    }
    let earlier = before.hosts.get(&volume).cloned().unwrap_or_default();
    let later = after.hosts.get(&volume).cloned().unwrap_or_default();
    let is_stalled = earlier.in_flight > 0 && earlier.operations == later.operations;
    Some(PrimaryIo {
        replicas,
        flushed_writes: after.flushed_writes().saturating_sub(before.flushed_writes()),
        stalled_commands: if is_stalled { later.in_flight } else { 0 },
        backlogged: later.backlogged > earlier.backlogged,
        stalled_replicas: stalled.iter().map(ToString::to_string).collect(),
    })
}

/// Returns whether a core's shards or lanes have completed a request of the volume.
fn has_served(volume: VolumeId, earlier: &CoreTimings, later: &CoreTimings) -> bool {
    let mut lanes = later.lanes.iter().filter(|(key, _)| key.volume == volume);
    let has_sent = match (&earlier.primary, &later.primary) {
        (Some(earlier), Some(later)) => earlier.replicas.round_trips != later.replicas.round_trips,
        _ => false,
    };
    has_sent || lanes.any(|(key, timing)| earlier.lanes.get(key) != Some(timing))
}

fn core_utilization(volume: VolumeId, before: &Sample, after: &Sample) -> f64 {
    let elapsed_ns = (after.at - before.at).as_nanos() as f64;
    let idle_ns =
        before.idle_ns.iter().zip(&after.idle_ns).map(|(earlier, later)| later.saturating_sub(*earlier));
    let mut highest = 0.0_f64;
    for ((earlier, later), idle_ns) in before.cores.iter().zip(&after.cores).zip(idle_ns) {
        if has_served(volume, earlier, later) {
            highest = highest.max(1.0 - idle_ns as f64 / elapsed_ns);
        }
    }
    highest
}

#[cfg(test)]
mod tests {
    use ashlar_replication::timing::ReplicaTimings;

    use super::*;

    /// Returns the counters of a primary whose only replica has completed `writes`, and owes a response.
    fn sample(epoch: u32, writes: u64) -> Sample {
        let replica = ReplicaId::default();
        let timing = Timing { count: writes, total_ns: writes * 1000 };
        let replicas = ReplicaTimings {
            round_trips: [((replica, RequestKind::Write), timing)].into(),
            awaited: [replica].into(),
        };
        let primary = PrimaryTimings { epoch: PrimaryEpoch(epoch), replicas, flushed_writes: 0 };
        let mut counts = Counts { in_flight: 8, ..Counts::default() };
        counts.operations[Operation::Write as usize] = writes;
        Sample {
            at: Instant::now(),
            cores: vec![CoreTimings { primary: Some(primary), ..CoreTimings::default() }],
            idle_ns: vec![0],
            hosts: [(VolumeId::default(), counts)].into(),
        }
    }

    #[test]
    fn commands_are_stalled_only_if_none_completes() {
        let measure = |writes| primary_io(VolumeId::default(), &sample(1, 5), &sample(1, writes));
        let stalled = measure(5).expect("the epoch is the same");
        assert_eq!(stalled.stalled_commands, 8);
        assert_eq!(stalled.stalled_replicas.len(), 1);
        let moving = measure(7).expect("the epoch is the same");
        assert_eq!(moving.stalled_commands, 0);
        assert!(moving.stalled_replicas.is_empty());
        assert_eq!([moving.replicas[0].count, moving.replicas[0].total_ns], [2, 2000]);
    }

    #[test]
    fn counters_of_different_epochs_are_not_compared() {
        assert_eq!(primary_io(VolumeId::default(), &sample(1, 5), &sample(2, 9)), None);
    }

    #[test]
    fn response_keeps_the_volume_and_the_busiest_others() {
        let mut entries = Vec::from_iter(0..1000_u64);
        keep_busiest(&mut entries, |entry| *entry == 3, |entry| *entry);
        assert_eq!(entries.len(), 1 + NEIGHBOR_ENTRIES_MAX);
        assert_eq!(entries[..2], [3, 999]);
    }
}
