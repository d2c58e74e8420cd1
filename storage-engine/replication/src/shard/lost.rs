//! Lost blocks, for which no replica has data that is known to be current (PROTOCOL R27).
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
//! Only an operator can *accept* a lost block, which gives the remaining bytes a new checksum on all replicas. That
//! happens only after every replica that could have the block has been read (R38).

use std::rc::{Rc, Weak};
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Buffer, World};
use ashlar_store::{Blocks, Checksum, Delta, EXTENT_BLOCKS, ExtentIndex, Layer};

use super::content::Content;
use super::error::ShardError;
use super::evidence::{BlockState, StoredBlock, is_filled_with};
use super::state::ShardState;
use crate::history::DeltaExtent;
use crate::member::{Member, Role};
use crate::membership::ReplicaId;
use crate::peer::{DataOf, Peer, PeerError, UpdateKind};
use crate::range_lock::{LockMode, RangeLock};
use crate::runs::{chunks, group_runs, max_read_blocks};

/// Interval at which a shard with lost blocks looks for changes that may have healed them.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Everything but overwrites that can change whether a block is lost.
#[derive(Debug, PartialEq, Eq)]
struct HealingState {
    in_sync: Vec<ReplicaId>,
    deltas: Vec<Delta>,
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
    /// Counts the blocks that a read could not provide, and returns its error.
    pub(super) fn unrecovered(&self, extent: ExtentIndex, blocks: Vec<u32>) -> ShardError {
        self.group.counters.lost.add(blocks.len() as u64);
        tracing::debug!(shard = %self.id, extent = extent.0, ?blocks, "blocks are corrupt on all replicas");
        ShardError::Unrecovered { shard: self.id, extent, blocks }
    }

    /// Adds blocks to the list.
    pub(super) fn record_lost(self: &Rc<Self>, extent: DeltaExtent, blocks: &[u32]) {
        self.lost.add(extent, blocks);
        self.group.has_listed_loss.set(true);
        if !self.lost.is_watched() {
            self.lost.begin_watch();
            self.world.spawn(Self::watch_lost(Rc::downgrade(self), self.world.clone(), self.healing_state()));
        }
    }

    fn healing_state(&self) -> HealingState {
        HealingState {
            in_sync: self.members.in_sync().iter().map(|member| member.replica).collect(),
            deltas: self.group.history.deltas(),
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
            debug_assert!(shard.lost.is_watched(), "one task watches the lost blocks of a shard");
            shard.lost.retain_layers(|layer| shard.group.history.delta_of(layer).is_some());
            if shard.lost.is_empty() {
                shard.lost.end_watch();
                return;
            }
            let current = shard.healing_state();
            if current != seen {
                seen = current;
                for run in shard.lost.runs() {
                    // A failed replica leads to another change.
                    let _ = Box::pin(shard.recheck(run.layer, run.extent, run.blocks)).await;
                }
            }
        }
    }

    /// Verifies and repairs blocks of the delta of `layer`, and lists those that are lost. They are not an error.
    pub(crate) async fn recheck(
        self: &Rc<Self>,
        layer: Layer,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> Result<(), ShardError> {
        for chunk in chunks(blocks, max_read_blocks::<W>()) {
            self.pace_in_sync(chunk.count()).await;
            match self.verify_blocks(layer, extent, chunk).await {
                Ok(()) | Err(ShardError::Unrecovered { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        self.flush().await
    }

    /// Builds a write of `run` from the bytes and checksum that `block` returns for each index in the extent.
    pub(super) fn write_of<'a>(
        &self,
        run: Blocks,
        block: impl Fn(u32) -> (&'a [u8], Checksum),
    ) -> UpdateKind<DataOf<W>> {
        let mut buffer = self.world.spare_buffer(run.count() as usize);
        let fill = |(index, target): (u32, &mut [u8; BLOCK_BYTES])| {
            let (bytes, checksum) = block(index);
            target.copy_from_slice(bytes);
            checksum
        };
        let checksums = (run.first()..).zip(buffer.as_chunks_mut::<BLOCK_BYTES>().0).map(fill).collect();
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
        let sources = self.inspect_all(self.members.readers(None), lock, extent, run).await;
        let own = self.inspect(member, lock, extent, run).await?;
        let source = |block| most_plausible(sources.iter().map(|source| source.block(block)));
        Ok(self.write_of(run, |block| mark(own.block(block), source(block))))
    }

    fn has_resyncing_member(&self) -> bool {
        self.members.current().iter().any(|member| matches!(member.role(), Role::Returning | Role::Attached))
    }

    /// Makes the lost blocks among `blocks` readable as they are on `from`, or else on the replica that most likely has
    /// the newest data. Returns their number. Fails if one of the replicas `in_sync` cannot be read, or another one is
    /// resyncing, because that replica may have the data.
    pub(crate) async fn accept(
        self: &Rc<Self>,
        layer: Layer,
        index: ExtentIndex,
        blocks: Blocks,
        in_sync: &[ReplicaId],
        from: Option<ReplicaId>,
    ) -> Result<u64, ShardError> {
        let mut accepted = 0;
        for chunk in chunks(blocks, max_read_blocks::<W>()) {
            let lock = self.lock(index, chunk, LockMode::Exclusive).await;
            let Some(extent) = self.in_layer(layer, index) else { break };
            let (mut lock, mut lost) = match self.read_and_repair(lock, extent, chunk, None).await {
                (_, Ok(_)) => continue,
                (lock, Err(ShardError::Unrecovered { blocks, .. })) => (lock, blocks),
                (_, Err(error)) => return Err(error),
            };
            // On read-only devices, the request stays pending until the shard has moved (PROTOCOL S35).
            self.check_writable()?;
            let mut sources = self.inspect_all(self.members.readers(None), &lock, extent, chunk).await;
            let was_read = |id: &ReplicaId| sources.iter().any(|source| source.member.replica == *id);
            if !in_sync.iter().all(was_read) || self.has_resyncing_member() {
                return Err(ShardError::Failed { shard: self.id, cause: PeerError::Detached });
            }
            // The first read may have lacked a replica that has answered now.
            lost.retain(|block| self.is_lost(&sources, extent, *block));
            sources.retain(|source| from.is_none_or(|from| from == source.member.replica));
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

/// Returns whether a block has one of the patterns that devices return for erased or unmapped blocks.
fn looks_erased(block: &[u8]) -> bool {
    is_filled_with(block, 0) || is_filled_with(block, u8::MAX)
}
