//! Converts CSI capacity ranges to volume sizes.
//!
//! Volumes are rounded up, but Kubernetes gets the size that was requested. The provisioner refuses a claim that is
//! smaller than its snapshot, so with the rounded size, a claim of `1G` could not be restored into another of `1G`.

use tonic::Status;

use ashlar_csi::v1::CapacityRange;

const MIB: u64 = 1 << 20;

/// The volume size when none is requested.
const DEFAULT_SIZE: u64 = 1 << 30;

/// Volume sizes are multiples of this.
const BLOCK: u64 = 4096;

/// Maximum volume size.
pub(crate) const SIZE_MAX: u64 = ashlar_proto::VOLUME_BYTES_MAX;

/// Inclusive limits of a size in bytes. `None` means unbounded.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bounds {
    pub(crate) min: Option<u64>,
    pub(crate) max: Option<u64>,
}

/// Validates a capacity range, in which 0 means unbounded.
pub(crate) fn bounds(range: Option<CapacityRange>) -> Result<Bounds, Status> {
    let range = range.unwrap_or_default();
    let bound = |bytes: i64| match bytes {
        0 => Ok(None),
        bytes => u64::try_from(bytes).map(Some),
    };
    let out_of_range = |reason: String| Status::out_of_range(format!("capacity_range: {reason}"));
    let (Ok(min), Ok(max)) = (bound(range.required_bytes), bound(range.limit_bytes)) else {
        return Err(out_of_range("sizes must not be negative".to_owned()));
    };
    if let (Some(min), Some(max)) = (min, max)
        && min > max
    {
        return Err(out_of_range(format!("required_bytes ({min}) exceeds limit_bytes ({max})")));
    }
    Ok(Bounds { min, max })
}

/// Chooses the size of a new or expanded volume, at least `min_bytes`. Rounds up to a whole MiB if the range allows, or
/// else to a whole block.
pub(crate) fn size(range: Option<CapacityRange>, min_bytes: u64) -> Result<u64, Status> {
    let Bounds { min, max } = bounds(range)?;
    let wanted = min.unwrap_or(DEFAULT_SIZE.min(max.unwrap_or(DEFAULT_SIZE))).max(min_bytes);
    let max = max.unwrap_or(SIZE_MAX).min(SIZE_MAX);
    for unit in [MIB, BLOCK] {
        if let Some(rounded_up) = wanted.checked_next_multiple_of(unit)
            && rounded_up <= max
        {
            return Ok(rounded_up);
        }
    }
    // With no lower bound, an unaligned limit can be rounded down.
    let rounded_down = wanted - wanted % BLOCK;
    if min.is_none() && (1..=max).contains(&rounded_down) {
        return Ok(rounded_down);
    }
    Err(Status::out_of_range(format!(
        "capacity_range: no valid size in range; the size must be a multiple of {BLOCK} bytes between \
         {} and {SIZE_MAX}",
        min_bytes.max(BLOCK)
    )))
}

/// Like [`size`], but defaults to `source_bytes`, which is also the minimum.
pub(crate) fn clone_size(range: Option<CapacityRange>, source_bytes: u64) -> Result<u64, Status> {
    match bounds(range)? {
        Bounds { max: Some(max), .. } if max < source_bytes => Err(Status::out_of_range(format!(
            "capacity_range: limit_bytes ({max}) is less than the size of the source ({source_bytes})"
        ))),
        Bounds { min: Some(min), .. } if min > source_bytes => size(range, source_bytes),
        _ => Ok(source_bytes),
    }
}

/// Returns the size that was requested for a volume, snapshot or backup.
pub(crate) fn requested(size_bytes: u64, padding_bytes: u64) -> u64 {
    size_bytes.saturating_sub(padding_bytes)
}

/// Converts a size or count to the signed type that CSI uses.
pub(crate) fn signed(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sized(required_bytes: i64, limit_bytes: i64) -> Option<u64> {
        size(Some(CapacityRange { required_bytes, limit_bytes }), 0).ok()
    }

    #[test]
    fn clone_is_at_least_as_large_as_its_source() {
        let source = MIB + BLOCK;
        let sized = |required_bytes, limit_bytes| {
            clone_size(Some(CapacityRange { required_bytes, limit_bytes }), source).ok()
        };
        assert_eq!([sized(0, 0), sized(1, 0), sized(0, 8 << 20)], [Some(source); 3]);
        assert_eq!(sized((2 << 20) + 1, 0), Some(3 * MIB));
        assert_eq!(sized(1, 1 << 20), None);
    }

    #[test]
    fn size_is_raised_to_filesystem_minimum_within_limit() {
        let sized = |required_bytes, limit_bytes| {
            let range = CapacityRange { required_bytes, limit_bytes };
            size(Some(range), 300 * MIB).map_err(|status| status.code())
        };
        assert_eq!(sized(1, 0), Ok(300 * MIB));
        assert_eq!(sized(1, 300 << 20), Ok(300 * MIB));
        assert_eq!(sized(400 << 20, 0), Ok(400 * MIB));
        assert_eq!(sized(0, 0), Ok(DEFAULT_SIZE));
        for min in [0, 1] {
            assert_eq!(sized(min, (300 << 20) - 1), Err(tonic::Code::OutOfRange));
        }
    }

    #[test]
    fn size_is_within_requested_range() {
        assert_eq!(size(None, 0).ok(), Some(1 << 30));
        assert_eq!(sized(1, 0), Some(MIB));
        assert_eq!(sized(1, 5000), Some(4096));
        assert_eq!(sized(0, 10_000), Some(8192), "no lower bound");
        assert_eq!(sized(3 << 30, 3 << 30), Some(3 << 30));
        for (min, max) in [(-1, 0), (2, 1), (4097, 8000), (i64::MAX, 0), (0, 100)] {
            assert_eq!(sized(min, max), None, "{min} to {max}");
        }
    }
}
