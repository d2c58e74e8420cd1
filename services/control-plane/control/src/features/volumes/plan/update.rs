//! Plans volume updates. All requested changes are validated and applied together.

use super::{create, resize};
use crate::apply::execute;
use crate::ids::{IdGenerator, VolumeId};
use crate::operator::PlanError;
use crate::rebuild::{Classifier, parents_first};
use crate::volumes::{UpdateVolume, VolumeCommand, VolumePatch};
use crate::{ClusterView, Command, Rejection, State, snapshots};

/// Tries the patch on a copy of the state, and places the segments that it adds.
pub(crate) fn plan_update(
    view: ClusterView<'_>,
    id: VolumeId,
    patch: &VolumePatch,
    ids: &mut IdGenerator,
) -> Result<Command, PlanError> {
    if let Some(node) = &patch.spec.node {
        create::check_pin(view.state, node.as_deref())?;
    }
    // New segments are placed by the new settings, so the size changes last.
    let mut after = view.state.clone();
    execute(&mut after, &Command::update_volume(id, VolumePatch { bytes: None, ..patch.clone() }))?;
    if patch.spec.is_thin.is_some() || patch.spec.has_thick_snapshots.is_some() {
        snapshots::check_growth(view, &after, id).map_err(Rejection::from)?;
    }
    let mut new_segments = Vec::new();
    if let Some(bytes) = patch.bytes
        && let Some(volume) = after.volumes.get(&id)
    {
        new_segments = resize::place_growth(ClusterView { state: &after, ..view }, id, volume, bytes, ids)?;
    }
    let command = Command::Volume(VolumeCommand::Update(Box::new(UpdateVolume {
        volume: id,
        patch: patch.clone(),
        new_segments,
    })));
    if patch.bytes.is_some() {
        after = view.state.clone();
        execute(&mut after, &command)?;
    }
    if patch.spec.moves_replicas() {
        check_placement(view, after, id)?;
    }
    Ok(command)
}

/// Checks that the leader will find pools for the replicas of a volume, once `after` has replaced the view's state.
pub(super) fn check_placement(
    view: ClusterView<'_>,
    mut after: State,
    id: VolumeId,
) -> Result<(), PlanError> {
    let Some(volume) = after.volumes.get_mut(&id) else { return Ok(()) };
    if volume.next_placement().is_some() {
        // The new settings need their capacity after the flatten.
        snapshots::unlink_clone(volume);
    }
    let wanted = volume.placement();
    create::check_pool_count(&after, &wanted.domain, wanted.replica_count)?;
    let classifier = Classifier::new(ClusterView { state: &after, ..view });
    let mut capacity = classifier.capacity();
    let mut segments = Vec::new();
    for (&other, volume) in &after.volumes {
        // The volume's hidden sources may have changed with it (CONTROL C34).
        let has_followed = volume.is_hidden()
            && view.state.volumes.get(&other).is_some_and(|before| before.placement() != volume.placement());
        if other == id || has_followed {
            segments.extend(classifier.unsettled(other, volume));
        }
    }
    for segment in parents_first(segments.into_iter()) {
        segment.reserve_all(&after, &mut capacity)?;
    }
    Ok(())
}
