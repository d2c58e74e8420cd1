//! The views of volumes that lost blocks affect, and the replicas that may still have the data (PROTOCOL R38).

use std::collections::BTreeSet;

use ashlar_io::Bug;

use super::{Integrity, LostRange};
use crate::ids::{Layer, NodeId, PoolId, VolumeId};
use crate::nodes;
use crate::snapshots::Snapshot;
use crate::state::State;
use crate::volumes::{Replica, Segment, Volume};

/// The result of [`stranded_volumes`].
pub(crate) struct StrandedVolumes {
    /// Names the first volume. "It" stands for the node.
    pub(crate) cause: String,
    /// The steps for that volume, up to the removal of the node.
    pub(crate) remedy: String,
}

/// A lost range that affects a volume, with the volume that holds the blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LostData<'a> {
    /// The volume itself, or an ancestor.
    pub owner: VolumeId,
    /// The oldest snapshot of the owner that contains the blocks, or `None` if only its head does.
    pub snapshot: Option<&'a Snapshot>,
    /// The blocks.
    pub range: LostRange,
}

/// Returns the lost ranges of a volume's head and snapshots, and then those of the snapshots that it inherits from.
/// The control plane does not know whether a later layer has overwritten them.
pub fn lost_data<'a>(state: &'a State, id: VolumeId, volume: &'a Volume) -> Vec<LostData<'a>> {
    let inherited = volume
        .ancestors()
        .into_iter()
        .filter_map(|ancestor| Some((ancestor.volume, state.volumes.get(&ancestor.volume)?, ancestor.layer)));
    let mut found = Vec::new();
    for (owner, holder, newest) in [(id, volume, Layer(u32::MAX))].into_iter().chain(inherited) {
        for &range in holder.integrity.lost.iter().filter(|range| range.layer <= newest) {
            let snapshot = holder.history.snapshots.range(range.layer..).next().map(|(_, item)| item);
            found.push(LostData { owner, snapshot, range });
        }
    }
    found
}

/// Returns the pools of the replicas that may yet repair the lost blocks of `volume` in `range`. The blocks must
/// not be accepted while there are any. Even a blank replica counts, because it may have kept or copied them.
pub fn repair_sources(state: &State, volume: &Volume, range: LostRange) -> BTreeSet<PoolId> {
    if state.has_bug(Bug::AcceptBeforeResync) {
        return BTreeSet::new();
    }
    let replicas = volume.segments_in(range).flat_map(|segment| segment.replicas.values());
    replicas.filter(|replica| may_return(state, replica)).map(|replica| replica.pool).collect()
}

/// Returns whether a replica is out of sync, and no operator has declared its node or all its devices lost.
fn may_return(state: &State, replica: &Replica) -> bool {
    if replica.in_sync.is_some() {
        return false;
    }
    let mut devices = nodes::devices_in(state, replica.pool).peekable();
    let are_devices_lost = devices.peek().is_some() && devices.all(|(_, device)| device.is_lost);
    !are_devices_lost && state.node_of(replica.pool).is_some_and(|node| !nodes::is_marked_lost(state, node))
}

/// Says how to get the replicas in `pools` back, or else how to declare them lost.
pub(crate) fn describe_wait(
    state: &State,
    pools: &BTreeSet<PoolId>,
    is_up: impl Fn(NodeId) -> bool,
) -> String {
    let mut steps = BTreeSet::new();
    for &pool in pools {
        let name = state.pool_name(pool);
        let missing = nodes::devices_in(state, pool).filter(|(_, device)| device.is_missing);
        let down_node = state.node_of(pool).filter(|node| !is_up(*node)).map(|node| state.node_name(node));
        steps.insert(match (down_node, missing.min_by_key(|(_, device)| device.is_lost)) {
            (Some(node), _) => format!(
                "bring back node {node}, move its devices with `ashlar device import` or, if they are permanently \
                 lost, run `ashlar node mark-lost {node}`"
            ),
            (None, Some((_, device))) if device.is_lost => {
                format!("add a device to pool {name}, so that its replica can be rebuilt")
            }
            (None, Some((id, device))) => format!(
                "reattach device {} of pool {name} or, if it is permanently lost, run `ashlar device remove {id}`",
                device.path
            ),
            (None, None) => format!(
                "wait for the resync in pool {name}, which `ashlar operation list` shows; if a device there can \
                 never finish it, disconnect that device and run `ashlar device remove`"
            ),
        });
    }
    Vec::from_iter(steps).join("; ")
}

/// Describes the volumes that keep a node from being removed after it has left the control plane, because no
/// remaining node has their latest data.
pub(crate) fn stranded_volumes(state: &State, node: NodeId) -> Option<StrandedVolumes> {
    let mut stranded = state
        .volumes
        .iter()
        .filter(|(_, volume)| volume.segments.iter().any(|segment| is_stranded(state, segment, node)));
    let (&id, volume) = stranded.next()?;
    let name = volume.display_name(id);
    let cause = match stranded.count() {
        0 => format!("volume {name} is unavailable without it"),
        others => format!("volume {name} and {others} more are unavailable without it"),
    };
    let is_recoverable = volume
        .segments
        .iter()
        .filter(|segment| is_stranded(state, segment, node))
        .all(|segment| has_complete_replica_elsewhere(state, segment, node));
    let step = if is_recoverable && !volume.is_trashed() {
        format!("follow the remedy in `ashlar volume show {name}`")
    } else {
        describe_deletion(state, id)
    };
    let node = state.node_name(node);
    let remedy = format!(
        "move its devices with `ashlar device import` or, if they are permanently lost, {step}; then run \
         `ashlar node remove {node}`"
    );
    Some(StrandedVolumes { cause, remedy })
}

/// Whether `node` has an in-sync replica of the segment, and no member of the cluster has one.
fn is_stranded(state: &State, segment: &Segment, node: NodeId) -> bool {
    let mut in_sync = segment.replicas.values().filter(|replica| replica.in_sync.is_some());
    in_sync.clone().any(|replica| state.node_of(replica.pool) == Some(node))
        && !in_sync.any(|replica| is_on_member(state, replica))
}

fn is_on_member(state: &State, replica: &Replica) -> bool {
    let owner = state.node_of(replica.pool).and_then(|owner| state.nodes.get(&owner));
    owner.is_some_and(|owner| state.members.contains_key(&owner.member))
}

fn has_complete_replica_elsewhere(state: &State, segment: &Segment, node: NodeId) -> bool {
    let mut others = segment.replicas.values().filter(|replica| state.node_of(replica.pool) != Some(node));
    others.any(|replica| replica.in_sync.is_some() || !replica.is_blank)
}

/// Says how to get rid of a volume's replicas at once. A deleted volume keeps them in the trash, and for its
/// snapshots.
pub fn describe_deletion(state: &State, id: VolumeId) -> String {
    let name = state.volume_name(id);
    match state.known_volume(id) {
        Some(volume) if volume.is_trashed() => {
            format!("purge the deleted volume from the trash with `ashlar trash purge {name} --yes`")
        }
        Some(volume) if volume.is_hidden() => {
            format!("delete the snapshots and clones that remain of the deleted volume {name}")
        }
        _ => format!("delete the volume with `ashlar volume delete {name} --yes --purge`"),
    }
}

/// Returns the volumes that hold the data of a volume and of its snapshots: itself and its ancestors.
pub fn data_holders(state: &State, id: VolumeId) -> BTreeSet<VolumeId> {
    let Some(volume) = state.volumes.get(&id) else { return BTreeSet::new() };
    volume.ancestors().into_iter().map(|ancestor| ancestor.volume).chain([id]).collect()
}

impl Volume {
    /// Returns the segments that `range` touches.
    pub(crate) fn segments_in(&self, range: LostRange) -> impl Iterator<Item = &Segment> {
        let bytes = range.bytes();
        let segment_bytes = self.segment_bytes.max(1);
        let end = bytes.end.div_ceil(segment_bytes) as usize;
        self.segments.iter().take(end).skip((bytes.start / segment_bytes) as usize)
    }
}

impl Integrity {
    /// Returns whether the volume waits for an operator to choose its data after a rollback (PROTOCOL R33, R40).
    pub fn is_stopped(&self) -> bool {
        !self.newer_pools.is_empty() || !self.restored_segments.is_empty()
    }

    /// Returns whether a replica may have the writes that the in-sync ones have lost.
    pub(crate) fn is_newer(&self, replica: &Replica) -> bool {
        replica.in_sync.is_none() && !replica.is_blank && self.newer_pools.contains(&replica.pool)
    }
}
