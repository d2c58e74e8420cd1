//! Computes the difference between two samples.
//!
//! A volume's counters start from zero when it is exported. If the earlier sample lacks the volume, or one of its
//! counters has gone back, the later values are therefore the difference. If the later sample lacks it, its last
//! commands are not counted.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_control::ids::{ReplicaId, VolumeId};
use ashlar_io::{BLOCK_BYTES, DiskOperation, PrimaryEpoch};
use ashlar_proto::control::v1::{DeviceIo, HostIo, Interval, IoCounts, IoKind, IoSum, PrimaryIo, ReplicaIo};
use ashlar_proto::v1::ThreadLoad;
use ashlar_reactor::{CoreCounters, ThreadCounters};
use ashlar_replication::timing::{LaneTiming, LaneTimingKey, RequestKind, Timing};
use ashlar_target::target::{Counts, Operation};
use ashlar_volume::data_core::{CoreTimings, OperationCounts, PrimaryTimings};

use super::rates;
use super::sample::{PayloadCounts, Sample, VolumeTimings};

/// Returns what has happened between two samples, for all volumes.
pub(super) fn between(before: &Sample, after: &Sample) -> Interval {
    let hosts = host_io(before, after);
    let mut threads = Vec::new();
    for (thread, (earlier, later)) in (0..).zip(before.threads.iter().zip(&after.threads)) {
        threads.push(ThreadLoad {
            thread,
            busy_ratio: busy_ratio(earlier, later),
            cores: later.cores as u32,
        });
    }
    let mut interval = Interval {
        elapsed_ns: after.at.as_ns().saturating_sub(before.at.as_ns()),
        total: Some(rates::total(&hosts)),
        hosts,
        threads,
        sent_bytes: sent_bytes(after.payload).saturating_sub(sent_bytes(before.payload)),
        received_bytes: received_bytes(after.payload).saturating_sub(received_bytes(before.payload)),
        device_total: device_total(before, after),
        ..Interval::default()
    };
    if let (Some(earlier), Some(later)) = (&before.timings, &after.timings) {
        interval.devices = device_io(earlier, later);
        interval.primary = primary_io(before, after);
        interval.thread_utilization = thread_utilization(earlier, later, &after.cores, &interval.threads);
    }
    interval
}

fn sent_bytes(payload: PayloadCounts) -> u64 {
    payload.hosts_sent.wrapping_add(payload.background_sent)
}

fn received_bytes(payload: PayloadCounts) -> u64 {
    payload.hosts_received.wrapping_add(payload.background_received)
}

/// Divides by the thread's own times and not by the interval, so that the result is always between 0 and 1.
fn busy_ratio(earlier: &ThreadCounters, later: &ThreadCounters) -> f64 {
    let idle_ns = |thread: &ThreadCounters| thread.spin_ns + thread.sleep_ns;
    let busy_ns = later.busy_ns.saturating_sub(earlier.busy_ns);
    let total_ns = busy_ns + idle_ns(later).saturating_sub(idle_ns(earlier));
    busy_ns as f64 / total_ns.max(1) as f64
}

fn io_kind(kind: RequestKind) -> IoKind {
    match kind {
        RequestKind::Read => IoKind::Read,
        RequestKind::Write => IoKind::Write,
        RequestKind::Flush => IoKind::Flush,
    }
}

/// Returns by how much a counter has grown, or `None` if it has gone back. A sum of latencies wraps after seven months
/// at a queue depth of 1,000, which counts as growth.
fn increase(earlier: u64, later: u64) -> Option<u64> {
    let difference = later.wrapping_sub(earlier);
    (difference <= u64::MAX / 2).then_some(difference)
}

/// The counters of one type of host command.
#[derive(Debug, Clone, Copy)]
struct Commands {
    count: u64,
    bytes: u64,
    total_ns: u64,
    /// The time without the wait for limits. That wait itself can seem to go back, as it is not read atomically.
    unthrottled_ns: u64,
    transfer_ns: u64,
}

impl Commands {
    fn of(counts: &Counts, kind: RequestKind) -> Self {
        match kind {
            RequestKind::Read => Self {
                count: counts.operations[Operation::Read as usize],
                bytes: counts.bytes[Operation::Read as usize],
                total_ns: counts.read_latency.sum_ns,
                unthrottled_ns: counts.unthrottled_read_latency.sum_ns,
                transfer_ns: counts.read_transfer_ns,
            },
            RequestKind::Write => Self {
                count: counts.operations[Operation::Write as usize],
                bytes: counts.bytes[Operation::Write as usize],
                total_ns: counts.write_latency.sum_ns,
                unthrottled_ns: counts.unthrottled_write_latency.sum_ns,
                transfer_ns: counts.write_transfer_ns,
            },
            RequestKind::Flush => Self {
                count: counts.operations[Operation::Flush as usize],
                bytes: 0,
                total_ns: counts.flush_ns,
                unthrottled_ns: counts.flush_ns,
                transfer_ns: 0,
            },
        }
    }

    /// Returns `None` if the counters have restarted.
    fn between(earlier: &Counts, later: &Counts, kind: RequestKind) -> Option<Self> {
        let earlier = Self::of(earlier, kind);
        let later = Self::of(later, kind);
        Some(Self {
            count: increase(earlier.count, later.count)?,
            bytes: increase(earlier.bytes, later.bytes)?,
            total_ns: increase(earlier.total_ns, later.total_ns)?,
            unthrottled_ns: increase(earlier.unthrottled_ns, later.unthrottled_ns)?,
            transfer_ns: increase(earlier.transfer_ns, later.transfer_ns)?,
        })
    }
}

/// Returns the commands in the order of [`RequestKind::ALL`], or `None` if the counters of any type have restarted.
fn commands_between(earlier: &Counts, later: &Counts) -> Option<[Commands; 3]> {
    let [reads, writes, flushes] = RequestKind::ALL.map(|kind| Commands::between(earlier, later, kind));
    Some([reads?, writes?, flushes?])
}

fn host_io(before: &Sample, after: &Sample) -> Vec<HostIo> {
    let namespaces = before.target.namespaces.iter();
    let earlier_counts = BTreeMap::from_iter(namespaces.map(|namespace| (namespace.uuid, &namespace.counts)));
    let mut entries = Vec::new();
    for namespace in &after.target.namespaces {
        let later = &namespace.counts;
        let continued =
            earlier_counts.get(&namespace.uuid).and_then(|earlier| commands_between(earlier, later));
        let completed = continued.unwrap_or_else(|| RequestKind::ALL.map(|kind| Commands::of(later, kind)));
        for (kind, commands) in RequestKind::ALL.into_iter().zip(completed) {
            if commands.count > 0 {
                entries.push(HostIo {
                    volume: VolumeId(namespace.uuid).to_string(),
                    kind: io_kind(kind).into(),
                    count: commands.count,
                    bytes: commands.bytes,
                    total_ns: commands.total_ns,
                    limit_ns: commands.total_ns.saturating_sub(commands.unthrottled_ns),
                    transfer_ns: commands.transfer_ns,
                });
            }
        }
    }
    entries
}

/// Returns `None` unless the devices were read again between the samples.
fn device_total(before: &Sample, after: &Sample) -> Option<IoSum> {
    let before = before.devices.as_ref()?;
    let after = after.devices.as_ref()?;
    let elapsed_ns = after.at.as_ns().checked_sub(before.at.as_ns()).filter(|elapsed_ns| *elapsed_ns > 0)?;
    let mut total = IoCounts::default();
    for (device, later) in &after.operations {
        let earlier = before.operations.get(device);
        if let Some(counts) = earlier.and_then(|earlier| device_counts_between(earlier, later)) {
            rates::add(&mut total, &counts);
        }
    }
    Some(IoSum { elapsed_ns, counts: Some(total) })
}

/// Returns `None` if the counters have restarted.
fn device_counts_between(earlier: &[OperationCounts], later: &[OperationCounts]) -> Option<IoCounts> {
    let earlier = device_counts(earlier);
    let later = device_counts(later);
    Some(IoCounts {
        reads: increase(earlier.reads, later.reads)?,
        writes: increase(earlier.writes, later.writes)?,
        read_bytes: increase(earlier.read_bytes, later.read_bytes)?,
        written_bytes: increase(earlier.written_bytes, later.written_bytes)?,
        reads_ns: increase(earlier.reads_ns, later.reads_ns)?,
        writes_ns: increase(earlier.writes_ns, later.writes_ns)?,
    })
}

fn device_counts(operations: &[OperationCounts]) -> IoCounts {
    let mut counts = IoCounts::default();
    for OperationCounts { operation, latency, bytes, .. } in operations {
        let count = latency.buckets.iter().sum();
        match operation {
            DiskOperation::Read => {
                counts = IoCounts { reads: count, read_bytes: *bytes, reads_ns: latency.sum_ns, ..counts };
            }
            DiskOperation::Write => {
                counts =
                    IoCounts { writes: count, written_bytes: *bytes, writes_ns: latency.sum_ns, ..counts };
            }
            _ => {}
        }
    }
    counts
}

/// A lane's counters are a sum over its open shards, so one that has gone back has not restarted. It is left out.
fn device_io(before: &VolumeTimings, after: &VolumeTimings) -> Vec<DeviceIo> {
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

impl VolumeTimings {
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

fn counts_of(sample: &Sample, volume: VolumeId) -> Counts {
    let namespace = sample.target.namespaces.iter().find(|namespace| namespace.uuid == volume.0);
    namespace.map(|namespace| namespace.counts.clone()).unwrap_or_default()
}

/// Returns `None` unless the timed volume was open in the same epoch at both times.
fn primary_io(first: &Sample, second: &Sample) -> Option<PrimaryIo> {
    let before = first.timings.as_ref()?;
    let after = second.timings.as_ref()?;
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
    let earlier = counts_of(first, before.volume);
    let later = counts_of(second, after.volume);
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

/// Returns the highest load of the threads that now run the volume's cores. A busy thread that a core has left no
/// longer delays it.
fn thread_utilization(
    before: &VolumeTimings,
    after: &VolumeTimings,
    cores: &[CoreCounters],
    threads: &[ThreadLoad],
) -> f64 {
    let mut highest = 0.0_f64;
    for ((earlier, later), core) in before.cores.iter().zip(&after.cores).zip(cores) {
        if has_served(after.volume, earlier, later) {
            highest = highest.max(threads[core.thread].busy_ratio);
        }
    }
    highest
}
