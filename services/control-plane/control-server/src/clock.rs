//! Cluster time: the median of the local clock and those of up to five members, voters first.
//!
//! The state's time is that of its latest command (CONTROL C8). A single clock that is a year ahead would otherwise
//! make all tokens and cached results expire.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use parking_lot::{Mutex, MutexGuard};

/// The latest sample of the median clock, shared by the whole process.
static LAST_SAMPLE: Mutex<Option<ClockSample>> = Mutex::new(None);

/// The median cluster time, paired with a monotonic timestamp.
#[derive(Debug, Clone, Copy)]
struct ClockSample {
    sampled_at: Instant,
    time_ms: u64,
    /// How far the system clock was ahead of the median.
    offset_ms: i64,
}

fn last_sample() -> MutexGuard<'static, Option<ClockSample>> {
    LAST_SAMPLE.lock()
}

/// Offsets below this are ignored.
const SKEW_MS_MAX: i64 = 1000;

/// Returns the system time in milliseconds since the Unix epoch.
pub(crate) fn system_time_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the cluster time in milliseconds since the Unix epoch. Steps of the system clock between samples do not
/// affect it.
pub fn now_ms() -> u64 {
    let Some(ClockSample { sampled_at, time_ms, .. }) = *last_sample() else { return system_time_ms() };
    time_ms.saturating_add(u64::try_from(sampled_at.elapsed().as_millis()).unwrap_or(u64::MAX))
}

/// Returns how far the system clock was ahead of the cluster time at the last sample, or 0 if that was negligible.
pub(crate) fn skew_ms() -> i64 {
    last_sample().map_or(0, |sample| sample.offset_ms)
}

/// Returns the local clock's offset from the median, given the peers' offsets from the local clock. Uses the lower
/// median for an even count.
fn offset_ms(others: impl IntoIterator<Item = i64>) -> i64 {
    let mut all: Vec<i64> = others.into_iter().chain([0]).collect();
    all.sort_unstable();
    let median = all.get((all.len() - 1) / 2).copied().unwrap_or(0);
    if median.abs() < SKEW_MS_MAX { 0 } else { median.saturating_neg() }
}

/// Sets the cluster time from the peers' offsets from the local clock, in milliseconds.
pub(crate) fn record_sample(peer_offsets_ms: impl IntoIterator<Item = i64>) {
    let offset = offset_ms(peer_offsets_ms);
    let now = ClockSample {
        sampled_at: Instant::now(),
        time_ms: system_time_ms().saturating_add_signed(offset.saturating_neg()),
        offset_ms: offset,
    };
    let before = last_sample().replace(now).map_or(0, |before| before.offset_ms);
    if offset != 0 && (offset - before).abs() > SKEW_MS_MAX {
        tracing::error!(
            offset_s = offset / 1000,
            "system clock is skewed; using the cluster's median time instead"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_ignores_single_skewed_clock() {
        const YEAR: i64 = 365 * 24 * 3600 * 1000;
        for (others, offset) in [
            (vec![], 0),
            (vec![3, -2], 0),
            (vec![YEAR, 5], 0),
            (vec![-YEAR, 5 - YEAR], YEAR - 5),
            (vec![YEAR], 0),
            (vec![-YEAR], YEAR),
            (vec![YEAR, YEAR + 2], -YEAR),
        ] {
            assert_eq!(offset_ms(others.clone()), offset, "{others:?}");
        }
    }
}
