//! Scans the journal ring from its tail (PROTOCOL S5, S25).
//!
//! 1. Follow the chain of valid blocks. After a crash it simply ends.
//! 2. Search the rest of the ring, or as far as the anchor allows, for blocks that declare later ones durable.
//! 3. If there are any, the chain ended at damage. Follow it again from there, and replace each missing block with the
//!    copy in the next valid one. A missing block without a copy is a gap.
//! 4. If the journal seems to have been longer, it ends with a gap that may have described anything.

use std::collections::{BTreeSet, VecDeque};
use std::ops::{ControlFlow, Range};

use ashlar_io::{BLOCK_BYTES, Bug, DiskError, World};
use futures_util::stream;
use futures_util::stream::StreamExt;

use crate::format::block::unverified_generation;
use crate::format::journal::RECORD_BYTES;
use crate::format::journal_anchor::ANCHOR_INTERVAL;
use crate::format::{JournalAnchor, JournalBlock, RecentBlocks, Root};
use crate::lane::retry;
use crate::lane::types::{JournalPosition, LaneLocation};

/// Maximum concurrent journal reads.
const READS_IN_FLIGHT: usize = 8;

/// Blocks that are searched after the anchor and the last valid block (16 MiB). One interval would suffice unless the
/// device has lost a write of the anchor.
const SEARCHED_BLOCKS: u64 = 4 * ANCHOR_INTERVAL;

/// Length of a run of bad sectors that is not taken for the end of the journal. A shorter one is usually followed by
/// blocks that have copies of it, if it was in use (PROTOCOL S5).
const UNREADABLE_RUN_BLOCKS: u64 = 32;

/// Upper bound of the number of records in a block, whose smallest record has 8 bytes.
const RECORDS_PER_BLOCK_MAX: u64 = RECORD_BYTES as u64 / 8;

/// Consecutive durable blocks that are missing, and have no copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Gap {
    /// Sequence number of the first.
    pub(crate) first: u64,
    pub(crate) count: u64,
}

/// The live part of a journal.
pub(crate) struct JournalEnd {
    /// Sequence number of the first block. Later than the root's tail if the journal has overwritten that.
    pub(crate) tail: u64,
    /// Sequence number of the next block.
    pub(crate) sequence: u64,
    /// Incarnation of the last block.
    pub(crate) incarnation: u32,
    /// How far the lane has come according to any valid block. No position that it has reported is later (S25).
    pub(crate) found: JournalPosition,
    /// CRC of the last valid block.
    pub(crate) crc: u32,
    /// Number of the next record.
    pub(crate) next_record: u64,
    /// First record number of each block, starting at the tail.
    pub(crate) first_records: VecDeque<u64>,
    pub(crate) recent: RecentBlocks,
    pub(crate) gaps: Vec<Gap>,
    /// The sequence numbers of the missing blocks that were replayed from a copy.
    pub(crate) restored: Vec<u64>,
    /// Whether the last block is known, so that the next one must chain to it.
    is_linked: bool,
}

impl JournalEnd {
    fn is_continued_by(&self, world: &impl World, block: &JournalBlock<'_>) -> bool {
        let header = block.header;
        let chains = header.predecessor == self.crc && header.first_record == self.next_record;
        header.sequence == self.sequence
            && header.incarnation >= self.incarnation
            && (chains || !self.is_linked || world.bug(Bug::IgnoreBrokenChain))
    }

    fn accept(&mut self, block: &JournalBlock<'_>) {
        assert_eq!(block.header.sequence, self.sequence, "blocks are replayed in order");
        self.sequence += 1;
        self.incarnation = block.header.incarnation;
        self.crc = block.crc;
        self.is_linked = true;
        self.next_record = block.header.first_record + u64::from(block.records);
        self.first_records.push_back(block.header.first_record);
        self.recent.push_recovered(block);
    }

    /// Passes the next block, whose records are lost.
    fn skip(&mut self) {
        match self.gaps.last_mut() {
            Some(gap) if gap.first + gap.count == self.sequence => gap.count += 1,
            _ => self.gaps.push(Gap { first: self.sequence, count: 1 }),
        }
        self.sequence += 1;
        self.crc = 0;
        self.is_linked = false;
        self.first_records.push_back(self.next_record);
        self.recent.clear();
    }
}

/// What the root and the blocks after the end of the chain reveal.
#[derive(Debug, Clone, Copy)]
struct Evidence {
    /// All blocks up to this sequence number were durable.
    acked_through: u64,
    /// The oldest incarnation of a block that says so.
    witness: u32,
    /// The highest sequence number and incarnation of any valid block.
    newest: u64,
    incarnation: u32,
}

impl Evidence {
    fn add(&mut self, block: &JournalBlock<'_>) {
        let header = block.header;
        if header.acked_through > self.acked_through {
            self.acked_through = header.acked_through;
            self.witness = header.incarnation;
        } else if header.acked_through == self.acked_through {
            self.witness = self.witness.min(header.incarnation);
        }
        self.newest = self.newest.max(header.sequence);
        self.incarnation = self.incarnation.max(header.incarnation);
    }

    /// Adds the position that the lane is known to have reached. Returns whether all blocks that were found are older.
    fn add_position(&mut self, reached: JournalPosition, found: JournalPosition) -> bool {
        if found < reached {
            self.incarnation = reached.incarnation;
        } else if found.incarnation == reached.incarnation && reached.sequence > self.acked_through {
            self.acked_through = reached.sequence;
            self.witness = reached.incarnation;
        }
        found < reached
    }

    /// Returns whether a block is known not to be left over from beyond the end that an earlier recovery found.
    fn vouches_for(&self, block: &JournalBlock<'_>) -> bool {
        block.header.sequence <= self.acked_through || block.header.incarnation >= self.witness
    }
}

/// Calls `visit` for each live block or its copy, in order.
pub(crate) async fn journal<W: World>(
    world: &W,
    disk: &W::Disk,
    site: &LaneLocation,
    root: &Root,
    reached: JournalPosition,
    mut visit: impl FnMut(&JournalBlock<'_>),
) -> Result<JournalEnd, DiskError> {
    let ring = site.layout.journal(site.lane).blocks;
    let anchor = read_anchor(world, disk, site).await?;
    let mut end = JournalEnd {
        tail: root.tail,
        sequence: root.tail,
        incarnation: root.incarnation,
        found: JournalPosition::default(),
        crc: 0,
        next_record: root.first_record,
        first_records: VecDeque::new(),
        recent: RecentBlocks::default(),
        gaps: Vec::new(),
        restored: Vec::new(),
        // The tail block's predecessor may have been overwritten.
        is_linked: false,
    };
    let mut evidence = Evidence {
        acked_through: root.acked_through,
        witness: u32::MAX,
        newest: 0,
        incarnation: root.incarnation,
    };
    let unreadable = read_blocks(world, disk, site, root.tail..root.tail + ring, |position, block| {
        if let Some(block) = block {
            evidence.add(block);
            if position == end.sequence && end.is_continued_by(world, block) {
                end.accept(block);
                visit(block);
            }
        }
        // An anchor of an earlier incarnation means that the device has lost a later write of it.
        if let Some(anchor) = anchor
            && anchor.incarnation >= evidence.incarnation
        {
            let known = anchor.sequence.max(evidence.newest).max(evidence.acked_through);
            if position >= known + SEARCHED_BLOCKS {
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    })
    .await?;
    end.found = JournalPosition {
        incarnation: evidence.incarnation,
        sequence: evidence.newest.max(root.tail.saturating_sub(1)),
    };
    let is_rolled_back = !world.bug(Bug::IgnoreJournalPosition) && evidence.add_position(reached, end.found);
    if is_rolled_back {
        tracing::error!(
            device = %site.device, lane = site.lane,
            "journal is older than at its last use: the device was restored from an image or has lost writes"
        );
    }
    let is_ignored = world.bug(Bug::IgnoreGapBelowAcked) && !end.first_records.is_empty();
    if evidence.acked_through >= end.sequence && !is_ignored {
        Box::pin(pass_gaps(world, disk, site, &mut end, evidence, visit)).await?;
    }
    let is_unreadable = |sequence| unreadable.contains(&site.layout.journal_block(site.lane, sequence));
    if is_rolled_back || (end.sequence..end.sequence + UNREADABLE_RUN_BLOCKS).all(is_unreadable) {
        end.skip();
    }
    if !end.is_linked && !end.gaps.is_empty() {
        // Record numbers and incarnations must not repeat those of the missing blocks.
        end.next_record += (end.sequence - end.tail) * RECORDS_PER_BLOCK_MAX;
        end.incarnation = end.incarnation.max(evidence.incarnation);
    }
    debug_assert_eq!(
        end.tail + end.first_records.len() as u64,
        end.sequence,
        "each block is replayed or lost"
    );
    debug_assert!(
        is_ignored || end.sequence > evidence.acked_through,
        "the journal continues after all durable blocks"
    );
    Ok(end)
}

/// Continues the chain up to the last block that was durable, and from there as far as it is intact.
async fn pass_gaps<W: World>(
    world: &W,
    disk: &W::Disk,
    site: &LaneLocation,
    end: &mut JournalEnd,
    evidence: Evidence,
    mut visit: impl FnMut(&JournalBlock<'_>),
) -> Result<(), DiskError> {
    let ring = site.layout.journal(site.lane).blocks;
    let newest = evidence.newest.max(evidence.acked_through);
    if newest >= end.tail + ring {
        // A newer root was lost, and the journal has since overwritten what this one needs. Half of the ring is given
        // up as well, so that it has space for a checkpoint.
        let tail = (newest + 1 - ring / 2).max(end.sequence);
        end.gaps.push(Gap { first: end.sequence, count: tail - end.sequence });
        end.tail = tail;
        end.sequence = tail;
        end.is_linked = false;
        end.first_records.clear();
        end.recent.clear();
    }
    read_blocks(world, disk, site, end.sequence..newest + 1, |position, block| {
        let block = block.filter(|block| block.header.sequence == position);
        if end.sequence <= evidence.acked_through {
            let is_current = |block: &&JournalBlock<'_>| {
                evidence.vouches_for(block) && block.header.incarnation >= end.incarnation
            };
            let Some(block) = block.filter(is_current) else { return ControlFlow::Continue(()) };
            while end.sequence < position && end.sequence <= evidence.acked_through {
                match block.copy_of(end.sequence) {
                    Some(copy) if !end.is_linked || copy.header.first_record == end.next_record => {
                        end.restored.push(end.sequence);
                        end.accept(&copy);
                        visit(&copy);
                    }
                    _ => end.skip(),
                }
            }
        }
        match block.filter(|block| end.is_continued_by(world, block)) {
            Some(block) => {
                end.accept(block);
                visit(block);
            }
            None if end.sequence > evidence.acked_through => return ControlFlow::Break(()),
            None => {}
        }
        ControlFlow::Continue(())
    })
    .await?;
    while end.sequence <= evidence.acked_through {
        end.skip();
    }
    Ok(())
}

/// Returns the anchor, if the lane has a valid one.
async fn read_anchor<W: World>(
    world: &W,
    disk: &W::Disk,
    site: &LaneLocation,
) -> Result<Option<JournalAnchor>, DiskError> {
    let Some(address) = JournalAnchor::address(&site.layout, site.lane) else { return Ok(None) };
    let (bytes, _) = retry::read_lossy(world, disk, address, world.spare_buffer(1)).await?;
    Ok(JournalAnchor::decode(&bytes, site.device, address))
}

/// Reads the ring at the positions of `sequences`. Calls `visit` with each, and with the block there if it is valid and
/// not from an earlier pass through the ring. Returns the addresses of the unreadable blocks.
pub(super) async fn read_blocks<W: World>(
    world: &W,
    disk: &W::Disk,
    site: &LaneLocation,
    sequences: Range<u64>,
    mut visit: impl FnMut(u64, Option<&JournalBlock<'_>>) -> ControlFlow<()>,
) -> Result<BTreeSet<u64>, DiskError> {
    let LaneLocation { device, layout, lane } = site;
    let ring = layout.journal(*lane).blocks;
    let mut next = sequences.start;
    // No read wraps around.
    let chunks = std::iter::from_fn(|| {
        let blocks =
            sequences.end.saturating_sub(next).min(W::MAX_BUFFER_BLOCKS as u64).min(ring - next % ring);
        next += blocks;
        (blocks > 0).then_some((next - blocks, blocks))
    });
    let reads = chunks.map(|(first, blocks)| async move {
        let buffer = world.spare_buffer(blocks as usize);
        (first, retry::read_lossy(world, disk, layout.journal_block(*lane, first), buffer).await)
    });
    let mut reads = stream::iter(reads).buffered(READS_IN_FLIGHT);
    let mut unreadable = BTreeSet::new();
    while let Some((first, read)) = reads.next().await {
        let (buffer, bad_sectors) = read?;
        unreadable.extend(bad_sectors);
        for (position, bytes) in (first..).zip(buffer.as_chunks::<BLOCK_BYTES>().0) {
            // Most of the ring is outdated, and not worth a CRC.
            let block = if unverified_generation(bytes) >= position {
                JournalBlock::open(bytes, layout, *device, *lane, layout.journal_block(*lane, position)).ok()
            } else {
                None
            };
            if visit(position, block.as_ref()).is_break() {
                return Ok(unreadable);
            }
        }
        world.yield_now().await;
    }
    Ok(unreadable)
}
