//! Random changes by an operator delete and end exactly what their previews have named (CONTROL C91).

use std::collections::BTreeSet;
use std::time::Duration;

use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_xoshiro::Xoshiro256PlusPlus;

use super::model::Model;
use super::policies::{TARGET, cluster};
use crate::backups::BACKUP_PREFIX;
use crate::consequences::{self, Consequence};
use crate::fixture::{id, minutely_policy, set_own_policy};
use crate::ids::VolumeId;
use crate::operator::Request;
use crate::policies::{Policies, Policy, PolicyCommand, PolicyRef, PolicyScope, Retention, Timing};
use crate::volumes::{Contents, SpecPatch, VolumePatch};
use crate::{Command, Entry, State};

/// The interval of all policies. No run is due between two rounds of changes.
const PERIOD_S: u32 = 8 * 3600;

const SEEDS: u64 = 16;

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

/// A volume, and the name of one of its snapshots or backups.
type Stored = (VolumeId, String);

fn stored(state: &State) -> BTreeSet<Stored> {
    let mut all = BTreeSet::new();
    for (&id, volume) in &state.volumes {
        let snapshots = volume.history.listed().map(|(_, snapshot)| &snapshot.name);
        let series = state.backups.series_of(id).flat_map(|(_, series)| state.backups.of(series.id));
        let names = snapshots.chain(series.map(|(_, backup)| &backup.name));
        all.extend(names.filter(|name| !name.starts_with(BACKUP_PREFIX)).map(|name| (id, name.clone())));
    }
    all
}

fn random_policy(random: &mut Xoshiro256PlusPlus, is_own: bool) -> Policy {
    let scopes = [
        PolicyScope::All,
        PolicyScope::Default,
        PolicyScope::Labels([("app".to_owned(), "x".to_owned())].into()),
        PolicyScope::Volumes(NAMES.sample(random, 2).map(|name| (*name).to_owned()).collect()),
    ];
    let scope = if is_own { &PolicyScope::Own } else { scopes.choose(random).expect("there are scopes") };
    Policy {
        scope: scope.clone(),
        timing: Timing::Interval(PERIOD_S),
        time_zone: if random.random() { "UTC" } else { "Asia/Tokyo" }.to_owned(),
        retention: Retention {
            last: random.random_range(0..5),
            daily: random.random_range(0..3),
            ..Retention::default()
        },
        group_by: (!is_own && random.random()).then(|| "app".to_owned()),
        ..minutely_policy(if random.random() { "p" } else { "q" }, random.random::<bool>().then_some(TARGET))
    }
}

/// Requests a random change of `volume` or of a policy. Many are refused.
fn change(model: &mut Model, random: &mut Xoshiro256PlusPlus, volume: VolumeId) {
    let is_own = random.random_ratio(1, 3);
    let policy = random_policy(random, is_own);
    let mut patch = VolumePatch::default();
    let command = match random.random_range(0..8) {
        0..3 => Some(PolicyCommand::Set { policy, volume: is_own.then_some(volume) }),
        3 if is_own => Some(PolicyCommand::Delete { policy: PolicyRef::own(volume, &policy) }),
        3 => Some(PolicyCommand::Delete { policy: PolicyRef::Shared(policy.name) }),
        4 => {
            patch.name = NAMES.choose(random).map(|name| (*name).to_owned());
            None
        }
        5 => {
            patch.spec =
                SpecPatch { replica_count: Some(random.random_range(1..=2)), ..SpecPatch::default() };
            None
        }
        _ => {
            let labels = [("app", "x"), ("app", "x"), ("app", "y"), ("policies", "none")];
            let labels = labels.choose(random).map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
            patch.spec = SpecPatch { labels: Some(labels.into_iter().collect()), ..SpecPatch::default() };
            None
        }
    };
    match command {
        Some(command) => drop(model.apply(Command::Policy(Box::new(command)))),
        None => drop(model.execute(&Request::UpdateVolume { volume, patch })),
    }
}

fn set_contents(model: &mut Model, volume: VolumeId, contents: Contents) {
    model.state.volumes.get_mut(&volume).expect("volume exists").contents = contents;
}

fn restoring() -> Contents {
    let restore = serde_json::json!({
        "target": TARGET, "source": "old", "series": id(1), "applied_bytes": 0, "is_blank": false,
    });
    Contents::Restoring(Box::new(serde_json::from_value(restore).expect("valid restore")))
}

/// Checks that a preview names the replicas and policies that volumes have lost, and returns what it says will expire.
fn check_preview(before: &State, after: &State) -> BTreeSet<Stored> {
    let preview = consequences::between(before, after);
    let text = Vec::from_iter(preview.iter().map(Consequence::to_string)).join("\n");
    for (id, old) in &before.volumes {
        let new = &after.volumes[id];
        let loses_replica = new.spec.replica_count < old.spec.replica_count;
        assert_eq!(text.contains(&format!("replicas of volume {} ", new.name)), loses_replica, "{text}");
        let kept = Vec::from_iter(new.policies.iter().map(|it| (it.policy.full_name(""), &it.policy.target)));
        let loses_policy =
            old.policies.iter().any(|it| !kept.contains(&(it.policy.full_name(""), &it.policy.target)));
        let is_named = |found: &Consequence| match found {
            Consequence::PolicyEnd { volumes, .. } => volumes.contains(&new.name),
            _ => false,
        };
        assert_eq!(preview.iter().any(is_named), loses_policy, "{text}");
    }
    let mut named = BTreeSet::new();
    for consequence in preview {
        if let Consequence::Expiry(expiring) = consequence {
            let (volume, _) = after.volume(&expiring.volume).expect("volume exists");
            named.extend(expiring.names.into_iter().map(|name| (volume, name)));
        }
    }
    named
}

/// Returns the number of snapshots and backups that changes have deleted.
fn run_seed(seed: u64) -> usize {
    let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
    let (mut model, volumes) = cluster::<3>();
    let mut deleted_count = 0;
    for round in 1..=12 {
        model.elapsed = Duration::from_secs(round * u64::from(PERIOD_S));
        model.run(12, &volumes);
        let present = stored(&model.state);
        // What a change makes expire of a volume that is being restored is deleted only after the restore.
        let restored = volumes.get(random.random_range(0..3 * volumes.len())).copied();
        if let Some(volume) = restored {
            set_contents(&mut model, volume, restoring());
        }
        let mut named = BTreeSet::new();
        for _ in 0..3 {
            let before = model.state.clone();
            let volume = *volumes.choose(&mut random).expect("there are volumes");
            change(&mut model, &mut random, volume);
            named.extend(check_preview(&before, &model.state));
            model.run(2, &volumes);
        }
        if let Some(volume) = restored {
            set_contents(&mut model, volume, Contents::Complete);
        }
        // A new leader also examines the groups that a member has only left.
        model.policies = Policies::default();
        model.run(2, &volumes);
        let deleted = &present - &stored(&model.state);
        assert!(deleted.is_subset(&named), "seed {seed}, round {round}: {deleted:?} are not in {named:?}");
        assert!(restored.is_some() || deleted == named, "seed {seed}, round {round}: {named:?} remain");
        deleted_count += deleted.len();
    }
    deleted_count
}

#[test]
fn runs_that_new_times_add_count_as_deletions() {
    let (mut model, [volume]) = cluster();
    let at = |timing| Policy {
        timing,
        retention: Retention { last: 3, ..Retention::default() },
        ..minutely_policy("p", Some(TARGET))
    };
    let daily = |hour: u32| Timing::Cron(format!("0 {hour} * * *"));
    model.apply(set_own_policy(volume, at(daily(2)))).expect("set policy");
    for day in 0..3 {
        model.elapsed = Duration::from_hours(day * 24 + 2);
        model.run(4, &[volume]);
    }
    model.elapsed += Duration::from_hours(10);
    model.run(1, &[]);
    let unchanged = model.state.clone();
    for (timing, count) in
        [(daily(1), 0), (Timing::Interval(7 * 86_400), 0), (daily(4), 1), (Timing::Interval(60), 3)]
    {
        let mut after = unchanged.clone();
        let command = set_own_policy(volume, at(timing.clone()));
        let entry = Entry { now_ms: model.elapsed.as_secs() * 1000, request: None, command };
        crate::apply(&mut after, &entry).expect("set policy");
        assert_eq!(check_preview(&unchanged, &after).len(), count, "{timing:?}");
    }
}

#[test]
fn policy_that_loses_its_target_is_named() {
    let (mut model, [volume]) = cluster();
    model.apply(set_own_policy(volume, minutely_policy("p", Some(TARGET)))).expect("set policy");
    let preview = |before: &State, after: &State| {
        Vec::from_iter(consequences::between(before, after).iter().map(Consequence::to_string)).join("\n")
    };
    for (project, is_named) in [("default", false), ("shop", true)] {
        let mut after = model.state.clone();
        after.backups.targets.get_mut(&TARGET.to_owned()).expect("target exists").projects =
            [project.to_owned()].into();
        assert_eq!(preview(&model.state, &after).contains("will no longer back up"), is_named);
    }

    crate::trash::add(&mut model.state, volume).expect("delete volume");
    let mut after = model.state.clone();
    after.volumes.get_mut(&volume).expect("volume exists").presence = Default::default();
    assert!(
        preview(&model.state, &after).contains("will no longer back up"),
        "an undelete without the target"
    );
}

#[test]
fn changes_delete_only_what_their_previews_name() {
    let deleted_count: usize = (0..SEEDS).map(run_seed).sum();
    assert!(deleted_count > SEEDS as usize, "only {deleted_count} were deleted");
}
