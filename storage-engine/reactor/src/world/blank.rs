//! Detects devices that hold no data.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// Bytes at each end that must be erased for a device to count as blank. Signatures alone would miss data that has
/// none, such as a plain dm-crypt volume.
const BLANK_END_BYTES: u64 = 1 << 20;

/// Number of evenly spaced samples that must be erased too. A hard disk reads them in about two seconds.
const BLANK_SAMPLES: u64 = 256;

/// Size of each sample.
const BLANK_SAMPLE_BYTES: u64 = 64 << 10;

/// Returns whether both ends of a device, and samples between them, are erased. Makes blocking system calls.
///
/// # Errors
/// If the device cannot be read.
pub fn is_blank(path: &Path) -> io::Result<bool> {
    let mut file = File::open(path)?;
    let size = file.seek(SeekFrom::End(0))?;
    let ends = [0, size.saturating_sub(BLANK_END_BYTES)].map(|offset| (offset, BLANK_END_BYTES));
    let samples = (0..BLANK_SAMPLES).map(|index| (size / BLANK_SAMPLES * index, BLANK_SAMPLE_BYTES));
    for (offset, len) in ends.into_iter().chain(samples) {
        let mut bytes = vec![0; len.min(size - offset) as usize];
        file.read_exact_at(&mut bytes, offset)?;
        // Deallocated NVMe blocks read as all zeros or all ones.
        let is_filled_with = |value: u8| bytes == vec![value; bytes.len()];
        if !is_filled_with(0x00) && !is_filled_with(0xFF) {
            return Ok(false);
        }
    }
    Ok(true)
}
