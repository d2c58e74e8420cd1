//! Locates workspace binaries for end-to-end tests, building them if necessary.

use std::io::{self, BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// A workspace binary could not be built or found.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// Cargo could not be run.
    #[error("failed to run cargo to build {what}: {source}")]
    Run {
        /// Description of the binary.
        what: String,
        #[source]
        source: io::Error,
    },
    /// The build failed. Details are on standard error.
    #[error("cargo failed to build {what}")]
    Failed {
        /// Description of the binary.
        what: String,
    },
    /// The build did not produce the binary.
    #[error("the workspace has no {what}")]
    Missing {
        /// Description of the binary.
        what: String,
    },
}

/// Returns the path of a binary such as `ashlard`: in `ASHLAR_BIN_DIR` if that is set, otherwise freshly built.
///
/// # Errors
/// The build failed or has no binary with this name.
pub fn binary(name: &str) -> Result<PathBuf, BuildError> {
    if let Some(directory) = std::env::var_os("ASHLAR_BIN_DIR") {
        return Ok(PathBuf::from(directory).join(name));
    }
    let what = format!("binary {name}");
    let mut found = executables(&["build", "--bin", name], &what, |artifact| artifact.target == name)?;
    found.pop().ok_or(BuildError::Missing { what })
}

/// Returns a crate's unit and integration test binaries.
///
/// # Errors
/// The build failed or the crate has no tests.
pub fn test_binaries(package: &str) -> Result<Vec<PathBuf>, BuildError> {
    let what = format!("tests of {package}");
    let found = executables(&["test", "--no-run"], &what, |artifact| artifact.is_test_of(package))?;
    if found.is_empty() {
        return Err(BuildError::Missing { what });
    }
    Ok(found)
}

/// Keeps a command that runs Cargo from inheriting the test's package variables. Build scripts track them, so they
/// would trigger a rebuild.
pub fn remove_package_variables(command: &mut Command) {
    let variables = std::env::vars_os().map(|(name, _)| name);
    let is_package_variable =
        |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
    for name in variables.filter(|name| name.to_str().is_some_and(is_package_variable)) {
        command.env_remove(name);
    }
}

/// Runs Cargo on the whole workspace, as `make test` does, and returns the matching executables.
fn executables(
    arguments: &[&str],
    what: &str,
    filter: impl Fn(&Artifact) -> bool,
) -> Result<Vec<PathBuf>, BuildError> {
    let run_error = |source| BuildError::Run { what: what.to_owned(), source };
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(arguments).args(["--quiet", "--locked", "--workspace", "--message-format=json"]);
    if !cfg!(debug_assertions) {
        command.arg("--release");
    }
    remove_package_variables(&mut command);
    let mut cargo = command
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(run_error)?;
    let mut found = Vec::new();
    if let Some(stdout) = cargo.stdout.take() {
        for line in BufReader::new(stdout).lines() {
            if let Some(artifact) = Artifact::from_message(&line.map_err(run_error)?)
                && filter(&artifact)
            {
                found.push(artifact.executable);
            }
        }
    }
    if !cargo.wait().map_err(run_error)?.success() {
        return Err(BuildError::Failed { what: what.to_owned() });
    }
    Ok(found)
}

/// An executable reported in Cargo's JSON output.
#[derive(Debug, PartialEq, Eq)]
struct Artifact {
    package: String,
    target: String,
    is_test: bool,
    executable: PathBuf,
}

impl Artifact {
    fn from_message(message: &str) -> Option<Self> {
        let message: serde_json::Value = serde_json::from_str(message).ok()?;
        Some(Self {
            package: message.get("package_id")?.as_str()?.to_owned(),
            target: message.get("target")?.get("name")?.as_str()?.to_owned(),
            is_test: message.get("profile")?.get("test")?.as_bool()?,
            executable: PathBuf::from(message.get("executable")?.as_str()?),
        })
    }

    /// The id ends with the package's name and version: `…/directory#name@version`.
    fn is_test_of(&self, package: &str) -> bool {
        self.is_test && self.package.contains(&format!("#{package}@"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MESSAGE: &str = r#"{
        "reason": "compiler-artifact",
        "package_id": "path+file:///x/reactor#ashlar-reactor@0.1.0",
        "target": { "name": "stress" },
        "profile": { "test": true },
        "executable": "/x/stress-1"
    }"#;

    #[test]
    fn only_tests_of_the_package_are_picked() {
        let artifact = Artifact::from_message(MESSAGE).expect("parse artifact");
        assert!(artifact.is_test_of("ashlar-reactor"));
        assert!(!artifact.is_test_of("ashlar"));
        let example = Artifact::from_message(&MESSAGE.replace("true", "false")).expect("parse artifact");
        assert!(!example.is_test_of("ashlar-reactor"));
    }

    #[test]
    fn messages_without_an_executable_are_skipped() {
        assert_eq!(Artifact::from_message(r#"{"reason":"build-finished","success":true}"#), None);
        assert_eq!(Artifact::from_message(&MESSAGE.replace("\"/x/stress-1\"", "null")), None);
    }
}
