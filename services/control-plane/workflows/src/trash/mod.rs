//! Deletes and undeletes volumes, and purges the trash for requests that need its space (CONTROL C62, C64).
//!
//! [`delete_volume`] normally moves a volume to the trash, where it keeps its data. When another request is refused for
//! lack of space, `make_room` finds out on a copy of the state whether purging the volumes that are past the minimum
//! time would help, purges, and lets the request try again. Younger volumes are only named in the refusal.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_control::backups::{self, BACKUP_PREFIX};
use ashlar_control::ids::{IdGenerator, SnapshotId, VolumeId};
use ashlar_control::operator::{self, Request};
use ashlar_control::snapshots::{self, SnapshotCommand, assume_sealed};
use ashlar_control::state::State;
use ashlar_control::trash::{self, PurgeCause, Relief, TrashCommand, TrashedVolume};
use ashlar_control::volumes::{Deletion, VolumeCommand};
use ashlar_control::{ClusterView, Command, Size};
use ashlar_io::Instant;
use ashlar_proto::reason::Reason;
use ashlar_proto::short_id;
use tonic::Status;
use uuid::Uuid;

use crate::client::{Client, observe};
use crate::encryption::add_data_key;
use crate::execution::{
    POLL_INTERVAL, SPACE_TIMEOUT, add_what_fits, extend, plan_status, simulate_command, submit,
};
use crate::lookup::{check_adopted, check_all_reported};
use crate::scope::Scope;
use crate::volumes::spec::parse_name;

/// A request starts no purge later than this, so that it can still see the space before its [`SPACE_TIMEOUT`].
const PURGE_TIME_MAX: Duration = Duration::from_secs(5);

/// How long an undelete waits for space that is being freed.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of volumes that an error lists.
const LISTED_MAX: usize = 8;

/// The ID of the snapshot in a [`Trial::Snapshot`].
pub(crate) const TRIAL_SNAPSHOT: SnapshotId = SnapshotId(Uuid::nil());

/// A refused request, in a form that can be tried on a copy of the state.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Trial<'a> {
    /// See `execute_with`.
    Request {
        request: &'a Request,
        more: &'a [Command],
    },
    Flatten(VolumeId),
    Snapshot {
        name: &'a str,
        volumes: &'a BTreeSet<VolumeId>,
        /// The clone of [`TRIAL_SNAPSHOT`] for which the snapshot is taken, if any.
        clone: Option<&'a Request>,
    },
}

/// Returns the volumes in the trash that the caller may see, oldest first.
pub fn trashed_in<'a>(state: &'a State, scope: &Scope) -> Vec<TrashedVolume<'a>> {
    let mut trash = trash::trashed(state);
    trash.retain(|trashed| scope.contains(trashed.volume.project()));
    trash
}

/// Returns the volumes in the trash whose UID, display name or former name is `key`.
pub fn trashed_with_key<'a>(state: &'a State, scope: &Scope, key: &str) -> Vec<TrashedVolume<'a>> {
    let name = scope.stored_name(state, key);
    let mut matches = trashed_in(state, scope);
    matches.retain(|trashed| {
        trashed.volume.name == name
            || trashed.volume.display_name(trashed.id) == name
            || trashed.id.to_string() == key
    });
    matches
}

/// Returns the volume in the trash that has this UID, short ID, display name or former name.
///
/// # Errors
/// Fails if there is none, or if several have the name.
pub fn find_trashed<'a>(state: &'a State, scope: &Scope, key: &str) -> Result<TrashedVolume<'a>, Status> {
    let matches = trashed_with_key(state, scope, key);
    if let [only] = matches[..] {
        return Ok(only);
    }
    if !matches.is_empty() {
        let newest = matches.iter().rev().take(LISTED_MAX);
        let names = Vec::from_iter(newest.map(|trashed| trashed.volume.display_name(trashed.id)));
        return Err(Reason::InvalidField.status(format!(
            "the trash has {} volumes named {key}; specify one of {} (newest first), or see `ashlar trash list`",
            matches.len(),
            names.join(", ")
        )));
    }
    let whole = short_id::expand(key, trashed_in(state, scope).iter().map(|trashed| trashed.id))?;
    if let Some(trashed) = whole.and_then(|id| trash::trashed_volume(state, id)) {
        return Ok(trashed);
    }
    check_all_reported(state, &format!("deleted volume {key}"))?;
    Err(Reason::NoSuchResource.status(format!(
        "volume {key} is not in the trash; see `ashlar trash list`, and `ashlar events` for what has been purged"
    )))
}

/// Checks that a volume's hosts can be changed.
///
/// # Errors
/// Fails if it is in the trash. Its list is empty there, so a revocation would seem to succeed until an undelete.
pub fn check_hosts_can_change(state: &State, id: VolumeId) -> Result<(), Status> {
    let Some(trashed) = trash::trashed_volume(state, id) else { return Ok(()) };
    Err(Reason::NoSuchResource.status(format!(
        "volume {} is in the trash, and gets its former hosts back if it is undeleted; change them after that",
        trashed.volume.display_name(id)
    )))
}

/// Returns whether the volumes in the trash could be the cause of a refusal.
fn may_blame_trash(state: &State, refusal: &Status) -> bool {
    let reasons = [Reason::NoSpace, Reason::SnapshotLimit, Reason::CloneDependency];
    Reason::from_status(refusal).is_some_and(|reason| reasons.contains(&reason))
        && trash::has_deleted_data(state)
}

/// Deletes a volume, or purges one that is in the trash. Returns its name in the trash, or `None` if it was
/// permanently deleted.
///
/// # Errors
/// Fails if the volume is protected or has been deleted already.
pub async fn delete_volume(
    client: &impl Client,
    volume: VolumeId,
    deletion: Deletion,
) -> Result<Option<String>, Status> {
    let state = client.read().await?;
    if let Some(trashed) = trash::trashed_volume(&state, volume) {
        if deletion == Deletion::ToTrash {
            let text = "the volume is in the trash already; use --purge to delete it permanently";
            return Err(Reason::NoSuchResource.status(text));
        }
        return purge(client, trashed).await.map(|()| None);
    }
    if state.volumes.get(&volume).is_some_and(|record| !record.has_head()) {
        return Err(Reason::CloneDependency.status(
            "the volume is hidden and remains only for its snapshots; delete them, and flatten or delete their \
             clones",
        ));
    }
    submit(client, Command::Volume(VolumeCommand::Delete { volume, deletion })).await?;
    let state = client.read().await?;
    Ok(trash::trashed_volume(&state, volume).map(|trashed| trashed.volume.display_name(volume)))
}

/// A volume that has been taken out of the trash.
#[derive(Debug, Clone, Copy)]
pub struct Undeleted {
    pub volume: VolumeId,
    /// Whether its reservation no longer fitted.
    pub became_thin: bool,
}

/// Takes a volume out of the trash, as a thin one if its reservation no longer fits. An empty `new_name` stands for its
/// former one.
///
/// # Errors
/// Fails if `key` selects no single volume in the trash, or another volume has the name.
pub async fn undelete_volume(client: &impl Client, key: &str, new_name: &str) -> Result<Undeleted, Status> {
    let state = client.read().await?;
    let trashed = find_trashed(&state, client.scope(), key)?;
    let volume = trashed.id;
    check_adopted(&state, volume)?;
    let name = if new_name.is_empty() {
        trashed.volume.name.clone()
    } else {
        parse_name(trashed.volume.project(), new_name)?
    };
    if state.find_volume(&name).is_some() {
        return Err(Reason::NameTaken
            .status(format!("another volume is named {name}; choose a different name with --name")));
    }
    let stays_closed = client.scope().limit().is_some();
    let undelete = |becomes_thin| {
        Command::Trash(TrashCommand::Undelete { volume, name: name.clone(), stays_closed, becomes_thin })
    };
    let was_thin = trashed.volume.spec.is_thin;
    let becomes_thin = !was_thin && !wait_for_reservation(client, volume, &undelete(false)).await?;
    submit(client, undelete(becomes_thin)).await?;
    let is_thin = client.read().await?.volumes.get(&volume).is_some_and(|record| record.spec.is_thin);
    Ok(Undeleted { volume, became_thin: is_thin && !was_thin })
}

/// Returns whether `undelete` can give a volume its reservation back. Waits for space that is being freed, because the
/// volume that took its place has often just been deleted. Nothing is purged for it.
async fn wait_for_reservation(
    client: &impl Client,
    id: VolumeId,
    undelete: &Command,
) -> Result<bool, Status> {
    let fits = |view: ClusterView<'_>| {
        let mut after = view.state.clone();
        // Any other refusal is for the real command to report.
        simulate_command(client, &mut after, undelete.clone()).is_err()
            || (after.volumes.get(&id).is_some_and(|volume| !volume.spec.is_thin)
                && snapshots::check_growth(view, &after, id).is_ok())
    };
    let started = client.now();
    loop {
        let state = client.read().await?;
        let observation = observe(client, client.live_nodes().await?).await;
        let view = observation.view(&state);
        if fits(view) {
            return Ok(true);
        }
        if client.now().since(started) >= RESERVATION_TIMEOUT
            || trash::relief_for_request(view, None, fits) != Relief::Pending
        {
            return Ok(false);
        }
        client.sleep(POLL_INTERVAL).await;
    }
}

/// Permanently deletes a volume in the trash.
///
/// # Errors
/// Fails if it has left the trash meanwhile.
pub async fn purge(client: &impl Client, trashed: TrashedVolume<'_>) -> Result<(), Status> {
    let volumes = vec![trashed.reference()];
    submit(client, Command::Trash(TrashCommand::Purge { volumes, cause: PurgeCause::Requested })).await
}

/// Starts to flatten a clone.
///
/// # Errors
/// Fails if the volume has clones, or its pools lack the space.
pub async fn flatten(client: &impl Client, volume: VolumeId) -> Result<(), Status> {
    let trial = Trial::Flatten(volume);
    let mut waiting_since = None;
    loop {
        let state = client.read().await?;
        let observation = observe(client, client.live_nodes().await?).await;
        let outcome = match try_out(client, observation.view(&state), trial) {
            Ok(_) => submit(client, Command::Snapshot(SnapshotCommand::Flatten { volume })).await,
            Err(refusal) => Err(refusal),
        };
        let Err(refusal) = outcome else { return Ok(()) };
        make_room(client, &state, trial, refusal, &mut waiting_since).await?;
    }
}

/// Purges old volumes from the trash for a request that was refused in `state`, and pauses while nodes free the
/// space. The caller then repeats the request with the same `waiting_since`, which is `None` at first.
///
/// # Errors
/// Returns the refusal, or the one that would remain without them. Nothing is purged in that case.
pub(crate) async fn make_room(
    client: &impl Client,
    state: &State,
    trial: Trial<'_>,
    refusal: Status,
    waiting_since: &mut Option<Instant>,
) -> Result<(), Status> {
    if !may_blame_trash(state, &refusal) {
        return Err(refusal);
    }
    let observation = observe(client, client.live_nodes().await?).await;
    let view = observation.view(state);
    let now = client.now();
    let waited = now.since(*waiting_since.get_or_insert(now));
    let relief = trash::relief_for_request(view, client.scope().project(), |view| {
        try_out(client, view, trial).is_ok()
    });
    match relief {
        // A report may have arrived since the refusal.
        Relief::Impossible if waited < SPACE_TIMEOUT && try_out(client, view, trial).is_ok() => {}
        Relief::Impossible => {
            return Err(try_without_trash(client, view, trial).err().unwrap_or(refusal));
        }
        Relief::Purge(command) if waited < PURGE_TIME_MAX => {
            // If a volume has left the trash meanwhile, the next round chooses again.
            drop(client.propose(*command).await?);
        }
        Relief::Pending if waited < SPACE_TIMEOUT => {}
        Relief::Purge(_) | Relief::Pending => {
            let text = "the space of deleted volumes is still being freed; try again";
            return Err(Reason::NoSpace.status(text));
        }
    }
    client.sleep(POLL_INTERVAL).await;
    Ok(())
}

/// Returns `state` without the trash that may be purged, if a request that it has refused would succeed then. Purges
/// nothing.
pub(crate) async fn assume_room(
    client: &impl Client,
    state: &State,
    trial: Trial<'_>,
    refusal: Status,
) -> Result<State, Status> {
    if !may_blame_trash(state, &refusal) {
        return Err(refusal);
    }
    let observation = observe(client, client.live_nodes().await?).await;
    let view = observation.view(state);
    try_without_trash(client, view, trial)
}

/// Like [`try_out`] without the trash that may be purged, so that a refusal says how much that would make room for.
fn try_without_trash(client: &impl Client, view: ClusterView<'_>, trial: Trial<'_>) -> Result<State, Status> {
    let state = trash::without_purgeable(view);
    let view = ClusterView { state: &state, ..view };
    try_out(client, view, trial).map_err(|refusal| {
        let refusal = match trial {
            Trial::Request { request, .. } => add_what_fits(view, request, refusal),
            Trial::Flatten(_) | Trial::Snapshot { .. } => refusal,
        };
        add_what_to_purge(client, view, trial, refusal)
    })
}

/// Names the caller's largest volumes in the trash, if purging all of them would let a refused request succeed.
fn add_what_to_purge(
    client: &impl Client,
    view: ClusterView<'_>,
    trial: Trial<'_>,
    refusal: Status,
) -> Status {
    let mut own = trashed_in(view.state, client.scope());
    let emptied = trash::without(view, &Vec::from_iter(own.iter().map(TrashedVolume::reference)));
    let Some(reason) = Reason::from_status(&refusal) else { return refusal };
    if own.is_empty() || try_out(client, ClusterView { state: &emptied, ..view }, trial).is_err() {
        return refusal;
    }
    own.sort_by_cached_key(|trashed| Reverse(trashed.held_bytes()));
    let largest = own.iter().take(LISTED_MAX);
    let names = Vec::from_iter(largest.map(|trashed| {
        format!("{} ({})", trashed.volume.display_name(trashed.id), Size(trashed.held_bytes()))
    }));
    reason.status(format!(
        "{}. The space is held by volumes that were deleted too recently to be purged automatically; if they are no \
         longer needed, run `ashlar trash purge` for {}",
        refusal.message(),
        names.join(", ")
    ))
}

/// Returns the state after a request, with all checks that it would have to pass.
fn try_out(client: &impl Client, view: ClusterView<'_>, trial: Trial<'_>) -> Result<State, Status> {
    let mut state = view.state.clone();
    match trial {
        Trial::Request { request, more } => {
            let (high, low) = client.new_id().as_u64_pair();
            let plan =
                operator::plan(view, request, &mut IdGenerator::new(high ^ low)).map_err(plan_status)?;
            let command = extend(add_data_key(client, view.state, request, plan)?, more);
            simulate_command(client, &mut state, command)?;
        }
        Trial::Flatten(volume) => {
            simulate_command(client, &mut state, Command::Snapshot(SnapshotCommand::Flatten { volume }))?;
            snapshots::check_growth(view, &state, volume)
                .map_err(|error| Reason::NoSpace.status(error.to_string()))?;
        }
        Trial::Snapshot { name, volumes, clone } => {
            check_space(view, name, volumes)?;
            let change = SnapshotCommand::Create {
                snapshot: TRIAL_SNAPSHOT,
                name: name.to_owned(),
                volumes: volumes.clone(),
                policy: None,
            };
            simulate_command(client, &mut state, Command::Snapshot(change))?;
            if let Some(request) = clone {
                for volume in volumes {
                    assume_sealed(&mut state, *volume);
                }
                let sealed = ClusterView { state: &state, ..view };
                return try_out(client, sealed, Trial::Request { request, more: &[] });
            }
        }
    }
    Ok(state)
}

/// Checks that the pools of `volumes` have room for what hosts write after the snapshot `name`.
pub(crate) fn check_space(
    view: ClusterView<'_>,
    name: &str,
    volumes: &BTreeSet<VolumeId>,
) -> Result<(), Status> {
    for id in volumes {
        snapshots::check_headroom(view, *id).map_err(|error| Reason::NoSpace.status(error.to_string()))?;
        if name.starts_with(BACKUP_PREFIX) {
            backups::check_backup_space(view, *id)
                .map_err(|error| Reason::NoSpace.status(error.to_string()))?;
        }
    }
    Ok(())
}
