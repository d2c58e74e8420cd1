//! The entry point of host I/O on one core. A volume's gate exists for as long as the volume is exported, and admits,
//! holds or rejects requests as the volume is opened and closed.
//!
//! A request may enter on any core. If that core owns the shard, the request runs in the caller's future. Otherwise it
//! costs one call to the owner's gate, and its buffer is shared without copying. A Flush calls only the owners that
//! have dirty shards (PROTOCOL R20).

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_cipher::BlockCipher;
use ashlar_io::sync::Notify;
use ashlar_io::{
    BLOCK_BYTES, Buffer, Bug, CoreId, HostIdentity, PrimaryEpoch, SegmentIndex, VolumeId, World,
};
use ashlar_replication::layout::Piece;
use ashlar_replication::{Layout, PeerError, ShardError, VolumeError};
use ashlar_store::lane::ReadData;
use ashlar_store::qos::{Cost, Direction, FairQueue, FlowId, NetworkThrottle, Permit, Scope, TrafficClass};
use smallvec::SmallVec;

use super::encryption::{GateCipher, Protection};
use super::open_volume::OpenVolume;
use super::platform::{BufferOf, DataOf, RequestOf, RequestStage};
use super::request::{Durability, IoError, ShardRequest, ShardResponse, is_demoted};
use super::request_ages::RequestAges;
use super::route::{INLINE_FLUSH_CALLS, ShardRoute};
use super::server_node::ServerCalls;
use super::space_wait::{SpaceWait, SpaceWaiters};
use super::write_loss::{Awareness, HostController, LossNotice, LossReports};
use crate::rate_limiter::RateLimiter;
use crate::task::until;

/// How long a request waits for a suspended volume. Shorter than the host's 30 s command timeout, so that the host gets
/// a retryable error first.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Fails the volume if a request has found its last in-sync replica stopped. The shards report that only once the
/// control plane has refused to remove the replica, and not at all after a failed flush.
fn note_failure<C: ServerCalls>(volume: &OpenVolume<C>, error: &VolumeError) {
    volume.record_error(error);
    if let VolumeError::Shard(ShardError::Failed { cause: PeerError::Stopped { .. }, .. }) = error {
        volume.has_failed.set(true);
    }
}

#[cold]
pub(super) fn request_failed<C: ServerCalls>(
    volume: &OpenVolume<C>,
    error: impl Into<VolumeError>,
) -> IoError {
    let error = error.into();
    note_failure(volume, &error);
    error.into()
}

async fn execute_in_background<C: GateCalls>(
    volume: &OpenVolume<C>,
    piece: &Piece,
    request: &RequestOf<C>,
) -> Result<ShardResponse<BufferOf<C>>, IoError> {
    debug_assert!(piece.is_aligned(), "transfers have whole blocks");
    let Some(shard) = volume.shards.shard(piece.segment, piece.shard) else {
        return volume.execute_unwritten(piece.segment, request).await;
    };
    let blocks = piece.range.blocks;
    let result = match request {
        ShardRequest::Read => shard.read_in_background(piece.extent, blocks).await.map(|read| match read {
            ReadData::Zeroes => ShardResponse::Done,
            ReadData::Buffer(buffer) => ShardResponse::Blocks(buffer),
        }),
        ShardRequest::Write(data, _) | ShardRequest::PartialWrite(data, _) => {
            shard.write_in_background(piece.extent, blocks, data.clone()).await.map(|()| ShardResponse::Done)
        }
        ShardRequest::Clear(_) => {
            shard.clear_in_background(piece.extent, blocks).await.map(|()| ShardResponse::Done)
        }
    };
    result.map_err(|error| request_failed(volume, error))
}

/// The queue ID of requests that do not come from a host.
const INTERNAL_QUEUE: u64 = 0;

/// Access to the gates of the other cores.
pub trait GateCalls: ServerCalls {
    /// Runs a task on a core, in the manner of [`super::CoreCalls::call`], with the volume's gate if that core has one.
    fn call_gate<T, F, Fut>(
        &self,
        core: CoreId,
        volume: VolumeId,
        task: F,
    ) -> impl Future<Output = Option<T>> + Unpin + use<Self, T, F, Fut> + 'static
    where
        T: Send + 'static,
        F: FnOnce(Option<Rc<IoGate<Self>>>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static;
}

pub(super) enum GateState<C: GateCalls> {
    /// This node is not the primary, so requests fail immediately.
    Standby,
    Open(Rc<OpenVolume<C>>),
    /// The last in-sync replica is on a missing device, so requests wait.
    Suspended,
}

/// For how long every write is made durable before it completes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum WriteThrough {
    Off,
    /// The volume has failed, and the set of its unflushed writes must not grow (PROTOCOL R36, R37).
    UntilReopened,
    Always,
}

/// See the [module documentation](self).
pub struct IoGate<C: GateCalls> {
    id: VolumeId,
    world: C::World,
    core_id: CoreId,
    platform: Rc<C>,
    pub(super) route: RefCell<ShardRoute>,
    state: RefCell<GateState<C>>,
    /// Number of state and route changes.
    generation: Cell<u64>,
    changed: Notify,
    queue: FairQueue,
    /// Of the requests that have entered on this core.
    pub(super) ages: RequestAges,
    network: NetworkThrottle,
    limiter: RefCell<Option<RateLimiter>>,
    write_through: Cell<WriteThrough>,
    /// Whether writes fail in a full pool. Those of a reserved volume wait (SNAPSHOTS F10).
    is_thin: Cell<bool>,
    space_waiters: SpaceWaiters,
    losses: RefCell<LossReports>,
    /// The hosts that would be told of a loss of writes, in order. Almost always one.
    recorded_hosts: RefCell<Vec<HostIdentity>>,
    /// Number of writes to this core's shards that have waited for a flush.
    pub(super) flushed_writes: Cell<u64>,
    /// `None` unless the volume is encrypted.
    cipher: Option<GateCipher>,
}

impl<C: GateCalls> IoGate<C> {
    pub(super) fn new(
        platform: Rc<C>,
        core_id: CoreId,
        network: NetworkThrottle,
        id: VolumeId,
        route: ShardRoute,
        protection: Protection,
    ) -> Self {
        let queue =
            FairQueue::new(Scope::Volume { id: id.into(), volume: Arc::default(), node: Arc::default() });
        Self {
            id,
            world: platform.world().clone(),
            core_id,
            platform,
            route: RefCell::new(route),
            state: RefCell::new(GateState::Standby),
            generation: Cell::new(0),
            changed: Notify::new(),
            queue,
            ages: RequestAges::default(),
            network,
            limiter: RefCell::default(),
            write_through: Cell::new(WriteThrough::Off),
            is_thin: Cell::new(false),
            space_waiters: SpaceWaiters::default(),
            losses: RefCell::default(),
            recorded_hosts: RefCell::default(),
            flushed_writes: Cell::new(0),
            cipher: (protection == Protection::Encrypted).then(GateCipher::default),
        }
    }

    pub fn layout(&self) -> Layout {
        self.route.borrow().layout
    }

    pub(crate) fn route(&self) -> ShardRoute {
        self.route.borrow().clone()
    }

    /// Returns the size of the volume's allocated extents, or `None` if the volume is not open on this node.
    pub fn allocated_bytes(&self) -> Option<u64> {
        let is_open = matches!(*self.state.borrow(), GateState::Open(_));
        is_open.then(|| self.route.borrow().allocation.bytes())
    }

    pub(super) fn volume(&self) -> Option<Rc<OpenVolume<C>>> {
        match &*self.state.borrow() {
            GateState::Open(volume) => Some(Rc::clone(volume)),
            GateState::Standby | GateState::Suspended => None,
        }
    }

    /// Changes the state. If the volume was open, cancels its background tasks and returns it for draining.
    pub(super) fn set_state(&self, state: GateState<C>) -> Option<Rc<OpenVolume<C>>> {
        self.generation.set(self.generation.get() + 1);
        self.changed.notify_all();
        match state {
            // Closing a suspended volume does not wait for its writes.
            GateState::Suspended => self.stop_caching(),
            GateState::Open(_) if self.write_through.get() == WriteThrough::UntilReopened => {
                self.write_through.set(WriteThrough::Off);
            }
            GateState::Open(_) | GateState::Standby => {}
        }
        let GateState::Open(volume) = self.state.replace(state) else { return None };
        volume.closed.cancel();
        Some(volume)
    }

    /// Replaces the route of an open volume, and retries the requests that are waiting for a segment to open.
    pub fn update_route(&self, route: ShardRoute) {
        debug_assert!(route.flushes_all_owners(), "each owner of a shard has a dirty flag (R20)");
        self.route.replace(route);
        self.generation.set(self.generation.get() + 1);
        self.changed.notify_all();
    }

    /// Makes every write to this core's shards durable before it completes, including the writes in flight. Cannot be
    /// undone. Used for write-through volumes (NVME N16) and during a shutdown (PROTOCOL R13).
    pub fn enable_write_through(&self) {
        self.write_through.set(WriteThrough::Always);
    }

    /// Sets whether writes fail in a full pool, including those that are waiting.
    pub fn set_thin(&self, is_thin: bool) {
        self.is_thin.set(is_thin);
    }

    fn stop_caching(&self) {
        self.write_through.update(|mode| mode.max(WriteThrough::UntilReopened));
    }

    /// Sets the latest possible loss of writes. A takeover calls this on all cores before it admits I/O on any.
    pub fn set_loss_notice(&self, notice: Option<LossNotice>) {
        self.losses.borrow_mut().set_notice(notice);
    }

    /// Sets the hosts for which [`Self::may_cache_writes_of`] holds.
    pub fn set_recorded_hosts(&self, hosts: &BTreeSet<HostIdentity>) {
        self.recorded_hosts.replace(hosts.iter().copied().collect());
    }

    /// Returns whether a host would be told of a loss. Until then, its writes must be durable (PROTOCOL R37).
    #[inline]
    pub fn may_cache_writes_of(&self, host: HostIdentity) -> bool {
        let hosts = self.recorded_hosts.borrow();
        hosts.first() == Some(&host)
            || hosts.binary_search(&host).is_ok()
            || self.world.bug(Bug::CacheUnrecordedWrites)
    }

    /// Notes that a host has no state from before `sender` connected (PROTOCOL R37).
    ///
    /// # Errors
    /// Fails unless the volume is open, because only then is its latest loss known.
    pub async fn record_reboot(&self, sender: HostController) -> Result<(), IoError> {
        self.open_volume().await?;
        if self.losses.borrow().pending_loss(sender).is_none() {
            return Ok(());
        }
        let record = move |gate: Option<Rc<Self>>| async move {
            gate.map(|gate| gate.losses.borrow_mut().record_reboot(sender))
        };
        self.platform.call_gate(CoreId::FIRST, self.id, record).await.flatten().ok_or(IoError::NotPrimary)
    }

    pub(crate) fn configure_qos(&self, scope: Scope, limiter: Option<RateLimiter>) {
        self.queue.set_scope(scope);
        self.limiter.replace(limiter);
        self.changed.notify_all();
    }

    /// Lets an encrypted volume accept requests.
    pub(crate) fn unlock(&self, cipher: BlockCipher) {
        if let Some(own) = &self.cipher {
            own.unlock(cipher);
        }
    }

    /// Returns the data to store at a byte offset: `source` or else the contents of `buffer`, encrypted if the volume
    /// is. Both must have the same length. The result can be submitted any number of times.
    ///
    /// # Errors
    /// Fails with [`IoError::NotPrimary`] if the volume is locked.
    #[inline]
    pub fn seal(
        &self,
        offset: u64,
        source: Option<&[u8]>,
        mut buffer: BufferOf<C>,
    ) -> Result<DataOf<C>, IoError> {
        match (&self.cipher, source) {
            (Some(cipher), _) => cipher.run(|cipher| cipher.encrypt(offset, source, &mut buffer))?,
            (None, Some(source)) => buffer.copy_from_slice(source),
            (None, None) => {}
        }
        Ok(buffer.freeze())
    }

    /// Decrypts the bytes of `piece` in the verified blocks that cover it, if the volume is encrypted.
    #[inline]
    pub(crate) fn unseal(&self, piece: &Piece, blocks: &mut [u8]) -> Result<(), IoError> {
        let Some(cipher) = &self.cipher else { return Ok(()) };
        let within = piece.range.blocks.first() as usize * BLOCK_BYTES + piece.range.skip;
        let offset = self.layout().offset(piece.segment, piece.extent) + within as u64;
        cipher.run(|cipher| cipher.decrypt(offset, &mut blocks[piece.range.skip..][..piece.range.len]))
    }

    /// Charges a command with `bytes` of data to the volume's limits, unless it would have to wait (PROTOCOL Q1).
    #[inline]
    pub fn try_admit(&self, bytes: u64) -> bool {
        self.limiter.borrow().as_ref().is_none_or(|limiter| limiter.try_reserve(bytes, self.world.now()))
    }

    /// Charges a command to the volume's limits and waits until it may start. Returns early if this node is not the
    /// primary, so that the host can use another path.
    pub async fn admit(&self, bytes: u64) {
        while !matches!(*self.state.borrow(), GateState::Standby) {
            let now = self.world.now();
            let start = self.limiter.borrow().as_ref().map_or(now, |limiter| limiter.reserve(bytes, now));
            if start == now {
                return;
            }
            // A change of the limits or of the state ends the wait, and the command is then charged again.
            let slept = until(self.changed.notified(), self.world.sleep(start - now)).await;
            if slept.is_some() {
                return;
            }
        }
    }

    /// Enqueues a piece in this core's fair queue for the volume (PROTOCOL Q1).
    #[inline(always)]
    fn enqueue(&self, piece: &Piece, request: &RequestOf<C>, cancel: Option<&C::CancelToken>) -> Permit<'_> {
        let cost = match request {
            ShardRequest::Read => Cost::read(piece.range.blocks.count()),
            ShardRequest::Write(..) | ShardRequest::PartialWrite(..) => {
                Cost::write(piece.range.blocks.count())
            }
            ShardRequest::Clear(_) => Cost::write(0),
        };
        let queue = match cancel {
            Some(token) if !self.world.bug(Bug::FifoHostQueues) => C::queue_id(token),
            _ => INTERNAL_QUEUE,
        };
        self.queue.enter(FlowId(queue), cost, self.world.now())
    }

    /// Counts the data that a piece moves between the host and this node (PROTOCOL Q3).
    #[inline]
    fn record_traffic(&self, piece: &Piece, request: &RequestOf<C>) {
        let direction = match request {
            ShardRequest::Read => Direction::Sent,
            ShardRequest::Write(..) | ShardRequest::PartialWrite(..) => Direction::Received,
            ShardRequest::Clear(_) => return,
        };
        self.network.record(direction, TrafficClass::Hosts, piece.range.len);
    }

    /// Waits until the volume is open in a generation later than `generation`.
    async fn wait_for_open(&self, generation: u64) -> Result<Rc<OpenVolume<C>>, IoError> {
        debug_assert!(generation <= self.generation.get(), "the generation of a gate never decreases");
        let wait = async {
            loop {
                match &*self.state.borrow() {
                    GateState::Standby => return Err(IoError::NotPrimary),
                    GateState::Open(volume) if self.generation.get() > generation => {
                        return Ok(Rc::clone(volume));
                    }
                    GateState::Open(_) | GateState::Suspended => {}
                }
                self.changed.notified().await;
            }
        };
        until(self.world.sleep(OPEN_TIMEOUT), wait).await.unwrap_or(Err(IoError::NotReady))
    }

    /// Waits until a request that failed temporarily under `generation` is worth retrying.
    async fn wait_for_retry<'a>(
        &'a self,
        error: IoError,
        segment: SegmentIndex,
        generation: u64,
        wait: &mut Option<SpaceWait<'a>>,
    ) -> Result<(), IoError> {
        let now = self.world.now();
        let delay = match error {
            IoError::NoSpace if self.is_thin.get() || self.world.bug(Bug::FailReservedWrite) => {
                return Err(IoError::NoSpace);
            }
            IoError::NoSpace => wait.get_or_insert_with(|| self.space_waiters.enter(now)).while_full(now),
            IoError::AwaitingSpace if self.world.bug(Bug::FailWriteBeforeMove) => {
                return Err(IoError::NoSpace);
            }
            IoError::AwaitingSpace => {
                let wait = wait.get_or_insert_with(|| self.space_waiters.enter(now));
                if let Some(volume) = self.volume() {
                    volume.record_space_wait(segment, wait.elapsed(now));
                }
                wait.while_freeing(now)
            }
            _ => return self.wait_for_open(generation).await.map(drop),
        };
        // A volume that closes sends its hosts to the next primary at once.
        until(self.changed.notified(), self.world.sleep(delay.ok_or(IoError::AwaitingSpace)?)).await;
        Ok(())
    }

    /// Executes one piece of a request on the core that owns its shard, retrying if the volume is reopened. `cancel` is
    /// checked on that core, after the last wait before the shard orders the request (PROTOCOL R9).
    ///
    /// # Errors
    /// See [`IoError`].
    #[inline]
    #[expect(clippy::manual_async_fn, reason = "only an async block can force its poll to be inlined")]
    pub fn submit(
        &self,
        piece: &Piece,
        request: &RequestOf<C>,
        cancel: Option<&C::CancelToken>,
    ) -> impl Future<Output = Result<ShardResponse<BufferOf<C>>, IoError>> {
        #[inline(always)]
        async move {
            // Even the holes of a locked volume must not be read (ENCRYPTION E5).
            if self.cipher.as_ref().is_some_and(GateCipher::is_locked) {
                return Err(IoError::NotPrimary);
            }
            let _in_flight = self.ages.start();
            let mut space_wait = None;
            loop {
                let mut permit = self.enqueue(piece, request, cancel);
                (&mut permit).await;
                // A late read is harmless, and need not carry its token to another core.
                let cancel = if matches!(request, ShardRequest::Read) { None } else { cancel };
                let generation = self.generation.get();
                let owner =
                    self.route.borrow().owner(piece.segment, piece.shard).ok_or(IoError::NotPrimary)?;
                let result = if owner == self.core_id {
                    self.execute(piece, request, cancel).await
                } else {
                    self.forward(owner, piece, request, cancel).await
                };
                permit.complete(self.world.now());
                self.record_traffic(piece, request);
                let error = match result {
                    Err(error @ (IoError::NotReady | IoError::AwaitingSpace | IoError::NoSpace)) => error,
                    Ok(ShardResponse::Blocks(mut blocks)) => {
                        return self.unseal(piece, &mut blocks).map(|()| ShardResponse::Blocks(blocks));
                    }
                    result => return result,
                };
                Box::pin(self.wait_for_retry(error, piece.segment, generation, &mut space_wait)).await?;
            }
        }
    }

    /// Like [`Self::submit`], for whole blocks of an import or restore, on the core that owns their shard. They are
    /// paced as background I/O instead of being queued (PROTOCOL Q3), and are durable only after a flush. They
    /// fail in a full pool, because their operation reports that, and can be repeated.
    pub(crate) async fn submit_in_background(
        &self,
        volume: &OpenVolume<C>,
        piece: &Piece,
        request: &RequestOf<C>,
    ) -> Result<ShardResponse<BufferOf<C>>, IoError> {
        let mut space_wait = None;
        loop {
            let generation = self.generation.get();
            // The first write to a segment may give its shards other owners.
            if self.route.borrow().owner(piece.segment, piece.shard) != Some(self.core_id) {
                return Err(IoError::NotReady);
            }
            let error = match execute_in_background(volume, piece, request).await {
                Err(error @ (IoError::NotReady | IoError::AwaitingSpace)) => error,
                Ok(ShardResponse::Blocks(mut blocks)) => {
                    return self.unseal(piece, &mut blocks).map(|()| ShardResponse::Blocks(blocks));
                }
                result => return result,
            };
            self.wait_for_retry(error, piece.segment, generation, &mut space_wait).await?;
        }
    }

    /// Calls [`Self::execute`] on another core.
    #[inline]
    async fn forward(
        &self,
        owner: CoreId,
        piece: &Piece,
        request: &RequestOf<C>,
        cancel: Option<&C::CancelToken>,
    ) -> Result<ShardResponse<BufferOf<C>>, IoError> {
        let started = self.world.now();
        let arguments = (*piece, request.clone(), cancel.cloned());
        let call = self.platform.call_gate(owner, self.id, move |gate| async move {
            let (piece, request, cancel) = &arguments;
            let (result, on_owner) = match &gate {
                Some(gate) => {
                    let started = gate.world.now();
                    (gate.execute(piece, request, cancel.as_ref()).await, gate.world.now().since(started))
                }
                None => (Err(IoError::NotPrimary), Duration::ZERO),
            };
            // Return the token, so that only the queue's core writes its reference count.
            (result, on_owner, arguments.2)
        });
        let (result, on_owner, _cancel) = call.await.ok_or(IoError::NotReady)?;
        let elapsed = self.world.now().since(started).saturating_sub(on_owner);
        result.inspect(|_| C::record_latency(RequestStage::CrossCore, request, piece.range.len, elapsed))
    }

    /// Executes one piece on a shard of this core.
    #[inline]
    #[expect(clippy::manual_async_fn, reason = "only an async block can force its poll to be inlined")]
    fn execute(
        &self,
        piece: &Piece,
        request: &RequestOf<C>,
        cancel: Option<&C::CancelToken>,
    ) -> impl Future<Output = Result<ShardResponse<BufferOf<C>>, IoError>> {
        #[inline(always)]
        async move {
            let volume = self.volume().ok_or_else(|| self.closed_error())?;
            debug_assert!(!volume.closed.is_canceled(), "no request starts on a volume that has been closed");
            if cancel.is_some_and(C::is_canceled) && !self.world.bug(Bug::StartLateCommand) {
                return Err(IoError::Canceled);
            }
            let Some(shard) = volume.shards.shard(piece.segment, piece.shard) else {
                return Box::pin(volume.execute_unwritten(piece.segment, request)).await;
            };
            let started = self.world.now();
            let record_latency = || {
                let elapsed = self.world.now().since(started);
                C::record_latency(RequestStage::Replication, request, piece.range.len, elapsed);
            };
            // The rare operations are boxed, because this future is part of every host command.
            let (traced, durability) = match request {
                ShardRequest::Read => {
                    let read = shard.read(piece.extent, piece.range.blocks).await;
                    record_latency();
                    return match read {
                        Err(error) => Err(request_failed(&volume, error)),
                        Ok(ReadData::Zeroes) => Ok(ShardResponse::Done),
                        Ok(ReadData::Buffer(buffer)) => Ok(ShardResponse::Blocks(buffer)),
                    };
                }
                ShardRequest::Write(data, durability)
                    if piece.is_aligned() && data.len() == piece.range.len =>
                {
                    let written = shard.write(piece.extent, piece.range.blocks, data.clone()).await;
                    (written.map_err(|error| request_failed(&volume, error))?, durability)
                }
                ShardRequest::Write(data, durability) | ShardRequest::PartialWrite(data, durability) => {
                    let written = Box::pin(volume.shards.write_unaligned(piece, data)).await;
                    (written.map_err(|error| request_failed(&volume, error))?, durability)
                }
                ShardRequest::Clear(durability) => {
                    Box::pin(volume.shards.clear(piece))
                        .await
                        .map_err(|error| request_failed(&volume, error))?;
                    (None, durability)
                }
            };
            let must_be_durable =
                *durability == Durability::Durable || self.write_through.get() != WriteThrough::Off;
            if must_be_durable && shard.may_need_flush() {
                shard.flush().await.map_err(|error| request_failed(&volume, error))?;
                if !matches!(request, ShardRequest::Clear(_)) {
                    self.flushed_writes.update(|writes| writes + 1);
                }
            }
            record_latency();
            Ok(traced.map_or(ShardResponse::Done, ShardResponse::Traced))
        }
    }

    fn closed_error(&self) -> IoError {
        if matches!(*self.state.borrow(), GateState::Standby) {
            IoError::NotPrimary
        } else {
            IoError::NotReady
        }
    }

    /// Executes a host's Flush command. `failures_received` of the controller's earlier ones have failed and are known
    /// to have reached the host.
    ///
    /// # Errors
    /// Fails with [`IoError::WritesLost`] if the host has yet to learn of a possible loss (PROTOCOL R37).
    pub async fn flush_for(&self, sender: HostController, failures_received: u32) -> Result<(), IoError> {
        let epoch = self.open_volume().await?.membership.epoch;
        match self.flush().await {
            Err(IoError::Failed(_)) => {
                Err(Box::pin(self.report_failed_flush(epoch, sender, failures_received)).await)
            }
            Err(error) => Err(error),
            Ok(()) => {
                let pending = self.losses.borrow().pending_loss(sender);
                match pending {
                    Some(_) if self.world.bug(Bug::HideWriteLoss) => Ok(()),
                    Some(loss) => Box::pin(self.report_loss(loss, sender, failures_received)).await,
                    None => Ok(()),
                }
            }
        }
    }

    /// Fails a Flush that covers the lost writes of `epoch`, unless the sender has seen one fail.
    async fn report_loss(
        &self,
        epoch: PrimaryEpoch,
        sender: HostController,
        failures_received: u32,
    ) -> Result<(), IoError> {
        let decide = move |gate: Option<Rc<Self>>| async move {
            gate.map(|gate| gate.losses.borrow_mut().decide(epoch, sender, failures_received))
        };
        let awareness = self.platform.call_gate(CoreId::FIRST, self.id, decide).await.flatten();
        match awareness.ok_or(IoError::NotPrimary)? {
            Awareness::Unaware => Err(IoError::WritesLost),
            Awareness::Informed => {
                self.losses.borrow_mut().mark_informed(epoch, sender.host);
                Ok(())
            }
        }
    }

    /// Returns the error for a Flush that has failed on the last replica in `epoch`. It stands for all writes of that
    /// epoch, so the host's next Flush waits for the takeover, and need not fail again.
    async fn report_failed_flush(
        &self,
        epoch: PrimaryEpoch,
        sender: HostController,
        failures_received: u32,
    ) -> IoError {
        let generation = self.generation.get();
        let stop_caching = move |gate: Option<Rc<Self>>| async move {
            if let Some(gate) = gate
                && let Some(volume) = gate.volume()
                && volume.membership.epoch == epoch
            {
                gate.stop_caching();
                volume.has_failed.set(true);
            }
        };
        for core in CoreId::all(self.platform.core_count()) {
            self.platform.call_gate(core, self.id, stop_caching).await;
        }
        match self.report_loss(epoch, sender, failures_received).await {
            Ok(()) => self.wait_for_open(generation).await.err().unwrap_or(IoError::NotReady),
            Err(error) => error,
        }
    }

    /// Makes all completed writes durable, whichever core they entered on (PROTOCOL R20).
    ///
    /// # Errors
    /// A device failure is not retryable, because cached writes stay lost even if the device returns (NVME N16).
    pub async fn flush(&self) -> Result<(), IoError> {
        let _in_flight = self.ages.start();
        // The flags are valid only while the volume is open. Opening it made the writes of earlier epochs durable.
        self.open_volume().await?;
        let mut cores = self.route.borrow().cores_to_flush(self.core_id);
        if self.world.bug(Bug::FlushOneCore) {
            cores.truncate(1);
        }
        let flush =
            |gate: Option<Rc<Self>>| async move { gate.ok_or(IoError::NotPrimary)?.flush_owned().await };
        let others = cores.iter().filter(|owner| **owner != self.core_id);
        let calls: SmallVec<_, INLINE_FLUSH_CALLS> =
            others.map(|owner| self.platform.call_gate(*owner, self.id, flush)).collect();
        let mut result = if cores.contains(&self.core_id) { self.flush_owned().await } else { Ok(()) };
        for call in calls {
            result = match call.await.unwrap_or(Err(IoError::NotReady)) {
                // A retryable error must not hide lost writes.
                lost @ Err(IoError::Failed(_)) => lost,
                other => result.and(other),
            };
        }
        result
    }

    async fn open_volume(&self) -> Result<Rc<OpenVolume<C>>, IoError> {
        match self.volume() {
            Some(volume) => Ok(volume),
            None => Box::pin(self.wait_for_open(0)).await,
        }
    }

    /// Flushes this core's dirty shards and checks that this node is still the primary.
    async fn flush_owned(&self) -> Result<(), IoError> {
        let volume = self.open_volume().await?;
        let flushed = volume.shards.flush().await.inspect_err(|error| note_failure(&volume, error));
        flushed.map_err(|error| {
            if is_demoted(&error) { IoError::NotPrimary } else { IoError::Failed(Box::new(error)) }
        })?;
        volume.shards.confirm_primary().await.map_err(|error| request_failed(&volume, error))
    }
}
