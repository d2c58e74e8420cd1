//! Limits the calls on the transfer thread, so that those that wait for one target hold up no others (BACKUP B14).
//!
//! A call starts in a general slot. When it opens a target, it exchanges its slot for one of that target.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use ashlar_backup::{BackupError, Location};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Number of calls that run at a time without a target, and with each target.
pub(crate) const SLOTS: usize = 64;

/// Number of calls that can wait for a slot of each target.
const WAITING_MAX: usize = 1024;

/// Time for which they wait. It is that in which a call notices that its target hangs.
const WAIT_TIMEOUT: Duration = Duration::from_secs(15);

tokio::task_local! {
    static SLOT: RefCell<Option<OwnedSemaphorePermit>>;
}

pub(crate) struct CallSlots {
    general: Arc<Semaphore>,
    /// The targets that have calls.
    targets: RefCell<Vec<(Location, Arc<Semaphore>)>>,
}

impl CallSlots {
    pub(crate) fn new() -> Self {
        Self { general: Arc::new(Semaphore::new(SLOTS)), targets: RefCell::default() }
    }

    /// Waits for a general slot, and returns `call` running in it.
    pub(crate) async fn admit<F: Future>(&self, call: F) -> impl Future<Output = F::Output> + use<F> {
        let slot = Arc::clone(&self.general).acquire_owned().await.ok();
        SLOT.scope(RefCell::new(slot), call)
    }

    fn of_target(&self, location: &Location) -> Arc<Semaphore> {
        let mut targets = self.targets.borrow_mut();
        targets.retain(|(_, slots)| Arc::strong_count(slots) > 1);
        if let Some((_, slots)) = targets.iter().find(|(known, _)| known == location) {
            return Arc::clone(slots);
        }
        let slots = Arc::new(Semaphore::new(SLOTS));
        targets.push((location.clone(), Arc::clone(&slots)));
        slots
    }

    /// Moves the current call to a slot of a target. Does nothing in a job, which has its own limits.
    pub(crate) async fn enter_target(&self, location: &Location) -> Result<(), BackupError> {
        let slots = self.of_target(location);
        let is_elsewhere = |slot: &RefCell<Option<OwnedSemaphorePermit>>| {
            !slot.borrow().as_ref().is_some_and(|held| Arc::ptr_eq(held.semaphore(), &slots))
        };
        if !SLOT.try_with(is_elsewhere).unwrap_or(false) {
            return Ok(());
        }
        let busy = || BackupError::Unreachable(format!("{SLOTS} other requests are waiting for it"));
        // Each call that has or awaits a slot has a reference.
        if Arc::strong_count(&slots) > SLOTS + WAITING_MAX {
            return Err(busy());
        }
        SLOT.with(|slot| slot.replace(None));
        let acquired = tokio::time::timeout(WAIT_TIMEOUT, slots.acquire_owned()).await.map_err(|_| busy())?;
        SLOT.with(|slot| slot.replace(acquired.ok()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn calls_to_a_hung_target_leave_room_for_others() {
        let slots = CallSlots::new();
        let hung = Location { url: "/hung".to_owned(), ..Location::default() };
        let healthy = Location { url: "/healthy".to_owned(), ..Location::default() };
        let check = async {
            let mut calls = Vec::new();
            for _ in 0..2 * SLOTS {
                let call = async {
                    slots.enter_target(&hung).await.expect("enter the target");
                    pending::<()>().await;
                };
                let mut call = Box::pin(slots.admit(call).now_or_never().expect("a general slot is free"));
                assert!(call.as_mut().now_or_never().is_none());
                calls.push(call);
            }
            let further = slots.admit(slots.enter_target(&hung)).await;
            assert_eq!(further.now_or_never(), None);
            let other = slots.admit(slots.enter_target(&healthy)).await;
            assert_eq!(other.now_or_never(), Some(Ok(())));
        };
        // The runtime would otherwise make a semaphore yield after some uses.
        tokio::task::unconstrained(check).await;
    }
}
