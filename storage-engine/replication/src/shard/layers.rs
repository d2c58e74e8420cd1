//! Resolves layers to deltas, seals snapshots and flattens clones (SNAPSHOTS H1, H3).
//!
//! A deletion merges deltas, so work that outlives a range lock refers to a layer, and looks up its delta again under
//! each lock.

use std::rc::{Rc, Weak};
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Bug, World};
use ashlar_store::lane::{Origin, ReadData};
use ashlar_store::{Blocks, Checksum, Delta, EXTENT_BLOCKS, ExtentIndex, Layer};

use super::content::{Content, ExtentChecksums};
use super::error::ShardError;
use super::fanout::Recipients;
use super::group::ShardGroup;
use super::request::Job;
use super::state::ShardState;
use crate::history::{Cut, DeltaExtent};
use crate::member::Member;
use crate::peer::{DataOf, Inventory, Peer, PeerError, Scope, UpdateKind};
use crate::range_lock::{LockMode, RangeLock};
use crate::runs::{chunks, group_runs, max_read_blocks, selected_runs};

/// Interval for checking whether earlier requests have finished. Polling adds nothing to the release of a lock.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(1);

impl<W: World, P> ShardGroup<W, P> {
    /// Makes the shards follow a change of the history.
    pub(crate) fn update_heads(&self) {
        for shard in self.shards.borrow().iter().filter_map(Weak::upgrade) {
            shard.head.set_scope(self.history.head_scope(shard.id.segment.index));
        }
    }
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    pub(crate) fn is_plain(&self) -> bool {
        self.group.history.is_plain(self.id.segment.index)
    }

    /// Returns whether host writes must call [`Self::wait_for_cut`].
    #[inline]
    pub(super) fn is_holding(&self) -> bool {
        self.group.history.cut.get() == Cut::Holding && !self.world.bug(Bug::WriteDuringHold)
    }

    pub(super) async fn wait_for_cut(&self) {
        while self.is_holding() {
            self.group.history.resumed.notified().await;
        }
    }

    /// Returns where a host write goes. It must be assigned its version before the next await (SNAPSHOTS H1).
    #[inline]
    pub(super) fn in_head(&self, index: ExtentIndex) -> Result<DeltaExtent, ShardError> {
        self.head.destination(index).ok_or(ShardError::NoHead { shard: self.id })
    }

    /// Returns an extent in the delta of `layer`, or `None` if no view sees the layer. The result stays usable while a
    /// lock that was requested before the call is held (SNAPSHOTS H8).
    pub(crate) fn in_layer(&self, layer: Layer, index: ExtentIndex) -> Option<DeltaExtent> {
        let delta = self.group.history.delta_of(layer)?;
        let delta = if self.is_plain() { None } else { Some(delta) };
        Some(DeltaExtent { delta, index })
    }

    /// Returns the indices of the extents that belong to the shard.
    pub(crate) fn all_extents(&self) -> impl Iterator<Item = ExtentIndex> {
        self.layout.shard_extents(self.id)
    }

    /// Returns the layer of each view, oldest first.
    pub(crate) fn views(&self) -> Vec<Layer> {
        self.group.history.deltas().into_iter().map(Delta::last).collect()
    }

    /// Returns whether blocks that the delta has no version of may read as anything but zeroes.
    pub(crate) fn inherits(&self, extent: DeltaExtent) -> bool {
        let has_ancestors = || self.group.history.has_ancestors(self.id.segment.index);
        extent.delta.is_some_and(|delta| !delta.is_base() || has_ancestors())
    }

    /// Returns the content of a block of `extent` that has `checksum`.
    pub(crate) fn content(&self, extent: DeltaExtent, checksum: Checksum) -> Content {
        match checksum {
            Checksum::UNWRITTEN if self.inherits(extent) => Content::Inherited,
            Checksum::UNWRITTEN | Checksum::ZERO => Content::Zeroes,
            _ => Content::Data,
        }
    }

    pub(crate) async fn checksums(
        self: &Rc<Self>,
        member: &Member<P>,
        lock: &RangeLock,
        extent: DeltaExtent,
    ) -> Result<ExtentChecksums, PeerError> {
        self.call(member, lock, member.peer.checksums(extent.scope(), extent.index)).await
    }

    /// Requests an inventory. One whose numbers are out of range counts as a device error.
    pub(crate) async fn inventory(
        self: &Rc<Self>,
        member: &Member<P>,
        lock: &RangeLock,
        scope: Scope,
    ) -> Result<Inventory, PeerError> {
        let mut inventory = self.call(member, lock, member.peer.inventory(scope)).await?;
        // An extent that is missing here would be left out of discards and of a flatten (SNAPSHOTS H4).
        if inventory.inherited == [Inventory::ANY_EXTENT] {
            inventory.inherited = self.all_extents().collect();
        }
        inventory.validate(self.layout.extents_per_segment())?;
        Ok(inventory)
    }

    /// Lists all layers and the ancestors. Returns `None`, without a request, if the shard is plain.
    pub(crate) async fn full_inventory(
        self: &Rc<Self>,
        member: &Member<P>,
        lock: &RangeLock,
    ) -> Result<Option<Inventory>, PeerError> {
        if self.is_plain() {
            return Ok(None);
        }
        let scope = self.group.history.view(self.id.segment.index, Delta::through(Layer(u32::MAX)));
        self.inventory(member, lock, scope).await.map(Some)
    }

    /// Returns the first response that an in-sync replica gives to `request`.
    pub(crate) async fn query<T>(
        self: &Rc<Self>,
        request: impl AsyncFn(&Member<P>) -> Result<T, PeerError>,
    ) -> Result<T, ShardError> {
        let mut cause = PeerError::Detached;
        for member in self.members.in_sync() {
            match request(&member).await {
                Ok(response) => return Ok(response),
                Err(error) => cause = error,
            }
        }
        Err(self.no_replica_error(cause))
    }

    /// Waits for all requests that have asked for a lock, and may therefore have looked up a delta.
    pub(crate) async fn drain_requests(&self) -> Result<(), ShardError> {
        let generation = self.group.locks.next_generation();
        while self.group.locks.has_older(self.slot, generation) {
            self.check_primary()?;
            self.world.sleep(DRAIN_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Makes the snapshot that ended `layer` complete and immutable on all members (SNAPSHOTS H3).
    pub(crate) async fn seal(self: &Rc<Self>, layer: Layer) -> Result<(), ShardError> {
        debug_assert_eq!(
            self.head.scope(),
            self.group.history.head_scope(self.id.segment.index),
            "a shard follows the switch before it is sealed"
        );
        if self.world.bug(Bug::SealIncomplete) {
            return Ok(());
        }
        self.head.seal(layer);
        self.drain_requests().await?;
        self.check_flushable().await?;
        self.settle().await
    }

    /// Commits all updates that have a version, and settles them on all members.
    pub(super) async fn settle(self: &Rc<Self>) -> Result<(), ShardError> {
        let newest = self.versions.newest();
        self.wait_complete().await;
        self.flush().await?;
        self.check_primary()?;
        if self.versions.committed() < newest {
            // The last in-sync replica has missed an update (PROTOCOL R5).
            return Err(ShardError::Failed { shard: self.id, cause: PeerError::Detached });
        }
        self.broadcast(Job::Settle, Recipients::All).await
    }

    /// Copies the data that the base delta inherits from ancestors into it, on all members. No view changes.
    pub(crate) async fn flatten(self: &Rc<Self>) -> Result<(), ShardError> {
        self.group.is_flattening.set(true);
        let lock = self.watch_lock();
        let inventory = self.query(async |member| self.full_inventory(member, &lock).await).await?;
        drop(lock);
        let inherited = inventory.map(|inventory| inventory.inherited).unwrap_or_default();
        for index in inherited {
            for chunk in chunks(Blocks::ALL, max_read_blocks::<W>()) {
                let blocks = self.flatten_blocks(index, chunk).await?;
                // One block stands for the checksums.
                self.pace_in_sync(blocks + 1).await;
                self.pace_reading(blocks).await;
                self.pace_replication(blocks).await;
            }
        }
        self.settle().await
    }

    /// Flattens a range, and returns the number of blocks that it had to read.
    async fn flatten_blocks(self: &Rc<Self>, index: ExtentIndex, blocks: Blocks) -> Result<u32, ShardError> {
        let lock = self.lock(index, blocks, LockMode::Exclusive).await;
        let Some(extent @ DeltaExtent { delta: Some(base), .. }) = self.in_layer(Layer::BASE, index) else {
            return Ok(0);
        };
        let scope = self.group.history.view(self.id.segment.index, base);
        let (mut lock, data) = self.read_view(lock, scope, index, blocks, None).await;
        // The read has also repaired any lost checksums.
        let ReadData::Buffer(buffer) = data? else { return Ok(0) };
        let own = self.contents(&lock, extent).await;
        let mut missing = Vec::new();
        for (block, bytes) in blocks.indices().zip(buffer.as_chunks::<BLOCK_BYTES>().0) {
            let content =
                own[block].ok_or(ShardError::Failed { shard: self.id, cause: PeerError::Detached })?;
            missing.push(content == Content::Inherited && bytes.iter().any(|byte| *byte != 0));
        }
        for run in selected_runs(blocks, |block| missing[(block - blocks.first()) as usize]) {
            let kind = self.write_update(index, run, self.copy_range(blocks, &buffer, run));
            lock = self.replicate_as(Origin::Transfer, lock, extent, kind).await?.lock;
        }
        Ok(blocks.count())
    }

    /// Returns the content of each block of `extent` according to the in-sync replicas, or `None` for a block whose
    /// checksum none of them could provide.
    pub(super) async fn contents(
        self: &Rc<Self>,
        lock: &RangeLock,
        extent: DeltaExtent,
    ) -> Vec<Option<Content>> {
        let mut contents: Vec<Option<Content>> = vec![None; EXTENT_BLOCKS as usize];
        for member in self.members.readers(None) {
            let Ok(checksums) = self.checksums(&member, lock, extent).await else { continue };
            for (content, checksum) in contents.iter_mut().zip(*checksums) {
                if content.is_none() && checksum != Checksum::LOST {
                    *content = Some(self.content(extent, checksum));
                }
            }
            if !contents.contains(&None) {
                break;
            }
        }
        contents
    }

    /// Returns the updates that store the `selected` blocks of `data` on another replica, or `None` if the content of
    /// one is unknown. `data` was read from the range `whole` of `extent`. Zeroes stay distinct from inherited blocks.
    pub(crate) async fn copies(
        self: &Rc<Self>,
        lock: &RangeLock,
        extent: DeltaExtent,
        whole: Blocks,
        data: &ReadData<W::Buffer>,
        selected: impl Fn(u32) -> bool,
    ) -> Option<Vec<(Blocks, UpdateKind<DataOf<W>>)>> {
        let bytes: &[u8] = if let ReadData::Buffer(buffer) = data { buffer } else { &[] };
        let has_bytes = |block: u32| {
            let (blocks, _) = bytes.as_chunks::<BLOCK_BYTES>();
            blocks
                .get((block - whole.first()) as usize)
                .is_some_and(|block| block.iter().any(|byte| *byte != 0))
        };
        let is_ambiguous = (whole.first()..whole.end()).any(|block| selected(block) && !has_bytes(block));
        let stored = match extent.delta {
            Some(_) if is_ambiguous => Some(self.contents(lock, extent).await),
            _ => None,
        };
        let content = |block: u32| {
            if has_bytes(block) {
                return Some(Content::Data);
            }
            // All-zero blocks need no data write.
            let Some(stored) = &stored else { return Some(Content::Zeroes) };
            match stored[block as usize] {
                // The checksum shows data that the read did not return.
                Some(Content::Data) if bytes.is_empty() => None,
                content => content,
            }
        };
        let mut updates = Vec::new();
        for range in selected_runs(whole, selected) {
            for (run, content) in group_runs(range, EXTENT_BLOCKS, content) {
                let write = || self.write_update(extent.index, run, self.copy_range(whole, bytes, run));
                updates.push((run, content?.update(run).unwrap_or_else(write)));
            }
        }
        Some(updates)
    }
}
