//! Counters that the Raft driver and its storage update.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use ashlar_io::latency::Histogram;
use parking_lot::Mutex;

use crate::loop_progress::LoopProgress;
use crate::state_disk::SyncTimes;

/// A thread-safe latency histogram.
#[derive(Debug, Default)]
pub(crate) struct LatencyRecorder(Mutex<Histogram>);

impl LatencyRecorder {
    pub(crate) fn snapshot(&self) -> Histogram {
        *self.0.lock()
    }

    pub(crate) fn record(&self, elapsed: Duration) {
        self.0.lock().record(elapsed);
    }
}

/// Process-wide counters, which persist if the node rejoins as a new member.
#[derive(Debug, Default)]
pub(crate) struct RaftCounters {
    pub(crate) commits: LatencyRecorder,
    pub(crate) fsyncs: LatencyRecorder,
    /// Number of Raft terms started.
    pub(crate) elections: AtomicU64,
    pub(crate) progress: LoopProgress,
    pub(crate) sync_times: Mutex<SyncTimes>,
}
