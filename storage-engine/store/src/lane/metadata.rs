//! The parts of a lane that describe its blocks and its space.

use std::rc::Rc;

use ashlar_io::World;

use super::allocator::Allocator;
use super::base::LaneBase;
use super::checksum_cache::ChecksumCache;
use super::checksums::Checksums;
use super::damage::DamageTracker;
use super::damage::state::Damage;
use super::exports::Exports;
use super::layer_index::LayerIndex;

/// Handles from which each higher part takes those that it needs when it is built.
pub(super) struct LaneMetadata<W: World> {
    pub(super) checksums: Rc<Checksums<W>>,
    pub(super) damage: Rc<DamageTracker<W>>,
    pub(super) exports: Rc<Exports<W>>,
    pub(super) index: Rc<LayerIndex<W>>,
    pub(super) allocator: Rc<Allocator<W>>,
}

impl<W: World> LaneMetadata<W> {
    /// `cache` and `damage` come from the replay of the journal. The index may take `index_bytes`.
    pub(super) fn new(base: &LaneBase<W>, cache: ChecksumCache, damage: Damage, index_bytes: usize) -> Self {
        let checksums = Checksums::new(base, cache);
        let damage = DamageTracker::new(base, damage);
        let exports = Exports::new(base);
        let index = LayerIndex::new(base, &damage, index_bytes);
        let allocator = Allocator::new(base, &checksums, &exports, &index);
        Self { checksums, damage, exports, index, allocator }
    }
}
