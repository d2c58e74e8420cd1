//! Measures the busy time of the data cores, and whether they respond.

use std::time::Duration;

use ashlar_reactor::{CoreId, CoresHandle, Instant};
use parking_lot::Mutex;

use crate::metrics::CoreSnapshot;

/// How long a scrape waits for a core to wake up and account for its sleep time. A core that takes longer is busy, so
/// it has no sleep time to add.
const WAKE_TIMEOUT: Duration = Duration::from_millis(100);

/// Returns whether a core runs a task within `timeout`.
pub(crate) async fn is_responsive(cores: &CoresHandle, core: CoreId, timeout: Duration) -> bool {
    let reply = cores.run_on(core, || async {});
    matches!(tokio::time::timeout(timeout, reply).await, Ok(Ok(())))
}

/// Derives each core's busy time from its idle time.
#[derive(Debug)]
pub(crate) struct CoreMonitor {
    cores: CoresHandle,
    started: Instant,
    /// Last reported busy time per core, used to keep the counter monotonic.
    busy_ns: Mutex<Vec<u64>>,
}

impl CoreMonitor {
    /// `started` must precede the start of the cores, because busy time is the time since then minus all of a core's
    /// idle time.
    pub(crate) fn new(cores: CoresHandle, started: Instant) -> Self {
        let busy_ns = Mutex::new(vec![0; cores.count()]);
        Self { cores, started, busy_ns }
    }

    pub(crate) fn cores(&self) -> &CoresHandle {
        &self.cores
    }

    pub(crate) async fn snapshot(&self, core: CoreId) -> CoreSnapshot {
        // A core updates its sleep counter only when it wakes up.
        is_responsive(&self.cores, core, WAKE_TIMEOUT).await;
        let counters = self.cores.counters(core);
        let elapsed = ashlar_reactor::clock::read().since(self.started);
        let elapsed_ns = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        let measured_ns = elapsed_ns.saturating_sub(counters.spin_ns).saturating_sub(counters.sleep_ns);
        let reported_ns = &mut self.busy_ns.lock()[core.index()];
        *reported_ns = measured_ns.max(*reported_ns);
        CoreSnapshot { counters, busy_ns: *reported_ns }
    }
}

#[cfg(test)]
mod tests {
    use ashlar_reactor::{Cores, CoresConfig};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn idle_time_during_startup_does_not_hide_busy_time() {
        let started = ashlar_reactor::clock::read();
        let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
        let handle = cores.handle();
        let core = CoreId(0);
        while handle.counters(core).sleep_ns < 200_000_000 {
            let idle = || ashlar_reactor::sleep(Duration::from_millis(50));
            handle.run_on(core, idle).await.expect("run on core");
        }
        assert!(CoreMonitor::new(handle, started).snapshot(core).await.busy_ns > 0);
        cores.stop(Duration::from_secs(60)).expect("stop cores");
    }
}
