//! Crash recovery, which runs each time a lane is opened (design §6; PROTOCOL S1, S2, S5, S7).
//!
//! Data and journal are written in parallel, so a crash can leave either without the other. Recovery finds out what
//! the device holds while reading as little data as possible. It leaves the choice between replicas to replication.
//!
//! 1. Load the tables from the newest root, and replay the journal from its tail (`scan`, `replay`).
//! 2. Trust the records below the landed watermark, and check the others against their data (`verify`).
//! 3. Mark open extents as suspect. They may have data without a record, and are too large to read now.
//! 4. Start a new incarnation, so that blocks beyond the journal's old end can never continue it. Journal the results,
//!    and only then advance the landed watermark, or the next recovery would trust a write that did not land.
//!
//! For example, with the landed watermark at record 200 and the commit watermark at 3.1040:
//!
//! ```text
//! record   write             data on the device       checksum after recovery   reported to replication as
//! 198      3.1040, block 5   not read                 new                       (committed)
//! 199      3.1041, block 6   not read                 new                       valid
//! 200      3.1042, block 7   matches the record       new                       valid
//! 201      3.1043, block 8   matches the old CRC      old                       not landed
//! 202      3.1044, block 9   matches neither          new, so that reads fail   corrupt
//! ```
//!
//! A checkpoint would have to read and write a page for every recently written extent, so it runs later, while the
//! lane serves I/O. Lost metadata does not prevent the lane from opening. `losses` determines what it may have
//! described (S22).
//!
//! `docs/design/walkthroughs/crash-recovery.md` follows a crash through both the store and replication.

mod landed_writes;
mod losses;
mod replay;
pub(crate) mod scan;
mod verify;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_io::sync::{FifoMutex, Notify};
use ashlar_io::{BLOCK_BYTES, Bug, Disk, DiskError, Tearing, World};

use self::losses::Losses;
use self::replay::Replay;
use super::checkpoint::CloseExtents;
use super::checksum_cache::ChecksumCache;
use super::concurrency::try_for_each_concurrent;
use super::flush::FlushCoalescer;
use super::journal::{Journal, ResumePoint, SpaceClass};
use super::layers::Layers;
use super::slabs::{Claim, Owner, SlabMap};
use super::staging::Staging;
use super::suspects::Suspects;
use super::tables::{OpenState, ShardState, Tables};
use super::types::{LaneConfig, LaneError, LaneLocation};
use super::{Inner, Lane, retry};
use crate::format::layout::ENTRIES_PER_PAGE;
use crate::format::{
    BadBlock, BlockLocation, Entry, JournalBlock, PageRef, Record, Root, RootHeader, Slab, SlabEntry, Slot,
    TablePage, table,
};
use crate::qos::{FairQueue, Scope};

/// Records of the recovery result that are appended at once: at most 32 journal blocks.
const RECORDS_IN_FLIGHT: usize = 7000;

/// Error from recovering a lane.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// Disk I/O failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// Both root slots are corrupt, and the journal no longer goes back to the formatting of the device.
    #[error(
        "both roots of lane {lane} are corrupt ({even}; {odd}); run `ashlar device check` for details; \
         the device must be rebuilt from other replicas"
    )]
    NoRoot {
        lane: u32,
        /// Error for the even slot.
        even: BadBlock,
        /// Error for the odd slot.
        odd: BadBlock,
    },
    /// The journal has no space for the checkpoints that recovery needs.
    #[error(
        "journal of lane {lane} is full after the loss of a root or other metadata; the device must be rebuilt \
         from other replicas, or read with `ashlar device salvage`"
    )]
    JournalFull { lane: u32 },
    /// Metadata was lost. Only [`Bug::FailDeviceOnBadMetadata`] treats that as an error.
    #[error("metadata of lane {lane} is damaged")]
    Damaged { lane: u32 },
    /// The recovered state could not be made durable.
    #[error("failed to persist recovered state: {0}")]
    Lane(#[from] LaneError),
}

impl<W: World> Lane<W> {
    /// Opens and recovers a lane. On return the recovered state is durable, and [`Lane::reports`] lists the records
    /// that replication must reconcile.
    ///
    /// # Errors
    /// Fails on an I/O error or unrecoverable metadata corruption.
    pub async fn open(
        world: W,
        disk: W::Disk,
        site: LaneLocation,
        slabs: Arc<SlabMap>,
        config: LaneConfig,
    ) -> Result<Self, OpenError> {
        // A killed process may have left unflushed writes in the device cache. Recovery reads them and the first new
        // journal block declares them durable, so flush first (PROTOCOL S5, S6).
        let flushes = FlushCoalescer::new(world.clone(), disk.clone(), site.lane, Arc::clone(&slabs.flushes));
        flushes.flush().await?;
        let mut losses = Losses::default();
        let root = read_root(&world, &disk, &site, &mut losses).await?;
        let (replay, end) = replay(&world, &disk, &site, &slabs, &root, config, &mut losses).await?;
        let resume = ResumePoint {
            sequence: end.sequence,
            tail: end.tail,
            record: end.next_record,
            landed: replay.window.front().map_or(end.next_record, |(number, _)| end.next_record.min(*number)),
            incarnation: match world.bug(Bug::KeepOldIncarnation) {
                true => end.incarnation.max(1),
                false => end.incarnation + 1,
            },
            oldest_incarnation: root.incarnation,
            previous_crc: end.crc,
        };
        let flush_state = Arc::clone(&slabs.flushes);
        let journal =
            Journal::new(world.clone(), disk.clone(), site, config.early_bytes, flush_state, resume);
        journal.set_recovered(end.first_records, end.recent);
        let Replay { tables, cache, window, tails, released, lost_headers, damage, .. } = replay;
        let stage_writes = config.non_atomic_writes || disk.geometry().tearing == Tearing::Torn;
        let mut inner = Inner {
            queue: FairQueue::new(Scope::Lane {
                device: Arc::clone(&slabs.contention),
                throttle: Arc::clone(&slabs.throttle),
            }),
            world: world.clone(),
            disk,
            site,
            config,
            slabs,
            journal,
            tables: RefCell::new(tables),
            cache: RefCell::new(cache),
            flushes,
            suspects: RefCell::new(Suspects::default()),
            first_writes: RefCell::default(),
            unflushed: RefCell::default(),
            layers: Layers::new(config.index_bytes),
            damage,
            stage_writes,
            staging: Staging::default(),
            reports: Vec::new(),
            removed_shards: RefCell::default(),
            allocation_lock: FifoMutex::new(),
            exports: RefCell::default(),
            imports: RefCell::default(),
            import_lock: FifoMutex::new(),
            preparing: RefCell::default(),
            expects_space: Cell::new(false),
            space_limit: RefCell::default(),
            ticks: Cell::new(0),
            checkpoints: Cell::new(0),
            checkpoint_ticks: Cell::default(),
            checkpoint_requested: Cell::new(false),
            scratch: Default::default(),
            root_generation: Cell::new(root.generation),
            closing: Cell::new(false),
            task_finished: Notify::new(),
            tasks: Cell::new(0),
            metadata_writes: Cell::new(0),
            pending_frees: Cell::new(0),
            lost_pages: Cell::new(0),
        };
        let (bad, mut result) = inner.resolve_in_doubt(window, &mut losses).await?;
        inner.free_orphans(&losses);
        // Lost metadata may have hidden changes that the summaries reflect.
        let summaries = if losses.any() { &[][..] } else { &root.summaries };
        inner.index_packs(summaries, &mut losses.maps).await?;
        if losses.any() && world.bug(Bug::FailDeviceOnBadMetadata) {
            return Err(OpenError::Damaged { lane: site.lane });
        }
        inner.reports = inner.report(tails, &bad).await?;
        inner.mark_damage(&losses);
        inner.mark_open_extents_suspect(&mut result);
        inner.list_new_slabs(&root, &mut result);
        inner.assert_consistent();
        let inner = Rc::new(inner);
        let marks: Rc<dyn super::journal::MarkSource<W::Buffer>> = Rc::clone(&inner) as _;
        inner.journal.set_marks(&marks);
        inner.restore_headers(lost_headers).await?;
        inner.begin_incarnation(&result, released).await?;
        if losses.any() || !inner.damage.is_empty() {
            Box::pin(inner.replace_roots()).await?;
        }
        inner.prepare_staging().await?;
        inner.spawn_background(Rc::clone(&inner).checkpoint_loop());
        inner.spawn_background(Rc::clone(&inner).tick());
        Ok(Self(inner))
    }
}

impl<W: World> Inner<W> {
    /// Writes checkpoints until both roots have the damage section and need none of the lost metadata. Otherwise the
    /// next recovery would find the same loss, and discard the repairs made in between (PROTOCOL S22).
    async fn replace_roots(self: &Rc<Self>) -> Result<(), OpenError> {
        while !self.journal.tail_in_current_incarnation() {
            let before = self.journal.tail();
            self.checkpoint(CloseExtents::Idle).await?;
            if self.journal.tail() == before {
                return Err(OpenError::JournalFull { lane: self.site.lane });
            }
        }
        for _ in Slot::BOTH {
            self.checkpoint(CloseExtents::Idle).await?;
        }
        Ok(())
    }

    /// Reserves staging space, if writes are staged. A full device still opens, because reads and frees need none.
    async fn prepare_staging(self: &Rc<Self>) -> Result<(), LaneError> {
        if !self.stage_writes {
            return Ok(());
        }
        match self.reserve_staging_extents().await {
            Err(LaneError::Full(_)) => Ok(()),
            result => result,
        }
    }

    /// Marks open extents as suspect, because data may have been written without its record (PROTOCOL S2). This cannot
    /// happen in single-replica mode, where records are written first.
    fn mark_open_extents_suspect(&self, result: &mut Vec<Record<'_>>) {
        if self.world.bug(Bug::ForgetSuspect) {
            return;
        }
        let mut tables = self.tables.borrow_mut();
        let open = tables.extents().filter(|(_, info)| info.open != OpenState::Closed);
        let open: Vec<_> = open.map(|(extent, _)| extent).collect();
        for extent in open {
            let info = tables.info(extent);
            let single = tables.shards.get(&info.shard).is_some_and(|shard| shard.single);
            if !single && !info.suspect {
                tables.modify(extent).suspect = true;
                result.push(Record::Suspect { extent });
            } else if single && self.world.bug(Bug::SuspectInMemoryOnly) {
                tables.modify(extent).suspect = false;
            }
        }
    }

    /// Repeats the acquisition of each slab that the root does not list. The crash may have lost its record, and then
    /// nothing would back up its header (PROTOCOL S7).
    fn list_new_slabs(&self, root: &Root, result: &mut Vec<Record<'_>>) {
        let listed: BTreeSet<_> =
            root.slabs.iter().map(|entry| (entry.slab, entry.owner_generation)).collect();
        let tables = self.tables.borrow();
        let owned = tables.slabs.iter().map(|(slab, state)| (slab, state.generation));
        let new = owned.filter(|slab| !listed.contains(slab));
        result.extend(new.map(|(slab, generation)| Record::SlabAcquired { slab, generation }));
    }

    /// Rewrites lost headers of slabs that the lane owns according to its root or journal (PROTOCOL S7).
    async fn restore_headers(&self, lost_headers: Vec<(Slab, u64)>) -> Result<(), OpenError> {
        let mut restored = 0;
        for (slab, generation) in lost_headers {
            let kept = self.tables.borrow().slabs.get(slab).is_some_and(|kept| kept.generation == generation);
            if kept {
                let owner = Owner { lane: Some(self.site.lane), generation };
                self.write_owner(slab, owner).await?;
                restored += 1;
            }
        }
        if restored > 0 {
            let LaneLocation { device, lane, .. } = self.site;
            tracing::warn!(%device, lane, slabs = restored, "repaired corrupt slab headers");
        }
        Ok(())
    }

    /// Writes a journal block with the current watermarks, and makes it and all earlier blocks durable.
    pub(super) async fn sync_journal(&self) -> Result<(), LaneError> {
        self.journal.wait_durable(&self.journal.barrier()).await?;
        self.flush().await
    }

    /// Journals the result of recovery, then advances the landed watermark past the in-doubt records and that result in
    /// one step (PROTOCOL S1). Returns false if the journal has too little space.
    async fn journal_result(&self, result: &[Record<'_>]) -> Result<bool, LaneError> {
        // A checkpoint must not leave part of the result in the journal, so append all of it or nothing. Blocks are
        // more than half full, apart from the last two.
        let bytes: usize = result.iter().map(Record::encoded_bytes).sum();
        if !self.journal.has_space_for(SpaceClass::Ordinary, (2 * bytes / BLOCK_BYTES) as u64 + 2) {
            return Ok(false);
        }
        for records in result.chunks(RECORDS_IN_FLIGHT) {
            for record in records {
                self.journal.append(record).done();
            }
            self.sync_journal().await?;
        }
        self.journal.end_doubt();
        self.sync_journal().await?;
        Ok(true)
    }

    /// Writes the first block of a new incarnation (PROTOCOL S5) and makes the result of recovery durable: in the
    /// journal or, if that is full, by checkpointing until the tail has passed the recovered blocks.
    async fn begin_incarnation(
        self: &Rc<Self>,
        result: &[Record<'_>],
        released: Vec<(Slab, u64)>,
    ) -> Result<(), OpenError> {
        self.sync_journal().await?;
        let mut is_done = self.journal_result(result).await?;
        while !is_done {
            let before = self.journal.tail();
            Box::pin(self.checkpoint(CloseExtents::Idle)).await?;
            // A nearly full journal needs several checkpoints to carry all uncommitted records forward. If none fit,
            // stop: space becomes available as records are committed.
            is_done = self.journal.tail_in_current_incarnation() || self.journal.tail() == before;
        }
        // Finish releases that were journaled but not yet written to the slab header (S7).
        for (slab, generation) in released {
            // If both headers were lost, replay also finds releases of slabs that have been acquired again since.
            if self.slabs.owner(slab).generation > generation {
                continue;
            }
            let owner = Owner { lane: None, generation: generation + 1 };
            self.write_owner(slab, owner).await?;
            self.slabs.release(slab, generation + 1);
        }
        Ok(())
    }
}

/// Loads the tables of `root` and replays the journal.
async fn replay<W: World>(
    world: &W,
    disk: &W::Disk,
    site: &LaneLocation,
    slabs: &Arc<SlabMap>,
    root: &Root,
    config: LaneConfig,
    losses: &mut Losses,
) -> Result<(Replay, scan::JournalEnd), OpenError> {
    let (mut tables, lost_headers) = read_tables(world, disk, site, slabs, root, losses).await?;
    for entry in &root.shards {
        tables.add_shard(entry.slot, ShardState::from_entry(entry));
    }
    let cache = ChecksumCache::new(config.cache_pages);
    let damage = root.damage.clone().unwrap_or_default();
    let mut replay = Replay::new(tables, cache, site.lane, Arc::clone(slabs), lost_headers, damage);
    let mut end = scan::journal(world, disk, site, root, config.reached, |block| replay.block(block)).await?;
    replay.finish(world).await;
    if end.sequence - end.tail >= site.layout.journal(site.lane).blocks {
        // A newer root was lost, and this one needs the whole ring. The new incarnation overwrites the older half,
        // which has been replayed. A crash before the next checkpoint loses that half like any overwritten one.
        let half = end.first_records.len() / 2;
        let uncommitted = replay.tables.shards.values().flat_map(|shard| &shard.uncommitted);
        let mut needed =
            uncommitted.map(|old| old.record).chain(replay.window.front().map(|(number, _)| *number));
        if needed.any(|record| end.first_records.get(half).is_none_or(|first| record < *first)) {
            return Err(OpenError::JournalFull { lane: site.lane });
        }
        end.first_records.drain(..half);
        end.tail += half as u64;
        losses.has_lost_roots = true;
    }
    losses.gaps = std::mem::take(&mut end.gaps);
    if let Some((slab, other)) = replay.conflict {
        tracing::error!(device = %site.device, lane = site.lane, %slab, other, "lost a new slab to another lane");
        losses.has_lost_new_slab = true;
    }
    Ok((replay, end))
}

/// Reads the newest valid root. The initial root replaces two invalid ones as long as the journal has its first block.
async fn read_root<W: World>(
    world: &W,
    disk: &W::Disk,
    site: &LaneLocation,
    losses: &mut Losses,
) -> Result<Root, OpenError> {
    let even = read_root_slot(world, disk, site, Slot::Even).await;
    let odd = read_root_slot(world, disk, site, Slot::Odd).await;
    match retry::either_slot(even, odd)?.into() {
        (Ok(even), Ok(odd)) => Ok(if even.generation > odd.generation { even } else { odd }),
        (Ok(root), Err(_)) | (Err(_), Ok(root)) => Ok(root),
        (Err(even), Err(odd)) => {
            let root = Root::empty(site.lane);
            let LaneLocation { device, layout, lane } = site;
            let address = layout.journal_block(*lane, root.tail);
            let (bytes, _) = retry::read_lossy(world, disk, address, world.spare_buffer(1)).await?;
            let first = JournalBlock::open(&bytes, layout, *device, *lane, address);
            if !first.is_ok_and(|block| block.header.sequence == root.tail) {
                return Err(OpenError::NoRoot { lane: *lane, even, odd });
            }
            tracing::warn!(%device, lane, %even, %odd, "found no valid root; replaying the whole journal");
            losses.has_lost_roots = true;
            Ok(root)
        }
    }
}

async fn read_root_slot<W: World>(
    world: &W,
    disk: &W::Disk,
    site: &LaneLocation,
    slot: Slot,
) -> Result<Result<Root, BadBlock>, DiskError> {
    let area = site.layout.root(site.lane, slot);
    let (result, buffer) = retry::read(world, disk, area.first, world.spare_buffer(1)).await;
    result?;
    let header = match RootHeader::decode(&buffer, &site.layout, site.device, site.lane, slot) {
        Ok(header) => header,
        Err(bad) => return Ok(Err(bad)),
    };
    let blocks = header.body_blocks();
    let mut body = Vec::with_capacity(blocks as usize * BLOCK_BYTES);
    let mut offset = 0;
    while offset < blocks {
        let count = (blocks - offset).min(W::MAX_BUFFER_BLOCKS as u64);
        let buffer = world.spare_buffer(count as usize);
        let (result, buffer) = retry::read(world, disk, area.first + 1 + offset, buffer).await;
        result?;
        body.extend_from_slice(&buffer);
        offset += count;
    }
    Ok(header.decode_body(&body, &site.layout))
}

/// Loads the tables of the lane's slabs, and returns them with the slabs whose headers were lost. Slabs acquired after
/// the checkpoint start out empty (S7).
async fn read_tables<W: World>(
    world: &W,
    disk: &W::Disk,
    site: &LaneLocation,
    slabs: &Arc<SlabMap>,
    root: &Root,
    losses: &mut Losses,
) -> Result<(Tables, Vec<(Slab, u64)>), OpenError> {
    let tables = RefCell::new(Tables::new(site.layout));
    let mut entries = Vec::new();
    let has_lost_pages = Cell::new(false);
    let mut lost_headers = Vec::new();
    for entry in &root.slabs {
        match slabs.claim(entry.slab, site.lane, entry.owner_generation) {
            Claim::Confirmed => entries.push(entry),
            Claim::HeaderLost => {
                entries.push(entry);
                lost_headers.push((entry.slab, entry.owner_generation));
            }
            // The slab was released after this root, so its extents may belong to another lane (PROTOCOL S7).
            _ if world.bug(Bug::ReplayOldOwner) => entries.push(entry),
            Claim::Outdated => {}
            Claim::Conflict(other) => {
                let LaneLocation { device, lane, .. } = *site;
                tracing::error!(%device, lane, slab = %entry.slab, other, "lost a slab to another lane");
                has_lost_pages.set(true);
            }
        }
    }
    try_for_each_concurrent(&entries, async |entry: &&SlabEntry| {
        let (table_entries, lost_pages) = read_slab(world, disk, site, entry).await?;
        let mut tables = tables.borrow_mut();
        tables.add_slab(entry.slab, entry.owner_generation, entry.pages.clone(), &table_entries);
        for page in lost_pages {
            has_lost_pages.set(true);
            // The next checkpoint replaces the page.
            tables.modify(site.layout.extent(page.slab, page.number * ENTRIES_PER_PAGE));
        }
        Ok::<_, OpenError>(())
    })
    .await?;
    let mut tables = tables.into_inner();
    if has_lost_pages.get() {
        losses.set_lost_entries(root, &tables.census);
    }
    for (slab, generation) in slabs.owned_by(site.lane) {
        if tables.slabs.get(slab).is_none() {
            tables.add_slab(slab, generation, vec![None; site.layout.table_pages() as usize], &[]);
        }
    }
    Ok((tables, lost_headers))
}

/// Returns the entries of a slab, and the pages that are lost. The extents of those count as free.
async fn read_slab<W: World>(
    world: &W,
    disk: &W::Disk,
    site: &LaneLocation,
    entry: &SlabEntry,
) -> Result<(Vec<Entry>, Vec<TablePage>), OpenError> {
    let mut entries = Vec::new();
    let mut lost = Vec::new();
    let slab = entry.slab;
    let layout = site.layout.slab(entry.slab);
    for (number, expected) in (0u32..).zip(&entry.pages) {
        let page = TablePage { slab, number };
        let end = entries.len() + layout.entries(number) as usize;
        if let Some(expected) = expected {
            match read_page(world, disk, site, page, *expected).await? {
                Ok(read) => entries.extend(read),
                Err(error) => {
                    let LaneLocation { device, lane, .. } = *site;
                    tracing::error!(%device, lane, %slab, page = number, %error, "failed to read table page");
                    lost.push(page);
                }
            }
        }
        entries.resize(end, Entry::default());
    }
    debug_assert_eq!(entries.len(), site.layout.extents_per_slab() as usize, "each extent has an entry");
    Ok((entries, lost))
}

/// Reads a table page. The outer error means that the device has failed.
async fn read_page<W: World>(
    world: &W,
    disk: &W::Disk,
    site: &LaneLocation,
    page: TablePage,
    expected: PageRef,
) -> Result<Result<Vec<Entry>, BadBlock>, DiskError> {
    let address = site.layout.table_page(page, Slot::of(expected.generation));
    let (mut result, mut buffer) = retry::read(world, disk, address, world.spare_buffer(1)).await;
    if result.is_err() {
        // Giving up a page is final, so the error must outlast a read that shows that the device works.
        let even = read_root_slot(world, disk, site, Slot::Even).await;
        let odd = read_root_slot(world, disk, site, Slot::Odd).await;
        _ = retry::either_slot(even, odd)?;
        (result, buffer) = retry::read(world, disk, address, buffer).await;
    }
    if result.is_err() {
        return Ok(Err(BadBlock::Unreadable));
    }
    let location = BlockLocation { device: site.device, address };
    Ok(table::decode_page(&buffer, location, expected, &site.layout, page))
}
