//! Plans the creation of a volume.

use std::collections::{BTreeMap, BTreeSet};

use super::error::PlanError;
use crate::apply::write_cache;
use crate::command::{BackupChange, Placement, SnapshotChange, TrashChange};
use crate::ids::{IdGenerator, ReplicaId, VolumeId};
use crate::scheduler::{self, Capacity, PlacementRequest};
use crate::state::{
    BlockSize, EXTENT_BYTES, FailureDomain, IoLimits, Locality, Mechanism, Population, Provisioning,
    SEGMENTS_MAX, State, Volume, WriteCache, round_up_to_extents,
};
use crate::{ClusterView, Command, Rejection};

/// The specification of a new volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewVolume {
    /// The volume name, unique in the cluster.
    pub name: String,
    /// Informational labels.
    pub labels: BTreeMap<String, String>,
    /// Whether the volume has delete protection.
    pub is_protected: bool,
    /// Size in bytes.
    pub bytes: u64,
    /// Segment size in bytes. The last segment may be shorter.
    pub segment_bytes: u64,
    /// Number of shards per segment.
    pub shards: u32,
    /// Number of replicas.
    pub replica_count: u32,
    /// Failure domain for replica placement. The default is `device` if all replicas must be on one node, else `node`.
    pub domain: Option<FailureDomain>,
    /// Required pool class, or `None` for any.
    pub class: Option<String>,
    /// The name of the node that must have all replicas, or `None` for any.
    pub node: Option<String>,
    /// Logical block size presented to hosts.
    pub block_size: BlockSize,
    /// The write cache mode. The default is write-through if none of the chosen pools has a volatile cache.
    pub write_cache: Option<WriteCache>,
    /// Topology labels of the preferred location for the primary.
    pub preferred_topology: BTreeMap<String, String>,
    /// Whether the volume follows its host.
    pub locality: Locality,
    /// Limits on host I/O.
    pub io_limits: IoLimits,
    /// NQNs of the hosts that may connect.
    pub hosts: BTreeSet<String>,
    /// The mechanisms that every host must use.
    pub required_security: BTreeSet<Mechanism>,
    /// Whether snapshots reserve a full rewrite.
    pub has_thick_snapshots: bool,
    /// Whether the volume is encrypted, or `None` for the cluster's default. The proposer adds the key to the plan.
    pub is_encrypted: Option<bool>,
    /// The source of the initial contents, unless the volume starts out empty.
    pub population: Option<Population>,
}

/// Returns the pool capacity needed for each segment. Rejects oversized volumes before the scheduler spends time on
/// them.
pub(super) fn segment_sizes(bytes: u64, segment_bytes: u64) -> Result<impl Iterator<Item = u64>, PlanError> {
    let max = SEGMENTS_MAX.saturating_mul(segment_bytes);
    if bytes > max {
        return Err(PlanError::InvalidSize(format!(
            "{bytes} exceeds the maximum volume size of {} TiB",
            max >> 40
        )));
    }
    let size = move |index: u64| round_up_to_extents((bytes - index * segment_bytes).min(segment_bytes));
    Ok((0..Volume::segment_count(bytes, segment_bytes)).map(size))
}

/// Chooses pools and IDs for the replicas of new segments.
pub(super) fn place(
    view: ClusterView<'_>,
    request: &PlacementRequest,
    ids: &mut IdGenerator,
) -> Result<Vec<Vec<Placement>>, PlanError> {
    let mut replica = |pool| Placement { replica: ReplicaId(ids.generate()), pool };
    let segments = scheduler::place(view, request)?;
    Ok(segments.into_iter().map(|pools| pools.into_iter().map(&mut replica).collect()).collect())
}

/// Checks that the node to which a volume is to be pinned, if any, exists.
pub(super) fn check_pin(state: &State, node: Option<&str>) -> Result<(), PlanError> {
    match node {
        Some(name) if state.nodes.values().all(|known| known.name != name) => {
            Err(PlanError::UnknownNode(name.to_owned()))
        }
        _ => Ok(()),
    }
}

fn placement_request(state: &State, spec: &NewVolume, bytes: u64) -> Result<PlacementRequest, PlanError> {
    check_pin(state, spec.node.as_deref())?;
    let is_local_mirror = state.is_single_node() || (spec.node.is_some() && spec.replica_count > 1);
    let default = if is_local_mirror { FailureDomain::Device } else { FailureDomain::Node };
    let request = PlacementRequest {
        replica_count: spec.replica_count,
        segments: segment_sizes(bytes, spec.segment_bytes)?.collect(),
        class: spec.class.clone(),
        node: spec.node.clone(),
        group_counts: scheduler::group_counts(state, &spec.name, &spec.labels, spec.replica_count),
        required: spec.domain.clone().unwrap_or(default),
        preferred_topology: spec.preferred_topology.clone(),
        offline_pools: BTreeMap::new(),
        // Unless a mode is requested, it follows from the chosen pools.
        write_cache: spec.write_cache.unwrap_or(WriteCache::WriteBack),
    };
    check_pool_count(state, &request.required, request.replica_count)?;
    Ok(request)
}

/// Explains a likely mistake: the `device` failure domain separates pools, not the devices of one pool.
pub(super) fn check_pool_count(
    state: &State,
    domain: &FailureDomain,
    replica_count: u32,
) -> Result<(), PlanError> {
    let mut pools = BTreeSet::new();
    let mut shared = BTreeSet::new();
    for device in state.devices.values() {
        if !pools.insert(device.pool) {
            shared.insert(device.pool);
        }
    }
    let needs_split = *domain == FailureDomain::Device
        && (pools.len() + 1..=state.devices.len()).contains(&(replica_count as usize));
    match shared.first() {
        Some(&pool) if needs_split => Err(PlanError::SharedPool(state.pool_name(pool))),
        _ => Ok(()),
    }
}

/// Returns the capacity for volumes like `spec`, whatever its name and size, and the failure domain that applies.
///
/// # Errors
/// Fails with the unmet constraint if not even the smallest volume fits.
pub fn capacity(view: ClusterView<'_>, spec: &NewVolume) -> Result<(Capacity, FailureDomain), PlanError> {
    scheduler::place(view, &placement_request(view.state, spec, EXTENT_BYTES)?)?;
    let request = placement_request(view.state, spec, SEGMENTS_MAX.saturating_mul(spec.segment_bytes))?;
    Ok((scheduler::capacity(view, &request), request.required))
}

pub(super) fn plan(
    view: ClusterView<'_>,
    volume: VolumeId,
    spec: &NewVolume,
    ids: &mut IdGenerator,
) -> Result<Command, PlanError> {
    let state = view.state;
    // Check the name first, so that a retry reports the conflict instead of missing capacity.
    if state.volume(&spec.name).is_some() {
        return Err(Rejection::AlreadyExists(format!("volume {}", spec.name)).into());
    }
    let request = placement_request(state, spec, spec.bytes)?;
    let segments = place(view, &request, ids)?;
    let write_cache = write_cache::choose(state, spec.write_cache, &segments);
    let create = Command::CreateVolume {
        volume,
        name: spec.name.clone(),
        bytes: spec.bytes,
        segment_bytes: spec.segment_bytes,
        shards: spec.shards,
        replica_count: spec.replica_count,
        segments,
        domain: request.required,
        class: request.class,
        block_size: spec.block_size,
        write_cache,
        preferred_topology: request.preferred_topology,
        hosts: spec.hosts.clone(),
    };
    let mut commands = vec![create];
    if spec.node.is_some() {
        commands.push(Command::PinVolume { volume, node: spec.node.clone() });
    }
    if let Some(population) = spec.population.clone() {
        commands
            .push(Command::ChangeBackups { change: Box::new(BackupChange::Populate { volume, population }) });
    }
    if spec.has_thick_snapshots {
        commands.push(thick_snapshots(volume));
    }
    if spec.locality != Locality::default() {
        commands.push(Command::SetLocality { volume, locality: spec.locality });
    }
    if spec.is_protected {
        commands.push(protection(volume, true));
    }
    Ok(with_settings(commands, volume, spec.io_limits, &spec.labels, &spec.required_security))
}

/// Returns the command that makes the snapshots of a new volume thick.
pub(super) fn thick_snapshots(volume: VolumeId) -> Command {
    let change = SnapshotChange::SetProvisioning { volume, provisioning: Provisioning::Thick };
    Command::ChangeSnapshots { change }
}

/// Returns the command that turns the delete protection of a volume on or off.
pub(super) fn protection(volume: VolumeId, is_protected: bool) -> Command {
    Command::ChangeTrash { change: TrashChange::Protect { volume, is_protected } }
}

/// Combines the commands that create a volume with those for the settings that differ from their defaults.
pub(super) fn with_settings(
    mut commands: Vec<Command>,
    volume: VolumeId,
    io_limits: IoLimits,
    labels: &BTreeMap<String, String>,
    required_security: &BTreeSet<Mechanism>,
) -> Command {
    if !io_limits.is_default() {
        commands.push(Command::SetIoLimits { volume, update: io_limits.into() });
    }
    if !labels.is_empty() {
        commands.push(Command::SetLabels { volume, labels: labels.clone() });
    }
    if !required_security.is_empty() {
        let mechanisms = BTreeMap::from_iter(required_security.iter().map(|mechanism| (*mechanism, true)));
        commands.push(Command::RequireSecurity { volume, mechanisms });
    }
    if commands.len() == 1 { commands.remove(0) } else { Command::Batch { commands } }
}
