//! Keeps the rollback marker current, and measures how long a sync in the state directory takes (CONTROL C19).
//!
//! The measurement syncs the marker. The member's own writes would not do, because an idle cluster has none.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use ashlar_control::report::SLOW_SYNC_MS;

use crate::raft_counters::RaftCounters;
use crate::raft_driver::RaftHandle;
use crate::rollback_guard::RollbackGuard;
use crate::timers;

/// Interval for updating the marker, and for measuring while any recent sync was slow.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Interval for measuring a fast disk. It spares the flash memory of cheap system disks.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Number of syncs whose median counts, so that neither one slow nor one fast sync changes the result.
const SAMPLES: usize = 5;

/// The time after which a sync that has not returned counts by itself.
const HUNG_AFTER: Duration = Duration::from_secs(5);

/// The durations of the latest syncs.
#[derive(Debug, Default)]
pub(crate) struct SyncTimes {
    /// Newest first.
    recent: VecDeque<Duration>,
    running_since: Option<Instant>,
    last_ended: Option<Instant>,
}

impl SyncTimes {
    /// Returns the typical duration of a sync, or `None` until there are enough for a median.
    pub(crate) fn typical(&self, now: Instant) -> Option<Duration> {
        let mut slowest_first = Vec::from_iter(self.recent.iter().copied());
        slowest_first.sort_unstable_by(|a, b| b.cmp(a));
        let running = self.running_since.map(|since| now.saturating_duration_since(since));
        slowest_first.get(SAMPLES / 2).copied().max(running.filter(|running| *running >= HUNG_AFTER))
    }

    /// Returns whether a measurement is due, and if so, records its start.
    fn begin_if_due(&mut self, now: Instant) -> bool {
        let is_suspect = self.recent.iter().any(|time| *time >= Duration::from_millis(SLOW_SYNC_MS));
        let is_due = is_suspect || self.last_ended.is_none_or(|ended| now >= ended + PROBE_INTERVAL);
        self.running_since = is_due.then_some(now);
        is_due
    }

    fn end(&mut self, now: Instant) {
        if let Some(since) = self.running_since.take() {
            self.recent.truncate(SAMPLES - 1);
            self.recent.push_front(now.saturating_duration_since(since));
            self.last_ended = Some(now);
        }
    }
}

/// Runs until the member stops.
pub(crate) async fn run(raft: Weak<RaftHandle>, guard: RollbackGuard, counters: Arc<RaftCounters>) {
    let mut recorded = 0;
    loop {
        timers::tick(POLL_INTERVAL).await;
        let Some(raft) = raft.upgrade() else { return };
        let Ok(applied) = raft.read_local(|member| member.applied().index).await else { continue };
        drop(raft);
        let is_probe = counters.sync_times.lock().begin_if_due(Instant::now());
        if applied == recorded && !is_probe {
            continue;
        }
        recorded = applied;
        let guard = guard.clone();
        let counters = Arc::clone(&counters);
        let write = move || {
            // Best effort: a disk problem will also surface in the databases.
            if let Ok(marker) = guard.record(applied)
                && is_probe
            {
                let _ = marker.sync_all();
            }
            counters.sync_times.lock().end(Instant::now());
        };
        // A panic has already been reported.
        let _ = tokio::task::spawn_blocking(write).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: Duration = Duration::from_millis(5);
    const SLOW: Duration = Duration::from_secs(1);

    #[test]
    fn only_lasting_slowness_or_a_hung_sync_counts() {
        let mut times = SyncTimes::default();
        let mut now = Instant::now();
        let mut measure = |duration| {
            while !times.begin_if_due(now) {
                now += POLL_INTERVAL;
            }
            now += duration;
            times.end(now);
            times.typical(now)
        };
        assert_eq!([SLOW, FAST, FAST].map(&mut measure), [None, None, Some(FAST)]);
        assert_eq!([FAST, FAST, SLOW, SLOW].map(&mut measure), [Some(FAST); 4]);
        assert_eq!([SLOW, FAST, FAST, FAST].map(&mut measure), [SLOW, SLOW, SLOW, FAST].map(Some));
        assert!(times.begin_if_due(now), "a disk that was slow lately is measured without delay");
        assert_eq!(times.typical(now + SLOW), Some(FAST));
        assert_eq!(times.typical(now + HUNG_AFTER), Some(HUNG_AFTER));
    }
}
