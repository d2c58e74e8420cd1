//! The limits on the commands and bytes of a volume (PROTOCOL Q1).

use ashlar_io::Instant;
use ashlar_store::qos::TokenBucket;

/// A limit on commands or bytes.
#[derive(Debug, Clone, Copy)]
pub struct RateLimit {
    /// The sustained rate, or 0 for unlimited.
    pub per_s: u64,
    /// How much unused rate can accumulate.
    pub burst: u64,
}

/// A bucket is `None` if there is no such limit.
#[derive(Debug, Clone)]
pub(crate) struct RateLimiter {
    commands: Option<TokenBucket>,
    bytes: Option<TokenBucket>,
}

impl RateLimit {
    fn bucket(self) -> Option<TokenBucket> {
        (self.per_s > 0).then(|| TokenBucket::new(self.per_s, self.burst))
    }
}

impl RateLimiter {
    /// Returns `None` if neither is limited.
    pub(crate) fn new(commands: RateLimit, bytes: RateLimit) -> Option<Self> {
        let limiter = Self { commands: commands.bucket(), bytes: bytes.bucket() };
        (limiter.commands.is_some() || limiter.bytes.is_some()).then_some(limiter)
    }

    /// Charges a command if it may start now. Cores that race here leave a debt, which later commands repay.
    pub(crate) fn try_reserve(&self, bytes: u64, now: Instant) -> bool {
        let is_ready = self.commands.iter().chain(&self.bytes).all(|bucket| bucket.is_ready(now));
        if is_ready {
            self.reserve(bytes, now);
        }
        is_ready
    }

    /// Charges a command and returns when it may start.
    pub(crate) fn reserve(&self, bytes: u64, now: Instant) -> Instant {
        let mut start = now;
        if let Some(bucket) = &self.commands {
            start = start.max(bucket.reserve(1, now));
        }
        if let Some(bucket) = &self.bytes {
            start = start.max(bucket.reserve(bytes, now));
        }
        start
    }
}
