//! Counters of the results of host authentication.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use ashlar_auth::dhchap::Failure;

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

    pub(crate) fn record_failure(&self, failure: Failure) {
        self.failed[failure as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn snapshot(&self) -> AuthenticationMetrics {
        let failed = self.failed.iter().map(|count| count.load(Ordering::Relaxed));
        AuthenticationMetrics {
            succeeded: self.succeeded.load(Ordering::Relaxed),
            failed: Failure::ALL.into_iter().zip(failed).collect(),
        }
    }
}
