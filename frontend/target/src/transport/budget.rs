//! Buffer budgets (NVME N14): a per-queue limit, so that one queue cannot exhaust a core's pool, and a per-core limit
//! on buffers waiting for R2T data.

use std::cell::Cell;
use std::rc::Rc;

use ashlar_nvme::Status;
use ashlar_reactor::buffer::CLASS_BYTES;
use ashlar_reactor::{BufferCounts, FifoMutex, Notify};

/// Per-queue limit, applied separately to outstanding R2T data and to large reads. It equals 32 slices (a tenth of a
/// core's pool) or about a thousand small writes. A request is always granted if nothing else is held, so every queue
/// makes progress.
const BYTES_MAX: u32 = 4 * 1024 * 1024;

/// Returns the index and size of the smallest buffer class that holds `bytes`.
fn size_class(bytes: u32) -> (usize, u32) {
    let fits = CLASS_BYTES.iter().position(|size| bytes as usize <= *size);
    // Requests never exceed one slice, the largest class.
    let index = fits.unwrap_or(CLASS_BYTES.len() - 1);
    (index, CLASS_BYTES[index] as u32)
}

/// Limits, per size class, the number of buffers waiting for R2T data.
pub(crate) struct R2tQuota([Rc<Budget>; CLASS_BYTES.len()]);

impl R2tQuota {
    /// Creates the current core's quota: half of each size class. A dead host pins its buffers until it times out, and
    /// the other half keeps the remaining hosts running.
    pub(crate) fn for_current_core() -> Self {
        let BufferCounts { blocks, capsules, slices } = BufferCounts::current();
        Self([blocks, capsules, slices].map(|count| Rc::new(Budget::with_limit((count / 2).max(1)))))
    }

    /// Creates a quota of one buffer of any size.
    pub(crate) fn single_buffer() -> Self {
        let budget = Rc::new(Budget::with_limit(1));
        Self(std::array::from_fn(|_| Rc::clone(&budget)))
    }

    /// Acquires a permit for a buffer of `bytes` bytes if one is available immediately.
    pub(crate) fn try_acquire(&self, bytes: usize) -> Option<R2tPermit> {
        let budget = &self.0[size_class(bytes as u32).0];
        budget.try_acquire_units(1)?.forget();
        Some(R2tPermit(Rc::clone(budget)))
    }

    /// Waits for a permit, in FIFO order.
    pub(crate) async fn acquire(&self, bytes: usize) -> Result<R2tPermit, Status> {
        let budget = &self.0[size_class(bytes as u32).0];
        budget.acquire_units(1).await?.forget();
        Ok(R2tPermit(Rc::clone(budget)))
    }
}

/// Permit for one buffer to wait for R2T data. Released on drop.
pub(crate) struct R2tPermit(Rc<Budget>);

impl Drop for R2tPermit {
    fn drop(&mut self) {
        self.0.release_units(1);
    }
}

/// A FIFO counting semaphore for buffers.
pub(crate) struct Budget {
    limit: u32,
    used: Cell<u32>,
    waiters: FifoMutex,
    released: Notify,
    closed: Cell<bool>,
}

impl Budget {
    pub(crate) fn new() -> Self {
        Self::with_limit(BYTES_MAX)
    }

    fn with_limit(limit: u32) -> Self {
        let (used, closed) = (Cell::new(0), Cell::new(false));
        Self { limit, used, waiters: FifoMutex::new(), released: Notify::new(), closed }
    }

    /// Returns whether any permit is held.
    pub(crate) fn is_in_use(&self) -> bool {
        self.used.get() > 0
    }

    /// Waits, in FIFO order, for a [`BudgetPermit`] to hold a buffer of `bytes` bytes.
    pub(crate) async fn acquire(&self, bytes: u32) -> Result<BudgetPermit<'_>, Status> {
        self.acquire_units(size_class(bytes).1).await
    }

    async fn acquire_units(&self, units: u32) -> Result<BudgetPermit<'_>, Status> {
        let _guard = self.waiters.lock().await;
        loop {
            if self.closed.get() {
                return Err(Status::ABORTED_SQ_DELETION);
            }
            let used = self.used.get();
            if used == 0 || used + units <= self.limit {
                self.used.set(used + units);
                return Ok(BudgetPermit { budget: self, units });
            }
            self.released.notified().await;
        }
    }

    /// Acquires a permit if one is available immediately.
    pub(crate) fn try_acquire(&self, bytes: u32) -> Option<BudgetPermit<'_>> {
        self.try_acquire_units(size_class(bytes).1)
    }

    fn try_acquire_units(&self, units: u32) -> Option<BudgetPermit<'_>> {
        let used = self.used.get();
        if self.closed.get() || self.waiters.is_locked() || used + units > self.limit {
            return None;
        }
        self.used.set(used + units);
        Some(BudgetPermit { budget: self, units })
    }

    /// Releases the share of a forgotten [`BudgetPermit`] for a buffer of `bytes` bytes.
    pub(crate) fn release(&self, bytes: u32) {
        self.release_units(size_class(bytes).1);
    }

    fn release_units(&self, units: u32) {
        self.used.set(self.used.get().saturating_sub(units));
        self.released.notify_one();
    }

    /// Fails all current and future waiters, because the queue has closed.
    pub(crate) fn close(&self) {
        self.closed.set(true);
        self.released.notify_all();
    }
}

/// Permit to hold one buffer. Released on drop.
pub(crate) struct BudgetPermit<'a> {
    budget: &'a Budget,
    units: u32,
}

impl BudgetPermit<'_> {
    /// Consumes the permit without releasing it. The caller must later call [`Budget::release`].
    pub(crate) fn forget(self) {
        std::mem::forget(self);
    }
}

impl Drop for BudgetPermit<'_> {
    fn drop(&mut self) {
        self.budget.release_units(self.units);
    }
}
