//! Queries about the snapshots and ancestors of volumes.

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::{Layer, PoolId, SnapshotId, VolumeId};
use crate::snapshots::{AbortCause, Ancestor, CopyStage, Snapshot};
use crate::state::{BLOCK_BYTES, EXTENT_BYTES, SnapshotKey, State, VolumeKey, round_up_to_extents};
use crate::volumes::{Segment, Volume};

impl Segment {
    /// Returns the volume in whose pools the replicas must be.
    pub fn parent(&self) -> Option<VolumeId> {
        self.history.ancestors.first().map(|ancestor| ancestor.volume)
    }
}

/// The writes of a volume that always find space. All others use unreserved space (CONTROL C33).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Guarantee {
    AllWrites,
    /// The writes to extents of which no snapshot has a version.
    FirstWrites,
    None,
}

impl Volume {
    /// Returns whether the pools set aside space for the volume's head.
    pub fn is_reserved(&self) -> bool {
        self.is_writable() && !self.spec.is_thin && !self.is_trashed()
    }

    /// Returns whether the volume's charge depends on what it holds, so that its primary must report that.
    pub fn is_measured(&self) -> bool {
        !self.is_plain() || !self.is_reserved()
    }

    /// Returns whether the primary has yet to reclaim and report after a change.
    pub fn awaits_usage_report(&self) -> bool {
        self.history.reported_revision != self.history.revision
    }

    /// Returns whether the charge is for what the volume has allocated, and not for what its snapshots hold.
    pub fn is_charged_for_allocation(&self) -> bool {
        !self.spec.has_thick_snapshots || self.is_trashed()
    }

    /// Returns what the lanes enforce for the volume (SNAPSHOTS F9). A deleted volume or snapshot keeps its former
    /// charge until the next usage report, and so the guarantee changes only then.
    pub fn guarantee(&self) -> Guarantee {
        let has_snapshots = !self.history.snapshots.is_empty()
            || (self.history.head > Layer(0) && self.awaits_usage_report());
        if self.spec.is_thin || (self.is_trashed() && !self.awaits_usage_report()) {
            Guarantee::None
        } else if self.spec.has_thick_snapshots || !has_snapshots || self.is_trashed() {
            Guarantee::AllWrites
        } else if self.is_writable() {
            Guarantee::FirstWrites
        } else {
            Guarantee::None
        }
    }

    /// Returns whether the volume has snapshots whose copies on write use unreserved space (CONTROL C33).
    pub fn has_thin_snapshots(&self) -> bool {
        !self.spec.has_thick_snapshots && !self.history.snapshots.is_empty()
    }

    /// Returns whether a pending thick snapshot has reserved space that its seal may release.
    pub fn reserves_for_seal(&self) -> bool {
        self.spec.has_thick_snapshots && self.history.cut.as_ref().is_some_and(|cut| !cut.is_sealed)
    }

    /// Returns the ancestors of all segments.
    pub fn ancestors(&self) -> BTreeSet<Ancestor> {
        if self.origin.is_none() {
            return BTreeSet::new();
        }
        self.segments.iter().flat_map(|segment| &segment.history.ancestors).copied().collect()
    }

    /// Returns the largest number of ancestors that a segment has.
    pub fn depth(&self) -> usize {
        self.segments.iter().map(|segment| segment.history.ancestors.len()).max().unwrap_or(0)
    }

    /// Returns the number of shards that can have data in a segment that is `bytes` long.
    pub(crate) fn used_shards(&self, bytes: u64) -> u64 {
        bytes.div_ceil(EXTENT_BYTES).min(self.shards.into())
    }

    /// Returns the space for `bytes` in packs: 12 of a pack's 1,024 blocks are metadata, and each shard has one that is
    /// partly filled.
    pub(crate) fn packed_space(&self, bytes: u64) -> u64 {
        let bytes = round_up_to_extents(bytes);
        round_up_to_extents(bytes.saturating_add(bytes / 64))
            .saturating_add(self.used_shards(bytes) * EXTENT_BYTES)
    }

    /// Returns the space that is set aside for the head in one replica of a segment that is `bytes` long.
    fn reservation_for(&self, bytes: u64) -> u64 {
        if !self.is_reserved() {
            0
        } else if self.is_plain() {
            round_up_to_extents(bytes)
        } else {
            // Even without snapshots, a discarded extent is rewritten in packs until the next reclamation.
            self.packed_space(bytes)
        }
    }

    /// Returns the pool capacity for one replica of `segment`, or of a new one, if it is `bytes` long (CONTROL C33).
    pub(crate) fn space_for(&self, bytes: u64, segment: Option<&Segment>) -> u64 {
        let reserved = self.reservation_for(bytes);
        if !self.is_measured() {
            return reserved;
        }
        let usage = segment.map(|segment| segment.history.usage).unwrap_or_default();
        let held = round_up_to_extents(usage.held_bytes);
        let has_snapshots = !self.history.snapshots.is_empty();
        let stored = if self.is_charged_for_allocation() {
            let excess = if has_snapshots { round_up_to_extents(usage.excess_bytes) } else { 0 };
            reserved.saturating_add(excess).max(held).max(round_up_to_extents(usage.allocated_bytes))
        } else {
            reserved.saturating_add(held)
        };
        // A flatten copies to the base delta, which only the reservation of a head without snapshots covers.
        let is_copying = segment.is_some_and(|segment| segment.parent().is_some())
            && self.flatten_stage() == Some(CopyStage::Copying);
        let copied =
            if is_copying && (has_snapshots || reserved == 0) { round_up_to_extents(bytes) } else { 0 };
        // Every replica counts, so that a pool with nothing provisioned is empty.
        let min_bytes = if self.is_trashed() { BLOCK_BYTES } else { EXTENT_BYTES };
        stored.saturating_add(copied).max(min_bytes)
    }

    /// Returns the part of [`Self::space_by_pool`] that is set aside for the head.
    pub fn reservation_by_pool(&self) -> BTreeMap<PoolId, u64> {
        self.sum_by_pool(|index, _| self.reservation_for(self.segment_len(index)))
    }

    /// Returns the pool capacity that the volume's replicas use in each of their pools.
    pub fn space_by_pool(&self) -> BTreeMap<PoolId, u64> {
        self.sum_by_pool(|index, _| self.segment_space(index))
    }

    /// Sums a figure of each segment over the pools of its replicas.
    pub(crate) fn sum_by_pool(&self, figure: impl Fn(u64, &Segment) -> u64) -> BTreeMap<PoolId, u64> {
        let mut sums = BTreeMap::<PoolId, u64>::new();
        for (index, segment) in (0..).zip(&self.segments) {
            for replica in segment.replicas.values() {
                let sum = sums.entry(replica.pool).or_default();
                *sum = sum.saturating_add(figure(index, segment));
            }
        }
        sums
    }
}

/// Returns why a snapshot is gone, unless its volumes are gone too or have lost another since.
pub fn removal_cause(state: &State, snapshot: SnapshotId) -> Option<AbortCause> {
    let mut removals = state.volumes.values().filter_map(|volume| volume.history.last_removal);
    removals.find(|(id, _)| *id == snapshot).map(|(_, cause)| cause)
}

/// Returns all snapshots that are pending or ready, with their volumes.
pub fn all_snapshots(state: &State) -> impl Iterator<Item = (VolumeId, Layer, &Snapshot)> {
    state
        .volumes
        .iter()
        .flat_map(|(id, volume)| volume.history.listed().map(move |(layer, snapshot)| (*id, layer, snapshot)))
}

/// Returns those of [`all_snapshots`] that have `key`. The cost does not depend on the others.
pub fn find_snapshots<'a>(
    state: &'a State,
    key: SnapshotKey<'_>,
) -> impl Iterator<Item = (VolumeId, Layer, &'a Snapshot)> {
    state.volumes_with([VolumeKey::Snapshot(key)]).flat_map(move |(id, volume)| {
        let listed =
            volume.history.listed().filter(move |(_, item)| SnapshotKey::of(item).any(|own| own == key));
        listed.map(move |(layer, snapshot)| (id, layer, snapshot))
    })
}

/// Looks up a hidden volume by its [`Volume::display_name`].
pub fn find_hidden(state: &State, name: &str) -> Option<VolumeId> {
    let mut hidden = state.known_volumes().filter(|(_, volume)| volume.is_hidden());
    hidden.find(|(id, volume)| volume.display_name(*id) == name).map(|(id, _)| id)
}

/// Returns whether a pending snapshot has reserved space in one of the volume's pools, which its seal may release.
pub fn awaits_seal(state: &State, volume: &Volume) -> bool {
    let pools = volume.pools();
    let mut others = state.volumes.values();
    others.any(|other| other.reserves_for_seal() && !other.pools().is_disjoint(&pools))
}
