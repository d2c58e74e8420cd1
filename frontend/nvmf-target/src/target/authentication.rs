//! Counts and logs the results of host authentication, and enforces policy changes on established queues (NVME N21).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use ashlar_auth::dhchap::{Failure, Parties};
use ashlar_nvme::redact_host_nqn;

use crate::backend::OpenBackend;
use crate::target::core_state::CoreState;
use crate::transport::queue::{CloseReason, Queue};

/// Results of host authentication since the target started.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AuthenticationMetrics {
    /// Successful DH-HMAC-CHAP transactions. Each queue runs its own.
    pub succeeded: u64,
    /// Failures by reason, including the reasons that have not occurred.
    pub failed: BTreeMap<Failure, u64>,
}

/// The counters behind [`AuthenticationMetrics`], shared by all cores.
#[derive(Debug, Default)]
pub(crate) struct AuthenticationCounts {
    succeeded: AtomicU64,
    failed: [AtomicU64; Failure::ALL.len()],
}

impl AuthenticationCounts {
    pub(crate) fn record_success(&self) {
        self.succeeded.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn snapshot(&self) -> AuthenticationMetrics {
        let failed = self.failed.iter().map(|count| count.load(Ordering::Relaxed));
        AuthenticationMetrics {
            succeeded: self.succeeded.load(Ordering::Relaxed),
            failed: Failure::ALL.into_iter().zip(failed).collect(),
        }
    }
}

impl<F: OpenBackend> CoreState<F> {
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
        if let Some(count) = self.shared.authentication.failed.get(failure as usize) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(suppressed) = self.acceptors.authentication_log.allow(ashlar_reactor::now()) {
            let host = parties.map(|parties| redact_host_nqn(parties.host.as_str()));
            let subsystem = parties.map(|parties| parties.subsystem.as_str());
            let reason = failure.name();
            tracing::warn!(host, subsystem, %peer, reason, %error, suppressed, "host authentication failed");
        }
    }
}

impl<F: OpenBackend> Queue<F> {
    /// Closes the queue if it does not satisfy the security policy of its subsystem.
    pub(crate) fn enforce_policy(&self) {
        let host = &self.controller.host_nqn;
        let subsystem = &self.controller.subsystem;
        let inventory = self.core.inventory.borrow();
        let check =
            inventory.security(subsystem).map(|policy| policy.check(host, &self.credentials.borrow()));
        if !matches!(check, Some(Err(_))) || self.is_closed() {
            return;
        }
        // Count controllers, not queues.
        if self.qid.is_admin() {
            self.core.record_authentication_failure(&self.parties(), self.peer, Failure::Revoked);
        }
        self.close(CloseReason::Withdrawn);
    }
}
