//! What a target learns about a volume besides its data, so that another cluster can recover it (BACKUP B20).
//!
//! The JSON of these types is part of the backup format. It has no keys, and readers ignore unknown fields.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::backups::apply::series::BACKUPS_MAX;
use crate::backups::{Series, SeriesKey};
use crate::hosts::{self, ANY_HOST, Host, Keys, is_attachment};
use crate::ids::{SeriesId, VolumeId};
use crate::policies::Policy;
use crate::revision::GarbageRevision;
use crate::state::{Rejection, State};
use crate::volumes::{Volume, VolumeSpec};

/// The settings, grants and policies of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeDescription {
    /// Its UUID, from which its NQN derives. `None` if it was deleted before it had a description.
    pub volume: Option<VolumeId>,
    /// The other fields of a deleted volume are as they were last, or have their defaults.
    pub is_deleted: bool,
    #[serde(flatten)]
    pub spec: VolumeSpec,
    /// A recovery only reports this.
    pub allows_any_host: bool,
    /// By host NQN.
    pub grants: BTreeMap<String, SavedGrant>,
    /// The policies that cover it.
    pub policies: Vec<Policy>,
    /// The name by which they refer to the target that has this description.
    pub target: String,
}

/// A host's access to a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedGrant {
    pub is_read_only: bool,
    /// What the host had to prove, whether or not the volume required it.
    pub keys: HostProtection,
}

/// The keys of a host, from the weakest to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HostProtection {
    /// Its NQN is enough.
    None,
    /// It has keys, but none for TLS.
    Authentication,
    /// It has a TLS key.
    Tls,
}

/// A description with its position among those of a series.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecordedDescription {
    /// The garbage revision whose collection stores it first.
    pub revision: GarbageRevision,
    pub description: VolumeDescription,
}

impl HostProtection {
    pub(crate) fn of(host: Option<&Host>) -> Self {
        match host {
            None => Self::None,
            Some(host) if host.version.uses_tls => Self::Tls,
            Some(_) => Self::Authentication,
        }
    }
}

/// Returns the grants of a volume by NQN, without its attachments.
pub(crate) fn permanent_grants(state: &State, volume: &Volume) -> BTreeMap<String, SavedGrant> {
    let hosts = volume.grants.hosts().filter(|nqn| *nqn != ANY_HOST && !is_attachment(nqn));
    hosts.map(|nqn| (nqn.clone(), saved_grant(state, volume, nqn))).collect()
}

fn saved_grant(state: &State, volume: &Volume, nqn: &str) -> SavedGrant {
    SavedGrant {
        is_read_only: volume.grants.is_read_only(nqn),
        keys: HostProtection::of(hosts::find_host(state, nqn)),
    }
}

/// Returns the current description of the volume of the series `key`.
pub fn describe_volume(state: &State, key: &SeriesKey, volume: &Volume) -> VolumeDescription {
    VolumeDescription {
        volume: Some(key.volume),
        is_deleted: false,
        spec: volume.requested_spec(),
        allows_any_host: volume.grants.allows_any_host(),
        grants: permanent_grants(state, volume),
        policies: volume.policies.iter().map(|item| Policy::clone(&item.policy)).collect(),
        target: key.target.clone(),
    }
}

/// Returns the description of the volume of a series with backups, if it differs from the recorded one.
pub fn changed_description(state: &State, key: &SeriesKey, series: &Series) -> Option<VolumeDescription> {
    state.backups.all_of(series).next()?;
    let recorded = series.description.as_ref().map(|recorded| &recorded.description);
    let current = match state.visible_volume(key.volume) {
        Some(volume) => describe_volume(state, key, volume),
        None => VolumeDescription { is_deleted: true, ..recorded.cloned().unwrap_or_default() },
    };
    if recorded == Some(&current) { None } else { Some(current) }
}

/// Checks that the series `id` of a target can become that of a volume, which need not exist yet.
///
/// # Errors
/// Fails if the target is read-only, the series is too long or in use, or the volume has several backups in
/// another one.
pub fn check_adoption(
    state: &State,
    key: &SeriesKey,
    id: SeriesId,
    backup_count: usize,
) -> Result<(), Rejection> {
    if backup_count > BACKUPS_MAX {
        return Err(Rejection::Invalid(format!("the series has more than {BACKUPS_MAX} backups")));
    }
    let name = &key.target;
    let target = state.backups.targets.get(name);
    if target.ok_or_else(|| Rejection::NotFound(format!("backup target {name}")))?.is_read_only {
        return Err(Rejection::Invalid(format!("backup target {name} is read-only")));
    }
    if let Some((used, _)) = state.backups.find(id) {
        if used.target != *name {
            return Err(Rejection::InUse(format!(
                "this cluster continues the series in target {0}; to move it, first run `ashlar backup target \
                 remove {0} --force`",
                used.target
            )));
        }
        if used.volume != key.volume && state.visible_volume(used.volume).is_some() {
            let volume = state.volume_name(used.volume);
            return Err(Rejection::InUse(format!("volume {volume} continues the series")));
        }
    }
    match state.backups.series.get(key) {
        // A policy that is behind makes a backup as soon as its target is back, before an adoption.
        Some(other) if other.id != id && state.backups.all_of(other).count() > 1 => {
            Err(Rejection::InUse(format!("the volume has started another series in target {name}")))
        }
        _ => Ok(()),
    }
}

/// Checks that a recovered grant would protect a volume no less than the original did, and close no other volume.
///
/// # Errors
/// Returns the reason why it must be left out.
pub fn check_recovered_grant(
    state: &State,
    project: &str,
    nqn: &str,
    grant: SavedGrant,
) -> Result<(), &'static str> {
    if nqn == ANY_HOST || is_attachment(nqn) {
        return Err("it does not name a permanent host");
    }
    match hosts::find_host(state, nqn) {
        // One that has lost its keys is shared instead, because the recovery may have registered it.
        Some(host) if host.keys != Keys::Lost && !host.serves(project) => {
            Err("the host belongs to another project")
        }
        Some(host) if HostProtection::of(Some(host)) < grant.keys => {
            Err("the host had a TLS key, and has none in this cluster")
        }
        None if grant.keys != HostProtection::None && hosts::volume_listing(state, nqn).is_some() => {
            Err("the host had keys, and uses another volume of this cluster without any")
        }
        _ => Ok(()),
    }
}
