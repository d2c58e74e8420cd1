//! What the target needs of a namespace's storage beyond the protocol-independent [`Backend`]: a way to open it on each
//! core, and a store for NVMe reservations.

use std::future::Future;
use std::sync::Arc;

use ashlar_backend::{Backend, BackendError, BackendInfo};
use ashlar_nvme::Status;
use ashlar_nvme::reservation::{Change, Issuer, Reservations};
use ashlar_reactor::CoreId;

/// Opens a namespace's storage on each core.
pub trait OpenBackend: Send + Sync + 'static {
    /// The per-core handle type.
    type Backend: Backend + ReservationStore;

    /// Returns the backend's constant properties, which are the same on all cores.
    fn info(&self) -> BackendInfo;

    /// Returns the name that hosts see in Identify Namespace.
    fn name(&self) -> Option<&str> {
        None
    }

    /// Opens the handle for `core`. Must be called on that core.
    fn open(&self, core: CoreId) -> impl Future<Output = Result<Self::Backend, BackendError>>;
}

/// Keeps the persistent reservations of a namespace. The default methods are those of storage that has none.
pub trait ReservationStore {
    /// Returns the reservations that are in effect.
    fn reservations(&self) -> impl Future<Output = Result<Arc<Reservations>, Status>> {
        async { Err(Status::INVALID_OPCODE) }
    }

    /// Changes the reservations on behalf of `host`. Succeeds only once the new state is durable and
    /// [`crate::Target::enforce_reservations`] has returned for it (NVME N26).
    fn change_reservations(
        &self,
        _host: Issuer,
        _change: Change,
    ) -> impl Future<Output = Result<(), Status>> {
        async { Err(Status::INVALID_OPCODE) }
    }
}
