//! Tracks the activity and latency of host I/O, so that background work can be throttled.

use std::cell::Cell;
use std::time::Duration;

use ashlar_io::Instant;

/// Time without a host request after which the volume is considered idle.
const IDLE_AFTER: Duration = Duration::from_millis(50);

/// Weight of one sample in the exponential moving averages. The last few dozen requests dominate.
const WEIGHT: f64 = 1.0 / 32.0;

/// Host I/O statistics of one volume on one core.
#[derive(Debug, Default)]
pub struct HostLoad {
    last_request: Cell<Instant>,
    /// Moving average of request latency, in nanoseconds. Zero before the first request.
    latency_ns: Cell<f64>,
    /// Moving average of request latency while no background work runs, in nanoseconds.
    baseline_ns: Cell<f64>,
    /// Number of running background tasks.
    background: Cell<u32>,
}

impl HostLoad {
    /// Records a completed host request.
    #[inline]
    pub(crate) fn record_request(&self, started: Instant, ended: Instant) {
        let latency = ended.as_ns().saturating_sub(started.as_ns()) as f64;
        self.last_request.set(ended);
        let average = |cell: &Cell<f64>| {
            let before = cell.get();
            cell.set(if before == 0.0 { latency } else { before + (latency - before) * WEIGHT });
        };
        average(&self.latency_ns);
        if self.background.get() == 0 {
            average(&self.baseline_ns);
        }
    }

    /// Returns whether no host request has completed recently.
    pub(crate) fn is_idle(&self, now: Instant) -> bool {
        now.since(self.last_request.get()) >= IDLE_AFTER
    }

    /// Returns the ratio of current to baseline latency, or `None` if there is no baseline yet.
    pub(crate) fn slowdown(&self) -> Option<f64> {
        let baseline = self.baseline_ns.get();
        (baseline > 0.0).then(|| self.latency_ns.get() / baseline)
    }

    /// Marks background work as running until the guard is dropped.
    pub(crate) fn background(&self) -> BackgroundGuard<'_> {
        self.background.set(self.background.get() + 1);
        BackgroundGuard(self)
    }
}

/// Guard returned by [`HostLoad::background`].
#[derive(Debug)]
pub(crate) struct BackgroundGuard<'a>(&'a HostLoad);

impl Drop for BackgroundGuard<'_> {
    fn drop(&mut self) {
        self.0.background.set(self.0.background.get() - 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slowdown_is_relative_to_baseline_latency() {
        let load = HostLoad::default();
        let at = Instant::from_ns;
        (0..200).for_each(|n| load.record_request(at(n * 1_000), at(n * 1_000 + 100)));
        let background = load.background();
        (200..400).for_each(|n| load.record_request(at(n * 1_000), at(n * 1_000 + 200)));
        assert!(load.slowdown().is_some_and(|slowdown| slowdown > 1.5));
        assert!(!load.is_idle(at(400_000)) && load.is_idle(at(400_000) + IDLE_AFTER));
        drop(background);
    }
}
