//! Tests of adoptions, descriptions and recovered grants.

use ashlar_io::Bugs;

use super::*;
use crate::backups::apply::recovery;
use crate::backups::state::description;
use crate::backups::{
    BackupCommand, BackupTarget, Chain, DeletionCause, RunLink, SeriesChange, Upload, VolumeDescription,
};
use crate::credentials::Secret;
use crate::fixture::{apply_ok, cluster, id};
use crate::hosts::{self, ANY_HOST, GrantHost, HostChange, HostCommand, KeyType};
use crate::ids::SeriesId;
use crate::volumes::{Deletion, VolumeCommand};
use crate::{Command, Entry, apply};

const HOST: &str = "nqn.2014-08.org.example:host";
const TERM: u64 = 2_000_000;

fn key(volume: u128, target: &str) -> SeriesKey {
    SeriesKey { volume: VolumeId(id(volume)), target: target.to_owned() }
}

fn change(state: &mut State, change: BackupCommand) -> Result<(), Rejection> {
    let command = Command::Backup(Box::new(change));
    apply(state, &Entry { now_ms: 0, request: None, command }).map(drop)
}

fn change_series(state: &mut State, series_change: SeriesChange) {
    let change_of_series =
        BackupCommand::Series { key: key(1, "a"), id: SeriesId(id(9)), change: series_change };
    change(state, change_of_series).expect("change series");
}

/// Returns a cluster with two volumes, and the targets `a` and `b`.
fn new_cluster() -> State {
    let mut state = cluster(2);
    state.bugs = std::env::var("ASHLAR_BUGS").unwrap_or_default().parse::<Bugs>().expect("names of bugs");
    for name in ["a", "b"] {
        let json = format!(r#"{{"url": "/{name}", "is_read_only": false}}"#);
        let target: BackupTarget = serde_json::from_str(&json).expect("parse target");
        change(&mut state, BackupCommand::SetTarget { name: name.to_owned(), target }).expect("add target");
    }
    state
}

/// Returns a series whose backup 1 is intact, and whose backup 2 has a damaged manifest.
fn stored_series(term: u64) -> AdoptedSeries {
    let head = RunLink { chain: 5, position: 0, attempt: 5, digest: String::new() };
    let chain = Chain { head, stored_bytes: 1, cost_bytes: 1, live_bytes: 0 };
    let damaged = VolumeBackup {
        name: "second".to_owned(),
        snapshot: SnapshotRef { volume: VolumeId(id(1)), snapshot: SnapshotId(id(0)) },
        created_ms: 0,
        bytes: 4096,
        padding_bytes: 0,
        group_size: 1,
        policy: None,
        upload: None,
        verified_ms: None,
    };
    let upload = Some(Upload { base: None, offset: 4096, stored_bytes: 1, chain });
    let intact = VolumeBackup { name: "first".to_owned(), upload, ..damaged.clone() };
    AdoptedSeries {
        id: SeriesId(id(9)),
        volume_name: "old-name".to_owned(),
        was_renamed: false,
        term,
        backups: [(1, intact), (2, damaged)].into(),
        damaged: Default::default(),
        restored_number: None,
    }
}

fn adopt_as(state: &mut State, key: SeriesKey, term: u64) -> Result<(), Rejection> {
    change(state, BackupCommand::Adopt { key, series: stored_series(term) })
}

#[test]
fn adopted_series_continues_far_above_its_former_owner() {
    let mut state = new_cluster();
    assert!(adopt_as(&mut state, key(1, "a"), 5).is_err(), "a backup has attempt 5");
    adopt_as(&mut state, key(1, "a"), TERM).expect("adopt series");
    let series = &state.backups.series[&key(1, "a")];
    for counter in [series.next_number, series.next_attempt, series.garbage_revision.0] {
        assert!(counter >= TERM, "the former owner can reach {counter} (B5)");
    }
    assert_eq!(series.display_name(), "v1");
    assert_eq!(series.damaged, [2].into());
    change_series(&mut state, SeriesChange::Delete { number: 1, cause: DeletionCause::Requested });
    assert_eq!(Vec::from_iter(state.backups.of(SeriesId(id(9))).map(|(number, _)| number)), [2]);
}

fn repair(number: u64, manifest: Option<Box<VolumeBackup>>) -> SeriesChange {
    SeriesChange::RecordIntact { number, time_ms: 0, is_repaired: true, manifest }
}

#[test]
fn backup_without_a_head_makes_no_verification_due() {
    let mut state = new_cluster();
    adopt_as(&mut state, key(1, "a"), TERM).expect("adopt series");
    change_series(&mut state, repair(2, None));
    change_series(&mut state, SeriesChange::Delete { number: 1, cause: DeletionCause::Requested });
    let series = &state.backups.series[&key(1, "a")];
    assert_eq!(state.backups.verify_interval_ms(&key(1, "a"), series), None, "the pass could never end");
}

#[test]
fn repaired_manifest_brings_its_backup_into_the_verification() {
    let mut state = new_cluster();
    let adopted = AdoptedSeries { damaged: [1].into(), ..stored_series(TERM) };
    let backup = Box::new(adopted.backups[&1].clone());
    change(&mut state, BackupCommand::Adopt { key: key(1, "a"), series: adopted }).expect("adopt series");
    assert_eq!(state.backups.series[&key(1, "a")].damaged, [1, 2].into());
    change_series(&mut state, repair(2, Some(backup)));
    let series = &state.backups.series[&key(1, "a")];
    assert_eq!(state.backups.complete[&(series.id, 2)].name, "second");
    assert!(state.backups.verify_interval_ms(&key(1, "a"), series).is_some());
}

#[test]
fn series_has_one_volume_one_target_and_a_rising_term() {
    let mut state = new_cluster();
    adopt_as(&mut state, key(1, "a"), TERM).expect("adopt series");
    for (key, term) in [(key(1, "a"), TERM), (key(2, "a"), 2 * TERM), (key(1, "b"), 2 * TERM)] {
        assert!(adopt_as(&mut state, key.clone(), term).is_err(), "{key:?}");
    }
    let other = AdoptedSeries { id: SeriesId(id(8)), ..stored_series(TERM) };
    assert!(change(&mut state, BackupCommand::Adopt { key: key(1, "a"), series: other }).is_err());
    adopt_as(&mut state, key(1, "a"), 2 * TERM).expect("take the series back");
}

#[test]
fn removal_of_a_target_forgets_only_its_own_backups() {
    let mut state = new_cluster();
    adopt_as(&mut state, key(1, "a"), TERM).expect("adopt series");
    let other = AdoptedSeries { id: SeriesId(id(8)), ..stored_series(TERM) };
    change(&mut state, BackupCommand::Adopt { key: key(1, "b"), series: other }).expect("adopt series");
    change(&mut state, BackupCommand::RemoveTarget { name: "a".to_owned(), force: true })
        .expect("remove target");
    let left = Vec::from_iter(state.backups.complete.keys().copied());
    assert_eq!(left, [(SeriesId(id(8)), 1), (SeriesId(id(8)), 2)]);
    assert!(state.backups.find(SeriesId(id(9))).is_none());
    assert!(state.backups.find_in("a", SeriesId(id(8))).is_none());
    assert!(state.backups.find_in("b", SeriesId(id(8))).is_some());
}

/// Describes the volume, checks that this makes a collection due, and completes that.
fn publish(state: &mut State) -> VolumeDescription {
    change_series(state, SeriesChange::Describe);
    let series = state.backups.series[&key(1, "a")].clone();
    assert!(series.garbage_revision > series.collected_revision, "the target is not updated (B20)");
    change_series(
        state,
        SeriesChange::Collected { revision: series.garbage_revision, abandoned_attempt: None },
    );
    series.description.expect("the series has a description").description
}

#[test]
fn description_follows_revocations_and_deletion_but_not_attachments() {
    let mut state = new_cluster();
    let volume = VolumeId(id(1));
    let grant = |host: &str| Command::Host(HostCommand::Grant(GrantHost::new(volume, host)));
    adopt_as(&mut state, key(1, "a"), TERM).expect("adopt series");
    apply_ok(&mut state, grant(HOST));
    assert!(publish(&mut state).grants.contains_key(HOST));
    apply_ok(&mut state, grant("nqn.2026-01.io.ashlar:csi.node.1"));
    assert_eq!(
        description::changed_description(&state, &key(1, "a"), &state.backups.series[&key(1, "a")]),
        None
    );
    apply_ok(&mut state, Command::Host(HostCommand::Revoke { volume, host: HOST.to_owned() }));
    assert!(publish(&mut state).grants.is_empty());
    apply_ok(&mut state, Command::Volume(VolumeCommand::Delete { volume, deletion: Deletion::Permanent }));
    assert!(publish(&mut state).is_deleted);
}

fn recover_grant(state: &mut State, volume: u128, nqn: &str, keys: HostProtection) -> Result<(), Rejection> {
    let grants = [(nqn.to_owned(), SavedGrant { is_read_only: true, keys })].into();
    let volume = VolumeId(id(volume));
    recovery::grant_recovered(state, volume, &grants)?;
    hosts::update_key_versions(state, volume);
    Ok(())
}

fn change_host(change: HostChange) -> Command {
    Command::Host(HostCommand::Change { nqn: HOST.to_owned(), change })
}

#[test]
fn volume_stays_closed_to_a_host_until_that_has_keys_again() {
    let mut state = new_cluster();
    let admits =
        |state: &State| hosts::admission(state, &state.volumes[&VolumeId(id(1))], None).hosts.contains(HOST);
    recover_grant(&mut state, 1, HOST, HostProtection::Authentication).expect("recover grant");
    assert!(!admits(&state), "the host needs no key (B20)");
    apply_ok(&mut state, change_host(HostChange::Rotate([(KeyType::Host, Secret("new".to_owned()))].into())));
    assert!(admits(&state));
    assert!(state.volumes[&VolumeId(id(1))].grants.is_read_only(HOST));
    assert!(recover_grant(&mut state, 2, HOST, HostProtection::Tls).is_err(), "the host has no TLS key");
}

#[test]
fn grant_neither_admits_any_host_nor_closes_another_volume() {
    let mut state = new_cluster();
    assert!(recover_grant(&mut state, 1, ANY_HOST, HostProtection::None).is_err());
    recover_grant(&mut state, 1, HOST, HostProtection::None).expect("recover grant");
    assert!(recover_grant(&mut state, 2, HOST, HostProtection::Authentication).is_err());
}
