//! `ashlar backup target`. Secrets come from files and the environment, because any user can see a command line.

use std::fs;
use std::path::{Path, PathBuf};

use ashlar_client::api::ApiArgs;
use ashlar_client::exit::{Failure, Outcome};
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_proto::v1::backup_service_client::BackupServiceClient;
use ashlar_proto::v1::{
    BackupSecrets, BackupTarget, DeleteBackupTargetRequest, ListBackupTargetsRequest,
    ListBackupTargetsResponse, SetBackupTargetRequest,
};
use clap::{Args, Subcommand};

use crate::wait::WaitArgs;

/// Manage the directories and buckets that store backups
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum TargetCommand {
    /// List targets
    List(ApiArgs),
    /// Add a target. S3 credentials are taken from $AWS_ACCESS_KEY_ID and $AWS_SECRET_ACCESS_KEY
    Add(AddArgs),
    /// Remove a target from the cluster. Nothing in it is deleted
    Remove(RemoveArgs),
}

/// Options that give access to a directory or bucket.
#[derive(Debug, Clone, Args)]
pub(super) struct AccessArgs {
    /// URL of an S3 server other than Amazon's
    #[arg(long = "endpoint", value_name = "URL")]
    s3_endpoint: Option<String>,
    /// S3 region [default: us-east-1]
    #[arg(long)]
    region: Option<String>,
    /// PEM certificates to trust in addition to the system's
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// File with the key that encrypts the backups, as from `openssl rand -hex 32`
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

/// Options of `ashlar backup target add`.
#[derive(Debug, Clone, Args)]
pub(crate) struct AddArgs {
    /// Target name
    name: String,
    /// Absolute path of a directory that all nodes share, or s3://BUCKET/PREFIX
    url: String,
    #[command(flatten)]
    access: AccessArgs,
    /// Only restore from the target
    #[arg(long)]
    read_only: bool,
    /// Replace all settings and secrets of an existing target
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Options of `ashlar backup target remove`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RemoveArgs {
    /// Target name
    name: String,
    /// Also forget its schedules and backups. They can still be restored after adding it again
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Reads a file that must not be empty, which would turn encryption off.
fn read(path: Option<&Path>) -> Outcome<String> {
    let Some(path) = path else { return Ok(String::new()) };
    let action = format!("reading {}", path.display());
    match fs::read_to_string(path).map_err(|error| Failure::file(&action, &error))?.trim() {
        "" => Err(Failure::usage(action, "the file is empty")),
        text => Ok(text.to_owned()),
    }
}

impl AccessArgs {
    /// Returns the settings and secrets of the target at `url`.
    pub(super) fn load(&self, url: &str) -> Outcome<(BackupTarget, BackupSecrets)> {
        let is_s3 = url.starts_with("s3://");
        let variable = |name| if is_s3 { std::env::var(name).unwrap_or_default() } else { String::new() };
        if !variable("AWS_SESSION_TOKEN").is_empty() {
            return Err(Failure::usage(
                "reading the S3 credentials",
                "temporary credentials are not supported",
            )
            .hint("unset AWS_SESSION_TOKEN, and use an access key or the role of the instance"));
        }
        let target = BackupTarget {
            url: url.to_owned(),
            endpoint: self.s3_endpoint.clone().unwrap_or_default(),
            region: self.region.clone().unwrap_or_default(),
            ca_certificates: read(self.ca_file.as_deref())?,
            ..BackupTarget::default()
        };
        let secrets = BackupSecrets {
            access_key_id: variable("AWS_ACCESS_KEY_ID"),
            secret_access_key: variable("AWS_SECRET_ACCESS_KEY"),
            encryption_key: read(self.key_file.as_deref())?,
        };
        Ok((target, secrets))
    }
}

/// Runs `ashlar backup target`.
pub(super) fn run(command: &TargetCommand, format: Format) -> Outcome {
    match command {
        TargetCommand::List(node) => {
            let all = node.call("listing backup targets", async |channel| {
                BackupServiceClient::new(channel).list_backup_targets(ListBackupTargetsRequest {}).await
            })?;
            output::print(&format.render(all.get_ref(), render)?)
        }
        TargetCommand::Add(args) => add(args),
        TargetCommand::Remove(RemoveArgs { name, force, node }) => {
            let request = DeleteBackupTargetRequest { name: format!("backupTargets/{name}"), force: *force };
            node.call(&format!("removing backup target {name}"), async |channel| {
                BackupServiceClient::new(channel).delete_backup_target(request).await
            })?;
            output::print_success(&format!("backup target {name} removed"))
        }
    }
}

fn add(AddArgs { name, url, access, read_only, replace, wait }: &AddArgs) -> Outcome {
    let (target, secrets) = access.load(url)?;
    let target = Some(BackupTarget { display_name: name.clone(), read_only: *read_only, ..target });
    let request = SetBackupTargetRequest { target, secrets: Some(secrets), replace: *replace };
    let response = wait.per_request().call(&format!("adding backup target {name}"), async |channel| {
        BackupServiceClient::new(channel).set_backup_target(request).await
    })?;
    let target = response.into_inner().target.unwrap_or_default();
    let note = if target.key_id.is_empty() {
        "its backups are not encrypted"
    } else {
        "keep the key outside the cluster, because no backup can be restored without it"
    };
    output::print_updated(&target, &format!("backup target {name} added; {note}"))
}

fn render(all: &ListBackupTargetsResponse) -> String {
    let mut rows =
        table(&[Column::Id("target"), Column::Text("location"), Column::Text("access"), Column::Text("key")]);
    for target in &all.targets {
        let access = if target.secrets_lost {
            "secrets lost; add it again with --replace"
        } else if target.read_only {
            "read-only"
        } else {
            "read-write"
        };
        let location = format!("{} {}", target.url, target.endpoint);
        let key = if target.key_id.is_empty() { "none" } else { &target.key_id };
        rows.add_row([&target.display_name, location.trim_end(), access, key]);
    }
    render_table(&rows)
}
