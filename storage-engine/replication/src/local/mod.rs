//! The [`Peer`] implementation for a lane on the same core.

mod layers;
mod reclamation;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::trace::Stage;
use ashlar_io::{Bug, Instant, PrimaryEpoch, World};
use ashlar_store::lane::{
    BufferSource, Change, Footprint, Lane, LaneError, Origin, ReadData, Retention, ShardCondition,
    ShardReport, ShardSlot, ViewUsage, Write,
};
use ashlar_store::qos::{Cost, FlowId, Permit, Reservation, Urgency};
use ashlar_store::{Blocks, Checksum, Delta, EXTENT_BLOCKS, ExtentId, ExtentIndex, ShardId, Version};

use crate::changes::ChangeTracker;
use crate::digest::{self, Digest};
use crate::local::reclamation::Reclamation;
use crate::peer::{
    ChangedBlocks, Condition, DataOf, Inventory, Location, Peer, PeerError, ReclaimFrom, ReclaimStep,
    ReplicaReport, Scope, Tracking, Update, UpdateKind,
};
use crate::timing::{LaneTiming, LaneTimingKey, RequestKind, Timers};
use crate::trace::Traced;

/// Stored base value meaning that no resync is in progress, so the base tracks the commit watermark.
const BASE_UNSET: Version = Version::ZERO;
/// Stored value for a frozen base below every real version: the smallest value other than [`BASE_UNSET`]. Real epochs
/// start at 1.
const BASE_MIN: Version = Version { epoch: PrimaryEpoch::ZERO, sequence: 1 };

/// A replica of a shard, stored in a lane that this core owns.
#[derive(Debug)]
pub struct LocalPeer<W: World> {
    world: W,
    lane: Lane<W>,
    id: ShardId,
    slot: ShardSlot,
    condition: Condition,
    /// The shard's report from lane recovery. Cleared when the shard is deleted.
    recovered: RefCell<Option<ShardReport>>,
    committed: Cell<Version>,
    base: Cell<Option<Version>>,
    changes: RefCell<Option<ChangeTracker>>,
    /// A run of reclamation that is waiting for its next step.
    reclamation: RefCell<Option<Box<Reclamation>>>,
    timers: Timers<LaneTiming>,
}

impl<W: World> LocalPeer<W> {
    /// Opens shard `id` in `lane`, registering the shard if it is new.
    pub async fn open(world: W, lane: Lane<W>, id: ShardId) -> Result<Self, PeerError> {
        Self::open_with_condition(world, lane, id, Condition::Intact).await
    }

    /// Opens the shard like [`Self::open`], but reports `condition`, for example because a device is missing (PROTOCOL
    /// R4).
    pub async fn open_with_condition(
        world: W,
        lane: Lane<W>,
        id: ShardId,
        condition: Condition,
    ) -> Result<Self, PeerError> {
        let slot = lane.shard(id).await.map_err(peer_error)?;
        Ok(Self { condition, ..Self::new(world, lane, id, slot) })
    }

    /// Opens a shard that has just moved to `lane`, even if the lane has stopped.
    pub fn moved(world: W, lane: Lane<W>, id: ShardId) -> Option<Self> {
        let slot = lane.slot(id)?;
        Some(Self::new(world, lane, id, slot))
    }

    fn new(world: W, lane: Lane<W>, id: ShardId, slot: ShardSlot) -> Self {
        // Use the current values, because the lane may have served I/O since recovery.
        let marks = lane.marks(slot);
        let committed = marks.as_ref().map_or(Version::ZERO, |marks| marks.committed);
        let base = match &marks {
            Some(marks) if marks.base != BASE_UNSET => Some(marks.base),
            _ => None,
        };
        let recovered = RefCell::new(lane.report(id));
        Self {
            world,
            lane,
            id,
            slot,
            condition: Condition::Intact,
            recovered,
            committed: Cell::new(committed),
            base: Cell::new(base),
            changes: RefCell::default(),
            reclamation: RefCell::default(),
            timers: Timers::default(),
        }
    }

    pub fn lane(&self) -> &Lane<W> {
        &self.lane
    }

    /// Returns the number of allocated extents.
    pub fn extent_count(&self) -> u64 {
        self.lane.extent_count(self.slot)
    }

    /// Adds the requests that the shard has served since it was opened to `sums`.
    pub(crate) fn add_timings(&self, sums: &mut BTreeMap<LaneTimingKey, LaneTiming>) {
        for kind in RequestKind::ALL {
            let timing = self.timers.get(kind);
            if timing.requests.count > 0 {
                let key = LaneTimingKey { volume: self.id.segment.volume, device: self.lane.device(), kind };
                *sums.entry(key).or_default() += timing;
            }
        }
    }

    /// Enqueues a host request in the lane's queue (PROTOCOL Q1).
    #[inline(always)]
    fn enqueue(&self, cost: Cost) -> Permit<'_> {
        let flow =
            if self.world.bug(Bug::FifoDeviceQueue) { FlowId(0) } else { self.id.segment.volume.into() };
        self.lane.queue().enter(flow, cost, self.world.now())
    }

    fn record_background(&self, started: Instant) {
        self.lane.throttle().record_background(self.world.now().since(started));
    }

    /// Refuses a change that a read-only lane would accept, but forget when it closes (PROTOCOL S35).
    fn check_writable(&self) -> Result<(), PeerError> {
        if self.lane.is_read_only() { Err(peer_error(LaneError::ReadOnly)) } else { Ok(()) }
    }

    fn condition(&self) -> Condition {
        match (self.condition, self.lane.condition(self.id)) {
            (Condition::Intact, ShardCondition::Damaged) => Condition::Damaged,
            // The report would omit uncertain extents, which a resync would then free on the other replicas.
            (_, ShardCondition::Unlisted) => Condition::Incomplete,
            (condition, _) => condition,
        }
    }

    #[inline]
    fn change(&self, update: &Update<DataOf<W>>) -> Change {
        let extent = self.extent(update.extent);
        Change { shard: self.slot, extent, version: update.version, origin: update.origin.in_lane() }
    }

    /// Applies any update other than a write.
    async fn apply_without_data(&self, update: &Update<DataOf<W>>) -> Result<(), LaneError> {
        let change = self.change(update);
        // Repair and resync updates consume no sequence number, so a no-op needs no journal record.
        let nothing_to_do = !update.origin.is_replicated() && !self.lane.contains(change.extent);
        match (&update.kind, update.delta) {
            (UpdateKind::Write { .. }, _) => unreachable!("a write has data"),
            (UpdateKind::Empty, _) => self.lane.empty(self.slot, update.version).await,
            (UpdateKind::Zero(blocks), Some(delta)) => self.lane.zero_layer(delta, change, *blocks).await,
            (UpdateKind::Erase(blocks), Some(delta)) => self.lane.erase_layer(delta, change, *blocks).await,
            // The store frees the home only if it belongs to this delta.
            (UpdateKind::Free, Some(delta)) => self.lane.zero_layer(delta, change, Blocks::ALL).await,
            (UpdateKind::Zero(_) | UpdateKind::Erase(_) | UpdateKind::Free, None) if nothing_to_do => Ok(()),
            // Without layers, nothing is inherited.
            (UpdateKind::Zero(blocks) | UpdateKind::Erase(blocks), None) => {
                self.lane.zero(change, *blocks).await
            }
            (UpdateKind::Free, None) => self.lane.free(change).await,
        }
    }

    /// Makes the uncertain blocks that an update has replaced readable again (PROTOCOL S22).
    async fn finish_damaged(
        &self,
        update: &Update<DataOf<W>>,
        applied: Result<(), LaneError>,
    ) -> Result<(), PeerError> {
        applied.map_err(|cause| match cause {
            LaneError::NoSpace { .. } | LaneError::Full(_) if update.delta.is_none() => {
                PeerError::full_while_damaged()
            }
            cause => peer_error(cause),
        })?;
        let Some(blocks) = update.kind.blocks() else { return Ok(()) };
        self.lane.mark_repaired(self.id, update.delta, update.extent, blocks).await.map_err(peer_error)
    }

    fn extent(&self, index: ExtentIndex) -> ExtentId {
        ExtentId { segment: self.id.segment, index }
    }
}

fn peer_error(error: LaneError) -> PeerError {
    match error {
        LaneError::NoSpace { extent, is_temporary } => {
            PeerError::NoSpace { extent: extent.index, is_temporary }
        }
        LaneError::Full(full) => PeerError::Full { cause: full.to_string() },
        LaneError::TooManyShards { .. } => PeerError::Full { cause: error.to_string() },
        LaneError::Disk(error) => PeerError::Device { cause: error.to_string() },
        LaneError::Mismatch { extent, blocks } => PeerError::Mismatch { extent: extent.index, blocks },
        LaneError::InheritedMismatch { extent, layer, .. } => {
            PeerError::InheritedMismatch { volume: extent.segment.volume, layer, extent: extent.index }
        }
        LaneError::Stopped(cause) => PeerError::Stopped { cause },
        other => PeerError::Stopped { cause: other.to_string() },
    }
}

impl<W: World> Peer<W> for LocalPeer<W> {
    async fn report(&self) -> Result<ReplicaReport, PeerError> {
        if let Some(stopped) = self.lane.stopped() {
            return Err(peer_error(stopped));
        }
        let committed = self.committed.get();
        let mut tail = match self.recovered.borrow().as_ref() {
            Some(recovered) => recovered.tail.clone(),
            None => Vec::new(),
        };
        // A read-only lane advances its watermark only in memory, which makes nothing durable.
        let has_unflushable_updates = self.lane.is_unflushable() && !tail.is_empty();
        tail.retain(|record| record.version > committed);
        // Include updates applied since recovery, because a new primary must see them too (PROTOCOL R8).
        let known: BTreeSet<Version> = tail
            .iter()
            .filter(|record| record.origin == Origin::Shard)
            .map(|record| record.version)
            .collect();
        let new = self.lane.uncommitted(self.slot).into_iter();
        tail.extend(new.filter(|record| record.version > committed && !known.contains(&record.version)));
        Ok(ReplicaReport {
            condition: self.condition(),
            is_read_only: self.lane.is_read_only(),
            has_unflushable_updates,
            committed,
            base: self.base.get(),
            tail,
            extents: self.lane.extents(self.slot),
        })
    }

    #[inline]
    #[expect(clippy::manual_async_fn, reason = "only an async block can force its poll to be inlined")]
    fn apply(&self, update: &Update<DataOf<W>>) -> impl Future<Output = Result<(), PeerError>> {
        #[inline(always)]
        async move {
            let traced = Traced::begin(&self.world, &self.id, update);
            let blocks = if let UpdateKind::Write { blocks, .. } = &update.kind { blocks.count() } else { 0 };
            let started = self.world.now();
            let mut permit =
                if update.origin == Origin::Shard { Some(self.enqueue(Cost::write(blocks))) } else { None };
            if let Some(permit) = &mut permit {
                permit.await;
            }
            let applied = if let UpdateKind::Write { blocks, checksums, data } = &update.kind {
                debug_assert_eq!(
                    checksums.len(),
                    blocks.count() as usize,
                    "a write has one checksum per block"
                );
                let write = Write { change: self.change(update), blocks: *blocks, checksums, data };
                match update.delta {
                    None => self.lane.write(&write).await,
                    Some(delta) => self.lane.write_layer(delta, &write).await,
                }
            } else {
                // Boxed, so that writes do not pay for the larger futures.
                Box::pin(self.apply_without_data(update)).await
            };
            // At the end, so that an update is included if tracking has started while it was waiting.
            if let Some(changes) = &mut *self.changes.borrow_mut() {
                changes.record(update);
            }
            let applied = match self.lane.condition(self.id) {
                ShardCondition::Intact => applied.map_err(peer_error),
                _ => Box::pin(self.finish_damaged(update, applied)).await,
            };
            match &mut permit {
                Some(permit) => {
                    let ended = self.world.now();
                    permit.complete(ended);
                    if blocks > 0 {
                        self.timers.record(RequestKind::Write, blocks, started, permit.waited_ns(), ended);
                    }
                }
                None => {
                    self.record_background(started);
                    if update.origin == Origin::Transfer {
                        self.lane.throttle().record_transfer(self.world.now());
                    }
                }
            }
            if let Some(traced) = traced {
                traced.end(&self.world, Stage::Store);
            }
            applied
        }
    }

    #[inline]
    async fn read(
        &self,
        scope: Scope,
        extent: ExtentIndex,
        blocks: Blocks,
        memory: BufferSource<W::Buffer>,
    ) -> Result<ReadData<W::Buffer>, PeerError> {
        let started = self.world.now();
        let mut permit = self.enqueue(Cost::read(blocks.count()));
        (&mut permit).await;
        let read = match scope {
            Scope::Plain => {
                self.lane.read_into(self.extent(extent), blocks, memory).await.map_err(peer_error)
            }
            _ => Box::pin(self.read_scope(&scope, extent, blocks, memory)).await,
        };
        let ended = self.world.now();
        permit.complete(ended);
        self.timers.record(RequestKind::Read, blocks.count(), started, permit.waited_ns(), ended);
        read
    }

    async fn read_internal(
        &self,
        scope: Scope,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> Result<ReadData<W::Buffer>, PeerError> {
        let started = self.world.now();
        let read = match scope {
            Scope::Plain => self
                .lane
                .read_into(self.extent(extent), blocks, BufferSource::Spare)
                .await
                .map_err(peer_error),
            _ => Box::pin(self.read_scope(&scope, extent, blocks, BufferSource::Spare)).await,
        };
        self.record_background(started);
        read
    }

    async fn reserve_background(&self, bytes: u32, urgency: Urgency) -> Result<Reservation, PeerError> {
        if self.world.bug(Bug::UnthrottledBackground) {
            return Ok(Reservation::IMMEDIATE);
        }
        Ok(self.lane.throttle().reserve(bytes, urgency, self.world.now()))
    }

    async fn read_unverified(
        &self,
        scope: Scope,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> Result<(W::Buffer, Vec<Checksum>), PeerError> {
        let (buffer, checksums) = match scope.delta() {
            Some(delta) => {
                let read = Box::pin(self.lane.read_delta(self.id, delta, extent, blocks))
                    .await
                    .map_err(peer_error)?;
                (read.buffer, read.checksums)
            }
            None => match self.lane.read_unverified(self.extent(extent), blocks).await.map_err(peer_error)? {
                Some(unverified) => (Some(unverified.buffer), unverified.checksums),
                None => (None, vec![Checksum::UNWRITTEN; blocks.count() as usize]),
            },
        };
        let buffer = buffer.unwrap_or_else(|| {
            let mut zeroes = self.world.spare_buffer(blocks.count() as usize);
            zeroes.fill(0);
            zeroes
        });
        Ok((buffer, checksums))
    }

    async fn checksums(
        &self,
        scope: Scope,
        extent: ExtentIndex,
    ) -> Result<Box<[Checksum; EXTENT_BLOCKS as usize]>, PeerError> {
        let checksums = match scope.delta() {
            Some(delta) => Box::pin(self.lane.delta_checksums(self.id, delta, extent)).await,
            None => self.lane.checksums(self.extent(extent)).await,
        };
        checksums.map_err(peer_error)
    }

    async fn digest(&self, scope: Scope, extent: ExtentIndex, blocks: Blocks) -> Result<Digest, PeerError> {
        digest::compute(self, scope, extent, blocks).await
    }

    async fn track_changes(&self, tracking: Tracking) -> Result<(), PeerError> {
        let mut changes = self.changes.borrow_mut();
        match tracking {
            Tracking::Off => *changes = None,
            Tracking::On if changes.is_some() => {}
            // The lane may have lost updates above its commit watermark.
            Tracking::On if self.condition() != Condition::Intact => {}
            Tracking::On => {
                let tail = self.lane.uncommitted(self.slot);
                let layered = self.lane.uncommitted_layers(self.slot);
                *changes = Some(ChangeTracker::new(self.committed.get(), &tail, layered));
            }
        }
        Ok(())
    }

    async fn changed_blocks(&self, extent: ExtentIndex) -> Result<Option<ChangedBlocks>, PeerError> {
        Ok(self.changes.borrow().as_ref().and_then(|changes| changes.changed_blocks(extent)))
    }

    async fn inventory(&self, scope: Scope) -> Result<Inventory, PeerError> {
        Box::pin(self.list(&scope)).await.map_err(|cause| self.layer_error(cause))
    }

    async fn settle(&self) -> Result<(), PeerError> {
        Box::pin(self.lane.settle()).await.map_err(peer_error)
    }

    async fn reclaim(&self, retention: Retention, from: ReclaimFrom) -> Result<ReclaimStep, PeerError> {
        let mut run = match self.reclamation.take() {
            Some(paused) if from == ReclaimFrom::LastStep && paused.is_for(&retention) => paused,
            _ => Box::new(Reclamation::new(&self.lane, self.id, retention)),
        };
        let started = self.world.now();
        let step = run.step().await.map_err(peer_error)?;
        self.record_background(started);
        if let ReclaimStep::Paused { .. } = step {
            self.reclamation.replace(Some(run));
        }
        Ok(step)
    }

    async fn scrub_metadata(&self) -> Result<u64, PeerError> {
        Box::pin(self.lane.scrub_metadata(self.id)).await.map_err(peer_error)
    }

    async fn footprint(&self, head: Option<Delta>) -> Result<Footprint, PeerError> {
        self.lane.footprint(self.id, head).map_err(peer_error)
    }

    async fn usage(&self, retention: Retention) -> Result<Vec<ViewUsage>, PeerError> {
        Box::pin(self.lane.view_usage(self.id, &retention)).await.map_err(peer_error)
    }

    #[inline]
    fn set_committed(&self, version: Version) {
        self.committed.set(version.max(self.committed.get()));
        self.lane.mark_committed(self.slot, version);
    }

    async fn set_base(&self, base: Option<Version>) -> Result<(), PeerError> {
        // A resync starts with this, and must not let the replica rejoin even if it has nothing to copy.
        if base.is_some() {
            self.check_writable()?;
        }
        let stored = base.map_or(BASE_UNSET, |base| base.max(BASE_MIN));
        self.lane.set_base(self.slot, stored).await.map_err(peer_error)?;
        self.base.set(base);
        Ok(())
    }

    async fn flush(&self) -> Result<(), PeerError> {
        let started = self.world.now();
        let flushed = self.lane.flush().await;
        self.timers.record(RequestKind::Flush, 0, started, 0, self.world.now());
        flushed.map_err(peer_error)
    }

    async fn delete(&self) -> Result<(), PeerError> {
        self.check_writable()?;
        self.lane.delete_shard(self.id).await.map_err(peer_error)?;
        *self.recovered.borrow_mut() = None;
        self.changes.take();
        self.reclamation.take();
        Ok(())
    }

    fn location(&self) -> Location {
        Location::Core { device: self.lane.device() }
    }

    #[inline]
    fn volatile(&self) -> bool {
        self.lane.is_volatile()
    }
}
