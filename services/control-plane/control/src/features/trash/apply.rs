//! Moves volumes to the trash and back, and purges them (CONTROL C62).

use std::collections::BTreeMap;

use ashlar_io::Bug;

use super::{PurgeCause, TRASH_VOLUMES_MAX, TrashCommand, TrashEntry, TrashRef, queries};
use crate::backups::{self, HostProtection, SavedGrant};
use crate::cluster::TrashUpdate;
use crate::hosts::{self, ANY_HOST};
use crate::ids::VolumeId;
use crate::policies;
use crate::projects::{self, QualifiedName};
use crate::snapshots::{self, AbortCause};
use crate::state::{Rejection, State, VolumeChange, invalid};
use crate::volumes::{self, Presence};

/// Applies a change. A rejected one may leave partial effects, so the caller passes a copy of the state.
pub(crate) fn apply(state: &mut State, change: &TrashCommand) -> Result<(), Rejection> {
    match change {
        TrashCommand::Undelete { volume, name, stays_closed } => {
            undelete(state, *volume, name, *stays_closed)?
        }
        TrashCommand::Purge { volumes, cause } => {
            for reference in volumes {
                if !is_current(state, *reference) && !state.has_bug(Bug::PurgeUndeletedVolume) {
                    return Err(not_in_trash(state, reference.volume));
                }
                purge(state, reference.volume, *cause);
            }
        }
        TrashCommand::RecordAges { ages_s } => {
            for &(reference, age_s) in ages_s {
                if is_current(state, reference) {
                    let recorded_s = state.trash_ages_s.get_or_default(reference.volume);
                    *recorded_s = age_s.max(*recorded_s);
                }
            }
        }
    }
    Ok(())
}

fn is_current(state: &State, reference: TrashRef) -> bool {
    queries::trashed_volume(state, reference.volume).is_some_and(|trashed| trashed.reference() == reference)
}

fn not_in_trash(state: &State, id: VolumeId) -> Rejection {
    Rejection::NotFound(format!("deleted volume {}", state.volume_name(id)))
}

/// Moves a visible volume to the trash.
pub(crate) fn add(state: &mut State, id: VolumeId) -> Result<(), Rejection> {
    let volume = volumes::find_visible(state, id)?;
    let mut grants = backups::permanent_grants(state, volume);
    if state.has_bug(Bug::UndeleteAttachments) {
        let grant = SavedGrant { is_read_only: false, keys: HostProtection::None };
        grants.extend(volume.grants.hosts().map(|nqn| (nqn.clone(), grant)));
    }
    let entry = TrashEntry {
        position: queries::trashed(state).last().map_or(0, |newest| newest.entry.position + 1),
        epoch: volume.primary_epoch.next(),
        deleted_ms: state.now_ms,
        grants,
        allows_any_host: volume.grants.allows_any_host(),
        policies: policies::owned_by(volume),
    };
    state.record_volume_event(id, VolumeChange::Trashed);
    snapshots::abort(state, id, AbortCause::Deleted);
    hosts::remove_hosts(state, id);
    let volume = volumes::find_mut(state, id)?;
    // The takeover fences the last writes of hosts, and makes all earlier ones durable.
    volume.primary_epoch = entry.epoch;
    volume.policies.clear();
    volume.presence = Presence::Trashed(Box::new(entry));
    backups::on_volume_deleted(state, id);
    enforce_limit(state);
    Ok(())
}

fn undelete(state: &mut State, id: VolumeId, name: &str, stays_closed: bool) -> Result<(), Rejection> {
    let entry = queries::trashed_volume(state, id).ok_or_else(|| not_in_trash(state, id))?.entry.clone();
    volumes::check_name(state, name)?;
    // A host that has been deleted meanwhile would otherwise get in by its NQN alone.
    let mut grants: BTreeMap<String, SavedGrant> = entry.grants;
    grants.retain(|nqn, grant| HostProtection::of(hosts::find_host(state, nqn)) >= grant.keys);
    // Another project may have registered the NQN since.
    let project = QualifiedName::parse(name).project;
    grants.retain(|nqn, _| hosts::find_host(state, nqn).is_none_or(|host| host.serves(project)));
    if state.volumes.get(&id).is_some_and(|volume| volume.project() != project) {
        projects::on_move(state, id, name);
    }

    let volume = volumes::find_mut(state, id)?;
    volume.presence = Presence::Visible;
    name.clone_into(&mut volume.name);
    for (nqn, saved) in &grants {
        volume.grants.add(nqn).is_read_only = saved.is_read_only;
    }
    if entry.allows_any_host && !stays_closed && volume.spec.required_security.is_empty() {
        volume.grants.add(ANY_HOST);
    }
    // The primary has opened the volume without its NVMe reservations, so it must reopen it.
    volume.primary_epoch.advance();
    state.trash_ages_s.remove(&id);
    state.backups.rename(id, name);
    hosts::update_key_versions(state, id);
    policies::resume(state, id, entry.policies);
    state.record_volume_event(id, VolumeChange::Undeleted);
    Ok(())
}

/// Drops the head of a trashed volume. The volume remains for as long as it has snapshots (CONTROL C35).
pub(super) fn purge(state: &mut State, id: VolumeId, cause: PurgeCause) {
    state.record_volume_event(id, VolumeChange::Purged(cause));
    state.trash_ages_s.remove(&id);
    snapshots::drop_head(state, id);
}

fn enforce_limit(state: &mut State) {
    let trashed = Vec::from_iter(queries::purge_order(state, |_| 1).iter().map(|trashed| trashed.id));
    let excess = trashed.len().saturating_sub(state.trash.volumes_max as usize);
    for id in trashed.into_iter().take(excess) {
        purge(state, id, PurgeCause::TrashFull);
    }
}

pub(crate) fn configure(state: &mut State, update: TrashUpdate) -> Result<(), Rejection> {
    let volumes_max = update.volumes_max.unwrap_or(state.trash.volumes_max);
    if !(1..=TRASH_VOLUMES_MAX).contains(&volumes_max) {
        return invalid(format!(
            "invalid limit of {volumes_max} volumes in the trash: must be between 1 and {TRASH_VOLUMES_MAX}"
        ));
    }
    state.trash.retention_s = update.retention_s.unwrap_or(state.trash.retention_s);
    state.trash.volumes_max = volumes_max;
    enforce_limit(state);
    Ok(())
}
