//! Epoch checks for requests to a local replica (PROTOCOL R6).

use std::rc::Rc;

use ashlar_io::{Instant, World};
use ashlar_store::lane::{BufferSource, ReadData};
use ashlar_store::{Blocks, Checksum, EXTENT_BLOCKS, Version};

use super::fencing::Fence;
use crate::digest::Digest;
use crate::local::LocalPeer;
use crate::peer::{DataOf, Location, Peer, PeerError, ReplicaReport, Update};

/// A local replica bound to one primary epoch. Requests fail once a newer primary has taken over.
#[derive(Debug)]
pub struct FencedPeer<W: World> {
    peer: Rc<LocalPeer<W>>,
    fence: Rc<Fence>,
    epoch: u32,
}

impl<W: World> FencedPeer<W> {
    pub(super) fn new(peer: Rc<LocalPeer<W>>, fence: Rc<Fence>, epoch: u32) -> Self {
        Self { peer, fence, epoch }
    }

    /// Returns the underlying replica.
    pub fn local(&self) -> &LocalPeer<W> {
        &self.peer
    }

    /// Returns `response` only if the epoch is still current.
    fn recheck_epoch<T>(&self, response: T) -> Result<T, PeerError> {
        self.fence.admit(self.epoch).map(|_permit| response)
    }
}

impl<W: World> Peer<W> for FencedPeer<W> {
    async fn report(&self) -> Result<ReplicaReport, PeerError> {
        let _permit = self.fence.admit(self.epoch)?;
        self.peer.report().await
    }

    async fn apply(&self, update: &Update<DataOf<W>>) -> Result<(), PeerError> {
        let _permit = self.fence.admit(self.epoch)?;
        self.peer.apply(update).await
    }

    async fn read(
        &self,
        extent: u32,
        blocks: Blocks,
        memory: BufferSource<W::Buffer>,
    ) -> Result<ReadData<W::Buffer>, PeerError> {
        let _permit = self.fence.admit(self.epoch)?;
        self.recheck_epoch(self.peer.read(extent, blocks, memory).await?)
    }

    async fn read_unverified(
        &self,
        extent: u32,
        blocks: Blocks,
    ) -> Result<(W::Buffer, Vec<Checksum>), PeerError> {
        let _permit = self.fence.admit(self.epoch)?;
        self.recheck_epoch(self.peer.read_unverified(extent, blocks).await?)
    }

    async fn checksums(&self, extent: u32) -> Result<Box<[Checksum; EXTENT_BLOCKS as usize]>, PeerError> {
        let _permit = self.fence.admit(self.epoch)?;
        self.peer.checksums(extent).await
    }

    async fn digest(&self, extent: u32, blocks: Blocks) -> Result<Digest, PeerError> {
        let _permit = self.fence.admit(self.epoch)?;
        self.peer.digest(extent, blocks).await
    }

    fn set_committed(&self, version: Version) {
        if self.fence.epoch() == self.epoch {
            self.peer.set_committed(version);
        }
    }

    async fn set_base(&self, base: Option<Version>) -> Result<(), PeerError> {
        let _permit = self.fence.admit(self.epoch)?;
        self.peer.set_base(base).await
    }

    async fn set_single(&self, single: bool) -> Result<(), PeerError> {
        let _permit = self.fence.admit(self.epoch)?;
        self.peer.set_single(single).await
    }

    async fn flush(&self) -> Result<(), PeerError> {
        let _permit = self.fence.admit(self.epoch)?;
        self.peer.flush().await
    }

    async fn delete(&self) -> Result<(), PeerError> {
        let _permit = self.fence.admit(self.epoch)?;
        self.peer.delete().await
    }

    fn location(&self) -> Location {
        self.peer.location()
    }

    fn volatile(&self) -> bool {
        self.peer.volatile()
    }

    fn has_lease(&self, _now: Instant) -> bool {
        self.fence.admit(self.epoch).is_ok()
    }

    async fn renew_lease(&self) -> Result<(), PeerError> {
        self.recheck_epoch(())
    }
}
