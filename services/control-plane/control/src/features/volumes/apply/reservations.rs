//! Stores the NVMe reservations of volumes (CONTROL C30).

use ashlar_io::{Bug, PrimaryEpoch};

use super::records;
use crate::ids::VolumeId;
use crate::state::{Rejection, State};
use crate::volumes::{Primary, ReservationRecord};

/// Stores the next version of a volume's reservations, which its primary has computed.
pub(super) fn set(
    state: &mut State,
    id: VolumeId,
    primary: Primary,
    epoch: PrimaryEpoch,
    record: &ReservationRecord,
) -> Result<(), Rejection> {
    let checks_primary = !state.has_bug(Bug::AcceptStaleReservation);
    let volume = records::find_mut(state, id)?;
    if checks_primary && (volume.primary != Some(primary) || volume.primary_epoch != epoch) {
        return Err(Rejection::NotPrimary(id));
    }
    // An equal record is a retry after a lost response.
    if record.version != volume.reservations.version + 1 && *record != volume.reservations {
        return Err(Rejection::StaleEpoch { epoch: volume.reservations.version });
    }
    volume.reservations = record.clone();
    Ok(())
}

/// Removes all registrants and the reservation on behalf of an operator.
pub(super) fn clear(state: &mut State, id: VolumeId) -> Result<(), Rejection> {
    let record = &mut records::find_mut(state, id)?.reservations;
    *record = record.next(record.state.cleared());
    Ok(())
}

#[cfg(test)]
mod tests {
    use ashlar_nvme::HostId;
    use ashlar_nvme::reservation::{Change, Registration};

    use super::*;
    use crate::Command;
    use crate::fixture::{apply_ok, cluster, id};
    use crate::ids::{Instance, NodeId};
    use crate::replicas::{PrimaryChange, ReplicaCommand};
    use crate::state::PrimaryChangeCause;

    #[test]
    fn only_the_current_primary_stores_only_the_next_version() {
        let mut state = cluster(1);
        let volume = VolumeId(id(1));
        let primary = Primary { node: NodeId(id(1)), instance: Instance(id(1)) };
        let promote = |state: &mut State| {
            let epoch = state.volumes[&volume].primary_epoch;
            let cause = PrimaryChangeCause::Requested;
            let moves = vec![PrimaryChange { volume, epoch, primary: Some(primary), cause }];
            apply_ok(state, Command::Replica(ReplicaCommand::ChangePrimaries { moves }));
            epoch.next()
        };
        let register = |record: &ReservationRecord, new| {
            let change =
                Change::Register { action: Registration::Replace { current: None, new }, ptpl: None };
            record.next(record.state.apply(HostId([1; 16]), change).expect("register").0)
        };
        let old = promote(&mut state);
        let current = promote(&mut state);
        let empty = ReservationRecord::default();
        let first = register(&empty, 1);
        assert_eq!(set(&mut state, volume, primary, old, &first), Err(Rejection::NotPrimary(volume)));
        for _ in 0..2 {
            set(&mut state, volume, primary, current, &first).expect("store record");
        }
        let stale = |epoch| Err(Rejection::StaleEpoch { epoch });
        assert_eq!(set(&mut state, volume, primary, current, &register(&empty, 2)), stale(1));
        clear(&mut state, volume).expect("clear");
        assert_eq!(set(&mut state, volume, primary, current, &register(&first, 2)), stale(2));
        assert!(state.volumes[&volume].reservations.state.registrants().is_empty());
    }
}
