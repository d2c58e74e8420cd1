//! Backs up volumes, restores backups as new volumes, and deletes backups.

use std::sync::Arc;
use std::time::SystemTime;

use ashlar_client::display::format_time;
use ashlar_client::units::format_bytes;
use ashlar_proto::v1::backup_service_client::BackupServiceClient;
use ashlar_proto::v1::{
    Backup, BackupState, CreateBackupRequest, CreateVolumeRequest, DeleteBackupRequest, ListBackupsResponse,
    RestoreBackupRequest, Volume,
};
use maud::{Html, html};

use super::action::{Action, Done, Source};
use super::command::Command;
use super::form::{Choice, Confirmation, Field, Form, Link};
use super::problem::Problem;
use super::projects::{NamedVolume, Projects};
use super::snapshots::name_field;
use super::values::Values;
use super::volumes::wait_until_open;
use crate::cluster::{Reading, query};
use crate::context::Context;
use crate::view::{self, Section, Tone, url};

/// Returns the names of the targets that accept backups of `volume`, or of any volume.
pub(super) async fn writable_targets(
    source: &mut Source<'_>,
    volume: Option<&Volume>,
) -> Result<Vec<String>, Problem> {
    let mut names = Vec::new();
    for target in source.require(query::BackupTargets).await?.iter() {
        let admits_project = target.projects.is_empty()
            || volume.is_none_or(|volume| target.projects.contains(&volume.project));
        if admits_project && !target.read_only {
            names.push(target.display_name.clone());
        }
    }
    Ok(names)
}

pub(super) struct Create {
    subject: NamedVolume,
    /// The names of the targets that accept backups of the volume.
    targets: Vec<String>,
}

impl Action for Create {
    const SECTION: Section = Section::Volumes;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        let subject = NamedVolume::load(source, values).await?;
        let targets = writable_targets(source, Some(&subject.volume)).await?;
        Ok(Self { subject, targets })
    }

    fn fields(&self, now: SystemTime) -> Vec<Field> {
        let choices = self.targets.iter().map(|name| Choice::new(name, name)).collect();
        let mut target = Field::select("target", "Target", choices);
        if self.targets.is_empty() {
            target = target
                .with_help("No target accepts backups of this volume. Add one on the page of backups first.");
        }
        vec![name_field(now), target]
    }

    fn form(&self, _cx: &Context, values: &Values) -> Form {
        let volume = &self.subject.name;
        Form {
            title: format!("Back up volume {volume}"),
            parent: self.subject.link(),
            summary:
                "This takes a snapshot and uploads it in the background. Only the blocks that have changed \
                      since the last backup are uploaded."
                    .to_owned(),
            status: None,
            confirmation: None,
            button: "Start backup",
            command: Command::new("backup create")
                .argument(&format!("{volume}@{}", values.get_or("name", "NAME")))
                .option("--target", values.get_or("target", "TARGET"))
                .flag("--no-wait"),
        }
    }

    async fn run(&self, cx: &Context, values: &Values) -> Result<Done, Problem> {
        let name = values.snapshot_name("name")?;
        let request = CreateBackupRequest {
            target: format!("backupTargets/{}", values.get("target")),
            display_name: name.to_owned(),
            volumes: vec![self.subject.volume.name.clone()],
            ..CreateBackupRequest::default()
        };
        let created = cx
            .call(|channel| async { BackupServiceClient::new(channel).create_backup(request).await })
            .await?;
        let backup = format!("Backup {}@{name}", self.subject.name);
        if created.already_existed {
            let time = format_time(created.backups.first().and_then(|existing| existing.create_time));
            return Err(Problem::invalid("name", format!("{backup} already exists; it was taken at {time}")));
        }
        Ok(Done::new(self.subject.url(), format!("{backup} has started.")))
    }
}

pub(super) struct Restore {
    backup: Arc<Backup>,
    projects: Projects,
}

impl Action for Restore {
    const SECTION: Section = Section::Backups;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        let backup = source.require(query::Backup { name: values.identifier("backup")? }).await?;
        Ok(Self { backup, projects: Projects::load(source).await? })
    }

    fn fields(&self, _now: SystemTime) -> Vec<Field> {
        let mut replicas = vec![Choice::new("", "As many as the original")];
        replicas.extend(["1", "2", "3"].map(|count| Choice::new(count, count)));
        let mut fields = self.projects.fields_of_copy(&self.backup.project);
        fields.push(Field::select("replicas", "Replicas", replicas));
        fields
    }

    fn form(&self, _cx: &Context, values: &Values) -> Form {
        let backup = &self.backup;
        Form {
            title: format!("Restore backup {}@{}", backup.volume, backup.display_name),
            parent: Link::new("Backups", "/backups"),
            summary: format!(
                "This creates a new volume of {} with the contents of {}, and changes no existing one. Hosts can \
                 connect once {} have been downloaded from target `{}`.",
                format_bytes(backup.size_bytes),
                format_time(backup.create_time),
                format_bytes(backup.restore_bytes),
                backup.target
            ),
            status: None,
            confirmation: None,
            button: "Restore as a new volume",
            // Several volumes can have had the same name, so `VOLUME@NAME` may be ambiguous.
            command: Command::new("backup restore")
                .argument(&backup.uid)
                .argument(&self.projects.new_name_argument(values))
                .option("--target", &backup.target)
                .option("--replicas", values.get("replicas"))
                .flag("--no-wait"),
        }
    }

    async fn run(&self, cx: &Context, values: &Values) -> Result<Done, Problem> {
        let name = self.projects.new_name(values)?;
        let mut volume = CreateVolumeRequest { display_name: name.clone(), ..CreateVolumeRequest::default() };
        if let Ok(count) = values.get("replicas").parse() {
            volume.spec_mut().replica_count = count;
        }
        let request = RestoreBackupRequest {
            source: self.backup.name.clone(),
            volume: Some(volume),
            ..RestoreBackupRequest::default()
        };
        let started = cx
            .call(|channel| async { BackupServiceClient::new(channel).restore_backup(request).await })
            .await?;
        let uid = started.volume.unwrap_or_default().uid;
        wait_until_open(cx, &uid).await;
        let url = url::volume(&uid);
        Ok(Done::new(url, format!("The restore to volume {name} has started.")))
    }
}

pub(super) struct Delete {
    backup: Arc<Backup>,
    /// `VOLUME@NAME`.
    name: String,
    own_backups: Reading<ListBackupsResponse>,
}

impl Delete {
    fn status(&self) -> Html {
        view::reading(&self.own_backups, "other backups", |own, _| {
            let is_alternative = |other: &Backup| {
                other.volume_uid == self.backup.volume_uid
                    && other.name != self.backup.name
                    && other.state() == BackupState::Complete
            };
            html! {
                @if own.next_page_token.is_empty() && !own.backups.iter().any(is_alternative) {
                    (view::callout(Tone::Warning, html! { "The cluster has no other complete backup of this volume." }))
                }
            }
        })
    }
}

impl Action for Delete {
    const SECTION: Section = Section::Backups;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        let backup = source.require(query::Backup { name: values.identifier("backup")? }).await?;
        let volume = Projects::load(source).await?.spell(&backup.project, &backup.volume);
        let name = format!("{volume}@{}", backup.display_name);
        Ok(Self { backup, name, own_backups: source.optional(query::OwnBackups).await })
    }

    fn form(&self, _cx: &Context, _values: &Values) -> Form {
        let backup = &self.backup;
        let mut consequences = vec![format!(
            "Backup `{}` of {} is deleted permanently from target `{}`.",
            self.name,
            format_time(backup.create_time),
            backup.target
        )];
        if backup.state() == BackupState::Pending {
            consequences.push("Its upload is canceled.".to_owned());
        }
        if backup.group_size > 1 {
            consequences.push(
                "It was made together with backups of other volumes. Those remain, but the group is incomplete."
                    .to_owned(),
            );
        }
        Form {
            title: format!("Delete backup {}", self.name),
            parent: Link::new("Backups", "/backups"),
            summary:
                "Other backups are not affected, including later ones. The data that none of them needs is \
                      deleted in the background."
                    .to_owned(),
            status: Some(self.status()),
            confirmation: Some(Confirmation {
                consequences,
                subject: "the name of the backup",
                expected: backup.display_name.clone(),
            }),
            button: "Delete backup",
            command: Command::new("backup delete")
                .argument(&backup.uid)
                .option("--target", &backup.target)
                .flag("--yes"),
        }
    }

    async fn run(&self, cx: &Context, _values: &Values) -> Result<Done, Problem> {
        let request = DeleteBackupRequest { name: self.backup.name.clone() };
        cx.call(|channel| async { BackupServiceClient::new(channel).delete_backup(request).await }).await?;
        Ok(Done::new("/backups".to_owned(), format!("Backup {} was deleted.", self.name)))
    }
}
