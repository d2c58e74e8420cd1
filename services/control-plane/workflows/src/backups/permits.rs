//! Limits the jobs that a node runs at a time, so that a target that is slow or hangs holds up no other (BACKUP B14).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use ashlar_io::{Bug, Bugs};
use futures_util::future::select;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Number of uploads and restores that each target can run whatever the others do. Each takes about 100 MiB.
const OWN_TRANSFERS: usize = 1;

/// Number of further ones, for all targets together.
const SHARED_TRANSFERS: usize = 3;

/// Number of other jobs for each target, which thus do not wait for transfers.
const SHORT_JOBS_MAX: usize = 16;

/// Number of scheduled verifications for each target. Each takes about 70 MiB.
const VERIFICATIONS_MAX: usize = 1;

/// A semaphore for each key, such as a target, while that has jobs.
#[derive(Default)]
struct Semaphores(RefCell<BTreeMap<String, Arc<Semaphore>>>);

impl Semaphores {
    fn get(&self, key: &str, permits: usize) -> Arc<Semaphore> {
        let mut all = self.0.borrow_mut();
        all.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
        Arc::clone(all.entry(key.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(permits))))
    }
}

async fn acquire(semaphore: Arc<Semaphore>) -> OwnedSemaphorePermit {
    semaphore.acquire_owned().await.expect("the semaphore is never closed")
}

pub(super) struct Permits {
    /// By project and target.
    turns: Semaphores,
    own_transfers: Semaphores,
    shared_transfers: Arc<Semaphore>,
    short_jobs: Semaphores,
    verifications: Semaphores,
}

impl Permits {
    pub(super) fn new() -> Self {
        Self {
            turns: Semaphores::default(),
            own_transfers: Semaphores::default(),
            shared_transfers: Arc::new(Semaphore::new(SHARED_TRANSFERS)),
            short_jobs: Semaphores::default(),
            verifications: Semaphores::default(),
        }
    }

    pub(super) async fn short_job(&self, target: &str) -> OwnedSemaphorePermit {
        acquire(self.short_jobs.get(target, SHORT_JOBS_MAX)).await
    }

    pub(super) async fn verification(&self, target: &str) -> OwnedSemaphorePermit {
        acquire(self.verifications.get(target, VERIFICATIONS_MAX)).await
    }

    /// A project queues no more transfers than could run, so that another's does not wait for its whole backlog.
    pub(super) async fn transfer(
        &self,
        project: &str,
        target: &str,
        bugs: Bugs,
    ) -> [OwnedSemaphorePermit; 2] {
        let turns = self.turns.get(&format!("{project}/{target}"), OWN_TRANSFERS + SHARED_TRANSFERS);
        let turn = acquire(turns).await;
        let shares_all = cfg!(debug_assertions) && bugs.contains(Bug::ShareAllTransfers);
        let owner = if shares_all { "" } else { target };
        let own = pin!(acquire(self.own_transfers.get(owner, OWN_TRANSFERS)));
        let shared = pin!(acquire(Arc::clone(&self.shared_transfers)));
        [select(own, shared).await.factor_first().0, turn]
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn hung_target_leaves_a_transfer_to_each_other() {
        let bugs: Bugs =
            std::env::var("ASHLAR_BUGS").unwrap_or_default().parse().expect("ASHLAR_BUGS names bugs");
        let permits = Permits::new();
        let try_transfer = |target| permits.transfer("lab", target, bugs).now_or_never();
        let mut hung = Vec::from_iter(std::iter::from_fn(|| try_transfer("hung")));
        assert_eq!(hung.len(), OWN_TRANSFERS + SHARED_TRANSFERS);
        let mut waiting = pin!(permits.transfer("lab", "hung", bugs));
        assert!(waiting.as_mut().now_or_never().is_none());

        let others = [try_transfer("second"), try_transfer("third")];
        assert!(others.iter().all(Option::is_some));
        assert!(try_transfer("second").is_none());
        hung.pop();
        assert!(waiting.now_or_never().is_some());
    }

    #[test]
    fn transfer_does_not_wait_for_the_backlog_of_another_project() {
        let permits = Permits::new();
        let transfer = |project| Box::pin(permits.transfer(project, "target", Bugs::default()));
        let mut running = Vec::from_iter(std::iter::from_fn(|| transfer("lab").now_or_never()));
        let mut backlog = transfer("lab");
        let mut other = transfer("shop");
        assert!(backlog.as_mut().now_or_never().is_none());
        assert!(other.as_mut().now_or_never().is_none());
        running.pop();
        assert!(backlog.as_mut().now_or_never().is_none());
        assert!(other.now_or_never().is_some());
    }
}
