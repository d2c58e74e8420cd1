//! The limits on the commands and bytes of a volume (PROTOCOL Q2).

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

/// The buckets for commands and for bytes.
#[derive(Debug, Clone)]
pub(crate) struct RateLimiter([Option<TokenBucket>; 2]);

impl RateLimiter {
    pub(crate) fn new(limits: [RateLimit; 2]) -> Option<Self> {
        let buckets =
            limits.map(|RateLimit { per_s, burst }| (per_s > 0).then(|| TokenBucket::new(per_s, burst)));
        buckets.iter().any(Option::is_some).then_some(Self(buckets))
    }

    /// Charges a command if it may start now. Cores that race here leave a debt, which later commands repay.
    pub(crate) fn try_reserve(&self, bytes: u64, now: Instant) -> bool {
        let is_ready = self.0.iter().flatten().all(|bucket| bucket.is_ready(now));
        is_ready.then(|| self.reserve(bytes, now)).is_some()
    }

    /// Charges a command and returns when it may start.
    pub(crate) fn reserve(&self, bytes: u64, now: Instant) -> Instant {
        let charges = self.0.iter().zip([1, bytes]);
        charges
            .filter_map(|(bucket, tokens)| Some(bucket.as_ref()?.reserve(tokens, now)))
            .fold(now, Instant::max)
    }
}
