//! `ashlard dev`: a whole cluster on this machine, to try things and to develop against.
//!
//! Each node is a process of its own, with a folder that keeps its configuration, device and log between runs.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_control::scheduler::Size;
use ashlar_proto::reason::Reason;
use ashlar_proto::size::parse_size;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::local_cluster_service_client::LocalClusterServiceClient;
use ashlar_proto::v1::{CreateClusterRequest, CreateJoinTokenRequest, GetClusterRequest, JoinClusterRequest};
use ashlar_reactor::world::{AnyDevice, FileDevice, ReactorWorld};
use ashlar_reactor::{CoreId, Cores, CoresConfig};
use ashlar_store::device::{Existing, FormatOptions, TornBlocks, format};
use ashlar_store::format::{DeviceId, Label};
use clap::Args;
use procfs_core::{FromRead, LockType, Locks};
use rustix::fs::statvfs;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use uuid::Uuid;

use crate::signals::Signals;
use crate::state::{Folder, StateError};

/// From the port at which a node takes hosts to that at which it takes other nodes.
const TO_PEERS: u16 = 30;

/// From the same to that of its metrics.
const TO_METRICS: u16 = 60;

/// Most bytes of each node's device, if nobody says how many. They are taken when they are written.
const DEVICE_BYTES_MAX: u64 = 64 << 30;

/// Fewest bytes of a device.
const DEVICE_BYTES_MIN: u64 = 1 << 30;

/// What sizes of devices are multiples of, if nobody says how many bytes.
const DEVICE_BYTES_STEP: u64 = 256 << 20;

/// Percent of the free space that devices may have together: logs, states and other programs need some, too.
const FREE_PERCENT_USED: u64 = 90;

const LANES: u32 = 4;

/// How long a node may take to answer, and to stop.
const PATIENCE: Duration = Duration::from_secs(30);

/// A node that ends sooner than this after its start will not do better the next time.
const SHORT: Duration = Duration::from_secs(5);

/// For so long one that ended stays away, so that there is something to see.
const AWAY: Duration = Duration::from_secs(5);

/// Between two looks at whether something has happened.
const LOOK: Duration = Duration::from_millis(100);

/// Runs a whole cluster on this machine until it is asked to stop
#[derive(Debug, Clone, Args)]
pub struct DevArgs {
    /// How many nodes: odd numbers survive the loss of one and more
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=5))]
    nodes: u16,
    /// Where the nodes keep everything; a later run goes on with what is there
    #[arg(long, value_name = "FOLDER", default_value = "ashlar-dev")]
    directory: PathBuf,
    /// Where the first node takes hosts, when it is new; the others have the next ports. Nodes meet 30 above, metrics
    /// are 60 above
    #[arg(long, value_name = "PORT", default_value_t = 4420, value_parser = clap::value_parser!(u16).range(1..=65_000))]
    port: u16,
    /// Size of each new node's device, such as 20GiB. They take their space when it is written; if nobody says, all of
    /// them fit into what is free now
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    device_size: Option<u64>,
}

/// Why there is no cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DevError {
    /// A file could not be made, or a process not started.
    #[error("{doing} {}: {source}", path.display())]
    System {
        /// What was tried.
        doing: &'static str,
        /// With what.
        path: PathBuf,
        /// What the system says.
        source: io::Error,
    },
    /// Another process runs nodes there.
    #[error(
        "{} is held by process {by}, which runs its nodes: end that, or name another folder with `--directory`",
        path.display()
    )]
    Held {
        /// The folder.
        path: PathBuf,
        /// Id of the process, if the system tells.
        by: String,
    },
    /// A folder cannot be held for another reason.
    #[error(transparent)]
    Folder(StateError),
    /// Another process has a port that a new node needs.
    #[error("port {port} of 127.0.0.1 cannot be used: {source}. `--port` names others")]
    Port {
        /// Which one.
        port: u16,
        /// What the system says.
        source: io::Error,
    },
    /// A device could not be formatted.
    #[error("formatting {}: {why}", path.display())]
    Format {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// A node ended by itself.
    #[error("a node ended; {} says why", log.display())]
    Ended {
        /// Its log.
        log: PathBuf,
    },
    /// A node does not do what it is asked for.
    #[error("node {node}: {why}")]
    Node {
        /// Which one.
        node: u16,
        /// What it says.
        why: String,
    },
}

/// A node that runs. Dropped, it is killed.
struct Running {
    number: u16,
    folder: PathBuf,
    process: Child,
    since: Instant,
}

impl Drop for Running {
    fn drop(&mut self) {
        // It has ended, or there is nothing else to be done about it.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Running {
    async fn start(args: &DevArgs, number: u16, device_bytes: u64) -> Result<Self, DevError> {
        let folder = args.directory.join(format!("node-{number}"));
        let system = |doing, path: &Path| {
            let path = path.to_owned();
            move |source| DevError::System { doing, path, source }
        };
        fs::create_dir_all(&folder).map_err(system("making", &folder))?;
        let folder = folder.canonicalize().map_err(system("finding", &folder))?;
        let (device, config) = (folder.join("device"), folder.join("ashlard.toml"));
        if !device.exists() {
            let made = File::options().write(true).create_new(true).mode(0o600).open(&device);
            let made = made.and_then(|file| file.set_len(device_bytes));
            made.map_err(system("making", &device))?;
            if let Err(why) = format_device(&device).await {
                // It was made a moment ago, and is of no use.
                let _ = fs::remove_file(&device);
                return Err(DevError::Format { path: device, why });
            }
        }
        if !config.exists() {
            let portal = args.port + number - 1;
            for port in [portal, portal + TO_PEERS, portal + TO_METRICS] {
                // What is written down now is what later runs go on with.
                TcpListener::bind(("127.0.0.1", port)).map_err(|source| DevError::Port { port, source })?;
            }
            fs::write(&config, configuration(&folder, number, portal)).map_err(system("writing", &config))?;
        }
        let log = folder.join("log");
        let output = File::options().create(true).append(true).open(&log).map_err(system("opening", &log))?;
        let program = std::env::current_exe().map_err(system("finding", Path::new("ashlard")))?;
        let process = Command::new(&program)
            .arg("--config")
            .arg(&config)
            .arg("--ends-with")
            .arg(std::process::id().to_string())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(output)
            .spawn()
            .map_err(system("starting", &program))?;
        Ok(Self { number, folder, process, since: Instant::now() })
    }

    /// Somebody has killed it: that says nothing about the next time.
    fn was_killed(&mut self) -> bool {
        let ended = self.process.try_wait().ok().flatten().and_then(|status| status.signal());
        ended.is_some_and(|signal| [Signal::KILL, Signal::TERM].iter().any(|one| one.as_raw() == signal))
    }

    fn check(&mut self) -> Result<(), DevError> {
        match self.process.try_wait() {
            Ok(None) => Ok(()),
            _ => Err(DevError::Ended { log: self.folder.join("log") }),
        }
    }

    fn socket(&self) -> PathBuf {
        self.folder.join("state/api.sock")
    }

    fn refused(&self, why: impl ToString) -> DevError {
        DevError::Node { node: self.number, why: why.to_string() }
    }

    /// Waits until it answers.
    async fn channel(&mut self) -> Result<Channel, DevError> {
        let address = format!("unix:{}", self.socket().display());
        let endpoint = Endpoint::from_shared(address).map_err(|error| self.refused(error))?;
        let begin = Instant::now();
        loop {
            self.check()?;
            match endpoint.connect().await {
                Ok(channel) => return Ok(channel),
                Err(error) if begin.elapsed() > PATIENCE => return Err(self.refused(error)),
                Err(_) => sleep(LOOK).await,
            }
        }
    }
}

/// Holds a folder until that is dropped.
fn hold(path: &Path) -> Result<Folder, DevError> {
    Folder::hold(path).map_err(|error| match error {
        StateError::InUse { path } => {
            let inode = fs::metadata(&path).map(|folder| folder.ino()).unwrap_or_default();
            let locks = fs::read_to_string("/proc/locks").unwrap_or_default();
            let by = holder(&locks, inode).map_or_else(|| "(unknown)".to_owned(), |pid| pid.to_string());
            DevError::Held { path, by }
        }
        other => DevError::Folder(other),
    })
}

/// Which process has locked a file, by what the kernel lists: `1: FLOCK ADVISORY WRITE 4711 fe:00:42 0 EOF`.
fn holder(locks: &str, inode: u64) -> Option<i32> {
    let Locks(locks) = Locks::from_read(locks.as_bytes()).ok()?;
    locks.iter().find(|lock| lock.lock_type == LockType::FLock && lock.inode == inode)?.pid
}

/// Nobody else runs these nodes: neither another cluster, nor what is left of one that was killed.
fn hold_all(args: &DevArgs) -> Result<Folder, DevError> {
    let held = hold(&args.directory)?;
    let states = (1..=args.nodes).map(|number| args.directory.join(format!("node-{number}/state")));
    states.filter(|state| state.exists()).try_for_each(|state| hold(&state).map(drop))?;
    Ok(held)
}

/// What the nodes' devices may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Space {
    /// Bytes that nobody has.
    free: u64,
    /// Bytes that devices which are there have yet to take.
    promised: u64,
    /// Devices that are to be made.
    new: u64,
}

impl Space {
    fn look(args: &DevArgs) -> io::Result<Self> {
        let system = statvfs(&args.directory)?;
        let mut space = Self { free: system.f_bavail.saturating_mul(system.f_frsize), promised: 0, new: 0 };
        for number in 1..=args.nodes {
            match fs::metadata(args.directory.join(format!("node-{number}/device"))) {
                // Blocks of 512 bytes, whatever the file system has (stat(2)).
                Ok(device) => space.promised += device.len().saturating_sub(device.blocks() * 512),
                Err(_) => space.new += 1,
            }
        }
        Ok(space)
    }

    /// Bytes of each new device, so that all of them fit.
    fn each(self) -> u64 {
        let room = (self.free / 100 * FREE_PERCENT_USED).saturating_sub(self.promised) / self.new.max(1);
        (room / DEVICE_BYTES_STEP * DEVICE_BYTES_STEP).clamp(DEVICE_BYTES_MIN, DEVICE_BYTES_MAX)
    }

    /// What is to be said if new devices have so many bytes each.
    fn warning(self, each: u64) -> String {
        let wanted = self.promised.saturating_add(self.new.saturating_mul(each));
        if wanted <= self.free {
            return String::new();
        }
        let (wanted, free) = (Size(wanted), Size(self.free));
        format!(
            "Their devices may take {wanted} more, and {free} are free: writes fail when the disk is full.\n"
        )
    }
}

/// What a node's configuration says at first. It can be changed between runs.
fn configuration(folder: &Path, number: u16, portal: u16) -> String {
    let (cluster, metrics) = (portal + TO_PEERS, portal + TO_METRICS);
    let folder = folder.display();
    format!(
        "[state]\ndirectory = \"{folder}/state\"\n\n[cores]\ncount = 1\npin = false\n\n[metrics]\nlisten = \"127.0.0.1:{metrics}\"\n\n\
         [cluster]\nlisten = \"127.0.0.1:{cluster}\"\nname = \"node-{number}\"\n\n\
         [[portal]]\nlisten = \"127.0.0.1:{portal}\"\n\n\
         [[pool]]\nname = \"main\"\n\n[[device]]\npath = \"{folder}/device\"\npool = \"main\"\n"
    )
}

async fn format_device(path: &Path) -> Result<(), String> {
    let text = |error: &dyn std::fmt::Display| error.to_string();
    let device = AnyDevice::File(FileDevice::hold(path).map_err(|error| text(&error))?);
    let options = FormatOptions {
        device: DeviceId(Uuid::new_v4()),
        cluster: None,
        // The node that first uses it takes it in.
        node: Uuid::nil(),
        pool: Uuid::nil(),
        lanes: LANES,
        label: Label::default(),
        formatted_at: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
        torn: TornBlocks::Refuse,
        existing: Existing::Refuse,
    };
    let cores = Cores::start(&CoresConfig::floating(1)).map_err(|error| text(&error))?;
    let made = cores.handle().run_on(CoreId(0), move || async move {
        let disk = device.open().map_err(|error| error.to_string())?;
        format(&ReactorWorld, &disk, &options).await.map(drop).map_err(|error| error.to_string())
    });
    let made = made.await.map_err(|error| text(&error));
    cores.stop(PATIENCE).map_err(|error| text(&error))?;
    made?
}

/// Is in no cluster yet.
fn is_outside<T>(answer: &Result<T, Status>) -> bool {
    answer.as_ref().err().and_then(Reason::of) == Some(Reason::NotInCluster)
}

/// Makes one cluster of the nodes that are in none.
async fn gather(nodes: &mut [Running]) -> Result<(), DevError> {
    let mut first: Option<Channel> = None;
    for node in nodes {
        let channel = node.channel().await?;
        let known = ClusterServiceClient::new(channel.clone()).get_cluster(GetClusterRequest {}).await;
        let mut own = LocalClusterServiceClient::new(channel.clone());
        match &first {
            None => {
                if is_outside(&known) {
                    let founded = own.create_cluster(CreateClusterRequest {}).await;
                    founded.map_err(|status| node.refused(status.message()))?;
                }
                first = Some(channel);
            }
            Some(first) if is_outside(&known) => {
                let request = CreateJoinTokenRequest { ttl: None };
                let token = ClusterServiceClient::new(first.clone()).create_join_token(request).await;
                let token = token.map_err(|status| node.refused(status.message()))?.into_inner().token;
                let joined = own.join_cluster(JoinClusterRequest { token, leave_former: false }).await;
                joined.map_err(|status| node.refused(status.message()))?;
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// Runs the cluster until it is asked to stop, or a node ends by itself. `say` hears how to use it.
///
/// # Errors
/// What is missing.
pub async fn run(args: &DevArgs, say: impl Fn(&str)) -> Result<(), DevError> {
    let mut signals = Signals::listen().map_err(|source| DevError::System {
        doing: "listening for",
        path: "signals".into(),
        source,
    })?;
    let held = hold_all(args)?;
    let failed =
        |source| DevError::System { doing: "looking for space in", path: args.directory.clone(), source };
    let space = Space::look(args).map_err(failed)?;
    let device_bytes = args.device_size.unwrap_or_else(|| space.each());
    let mut nodes = Vec::new();
    for number in 1..=args.nodes {
        nodes.push(Running::start(args, number, device_bytes).await?);
    }
    let outcome = tokio::select! {
        outcome = serve(args, &mut nodes, (device_bytes, space), say) => outcome,
        () = signals.stop() => Ok(()),
    };
    stop(&mut nodes).await;
    drop(held);
    outcome
}

async fn serve(
    args: &DevArgs,
    nodes: &mut [Running],
    (device_bytes, space): (u64, Space),
    say: impl Fn(&str),
) -> Result<(), DevError> {
    gather(nodes).await?;
    let Some(socket) = nodes.first().map(Running::socket) else { return Ok(()) };
    let sizes = nodes.iter().filter_map(|node| Some(fs::metadata(node.folder.join("device")).ok()?.len()));
    let sizes: Vec<String> =
        sizes.collect::<BTreeSet<u64>>().into_iter().map(|size| Size(size).to_string()).collect();
    // What a device can promise is somewhat less than its size.
    let volume_gib = (device_bytes >> 30).saturating_sub(1).clamp(1, 10);
    say(&format!(
        "{} nodes run, with a device of {} each; Ctrl-C stops them, and what they keep stays. One that is killed is \
         started again after {} s.\n{}In another shell:\n\n\
         export ASHLAR_API={}\nashlar node list\nashlar volume create db --size {volume_gib}g --copies {} --allow-any-host\n\
         ashlar volume connect db\n",
        nodes.len(),
        sizes.join(" or "),
        AWAY.as_secs(),
        space.warning(device_bytes),
        socket.display(),
        nodes.len().min(2),
    ));
    loop {
        sleep(LOOK).await;
        for node in &mut *nodes {
            match node.check() {
                Ok(()) => {}
                Err(error) if node.since.elapsed() < SHORT && !node.was_killed() => return Err(error),
                Err(_) => {
                    say(&format!("node-{} has ended\n", node.number));
                    sleep(AWAY).await;
                    *node = Running::start(args, node.number, device_bytes).await?;
                    say(&format!("node-{} is started again\n", node.number));
                }
            }
        }
    }
}

/// Stops all at a time, as an administrator would.
async fn stop(nodes: &mut [Running]) {
    for node in &mut *nodes {
        if let Some(process) = i32::try_from(node.process.id()).ok().and_then(Pid::from_raw) {
            // One that has ended needs no signal.
            let _ = kill_process(process, Signal::TERM);
        }
    }
    let begin = Instant::now();
    while nodes.iter_mut().any(|node| node.check().is_ok()) && begin.elapsed() < PATIENCE {
        sleep(LOOK).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_fit_into_what_is_free() {
        const GIB: u64 = 1 << 30;
        let space = Space { free: 33 * GIB, promised: 0, new: 3 };
        assert_eq!(space.each(), 39 * GIB / 4);
        assert_eq!(space.warning(space.each()), "");
        assert!(space.warning(20 * GIB).contains("60 GiB more, and 33 GiB are free"));
        assert_eq!(Space { free: 1000 * GIB, ..space }.each(), DEVICE_BYTES_MAX);
        let full = Space { free: GIB, promised: 5 * GIB, new: 1 };
        assert_eq!(full.each(), DEVICE_BYTES_MIN);
        assert!(!full.warning(full.each()).is_empty());
    }

    #[test]
    fn who_holds_a_folder_is_known() {
        let locks =
            "1: POSIX  ADVISORY  WRITE 7 fe:00:42 0 EOF\n2: FLOCK  ADVISORY  WRITE 4711 fe:00:42 0 EOF\n";
        assert_eq!((holder(locks, 42), holder(locks, 2)), (Some(4711), None));
    }
}
