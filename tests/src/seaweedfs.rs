//! A SeaweedFS server, which has the same credentials as [`crate::minio`].

use std::fs::{self, File};
use std::net::{SocketAddr, TcpStream};
use std::process::Child;

use tempfile::TempDir;

use crate::command::{succeed, wait_until};
use crate::minio::{CREDENTIALS, conda_program};
use crate::ports::free_ports;

/// The services of the process. Each has an HTTP port and a gRPC port.
const SERVICES: [&str; 4] = ["s3", "master", "volume", "filer"];

/// A server without buckets, which is killed when dropped.
#[derive(Debug)]
pub struct SeaweedFs {
    _directory: TempDir,
    addresses: Vec<SocketAddr>,
    process: Child,
}

impl SeaweedFs {
    /// Starts a server.
    ///
    /// # Panics
    /// If it cannot be downloaded or started.
    #[must_use]
    pub fn start() -> Self {
        succeed(conda_program("weed").arg("version"));
        let directory = tempfile::tempdir_in(crate::target_directory()).expect("create directory");
        let addresses = free_ports(2 * SERVICES.len()).expect("reserve ports");
        let mut command = conda_program("weed");
        command.args(["server", "-s3", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3.port.iceberg=0"]);
        command.args(["-master.raftHashicorp", "-master.volumeSizeLimitMB=64"]);
        command.args(["-volume.max=32", "-volume.minFreeSpace=0", "-dir"]).arg(directory.path());
        for (index, service) in SERVICES.into_iter().enumerate() {
            command.arg(format!("-{service}.port={}", addresses[2 * index].port()));
            command.arg(format!("-{service}.port.grpc={}", addresses[2 * index + 1].port()));
        }
        let log = File::create(directory.path().join("log")).expect("create log");
        let process = command.envs(CREDENTIALS).stderr(log).spawn().expect("start SeaweedFS");
        let server = Self { _directory: directory, addresses, process };
        wait_until("SeaweedFS listens", || TcpStream::connect(server.addresses[0]).is_ok());
        server
    }

    /// Returns the URL of the server.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.addresses[0])
    }
}

impl Drop for SeaweedFs {
    fn drop(&mut self) {
        // Both fail only if it has already exited.
        let _ = self.process.kill().and_then(|()| self.process.wait());
        // It has a socket in a fixed place for most of its ports.
        for service in SERVICES {
            for port in self.addresses.iter().map(SocketAddr::port) {
                let _ = fs::remove_file(format!("/tmp/seaweedfs-{service}-{port}.sock"));
                let _ = fs::remove_file(format!("/tmp/seaweedfs-{service}-grpc-{port}.sock"));
            }
        }
    }
}
