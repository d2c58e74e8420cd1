//! Compares the in-sync replicas with each other (PROTOCOL R27).
//!
//! Checksums show that a block is what its own replica wrote, not that the replicas agree. They can differ if a device
//! has lost a write together with its record, or has returned with older contents. The majority repairs such a block.
//! Without one, nothing tells which version is current, so the block is marked as lost and both versions are kept.

use std::rc::Rc;

use ashlar_io::{Bug, World};
use ashlar_store::lane::ReadData;
use ashlar_store::{Blocks, ExtentIndex, Layer};
use futures_util::future::join_all;

use super::content::Content;
use super::error::ShardError;
use super::evidence::{BlockState, StoredBlock, is_filled_with};
use super::inspection::Inspection;
use super::lost::mark;
use super::state::ShardState;
use crate::history::DeltaExtent;
use crate::member::Member;
use crate::membership::ReplicaId;
use crate::peer::Peer;
use crate::range_lock::{LockMode, RangeLock};
use crate::runs::{chunks, max_read_blocks, selected_runs};

/// The blocks of a range that were valid on several replicas, but different.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Divergence {
    pub(crate) blocks: u64,
    /// Those among them for which there was no majority.
    pub(crate) lost: u64,
}

/// Returns whether two valid blocks of a delta are equivalent in it.
fn agrees(left: &StoredBlock, right: &StoredBlock) -> bool {
    let inherits = |block: &StoredBlock| block.state == BlockState::Valid(Content::Inherited);
    left.bytes == right.bytes && inherits(left) == inherits(right)
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Has all in-sync replicas read blocks of the delta of `layer`. Returns whether all are valid and identical. Only
    /// their digests cross the network, so writes to the blocks wait for one round trip.
    pub(crate) async fn is_identical(
        self: &Rc<Self>,
        layer: Layer,
        index: ExtentIndex,
        blocks: Blocks,
    ) -> bool {
        self.is_identical_without(None, layer, index, blocks).await
    }

    /// Like [`Self::is_identical`], for the in-sync replicas other than `excluded`. False if there is none.
    pub(super) async fn is_identical_without(
        self: &Rc<Self>,
        excluded: Option<ReplicaId>,
        layer: Layer,
        index: ExtentIndex,
        blocks: Blocks,
    ) -> bool {
        let lock = self.lock(index, blocks, LockMode::Shared).await;
        let Some(extent) = self.in_layer(layer, index) else { return true };
        let mut members = self.members.in_sync();
        members.retain(|member| Some(member.replica) != excluded);
        let digests = members
            .iter()
            .map(|member| self.call(member, &lock, member.peer.digest(extent.scope(), index, blocks)));
        let digests: Result<Vec<_>, _> = join_all(digests).await.into_iter().collect();
        if !digests
            .is_ok_and(|digests| !digests.is_empty() && digests.windows(2).all(|pair| pair[0] == pair[1]))
        {
            return false;
        }
        self.lost.remove(extent, blocks);
        true
    }

    /// Returns the chunks in which one replica may inherit a block that another hides. Reads of the delta return zeroes
    /// for both.
    pub(crate) async fn chunks_with_differing_holes(
        self: &Rc<Self>,
        layer: Layer,
        index: ExtentIndex,
    ) -> Vec<Blocks> {
        let lock = self.lock(index, Blocks::ALL, LockMode::Optimistic).await;
        let Some(extent) = self.in_layer(layer, index) else { return Vec::new() };
        if !self.inherits(extent) {
            return Vec::new();
        }
        // For each replica that responds, whether it inherits each block.
        let mut holes = Vec::new();
        for member in self.members.in_sync() {
            if let Ok(checksums) = self.checksums(&member, &lock, extent).await {
                holes.push(checksums.map(|sum| self.content(extent, sum) == Content::Inherited));
            }
        }
        let differs =
            |chunk: &Blocks| holes.iter().any(|other| other[chunk.indices()] != holes[0][chunk.indices()]);
        chunks(Blocks::ALL, max_read_blocks::<W>()).filter(differs).collect()
    }

    /// Finds the blocks of the delta of `layer` that differ between in-sync replicas, and repairs or marks them.
    pub(crate) async fn resolve_divergence(
        self: &Rc<Self>,
        layer: Layer,
        index: ExtentIndex,
        range: Blocks,
    ) -> Result<Divergence, ShardError> {
        let lock = self.lock(index, range, LockMode::Exclusive).await;
        let mut divergence = Divergence::default();
        if self.world.bug(Bug::ScrubSkipsComparison) {
            return Ok(divergence);
        }
        let Some(extent) = self.in_layer(layer, index) else { return Ok(divergence) };
        let replicas = self.inspect_all(self.members.readers(None), &lock, extent, range).await;
        let mut lost = Vec::new();
        for single in range.singles() {
            let block = single.first();
            let valid =
                replicas.iter().filter(|replica| matches!(replica.block(block).state, BlockState::Valid(_)));
            let valid = Vec::from_iter(valid);
            if !self.differ(&valid, &lock, extent, single).await {
                continue;
            }
            divergence.blocks += 1;
            let votes =
                |own: &StoredBlock| valid.iter().filter(|other| agrees(own, other.block(block))).count();
            let majority =
                valid.iter().map(|replica| replica.block(block)).find(|own| 2 * votes(own) > valid.len());
            let Some(majority @ &StoredBlock { state: BlockState::Valid(content), .. }) = majority else {
                lost.push(block);
                continue;
            };
            for replica in valid.iter().filter(|replica| !agrees(majority, replica.block(block))) {
                let write = || self.write_of(single, |_| (&majority.bytes, majority.stored));
                let kind = content.update(single).unwrap_or_else(write);
                self.apply_to_one(&lock, &replica.member, extent, kind).await?;
                self.group.counters.repaired.add(1);
            }
        }
        for run in selected_runs(range, |block| lost.contains(&block)) {
            for replica in &replicas {
                let kind = self.write_of(run, |block| mark(replica.block(block), None));
                self.apply_to_one(&lock, &replica.member, extent, kind).await?;
            }
        }
        if !lost.is_empty() {
            self.record_lost(extent, &lost);
            divergence.lost = lost.len() as u64;
            // Recovery would otherwise find that the data matches its previous checksum, and undo the marks.
            self.settle().await?;
        }
        Ok(divergence)
    }

    /// Returns whether hosts would read different data from the replicas on which `block` is valid.
    async fn differ(
        self: &Rc<Self>,
        valid: &[&Inspection<P>],
        lock: &RangeLock,
        extent: DeltaExtent,
        block: Blocks,
    ) -> bool {
        let blocks = Vec::from_iter(valid.iter().map(|replica| replica.block(block.first())));
        if blocks.windows(2).all(|pair| agrees(pair[0], pair[1])) {
            return false;
        }
        if blocks.windows(2).any(|pair| pair[0].bytes != pair[1].bytes) {
            return true;
        }
        // Each replica reclaims space by itself, and may drop zeroes that hide nothing.
        for replica in valid {
            if self.shows_data(&replica.member, lock, extent, block).await {
                return true;
            }
        }
        false
    }

    /// Returns whether the view that ends with the extent's delta has anything but zeroes in `block`.
    async fn shows_data(
        self: &Rc<Self>,
        member: &Member<P>,
        lock: &RangeLock,
        extent: DeltaExtent,
        block: Blocks,
    ) -> bool {
        let Some(delta) = extent.delta else { return false };
        let view = self.group.history.view(self.id.segment.index, delta);
        let read = self.read_from(member, lock, view, extent.index, block).await;
        matches!(read, Ok(ReadData::Buffer(data)) if !is_filled_with(&data, 0))
    }
}
