//! The list of a shard's lost blocks, which exists only to report them (PROTOCOL R27).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use ashlar_store::{Blocks, Delta, EXTENT_BLOCKS, ExtentIndex, Layer};

use crate::history::DeltaExtent;
use crate::peer::Update;
use crate::runs::selected_runs;

/// Maximum number of extents with lost blocks that a shard lists: all of a default shard. With snapshots there can be
/// more, which are listed once these have been dealt with and a scrub finds them again.
pub const LOST_EXTENTS_MAX: usize = 256;

/// Whether each block of an extent is lost.
type LostExtent = Box<[bool; EXTENT_BLOCKS as usize]>;

/// Consecutive lost blocks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LostRun {
    /// A layer of the delta that holds the blocks.
    pub(crate) layer: Layer,
    pub(crate) extent: ExtentIndex,
    pub(crate) blocks: Blocks,
}

/// The known lost blocks of a shard, by extent and by a layer of their delta.
#[derive(Debug, Default)]
pub(crate) struct LostBlocks {
    extents: RefCell<BTreeMap<(ExtentIndex, Layer), LostExtent>>,
    is_watched: Cell<bool>,
}

impl LostBlocks {
    /// Lists `blocks`, unless their extent would exceed [`LOST_EXTENTS_MAX`].
    pub(crate) fn add(&self, extent: DeltaExtent, blocks: &[u32]) {
        debug_assert!(!blocks.is_empty(), "a listed extent has a lost block");
        let mut extents = self.extents.borrow_mut();
        let key = (extent.index, extent.delta.map_or(Layer::BASE, Delta::last));
        if extents.len() >= LOST_EXTENTS_MAX && !extents.contains_key(&key) {
            return;
        }
        let lost = extents.entry(key).or_insert_with(|| Box::new([false; EXTENT_BLOCKS as usize]));
        for block in blocks {
            lost[*block as usize] = true;
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.extents.borrow().is_empty()
    }

    /// Forgets the blocks of deleted snapshots.
    pub(crate) fn retain_layers(&self, is_seen: impl Fn(Layer) -> bool) {
        self.extents.borrow_mut().retain(|(_, layer), _| is_seen(*layer));
    }

    /// Returns whether a task looks for changes that may heal the blocks.
    pub(crate) fn is_watched(&self) -> bool {
        self.is_watched.get()
    }

    pub(crate) fn begin_watch(&self) {
        self.is_watched.set(true);
    }

    pub(crate) fn end_watch(&self) {
        self.is_watched.set(false);
    }

    /// Forgets blocks that can be read again.
    #[inline]
    pub(crate) fn remove(&self, extent: DeltaExtent, blocks: Blocks) {
        if !self.extents.borrow().is_empty() {
            self.remove_listed(extent, blocks);
        }
    }

    #[cold]
    fn remove_listed(&self, extent: DeltaExtent, blocks: Blocks) {
        let delta = extent.delta.unwrap_or(Delta::single(Layer::BASE));
        let layers = (extent.index, delta.first())..=(extent.index, delta.last());
        let heal = |_: &_, lost: &mut LostExtent| {
            lost[blocks.indices()].fill(false);
            !lost.contains(&true)
        };
        self.extents.borrow_mut().extract_if(layers, heal).for_each(drop);
    }

    /// Forgets the blocks that a completed update has replaced.
    #[inline]
    pub(crate) fn remove_updated<D>(&self, update: &Update<D>) {
        let Some(blocks) = update.kind.blocks() else { return };
        self.remove(DeltaExtent { delta: update.delta, index: update.extent }, blocks);
    }

    pub(crate) fn runs(&self) -> Vec<LostRun> {
        let mut runs = Vec::new();
        for (&(extent, layer), lost) in self.extents.borrow().iter() {
            let selected = selected_runs(Blocks::ALL, |block| lost[block as usize]);
            runs.extend(selected.into_iter().map(|blocks| LostRun { layer, extent, blocks }));
        }
        runs
    }
}
