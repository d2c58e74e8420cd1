//! Suspect blocks, which may differ between replicas after a crash without any journal record (PROTOCOL S2).
//!
//! One replica may hold an unjournaled write while another holds the previous data. Either is valid until a host reads
//! the block; after that the value must not change, whichever replica fails next. The first read therefore makes the
//! replicas durably identical before it completes. A background scan handles the remaining blocks.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_io::{Bug, World};
use ashlar_store::{Blocks, EXTENT_BLOCKS};

use crate::digest::{chunks, max_read_blocks};
use crate::peer::{Peer, ReplicaReport};
use crate::shard::{Shard, ShardError, ShardState};

/// One bit for each verified block of an extent. `None` until the first is verified, because a crash can leave millions
/// of extents suspect.
type Verified = Option<Box<[u64; EXTENT_BLOCKS as usize / 64]>>;

/// Suspect blocks that have not been verified since the shard opened, by extent.
#[derive(Debug, Default)]
pub(crate) struct Suspects(RefCell<BTreeMap<u32, Verified>>);

impl Suspects {
    /// Marks all blocks of the suspect extents in `report` as unverified.
    pub(crate) fn add(&self, report: &ReplicaReport) {
        let suspects = report.extents.iter().filter(|extent| extent.suspect);
        self.0.borrow_mut().extend(suspects.map(|extent| (extent.index, None)));
    }

    #[inline]
    pub(super) fn contains(&self, extent: u32, blocks: Blocks) -> bool {
        let suspects = self.0.borrow();
        let Some(verified) = suspects.get(&extent) else { return false };
        verified
            .as_ref()
            .is_none_or(|bits| blocks.indices().any(|block| bits[block / 64] & 1 << (block % 64) == 0))
    }

    fn mark_verified(&self, extent: u32, blocks: Blocks) {
        let mut suspects = self.0.borrow_mut();
        let Some(bits) = suspects.get_mut(&extent).map(Option::get_or_insert_default) else { return };
        blocks.indices().for_each(|block| bits[block / 64] |= 1 << (block % 64));
        if bits.iter().all(|word| *word == u64::MAX) {
            suspects.remove(&extent);
        }
    }
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Makes suspect blocks identical on all replicas before their content is exposed. Errors are left for the caller's
    /// own read to report.
    pub(super) async fn resolve_suspects(self: &Rc<Self>, extent: u32, blocks: Blocks) {
        if self.suspects.contains(extent, blocks) && !self.world.bug(Bug::ReadSuspectFromOneReplica) {
            let _reported_by_read = self.verify_blocks(extent, blocks).await;
        }
    }

    async fn verify_blocks(self: &Rc<Self>, extent: u32, blocks: Blocks) -> Result<(), ShardError> {
        // Continue after an error, so that the recoverable blocks are repaired on every replica.
        let mut outcome = Ok(());
        for member in self.in_sync() {
            outcome = self.verify_replica(member, extent, blocks).await.1.and(outcome);
        }
        outcome?;
        self.flush_repairs().await?;
        self.suspects.mark_verified(extent, blocks);
        Ok(())
    }

    pub(super) async fn verify(self: &Rc<Self>, extent: u32) -> Result<(), ShardError> {
        let mut outcome = Ok(());
        for chunk in chunks(Blocks::ALL, max_read_blocks::<W>()) {
            for member in self.in_sync() {
                self.pace(&member, chunk.count()).await;
            }
            outcome = self.verify_blocks(extent, chunk).await.and(outcome);
        }
        outcome
    }
}

impl<W: World, P: Peer<W>> Shard<W, P> {
    /// Verifies and repairs an extent on all in-sync replicas, for example after a crash left it suspect. Returns the
    /// last error if some blocks could not be repaired.
    pub async fn verify(&self, extent: u32) -> Result<(), ShardError> {
        self.0.verify(extent).await
    }
}
