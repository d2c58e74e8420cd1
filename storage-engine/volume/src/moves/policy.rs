//! What the control plane allows and requires of shard moves, and the moves that result.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, DeviceId, ReplicaId, VolumeId};
use ashlar_replication::Layout;
use ashlar_store::{ExtentIndex, SegmentId, ShardId};

use crate::ids::LaneId;
use crate::space::LayeredSpace;

/// Why shards move off a device, most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MoveReason {
    /// The device cannot hold what its shards may grow to.
    Capacity,
    /// The device is being removed.
    Evacuation,
    /// The device is fuller than others in its pool.
    Rebalance,
}

/// The control plane's input to shard moves.
#[derive(Debug, Clone, Default)]
pub struct MovePolicy {
    /// The layout of each volume with local replicas.
    pub layouts: BTreeMap<VolumeId, Layout>,
    /// The space of those segments that are provisioned with more or less than their size.
    pub layered: BTreeMap<SegmentId, LayeredSpace>,
    /// The devices that may receive shards.
    pub destinations: BTreeSet<DeviceId>,
    /// Other devices, whose shards must move to the rest of their pool.
    pub evacuating: BTreeSet<DeviceId>,
    /// Replicas on those devices whose segment has another in-sync replica.
    pub redundant: BTreeSet<ReplicaId>,
    /// The lost blocks of each volume that an operator has accepted, until the primary has stored that.
    pub accepted: BTreeMap<VolumeId, Vec<Range<u64>>>,
    /// Slow devices. Their pools are not rebalanced.
    pub slow: BTreeSet<DeviceId>,
    /// Suspends moves for [`MoveReason::Rebalance`].
    pub is_rebalance_paused: bool,
}

impl MovePolicy {
    /// Returns the accepted blocks of a volume from one of its segments on, counted from the start of that.
    pub(super) fn accepted_in(&self, SegmentId { volume, index }: SegmentId) -> Vec<Range<u64>> {
        let Some(layout) = self.layouts.get(&volume) else { return Vec::new() };
        let first = layout.offset(index, ExtentIndex::FIRST) / BLOCK_BYTES as u64;
        let ranges = self.accepted.get(&volume).into_iter().flatten().filter(|range| range.end > first);
        ranges.map(|range| range.start.saturating_sub(first)..range.end - first).collect()
    }

    pub(super) fn allows(&self, planned: &PlannedMove) -> bool {
        match planned.reason {
            MoveReason::Capacity => true,
            MoveReason::Evacuation => self.evacuating.contains(&planned.shard.lane.device),
            MoveReason::Rebalance => !self.is_rebalance_paused,
        }
    }
}

/// A shard that may be moved. Sizes are in extents, and include the shards of its clones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) id: ShardId,
    pub(super) lane: LaneId,
    pub(super) used: u64,
    pub(super) quota: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PlannedMove {
    pub(super) shard: Candidate,
    pub(super) to: LaneId,
    pub(super) reason: MoveReason,
}

/// The inputs that can change while a move is running.
#[derive(Default)]
pub(super) struct CurrentPolicy {
    policy: RefCell<Rc<MovePolicy>>,
    is_urgent: Cell<bool>,
}

impl CurrentPolicy {
    pub(super) fn get(&self) -> Rc<MovePolicy> {
        Rc::clone(&self.policy.borrow())
    }

    pub(super) fn set(&self, policy: MovePolicy) {
        self.policy.replace(Rc::new(policy));
    }

    /// Returns whether an oversubscribed device is nearly full, so that moves must not be throttled.
    pub(super) fn is_urgent(&self) -> bool {
        self.is_urgent.get()
    }

    pub(super) fn set_urgent(&self, is_urgent: bool) {
        self.is_urgent.set(is_urgent);
    }
}
