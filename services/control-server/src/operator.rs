//! Plans and commits operator requests, on any member (CONTROL C8, C9, C11).

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use ashlar_control::apply::{Rejection, SnapshotError, apply};
use ashlar_control::ids::{IdGenerator, NodeId};
use ashlar_control::operator::{self, PlanError, Request};
use ashlar_control::report::Reports;
use ashlar_control::state::State;
use ashlar_control::{ClusterView, Command, Entry};
use ashlar_proto::reason::Reason;
use tonic::Status;

use crate::clock::now_ms;
use crate::plane::{ControlPlane, random_seed};

/// Maximum number of attempts when a proposal loses a race.
const ATTEMPTS_MAX: u32 = 10;

/// How long a resize waits for space that is being freed. Shorter than the default timeout of the CLI.
const SPACE_TIMEOUT: Duration = Duration::from_secs(8);

const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(200);

fn plan(
    state: &State,
    live_nodes: &BTreeSet<NodeId>,
    reports: &Reports,
    request: &Request,
) -> Result<Command, PlanError> {
    let view = ClusterView { state, live_nodes, reports, now_ms: now_ms() };
    operator::plan(view, request, &mut IdGenerator::new(random_seed()))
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
        PlanError::MissingPath(_) => Reason::HostPathMissing,
    };
    reason.status(error.to_string())
}

fn rejection_status(rejection: &Rejection) -> Status {
    let reason = match rejection {
        Rejection::AlreadyExists(_) => Reason::NameTaken,
        Rejection::NotFound(_) => Reason::NoSuchResource,
        Rejection::InUse(_) => Reason::VolumeInUse,
        Rejection::NoSpace { .. } => Reason::NoSpace,
        Rejection::AlreadyFormatted(..) => Reason::HasFilesystem,
        Rejection::Snapshot(error) => match error {
            SnapshotError::GroupSize(_) => Reason::InvalidField,
            SnapshotError::TooManySnapshots(_)
            | SnapshotError::TooManyAncestors(_)
            | SnapshotError::TooManyClones { .. }
            | SnapshotError::IndexFull { .. } => Reason::SnapshotLimit,
            SnapshotError::NoSpace { .. } | SnapshotError::FamilyTooLarge { .. } => Reason::NoSpace,
            SnapshotError::NoPrimary(_) | SnapshotError::SourceNotInSync { .. } => Reason::NotInSync,
            SnapshotError::Pending { .. } | SnapshotError::Flattening(_) => Reason::SnapshotBusy,
            SnapshotError::ReadOnly(_) => Reason::VolumeReadOnly,
            SnapshotError::Attached { .. } => Reason::VolumeInUse,
            SnapshotError::HasClones { .. }
            | SnapshotError::SharedPlacement { .. }
            | SnapshotError::ReplicaHasClone { .. } => Reason::CloneDependency,
        },
        Rejection::StaleEpoch { .. } => {
            return Reason::Changed.status("the volume was modified concurrently; try again");
        }
        Rejection::TooManyRequests => return Status::resource_exhausted(rejection.to_string()),
        _ => Reason::InvalidField,
    };
    reason.status(rejection.to_string())
}

impl ControlPlane {
    /// Plans and commits an operator request. A plan that loses a race for capacity or an epoch is made again.
    ///
    /// # Errors
    /// Fails if the request is refused or there is no quorum.
    pub async fn execute(&self, request: Request) -> Result<(), Status> {
        let (mut attempt, deadline) = (0, Instant::now() + SPACE_TIMEOUT);
        loop {
            let live_nodes =
                if request.needs_liveness() { self.live_nodes().await? } else { BTreeSet::new() };
            let command =
                match plan(&self.read(State::clone).await?, &live_nodes, &self.reports().await, &request) {
                    Err(PlanError::PoolFull { is_temporary: true, .. }) if Instant::now() < deadline => {
                        tokio::time::sleep(SPACE_POLL_INTERVAL).await;
                        continue;
                    }
                    planned => planned.map_err(plan_status)?,
                };
            attempt += 1;
            match self.propose(command).await? {
                Ok(_) => return Ok(()),
                Err(Rejection::NoSpace { .. } | Rejection::StaleEpoch { .. }) if attempt < ATTEMPTS_MAX => {}
                Err(rejection) => return Err(rejection_status(&rejection)),
            }
        }
    }

    /// Commits a command that needs no planning.
    ///
    /// # Errors
    /// Fails if the command is rejected or there is no quorum.
    pub async fn submit(&self, command: Command) -> Result<(), Status> {
        self.propose(command).await?.map(drop).map_err(|rejection| rejection_status(&rejection))
    }

    /// Returns the state that would result from a request that does not depend on node liveness.
    ///
    /// # Errors
    /// Same as [`Self::execute`].
    pub async fn dry_run(&self, request: Request) -> Result<State, Status> {
        let mut state = self.read(State::clone).await?;
        let command = plan(&state, &BTreeSet::new(), &self.reports().await, &request).map_err(plan_status)?;
        let entry = Entry { now_ms: now_ms(), request: None, command };
        apply(&mut state, &entry).map_err(|rejection| rejection_status(&rejection))?;
        Ok(state)
    }
}
