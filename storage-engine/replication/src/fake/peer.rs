//! An in-memory replica with injectable errors, hangs, latency and corruption.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{BLOCK_BYTES, Instant, World};
use ashlar_sim::SimWorld;
use ashlar_sim::buffer::{SimBuffer, SimData};
use ashlar_store::format::DeviceId;
use ashlar_store::lane::{
    BufferSource, ExtentReport, Footprint, ReadData, Retention, TailKind, TailRecord, Verdict, ViewUsage,
};
use ashlar_store::{
    Blocks, Checksum, Checksummer, Delta, EXTENT_BLOCKS, ExtentId, ExtentIndex, SegmentId, Version,
};
use uuid::Uuid;

use crate::changes::ChangeTracker;
use crate::digest::{self, Digest};
use crate::peer::{
    ChangedBlocks, Condition, Inventory, Location, Peer, PeerError, ReclaimFrom, ReclaimStep, ReplicaReport,
    Scope, Tracking, Update, UpdateKind,
};

const PLAIN_ONLY: &str = "a volume without a history sends no requests for layers";

/// How the fake responds to requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Behavior {
    Healthy,
    /// Fails this many requests with a transient error.
    TransientErrors(u32),
    Stopped,
    Hangs,
}

struct Extent {
    sums: Box<[Checksum; EXTENT_BLOCKS as usize]>,
    bytes: BTreeMap<u32, Vec<u8>>,
    last: Version,
}

pub(crate) struct MemoryPeer {
    world: SimWorld,
    segment: SegmentId,
    extents: RefCell<BTreeMap<ExtentIndex, Extent>>,
    tail: RefCell<Vec<TailRecord>>,
    pub(crate) changes: RefCell<Option<ChangeTracker>>,
    pub(crate) committed: Cell<Version>,
    pub(crate) base: Cell<Option<Version>>,
    pub(crate) condition: Cell<Condition>,
    pub(crate) behavior: Cell<Behavior>,
    pub(crate) delay: Cell<Duration>,
    pub(crate) capacity: Cell<usize>,
    /// Whether running out of capacity is reported as a full file system.
    pub(crate) is_sparse: Cell<bool>,
    pub(crate) is_uncertain: Cell<bool>,
    /// Blocks that cannot be read until they are written, by extent and block.
    pub(crate) bad_sectors: RefCell<BTreeSet<(ExtentIndex, u32)>>,
    pub(crate) location: Cell<Location>,
    pub(crate) is_volatile: Cell<bool>,
    /// Whether the lease has expired. Cleared by a successful renewal.
    pub(crate) lease_expired: Cell<bool>,
    pub(crate) flushes: Cell<u32>,
    pub(crate) updates: Cell<u32>,
    pub(crate) reads: Cell<u32>,
    pub(crate) blocks_read: Cell<u32>,
    /// Number of upcoming reads that report a spurious checksum mismatch.
    pub(crate) misreads: Cell<u32>,
    /// Notified when the behavior changes.
    changed: Notify,
    /// Ranges with updates in flight, used to assert that they never overlap.
    in_flight: RefCell<Vec<(ExtentIndex, Blocks)>>,
    sequences: RefCell<BTreeSet<u64>>,
}

impl MemoryPeer {
    pub(crate) fn new(world: &SimWorld, segment: SegmentId) -> Rc<Self> {
        Rc::new(Self {
            world: world.clone(),
            segment,
            extents: RefCell::default(),
            tail: RefCell::default(),
            changes: RefCell::default(),
            committed: Cell::default(),
            base: Cell::default(),
            condition: Cell::new(Condition::Intact),
            behavior: Cell::new(Behavior::Healthy),
            delay: Cell::default(),
            capacity: Cell::new(usize::MAX),
            is_sparse: Cell::default(),
            is_uncertain: Cell::default(),
            bad_sectors: RefCell::default(),
            location: Cell::new(Location::Core { device: DeviceId(Uuid::from_u128(world.random().into())) }),
            is_volatile: Cell::default(),
            lease_expired: Cell::default(),
            flushes: Cell::default(),
            updates: Cell::default(),
            reads: Cell::default(),
            blocks_read: Cell::default(),
            misreads: Cell::default(),
            changed: Notify::new(),
            in_flight: RefCell::default(),
            sequences: RefCell::default(),
        })
    }

    pub(crate) fn set_behavior(&self, behavior: Behavior) {
        self.behavior.set(behavior);
        self.changed.notify_all();
    }

    /// Gives all blocks of an extent a checksum but no bytes, which saves memory. They cannot be read.
    pub(crate) fn fill(&self, extent: ExtentIndex) {
        self.extents.borrow_mut().get_mut(&extent).expect("extent is allocated").sums.fill(Checksum(77));
    }

    /// Silently flips one bit in a block.
    pub(crate) fn corrupt(&self, extent: ExtentIndex, block: u32) {
        let mut extents = self.extents.borrow_mut();
        let bytes = extents.get_mut(&extent).and_then(|extent| extent.bytes.get_mut(&block));
        bytes.expect("block has data")[17] ^= 0x40;
    }

    /// Replaces the bytes of a block, but not its checksum.
    pub(crate) fn replace_bytes(&self, extent: ExtentIndex, block: u32, fill: u8) {
        let mut extents = self.extents.borrow_mut();
        let stored = extents.get_mut(&extent).expect("extent is allocated");
        stored.bytes.insert(block, vec![fill; BLOCK_BYTES]);
    }

    /// Replaces a block and its checksum, as a device that returns with older contents does.
    pub(crate) fn roll_back(&self, extent: ExtentIndex, block: u32, fill: u8) {
        self.replace_bytes(extent, block, fill);
        let checksum = Checksummer::new(self.identity(extent)).checksum(block, &[fill; BLOCK_BYTES]);
        self.extents.borrow_mut().get_mut(&extent).expect("extent is allocated").sums[block as usize] =
            checksum;
    }

    /// Gives a block a checksum that matches no data.
    pub(crate) fn corrupt_checksum(&self, extent: ExtentIndex, block: u32) {
        let mut extents = self.extents.borrow_mut();
        let stored = extents.get_mut(&extent).expect("extent is allocated");
        stored.sums[block as usize] = Checksum(77);
    }

    /// Loses the commit watermark and all data, so that no write in the journal seems to have landed.
    pub(crate) fn revert_writes(&self) {
        self.committed.set(Version::ZERO);
        for extent in self.extents.borrow_mut().values_mut() {
            extent.sums.fill(Checksum::UNWRITTEN);
        }
        for record in self.tail.borrow_mut().iter_mut() {
            if let TailKind::Write { checksums, .. } = &mut record.kind {
                for (_, verdict) in checksums.iter_mut() {
                    *verdict = Verdict::NotLanded;
                }
            }
        }
    }

    /// Marks the block's checksum as lost.
    pub(crate) fn lose_checksum(&self, extent: ExtentIndex, block: u32) {
        let mut extents = self.extents.borrow_mut();
        let stored = extents.get_mut(&extent).expect("extent is allocated");
        stored.sums[block as usize] = Checksum::LOST;
    }

    /// Returns the first byte of a block without verifying it.
    pub(crate) fn first_byte(&self, extent: ExtentIndex, block: u32) -> u8 {
        let extents = self.extents.borrow();
        let Some(stored) = extents.get(&extent) else { return 0 };
        if !stored.sums[block as usize].has_data() {
            return 0;
        }
        stored.bytes.get(&block).map_or(0, |bytes| bytes[0])
    }

    pub(crate) fn has_extent(&self, extent: ExtentIndex) -> bool {
        self.extents.borrow().contains_key(&extent)
    }

    /// Returns the sequence numbers applied so far.
    pub(crate) fn sequences(&self) -> Vec<u64> {
        self.sequences.borrow().iter().copied().collect()
    }

    async fn inject_faults(&self) -> Result<(), PeerError> {
        if !self.delay.get().is_zero() {
            self.world.sleep(self.delay.get()).await;
        }
        loop {
            match self.behavior.get() {
                Behavior::Healthy => return Ok(()),
                Behavior::TransientErrors(0) => {
                    self.behavior.set(Behavior::Healthy);
                }
                Behavior::TransientErrors(remaining) => {
                    self.behavior.set(Behavior::TransientErrors(remaining - 1));
                    return Err(PeerError::Device { cause: "injected transient error".to_owned() });
                }
                Behavior::Stopped => return Err(PeerError::Stopped { cause: "injected fault".to_owned() }),
                Behavior::Hangs => self.changed.notified().await,
            }
        }
    }

    fn sums(&self, extent: ExtentIndex) -> Box<[Checksum; EXTENT_BLOCKS as usize]> {
        let extents = self.extents.borrow();
        let stored = extents.get(&extent).map(|extent| extent.sums.clone());
        stored.unwrap_or_else(|| Box::new([Checksum::UNWRITTEN; EXTENT_BLOCKS as usize]))
    }

    fn identity(&self, extent: ExtentIndex) -> ExtentId {
        ExtentId { segment: self.segment, index: extent }
    }

    fn apply_now(&self, update: &Update<SimData>) -> Result<(), PeerError> {
        let mut extents = self.extents.borrow_mut();
        let full = extents.len() >= self.capacity.get();
        let kind = match &update.kind {
            UpdateKind::Write { blocks, checksums, data } => {
                if full && !extents.contains_key(&update.extent) {
                    return Err(if self.is_sparse.get() {
                        PeerError::Full { cause: "injected fault".to_owned() }
                    } else {
                        PeerError::NoSpace { extent: update.extent, is_temporary: false }
                    });
                }
                let extent = extents.entry(update.extent).or_insert_with(|| Extent {
                    sums: Box::new([Checksum::UNWRITTEN; EXTENT_BLOCKS as usize]),
                    bytes: BTreeMap::new(),
                    last: update.version,
                });
                extent.last = extent.last.max(update.version);
                let content = data.chunks(BLOCK_BYTES).zip(checksums);
                for (block, (bytes, sum)) in (blocks.first()..).zip(content) {
                    extent.sums[block as usize] = *sum;
                    extent.bytes.insert(block, bytes.to_vec());
                    self.bad_sectors.borrow_mut().remove(&(update.extent, block));
                }
                let sums = checksums.iter().map(|sum| (*sum, Verdict::Valid)).collect();
                TailKind::Write { blocks: *blocks, checksums: sums }
            }
            UpdateKind::Zero(blocks) | UpdateKind::Erase(blocks) => {
                if let Some(extent) = extents.get_mut(&update.extent) {
                    extent.last = extent.last.max(update.version);
                    extent.sums[blocks.indices()].fill(Checksum::ZERO);
                }
                TailKind::Zero { blocks: *blocks }
            }
            UpdateKind::Free => {
                extents.remove(&update.extent);
                TailKind::Free
            }
            UpdateKind::Empty => TailKind::Empty,
        };
        if update.origin.is_replicated() {
            assert!(
                self.sequences.borrow_mut().insert(update.version.sequence),
                "sequence number applied twice"
            );
            self.tail.borrow_mut().push(TailRecord {
                extent: update.extent,
                version: update.version,
                origin: update.origin.in_lane(),
                kind,
            });
        }
        Ok(())
    }
}

impl Peer<SimWorld> for MemoryPeer {
    async fn report(&self) -> Result<ReplicaReport, PeerError> {
        let committed = self.committed.get();
        let extents = self.extents.borrow();
        let report = |(&index, extent): (&ExtentIndex, &Extent)| ExtentReport {
            index,
            last: extent.last,
            is_uncertain: self.is_uncertain.get(),
        };
        let tail = self.tail.borrow();
        Ok(ReplicaReport {
            is_read_only: false,
            has_unflushable_updates: false,
            condition: self.condition.get(),
            committed,
            base: self.base.get(),
            tail: tail.iter().filter(|record| record.version > committed).cloned().collect(),
            extents: extents.iter().map(report).collect(),
        })
    }

    async fn apply(&self, update: &Update<SimData>) -> Result<(), PeerError> {
        assert_eq!(update.delta, None, "{PLAIN_ONLY}");
        let blocks = update.kind.blocks();
        if let Some(blocks) = blocks {
            let mut in_flight = self.in_flight.borrow_mut();
            let overlaps =
                in_flight.iter().any(|(extent, other)| *extent == update.extent && other.overlaps(blocks));
            assert!(!overlaps, "overlapping updates are in flight");
            in_flight.push((update.extent, blocks));
        }
        let ready = self.inject_faults().await;
        if let Some(blocks) = blocks {
            let mut in_flight = self.in_flight.borrow_mut();
            let index = in_flight.iter().position(|flight| *flight == (update.extent, blocks));
            in_flight.swap_remove(index.expect("update is in flight"));
        }
        ready?;
        self.updates.update(|count| count + 1);
        if let Some(changes) = &mut *self.changes.borrow_mut() {
            changes.record(update);
        }
        self.apply_now(update)
    }

    async fn read(
        &self,
        scope: Scope,
        extent: ExtentIndex,
        blocks: Blocks,
        memory: BufferSource<SimBuffer>,
    ) -> Result<ReadData<SimBuffer>, PeerError> {
        self.reads.set(self.reads.get() + 1);
        self.blocks_read.update(|count| count + blocks.count());
        if let BufferSource::Pool = memory {
            drop(self.world.buffer(1).await);
        }
        self.inject_faults().await?;
        if let Some(remaining) = self.misreads.get().checked_sub(1) {
            self.misreads.set(remaining);
            return Err(PeerError::Mismatch {
                extent,
                blocks: blocks.indices().map(|index| index as u32).collect(),
            });
        }
        let sums = self.sums(extent);
        if sums[blocks.indices()].iter().all(|sum| !sum.has_data()) {
            return Ok(ReadData::Zeroes);
        }
        let (buffer, sums) = self.read_unverified(scope, extent, blocks).await?;
        let checksummer = Checksummer::new(self.identity(extent));
        let found = checksummer.checksums(blocks.first(), &buffer);
        let bad: Vec<u32> = (blocks.first()..)
            .zip(found.zip(&sums))
            .filter(|(_, (found, sum))| sum.has_data() && found != *sum)
            .map(|(block, _)| block)
            .collect();
        if bad.is_empty() {
            return Ok(ReadData::Buffer(buffer));
        }
        Err(PeerError::Mismatch { extent, blocks: bad })
    }

    async fn read_unverified(
        &self,
        scope: Scope,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> Result<(SimBuffer, Vec<Checksum>), PeerError> {
        assert_eq!(scope, Scope::Plain, "{PLAIN_ONLY}");
        if self.bad_sectors.borrow().range((extent, blocks.first())..(extent, blocks.end())).next().is_some()
        {
            return Err(PeerError::Device { cause: "injected bad sector".to_owned() });
        }
        let mut buffer = self.world.buffer(blocks.count() as usize).await;
        buffer.fill(0);
        let sums = self.sums(extent);
        if let Some(stored) = self.extents.borrow().get(&extent) {
            for (block, bytes) in (blocks.first()..).zip(buffer.chunks_mut(BLOCK_BYTES)) {
                if sums[block as usize].has_data()
                    && let Some(found) = stored.bytes.get(&block)
                {
                    bytes.copy_from_slice(found);
                }
            }
        }
        Ok((buffer, sums[blocks.indices()].to_vec()))
    }

    async fn checksums(
        &self,
        scope: Scope,
        extent: ExtentIndex,
    ) -> Result<Box<[Checksum; EXTENT_BLOCKS as usize]>, PeerError> {
        assert_eq!(scope, Scope::Plain, "{PLAIN_ONLY}");
        self.inject_faults().await?;
        Ok(self.sums(extent))
    }

    async fn digest(&self, scope: Scope, extent: ExtentIndex, blocks: Blocks) -> Result<Digest, PeerError> {
        digest::compute(self, scope, extent, blocks).await
    }

    async fn track_changes(&self, tracking: Tracking) -> Result<(), PeerError> {
        self.inject_faults().await?;
        let tail = self.report().await?.tail;
        let start = || ChangeTracker::new(self.committed.get(), &tail, Vec::new());
        let mut changes = self.changes.borrow_mut();
        *changes = match tracking {
            Tracking::On => Some(changes.take().unwrap_or_else(start)),
            Tracking::Off => None,
        };
        Ok(())
    }

    async fn changed_blocks(&self, extent: ExtentIndex) -> Result<Option<ChangedBlocks>, PeerError> {
        Ok(self.changes.borrow().as_ref().and_then(|changes| changes.changed_blocks(extent)))
    }

    async fn inventory(&self, _scope: Scope) -> Result<Inventory, PeerError> {
        panic!("{PLAIN_ONLY}")
    }

    async fn settle(&self) -> Result<(), PeerError> {
        self.flush().await
    }

    async fn reclaim(&self, _retention: Retention, _from: ReclaimFrom) -> Result<ReclaimStep, PeerError> {
        panic!("{PLAIN_ONLY}")
    }

    async fn scrub_metadata(&self) -> Result<u64, PeerError> {
        Ok(0)
    }

    async fn footprint(&self, _head: Option<Delta>) -> Result<Footprint, PeerError> {
        panic!("{PLAIN_ONLY}")
    }

    async fn usage(&self, _retention: Retention) -> Result<Vec<ViewUsage>, PeerError> {
        panic!("{PLAIN_ONLY}")
    }

    fn set_committed(&self, version: Version) {
        // Shards share this peer, so the first watermark of one would look like a used epoch to the next.
        if version.sequence > 0 {
            self.committed.set(version.max(self.committed.get()));
        }
    }

    async fn set_base(&self, base: Option<Version>) -> Result<(), PeerError> {
        self.inject_faults().await?;
        self.base.set(base);
        Ok(())
    }

    async fn flush(&self) -> Result<(), PeerError> {
        self.inject_faults().await?;
        self.flushes.set(self.flushes.get() + 1);
        Ok(())
    }

    async fn delete(&self) -> Result<(), PeerError> {
        self.extents.borrow_mut().clear();
        self.tail.borrow_mut().clear();
        Ok(())
    }

    fn location(&self) -> Location {
        self.location.get()
    }

    fn volatile(&self) -> bool {
        self.is_volatile.get()
    }

    fn has_lease(&self, _now: Instant) -> bool {
        !self.lease_expired.get()
    }

    async fn renew_lease(&self) -> Result<(), PeerError> {
        self.inject_faults().await?;
        self.lease_expired.set(false);
        Ok(())
    }
}
