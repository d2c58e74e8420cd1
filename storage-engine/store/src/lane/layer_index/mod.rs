//! The index of the cells in a lane's packs. It and the pack maps stay within a memory limit (SNAPSHOTS L15).
//!
//! Any map of a shard can have a cell of any block, so a shard is loaded and evicted as a whole. A request loads the
//! shard before its first lookup. Reads need nothing else, because they locate their blocks again anyway (L7). Anything
//! that changes tags *pins* the shard until it has published them.
//!
//! Evicting a shard that is being read leaves a *compact copy* of its entries, in about a tenth of the memory. Reads
//! use that instead of loading the shard again. It counts against the same limit, and is evicted in its turn.
//!
//! One shard is loaded at a time, after others have been evicted to make room for it. Eviction does no I/O: a changed
//! map stays in memory until a checkpoint has written it. A load may therefore have to wait for that, and for updates
//! to release their pins. New updates wait with it, because a deep queue of them would keep all shards pinned. The
//! waits have timeouts, after which the limit is exceeded.
//!
//! | module | purpose |
//! |---|---|
//! | `cells`, `versions`, `data_entries`, `entry` | find the versions of a block |
//! | `compact` | does the same for reads of an evicted shard |
//! | `packs` | finds free cells |
//! | `maps` | reads and checkpoints pack maps |

mod cells;
mod compact;
mod data_entries;
pub(super) mod entry;
mod maps;
pub(super) mod packs;
mod versions;

use std::cell::{Cell, Ref, RefCell, RefMut};
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{Bug, World};

use self::cells::{Evictable, Evicted, Index, ShardCells};
use self::maps::MapLoad;
use super::base::LaneBase;
use super::concurrency::try_for_each_concurrent;
use super::damage::DamageTracker;
use super::device::LaneDevice;
use super::journal::{Journal, SpaceClass};
use super::shard_guard::ShardGuard;
use super::tables::Tables;
use super::tables::io_guard::IoGuard;
use super::tasks::POLL_INTERVAL;
use super::types::LaneError;
use crate::format::shard::ShardSlot;
use crate::ids::{ExtentId, Layer, ShardId};

/// A checkpoint starts when the changed maps of evicted shards take the limit divided by this value.
const UNWRITTEN_MAPS_DIVISOR: usize = 8;

/// This fraction of the limit stays free for the entries that updates in flight will add.
const HEADROOM_DIVISOR: usize = 16;

/// How long a request waits for pinned shards. An update can hold its pin for seconds in a lane that is full.
const PIN_TIMEOUT: Duration = Duration::from_millis(100);

/// How long a request waits for a checkpoint to write the maps of evicted shards.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_millis(500);

/// The state of a lane's index cache.
#[derive(Default)]
struct Loading {
    limit_bytes: Cell<usize>,
    /// Shards that must not be evicted, besides those in [`LayerIndex::preparing`].
    pinned: RefCell<Vec<ShardSlot>>,
    /// The shards of the updates that wait for room, which can be evicted but not deleted.
    waiting: RefCell<Vec<ShardSlot>>,
    /// The memory that the next load needs, while it waits for that.
    wanted_bytes: Cell<usize>,
    /// Whether the last eviction left too little room.
    lacks_room: Cell<bool>,
    is_busy: Cell<bool>,
    finished: Notify,
    /// The memory of the maps that evictions have left behind, until a checkpoint has written them.
    unwritten_bytes: Cell<usize>,
    loads: Cell<u64>,
}

impl Loading {
    /// Returns the memory to which eviction reduces the index.
    #[inline]
    fn usable_bytes(&self) -> usize {
        let limit = self.limit_bytes.get();
        limit - limit / HEADROOM_DIVISOR
    }

    /// Returns the memory to which eviction reduces the entries and maps, so that the next load fits. Compact copies
    /// can be dropped without waiting, so they stay until the load has really taken their memory.
    #[inline]
    fn target_bytes(&self) -> usize {
        self.usable_bytes().saturating_sub(self.wanted_bytes.get())
    }
}

/// Keeps other requests from loading until dropped.
struct LoadGuard<'a>(&'a Loading);

impl Drop for LoadGuard<'_> {
    fn drop(&mut self) {
        self.0.wanted_bytes.set(0);
        debug_assert!(self.0.is_busy.get(), "one shard is loaded at a time");
        self.0.is_busy.set(false);
        self.0.finished.notify_all();
    }
}

/// The memory of a lane's snapshot index, including the pack maps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct IndexUsage {
    /// Bytes in use.
    pub cached_bytes: u64,
    /// An estimate of the bytes with which nothing would be evicted.
    pub full_bytes: u64,
    /// Number of times that a shard was loaded since the lane was opened.
    pub loads: u64,
}

impl std::ops::AddAssign for IndexUsage {
    fn add_assign(&mut self, other: Self) {
        self.cached_bytes += other.cached_bytes;
        self.full_bytes += other.full_bytes;
        self.loads += other.loads;
    }
}

/// Finds the cells of each block, and owns the pack maps from which that is known.
pub(super) struct LayerIndex<W: World> {
    device: Rc<LaneDevice<W>>,
    journal: Rc<Journal<W>>,
    tables: Rc<RefCell<Tables>>,
    damage: Rc<DamageTracker<W>>,
    index: RefCell<Index>,
    loading: Loading,
    /// The shard of each write that is waiting to append its record, and may yet allocate an extent.
    preparing: RefCell<Vec<ShardSlot>>,
}

impl<W: World> LayerIndex<W> {
    pub(super) fn new(base: &LaneBase<W>, damage: &Rc<DamageTracker<W>>, limit_bytes: usize) -> Rc<Self> {
        Rc::new(Self {
            device: Rc::clone(&base.device),
            journal: Rc::clone(&base.journal),
            tables: Rc::clone(&base.tables),
            damage: Rc::clone(damage),
            index: RefCell::default(),
            loading: Loading { limit_bytes: Cell::new(limit_bytes), ..Loading::default() },
            preparing: RefCell::default(),
        })
    }

    /// Implements [`crate::lane::Lane::set_index_bytes`].
    pub(super) fn set_index_bytes(&self, bytes: usize) {
        self.loading.limit_bytes.set(bytes);
    }

    /// Implements [`crate::lane::Lane::index_usage`].
    pub(super) fn index_usage(&self) -> IndexUsage {
        IndexUsage {
            cached_bytes: self.index_bytes() as u64,
            full_bytes: self.index.borrow().full_bytes() as u64,
            loads: self.loading.loads.get(),
        }
    }

    /// Loads the entries and maps of a shard. They stay until the caller's next await, or while the shard is pinned.
    #[inline]
    pub(super) async fn load_index(&self, shard: ShardSlot) -> Result<(), LaneError> {
        if self.index.borrow().is_loaded(shard) {
            return Ok(());
        }
        Box::pin(self.load_packs(shard)).await
    }

    /// Like [`Self::load_index`], for a read without a compact copy. The shard is the first to be evicted again.
    pub(super) async fn load_for_read(&self, shard: ShardSlot) -> Result<(), LaneError> {
        Box::pin(self.load_packs(shard)).await
    }

    /// Loads a shard, and keeps it loaded until the guard is dropped.
    pub(super) async fn pin_index(&self, shard: ShardSlot) -> Result<ShardGuard<'_>, LaneError> {
        let pin = ShardGuard::new(&self.loading.pinned, shard);
        self.load_index(shard).await?;
        Ok(pin)
    }

    /// Returns whether a write or discard of a shard has begun and may yet allocate space.
    pub(super) fn is_updating(&self, shard: ShardSlot) -> bool {
        self.preparing.borrow().contains(&shard) || self.loading.waiting.borrow().contains(&shard)
    }

    /// Waits while the index lacks room that updates in flight or a checkpoint are about to free.
    pub(super) async fn wait_for_index_room(&self) {
        let loading = &self.loading;
        let start = self.device.world.now();
        while loading.lacks_room.get() {
            self.trim_index();
            let waited = self.device.world.now().since(start);
            let is_loaded = |shard: &ShardSlot| self.index.borrow().has_entries(*shard);
            let awaits_pins = waited < PIN_TIMEOUT && self.preparing.borrow().iter().any(is_loaded);
            // Nothing makes enough room for a shard that is larger than the limit.
            let awaits_maps = waited < CHECKPOINT_TIMEOUT
                && loading.unwritten_bytes.get() > 0
                && loading.target_bytes() > 0;
            if !loading.lacks_room.get() || (!awaits_pins && !awaits_maps) {
                return;
            }
            if awaits_maps {
                self.journal.request_checkpoint();
            }
            self.device.world.sleep(POLL_INTERVAL).await;
        }
    }

    /// Evicts other shards until `shard` fits.
    async fn make_room_for(&self, shard: ShardSlot) {
        let loading = &self.loading;
        let bytes = self.index.borrow().get(shard).map(ShardCells::full_bytes);
        // The estimate can be a third too low.
        loading.wanted_bytes.set(bytes.unwrap_or(0) * 3 / 2);
        if self.loaded_bytes() > loading.target_bytes() {
            // The requests that have waited for the previous load release their pins.
            self.device.world.yield_now().await;
        }
        self.trim_index();
        self.wait_for_index_room().await;
        loading.wanted_bytes.set(0);
    }

    async fn load_packs(&self, shard: ShardSlot) -> Result<(), LaneError> {
        let loading = &self.loading;
        let _pin = ShardGuard::new(&loading.pinned, shard);
        while self.index.borrow().has_unloaded_packs(shard) {
            if loading.is_busy.replace(true) {
                loading.finished.notified().await;
                continue;
            }
            let _guard = LoadGuard(loading);
            self.make_room_for(shard).await;
            self.journal.check()?;
            loading.loads.update(|count| count + 1);
            let Some(segment) = self.tables.borrow().shard_id(shard).map(|id| id.segment) else { break };
            let packs = self.index.borrow().unloaded_packs(shard);
            try_for_each_concurrent(packs, async |index| {
                self.load_pack(shard, ExtentId { segment, index }).await
            })
            .await?;
        }
        Ok(())
    }

    async fn load_pack(&self, shard: ShardSlot, pack: ExtentId) -> Result<(), LaneError> {
        debug_assert!(self.loading.pinned.borrow().contains(&shard), "a shard is pinned while it loads");
        let find = || self.tables.borrow().find(pack);
        let Some(extent) = find() else { return Ok(()) };
        let _guard = IoGuard::new(&self.tables, extent);
        let is_lost = self.load_map(extent).await? == MapLoad::Lost;
        if is_lost {
            self.journal.wait_for_space(SpaceClass::Ordinary).await?;
        }
        // A pack that was freed meanwhile may have been discarded.
        if find() != Some(extent) {
            return Ok(());
        }
        let mut index = self.index.borrow_mut();
        if is_lost && let Some(index) = index.get_mut(shard) {
            let newest = index.totals.newest_layer.unwrap_or(Layer::BASE);
            let oldest = index.oldest_layer().unwrap_or(Layer::BASE);
            self.damage.damage_cells(shard, index.extents_through(newest), oldest..=newest);
            self.give_up_map(extent);
            index.packs.insert(pack.index);
            index.lost_maps += 1;
        }
        if let Some(map) = self.tables.borrow().maps.get(extent) {
            index.load_pack(shard, pack.index, map);
        }
        drop(index);
        self.trim_index();
        Ok(())
    }

    #[inline]
    fn index_bytes(&self) -> usize {
        self.index.borrow().bytes() + self.tables.borrow().maps.bytes()
    }

    /// Returns the memory of the entries and maps, without the compact copies.
    #[inline]
    fn loaded_bytes(&self) -> usize {
        self.index_bytes() - self.index.borrow().compact_bytes()
    }

    /// Evicts shards until there is room or all that are left are pinned.
    #[inline]
    fn trim_index(&self) {
        while self.evict_index() {}
    }

    /// Evicts one shard or compact copy if the index lacks room. Returns whether it has.
    #[inline]
    pub(super) fn evict_index(&self) -> bool {
        let loading = &self.loading;
        let is_full = self.index_bytes() > loading.usable_bytes();
        loading.lacks_room.set(is_full || self.loaded_bytes() > loading.target_bytes());
        let evictable = if is_full { Evictable::EntriesAndCopies } else { Evictable::Entries };
        loading.lacks_room.get() && self.evict_oldest(evictable)
    }

    #[cold]
    fn evict_oldest(&self, evictable: Evictable) -> bool {
        let loading = &self.loading;
        let is_pinned = |shard| {
            loading.pinned.borrow().contains(&shard)
                || (self.preparing.borrow().contains(&shard) && !self.device.world.bug(Bug::EvictPinnedShard))
        };
        let Some(evicted) = self.index.borrow_mut().evict(evictable, is_pinned) else { return false };
        let Evicted::Entries(shard) = evicted else { return true };
        let Some(segment) = self.tables.borrow().shard_id(shard).map(|id| id.segment) else { return true };
        debug_assert!(!loading.pinned.borrow().contains(&shard), "a pinned shard stays loaded");
        let mut tables = self.tables.borrow_mut();
        for index in self.index.borrow().unloaded_packs(shard) {
            let Some(extent) = tables.find(ExtentId { segment, index }) else { continue };
            let kept_bytes = tables.maps.evict(extent);
            loading.unwritten_bytes.update(|bytes| bytes + kept_bytes);
        }
        if loading.unwritten_bytes.get() > loading.limit_bytes.get() / UNWRITTEN_MAPS_DIVISOR {
            self.journal.request_checkpoint();
        }
        true
    }

    /// Borrows the cells of all shards. The borrow must end before the next await.
    #[inline]
    pub(super) fn cells(&self) -> Ref<'_, Index> {
        self.index.borrow()
    }

    /// Like [`LayerIndex::cells`], to reserve cells and to note the progress of reclamation.
    #[inline]
    pub(super) fn cells_mut(&self) -> RefMut<'_, Index> {
        self.index.borrow_mut()
    }

    /// Keeps a shard from being evicted or deleted while a write of it may yet allocate an extent.
    #[inline]
    pub(super) fn begin_preparing(&self, shard: ShardSlot) -> ShardGuard<'_> {
        ShardGuard::new(&self.preparing, shard)
    }

    /// Keeps a shard from being deleted while an update of it waits for room in the index.
    pub(super) fn begin_waiting(&self, shard: ShardSlot) -> ShardGuard<'_> {
        ShardGuard::new(&self.loading.waiting, shard)
    }

    /// Returns whether the last eviction left too little room.
    #[inline]
    pub(super) fn lacks_room(&self) -> bool {
        self.loading.lacks_room.get()
    }

    /// Returns the slot of a shard. A missing shard is never treated as empty (PROTOCOL R4).
    pub(super) fn require_shard(&self, shard: ShardId) -> Result<ShardSlot, LaneError> {
        self.journal.check()?;
        self.tables.borrow().slot(shard).ok_or(LaneError::MissingShard { segment: shard.segment })
    }
}
