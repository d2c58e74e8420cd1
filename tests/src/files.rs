//! Reads directory trees.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Lists everything below `directory` that is not a directory, skipping whatever cannot be read.
#[must_use]
pub fn files(directory: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(directory) else { return Vec::new() };
    let paths = entries.flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// Returns the contents of the regular files below `directory`.
///
/// # Panics
/// If there is none, or one cannot be read.
#[must_use]
pub fn file_contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut contents = BTreeMap::new();
    for path in files(directory).into_iter().filter(|path| path.is_file()) {
        let bytes = fs::read(&path).expect("read file");
        contents.insert(path, bytes);
    }
    assert!(!contents.is_empty(), "{} has no files", directory.display());
    contents
}
