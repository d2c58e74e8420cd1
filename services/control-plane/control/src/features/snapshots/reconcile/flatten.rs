//! Chooses the volumes to flatten without an operator (CONTROL C48).

use std::collections::{BTreeMap, BTreeSet};

use crate::apply::execute;
use crate::ids::{PoolId, SegmentId, VolumeId};
use crate::nodes::Pool;
use crate::placement::{Eligibility, Location, Purpose, ReplicaRequest};
use crate::snapshots::queries::family;
use crate::snapshots::{ANCESTORS_MAX, FamilySize, SnapshotCommand};
use crate::state::{State, VolumeKey};
use crate::volumes::Volume;
use crate::{ClusterView, Command, recovery};

/// The number of ancestors from which a volume is flattened.
const DEPTH_MIN: usize = ANCESTORS_MAX / 2;

/// The [`FlattenSlots`] of the cluster. A volume that cannot be snapshotted until it is flattened needs none.
const RUNNING_MAX: usize = 4;

/// Provisioned share of a pool from which its clones make room, if another pool's is lower by [`GAP_PERCENT`].
const CROWDED_PERCENT: u64 = 70;
const GAP_PERCENT: u64 = 25;

/// The share of a pool that a family may keep. Rebalancing can move one of this size as a whole.
const FAMILY_PERCENT_MAX: u64 = 50;

/// Limits the flattens that run at once. A project can always run one, however long those of others take (CONTROL C67).
pub(crate) struct FlattenSlots<'a> {
    free: usize,
    busy_projects: BTreeSet<&'a str>,
}

impl<'a> FlattenSlots<'a> {
    pub(crate) fn new(max: usize, running: impl Iterator<Item = &'a Volume>) -> Self {
        let mut slots = Self { free: max, busy_projects: BTreeSet::new() };
        for volume in running {
            slots.take(volume);
        }
        slots
    }

    pub(crate) fn admits(&self, volume: &Volume) -> bool {
        self.free > 0 || !self.busy_projects.contains(volume.project())
    }

    pub(crate) fn take(&mut self, volume: &'a Volume) {
        self.free = self.free.saturating_sub(1);
        self.busy_projects.insert(volume.project());
    }
}

fn percent_of(pool: &Pool, bytes: u64) -> u64 {
    pool.share_ppm(bytes) / 10_000
}

/// Returns the root and the pool of each replica of a clone that inherits data, with the replica's size. A thin
/// clone has none, because its flatten would take more space than its move could free.
fn memberships(clone: &Volume) -> impl Iterator<Item = ((SegmentId, PoolId), u64)> {
    let count = if clone.spec.is_thin { 0 } else { clone.segments.len() };
    (0..).zip(&clone.segments).take(count).flat_map(move |(index, segment)| {
        let root = segment.history.ancestors.last().map(|root| SegmentId { volume: root.volume, index });
        let bytes = clone.segment_space(index.into());
        segment.replicas.values().filter_map(move |replica| Some(((root?, replica.pool), bytes)))
    })
}

/// Returns the pools whose clones would be flattened if they became crowded, with the bytes that each can take before.
pub(crate) fn room_before_crowding(state: &State) -> BTreeMap<PoolId, u64> {
    let mut families = BTreeMap::<(SegmentId, PoolId), u64>::new();
    for (family, bytes) in family::all_clones(state).flat_map(|(_, clone)| memberships(clone)) {
        *families.entry(family).or_default() += bytes;
    }
    let mut room = BTreeMap::new();
    for ((_, id), bytes) in families {
        if let Some(pool) = state.pools.get(&id)
            && percent_of(pool, bytes) > FAMILY_PERCENT_MAX
        {
            let uncrowded_bytes = pool.capacity_bytes / 100 * (CROWDED_PERCENT - 1);
            room.insert(id, uncrowded_bytes.saturating_sub(pool.provisioned_bytes));
        }
    }
    room
}

/// Finds the clones that keep rebalancing from relieving a pool, because they can only move with their whole family.
struct Crowding<'a> {
    state: &'a State,
    eligibility: Eligibility<'a>,
    /// The pools that take part in rebalancing, by their provisioned share.
    pools: BTreeMap<PoolId, (Location<'a>, u64)>,
    /// The bytes of the clones of each root in each crowded pool, without those that are being flattened.
    families: BTreeMap<(SegmentId, PoolId), u64>,
}

impl<'a> Crowding<'a> {
    fn new(view: ClusterView<'a>) -> Self {
        let state = view.state;
        let mut pools = BTreeMap::new();
        let eligibility = Eligibility::new(view, Purpose::OptionalMove);
        for &location in eligibility.locations() {
            let pool = location.pool;
            if !location.is_closed() && !state.rebalance.is_paused {
                pools.insert(location.id, (location, percent_of(pool, pool.provisioned_bytes)));
            }
        }
        let mut crowding = Self { state, eligibility, pools, families: BTreeMap::new() };
        for (_, clone) in family::all_clones(state).filter(|(_, clone)| !clone.is_flattening()) {
            for (family, bytes) in crowding.memberships(clone) {
                *crowding.families.entry(family).or_default() += bytes;
            }
        }
        crowding
    }

    /// Returns the families of a clone in crowded pools, and its bytes in each.
    fn memberships(&self, clone: &Volume) -> Vec<((SegmentId, PoolId), u64)> {
        memberships(clone).filter(|((_, pool), _)| self.is_crowded(*pool)).collect()
    }

    fn is_crowded(&self, pool: PoolId) -> bool {
        self.pools.get(&pool).is_some_and(|(_, share)| *share >= CROWDED_PERCENT)
    }

    /// Returns whether a clone is part of a family that is too large, in a pool that it could leave for an emptier one.
    fn must_leave(&self, clone: &Volume) -> bool {
        if clone.pinned_node().is_some() {
            return false;
        }
        self.memberships(clone).into_iter().any(|(family, _)| {
            let (root, id) = family;
            let Some(&(from, share)) = self.pools.get(&id) else { return false };
            let Some(&bytes) = self.families.get(&family) else { return false };
            if percent_of(from.pool, bytes) <= FAMILY_PERCENT_MAX {
                return false;
            }
            let others = clone.pools().into_iter().filter(|other| *other != id);
            let taken = BTreeSet::from_iter(others.filter_map(|other| self.state.node_of(other)));
            self.pools.values().any(|(to, other_share)| {
                other_share + GAP_PERCENT <= share
                    && !taken.contains(&to.pool.node)
                    && self.could_move(clone, root.index, &from, to)
            })
        })
    }

    /// Returns whether rebalancing could move a replica of segment `index` once the clone is flattened. Space is not
    /// checked, because the caller has compared the shares of the pools.
    fn could_move(&self, clone: &Volume, index: u32, from: &Location<'a>, to: &Location<'a>) -> bool {
        let Some(segment) = clone.segments.get(index as usize) else { return false };
        let others = segment.replicas.values().filter(|other| other.pool != from.id);
        let others = others.filter_map(|other| self.eligibility.location(other.pool));
        let request = ReplicaRequest::moving(clone, from.pool, 0, FamilySize::default());
        !self.eligibility.verdict(&request, to, u64::MAX, others).is_refused()
    }

    fn remove(&mut self, clone: &Volume) {
        for (family, bytes) in self.memberships(clone) {
            self.families.entry(family).and_modify(|sum| *sum -= bytes);
        }
    }
}

/// Returns whether a volume's ancestors exist only for its sake, so that a flatten frees as much as it copies.
fn is_last_reader(state: &State, id: VolumeId, sources: &BTreeSet<VolumeId>) -> bool {
    sources.iter().all(|source| state.volumes.get(source).is_some_and(is_kept_only_for_clones))
        && sources.iter().all(|source| {
            let mut dependents = state.known_volumes_with([VolumeKey::Ancestor(*source)]);
            dependents.all(|(other, _)| other == id || sources.contains(&other))
        })
}

fn is_kept_only_for_clones(source: &Volume) -> bool {
    !source.has_head() && source.history.listed().next().is_none() && !source.is_snapshot_copy()
}

/// Returns whether clones may be flattened and snapshots copied without an operator.
pub(super) fn is_allowed(state: &State) -> bool {
    // During a recovery, a node may have yet to report a clone.
    state.adoptions.is_empty() && recovery::unreported_nodes(state).is_empty()
}

/// Returns whether a volume or one of its ancestors has lost blocks. A flatten cannot copy them, and would block clones
/// until they are accepted.
pub(super) fn has_lost_blocks(state: &State, volume: &Volume) -> bool {
    let sources = volume.ancestors().into_iter().filter_map(|ancestor| state.volumes.get(&ancestor.volume));
    sources.chain([volume]).any(|item| item.integrity.lost_blocks() > 0)
}

/// Starts flattening a volume in `next`, if that is possible, and returns the command.
pub(crate) fn start_flatten(next: &mut State, id: VolumeId) -> Option<Command> {
    let command = Command::Snapshot(SnapshotCommand::Flatten { volume: id });
    if !is_allowed(next) || !family::can_flatten(next, id) || has_lost_blocks(next, next.volumes.get(&id)?) {
        return None;
    }
    execute(next, &command).ok()?;
    Some(command)
}

/// Returns the commands that start the flattens that are due and for which there is space.
pub(super) fn plan(view: ClusterView<'_>) -> Vec<Command> {
    let state = view.state;
    if !is_allowed(state) {
        return Vec::new();
    }
    let running = family::all_clones(state).map(|(_, volume)| volume).filter(|volume| volume.is_flattening());
    let mut slots = FlattenSlots::new(RUNNING_MAX, running);
    let mut next = state.clone();
    let mut commands = Vec::new();
    let mut crowding = Crowding::new(view);
    for (id, volume) in family::all_clones(state).filter(|(_, volume)| may_flatten(volume)) {
        let sources = BTreeSet::from_iter(volume.ancestors().into_iter().map(|ancestor| ancestor.volume));
        let is_due = match volume.depth() {
            0 => false,
            ANCESTORS_MAX.. => true,
            depth => {
                slots.admits(volume)
                    && (depth >= DEPTH_MIN
                        || is_last_reader(state, id, &sources)
                        || crowding.must_leave(volume))
            }
        };
        if is_due && let Some(command) = start_flatten(&mut next, id) {
            commands.push(command);
            slots.take(volume);
            crowding.remove(volume);
        }
    }
    commands
}

fn may_flatten(volume: &Volume) -> bool {
    volume.is_writable() && !volume.is_flattening() && !volume.is_hidden()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, id};

    #[test]
    fn project_can_flatten_one_volume_while_another_has_all_slots() {
        let busy = cluster(1).volumes[&VolumeId(id(1))].clone();
        let mut other = Volume::clone(&busy);
        other.name = "shop/db".to_owned();
        let mut slots =
            FlattenSlots::new(RUNNING_MAX, std::iter::repeat_n::<&Volume>(&busy, RUNNING_MAX - 1));
        assert!(slots.admits(&busy));
        slots.take(&busy);
        assert!(!slots.admits(&busy));
        assert!(slots.admits(&other));
        slots.take(&other);
        assert!(!slots.admits(&other));
    }
}
