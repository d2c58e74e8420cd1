//! Marks a raw export outside of its contents, all of which a guest controls.
//!
//! A file gets an extended attribute. An anonymous pipe cannot have one, but both of its ends see its mode bits, which
//! have no other use. A marker is only one kind of evidence (see `detect`), so a failure to set it is ignored.

use std::fs::File;

use rustix::fs::{FileType, Mode, XattrFlags};

/// Its value is the size of the export, so that it does not apply to a file that has been overwritten.
const ATTRIBUTE: &str = "user.ashlar.raw-export";

/// From `linux/magic.h`.
const PIPEFS_MAGIC: rustix::fs::FsWord = 0x5049_5045;

const PIPE_STARTED: Mode = Mode::SVTX.union(Mode::RUSR).union(Mode::WUSR);
const PIPE_FINISHED: Mode = PIPE_STARTED.union(Mode::XUSR);

/// What the marker says about a file or pipe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Marker {
    Absent,
    /// The export into this pipe is running, or has failed.
    Started,
    Finished,
}

fn is_anonymous_pipe(file: &File) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|status| status.f_type == PIPEFS_MAGIC)
}

/// Marks the destination of an export of `bytes`, before its first write.
pub(super) fn start(file: &File, bytes: u64) {
    let _ = if is_anonymous_pipe(file) {
        rustix::fs::fchmod(file, PIPE_STARTED)
    } else {
        rustix::fs::fsetxattr(file, ATTRIBUTE, bytes.to_string().as_bytes(), XattrFlags::empty())
    };
}

/// Tells the reader of a pipe that its end is that of the export.
pub(super) fn finish(file: &File) {
    if is_anonymous_pipe(file) {
        let _ = rustix::fs::fchmod(file, PIPE_FINISHED);
    }
}

/// Returns the marker of a file, or of a pipe from which something has been read.
pub(super) fn read(file: &File) -> Marker {
    let Ok(status) = rustix::fs::fstat(file) else { return Marker::Absent };
    if FileType::from_raw_mode(status.st_mode) == FileType::RegularFile {
        let mut value = [0_u8; 20];
        let length = rustix::fs::fgetxattr(file, ATTRIBUTE, &mut value[..]).unwrap_or(0);
        let is_current = value[..length] == *status.st_size.to_string().as_bytes();
        return if is_current { Marker::Finished } else { Marker::Absent };
    }
    if !is_anonymous_pipe(file) {
        return Marker::Absent;
    }
    match Mode::from_raw_mode(status.st_mode) {
        PIPE_STARTED => Marker::Started,
        PIPE_FINISHED => Marker::Finished,
        _ => Marker::Absent,
    }
}
