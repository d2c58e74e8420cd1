//! The interface through which a controller reaches the reservations of a namespace.

use ashlar_nvme::Status;
use ashlar_nvme::ids::Nsid;
use futures_util::future::LocalBoxFuture;

/// The Reservation Persistence feature, whose value is stored with a namespace's reservations.
pub trait PersistenceFeature {
    /// Returns the Persist Through Power Loss state.
    fn get(&self, nsid: Nsid) -> LocalBoxFuture<'_, Result<bool, Status>>;

    /// Changes the Persist Through Power Loss state.
    fn set(&self, nsid: Nsid, ptpl: bool) -> LocalBoxFuture<'_, Result<(), Status>>;
}
