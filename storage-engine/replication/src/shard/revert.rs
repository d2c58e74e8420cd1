//! Returns the head to the contents of a snapshot (SNAPSHOTS H10).
//!
//! Only the blocks that have a version above the snapshot's layer can differ from it. Each is read from the snapshot
//! and from the head, and rewritten if the two differ. For example, a revert to `monday`:
//!
//! ```text
//!             block 0   block 1   block 2   block 3
//! head                  b2                  d0            changed above monday: blocks 1 to 3
//! tuesday               b1        c1
//! monday      a0        b0                  d0
//!
//! update                write b0  zero      none
//! ```
//!
//! These are ordinary updates of the head, so later snapshots are unaffected. There is no progress to persist: a new
//! primary starts over, and skips the blocks that are already equal.

use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, Bug, World};
use ashlar_store::lane::{Head, Origin, ReadData};
use ashlar_store::{Blocks, Checksum, Delta, ExtentIndex, Layer};

use super::content::ExtentChecksums;
use super::error::ShardError;
use super::state::ShardState;
use crate::history::DeltaExtent;
use crate::peer::{Peer, Scope, UpdateKind};
use crate::range_lock::LockMode;
use crate::runs::{chunks, group_runs, max_read_blocks, selected_runs};

/// What a revert does with a block.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Keep,
    Zero,
    Write,
}

/// Returns a block of a read, or `None` if it has only zeroes.
fn nonzero_block<B: std::ops::Deref<Target = [u8]>>(data: &ReadData<B>, offset: u32) -> Option<&[u8]> {
    let ReadData::Buffer(buffer) = data else { return None };
    let bytes = buffer.as_chunks::<BLOCK_BYTES>().0.get(offset as usize)?;
    if bytes.iter().all(|byte| *byte == 0) { None } else { Some(bytes) }
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Makes the head read like the snapshot that ended `layer`, durably on all members. No host may write meanwhile.
    pub(crate) async fn revert(self: &Rc<Self>, layer: Layer) -> Result<(), ShardError> {
        assert!(
            self.group.history.reverting_to().is_none() || self.head.scope().is_none(),
            "hosts have no access during a revert"
        );
        let Head::Live(head) = self.group.history.head() else { return Ok(()) };
        let Some(later) = Delta::new(Some(layer), head) else { return Ok(()) };
        let lock = self.watch_lock();
        let changed =
            self.query(async |member| self.inventory(member, &lock, Scope::Delta(later)).await).await?;
        drop(lock);
        for index in changed.extents.iter().map(|extent| extent.index) {
            let lock = self.lock(index, Blocks::ALL, LockMode::Optimistic).await;
            let extent = DeltaExtent { delta: Some(later), index };
            let changes = self.query(async |member| self.checksums(member, &lock, extent).await).await?;
            drop(lock);
            let is_changed = |block| changes[block as usize] != Checksum::UNWRITTEN;
            let runs = selected_runs(Blocks::ALL, is_changed);
            for blocks in runs.into_iter().flat_map(|run| chunks(run, max_read_blocks::<W>())) {
                let cost = self.revert_blocks(layer, head, index, blocks, &changes).await?;
                self.pace_in_sync(cost).await;
                self.pace_reading(cost).await;
                self.pace_replication(cost).await;
            }
        }
        self.settle().await
    }

    /// Reverts blocks that have the checksums `changes` in the head. Returns the cost in blocks.
    async fn revert_blocks(
        self: &Rc<Self>,
        snapshot: Layer,
        head: Layer,
        index: ExtentIndex,
        blocks: Blocks,
        changes: &ExtentChecksums,
    ) -> Result<u32, ShardError> {
        let lock = self.lock(index, blocks, LockMode::Exclusive).await;
        let history = &self.group.history;
        let delta_of = |layer| history.delta_of(layer).ok_or(ShardError::NoHead { shard: self.id });
        let snapshot = delta_of(snapshot)?;
        let head = delta_of(head)?;
        let view = |delta| history.view(self.id.segment.index, delta);
        let (mut lock, wanted) = self.read_view(lock, view(snapshot), index, blocks, None).await;
        let wanted = wanted?;
        let mut current = None;
        if let ReadData::Buffer(_) = wanted {
            let (returned, read) = self.read_view(lock, view(head), index, blocks, None).await;
            // Blocks that the head has lost are simply replaced.
            lock = returned;
            current = read.ok();
        }
        let action = |block: u32| {
            let offset = block - blocks.first();
            match nonzero_block(&wanted, offset) {
                None if changes[block as usize] == Checksum::ZERO => Action::Keep,
                None if self.world.bug(Bug::RevertKeepsNewBlocks) => Action::Keep,
                None => Action::Zero,
                Some(bytes) => {
                    let in_head = current.as_ref().and_then(|data| nonzero_block(data, offset));
                    if in_head == Some(bytes) { Action::Keep } else { Action::Write }
                }
            }
        };
        for (run, action) in group_runs(blocks, blocks.count(), action) {
            let kind = match (action, &wanted) {
                (Action::Keep, _) => continue,
                (Action::Write, ReadData::Buffer(buffer)) => {
                    self.write_update(index, run, self.copy_range(blocks, buffer, run))
                }
                _ => UpdateKind::Zero(run),
            };
            let extent = DeltaExtent { delta: Some(head), index };
            lock = self.replicate_as(Origin::Transfer, lock, extent, kind).await?.lock;
        }
        Ok(if matches!(wanted, ReadData::Buffer(_)) { blocks.count() } else { 1 })
    }
}
