//! `ashlar operation`: progress of long-running operations.

use std::time::{Duration, Instant};

use ashlar_client::api::ApiArgs;
use ashlar_client::describe::operation::progress;
use ashlar_client::exit::{Exit, Outcome};
use ashlar_client::output::{self, Format};
use ashlar_client::progress::Progress;
use ashlar_proto::credential::Channel;
use ashlar_proto::v1::operation_service_client::OperationServiceClient;
use ashlar_proto::v1::{
    BackgroundPriority, GetBackgroundPriorityRequest, GetOperationRequest, ListOperationsRequest,
    ListOperationsResponse, Operation, SetBackgroundPriorityRequest,
};
use clap::{Args, Subcommand, ValueEnum};
use tonic::Status;

use crate::watch::{ListArgs, WatchArgs};

/// Maximum interval between progress polls.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum interval. In between, it is a twentieth of the time so far, because many operations end soon.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// Prefix of an operation's resource name.
const COLLECTION: &str = "operations/";

/// List and watch long-running operations
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum OperationCommand {
    /// List running and blocked operations
    List(ListArgs),
    /// Show an operation
    Show(ShowArgs),
    /// Show an operation's progress until it completes
    Watch(NamedArgs),
    /// Show or set the priority of rebuilds, moves and scrubs relative to host I/O
    Priority(PriorityArgs),
}

/// Options of `ashlar operation priority`.
#[derive(Debug, Clone, Args)]
pub(crate) struct PriorityArgs {
    /// New priority for the whole cluster. Without it, the current one is shown
    priority: Option<Priority>,
    #[command(flatten)]
    node: ApiArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Priority {
    /// Hosts keep about 90% of a saturated device
    Hosts,
    /// Hosts keep about 75% (the default)
    Balanced,
    /// Hosts keep about 40%
    Recovery,
}

/// Options of `ashlar operation show`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ShowArgs {
    #[command(flatten)]
    named: NamedArgs,
    #[command(flatten)]
    watch: WatchArgs,
}

/// Options of commands that take one operation.
#[derive(Debug, Clone, Args)]
pub(crate) struct NamedArgs {
    /// Operation ID, from `ashlar operation list`
    #[arg(value_name = "OPERATION")]
    id: String,
    #[command(flatten)]
    node: ApiArgs,
}

/// Runs `ashlar operation`.
pub(crate) fn run(command: &OperationCommand, format: Format) -> Outcome {
    match command {
        OperationCommand::List(args) => args.watch.show(|| {
            let action = "listing operations";
            let operations = fetch_all(&args.node, action)?;
            let all = ListOperationsResponse { operations, ..ListOperationsResponse::default() };
            if all.operations.is_empty() && format == Format::Table {
                // Standard output stays empty, so that scripts can test it.
                output::note("no operations are in progress");
            }
            format.render(&all, |all| all.operations.iter().map(render).collect())
        }),
        OperationCommand::Show(args) => args.watch.show(|| {
            let (_, operation) = get(&args.named)?;
            format.render(&operation, render)
        }),
        OperationCommand::Watch(args) => {
            let (action, Operation { name, message, .. }) = get(args)?;
            wait(&args.node, &action, "moving", |operation| operation.name == name)?;
            output::print_success(&format!("completed: {message}"))
        }
        OperationCommand::Priority(PriorityArgs { priority: None, node }) => {
            let response = node.call("getting the priority of background I/O", async |channel| {
                OperationServiceClient::new(channel)
                    .get_background_priority(GetBackgroundPriorityRequest {})
                    .await
            })?;
            let text = format
                .render(response.get_ref(), |response| format!("{}\n", priority_name(response.priority())))?;
            output::print(&text)
        }
        OperationCommand::Priority(PriorityArgs { priority: Some(priority), node }) => {
            set_priority(*priority, node)
        }
    }
}

fn set_priority(priority: Priority, node: &ApiArgs) -> Outcome {
    let priority = match priority {
        Priority::Hosts => BackgroundPriority::Hosts,
        Priority::Balanced => BackgroundPriority::Balanced,
        Priority::Recovery => BackgroundPriority::Recovery,
    };
    let request = SetBackgroundPriorityRequest { priority: priority.into() };
    let response = node.call("setting the priority of background I/O", async |channel| {
        OperationServiceClient::new(channel).set_background_priority(request).await
    })?;
    output::print_updated(response.get_ref(), &format!("priority set to {}", priority_name(priority)))
}

fn priority_name(priority: BackgroundPriority) -> &'static str {
    match priority {
        BackgroundPriority::Unspecified => "unknown",
        BackgroundPriority::Hosts => "hosts",
        BackgroundPriority::Balanced => "balanced",
        BackgroundPriority::Recovery => "recovery",
    }
}

/// Returns the action for error messages, and the operation.
fn get(args: &NamedArgs) -> Outcome<(String, Operation)> {
    let action = format!("getting operation {}", args.id);
    let name = format!("{COLLECTION}{}", args.id.trim_start_matches(COLLECTION));
    let response = args.node.call(&action, async |channel| {
        OperationServiceClient::new(channel).get_operation(GetOperationRequest { name }).await
    })?;
    Ok((action, response.into_inner().operation.unwrap_or_default()))
}

pub(crate) fn fetch_all(node: &ApiArgs, action: &str) -> Outcome<Vec<Operation>> {
    node.call(action, all_operations)
}

/// Fetches all pages of ListOperations.
pub(crate) async fn all_operations(channel: Channel) -> Result<Vec<Operation>, Status> {
    let mut client = OperationServiceClient::new(channel);
    let mut operations = Vec::new();
    let mut page_token = String::new();
    loop {
        let request = ListOperationsRequest { page_size: 0, page_token, allow_stale: false };
        let page = client.list_operations(request).await?.into_inner();
        operations.extend(page.operations);
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return Ok(operations);
        }
    }
}

/// Like [`fetch_all`], but outlasts the election of a leader.
fn fetch_with_retries(node: &ApiArgs, action: &str) -> Outcome<Vec<Operation>> {
    let start = Instant::now();
    loop {
        match fetch_all(node, action) {
            Err(failure) if failure.exit() == Exit::Unavailable && start.elapsed() < node.timeout => {
                std::thread::sleep(POLL_INTERVAL);
            }
            result => return result,
        }
    }
}

/// Shows a progress bar until no operation satisfies `is_match`. Returns the total bytes seen in the first poll.
pub(crate) fn wait(
    node: &ApiArgs,
    action: &str,
    label: &'static str,
    is_match: impl Fn(&Operation) -> bool,
) -> Outcome<u64> {
    let mut bar = None;
    let mut total = 0;
    let mut blocked_reason = String::new();
    let start = Instant::now();
    while let Some(operation) = fetch_with_retries(node, action)?.into_iter().find(&is_match) {
        let bar = bar.get_or_insert_with(|| {
            total = operation.total_bytes.unwrap_or(operation.remaining_bytes);
            Progress::new(label, Some(total))
        });
        // Many operations start with a takeover, which blocks them for a moment.
        let is_new = start.elapsed() >= POLL_INTERVAL && operation.blocked_reason != blocked_reason;
        if is_new && !operation.blocked_reason.is_empty() {
            bar.println(&format!(
                "ashlar: {action}: blocked: {}; will resume automatically",
                operation.blocked_reason
            ));
        }
        bar.set(total.saturating_sub(operation.remaining_bytes));
        if is_new {
            blocked_reason = operation.blocked_reason;
        }
        std::thread::sleep((start.elapsed() / 20).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL));
    }
    Ok(total)
}

/// Renders an operation's description, ID and progress.
pub(crate) fn render(operation: &Operation) -> String {
    let id = operation.name.trim_start_matches(COLLECTION);
    let mut text = format!("{}\n  {id}", operation.message);
    if let Some(progress) = progress(operation) {
        text.push_str(&format!("  {progress}"));
    }
    if let Some(remaining) = operation.remaining {
        text.push_str(&format!(", ETA {} s", remaining.seconds));
    }
    if !operation.blocked_reason.is_empty() {
        text.push_str(&format!("\n  blocked: {}", operation.blocked_reason));
    }
    text + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::width_checks::{assert_fits_with_names, long_name};

    #[test]
    fn long_names_fit_a_terminal() {
        let [volume, node] = ["db", "a"].map(long_name);
        let name = format!("operations/fill-{}", uuid::Uuid::nil());
        let message = format!("syncing replicas of volume {volume} in {node}/fast");
        let blocked_reason =
            format!("2 nodes are required, but only 1 has a pool with 8 GiB of free capacity: {node}");
        let operation = Operation { name, message, blocked_reason, ..Operation::default() };
        assert_fits_with_names(&render(&operation), &[&volume, &node, &uuid::Uuid::nil().to_string()]);
    }

    #[test]
    fn operation_shows_progress_and_blocked_reason() {
        let operation = Operation {
            name: "operations/fill-7".to_owned(),
            message: "syncing replicas of volume db in b/fast".to_owned(),
            remaining_bytes: 1 << 30,
            total_bytes: Some(4 << 30),
            bytes_per_second: 1 << 20,
            remaining: Some(prost_types::Duration { seconds: 1024, nanos: 0 }),
            ..Operation::default()
        };
        let expected =
            "syncing replicas of volume db in b/fast\n  fill-7  1 GiB left of 4 GiB, 1 MiB/s, ETA 1024 s\n";
        assert_eq!(render(&operation), expected);
        let blocked = Operation { blocked_reason: "no capacity".to_owned(), ..Operation::default() };
        assert!(render(&blocked).ends_with("\n  blocked: no capacity\n"));
        assert!(!render(&blocked).contains("left"), "an unknown size is shown");
    }
}
