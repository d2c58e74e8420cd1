//! Applies [`UpdateVolume`]. A rejection may leave partial effects, so the caller passes a copy of the state.

use ashlar_io::Bug;

use super::create::add_segments;
use super::records::{check_name, find_mut, find_visible, find_writable};
use crate::ids::VolumeId;
use crate::projects::{self, QualifiedName};
use crate::state::{BLOCK_BYTES, Rejection, State, VolumeChange, invalid};
use crate::volumes::{CapacityDemand, Placement, SpecPatch, UpdateVolume, VolumePatch};
use crate::{failover, hosts, nodes, policies, snapshots};

pub(super) fn update(state: &mut State, request: &UpdateVolume) -> Result<(), Rejection> {
    let id = request.volume;
    let VolumePatch { name, bytes, padding_bytes, hosts, spec, basis } = &request.patch;
    if let Some(basis) = basis
        && let Some(volume) = state.volumes.get(&id)
        && !basis.matches(volume)
    {
        return Err(Rejection::Modified);
    }
    if let Some(name) = name {
        rename(state, id, name)?;
    }
    change_spec(state, id, spec)?;
    // One patch can replace the wildcard by required security, or the reverse, so only the result is checked.
    if let Some(hosts) = hosts {
        hosts::set_hosts(state, id, hosts)?;
    } else {
        let volume = find_mut(state, id)?;
        hosts::check_grants(volume, &volume.grants)?;
    }
    // The new segments were placed for the new settings.
    if let Some(bytes) = bytes {
        grow(state, id, *bytes, &request.new_segments)?;
    }
    if let Some(padding_bytes) = padding_bytes {
        find_mut(state, id)?.padding_bytes = *padding_bytes;
    }
    Ok(())
}

/// Stores the new settings. Most need nothing else, because nodes and reconcilers follow the record.
fn change_spec(state: &mut State, id: VolumeId, patch: &SpecPatch) -> Result<(), Rejection> {
    let volume = find_mut(state, id)?;
    let old = volume.spec.clone();
    let new = patch.applied_to(&volume.requested_spec());
    volume.check_transition(&new)?;
    // These can need space or a flatten, so they keep their values until their own steps below.
    volume.spec = new.clone().with_placement(old.placement());
    volume.spec.is_thin = old.is_thin;
    volume.spec.has_thick_snapshots = old.has_thick_snapshots;

    if new.write_cache != old.write_cache && volume.primary.is_some() {
        // The primary reopens the volume, which also makes all earlier writes durable.
        volume.primary_epoch.advance();
        snapshots::on_new_epoch(state, id);
    }
    if new.is_protected != old.is_protected {
        let change = if new.is_protected { VolumeChange::Protected } else { VolumeChange::Unprotected };
        state.record_volume_event(id, change);
    }
    if patch.locality.is_some() {
        // `ashlar volume move` would otherwise outrank the setting.
        failover::clear_request(state, id);
    }
    snapshots::set_placement(state, id, new.placement())?;
    if new.is_thin != old.is_thin || new.has_thick_snapshots != old.has_thick_snapshots {
        snapshots::set_provisioning(state, id, &new)?;
    }
    Ok(())
}

/// Renames a volume and its backup series, because backups are looked up by the name of their volume.
fn rename(state: &mut State, id: VolumeId, name: &str) -> Result<(), Rejection> {
    let volume = find_visible(state, id)?;
    if volume.name == name {
        return Ok(());
    }
    check_name(state, name)?;
    if volume.project() != QualifiedName::parse(name).project {
        projects::check_move(volume)?;
        projects::on_move(state, id, name);
    }
    state.backups.rename(id, name);
    let old = std::mem::replace(&mut find_mut(state, id)?.name, name.to_owned());
    policies::on_rename(state, &old, name);
    state.record_volume_event(id, VolumeChange::Renamed);
    Ok(())
}

fn grow(state: &mut State, id: VolumeId, bytes: u64, new: &[Vec<Placement>]) -> Result<(), Rejection> {
    let mut volume = find_writable(state, id)?.clone();
    if bytes <= volume.bytes || !bytes.is_multiple_of(BLOCK_BYTES) {
        return invalid(format!("cannot expand volume {id} from {} to {bytes} bytes", volume.bytes));
    }
    let mut demand =
        CapacityDemand { offline_pools: nodes::offline_pools(state, &volume), ..Default::default() };
    // The current last segment may grow too.
    let last = volume.segments.len().saturating_sub(1) as u64;
    let before = volume.segment_space(last);
    volume.bytes = bytes;
    volume.padding_bytes = 0;
    let growth = volume.segment_space(last) - before;
    for replica in volume.segments.last().into_iter().flat_map(|segment| segment.replicas.values()) {
        demand.add(replica.pool, growth);
    }
    add_segments(state, &mut volume, new, &mut demand)?;
    snapshots::check_size(state, id, &volume)?;
    if !state.has_bug(Bug::GrowWithoutProvisioning) {
        demand.provision(state)?;
    }
    state.volumes.insert(id, volume);
    state.record_volume_event(id, VolumeChange::Resized);
    Ok(())
}
