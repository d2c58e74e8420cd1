//! Crash recovery, which runs each time a lane is opened (design §6; PROTOCOL S1, S2, S5, S7).
//!
//! Recovery loads the tables from the newest root and replays the journal from its tail. Records below the landed
//! watermark are trusted; the rest are verified against the data on disk. It then starts a new journal incarnation and
//! journals the result. A checkpoint would have to read and write a page for every recently written extent, so it runs
//! later, while the lane serves I/O.

mod landed_writes;
mod replay;
mod scan;
mod verify;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_io::sync::{FifoMutex, Notify};
use ashlar_io::{BLOCK_BYTES, Bug, Disk, DiskError, Tearing, World};

use self::replay::Replay;
use super::checkpoint::CloseExtents;
use super::checksum_cache::ChecksumCache;
use super::flush::FlushCoalescer;
use super::journal::{Journal, ResumePoint, SpaceClass};
use super::slabs::{Claim, Owner, SlabMap};
use super::staging::Staging;
use super::suspects::Suspects;
use super::tables::{OpenState, ShardState, Tables};
use super::types::{LaneConfig, LaneError, LaneLocation};
use super::{Inner, Lane, retry, try_for_each_concurrent};
use crate::format::{
    BadBlock, BlockLocation, Entry, PageRef, Record, Root, RootHeader, Slab, SlabEntry, Slot, table,
};
use crate::ids::ExtentId;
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
    /// Both root slots are corrupt.
    #[error(
        "both roots of lane {lane} are corrupt ({even}; {odd}); run `ashlar device check` for details; \
         the device must be rebuilt from other replicas"
    )]
    NoRoot {
        /// The lane.
        lane: u32,
        /// Error for the even slot.
        even: BadBlock,
        /// Error for the odd slot.
        odd: BadBlock,
    },
    /// A table page is corrupt.
    #[error(
        "table page {page} of slab {slab} is corrupt: {cause}; the device must be rebuilt from other replicas"
    )]
    BadTable {
        /// The slab.
        slab: u32,
        /// The page.
        page: u32,
        /// The decoding error.
        cause: BadBlock,
    },
    /// Both copies of a pack map are corrupt (SNAPSHOTS L6).
    #[error("map of pack {pack} is corrupt: {cause}; the device must be rebuilt from other replicas")]
    BadMap {
        /// The pack.
        pack: ExtentId,
        /// The error for the second copy.
        cause: BadBlock,
    },
    /// Two lanes own the same slab and may have overwritten each other's data.
    #[error(
        "slab {slab} is owned by both lane {lane} and lane {other}; the device must be rebuilt from other replicas"
    )]
    SlabConflict {
        /// The slab.
        slab: u32,
        /// The lane being opened.
        lane: u32,
        /// The lane named in the slab header.
        other: u32,
    },
    /// An acknowledged journal block is missing, so its records are lost (PROTOCOL S5).
    #[error(
        "durable journal block {missing} of lane {lane} is missing; this replica is stale and must be \
         rebuilt from other replicas"
    )]
    Gap {
        /// The lane.
        lane: u32,
        /// Sequence number of the missing block.
        missing: u64,
    },
    /// The newest root was lost, and the journal is full as measured from the older root's tail.
    #[error(
        "journal of lane {lane} is full because its newest root was lost; this replica must be rebuilt \
         from other replicas"
    )]
    JournalFull {
        /// The lane.
        lane: u32,
    },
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
        let root = read_root(&world, &disk, &site).await?;
        let (mut tables, lost_headers) = read_tables(&world, &disk, &site, &slabs, &root).await?;
        for entry in &root.shards {
            tables.add_shard(entry.slot, ShardState::from_entry(entry));
        }
        let cache = ChecksumCache::new(config.cache_pages);
        let mut replay = Replay::new(tables, cache, site.lane, Arc::clone(&slabs), lost_headers);
        let end = scan::journal(&world, &disk, &site, &root, &mut replay).await?;
        replay.finish(&world).await;
        if end.sequence - root.tail >= site.layout.journal(site.lane).blocks {
            return Err(OpenError::JournalFull { lane: site.lane });
        }
        let resume = ResumePoint {
            sequence: end.sequence,
            tail: root.tail,
            record: end.next_record,
            landed: replay.window.front().map_or(end.next_record, |(number, _)| *number),
            incarnation: match world.bug(Bug::KeepOldIncarnation) {
                true => end.incarnation.max(1),
                false => end.incarnation + 1,
            },
            oldest_incarnation: root.incarnation,
            previous_crc: end.crc,
        };
        let journal = Journal::new(
            world.clone(),
            disk.clone(),
            (site, config.early_bytes),
            Arc::clone(&slabs.flushes),
            resume,
        );
        journal.set_first_records(end.first_records);
        let Replay { tables, cache, window, tails, released, lost_headers, conflict: disputed, .. } = replay;
        if let Some((slab, other)) = disputed {
            return Err(OpenError::SlabConflict { slab: slab.0, lane: site.lane, other });
        }
        let stage_writes = config.non_atomic_writes || disk.geometry().tearing == Tearing::Torn;
        let mut inner = Inner {
            queue: FairQueue::new(Scope::Lane { device: Arc::clone(&slabs.contention) }),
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
            layers: Default::default(),
            stage_writes,
            staging: Staging::default(),
            reports: Vec::new(),
            allocation_lock: FifoMutex::new(),
            exports: RefCell::default(),
            imports: RefCell::default(),
            import_lock: FifoMutex::new(),
            preparing: RefCell::default(),
            expects_space: Cell::new(false),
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
            lost_pages: Cell::new(0),
        };
        let (bad, mut result) = inner.resolve_in_doubt(window).await?;
        inner.reports = inner.report(tails, &bad).await?;
        inner.mark_open_extents_suspect(&mut result);
        inner.list_new_slabs(&root, &mut result);
        inner.index_packs();
        let inner = Rc::new(inner);
        let marks: Rc<dyn super::journal::MarkSource<W::Buffer>> = Rc::clone(&inner) as _;
        inner.journal.set_marks(&marks);
        inner.restore_headers(lost_headers).await?;
        inner.begin_incarnation(&result, released).await?;
        inner.prepare_staging().await?;
        inner.spawn_background(Rc::clone(&inner).checkpoint_loop());
        inner.spawn_background(Rc::clone(&inner).tick());
        Ok(Self(inner))
    }
}

impl<W: World> Inner<W> {
    /// Reserves staging space, if writes are staged. A full device still opens, because reads and frees need none.
    async fn prepare_staging(self: &Rc<Self>) -> Result<(), LaneError> {
        match if self.stage_writes { self.reserve_staging_extents().await } else { Ok(()) } {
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
            records.iter().for_each(|record| self.journal.append(record).done());
            self.sync_journal().await?;
        }
        self.journal.end_doubt();
        self.sync_journal().await.map(|()| true)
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
            let owner = Owner { lane: None, generation: generation + 1 };
            self.write_owner(slab, owner).await?;
            self.slabs.release(slab, generation + 1);
        }
        Ok(())
    }
}

/// Reads the newest valid root.
async fn read_root<W: World>(world: &W, disk: &W::Disk, site: &LaneLocation) -> Result<Root, OpenError> {
    let even = read_root_slot(world, disk, site, Slot::Even).await;
    let odd = read_root_slot(world, disk, site, Slot::Odd).await;
    match retry::either_slot(even, odd)?.into() {
        (Ok(even), Ok(odd)) => Ok(if even.generation > odd.generation { even } else { odd }),
        (Ok(root), Err(_)) | (Err(_), Ok(root)) => Ok(root),
        (Err(even), Err(odd)) => Err(OpenError::NoRoot { lane: site.lane, even, odd }),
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
    slabs: &SlabMap,
    root: &Root,
) -> Result<(Tables, Vec<(Slab, u64)>), OpenError> {
    let tables = RefCell::new(Tables::new(site.layout));
    let mut entries = Vec::new();
    let mut lost_headers = Vec::new();
    for entry in &root.slabs {
        match slabs.claim(entry.slab, site.lane, entry.owner_generation) {
            Claim::Confirmed => entries.push(entry),
            Claim::HeaderLost => {
                entries.push(entry);
                lost_headers.push((entry.slab, entry.owner_generation));
            }
            // PROTOCOL S7: entries from an older owner generation must be ignored.
            _ if world.bug(Bug::ReplayOldOwner) => entries.push(entry),
            Claim::Outdated => {}
            Claim::Conflict(other) => {
                return Err(OpenError::SlabConflict { slab: entry.slab.0, lane: site.lane, other });
            }
        }
    }
    try_for_each_concurrent(&entries, async |entry: &&SlabEntry| {
        let table_entries = read_slab(world, disk, site, entry).await?;
        tables.borrow_mut().add_slab(entry.slab, entry.owner_generation, entry.pages.clone(), &table_entries);
        Ok::<_, OpenError>(())
    })
    .await?;
    let mut tables = tables.into_inner();
    for (slab, generation) in slabs.owned_by(site.lane) {
        if tables.slabs.get(slab).is_none() {
            tables.add_slab(slab, generation, vec![None; site.layout.table_pages() as usize], &[]);
        }
    }
    Ok((tables, lost_headers))
}

async fn read_slab<W: World>(
    world: &W,
    disk: &W::Disk,
    site: &LaneLocation,
    entry: &SlabEntry,
) -> Result<Vec<Entry>, OpenError> {
    let mut entries = Vec::new();
    let layout = site.layout.slab(entry.slab);
    for (page, expected) in (0u32..).zip(&entry.pages) {
        match expected {
            None => entries.resize(entries.len() + layout.entries(page) as usize, Entry::default()),
            Some(expected) => {
                entries.extend(read_page(world, disk, site, (entry.slab, page), *expected).await?)
            }
        }
    }
    Ok(entries)
}

async fn read_page<W: World>(
    world: &W,
    disk: &W::Disk,
    site: &LaneLocation,
    (slab, page): (Slab, u32),
    expected: PageRef,
) -> Result<Vec<Entry>, OpenError> {
    let address = site.layout.slab(slab).table_page(page, Slot::of(expected.generation));
    let (result, buffer) = retry::read(world, disk, address, world.spare_buffer(1)).await;
    result?;
    let location = BlockLocation { device: site.device, address };
    table::decode_page(&buffer, location, expected, &site.layout, (slab, page))
        .map_err(|cause| OpenError::BadTable { slab: slab.0, page, cause })
}
