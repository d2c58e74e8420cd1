//! Checks offline that a volume's replicas are intact and identical, and damages them.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::command::{ashlar, succeed};

/// Extent size. An extent is contiguous both in the volume and on the device.
pub const EXTENT_BYTES: u64 = ashlar_store::EXTENT_BLOCKS as u64 * BLOCK_BYTES;

const BLOCK_BYTES: u64 = ashlar_io::BLOCK_BYTES as u64;

/// The CLI's "not found" exit code (docs/reference/cli.md).
const NOT_FOUND: i32 = 3;

/// Asserts that all metadata and block checksums verify, and that the first `extents` extents of the volume are
/// identical on all devices. Write those extents fully first: after a crash, unwritten blocks may hold arbitrary bytes.
///
/// # Panics
/// If a device is damaged or the replicas differ.
pub fn assert_intact_and_identical(devices: &[PathBuf], volume: &str, extents: u64) {
    for device in devices {
        let checked = succeed(ashlar().args(["device", "check", "--data"]).arg(device));
        assert!(checked.contains(" 0 errors"), "{checked}");
    }
    let Some((first, others)) = devices.split_first() else { return };
    for index in 0..extents {
        let expected = extent(first, volume, index);
        for device in others {
            let actual = extent(device, volume, index);
            assert_eq!(expected.is_some(), actual.is_some(), "extent {index} is missing from a replica");
            let ours = expected.as_deref().unwrap_or_default().chunks(ashlar_io::BLOCK_BYTES);
            let theirs = actual.as_deref().unwrap_or_default().chunks(ashlar_io::BLOCK_BYTES);
            if let Some(block) = ours.zip(theirs).position(|(ours, theirs)| ours != theirs) {
                let block = index * EXTENT_BYTES / BLOCK_BYTES + block as u64;
                let details = [first, device].map(|device| inspect(device, volume, block));
                panic!("replicas differ at block {block}: {details:#?}");
            }
        }
    }
}

/// Damages every block of a device that is filled with `byte`, by writing the path over its start, and
/// returns their number.
///
/// # Panics
/// On an I/O error.
#[must_use]
pub fn corrupt(device: &str, byte: u8) -> usize {
    let file = File::options().read(true).write(true).open(device).expect("open device");
    let mut piece = vec![0; 1 << 20];
    let content = [byte; 4096];
    let mut found = 0;
    for start in (0..file.metadata().expect("get device size").len()).step_by(piece.len()) {
        file.read_exact_at(&mut piece, start).expect("read device");
        for (at, block) in (start..).step_by(4096).zip(piece.chunks(4096)) {
            if block == content {
                file.write_all_at(device.as_bytes(), at).expect("write device");
                found += 1;
            }
        }
    }
    file.sync_all().expect("flush device");
    found
}

/// Returns the `device inspect` output for a block on an offline device, or `None` if the block is unallocated.
fn inspect(device: &Path, volume: &str, block: u64) -> Option<serde_json::Value> {
    let args = ["device", "inspect", "-o", "json", "--volume", volume, "--block", &block.to_string()];
    let output = ashlar().args(args).arg(device).output().expect("run command");
    if output.status.code() == Some(NOT_FOUND) {
        return None;
    }
    Some(serde_json::from_slice(&output.stdout).expect("parse JSON"))
}

/// Reads an extent from an offline device. Returns `None` if the extent is unallocated.
fn extent(device: &Path, volume: &str, extent: u64) -> Option<Vec<u8>> {
    let details = inspect(device, volume, extent * EXTENT_BYTES / BLOCK_BYTES)?;
    let first = details[0]["device_block"].as_u64().expect("device_block is a number");
    let mut bytes = vec![0; usize::try_from(EXTENT_BYTES).expect("extent size fits in usize")];
    let file = File::open(device).expect("open device");
    file.read_exact_at(&mut bytes, first * BLOCK_BYTES).expect("read extent");
    Some(bytes)
}
