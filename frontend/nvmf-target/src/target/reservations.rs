//! Applies a namespace's reservations to all cores and controllers (NVME N26).

use std::rc::{Rc, Weak};
use std::sync::Arc;

use ashlar_nvme::reservation::{Change, Effects, Issuer, Reservations};
use ashlar_nvme::{HostId, Nqn, Nsid, Status};
use futures_util::future::LocalBoxFuture;

use crate::backend::{OpenBackend, ReservationStore};
use crate::controller::PersistenceFeature;
use crate::target::ChangeError;
use crate::target::core_state::CoreState;
use crate::target::namespaces::{NamespaceGuard, ServedNamespace};
use crate::target::shared::{ACCEPT_CORE, TargetShared};

/// See [`crate::Target::enforce_reservations`].
pub(super) async fn enforce<F: OpenBackend>(
    shared: &TargetShared,
    nqn: &Nqn,
    nsid: Nsid,
    reservations: &Arc<Reservations>,
    effects: &Effects,
) -> Result<(), ChangeError> {
    let update = |core| {
        let nqn = nqn.clone();
        let reservations = Arc::clone(reservations);
        let effects = effects.clone();
        shared.run_on(core, move |state: Rc<CoreState<F>>| async move {
            state.update_reservations(&nqn, nsid, reservations, &effects)
        })
    };
    for reply in shared.cores.ids().map(update).collect::<Vec<_>>() {
        let updated = reply.await?.ok_or(ChangeError::Stopped)?;
        updated?;
    }
    let nqn = nqn.clone();
    let drain =
        move |state: Rc<CoreState<F>>| async move { state.served(&nqn, nsid)?.core.drain_writes().await };
    shared.run_on(ACCEPT_CORE, drain).await?.flatten().ok_or(ChangeError::Stopped)
}

impl<F: OpenBackend> CoreState<F> {
    fn served(&self, nqn: &Nqn, nsid: Nsid) -> Option<Rc<ServedNamespace<F::Backend>>> {
        self.subsystem(nqn)?.namespace(nsid)
    }

    /// Updates this core's fence and notifies its controllers. Fails if the namespace does not exist.
    fn update_reservations(
        &self,
        nqn: &Nqn,
        nsid: Nsid,
        reservations: Arc<Reservations>,
        effects: &Effects,
    ) -> Result<(), ChangeError> {
        let missing = || ChangeError::NoNamespace { subsystem: nqn.clone(), nsid };
        let served = self.served(nqn, nsid).ok_or_else(missing)?;
        let has_queue =
            |host: &HostId| self.queues.borrow().iter().any(|queue| queue.controller.issuer.id == *host);
        served.core.fence().update(reservations, &effects.aborted, has_queue);
        for association in self.associations.borrow().values() {
            let shared = association.controller.shared();
            if let Some(notification) = effects.notifications.get(&shared.issuer.id)
                && shared.subsystem == *nqn
            {
                association.controller.notify_reservation(nsid, *notification);
            }
        }
        Ok(())
    }
}

/// Passes the Reservation Persistence feature of a controller to the backends of its subsystem.
pub(crate) struct BackendPersistence<F: OpenBackend> {
    pub(crate) state: Weak<CoreState<F>>,
    pub(crate) subsystem: Nqn,
    pub(crate) host: Issuer,
}

impl<F: OpenBackend> BackendPersistence<F> {
    fn namespace(&self, nsid: Nsid) -> Result<NamespaceGuard<F::Backend>, Status> {
        let served = self.state.upgrade().and_then(|state| state.served(&self.subsystem, nsid));
        served.map(NamespaceGuard::begin).ok_or(Status::INVALID_NAMESPACE_OR_FORMAT)
    }
}

impl<F: OpenBackend> PersistenceFeature for BackendPersistence<F> {
    fn get(&self, nsid: Nsid) -> LocalBoxFuture<'_, Result<bool, Status>> {
        Box::pin(async move {
            let namespace = self.namespace(nsid)?;
            let reservations = namespace.core().backend().reservations().await?;
            Ok(reservations.ptpl())
        })
    }

    fn set(&self, nsid: Nsid, ptpl: bool) -> LocalBoxFuture<'_, Result<(), Status>> {
        let change = Change::SetPersistence { ptpl };
        Box::pin(async move {
            self.namespace(nsid)?.core().backend().change_reservations(self.host, change).await
        })
    }
}
