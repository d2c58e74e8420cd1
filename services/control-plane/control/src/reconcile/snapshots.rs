//! Takes scheduled snapshots, deletes expired ones, aborts those that stay pending, and starts flattens and copies
//! (CONTROL C32, C35, C38, C48, C50). Also releases those of backups when a pool runs short (BACKUP B16).

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_io::Bug;

use super::runner::{Plan, Reconciler, Timers};
use super::{flatten, snapshot_copies};
use crate::apply::{SnapshotError, execute};
use crate::command::SnapshotChange;
use crate::ids::{IdGenerator, Layer, SnapshotId, VolumeId};
use crate::state::{AbortCause, Schedule, SnapshotKey, SnapshotRef, SnapshotState, State};
use crate::{ClusterView, Command, Rejection};

/// How long a snapshot may be pending. Sealing it waits for every replica, including one that is about to be removed.
const PENDING_TIMEOUT: Duration = Duration::from_secs(300);

/// How long a temporary snapshot may be ready. The call that took it needs it for only one more command.
const TEMPORARY_TIMEOUT: Duration = Duration::from_secs(60);

/// Time between two attempts of one schedule. A failed attempt may have paused writes.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// Maximum number of snapshots that schedules start per pass. A thick one reserves its worst case until its seal.
const ATTEMPTS_MAX: usize = 16;

/// Maximum number of deletions per pass, so that other proposals are not delayed.
const DELETIONS_MAX: usize = 64;

/// The last attempt of a schedule that is still due.
#[derive(Debug)]
struct Attempt {
    at: Duration,
    refusal: Option<String>,
}

/// The reconciler for snapshots.
#[derive(Debug)]
pub(crate) struct Snapshots {
    pending: Timers<(VolumeId, Layer)>,
    temporary: Timers<SnapshotRef>,
    unused_copies: Timers<VolumeId>,
    attempts: BTreeMap<(VolumeId, String), Attempt>,
    /// The last state in which no snapshot had expired.
    settled: Option<State>,
}

impl Default for Snapshots {
    fn default() -> Self {
        Self {
            pending: Timers::new(),
            temporary: Timers::new(),
            unused_copies: Timers::new(),
            attempts: BTreeMap::new(),
            settled: None,
        }
    }
}

impl Reconciler for Snapshots {
    const TASK: &str = "snapshot";
    const INTERVAL: Duration = Duration::from_secs(1);

    fn plan(&mut self, view: ClusterView<'_>, elapsed: Duration, ids: &mut IdGenerator) -> Plan {
        let is_waiting = view
            .state
            .volumes
            .values()
            .any(|volume| volume.history.cut.is_some() || !volume.history.schedules.is_empty());
        let mut plan = Plan { is_waiting, ..Plan::default() };
        plan_releases(view, &mut plan);
        self.plan_removals(view, elapsed, &mut plan);
        plan.commands.extend(flatten::plan(view));
        snapshot_copies::plan(view, &mut self.unused_copies, elapsed, ids, &mut plan);
        self.plan_due(view, elapsed, ids, &mut plan);
        plan
    }
}

impl Snapshots {
    /// Aborts the snapshots that stay pending, and deletes those that were abandoned or have expired.
    fn plan_removals(&mut self, view: ClusterView<'_>, elapsed: Duration, plan: &mut Plan) {
        let state = view.state;
        let cuts =
            state.volumes.iter().filter_map(|(id, volume)| Some((*id, volume.history.cut.as_ref()?.layer)));
        let overdue = self.pending.update(cuts, elapsed, PENDING_TIMEOUT).into_iter();
        let aborts = overdue.map(|(volume, layer)| SnapshotChange::Abort {
            volume,
            layer,
            cause: AbortCause::TimedOut,
        });
        let temporary = state
            .find_snapshots(SnapshotKey::Temporary)
            .filter(|(.., item)| item.state == SnapshotState::Ready);
        let temporary = temporary.map(|(volume, _, snapshot)| SnapshotRef { volume, snapshot: snapshot.id });
        let temporary = Vec::from_iter(temporary.chain(unused_backup_snapshots(state)));
        plan.is_waiting |= !temporary.is_empty();
        let abandoned = self.temporary.update(temporary, elapsed, TEMPORARY_TIMEOUT).into_iter();
        let delete =
            |SnapshotRef { volume, snapshot }| SnapshotChange::Delete { snapshot, volume: Some(volume) };
        let abandoned = abandoned.map(delete);
        let expired = expired(state, self.settled.as_ref());
        if expired.is_empty() {
            self.settled = Some(state.clone());
        }
        let changes = aborts.chain(abandoned).chain(expired).take(DELETIONS_MAX);
        plan.commands.extend(changes.map(|change| Command::ChangeSnapshots { change }));
    }

    /// Takes the snapshots whose schedules are due.
    fn plan_due(&mut self, view: ClusterView<'_>, elapsed: Duration, ids: &mut IdGenerator, plan: &mut Plan) {
        // The commands of one pass compete for capacity.
        let mut next = view.state.clone();
        let mut before = std::mem::take(&mut self.attempts);
        let mut attempts_left = ATTEMPTS_MAX;
        for (&id, volume) in &view.state.volumes {
            for (name, schedule) in &volume.history.schedules {
                let Some(due_s) = due_since_s(schedule, view.now_ms) else { continue };
                let key = (id, name.clone());
                let mut attempt = before.remove(&key);
                // A volume without a primary is reported as unavailable.
                let is_idle = next.volumes.get(&id).is_some_and(|item| item.history.cut.is_none());
                let may_retry = attempt.as_ref().is_none_or(|attempt| elapsed >= attempt.at + RETRY_AFTER);
                if is_idle && volume.primary.is_some() && may_retry && attempts_left > 0 {
                    attempts_left -= 1;
                    let change = SnapshotChange::Create {
                        snapshot: SnapshotId(ids.generate()),
                        name: scheduled_name(name, id, due_s),
                        volumes: [id].into(),
                        schedule: Some(name.clone()),
                    };
                    let command = Command::ChangeSnapshots { change };
                    let admitted = view.check_headroom(id).map_err(Rejection::from);
                    match admitted.and_then(|()| execute(&mut next, &command)) {
                        Ok(_) => {
                            plan.commands.push(command);
                            attempt = Some(Attempt { at: elapsed, refusal: None });
                        }
                        Err(Rejection::Snapshot(SnapshotError::NoSpace { .. }))
                            if next.awaits_seal(volume) => {}
                        Err(error) => {
                            attempt = Some(Attempt { at: elapsed, refusal: Some(error.to_string()) })
                        }
                    }
                }
                if let Some(refusal) = attempt.as_ref().and_then(|attempt| attempt.refusal.as_ref()) {
                    plan.blocked.insert(id, format!("schedule {name} cannot take a snapshot: {refusal}"));
                }
                if let Some(attempt) = attempt {
                    self.attempts.insert(key, attempt);
                }
            }
        }
    }
}

/// Returns the snapshots of backups and standbys that nothing needs (BACKUP B6).
fn unused_backup_snapshots(state: &State) -> impl Iterator<Item = SnapshotRef> {
    state
        .find_snapshots(SnapshotKey::Backup)
        .filter(|(.., item)| item.state == SnapshotState::Ready)
        .map(|(volume, _, snapshot)| SnapshotRef { volume, snapshot: snapshot.id })
        .filter(|snapshot| !state.is_snapshot_in_use(*snapshot) && !state.is_backup_base(*snapshot))
}

/// Releases the snapshots of backups in pools that are running out of space (BACKUP B16).
fn plan_releases(view: ClusterView<'_>, plan: &mut Plan) {
    // Pools fill up without a change of the state.
    plan.is_waiting |= view.state.releasable_snapshots().next().is_some();
    let releases = view.backup_releases().into_iter().take(DELETIONS_MAX);
    plan.commands.extend(releases.map(|change| Command::ChangeBackups { change: Box::new(change) }));
}

/// Names a scheduled snapshot. Every leader derives the same name, so a repeated proposal takes no second snapshot.
fn scheduled_name(schedule: &str, volume: VolumeId, due_s: u64) -> String {
    // The last group of a UUID has 48 random bits. Among 10,000 volumes, a collision has a probability of 2e-7.
    format!("{schedule}-{:012x}-{due_s}", volume.0.as_u128() & 0xffff_ffff_ffff)
}

/// Returns the start of the current interval, in seconds since the Unix epoch, unless it has a snapshot.
fn due_since_s(schedule: &Schedule, now_ms: u64) -> Option<u64> {
    let interval_s = u64::from(schedule.policy.interval_s.max(1));
    (schedule.due_ms() <= now_ms).then_some(now_ms / 1000 / interval_s * interval_s)
}

/// Returns the deletions that leave each schedule with its newest ready snapshots. Skips the volumes that have not
/// changed since `settled`.
fn expired(state: &State, settled: Option<&State>) -> Vec<SnapshotChange> {
    let changed = settled.map(|settled| state.changed_volumes(settled));
    let counts_pending = state.has_bug(Bug::ExpireBeforeSuccessorIsReady);
    let mut deletions = Vec::new();
    for (&id, volume) in &state.volumes {
        if changed.as_ref().is_some_and(|changed| !changed.contains(&id)) {
            continue;
        }
        for (name, schedule) in &volume.history.schedules {
            let listed = volume.history.listed().map(|(_, snapshot)| snapshot);
            let mut taken = Vec::from_iter(listed.filter(|snapshot| {
                snapshot.schedule.as_ref() == Some(name)
                    && (snapshot.state == SnapshotState::Ready || counts_pending)
            }));
            taken.truncate(taken.len().saturating_sub(schedule.policy.keep as usize));
            for snapshot in taken {
                deletions.push(SnapshotChange::Delete { snapshot: snapshot.id, volume: Some(id) });
            }
        }
    }
    deletions
}

#[cfg(test)]
mod backup_tests;
#[cfg(test)]
mod checker;
#[cfg(test)]
mod model;
#[cfg(test)]
mod placement_tests;
#[cfg(test)]
mod random;
#[cfg(test)]
mod spread_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod thin_tests;
