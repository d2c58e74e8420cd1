//! Gives hosts access to a volume, and takes it away.
//!
//! A host with the `ashlar` command gets a credential, which lists the volumes that it may attach. A host that has only
//! nvme-cli is granted access by its NQN.

use std::time::SystemTime;

use ashlar_client::credentials::{self, Lifetime, Permissions};
use ashlar_client::describe::volume::{activity, claim};
use ashlar_client::display::{format_time, host_name};
use ashlar_proto::v1::credential_service_client::CredentialServiceClient;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{Credential, GrantHostRequest, RevokeHostRequest, UpdateCredentialRequest, Volume};
use maud::Html;
use tonic::Response;

use super::action::{Action, Done, Source};
use super::command::Command;
use super::downloads::Download;
use super::form::{Choice, Confirmation, Field, Form, Link, Variant};
use super::problem::Problem;
use super::projects::NamedVolume;
use super::values::Values;
use super::volumes::list_hosts;
use crate::cluster::host_access::{HostAccess, has_expired, hosts_of, may_attach};
use crate::cluster::{LOCAL_USER, Mode, query};
use crate::context::Context;
use crate::view::{self, Section, Tone, url};

fn variants(volume: &Volume, current: &str) -> Vec<Variant> {
    let all = [("add-host", "New host"), ("allow-host", "Known host"), ("grant-host", "With nvme-cli only")];
    Vec::from_iter(all.map(|(action, label)| Variant {
        link: Link::new(label, &url::action(action, &[("volume", &volume.uid)])),
        is_current: action == current,
    }))
}

fn title(subject: &NamedVolume) -> String {
    format!("Give a host access to volume {}", subject.name)
}

/// Says what may keep another host from using the volume.
fn obstacles(volume: &Volume) -> Option<Html> {
    let text = if let Some(activity) = activity(volume) {
        format!("No host can connect to the volume in its current state: {activity}.")
    } else if let Some(claim) = claim(volume) {
        format!("The volume belongs to the Kubernetes claim `{claim}`, whose pods get access automatically.")
    } else if volume.allow_any_host {
        "Any host may connect already, so no single one can be given access.".to_owned()
    } else if !volume.host_nqns.is_empty() {
        format!(
            "These hosts have access already: {}. Two hosts that mount an ordinary file system corrupt it.",
            list_hosts(&volume.host_nqns)
        )
    } else {
        return None;
    };
    Some(view::callout(Tone::Warning, view::prose(&text)))
}

fn nqn_field() -> Field {
    Field::required("nqn", "Host NQN")
}

pub(super) struct Add {
    subject: NamedVolume,
}

impl Action for Add {
    const SECTION: Section = Section::Volumes;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        Ok(Self { subject: NamedVolume::load(source, values).await? })
    }

    fn variants(&self) -> Vec<Variant> {
        variants(&self.subject.volume, "add-host")
    }

    fn fields(&self, _now: SystemTime) -> Vec<Field> {
        vec![
            Field::required("name", "Host name")
                .with_help("Lowercase letters, digits and `-`, such as `web1`."),
            nqn_field().with_help("`ashlar host nqn` prints it on the host."),
        ]
    }

    fn form(&self, _cx: &Context, values: &Values) -> Form {
        let name = values.get_or("name", "NAME");
        Form {
            title: title(&self.subject),
            parent: self.subject.link(),
            summary: "This creates a credential with which one Linux host can attach this volume. The next page has \
                      the file, and the command to run on the host."
                .to_owned(),
            status: obstacles(&self.subject.volume),
            confirmation: None,
            button: "Create credential",
            command: Command::new("credential create")
                .argument(name)
                .argument(&format!("{name}.json"))
                .option("--host", values.get_or("nqn", "NQN"))
                .option("--volume", &self.subject.name),
        }
    }

    async fn run(&self, cx: &Context, values: &Values) -> Result<Done, Problem> {
        let volume = &self.subject.volume;
        let name = values.volume_name("name")?;
        let permissions =
            Permissions::Host { nqn: values.get("nqn").to_owned(), volumes: vec![volume.name.clone()] };
        // After a failover, a console on a node's socket calls with a temporary credential, which soon expires.
        let is_on_node = cx.cluster.mode() == Mode::Local && cx.user.name == LOCAL_USER && cx.sees_cluster();
        let lifetime = Lifetime { ttl: None, may_outlive_creator: is_on_node };
        let created = cx.call(|channel| async {
            credentials::create(channel, name, permissions, None, lifetime).await.map(Response::new)
        });
        let (credential, file) =
            created.await.map_err(|status| Problem::of_creation(status, &format!("Credential {name}")))?;
        let file_name = format!("{name}.json");
        let download = Download {
            title: format!("Attach volume {} to host {name}", self.subject.name),
            contents: Some(credentials::encode(&file)),
            instructions: format!(
                "Copy the file to the host, and run this there as root. It formats the volume only if it is blank. The \
                 credential expires at {}; volumes that are attached by then stay attached.",
                format_time(credential.expire_time)
            ),
            command: format!("{} --api {file_name}", view::attach_command(volume)),
            file_name,
        };
        let done = Done::new(self.subject.url(), format!("Credential {name} was created."));
        Ok(Done { download: Some(download), ..done })
    }
}

pub(super) struct Allow {
    subject: NamedVolume,
    /// The credentials to which the volume can be added.
    candidates: Vec<Credential>,
}

impl Action for Allow {
    const SECTION: Section = Section::Volumes;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        let subject = NamedVolume::load(source, values).await?;
        let mut candidates = Vec::clone(&*source.require(query::HostCredentials).await?);
        candidates.retain(|credential| {
            let admits_project =
                credential.project.is_empty() || credential.project == subject.volume.project;
            admits_project && !may_attach(credential, &subject.volume)
        });
        Ok(Self { subject, candidates })
    }

    fn variants(&self) -> Vec<Variant> {
        variants(&self.subject.volume, "allow-host")
    }

    fn fields(&self, now: SystemTime) -> Vec<Field> {
        let valid = self.candidates.iter().filter(|credential| !has_expired(credential, now));
        let choices = Vec::from_iter(valid.map(|each| Choice::new(&each.display_name, &each.display_name)));
        let help = if choices.is_empty() {
            "No other host has a valid credential. Add a new host instead."
        } else {
            ""
        };
        // No host is selected at first, so that none gets access by accident.
        vec![Field::select("host", "Host", choices).with_default("").with_help(help)]
    }

    fn form(&self, _cx: &Context, values: &Values) -> Form {
        Form {
            title: title(&self.subject),
            parent: self.subject.link(),
            summary:
                "This adds the volume to the credential that a host already has. The host needs no new file."
                    .to_owned(),
            status: obstacles(&self.subject.volume),
            confirmation: None,
            button: "Give access",
            command: Command::new("credential set")
                .argument(values.get_or("host", "HOST"))
                .option("--add-volume", &self.subject.name),
        }
    }

    async fn run(&self, cx: &Context, values: &Values) -> Result<Done, Problem> {
        let NamedVolume { volume, name, .. } = &self.subject;
        let host = values.get("host");
        let request = UpdateCredentialRequest {
            name: format!("credentials/{host}"),
            add_volumes: vec![volume.name.clone()],
            remove_volumes: Vec::new(),
            ..UpdateCredentialRequest::default()
        };
        cx.call(|channel| async { CredentialServiceClient::new(channel).update_credential(request).await })
            .await?;
        let message =
            format!("Host {host} may now attach volume {name}. Run there: {}", view::attach_command(volume));
        Ok(Done::new(self.subject.url(), message))
    }
}

pub(super) struct Grant {
    subject: NamedVolume,
}

fn is_read_only(values: &Values) -> bool {
    values.get("mode") == "read-only"
}

impl Action for Grant {
    const SECTION: Section = Section::Volumes;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        Ok(Self { subject: NamedVolume::load(source, values).await? })
    }

    fn variants(&self) -> Vec<Variant> {
        variants(&self.subject.volume, "grant-host")
    }

    fn fields(&self, _now: SystemTime) -> Vec<Field> {
        let modes = vec![Choice::new("read-write", "Read and write"), Choice::new("read-only", "Read only")];
        vec![
            nqn_field().with_help("From `/etc/nvme/hostnqn` on the host."),
            Field::select("mode", "Access", modes),
        ]
    }

    fn form(&self, _cx: &Context, values: &Values) -> Form {
        let command =
            Command::new("volume grant").argument(&self.subject.name).argument(values.get_or("nqn", "NQN"));
        Form {
            title: title(&self.subject),
            parent: self.subject.link(),
            summary: "This lets a host connect with `nvme connect`, or with another initiator. Unless the host has \
                      keys from `ashlar host create`, any machine that knows its NQN can connect in its place."
                .to_owned(),
            status: obstacles(&self.subject.volume),
            confirmation: None,
            button: "Grant access",
            command: if is_read_only(values) { command.flag("--read-only") } else { command },
        }
    }

    async fn run(&self, cx: &Context, values: &Values) -> Result<Done, Problem> {
        let NamedVolume { volume, name, .. } = &self.subject;
        let nqn = values.get("nqn");
        let request = GrantHostRequest {
            name: volume.name.clone(),
            host_nqn: nqn.to_owned(),
            read_only: is_read_only(values),
            ..GrantHostRequest::default()
        };
        cx.call(|channel| async { VolumeServiceClient::new(channel).grant_host(request).await }).await?;
        let message =
            format!("The host may now connect to volume {name}, at the NQN and addresses under Details.");
        Ok(Done::new(self.subject.url(), message))
    }
}

pub(super) struct Revoke {
    subject: NamedVolume,
    /// The name of a credential or an attachment, or else an NQN.
    host: String,
    access: HostAccess,
}

impl Revoke {
    fn consequences(&self) -> Vec<String> {
        let NamedVolume { volume, name, .. } = &self.subject;
        let host = &self.host;
        let mut consequences = vec![format!("Host `{host}` loses its access to volume `{name}`.")];
        if volume.connected_host_nqns.iter().any(|nqn| host_name(nqn) == host) {
            consequences.push(
                "It is connected. Its I/O fails at once, and what it has not written yet is lost. If you can, unmount \
                 and detach the volume on the host first."
                    .to_owned(),
            );
        } else if !self.access.nqns.is_empty() {
            consequences.push("If it is using the volume, its I/O fails.".to_owned());
        }
        if volume.allow_any_host {
            consequences.push("It can still connect, because the volume allows any host.".to_owned());
        }
        if let Some(claim) = claim(volume) {
            consequences.push(format!("A pod on that host loses the volume of its claim `{claim}`."));
        }
        consequences
    }

    fn command(&self) -> Command {
        let volume = &self.subject.name;
        let revoke = || Command::new("volume revoke").argument(volume).argument(&self.host);
        let revocation = (!self.access.nqns.is_empty()).then(revoke);
        let updates = self.access.credentials.iter().map(|credential| {
            Command::new("credential set")
                .argument(&credential.display_name)
                .option("--remove-volume", volume)
        });
        revocation.into_iter().chain(updates).reduce(Command::and_then).unwrap_or_else(revoke)
    }
}

impl Action for Revoke {
    const SECTION: Section = Section::Volumes;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        let host = values.identifier("host")?;
        let subject = NamedVolume::load(source, values).await?;
        let credentials = source.require(query::HostCredentials).await?;
        let Some(access) = hosts_of(&subject.volume, &credentials).remove(&host) else {
            return Err(Problem::NotFound(format!("Host {host} has no access to volume {}", subject.name)));
        };
        Ok(Self { subject, host, access })
    }

    fn form(&self, _cx: &Context, _values: &Values) -> Form {
        let name = &self.subject.name;
        Form {
            title: format!("Remove a host's access to volume {name}"),
            parent: self.subject.link(),
            summary:
                "Once this has succeeded, no write of the host can reach the volume. The host keeps its \
                      credential and its other volumes."
                    .to_owned(),
            status: None,
            confirmation: Some(Confirmation {
                consequences: self.consequences(),
                subject: "the name of the volume",
                expected: name.clone(),
            }),
            button: "Remove access",
            command: self.command(),
        }
    }

    /// The API removes a volume from a credential only while it is not attached. If the host attaches it again between
    /// the two calls, the second one fails and says so.
    async fn run(&self, cx: &Context, _values: &Values) -> Result<Done, Problem> {
        let NamedVolume { volume, name, .. } = &self.subject;
        if !self.access.nqns.is_empty() {
            let request = RevokeHostRequest { name: volume.name.clone(), host_nqn: self.host.clone() };
            cx.call(|channel| async { VolumeServiceClient::new(channel).revoke_host(request).await }).await?;
        }
        for credential in &self.access.credentials {
            let request = UpdateCredentialRequest {
                name: credential.name.clone(),
                add_volumes: Vec::new(),
                remove_volumes: vec![volume.name.clone()],
                ..UpdateCredentialRequest::default()
            };
            let updated = cx.call(|channel| async {
                CredentialServiceClient::new(channel).update_credential(request).await
            });
            updated.await.map_err(|status| {
                if self.access.nqns.is_empty() {
                    return Problem::from(status);
                }
                Problem::Refused(format!(
                    "The host was disconnected, but may be able to attach the volume again: {}",
                    status.message()
                ))
            })?;
        }
        Ok(Done::new(self.subject.url(), format!("The host's access to volume {name} was removed.")))
    }
}
