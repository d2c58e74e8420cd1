//! Repository lints that rustc, clippy and rustfmt do not cover (see `CONTRIBUTING.md`).
//!
//! Each rule has a test that demonstrates a violation being caught.

mod citations;
mod crates;
mod file;
mod finding;
mod idioms;
mod links;
mod reachability;
mod source;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

pub use finding::{Finding, Rule};
pub use source::Source;

/// The repository could not be read.
#[derive(Debug, thiserror::Error)]
pub enum TidyError {
    /// `git ls-files` failed.
    #[error("listing the files of {root} with git: {message}", root = root.display())]
    Git {
        /// The repository.
        root: PathBuf,
        /// Git's error output.
        message: String,
    },
    /// A listed file could not be read.
    #[error("reading {path}: {source}", path = path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
}

/// Returns all files in the repository that git does not ignore.
///
/// # Errors
/// If git fails or a file cannot be read.
pub fn sources(root: &Path) -> Result<Vec<Source>, TidyError> {
    let git_error = |message: String| TidyError::Git { root: root.to_owned(), message };
    let output = Command::new("git")
        .arg("-C")
        .arg(root)
        .args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"])
        .output()
        .map_err(|error| git_error(error.to_string()))?;
    if !output.status.success() {
        return Err(git_error(String::from_utf8_lossy(&output.stderr).into_owned()));
    }
    let mut sources = Vec::new();
    for path in String::from_utf8_lossy(&output.stdout).split_terminator('\0') {
        let full = root.join(path);
        match fs::read(&full) {
            // Binary files such as images are listed without contents, so that links to them resolve.
            Ok(bytes) => sources.push(Source::new(path, String::from_utf8(bytes).unwrap_or_default())),
            // Either deleted but still in the index, or a symlink to a directory whose files are listed separately.
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::IsADirectory) => {}
            Err(source) => return Err(TidyError::Read { path: full, source }),
        }
    }
    Ok(sources)
}

/// Returns all rule violations in `sources`.
#[must_use]
pub fn findings(sources: &[Source]) -> Vec<Finding> {
    let mut findings: Vec<_> = sources.iter().flat_map(file::findings).collect();
    findings.extend(sources.iter().flat_map(idioms::findings));
    findings.extend(reachability::findings(sources));
    findings.extend(crates::findings(sources));
    findings.extend(links::findings(sources));
    findings.extend(citations::findings(sources));
    findings
}

#[cfg(test)]
#[test]
fn repository_is_tidy() -> Result<(), TidyError> {
    let sources = sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))?;
    assert!(sources.len() > 10, "git lists the repository's files");
    let text: Vec<_> = findings(&sources).iter().map(ToString::to_string).collect();
    assert!(text.is_empty(), "{} lint violations:\n{}", text.len(), text.join("\n"));
    Ok(())
}
