//! Scans the journal ring from its tail during recovery (PROTOCOL S5).

use std::collections::VecDeque;

use ashlar_io::{BLOCK_BYTES, Bug, DiskError, World};
use futures_util::stream::{self, StreamExt};

use super::super::types::LaneLocation;
use super::super::{retry, try_for_each_concurrent};
use super::OpenError;
use super::replay::Replay;
use crate::format::{JournalBlock, Root};

/// Maximum concurrent journal reads.
const READS_IN_FLIGHT: usize = 8;

/// Blocks after the end of the chain (16 MiB) that are all searched for evidence of a missing block.
const SEARCHED_BLOCKS: u64 = 4096;

/// In the rest of the ring, one block in this many is read. Reading all of it would dominate recovery.
const SAMPLE_INTERVAL: usize = 256;

/// Position after the last valid journal block.
pub(super) struct JournalEnd {
    /// Sequence number of the next block.
    pub(super) sequence: u64,
    /// Incarnation of the last valid block.
    pub(super) incarnation: u32,
    /// CRC of the last valid block.
    pub(super) crc: u32,
    /// Number of the next record.
    pub(super) next_record: u64,
    /// First record number of each block, starting at the tail.
    pub(super) first_records: VecDeque<u64>,
}

/// Result of reading consecutive journal blocks.
struct Chunk<B> {
    sequence: u64,
    address: u64,
    read: Result<B, DiskError>,
}

/// Replays the chain of valid blocks, then searches the rest of the ring for evidence that a durable block is missing.
pub(super) async fn journal<W: World>(
    world: &W,
    disk: &W::Disk,
    site: &LaneLocation,
    root: &Root,
    replay: &mut Replay,
) -> Result<JournalEnd, OpenError> {
    let ring = site.layout.journal(site.lane).blocks;
    let mut end = JournalEnd {
        sequence: root.tail,
        incarnation: root.incarnation,
        crc: 0,
        next_record: root.first_record,
        first_records: VecDeque::new(),
    };
    let mut ended = false;
    let chunks = chunks(site, root.tail, ring, W::MAX_BUFFER_BLOCKS as u64);
    let reads = chunks.map(|(sequence, address, blocks)| async move {
        let buffer = world.spare_buffer(blocks as usize);
        let read = retry::read_lossy(world, disk, address, buffer).await;
        Chunk { sequence, address, read: read.map(|(buffer, _)| buffer) }
    });
    let mut reads = stream::iter(reads).buffered(READS_IN_FLIGHT);
    while let Some(chunk) = reads.next().await {
        let buffer = chunk.read?;
        for (offset, bytes) in (0u64..).zip(buffer.chunks_exact(BLOCK_BYTES)) {
            let expected = chunk.sequence + offset;
            let block =
                JournalBlock::open(bytes, &site.layout, site.device, site.lane, chunk.address + offset);
            let Ok(block) = block else {
                ended = true;
                continue;
            };
            let header = block.header;
            if header.sequence != expected {
                ended = true;
                continue;
            }
            // The tail block's predecessor may have been overwritten. Every other block must chain to the previous one,
            // and incarnations must not decrease.
            let continues = end.first_records.is_empty()
                || header.predecessor == end.crc && header.first_record == end.next_record
                || world.bug(Bug::IgnoreBrokenChain);
            if !ended && continues && header.incarnation >= end.incarnation {
                end.sequence = expected + 1;
                end.incarnation = header.incarnation;
                end.crc = block.crc;
                end.next_record = header.first_record + u64::from(block.records);
                end.first_records.push_back(header.first_record);
                replay.block(&block);
                continue;
            }
            ended = true;
            if header.acked_through >= end.sequence && !world.bug(Bug::IgnoreGapBelowAcked) {
                return Err(OpenError::Gap { lane: site.lane, missing: end.sequence });
            }
        }
        if chunk.sequence >= end.sequence + SEARCHED_BLOCKS {
            break;
        }
        world.yield_now().await;
    }
    drop(reads);
    let samples: Vec<u64> =
        (end.sequence + SEARCHED_BLOCKS..root.tail + ring).step_by(SAMPLE_INTERVAL).collect();
    try_for_each_concurrent(&samples, async |sequence: &u64| {
        let address = site.layout.journal_block(site.lane, *sequence);
        let (bytes, _) = retry::read_lossy(world, disk, address, world.spare_buffer(1)).await?;
        match JournalBlock::open(&bytes, &site.layout, site.device, site.lane, address) {
            Ok(block) if block.header.acked_through >= end.sequence => {
                Err(OpenError::Gap { lane: site.lane, missing: end.sequence })
            }
            _ => Ok(()),
        }
    })
    .await?;
    // The root guarantees that the blocks from its tail to `acked_through`, which include carried records, were
    // durable.
    let tail_missing = end.first_records.is_empty() && root.incarnation > 0;
    let end_missing = end.sequence <= root.acked_through && !world.bug(Bug::IgnoreGapBelowAcked);
    if tail_missing || end_missing {
        return Err(OpenError::Gap { lane: site.lane, missing: end.sequence });
    }
    Ok(end)
}

/// Splits the ring, starting at `tail`, into reads that do not wrap around. Yields (sequence, address, block count).
fn chunks(
    site: &LaneLocation,
    tail: u64,
    ring: u64,
    max_blocks: u64,
) -> impl Iterator<Item = (u64, u64, u64)> {
    let (layout, lane) = (site.layout, site.lane);
    let mut sequence = tail;
    std::iter::from_fn(move || {
        let remaining = tail + ring - sequence;
        if remaining == 0 {
            return None;
        }
        let blocks = max_blocks.min(remaining).min(ring - sequence % ring);
        let chunk = (sequence, layout.journal_block(lane, sequence), blocks);
        sequence += blocks;
        Some(chunk)
    })
}
