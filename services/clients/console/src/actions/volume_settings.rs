//! Changes the replicas and the limits of a volume.
//!
//! The fields start empty, and only those that are filled in are sent. A form with the current values would undo what
//! another administrator has changed since it was opened.

use std::time::SystemTime;

use ashlar_client::describe::spec::settings;
use ashlar_client::requests::update_volume;
use ashlar_client::units::{format_bytes, format_count, parse_count, parse_size};
use ashlar_proto::v1::{IoLimits, Volume, VolumeSpec};
use tonic::Response;

use super::action::{Action, Done, Source};
use super::command::Command;
use super::form::{Choice, Field, Form};
use super::problem::Problem;
use super::projects::NamedVolume;
use super::values::Values;
use super::volumes::replica_choices;
use crate::context::Context;
use crate::view::Section;

/// The name of each field, its option, and its path in a `VolumeSpec`.
const SETTINGS: [(&str, &str, &str); 3] = [
    ("replicas", "--replicas", "replica_count"),
    ("iops", "--iops-limit", "io_limits.iops"),
    ("bandwidth", "--bandwidth-limit", "io_limits.bytes_per_second"),
];

pub(super) struct Edit {
    subject: NamedVolume,
}

fn limit_help(current: u64, format: fn(u64) -> String, example: &str) -> String {
    let current =
        if current == 0 { "unlimited".to_owned() } else { format!("{} per second", format(current)) };
    format!("Now {current}. Such as `{example}`, or `0` for no limit.")
}

impl Action for Edit {
    const SECTION: Section = Section::Volumes;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        Ok(Self { subject: NamedVolume::load(source, values).await? })
    }

    fn fields(&self, _now: SystemTime) -> Vec<Field> {
        let spec = self.subject.volume.spec();
        let limits = spec.io_limits.unwrap_or_default();
        let mut replicas = vec![Choice::new("", &format!("Unchanged ({})", spec.replica_count))];
        replicas.extend(replica_choices());
        vec![
            Field::select("replicas", "Replicas", replicas).with_help(
                "New replicas are built in the background. Surplus ones are deleted once the others are in sync.",
            ),
            Field::optional("iops", "IOPS limit").with_help(limit_help(limits.iops, format_count, "10k")),
            Field::optional("bandwidth", "Bandwidth limit")
                .with_help(limit_help(limits.bytes_per_second, format_bytes, "200M")),
        ]
    }

    fn form(&self, _cx: &Context, values: &Values) -> Form {
        let name = &self.subject.name;
        let mut command = Command::new("volume set").argument(name);
        for (field, option, _) in SETTINGS {
            command = command.option(option, values.get(field));
        }
        Form {
            title: format!("Change the replicas and limits of volume {name}"),
            parent: self.subject.link(),
            summary: "The volume stays available. A field that you leave empty keeps its setting.".to_owned(),
            status: None,
            confirmation: None,
            button: "Apply changes",
            command,
        }
    }

    async fn run(&self, cx: &Context, values: &Values) -> Result<Done, Problem> {
        let given = SETTINGS.iter().filter(|(field, ..)| !values.get(field).is_empty());
        let paths = Vec::from_iter(given.map(|(.., path)| *path));
        if paths.is_empty() {
            return Err(Problem::invalid("replicas", "Change at least one setting"));
        }
        let spec = VolumeSpec {
            replica_count: values.parse_optional("replicas", str::parse)?.unwrap_or_default(),
            io_limits: Some(IoLimits {
                iops: values.parse_optional("iops", parse_count)?.unwrap_or_default(),
                bytes_per_second: values.parse_optional("bandwidth", parse_size)?.unwrap_or_default(),
                ..IoLimits::default()
            }),
            ..VolumeSpec::default()
        };
        let desired =
            Volume { name: self.subject.volume.name.clone(), spec: Some(spec), ..Volume::default() };
        let updated = cx
            .call(|channel| async {
                update_volume(channel, desired, &paths, values.confirmation()).await.map(Response::new)
            })
            .await?;
        let mut changed = settings(updated.spec());
        changed.retain(|setting| paths.iter().any(|path| path.starts_with(setting.field)));
        let changed = Vec::from_iter(changed.into_iter().map(|setting| setting.text)).join(", ");
        Ok(Done::new(self.subject.url(), format!("Volume {} was changed: {changed}.", self.subject.name)))
    }
}
