//! Runs the `ashlar` CLI and polls for conditions.

use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::LazyLock;
use std::thread;
use std::time::{Duration, Instant};

use crate::built;

/// Timeout for polled conditions; generous, to tolerate a loaded machine.
pub const TIMEOUT: Duration = Duration::from_secs(240);

/// A poll often runs a command, so a wait polls less often the longer it has lasted.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(200);

/// Returns a command for the `ashlar` binary.
///
/// # Panics
/// If the build fails.
#[must_use]
pub fn ashlar() -> Command {
    // Cached, because invoking cargo is slow.
    static BINARY: LazyLock<PathBuf> = LazyLock::new(|| built::binary("ashlar").expect("build binary"));
    Command::new(&*BINARY)
}

/// Runs a command and returns its stdout.
///
/// # Panics
/// If the command fails.
pub fn succeed(command: &mut Command) -> String {
    let output: Output = command.output().expect("run command");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {}\n{stderr}", String::from_utf8_lossy(&output.stdout));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Polls until `condition` is true.
///
/// # Panics
/// After [`TIMEOUT`].
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < TIMEOUT, "timed out after {TIMEOUT:?} waiting until {description}");
        thread::sleep((started.elapsed() / 2).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
    }
}
