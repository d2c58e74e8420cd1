//! Offline scan of a lane's journal, starting at the tail recorded in the root (PROTOCOL S5).

use ashlar_io::{BLOCK_BYTES, DiskError, World};

use super::block_io::{BlockIo, chunks};
use crate::format::{Area, JournalBlock, Root, Superblock};

/// Bounds and watermarks of the live part of a journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalSummary {
    /// Sequence of the oldest block that recovery needs.
    pub tail: u64,
    /// Sequence number after the last valid block.
    pub end: u64,
    /// Incarnation of the last block, or of the root if there is none.
    pub incarnation: u32,
    /// Number of the first record of the tail.
    pub first_record: u64,
    /// Number of the record that comes next.
    pub next_record: u64,
    /// The data of all records below this number is durable (PROTOCOL S1).
    pub landed: u64,
    /// Sequence number of a block that is known to have been durable but is missing. Its records are lost.
    pub gap: Option<u64>,
}

/// Scans the entire ring to find the end of the journal.
pub(super) async fn scan<W: World>(
    blocks: &BlockIo<'_, W>,
    superblock: &Superblock,
    root: &Root,
) -> Result<JournalSummary, DiskError> {
    let (layout, lane) = (&superblock.layout, root.lane);
    let mut summary = JournalSummary {
        tail: root.tail,
        end: root.tail,
        incarnation: root.incarnation,
        first_record: root.first_record,
        next_record: root.first_record,
        landed: 0,
        gap: None,
    };
    let mut last_crc = None;
    let mut ended = false;
    let mut expected = root.tail;
    for (first, count) in ring::<W>(layout.journal(lane), root.tail) {
        let buffer = blocks.read_chunk(first, count).await?;
        for (address, bytes) in (first..).zip(buffer.chunks_exact(BLOCK_BYTES)) {
            let sequence = expected;
            expected = expected.saturating_add(1);
            let opened = JournalBlock::open(bytes, layout, superblock.device, lane, address);
            let Some(block) = opened.ok().filter(|block| block.header.sequence == sequence) else {
                ended = true;
                continue;
            };
            let header = block.header;
            // The tail block's predecessor may have been overwritten.
            let continues = last_crc.is_none_or(|crc| header.predecessor == crc)
                && header.first_record == summary.next_record
                && header.incarnation >= summary.incarnation;
            if ended || !continues {
                ended = true;
                if header.acked_through >= summary.end {
                    summary.gap = Some(summary.end);
                }
                continue;
            }
            summary.end = sequence.saturating_add(1);
            summary.incarnation = header.incarnation;
            summary.next_record = header.first_record + u64::from(block.records);
            summary.landed = summary.landed.max(header.landed);
            last_crc = Some(block.crc);
        }
        blocks.world.yield_now().await;
    }
    // Every root except the initial one guarantees that the blocks from its tail to `acked_through` were durable.
    if last_crc.is_none() && root.incarnation > 0 || summary.end <= root.acked_through {
        summary.gap = Some(summary.end);
    }
    Ok(summary)
}

/// Calls `visit` for each block from the tail to the end found by [`scan`].
pub(super) async fn replay<W: World>(
    blocks: &BlockIo<'_, W>,
    superblock: &Superblock,
    lane: u32,
    journal: &JournalSummary,
    mut visit: impl FnMut(&JournalBlock<'_>),
) -> Result<(), DiskError> {
    let layout = &superblock.layout;
    let mut remaining = journal.end - journal.tail;
    for (first, count) in ring::<W>(layout.journal(lane), journal.tail) {
        let count = count.min(usize::try_from(remaining).unwrap_or(usize::MAX));
        if count == 0 {
            break;
        }
        remaining -= count as u64;
        let buffer = blocks.read_chunk(first, count).await?;
        for (address, bytes) in (first..).zip(buffer.chunks_exact(BLOCK_BYTES)) {
            // `scan` has already validated this block.
            if let Ok(block) = JournalBlock::open(bytes, layout, superblock.device, lane, address) {
                visit(&block);
            }
        }
        blocks.world.yield_now().await;
    }
    Ok(())
}

/// Splits the ring into buffer-sized chunks, starting at `tail` and wrapping around.
fn ring<W: World>(ring: Area, tail: u64) -> impl Iterator<Item = (u64, usize)> {
    let start = tail % ring.blocks;
    chunks::<W>(ring.first + start, ring.blocks - start).chain(chunks::<W>(ring.first, start))
}
