//! Runs `ashlard` as a child process and exposes its log, exit status and metrics.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::exposition::{Page, parse};

/// Generous, to tolerate a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Settings that let tests run in parallel: unpinned cores, small buffer pools and ephemeral ports.
pub(crate) const SETTINGS: &str = "[cores]\ncount = 2\npin = false\n[buffers]\nblocks = 64\ncapsules = 32\n\
    slices = 16\n[metrics]\nlisten = \"127.0.0.1:0\"\n[[portal]]\nlisten = \"127.0.0.1:0\"\n";

/// Returns [`SETTINGS`] for a node without devices that keeps its state in `directory`.
pub(crate) fn empty_node(directory: &Path) -> String {
    format!(
        "{SETTINGS}[state]\ndirectory = {:?}\n[cluster]\nlisten = \"127.0.0.1:0\"\n",
        directory.join("state")
    )
}

/// Runs `ashlard` to completion.
pub(crate) fn run(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_ashlard")).args(arguments).output().expect("run ashlard")
}

/// Writes a configuration file into `directory` and returns its path.
pub(crate) fn write(directory: &Path, text: &str) -> PathBuf {
    let path = directory.join("ashlard.toml");
    fs::write(&path, text).expect("write file");
    path
}

/// A running daemon, killed on drop.
pub(crate) struct Daemon {
    pub(crate) directory: tempfile::TempDir,
    process: Child,
    lines: Receiver<Value>,
    seen: Vec<Value>,
    ready: Value,
}

pub(crate) struct HttpResponse {
    /// The status line and the headers.
    pub(crate) head: String,
    pub(crate) body: String,
}

impl Daemon {
    /// Starts a daemon and waits until it is ready.
    pub(crate) fn start(text: &str) -> Daemon {
        Daemon::start_with(text, &[])
    }

    /// Like `start`, with environment variables.
    pub(crate) fn start_with(text: &str, environment: &[(&str, &Path)]) -> Daemon {
        Daemon::start_with_options(text, &[], environment)
    }

    /// Like `start_with`, with extra command-line options.
    pub(crate) fn start_with_options(text: &str, options: &[&str], environment: &[(&str, &Path)]) -> Daemon {
        let directory = tempfile::tempdir().expect("create directory");
        let path = write(directory.path(), text);
        let mut process = Command::new(env!("CARGO_BIN_EXE_ashlard"))
            .arg("--config")
            .arg(path)
            .args(["-o", "json"])
            .args(options)
            .envs(environment.iter().copied())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("run ashlard");
        let stderr = process.stderr.take().expect("stderr is piped");
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || {
            for line in BufReader::new(stderr).lines().map_while(Result::ok) {
                // Keep non-JSON lines too, such as panic messages.
                let value = serde_json::from_str(&line).unwrap_or(Value::String(line));
                if sender.send(value).is_err() {
                    return;
                }
            }
        });
        let mut daemon = Daemon { directory, process, lines, seen: Vec::new(), ready: Value::Null };
        daemon.ready = daemon.log_line("ready");
        daemon
    }

    /// Waits for the next log line whose message starts with `message`.
    pub(crate) fn log_line(&mut self, message: &str) -> Value {
        let start_time = Instant::now();
        loop {
            match self.lines.recv_timeout(TIMEOUT.saturating_sub(start_time.elapsed())) {
                Ok(line) => {
                    self.seen.push(line.clone());
                    if text(&line, "message").starts_with(message) {
                        return line;
                    }
                }
                Err(RecvTimeoutError::Timeout) => panic!("no {message:?} in the log: {:#?}", self.seen),
                Err(RecvTimeoutError::Disconnected) => {
                    panic!("ashlard exited before logging {message:?}: {:#?}", self.seen)
                }
            }
        }
    }

    /// Returns the log lines consumed so far.
    pub(crate) fn seen(&self) -> &[Value] {
        &self.seen
    }

    /// Like [`Daemon::log_line`], but also matches lines that were already consumed.
    pub(crate) fn log_line_ever(&mut self, message: &str) -> Value {
        let before = self.seen.iter().find(|line| text(line, "message").starts_with(message)).cloned();
        before.unwrap_or_else(|| self.log_line(message))
    }

    /// Returns the portals from the `ready` log line.
    pub(crate) fn portals(&self) -> Vec<SocketAddr> {
        let portals = text(&self.ready, "portals");
        portals.split(',').map(|portal| portal.parse().expect("valid address")).collect()
    }

    pub(crate) fn connect_to_metrics(&self) -> TcpStream {
        TcpStream::connect(text(&self.ready, "metrics")).expect("metrics are served")
    }

    /// Returns the number of open file descriptors.
    pub(crate) fn descriptors(&self) -> usize {
        let directory = format!("/proc/{}/fd", self.process.id());
        fs::read_dir(directory).expect("list file descriptors").count()
    }

    /// Sends a GET request to the metrics server.
    pub(crate) fn get(&self, path: &str) -> HttpResponse {
        let address = text(&self.ready, "metrics");
        let mut stream = self.connect_to_metrics();
        stream.set_read_timeout(Some(TIMEOUT)).expect("set read timeout");
        let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).expect("send request");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("read response");
        let (head, body) = response.split_once("\r\n\r\n").expect("response has headers and a body");
        HttpResponse { head: head.to_owned(), body: body.to_owned() }
    }

    /// Scrapes and parses the metrics.
    pub(crate) fn metrics(&self) -> Page {
        let body = self.get("/metrics").body;
        parse(&body).expect("valid OpenMetrics text")
    }

    /// Scrapes the value of one sample.
    pub(crate) fn metric(&self, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
        crate::exposition::value(&self.metrics(), name, labels)
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.process);
        kill_process(pid, signal).expect("send signal");
    }

    /// Replaces the configuration, and waits until the daemon has applied it.
    pub(crate) fn reload(&mut self, text: &str) {
        write(self.directory.path(), text);
        self.signal(Signal::HUP);
        self.log_line("configuration reloaded");
    }

    /// Waits for the process to exit.
    pub(crate) fn wait_for_exit(&mut self) -> ExitStatus {
        let start_time = Instant::now();
        loop {
            if let Some(status) = self.process.try_wait().expect("poll child") {
                return status;
            }
            assert!(start_time.elapsed() < TIMEOUT, "ashlard did not exit; log: {:#?}", self.seen);
            thread::sleep(Duration::from_millis(5));
        }
    }

    /// Sends SIGTERM and waits for the exit. Prints the log on failure.
    pub(crate) fn stop(&mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        let status = self.wait_for_exit();
        if !status.success() {
            self.seen.extend(self.lines.try_iter());
            self.print_log();
        }
        status
    }

    fn print_log(&self) {
        for line in &self.seen {
            eprintln!("{line}");
        }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
        if thread::panicking() {
            // This cannot block, because the pipe closed when the process exited.
            self.seen.extend(self.lines.iter());
            self.print_log();
        }
    }
}

/// Returns a string field of a log line.
pub(crate) fn text(line: &Value, field: &str) -> String {
    line.get(field).and_then(Value::as_str).unwrap_or_default().to_owned()
}
