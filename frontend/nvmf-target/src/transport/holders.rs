//! Admits only the holder of an exclusive attachment, and only one running system of any attachment (CONTROL C89).
//!
//! The check follows authentication, so that a host without the attachment's keys cannot become the holder.

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_nvme::holder::{Boot, BootRole};
use ashlar_nvme::ids::is_attachment;
use ashlar_nvme::{CommandId, Nqn};

use crate::backend::OpenBackend;
use crate::controller::connect::AdminAdmission;
use crate::controller::{ControllerKind, ControllerShared};
use crate::limits::{HOLDER_POLL_INTERVAL, HOLDER_WAIT_MAX};
use crate::target::RefusedBoot;
use crate::target::core_state::CoreState;
use crate::target::host_paths::Endpoints;

enum Verdict {
    Admitted,
    /// It may change within moments.
    Pending,
    Refused,
}

/// Returns whether an admin Connect may create a controller. One that soon could waits briefly for that, because Linux
/// does not repeat the first Connect of a controller.
///
/// The caller must count the controller in the host table before it awaits anything else.
pub(super) async fn admit<F: OpenBackend>(
    state: &Rc<CoreState<F>>,
    admission: &AdminAdmission,
    endpoints: Endpoints,
) -> bool {
    if admission.kind == ControllerKind::Discovery {
        return true;
    }
    let start = ashlar_reactor::now();
    loop {
        match judge(state, admission, endpoints) {
            Verdict::Admitted => return true,
            Verdict::Pending if ashlar_reactor::now().since(start) < HOLDER_WAIT_MAX => {}
            Verdict::Pending | Verdict::Refused => return false,
        }
        ashlar_reactor::sleep(HOLDER_POLL_INTERVAL).await;
    }
}

fn judge<F: OpenBackend>(
    state: &Rc<CoreState<F>>,
    admission: &AdminAdmission,
    endpoints: Endpoints,
) -> Verdict {
    let AdminAdmission { host_nqn, host_id, subsystem, .. } = admission;
    let inventory = state.context.inventory();
    if let Some(holder) = inventory.security(subsystem).and_then(|policy| policy.holders.get(host_nqn)) {
        let role = holder.as_ref().map(|holder| holder.role_of(*host_id));
        if role != Some(BootRole::Holder) {
            let boot = Boot { id: *host_id, address: endpoints.source };
            let refusal =
                RefusedBoot { subsystem: subsystem.clone(), host: host_nqn.clone(), boot, original: None };
            state.shared.refused_boots.record(refusal);
            let is_final = matches!(role, Some(BootRole::Fenced | BootRole::OtherMachine));
            return if is_final { Verdict::Refused } else { Verdict::Pending };
        }
        // A write of the previous holder may still be in flight.
        if state.hosts.has_other_boot(host_nqn, subsystem, *host_id) {
            return Verdict::Pending;
        }
    }
    match occupant(state, host_nqn, subsystem, endpoints) {
        Some(occupant) => {
            contest(state, occupant, endpoints.source);
            Verdict::Pending
        }
        None => Verdict::Admitted,
    }
}

/// Records the Connect of an I/O queue. Of two systems whose admin Connects have overlapped, it ends the controller of
/// the later one.
pub(super) fn add_path<F: OpenBackend>(
    state: &Rc<CoreState<F>>,
    controller: &Arc<ControllerShared>,
    endpoints: Endpoints,
    connect: CommandId,
) {
    let ControllerShared { host_nqn, subsystem, .. } = &**controller;
    if let Some(occupant) = occupant(state, host_nqn, subsystem, endpoints)
        && !Arc::ptr_eq(&occupant, controller)
    {
        controller.abandon();
        return contest(state, occupant, endpoints.source);
    }
    state.hosts.with_paths(host_nqn, subsystem, |paths| {
        if is_attachment(host_nqn) {
            controller.origin.delay_until(paths.admit_source(endpoints.source, ashlar_reactor::now()));
        }
        paths.add(controller, endpoints, connect);
    });
}

/// Returns the controller that an attachment already has at a portal. Linux closes one before it reconnects, and only
/// other hosts can be configured to have several.
fn occupant<F: OpenBackend>(
    state: &CoreState<F>,
    host: &Nqn,
    subsystem: &Nqn,
    endpoints: Endpoints,
) -> Option<Arc<ControllerShared>> {
    if !is_attachment(host) {
        return None;
    }
    state.hosts.with_paths(host, subsystem, |paths| paths.occupant(endpoints.portal))
}

/// Finds out in the background whether `newcomer` is a second system. It is if the occupant sends anything more. If the
/// host has only lost its link or its address, the occupant times out instead.
fn contest<F: OpenBackend>(state: &Rc<CoreState<F>>, occupant: Arc<ControllerShared>, newcomer: IpAddr) {
    let host = occupant.host_nqn.clone();
    let subsystem = occupant.subsystem.clone();
    if state.hosts.with_paths(&host, &subsystem, |paths| paths.set_contested(&occupant, true)) {
        return;
    }
    occupant.path.probe();
    let since = ashlar_reactor::now();
    let state = Rc::clone(state);
    ashlar_reactor::spawn(async move {
        while occupant.is_open() && occupant.last_activity() <= since {
            ashlar_reactor::sleep(HOLDER_POLL_INTERVAL).await;
        }
        let original = state.hosts.with_paths(&host, &subsystem, |paths| {
            paths.set_contested(&occupant, false);
            if occupant.is_open() { paths.keep_oldest_source() } else { None }
        });
        if original.is_some() {
            let boot = Boot { id: occupant.host_id, address: newcomer };
            state.shared.refused_boots.record(RefusedBoot { subsystem, host, boot, original });
        }
    });
}
