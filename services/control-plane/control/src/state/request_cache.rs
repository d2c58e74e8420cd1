//! Caches command results for a day, so that a retried request gets its original result (CONTROL C9).
//!
//! The ID of a request from a credential that is limited to a project starts with that project. When the cache is full,
//! the project with the most results loses its oldest, so that a flood displaces only its own (CONTROL C67).

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Outcome, Rejection, Table};

/// Retention time of a result: 24 hours.
const RETENTION_MS: u64 = 24 * 3600 * 1000;

/// Maximum number of cached results (about 50 MB). A request is retried for only a few seconds, in which a cluster
/// commits far fewer.
const RESULTS_MAX: usize = 100_000;

/// Returns the ID of a request. `project` is the one to which its caller is limited.
pub fn request_id(project: Option<&str>, unique: Uuid) -> String {
    project.map_or_else(|| unique.to_string(), |project| format!("{project}/{unique}"))
}

/// Returns the project in a request ID, or an empty name for a caller that is not limited.
fn project_of(request: &str) -> &str {
    request.split_once('/').map_or("", |(project, _)| project)
}

/// The cached result of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CachedResult {
    /// Time of the request, in milliseconds since the Unix epoch.
    pub timestamp_ms: u64,
    /// Every rejection is stored as [`Rejection::Modified`], because others can quote the caller's text.
    pub result: Result<Outcome, Rejection>,
}

/// The request deduplication cache.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RequestCache {
    pub(super) results: Table<String, CachedResult>,
    /// The keys of `results` by project, ordered by age. No set is empty.
    order: OrdMap<String, OrdSet<(u64, String)>>,
}

impl RequestCache {
    /// Returns the result of an earlier request with this ID.
    pub(crate) fn find(&self, request: &str) -> Option<Result<Outcome, Rejection>> {
        Some(self.results.get(request)?.result.clone())
    }

    /// Caches a result, and evicts another if the cache is full.
    pub(crate) fn insert(&mut self, request: &str, timestamp_ms: u64, result: &Result<Outcome, Rejection>) {
        if self.results.len() >= RESULTS_MAX
            && let Some((project, _)) = self.order.iter().max_by_key(|(_, requests)| requests.len())
        {
            self.evict_oldest(&project.clone());
        }
        let result = result.as_ref().cloned().map_err(|_| Rejection::Modified);
        self.add_to_order(request, timestamp_ms);
        self.results.insert(request.to_owned(), CachedResult { timestamp_ms, result });
    }

    /// Evicts results older than the retention time.
    pub(crate) fn expire(&mut self, now_ms: u64) {
        let is_expired = |(time_ms, _): &&(u64, String)| time_ms.saturating_add(RETENTION_MS) < now_ms;
        for (project, requests) in &self.order.clone() {
            for _ in requests.iter().take_while(is_expired) {
                self.evict_oldest(project);
            }
        }
    }

    fn add_to_order(&mut self, request: &str, timestamp_ms: u64) {
        let requests = self.order.entry(project_of(request).to_owned()).or_default();
        requests.insert((timestamp_ms, request.to_owned()));
    }

    fn evict_oldest(&mut self, project: &str) {
        let Some(requests) = self.order.get_mut(project) else { return };
        if let Some((_, request)) = requests.remove_min() {
            self.results.remove(&request);
        }
        if requests.is_empty() {
            self.order.remove(project);
        }
    }

    /// Dates the results from after `now_ms` back to it, so that they neither outlast nor displace newer ones.
    pub(crate) fn rewind(&mut self, now_ms: u64) {
        let first = (now_ms.saturating_add(1), String::new());
        let future = self.order.values().flat_map(|requests| requests.range(first.clone()..));
        for (_, request) in Vec::from_iter(future.cloned()) {
            if let Some(cached) = self.results.get_mut(&request) {
                cached.timestamp_ms = now_ms;
            }
        }
        self.restore_order();
    }

    /// Rebuilds the age index, which is not persisted.
    pub(super) fn restore_order(&mut self) {
        self.order.clear();
        for (request, cached) in self.results.clone().iter() {
            self.add_to_order(request, cached.timestamp_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::ClusterCommand;
    use crate::ids::{DiskId, VolumeId};
    use crate::volumes::{Deletion, VolumeCommand};
    use crate::{Command, Entry, apply, fixture};

    #[test]
    fn full_cache_evicts_its_oldest_result_instead_of_refusing_requests() {
        let mut state = fixture::cluster(1);
        for number in 0..RESULTS_MAX {
            state.requests.insert(&number.to_string(), number as u64, &Ok(Outcome::Done));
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

    #[test]
    fn flood_of_one_project_evicts_only_its_own_results() {
        let mut cache = RequestCache::default();
        let id = |project, number: usize| request_id(project, Uuid::from_u128(number as u128));
        let first = [id(None, 0), id(Some("shop"), 0), id(Some("lab"), 0)];
        for request in &first {
            cache.insert(request, 0, &Ok(Outcome::Done));
        }
        for number in 1..=RESULTS_MAX {
            cache.insert(&id(Some("lab"), number), 1, &Ok(Outcome::Done));
        }
        assert_eq!(first.map(|request| cache.find(&request).is_some()), [true, true, false]);
        assert_eq!(cache.results.len(), RESULTS_MAX);
        cache.expire(RETENTION_MS + 1);
        assert_eq!(Vec::from_iter(cache.order.keys()), ["lab"]);
    }

    #[test]
    fn refused_request_leaves_no_text_and_stays_refused() {
        let mut state = fixture::cluster(1);
        let use_token = ClusterCommand::UseToken { hash: "aa".to_owned(), disk: DiskId(fixture::id(7)) };
        let entry =
            Entry { now_ms: 0, request: Some("use".to_owned()), command: Command::Cluster(use_token) };
        assert_eq!(apply(&mut state, &entry), Err(Rejection::InvalidToken));
        assert_eq!(state.requests.find("use"), Some(Err(Rejection::Modified)));
        assert_eq!(apply(&mut state, &entry), Err(Rejection::InvalidToken), "the retry learns the cause");

        let command = Command::Cluster(ClusterCommand::AddToken {
            hash: "aa".to_owned(),
            expires_at_ms: 9000,
            creator: None,
        });
        apply(&mut state, &Entry { now_ms: 0, request: None, command }).expect("add token");
        let before = state.clone();
        assert_eq!(apply(&mut state, &entry), Err(Rejection::Modified));
        assert_eq!(state, before, "a late attempt has no effect");
    }
}
