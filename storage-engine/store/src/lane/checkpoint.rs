//! Checkpoints write dirty metadata so that the journal tail can advance (PROTOCOL S4, S10).
//!
//! 1. Wait for the write-back of logged data. Write dirty checksum pages and pack maps, then dirty table pages.
//! 2. Carry uncommitted records forward to the journal head (S1).
//! 3. Flush, making this metadata and the data it describes durable.
//! 4. Write the root and flush again.
//! 5. Advance the tail.
//! 6. If stray checksum pages split the I/O of a busy slab, move them to the other slot and write another root.
//!
//! Pages and roots alternate between two slots, so the device always has one complete checkpoint. Each slot is stored
//! twice (S32).

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Bug, World};

use super::base::LaneBase;
use super::checksums::Checksums;
use super::concurrency::try_for_each_concurrent;
use super::copies::CopyWriter;
use super::damage::DamageTracker;
use super::damage::state::omit_repairs;
use super::device::LaneDevice;
use super::journal::{Journal, SpaceClass, Tail};
use super::layer_index::LayerIndex;
use super::log::WriteLog;
use super::metadata::LaneMetadata;
use super::scratch::{Scratch, ScratchList};
use super::stranded::StrandedBlocks;
use super::tables::Tables;
use super::tables::extents::ExtentInfo;
use super::tables::shards::{Uncommitted, carried};
use super::tasks::{BackgroundTasks, POLL_INTERVAL};
use super::types::LaneError;
use crate::format::layout::ENTRIES_PER_PAGE;
use crate::format::shard::ShardSlot;
use crate::format::{
    BlockLocation, Entry, PhysicalExtent, Root, RootImage, Slab, SlabEntry, Slot, TablePage, table,
};

/// Delay after a checkpoint that did not advance the tail.
const BACKOFF: Duration = Duration::from_millis(10);

/// Cost of reading and verifying a journal block during replay, in units of one checksum update.
const REPLAY_COST_PER_BLOCK: u64 = 16;

/// Replay cost below which a checkpoint is not worthwhile: about a tenth of a second.
const REPLAY_COST_MIN: u64 = 1 << 19;

/// Replay cost per dirty page at which a checkpoint starts. With full journal blocks, ten writes then share a page.
const REPLAY_COST_PER_PAGE: u64 = 12;

/// Memory that each checkpoint of a lane reuses.
#[derive(Default)]
struct CheckpointScratch {
    dirty: Scratch<PhysicalExtent>,
    table_pages: Scratch<TablePage>,
    entries: Scratch<Entry>,
    slots: Scratch<ShardSlot>,
    record_sizes: Scratch<(u64, usize)>,
    root: Cell<Option<Root>>,
    root_image: Cell<RootImage>,
}

/// Decides when a lane writes a checkpoint, and writes it.
pub(super) struct Checkpointer<W: World> {
    device: Rc<LaneDevice<W>>,
    tasks: Rc<BackgroundTasks<W>>,
    journal: Rc<Journal<W>>,
    log: Rc<WriteLog<W>>,
    stranded: Rc<StrandedBlocks<W>>,
    tables: Rc<RefCell<Tables>>,
    checksums: Rc<Checksums<W>>,
    damage: Rc<DamageTracker<W>>,
    index: Rc<LayerIndex<W>>,
    checkpoints: Cell<u64>,
    scratch: CheckpointScratch,
    root_generation: Cell<u64>,
}

impl<W: World> Checkpointer<W> {
    pub(super) fn new(base: &LaneBase<W>, metadata: &LaneMetadata<W>, root_generation: u64) -> Rc<Self> {
        Rc::new(Self {
            device: Rc::clone(&base.device),
            tasks: Rc::clone(&base.tasks),
            journal: Rc::clone(&base.journal),
            log: Rc::clone(&base.log),
            stranded: Rc::clone(&base.stranded),
            tables: Rc::clone(&base.tables),
            checksums: Rc::clone(&metadata.checksums),
            damage: Rc::clone(&metadata.damage),
            index: Rc::clone(&metadata.index),
            checkpoints: Cell::new(0),
            scratch: CheckpointScratch::default(),
            root_generation: Cell::new(root_generation),
        })
    }

    /// Writes checkpoints as they become due, until the lane closes or stops.
    pub(super) async fn checkpoint_loop(self: Rc<Self>) {
        loop {
            while !self.tasks.is_closing() && self.journal.check().is_ok() && !self.is_checkpoint_due() {
                self.journal.checkpoint_due.notified().await;
            }
            if self.tasks.is_closing() || self.journal.check().is_err() {
                return;
            }
            let before = self.journal.tail();
            let mut result = self.checkpoint().await;
            if result.is_ok() && self.is_checkpoint_due() && self.journal.tail() == before {
                // No progress: in-flight or uncommitted records pin the tail.
                result = self.back_off().await;
            }
            if let Err(error) = result {
                self.journal.stop(&error.to_string());
                return;
            }
            // Waiting writes get the freed space first. The records that the next checkpoint carries forward could take
            // all of it, and only a write may be able to commit them.
            self.device.world.yield_now().await;
        }
    }

    /// Waits until another checkpoint can achieve something. Each takes a journal block, so repeating them while a
    /// write is in flight would use up the space that lets the tail advance afterward (PROTOCOL S4).
    async fn back_off(&self) -> Result<(), LaneError> {
        loop {
            self.device.world.sleep(BACKOFF).await;
            self.journal.check()?;
            if self.tasks.is_closing()
                || self.device.medium.is_read_only()
                || self.journal.is_checkpoint_requested()
                || self.checksums.cache().is_checkpoint_due()
            {
                return Ok(());
            }
            self.log.drain().await?;
            if self.journal.next_tail().sequence > self.journal.tail() {
                return Ok(());
            }
        }
    }

    fn is_checkpoint_due(&self) -> bool {
        if self.device.medium.is_read_only() {
            return self.journal.is_checkpoint_due();
        }
        self.journal.is_checkpoint_due()
            || self.checksums.cache().is_checkpoint_due()
            || self.journal.is_checkpoint_requested()
            || self.is_replay_long()
    }

    /// Returns whether a checkpoint is cheap compared with the replay that it would save after a crash (PROTOCOL S4).
    pub(super) fn is_replay_long(&self) -> bool {
        let cache = self.checksums.cache();
        let cost = cache.updates + self.journal.used() * REPLAY_COST_PER_BLOCK;
        cost >= REPLAY_COST_MIN.max(cache.dirty_pages as u64 * REPLAY_COST_PER_PAGE)
    }

    /// Asserts that the counters of the tables and caches agree with their contents. Visits every extent.
    pub(super) fn assert_consistent(&self) {
        if cfg!(debug_assertions) {
            self.tables.borrow().assert_consistent();
            self.checksums.cache().assert_consistent();
        }
    }

    /// Writes one checkpoint.
    pub(super) async fn checkpoint(&self) -> Result<(), LaneError> {
        self.assert_consistent();
        self.journal.clear_checkpoint_request();
        if self.device.medium.is_read_only() {
            // No recovery will see these records, and the pages stay dirty, which keeps them in memory.
            self.journal.move_tail(self.journal.next_tail().sequence);
            return Ok(());
        }
        self.checksums.cache_mut().updates = 0;
        self.log.drain().await?;
        let target = self.journal.next_tail();
        let dirty = self.scratch.dirty.collect(self.checksums.cache().dirty());
        self.checksums.write_checksum_pages(&dirty).await?;
        self.index.write_maps().await?;
        if self.device.world.bug(Bug::RootBeforePages) {
            self.write_root(target).await?;
        }
        self.write_table_pages().await?;
        let tail = match self.device.world.bug(Bug::TailPassesUncommitted) {
            true => target,
            false => self.carry_forward(target).await?,
        };
        self.write_root(tail).await?;
        self.checkpoints.set(self.checkpoints.get() + 1);
        self.journal.move_tail(tail.sequence);
        if self.damage.state().is_replayed_from(tail.first_record) {
            self.journal.request_checkpoint();
        }
        let strays = self.checksums.stray_pages(&dirty);
        if !strays.is_empty() && !self.tasks.is_closing() {
            self.checksums.write_checksum_pages(&strays).await?;
            self.write_table_pages().await?;
            self.write_root(tail).await?;
        }
        Ok(())
    }

    async fn write_table_pages(&self) -> Result<(), LaneError> {
        let dirty = {
            let tables = self.tables.borrow();
            let pages = tables.slabs.iter().flat_map(|(slab, state)| {
                let dirty = (0u32..).zip(&state.dirty).filter(|(_, dirty)| **dirty);
                dirty.map(move |(number, _)| TablePage { slab, number })
            });
            self.scratch.table_pages.collect(pages)
        };
        try_for_each_concurrent(dirty.iter(), async |page: &TablePage| self.write_table_page(*page).await)
            .await
    }

    async fn write_table_page(&self, page: TablePage) -> Result<(), LaneError> {
        let number = page.number as usize;
        let mut buffer = self.device.world.spare_buffer(1);
        let (address, image) = {
            let mut tables = self.tables.borrow_mut();
            let Some(state) = tables.slabs.get_mut(page.slab) else { return Ok(()) };
            state.dirty[number] = false;
            state.writing += 1;
            let generation = state.pages[number].map_or(0, |old| old.generation) + 1;
            let address = self.device.site.layout.table_page(page, Slot::of(generation));
            let infos = state
                .extents
                .chunks(ENTRIES_PER_PAGE as usize)
                .nth(number)
                .expect("every table page has entries");
            let entries = self.scratch.entries.collect(infos.iter().map(ExtentInfo::entry));
            let location = BlockLocation { device: self.device.site.device, address };
            (address, table::encode_page(&mut buffer, location, generation, page, entries.iter()))
        };
        self.device.write_metadata(address, buffer).await?;
        if let Some(state) = self.tables.borrow_mut().slabs.get_mut(page.slab) {
            debug_assert!(state.writing > 0, "a slab is not released while its table is being written");
            state.pages[number] = Some(image);
            state.writing -= 1;
        }
        Ok(())
    }

    /// Re-appends uncommitted records at the journal head so that the tail can pass them (PROTOCOL S1). Returns the new
    /// tail, as close to `target` as journal space allows.
    async fn carry_forward(&self, target: Tail) -> Result<Tail, LaneError> {
        let mut sizes = {
            let tables = self.tables.borrow();
            let old = tables.shards.values().flat_map(|shard| &shard.uncommitted);
            let old = old.filter(|old| old.record < target.first_record);
            self.scratch.record_sizes.collect(old.map(|old| (old.record, carried(old).encoded_bytes())))
        };
        sizes.sort_unstable();
        let tail = self.journal.reachable_tail(target, &sizes);
        assert!(tail.sequence <= target.sequence, "the tail passes only applied records");
        let mut newest = None;
        for slot in self.shard_slots().iter() {
            // No await in this loop, so the free space and the set of records stay as computed above. The records
            // leave the tables meanwhile, because appending borrows those.
            let swap = |records: &mut VecDeque<Uncommitted>| {
                if let Some(shard) = self.tables.borrow_mut().shards.get_mut(slot) {
                    std::mem::swap(&mut shard.uncommitted, records);
                }
            };
            let mut records = VecDeque::new();
            swap(&mut records);
            for old in records.iter_mut().filter(|old| old.record < tail.first_record) {
                debug_assert!(old.subject.shard == *slot, "a record is carried for its own shard");
                let ticket = self.journal.append(&carried(old));
                ticket.done();
                old.record = ticket.record;
                newest = Some(ticket);
            }
            swap(&mut records);
        }
        if let Some(ticket) = newest {
            self.journal.wait_durable(&ticket).await?;
        }
        Ok(tail)
    }

    /// Returns the slots of all shards in ascending order.
    pub(super) fn shard_slots(&self) -> ScratchList<'_, ShardSlot> {
        let mut slots = self.scratch.slots.collect(self.tables.borrow().shards.keys().copied());
        slots.sort_unstable();
        slots
    }

    fn encode_root(&self, generation: u64, tail: Tail, acked_through: u64) -> Result<RootImage, LaneError> {
        let tables = self.tables.borrow();
        let lane = self.device.site.lane;
        let Root { mut slabs, mut shards, mut summaries, .. } =
            self.scratch.root.take().unwrap_or_else(|| Root::empty(lane));
        slabs.resize(
            tables.slabs.iter().count(),
            SlabEntry { slab: Slab(0), owner_generation: 0, pages: Vec::new() },
        );
        for (entry, (slab, state)) in slabs.iter_mut().zip(tables.slabs.iter()) {
            let mut pages = std::mem::take(&mut entry.pages);
            pages.clone_from(&state.pages);
            *entry = SlabEntry { slab, owner_generation: state.generation, pages };
        }
        shards.clear();
        shards.extend(self.shard_slots().iter().map(|slot| tables.shards[slot].entry(*slot)));
        summaries.clear();
        for shard in &shards {
            if let Some(summary) = self.index.cell_summary(shard.slot) {
                summaries.push((shard.slot, summary));
            }
        }
        let incarnation = self.journal.incarnation_from(tail.sequence);
        let damage = self.damage.state().section();
        let mut root = Root {
            generation,
            lane,
            incarnation,
            tail: tail.sequence,
            first_record: tail.first_record,
            acked_through,
            slabs,
            shards,
            damage,
            summaries,
        };
        let layout = &self.device.site.layout;
        let device = self.device.site.device;
        let mut image = root.encode_reusing(self.scratch.root_image.take(), layout, device).or_else(|error| {
            tracing::warn!(%device, %error, "omitting repairs of damaged shards; a restart will repeat them");
            root.damage.iter_mut().for_each(omit_repairs);
            root.encode(layout, device)
        });
        if image.as_ref().is_ok_and(|image| !self.stranded.spares.make_way_for(image)) {
            root.summaries.clear();
            root.damage.iter_mut().for_each(omit_repairs);
            image = root.encode(layout, device);
        }
        self.scratch.root.set(Some(root));
        let image = image.map_err(|error| LaneError::Stopped(format!("failed to encode root: {error}")))?;
        if !self.stranded.spares.make_way_for(&image) {
            return Err(LaneError::Stopped("the root needs the spares of unwritable blocks".to_owned()));
        }
        Ok(image)
    }

    async fn write_root(&self, tail: Tail) -> Result<(), LaneError> {
        let generation = self.root_generation.get() + 1;
        // Durable with the flush that precedes the root's first block.
        let acked_through = self.journal.written_through();
        assert!(tail.sequence <= acked_through, "a root needs its tail block, so that is durable first");
        let image = self.encode_root(generation, tail, acked_through)?;
        // The root makes the newest block indispensable, so another block must hold a copy of it (PROTOCOL S5).
        // Recovery trusts the copy only if that block declares its predecessor durable, which takes a flush.
        if !self.device.world.bug(Bug::RootBeforeDataDurable) {
            self.log.flush().await?;
        }
        if self.journal.has_space(SpaceClass::Reserve) {
            self.journal.wait_durable(&self.journal.barrier()).await?;
        }
        let layout = &self.device.site.layout;
        let writer = CopyWriter::default();
        let addresses = (image.slot.first + 1..).step_by(W::MAX_BUFFER_BLOCKS);
        let parts = addresses.zip(image.body.chunks(W::MAX_BUFFER_BLOCKS * BLOCK_BYTES));
        try_for_each_concurrent(parts, async |(address, part): (u64, &[u8])| {
            let mut buffer = self.device.world.spare_buffer(part.len().div_ceil(BLOCK_BYTES));
            buffer[..part.len()].copy_from_slice(part);
            buffer[part.len()..].fill(0);
            self.device.write_copies(&writer, layout.copies(address), buffer).await
        })
        .await?;
        // PROTOCOL S4, S6: the referenced pages, their data and the carried records must be durable before the root.
        if !self.device.world.bug(Bug::RootBeforeDataDurable) {
            self.log.flush().await?;
        }
        let mut buffer = self.device.world.spare_buffer(1);
        buffer.copy_from_slice(&image.first);
        self.device.write_copies(&writer, layout.copies(image.slot.first), buffer).await?;
        self.log.flush().await?;
        assert_eq!(self.root_generation.get() + 1, generation, "one checkpoint runs at a time");
        self.root_generation.set(generation);
        self.scratch.root_image.set(image);
        Ok(())
    }

    /// Waits until a durable root has the present state.
    pub(super) async fn wait_for_root(&self) -> Result<(), LaneError> {
        // The next root may have been encoded already.
        let generation = self.root_generation.get() + 2;
        while self.root_generation.get() < generation {
            self.journal.check()?;
            self.journal.request_checkpoint();
            self.device.world.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the generation of the newest root that has been written completely.
    pub(super) fn root_generation(&self) -> u64 {
        self.root_generation.get()
    }

    /// Returns the number of checkpoints since the lane was opened.
    pub(super) fn checkpoint_count(&self) -> u64 {
        self.checkpoints.get()
    }
}
