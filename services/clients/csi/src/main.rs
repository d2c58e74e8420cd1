//! `ashlar-csi`: the Container Storage Interface (CSI) plugin for Ashlar.
//!
//! A process runs either as the controller plugin, which provisions and attaches volumes, or as a node plugin, which
//! mounts them on one host. Both are stateless: the cluster records attachments and the kernel records mounts, so a
//! restarted plugin can resume any operation. The subcommands run the [Kubernetes controllers](kubernetes) instead.

mod access;
mod attachment;
mod capacity;
#[cfg(test)]
mod chart_tests;
mod cluster;
mod condition;
mod controller;
mod fields;
mod identity;
mod kubernetes;
mod listener;
mod node;
mod parameters;
mod snapshot_id;
mod topology;
mod worker_key;

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use ashlar_attach::host::Linux;
use ashlar_csi::v1::controller_server::ControllerServer;
use ashlar_csi::v1::group_controller_server::GroupControllerServer;
use ashlar_csi::v1::identity_server::IdentityServer;
use ashlar_csi::v1::node_server::NodeServer;
use ashlar_csi::v1::snapshot_metadata_server::SnapshotMetadataServer;
use ashlar_proto::reason::truncate_message;
use ashlar_telemetry::{Exporter, Settings, StartError};
use axum::middleware::{Next, from_fn};
use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::{Code, Status};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::prelude::*;

use self::cluster::Cluster;
use self::controller::Controller;
use self::identity::Plugin;
use self::node::{Isolation, Measure, MultipathPolicy, Node};

/// Container Storage Interface (CSI) plugin for Ashlar. Runs as the controller plugin, or as a node plugin with
/// `--node`
#[derive(Debug, Parser)]
#[command(name = "ashlar-csi", version)]
struct Arguments {
    /// Unix socket to listen on
    #[arg(long, value_name = "unix:PATH", env = "CSI_ENDPOINT", default_value = "unix:///csi/csi.sock")]
    endpoint: String,
    /// Path to a node's API socket, or to a credential file from `ashlar credential create`
    #[arg(long, value_name = "PATH", env = "ASHLAR_API", default_value = "/var/lib/ashlar/api.sock")]
    api: PathBuf,
    /// Run as the node plugin for this host, using NAME as its node ID
    #[arg(long, value_name = "NAME", env = "NODE_NAME")]
    node: Option<String>,
    /// Allow replicated volumes without native NVMe multipath; I/O then cannot fail over to another node
    #[arg(long, requires = "node")]
    allow_single_path: bool,
    /// Turn off a measure that keeps pods from using the volumes of their neighbors (repeatable)
    #[arg(long, value_name = "MEASURE", requires = "node")]
    without_isolation: Vec<Measure>,
    /// Topology label of this host, such as topology.kubernetes.io/zone=a (repeatable)
    #[arg(long, value_name = "KEY=VALUE", requires = "node", value_parser = topology::parse)]
    topology: Vec<(String, String)>,
    /// Place new volumes near their first consumer; requires --topology on all node plugins
    #[arg(long, conflicts_with = "node")]
    preferred_topology: bool,
    /// OTLP/gRPC endpoint to export traces to; every CSI call is traced
    #[arg(long, value_name = "http://HOST:PORT", env = "OTEL_EXPORTER_OTLP_ENDPOINT")]
    traces: Option<String>,
    #[command(subcommand)]
    controller: Option<kubernetes::ControllerCommand>,
}

/// Waits for SIGTERM or SIGINT.
async fn shutdown_signal() {
    let Ok(mut terminated) = signal(SignalKind::terminate()) else { return std::future::pending().await };
    tokio::select! {
        _ = terminated.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
}

async fn serve(arguments: Arguments) -> io::Result<()> {
    let worker_key = match arguments.node {
        Some(_) => worker_key::load_or_create(listener::path(&arguments.endpoint)?)?,
        None => String::new(),
    };
    let cluster = Arc::new(Cluster::new(arguments.api, worker_key));
    let services = match arguments.node {
        None => {
            let plugin = Plugin::new(Arc::clone(&cluster), arguments.preferred_topology);
            let identity = IdentityServer::new(plugin);
            let controller = Arc::new(Controller::new(cluster));
            let mut services = Routes::builder();
            services
                .add_service(identity)
                .add_service(ControllerServer::from_arc(Arc::clone(&controller)))
                .add_service(GroupControllerServer::from_arc(Arc::clone(&controller)))
                .add_service(SnapshotMetadataServer::from_arc(controller));
            services
        }
        Some(name) => {
            attachment::validate_node_id(&name)
                .map_err(|status| io::Error::other(format!("--node: {}", status.message())))?;
            let multipath_policy = if arguments.allow_single_path {
                MultipathPolicy::Optional
            } else {
                MultipathPolicy::Required
            };
            let has_topology = !arguments.topology.is_empty();
            let topology = arguments.topology.into_iter().collect();
            let identity = IdentityServer::new(Plugin::new(Arc::clone(&cluster), has_topology));
            let node = Node::new(name, topology, Linux::new()?, cluster, multipath_policy);
            let node = Arc::new(node.with_isolation(Isolation::without(arguments.without_isolation)));
            tokio::spawn(Arc::clone(&node).run_path_reconciler());
            tokio::spawn(Arc::clone(&node).run_registration());
            let mut services = Routes::builder();
            services.add_service(identity).add_service(NodeServer::new(node::Service(node)));
            services
        }
    };
    let incoming = listener::listen(&arguments.endpoint)?;
    tracing::info!(endpoint = arguments.endpoint, version = env!("CARGO_PKG_VERSION"), "ready");
    let services = services.routes().into_axum_router().layer(from_fn(truncate_errors));
    let services = services.layer(from_fn(ashlar_telemetry::grpc::trace));
    let served = Server::builder().add_routes(Routes::from(services));
    let served = served.serve_with_incoming_shutdown(incoming, shutdown_signal()).await;
    served.map_err(|error| io::Error::other(ashlar_proto::root_cause(&error)))
}

/// Truncates error messages, which may quote arbitrarily long input, so that they fit in gRPC headers.
async fn truncate_errors(request: axum::extract::Request, next: Next) -> axum::response::Response {
    let response = next.run(request).await;
    match Status::from_header_map(response.headers()) {
        Some(status) if status.code() != Code::Ok => {
            Status::new(status.code(), truncate_message(status.message().to_owned())).into_http()
        }
        _ => response,
    }
}

/// Starts logging and, if a collector is configured, trace export.
fn start_telemetry(arguments: &Arguments) -> Result<Option<Exporter>, StartError> {
    let instance = arguments.node.clone().unwrap_or_else(|| "controller".to_owned());
    let exporter = match arguments.traces.clone() {
        Some(endpoint) => {
            Some(Exporter::start(Settings { endpoint, sample_ratio: 1.0, service: "ashlar-csi", instance })?)
        }
        None => None,
    };
    tracing_subscriber::registry()
        .with(LevelFilter::INFO)
        .with(tracing_subscriber::fmt::layer().with_writer(io::stderr).with_ansi(false))
        .with(exporter.as_ref().map(Exporter::layer))
        .init();
    Ok(exporter)
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let _exporter = match start_telemetry(&arguments) {
        Ok(exporter) => exporter,
        Err(error) => {
            eprintln!("ashlar-csi: {error}; check --traces or OTEL_EXPORTER_OTLP_ENDPOINT");
            return ExitCode::FAILURE;
        }
    };
    if let Some(controller) = &arguments.controller {
        return match kubernetes::run(controller) {
            Ok(()) => ExitCode::SUCCESS,
            Err(failure) => {
                tracing::error!("{failure}");
                failure.code()
            }
        };
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let outcome = runtime.and_then(|runtime| {
        let outcome = runtime.block_on(serve(arguments));
        // Do not wait for threads blocked on an unreachable volume; they may never finish.
        runtime.shutdown_background();
        outcome
    });
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            tracing::error!("{reason}");
            ExitCode::FAILURE
        }
    }
}
