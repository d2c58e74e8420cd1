//! Samples a core's counters to find signs of gray failures (CONTROL C19).

use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, DeviceId, DiskOperation, Instance, World};
use ashlar_replication::remote::SessionActivity;

use super::platform::OperationCounts;
use super::state::{Baseline, CoreCalls, DataCore};

/// A flush may take this many times as long as a write before it is suspicious.
const FLUSH_WEIGHT: u64 = 10;

/// A lane's I/O over some period.
#[derive(Debug, Clone, Copy, Default)]
pub struct LaneActivity {
    /// Blocks read and written.
    pub blocks: u64,
    /// Mean latency of the slowest type of operation, without the wait in the device queue.
    pub latency: Duration,
}

/// A core's work over some period.
#[derive(Debug, Clone, Default)]
pub struct CoreActivity {
    /// Mean lateness of a timer.
    pub scheduling_delay: Duration,
    /// CPU time that the core's thread has used for all its cores. `None` if the core has moved to another thread.
    pub cpu_time: Option<Duration>,
    pub lanes: Vec<(DeviceId, LaneActivity)>,
    /// The sessions, with the instance IDs of their remote processes.
    pub sessions: Vec<(Instance, SessionActivity)>,
}

/// Saturates, because the counters restart when a device is reattached.
fn lane_activity(before: &[OperationCounts], after: &[OperationCounts]) -> LaneActivity {
    let count = |counts: &OperationCounts| counts.latency.buckets.iter().sum::<u64>();
    let mut activity = LaneActivity::default();
    for (before, after) in before.iter().zip(after) {
        let weight = match after.operation {
            DiskOperation::Read | DiskOperation::Write => 1,
            DiskOperation::Flush => FLUSH_WEIGHT,
            DiskOperation::Discard => continue,
        };
        let total_ns = after.latency.sum_ns.saturating_sub(before.latency.sum_ns);
        let mean_ns = total_ns.checked_div(count(after).saturating_sub(count(before)) * weight);
        activity.latency = activity.latency.max(Duration::from_nanos(mean_ns.unwrap_or(0)));
        activity.blocks += after.bytes.saturating_sub(before.bytes) / BLOCK_BYTES as u64;
    }
    activity
}

impl<C: CoreCalls> DataCore<C> {
    /// Sleeps for half to all of `limit`, and records how late the core wakes up. A fixed duration could stay in phase
    /// with the period of a CPU quota.
    pub(super) async fn sleep_and_measure(&self, limit: Duration) {
        let world = self.world();
        let duration = limit * (100 + (world.random() % 100) as u32) / 200;
        let due = world.now() + duration;
        world.sleep(duration).await;
        let mut baseline = self.baseline.borrow_mut();
        baseline.timers = baseline.timers.saturating_add(1);
        baseline.lateness += world.now().since(due);
    }

    /// Returns the core's work since the previous call.
    pub fn take_activity(&self) -> CoreActivity {
        let lanes = self.lanes.borrow();
        let sessions = self.sessions.borrow();
        let lanes = lanes.iter().map(|(id, lane)| (*id, self.platform.disk_counts(lane.disk()))).collect();
        let before = self.baseline.replace(Baseline {
            thread_time: self.platform.thread_time(),
            lanes,
            ..Baseline::default()
        });
        let after = self.baseline.borrow();
        let lanes = after
            .lanes
            .iter()
            .filter_map(|(id, counts)| Some((id.device, lane_activity(before.lanes.get(id)?, counts))));
        let sessions =
            sessions.values().filter_map(|session| Some((session.instance()?, session.take_activity())));
        CoreActivity {
            scheduling_delay: before.lateness / before.timers.max(1),
            cpu_time: after.thread_time.since(before.thread_time),
            lanes: lanes.collect(),
            sessions: sessions.collect(),
        }
    }
}
