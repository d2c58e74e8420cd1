//! Adds targets, and opens them for requests and jobs.

use std::path::{Path, PathBuf};

use ashlar_backup::{BackupError, Key, Location, Repository};
use ashlar_cipher::{Purpose, Zeroizing};
use ashlar_control::command::BackupChange;
use ashlar_control::state::{BackupTarget, Secret, State, TargetSecrets};
use ashlar_proto::names::Name;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{self, BackupSecrets, SetBackupTargetRequest};
use tonic::Status;

use super::catalog::target_to_proto;
use super::target_status;
use crate::client::{DataClient, Workflows};
use crate::encryption::cipher_status;
use crate::lookup::resource_id;

/// Maximum size of all settings of a target, which are in the cluster state.
const SETTINGS_BYTES_MAX: usize = 64 << 10;

/// Returns the targets that a name selects: that one, or all for `-`.
pub(super) fn select<'a>(
    state: &'a State,
    name: &str,
) -> Result<Vec<(&'a String, &'a BackupTarget)>, Status> {
    let found = Vec::from_iter(state.backups.targets.iter().filter(|(own, _)| name == "-" || *own == name));
    if !found.is_empty() {
        return Ok(found);
    }
    if name == "-" {
        return Err(
            Reason::NoSuchResource.status("there is no backup target; run `ashlar backup target add`")
        );
    }
    Err(Reason::NoSuchResource.status(format!("backup target {name} not found")))
}

/// Returns the name of the writable target that a resource name selects.
pub(super) fn select_writable(state: &State, resource: &str) -> Result<String, Status> {
    let mut found = select(state, resource_id("backupTargets", resource)?)?;
    found.retain(|(_, target)| !target.is_read_only);
    match Vec::from_iter(found.iter().map(|(name, _)| name.as_str()))[..] {
        [name] => Ok(name.to_owned()),
        [] => Err(Reason::TargetUnusable.status("the backup target is read-only; add a writable one")),
        ref all => {
            Err(Reason::InvalidField.status(format!("specify --target with one of {}", all.join(", "))))
        }
    }
}

fn parse(target: v1::BackupTarget, secrets: BackupSecrets) -> Result<BackupTarget, Status> {
    let invalid = |text: String| Reason::InvalidField.status(text);
    let v1::BackupTarget { display_name, url, endpoint, region, ca_certificates, read_only, .. } = target;
    let BackupSecrets { access_key_id: id, secret_access_key: secret, encryption_key } = secrets;
    Name::parse(&display_name).map_err(|error| invalid(format!("display_name: {error}")))?;
    let fields = [&url, &endpoint, &region, &ca_certificates, &id, &secret, &encryption_key];
    if fields.iter().map(|field| field.len()).sum::<usize>() > SETTINGS_BYTES_MAX {
        return Err(invalid(format!("the settings of a target must not exceed {SETTINGS_BYTES_MAX} bytes")));
    }
    if id.is_empty() != secret.is_empty() {
        return Err(invalid(
            "specify both the access key ID and the secret access key, or neither".to_owned(),
        ));
    }
    let optional = |text: String| if text.is_empty() { None } else { Some(text) };
    let key = optional(encryption_key);
    let parsed = key.as_deref().map(Key::parse).transpose().map_err(|error| invalid(error.to_string()))?;
    let credentials = optional(id).map(|id| (Secret(id), Secret(secret)));
    let url = if url.starts_with('/') {
        PathBuf::from_iter(Path::new(&url).components()).display().to_string()
    } else {
        url.trim_end_matches('/').to_owned()
    };
    Ok(BackupTarget {
        url,
        endpoint: optional(endpoint),
        region: optional(region),
        ca_certificates: optional(ca_certificates),
        is_read_only: read_only,
        key_id: parsed.map(|key| key.id().to_owned()),
        secrets: Some(TargetSecrets { credentials, key: key.map(Secret) }),
        wrapped_secrets: None,
    })
}

impl<C: DataClient> Workflows<'_, C> {
    fn secrets(&self, name: &str, target: &BackupTarget) -> Result<TargetSecrets, Status> {
        if let Some(wrapped) = &target.wrapped_secrets {
            let plain = self.0.keyring().unwrap(wrapped, Purpose::BackupTarget).map_err(|error| {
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
    fn wrap_secrets(&self, state: &State, mut target: BackupTarget) -> Result<BackupTarget, Status> {
        if let Some(settings) = state.encryption
            && let Some(secrets) = target.secrets.take_if(|secrets| !secrets.is_empty())
        {
            let plain = serde_json::to_vec(&secrets).map_err(|error| Status::internal(error.to_string()))?;
            let plain = Zeroizing::new(plain);
            let keyring = self.0.keyring();
            let wrapped = keyring
                .get(settings.current)
                .and_then(|key| key.wrap(&plain, Purpose::BackupTarget, self.0.entropy()));
            target.wrapped_secrets = Some(wrapped.map_err(cipher_status)?);
        }
        Ok(target)
    }

    async fn connect(&self, name: &str, target: &BackupTarget) -> Result<Repository<C::Bucket>, Status> {
        let secrets = self.secrets(name, target)?;
        let failed = target_status(name);
        let location = Location {
            url: target.url.clone(),
            endpoint: target.endpoint.clone(),
            region: target.region.clone(),
            ca_certificates: target.ca_certificates.clone(),
            credentials: secrets.credentials.map(|(id, secret)| (id.0, secret.0)),
            ..Location::default()
        };
        let key = secrets.key.as_ref().map(|key| Key::parse(&key.0)).transpose().map_err(failed)?;
        Ok(Repository::new(self.0.open_bucket(location).await.map_err(failed)?, key))
    }

    /// Opens a target, and checks that it is the one that was set up.
    pub(super) async fn open_target(
        &self,
        state: &State,
        name: &str,
    ) -> Result<Repository<C::Bucket>, Status> {
        let missing = || Reason::NoSuchResource.status(format!("backup target {name} not found"));
        let target = state.backups.targets.get(name).ok_or_else(missing)?;
        let repository = self.connect(name, target).await?;
        repository.check().await.map_err(target_status(name))?;
        Ok(repository)
    }

    /// Adds a target or replaces its settings.
    ///
    /// # Errors
    /// Fails if the settings are invalid, or this node cannot use the target.
    pub async fn set_target(&self, request: SetBackupTargetRequest) -> Result<v1::BackupTarget, Status> {
        let state = self.0.read().await?;
        let target = request.target.unwrap_or_default();
        let name = target.display_name.clone();
        let target = parse(target, request.secrets.unwrap_or_default())?;
        if !request.replace && state.backups.targets.contains_key(&name) {
            return Err(
                Reason::NameTaken.status(format!("backup target {name} already exists; use --replace"))
            );
        }
        // Each would take the series of the other for foreign.
        for (other_name, other) in &state.backups.targets {
            if *other_name != name && other.url == target.url && other.endpoint == target.endpoint {
                return Err(
                    Reason::NameTaken.status(format!("backup target {other_name} already has this location"))
                );
            }
        }
        let repository = self.connect(&name, &target).await?;
        let is_in_use = state.backups.series.keys().any(|key| key.target == name);
        if target.is_read_only || is_in_use {
            repository.check().await.map_err(target_status(&name))?;
        }
        if !target.is_read_only {
            repository.initialize().await.map_err(target_status(&name))?;
        }
        let response = target_to_proto(&name, &target);
        let target = self.wrap_secrets(&state, target)?;
        self.change_backups(BackupChange::SetTarget { name, target }).await?;
        Ok(response)
    }
}
