//! Decides when an I/O command may start: once the backend's rate limits allow it (PROTOCOL Q1), and then once its
//! queue may hold another buffer (NVME N14). A waiting command holds nothing that other queues need.
//!
//! Before that, the first commands of a controller and the Flushes that follow a failed one wait for the controller.

use std::time::Duration;

use ashlar_backend::Backend;
use ashlar_nvme::Status;
use ashlar_nvme::ids::is_attachment;
use ashlar_reactor::{first, sleep, sleep_until};

use crate::backend::OpenBackend;
use crate::controller::origin::is_partition_scan;
use crate::io::{DataPort, Request, error_status};
use crate::limits::RECEIPT_POLL_INTERVAL;
use crate::target::namespaces::NamespaceGuard;
use crate::transport::budget::{BudgetPermit, buffer_bytes};
use crate::transport::host_data::HostData;
use crate::transport::queue::Queue;

/// What a command has to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Blocked {
    Controller,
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
        if !self.controller.origin.has_started() {
            return Err(Blocked::Controller);
        }
        // Flushes and reservation commands need no buffer from the pool, and are not limited.
        let Some(bytes) = request.data_bytes() else {
            // Only once a failure has arrived or is lost can the backend decide whether to repeat it (PROTOCOL R37).
            if self.controller.failed_flushes.are_in_transit() {
                return Err(Blocked::Controller);
            }
            return Ok(self.budgets.small.charge(0));
        };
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
        mut blocked: Blocked,
    ) -> Result<(BudgetPermit<'_>, Duration), Status> {
        let budgets = &self.budgets;
        let bytes = request.data_bytes().unwrap_or(0);
        let _capsule = budgets.backlog.charge(port.copy_capsule());
        if self.is_backlogged() {
            namespace.record_backlogged();
        }
        let acquire = async {
            self.start_controller(namespace, request).await?;
            while blocked == Blocked::Controller {
                match self.try_admit(namespace, request) {
                    Ok(permit) => return Ok((permit, Duration::ZERO)),
                    Err(Blocked::Controller) => sleep(RECEIPT_POLL_INTERVAL).await,
                    Err(next) => blocked = next,
                }
                self.check_active()?;
            }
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

    /// Waits until the controller may run its first command, and tells the backend if that shows a reboot (NVME N16).
    async fn start_controller(
        &self,
        namespace: &NamespaceGuard<F::Backend>,
        request: &Request,
    ) -> Result<(), Status> {
        let controller = &self.controller;
        let origin = &controller.origin;
        if origin.has_started() {
            return Ok(());
        }
        if origin.starts_at() > ashlar_reactor::now() {
            let _ = first(sleep_until(origin.starts_at()), self.wait_closed()).await;
            self.check_active()?;
        }
        if request.read_range().is_some_and(is_partition_scan)
            && !origin.has_history()
            && !is_attachment(&controller.host_nqn)
        {
            namespace.core().backend().record_reboot(controller.sender()).await.map_err(error_status)?;
        }
        origin.start();
        Ok(())
    }

    /// Returns whether the queue must stop receiving, because its waiting commands hold too much data. It continues
    /// while R2T data is outstanding, since they may be waiting for that command.
    pub(super) fn is_backlogged(&self) -> bool {
        !self.budgets.backlog.has_capacity(0) && !self.transfers.is_in_use() && !self.is_closed()
    }
}
