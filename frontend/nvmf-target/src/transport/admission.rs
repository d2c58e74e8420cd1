//! Decides when an I/O command may start: once the backend's rate limits allow it (PROTOCOL Q1), and then once its
//! queue may hold another buffer (NVME N14). A waiting command holds nothing that other queues need.

use std::time::Duration;

use ashlar_backend::Backend;
use ashlar_nvme::Status;
use ashlar_reactor::first;

use crate::backend::OpenBackend;
use crate::io::{DataPort, Request};
use crate::target::namespaces::NamespaceGuard;
use crate::transport::budget::{BudgetPermit, buffer_bytes};
use crate::transport::host_data::HostData;
use crate::transport::queue::Queue;

/// What a command has to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Blocked {
    RateLimit,
    Budget,
}

impl<F: OpenBackend> Queue<F> {
    /// Returns the permit for a command's first buffer if the command may start immediately.
    #[inline]
    pub(super) fn try_admit(
        &self,
        namespace: &NamespaceGuard<F::Backend>,
        request: &Request,
    ) -> Result<BudgetPermit<'_>, Blocked> {
        // Flushes and reservation commands need no buffer from the pool, and are not limited.
        let Some(bytes) = request.data_bytes() else { return Ok(self.budgets.small.charge(0)) };
        if self.budgets.throttled.is_locked() || !namespace.core().backend().try_admit(bytes) {
            return Err(Blocked::RateLimit);
        }
        let bytes = buffer_bytes(bytes as usize);
        self.budgets.for_size(bytes).try_acquire(bytes).ok_or(Blocked::Budget)
    }

    /// Continues after [`Self::try_admit`], and also returns the time spent waiting for rate limits.
    /// Fails if the command is aborted or its controller ends (PROTOCOL R9).
    pub(super) async fn admit(
        &self,
        namespace: &NamespaceGuard<F::Backend>,
        request: &Request,
        port: &HostData<'_, F>,
        blocked: Blocked,
    ) -> Result<(BudgetPermit<'_>, Duration), Status> {
        let budgets = &self.budgets;
        let bytes = request.data_bytes().unwrap_or(0);
        let _capsule = budgets.backlog.charge(port.copy_capsule());
        if self.is_backlogged() {
            namespace.record_backlogged();
        }
        let acquire = async {
            let mut throttled = Duration::ZERO;
            if blocked == Blocked::RateLimit {
                let started = ashlar_reactor::now();
                let _turn = budgets.throttled.lock().await;
                // The commands of a closed queue must not use up the limit.
                self.check_active()?;
                let admitted = first(namespace.core().backend().admit(bytes), self.wait_closed()).await;
                admitted.map_err(|()| Status::ABORTED_SQ_DELETION)?;
                throttled = ashlar_reactor::now().since(started);
                namespace.record_throttled(throttled);
            }
            let bytes = buffer_bytes(bytes as usize);
            Ok((budgets.for_size(bytes).acquire(bytes).await, throttled))
        };
        let permit = port.wait(acquire).await;
        budgets.backlog_changed.notify_all();
        permit?
    }

    /// Returns whether the queue must stop receiving, because its waiting commands hold too much data. It continues
    /// while R2T data is outstanding, since they may be waiting for that command.
    pub(super) fn is_backlogged(&self) -> bool {
        !self.budgets.backlog.has_capacity(0) && !self.transfers.is_in_use() && !self.is_closed()
    }
}
