//! Decides what a file is.
//!
//! A signature proves nothing, because a guest can write one to its disk, or even a whole image. A raw export of that
//! disk must still be imported as it is. So a signature counts only together with evidence that the guest does not
//! control, in this order:
//!
//! 1. The options `--format` and `--compression`.
//! 2. The marker of an export, which means raw.
//! 3. The extension of the name.
//! 4. A file whose size is not a multiple of 1 MiB.
//!
//! Without any of these, the file is refused as ambiguous. The last one admits qcow2 from a pipe or under the name
//! `.img`. It holds because an export refuses to write a disk of such a size that starts with a signature (see `sink`).
//! An export cannot know its end before it writes, so a footer needs a size that no volume can have.

use std::io::{Error, Result};

use ashlar_backup::BLOCK_BYTES;
use ashlar_client::image_format::{Compression, FileKind, ImageFormat};
use ashlar_client::image_probe;
use ashlar_client::output;

use super::input::Input;
use super::{SECTOR_BYTES, invalid};

/// A file that is a multiple of this size may be a raw export, whatever it starts with.
pub(super) const ROUND_BYTES: u64 = 1 << 20;

const RAW: FileKind = FileKind::Image(ImageFormat::Raw);

/// Returns the options that import a disk with the signature of `kind` as it is.
pub(super) fn raw_options(kind: FileKind) -> &'static str {
    match kind {
        FileKind::Compressed(_) => "--format raw --compression none",
        _ => "--format raw",
    }
}

/// Returns the error for a file that is either of `kind` or a raw disk that contains its signature.
fn ambiguous(kind: FileKind) -> Error {
    let option = match kind {
        FileKind::Image(format) => format!("--format {format}"),
        FileKind::Compressed(compression) => format!("--compression {compression}"),
        _ => return unsupported(kind),
    };
    invalid(format!(
        "this is either a {kind} or a raw disk that has the signature of one; use {option}, or {}",
        raw_options(kind)
    ))
}

/// Returns whether the input is a block device, or has the size of a disk that is a multiple of `unit_bytes`.
fn may_be_disk(input: &Input, unit_bytes: u64) -> bool {
    input.is_device || input.bytes.is_multiple_of(unit_bytes)
}

/// Returns the compression of a file. `declared` is the format of its contents.
pub(super) fn compression(input: &Input, declared: Option<ImageFormat>) -> Result<Compression> {
    let Some(kind @ FileKind::Compressed(compression)) = FileKind::from_head(&input.head) else {
        return Ok(Compression::None);
    };
    let named = FileKind::from_name(&input.name);
    match declared {
        None | Some(ImageFormat::Raw) if input.is_export => Ok(Compression::None),
        _ if named == Some(kind) => Ok(compression),
        _ if named == Some(RAW) && may_be_disk(input, SECTOR_BYTES) => Ok(Compression::None),
        // An image with only a footer starts with the first bytes of its disk, like a raw one.
        _ if FileKind::from_tail(&input.tail).is_some() => Ok(Compression::None),
        Some(ImageFormat::Raw) if may_be_disk(input, ROUND_BYTES) => Ok(Compression::None),
        Some(ImageFormat::Raw) if may_be_disk(input, BLOCK_BYTES as u64) => Err(ambiguous(kind)),
        None if may_be_disk(input, ROUND_BYTES) => Err(ambiguous(kind)),
        _ => Ok(compression),
    }
}

/// Returns the format of a file that is not compressed.
pub(super) fn format(input: &Input, declared: Option<ImageFormat>) -> Result<ImageFormat> {
    let header = FileKind::from_head(&input.head);
    let footer = FileKind::from_tail(&input.tail);
    let has_signature = |kind| [header, footer].contains(&Some(kind));
    match declared {
        Some(format) if format == ImageFormat::Raw || has_signature(FileKind::Image(format)) => {
            return Ok(format);
        }
        Some(format) => return Err(invalid(format!("this is not a {format} image; correct --format"))),
        None if input.is_export => return Ok(ImageFormat::Raw),
        None => {}
    }
    let named = FileKind::from_name(&input.name);
    let Some(kind) = footer.or(header) else { return without_signature(input, named) };
    let unit_bytes = if footer.is_some() { BLOCK_BYTES as u64 } else { ROUND_BYTES };
    match (named, kind) {
        (Some(RAW), _) if may_be_disk(input, SECTOR_BYTES) => {
            output::note(&format!(
                "warning: this has the signature of a {kind}, but is imported as raw because of its name"
            ));
            Ok(ImageFormat::Raw)
        }
        (Some(named @ FileKind::Image(format)), _) if has_signature(named) => Ok(format),
        _ if header.is_some_and(|header| header != kind) => Err(ambiguous(kind)),
        (_, FileKind::Image(_)) if may_be_disk(input, unit_bytes) => Err(ambiguous(kind)),
        (_, FileKind::Image(format)) => Ok(format),
        _ => Err(unsupported(kind)),
    }
}

/// Such a file is raw, unless its name says otherwise and it does not look like a disk either.
fn without_signature(input: &Input, named: Option<FileKind>) -> Result<ImageFormat> {
    match named {
        // A server or a browser may have decompressed it.
        None | Some(RAW | FileKind::Compressed(_)) => Ok(ImageFormat::Raw),
        Some(_) if image_probe::layout(&input.head).is_some() => Ok(ImageFormat::Raw),
        Some(kind) => Err(invalid(format!(
            "this is named like a {kind}, but lacks its signature and may be truncated; fetch it again, or use \
             --format raw"
        ))),
    }
}

fn unsupported(kind: FileKind) -> Error {
    let remedy = match kind {
        FileKind::ForeignImage(_) => "convert it to raw or qcow2",
        FileKind::WebPage => "check the URL from which it came",
        _ => "unpack it and import the disk image in it",
    };
    invalid(format!(
        "this is a {kind}, which cannot be imported; {remedy}, or use --format raw for a raw disk"
    ))
}
