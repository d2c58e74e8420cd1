//! Queries about the registrations of CSI node plugins (CONTROL C67).
//!
//! A registration lets the CSI controller plugin reject a node ID that does not exist, and protects nothing: all node
//! plugins share a credential, so any can register any ID. A project whose share of the registry is full therefore
//! accepts every ID. A worker that floods the registry disables that check, but keeps no other from attaching volumes.

use crate::hosts::Registration;
use crate::projects::{self, QualifiedName, SharedTable};
use crate::state::State;

/// Age at which a registration is worth a commit to renew it.
const RENEWAL_MS: u64 = 24 * 3600 * 1000;

/// Age at which a registration expires. Nothing reports that a host has been removed.
pub(crate) const REGISTRATION_EXPIRY_MS: u64 = 7 * RENEWAL_MS;

/// Returns when a CSI node plugin last renewed its registration, if it has one.
pub fn csi_node_renewed_ms(state: &State, node: QualifiedName<'_>) -> Option<u64> {
    match state.registered_hosts.get(node.to_string().as_str())? {
        Registration::CsiNode(renewed_ms) => Some(*renewed_ms),
        Registration::Keyed(_) => None,
    }
}

/// Returns whether volumes may be attached to a CSI node ID.
pub fn knows_csi_node(state: &State, node: QualifiedName<'_>) -> bool {
    csi_node_renewed_ms(state, node).is_some()
        || projects::table_shares(state, SharedTable::CsiNodes).of(node.project).is_full()
}

/// Returns whether [`HostCommand::Register`](crate::hosts::HostCommand::Register) is worth a commit.
pub fn needs_registration(state: &State, node: QualifiedName<'_>, now_ms: u64) -> bool {
    let age_ms = |renewed_ms: u64| now_ms.max(state.now_ms).saturating_sub(renewed_ms);
    if let Some(renewed_ms) = csi_node_renewed_ms(state, node) {
        return age_ms(renewed_ms) >= RENEWAL_MS;
    }
    !knows_csi_node(state, node)
        || state.registered_hosts.values().any(|registration| match registration {
            Registration::CsiNode(renewed_ms) => age_ms(*renewed_ms) >= REGISTRATION_EXPIRY_MS,
            Registration::Keyed(_) => false,
        })
}
