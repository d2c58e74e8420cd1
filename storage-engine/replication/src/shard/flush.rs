//! Flushes volatile write caches, which turns complete updates into committed ones (PROTOCOL S1, S6).

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::World;
use ashlar_store::Blocks;

use crate::peer::Peer;
use crate::range_lock::LockMode;
use crate::shard::{Fanout, Job, Recipients, Shard, ShardError, ShardState};

/// Interval between background flushes while there are unflushed updates (PROTOCOL S1).
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// Flush state of a shard.
#[derive(Debug, Default)]
pub(super) struct FlushState {
    running: Cell<bool>,
    /// Set after a flush fails on the last replica. Never cleared, because a later flush cannot recover the lost
    /// writes.
    failed: Cell<bool>,
    /// Number of repair, resync and arbitration writes so far.
    repairs: Cell<u64>,
    /// The value of `repairs` covered by the last successful flush.
    durable_repairs: Cell<u64>,
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Starts the background flush task if it is not running.
    pub(super) fn schedule_flush(self: &Rc<Self>) {
        if self.flush.running.replace(true) {
            return;
        }
        let shard = Rc::clone(self);
        self.world.spawn(async move {
            loop {
                shard.world.sleep(FLUSH_INTERVAL).await;
                if shard.flush().await.is_err() || shard.committed.get() >= shard.sequence.borrow().complete()
                {
                    break;
                }
            }
            shard.flush.running.set(false);
        });
    }

    /// Records a repair or arbitration write, so that the next flush is not skipped.
    pub(super) fn record_repair(&self) {
        self.flush.repairs.set(self.flush.repairs.get() + 1);
    }

    /// Makes repairs durable.
    pub(super) async fn flush_repairs(self: &Rc<Self>) -> Result<(), ShardError> {
        let is_durable = self.flush.durable_repairs.get() == self.flush.repairs.get();
        if is_durable || !self.volatile() { Ok(()) } else { self.flush().await }
    }

    /// Makes all complete updates durable on all replicas.
    pub(crate) async fn flush(self: &Rc<Self>) -> Result<(), ShardError> {
        let complete = self.sequence.borrow().complete();
        if !self.volatile() {
            self.commit(complete);
            return Ok(());
        }
        // Updates that completed out of order, above the watermark, were acknowledged and must be flushed too.
        let repairs = self.flush.repairs.get();
        let is_durable = complete <= self.committed.get() && self.sequence.borrow().newest() <= complete;
        if is_durable && self.flush.durable_repairs.get() == repairs {
            // No replica is contacted, so check the leases: a newer primary may have unflushed writes.
            return self.ensure_leases().await;
        }
        // Report demotion in preference to an earlier failure, so that the host retries on the new primary.
        self.check_primary()?;
        if self.flush.failed.get() {
            return Err(ShardError::Failed {
                shard: self.id,
                cause: crate::peer::PeerError::Stopped { cause: "an earlier flush failed".to_owned() },
            });
        }
        let lock = self.lock(0, Blocks::ALL, LockMode::Optimistic).await;
        let (_lock, outcome) = Fanout::start(self, lock, Job::Flush, Recipients::All, None).await;
        match outcome {
            Ok(()) => {
                self.commit(complete);
                self.flush.durable_repairs.set(repairs.max(self.flush.durable_repairs.get()));
            }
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
