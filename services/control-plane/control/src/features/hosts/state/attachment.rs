//! Attachments: grants to an NQN that is generated for one use of a volume by one host (CONTROL C60).
//!
//! `ashlar volume attach` gets the NQN `nqn.2026-01.io.ashlar:host.NAME.OWNER.UUID`, and the CSI plugin generates
//! `nqn.2026-01.io.ashlar:csi.NODE.UUID`. A volume's list of hosts thus records where it is attached, and needs no
//! second table that a restore would have to reconcile. The UUID is random, except for one byte with the access mode.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::volumes::Volume;

const CSI_PREFIX: &str = "nqn.2026-01.io.ashlar:csi.";
const HOST_PREFIX: &str = "nqn.2026-01.io.ashlar:host.";

/// Maximum length of a host's name, which is also that of a credential's.
const NAME_BYTES_MAX: usize = 63;

/// Number of hexadecimal digits in the hash of the host's own NQN, which is too long to be included.
const OWNER_DIGITS: usize = 16;

/// Index of the UUID byte that has the access mode, and its persistent values. The CSI plugin uses the same.
const MODE_BYTE: usize = 6;
const MODE_EXCLUSIVE: u8 = 0x80;
const MODE_SHARED: u8 = 0x82;

/// Returns whether `nqn` belongs to an attachment of a host or of Kubernetes. Such a grant is never restored.
pub fn is_attachment(nqn: &str) -> bool {
    is_csi_attachment(nqn) || nqn.starts_with(HOST_PREFIX)
}

pub(crate) fn is_csi_attachment(nqn: &str) -> bool {
    nqn.starts_with(CSI_PREFIX)
}

/// From where an attachment of the CSI plugin may connect (CONTROL C71).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum HostBinding {
    /// From nowhere, until the node plugin binds it.
    Unbound,
    /// From the addresses of its worker, in canonical form.
    Addresses(BTreeSet<IpAddr>),
    /// From anywhere, because the worker's addresses are not predictable.
    AnyAddress,
}

/// Whether an attachment tolerates other hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// No other host has access.
    Exclusive,
    /// The hosts coordinate their writes themselves.
    Shared,
}

impl Sharing {
    /// Returns the mode of any entry in a volume's list of hosts. A manual grant tolerates other hosts.
    pub fn of(nqn: &str) -> Self {
        let id = nqn.rsplit_once('.').and_then(|(_, id)| Uuid::try_parse(id).ok());
        let is_tagged_shared = id.is_some_and(|id| id.as_bytes()[MODE_BYTE] == MODE_SHARED);
        if is_tagged_shared || !is_attachment(nqn) { Self::Shared } else { Self::Exclusive }
    }
}

/// An attachment made by `ashlar volume attach`. It is displayed as its NQN.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostAttachment {
    /// The host's name, for administrators. It proves nothing.
    pub name: String,
    /// The hash of the host's own NQN.
    owner: String,
    /// Unique, and the host identifier under which the attachment registers for reservations.
    pub id: Uuid,
}

fn owner_hash(host_nqn: &str) -> String {
    blake3::hash(host_nqn.as_bytes()).to_hex().as_str()[..OWNER_DIGITS].to_owned()
}

impl HostAttachment {
    /// Of `name`, only the first label of a domain name is kept, and only the characters that need no escaping.
    pub fn new(name: &str, host_nqn: &str, sharing: Sharing, random: Uuid) -> Self {
        let label = name.split('.').next().unwrap_or_default().to_ascii_lowercase();
        let allowed = label.chars().filter(|c| c.is_ascii_alphanumeric() || *c == '-');
        let mut name: String = allowed.take(NAME_BYTES_MAX).collect();
        if name.is_empty() {
            name.push_str("unnamed");
        }
        let mut id = random.into_bytes();
        id[MODE_BYTE] = match sharing {
            Sharing::Exclusive => MODE_EXCLUSIVE,
            Sharing::Shared => MODE_SHARED,
        };
        Self { name, owner: owner_hash(host_nqn), id: Uuid::from_bytes(id) }
    }

    /// Returns `None` for the NQN of anything else.
    pub fn parse(nqn: &str) -> Option<Self> {
        let (name, rest) = nqn.strip_prefix(HOST_PREFIX)?.split_once('.')?;
        let (owner, id) = rest.split_once('.')?;
        Some(Self { name: name.to_owned(), owner: owner.to_owned(), id: Uuid::try_parse(id).ok()? })
    }

    /// Returns whether the host whose own NQN is `host_nqn` made the attachment.
    pub fn belongs_to(&self, host_nqn: &str) -> bool {
        self.owner == owner_hash(host_nqn)
    }
}

impl fmt::Display for HostAttachment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, owner, id } = self;
        write!(f, "{HOST_PREFIX}{name}.{owner}.{id}")
    }
}

impl Volume {
    /// Returns the attachment of the host whose own NQN is `host_nqn`. There is at most one.
    pub fn attachment_of(&self, host_nqn: &str) -> Option<HostAttachment> {
        let mut attachments = self.grants.hosts().filter_map(|nqn| HostAttachment::parse(nqn));
        attachments.find(|attachment| attachment.belongs_to(host_nqn))
    }
}

#[cfg(test)]
mod tests {
    use ashlar_nvme::{Nqn, redact_host_nqn};

    use super::*;

    #[test]
    fn nqn_records_the_host_and_the_mode() {
        let long = "x".repeat(300);
        for (name, kept) in [("Web_1.example.com", "web1"), ("", "unnamed"), (long.as_str(), &long[..63])] {
            for sharing in [Sharing::Exclusive, Sharing::Shared] {
                let attachment = HostAttachment::new(name, "nqn.own", sharing, Uuid::max());
                let nqn = attachment.to_string();
                Nqn::parse(&nqn).expect("NQN is valid");
                assert_ne!(redact_host_nqn(&nqn), nqn, "viewers must not learn the NQN");
                assert_eq!(Sharing::of(&nqn), sharing);
                let parsed = HostAttachment::parse(&nqn).expect("parse NQN");
                assert_eq!(parsed.name, kept);
                assert!(parsed.belongs_to("nqn.own") && !parsed.belongs_to("nqn.other"));
            }
        }
    }
}
