//! Detects whether a device holds data. Everything here makes blocking system calls.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Bytes at each end that must be erased for a device to count as blank. Signatures alone would miss data that has
/// none, such as a plain dm-crypt volume.
const BLANK_END_BYTES: u64 = 1 << 20;

/// Number of evenly spaced samples that must be erased too. A hard disk reads them in about two seconds.
const BLANK_SAMPLES: u64 = 256;

/// Size of each sample.
const BLANK_SAMPLE_BYTES: u64 = 64 << 10;

/// The mark of a file system, partition table, RAID member or the like.
struct Signature {
    /// The name that `blkid` has for it.
    kind: String,
    /// In bytes.
    offset: u64,
}

/// Describes the data on a device, or returns `None` if the device is blank.
///
/// # Errors
/// If the device cannot be read, or `wipefs` is not installed.
pub fn describe_data(path: &Path) -> io::Result<Option<String>> {
    if let Some(signature) = signatures(path)?.first() {
        return Ok(Some(format!("a signature of type {}", signature.kind)));
    }
    Ok((!is_erased(path)?).then(|| "unrecognized data".to_owned()))
}

/// Returns the byte offsets of the signatures of other programs.
///
/// # Errors
/// Like [`describe_data`].
pub fn signature_offsets(path: &Path) -> io::Result<Vec<u64>> {
    Ok(signatures(path)?.iter().map(|signature| signature.offset).collect())
}

/// Lists the signatures that libblkid knows. It runs in `wipefs`, so that a crash on a strange disk stops no volume.
fn signatures(path: &Path) -> io::Result<Vec<Signature>> {
    let options = ["--no-act", "--noheadings", "--output", "OFFSET,TYPE", "--"];
    let program = wipefs()?;
    let output = Command::new(&program).args(options).arg(path).output();
    let output =
        output.map_err(|error| io::Error::other(format!("failed to run {}: {error}", program.display())))?;
    if !output.status.success() {
        return Err(io::Error::other(format!(
            "wipefs failed: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        )));
    }
    let listing = String::from_utf8_lossy(&output.stdout);
    let signatures = listing.lines().map(|line| {
        let (offset, kind) = line.strip_prefix("0x")?.split_once(' ')?;
        Some(Signature { kind: kind.trim().to_owned(), offset: u64::from_str_radix(offset, 16).ok()? })
    });
    signatures
        .collect::<Option<_>>()
        .ok_or_else(|| io::Error::other(format!("unexpected output of wipefs: {listing}")))
}

/// On Debian, the search path of an ordinary user lacks `/sbin`.
fn wipefs() -> io::Result<PathBuf> {
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&search_path).chain([PathBuf::from("/sbin")]);
    let found = directories.map(|directory| directory.join("wipefs")).find(|program| program.is_file());
    found.ok_or_else(|| io::Error::other("wipefs was not found; install util-linux"))
}

/// Returns whether both ends of a device, and samples between them, are erased.
fn is_erased(path: &Path) -> io::Result<bool> {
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
