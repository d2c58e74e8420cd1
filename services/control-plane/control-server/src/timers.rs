//! Timers that expire together. On an idle node, waking a thread costs more than the work that it then does.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// The instant from which the process counts intervals.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Sleeps of at least this length end on a multiple of [`SLACK`]. Each volume has some.
const LONG_SLEEP: Duration = Duration::from_secs(10);
const SLACK: Duration = Duration::from_secs(2);

/// Returns the first multiple of `step` that is later than `time`.
fn next_multiple(time: Duration, step: Duration) -> Duration {
    let excess_ns = time.as_nanos().checked_rem(step.as_nanos()).unwrap_or(0);
    time - Duration::from_nanos(excess_ns as u64) + step
}

/// Waits for the next run of a periodic task, which takes 0.5 to 1.5 times its `interval`. Runs begin at multiples of
/// the interval.
pub fn tick(interval: Duration) -> Sleep {
    sleep_until(*ORIGIN + next_multiple(ORIGIN.elapsed() + interval / 2, interval))
}

/// Sleeps for at least `duration`, and a long sleep for up to two seconds more.
pub fn sleep(duration: Duration) -> Sleep {
    let end = ORIGIN.elapsed().saturating_add(duration);
    let overflows = ORIGIN.checked_add(end).and_then(|end| end.checked_add(SLACK)).is_none();
    if duration < LONG_SLEEP || overflows {
        return tokio::time::sleep(duration);
    }
    sleep_until(*ORIGIN + next_multiple(end, SLACK))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn deadlines_are_aligned_and_not_early() {
        let is_aligned = |timer: &Sleep, step: Duration| {
            (timer.deadline() - *ORIGIN).as_nanos().is_multiple_of(step.as_nanos())
        };
        let interval = Duration::from_millis(200);
        let before = Instant::now();
        let periodic = tick(interval);
        let long = sleep(LONG_SLEEP);
        assert!(is_aligned(&periodic, interval) && periodic.deadline() >= before + interval / 2);
        assert!(is_aligned(&long, SLACK) && long.deadline() >= before + LONG_SLEEP);
        assert!(sleep(Duration::MAX).deadline() > long.deadline());
    }
}
