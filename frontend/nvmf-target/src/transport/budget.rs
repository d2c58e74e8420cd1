//! Bounds the buffer memory of each host, so that none waits for another (NVME N14).
//!
//! A host can hold buffers indefinitely, by not reading responses or not sending requested data. A command therefore
//! never waits for a buffer: it waits for a permit from its own queue, and then uses the heap if the pool is empty.
//!
//! The limits are dynamic thresholds, as in a switch with shared memory. A queue may hold as much as is free on the
//! core, less what its host already holds. A host thus stops at half of what the others leave, however many connections
//! it has. Each queue can always use [`RESERVE_BYTES`], so it waits only for its own commands.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use ashlar_nvme::ids::Nqn;
use ashlar_reactor::buffer::CLASS_BYTES;
use ashlar_reactor::{FifoMutex, Notify};

use crate::limits::{BUFFER_OVERDRAFT_BYTES_MAX, SLICE_BYTES};

/// The highest limit of a budget: 32 slices, or a full queue of 4 KiB commands.
const BYTES_MAX: usize = 4 * 1024 * 1024;

/// The lowest limit of a budget.
const RESERVE_BYTES: usize = SLICE_BYTES as usize;

/// Returns the size of the buffer that holds `bytes`, at most a slice.
#[inline]
pub(crate) fn buffer_bytes(bytes: usize) -> usize {
    CLASS_BYTES.into_iter().find(|size| bytes <= *size).unwrap_or(RESERVE_BYTES)
}

/// The buffer memory of all hosts on one core.
pub(crate) struct CoreAccount {
    pool_bytes: usize,
    used: Cell<usize>,
    hosts: RefCell<BTreeMap<(Nqn, Nqn), Weak<HostAccount>>>,
}

impl CoreAccount {
    pub(crate) fn new(pool_bytes: usize) -> Rc<Self> {
        Rc::new(Self { pool_bytes, used: Cell::new(0), hosts: RefCell::default() })
    }

    /// Returns the account of a host. It has one per subsystem, so that a stalled volume does not slow its others.
    pub(crate) fn host(self: &Rc<Self>, host: &Nqn, subsystem: &Nqn) -> Rc<HostAccount> {
        let mut hosts = self.hosts.borrow_mut();
        let key = (host.clone(), subsystem.clone());
        if let Some(account) = hosts.get(&key).and_then(Weak::upgrade) {
            return account;
        }
        hosts.retain(|_, account| account.strong_count() > 0);
        let account = Rc::new(HostAccount { core: Rc::clone(self), used: Cell::new(0) });
        hosts.insert(key, Rc::downgrade(&account));
        account
    }

    /// Returns whether usage exceeds the pool by more than [`BUFFER_OVERDRAFT_BYTES_MAX`].
    pub(crate) fn is_overdrawn(&self) -> bool {
        self.used.get() > self.pool_bytes + BUFFER_OVERDRAFT_BYTES_MAX
    }
}

/// The buffer memory of one host on one core.
pub(crate) struct HostAccount {
    core: Rc<CoreAccount>,
    used: Cell<usize>,
}

/// A FIFO semaphore for the bytes that one queue holds for one purpose.
pub(crate) struct Budget {
    host: Rc<HostAccount>,
    used: Cell<usize>,
    waiters: FifoMutex,
    released: Notify,
}

impl Budget {
    pub(crate) fn new(host: &Rc<HostAccount>) -> Self {
        Self { host: Rc::clone(host), used: Cell::new(0), waiters: FifoMutex::new(), released: Notify::new() }
    }

    /// Returns whether another `bytes` are within the limit.
    #[inline]
    pub(crate) fn has_capacity(&self, bytes: usize) -> bool {
        let HostAccount { core, used } = &*self.host;
        let limit = core.pool_bytes.saturating_sub(core.used.get() + used.get());
        self.used.get() + bytes <= limit.clamp(RESERVE_BYTES, BYTES_MAX)
    }

    /// Returns a permit even if it exceeds the limit.
    #[inline]
    pub(crate) fn charge(&self, bytes: usize) -> BudgetPermit<'_> {
        self.update(|used| used + bytes);
        BudgetPermit { budget: self, bytes }
    }

    /// Returns a permit if one is available immediately.
    #[inline]
    pub(crate) fn try_acquire(&self, bytes: usize) -> Option<BudgetPermit<'_>> {
        if self.waiters.is_locked() || !self.has_capacity(bytes) {
            return None;
        }
        Some(self.charge(bytes))
    }

    /// Waits for a permit. `bytes` must not exceed a slice.
    pub(crate) async fn acquire(&self, bytes: usize) -> BudgetPermit<'_> {
        let _guard = self.waiters.lock().await;
        while !self.has_capacity(bytes) {
            self.released.notified().await;
        }
        self.charge(bytes)
    }

    /// Releases the bytes of forgotten permits.
    #[inline]
    pub(crate) fn release(&self, bytes: usize) {
        self.update(|used| used - bytes);
        self.released.notify_waiter();
    }

    #[inline]
    fn update(&self, change: impl Fn(usize) -> usize) {
        self.used.update(&change);
        self.host.used.update(&change);
        self.host.core.used.update(&change);
    }
}

impl Drop for Budget {
    fn drop(&mut self) {
        self.release(self.used.get());
    }
}

/// Permit to hold one buffer. Released on drop.
pub(crate) struct BudgetPermit<'a> {
    budget: &'a Budget,
    bytes: usize,
}

impl BudgetPermit<'_> {
    /// Consumes the permit without releasing it. Returns the bytes to pass to [`Budget::release`].
    #[inline]
    pub(crate) fn forget(self) -> usize {
        std::mem::ManuallyDrop::new(self).bytes
    }
}

impl Drop for BudgetPermit<'_> {
    #[inline]
    fn drop(&mut self) {
        self.budget.release(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_bounded_and_every_queue_keeps_its_reserve() {
        let core = CoreAccount::new(64 << 20);
        let fill = |host: usize| {
            let nqn = Nqn::parse(&format!("nqn.2014-08.org.example:{host}")).expect("parse NQN");
            let budget = Budget::new(&core.host(&nqn, &nqn));
            while let Some(permit) = budget.try_acquire(RESERVE_BYTES) {
                permit.forget();
            }
            budget
        };
        let mut queues = Vec::from([0; 64].map(fill));
        assert!(core.used.get() <= (32 << 20) + 64 * RESERVE_BYTES);
        assert_eq!(fill(1).used.get(), BYTES_MAX);
        queues.extend((1..1200).map(fill));
        assert!(core.is_overdrawn());
        assert_eq!(fill(1200).used.get(), RESERVE_BYTES);
        drop(queues);
        assert_eq!(core.used.get(), 0);
    }
}
