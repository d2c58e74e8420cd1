//! Read repair for a view, whose blocks come from several deltas and volumes (SNAPSHOTS H9).
//!
//! Each damaged delta of the volume is repaired by itself (`repair`), and the view is then read again. Corruption in an
//! ancestor is only recorded, because this primary does not order the ancestor's I/O.

use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, World};
use ashlar_store::lane::ReadData;
use ashlar_store::{Blocks, Delta, ExtentIndex};

use super::error::ShardError;
use super::state::ShardState;
use crate::history::{CorruptAncestor, DeltaExtent};
use crate::member::Member;
use crate::peer::{Peer, PeerError, Scope};
use crate::range_lock::RangeLock;

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Like [`Self::read_and_repair`], for what hosts see.
    pub(super) async fn read_head(
        self: &Rc<Self>,
        lock: RangeLock,
        index: ExtentIndex,
        blocks: Blocks,
        first: Option<Rc<Member<P>>>,
    ) -> (RangeLock, Result<ReadData<W::Buffer>, ShardError>) {
        let (lock, data) = match self.head.scope() {
            Some(Scope::Plain) => {
                self.read_delta(lock, DeltaExtent { delta: None, index }, blocks, first).await
            }
            Some(scope) => Box::pin(self.read_view(lock, scope, index, blocks, first)).await,
            None => (lock, Err(ShardError::NoHead { shard: self.id })),
        };
        if data.is_ok() {
            self.damage.mark_seen(index, blocks);
        }
        (lock, data)
    }

    /// Like [`Self::read_and_repair`], and looks for more damage on `failed`.
    async fn read_delta(
        self: &Rc<Self>,
        lock: RangeLock,
        extent: DeltaExtent,
        blocks: Blocks,
        failed: Option<Rc<Member<P>>>,
    ) -> (RangeLock, Result<ReadData<W::Buffer>, ShardError>) {
        let (lock, data) = self.read_and_repair(lock, extent, blocks, failed.clone()).await;
        if let Some(failed) = failed
            && failed.failure.borrow().is_none()
            && data.is_ok()
        {
            self.find_lost_checksums(&failed, &lock, extent).await;
        }
        (lock, data)
    }

    /// Like [`Self::read_and_repair`], for a view.
    pub(crate) async fn read_view(
        self: &Rc<Self>,
        mut lock: RangeLock,
        view: Scope,
        index: ExtentIndex,
        blocks: Blocks,
        first: Option<Rc<Member<P>>>,
    ) -> (RangeLock, Result<ReadData<W::Buffer>, ShardError>) {
        if let Err(error) = self.check_size(blocks) {
            return (lock, Err(error));
        }
        let mut corrupt = Vec::new();
        // Set once the repair of a delta has counted lost blocks.
        let mut is_loss_counted = false;
        let mut cause = PeerError::Detached;
        for member in self.members.readers(first) {
            let mut repaired = Vec::new();
            cause = loop {
                let error = match self.read_with_retry(&member, &lock, view.clone(), index, blocks).await {
                    Ok(data) => return (lock, Ok(data)),
                    Err(error) => error,
                };
                let mut deltas = self.damaged_deltas(&view, index, &error);
                deltas.retain(|delta| !repaired.contains(delta));
                if deltas.is_empty() {
                    break error;
                }
                for delta in deltas {
                    let extent = DeltaExtent { delta: Some(delta), index };
                    let first = Some(Rc::clone(&member));
                    let (returned, outcome) = self.read_delta(lock, extent, blocks, first).await;
                    is_loss_counted |= matches!(outcome, Err(ShardError::Unrecovered { .. }));
                    lock = returned;
                    repaired.push(delta);
                }
            };
            match cause.bad_blocks(blocks) {
                Some(_) => corrupt.push(member),
                None => self.member_failed(&member, cause.clone()),
            }
        }
        if corrupt.is_empty() {
            return (lock, Err(self.no_replica_error(cause)));
        }
        let (buffer, lost) = self.assemble(&lock, &view, index, blocks, &corrupt).await;
        if lost.is_empty() {
            return (lock, Ok(ReadData::Buffer(buffer)));
        }
        let error = if is_loss_counted {
            ShardError::Unrecovered { shard: self.id, extent: index, blocks: lost }
        } else {
            self.unrecovered(index, lost)
        };
        (lock, Err(error))
    }

    /// Returns the volume's own deltas that may have caused `error`, and records corruption of an ancestor.
    fn damaged_deltas(&self, view: &Scope, extent: ExtentIndex, error: &PeerError) -> Vec<Delta> {
        let history = &self.group.history;
        let segment = self.id.segment;
        let Some(own) = view.delta() else { return Vec::new() };
        match *error {
            PeerError::Mismatch { .. } => vec![own],
            PeerError::InheritedMismatch { volume, layer, .. } if volume == segment.volume => {
                history.delta_of(layer.min(own.last())).into_iter().collect()
            }
            PeerError::InheritedMismatch { volume, .. } => {
                history.record_corrupt_ancestor(CorruptAncestor { volume, segment: segment.index, extent });
                Vec::new()
            }
            // The error does not say where the bad sector is.
            PeerError::Device { .. } => {
                for ancestor in history.ancestry.borrow().get(&segment.index).into_iter().flatten() {
                    let volume = ancestor.volume;
                    history.record_corrupt_ancestor(CorruptAncestor {
                        volume,
                        segment: segment.index,
                        extent,
                    });
                }
                history.deltas()
            }
            _ => Vec::new(),
        }
    }

    /// Reads each block from any of `members` that has it. Returns the data and the blocks that none has.
    async fn assemble(
        self: &Rc<Self>,
        lock: &RangeLock,
        view: &Scope,
        index: ExtentIndex,
        blocks: Blocks,
        members: &[Rc<Member<P>>],
    ) -> (W::Buffer, Vec<u32>) {
        let mut buffer = self.world.spare_buffer(blocks.count() as usize);
        let mut lost = Vec::new();
        'blocks: for (block, bytes) in blocks.singles().zip(buffer.as_chunks_mut::<BLOCK_BYTES>().0) {
            for member in members {
                match self.read_from(member, lock, view.clone(), index, block).await {
                    Ok(ReadData::Zeroes) => bytes.fill(0),
                    Ok(ReadData::Buffer(data)) => bytes.copy_from_slice(&data),
                    Err(_) => continue,
                }
                continue 'blocks;
            }
            lost.push(block.first());
        }
        (buffer, lost)
    }
}
