//! Flushes volatile write caches, which turns complete updates into committed ones (PROTOCOL S1, S6, R20).
//!
//! A shard becomes *dirty* before it completes an update that a volatile cache may hold. It becomes clean when a flush
//! that started after the last such update has succeeded. Host flushes and the flush timer visit only dirty shards.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{Bug, World};
use ashlar_store::Version;

use crate::peer::{Peer, PeerError};
use crate::shard::{Job, Recipients, Shard, ShardError, ShardGroup, ShardState};
use crate::slots::GroupSlot;

/// Interval between background flushes of unflushed updates, which bounds what a crash leaves in doubt (PROTOCOL S1).
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of shards that one host flush has in flight on a core. Large, because shards that are flushed
/// together share a device flush.
const CONCURRENT_FLUSHES_MAX: usize = 1024;

/// Maximum number of finished batches that a group keeps for reuse: one host queue full of flushes.
const SPARE_BATCHES_MAX: usize = 128;

/// Progress of a flush of several shards, shared by the tasks that perform it.
#[derive(Default)]
pub(super) struct FlushBatch {
    /// Shards that no task has started to flush.
    slots: RefCell<Vec<GroupSlot>>,
    tasks: Cell<usize>,
    first_error: RefCell<Option<ShardError>>,
    finished: Notify,
}

/// Flush state of a shard.
#[derive(Debug, Default)]
pub(super) struct FlushState {
    /// Whether a background flush is in flight.
    running: Cell<bool>,
    /// Set after a flush fails on the last replica. Never cleared, because a later flush cannot recover the lost
    /// writes.
    failed: Cell<bool>,
    /// Number of updates that completed while a replica had a volatile cache.
    updates: Cell<u64>,
    /// The value of `updates` after the last repair, resync or arbitration write.
    last_repair: Cell<u64>,
    /// The value of `updates` covered by the last successful flush.
    durable: Cell<u64>,
}

impl<W: World, P: Peer<W>> ShardGroup<W, P> {
    /// Flushes the dirty shards.
    pub(crate) async fn flush(self: &Rc<Self>) -> Result<(), ShardError> {
        let only = match self.dirty.borrow().slots() {
            [] => return Ok(()),
            &[slot] => self.shard(slot),
            _ => None,
        };
        if let Some(shard) = only {
            return shard.flush().await;
        }
        let batch = self.spare_flush_batches.borrow_mut().pop().unwrap_or_default();
        debug_assert!(
            batch.tasks.get() == 0 && batch.slots.borrow().is_empty(),
            "only a finished batch is reused"
        );
        batch.slots.borrow_mut().extend_from_slice(self.dirty.borrow().slots());
        batch.tasks.set(batch.slots.borrow().len().min(CONCURRENT_FLUSHES_MAX));
        // Unlike a set of futures, tasks need no allocation.
        for _ in 0..batch.tasks.get() {
            self.world.spawn(Rc::clone(self).flush_batch(Rc::clone(&batch)));
        }
        while batch.tasks.get() > 0 {
            batch.finished.notified().await;
        }
        assert!(batch.slots.borrow().is_empty(), "a flush visits every shard that was dirty at its start");
        let error = batch.first_error.take();
        let mut spare = self.spare_flush_batches.borrow_mut();
        if spare.len() < SPARE_BATCHES_MAX {
            spare.push(batch);
        }
        match error {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    async fn flush_batch(self: Rc<Self>, batch: Rc<FlushBatch>) {
        // A closure, so that the borrow ends before the flush.
        let next_slot = || batch.slots.borrow_mut().pop();
        while let Some(slot) = next_slot() {
            let Some(shard) = self.shard(slot) else { continue };
            if let Err(error) = shard.flush().await {
                batch.first_error.borrow_mut().get_or_insert(error);
            }
        }
        batch.tasks.update(|tasks| tasks - 1);
        if batch.tasks.get() == 0 {
            batch.finished.notify_all();
        }
    }

    fn start_flush_timer(self: &Rc<Self>) {
        if self.flush_timer_running.replace(true) {
            return;
        }
        let group = Rc::clone(self);
        self.world.spawn(async move {
            while group.flush_timer_running.get() {
                group.world.sleep(FLUSH_INTERVAL).await;
                group.flush_timer_running.set(group.start_background_flushes());
            }
        });
    }

    /// Flushes each dirty shard in its own task, so that a hung replica delays no other shard. Returns whether any
    /// shard can still be flushed.
    fn start_background_flushes(&self) -> bool {
        let dirty = self.dirty.borrow();
        let mut is_flushing = false;
        for &slot in dirty.slots() {
            let Some(shard) = self.shard(slot) else { continue };
            if shard.flush.failed.get() || shard.check_primary().is_err() {
                continue;
            }
            is_flushing = true;
            if !shard.flush.running.replace(true) {
                self.world.spawn(async move {
                    // The shard stays dirty after a failure, so the next host flush reports it.
                    let _ = shard.flush().await;
                    shard.flush.running.set(false);
                });
            }
        }
        is_flushing
    }
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Records an update that may be in a volatile cache. Must be called before the update is acknowledged or visible.
    pub(super) fn mark_dirty(&self) {
        debug_assert!(
            self.flush.durable.get() <= self.flush.updates.get(),
            "no flush covers a future update"
        );
        self.flush.updates.update(|updates| updates + 1);
        self.group.dirty.borrow_mut().insert(self.slot);
        self.group.start_flush_timer();
    }

    /// Records that everything was flushed when the shard had this watermark and update count.
    async fn mark_durable(&self, complete: Version, updates: u64) {
        assert!(updates <= self.flush.updates.get(), "a flush covers only updates that have completed");
        // Callers rely on the watermark having advanced.
        self.wait_for_tracking().await;
        self.commit(complete);
        self.flush.durable.update(|durable| durable.max(updates));
        if updates == self.flush.updates.get() {
            self.group.dirty.borrow_mut().remove(self.slot);
        }
    }

    /// Records a repair, resync or arbitration write, so that the next flush is not skipped.
    pub(super) fn record_repair(&self) {
        if self.volatile() {
            self.mark_dirty();
            self.flush.last_repair.set(self.flush.updates.get());
        }
    }

    /// Makes repairs durable.
    pub(super) async fn flush_repairs(self: &Rc<Self>) -> Result<(), ShardError> {
        let is_durable = self.flush.durable.get() >= self.flush.last_repair.get();
        if is_durable || !self.volatile() { Ok(()) } else { self.flush().await }
    }

    /// Makes all complete updates durable on all replicas.
    pub(crate) async fn flush(self: &Rc<Self>) -> Result<(), ShardError> {
        let complete = self.sequence.borrow().complete();
        let updates = self.flush.updates.get();
        if !self.volatile() {
            self.mark_durable(complete, updates).await;
            return Ok(());
        }
        // The count also covers updates that completed out of order, above the watermark.
        if complete <= self.committed.get() && self.flush.durable.get() == updates {
            // No replica is contacted, so check the leases: a newer primary may have unflushed writes.
            return self.ensure_leases().await;
        }
        // Report demotion in preference to an earlier failure, so that the host retries on the new primary.
        self.check_primary()?;
        if self.flush.failed.get() {
            return Err(ShardError::Failed {
                shard: self.id,
                cause: PeerError::Stopped { cause: "an earlier flush failed".to_owned() },
            });
        }
        if self.world.bug(Bug::CleanBeforeFlushed) {
            self.group.dirty.borrow_mut().remove(self.slot);
        }
        let outcome = self.broadcast(Job::Flush, Recipients::All).await;
        match outcome {
            Ok(()) => self.mark_durable(complete, updates).await,
            Err(_) => self.flush.failed.set(self.check_primary().is_ok()),
        }
        outcome
    }
}

impl<W: World, P: Peer<W>> Shard<W, P> {
    /// Makes all completed writes durable on all in-sync replicas. Performs no I/O without volatile write caches. After
    /// one failure, flushes keep failing until the volume is reopened.
    pub async fn flush(&self) -> Result<(), ShardError> {
        self.0.flush().await
    }
}
