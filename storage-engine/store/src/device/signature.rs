//! Detects existing data on a disk: file systems, partition tables, RAID members and Ashlar devices. A disk with a
//! signature is formatted only with `--force`.
//!
//! The offsets and magic numbers are defined by the respective formats and match what `wipefs` and `blkid` detect.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use ashlar_io::{BLOCK_BYTES, DiskError, World};

use super::block_io::BlockIo;
use crate::format::{BadSuperblock, BlockKind, DeviceId, Superblock};

const BLOCK: u64 = BLOCK_BYTES as u64;
const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;

/// A recognized on-disk format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Signature {
    Ashlar(DeviceId),
    /// An Ashlar superblock that is corrupt or has a newer version.
    AshlarUnreadable,
    /// An Ashlar device whose format version is too old.
    AshlarObsolete,
    /// GUID partition table.
    Gpt,
    /// DOS partition table.
    Mbr,
    /// File system ext2.
    Ext2,
    /// File system ext3.
    Ext3,
    /// File system ext4.
    Ext4,
    /// File system XFS.
    Xfs,
    /// File system btrfs.
    Btrfs,
    /// File system FAT (12, 16 or 32).
    Fat,
    /// File system exFAT.
    ExFat,
    /// File system NTFS.
    Ntfs,
    /// File system F2FS.
    F2fs,
    /// File system ISO 9660.
    Iso9660,
    /// Swap space, or an image of a hibernated system.
    Swap,
    /// Physical volume of LVM.
    Lvm,
    /// Member of a Linux software RAID, with its metadata version.
    Md(&'static str),
    /// Encrypted volume of LUKS.
    Luks,
    /// Member of a ZFS pool.
    Zfs,
    /// Backing or caching device of bcache.
    Bcache,
    /// File system bcachefs.
    Bcachefs,
    /// Device of a Ceph OSD.
    Bluestore,
    /// Device of Stratis.
    Stratis,
    /// Device of VDO.
    Vdo,
}

impl fmt::Display for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Signature::Ashlar(device) => return write!(f, "Ashlar device {device}"),
            Signature::Md(version) => return write!(f, "md RAID member (metadata {version})"),
            Signature::AshlarUnreadable => "unreadable Ashlar superblock",
            Signature::AshlarObsolete => "device of Ashlar 0.5 or earlier",
            Signature::Gpt => "GUID partition table",
            Signature::Mbr => "DOS partition table",
            Signature::Ext2 => "ext2 file system",
            Signature::Ext3 => "ext3 file system",
            Signature::Ext4 => "ext4 file system",
            Signature::Xfs => "XFS file system",
            Signature::Btrfs => "btrfs file system",
            Signature::Fat => "FAT file system",
            Signature::ExFat => "exFAT file system",
            Signature::Ntfs => "NTFS file system",
            Signature::F2fs => "F2FS file system",
            Signature::Iso9660 => "ISO 9660 file system",
            Signature::Swap => "swap space",
            Signature::Lvm => "LVM physical volume",
            Signature::Luks => "LUKS encrypted volume",
            Signature::Zfs => "ZFS pool member",
            Signature::Bcache => "bcache device",
            Signature::Bcachefs => "bcachefs file system",
            Signature::Bluestore => "Ceph OSD device",
            Signature::Stratis => "Stratis device",
            Signature::Vdo => "VDO device",
        })
    }
}

/// A signature and its location.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SignatureMatch {
    /// The detected format.
    pub signature: Signature,
    /// Byte offset of the magic number on the disk.
    pub offset: u64,
}

/// Formats signatures and their offsets for display, grouped by type.
pub(super) fn list(found: &[SignatureMatch]) -> String {
    let mut by_signature: BTreeMap<Signature, Vec<u64>> = BTreeMap::new();
    for hit in found {
        by_signature.entry(hit.signature).or_default().push(hit.offset);
    }
    let described = by_signature.iter().map(|(signature, offsets)| match offsets.as_slice() {
        [first] => format!("{signature} (at byte {first})"),
        [first, rest @ ..] => format!("{signature} (at byte {first} and {} other offsets)", rest.len()),
        [] => signature.to_string(),
    });
    described.collect::<Vec<_>>().join(", ")
}

/// Returns the blocks to wipe in order to erase the signatures.
pub(super) fn blocks(found: &[SignatureMatch]) -> BTreeSet<u64> {
    found.iter().map(|found| found.offset / BLOCK).collect()
}

/// Signatures that consist of a magic number at a fixed offset.
const MAGICS: &[(Signature, u64, &[u8])] = &[
    (Signature::Gpt, 512, b"EFI PART"),
    (Signature::Gpt, 4096, b"EFI PART"),
    (Signature::Xfs, 0, b"XFSB"),
    (Signature::Btrfs, 64 * KIB + 64, b"_BHRfS_M"),
    (Signature::Btrfs, 64 * MIB + 64, b"_BHRfS_M"),
    (Signature::ExFat, 3, b"EXFAT   "),
    (Signature::Ntfs, 3, b"NTFS    "),
    (Signature::F2fs, 1024, &[0x10, 0x20, 0xf5, 0xf2]),
    (Signature::Iso9660, 32 * KIB + 1, b"CD001"),
    (Signature::Md("1.1"), 0, MD_MAGIC),
    (Signature::Md("1.2"), 4096, MD_MAGIC),
    (Signature::Luks, 0, b"LUKS\xba\xbe"),
    (
        Signature::Bcache,
        4096 + 24,
        &[0xc6, 0x85, 0x73, 0xf6, 0x4e, 0x1a, 0x45, 0xca, 0x82, 0x65, 0xf5, 0x7f, 0x48, 0xba, 0x6d, 0x81],
    ),
    (
        Signature::Bcachefs,
        4096 + 24,
        &[0xc6, 0x85, 0x73, 0xf6, 0x66, 0xce, 0x90, 0xa9, 0xd9, 0x6a, 0x60, 0xcf, 0x80, 0x3d, 0xf7, 0xef],
    ),
    (Signature::Bluestore, 0, b"bluestore block device"),
    (Signature::Stratis, 512 + 4, b"!Stra0tis\x86\xff\x02^\x41rh"),
    (Signature::Vdo, 0, b"dmvdo001"),
];

/// 0xa92b4efc, little-endian.
const MD_MAGIC: &[u8] = &[0xfc, 0x4e, 0x2b, 0xa9];

/// The disk regions read so far and the signatures detected in them.
struct Probe {
    windows: Vec<(u64, Vec<u8>)>,
    disk_blocks: u64,
    found: BTreeSet<SignatureMatch>,
}

/// Blocks read at the front: LUKS2 keeps its second header within 4 MiB, ZFS two labels within 512 KiB.
const FRONT_BLOCKS: u64 = 4 * MIB / BLOCK + 1;
/// Blocks read at the back: ZFS keeps two labels within 768 KiB.
const BACK_BLOCKS: u64 = MIB / BLOCK;

/// Returns the ranges of blocks in which a disk of `disk_blocks` can have signatures.
fn regions(disk_blocks: u64) -> [Range<u64>; 3] {
    let middle = 64 * MIB / BLOCK;
    [0..FRONT_BLOCKS, middle..middle + 1, disk_blocks.saturating_sub(BACK_BLOCKS)..disk_blocks]
        .map(|region| region.start.min(disk_blocks)..region.end.min(disk_blocks))
}

/// Scans a disk for all known signatures.
///
/// # Errors
/// Fails on a read error.
pub async fn find<W: World>(world: &W, disk: &W::Disk) -> Result<Vec<SignatureMatch>, DiskError> {
    let blocks = BlockIo::new(world, disk);
    let mut windows = Vec::new();
    for region in regions(blocks.count()) {
        windows.push((region.start * BLOCK, blocks.read(region.start, region.end - region.start).await?));
    }
    Ok(detect(windows, blocks.count()))
}

/// Like [`find`], for a disk that is not claimed. `read_at` fills a buffer from a byte offset.
///
/// # Errors
/// Fails on a read error.
pub fn find_with<E>(
    size_bytes: u64,
    read_at: impl Fn(&mut [u8], u64) -> Result<(), E>,
) -> Result<Vec<SignatureMatch>, E> {
    let disk_blocks = size_bytes / BLOCK;
    let mut windows = Vec::new();
    for region in regions(disk_blocks) {
        let mut bytes = vec![0; (region.end - region.start) as usize * BLOCK_BYTES];
        read_at(&mut bytes, region.start * BLOCK)?;
        windows.push((region.start * BLOCK, bytes));
    }
    Ok(detect(windows, disk_blocks))
}

fn detect(windows: Vec<(u64, Vec<u8>)>, disk_blocks: u64) -> Vec<SignatureMatch> {
    let mut probe = Probe { windows, disk_blocks, found: BTreeSet::new() };
    probe.magics();
    probe.ashlar();
    probe.partitions();
    probe.ext();
    probe.swap();
    probe.lvm();
    probe.md();
    probe.luks();
    probe.zfs();
    probe.found.into_iter().collect()
}

impl Probe {
    /// Returns the bytes at `offset`, or an empty slice if that region was not read.
    fn bytes(&self, offset: u64, length: usize) -> &[u8] {
        let read = self.windows.iter().find_map(|(first, bytes)| {
            let from = usize::try_from(offset.checked_sub(*first)?).ok()?;
            bytes.get(from..from.checked_add(length)?)
        });
        read.unwrap_or_default()
    }

    fn u16(&self, offset: u64) -> u16 {
        self.bytes(offset, 2).try_into().map_or(0, u16::from_le_bytes)
    }

    fn u32(&self, offset: u64) -> u32 {
        self.bytes(offset, 4).try_into().map_or(0, u32::from_le_bytes)
    }

    fn has(&self, offset: u64, magic: &[u8]) -> bool {
        self.bytes(offset, magic.len()) == magic
    }

    fn add(&mut self, signature: Signature, offset: u64) {
        self.found.insert(SignatureMatch { signature, offset });
    }

    fn magics(&mut self) {
        for (signature, offset, magic) in MAGICS {
            if self.has(*offset, magic) {
                self.add(*signature, *offset);
            }
        }
    }

    fn ashlar(&mut self) {
        let ends = [0, 1, self.disk_blocks.saturating_sub(2), self.disk_blocks.saturating_sub(1)];
        for block in ends {
            let offset = block * BLOCK;
            if self.has(offset, &BlockKind::Superblock.magic()) {
                let superblock = Superblock::decode(self.bytes(offset, BLOCK_BYTES), block);
                let signature = match superblock {
                    Ok(superblock) => Signature::Ashlar(superblock.device),
                    Err(BadSuperblock::Obsolete) => Signature::AshlarObsolete,
                    Err(_) => Signature::AshlarUnreadable,
                };
                self.add(signature, offset);
            }
        }
    }

    /// Detects a FAT or MBR boot sector, and a backup GPT header in the last sector for any sector size.
    fn partitions(&mut self) {
        if self.has(510, &[0x55, 0xaa]) {
            let fat = self.has(54, b"FAT12   ") || self.has(54, b"FAT16   ") || self.has(82, b"FAT32   ");
            let partition =
                |index: u64| self.bytes(446 + 16 * index + 4, 1).first().is_some_and(|kind| *kind != 0);
            if fat {
                self.add(Signature::Fat, 510);
            } else if (0..4).any(partition) && !self.has(3, b"EXFAT   ") && !self.has(3, b"NTFS    ") {
                self.add(Signature::Mbr, 510);
            }
        }
        let last = self.disk_blocks.saturating_sub(1) * BLOCK;
        for offset in (last..last + BLOCK).step_by(512) {
            if self.has(offset, b"EFI PART") {
                self.add(Signature::Gpt, offset);
            }
        }
    }

    fn ext(&mut self) {
        const SUPERBLOCK: u64 = 1024;
        const MAGIC: u64 = SUPERBLOCK + 56;
        if self.u16(MAGIC) != 0xef53 {
            return;
        }
        const HAS_JOURNAL: u32 = 0x4;
        // Features that ext3 does not have.
        const INCOMPATIBLE_EXT4: u32 = !(0x2 | 0x4 | 0x10);
        const READ_ONLY_EXT4: u32 = !(0x1 | 0x2 | 0x4);
        let compatible = self.u32(SUPERBLOCK + 92);
        let incompatible = self.u32(SUPERBLOCK + 96);
        let read_only = self.u32(SUPERBLOCK + 100);
        let signature = if incompatible & INCOMPATIBLE_EXT4 != 0 || read_only & READ_ONLY_EXT4 != 0 {
            Signature::Ext4
        } else if compatible & HAS_JOURNAL != 0 {
            Signature::Ext3
        } else {
            Signature::Ext2
        };
        self.add(signature, MAGIC);
    }

    /// Detects swap space. The magic number is at the end of the first page, for any page size.
    fn swap(&mut self) {
        for page in [4 * KIB, 8 * KIB, 16 * KIB, 32 * KIB, 64 * KIB] {
            let offset = page - 10;
            let magics: [&[u8]; 4] = [b"SWAPSPACE2", b"SWAP-SPACE", b"S1SUSPEND", b"LINHIB0001"];
            if magics.iter().any(|magic| self.has(offset, magic)) {
                self.add(Signature::Swap, offset);
            }
        }
    }

    /// Detects an LVM label in one of the first four sectors.
    fn lvm(&mut self) {
        for offset in (0..4 * 512).step_by(512) {
            if self.has(offset, b"LABELONE") && self.has(offset + 24, b"LVM2 001") {
                self.add(Signature::Lvm, offset);
            }
        }
    }

    /// Detects md superblocks at the end of the disk: version 1.0 at least 8 KiB before the end, and version 0.90
    /// (either byte order) in the last aligned 64 KiB.
    fn md(&mut self) {
        let offset = self.disk_blocks.saturating_sub(2) * BLOCK;
        if self.has(offset, MD_MAGIC) && self.u32(offset + 4) == 1 {
            self.add(Signature::Md("1.0"), offset);
        }
        let offset = (self.disk_blocks * BLOCK / (64 * KIB)).saturating_sub(1) * 64 * KIB;
        let is_little_endian = self.has(offset, MD_MAGIC) && self.u32(offset + 4) == 0;
        let is_big_endian = self.has(offset, &[0xa9, 0x2b, 0x4e, 0xfc]);
        if is_little_endian || is_big_endian {
            self.add(Signature::Md("0.90"), offset);
        }
    }

    /// Detects the secondary LUKS2 header.
    fn luks(&mut self) {
        for offset in (0..9).map(|shift| (16 * KIB) << shift) {
            if self.has(offset, b"SKUL\xba\xbe") {
                self.add(Signature::Luks, offset);
            }
        }
    }

    /// Detects ZFS uberblocks, in either byte order, in the second half of each of the four labels.
    fn zfs(&mut self) {
        const LABEL: u64 = 256 * KIB;
        const MAGIC: u64 = 0x00ba_b10c;
        let end = self.disk_blocks * BLOCK / LABEL * LABEL;
        for label in [0, LABEL, end.saturating_sub(2 * LABEL), end.saturating_sub(LABEL)] {
            for offset in (label + LABEL / 2..label + LABEL).step_by(KIB as usize) {
                if self.has(offset, &MAGIC.to_le_bytes()) || self.has(offset, &MAGIC.to_be_bytes()) {
                    self.add(Signature::Zfs, offset);
                }
            }
        }
    }
}
