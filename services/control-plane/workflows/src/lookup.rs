//! Finds volumes, nodes and pools by the names in requests.

use ashlar_control::health::Condition;
use ashlar_control::ids::{NodeId, PoolId, VolumeId};
use ashlar_control::projects::QualifiedName;
use ashlar_control::state::State;
use ashlar_control::volumes::{self, adoption_condition};
use ashlar_control::{recovery, trash};
use ashlar_proto::reason::Reason;
use ashlar_proto::short_id;
use tonic::Status;
use uuid::Uuid;

use crate::scope::Scope;

/// Returns the ID of the volume in `scope` that has exactly this name or UID.
pub fn find_volume(state: &State, scope: &Scope, name_or_id: &str) -> Option<VolumeId> {
    let by_id = Uuid::parse_str(name_or_id).map(VolumeId).ok();
    let by_id = by_id.filter(|id| state.visible_volume(*id).is_some() && scope.has_volume(state, *id));
    by_id.or_else(|| {
        let id = state.find_volume(&scope.stored_name(state, name_or_id))?;
        scope.has_volume(state, id).then_some(id)
    })
}

/// Returns the ID of the volume with this name, UID or short ID. One outside `scope` gives the error of a missing one.
pub fn resolve_in(state: &State, scope: &Scope, name_or_id: &str) -> Result<VolumeId, Status> {
    if let Some(id) = find_volume(state, scope, name_or_id) {
        return Ok(id);
    }
    check_all_reported(state, &format!("volume {name_or_id}"))?;
    let whole = short_id::expand(name_or_id, scope.volumes(state).map(|(id, _)| id))?;
    if let Some(id) = whole.filter(|id| state.visible_volume(*id).is_some()) {
        return Ok(id);
    }
    let name = scope.stored_name(state, name_or_id);
    let is_meant = |volume: &volumes::Volume| volume.name == name && scope.contains(volume.project());
    if trash::trashed(state).iter().any(|trashed| is_meant(trashed.volume)) {
        return Err(Reason::NoSuchResource.status(format!(
            "volume {name_or_id} not found; it was deleted, and `ashlar volume undelete {name_or_id}` brings it back"
        )));
    }
    let mut volumes = scope.volumes(state).map(|(_, volume)| volume).filter(|volume| !volume.is_hidden());
    if let Some(namesake) = volumes.find(|volume| volume.bare_name() == name_or_id) {
        let project = namesake.project();
        return Err(Reason::NoSuchResource.status(format!(
            "volume {name_or_id} not found in project {}; project {project} has one: use {project}/{name_or_id}",
            QualifiedName::parse(&name).project
        )));
    }
    Err(volume_not_found(name_or_id))
}

/// Returns the node with this name, UID or short ID, if there is one.
pub fn find_node(state: &State, name_or_id: &str) -> Result<Option<NodeId>, Status> {
    match state.find_node(name_or_id) {
        Some(id) => Ok(Some(id)),
        None => Ok(short_id::expand(name_or_id, state.nodes.keys().copied())?),
    }
}

/// Returns the pool with this `NODE/POOL`, UID or short ID, if there is one.
pub fn find_pool(state: &State, name_or_id: &str) -> Result<Option<PoolId>, Status> {
    match state.find_pool(name_or_id) {
        Some(id) => Ok(Some(id)),
        None => Ok(short_id::expand(name_or_id, state.pools.keys().copied())?),
    }
}

/// Fails while control plane recovery could still find `object`. Callers treat "not found" as proof that it is deleted,
/// and that no host can write to it.
pub fn check_all_reported(state: &State, object: &str) -> Result<(), Status> {
    let pending_nodes = recovery::unreported_nodes(state);
    if pending_nodes.is_empty() {
        return Ok(());
    }
    let names = Vec::from_iter(pending_nodes).join(", ");
    Err(Reason::NotReady.status(format!(
        "cannot look up {object} yet: control plane recovery is waiting for nodes {names}. \
         Run `ashlar node mark-lost` for any that are permanently lost"
    )))
}

/// Returns a volume, unless it is pending control plane recovery.
pub fn check_adopted(state: &State, id: VolumeId) -> Result<&volumes::Volume, Status> {
    if let Some(Condition { cause, remedy, .. }) = adoption_condition(state, id) {
        let name = state.volume_name(id);
        return Err(
            Reason::NotReady.status(format!("volume {name} cannot be changed yet: {cause}; {remedy}"))
        );
    }
    state.volumes.get(&id).ok_or_else(|| volume_not_found(&id.to_string()))
}

/// Returns the error for an unknown volume.
pub fn volume_not_found(name_or_id: &str) -> Status {
    let hint = if name_or_id.contains('@') { "; for a snapshot, see `ashlar snapshot --help`" } else { "" };
    Reason::NoSuchResource.status(format!("volume {name_or_id} not found{hint}"))
}

/// Extracts the ID from a resource name of the form `collection/ID`.
pub fn resource_id<'a>(collection: &str, name: &'a str) -> Result<&'a str, Status> {
    let rest = name.strip_prefix(collection).and_then(|rest| rest.strip_prefix('/'));
    rest.filter(|rest| !rest.is_empty()).ok_or_else(|| {
        Reason::InvalidField.status(format!("invalid name {name:?}: expected {collection}/ID"))
    })
}

/// Returns the requested page size, for which `max` is both the default and the limit.
pub fn page_size(requested: u32, max: usize) -> usize {
    if requested == 0 { max } else { max.min(requested as usize) }
}
