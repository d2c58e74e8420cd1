//! `ashlar-csi`: volumes of an Ashlar cluster for Kubernetes and whoever else speaks the Container Storage Interface.
//!
//! A process has one job: it is the controller, which makes volumes and says which machine may use them, or it is on
//! one of these machines and mounts them. It keeps nothing: what is attached where the cluster knows, what is mounted
//! the kernel, and any copy of the plugin can go on where another one stopped.

mod access;
mod attachment;
mod busy;
mod capacity;
mod cluster;
mod controller;
mod identity;
mod listener;
mod machine;
mod node;
mod settings;
mod topology;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use ashlar_csi::v1::controller_server::ControllerServer;
use ashlar_csi::v1::identity_server::IdentityServer;
use ashlar_csi::v1::node_server::NodeServer;
use ashlar_proto::reason::short;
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
use self::identity::{Part, Plugin};
use self::machine::Linux;
use self::node::{Node, SeveralCopies};

/// Serves the volumes of an Ashlar cluster by the Container Storage Interface: makes them, and says which machine may
/// use them; or mounts them, with `--node`
#[derive(Debug, Parser)]
#[command(name = "ashlar-csi", version)]
struct Arguments {
    /// Socket that the plugin makes and listens on
    #[arg(long, value_name = "unix:PATH", env = "CSI_ENDPOINT", default_value = "unix:///csi/csi.sock")]
    endpoint: String,
    /// Socket of a node's API, or a file of `ashlar credential create`
    #[arg(long, value_name = "PATH", env = "ASHLAR_API", default_value = "/var/lib/ashlar/api.sock")]
    api: PathBuf,
    /// Mount volumes on this machine, which the orchestrator calls so
    #[arg(long, value_name = "NAME", env = "NODE_NAME")]
    node: Option<String>,
    /// Use volumes with several copies also if this machine's kernel joins no paths, and loses them with one node
    #[arg(long, requires = "node")]
    allow_single_path: bool,
    /// Label that says where this machine stands, such as topology.kubernetes.io/zone=a; can be given several times
    #[arg(long, value_name = "KEY=VALUE", requires = "node", value_parser = topology::parse)]
    topology: Vec<(String, String)>,
    /// All machines say where they stand: volumes are made near those that use them first
    #[arg(long, conflicts_with = "node")]
    near: bool,
    /// Collector of traces, for OTLP over gRPC: each call of the plugin is followed
    #[arg(long, value_name = "http://HOST:PORT", env = "OTEL_EXPORTER_OTLP_ENDPOINT")]
    traces: Option<String>,
}

/// Ends when somebody ends the plugin.
async fn stopped() {
    let Ok(mut terminated) = signal(SignalKind::terminate()) else { return std::future::pending().await };
    tokio::select! {
        _ = terminated.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
}

async fn serve(arguments: Arguments) -> Result<(), String> {
    let cluster = Arc::new(Cluster::new(arguments.api));
    let services = match arguments.node {
        None => {
            let plugin = Plugin::new(Arc::clone(&cluster), Part::Controller, arguments.near);
            let identity = IdentityServer::new(plugin);
            let mut services = Routes::builder();
            services.add_service(identity).add_service(ControllerServer::new(Controller::new(cluster)));
            services
        }
        Some(name) => {
            attachment::check_node(&name).map_err(|status| format!("--node: {}", status.message()))?;
            let several_copies =
                if arguments.allow_single_path { SeveralCopies::Anyhow } else { SeveralCopies::WithAllPaths };
            let has_topology = !arguments.topology.is_empty();
            let topology = arguments.topology.into_iter().collect();
            let identity = IdentityServer::new(Plugin::new(Arc::clone(&cluster), Part::Node, has_topology));
            let node = Arc::new(Node::new((name, topology), Linux::new()?, cluster, several_copies));
            tokio::spawn(Arc::clone(&node).keep());
            let mut services = Routes::builder();
            services.add_service(identity).add_service(NodeServer::new(node::Service(node)));
            services
        }
    };
    let incoming = listener::listen(&arguments.endpoint)?;
    tracing::info!(endpoint = arguments.endpoint, version = env!("CARGO_PKG_VERSION"), "ready");
    let services = services.routes().into_axum_router().layer(from_fn(shorten));
    let services = services.layer(from_fn(ashlar_telemetry::grpc::trace));
    let served = Server::builder().add_routes(Routes::from(services));
    let served = served.serve_with_incoming_shutdown(incoming, stopped()).await;
    served.map_err(|error| ashlar_proto::cause(&error))
}

/// Has refusals arrive that quote what was asked for, however long that was.
async fn shorten(request: axum::extract::Request, next: Next) -> axum::response::Response {
    let answer = next.run(request).await;
    match Status::from_header_map(answer.headers()) {
        Some(status) if status.code() != Code::Ok => {
            Status::new(status.code(), short(status.message().to_owned())).into_http()
        }
        _ => answer,
    }
}

/// Starts logging and, if a collector is configured, trace export.
fn start_telemetry(arguments: &Arguments) -> Result<Option<Exporter>, StartError> {
    let instance = arguments.node.clone().unwrap_or_else(|| "controller".to_owned());
    let start =
        |endpoint| Exporter::start(Settings { endpoint, sample_ratio: 1.0, service: "ashlar-csi", instance });
    let exporter = arguments.traces.clone().map(start).transpose()?;
    tracing_subscriber::registry()
        .with(LevelFilter::INFO)
        .with(tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(false))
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
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let outcome = match runtime {
        Ok(runtime) => {
            let outcome = runtime.block_on(serve(arguments));
            // What waits for a dead volume may never end.
            runtime.shutdown_background();
            outcome
        }
        Err(error) => Err(error.to_string()),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            tracing::error!("{why}");
            ExitCode::FAILURE
        }
    }
}
