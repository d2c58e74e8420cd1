//! `ashlar node ok-to-stop|start-maintenance|end-maintenance` (CONTROL C51).

use ashlar_client::api::ApiArgs;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output::{self, Format};
use ashlar_client::requests::request_maintenance;
use ashlar_proto::v1::CheckStopRequest;
use ashlar_proto::v1::node_service_client::NodeServiceClient;
use clap::Args;
use serde_json::json;

use crate::wait::WaitArgs;

/// Options of `ashlar node ok-to-stop`.
#[derive(Debug, Clone, Args)]
pub(crate) struct CheckArgs {
    /// Names or IDs of the nodes that would be stopped together
    #[arg(required = true, value_name = "NODE")]
    names: Vec<String>,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar node start-maintenance`.
#[derive(Debug, Clone, Args)]
pub(crate) struct StartArgs {
    /// Node name or ID
    #[arg(value_name = "NODE")]
    name: String,
    /// Reason to show in `ashlar cluster check`
    #[arg(long, default_value = "started with the CLI")]
    reason: String,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Runs `ashlar node ok-to-stop`.
pub(super) fn check(args: &CheckArgs, format: Format) -> Outcome {
    let nodes = format!("node{} {}", if args.names.len() > 1 { "s" } else { "" }, args.names.join(", "));
    let request = CheckStopRequest { names: args.names.iter().map(|name| format!("nodes/{name}")).collect() };
    let action = format!("checking {nodes}");
    let response =
        args.node.call(&action, async |channel| NodeServiceClient::new(channel).check_stop(request).await)?;
    let blockers = response.into_inner().blockers;
    if format == Format::Structured {
        output::print_document(&json!({ "ok_to_stop": blockers.is_empty(), "blockers": blockers }))?;
    } else if blockers.is_empty() {
        output::print_success(&format!("{nodes} can be stopped"))?;
    }
    if blockers.is_empty() {
        return Ok(());
    }
    Err(Failure::new(Exit::Precondition, action, format!("not safe to stop: {}", blockers.join("; "))))
}

/// Runs `ashlar node start-maintenance`.
pub(super) fn start(StartArgs { name, reason, wait }: &StartArgs) -> Outcome {
    let action = format!("starting the maintenance of node {name}");
    wait.start().poll(&action, async |channel| request_maintenance(channel, name, reason).await)?;
    output::print_success(&format!(
        "node {name} is in maintenance and can be stopped; afterward, run `ashlar node end-maintenance {name}`"
    ))
}
