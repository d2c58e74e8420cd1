//! Checks that an OTLP collector receives complete traces: from a CLI or CSI call to the Raft commit, and from a host
//! write to the journal of every replica.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::mpsc::{Receiver, Sender, channel};

use ashlar_csi::v1::controller_client::ControllerClient;
use ashlar_csi::v1::volume_capability::access_mode::Mode;
use ashlar_csi::v1::volume_capability::{AccessMode, AccessType, BlockVolume};
use ashlar_csi::v1::{CapacityRange, CreateVolumeRequest, VolumeCapability};
use ashlar_proto::credential::connect;
use ashlar_tests::built;
use ashlar_tests::cluster::{Cluster, NAMES, configuration};
use ashlar_tests::command::{TIMEOUT, succeed, wait_until};
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

/// A span received by the collector.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ReceivedSpan {
    trace: Vec<u8>,
    id: Vec<u8>,
    parent: Vec<u8>,
    name: String,
    /// Service name and instance ID.
    service: String,
    has_valid_times: bool,
}

struct Collector(Sender<ReceivedSpan>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        for resource in request.into_inner().resource_spans {
            let attributes = resource.resource.unwrap_or_default().attributes;
            let text = |key: &str| {
                let found = attributes.iter().find(|attribute| attribute.key == key)?;
                match found.value.as_ref()?.value.as_ref()? {
                    Value::StringValue(text) => Some(text.clone()),
                    _ => None,
                }
            };
            let service = ["service.name", "service.instance.id"]
                .map(|key| text(key).expect("resource attribute is set"));
            for span in resource.scope_spans.into_iter().flat_map(|scope| scope.spans) {
                let received = ReceivedSpan {
                    trace: span.trace_id,
                    id: span.span_id,
                    parent: span.parent_span_id,
                    name: span.name,
                    service: service.join(" "),
                    has_valid_times: span.end_time_unix_nano >= span.start_time_unix_nano,
                };
                // The test may already have finished.
                let _ = self.0.send(received);
            }
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

/// Received spans, grouped by trace ID.
struct Traces {
    spans: Receiver<ReceivedSpan>,
    seen: BTreeMap<Vec<u8>, Vec<ReceivedSpan>>,
}

impl Traces {
    /// Waits for a trace with a single root and the given number of spans of each name.
    fn wait_for(&mut self, expected: &[(&str, usize)]) -> Vec<ReceivedSpan> {
        let is_complete = |spans: &[ReceivedSpan]| {
            let count = |name: &str| spans.iter().filter(|received| received.name == name).count();
            let ids: BTreeSet<&[u8]> = spans.iter().map(|received| received.id.as_slice()).collect();
            let has_parent = |received: &&ReceivedSpan| ids.contains(received.parent.as_slice());
            expected.iter().all(|(name, times)| count(name) == *times)
                && spans.iter().filter(has_parent).count() + 1 == spans.len()
        };
        loop {
            let received = self.spans.recv_timeout(TIMEOUT);
            let received = received.unwrap_or_else(|_| panic!("no trace has {expected:?}: {:#?}", self.seen));
            assert!(received.has_valid_times, "{received:?}");
            let trace = self.seen.entry(received.trace.clone()).or_default();
            trace.push(received);
            if is_complete(trace) {
                return trace.clone();
            }
        }
    }
}

/// A CSI plugin process, killed on drop.
struct Plugin {
    process: Child,
    socket: PathBuf,
    _directory: TempDir,
}

impl Plugin {
    fn start(cluster: &Cluster, endpoint: &str) -> Self {
        let directory = tempfile::tempdir().expect("create temp directory");
        let socket = directory.path().join("csi.sock");
        let mut command = Command::new(built::binary("ashlar-csi").expect("build binary"));
        command.arg("--api").arg(cluster.nodes[0].directory().join("state/api.sock"));
        command.args(["--traces", endpoint, "--endpoint", &format!("unix://{}", socket.display())]);
        let plugin = Self { process: command.spawn().expect("start process"), socket, _directory: directory };
        wait_until("the plugin listens", || UnixStream::connect(&plugin.socket).is_ok());
        plugin
    }
}

impl Drop for Plugin {
    fn drop(&mut self) {
        // Best effort: the process may already have exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn traces_span_all_participating_processes() {
    let runtime = tokio::runtime::Runtime::new().expect("create runtime");
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("bind port");
    let endpoint = format!("http://{}", listener.local_addr().expect("get local address"));
    let (sender, spans) = channel();
    let collector = Server::builder().add_service(TraceServiceServer::new(Collector(sender)));
    runtime.spawn(collector.serve_with_incoming(TcpListenerStream::new(listener)));
    let ports = free_ports(4).expect("reserve ports");
    let node = |index: usize| {
        let started = Node::start(&[ports[index]], |directory| {
            let mut text = configuration(directory, NAMES[index], ports[index], ports[2 + index]);
            write!(text, "[traces]\nendpoint = \"{endpoint}\"\nsample_every = 1\n").expect("write to string");
            text
        });
        started.expect("start process")
    };
    let cluster = Cluster::form((0..2).map(node).collect());
    let mut traces = Traces { spans, seen: BTreeMap::new() };
    let create = ["volume", "create", "db", "--size", "64m", "--replicas", "2", "--allow-any-host"];
    // The second node forwards the proposal to the leader.
    let mut create = cluster.command_on(1, &create);
    succeed(create.env("OTEL_EXPORTER_OTLP_ENDPOINT", &endpoint));
    let api = "ashlar.v1.VolumeService/CreateVolume";
    let raft = "raft: commit and apply";
    let trace = traces.wait_for(&[("creating volume db", 1), (api, 1), (raft, 1)]);
    let service: BTreeSet<&str> =
        trace.iter().filter_map(|received| received.service.split(' ').next()).collect();
    assert_eq!(service, ["ashlar", "ashlard"].into(), "{trace:#?}");
    // Repeat through the CSI plugin.
    let plugin = Plugin::start(&cluster, &endpoint);
    let size = CapacityRange { required_bytes: 64 << 20, limit_bytes: 0 };
    let access = VolumeCapability {
        access_mode: Some(AccessMode { mode: Mode::SingleNodeWriter.into() }),
        access_type: Some(AccessType::Block(BlockVolume {})),
    };
    let request = CreateVolumeRequest {
        name: "pvc-1".to_owned(),
        capacity_range: Some(size),
        volume_capabilities: vec![access],
        ..CreateVolumeRequest::default()
    };
    let created = runtime.block_on(async {
        let channel = connect(&plugin.socket, TIMEOUT).await.expect("connect");
        ControllerClient::new(channel).create_volume(request).await
    });
    created.expect("create volume");
    let trace = traces.wait_for(&[("csi.v1.Controller/CreateVolume", 1), (api, 1), (raft, 1)]);
    let service: BTreeSet<&str> =
        trace.iter().filter_map(|received| received.service.split(' ').next()).collect();
    assert_eq!(service, ["ashlar-csi", "ashlard"].into(), "{trace:#?}");
    drop(plugin);
    cluster.wait_until_healthy("db");
    let verify = ["io", "verify", "--volume", "db", "--length", "1m", "--size", "16k"];
    cluster.run(&verify);
    let write = traces.wait_for(&[("write", 1), ("replicate", 1), ("replica", 2), ("store", 2)]);
    let stored: BTreeSet<&str> = write
        .iter()
        .filter(|received| received.name == "store")
        .map(|received| received.service.as_str())
        .collect();
    assert_eq!(stored, ["ashlard a", "ashlard b"].into(), "{write:#?}");
}
