//! Sets the boot that may use an exclusive attachment (CONTROL C89).

use ashlar_io::Bug;
use ashlar_nvme::holder::{BootRole, Holder};

use crate::hosts::{PinHolder, SetHolder, Sharing, is_connected};
use crate::state::{Rejection, State, VolumeChange};
use crate::{snapshots, volumes};

/// The primary has checked that the holder has been absent for long enough. It must still be the primary, so that
/// every later one starts with the new holder.
pub(super) fn set_holder(state: &mut State, request: &SetHolder) -> Result<(), Rejection> {
    let SetHolder { proposer, ref host, boot, previous } = *request;
    let id = proposer.volume;
    let volume = snapshots::served_by(state, proposer)?;
    if Sharing::of(host) != Sharing::Exclusive {
        return Err(Rejection::Invalid("only an exclusive attachment has a holder".to_owned()));
    }
    let grant = volume.grants.get(host);
    let grant = grant.ok_or_else(|| Rejection::NotFound(format!("attachment of volume {id}")))?;
    let Some(mut holder) = grant.holder.clone() else {
        volumes::find_mut(state, id)?.grants.add(host).holder = Some(Holder::new(boot));
        return Ok(());
    };
    let may_take_over = match holder.role_of(boot.id) {
        BootRole::Holder => return Ok(()),
        BootRole::Successor => previous == Some(holder.boot.id) && !is_connected(state, id, host),
        BootRole::Fenced => state.has_bug(Bug::FencedBootReturns),
        BootRole::OtherMachine => false,
    };
    if !may_take_over {
        return Err(Rejection::InUse(format!(
            "another system holds the attachment of volume {}",
            volume.name
        )));
    }
    holder.replace(boot);
    volumes::find_mut(state, id)?.grants.add(host).holder = Some(holder);
    state.record_volume_event(id, VolumeChange::HolderReplaced);
    Ok(())
}

/// A pin is never moved, because the other system would then write with its stale caches.
pub(super) fn pin_holder(state: &mut State, request: &PinHolder) -> Result<(), Rejection> {
    let PinHolder { proposer, ref host, boot, address } = *request;
    let id = proposer.volume;
    let holder =
        snapshots::served_by(state, proposer)?.grants.get(host).and_then(|grant| grant.holder.clone());
    let Some(mut holder) = holder.filter(|holder| holder.boot.id == boot) else {
        return Err(Rejection::NotFound(format!("holder of the attachment of volume {id}")));
    };
    holder.pinned = address.map(|address| holder.pinned.unwrap_or(address));
    volumes::find_mut(state, id)?.grants.add(host).holder = Some(holder);
    Ok(())
}

#[cfg(test)]
mod tests {
    use ashlar_io::{Bugs, PrimaryEpoch};
    use ashlar_nvme::HostId;
    use ashlar_nvme::holder::Boot;

    use super::*;
    use crate::failover::{HostPath, PathState};
    use crate::fixture::{cluster, id};
    use crate::hosts::HostAttachment;
    use crate::ids::{NodeId, VolumeId};
    use crate::snapshots::Proposer;
    use crate::volumes::Primary;

    /// Returns a cluster whose volume is attached, the volume's primary, and the attachment's NQN.
    fn attached(sharing: Sharing) -> (State, Proposer, String) {
        let mut state = cluster(1);
        state.bugs = std::env::var("ASHLAR_BUGS").unwrap_or_default().parse::<Bugs>().expect("names of bugs");
        let volume = VolumeId(id(1));
        let node = NodeId(id(1));
        let primary = Primary { node, instance: state.nodes[&node].instance };
        let nqn = HostAttachment::new("web", "nqn.own", sharing, id(1)).to_string();
        let record = state.volumes.get_mut(&volume).expect("volume exists");
        record.primary = Some(primary);
        record.grants.add(&nqn);
        let proposer = Proposer { volume, primary, epoch: record.primary_epoch };
        (state, proposer, nqn)
    }

    fn boot(machine: &str, boot: &str) -> Boot {
        Boot { id: HostId::for_boot("attachment", machine, boot), address: [10, 0, 0, 1].into() }
    }

    /// Proposes `boot` in place of the present holder.
    fn propose(state: &mut State, proposer: Proposer, nqn: &str, boot: Boot) -> Result<(), Rejection> {
        let holder = state.volumes[&proposer.volume].grants.get(nqn).and_then(|grant| grant.holder.as_ref());
        let previous = holder.map(|holder| holder.boot.id);
        set_holder(state, &SetHolder { proposer, host: nqn.to_owned(), boot, previous })
    }

    fn set_path(state: &mut State, proposer: Proposer, nqn: &str, path: PathState) {
        let path = HostPath { state: path, since_ms: 0, origin: None };
        let paths = [(proposer.primary.node, path)].into();
        state.paths.get_or_default(proposer.volume).hosts.insert(nqn.to_owned(), paths);
    }

    #[test]
    fn only_a_new_boot_of_the_same_machine_replaces_an_absent_holder() {
        let (mut state, proposer, nqn) = attached(Sharing::Exclusive);
        propose(&mut state, proposer, &nqn, boot("a", "1")).expect("the first boot needs no wait");
        set_path(&mut state, proposer, &nqn, PathState::Connected);
        propose(&mut state, proposer, &nqn, boot("a", "1")).expect("repeat the command");
        assert!(propose(&mut state, proposer, &nqn, boot("a", "2")).is_err(), "the holder is connected");

        set_path(&mut state, proposer, &nqn, PathState::Disconnected);
        assert!(propose(&mut state, proposer, &nqn, boot("b", "2")).is_err(), "another machine");
        let superseded = Proposer { epoch: PrimaryEpoch(proposer.epoch.0 + 1), ..proposer };
        assert!(propose(&mut state, superseded, &nqn, boot("a", "2")).is_err(), "not the primary");
        propose(&mut state, proposer, &nqn, boot("a", "2")).expect("take over");
        assert!(propose(&mut state, proposer, &nqn, boot("a", "1")).is_err(), "a fenced boot returned (C89)");
    }

    #[test]
    fn only_one_of_two_racing_boots_becomes_the_holder() {
        let (mut state, proposer, host) = attached(Sharing::Exclusive);
        let mut previous = None;
        for [winner, loser] in [["1", "2"], ["3", "4"]] {
            let request = |name| SetHolder { proposer, host: host.clone(), boot: boot("a", name), previous };
            set_holder(&mut state, &request(winner)).expect("the first command succeeds");
            assert!(set_holder(&mut state, &request(loser)).is_err(), "the winner has not been absent");
            previous = Some(boot("a", winner).id);
        }
    }

    #[test]
    fn shared_and_revoked_attachments_get_no_holder() {
        let (mut state, proposer, nqn) = attached(Sharing::Shared);
        assert!(propose(&mut state, proposer, &nqn, boot("a", "1")).is_err());

        let (mut state, proposer, nqn) = attached(Sharing::Exclusive);
        state.volumes.get_mut(&proposer.volume).expect("volume exists").grants.start_revocation(&nqn);
        assert!(propose(&mut state, proposer, &nqn, boot("a", "1")).is_err());
    }
}
