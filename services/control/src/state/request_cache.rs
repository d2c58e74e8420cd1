//! Caches command results for a day, so that a retried request gets its original result (CONTROL C9).

use imbl::OrdSet;
use serde::{Deserialize, Serialize};

use super::Table;
use crate::apply::{Outcome, Rejection};
use crate::command::RequestKey;

/// Retention time of a result: 24 hours.
const RETENTION_MS: u64 = 24 * 3600 * 1000;

/// Maximum number of cached results (about 50 MB). At the limit, new requests are rejected; unexpired results are never
/// evicted.
const RESULTS_MAX: usize = 100_000;

/// The cached result of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CachedResult {
    /// Hash of the request body, used to detect reuse of a request ID.
    pub body_hash: u64,
    /// Time of the request, in milliseconds since the Unix epoch.
    pub timestamp_ms: u64,
    /// The result.
    pub result: Result<Outcome, Rejection>,
}

/// The request deduplication cache.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RequestCache {
    pub(super) results: Table<String, CachedResult>,
    /// The keys of `results`, ordered by age.
    order: OrdSet<(u64, String)>,
}

impl RequestCache {
    /// Returns the cached result of a request, if any.
    pub(crate) fn find(&self, request: &RequestKey) -> Option<Result<Outcome, Rejection>> {
        let cached = self.results.get(&request.key())?;
        Some(if cached.body_hash == request.body_hash {
            cached.result.clone()
        } else {
            Err(Rejection::RequestIdReused)
        })
    }

    /// Returns whether the cache is at its size limit.
    pub(crate) fn is_full(&self) -> bool {
        self.results.len() >= RESULTS_MAX
    }

    /// Caches a result.
    pub(crate) fn insert(
        &mut self,
        request: &RequestKey,
        timestamp_ms: u64,
        result: Result<Outcome, Rejection>,
    ) {
        let key = request.key();
        self.order.insert((timestamp_ms, key.clone()));
        self.results.insert(key, CachedResult { body_hash: request.body_hash, timestamp_ms, result });
    }

    /// Evicts results older than the retention time.
    pub(crate) fn expire(&mut self, now_ms: u64) {
        while let Some(oldest) = self.order.get_min()
            && oldest.0.saturating_add(RETENTION_MS) < now_ms
        {
            let oldest = oldest.clone();
            self.results.remove(&oldest.1);
            self.order.remove(&oldest);
        }
    }

    /// Rebuilds the age index, which is not persisted.
    pub(super) fn restore_order(&mut self) {
        self.order = self.results.iter().map(|(key, cached)| (cached.timestamp_ms, key.clone())).collect();
    }

    /// Returns the number of cached results.
    pub fn len(&self) -> usize {
        self.results.len()
    }

    /// Returns whether the cache is empty.
    pub fn is_empty(&self) -> bool {
        self.results.is_empty()
    }
}
