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
    if output.status.success() || command == "check" && output.status.code() == Some(LEAKS_ONLY) {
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

/// Refuses an image that is not self-contained, before `qemu-img` opens the files that it names.
pub(super) fn check_header(head: &[u8]) -> Result<()> {
    let field = |offset, bytes| big_endian(head, offset, bytes).unwrap_or(0);
    if field(24, 8) > VOLUME_BYTES_MAX {
        return Err(invalid(format!("the image is larger than a volume's {VOLUME_BYTES_MAX} bytes")));
    }
    let cause = if field(8, 8) != 0 {
        "has a backing file"
    } else if field(32, 4) != 0 {
        "is encrypted"
    } else if field(4, 4) >= 3 && field(72, 8) & 4 != 0 {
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
    let field = |offset, bytes| big_endian(head, offset, bytes).unwrap_or(0);
    let read_table = |offset, bytes: u64| {
        let mut table = vec![0; bytes as usize];
        file.read_exact_at(&mut table, offset)?;
        Ok::<_, Error>(Vec::from_iter(table.as_chunks().0.iter().copied().map(u64::from_be_bytes)))
    };
    let cluster_bits = field(20, 4).clamp(9, 21);
    let has_subclusters = field(4, 4) >= 3 && field(72, 8) & 16 != 0;
    let offset_bits = 70 - cluster_bits;
    let mut end = 0;
    for table in read_table(field(40, 8), field(36, 4) * 8)?.into_iter().filter(|it| it & L1_OFFSET != 0) {
        let entries = read_table(table & L1_OFFSET, 1 << cluster_bits)?.into_iter();
        for entry in entries.step_by(1 + usize::from(has_subclusters)).filter(|it| it & L2_COMPRESSED != 0) {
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
