//! Creates, resizes, deletes and undeletes volumes.

use std::time::{Duration, SystemTime};

use ashlar_client::describe::volume::lost_reservation;
use ashlar_client::display::{format_interval, format_time, host_name};
use ashlar_client::requests::update_volume;
use ashlar_client::units::format_bytes;
use ashlar_proto::project::DEFAULT_PROJECT;
use ashlar_proto::v1::trash_service_client::TrashServiceClient;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{
    CreateVolumeRequest, DeleteVolumeRequest, TrashSettings, TrashedVolume, UndeleteVolumeRequest, Volume,
    VolumeHealth, VolumeSpec,
};
use tokio::time::{sleep, timeout};
use tonic::Response;

use super::action::{Action, Done, Source};
use super::command::Command;
use super::form::{Choice, Confirmation, Field, Form, Link};
use super::problem::Problem;
use super::projects::{NamedVolume, Projects};
use super::values::Values;
use crate::cluster::query;
use crate::context::Context;
use crate::view::{Section, capitalize, url};

const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

const OPEN_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Gives the primary time to open a volume, whose page would otherwise begin with a critical condition.
pub(super) async fn wait_until_open(cx: &Context, uid: &str) {
    let opened = async {
        loop {
            let volume = cx.read(query::Volume { uid: uid.to_owned() }).await;
            if volume.value().is_none_or(|volume| volume.health() != VolumeHealth::Unavailable) {
                return;
            }
            sleep(OPEN_POLL_INTERVAL).await;
        }
    };
    // The action has succeeded either way, and the page explains why the volume is still unavailable.
    timeout(OPEN_TIMEOUT, opened).await.ok();
}

pub(super) fn replica_choices() -> Vec<Choice> {
    vec![
        Choice::new("1", "1: no redundancy"),
        Choice::new("2", "2: one can be lost"),
        Choice::new("3", "3: two can be lost"),
    ]
}

pub(super) struct Create {
    projects: Projects,
}

impl Action for Create {
    const SECTION: Section = Section::Volumes;

    async fn load(source: &mut Source<'_>, _values: &Values) -> Result<Self, Problem> {
        Ok(Self { projects: Projects::load(source).await? })
    }

    fn fields(&self, _now: SystemTime) -> Vec<Field> {
        let mut fields = self.projects.fields(DEFAULT_PROJECT);
        fields.extend([
            Field::required("size", "Size").with_help("Such as `500M`, `10G` or `1.5T`. It can grow later."),
            Field::select("replicas", "Replicas", replica_choices()).with_default("2"),
            Field::optional("class", "Pool class").with_help("Only use pools of this class."),
        ]);
        fields
    }

    fn form(&self, _cx: &Context, values: &Values) -> Form {
        Form {
            title: "Create a volume".to_owned(),
            parent: Link::new("Volumes", "/volumes"),
            summary:
                "Device space is allocated on first write. No host has access until you attach the volume."
                    .to_owned(),
            status: None,
            confirmation: None,
            button: "Create volume",
            command: Command::new("volume create")
                .argument(&self.projects.new_name_argument(values))
                .option("--size", values.get_or("size", "SIZE"))
                .option("--replicas", values.get("replicas"))
                .option("--class", values.get("class")),
        }
    }

    async fn run(&self, cx: &Context, values: &Values) -> Result<Done, Problem> {
        let name = self.projects.new_name(values)?;
        let request = CreateVolumeRequest {
            display_name: name.clone(),
            size_bytes: values.size_bytes("size")?,
            spec: Some(VolumeSpec {
                replica_count: values
                    .get("replicas")
                    .parse()
                    .map_err(|error| Problem::invalid("replicas", error))?,
                class: values.get("class").to_owned(),
                ..VolumeSpec::default()
            }),
            ..CreateVolumeRequest::default()
        };
        let created = cx
            .call(|channel| async { VolumeServiceClient::new(channel).create_volume(request).await })
            .await?;
        let volume = created.volume.unwrap_or_default();
        Ok(Done::new(url::volume(&volume.uid), format!("Volume {name} was created.")))
    }
}

pub(super) struct Resize {
    subject: NamedVolume,
}

impl Action for Resize {
    const SECTION: Section = Section::Volumes;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        Ok(Self { subject: NamedVolume::load(source, values).await? })
    }

    /// The field starts empty: a rounded size would grow the volume by accident.
    fn fields(&self, _now: SystemTime) -> Vec<Field> {
        let current = format_bytes(self.subject.volume.size_bytes);
        let help = format!("The volume has {current} now. Give a unit, as in `500M`, `10G` or `1.5T`.");
        vec![Field::required("size", "New size").with_help(help)]
    }

    fn form(&self, _cx: &Context, values: &Values) -> Form {
        let name = &self.subject.name;
        Form {
            title: format!("Resize volume {name}"),
            parent: self.subject.link(),
            summary:
                "A volume can grow while it is in use, but can never shrink. Afterward, grow the file system \
                      on its host."
                    .to_owned(),
            status: None,
            confirmation: None,
            button: "Resize volume",
            command: Command::new("volume resize").argument(name).argument(values.get_or("size", "SIZE")),
        }
    }

    async fn run(&self, cx: &Context, values: &Values) -> Result<Done, Problem> {
        let NamedVolume { volume, name, .. } = &self.subject;
        let size_bytes = values.size_bytes("size")?;
        if size_bytes < volume.size_bytes {
            let current = format_bytes(volume.size_bytes);
            return Err(Problem::invalid(
                "size",
                format!("A volume cannot shrink, and this one has {current}"),
            ));
        }
        let desired = Volume { name: volume.name.clone(), size_bytes, ..Volume::default() };
        let resized = cx
            .call(|channel| async {
                update_volume(channel, desired, &["size_bytes"], values.confirmation())
                    .await
                    .map(Response::new)
            })
            .await?;
        let message = format!("Volume {name} was resized to {}.", format_bytes(resized.size_bytes));
        Ok(Done::new(self.subject.url(), message))
    }
}

pub(super) struct Delete {
    subject: NamedVolume,
    consequences: Vec<String>,
}

impl Action for Delete {
    const SECTION: Section = Section::Volumes;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        let subject = NamedVolume::load(source, values).await?;
        let trash = source.require(query::Trash).await?.settings.unwrap_or_default();
        let consequences = deletion_consequences(&subject.volume, &subject.name, trash);
        Ok(Self { subject, consequences })
    }

    fn form(&self, _cx: &Context, _values: &Values) -> Form {
        let name = &self.subject.name;
        Form {
            title: format!("Delete volume {name}"),
            parent: self.subject.link(),
            summary: "This deletes the volume itself. Its clones, backups and manual snapshots remain."
                .to_owned(),
            status: None,
            confirmation: Some(Confirmation {
                consequences: self.consequences.clone(),
                subject: "the name of the volume",
                expected: name.clone(),
            }),
            button: "Delete volume",
            command: Command::new("volume delete").argument(name).flag("--yes"),
        }
    }

    async fn run(&self, cx: &Context, _values: &Values) -> Result<Done, Problem> {
        let NamedVolume { volume, name, .. } = &self.subject;
        let request = DeleteVolumeRequest { name: volume.name.clone(), force: false, purge: false };
        let deleted = cx
            .call(|channel| async { VolumeServiceClient::new(channel).delete_volume(request).await })
            .await?;
        if deleted.trashed_as.is_empty() {
            let message = format!("Volume {name} was deleted permanently.");
            return Ok(Done::new("/volumes".to_owned(), message));
        }
        // The primary opens a volume again when it enters the trash.
        wait_until_open(cx, &volume.uid).await;
        Ok(Done::new("/trash".to_owned(), format!("Volume {name} was moved to the trash.")))
    }
}

fn deletion_consequences(volume: &Volume, name: &str, trash: TrashSettings) -> Vec<String> {
    let what = format!("Volume `{name}` ({})", format_bytes(volume.size_bytes));
    let mut consequences = vec![if volume.population.is_some() {
        format!(
            "{what} is deleted permanently, because it is a standby or is still being imported or restored."
        )
    } else if trash.retention_seconds == 0 {
        format!("{what} is deleted permanently, because the trash is turned off.")
    } else {
        format!(
            "{what} moves to the trash. Its data is destroyed after {}, or after {} if the space is needed. \
             Until then, you can undelete it.",
            format_interval(trash.retention_seconds),
            format_interval(trash.minimum_seconds)
        )
    }];
    if volume.spec().delete_protection {
        consequences.push(format!(
            "The deletion will be refused until you run `ashlar volume set {name} --unprotect`."
        ));
    }
    if !volume.connected_host_nqns.is_empty() {
        let hosts = list_hosts(&volume.connected_host_nqns);
        consequences.push(format!("The deletion will be refused while these hosts are connected: {hosts}."));
    } else if !volume.host_nqns.is_empty() {
        consequences.push(format!("These hosts lose their access: {}.", list_hosts(&volume.host_nqns)));
    }
    if let Some(claim) = volume.spec().labels.get("pvc-name") {
        consequences.push(format!("The Kubernetes claim `{claim}` loses its volume."));
    }
    consequences
}

/// Lists hosts in a stable order.
pub(super) fn list_hosts(nqns: &[String]) -> String {
    let mut names = Vec::from_iter(nqns.iter().map(|nqn| format!("`{}`", host_name(nqn))));
    names.sort();
    names.join(", ")
}

pub(super) struct Undelete {
    volume: TrashedVolume,
    projects: Projects,
}

impl Action for Undelete {
    const SECTION: Section = Section::Volumes;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        let uid = values.identifier("volume")?;
        let trash = source.require(query::Trash).await?;
        let Some(volume) = trash.volumes.iter().find(|volume| volume.uid == uid) else {
            return Err(Problem::NotFound(format!("There is no volume with the ID {uid} in the trash")));
        };
        Ok(Self { volume: volume.clone(), projects: Projects::load(source).await? })
    }

    fn fields(&self, _now: SystemTime) -> Vec<Field> {
        let field = Field::required("name", "Name").with_default(&self.volume.former_name);
        vec![field.with_help("Change it if another volume has taken the name.")]
    }

    fn form(&self, _cx: &Context, values: &Values) -> Form {
        let volume = &self.volume;
        let new_name = values.get("name");
        let mut summary = format!(
            "The volume was deleted at {}. It returns with its data, settings and policies, but has to be attached \
             again.",
            format_time(volume.delete_time)
        );
        if !volume.claim.is_empty() {
            summary += " Only the command prints the manifests that bind its Kubernetes claim again.";
        }
        Form {
            title: format!("Undelete volume {}", self.projects.spell(&volume.project, &volume.former_name)),
            parent: Link::new("Trash", "/trash"),
            summary,
            status: None,
            confirmation: None,
            button: "Undelete volume",
            command: Command::new("volume undelete")
                .argument(&self.projects.spell(&volume.project, &volume.display_name))
                .option("--name", if new_name == volume.former_name { "" } else { new_name }),
        }
    }

    async fn run(&self, cx: &Context, values: &Values) -> Result<Done, Problem> {
        let name = values.volume_name("name")?;
        let request = UndeleteVolumeRequest {
            name: self.volume.name.clone(),
            display_name: name.to_owned(),
            confirmation: values.confirmation(),
        };
        let response = cx
            .call(|channel| async { TrashServiceClient::new(channel).undelete_volume(request).await })
            .await?;
        wait_until_open(cx, &self.volume.uid).await;
        let name = self.projects.spell(&self.volume.project, name);
        let mut message = format!("Volume {name} was undeleted.");
        if response.became_thin {
            message += &format!(" {}.", capitalize(&lost_reservation(&name)));
        }
        Ok(Done::new(url::volume(&self.volume.uid), message))
    }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::VolumePopulation;

    use super::*;

    fn consequences(volume: &Volume, retention_seconds: u32) -> String {
        deletion_consequences(volume, "db", TrashSettings { retention_seconds, minimum_seconds: 3600 })
            .join(" ")
    }

    #[test]
    fn deletion_promises_the_trash_only_if_it_applies() {
        assert!(consequences(&Volume::default(), 7200).contains("destroyed after 2h"));
        assert!(consequences(&Volume::default(), 0).contains("deleted permanently"));
        let standby = Volume { population: Some(VolumePopulation::default()), ..Volume::default() };
        assert!(consequences(&standby, 7200).contains("deleted permanently"));
    }

    #[test]
    fn deletion_names_the_connected_hosts() {
        let connected_host_nqns = vec!["nqn.2014-08.org.example:web".to_owned()];
        let text = consequences(&Volume { connected_host_nqns, ..Volume::default() }, 60);
        assert!(text.contains("are connected") && text.contains("web"), "{text}");
    }
}
