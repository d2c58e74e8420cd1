//! Volume operations, callable on any member (CONTROL C8, C9, C11).

use std::collections::BTreeSet;

use ashlar_control::apply::{Rejection, apply};
use ashlar_control::ids::{IdGenerator, NodeId, VolumeId};
use ashlar_control::operator::{self, PlanError, Request};
pub use ashlar_control::operator::{NewVolume, VolumeUpdate};
pub use ashlar_control::state::{ANY_HOST, subsystem};
use ashlar_control::state::{Format, State};
use ashlar_control::{ClusterView, Command, Entry};
use ashlar_proto::reason::Reason;
use tonic::Status;
use uuid::Uuid;

use crate::clock::now_ms;
use crate::plane::{ControlPlane, random_seed};

/// Maximum number of attempts when a proposal loses a race.
const ATTEMPTS_MAX: u32 = 10;

/// A change to one host's access.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Grant shared access.
    Granted,
    /// Grant access only if no other host has it or is still being revoked.
    Exclusive,
    /// Revoke access.
    Revoked,
}

fn plan(state: &State, live_nodes: &BTreeSet<NodeId>, request: &Request) -> Result<Command, Status> {
    let view = ClusterView { state, live_nodes, now_ms: now_ms() };
    operator::plan(view, request, &mut IdGenerator::new(random_seed())).map_err(|error| {
        let reason = match &error {
            PlanError::Rejected(rejection) => return rejection_status(rejection),
            PlanError::InvalidSize(_) => Reason::InvalidField,
            PlanError::NoCapacity(_) | PlanError::NoPlacement(_) | PlanError::PoolFull { .. } => {
                Reason::NoSpace
            }
            PlanError::NodeDraining(_) => Reason::NodeDraining,
            PlanError::NotInSync(_) => Reason::NotInSync,
            PlanError::PathTooNew(_) => Reason::PathTooNew,
        };
        reason.status(error.to_string())
    })
}

fn rejection_status(rejection: &Rejection) -> Status {
    let reason = match rejection {
        Rejection::AlreadyExists(_) => Reason::NameTaken,
        Rejection::NotFound(_) => Reason::NoSuchResource,
        Rejection::InUse(_) => Reason::VolumeInUse,
        Rejection::NoSpace { .. } => Reason::NoSpace,
        Rejection::AlreadyFormatted(..) => Reason::HasFilesystem,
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
        let mut attempt = 0;
        loop {
            let live_nodes =
                if request.needs_liveness() { self.live_nodes().await? } else { BTreeSet::new() };
            let command = plan(&self.read(State::clone).await?, &live_nodes, &request)?;
            attempt += 1;
            match self.propose(command).await? {
                Ok(_) => return Ok(()),
                Err(Rejection::NoSpace { .. } | Rejection::StaleEpoch { .. }) if attempt < ATTEMPTS_MAX => {}
                Err(rejection) => return Err(rejection_status(&rejection)),
            }
        }
    }

    /// Looks up a node by name or ID with a linearizable read.
    ///
    /// # Errors
    /// Fails if the node does not exist or there is no quorum.
    pub async fn node(&self, name_or_id: &str) -> Result<NodeId, Status> {
        let node = self.read(State::clone).await?.find_node(name_or_id);
        node.ok_or_else(|| Reason::NoSuchResource.status(format!("node {name_or_id} not found")))
    }

    /// Creates a volume. It becomes available once the leader assigns a primary.
    ///
    /// # Errors
    /// Fails if the name is taken, capacity is insufficient or there is no quorum.
    pub async fn create_volume(&self, new: &NewVolume) -> Result<VolumeId, Status> {
        let volume = VolumeId(Uuid::new_v4());
        self.execute(Request::CreateVolume { volume, spec: new.clone() }).await.map(|()| volume)
    }

    /// Updates a volume atomically. Replicas are added, moved and removed asynchronously.
    ///
    /// # Errors
    /// Fails if the volume does not exist, capacity is insufficient or there is no quorum.
    pub async fn update_volume(&self, volume: VolumeId, update: VolumeUpdate) -> Result<(), Status> {
        self.execute(Request::UpdateVolume { volume, update }).await
    }

    /// Simulates creating a volume and passes the resulting state to `query`.
    ///
    /// # Errors
    /// Same as [`Self::create_volume`].
    pub async fn dry_run_create<T: Send + 'static>(
        &self,
        new: NewVolume,
        query: impl FnOnce(&State, VolumeId) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let (mut state, volume) = (self.read(State::clone).await?, VolumeId(Uuid::new_v4()));
        let command = plan(&state, &BTreeSet::new(), &Request::CreateVolume { volume, spec: new })?;
        let entry = Entry { now_ms: now_ms(), request: None, command };
        apply(&mut state, &entry).map_err(|rejection| rejection_status(&rejection))?;
        Ok(query(&state, volume))
    }

    /// Grants or revokes one host's access without affecting concurrent changes for other hosts.
    ///
    /// # Errors
    /// Fails if the volume does not exist, allows any host or cannot be granted exclusively, or there is no quorum.
    pub async fn change_host(&self, volume: VolumeId, host: String, access: Access) -> Result<(), Status> {
        let allows_any_host = self.read(move |state| {
            state.volumes.get(&volume).is_some_and(|volume| volume.hosts.contains(ANY_HOST))
        });
        if allows_any_host.await? {
            return Err(
                Reason::AnyHostAllowed.status("the volume allows any host; per-host access does not apply")
            );
        }
        let command = match access {
            Access::Granted => Command::GrantHost { volume, host, exclusive: false },
            Access::Exclusive => Command::GrantHost { volume, host, exclusive: true },
            Access::Revoked => Command::RevokeHost { volume, host },
        };
        self.propose(command).await?.map(drop).map_err(|rejection| rejection_status(&rejection))
    }

    /// Records that a revoked host has no more I/O in flight.
    ///
    /// # Errors
    /// Fails if there is no quorum.
    pub async fn complete_revocation(&self, volume: VolumeId, host: String) -> Result<(), Status> {
        match self.propose(Command::CompleteRevocation { volume, host }).await? {
            // A volume that was deleted has no hosts.
            Ok(_) | Err(Rejection::NotFound(_)) => Ok(()),
            Err(rejection) => Err(rejection_status(&rejection)),
        }
    }

    /// Records that a host started or finished creating a file system on a volume.
    ///
    /// # Errors
    /// Fails if the volume does not exist or is already formatted, the host has no access or there is no quorum.
    pub async fn record_format(&self, volume: VolumeId, host: String, format: Format) -> Result<(), Status> {
        let recorded = self.propose(Command::RecordFormat { volume, host, format }).await?;
        recorded.map(drop).map_err(|rejection| rejection_status(&rejection))
    }

    /// Switches a volume's primary to a node that has in-sync replicas of all segments.
    ///
    /// # Errors
    /// Fails if the volume or node does not exist, the node is not eligible or there is no quorum.
    pub async fn move_volume(&self, volume: VolumeId, to: &str) -> Result<(), Status> {
        self.execute(Request::MoveVolume { volume, to: self.node(to).await? }).await
    }

    /// Recovers a volume from one node's stale replicas, accepting the loss of newer data on unreachable nodes.
    ///
    /// # Errors
    /// Fails if the volume or node does not exist, the latest data is still reachable or there is no quorum.
    pub async fn recover_volume(&self, volume: VolumeId, from: &str) -> Result<(), Status> {
        let node = self.node(from).await?;
        self.execute(Request::RecoverVolume { volume, from: node }).await?;
        tracing::warn!(%volume, %node, "recovered volume from stale replicas with accepted data loss");
        Ok(())
    }

    /// Deletes a volume and its data. Nodes free the space asynchronously.
    ///
    /// # Errors
    /// Fails if the volume does not exist or there is no quorum.
    pub async fn delete_volume(&self, volume: VolumeId) -> Result<(), Status> {
        self.execute(Request::DeleteVolume { volume }).await
    }

    /// Looks up a volume by name or ID with a linearizable read.
    ///
    /// # Errors
    /// Fails if there is no quorum.
    pub async fn volume(&self, name_or_id: &str) -> Result<Option<VolumeId>, Status> {
        let key = name_or_id.to_owned();
        self.read(move |state: &State| state.find_volume(&key)).await
    }
}
