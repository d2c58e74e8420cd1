//! The life cycle of snapshots: creation, seal, abort and deletion (CONTROL C32, C35).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_io::Bug;

use super::space::{self, update_space};
use crate::backups::{self, BACKUP_PREFIX};
use crate::ids::{Layer, SnapshotId, VolumeId};
use crate::policies;
use crate::revision::HistoryRevision;
use crate::snapshots::queries::{family, history};
use crate::snapshots::{
    ANCESTORS_MAX, AbortCause, Cut, GROUP_VOLUMES_MAX, Proposer, SNAPSHOTS_MAX, SealStage, Snapshot,
    SnapshotError, SnapshotRef, SnapshotState, SnapshotUsage,
};
use crate::state::{EventKind, Rejection, SnapshotEvent, SnapshotKey, State};
use crate::volumes::{self, Volume, VolumeSpec};

/// Maximum length of a snapshot name in bytes, as in CSI.
pub(crate) const NAME_MAX: usize = 128;

/// Returns the proposer's volume if it is still the primary.
pub(crate) fn served_by(state: &State, proposer: Proposer) -> Result<&Volume, Rejection> {
    let Proposer { volume: id, primary, epoch } = proposer;
    let volume = state.volumes.get(&id).ok_or_else(|| Rejection::NotFound(format!("volume {id}")))?;
    if volume.primary != Some(primary) || volume.primary_epoch != epoch {
        return Err(Rejection::NotPrimary(id));
    }
    Ok(volume)
}

/// Returns the volume, layer and properties of a snapshot. Fails unless it is ready.
pub(crate) fn find_ready(
    state: &State,
    source: SnapshotRef,
) -> Result<(&Volume, Layer, &Snapshot), Rejection> {
    let not_found = || Rejection::NotFound(format!("snapshot {}", source.snapshot));
    let volume = state.volumes.get(&source.volume).ok_or_else(not_found)?;
    let (layer, snapshot) = volume.history.find(source.snapshot).ok_or_else(not_found)?;
    if snapshot.state != SnapshotState::Ready {
        return Err(
            SnapshotError::Pending { volume: volume.name.clone(), snapshot: snapshot.name.clone() }.into()
        );
    }
    Ok((volume, layer, snapshot))
}

pub(super) fn cut_of(state: &State, id: VolumeId) -> Option<&Cut> {
    state.volumes.get(&id)?.history.cut.as_ref()
}

fn record_event(state: &mut State, id: VolumeId, layer: Layer, change: SnapshotEvent) {
    let Some(volume) = state.volumes.get(&id) else { return };
    let Some(snapshot) = volume.history.snapshots.get(&layer) else { return };
    let snapshot = snapshot.name.clone();
    if let Some(volume) = state.volume_ref(id) {
        state.record_event(EventKind::Snapshot { volume, snapshot, change });
    }
}

fn snapshot_mut(volume: &mut Volume, layer: Layer) -> Option<&mut Snapshot> {
    Arc::make_mut(&mut volume.history.snapshots).get_mut(&layer)
}

pub(crate) fn check_name(kind: &str, name: &str, max: usize) -> Result<(), Rejection> {
    if (1..=max).contains(&name.len()) {
        return Ok(());
    }
    Err(Rejection::Invalid(format!("{kind} name must be 1 to {max} bytes long")))
}

/// Returns whether the volumes already have a snapshot of this name, and fails if another snapshot has taken it.
fn exists(state: &State, name: &str, group: &BTreeSet<VolumeId>) -> Result<bool, Rejection> {
    let mut owners = BTreeMap::<SnapshotId, BTreeSet<_>>::new();
    for (id, _, snapshot) in history::find_snapshots(state, SnapshotKey::Name(name)) {
        owners.entry(snapshot.id).or_default().insert(id);
    }
    owners.retain(|_, owners| !owners.is_disjoint(group));
    if owners.is_empty() {
        return Ok(false);
    }
    if owners.values().any(|owners| owners == group) {
        return Ok(true);
    }
    Err(Rejection::AlreadyExists(format!("snapshot {name}")))
}

/// Fails if the volume has a pending snapshot.
fn check_idle(volume: &Volume) -> Result<(), Rejection> {
    let pending = volume.history.cut.as_ref().and_then(|cut| volume.history.snapshots.get(&cut.layer));
    let Some(pending) = pending else { return Ok(()) };
    Err(SnapshotError::Pending { volume: volume.name.clone(), snapshot: pending.name.clone() }.into())
}

pub(super) fn create(
    state: &mut State,
    snapshot: SnapshotId,
    name: &str,
    group: &BTreeSet<VolumeId>,
    policy: Option<&String>,
) -> Result<(), Rejection> {
    check_name("snapshot", name, NAME_MAX)?;
    if let Some(policy) = policy {
        check_name("policy", policy, policies::NAME_MAX)?;
    }
    if !(1..=GROUP_VOLUMES_MAX).contains(&group.len()) {
        return Err(SnapshotError::GroupSize(group.len()).into());
    }
    if exists(state, name, group)? {
        return Ok(());
    }
    if history::find_snapshots(state, SnapshotKey::Id(snapshot)).next().is_some() {
        return Err(Rejection::AlreadyExists(format!("snapshot {snapshot}")));
    }
    for &id in group {
        let volume = volumes::find_writable(state, id)?;
        check_idle(volume)?;
        volumes::check_not_reverting(volume)?;
        // A standby takes snapshots of the backups that it has applied.
        if !name.starts_with(BACKUP_PREFIX)
            || volume.contents.restore().is_none_or(|restore| restore.previous.is_some())
        {
            volume.check_complete()?;
        }
        let layer = volume.history.head;
        let head = match layer.0.checked_add(1) {
            Some(head) if volume.history.snapshots.len() < SNAPSHOTS_MAX => head,
            _ => return Err(SnapshotError::TooManySnapshots(volume.name.clone()).into()),
        };
        // A snapshot can be read only through a clone, and its volume can be flattened only until it is hidden.
        if volume.depth() >= ANCESTORS_MAX {
            return Err(SnapshotError::TooManyAncestors(volume.name.clone()).into());
        }
        if volume.primary.is_none() {
            return Err(SnapshotError::NoPrimary(volume.name.clone()).into());
        }
        let pending = Snapshot {
            id: snapshot,
            name: name.to_owned(),
            state: SnapshotState::Pending,
            created_ms: state.now_ms,
            bytes: volume.bytes,
            padding_bytes: volume.padding_bytes,
            group_size: group.len() as u32,
            format: volume.format.clone(),
            policy: policy.cloned(),
        };
        space::try_update(state, id, |volume| {
            // The head may have been written in full since the last snapshot.
            space::hold(volume, |volume, index| {
                if volume.spec.has_thick_snapshots {
                    volume.packed_space(volume.segment_len(index))
                } else {
                    0
                }
            });
            volume.history.head = Layer(head);
            volume.history.cut =
                Some(Cut { layer, group: group.clone(), is_sealed: false, is_recorded: false });
            Arc::make_mut(&mut volume.history.snapshots).insert(layer, pending);
        })?;
    }
    Ok(())
}

/// Records what a pending snapshot contains, and the stage that its primary has reached.
pub(super) fn seal(
    state: &mut State,
    proposer: Proposer,
    layer: Layer,
    segments: &BTreeMap<u32, SnapshotUsage>,
    stage: SealStage,
) -> Result<(), Rejection> {
    let volume = served_by(state, proposer)?;
    if !volume.history.snapshots.contains_key(&layer) {
        return Err(Rejection::NotFound(format!("snapshot in layer {layer} of volume {}", volume.name)));
    }
    // Otherwise this is a retry after a lost response.
    let Some(cut) = volume.history.cut.clone().filter(|cut| cut.layer == layer && !cut.is_sealed) else {
        return Ok(());
    };
    space::check_usage(volume, segments)?;
    update_space(state, proposer.volume, |volume| {
        space::set_usage(volume, segments);
        for index in segments.keys() {
            let Some(segment) = volume.segments.get_mut(*index as usize) else { continue };
            let history = &mut segment.history;
            let replicas = &segment.replicas;
            history.written_since.get_or_insert(layer);
            history.missed.retain(|id, _| replicas.contains_key(id));
            for (id, _) in replicas.iter().filter(|(_, replica)| replica.in_sync.is_none()) {
                history.missed.entry(*id).or_insert(layer);
            }
        }
        // Hosts may have written to space that was added between the request and the cut.
        let bytes = volume.bytes;
        let padding_bytes = volume.padding_bytes;
        if let Some(snapshot) = snapshot_mut(volume, layer) {
            snapshot.bytes = bytes;
            snapshot.padding_bytes = padding_bytes;
        }
        if let Some(cut) = &mut volume.history.cut {
            match stage {
                SealStage::Recorded => cut.is_recorded = true,
                SealStage::Persisted => cut.is_sealed = true,
            }
        }
        volume.history.revision.advance();
    });
    let is_sealed = |member: &VolumeId| cut_of(state, *member).is_some_and(|cut| cut.is_sealed);
    if cut.group.iter().all(is_sealed) || state.has_bug(Bug::ReadyBeforeGroupIsSealed) {
        for member in cut.group {
            make_ready(state, member);
        }
    }
    Ok(())
}

pub(crate) fn make_ready(state: &mut State, id: VolumeId) {
    let Some(volume) = state.volumes.get_mut(&id) else { return };
    let Some(Cut { layer, .. }) = volume.history.cut.take() else { return };
    let Some(snapshot) = snapshot_mut(volume, layer) else { return };
    snapshot.state = SnapshotState::Ready;
    if !snapshot.name.starts_with(BACKUP_PREFIX)
        && let Some(name) = snapshot.policy.clone()
    {
        policies::record_run(state, id, &name, None);
    }
    record_event(state, id, layer, SnapshotEvent::Created);
}

/// Makes the pending snapshot of a volume ready in a dry run, as if all its segments had been written.
pub fn assume_sealed(state: &mut State, id: VolumeId) {
    let Some(&Cut { layer, .. }) = cut_of(state, id) else { return };
    update_space(state, id, |volume| {
        for index in 0..volume.segments.len() {
            if let Some(segment) = volume.segments.get_mut(index) {
                segment.history.written_since.get_or_insert(layer);
            }
        }
    });
    make_ready(state, id);
}

/// Call whenever a volume's primary epoch is raised: the new primary knows nothing about the cut (CONTROL C32).
pub(crate) fn on_new_epoch(state: &mut State, id: VolumeId) {
    if !state.has_bug(Bug::KeepCutInNewEpoch) {
        abort(state, id, AbortCause::PrimaryChanged);
    }
}

/// Aborts a volume's pending snapshot, if it has one, for the whole group.
pub(crate) fn abort(state: &mut State, id: VolumeId, cause: AbortCause) {
    for member in cut_of(state, id).map(|cut| cut.group.clone()).unwrap_or_default() {
        abort_member(state, member, cause);
    }
}

/// Aborts one volume's part of a pending snapshot. Its layer is not reused, because the primary may have left it.
pub(crate) fn abort_member(state: &mut State, id: VolumeId, cause: AbortCause) {
    let Some(&Cut { layer, .. }) = cut_of(state, id) else { return };
    update_space(state, id, |volume| volume.history.cut = None);
    record_event(state, id, layer, SnapshotEvent::Aborted(cause));
    hide(state, id, layer, cause);
    collect_unused(state, [id]);
    if state.has_bug(Bug::ReuseAbortedLayer) {
        update_space(state, id, |volume| volume.history.head = layer);
    }
}

fn hide(state: &mut State, id: VolumeId, layer: Layer, cause: AbortCause) {
    let Some(volume) = state.volumes.get_mut(&id) else { return };
    let Some(snapshot) = snapshot_mut(volume, layer) else { return };
    snapshot.state = SnapshotState::Hidden;
    volume.history.last_removal = Some((snapshot.id, cause));
}

/// Hides the snapshots that policies have taken of a volume, which no retention would delete once it is purged. Those
/// of backups are released with their series (BACKUP B19).
pub(super) fn expire_scheduled(state: &mut State, id: VolumeId) {
    let Some(volume) = state.volumes.get(&id) else { return };
    let scheduled = volume
        .history
        .listed()
        .filter(|(_, snapshot)| snapshot.policy.is_some() && !snapshot.name.starts_with(BACKUP_PREFIX));
    for layer in Vec::from_iter(scheduled.map(|(layer, _)| layer)) {
        hide(state, id, layer, AbortCause::Deleted);
    }
}

pub(super) fn delete(
    state: &mut State,
    snapshot: SnapshotId,
    only: Option<VolumeId>,
) -> Result<(), Rejection> {
    let is_selected = |id: VolumeId| only.is_none_or(|only| only == id);
    // Adoption would bring the snapshot back.
    let mut adopting = state.adoptions.iter().map(|(id, adoption)| (*id, &adoption.newest.volume));
    if let Some((_, volume)) =
        adopting.find(|(id, item)| is_selected(*id) && item.history.find(snapshot).is_some())
    {
        return Err(Rejection::InUse(format!(
            "volume {} is awaiting recovery; try again afterward",
            volume.name
        )));
    }
    let members =
        history::find_snapshots(state, SnapshotKey::Id(snapshot)).filter(|(id, ..)| is_selected(*id));
    let members = Vec::from_iter(members.map(|(id, layer, member)| (id, layer, member.state)));
    match members.first() {
        None => return Err(Rejection::NotFound(format!("snapshot {snapshot}"))),
        Some((id, _, SnapshotState::Pending)) => abort(state, *id, AbortCause::Deleted),
        Some(_) => {
            for (id, layer, _) in members {
                backups::check_deletable(state, id, snapshot)?;
                delete_ready(state, id, layer);
            }
        }
    }
    Ok(())
}

pub(crate) fn delete_ready(state: &mut State, id: VolumeId, layer: Layer) {
    remove_ready(state, id, layer, SnapshotEvent::Deleted);
}

/// Deletes a ready snapshot, and records the reason as `event`.
pub(crate) fn remove_ready(state: &mut State, id: VolumeId, layer: Layer, event: SnapshotEvent) {
    record_event(state, id, layer, event);
    hide(state, id, layer, AbortCause::Deleted);
    collect_unused(state, [id]);
}

/// Removes the hidden snapshots of `volumes` that nothing reads, and the hidden volumes that have no snapshot. Each
/// such volume may have been the last clone of another (CONTROL C35).
pub(crate) fn collect_unused(state: &mut State, volumes: impl IntoIterator<Item = VolumeId>) {
    let mut queue = BTreeSet::from_iter(volumes);
    while let Some(id) = queue.pop_first() {
        let Some(volume) = state.volumes.get(&id) else { continue };
        let hidden = volume.history.snapshots.iter().filter(|(_, item)| item.state == SnapshotState::Hidden);
        let mut unused = BTreeSet::from_iter(hidden.map(|(layer, _)| *layer));
        unused.retain(|layer| !volume.keeps_unlisted(*layer));
        if !unused.is_empty() && !state.has_bug(Bug::DropClonedSnapshot) {
            let cloned = family::cloned_layers(state, id);
            unused.retain(|layer| !cloned.contains_key(layer));
        }
        if !volume.has_head() && unused.len() == volume.history.snapshots.len() {
            queue.extend(volume.ancestors().into_iter().map(|ancestor| ancestor.volume));
            volumes::remove_hidden(state, id);
        } else if !unused.is_empty() {
            update_space(state, id, |volume| {
                Arc::make_mut(&mut volume.history.snapshots).retain(|layer, _| !unused.contains(layer));
                volume.history.revision.advance();
            });
        }
    }
}

pub(super) fn report_usage(
    state: &mut State,
    proposer: Proposer,
    revision: HistoryRevision,
    segments: &BTreeMap<u32, SnapshotUsage>,
) -> Result<(), Rejection> {
    let volume = served_by(state, proposer)?;
    if volume.history.revision != revision {
        return Err(Rejection::StaleEpoch { epoch: volume.history.revision.0 });
    }
    // The report may predate the cut.
    check_idle(volume)?;
    space::check_usage(volume, segments)?;
    if !volume.is_measured() {
        return Err(Rejection::Invalid(format!("volume {} is charged for its size", volume.name)));
    }
    update_space(state, proposer.volume, |volume| {
        space::set_usage(volume, segments);
        volume.history.reported_revision = revision;
    });
    Ok(())
}

/// Gives a volume and its snapshots the provisioning of `spec`. Fails if its pools lack the capacity.
pub(crate) fn set_provisioning(state: &mut State, id: VolumeId, spec: &VolumeSpec) -> Result<(), Rejection> {
    // The seal of a pending snapshot reports the usage for the current setting.
    check_idle(volumes::find_visible(state, id)?)?;
    space::try_update(state, id, |volume| {
        space::change_charge(volume, |volume| {
            volume.spec.is_thin = spec.is_thin;
            volume.spec.has_thick_snapshots = spec.has_thick_snapshots;
        });
    })
}
