//! Suspect blocks, which may differ between replicas after a crash without any journal record (PROTOCOL S2).
//!
//! One replica may hold an unjournaled write while another holds the previous data. Either is valid until a host reads
//! the block; after that the value must not change, whichever replica fails next. The first read therefore makes the
//! replicas durably identical before it completes. A background scan handles the remaining blocks.
//!
//! Only the delta that was the head's when the volume opened can have such blocks (SNAPSHOTS H3).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_io::{Bug, World};
use ashlar_store::{Blocks, Checksum, Delta, ExtentIndex, Layer};

use crate::block_set::BlockSet;
use crate::peer::{Peer, ReplicaReport};
use crate::range_lock::LockMode;
use crate::runs::{chunks, max_read_blocks};
use crate::shard::{Shard, ShardError, ShardState};

/// The verified blocks of an extent. `None` until the first is verified, because a crash can leave millions
/// of extents suspect.
type Verified = Option<BlockSet>;

/// The blocks of a delta that a verification reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Coverage {
    /// Those with data, which are the only ones that can be corrupt.
    Data,
    /// The rest of the home too, which the store requires before it clears the suspect flag.
    Home,
}

/// Suspect blocks that have not been verified since the shard opened, by extent.
#[derive(Debug, Default)]
pub(crate) struct Suspects(RefCell<BTreeMap<ExtentIndex, Verified>>);

impl Suspects {
    /// Marks all blocks of the suspect extents in `report` as unverified.
    pub(crate) fn add(&self, report: &ReplicaReport) {
        let suspects = report.extents.iter().filter(|extent| extent.suspect);
        self.0.borrow_mut().extend(suspects.map(|extent| (extent.index, None)));
    }

    fn extents(&self) -> Vec<ExtentIndex> {
        self.0.borrow().keys().copied().collect()
    }

    #[inline]
    pub(super) fn contains(&self, extent: ExtentIndex, blocks: Blocks) -> bool {
        let suspects = self.0.borrow();
        let Some(verified) = suspects.get(&extent) else { return false };
        verified.as_ref().is_none_or(|bits| blocks.indices().any(|block| !bits.contains(block as u32)))
    }

    fn mark_verified(&self, extent: ExtentIndex, blocks: Blocks) {
        let mut suspects = self.0.borrow_mut();
        let Some(bits) = suspects.get_mut(&extent).map(Option::get_or_insert_default) else { return };
        bits.add(blocks);
        if bits.is_all() {
            suspects.remove(&extent);
        }
    }
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Makes suspect blocks identical on all replicas before their content is exposed. Errors are left for the caller's
    /// own read to report.
    pub(super) async fn resolve_suspects(self: &Rc<Self>, extent: ExtentIndex, blocks: Blocks) {
        if self.suspects.contains(extent, blocks) && !self.world.bug(Bug::ReadSuspectFromOneReplica) {
            let _reported_by_read = self.verify_blocks(self.group.history.opened_in, extent, blocks).await;
        }
    }

    /// Returns whether `layer` is in the delta that may have suspect blocks.
    pub(super) fn may_be_suspect(&self, layer: Layer) -> bool {
        let history = &self.group.history;
        history.delta_of(layer) == history.delta_of(history.opened_in)
    }

    /// Verifies and repairs blocks in the delta of `layer` on all in-sync replicas.
    pub(super) async fn verify_blocks(
        self: &Rc<Self>,
        layer: Layer,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> Result<(), ShardError> {
        // Continue after an error, so that the recoverable blocks are repaired on every replica.
        let mut outcome = Ok(());
        let resolves_suspects = self.may_be_suspect(layer);
        for member in self.in_sync() {
            outcome = self.verify_replica(member, layer, extent, blocks).await.result.and(outcome);
        }
        outcome?;
        self.flush_repairs().await?;
        if resolves_suspects {
            self.suspects.mark_verified(extent, blocks);
        }
        Ok(())
    }

    /// Returns the chunks of an extent that must be read to verify the delta of `layer`. Most deltas are sparse.
    pub(crate) async fn chunks_to_verify(
        self: &Rc<Self>,
        layer: Layer,
        index: ExtentIndex,
        coverage: Coverage,
    ) -> Vec<Blocks> {
        let mut remaining = Vec::from_iter(chunks(Blocks::ALL, max_read_blocks::<W>()));
        if self.is_plain() {
            return remaining;
        }
        let lock = self.lock(index, Blocks::ALL, LockMode::Optimistic).await;
        let mut selected = Vec::new();
        let Some(extent) = self.in_layer(layer, index) else { return selected };
        for member in self.in_sync() {
            let checksums = self.checksums(&member, &lock, extent).await.ok();
            let has_home = coverage == Coverage::Home
                && extent.delta.is_some_and(Delta::is_base)
                && checksums.as_ref().is_some_and(|all| all.iter().any(|sum| *sum != Checksum::UNWRITTEN));
            selected.extend(remaining.extract_if(.., |chunk| {
                has_home
                    || checksums
                        .as_ref()
                        .is_none_or(|all| all[chunk.indices()].iter().any(|sum| sum.has_data()))
            }));
        }
        selected
    }

    /// Verifies an extent in the delta of `layer`. A failed replica takes precedence over lost blocks in the result.
    async fn verify_delta(
        self: &Rc<Self>,
        layer: Layer,
        extent: ExtentIndex,
        coverage: Coverage,
    ) -> Result<(), ShardError> {
        let mut outcome = Ok(());
        let resolves_suspects = self.may_be_suspect(layer);
        for chunk in self.chunks_to_verify(layer, extent, coverage).await {
            self.pace_in_sync(chunk.count()).await;
            let verified = self.verify_blocks(layer, extent, chunk).await;
            if matches!(outcome, Ok(()) | Err(ShardError::Unrecovered { .. })) {
                outcome = verified.and(outcome);
            }
        }
        if resolves_suspects && outcome.is_ok() {
            self.suspects.mark_verified(extent, Blocks::ALL);
        }
        outcome
    }

    pub(super) async fn verify(self: &Rc<Self>, extent: ExtentIndex) -> Result<(), ShardError> {
        let mut outcome = Ok(());
        for layer in self.views() {
            outcome = self.verify_delta(layer, extent, Coverage::Home).await.and(outcome);
        }
        outcome
    }

    /// Resolves all suspect blocks. Lost blocks are counted, and are not an error.
    pub(crate) async fn verify_suspects(self: &Rc<Self>) -> Result<(), ShardError> {
        for extent in self.suspects.extents() {
            match self.verify_delta(self.group.history.opened_in, extent, Coverage::Data).await {
                Ok(()) | Err(ShardError::Unrecovered { .. }) => self.world.yield_now().await,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl<W: World, P: Peer<W>> Shard<W, P> {
    /// Returns the extents that may still differ between replicas after a crash, including those that are in packs.
    pub fn suspects(&self) -> Vec<ExtentIndex> {
        self.0.suspects.extents()
    }

    /// Verifies and repairs an extent in all deltas on all in-sync replicas, for example after a crash left it suspect.
    /// Returns an error if some blocks could not be repaired.
    pub async fn verify(&self, extent: ExtentIndex) -> Result<(), ShardError> {
        self.0.verify(extent).await
    }
}
