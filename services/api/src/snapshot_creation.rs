//! Requests a snapshot and waits until it is ready.
//!
//! The primaries act on the committed request, and any of them can abort it (CONTROL C32). The next step is derived
//! from the state alone, so concurrent and repeated calls with the same name wait for the same snapshot.

use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::apply::SnapshotError;
use ashlar_control::command::SnapshotChange;
use ashlar_control::ids::{SnapshotId, VolumeId};
use ashlar_control::state::{AbortCause, EventKind, SnapshotEvent, SnapshotState, State};
use ashlar_proto::reason::Reason;
use tokio::time::Instant;
use tonic::Status;
use uuid::Uuid;

use crate::context::Api;
use crate::snapshot_catalog::{Entry, Selector};
use crate::volume_requests::{check_adopted, resolve_in};

/// How long a call waits. Shorter than the timeout of the CLI, which can then show the cause.
const READY_TIMEOUT: Duration = Duration::from_secs(50);

/// Maximum number of attempts. Each may pause writes for up to 100 ms (SNAPSHOTS H2).
const ATTEMPTS_MAX: u32 = 8;

/// Delay after the first abort. It doubles each time, so that the attempts span 13 s and outlast a failover.
const BACKOFF_MIN: Duration = Duration::from_millis(100);

enum Step {
    /// The snapshot is ready.
    Done,
    /// The state must change first. Contains the error to return on timeout.
    Wait(Status),
    /// The snapshot can be requested for these records.
    Request(BTreeSet<VolumeId>),
}

fn next_step(state: &State, name: &str, identities: &BTreeSet<VolumeId>) -> Result<Step, Status> {
    let existing = Selector::group(name).all(state);
    if let Some(first) = existing.first() {
        if !existing.iter().map(Entry::identity).eq(identities.iter().copied()) {
            return Err(Reason::NameTaken.status(format!(
                "snapshot {name} already exists for a different set of volumes; choose another name"
            )));
        }
        if first.snapshot.state == SnapshotState::Ready {
            return Ok(Step::Done);
        }
    }
    let mut records = BTreeSet::new();
    for identity in identities {
        let id = resolve_in(state, &identity.to_string())?;
        let volume = check_adopted(state, id)?;
        let history = &volume.history;
        if let Some(pending) = history.cut.as_ref().and_then(|cut| history.snapshots.get(&cut.layer)) {
            let error =
                SnapshotError::Pending { volume: volume.name.clone(), snapshot: pending.name.clone() };
            return Ok(Step::Wait(Reason::SnapshotBusy.status(error.to_string())));
        }
        if volume.primary.is_none() {
            let error = SnapshotError::NoPrimary(volume.name.clone());
            return Ok(Step::Wait(Reason::NotInSync.status(error.to_string())));
        }
        records.insert(id);
    }
    Ok(Step::Request(records))
}

/// Returns the last thing that happened to a snapshot after `revision`.
fn last_event(state: &State, name: &str, revision: u64) -> Option<SnapshotEvent> {
    let mut recent = state.events.iter().rev().take_while(|(_, event)| event.revision > revision);
    recent.find_map(|(_, event)| match &event.kind {
        EventKind::Snapshot { snapshot, change, .. } if snapshot == name => Some(*change),
        _ => None,
    })
}

/// Returns the delay before the next attempt, after `event` has ended attempt number `attempts`.
fn backoff(name: &str, event: SnapshotEvent, attempts: u32) -> Result<Duration, Status> {
    let text = match event {
        // Another attempt would undo what an operator has asked for.
        SnapshotEvent::Deleted | SnapshotEvent::Aborted(AbortCause::Deleted) => {
            format!("snapshot {name} {event}")
        }
        SnapshotEvent::Aborted(AbortCause::BackupTooLarge) => format!("snapshot {name} {event}"),
        _ if attempts < ATTEMPTS_MAX => return Ok(BACKOFF_MIN * (1 << attempts.saturating_sub(1))),
        _ => format!(
            "snapshot {name} {event} ({attempts} attempts); check the volumes with `ashlar volume show`, and try again"
        ),
    };
    Err(Reason::SnapshotAborted.status(text))
}

impl Api {
    pub(crate) async fn change_snapshots(&self, change: SnapshotChange) -> Result<(), Status> {
        self.plane.submit(Command::ChangeSnapshots { change }).await
    }

    /// Takes a snapshot of the volumes with these identities, unless it exists. Returns a state in which it is ready.
    pub(crate) async fn take_snapshot(
        &self,
        name: &str,
        identities: &BTreeSet<VolumeId>,
    ) -> Result<State, Status> {
        let (deadline, mut revisions) = (Instant::now() + READY_TIMEOUT, self.plane.revisions()?);
        let (mut attempts, mut seen) = (0, None);
        loop {
            revisions.mark_unchanged();
            let state = self.plane.read(State::clone).await?;
            let event = seen.replace(state.revision).and_then(|seen| last_event(&state, name, seen));
            if let Some(event) = event.filter(|event| *event != SnapshotEvent::Created) {
                attempts += 1;
                tokio::time::sleep(backoff(name, event, attempts)?).await;
                continue;
            }
            let blocker = match next_step(&state, name, identities)? {
                Step::Done => return Ok(state),
                Step::Wait(blocker) => blocker,
                Step::Request(records) => match self.request_snapshot(&state, name, records).await? {
                    Some(blocker) => blocker,
                    None => continue,
                },
            };
            let changed = tokio::time::timeout_at(deadline, revisions.changed()).await;
            if !matches!(changed, Ok(Ok(()))) || Instant::now() >= deadline {
                return Err(blocker);
            }
        }
    }

    /// Proposes a snapshot. Returns the refusal if it is temporary, and fails otherwise.
    async fn request_snapshot(
        &self,
        before: &State,
        name: &str,
        records: BTreeSet<VolumeId>,
    ) -> Result<Option<Status>, Status> {
        let (snapshot, name) = (SnapshotId(Uuid::new_v4()), name.to_owned());
        let create = SnapshotChange::Create { snapshot, name, volumes: records.clone(), schedule: None };
        let Err(refusal) = self.change_snapshots(create).await else { return Ok(None) };
        let awaits_seal = |state: &State| {
            records.iter().filter_map(|id| state.volumes.get(id)).any(|volume| state.awaits_seal(volume))
        };
        let is_temporary = match Reason::from_status(&refusal) {
            Some(Reason::SnapshotBusy | Reason::NotInSync) => true,
            Some(Reason::NoSpace) => {
                awaits_seal(before) || awaits_seal(&self.plane.read(State::clone).await?)
            }
            _ => false,
        };
        if is_temporary { Ok(Some(refusal)) } else { Err(refusal) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aborts_are_retried_within_the_timeout_but_deletions_are_not() {
        let failed = SnapshotEvent::Aborted(AbortCause::PrimaryChanged);
        let delays =
            (1..ATTEMPTS_MAX).map(|attempts| backoff("s", failed, attempts).expect("attempts remain"));
        assert!(delays.sum::<Duration>() < READY_TIMEOUT);
        let deleted = SnapshotEvent::Aborted(AbortCause::Deleted);
        for (event, attempts) in [(failed, ATTEMPTS_MAX), (deleted, 1), (SnapshotEvent::Deleted, 1)] {
            let status = backoff("s", event, attempts).expect_err("no further attempt");
            assert_eq!(Reason::from_status(&status), Some(Reason::SnapshotAborted));
        }
    }
}
