//! Test fixture: a controller plugin process and request builders.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;
use std::time::Duration;

use ashlar_csi::v1::controller_client::ControllerClient;
use ashlar_csi::v1::identity_client::IdentityClient;
use ashlar_csi::v1::plugin_capability::{Service, Type, service};
use ashlar_csi::v1::volume_capability::access_mode::Mode;
use ashlar_csi::v1::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use ashlar_csi::v1::{
    CapacityRange, ControllerPublishVolumeRequest, ControllerUnpublishVolumeRequest, CreateSnapshotRequest,
    CreateVolumeRequest, DeleteSnapshotRequest, DeleteVolumeRequest, GetPluginCapabilitiesRequest,
    ProbeRequest, ProbeResponse, Snapshot, Volume, VolumeCapability,
};
use ashlar_proto::credential::Channel;
use ashlar_proto::credential::connect;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{BindHostRequest, RegisterHostRequest};
use ashlar_tests::built;
use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::wait_until;
use tokio::runtime::Runtime;
use tonic::{Code, Status};

use crate::csi::worker::{retry, settle};

/// Longer than the plugin's own timeout for cluster calls.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A plugin process, killed on drop.
pub(crate) struct Plugin {
    process: Child,
    socket: PathBuf,
    api: PathBuf,
    runtime: Runtime,
    _directory: tempfile::TempDir,
}

impl Drop for Plugin {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Plugin {
    /// Starts a plugin that uses the given API socket or credential file.
    pub(crate) fn start(api: &Path) -> Self {
        Self::start_with(api, &[])
    }

    /// Starts a plugin that has only the permissions of the `csi-controller` role.
    pub(crate) fn with_credential(cluster: &Cluster) -> Self {
        Self::with_credential_for(cluster, "kubernetes")
    }

    /// Like `with_credential`, for another project.
    pub(crate) fn with_credential_for(cluster: &Cluster, project: &str) -> Self {
        let file = cluster.nodes[0].directory().join("csi.json");
        let path = file.to_str().expect("valid UTF-8");
        cluster.run(&["credential", "create", "csi", path, "--role", "csi-controller", "--project", project]);
        Self::start(&file)
    }

    /// Like `start`, with extra command-line options.
    pub(crate) fn start_with(api: &Path, options: &[&str]) -> Self {
        static PROGRAM: LazyLock<PathBuf> =
            LazyLock::new(|| built::binary("ashlar-csi").expect("build binary"));
        let directory = tempfile::tempdir().expect("create temp directory");
        let socket = directory.path().join("csi.sock");
        let mut command = Command::new(&*PROGRAM);
        command
            .arg("--endpoint")
            .arg(format!("unix://{}", socket.display()))
            .arg("--api")
            .arg(api)
            .args(options);
        let process = command.stderr(Stdio::inherit()).spawn().expect("start process");
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let plugin = Self {
            process,
            socket,
            api: api.to_owned(),
            runtime: runtime.expect("create runtime"),
            _directory: directory,
        };
        wait_until("the plugin listens", || UnixStream::connect(&plugin.socket).is_ok());
        plugin
    }

    /// Registers CSI nodes as their node plugins would. The plugin must use an API socket.
    pub(crate) fn register(&self, nodes: &[&str]) {
        for node in nodes {
            retry("the node is registered", || {
                self.runtime.block_on(async {
                    let channel = connect(&self.api, REQUEST_TIMEOUT).await.expect("connect");
                    let request = RegisterHostRequest { host: (*node).to_owned() };
                    VolumeServiceClient::new(channel).register_host(request).await
                })
            });
        }
    }

    /// Binds an attachment to one address as a node plugin would. The plugin must use an API socket.
    pub(crate) fn bind(&self, volume: &str, host_nqn: &str, address: &str) {
        let request = BindHostRequest {
            name: format!("volumes/{volume}"),
            host_nqn: host_nqn.to_owned(),
            addresses: vec![address.to_owned()],
            ..BindHostRequest::default()
        };
        retry("the attachment is bound", || {
            self.runtime.block_on(async {
                let channel = connect(&self.api, REQUEST_TIMEOUT).await.expect("connect");
                VolumeServiceClient::new(channel).bind_host(request.clone()).await
            })
        });
    }

    /// Runs `work` with a connection to the plugin.
    pub(crate) fn with_channel<T>(&self, work: impl AsyncFnOnce(Channel) -> T) -> T {
        self.runtime
            .block_on(async { work(connect(&self.socket, REQUEST_TIMEOUT).await.expect("connect")).await })
    }

    /// Calls the Controller service.
    pub(crate) fn call<T>(
        &self,
        work: impl AsyncFnOnce(ControllerClient<Channel>) -> Result<tonic::Response<T>, Status>,
    ) -> Result<T, Status> {
        self.with_channel(async |channel| work(ControllerClient::new(channel)).await)
            .map(tonic::Response::into_inner)
    }

    /// Calls the Controller service and returns only the status code.
    pub(crate) fn code<T>(
        &self,
        work: impl AsyncFnOnce(ControllerClient<Channel>) -> Result<tonic::Response<T>, Status>,
    ) -> Code {
        match self.call(work) {
            Ok(_) => Code::Ok,
            Err(status) => status.code(),
        }
    }

    /// Returns whether the plugin advertises `VOLUME_ACCESSIBILITY_CONSTRAINTS`.
    pub(crate) fn supports_topology(&self) -> bool {
        let requested = Service { r#type: service::Type::VolumeAccessibilityConstraints.into() };
        self.with_channel(async |channel| {
            let mut plugin = IdentityClient::new(channel);
            let response = plugin.get_plugin_capabilities(GetPluginCapabilitiesRequest {});
            let offered = response.await.expect("get plugin capabilities").into_inner().capabilities;
            offered.into_iter().any(|entry| entry.r#type == Some(Type::Service(requested)))
        })
    }

    /// Returns whether `Probe` reports ready.
    pub(crate) fn is_ready(&self) -> bool {
        self.with_channel(async |channel| {
            reports_ready(IdentityClient::new(channel).probe(ProbeRequest {}).await)
        })
    }

    /// Kills the plugin, failing all pending calls.
    pub(crate) fn crash(&self) {
        let process = rustix::process::Pid::from_child(&self.process);
        rustix::process::kill_process(process, rustix::process::Signal::KILL).expect("kill plugin");
    }

    /// Creates a single-replica volume and returns its ID.
    pub(crate) fn create(&self, name: &str) -> String {
        self.volume(&create_request(name)).volume_id
    }

    /// Creates a volume, retrying transient errors.
    pub(crate) fn volume(&self, requested: &CreateVolumeRequest) -> Volume {
        let create = || self.call(async |mut client| client.create_volume(requested.clone()).await);
        retry("the volume is created", create).volume.expect("response contains the volume")
    }

    /// Deletes a volume, after revoking the access of [`write_block`] and [`read_block`].
    pub(crate) fn delete(&self, volume: &str) {
        self.unpublish(volume, "");
        let request = DeleteVolumeRequest { volume_id: volume.to_owned() };
        wait_until("the volume is deleted", || {
            self.call(async |mut client| client.delete_volume(request.clone()).await).is_ok()
        });
    }

    /// Takes a snapshot, retrying transient errors.
    pub(crate) fn snapshot(&self, name: &str, volume: &str) -> Result<Snapshot, Code> {
        let name = name.to_owned();
        let source_volume_id = volume.to_owned();
        let request = CreateSnapshotRequest { name, source_volume_id, ..Default::default() };
        let response =
            settle(|| self.call(async |mut client| client.create_snapshot(request.clone()).await))?;
        Ok(response.snapshot.expect("response contains the snapshot"))
    }

    pub(crate) fn delete_snapshot(&self, id: &str) {
        let request = DeleteSnapshotRequest { snapshot_id: id.to_owned() };
        retry("the snapshot is deleted", || {
            self.call(async |mut client| client.delete_snapshot(request.clone()).await)
        });
    }

    /// Unpublishes a volume from a CSI node.
    pub(crate) fn unpublish(&self, volume: &str, node: &str) {
        let request = unpublish_request(volume, node);
        let unpublish =
            || self.call(async |mut client| client.controller_unpublish_volume(request.clone()).await);
        retry("the volume is unpublished", unpublish);
    }
}

/// Runs `ashlar io` as an attached host, and returns its output.
fn io(cluster: &Cluster, volume: &str, args: &[&str]) -> Vec<u8> {
    const HOST: &str = "nqn.2026-01.io.ashlar:csi.test.00000000-0000-0000-0000-000000000007";
    cluster.run(&["volume", "grant", volume, HOST]);
    let mut command = cluster.command(&[&["io"], args, &["--volume", volume, "--host-nqn", HOST]].concat());
    let mut stdout = Vec::new();
    wait_until("the host has access", || {
        let output = command.output().expect("run command");
        stdout = output.stdout;
        output.status.success()
    });
    stdout
}

/// Fills 4 KiB of a volume with `byte`.
pub(crate) fn write_block(cluster: &Cluster, volume: &str, offset: i64, byte: u8) {
    let data = tempfile::NamedTempFile::new().expect("create file");
    std::fs::write(&data, [byte; 4096]).expect("write file");
    let path = data.path().to_str().expect("valid UTF-8");
    io(cluster, volume, &["write", "--yes", "--from", path, "--offset", &offset.to_string()]);
}

/// Reads the first 4 KiB of a volume.
pub(crate) fn read_block(cluster: &Cluster, volume: &str) -> Vec<u8> {
    io(cluster, volume, &["read", "--length", "4k"])
}

/// Returns whether a `Probe` response reports ready.
pub(crate) fn reports_ready(response: Result<tonic::Response<ProbeResponse>, Status>) -> bool {
    response.expect("probe plugin").into_inner().ready == Some(true)
}

/// Builds a request for a 16 MiB single-replica file system volume.
pub(crate) fn create_request(name: &str) -> CreateVolumeRequest {
    CreateVolumeRequest {
        name: name.to_owned(),
        capacity_range: Some(CapacityRange { required_bytes: 16 << 20, limit_bytes: 0 }),
        volume_capabilities: vec![mounted()],
        parameters: [("replicas".to_owned(), "1".to_owned())].into(),
        ..CreateVolumeRequest::default()
    }
}

pub(crate) fn capability(access_type: AccessType, mode: Mode) -> VolumeCapability {
    VolumeCapability { access_type: Some(access_type), access_mode: Some(AccessMode { mode: mode.into() }) }
}

/// Returns a single-node mount capability.
pub(crate) fn mounted() -> VolumeCapability {
    capability(AccessType::Mount(MountVolume::default()), Mode::SingleNodeMultiWriter)
}

/// Returns a multi-node block capability.
pub(crate) fn shared() -> VolumeCapability {
    capability(AccessType::Block(BlockVolume {}), Mode::MultiNodeMultiWriter)
}

pub(crate) fn publish_request(
    volume: &str,
    node: &str,
    capability: VolumeCapability,
) -> ControllerPublishVolumeRequest {
    ControllerPublishVolumeRequest {
        volume_id: volume.to_owned(),
        node_id: node.to_owned(),
        volume_capability: Some(capability),
        ..ControllerPublishVolumeRequest::default()
    }
}

pub(crate) fn unpublish_request(volume: &str, node: &str) -> ControllerUnpublishVolumeRequest {
    ControllerUnpublishVolumeRequest { volume_id: volume.to_owned(), node_id: node.to_owned() }
}
