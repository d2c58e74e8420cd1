//! Reads the keys, passwords and certificates that options name by their file.

use std::fs;
use std::path::Path;

use ashlar_client::exit::{Failure, Outcome};

/// Returns the trimmed contents, or an empty text without a path. An empty file is refused, because it would turn
/// encryption or authentication off.
pub(crate) fn read(path: Option<&Path>) -> Outcome<String> {
    let Some(path) = path else { return Ok(String::new()) };
    let action = format!("reading {}", path.display());
    match fs::read_to_string(path).map_err(|error| Failure::file(&action, &error))?.trim() {
        "" => Err(Failure::usage(action, "the file is empty")),
        text => Ok(text.to_owned()),
    }
}
