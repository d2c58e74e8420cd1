//! Descriptions of the cluster state for traces and failure messages.

use ashlar_control::ids::VolumeId;
use ashlar_control::snapshots::History;
use ashlar_control::state::State;

/// Formats a volume's configuration for the trace. An asterisk marks an in-sync replica.
pub(crate) fn describe(state: &State, id: VolumeId) -> String {
    let Some(volume) = state.volumes.get(&id) else { return format!("volume {id} is deleted") };
    let primary = volume.primary.map_or_else(|| "none".to_owned(), |primary| state.node_name(primary.node));
    let name = &volume.name;
    let epoch = volume.primary_epoch;
    let mut text = format!(
        "{name} ({id}) {} per {}, epoch {epoch} on {primary}",
        volume.spec.replica_count, volume.spec.domain
    );
    for segment in &volume.segments {
        text += &format!(" | {}:", segment.membership_epoch);
        for (id, replica) in &segment.replicas {
            let mark = if replica.in_sync.is_some() { "*" } else { "" };
            text += &format!(" {}:{:.4}{mark}", state.pool_name(replica.pool), id.to_string());
        }
    }
    if volume.is_trashed() {
        text += " | in the trash";
    }
    if !volume.is_plain() {
        let History { head, revision, reported_revision, .. } = &volume.history;
        let access = volume.access().map_or("Hidden".to_owned(), |access| format!("{access:?}"));
        text += &format!(" | {access} in layer {head}, reported {reported_revision} of {revision}");
        for (layer, snapshot) in volume.history.snapshots.iter() {
            text += &format!(", {layer}:{:.4} {:?}", snapshot.id.to_string(), snapshot.state);
        }
        for ancestor in volume.ancestors() {
            text += &format!(", inherits {:.8}@{}", ancestor.volume.to_string(), ancestor.layer);
        }
        if let Some(stage) = volume.flatten_stage() {
            text += &format!(", {stage:?}");
        }
        if let Some(revert) = volume.contents.revert() {
            text += &format!(", {revert:?}");
        }
    }
    text
}
