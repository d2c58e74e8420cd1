//! The web console of the development cluster: an `ashlar console` child process.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// Timeout for the console to print its link, or to exit.
const CONSOLE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub(super) enum ConsoleError {
    #[error("failed to open {}: {source}", path.display())]
    Log { path: PathBuf, source: io::Error },
    #[error("failed to run {}: {source}", program.display())]
    Spawn { program: PathBuf, source: io::Error },
    #[error("it printed no link; see {}", log.display())]
    NoLink { log: PathBuf },
}

/// Killed on drop, and terminated by the kernel if this process dies.
pub(super) struct ConsoleProcess {
    process: Child,
    pub(super) login_link: String,
}

/// Prefers the `ashlar` beside this program, which has the same version, to one on `PATH`.
fn program() -> PathBuf {
    let sibling = std::env::current_exe().map(|path| path.with_file_name("ashlar"));
    sibling.ok().filter(|path| fs::metadata(path).is_ok_and(|file| file.is_file())).unwrap_or("ashlar".into())
}

impl ConsoleProcess {
    pub(super) async fn start(socket: &Path, log: PathBuf) -> Result<Self, ConsoleError> {
        let output = File::options().create(true).append(true).open(&log);
        let output = output.map_err(|source| ConsoleError::Log { path: log.clone(), source })?;
        let program = program();
        let mut process = Command::new(&program)
            .args(["console", "--api"])
            .arg(socket)
            .arg("--exit-with-parent")
            .arg(std::process::id().to_string())
            .env_remove("ASHLAR_PROJECT")
            // Ctrl-C reaches only this process, which then stops the console.
            .process_group(0)
            .kill_on_drop(true)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(output)
            .spawn()
            .map_err(|source| ConsoleError::Spawn { program, source })?;
        let mut lines = BufReader::new(process.stdout.take().expect("standard output is piped")).lines();
        match timeout(CONSOLE_TIMEOUT, lines.next_line()).await {
            Ok(Ok(Some(login_link))) => Ok(Self { process, login_link }),
            _ => Err(ConsoleError::NoLink { log }),
        }
    }

    /// Gives the console time to delete its temporary credential.
    pub(super) async fn stop(mut self) {
        if let Some(pid) = self.process.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            // The process may already have exited.
            let _ = kill_process(pid, Signal::TERM);
        }
        let _ = timeout(CONSOLE_TIMEOUT, self.process.wait()).await;
    }
}
