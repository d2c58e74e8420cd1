//! The units in which volumes are addressed and provisioned.

/// The store's block size, which is the unit of checksums. Volume sizes must be a multiple of it.
pub const BLOCK_BYTES: u64 = 4096;

/// The store's extent size, which is the unit of allocation in a pool.
pub const EXTENT_BYTES: u64 = 4 << 20;

/// Rounds a size in bytes up to whole extents.
pub(crate) fn round_up_to_extents(bytes: u64) -> u64 {
    bytes.checked_next_multiple_of(EXTENT_BYTES).unwrap_or(u64::MAX)
}
