//! Disk images in files, block devices and pipes, and at URLs. Errors name the cause and the remedy, but not the path.
//!
//! | module | contents |
//! |---|---|
//! | `input`, `download`, `checksum`, `spool` | fetching, verifying and decompressing the source of an import |
//! | `detect`, `marker` | telling an image from a raw disk that looks like one |
//! | `qemu`, `references`, `qcow2`, `bochs` | the calls of `qemu-img`, and the checks that it lacks |
//! | `source` | reading the data of an image |
//! | `sink` | writing an image, and reading it back |

mod bochs;
mod checksum;
mod detect;
mod download;
mod input;
mod marker;
mod qcow2;
mod qemu;
mod references;
mod sink;
mod source;
mod spool;

pub(crate) use self::input::SourceArgs;
pub(crate) use self::sink::{Sink, SinkArgs};
pub(crate) use self::source::Source;
use std::io::{Error, ErrorKind};

/// Maximum size of one read, which is the limit of a message.
const READ_BYTES_MAX: u64 = 1 << 20;

const SECTOR_BYTES: u64 = 512;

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
