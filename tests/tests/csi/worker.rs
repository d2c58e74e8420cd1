//! A Linux guest that acts as a Kubernetes worker: it runs the node plugin, and the test plays the kubelet.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use ashlar_csi::v1::identity_client::IdentityClient;
use ashlar_csi::v1::node_client::NodeClient;
use ashlar_csi::v1::{
    CapacityRange, NodeExpandVolumeRequest, NodePublishVolumeRequest, NodeStageVolumeRequest,
    NodeUnpublishVolumeRequest, NodeUnstageVolumeRequest, ProbeRequest, VolumeCapability,
};
use ashlar_proto::credential::connect;
use ashlar_proto::v1::CheckHostRequest;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_tests::built;
use ashlar_tests::cluster::{self, Cluster, NAMES};
use ashlar_tests::command::wait_until;
use ashlar_tests::guest::{Builder, Guest, HOST_ADDRESS};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use futures_util::future::select_all;
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::csi::fixture::{Plugin, publish_request, reports_ready, unpublish_request};

/// The worker's CSI node ID.
pub(crate) const NAME: &str = "worker-1";

/// Guest TCP port that forwards to the plugin's socket.
const PORT: u16 = 7000;

/// Size of an expanded volume.
pub(crate) const GROWN_BYTES: i64 = 128 << 20;

/// Generous, because the guest is emulated.
const GUEST_TIMEOUT: Duration = Duration::from_mins(15);

/// Path of the plugin's credential in the guest.
const CREDENTIAL: &str = "etc/csi-node.json";

const SHELL_LIBRARIES: [&str; 2] = [include_str!("../linux_host/lib.sh"), include_str!("../volumes/lib.sh")];

/// How the guest reaches the nodes.
#[derive(Clone, Copy)]
pub(crate) struct GuestNetwork {
    listen: IpAddr,
    /// The address through which QEMU exposes `listen` to the guest.
    advertised: &'static str,
}

pub(crate) const IPV4: GuestNetwork =
    GuestNetwork { listen: IpAddr::V4(Ipv4Addr::LOCALHOST), advertised: HOST_ADDRESS };
pub(crate) const IPV6: GuestNetwork =
    GuestNetwork { listen: IpAddr::V6(Ipv6Addr::LOCALHOST), advertised: "[fec0::2]" };

/// Starts a cluster whose portals are reachable from the guest.
pub(crate) fn cluster(count: usize, network: GuestNetwork) -> Cluster {
    let GuestNetwork { listen, advertised } = network;
    let ports = free_ports(2 * count).expect("reserve ports");
    let node = |index: usize| {
        let portal = SocketAddr::new(listen, ports[index].port());
        let peers = ports[count + index];
        let node = Node::start(&[portal], |directory| {
            let text = cluster::configuration(directory, NAMES[index], portal, peers);
            let portals = format!("[[portal]]\nadvertise = \"{advertised}:{}\"\n", portal.port());
            text.replace("[[portal]]\n", &portals)
        });
        node.expect("start process")
    };
    Cluster::form((0..count).map(node).collect())
}

/// A guest running the node plugin.
pub(crate) struct Worker {
    guest: Guest,
    runtime: Runtime,
    channel: Channel,
    /// The plugin's extra command-line options.
    options: &'static str,
}

/// A provisioned volume, analogous to a bound PersistentVolumeClaim.
pub(crate) struct Claim {
    pub(crate) volume: String,
    /// The volume context derived from the StorageClass.
    pub(crate) context: HashMap<String, String>,
    pub(crate) capability: VolumeCapability,
}

impl Claim {
    pub(crate) fn staging_path(&self) -> String {
        format!("/kubelet/staged-{}", self.volume)
    }

    /// Returns the pod's target path.
    pub(crate) fn target_path(&self) -> String {
        format!("/kubelet/pod-{}", self.volume)
    }
}

/// The codes after which a container orchestrator repeats a call unchanged.
const TRANSIENT: [Code; 3] = [Code::Unavailable, Code::Aborted, Code::DeadlineExceeded];

/// Like [`retry`], but returns the code of a final error.
pub(crate) fn settle<T>(mut attempt: impl FnMut() -> Result<T, Status>) -> Result<T, Code> {
    retry("the call has a final result", || match attempt() {
        Err(status) if TRANSIENT.contains(&status.code()) => Err(status),
        result => Ok(result.map_err(|status| status.code())),
    })
}

/// Retries a call on transient errors, as a container orchestrator does.
pub(crate) fn retry<T>(description: &str, mut attempt: impl FnMut() -> Result<T, Status>) -> T {
    let mut done = None;
    wait_until(description, || match attempt() {
        Ok(response) => {
            done = Some(response);
            true
        }
        Err(status) => {
            assert!(TRANSIENT.contains(&status.code()), "{description}: {status:?}");
            false
        }
    });
    done.expect("result is set after the wait")
}

impl Worker {
    /// Boots a guest and starts the plugin in it, for the default project, which a controller on the socket uses too.
    pub(crate) fn start(cluster: &Cluster, guest: Builder) -> Self {
        Self::start_with(cluster, guest, "")
    }

    /// Like `start`, with extra command-line options.
    pub(crate) fn start_with(cluster: &Cluster, guest: Builder, options: &'static str) -> Self {
        let directory = tempfile::tempdir().expect("create temp directory");
        let file = directory.path().join("csi-node.json");
        let path = file.to_str().expect("valid UTF-8");
        cluster.run(&[
            "credential",
            "create",
            "csi-node",
            path,
            "--role",
            "csi-node",
            "--project",
            "default",
        ]);
        let credential = std::fs::read_to_string(&file).expect("read credential");
        let credential = credential.replace("127.0.0.1", HOST_ADDRESS);
        let guest = guest
            .program(&built::binary("ashlar-csi").expect("build binary"))
            .file("killer.sh", include_bytes!("killer.sh"))
            .file(CREDENTIAL, credential.as_bytes())
            .forward(PORT)
            .script(SHELL_LIBRARIES[0])
            .script(SHELL_LIBRARIES[1])
            .script(include_str!("worker.sh"))
            .start();
        let mut guest = guest.expect("boot guest");
        guest.next_request(GUEST_TIMEOUT).expect("wait for guest");
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("create runtime");
        let address = guest.address_of(PORT).expect("port is forwarded");
        let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("valid endpoint");
        let channel = runtime.block_on(async { endpoint.connect_lazy() });
        let mut worker = Self { guest, runtime, channel, options };
        worker.start_plugin();
        let mut identity = IdentityClient::new(worker.channel.clone());
        // In an emulated guest, the first TLS handshake can take longer than one probe allows.
        wait_until("the plugin authenticates with its credential", || {
            reports_ready(worker.runtime.block_on(identity.probe(ProbeRequest {})))
        });
        let api =
            worker.runtime.block_on(connect(&crate::csi::api(cluster), GUEST_TIMEOUT)).expect("connect");
        let mut volumes = VolumeServiceClient::new(api);
        wait_until("the plugin has registered its node", || {
            worker.runtime.block_on(volumes.check_host(CheckHostRequest { host: NAME.to_owned() })).is_ok()
        });
        worker
    }

    /// Starts the plugin, which must not be running.
    pub(crate) fn start_plugin(&mut self) {
        // /killers exists only in tests that inject crashes.
        let command = format!(
            "PATH=/killers:$PATH ashlar-csi --endpoint unix:///csi.sock --api /{CREDENTIAL} --node {NAME}"
        );
        let options = self.options;
        self.run(&format!("{command} {options} > /csi.log 2>&1 & echo $! > /csi.pid"));
        let ready = wait_for("[ -S /csi.sock ] && grep ready /csi.log");
        self.run(&ready);
    }

    /// Runs a line of shell. Returns its output, which is the error if it failed.
    fn try_line(&mut self, line: &str) -> Result<String, String> {
        self.guest.reply(line).expect("run command");
        let request = self.guest.next_request(GUEST_TIMEOUT).expect("run command");
        let words = request.words();
        let printed = words[1..].join(" ");
        if words[0] == "0" { Ok(printed) } else { Err(printed) }
    }

    /// Runs a shell command that must succeed and returns its output.
    pub(crate) fn run(&mut self, line: &str) -> String {
        self.try_line(line).unwrap_or_else(|printed| {
            let (Ok(log) | Err(log)) = self.try_line("cat /csi.log");
            panic!("{line}: {printed}; plugin log: {log}")
        })
    }

    /// Calls the plugin's Node service.
    pub(crate) fn call_node<T>(
        &self,
        work: impl AsyncFnOnce(NodeClient<Channel>) -> Result<tonic::Response<T>, Status>,
    ) -> Result<T, Status> {
        let client = NodeClient::new(self.channel.clone());
        self.runtime.block_on(async { work(client).await.map(tonic::Response::into_inner) })
    }

    /// Attempts a step once.
    pub(crate) fn step(&self, step: Step, claim: &Claim) -> Result<(), Status> {
        self.runtime.block_on(call(self.channel.clone(), step, claim))
    }

    /// Retries a step until it succeeds.
    pub(crate) fn complete(&self, step: Step, claim: &Claim) {
        retry(&format!("{step:?}"), || self.step(step, claim));
    }

    /// Starts two steps concurrently. One must be aborted; the other is abandoned while the plugin is still executing
    /// it.
    pub(crate) fn race_and_abandon(&self, steps: [Step; 2], claim: &Claim) {
        let calls = steps.map(|step| Box::pin(call(self.channel.clone(), step, claim)));
        let (first, ..) = self.runtime.block_on(select_all(calls));
        assert_eq!(first.map_err(|status| status.code()), Err(Code::Aborted), "{steps:?}");
    }

    /// Attaches, stages and publishes a volume.
    pub(crate) fn mount(&self, plugin: &Plugin, claim: &Claim) {
        let host = attach(plugin, claim);
        // Repeat the calls to check idempotency.
        for _ in 0..2 {
            self.complete(Step::Stage(&host), claim);
            self.complete(Step::Publish, claim);
        }
    }

    /// Unpublishes, unstages and detaches a volume.
    pub(crate) fn unmount_and_detach(&self, plugin: &Plugin, claim: &Claim) {
        self.unmount(claim);
        detach(plugin, claim);
    }

    /// Unpublishes and unstages a volume without calling the controller.
    pub(crate) fn unmount(&self, claim: &Claim) {
        for _ in 0..2 {
            self.complete(Step::Unpublish, claim);
            self.complete(Step::Unstage, claim);
        }
    }

    /// Shuts the guest down.
    pub(crate) fn finish(mut self) {
        self.guest.reply("end").expect("run command");
        self.guest.finish(GUEST_TIMEOUT, |_| String::new()).expect("guest script succeeds");
    }
}

/// A Node service call made by the kubelet.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Step<'a> {
    /// Carries the publish context from `ControllerPublishVolume`.
    Stage(&'a HashMap<String, String>),
    Publish,
    /// Expands to [`GROWN_BYTES`].
    Expand,
    Unpublish,
    Unstage,
}

async fn call(channel: Channel, step: Step<'_>, claim: &Claim) -> Result<(), Status> {
    let mut client = NodeClient::new(channel);
    let volume_id = claim.volume.clone();
    let staging_target_path = claim.staging_path();
    let target_path = claim.target_path();
    let volume_capability = Some(claim.capability.clone());
    match step {
        Step::Stage(host) => {
            let request = NodeStageVolumeRequest {
                volume_id,
                publish_context: host.clone(),
                staging_target_path,
                volume_capability,
                volume_context: claim.context.clone(),
            };
            client.node_stage_volume(request).await.map(drop)
        }
        Step::Publish => {
            let request = NodePublishVolumeRequest {
                volume_id,
                staging_target_path,
                target_path,
                volume_capability,
                ..NodePublishVolumeRequest::default()
            };
            client.node_publish_volume(request).await.map(drop)
        }
        Step::Expand => {
            let request = NodeExpandVolumeRequest {
                volume_id,
                volume_path: target_path,
                capacity_range: Some(CapacityRange { required_bytes: GROWN_BYTES, limit_bytes: 0 }),
                ..NodeExpandVolumeRequest::default()
            };
            client.node_expand_volume(request).await.map(drop)
        }
        Step::Unpublish => {
            let request = NodeUnpublishVolumeRequest { volume_id, target_path };
            client.node_unpublish_volume(request).await.map(drop)
        }
        Step::Unstage => {
            let request = NodeUnstageVolumeRequest { volume_id, staging_target_path };
            client.node_unstage_volume(request).await.map(drop)
        }
    }
}

/// Calls `ControllerPublishVolume` for the worker and returns the publish context.
pub(crate) fn attach(plugin: &Plugin, claim: &Claim) -> HashMap<String, String> {
    let request = publish_request(&claim.volume, NAME, claim.capability.clone());
    let published = retry("the volume is attached", || {
        plugin.call(async |mut client| client.controller_publish_volume(request.clone()).await)
    });
    published.publish_context
}

/// Calls `ControllerUnpublishVolume` for the worker, whether or not the volume is still staged.
pub(crate) fn detach(plugin: &Plugin, claim: &Claim) {
    let request = unpublish_request(&claim.volume, NAME);
    retry("the volume is detached", || {
        plugin.call(async |mut client| client.controller_unpublish_volume(request.clone()).await)
    });
}

/// Returns a shell loop that waits for `condition`, bounded only by the guest's timeout.
pub(crate) fn wait_for(condition: &str) -> String {
    format!("until {condition}; do sleep 0.2; done")
}
