//! Logs corrupt, repaired and lost blocks, aggregated per volume and rate limited.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::ids::VolumeId;
use ashlar_io::Instant;
use ashlar_replication::status::Counts;
use ashlar_volume::Platform;

use crate::environment::Environment;
use crate::node::local_node::LocalNode;
use crate::state::dispatched::DispatchedState;

/// Interval for collecting block error counters.
const CHECK_INTERVAL: Duration = Duration::from_secs(4);

/// Minimum interval between messages about one volume.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// What the cores have found in one volume since it was opened.
#[derive(Debug, Default, Clone, Copy)]
struct Findings {
    counts: Counts,
    /// The offset of a lost block, in bytes.
    lost_offset: Option<u64>,
}

/// The counters last logged for each volume, and when.
#[derive(Debug, Default)]
struct CorruptionLog(BTreeMap<VolumeId, (Counts, Instant)>);

impl CorruptionLog {
    fn retain(&mut self, is_open: impl Fn(&VolumeId) -> bool) {
        self.0.retain(|id, _| is_open(id));
    }

    /// Logs the increase of a volume's counters since the last message.
    fn record(&mut self, id: VolumeId, volume: &str, findings: Findings, now: Instant) {
        let Findings { counts, lost_offset: offset } = findings;
        let before = match self.0.get(&id) {
            Some((_, logged_at)) if now.since(*logged_at) < LOG_INTERVAL => return,
            // Counters reset when a volume is reopened.
            Some((logged, _)) if logged.corrupted <= counts.corrupted => *logged,
            _ => Counts::default(),
        };
        let increase = |count: fn(&Counts) -> u64| count(&counts).saturating_sub(count(&before));
        let corrupted = increase(|counts| counts.corrupted);
        let repaired = increase(|counts| counts.repaired);
        let lost = increase(|counts| counts.lost);
        if lost > 0 {
            tracing::error!(volume, blocks = lost, offset, "unrecoverable read: no replica has valid data");
        }
        if corrupted + repaired > 0 {
            tracing::warn!(volume, blocks = corrupted, repaired, "detected corrupt blocks");
        }
        if corrupted + repaired + lost > 0 {
            self.0.insert(id, (counts, now));
        }
    }
}

pub(crate) struct CorruptionMonitor<E: Environment> {
    node: Rc<LocalNode<E>>,
    dispatched: Rc<DispatchedState>,
    log: RefCell<CorruptionLog>,
}

impl<E: Environment> CorruptionMonitor<E> {
    pub(crate) fn new(node: &Rc<LocalNode<E>>, dispatched: &Rc<DispatchedState>) -> Self {
        Self { node: Rc::clone(node), dispatched: Rc::clone(dispatched), log: RefCell::default() }
    }

    pub(crate) async fn run(self: Rc<Self>) {
        loop {
            self.node.platform().tick(CHECK_INTERVAL).await;
            self.check().await;
        }
    }

    /// Collects the counters of all open volumes, and logs their increase.
    pub(crate) async fn check(&self) {
        let cores = self.node.engine().on_all_cores(|core| async move {
            core.map_volumes(|volume| (volume.counts(), volume.first_lost_byte())).await
        });
        let mut totals = BTreeMap::<_, Findings>::new();
        // Fails only at shutdown.
        let cores = cores.await.unwrap_or_default();
        for (id, (counts, offset)) in cores.into_iter().flatten() {
            let total = totals.entry(id).or_default();
            *total = Findings { counts: total.counts + counts, lost_offset: total.lost_offset.or(offset) };
        }
        let mut log = self.log.borrow_mut();
        log.retain(|id| totals.contains_key(id));
        let Some(state) = self.dispatched.get() else { return };
        for (id, findings) in totals {
            if let Some(volume) = state.volumes.get(&id) {
                log.record(id, &volume.name, findings, self.node.platform().now());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_errors_are_aggregated() {
        let mut log = CorruptionLog::default();
        let id = VolumeId(uuid::Uuid::nil());
        let start = Instant::default();
        let mut poll = |now, corrupted| {
            let counts = Counts { corrupted, lost: corrupted, ..Counts::default() };
            log.record(id, "db", Findings { counts, lost_offset: None }, now);
            log.0.get(&id).map(|(logged, _)| logged.corrupted)
        };
        assert_eq!(poll(start, 0), None);
        assert_eq!(poll(start, 3), Some(3));
        assert_eq!(poll(start, 700), Some(3));
        assert_eq!(poll(start + LOG_INTERVAL, 900), Some(900));
        assert_eq!(poll(start + 2 * LOG_INTERVAL, 2), Some(2), "counters reset on reopen");
    }
}
