//! Checkpoints write dirty metadata so that the journal tail can advance (PROTOCOL S4, S10, S15).
//!
//! 1. Write dirty checksum pages, then dirty table pages.
//! 2. Carry uncommitted records forward to the journal head (S1).
//! 3. Flush, making this metadata and the data it describes durable.
//! 4. Write the root and flush again.
//! 5. Advance the tail.
//! 6. If stray checksum pages split the I/O of a busy slab, move them to the other slot and write another root.
//!
//! Pages and roots alternate between two slots, so the device always has one complete checkpoint.

use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Buffer, Bug, World};

use super::journal::SpaceClass;
use super::tables::{OpenState, Uncommitted, UncommittedKind};
use super::types::{LaneError, ShardSlot};
use super::{Inner, TICK, retry, try_for_each_concurrent};
use crate::format::layout::ENTRIES_PER_PAGE;
use crate::format::{
    BlockLocation, ChangeSubject, Entry, Extent, Record, Root, Slab, SlabEntry, Slot, table,
};

/// Maximum concurrent metadata I/Os: bounds memory use while keeping the device busy.
pub(super) const PAGES_IN_FLIGHT: usize = 16;

/// Delay after a checkpoint that did not advance the tail.
const BACKOFF: Duration = Duration::from_millis(10);

/// Up to this many extents (128 GiB) stay open until two checkpoints have passed without a write, so that a light load
/// does not keep reopening them.
pub(super) const LINGERING_EXTENTS: usize = 32_768;

/// Cost of reading and verifying a journal block during replay, in units of one checksum update.
const REPLAY_COST_PER_BLOCK: u64 = 16;

/// Replay cost below which a checkpoint is not worthwhile: about a tenth of a second.
const REPLAY_COST_MIN: u64 = 1 << 19;

/// Replay cost per dirty page at which a checkpoint starts. With full journal blocks, ten writes then share a page.
const REPLAY_COST_PER_PAGE: u64 = 12;

/// Slabs searched for idle extents between two yields.
const SLABS_PER_YIELD: usize = 32;

/// Selects the extents to close.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CloseExtents {
    /// Extents that were not written for [`super::LaneConfig::close_after`].
    Idle,
    /// All idle extents, at shutdown.
    All,
}

impl<W: World> Inner<W> {
    /// Writes checkpoints as they become due, until the lane closes or stops.
    pub(super) async fn checkpoint_loop(self: Rc<Self>) {
        loop {
            while !self.closing.get() && self.journal.check().is_ok() && !self.is_checkpoint_due() {
                self.journal.checkpoint_due.notified().await;
            }
            if self.closing.get() || self.journal.check().is_err() {
                return;
            }
            let before = self.journal.tail();
            if let Err(error) = self.checkpoint(CloseExtents::Idle).await {
                self.journal.stop(&error.to_string());
                return;
            }
            if self.is_checkpoint_due() && self.journal.tail() == before {
                // No progress: in-flight or uncommitted records pin the tail.
                self.world.sleep(BACKOFF).await;
            }
        }
    }

    fn is_checkpoint_due(&self) -> bool {
        self.journal.is_checkpoint_due()
            || self.cache.borrow().is_checkpoint_due()
            || self.checkpoint_requested.get()
            || self.is_replay_long()
    }

    /// Returns whether a checkpoint is cheap compared with the replay that it would save after a crash (PROTOCOL S15).
    pub(super) fn is_replay_long(&self) -> bool {
        let cache = self.cache.borrow();
        let cost = cache.updates + self.journal.used() * REPLAY_COST_PER_BLOCK;
        cost >= REPLAY_COST_MIN.max(cache.dirty_pages as u64 * REPLAY_COST_PER_PAGE)
    }

    pub(super) fn request_checkpoint(&self) {
        self.checkpoint_requested.set(true);
        self.journal.checkpoint_due.notify_one();
    }

    /// Writes one checkpoint.
    pub(super) async fn checkpoint(self: &Rc<Self>, close: CloseExtents) -> Result<(), LaneError> {
        self.checkpoint_requested.set(false);
        self.cache.borrow_mut().updates = 0;
        let target = self.journal.next_tail();
        let dirty = self.cache.borrow().dirty();
        self.write_checksum_pages(&dirty).await?;
        self.close_extents(close).await;
        if self.world.bug(Bug::RootBeforePages) {
            self.write_root(target.0, target.1).await?;
        }
        self.write_table_pages().await?;
        let (tail, first_record) = match self.world.bug(Bug::TailPassesUncommitted) {
            true => target,
            false => self.carry_forward(target).await?,
        };
        self.write_root(tail, first_record).await?;
        self.checkpoints.set(self.checkpoints.get() + 1);
        self.checkpoint_ticks.update(|[_, last]| [last, self.ticks.get()]);
        self.journal.move_tail(tail);
        let strays = self.stray_pages(&dirty);
        if !strays.is_empty() && !self.closing.get() {
            self.write_checksum_pages(&strays).await?;
            self.write_table_pages().await?;
            self.write_root(tail, first_record).await?;
        }
        Ok(())
    }

    pub(super) async fn write_metadata(&self, address: u64, buffer: W::Buffer) -> Result<(), LaneError> {
        self.metadata_writes.set(self.metadata_writes.get() + 1);
        Ok(retry::write(&self.world, &self.disk, address, &buffer.freeze()).await?)
    }

    /// Closes the idle extents selected by `close`. Their data is flushed before the root references a table that marks
    /// them closed (PROTOCOL S6), and each close record follows all of the extent's write records.
    pub(super) async fn close_extents(&self, close: CloseExtents) {
        if self.tables.borrow().open_extents == 0 {
            return;
        }
        let idle_ticks = self.config.close_after.as_millis().div_ceil(TICK.as_millis()) as u64;
        let is_due = |extent: &Extent| {
            let tables = self.tables.borrow();
            // The slab may have been released during a yield.
            let info = tables.owns(*extent).then(|| tables.info(*extent));
            let Some(info) = info.filter(|info| info.is_idle()) else { return false };
            let lingers =
                tables.open_extents <= LINGERING_EXTENTS && info.last_write > self.checkpoint_ticks.get()[0];
            close == CloseExtents::All || (self.ticks.get() - info.last_write >= idle_ticks && !lingers)
        };
        let slabs: Vec<Slab> = self.tables.borrow().slabs.iter().map(|(slab, _)| slab).collect();
        for slabs in slabs.chunks(SLABS_PER_YIELD) {
            for extent in slabs.iter().flat_map(|slab| self.site.layout.extents_of(*slab)).filter(is_due) {
                // A checkpoint must not wait for journal space, which only it can free. A later call closes the rest.
                if !self.journal.has_space(SpaceClass::Reserve) {
                    return;
                }
                self.tables.borrow_mut().set_open(extent, OpenState::Closed);
                self.journal.append(&Record::Close { extent }).done();
            }
            self.world.yield_now().await;
        }
    }

    async fn write_table_pages(&self) -> Result<(), LaneError> {
        let dirty: Vec<(Slab, u32)> = {
            let tables = self.tables.borrow();
            let pages = tables.slabs.iter().flat_map(|(slab, state)| {
                let dirty = (0u32..).zip(&state.dirty).filter(|(_, dirty)| **dirty);
                dirty.map(move |(page, _)| (slab, page))
            });
            pages.collect()
        };
        try_for_each_concurrent(&dirty, PAGES_IN_FLIGHT, async |(slab, page): &(Slab, u32)| {
            self.write_table_page(*slab, *page).await
        })
        .await
    }

    async fn write_table_page(&self, slab: Slab, page: u32) -> Result<(), LaneError> {
        let mut buffer = self.world.spare_buffer(1);
        let (address, image) = {
            let mut tables = self.tables.borrow_mut();
            let Some(state) = tables.slabs.get_mut(slab) else { return Ok(()) };
            state.dirty[page as usize] = false;
            state.writing += 1;
            let generation = state.pages[page as usize].map_or(0, |old| old.generation) + 1;
            let address = self.site.layout.slab(slab).table_page(page, Slot::of(generation));
            let entries: Vec<_> = state
                .extents
                .chunks(ENTRIES_PER_PAGE as usize)
                .nth(page as usize)
                .map(|infos| infos.iter().map(|info| self.entry(info)).collect())
                .unwrap_or_default();
            let location = BlockLocation { device: self.site.device, address };
            (address, table::encode_page(&mut buffer, location, generation, (slab, page), &entries))
        };
        self.write_metadata(address, buffer).await?;
        if let Some(state) = self.tables.borrow_mut().slabs.get_mut(slab) {
            state.pages[page as usize] = Some(image);
            state.writing -= 1;
        }
        Ok(())
    }

    /// Builds an extent's table entry. It includes the open flag because the tail will pass the open record (PROTOCOL
    /// S15).
    fn entry(&self, info: &super::tables::ExtentInfo) -> Entry {
        let mut entry = info.entry();
        if self.world.bug(Bug::DropOpenWithTail)
            && let Some(allocation) = &mut entry.allocation
        {
            allocation.open = false;
        }
        entry
    }

    /// Re-appends uncommitted records at the journal head so that the tail can pass them (PROTOCOL S1). Returns the new
    /// tail and its first record number, as close to `target` as journal space allows.
    async fn carry_forward(&self, target: (u64, u64)) -> Result<(u64, u64), LaneError> {
        let slots = self.tables.borrow().slots();
        let mut sizes: Vec<(u64, usize)> = {
            let tables = self.tables.borrow();
            let old = tables.shards.values().flat_map(|shard| &shard.uncommitted);
            old.filter(|old| old.record < target.1)
                .map(|old| (old.record, carried(old).encoded_bytes()))
                .collect()
        };
        sizes.sort_unstable();
        let (tail, first_record) = self.journal.reachable_tail(target, &sizes);
        let mut newest = None;
        for slot in slots {
            // No await in this loop, so the free space and the set of records stay as computed above.
            let mut index = 0;
            while let Some(old) = self.uncommitted(slot, index) {
                if old.record < first_record {
                    let ticket = self.journal.append(&carried(&old));
                    ticket.done();
                    let mut tables = self.tables.borrow_mut();
                    let shard = tables.shards.get_mut(&slot);
                    if let Some(old) = shard.and_then(|shard| shard.uncommitted.get_mut(index)) {
                        old.record = ticket.record;
                    }
                    newest = Some(ticket);
                }
                index += 1;
            }
        }
        if let Some(ticket) = newest {
            self.journal.wait_durable(&ticket).await?;
        }
        Ok((tail, first_record))
    }

    /// Returns a shard's uncommitted record at `index`.
    fn uncommitted(&self, slot: ShardSlot, index: usize) -> Option<Uncommitted> {
        self.tables.borrow().shards.get(&slot)?.uncommitted.get(index).cloned()
    }

    async fn write_root(&self, tail: u64, first_record: u64) -> Result<(), LaneError> {
        let generation = self.root_generation.get() + 1;
        let root = {
            let tables = self.tables.borrow();
            let slabs = tables.slabs.iter().map(|(slab, state)| SlabEntry {
                slab,
                owner_generation: state.generation,
                pages: state.pages.clone(),
            });
            let shards = tables.slots().into_iter().map(|slot| tables.shards[&slot].entry(slot));
            Root {
                generation,
                lane: self.site.lane,
                incarnation: self.journal.incarnation_from(tail),
                tail,
                first_record,
                // Durable with the flush below.
                acked_through: self.journal.written_through(),
                slabs: slabs.collect(),
                shards: shards.collect(),
            }
        };
        let image = root
            .encode(&self.site.layout, self.site.device)
            .map_err(|error| LaneError::Stopped(format!("failed to encode root: {error}")))?;
        let chunk = W::MAX_BUFFER_BLOCKS * BLOCK_BYTES;
        let parts: Vec<(u64, &[u8])> = image
            .body
            .chunks(chunk)
            .enumerate()
            .map(|(index, part)| (image.slot.first + 1 + (index * W::MAX_BUFFER_BLOCKS) as u64, part))
            .collect();
        try_for_each_concurrent(&parts, PAGES_IN_FLIGHT, async |(address, part): &(u64, &[u8])| {
            let mut buffer = self.world.spare_buffer(part.len().div_ceil(BLOCK_BYTES));
            buffer[..part.len()].copy_from_slice(part);
            buffer[part.len()..].fill(0);
            self.write_metadata(*address, buffer).await
        })
        .await?;
        // PROTOCOL S4, S6: the referenced pages, their data and the carried records must be durable before the root.
        if !self.world.bug(Bug::CloseBeforeDataDurable) {
            self.flush().await?;
        }
        let mut buffer = self.world.spare_buffer(1);
        buffer.copy_from_slice(&image.first);
        self.write_metadata(image.slot.first, buffer).await?;
        self.flush().await?;
        self.root_generation.set(generation);
        Ok(())
    }
}

/// Builds the carried-forward copy of a record.
fn carried(old: &Uncommitted) -> Record<'_> {
    let subject = ChangeSubject { carried: true, ..old.subject };
    match &old.kind {
        UncommittedKind::Write { blocks, checksums } => {
            Record::Write { subject, blocks: *blocks, checksums: checksums[..].into() }
        }
        UncommittedKind::Zero { blocks } => Record::Zero { subject, blocks: *blocks },
        UncommittedKind::Free => Record::Free { subject },
        UncommittedKind::Empty => {
            Record::Empty { shard: subject.shard, version: subject.version, carried: true }
        }
    }
}
