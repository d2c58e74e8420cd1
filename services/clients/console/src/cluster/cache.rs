//! Results of queries, shared by all logins with the same credential.
//!
//! One task per entry fetches it while it has readers, so the load on the cluster does not depend on their number.

use std::any::TypeId;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{timeout, timeout_at};
use tonic::{Code, Status};

use super::answer::Answer;
use super::entry::{Entry, Pace, Refresh, Step, Value};
use super::identity::{CredentialKey, Identity};
use super::reading::Reading;

/// Maximum number of entries, and therefore of concurrent fetches. A page reads about ten.
const ENTRIES_MAX: usize = 1024;

/// Maximum number of entries of one credential, so that one user cannot displace those of the others.
const CREDENTIAL_ENTRIES_MAX: usize = 128;

/// How long an entry that nobody reads is kept, as the last known value for an outage.
const RETENTION: Duration = Duration::from_mins(10);

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub(super) credential: CredentialKey,
    pub(super) query: TypeId,
    pub(super) arguments: String,
}

pub(super) type Fetch = Arc<dyn Fn() -> BoxFuture<'static, Result<Answer<Value>, Status>> + Send + Sync>;

/// Fetches a query with one of the logins of a credential.
#[derive(Clone)]
pub(super) struct Source {
    pub(super) fetch: Fetch,
    pub(super) identity: Identity,
}

struct Slot {
    entry: Mutex<Entry>,
    /// That of the latest reader.
    source: Mutex<Source>,
    /// The login that the API has refused in the latest fetch, if it has. That says nothing about the other logins.
    refused: Mutex<Option<Identity>>,
    /// Wakes the readers when a result has been stored.
    stored: Notify,
    /// Wakes the refresh task.
    changed: Notify,
}

/// Ends the refresh of a slot when it leaves the cache.
struct CachedSlot {
    slot: Arc<Slot>,
    task: Option<AbortHandle>,
}

impl Drop for CachedSlot {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

#[derive(Default)]
pub(super) struct Cache {
    slots: Mutex<HashMap<Key, CachedSlot>>,
}

impl Cache {
    /// `source` must fetch values of type `T`, for a login that the API has accepted. `patience` can shorten the wait
    /// of this reader, but does not change that of the others.
    pub(super) async fn read<T: Send + Sync + 'static>(
        &self,
        key: Key,
        pace: Pace,
        patience: Duration,
        source: Source,
    ) -> Reading<T> {
        let slot = self.open(key, pace, source, Instant::now());
        // The reading says if the result is late.
        timeout(patience, slot.wait()).await.ok();
        slot.entry.lock().reading(Instant::now())
    }

    /// Returns the slot of `key`, with its refresh running.
    fn open(&self, key: Key, pace: Pace, source: Source, now: Instant) -> Arc<Slot> {
        let mut slots = self.slots.lock();
        if !slots.contains_key(&key) {
            evict_for(&mut slots, &key.credential);
        }
        let cached = slots.entry(key).or_insert_with(|| {
            let slot = Slot {
                entry: Mutex::new(Entry::new(pace, now)),
                source: Mutex::new(source.clone()),
                refused: Mutex::default(),
                stored: Notify::new(),
                changed: Notify::new(),
            };
            CachedSlot { slot: Arc::new(slot), task: None }
        });
        let slot = Arc::clone(&cached.slot);
        slot.offer(source);
        if slot.entry.lock().note_read(now) == Refresh::Stopped {
            cached.task = Some(tokio::spawn(Arc::clone(&slot).refresh()).abort_handle());
        }
        slot
    }

    /// Makes the later reads of a credential wait for results that reflect a change that has just been made.
    pub(super) fn note_change(&self, credential: &CredentialKey) {
        for (key, cached) in self.slots.lock().iter() {
            if key.credential == *credential {
                cached.slot.entry.lock().note_change();
                cached.slot.changed.notify_one();
            }
        }
    }

    pub(super) fn forget(&self, credential: &CredentialKey) {
        self.slots.lock().retain(|key, _| key.credential != *credential);
    }

    pub(super) fn discard_unused(&self, now: Instant) {
        self.slots.lock().retain(|_, cached| now < cached.slot.entry.lock().read_at() + RETENTION);
    }
}

/// Removes the least recently read entry if `credential` could not add one otherwise.
fn evict_for(slots: &mut HashMap<Key, CachedSlot>, credential: &CredentialKey) {
    let is_at_own_limit =
        slots.keys().filter(|key| key.credential == *credential).count() >= CREDENTIAL_ENTRIES_MAX;
    if !is_at_own_limit && slots.len() < ENTRIES_MAX {
        return;
    }
    let candidates = slots.iter().filter(|(key, _)| !is_at_own_limit || key.credential == *credential);
    let oldest = candidates.min_by_key(|(_, cached)| cached.slot.entry.lock().read_at());
    if let Some(key) = oldest.map(|(key, _)| key.clone()) {
        slots.remove(&key);
    }
}

impl Slot {
    fn offer(&self, source: Source) {
        let mut current = self.source.lock();
        if self.refused.lock().take_if(|refused| *refused != source.identity).is_some() {
            self.entry.lock().note_change();
            self.changed.notify_one();
        }
        *current = source;
    }

    async fn wait(&self) {
        loop {
            // Created first, so that it sees a result that is stored after the check.
            let stored = self.stored.notified();
            let Some(deadline) = self.entry.lock().awaited_until() else { return };
            if Instant::now() >= deadline || timeout_at(deadline.into(), stored).await.is_err() {
                return;
            }
        }
    }

    async fn refresh(self: Arc<Self>) {
        loop {
            let step = self.entry.lock().next_step(Instant::now());
            match step {
                Step::Fetch(ticket) => {
                    let Source { fetch, identity } = self.source.lock().clone();
                    let result = fetch().await;
                    let is_refused =
                        result.as_ref().is_err_and(|status| status.code() == Code::Unauthenticated);
                    let latest = self.source.lock();
                    if is_refused && latest.identity != identity {
                        continue;
                    }
                    *self.refused.lock() = is_refused.then_some(identity);
                    self.entry.lock().store(ticket, result, Instant::now(), SystemTime::now());
                    self.stored.notify_waiters();
                }
                Step::SleepUntil(due_at) => {
                    // Either the change or the timeout leads to the next step.
                    timeout_at(due_at.into(), self.changed.notified()).await.ok();
                }
                Step::Stop => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use ashlar_proto::login::{Login, generate_secret};
    use futures_util::FutureExt as _;
    use futures_util::future::join_all;

    use super::*;
    use crate::cluster::answer::Basis;

    /// No fetch becomes due, and no reader gives up, during a test.
    const PACE: Pace = Pace { interval: Duration::from_hours(1), patience: Duration::from_hours(1) };

    fn key(user: usize, query: usize) -> Key {
        let credential = CredentialKey::User { name: user.to_string(), role: 0, project: String::new() };
        Key { credential, query: TypeId::of::<()>(), arguments: query.to_string() }
    }

    /// Returns a source whose value is the number of fetches that `counter` has seen.
    fn counting(counter: &Arc<AtomicU32>) -> Source {
        let counter = Arc::clone(counter);
        let fetch: Fetch = Arc::new(move || {
            let count = counter.fetch_add(1, Ordering::Relaxed) + 1;
            async move { Ok(Basis::Quorum.of::<Value>(Arc::new(count))) }.boxed()
        });
        Source { fetch, identity: Identity::Local }
    }

    async fn read(cache: &Cache, key: Key, source: Source) -> u32 {
        match cache.read::<u32>(key, PACE, PACE.patience, source).await {
            Reading::Fresh(value) => *value,
            other => panic!("expected a fresh value, got {other:?}"),
        }
    }

    #[tokio::test]
    async fn concurrent_readers_share_a_fetch_only_if_they_have_the_same_credential() {
        let cache = Cache::default();
        let counter = Arc::default();
        assert_eq!(join_all((0..10).map(|_| read(&cache, key(1, 0), counting(&counter)))).await, [1; 10]);
        assert_eq!(read(&cache, key(2, 0), counting(&counter)).await, 2);
        assert_eq!(read(&cache, key(1, 0), counting(&counter)).await, 1);
    }

    #[tokio::test]
    async fn read_after_a_change_is_fetched_again() {
        let cache = Cache::default();
        let counter = Arc::default();
        assert_eq!(read(&cache, key(1, 0), counting(&counter)).await, 1);
        cache.note_change(&key(1, 0).credential);
        assert_eq!(read(&cache, key(1, 0), counting(&counter)).await, 2);
    }

    #[tokio::test]
    async fn impatient_reader_does_not_wait_for_a_fetch_that_others_wait_for() {
        let cache = Cache::default();
        let hung = Source { fetch: Arc::new(|| std::future::pending().boxed()), identity: Identity::Local };
        let reading = cache.read::<u32>(key(1, 0), PACE, Duration::ZERO, hung.clone()).await;
        assert!(matches!(reading, Reading::Unknown { .. }));
        assert!(cache.read::<u32>(key(1, 0), PACE, PACE.patience, hung).now_or_never().is_none());
    }

    #[tokio::test]
    async fn refusal_of_one_login_is_not_shown_to_another() {
        let cache = Cache::default();
        let revoked = Source {
            fetch: Arc::new(|| async { Err(Status::unauthenticated("revoked")) }.boxed()),
            identity: Identity::User(Login::from_secret(&generate_secret()).expect("parse secret")),
        };
        let reading = cache.read::<u32>(key(1, 0), PACE, PACE.patience, revoked).await;
        assert!(matches!(reading, Reading::Forbidden { .. }));
        assert_eq!(read(&cache, key(1, 0), counting(&Arc::default())).await, 1);
    }

    #[tokio::test]
    async fn entries_are_limited_per_credential_in_total_and_in_age() {
        let cache = Cache::default();
        let counter = Arc::default();
        let mut now = Instant::now();
        let mut open = |key| {
            now += Duration::from_micros(1);
            cache.open(key, PACE, counting(&counter), now);
        };
        open(key(0, 0));
        (0..2 * CREDENTIAL_ENTRIES_MAX).for_each(|query| open(key(1, query)));
        assert_eq!(cache.slots.lock().len(), CREDENTIAL_ENTRIES_MAX + 1);
        assert!(cache.slots.lock().contains_key(&key(0, 0)));

        (2..2 + ENTRIES_MAX).for_each(|user| open(key(user, 0)));
        assert_eq!(cache.slots.lock().len(), ENTRIES_MAX);
        assert!(!cache.slots.lock().contains_key(&key(0, 0)));

        cache.discard_unused(now + RETENTION);
        assert!(cache.slots.lock().is_empty());
        tokio::task::yield_now().await;
        assert_eq!(counter.load(Ordering::Relaxed), 0, "a removed entry is not fetched");
    }
}
