//! Volume operations, callable on any member (CONTROL C8, C9, C11).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_control::apply::{Outcome, Rejection, apply};
use ashlar_control::command::{Placement, PrimaryChange, PrimaryChangeCause};
use ashlar_control::ids::{NodeId, PoolId, ReplicaId, VolumeId};
use ashlar_control::scheduler::{self, FailureDomain, PlacementRequest};
use ashlar_control::state::{
    BlockSize, Format, Primary, SEGMENTS_MAX, Segment, State, Volume, round_up_to_extents,
};
use ashlar_control::{Command, Entry};
use ashlar_proto::reason::Reason;
use tonic::Status;
use uuid::Uuid;

use crate::clock::now_ms;
use crate::plane::ControlPlane;

/// Maximum number of attempts when a proposal loses a race.
pub(crate) const ATTEMPTS_MAX: u32 = 10;

/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The wildcard that allows any host to connect.
pub const ANY_HOST: &str = "*";

/// Returns a volume's subsystem NQN, which is the same on every node.
pub fn subsystem(volume: VolumeId) -> String {
    format!("nqn.2026-01.io.ashlar:volume.{volume}")
}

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

/// The specification of a new volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewVolume {
    /// The volume name, unique in the cluster.
    pub name: String,
    /// Size in bytes.
    pub bytes: u64,
    /// Segment size in bytes. The last segment may be shorter.
    pub segment_bytes: u64,
    /// Number of shards per segment.
    pub shards: u32,
    /// Number of replicas.
    pub replica_count: u32,
    /// Failure domain for replica placement.
    pub domain: FailureDomain,
    /// Required pool class, or `None` for any.
    pub class: Option<String>,
    /// Logical block size presented to hosts.
    pub block_size: BlockSize,
    /// Topology labels of the preferred location for the primary.
    pub preferred_topology: BTreeMap<String, String>,
    /// NQNs of the hosts that may connect.
    pub hosts: BTreeSet<String>,
}

/// Rejects oversized volumes before the scheduler spends time on them.
pub(crate) fn check_size(bytes: u64, segment_bytes: u64) -> Result<(), Status> {
    let max = SEGMENTS_MAX.saturating_mul(segment_bytes);
    if bytes <= max {
        return Ok(());
    }
    let text = format!("size_bytes: {bytes} exceeds the maximum volume size of {} TiB", max >> 40);
    Err(Reason::InvalidField.status(text))
}

/// Builds the placement request for a volume's segments from index `first` on.
pub(crate) fn placement_request(
    (replica_count, required, class): (u32, FailureDomain, Option<String>),
    preferred_topology: BTreeMap<String, String>,
    first: u64,
    (bytes, segment_bytes): (u64, u64),
) -> PlacementRequest {
    let count = Volume::segment_count(bytes, segment_bytes);
    let segment_space = |index: u64| round_up_to_extents((bytes - index * segment_bytes).min(segment_bytes));
    PlacementRequest {
        replica_count,
        segments: (first..count).map(segment_space).collect(),
        class,
        required,
        preferred: None,
        preferred_topology,
    }
}

/// Assigns new replica IDs to the chosen pools.
pub(crate) fn new_placements(segments: Vec<Vec<PoolId>>) -> Vec<Vec<Placement>> {
    let replica = |pool: PoolId| Placement { replica: ReplicaId(Uuid::new_v4()), pool };
    segments.into_iter().map(|pools| pools.into_iter().map(replica).collect()).collect()
}

/// Places the replicas and builds the command that creates the volume.
fn plan_creation(state: &State, volume: VolumeId, new: &NewVolume) -> Result<Command, Status> {
    let name = new.name.clone();
    if state.volume(&name).is_some() {
        // Check the name first, so that a retry reports the conflict instead of missing capacity.
        return Err(rejection_status(&Rejection::AlreadyExists(format!("volume {name}"))));
    }
    let policy = (new.replica_count, new.domain.clone(), new.class.clone());
    let request =
        placement_request(policy, new.preferred_topology.clone(), 0, (new.bytes, new.segment_bytes));
    let pools = scheduler::place(state, &request);
    Ok(Command::CreateVolume {
        volume,
        name,
        bytes: new.bytes,
        segment_bytes: new.segment_bytes,
        shards: new.shards,
        replica_count: new.replica_count,
        domain: new.domain.clone(),
        class: new.class.clone(),
        block_size: new.block_size,
        preferred_topology: new.preferred_topology.clone(),
        hosts: new.hosts.clone(),
        segments: new_placements(pools.map_err(|source| Reason::NoSpace.status(source.to_string()))?),
    })
}

pub(crate) fn volume_not_found(volume: VolumeId) -> Status {
    rejection_status(&Rejection::NotFound(format!("volume {volume}")))
}

pub(crate) fn rejection_status(rejection: &Rejection) -> Status {
    let reason = match rejection {
        Rejection::AlreadyExists(_) => Reason::NameTaken,
        Rejection::NotFound(_) => Reason::NoSuchResource,
        Rejection::InUse(_) => Reason::VolumeInUse,
        Rejection::NoSpace { .. } => Reason::NoSpace,
        Rejection::AlreadyFormatted(..) => Reason::HasFilesystem,
        Rejection::StaleEpoch { .. } => {
            return Reason::Changed.status("the volume was modified concurrently; try again");
        }
        _ => Reason::InvalidField,
    };
    reason.status(rejection.to_string())
}

impl ControlPlane {
    /// Creates a volume. It becomes available once the leader assigns a primary.
    ///
    /// # Errors
    /// Fails if the name is taken, capacity is insufficient or there is no quorum.
    pub async fn create_volume(&self, new: &NewVolume) -> Result<VolumeId, Status> {
        check_size(new.bytes, new.segment_bytes)?;
        let volume = VolumeId(Uuid::new_v4());
        let mut attempt = 0;
        loop {
            let spec = new.clone();
            let command = self.read(move |state| plan_creation(state, volume, &spec)).await??;
            attempt += 1;
            match self.propose(command).await? {
                Ok(_) => return Ok(volume),
                // A concurrent request took the capacity.
                Err(Rejection::NoSpace { .. }) if attempt < ATTEMPTS_MAX => {}
                Err(rejection) => return Err(rejection_status(&rejection)),
            }
        }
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
        check_size(new.bytes, new.segment_bytes)?;
        let result = self.read(move |state| {
            let volume = VolumeId(Uuid::new_v4());
            let command = plan_creation(state, volume, &new)?;
            // Cloning the state is cheap.
            let mut state = state.clone();
            let entry = Entry { now_ms: now_ms(), request: None, command };
            apply(&mut state, &entry).map_err(|rejection| rejection_status(&rejection))?;
            Ok(query(&state, volume))
        });
        result.await?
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
        let name_or_id = to.to_owned();
        let found = self.read(move |state| {
            let existing = state.volumes.get(&volume).ok_or_else(|| volume_not_found(volume))?;
            let mut nodes = state.nodes.iter();
            let found = nodes.find(|(id, node)| node.name == name_or_id || id.to_string() == name_or_id);
            let (id, node) =
                found.ok_or_else(|| Reason::NoSuchResource.status(format!("node {name_or_id} not found")))?;
            if state.is_draining(*id) {
                let text = format!(
                    "node {name_or_id} is being drained; cancel the drain with `ashlar node uncordon`"
                );
                return Err(Reason::NodeDraining.status(text));
            }
            let primary = Primary { node: *id, instance: node.instance };
            let has_latest = |segment| state.latest_data(segment).nodes.contains(id);
            if !existing.segments.iter().all(has_latest) {
                let text = format!("node {name_or_id} does not have an in-sync replica of every segment");
                return Err(Reason::NotInSync.status(text));
            }
            let is_current = existing.primary == Some(primary);
            if !is_current && !state.established_paths(existing, now_ms()).contains(id) {
                let text = format!(
                    "the replica on node {name_or_id} is new, and hosts may have no path to it yet; try \
                     again in 10 seconds"
                );
                return Err(Reason::PathTooNew.status(text));
            }
            let (epoch, primary) = (existing.primary_epoch, Some(primary));
            Ok((!is_current).then_some(PrimaryChange {
                volume,
                epoch,
                primary,
                cause: PrimaryChangeCause::Requested,
            }))
        });
        let Some(change) = found.await?? else { return Ok(()) };
        let moved = self.propose(Command::ChangePrimaries { moves: vec![change] }).await?;
        match moved.map_err(|rejection| rejection_status(&rejection))? {
            Outcome::Items(items) => match items.into_iter().find_map(Result::err) {
                Some(rejection) => Err(rejection_status(&rejection)),
                None => Ok(()),
            },
            Outcome::Done => Ok(()),
        }
    }

    /// Recovers a volume from one node's stale replicas, accepting the loss of newer data on unreachable nodes.
    ///
    /// # Errors
    /// Fails if the volume or node does not exist, the latest data is still reachable or there is no quorum.
    pub async fn recover_volume(&self, volume: VolumeId, from: &str) -> Result<(), Status> {
        let mut attempt = 0;
        let (node, accepted) = loop {
            let nodes = self.nodes(false).await?;
            let no_node = || Reason::NoSuchResource.status(format!("node {from} not found"));
            let found = nodes.iter().find(|node| node.display_name == from || node.uid == from);
            let id = |node: &ashlar_proto::v1::Node| Uuid::parse_str(&node.uid).ok().map(NodeId);
            let from = found.and_then(id).ok_or_else(no_node)?;
            let lost: BTreeSet<NodeId> =
                nodes.iter().filter(|node| node.unreachable).filter_map(id).collect();
            let epoch = self.read(move |state| state.volumes.get(&volume).map(|volume| volume.primary_epoch));
            let epoch = epoch.await?.ok_or_else(|| volume_not_found(volume))?;
            attempt += 1;
            match self.propose(Command::AcceptDataLoss { volume, epoch, from, lost }).await? {
                // The primary changed concurrently.
                Err(Rejection::StaleEpoch { .. }) if attempt < ATTEMPTS_MAX => {}
                accepted => break (from, accepted),
            }
        };
        accepted.map_err(|rejection| rejection_status(&rejection))?;
        tracing::warn!(%volume, %node, "recovered volume from stale replicas with accepted data loss");
        Ok(())
    }

    /// Deletes a volume and its data. Nodes free the space asynchronously.
    ///
    /// # Errors
    /// Fails if the volume does not exist or there is no quorum.
    pub async fn delete_volume(&self, volume: VolumeId) -> Result<(), Status> {
        let mut attempt = 0;
        loop {
            let epoch = self.read(move |state| match state.volumes.get(&volume) {
                Some(volume) => Some(Some(volume.primary_epoch)),
                // A volume awaiting adoption has no primary to clear.
                None => state.adoptions.contains_key(&volume).then_some(None),
            });
            if let Some(epoch) = epoch.await?.ok_or_else(|| volume_not_found(volume))? {
                let moves = vec![PrimaryChange {
                    volume,
                    epoch,
                    primary: None,
                    cause: PrimaryChangeCause::Requested,
                }];
                let cleared = self.propose(Command::ChangePrimaries { moves }).await?;
                cleared.map_err(|rejection| rejection_status(&rejection))?;
            }
            attempt += 1;
            match self.propose(Command::DeleteVolume { volume }).await? {
                Ok(_) => return Ok(()),
                // The leader assigned a new primary in between.
                Err(Rejection::InUse(_)) if attempt < ATTEMPTS_MAX => tokio::time::sleep(RETRY_DELAY).await,
                Err(rejection) => return Err(rejection_status(&rejection)),
            }
        }
    }

    /// Looks up a volume by name or ID with a linearizable read.
    ///
    /// # Errors
    /// Fails if there is no quorum.
    pub async fn volume(&self, name_or_id: &str) -> Result<Option<VolumeId>, Status> {
        let key = name_or_id.to_owned();
        self.read(move |state: &State| find_volume(state, &key)).await
    }
}

/// Looks up a volume by name or ID, including volumes awaiting adoption.
pub fn find_volume(state: &State, name_or_id: &str) -> Option<VolumeId> {
    let by_id = Uuid::parse_str(name_or_id).ok().map(VolumeId);
    let by_id = by_id.filter(|id| state.volumes.contains_key(id) || state.adoptions.contains_key(id));
    let mut pending = state.adoptions.iter().map(|(id, adoption)| (id, &adoption.newest.volume));
    let by_name = state.volume(name_or_id).map(|(id, _)| id);
    by_id.or(by_name).or_else(|| pending.find(|(_, volume)| volume.name == name_or_id).map(|(id, _)| *id))
}

/// Describes the nodes needed to serve a volume, for example `a or b, and c`.
pub fn describe_required_nodes(state: &State, volume: &Volume) -> String {
    let describe = |segment: &Segment| {
        let latest = state.latest_data(segment);
        let nodes: BTreeSet<String> = latest.nodes.iter().map(|node| state.node_name(*node)).collect();
        Vec::from_iter(nodes).join(if latest.needs_all { " and " } else { " or " })
    };
    let each: BTreeSet<String> = volume.segments.iter().map(describe).collect();
    Vec::from_iter(each).join(", and ")
}
