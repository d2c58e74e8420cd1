//! Lost blocks, for which no replica has data that is known to be current (PROTOCOL R27, R29).
//!
//! Their reads fail, and everything else is served. On the devices, a lost block is simply one that fails verification
//! on every in-sync replica. The list in memory exists only to report them, and is rebuilt by reads and scrubs.
//!
//! The difficulty is to keep a lost block from reverting to older data, without destroying what could still be saved.
//! Suppose that b was offline while a host replaced `A` with `B`, and that the only copy of `B` then went bad:
//!
//! ```text
//!                       replica a: data, checksum   replica b: data, checksum   a read
//! b returns             damaged B, of B             A, of A (out of sync)       fails
//! b has been resynced   damaged B, of B             A, complement of A's        fails
//! operator accepts b    A, of A                     A, of A                     returns A
//! ```
//!
//! The resync cannot copy the block. Skipping it would let b serve `A` as if it were current, and giving up would leave
//! the whole segment with one replica. So it *marks* the block on b by changing only the checksum. The complement fails
//! verification, but still shows that `A` is intact. Replica a is never marked, so the block heals if its sector
//! becomes readable again. It also heals when a host overwrites it, or from a returning replica that provably has
//! missed no update of it.
//!
//! Only an operator can *accept* a lost block, which gives the remaining bytes a new checksum on all replicas.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Buffer, World};
use ashlar_store::{Blocks, Checksum, Delta, EXTENT_BLOCKS, ExtentIndex, Layer};

use super::evidence::{BlockState, StoredBlock, is_filled_with, looks_erased};
use super::{Content, ShardError, ShardState};
use crate::history::DeltaExtent;
use crate::member::Member;
use crate::membership::ReplicaId;
use crate::peer::{DataOf, Peer, PeerError, Update, UpdateKind};
use crate::range_lock::{LockMode, RangeLock};
use crate::runs::{chunks, group_runs, max_read_blocks, selected_runs};

/// Maximum number of extents with lost blocks that a shard lists: all of a default shard. With snapshots there can be
/// more, which are listed once these have been dealt with and a scrub finds them again.
pub const LOST_EXTENTS_MAX: usize = 256;

/// Interval at which a shard with lost blocks looks for changes that may have healed them.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// For this long after the volume has opened, [`ShardError::Unrecovered`] is temporary if the blocks may only need the
/// evidence of a replica that has not returned yet (PROTOCOL R26).
pub(crate) const EVIDENCE_WAIT: Duration = Duration::from_secs(60);

/// Why no replica could provide a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Loss {
    Damage,
    /// A crash may be the cause, and the replica that could confirm it may still be booting.
    AwaitingReplica,
}

#[derive(Debug)]
struct LostExtent {
    blocks: Box<[bool; EXTENT_BLOCKS as usize]>,
    loss: Loss,
}

/// Consecutive lost blocks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LostRun {
    /// A layer of the delta that holds the blocks.
    pub(crate) layer: Layer,
    pub(crate) extent: ExtentIndex,
    pub(crate) blocks: Blocks,
}

/// Everything but overwrites that can change whether a block is lost.
#[derive(Debug, PartialEq, Eq)]
struct HealingState {
    in_sync: Vec<ReplicaId>,
    deltas: Vec<Delta>,
    awaits_replica: bool,
}

/// The known lost blocks of a shard, by extent and by a layer of their delta.
#[derive(Debug, Default)]
pub(super) struct LostBlocks {
    extents: RefCell<BTreeMap<(ExtentIndex, Layer), LostExtent>>,
    is_watched: Cell<bool>,
}

impl LostBlocks {
    /// Forgets blocks that can be read again.
    #[inline]
    pub(super) fn remove(&self, extent: DeltaExtent, blocks: Blocks) {
        if !self.extents.borrow().is_empty() {
            self.remove_listed(extent, blocks);
        }
    }

    #[cold]
    fn remove_listed(&self, extent: DeltaExtent, blocks: Blocks) {
        let delta = extent.delta.unwrap_or(Delta::single(Layer::BASE));
        let layers = (extent.index, delta.first())..=(extent.index, delta.last());
        let heal = |_: &_, lost: &mut LostExtent| {
            lost.blocks[blocks.indices()].fill(false);
            !lost.blocks.contains(&true)
        };
        self.extents.borrow_mut().extract_if(layers, heal).for_each(drop);
    }

    /// Forgets the blocks that a completed update has replaced.
    #[inline]
    pub(super) fn remove_updated<D>(&self, update: &Update<D>) {
        let Some(blocks) = update.kind.blocks() else { return };
        self.remove(DeltaExtent { delta: update.delta, index: update.extent }, blocks);
    }

    /// Returns the runs of lost blocks in the extents whose loss `is_selected`.
    fn runs(&self, is_selected: impl Fn(Loss) -> bool) -> Vec<LostRun> {
        let mut runs = Vec::new();
        for (&(extent, layer), lost) in
            self.extents.borrow().iter().filter(|(_, lost)| is_selected(lost.loss))
        {
            let selected = selected_runs(Blocks::ALL, |block| lost.blocks[block as usize]);
            runs.extend(selected.into_iter().map(|blocks| LostRun { layer, extent, blocks }));
        }
        runs
    }
}

/// Returns the bytes and checksum that make a replica's block fail verification without destroying anything. A replica
/// that has no data for the block gets that of `source`, so that there is a second copy to accept.
pub(super) fn mark<'a>(own: &'a StoredBlock, source: Option<&'a StoredBlock>) -> (&'a [u8], Checksum) {
    match (own.state, source) {
        (BlockState::Valid(_), _) if own.stored.has_data() => (&own.bytes, own.stored.withheld()),
        (BlockState::Withheld, _) => (&own.bytes, own.stored),
        (BlockState::Valid(_) | BlockState::Unreadable, Some(source)) => (&source.bytes, Checksum::LOST),
        _ => (&own.bytes, Checksum::LOST),
    }
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Returns whether the only in-sync replica may soon be joined by one that has crashed together with it.
    pub(super) fn awaits_replica(&self) -> bool {
        let waited = self.world.now().since(self.group.opened_at);
        self.readers(None).len() == 1 && waited < EVIDENCE_WAIT
    }

    /// Counts the blocks that a read could not provide, and returns its error.
    pub(super) fn unrecovered(&self, extent: ExtentIndex, blocks: Vec<u32>, loss: Loss) -> ShardError {
        if loss == Loss::Damage {
            self.group.counters.lost.add(blocks.len() as u64);
        }
        tracing::debug!(shard = %self.id, extent = extent.0, ?blocks, ?loss, "blocks are corrupt on all replicas");
        ShardError::Unrecovered {
            shard: self.id,
            extent,
            blocks,
            is_temporary: loss == Loss::AwaitingReplica,
        }
    }

    /// Adds blocks to the list.
    pub(super) fn record_lost(self: &Rc<Self>, extent: DeltaExtent, blocks: &[u32], loss: Loss) {
        debug_assert!(!blocks.is_empty(), "a listed extent has a lost block");
        let mut extents = self.lost.extents.borrow_mut();
        let key = (extent.index, extent.delta.map_or(Layer::BASE, Delta::last));
        if extents.len() >= LOST_EXTENTS_MAX && !extents.contains_key(&key) {
            return;
        }
        let new = || LostExtent { blocks: Box::new([false; EXTENT_BLOCKS as usize]), loss };
        let lost = extents.entry(key).or_insert_with(new);
        self.group.has_listed_loss.set(true);
        for block in blocks {
            lost.blocks[*block as usize] = true;
        }
        if loss == Loss::Damage {
            lost.loss = loss;
        }
        if !self.lost.is_watched.replace(true) {
            self.world.spawn(Self::watch_lost(Rc::downgrade(self), self.world.clone(), self.healing_state()));
        }
    }

    /// Returns the lost blocks, except those that are still waiting for a replica.
    pub(crate) fn lost_runs(&self) -> Vec<LostRun> {
        self.lost.runs(|loss| loss == Loss::Damage)
    }

    /// Returns whether [`Self::lost_runs`] has any entry.
    pub(crate) fn has_lost_blocks(&self) -> bool {
        self.lost.extents.borrow().values().any(|lost| lost.loss == Loss::Damage)
    }

    fn healing_state(&self) -> HealingState {
        HealingState {
            in_sync: self.in_sync().iter().map(|member| member.replica).collect(),
            deltas: self.group.history.deltas(),
            awaits_replica: self.awaits_replica(),
        }
    }

    /// Verifies the listed blocks again whenever a replica has returned or a snapshot was deleted. Reading them
    /// periodically instead would make a failing drive spend its time on error recovery.
    async fn watch_lost(shard: Weak<Self>, world: W, mut seen: HealingState) {
        loop {
            world.sleep(WATCH_INTERVAL).await;
            let Some(shard) = shard.upgrade() else { return };
            if shard.check_primary().is_err() {
                return;
            }
            debug_assert!(shard.lost.is_watched.get(), "one task watches the lost blocks of a shard");
            shard
                .lost
                .extents
                .borrow_mut()
                .retain(|(_, layer), _| shard.group.history.delta_of(*layer).is_some());
            if shard.lost.extents.borrow().is_empty() {
                shard.lost.is_watched.set(false);
                return;
            }
            let current = shard.healing_state();
            if current != seen {
                seen = current;
                for run in shard.lost.runs(|_| true) {
                    // A failed replica leads to another change.
                    let _ = Box::pin(shard.recheck(run.layer, run.extent, run.blocks)).await;
                }
            }
        }
    }

    /// Verifies and repairs blocks of the delta of `layer`, and lists those that are lost. They are an error only
    /// while the verdict waits for a replica, because they are then neither listed nor readable.
    pub(crate) async fn recheck(
        self: &Rc<Self>,
        layer: Layer,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> Result<(), ShardError> {
        for chunk in chunks(blocks, max_read_blocks::<W>()) {
            self.pace_in_sync(chunk.count()).await;
            match self.verify_blocks(layer, extent, chunk).await {
                Ok(()) | Err(ShardError::Unrecovered { is_temporary: false, .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Builds a write of `run` from the bytes and checksum that `block` returns for each index in the extent.
    pub(super) fn write_of<'a>(
        &self,
        run: Blocks,
        block: impl Fn(u32) -> (&'a [u8], Checksum),
    ) -> UpdateKind<DataOf<W>> {
        let mut buffer = self.world.spare_buffer(run.count() as usize);
        let fill = |(index, target): (u32, &mut [u8])| {
            let (bytes, checksum) = block(index);
            target.copy_from_slice(bytes);
            checksum
        };
        let checksums = (run.first()..).zip(buffer.chunks_exact_mut(BLOCK_BYTES)).map(fill).collect();
        UpdateKind::Write { blocks: run, checksums, data: buffer.freeze() }
    }

    /// Returns the update that marks `run` as lost on a replica whose data is outdated. See [`mark`].
    ///
    /// # Errors
    /// Fails if that replica has failed.
    pub(crate) async fn marks(
        self: &Rc<Self>,
        member: &Rc<Member<P>>,
        lock: &RangeLock,
        extent: DeltaExtent,
        run: Blocks,
    ) -> Result<UpdateKind<DataOf<W>>, PeerError> {
        let sources = self.inspect_all(self.readers(None), lock, extent, run).await;
        let own = self.inspect(member, lock, extent, run).await?;
        let source = |block| most_plausible(sources.iter().map(|source| source.block(block)));
        Ok(self.write_of(run, |block| mark(own.block(block), source(block))))
    }

    /// Makes the lost blocks among `blocks` readable as they are on `from`, or else on the replica that most likely has
    /// the newest data. Returns their number.
    pub(crate) async fn accept(
        self: &Rc<Self>,
        layer: Layer,
        index: ExtentIndex,
        blocks: Blocks,
        from: Option<ReplicaId>,
    ) -> Result<u64, ShardError> {
        let mut accepted = 0;
        for chunk in chunks(blocks, max_read_blocks::<W>()) {
            let lock = self.lock(index, chunk, LockMode::Exclusive).await;
            let Some(extent) = self.in_layer(layer, index) else { break };
            let (mut lock, lost) = match self.read_and_repair(lock, extent, chunk, None).await {
                (_, Ok(_)) => continue,
                (lock, Err(ShardError::Unrecovered { blocks, .. })) => (lock, blocks),
                (_, Err(error)) => return Err(error),
            };
            let mut sources = self.readers(None);
            sources.retain(|member| from.is_none_or(|from| from == member.replica));
            let sources = self.inspect_all(sources, &lock, extent, chunk).await;
            let Some(first) = sources.first() else {
                return Err(ShardError::Failed { shard: self.id, cause: PeerError::Detached });
            };
            let checksummer = self.checksummer.for_extent(index);
            let block = |block| {
                let best = most_plausible(sources.iter().map(|source| source.block(block)));
                let bytes = &*best.unwrap_or(first.block(block)).bytes;
                (bytes, checksummer.checksum(block, bytes))
            };
            // Most uncertain blocks were never written in this delta. Storing zeroes for them would allocate every
            // hole, and hide what they inherit (PROTOCOL S23).
            let is_damaged = self.is_damaged(&lock, index).await;
            let content = |index| {
                if is_damaged && is_filled_with(block(index).0, 0) {
                    self.content(extent, Checksum::UNWRITTEN)
                } else {
                    Content::Data
                }
            };
            let content_if_lost = |at: u32| lost.contains(&at).then(|| content(at));
            for (run, content) in group_runs(chunk, EXTENT_BLOCKS, content_if_lost) {
                let Some(content) = content else { continue };
                lock = match content.update(run) {
                    None => self.replicate(lock, extent, self.write_of(run, block)).await?.lock,
                    Some(kind) => self.reconstruct(lock, extent, kind).await?,
                };
                self.lost.remove(extent, run);
                accepted += u64::from(run.count());
            }
        }
        self.flush().await?;
        Ok(accepted)
    }
}

/// Returns the most plausible version of a lost block: the one in place, even if damaged, or else an intact older one.
fn most_plausible<'a>(blocks: impl Iterator<Item = &'a StoredBlock>) -> Option<&'a StoredBlock> {
    let readable = blocks.filter(|block| block.state != BlockState::Unreadable);
    readable.min_by_key(|block| (looks_erased(&block.bytes), block.state == BlockState::Withheld))
}
