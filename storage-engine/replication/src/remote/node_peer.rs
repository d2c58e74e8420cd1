//! Dispatch between local and remote replicas.

use std::time::Duration;

use ashlar_io::{Dial, Instant, World};
use ashlar_store::lane::{BufferSource, Footprint, ReadData, Retention, ViewUsage};
use ashlar_store::qos::{Direction, Reservation, Urgency};
use ashlar_store::{Blocks, Checksum, Delta, EXTENT_BLOCKS, ExtentIndex, Version};

use super::fenced_peer::FencedPeer;
use super::peer::RemotePeer;
use super::server::ServerNode;
use crate::digest::Digest;
use crate::peer::{
    ChangedBlocks, DataOf, Inventory, LinkEnd, Location, Peer, PeerError, ReclaimFrom, ReclaimStep,
    ReplicaReport, Scope, Tracking, Update,
};

/// A replica on this node or on another one.
pub enum NodePeer<W: World, D: Dial<Buffer = W::Buffer>, N> {
    /// A replica on any core of this node.
    Local(FencedPeer<W, N>),
    /// A replica on another node.
    Remote(RemotePeer<W, D>),
}

macro_rules! either {
    ($self:ident, $peer:ident => $call:expr) => {
        match $self {
            NodePeer::Local($peer) => $call,
            NodePeer::Remote($peer) => $call,
        }
    };
}

impl<W: World, D: Dial<Buffer = W::Buffer>, N: ServerNode<W>> NodePeer<W, D, N> {
    /// Returns the replica if it is on this node.
    pub fn local(&self) -> Option<&FencedPeer<W, N>> {
        match self {
            NodePeer::Local(peer) => Some(peer),
            NodePeer::Remote(_) => None,
        }
    }
}

impl<W: World, D: Dial<Buffer = W::Buffer>, N: ServerNode<W>> Peer<W> for NodePeer<W, D, N> {
    async fn report(&self) -> Result<ReplicaReport, PeerError> {
        either!(self, peer => peer.report().await)
    }

    #[inline]
    async fn apply(&self, update: &Update<DataOf<W>>) -> Result<(), PeerError> {
        either!(self, peer => peer.apply(update).await)
    }

    #[inline]
    async fn read(
        &self,
        scope: Scope,
        extent: ExtentIndex,
        blocks: Blocks,
        memory: BufferSource<W::Buffer>,
    ) -> Result<ReadData<W::Buffer>, PeerError> {
        either!(self, peer => peer.read(scope, extent, blocks, memory).await)
    }

    async fn read_internal(
        &self,
        scope: Scope,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> Result<ReadData<W::Buffer>, PeerError> {
        either!(self, peer => peer.read_internal(scope, extent, blocks).await)
    }

    async fn reserve_background(&self, bytes: u32, urgency: Urgency) -> Result<Reservation, PeerError> {
        either!(self, peer => peer.reserve_background(bytes, urgency).await)
    }

    async fn reserve_network(
        &self,
        end: LinkEnd,
        direction: Direction,
        bytes: u32,
        urgency: Urgency,
    ) -> Result<Reservation, PeerError> {
        either!(self, peer => peer.reserve_network(end, direction, bytes, urgency).await)
    }

    async fn read_unverified(
        &self,
        scope: Scope,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> Result<(W::Buffer, Vec<Checksum>), PeerError> {
        either!(self, peer => peer.read_unverified(scope, extent, blocks).await)
    }

    async fn checksums(
        &self,
        scope: Scope,
        extent: ExtentIndex,
    ) -> Result<Box<[Checksum; EXTENT_BLOCKS as usize]>, PeerError> {
        either!(self, peer => peer.checksums(scope, extent).await)
    }

    async fn digest(&self, scope: Scope, extent: ExtentIndex, blocks: Blocks) -> Result<Digest, PeerError> {
        either!(self, peer => peer.digest(scope, extent, blocks).await)
    }

    async fn track_changes(&self, tracking: Tracking) -> Result<(), PeerError> {
        either!(self, peer => peer.track_changes(tracking).await)
    }

    async fn changed_blocks(&self, extent: ExtentIndex) -> Result<Option<ChangedBlocks>, PeerError> {
        either!(self, peer => peer.changed_blocks(extent).await)
    }

    async fn inventory(&self, scope: Scope) -> Result<Inventory, PeerError> {
        either!(self, peer => peer.inventory(scope).await)
    }

    async fn settle(&self) -> Result<(), PeerError> {
        either!(self, peer => peer.settle().await)
    }

    async fn reclaim(&self, retention: Retention, from: ReclaimFrom) -> Result<ReclaimStep, PeerError> {
        either!(self, peer => peer.reclaim(retention, from).await)
    }

    async fn scrub_metadata(&self) -> Result<u64, PeerError> {
        either!(self, peer => peer.scrub_metadata().await)
    }

    async fn footprint(&self, head: Option<Delta>) -> Result<Footprint, PeerError> {
        either!(self, peer => peer.footprint(head).await)
    }

    async fn usage(&self, retention: Retention) -> Result<Vec<ViewUsage>, PeerError> {
        either!(self, peer => peer.usage(retention).await)
    }

    #[inline]
    fn set_committed(&self, version: Version) {
        either!(self, peer => peer.set_committed(version));
    }

    async fn set_base(&self, base: Option<Version>) -> Result<(), PeerError> {
        either!(self, peer => peer.set_base(base).await)
    }

    async fn flush(&self) -> Result<(), PeerError> {
        either!(self, peer => peer.flush().await)
    }

    async fn delete(&self) -> Result<(), PeerError> {
        either!(self, peer => peer.delete().await)
    }

    fn location(&self) -> Location {
        either!(self, peer => peer.location())
    }

    #[inline]
    fn volatile(&self) -> bool {
        either!(self, peer => peer.volatile())
    }

    fn is_in_transit(&self, timeout: Duration) -> bool {
        either!(self, peer => peer.is_in_transit(timeout))
    }

    #[inline]
    fn has_lease(&self, now: Instant) -> bool {
        either!(self, peer => peer.has_lease(now))
    }

    async fn renew_lease(&self) -> Result<(), PeerError> {
        either!(self, peer => peer.renew_lease().await)
    }
}
