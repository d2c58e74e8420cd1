//! The current CA, and what each member holds (CONTROL C26).

use super::{CaGeneration, CertificateAuthority, Holdings};
use crate::ids::{DiskId, MemberId};
use crate::state::State;

impl State {
    /// Returns the newest CA, which signs node certificates.
    pub fn ca(&self) -> Option<(CaGeneration, &CertificateAuthority)> {
        self.certificate_authorities.iter().next_back().map(|(generation, ca)| (*generation, ca))
    }

    /// Returns the concatenated certificates of all trusted CAs, in PEM format.
    pub fn ca_bundle(&self) -> String {
        self.certificate_authorities.values().map(|ca| ca.certificate.as_str()).collect()
    }

    /// Returns the current member that has this disk.
    pub fn member_of_disk(&self, disk: DiskId) -> Option<MemberId> {
        self.members.iter().find(|(_, member)| member.disk == disk).map(|(id, _)| *id)
    }

    /// Returns what a member has reported, or `None` if it has not registered its key.
    pub fn holdings(&self, member: MemberId) -> Option<Holdings> {
        Some(self.member_keys.get(&self.members.get(&member)?.disk)?.holdings)
    }
}
