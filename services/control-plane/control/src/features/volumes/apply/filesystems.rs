//! Tracks file system creation so that a volume is never formatted twice.

use super::records;
use crate::ids::VolumeId;
use crate::state::{Rejection, State};
use crate::volumes::Format;

/// Maximum length of a file system type.
const NAME_MAX: usize = 32;

pub(super) fn record(state: &mut State, id: VolumeId, host: &str, format: &Format) -> Result<(), Rejection> {
    if format.filesystem.is_empty() || format.filesystem.len() > NAME_MAX {
        return Err(Rejection::Invalid(format!("file system type must be 1 to {NAME_MAX} characters long")));
    }
    let volume = records::find_mut(state, id)?;
    // A host whose access was revoked must not format the volume.
    if !volume.grants.lists(host) {
        return Err(Rejection::NotFound(format!("host {host} of volume {}", volume.name)));
    }
    match &volume.format {
        Some(existing) if existing == format => return Ok(()),
        // Retry or completion of a format in progress.
        Some(existing) if existing.filesystem == format.filesystem && !existing.is_done => {}
        None if !format.is_done => {}
        Some(existing) => {
            return Err(Rejection::AlreadyFormatted(volume.name.clone(), existing.filesystem.clone()));
        }
        None => return Err(Rejection::Invalid("cannot complete a format that was never started".to_owned())),
    }
    volume.format = Some(format.clone());
    Ok(())
}
