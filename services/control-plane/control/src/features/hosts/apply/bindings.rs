//! Binds the attachments of the CSI plugin to the addresses of their workers (CONTROL C71).
//!
//! A binding records no event, so a worker in a loop cannot displace any. A rejected command may leave
//! partial effects, so the caller passes a copy of the state.

use ashlar_nvme::redact_host_nqn;

use super::keys;
use crate::hosts::queries::admission;
use crate::hosts::state::attachment::is_csi_attachment;
use crate::hosts::{HostBinding, KeySet, WorkerClaim};
use crate::ids::VolumeId;
use crate::projects::QualifiedName;
use crate::state::{Rejection, State};
use crate::volumes;

/// Maximum number of addresses per attachment: one for each network of a worker, with room for changes.
const ADDRESSES_MAX: usize = 16;

pub(super) fn check_can_bind(nqn: &str) -> Result<(), Rejection> {
    if !is_csi_attachment(nqn) {
        let host = redact_host_nqn(nqn);
        return Err(Rejection::Invalid(format!("cannot bind host {host}: it is not a CSI attachment")));
    }
    Ok(())
}

pub(super) fn bind(
    state: &mut State,
    id: VolumeId,
    nqn: &str,
    binding: &HostBinding,
    keys: &KeySet,
) -> Result<(), Rejection> {
    check_can_bind(nqn)?;
    if let HostBinding::Addresses(addresses) = binding
        && !(1..=ADDRESSES_MAX).contains(&addresses.len())
    {
        return Err(Rejection::Invalid(format!(
            "cannot bind an attachment to {} addresses; it needs 1 to {ADDRESSES_MAX}",
            addresses.len()
        )));
    }
    let volume = volumes::find_visible(state, id)?;
    if !volume.grants.lists(nqn) {
        return Err(Rejection::NotFound(format!("attachment of volume {id}")));
    }
    // The host would not learn of keys that the volume does not check.
    if !keys.is_empty() && !volume.grants.allows_any_host() {
        let project = volume.project().to_owned();
        let name = QualifiedName::new(&project, nqn);
        if admission::find_host(state, nqn).is_none() {
            keys::create(state, name, keys, true)?;
        } else {
            keys::replace_lost(state, name, keys)?;
        }
    }
    volumes::find_mut(state, id)?.grants.add(nqn).binding = Some(binding.clone());
    Ok(())
}

/// The attachment must exist.
pub(super) fn claim(
    state: &mut State,
    id: VolumeId,
    nqn: &str,
    claim: &WorkerClaim,
) -> Result<(), Rejection> {
    let grant = volumes::find_mut(state, id)?.grants.add(nqn);
    if grant.worker != claim.previous && grant.worker.as_ref() != Some(&claim.worker) {
        return Err(Rejection::InUse("another worker has claimed the attachment".to_owned()));
    }
    grant.worker = Some(claim.worker.clone());
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::IpAddr;

    use super::*;
    use crate::credentials::Secret;
    use crate::fixture::{cluster, id};
    use crate::hosts::apply::{grants, keys};
    use crate::hosts::queries::admission;
    use crate::hosts::{Admission, GrantHost, HostChange, KeyType, Keys};
    use crate::recovery::Backup;

    const NQN: &str = "nqn.2026-01.io.ashlar:csi.worker.00000000-0000-8000-0000-000000000007";

    fn volume() -> VolumeId {
        VolumeId(id(1))
    }

    fn keys(text: &str) -> KeySet {
        [(KeyType::Host, Secret(text.to_owned()))].into()
    }

    fn addresses(count: u8) -> BTreeSet<IpAddr> {
        (0..count).map(|number| IpAddr::from([10, 0, 0, number])).collect()
    }

    fn publish(state: &mut State) -> Result<(), Rejection> {
        grants::grant(
            state,
            &GrantHost { is_exclusive: true, is_unbound: true, ..GrantHost::new(volume(), NQN) },
        )
    }

    fn stage(state: &mut State, count: u8, secret: &str) -> Result<(), Rejection> {
        bind(state, volume(), NQN, &HostBinding::Addresses(addresses(count)), &keys(secret))
    }

    fn admission(state: &State) -> Admission {
        admission::admission(state, &state.volumes[&volume()], None)
    }

    #[test]
    fn attachment_is_closed_until_it_is_bound() {
        let mut state = cluster(1);
        assert!(stage(&mut state, 1, "early").is_err(), "a binding grants no access");
        publish(&mut state).expect("grant access");
        assert_eq!(admission(&state).addresses[NQN], addresses(0));
        stage(&mut state, 1, "first").expect("bind");
        stage(&mut state, 2, "second").expect("bind again");
        publish(&mut state).expect("repeat the grant");
        assert_eq!(admission(&state).addresses[NQN], addresses(2));
        assert_eq!(admission(&state).keys[NQN].keys, Keys::Active(keys("first")));

        grants::revoke(&mut state, volume(), NQN).expect("revoke access");
        assert_eq!(admission(&state), Admission::default());
        assert_eq!(admission::find_host(&state, NQN), None);
    }

    #[test]
    fn only_one_of_two_racing_claims_succeeds() {
        let mut state = cluster(1);
        publish(&mut state).expect("grant access");
        let mut claim_for = |worker: &str, previous: Option<&str>| {
            let new = WorkerClaim { worker: worker.to_owned(), previous: previous.map(str::to_owned) };
            claim(&mut state, volume(), NQN, &new).is_ok()
        };
        let results =
            [claim_for("a", None), claim_for("b", None), claim_for("a", None), claim_for("b", Some("a"))];
        assert_eq!(results, [true, false, true, true]);
    }

    #[test]
    fn invalid_bindings_are_rejected() {
        const MANUAL: &str = "nqn.2014-08.org.example:host";
        let mut state = cluster(1);
        publish(&mut state).expect("grant access");
        for count in [0, ADDRESSES_MAX as u8 + 1] {
            assert!(stage(&mut state, count, "secret").is_err(), "{count}");
        }
        grants::grant(&mut state, &GrantHost::new(volume(), MANUAL)).expect("grant access");
        assert!(bind(&mut state, volume(), MANUAL, &HostBinding::AnyAddress, &keys("secret")).is_err());
    }

    #[test]
    fn binding_brings_back_lost_keys_but_not_revoked_ones() {
        let mut live = cluster(1);
        publish(&mut live).expect("grant access");
        stage(&mut live, 1, "secret").expect("bind");
        let bytes = Backup { incarnation: 1, state: live.clone() }.encode().expect("encode backup");
        let mut restored = Backup::decode(&bytes).expect("decode backup").state;
        restored.volumes.insert(volume(), live.volumes[&volume()].clone());
        keys::adopt_keys(&mut restored, volume());
        assert!(admission(&restored).hosts.contains(NQN), "Linux would remove a controller that is denied");
        assert_eq!(admission(&restored).addresses[NQN], addresses(0));
        stage(&mut restored, 1, "secret").expect("bind");
        assert_eq!(admission(&restored).addresses[NQN], addresses(1));
        assert_eq!(admission(&restored).keys[NQN].keys, Keys::Active(keys("secret")));

        keys::change(&mut live, NQN, &HostChange::Revoke).expect("revoke keys");
        stage(&mut live, 1, "other").expect("bind");
        assert!(!admission(&live).hosts.contains(NQN));
    }
}
