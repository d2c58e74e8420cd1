//! The one boot of one machine that may use an exclusive attachment (CONTROL C89).
//!
//! A copy of a machine has the NQN and the keys of its attachments. Only the Host Identifier tells the two apart: an
//! attachment derives its first half from the machine's identity, and its second half from the kernel's boot ID.

use core::net::IpAddr;
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::HostId;

/// Number of former holders that are remembered. Each reboot of the host adds one.
const FENCED_BOOTS_MAX: usize = 64;

/// A boot that has connected, or has tried to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Boot {
    pub id: HostId,
    /// The source address of that connection, for administrators.
    pub address: IpAddr,
}

/// The boot that holds an attachment, and those that have lost it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Holder {
    pub boot: Boot,
    /// The second halves of the identifiers of former holders, oldest first.
    #[serde(default, skip_serializing_if = "VecDeque::is_empty")]
    fenced: VecDeque<u64>,
    /// The only address from which the boot may connect, for as long as a copy with its RAM is running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned: Option<IpAddr>,
}

/// What a boot is to the holder of an attachment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BootRole {
    Holder,
    /// Another boot of the holder's machine, or of an exact copy. It takes over once the holder has been absent.
    Successor,
    /// A former holder. It never returns, because its caches are stale.
    Fenced,
    /// A boot of another machine, which never takes over.
    OtherMachine,
}

/// Returns the parts of an identifier that stand for the machine and for the boot.
fn halves(id: HostId) -> (u64, u64) {
    Uuid::from(id).as_u64_pair()
}

impl HostId {
    /// Returns the identifier with which one boot of a machine connects an attachment. It reveals neither input, and
    /// differs between attachments, because Linux refuses to use one identifier with two host NQNs.
    #[must_use]
    pub fn for_boot(attachment: &str, machine: &str, boot: &str) -> Self {
        let hash = |value: &str| {
            let hash = Uuid::new_v5(&Uuid::NAMESPACE_OID, format!("{attachment}/{value}").as_bytes());
            halves(hash.into())
        };
        Uuid::from_u64_pair(hash(machine).0, hash(boot).1).into()
    }
}

impl Holder {
    /// Returns the first holder of an attachment.
    pub fn new(boot: Boot) -> Self {
        Self { boot, fenced: VecDeque::new(), pinned: None }
    }

    pub fn admits(&self, source: IpAddr) -> bool {
        self.pinned.is_none_or(|pinned| pinned == source.to_canonical())
    }

    pub fn role_of(&self, id: HostId) -> BootRole {
        let (machine, boot) = halves(id);
        if id == self.boot.id {
            BootRole::Holder
        } else if machine != halves(self.boot.id).0 {
            BootRole::OtherMachine
        } else if self.fenced.contains(&boot) {
            BootRole::Fenced
        } else {
            BootRole::Successor
        }
    }

    /// Makes a [`BootRole::Successor`] the holder, and fences the present one.
    pub fn replace(&mut self, successor: Boot) {
        if self.fenced.len() == FENCED_BOOTS_MAX {
            self.fenced.pop_front();
        }
        self.fenced.push_back(halves(self.boot.id).1);
        self.boot = successor;
        self.pinned = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn boot(machine: &str, number: usize) -> Boot {
        let id = HostId::for_boot("attachment", machine, &number.to_string());
        Boot { id, address: [10, 0, 0, 1].into() }
    }

    #[test]
    fn only_new_boots_of_the_same_machine_are_successors() {
        let mut holder = Holder::new(boot("a", 0));
        for number in 1..=FENCED_BOOTS_MAX {
            assert_eq!(holder.role_of(boot("b", number).id), BootRole::OtherMachine);
            assert_eq!(holder.role_of(boot("a", number).id), BootRole::Successor);
            holder.replace(boot("a", number));
            assert_eq!(holder.role_of(boot("a", number).id), BootRole::Holder);
            assert_eq!(holder.role_of(boot("a", 0).id), BootRole::Fenced);
        }
        holder.replace(boot("a", FENCED_BOOTS_MAX + 1));
        assert_eq!(holder.fenced.len(), FENCED_BOOTS_MAX);
    }

    #[test]
    fn attachments_of_one_boot_have_different_identifiers() {
        assert_ne!(HostId::for_boot("first", "a", "0"), HostId::for_boot("second", "a", "0"));
    }
}
