//! Disk images in files, block devices and pipes. Errors name the cause and the remedy, but not the path.
//!
//! | module | contents |
//! |---|---|
//! | `qcow2` | the calls of `qemu-img` |
//! | `source` | reading the data of an image |
//! | `sink` | writing an image, and reading it back |

mod qcow2;
mod sink;
mod source;

pub(crate) use self::sink::{Sink, SinkArgs};
pub(crate) use self::source::Source;
use std::io::{Error, ErrorKind};

/// Value of `--format`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ImageFormat {
    /// The bytes of the disk
    Raw,
    /// QEMU's format. Needs qemu-img
    Qcow2,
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
