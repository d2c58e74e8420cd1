//! Adds targets, and opens them for requests and jobs.

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};

use ashlar_backup::{Addressing, BackupError, Key, Location, Repository};
use ashlar_cipher::{Purpose, Zeroizing};
use ashlar_control::backups::{BackupCommand, BackupTarget, BucketAddressing, TargetSecrets};
use ashlar_control::credentials::Secret;
use ashlar_control::projects::{self, KUBERNETES_PROJECT, is_project_name};
use ashlar_control::state::State;
use ashlar_proto::names::Name;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{self, BackupSecrets, SetBackupTargetRequest, UpdateBackupTargetRequest};
use tonic::Status;

use super::bandwidth::node_share;
use super::catalog::target_to_proto;
use super::{change_backups, target_status};
use crate::client::DataClient;
use crate::encryption::cipher_status;
use crate::lookup::resource_id;
use crate::scope::Scope;

/// Maximum size of all settings of a target, which are in the cluster state.
const SETTINGS_BYTES_MAX: usize = 64 << 10;

/// The lowest bandwidth limit in bytes per second. The share of a node must still keep its connections busy.
const BANDWIDTH_LIMIT_MIN: u64 = 64 << 10;

/// Maximum number of projects that a target names.
const PROJECTS_MAX: usize = 64;

/// Returns the targets that a name selects: that one, or for `-` all that the caller's project may use. To a limited
/// caller, the others do not exist.
pub(super) fn select<'a>(
    state: &'a State,
    scope: &Scope,
    name: &str,
) -> Result<Vec<(&'a String, &'a BackupTarget)>, Status> {
    let project = if name == "-" { scope.project() } else { scope.limit() };
    let named = state.backups.targets.iter().filter(|(own, _)| name == "-" || *own == name);
    let found =
        Vec::from_iter(named.filter(|(_, target)| project.is_none_or(|project| target.is_open_to(project))));
    if !found.is_empty() {
        return Ok(found);
    }
    if name == "-"
        && let Some(project) = project
    {
        return Err(Reason::NoSuchResource.status(format!(
            "project {project} has no backup target; a cluster administrator can run `ashlar backup target add`"
        )));
    }
    if name == "-" {
        return Err(
            Reason::NoSuchResource.status("there is no backup target; run `ashlar backup target add`")
        );
    }
    Err(Reason::NoSuchResource.status(format!("backup target {name} not found")))
}

/// Returns the name of the writable target that a resource name selects.
pub(crate) fn select_writable(state: &State, scope: &Scope, resource: &str) -> Result<String, Status> {
    let mut found = select(state, scope, resource_id("backupTargets", resource)?)?;
    found.retain(|(_, target)| !target.is_read_only);
    match Vec::from_iter(found.iter().map(|(name, _)| name.as_str()))[..] {
        [name] => Ok(name.to_owned()),
        [] => Err(Reason::TargetUnusable.status("the backup target is read-only; add a writable one")),
        ref all => {
            Err(Reason::InvalidField.status(format!("specify --target with one of {}", all.join(", "))))
        }
    }
}

/// Lists the targets that the caller's project may use.
pub fn list_targets(state: &State, scope: &Scope) -> Vec<v1::BackupTarget> {
    let mut all = Vec::new();
    for (name, target) in select(state, scope, "-").unwrap_or_default() {
        let mut target = target_to_proto(name, target);
        target.projects.retain(|project| scope.contains(project));
        target.foreign_readers.retain(|project| scope.contains(project));
        all.push(target);
    }
    all
}

/// The projects of a new target need not exist, so that a recovery can create them.
fn parse_projects(projects: Vec<String>) -> Result<BTreeSet<String>, Status> {
    if projects.len() > PROJECTS_MAX {
        return Err(
            Reason::InvalidField.status(format!("projects: a target can name at most {PROJECTS_MAX}"))
        );
    }
    match projects.iter().find(|project| !is_project_name(project)) {
        Some(invalid) => Err(Reason::InvalidField.status(format!("projects: invalid name {invalid:?}"))),
        None => Ok(projects.into_iter().collect()),
    }
}

/// Checks that the projects that an update adds exist. A misspelled one would lose access to its backups.
fn check_added_projects(state: &State, old: &BTreeSet<String>, new: &BTreeSet<String>) -> Result<(), Status> {
    match new
        .difference(old)
        .find(|name| *name != KUBERNETES_PROJECT && projects::find_project(state, name).is_none())
    {
        Some(name) => {
            Err(Reason::NoSuchResource.status(format!("project {name} not found; see `ashlar project list`")))
        }
        None => Ok(()),
    }
}

fn optional(text: String) -> Option<String> {
    if text.is_empty() { None } else { Some(text) }
}

fn check_size(fields: &[&String]) -> Result<(), Status> {
    if fields.iter().map(|field| field.len()).sum::<usize>() > SETTINGS_BYTES_MAX {
        let text = format!("the settings of a target must not exceed {SETTINGS_BYTES_MAX} bytes");
        return Err(Reason::InvalidField.status(text));
    }
    Ok(())
}

fn parse_secrets(secrets: BackupSecrets) -> Result<TargetSecrets, Status> {
    let BackupSecrets { access_key_id: id, secret_access_key: secret, session_token, encryption_key } =
        secrets;
    check_size(&[&id, &secret, &session_token, &encryption_key])?;
    if id.is_empty() != secret.is_empty() || (id.is_empty() && !session_token.is_empty()) {
        return Err(Reason::InvalidField.status(
            "specify both the access key ID and the secret access key, or neither of them and no session token",
        ));
    }
    Ok(TargetSecrets {
        credentials: optional(id).map(|id| (Secret(id), Secret(secret))),
        session_token: optional(session_token).map(Secret),
        key: optional(encryption_key).map(Secret),
    })
}

/// Validates the CA certificates of a target or a receiver. They are stored in clear text, and those of a target are
/// listed to all its projects, so the file that a server has for its certificate and its key must not get in.
///
/// # Errors
/// Fails if the text has a private key, or no certificate.
pub fn parse_ca_certificates(pem: String) -> Result<Option<String>, Status> {
    if pem.contains("PRIVATE KEY-----") {
        return Err(Reason::InvalidField
            .status("ca_certificates: contains a private key; give only the certificates"));
    }
    if !pem.is_empty() && !pem.contains("-----BEGIN CERTIFICATE-----") {
        return Err(Reason::InvalidField.status("ca_certificates: expected certificates in PEM format"));
    }
    Ok(optional(pem))
}

fn parse_limit(bytes_per_second: u64) -> Result<Option<NonZeroU64>, Status> {
    if (1..BANDWIDTH_LIMIT_MIN).contains(&bytes_per_second) {
        return Err(Reason::InvalidField.status(format!(
            "a bandwidth limit of {bytes_per_second} bytes per second is too low; specify at least 64K, or 0 for none"
        )));
    }
    Ok(NonZeroU64::new(bytes_per_second))
}

fn parse(target: v1::BackupTarget, secrets: BackupSecrets) -> Result<BackupTarget, Status> {
    let invalid = |text: String| Reason::InvalidField.status(text);
    let addressing = match v1::BucketAddressing::try_from(target.addressing) {
        Ok(v1::BucketAddressing::Unspecified) => None,
        Ok(v1::BucketAddressing::Path) => Some(BucketAddressing::Path),
        Ok(v1::BucketAddressing::VirtualHosted) => Some(BucketAddressing::VirtualHosted),
        Err(error) => return Err(invalid(format!("addressing: {error}"))),
    };
    let bandwidth_limit = parse_limit(target.bandwidth_limit_bytes_per_second)?;
    let verify_interval_s = target.verify_interval_seconds;
    let v1::BackupTarget {
        display_name,
        url,
        endpoint,
        region,
        ca_certificates,
        read_only,
        projects,
        foreign_readers,
        ..
    } = target;
    Name::parse(&display_name).map_err(|error| invalid(format!("display_name: {error}")))?;
    check_size(&[&url, &endpoint, &region, &ca_certificates])?;
    let secrets = parse_secrets(secrets)?;
    let parsed = secrets.key.as_ref().map(|key| Key::parse(&key.0)).transpose();
    let parsed = parsed.map_err(|error| invalid(error.to_string()))?;
    let url = if url.starts_with('/') {
        PathBuf::from_iter(Path::new(&url).components()).display().to_string()
    } else {
        url.trim_end_matches('/').to_owned()
    };
    Ok(BackupTarget {
        url,
        endpoint: optional(endpoint),
        region: optional(region),
        addressing,
        bandwidth_limit,
        ca_certificates: parse_ca_certificates(ca_certificates)?,
        is_read_only: read_only,
        projects: parse_projects(projects)?,
        foreign_readers: parse_projects(foreign_readers)?,
        verify_interval_s,
        key_id: parsed.map(|key| key.id().to_owned()),
        secrets: Some(secrets),
        wrapped_secrets: None,
    })
}

fn target_secrets(
    client: &impl DataClient,
    name: &str,
    target: &BackupTarget,
) -> Result<TargetSecrets, Status> {
    if let Some(wrapped) = &target.wrapped_secrets {
        let plain = client.keyring().unwrap(wrapped, Purpose::BackupTarget).map_err(|error| {
            Reason::MasterKeyMissing.status(format!(
                "target {name}: the contacted node failed to decrypt its secrets: {error}; see `ashlar key list`. \
                 If no node has the key, activate another and run `ashlar backup target add --replace`"
            ))
        })?;
        return serde_json::from_slice(&plain)
            .map_err(|_| Status::internal(format!("target {name} has invalid secrets")));
    }
    target.secrets.clone().ok_or_else(|| {
        let text = "its secrets were lost in a restore of the control plane; run `ashlar backup target add \
            --replace`";
        target_status(name)(BackupError::Invalid(text.to_owned()))
    })
}

/// Wraps the secrets of a new target, if the cluster has a master key (ENCRYPTION E14).
fn wrap_secrets(
    client: &impl DataClient,
    state: &State,
    mut target: BackupTarget,
) -> Result<BackupTarget, Status> {
    if let Some(settings) = state.encryption
        && let Some(secrets) = target.secrets.take_if(|secrets| !secrets.is_empty())
    {
        let plain = serde_json::to_vec(&secrets).map_err(|error| Status::internal(error.to_string()))?;
        let plain = Zeroizing::new(plain);
        let keyring = client.keyring();
        let wrapped = keyring
            .get(settings.current)
            .and_then(|key| key.wrap(&plain, Purpose::BackupTarget, client.entropy()));
        target.wrapped_secrets = Some(wrapped.map_err(cipher_status)?);
    }
    Ok(target)
}

async fn connect<C: DataClient>(
    client: &C,
    name: &str,
    target: &BackupTarget,
) -> Result<Repository<C::Bucket>, Status> {
    let secrets = target_secrets(client, name, target)?;
    let failed = target_status(name);
    let location = Location {
        url: target.url.clone(),
        endpoint: target.endpoint.clone(),
        region: target.region.clone(),
        ca_certificates: target.ca_certificates.clone(),
        credentials: secrets.credentials.map(|(id, secret)| (id.0, secret.0)),
        session_token: secrets.session_token.map(|token| token.0),
        addressing: target.addressing.map(|addressing| match addressing {
            BucketAddressing::Path => Addressing::Path,
            BucketAddressing::VirtualHosted => Addressing::VirtualHosted,
        }),
    };
    let key = secrets.key.as_ref().map(|key| Key::parse(&key.0)).transpose().map_err(failed)?;
    Ok(Repository::new(client.open_bucket(location).await.map_err(failed)?, key))
}

/// Opens a target, and checks that it is the one that was set up.
pub(super) async fn open_target<C: DataClient>(
    client: &C,
    state: &State,
    name: &str,
) -> Result<Repository<C::Bucket>, Status> {
    let missing = || Reason::NoSuchResource.status(format!("backup target {name} not found"));
    let target = state.backups.targets.get(name).ok_or_else(missing)?;
    let repository = connect(client, name, target).await?;
    repository.limit_bandwidth(node_share(state, name));
    repository.check().await.map_err(target_status(name))?;
    Ok(repository)
}

/// Checks that this node can read a target.
///
/// # Errors
/// Says why it cannot, starting with the name of the target.
pub async fn check_target(client: &impl DataClient, state: &State, name: &str) -> Result<(), Status> {
    open_target(client, state, name).await.map(drop)
}

/// Adds a target or replaces its settings.
///
/// # Errors
/// Fails if the settings are invalid, or this node cannot use the target.
pub async fn set_target(
    client: &impl DataClient,
    request: SetBackupTargetRequest,
) -> Result<v1::BackupTarget, Status> {
    let state = client.read().await?;
    let target = request.target.unwrap_or_default();
    let name = target.display_name.clone();
    let target = parse(target, request.secrets.unwrap_or_default())?;
    if !request.replace && state.backups.targets.contains_key(&name) {
        return Err(Reason::NameTaken.status(format!("backup target {name} already exists; use --replace")));
    }
    // Each would take the series of the other for foreign.
    for (other_name, other) in &state.backups.targets {
        if *other_name != name && other.url == target.url && other.endpoint == target.endpoint {
            return Err(
                Reason::NameTaken.status(format!("backup target {other_name} already has this location"))
            );
        }
    }
    let repository = connect(client, &name, &target).await?;
    let is_in_use = state.backups.series.keys().any(|key| key.target == name);
    if target.is_read_only || is_in_use {
        repository.check().await.map_err(target_status(&name))?;
    }
    if !target.is_read_only {
        repository.initialize().await.map_err(target_status(&name))?;
    }
    let response = target_to_proto(&name, &target);
    let target = wrap_secrets(client, &state, target)?;
    change_backups(client, BackupCommand::SetTarget { name, target }).await?;
    Ok(response)
}

/// Changes the bandwidth limit, the verification, the projects or the credentials of a target.
///
/// # Errors
/// Fails if there is no such target, the request is invalid, or this node cannot use the new credentials.
pub async fn update_target(
    client: &impl DataClient,
    request: UpdateBackupTargetRequest,
) -> Result<v1::BackupTarget, Status> {
    let state = client.read().await?;
    let name = resource_id("backupTargets", &request.name)?;
    let missing = || Reason::NoSuchResource.status(format!("backup target {name} not found"));
    let mut target = state.backups.targets.get(name).ok_or_else(missing)?.clone();
    if let Some(limit) = request.bandwidth_limit_bytes_per_second {
        target.bandwidth_limit = parse_limit(limit)?;
    } else if request.credentials.is_none()
        && request.verify_interval_seconds.is_none()
        && request.projects.is_none()
        && request.foreign_readers.is_none()
    {
        return Err(Reason::InvalidField
            .status("specify a bandwidth limit, a verification interval, projects or credentials"));
    }
    target.verify_interval_s = request.verify_interval_seconds.or(target.verify_interval_s);
    if let Some(list) = &request.projects {
        let projects = parse_projects(list.projects.clone())?;
        check_added_projects(&state, &target.projects, &projects)?;
        target.projects = projects;
    }
    if let Some(list) = &request.foreign_readers {
        let readers = parse_projects(list.projects.clone())?;
        check_added_projects(&state, &target.foreign_readers, &readers)?;
        target.foreign_readers = readers;
    }
    match request.credentials {
        None => {
            change_backups(
                client,
                BackupCommand::UpdateTarget {
                    name: name.to_owned(),
                    bandwidth_limit: request.bandwidth_limit_bytes_per_second,
                    verify_interval_s: request.verify_interval_seconds,
                    projects: request.projects.is_some().then(|| target.projects.clone()),
                    foreign_readers: request
                        .foreign_readers
                        .is_some()
                        .then(|| target.foreign_readers.clone()),
                },
            )
            .await?;
        }
        Some(credentials) => {
            let new = parse_secrets(credentials)?;
            if new.key.is_some() || !target.url.starts_with("s3://") {
                return Err(
                    Reason::InvalidField.status("only the credentials of an S3 target can be replaced")
                );
            }
            let key = if target.key_id.is_some() { target_secrets(client, name, &target)?.key } else { None };
            target.secrets = Some(TargetSecrets { key, ..new });
            target.wrapped_secrets = None;
            let repository = connect(client, name, &target).await?;
            repository.check().await.map_err(target_status(name))?;
            if !target.is_read_only {
                repository.initialize().await.map_err(target_status(name))?;
            }
            let target = wrap_secrets(client, &state, target.clone())?;
            change_backups(client, BackupCommand::SetTarget { name: name.to_owned(), target }).await?;
        }
    }
    Ok(target_to_proto(name, &target))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_adds_only_projects_that_exist() {
        let state = State::new(uuid::Uuid::nil());
        let old = BTreeSet::from(["planned".to_owned()]);
        let check = |name: &str| check_added_projects(&state, &old, &[name.to_owned()].into()).is_ok();
        assert_eq!(["default", "kubernetes", "planned", "typo"].map(check), [true, true, true, false]);
    }
}
