//! The current CA, and what each member holds (CONTROL C26).

use super::{CaGeneration, CertificateAuthority, Holdings};
use crate::ids::{DiskId, MemberId};
use crate::state::State;

/// Returns the newest CA, which signs node certificates.
pub fn current_ca(state: &State) -> Option<(CaGeneration, &CertificateAuthority)> {
    state.certificate_authorities.iter().next_back().map(|(generation, ca)| (*generation, ca))
}

/// Returns the concatenated certificates of all trusted CAs, in PEM format.
pub fn ca_bundle(state: &State) -> String {
    state.certificate_authorities.values().map(|ca| ca.certificate.as_str()).collect()
}

/// Returns the current member that has this disk.
pub fn member_of_disk(state: &State, disk: DiskId) -> Option<MemberId> {
    state.members.iter().find(|(_, member)| member.disk == disk).map(|(id, _)| *id)
}

/// Returns what a member has reported, or `None` if it has not registered its key.
pub(super) fn holdings_of(state: &State, member: MemberId) -> Option<Holdings> {
    Some(state.member_keys.get(&state.members.get(&member)?.disk)?.holdings)
}
