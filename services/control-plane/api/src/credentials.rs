//! Credential API handlers.

use ashlar_control::Command;
use ashlar_control::state::{self, CredentialRole};
use ashlar_control_server::clock::now_ms;
use ashlar_control_server::pki::fingerprint;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::credential_service_server::CredentialService;
use ashlar_proto::v1::{
    CreateCredentialRequest, CreateCredentialResponse, Credential, CredentialRole as ProtoRole,
    DeleteCredentialRequest, DeleteCredentialResponse, ListCredentialsRequest, ListCredentialsResponse,
};
use ashlar_workflows::lookup::resource_id;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::server::ParsedCertificate;
use tonic::{Request, Response, Status};

use crate::context::Api;
use crate::convert::timestamp;

/// Default and maximum lifetime of a credential.
const TTL_S: i64 = 365 * 24 * 3600;
const TTL_S_MAX: i64 = 10 * TTL_S;

/// Maximum name length, the same as for volumes.
const NAME_MAX: usize = 63;

/// Maximum certificate size, enough for a 4096-bit RSA key.
const CERTIFICATE_BYTES_MAX: usize = 4096;

fn to_proto(name: &str, credential: &state::Credential) -> Credential {
    Credential {
        name: format!("credentials/{name}"),
        display_name: name.to_owned(),
        role: match credential.role {
            CredentialRole::Admin => ProtoRole::Admin,
            CredentialRole::Viewer => ProtoRole::Viewer,
            CredentialRole::CsiController => ProtoRole::CsiController,
            CredentialRole::CsiNode => ProtoRole::CsiNode,
        }
        .into(),
        expire_time: Some(timestamp(credential.expires_at_ms / 1000)),
    }
}

/// Validates a request and builds the credential to store.
fn parse_request(request: &CreateCredentialRequest) -> Result<state::Credential, Status> {
    let invalid = |text: String| Reason::InvalidField.status(text);
    let name = &request.display_name;
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    if name.is_empty() || name.len() > NAME_MAX || !name.chars().all(is_allowed) {
        return Err(invalid(format!(
            "display_name: invalid name {name:?}; use 1 to {NAME_MAX} lowercase letters, digits and dashes"
        )));
    }
    let role = match request.role() {
        ProtoRole::Admin => CredentialRole::Admin,
        ProtoRole::Viewer => CredentialRole::Viewer,
        ProtoRole::CsiController => CredentialRole::CsiController,
        ProtoRole::CsiNode => CredentialRole::CsiNode,
        ProtoRole::Unspecified => return Err(invalid("role: field is required".to_owned())),
    };
    if !(1..=CERTIFICATE_BYTES_MAX).contains(&request.certificate.len()) {
        return Err(invalid(format!(
            "certificate: size must be between 1 and {CERTIFICATE_BYTES_MAX} bytes"
        )));
    }
    ParsedCertificate::try_from(&CertificateDer::from(&*request.certificate))
        .map_err(|error| invalid(format!("certificate: invalid DER encoding: {error}")))?;
    let seconds = request.ttl.map_or(TTL_S, |ttl| ttl.seconds);
    if !(1..=TTL_S_MAX).contains(&seconds) {
        return Err(invalid(format!("ttl: must be between 1 and {TTL_S_MAX} s, got {seconds} s")));
    }
    let expires_at_ms = now_ms().saturating_add(seconds.unsigned_abs() * 1000);
    Ok(state::Credential { certificate: fingerprint(&request.certificate), role, expires_at_ms })
}

#[tonic::async_trait]
impl CredentialService for Api {
    async fn list_credentials(
        &self,
        request: Request<ListCredentialsRequest>,
    ) -> Result<Response<ListCredentialsResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let credentials = self.plane.read(|state| {
            state.credentials.iter().map(|(name, credential)| to_proto(name, credential)).collect()
        });
        Ok(Response::new(ListCredentialsResponse { credentials: credentials.await? }))
    }

    async fn create_credential(
        &self,
        request: Request<CreateCredentialRequest>,
    ) -> Result<Response<CreateCredentialResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let request = request.into_inner();
        let credential = parse_request(&request)?;
        self.plane.wait_for_certificate().await?;
        let name = request.display_name.clone();
        let created = to_proto(&request.display_name, &credential);
        self.workflows().submit(Command::AddCredential { name, credential }).await?;
        let read = self.plane.read(|state| {
            (
                state.ca_bundle(),
                state.members.values().flat_map(|member| member.addresses().cloned()).collect(),
            )
        });
        let (ca_certificate, addresses) = read.await?;
        Ok(Response::new(CreateCredentialResponse { credential: Some(created), ca_certificate, addresses }))
    }

    async fn delete_credential(
        &self,
        request: Request<DeleteCredentialRequest>,
    ) -> Result<Response<DeleteCredentialResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let name = resource_id("credentials", &request.get_ref().name)?.to_owned();
        self.commit(Command::RemoveCredential { name }).await?;
        Ok(Response::new(DeleteCredentialResponse {}))
    }
}
