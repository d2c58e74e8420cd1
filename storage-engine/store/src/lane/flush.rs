//! Flush coalescing: the lanes of a device have at most one cache flush in flight (PROTOCOL S6).
//!
//! The lanes may be on different cores, so they share only a sequence counter, which is odd while a flush runs. A
//! caller computes the value that the counter will have after a flush that has not started yet, and waits for it. The
//! first lane that finds the counter even issues that flush for all of them. No core ever blocks.
//!
//! A host's Flush reaches the lanes one after the other, so all but the first find a flush that is running or over.
//! Each lane therefore computes that value already when a change completes, and a host waits only for that:
//!
//! ```text
//! counter   lane 0                          lane 1
//! 4         a write completes, needs 6      a write completes, needs 6
//! 5         Flush arrives, starts a flush
//! 5                                         Flush arrives, waits for 6, and not for 8
//! 6         Flush completes                 Flush completes
//! ```
//!
//! Each lane with waiting callers runs one task, so that canceling a caller never abandons a flush that others need.

use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use ashlar_io::sync::Notify;
use ashlar_io::{Bug, Disk, DiskError, DiskErrorKind, World};
use futures_util::task::AtomicWaker;

use super::medium::{Access, Writability};
use super::types::LaneError;
use crate::format::layout::MAX_LANES;

/// A value of a device's counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) struct FlushSequence(pub(super) u64);

impl FlushSequence {
    /// Returns the value at which all writes that have completed so far are durable. A flush that is already running
    /// may not cover them.
    #[inline]
    fn after_next_flush(self) -> Self {
        Self(self.0.next_multiple_of(2) + 2)
    }
}

/// The writes that a caller needs to be durable. In both cases, only those that have completed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FlushScope {
    /// The lane's journal blocks, and the data of their records. Any flush that started after them will do.
    Changes,
    /// Metadata too, and whatever another process has written. That takes a flush that has not started yet.
    Everything,
}

/// Flush state shared by all lanes of a device.
#[derive(Debug, Default)]
pub(super) struct DeviceFlushes {
    /// Incremented when a flush starts and when it succeeds. Stays odd after a failure.
    sequence: AtomicU64,
    /// Bitmask of the lanes that wait for the running flush to end.
    waiting_lanes: AtomicU32,
    wakers: [AtomicWaker; MAX_LANES as usize],
    /// Only the lane that runs the flush sets this, so setting it never blocks.
    failure: OnceLock<String>,
}

impl DeviceFlushes {
    /// Returns the cause if a flush has failed. This is permanent, because a later success would not cover the writes
    /// that may have been lost.
    #[inline]
    fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }

    /// Waits until the flush that set the counter to `running` has ended.
    async fn wait(&self, lane: u32, running: u64) {
        debug_assert!(!running.is_multiple_of(2), "the counter is odd while a flush runs");
        poll_fn(|context| {
            // Register first: either the flushing lane sees the bit, or this lane sees the result.
            self.wakers[lane as usize].register(context.waker());
            self.waiting_lanes.fetch_or(1 << lane, SeqCst);
            let ended = self.sequence.load(SeqCst) != running || self.failure().is_some();
            if ended { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

/// The flush in flight. Dropping it publishes the result, even if the core shuts down first.
struct RunningFlush<'a> {
    device: &'a DeviceFlushes,
    result: Option<Result<(), DiskError>>,
}

impl Drop for RunningFlush<'_> {
    fn drop(&mut self) {
        match self.result.take() {
            Some(Ok(())) => {
                let running = self.device.sequence.fetch_add(1, SeqCst);
                assert!(!running.is_multiple_of(2), "only the lane that started a flush ends it");
            }
            failed => {
                let cause = match failed {
                    Some(Err(error)) => error.to_string(),
                    _ => "the data core has stopped".to_owned(),
                };
                self.device.failure.get_or_init(|| format!("failed to flush device cache: {cause}"));
            }
        }
        let waiting = self.device.waiting_lanes.swap(0, SeqCst);
        for (lane, waker) in self.device.wakers.iter().enumerate() {
            if waiting >> lane & 1 == 1 {
                waker.wake();
            }
        }
    }
}

/// One lane's access to the flushes of its device.
pub(super) struct FlushCoalescer<W: World> {
    world: W,
    disk: W::Disk,
    lane: u32,
    device: Arc<DeviceFlushes>,
    writability: Arc<Writability>,
    /// The counter value from which the lane's completed changes are durable.
    changes_durable_at: Cell<FlushSequence>,
    /// The highest counter value that a caller has waited for.
    required: Cell<u64>,
    task_running: Cell<bool>,
    /// Notified when the counter may have advanced or a flush has failed.
    progressed: Notify,
}

impl<W: World> FlushCoalescer<W> {
    pub(super) fn new(
        world: W,
        disk: W::Disk,
        lane: u32,
        device: Arc<DeviceFlushes>,
        writability: Arc<Writability>,
    ) -> Rc<Self> {
        Rc::new(Self {
            world,
            disk,
            lane,
            device,
            writability,
            changes_durable_at: Cell::default(),
            required: Cell::new(0),
            task_running: Cell::new(false),
            progressed: Notify::new(),
        })
    }

    #[inline]
    pub(super) fn sequence(&self) -> FlushSequence {
        FlushSequence(self.device.sequence.load(SeqCst))
    }

    /// Must be called after a write in [`FlushScope::Changes`] has completed, before anything else learns of that.
    /// Returns the value of [`FlushCoalescer::sequence`] from which all writes that have completed so far are durable.
    #[inline]
    pub(super) fn record_change(&self) -> FlushSequence {
        if self.disk.geometry().volatile_cache {
            self.changes_durable_at.set(self.after_next_flush());
        }
        self.changes_durable_at.get()
    }

    #[inline]
    fn after_next_flush(&self) -> FlushSequence {
        if self.world.bug(Bug::JoinRunningFlush) {
            return FlushSequence((self.sequence().0 + 1).next_multiple_of(2));
        }
        self.sequence().after_next_flush()
    }

    /// Returns the cause if a flush of the device has failed.
    #[inline]
    pub(super) fn failure(&self) -> Option<&str> {
        self.device.failure()
    }

    /// Makes the writes durable that completed before the first poll. Performs no I/O without a volatile cache.
    pub(super) async fn flush(self: &Rc<Self>, scope: FlushScope) -> Result<(), LaneError> {
        if !self.disk.geometry().volatile_cache {
            return Ok(());
        }
        let FlushSequence(required) = match scope {
            FlushScope::Changes => self.changes_durable_at.get(),
            FlushScope::Everything => self.after_next_flush(),
        };
        self.required.update(|highest| highest.max(required));
        if self.sequence().0 < required && !self.task_running.replace(true) {
            self.world.spawn(Rc::clone(self).run());
        }
        while self.device.sequence.load(SeqCst) < required {
            if let Some(cause) = self.device.failure() {
                return Err(LaneError::Stopped(cause.to_owned()));
            }
            self.progressed.notified().await;
        }
        Ok(())
    }

    async fn flush_disk(&self) -> Result<(), DiskError> {
        match self.writability.access {
            Access::ReadWrite => {
                // A flush that fails for lack of space has lost writes too.
                self.disk
                    .flush()
                    .await
                    .inspect_err(|_| self.writability.record_refusal(0..0, DiskErrorKind::Other))
            }
            Access::ReadOnly { .. } => Ok(()),
        }
    }

    /// Issues or waits for flushes until all callers are served.
    async fn run(self: Rc<Self>) {
        let device = &*self.device;
        debug_assert!(self.task_running.get(), "callers know that the lane's flush task is running");
        loop {
            let sequence = device.sequence.load(SeqCst);
            let is_done = sequence >= self.required.get() || device.failure().is_some();
            self.progressed.notify_all();
            if is_done {
                self.task_running.set(false);
                return;
            }
            if !sequence.is_multiple_of(2) {
                device.wait(self.lane, sequence).await;
            } else if device.sequence.compare_exchange(sequence, sequence + 1, SeqCst, SeqCst).is_ok() {
                let mut flush = RunningFlush { device, result: None };
                let result = self.flush_disk().await;
                if result.is_err() && self.world.bug(Bug::HideFailedFlush) {
                    flush.result = Some(Ok(()));
                } else {
                    flush.result = Some(result);
                }
                drop(flush);
            }
        }
    }
}
