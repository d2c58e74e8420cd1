//! Repeats in a recovered state what the newest ledger says has happened since (CONTROL C13).

use std::collections::BTreeSet;

use ashlar_io::Bug;

use crate::credentials::{self, Credential, CredentialCommand};
use crate::ids::{NodeId, VolumeId};
use crate::recovery::ledger::hash_of;
use crate::recovery::{Adoption, Ledger, ReportStatus, Revision, queries};
use crate::state::{ClusterChange, EventKind, Rejection, State};
use crate::{encryption, snapshots, trash};

pub(super) fn report_ledger(state: &mut State, node: NodeId, ledger: &Ledger) -> Result<(), Rejection> {
    if !queries::awaits_report(state, node) {
        return Err(Rejection::Invalid(format!("no report is expected from node {node}")));
    }
    let is_ignored = state.has_bug(Bug::IgnoreLedger);
    if state.ledger.is_empty() {
        // The recovered state was below the feature level that has a ledger, so that of any node is newer.
        state.ledger.get_or_default(()).restored_credentials = credentials_before_recovery(state);
    }
    let known = state.ledger.get_or_default(());
    known.is_awaited = false;
    if ledger.as_of <= known.newest.as_of || is_ignored {
        return Ok(());
    }
    known.newest = ledger.clone();
    let deleted = &known.restored_credentials - &ledger.credentials;
    let deleted = state.credentials.iter().filter(|(_, credential)| deleted.contains(&hash_of(credential)));
    for name in Vec::from_iter(deleted.map(|(name, _)| name.clone())) {
        // It may just have ended with its creator.
        if state.credentials.contains_key(&name) {
            credentials::apply(state, &CredentialCommand::Remove { name, successor: None })?;
        }
    }
    if let Some(settings) = ledger.encryption {
        encryption::adopt_default(state, settings);
    }
    Ok(())
}

/// Returns the hashes of the credentials that came with the recovered state. Its time is that of the recovery's event.
fn credentials_before_recovery(state: &State) -> BTreeSet<u64> {
    let recovery = state.events.values().rev().find(|event| {
        matches!(
            event.kind,
            EventKind::Cluster { change: ClusterChange::Restored | ClusterChange::Recovered }
        )
    });
    let Some(recovery) = recovery else { return BTreeSet::new() };
    // A lifetime is rounded down to seconds.
    let is_older = |credential: &&Credential| {
        credential.expires_at_ms.saturating_sub(recovery.timestamp_ms) / 1000 <= credential.ttl_s
    };
    state.credentials.values().filter(is_older).map(hash_of).collect()
}

/// Stops waiting for a ledger once no node is left that could have one.
pub(super) fn end_wait(state: &mut State) {
    if crate::recovery::awaits_ledger(state) && queries::unreported_nodes(state).is_empty() {
        state.ledger.get_or_default(()).is_awaited = false;
    }
}

fn ledger_after(state: &State, as_of: Revision) -> Option<&Ledger> {
    state.ledger.get(&()).map(|known| &known.newest).filter(|ledger| ledger.as_of > as_of)
}

/// Returns whether the ledger lists a volume as deleted, and its nodes have no newer record.
pub(super) fn is_deleted(state: &State, id: VolumeId, adoption: &Adoption) -> bool {
    ledger_after(state, adoption.newest.as_of).is_some_and(|ledger| ledger.deleted_volumes.contains(&id))
        && queries::pending_nodes_for(state, adoption).is_empty()
}

/// Returns whether a volume that cannot be adopted has been freed everywhere, after which no ledger lists it.
pub(super) fn is_freed(state: &State, adoption: &Adoption) -> bool {
    let status = |pool| state.node_reports.as_ref()?.get(&queries::reporter_of(state, pool));
    !state.ledger.is_empty()
        && adoption.stored_replicas.is_empty()
        && adoption
            .newest
            .volume
            .pools()
            .into_iter()
            .all(|pool| status(pool) == Some(&ReportStatus::Reported))
        && queries::awaited_nodes(state, adoption).is_empty()
}

/// Repeats the deletions that a volume's adopted record, which is from `as_of`, has missed.
pub(super) fn repeat(state: &mut State, id: VolumeId, as_of: Revision) {
    let Some(ledger) = ledger_after(state, as_of) else { return };
    let Some(volume) = state.volumes.get(&id) else { return };
    let is_trashed = ledger.trashed_volumes.contains(&id);
    let deleted = volume.history.listed();
    let deleted =
        deleted.filter(|(_, snapshot)| ledger.deleted_snapshots.contains(&(id, snapshot.name.clone())));
    for layer in Vec::from_iter(deleted.map(|(layer, _)| layer)) {
        snapshots::delete_ready(state, id, layer);
    }
    if is_trashed {
        // Fails, without any effect, only if the record is in the trash already.
        let _ = trash::add(state, id);
    }
}

#[cfg(test)]
mod tests {
    use ashlar_io::PrimaryEpoch;

    use super::*;
    use crate::Command;
    use crate::cluster::{ClusterCommand, ControlMember, FeatureLevel};
    use crate::credentials::CredentialRole;
    use crate::fixture::{apply_ok, cluster, id};
    use crate::ids::{DiskId, MemberId, PoolId, ReplicaId};
    use crate::recovery::{self, RecoveryCommand, VolumeReport};
    use crate::revision::StateRevision;

    #[test]
    fn ledger_deletes_the_credentials_of_a_state_from_before_the_upgrade() {
        let credential = |name: &str, created_ms: u64| Credential {
            certificate: name.to_owned(),
            role: CredentialRole::Admin,
            expires_at_ms: created_ms + 3_600_999,
            ttl_s: 3_600,
            host: None,
            project: None,
            creator: None,
            has_chosen_ttl: None,
        };
        let mut state = State { feature_level: FeatureLevel::OLDEST, now_ms: 5_500, ..cluster(3) };
        for name in ["deleted", "kept"] {
            state.credentials.insert(name.to_owned(), credential(name, state.now_ms));
        }
        let ledger = Ledger {
            as_of: Revision { incarnation: 1, revision: StateRevision(state.revision.0 + 1) },
            credentials: [hash_of(&state.credentials["kept"])].into(),
            ..Ledger::default()
        };
        let member = ControlMember::new(DiskId(id(9)), String::new());
        recovery::reset_for_recovery(&mut state, 1, MemberId(9), member, ClusterChange::Restored);
        state.credentials.insert("new".to_owned(), credential("new", 60_000));
        apply_ok(&mut state, Command::Cluster(ClusterCommand::SetFeatureLevel { level: FeatureLevel::V0_7 }));
        let report = RecoveryCommand::ReportLedger { node: NodeId(id(3)), ledger: Box::new(ledger) };
        apply_ok(&mut state, Command::Recovery(report));
        assert_eq!(Vec::from_iter(state.credentials.keys()), ["kept", "new"]);
    }

    #[test]
    fn ledger_repeats_only_the_deletions_that_are_newer_than_the_records() {
        for is_newer in [true, false] {
            let mut state = cluster(3);
            let [deleted, trashed, kept] = [1, 2, 3].map(|number| VolumeId(id(number)));
            let revision = StateRevision(if is_newer { state.revision.0 + 1 } else { 1 });
            let ledger = Ledger {
                as_of: Revision { incarnation: 1, revision },
                deleted_volumes: [deleted].into(),
                trashed_volumes: [trashed].into(),
                ..Ledger::default()
            };
            let member = ControlMember::new(DiskId(id(9)), String::new());
            recovery::reset_for_recovery(&mut state, 1, MemberId(9), member, ClusterChange::Restored);
            assert!(recovery::awaits_ledger(&state));
            let report = RecoveryCommand::ReportLedger { node: NodeId(id(3)), ledger: Box::new(ledger) };
            apply_ok(&mut state, Command::Recovery(report));
            assert!(!recovery::awaits_ledger(&state));
            for node in [1, 2] {
                let report = |volume| VolumeReport {
                    volume: VolumeId(id(volume)),
                    epoch: PrimaryEpoch::ZERO,
                    fence: None,
                    record: None,
                    stored_replicas: [(ReplicaId(id(volume * 10 + node)), PoolId(id(node)))].into(),
                };
                let volumes = [1, 2, 3].map(report).to_vec();
                let report =
                    RecoveryCommand::ReportVolumes { node: NodeId(id(node)), volumes, is_last: true };
                apply_ok(&mut state, Command::Recovery(report));
            }
            assert_eq!(state.unfreed_volumes().contains(&deleted), is_newer);
            assert_eq!(state.volumes[&trashed].is_trashed(), is_newer);
            assert!(!state.volumes[&kept].is_trashed());
            assert_eq!(state.check_invariants(), Ok(()));
        }
    }
}
