//! Opens a lane: runs the steps of recovery in order, and builds each part as soon as its state is known.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_io::{Bug, Disk, World};
use rustc_hash::FxHashMap;

use super::Recovery;
use super::error::OpenError;
use super::load::{read_root, replay};
use super::losses::Losses;
use super::replay::{PendingRecord, Replay};
use super::rootless;
use super::scan::JournalEnd;
use crate::format::shard::ShardSlot;
use crate::format::{Record, Root, Slab};
use crate::lane::base::LaneBase;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::device::LaneDevice;
use crate::lane::flush::{FlushCoalescer, FlushScope};
use crate::lane::handle::Lane;
use crate::lane::journal::{Journal, MarkSource, ResumePoint};
use crate::lane::medium::{Access, Medium};
use crate::lane::metadata::LaneMetadata;
use crate::lane::slabs::SlabMap;
use crate::lane::spares::StoredSpares;
use crate::lane::tables::shards::Uncommitted;
use crate::lane::types::{LaneConfig, LaneLocation, ShardReport};
use crate::lane::write_load::WriteLoad;
use crate::qos::{FairQueue, Scope};

impl<W: World> Lane<W> {
    /// Opens and recovers a lane. On return the recovered state is durable unless `slabs` is read-only, and
    /// [`Lane::reports`] lists the records that replication must reconcile.
    ///
    /// # Errors
    /// Fails on an I/O error or unrecoverable metadata corruption.
    pub async fn open(
        world: W,
        disk: W::Disk,
        site: LaneLocation,
        slabs: Arc<SlabMap>,
        config: LaneConfig,
    ) -> Result<Self, OpenError> {
        Self::recover(world, disk, site, slabs, config, None).await
    }

    /// Opens a read-only lane that has failed with [`OpenError::NoRoot`], with what its slabs and journal still say.
    /// Any of its blocks may be outdated.
    pub(crate) async fn open_without_root(
        world: W,
        disk: W::Disk,
        site: LaneLocation,
        slabs: Arc<SlabMap>,
        shards_per_segment: u32,
    ) -> Result<Self, OpenError> {
        assert_ne!(slabs.writability.access, Access::ReadWrite, "a guessed root is never stored");
        let root = rootless::reconstruct(&world, &disk, &site, &slabs, shards_per_segment).await?;
        Self::recover(world, disk, site, slabs, LaneConfig::default(), Some(root)).await
    }

    async fn recover(
        world: W,
        disk: W::Disk,
        site: LaneLocation,
        slabs: Arc<SlabMap>,
        config: LaneConfig,
        reconstructed: Option<Root>,
    ) -> Result<Self, OpenError> {
        // A killed process may have left unflushed writes in the device cache. Recovery reads them and the first new
        // journal block declares them durable, so flush first (PROTOCOL S5, S6).
        let flushes = FlushCoalescer::new(
            world.clone(),
            disk.clone(),
            site.lane,
            Arc::clone(&slabs.flushes),
            Arc::clone(&slabs.writability),
        );
        flushes.flush(FlushScope::Everything).await?;
        let mut losses = Losses { is_rootless: reconstructed.is_some(), ..Losses::default() };
        let root = match reconstructed {
            Some(root) => root,
            None => read_root(&world, &disk, &site, slabs.writability.access, &mut losses).await?,
        };
        if !losses.bad_copies.is_empty() {
            flushes.flush(FlushScope::Everything).await?;
        }
        let (replay, end) = replay(&world, &disk, &site, &slabs, &root, config, &mut losses).await?;
        let resume = resume_point(&world, &root, &replay, &end);
        // What was read had to fit the device's present size. From here on, it can grow (PROTOCOL S31).
        let site = LaneLocation { layout: site.layout.largest(), ..site };
        let medium = Medium::new(
            world.clone(),
            disk.clone(),
            Arc::clone(&slabs.writability),
            site.layout.scratch_block(),
        );
        let load = Rc::new(WriteLoad::new(Arc::clone(&slabs.load), disk.geometry().volatile_cache));
        let journal = Journal::new(medium, load, site, config.early_bytes, Rc::clone(&flushes), resume);
        journal.set_recovered(end.first_records, end.recent);

        let Replay { tables, cache, window, tails, released, lost_headers, damage, .. } = replay;
        let queue = FairQueue::new(Scope::Lane {
            device: Arc::clone(&slabs.contention),
            throttle: Arc::clone(&slabs.throttle),
        });
        let device = LaneDevice::new(world, disk, site, config, Rc::clone(&journal));
        let base = LaneBase::new(device, slabs, flushes, journal, tables);
        let metadata = LaneMetadata::new(&base, cache, damage, config.index_bytes);
        let checkpointer = Checkpointer::new(&base, &metadata, root.generation);
        let recovery = Recovery::new(&base, &metadata, &checkpointer);

        let Findings { reports, result } = recovery.examine(&root, window, tails, &mut losses).await?;
        recovery.persist(&result, lost_headers, released, &losses).await?;
        Ok(Self::start(base, metadata, queue, checkpointer, reports))
    }
}

/// What recovery has found out about the records that were in doubt.
struct Findings {
    reports: Vec<ShardReport>,
    /// The records with which a later replay reaches the same state.
    result: Vec<Record<'static>>,
}

impl<W: World> Recovery<W> {
    /// Completes the state in memory, from the records in doubt and the metadata that was lost. Journals nothing.
    async fn examine(
        &self,
        root: &Root,
        window: VecDeque<(u64, PendingRecord)>,
        tails: FxHashMap<ShardSlot, Vec<Uncommitted>>,
        losses: &mut Losses,
    ) -> Result<Findings, OpenError> {
        let spares = Box::pin(self.load_spares(root)).await?;
        let (missing, mut result) = self.resolve_in_doubt(window, &spares, losses).await?;
        self.free_orphans(losses);
        Box::pin(self.restore_stranded(&spares, losses)).await?;
        // Lost metadata may have hidden changes that the summaries reflect.
        let summaries = if losses.any() { &[][..] } else { &root.summaries };
        self.index.index_packs(summaries, &mut losses.maps).await?;
        if losses.any() && self.device.world.bug(Bug::FailDeviceOnBadMetadata) {
            return Err(OpenError::Damaged { lane: self.device.site.lane });
        }
        let reports = self.build_reports(tails, &missing).await?;
        self.mark_damage(losses);
        self.report_bad_copies(losses);
        self.list_new_slabs(root, &mut result);
        self.checkpointer.assert_consistent();
        Ok(Findings { reports, result })
    }

    async fn load_spares(&self, root: &Root) -> Result<StoredSpares, OpenError> {
        let LaneDevice { world, disk, site, .. } = &*self.device;
        // No spare is assigned yet, so this only notes whether the root is in their place.
        if let Ok(image) = root.encode(&site.layout, site.device) {
            self.stranded.spares.make_way_for(&image);
        }
        let stored = StoredSpares::read(world, disk, site).await?;
        self.stranded.spares.resume(&stored);
        Ok(stored)
    }

    /// Makes the recovered state durable in a new incarnation, and prepares the lane for writes.
    async fn persist(
        &self,
        result: &[Record<'_>],
        lost_headers: Vec<(Slab, u64)>,
        released: Vec<(Slab, u64)>,
        losses: &Losses,
    ) -> Result<(), OpenError> {
        let marks: Rc<dyn MarkSource<W::Buffer>> = Rc::clone(&self.tables) as _;
        self.journal.set_marks(&marks);
        if self.device.medium.is_read_only() {
            self.journal.end_doubt();
            // The journal keeps its newest block, so there must be one.
            return Ok(self.journal_sync.sync().await?);
        }
        self.restore_headers(lost_headers).await?;
        self.begin_incarnation(result, released).await?;
        if losses.any() || !self.damage.state().is_empty() {
            Box::pin(self.replace_roots()).await?;
        }
        Ok(self.allocator.prepare_log().await?)
    }
}

/// Returns where the new incarnation continues the journal that was replayed.
fn resume_point(world: &impl World, root: &Root, replay: &Replay, end: &JournalEnd) -> ResumePoint {
    ResumePoint {
        sequence: end.sequence,
        tail: end.tail,
        record: end.next_record,
        landed: replay.window.front().map_or(end.next_record, |(number, _)| end.next_record.min(*number)),
        incarnation: match world.bug(Bug::KeepOldIncarnation) {
            true => end.incarnation.max(1),
            false => end.incarnation + 1,
        },
        oldest_incarnation: root.incarnation,
        previous_crc: end.crc,
    }
}
