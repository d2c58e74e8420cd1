//! What remains reliable in a volume's record when later versions of it are known to be lost (SNAPSHOTS F8).

use std::sync::Arc;

use crate::snapshots::SnapshotState;
use crate::volumes::Volume;

/// More layers than aborted snapshots can have added since: one per minute for two years.
const LAYER_MARGIN: u32 = 1 << 20;

/// Deletes the snapshots in an outdated record, because any of them may have been deleted and its blocks reused, which
/// leaves no trace on the devices. Moves the head above every layer that hosts may have written to.
pub fn distrust_history(volume: &mut Volume) {
    let has_layers = !volume.is_read_only();
    let history = &mut volume.history;
    // Adoption aborts a pending snapshot, and removes the hidden ones that no clone needs.
    for snapshot in Arc::make_mut(&mut history.snapshots).values_mut() {
        if snapshot.state == SnapshotState::Ready {
            snapshot.state = SnapshotState::Hidden;
        }
    }
    if let Some(cut) = &mut history.cut {
        cut.is_recorded = false;
    }
    if has_layers {
        history.head.0 = history.head.0.saturating_add(LAYER_MARGIN);
        history.revision.advance();
    }
}
