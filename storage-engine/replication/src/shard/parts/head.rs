//! What hosts read and write in a shard. Derived from the volume's history, so that no request has to search that.

use std::cell::{Cell, RefCell};

use ashlar_store::{ExtentIndex, Layer};

use crate::history::DeltaExtent;
use crate::peer::Scope;

pub(crate) struct ShardHead {
    /// `None` if the volume has no head.
    scope: RefCell<Option<Scope>>,
    /// The layers below this one belong to sealed snapshots, which hosts must never change (SNAPSHOTS H3).
    first_writable: Cell<Layer>,
}

impl ShardHead {
    /// `opened_in` is the layer that was being written when the volume opened.
    pub(crate) fn new(scope: Option<Scope>, opened_in: Layer) -> Self {
        Self { scope: RefCell::new(scope), first_writable: Cell::new(opened_in) }
    }

    /// Returns what hosts read, or `None` if the volume has no head.
    #[inline]
    pub(crate) fn scope(&self) -> Option<Scope> {
        self.scope.borrow().clone()
    }

    pub(crate) fn set_scope(&self, scope: Option<Scope>) {
        self.scope.replace(scope);
    }

    /// Returns where a host write goes, or `None` if the volume has no head.
    #[inline]
    pub(crate) fn destination(&self, index: ExtentIndex) -> Option<DeltaExtent> {
        let delta = self.scope.borrow().as_ref()?.delta();
        assert!(
            delta.is_none_or(|delta| delta.last() >= self.first_writable.get()),
            "hosts never write to a sealed snapshot"
        );
        Some(DeltaExtent { delta, index })
    }

    /// Notes that the snapshot which ended `layer` is being sealed.
    pub(crate) fn seal(&self, layer: Layer) {
        self.first_writable.update(|first| first.max(Layer(layer.0.saturating_add(1))));
    }
}
