//! Clones and reverts (CONTROL C34, C36).

use ashlar_control::backups::{Authority, Protection};
use ashlar_control::ids::VolumeId;
use ashlar_control::operator::Request;
use ashlar_control::snapshots::{Access, SnapshotCommand, SnapshotRef, TEMPORARY_PREFIX};
use ashlar_control::state::State;
use ashlar_control::volumes::{Source, Volume};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::CloneVolumeRequest;
use tonic::Status;

use super::copies::CopyRequest;
use crate::client::Client;
use crate::execution::execute;
use crate::lookup::{check_adopted, resolve_in, resource_id};
use crate::scope::{Scope, relative_name};
use crate::snapshots::catalog::{Selector, origin};
use crate::snapshots::{change_snapshots, delete_selected, take_snapshot_for};
use crate::trash::TRIAL_SNAPSHOT;

/// What a clone is created from.
#[derive(Debug, Clone, Copy)]
enum Original<'a> {
    Snapshot(Selector<'a>),
    Volume(&'a str),
}

/// The result of a request for a clone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CreatedClone {
    pub id: VolumeId,
    /// Whether an earlier or concurrent call has created it.
    pub already_existed: bool,
}

/// A validated request. Settings that it omits are those of the source.
#[derive(Debug, Clone)]
struct CloneRequest<'a> {
    source: Original<'a>,
    access: Access,
    copy: CopyRequest,
}

impl<'a> CloneRequest<'a> {
    fn parse(scope: &Scope, request: &'a CloneVolumeRequest, authority: Authority) -> Result<Self, Status> {
        let volume = request.volume.clone().unwrap_or_default();
        Ok(Self {
            source: match resource_id("volumes", &request.source)? {
                path if path.contains("/snapshots/") => Original::Snapshot(Selector::parse(&request.source)?),
                name => Original::Volume(name),
            },
            access: if request.read_only { Access::ReadOnly } else { Access::ReadWrite },
            copy: CopyRequest::parse(scope, volume, authority)?,
        })
    }

    /// Returns the project of the source. If that is gone, a repeated call must still find its clone.
    fn source_project<'s>(&self, state: &'s State, scope: &'s Scope) -> &'s str {
        let id = match self.source {
            Original::Snapshot(selector) => selector.one(state, scope).map(|entry| entry.volume_id),
            Original::Volume(name) => resolve_in(state, scope, name),
        };
        let source = id.ok().and_then(|id| state.known_volume(id));
        source.map_or_else(|| scope.lookup_project(state), Volume::project)
    }

    /// Returns the clone that an earlier call has created. Fails if any other volume has the name.
    fn existing(&self, state: &State, scope: &Scope) -> Result<Option<VolumeId>, Status> {
        let Some((id, clone)) = state.volume(&self.copy.volume.name) else { return Ok(None) };
        let has_source = origin(state, clone).is_some_and(|origin| {
            let is_volume = |key: &str| {
                key == origin.volume_uid
                    || relative_name(&scope.stored_name(state, key), clone.project()) == origin.volume
            };
            let is_snapshot = |key: &str| key == origin.snapshot_uid || key == origin.snapshot;
            match self.source {
                Original::Snapshot(source) => {
                    // The source is gone if it was deleted and the clone inherits nothing from it.
                    (origin.volume_uid.is_empty() || source.volume.is_none_or(is_volume))
                        && source.snapshot.is_some_and(is_snapshot)
                }
                Original::Volume(key) => is_volume(key) && origin.snapshot.is_empty(),
            }
        });
        if has_source && clone.access() == Some(self.access) {
            return Ok(Some(id));
        }
        Err(Reason::NameTaken.status(format!("volume {} already exists", clone.name)))
    }

    /// Returns the request for a clone of `snapshot`. Fails if that would lack the protection of its source.
    fn to_request(&self, state: &State, volume: VolumeId, snapshot: SnapshotRef) -> Result<Request, Status> {
        let source = check_adopted(state, snapshot.volume)?;
        if self.copy.volume.is_encrypted.is_some_and(|wanted| wanted != source.encryption.is_some()) {
            let setting = if source.encryption.is_some() { "encrypted" } else { "not encrypted" };
            return Err(Reason::InvalidField.status(format!(
                "volume {} is {setting}, and its clones share its blocks; to change that, export and import it, or \
                 restore a backup",
                source.name
            )));
        }
        let shared = Source::Snapshot { snapshot, access: self.access };
        let new = self.copy.copy_of(state, shared, &Protection::of(source))?;
        Ok(Request::CreateVolume { volume, new })
    }
}

/// Creates a clone, unless an earlier call has.
pub async fn create_clone(
    client: &impl Client,
    request: &CloneVolumeRequest,
    authority: Authority,
) -> Result<CreatedClone, Status> {
    let mut clone = CloneRequest::parse(client.scope(), request, authority)?;
    let new = VolumeId(client.new_id());
    let state = client.read().await?;
    let project = clone.source_project(&state, client.scope());
    clone.copy.inherit_project(&state, project);
    let id = match clone.existing(&state, client.scope())? {
        Some(id) => id,
        None => match clone_source(client, &state, &clone, new).await {
            Ok(()) => new,
            // A concurrent call may have created the same clone.
            Err(status) if Reason::from_status(&status) == Some(Reason::NameTaken) => {
                let state = client.read().await?;
                clone.existing(&state, client.scope())?.ok_or(status)?
            }
            Err(status) => return Err(status),
        },
    };
    Ok(CreatedClone { id, already_existed: id != new })
}

async fn clone_source(
    client: &impl Client,
    state: &State,
    clone: &CloneRequest<'_>,
    new: VolumeId,
) -> Result<(), Status> {
    match clone.source {
        Original::Snapshot(selector) => {
            let entry = selector.one(state, client.scope())?;
            execute(client, clone.to_request(state, new, entry.reference())?).await
        }
        Original::Volume(name) => {
            let id = resolve_in(state, client.scope(), name)?;
            clone_head(client, state, id, clone, new).await
        }
    }
}

/// Clones a volume through a temporary snapshot. If this node fails to delete that, the leader does (CONTROL C35).
async fn clone_head(
    client: &impl Client,
    state: &State,
    source: VolumeId,
    clone: &CloneRequest<'_>,
    new: VolumeId,
) -> Result<(), Status> {
    // The name is unique, because the snapshot of an interrupted call would lack the writes since then.
    let name = format!("{TEMPORARY_PREFIX}{new}");
    let source_uid = source.to_string();
    let temporary = Selector { volume: Some(&source_uid), snapshot: Some(&name) };
    let trial = clone.to_request(state, new, SnapshotRef { volume: source, snapshot: TRIAL_SNAPSHOT })?;
    let create = async {
        let state = take_snapshot_for(client, &name, &[source].into(), Some(&trial)).await?;
        let snapshot = temporary.one(&state, client.scope())?.reference();
        execute(client, clone.to_request(&state, new, snapshot)?).await
    };
    let result = create.await;
    if let Err(status) = delete_selected(client, temporary).await
        && Reason::from_status(&status) != Some(Reason::NoSuchResource)
    {
        tracing::warn!(snapshot = name, error = status.message(), "failed to delete temporary snapshot");
    }
    result
}

/// Starts reverting a volume, and returns its ID.
pub async fn revert(client: &impl Client, name_or_id: &str, snapshot: &str) -> Result<VolumeId, Status> {
    let state = client.read().await?;
    let volume = resolve_in(&state, client.scope(), name_or_id)?;
    check_adopted(&state, volume)?;
    // A deleted volume may have had the same name.
    let named = Selector { volume: Some(&volume.to_string()), snapshot: Some(snapshot) }
        .all_expanded(&state, client.scope())?;
    let own = named.first();
    let wanted = Selector { volume: Some(name_or_id), snapshot: Some(snapshot) };
    let source = match own {
        Some(entry) => entry.reference(),
        None if wanted.all(&state, client.scope()).is_empty() => return Err(wanted.not_found(&state)),
        None => {
            return Err(Reason::NoSuchResource.status(format!(
                "snapshot {snapshot} belongs to a deleted volume that was also named {name_or_id}; clone it with \
                 `ashlar volume clone {name_or_id}@{snapshot} NAME`"
            )));
        }
    };
    change_snapshots(client, SnapshotCommand::RevertInPlace { source }).await?;
    Ok(volume)
}
