//! A minimal stand-in for a replication shard: assigns versions, orders overlapping updates and tracks the commit
//! watermark.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_io::PrimaryEpoch;
use ashlar_io::sync::Notify;
use ashlar_store::ids::{Blocks, ExtentId, ShardId, Version};
use ashlar_store::lane::ShardSlot;
use ashlar_store::{ExtentIndex, ShardIndex};

use super::addresses::{SEGMENT, SHARDS};

/// An acknowledged update.
#[derive(Debug, Clone, Copy)]
pub(super) struct Acknowledged {
    pub(super) extent: u32,
    /// The blocks written, or `None` if the update carried no data.
    pub(super) wrote: Option<Blocks>,
    /// Whether the update survives a power loss.
    pub(super) durable: bool,
}

/// An in-flight update.
#[derive(Debug, Clone, Copy)]
struct PendingUpdate {
    extent: u32,
    blocks: Blocks,
    since_ns: u64,
}

#[derive(Debug)]
pub(super) struct Shard {
    pub(super) id: ShardId,
    /// Index of the shard's lane.
    pub(super) lane: usize,
    pub(super) slot: ShardSlot,
    epoch: PrimaryEpoch,
    sequence: u64,
    /// In-flight updates by version.
    running: BTreeMap<Version, PendingUpdate>,
    /// The updates of the current process, oldest first.
    started: Vec<(Version, PendingUpdate)>,
    /// The extent and blocks of each repeated read.
    read_locks: Vec<(u32, Blocks)>,
    /// All versions assigned so far.
    pub(super) assigned: BTreeSet<Version>,
    /// Acknowledged updates above the last recovered commit watermark.
    pub(super) acknowledged: BTreeMap<Version, Acknowledged>,
    /// The commit watermark that the last recovery has reported.
    pub(super) recovered: Version,
    /// The latest commit watermark sent to the lane.
    pub(super) committed: Version,
    /// Notified when an update finishes.
    pub(super) ended: Rc<Notify>,
}

impl Shard {
    pub(super) fn new(index: u32, lanes: u32) -> Self {
        Self {
            id: ShardId { segment: SEGMENT, index: ShardIndex(index) },
            lane: (index % lanes) as usize,
            slot: ShardSlot(0),
            epoch: PrimaryEpoch::ZERO,
            sequence: 0,
            running: BTreeMap::new(),
            started: Vec::new(),
            read_locks: Vec::new(),
            assigned: BTreeSet::new(),
            acknowledged: BTreeMap::new(),
            recovered: Version::ZERO,
            committed: Version::ZERO,
            ended: Rc::default(),
        }
    }

    /// Returns the index of the shard that owns `extent`.
    pub(super) fn index_of(extent: u32) -> usize {
        (extent % SHARDS) as usize
    }

    pub(super) fn extent(index: u32) -> ExtentId {
        ExtentId { segment: SEGMENT, index: ExtentIndex(index) }
    }

    /// Starts a new epoch after a recovery that has found the commit watermark `recovered`.
    pub(super) fn begin(&mut self, epoch: PrimaryEpoch, slot: ShardSlot, recovered: Version) {
        self.epoch = epoch;
        self.slot = slot;
        self.recovered = recovered;
        self.acknowledged.retain(|version, _| *version > recovered);
    }

    /// Returns whether an overlapping update is in flight.
    pub(super) fn is_busy(&self, extent: u32, blocks: Blocks) -> bool {
        self.running.values().any(|running| running.extent == extent && running.blocks.overlaps(blocks))
    }

    /// Returns whether an overlapping update or repeated read is in flight.
    pub(super) fn is_locked(&self, extent: u32, blocks: Blocks) -> bool {
        let overlaps = |(locked, range): &(u32, Blocks)| *locked == extent && range.overlaps(blocks);
        self.is_busy(extent, blocks) || self.read_locks.iter().any(overlaps)
    }

    /// Keeps overlapping updates from starting.
    pub(super) fn lock_read(&mut self, extent: u32, blocks: Blocks) {
        self.read_locks.push((extent, blocks));
    }

    pub(super) fn unlock_read(&mut self, extent: u32, blocks: Blocks) {
        let position = self.read_locks.iter().position(|lock| *lock == (extent, blocks));
        self.read_locks.swap_remove(position.expect("the read holds a lock"));
        self.ended.notify_all();
    }

    /// Returns whether an update of any of `blocks` has a version above `version`.
    pub(super) fn has_update_after(&self, version: Version, extent: u32, blocks: Blocks) -> bool {
        let mut newer = self.started.iter().rev().take_while(|(started, _)| *started > version);
        newer.any(|(_, update)| update.extent == extent && update.blocks.overlaps(blocks))
    }

    /// Assigns a version to an update. No overlapping update may be in flight.
    pub(super) fn start(&mut self, extent: u32, blocks: Blocks, now_ns: u64) -> Version {
        self.sequence += 1;
        let version = Version { epoch: self.epoch, sequence: self.sequence };
        self.assigned.insert(version);
        let update = PendingUpdate { extent, blocks, since_ns: now_ns };
        self.running.insert(version, update);
        self.started.push((version, update));
        version
    }

    /// Finishes an update, recording it if it was acknowledged.
    pub(super) fn end(&mut self, version: Version, acknowledged: Option<Acknowledged>) {
        self.running.remove(&version);
        if let Some(acknowledged) = acknowledged {
            self.acknowledged.insert(version, acknowledged);
        }
        self.ended.notify_all();
    }

    /// Returns the most recently assigned version.
    pub(super) fn newest(&self) -> Version {
        self.assigned.last().copied().unwrap_or(Version::ZERO)
    }

    /// Returns the version up to which all updates have finished.
    pub(super) fn complete(&self) -> Version {
        match self.running.first_key_value() {
            Some((oldest, _)) => self.assigned.range(..oldest).next_back().copied().unwrap_or(Version::ZERO),
            None => self.newest(),
        }
    }

    /// Marks the versions in `through` as durable after a flush.
    pub(super) fn flushed(&mut self, through: &[Version]) {
        for version in through {
            if let Some(acknowledged) = self.acknowledged.get_mut(version) {
                acknowledged.durable = true;
            }
        }
    }

    /// Records a crash. With `cache_lost`, unflushed updates are no longer expected to survive.
    pub(super) fn crash(&mut self, cache_lost: bool) {
        self.running.clear();
        self.started.clear();
        self.read_locks.clear();
        if cache_lost {
            self.acknowledged.retain(|_, acknowledged| acknowledged.durable);
        }
        self.ended = Rc::default();
    }

    /// Returns the start time and a description of the oldest in-flight update.
    pub(super) fn oldest(&self) -> Option<(u64, String)> {
        let oldest = self.running.iter().min_by_key(|(_, running)| running.since_ns);
        oldest.map(|(version, running)| {
            (
                running.since_ns,
                format!("update {version} of extent {} blocks {}", running.extent, running.blocks),
            )
        })
    }
}
