//! Remedies that change contents without a write: accepting lost blocks, and falling back to a stale replica
//! (BACKUP B15).
//!
//! Incremental backups, listings of changed ranges and standbys all assume that data changes only through writes. Each
//! such remedy therefore calls [`record_alteration`], which withdraws what was derived from the previous contents.

use ashlar_io::Bug;

use crate::ids::{Layer, VolumeId};
use crate::integrity::Alteration;
use crate::state::State;
use crate::volumes::Volume;
use crate::{backups, snapshots};

/// Records that the layers of a volume from `first` on may have changed, also in the clones that inherit them.
pub(crate) fn record_alteration(state: &mut State, id: VolumeId, first: Layer) {
    let clones = snapshots::all_clones(state)
        .filter(|(_, clone)| inherits_from(clone, id, first))
        .map(|(clone, _)| clone);
    for affected in Vec::from_iter(clones.chain([id])) {
        mark(state, affected);
        backups::restart_uploads(state, affected);
        backups::restart_population(state, affected);
        release_copies(state, affected);
    }
}

/// Whether `clone` reads from layer `first` of volume `id`, or from a later one.
fn inherits_from(clone: &Volume, id: VolumeId, first: Layer) -> bool {
    clone.ancestors().iter().any(|ancestor| ancestor.volume == id && ancestor.layer >= first)
}

fn mark(state: &mut State, id: VolumeId) {
    if state.has_bug(Bug::TrustAlteredSnapshot) {
        return;
    }
    let revision = state.revision;
    if let Some(volume) = state.volumes.get_mut(&id) {
        volume.integrity.alteration = Some(Alteration { id: revision, head: volume.history.head });
    }
}

/// Keeps new clones from inheriting from a copy that may no longer equal its snapshot (CONTROL C48).
fn release_copies(state: &mut State, altered: VolumeId) {
    let copies = snapshots::all_clones(state).filter(|(id, copy)| {
        copy.is_snapshot_copy()
            && (*id == altered || copy.source().is_some_and(|origin| origin.volume == altered))
    });
    for id in Vec::from_iter(copies.map(|(id, _)| id)) {
        if let Some(copy) = state.volumes.get_mut(&id) {
            copy.release_copy();
        }
        snapshots::collect_unused(state, [id]);
    }
}
