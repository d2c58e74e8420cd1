//! NVMe reservations in API form.

use ashlar_nvme::reservation::{self, Reservations};
use ashlar_proto::v1::{Registrant, Reservation, ReservationType};
use uuid::Uuid;

/// Number of characters of a host ID that viewers see, as for host NQNs.
const HOST_ID_CHARS_SHOWN: usize = 8;

/// Converts a volume's reservations, unless it has no registrant.
pub(crate) fn to_proto(state: &Reservations) -> Option<Reservation> {
    if state.registrants().is_empty() {
        return None;
    }
    let registrants = state.registrants().iter().map(|(host, key)| Registrant {
        host_id: Uuid::from(*host).to_string(),
        key: *key,
        holder: state.is_holder(*host),
    });
    Some(Reservation {
        reservation_type: state.rtype().map_or(ReservationType::Unspecified, type_to_proto).into(),
        generation: state.generation(),
        registrants: registrants.collect(),
    })
}

fn type_to_proto(rtype: reservation::ReservationType) -> ReservationType {
    use reservation::ReservationType as Nvme;
    match rtype {
        Nvme::WriteExclusive => ReservationType::WriteExclusive,
        Nvme::ExclusiveAccess => ReservationType::ExclusiveAccess,
        Nvme::WriteExclusiveRegistrantsOnly => ReservationType::WriteExclusiveRegistrantsOnly,
        Nvme::ExclusiveAccessRegistrantsOnly => ReservationType::ExclusiveAccessRegistrantsOnly,
        Nvme::WriteExclusiveAllRegistrants => ReservationType::WriteExclusiveAllRegistrants,
        Nvme::ExclusiveAccessAllRegistrants => ReservationType::ExclusiveAccessAllRegistrants,
    }
}

/// Truncates a host ID, because a host's NQN usually ends with its ID.
pub(crate) fn redact_host_id(Registrant { host_id, .. }: &mut Registrant) {
    *host_id = host_id.chars().take(HOST_ID_CHARS_SHOWN).chain(['…']).collect();
}
