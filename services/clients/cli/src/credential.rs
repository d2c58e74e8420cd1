//! `ashlar credential`: credentials for remote API access.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ashlar_client::api::ApiArgs;
use ashlar_client::credentials::{
    Lifetime, Permissions, Role, encode, fetch_all, refreshed, register, renew, revoke,
};
use ashlar_client::display::counted;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::naming::Naming;
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_client::units::parse_span;
use ashlar_proto::credential::Credential as CredentialFile;
use ashlar_proto::project::DEFAULT_PROJECT;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::credential_service_client::CredentialServiceClient;
use ashlar_proto::v1::{Credential, CredentialRole, GetClusterRequest, UpdateCredentialRequest};
use clap::{Args, Subcommand};
use serde_json::json;
use tempfile::NamedTempFile;

use crate::watch::ListArgs;

/// Manage credentials for remote API access
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum CredentialCommand {
    /// List credentials, and the logins to web consoles
    List(ListArgs),
    /// Create a credential and write it to a file for use with `--api`. `--project` limits it to a project
    Create(CreateArgs),
    /// Change the volumes that a host's credential may attach
    Set(SetArgs),
    /// Restart the lifetime of a credential. Its file stays valid
    Renew(RenewArgs),
    /// Update the CA certificate and the node addresses in a credential file or context
    Refresh(RefreshArgs),
    /// Delete a login, or a credential with the join tokens and the admin and viewer credentials that it has created
    Delete(DeleteArgs),
}

/// Options of `ashlar credential create`.
#[derive(Debug, Clone, Args)]
pub(crate) struct CreateArgs {
    /// Credential name: 1 to 63 lowercase letters, digits and hyphens
    name: String,
    /// Output file. Contains the private key; keep it secret
    file: PathBuf,
    /// Role to grant
    #[arg(long, value_enum, default_value = "viewer")]
    role: Role,
    /// Create a credential that can only attach volumes to the host with this NQN (see its /etc/nvme/hostnqn)
    #[arg(long, value_name = "NQN", conflicts_with = "role")]
    host: Option<String>,
    /// Volume that the host may attach. Can be repeated
    #[arg(long = "volume", value_name = "VOLUME", value_delimiter = ',', requires = "host")]
    volumes: Vec<String>,
    /// Credential lifetime [default: a year, or what remains of your own credential; a host renews that itself]
    #[arg(long, value_name = "TIME", value_parser = parse_span)]
    ttl: Option<Duration>,
    /// Let it stay valid if your own credential expires or is deleted. Only for cluster administrators
    #[arg(long)]
    outlive_creator: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar credential set`.
#[derive(Debug, Clone, Args)]
pub(crate) struct SetArgs {
    /// Credential name
    #[arg(value_name = "CREDENTIAL")]
    name: String,
    /// Volume that the host may attach from now on. Can be repeated
    #[arg(long, value_name = "VOLUME", value_delimiter = ',', required_unless_present = "remove_volume")]
    add_volume: Vec<String>,
    /// Volume that the host may no longer attach. Can be repeated
    #[arg(long, value_name = "VOLUME", value_delimiter = ',')]
    remove_volume: Vec<String>,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar credential renew`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RenewArgs {
    /// Credential name
    #[arg(value_name = "CREDENTIAL")]
    name: String,
    /// Lifetime from now on [default: the last --ttl, or a year]
    #[arg(long, value_name = "TIME", value_parser = parse_span)]
    ttl: Option<Duration>,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar credential refresh`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RefreshArgs {
    /// Credential file to update. Defaults to the one that this command connects with
    file: Option<PathBuf>,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar credential delete`.
#[derive(Debug, Clone, Args)]
pub(crate) struct DeleteArgs {
    /// Credential name
    #[arg(value_name = "CREDENTIAL")]
    name: String,
    #[command(flatten)]
    node: ApiArgs,
}

/// Runs `ashlar credential`.
pub(crate) fn run(command: &CredentialCommand, format: Format) -> Outcome {
    match command {
        CredentialCommand::List(args) => args.watch.show(|| list(&args.node, format)),
        CredentialCommand::Create(args) => create(args),
        CredentialCommand::Set(args) => set(args),
        CredentialCommand::Renew(RenewArgs { name, ttl, node }) => {
            let credential = renew(node, name, *ttl)?;
            let expires = credential.expire_time.unwrap_or_default();
            output::print_updated(&credential, &format!("credential {name} renewed; it expires {expires}"))
        }
        CredentialCommand::Refresh(args) => refresh(args),
        CredentialCommand::Delete(args) => delete(args),
    }
}

fn role_name(credential: &Credential) -> &'static str {
    match credential.role() {
        CredentialRole::Admin => "admin",
        CredentialRole::Viewer => "viewer",
        CredentialRole::CsiController => "csi-controller",
        CredentialRole::CsiNode => "csi-node",
        CredentialRole::Host => "host",
        CredentialRole::Console => "console",
        CredentialRole::Unspecified => "?",
    }
}

fn volume_names(credential: &Credential) -> String {
    if credential.role() == CredentialRole::Host && credential.volumes.is_empty() {
        return "none".to_owned();
    }
    let naming =
        Naming::within(if credential.project.is_empty() { DEFAULT_PROJECT } else { &credential.project });
    let names = credential.volumes.iter().map(|volume| naming.name(&volume.project, &volume.display_name));
    Vec::from_iter(names).join(", ")
}

fn describe_login(credential: &Credential) -> String {
    let Some(login) = &credential.login else { return String::new() };
    let note = if login.start_time.is_none() { " (link not used yet)" } else { "" };
    format!("{} at {}{note}", login.user, login.origin_url)
}

fn resource_names(volumes: &[String]) -> Vec<String> {
    volumes.iter().map(|volume| format!("volumes/{volume}")).collect()
}

fn list(node: &ApiArgs, format: Format) -> Outcome<String> {
    let action = "listing credentials";
    let credentials = fetch_all(node, action)?;
    if format == Format::Structured {
        let rendered = credentials.iter().map(output::message);
        return output::document(&json!({ "credentials": rendered.collect::<Outcome<Vec<_>>>()? }));
    }
    let has_hosts = credentials.iter().any(|credential| credential.role() == CredentialRole::Host);
    let mut columns = vec![Column::Id("name"), Column::Text("role"), Column::Text("expires")];
    let has_projects = credentials.iter().any(|credential| !credential.project.is_empty());
    if has_projects {
        columns.push(Column::Text("project"));
    }
    if has_hosts {
        columns.push(Column::Text("volumes"));
    }
    let has_creators = credentials.iter().any(|credential| !credential.creator.is_empty());
    if has_creators {
        columns.push(Column::Text("created by"));
    }
    let has_logins = credentials.iter().any(|credential| credential.login.is_some());
    if has_logins {
        columns.push(Column::Text("login"));
    }
    let mut rows = table(&columns);
    for credential in &credentials {
        let expires = credential.expire_time.as_ref().map_or_else(String::new, ToString::to_string);
        let mut cells = vec![credential.display_name.clone(), role_name(credential).to_owned(), expires];
        if has_projects {
            cells.push(if credential.project.is_empty() { "(all)" } else { &credential.project }.to_owned());
        }
        if has_hosts {
            cells.push(volume_names(credential));
        }
        if has_creators {
            cells.push(credential.creator.clone());
        }
        if has_logins {
            cells.push(describe_login(credential));
        }
        rows.add_row(cells);
    }
    Ok(render_table(&rows))
}

fn create(args: &CreateArgs) -> Outcome {
    let writing = format!("writing {}", args.file.display());
    // Create the file first, without overwriting, so that an unusable path fails before the credential is registered.
    let file = fs::File::options().write(true).create_new(true).mode(0o600).open(&args.file);
    let mut file = file.map_err(|error| Failure::file(&writing, &error))?;
    let permissions = match &args.host {
        Some(nqn) => Permissions::Host { nqn: nqn.trim().to_owned(), volumes: resource_names(&args.volumes) },
        None => Permissions::Role(args.role),
    };
    let project = ashlar_client::project::selected().map(ToString::to_string);
    let lifetime = Lifetime { ttl: args.ttl, may_outlive_creator: args.outlive_creator };
    let registered = register(&args.node, &args.name, permissions, project.as_deref(), lifetime);
    let created = registered.and_then(|(credential, contents)| {
        let written = file.write_all(&encode(&contents)).and_then(|()| file.sync_all());
        written.map_err(|error| Failure::file(&writing, &error))?;
        Ok(credential)
    });
    let credential = created.inspect_err(|_| {
        // Remove the empty or incomplete file.
        let _ = fs::remove_file(&args.file);
    })?;
    let file = args.file.display();
    let expires = credential.expire_time.unwrap_or_default();
    let limit = match credential.project.as_str() {
        "" if args.host.is_some() => String::new(),
        "" => ", all projects".to_owned(),
        project => format!(", project {project}"),
    };
    let usage = match args.volumes.first() {
        Some(volume) => {
            let copy = Path::new(args.file.file_name().unwrap_or_default()).display();
            format!("copy {file} to the host, and there run `ashlar volume attach {volume} --api {copy}`")
        }
        None => format!("use it with --api {file} or ASHLAR_API"),
    };
    output::print_success(&format!(
        "credential {} created (role {}{limit}, expires {expires}); {usage}",
        args.name,
        role_name(&credential),
    ))
}

fn set(args: &SetArgs) -> Outcome {
    let name = &args.name;
    let request = UpdateCredentialRequest {
        name: format!("credentials/{name}"),
        add_volumes: resource_names(&args.add_volume),
        remove_volumes: resource_names(&args.remove_volume),
        ..UpdateCredentialRequest::default()
    };
    let response = args.node.call(&format!("updating credential {name}"), async |channel| {
        CredentialServiceClient::new(channel).update_credential(request).await
    })?;
    let credential = response.into_inner().credential.unwrap_or_default();
    let summary = format!("credential {name} updated; volumes: {}", volume_names(&credential));
    output::print_updated(&credential, &summary)
}

fn refresh(args: &RefreshArgs) -> Outcome {
    let path = match &args.file {
        Some(file) => file.clone(),
        None => args.node.endpoint.resolve()?,
    };
    let action = format!("refreshing {}", path.display());
    let file_error = |error: std::io::Error| Failure::file(&action, &error);
    // Follow a symbolic link instead of replacing it.
    let path = fs::canonicalize(&path).map_err(file_error)?;
    let file = CredentialFile::read(&path).map_err(|error| {
        Failure::new(Exit::Precondition, &action, format!("it is not a readable credential file: {error}"))
            .hint("name the file that `ashlar credential create` wrote")
    })?;
    let get_cluster =
        async |channel| ClusterServiceClient::new(channel).get_cluster(GetClusterRequest {}).await;
    let response = args.node.call(&action, get_cluster).map_err(|failure| match failure.exit() {
        Exit::Unavailable => failure.hint(
            "check that ashlard is running; if the CA or the addresses in the file are out of date, run \
             `ashlar credential refresh FILE` on a node, through its socket",
        ),
        _ => failure,
    })?;
    let cluster = response.into_inner().cluster.unwrap_or_default();
    let mut new = NamedTempFile::new_in(path.parent().unwrap_or(Path::new("."))).map_err(file_error)?;
    let written = serde_json::to_writer_pretty(&mut new, &refreshed(file, &cluster));
    written.map_err(|error| file_error(error.into()))?;
    new.as_file().sync_all().map_err(file_error)?;
    // Keep the file if the cluster does not know the credential, which may belong to another one.
    let verified =
        args.node.with_path(new.path().to_owned()).call(&action, async |channel| {
            match get_cluster(channel).await {
                Err(status) if Reason::from_status(&status) != Some(Reason::NotAllowed) => Err(status),
                _ => Ok(()),
            }
        });
    verified.map_err(|failure| {
        failure.hint(
            "the file is unchanged; check that it belongs to this cluster, and that this machine can reach \
             the addresses in `ashlar cluster status`",
        )
    })?;
    new.persist(&path).map_err(|failure| file_error(failure.error))?;
    output::print_success(&format!("credential file {} refreshed", path.display()))
}

fn delete(args: &DeleteArgs) -> Outcome {
    let response = revoke(&args.node, &args.name)?;
    let mut text = format!("credential {} deleted", args.name);
    let mut ended = Vec::from_iter(response.ended_credentials.iter().map(name_and_role));
    if response.ended_token_count > 0 {
        ended.push(counted(response.ended_token_count as usize, "join token"));
    }
    if !ended.is_empty() {
        text += &format!("\nended with it: {}", ended.join(", "));
    }
    if !response.kept_credentials.is_empty() {
        let kept = Vec::from_iter(response.kept_credentials.iter().map(name_and_role)).join(", ");
        text += &format!(
            "\ncreated by it, and still valid: {kept}; replace those whose files its holder may have"
        );
    }
    output::print_updated(&response, &text)
}

fn name_and_role(credential: &Credential) -> String {
    format!("{} ({})", credential.display_name, role_name(credential))
}
