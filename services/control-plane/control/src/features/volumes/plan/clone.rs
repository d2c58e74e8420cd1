//! Plans clones and copies of snapshots (CONTROL C34, C48).

use std::cmp::Reverse;

use super::create::{default_write_cache, place};
use super::update::check_placement;
use crate::apply::execute;
use crate::ids::{IdGenerator, PoolId, ReplicaId, SegmentId, VolumeId};
use crate::operator::PlanError;
use crate::placement::{
    self, Eligibility, PlacementRequest, Purpose, ReplicaRequest, Requirements, pending_segments,
};
use crate::snapshots::{self, Access, CopyLayout, SnapshotError, SnapshotRef};
use crate::volumes::{
    CloneSource, CreateVolume, NewVolume, Placement, Segment, Volume, VolumeCommand, VolumeSource,
    VolumeSpec, WriteCache,
};
use crate::{ClusterView, Command, Rejection};

/// The replicas of a new clone.
struct Layout {
    /// The copy of the snapshot to inherit from, or `None` for the original.
    copy: Option<VolumeId>,
    segments: Vec<Vec<Placement>>,
}

pub(super) fn plan(
    view: ClusterView<'_>,
    id: VolumeId,
    request: &NewVolume,
    snapshot: SnapshotRef,
    access: Access,
    ids: &mut IdGenerator,
) -> Result<Command, PlanError> {
    let (original, _, taken) = snapshots::find_ready(view.state, snapshot)?;
    let bytes = request.bytes.unwrap_or(taken.bytes);
    let spec = request.resolve_spec(view.state);
    let Layout { copy, segments } = with_best_parent(view, snapshot, original, |copy| {
        let source = CloneSource { snapshot, copy, access };
        let draft = snapshots::draft_clone(view.state, source, &request.name, bytes, &spec)?;
        Ok(Layout { copy, segments: place_replicas(view, &draft, ids)? })
    })?;
    let stays = spec.placement().can_follow(&original.placement());
    let write_cache = match request.spec.write_cache {
        Some(mode) => mode,
        None if stays => default_write_cache(view.state, &segments),
        // The pools that the clone moves to are not chosen yet, and write-through could not be undone.
        None => WriteCache::WriteBack,
    };
    let command = Command::Volume(VolumeCommand::Create(Box::new(CreateVolume {
        volume: id,
        name: request.name.clone(),
        bytes,
        padding_bytes: if request.bytes.is_some() { request.padding_bytes } else { taken.padding_bytes },
        spec: VolumeSpec { write_cache, ..spec },
        hosts: request.hosts.clone(),
        source: VolumeSource::Snapshot(CloneSource { snapshot, copy, access }),
        segments,
    })));
    if !stays {
        let mut after = view.state.clone();
        execute(&mut after, &command)?;
        check_placement(view, after, id)?;
    }
    Ok(command)
}

/// Returns the volumes from which a clone of `source` can inherit, where `None` is the original. Healthy ones in empty
/// pools come first (CONTROL C48).
fn parents(view: ClusterView<'_>, source: SnapshotRef, original: &Volume) -> Vec<Option<VolumeId>> {
    let state = view.state;
    let copies = snapshots::copies_of(state, source)
        .filter(|(_, copy)| !copy.is_flattening() && original.placement().can_follow(&copy.placement()));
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
    mut layout: impl FnMut(Option<VolumeId>) -> Result<Layout, PlanError>,
) -> Result<Layout, PlanError> {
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
) -> Result<CopyLayout, PlanError> {
    let volume = VolumeId(ids.generate());
    let (original, ..) = snapshots::find_ready(view.state, source)?;
    let Layout { copy, segments } = with_best_parent(view, source, original, |copy| {
        let draft = snapshots::draft_copy(view.state, source, copy)?;
        Ok(Layout { copy, segments: place_replicas(view, &draft, ids)? })
    })?;
    Ok(CopyLayout { volume, source, copy, segments })
}

/// Places the segments that have ancestors first, because they have the fewest choices.
fn place_replicas(
    view: ClusterView<'_>,
    draft: &Volume,
    ids: &mut IdGenerator,
) -> Result<Vec<Vec<Placement>>, PlanError> {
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
        let reserved_view = ClusterView { state: &reserved, ..view };
        let pools = choose(reserved_view, &eligibility, draft, parent, bytes);
        if let Some(&full) =
            pools.iter().find(|pool| placement::available_bytes(reserved_view, **pool) < bytes)
        {
            return Err(no_space(view, draft, full).into());
        }
        for id in &pools {
            if let Some(pool) = reserved.pools.get_mut(id) {
                pool.provisioned_bytes += bytes;
            }
        }
        let placements = pools.into_iter().map(|pool| Placement { replica: ReplicaId(ids.generate()), pool });
        bound.push(Some(Vec::from_iter(placements)));
    }
    let request = PlacementRequest::new(&draft.spec, sizes);
    let mut free = place(ClusterView { state: &reserved, ..view }, &request, ids)?.into_iter();
    Ok(bound.into_iter().filter_map(|placements| placements.or_else(|| free.next())).collect())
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
    let usable = parent.replicas.values().filter(|replica| {
        replica.in_sync.is_some() || placement::available_bytes(view, replica.pool) >= bytes
    });
    let mut pools = Vec::from_iter(usable.map(|replica| replica.pool));
    pools.sort_by_cached_key(|pool| {
        let free_bytes = placement::available_bytes(view, *pool);
        let rank = eligibility.location(*pool).map(|to| {
            (
                eligibility.verdict(&request, to, free_bytes, []),
                Reverse(to.node.affinity(&clone.spec.preferred_topology)),
            )
        });
        (!parent.is_in_sync_in(*pool), free_bytes < bytes, rank, Reverse(free_bytes))
    });
    pools.truncate(clone.spec.replica_count as usize);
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
    let free_bytes = placement::available_bytes(view, pool);
    SnapshotError::NoSpace {
        volume: clone.name.clone(),
        pool: view.state.pool_name(pool),
        needed_bytes,
        free_bytes,
    }
    .into()
}
