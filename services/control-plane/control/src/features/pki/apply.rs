//! Commands for the cluster's CAs and the members' keys (CONTROL C26).

use super::{CaGeneration, CertificateAuthority, Holdings, MemberKey, PkiCommand, TRUSTED_CAS_MAX, queries};
use crate::ids::DiskId;
use crate::state::{ClusterChange, EventKind, Rejection, State};

pub(crate) fn apply(state: &mut State, change: &PkiCommand) -> Result<(), Rejection> {
    match change {
        PkiCommand::RegisterKey { disk, fingerprint } => register_key(state, *disk, fingerprint)?,
        PkiCommand::ReportHoldings { disk, holdings } => member_key(state, *disk)?.holdings = *holdings,
        PkiCommand::GrantCaKey { disk } => {
            member_key(state, *disk)?;
            let (newest, _) =
                queries::current_ca(state).ok_or_else(|| Rejection::NotFound("the cluster CA".to_owned()))?;
            ca(state, newest)?.holders.insert(*disk);
        }
        PkiCommand::RequestRotation { generation } => {
            // A CA that has already been retired needs no replacement.
            if let Some(ca) = state.certificate_authorities.get_mut(generation) {
                ca.is_obsolete = true;
            }
        }
        PkiCommand::AddCa { previous, generation, certificate, creator } => {
            add_ca(state, *previous, *generation, certificate, *creator)?;
        }
        PkiCommand::RetireCas { keep } => {
            ca(state, *keep)?;
            let before = state.certificate_authorities.len();
            state.certificate_authorities.retain(|generation, _| generation >= keep);
            if state.certificate_authorities.len() < before {
                state.record_event(EventKind::Cluster { change: ClusterChange::CaRotationFinished });
            }
        }
    }
    Ok(())
}

fn ca(state: &mut State, generation: CaGeneration) -> Result<&mut CertificateAuthority, Rejection> {
    let ca = state.certificate_authorities.get_mut(&generation);
    ca.ok_or_else(|| Rejection::NotFound(format!("CA {generation}")))
}

fn check_member(state: &State, disk: DiskId) -> Result<(), Rejection> {
    queries::member_of_disk(state, disk)
        .ok_or_else(|| Rejection::NotFound(format!("member with disk {disk}")))?;
    Ok(())
}

/// Returns the key of a current member.
fn member_key(state: &mut State, disk: DiskId) -> Result<&mut MemberKey, Rejection> {
    check_member(state, disk)?;
    state.member_keys.get_mut(&disk).ok_or_else(|| Rejection::NotFound(format!("key of disk {disk}")))
}

/// Binds a key to a member. Neither can ever be bound to another.
fn register_key(state: &mut State, disk: DiskId, fingerprint: &str) -> Result<(), Rejection> {
    check_member(state, disk)?;
    if state.member_keys.iter().any(|(other, key)| (*other == disk) != (key.fingerprint == fingerprint)) {
        return Err(Rejection::AlreadyExists("a conflicting member key".to_owned()));
    }
    if !state.member_keys.contains_key(&disk) {
        let key = MemberKey { fingerprint: fingerprint.to_owned(), holdings: Holdings::default() };
        state.member_keys.insert(disk, key);
    }
    Ok(())
}

fn add_ca(
    state: &mut State,
    previous: CaGeneration,
    generation: CaGeneration,
    certificate: &str,
    creator: DiskId,
) -> Result<(), Rejection> {
    let newest = queries::current_ca(state).map_or(CaGeneration::NONE, |(newest, _)| newest);
    if previous != newest || generation <= newest {
        return Err(Rejection::StaleEpoch { epoch: newest.0.into() });
    }
    if state.certificate_authorities.len() >= TRUSTED_CAS_MAX {
        return Err(Rejection::Invalid(format!("limit of {TRUSTED_CAS_MAX} trusted CAs reached")));
    }
    member_key(state, creator)?.holdings.ca_key = generation;
    let ca = CertificateAuthority {
        certificate: certificate.to_owned(),
        holders: [creator].into(),
        is_obsolete: false,
        created_ms: state.now_ms,
    };
    state.certificate_authorities.insert(generation, ca);
    if previous != CaGeneration::NONE {
        state.record_event(EventKind::Cluster { change: ClusterChange::CaRotationStarted });
    }
    Ok(())
}
