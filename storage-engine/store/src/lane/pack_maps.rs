//! The pack maps that a lane has in memory. `layers::maps` reads and writes them (SNAPSHOTS L6).

use std::collections::BTreeMap;

use rustc_hash::FxHashMap;

use crate::format::{PackMap, PhysicalExtent, Tag};

/// The state of one pack's map.
#[derive(Debug, Default)]
pub(super) struct MapState {
    /// `None` if the map is only on the device.
    pub(super) tags: Option<PackMap>,
    /// Tags from the journal, until recovery has read the checkpointed map.
    pub(super) replayed: BTreeMap<u32, Tag>,
    pub(super) is_dirty: bool,
    /// A checkpoint is writing the map, and the table entry still refers to the previous one.
    pub(super) is_writing: bool,
}

impl MapState {
    fn bytes(&self) -> usize {
        self.tags.as_ref().map_or(0, PackMap::heap_bytes)
    }
}

/// The maps of a lane's packs. A pack stays until its free record is durable.
#[derive(Debug, Default)]
pub(super) struct PackMaps {
    pub(super) states: FxHashMap<PhysicalExtent, MapState>,
    bytes: usize,
}

impl PackMaps {
    /// Asserts that the memory total agrees with the maps.
    pub(super) fn assert_consistent(&self) {
        debug_assert_eq!(
            self.bytes,
            self.states.values().map(MapState::bytes).sum::<usize>(),
            "each map counts against the limit"
        );
    }

    /// Adds a pack whose map is not in memory.
    pub(super) fn insert(&mut self, pack: PhysicalExtent) {
        self.remove(pack);
        self.states.insert(pack, MapState::default());
    }

    pub(super) fn remove(&mut self, pack: PhysicalExtent) {
        self.bytes -= self.states.remove(&pack).map_or(0, |state| state.bytes());
    }

    /// Returns a map if it is in memory.
    pub(super) fn get(&self, pack: PhysicalExtent) -> Option<&PackMap> {
        self.states.get(&pack)?.tags.as_ref()
    }

    /// Returns the memory of all maps in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    #[inline]
    pub(super) fn update<T>(
        &mut self,
        pack: PhysicalExtent,
        change: impl FnOnce(&mut MapState) -> T,
    ) -> Option<T> {
        let state = self.states.get_mut(&pack)?;
        self.bytes -= state.bytes();
        let result = change(state);
        self.bytes += state.bytes();
        Some(result)
    }

    /// Drops a map from memory if the device has it. Returns the bytes that it still takes.
    pub(super) fn evict(&mut self, pack: PhysicalExtent) -> usize {
        let evict = |state: &mut MapState| {
            if !state.is_dirty && !state.is_writing {
                state.tags = None;
            }
            state.bytes()
        };
        // A pack that has been freed takes nothing.
        self.update(pack, evict).unwrap_or(0)
    }
}
