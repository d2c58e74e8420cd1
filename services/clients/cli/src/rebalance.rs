//! `ashlar rebalance`: status and settings of automatic rebalancing.

use std::time::Duration;

use ashlar_client::api::ApiArgs;
use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, Format};
use ashlar_client::units::parse_span;
use ashlar_proto::v1::operation_service_client::OperationServiceClient;
use ashlar_proto::v1::{
    GetRebalanceSettingsRequest, OperationType, RebalanceSettings, UpdateRebalanceSettingsRequest,
};
use clap::{Args, Subcommand};
use prost_types::FieldMask;
use serde_json::json;

use crate::operation;
use crate::watch::ListArgs;

/// Show, pause and configure automatic rebalancing
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum RebalanceCommand {
    /// Show the settings and progress
    Status(ListArgs),
    /// Stop rebalancing, and the moves of replicas to their hosts. Rebuilds and drains continue
    Pause(ApiArgs),
    /// Resume rebalancing
    Resume(ApiArgs),
    /// Change when and how fast replicas move between pools
    Set(SetArgs),
}

/// Options of `ashlar rebalance set`.
#[derive(Debug, Clone, Args)]
pub(crate) struct SetArgs {
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    node: ApiArgs,
}

/// Settings for `ashlar rebalance set`. At least one is required.
#[derive(Debug, Clone, Args)]
#[group(required = true, multiple = true)]
struct Settings {
    /// Difference in provisioned share between two pools above which replicas move, 1 to 100
    #[arg(long, value_name = "POINTS")]
    threshold: Option<u32>,
    /// Number of replicas to copy at a time, 1 to 8
    #[arg(long, value_name = "COUNT")]
    concurrency: Option<u32>,
    /// Time for which a volume's only host must run on a storage node before a replica moves there, 1s to 1d
    #[arg(long, value_name = "TIME", value_parser = parse_span)]
    locality_delay: Option<Duration>,
}

/// Runs `ashlar rebalance`.
pub(crate) fn run(command: &RebalanceCommand, format: Format) -> Outcome {
    let mut settings = RebalanceSettings::default();
    let mut paths = Vec::new();
    let node = match command {
        RebalanceCommand::Status(args) => return args.watch.show(|| status(&args.node, format)),
        RebalanceCommand::Pause(node) | RebalanceCommand::Resume(node) => {
            settings.paused = matches!(command, RebalanceCommand::Pause(_));
            paths.push("paused".to_owned());
            node
        }
        RebalanceCommand::Set(SetArgs { settings: requested, node }) => {
            let Settings { threshold, concurrency, locality_delay } = requested;
            if let Some(threshold) = *threshold {
                settings.threshold_percent = threshold;
                paths.push("threshold_percent".to_owned());
            }
            if let Some(concurrency) = *concurrency {
                settings.concurrency = concurrency;
                paths.push("concurrency".to_owned());
            }
            if let Some(delay) = *locality_delay {
                settings.locality_delay_seconds = u32::try_from(delay.as_secs()).unwrap_or(u32::MAX);
                paths.push("locality_delay_seconds".to_owned());
            }
            node
        }
    };
    let request =
        UpdateRebalanceSettingsRequest { settings: Some(settings), update_mask: Some(FieldMask { paths }) };
    let response = node.call("updating the rebalancing settings", async |channel| {
        OperationServiceClient::new(channel).update_rebalance_settings(request).await
    })?;
    let settings = response.into_inner().settings.unwrap_or_default();
    output::print_updated(&settings, &describe(settings))
}

fn describe(settings: RebalanceSettings) -> String {
    let RebalanceSettings { paused, threshold_percent, concurrency, locality_delay_seconds } = settings;
    let state = if paused { "paused" } else { "enabled" };
    format!(
        "rebalancing is {state}: threshold {threshold_percent}%, concurrency {concurrency}, \
         locality delay {locality_delay_seconds} s"
    )
}

fn status(node: &ApiArgs, format: Format) -> Outcome<String> {
    let action = "getting the rebalancing status";
    let response = node.call(action, async |channel| {
        OperationServiceClient::new(channel).get_rebalance_settings(GetRebalanceSettingsRequest {}).await
    })?;
    let settings = response.into_inner().settings.unwrap_or_default();
    let mut operations = operation::fetch_all(node, action)?;
    operations.retain(|operation| {
        matches!(
            operation.r#type(),
            OperationType::Rebalance | OperationType::RebalanceDevices | OperationType::RebalancePrimaries
        )
    });
    if format == Format::Structured {
        let operations = operations.iter().map(output::message).collect::<Outcome<Vec<_>>>()?;
        return output::document(
            &json!({ "settings": output::message(&settings)?, "operations": operations }),
        );
    }
    let progress: String = operations.iter().map(operation::render).collect();
    Ok(format!(
        "{}\n{}",
        describe(settings),
        if progress.is_empty() { "no moves are planned\n" } else { &progress }
    ))
}
