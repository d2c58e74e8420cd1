//! Refuses images that are not self-contained, before `qemu-img` could open the files that they name.
//!
//! `qemu-img` is told to open no backing file, and reports whether an image has one. This module covers the rest:
//! references that it follows regardless, and those that it ignores, so that it would read only a part of the disk.

use std::io::{Error, Result};
use std::os::unix::fs::FileExt as _;

use ashlar_client::image_format::ImageFormat;
use ashlar_client::image_probe::{big_endian, little_endian};

use super::input::Input;
use super::{SECTOR_BYTES, invalid, qcow2};

/// Number of bytes of a VMDK descriptor that are examined. VMware reserves this many.
const DESCRIPTOR_BYTES_MAX: u64 = 20 * SECTOR_BYTES;

/// The disk type in the footer of a VHD that has a parent.
const VHD_DIFFERENCING: u64 = 4;

pub(super) const HAS_BACKING_FILE: &str = "has a backing file";
const HAS_EXTENTS: &str = "is one of several files of a VMDK disk";

/// Returns the error for an image that cannot be read alone. `cause` completes a sentence about it.
pub(super) fn not_standalone(cause: &str) -> Error {
    invalid(format!("the image {cause}; if you trust it, create a standalone one with `qemu-img convert`"))
}

/// Fails if the image refers to another file in one of these ways.
pub(super) fn check(input: &Input, format: ImageFormat) -> Result<()> {
    let is_differencing = |footer: &[u8]| {
        footer.starts_with(b"conectix") && big_endian(footer, 60, 4) == Some(VHD_DIFFERENCING)
    };
    match format {
        ImageFormat::Qcow2 if qcow2::has_data_file(&input.head) => {
            Err(not_standalone("has an external data file"))
        }
        ImageFormat::Vhd if is_differencing(&input.head) || is_differencing(&input.tail) => {
            Err(not_standalone(HAS_BACKING_FILE))
        }
        ImageFormat::Vmdk => check_vmdk(input),
        _ => Ok(()),
    }
}

/// Accepts only a sparse extent whose embedded descriptor says that it is the whole disk.
fn check_vmdk(input: &Input) -> Result<()> {
    let field = |offset| little_endian(&input.head, offset, 8).unwrap_or(0);
    let capacity = field(12);
    let descriptor_offset = field(28).saturating_mul(SECTOR_BYTES);
    // Without a capacity, `qemu-img` opens the extents that the descriptor lists.
    if !input.head.starts_with(b"KDMV") || capacity == 0 || descriptor_offset >= input.bytes {
        return Err(not_standalone(HAS_EXTENTS));
    }
    let mut descriptor = vec![0; DESCRIPTOR_BYTES_MAX.min(input.bytes - descriptor_offset) as usize];
    input.file.read_exact_at(&mut descriptor, descriptor_offset)?;
    let text = descriptor.split(|byte| *byte == 0).next().unwrap_or_default();
    let text = String::from_utf8_lossy(text).to_ascii_lowercase().replace([' ', '\t', '"'], "");
    let value = |key: &str| text.lines().find_map(|line| line.strip_prefix(key));
    if value("parentcid=").is_some_and(|id| id != "ffffffff") {
        return Err(not_standalone(HAS_BACKING_FILE));
    }
    let is_extent = |line: &&str| ["rw", "rdonly", "noaccess"].iter().any(|access| line.starts_with(access));
    let is_monolithic = matches!(value("createtype="), Some("monolithicsparse" | "streamoptimized"));
    if !is_monolithic || text.lines().filter(is_extent).count() > 1 {
        return Err(not_standalone(HAS_EXTENTS));
    }
    Ok(())
}
