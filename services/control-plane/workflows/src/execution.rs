//! Plans and commits operator requests, on any member (CONTROL C8, C9, C11).

use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_control::apply::{Rejection, SnapshotError, apply};
use ashlar_control::ids::{IdGenerator, NodeId};
use ashlar_control::operator::{self, PlanError, Request};
use ashlar_control::state::State;
use ashlar_control::{ClusterView, Command, Entry};
use ashlar_proto::reason::Reason;
use tonic::Status;

use crate::client::{Client, Workflows};

/// Maximum number of attempts when a proposal loses a race.
const ATTEMPTS_MAX: u32 = 10;

/// How long a resize waits for space that is being freed. Shorter than the default timeout of the CLI.
const SPACE_TIMEOUT: Duration = Duration::from_secs(8);

/// How long a clone waits for the flatten of its source, which the leader may have started.
const FLATTEN_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns how long to wait for the cause of an error to pass.
fn retry_timeout(error: &PlanError) -> Duration {
    match error {
        PlanError::PoolFull { is_temporary: true, .. } => SPACE_TIMEOUT,
        PlanError::Rejected(Rejection::Snapshot(SnapshotError::Flattening(_))) => FLATTEN_TIMEOUT,
        _ => Duration::ZERO,
    }
}

fn plan_status(error: PlanError) -> Status {
    let reason = match &error {
        PlanError::Rejected(rejection) => return rejection_status(rejection),
        PlanError::InvalidSize(_) => Reason::InvalidField,
        PlanError::NoCapacity(_)
        | PlanError::SharedPool(_)
        | PlanError::NoPlacement(_)
        | PlanError::PoolFull { .. } => Reason::NoSpace,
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
        Rejection::InUse(_) => Reason::VolumeInUse,
        Rejection::TooFrequent(_) => Reason::RateLimited,
        Rejection::Incomplete(_) => Reason::VolumeIncomplete,
        Rejection::NoSpace { .. } => Reason::NoSpace,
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
            | SnapshotError::SharedPlacement { .. }
            | SnapshotError::ReplicaHasClone { .. } => Reason::CloneDependency,
        },
        Rejection::StaleEpoch { .. } => {
            return Reason::Changed.status("the volume was modified concurrently; try again");
        }
        _ => Reason::InvalidField,
    };
    reason.status(rejection.to_string())
}

/// Inserts commands after the first of a plan, which creates the volume.
fn extend(plan: Command, more: &[Command]) -> Command {
    if more.is_empty() {
        return plan;
    }
    let mut commands = if let Command::Batch { commands } = plan { commands } else { vec![plan] };
    let rest = commands.split_off(1);
    commands.extend(more.iter().cloned().chain(rest));
    Command::Batch { commands }
}

impl<C: Client> Workflows<'_, C> {
    async fn plan(
        &self,
        state: &State,
        live_nodes: &BTreeSet<NodeId>,
        request: &Request,
    ) -> Result<Command, PlanError> {
        let view =
            ClusterView { state, live_nodes, reports: &self.0.reports().await, now_ms: self.0.now_ms() };
        let (high, low) = self.0.new_id().as_u64_pair();
        operator::plan(view, request, &mut IdGenerator::new(high ^ low))
    }

    /// Converts the refusal of a request. If capacity is lacking, the message starts with how much would fit.
    async fn refusal(
        &self,
        state: &State,
        live_nodes: &BTreeSet<NodeId>,
        request: &Request,
        error: PlanError,
    ) -> Status {
        let status = plan_status(error);
        if Reason::from_status(&status) != Some(Reason::NoSpace) {
            return status;
        }
        let view =
            ClusterView { state, live_nodes, reports: &self.0.reports().await, now_ms: self.0.now_ms() };
        match operator::what_fits(view, request) {
            Some(fit) => Reason::NoSpace.status(format!("not enough capacity; {fit}: {}", status.message())),
            None => status,
        }
    }

    /// Plans and commits an operator request. A plan that loses a race for capacity or an epoch is made again.
    ///
    /// # Errors
    /// Fails if the request is refused or there is no quorum.
    pub async fn execute(&self, request: Request) -> Result<(), Status> {
        self.execute_with(request, &[]).await
    }

    /// Like [`Self::execute`], but atomically applies `more` commands to the volume that the request creates.
    pub(crate) async fn execute_with(&self, request: Request, more: &[Command]) -> Result<(), Status> {
        let mut attempt = 0;
        let started = self.0.now();
        loop {
            let live_nodes =
                if request.needs_liveness() { self.0.live_nodes().await? } else { BTreeSet::new() };
            let state = self.0.read().await?;
            let command = match self.plan(&state, &live_nodes, &request).await {
                Ok(command) => self.add_data_key(&state, &request, extend(command, more))?,
                Err(error) if self.0.now().since(started) < retry_timeout(&error) => {
                    self.0.sleep(POLL_INTERVAL).await;
                    continue;
                }
                Err(error) => return Err(self.refusal(&state, &live_nodes, &request, error).await),
            };
            attempt += 1;
            match self.0.propose(command).await? {
                Ok(_) => return Ok(()),
                Err(
                    Rejection::NoSpace { .. }
                    | Rejection::StaleEpoch { .. }
                    | Rejection::Snapshot(SnapshotError::Flattening(_)),
                ) if attempt < ATTEMPTS_MAX => {}
                Err(rejection) => {
                    return Err(self.refusal(&state, &live_nodes, &request, rejection.into()).await);
                }
            }
        }
    }

    /// Commits a command that needs no planning.
    ///
    /// # Errors
    /// Fails if the command is rejected or there is no quorum.
    pub async fn submit(&self, command: Command) -> Result<(), Status> {
        self.0.propose(command).await?.map(drop).map_err(|rejection| rejection_status(&rejection))
    }

    /// Returns the state that would result from a request that does not depend on node liveness.
    ///
    /// # Errors
    /// Same as [`Self::execute`].
    pub async fn dry_run(&self, request: Request) -> Result<State, Status> {
        let mut state = self.0.read().await?;
        self.simulate(&mut state, &request, &[]).await?;
        Ok(state)
    }

    /// Applies to a copy of the state what [`Self::execute_with`] would commit.
    pub(crate) async fn simulate(
        &self,
        state: &mut State,
        request: &Request,
        more: &[Command],
    ) -> Result<(), Status> {
        let live_nodes = BTreeSet::new();
        let command = match self.plan(state, &live_nodes, request).await {
            Ok(command) => command,
            Err(error) => return Err(self.refusal(state, &live_nodes, request, error).await),
        };
        let command = self.add_data_key(state, request, extend(command, more))?;
        self.simulate_command(state, command)
    }

    /// Applies a command to a copy of the state.
    pub(crate) fn simulate_command(&self, state: &mut State, command: Command) -> Result<(), Status> {
        let entry = Entry { now_ms: self.0.now_ms(), request: None, command };
        apply(state, &entry).map(drop).map_err(|rejection| rejection_status(&rejection))
    }
}
