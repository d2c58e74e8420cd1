//! Decides what a file is.
//!
//! A signature proves nothing, because a guest can write one to its disk, or even a whole image. A raw export of that
//! disk must still be imported as it is. So a signature counts only together with evidence that the guest does not
//! control, in this order:
//!
//! 1. The options `--format` and `--compression`.
//! 2. The marker of an export, which means raw.
//! 3. The extension of the name.
//! 4. A size that no volume can have.
//! 5. For an image with a header, a size that is unusual for a volume, at which the image's own structure ends. This
//!    admits qcow2 from a pipe or under the name `.img`, as clusters are multiples of a volume's blocks.
//!
//! Without any of these, the file is refused as ambiguous.

use std::io::{Error, Result};

use ashlar_backup::BLOCK_BYTES;
use ashlar_client::image_format::{Compression, FileKind, ImageFormat};
use ashlar_client::image_probe;

use super::input::Input;
use super::{SECTOR_BYTES, invalid};

/// Most volumes are a multiple of this size, and few image files are.
const ROUND_BYTES: u64 = 64 << 20;

const RAW: FileKind = FileKind::Image(ImageFormat::Raw);

/// The format of a file.
pub(super) enum Detected {
    Raw,
    Image(ImageFormat),
    /// It is ambiguous unless the image extends to the end of the file.
    ImageIfExact(ImageFormat),
}

/// Returns the error for a file that is either of `kind` or a raw disk that contains its signature.
pub(super) fn ambiguous(kind: FileKind) -> Error {
    let option = match kind {
        FileKind::Image(format) => format!("use --format {format}"),
        FileKind::Compressed(compression) => format!("use --compression {compression}"),
        _ => "unpack it".to_owned(),
    };
    invalid(format!(
        "this is either a {kind} or a raw disk that has the signature of one; {option}, or use --format raw"
    ))
}

fn has_size_of_volume(input: &Input) -> bool {
    input.bytes.is_multiple_of(BLOCK_BYTES as u64)
}

/// Returns the compression of a file. `declared` is the format of its contents.
pub(super) fn compression(input: &Input, declared: Option<ImageFormat>) -> Result<Compression> {
    let Some(kind @ FileKind::Compressed(compression)) = FileKind::from_head(&input.head) else {
        return Ok(Compression::None);
    };
    let named = FileKind::from_name(&input.name);
    let is_said_to_be_raw = declared.map(FileKind::Image).or(named) == Some(RAW);
    if input.is_export && declared.is_none_or(|format| format == ImageFormat::Raw) {
        return Ok(Compression::None);
    }
    if named == Some(kind) {
        return Ok(compression);
    }
    // An image with only a footer starts with the first bytes of its disk, like a raw one.
    let has_footer = FileKind::from_tail(&input.tail).is_some();
    if has_footer || (is_said_to_be_raw && input.bytes.is_multiple_of(SECTOR_BYTES)) {
        return Ok(Compression::None);
    }
    if declared.is_none() && has_size_of_volume(input) {
        return Err(ambiguous(kind));
    }
    Ok(compression)
}

/// Returns the format of a file that is not compressed. `size` is that of the new volume, if it is given.
pub(super) fn format(input: &Input, declared: Option<ImageFormat>, size: Option<u64>) -> Result<Detected> {
    let header = FileKind::from_head(&input.head);
    let footer = FileKind::from_tail(&input.tail);
    let has_signature = |kind| [header, footer].contains(&Some(kind));
    match declared {
        Some(ImageFormat::Raw) => return Ok(Detected::Raw),
        Some(format) if has_signature(FileKind::Image(format)) => return Ok(Detected::Image(format)),
        Some(format) => return Err(invalid(format!("this is not a {format} image; correct --format"))),
        None if input.is_export => return Ok(Detected::Raw),
        None => {}
    }
    let named = FileKind::from_name(&input.name);
    let Some(kind) = header.or(footer) else { return without_signature(input, named) };
    match (named, kind) {
        (Some(RAW), _) if input.bytes.is_multiple_of(SECTOR_BYTES) => {
            eprintln!(
                "warning: this has the signature of a {kind}, but is imported as raw because of its name"
            );
            Ok(Detected::Raw)
        }
        (Some(named @ FileKind::Image(format)), _) if has_signature(named) => Ok(Detected::Image(format)),
        _ if footer.is_some_and(|footer| footer != kind) => Err(ambiguous(footer.unwrap_or(kind))),
        (_, FileKind::Image(format)) if !has_size_of_volume(input) => Ok(Detected::Image(format)),
        (_, FileKind::Image(format)) => {
            let suggests_volume = input.bytes.is_multiple_of(ROUND_BYTES) || size == Some(input.bytes);
            if header.is_none() || suggests_volume {
                return Err(ambiguous(kind));
            }
            Ok(Detected::ImageIfExact(format))
        }
        _ => Err(unsupported(kind)),
    }
}

/// Such a file is raw, unless its name says otherwise and it does not look like a disk either.
fn without_signature(input: &Input, named: Option<FileKind>) -> Result<Detected> {
    match named {
        // A server or a browser may have decompressed it.
        None | Some(RAW | FileKind::Compressed(_)) => Ok(Detected::Raw),
        Some(_) if image_probe::layout(&input.head).is_some() => Ok(Detected::Raw),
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
