//! Adds policies: for one volume, for the volumes with a label, or as the default.

use std::collections::HashMap;
use std::time::SystemTime;

use ashlar_client::describe::policy as describe;
use ashlar_client::display::{counted, parse_interval};
use ashlar_client::requests::requested_retention;
use ashlar_client::units::daily_cron;
use ashlar_proto::v1::policy_service_client::PolicyServiceClient;
use ashlar_proto::v1::{GetPolicyRequest, Policy, Retention, SetPolicyRequest};
use tonic::Code;

use super::action::{Action, Done, Source};
use super::backups::writable_targets;
use super::command::Command;
use super::form::{Choice, Field, Form, Link};
use super::problem::Problem;
use super::projects::NamedVolume;
use super::values::Values;
use crate::context::Context;
use crate::view::Section;

pub(super) struct Add {
    /// The volume that the policy belongs to, if the URL names one.
    owner: Option<NamedVolume>,
    targets: Vec<String>,
}

/// The syntax of the field `schedule`.
enum Timing {
    Daily,
    Interval,
    Cron,
}

impl Timing {
    fn of(text: &str) -> Self {
        // An interval can have spaces too, as in `1d 12h`.
        if text.contains(':') {
            Self::Daily
        } else if text.contains('*') || text.split_whitespace().count() >= 5 {
            Self::Cron
        } else {
            Self::Interval
        }
    }

    fn option(&self) -> &'static str {
        match self {
            Self::Daily => "--at",
            Self::Interval => "--every",
            Self::Cron => "--cron",
        }
    }
}

fn parse_label(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("Give the label as `KEY=VALUE`")?;
    Ok((key.to_owned(), value.to_owned()))
}

fn retention(values: &Values) -> Result<Option<Retention>, Problem> {
    let count =
        |field| values.parse_optional(field, |text| text.parse::<u32>().or(Err("Give a whole number")));
    let keep = requested_retention([
        count("keep")?,
        count("keep-daily")?,
        count("keep-weekly")?,
        count("keep-monthly")?,
    ]);
    if keep == Some(Retention::default()) {
        return Err(Problem::invalid("keep", "A policy must keep at least one snapshot or backup"));
    }
    Ok(keep)
}

impl Add {
    /// Spells the name of the policy for a command or a resource name.
    fn full_name(&self, name: &str) -> String {
        match &self.owner {
            Some(owner) => format!("{}@{name}", owner.name),
            None => name.to_owned(),
        }
    }

    fn policy(&self, values: &Values) -> Result<Policy, Problem> {
        let mut policy = Policy {
            display_name: values.snapshot_name("name")?.to_owned(),
            time_zone: values.get("zone").to_owned(),
            keep: retention(values)?,
            ..Policy::default()
        };
        if !values.get("target").is_empty() {
            policy.target = format!("backupTargets/{}", values.get("target"));
        }
        if let Some(owner) = &self.owner {
            policy.owner_volume.clone_from(&owner.volume.uid);
        } else {
            policy.labels = HashMap::from_iter(values.parse_optional("label", parse_label)?);
            policy.cluster_default = policy.labels.is_empty();
        }
        let schedule = values.get("schedule");
        let invalid = |error| Problem::invalid("schedule", error);
        match Timing::of(schedule) {
            Timing::Daily => policy.cron = daily_cron(schedule).map_err(invalid)?,
            // `2` could mean two o'clock.
            Timing::Interval if schedule.bytes().all(|byte| byte.is_ascii_digit()) => {
                return Err(Problem::invalid(
                    "schedule",
                    "Give a time such as `02:00`, or an interval such as `2h`",
                ));
            }
            Timing::Interval => policy.interval_seconds = parse_interval(schedule).map_err(invalid)?,
            Timing::Cron => schedule.clone_into(&mut policy.cron),
        }
        Ok(policy)
    }

    /// SetPolicy would replace a policy of the same name.
    async fn check_name(&self, cx: &Context, policy: &Policy) -> Result<(), Problem> {
        let name = self.full_name(&policy.display_name);
        let request = GetPolicyRequest {
            name: format!("policies/{name}"),
            allow_stale: false,
            target: self.owner.as_ref().map(|_| policy.target.clone()),
        };
        match cx.call(|channel| async { PolicyServiceClient::new(channel).get_policy(request).await }).await {
            Ok(_) => Err(Problem::name_taken(&format!("Policy {name}"))),
            Err(status) if status.code() == Code::NotFound => Ok(()),
            Err(status) => Err(Problem::Refused(status.message().to_owned())),
        }
    }
}

impl Action for Add {
    const SECTION: Section = Section::Backups;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        let owner = match values.get("volume") {
            "" => None,
            _ => Some(NamedVolume::load(source, values).await?),
        };
        let targets = writable_targets(source, owner.as_ref().map(|owner| &*owner.volume)).await?;
        Ok(Self { owner, targets })
    }

    fn fields(&self, _now: SystemTime) -> Vec<Field> {
        let mut choices =
            Vec::from_iter(self.targets.iter().map(|name| Choice::new(name, &format!("Backups to {name}"))));
        choices.push(Choice::new("", "Snapshots"));
        let mut target = Field::select("target", "Takes", choices);
        if self.targets.is_empty() {
            target =
                target.with_help("Snapshots are lost with the cluster. For backups, add a target first.");
        }
        let mut fields = vec![Field::required("name", "Name").with_default("nightly"), target];
        if self.owner.is_none() {
            fields.push(
                Field::optional("label", "Label of the volumes")
                    .with_help("Such as `tier=gold`. Without one, the policy covers all volumes."),
            );
        }
        fields.extend([
            Field::required("schedule", "Schedule").with_default("02:00").with_help(
                "A time of day such as `02:00`, an interval such as `4h`, or a cron expression such as `0 2 * * SUN`.",
            ),
            Field::required("zone", "Time zone").with_default("UTC").with_help("Such as `Europe/Berlin`."),
            Field::optional("keep", "Newest to keep").with_help(
                "Leave all four counts empty to keep all runs of a day, up to 96, and the last one of 14 days.",
            ),
            Field::optional("keep-daily", "Days to keep")
                .with_help("The last one of each day is kept. The same applies to weeks and months."),
            Field::optional("keep-weekly", "Weeks to keep"),
            Field::optional("keep-monthly", "Months to keep"),
        ]);
        fields
    }

    fn form(&self, _cx: &Context, values: &Values) -> Form {
        let mut command = Command::new("policy set").argument(&self.full_name(values.get_or("name", "NAME")));
        command = match (&self.owner, values.get("label")) {
            (Some(_), _) => command,
            (None, "") => command.flag("--default"),
            (None, label) => command.option("--label", label),
        };
        command = match values.get("target") {
            "" => command.flag("--snapshots"),
            target => command.option("--target", target),
        };
        let schedule = values.get_or("schedule", "TIME");
        command = command
            .option(Timing::of(schedule).option(), schedule)
            .option("--time-zone", values.get("zone"))
            .option("--keep", values.get("keep"))
            .option("--keep-daily", values.get("keep-daily"))
            .option("--keep-weekly", values.get("keep-weekly"))
            .option("--keep-monthly", values.get("keep-monthly"));
        let (title, parent, scope) = match &self.owner {
            Some(owner) => (format!("Add a policy for volume {}", owner.name), owner.link(), "this volume"),
            None => {
                ("Add a policy".to_owned(), Link::new("Backups", "/backups"), "present and future volumes")
            }
        };
        Form {
            title,
            parent,
            summary: format!(
                "The policy takes backups or snapshots of {scope} periodically. It deletes those of its own that none \
                 of its rules keeps."
            ),
            status: None,
            confirmation: None,
            button: "Add policy",
            command,
        }
    }

    async fn run(&self, cx: &Context, values: &Values) -> Result<Done, Problem> {
        let policy = self.policy(values)?;
        self.check_name(cx, &policy).await?;
        let request =
            SetPolicyRequest { policy: Some(policy), update_mask: None, confirmation: values.confirmation() };
        let added =
            cx.call(|channel| async { PolicyServiceClient::new(channel).set_policy(request).await }).await?;
        let policy = added.policy.unwrap_or_default();
        let mut message = format!(
            "Policy {} was added. It covers {}, runs {} and keeps {}.",
            describe::full_name(&policy),
            counted(policy.volume_count as usize, "volume"),
            describe::timing(&policy),
            describe::retention(&policy)
        );
        let blocked =
            added.volumes.iter().find_map(|volume| Some((&volume.volume, volume.condition.as_ref()?)));
        if let Some((volume, condition)) = blocked {
            message += &format!(" Warning for volume {volume}: {}.", condition.cause);
        }
        Ok(Done::new("/backups".to_owned(), message))
    }
}
