//! Checks a Connect against the inventory and the security policy, before it takes a controller ID or a queue ID
//! (NVME N6, N20).

use std::rc::Rc;

use ashlar_auth::dhchap::{Failure, Parties};
use ashlar_auth::{Requirement, Violation};
use ashlar_nvme::{Cntlid, Nqn, Status};

use crate::backend::OpenBackend;
use crate::controller::connect::{self, AdminAdmission, ConnectRejection};
use crate::inventory::Inventory;
use crate::limits::CONNECT_GRACE_PERIOD;
use crate::target::core_state::CoreState;
use crate::target::shared::QueueKind;
use crate::transport::authentication::{AuthenticationRequest, Challenge};
use crate::transport::handshake::Connect;
use crate::transport::pending_connection::PendingConnection;

/// A Connect that passed the checks that need no controller.
pub(super) struct Screened {
    /// `None` for an I/O queue.
    pub(super) admin: Option<AdminAdmission>,
    /// Present if the host must authenticate first.
    pub(super) challenge: Option<Challenge>,
}

/// The verdict of the security policy on a connection.
enum Verdict {
    Accepted,
    MustAuthenticate(Parties, AuthenticationRequest),
    Refused(Parties, Violation),
}

/// The result of checking a Connect against one version of the inventory.
struct Checked {
    admin: Option<AdminAdmission>,
    verdict: Verdict,
}

pub(super) async fn screen<F: OpenBackend>(
    state: &Rc<CoreState<F>>,
    pending: &PendingConnection<F>,
) -> Result<Screened, ConnectRejection> {
    let is_admin = pending.connect.qid().is_admin();
    if !is_admin && pending.portal.discovery_only {
        return Err(ConnectRejection::UNKNOWN_CONTROLLER);
    }
    if let Some(identity) = &pending.identity
        && pending.connect.parties().as_ref() != Some(identity)
    {
        state.context.record_authentication_failure(identity, pending.peer, Failure::TlsIdentity);
        return Err(ConnectRejection::status(Status::CONNECT_INVALID_HOST));
    }
    let mut checked = check(&state.context.inventory(), pending);
    if may_precede_grant(&checked) {
        ashlar_reactor::sleep(CONNECT_GRACE_PERIOD).await;
        checked = check(&state.context.inventory(), pending);
    }
    let Checked { admin, verdict } = checked?;
    match verdict {
        Verdict::Accepted => Ok(Screened { admin, challenge: None }),
        Verdict::MustAuthenticate(parties, request) => {
            let cntlid = propose_cntlid(state, pending, parties.subsystem.clone()).await?;
            Ok(Screened { admin, challenge: Some(Challenge { parties, cntlid, request }) })
        }
        Verdict::Refused(parties, violation) => {
            state.context.record_authentication_failure(&parties, pending.peer, violation.into());
            Err(match violation {
                // An I/O queue's controller has ended for the same reason. The host learns why when it reconnects.
                _ if !is_admin => ConnectRejection::UNKNOWN_CONTROLLER,
                // A host whose address has changed must keep its controller until it is bound again.
                Violation::WrongAddress => ConnectRejection::BUSY,
                _ => ConnectRejection::status(Status::CONNECT_INVALID_HOST),
            })
        }
    }
}

/// Returns whether the Connect may have failed only because the host's access, address or key has not arrived yet.
fn may_precede_grant(checked: &Result<Checked, ConnectRejection>) -> bool {
    match checked {
        Ok(checked) => {
            matches!(checked.verdict, Verdict::Refused(_, Violation::NoKey | Violation::WrongAddress))
        }
        Err(rejection) => {
            [Status::CONNECT_INVALID_HOST, Status::CONNECT_INVALID_PARAMETERS].contains(&rejection.status)
        }
    }
}

fn check<F: OpenBackend>(
    inventory: &Inventory,
    pending: &PendingConnection<F>,
) -> Result<Checked, ConnectRejection> {
    let Connect { command, data, .. } = &pending.connect;
    let admin = if pending.connect.qid().is_admin() {
        Some(connect::check_admin(command, data, inventory, &pending.portal)?)
    } else {
        None
    };
    Ok(Checked { admin, verdict: check_policy(inventory, pending) })
}

fn check_policy<F: OpenBackend>(inventory: &Inventory, pending: &PendingConnection<F>) -> Verdict {
    // Placement rejects an I/O Connect with invalid or unknown names.
    let Some(parties) = pending.connect.parties() else { return Verdict::Accepted };
    let policy = inventory.security(&parties.subsystem).cloned().unwrap_or_default();
    let peer = pending.peer.ip();
    let result = if pending.portal.tls == Requirement::Required && pending.credentials.tls.is_none() {
        policy.check_address(&parties.host, peer).and(Err(Violation::TlsRequired))
    } else {
        policy.check(&parties.host, peer, &pending.credentials)
    };
    let may_concatenate = pending.connect.qid().is_admin() && policy.allows_concatenation(&parties.host);
    match result {
        Ok(()) => Verdict::Accepted,
        Err(Violation::NotAuthenticated) => {
            Verdict::MustAuthenticate(parties, AuthenticationRequest::Transaction)
        }
        Err(Violation::TlsRequired) if may_concatenate => {
            Verdict::MustAuthenticate(parties, AuthenticationRequest::Concatenation)
        }
        Err(violation) => Verdict::Refused(parties, violation),
    }
}

/// Returns the controller ID for a host that has yet to authenticate: that of the existing controller for an I/O
/// queue, or one that is unused now. It is not reserved, so that unauthenticated hosts cannot exhaust the IDs.
async fn propose_cntlid<F: OpenBackend>(
    state: &Rc<CoreState<F>>,
    pending: &PendingConnection<F>,
    subsystem: Nqn,
) -> Result<Cntlid, ConnectRejection> {
    let Connect { command, data, .. } = pending.connect.clone();
    let proposed = if pending.connect.qid().is_admin() {
        let core = state.shared.assign_admin_core(state.acceptors.nic_node(pending.local));
        state.shared.connection_counts.unassign(QueueKind::Admin, core);
        state.shared.run_on(core, move |remote_state: Rc<CoreState<F>>| async move {
            remote_state.next_cntlid(&subsystem).ok_or(ConnectRejection::BUSY)
        })
    } else {
        let cntlid = data.controller();
        let credentials = pending.credentials.clone();
        state.shared.run_on(state.shared.owner_of(cntlid), move |remote_state: Rc<CoreState<F>>| async move {
            let association = remote_state.association(&(subsystem, cntlid));
            let association = association.ok_or(ConnectRejection::UNKNOWN_CONTROLLER)?;
            association.check(&command, &data, &credentials).map(|()| cntlid)
        })
    };
    match proposed.await {
        Ok(Some(result)) => result,
        Ok(None) | Err(_) => Err(ConnectRejection::BUSY),
    }
}
