//! The failover and the API calls of one project, while a tenant floods the API with its most expensive calls.
//!
//! Each round kills the primary of the volume `db` twice: in a quiet cluster, and during a flood (CONTROL C77, C78).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use ashlar_proto::credential::{Channel, connect_from};
use ashlar_proto::rpc::BytesCodec;
use ashlar_proto::v1::{
    CreateSnapshotRequest, CreateVolumeRequest, DeleteSnapshotRequest, DeleteVolumeRequest,
    ListVolumesRequest, UpdateVolumeRequest, Volume, VolumeSpec,
};
use ashlar_tests::cluster::{Cluster, NAMES};
use ashlar_tests::command::{ashlar, succeed, wait_until};
use ashlar_tests::statistics::median;
use futures_util::future::join_all;
use parking_lot::Mutex;
use prost::Message;
use prost::bytes::Bytes;
use serde_json::Value;
use tokio::sync::oneshot;
use tonic::client::Grpc;
use tonic::{Code, Request, Status};

use crate::Settings;
use crate::fixture::{Cores, percentile, timed};
use crate::scale::{form_for, is_healthy, name, volumes};

const NODES: usize = 3;
/// Two credentials can use up the share of their project. The third keeps its queue full.
const TENANT_CREDENTIALS: usize = 3;
/// As many as a connection can run.
const CALLS_PER_CONNECTION: usize = 16;
/// Enough for a volume of its own for each call in progress.
const TENANT_VOLUMES: usize = TENANT_CREDENTIALS * NODES * CALLS_PER_CONNECTION;
const TENANT_VOLUME_BYTES: u64 = 64 << 20;

/// The limits of a volume.
const HOSTS_MAX: usize = 1024;
const LABELS_MAX: usize = 16;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Keeps the calls to the killed node from spinning.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long the host writes, and when its primary is killed.
const LOAD_TIME: &str = "12s";
const KILL_DELAY: Duration = Duration::from_secs(5);

/// An encoded request. Responses are not decoded, so that the flood costs mainly the nodes.
struct Call {
    path: &'static str,
    request: Bytes,
}

impl Call {
    fn new(path: &'static str, request: &impl Message) -> Self {
        Self { path, request: request.encode_to_vec().into() }
    }

    async fn send(&self, channel: &Channel) -> Result<(), Status> {
        let mut client = Grpc::new(channel.clone());
        client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let path = self.path.parse().expect("parse the method's path");
        client.unary(Request::new(self.request.clone()), path, BytesCodec).await.map(drop)
    }
}

/// A kind of expensive call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Attack {
    ListWithUsage,
    ReplaceHosts,
    ReplaceLabels,
    CreateAndPurge,
    Snapshot,
}

impl Attack {
    const ALL: [Self; 5] =
        [Self::ListWithUsage, Self::ReplaceHosts, Self::ReplaceLabels, Self::CreateAndPurge, Self::Snapshot];

    /// Returns the calls that one caller repeats. Each changes what the previous one did to `volume`.
    fn calls(self, volume: &str) -> Vec<Call> {
        match self {
            Self::ListWithUsage => {
                let request = ListVolumesRequest { include_usage: true, ..Default::default() };
                vec![Call::new("/ashlar.v1.VolumeService/ListVolumes", &request)]
            }
            Self::ReplaceHosts => vec![replace_hosts(volume, 'a'), replace_hosts(volume, 'b')],
            Self::ReplaceLabels => vec![replace_labels(volume, 'a'), replace_labels(volume, 'b')],
            Self::CreateAndPurge => create_and_purge(&format!("{volume}-scratch")),
            Self::Snapshot => take_and_delete_snapshot(volume),
        }
    }
}

fn update(volume: Volume, field: &str) -> Call {
    let mut request = UpdateVolumeRequest { volume: Some(volume), ..Default::default() };
    request.update_mask.get_or_insert_default().paths.push(field.to_owned());
    Call::new("/ashlar.v1.VolumeService/UpdateVolume", &request)
}

fn replace_hosts(volume: &str, letter: char) -> Call {
    let padding = letter.to_string().repeat(180);
    let host_nqns =
        (0..HOSTS_MAX).map(|number| format!("nqn.2014-08.org.example:{number}{padding}")).collect();
    update(Volume { name: format!("volumes/{volume}"), host_nqns, ..Default::default() }, "host_nqns")
}

fn replace_labels(volume: &str, letter: char) -> Call {
    let value = letter.to_string().repeat(253);
    let labels = (0..LABELS_MAX).map(|number| (format!("key{number}"), value.clone())).collect();
    let spec = Some(VolumeSpec { labels, ..Default::default() });
    update(Volume { name: format!("volumes/{volume}"), spec, ..Default::default() }, "spec.labels")
}

fn create_and_purge(volume: &str) -> Vec<Call> {
    let create = CreateVolumeRequest {
        display_name: volume.to_owned(),
        size_bytes: TENANT_VOLUME_BYTES,
        ..Default::default()
    };
    let purge = DeleteVolumeRequest { name: format!("volumes/{volume}"), force: true, purge: true };
    vec![
        Call::new("/ashlar.v1.VolumeService/CreateVolume", &create),
        Call::new("/ashlar.v1.VolumeService/DeleteVolume", &purge),
    ]
}

fn take_and_delete_snapshot(volume: &str) -> Vec<Call> {
    let create = CreateSnapshotRequest {
        display_name: "flood".to_owned(),
        volumes: vec![format!("volumes/{volume}")],
    };
    let delete = DeleteSnapshotRequest { name: format!("volumes/{volume}/snapshots/flood") };
    vec![
        Call::new("/ashlar.v1.SnapshotService/CreateSnapshot", &create),
        Call::new("/ashlar.v1.SnapshotService/DeleteSnapshot", &delete),
    ]
}

/// The tenant that floods.
struct Tenant {
    credentials: Vec<PathBuf>,
    /// The number of calls with each status, which shows whether the handlers did their work.
    outcomes: Mutex<BTreeMap<(Attack, String), u64>>,
}

impl Tenant {
    fn create(cluster: &Cluster, directory: &Path) -> Self {
        cluster.run(&["project", "create", "lab"]);
        let credentials = Vec::from_iter(
            (0..TENANT_CREDENTIALS).map(|number| credential(cluster, directory, "lab", number)),
        );
        let size = TENANT_VOLUME_BYTES.to_string();
        for number in 0..TENANT_VOLUMES {
            let create = ["volume", "create", &name(number), "--size", &size, "--replicas", "3"];
            succeed(ashlar().args(create).env("ASHLAR_API", &credentials[0]));
        }
        Self { credentials, outcomes: Mutex::default() }
    }

    async fn repeat(&self, channel: &Channel, caller: usize) {
        let attack = Attack::ALL[caller % Attack::ALL.len()];
        for call in attack.calls(&name(caller)).iter().cycle() {
            let code = call.send(channel).await.map_or_else(|status| status.code(), |()| Code::Ok);
            *self.outcomes.lock().entry((attack, format!("{code:?}"))).or_default() += 1;
            if code != Code::Ok {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Keeps a connection of each credential to each node busy. Never returns.
    async fn flood(&self) {
        let mut channels = Vec::new();
        for credential in &self.credentials {
            for node in 0..NODES {
                let connection = connect_from(credential, CONNECT_TIMEOUT, node, None).await;
                channels.push(connection.expect("connect to node").channel(None));
            }
        }
        join_all((0..TENANT_VOLUMES).map(|caller| self.repeat(&channels[caller % channels.len()], caller)))
            .await;
    }

    fn flood_during(&self, operation: impl FnOnce() -> Failover) -> Failover {
        let (stop, stopped) = oneshot::channel::<()>();
        thread::scope(|scope| {
            scope.spawn(|| {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                runtime.expect("start runtime").block_on(async {
                    tokio::select! {
                        () = self.flood() => {}
                        _ = stopped => {}
                    }
                });
            });
            let failover = operation();
            drop(stop);
            failover
        })
    }
}

/// Creates an administrator's credential for `project`, and returns its file.
fn credential(cluster: &Cluster, directory: &Path, project: &str, number: usize) -> PathBuf {
    let name = format!("{project}{number}");
    let file = directory.join(&name);
    let path = file.display().to_string();
    cluster.run(&["credential", "create", &name, &path, "--role", "admin", "--project", project]);
    file
}

/// What the other project has seen of a failover.
struct Failover {
    /// The longest time without a completed write.
    pause_seconds: f64,
    /// The duration of each command. All have succeeded.
    commands: Vec<Duration>,
}

/// Reads and changes `db` through the API.
fn manage(credential: &Path, number: usize) -> [Duration; 2] {
    let label = format!("count={number}");
    [&["volume", "show", "db"][..], &["volume", "set", "db", "--label", &label]]
        .map(|command| timed(|| succeed(ashlar().args(command).env("ASHLAR_API", credential))))
}

/// Kills the first node, which is the primary of `db`, while a host writes and `credential` manages the volume.
fn fail_over(cluster: &mut Cluster, credential: &Path) -> Failover {
    let mut host =
        cluster.command_on(1, &["io", "verify", "--volume", "db", "--length", "1m", "--size", "4k"]);
    host.args([
        "--depth", "1", "--phase", "write", "--rate", "20", "--time", LOAD_TIME, "-o", "json", "--yes",
    ]);
    let mut host = host.stdout(Stdio::piped()).spawn().expect("start process");
    let mut commands = Vec::new();
    while commands.iter().sum::<Duration>() < KILL_DELAY {
        commands.extend(manage(credential, commands.len()));
    }
    cluster.nodes[0].crash().expect("kill node");
    while host.try_wait().expect("check process").is_none() {
        commands.extend(manage(credential, commands.len()));
    }
    let output = host.wait_with_output().expect("wait for process");
    let report: Value = serde_json::from_slice(&output.stdout).expect("parse JSON");
    assert!(output.status.success() && report["write"]["path_changes"].as_u64() >= Some(1), "{report}");
    Failover { pause_seconds: report["longest_pause_seconds"].as_f64().expect("value is a number"), commands }
}

/// Restarts the first node, and makes it the primary of `db` again.
fn recover(cluster: &mut Cluster) {
    cluster.nodes[0].restart().expect("restart node");
    prepare(cluster);
}

fn prepare(cluster: &Cluster) {
    wait_until("all volumes are healthy", || {
        let volumes = volumes(cluster);
        volumes.len() > TENANT_VOLUMES && volumes.iter().all(is_healthy)
    });
    cluster.run(&["volume", "move", "db", NAMES[0]]);
    cluster.wait_until_healthy("db");
}

fn row(condition: &str, failovers: &[Failover]) {
    let pauses = Vec::from_iter(failovers.iter().map(|failover| format!("{:.1}", failover.pause_seconds)));
    let commands = Vec::from_iter(failovers.iter().flat_map(|failover| failover.commands.iter().copied()));
    println!(
        "| {condition} | {:.1} s | {} | {} | {:.0} ms | {:.0} ms |",
        median(failovers, |failover| failover.pause_seconds),
        pauses.join(", "),
        commands.len(),
        percentile(&commands, 50),
        percentile(&commands, 100),
    );
}

/// Runs the benchmark and prints its table.
pub(crate) fn run(settings: Settings) {
    let mut cluster = form_for(settings, Cores::Default).cluster;
    let directory = tempfile::tempdir().expect("create directory");
    let tenant = Tenant::create(&cluster, directory.path());
    let credential = credential(&cluster, directory.path(), "default", 0);
    cluster.run(&["volume", "create", "db", "--size", "64m", "--replicas", "3", "--allow-any-host"]);
    prepare(&cluster);
    let mut quiet = Vec::new();
    let mut flooded = Vec::new();
    for _ in 0..settings.rounds {
        quiet.push(fail_over(&mut cluster, &credential));
        recover(&mut cluster);
        flooded.push(tenant.flood_during(|| fail_over(&mut cluster, &credential)));
        recover(&mut cluster);
    }
    println!("| failover | median pause | rounds | commands | median | slowest |\n|---|---|---|---|---|---|");
    row("quiet", &quiet);
    row("during a flood", &flooded);
    println!("\n| flood | status | calls |\n|---|---|---|");
    for ((attack, code), count) in tenant.outcomes.into_inner() {
        println!("| {attack:?} | {code} | {count} |");
    }
    println!();
}
