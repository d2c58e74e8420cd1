//! Plans and commits operator requests, on any member (CONTROL C8, C9, C11).

use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_control::apply::apply;
use ashlar_control::ids::{IdGenerator, NodeId};
use ashlar_control::operator::{self, PlanError, Request};
use ashlar_control::snapshots::SnapshotError;
use ashlar_control::state::{Rejection, State};
use ashlar_control::{ClusterView, Command, Entry, volumes};
use ashlar_proto::reason::Reason;
use tonic::Status;

use crate::client::{Client, observe};
use crate::encryption::add_data_key;
use crate::scope::Scope;
use crate::trash::{Trial, assume_room, make_room};

/// Maximum number of attempts when a proposal loses a race.
const ATTEMPTS_MAX: u32 = 10;

/// How long a request waits for space that is being freed. Shorter than the default timeout of the CLI.
pub(crate) const SPACE_TIMEOUT: Duration = Duration::from_secs(8);

/// How long a clone waits for the flatten of its source, which the leader may have started.
const FLATTEN_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns how long to wait for the cause of an error to pass.
fn retry_timeout(error: &PlanError) -> Duration {
    match error {
        PlanError::PoolFull { is_temporary: true, .. } => SPACE_TIMEOUT,
        PlanError::Rejected(Rejection::Snapshot(SnapshotError::Flattening(_))) => FLATTEN_TIMEOUT,
        _ => Duration::ZERO,
    }
}

pub(crate) fn plan_status(error: PlanError) -> Status {
    let reason = match &error {
        PlanError::Rejected(rejection) => return rejection_status(rejection),
        PlanError::InvalidSize(_) => Reason::InvalidField,
        PlanError::NoCapacity(_)
        | PlanError::SharedPool(_)
        | PlanError::NoPlacement(_)
        | PlanError::PoolFull { .. } => Reason::NoSpace,
        PlanError::UnknownNode(_) => Reason::UnknownNode,
        PlanError::NodeDraining(_) => Reason::NodeDraining,
        PlanError::NotInSync(_) => Reason::NotInSync,
        PlanError::NodeDown(_) => Reason::NodeDown,
        PlanError::KeyMissing(_) => Reason::MasterKeyMissing,
        PlanError::MissingPath(_) => Reason::HostPathMissing,
    };
    reason.status(error.to_string())
}

pub(crate) fn rejection_status(rejection: &Rejection) -> Status {
    let reason = match rejection {
        Rejection::AlreadyExists(_) => Reason::NameTaken,
        Rejection::NotFound(_) => Reason::NoSuchResource,
        Rejection::InUse(_) | Rejection::ForeignHost { .. } => Reason::VolumeInUse,
        Rejection::TooFrequent(_) => Reason::RateLimited,
        Rejection::Incomplete(_) => Reason::VolumeIncomplete,
        Rejection::Protected(_) => Reason::VolumeProtected,
        Rejection::NoSpace { .. } => Reason::NoSpace,
        Rejection::QuotaExceeded(_) => Reason::QuotaExceeded,
        Rejection::ProjectInUse(_) => Reason::ProjectInUse,
        Rejection::AlreadyFormatted(..) => Reason::HasFilesystem,
        Rejection::Snapshot(error) => match error {
            SnapshotError::GroupSize(_) => Reason::InvalidField,
            SnapshotError::TooManySnapshots(_)
            | SnapshotError::TooManyAncestors(_)
            | SnapshotError::TooManyClones { .. } => Reason::SnapshotLimit,
            SnapshotError::NoSpace { .. }
            | SnapshotError::NoHeadroom { .. }
            | SnapshotError::NoSpaceForBackup { .. }
            | SnapshotError::FamilyTooLarge { .. } => Reason::NoSpace,
            SnapshotError::NoPrimary(_) | SnapshotError::SourceNotInSync { .. } => Reason::NotInSync,
            SnapshotError::Pending { .. } | SnapshotError::Reverting(_) => Reason::SnapshotBusy,
            SnapshotError::Flattening(_) => Reason::VolumeFlattening,
            SnapshotError::ReadOnly(_) => Reason::VolumeReadOnly,
            SnapshotError::Attached { .. } => Reason::VolumeInUse,
            SnapshotError::HasClones { .. }
            | SnapshotError::PinnedClones { .. }
            | SnapshotError::SharedPlacement { .. }
            | SnapshotError::ReplicaHasClone { .. } => Reason::CloneDependency,
        },
        Rejection::Modified | Rejection::StaleEpoch { .. } => {
            return Reason::Changed.status(Rejection::Modified.to_string());
        }
        _ => Reason::InvalidField,
    };
    reason.status(rejection.to_string())
}

/// Like [`rejection_status`], and adds what only a caller who can see all projects may know.
fn scoped_status(scope: &Scope, rejection: &Rejection) -> Status {
    match rejection {
        Rejection::ForeignHost { nqn, project } if scope.limit().is_none() => Reason::VolumeInUse.status(format!(
            "host {nqn} is in use in project {project}; see `ashlar host list --project {project}`. To free the NQN, \
             run `ashlar volume revoke` for its volumes there, and `ashlar host delete` if it has keys. To share it, \
             then create it in the default project before you grant it access"
        )),
        _ => rejection_status(rejection),
    }
}

/// Starts the refusal of a request with how much would fit, if capacity is insufficient.
pub(crate) fn add_what_fits(view: ClusterView<'_>, request: &Request, refusal: Status) -> Status {
    if Reason::from_status(&refusal) != Some(Reason::NoSpace) {
        return refusal;
    }
    match volumes::what_fits(view, request) {
        Some(fit) => Reason::NoSpace.status(format!("{fit}. Details: {}", refusal.message())),
        None => refusal,
    }
}

/// Returns a command that atomically applies `first` and then `more`.
pub(crate) fn extend(first: Command, more: &[Command]) -> Command {
    if more.is_empty() {
        return first;
    }
    Command::Batch { commands: [first].into_iter().chain(more.iter().cloned()).collect() }
}

async fn plan(
    client: &impl Client,
    state: &State,
    live_nodes: &BTreeSet<NodeId>,
    request: &Request,
) -> Result<Command, PlanError> {
    let observation = observe(client, live_nodes.clone()).await;
    let view = observation.view(state);
    let (high, low) = client.new_id().as_u64_pair();
    operator::plan(view, request, &mut IdGenerator::new(high ^ low))
}

/// Converts the refusal of a request.
async fn describe_refusal(
    client: &impl Client,
    state: &State,
    live_nodes: &BTreeSet<NodeId>,
    request: &Request,
    error: PlanError,
) -> Status {
    let observation = observe(client, live_nodes.clone()).await;
    let view = observation.view(state);
    let status = match error {
        PlanError::Rejected(rejection) => scoped_status(client.scope(), &rejection),
        error => plan_status(error),
    };
    add_what_fits(view, request, status)
}

/// Plans and commits an operator request. A plan that loses a race for capacity or an epoch is made again. Old
/// volumes in the trash are purged if the request needs their space.
///
/// # Errors
/// Fails if the request is refused or there is no quorum.
pub async fn execute(client: &impl Client, request: Request) -> Result<(), Status> {
    execute_with(client, request, &[]).await
}

/// Like [`execute`], but atomically applies `more` commands to the volume that the request creates.
pub(crate) async fn execute_with(
    client: &impl Client,
    request: Request,
    more: &[Command],
) -> Result<(), Status> {
    let mut attempt = 0;
    let started = client.now();
    let trial = Trial::Request { request: &request, more };
    let mut waiting_since = None;
    loop {
        // Plan again in each iteration, because other requests and purges of the trash change the state.
        let live_nodes = if request.needs_liveness() { client.live_nodes().await? } else { BTreeSet::new() };
        let state = client.read().await?;
        let command = match plan(client, &state, &live_nodes, &request).await {
            // The control plane has neither master keys nor randomness, so the key is added to its plan here.
            Ok(command) => extend(add_data_key(client, &state, &request, command)?, more),
            // The cause passes by itself, for example once freed space has been reported.
            Err(error) if client.now().since(started) < retry_timeout(&error) => {
                client.sleep(POLL_INTERVAL).await;
                continue;
            }
            Err(error) => {
                let refusal = describe_refusal(client, &state, &live_nodes, &request, error).await;
                // Returns the refusal as an error, unless purging the trash can help.
                make_room(client, &state, trial, refusal, &mut waiting_since).await?;
                continue;
            }
        };
        attempt += 1;
        match client.propose(command).await? {
            Ok(_) => return Ok(()),
            // Another command was committed between the read and the proposal.
            Err(
                Rejection::NoSpace { .. }
                | Rejection::StaleEpoch { .. }
                | Rejection::Snapshot(SnapshotError::Flattening(_)),
            ) if attempt < ATTEMPTS_MAX => {}
            Err(rejection) => {
                let refusal = describe_refusal(client, &state, &live_nodes, &request, rejection.into()).await;
                make_room(client, &state, trial, refusal, &mut waiting_since).await?;
            }
        }
    }
}

/// Commits a command that needs no planning.
///
/// # Errors
/// Fails if the command is rejected or there is no quorum.
pub async fn submit(client: &impl Client, command: Command) -> Result<(), Status> {
    client.propose(command).await?.map(drop).map_err(|rejection| scoped_status(client.scope(), &rejection))
}

/// Returns the state that would result from a request that does not depend on node liveness.
///
/// # Errors
/// Same as [`execute`].
pub async fn dry_run(client: &impl Client, request: Request) -> Result<State, Status> {
    let mut state = client.read().await?;
    simulate(client, &mut state, &request, &[]).await?;
    Ok(state)
}

/// Applies to a copy of the state what `execute_with` would commit. If that needs the space of the trash,
/// the copy loses all that may be purged.
pub(crate) async fn simulate(
    client: &impl Client,
    state: &mut State,
    request: &Request,
    more: &[Command],
) -> Result<(), Status> {
    let live_nodes = BTreeSet::new();
    let planned = match plan(client, state, &live_nodes, request).await {
        Ok(command) => add_data_key(client, state, request, command).map(|command| extend(command, more)),
        Err(error) => Err(describe_refusal(client, state, &live_nodes, request, error).await),
    };
    if let Err(refusal) = planned.and_then(|command| simulate_command(client, state, command)) {
        *state = assume_room(client, state, Trial::Request { request, more }, refusal).await?;
    }
    Ok(())
}

/// Applies a command to a copy of the state.
pub(crate) fn simulate_command(
    client: &impl Client,
    state: &mut State,
    command: Command,
) -> Result<(), Status> {
    let entry = Entry { now_ms: client.now_ms(), request: None, command };
    apply(state, &entry).map(drop).map_err(|rejection| scoped_status(client.scope(), &rejection))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unlimited_caller_learns_which_project_holds_an_nqn() {
        let rejection = Rejection::ForeignHost { nqn: "h".to_owned(), project: "shop".to_owned() };
        let names_holder = |scope| scoped_status(&scope, &rejection).message().contains("shop");
        assert!(names_holder(Scope::Cluster));
        assert!(names_holder(Scope::Selected("blog".to_owned())));
        assert!(!names_holder(Scope::Limited("blog".to_owned())));
    }
}
