//! Logs corrupt, repaired and lost blocks, aggregated per volume and rate limited.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_control::ids::VolumeId;
use ashlar_io::Instant;
use ashlar_replication::status::Counts;

/// Minimum interval between messages about one volume.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The counters last logged for each volume, and when.
#[derive(Debug, Default)]
pub(crate) struct CorruptionLog(BTreeMap<VolumeId, (Counts, Instant)>);

impl CorruptionLog {
    pub(crate) fn retain(&mut self, is_open: impl Fn(&VolumeId) -> bool) {
        self.0.retain(|id, _| is_open(id));
    }

    /// Logs the increase of a volume's counters since the last message. `offset` is that of a lost block, in bytes.
    pub(crate) fn record(
        &mut self,
        id: VolumeId,
        (volume, offset): (&str, Option<u64>),
        counts: Counts,
        now: Instant,
    ) {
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
        let arbitrated = increase(|counts| counts.arbitrated);
        if lost > 0 {
            tracing::error!(volume, blocks = lost, offset, "unrecoverable read: no replica has valid data");
        }
        if arbitrated > 0 {
            tracing::warn!(
                volume,
                blocks = arbitrated,
                "reconstructed blocks whose writes a crash had interrupted from the data of several replicas"
            );
        }
        if corrupted + repaired > 0 {
            tracing::warn!(volume, blocks = corrupted, repaired, "detected corrupt blocks");
        }
        if corrupted + repaired + lost + arbitrated > 0 {
            self.0.insert(id, (counts, now));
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
            log.record(id, ("db", None), Counts { corrupted, lost: corrupted, ..Counts::default() }, now);
            log.0.get(&id).map(|(logged, _)| logged.corrupted)
        };
        assert_eq!([poll(start, 0), poll(start, 3), poll(start, 700)], [None, Some(3), Some(3)]);
        assert_eq!(poll(start + LOG_INTERVAL, 900), Some(900));
        assert_eq!(poll(start + 2 * LOG_INTERVAL, 2), Some(2), "counters reset on reopen");
    }
}
