//! The snapshots and ancestors of a volume, as one core of its primary sees them (`docs/design/snapshots.md`).
//!
//! Replicas keep no such list. Each request names its delta or view, which the primary looks up while it holds the
//! request's range lock.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_io::sync::Notify;
use ashlar_io::{SegmentIndex, VolumeId};
use ashlar_store::lane::{Head, Lineage, Retention};
use ashlar_store::{Delta, ExtentIndex, Layer};

use crate::peer::{Ancestor, Scope, View};

/// Maximum number of ancestors of a segment, and therefore of nested clones.
pub const ANCESTORS_MAX: usize = 64;

/// Maximum number of corrupt inherited extents that a core remembers. The ancestor's scrub finds any others.
const CORRUPT_ANCESTORS_MAX: usize = 256;

/// The ancestors of each segment that has any, by segment index: the source snapshot, then the source of that
/// snapshot's volume, and so on. At most [`ANCESTORS_MAX`] per segment.
pub type Ancestry = BTreeMap<SegmentIndex, Vec<Ancestor>>;

/// An extent of an ancestor that a clone could not read on some replica (SNAPSHOTS H9).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CorruptAncestor {
    pub volume: VolumeId,
    /// Index of the segment in the volume.
    pub segment: SegmentIndex,
    pub extent: ExtentIndex,
}

/// The views of a volume, as committed by the control plane. The default is a volume that never had a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct History {
    /// The layers of all snapshots, including pending ones and hidden ones that a clone depends on. A layer below the
    /// head that is not listed counts as permanently deleted.
    pub snapshots: BTreeSet<Layer>,
    /// The newest layer that was allocated, which is above all snapshots, or [`Head::Deleted`].
    pub head: Head,
    /// The snapshot whose blocks have yet to be copied into the head. Host I/O fails meanwhile. A revert starts with a
    /// takeover, so a later revision can only end it.
    pub reverting_to: Option<Layer>,
}

impl Default for History {
    fn default() -> Self {
        Self { snapshots: BTreeSet::new(), head: Head::Live(Layer::BASE), reverting_to: None }
    }
}

impl History {
    /// Returns whether all snapshots are below the head.
    pub(crate) fn is_ordered(&self) -> bool {
        match self.head {
            Head::Live(head) => self.snapshots.iter().all(|snapshot| *snapshot < head),
            Head::Deleted => true,
        }
    }

    /// Combines two revisions in either order. Heads only rise and deletions are final.
    fn merge(&self, other: &Self) -> Self {
        let head = match (self.head, other.head) {
            (Head::Live(one), Head::Live(other)) => Head::Live(one.max(other)),
            _ => Head::Deleted,
        };
        let is_kept = |layer: &Layer| !self.has_deleted(*layer) && !other.has_deleted(*layer);
        Self {
            snapshots: self.snapshots.union(&other.snapshots).copied().filter(is_kept).collect(),
            head,
            reverting_to: self.reverting_to.and(other.reverting_to),
        }
    }

    fn has_deleted(&self, layer: Layer) -> bool {
        let has_ended = match self.head {
            Head::Live(head) => layer < head,
            Head::Deleted => true,
        };
        has_ended && !self.snapshots.contains(&layer)
    }
}

/// Progress of the cut that ends the layer being written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cut {
    NotStarted,
    /// Host writes wait (SNAPSHOTS H1).
    Holding,
    /// The hold has ended without a switch (SNAPSHOTS H2).
    Refused,
}

/// An extent within one delta.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DeltaExtent {
    /// `None` for [`Scope::Plain`].
    pub(crate) delta: Option<Delta>,
    pub(crate) index: ExtentIndex,
}

impl DeltaExtent {
    pub(crate) fn scope(self) -> Scope {
        self.delta.into()
    }
}

/// One core's state of a volume's history.
#[derive(Debug)]
pub(crate) struct HistoryState {
    committed: RefCell<History>,
    /// The views that exist on this core. The head is the layer being written, which is below the committed head until
    /// the cut of a pending snapshot.
    views: RefCell<Retention>,
    /// The layer that was being written when the volume opened. Above all snapshots if the head was already deleted.
    pub(crate) opened_in: Layer,
    pub(crate) ancestry: RefCell<Ancestry>,
    pub(crate) cut: Cell<Cut>,
    /// Notified when a hold ends.
    pub(crate) resumed: Notify,
    pub(crate) corrupt_ancestors: RefCell<BTreeSet<CorruptAncestor>>,
}

impl HistoryState {
    pub(crate) fn new(history: History, ancestry: Ancestry) -> Self {
        debug_assert!(history.is_ordered(), "a volume opens only with its snapshots below its head");
        let History { snapshots, head, .. } = history.clone();
        Self {
            committed: RefCell::new(history),
            views: RefCell::new(Retention { snapshots, head, lineage: Lineage::Original }),
            opened_in: if let Head::Live(layer) = head { layer } else { Layer(u32::MAX) },
            ancestry: RefCell::new(ancestry),
            cut: Cell::new(Cut::NotStarted),
            resumed: Notify::new(),
            corrupt_ancestors: RefCell::default(),
        }
    }

    /// Returns the layer being written.
    pub(crate) fn head(&self) -> Head {
        self.views.borrow().head
    }

    /// Returns whether a pending or complete snapshot ends `layer`.
    pub(crate) fn has_snapshot(&self, layer: Layer) -> bool {
        self.committed.borrow().snapshots.contains(&layer)
    }

    /// See [`History::reverting_to`].
    pub(crate) fn reverting_to(&self) -> Option<Layer> {
        self.committed.borrow().reverting_to
    }

    /// Returns whether a snapshot ends `layer`, and this core no longer writes in that layer.
    pub(crate) fn has_cut_snapshot(&self, layer: Layer) -> bool {
        if !self.has_snapshot(layer) {
            return false;
        }
        match self.head() {
            Head::Live(head) => layer < head,
            Head::Deleted => true,
        }
    }

    pub(crate) fn adopt(&self, history: &History) {
        self.committed.replace_with(|known| known.merge(history));
        let current = match self.head() {
            Head::Live(layer) => layer,
            Head::Deleted => Layer::BASE,
        };
        self.write_from(current);
    }

    /// Continues in the first layer from `from` on that a pending snapshot or the committed head ends with.
    pub(crate) fn write_from(&self, from: Layer) {
        let History { mut snapshots, head, .. } = self.committed.borrow().clone();
        let head = match head {
            Head::Live(newest) => {
                let mut pending = snapshots.split_off(&from);
                Head::Live(pending.pop_first().unwrap_or(newest))
            }
            Head::Deleted => Head::Deleted,
        };
        let previous = self.views.replace(Retention { snapshots, head, lineage: Lineage::Original }).head;
        if let Head::Live(layer) = head {
            assert!(
                matches!(previous, Head::Live(earlier) if earlier <= layer),
                "writes never return to an earlier layer or a deleted head"
            );
        }
        if previous != head {
            self.end_hold(Cut::NotStarted);
        }
    }

    pub(crate) fn end_hold(&self, cut: Cut) {
        debug_assert_ne!(cut, Cut::Holding, "writes resume when a hold ends");
        self.cut.set(cut);
        self.resumed.notify_all();
    }

    pub(crate) fn has_ancestors(&self, segment: SegmentIndex) -> bool {
        self.ancestry.borrow().get(&segment).is_some_and(|ancestors| !ancestors.is_empty())
    }

    /// Returns whether all data of a segment is in its homes, so that requests need no delta.
    pub(crate) fn is_plain(&self, segment: SegmentIndex) -> bool {
        self.head() == Head::Live(Layer::BASE) && !self.has_ancestors(segment)
    }

    /// Returns the delta that contains `layer`, or `None` if no view sees it.
    pub(crate) fn delta_of(&self, layer: Layer) -> Option<Delta> {
        self.views.borrow().delta_of(layer)
    }

    /// Returns the deltas of all views, oldest first.
    pub(crate) fn deltas(&self) -> Vec<Delta> {
        self.views.borrow().deltas()
    }

    pub(crate) fn retention(&self, segment: SegmentIndex) -> Retention {
        let lineage = if self.has_ancestors(segment) { Lineage::Clone } else { Lineage::Original };
        Retention { lineage, ..self.views.borrow().clone() }
    }

    /// Returns the view of a segment whose own delta is `delta`.
    pub(crate) fn view(&self, segment: SegmentIndex, delta: Delta) -> Scope {
        let ancestors = self.ancestry.borrow().get(&segment).cloned().unwrap_or_default();
        Scope::View(Arc::new(View { delta, ancestors }))
    }

    /// Returns what hosts read in a segment, or `None` if the head was deleted or is being reverted.
    pub(crate) fn head_scope(&self, segment: SegmentIndex) -> Option<Scope> {
        let Head::Live(layer) = self.head() else { return None };
        if self.reverting_to().is_some() {
            return None;
        }
        if self.is_plain(segment) {
            return Some(Scope::Plain);
        }
        Some(self.view(segment, self.delta_of(layer)?))
    }

    pub(crate) fn record_corrupt_ancestor(&self, extent: CorruptAncestor) {
        let mut corrupt = self.corrupt_ancestors.borrow_mut();
        if corrupt.len() < CORRUPT_ANCESTORS_MAX {
            corrupt.insert(extent);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(snapshots: &[u32], head: u32) -> History {
        History {
            snapshots: snapshots.iter().copied().map(Layer).collect(),
            head: Head::Live(Layer(head)),
            reverting_to: None,
        }
    }

    #[test]
    fn outdated_revision_revives_nothing() {
        let old = history(&[0, 1], 2);
        let new = history(&[1, 3], 4);
        assert_eq!(old.merge(&new), new);
        assert_eq!(new.merge(&old), new);
        let deleted = History { head: Head::Deleted, ..history(&[3], 0) };
        assert_eq!(deleted.merge(&new).merge(&old), deleted);
    }

    #[test]
    fn layer_advances_past_aborted_snapshots_but_not_past_pending_ones() {
        let state = HistoryState::new(History::default(), Ancestry::new());
        state.adopt(&history(&[0], 1));
        assert!(state.is_plain(SegmentIndex::FIRST));
        state.adopt(&history(&[2], 3));
        assert_eq!(state.head(), Head::Live(Layer(2)));
        assert_eq!(state.deltas(), [Delta::through(Layer(2))]);
        state.write_from(Layer(3));
        assert_eq!(state.deltas(), [Delta::through(Layer(2)), Delta::single(Layer(3))]);
    }
}
