//! Monotonic time that keeps advancing during system suspend.

use std::ops::{Add, Sub};
use std::time::Duration;

/// A `CLOCK_BOOTTIME` timestamp in nanoseconds. Leases must include time spent suspended (PROTOCOL R12), which
/// `std::time::Instant` omits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Instant(u64);

impl Instant {
    /// Creates a timestamp from nanoseconds since boot.
    pub const fn from_ns(ns: u64) -> Self {
        Self(ns)
    }

    /// Returns nanoseconds since boot.
    pub const fn as_ns(self) -> u64 {
        self.0
    }

    /// Returns the time elapsed since `earlier`, saturating at zero.
    #[inline]
    pub fn since(self, earlier: Instant) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Instant {
    type Output = Instant;

    #[inline]
    fn add(self, rhs: Duration) -> Instant {
        Instant(self.0.saturating_add(u64::try_from(rhs.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl Sub<Instant> for Instant {
    type Output = Duration;

    #[inline]
    fn sub(self, rhs: Instant) -> Duration {
        self.since(rhs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arithmetic_saturates() {
        let end = Instant::from_ns(u64::MAX);
        assert_eq!(end + Duration::from_secs(1), end);
        assert_eq!(Instant::from_ns(1) - Instant::from_ns(2), Duration::ZERO);
    }
}
