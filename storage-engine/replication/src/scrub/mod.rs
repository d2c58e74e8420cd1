//! Scrub: verifies every block on every in-sync replica in the background, and repairs corruption while a valid replica
//! still exists (design D4, PROTOCOL S8). It also compares the replicas with each other (PROTOCOL R27).
//!
//! Every core scans its shards in volume address order. The minimum position across cores is therefore the volume's
//! progress, and remains valid if the node restarts with a different core count.

use std::cell::Cell;
use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, World};
use ashlar_store::qos::{TokenBucket, Urgency};
use ashlar_store::{Blocks, ExtentIndex, Layer};

use crate::peer::Peer;
use crate::shard::{Shard, ShardError, ShardState};
use crate::status::Counter;
pub use crate::status::{Position, ScrubStatus};

/// Number of extents visited between yields, so that skipping unallocated extents does not starve other tasks.
const EXTENTS_PER_YIELD: u32 = 1024;

/// How a scrub pass on one core has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScrubOutcome {
    Finished,
    /// [`crate::Volume::stop_scrub`] has ended the pass, which can resume at this position.
    Stopped(Position),
}

/// Scrub state of one volume on one core.
#[derive(Debug)]
pub(crate) struct Scrub<W> {
    world: W,
    position: Cell<Option<Position>>,
    pub(crate) is_stopping: Cell<bool>,
    verified: Counter,
    bad: Counter,
    divergent: Counter,
    lost: Counter,
    unread: Counter,
}

/// A running scrub pass.
pub(crate) struct Pass<'a, W> {
    scrub: &'a Scrub<W>,
    visited: Cell<u32>,
}

impl<W: World> Scrub<W> {
    pub(crate) fn new(world: W) -> Self {
        Self {
            world,
            position: Cell::default(),
            is_stopping: Cell::default(),
            verified: Counter::default(),
            bad: Counter::default(),
            divergent: Counter::default(),
            lost: Counter::default(),
            unread: Counter::default(),
        }
    }

    pub(crate) fn status(&self) -> ScrubStatus {
        ScrubStatus {
            position: self.position.get(),
            verified_bytes: self.verified.get(),
            bad_blocks: self.bad.get(),
            divergent_blocks: self.divergent.get(),
            lost_blocks: self.lost.get(),
            unread_blocks: self.unread.get(),
        }
    }

    pub(crate) fn begin(&self, from: Position) -> Pass<'_, W> {
        self.position.set(Some(from));
        self.is_stopping.set(false);
        Pass { scrub: self, visited: Cell::new(0) }
    }

    /// Verifies and repairs the metadata of a shard on all in-sync replicas (PROTOCOL S33).
    pub(crate) async fn metadata<P: Peer<W>>(&self, shard: &Shard<W, P>) {
        let shard = &shard.0;
        for member in shard.members.in_sync() {
            shard.pace(&member, 1, Urgency::Maintenance).await;
            let lock = shard.watch_lock();
            match shard.call(&member, &lock, member.peer.scrub_metadata()).await {
                Ok(corrupt) => self.bad.add(corrupt.min(u32::MAX.into())),
                Err(_) => self.unread.add(1),
            }
        }
    }

    /// Verifies an extent in all deltas on all in-sync replicas. Inherited data is left to the ancestor's scrub.
    pub(crate) async fn extent<P: Peer<W>>(
        &self,
        shard: &Shard<W, P>,
        extent: ExtentIndex,
        limit: &TokenBucket,
    ) {
        debug_assert!(shard.0.owns(extent), "an extent is scrubbed by the shard that orders its writes");
        if shard.0.present.contains(extent) {
            for layer in shard.0.views() {
                self.delta(shard, layer, extent, limit).await;
            }
        }
    }

    async fn delta<P: Peer<W>>(
        &self,
        shard: &Shard<W, P>,
        layer: Layer,
        extent: ExtentIndex,
        limit: &TokenBucket,
    ) {
        let shard = &shard.0;
        let holes = shard.chunks_with_differing_holes(layer, extent).await;
        let mut chunks = shard.chunks_to_verify(layer, extent).await;
        chunks.retain(|chunk| !holes.contains(chunk));
        for &chunk in chunks.iter().chain(&holes) {
            let bytes = u64::from(chunk.count()) * BLOCK_BYTES as u64;
            for member in shard.members.in_sync() {
                // The extent has been freed.
                if !shard.present.contains(extent) {
                    return;
                }
                limit.acquire(&self.world, bytes).await;
                shard.pace(&member, chunk.count(), Urgency::Maintenance).await;
                self.verified.add(bytes);
            }
            if holes.contains(&chunk) || !shard.is_identical(layer, extent, chunk).await {
                self.repair(shard, layer, extent, chunk).await;
            }
        }
    }

    /// Repairs blocks that are corrupt on some replica or differ between replicas.
    async fn repair<P: Peer<W>>(
        &self,
        shard: &Rc<ShardState<W, P>>,
        layer: Layer,
        extent: ExtentIndex,
        chunk: Blocks,
    ) {
        for member in shard.members.in_sync() {
            let verification = shard.verify_replica(member, layer, extent, chunk).await;
            self.bad.add(verification.bad_blocks);
            match verification.result {
                Ok(()) => continue,
                Err(ShardError::Unrecovered { blocks, .. }) => self.lost.add(blocks.len() as u64),
                Err(_) => {
                    self.unread.add(u64::from(chunk.count()));
                    return;
                }
            }
            // The failed repair has already read all replicas.
            break;
        }
        match shard.resolve_divergence(layer, extent, chunk).await {
            Ok(divergence) => {
                debug_assert!(divergence.lost <= divergence.blocks, "only divergent blocks lack a majority");
                self.divergent.add(divergence.blocks);
                self.lost.add(divergence.lost);
            }
            Err(_) => self.unread.add(u64::from(chunk.count())),
        }
    }
}

impl<W: World> Pass<'_, W> {
    /// Advances to `position`, yielding periodically.
    pub(crate) async fn advance(&self, position: Position) {
        self.scrub.position.set(Some(position));
        self.visited.set(self.visited.get() + 1);
        if self.visited.get() >= EXTENTS_PER_YIELD {
            self.visited.set(0);
            self.scrub.world.yield_now().await;
        }
    }

    /// Marks the pass as finished.
    pub(crate) fn end(self) {
        self.scrub.position.set(None);
    }
}

#[cfg(test)]
mod tests;
