//! Takes, clones and deletes snapshots, and reverts volumes to them.

use std::time::SystemTime;

use ashlar_client::display::format_time;
use ashlar_proto::v1::snapshot_service_client::SnapshotServiceClient;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{
    CloneVolumeRequest, CreateSnapshotRequest, CreateVolumeRequest, DeleteSnapshotRequest,
    RevertVolumeRequest, Snapshot, SnapshotState, Volume,
};

use super::action::{Action, Done, Source};
use super::command::Command;
use super::form::{Choice, Confirmation, Field, Form};
use super::problem::Problem;
use super::projects::NamedVolume;
use super::values::Values;
use super::volumes::{list_hosts, wait_until_open};
use crate::cluster::query;
use crate::context::Context;
use crate::view::{Section, url};

/// Starts the name of a snapshot from which backups are made. Users cannot choose such a name.
const BACKUP_PREFIX: &str = "backup:";

/// The field for the name of a new snapshot or backup, which suggests one from the time in UTC.
pub(super) fn name_field(now: SystemTime) -> Field {
    let time = jiff::Timestamp::try_from(now).unwrap_or_default();
    Field::required("name", "Name")
        .with_default(&time.strftime("manual-%Y%m%d-%H%M%S").to_string())
        .with_help("Letters, digits, `-`, `_` and `.`")
}

/// Returns the usable snapshots of a volume, oldest first.
async fn ready_snapshots(source: &mut Source<'_>, volume: &Volume) -> Result<Vec<Snapshot>, Problem> {
    let all = source.require(query::Snapshots { volume: volume.uid.clone() }).await?;
    let mut ready = Vec::from_iter(all.iter().filter(|each| each.state() == SnapshotState::Ready).cloned());
    ready.sort_by_key(|snapshot| snapshot.create_time.map(|time| (time.seconds, time.nanos)));
    Ok(ready)
}

fn find_snapshot(subject: &NamedVolume, snapshots: &[Snapshot], uid: &str) -> Result<Snapshot, Problem> {
    let found = snapshots.iter().find(|snapshot| snapshot.uid == uid).cloned();
    found.ok_or_else(|| {
        Problem::NotFound(format!("Volume {} has no snapshot with the ID {uid}", subject.name))
    })
}

pub(super) struct Create {
    subject: NamedVolume,
}

impl Action for Create {
    const SECTION: Section = Section::Volumes;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        Ok(Self { subject: NamedVolume::load(source, values).await? })
    }

    fn fields(&self, now: SystemTime) -> Vec<Field> {
        vec![name_field(now)]
    }

    fn form(&self, _cx: &Context, values: &Values) -> Form {
        let volume = &self.subject.name;
        Form {
            title: format!("Take a snapshot of volume {volume}"),
            parent: self.subject.link(),
            summary:
                "A snapshot is crash-consistent, and copies no data. It is stored with the volume, so it is \
                      not a backup."
                    .to_owned(),
            status: None,
            confirmation: None,
            button: "Take snapshot",
            command: Command::new("snapshot create")
                .argument(&format!("{volume}@{}", values.get_or("name", "NAME"))),
        }
    }

    async fn run(&self, cx: &Context, values: &Values) -> Result<Done, Problem> {
        let name = values.snapshot_name("name")?;
        let request = CreateSnapshotRequest {
            display_name: name.to_owned(),
            volumes: vec![self.subject.volume.name.clone()],
        };
        let created = cx
            .call(|channel| async { SnapshotServiceClient::new(channel).create_snapshot(request).await })
            .await?;
        let snapshot = format!("Snapshot {}@{name}", self.subject.name);
        if created.already_existed {
            let time = format_time(created.snapshots.first().and_then(|existing| existing.create_time));
            return Err(Problem::invalid(
                "name",
                format!("{snapshot} already exists; it was taken at {time}"),
            ));
        }
        Ok(Done::new(self.subject.url(), format!("{snapshot} was taken.")))
    }
}

pub(super) struct CreateClone {
    subject: NamedVolume,
    snapshots: Vec<Snapshot>,
}

impl CreateClone {
    fn chosen_snapshot(&self, values: &Values) -> Option<&Snapshot> {
        self.snapshots.iter().find(|snapshot| snapshot.uid == values.get("snapshot"))
    }
}

impl Action for CreateClone {
    const SECTION: Section = Section::Volumes;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        let subject = NamedVolume::load(source, values).await?;
        let snapshots = ready_snapshots(source, &subject.volume).await?;
        Ok(Self { subject, snapshots })
    }

    fn fields(&self, _now: SystemTime) -> Vec<Field> {
        let mut sources = vec![Choice::new("", "The current contents")];
        for snapshot in self.snapshots.iter().rev() {
            let label = format!("Snapshot {} ({})", snapshot.display_name, format_time(snapshot.create_time));
            sources.push(Choice::new(&snapshot.uid, &label));
        }
        let mut fields = self.subject.projects.fields_of_copy(&self.subject.volume.project);
        fields.push(Field::select("snapshot", "Source", sources));
        fields
    }

    fn form(&self, _cx: &Context, values: &Values) -> Form {
        let volume = &self.subject.name;
        let source = match self.chosen_snapshot(values) {
            Some(snapshot) => format!("{volume}@{}", snapshot.display_name),
            None if values.get("snapshot").is_empty() => volume.clone(),
            None => format!("{volume}@SNAPSHOT"),
        };
        Form {
            title: format!("Clone volume {volume}"),
            parent: self.subject.link(),
            summary: "A clone is a new, writable volume that shares its initial data with the source. Writes to one \
                      do not affect the other."
                .to_owned(),
            status: None,
            confirmation: None,
            button: "Create clone",
            command: Command::new("volume clone")
                .argument(&source)
                .argument(&self.subject.projects.new_name_argument(values)),
        }
    }

    async fn run(&self, cx: &Context, values: &Values) -> Result<Done, Problem> {
        let name = self.subject.projects.new_name(values)?;
        let source =
            self.chosen_snapshot(values).map_or(&self.subject.volume.name, |snapshot| &snapshot.name);
        let request = CloneVolumeRequest {
            source: source.clone(),
            volume: Some(CreateVolumeRequest {
                display_name: name.clone(),
                ..CreateVolumeRequest::default()
            }),
            read_only: false,
        };
        let created = cx
            .call(|channel| async { VolumeServiceClient::new(channel).clone_volume(request).await })
            .await?;
        if created.already_existed {
            return Err(Problem::invalid(
                "name",
                format!("Volume {name} already exists; choose another name"),
            ));
        }
        let volume = created.volume.unwrap_or_default();
        wait_until_open(cx, &volume.uid).await;
        Ok(Done::new(url::volume(&volume.uid), format!("Clone {name} was created.")))
    }
}

pub(super) struct Revert {
    subject: NamedVolume,
    snapshot: Snapshot,
    newest: Snapshot,
}

impl Action for Revert {
    const SECTION: Section = Section::Volumes;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        let uid = values.identifier("snapshot")?;
        let subject = NamedVolume::load(source, values).await?;
        let snapshots = ready_snapshots(source, &subject.volume).await?;
        let snapshot = find_snapshot(&subject, &snapshots, &uid)?;
        let newest = snapshots.last().unwrap_or(&snapshot).clone();
        Ok(Self { subject, snapshot, newest })
    }

    fn form(&self, _cx: &Context, _values: &Values) -> Form {
        let name = &self.subject.name;
        let snapshot = &self.snapshot.display_name;
        Form {
            title: format!("Revert volume {name} to snapshot {snapshot}"),
            parent: self.subject.link(),
            summary:
                "The volume keeps its size, its settings and all its snapshots. To keep its current contents \
                      too, take a snapshot first."
                    .to_owned(),
            status: None,
            confirmation: Some(Confirmation {
                consequences: self.consequences(),
                subject: "the name of the volume",
                expected: name.clone(),
            }),
            button: "Revert volume",
            command: Command::new("volume revert")
                .argument(&format!("{name}@{snapshot}"))
                .flag("--yes")
                .flag("--no-wait"),
        }
    }

    async fn run(&self, cx: &Context, _values: &Values) -> Result<Done, Problem> {
        let request = RevertVolumeRequest {
            name: self.subject.volume.name.clone(),
            snapshot: self.snapshot.uid.clone(),
        };
        cx.call(|channel| async { VolumeServiceClient::new(channel).revert_volume(request).await }).await?;
        let message = format!(
            "The revert of volume {} to snapshot {} has started.",
            self.subject.name, self.snapshot.display_name
        );
        Ok(Done::new(self.subject.url(), message))
    }
}

impl Revert {
    fn consequences(&self) -> Vec<String> {
        let NamedVolume { volume, name, .. } = &self.subject;
        let mut consequences = vec![
            format!(
                "Volume `{name}` returns to its contents of {}, when snapshot `{}` was taken.",
                format_time(self.snapshot.create_time),
                self.snapshot.display_name
            ),
            format!(
                "All writes since {}, the time of its newest snapshot `{}`, are lost permanently.",
                format_time(self.newest.create_time),
                self.newest.display_name
            ),
        ];
        if volume.allow_any_host {
            consequences.push("The revert will be refused while any host is allowed to connect.".to_owned());
        } else if !volume.host_nqns.is_empty() {
            consequences.push(format!(
                "The revert will be refused while these hosts have access: {}. Run `ashlar volume detach` or \
                 `ashlar volume revoke` first.",
                list_hosts(&volume.host_nqns)
            ));
        }
        consequences
    }
}

pub(super) struct Delete {
    subject: NamedVolume,
    snapshot: Snapshot,
}

impl Delete {
    fn full_name(&self) -> String {
        format!("{}@{}", self.subject.name, self.snapshot.display_name)
    }

    fn consequences(&self) -> Vec<String> {
        let snapshot = &self.snapshot;
        let mut consequences = vec![format!(
            "Snapshot `{}` of {} is deleted permanently. It does not go to the trash.",
            self.full_name(),
            format_time(snapshot.create_time)
        )];
        if snapshot.display_name.starts_with(BACKUP_PREFIX) {
            consequences.push(
                "Backups are made from it. One that is still being uploaded fails, and the next one is full."
                    .to_owned(),
            );
        }
        if snapshot.group_size > 1 {
            consequences.push(
                "It was taken together with snapshots of other volumes. Those remain, but the group is incomplete."
                    .to_owned(),
            );
        }
        if !snapshot.clones.is_empty() {
            consequences.push(format!(
                "These clones keep their data, so the space that they share with it is not freed: {}.",
                snapshot.clones.join(", ")
            ));
        }
        consequences
    }
}

impl Action for Delete {
    const SECTION: Section = Section::Volumes;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        let uid = values.identifier("snapshot")?;
        let subject = NamedVolume::load(source, values).await?;
        let snapshots = ready_snapshots(source, &subject.volume).await?;
        let snapshot = find_snapshot(&subject, &snapshots, &uid)?;
        Ok(Self { subject, snapshot })
    }

    fn form(&self, _cx: &Context, _values: &Values) -> Form {
        Form {
            title: format!("Delete snapshot {}", self.full_name()),
            parent: self.subject.link(),
            summary: "The volume, its other snapshots and its complete backups do not change. Space is freed in the \
                      background."
                .to_owned(),
            status: None,
            confirmation: Some(Confirmation {
                consequences: self.consequences(),
                subject: "the name of the snapshot",
                expected: self.snapshot.display_name.clone(),
            }),
            button: "Delete snapshot",
            command: Command::new("snapshot delete").argument(&self.full_name()).flag("--yes"),
        }
    }

    async fn run(&self, cx: &Context, _values: &Values) -> Result<Done, Problem> {
        let request = DeleteSnapshotRequest { name: self.snapshot.name.clone() };
        cx.call(|channel| async { SnapshotServiceClient::new(channel).delete_snapshot(request).await })
            .await?;
        Ok(Done::new(self.subject.url(), format!("Snapshot {} was deleted.", self.full_name())))
    }
}
