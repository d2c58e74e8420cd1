//! One core's part in taking and deleting snapshots, in reverts, and in flattening clones (SNAPSHOTS H1-H10).
//!
//! A snapshot starts as *pending* in the history. Its *cut* has three steps, each of which must succeed on all cores of
//! all volumes of the group before the next one starts: [`Volume::hold`], [`Volume::switch`] and [`Volume::seal`].
//! After any failure, the control plane aborts the snapshot by removing it from the history.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Bug, SegmentIndex, World};
use ashlar_store::lane::{Footprint, Head, ReadData, Reclaimed, ViewUsage};
use ashlar_store::{Blocks, Checksum, Delta, ExtentIndex, Layer};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use crate::history::{CorruptAncestor, Cut, DeltaExtent, History};
use crate::membership::Membership;
use crate::peer::{Peer, PeerError, Scope};
use crate::range_lock::LockMode;
use crate::runs::selected_runs;
use crate::shard::{Shard, ShardError};
use crate::volume::{CONCURRENT_SHARDS, Volume};

/// Longest time for which a cut delays host writes.
pub const HOLD_TIMEOUT: Duration = Duration::from_millis(100);

/// Number of shards that are sealed or measured concurrently. Large, because shards that settle together share a device
/// flush.
const CONCURRENT_SEALS: usize = 256;

/// Whether a footprint counts the blocks of the head.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HeadBlocks {
    Included,
    Excluded,
}

/// How far one core has come with the cut of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CutState {
    /// The snapshot's layer is still being written.
    Pending(Cut),
    Switched,
}

/// Failure of an operation on a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The snapshot is not in this core's history. It was deleted or aborted, or has not been adopted yet.
    #[error("the primary has no snapshot in layer {layer}")]
    NotFound { layer: Layer },
    /// The step is out of order, or the hold ended before the switch.
    #[error("failed to cut the snapshot in layer {layer}: writes were not held; abort it and take a new one")]
    Refused { layer: Layer },
    /// Without ancestors, a volume in layer 0 would count as plain, and its packs would be ignored.
    #[error("failed to drop the ancestors of a clone: it is still written in layer 0; raise its head first")]
    InBaseLayer,
    #[error(transparent)]
    Shard(#[from] ShardError),
}

/// Blocks that were written or discarded between two snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChangedRange {
    pub extent: ExtentIndex,
    pub blocks: Blocks,
}

impl<W: World, P: Peer<W>, M: Membership> Volume<W, P, M> {
    /// Adopts a committed revision of the history. Revisions may be skipped, repeated or arrive in any order.
    ///
    /// Writes stay in the layer of a pending snapshot until [`Self::switch`]. If it is aborted, they continue in the
    /// next layer at once, so the lanes must allow layers by now. Without a head, host I/O fails. Space is freed only
    /// by [`Self::reclaim`].
    pub fn set_history(&self, history: &History) {
        self.group.history.adopt(history);
        self.group.update_heads();
    }

    /// Stops assigning versions to host writes for the cut of the pending snapshot `layer` (SNAPSHOTS H1). Nothing is
    /// drained, and reads continue. Without a switch, writes resume after [`HOLD_TIMEOUT`]. Idempotent.
    ///
    /// # Errors
    /// Fails if `layer` is not the oldest pending snapshot, or if an earlier hold for it has ended without a switch.
    pub fn hold(&self, layer: Layer) -> Result<(), SnapshotError> {
        match self.cut_state(layer)? {
            CutState::Switched | CutState::Pending(Cut::Holding) => return Ok(()),
            CutState::Pending(Cut::Refused) => return Err(SnapshotError::Refused { layer }),
            CutState::Pending(Cut::NotStarted) => self.group.history.cut.set(Cut::Holding),
        }
        let group = Rc::downgrade(&self.group);
        let world = self.group.world.clone();
        self.group.world.spawn(async move {
            world.sleep(HOLD_TIMEOUT).await;
            if let Some(group) = group.upgrade()
                && group.history.head() == Head::Live(layer)
            {
                debug_assert_ne!(group.history.cut.get(), Cut::NotStarted, "only a new layer resets the cut");
                group.history.end_hold(Cut::Refused);
            }
        });
        Ok(())
    }

    /// Ends or prevents the hold for `layer`, as its timeout does. Has no effect after the switch.
    pub fn release(&self, layer: Layer) {
        if let Ok(CutState::Pending(_)) = self.cut_state(layer) {
            self.group.history.end_hold(Cut::Refused);
        }
    }

    /// Ends `layer` and resumes writes in the next one. Call this only after [`Self::hold`] has succeeded on every core
    /// of every volume of the group. Idempotent.
    ///
    /// # Errors
    /// Fails unless the core is still holding for `layer` or has switched (SNAPSHOTS H2).
    pub fn switch(&self, layer: Layer) -> Result<(), SnapshotError> {
        match self.cut_state(layer)? {
            CutState::Switched => return Ok(()),
            CutState::Pending(Cut::Holding) => {}
            CutState::Pending(Cut::Refused) if self.group.world.bug(Bug::SwitchAfterTimeout) => {}
            CutState::Pending(Cut::NotStarted | Cut::Refused) => {
                return Err(SnapshotError::Refused { layer });
            }
        }
        self.group.history.write_from(Layer(layer.0.saturating_add(1)));
        debug_assert!(self.group.history.has_cut_snapshot(layer), "a switch ends the snapshot's layer");
        debug_assert_eq!(self.group.history.cut.get(), Cut::NotStarted, "a switch ends the hold");
        self.group.update_heads();
        Ok(())
    }

    fn cut_state(&self, layer: Layer) -> Result<CutState, SnapshotError> {
        let history = &self.group.history;
        if !history.has_snapshot(layer) {
            return Err(SnapshotError::NotFound { layer });
        }
        match history.head() {
            Head::Live(head) if layer == head => Ok(CutState::Pending(history.cut.get())),
            // The head passes a snapshot only by a switch.
            Head::Live(head) if (history.opened_in..head).contains(&layer) => Ok(CutState::Switched),
            _ => Err(SnapshotError::Refused { layer }),
        }
    }

    /// Makes the snapshot complete, identical and durable on all in-sync and joining replicas of this core's shards
    /// (SNAPSHOTS H3). Host I/O continues. Can be repeated or dropped.
    ///
    /// # Errors
    /// Fails if the core has not switched, the snapshot is aborted, the last replica fails or the primary is demoted.
    pub async fn seal(&self, layer: Layer) -> Result<(), SnapshotError> {
        let check_switched = || match self.cut_state(layer)? {
            CutState::Switched => Ok(()),
            CutState::Pending(_) => Err(SnapshotError::Refused { layer }),
        };
        check_switched()?;
        let shards = self.shards();
        let seals = stream::iter(&shards).map(|shard| shard.0.seal(layer));
        seals.buffer_unordered(CONCURRENT_SEALS).try_collect::<()>().await?;
        check_switched()
    }

    /// Frees what no view sees, on all replicas that receive writes, under the throttles of their devices. Returns the
    /// totals over all replicas. Can be dropped, but must not be called concurrently.
    ///
    /// Call this after opening, after each deletion, abort, resync and shard move, and periodically. Retry later if the
    /// result is deferred, and scrub if it has corrupt blocks. Sends no request for a volume without a history.
    ///
    /// # Errors
    /// Fails if the primary is demoted.
    pub async fn reclaim(&self) -> Result<Reclaimed, ShardError> {
        let mut replicas = Vec::new();
        for Shard(shard) in self.shards().into_iter().filter(|shard| !shard.0.is_plain()) {
            let members = shard.members.all();
            let members = members.into_iter().filter(|member| member.role().receives_writes());
            replicas.extend(members.map(|member| (Rc::clone(&shard), member)));
        }
        let add = async |total: Reclaimed, next: Reclaimed| {
            Ok(Reclaimed {
                released_cells: total.released_cells.saturating_add(next.released_cells),
                moved_blocks: total.moved_blocks.saturating_add(next.moved_blocks),
                freed_extents: total.freed_extents.saturating_add(next.freed_extents),
                corrupt_blocks: total.corrupt_blocks.saturating_add(next.corrupt_blocks),
                is_deferred: total.is_deferred || next.is_deferred,
            })
        };
        let runs = stream::iter(&replicas).map(|(shard, member)| shard.reclaim(member));
        runs.buffer_unordered(CONCURRENT_SHARDS).try_fold(Reclaimed::default(), add).await
    }

    /// Returns and forgets the inherited extents in which reads found corruption. The primary of each ancestor should
    /// repair them with [`Shard::verify`] (SNAPSHOTS H9).
    pub fn take_corrupt_ancestors(&self) -> BTreeSet<CorruptAncestor> {
        self.group.history.corrupt_ancestors.take()
    }

    /// Copies all inherited data into the clone, under the throttles of the devices. No view changes. On return, the
    /// copies are durable on all in-sync and joining replicas of this core's shards. Can be repeated or dropped.
    ///
    /// # Errors
    /// Fails if a replica has no space, a block is lost, the last replica fails or the primary is demoted.
    pub async fn flatten(&self) -> Result<(), ShardError> {
        let mut shards = self.shards();
        shards.retain(|shard| self.group.history.has_ancestors(shard.id().segment.index));
        let copies = stream::iter(&shards).map(|shard| shard.0.flatten());
        copies.buffer_unordered(CONCURRENT_SHARDS).try_collect().await
    }

    /// Returns the head to the contents of [`History::reverting_to`], if that is set, under the throttles of the
    /// devices. On return, they are durable on all in-sync and joining replicas of this core's shards. Can be repeated
    /// or dropped.
    ///
    /// # Errors
    /// Fails if a replica has no space, a changed block is lost in the snapshot, the last replica fails or the primary
    /// is demoted.
    pub async fn revert(&self) -> Result<(), ShardError> {
        let Some(layer) = self.group.history.reverting_to() else { return Ok(()) };
        let shards = self.shards();
        let copies = stream::iter(&shards).map(|shard| shard.0.revert(layer));
        copies.buffer_unordered(CONCURRENT_SHARDS).try_collect().await
    }

    /// Stops reading from ancestors, and waits for the requests that still do. Call this only after [`Self::flatten`]
    /// has succeeded on all cores and the control plane has committed that, with a head above layer 0. The ancestors
    /// can be deleted afterwards.
    ///
    /// No other clone may inherit through this volume. It would keep the same ancestors, whose data the volume no
    /// longer hides where it has zeroes.
    ///
    /// # Errors
    /// Fails if the volume is still written in layer 0, or the primary is demoted.
    pub async fn drop_ancestors(&self) -> Result<(), SnapshotError> {
        if self.group.history.head() == Head::Live(Layer::BASE) {
            return Err(SnapshotError::InBaseLayer);
        }
        self.group.history.ancestry.take();
        self.group.update_heads();
        for shard in self.shards() {
            shard.0.drain_requests().await?;
        }
        Ok(())
    }

    /// Returns the blocks that each view has in this core's shards, on one in-sync replica. Reads only the index.
    /// Sends no request for a volume without a history, whose result is empty.
    ///
    /// # Errors
    /// Fails if no in-sync replica of a shard responds.
    pub async fn usage(&self) -> Result<Vec<ViewUsage>, ShardError> {
        let shards = self.shards().into_iter().filter(|shard| !shard.0.is_plain());
        let queries = stream::iter(shards).map(async |Shard(shard)| {
            let lock = shard.watch_lock();
            let retention = self.group.history.retention(shard.id.segment.index);
            shard
                .query(async |member| shard.call(member, &lock, member.peer.usage(retention.clone())).await)
                .await
        });
        let mut queries = queries.buffer_unordered(CONCURRENT_SHARDS);
        let mut views = BTreeMap::new();
        while let Some(found) = queries.try_next().await? {
            for ViewUsage { layer, exclusive, shared } in found {
                let view = views.entry(layer).or_insert(ViewUsage { layer, exclusive: 0, shared: 0 });
                view.exclusive = view.exclusive.saturating_add(exclusive);
                view.shared = view.shared.saturating_add(shared);
            }
        }
        Ok(views.into_values().collect())
    }

    /// Returns what snapshots cost in this core's shards, by segment index. Each shard counts with the maximum over its
    /// in-sync replicas. Performs no device I/O.
    ///
    /// # Errors
    /// Fails if no in-sync replica of a shard responds.
    pub async fn footprint(&self) -> Result<BTreeMap<SegmentIndex, Footprint>, ShardError> {
        self.measure(HeadBlocks::Excluded).await
    }

    /// Like [`Self::footprint`], but counts the head's blocks as held too.
    ///
    /// # Errors
    /// Fails if no in-sync replica of a shard responds.
    pub async fn allocation(&self) -> Result<BTreeMap<SegmentIndex, Footprint>, ShardError> {
        self.measure(HeadBlocks::Included).await
    }

    /// Returns whether the snapshot that ended `layer` has been cut, and not deleted.
    pub fn has_snapshot(&self, layer: Layer) -> bool {
        self.group.history.has_cut_snapshot(layer)
    }

    async fn measure(
        &self,
        head_blocks: HeadBlocks,
    ) -> Result<BTreeMap<SegmentIndex, Footprint>, ShardError> {
        let queries = stream::iter(self.shards()).map(async |shard| {
            shard.footprint(head_blocks).await.map(|found| (shard.id().segment.index, found))
        });
        let mut queries = queries.buffer_unordered(CONCURRENT_SEALS);
        let mut segments = BTreeMap::new();
        while let Some((index, found)) = queries.try_next().await? {
            *segments.entry(index).or_default() += found;
        }
        Ok(segments)
    }
}

impl<W: World, P: Peer<W>> Shard<W, P> {
    /// Waits until the in-sync replicas have time for a background read of `blocks` (PROTOCOL Q3).
    pub async fn pace_transfer(&self, blocks: Blocks) {
        self.0.pace_in_sync(blocks.count()).await;
        self.0.pace_reading(blocks.count()).await;
    }

    /// Like [`Self::read`], for the ready snapshot that ended `layer`.
    ///
    /// # Errors
    /// Fails like a read of the head, or if the snapshot does not exist.
    pub async fn read_snapshot(
        &self,
        layer: Layer,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> Result<ReadData<W::Buffer>, SnapshotError> {
        let shard = &self.0;
        let history = &self.0.group.history;
        // The lock keeps the snapshot from being reclaimed (SNAPSHOTS H8), and allows repairs.
        let lock = shard.lock(extent, blocks, LockMode::Exclusive).await;
        if !history.has_cut_snapshot(layer) {
            return Err(SnapshotError::NotFound { layer });
        }
        let delta = history.delta_of(layer).ok_or(SnapshotError::NotFound { layer })?;
        let view = history.view(shard.id.segment.index, delta);
        let (lock, data) = shard.read_view(lock, view, extent, blocks, None).await;
        drop(lock);
        // A newer primary may have deleted and reclaimed the snapshot.
        shard.ensure_leases().await?;
        Ok(data?)
    }

    async fn footprint(&self, head_blocks: HeadBlocks) -> Result<Footprint, ShardError> {
        let shard = &self.0;
        let history = &self.0.group.history;
        let lock = shard.watch_lock();
        let excluded = match (head_blocks, history.head()) {
            (HeadBlocks::Excluded, Head::Live(layer)) => history.delta_of(layer),
            (HeadBlocks::Included, _) | (_, Head::Deleted) => None,
        };
        let mut footprints = Vec::new();
        let mut cause = PeerError::Detached;
        for member in shard.members.in_sync() {
            match shard.call(&member, &lock, member.peer.footprint(excluded)).await {
                Ok(footprint) => footprints.push(footprint),
                Err(error) => cause = error,
            }
        }
        let largest = footprints.into_iter().max_by_key(|footprint| footprint.held_blocks);
        largest.ok_or(ShardError::Failed { shard: shard.id, cause })
    }

    /// Returns the blocks of `extents` that may differ between the ready snapshots `from` and `to`, in address order.
    /// Without `from`, they are compared with the ancestors, or with zeroes. Blocks whose checksums are lost count as
    /// changed.
    ///
    /// # Errors
    /// Fails if either snapshot does not exist, `from` is not older than `to`, or no in-sync replica responds.
    pub async fn changed_ranges(
        &self,
        from: Option<Layer>,
        to: Layer,
        extents: Range<ExtentIndex>,
    ) -> Result<Vec<ChangedRange>, SnapshotError> {
        let shard = &self.0;
        let history = &self.0.group.history;
        // The lock keeps both snapshots from being reclaimed (SNAPSHOTS H8).
        let lock = shard.watch_lock();
        if let Some(from) = from
            && !history.has_cut_snapshot(from)
        {
            return Err(SnapshotError::NotFound { layer: from });
        }
        if !history.has_cut_snapshot(to) {
            return Err(SnapshotError::NotFound { layer: to });
        }
        let delta = Delta::new(from, to).ok_or(SnapshotError::NotFound { layer: to })?;
        let inventory =
            shard.query(async |member| shard.inventory(member, &lock, Scope::Delta(delta)).await).await?;
        let mut ranges = Vec::new();
        for index in
            inventory.extents.iter().map(|extent| extent.index).filter(|index| extents.contains(index))
        {
            let extent = DeltaExtent { delta: Some(delta), index };
            let checksums = shard.query(async |member| shard.checksums(member, &lock, extent).await).await?;
            let changed =
                selected_runs(Blocks::ALL, |block| checksums[block as usize] != Checksum::UNWRITTEN);
            ranges.extend(changed.into_iter().map(|blocks| ChangedRange { extent: index, blocks }));
        }
        // A newer primary may have deleted and reclaimed the snapshots.
        shard.ensure_leases().await?;
        Ok(ranges)
    }
}
