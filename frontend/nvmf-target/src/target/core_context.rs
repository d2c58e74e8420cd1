//! What the queues of one core share. Unlike the core's state, it does not refer back to any queue.

use std::cell::{Ref, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_auth::dhchap::{Failure, Parties};
use ashlar_nvme::redact_host_nqn;
use ashlar_reactor::{BufferCounts, CoreId};

use crate::inventory::Inventory;
use crate::target::shared::TargetShared;
use crate::transport::batch_limit::BatchLimit;
use crate::transport::budget::CoreAccount;
use crate::transport::gather_pool::GatherPool;
use crate::transport::log_limiter::LogLimiter;
use crate::transport::round_limit::RoundLimit;

pub(crate) struct CoreContext {
    pub(crate) id: CoreId,
    pub(crate) shared: Arc<TargetShared>,
    pub(crate) gathers: GatherPool,
    pub(crate) batch_limit: Rc<BatchLimit>,
    pub(crate) round_limit: RoundLimit,
    pub(crate) buffers: Rc<CoreAccount>,
    inventory: RefCell<Arc<Inventory>>,
    authentication_log: LogLimiter,
}

impl CoreContext {
    /// Must be called on core `id`.
    pub(crate) fn new(id: CoreId, shared: Arc<TargetShared>) -> Self {
        Self {
            id,
            shared,
            gathers: GatherPool::default(),
            batch_limit: Rc::default(),
            round_limit: RoundLimit::default(),
            buffers: CoreAccount::new(BufferCounts::current().bytes()),
            inventory: RefCell::default(),
            authentication_log: LogLimiter::default(),
        }
    }

    /// Returns the inventory that this core has applied, which other cores may not have yet. Do not hold it across a
    /// wait.
    pub(crate) fn inventory(&self) -> Ref<'_, Arc<Inventory>> {
        self.inventory.borrow()
    }

    /// Returns the previous inventory.
    pub(super) fn replace_inventory(&self, inventory: Arc<Inventory>) -> Arc<Inventory> {
        self.inventory.replace(inventory)
    }

    /// Counts a failure, and logs it unless the rate limit is exceeded.
    pub(crate) fn record_authentication_failure(
        &self,
        parties: &Parties,
        peer: SocketAddr,
        failure: Failure,
    ) {
        self.record_failure_with_cause(Some(parties), peer, failure, &failure);
    }

    /// Like [`Self::record_authentication_failure`], for a host that may be unknown and with a more specific `error`.
    pub(crate) fn record_failure_with_cause(
        &self,
        parties: Option<&Parties>,
        peer: SocketAddr,
        failure: Failure,
        error: &dyn std::error::Error,
    ) {
        self.shared.authentication.record_failure(failure);
        if let Some(suppressed) = self.authentication_log.allow(ashlar_reactor::now()) {
            let host = parties.map(|parties| redact_host_nqn(parties.host.as_str()));
            let subsystem = parties.map(|parties| parties.subsystem.as_str());
            let reason = failure.name();
            tracing::warn!(host, subsystem, %peer, reason, %error, suppressed, "host authentication failed");
        }
    }
}
