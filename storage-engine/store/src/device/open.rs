//! Finds the newest valid superblock of a device.
//!
//! The front copies record the location of the back copies. The last two blocks of the disk are always read as well,
//! because both front copies may be corrupt and because growing writes the new back copies first (PROTOCOL S4). The
//! highest generation wins.

use ashlar_io::{DiskError, World};

use super::block_io::BlockIo;
use crate::format::{BadBlock, BadSuperblock, DeviceId, Superblock};

/// State of one superblock copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyState {
    /// Device block address.
    pub address: u64,
    /// Generation of the copy, or the reason it is invalid.
    pub state: Result<u64, BadSuperblock>,
}

/// Result of opening a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenDevice {
    /// The newest valid superblock.
    pub superblock: Superblock,
    /// State of each superblock copy, by index.
    pub copies: [CopyState; 4],
    /// Number of disk blocks beyond the formatted size; see [`super::grow`].
    pub grown_by: u64,
}

impl OpenDevice {
    /// Returns whether a copy is corrupt or stale. If so, call [`super::restore`] before writing to the device.
    pub fn needs_restoring(&self) -> bool {
        // Each generation is written to two copies; the other two keep the previous generation.
        let newest = self.superblock.generation;
        !self.copies.iter().all(|copy| copy.state.is_ok_and(|generation| newest - generation <= 1))
    }
}

/// A device cannot be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// A read failed and no valid copy was found.
    #[error("failed to read superblock: {0}")]
    Disk(#[from] DiskError),
    /// There is no superblock.
    #[error("not an Ashlar device; run `ashlar device format` to format it")]
    NotFormatted,
    /// All superblock copies are corrupt.
    #[error(
        "all superblock copies are corrupt (first error: {first}); run `ashlar device format --force` and \
         rebuild the data from other replicas"
    )]
    AllBad {
        /// Error for the first copy that has the superblock magic number.
        first: BadSuperblock,
    },
    /// The format version or a required feature is unsupported.
    #[error("{0}; use a newer version of Ashlar to open this device")]
    UnsupportedFormat(BadSuperblock),
    /// The format version is too old.
    #[error(
        "the device was formatted by Ashlar 0.5 or earlier and was left unchanged; back up its volumes with that \
         version and restore them in a new cluster with `ashlar backup recover`, or erase it with \
         `ashlar device format --force`"
    )]
    Obsolete,
    /// The disk is smaller than the formatted size.
    #[error(
        "disk has {found} blocks but was formatted with {expected}; restore its size or, if the truncated \
         data is lost, run `ashlar device format --force` and rebuild from other replicas"
    )]
    Shrunk {
        /// Formatted size in blocks.
        expected: u64,
        /// Current size in blocks.
        found: u64,
    },
    /// The two front copies have different device IDs.
    #[error(
        "superblock copies belong to different devices ({first} and {second}): the disk was partially \
         overwritten; run `ashlar device inspect` to see both"
    )]
    ConflictingSuperblocks {
        /// Device ID in the first copy.
        first: DeviceId,
        /// Device ID in the second copy.
        second: DeviceId,
    },
}

/// Address and decoding result of a superblock copy.
type DecodedCopy = (u64, Result<Superblock, BadSuperblock>);

/// Reads and validates the superblock without writing to the disk.
///
/// # Errors
/// Fails if the disk is not a usable Ashlar device. The message includes the remedy.
pub async fn open<W: World>(world: &W, disk: &W::Disk) -> Result<OpenDevice, OpenError> {
    let blocks = BlockIo::new(world, disk);
    let count = blocks.count();
    if count < 2 {
        return Err(OpenError::NotFormatted);
    }
    let ends = [0, 1, count.saturating_sub(2), count.saturating_sub(1)];
    let mut copies: Vec<DecodedCopy> = Vec::new();
    let mut first_io_error = None;
    for address in ends {
        copies.push(read_copy(&blocks, address, &mut first_io_error).await);
    }
    let front: Vec<&Superblock> = copies[..2].iter().filter_map(|(_, copy)| copy.as_ref().ok()).collect();
    if let [first, second] = front.as_slice()
        && first.device != second.device
    {
        return Err(OpenError::ConflictingSuperblocks { first: first.device, second: second.device });
    }
    // Ignore back copies left by a previous format.
    let front = front.into_iter().max_by_key(|copy| copy.generation).cloned();
    if let Some(front) = &front {
        for address in front.layout.superblocks().into_iter().skip(2) {
            if !ends.contains(&address) && address < count {
                copies.push(read_copy(&blocks, address, &mut first_io_error).await);
            }
        }
    }
    for (_, copy) in &copies {
        // Beside a valid front copy, it was left by a previous format.
        if front.is_none() && *copy == Err(BadSuperblock::Obsolete) {
            return Err(OpenError::Obsolete);
        }
        if let Err(newer @ (BadSuperblock::Version { .. } | BadSuperblock::Features { .. })) = copy {
            return Err(OpenError::UnsupportedFormat(*newer));
        }
    }
    let same_device = |copy: &&Superblock| front.as_ref().is_none_or(|front| front.device == copy.device);
    let good = copies.iter().filter_map(|(_, copy)| copy.as_ref().ok()).filter(same_device);
    let Some(superblock) = good.max_by_key(|copy| copy.generation).cloned() else {
        return Err(match first_io_error {
            Some(error) => OpenError::Disk(error),
            None => no_superblock(&copies),
        });
    };
    let expected = superblock.layout.device_blocks();
    if expected > count {
        return Err(OpenError::Shrunk { expected, found: count });
    }
    let state = |address| {
        let state = match copies.iter().find(|(copy_address, _)| *copy_address == address) {
            Some((_, Ok(copy))) if copy.device == superblock.device => Ok(copy.generation),
            Some((_, Ok(copy))) => Err(BadBlock::Device { found: copy.device }.into()),
            Some((_, Err(bad))) => Err(*bad),
            // Not expected: the back copies were read from the end of the disk or from where the front copy points.
            None => Err(BadBlock::Length(0).into()),
        };
        CopyState { address, state }
    };
    let copies = superblock.layout.superblocks().map(state);
    Ok(OpenDevice { copies, grown_by: count - expected, superblock })
}

/// Reads one copy. An unreadable copy is treated as corrupt, and the I/O error is saved in case no copy is valid.
async fn read_copy<W: World>(
    blocks: &BlockIo<'_, W>,
    address: u64,
    first_io_error: &mut Option<DiskError>,
) -> DecodedCopy {
    let copy = match blocks.read_one(address).await {
        Ok(block) => Superblock::decode(&block, address),
        Err(error) => {
            first_io_error.get_or_insert(error);
            Err(BadBlock::Unreadable.into())
        }
    };
    (address, copy)
}

/// Builds the error for a disk without a valid superblock.
fn no_superblock(copies: &[DecodedCopy]) -> OpenError {
    let first_error = copies.iter().find_map(|(_, copy)| match copy {
        Err(BadSuperblock::Block(BadBlock::Magic { .. })) | Ok(_) => None,
        Err(bad) => Some(*bad),
    });
    first_error.map_or(OpenError::NotFormatted, |first| OpenError::AllBad { first })
}
