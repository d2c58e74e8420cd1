//! Requests a snapshot and waits until it is ready, and deletes snapshots.
//!
//! The primaries act on the committed request, and any of them can abort it (CONTROL C32). The next step is derived
//! from the state alone, so concurrent and repeated calls with the same name wait for the same snapshot.

use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::ids::{SnapshotId, VolumeId};
use ashlar_control::operator::Request;
use ashlar_control::snapshots::{
    self, ANCESTORS_MAX, AbortCause, GROUP_VOLUMES_MAX, SnapshotCommand, SnapshotError, SnapshotState,
};
use ashlar_control::state::{SnapshotEvent, State};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::CreateSnapshotResponse;
use ashlar_volume::task::until;
use tonic::Status;

use super::catalog::{Entry, Selector, to_proto};
use crate::client::{Client, observe};
use crate::execution::submit;
use crate::lookup::{check_adopted, resolve_in, resource_id};
use crate::scope::Scope;
use crate::trash::{Trial, check_space, make_room};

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
    /// The snapshot can be requested.
    Request,
}

/// The response to a proposed snapshot.
enum Proposal {
    Committed,
    /// It may succeed once the state has changed. Contains the error to return on timeout.
    Deferred(Status),
    /// It will not succeed by waiting.
    Refused(Status),
}

/// Returns the members of a snapshot that has taken `name` for these volumes, if there is one.
fn find<'a>(state: &'a State, name: &str, volumes: &BTreeSet<VolumeId>) -> Vec<Entry<'a>> {
    let named = Selector::group(name).all(state, &Scope::Cluster);
    let mut groups = named.chunk_by(|a, b| a.snapshot.id == b.snapshot.id);
    groups
        .find(|group| group.iter().any(|entry| volumes.contains(&entry.volume_id)))
        .unwrap_or_default()
        .to_vec()
}

fn next_step(state: &State, name: &str, volumes: &BTreeSet<VolumeId>) -> Result<Step, Status> {
    let existing = find(state, name, volumes);
    if let Some(first) = existing.first() {
        if !existing.iter().map(|entry| entry.volume_id).eq(volumes.iter().copied()) {
            return Err(Reason::NameTaken.status(format!(
                "snapshot {name} already exists for a different set of volumes; choose another name"
            )));
        }
        if first.snapshot.state == SnapshotState::Ready {
            return Ok(Step::Done);
        }
    }
    for id in volumes {
        let id = resolve_in(state, &Scope::Cluster, &id.to_string())?;
        let volume = check_adopted(state, id)?;
        let history = &volume.history;
        if let Some(pending) = history.cut.as_ref().and_then(|cut| history.snapshots.get(&cut.layer)) {
            let error =
                SnapshotError::Pending { volume: volume.name.clone(), snapshot: pending.name.clone() };
            return Ok(Step::Wait(Reason::SnapshotBusy.status(error.to_string())));
        }
        // The leader starts a flatten (CONTROL C48).
        if volume.depth() >= ANCESTORS_MAX {
            let error = SnapshotError::TooManyAncestors(volume.name.clone());
            let reason =
                if volume.is_flattening() { Reason::VolumeFlattening } else { Reason::SnapshotLimit };
            return Ok(Step::Wait(reason.status(error.to_string())));
        }
        if volume.primary.is_none() {
            let error = SnapshotError::NoPrimary(volume.name.clone());
            return Ok(Step::Wait(Reason::NotInSync.status(error.to_string())));
        }
    }
    Ok(Step::Request)
}

/// Returns the delay before the next attempt, after attempt number `attempts` has ended for `cause`.
fn backoff(name: &str, cause: AbortCause, attempts: u32) -> Result<Duration, Status> {
    let event = SnapshotEvent::Aborted(cause);
    let text = match cause {
        // Another attempt would undo what an operator has asked for, or fail in the same way.
        AbortCause::Deleted | AbortCause::BackupTooLarge => format!("snapshot {name} {event}"),
        _ if attempts < ATTEMPTS_MAX => return Ok(BACKOFF_MIN * (1 << attempts.saturating_sub(1))),
        _ => format!(
            "snapshot {name} {event} ({attempts} attempts); check the volumes with `ashlar volume show`, and try again"
        ),
    };
    Err(Reason::SnapshotAborted.status(text))
}

/// Commits a change that needs no planning.
pub(crate) async fn change_snapshots(client: &impl Client, change: SnapshotCommand) -> Result<(), Status> {
    submit(client, Command::Snapshot(change)).await
}

/// Takes a snapshot of the volumes with these resource names, unless it exists.
pub async fn create_snapshot(
    client: &impl Client,
    name: &str,
    names: &[String],
) -> Result<CreateSnapshotResponse, Status> {
    let before = client.read().await?;
    let volumes = resolve_group(&before, client.scope(), names)?;
    let state = take_snapshot(client, name, &volumes).await?;
    let entries = find(&state, name, &volumes);
    let earlier = find(&before, name, &volumes).first().map(Entry::reference);
    let already_existed = earlier == entries.first().map(Entry::reference);
    Ok(CreateSnapshotResponse { snapshots: to_proto(&state, client.scope(), &entries), already_existed })
}

/// Deletes one volume's snapshot, or a whole group. Refuses those of a standby (BACKUP B16).
pub async fn delete_selected(client: &impl Client, selector: Selector<'_>) -> Result<(), Status> {
    let state = client.read().await?;
    let entries = selector.members(&state, client.scope())?;
    for entry in &entries {
        check_adopted(&state, entry.volume_id)?;
    }
    let first = entries.first().ok_or_else(|| selector.not_found(&state))?;
    if first.volume.contents.restore().is_some_and(|restore| restore.previous.is_none()) {
        return Err(Reason::VolumeIncomplete.status(format!(
            "cannot delete snapshot {}: standby {} needs it for its promotion; promote or delete the volume",
            first.snapshot.name, first.volume.name
        )));
    }
    let snapshot = first.snapshot.id;
    let group = Selector::group(&snapshot.to_string()).all(&state, &Scope::Cluster);
    if selector.volume.is_none() && group.len() == entries.len() {
        return change_snapshots(client, SnapshotCommand::Delete { snapshot, volume: None }).await;
    }
    // The other members were not selected, or are in another project.
    for entry in &entries {
        change_snapshots(client, SnapshotCommand::Delete { snapshot, volume: Some(entry.volume_id) }).await?;
    }
    Ok(())
}

/// Takes a snapshot of these volumes, unless it exists. Returns a state in which it is ready.
pub(crate) async fn take_snapshot(
    client: &impl Client,
    name: &str,
    volumes: &BTreeSet<VolumeId>,
) -> Result<State, Status> {
    take_snapshot_for(client, name, volumes, None).await
}

/// Like [`take_snapshot`], but the trash is purged for the snapshot only if `clone` would succeed too.
pub(crate) async fn take_snapshot_for(
    client: &impl Client,
    name: &str,
    volumes: &BTreeSet<VolumeId>,
    clone: Option<&Request>,
) -> Result<State, Status> {
    let deadline = client.now() + READY_TIMEOUT;
    let mut waiting_since = None;
    let mut attempts = 0;
    let mut awaited = None;
    loop {
        let state = client.read().await?;
        let listed = find(&state, name, volumes).first().map(|entry| entry.snapshot.id);
        let previous = std::mem::replace(&mut awaited, listed);
        if let Some(ended) = previous
            && listed != previous
        {
            attempts += 1;
            let cause = snapshots::removal_cause(&state, ended).unwrap_or(AbortCause::Failed);
            client.sleep(backoff(name, cause, attempts)?).await;
            continue;
        }
        let blocker = match next_step(&state, name, volumes)? {
            Step::Done => return Ok(state),
            Step::Wait(blocker) => blocker,
            Step::Request => {
                let id = SnapshotId(client.new_id());
                match request_snapshot(client, &state, id, name, volumes).await? {
                    Proposal::Committed => {
                        awaited = Some(id);
                        continue;
                    }
                    Proposal::Deferred(blocker) => blocker,
                    Proposal::Refused(refusal) => {
                        let trial = Trial::Snapshot { name, volumes, clone };
                        make_room(client, &state, trial, refusal, &mut waiting_since).await?;
                        continue;
                    }
                }
            }
        };
        until(client.sleep(deadline.since(client.now())), client.wait_for_change(state.revision)).await;
        if client.now() >= deadline {
            return Err(blocker);
        }
    }
}

async fn request_snapshot(
    client: &impl Client,
    before: &State,
    snapshot: SnapshotId,
    name: &str,
    volumes: &BTreeSet<VolumeId>,
) -> Result<Proposal, Status> {
    let name = name.to_owned();
    let observation = observe(client, BTreeSet::new()).await;
    let view = observation.view(before);
    if let Err(refusal) = check_space(view, &name, volumes) {
        return Ok(Proposal::Refused(refusal));
    }
    let create = SnapshotCommand::Create { snapshot, name, volumes: volumes.clone(), policy: None };
    let Err(refusal) = change_snapshots(client, create).await else { return Ok(Proposal::Committed) };
    let is_temporary = match Reason::from_status(&refusal) {
        Some(Reason::SnapshotBusy | Reason::NotInSync) => true,
        Some(Reason::NoSpace) => {
            any_awaits_seal(before, volumes) || any_awaits_seal(&client.read().await?, volumes)
        }
        _ => false,
    };
    Ok(if is_temporary { Proposal::Deferred(refusal) } else { Proposal::Refused(refusal) })
}

fn any_awaits_seal(state: &State, volumes: &BTreeSet<VolumeId>) -> bool {
    volumes.iter().filter_map(|id| state.volumes.get(id)).any(|volume| snapshots::awaits_seal(state, volume))
}

/// Returns the volumes of a new snapshot.
pub(crate) fn resolve_group(
    state: &State,
    scope: &Scope,
    names: &[String],
) -> Result<BTreeSet<VolumeId>, Status> {
    if !(1..=GROUP_VOLUMES_MAX).contains(&names.len()) {
        return Err(Reason::InvalidField.status(SnapshotError::GroupSize(names.len()).to_string()));
    }
    names.iter().map(|name| resolve_in(state, scope, resource_id("volumes", name)?)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aborts_are_retried_within_the_timeout_but_deletions_are_not() {
        let failed = AbortCause::PrimaryChanged;
        let delays =
            (1..ATTEMPTS_MAX).map(|attempts| backoff("s", failed, attempts).expect("attempts remain"));
        assert!(delays.sum::<Duration>() < READY_TIMEOUT);
        for (cause, attempts) in [(failed, ATTEMPTS_MAX), (AbortCause::Deleted, 1)] {
            let status = backoff("s", cause, attempts).expect_err("no further attempt");
            assert_eq!(Reason::from_status(&status), Some(Reason::SnapshotAborted));
        }
    }
}
