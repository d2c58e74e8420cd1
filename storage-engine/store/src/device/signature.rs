//! Detects the superblocks of Ashlar on a disk, whether or not they can be used.

use std::collections::BTreeMap;
use std::fmt;

use ashlar_io::{BLOCK_BYTES, DiskError, World};

use super::block_io::BlockIo;
use crate::format::{BadSuperblock, BlockKind, DeviceId, Superblock};

/// What a superblock says about its disk. Ordered from the most informative.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Signature {
    Ashlar(DeviceId),
    /// An Ashlar device whose format version is too old.
    AshlarObsolete,
    /// An Ashlar superblock that is corrupt or has a newer version.
    AshlarUnreadable,
}

impl fmt::Display for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Signature::Ashlar(device) => write!(f, "Ashlar device {device}"),
            Signature::AshlarUnreadable => f.write_str("unreadable Ashlar superblock"),
            Signature::AshlarObsolete => f.write_str("device of Ashlar 0.5 or earlier"),
        }
    }
}

/// The signatures on a disk, by the number of their block.
pub type Signatures = BTreeMap<u64, Signature>;

/// Returns the blocks in which a disk of `disk_blocks` can have a superblock.
fn locations(disk_blocks: u64) -> impl Iterator<Item = u64> {
    let ends = [0, 1, disk_blocks.saturating_sub(2), disk_blocks.saturating_sub(1)];
    ends.into_iter().filter(move |block| *block < disk_blocks)
}

fn detect(block: u64, bytes: &[u8]) -> Option<(u64, Signature)> {
    bytes.starts_with(&BlockKind::Superblock.magic()).then(|| match Superblock::decode(bytes, block) {
        Ok(superblock) => (block, Signature::Ashlar(superblock.device)),
        Err(BadSuperblock::Obsolete) => (block, Signature::AshlarObsolete),
        Err(_) => (block, Signature::AshlarUnreadable),
    })
}

/// Scans a disk for superblocks.
///
/// # Errors
/// Fails on a read error.
pub async fn find<W: World>(world: &W, disk: &W::Disk) -> Result<Signatures, DiskError> {
    let blocks = BlockIo::new(world, disk);
    let mut found = Signatures::new();
    for block in locations(blocks.count()) {
        found.extend(detect(block, &blocks.read(block, 1).await?));
    }
    Ok(found)
}

/// Like [`find`], for a disk that is not claimed. `read_at` fills a buffer from a byte offset.
///
/// # Errors
/// Fails on a read error.
pub fn find_with<E>(
    size_bytes: u64,
    read_at: impl Fn(&mut [u8], u64) -> Result<(), E>,
) -> Result<Signatures, E> {
    let mut found = Signatures::new();
    let mut bytes = [0; BLOCK_BYTES];
    for block in locations(size_bytes / BLOCK_BYTES as u64) {
        read_at(&mut bytes, block * BLOCK_BYTES as u64)?;
        found.extend(detect(block, &bytes));
    }
    Ok(found)
}
