//! Handles `VolumeService` requests through the control plane.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_control::health::Observation;
use ashlar_control::hosts::ANY_HOST;
use ashlar_control::ids::{PoolId, VolumeId};
use ashlar_control::operator::Request;
use ashlar_control::placement::pending_segments;
use ashlar_control::state::State;
use ashlar_control::volumes::{self, PatchBasis, subsystem};
use ashlar_control::{failover, snapshots};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{Replica, Volume, VolumeHealth, VolumeOrigin};
use ashlar_workflows as workflows;
use ashlar_workflows::lookup::{check_adopted, find_volume, resolve_in, volume_not_found};
use ashlar_workflows::scope::{Scope, bare_name};
use ashlar_workflows::snapshots::catalog;
use ashlar_workflows::trash::check_hosts_can_change;
use ashlar_workflows::volumes::spec::{describe_spec, validate_update};
use tonic::Status;

use super::reservations::redact_host_id;
use super::status::add_live_status;
use crate::context::Api;
use crate::context::stale_reads::Patience;
use crate::features::hosts::revocation::wait_for_all_revocations;
use crate::features::integrity;

/// One of the competing updates of a volume wins each round, so this many can run at once.
const UPDATE_ATTEMPTS_MAX: u32 = 32;

/// Returns the local, possibly stale state for a listing. Fails outside a cluster, where the volumes are unknown.
/// Also returns the observation that has this state, for `add_observed_status`.
pub(super) async fn state_for_listing(api: &Api) -> Result<(State, Option<Observation>), Status> {
    let local = api.plane.read_local(State::clone).await?;
    let observation = api.plane.observe().await.ok();
    let state = observation.as_ref().map_or(local, |observation| observation.state.clone());
    Ok((state, observation))
}

/// Describes the selected volumes of [`state_for_listing`], and returns its observation.
pub(crate) async fn select_volumes(
    api: &Api,
    is_selected: impl Fn(&volumes::Volume) -> bool,
) -> Result<(Vec<Volume>, Option<Observation>), Status> {
    let (state, observation) = state_for_listing(api).await?;
    let selected = api.scope.volumes(&state).filter(|(_, volume)| is_selected(volume));
    let volumes = selected.map(|(id, volume)| to_proto(&state, id, volume)).collect();
    Ok((volumes, observation))
}

/// Like [`resolve_in`], but also accepts the display name of a hidden volume, so that operators can maintain it.
pub(crate) async fn resolve_volume(api: &Api, name_or_id: &str) -> Result<VolumeId, Status> {
    let state = api.plane.read(State::clone).await?;
    resolve_in(&state, &api.scope, name_or_id).or_else(|error| {
        let hidden = snapshots::find_hidden(&state, &api.scope.stored_name(&state, name_or_id));
        hidden.filter(|id| api.scope.has_volume(&state, *id)).ok_or(error)
    })
}

/// Resolves a volume name or ID, failing if the volume is pending control plane recovery.
pub(crate) async fn resolve_mutable_volume(api: &Api, name_or_id: &str) -> Result<VolumeId, Status> {
    let id = resolve_volume(api, name_or_id).await?;
    api.plane.read_local(move |state| check_adopted(state, id).map(|_| id)).await?
}

/// Returns the record of a volume. A caller must not learn that one exists in another project.
fn find_in_scope<'a>(state: &'a State, scope: &Scope, id: VolumeId) -> Result<&'a volumes::Volume, Status> {
    let volume = state.known_volume(id).filter(|volume| scope.contains(volume.project()));
    volume.ok_or_else(|| volume_not_found(&id.to_string()))
}

pub(crate) async fn describe_volume(api: &Api, id: VolumeId) -> Result<Volume, Status> {
    let state = api.plane.read(State::clone).await?;
    let volume = to_proto(&state, id, find_in_scope(&state, &api.scope, id)?);
    Ok(with_live_status(api, volume).await)
}

/// Returns `volume` with the status reported by its primary.
async fn with_live_status(api: &Api, mut volume: Volume) -> Volume {
    add_live_status(api, std::slice::from_mut(&mut volume)).await;
    volume
}

/// Returns a volume. With `allow_stale`, falls back to local state when there is no quorum, so that hosts
/// can still locate the volume. Local state is never used to report that a volume does not exist.
pub(super) async fn describe_volume_by_name(
    api: &Api,
    name_or_id: &str,
    allow_stale: bool,
) -> Result<Volume, Status> {
    let request = async { describe_volume(api, resolve_volume(api, name_or_id).await?).await };
    if !allow_stale {
        return request.await;
    }
    let stale = |error: Status| async move {
        let state = api.plane.read_local(State::clone).await?;
        let cached = find_volume(&state, &api.scope, name_or_id).and_then(|id| find(&state, id));
        Ok(with_live_status(api, cached.ok_or(error)?).await)
    };
    api.read_or_stale(Patience::Election, request, stale).await
}

/// Gives the fields in `mask` the values of `desired`. Updates of different labels, or of different fields, do not undo
/// each other: the one that loses a race starts again from the new state.
pub(super) async fn update_fields(
    api: &Api,
    name_or_id: &str,
    desired: &Volume,
    mask: &[String],
) -> Result<Volume, Status> {
    let id = resolve_mutable_volume(api, name_or_id).await?;
    let mut attempts = 1;
    while let Err(error) = try_update(api, id, desired, mask).await {
        if Reason::from_status(&error) != Some(Reason::Changed) || attempts == UPDATE_ATTEMPTS_MAX {
            return Err(error);
        }
        attempts += 1;
    }
    describe_volume(api, id).await
}

async fn try_update(api: &Api, id: VolumeId, desired: &Volume, mask: &[String]) -> Result<(), Status> {
    let state = api.plane.read(State::clone).await?;
    let record = find_in_scope(&state, &api.scope, id)?;
    let before = to_proto(&state, id, record);
    let mut patch = validate_update(&api.scope, &before, desired, mask)?;
    patch.basis = Some(PatchBasis::of(&patch, record));
    let is_updated = |field: &str| mask.iter().any(|path| path == field);
    if is_updated("project") {
        api.scope.check_project(&desired.project)?;
    }
    let updates_hosts = is_updated("host_nqns") || is_updated("allow_any_host");
    if updates_hosts {
        api.plane.read_local(move |state| check_hosts_can_change(state, id)).await??;
    }
    let allows_any_host =
        if is_updated("allow_any_host") { desired.allow_any_host } else { before.allow_any_host };
    workflows::execute(api, Request::UpdateVolume { volume: id, patch }).await?;
    if updates_hosts && !allows_any_host {
        wait_for_all_revocations(api, id, before.allow_any_host).await?;
    }
    Ok(())
}

pub(crate) fn find(state: &State, id: VolumeId) -> Option<Volume> {
    state.known_volume(id).map(|volume| to_proto(state, id, volume))
}

/// Removes the names of the volumes from which a clone inherits, if they are out of the caller's reach.
pub(crate) fn hide_sources(scope: &Scope, volume: &mut Volume) {
    if let Some(origin) = &mut volume.origin
        && !scope.may_name(&origin.volume)
    {
        let VolumeOrigin { dependent, flattening, .. } = *origin;
        *origin = VolumeOrigin { dependent, flattening, ..VolumeOrigin::default() };
    }
    for range in volume.lost_ranges.iter_mut().filter(|range| !scope.may_name(&range.inherited_from)) {
        range.inherited_from.clear();
        range.snapshot.clear();
    }
}

/// Removes the hosts that a volume does not list, for a caller that is limited to a project. They may be of another
/// project, if the volume allows or has allowed any host.
pub(crate) fn hide_unlisted_hosts(scope: &Scope, volume: &mut Volume) {
    if scope.limit().is_none() {
        return;
    }
    let listed = || volume.host_nqns.iter().chain(&volume.revoking_host_nqns);
    volume.connected_host_nqns.retain(|nqn| listed().any(|own| own == nqn));
    let registrants = volume.reservation.iter_mut().flat_map(|reservation| &mut reservation.registrants);
    for registrant in registrants {
        if !listed().any(|own| own.ends_with(&registrant.host_id)) {
            redact_host_id(registrant);
        }
    }
}

/// Returns the resource name that resolves to the volume `id`.
pub(crate) fn resource_name(id: VolumeId, volume: &volumes::Volume) -> String {
    let key = if volume.is_hidden() { volume.display_name(id) } else { id.to_string() };
    format!("volumes/{key}")
}

/// Converts a control plane volume to its API form. Health is unknown until live status is added.
pub(super) fn to_proto(state: &State, id: VolumeId, volume: &volumes::Volume) -> Volume {
    let mut replicas = BTreeMap::<PoolId, Replica>::new();
    for replica in volume.segments.iter().flat_map(|segment| segment.replicas.values()) {
        let summary = replicas.entry(replica.pool).or_default();
        match replica.in_sync {
            Some(_) => summary.segments_in_sync += 1,
            None => summary.segments_offline += 1,
        }
    }
    for (id, replica) in &mut replicas {
        replica.pool = state.pool_name(*id);
    }
    let primary = volume.primary.and_then(|primary| state.nodes.get(&primary.node));
    let exporters =
        failover::advertised_nodes(state, id, volume).into_iter().filter_map(|node| state.nodes.get(&node));
    let mut addresses = BTreeSet::new();
    if !volume.is_hidden() {
        addresses.extend(exporters.flat_map(|node| node.addresses.clone()));
    }
    let revert_target =
        volume.contents.revert().and_then(|revert| volume.history.snapshots.get(&revert.layer));
    Volume {
        name: resource_name(id, volume),
        uid: id.to_string(),
        display_name: bare_name(&volume.display_name(id)),
        project: volume.project().to_owned(),
        size_bytes: volume.bytes,
        padding_bytes: volume.padding_bytes,
        health: VolumeHealth::Unknown.into(),
        primary_epoch: volume.primary_epoch.0,
        replicas: replicas.into_values().collect(),
        subsystem_nqn: if volume.is_hidden() { String::new() } else { subsystem(id) },
        primary_node: primary.map(|node| node.name.clone()).unwrap_or_default(),
        addresses: addresses.into_iter().collect(),
        host_nqns: volume.grants.hosts().filter(|host| *host != ANY_HOST).cloned().collect(),
        read_only_host_nqns: volume.grants.read_only_hosts().cloned().collect(),
        revoking_host_nqns: volume.grants.revoking_hosts().cloned().collect(),
        keyed_host_nqns: volume.grants.keyed_hosts().map(|(nqn, _)| nqn.clone()).collect(),
        host_bindings: crate::features::hosts::bindings::to_proto(state, volume),
        allow_any_host: volume.grants.allows_any_host(),
        spec: Some(describe_spec(volume.requested_spec())),
        reservation: crate::features::volumes::reservations::to_proto(&volume.reservations.state),
        pending_segments: pending_segments(state, volume),
        filesystem: volume.format.as_ref().map(|format| format.filesystem.clone()).unwrap_or_default(),
        formatting: volume.format.as_ref().is_some_and(|format| !format.is_done),
        read_only: volume.is_read_only(),
        origin: catalog::origin(state, volume),
        reverting_to: revert_target.map(|snapshot| snapshot.name.clone()).unwrap_or_default(),
        population: ashlar_workflows::backups::catalog::population(volume),
        unrestored: volume.integrity.unrestored.as_ref().map(ashlar_workflows::backups::catalog::unrestored),
        encrypted: volume.encryption.is_some(),
        master_key_id: volume
            .encryption
            .as_ref()
            .map(|encryption| encryption.data_key.master_key.to_string())
            .unwrap_or_default(),
        lost_ranges: integrity::lost_ranges(state, id, volume),
        accepting_lost_blocks: volume.integrity.acceptance.is_some(),
        requested_scrub: volume.integrity.scrub.map(integrity::requested_scrub),
        ..Volume::default()
    }
}
