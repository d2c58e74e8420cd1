//! `ashlar policy`: periodic snapshots and backups, with retention.

use ashlar_client::api::ApiArgs;
use ashlar_client::describe;
use ashlar_client::describe::policy::full_name;
use ashlar_client::display::{age, counted, format_interval, format_time, parse_interval};
use ashlar_client::exit::{Failure, Outcome};
use ashlar_client::naming::argument;
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_client::requests::requested_retention;
use ashlar_client::units::daily_cron;
use ashlar_proto::v1::policy_service_client::PolicyServiceClient;
use ashlar_proto::v1::{
    DeletePolicyRequest, GetPolicyRequest, GetPolicyResponse, ListPoliciesRequest, ListPoliciesResponse,
    Policy, PolicyVolume, SetPolicyRequest, Volume,
};
use clap::{Args, Subcommand};
use prost_types::FieldMask;

use crate::qualified::Qualified;
use crate::volume::spec::parse_key_value;
use crate::watch::WatchArgs;

/// Maximum number of warnings that `ashlar policy set` prints.
const WARNINGS_MAX: usize = 8;

/// Take snapshots or backups periodically
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum PolicyCommand {
    /// List policies
    List(ListArgs),
    /// Show a policy and the volumes that it covers
    Show(ExistingArgs),
    /// Create a policy, or change the settings that you name
    Set(Box<SetArgs>),
    /// Delete a policy, but not its snapshots or backups
    Delete(DeleteArgs),
}

/// Options of `ashlar policy list`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ListArgs {
    /// List only the policies that cover this volume
    volume: Option<String>,
    #[command(flatten)]
    watch: WatchArgs,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of commands that take an existing policy.
#[derive(Debug, Clone, Args)]
pub(crate) struct ExistingArgs {
    /// If a volume has several policies of this name, select the one that makes backups in this target
    #[arg(long, value_name = "TARGET")]
    target: Option<String>,
    /// If a volume has several policies of this name, select the one that takes snapshots
    #[arg(long, conflicts_with = "target")]
    snapshots: bool,
    #[command(flatten)]
    named: NamedArgs,
}

/// Options of `ashlar policy delete`.
#[derive(Debug, Clone, Args)]
pub(crate) struct DeleteArgs {
    /// Confirm that its volumes lose the policy
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    policy: ExistingArgs,
}

impl ExistingArgs {
    /// Returns the field `target` of a request.
    fn target(&self) -> Option<String> {
        match &self.target {
            Some(target) => Some(format!("backupTargets/{target}")),
            None => self.snapshots.then(String::new),
        }
    }
}

/// Options of commands that take one policy.
#[derive(Debug, Clone, Args)]
struct NamedArgs {
    /// Policy name, such as nightly, or VOLUME@NAME for a policy of one volume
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
    /// Time zone of --at and --cron, and of the days, weeks and months that are kept. Defaults to UTC
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Spread the volumes over this much time after each of the policy's times. Defaults to 10m
    #[arg(long, value_name = "TIME", value_parser = parse_interval)]
    window: Option<u32>,
    #[command(flatten)]
    retention: RetentionArgs,
    /// Snapshot the volumes that have the same value of this label at the same instant. '' ends that
    #[arg(long, value_name = "KEY")]
    group_by: Option<String>,
    /// Confirm that snapshots or backups are deleted, or that volumes lose a policy
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    named: NamedArgs,
}

#[derive(Debug, Clone, Args)]
#[group(multiple = false)]
struct ScopeArgs {
    /// Cover this volume, also after a rename. Repeatable
    #[arg(long = "volume", value_name = "VOLUME")]
    volumes: Vec<String>,
    /// Cover the volumes that have this label, now or later. If repeated, they must have all
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_key_value)]
    labels: Vec<(String, String)>,
    /// Cover all volumes, except those with the label policies=none
    #[arg(long)]
    default: bool,
}

impl ScopeArgs {
    fn is_given(&self) -> bool {
        !self.volumes.is_empty() || !self.labels.is_empty() || self.default
    }
}

#[derive(Debug, Clone, Args)]
#[group(multiple = false)]
struct ActionArgs {
    /// Make backups in this target
    #[arg(long, value_name = "TARGET")]
    target: Option<String>,
    /// Take snapshots
    #[arg(long)]
    snapshots: bool,
}

#[derive(Debug, Clone, Args)]
#[group(multiple = false)]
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
struct RetentionArgs {
    /// Keep this many of the newest. Without any --keep option, a new policy keeps a day's runs, up to 96, and 14 daily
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

/// Runs `ashlar policy`.
pub(crate) fn run(command: &PolicyCommand, format: Format) -> Outcome {
    match command {
        PolicyCommand::List(args) => args.watch.show(|| list(args, format)),
        PolicyCommand::Show(args) => {
            let NamedArgs { name, node } = &args.named;
            let request = GetPolicyRequest {
                name: format!("policies/{name}"),
                allow_stale: false,
                target: args.target(),
            };
            let found = node.call(&format!("getting policy {name}"), async |channel| {
                PolicyServiceClient::new(channel).get_policy(request).await
            })?;
            output::print(&format.render(found.get_ref(), render_one)?)
        }
        PolicyCommand::Set(args) => set(args),
        PolicyCommand::Delete(DeleteArgs { yes, policy }) => {
            let NamedArgs { name, node } = &policy.named;
            node.call_confirmed(&format!("deleting policy {name}"), *yes, async |channel, confirmation| {
                let request = DeletePolicyRequest {
                    name: format!("policies/{name}"),
                    target: policy.target(),
                    confirmation,
                };
                PolicyServiceClient::new(channel).delete_policy(request).await
            })?;
            output::print_success(&format!("policy {name} deleted; its snapshots or backups remain"))
        }
    }
}

/// Lists the policies that cover `volume`, or all if that is empty.
fn fetch_policies(node: &ApiArgs, volume: &str) -> Outcome<ListPoliciesResponse> {
    let request = ListPoliciesRequest { volume: volume.to_owned(), allow_stale: false };
    node.call("listing policies", async |channel| {
        Ok(PolicyServiceClient::new(channel).list_policies(request).await?.into_inner())
    })
}

fn list(args: &ListArgs, format: Format) -> Outcome<String> {
    format.render(&fetch_policies(&args.node, args.volume.as_deref().unwrap_or_default())?, render_list)
}

/// Returns a policy that has only its name, what it belongs to, and the volumes that it selects.
fn named_policy(name: &str, scope: ScopeArgs) -> Outcome<Policy> {
    let action = format!("setting policy {name}");
    if name.contains('@') {
        let Qualified { volume, name } = Qualified::parse(name)?;
        if scope.is_given() {
            return Err(Failure::usage(action, format!("it can cover only volume {volume}"))
                .hint("omit --volume, --label and --default"));
        }
        return Ok(Policy {
            display_name: name.to_owned(),
            owner_volume: volume.to_owned(),
            ..Policy::default()
        });
    }
    let (project, name) = name.split_once('/').unwrap_or(("", name));
    Ok(Policy {
        display_name: name.to_owned(),
        project: project.to_owned(),
        volumes: scope.volumes,
        labels: scope.labels.into_iter().collect(),
        cluster_default: scope.default,
        ..Policy::default()
    })
}

/// Returns the request for the options that are given.
fn set_request(args: SetArgs) -> Outcome<SetPolicyRequest> {
    let SetArgs { scope, action, timing, time_zone, window, retention, group_by, named, yes: _ } = args;
    let cron = timing.cron.or(timing.at);
    let RetentionArgs { keep, keep_daily, keep_weekly, keep_monthly } = retention;
    let fields = [
        ("volumes", scope.is_given()),
        ("target", action.target.is_some() || action.snapshots),
        ("interval_seconds", timing.every.is_some()),
        ("cron", cron.is_some()),
        ("time_zone", time_zone.is_some()),
        ("window_seconds", window.is_some()),
        ("keep.last", keep.is_some()),
        ("keep.daily", keep_daily.is_some()),
        ("keep.weekly", keep_weekly.is_some()),
        ("keep.monthly", keep_monthly.is_some()),
        ("group_by", group_by.is_some()),
    ];
    let paths =
        fields.into_iter().filter(|(_, is_given)| *is_given).map(|(path, _)| path.to_owned()).collect();
    let policy = Policy {
        target: action.target.map(|target| format!("backupTargets/{target}")).unwrap_or_default(),
        interval_seconds: timing.every.unwrap_or_default(),
        cron: cron.unwrap_or_default(),
        time_zone: time_zone.unwrap_or_default(),
        window_seconds: window,
        keep: requested_retention([keep, keep_daily, keep_weekly, keep_monthly]),
        group_by: group_by.unwrap_or_default(),
        ..named_policy(&named.name, scope)?
    };
    Ok(SetPolicyRequest {
        policy: Some(policy),
        update_mask: Some(FieldMask { paths }),
        confirmation: String::new(),
    })
}

fn set(args: &SetArgs) -> Outcome {
    let NamedArgs { name, node } = &args.named;
    let request = set_request(args.clone())?;
    let response =
        node.call_confirmed(&format!("setting policy {name}"), args.yes, async |channel, confirmation| {
            PolicyServiceClient::new(channel)
                .set_policy(SetPolicyRequest { confirmation, ..request.clone() })
                .await
        })?;
    let response = response.into_inner();
    let policy = response.policy.unwrap_or_default();
    let next = response.volumes.iter().filter_map(|volume| volume.next_time).min_by_key(|time| time.seconds);
    let mut summary = format!(
        "policy {name} set: covers {}, next run due at {}\nit runs {} and keeps {}",
        counted(policy.volume_count as usize, "volume"),
        format_time(next.or(policy.next_time)),
        describe::policy::timing(&policy),
        describe::policy::retention(&policy)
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

/// Returns lines that say which policies cover a volume under its new name, if there are any policies. People swap the
/// names of a volume and its restored copy, and expect the policies to stay with the name.
pub(crate) fn describe_coverage(node: &ApiArgs, volume: &Volume) -> String {
    // The change has succeeded, so a failure to list the policies is not an error.
    let fetch = |volume: &str| fetch_policies(node, volume).map(|all| all.policies).unwrap_or_default();
    let covering = fetch(&volume.uid);
    if covering.is_empty() && (volume.read_only || fetch("").is_empty()) {
        return String::new();
    }
    let mut text = String::new();
    if !covering.is_empty() {
        let names = Vec::from_iter(covering.iter().map(full_name)).join(", ");
        text += &format!("\npolicies follow a volume, not its name; it has {names}");
    }
    if covering.is_empty() && volume.spec().labels.get("policies").is_some_and(|value| value == "none") {
        let name = argument(volume);
        text += &format!(
            "\nwarning: no policy covers it; set one, or run `ashlar volume set {name} --remove-label policies`"
        );
    } else if let Some(gap) = describe::policy::gap(volume) {
        text += &format!("\nwarning: it is {gap}; see `ashlar policy list`");
    }
    text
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

/// Describes a policy in one line.
pub(crate) fn summarize(policy: &Policy) -> String {
    let mut parts = vec![describe::policy::action(policy), describe::policy::timing(policy)];
    parts.push(format!("keeps {}", describe::policy::retention(policy)));
    parts.push(format!("selects {}", describe::policy::scope(policy)));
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
        Column::Text("runs"),
        Column::Text("keeps"),
        Column::Number("volumes"),
        Column::Number("behind"),
        Column::Id("next window"),
    ]);
    for policy in &all.policies {
        rows.add_row([
            full_name(policy),
            describe::policy::scope(policy),
            describe::policy::action(policy),
            describe::policy::timing(policy),
            describe::policy::retention(policy),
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
    fn policy_either_belongs_to_a_volume_or_selects_volumes() {
        let none = ScopeArgs { volumes: Vec::new(), labels: Vec::new(), default: false };
        let default = ScopeArgs { default: true, ..none.clone() };
        let own = named_policy("shop/db@hourly", none).expect("name is valid");
        assert_eq!([own.owner_volume, own.project, own.display_name], ["shop/db", "", "hourly"]);
        let shared = named_policy("shop/hourly", default.clone()).expect("name is valid");
        assert_eq!([shared.owner_volume, shared.project, shared.display_name], ["", "shop", "hourly"]);
        assert!(named_policy("db@hourly", default).is_err());
    }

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
