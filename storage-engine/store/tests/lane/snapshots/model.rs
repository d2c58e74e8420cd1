//! The reference model: a full copy of every view, with no notion of sharing.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_sim::random::Random;
use ashlar_store::lane::{Head, LaneError, Retention, ViewUsage};
use ashlar_store::{Blocks, Delta, EXTENT_BLOCKS, ExtentIndex, Layer, Version};

use super::volume::{SimLane, Volume, chunks};
use super::{Outcome, ensure};

/// Logical extents per volume.
pub(super) const EXTENTS: u32 = 2;

const VOLUMES_MAX: usize = 4;
const SNAPSHOTS_MAX: usize = 5;

/// Returns whether a value is data that volume `number` has not inherited.
fn is_written_by(value: u64, number: usize) -> bool {
    value != 0 && value >> 32 == number as u64
}

/// A volume and its expected contents.
pub(super) struct Expected {
    pub(super) volume: Volume,
    /// The value of each block of each view.
    pub(super) views: BTreeMap<Layer, Vec<u64>>,
    /// The other values that blocks of the head may have after a crash.
    pub(super) unflushed: BTreeMap<usize, Vec<u64>>,
    /// Deleted snapshots that clones still depend on.
    hidden: BTreeSet<Layer>,
    /// An earlier state of the snapshot list, as a lagging replica would have it.
    pub(super) stale: Retention,
    /// Durable changes that have not been committed.
    pub(super) uncommitted: Vec<Version>,
    /// Discards and erasures so far, each of which may have taken cells.
    pub(super) discards: u64,
}

impl Expected {
    fn new(volume: Volume, head: Vec<u64>) -> Self {
        let views = BTreeMap::from([(Layer::BASE, head)]);
        let stale = volume.retention.clone();
        Self {
            volume,
            views,
            unflushed: BTreeMap::new(),
            hidden: BTreeSet::new(),
            stale,
            uncommitted: Vec::new(),
            discards: 0,
        }
    }

    pub(super) fn is_live(&self) -> bool {
        self.volume.retention.head != Head::Deleted
    }
}

/// A family of volumes.
pub(super) struct Model {
    /// Blocks in use at the start of each extent.
    pub(super) window: u32,
    pub(super) volumes: BTreeMap<usize, Expected>,
    /// Values whose blocks were damaged on the device.
    pub(super) corrupted: BTreeSet<u64>,
    /// Whether the workload erases blocks. It also erases committed ones, so every resync must then compare everything.
    pub(super) has_erasures: bool,
    created: usize,
    writes: u64,
}

impl Model {
    pub(super) fn new(window: u32) -> Self {
        let first = Expected::new(Volume::new(0), vec![0; (EXTENTS * window) as usize]);
        Self {
            window,
            volumes: BTreeMap::from([(0, first)]),
            corrupted: BTreeSet::new(),
            has_erasures: false,
            created: 1,
            writes: 0,
        }
    }

    pub(super) fn get(&mut self, number: usize) -> &mut Expected {
        self.volumes.get_mut(&number).expect("the volume exists")
    }

    /// Returns a value that no block has had, and that identifies the volume.
    pub(super) fn new_value(&mut self, number: usize) -> u64 {
        self.writes += 1;
        (number as u64) << 32 | self.writes
    }

    /// Returns the positions of blocks in a view, as far as they are modeled.
    pub(super) fn positions(&self, index: u32, blocks: Blocks) -> std::ops::Range<usize> {
        (index * self.window + blocks.first()) as usize
            ..(index * self.window + blocks.end().min(self.window)) as usize
    }

    /// Returns what a block of the head would read as without the head's delta.
    pub(super) fn inherited(&self, number: usize, position: usize) -> u64 {
        let Expected { volume, views, .. } = &self.volumes[&number];
        let previous = views.range(..volume.head()).next_back().map(|(_, view)| view);
        let parent = volume.ancestors.first().and_then(|ancestor| {
            self.volumes
                .values()
                .find(|parent| parent.volume.shard == ancestor.shard)?
                .views
                .get(&ancestor.layer)
        });
        previous.or(parent).map_or(0, |view| view[position])
    }

    /// Takes, deletes, clones or reverts a snapshot, or deletes a volume. All changes must be durable.
    pub(super) fn administer(&mut self, random: &mut Random) {
        let number = *random.pick(&Vec::from_iter(self.volumes.keys().copied()));
        let live = self.volumes.values().filter(|other| other.is_live()).count();
        let has_space = self.volumes.len() < VOLUMES_MAX;
        let created = self.created;
        let expected = self.get(number);
        let snapshots =
            Vec::from_iter(expected.volume.retention.snapshots.difference(&expected.hidden).copied());
        let snapshot = (!snapshots.is_empty()).then(|| *random.pick(&snapshots));
        if random.one_in(3) {
            expected.stale = expected.volume.retention.clone();
        }
        let delete_head = |expected: &mut Expected| {
            if expected.is_live() {
                expected.views.remove(&expected.volume.head());
                expected.volume.retention.head = Head::Deleted;
            }
        };
        match (random.below(20), snapshot) {
            (0..8, Some(layer)) => {
                expected.hidden.insert(layer);
            }
            (choice @ 8..10, Some(layer)) if has_space => {
                let clone =
                    Expected::new(expected.volume.clone_at(layer, created), expected.views[&layer].clone());
                // A revert is a clone that replaces the head.
                if choice == 9 {
                    delete_head(expected);
                }
                self.volumes.insert(created, clone);
                self.created += 1;
            }
            (10, _) if live > 1 => delete_head(expected),
            _ if expected.is_live() && snapshots.len() < SNAPSHOTS_MAX => {
                let layer = expected.volume.snapshot();
                expected.views.insert(expected.volume.head(), expected.views[&layer].clone());
            }
            _ => {}
        }
    }

    /// Deletes all snapshots.
    pub(super) fn delete_snapshots(&mut self) {
        for expected in self.volumes.values_mut() {
            expected.hidden = expected.volume.retention.snapshots.clone();
        }
    }

    /// Drops the deleted snapshots that no clone needs, and returns the volumes that have no view left.
    pub(super) fn collect_garbage(&mut self) -> Vec<Volume> {
        let mut removed = Vec::new();
        // Clones have higher numbers than their ancestors.
        for number in Vec::from_iter(self.volumes.keys().rev().copied()) {
            let needed = Vec::from_iter(
                self.volumes.values().flat_map(|other| other.volume.ancestors.first()).copied(),
            );
            let Expected { volume, views, hidden, .. } = self.get(number);
            hidden.retain(|layer| {
                let is_needed =
                    needed.iter().any(|ancestor| ancestor.shard == volume.shard && ancestor.layer == *layer);
                if !is_needed {
                    volume.retention.snapshots.remove(layer);
                    views.remove(layer);
                }
                is_needed
            });
            if views.is_empty()
                && let Some(expected) = self.volumes.remove(&number)
            {
                removed.push(expected.volume);
            }
        }
        removed
    }

    /// Compares the result of a read with a view. Only damaged blocks may fail.
    pub(super) fn check_read(
        &self,
        number: usize,
        view: Layer,
        index: u32,
        blocks: Blocks,
        read: Result<Vec<u64>, LaneError>,
    ) -> Outcome {
        let expected = &self.volumes[&number].views[&view][self.positions(index, blocks)];
        let is_damaged = |block: &u32| self.corrupted.contains(&expected[(block - blocks.first()) as usize]);
        let is_correct = match &read {
            Ok(values) => values == expected,
            Err(LaneError::Mismatch { blocks, .. } | LaneError::InheritedMismatch { blocks, .. }) => {
                blocks.iter().all(is_damaged)
            }
            Err(_) => false,
        };
        ensure!(
            is_correct,
            "volume {number} view {view} at {index}:{blocks} read {read:x?}, expected {expected:x?}"
        );
        Ok(())
    }

    /// Checks that a takeover finds all extents before it has loaded anything (SNAPSHOTS L16).
    pub(super) async fn check_listings(&self, lane: &SimLane) -> Outcome {
        for (number, Expected { volume, views, .. }) in &self.volumes {
            let listings = Vec::from_iter(views.keys().map(|view| lane.view_extents(volume.shard, *view)));
            for (&view, listed) in views.keys().zip(listings) {
                let listed = Vec::from_iter(listed?.iter().map(|extent| extent.index));
                for extent in lane.delta_extents(volume.shard, Delta::through(view)).await? {
                    ensure!(listed.contains(&extent.index), "view {view} of {number} omits {extent:?}");
                }
            }
        }
        Ok(())
    }

    /// Reads every view in full.
    pub(super) async fn check_views(&self, lane: &SimLane) -> Outcome {
        for (&number, Expected { volume, views, .. }) in &self.volumes {
            for &view in views.keys() {
                for (index, blocks) in
                    (0..EXTENTS).flat_map(|index| chunks(self.window).map(move |blocks| (index, blocks)))
                {
                    self.check_read(
                        number,
                        view,
                        index,
                        blocks,
                        volume.read(lane, view, index, blocks).await,
                    )?;
                }
            }
        }
        Ok(())
    }

    /// Adds the blocks of homes that have no data. They count for the views before the first that changes them.
    async fn add_holes(&self, lane: &SimLane, number: usize, usage: &mut [ViewUsage]) -> Outcome {
        let Expected { volume, views, .. } = &self.volumes[&number];
        let Some(oldest) = views.values().next() else { return Ok(()) };
        for home in lane.extents(lane.slot(volume.shard).ok_or("missing shard")?) {
            let mut ends = [views.len(); EXTENT_BLOCKS as usize];
            for (view, &layer) in views.keys().enumerate().skip(1).rev() {
                for blocks in lane.changed_ranges(volume.shard, volume.delta(layer), home.index).await? {
                    ends[blocks.first() as usize..blocks.end() as usize].fill(view);
                }
            }
            let values = &oldest[self.positions(home.index.0, Blocks::ALL)];
            for (block, end) in ends.into_iter().enumerate() {
                match &mut usage[..end] {
                    _ if values.get(block).is_some_and(|value| is_written_by(*value, number)) => {}
                    [only] => only.exclusive += 1,
                    views => {
                        for view in views {
                            view.shared += 1;
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Checks the changed ranges and the space accounting, and that reclamation has left no unused data.
    pub(super) async fn check_inventory(&self, lane: &SimLane) -> Outcome {
        for (&number, Expected { volume, views, discards, .. }) in &self.volumes {
            let mut usage = Vec::new();
            let mut redirected = 0;
            for (&layer, view) in views {
                let own = view.iter().enumerate().filter(|(_, value)| is_written_by(**value, number));
                let sharing = own.map(|(position, value)| {
                    views.values().filter(|other| other[position] == *value).count()
                });
                let exclusive = sharing.clone().filter(|views| *views == 1).count() as u64;
                let all = sharing.count() as u64;
                usage.push(ViewUsage { layer, exclusive, shared: all - exclusive });
                let Some((_, previous)) = views.range(..layer).next_back() else { continue };
                let mut reported = BTreeSet::new();
                for index in 0..EXTENTS {
                    let ranges =
                        lane.changed_ranges(volume.shard, volume.delta(layer), ExtentIndex(index)).await?;
                    reported.extend(ranges.into_iter().flat_map(|blocks| self.positions(index, blocks)));
                }
                for (position, (old, new)) in previous.iter().zip(view).enumerate() {
                    let is_reported = reported.contains(&position);
                    ensure!(
                        is_reported == (old != new) || is_reported && *new == 0,
                        "wrong change at {position} of {layer}"
                    );
                    redirected += u64::from(old != new && *new != 0);
                }
            }
            self.add_holes(lane, number, &mut usage).await?;
            let found = lane.view_usage(volume.shard, &volume.retention).await?;
            ensure!(found == usage, "volume {number} has usage {found:?}, expected {usage:?}");
            let slot = lane.slot(volume.shard).ok_or("missing shard")?;
            if !volume.ancestors.is_empty()
                && let Some(oldest) = views.values().next()
            {
                // A clone keeps the blocks of sparse extents in cells.
                let sparse =
                    (0..EXTENTS).filter(|index| lane.extents(slot).iter().all(|home| home.index.0 != *index));
                let positions = sparse.flat_map(|index| self.positions(index, Blocks::ALL));
                redirected +=
                    positions.filter(|position| is_written_by(oldest[*position], number)).count() as u64;
            }
            let cells = lane.pack_usage(slot);
            let range = redirected..=redirected + discards;
            ensure!(
                range.contains(&cells.used_cells),
                "volume {number} has {cells:?}, expected {range:?} used cells"
            );
            let tolerated = 1012 + (cells.used_cells + cells.free_cells) / 10;
            ensure!(
                cells.free_cells <= tolerated && cells.packs <= cells.used_cells,
                "volume {number} wastes {cells:?}"
            );
        }
        Ok(())
    }
}
