//! The entry point of host I/O on one core. A volume's gate exists for as long as the volume is exported, and admits,
//! holds or rejects requests as the volume is opened and closed.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{Buffer, Bug, World};
use ashlar_replication::layout::Piece;
use ashlar_replication::{Layout, PeerError, ShardError, Traced, VolumeError};
use ashlar_store::lane::ReadData;

use super::open_volume::OpenVolume;
use super::platform::{BufferOf, CoreId, CorePlatform};
use crate::task::until;

/// How long a request waits for a suspended volume. Shorter than the host's 30 s command timeout, so that the host gets
/// a retryable error first.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Maps volume offsets to shards and their cores.
#[derive(Debug, Clone)]
pub struct ShardRoute {
    /// The volume's geometry.
    pub layout: Layout,
    /// Owner core of each shard, indexed by `segment * shards + shard`. Empty if the volume is not open.
    pub cores: Arc<[CoreId]>,
}

impl ShardRoute {
    /// Returns the core that owns a shard.
    pub fn owner(&self, segment: u32, shard: u32) -> Option<CoreId> {
        self.cores.get(segment as usize * self.layout.shards() as usize + shard as usize).copied()
    }
}

/// When a write may be acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The data may still be in a volatile cache.
    Cached,
    /// The data must be durable (FUA).
    Durable,
}

/// The operation to perform on one piece of a host request.
#[derive(Debug, Clone)]
pub enum ShardRequest<D> {
    /// A read.
    Read,
    /// A write of whole blocks.
    Write(D, Durability),
    /// A write that is not block-aligned.
    PartialWrite(D, Durability),
    /// Deallocation or zeroing.
    Clear(Durability),
}

/// Result of a [`ShardRequest`].
#[derive(Debug)]
pub enum ShardResponse<B> {
    /// A completed write or clear, or a read of only zeroes.
    Done,
    /// A completed write that was sampled for tracing.
    Traced(Traced),
    /// The whole blocks that cover the piece.
    Blocks(B),
}

/// A failed host request, classified by what the host should do.
#[derive(Debug, thiserror::Error)]
pub enum IoError {
    /// The host should retry on this path.
    #[error("volume is suspended")]
    NotReady,
    /// The host should retry on another path.
    #[error("this node is not the primary")]
    NotPrimary,
    /// The request was not started, because its controller has ended (PROTOCOL R9).
    #[error("request was canceled")]
    Canceled,
    /// A device is full.
    #[error("no space left")]
    NoSpace,
    /// No replica has valid data.
    #[error("unrecovered read error")]
    Unrecovered,
    /// Any other failure. Not retryable.
    #[error(transparent)]
    Failed(Box<VolumeError>),
}

fn is_demoted(error: &VolumeError) -> bool {
    matches!(
        error,
        VolumeError::Shard(
            ShardError::Demoted { .. } | ShardError::Failed { cause: PeerError::Fenced { .. }, .. }
        )
    )
}

/// Fails the volume if its last in-sync replica has stopped. Nothing else reports a brief outage of a remote device.
fn note_failure<C: CorePlatform>(volume: &OpenVolume<C>, error: &VolumeError) {
    if let VolumeError::Shard(ShardError::Failed { cause: PeerError::Stopped { .. }, .. }) = error {
        volume.has_failed.set(true);
    }
}

impl From<VolumeError> for IoError {
    fn from(error: VolumeError) -> Self {
        match error {
            error if is_demoted(&error) => Self::NotPrimary,
            VolumeError::Shard(
                ShardError::NoSpace { .. } | ShardError::Failed { cause: PeerError::Full { .. }, .. },
            ) => Self::NoSpace,
            VolumeError::Shard(ShardError::Unrecovered { .. }) => Self::Unrecovered,
            // The last in-sync device is missing but may return.
            VolumeError::ShardNotOpen { .. }
            | VolumeError::Shard(ShardError::Failed {
                cause: PeerError::Stopped { .. } | PeerError::TimedOut | PeerError::Detached,
                ..
            }) => Self::NotReady,
            error => Self::Failed(Box::new(error)),
        }
    }
}

pub(super) enum GateState<C: CorePlatform> {
    /// This node is not the primary, so requests fail immediately.
    Standby,
    Open(Rc<OpenVolume<C>>),
    /// The last in-sync replica is on a missing device, so requests wait.
    Suspended,
}

/// See the [module documentation](self).
pub struct IoGate<C: CorePlatform> {
    world: C::World,
    pub(super) route: RefCell<ShardRoute>,
    state: RefCell<GateState<C>>,
    /// Number of state changes.
    generation: Cell<u64>,
    changed: Notify,
}

impl<C: CorePlatform> IoGate<C> {
    pub(super) fn new(world: C::World, route: ShardRoute) -> Self {
        let (route, state) = (RefCell::new(route), RefCell::new(GateState::Standby));
        Self { world, route, state, generation: Cell::new(0), changed: Notify::new() }
    }

    /// Returns the volume's geometry.
    pub fn layout(&self) -> Layout {
        self.route.borrow().layout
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
        let GateState::Open(volume) = self.state.replace(state) else { return None };
        volume.closed.cancel();
        Some(volume)
    }

    /// Waits until the volume is open in a generation later than `generation`.
    async fn wait_for_open(&self, generation: u64) -> Result<Rc<OpenVolume<C>>, IoError> {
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

    /// Submits one piece of a request, retrying if the volume is reopened. `dispatch` must call [`IoGate::execute`] on
    /// the core that it is given.
    ///
    /// # Errors
    /// See [`IoError`].
    pub async fn submit<T, F>(&self, piece: &Piece, dispatch: impl Fn(CoreId) -> F) -> Result<T, IoError>
    where
        F: Future<Output = Result<T, IoError>>,
    {
        loop {
            let generation = self.generation.get();
            let owner = self.route.borrow().owner(piece.segment, piece.shard).ok_or(IoError::NotPrimary)?;
            match dispatch(owner).await {
                Err(IoError::NotReady) => {}
                result => return result,
            }
            self.wait_for_open(generation).await?;
        }
    }

    /// Executes one piece on the core that owns its shard. `is_canceled` is checked after the last wait before the
    /// shard orders the request (PROTOCOL R9).
    ///
    /// # Errors
    /// See [`IoError`].
    pub async fn execute(
        &self,
        piece: &Piece,
        request: ShardRequest<<BufferOf<C> as Buffer>::Data>,
        is_canceled: impl FnOnce() -> bool,
    ) -> Result<ShardResponse<BufferOf<C>>, IoError> {
        let volume = self.volume().ok_or_else(|| self.closed_error())?;
        if is_canceled() && !self.world.bug(Bug::StartLateCommand) {
            return Err(IoError::Canceled);
        }
        let is_read = matches!(request, ShardRequest::Read);
        let result = Self::execute_on(&volume, piece, request).await;
        let response = result.inspect_err(|error| note_failure(&volume, error))?;
        // The data may come from a joining replica, and include a write that the last in-sync replica lacks (D2).
        if is_read && volume.has_failed.get() { Err(IoError::NotReady) } else { Ok(response) }
    }

    async fn execute_on(
        volume: &OpenVolume<C>,
        piece: &Piece,
        request: ShardRequest<<BufferOf<C> as Buffer>::Data>,
    ) -> Result<ShardResponse<BufferOf<C>>, VolumeError> {
        let shards = &volume.shards;
        let (traced, durability) = match request {
            ShardRequest::Read => {
                return Ok(match shards.read(piece).await? {
                    ReadData::Zeroes => ShardResponse::Done,
                    ReadData::Buffer(buffer) => ShardResponse::Blocks(buffer),
                });
            }
            ShardRequest::Write(data, durability) => (shards.write(piece, data).await?, durability),
            ShardRequest::PartialWrite(data, durability) => {
                (shards.write_unaligned(piece, &data).await?, durability)
            }
            ShardRequest::Clear(durability) => (shards.clear(piece).await.map(|()| None)?, durability),
        };
        if durability == Durability::Durable
            && let Some(shard) = shards.shard(piece.segment, piece.shard)
        {
            shard.flush().await?;
        }
        Ok(traced.map_or(ShardResponse::Done, ShardResponse::Traced))
    }

    fn closed_error(&self) -> IoError {
        if matches!(*self.state.borrow(), GateState::Standby) {
            IoError::NotPrimary
        } else {
            IoError::NotReady
        }
    }

    /// Flushes this core's shards. A host's Flush command must call this on every core.
    ///
    /// # Errors
    /// A device failure is not retryable, because cached writes stay lost even if the device returns (NVME N16).
    pub async fn flush(&self) -> Result<(), IoError> {
        let volume = match self.volume() {
            Some(volume) => volume,
            None => self.wait_for_open(0).await?,
        };
        let flushed = volume.shards.flush().await.inspect_err(|error| note_failure(&volume, error));
        flushed.map_err(|error| match is_demoted(&error) {
            true => IoError::NotPrimary,
            false => IoError::Failed(Box::new(error)),
        })
    }
}
