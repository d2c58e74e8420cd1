//! Reads the keys, passwords and certificates that options name by their file.

use std::io::{self, ErrorKind};
use std::path::Path;

use ashlar_cipher::Zeroizing;
use ashlar_client::exit::{Failure, Outcome};

/// Returns the key, password or URL in a file, or an empty text without a path.
pub(crate) fn read_value(path: Option<&Path>) -> Outcome<String> {
    read_with(path, ashlar_text_file::read_value)
}

/// The same for certificates.
pub(crate) fn read_pem(path: Option<&Path>) -> Outcome<String> {
    read_with(path, ashlar_text_file::read_pem)
}

fn read_with(path: Option<&Path>, read: fn(&Path) -> io::Result<Zeroizing<String>>) -> Outcome<String> {
    let Some(path) = path else { return Ok(String::new()) };
    let action = format!("reading {}", path.display());
    read(path).map(|text| text.as_str().to_owned()).map_err(|error| match error.kind() {
        ErrorKind::InvalidData | ErrorKind::UnexpectedEof => Failure::usage(action, error),
        _ => Failure::file(action, &error),
    })
}
