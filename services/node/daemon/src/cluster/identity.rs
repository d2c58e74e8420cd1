//! The serial numbers and NGUIDs of volumes. Hosts identify disks by them, so they must never change.

use ashlar_nvme::ids::{Nguid, Nqn};
use uuid::Uuid;

/// Namespace for name-based UUIDs (RFC 9562 §5.5).
const UUID_NAMESPACE: Uuid = Uuid::from_u128(0x9d1c_2f3e_6b0a_4d57_8e21_5a7c_60f4_b913);

/// Returns a namespace's NGUID, which has the same bytes as its UUID.
pub(super) fn nguid(uuid: Uuid) -> Nguid {
    Nguid(uuid.into_bytes())
}

/// Returns a subsystem's serial number: the first 20 hex digits of the version 5 UUID of its NQN.
pub(super) fn serial(subsystem: &Nqn) -> String {
    let mut digits = Uuid::new_v5(&UUID_NAMESPACE, subsystem.as_str().as_bytes()).simple().to_string();
    digits.truncate(20);
    digits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serial_number_depends_only_on_the_nqn() {
        let serial_of = |nqn| serial(&Nqn::parse(nqn).expect("parse NQN"));
        assert_eq!(serial_of("nqn.2026-01.io.ashlar:disks"), "f306d1b8974851418a2c");
        assert_ne!(serial_of("nqn.2026-01.io.ashlar:a"), serial_of("nqn.2026-01.io.ashlar:b"));
    }
}
