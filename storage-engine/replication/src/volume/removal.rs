//! Verifies the replicas that remain before one is given up (PROTOCOL R41).

use std::collections::BTreeSet;
use std::rc::Rc;

use ashlar_io::{Bug, SegmentIndex, World};
use ashlar_store::{ExtentIndex, ShardIndex};
use futures_util::future::join_all;

use super::{CONCURRENT_SHARDS, Segment, Volume, VolumeError};
use crate::in_sync_set::FailureSink;
use crate::membership::{InSyncSet, Membership, ReplicaId};
use crate::peer::{Peer, PeerError};
use crate::shard::{ShardError, ShardState};

/// The data that a segment is about to lose.
#[derive(Debug, Clone)]
pub struct PlannedRemoval {
    pub segment: SegmentIndex,
    /// The committed in-sync set. The verification holds only for its epoch.
    pub set: InSyncSet,
    pub replica: ReplicaId,
    pub shards: BTreeSet<ShardIndex>,
}

impl<W: World, P: Peer<W>, M: Membership> Volume<W, P, M> {
    /// Verifies and durably repairs this core's part of a removal on the in-sync replicas that remain. Returns whether
    /// this core has a part. None has one in an unwritten segment.
    ///
    /// # Errors
    /// Fails if a block is lost, one of those replicas has failed, or the in-sync set has changed.
    pub async fn verify_removal(&self, removal: &PlannedRemoval) -> Result<bool, VolumeError> {
        let Some(segment) = self.segment(removal.segment) else { return Ok(false) };
        // The agent can learn of an addition before this core does.
        segment.members.apply_set(removal.set.clone());
        let shards = Vec::from_iter(removal.shards.iter().filter_map(|index| segment.shards.get(index)));
        for batch in shards.chunks(CONCURRENT_SHARDS) {
            // No task is canceled, because its repairs must complete under their locks.
            for outcome in
                join_all(batch.iter().map(|shard| self.verify_shard(segment, &shard.0, removal))).await
            {
                outcome?;
            }
        }
        Ok(!shards.is_empty())
    }

    async fn verify_shard(
        &self,
        segment: &Segment<W, P, M>,
        shard: &Rc<ShardState<W, P>>,
        removal: &PlannedRemoval,
    ) -> Result<(), ShardError> {
        for extent in (0..self.layout.extents(removal.segment)).map(ExtentIndex) {
            let may_have_data = shard.present.contains(extent) || shard.damage.is_uncertain(extent);
            if shard.owns(extent) && may_have_data && !self.world.bug(Bug::ConfirmWithoutReading) {
                check_progress(segment, shard, removal)?;
                shard.verify_without(removal.replica, extent).await?;
            }
        }
        shard.finish_verification(removal.replica).await?;
        check_progress(segment, shard, removal)
    }
}

/// Fails unless the verification of a shard can still succeed.
fn check_progress<W: World, P: Peer<W>, M: Membership>(
    segment: &Segment<W, P, M>,
    shard: &ShardState<W, P>,
    removal: &PlannedRemoval,
) -> Result<(), ShardError> {
    if let Some(run) = shard.lost.runs().first() {
        let blocks = Vec::from_iter(run.blocks.first()..run.blocks.end());
        return Err(ShardError::Unrecovered { shard: shard.id, extent: run.extent, blocks });
    }
    let members = BTreeSet::from_iter(shard.members.in_sync().iter().map(|member| member.replica));
    if segment.members.set().epoch != removal.set.epoch
        || members != BTreeSet::from_iter(removal.set.members.iter().copied())
    {
        return Err(ShardError::Failed { shard: shard.id, cause: PeerError::Detached });
    }
    Ok(())
}
