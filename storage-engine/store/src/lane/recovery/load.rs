//! Reads the newest root and its tables, and replays the journal on them.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use ashlar_io::{BLOCK_BYTES, Bug, DiskError, World};

use super::error::OpenError;
use super::losses::Losses;
use super::replay::Replay;
use super::scan;
use crate::format::layout::ENTRIES_PER_PAGE;
use crate::format::{
    BadBlock, BlockLocation, Entry, JournalBlock, PageRef, Root, RootHeader, Slab, SlabEntry, Slot,
    TablePage, table,
};
use crate::lane::checksum_cache::ChecksumCache;
use crate::lane::concurrency::try_for_each_concurrent;
use crate::lane::retry;
use crate::lane::slabs::{Claim, SlabMap};
use crate::lane::tables::Tables;
use crate::lane::tables::shards::ShardState;
use crate::lane::types::{LaneConfig, LaneLocation};

/// Loads the tables of `root` and replays the journal.
pub(super) async fn replay<W: World>(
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
pub(super) async fn read_root<W: World>(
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
    let tables = RefCell::new(Tables::new(site.layout.largest()));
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
