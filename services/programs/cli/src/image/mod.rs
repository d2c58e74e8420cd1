//! Disk images in files, block devices and pipes. Errors name the cause and the remedy, but not the path.
//!
//! | module | contents |
//! |---|---|
//! | `probe` | what the first bytes of an image tell about it |
//! | `qcow2` | the calls of `qemu-img` |
//! | `source` | reading the data of an image |
//! | `sink` | writing an image, and reading it back |

pub(crate) mod probe;
mod qcow2;
mod sink;
mod source;

use std::io::{Error, ErrorKind};
use std::path::Path;

pub(crate) use self::sink::{Sink, SinkArgs};
pub(crate) use self::source::Source;

/// Value of `--format`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ImageFormat {
    /// The bytes of the disk
    Raw,
    /// QEMU's format. Needs qemu-img
    Qcow2,
}

/// Returns whether a path stands for standard input or output.
pub(crate) fn is_stdio(path: &Path) -> bool {
    path.as_os_str() == "-"
}

fn invalid(text: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidData, text.into())
}

/// Explains the error of opening a block device with `O_EXCL`.
fn explain_busy(error: Error) -> Error {
    match error.kind() {
        ErrorKind::ResourceBusy => {
            Error::new(error.kind(), "the device is in use; unmount it, or use a snapshot of it")
        }
        _ => error,
    }
}

#[cfg(test)]
mod tests;
