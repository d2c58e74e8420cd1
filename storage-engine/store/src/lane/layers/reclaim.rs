//! Frees the space of deleted snapshots, without changing what any remaining view reads (SNAPSHOTS L8-L11).
//!
//! Reclamation works in steps on one logical extent. A step copies some blocks, waits until they have landed, and then
//! releases cells:
//!
//! - Versions that are hidden within their delta, or that no view sees, are released.
//! - The base delta is *folded* into the homes, whose blocks it hides.
//! - If many cells are free, the emptiest pack is *drained* into the others.
//!
//! Each step starts from the index alone, so there is no progress to persist and nothing to resume after a crash.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::{Buffer, Bug, World};
use futures_util::future::join_all;

use super::placement::{Mark, redirect};
use super::{Layers, logical_extent};
use crate::checksum::{Checksum, Checksummer};
use crate::format::pack::PACK_CELLS;
use crate::format::shard::{Origin, ShardSlot, ShardStage};
use crate::format::{Tag, TagKind};
use crate::ids::{Blocks, Delta, EXTENT_BLOCKS, ExtentId, ExtentIndex, Layer, ShardId, Version};
use crate::lane::damage::ShardCondition;
use crate::lane::journal::SpaceClass;
use crate::lane::layer_index::entry::{Entry, Location, PerBlock};
use crate::lane::layer_types::{Head, Lineage, Reclaimed, Retention};
use crate::lane::tables::extents::ExtentState;
use crate::lane::tasks::POLL_INTERVAL;
use crate::lane::types::{Change, LaneError, Write};

/// Blocks that one step copies (128 KiB), which bounds the delay of host writes. Fits a buffer of every [`World`].
const MOVES_PER_STEP: usize = 32;

/// Packs are drained while the free cells exceed one pack plus this share of all cells. Emptying a pack then copies at
/// most nine cells for each cell that it returns.
const FREE_PERCENT_MAX: u64 = 10;

/// Cells of an extent from which a clone gets a home for them, which thus takes at most twice their space.
const CLONE_HOME_CELLS_MIN: usize = EXTENT_BLOCKS as usize / 2;

/// One run of [`Lane::reclaim`].
///
/// [`Lane::reclaim`]: crate::lane::Lane::reclaim
struct Reclaimer<'a, W: World> {
    layers: &'a Layers<W>,
    shard: ShardId,
    retention: &'a Retention,
    /// Cells that could not be read or verified.
    corrupt: BTreeSet<Location>,
    /// Whether a step left work because the shard was unavailable or could not be written.
    has_waited: bool,
    result: Reclaimed,
}

/// The entries of a logical extent, by what a step does with them.
#[derive(Default)]
struct Plan {
    /// No view sees these.
    dead: Vec<Entry>,
    /// Visible data of the base delta, in block order.
    base_data: Vec<Entry>,
    /// Zero ranges of the base delta, and the blocks for which one of them is the newest version.
    base_ranges: Vec<Entry>,
    base_zeroes: Vec<Blocks>,
    /// Visible entries of the other deltas.
    others: Vec<Entry>,
}

/// The changes that a step makes, in their order.
#[derive(Default)]
struct Actions {
    /// Data to copy, with its new location. What has been copied is released too.
    moves: Vec<(Entry, Location)>,
    /// Placements that must precede the releases.
    marks: Vec<Mark>,
    released: Vec<Entry>,
}

impl Actions {
    /// Moves an entry of the logical extent `index` to another cell.
    fn relocate(&mut self, index: ExtentIndex, entry: Entry, cell: Location) {
        if entry.kind == TagKind::Data {
            self.moves.push((entry, cell));
        } else {
            self.marks.push(Mark::cell(cell, entry.tag(index)));
            self.released.push(entry);
        }
    }
}

/// Announces a step to exports, and reserves the drained pack, until dropped.
struct StepGuard<'a, W: World> {
    layers: &'a Layers<W>,
    slot: ShardSlot,
}

impl<'a, W: World> StepGuard<'a, W> {
    fn new(layers: &'a Layers<W>, shard: ShardId, slot: ShardSlot, draining: Option<ExtentIndex>) -> Self {
        debug_assert!(layers.shards.import_lock().is_locked(), "a step excludes imports and deletions");
        debug_assert!(layers.reclaiming.get().is_none(), "one step runs at a time");
        debug_assert!(!layers.exports.is_exporting(slot), "no step starts during an export");
        layers.reclaiming.set(Some(shard));
        if let Some(index) = layers.index.cells_mut().get_mut(slot) {
            index.packs.draining = draining;
        }
        Self { layers, slot }
    }
}

impl<W: World> Drop for StepGuard<'_, W> {
    fn drop(&mut self) {
        self.layers.reclaiming.set(None);
        if let Some(index) = self.layers.index.cells_mut().get_mut(self.slot) {
            index.packs.draining = None;
        }
    }
}

impl<W: World> Layers<W> {
    /// Implements [`crate::lane::Lane::reclaim`].
    pub(in crate::lane) async fn reclaim(
        &self,
        shard: ShardId,
        retention: &Retention,
        mut pace: impl AsyncFnMut(u64),
    ) -> Result<Reclaimed, LaneError> {
        self.journal.wait_for_recovery_result().await?;
        let mut reclaimer = Reclaimer {
            layers: self,
            shard,
            retention,
            corrupt: BTreeSet::new(),
            has_waited: false,
            result: Reclaimed::default(),
        };
        let slot = self.index.require_shard(shard)?;
        self.record_retention(slot, retention);
        self.set_lineage(slot, retention.lineage);
        if self.damage.condition(shard) == ShardCondition::Damaged {
            Box::pin(self.forget_hidden_damage(shard, retention)).await?;
        }
        if !reclaimer.begin()? {
            return Ok(reclaimer.result);
        }
        self.index.load_index(self.index.require_shard(shard)?).await?;
        let extents = self.index.cells().extents(self.index.require_shard(shard)?);
        reclaimer.pass(extents, None, &mut pace).await?;
        let mut drained = BTreeSet::new();
        while let Some(pack) = reclaimer.pack_to_drain(&drained)? {
            drained.insert(pack);
            self.index.load_index(self.index.require_shard(shard)?).await?;
            let extent = self.tables.borrow().find(ExtentId { segment: shard.segment, index: pack });
            let extents =
                BTreeSet::from_iter(extent.into_iter().flat_map(|extent| self.index.extents_in(extent)));
            reclaimer.pass(extents, Some(pack), &mut pace).await?;
        }
        reclaimer.finish()
    }

    /// Waits for a step that began before the shard's export. No further step starts during the export.
    pub(in crate::lane) async fn wait_for_reclaim_step(&self, shard: ShardId) -> Result<(), LaneError> {
        while self.reclaiming.get() == Some(shard) {
            self.journal.check()?;
            self.device.world.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Forgets the uncertainty that no view in `retention` can see any more. A deleted snapshot may have been the only
    /// view of an uncertain block, which no read would then ever repair.
    async fn forget_hidden_damage(&self, shard: ShardId, retention: &Retention) -> Result<(), LaneError> {
        if retention.head == Head::Deleted
            && let Some(&last) = retention.snapshots.last()
        {
            self.damage.limit_damaged_layers(shard, last);
        }
        let extents = self.damage.damaged_extents(shard);
        let Some(extents) = extents else { return Ok(()) };
        for index in extents {
            for delta in retention.deltas() {
                if !self.damage.has_uncertain_blocks(shard, index, delta) {
                    continue;
                }
                let checksums = self.delta_checksums(shard, delta, index).await?;
                let mut first = 0;
                for run in checksums.chunk_by(|a, b| (*a == Checksum::LOST) == (*b == Checksum::LOST)) {
                    let count = run.len() as u32;
                    if run[0] != Checksum::LOST
                        && let Some(certain) = Blocks::new(first, count)
                    {
                        self.damage.mark_repaired(shard, Some(delta), index, certain).await?;
                    }
                    first += count;
                }
            }
        }
        Ok(())
    }
}

impl<W: World> Reclaimer<'_, W> {
    /// Returns false if the previous run has shown that this one would do nothing. That keeps idle shards unloaded.
    fn begin(&self) -> Result<bool, LaneError> {
        let slot = self.layers.index.require_shard(self.shard)?;
        let mut index = self.layers.index.cells_mut();
        let Some(last) = index.get_mut(slot).map(|index| &mut index.last_reclaim) else { return Ok(true) };
        let is_due = std::mem::take(&mut last.is_outdated)
            || last.idle_for.as_ref() != Some(self.retention)
            || self.layers.damage.condition(self.shard) != ShardCondition::Intact;
        if is_due {
            last.idle_for = None;
        }
        Ok(is_due)
    }

    /// Records what the run has established, and returns its result.
    fn finish(self) -> Result<Reclaimed, LaneError> {
        let slot = self.layers.index.require_shard(self.shard)?;
        let mut result = Reclaimed { corrupt_blocks: self.corrupt.len() as u64, ..self.result };
        if let Some(index) = self.layers.index.cells_mut().get_mut(slot) {
            // No takeover has seen this damage, so only a scrub will repair it.
            if self.layers.damage.condition(self.shard) != ShardCondition::Intact {
                result.corrupt_blocks += index.lost_maps;
            }
            if let Head::Live(head) = self.retention.head
                && !self.has_waited
            {
                index.last_reclaim.head = self.retention.delta_of(head);
            }
            let was_idle = result == Reclaimed::default() && !self.has_waited;
            index.last_reclaim.idle_for = was_idle.then(|| self.retention.clone());
        }
        Ok(result)
    }

    /// Processes logical extents, then frees the packs that are empty.
    async fn pass(
        &mut self,
        extents: impl IntoIterator<Item = ExtentIndex>,
        draining: Option<ExtentIndex>,
        pace: &mut impl AsyncFnMut(u64),
    ) -> Result<(), LaneError> {
        for index in extents {
            // Enough for every block, but bounded even if the host keeps writing.
            for _ in 0..=Blocks::ALL.count() as usize / MOVES_PER_STEP {
                let moved_before = self.result.moved_blocks;
                let released_before = self.result.released_cells;
                let corrupt_before = self.corrupt.len();
                self.step(index, draining).await?;
                let has_progressed = self.result.moved_blocks != moved_before
                    || self.result.released_cells != released_before
                    || self.corrupt.len() != corrupt_before;
                if !has_progressed {
                    break;
                }
                pace(self.result.moved_blocks - moved_before).await;
            }
            self.layers.device.world.yield_now().await;
        }
        while self.free_empty_pack().await? {}
        Ok(())
    }

    /// Returns the slot of the shard, or `None` if it is being exported. A damaged shard must wait too, because folding
    /// would move repaired blocks to layers that are still uncertain (PROTOCOL S22).
    fn available_slot(&mut self) -> Result<Option<ShardSlot>, LaneError> {
        let slot = self.layers.index.require_shard(self.shard)?;
        let is_moving = self.layers.exports.is_exporting(slot)
            || self.layers.shards.stage(self.shard) != Some(ShardStage::Live);
        let must_wait = is_moving || self.layers.damage.condition(self.shard) != ShardCondition::Intact;
        self.has_waited |= must_wait;
        self.result.is_deferred |= must_wait;
        Ok((!must_wait).then_some(slot))
    }

    fn change(&self, slot: ShardSlot, index: ExtentIndex) -> Change {
        let extent = ExtentId { segment: self.shard.segment, index };
        Change { shard: slot, extent, version: Version::ZERO, origin: Origin::Copy }
    }

    async fn free_empty_pack(&mut self) -> Result<bool, LaneError> {
        let layers = self.layers;
        let _serial = layers.shards.import_lock().lock().await;
        // With space in the journal, the pack leaves the index before any write can reserve a cell in it.
        layers.journal.wait_for_space(SpaceClass::Reserve).await?;
        let Some(slot) = self.available_slot()? else { return Ok(false) };
        let empty = layers.index.cells().get(slot).and_then(|index| {
            let tables = layers.tables.borrow();
            let empty = index.packs.iter().filter(|(_, free)| *free == PACK_CELLS);
            empty.map(|(pack, _)| self.change(slot, pack)).find(|pack| {
                tables
                    .find(pack.extent)
                    .is_some_and(|extent| tables.info(extent).state == ExtentState::Allocated)
            })
        });
        let Some(pack) = empty else { return Ok(false) };
        debug_assert!(
            layers
                .tables
                .borrow()
                .find(pack.extent)
                .is_some_and(|extent| layers.index.extents_in(extent).is_empty()),
            "a pack without used cells has no tags"
        );
        self.layers.free_unreported(pack).await?;
        self.result.freed_extents += 1;
        Ok(true)
    }

    fn pack_to_drain(&mut self, drained: &BTreeSet<ExtentIndex>) -> Result<Option<ExtentIndex>, LaneError> {
        let Some(slot) = self.available_slot()? else { return Ok(None) };
        let usage = self.layers.pack_usage(slot);
        let tolerated =
            u64::from(PACK_CELLS) + (usage.used_cells + usage.free_cells) * FREE_PERCENT_MAX / 100;
        if usage.free_cells <= tolerated {
            return Ok(None);
        }
        let index = self.layers.index.cells();
        let packs = index.get(slot).expect("a shard with free cells has an index").packs.iter();
        let emptiest = packs.max_by_key(|(pack, free)| (*free, *pack));
        Ok(emptiest.map(|(pack, _)| pack).filter(|pack| !drained.contains(pack)))
    }

    fn delta_of(&self, layer: Layer) -> Option<Delta> {
        match self.retention.head {
            Head::Live(head) if layer >= head && self.layers.device.world.bug(Bug::ReclaimUnknownLayers) => {
                Delta::new(self.retention.snapshots.last().copied(), Layer(u32::MAX))
            }
            _ => self.retention.delta_of(layer),
        }
    }

    fn plan(&self, slot: ShardSlot, index: ExtentIndex) -> Plan {
        let cells = self.layers.index.cells();
        let mut deltas: BTreeMap<_, Vec<Entry>> = BTreeMap::new();
        for entry in cells.entries(slot, index) {
            deltas.entry(self.delta_of(entry.layer)).or_default().push(entry);
        }
        let mut plan = Plan { dead: deltas.remove(&None).unwrap_or_default(), ..Plan::default() };
        for (delta, entries) in deltas {
            let Some(delta) = delta else { continue };
            for entry in entries {
                let newest = cells.newest(slot, index, delta, entry.blocks);
                // Zero ranges of one layer do not hide each other, because any of them may carry the newest version.
                let is_visible = |newest: &Option<Entry>| match entry.kind {
                    TagKind::Zero => {
                        newest.is_some_and(|newest| newest.layer == entry.layer && newest.kind == entry.kind)
                    }
                    _ => *newest == Some(entry),
                };
                let list = if !newest.iter().any(is_visible) {
                    &mut plan.dead
                } else if !delta.is_base() {
                    &mut plan.others
                } else if entry.kind == TagKind::Data {
                    &mut plan.base_data
                } else {
                    &mut plan.base_ranges
                };
                list.push(entry);
            }
            if delta.is_base() && !plan.base_ranges.is_empty() {
                let newest = Blocks::ALL.singles().zip(cells.newest(slot, index, delta, Blocks::ALL));
                let zeroes =
                    newest.filter(|(_, newest)| newest.is_some_and(|entry| entry.kind == TagKind::Zero));
                plan.base_zeroes = zeroes.map(|(block, _)| block).collect();
            }
        }
        plan.base_data.sort_by_key(|entry| entry.blocks.first());
        plan
    }

    async fn step(&mut self, index: ExtentIndex, draining: Option<ExtentIndex>) -> Result<(), LaneError> {
        let layers = self.layers;
        let _serial = layers.shards.import_lock().lock().await;
        let lock = layers.locks.lock(logical_extent(self.shard, index)?, Blocks::ALL).await;
        let _lock = (!layers.device.world.bug(Bug::ReclaimWithoutLock)).then_some(lock);
        let _pin = layers.index.pin_index(layers.index.require_shard(self.shard)?).await?;
        let Some(slot) = self.available_slot()? else { return Ok(()) };
        let _step = StepGuard::new(layers, self.shard, slot, draining);
        let mut plan = self.plan(slot, index);
        let change = self.change(slot, index);
        let mut actions = Actions { released: std::mem::take(&mut plan.dead), ..Actions::default() };
        let can_write = layers.allocator.require_log(change).await.is_ok();
        self.has_waited |= !can_write;
        if self.is_base_empty(change, &plan).await? {
            if layers.shards.contains(change.extent) {
                layers.free_unreported(change).await?;
                self.result.freed_extents += 1;
            }
            actions.released.append(&mut plan.base_ranges);
        } else if can_write && self.ensure_home(change, &plan).await? {
            self.fold_base(index, &mut plan, &mut actions);
        }
        let mut drained: Vec<_> = [plan.base_data, plan.base_ranges, plan.others].concat();
        drained.retain(|entry| {
            can_write && Some(entry.cell.index) == draining && !self.corrupt.contains(&entry.cell)
        });
        drained.truncate(MOVES_PER_STEP - actions.moves.len());
        let reservation = layers.try_reserve_cells(change, drained.len());
        for (entry, cell) in drained.into_iter().zip(reservation.iter().flat_map(|all| &all.cells)) {
            actions.relocate(index, entry, *cell);
        }
        debug_assert!(
            actions.moves.iter().all(|(_, target)| Some(target.index) != draining),
            "no cell moves into the pack that is being drained"
        );
        self.execute(change, actions).await
    }

    /// Transfers the base delta from `plan` to the actions that fold it into the home. Data beyond the limit of one
    /// step is left for the next.
    fn fold_base(&self, index: ExtentIndex, plan: &mut Plan, actions: &mut Actions) {
        let tag = Tag { kind: TagKind::Zero, layer: Layer::BASE, index, blocks: Blocks::ALL };
        for &blocks in &plan.base_zeroes {
            Mark { index, blocks, tag }.push_to(&mut actions.marks);
        }
        actions.released.append(&mut plan.base_ranges);
        let intact = plan.base_data.drain(..).filter(|entry| !self.corrupt.contains(&entry.cell));
        let home = |entry: Entry| (entry, Location { index, block: entry.blocks.first() });
        actions.moves.extend(intact.map(home).take(MOVES_PER_STEP));
    }

    /// Copies data, waits until it has landed, and then releases cells. The caller holds the locks of a step.
    async fn execute(&mut self, change: Change, actions: Actions) -> Result<(), LaneError> {
        let layers = self.layers;
        let Actions { moves, mut marks, mut released } = actions;
        debug_assert!(moves.len() <= MOVES_PER_STEP, "the blocks of a step fit in one buffer");
        released.extend(self.copy(change, &moves).await?);
        if released.is_empty() {
            return Ok(());
        }
        // SNAPSHOTS L9: this covers the copies, and the host's writes that hide the dead versions.
        if !layers.device.world.bug(Bug::ReclaimBeforeLanded) {
            layers.journal_sync.settle().await?;
        }
        let ranges = released.iter().filter(|entry| entry.kind == TagKind::Zero);
        layers.place_marks(self.with_version_of(change, ranges), &marks).await?;
        self.result.released_cells += released.len() as u64;
        marks.clear();
        debug_assert!(
            released.iter().all(|entry| !layers.is_free_cell(change, entry.cell)),
            "no update has changed the extent during the step"
        );
        Mark::push_releases(released, &mut marks);
        layers.place_marks(change, &marks).await
    }

    /// Returns whether the base delta has zero ranges and reads the same without them and without the home.
    async fn is_base_empty(&self, change: Change, plan: &Plan) -> Result<bool, LaneError> {
        if self.retention.lineage == Lineage::Clone
            || plan.base_ranges.is_empty()
            || !plan.base_data.is_empty()
        {
            return Ok(false);
        }
        let mut home = self.layers.reader.checksums(change.extent).await?;
        for blocks in &plan.base_zeroes {
            home[blocks.indices()].fill(Checksum::ZERO);
        }
        Ok(!home.iter().any(|checksum| checksum.has_data()))
    }

    /// Allocates the home if there is enough data to fold. Returns whether it exists.
    async fn ensure_home(&mut self, change: Change, plan: &Plan) -> Result<bool, LaneError> {
        let cells_min = if self.retention.lineage == Lineage::Clone { CLONE_HOME_CELLS_MIN } else { 1 };
        if self.layers.shards.contains(change.extent) || plan.base_data.len() < cells_min {
            return Ok(self.layers.shards.contains(change.extent));
        }
        if self.layers.allocator.has_free_extent() {
            match self.layers.allocator.ensure_allocated(change).await {
                Ok(_) => return Ok(true),
                Err(LaneError::NoSpace { .. } | LaneError::Full(_)) => {}
                Err(error) => return Err(error),
            }
        }
        self.result.is_deferred = true;
        Ok(false)
    }

    /// Gives `change` the newest version of the packs of `entries`, so that resync still finds them after a move.
    fn with_version_of<'e>(&self, change: Change, entries: impl Iterator<Item = &'e Entry>) -> Change {
        let tables = self.layers.tables.borrow();
        let packs = entries.filter_map(|entry| tables.find(redirect(change, entry.cell.index).extent));
        Change { version: packs.map(|pack| tables.info(pack).last).max().unwrap_or(Version::ZERO), ..change }
    }

    /// Copies data entries to new locations, and returns those that were copied.
    async fn copy(&mut self, change: Change, moves: &[(Entry, Location)]) -> Result<Vec<Entry>, LaneError> {
        let runs = moves.chunk_by(|(a, _), (b, _)| a.layer == b.layer && a.blocks.end() == b.blocks.first());
        let results = join_all(runs.clone().map(|run| self.copy_run(change, run))).await;
        let mut copied = Vec::new();
        for (run, corrupt) in runs.zip(results) {
            let entries = run.iter().map(|(entry, _)| *entry);
            let corrupt = corrupt?;
            if corrupt.is_empty() {
                copied.extend(entries);
            } else {
                // The next step copies the rest of the run.
                let entries = entries.filter(|entry| corrupt.contains(&entry.blocks.first()));
                self.corrupt.extend(entries.map(|entry| entry.cell));
            }
        }
        self.result.moved_blocks += copied.len() as u64;
        Ok(copied)
    }

    /// Copies consecutive blocks of one layer with their checksums. If any is corrupt, copies none and returns the
    /// corrupt ones (SNAPSHOTS L11).
    async fn copy_run(&self, change: Change, run: &[(Entry, Location)]) -> Result<Vec<u32>, LaneError> {
        let layers = self.layers;
        let index = change.extent.index;
        let (Entry { layer, blocks, .. }, _) = run[0];
        let blocks = Location { index, block: blocks.first() }.blocks(run.len());
        let all = || (blocks.first()..blocks.end()).collect();
        let mut read = match self.layers.read_delta(self.shard, Delta::single(layer), index, blocks).await {
            Err(LaneError::Disk(_)) => return Ok(all()),
            result => result?,
        };
        let Some(buffer) = read.buffer else { return Ok(all()) };
        if layers.device.world.bug(Bug::ReclaimCorruptBlock) {
            read.checksums = Checksummer::new(change.extent).checksums(blocks.first(), &buffer).collect();
        } else if !read.corrupt.is_empty() {
            return Ok(read.corrupt);
        }
        let change = self.with_version_of(change, run.iter().map(|(entry, _)| entry));
        let write = Write { change, blocks, checksums: &read.checksums, data: &buffer.freeze() };
        let targets: PerBlock<_> = run.iter().map(|(_, target)| (*target, layer)).collect();
        layers.scatter(&write, &targets).await?;
        Ok(Vec::new())
    }
}
