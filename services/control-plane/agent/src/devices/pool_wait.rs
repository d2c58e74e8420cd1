//! How long a pool has waited for absent replicas (PROTOCOL R31).

use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_control::ids::DeviceId;
use ashlar_control::replicas::WaitStage;
use ashlar_io::Instant;

/// How long even a pool that has kept its cache waits. Nodes that restart together then all take part in the takeover,
/// which saves their resync and lets it detect a device that has returned with older contents.
const GRACE_PERIOD: Duration = Duration::from_secs(3);

/// The wait of one pool.
#[derive(Debug, Default)]
pub(crate) struct PoolWait {
    /// The devices that this process has had attached. One that keeps failing must not prolong the wait.
    seen: BTreeSet<DeviceId>,
    /// `None` until the control plane has a report with all of them.
    since: Option<Instant>,
}

impl PoolWait {
    /// Starts the wait, unless it is running. The control plane must have the report with the last stage.
    pub(crate) fn start(&mut self, now: Instant) {
        self.since.get_or_insert(now);
    }

    /// Returns the stage to report. A device that is attached for the first time resets the wait.
    pub(crate) fn stage(
        &mut self,
        attached: BTreeSet<DeviceId>,
        limit: Option<Duration>,
        now: Instant,
    ) -> WaitStage {
        if attached.is_empty() || !attached.is_subset(&self.seen) {
            self.since = None;
        }
        self.seen.extend(attached);
        match self.since.map(|since| now.since(since)) {
            Some(elapsed) if limit.is_some_and(|limit| elapsed >= limit) => WaitStage::Expired,
            Some(elapsed) if elapsed >= GRACE_PERIOD => WaitStage::Waiting,
            _ => WaitStage::Returned,
        }
    }
}
