//! The settings in the entry of a plan, and the commands that apply them. An entry is validated like any request.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use ashlar_backup::Manifest;
use ashlar_control::Command;
use ashlar_control::command::{BackupChange, PolicyChange, ProjectChange};
use ashlar_control::ids::{SeriesId, VolumeId};
use ashlar_control::operator::{NewVolume, Request};
use ashlar_control::state::{
    Authority, CopyDestination, FailureDomain, Grant, HostProtection, Mechanism, Population, Protection,
    QualifiedName, Restore, SeriesKey, State, VolumeDescription, WriteCache,
};
use ashlar_nvme::ids::Nqn;
use ashlar_proto::names::check_topology;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{
    self, CreateVolumeRequest, IoLimits, RecoveredGrant, RequiredSecurity, VolumeRecovery,
};
use tonic::Status;

use super::choice::Choice;
use crate::backup::restore::restore_goal;
use crate::copies::protection_of;
use crate::policies::parse_recovered;
use crate::scope::Scope;
use crate::volume_spec::{describe_locality, validate_create};

/// Returns the settings that a description has, without hosts.
fn described(name: &str, description: &VolumeDescription) -> CreateVolumeRequest {
    let limits = description.io_limits;
    let is_required = |mechanism| description.required_security.contains(&mechanism);
    CreateVolumeRequest {
        display_name: name.to_owned(),
        labels: description.labels.clone().into_iter().collect(),
        replica_count: description.replica_count,
        failure_domain: description.domain.as_ref().map(FailureDomain::to_string).unwrap_or_default(),
        class: description.class.clone().unwrap_or_default(),
        preferred_topology: description.preferred_topology.clone().into_iter().collect(),
        locality: describe_locality(description.locality).into(),
        write_through: Some(description.write_cache == WriteCache::WriteThrough),
        thick_snapshots: description.has_thick_snapshots,
        delete_protection: description.is_protected,
        io_limits: Some(IoLimits {
            iops: limits.iops,
            burst_ios: limits.burst_ios,
            bytes_per_second: limits.bytes_per_s,
            burst_bytes: limits.burst_bytes,
        }),
        required_security: Some(RequiredSecurity {
            authentication: is_required(Mechanism::Authentication),
            tls: is_required(Mechanism::Tls),
        }),
        ..CreateVolumeRequest::default()
    }
}

/// Returns whether a cluster could have written a description. Its policies are checked one by one.
pub(super) fn is_valid_description(description: &VolumeDescription) -> bool {
    let has_valid_domain = match &description.domain {
        Some(FailureDomain::Topology(key)) => check_topology(1, [key, key]).is_ok(),
        _ => true,
    };
    has_valid_domain
        && description.grants.keys().all(|nqn| Nqn::parse(nqn).is_ok())
        && validate_create(&Scope::Cluster, described("any", description)).is_ok()
}

/// Returns the settings of a volume that is recovered from the backup with `manifest`.
pub(super) fn settings(
    name: &str,
    manifest: &Manifest,
    description: Option<&VolumeDescription>,
) -> CreateVolumeRequest {
    let base = match description {
        Some(description) => described(name, description),
        None => CreateVolumeRequest {
            display_name: name.to_owned(),
            labels: manifest.labels.clone().into_iter().collect(),
            replica_count: manifest.replica_count,
            // The mode is unknown, and write-back is the one that an operator can still change.
            write_through: Some(false),
            ..CreateVolumeRequest::default()
        },
    };
    CreateVolumeRequest {
        size_bytes: manifest.size_bytes,
        block_size: manifest.block_size,
        // A target cannot override the default of a cluster that encrypts.
        encrypted: manifest.encrypted.then_some(true),
        ..base
    }
}

pub(super) fn grant_to_proto(nqn: &str, grant: Grant) -> RecoveredGrant {
    RecoveredGrant {
        host_nqn: nqn.to_owned(),
        read_only: grant.is_read_only,
        needs_keys: grant.keys != HostProtection::None,
        needs_tls_key: grant.keys == HostProtection::Tls,
    }
}

fn parse_grants(grants: &[RecoveredGrant]) -> Result<BTreeMap<String, Grant>, Status> {
    let mut parsed = BTreeMap::new();
    for grant in grants {
        Nqn::parse(&grant.host_nqn)
            .map_err(|error| Reason::InvalidField.status(format!("grants: {error}")))?;
        let keys = if grant.needs_tls_key {
            HostProtection::Tls
        } else if grant.needs_keys {
            HostProtection::Authentication
        } else {
            HostProtection::None
        };
        parsed.insert(grant.host_nqn.clone(), Grant { is_read_only: grant.read_only, keys });
    }
    Ok(parsed)
}

pub(super) fn policy_command(policy: &v1::Policy, key: &SeriesKey, now_ms: u64) -> Result<Command, Status> {
    let policy = parse_recovered(policy.clone(), &key.target, now_ms)?;
    Ok(Command::ChangePolicies { change: Box::new(PolicyChange::Recover { volume: key.volume, policy }) })
}

/// Returns the command that creates the project of a recovered volume, if that is missing.
pub(super) fn project_command(state: &State, volume_name: &str) -> Option<Command> {
    let project = QualifiedName::parse(volume_name).project;
    let change = ProjectChange::Create { quota_bytes: None };
    state.project(project).is_none().then(|| Command::ChangeProject { name: project.to_owned(), change })
}

/// The creation of a volume that is to be restored.
pub(super) struct Creation {
    pub(super) request: Request,
    /// The settings that the request has no field for.
    pub(super) commands: Vec<Command>,
}

pub(super) fn creation(
    target: &str,
    entry: &VolumeRecovery,
    choice: &Choice,
    volume: VolumeId,
) -> Result<Creation, Status> {
    let Choice { name, manifest } = choice;
    let settings = entry.volume.clone().unwrap_or_default();
    if settings.size_bytes < manifest.size_bytes || settings.block_size != manifest.block_size {
        let text = format!("the size or block size of the volume does not fit backup {name}");
        return Err(Reason::InvalidField.status(text));
    }
    if settings.allow_any_host || !settings.host_nqns.is_empty() {
        return Err(Reason::InvalidField.status("a recovery gives access only to the hosts in its grants"));
    }
    let restore = Restore::new(
        target.to_owned(),
        name.series.volume.clone(),
        SeriesId(name.series.id),
        restore_goal(name, manifest.clone()),
    );
    let spec = NewVolume {
        population: Some(Population::Restore(Box::new(restore))),
        ..validate_create(&Scope::Cluster, settings)?
    };
    // The plan has taken the project and the required security from the target, and the administrator has confirmed it.
    let copy = protection_of(&spec);
    let source = Protection { is_encrypted: manifest.encrypted, ..copy.clone() };
    source.check_copy(CopyDestination::Volume(&copy), Authority::None).map_err(|weakening| {
        Reason::InvalidField.status(format!("volume {} {weakening}, unlike that of backup {name}", spec.name))
    })?;
    let grants = parse_grants(&entry.grants)?;
    let commands = vec![
        Command::SetResyncLimit { volume, bytes_per_s: NonZeroU64::new(entry.resync_limit) },
        Command::ChangeBackups { change: Box::new(BackupChange::RecoverGrants { volume, grants }) },
    ];
    Ok(Creation { request: Request::CreateVolume { volume, spec }, commands })
}
