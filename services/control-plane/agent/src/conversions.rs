//! Converts the control plane's description of a volume into the types of the storage engine.

use ashlar_control::ids::Layer;
use ashlar_control::snapshots::CopyStage;
use ashlar_control::volumes::Volume;
use ashlar_io::SegmentIndex;
use ashlar_replication::{Ancestor, Ancestry, History, Layout, LayoutError};
use ashlar_store::lane::Head;

pub(crate) fn layout(volume: &Volume) -> Result<Layout, LayoutError> {
    Layout::new(volume.bytes, volume.segment_bytes, volume.shards)
}

pub(crate) fn store_layer(Layer(layer): Layer) -> ashlar_store::Layer {
    ashlar_store::Layer(layer)
}

/// Returns the views of a volume whose newest layer is `head`.
pub(crate) fn views(volume: &Volume, head: Layer) -> History {
    let revert = volume.contents.revert().filter(|revert| revert.stage == CopyStage::Copying);
    History {
        snapshots: volume.history.snapshots.range(..head).map(|(layer, _)| store_layer(*layer)).collect(),
        head: if volume.has_head() { Head::Live(store_layer(head)) } else { Head::Deleted },
        reverting_to: revert.map(|revert| store_layer(revert.layer)),
    }
}

/// Returns the ancestors that the primary must read from.
pub(crate) fn ancestry(volume: &Volume) -> Ancestry {
    let is_copied = volume.flatten_stage() == Some(CopyStage::Copied);
    let inheriting = (0..)
        .map(SegmentIndex)
        .zip(&volume.segments)
        .filter(|(_, segment)| segment.parent().is_some() && !is_copied);
    inheriting
        .map(|(index, segment)| {
            let ancestors = segment
                .history
                .ancestors
                .iter()
                .map(|ancestor| Ancestor { volume: ancestor.volume, layer: store_layer(ancestor.layer) });
            (index, ancestors.collect())
        })
        .collect()
}

/// Returns what a takeover opens the volume with. A pending snapshot was requested in the new epoch, so no primary has
/// written above its layer, and it is cut like any other.
pub(crate) fn initial_history(volume: &Volume) -> (History, Ancestry) {
    let head = volume.history.cut.as_ref().map_or(volume.history.head, |cut| cut.layer);
    (views(volume, head), ancestry(volume))
}

/// The part of a record that must be persisted before it takes effect.
#[derive(Debug, PartialEq)]
pub(crate) struct CommittedHistory {
    views: History,
    ancestry: Ancestry,
    /// A restored control plane would abort the newest snapshot (CONTROL C37).
    is_unsealed: bool,
}

pub(crate) fn committed_history(volume: &Volume) -> CommittedHistory {
    CommittedHistory {
        views: views(volume, volume.history.head),
        ancestry: ancestry(volume),
        is_unsealed: volume.history.cut.as_ref().is_some_and(|cut| !cut.is_recorded),
    }
}
