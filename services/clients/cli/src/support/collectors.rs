//! Collectors for the files of a support bundle. Each runs independently and reports its own failure.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use ashlar_client::api::ApiArgs;
use ashlar_client::output::message;
use ashlar_client::requests::{all_snapshots, all_volumes, fetch_nodes, fetch_projects};
use ashlar_proto::credential::Channel;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::device_service_client::DeviceServiceClient;
use ashlar_proto::v1::operation_service_client::OperationServiceClient;
use ashlar_proto::v1::{
    CheckMembersRequest, GetClusterRequest, GetHealthRequest, ListDevicesRequest, ListOperationsRequest,
    ListSnapshotsRequest, ListVolumesResponse,
};
use ashlar_text_file::Kind;
use tonic::Status;

use super::SupportArgs;
use crate::events::{Bursts, fetch_recent};

/// Maximum number of bytes read from one source.
const READ_MAX: u64 = 64 << 20;

/// Number of recent events to include: a few days' worth for a large cluster.
const EVENTS: usize = 5000;

/// Number of recent journal lines to include.
const JOURNAL_LINES: &str = "20000";

/// System information files to include.
const SYSTEM_FILES: &[&str] = &[
    "/etc/os-release",
    "/proc/version",
    "/proc/uptime",
    "/proc/loadavg",
    "/proc/meminfo",
    "/proc/pressure/cpu",
    "/proc/pressure/io",
    "/proc/pressure/memory",
    "/proc/partitions",
    "/proc/diskstats",
    "/proc/cpuinfo",
];

/// Produces the contents of one file.
pub(super) type Collector = Box<dyn FnOnce() -> io::Result<String> + Send>;

/// Returns all collectors with their file names.
pub(super) fn all(args: &SupportArgs) -> Vec<(String, Collector)> {
    let mut parts = api_collectors(args);
    let mut add = |file: &str, collect: Collector| parts.push((file.to_owned(), collect));
    add("machine.txt", Box::new(|| Ok(system_info())));
    let config = args.config.clone();
    add("ashlard.toml", Box::new(move || tail(&config)));
    let config = args.config.clone();
    let metrics = args.metrics.clone();
    let timeout = args.node.timeout();
    add("metrics.txt", Box::new(move || scrape(metrics, &config, timeout)));
    if args.logs.is_empty() {
        let status = ["status", "--full", "--no-pager", "ashlard"];
        add("service.txt", Box::new(move || run("systemctl", &status)));
        let journal = ["--unit", "ashlard", "--no-pager", "--lines", JOURNAL_LINES];
        add("log.txt", Box::new(move || run("journalctl", &journal)));
    }
    for (number, log) in (1..).zip(args.logs.clone()) {
        add(&format!("log-{number}.txt"), Box::new(move || tail(&log)));
    }
    parts
}

/// Returns the collectors that query the management API.
fn api_collectors(args: &SupportArgs) -> Vec<(String, Collector)> {
    let node = &args.node;
    vec![
        api_collector(node, "cluster", async |channel| {
            Ok(ClusterServiceClient::new(channel).get_cluster(GetClusterRequest {}).await?.into_inner())
        }),
        api_collector(node, "health", async |channel| {
            Ok(ClusterServiceClient::new(channel).get_health(GetHealthRequest {}).await?.into_inner())
        }),
        api_collector(node, "versions", async |channel| {
            Ok(ClusterServiceClient::new(channel).check_members(CheckMembersRequest {}).await?.into_inner())
        }),
        api_collector(node, "nodes", fetch_nodes),
        api_collector(node, "projects", fetch_projects),
        api_collector(node, "volumes", async |channel| {
            Ok(ListVolumesResponse { volumes: all_volumes(channel).await?, ..Default::default() })
        }),
        api_collector(node, "snapshots", async |channel| {
            all_snapshots(channel, ListSnapshotsRequest::default()).await
        }),
        api_collector(node, "devices", async |channel| {
            let mut client = DeviceServiceClient::new(channel);
            // Without a quorum, fall back to the node's local devices.
            let response = match client.list_devices(ListDevicesRequest { local_only: false }).await {
                Err(_) => client.list_devices(ListDevicesRequest { local_only: true }).await,
                all => all,
            };
            Ok(response?.into_inner())
        }),
        api_collector(node, "operations", async |channel| {
            let request = ListOperationsRequest::default();
            Ok(OperationServiceClient::new(channel).list_operations(request).await?.into_inner())
        }),
        api_collector(node, "events", async |channel| fetch_recent(channel, EVENTS, Bursts::Listed).await),
    ]
}

/// Collects the result of `call` as `NAME.json`.
fn api_collector<M: prost::Name>(
    node: &ApiArgs,
    name: &str,
    call: impl AsyncFnOnce(Channel) -> Result<M, Status> + Send + 'static,
) -> (String, Collector) {
    let node = node.clone();
    let action = format!("getting {name}");
    let collect = move || match node.call(&action, call).and_then(|response| message(&response)) {
        Ok(value) => Ok(format!("{value:#}")),
        Err(failure) => Err(io::Error::other(failure.reason())),
    };
    (format!("{name}.json"), Box::new(collect))
}

fn system_info() -> String {
    let read = |path: &&str| {
        let text = fs::read_to_string(path).unwrap_or_else(|error| format!("{error}\n"));
        format!("== {path}\n{text}\n")
    };
    SYSTEM_FILES.iter().map(read).collect()
}

/// Reads up to [`READ_MAX`] bytes from the end of a file.
fn tail(path: &Path) -> io::Result<String> {
    let read = || {
        let mut file = File::open(path)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(READ_MAX)))?;
        let mut bytes = Vec::new();
        file.take(READ_MAX).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    read().map_err(|error: io::Error| io::Error::other(format!("failed to read {}: {error}", path.display())))
}

/// Runs a command and returns its stdout. Closing the pipe at the read limit terminates the command.
fn run(program: &str, args: &[&str]) -> io::Result<String> {
    let read = || {
        let mut command = Command::new(program);
        command.args(args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = command.spawn()?;
        let mut bytes = Vec::new();
        if let Some(output) = child.stdout.take() {
            output.take(READ_MAX).read_to_end(&mut bytes)?;
        }
        child.wait()?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    let text =
        read().map_err(|error: io::Error| io::Error::other(format!("failed to run {program}: {error}")))?;
    if text.is_empty() {
        Err(io::Error::other(format!("{program} produced no output; specify log files with --log FILE")))
    } else {
        Ok(text)
    }
}

/// Returns a key of the table `[metrics]` in the node's configuration.
fn metrics_setting(config: &Path, key: &str) -> Option<String> {
    let table: toml::Table = ashlar_text_file::read(config, Kind::CONFIGURATION).ok()?.parse().ok()?;
    Some(table.get("metrics")?.get(key)?.as_str()?.to_owned())
}

/// Fetches `/metrics`, by default from the configured address. HTTP/1.0 avoids the need for an HTTP client library.
fn scrape(address: Option<String>, config: &Path, timeout: Duration) -> io::Result<String> {
    let address = address.or_else(|| metrics_setting(config, "listen"));
    let address = address.as_deref().unwrap_or(super::DEFAULT_METRICS_ADDRESS);
    let read = || {
        let socket_address = address.to_socket_addrs()?.next().ok_or(io::ErrorKind::AddrNotAvailable)?;
        let mut stream = TcpStream::connect_timeout(&socket_address, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.write_all(b"GET /metrics HTTP/1.0\r\n")?;
        if let Some(file) = metrics_setting(config, "token_file") {
            let token = ashlar_text_file::read_value(Path::new(&file))
                .map_err(|error| io::Error::other(format!("failed to read token file {file}: {error}")))?;
            write!(stream, "Authorization: Bearer {}\r\n", *token)?;
        }
        stream.write_all(b"\r\n")?;
        let mut bytes = Vec::new();
        stream.take(READ_MAX).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    let response = read().map_err(|error: io::Error| {
        io::Error::other(format!("failed to scrape metrics from {address}: {error}"))
    })?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
    let status = head.lines().next().unwrap_or_default();
    if status.contains(" 200") {
        Ok(body.to_owned())
    } else {
        Err(io::Error::other(format!("{address} returned {status:?}")))
    }
}
