//! Tests of policies, with the real state machine and reconcilers (BACKUP B19).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_io::Bugs;

use super::model::Model;
use crate::backups::{
    self, BackupCommand, BackupTarget, Chain, DamagedPart, DeletionCause, Restore, RestoreGoal, RunLink,
    SeriesChange, SeriesKey, Upload,
};
use crate::fixture::{id, minutely_policy, set_own_policy};
use crate::health::{Condition, Kind};
use crate::ids::{NodeId, SeriesId, VolumeId};
use crate::operator::Request;
use crate::policies::{
    self, Policy, PolicyCommand, PolicyRef, PolicyScope, Retention, Timing, policy_condition,
};
use crate::projects::{ProjectChange, ProjectCommand};
use crate::snapshots::SnapshotRef;
use crate::snapshots::queries::history;
use crate::volumes::{Contents, SpecPatch, VolumePatch};
use crate::{Command, Rejection, State};

pub(super) const TARGET: &str = "offsite";
const DAY: Duration = Duration::from_secs(86_400);

fn minutely(name: &str, target: Option<&str>, scope: PolicyScope) -> Policy {
    Policy { scope, group_by: Some("app".to_owned()), ..minutely_policy(name, target) }
}

fn labels(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn key(volume: VolumeId) -> SeriesKey {
    SeriesKey { volume, target: TARGET.to_owned() }
}

/// Returns a cluster of two nodes with a backup target, and volumes with one replica.
pub(super) fn cluster<const N: usize>() -> (Model, [VolumeId; N]) {
    let mut model = Model::thin(&[100, 100]);
    model.state.bugs =
        std::env::var("ASHLAR_BUGS").map_or(Bugs::NONE, |text| text.parse().expect("known bugs"));
    let volumes = [(); N].map(|()| model.create(1, 1).expect("create volume"));
    model.fail_over();
    let target: BackupTarget =
        serde_json::from_value(serde_json::json!({ "url": "/b", "is_read_only": false }))
            .expect("valid target");
    model.change_backups(BackupCommand::SetTarget { name: TARGET.to_owned(), target }).expect("add target");
    (model, volumes)
}

impl Model {
    fn change_backups(&mut self, change: BackupCommand) -> Result<(), Rejection> {
        self.apply(Command::Backup(Box::new(change)))
    }

    fn change_policies(&mut self, change: PolicyCommand) -> Result<(), Rejection> {
        self.apply(Command::Policy(Box::new(change)))
    }

    fn set_policy(&mut self, policy: Policy) {
        self.change_policies(PolicyCommand::Set { policy, volume: None }).expect("set policy");
    }

    fn set_own_policy(&mut self, volume: VolumeId, name: &str, target: Option<&str>) {
        self.apply(set_own_policy(volume, minutely_policy(name, target))).expect("set policy");
    }

    fn delete_policy(&mut self, policy: PolicyRef) {
        self.change_policies(PolicyCommand::Delete { policy }).expect("delete policy");
    }

    fn label(&mut self, volume: VolumeId, pairs: &[(&str, &str)]) {
        self.apply(Command::update_volume(
            volume,
            SpecPatch { labels: Some(labels(pairs)), ..SpecPatch::default() },
        ))
        .expect("set labels");
    }

    fn create_project(&mut self, name: &str) {
        let change = ProjectChange::Create { quota_bytes: None };
        self.apply(Command::Project(ProjectCommand { name: name.to_owned(), change }))
            .expect("create project");
    }

    fn rename(&mut self, volume: VolumeId, name: &str) {
        self.apply(Command::update_volume(
            volume,
            VolumePatch { name: Some(name.to_owned()), ..VolumePatch::default() },
        ))
        .expect("rename volume");
    }

    fn change_series(&mut self, volume: VolumeId, change: SeriesChange) {
        let id = self.state.backups.series[&key(volume)].id;
        self.change_backups(BackupCommand::Series { key: key(volume), id, change }).expect("change series");
    }

    /// Completes the volume's pending backup, if it has one, as a full backup.
    fn upload(&mut self, volume: VolumeId) {
        let Some(series) = self.state.backups.series.get(&key(volume)) else { return };
        let Some(pending) = series.pending.first() else { return };
        let attempt = series.next_attempt;
        let head = RunLink { chain: attempt, position: 0, attempt, digest: String::new() };
        let chain = Chain { head, stored_bytes: 0, cost_bytes: 0, live_bytes: 0 };
        let upload = Upload { base: None, offset: pending.backup.bytes, stored_bytes: 0, chain };
        self.change_series(volume, SeriesChange::Claim { attempt });
        self.change_series(volume, SeriesChange::Advance { attempt, previous: None, upload });
        self.change_series(volume, SeriesChange::Complete { attempt });
    }

    /// Takes steps of 10 s, in which the backups of the `uploading` volumes complete.
    pub(super) fn run(&mut self, steps: u32, uploading: &[VolumeId]) {
        for _ in 0..steps {
            self.step();
            for volume in uploading {
                self.upload(*volume);
            }
        }
    }

    fn policies_of(&self, volume: VolumeId) -> Vec<String> {
        let volume = &self.state.volumes[&volume];
        volume.policies.iter().map(|item| item.policy.full_name(&volume.name)).collect()
    }

    fn snapshot_count(&self, policy: &str) -> usize {
        history::all_snapshots(&self.state)
            .filter(|(.., snapshot)| snapshot.policy.as_deref() == Some(policy))
            .count()
    }

    fn backups(&self, volume: VolumeId) -> Vec<u64> {
        let series = self.state.backups.series.get(&key(volume));
        series.iter().flat_map(|series| self.state.backups.of(series.id)).map(|(number, _)| number).collect()
    }

    fn condition(&self, id: VolumeId) -> Option<Condition> {
        let mut calendar = policies::Calendar::new(self.elapsed.as_secs() * 1000);
        let volume = &self.state.volumes[&id];
        let mut policies = volume.policies.iter();
        policies.find_map(|assignment| policy_condition(&self.state, &mut calendar, id, volume, assignment))
    }
}

#[test]
fn default_yields_to_other_policies_for_the_same_target_and_covers_future_volumes() {
    let (mut model, [plain, gold, named, scratch]) = cluster();
    model.label(gold, &[("tier", "gold")]);
    model.label(scratch, &[("tier", "gold"), ("policies", "none")]);
    let names = [named, scratch].map(|volume| model.state.volume_name(volume));
    model.set_policy(minutely("all", Some(TARGET), PolicyScope::Default));
    model.set_policy(minutely("gold", Some(TARGET), PolicyScope::Labels(labels(&[("tier", "gold")]))));
    model.set_policy(minutely("named", None, PolicyScope::Volumes(names.into())));
    let future = model.create(1, 1).expect("create volume");
    model
        .apply(Command::update_volume(
            named,
            VolumePatch { name: Some("new".to_owned()), ..VolumePatch::default() },
        ))
        .expect("rename volume");
    assert_eq!(model.policies_of(plain), ["all"]);
    assert_eq!(model.policies_of(future), ["all"]);
    assert_eq!(model.policies_of(gold), ["gold"]);
    assert_eq!(model.policies_of(named), ["all", "named"]);
    assert_eq!(model.policies_of(scratch), ["named"]);
    model.set_own_policy(gold, "gold", Some(TARGET));
    model.label(plain, &[("tier", "gold")]);
    assert_eq!(model.policies_of(gold), [format!("{gold}@gold")]);
    assert_eq!(model.policies_of(plain), ["gold"]);
    let remove = |force| BackupCommand::RemoveTarget { name: TARGET.to_owned(), force };
    assert!(matches!(model.change_backups(remove(false)), Err(Rejection::InUse(_))));
    model.change_backups(remove(true)).expect("remove target");
    assert_eq!(Vec::from_iter(model.state.policies.keys()), ["named"]);
    assert!(model.policies_of(gold).is_empty() && model.policies_of(plain).is_empty());
}

#[test]
fn new_default_runs_beside_other_policies_and_each_keeps_its_own_backups() {
    let (mut model, [volume, other]) = cluster();
    let retention = Retention { last: 3, ..Retention::default() };
    model.set_policy(Policy { retention, ..minutely("all", Some(TARGET), PolicyScope::All) });
    model.set_policy(minutely("old", Some(TARGET), PolicyScope::Default));
    model.set_own_policy(volume, "mine", Some(TARGET));
    assert_eq!(model.policies_of(volume), ["all".to_owned(), format!("{volume}@mine")]);
    assert_eq!(model.policies_of(other), ["all", "old"]);
    model.run(6 * 5 + 5, &[volume, other]);
    let series = model.state.backups.series[&key(volume)].id;
    let mut makers =
        Vec::from_iter(model.state.backups.of(series).filter_map(|(_, it)| it.policy.as_deref()));
    makers.sort_unstable();
    assert_eq!(makers, ["all", "all", "all", "mine"]);
    let events = Vec::from_iter(model.state.events.values().map(|event| event.kind.to_string()));
    assert!(events.iter().any(|text| text.ends_with("was deleted from target offsite by policy mine")));
    model.set_own_policy(volume, "all", Some(TARGET));
    assert_eq!(model.policies_of(volume), [format!("{volume}@all"), format!("{volume}@mine")]);
}

#[test]
fn default_of_a_project_replaces_any_namesake_of_the_cluster() {
    for (of_cluster, of_project) in [
        (PolicyScope::Labels(BTreeMap::new()), PolicyScope::All),
        (PolicyScope::All, PolicyScope::Default),
        (PolicyScope::Default, PolicyScope::All),
    ] {
        let (mut model, [volume]) = cluster();
        model.create_project("shop");
        model.rename(volume, "shop/db");
        model.set_policy(minutely("p", None, of_cluster));
        model.set_policy(Policy { project: Some("shop".to_owned()), ..minutely("p", None, of_project) });
        assert_eq!(model.policies_of(volume), ["shop/p"]);
    }
}

#[test]
fn backups_outlive_their_policy_and_missed_runs_expire_nothing() {
    let (mut model, [volume]) = cluster();
    let nightly = Policy {
        timing: Timing::Cron("30 2 * * *".to_owned()),
        retention: Retention { daily: 3, ..Retention::default() },
        ..minutely("nightly", Some(TARGET), PolicyScope::Default)
    };
    model.set_policy(nightly);
    for _ in 0..4 {
        model.elapsed += DAY;
        model.run(3, &[volume]);
    }
    assert_eq!(model.backups(volume), [2, 3, 4]);
    model.elapsed += 400 * DAY;
    assert_eq!(model.condition(volume).map(|condition| condition.kind), Some(Kind::BackupOverdue));
    model.run(20, &[volume]);
    assert_eq!(model.backups(volume), [3, 4, 5]);
    assert_eq!(model.condition(volume), None);
    model.delete_policy(PolicyRef::Shared("nightly".to_owned()));
    model.elapsed += DAY;
    model.run(3, &[volume]);
    assert_eq!(model.backups(volume), [3, 4, 5]);
}

#[test]
fn backups_continue_after_the_clock_has_been_far_ahead() {
    let (mut model, [volume]) = cluster();
    model.set_own_policy(volume, "often", Some(TARGET));
    model.elapsed += 400 * DAY;
    model.run(3, &[volume]);
    assert_eq!(model.backups(volume), [1]);
    model.apply(Command::RewindTime { to_ms: 0 }).expect("rewind time");
    model.elapsed = Duration::ZERO;
    model.policies = Default::default();
    model.run(8, &[volume]);
    assert_eq!(model.backups(volume), [2], "the backup with a future date is not the newest");
}

#[test]
fn new_leader_starts_the_backup_of_a_snapshot_that_is_ready() {
    let (mut model, [volume]) = cluster();
    model.set_own_policy(volume, "often", Some(TARGET));
    model.run(6, &[]);
    let (.., snapshot) = history::all_snapshots(&model.state).next().expect("a snapshot has been taken");
    let taken = snapshot.id;
    model.policies = Default::default();
    model.run(1, &[]);
    let pending = &model.state.backups.series[&key(volume)].pending[0];
    assert_eq!(pending.backup.snapshot.snapshot, taken);
    assert_eq!(pending.backup.name, "often-19700101T000100Z");
    assert_eq!(pending.interval_s, Some(60));
    model.run(6, &[]);
    assert_eq!(history::all_snapshots(&model.state).count(), 1, "no run starts during an upload");
    let cause = model.condition(volume).expect("the first backup is overdue").cause;
    assert!(cause.contains("@often is behind: there is no backup in target offsite"), "{cause}");
}

#[test]
fn damaged_backup_displaces_no_good_one() {
    let (mut model, [volume]) = cluster();
    model.set_own_policy(volume, "often", Some(TARGET));
    model.run(13, &[volume]);
    let damage = SeriesChange::RecordDamage { number: 2, part: DamagedPart::Manifest, cause: String::new() };
    model.change_series(volume, damage);
    let id = model.state.backups.series[&key(volume)].id;
    let change = SeriesChange::Delete { number: 1, cause: DeletionCause::Expired };
    let late = model.change_backups(BackupCommand::Series { key: key(volume), id, change });
    assert!(matches!(late, Err(Rejection::InUse(_))), "{late:?}");
    let retention = Retention { last: 2, ..Retention::default() };
    model.set_policy(Policy { retention, ..minutely("often", Some(TARGET), PolicyScope::Default) });
    // The shared policy takes over the backups that were made under its name.
    model.delete_policy(PolicyRef::Own { volume, name: "often".to_owned(), target: Some(TARGET.to_owned()) });
    model.run(7, &[volume]);
    assert_eq!(model.backups(volume), [1, 2, 3]);
    model.run(6, &[volume]);
    assert_eq!(model.backups(volume), [3, 4]);
}

#[test]
fn group_keeps_a_run_that_is_complete_for_all_members() {
    let (mut model, [data, log, other]) = cluster();
    model.label(data, &[("app", "shop")]);
    model.label(log, &[("app", "shop")]);
    model.set_policy(minutely("all", Some(TARGET), PolicyScope::Default));
    model.run(8, &[data, log, other]);
    let sizes = [data, log, other].map(|volume| {
        let series = model.state.backups.series[&key(volume)].id;
        model.state.backups.complete[&(series, 1)].group_size
    });
    assert_eq!(sizes, [2, 2, 1]);
    model.run(6, &[data, other]);
    assert_eq!([data, log, other].map(|volume| model.backups(volume)), [vec![1, 2], vec![1], vec![2]]);
    model.change_series(log, SeriesChange::Delete { number: 2, cause: DeletionCause::Requested });
    model.run(6, &[log]);
    assert_eq!([data, log].map(|volume| model.backups(volume)), [[1, 2], [1, 3]]);
    model.run(2, &[data]);
    assert_eq!([data, log].map(|volume| model.backups(volume)), [[3], [3]]);
}

/// Returns a group whose first run is common, while only the first member has the second.
fn group_with_torn_run() -> (Model, [VolumeId; 2]) {
    let (mut model, [data, log]) = cluster();
    model.label(data, &[("app", "shop")]);
    model.label(log, &[("app", "shop")]);
    model.set_policy(minutely("all", Some(TARGET), PolicyScope::Default));
    model.run(8, &[data, log]);
    model.run(6, &[data]);
    model.change_series(log, SeriesChange::Delete { number: 2, cause: DeletionCause::Requested });
    (model, [data, log])
}

#[test]
fn last_run_in_common_with_a_deleted_member_stays_as_long_as_its_backup() {
    let (mut model, [data, log]) = group_with_torn_run();
    model.execute(&Request::DeleteVolume { volume: log }).expect("delete volume");
    model.run(12, &[data]);
    assert_eq!([data, log].map(|volume| model.backups(volume)), [vec![1, 4], vec![1]]);
    model.change_series(log, SeriesChange::Delete { number: 1, cause: DeletionCause::Requested });
    model.run(6, &[data]);
    assert_eq!(model.backups(data), [5]);
}

#[test]
fn run_in_common_with_a_former_member_stays_until_a_whole_one_replaces_it() {
    let (mut model, [data, log]) = group_with_torn_run();
    model.label(log, &[("policies", "none")]);
    model.run(2, &[]);
    assert_eq!(model.backups(data), [1, 2]);
    model.run(4, &[data]);
    assert_eq!(model.backups(data), [3]);
}

#[test]
fn restore_of_one_member_holds_the_run_of_its_group_and_is_skipped() {
    let (mut model, [data, log, copy]) = cluster();
    for volume in [data, log, copy] {
        model.label(volume, &[("app", "shop")]);
    }
    let head = RunLink { chain: 1, position: 0, attempt: 1, digest: String::new() };
    let goal = RestoreGoal {
        number: 1,
        name: "first".to_owned(),
        head,
        chain_bytes: 0,
        bytes: 0,
        padding_bytes: 0,
        created_ms: 0,
        interval_s: None,
        filesystem: None,
    };
    let restore_from = |model: &mut Model, series: SeriesId| {
        let restore = serde_json::json!({
            "target": TARGET, "source": "data", "series": series, "goal": goal, "applied_bytes": 0, "is_blank": true,
        });
        let restore: Restore = serde_json::from_value(restore).expect("valid restore");
        model.state.volumes.get_mut(&copy).expect("volume exists").contents =
            Contents::Restoring(Box::new(restore));
    };
    restore_from(&mut model, SeriesId(id(1)));
    model.set_policy(minutely("all", Some(TARGET), PolicyScope::Default));
    model.run(8, &[data, log]);
    let series = model.state.backups.series[&key(data)].id;
    restore_from(&mut model, series);
    model.run(12, &[data, log]);
    assert_eq!([data, log, copy].map(|volume| model.backups(volume)), [vec![1, 3], vec![1, 3], vec![]]);
    assert_eq!(model.condition(copy), None);
    model.execute(&Request::DeleteVolume { volume: copy }).expect("delete volume");
    model.run(1, &[]);
    assert_eq!([data, log].map(|volume| model.backups(volume)), [[3], [3]]);
}

#[test]
fn group_keeps_its_common_run_while_a_member_is_being_restored() {
    let (mut model, [data, log]) = group_with_torn_run();
    let series = model.state.backups.series[&key(log)].id;
    let restore = serde_json::json!({
        "target": TARGET, "source": "log", "series": series, "applied_bytes": 0, "is_blank": false,
    });
    let restore: Restore = serde_json::from_value(restore).expect("valid restore");
    let set_contents = |model: &mut Model, contents: Contents| {
        model.state.volumes.get_mut(&log).expect("volume exists").contents = contents;
    };
    set_contents(&mut model, Contents::Restoring(Box::new(restore)));
    model.policies = Default::default();
    model.run(2, &[]);
    assert_eq!(model.backups(data), [1, 2]);
    set_contents(&mut model, Contents::Complete);
    model.run(6, &[data, log]);
    assert_eq!([data, log].map(|volume| model.backups(volume)), [[3], [3]]);
}

#[test]
fn unavailable_member_holds_back_its_group_and_is_named() {
    let (mut model, [data, log]) = cluster();
    model.label(data, &[("app", "shop")]);
    model.label(log, &[("app", "shop")]);
    model.set_policy(minutely("all", None, PolicyScope::Default));
    let pools = model.pools(log);
    assert!(pools.is_disjoint(&model.pools(data)));
    model.live_nodes.retain(|node| !pools.contains(&node.0.as_u128()));
    model.run(12, &[]);
    assert_eq!(history::all_snapshots(&model.state).count(), 0);
    let text = format!("policy all cannot take a snapshot of group shop: volume {log} is unavailable");
    assert!(model.blocked[&data].starts_with(&text), "{:?}", model.blocked);
    assert_eq!(model.condition(data).map(|condition| condition.kind), Some(Kind::SnapshotOverdue));
    model.live_nodes.extend(pools.iter().map(|number| NodeId(id(*number))));
    model.run(4, &[]);
    assert_eq!(
        BTreeSet::from_iter(history::all_snapshots(&model.state).map(|(.., item)| item.group_size)),
        [2].into()
    );
    assert_eq!(model.condition(data), None);
}

#[test]
fn policies_come_back_from_the_records_of_volumes() {
    let (mut model, [volume]) = cluster();
    let mut empty = State::new(id(0));
    empty.pools = model.state.pools.clone();
    model.set_policy(minutely("all", None, PolicyScope::Labels(BTreeMap::new())));
    let older = model.state.clone();
    let retention = Retention { monthly: 12, ..Retention::default() };
    model.set_policy(Policy { retention, ..minutely("all", None, PolicyScope::Labels(BTreeMap::new())) });
    model.set_own_policy(volume, "mine", Some(TARGET));
    model.set_own_policy(volume, "often", None);
    for backup in [older, empty] {
        let records = model.state.clone();
        model.restore(&backup, |_| records.clone());
        assert_eq!(
            model.policies_of(volume),
            ["all".to_owned(), format!("{volume}@mine"), format!("{volume}@often")]
        );
        assert_eq!(model.state.policies["all"].retention, retention);
    }
    let condition = model.condition(volume).expect("the target is unknown");
    assert!(condition.cause.contains("backup target offsite does not exist"), "{condition:?}");
}

#[test]
fn own_policy_cannot_join_the_group_of_a_shared_one_with_its_name() {
    let (mut model, [volume]) = cluster();
    let policy = minutely("all", None, PolicyScope::Own);
    let grouped = model.change_policies(PolicyCommand::Recover { volume, policy: policy.clone() });
    assert!(matches!(grouped, Err(Rejection::Invalid(_))), "{grouped:?}");
    let policy = Policy { group_by: None, ..policy };
    model.change_policies(PolicyCommand::Recover { volume, policy }).expect("recover policy");
}

#[test]
fn dismissal_deletes_own_policies_for_lost_targets_and_names_a_shared_one() {
    let (mut model, [volume, other]) = cluster();
    let mut empty = State::new(id(0));
    empty.pools = model.state.pools.clone();
    empty.feature_level = model.state.feature_level;
    model.set_policy(minutely("all", Some(TARGET), PolicyScope::Default));
    model.set_own_policy(volume, "mine", Some(TARGET));
    model.set_own_policy(volume, "often", None);
    model.run(8, &[volume, other]);
    let records = model.state.clone();
    model.restore(&empty, |_| records.clone());
    assert_eq!(backups::lost_backup_targets(&model.state, volume), [TARGET]);
    let dismiss = || BackupCommand::DismissStopped { volume: Some(volume) };
    let refused = model.change_backups(dismiss());
    assert!(
        matches!(&refused, Err(Rejection::InUse(text)) if text.contains("policy delete all")),
        "{refused:?}"
    );
    model.delete_policy(PolicyRef::Shared("all".to_owned()));
    assert_eq!(model.condition(volume).map(|condition| condition.kind), Some(Kind::BackupFailing));
    model.change_backups(dismiss()).expect("dismiss backups");
    assert_eq!(model.policies_of(volume), [format!("{volume}@often")]);
    assert_eq!(model.condition(volume), None);
    assert!(backups::lost_backup_targets(&model.state, volume).is_empty());
    assert_eq!(backups::lost_backup_targets(&model.state, other), [TARGET]);
}

#[test]
fn own_policy_follows_its_volume_and_not_its_name() {
    let (mut model, [volume, successor]) = cluster();
    model.create_project("shop");
    model.rename(volume, "db");
    model.set_own_policy(volume, "often", None);
    model.rename(volume, "shop/orders");
    model.rename(successor, "db");
    assert_eq!(model.policies_of(volume), ["shop/orders@often"]);
    assert!(model.policies_of(successor).is_empty());
}

#[test]
fn each_volume_has_its_own_names_and_limit() {
    let (mut model, [first, second]) = cluster();
    for volume in [first, second] {
        for target in [None, Some(TARGET)] {
            let accepted = (0..64).take_while(|number| {
                model.apply(set_own_policy(volume, minutely_policy(&format!("p{number}"), target))).is_ok()
            });
            assert_eq!(accepted.count(), 8);
        }
    }
    assert!(model.state.policies.is_empty(), "the limit of the cluster is untouched");
    model.delete_policy(PolicyRef::Own { volume: first, name: "p0".to_owned(), target: None });
    assert_eq!([first, second].map(|volume| model.policies_of(volume).len()), [15, 16]);
    assert!(model.state.volumes[&first].policies[0].policy.is("p0", Some(TARGET)));
}

#[test]
fn lower_retention_applies_at_once_and_only_to_the_snapshots_of_its_policy() {
    let (mut model, [volume]) = cluster();
    let retention = Retention { last: 3, ..Retention::default() };
    for name in ["long", "short"] {
        let policy = Policy { retention, ..minutely_policy(name, None) };
        model.apply(set_own_policy(volume, policy)).expect("set policy");
    }
    model.run(27, &[]);
    assert_eq!(["long", "short"].map(|name| model.snapshot_count(name)), [3, 3]);
    model.set_own_policy(volume, "short", None);
    model.run(1, &[]);
    assert_eq!(["long", "short"].map(|name| model.snapshot_count(name)), [3, 1]);
}

#[test]
fn purge_expires_the_snapshots_of_policies_but_not_backups_clones_or_other_snapshots() {
    let (mut model, [plain, kept]) = cluster();
    for volume in [plain, kept] {
        model.set_own_policy(volume, "local", None);
        model.set_own_policy(volume, "remote", Some(TARGET));
    }
    model.run(15, &[plain, kept]);
    let backups = model.backups(plain);
    assert!(!backups.is_empty());
    let mut listed = model.state.volumes[&kept].history.listed().map(|(_, snapshot)| snapshot);
    let scheduled =
        listed.find(|snapshot| snapshot.name.starts_with("local")).expect("the policy has run").id;
    drop(listed);
    let source = SnapshotRef { volume: kept, snapshot: scheduled };
    let clone = model.clone_snapshot(source, |_| {}).expect("clone snapshot");
    let manual = model.snapshot(kept);
    for volume in [plain, kept] {
        model.execute(&Request::DeleteVolume { volume }).expect("delete volume");
    }
    assert!(!model.state.volumes.contains_key(&plain));
    assert_eq!(model.backups(plain), backups);
    let remaining = history::all_snapshots(&model.state).map(|(.., snapshot)| snapshot.id);
    assert_eq!(Vec::from_iter(remaining), [manual.snapshot]);
    assert_eq!(model.state.volumes[&clone].depth(), 1);
}

#[test]
fn policy_of_a_project_covers_only_its_volumes_and_has_its_own_limit() {
    let (mut model, [outside, inside]) = cluster();
    model.create_project("shop");
    model.rename(inside, "shop/db");
    let of_shop =
        |name: &str, scope| Policy { project: Some("shop".to_owned()), ..minutely(name, None, scope) };
    model.set_policy(minutely("all", None, PolicyScope::Default));
    model.set_policy(of_shop("all", PolicyScope::Default));
    assert_eq!(model.policies_of(outside), ["all"]);
    assert_eq!(model.policies_of(inside), ["shop/all"]);

    model.set_policy(of_shop("named", PolicyScope::Volumes(["shop/db".to_owned()].into())));
    assert_eq!(model.policies_of(inside), ["shop/named"]);
    model.rename(inside, "db");
    assert_eq!(model.policies_of(inside), ["all"]);
    assert_eq!(model.state.policies["shop/named"].scope, PolicyScope::Volumes(BTreeSet::new()));

    let accepted = (0..64).take_while(|number| {
        let policy = of_shop(&format!("p{number}"), PolicyScope::Default);
        model.change_policies(PolicyCommand::Set { policy, volume: None }).is_ok()
    });
    assert_eq!(accepted.count(), 14);
    model.set_policy(minutely("more", None, PolicyScope::Default));
}

#[test]
fn label_does_not_join_the_group_of_another_project() {
    let (mut model, volumes @ [first, second, intruder]) = cluster();
    model.create_project("shop");
    model.rename(intruder, "shop/db");
    for volume in volumes {
        model.label(volume, &[("app", "db")]);
    }
    model.set_policy(minutely("all", Some(TARGET), PolicyScope::Default));
    model.run(12, &volumes);
    let group_size = |volume| {
        let series = &model.state.backups.series[&key(volume)];
        model.state.backups.of(series.id).next().expect("the policy has made a backup").1.group_size
    };
    assert_eq!([first, second, intruder].map(group_size), [2, 2, 1]);
}

#[test]
fn policy_reports_a_target_that_is_for_other_projects() {
    let (mut model, [outside, inside]) = cluster();
    model.create_project("shop");
    model.rename(inside, "shop/db");
    let update = BackupCommand::UpdateTarget {
        foreign_readers: None,
        name: TARGET.to_owned(),
        bandwidth_limit: None,
        verify_interval_s: None,
        projects: Some(["shop".to_owned()].into()),
    };
    model.change_backups(update).expect("set projects");
    model.set_policy(minutely("all", Some(TARGET), PolicyScope::Default));
    model.run(12, &[outside, inside]);
    assert!(model.backups(outside).is_empty() && !model.backups(inside).is_empty());
    let condition = model.condition(outside).expect("the policy cannot run");
    assert!(condition.cause.contains("project default may not use backup target"), "{condition:?}");
}
