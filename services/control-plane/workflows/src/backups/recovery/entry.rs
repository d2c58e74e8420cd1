//! The settings in the entry of a plan, and the commands that apply them. An entry is validated like any request.

use std::collections::BTreeMap;

use ashlar_backup::Manifest;
use ashlar_control::Command;
use ashlar_control::backups::{
    Authority, CopyDestination, HostProtection, Protection, Restore, SavedGrant, SeriesKey, VolumeDescription,
};
use ashlar_control::ids::{SeriesId, VolumeId};
use ashlar_control::operator::Request;
use ashlar_control::policies::PolicyCommand;
use ashlar_control::projects::{self, ProjectChange, ProjectCommand, QualifiedName};
use ashlar_control::state::State;
use ashlar_control::volumes::{CopyKind, FailureDomain, NewVolume, Source};
use ashlar_nvme::ids::Nqn;
use ashlar_proto::names::check_topology;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{self, CreateVolumeRequest, RecoveredGrant, VolumeRecovery};
use tonic::Status;

use super::choice::Choice;
use crate::backups::restore::restore_goal;
use crate::policies::parse_recovered;
use crate::scope::Scope;
use crate::volumes::copies::protection_of;
use crate::volumes::spec::{describe_spec, validate_create};

/// Returns the settings that a description has, without hosts.
pub(super) fn described(name: &str, description: &VolumeDescription) -> CreateVolumeRequest {
    let spec = Some(describe_spec(description.spec.inherit(CopyKind::Recovery)));
    CreateVolumeRequest { display_name: name.to_owned(), spec, ..CreateVolumeRequest::default() }
}

/// Returns whether a cluster could have written a description. Its policies are checked one by one.
pub(super) fn is_valid_description(description: &VolumeDescription) -> bool {
    let has_valid_domain = match &description.spec.domain {
        FailureDomain::Topology(key) => check_topology(1, [key, key]).is_ok(),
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
    let mut request = match description {
        Some(description) => described(name, description),
        None => {
            let spec = v1::VolumeSpec {
                labels: manifest.labels.clone().into_iter().collect(),
                replica_count: manifest.replica_count,
                // The mode is unknown, and write-back is the one that an operator can still change.
                write_through: Some(false),
                ..v1::VolumeSpec::default()
            };
            CreateVolumeRequest { display_name: name.to_owned(), spec: Some(spec), ..Default::default() }
        }
    };
    request.size_bytes = manifest.size_bytes;
    request.padding_bytes = manifest.padding_bytes;
    request.spec_mut().block_size = manifest.block_size;
    // A target cannot override the default of a cluster that encrypts.
    request.encrypted = manifest.encrypted.then_some(true);
    request
}

pub(super) fn grant_to_proto(nqn: &str, grant: SavedGrant) -> RecoveredGrant {
    RecoveredGrant {
        host_nqn: nqn.to_owned(),
        read_only: grant.is_read_only,
        needs_keys: grant.keys != HostProtection::None,
        needs_tls_key: grant.keys == HostProtection::Tls,
    }
}

fn parse_grants(grants: &[RecoveredGrant]) -> Result<BTreeMap<String, SavedGrant>, Status> {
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
        parsed.insert(grant.host_nqn.clone(), SavedGrant { is_read_only: grant.read_only, keys });
    }
    Ok(parsed)
}

pub(super) fn policy_command(
    state: &State,
    policy: &v1::Policy,
    key: &SeriesKey,
    now_ms: u64,
) -> Result<Command, Status> {
    let policy = parse_recovered(state, policy.clone(), &key.target, now_ms)?;
    Ok(Command::Policy(Box::new(PolicyCommand::Recover { volume: key.volume, policy })))
}

/// Returns the command that creates the project of a recovered volume, if that is missing.
pub(super) fn project_command(state: &State, volume_name: &str) -> Option<Command> {
    let project = QualifiedName::parse(volume_name).project;
    let change = ProjectChange::Create { quota_bytes: None };
    projects::find_project(state, project)
        .is_none()
        .then(|| Command::Project(ProjectCommand { name: project.to_owned(), change }))
}

/// Returns the request that creates the volume of an entry.
pub(super) fn creation(
    state: &State,
    target: &str,
    entry: &VolumeRecovery,
    choice: &Choice,
    volume: VolumeId,
) -> Result<Request, Status> {
    let Choice { name, manifest } = choice;
    let settings = entry.volume.clone().unwrap_or_default();
    if settings.size_bytes < manifest.size_bytes || settings.spec().block_size != manifest.block_size {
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
    // The entry has all settings, so nothing is left to inherit.
    let backup = Source::Backup {
        restore: Box::new(restore),
        inherited: Box::default(),
        grants: parse_grants(&entry.grants)?,
    };
    let new = NewVolume { source: backup, ..validate_create(&Scope::Cluster, settings)? };
    // The plan has taken the project and the required security from the target, and the administrator has confirmed it.
    let copy = protection_of(state, &new);
    let source = Protection { is_encrypted: manifest.encrypted, ..copy.clone() };
    source.check_copy(CopyDestination::Volume(&copy), Authority::None).map_err(|weakening| {
        Reason::InvalidField.status(format!("volume {} {weakening}, unlike that of backup {name}", new.name))
    })?;
    Ok(Request::CreateVolume { volume, new })
}
