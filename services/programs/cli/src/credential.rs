//! `ashlar credential`: credentials for remote API access.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ashlar_proto::credential::Credential as CredentialFile;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::credential_service_client::CredentialServiceClient;
use ashlar_proto::v1::{
    Cluster, CreateCredentialRequest, Credential, CredentialRole, DeleteCredentialRequest, GetClusterRequest,
    ListCredentialsRequest,
};
use clap::{Args, Subcommand, ValueEnum};
use rcgen::{CertificateParams, DnType, KeyPair};
use serde_json::json;
use tempfile::NamedTempFile;
use tonic::Status;

use crate::api::ApiArgs;
use crate::exit::{Exit, Failure, Outcome};
use crate::output::{self, Column, Format, render_table, table};
use crate::units::parse_duration;
use crate::watch::ListArgs;

/// Manage credentials for remote API access
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum CredentialCommand {
    /// List credentials
    List(ListArgs),
    /// Create a credential and write it to a file for use with `--api`
    Create(CreateArgs),
    /// Update the CA certificate and the member addresses in a credential file or context
    Refresh(RefreshArgs),
    /// Delete a credential, revoking its access
    Delete(DeleteArgs),
}

/// Set of permissions granted to a credential.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Role {
    /// Full access to the remote API.
    Admin,
    /// Read-only access.
    Viewer,
    /// Access for the CSI controller plugin.
    CsiController,
    /// Access for the CSI node plugin.
    CsiNode,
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
    /// Credential lifetime
    #[arg(long, value_name = "TIME", default_value = "8760h", value_parser = parse_duration)]
    ttl: Duration,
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
    name: String,
    #[command(flatten)]
    node: ApiArgs,
}

/// Runs `ashlar credential`.
pub(crate) fn run(command: &CredentialCommand, format: Format) -> Outcome {
    match command {
        CredentialCommand::List(args) => args.watch.show(|| list(&args.node, format)),
        CredentialCommand::Create(args) => create(args),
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
        CredentialRole::Unspecified => "?",
    }
}

/// Fetches all credentials.
pub(crate) fn fetch_all(node: &ApiArgs, action: &str) -> Outcome<Vec<Credential>> {
    let response = node.call(action, async |channel| {
        CredentialServiceClient::new(channel).list_credentials(ListCredentialsRequest {}).await
    })?;
    Ok(response.into_inner().credentials)
}

fn list(node: &ApiArgs, format: Format) -> Outcome<String> {
    let action = "listing credentials";
    let credentials = fetch_all(node, action)?;
    if format == Format::Structured {
        let rendered = credentials.iter().map(output::message);
        return output::document(&json!({ "credentials": rendered.collect::<Outcome<Vec<_>>>()? }));
    }
    let mut rows = table(&[Column::Id("name"), Column::Text("role"), Column::Text("expires")]);
    for credential in &credentials {
        let expires = credential.expire_time.as_ref().map_or_else(String::new, ToString::to_string);
        rows.add_row([credential.display_name.clone(), role_name(credential).to_owned(), expires]);
    }
    Ok(render_table(&rows))
}

/// Generates a key pair and a self-signed client certificate.
fn generate_key(name: &str) -> Result<(KeyPair, rcgen::Certificate), rcgen::Error> {
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    let certificate = params.self_signed(&key)?;
    Ok((key, certificate))
}

fn create(args: &CreateArgs) -> Outcome {
    let action = format!("creating credential {}", args.name);
    let writing = format!("writing {}", args.file.display());
    // Create the file first, without overwriting, so that an unusable path fails before the credential is registered.
    let file = fs::File::options().write(true).create_new(true).mode(0o600).open(&args.file);
    let mut file = file.map_err(|error| Failure::file(&writing, &error))?;
    let created = register(&args.node, &args.name, args.role, args.ttl).and_then(|(credential, contents)| {
        let text = serde_json::to_vec_pretty(&contents);
        let text = text.map_err(|error| Failure::new(Exit::Failed, &action, error))?;
        let written = file.write_all(&text).and_then(|()| file.sync_all());
        written.map_err(|error| Failure::file(&writing, &error))?;
        Ok(credential)
    });
    let credential = created.inspect_err(|_| {
        // Remove the empty or incomplete file.
        let _ = fs::remove_file(&args.file);
    })?;
    let file = args.file.display();
    let expires = credential.expire_time.unwrap_or_default();
    output::print_success(&format!(
        "credential {} created (role {}, expires {expires}); use it with --api {file} or ASHLAR_API",
        args.name,
        role_name(&credential),
    ))
}

/// Generates a key and registers its certificate. Returns the credential and the contents of its file.
pub(crate) fn register(
    node: &ApiArgs,
    name: &str,
    role: Role,
    ttl: Duration,
) -> Outcome<(Credential, CredentialFile)> {
    let action = &format!("creating credential {name}");
    let (key, certificate) = generate_key(name).map_err(|error| Failure::new(Exit::Failed, action, error))?;
    let role = match role {
        Role::Admin => CredentialRole::Admin,
        Role::Viewer => CredentialRole::Viewer,
        Role::CsiController => CredentialRole::CsiController,
        Role::CsiNode => CredentialRole::CsiNode,
    };
    let seconds = i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX);
    let request = CreateCredentialRequest {
        display_name: name.to_owned(),
        role: role.into(),
        certificate: certificate.der().to_vec(),
        ttl: Some(prost_types::Duration { seconds, nanos: 0 }),
    };
    let response = node.call(action, async |channel| {
        // A request that timed out may have been committed, and its key is gone.
        let explain = |status: Status| match Reason::from_status(&status) {
            Some(reason @ Reason::NameTaken) => reason.status(format!(
                "{}; if an earlier attempt left no file, first run `ashlar credential delete {name}`",
                status.message()
            )),
            _ => status,
        };
        Ok(CredentialServiceClient::new(channel)
            .create_credential(request)
            .await
            .map_err(explain)?
            .into_inner())
    })?;
    let contents = CredentialFile {
        addresses: response.addresses,
        ca_certificate: response.ca_certificate,
        certificate: certificate.pem(),
        key: key.serialize_pem(),
    };
    Ok((response.credential.unwrap_or_default(), contents))
}

/// Returns `file` with the cluster's current CA certificates and member addresses.
pub(crate) fn refreshed(file: CredentialFile, cluster: &Cluster) -> CredentialFile {
    let addresses = cluster.members.iter().map(|member| member.address.clone()).collect();
    // Version 0.3 does not report its CA.
    let reported = Some(cluster.ca_certificate.clone()).filter(|certificates| !certificates.is_empty());
    CredentialFile { addresses, ca_certificate: reported.unwrap_or(file.ca_certificate), ..file }
}

fn refresh(args: &RefreshArgs) -> Outcome {
    let path = args.file.clone().map_or_else(|| args.node.endpoint.resolve(), Ok)?;
    let action = format!("refreshing {}", path.display());
    let file_error = |error: std::io::Error| Failure::file(&action, &error);
    // Follow a symbolic link instead of replacing it.
    let path = fs::canonicalize(&path).map_err(file_error)?;
    let file =
        fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).ok_or_else(|| {
            Failure::new(Exit::Precondition, &action, "it is not a readable credential file")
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
    written.map_err(Into::into).and_then(|()| new.as_file().sync_all()).map_err(file_error)?;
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
             the member addresses in `ashlar cluster status`",
        )
    })?;
    new.persist(&path).map_err(|failure| file_error(failure.error))?;
    output::print_success(&format!("credential file {} refreshed", path.display()))
}

/// Deletes a credential.
pub(crate) fn revoke(node: &ApiArgs, name: &str) -> Outcome {
    let request = DeleteCredentialRequest { name: format!("credentials/{name}") };
    node.call(&format!("deleting credential {name}"), async |channel| {
        CredentialServiceClient::new(channel).delete_credential(request).await.map(drop)
    })
}

fn delete(args: &DeleteArgs) -> Outcome {
    revoke(&args.node, &args.name)?;
    output::print_success(&format!("credential {} deleted", args.name))
}
