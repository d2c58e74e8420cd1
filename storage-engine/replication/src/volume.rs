//! The shards of a volume that one core owns.
//!
//! The node routes each [`Piece`] of a request to the core that owns its shard. In-sync set changes apply to whole
//! segments, so the node broadcasts them to every core ([`Volume::apply_set`]).

mod removal;
mod resync;

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Bug, PrimaryEpoch, SegmentIndex, VolumeId, World};
use ashlar_store::lane::ReadData;
use ashlar_store::qos::TokenBucket;
use ashlar_store::{Blocks, EXTENT_BLOCKS, ExtentIndex, Layer, SegmentId, ShardId, ShardIndex};
use futures_util::future::select;
use futures_util::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};

pub use self::removal::PlannedRemoval;
use crate::allocation::AllocationCounter;
use crate::dirty::DirtyFlag;
use crate::history::{ANCESTORS_MAX, Ancestry, History, HistoryState};
use crate::in_sync_set::{FailureSink, InSyncTracker};
use crate::layout::{ByteRange, Layout, Piece};
use crate::member::Role;
use crate::membership::{InSyncSet, Membership, MembershipError, RemovalReason, ReplicaId};
use crate::peer::{DataOf, Peer, PeerError};
use crate::read_balance::ReadPolicy;
use crate::recovery::{self, OpenError};
use crate::resync::progress::Progress;
use crate::scrub::{Position, Scrub, ScrubOutcome};
use crate::shard::{CoreResources, Shard, ShardError, ShardGroup, WriteDelay};
use crate::slots::GroupSlot;
use crate::status::{Counts, LostRange, ReplicaState, ReplicaSymptoms, SegmentStatus, VolumeStatus};
use crate::timing::{ReplicaTimings, RequestKind};
use crate::trace::Traced;

/// Number of shards that open concurrently: enough to keep devices busy without exhausting buffers.
pub(crate) const CONCURRENT_SHARDS: usize = 8;
/// Number of segments that open concurrently. Most have nothing to recover and only wait for round trips.
const CONCURRENT_SEGMENTS: usize = 8;
const REPAIR_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The replicas of one shard that this core can reach.
pub type Peers<P> = Vec<(ReplicaId, Rc<P>)>;

/// Parameters for opening a volume, which are the same on all cores.
#[derive(Debug, Clone)]
pub struct OpenParameters {
    pub id: VolumeId,
    pub layout: Layout,
    /// A primary epoch under which the volume has not been opened before (PROTOCOL R1).
    pub epoch: PrimaryEpoch,
    /// At least as new as the command that assigned the epoch, and without a pending snapshot.
    pub history: History,
    pub ancestry: Ancestry,
}

impl OpenParameters {
    /// Describes a volume that never had a snapshot and is not a clone.
    pub fn plain(id: VolumeId, layout: Layout, epoch: PrimaryEpoch) -> Self {
        Self { id, layout, epoch, history: History::default(), ancestry: Ancestry::new() }
    }
}

/// Parameters for opening one segment.
#[derive(Debug)]
pub struct OpenSegment<P> {
    /// Index in the volume.
    pub index: SegmentIndex,
    /// The committed in-sync set.
    pub set: InSyncSet,
    /// The shards that this core owns, by index, with their available replicas. An in-sync replica that is missing for
    /// any shard is removed from the set, so the caller must omit only replicas that are safe to remove (PROTOCOL R3).
    pub shards: Vec<(ShardIndex, Peers<P>)>,
}

struct Segment<W: World, P, M> {
    members: Rc<InSyncTracker<W, M>>,
    shards: BTreeMap<ShardIndex, Shard<W, P>>,
    /// The shards again, indexed for host I/O.
    by_index: Box<[Option<Shard<W, P>>]>,
    resyncing: RefCell<BTreeMap<ReplicaId, Rc<Progress>>>,
}

/// The primary's state for one volume on one core.
pub struct Volume<W: World, P, M> {
    world: W,
    id: VolumeId,
    layout: Layout,
    epoch: PrimaryEpoch,
    membership: Rc<M>,
    /// One slot per segment. It is empty if the segment is unwritten or has no shard on this core.
    segments: Box<[OnceCell<Segment<W, P, M>>]>,
    pub(crate) group: Rc<ShardGroup<W, P>>,
    scrub: Scrub<W>,
}

impl<W: World, P: Peer<W>, M: Membership> Volume<W, P, M> {
    /// Opens this core's shards. On return, every in-doubt block is identical on all in-sync replicas (PROTOCOL R8).
    ///
    /// `open` must include every segment that has ancestors. The lanes must allow layers unless the volume is plain.
    pub async fn open(
        world: W,
        core: Rc<CoreResources<W, P>>,
        spec: OpenParameters,
        membership: &Rc<M>,
        open: Vec<OpenSegment<P>>,
    ) -> Result<Self, OpenError> {
        let OpenParameters { id, layout, epoch, history, ancestry } = spec;
        if !history.is_ordered() || ancestry.values().any(|ancestors| ancestors.len() > ANCESTORS_MAX) {
            return Err(OpenError::InvalidHistory { volume: id });
        }
        let group = ShardGroup::new(world.clone(), core, HistoryState::new(history, ancestry));
        let scrub = Scrub::new(world.clone());
        let segments = (0..layout.segments()).map(|_| OnceCell::new()).collect();
        let volume =
            Self { world, id, layout, epoch, membership: Rc::clone(membership), segments, group, scrub };
        stream::iter(open)
            .map(|segment| volume.recover_segment(segment))
            .buffer_unordered(CONCURRENT_SEGMENTS)
            .try_collect::<()>()
            .await?;
        Ok(volume)
    }

    async fn recover_segment(&self, open: OpenSegment<P>) -> Result<(), OpenError> {
        let OpenSegment { index, set, shards } = open;
        let segment = SegmentId { volume: self.id, index };
        let members = InSyncTracker::new(self.world.clone(), segment, Rc::clone(&self.membership), set);
        remove_absent(&members, segment, &shards).await?;
        let opening = shards.into_iter().map(|(index, peers)| {
            recovery::open(&self.group, &members, ShardId { segment, index }, self.layout, self.epoch, peers)
        });
        let shards = stream::iter(opening).buffer_unordered(CONCURRENT_SHARDS).try_collect().await?;
        self.insert_segment(index, members, shards);
        Ok(())
    }

    /// Opens an unwritten segment of an open volume. Each shard must have a peer for every in-sync replica, and those
    /// replicas must have been empty after they accepted the volume's epoch (PROTOCOL R21). A segment with ancestors is
    /// never unwritten.
    pub fn open_unwritten(&self, open: OpenSegment<P>) {
        let segment = SegmentId { volume: self.id, index: open.index };
        let members = InSyncTracker::new(self.world.clone(), segment, Rc::clone(&self.membership), open.set);
        let shards = Vec::from_iter(open.shards.into_iter().map(|(index, peers)| {
            let id = ShardId { segment, index };
            recovery::open_empty(&self.group, &members, id, self.layout, self.epoch, peers)
        }));
        self.insert_segment(open.index, members, shards);
    }

    fn insert_segment(
        &self,
        index: SegmentIndex,
        members: Rc<InSyncTracker<W, M>>,
        shards: Vec<Shard<W, P>>,
    ) {
        let shards = BTreeMap::from_iter(shards.into_iter().map(|shard| (shard.id().index, shard)));
        let by_index =
            ShardIndex::all(self.layout.shards()).map(|index| shards.get(&index).cloned()).collect();
        if let Some(slot) = self.segments.get(index.position()) {
            slot.get_or_init(|| Segment { members, shards, by_index, resyncing: RefCell::default() });
        }
    }

    #[inline]
    fn segment(&self, index: SegmentIndex) -> Option<&Segment<W, P, M>> {
        self.segments.get(index.position())?.get()
    }

    fn open_segments(&self) -> impl Iterator<Item = (SegmentIndex, &Segment<W, P, M>)> {
        (0..).map(SegmentIndex).zip(&self.segments).filter_map(|(index, slot)| Some((index, slot.get()?)))
    }

    /// Returns this core's shards in address order.
    pub(crate) fn shards(&self) -> Vec<Shard<W, P>> {
        self.open_segments().flat_map(|(_, segment)| segment.shards.values().cloned()).collect()
    }

    pub fn layout(&self) -> Layout {
        self.layout
    }

    /// Returns a shard, or `None` if this core does not own it.
    pub fn shard(&self, segment: SegmentIndex, shard: ShardIndex) -> Option<&Shard<W, P>> {
        self.segment(segment)?.by_index.get(shard.position())?.as_ref()
    }

    fn shard_of(&self, piece: &Piece) -> Result<&Shard<W, P>, VolumeError> {
        self.shard(piece.segment, piece.shard)
            .ok_or(VolumeError::ShardNotOpen { segment: piece.segment, shard: piece.shard })
    }

    /// Reads all blocks that a piece touches. The requested bytes start at offset `piece.range.skip` of the result.
    pub async fn read(&self, piece: &Piece) -> Result<ReadData<W::Buffer>, VolumeError> {
        Ok(self.shard_of(piece)?.read(piece.extent, piece.range.blocks).await?)
    }

    /// Writes a block-aligned piece. `data` must have the length of the piece.
    pub async fn write(&self, piece: &Piece, data: DataOf<W>) -> Result<Option<Traced>, VolumeError> {
        let expected = piece.range.len;
        if !piece.is_aligned() || data.len() != expected {
            return Err(VolumeError::InvalidWrite { expected, found: data.len() });
        }
        Ok(self.shard_of(piece)?.write(piece.extent, piece.range.blocks, data).await?)
    }

    /// Writes a piece of any alignment. Each block is updated atomically.
    pub async fn write_unaligned(&self, piece: &Piece, bytes: &[u8]) -> Result<Option<Traced>, VolumeError> {
        let expected = piece.range.len;
        if bytes.len() != expected {
            return Err(VolumeError::InvalidWrite { expected, found: bytes.len() });
        }
        Ok(self.shard_of(piece)?.write_unaligned(piece.extent, piece.range, bytes).await?)
    }

    /// Makes a piece read as zeroes. Whole extents are freed.
    pub async fn clear(&self, piece: &Piece) -> Result<(), VolumeError> {
        const ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
        let shard = self.shard_of(piece)?;
        let ByteRange { blocks, skip, len } = piece.range;
        // All byte offsets are relative to the start of the first block.
        let blocks_at = |offset: usize, count: usize| {
            let first = blocks.first() + (offset / BLOCK_BYTES) as u32;
            Blocks::new(first, count as u32).expect("a piece lies within one extent")
        };
        let end = skip + len;
        let whole_start = skip.next_multiple_of(BLOCK_BYTES).min(end);
        let whole_end = (end - end % BLOCK_BYTES).max(whole_start);
        if whole_start < whole_end {
            shard
                .clear(piece.extent, blocks_at(whole_start, (whole_end - whole_start) / BLOCK_BYTES))
                .await?;
        }
        for partial in [skip..whole_start, whole_end..end] {
            if !partial.is_empty() {
                let blocks = blocks_at(partial.start, 1);
                let range = ByteRange { blocks, skip: partial.start % BLOCK_BYTES, len: partial.len() };
                shard.write_unaligned(piece.extent, range, &ZEROES[..range.len]).await?;
            }
        }
        Ok(())
    }

    /// Returns whether any shard has learned that another primary took over.
    pub fn is_demoted(&self) -> bool {
        self.group.is_demoted.get()
    }

    /// Returns whether the last in-sync replica of a shard has stopped, for example because its device was reopened. It
    /// fails all requests until the volume is opened again (PROTOCOL R3).
    pub fn has_stopped_replica(&self) -> bool {
        self.group.has_stopped_replica.get()
    }

    /// Keeps `flag` set for as long as [`Self::flush`] has anything to do (PROTOCOL R20).
    pub fn publish_dirty(&self, flag: DirtyFlag) {
        self.group.dirty.borrow_mut().publish_to(flag);
    }

    /// Adds the extents of this core's shards to `total`, and keeps it up to date. Call this at most once.
    pub fn publish_allocation(&self, total: AllocationCounter) {
        self.group.allocation.borrow_mut().merge_into(total);
    }

    /// Makes all completed writes on this core's shards durable. Visits only dirty shards, so it performs no I/O
    /// without volatile write caches. A host flush also needs [`Self::confirm_primary`] (PROTOCOL R20).
    pub async fn flush(&self) -> Result<(), VolumeError> {
        Ok(self.group.flush().await?)
    }

    /// Succeeds only if no other primary had served the volume before the call. Sends no request while the leases are
    /// valid. One shard's leases are enough, because a takeover fences every segment before it serves any.
    pub async fn confirm_primary(&self) -> Result<(), VolumeError> {
        let shard = self
            .group
            .shard(GroupSlot(0))
            .ok_or(VolumeError::ShardNotOpen { segment: SegmentIndex::FIRST, shard: ShardIndex(0) })?;
        if !self.world.bug(Bug::FlushWithoutLease) {
            shard.ensure_leases().await?;
        }
        Ok(())
    }

    /// Applies an in-sync set committed at the request of another core or node. Stale sets are ignored.
    pub fn apply_set(&self, segment: SegmentIndex, set: InSyncSet) {
        if let Some(segment) = self.segment(segment) {
            segment.members.apply_set(set);
        }
    }

    /// Detaches a replica from `shards` after their device has failed. The replica is first removed from the segment's
    /// in-sync set; its other shards keep receiving writes (PROTOCOL R4).
    ///
    /// # Errors
    /// Fails without detaching if the replica is the last member or this node is no longer the primary.
    pub async fn detach(
        &self,
        segment: SegmentIndex,
        replica: ReplicaId,
        shards: &[ShardIndex],
        reason: RemovalReason,
    ) -> Result<(), MembershipError> {
        let Some(segment) = self.segment(segment) else { return Ok(()) };
        // A resync that kept retrying would attach the replica again.
        segment.members.suspended.borrow_mut().insert(replica);
        let affected_shards = || shards.iter().filter_map(|shard| segment.shards.get(shard));
        let is_required = |shard: &Shard<W, P>| {
            shard.0.members.get(replica).is_some_and(|member| member.role().is_required())
        };
        // The replica may have resynced while the removal was pending. Remove it again to cancel its pending addition.
        while segment.members.set().contains(replica) || affected_shards().any(is_required) {
            segment.members.remove(replica, reason.clone()).await?;
        }
        for shard in affected_shards() {
            shard.0.detach(replica);
        }
        Ok(())
    }

    /// Keeps reads away from the `slow` replicas, and measures how long writes wait for them. Returns the waits since
    /// the previous call. A replica that is attached later needs another call.
    pub fn watch_slow_replicas(&self, slow: &BTreeSet<ReplicaId>) -> BTreeMap<ReplicaId, WriteDelay> {
        for shard in self.open_segments().flat_map(|(_, segment)| segment.shards.values()) {
            for member in shard.0.members.current().iter() {
                member.is_slow.set(slow.contains(&member.replica));
            }
        }
        self.group.write_delays.restart(slow)
    }

    /// Returns the time that each replica has taken since it was attached, summed over this core's shards.
    pub fn replica_timings(&self) -> ReplicaTimings {
        let mut timings = ReplicaTimings::default();
        for shard in self.open_segments().flat_map(|(_, segment)| segment.shards.values()) {
            for member in shard.0.members.current().iter() {
                for kind in RequestKind::ALL {
                    let timing = member.round_trips.get(kind);
                    if timing.count > 0 {
                        *timings.round_trips.entry((member.replica, kind)).or_default() += timing;
                    }
                }
                if member.role().receives_writes() && member.has_updates_in_flight() {
                    timings.awaited.insert(member.replica);
                }
            }
        }
        timings
    }

    /// Stops writing to a slow replica that has left the in-sync set, and ends its resync. Unlike [`Self::detach`],
    /// this keeps track of its updates in flight, which the next resync must wait for (PROTOCOL R6).
    pub fn suspend(&self, segment: SegmentIndex, replica: ReplicaId, reason: &str) {
        let Some(segment) = self.segment(segment) else { return };
        segment.members.suspended.borrow_mut().insert(replica);
        segment.members.record_resync_failure(replica, reason.to_owned());
        for shard in segment.shards.values() {
            if let Some(member) = shard.0.members.get(replica)
                && member.role() != Role::Out
            {
                shard.0.member_failed(&member, PeerError::TimedOut);
            }
        }
    }

    /// Waits until no updates are in flight to working replicas. The caller must have stopped submitting I/O. `failure`
    /// must resolve when the given replica fails, which may happen during the wait. Afterwards the volume can be
    /// reopened under a new epoch (PROTOCOL R1, R6).
    pub async fn drained(&self, failure: impl AsyncFn(&P)) {
        for shard in self.open_segments().flat_map(|(_, segment)| segment.shards.values()) {
            // Updates sent to a dead last replica never complete.
            let in_sync = shard.0.members.in_sync();
            let mut failures: FuturesUnordered<_> =
                in_sync.iter().map(|member| failure(&member.peer)).collect();
            select(pin!(shard.0.wait_complete()), failures.next()).await;
            let members = shard.0.members.all();
            for member in &members {
                select(pin!(member.drained()), pin!(failure(&member.peer))).await;
            }
        }
    }

    /// Names the replicas that were in sync until this takeover removed them for being absent. They have every write
    /// of earlier epochs, so they can heal blocks whose metadata the others have lost (PROTOCOL R27).
    pub fn set_absent_at_open(&self, replicas: impl IntoIterator<Item = ReplicaId>) {
        let mut absences = self.group.absences.borrow_mut();
        for replica in replicas {
            absences.entry(replica).or_default().began_at_open = true;
        }
    }

    /// Tells the next resync of `replica` that it had all snapshots up to the layer `newest` when it left the in-sync
    /// set, so that it can heal them (PROTOCOL R27). No earlier primary may have flattened the volume since.
    pub fn set_snapshots_of(&self, replica: ReplicaId, newest: Option<Layer>) {
        self.group.absences.borrow_mut().entry(replica).or_default().snapshots = newest;
    }

    /// Sets whether other nodes relieve a busy local replica.
    pub fn set_read_policy(&self, policy: ReadPolicy) {
        self.group.read_policy.set(policy);
    }

    /// Limits the resync rate, in bytes per second. With `None`, only the throttles of the devices apply.
    pub fn set_resync_limit(&self, limit: Option<TokenBucket>) {
        self.group.resync_limit.replace(limit);
        self.group.resync_limit_changed.notify_all();
    }

    /// Verifies and repairs all in-sync replicas of this core's shards, starting at `from`. Reads at most
    /// `limit`, and less if host latency suffers. If the future is dropped, [`ScrubStatus::position`] is the
    /// resume point. Must not be called concurrently.
    ///
    /// [`ScrubStatus::position`]: crate::scrub::ScrubStatus::position
    pub async fn scrub(&self, from: Position, limit: impl Into<TokenBucket>) -> ScrubOutcome {
        let pass = self.scrub.begin(from);
        let limit = limit.into();
        for (index, segment) in self.open_segments().skip_while(|(index, _)| *index < from.segment) {
            let first = if index == from.segment { from.extent } else { ExtentIndex::FIRST };
            for extent in (first.0..self.layout.extents(index)).map(ExtentIndex) {
                pass.advance(Position { segment: index, extent }).await;
                if self.scrub.is_stopping.get() {
                    pass.end();
                    return ScrubOutcome::Stopped(Position { segment: index, extent });
                }
                if let Some(shard) = segment.shards.get(&extent.shard(self.layout.shards())) {
                    self.scrub.extent(shard, extent, &limit).await;
                }
            }
            for shard in segment.shards.values() {
                self.scrub.metadata(shard).await;
            }
        }
        pass.end();
        ScrubOutcome::Finished
    }

    /// Makes the running scrub pass return after its current extent, so that no repair is cut short.
    pub fn stop_scrub(&self) {
        self.scrub.is_stopping.set(true);
    }

    /// Returns the blocks of this core's shards that reads, scrubs and resyncs have found to be lost since the volume
    /// opened, and that have not healed. At most [`crate::shard::LOST_EXTENTS_MAX`] extents per shard are listed.
    pub fn lost_ranges(&self) -> Vec<LostRange> {
        let mut ranges = Vec::new();
        if !self.has_lost_blocks() {
            return ranges;
        }
        for (index, segment) in self.open_segments() {
            let first_extent = u64::from(index.0) * u64::from(self.layout.extents_per_segment());
            for run in segment.shards.values().flat_map(|shard| shard.0.lost.runs()) {
                let extent_start = (first_extent + u64::from(run.extent.0)) * u64::from(EXTENT_BLOCKS);
                let first_block = extent_start + u64::from(run.blocks.first());
                ranges.push(LostRange { layer: run.layer, first_block, blocks: run.blocks.count() });
            }
        }
        ranges
    }

    /// Returns whether [`Self::lost_ranges`] has any entry, at a cost that does not depend on their number.
    pub fn has_lost_blocks(&self) -> bool {
        self.group.has_listed_loss.get()
            && self
                .open_segments()
                .any(|(_, segment)| segment.shards.values().any(|shard| !shard.0.lost.is_empty()))
    }

    /// Returns the pieces of `range` that are on this core, each with its shard.
    fn local_pieces(&self, range: LostRange) -> impl Iterator<Item = (&Shard<W, P>, Piece)> {
        let offset = range.first_block.saturating_mul(BLOCK_BYTES as u64);
        let pieces = self.layout.pieces(offset, u64::from(range.blocks) * BLOCK_BYTES as u64);
        pieces.filter_map(|piece| Some((self.shard(piece.segment, piece.shard)?, piece)))
    }

    /// Verifies and repairs the parts of `range` that are on this core, so that [`Self::lost_ranges`] lists those that
    /// are still lost.
    ///
    /// # Errors
    /// Fails if the last replica has failed or this node is no longer the primary.
    pub async fn recheck(&self, range: LostRange) -> Result<(), VolumeError> {
        for (shard, piece) in self.local_pieces(range) {
            shard.0.recheck(range.layer, piece.extent, piece.range.blocks).await?;
        }
        Ok(())
    }

    /// Durably makes the lost blocks in this core's parts of `range` readable as they are, and returns their number
    /// (PROTOCOL R27). Other blocks do not change. The data is taken from the replica `from`. By default, a damaged
    /// block is preferred to an older intact one. A block that cannot be read at all becomes zeroes.
    ///
    /// # Errors
    /// Fails like a write, or if `from` is not in sync. Also fails, before it changes a block, if one of the replicas
    /// that the caller takes to be `in_sync` cannot be read, or another one is resyncing (PROTOCOL R38).
    pub async fn accept(
        &self,
        range: LostRange,
        in_sync: &[ReplicaId],
        from: Option<ReplicaId>,
    ) -> Result<u64, VolumeError> {
        let mut accepted = 0;
        for (shard, piece) in self.local_pieces(range) {
            accepted += shard.0.accept(range.layer, piece.extent, piece.range.blocks, in_sync, from).await?;
        }
        Ok(accepted)
    }

    /// Verifies, repairs and compares the extents that are known to need it (PROTOCOL S23). Lost blocks are counted
    /// and listed, and a replica that fails is verified by its resync. Must not be called concurrently.
    ///
    /// # Errors
    /// Fails, after trying all shards, if a repair has failed like a write. The next call continues with that extent.
    pub async fn repair_damage(&self) -> Result<(), VolumeError> {
        let mut outcome = Ok(());
        for shard in self.shards() {
            outcome = outcome.and(shard.0.repair_damage().await);
        }
        Ok(outcome?)
    }

    /// Calls [`Self::repair_damage`] now, whenever more damage has been found, and again after a failure.
    pub async fn keep_repairing_damage(&self) {
        while !self.is_demoted() {
            match self.repair_damage().await {
                Ok(()) => self.group.damage_found.notified().await,
                Err(error) => {
                    tracing::debug!(volume = %self.id, %error, "failed to repair damaged replicas; retrying");
                    self.world.sleep(REPAIR_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Asks the in-sync replicas for metadata that they have lost since the takeover, and schedules the repair.
    pub async fn find_damage(&self) {
        for shard in self.shards() {
            shard.0.find_damage().await;
        }
    }

    /// Schedules the repair of the damaged replicas of a segment that [`Self::open_unwritten`] has opened.
    /// A lane that has lost metadata cannot tell that the segment was never written (PROTOCOL S23).
    pub async fn repair_unwritten(&self, segment: SegmentIndex) {
        if self.world.bug(Bug::SkipUnwrittenRepair) {
            return;
        }
        let Some(segment) = self.segment(segment) else { return };
        for shard in segment.shards.values() {
            shard.0.find_initial_damage().await;
        }
    }

    /// Returns the status and counters of this core's shards.
    pub fn status(&self) -> VolumeStatus {
        let mut status = VolumeStatus { scrub: self.scrub.status(), ..VolumeStatus::default() };
        for (index, segment) in self.open_segments() {
            let set = segment.members.set();
            let failures = segment.members.failures();
            let mut replicas: BTreeMap<ReplicaId, ReplicaState> = BTreeMap::new();
            for (replica, failure) in failures {
                let state = if set.contains(replica) {
                    ReplicaState::RemovalPending(failure)
                } else {
                    ReplicaState::OutOfSync(Some(failure))
                };
                replicas.insert(replica, state);
            }
            for (replica, progress) in segment.resyncing.borrow().iter() {
                let failure = match replicas.remove(replica) {
                    Some(ReplicaState::OutOfSync(failure)) => failure,
                    _ => None,
                };
                let progress = progress.status(self.world.now());
                replicas.insert(*replica, ReplicaState::Resyncing { progress, failure });
            }
            for replica in &set.members {
                replicas.entry(*replica).or_insert(ReplicaState::InSync);
            }
            status.segments.push(SegmentStatus { index, epoch: set.epoch, replicas });
        }
        status.counts = self.counts();
        status
    }

    /// Returns the replicas that have failed, are resyncing, or have blocked I/O for at least `stalled_after`.
    /// Must be called periodically.
    pub fn symptoms(&self, stalled_after: Duration) -> ReplicaSymptoms {
        let mut symptoms = ReplicaSymptoms::default();
        self.group.for_each_late(stalled_after, |_, member| {
            symptoms.blocking.insert(member.replica);
        });
        self.group.for_each_delaying(stalled_after, |_, member| {
            if !member.peer.is_in_transit(stalled_after) {
                symptoms.delaying.insert(member.replica);
            }
        });
        self.group.for_each_pending(|_, member| {
            if member.peer.is_in_transit(stalled_after) {
                symptoms.congested.insert(member.replica);
            }
        });
        for (_, segment) in self.open_segments() {
            for (replica, failure) in segment.members.failures() {
                let is_old = self.world.now().since(failure.detected_at) >= stalled_after;
                if is_old && segment.members.set().contains(replica) {
                    symptoms.blocking.insert(replica);
                }
                symptoms.failures.insert(replica, failure.reason);
            }
            for (replica, progress) in segment.resyncing.borrow().iter() {
                let status = progress.status(self.world.now());
                symptoms.resyncing.insert(*replica);
                symptoms.resync_remaining_bytes += status.total_bytes.saturating_sub(status.done_bytes);
                symptoms.resync_bytes_per_s += status.bytes_per_s as u64;
                symptoms.resync_age = symptoms.resync_age.max(self.world.now().since(progress.started));
            }
        }
        symptoms
    }

    /// Returns the counters accumulated by this core's shards since they opened.
    pub fn counts(&self) -> Counts {
        self.group.counters.counts()
    }
}

/// Removes in-sync replicas that are missing for any shard (PROTOCOL R4). If all are missing, none is removed, so that
/// a later attempt can use whichever returns first.
async fn remove_absent<W: World, P, M: Membership>(
    members: &Rc<InSyncTracker<W, M>>,
    segment: SegmentId,
    shards: &[(ShardIndex, Peers<P>)],
) -> Result<(), OpenError> {
    let set = members.set().members;
    let mut absent = Vec::new();
    for &replica in &set {
        let missing = shards.iter().find(|(_, peers)| peers.iter().all(|(id, _)| *id != replica));
        if let Some(&(index, _)) = missing {
            absent.push((replica, ShardId { segment, index }));
        }
    }
    let all_absent = absent.len() == set.len();
    for (replica, shard) in absent {
        if !members.set().contains(replica) {
            continue;
        }
        let reason = format!("the device that stores shard {shard} is missing");
        if all_absent || members.remove(replica, RemovalReason::Incomplete(reason.clone())).await.is_err() {
            return Err(OpenError::NoCompleteReplica { shard, replica, reason });
        }
    }
    Ok(())
}

/// Failure of a volume I/O request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum VolumeError {
    #[error(transparent)]
    Shard(#[from] ShardError),
    /// The shard does not exist or belongs to another core.
    #[error("shard {shard} of segment {segment} is not open on this core")]
    ShardNotOpen { segment: SegmentIndex, shard: ShardIndex },
    /// The data length does not match the range, or the range is not block-aligned.
    #[error("write of {expected} bytes is unaligned or does not match its data length of {found} bytes")]
    InvalidWrite {
        /// Length of the range in bytes.
        expected: usize,
        /// Length of the data in bytes.
        found: usize,
    },
}
