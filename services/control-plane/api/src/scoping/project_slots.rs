//! Divides a node's slots for calls, so that no project can take all of them (CONTROL C69).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use ashlar_workflows::scope::Scope;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

/// Equal shares of some slots, by the name of their holder.
pub(crate) struct Shares {
    slots_each: usize,
    /// The shares of the holders that have or await a slot.
    active: Mutex<BTreeMap<String, Weak<Semaphore>>>,
}

impl Shares {
    pub(crate) const fn new(slots_each: usize) -> Self {
        Self { slots_each, active: Mutex::new(BTreeMap::new()) }
    }

    pub(crate) fn of(&self, holder: &str) -> Arc<Semaphore> {
        let mut active = self.active.lock();
        if let Some(share) = active.get(holder).and_then(Weak::upgrade) {
            return share;
        }
        active.retain(|_, share| share.strong_count() > 0);
        let share = Arc::new(Semaphore::new(self.slots_each));
        active.insert(holder.to_owned(), Arc::downgrade(&share));
        share
    }
}

/// A number of slots, of which the credentials of one project can take a quarter, and those of all projects three
/// quarters. The rest remains for callers that are not limited.
pub(crate) struct ProjectSlots {
    count: usize,
    all: Semaphore,
    limited: Semaphore,
    projects: Shares,
}

/// One or more slots, which are freed when this is dropped.
#[derive(Debug)]
pub(crate) struct Slot {
    _share: Option<Share>,
    _permit: SemaphorePermit<'static>,
}

/// A project's part of some slots, which have a limit of their own.
#[derive(Debug)]
pub(crate) struct Share {
    _own: OwnedSemaphorePermit,
    _limited: SemaphorePermit<'static>,
}

impl ProjectSlots {
    pub(crate) const fn new(count: usize) -> Self {
        Self {
            count,
            all: Semaphore::const_new(count),
            limited: Semaphore::const_new(count / 4 * 3),
            projects: Shares::new(count / 4),
        }
    }

    /// Returns the number of slots that a caller can get at most.
    pub(crate) fn count_for(&self, scope: &Scope) -> usize {
        if scope.limit().is_some() { self.count / 4 } else { self.count }
    }

    /// Takes a slot, unless none is free for the caller.
    pub(crate) fn try_acquire(&'static self, scope: &Scope) -> Option<Slot> {
        let share = match scope.limit() {
            Some(project) => Some(Share {
                _own: self.projects.of(project).try_acquire_owned().ok()?,
                _limited: self.limited.try_acquire().ok()?,
            }),
            None => None,
        };
        Some(Slot { _share: share, _permit: self.all.try_acquire().ok()? })
    }

    /// Waits for `count` slots, in the order of arrival. `count` must not exceed [`Self::count_for`].
    pub(crate) async fn acquire(&'static self, scope: &Scope, count: u32) -> Option<Slot> {
        let share = self.wait_for_share(scope, count).await;
        Some(Slot { _share: share, _permit: self.all.acquire_many(count).await.ok()? })
    }

    /// Waits until the caller's project has room for `count` slots. Returns `None` if the caller is not limited.
    pub(crate) async fn wait_for_share(&'static self, scope: &Scope, count: u32) -> Option<Share> {
        // The semaphores are never closed.
        let own = self.projects.of(scope.limit()?).acquire_many_owned(count).await.ok()?;
        Some(Share { _own: own, _limited: self.limited.acquire_many(count).await.ok()? })
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn projects_leave_slots_for_each_other_and_for_administrators() {
        static SLOTS: ProjectSlots = ProjectSlots::new(8);
        let limited = |project: &str| Scope::Limited(project.to_owned());
        let take_all = |scope: Scope| Vec::from_iter(from_fn(|| SLOTS.try_acquire(&scope)));
        let mut taken = ["a", "b", "c", "d"].map(|project| take_all(limited(project)));
        assert_eq!(taken.each_ref().map(Vec::len), [2, 2, 2, 0]);
        assert_eq!(take_all(Scope::Selected("a".to_owned())).len(), 2);
        assert!(SLOTS.wait_for_share(&limited("a"), 1).now_or_never().is_none());
        taken[0].clear();
        assert_eq!(take_all(limited("b")).len(), 0);
        assert_eq!(take_all(limited("d")).len(), 2);
    }
}
