//! Admits only the holder of an exclusive attachment (CONTROL C89).
//!
//! The check follows authentication, so that a host without the attachment's keys cannot become the holder.

use std::net::IpAddr;

use ashlar_nvme::holder::{Boot, BootRole};

use crate::backend::OpenBackend;
use crate::controller::connect::AdminAdmission;
use crate::limits::{HOLDER_POLL_INTERVAL, HOLDER_WAIT_MAX};
use crate::target::RefusedBoot;
use crate::target::core_state::CoreState;

/// Returns whether an admin Connect may create a controller. A boot that could become the holder waits briefly for
/// that, because Linux does not repeat the first Connect of a controller.
///
/// The caller must count the controller in the host table before it awaits anything else.
pub(super) async fn admit<F: OpenBackend>(
    state: &CoreState<F>,
    admission: &AdminAdmission,
    peer: IpAddr,
) -> bool {
    let AdminAdmission { host_nqn, host_id, subsystem, .. } = admission;
    let start = ashlar_reactor::now();
    loop {
        let role = match state
            .context
            .inventory()
            .security(subsystem)
            .and_then(|policy| policy.holders.get(host_nqn))
        {
            Some(holder) => holder.as_ref().map(|holder| holder.role_of(*host_id)),
            None => return true,
        };
        if role != Some(BootRole::Holder) {
            let boot = Boot { id: *host_id, address: peer.to_canonical() };
            let refusal = RefusedBoot { subsystem: subsystem.clone(), host: host_nqn.clone(), boot };
            state.shared.refused_boots.record(refusal);
        } else if !state.hosts.has_other_boot(host_nqn, subsystem, *host_id) {
            // No write of the previous holder is still in flight.
            return true;
        }
        let is_final = matches!(role, Some(BootRole::Fenced | BootRole::OtherMachine));
        if is_final || ashlar_reactor::now().since(start) >= HOLDER_WAIT_MAX {
            return false;
        }
        ashlar_reactor::sleep(HOLDER_POLL_INTERVAL).await;
    }
}
