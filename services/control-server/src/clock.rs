//! The cluster's time. What was decided at a time that is yet to come cannot be taken back (CONTROL C8): with one
//! clock that is a year ahead, even for seconds, tokens would have expired before they are used, and answers be
//! remembered for a year. So each member compares its clock with the others', and goes by the middle one.

use std::sync::Weak;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use ashlar_control::member::Identity;
use parking_lot::{Mutex, MutexGuard};

use crate::plane::ControlPlane;

/// The middle clock, as it was at the last comparison. For the whole process.
static MIDDLE: Mutex<Option<Middle>> = Mutex::new(None);

/// See [`MIDDLE`].
#[derive(Debug, Clone, Copy)]
struct Middle {
    at: Instant,
    time_ms: u64,
    /// How far the machine's clock was ahead.
    ahead_ms: i64,
}

fn middle() -> MutexGuard<'static, Option<Middle>> {
    MIDDLE.lock()
}

/// Between two comparisons, and as long as few have answered.
const AGAIN: (Duration, Duration) = (Duration::from_secs(10), Duration::from_millis(500));

/// Clocks that are less apart are as good as each other.
const APART_MS_MAX: i64 = 1000;

/// Milliseconds since 1970-01-01 UTC by the machine's clock.
pub(crate) fn own_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Milliseconds since 1970-01-01 UTC by the middle clock of the cluster. That the machine's clock is set in between
/// changes nothing.
pub(crate) fn now_ms() -> u64 {
    let Some(Middle { at, time_ms, .. }) = *middle() else { return own_ms() };
    time_ms.saturating_add(u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX))
}

/// How far this clock is ahead of the middle one, by how far others are ahead of this one. Of two the one behind
/// counts.
fn ahead_ms(others: impl IntoIterator<Item = i64>) -> i64 {
    let mut all: Vec<i64> = others.into_iter().chain([0]).collect();
    all.sort_unstable();
    let middle = all.get((all.len() - 1) / 2).copied().unwrap_or(0);
    if middle.abs() < APART_MS_MAX { 0 } else { middle.saturating_neg() }
}

/// Compares clocks as long as the node is this member.
pub(crate) async fn keep(plane: Weak<ControlPlane>, own: Identity) {
    while let Some(plane) = plane.upgrade().filter(|plane| plane.identity() == Some(own)) {
        let members = plane.greet_members().await.unwrap_or_default();
        let known = plane.look(|state| state.members.len()).await.unwrap_or_default();
        drop(plane);
        let others = members.iter().filter(|member| member.id != own.id.0);
        let ahead = ahead_ms(others.map(|member| member.clock_ahead_ms));
        let now = Middle {
            at: Instant::now(),
            time_ms: own_ms().saturating_add_signed(ahead.saturating_neg()),
            ahead_ms: ahead,
        };
        let before = middle().replace(now).map_or(0, |before| before.ahead_ms);
        if ahead != 0 && (ahead - before).abs() > APART_MS_MAX {
            tracing::error!(
                ahead_s = ahead / 1000,
                "this machine's clock is wrong: the cluster goes by those of others"
            );
        }
        let is_settled = known > 0 && members.len() > known / 2;
        tokio::time::sleep(if is_settled { AGAIN.0 } else { AGAIN.1 }).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_clock_alone_decides_nothing() {
        const YEAR: i64 = 365 * 24 * 3600 * 1000;
        for (others, ahead) in [
            (vec![], 0),
            (vec![3, -2], 0),
            (vec![YEAR, 5], 0),
            (vec![-YEAR, 5 - YEAR], YEAR - 5),
            (vec![YEAR], 0),
            (vec![-YEAR], YEAR),
            (vec![YEAR, YEAR + 2], -YEAR),
        ] {
            assert_eq!(ahead_ms(others.clone()), ahead, "{others:?}");
        }
    }
}
