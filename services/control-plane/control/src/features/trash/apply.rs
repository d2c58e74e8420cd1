//! Moves volumes to the trash and back, and purges them (CONTROL C62).

use std::collections::BTreeMap;

use ashlar_io::Bug;

use super::{PurgeCause, TrashCommand, TrashEntry, TrashRef, queries};
use crate::backups::{self, HostProtection, SavedGrant};
use crate::hosts::{self, ANY_HOST};
use crate::ids::VolumeId;
use crate::policies;
use crate::projects::{self, QualifiedName};
use crate::snapshots::{self, AbortCause};
use crate::state::{Rejection, State, VolumeChange, invalid};
use crate::volumes::{self, Presence, Volume};

/// Applies a change. A rejected one may leave partial effects, so the caller passes a copy of the state.
pub(crate) fn apply(state: &mut State, change: &TrashCommand) -> Result<(), Rejection> {
    match change {
        TrashCommand::Undelete { volume, name, stays_closed, becomes_thin } => {
            undelete(state, *volume, name, *stays_closed, *becomes_thin)?;
        }
        TrashCommand::Purge { volumes, cause } => {
            for reference in volumes {
                if !is_current(state, *reference) && !state.has_bug(Bug::PurgeUndeletedVolume) {
                    return Err(not_in_trash(state, reference.volume));
                }
                check_age(state, reference.volume, *cause)?;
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

/// Refuses to destroy data early during the minimum time, whoever proposes it (CONTROL C64).
fn check_age(state: &State, id: VolumeId, cause: PurgeCause) -> Result<(), Rejection> {
    let Some(trashed) = queries::trashed_volume(state, id) else { return Ok(()) };
    let is_allowed = match cause {
        PurgeCause::Requested | PurgeCause::Expired => true,
        PurgeCause::TrashFull => trashed.is_old(state) || trashed.is_empty(),
        PurgeCause::PoolNearFull | PurgeCause::BlockedRequest | PurgeCause::BlockedRebuild => {
            trashed.is_old(state)
        }
    };
    if is_allowed {
        return Ok(());
    }
    invalid(format!("volume {} was deleted too recently to be purged automatically", state.volume_name(id)))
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
    snapshots::update_space(state, id, |volume| {
        // The takeover fences the last writes of hosts, and makes all earlier ones durable.
        volume.primary_epoch = entry.epoch;
        volume.policies.clear();
        snapshots::change_charge(volume, |volume| volume.presence = Presence::Trashed(Box::new(entry)));
    });
    backups::on_volume_deleted(state, id);
    Ok(())
}

fn undelete(
    state: &mut State,
    id: VolumeId,
    name: &str,
    stays_closed: bool,
    becomes_thin: bool,
) -> Result<(), Rejection> {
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

    let change = reinstate(state, id, becomes_thin);
    let volume = volumes::find_mut(state, id)?;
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
    state.record_volume_event(id, change);
    Ok(())
}

/// Makes a trashed volume visible, with its reservation if that still fits. Returns the event for that.
fn reinstate(state: &mut State, id: VolumeId, becomes_thin: bool) -> VolumeChange {
    let show = |volume: &mut Volume| volume.presence = Presence::Visible;
    if !becomes_thin
        && snapshots::try_update(state, id, |volume| snapshots::change_charge(volume, show)).is_ok()
    {
        return VolumeChange::Undeleted;
    }
    let was_thin = state.volumes.get(&id).is_some_and(|volume| volume.spec.is_thin);
    snapshots::update_space(state, id, |volume| {
        volume.spec.is_thin = true;
        volume.spec.has_thick_snapshots = false;
        snapshots::change_charge(volume, show);
    });
    if was_thin { VolumeChange::Undeleted } else { VolumeChange::UndeletedThin }
}

/// Drops the head of a trashed volume. The volume remains for as long as it has snapshots (CONTROL C35).
pub(super) fn purge(state: &mut State, id: VolumeId, cause: PurgeCause) {
    state.record_volume_event(id, VolumeChange::Purged(cause));
    state.trash_ages_s.remove(&id);
    snapshots::drop_head(state, id);
}
