//! Splits the mean latency of commands into limit, queue, network and device.
//!
//! Three nested times are measured: a command on the primary, the round trip of a request to a replica, and that
//! request in the replica's lane. The other parts are their differences:
//!
//! ```text
//! command     | limit | queue | round trip to the slowest replica |
//! round trip                  | network | lane queue | device     |
//! ```
//!
//! The times come from different nodes, whose intervals differ slightly. An inner time is therefore scaled down if it
//! exceeds the outer one.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_proto::control::v1::{DeviceIo, IoKind, PrimaryIo};
use ashlar_proto::v1::{LatencyBreakdown, ReplicaLatency};
use ashlar_replication::timing::Timing;

use super::measurement::{Measurement, Pool};

/// The share of a command's time that may be of unknown cause, and then counts as queue. A replica that gets a single
/// request may complete it just outside its node's interval.
const UNKNOWN_SHARE_MAX: f64 = 0.1;

/// Where the time of a round trip goes, in nanoseconds. A local replica has no network. What remains of its round trip
/// is the wait for another core.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Parts {
    pub(super) network: f64,
    pub(super) lane_queue: f64,
    pub(super) device: f64,
}

impl Parts {
    fn scaled(self, factor: f64) -> Self {
        Self {
            network: self.network * factor,
            lane_queue: self.lane_queue * factor,
            device: self.device * factor,
        }
    }

    pub(super) fn in_lane(self) -> f64 {
        self.lane_queue + self.device
    }
}

/// Returns the mean times of some requests in their lanes, or `None` if there are none.
fn lane_parts(requests: &[&DeviceIo], kind: IoKind) -> Option<Parts> {
    let mut count = 0.0;
    let mut sum = Parts::default();
    for io in requests.iter().filter(|io| io.kind() == kind) {
        count += io.count as f64;
        sum.lane_queue += io.queue_ns as f64;
        sum.device += io.total_ns.saturating_sub(io.queue_ns) as f64;
    }
    (count > 0.0).then(|| sum.scaled(1.0 / count))
}

/// The mean request of one type to the replicas in one pool.
#[derive(Debug, Clone, Copy)]
pub(super) struct RoundTrip {
    count: u64,
    total_ns: f64,
    /// `None` if the pool's node has not reported such requests.
    pub(super) parts: Option<Parts>,
}

impl RoundTrip {
    /// Returns `None` if the primary has completed no such request.
    pub(super) fn of(measurement: &Measurement, pool: &Pool, kind: IoKind) -> Option<Self> {
        let mut sum = Timing::default();
        for io in &measurement.primary()?.replicas {
            if io.kind() == kind && pool.replicas.contains_key(&io.replica) {
                sum += Timing { count: io.count, total_ns: io.total_ns };
            }
        }
        let total_ns = sum.total_ns.checked_div(sum.count)? as f64;
        let parts = lane_parts(&measurement.device_io(pool), kind).map(|lane| {
            if lane.in_lane() > total_ns {
                lane.scaled(total_ns / lane.in_lane())
            } else if pool.node == measurement.primary_node {
                lane
            } else {
                Parts { network: total_ns - lane.in_lane(), ..lane }
            }
        });
        Some(Self { count: sum.count, total_ns, parts })
    }
}

/// What the replicas in one pool add to the mean command.
#[derive(Debug, Clone, Copy)]
pub(super) struct PoolDelay<'a> {
    pub(super) pool: &'a Pool,
    /// The type of the requests. A durable write also waits for a flush.
    pub(super) kind: IoKind,
    pub(super) total_ns: f64,
    /// `None` if unknown.
    pub(super) parts: Option<Parts>,
}

impl PoolDelay<'_> {
    fn scale(&mut self, factor: f64) {
        self.total_ns *= factor;
        self.parts = self.parts.map(|parts| parts.scaled(factor));
    }
}

/// Returns the requests that commands have waited for, by the index of their pool. A read waits for the one replica
/// that it was sent to. A write or flush goes to all replicas of a segment, and waits for the slowest.
fn awaited_requests(measurement: &Measurement, primary: &PrimaryIo, kind: IoKind) -> BTreeMap<usize, Timing> {
    struct Requests {
        pool: usize,
        timing: Timing,
    }
    let mut by_segment = BTreeMap::<usize, Vec<Requests>>::new();
    for io in primary.replicas.iter().filter(|io| io.kind() == kind) {
        for (index, pool) in measurement.pools.iter().enumerate() {
            if let Some(segment) = pool.replicas.get(&io.replica) {
                let timing = Timing { count: io.count, total_ns: io.total_ns };
                by_segment.entry(*segment).or_default().push(Requests { pool: index, timing });
            }
        }
    }
    let mut awaited = BTreeMap::<usize, Timing>::new();
    for mut replicas in by_segment.into_values() {
        if kind != IoKind::Read {
            replicas = Vec::from_iter(replicas.into_iter().max_by_key(|requests| requests.timing.total_ns));
        }
        for requests in replicas {
            *awaited.entry(requests.pool).or_default() += requests.timing;
        }
    }
    awaited
}

/// Returns what each pool adds to the mean of `commands` commands. The requests of a large command run concurrently,
/// so it counts as one request. A command that needs none, such as a read of an unwritten segment, lowers the mean.
fn pool_delays<'a>(
    measurement: &'a Measurement,
    primary: &PrimaryIo,
    kind: IoKind,
    commands: u64,
) -> Vec<PoolDelay<'a>> {
    let awaited = awaited_requests(measurement, primary, kind);
    let count = awaited.values().map(|timing| timing.count as f64).sum::<f64>().max(commands as f64);
    let mut delays = Vec::new();
    for (index, timing) in awaited {
        let pool = &measurement.pools[index];
        let Some(round_trip) = RoundTrip::of(measurement, pool, kind) else { continue };
        let total_ns = timing.total_ns as f64 / count;
        let parts = round_trip.parts.map(|parts| parts.scaled(total_ns / round_trip.total_ns.max(1.0)));
        delays.push(PoolDelay { pool, kind, total_ns, parts });
    }
    delays
}

/// The mean host command of one type.
#[derive(Debug, Clone)]
pub(super) struct CommandDelay<'a> {
    pub(super) kind: IoKind,
    pub(super) per_second: f64,
    pub(super) total_ns: f64,
    pub(super) limit_ns: f64,
    /// Waiting for the host to send or accept data.
    pub(super) transfer_ns: f64,
    pub(super) pools: Vec<PoolDelay<'a>>,
}

impl<'a> CommandDelay<'a> {
    /// Returns `None` if no such command has completed, or the primary could not be measured.
    pub(super) fn of(measurement: &'a Measurement, kind: IoKind) -> Option<Self> {
        let primary = measurement.primary()?;
        let commands = measurement.commands(kind)?;
        let count = commands.count as f64;
        let total_ns = commands.total_ns as f64 / count;
        let limit_ns = (commands.limit_ns as f64 / count).min(total_ns);
        let transfer_ns = (commands.transfer_ns as f64 / count).min(total_ns - limit_ns);
        let mut pools = pool_delays(measurement, primary, kind, commands.count);
        if kind == IoKind::Write && primary.flushed_writes > 0 {
            // Many writes can wait for the same flush.
            for mut flush in pool_delays(measurement, primary, IoKind::Flush, 1) {
                flush.scale((primary.flushed_writes as f64 / count).min(1.0));
                pools.push(flush);
            }
        }
        let available_ns = (total_ns - limit_ns - transfer_ns).max(0.0);
        let replicas_ns: f64 = pools.iter().map(|delay| delay.total_ns).sum();
        if replicas_ns > available_ns {
            for delay in &mut pools {
                delay.scale(available_ns / replicas_ns);
            }
        }
        let per_second = measurement.per_second(&measurement.primary_node, commands.count);
        Some(Self { kind, per_second, total_ns, limit_ns, transfer_ns, pools })
    }

    /// Returns the time in the round trips to replicas.
    pub(super) fn replicas_ns(&self) -> f64 {
        self.pools.iter().map(|delay| delay.total_ns).sum()
    }

    /// Returns the slowest of the pools whose time cannot be split, if they matter.
    pub(super) fn unknown_pool(&self) -> Option<&PoolDelay<'a>> {
        let unknown = || self.pools.iter().filter(|delay| delay.parts.is_none());
        if unknown().map(|delay| delay.total_ns).sum::<f64>() <= UNKNOWN_SHARE_MAX * self.total_ns {
            return None;
        }
        unknown().max_by(|a, b| a.total_ns.total_cmp(&b.total_ns))
    }

    pub(super) fn to_proto(&self) -> LatencyBreakdown {
        let mut sum = Parts { network: self.transfer_ns, ..Parts::default() };
        for parts in self.pools.iter().filter_map(|delay| delay.parts) {
            sum.network += parts.network;
            sum.device += parts.device;
        }
        let parts = self.unknown_pool().is_none().then_some(sum);
        to_proto(self.per_second, self.total_ns, self.limit_ns, parts)
    }
}

/// Counts as queue whatever is not limit, network or device.
fn to_proto(per_second: f64, total_ns: f64, limit_ns: f64, parts: Option<Parts>) -> LatencyBreakdown {
    let round = |ns: f64| ns.round() as u64;
    LatencyBreakdown {
        per_second,
        total_ns: round(total_ns),
        limit_ns: round(limit_ns),
        queue_ns: parts.map(|parts| round(total_ns - limit_ns - parts.network - parts.device)),
        network_ns: parts.map(|parts| round(parts.network)),
        device_ns: parts.map(|parts| round(parts.device)),
    }
}

/// Describes the requests to one device. All devices of a pool have the same time outside their lanes.
fn device_breakdown(
    measurement: &Measurement,
    pool: &Pool,
    device: &str,
    kind: IoKind,
) -> Option<LatencyBreakdown> {
    let round_trip = RoundTrip::of(measurement, pool, kind)?;
    let Some(pool_parts) = round_trip.parts else { return pool_breakdown(measurement, pool, kind) };
    let mut requests = measurement.device_io(pool);
    requests.retain(|io| io.device == device && io.kind() == kind);
    let parts = Parts { network: pool_parts.network, ..lane_parts(&requests, kind)? };
    let total_ns = round_trip.total_ns - pool_parts.in_lane() + parts.in_lane();
    Some(to_proto(measurement.per_second(&pool.node, requests.first()?.count), total_ns, 0.0, Some(parts)))
}

/// Describes the requests to a pool as far as the primary knows them.
fn pool_breakdown(measurement: &Measurement, pool: &Pool, kind: IoKind) -> Option<LatencyBreakdown> {
    let RoundTrip { count, total_ns, .. } = RoundTrip::of(measurement, pool, kind)?;
    Some(to_proto(measurement.per_second(&measurement.primary_node, count), total_ns, 0.0, None))
}

/// Returns an entry for each device that has served the volume, and for each pool that has no such device.
pub(super) fn replicas(measurement: &Measurement) -> Vec<ReplicaLatency> {
    let mut entries = Vec::new();
    for pool in &measurement.pools {
        let of_pool = ReplicaLatency {
            node: pool.node.clone(),
            pool: pool.name.clone(),
            in_sync: pool.is_in_sync,
            reads: pool_breakdown(measurement, pool, IoKind::Read),
            writes: pool_breakdown(measurement, pool, IoKind::Write),
            flushes: pool_breakdown(measurement, pool, IoKind::Flush),
            ..ReplicaLatency::default()
        };
        let used = BTreeSet::from_iter(measurement.device_io(pool).into_iter().map(|io| &io.device));
        for (device, path) in pool.devices.iter().filter(|(device, _)| used.contains(device)) {
            entries.push(ReplicaLatency {
                device: device.clone(),
                path: path.clone(),
                reads: device_breakdown(measurement, pool, device, IoKind::Read),
                writes: device_breakdown(measurement, pool, device, IoKind::Write),
                flushes: device_breakdown(measurement, pool, device, IoKind::Flush),
                ..of_pool.clone()
            });
        }
        if used.is_empty() {
            entries.push(of_pool);
        }
    }
    entries
}
