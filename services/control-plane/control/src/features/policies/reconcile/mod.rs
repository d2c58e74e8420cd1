//! Runs the policies that are due (BACKUP B19).
//!
//! A group is due while its last run is older than the latest of its times, so any number of missed times lead to one
//! run. The leader requests a snapshot of the group. For a backup, it starts the uploads once that is ready. The
//! snapshot is marked with the policy's name, so another leader can take the second step.

mod group_backups;
mod groups;
mod preview;
mod retention;

use std::collections::BTreeMap;
use std::time::Duration;

use uuid::Uuid;

use self::groups::{Group, GroupKey, Member};
pub use self::preview::Expiring;
pub(crate) use self::preview::newly_expiring;
use self::retention::Expiry;
use super::calendar::compact_utc;
use super::{Calendar, Policy, PolicyScope, queries};
use crate::apply::execute;
use crate::backups::{self, BACKUP_PREFIX, BackupCommand};
use crate::ids::{IdGenerator, SeriesId, SnapshotId};
use crate::reconcile::{Plan, Reconciler};
use crate::snapshots::{self, Snapshot, SnapshotCommand, SnapshotError, SnapshotRef, SnapshotState};
use crate::state::{SnapshotEvent, SnapshotKey, State};
use crate::trash::{self, Relief};
use crate::{ClusterView, Command, Rejection};

/// Time before the second attempt of a run. It doubles with each further one, because an attempt may pause writes.
const RETRY_AFTER_MIN: Duration = Duration::from_secs(2);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(30);

/// Maximum number of snapshots that are requested per pass. A thick one reserves its worst case until its seal.
const ATTEMPTS_MAX: usize = 16;

/// The attempts of a run that is still due.
#[derive(Debug, Default)]
struct Attempts {
    retry_at: Duration,
    backoff: Duration,
    /// The snapshot of the last one that was not refused.
    snapshot: Option<SnapshotId>,
    /// Why the last one that has ended has failed.
    failure: Option<String>,
}

/// The reconciler for policies.
#[derive(Debug, Default)]
pub(crate) struct Policies {
    attempts: BTreeMap<GroupKey, Attempts>,
    expiry: Expiry,
}

impl Reconciler for Policies {
    const TASK: &str = "policy";
    const INTERVAL: Duration = Duration::from_secs(1);

    fn plan(&mut self, view: ClusterView<'_>, elapsed: Duration, ids: &mut IdGenerator) -> Plan {
        let groups = groups::all(view.state);
        let commands = self.expiry.plan(view.state, &groups);
        let mut pass = Pass {
            view,
            elapsed,
            ids,
            calendar: Calendar::new(view.now_ms),
            next: view.state.clone(),
            attempts_left: ATTEMPTS_MAX,
            plan: Plan { commands, is_waiting: !groups.is_empty(), ..Plan::default() },
        };
        let mut before = std::mem::take(&mut self.attempts);
        let mut due = Vec::new();
        for group in &groups {
            let Group { policy, .. } = *group;
            let first = group.first();
            let runs = pass.calendar.runs(policy, first.id, first.volume);
            if runs.is_ok_and(|runs| group.last_ms() < runs.latest_ms) {
                let key = group.key();
                due.push((group, before.remove(&key).unwrap_or_default(), key));
            }
        }
        // Neither groups that keep failing nor policies that are always due can starve the others.
        due.sort_by_key(|(group, attempts, _)| (attempts.retry_at, group.last_ms()));
        for (group, mut attempts, key) in due {
            if let Err(cause) = pass.advance(group, &mut attempts) {
                pass.report(group, &cause);
            }
            self.attempts.insert(key, attempts);
        }
        pass.plan
    }
}

/// One pass over the groups that are due.
struct Pass<'a> {
    view: ClusterView<'a>,
    elapsed: Duration,
    ids: &'a mut IdGenerator,
    calendar: Calendar<'a>,
    /// The state after the planned commands, which compete for capacity.
    next: State,
    attempts_left: usize,
    plan: Plan,
}

impl<'a> Pass<'a> {
    fn propose(&mut self, command: Command) -> Result<(), Rejection> {
        execute(&mut self.next, &command)?;
        self.plan.commands.push(command);
        Ok(())
    }

    fn report(&mut self, group: &Group<'_>, cause: &str) {
        let action = if group.policy.target.is_some() { "start a backup" } else { "take a snapshot" };
        let object = match group.policy.group_of(&group.first().volume.spec.labels) {
            Some(value) => format!(" of group {value}"),
            None => String::new(),
        };
        for member in &group.members {
            let name = group.policy.full_name(&member.volume.name);
            let text = format!("policy {name} cannot {action}{object}: {cause}");
            self.plan.blocked.insert(member.id, text);
        }
    }

    /// Returns why a member can have no part in a run.
    fn obstacle(&self, policy: &Policy, Member { volume, .. }: Member<'_>) -> Option<String> {
        if volume.primary.is_none_or(|primary| !self.view.is_live(primary.node)) {
            return Some(format!(
                "volume {} is unavailable; bring it back, or remove its label so that the others run without it",
                volume.name
            ));
        }
        queries::backup_obstacle(self.view.state, volume, policy.target.as_ref()?)
    }

    /// Takes the next step of a run, if it can. Returns why the run is failing.
    fn advance(&mut self, group: &Group<'a>, attempts: &mut Attempts) -> Result<(), String> {
        let state = self.view.state;
        let policy = group.policy;
        if let Some(target) = &policy.target
            && let Some(snapshot) =
                group.members.iter().find_map(|member| unused_snapshot(state, policy, *member))
        {
            return self.start_backups(&policy.name, target, snapshot).map_err(|error| error.to_string());
        }
        if let Some(obstacle) = group.members.iter().find_map(|member| self.obstacle(policy, *member)) {
            // A single volume has a health condition for the obstacle itself.
            return if group.members.len() > 1 { Err(obstacle) } else { Ok(()) };
        }
        if is_skipped(self.view, group) {
            // A condition of the pool or the project explains that. The run stays due until there is room.
            return Ok(());
        }
        if let Some((removed, cause)) = group.first().volume.history.last_removal
            && attempts.snapshot.take_if(|snapshot| *snapshot == removed).is_some()
        {
            attempts.failure = Some(format!("the last attempt {}", SnapshotEvent::Aborted(cause)));
        }
        if self.attempts_left > 0
            && self.elapsed >= attempts.retry_at
            && !group.members.iter().any(|member| self.is_busy(policy, *member))
        {
            self.attempts_left -= 1;
            match self.request_snapshot(group) {
                Ok(snapshot) => attempts.snapshot = Some(snapshot),
                Err(Rejection::Snapshot(SnapshotError::NoSpace { .. })) if awaits_seal(&self.next, group) => {
                    return Ok(());
                }
                Err(error) => {
                    attempts.failure = Some(error.to_string());
                    self.make_room(group);
                }
            }
            attempts.backoff = (attempts.backoff * 2).clamp(RETRY_AFTER_MIN, RETRY_AFTER_MAX);
            attempts.retry_at = self.elapsed + attempts.backoff;
        }
        attempts.failure.clone().map_or(Ok(()), Err)
    }

    /// Whether a snapshot of the member, or a backup in the policy's target, is still pending.
    fn is_busy(&self, policy: &Policy, member: Member<'_>) -> bool {
        self.next.volumes.get(&member.id).is_some_and(|volume| volume.history.cut.is_some())
            || queries::series_for(self.view.state, member.id, policy)
                .is_some_and(|series| !series.pending.is_empty())
    }

    fn request_snapshot(&mut self, group: &Group<'_>) -> Result<SnapshotId, Rejection> {
        check_space(self.view, group)?;
        let policy = group.policy;
        if policy.target.is_some() && (policy.project.is_some() || policy.scope == PolicyScope::Own) {
            backups::check_backup_count(self.view.state, group.first().volume.project())?;
        }
        let snapshot = SnapshotId(self.ids.generate());
        self.propose(self.snapshot_command(group, snapshot))?;
        Ok(snapshot)
    }

    /// Purges old trash as far as that lets the next attempt of a run take its snapshot (CONTROL C64).
    fn make_room(&mut self, group: &Group<'_>) {
        if !trash::has_deleted_data(&self.next) {
            return;
        }
        let command = self.snapshot_command(group, SnapshotId(Uuid::nil()));
        let relief =
            trash::relief_for_request(ClusterView { state: &self.next, ..self.view }, None, |view| {
                check_space(view, group).is_ok() && execute(&mut view.state.clone(), &command).is_ok()
            });
        if let Relief::Purge(purge) = relief {
            self.propose(*purge).expect("the purge was planned for this state");
        }
    }

    fn snapshot_command(&self, group: &Group<'_>, snapshot: SnapshotId) -> Command {
        let Policy { name: policy, target, .. } = group.policy;
        let name = match target {
            Some(target) => format!("{BACKUP_PREFIX}{target}:{:08x}", snapshot.0.as_fields().0),
            // The last part of a UUID has 48 random bits. Among 10,000 volumes, a collision has a probability of 2e-7.
            None => {
                let volume = group.first().id.0.as_u128() & 0xffff_ffff_ffff;
                format!("{policy}-{volume:012x}-{}", self.view.now_ms / 1000)
            }
        };
        let volumes = group.members.iter().map(|member| member.id).collect();
        let change = SnapshotCommand::Create { snapshot, name, volumes, policy: Some(policy.clone()) };
        Command::Snapshot(change)
    }

    fn start_backups(&mut self, policy: &str, target: &str, snapshot: &Snapshot) -> Result<(), Rejection> {
        let state = self.view.state;
        let volumes =
            Vec::from_iter(snapshots::find_snapshots(state, SnapshotKey::Id(snapshot.id)).map(|(id, ..)| id));
        let members = volumes
            .iter()
            .map(|volume| {
                (SnapshotRef { volume: *volume, snapshot: snapshot.id }, SeriesId(self.ids.generate()))
            })
            .collect();
        let change = BackupCommand::Start {
            target: target.to_owned(),
            name: format!("{policy}-{}", compact_utc(snapshot.created_ms)),
            members,
            policy: Some(policy.to_owned()),
            intervals_s: self.calendar.backup_intervals_s(state, volumes, target),
        };
        self.propose(Command::Backup(Box::new(change)))
    }
}

/// Returns whether a run would add a snapshot in a pool whose unreserved space is low (CONTROL C33). One that replaces
/// the policy's oldest snapshot goes ahead, because skipping it would keep the old data for good.
fn is_skipped(view: ClusterView<'_>, group: &Group<'_>) -> bool {
    let policy = group.policy;
    policy.target.is_none()
        && group.members.iter().any(|member| {
            let own = member.volume.history.listed().filter(|(_, snapshot)| {
                snapshot.policy.as_ref() == Some(&policy.name) && !snapshot.name.starts_with(BACKUP_PREFIX)
            });
            (own.count() as u64) < policy.retention.total()
                && (!snapshots::short_pools(view, member.volume).is_empty()
                    || crate::projects::is_metadata_full(view.state, member.volume))
        })
}

fn awaits_seal(state: &State, group: &Group<'_>) -> bool {
    group.members.iter().any(|member| snapshots::awaits_seal(state, member.volume))
}

/// Checks that the pools of a group have room for what hosts write after its snapshot.
fn check_space(view: ClusterView<'_>, group: &Group<'_>) -> Result<(), SnapshotError> {
    for member in &group.members {
        snapshots::check_headroom(view, member.id)?;
        if group.policy.target.is_some() {
            backups::check_backup_space(view, member.id)?;
        }
    }
    Ok(())
}

/// Returns the snapshot that a backup policy has taken for its current run, once that is ready.
fn unused_snapshot<'a>(state: &State, policy: &Policy, member: Member<'a>) -> Option<&'a Snapshot> {
    let prefix = format!("{BACKUP_PREFIX}{}:", policy.target.as_ref()?);
    member.volume.history.listed().map(|(_, snapshot)| snapshot).find(|snapshot| {
        let reference = SnapshotRef { volume: member.id, snapshot: snapshot.id };
        snapshot.state == SnapshotState::Ready
            && snapshot.created_ms > member.last_ms
            && snapshot.policy.as_ref() == Some(&policy.name)
            && snapshot.name.starts_with(&prefix)
            && !backups::is_snapshot_in_use(state, reference)
            && !backups::is_backup_base(state, reference)
    })
}
