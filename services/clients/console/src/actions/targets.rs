//! Adds backup targets.

use std::time::SystemTime;

use ashlar_proto::v1::backup_service_client::BackupServiceClient;
use ashlar_proto::v1::{BackupSecrets, BackupTarget, SetBackupTargetRequest};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use maud::html;
use ring::rand::{SystemRandom, generate};

use super::action::{Action, Done, Source};
use super::command::Command;
use super::downloads::attachment;
use super::form::{Choice, Field, Form, Link, Variant};
use super::problem::Problem;
use super::values::Values;
use crate::context::Context;
use crate::view::{Section, url};

pub(super) const NEW_KEY_PATH: &str = "/actions/new-backup-key";

const KEY_FILE: &str = "backup.key";
const KEY_BYTES: usize = 32;

const ACCESS_KEY_ID: &str = "secret-access-key-id";
const ACCESS_KEY: &str = "secret-access-key";
const KEY: &str = "secret-key";

/// Returns a random key as a file, and keeps no copy. The user pastes it into the form, so that no target is encrypted
/// with a key whose download has failed.
pub(super) async fn new_key() -> Response {
    let Ok(key) = generate::<[u8; KEY_BYTES]>(&SystemRandom::new()) else {
        return (StatusCode::INTERNAL_SERVER_ERROR, "Failed to generate a key.\n").into_response();
    };
    let digits = key.expose().map(|byte| format!("{byte:02x}")).concat();
    attachment(KEY_FILE, format!("{digits}\n").into_bytes())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    S3,
    Directory,
}

pub(super) struct Add {
    kind: Kind,
}

fn is_encrypted(values: &Values) -> bool {
    values.get("encryption") != "off"
}

/// A secret has to be entered again after an error, so an empty key alone must not turn encryption off.
fn encryption_key(values: &Values) -> Result<String, Problem> {
    match (is_encrypted(values), values.secret(KEY)) {
        (true, "") => Err(Problem::invalid(KEY, "Enter the encryption key, or turn encryption off")),
        (false, key) if !key.is_empty() => Err(Problem::invalid(KEY, "Turn encryption on, or enter no key")),
        (_, key) => Ok(key.to_owned()),
    }
}

impl Action for Add {
    const SECTION: Section = Section::Backups;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        source.require_whole_cluster("add a backup target")?;
        Ok(Self { kind: if values.get("kind") == "directory" { Kind::Directory } else { Kind::S3 } })
    }

    fn variants(&self) -> Vec<Variant> {
        let variant = |kind, label, parameter| Variant {
            link: Link::new(label, &url::action("add-target", &[("kind", parameter)])),
            is_current: kind == self.kind,
        };
        vec![variant(Kind::S3, "S3 bucket", ""), variant(Kind::Directory, "Directory", "directory")]
    }

    fn fields(&self, _now: SystemTime) -> Vec<Field> {
        let mut fields = vec![Field::required("name", "Name").with_help("Such as `offsite`.")];
        match self.kind {
            Kind::S3 => fields.extend([
                Field::required("url", "Bucket").with_help("As `s3://BUCKET/PREFIX`. The bucket must exist."),
                Field::optional("endpoint", "Endpoint")
                    .with_help("The URL of a server other than Amazon's, such as `https://s3.example.com:9000`."),
                Field::optional("region", "Region"),
                Field::secret(ACCESS_KEY_ID, "Access key ID").with_help(
                    "Without one, each node uses its cloud role. The command reads it from `AWS_ACCESS_KEY_ID`.",
                ),
                Field::secret(ACCESS_KEY, "Secret access key")
                    .with_help("The command reads it from `AWS_SECRET_ACCESS_KEY`."),
                Field::ca_certificates(),
            ]),
            Kind::Directory => fields.push(
                Field::required("url", "Path")
                    .with_help("The absolute path of a directory that all nodes share, such as an NFS mount."),
            ),
        }
        let choices = vec![Choice::new("on", "On: with the key below"), Choice::new("off", "Off")];
        fields.extend([
            Field::select("encryption", "Encryption", choices),
            Field::secret(KEY, "Encryption key").with_help(
                "64 hexadecimal digits. Keep a copy outside the cluster: no backup can be restored without it.",
            ),
        ]);
        fields
    }

    fn form(&self, _cx: &Context, values: &Values) -> Form {
        let mut command = Command::new("backup target add")
            .argument(values.get_or("name", "NAME"))
            .argument(values.get_or("url", if self.kind == Kind::S3 { "s3://BUCKET" } else { "PATH" }))
            .option("--endpoint", values.get("endpoint"))
            .option("--region", values.get("region"))
            .file("--ca-file", "ca.pem", values.get("ca"));
        if is_encrypted(values) {
            command = command.option("--key-file", KEY_FILE);
        }
        let status = html! {
            p { "To encrypt a new target, download a key, store it safely, and paste its contents below." }
            div.row { a.button href=(NEW_KEY_PATH) download { "Download a new key" } }
        };
        Form {
            title: "Add a backup target".to_owned(),
            parent: Link::new("Backups", "/backups"),
            summary: "A target stores backups outside the cluster. It is added only if the cluster can write to it."
                .to_owned(),
            status: Some(status),
            confirmation: None,
            button: "Add target",
            command,
        }
    }

    async fn run(&self, cx: &Context, values: &Values) -> Result<Done, Problem> {
        let name = values.volume_name("name")?;
        let url = values.get("url");
        match self.kind {
            Kind::S3 if !url.starts_with("s3://") => {
                return Err(Problem::invalid(
                    "url",
                    "Give the bucket as `s3://BUCKET` or `s3://BUCKET/PREFIX`",
                ));
            }
            Kind::Directory if !url.starts_with('/') => {
                return Err(Problem::invalid("url", "Give an absolute path, such as `/mnt/backups`"));
            }
            _ => {}
        }
        let request = SetBackupTargetRequest {
            target: Some(BackupTarget {
                display_name: name.to_owned(),
                url: url.to_owned(),
                endpoint: values.get("endpoint").to_owned(),
                region: values.get("region").to_owned(),
                ca_certificates: values.get("ca").to_owned(),
                ..BackupTarget::default()
            }),
            secrets: Some(BackupSecrets {
                access_key_id: values.secret(ACCESS_KEY_ID).to_owned(),
                secret_access_key: values.secret(ACCESS_KEY).to_owned(),
                encryption_key: encryption_key(values)?,
                session_token: String::new(),
            }),
            ..SetBackupTargetRequest::default()
        };
        let added =
            cx.call(|channel| async { BackupServiceClient::new(channel).set_backup_target(request).await });
        let added = added.await.map_err(|status| Problem::of_creation(status, &format!("Target {name}")))?;
        let warnings = String::from_iter(added.node_errors.iter().map(|error| format!(" But {error}.")));
        let note = if is_encrypted(values) {
            "Keep its key outside the cluster."
        } else {
            "Its backups are not encrypted."
        };
        Ok(Done::new("/backups".to_owned(), format!("Target {name} was added. {note}{warnings}")))
    }
}
