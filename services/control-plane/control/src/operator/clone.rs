//! Plans clones and copies of snapshots (CONTROL C34, C48).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::create::{check_pin, place, protection, thick_snapshots, with_settings};
use super::error::PlanError;
use super::update::{self, VolumeUpdate};
use crate::apply::clones::CloneSpec;
use crate::apply::{SnapshotError, clones, execute, snapshots, write_cache};
use crate::command::{CloneLayout, Placement, SnapshotChange};
use crate::ids::{IdGenerator, PoolId, ReplicaId, SegmentId, VolumeId};
use crate::scheduler::{
    Eligibility, PlacementRequest, Purpose, ReplicaRequest, Requirements, pending_segments,
};
use crate::state::{
    Access, FailureDomain, IoLimits, Locality, Mechanism, PlacementSettings, Segment, SnapshotRef, Volume,
    WriteCache,
};
use crate::{ClusterView, Command, Rejection};

/// The specification of a clone. Its geometry and block size are those of its source. With another failure domain,
/// pool class or node, or more replicas, it is flattened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewClone {
    /// The volume name, unique in the cluster.
    pub name: String,
    /// A ready snapshot.
    pub source: SnapshotRef,
    /// Whether the clone is writable or read-only.
    pub access: Access,
    /// Size in bytes. The default and the minimum is that of the snapshot. A read-only clone cannot be larger.
    pub bytes: Option<u64>,
    /// Number of replicas. The default is that of the snapshot's volume.
    pub replica_count: Option<u32>,
    /// Failure domain. The default is that of the snapshot's volume.
    pub domain: Option<FailureDomain>,
    /// Pool class. The default is that of the snapshot's volume.
    pub class: Option<String>,
    /// The name of the node that must have all replicas, or `None` for any, also if the source is pinned.
    pub node: Option<String>,
    /// Informational labels.
    pub labels: BTreeMap<String, String>,
    /// Whether the clone has delete protection.
    pub is_protected: bool,
    /// Topology labels of the preferred location for the primary.
    pub preferred_topology: BTreeMap<String, String>,
    /// Whether the clone follows its host.
    pub locality: Locality,
    /// Limits on host I/O.
    pub io_limits: IoLimits,
    /// NQNs of the hosts that may connect.
    pub hosts: BTreeSet<String>,
    /// The mechanisms that every host must use.
    pub required_security: BTreeSet<Mechanism>,
    /// Whether the clone's snapshots reserve a full rewrite.
    pub has_thick_snapshots: bool,
    /// The write cache mode. The default is write-through if the clone stays in the pools of its source, and none
    /// of them has a volatile cache.
    pub write_cache: Option<WriteCache>,
}

pub(super) fn plan(
    view: ClusterView<'_>,
    volume: VolumeId,
    spec: &NewClone,
    ids: &mut IdGenerator,
) -> Result<Command, PlanError> {
    let NewClone { name, source, access, preferred_topology, .. } = spec.clone();
    // Check the name first, so that a retry reports the conflict instead of missing capacity.
    if view.state.volume(&name).is_some() {
        return Err(Rejection::AlreadyExists(format!("volume {name}")).into());
    }
    let (original, ..) = snapshots::find_ready(view.state, source)?;
    check_pin(view.state, spec.node.as_deref())?;
    let default = original.placement();
    let wanted = PlacementSettings {
        replica_count: spec.replica_count.unwrap_or(default.replica_count),
        domain: spec.domain.clone().unwrap_or(default.domain),
        class: spec.class.clone().or(default.class),
        node: spec.node.clone(),
    };
    let replica_count = wanted.replica_count.min(original.replica_count);
    let layout = with_best_parent(view, source, original, |copy| {
        let clone = CloneSpec {
            source,
            copy,
            name: &name,
            access,
            bytes: spec.bytes,
            replica_count: Some(replica_count),
        };
        let mut draft = clones::draft(view.state, clone)?;
        draft.preferred_topology.clone_from(&preferred_topology);
        draft.write_cache = spec.write_cache.unwrap_or(WriteCache::WriteBack);
        layout(view, volume, &draft, source, copy, ids)
    })?;
    let stays = wanted.can_follow(&original.placement());
    // The pools that the clone moves to are not chosen yet, and write-through could not be undone.
    let requested = if stays { spec.write_cache } else { spec.write_cache.or(Some(WriteCache::WriteBack)) };
    let write_cache = write_cache::choose(view.state, requested, &layout.segments);
    let change = SnapshotChange::Clone { layout, name, access, preferred_topology, write_cache };
    let mut commands = vec![Command::ChangeSnapshots { change }];
    if !stays {
        commands.extend(plan_placement(view, volume, &commands[0], wanted, ids)?);
    } else if wanted.node != original.node {
        commands.push(Command::PinVolume { volume, node: wanted.node });
    }
    if !spec.hosts.is_empty() {
        commands.push(Command::SetHosts { volume, hosts: spec.hosts.clone() });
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

/// Returns the commands that give the clone that `create` makes other settings than its source has.
fn plan_placement(
    view: ClusterView<'_>,
    id: VolumeId,
    create: &Command,
    wanted: PlacementSettings,
    ids: &mut IdGenerator,
) -> Result<Vec<Command>, PlanError> {
    let mut state = view.state.clone();
    execute(&mut state, create)?;
    let clone = state.volumes.get(&id).ok_or_else(|| Rejection::NotFound(format!("volume {id}")))?;
    let update = VolumeUpdate {
        replica_count: Some(wanted.replica_count),
        domain: Some(wanted.domain),
        class: Some(wanted.class),
        node: (wanted.node != clone.node).then_some(wanted.node),
        ..VolumeUpdate::default()
    };
    update::commands(ClusterView { state: &state, ..view }, id, clone, &update, ids)
}

/// Returns the volumes from which a clone of `source` can inherit, where `None` is the original. Healthy ones in empty
/// pools come first (CONTROL C48).
fn parents(view: ClusterView<'_>, source: SnapshotRef, original: &Volume) -> Vec<Option<VolumeId>> {
    let state = view.state;
    let copies = state.copies_of(source).filter(|(_, copy)| {
        copy.history.flatten.is_none() && original.placement().can_follow(&copy.placement())
    });
    let mut parents = Vec::from_iter(copies.map(|(id, copy)| (Some(id), copy)).chain([(None, original)]));
    parents.sort_by_cached_key(|(_, parent)| {
        let pools = parent.pools().into_iter().filter_map(|pool| state.pools.get(&pool));
        let mut shares = Vec::from_iter(pools.map(|pool| pool.share_ppm(pool.provisioned_bytes)));
        shares.sort_by_key(|share| Reverse(*share));
        (pending_segments(state, parent) > 0, shares)
    });
    parents.into_iter().map(|(copy, _)| copy).collect()
}

/// Returns the layout for the first of the [`parents`] that has one, or else the error for the original.
fn with_best_parent(
    view: ClusterView<'_>,
    source: SnapshotRef,
    original: &Volume,
    mut layout: impl FnMut(Option<VolumeId>) -> Result<CloneLayout, PlanError>,
) -> Result<CloneLayout, PlanError> {
    let mut parents = parents(view, source, original).into_iter();
    if let Some(better) = parents.by_ref().take_while(Option::is_some).find_map(|copy| layout(copy).ok()) {
        return Ok(better);
    }
    layout(None).or_else(|error| parents.find_map(|copy| layout(copy).ok()).ok_or(error))
}

/// Places a new copy of a snapshot in the pools that its next clone would use.
///
/// # Errors
/// Fails if the snapshot cannot be cloned, or these pools are full.
pub fn layout_copy(
    view: ClusterView<'_>,
    source: SnapshotRef,
    ids: &mut IdGenerator,
) -> Result<CloneLayout, PlanError> {
    let volume = VolumeId(ids.generate());
    let (original, ..) = snapshots::find_ready(view.state, source)?;
    with_best_parent(view, source, original, |copy| {
        layout(view, volume, &clones::draft_copy(view.state, source, copy)?, source, copy, ids)
    })
}

/// Places the segments that have ancestors first, because they have the fewest choices.
fn layout(
    view: ClusterView<'_>,
    volume: VolumeId,
    draft: &Volume,
    source: SnapshotRef,
    copy: Option<VolumeId>,
    ids: &mut IdGenerator,
) -> Result<CloneLayout, PlanError> {
    let mut reserved = view.state.clone();
    let eligibility = Eligibility::new(view, Purpose::Clone);
    let mut bound = Vec::new();
    let mut sizes = Vec::new();
    for (index, segment) in (0_u32..).zip(&draft.segments) {
        let bytes = draft.segment_space(index.into());
        let Some(parent) =
            segment.parent().and_then(|volume| view.state.segment(SegmentId { volume, index }))
        else {
            sizes.push(bytes);
            bound.push(None);
            continue;
        };
        let pools = choose(ClusterView { state: &reserved, ..view }, &eligibility, draft, parent, bytes);
        let is_full =
            |pool: &&PoolId| ClusterView { state: &reserved, ..view }.available_bytes(**pool) < bytes;
        if let Some(&full) = pools.iter().find(is_full) {
            return Err(no_space(view, draft, full).into());
        }
        for id in &pools {
            if let Some(pool) = reserved.pools.get_mut(id) {
                pool.provisioned_bytes += bytes;
            }
        }
        let placement = |pool| Placement { replica: ReplicaId(ids.generate()), pool };
        bound.push(Some(Vec::from_iter(pools.into_iter().map(placement))));
    }
    let request = PlacementRequest {
        replica_count: draft.replica_count,
        segments: sizes,
        class: draft.class.clone(),
        node: draft.node.clone(),
        group_counts: None,
        required: draft.domain.clone(),
        preferred_topology: draft.preferred_topology.clone(),
        offline_pools: BTreeMap::new(),
        write_cache: draft.write_cache,
    };
    let mut free = place(ClusterView { state: &reserved, ..view }, &request, ids)?.into_iter();
    let segments = bound.into_iter().filter_map(|placements| placements.or_else(|| free.next())).collect();
    Ok(CloneLayout { volume, source, copy, bytes: draft.bytes, replica_count: draft.replica_count, segments })
}

/// Chooses among the pools of `parent`, and prefers those in which it is in sync.
///
/// A pool in which it is out of sync gets a blank replica at once, so that other volumes cannot take the space before
/// the parent has caught up. If such a pool is full, the clone starts without that replica.
fn choose(
    view: ClusterView<'_>,
    eligibility: &Eligibility<'_>,
    clone: &Volume,
    parent: &Segment,
    bytes: u64,
) -> Vec<PoolId> {
    let request = ReplicaRequest::new(Requirements::of(clone), bytes);
    let usable = parent
        .replicas
        .values()
        .filter(|replica| replica.in_sync.is_some() || view.available_bytes(replica.pool) >= bytes);
    let mut pools = Vec::from_iter(usable.map(|replica| replica.pool));
    pools.sort_by_cached_key(|pool| {
        let free_bytes = view.available_bytes(*pool);
        let rank = eligibility.location(*pool).map(|to| {
            (
                eligibility.verdict(&request, to, free_bytes, []),
                Reverse(to.node.affinity(&clone.preferred_topology)),
            )
        });
        (!parent.is_in_sync_in(*pool), free_bytes < bytes, rank, Reverse(free_bytes))
    });
    pools.truncate(clone.replica_count as usize);
    pools
}

/// Returns the error for a pool that is too full, with what the whole clone needs there.
fn no_space(view: ClusterView<'_>, clone: &Volume, pool: PoolId) -> Rejection {
    let mut needed_bytes = 0;
    for (index, segment) in (0_u32..).zip(&clone.segments) {
        let parent = segment.parent().and_then(|volume| view.state.segment(SegmentId { volume, index }));
        if parent.is_some_and(|parent| parent.replica_in(pool).is_some()) {
            needed_bytes += clone.segment_space(index.into());
        }
    }
    let free_bytes = view.available_bytes(pool);
    SnapshotError::NoSpace {
        volume: clone.name.clone(),
        pool: view.state.pool_name(pool),
        needed_bytes,
        free_bytes,
    }
    .into()
}
