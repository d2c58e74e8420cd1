//! Moves what Kubernetes has created under version 0.4 to its project (CONTROL C68).
//!
//! From feature level 14 on, CSI credentials reach nothing outside that project. The record of each volume notes the
//! level, because a restored control plane can get records of either version from the nodes.

use std::collections::BTreeMap;

use super::projects;
use crate::ids::VolumeId;
use crate::state::{
    KUBERNETES_PROJECT, PVC_NAME_LABEL, QualifiedName, Registration, State, Volume, is_claim_name,
    is_csi_attachment, is_csi_snapshot_name,
};

/// Converts the whole state when the upgrade is finalized.
pub(super) fn convert(state: &mut State) {
    for id in Vec::from_iter(state.known_volumes().map(|(id, _)| id)) {
        let Some(mut volume) = state.known_volume(id).cloned() else { continue };
        convert_volume(state, id, &mut volume);
        if volume.project() == KUBERNETES_PROJECT {
            state.backups.rename(id, &volume.name);
        }
        if let Some(adoption) = state.adoptions.get_mut(&id) {
            adoption.newest.volume = volume;
        } else {
            state.volumes.insert(id, volume);
        }
    }
    convert_orphaned_series(state);
    let roles = state.credentials.iter().map(|(name, credential)| (name.clone(), credential.role));
    for (name, role) in Vec::from_iter(roles) {
        if let Some(project) = role.default_project()
            && let Some(credential) = state.credentials.get_mut(&name)
        {
            credential.project = Some(project.to_owned());
            projects::restore(state, project);
        }
    }
    for (name, registration) in &state.registered_hosts.clone() {
        if matches!(registration, Registration::CsiNode(_)) {
            state.registered_hosts.remove(name);
            state.registered_hosts.insert(qualified(name), registration.clone());
            projects::restore(state, KUBERNETES_PROJECT);
        }
    }
}

/// Moves the backups of deleted claims, of which only the names are left (BACKUP B21).
fn convert_orphaned_series(state: &mut State) {
    let mut claims = BTreeMap::new();
    for (key, series) in
        state.backups.series.iter().filter(|(key, _)| state.known_volume(key.volume).is_none())
    {
        let mut backups = state.backups.all_of(series);
        if is_claim_name(series.display_name())
            || backups.any(|(_, backup)| is_csi_snapshot_name(&backup.name))
        {
            claims.insert(key.volume, qualified(series.display_name()));
        }
    }
    for (id, name) in claims {
        state.backups.rename(id, &name);
        projects::restore(state, KUBERNETES_PROJECT);
    }
}

/// Brings the record of a volume up to the state's feature level, and makes sure that its project exists.
pub(super) fn convert_volume(state: &mut State, id: VolumeId, volume: &mut Volume) {
    if !state.feature_level.allows_io() {
        return;
    }
    if !volume.feature_level.allows_io() && is_claim(state, id, volume) {
        volume.name = qualified(&volume.name);
        for nqn in volume.keyed_hosts.keys() {
            if let Some(Registration::Keyed(host)) = state.registered_hosts.get_mut(nqn)
                && host.version.is_ephemeral
            {
                KUBERNETES_PROJECT.clone_into(&mut host.project);
            }
        }
    }
    volume.feature_level = state.feature_level;
    projects::restore(state, volume.project());
}

fn qualified(name: &str) -> String {
    QualifiedName::new(KUBERNETES_PROJECT, name).to_string()
}

/// Returns whether the CSI plugin has created or used a volume. The later tests find static persistent volumes. In
/// version 0.4, only the node plugin records a file system.
fn is_claim(state: &State, id: VolumeId, volume: &Volume) -> bool {
    let mut backups = state.backups.series_of(id).flat_map(|(_, series)| state.backups.all_of(series));
    volume.labels.contains_key(PVC_NAME_LABEL)
        || is_claim_name(&volume.name)
        || volume.format.is_some()
        || volume.hosts.iter().chain(&volume.revoking_hosts).any(|nqn| is_csi_attachment(nqn))
        || volume.history.snapshots.values().any(|snapshot| is_csi_snapshot_name(&snapshot.name))
        || backups.any(|(_, backup)| is_csi_snapshot_name(&backup.name))
}
