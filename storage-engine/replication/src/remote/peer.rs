//! A replica on another node.

use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Bug, Dial, Instance, Instant, PrimaryEpoch, VolumeId, World};
use ashlar_store::lane::{BufferSource, Footprint, ReadData, Retention, ViewUsage};
use ashlar_store::qos::{Direction, Reservation, TrafficClass, Urgency};
use ashlar_store::{Blocks, Checksum, Delta, EXTENT_BLOCKS, ExtentIndex, Version};

use super::calls::{CallResult, PendingCall, Recipient, ShardWatermark};
use super::message::{
    Address, CallSequence, Change, Request, Response, ShardLocation, ShardRequest, UpdateHeader, WriteCache,
};
use super::server::shard_not_found;
use super::session::{Session, unexpected_response};
use super::sharing::class_of;
use crate::digest::Digest;
use crate::peer::{
    ChangedBlocks, DataOf, Inventory, LinkEnd, Location, Peer, PeerError, ReclaimFrom, ReclaimStep,
    ReplicaReport, Scope, Tracking, Update, UpdateKind,
};

/// A [`Peer`] that forwards requests over a [`Session`].
pub struct RemotePeer<W: World, D: Dial<Buffer = W::Buffer>> {
    session: Rc<Session<W, D>>,
    /// The remote process instance. In-sync membership does not survive its restart (PROTOCOL R3).
    instance: Instance,
    address: Address,
    watermark: Rc<ShardWatermark>,
    is_volatile: bool,
    /// The session's next call when this peer was created. Earlier calls belong to earlier peers.
    first_call: CallSequence,
    /// Whether any call to the volume was outstanding at that time. Spares each shard a search of all calls.
    has_earlier_calls: bool,
}

impl<W: World, D: Dial<Buffer = W::Buffer>> RemotePeer<W, D> {
    /// Takes over the volume on the remote node under `epoch`, fencing all other primaries (PROTOCOL R1, R6, R13).
    /// Returns a peer for each of `shards`, or an error for each that was not found. Waits indefinitely if the node is
    /// unreachable.
    ///
    /// # Errors
    /// Fails if another primary has a newer epoch.
    pub async fn take_over(
        session: &Rc<Session<W, D>>,
        volume: VolumeId,
        epoch: PrimaryEpoch,
        shards: &[ShardLocation],
    ) -> Result<Vec<Result<Self, PeerError>>, PeerError> {
        let request = Request::TakeOver { volume, epoch, shards: shards.to_vec() };
        let (Response::TakenOver { instance, shards: found }, _) =
            session.call(Recipient::AnyInstance, request, None).await?
        else {
            return Err(unexpected_response());
        };
        if found.len() != shards.len() {
            return Err(unexpected_response());
        }
        let first_call = session.calls.next_sequence();
        let has_earlier_calls = session.calls.has_shard_calls(first_call, |address| address.volume == volume);
        let mut peers = Vec::with_capacity(shards.len());
        for (&ShardLocation { replica, shard, .. }, cache) in shards.iter().zip(found) {
            let Some(cache) = cache else {
                peers.push(Err(shard_not_found(replica, shard)));
                continue;
            };
            let is_volatile = cache == WriteCache::Volatile;
            session.add_peer();
            let address = Address { volume, replica, shard, epoch };
            let session = Rc::clone(session);
            let watermark = ShardWatermark::new(address);
            peers.push(Ok(Self {
                session,
                instance,
                address,
                watermark,
                is_volatile,
                first_call,
                has_earlier_calls,
            }));
        }
        Ok(peers)
    }

    /// Returns the ID of the process instance that serves the replica.
    pub fn instance(&self) -> Instance {
        self.instance
    }

    /// Returns whether the replica's node has closed the connection and refuses a new one.
    pub fn is_refused(&self) -> bool {
        self.session.is_refused()
    }

    /// Returns the time since the replica's node last answered any request of this core.
    pub fn silent_for(&self) -> Duration {
        self.session.silent_for()
    }

    fn call(&self, request: ShardRequest) -> PendingCall<'_, W> {
        self.call_in(Scope::Plain, request)
    }

    fn call_in(&self, scope: Scope, request: ShardRequest) -> PendingCall<'_, W> {
        let request = Request::Shard { address: self.address, scope, request };
        self.session.call(Recipient::Instance(self.instance), request, None)
    }

    fn read_data(
        &self,
        result: CallResult<W>,
        blocks: Blocks,
        class: TrafficClass,
    ) -> Result<ReadData<W::Buffer>, PeerError> {
        match result? {
            (Response::Zeroes, _) => Ok(ReadData::Zeroes),
            (Response::Bytes, data) => {
                let buffer = checked_payload(data, blocks)?;
                self.session.sharing.record(Direction::Received, class, buffer.len());
                Ok(ReadData::Buffer(buffer))
            }
            _ => Err(unexpected_response()),
        }
    }

    /// Queues an update. Not part of [`Peer::apply`], so that its future does not have to store the request.
    fn call_apply(&self, update: &Update<DataOf<W>>) -> PendingCall<'_, W> {
        let Update { extent, delta, version, origin, ref kind } = *update;
        let (change, data) = match kind {
            UpdateKind::Write { blocks, checksums, data } => {
                (Change::Write { blocks: *blocks, checksums: checksums.clone() }, Some(data.clone()))
            }
            UpdateKind::Zero(blocks) => (Change::Zero { blocks: *blocks }, None),
            UpdateKind::Erase(blocks) => (Change::Erase { blocks: *blocks }, None),
            UpdateKind::Free => (Change::Free, None),
            UpdateKind::Empty => (Change::Empty, None),
        };
        let update = UpdateHeader { extent, delta, version, origin, change };
        let request = Request::Apply { address: self.address, update };
        self.session.call(Recipient::Instance(self.instance), request, data)
    }
}

/// Checks the result of a request that returns no value.
#[inline]
fn check_done<W: World>(result: CallResult<W>) -> Result<(), PeerError> {
    match result? {
        (Response::Done, _) => Ok(()),
        _ => Err(unexpected_response()),
    }
}

impl<W: World, D: Dial<Buffer = W::Buffer>> Drop for RemotePeer<W, D> {
    fn drop(&mut self) {
        // The volume may be closing. Its next primary has less to recover if the last watermark arrives first.
        self.session.calls.flush_watermarks();
        self.session.remove_peer();
    }
}

/// Fences `volume` like [`RemotePeer::take_over`], and returns the ID of the instance that accepted `epoch`.
pub async fn fence<W: World, D: Dial<Buffer = W::Buffer>>(
    session: &Session<W, D>,
    volume: VolumeId,
    epoch: PrimaryEpoch,
) -> Result<Instance, PeerError> {
    let request = Request::TakeOver { volume, epoch, shards: Vec::new() };
    match session.call(Recipient::AnyInstance, request, None).await? {
        (Response::TakenOver { instance, .. }, _) => Ok(instance),
        _ => Err(unexpected_response()),
    }
}

/// Probes the network while the session has background traffic.
async fn probe<W: World, D: Dial<Buffer = W::Buffer>>(session: Rc<Session<W, D>>) {
    let session = &*session;
    let call = move |request| async move {
        let (response, _) = session.call(Recipient::AnyInstance, request, None).await.ok()?;
        Some(response)
    };
    session.sharing.probe(&session.world, call).await;
}

fn reservation<W: World>(result: CallResult<W>) -> Result<Reservation, PeerError> {
    match result? {
        (Response::Reserved { reservation }, _) => Ok(reservation),
        _ => Err(unexpected_response()),
    }
}

/// Returns the payload if its length matches `blocks`.
fn checked_payload<B: std::ops::Deref<Target = [u8]>>(
    data: Option<B>,
    blocks: Blocks,
) -> Result<B, PeerError> {
    match data {
        Some(data) if data.len() == blocks.count() as usize * BLOCK_BYTES => Ok(data),
        _ => Err(unexpected_response()),
    }
}

impl<W: World, D: Dial<Buffer = W::Buffer>> Peer<W> for RemotePeer<W, D> {
    async fn report(&self) -> Result<ReplicaReport, PeerError> {
        // Drain requests sent by earlier peers, which could otherwise invalidate the report.
        if self.has_earlier_calls {
            self.session.calls.drain(self.address.key(), self.first_call).await;
        }
        match self.call(ShardRequest::Report).await? {
            (Response::Report { report }, _) => Ok(*report),
            _ => Err(unexpected_response()),
        }
    }

    async fn apply(&self, update: &Update<DataOf<W>>) -> Result<(), PeerError> {
        check_done::<W>(self.call_apply(update).await)?;
        // Only now, because the throttle needs what the link has carried rather than what it was offered.
        if let UpdateKind::Write { data, .. } = &update.kind {
            self.session.sharing.record(Direction::Sent, class_of(update.origin), data.len());
        }
        Ok(())
    }

    async fn read(
        &self,
        scope: Scope,
        extent: ExtentIndex,
        blocks: Blocks,
        memory: BufferSource<W::Buffer>,
    ) -> Result<ReadData<W::Buffer>, PeerError> {
        // The response has its own buffer. Holding the caller's buffer limits the number of reads in flight.
        let _reservation = memory;
        let result = self.call_in(scope, ShardRequest::Read { extent, blocks }).await;
        self.read_data(result, blocks, TrafficClass::Hosts)
    }

    async fn read_internal(
        &self,
        scope: Scope,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> Result<ReadData<W::Buffer>, PeerError> {
        let result = self.call_in(scope, ShardRequest::ReadInternal { extent, blocks }).await;
        self.read_data(result, blocks, TrafficClass::Background)
    }

    async fn reserve_background(&self, bytes: u32, urgency: Urgency) -> Result<Reservation, PeerError> {
        reservation::<W>(self.call(ShardRequest::ReserveBackground { bytes, urgency }).await)
    }

    async fn reserve_network(
        &self,
        end: LinkEnd,
        direction: Direction,
        bytes: u32,
        urgency: Urgency,
    ) -> Result<Reservation, PeerError> {
        let Session { world, sharing, .. } = &*self.session;
        let Some(throttle) = sharing.throttle.get() else { return Ok(Reservation::IMMEDIATE) };
        if world.bug(Bug::UnthrottledNetwork) {
            return Ok(Reservation::IMMEDIATE);
        }
        if sharing.extend_probes(world.now()) {
            world.spawn(probe(Rc::clone(&self.session)));
        }
        match end {
            LinkEnd::Primary => Ok(throttle.reserve(direction, bytes, urgency, world.now())),
            LinkEnd::Replica if sharing.is_remote_limiting.get() => {
                let direction = direction.reversed();
                reservation::<W>(self.call(ShardRequest::ReserveNetwork { direction, bytes, urgency }).await)
            }
            LinkEnd::Replica => Ok(Reservation::IMMEDIATE),
        }
    }

    async fn read_unverified(
        &self,
        scope: Scope,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> Result<(W::Buffer, Vec<Checksum>), PeerError> {
        match self.call_in(scope, ShardRequest::ReadUnverified { extent, blocks }).await? {
            (Response::Unverified { sums }, data) if sums.len() == blocks.count() as usize => {
                Ok((checked_payload(data, blocks)?, sums))
            }
            _ => Err(unexpected_response()),
        }
    }

    async fn checksums(
        &self,
        scope: Scope,
        extent: ExtentIndex,
    ) -> Result<Box<[Checksum; EXTENT_BLOCKS as usize]>, PeerError> {
        match self.call_in(scope, ShardRequest::Checksums { extent }).await? {
            (Response::Checksums { sums }, _) => Ok(sums),
            _ => Err(unexpected_response()),
        }
    }

    async fn digest(&self, scope: Scope, extent: ExtentIndex, blocks: Blocks) -> Result<Digest, PeerError> {
        match self.call_in(scope, ShardRequest::Digest { extent, blocks }).await? {
            (Response::Digest { digest }, _) => Ok(digest),
            _ => Err(unexpected_response()),
        }
    }

    async fn track_changes(&self, tracking: Tracking) -> Result<(), PeerError> {
        check_done::<W>(self.call(ShardRequest::TrackChanges { tracking }).await)
    }

    async fn changed_blocks(&self, extent: ExtentIndex) -> Result<Option<ChangedBlocks>, PeerError> {
        match self.call(ShardRequest::ChangedBlocks { extent }).await? {
            (Response::ChangedBlocks { changes }, _) => Ok(changes.map(|changes| *changes)),
            _ => Err(unexpected_response()),
        }
    }

    async fn inventory(&self, scope: Scope) -> Result<Inventory, PeerError> {
        match self.call_in(scope, ShardRequest::Inventory).await? {
            (Response::Inventory { inventory }, _) => Ok(*inventory),
            _ => Err(unexpected_response()),
        }
    }

    async fn settle(&self) -> Result<(), PeerError> {
        check_done::<W>(self.call(ShardRequest::Settle).after_watermark(&self.watermark).await)
    }

    async fn reclaim(&self, retention: Retention, from: ReclaimFrom) -> Result<ReclaimStep, PeerError> {
        match self.call(ShardRequest::Reclaim { retention, from }).await? {
            (Response::Reclaimed { step }, _) => Ok(step),
            _ => Err(unexpected_response()),
        }
    }

    async fn scrub_metadata(&self) -> Result<u64, PeerError> {
        match self.call(ShardRequest::ScrubMetadata).await? {
            (Response::MetadataScrubbed { corrupt }, _) => Ok(corrupt),
            _ => Err(unexpected_response()),
        }
    }

    async fn footprint(&self, head: Option<Delta>) -> Result<Footprint, PeerError> {
        match self.call(ShardRequest::Footprint { head }).await? {
            (Response::Footprint { footprint }, _) => Ok(footprint),
            _ => Err(unexpected_response()),
        }
    }

    async fn usage(&self, retention: Retention) -> Result<Vec<ViewUsage>, PeerError> {
        match self.call(ShardRequest::Usage { retention }).await? {
            (Response::Usage { usage }, _) => Ok(usage),
            _ => Err(unexpected_response()),
        }
    }

    fn set_committed(&self, version: Version) {
        self.session.calls.advance_watermark(self.instance, &self.watermark, version);
    }

    async fn set_base(&self, base: Option<Version>) -> Result<(), PeerError> {
        check_done::<W>(self.call(ShardRequest::SetBase { base }).after_watermark(&self.watermark).await)
    }

    async fn flush(&self) -> Result<(), PeerError> {
        check_done::<W>(self.call(ShardRequest::Flush).await)
    }

    async fn delete(&self) -> Result<(), PeerError> {
        check_done::<W>(self.call(ShardRequest::Delete).await)
    }

    fn location(&self) -> Location {
        Location::Remote { instance: self.instance }
    }

    fn volatile(&self) -> bool {
        self.is_volatile
    }

    fn is_in_transit(&self, timeout: Duration) -> bool {
        let key = self.address.key();
        self.session.is_in_transit(timeout, |request| request.address().is_some_and(|to| to.key() == key))
    }

    fn has_lease(&self, now: Instant) -> bool {
        let Address { volume, epoch, .. } = self.address;
        self.session.has_lease(volume, epoch, self.instance, now)
    }

    async fn renew_lease(&self) -> Result<(), PeerError> {
        let Address { volume, epoch, .. } = self.address;
        self.session.renew().await?;
        if self.session.instance() != Some(self.instance) {
            return Err(PeerError::Detached);
        }
        match self.session.fenced_by(volume, epoch) {
            Some(epoch) => Err(PeerError::Fenced { epoch }),
            None => Ok(()),
        }
    }
}
