//! Controls an `ashlard` process: start, reload, suspend, stop, kill and restart.

use std::fs::{self, File};
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use procfs_core::process::Stat;
use procfs_core::{FromRead, Locks};

use crate::built::{self, BuildError};

/// Starting and stopping take well under a second; a busy machine may need longer.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Log line that signals readiness (docs/reference/configuration.md).
const READY: &str = "ready portals=";
/// Jiffies per second that the kernel shows to user space.
const TICKS_PER_SECOND: f64 = 100.0;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An error controlling the daemon.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The binary could not be built.
    #[error(transparent)]
    Build(#[from] BuildError),
    /// A file or process operation failed.
    #[error("{context}: {source}")]
    Io {
        context: &'static str,
        #[source]
        source: io::Error,
    },
    /// The daemon exited unexpectedly, or did not start or stop in time.
    #[error("ashlard {problem}; log:\n{log}")]
    Misbehaved {
        /// The unexpected behavior.
        problem: String,
        /// The daemon's stdout and stderr.
        log: String,
    },
}

/// A daemon listening on loopback. The process is killed on drop.
#[derive(Debug)]
pub struct Node {
    directory: tempfile::TempDir,
    /// Cached, because invoking cargo is slow.
    binary: PathBuf,
    /// The CLI, unless it is that of this source tree.
    cli: Option<PathBuf>,
    process: Child,
    /// Length of the log when the current process started.
    log_offset: usize,
    portals: Vec<SocketAddr>,
}

impl Node {
    /// Starts a daemon and waits until all `portals` accept connections. `configuration` receives the daemon's working
    /// directory and returns a configuration that lists those portals.
    ///
    /// # Errors
    /// If the daemon cannot be built or started, or exits early.
    pub fn start(
        portals: &[SocketAddr],
        configuration: impl FnOnce(&Path) -> String,
    ) -> Result<Self, NodeError> {
        Self::start_binary(built::binary("ashlard")?, portals, configuration)
    }

    /// Like [`Node::start`], but runs the given binary.
    ///
    /// # Errors
    /// If the daemon cannot be started or exits early.
    pub fn start_binary(
        binary: PathBuf,
        portals: &[SocketAddr],
        configuration: impl FnOnce(&Path) -> String,
    ) -> Result<Self, NodeError> {
        let directory =
            tempfile::tempdir_in(scratch_directory()?).map_err(io_error("creating the node directory"))?;
        write_configuration(directory.path(), &configuration(directory.path()))?;
        let process = spawn(&binary, directory.path(), &[])?;
        let mut node =
            Self { directory, binary, cli: None, process, log_offset: 0, portals: portals.to_vec() };
        node.wait_until_ready()?;
        Ok(node)
    }

    /// Returns the directory that holds the daemon's files.
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Builds a CLI command addressed to this node, whose state directory must be `state` in [`Node::directory`].
    #[must_use]
    pub fn cli(&self, args: &[&str]) -> Command {
        let mut command = self.cli.as_ref().map_or_else(crate::command::ashlar, Command::new);
        command.args(args).arg("--api").arg(self.directory().join("state/api.sock"));
        command
    }

    /// Returns the daemon's process ID.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Returns the CPU time used by the daemon, in seconds.
    ///
    /// # Errors
    /// If the daemon has exited.
    pub fn cpu_seconds(&self) -> Result<f64, NodeError> {
        let stat = Stat::from_file(format!("/proc/{}/stat", self.pid()))
            .map_err(io::Error::other)
            .map_err(io_error("reading ashlard's CPU time"))?;
        Ok((stat.utime + stat.stime) as f64 / TICKS_PER_SECOND)
    }

    /// Replaces the configuration file and sends SIGHUP.
    ///
    /// # Errors
    /// If the daemon has exited.
    pub fn reload(&mut self, configuration: &str) -> Result<(), NodeError> {
        self.expect_running()?;
        write_configuration(self.directory.path(), configuration)?;
        self.signal("HUP")
    }

    /// Suspends the daemon for `time`, emulating a paused machine.
    ///
    /// # Errors
    /// If the daemon has exited.
    pub fn suspend_for(&mut self, time: Duration) -> Result<(), NodeError> {
        self.suspend()?;
        thread::sleep(time);
        self.resume()
    }

    /// Suspends the daemon (SIGSTOP) until [`Node::resume`].
    ///
    /// # Errors
    /// If the daemon has exited.
    pub fn suspend(&mut self) -> Result<(), NodeError> {
        self.expect_running()?;
        self.signal("STOP")
    }

    /// Resumes the daemon (SIGCONT).
    ///
    /// # Errors
    /// If the daemon has exited.
    pub fn resume(&mut self) -> Result<(), NodeError> {
        self.signal("CONT")
    }

    /// Sends SIGTERM and waits for the daemon to exit.
    ///
    /// # Errors
    /// On timeout or a non-zero exit status.
    pub fn stop(&mut self) -> Result<(), NodeError> {
        self.expect_running()?;
        self.signal("TERM")?;
        match self.wait_for_exit()? {
            Some(status) if status.success() => Ok(()),
            Some(status) => Err(self.misbehaved(format!("exited with {status}"))),
            None => Err(self.misbehaved("did not exit after SIGTERM".to_owned())),
        }
    }

    /// Kills the daemon and restarts it with the same configuration.
    ///
    /// # Errors
    /// If the daemon cannot be started or exits early.
    pub fn crash_and_restart(&mut self) -> Result<(), NodeError> {
        self.crash()?;
        self.restart()
    }

    /// Kills the daemon, restarts it, and kills it again after the given delay, whether or not it is ready.
    ///
    /// # Errors
    /// If the daemon cannot be started or killed.
    pub fn crash_during_startup(&mut self, after: Duration) -> Result<(), NodeError> {
        self.crash()?;
        self.process = spawn(&self.binary, self.directory.path(), &[])?;
        thread::sleep(after);
        self.crash()
    }

    /// Kills the daemon with SIGKILL.
    ///
    /// # Errors
    /// If the process cannot be killed or reaped.
    pub fn crash(&mut self) -> Result<(), NodeError> {
        self.process.kill().map_err(io_error("killing ashlard"))?;
        self.process.wait().map_err(io_error("waiting for ashlard to exit"))?;
        Ok(())
    }

    /// Sets the binary used by subsequent restarts.
    pub fn set_binary(&mut self, binary: &Path) {
        binary.clone_into(&mut self.binary);
    }

    /// Sets the program that [`Node::cli`] runs.
    pub fn set_cli(&mut self, cli: &Path) {
        self.cli = Some(cli.to_owned());
    }

    /// Starts a stopped daemon with the same configuration.
    ///
    /// # Errors
    /// If the daemon cannot be started or exits early.
    pub fn restart(&mut self) -> Result<(), NodeError> {
        self.restart_with(&[])
    }

    /// Like [`Node::restart`], with additional command line options.
    ///
    /// # Errors
    /// If the daemon cannot be started or exits early.
    pub fn restart_with(&mut self, options: &[&str]) -> Result<(), NodeError> {
        self.log_offset = self.log().len();
        self.process = spawn(&self.binary, self.directory.path(), options)?;
        self.wait_until_ready()
    }

    /// Returns the daemon's stdout and stderr across all restarts.
    #[must_use]
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(log_path(self.directory.path())).unwrap_or_default()).into_owned()
    }

    fn wait_until_ready(&mut self) -> Result<(), NodeError> {
        let started = Instant::now();
        // After a kill, the old process's sockets may briefly keep accepting connections, so a successful connect does
        // not prove that the new process is ready.
        while !self.log().get(self.log_offset..).is_some_and(|log| log.contains(READY)) {
            self.expect_running()?;
            if started.elapsed() > TIMEOUT {
                return Err(self.misbehaved("did not become ready".to_owned()));
            }
            thread::sleep(POLL_INTERVAL);
        }
        for portal in self.portals.clone() {
            while TcpStream::connect(portal).is_err() {
                self.expect_running()?;
                if started.elapsed() > TIMEOUT {
                    return Err(self.misbehaved(format!("is not listening on {portal}")));
                }
                thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }

    fn expect_running(&mut self) -> Result<(), NodeError> {
        match self.process.try_wait().map_err(io_error("polling ashlard's exit status"))? {
            Some(status) => Err(self.misbehaved(format!("exited unexpectedly with {status}"))),
            None => Ok(()),
        }
    }

    /// Returns `None` on timeout.
    fn wait_for_exit(&mut self) -> Result<Option<ExitStatus>, NodeError> {
        let started = Instant::now();
        while started.elapsed() < TIMEOUT {
            if let Some(status) =
                self.process.try_wait().map_err(io_error("polling ashlard's exit status"))?
            {
                return Ok(Some(status));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(None)
    }

    fn signal(&self, signal: &str) -> Result<(), NodeError> {
        // The child has not been reaped, so its PID cannot have been reused.
        let status = Command::new("sh")
            .args(["-c", "kill -s \"$1\" \"$2\"", "sh", signal, &self.process.id().to_string()])
            .status()
            .map_err(io_error("sending a signal to ashlard"))?;
        if status.success() { Ok(()) } else { Err(self.misbehaved(format!("could not be sent SIG{signal}"))) }
    }

    fn misbehaved(&self, problem: String) -> NodeError {
        NodeError::Misbehaved { problem, log: self.log() }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // The process may already have exited, but must still be reaped.
        let _ = self.process.kill();
        let _ = self.process.wait();
        if thread::panicking() {
            eprintln!("ashlard log:\n{}", self.log());
        }
        // One kernel thread closes the files that killed processes leave in io_uring. If they are deleted first, it
        // must also free their blocks, and the devices and ports of other tests' nodes can stay busy for minutes.
        let started = Instant::now();
        while holds_locks(self.pid()) && started.elapsed() < TIMEOUT {
            thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Returns whether a file that the process locked is still open, which it can be after the process has exited.
fn holds_locks(pid: u32) -> bool {
    Locks::from_file("/proc/locks")
        .is_ok_and(|locks| locks.0.iter().any(|lock| lock.pid == Some(pid.cast_signed())))
}

fn spawn(binary: &Path, directory: &Path, options: &[&str]) -> Result<Child, NodeError> {
    let log = File::options()
        .create(true)
        .append(true)
        .open(log_path(directory))
        .map_err(io_error("opening ashlard's log"))?;
    let errors = log.try_clone().map_err(io_error("opening ashlard's log"))?;
    Command::new(binary)
        .args(options)
        .arg("--config")
        .arg(configuration_path(directory))
        .env("RUST_BACKTRACE", "1")
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(errors)
        .spawn()
        .map_err(io_error("starting ashlard"))
}

fn write_configuration(directory: &Path, text: &str) -> Result<(), NodeError> {
    fs::write(configuration_path(directory), text).map_err(io_error("writing ashlard's configuration"))
}

fn configuration_path(directory: &Path) -> PathBuf {
    directory.join("ashlar.toml")
}

fn log_path(directory: &Path) -> PathBuf {
    directory.join("ashlard.log")
}

/// Returns a scratch directory under the target directory, where direct I/O is supported (unlike tmpfs).
fn scratch_directory() -> Result<PathBuf, NodeError> {
    let directory = crate::target_directory().join("nodes");
    fs::create_dir_all(&directory).map_err(io_error("creating the scratch directory"))?;
    Ok(directory)
}

fn io_error(context: &'static str) -> impl FnOnce(io::Error) -> NodeError {
    move |source| NodeError::Io { context, source }
}
