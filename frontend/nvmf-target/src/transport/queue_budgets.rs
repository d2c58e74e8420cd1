//! The limits on the memory that the commands of one queue hold (NVME N14).

use std::rc::Rc;

use ashlar_reactor::{FifoMutex, Notify};

use crate::transport::budget::{Budget, HostAccount};
use crate::transport::outbox::SMALL_BYTES;

pub(crate) struct QueueBudgets {
    /// Separate budgets, so that small commands do not wait for large ones.
    pub(super) small: Budget,
    pub(super) large: Budget,
    /// In-capsule data of waiting commands.
    pub(super) backlog: Budget,
    /// Held while waiting for a rate limit. Queues thus take turns, whatever their depth.
    pub(super) throttled: FifoMutex,
    /// Notified when the queue may no longer be backlogged.
    pub(super) backlog_changed: Notify,
}

impl QueueBudgets {
    pub(super) fn new(host: &Rc<HostAccount>) -> Self {
        Self {
            small: host.budget(),
            large: host.budget(),
            backlog: host.budget(),
            throttled: FifoMutex::new(),
            backlog_changed: Notify::new(),
        }
    }

    #[inline]
    pub(super) fn for_size(&self, bytes: usize) -> &Budget {
        if bytes <= SMALL_BYTES { &self.small } else { &self.large }
    }
}
