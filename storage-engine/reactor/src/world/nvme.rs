//! Queries a local NVMe device for its health, its formats, and its atomic write units (NVMe NVM Command Set 1.0
//! §2.1.4): NAWUPF, NABSPF and NABO of the namespace.

use std::mem;
use std::os::fd::{AsRawFd, BorrowedFd};

use ashlar_io::Smart;

/// `struct nvme_passthru_cmd` (linux/nvme_ioctl.h).
#[repr(C)]
#[derive(Default)]
struct PassthroughCommand {
    opcode: u8,
    flags: u8,
    reserved: u16,
    nsid: u32,
    cdw2: u32,
    cdw3: u32,
    metadata: u64,
    address: u64,
    metadata_len: u32,
    data_len: u32,
    cdw10: u32,
    cdw11: u32,
    cdw12: u32,
    cdw13: u32,
    cdw14: u32,
    cdw15: u32,
    timeout_ms: u32,
    result: u32,
}

const _: () = assert!(mem::size_of::<PassthroughCommand>() == 72);

/// `NVME_IOCTL_ID`: returns the namespace ID of a block device.
const IOCTL_ID: libc::c_ulong = 0x4e40;
/// `NVME_IOCTL_ADMIN_CMD`.
const IOCTL_ADMIN: libc::c_ulong = 0xc048_4e41;
const OPCODE_IDENTIFY: u8 = 0x06;
/// Identify Namespace data structure.
const CNS_NAMESPACE: u32 = 0x00;
const OPCODE_GET_LOG_PAGE: u8 = 0x02;
/// Dword 10 for the 128 dwords of the SMART log. Retain Asynchronous Event leaves its events to other programs.
const SMART_LOG: u32 = 127 << 16 | 1 << 15 | 0x02;

const SMART_BYTES: usize = 512;

const IDENTIFY_BYTES: usize = 4096;

/// Power-fail atomicity parameters, in logical blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct AtomicUnits {
    /// Largest write that is atomic.
    pub(super) unit_sectors: u32,
    /// Distance of the boundaries that an atomic write must not cross, zero if there are none.
    pub(super) boundary_sectors: u32,
}

impl AtomicUnits {
    /// Returns whether aligned writes of `bytes` are atomic with a sector size of `sector_bytes`.
    pub(super) fn is_atomic(self, bytes: u64, sector_bytes: u32) -> bool {
        let to_bytes = |sectors: u32| u64::from(sectors) * u64::from(sector_bytes);
        to_bytes(self.unit_sectors) >= bytes && to_bytes(self.boundary_sectors).is_multiple_of(bytes)
    }

    /// Parses the Identify Namespace data structure. Like Linux 7.0, this accepts no unit that only the controller
    /// reports (AWUPF), and no boundaries with an offset.
    fn parse(namespace: &[u8; IDENTIFY_BYTES]) -> Option<Self> {
        let field = |offset: usize| u32::from(u16::from_le_bytes([namespace[offset], namespace[offset + 1]]));
        /// Namespace Features; bit 1: the namespace has units of its own.
        const NSFEAT: usize = 24;
        const NSFEAT_OWN_UNITS: u8 = 1 << 1;
        /// Namespace Atomic Write Unit Power Fail (0's based). Zero means that AWUPF applies.
        const NAWUPF: usize = 36;
        /// Namespace Atomic Boundary Offset.
        const NABO: usize = 42;
        /// Namespace Atomic Boundary Size Power Fail (0's based). Zero means no boundary.
        const NABSPF: usize = 44;
        if namespace[NSFEAT] & NSFEAT_OWN_UNITS == 0 || field(NAWUPF) == 0 || field(NABO) != 0 {
            return None;
        }
        let boundary_sectors = match field(NABSPF) {
            0 => 0,
            size => size + 1,
        };
        Some(Self { unit_sectors: field(NAWUPF) + 1, boundary_sectors })
    }
}

/// Executes an admin command that returns `N` bytes, with the driver's timeout. A shorter one would risk a reset.
fn read<const N: usize>(fd: BorrowedFd<'_>, opcode: u8, cdw10: u32, nsid: u32) -> Option<Box<[u8; N]>> {
    let mut data = Box::new([0u8; N]);
    let address = data.as_mut_ptr() as u64;
    let data_len = N as u32;
    let mut command =
        PassthroughCommand { opcode, nsid, address, data_len, cdw10, ..PassthroughCommand::default() };
    // SAFETY: `command` has the layout that this ioctl expects. The device writes at most `data_len` bytes, the size of
    // `data`, and the call is synchronous.
    let status = unsafe { libc::ioctl(fd.as_raw_fd(), IOCTL_ADMIN as _, &raw mut command) };
    (status == 0).then_some(data)
}

/// Queries the atomic write units of the namespace `fd`. On Linux 6.1, that requires `CAP_SYS_ADMIN`.
pub(super) fn query_atomicity(fd: BorrowedFd<'_>) -> Option<AtomicUnits> {
    let namespace = read(fd, OPCODE_IDENTIFY, CNS_NAMESPACE, namespace_id(fd)?)?;
    AtomicUnits::parse(&namespace)
}

fn namespace_id(fd: BorrowedFd<'_>) -> Option<u32> {
    // SAFETY: this ioctl takes no argument and accesses no memory. Non-NVMe devices reject it.
    let nsid = unsafe { libc::ioctl(fd.as_raw_fd(), IOCTL_ID as _) };
    u32::try_from(nsid).ok().filter(|&nsid| nsid > 0)
}

/// Reads the SMART log of the controller.
pub(super) fn query_smart(fd: BorrowedFd<'_>) -> Option<Smart> {
    namespace_id(fd)?;
    let log = read::<SMART_BYTES>(fd, OPCODE_GET_LOG_PAGE, SMART_LOG, u32::MAX)?;
    Some(parse_smart(&log))
}

fn parse_smart(log: &[u8; SMART_BYTES]) -> Smart {
    Smart {
        critical_warning: log[0],
        temperature_celsius: i32::from(u16::from_le_bytes([log[1], log[2]])) - 273,
        spare_percent: log[3],
        wear_percent: log[5],
        media_errors: u64::from_le_bytes(std::array::from_fn(|index| log[160 + index])),
    }
}

/// Returns the index of the namespace's first format with 4 KiB sectors and no metadata.
pub(super) fn query_format_4k(fd: BorrowedFd<'_>) -> Option<u8> {
    let nsid = namespace_id(fd)?;
    let namespace = read::<IDENTIFY_BYTES>(fd, OPCODE_IDENTIFY, CNS_NAMESPACE, nsid)?;
    parse_format_4k(&namespace)
}

fn parse_format_4k(namespace: &[u8; IDENTIFY_BYTES]) -> Option<u8> {
    /// Number of LBA Formats (0's based).
    const NLBAF: usize = 25;
    /// The formats: two bytes of metadata size, the sector size as a power of two, and one more byte.
    const LBAF: usize = 128;
    (0..=namespace[NLBAF]).find(|index| namespace[LBAF + 4 * usize::from(*index)..].starts_with(&[0, 0, 12]))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds an Identify data structure from (offset, value) pairs.
    fn data(fields: &[(usize, u16)]) -> [u8; IDENTIFY_BYTES] {
        let mut data = [0; IDENTIFY_BYTES];
        for (offset, value) in fields {
            data[*offset..offset + 2].copy_from_slice(&value.to_le_bytes());
        }
        data
    }

    #[test]
    fn smart_log_is_parsed() {
        let log = data(&[(0, 0x15), (1, 323), (3, 7), (5, 101), (160, 9)]);
        let smart = parse_smart(log.first_chunk().expect("the log fits"));
        assert_eq!(smart.temperature_celsius, 50);
        assert_eq!(smart.spare_percent, 7);
        assert_eq!(smart.media_errors, 9);
        assert!(smart.is_failing() && smart.has_failed_backup() && smart.warnings().len() == 4, "{smart:?}");
        assert!(!Smart { critical_warning: 0b10, ..smart }.is_failing(), "heat is no reason to evacuate");
    }

    #[test]
    fn formats_with_metadata_or_beyond_the_count_are_not_suggested() {
        let formats = |last| data(&[(25, last), (130, 9), (132, 8), (134, 12), (138, 12)]);
        assert_eq!([1, 2].map(|last| parse_format_4k(&formats(last))), [None, Some(2)]);
    }

    #[test]
    fn only_units_of_the_namespace_count() {
        let own = AtomicUnits::parse(&data(&[(24, 2), (36, 31), (44, 63)]));
        assert_eq!(own, Some(AtomicUnits { unit_sectors: 32, boundary_sectors: 64 }));
        assert_eq!(AtomicUnits::parse(&data(&[(36, 15)])), None, "the feature bit is not set");
        assert_eq!(AtomicUnits::parse(&data(&[(24, 2)])), None, "the controller's unit applies");
        assert_eq!(
            AtomicUnits::parse(&data(&[(24, 2), (36, 31), (42, 8)])),
            None,
            "boundaries have an offset"
        );
    }

    #[test]
    fn block_is_atomic_only_within_unit_and_boundary() {
        let units = AtomicUnits { unit_sectors: 8, boundary_sectors: 64 };
        assert!(units.is_atomic(4096, 512));
        assert!(!AtomicUnits { boundary_sectors: 12, ..units }.is_atomic(4096, 512));
        assert!(!AtomicUnits { unit_sectors: 7, ..units }.is_atomic(4096, 512));
    }
}
