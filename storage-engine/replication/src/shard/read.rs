//! The read path. Any in-sync replica can serve a read, but incomplete writes are never visible (PROTOCOL R11, S8).

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;

use ashlar_io::{Bug, World};
use ashlar_store::Blocks;
use ashlar_store::lane::{BufferSource, ReadData};

use crate::member::{Member, Role};
use crate::peer::{Peer, PeerError};
use crate::range_lock::{LockMode, RangeLock};
use crate::shard::{Shard, ShardError, ShardState};

/// Counts a read as in flight, for load balancing.
struct ReadGuard<'a>(&'a Cell<u32>);

impl<'a> ReadGuard<'a> {
    fn new(reads: &'a Cell<u32>) -> Self {
        reads.set(reads.get() + 1);
        Self(reads)
    }
}

impl Drop for ReadGuard<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Selects the in-sync replica with the fewest reads in flight, breaking ties round-robin.
    fn select_reader(&self) -> Option<Rc<Member<P>>> {
        let members = self.members.borrow();
        let start = self.next_reader.get();
        self.next_reader.set(start.wrapping_add(1));
        let stale = self.world.bug(Bug::ReadStaleReplica);
        (0..members.len())
            .map(|step| &members[(start + step) % members.len()])
            .filter(|member| stale || member.role.get() == Role::InSync)
            .min_by_key(|member| member.reads.get())
            .cloned()
    }

    /// Awaits a replica request under the watchdog. Fails early if the shard is demoted or the replica's role changes
    /// to anything but in sync.
    pub(crate) async fn call<T>(
        self: &Rc<Self>,
        member: &Member<P>,
        lock: &RangeLock,
        request: impl Future<Output = Result<T, PeerError>>,
    ) -> Result<T, PeerError> {
        let _guard = ReadGuard::new(&member.reads);
        let role = member.role.get();
        if role == Role::Out {
            // A request to a detached replica would never time out.
            return Err(PeerError::Detached);
        }
        lock.start_wait(self.world.now());
        self.start_watchdog();
        let mut request = pin!(request);
        let response = poll_fn(|context| match request.as_mut().poll(context) {
            Poll::Ready(response) => Poll::Ready(response),
            Poll::Pending => {
                if let Some(epoch) = self.demoted_by.get() {
                    return Poll::Ready(Err(PeerError::Fenced { epoch }));
                }
                let current_role = member.role.get();
                if current_role != role && current_role != Role::InSync {
                    return Poll::Ready(Err(PeerError::Detached));
                }
                lock.set_pending(member.bit, context);
                Poll::Pending
            }
        })
        .await;
        lock.clear_pending();
        // Discard the response if the replica was detached in the meantime.
        if member.role.get() == Role::Out { Err(PeerError::Detached) } else { response }
    }

    /// Reads from `member` under `lock`. Uses spare memory to avoid deadlock, because requests queued behind the lock
    /// may hold all pool buffers.
    pub(crate) async fn read_from(
        self: &Rc<Self>,
        member: &Member<P>,
        lock: &RangeLock,
        extent: u32,
        blocks: Blocks,
    ) -> Result<ReadData<W::Buffer>, PeerError> {
        self.call(member, lock, member.peer.read(extent, blocks, BufferSource::Spare)).await
    }

    async fn read(self: &Rc<Self>, extent: u32, blocks: Blocks) -> Result<ReadData<W::Buffer>, ShardError> {
        self.resolve_suspects(extent, blocks).await;
        let in_flight = self.world.bug(Bug::ReadInFlight);
        let mut failed = None;
        if in_flight || !self.locks.has_writer(self.extent_slot(extent), blocks) {
            let optimistic = self.lock(extent, blocks, LockMode::Optimistic).await;
            let rollbacks = self.rollbacks.get();
            // An optimistic lock blocks no other request, so waiting for a pool buffer is safe. Do so before calling
            // the replica, so that the wait does not count toward its timeout.
            let buffer = self.world.buffer(blocks.count() as usize).await;
            if let Some(member) = self.select_reader() {
                let read = member.peer.read(extent, blocks, BufferSource::Provided(buffer));
                match self.call(&member, &optimistic, read).await {
                    Ok(data) if in_flight || !optimistic.is_invalidated() => return Ok(data),
                    Ok(data) => {
                        // The data may come from a write that has not reached all replicas. Wait for that write.
                        drop(optimistic);
                        let _lock = self.lock(extent, blocks, LockMode::Shared).await;
                        if rollbacks == self.rollbacks.get() {
                            return Ok(data);
                        }
                    }
                    Err(error) => failed = Some((member, error)),
                }
            }
        }
        if failed.is_none() {
            let lock = self.lock(extent, blocks, LockMode::Shared).await;
            if let Some(member) = self.select_reader() {
                match self.read_from(&member, &lock, extent, blocks).await {
                    Ok(data) => return Ok(data),
                    Err(error) => failed = Some((member, error)),
                }
            }
        }
        let first = failed.map(|(member, _)| member);
        let lock = self.lock(extent, blocks, LockMode::Exclusive).await;
        let (_lock, data) = self.read_and_repair(lock, extent, blocks, first).await;
        data
    }
}

impl<W: World, P: Peer<W>> Shard<W, P> {
    /// Reads up to [`World::MAX_BUFFER_BLOCKS`] whole blocks from one of the shard's extents.
    pub async fn read(&self, extent: u32, blocks: Blocks) -> Result<ReadData<W::Buffer>, ShardError> {
        self.0.check_size(blocks)?;
        let started = self.0.world.now();
        let data = self.0.read(extent, blocks).await;
        self.0.ensure_leases().await?;
        self.0.load.record_request(started, self.0.world.now());
        data
    }
}
