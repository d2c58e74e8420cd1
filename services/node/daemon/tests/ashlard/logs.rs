//! Logging must not block the daemon.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use ashlar_tests::ports::free_port;
use rustix::process::{Pid, Signal, kill_process};

use crate::process::{empty_node, write};
use crate::volumes::temp_dir;

/// Generous, to tolerate a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Errors in the invalid configuration. Each logs one line.
const ERRORS: usize = 100;

/// Enough rejected reloads to overflow a 64 KiB pipe with log output.
const ROUNDS: usize = 10;

/// A child process that is killed on drop.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the number of reloads with `result`, or `None` if the scrape fails.
fn reloads(metrics: SocketAddr, result: &str) -> Option<usize> {
    let mut stream = TcpStream::connect(metrics).ok()?;
    stream.set_read_timeout(Some(TIMEOUT)).ok()?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").ok()?;
    let mut page = String::new();
    stream.read_to_string(&mut page).ok()?;
    let series = format!("ashlar_config_reloads_total{{result=\"{result}\"}} ");
    page.lines().find_map(|line| line.strip_prefix(&series))?.parse().ok()
}

#[test]
fn full_log_pipe_blocks_neither_reload_nor_shutdown() {
    let directory = temp_dir();
    let metrics = free_port().expect("reserve port");
    let settings = empty_node(directory.path()).replacen("127.0.0.1:0", &metrics.to_string(), 1);
    let path = write(directory.path(), &settings);
    let mut command = Command::new(env!("CARGO_BIN_EXE_ashlard"));
    let process = command.arg("--config").arg(path).stderr(Stdio::piped()).spawn().expect("run ashlard");
    let mut process = KillOnDrop(process);
    let mut log = BufReader::new(process.0.stderr.take().expect("stderr is piped"));
    let mut line = String::new();
    while !line.contains("ready portals=") {
        line.clear();
        assert!(log.read_line(&mut line).expect("read log") > 0, "ashlard exited before it was ready");
    }
    // Stop reading, so that the pipe fills up.
    let empty_pools: String = (0..ERRORS).map(|number| format!("[[pool]]\nname = \"p{number}\"\n")).collect();
    for round in 1..=ROUNDS {
        for (text, result) in [(&empty_pools, "failed"), (&settings, "applied")] {
            write(directory.path(), text);
            kill_process(Pid::from_child(&process.0), Signal::HUP).expect("daemon is running");
            let start_time = Instant::now();
            while reloads(metrics, result) != Some(round) {
                assert!(start_time.elapsed() < TIMEOUT, "reload {round} is not counted as {result}");
                thread::sleep(POLL_INTERVAL);
            }
        }
    }
    kill_process(Pid::from_child(&process.0), Signal::TERM).expect("daemon is running");
    let start_time = Instant::now();
    while process.0.try_wait().expect("poll child").is_none() {
        assert!(start_time.elapsed() < TIMEOUT, "ashlard did not exit");
        thread::sleep(POLL_INTERVAL);
    }
}
