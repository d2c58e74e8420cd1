//! The reasons for which a lane cannot be opened.

use ashlar_io::DiskError;

use crate::format::BadBlock;
use crate::lane::types::LaneError;

/// Error from recovering a lane.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// Disk I/O failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// Both copies of both root slots are corrupt.
    #[error(
        "all roots of lane {lane} are corrupt ({even}; {odd}); run `ashlar device check` for details; \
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
    ///
    /// [`Bug::FailDeviceOnBadMetadata`]: ashlar_io::Bug::FailDeviceOnBadMetadata
    #[error("metadata of lane {lane} is damaged")]
    Damaged { lane: u32 },
    /// The recovered state could not be made durable.
    #[error("failed to persist recovered state: {0}")]
    Lane(#[from] LaneError),
}
