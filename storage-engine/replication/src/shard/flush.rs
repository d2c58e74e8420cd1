//! Flushes volatile write caches, which turns complete updates into committed ones (PROTOCOL S1, S6, R20).
//!
//! A shard becomes *dirty* before it completes an update that a volatile cache may hold. It becomes clean when a flush
//! that started after the last such update has succeeded. Host flushes and the flush timer visit only dirty shards.

use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Bug, World};
use ashlar_store::Version;

use super::error::ShardError;
use super::fanout::Recipients;
use super::group::ShardGroup;
use super::parts::flush_batch::FlushBatch;
use super::parts::flush_progress::UpdateCount;
use super::request::Job;
use super::state::{Shard, ShardState};
use crate::peer::{Peer, PeerError};

/// Interval between background flushes of unflushed updates, which bounds what a crash leaves in doubt (PROTOCOL S1).
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of shards that one host flush has in flight on a core. Large, because shards that are flushed
/// together share a device flush.
const CONCURRENT_FLUSHES_MAX: usize = 1024;

/// Maximum number of finished batches that a group keeps for reuse: one host queue full of flushes.
const SPARE_BATCHES_MAX: usize = 128;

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
        let tasks = self.dirty.borrow().slots().len().min(CONCURRENT_FLUSHES_MAX);
        batch.start(self.dirty.borrow().slots(), tasks);
        // Unlike a set of futures, tasks need no allocation.
        for _ in 0..tasks {
            self.world.spawn(Rc::clone(self).flush_batch(Rc::clone(&batch)));
        }
        let outcome = batch.finish().await;
        let mut spare = self.spare_flush_batches.borrow_mut();
        if spare.len() < SPARE_BATCHES_MAX {
            spare.push(batch);
        }
        outcome
    }

    async fn flush_batch(self: Rc<Self>, batch: Rc<FlushBatch>) {
        while let Some(slot) = batch.take_shard() {
            let Some(shard) = self.shard(slot) else { continue };
            if let Err(error) = shard.flush().await {
                batch.record_error(error);
            }
        }
        batch.end_task();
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
            if shard.flush.has_failed() || shard.check_primary().is_err() {
                continue;
            }
            is_flushing = true;
            if !shard.flush.is_in_background() {
                shard.flush.begin_background();
                self.world.spawn(async move {
                    // The shard stays dirty after a failure, so the next host flush reports it.
                    let _ = shard.flush().await;
                    shard.flush.end_background();
                });
            }
        }
        is_flushing
    }
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Records an update that may be in a volatile cache. Must be called before the update is acknowledged or visible.
    pub(super) fn mark_dirty(&self) {
        self.flush.record_update();
        self.group.dirty.borrow_mut().insert(self.slot);
        self.group.start_flush_timer();
    }

    /// Records that everything was flushed when the shard had this watermark and update count.
    async fn mark_durable(&self, complete: Version, updates: UpdateCount) {
        // Callers rely on the watermark having advanced.
        self.wait_for_tracking().await;
        self.commit(complete);
        self.flush.mark_durable(updates);
        if self.flush.is_clean() {
            self.group.dirty.borrow_mut().remove(self.slot);
        }
    }

    /// Records a repair or resync write, so that the next flush is not skipped.
    pub(super) fn record_repair(&self) {
        if self.volatile() {
            self.mark_dirty();
        }
    }

    /// Makes all complete updates durable on all replicas.
    pub(crate) async fn flush(self: &Rc<Self>) -> Result<(), ShardError> {
        let complete = self.versions.complete();
        let updates = self.flush.updates();
        if !self.volatile() {
            self.mark_durable(complete, updates).await;
            return Ok(());
        }
        if complete <= self.versions.committed() && self.flush.is_clean() {
            // No replica is contacted, so check the leases: a newer primary may have unflushed writes.
            return self.ensure_leases().await;
        }
        // Report demotion in preference to an earlier failure, so that the host retries on the new primary.
        self.check_primary()?;
        if self.flush.has_failed() {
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
            Err(_) if self.check_primary().is_ok() => self.flush.fail(),
            Err(_) => {}
        }
        outcome
    }
}

impl<W: World, P: Peer<W>> Shard<W, P> {
    /// Returns false if all completed writes are known to be durable, because no replica has a volatile write cache.
    #[inline]
    pub fn may_need_flush(&self) -> bool {
        self.0.volatile() || !self.0.flush.is_clean()
    }

    /// Makes all completed writes durable on all in-sync replicas. Performs no I/O without volatile write caches. After
    /// one failure, flushes keep failing until the volume is reopened.
    pub async fn flush(&self) -> Result<(), ShardError> {
        self.0.flush().await
    }
}
