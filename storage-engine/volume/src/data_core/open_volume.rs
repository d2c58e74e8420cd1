//! One core's shards of a volume that is open as primary.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Instant, PrimaryEpoch, ReplicaId, SegmentIndex, World};
use ashlar_replication::remote::{FencedPeer, NodePeer};
use ashlar_replication::status::Counts;
use ashlar_replication::{
    InSyncSet, MembershipError, ReadPolicy, RemovalReason, ResyncError, Volume, WriteDelay,
};
use ashlar_store::ShardIndex;
use ashlar_store::qos::TokenBucket;
use futures_util::{StreamExt as _, stream};

use super::first_writes::FirstWrites;
use super::membership::CoreMembership;
use super::platform::CorePlatform;
use super::server_node::{CoreNode, ServerCalls};
use crate::task::CancelSignal;

/// Maximum number of concurrent evictions per volume. Those that are pending together share a Raft proposal.
const CONCURRENT_EVICTIONS_MAX: usize = 1024;

/// Interval for checking whether in-flight requests have drained.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Handle to one local or remote replica of a shard.
pub type Peer<C> = NodePeer<<C as CorePlatform>::World, <C as CorePlatform>::Dialer, CoreNode<C>>;

/// One core's replicated shards of a volume.
pub type Shards<C> = Volume<<C as CorePlatform>::World, Peer<C>, CoreMembership>;

/// Segment index, replica ID and shard index.
pub(super) type PeerKey = (SegmentIndex, ReplicaId, ShardIndex);

/// The peers of one replica. A shard can repeat, because it keeps its old peer until a resync replaces it.
pub(super) type ReplicaPeers<C> = Vec<(ShardIndex, Weak<Peer<C>>)>;

pub(super) type TrackedPeers<C> = BTreeMap<(SegmentIndex, ReplicaId), ReplicaPeers<C>>;

/// A replica to stop using.
#[derive(Debug, Clone)]
pub struct Eviction {
    pub segment: SegmentIndex,
    pub replica: ReplicaId,
    /// The shards that are unavailable.
    pub shards: Vec<ShardIndex>,
    /// The cause, shown in the volume's status.
    pub reason: RemovalReason,
}

/// State of the latest resync of a replica.
pub(super) enum Resync {
    Running,
    Failed(ResyncError),
}

/// See the [module documentation](self). Every request and background task holds a reference.
pub struct OpenVolume<C: ServerCalls> {
    pub(super) world: C::World,
    pub(crate) shards: Shards<C>,
    pub(super) membership: Rc<CoreMembership>,
    /// The peers that the shards use. Weak, so that an evicted peer does not keep its device locked.
    pub(super) peers: RefCell<TrackedPeers<C>>,
    pub(super) resyncs: RefCell<BTreeMap<ReplicaId, Resync>>,
    pub(super) first_writes: FirstWrites,
    /// Whether expired leases are being probed.
    pub(super) is_probing: Cell<bool>,
    /// Set once the last in-sync replica of a segment has restarted or lost its device.
    pub(super) has_failed: Cell<bool>,
    pub(super) last_error: RefCell<Option<FailedRequest>>,
    /// Cancels the background tasks.
    pub(crate) closed: CancelSignal,
}

impl<C: ServerCalls> OpenVolume<C> {
    /// Applies a committed in-sync set.
    pub fn apply_set(&self, segment: SegmentIndex, set: InSyncSet) {
        self.shards.apply_set(segment, set);
    }

    /// Limits the resync rate.
    pub fn set_resync_limit(&self, limit: Option<TokenBucket>) {
        self.shards.set_resync_limit(limit);
    }

    /// See [`Volume::set_read_policy`].
    pub fn set_read_policy(&self, policy: ReadPolicy) {
        self.shards.set_read_policy(policy);
    }

    /// See [`Volume::watch_slow_replicas`].
    pub fn watch_slow_replicas(&self, slow: &BTreeSet<ReplicaId>) -> BTreeMap<ReplicaId, WriteDelay> {
        self.shards.watch_slow_replicas(slow)
    }

    /// Stops writing to an out-of-sync replica and resyncing it, until the next resync is started.
    pub fn suspend_replica(&self, segment: SegmentIndex, replica: ReplicaId, reason: &str) {
        self.shards.suspend(segment, replica, reason);
    }

    /// Returns whether the volume was fenced or has lost a last in-sync replica. Only a takeover can make it usable.
    pub fn needs_takeover(&self) -> bool {
        self.shards.is_demoted() || self.shards.has_stopped_replica() || self.has_failed.get()
    }

    /// Returns the block error counters since the volume was opened.
    pub fn counts(&self) -> Counts {
        self.shards.counts()
    }

    /// Returns the offset of a block that is known to be lost.
    pub fn first_lost_byte(&self) -> Option<u64> {
        Some(self.shards.lost_ranges().first()?.first_block * BLOCK_BYTES as u64)
    }

    /// Removes replicas from their in-sync sets, concurrently because host writes wait for all of them.
    ///
    /// # Errors
    /// Returns the first failure, typically because a replica is the last one in sync.
    pub(super) async fn evict(&self, evictions: Vec<Eviction>) -> Result<(), MembershipError> {
        let evict = async |Eviction { segment, replica, shards, reason }| {
            self.shards.detach(segment, replica, &shards, reason).await
        };
        let results = stream::iter(evictions).map(evict).buffer_unordered(CONCURRENT_EVICTIONS_MAX);
        results.fold(Ok(()), async |first, result| first.and(result)).await
    }

    /// Evicts replicas in the background. The volume fails if one of them is the last in sync.
    pub fn start_evictions(self: &Rc<Self>, evictions: Vec<Eviction>) {
        self.spawn(async |volume| volume.evict_stopped(evictions).await);
    }

    /// Evicts replicas that will never accept this primary's requests again.
    pub(super) async fn evict_stopped(&self, evictions: Vec<Eviction>) {
        if let Err(MembershipError::LastMember(_)) = self.evict(evictions).await {
            self.has_failed.set(true);
        }
    }

    /// Runs an operation on the shards. Cancels it and returns `None` if the volume closes, or is not open in `epoch`.
    pub async fn run_in_epoch<T>(
        &self,
        epoch: PrimaryEpoch,
        operation: impl AsyncFnOnce(&Shards<C>) -> T,
    ) -> Option<T> {
        if self.membership.epoch != epoch {
            return None;
        }
        self.closed.run(operation(&self.shards)).await
    }

    /// Spawns a task that is canceled when the volume closes.
    pub(super) fn spawn(self: &Rc<Self>, task: impl AsyncFnOnce(&Self) + 'static) {
        let volume = Rc::clone(self);
        self.world.spawn(async move {
            volume.closed.run(task(&volume)).await;
        });
    }

    /// Calls `visit` for each local shard replica that is in use.
    pub(super) fn for_each_local(&self, mut visit: impl FnMut(PeerKey, &FencedPeer<C::World, CoreNode<C>>)) {
        for (&(segment, replica), peers) in self.peers.borrow().iter() {
            for (shard, peer) in peers {
                if let Some(local) = peer.upgrade().as_deref().and_then(NodePeer::local) {
                    visit((segment, replica, *shard), local);
                }
            }
        }
    }

    /// Adds newly fenced peers of a replica, and forgets those that are no longer in use.
    pub(super) fn track_peers(&self, segment: SegmentIndex, replica: ReplicaId, new: ReplicaPeers<C>) {
        let mut tracked = self.peers.borrow_mut();
        let peers = tracked.entry((segment, replica)).or_default();
        peers.retain(|(_, peer)| peer.strong_count() > 0);
        peers.extend(new);
    }

    /// Returns the shards of a local replica whose lanes have stopped.
    pub(super) fn stopped_shards(&self, segment: SegmentIndex, replica: ReplicaId) -> Vec<ShardIndex> {
        let mut shards = Vec::new();
        for (shard, peer) in self.peers.borrow().get(&(segment, replica)).into_iter().flatten() {
            if peer.upgrade().as_deref().and_then(NodePeer::local).is_some_and(FencedPeer::is_stopped) {
                shards.push(*shard);
            }
        }
        shards
    }

    /// Waits until a closed volume has no I/O in flight on healthy local lanes. I/O on remote replicas is drained by
    /// the next takeover (PROTOCOL R6).
    pub(super) async fn drain(self: Rc<Self>) {
        while Rc::strong_count(&self) > 1 {
            self.world.sleep(DRAIN_POLL_INTERVAL).await;
        }
        let failure = async |peer: &Peer<C>| {
            if let Some(local) = peer.local() {
                local.stopped().await;
            }
        };
        self.shards.drained(failure).await;
    }
}

/// A host request that has failed or stalled through a fault of the storage.
#[derive(Debug)]
pub(super) struct FailedRequest {
    pub(super) at: Instant,
    pub(super) segment: SegmentIndex,
    pub(super) cause: String,
}
