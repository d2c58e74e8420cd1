//! Epoch checks for requests to a replica on this node, on the core where they enter (PROTOCOL R6, M6).

#![allow(clippy::await_holding_refcell_ref, reason = "the borrow of a route counts a request as in flight")]

use std::rc::Rc;

use ashlar_io::{Instant, PrimaryEpoch, World};
use ashlar_store::format::DeviceId;
use ashlar_store::lane::{BufferSource, Footprint, ReadData, Retention, ViewUsage};
use ashlar_store::qos::{Reservation, Urgency};
use ashlar_store::{Blocks, Checksum, Delta, EXTENT_BLOCKS, ExtentIndex, Version};

use super::cross_core::{LaneCaller, lane_closed};
use super::fencing::Fence;
use super::route::{LaneRoute, Route};
use crate::digest::Digest;
use crate::peer::{
    ChangedBlocks, DataOf, Inventory, Location, Peer, PeerError, ReclaimFrom, ReclaimStep, ReplicaReport,
    Scope, Tracking, Update,
};

/// A replica on any core of this node, bound to one primary epoch. Requests fail once a newer primary has taken over.
pub struct FencedPeer<W: World, N> {
    route: Rc<Route<W, N>>,
    fence: Rc<Fence>,
    epoch: PrimaryEpoch,
}

/// Waits for the end of a pause, and checks the epoch and the route. The request must borrow the lane before its next
/// await.
macro_rules! admit {
    ($self:ident) => {{
        if $self.route.is_paused.get() {
            Box::pin($self.route.wait_until_resumed()).await;
        }
        let permit = $self.fence.admit($self.epoch)?;
        if $self.route.is_closed.get() {
            return Err(lane_closed());
        }
        permit
    }};
}

/// Runs a read-only request on the lane's core. Its result counts only if the epoch is still current afterwards,
/// and the route still open: a shard that is being freed reads as zeroes (SNAPSHOTS F7).
macro_rules! query {
    ($self:ident, $peer:ident => $request:expr) => {{
        let _permit = admit!($self);
        let response = match &*$self.route.lane() {
            LaneRoute::SameCore($peer) => $request.await,
            LaneRoute::CrossCore(peer) => peer.call(move |$peer| async move { $request.await }).await,
        }?;
        $self.fence.check($self.epoch)?;
        if $self.route.is_closed.get() { Err(lane_closed()) } else { Ok(response) }
    }};
}

/// Runs a modification on the lane's core.
macro_rules! modify {
    ($self:ident, $peer:ident => $request:expr) => {{
        let permit = admit!($self);
        match &*$self.route.lane() {
            LaneRoute::SameCore($peer) => $request.await,
            LaneRoute::CrossCore(peer) => {
                peer.modify(permit, move |$peer| async move { $request.await }).await
            }
        }
    }};
}

impl<W: World, N: LaneCaller<W>> FencedPeer<W, N> {
    pub(super) fn new(route: Rc<Route<W, N>>, fence: Rc<Fence>, epoch: PrimaryEpoch) -> Self {
        Self { route, fence, epoch }
    }

    /// Returns the ID of the device that stores the replica.
    pub fn device(&self) -> DeviceId {
        self.route.registration.get().device
    }

    /// Returns whether the lane is known to have stopped. For a lane on another core, that is the case from
    /// [`super::ReplicaServer::remove_device`] on.
    pub fn is_stopped(&self) -> bool {
        match &*self.route.lane() {
            LaneRoute::SameCore(peer) => peer.lane().stopped().is_some(),
            LaneRoute::CrossCore(peer) => peer.stopped.is_set(),
        }
    }

    /// Waits until [`Self::is_stopped`] holds.
    pub async fn stopped(&self) {
        self.route.stopped().await;
    }
}

impl<W: World, N: LaneCaller<W>> Peer<W> for FencedPeer<W, N> {
    async fn report(&self) -> Result<ReplicaReport, PeerError> {
        if let Some(peer) = self.route.cross_core() {
            // An abandoned request could otherwise invalidate the report (PROTOCOL R6).
            peer.drain().await;
        }
        query!(self, peer => peer.report())
    }

    #[inline]
    #[expect(clippy::manual_async_fn, reason = "only an async block can force its poll to be inlined")]
    fn apply(&self, update: &Update<DataOf<W>>) -> impl Future<Output = Result<(), PeerError>> {
        #[inline(always)]
        async move {
            let permit = admit!(self);
            match &*self.route.lane() {
                LaneRoute::SameCore(peer) => peer.apply(update).await,
                LaneRoute::CrossCore(peer) => {
                    let update = update.clone();
                    peer.modify(permit, move |peer| async move { peer.apply(&update).await }).await
                }
            }?;
            if self.route.is_write_through.get() { Box::pin(self.flush()).await } else { Ok(()) }
        }
    }

    #[inline]
    async fn read(
        &self,
        scope: Scope,
        extent: ExtentIndex,
        blocks: Blocks,
        memory: BufferSource<W::Buffer>,
    ) -> Result<ReadData<W::Buffer>, PeerError> {
        query!(self, peer => peer.read(scope, extent, blocks, memory))
    }

    async fn read_internal(
        &self,
        scope: Scope,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> Result<ReadData<W::Buffer>, PeerError> {
        query!(self, peer => peer.read_internal(scope, extent, blocks))
    }

    async fn reserve_background(&self, bytes: u32, urgency: Urgency) -> Result<Reservation, PeerError> {
        query!(self, peer => peer.reserve_background(bytes, urgency))
    }

    async fn read_unverified(
        &self,
        scope: Scope,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> Result<(W::Buffer, Vec<Checksum>), PeerError> {
        query!(self, peer => peer.read_unverified(scope, extent, blocks))
    }

    async fn checksums(
        &self,
        scope: Scope,
        extent: ExtentIndex,
    ) -> Result<Box<[Checksum; EXTENT_BLOCKS as usize]>, PeerError> {
        query!(self, peer => peer.checksums(scope, extent))
    }

    async fn digest(&self, scope: Scope, extent: ExtentIndex, blocks: Blocks) -> Result<Digest, PeerError> {
        query!(self, peer => peer.digest(scope, extent, blocks))
    }

    async fn track_changes(&self, tracking: Tracking) -> Result<(), PeerError> {
        modify!(self, peer => peer.track_changes(tracking))
    }

    async fn changed_blocks(&self, extent: ExtentIndex) -> Result<Option<ChangedBlocks>, PeerError> {
        query!(self, peer => peer.changed_blocks(extent))
    }

    async fn inventory(&self, scope: Scope) -> Result<Inventory, PeerError> {
        query!(self, peer => peer.inventory(scope))
    }

    async fn settle(&self) -> Result<(), PeerError> {
        modify!(self, peer => peer.settle())
    }

    async fn reclaim(&self, retention: Retention, from: ReclaimFrom) -> Result<ReclaimStep, PeerError> {
        modify!(self, peer => peer.reclaim(retention, from))
    }

    async fn scrub_metadata(&self) -> Result<u64, PeerError> {
        query!(self, peer => peer.scrub_metadata())
    }

    async fn footprint(&self, head: Option<Delta>) -> Result<Footprint, PeerError> {
        query!(self, peer => peer.footprint(head))
    }

    async fn usage(&self, retention: Retention) -> Result<Vec<ViewUsage>, PeerError> {
        query!(self, peer => peer.usage(retention))
    }

    #[inline]
    fn set_committed(&self, version: Version) {
        if self.fence.epoch() == self.epoch {
            self.route.set_committed(version);
        }
    }

    async fn set_base(&self, base: Option<Version>) -> Result<(), PeerError> {
        modify!(self, peer => peer.set_base(base))
    }

    async fn flush(&self) -> Result<(), PeerError> {
        modify!(self, peer => peer.flush())
    }

    async fn delete(&self) -> Result<(), PeerError> {
        modify!(self, peer => peer.delete())
    }

    fn location(&self) -> Location {
        match &*self.route.lane() {
            LaneRoute::SameCore(peer) => peer.location(),
            LaneRoute::CrossCore(peer) => Location::Node { device: peer.registration.device },
        }
    }

    #[inline]
    fn volatile(&self) -> bool {
        self.route.is_volatile()
    }

    #[inline]
    fn has_lease(&self, _now: Instant) -> bool {
        self.fence.accepts(self.epoch)
    }

    async fn renew_lease(&self) -> Result<(), PeerError> {
        self.fence.check(self.epoch)
    }
}
