//! Deletes the snapshots and backups that their policy no longer keeps.
//!
//! A *run* is what a policy has made at one time, for all members of a group. The rules are applied to three lists of
//! each member, and a run is deleted, for all members, only if none of these keeps it:
//!
//! - the member's runs, so that a damaged backup stays for as long as a good one would;
//! - those that are not damaged, so that a damaged backup displaces no good one;
//! - those that are good for every member, so that a group can always be restored to one moment.
//!
//! A volume that has left the group still counts for the third list while it has its backup. The backups of a deleted
//! volume never expire, so each member also keeps the newest run that it can be restored from together with one.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::Bug;
use imbl::ordmap::DiffItem;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use uuid::Uuid;

use super::group_backups::{GroupBackups, StoredRun};
use super::groups::{Group, GroupKey, Member};
use crate::Command;
use crate::backups::{self, BACKUP_PREFIX, BackupCommand, DeletionCause, SeriesChange, SeriesKey};
use crate::ids::{SnapshotId, VolumeId};
use crate::policies::{Policy, Retention, calendar, queries};
use crate::snapshots::{SnapshotCommand, SnapshotState};
use crate::state::State;

/// The number of deletions after which a pass takes no further group, so that other proposals are not delayed.
const DELETIONS_MAX: usize = 64;

/// Likewise for the volumes that it examines. Each can have 1,024 backups, and a new leader must examine all.
const VOLUMES_MAX: usize = 64;

/// One member's part of a run.
#[derive(Debug)]
pub(super) struct Item<'a> {
    run: SnapshotId,
    /// Empty for a run that is only assumed.
    pub(super) name: &'a str,
    pub(super) created_ms: u64,
    /// The date in the policy's time zone.
    date: Date,
    group_size: u32,
    is_good: bool,
    /// The number of a backup.
    number: Option<u64>,
}

/// Finds what has expired. It looks only at the volumes that have changed, or that still had something to delete.
#[derive(Debug, Default)]
pub(super) struct Expiry {
    /// The state of the previous pass.
    seen: Option<State>,
    group_backups: GroupBackups,
    unfinished: BTreeSet<GroupKey>,
    /// The position after the group that was examined last. The next pass starts there, so no group starves.
    next: usize,
}

impl Expiry {
    pub(super) fn plan(&mut self, state: &State, groups: &[Group<'_>]) -> Vec<Command> {
        let unfinished = std::mem::take(&mut self.unfinished);
        let mut changed = BTreeSet::<VolumeId>::new();
        match self.seen.replace(state.clone()) {
            None => changed.extend(state.volumes.keys()),
            Some(seen) => {
                changed.extend(state.changed_volumes(&seen));
                changed.extend(seen.backups.series.diff(&state.backups.series).map(|item| match item {
                    DiffItem::Add(key, _) | DiffItem::Remove(key, _) => key.volume,
                    DiffItem::Update { new: (key, _), .. } => key.volume,
                }));
            }
        }
        self.group_backups.update(state);
        let mut commands = Vec::new();
        let mut examined = 0;
        let start = self.next.min(groups.len());
        for position in (start..groups.len()).chain(0..start) {
            let group = &groups[position];
            let key = group.key();
            if !unfinished.contains(&key) && group.members.iter().all(|member| !changed.contains(&member.id))
            {
                continue;
            }
            if commands.len() >= DELETIONS_MAX || examined >= VOLUMES_MAX {
                self.unfinished.insert(key);
                continue;
            }
            examined += group.members.len();
            self.next = position + 1;
            if awaits_restore(state, group) {
                self.unfinished.insert(key);
                continue;
            }
            let runs = expired(state, group, &self.group_backups, 0);
            if !runs.is_empty() {
                self.unfinished.insert(key);
            }
            for parts in runs.values() {
                if commands.len() < DELETIONS_MAX {
                    commands.extend(delete_run(state, group.policy, parts).into_iter().flatten());
                }
            }
        }
        commands
    }
}

/// Returns what a policy has made of a volume, oldest first. That is not the order of the dates if a clock was wrong.
fn items<'a>(state: &'a State, policy: &Policy, zone: &TimeZone, member: Member<'a>) -> Vec<Item<'a>> {
    let is_own = |maker: &Option<String>| maker.as_ref() == Some(&policy.name);
    if policy.target.is_none() {
        let counts_pending = state.has_bug(Bug::ExpireBeforeSuccessorIsReady);
        let own = member.volume.history.listed().map(|(_, snapshot)| snapshot).filter(|snapshot| {
            is_own(&snapshot.policy)
                && !snapshot.name.starts_with(BACKUP_PREFIX)
                && (snapshot.state == SnapshotState::Ready || counts_pending)
        });
        return Vec::from_iter(own.map(|snapshot| Item {
            run: snapshot.id,
            name: &snapshot.name,
            created_ms: snapshot.created_ms,
            date: calendar::local_date(zone, snapshot.created_ms),
            group_size: snapshot.group_size,
            is_good: true,
            number: None,
        }));
    }
    let Some(series) = queries::series_for(state, member.id, policy) else { return Vec::new() };
    let own = state.backups.of(series.id).filter(|(_, backup)| is_own(&backup.policy));
    Vec::from_iter(own.map(|(number, backup)| Item {
        run: backup.snapshot.snapshot,
        name: &backup.name,
        created_ms: backup.created_ms,
        date: calendar::local_date(zone, backup.created_ms),
        group_size: backup.group_size,
        is_good: !series.damaged.contains(&number) || state.has_bug(Bug::RetainDamagedAsGood),
        number: Some(number),
    }))
}

/// Returns whether a volume that has a part in a group's runs is being restored. Without it, no run would count as good
/// for every member, and the others would lose the one that they are about to be restored from.
fn awaits_restore(state: &State, group: &Group<'_>) -> bool {
    group.incomplete.iter().any(|member| !items(state, group.policy, &TimeZone::UTC, *member).is_empty())
}

/// Returns the runs that the rules keep of `items`, which are ordered from the newest.
fn kept<'a>(retention: Retention, items: impl Iterator<Item = &'a Item<'a>> + Clone) -> Vec<SnapshotId> {
    let all = items
        .clone()
        .take(retention.last as usize)
        .chain(last_of_each(items.clone(), retention.daily, |date| [date.year(), date.day_of_year()]))
        .chain(last_of_each(items.clone(), retention.weekly, |date| {
            [date.iso_week_date().year(), date.iso_week_date().week().into()]
        }))
        .chain(last_of_each(items.clone(), retention.monthly, |date| [date.year(), date.month().into()]));
    all.map(|item| item.run).collect()
}

/// Returns the first item of each of the first `count` periods. `items` are ordered from the newest to the oldest.
fn last_of_each<'a>(
    items: impl Iterator<Item = &'a Item<'a>>,
    count: u32,
    period: fn(Date) -> [i16; 2],
) -> impl Iterator<Item = &'a Item<'a>> {
    let mut previous = None;
    let lasts = items.filter(move |item| previous.replace(period(item.date)) != Some(period(item.date)));
    lasts.take(count as usize)
}

/// Returns the parts of each run that a group no longer keeps, once it has made `further_runs` more just now.
pub(super) fn expired<'a>(
    state: &'a State,
    group: &Group<'a>,
    group_backups: &GroupBackups,
    further_runs: usize,
) -> BTreeMap<SnapshotId, Vec<(VolumeId, Item<'a>)>> {
    let mut runs = BTreeMap::<_, Vec<_>>::new();
    // Health reports a zone that this version does not know.
    let Ok(zone) = calendar::zone(&group.policy.time_zone) else { return runs };
    let further = (0..further_runs).map(|number| Item {
        run: SnapshotId(Uuid::from_u128(number as u128)),
        name: "",
        created_ms: state.now_ms,
        date: calendar::local_date(&zone, state.now_ms),
        group_size: group.members.len() as u32,
        is_good: true,
        number: None,
    });
    let lists = group.members.iter().map(|member| items(state, group.policy, &zone, *member));
    let lists = Vec::from_iter(lists.map(|list| Vec::from_iter(list.into_iter().chain(further.clone()))));
    let mut good_counts = BTreeMap::<SnapshotId, u32>::new();
    for item in lists.iter().flatten().filter(|item| item.is_good) {
        *good_counts.entry(item.run).or_default() += 1;
    }
    let has_all_parts = |item: &Item<'_>| good_counts.get(&item.run) == Some(&item.group_size);
    // The other parts of these runs may be with volumes that have left the group.
    let mut partial = BTreeMap::<SnapshotId, StoredRun>::new();
    if let Some(target) = &group.policy.target {
        for item in lists.iter().flatten().filter(|item| !has_all_parts(item)) {
            partial.entry(item.run).or_insert_with(|| group_backups.run(state, target, item.run));
        }
    }
    let find_whole =
        |item: &Item<'_>| partial.get(&item.run).copied().filter(|run| run.good_count >= item.group_size);
    let retention = group.policy.retention;
    let mut keep = BTreeSet::new();
    for list in &lists {
        keep.extend(kept(retention, list.iter().rev()));
        keep.extend(kept(retention, list.iter().rev().filter(|item| item.is_good)));
        keep.extend(kept(
            retention,
            list.iter().rev().filter(|item| {
                has_all_parts(item)
                    || find_whole(item).is_some()
                    || state.has_bug(Bug::RetainPartialGroupAsWhole)
            }),
        ));
        let last_with_deleted_volume =
            list.iter().rfind(|item| find_whole(item).is_some_and(|run| run.has_deleted_volume));
        keep.extend(last_with_deleted_volume.map(|item| item.run));
    }
    for (member, list) in group.members.iter().zip(lists) {
        for item in list.into_iter().filter(|item| !keep.contains(&item.run)) {
            runs.entry(item.run).or_default().push((member.id, item));
        }
    }
    runs
}

/// Returns the commands that delete a run, or `None` while a restore reads any part of it.
fn delete_run(state: &State, policy: &Policy, parts: &[(VolumeId, Item<'_>)]) -> Option<Vec<Command>> {
    let mut commands = Vec::new();
    for (volume, item) in parts {
        let Some(number) = item.number else {
            let change = SnapshotCommand::Delete { snapshot: item.run, volume: Some(*volume) };
            commands.push(Command::Snapshot(change));
            continue;
        };
        let key = SeriesKey { volume: *volume, target: policy.target.clone()? };
        let id = state.backups.series.get(&key)?.id;
        if backups::user_of_backup(state, id, number).is_some() {
            return None;
        }
        let change = SeriesChange::Delete { number, cause: DeletionCause::Expired };
        commands.push(Command::Backup(Box::new(BackupCommand::Series { key, id, change })));
    }
    Some(commands)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{apply_ok, cluster, id, minutely_policy};
    use crate::policies::reconcile::groups;
    use crate::policies::{PolicyCommand, PolicyScope};

    #[test]
    fn pass_examines_a_limited_number_of_volumes_and_the_next_continues() {
        let mut state = cluster(100);
        let policy = Policy { scope: PolicyScope::Default, ..minutely_policy("all", None) };
        apply_ok(&mut state, Command::Policy(Box::new(PolicyCommand::Set { policy, volume: None })));
        let groups = groups::all(&state);
        let keys = |groups: &[Group<'_>]| BTreeSet::from_iter(groups.iter().map(Group::key));
        let mut expiry = Expiry::default();
        expiry.plan(&state, &groups);
        assert_eq!(expiry.unfinished, keys(&groups[VOLUMES_MAX..]));
        // All volumes count as changed again.
        expiry.seen = None;
        expiry.plan(&state, &groups);
        assert_eq!(expiry.unfinished, keys(&groups[2 * VOLUMES_MAX - 100..VOLUMES_MAX]));
        expiry.plan(&state, &groups);
        assert!(expiry.unfinished.is_empty());
    }

    #[test]
    fn rules_keep_the_last_run_of_each_period_that_has_one() {
        let dates = [
            "2027-01-11",
            "2027-01-11",
            "2027-01-10",
            "2027-01-04",
            "2027-01-03",
            "2026-12-31",
            "2026-12-27",
            "2026-06-01",
            "2025-06-01",
        ];
        let items = Vec::from_iter((0..).zip(dates).map(|(run, date)| Item {
            run: SnapshotId(id(run)),
            name: date,
            created_ms: 0,
            date: date.parse().expect("valid date"),
            group_size: 1,
            is_good: true,
            number: None,
        }));
        let keeps =
            |retention| Vec::from_iter(kept(retention, items.iter()).iter().map(|run| run.0.as_u128()));
        let none = Retention::default();
        assert_eq!(keeps(Retention { last: 2, ..none }), [0, 1]);
        assert_eq!(keeps(Retention { daily: 3, ..none }), [0, 2, 3]);
        assert_eq!(keeps(Retention { weekly: 4, ..none }), [0, 2, 4, 6], "a week spans the new year");
        assert_eq!(keeps(Retention { monthly: 9, ..none }), [0, 5, 7, 8]);
    }
}
