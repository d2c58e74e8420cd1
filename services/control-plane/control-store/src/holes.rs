//! Cuts the write-ahead log of the state database at the first hole that a power cut has left (CONTROL C4).
//!
//! That log is not synced, so its pages reach the disk in any order. Point-in-time recovery stops at a record that is
//! damaged. But RocksDB takes zeroes where a record should start for unused space, and continues with the next block.
//! If a record happens to start there, the state would silently lack the updates in between.

use std::fs::{self, File};
use std::io;
use std::path::Path;

/// The size of a block of the log. No record crosses its end.
const BLOCK_BYTES: usize = 32 << 10;

/// A record starts with a checksum of four bytes, a little-endian length of two, and its type, which is never zero.
const HEADER_BYTES: usize = 7;

/// Returns the offset of the first record header that is zeroed.
fn find_hole(log: &[u8]) -> Option<usize> {
    for (index, block) in log.chunks(BLOCK_BYTES).enumerate() {
        let mut offset = 0;
        while let Some(&[.., low, high, kind]) = block.get(offset..offset + HEADER_BYTES) {
            if kind == 0 {
                return Some(index * BLOCK_BYTES + offset);
            }
            offset += HEADER_BYTES + usize::from(u16::from_le_bytes([low, high]));
        }
    }
    None
}

/// Discards all that follows the first hole in the logs of `database`, which must not be open.
pub(crate) fn cut_logs(database: &Path) -> io::Result<()> {
    if !database.exists() {
        return Ok(());
    }
    let mut logs = fs::read_dir(database)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    logs.retain(|path| path.extension() == Some("log".as_ref()));
    logs.sort_by_key(|path| (path.as_os_str().len(), path.clone()));
    for (index, path) in logs.iter().enumerate() {
        let Some(hole) = find_hole(&fs::read(path)?) else { continue };
        // The later logs first, because the hole is the only sign that they do not continue this one.
        for later in &logs[index + 1..] {
            truncate(later, 0)?;
        }
        return truncate(path, hole);
    }
    Ok(())
}

fn truncate(path: &Path, bytes: usize) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    file.set_len(bytes as u64)?;
    file.sync_all()
}
