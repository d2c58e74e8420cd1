//! Measures how long writes wait for the replicas that are known to be slow (CONTROL C19).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::membership::ReplicaId;

/// The writes and flushes for which one replica was the last to respond.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WriteDelay {
    count: u32,
    total: Duration,
    longest: Duration,
}

impl WriteDelay {
    /// Describes a single write.
    pub fn of(waited: Duration) -> Self {
        Self { count: 1, total: waited, longest: waited }
    }

    /// Adds the writes of `other`.
    pub fn merge(&mut self, other: Self) {
        self.count = self.count.saturating_add(other.count);
        self.total = self.total.saturating_add(other.total);
        self.longest = self.longest.max(other.longest);
    }

    /// Returns zero if there was no write.
    pub fn mean(self) -> Duration {
        self.total / self.count.max(1)
    }

    /// Returns zero if there was no write.
    pub fn longest(self) -> Duration {
        self.longest
    }
}

/// The delays of the slow replicas of one shard group.
#[derive(Debug, Default)]
pub(crate) struct WriteDelays {
    /// Whether there is a slow replica. Otherwise, this is all that a write reads.
    is_active: Cell<bool>,
    delays: RefCell<BTreeMap<ReplicaId, WriteDelay>>,
}

impl WriteDelays {
    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.get()
    }

    /// Does nothing unless the replica is slow.
    pub(crate) fn record(&self, replica: ReplicaId, waited: Duration) {
        if let Some(delay) = self.delays.borrow_mut().get_mut(&replica) {
            delay.merge(WriteDelay::of(waited));
        }
    }

    /// Starts a new measurement for the `slow` replicas, and returns the previous one.
    pub(crate) fn restart(&self, slow: &BTreeSet<ReplicaId>) -> BTreeMap<ReplicaId, WriteDelay> {
        self.is_active.set(!slow.is_empty());
        self.delays.replace(slow.iter().map(|replica| (*replica, WriteDelay::default())).collect())
    }
}
