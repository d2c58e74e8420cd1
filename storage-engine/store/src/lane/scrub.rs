//! Finds the bad copies of metadata while a lane is open (PROTOCOL S33).
//!
//! An open lane reads only the first copy of checksum pages and pack maps, and no other metadata at all. Without a
//! scrub, both copies would have months in which to go bad.
//!
//! A checkpoint may replace a structure while it is being read, so a result counts only if the structure is still
//! current afterward. The repair is left to the next checkpoint, which keeps it from racing with one.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use ashlar_io::World;
use futures_util::future::try_join5;

use super::allocator::Allocator;
use super::base::LaneBase;
use super::checkpoint::Checkpointer;
use super::checksums::Checksums;
use super::concurrency::try_for_each_concurrent;
use super::copies::{self, BadCopy};
use super::device::LaneDevice;
use super::journal::Journal;
use super::layer_index::LayerIndex;
use super::metadata::LaneMetadata;
use super::tables::Tables;
use super::tables::extents::ExtentState;
use super::tasks::BackgroundTasks;
use super::types::{LaneError, LaneLocation};
use crate::format::shard::ShardStage;
use crate::format::{Slab, Slot, TablePage};
use crate::ids::{ExtentId, ShardId};

/// The metadata that the scrub of one shard covers.
struct Coverage {
    extents: Vec<ExtentId>,
    slabs: BTreeSet<Slab>,
    /// Whether it includes what belongs to no shard: the root, the journal and the empty slabs. One shard of each
    /// volume in the lane does.
    includes_lane: bool,
}

impl Coverage {
    fn of(shard: ShardId, tables: &Tables) -> Option<Self> {
        let extents = Vec::from_iter(tables.extents_of(tables.slot(shard)?).map(|info| info.id));
        let stored = extents.iter().filter_map(|id| tables.find(*id));
        let mut slabs = BTreeSet::from_iter(stored.map(|extent| tables.layout.slab_of(extent).0));
        let includes_lane = !tables.shards.values().any(|other| {
            other.id.segment.volume == shard.segment.volume
                && other.id < shard
                && other.stage == ShardStage::Live
        });
        if includes_lane {
            for (slab, state) in tables.slabs.iter() {
                if state.extents.iter().all(|info| info.state != ExtentState::Allocated) {
                    slabs.insert(slab);
                }
            }
        }
        Some(Self { extents, slabs, includes_lane })
    }
}

/// Verifies both copies of a lane's metadata. Each method returns the number of bad ones.
pub(super) struct MetadataScrubber<W: World> {
    device: Rc<LaneDevice<W>>,
    tasks: Rc<BackgroundTasks<W>>,
    journal: Rc<Journal<W>>,
    tables: Rc<RefCell<Tables>>,
    checksums: Rc<Checksums<W>>,
    index: Rc<LayerIndex<W>>,
    allocator: Rc<Allocator<W>>,
    checkpointer: Rc<Checkpointer<W>>,
}

impl<W: World> MetadataScrubber<W> {
    pub(super) fn new(
        base: &LaneBase<W>,
        metadata: &LaneMetadata<W>,
        checkpointer: &Rc<Checkpointer<W>>,
    ) -> Self {
        Self {
            device: Rc::clone(&base.device),
            tasks: Rc::clone(&base.tasks),
            journal: Rc::clone(&base.journal),
            tables: Rc::clone(&base.tables),
            checksums: Rc::clone(&metadata.checksums),
            index: Rc::clone(&metadata.index),
            allocator: Rc::clone(&metadata.allocator),
            checkpointer: Rc::clone(checkpointer),
        }
    }

    /// Implements [`crate::lane::Lane::scrub_metadata`].
    pub(super) async fn scrub(&self, shard: ShardId) -> Result<u64, LaneError> {
        self.journal.check()?;
        let coverage = Coverage::of(shard, &self.tables.borrow());
        let Coverage { extents, slabs, includes_lane } =
            coverage.ok_or(LaneError::MissingShard { segment: shard.segment })?;
        let page_numbers = 0..self.device.site.layout.table_pages();
        let pages =
            slabs.iter().flat_map(|&slab| page_numbers.clone().map(move |number| TablePage { slab, number }));
        // Each bad sector delays its reader by all retries, and the caller has a timeout.
        let scrubs = try_join5(
            async { if includes_lane { self.scrub_root().await } else { Ok(0) } },
            sum(slabs.iter().copied(), async |slab| self.scrub_slab_header(slab).await),
            sum(pages, async |page| self.scrub_table_page(page).await),
            sum(extents, async |id| self.checksums.scrub_page(id).await),
            self.index.scrub_maps(shard),
        );
        let (roots, headers, table_pages, checksum_pages, maps) = scrubs.await?;
        if includes_lane {
            // This replaces the root. It also makes the journal unnecessary, which is cheaper than reading it.
            self.journal.request_checkpoint();
        }
        Ok(roots + headers + table_pages + checksum_pages + maps)
    }

    async fn scrub_root(&self) -> Result<u64, LaneError> {
        let LaneDevice { world, disk, site, .. } = &*self.device;
        let generation = self.checkpointer.root_generation();
        let root = copies::read_root(world, disk, site, Slot::of(generation)).await?;
        Ok(if self.checkpointer.root_generation() == generation { self.report(&root.bad) } else { 0 })
    }

    async fn scrub_slab_header(&self, slab: Slab) -> Result<u64, LaneError> {
        let LaneDevice { world, disk, site: LaneLocation { device, layout, .. }, .. } = &*self.device;
        let generation = self.tables.borrow().slabs.get(slab).map(|state| state.generation);
        let Some(generation) = generation else { return Ok(0) };
        let [even, odd] = copies::read_slab_headers(world, disk, *device, layout, slab).await?;
        let header = if Slot::of(generation) == Slot::Even { even } else { odd };
        if header.bad.is_empty() || !self.tables.borrow().owns_slab(slab, generation) {
            return Ok(0);
        }
        // Checkpoints do not write headers. This runs as a task, because the scrub may be canceled, and the slab must
        // not be released while its header is being written.
        let allocator = Rc::clone(&self.allocator);
        self.tasks.spawn(async move {
            // An error has stopped the lane.
            _ = allocator.rewrite_owner(slab, generation).await;
        });
        Ok(self.report(&header.bad))
    }

    async fn scrub_table_page(&self, page: TablePage) -> Result<u64, LaneError> {
        let LaneDevice { world, disk, site, .. } = &*self.device;
        let current = || self.tables.borrow().slabs.get(page.slab)?.pages[page.number as usize];
        let Some(expected) = current() else { return Ok(0) };
        let read = copies::read_table_page(world, disk, site, page, expected).await?;
        if read.bad.is_empty() || current() != Some(expected) {
            return Ok(0);
        }
        self.tables.borrow_mut().rewrite_page(page);
        self.journal.request_checkpoint();
        Ok(self.report(&read.bad))
    }

    fn report(&self, copies: &[BadCopy]) -> u64 {
        for bad in copies {
            self.device.report(*bad);
        }
        copies.len() as u64
    }
}

/// Scrubs several `items` at a time, and adds up the results.
async fn sum<T>(
    items: impl IntoIterator<Item = T>,
    scrub: impl AsyncFn(T) -> Result<u64, LaneError>,
) -> Result<u64, LaneError> {
    let total = Cell::new(0);
    try_for_each_concurrent(items, async |item| {
        let bad = scrub(item).await?;
        total.update(|total| total + bad);
        Ok::<_, LaneError>(())
    })
    .await?;
    Ok(total.get())
}
