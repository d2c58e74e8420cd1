//! Serves a core's replicas to primaries: over sessions for other nodes, and by direct call for this node. Both paths
//! are subject to fencing (PROTOCOL R1, R6).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, Buffer, Bug, Instant, World};
use ashlar_store::lane::{BufferSource, ReadData};
use ashlar_store::{ShardId, Version};
use uuid::Uuid;

use super::fenced_peer::FencedPeer;
use super::fencing::{Fence, LeaseHolder, TakeoverLedger};
use super::message::{Address, Change, Request, Response, ShardRequest};
use crate::local::LocalPeer;
use crate::membership::ReplicaId;
use crate::peer::{DataOf, Peer, PeerError, Update, UpdateKind};

/// Number of process instances tracked per node: the running one, plus earlier ones whose messages may arrive late.
const INSTANCES_MAX: usize = 4;

/// Identity of a node process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// Cluster ID. Connections from other clusters are rejected.
    pub cluster: Uuid,
    /// Node ID.
    pub node: Uuid,
    /// Instance ID, which changes on every restart.
    pub instance: Uuid,
}

/// The replica side of the replication protocol, one per core.
pub struct ReplicaServer<W: World, L> {
    pub(super) world: W,
    ledger: L,
    pub(super) identity: Identity,
    started: Instant,
    replicas: RefCell<BTreeMap<(ReplicaId, u32), RegisteredShard<W>>>,
    fences: RefCell<BTreeMap<Uuid, Rc<Fence>>>,
    /// Keyed by node and instance, so that a late handshake from a dead process cannot displace the running one's
    /// lease.
    lease_holders: RefCell<BTreeMap<(Uuid, Uuid), Rc<LeaseHolder>>>,
}

struct RegisteredShard<W: World> {
    shard: ShardId,
    peer: Rc<LocalPeer<W>>,
}

impl<W: World, L: TakeoverLedger> ReplicaServer<W, L> {
    /// Creates a server with no replicas.
    pub fn new(world: W, ledger: L, identity: Identity) -> Rc<Self> {
        let started = world.now();
        Rc::new(Self {
            world,
            ledger,
            identity,
            started,
            replicas: RefCell::default(),
            fences: RefCell::default(),
            lease_holders: RefCell::default(),
        })
    }

    /// Makes a shard of a replica available to primaries.
    pub fn register(&self, replica: ReplicaId, shard: ShardId, peer: Rc<LocalPeer<W>>) {
        self.replicas.borrow_mut().insert((replica, shard.index), RegisteredShard { shard, peer });
    }

    /// Returns whether a shard of a replica is registered.
    pub fn contains(&self, replica: ReplicaId, shard: u32) -> bool {
        self.replicas.borrow().contains_key(&(replica, shard))
    }

    /// Unregisters the shards that match `predicate`. Later requests for them fail.
    pub fn unregister_if(&self, predicate: impl Fn(ReplicaId, ShardId, &LocalPeer<W>) -> bool) {
        let removed: Vec<_> = {
            let mut replicas = self.replicas.borrow_mut();
            replicas
                .extract_if(.., |(replica, _), entry| predicate(*replica, entry.shard, &entry.peer))
                .collect()
        };
        drop(removed);
    }

    /// Drops the shards and fencing state of a deleted volume. The ledger is not modified.
    pub fn remove_volume(&self, volume: Uuid) {
        self.unregister_if(|_, shard, _| shard.segment.volume == volume);
        self.fences.borrow_mut().remove(&volume);
    }

    fn fence(&self, volume: Uuid) -> Rc<Fence> {
        let mut fences = self.fences.borrow_mut();
        let accepts_stale = self.world.bug(Bug::AcceptOldEpoch);
        let new = || Fence::new(volume, self.ledger.last(volume), self.started, accepts_stale);
        Rc::clone(fences.entry(volume).or_insert_with(new))
    }

    pub(super) fn lease_holder(&self, node: Uuid, instance: Uuid) -> Rc<LeaseHolder> {
        let mut lease_holders = self.lease_holders.borrow_mut();
        if let Some(known) = lease_holders.get(&(node, instance)) {
            return Rc::clone(known);
        }
        let new = LeaseHolder::new(node, instance);
        let node_range = (node, Uuid::nil())..=(node, Uuid::max());
        let previous = lease_holders.range(node_range).map(|(key, previous)| (previous.lease_expiry(), *key));
        // Evict the instance with the oldest lease, which has long since exited.
        if let (INSTANCES_MAX.., Some((_, oldest))) = (previous.clone().count(), previous.min()) {
            lease_holders.remove(&oldest);
        }
        lease_holders.insert((node, instance), Rc::clone(&new));
        new
    }

    /// Takes over a volume for this node. On return, all other primaries are fenced on this core.
    ///
    /// # Errors
    /// Fails if another primary has a newer epoch, or the takeover cannot be persisted.
    pub async fn take_over(&self, volume: Uuid, epoch: u32) -> Result<(), PeerError> {
        let lease_holder = self.lease_holder(self.identity.node, self.identity.instance);
        self.fence(volume).take_over(&self.world, &self.ledger, epoch, &lease_holder).await
    }

    /// Returns a handle to a local shard for the primary of `epoch`.
    ///
    /// # Errors
    /// Fails if the shard is not registered.
    pub fn peer(&self, replica: ReplicaId, shard: u32, epoch: u32) -> Result<FencedPeer<W>, PeerError> {
        let replicas = self.replicas.borrow();
        let Some(entry) = replicas.get(&(replica, shard)) else {
            return Err(shard_not_found(replica, shard));
        };
        Ok(FencedPeer::new(Rc::clone(&entry.peer), self.fence(entry.shard.segment.volume), epoch))
    }

    /// Advances the commit watermark of a shard, unless the shard is unknown or the sender is fenced.
    pub(super) fn set_committed(&self, address: Address, version: Version) {
        if let Ok(peer) = self.peer(address.replica, address.shard, address.epoch) {
            peer.set_committed(version);
        }
    }

    /// Executes a request from another node. Returns the response and its payload.
    pub(super) async fn handle(
        &self,
        lease_holder: &Rc<LeaseHolder>,
        request: Request,
        data: Option<W::Buffer>,
    ) -> (Response, Option<DataOf<W>>) {
        match request {
            Request::Renew => {
                (Response::Renewed { fenced: lease_holder.grant_lease(self.world.now()) }, None)
            }
            Request::TakeOver { volume, epoch, shards } => {
                let fence = self.fence(volume);
                if let Err(error) = fence.take_over(&self.world, &self.ledger, epoch, lease_holder).await {
                    return (Response::Failed { error }, None);
                }
                let replicas = self.replicas.borrow();
                let shards = shards.iter().map(|key| replicas.get(key).map(|entry| entry.peer.volatile()));
                (Response::TakenOver { instance: self.identity.instance, shards: shards.collect() }, None)
            }
            Request::Release { volume, epoch } => {
                self.fence(volume).release(lease_holder, epoch);
                (Response::Done, None)
            }
            Request::Shard { address, request } => {
                match self.handle_shard_request(address, request, data).await {
                    Ok(response) => response,
                    Err(error) => (Response::Failed { error }, None),
                }
            }
        }
    }

    async fn handle_shard_request(
        &self,
        address: Address,
        request: ShardRequest,
        data: Option<W::Buffer>,
    ) -> Result<(Response, Option<DataOf<W>>), PeerError> {
        let peer = self.peer(address.replica, address.shard, address.epoch)?;
        let response = match request {
            ShardRequest::Report => Response::Report { report: peer.report().await? },
            ShardRequest::Apply { extent, version, origin, order, change } => {
                let kind = update_kind::<W>(change, data)?;
                peer.apply(&Update { extent, version, origin, order, kind }).await?;
                Response::Done
            }
            // Use spare memory, so that the primary does not time out while local hosts hold the buffer pool.
            // `REQUESTS_MAX` bounds the usage.
            ShardRequest::Read { extent, blocks } => {
                match peer.read(extent, blocks, BufferSource::Spare).await? {
                    ReadData::Zeroes => Response::Zeroes,
                    ReadData::Buffer(buffer) => return Ok((Response::Bytes, Some(buffer.freeze()))),
                }
            }
            ShardRequest::ReadUnverified { extent, blocks } => {
                let (buffer, sums) = peer.read_unverified(extent, blocks).await?;
                return Ok((Response::Unverified { sums }, Some(buffer.freeze())));
            }
            ShardRequest::Checksums { extent } => Response::Checksums { sums: peer.checksums(extent).await? },
            ShardRequest::Digest { extent, blocks } => {
                Response::Digest { digest: peer.digest(extent, blocks).await? }
            }
            ShardRequest::SetBase { base } => {
                peer.set_base(base).await?;
                Response::Done
            }
            ShardRequest::SetSingle { single } => {
                peer.set_single(single).await?;
                Response::Done
            }
            ShardRequest::Flush => {
                peer.flush().await?;
                Response::Done
            }
            ShardRequest::Delete => {
                peer.delete().await?;
                Response::Done
            }
        };
        Ok((response, None))
    }
}

/// Returns the error for an unregistered shard, which must never be mistaken for an empty one (PROTOCOL R4).
pub(super) fn shard_not_found(replica: ReplicaId, shard: u32) -> PeerError {
    PeerError::Stopped { cause: format!("shard {shard} of replica {replica} was not found on its node") }
}

/// Combines a wire update with its payload, checking that data length and checksum count match the block count.
fn update_kind<W: World>(
    change: Change,
    data: Option<W::Buffer>,
) -> Result<UpdateKind<DataOf<W>>, PeerError> {
    Ok(match (change, data) {
        (Change::Write { blocks, checksums }, Some(data))
            if data.len() == blocks.count() as usize * BLOCK_BYTES
                && checksums.len() == blocks.count() as usize =>
        {
            UpdateKind::Write { blocks, checksums, data: data.freeze() }
        }
        (Change::Zero { blocks }, None) => UpdateKind::Zero(blocks),
        (Change::Free, None) => UpdateKind::Free,
        (Change::Empty, None) => UpdateKind::Empty,
        (change, _) => {
            return Err(PeerError::Stopped { cause: format!("payload does not match update {change:?}") });
        }
    })
}
