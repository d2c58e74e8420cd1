//! Credential API handlers.
//!
//! A credential that a project's administrator creates is stored as `PROJECT/NAME`, so that its name can neither reveal
//! nor take that of another project's credential (CONTROL C69).

use std::collections::BTreeSet;

use ashlar_control::credentials::{self, Creator, CredentialCommand, CredentialRole, HostScope, Revocation};
use ashlar_control::ids::VolumeId;
use ashlar_control::projects::is_project_name;
use ashlar_control::state::State;
use ashlar_control::{Command, FeatureLevel, pki};
use ashlar_control_server::clock::now_ms;
use ashlar_control_server::pki::fingerprint;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::credential_service_server::CredentialService;
use ashlar_proto::v1::{
    CreateCredentialRequest, CreateCredentialResponse, CreateLoginRequest, CreateLoginResponse, Credential,
    CredentialRole as ProtoRole, CredentialVolume, DeleteCredentialRequest, DeleteCredentialResponse,
    EndLoginRequest, EndLoginResponse, GetCallerRequest, GetCallerResponse, ListCredentialsRequest,
    ListCredentialsResponse, RedeemLoginRequest, RedeemLoginResponse, UpdateCredentialRequest,
    UpdateCredentialResponse,
};
use ashlar_workflows as workflows;
use ashlar_workflows::lookup::{resolve_in, resource_id};
use ashlar_workflows::scope::{Scope, bare_name};
use ashlar_workflows::trash::trashed_with_key;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::server::ParsedCertificate;
use tonic::{Request, Response, Status};

use crate::authorization::{Issuer, client_certificate, credential_name, issuer, login, roles};
use crate::context::Api;
use crate::convert::timestamp;
use crate::features::hosts::attachments::check_own_nqn;
use crate::features::hosts::service::redact;
use crate::features::{credential_lifetime as lifetime, logins};

/// Maximum name length, the same as for volumes.
const NAME_MAX: usize = 63;

/// Maximum certificate size, enough for a 4096-bit RSA key.
const CERTIFICATE_BYTES_MAX: usize = 4096;

/// Returns the scope in which the volumes of a credential are looked up for `caller`.
fn volume_scope(caller: &Scope, project: Option<&String>) -> Scope {
    project.map_or_else(|| caller.clone(), |project| Scope::Limited(project.clone()))
}

/// Returns the stored name and the record of the credential that the caller means by `name`.
fn find<'a>(
    state: &'a State,
    scope: &Scope,
    name: &str,
) -> Result<(String, &'a credentials::Credential), Status> {
    let qualified = scope.project().map(|project| format!("{project}/{name}"));
    let found = qualified.into_iter().chain([name.to_owned()]).find_map(|key| {
        let credential = state.credentials.get(&key)?;
        let is_visible = scope.limit().is_none_or(|own| credential.project.as_deref() == Some(own));
        is_visible.then_some((key, credential))
    });
    found.ok_or_else(|| Reason::NoSuchResource.status(format!("credential {name} not found")))
}

fn role_to_proto(role: CredentialRole) -> ProtoRole {
    match role {
        CredentialRole::Admin => ProtoRole::Admin,
        CredentialRole::Viewer => ProtoRole::Viewer,
        CredentialRole::CsiController => ProtoRole::CsiController,
        CredentialRole::CsiNode => ProtoRole::CsiNode,
        CredentialRole::Host => ProtoRole::Host,
        CredentialRole::Console => ProtoRole::Console,
    }
}

fn to_proto(state: &State, caller: &Scope, name: &str, credential: &credentials::Credential) -> Credential {
    let creator = credential
        .creator
        .as_ref()
        .filter(|creator| find(state, caller, &creator.name).is_ok_and(|(found, _)| found == creator.name));
    let scope = volume_scope(&Scope::Cluster, credential.project.as_ref());
    let mut volumes = Vec::from_iter(
        credential
            .host
            .iter()
            .flat_map(|host| &host.volumes)
            .filter_map(|id| listed_volume(state, &scope, *id)),
    );
    volumes.sort_by(|a, b| a.display_name.cmp(&b.display_name));
    Credential {
        name: format!("credentials/{name}"),
        display_name: name.to_owned(),
        role: role_to_proto(credential.role).into(),
        expire_time: Some(timestamp(credential.expires_at_ms / 1000)),
        host_nqn: credential.host.as_ref().map(|scope| scope.nqn.clone()).unwrap_or_default(),
        volumes,
        project: credential.project.clone().unwrap_or_default(),
        login: None,
        creator: creator.map(|creator| creator.name.clone()).unwrap_or_default(),
        ends_with_creator: credential.ends_with_creator(),
    }
}

/// Returns `None` if the user's credential has just been deleted.
fn login_to_proto(state: &State, login: &credentials::Login) -> Option<Credential> {
    let details = ashlar_proto::v1::Login {
        user: login.user.clone(),
        origin_url: login.origin.clone(),
        console: login.console().unwrap_or_default().to_owned(),
        start_time: login.started_at_ms().map(|time_ms| timestamp(time_ms / 1000)),
    };
    Some(Credential {
        expire_time: Some(timestamp(login.expires_at_ms / 1000)),
        login: Some(details),
        creator: login.user.clone(),
        ends_with_creator: true,
        ..to_proto(state, &Scope::Cluster, &login.name, state.credentials.get(&login.user)?)
    })
}

/// Returns the unexpired logins of the users of `project`, or of all users, ordered by user.
fn list_logins(state: &State, project: Option<&str>) -> Vec<Credential> {
    let now_ms = now_ms();
    let mut unexpired = Vec::from_iter(state.logins.values().filter(|login| !login.has_expired(now_ms)));
    unexpired.sort_by_key(|login| (login.user.clone(), login.expires_at_ms));
    let described = unexpired.into_iter().filter_map(|login| login_to_proto(state, login));
    described.filter(|login| project.is_none_or(|project| login.project == project)).collect()
}

/// Describes a volume that a credential lists, unless it is gone or outside `scope`.
fn listed_volume(state: &State, scope: &Scope, id: VolumeId) -> Option<CredentialVolume> {
    // The host can attach a volume in the trash again once it is undeleted.
    let volume = state.known_volume(id).filter(|volume| !volume.is_hidden() || volume.is_trashed())?;
    scope.contains(volume.project()).then(|| CredentialVolume {
        uid: id.to_string(),
        display_name: bare_name(&volume.display_name(id)),
        project: volume.project().to_owned(),
    })
}

fn resolve_volumes(state: &State, scope: &Scope, names: &[String]) -> Result<BTreeSet<VolumeId>, Status> {
    names.iter().map(|name| resolve_in(state, scope, resource_id("volumes", name)?)).collect()
}

/// Like [`resolve_volumes`], but a name also selects the volumes in the trash that have or had it. A host would
/// otherwise regain them when they are undeleted.
fn resolve_removals(state: &State, scope: &Scope, names: &[String]) -> Result<BTreeSet<VolumeId>, Status> {
    let mut ids = BTreeSet::new();
    for name in names {
        let key = resource_id("volumes", name)?;
        let deleted = trashed_with_key(state, scope, key);
        match resolve_in(state, scope, key) {
            Ok(id) => ids.extend([id]),
            Err(status) if deleted.is_empty() => return Err(status),
            Err(_) => {}
        }
        ids.extend(deleted.iter().map(|trashed| trashed.id));
    }
    Ok(ids)
}

fn parse_host(
    state: &State,
    scope: &Scope,
    request: &CreateCredentialRequest,
) -> Result<Option<HostScope>, Status> {
    let CreateCredentialRequest { host_nqn, volumes, .. } = request;
    if request.role() == ProtoRole::Host {
        check_own_nqn(host_nqn)?;
        let volumes = resolve_volumes(state, scope, volumes)?;
        Ok(Some(HostScope { nqn: host_nqn.clone(), volumes, allowance_full_ms: 0 }))
    } else if host_nqn.is_empty() && volumes.is_empty() {
        Ok(None)
    } else {
        Err(Reason::InvalidField.status("host_nqn and volumes apply only to the host role"))
    }
}

/// Returns the project to which a new credential is limited. It is never wider than that of its creator.
fn parse_project(scope: &Scope, role: CredentialRole, requested: &str) -> Result<Option<String>, Status> {
    let requested = (!requested.is_empty()).then_some(requested);
    let Some(project) = requested.or(scope.project()).or(role.default_project()) else { return Ok(None) };
    if !is_project_name(project) {
        return Err(Reason::InvalidField.status(format!("project: invalid name {project:?}")));
    }
    scope.check_project(project)?;
    Ok(Some(project.to_owned()))
}

/// Validates a request and builds the credential to store.
fn parse_request(
    state: &State,
    scope: &Scope,
    request: &CreateCredentialRequest,
    creator: Option<&Issuer>,
) -> Result<credentials::Credential, Status> {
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
        ProtoRole::Host => CredentialRole::Host,
        ProtoRole::Console => CredentialRole::Console,
        ProtoRole::Unspecified => return Err(invalid("role: field is required".to_owned())),
    };
    if !(1..=CERTIFICATE_BYTES_MAX).contains(&request.certificate.len()) {
        return Err(invalid(format!(
            "certificate: size must be between 1 and {CERTIFICATE_BYTES_MAX} bytes"
        )));
    }
    ParsedCertificate::try_from(&CertificateDer::from(&*request.certificate))
        .map_err(|error| invalid(format!("certificate: invalid DER encoding: {error}")))?;
    let now_ms = now_ms();
    let expires_at_ms = lifetime::parse_expiry(scope, request, now_ms, creator)?;
    let is_upgraded = state.feature_level >= FeatureLevel::V0_7;
    let creator = if is_upgraded { creator } else { None };
    let project = parse_project(scope, role, &request.project)?;
    let host = parse_host(state, &volume_scope(scope, project.as_ref()), request)?;
    Ok(credentials::Credential {
        certificate: fingerprint(&request.certificate),
        role,
        expires_at_ms,
        ttl_s: expires_at_ms.saturating_sub(now_ms) / 1000,
        host,
        project,
        creator: creator
            .map(|creator| Creator { name: creator.name.clone(), is_outlived: request.outlive_creator }),
        has_chosen_ttl: is_upgraded.then_some(request.ttl.is_some()),
    })
}

/// Returns the name under which a new credential is stored.
fn stored_name(state: &State, scope: &Scope, name: &str) -> Result<String, Status> {
    let Some(project) = scope.limit() else { return Ok(name.to_owned()) };
    if find(state, scope, name).is_ok_and(|(_, existing)| existing.expires_at_ms > now_ms()) {
        return Err(Reason::NameTaken.status(format!("credential {name} already exists")));
    }
    Ok(format!("{project}/{name}"))
}

/// Describes what else ends with a credential, and what stays.
fn describe_revocation(
    state: &State,
    scope: &Scope,
    name: &str,
    successor: Option<&str>,
) -> DeleteCredentialResponse {
    let Revocation { ended, kept, tokens } = Revocation::of(state, name, successor);
    let now_ms = now_ms();
    let describe = |names: BTreeSet<String>| {
        let others = state.credentials.iter().filter(|(other, _)| *other != name && names.contains(*other));
        let valid = others.filter(|(_, credential)| credential.expires_at_ms > now_ms);
        valid.map(|(name, credential)| to_proto(state, scope, name, credential)).collect()
    };
    let tokens = tokens.iter().filter_map(|hash| state.tokens.get(hash));
    let unused = tokens.filter(|token| token.disk.is_none() && token.expires_at_ms > now_ms);
    DeleteCredentialResponse {
        ended_credentials: describe(ended),
        kept_credentials: describe(kept),
        ended_token_count: unused.count() as u32,
    }
}

/// Describes the login that has this code or secret. After the read, this node accepts it from its local state.
async fn describe_login(api: &Api, secret: &str) -> Result<Option<Credential>, Status> {
    let hash = fingerprint(secret.as_bytes());
    api.plane.read(|state| login_to_proto(state, state.logins.get(&hash)?)).await
}

#[tonic::async_trait]
impl CredentialService for Api {
    async fn list_credentials(
        &self,
        request: Request<ListCredentialsRequest>,
    ) -> Result<Response<ListCredentialsResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let state = self.plane.read(State::clone).await?;
        let listed = state.credentials.iter().filter(|(_, credential)| {
            self.scope.project().is_none_or(|project| credential.project.as_deref() == Some(project))
        });
        let mut credentials =
            Vec::from_iter(listed.map(|(name, credential)| to_proto(&state, &self.scope, name, credential)));
        credentials.extend(list_logins(&state, self.scope.project()));
        redact(&request, credentials.iter_mut().map(|credential| &mut credential.host_nqn));
        Ok(Response::new(ListCredentialsResponse { credentials }))
    }

    async fn create_credential(
        &self,
        request: Request<CreateCredentialRequest>,
    ) -> Result<Response<CreateCredentialResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let creator = issuer(&request);
        let is_shared_console = login::is_from_shared_console(&request);
        let request = request.into_inner();
        if is_shared_console && request.role() != ProtoRole::Host {
            return Err(login::refusal("create other credentials than those of hosts"));
        }
        if is_shared_console && request.outlive_creator {
            return Err(login::refusal("create a credential that outlives that of its user"));
        }
        let state = self.plane.read(State::clone).await?;
        let credential = parse_request(&state, &self.scope, &request, creator.as_ref())?;
        self.plane.wait_for_certificate().await?;
        let name = stored_name(&state, &self.scope, &request.display_name)?;
        // The holder of that certificate would otherwise act with the role and the project of the new credential.
        if (is_shared_console || self.scope.limit().is_some())
            && credentials::authenticate(&state, &credential.certificate, now_ms()).is_some()
        {
            return Err(
                Reason::InvalidField.status("certificate: another credential has it; generate a new key")
            );
        }
        let created = to_proto(&state, &self.scope, &name, &credential);
        workflows::submit(self, Command::Credential(CredentialCommand::Add { name, credential })).await?;
        let read = self.plane.read(|state| {
            (
                pki::ca_bundle(state),
                state.members.values().flat_map(|member| member.addresses().cloned()).collect(),
            )
        });
        let (ca_certificate, addresses) = read.await?;
        Ok(Response::new(CreateCredentialResponse { credential: Some(created), ca_certificate, addresses }))
    }

    async fn update_credential(
        &self,
        request: Request<UpdateCredentialRequest>,
    ) -> Result<Response<UpdateCredentialResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let UpdateCredentialRequest { name, add_volumes, remove_volumes, renew, ttl } = request.get_ref();
        if *renew && login::is_from_shared_console(&request) {
            return Err(login::refusal("renew a credential"));
        }
        if ttl.is_some() && !renew {
            return Err(Reason::InvalidField.status("ttl: applies only with renew"));
        }
        if !add_volumes.is_empty() {
            login::require_recent(&request, roles::GIVE_ACCESS)?;
        }
        let name = resource_id("credentials", name)?;
        let state = self.plane.read(State::clone).await?;
        let (name, credential) = find(&state, &self.scope, name)?;
        let scope = volume_scope(&self.scope, credential.project.as_ref());
        let add = resolve_volumes(&state, &scope, add_volumes)?;
        let remove = resolve_removals(&state, &scope, remove_volumes)?;
        let caller = issuer(&request);
        let renewal = renew.then(|| lifetime::renewal(&self.scope, &name, credential, *ttl, caller.as_ref()));
        let renewal = renewal.transpose()?;
        let is_update = !renew || !add_volumes.is_empty() || !remove_volumes.is_empty();
        let update = is_update.then(|| CredentialCommand::Update { name: name.clone(), add, remove });
        for command in update.into_iter().chain(renewal) {
            workflows::submit(self, Command::Credential(command)).await?;
        }
        let state = self.plane.read(State::clone).await?;
        let credential =
            state.credentials.get(&name).map(|credential| to_proto(&state, &self.scope, &name, credential));
        Ok(Response::new(UpdateCredentialResponse { credential }))
    }

    async fn delete_credential(
        &self,
        request: Request<DeleteCredentialRequest>,
    ) -> Result<Response<DeleteCredentialResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let state = self.plane.read(State::clone).await?;
        let given = resource_id("credentials", &request.get_ref().name)?;
        let name = if list_logins(&state, self.scope.limit()).iter().any(|login| login.display_name == given)
        {
            given.to_owned()
        } else {
            let (name, credential) = find(&state, &self.scope, given)?;
            // Unlike a cluster administrator, a tenant cannot get a new credential on a node.
            if client_certificate(&request).is_some_and(|own| fingerprint(own) == credential.certificate) {
                self.scope.check_unlimited(&format!("delete credential {name} in a call that uses it"))?;
            }
            name
        };
        // The holder of a credential replaces it by deleting it with one that it has created.
        let successor = issuer(&request)
            .map(|caller| caller.name)
            .filter(|caller| *caller != name && Revocation::of(&state, &name, None).ended.contains(caller));
        let response = describe_revocation(&state, &self.scope, &name, successor.as_deref());
        self.commit(Command::Credential(CredentialCommand::Remove { name, successor })).await?;
        self.secure_against_recovery().await;
        Ok(Response::new(response))
    }

    async fn get_caller(
        &self,
        request: Request<GetCallerRequest>,
    ) -> Result<Response<GetCallerResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        // Callers on the local socket have no credential.
        let role = request.extensions().get().copied().unwrap_or(CredentialRole::Admin);
        let login = match login::shared_login(&request) {
            Some(login) => self.plane.read_local(|state| login_to_proto(state, login)).await?,
            None => None,
        };
        Ok(Response::new(GetCallerResponse {
            display_name: credential_name(&request).unwrap_or("local").to_owned(),
            role: role_to_proto(role).into(),
            project: self.scope.limit().unwrap_or_default().to_owned(),
            login,
        }))
    }

    async fn create_login(
        &self,
        request: Request<CreateLoginRequest>,
    ) -> Result<Response<CreateLoginResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let code = logins::create(self, &request).await?;
        let credential = describe_login(self, &code).await?;
        Ok(Response::new(CreateLoginResponse { credential, code }))
    }

    async fn redeem_login(
        &self,
        request: Request<RedeemLoginRequest>,
    ) -> Result<Response<RedeemLoginResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let secret = logins::redeem(self, &request).await?;
        let credential = describe_login(self, &secret).await?;
        Ok(Response::new(RedeemLoginResponse { credential, secret }))
    }

    async fn end_login(
        &self,
        request: Request<EndLoginRequest>,
    ) -> Result<Response<EndLoginResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        logins::end(self, &request).await?;
        Ok(Response::new(EndLoginResponse {}))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use ashlar_control::ids::{Instance, MemberId, NodeId, PoolId, ReplicaId};
    use ashlar_control::nodes::NodeCommand;
    use ashlar_control::volumes::{
        CreateVolume, Deletion, IndependentSource, Placement, VolumeCommand, VolumeSource, VolumeSpec,
    };
    use ashlar_control::{Entry, apply, credentials};
    use ashlar_workflows::trash::check_hosts_can_change;
    use uuid::Uuid;

    use super::*;

    const DELETED: VolumeId = VolumeId(Uuid::from_u128(1));
    const LIVE: VolumeId = VolumeId(Uuid::from_u128(2));
    const POOL: PoolId = PoolId(Uuid::from_u128(3));
    const VOLUME_BYTES: u64 = 64 << 20;

    fn create_db(volume: VolumeId) -> Command {
        Command::Volume(VolumeCommand::Create(Box::new(CreateVolume {
            volume,
            name: "db".to_owned(),
            bytes: VOLUME_BYTES,
            padding_bytes: 0,
            spec: VolumeSpec { replica_count: 1, ..VolumeSpec::default() },
            hosts: BTreeSet::new(),
            source: VolumeSource::Independent(IndependentSource::empty(VOLUME_BYTES, 1)),
            segments: vec![vec![Placement { replica: ReplicaId(Uuid::new_v4()), pool: POOL }]],
        })))
    }

    /// Returns a cluster in which a volume has taken the name `db` from one in the trash.
    fn cluster_with_reused_name() -> State {
        let node = NodeId(Uuid::from_u128(4));
        let commands = [
            Command::Node(NodeCommand::Register {
                node,
                name: "a".to_owned(),
                instance: Instance(Uuid::from_u128(5)),
                member: MemberId(1),
                addresses: Vec::new(),
                topology: BTreeMap::new(),
            }),
            Command::Node(NodeCommand::SetPool {
                pool: POOL,
                node,
                name: "fast".to_owned(),
                class: "nvme".to_owned(),
                capacity_bytes: 100 * VOLUME_BYTES,
                is_volatile: false,
            }),
            create_db(DELETED),
            Command::Volume(VolumeCommand::Delete { volume: DELETED, deletion: Deletion::ToTrash }),
            create_db(LIVE),
        ];
        let mut state = State::new(Uuid::nil());
        for command in commands {
            apply(&mut state, &Entry { now_ms: 0, request: None, command }).expect("apply command");
        }
        state
    }

    #[test]
    fn access_that_an_undelete_restores_is_listed_and_never_seems_removed() {
        let state = cluster_with_reused_name();
        let credential = credentials::Credential {
            project: None,
            certificate: String::new(),
            role: CredentialRole::Host,
            expires_at_ms: 0,
            ttl_s: 0,
            host: Some(HostScope { nqn: String::new(), volumes: [DELETED].into(), allowance_full_ms: 0 }),
            creator: None,
            has_chosen_ttl: None,
        };
        let listed = to_proto(&state, &Scope::Cluster, "web1", &credential).volumes;
        assert_eq!(Vec::from_iter(listed.iter().map(|volume| volume.display_name.as_str())), ["db~00000000"]);

        let removed =
            |name: &str| resolve_removals(&state, &Scope::Cluster, &[format!("volumes/{name}")]).ok();
        assert_eq!(removed("db"), Some(BTreeSet::from([DELETED, LIVE])));
        assert_eq!(removed("db~00000000"), Some(BTreeSet::from([DELETED])));
        assert_eq!(removed("logs"), None);

        assert!(check_hosts_can_change(&state, DELETED).is_err());
        assert!(check_hosts_can_change(&state, LIVE).is_ok());
    }
}
