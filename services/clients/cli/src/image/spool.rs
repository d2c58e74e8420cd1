//! Sparse temporary files. They have no name, so they disappear however the command ends.

use std::ffi::OsString;
use std::fs::File;
use std::io::{Error, Read, Result};
use std::os::unix::fs::FileExt as _;

use ashlar_backup::split_zeroes;
use ashlar_client::progress::Progress;

use super::READ_BYTES_MAX;

/// The default is not /tmp, which is often in memory.
fn directory() -> OsString {
    std::env::var_os("TMPDIR").filter(|path| !path.is_empty()).unwrap_or_else(|| "/var/tmp".into())
}

/// Explains a failure to create or write a temporary file.
pub(super) fn explain(error: Error) -> Error {
    Error::other(format!(
        "failed to write a temporary file in {}: {error}; set TMPDIR to a directory with space for the image",
        directory().display()
    ))
}

pub(super) fn create() -> Result<File> {
    tempfile::tempfile_in(directory()).map_err(explain)
}

/// Copies all of `reader` to a temporary file. Its errors are passed through `explain_read`.
pub(super) fn fill(
    mut reader: impl Read,
    progress: &Progress,
    explain_read: impl Fn(Error) -> Error,
) -> Result<File> {
    let file = create()?;
    let mut data = Vec::new();
    let mut bytes = 0;
    while reader.by_ref().take(READ_BYTES_MAX).read_to_end(&mut data).map_err(&explain_read)? > 0 {
        for (range, part) in split_zeroes(bytes, &data) {
            file.write_all_at(part, range.start).map_err(explain)?;
        }
        bytes += data.len() as u64;
        progress.set(bytes);
        data.clear();
    }
    file.set_len(bytes).map_err(explain)?;
    Ok(file)
}
