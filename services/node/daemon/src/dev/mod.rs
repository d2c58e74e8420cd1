//! `ashlard dev`: a local cluster for evaluation and development.
//!
//! Each node is a separate process. Its configuration, device file and log persist in a directory between runs. While
//! the cluster runs, `node-N/pid` holds the process ID of node N.

mod console;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use ashlar_control::Size;
use ashlar_proto::credential::{Channel, connect};
use ashlar_proto::readiness::{Readiness, node_readiness};
use ashlar_proto::reason::Reason;
use ashlar_proto::size::parse_size;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::local_cluster_service_client::LocalClusterServiceClient;
use ashlar_proto::v1::{CreateClusterRequest, CreateJoinTokenRequest, GetClusterRequest, JoinClusterRequest};
use ashlar_reactor::{Cores, CoresConfig};
use clap::Args;
use procfs_core::{FromRead, LockType, Locks};
use rustix::fs::statvfs;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep};
use tonic::Status;

use self::console::ConsoleProcess;
use crate::platform::devices;
use crate::signals::Signals;
use crate::state_directory::{DirectoryError, StateDirectory};

/// Offset from a node's portal port to its cluster port.
const CLUSTER_PORT_OFFSET: u16 = 30;

/// Offset from a node's portal port to its metrics port.
const METRICS_PORT_OFFSET: u16 = 60;

/// Upper bound of the default device size. Device files are sparse.
const DEVICE_BYTES_MAX: u64 = 64 << 30;

/// Lower bound of the default device size.
const DEVICE_BYTES_MIN: u64 = 1 << 30;

/// The default device size is rounded down to a multiple of this.
const DEVICE_BYTES_STEP: u64 = 256 << 20;

/// Percentage of free disk space available to devices. The rest is left for logs, state and other processes.
const FREE_PERCENT_USED: u64 = 90;

/// Timeout for a node to start responding, to become ready, or to shut down.
const NODE_TIMEOUT: Duration = Duration::from_secs(30);

/// A node that exits by itself sooner than this after starting is not restarted.
const UPTIME_MIN: Duration = Duration::from_secs(5);

/// Delay before restarting a node, long enough to observe the failover.
const RESTART_DELAY: Duration = Duration::from_secs(5);

/// Interval for polling node processes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Run a local development cluster until interrupted
#[derive(Debug, Clone, Args)]
pub struct DevArgs {
    /// Number of nodes (at least 3 to tolerate a node failure)
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=5))]
    nodes: u16,
    /// Data directory; an existing cluster in it is reused
    #[arg(long, value_name = "DIR", default_value = "ashlar-dev")]
    directory: PathBuf,
    /// NVMe/TCP port of the first node of a new cluster. Further nodes use consecutive ports; cluster traffic uses
    /// PORT+30 and metrics PORT+60
    #[arg(long, value_name = "PORT", default_value_t = 4420, value_parser = clap::value_parser!(u16).range(1..=65_000))]
    port: u16,
    /// Size of each new node's sparse device file, such as 20GiB [default: sized to fit the free disk space]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    device_size: Option<u64>,
}

/// Error running the development cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DevError {
    /// A file or process operation failed.
    #[error("failed to {operation} {}: {source}", path.display())]
    System { operation: &'static str, path: PathBuf, source: io::Error },
    /// Another process is using the data directory.
    #[error(
        "{} is locked by process {pid}; stop that process or choose a different `--directory`",
        path.display()
    )]
    Locked {
        /// The locked directory.
        path: PathBuf,
        /// ID of the process that holds the lock, if known.
        pid: String,
    },
    /// The directory could not be locked for another reason.
    #[error(transparent)]
    Directory(DirectoryError),
    /// A port needed by a new node is unavailable.
    #[error("failed to bind 127.0.0.1:{port}: {source}; use `--port` to choose different ports")]
    Port { port: u16, source: io::Error },
    /// A node exited unexpectedly.
    #[error("node exited unexpectedly; see {}", log.display())]
    Exited {
        /// Path of the node's log file.
        log: PathBuf,
    },
    /// A request to a node failed.
    #[error("node {node}: {reason}")]
    Node { node: u16, reason: String },
}

/// A running node process, killed on drop.
struct NodeProcess {
    number: u16,
    directory: PathBuf,
    process: Child,
    started: Instant,
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        // Best effort: the process may already have exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl NodeProcess {
    async fn start(args: &DevArgs, number: u16, device_bytes: u64) -> Result<Self, DevError> {
        let directory = args.directory.join(format!("node-{number}"));
        let system = |operation, path: &Path| {
            let path = path.to_owned();
            move |source| DevError::System { operation, path, source }
        };
        fs::create_dir_all(&directory).map_err(system("create", &directory))?;
        let directory = directory.canonicalize().map_err(system("locate", &directory))?;
        let device = directory.join("device");
        let config = directory.join("ashlard.toml");
        if !device.exists() {
            let result = File::options().write(true).create_new(true).mode(0o600).open(&device);
            let result = result.and_then(|file| file.set_len(device_bytes));
            result.map_err(system("create", &device))?;
            if let Err(reason) = format_device(&device).await {
                // Remove the unformatted file so that the next run creates it again.
                let _ = fs::remove_file(&device);
                return Err(system("format", &device)(reason));
            }
        }
        if !config.exists() {
            let portal = args.port + number - 1;
            for port in [portal, portal + CLUSTER_PORT_OFFSET, portal + METRICS_PORT_OFFSET] {
                // Check the ports before saving them, because later runs reuse this configuration.
                TcpListener::bind(("127.0.0.1", port)).map_err(|source| DevError::Port { port, source })?;
            }
            fs::write(&config, configuration(&directory, number, portal))
                .map_err(system("write", &config))?;
        }
        let log = directory.join("log");
        let output = File::options().create(true).append(true).open(&log).map_err(system("open", &log))?;
        let binary = std::env::current_exe().map_err(system("locate", Path::new("ashlard")))?;
        let process = Command::new(&binary)
            .arg("--config")
            .arg(&config)
            .arg("--exit-with-parent")
            .arg(std::process::id().to_string())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(output)
            .spawn()
            .map_err(system("start", &binary))?;
        let node = Self { number, directory, process, started: Instant::now() };
        let pid_file = node.pid_file();
        fs::write(&pid_file, format!("{}\n", node.process.id())).map_err(system("write", &pid_file))?;
        Ok(node)
    }

    /// Returns whether the process was terminated by SIGKILL or SIGTERM, as opposed to crashing.
    fn was_killed(&mut self) -> bool {
        let Ok(Some(status)) = self.process.try_wait() else { return false };
        status
            .signal()
            .is_some_and(|signal| signal == Signal::KILL.as_raw() || signal == Signal::TERM.as_raw())
    }

    fn check_running(&mut self) -> Result<(), DevError> {
        match self.process.try_wait() {
            Ok(None) => Ok(()),
            _ => Err(DevError::Exited { log: self.directory.join("log") }),
        }
    }

    fn pid_file(&self) -> PathBuf {
        self.directory.join("pid")
    }

    fn socket(&self) -> PathBuf {
        self.directory.join("state/api.sock")
    }

    fn error(&self, reason: impl ToString) -> DevError {
        DevError::Node { node: self.number, reason: reason.to_string() }
    }

    /// Repeats `check` against the node's API until it reports readiness, the node exits or the timeout expires.
    async fn poll<T>(
        &mut self,
        check: impl AsyncFn(Channel) -> Result<Readiness<T>, Status>,
    ) -> Result<T, DevError> {
        let start = Instant::now();
        loop {
            self.check_running()?;
            let state = match connect(&self.socket(), NODE_TIMEOUT).await {
                Err(error) => format!("API unavailable: {error}"),
                Ok(channel) => match check(channel).await {
                    Ok(Readiness::Ready(value)) => return Ok(value),
                    Ok(Readiness::Pending(state)) => state,
                    Err(status) => status.message().to_owned(),
                },
            };
            if start.elapsed() > NODE_TIMEOUT {
                return Err(self.error(format!("not ready after {NODE_TIMEOUT:?}: {state}")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Locks a directory until the returned guard is dropped.
fn lock_directory(path: &Path) -> Result<StateDirectory, DevError> {
    StateDirectory::lock(path).map_err(|error| match error {
        DirectoryError::InUse { path } => {
            let inode = fs::metadata(&path).map(|directory| directory.ino()).unwrap_or_default();
            let locks = fs::read_to_string("/proc/locks").unwrap_or_default();
            let pid = lock_owner(&locks, inode).map_or_else(|| "(unknown)".to_owned(), |pid| pid.to_string());
            DevError::Locked { path, pid }
        }
        other => DevError::Directory(other),
    })
}

/// Finds the PID that holds the lock on `inode` in `/proc/locks`: `1: FLOCK ADVISORY WRITE 4711 fe:00:42 0 EOF`.
fn lock_owner(locks: &str, inode: u64) -> Option<i32> {
    let Locks(locks) = Locks::from_read(locks.as_bytes()).ok()?;
    locks.iter().find(|lock| lock.lock_type == LockType::FLock && lock.inode == inode)?.pid
}

/// Locks the data directory and verifies that no orphaned node from an earlier run is still using it.
fn lock_directories(args: &DevArgs) -> Result<StateDirectory, DevError> {
    let lock = lock_directory(&args.directory)?;
    for number in 1..=args.nodes {
        let state = args.directory.join(format!("node-{number}/state"));
        if state.exists() {
            lock_directory(&state)?;
        }
    }
    Ok(lock)
}

/// Disk space available to the nodes' device files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DiskSpace {
    /// Free bytes in the file system.
    free: u64,
    /// Bytes that existing sparse device files have not yet allocated.
    provisioned: u64,
    /// Number of device files to create.
    new_devices: u64,
}

impl DiskSpace {
    fn measure(args: &DevArgs) -> io::Result<Self> {
        let system = statvfs(&args.directory)?;
        let mut space =
            Self { free: system.f_bavail.saturating_mul(system.f_frsize), provisioned: 0, new_devices: 0 };
        for number in 1..=args.nodes {
            match fs::metadata(args.directory.join(format!("node-{number}/device"))) {
                // `st_blocks` is always in units of 512 bytes (stat(2)).
                Ok(device) => space.provisioned += device.len().saturating_sub(device.blocks() * 512),
                Err(_) => space.new_devices += 1,
            }
        }
        Ok(space)
    }

    /// Returns a size for new devices such that all devices fit.
    fn device_size(self) -> u64 {
        let available =
            (self.free / 100 * FREE_PERCENT_USED).saturating_sub(self.provisioned) / self.new_devices.max(1);
        (available / DEVICE_BYTES_STEP * DEVICE_BYTES_STEP).clamp(DEVICE_BYTES_MIN, DEVICE_BYTES_MAX)
    }

    /// Returns a warning if new devices of this size overcommit the disk, otherwise an empty string.
    fn warning(self, device_size: u64) -> String {
        let required = self.provisioned.saturating_add(self.new_devices.saturating_mul(device_size));
        if required <= self.free {
            return String::new();
        }
        let required = Size(required);
        let free = Size(self.free);
        format!(
            "Warning: the device files can grow by {required}, but only {free} is free. Writes fail when \
             the disk is full.\n"
        )
    }
}

/// Returns a node's initial configuration. The user can edit it between runs.
fn configuration(directory: &Path, number: u16, portal: u16) -> String {
    let cluster = portal + CLUSTER_PORT_OFFSET;
    let metrics = portal + METRICS_PORT_OFFSET;
    let keyring = directory.with_file_name("keyring");
    let directory = directory.display();
    let keyring = keyring.display();
    format!(
        "[encryption]\nkeyring = \"{keyring}\"\n\n\
         [state]\ndirectory = \"{directory}/state\"\n\n[cores]\ncount = 1\npin = false\n\n[metrics]\n\
         listen = \"127.0.0.1:{metrics}\"\n\n[cluster]\nlisten = \"127.0.0.1:{cluster}\"\nname = \
         \"node-{number}\"\n\n[[portal]]\nlisten = \"127.0.0.1:{portal}\"\n\n[[pool]]\nname = \"main\"\n\
         \n[[device]]\npath = \"{directory}/device\"\npool = \"main\"\n"
    )
}

async fn format_device(path: &Path) -> io::Result<()> {
    let device = devices::lock(path)?;
    let cores = Cores::start(&CoresConfig::unpinned(1)).map_err(io::Error::other)?;
    let formatted = devices::format_unowned(&cores.handle(), device).await;
    cores.stop(NODE_TIMEOUT).map_err(io::Error::other)?;
    formatted.map(drop)
}

/// Returns whether the response indicates that the node has not joined a cluster.
fn is_not_in_cluster<T>(response: &Result<T, Status>) -> bool {
    response.as_ref().err().and_then(Reason::from_status) == Some(Reason::NotInCluster)
}

/// Creates a cluster on the first node and joins the others, skipping nodes that are already members.
async fn form_cluster(nodes: &mut [NodeProcess]) -> Result<(), DevError> {
    let mut first: Option<Channel> = None;
    for node in nodes {
        let channel = node.poll(async |channel| Ok(Readiness::Ready(channel))).await?;
        let cluster = ClusterServiceClient::new(channel.clone()).get_cluster(GetClusterRequest {}).await;
        let mut local_client = LocalClusterServiceClient::new(channel.clone());
        match &first {
            None => {
                if is_not_in_cluster(&cluster) {
                    let created = local_client.create_cluster(CreateClusterRequest::default()).await;
                    created.map_err(|status| node.error(status.message()))?;
                }
                first = Some(channel);
            }
            Some(first) if is_not_in_cluster(&cluster) => {
                let request = CreateJoinTokenRequest { ttl: None };
                let token = ClusterServiceClient::new(first.clone()).create_join_token(request).await;
                let token = token.map_err(|status| node.error(status.message()))?.into_inner().token;
                let joined = local_client
                    .join_cluster(JoinClusterRequest { token, ..JoinClusterRequest::default() })
                    .await;
                joined.map_err(|status| node.error(status.message()))?;
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// Runs the cluster until a stop signal arrives. Status messages are passed to `print`.
///
/// # Errors
/// Fails if a node cannot be set up, cannot join, or crashes right after starting.
pub async fn run(args: &DevArgs, print: impl Fn(&str)) -> Result<(), DevError> {
    let mut signals = Signals::listen().map_err(|source| DevError::System {
        operation: "listen for",
        path: "signals".into(),
        source,
    })?;
    let lock = lock_directories(args)?;
    let failed =
        |source| DevError::System { operation: "query free space in", path: args.directory.clone(), source };
    let space = DiskSpace::measure(args).map_err(failed)?;
    let device_bytes = args.device_size.unwrap_or_else(|| space.device_size());
    let mut nodes = Vec::new();
    for number in 1..=args.nodes {
        nodes.push(NodeProcess::start(args, number, device_bytes).await?);
    }
    let mut console = None;
    let outcome = tokio::select! {
        outcome = supervise(args, &mut nodes, &mut console, device_bytes, space, print) => outcome,
        () = signals.stop() => Ok(()),
    };
    if let Some(console) = console {
        console.stop().await;
    }
    stop(&mut nodes).await;
    drop(lock);
    outcome
}

async fn supervise(
    args: &DevArgs,
    nodes: &mut [NodeProcess],
    console: &mut Option<ConsoleProcess>,
    device_bytes: u64,
    space: DiskSpace,
    print: impl Fn(&str),
) -> Result<(), DevError> {
    form_cluster(nodes).await?;
    for node in &mut *nodes {
        node.poll(node_readiness).await?;
    }
    let Some(socket) = nodes.first().map(NodeProcess::socket) else { return Ok(()) };
    let sizes = nodes.iter().filter_map(|node| Some(fs::metadata(node.directory.join("device")).ok()?.len()));
    let sizes: Vec<String> =
        sizes.collect::<BTreeSet<u64>>().into_iter().map(|size| Size(size).to_string()).collect();
    let console_line = match ConsoleProcess::start(&socket, args.directory.join("console.log")).await {
        Ok(process) => {
            let link = &console.insert(process).login_link;
            format!("Web console: {link}\nThe link works once. For another, run `ashlar console`.")
        }
        Err(error) => format!("The web console is not running: {error}"),
    };
    // Usable capacity is somewhat less than the device size.
    let volume_gib = (device_bytes >> 30).saturating_sub(1).clamp(1, 10);
    print(&format!(
        "{} nodes are running, each with a {} device. Press Ctrl-C to stop; data is kept. A killed node \
         restarts after {} s.\n{}Logs: {logs}/node-N/log\n{console_line}\n\
         In another shell:\n\nexport ASHLAR_API={}\nashlar node list\nashlar \
         volume create db --size {volume_gib}G --replicas {} --allow-any-host\nashlar volume connect db\n",
        nodes.len(),
        sizes.join(" or "),
        RESTART_DELAY.as_secs(),
        space.warning(device_bytes),
        socket.display(),
        nodes.len().min(2),
        logs = args.directory.display(),
    ));
    loop {
        sleep(POLL_INTERVAL).await;
        for node in &mut *nodes {
            match node.check_running() {
                Ok(()) => {}
                Err(error) if node.started.elapsed() < UPTIME_MIN && !node.was_killed() => return Err(error),
                Err(_) => {
                    print(&format!("node-{} exited\n", node.number));
                    sleep(RESTART_DELAY).await;
                    *node = NodeProcess::start(args, node.number, device_bytes).await?;
                    print(&format!("node-{} restarted\n", node.number));
                }
            }
        }
    }
}

/// Sends SIGTERM to all nodes and waits for them to exit.
async fn stop(nodes: &mut [NodeProcess]) {
    for node in &mut *nodes {
        if let Some(process) = i32::try_from(node.process.id()).ok().and_then(Pid::from_raw) {
            // The process may already have exited.
            let _ = kill_process(process, Signal::TERM);
        }
    }
    let start = Instant::now();
    while nodes.iter_mut().any(|node| node.check_running().is_ok()) && start.elapsed() < NODE_TIMEOUT {
        sleep(POLL_INTERVAL).await;
    }
    for node in nodes {
        // Best effort. A stale file could name an unrelated process later.
        let _ = fs::remove_file(node.pid_file());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_device_size_fits_free_space() {
        const GIB: u64 = 1 << 30;
        let space = DiskSpace { free: 33 * GIB, provisioned: 0, new_devices: 3 };
        assert_eq!(space.device_size(), 39 * GIB / 4);
        assert_eq!(space.warning(space.device_size()), "");
        assert!(space.warning(20 * GIB).contains("60 GiB, but only 33 GiB is free"));
        assert_eq!(DiskSpace { free: 1000 * GIB, ..space }.device_size(), DEVICE_BYTES_MAX);
        let full = DiskSpace { free: GIB, provisioned: 5 * GIB, new_devices: 1 };
        assert_eq!(full.device_size(), DEVICE_BYTES_MIN);
        assert!(!full.warning(full.device_size()).is_empty());
    }

    #[test]
    fn finds_lock_owner() {
        let locks =
            "1: POSIX  ADVISORY  WRITE 7 fe:00:42 0 EOF\n2: FLOCK  ADVISORY  WRITE 4711 fe:00:42 0 EOF\n";
        assert_eq!(lock_owner(locks, 42), Some(4711));
        assert_eq!(lock_owner(locks, 2), None);
    }
}
