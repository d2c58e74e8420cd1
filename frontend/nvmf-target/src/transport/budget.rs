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
use ashlar_reactor::{Capacity, Permit, Semaphore};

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

impl HostAccount {
    /// Creates a budget for a queue of this host.
    pub(crate) fn budget(self: &Rc<Self>) -> Budget {
        Semaphore::new(QueueAccount { host: Rc::clone(self), used: Cell::new(0) })
    }
}

/// A FIFO semaphore for the bytes that one queue holds for one purpose. A waiter must not ask for more than a slice.
pub(crate) type Budget = Semaphore<QueueAccount>;

/// Permit to hold one buffer.
pub(crate) type BudgetPermit<'a> = Permit<'a, QueueAccount>;

/// The buffer memory of one [`Budget`].
pub(crate) struct QueueAccount {
    host: Rc<HostAccount>,
    used: Cell<usize>,
}

impl QueueAccount {
    #[inline]
    fn update(&self, change: impl Fn(usize) -> usize) {
        self.used.update(&change);
        self.host.used.update(&change);
        self.host.core.used.update(&change);
    }
}

impl Capacity for QueueAccount {
    #[inline]
    fn fits(&self, bytes: usize) -> bool {
        let HostAccount { core, used } = &*self.host;
        let limit = core.pool_bytes.saturating_sub(core.used.get() + used.get());
        self.used.get() + bytes <= limit.clamp(RESERVE_BYTES, BYTES_MAX)
    }

    #[inline]
    fn charge(&self, bytes: usize) {
        self.update(|used| used + bytes);
    }

    #[inline]
    fn release(&self, bytes: usize) {
        self.update(|used| used - bytes);
    }
}

impl Drop for QueueAccount {
    fn drop(&mut self) {
        self.release(self.used.get());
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
            let budget = core.host(&nqn, &nqn).budget();
            let mut bytes = 0;
            while let Some(permit) = budget.try_acquire(RESERVE_BYTES) {
                bytes += permit.forget();
            }
            (budget, bytes)
        };
        let mut queues = Vec::from([0; 64].map(fill));
        assert!(core.used.get() <= (32 << 20) + 64 * RESERVE_BYTES);
        assert_eq!(fill(1).1, BYTES_MAX);
        queues.extend((1..1200).map(fill));
        assert!(core.is_overdrawn());
        assert_eq!(fill(1200).1, RESERVE_BYTES);
        drop(queues);
        assert_eq!(core.used.get(), 0);
    }
}
