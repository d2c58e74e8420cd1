//! Copies snapshots that have many clones to further pools (CONTROL C48).
//!
//! A clone must be in the pools of its parent, so the clones of one image would fill two pools and leave the others
//! empty. Flattening them would give each its own copy of the image. Instead, many share one:
//!
//! ```text
//!                               pools a, b                     pools c, d
//! 1. the image has 32 clones    image, 32 clones
//! 2. a hidden clone is made     image, 32 clones, copy
//! 3. it is flattened, and       image, 40 clones               copy
//!    moves to emptier pools
//! 4. new clones choose          image, 40 clones               copy, 1 clone
//! ```
//!
//! The flatten and the move are the ordinary ones. This module only decides when a copy is made and released.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::flatten;
use crate::apply::execute;
use crate::failover::Failover;
use crate::ids::{IdGenerator, ReplicaId, VolumeId};
use crate::placement::{CapacityTracker, Eligibility, Purpose, ReplicaRequest, pending_segments};
use crate::rebuild::Rebuild;
use crate::reconcile::{Plan, Reconciler, Timers};
use crate::snapshots::apply::clones;
use crate::snapshots::queries::family;
use crate::snapshots::{CopyLayout, FamilySize, SnapshotCommand, SnapshotRef};
use crate::state::State;
use crate::volumes::{Segment, Volume, layout_copy};
use crate::{ClusterView, Command};

/// A snapshot gets at most one copy per this many clones, so copies take 3% of the space of flattened clones.
const CLONES_PER_COPY: u64 = 32;

/// A replica of a copy moves only to a pool that is emptier by this many clones.
const GAP_CLONES: u64 = 8;

/// Maximum number of copies in the cluster that are being made.
const RUNNING_MAX: usize = 4;

/// How long a copy stays without a clone while its snapshot has too few for it.
const UNUSED_TIMEOUT: Duration = Duration::from_mins(5);

/// The clones and copies of one snapshot.
#[derive(Default)]
struct Image<'a> {
    /// The number of clones that have ancestors, and the sum of their sizes.
    clones: u64,
    bytes: u64,
    copies: Vec<(VolumeId, &'a Volume)>,
    /// The volumes from which the clones inherit.
    parents: BTreeSet<VolumeId>,
}

impl Image<'_> {
    fn unused_copies(&self) -> impl Iterator<Item = VolumeId> {
        self.copies.iter().map(|(id, _)| *id).filter(|id| !self.parents.contains(id))
    }

    /// Compares the number of copies with that which the clones justify.
    fn supply(&self) -> std::cmp::Ordering {
        (self.copies.len() as u64).cmp(&(self.clones / CLONES_PER_COPY))
    }
}

fn images(state: &State) -> BTreeMap<SnapshotRef, Image<'_>> {
    let mut images = BTreeMap::<_, Image<'_>>::new();
    for (id, volume) in family::all_clones(state) {
        let Some(origin) = volume.source() else { continue };
        if volume.is_snapshot_copy() {
            images.entry(origin).or_default().copies.push((id, volume));
        } else if volume.depth() > 0 {
            let image = images.entry(origin).or_default();
            image.clones += 1;
            image.bytes = image.bytes.saturating_add(volume.bytes);
            image.parents.extend(volume.segments.iter().filter_map(Segment::parent));
        }
    }
    images
}

/// Returns whether a copy can never serve another clone, or should not.
fn is_obsolete(state: &State, source: SnapshotRef, id: VolumeId, copy: &Volume) -> bool {
    let original =
        state.volumes.get(&source.volume).filter(|item| item.history.find(source.snapshot).is_some());
    let mut replicas = copy.segments.iter().flat_map(|segment| segment.replicas.keys());
    original.is_none_or(|original| !original.placement().can_follow(&copy.placement()))
        || flatten::has_lost_blocks(state, copy)
        || (Rebuild::is_blocked(state, id) && replicas.any(|replica| copy.must_leave(*replica)))
}

/// Returns the replicas of a new copy for which there is a pool that is emptier by `gap_bytes`.
fn leaving(view: ClusterView<'_>, layout: &CopyLayout, copy: &Volume, gap_bytes: u64) -> BTreeSet<ReplicaId> {
    let mut capacity = CapacityTracker::new(view, Eligibility::new(view, Purpose::OptionalMove));
    let mut leaving = BTreeSet::new();
    for ((index, segment), placements) in (0..).zip(&copy.segments).zip(&layout.segments) {
        let excluded = Vec::from_iter(placements.iter().map(|placement| placement.pool));
        let mut pools = excluded.clone();
        let movable =
            if segment.parent().is_some() && copy.spec.node.is_none() { &placements[..] } else { &[] };
        for placement in movable {
            let Some(from) = view.state.pools.get(&placement.pool) else { continue };
            let Some(limit) = from.provisioned_bytes.checked_sub(gap_bytes) else { continue };
            pools.retain(|pool| *pool != placement.pool);
            let bytes = copy.segment_space(index);
            let request = ReplicaRequest {
                leaving: &excluded,
                ..ReplicaRequest::moving(copy, from, bytes, FamilySize::default())
            };
            let to = capacity.reserve_if(&request, &pools, |to, _| {
                to.share_ppm(to.provisioned_bytes) <= from.share_ppm(limit)
            });
            if to.is_some() {
                leaving.insert(placement.replica);
            }
            pools.push(to.unwrap_or(placement.pool));
        }
    }
    leaving
}

/// Adds a copy of a snapshot to `next` if it would reach emptier pools, and returns the command.
fn start(
    view: ClusterView<'_>,
    next: &mut State,
    source: SnapshotRef,
    image: &Image<'_>,
    ids: &mut IdGenerator,
) -> Option<Command> {
    let view = ClusterView { state: &next.clone(), ..view };
    let layout = layout_copy(view, source, ids).ok()?;
    let copy = clones::draft_copy(view.state, source, layout.copy).ok()?;
    let average_clone_bytes = image.bytes / image.clones.max(1);
    let leaving = leaving(view, &layout, &copy, average_clone_bytes.saturating_mul(GAP_CLONES));
    if leaving.is_empty() || flatten::has_lost_blocks(view.state, &copy) {
        return None;
    }
    let command = Command::Snapshot(SnapshotCommand::CreateCopy { layout, leaving });
    execute(next, &command).ok()?;
    Some(command)
}

/// Adds the commands that make and release copies to `plan`. `unused` has the ages of the surplus ones.
pub(super) fn plan(
    view: ClusterView<'_>,
    unused: &mut Timers<VolumeId>,
    elapsed: Duration,
    ids: &mut IdGenerator,
    plan: &mut Plan,
) {
    let state = view.state;
    if !flatten::is_allowed(state) {
        return;
    }
    let images = images(state);
    let surplus = images.values().filter(|image| image.supply().is_gt()).flat_map(Image::unused_copies);
    let surplus = Vec::from_iter(surplus);
    plan.is_waiting |= !surplus.is_empty();
    let expired = unused.update(surplus, elapsed, UNUSED_TIMEOUT);
    let mut running = 0;
    for (source, image) in &images {
        for &(volume, copy) in &image.copies {
            if copy.is_flattening() || pending_segments(state, copy) > 0 {
                running += 1;
            }
            // Users cannot delete a copy, so one on a failed node or device would block its removal indefinitely.
            let is_stranded = Failover::is_blocked(state, volume) && !image.parents.contains(&volume);
            if is_stranded || expired.contains(&volume) || is_obsolete(state, *source, volume, copy) {
                plan.commands.push(Command::Snapshot(SnapshotCommand::ReleaseCopy { volume }));
            }
        }
    }
    let due =
        images.iter().filter(|(_, image)| image.supply().is_lt() && image.unused_copies().next().is_none());
    let mut next = state.clone();
    let commands = due.filter_map(|(source, image)| start(view, &mut next, *source, image, ids));
    let slots = if state.rebalance.is_paused { 0 } else { RUNNING_MAX.saturating_sub(running) };
    plan.commands.extend(commands.take(slots));
}
