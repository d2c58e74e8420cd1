//! Reads the newest root and its tables, and replays the journal on them.

use std::cell::RefCell;
use std::sync::Arc;

use ashlar_io::{BLOCK_BYTES, Buffer, Bug, World};

use super::error::OpenError;
use super::losses::Losses;
use super::replay::Replay;
use super::scan;
use crate::format::{BadBlock, Entry, Root, Slab, SlabEntry, TablePage};
use crate::lane::checksum_cache::ChecksumCache;
use crate::lane::concurrency::try_for_each_concurrent;
use crate::lane::copies::{self, BadCopy};
use crate::lane::medium::Access;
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
    for sequence in &end.restored {
        let address = site.layout.journal_block(site.lane, *sequence);
        losses.bad_copies.push(BadCopy { address, cause: BadBlock::Missing });
    }
    losses.gaps = std::mem::take(&mut end.gaps);
    if let Some((slab, other)) = replay.conflict {
        tracing::error!(device = %site.device, lane = site.lane, %slab, other, "lost a new slab to another lane");
        losses.has_lost_new_slab = true;
    }
    Ok((replay, end))
}

/// Reads the newest valid root. If one of its copies is bad, rewrites that, and the caller must flush.
pub(super) async fn read_root<W: World>(
    world: &W,
    disk: &W::Disk,
    site: &LaneLocation,
    access: Access,
    losses: &mut Losses,
) -> Result<Root, OpenError> {
    let slots = copies::read_roots(world, disk, site).await?;
    if let [Err(even), Err(odd)] = slots.each_ref().map(|slot| &slot.contents) {
        return Err(OpenError::NoRoot { lane: site.lane, even: *even, odd: *odd });
    }
    let (root, bad) = copies::newest(&slots, |root| root.generation).expect("one slot is valid");
    // This cannot wait for a checkpoint. If a crash has interrupted the root's write, its predecessor still stands in
    // for the second copy, but only until the journal or a page is overwritten (PROTOCOL S33).
    losses.bad_copies.extend(bad);
    if let Some(bad) = bad
        && access == Access::ReadWrite
        && !world.bug(Bug::KeepBadMetadataCopy)
        && let Ok(image) = root.encode(&site.layout, site.device)
    {
        let bytes = [image.first, image.body].concat();
        let addresses = (bad.address..).step_by(W::MAX_BUFFER_BLOCKS);
        for (address, part) in addresses.zip(bytes.chunks(W::MAX_BUFFER_BLOCKS * BLOCK_BYTES)) {
            let mut buffer = world.spare_buffer(part.len() / BLOCK_BYTES);
            buffer.copy_from_slice(part);
            // The other copy suffices if this one cannot be written.
            if retry::write(world, disk, address, &buffer.freeze()).await.is_err() {
                break;
            }
        }
    }
    Ok(root.clone())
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
                losses.has_lost_table_page = true;
            }
        }
    }
    let losses = RefCell::new(losses);
    try_for_each_concurrent(&entries, async |entry: &&SlabEntry| {
        let (table_entries, bad_pages) = read_slab(world, disk, site, entry, &losses).await?;
        let mut tables = tables.borrow_mut();
        tables.add_slab(entry.slab, entry.owner_generation, entry.pages.clone(), &table_entries);
        for page in bad_pages {
            tables.rewrite_page(page);
        }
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

/// Returns the entries of a slab, and the pages that must be rewritten. The extents of a lost page count as free.
async fn read_slab<W: World>(
    world: &W,
    disk: &W::Disk,
    site: &LaneLocation,
    entry: &SlabEntry,
    losses: &RefCell<&mut Losses>,
) -> Result<(Vec<Entry>, Vec<TablePage>), OpenError> {
    let mut entries = Vec::new();
    let mut bad_pages = Vec::new();
    let slab = entry.slab;
    let layout = site.layout.slab(entry.slab);
    for (number, expected) in (0u32..).zip(&entry.pages) {
        let page = TablePage { slab, number };
        let end = entries.len() + layout.entries(number) as usize;
        if let Some(expected) = expected {
            let read = copies::read_table_page(world, disk, site, page, *expected).await?;
            let mut losses = losses.borrow_mut();
            match read.contents {
                Ok(read) => entries.extend(read),
                Err(error) => {
                    let LaneLocation { device, lane, .. } = *site;
                    tracing::error!(%device, lane, %slab, page = number, %error, "failed to read table page");
                    losses.has_lost_table_page = true;
                }
            }
            if !read.bad.is_empty() && !world.bug(Bug::KeepBadMetadataCopy) {
                losses.bad_copies.extend(read.bad);
                bad_pages.push(page);
            }
        }
        entries.resize(end, Entry::default());
    }
    debug_assert_eq!(entries.len(), site.layout.extents_per_slab() as usize, "each extent has an entry");
    Ok((entries, bad_pages))
}
