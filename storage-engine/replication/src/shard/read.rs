//! The read path. Any in-sync replica can serve a read, but incomplete writes are never visible (PROTOCOL R11, S8).

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};

use ashlar_io::{BLOCK_BYTES, Bug, World};
use ashlar_store::lane::{BufferSource, ReadData};
use ashlar_store::qos::{Direction, Reservation, Urgency};
use ashlar_store::{Blocks, ExtentIndex};

use super::error::ShardError;
use super::state::{Shard, ShardState};
use crate::member::{Member, Role};
use crate::peer::{LinkEnd, Peer, PeerError, ReplicaReport, Scope};
use crate::range_lock::{LockMode, LockRange, RangeLock};
use crate::timing::RequestKind;

/// The outcome of an optimistic read that cannot complete immediately.
enum Attempt<B, P> {
    /// No replica was called, or an overlapping write started during the read. The data may then come from a write
    /// that has not reached all replicas, or be discarded data that happens to match the write's checksum.
    Unusable,
    /// The data is valid, but a lease must be renewed.
    Unleased(ReadData<B>),
    Failed(Rc<Member<P>>),
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    #[inline]
    fn select_reader(&self) -> Option<Rc<Member<P>>> {
        let reads_stale = self.world.bug(Bug::ReadStaleReplica);
        self.members.select_reader(self.group.read_policy.get(), |member| {
            reads_stale || (member.role() == Role::InSync && !member.is_ahead.get())
        })
    }

    /// Awaits a replica request under the watchdog. Fails early if the shard is demoted or the replica's role changes
    /// to anything but in sync.
    pub(crate) async fn call<T>(
        self: &Rc<Self>,
        member: &Member<P>,
        lock: &RangeLock,
        request: impl Future<Output = Result<T, PeerError>>,
    ) -> Result<T, PeerError> {
        let _guard = member.track_read();
        let role = member.role();
        let mut request = pin!(request);
        poll_fn(|context| self.poll_call(member, role, lock, request.as_mut(), context)).await
    }

    /// Requests the report of `member`. One whose numbers are out of range counts as a device error.
    pub(crate) async fn report(
        self: &Rc<Self>,
        member: &Member<P>,
        lock: &RangeLock,
    ) -> Result<ReplicaReport, PeerError> {
        let report = self.call(member, lock, member.peer.report()).await?;
        report.validate(self.layout.extents_per_segment())?;
        Ok(report)
    }

    /// Polls the request of a [`Self::call`] that started while `member` had `role`.
    #[inline(always)]
    fn poll_call<T>(
        &self,
        member: &Member<P>,
        role: Role,
        lock: &RangeLock,
        request: Pin<&mut impl Future<Output = Result<T, PeerError>>>,
        context: &mut Context<'_>,
    ) -> Poll<Result<T, PeerError>> {
        let current_role = member.role();
        let response = if current_role == Role::Out {
            // A request to a detached replica would never time out, and its response may be stale.
            Err(PeerError::Detached)
        } else if let Poll::Ready(response) = request.poll(context) {
            response
        } else if let Some(epoch) = self.demoted_by() {
            Err(PeerError::Fenced { epoch })
        } else if current_role != role && current_role != Role::InSync {
            Err(PeerError::Detached)
        } else {
            self.group.watch(lock, member.slot.into(), context);
            return Poll::Pending;
        };
        lock.clear_pending();
        Poll::Ready(response)
    }

    /// Repeats `reserve`, a request to `member`, until it is granted, and waits for the granted time. A failure is left
    /// for the I/O to report.
    async fn wait_for_grant<F>(self: &Rc<Self>, member: &Member<P>, reserve: impl Fn() -> F)
    where
        F: Future<Output = Result<Reservation, PeerError>>,
    {
        loop {
            let lock = self.watch_lock();
            let reservation = self.call(member, &lock, reserve()).await;
            drop(lock);
            let is_granted = reservation.unwrap_or(Reservation::IMMEDIATE).wait(&self.world).await;
            if is_granted {
                return;
            }
        }
    }

    /// Waits until `member`'s device has time for background I/O on `blocks` blocks (PROTOCOL Q3). The caller must hold
    /// no lock.
    pub(crate) async fn pace(self: &Rc<Self>, member: &Member<P>, blocks: u32, urgency: Urgency) {
        let bytes = blocks * BLOCK_BYTES as u32;
        self.wait_for_grant(member, || member.peer.reserve_background(bytes, urgency)).await;
    }

    /// Like [`Self::pace`], for the network between this node and `member` (PROTOCOL Q3). Must be the last wait before
    /// the I/O, which would otherwise leave in bursts.
    pub(crate) async fn pace_network(
        self: &Rc<Self>,
        member: &Member<P>,
        direction: Direction,
        blocks: u32,
        urgency: Urgency,
    ) {
        if blocks == 0 || !member.is_remote() {
            return;
        }
        let bytes = blocks * BLOCK_BYTES as u32;
        for end in [LinkEnd::Replica, LinkEnd::Primary] {
            self.wait_for_grant(member, || member.peer.reserve_network(end, direction, bytes, urgency)).await;
        }
    }

    /// Like [`Self::pace_network`], for maintenance that writes `blocks` blocks to all replicas.
    pub(crate) async fn pace_replication(self: &Rc<Self>, blocks: u32) {
        for member in self.members.all() {
            if member.role().receives_writes() {
                self.pace_network(&member, Direction::Sent, blocks, Urgency::Maintenance).await;
            }
        }
    }

    /// Like [`Self::pace_network`], for maintenance that reads `blocks` blocks from the first in-sync replica.
    pub(crate) async fn pace_reading(self: &Rc<Self>, blocks: u32) {
        if let Some(source) = self.members.readers(None).first() {
            self.pace_network(source, Direction::Received, blocks, Urgency::Maintenance).await;
        }
    }

    /// Like [`Self::pace`], for maintenance on all in-sync replicas.
    pub(crate) async fn pace_in_sync(self: &Rc<Self>, blocks: u32) {
        for member in self.members.in_sync() {
            self.pace(&member, blocks, Urgency::Maintenance).await;
        }
    }

    /// Reads from `member` under `lock`. See [`Peer::read_internal`].
    pub(crate) async fn read_from(
        self: &Rc<Self>,
        member: &Member<P>,
        lock: &RangeLock,
        scope: Scope,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> Result<ReadData<W::Buffer>, PeerError> {
        debug_assert!(
            self.is_stable(lock, extent, blocks),
            "no write changes blocks during an internal read"
        );
        self.call(member, lock, member.peer.read_internal(scope, extent, blocks)).await
    }

    /// Completes a read under a lock, after an optimistic attempt.
    async fn read_locked(
        self: &Rc<Self>,
        extent: ExtentIndex,
        blocks: Blocks,
        attempt: Attempt<W::Buffer, P>,
    ) -> Result<ReadData<W::Buffer>, ShardError> {
        let mut failed = None;
        match attempt {
            Attempt::Unusable => {}
            Attempt::Unleased(data) => return Ok(data),
            Attempt::Failed(member) => failed = Some(member),
        }
        if failed.is_none() {
            let lock = self.lock(extent, blocks, LockMode::Shared).await;
            if let Some(member) = self.select_reader()
                && let Some(scope) = self.head.scope()
            {
                let started = self.world.now();
                // Spare memory, because requests queued behind the lock may hold all pool buffers.
                let read = self
                    .call(&member, &lock, member.peer.read(scope, extent, blocks, BufferSource::Spare))
                    .await;
                member.round_trips.record(RequestKind::Read, started, self.world.now());
                match read {
                    Ok(data) => return Ok(data),
                    Err(_) => failed = Some(member),
                }
            }
        }
        self.read_exclusive(extent, blocks, failed).await
    }

    /// Reads from `first` and then from any other replica, and repairs what fails.
    async fn read_exclusive(
        self: &Rc<Self>,
        extent: ExtentIndex,
        blocks: Blocks,
        first: Option<Rc<Member<P>>>,
    ) -> Result<ReadData<W::Buffer>, ShardError> {
        let lock = self.lock(extent, blocks, LockMode::Exclusive).await;
        let (_lock, data) = Box::pin(self.read_head(lock, extent, blocks, first)).await;
        data
    }
}

impl<W: World, P: Peer<W>> Shard<W, P> {
    /// Reads up to [`World::MAX_BUFFER_BLOCKS`] whole blocks from one of the shard's extents.
    #[inline]
    pub async fn read(&self, extent: ExtentIndex, blocks: Blocks) -> Result<ReadData<W::Buffer>, ShardError> {
        let shard = &self.0;
        debug_assert!(shard.owns(extent), "a read is routed to the shard that orders its extent");
        shard.check_size(blocks)?;
        // Everything but the optimistic read is boxed, because this future is part of every host command.
        if shard.damage.has_unseen(extent, blocks) {
            let data = Box::pin(shard.read_exclusive(extent, blocks, None)).await;
            shard.ensure_leases().await?;
            return data;
        }
        let attempt = 'attempt: {
            let ignores_writes = || shard.world.bug(Bug::ReadInFlight);
            let range = LockRange { shard: shard.slot, extent, blocks };
            if shard.group.locks.has_writer(range) && !ignores_writes() {
                break 'attempt Attempt::Unusable;
            }
            let lock = shard.enqueue(extent, blocks, LockMode::Optimistic);
            // An optimistic lock blocks no other request, so waiting for a pool buffer is safe. Do so before calling
            // the replica, so that the wait does not count toward its timeout.
            let buffer = shard.world.buffer(blocks.count() as usize).await;
            let Some(member) = shard.select_reader() else { break 'attempt Attempt::Unusable };
            let Some(scope) = shard.head.scope() else { break 'attempt Attempt::Unusable };
            let guard = member.track_read();
            let role = member.role();
            let started = shard.world.now();
            let mut read = pin!(member.peer.read(scope, extent, blocks, BufferSource::Provided(buffer)));
            let read = poll_fn(|context| shard.poll_call(&member, role, &lock, read.as_mut(), context)).await;
            let ended = shard.world.now();
            guard.record(started, ended);
            member.round_trips.record(RequestKind::Read, started, ended);
            match read {
                Ok(_) if lock.is_invalidated() && !ignores_writes() => Attempt::Unusable,
                Ok(data) if !shard.has_leases() => Attempt::Unleased(data),
                Ok(data) => return Ok(data),
                Err(_) => Attempt::Failed(Rc::clone(&member)),
            }
        };
        let data = Box::pin(shard.read_locked(extent, blocks, attempt)).await;
        shard.ensure_leases().await?;
        data
    }
}
