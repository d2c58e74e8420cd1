//! Offline scan of a lane's journal, starting at the tail recorded in the root (PROTOCOL S5).

use ashlar_io::{DiskError, World};

use super::block_io::BlockIo;
use crate::format::{JournalBlock, Root, Superblock};
use crate::lane::recovery::scan;
use crate::lane::{JournalPosition, LaneLocation, copies};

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
    /// Sequence number of the first block that is known to have been durable but is lost.
    pub gap: Option<u64>,
    /// Sequence numbers of the durable blocks of which only a copy in a later block is left.
    pub restored: Vec<u64>,
}

/// Returns how far a lane that is not open has come (PROTOCOL S25), or `None` if it has no valid root.
///
/// # Errors
/// Fails if the disk does.
pub async fn read_position<W: World>(
    world: &W,
    disk: &W::Disk,
    site: &LaneLocation,
) -> Result<Option<JournalPosition>, DiskError> {
    let roots = copies::read_roots(world, disk, site).await?;
    let Some((root, _)) = copies::newest(&roots, |root| root.generation) else { return Ok(None) };
    Ok(Some(scan::journal(world, disk, site, root, JournalPosition::default(), |_| {}).await?.found))
}

/// Calls `visit` for each live block, or for its copy if it is missing, exactly as recovery does.
pub(super) async fn scan<W: World>(
    blocks: &BlockIo<'_, W>,
    superblock: &Superblock,
    root: &Root,
    mut visit: impl FnMut(&JournalBlock<'_>),
) -> Result<JournalSummary, DiskError> {
    let site = LaneLocation { device: superblock.device, layout: superblock.layout, lane: root.lane };
    let mut landed = 0;
    let end = scan::journal(blocks.world, blocks.disk, &site, root, JournalPosition::default(), |block| {
        landed = block.header.landed.max(landed);
        visit(block);
    })
    .await?;
    Ok(JournalSummary {
        tail: end.tail,
        end: end.sequence,
        incarnation: end.incarnation,
        first_record: root.first_record,
        next_record: end.next_record,
        landed,
        gap: end.gaps.first().map(|gap| gap.first),
        restored: end.restored,
    })
}
