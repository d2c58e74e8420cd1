//! Reads and writes qcow2 images through `qemu-img`.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{Error, ErrorKind, Result, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, absolute};
use std::process::{Command, Stdio};

use ashlar_client::image_probe::big_endian;
use ashlar_proto::VOLUME_BYTES_MAX;
use serde::Deserialize;

use super::invalid;

/// The exit code of `qemu-img check` for an image that only wastes space.
const LEAKS_ONLY: i32 = 3;

/// The bits of an L1 entry that hold an offset, and the flag of an L2 entry for a compressed cluster.
const L1_OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
const L2_COMPRESSED: u64 = 1 << 62;

/// Runs `qemu-img`, and returns its standard output. It would take a relative path with a colon for a protocol.
fn run(arguments: &[&str], paths: &[&Path]) -> Result<Vec<u8>> {
    let paths = paths.iter().map(absolute).collect::<Result<Vec<_>>>()?;
    let all = arguments.iter().map(OsStr::new).chain(paths.iter().map(|path| path.as_os_str()));
    let output = Command::new("qemu-img").args(all).stdin(Stdio::null()).output().map_err(|error| {
        Error::other(format!(
            "qcow2 needs qemu-img, which failed to start: {error}; install qemu-utils or qemu-img"
        ))
    })?;
    let command = arguments.first().copied().unwrap_or_default();
    let has_only_leaks = command == "check" && output.status.code() == Some(LEAKS_ONLY);
    if output.status.success() || has_only_leaks {
        return Ok(output.stdout);
    }
    let text =
        String::from_utf8_lossy(if output.stderr.is_empty() { &output.stdout } else { &output.stderr });
    let cause = text.lines().next().map_or_else(|| output.status.to_string(), str::to_owned);
    Err(invalid(format!("`qemu-img {command}` failed: {cause}")))
}

/// Fails unless `qemu-img` can be run.
pub(super) fn check_installed() -> Result<()> {
    run(&["--version"], &[]).map(drop)
}

/// The fields of the header that are needed here (QEMU's `docs/interop/qcow2`, "Header").
struct Header {
    backing_file_offset: u64,
    cluster_bits: u64,
    disk_bytes: u64,
    crypt_method: u64,
    l1_entries: u64,
    l1_table_offset: u64,
    has_data_file: bool,
    has_subclusters: bool,
}

impl Header {
    /// Fields beyond the end of `head` are zero.
    fn parse(head: &[u8]) -> Self {
        let field = |offset, bytes| big_endian(head, offset, bytes).unwrap_or(0);
        let version = field(4, 4);
        let incompatible_features = if version >= 3 { field(72, 8) } else { 0 };
        Self {
            backing_file_offset: field(8, 8),
            cluster_bits: field(20, 4),
            disk_bytes: field(24, 8),
            crypt_method: field(32, 4),
            l1_entries: field(36, 4),
            l1_table_offset: field(40, 8),
            has_data_file: incompatible_features & 4 != 0,
            has_subclusters: incompatible_features & 16 != 0,
        }
    }
}

/// Refuses an image that is not self-contained, before `qemu-img` opens the files that it names.
pub(super) fn check_header(head: &[u8]) -> Result<()> {
    let header = Header::parse(head);
    if header.disk_bytes > VOLUME_BYTES_MAX {
        return Err(invalid(format!("the image is larger than a volume's {VOLUME_BYTES_MAX} bytes")));
    }
    let cause = if header.backing_file_offset != 0 {
        "has a backing file"
    } else if header.crypt_method != 0 {
        "is encrypted"
    } else if header.has_data_file {
        "has an external data file"
    } else {
        return Ok(());
    };
    Err(invalid(format!("the image {cause}; make a standalone one with `qemu-img convert`")))
}

#[derive(Deserialize)]
struct MapEntry {
    start: u64,
    length: u64,
    data: bool,
    zero: bool,
    offset: Option<u64>,
}

/// Where the data of a disk is in its file.
pub(super) struct Map {
    pub(super) disk_bytes: u64,
    /// Ascending ranges of the disk, and their offsets in the file. `None` if any data is compressed.
    pub(super) extents: Option<Vec<(Range<u64>, u64)>>,
}

/// Returns the offset at which the last compressed cluster ends (QEMU's `docs/interop/qcow2`, "Cluster mapping").
fn compressed_end(file: &File, head: &[u8]) -> Result<u64> {
    let header = Header::parse(head);
    let read_table = |offset, bytes: u64| {
        let mut table = vec![0; bytes as usize];
        file.read_exact_at(&mut table, offset)?;
        Ok::<_, Error>(Vec::from_iter(table.as_chunks().0.iter().copied().map(u64::from_be_bytes)))
    };
    let cluster_bits = header.cluster_bits.clamp(9, 21);
    // With subclusters, each L2 entry is followed by a bitmap.
    let words_per_entry = if header.has_subclusters { 2 } else { 1 };
    let offset_bits = 70 - cluster_bits;
    let mut end = 0;
    let l1_table = read_table(header.l1_table_offset, header.l1_entries * 8)?;
    for l2_offset in l1_table.into_iter().map(|entry| entry & L1_OFFSET).filter(|offset| *offset != 0) {
        let l2_table = read_table(l2_offset, 1 << cluster_bits)?;
        for entry in l2_table.into_iter().step_by(words_per_entry).filter(|entry| entry & L2_COMPRESSED != 0)
        {
            let offset = entry % (1 << offset_bits);
            let more_sectors = (entry % L2_COMPRESSED) >> offset_bits;
            end = end.max((offset / 512 + 1 + more_sectors) * 512);
        }
    }
    Ok(end)
}

/// Checks an image, and locates its data.
pub(super) fn map(path: &Path, mut file: &File, head: &[u8]) -> Result<Map> {
    run(&["check", "-f", "qcow2"], &[path]).map_err(|error| match error.kind() {
        ErrorKind::InvalidData => invalid(format!("the image is truncated, corrupt or in use: {error}")),
        _ => error,
    })?;
    let entries: Vec<MapEntry> =
        serde_json::from_slice(&run(&["map", "-f", "qcow2", "--output=json"], &[path])?)?;
    let extents = entries.iter().filter(|entry| entry.data && !entry.zero);
    // `qemu-img` accepts a file that ends within its last cluster, and reads the rest as zeroes.
    let ends = extents.clone().filter_map(|entry| Some(entry.offset? + entry.length));
    let needed = ends.fold(compressed_end(file, head)?, u64::max);
    let bytes = file.seek(SeekFrom::End(0))?;
    if bytes < needed {
        return Err(invalid(format!(
            "the image is truncated: it has {bytes} bytes, but its data needs {needed}"
        )));
    }
    Ok(Map {
        disk_bytes: entries.last().map_or(0, |last| last.start + last.length),
        extents: extents
            .map(|entry| Some((entry.start..entry.start + entry.length, entry.offset?)))
            .collect(),
    })
}

/// Converts an image to a sparse temporary file. That is in /var/tmp, because /tmp is often in memory.
pub(super) fn decompress(path: &Path) -> Result<File> {
    let directory = std::env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into());
    let converted = tempfile::NamedTempFile::new_in(&directory).and_then(|raw| {
        run(&["convert", "-f", "qcow2", "-O", "raw"], &[path, raw.path()])?;
        Ok(raw.into_file())
    });
    converted.map_err(|error| {
        Error::other(format!("failed to decompress the image in {} ($TMPDIR): {error}", directory.display()))
    })
}

/// Converts a raw file, and compares the result with it.
pub(super) fn create(raw: &Path, image: &Path) -> Result<()> {
    run(&["convert", "-f", "raw", "-O", "qcow2"], &[raw, image])?;
    run(&["compare", "-f", "raw", "-F", "qcow2"], &[raw, image]).map(drop)
}
