//! Registers the node ID with the cluster, so that the controller plugin accepts it.

use std::sync::Arc;
use std::time::Duration;

use ashlar_attach::host::Host;
use tonic::Status;

use super::{Cluster, Node};

/// Timeout for one attempt, which delays `NodeGetInfo` while the cluster is unreachable.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between registrations. It limits how long a control plane restored from a backup does not know the node.
const RENEWAL_INTERVAL: Duration = Duration::from_mins(1);

/// Delay after a failed attempt.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

impl<M: Host, C: Cluster> Node<M, C> {
    /// Returns whether the node is now registered, and logs the error otherwise.
    pub(super) async fn try_register(&self) -> bool {
        let result = tokio::time::timeout(REGISTRATION_TIMEOUT, self.cluster.register(&self.name)).await;
        let result = result.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")));
        if let Err(status) = &result {
            tracing::warn!(node = self.name, error = status.message(), "failed to register node; will retry");
        }
        result.is_ok()
    }

    /// Keeps the node registered. Never returns.
    pub(crate) async fn run_registration(self: Arc<Self>) {
        loop {
            let delay = if self.try_register().await { RENEWAL_INTERVAL } else { RETRY_INTERVAL };
            tokio::time::sleep(delay).await;
        }
    }
}
