//! Detects whether an aligned 4 KiB write is atomic on power loss (PROTOCOL S2).
//!
//! Sector writes are atomic, so 4 KiB sectors never tear. With smaller sectors the device must report a guarantee,
//! either through sysfs on newer kernels (`atomic_write_unit_*_bytes`) or through NVMe Identify. Without one, writes
//! are assumed to tear. On Linux 6.1, Identify requires `CAP_SYS_ADMIN`, without which the daemon uses the
//! result recorded when the device was formatted. Regular files are assumed to be atomic because the underlying storage
//! cannot be inspected (see `docs/reference/configuration.md`).
//!
//! NVMe guarantees atomicity only for commands up to the atomic write unit. We assume that larger commands tear only at
//! unit boundaries, which satisfies S2. For a strict guarantee, format the namespace with 4 KiB sectors.

use std::io;
use std::os::fd::BorrowedFd;

use ashlar_io::{BLOCK_BYTES, Tearing};

use super::nvme;
use crate::file::{FileKind, Geometry};
use crate::sys;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// The unit of a partition's `start` in sysfs, regardless of the device's sector size.
const SYSFS_SECTOR_BYTES: u64 = 512;

/// The block device properties that determine write atomicity.
#[derive(Debug, Clone, Copy, Default)]
struct DeviceProperties {
    sector_bytes: u32,
    /// Offset of the partition on its disk, or zero for a whole disk.
    start_bytes: u64,
    /// Minimum and maximum atomic write size reported by the kernel, in bytes.
    kernel: Option<(u64, u64)>,
    /// The result of NVMe Identify.
    nvme: nvme::AtomicityReport,
}

/// Detects the write atomicity of the file or block device `fd`.
pub(super) fn detect(fd: BorrowedFd<'_>, geometry: Geometry) -> io::Result<Tearing> {
    let device = match (geometry.kind, sys::block_device_number(fd)?) {
        (FileKind::BlockDevice, Some(device)) => device,
        _ => return Ok(Tearing::Atomic),
    };
    let parse_nonzero =
        |text: Option<String>| text.and_then(|text| text.parse::<u64>().ok()).filter(|&value| value > 0);
    let queue_limit = |name| parse_nonzero(sys::queue_attribute(device, name));
    let min = queue_limit("atomic_write_unit_min_bytes");
    // Only a partition has this attribute.
    let start = parse_nonzero(sys::device_attribute(device, "start")).unwrap_or(0);
    Ok(classify(DeviceProperties {
        sector_bytes: geometry.logical_block_bytes,
        start_bytes: start.saturating_mul(SYSFS_SECTOR_BYTES),
        kernel: min.zip(queue_limit("atomic_write_unit_max_bytes")),
        nvme: nvme::query_atomicity(fd),
    }))
}

fn classify(properties: DeviceProperties) -> Tearing {
    let by_sector = u64::from(properties.sector_bytes) == BLOCK;
    let by_kernel = properties.kernel.is_some_and(|(min, max)| min <= BLOCK && BLOCK <= max);
    let is_atomic = |units: nvme::AtomicUnits| units.is_atomic(BLOCK, properties.sector_bytes);
    let by_device = matches!(properties.nvme, nvme::AtomicityReport::Units(units) if is_atomic(units));
    // In an unaligned partition, every block straddles two physical blocks.
    let aligned = properties.start_bytes.is_multiple_of(BLOCK);
    if !aligned {
        Tearing::Torn
    } else if by_sector || by_kernel || by_device {
        Tearing::Atomic
    } else if properties.kernel.is_none() && properties.nvme == nvme::AtomicityReport::PermissionDenied {
        Tearing::Unknown
    } else {
        Tearing::Torn
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL_SECTORS: DeviceProperties = DeviceProperties {
        sector_bytes: 512,
        start_bytes: 0,
        kernel: None,
        nvme: nvme::AtomicityReport::None,
    };

    #[test]
    fn block_sized_sectors_are_atomic() {
        assert_eq!(classify(DeviceProperties { sector_bytes: 4096, ..SMALL_SECTORS }), Tearing::Atomic);
    }

    #[test]
    fn small_sectors_without_guarantee_can_tear() {
        assert_eq!(classify(SMALL_SECTORS), Tearing::Torn);
    }

    #[test]
    fn kernel_atomic_units_must_cover_a_block() {
        assert_eq!(
            classify(DeviceProperties { kernel: Some((512, 131_072)), ..SMALL_SECTORS }),
            Tearing::Atomic
        );
        assert_eq!(classify(DeviceProperties { kernel: Some((512, 2048)), ..SMALL_SECTORS }), Tearing::Torn);
        assert_eq!(
            classify(DeviceProperties { kernel: Some((8192, 65_536)), ..SMALL_SECTORS }),
            Tearing::Torn
        );
    }

    #[test]
    fn nvme_atomic_unit_must_cover_a_block() {
        let units = nvme::AtomicUnits { unit_sectors: 8, boundary_sectors: 0, boundary_offset: 0 };
        assert_eq!(
            classify(DeviceProperties { nvme: nvme::AtomicityReport::Units(units), ..SMALL_SECTORS }),
            Tearing::Atomic
        );
        let single = nvme::AtomicUnits { unit_sectors: 1, ..units };
        assert_eq!(
            classify(DeviceProperties { nvme: nvme::AtomicityReport::Units(single), ..SMALL_SECTORS }),
            Tearing::Torn
        );
    }

    #[test]
    fn denied_identify_gives_unknown_unless_sysfs_decides() {
        let denied = DeviceProperties { nvme: nvme::AtomicityReport::PermissionDenied, ..SMALL_SECTORS };
        assert_eq!(classify(denied), Tearing::Unknown);
        assert_eq!(classify(DeviceProperties { kernel: Some((512, 2048)), ..denied }), Tearing::Torn);
        assert_eq!(classify(DeviceProperties { start_bytes: 512, ..denied }), Tearing::Torn);
    }

    #[test]
    fn an_unaligned_partition_is_torn() {
        let start_bytes = 63 * SYSFS_SECTOR_BYTES;
        assert_eq!(
            classify(DeviceProperties { start_bytes, kernel: Some((512, 4096)), ..SMALL_SECTORS }),
            Tearing::Torn
        );
        assert_eq!(
            classify(DeviceProperties {
                start_bytes: 2048 * SYSFS_SECTOR_BYTES,
                kernel: Some((512, 4096)),
                ..SMALL_SECTORS
            }),
            Tearing::Atomic
        );
    }
}
