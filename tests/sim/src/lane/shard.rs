//! A minimal stand-in for a replication shard: assigns versions, orders overlapping updates and tracks the commit
//! watermark.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_io::PrimaryEpoch;
use ashlar_io::sync::Notify;
use ashlar_sim::random::Random;
use ashlar_store::ids::{Blocks, ExtentId, ShardId, Version};
use ashlar_store::lane::{Order, ShardSlot};
use ashlar_store::{ExtentIndex, ShardIndex};

use super::addresses::{SEGMENT, SHARDS};
use super::media_faults::Medium;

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
    /// Record-first in single-replica mode (PROTOCOL S2).
    pub(super) order: Order,
    /// Whether the shard is in single-replica mode for the whole run, so that a crash never explains a mismatch.
    pub(super) always_single: bool,
    epoch: PrimaryEpoch,
    sequence: u64,
    /// In-flight updates by version.
    running: BTreeMap<Version, PendingUpdate>,
    /// All versions assigned so far.
    pub(super) assigned: BTreeSet<Version>,
    /// Acknowledged updates above the last recovered commit watermark.
    pub(super) acknowledged: BTreeMap<Version, Acknowledged>,
    /// Blocks whose stored data was accepted by arbitration (PROTOCOL S2).
    pub(super) arbitrated: BTreeSet<(u32, u32)>,
    /// The latest commit watermark sent to the lane.
    pub(super) committed: Version,
    /// Notified when an update finishes.
    pub(super) ended: Rc<Notify>,
}

impl Shard {
    pub(super) fn new(index: u32, lanes: u32, medium: Medium, random: &mut Random) -> Self {
        let always_single = medium == Medium::BadSectors || random.one_in(3);
        Self {
            id: ShardId { segment: SEGMENT, index: ShardIndex(index) },
            lane: (index % lanes) as usize,
            slot: ShardSlot(0),
            order: if always_single { Order::RecordFirst } else { Order::Parallel },
            always_single,
            epoch: PrimaryEpoch::ZERO,
            sequence: 0,
            running: BTreeMap::new(),
            assigned: BTreeSet::new(),
            acknowledged: BTreeMap::new(),
            arbitrated: BTreeSet::new(),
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

    /// Chooses whether the next process runs the shard in single-replica mode.
    pub(super) fn choose_order(&self, random: &mut Random) -> Order {
        if self.always_single || random.one_in(4) { Order::RecordFirst } else { Order::Parallel }
    }

    /// Starts a new epoch after a restart.
    pub(super) fn begin(&mut self, epoch: PrimaryEpoch, slot: ShardSlot, order: Order) {
        self.epoch = epoch;
        self.slot = slot;
        self.order = order;
    }

    /// Returns whether an overlapping update is in flight.
    pub(super) fn is_busy(&self, extent: u32, blocks: Blocks) -> bool {
        self.running.values().any(|running| running.extent == extent && running.blocks.overlaps(blocks))
    }

    /// Assigns a version to an update. No overlapping update may be in flight.
    pub(super) fn start(&mut self, extent: u32, blocks: Blocks, now_ns: u64) -> Version {
        self.sequence += 1;
        let version = Version { epoch: self.epoch, sequence: self.sequence };
        self.assigned.insert(version);
        self.running.insert(version, PendingUpdate { extent, blocks, since_ns: now_ns });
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
