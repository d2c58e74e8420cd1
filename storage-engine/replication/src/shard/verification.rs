//! Verifies blocks on all in-sync replicas, and repairs those that are corrupt or differ (PROTOCOL S23, R27).

use std::rc::Rc;

use ashlar_io::World;
use ashlar_store::qos::Urgency;
use ashlar_store::{Blocks, Checksum, EXTENT_BLOCKS, ExtentIndex, Layer};

use super::error::ShardError;
use super::state::{Shard, ShardState};
use crate::membership::ReplicaId;
use crate::peer::{Peer, PeerError};
use crate::range_lock::LockMode;
use crate::runs::{chunks, group_runs, max_read_blocks};

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Verifies and repairs blocks in the delta of `layer` on all in-sync replicas.
    pub(super) async fn verify_blocks(
        self: &Rc<Self>,
        layer: Layer,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> Result<(), ShardError> {
        for member in self.members.in_sync() {
            // A repair that fails has tried all replicas, and has repaired what it could on each.
            self.verify_replica(member, layer, extent, blocks).await.result?;
        }
        Ok(())
    }

    /// Returns the chunks of an extent in which the delta of `layer` has data on some replica. Most deltas are sparse.
    pub(crate) async fn chunks_to_verify(self: &Rc<Self>, layer: Layer, index: ExtentIndex) -> Vec<Blocks> {
        let mut remaining = Vec::from_iter(chunks(Blocks::ALL, max_read_blocks::<W>()));
        if self.is_plain() {
            return remaining;
        }
        let lock = self.lock(index, Blocks::ALL, LockMode::Optimistic).await;
        let mut selected = Vec::new();
        let Some(extent) = self.in_layer(layer, index) else { return selected };
        for member in self.members.in_sync() {
            let checksums = self.checksums(&member, &lock, extent).await.ok();
            selected.extend(remaining.extract_if(.., |chunk| {
                checksums.as_ref().is_none_or(|all| all[chunk.indices()].iter().any(|sum| sum.has_data()))
            }));
        }
        selected
    }

    /// Repairs the blocks that have lost their checksums on one in-sync replica, and have no data on another. Most
    /// uncertain blocks are such holes, and each repair waits for a flush, so this handles whole runs without reading.
    /// What fails here is left to the verification.
    async fn restore_holes(self: &Rc<Self>, layer: Layer, index: ExtentIndex) {
        for member in self.members.in_sync() {
            // One block stands for the checksums and the records.
            self.pace(&member, 1, Urgency::Maintenance).await;
            let lock = self.lock(index, Blocks::ALL, LockMode::Exclusive).await;
            let Some(extent) = self.in_layer(layer, index) else { return };
            let Ok(own) = self.checksums(&member, &lock, extent).await else { continue };
            if !own.contains(&Checksum::LOST) {
                continue;
            }
            let contents = self.contents(&lock, extent).await;
            let content_if_lost = |block: u32| {
                if own[block as usize] == Checksum::LOST { contents[block as usize] } else { None }
            };
            for (run, content) in group_runs(Blocks::ALL, EXTENT_BLOCKS, content_if_lost) {
                if let Some(kind) = content.and_then(|content| content.update(run))
                    && self.apply_to_one(&lock, &member, extent, kind).await.is_err()
                {
                    break;
                }
            }
        }
    }

    /// See [`Shard::verify`].
    pub(super) async fn verify(self: &Rc<Self>, extent: ExtentIndex) -> Result<(), ShardError> {
        let mut outcome = Ok(());
        for layer in self.views() {
            self.restore_holes(layer, extent).await;
            for chunk in self.chunks_to_verify(layer, extent).await {
                self.pace_in_sync(chunk.count()).await;
                if self.is_identical(layer, extent, chunk).await {
                    continue;
                }
                match self.verify_blocks(layer, extent, chunk).await {
                    Ok(()) => {}
                    Err(lost @ ShardError::Unrecovered { .. }) => outcome = Err(lost),
                    Err(error) => return Err(error),
                }
                if self.members.in_sync().len() > 1 && !self.is_identical(layer, extent, chunk).await {
                    self.resolve_divergence(layer, extent, chunk).await?;
                }
            }
        }
        self.flush().await?;
        outcome
    }

    /// Makes sure that each in-sync replica other than `leaving` has every block of an extent (PROTOCOL R41). They are
    /// compared with `leaving` and repaired from it, if that is in sync. Stops at the first block that is lost.
    pub(crate) async fn verify_without(
        self: &Rc<Self>,
        leaving: ReplicaId,
        extent: ExtentIndex,
    ) -> Result<(), ShardError> {
        for layer in self.views() {
            if self.damage.is_uncertain(extent) {
                self.restore_holes(layer, extent).await;
            }
            let holes = self.chunks_with_differing_holes(layer, extent).await;
            let mut chunks = self.chunks_to_verify(layer, extent).await;
            chunks.retain(|chunk| !holes.contains(chunk));
            for &chunk in chunks.iter().chain(&holes) {
                for member in self.members.in_sync() {
                    self.pace(&member, chunk.count(), Urgency::Resync).await;
                }
                if !holes.contains(&chunk) && self.is_identical(layer, extent, chunk).await {
                    continue;
                }
                self.verify_blocks(layer, extent, chunk).await?;
                self.resolve_divergence(layer, extent, chunk).await?;
                // Both pass over a replica that fails. `leaving` need not be repaired, and may take no writes.
                if !self.is_identical_without(Some(leaving), layer, extent, chunk).await {
                    return Err(ShardError::Failed { shard: self.id, cause: PeerError::Detached });
                }
            }
        }
        Ok(())
    }

    /// Has each in-sync replica other than `leaving` verify its metadata, and make all repairs durable.
    pub(crate) async fn finish_verification(self: &Rc<Self>, leaving: ReplicaId) -> Result<(), ShardError> {
        self.flush().await?;
        for member in self.members.in_sync().iter().filter(|member| member.replica != leaving) {
            let lock = self.watch_lock();
            if let Err(cause) = self.call(member, &lock, member.peer.scrub_metadata()).await {
                // In an idle shard, no other request would have the replica reopened, and every retry would fail too.
                self.member_failed(member, cause.clone());
                return Err(ShardError::Failed { shard: self.id, cause });
            }
        }
        self.check_primary()
    }
}

impl<W: World, P: Peer<W>> Shard<W, P> {
    /// Verifies and compares an extent in all deltas on all in-sync replicas, and durably repairs it.
    ///
    /// # Errors
    /// Fails if the last replica has failed or the shard is demoted, or after all other repairs if a block is valid on
    /// no replica.
    pub async fn verify(&self, extent: ExtentIndex) -> Result<(), ShardError> {
        self.0.verify(extent).await
    }
}
