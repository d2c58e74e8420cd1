//! Caches command results for a day, so that a retried request gets its original result (CONTROL C9).

use imbl::OrdSet;
use serde::{Deserialize, Serialize};

use super::{Outcome, Rejection, Table};

/// Retention time of a result: 24 hours.
const RETENTION_MS: u64 = 24 * 3600 * 1000;

/// Maximum number of cached results (about 50 MB). A request is retried for only a few seconds, in which a cluster
/// commits far fewer.
const RESULTS_MAX: usize = 100_000;

/// The cached result of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CachedResult {
    /// Time of the request, in milliseconds since the Unix epoch.
    pub timestamp_ms: u64,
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
    /// Returns the result of an earlier request with this ID.
    pub(crate) fn find(&self, request: &str) -> Option<Result<Outcome, Rejection>> {
        Some(self.results.get(request)?.result.clone())
    }

    /// Returns whether the cache is at its size limit.
    pub(crate) fn is_full(&self) -> bool {
        self.results.len() >= RESULTS_MAX
    }

    /// Caches a result.
    pub(crate) fn insert(&mut self, request: &str, timestamp_ms: u64, result: Result<Outcome, Rejection>) {
        self.order.insert((timestamp_ms, request.to_owned()));
        self.results.insert(request.to_owned(), CachedResult { timestamp_ms, result });
    }

    /// Evicts results older than the retention time.
    pub(crate) fn expire(&mut self, now_ms: u64) {
        while self.order.get_min().is_some_and(|(time_ms, _)| time_ms.saturating_add(RETENTION_MS) < now_ms) {
            self.evict_oldest();
        }
    }

    /// Evicts one result.
    pub(crate) fn evict_oldest(&mut self) {
        if let Some((_, request)) = self.order.remove_min() {
            self.results.remove(&request);
        }
    }

    /// Dates the results from after `now_ms` back to it, so that they neither outlast nor displace newer ones.
    pub(crate) fn rewind(&mut self, now_ms: u64) {
        let future = self.order.range((now_ms.saturating_add(1), String::new())..);
        for (_, request) in Vec::from_iter(future.cloned()) {
            if let Some(cached) = self.results.get_mut(&request) {
                cached.timestamp_ms = now_ms;
            }
        }
        self.restore_order();
    }

    /// Rebuilds the age index, which is not persisted.
    pub(super) fn restore_order(&mut self) {
        self.order = self.results.iter().map(|(key, cached)| (cached.timestamp_ms, key.clone())).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::VolumeId;
    use crate::volumes::{Deletion, VolumeCommand};
    use crate::{Command, Entry, apply, fixture};

    #[test]
    fn full_cache_evicts_its_oldest_result_instead_of_refusing_requests() {
        let mut state = fixture::cluster(1);
        for number in 0..RESULTS_MAX {
            state.requests.insert(&number.to_string(), number as u64, Ok(Outcome::Done));
        }
        let command = Command::Volume(VolumeCommand::Delete {
            volume: VolumeId(fixture::id(1)),
            deletion: Deletion::Permanent,
        });
        let entry = Entry { now_ms: RESULTS_MAX as u64, request: Some("new".to_owned()), command };
        assert_eq!(apply(&mut state, &entry), Ok(Outcome::Done));
        assert_eq!(apply(&mut state, &entry), Ok(Outcome::Done), "the retry gets the cached result");
        assert_eq!(["0", "1"].map(|request| state.requests.find(request).is_some()), [false, true]);
    }
}
