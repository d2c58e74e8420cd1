//! The cores that own the shards of a volume.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_io::{CoreId, SegmentIndex};
use ashlar_replication::{AllocationCounter, DirtyFlag, Layout};
use ashlar_store::ShardIndex;
use smallvec::SmallVec;

/// Number of other cores that a Flush calls without allocating: enough for a commit of a few scattered writes.
pub(super) const INLINE_FLUSH_CALLS: usize = 8;

/// Maps volume offsets to shards and their cores.
#[derive(Debug, Clone)]
pub struct ShardRoute {
    pub layout: Layout,
    /// Owner core of each shard, indexed by [`Layout::shard_position`]. Empty if the volume is not open.
    pub cores: Arc<[CoreId]>,
    /// The distinct owners and their dirty flags.
    owners: Arc<[(CoreId, DirtyFlag)]>,
    /// Number of leading `owners` that are certain to have open shards, and so leases.
    initial_owners: usize,
    /// The extents allocated by all owners.
    pub(super) allocation: AllocationCounter,
}

impl ShardRoute {
    /// Creates the route for one primary epoch. All cores must use clones of the same route.
    pub fn new(layout: Layout, cores: Vec<CoreId>) -> Self {
        let owners: BTreeSet<_> = cores.iter().copied().collect();
        let initial_owners = owners.len();
        let owners = owners.into_iter().map(|core| (core, DirtyFlag::default())).collect();
        Self { layout, cores: cores.into(), owners, initial_owners, allocation: AllocationCounter::default() }
    }

    /// Allows any of `core_count` cores to be assigned in [`Self::cores`] (PROTOCOL R21). Call this before cloning.
    pub fn add_spare_owners(&mut self, core_count: u16) {
        let spare = CoreId::all(core_count).filter(|core| self.dirty_flag(*core).is_none());
        self.owners =
            self.owners.iter().cloned().chain(spare.map(|core| (core, DirtyFlag::default()))).collect();
    }

    /// Returns whether each core that owns a shard has a dirty flag, without which a Flush would skip it.
    pub(super) fn flushes_all_owners(&self) -> bool {
        self.cores.iter().all(|core| self.dirty_flag(*core).is_some())
    }

    /// Returns the dirty flag of a core, unless it cannot own a shard.
    pub(super) fn dirty_flag(&self, core: CoreId) -> Option<&DirtyFlag> {
        self.owners.iter().find(|(owner, _)| *owner == core).map(|(_, flag)| flag)
    }

    /// Returns whether every write that has completed in this route's primary epoch is durable on all replicas.
    pub fn is_flushed(&self) -> bool {
        self.owners.iter().all(|(_, flag)| !flag.is_set())
    }

    /// Returns the cores that a Flush on `core` must visit: the dirty owners, or else any owner for its leases.
    pub(super) fn cores_to_flush(&self, core: CoreId) -> SmallVec<CoreId, INLINE_FLUSH_CALLS> {
        let owners = || self.owners.iter().take(self.initial_owners).map(|(owner, _)| *owner);
        let dirty = self.owners.iter().filter(|(_, flag)| flag.is_set());
        let mut cores: SmallVec<_, _> = dirty.map(|(owner, _)| *owner).collect();
        if cores.is_empty() {
            if owners().any(|owner| owner == core) {
                cores.push(core);
            } else if let Some(owner) = owners().cycle().nth(core.index()) {
                cores.push(owner);
            }
        }
        cores
    }

    /// Returns the number of shards of each core that owns any.
    pub(super) fn shard_counts(&self) -> BTreeMap<CoreId, usize> {
        let mut counts = BTreeMap::new();
        for core in self.cores.iter() {
            *counts.entry(*core).or_default() += 1;
        }
        counts
    }

    /// Returns the core that owns a shard.
    #[inline]
    pub fn owner(&self, segment: SegmentIndex, shard: ShardIndex) -> Option<CoreId> {
        self.cores.get(self.layout.shard_position(segment, shard)).copied()
    }
}
