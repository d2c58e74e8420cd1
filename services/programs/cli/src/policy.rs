//! `ashlar policy`: periodic snapshots and backups of many volumes, with retention.

use ashlar_client::api::ApiArgs;
use ashlar_client::describe;
use ashlar_client::describe::policy::full_name;
use ashlar_client::display::{age, counted, format_interval, format_time, parse_interval};
use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_client::units::InvalidValue;
use ashlar_proto::v1::policy_service_client::PolicyServiceClient;
use ashlar_proto::v1::{
    DeletePolicyRequest, GetPolicyRequest, GetPolicyResponse, ListPoliciesRequest, ListPoliciesResponse,
    Policy, PolicyVolume, Retention, SetPolicyRequest,
};
use clap::{Args, Subcommand};

use crate::volume::create::parse_key_value;

/// Maximum number of warnings that `ashlar policy set` prints.
const WARNINGS_MAX: usize = 8;

/// Take snapshots or backups of many volumes periodically
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum PolicyCommand {
    /// List policies and schedules
    List(ApiArgs),
    /// Show a policy and the volumes that it covers
    Show(NamedArgs),
    /// Create a policy, or replace all its settings
    Set(Box<SetArgs>),
    /// Delete a policy, but not its snapshots or backups
    Delete(NamedArgs),
}

/// Options of commands that take one policy.
#[derive(Debug, Clone, Args)]
pub(crate) struct NamedArgs {
    /// Policy name, such as nightly
    #[arg(value_name = "POLICY")]
    name: String,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar policy set`.
#[derive(Debug, Clone, Args)]
pub(crate) struct SetArgs {
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    action: ActionArgs,
    #[command(flatten)]
    timing: TimingArgs,
    /// Time zone of --at and --cron, and of the days, weeks and months that are kept
    #[arg(long, value_name = "ZONE", default_value = "UTC")]
    time_zone: String,
    /// Spread the volumes over this much time after each of the policy's times. Defaults to 10m
    #[arg(long, value_name = "TIME", value_parser = parse_interval)]
    window: Option<u32>,
    #[command(flatten)]
    retention: RetentionArgs,
    /// Snapshot the volumes that have the same value of this label at the same instant
    #[arg(long, value_name = "KEY")]
    group_by: Option<String>,
    #[command(flatten)]
    named: NamedArgs,
}

#[derive(Debug, Clone, Args)]
#[group(required = true, multiple = false)]
struct ScopeArgs {
    /// Cover this volume. Repeatable
    #[arg(long = "volume", value_name = "VOLUME")]
    volumes: Vec<String>,
    /// Cover the volumes that have this label, now or later. If repeated, they must have all
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_key_value)]
    labels: Vec<(String, String)>,
    /// Cover the volumes that have no other policy or schedule for this target, or for snapshots
    #[arg(long)]
    default: bool,
}

#[derive(Debug, Clone, Args)]
#[group(required = true, multiple = false)]
struct ActionArgs {
    /// Make backups in this target
    #[arg(long, value_name = "TARGET")]
    target: Option<String>,
    /// Take snapshots
    #[arg(long)]
    snapshots: bool,
}

#[derive(Debug, Clone, Args)]
#[group(required = true, multiple = false)]
struct TimingArgs {
    /// Run at this interval, at least 1m
    #[arg(long, value_name = "TIME", value_parser = parse_interval)]
    every: Option<u32>,
    /// Run every day at this time
    #[arg(long, value_name = "HH:MM", value_parser = daily_cron)]
    at: Option<String>,
    /// Run at the times of a cron expression, such as '0 */4 * * MON-FRI'
    #[arg(long, value_name = "EXPRESSION")]
    cron: Option<String>,
}

#[derive(Debug, Clone, Args)]
#[group(required = true, multiple = true)]
struct RetentionArgs {
    /// Keep this many of the newest
    #[arg(long, value_name = "COUNT")]
    keep: Option<u32>,
    /// Keep the last one of this many days
    #[arg(long, value_name = "COUNT")]
    keep_daily: Option<u32>,
    /// Keep the last one of this many weeks
    #[arg(long, value_name = "COUNT")]
    keep_weekly: Option<u32>,
    /// Keep the last one of this many months
    #[arg(long, value_name = "COUNT")]
    keep_monthly: Option<u32>,
}

/// Returns the cron expression for a time of day.
fn daily_cron(text: &str) -> Result<String, InvalidValue> {
    match text.split_once(':').map(|(hour, minute)| (hour.parse::<u8>(), minute.parse::<u8>())) {
        Some((Ok(hour @ 0..24), Ok(minute @ 0..60))) => Ok(format!("{minute} {hour} * * *")),
        _ => Err(InvalidValue::new("time of day", text, "00:00 to 23:59")),
    }
}

/// Runs `ashlar policy`.
pub(crate) fn run(command: &PolicyCommand, format: Format) -> Outcome {
    match command {
        PolicyCommand::List(node) => {
            let all = node.call("listing policies", async |channel| {
                PolicyServiceClient::new(channel).list_policies(ListPoliciesRequest::default()).await
            })?;
            output::print(&format.render(all.get_ref(), render_list)?)
        }
        PolicyCommand::Show(NamedArgs { name, node }) => {
            let request = GetPolicyRequest { name: format!("policies/{name}"), allow_stale: false };
            let found = node.call(&format!("getting policy {name}"), async |channel| {
                PolicyServiceClient::new(channel).get_policy(request).await
            })?;
            output::print(&format.render(found.get_ref(), render_one)?)
        }
        PolicyCommand::Set(args) => set(args),
        PolicyCommand::Delete(NamedArgs { name, node }) => {
            let request = DeletePolicyRequest { name: format!("policies/{name}") };
            node.call(&format!("deleting policy {name}"), async |channel| {
                PolicyServiceClient::new(channel).delete_policy(request).await
            })?;
            output::print_success(&format!("policy {name} deleted; its snapshots or backups remain"))
        }
    }
}

fn set(args: &SetArgs) -> Outcome {
    let SetArgs { scope, action, timing, time_zone, window, retention, group_by, named } = args.clone();
    let NamedArgs { name, node } = named;
    let (project, display_name) = name.split_once('/').unwrap_or(("", &name));
    let policy = Policy {
        display_name: display_name.to_owned(),
        project: project.to_owned(),
        volumes: scope.volumes,
        labels: scope.labels.into_iter().collect(),
        cluster_default: scope.default,
        target: match action {
            ActionArgs { target: Some(target), snapshots: false } => format!("backupTargets/{target}"),
            _ => String::new(),
        },
        interval_seconds: timing.every.unwrap_or_default(),
        cron: timing.cron.or(timing.at).unwrap_or_default(),
        time_zone,
        window_seconds: window,
        keep: Some(Retention {
            last: retention.keep.unwrap_or_default(),
            daily: retention.keep_daily.unwrap_or_default(),
            weekly: retention.keep_weekly.unwrap_or_default(),
            monthly: retention.keep_monthly.unwrap_or_default(),
        }),
        group_by: group_by.unwrap_or_default(),
        ..Policy::default()
    };
    let request = SetPolicyRequest { policy: Some(policy) };
    let response = node.call(&format!("setting policy {name}"), async |channel| {
        PolicyServiceClient::new(channel).set_policy(request).await
    })?;
    let response = response.into_inner();
    let policy = response.policy.unwrap_or_default();
    let next = response.volumes.iter().filter_map(|volume| volume.next_time).min_by_key(|time| time.seconds);
    let mut summary = format!(
        "policy {name} set: covers {}, next run due at {}",
        counted(policy.volume_count as usize, "volume"),
        format_time(next.or(policy.next_time))
    );
    let problems = Vec::from_iter(response.volumes.iter().filter_map(problem));
    for problem in problems.iter().take(WARNINGS_MAX) {
        summary += &format!("\nwarning: {problem}");
    }
    if problems.len() > WARNINGS_MAX {
        summary += &format!("\nsee `ashlar policy show {name}` for all {} warnings", problems.len());
    }
    output::print_updated(&policy, &summary)
}

fn problem(volume: &PolicyVolume) -> Option<String> {
    volume.condition.as_ref().map(|condition| format!("volume {}: {}", volume.volume, condition.cause))
}

/// A window ends at the policy's next time, which only the nodes can work out for a cron expression.
fn describe_window(policy: &Policy) -> String {
    if policy.cron.is_empty() {
        return format_interval(policy.window_seconds().min(policy.interval_seconds));
    }
    format!("up to {}", format_interval(policy.window_seconds()))
}

/// Describes a policy in one line. A schedule need not name its volume.
pub(crate) fn summarize(policy: &Policy) -> String {
    let mut parts = vec![describe::policy::action(policy), describe::policy::timing(policy)];
    parts.push(format!("keeps {}", describe::policy::retention(policy)));
    parts.push(if policy.schedule {
        "a schedule".to_owned()
    } else {
        format!("selects {}", describe::policy::scope(policy))
    });
    if !policy.group_by.is_empty() {
        parts.push(format!("groups by {}", policy.group_by));
    }
    format!("{}: {}", full_name(policy), parts.join("; "))
}

fn render_list(all: &ListPoliciesResponse) -> String {
    let mut rows = table(&[
        Column::Text("policy"),
        Column::Text("selects"),
        Column::Text("takes"),
        Column::Number("volumes"),
        Column::Number("behind"),
        Column::Id("next window"),
    ]);
    for policy in &all.policies {
        rows.add_row([
            full_name(policy),
            describe::policy::scope(policy),
            describe::policy::action(policy),
            policy.volume_count.to_string(),
            policy.behind_count.to_string(),
            format_time(policy.next_time),
        ]);
    }
    let mut text = render_table(&rows);
    if all.volumes_without_backups > 0 {
        text += &format!(
            "not backed up by any policy: {}\n",
            counted(all.volumes_without_backups as usize, "volume")
        );
    }
    text
}

fn render_one(found: &GetPolicyResponse) -> String {
    let policy = found.policy.clone().unwrap_or_default();
    let fields = [
        ("policy", full_name(&policy)),
        ("selects", describe::policy::scope(&policy)),
        ("takes", describe::policy::action(&policy)),
        ("runs", describe::policy::timing(&policy)),
        ("window", describe_window(&policy)),
        ("keeps", describe::policy::retention(&policy)),
        ("groups by", policy.group_by.clone()),
        ("next window", format_time(policy.next_time)),
    ];
    let mut text = String::new();
    for (name, value) in fields.iter().filter(|(_, value)| !value.is_empty()) {
        text += &format!("{name}: {value}\n");
    }
    let mut rows = table(&[
        Column::Text("volume"),
        Column::Text("group"),
        Column::Text("newest"),
        Column::Id("next run"),
    ]);
    for volume in &found.volumes {
        let next =
            if volume.skipped { "skipped until complete".to_owned() } else { format_time(volume.next_time) };
        rows.add_row([volume.volume.clone(), volume.group.clone(), age(volume.newest_time), next]);
    }
    text += &format!("\n{}", render_table(&rows));
    for problem in found.volumes.iter().filter_map(problem) {
        text += &format!("{problem}\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_is_not_shown_longer_than_the_interval() {
        let every =
            |interval_seconds| Policy { interval_seconds, window_seconds: Some(600), ..Policy::default() };
        assert_eq!(describe_window(&every(60)), "1m");
        assert_eq!(describe_window(&every(3600)), "10m");
    }

    #[test]
    fn time_of_day_is_shown_as_it_was_given() {
        let describe = |cron| {
            describe::policy::timing(&Policy { cron, time_zone: "UTC".to_owned(), ..Policy::default() })
        };
        assert_eq!(describe(daily_cron("02:30").expect("time is valid")), "daily at 02:30 (UTC)");
        assert_eq!(describe("0 */4 * * *".to_owned()), "cron 0 */4 * * * (UTC)");
    }
}
