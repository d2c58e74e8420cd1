//! Reads this node's cumulative counters periodically, and keeps the differences.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_control::ids::VolumeId;
use ashlar_control_server::{clock, timers};
use ashlar_proto::control::v1::DescribeIoResponse;
use ashlar_proto::v1::{CoreLoad, NodeLoad, VolumeLoad};
use ashlar_reactor::CoresHandle;
use ashlar_store::qos::{Direction, NetworkThrottle, TrafficClass};
use futures_util::future::join_all;
use parking_lot::Mutex;

use super::history::{History, STEP, Selection};
use super::interval::{self, RateSum};
use crate::target_view::TargetView;
use crate::volume_report::load;

const READING_INTERVAL: Duration = Duration::from_secs(2);

/// How long the latest interval counts as current. Allows for a late reading.
const CURRENT_AGE_MAX: Duration = Duration::from_secs(5);

/// How long a reading waits for the cores to wake up. One that takes longer is busy, so it has no sleep time to add.
const WAKE_TIMEOUT: Duration = Duration::from_millis(100);

/// The node's counters at one moment.
#[derive(Debug)]
struct Reading {
    at: Instant,
    /// Omits the volumes that have had no read or write.
    volumes: BTreeMap<VolumeId, VolumeLoad>,
    /// The time that each core has spent sleeping or polling without work.
    idle_ns: Vec<u64>,
    sent_bytes: u64,
    received_bytes: u64,
}

impl Reading {
    async fn take(target: &dyn TargetView, cores: &CoresHandle, network: &NetworkThrottle) -> Self {
        // A core counts its sleep when it wakes up.
        let wakeups = join_all(Vec::from_iter(cores.ids().map(|core| cores.run_on(core, || async {}))));
        let _ = tokio::time::timeout(WAKE_TIMEOUT, wakeups).await;
        let counters = cores.ids().map(|core| cores.counters(core));
        let payload_bytes = |direction: Direction| {
            let of_hosts = network.total_bytes(direction, TrafficClass::Hosts);
            of_hosts.wrapping_add(network.total_bytes(direction, TrafficClass::Background))
        };
        Self {
            at: Instant::now(),
            volumes: target
                .active_counts()
                .iter()
                .map(|(uuid, counts)| (VolumeId(*uuid), load(counts)))
                .collect(),
            idle_ns: counters.map(|counters| counters.spin_ns + counters.sleep_ns).collect(),
            sent_bytes: payload_bytes(Direction::Sent),
            received_bytes: payload_bytes(Direction::Received),
        }
    }
}

/// The difference between two consecutive readings.
#[derive(Debug)]
struct Difference {
    end: Instant,
    elapsed: Duration,
    /// Omits idle volumes.
    volumes: BTreeMap<VolumeId, VolumeLoad>,
    node: NodeLoad,
}

impl Difference {
    /// Returns `None` if the process was stalled for so long that the commands may belong to another step.
    fn between(before: &Reading, now: &Reading) -> Option<Self> {
        let elapsed = now.at.saturating_duration_since(before.at);
        if elapsed.is_zero() || elapsed > STEP {
            return None;
        }
        let mut volumes = BTreeMap::new();
        let mut total = RateSum::default();
        for (volume, counters) in &now.volumes {
            let load = interval::increase(&before.volumes.get(volume).copied().unwrap_or_default(), counters);
            if !interval::is_idle(&load) {
                total.add(&interval::to_proto(elapsed, load));
                volumes.insert(*volume, load);
            }
        }
        let per_second =
            |earlier: u64, later: u64| later.saturating_sub(earlier) as f64 / elapsed.as_secs_f64();
        let mut cores = Vec::new();
        for (core, (earlier_ns, later_ns)) in (0..).zip(before.idle_ns.iter().zip(&now.idle_ns)) {
            let idle_ratio = per_second(*earlier_ns, *later_ns) / 1e9;
            cores.push(CoreLoad { core, busy_ratio: (1.0 - idle_ratio).max(0.0) });
        }
        let node = NodeLoad {
            cores,
            io: Some(total.rates()),
            sent_bytes_per_second: Some(per_second(before.sent_bytes, now.sent_bytes)),
            received_bytes_per_second: Some(per_second(before.received_bytes, now.received_bytes)),
            ..NodeLoad::default()
        };
        Some(Self { end: now.at, elapsed, volumes, node })
    }
}

/// What this node has measured.
#[derive(Debug, Default)]
pub(crate) struct Samples {
    reading: Option<Reading>,
    latest: Option<Difference>,
    history: History,
}

impl Samples {
    /// Adds a reading that was taken at cluster time `now_ms`.
    fn add(&mut self, reading: Reading, now_ms: u64) {
        self.latest = self.reading.as_ref().and_then(|before| Difference::between(before, &reading));
        self.reading = Some(reading);
        if let Some(latest) = &self.latest {
            self.history.record(now_ms, latest.elapsed, &latest.volumes);
        }
    }

    fn current(&self, now: Instant) -> Option<&Difference> {
        self.latest.as_ref().filter(|latest| now.saturating_duration_since(latest.end) <= CURRENT_AGE_MAX)
    }

    pub(super) fn io(&self, selection: &Selection, now: Instant) -> DescribeIoResponse {
        let steps = self.history.sums(selection).into_iter().collect();
        let mut response = DescribeIoResponse { steps, ..DescribeIoResponse::default() };
        let Some(current) = self.current(now) else { return response };
        let mut sum = VolumeLoad::default();
        for (volume, load) in current.volumes.iter().filter(|(volume, _)| selection.contains(volume)) {
            interval::add(&mut sum, load);
            response.volumes.insert(volume.to_string(), *load);
        }
        response.current = Some(interval::to_proto(current.elapsed, sum));
        response
    }

    /// Returns the current load without the node's name and links. Its figures are unset if they are unknown.
    pub(super) fn node_load(&self, now: Instant) -> NodeLoad {
        self.current(now).map(|current| current.node.clone()).unwrap_or_default()
    }
}

/// Starts taking readings, until the runtime shuts down.
pub(crate) fn start_sampling(
    target: Arc<dyn TargetView>,
    cores: CoresHandle,
    network: NetworkThrottle,
) -> Arc<Mutex<Samples>> {
    let samples = Arc::<Mutex<Samples>>::default();
    let shared = Arc::clone(&samples);
    tokio::spawn(async move {
        loop {
            let reading = Reading::take(&*target, &cores, &network).await;
            samples.lock().add(reading, clock::now_ms());
            timers::tick(READING_INTERVAL).await;
        }
    });
    shared
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    const VOLUME: VolumeId = VolumeId(Uuid::nil());

    /// A reading of a node with one core, which is idle for three quarters of the time.
    fn reading(origin: Instant, time_s: u64, writes: Option<u64>) -> Reading {
        let load = writes.map(|writes| VolumeLoad { writes, ..VolumeLoad::default() });
        Reading {
            at: origin + Duration::from_secs(time_s),
            volumes: load.into_iter().map(|load| (VOLUME, load)).collect(),
            idle_ns: vec![time_s * 750_000_000],
            sent_bytes: time_s * 100,
            received_bytes: 0,
        }
    }

    #[test]
    fn new_and_reset_counters_count_from_zero_and_a_stall_is_unknown() {
        let origin = Instant::now();
        let mut samples = Samples::default();
        for (time_s, writes, expected_iops) in [
            (0, None, None),
            (2, Some(100), Some(50.0)),
            (4, Some(100), Some(0.0)),
            (6, Some(20), Some(10.0)),
            (8, None, Some(0.0)),
            (60, Some(5000), None),
            (62, Some(5002), Some(1.0)),
        ] {
            let reading = reading(origin, time_s, writes);
            let now = reading.at;
            samples.add(reading, time_s * 1000);
            assert_eq!(samples.node_load(now).io.map(|io| io.write_iops), expected_iops, "at {time_s} s");
        }
    }

    #[test]
    fn load_is_current_only_for_a_short_time_and_only_for_the_selection() {
        let origin = Instant::now();
        let mut samples = Samples::default();
        samples.add(reading(origin, 0, None), 0);
        samples.add(reading(origin, 2, Some(8)), 2000);
        let now = origin + Duration::from_secs(3);
        let load = samples.node_load(now);
        assert_eq!(load.cores, [CoreLoad { core: 0, busy_ratio: 0.25 }]);
        assert_eq!(load.sent_bytes_per_second, Some(100.0));
        assert_eq!(samples.io(&Selection::All, now).volumes.len(), 1);
        let others = samples.io(&Selection::Volumes([VolumeId(Uuid::max())].into()), now);
        assert!(others.volumes.is_empty());
        assert_eq!(others.current.and_then(|current| current.load), Some(VolumeLoad::default()));

        let later = now + CURRENT_AGE_MAX;
        assert_eq!(samples.node_load(later), NodeLoad::default());
        assert_eq!(samples.io(&Selection::All, later).current, None);
    }
}
