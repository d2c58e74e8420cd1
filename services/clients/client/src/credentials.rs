//! Creates, lists and revokes credentials for remote API access.

use std::time::Duration;

use ashlar_proto::credential::{Channel, Credential as CredentialFile};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::credential_service_client::CredentialServiceClient;
use ashlar_proto::v1::{
    Cluster, CreateCredentialRequest, Credential, CredentialRole, DeleteCredentialRequest,
    DeleteCredentialResponse, ListCredentialsRequest, UpdateCredentialRequest,
};
use clap::ValueEnum;
use rcgen::{CertificateParams, DnType, KeyPair};
use tonic::{Response, Status};

use crate::api::ApiArgs;
use crate::exit::Outcome;

/// Set of permissions granted to a credential.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Role {
    /// Full access to the remote API.
    Admin,
    /// Read-only access.
    Viewer,
    /// Access for the CSI controller plugin.
    CsiController,
    /// Access for the CSI node plugin.
    CsiNode,
    /// For `ashlar console --listen`: acts only for the users who log in.
    Console,
}

/// Fetches all credentials.
pub fn fetch_all(node: &ApiArgs, action: &str) -> Outcome<Vec<Credential>> {
    let response = node.call(action, async |channel| {
        CredentialServiceClient::new(channel).list_credentials(ListCredentialsRequest {}).await
    })?;
    Ok(response.into_inner().credentials)
}

/// Generates a key pair and a self-signed client certificate.
pub fn generate_key(name: &str) -> Result<(KeyPair, rcgen::Certificate), rcgen::Error> {
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    let certificate = params.self_signed(&key)?;
    Ok((key, certificate))
}

/// What a new credential may do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Permissions {
    /// Everything that the role allows.
    Role(Role),
    /// Attach some volumes to one host.
    Host {
        /// The host's own NQN.
        nqn: String,
        /// Resource names.
        volumes: Vec<String>,
    },
}

/// How long a new credential is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lifetime {
    /// `None` selects a year, or what remains of the caller's credential.
    pub ttl: Option<Duration>,
    /// Whether it may expire later than the caller's credential, and stays if that is deleted.
    pub may_outlive_creator: bool,
}

/// Generates a key and registers its certificate. Returns the credential and the contents of its file. The
/// credential is limited to `project`, if there is one.
pub fn register(
    node: &ApiArgs,
    name: &str,
    permissions: Permissions,
    project: Option<&str>,
    lifetime: Lifetime,
) -> Outcome<(Credential, CredentialFile)> {
    node.call(&format!("creating credential {name}"), async |channel| {
        // A request that timed out may have been committed, and its key is gone.
        let explain = |status: Status| match Reason::from_status(&status) {
            Some(reason @ Reason::NameTaken) => reason.status(format!(
                "{}; if an earlier attempt left no file, first run `ashlar credential delete {name}`",
                status.message()
            )),
            _ => status,
        };
        create(channel, name, permissions, project, lifetime).await.map_err(explain)
    })
}

/// Like [`register`], for a caller that has a channel.
pub async fn create(
    channel: Channel,
    name: &str,
    permissions: Permissions,
    project: Option<&str>,
    lifetime: Lifetime,
) -> Result<(Credential, CredentialFile), Status> {
    let (key, certificate) =
        generate_key(name).map_err(|error| Status::internal(format!("failed to generate a key: {error}")))?;
    let mut request = CreateCredentialRequest {
        display_name: name.to_owned(),
        project: project.unwrap_or_default().to_owned(),
        certificate: certificate.der().to_vec(),
        ttl: lifetime.ttl.map(ttl_to_proto),
        outlive_creator: lifetime.may_outlive_creator,
        ..CreateCredentialRequest::default()
    };
    match permissions {
        Permissions::Role(Role::Admin) => request.set_role(CredentialRole::Admin),
        Permissions::Role(Role::Viewer) => request.set_role(CredentialRole::Viewer),
        Permissions::Role(Role::CsiController) => request.set_role(CredentialRole::CsiController),
        Permissions::Role(Role::CsiNode) => request.set_role(CredentialRole::CsiNode),
        Permissions::Role(Role::Console) => request.set_role(CredentialRole::Console),
        Permissions::Host { nqn, volumes } => {
            request.set_role(CredentialRole::Host);
            request.host_nqn = nqn;
            request.volumes = volumes;
        }
    }
    let response = CredentialServiceClient::new(channel).create_credential(request).await?.into_inner();
    let contents = CredentialFile {
        addresses: response.addresses,
        ca_certificate: response.ca_certificate,
        certificate: certificate.pem(),
        key: key.serialize_pem(),
    };
    Ok((response.credential.unwrap_or_default(), contents))
}

/// Returns the contents of a credential file.
pub fn encode(file: &CredentialFile) -> Vec<u8> {
    serde_json::to_vec_pretty(file).expect("a credential file consists of strings")
}

/// Returns `file` with the cluster's current CA certificates and member addresses.
pub fn refreshed(file: CredentialFile, cluster: &Cluster) -> CredentialFile {
    let members = cluster.members.iter();
    let addresses =
        members.flat_map(|member| std::iter::once(&member.address).chain(&member.fallback_addresses));
    let addresses = addresses.cloned().collect();
    CredentialFile { addresses, ca_certificate: cluster.ca_certificate.clone(), ..file }
}

/// Restarts the lifetime of a credential. `None` selects the one that was last chosen, or a year.
pub fn renew(node: &ApiArgs, name: &str, ttl: Option<Duration>) -> Outcome<Credential> {
    let request = UpdateCredentialRequest {
        name: format!("credentials/{name}"),
        renew: true,
        ttl: ttl.map(ttl_to_proto),
        ..UpdateCredentialRequest::default()
    };
    let response = node.call(&format!("renewing credential {name}"), async |channel| {
        CredentialServiceClient::new(channel).update_credential(request).await
    })?;
    Ok(response.into_inner().credential.unwrap_or_default())
}

fn ttl_to_proto(ttl: Duration) -> prost_types::Duration {
    prost_types::Duration { seconds: i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX), nanos: 0 }
}

/// Deletes a credential.
pub fn revoke(node: &ApiArgs, name: &str) -> Outcome<DeleteCredentialResponse> {
    let request = DeleteCredentialRequest { name: format!("credentials/{name}") };
    node.call(&format!("deleting credential {name}"), async |channel| {
        CredentialServiceClient::new(channel).delete_credential(request).await.map(Response::into_inner)
    })
}
