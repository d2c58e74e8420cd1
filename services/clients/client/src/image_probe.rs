//! Recognizes partition tables and file systems by the first bytes of an image.

/// Number of bytes that suffice.
pub const HEAD_BYTES: usize = 8192;

pub(crate) fn has(head: &[u8], offset: usize, signature: &[u8]) -> bool {
    head.get(offset..).is_some_and(|rest| rest.starts_with(signature))
}

/// Returns a big-endian field of up to 8 bytes.
pub fn big_endian(head: &[u8], offset: usize, bytes: usize) -> Option<u64> {
    Some(head.get(offset..offset + bytes)?.iter().fold(0, |value, byte| value << 8 | u64::from(*byte)))
}

/// Returns a little-endian field of 1 to 8 bytes.
pub fn little_endian(head: &[u8], offset: usize, bytes: usize) -> Option<u64> {
    Some(big_endian(head, offset, bytes)?.swap_bytes() >> (64 - 8 * bytes))
}

/// The logical block sizes with which the contents of a disk work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockSizes {
    Only(u32),
    Both,
    /// Only that of the disk for which it was made, which it does not record.
    Unknown,
}

/// The partition table or file system at the start of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    pub name: &'static str,
    /// The size of the smallest disk that can have it.
    pub bytes_min: u64,
    pub block_sizes: BlockSizes,
}

/// UEFI 2.10 §5.3.2: the header is in block 1, and has the address of its copy in the last block.
fn gpt(head: &[u8]) -> Option<Layout> {
    let block = [512, 4096].into_iter().find(|block| has(head, *block, b"EFI PART"))?;
    let bytes_min = little_endian(head, block + 32, 8)?.saturating_add(1).saturating_mul(block as u64);
    Some(Layout { name: "GPT", bytes_min, block_sizes: BlockSizes::Only(block as u32) })
}

/// UEFI 2.10 §5.2.1. The boot sectors of FAT and NTFS have the same signature, but code instead of entries.
fn mbr(head: &[u8]) -> Option<Layout> {
    if !has(head, 510, b"\x55\xaa") {
        return None;
    }
    let entries = head.get(446..510)?.chunks(16);
    let end = |entry: &[u8]| Some(little_endian(entry, 8, 4)? + little_endian(entry, 12, 4)?);
    // The protective entry of a GPT can extend beyond the disk.
    let last = entries.clone().filter(|entry| ![0, 0xee].contains(&entry[4])).filter_map(end).max()?;
    let is_table = entries.clone().all(|entry| [0, 0x80].contains(&entry[0]));
    is_table.then_some(Layout { name: "MBR", bytes_min: last * 512, block_sizes: BlockSizes::Unknown })
}

/// A file system works with blocks up to the size of its smallest I/O.
fn file_system(name: &'static str, bytes_min: u64, io_bytes: u64) -> Layout {
    Layout {
        name,
        bytes_min,
        block_sizes: if io_bytes >= 4096 { BlockSizes::Both } else { BlockSizes::Only(512) },
    }
}

fn ext(head: &[u8]) -> Option<Layout> {
    let field = |offset: usize, bytes| little_endian(head, 1024 + offset, bytes);
    if field(0x38, 2)? != 0xef53 {
        return None;
    }
    let log_block_size = field(0x18, 4)?;
    if log_block_size > 6 {
        return None;
    }
    let block_bytes = 1024 << log_block_size;
    let is_64_bit = field(0x60, 4)? & 0x80 != 0;
    let blocks_high = if is_64_bit { field(0x150, 4)? } else { 0 };
    let blocks = blocks_high << 32 | field(4, 4)?;
    Some(file_system("ext4", blocks.saturating_mul(block_bytes), block_bytes))
}

fn xfs(head: &[u8]) -> Option<Layout> {
    if !has(head, 0, b"XFSB") {
        return None;
    }
    let block_bytes = big_endian(head, 4, 4)?;
    let blocks = big_endian(head, 8, 8)?;
    let sector_bytes = big_endian(head, 102, 2)?;
    Some(file_system("XFS", blocks.saturating_mul(block_bytes), sector_bytes))
}

/// Returns the layout of a disk, if it is a known one.
pub fn layout(head: &[u8]) -> Option<Layout> {
    [gpt, mbr, xfs, ext].into_iter().find_map(|probe| probe(head))
}
