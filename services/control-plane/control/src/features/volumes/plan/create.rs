//! Plans the creation of a volume.

use std::collections::{BTreeMap, BTreeSet};

use super::clone;
use crate::backups::{Restore, SavedGrant};
use crate::ids::{IdGenerator, ReplicaId, VolumeId};
use crate::operator::PlanError;
use crate::placement::{self, Capacity, PlacementRequest};
use crate::snapshots::{Access, SnapshotRef};
use crate::state::{EXTENT_BYTES, State, round_up_to_extents};
use crate::volumes::{
    CopyKind, CreateVolume, FailureDomain, IndependentSource, InitialContents, Placement, SEGMENTS_MAX,
    SpecPatch, Volume, VolumeCommand, VolumeSource, VolumeSpec, WriteCache,
};
use crate::{ClusterView, Command, Rejection, trash};

/// A request for a new volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewVolume {
    /// The qualified name.
    pub name: String,
    /// Only a clone can omit its size, and then has that of its snapshot.
    pub bytes: Option<u64>,
    /// See [`Volume::padding_bytes`]. Ignored without `bytes`.
    pub padding_bytes: u64,
    /// The settings that are given. The others are inherited from the source, or get their defaults:
    ///
    /// - The failure domain is `device` if all replicas must be on one node.
    /// - The volume is write-through if its pools are known, and none of them has a volatile cache.
    pub spec: SpecPatch,
    /// NQNs of the hosts that may connect.
    pub hosts: BTreeSet<String>,
    pub source: Source,
    /// The size of the segments, except for a clone, which shares the geometry and encryption of its source.
    pub segment_bytes: u64,
    /// Number of shards per segment.
    pub shards: u32,
    /// `None` selects the cluster's default. The proposer adds the key to the plan.
    pub is_encrypted: Option<bool>,
}

/// Where a requested volume gets its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    Empty,
    Import,
    Backup {
        restore: Box<Restore>,
        /// What [`VolumeSpec::inherit`] makes of the settings in the backup.
        inherited: Box<VolumeSpec>,
        /// The grants that a recovery brings back, by host NQN.
        grants: BTreeMap<String, SavedGrant>,
    },
    /// With another failure domain, pool class or node than its source, or more replicas, a clone is flattened.
    Snapshot {
        snapshot: SnapshotRef,
        access: Access,
    },
}

impl NewVolume {
    /// Returns the settings that the volume gets, except for the defaults that depend on its placement.
    pub fn resolve_spec(&self, state: &State) -> VolumeSpec {
        let base = match &self.source {
            Source::Empty | Source::Import => None,
            Source::Backup { inherited, .. } => Some(VolumeSpec::clone(inherited)),
            Source::Snapshot { snapshot, .. } => {
                state.volumes.get(&snapshot.volume).map(|source| source.spec.inherit(CopyKind::Clone))
            }
        };
        let mut spec = self.spec.applied_to(&base.unwrap_or_default());
        let is_local_mirror = state.is_single_node() || (spec.node.is_some() && spec.replica_count > 1);
        if is_local_mirror && self.spec.domain.is_none() && !self.is_clone() {
            spec.domain = FailureDomain::Device;
        }
        spec
    }

    pub fn is_clone(&self) -> bool {
        matches!(self.source, Source::Snapshot { .. })
    }
}

pub(crate) fn plan_create(
    view: ClusterView<'_>,
    id: VolumeId,
    request: &NewVolume,
    ids: &mut IdGenerator,
) -> Result<Command, PlanError> {
    // Check the name first, so that a retry reports the conflict instead of missing capacity.
    if view.state.volume(&request.name).is_some() {
        return Err(Rejection::AlreadyExists(format!("volume {}", request.name)).into());
    }
    let spec = request.resolve_spec(view.state);
    spec.check()?;
    check_pin(view.state, spec.node.as_deref())?;
    let contents = match request.source.clone() {
        Source::Empty => InitialContents::Empty,
        Source::Import => InitialContents::Import,
        Source::Backup { restore, grants, .. } => InitialContents::Backup { restore, grants },
        Source::Snapshot { snapshot, access } => {
            return clone::plan(view, id, request, snapshot, access, ids);
        }
    };
    let bytes = request.bytes.unwrap_or(0);
    let segments = place(view, &placement_request(view.state, request, &spec, bytes)?, ids)?;
    let write_cache = request.spec.write_cache.unwrap_or_else(|| default_write_cache(view.state, &segments));
    let source =
        IndependentSource { contents, ..IndependentSource::empty(request.segment_bytes, request.shards) };
    Ok(Command::Volume(VolumeCommand::Create(Box::new(CreateVolume {
        volume: id,
        name: request.name.clone(),
        bytes,
        padding_bytes: request.padding_bytes,
        spec: VolumeSpec { write_cache, ..spec },
        hosts: request.hosts.clone(),
        source: VolumeSource::Independent(source),
        segments,
    }))))
}

/// Returns write-through if none of the pools of these replicas has a volatile cache (NVME N16).
pub(super) fn default_write_cache(state: &State, segments: &[Vec<Placement>]) -> WriteCache {
    let mut pools = segments.iter().flatten().map(|placement| state.pools.get(&placement.pool));
    if pools.all(|pool| pool.is_some_and(|pool| !pool.is_volatile)) {
        WriteCache::WriteThrough
    } else {
        WriteCache::WriteBack
    }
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
    let indexes = 0..Volume::segment_count(bytes, segment_bytes);
    Ok(indexes.map(move |index| round_up_to_extents((bytes - index * segment_bytes).min(segment_bytes))))
}

/// Chooses pools and IDs for the replicas of new segments.
pub(super) fn place(
    view: ClusterView<'_>,
    request: &PlacementRequest,
    ids: &mut IdGenerator,
) -> Result<Vec<Vec<Placement>>, PlanError> {
    let mut replica = |pool| Placement { replica: ReplicaId(ids.generate()), pool };
    let segments = placement::place(view, request)?;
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

fn placement_request(
    state: &State,
    volume: &NewVolume,
    spec: &VolumeSpec,
    bytes: u64,
) -> Result<PlacementRequest, PlanError> {
    let request = PlacementRequest {
        group_counts: placement::group_counts(state, &volume.name, &spec.labels, spec.replica_count),
        // Unless a mode is requested, it follows from the chosen pools.
        write_cache: volume.spec.write_cache.unwrap_or(WriteCache::WriteBack),
        ..PlacementRequest::new(spec, segment_sizes(bytes, volume.segment_bytes)?.collect())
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

/// Returns the capacity for volumes like `volume`, whatever its name and size, and the failure domain that applies.
///
/// # Errors
/// Fails with the unmet constraint if not even the smallest volume fits.
pub fn capacity(view: ClusterView<'_>, volume: &NewVolume) -> Result<(Capacity, FailureDomain), PlanError> {
    let spec = volume.resolve_spec(view.state);
    check_pin(view.state, spec.node.as_deref())?;
    placement::place(view, &placement_request(view.state, volume, &spec, EXTENT_BYTES)?)?;
    let largest_bytes = SEGMENTS_MAX.saturating_mul(volume.segment_bytes);
    let request = placement_request(view.state, volume, &spec, largest_bytes)?;
    Ok((placement::capacity(view, &request), spec.domain))
}

/// Returns the total size in bytes of the volumes with the default settings that still fit. It is what [`capacity`]
/// returns for them, with the trash that may be purged counted as free.
pub fn available_for_defaults(view: ClusterView<'_>) -> u64 {
    let state = trash::without_purgeable(view);
    let domain = if state.is_single_node() { FailureDomain::Device } else { FailureDomain::Node };
    let request = PlacementRequest::new(&VolumeSpec { domain, ..VolumeSpec::default() }, Vec::new());
    placement::capacity(ClusterView { state: &state, ..view }, &request).total_bytes
}
