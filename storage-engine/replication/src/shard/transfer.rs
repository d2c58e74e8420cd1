//! The reads and writes of imports and restores, which are background I/O on every replica (PROTOCOL Q3).
//!
//! Each first reserves time on the devices. It then bypasses their queues, because a throttle that counted it as host
//! I/O would slow it down in favor of itself.

use ashlar_io::{Bug, World};
use ashlar_store::lane::{Origin, ReadData};
use ashlar_store::qos::Urgency;
use ashlar_store::{Blocks, ExtentIndex};
use futures_util::future::join_all;

use super::error::ShardError;
use super::state::Shard;
use crate::peer::{DataOf, Peer};
use crate::range_lock::LockMode;
use crate::runs::{chunks, max_read_blocks};

impl<W: World, P: Peer<W>> Shard<W, P> {
    /// Waits until all replicas that receive writes have time for `blocks` blocks.
    async fn pace_update(&self, blocks: u32) {
        let shard = &self.0;
        if shard.world.bug(Bug::UnpacedTransfer) {
            return;
        }
        let members = shard.members.all();
        let writable = members.iter().filter(|member| member.role().receives_writes());
        join_all(writable.map(|member| shard.pace(member, blocks, Urgency::Maintenance))).await;
    }

    /// Like [`Self::read`], as background I/O.
    pub async fn read_in_background(
        &self,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> Result<ReadData<W::Buffer>, ShardError> {
        let shard = &self.0;
        shard.check_size(blocks)?;
        self.pace_transfer(blocks).await;
        let lock = shard.lock(extent, blocks, LockMode::Exclusive).await;
        let (lock, data) = shard.read_head(lock, extent, blocks, None).await;
        drop(lock);
        shard.ensure_leases().await?;
        data
    }

    /// Like [`Self::write`], as background I/O.
    pub async fn write_in_background(
        &self,
        extent: ExtentIndex,
        blocks: Blocks,
        data: DataOf<W>,
    ) -> Result<(), ShardError> {
        let shard = &self.0;
        self.pace_update(blocks.count()).await;
        shard.pace_replication(blocks.count()).await;
        let lock = shard.lock(extent, blocks, LockMode::Exclusive).await;
        let head = shard.writable_head(extent).await?;
        let kind = shard.write_update(extent, blocks, data);
        shard.replicate_as(Origin::Transfer, lock, head, kind).await.map(drop)
    }

    /// Returns whether the head is known to have no data in `blocks`. Reads at most one buffer of data.
    async fn is_hole(&self, extent: ExtentIndex, blocks: Blocks) -> bool {
        for chunk in chunks(blocks, max_read_blocks::<W>()) {
            let lock = self.0.lock(extent, chunk, LockMode::Exclusive).await;
            let (_lock, data) = self.0.read_head(lock, extent, chunk, None).await;
            if !matches!(data, Ok(ReadData::Zeroes)) {
                return false;
            }
        }
        true
    }

    /// Like [`Self::clear`], as background I/O. Leaves holes alone, because zeroes take a cell above a snapshot.
    pub async fn clear_in_background(&self, extent: ExtentIndex, blocks: Blocks) -> Result<(), ShardError> {
        // One block stands for the record. An unallocated extent gets none.
        if self.0.present.contains(extent) {
            self.pace_update(1).await;
            if !self.0.is_plain() && self.is_hole(extent, blocks).await {
                return self.0.ensure_leases().await;
            }
        }
        self.clear_as(Origin::Transfer, extent, blocks).await
    }
}
