//! Read-only access to the node's NVMe-oF target, independent of its backend type.

use std::collections::BTreeSet;
use std::sync::Arc;

use ashlar_nvme::ids::Nqn;
use ashlar_target::Target;
use ashlar_target::backend::OpenBackend;
use ashlar_target::inventory::Inventory;
use ashlar_target::target::{ChangeError, ConnectedHost, Connection, Metrics};

/// The methods of [`Target`] that handlers use.
#[tonic::async_trait]
pub trait TargetView: Send + Sync + 'static {
    /// See [`Target::inventory`].
    fn inventory(&self) -> Arc<Inventory>;
    /// See [`Target::metrics`].
    fn metrics(&self) -> Metrics;
    /// See [`Target::active_metrics`].
    fn active_metrics(&self) -> Metrics;
    /// See [`Target::connected`].
    async fn connected(&self) -> Result<BTreeSet<ConnectedHost>, ChangeError>;
    /// See [`Target::connections`].
    async fn connections(&self) -> Result<Vec<Connection>, ChangeError>;
    /// See [`Target::has_host`].
    async fn has_host(&self, subsystem: &Nqn, host: &Nqn) -> Result<bool, ChangeError>;
}

#[tonic::async_trait]
impl<F: OpenBackend> TargetView for Target<F> {
    fn inventory(&self) -> Arc<Inventory> {
        Target::inventory(self)
    }

    fn metrics(&self) -> Metrics {
        Target::metrics(self)
    }

    fn active_metrics(&self) -> Metrics {
        Target::active_metrics(self)
    }

    async fn connected(&self) -> Result<BTreeSet<ConnectedHost>, ChangeError> {
        Target::connected(self).await
    }

    async fn connections(&self) -> Result<Vec<Connection>, ChangeError> {
        Target::connections(self).await
    }

    async fn has_host(&self, subsystem: &Nqn, host: &Nqn) -> Result<bool, ChangeError> {
        Target::has_host(self, subsystem, host).await
    }
}
