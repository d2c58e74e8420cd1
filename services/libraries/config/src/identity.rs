//! Default UUIDs, NGUIDs and serial numbers, derived deterministically from the NQN and NSID.

use ashlar_nvme::ids::{Nguid, Nqn, Nsid};
use uuid::Uuid;

/// Namespace for name-based UUIDs (RFC 9562 §5.5). Must never change, because hosts identify disks by the derived
/// values.
const UUID_NAMESPACE: Uuid = Uuid::from_u128(0x9d1c_2f3e_6b0a_4d57_8e21_5a7c_60f4_b913);

/// Returns a namespace's default UUID: version 5 of `NQN/nsid`.
pub fn namespace_uuid(subsystem: &Nqn, nsid: Nsid) -> Uuid {
    Uuid::new_v5(&UUID_NAMESPACE, format!("{subsystem}/{nsid}").as_bytes())
}

/// Returns a namespace's NGUID, which has the same bytes as its UUID.
pub fn nguid(uuid: Uuid) -> Nguid {
    Nguid(uuid.into_bytes())
}

/// Returns a subsystem's default serial number: the first 20 hex digits of the version 5 UUID of its NQN.
pub fn serial(subsystem: &Nqn) -> String {
    let mut digits = Uuid::new_v5(&UUID_NAMESPACE, subsystem.as_str().as_bytes()).simple().to_string();
    digits.truncate(20);
    digits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_identities_never_change() {
        let nqn = Nqn::parse("nqn.2026-01.io.ashlar:disks").expect("parse NQN");
        assert_eq!(namespace_uuid(&nqn, Nsid(1)).to_string(), "b9258f34-92a1-5f45-81d8-c47471499654");
        assert_eq!(serial(&nqn), "f306d1b8974851418a2c");
    }

    #[test]
    fn derived_identities_differ() {
        let a = Nqn::parse("nqn.2026-01.io.ashlar:a").expect("parse NQN");
        let b = Nqn::parse("nqn.2026-01.io.ashlar:b").expect("parse NQN");
        assert_ne!(namespace_uuid(&a, Nsid(1)), namespace_uuid(&a, Nsid(2)));
        assert_ne!(namespace_uuid(&a, Nsid(1)), namespace_uuid(&b, Nsid(1)));
        assert_ne!(serial(&a), serial(&b));
    }
}
