//! A MinIO server with one bucket. All functions panic on failure.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command};

use tempfile::TempDir;

use crate::command::{succeed, wait_until};
use crate::ports::free_port;

/// The location of the bucket.
pub const URL: &str = "s3://backups/site";

/// The environment of a client.
pub const CREDENTIALS: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", "tester"), ("AWS_SECRET_ACCESS_KEY", "q7Zr2mXw9LpT4vKd")];

/// Builds a command for a program of `ops/scripts/conda-program`.
#[must_use]
pub fn conda_program(name: &str) -> Command {
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/scripts/conda-program"));
    command.arg(name);
    command
}

/// A server, which is killed when dropped.
#[derive(Debug)]
pub struct Minio {
    directory: TempDir,
    address: SocketAddr,
    process: Option<Child>,
}

impl Minio {
    /// Starts a server.
    ///
    /// # Panics
    /// If it cannot be downloaded or started.
    #[must_use]
    pub fn start() -> Self {
        succeed(conda_program("minio").arg("--version"));
        let directory = tempfile::tempdir_in(crate::target_directory()).expect("create directory");
        let mut server = Self { directory, address: free_port().expect("reserve port"), process: None };
        fs::create_dir_all(server.files()).expect("create bucket");
        server.restart();
        server
    }

    /// Returns the directory in which the server keeps the objects below [`URL`].
    #[must_use]
    pub fn files(&self) -> PathBuf {
        self.directory.path().join("data").join(URL.trim_start_matches("s3://"))
    }

    /// Returns the URL of the server.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Starts the server after [`Self::crash`].
    ///
    /// # Panics
    /// If it does not become ready.
    pub fn restart(&mut self) {
        let directory = self.directory.path();
        let [(_, user), (_, password)] = CREDENTIALS;
        let log = File::create(directory.join("log")).expect("create log");
        let mut command = conda_program("minio");
        command.args(["server", "--quiet", "--address", &self.address.to_string(), "--certs-dir"]);
        command.arg(directory.join("certs")).arg(directory.join("data"));
        command.envs([("MINIO_ROOT_USER", user), ("MINIO_ROOT_PASSWORD", password)]);
        command.envs([("MINIO_BROWSER", "off"), ("MINIO_UPDATE", "off")]);
        self.process = Some(command.stderr(log).spawn().expect("start MinIO"));
        wait_until("MinIO is ready", || self.is_ready().unwrap_or(false));
    }

    fn is_ready(&self) -> std::io::Result<bool> {
        let mut stream = TcpStream::connect(self.address)?;
        let mut response = String::new();
        stream.write_all(b"GET /minio/health/cluster HTTP/1.0\r\nHost: localhost\r\n\r\n")?;
        stream.read_to_string(&mut response)?;
        Ok(response.contains(" 200 OK"))
    }

    /// Stops the server with SIGSTOP, so that requests hang.
    pub fn suspend(&self) {
        self.signal("-STOP");
    }

    /// Continues after [`Self::suspend`].
    pub fn resume(&self) {
        self.signal("-CONT");
    }

    fn signal(&self, signal: &str) {
        succeed(
            Command::new("kill")
                .arg(signal)
                .args(self.process.iter().map(|process| process.id().to_string())),
        );
    }

    /// Kills the server, if it is running.
    pub fn crash(&mut self) {
        if let Some(mut process) = self.process.take() {
            // Both fail only if it has already exited.
            let _ = process.kill().and_then(|()| process.wait());
        }
    }
}

impl Drop for Minio {
    fn drop(&mut self) {
        self.crash();
    }
}
