//! Cross-core exclusion of writes during a fused Compare-and-Write.
//!
//! No other write to the block, on any core, may run between the compare and the write. Ordinary writes must not pay
//! for this with an atomic operation or a message. The protocol resembles read-copy-update:
//!
//! 1. Each core counts its in-flight writes to a namespace in plain cells, by the parity of its gate's epoch
//!    ([`Gate::enter`]). A write enters only once its data has arrived and leaves when the backend completes, so a host
//!    that stalls mid-transfer blocks no other command.
//! 2. A fused pair takes the namespace's lock on its home core (NSID modulo cores), which serializes pairs in FIFO
//!    order.
//! 3. The pair closes every core's gate for its range ([`Gate::close`]), which blocks new overlapping writes. Each core
//!    flips its epoch and responds when the writes of the old parity have drained. Later writes count under the new
//!    parity and cannot overlap.
//! 4. Once all cores have responded, the pair reads, compares and writes.
//! 5. The pair reopens every gate and releases the lock.
//!
//! If a core has stopped in step 2 or 3, the pair reopens any gates it closed and fails with Command Interrupted, which
//! hosts retry. The protocol runs in a separate task, so a disconnect cannot leave a gate closed. A core that has not
//! opened the namespace yet still closes its gate.
//!
//! A reservation change runs the same protocol with an empty range, to wait for the writes in flight (NVME N26).

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};

use ashlar_backend::ByteRange;
use ashlar_reactor::{CoreId, Notify, call, core_count, core_local, try_core_local};

/// Identifies a namespace's gate on all cores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct GateId(u64);

impl GateId {
    pub(super) fn unique() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        GateId(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

/// The gates of one core.
#[derive(Default)]
struct Gates(RefCell<HashMap<GateId, Rc<Gate>>>);

/// Returns this core's gate for a namespace, creating it if necessary.
pub(super) fn local(id: GateId) -> Rc<Gate> {
    Rc::clone(core_local::<Gates>().0.borrow_mut().entry(id).or_default())
}

/// Removes this core's gate from the table if it is idle and only the caller and the table refer to it.
pub(super) fn release(id: GateId, gate: &Rc<Gate>) {
    let idle = gate.closed.get().is_none() && !gate.locked.get();
    // While the core shuts down, the table may already be gone.
    if idle
        && Rc::strong_count(gate) <= 2
        && let Some(gates) = try_core_local::<Gates>()
    {
        gates.0.borrow_mut().remove(&id);
    }
}

/// Per-core state of the exclusion protocol.
#[derive(Debug, Default)]
pub(super) struct Gate {
    /// Running writes by parity.
    running: [Cell<u64>; 2],
    parity: Cell<usize>,
    closed: Cell<Option<ByteRange>>,
    opened: Notify,
    drained: Notify,
    /// Whether a fused pair holds the namespace's lock. Used only on the home core.
    locked: Cell<bool>,
    unlocked: Notify,
}

/// Counts a write as in flight until dropped.
#[derive(Debug)]
pub(super) struct WriteGuard<'a> {
    gate: &'a Gate,
    parity: usize,
}

impl Drop for WriteGuard<'_> {
    #[inline]
    fn drop(&mut self) {
        let count = &self.gate.running[self.parity];
        count.set(count.get() - 1);
        if count.get() == 0 && self.parity != self.gate.parity.get() {
            self.gate.drained.notify_all();
        }
    }
}

impl Gate {
    /// Waits until the gate is open for `range`, then registers an in-flight write.
    pub(super) async fn enter(&self, range: ByteRange) -> WriteGuard<'_> {
        loop {
            match self.try_enter(range) {
                Some(guard) => return guard,
                None => self.opened.notified().await,
            }
        }
    }

    /// Registers an in-flight write if the gate is open for `range`.
    #[inline]
    pub(super) fn try_enter(&self, range: ByteRange) -> Option<WriteGuard<'_>> {
        if self.closed.get().is_some_and(|closed| closed.overlaps(range)) {
            return None;
        }
        let parity = self.parity.get();
        self.running[parity].update(|count| count + 1);
        Some(WriteGuard { gate: self, parity })
    }

    /// Closes the gate for `range` and waits for the writes already in flight.
    async fn close(&self, range: ByteRange) {
        self.closed.set(Some(range));
        let old = self.parity.get();
        // Non-empty only if an earlier `close` was canceled. Its writes must not be mistaken for new ones.
        self.drain(1 - old).await;
        self.parity.set(1 - old);
        self.drain(old).await;
    }

    async fn drain(&self, parity: usize) {
        while self.running[parity].get() > 0 {
            self.drained.notified().await;
        }
    }

    fn open(&self) {
        self.closed.set(None);
        self.opened.notify_all();
    }

    async fn lock(&self) {
        while self.locked.replace(true) {
            self.unlocked.notified().await;
        }
    }

    fn unlock(&self) {
        self.locked.set(false);
        self.unlocked.notify_one();
    }
}

/// Runs `work` while writes overlapping `range` are excluded on all cores. Returns `None`, without starting `work`, if
/// a core could not be reached.
pub(super) async fn run_exclusive<T>(
    id: GateId,
    home: CoreId,
    range: ByteRange,
    work: impl Future<Output = T>,
) -> Option<T> {
    call(home, move || async move { local(id).lock().await }).await.ok()?;
    let closed = call_all(move || async move { local(id).close(range).await }).await;
    let outcome = if closed { Some(work.await) } else { None };
    let finish = move |step: fn(&Gate)| async move {
        let gate = local(id);
        step(&gate);
        release(id, &gate);
    };
    // These calls fail only on a stopped core, whose gate no longer matters.
    call_all(move || finish(Gate::open)).await;
    let _ = call(home, move || finish(Gate::unlock)).await;
    outcome
}

/// Runs `function` on all cores concurrently. Returns false if a core has stopped.
async fn call_all<Fut>(function: impl FnOnce() -> Fut + Send + Copy + 'static) -> bool
where
    Fut: Future<Output = ()> + 'static,
{
    let calls: Vec<_> = (0..core_count()).map(|core| call(CoreId(core as u16), function)).collect();
    let mut all_replied = true;
    for reply in calls {
        if reply.await.is_err() {
            all_replied = false;
        }
    }
    all_replied
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    const BLOCK: ByteRange = ByteRange { offset: 4096, len: 4096 };
    const NEXT: ByteRange = ByteRange { offset: 8192, len: 4096 };

    fn poll<T>(future: std::pin::Pin<&mut impl Future<Output = T>>) -> Poll<T> {
        future.poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn close_waits_only_for_earlier_writes() {
        let gate = Gate::default();
        let Poll::Ready(before) = poll(pin!(gate.enter(NEXT))) else { panic!("open gate blocked a write") };
        let mut closing = pin!(gate.close(BLOCK));
        assert!(poll(closing.as_mut()).is_pending());
        let Poll::Ready(later) = poll(pin!(gate.enter(NEXT))) else {
            panic!("gate blocked a non-overlapping write")
        };
        drop(before);
        assert!(poll(closing.as_mut()).is_ready());
        drop(later);
    }

    #[test]
    fn an_overlapping_write_waits_until_the_gate_opens() {
        let gate = Gate::default();
        assert!(poll(pin!(gate.close(BLOCK))).is_ready());
        let mut entering = pin!(gate.enter(ByteRange { offset: 8191, len: 1 }));
        assert!(poll(entering.as_mut()).is_pending());
        gate.open();
        assert!(poll(entering.as_mut()).is_ready());
    }

    #[test]
    fn close_after_canceled_close_waits_for_earlier_writes() {
        let gate = Gate::default();
        let Poll::Ready(before) = poll(pin!(gate.enter(NEXT))) else { panic!("open gate blocked a write") };
        {
            let mut canceled = pin!(gate.close(BLOCK));
            assert!(poll(canceled.as_mut()).is_pending());
        }
        gate.open();
        let mut closing = pin!(gate.close(NEXT));
        assert!(poll(closing.as_mut()).is_pending());
        drop(before);
        assert!(poll(closing.as_mut()).is_ready());
    }

    #[test]
    fn lock_is_granted_in_fifo_order() {
        let gate = Gate::default();
        assert!(poll(pin!(gate.lock())).is_ready());
        let mut second = pin!(gate.lock());
        let mut third = pin!(gate.lock());
        assert!(poll(second.as_mut()).is_pending());
        assert!(poll(third.as_mut()).is_pending());
        gate.unlock();
        assert!(poll(third.as_mut()).is_pending());
        assert!(poll(second.as_mut()).is_ready());
    }
}
