//! The convention that a file argument of `-` names a standard stream.

use std::path::Path;

/// Returns whether a path stands for standard input or output.
pub fn is_stdio(path: &Path) -> bool {
    path.as_os_str() == "-"
}
