//! `ashlar backup target`. Secrets come from files and the environment, because any user can see a command line.

use std::path::PathBuf;

use ashlar_client::api::ApiArgs;
use ashlar_client::describe::backup_target;
use ashlar_client::display::parse_interval;
use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_client::units::{InvalidValue, parse_size};
use ashlar_proto::v1::backup_service_client::BackupServiceClient;
use ashlar_proto::v1::{
    BackupSecrets, BackupTarget, BackupTargetProjects, BucketAddressing, DeleteBackupTargetRequest,
    ListBackupTargetsRequest, ListBackupTargetsResponse, SetBackupTargetRequest, SetBackupTargetResponse,
    UpdateBackupTargetRequest,
};
use clap::{ArgGroup, Args, Subcommand, ValueEnum};

use crate::option_file::{read_pem, read_value};
use crate::wait::WaitArgs;

/// Manage the directories and buckets that store backups
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum TargetCommand {
    /// List targets
    List(ApiArgs),
    /// Add a target. S3 credentials are taken from $AWS_ACCESS_KEY_ID, $AWS_SECRET_ACCESS_KEY and
    /// $AWS_SESSION_TOKEN. Without them, each node uses its role
    Add(AddArgs),
    /// Change the bandwidth limit, the verification, the projects or the S3 credentials of a target
    Set(SetArgs),
    /// Remove a target from the cluster. Nothing in it is deleted
    Remove(RemoveArgs),
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Addressing {
    /// Follow what the server asks for
    Auto,
    /// In the path
    Path,
    /// In the host name
    Virtual,
}

/// Options that give access to a directory or bucket.
#[derive(Debug, Clone, Args)]
pub(super) struct AccessArgs {
    /// URL of an S3 server other than Amazon's
    #[arg(long = "endpoint", value_name = "URL")]
    s3_endpoint: Option<String>,
    /// S3 region, if the server does not name it [default: us-east-1]
    #[arg(long)]
    region: Option<String>,
    /// Where requests name the S3 bucket
    #[arg(long, value_enum, value_name = "STYLE", default_value_t = Addressing::Auto)]
    addressing: Addressing,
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
    /// Maximum bytes per second of all nodes together, such as 10M, uploads and downloads combined. At least 64K
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    bandwidth_limit: Option<u64>,
    /// Download and verify each object this often, or never with `off` [default: 30d]
    #[arg(long, value_name = "TIME", value_parser = parse_verify_interval)]
    verify_every: Option<u32>,
    /// Let only these projects use the target [default: all]
    #[arg(long, value_name = "PROJECTS", value_delimiter = ',')]
    projects: Vec<String>,
    /// Let these projects read the foreign backups that are stored under their names
    #[arg(long, value_name = "PROJECTS", value_delimiter = ',')]
    share_foreign: Vec<String>,
    /// Only restore from the target
    #[arg(long)]
    read_only: bool,
    /// Replace all settings and secrets of an existing target
    #[arg(long)]
    replace: bool,
    /// Confirm that the policies of other projects lose the target
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Options of `ashlar backup target set`.
#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("change").required(true).multiple(true)))]
pub(crate) struct SetArgs {
    /// Target name
    #[arg(value_name = "TARGET")]
    name: String,
    /// Maximum bytes per second of all nodes together, such as 10M. At least 64K, or 0 for unlimited
    #[arg(long, value_name = "SIZE", value_parser = parse_size, group = "change")]
    bandwidth_limit: Option<u64>,
    /// Download and verify each object this often, or never with `off`
    #[arg(long, value_name = "TIME", value_parser = parse_verify_interval, group = "change")]
    verify_every: Option<u32>,
    /// Let only these projects use the target
    #[arg(long, value_name = "PROJECTS", value_delimiter = ',', group = "change")]
    projects: Vec<String>,
    /// Let all projects use the target
    #[arg(long, group = "change", conflicts_with = "projects")]
    all_projects: bool,
    /// Let only these projects read the foreign backups that are stored under their names, or none with ''
    #[arg(long, value_name = "PROJECTS", value_delimiter = ',', group = "change")]
    share_foreign: Option<Vec<String>>,
    /// Confirm that the policies of other projects lose the target
    #[arg(long)]
    yes: bool,
    /// Take new S3 credentials from the environment, as `add` does. The key of the backups is kept
    #[arg(long, group = "change")]
    credentials: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Options of `ashlar backup target remove`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RemoveArgs {
    /// Target name
    #[arg(value_name = "TARGET")]
    name: String,
    /// Also delete its policies, and forget its backups. Those can be restored after adding it again
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Returns the seconds between two verifications, or 0 for `off`.
fn parse_verify_interval(text: &str) -> Result<u32, InvalidValue> {
    if text == "off" {
        return Ok(0);
    }
    match parse_interval(text)? {
        0 => Err(InvalidValue::new("interval", text, "at least 1s, or off")),
        seconds => Ok(seconds),
    }
}

/// Returns the S3 credentials in the environment.
fn credentials() -> BackupSecrets {
    let variable = |name: &str| std::env::var(name).unwrap_or_default();
    BackupSecrets {
        access_key_id: variable("AWS_ACCESS_KEY_ID"),
        secret_access_key: variable("AWS_SECRET_ACCESS_KEY"),
        session_token: variable("AWS_SESSION_TOKEN"),
        encryption_key: String::new(),
    }
}

fn expiry_note(secrets: &BackupSecrets) -> &'static str {
    if secrets.session_token.is_empty() {
        ""
    } else {
        ". Its credentials are temporary: replace them in time with `ashlar backup target set --credentials`"
    }
}

impl AccessArgs {
    /// Returns the settings and secrets of the target at `url`.
    pub(super) fn load(&self, url: &str) -> Outcome<(BackupTarget, BackupSecrets)> {
        let addressing = match self.addressing {
            Addressing::Auto => BucketAddressing::Unspecified,
            Addressing::Path => BucketAddressing::Path,
            Addressing::Virtual => BucketAddressing::VirtualHosted,
        };
        let target = BackupTarget {
            url: url.to_owned(),
            endpoint: self.s3_endpoint.clone().unwrap_or_default(),
            region: self.region.clone().unwrap_or_default(),
            addressing: addressing.into(),
            ca_certificates: read_pem(self.ca_file.as_deref())?,
            ..BackupTarget::default()
        };
        let credentials = if url.starts_with("s3://") { credentials() } else { BackupSecrets::default() };
        let secrets = BackupSecrets { encryption_key: read_value(self.key_file.as_deref())?, ..credentials };
        Ok((target, secrets))
    }
}

/// Runs `ashlar backup target`.
pub(super) fn run(command: &TargetCommand, format: Format) -> Outcome {
    match command {
        TargetCommand::List(node) => {
            let all = node.call("listing backup targets", async |channel| {
                BackupServiceClient::new(channel)
                    .list_backup_targets(ListBackupTargetsRequest::default())
                    .await
            })?;
            output::print(&format.render(all.get_ref(), render)?)
        }
        TargetCommand::Add(args) => add(args),
        TargetCommand::Set(args) => set(args),
        TargetCommand::Remove(RemoveArgs { name, force, node }) => {
            let request = DeleteBackupTargetRequest { name: format!("backupTargets/{name}"), force: *force };
            node.call(&format!("removing backup target {name}"), async |channel| {
                BackupServiceClient::new(channel).delete_backup_target(request).await
            })?;
            output::print_success(&format!("backup target {name} removed"))
        }
    }
}

fn add(args: &AddArgs) -> Outcome {
    let AddArgs { name, url, access, bandwidth_limit, verify_every, projects, read_only, replace, .. } = args;
    let (target, secrets) = access.load(url)?;
    let expiry = expiry_note(&secrets);
    let target = Some(BackupTarget {
        display_name: name.clone(),
        read_only: *read_only,
        bandwidth_limit_bytes_per_second: bandwidth_limit.unwrap_or(0),
        verify_interval_seconds: *verify_every,
        projects: projects.clone(),
        foreign_readers: args.share_foreign.clone(),
        ..target
    });
    let request = SetBackupTargetRequest {
        target,
        secrets: Some(secrets),
        replace: *replace,
        confirmation: String::new(),
    };
    let action = format!("adding backup target {name}");
    let response =
        args.wait.per_request().call_confirmed(&action, args.yes, async |channel, confirmation| {
            let request = SetBackupTargetRequest { confirmation, ..request.clone() };
            BackupServiceClient::new(channel).set_backup_target(request).await
        })?;
    let SetBackupTargetResponse { target, node_errors } = response.into_inner();
    for error in node_errors {
        output::note(&format!("ashlar: warning: {error}"));
    }
    let target = target.unwrap_or_default();
    let note = if target.key_id.is_empty() {
        "its backups are not encrypted"
    } else {
        "keep the key outside the cluster, because no backup can be restored without it"
    };
    let verb = if *replace { "set" } else { "added" };
    output::print_updated(&target, &format!("backup target {name} {verb}; {note}{expiry}"))
}

fn set(args: &SetArgs) -> Outcome {
    let name = &args.name;
    let credentials = args.credentials.then(credentials);
    let note = match &credentials {
        Some(new) if new.access_key_id.is_empty() => {
            "; AWS_ACCESS_KEY_ID is not set, so each node uses its role"
        }
        Some(new) => expiry_note(new),
        None => "",
    };
    let sets_projects = args.all_projects || !args.projects.is_empty();
    let request = UpdateBackupTargetRequest {
        name: format!("backupTargets/{name}"),
        bandwidth_limit_bytes_per_second: args.bandwidth_limit,
        verify_interval_seconds: args.verify_every,
        projects: sets_projects.then(|| BackupTargetProjects { projects: args.projects.clone() }),
        foreign_readers: args.share_foreign.clone().map(|mut projects| {
            projects.retain(|project| !project.is_empty());
            BackupTargetProjects { projects }
        }),
        credentials,
        confirmation: String::new(),
    };
    let action = format!("updating backup target {name}");
    let response =
        args.wait.per_request().call_confirmed(&action, args.yes, async |channel, confirmation| {
            let request = UpdateBackupTargetRequest { confirmation, ..request.clone() };
            BackupServiceClient::new(channel).update_backup_target(request).await
        })?;
    let target = response.into_inner().target.unwrap_or_default();
    let warning = if args.projects.is_empty() {
        ""
    } else {
        "; other projects can no longer use it, nor see the backups that they have in it (`--all-projects` undoes this)"
    };
    output::print_updated(&target, &format!("backup target {name} updated{note}{warning}"))
}

fn render(all: &ListBackupTargetsResponse) -> String {
    let mut rows = table(&[
        Column::Id("target"),
        Column::Text("location"),
        Column::Text("access"),
        Column::Text("limit"),
        Column::Text("verify"),
        Column::Text("key"),
    ]);
    for target in &all.targets {
        let location = format!("{} {}", target.url, target.endpoint);
        let key = if target.key_id.is_empty() { "none" } else { &target.key_id };
        rows.add_row([
            target.display_name.as_str(),
            location.trim_end(),
            backup_target::access(target),
            backup_target::bandwidth_limit(target).as_str(),
            backup_target::verify_interval(target).as_str(),
            key,
        ]);
    }
    let mut text = render_table(&rows);
    for target in all.targets.iter().filter(|target| !target.projects.is_empty()) {
        text += &format!("{}: only for projects {}\n", target.display_name, target.projects.join(", "));
    }
    for target in all.targets.iter().filter(|target| !target.foreign_readers.is_empty()) {
        let readers = target.foreign_readers.join(", ");
        text += &format!("{}: foreign backups are shared with projects {readers}\n", target.display_name);
    }
    text
}
