//! The namespace backend for volumes. Splits each request at extent boundaries and routes each piece to the core that
//! owns its shard.
//!
//! A local shard is called directly. A shard on another core costs one cross-core hop, and the I/O buffer is shared
//! without copying.

use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, World as _};
use ashlar_reactor::stages::{self, Direction, Stage};
use ashlar_reactor::world::ReactorWorld;
use ashlar_reactor::{CoreId, Error as ReactorError, FrozenBuf, IoBuf, next_iteration, peers};
use ashlar_replication::layout::{Layout, Piece};
use ashlar_replication::peer::PeerError;
use ashlar_replication::{ShardError, Traced, VolumeError};
use ashlar_store::lane::ReadData as LaneData;
use ashlar_target::backend::{
    Backend, BackendError, BackendInfo, ByteRange, CancelToken, Clear, Deallocated, Durability, OpenBackend,
    ReadData, WriteData,
};
use uuid::Uuid;

use super::core_state::{self, CoreVolume, ReplicatedVolume};
use super::engine::VolumeHandle;
use super::io_gate::IoGate;

impl OpenBackend for VolumeHandle {
    type Backend = VolumeBackend;

    fn info(&self) -> BackendInfo {
        BackendInfo {
            bytes: self.bytes,
            // The shard handles sub-block writes by read-modify-write.
            access_bytes: 512,
            volatile_cache: self.volatile,
            deallocated: Deallocated::Zeroes,
        }
    }

    async fn open(&self, core: CoreId) -> Result<VolumeBackend, BackendError> {
        let gate = core_state::gate(self.id).ok_or(BackendError::NotReady)?;
        Ok(VolumeBackend { core, id: self.id, gate })
    }
}

/// One core's handle on a volume.
pub struct VolumeBackend {
    core: CoreId,
    id: Uuid,
    gate: Rc<IoGate>,
}

impl fmt::Debug for VolumeBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VolumeBackend").field("core", &self.core).field("id", &self.id).finish()
    }
}

/// The operation to perform on one piece.
#[derive(Clone)]
enum ShardRequest {
    Read,
    /// A write of whole blocks.
    Write(FrozenBuf, Durability),
    /// A write that is not block-aligned.
    PartialWrite(FrozenBuf, Durability),
    Clear(Durability),
}

/// Result of one shard request.
enum ShardResponse {
    Done,
    /// A completed write that was sampled for tracing.
    Traced(Traced),
    Zeroes,
    Blocks(IoBuf),
}

/// Returns whether the error means that a newer primary has taken over.
fn is_demoted(error: &VolumeError) -> bool {
    matches!(
        error,
        VolumeError::Shard(
            ShardError::Demoted { .. } | ShardError::Failed { cause: PeerError::Fenced { .. }, .. }
        )
    )
}

fn to_backend_error(error: &VolumeError, piece: &Piece, read: bool) -> BackendError {
    match error {
        VolumeError::Shard(
            ShardError::NoSpace { .. } | ShardError::Failed { cause: PeerError::Full { .. }, .. },
        ) => BackendError::CapacityExceeded,
        VolumeError::Shard(ShardError::Unrecovered { .. }) => {
            // Relative to the start of the request until `with_absolute_offset` converts it.
            BackendError::Unrecovered { offset: piece.request_offset }
        }
        VolumeError::ShardNotOpen { .. } => BackendError::NotReady,
        error if is_demoted(error) => BackendError::PathLost,
        // The last in-sync device is missing but may return, so have the host retry.
        VolumeError::Shard(ShardError::Failed {
            cause: PeerError::Stopped { .. } | PeerError::TimedOut | PeerError::Detached,
            ..
        }) => BackendError::NotReady,
        other if read => BackendError::ReadFault(std::io::Error::other(other.to_string())),
        other => BackendError::WriteFault(std::io::Error::other(other.to_string())),
    }
}

impl ShardRequest {
    fn direction(&self) -> Option<Direction> {
        match self {
            ShardRequest::Read => Some(Direction::Read),
            ShardRequest::Write(..) | ShardRequest::PartialWrite(..) => Some(Direction::Write),
            ShardRequest::Clear(_) => None,
        }
    }
}

/// Executes a request on the shard's own core and records its latency.
async fn execute_timed(
    volume: &ReplicatedVolume,
    piece: &Piece,
    request: ShardRequest,
    cancel: Option<&CancelToken>,
) -> Result<(ShardResponse, Duration), BackendError> {
    // Nothing waits between this check and the shard's FIFO range lock (PROTOCOL R9).
    cancel.map_or(Ok(()), CancelToken::check)?;
    let (start, direction) = (ashlar_reactor::now(), request.direction());
    let response = execute(volume, piece, request).await?;
    let elapsed = ashlar_reactor::now().since(start);
    if let Some(direction) = direction {
        stages::record(Stage::Replication, direction, piece.range.len, elapsed);
    }
    Ok((response, elapsed))
}

async fn execute(
    volume: &ReplicatedVolume,
    piece: &Piece,
    execute: ShardRequest,
) -> Result<ShardResponse, BackendError> {
    let durability = match &execute {
        ShardRequest::Read => {
            let read = volume.read(piece).await.map_err(|error| to_backend_error(&error, piece, true))?;
            return Ok(match read {
                LaneData::Zeroes => ShardResponse::Zeroes,
                LaneData::Buffer(buffer) => ShardResponse::Blocks(buffer),
            });
        }
        ShardRequest::Write(_, durability)
        | ShardRequest::PartialWrite(_, durability)
        | ShardRequest::Clear(durability) => *durability,
    };
    let written = match execute {
        ShardRequest::Write(data, _) => volume.write(piece, data).await,
        ShardRequest::PartialWrite(data, _) => volume.write_unaligned(piece, &data).await,
        ShardRequest::Clear(_) | ShardRequest::Read => volume.clear(piece).await.map(|()| None),
    };
    let traced = written.map_err(|error| to_backend_error(&error, piece, false))?;
    if durability == Durability::Durable
        && let Some(shard) = volume.shard(piece.segment, piece.shard)
    {
        let flushed = shard.flush().await.map_err(VolumeError::from);
        flushed.map_err(|error| to_backend_error(&error, piece, false))?;
    }
    Ok(traced.map_or(ShardResponse::Done, ShardResponse::Traced))
}

impl VolumeBackend {
    /// Submits a request, retrying if the volume was suspended and then reopened.
    async fn submit(
        &self,
        piece: Piece,
        request: impl Fn() -> ShardRequest,
        cancel: Option<&CancelToken>,
    ) -> Result<ShardResponse, BackendError> {
        loop {
            let generation = self.gate.generation();
            match self.submit_once(piece, request(), cancel).await {
                Err(BackendError::NotReady) if self.gate.wait_for_reopen(generation).await.is_some() => {}
                Err(BackendError::NotReady) => return Err(unavailable_error(&self.gate)),
                response => return response,
            }
        }
    }

    /// Executes a request on the core that owns the piece's shard.
    async fn submit_once(
        &self,
        piece: Piece,
        request: ShardRequest,
        cancel: Option<&CancelToken>,
    ) -> Result<ShardResponse, BackendError> {
        // Pieces lie within the volume, and every shard of an open volume has a core.
        let owner_core = self.gate.owner_core(&piece).unwrap_or(self.core);
        if owner_core == self.core {
            let local = self.gate.wait_until_open().await.ok_or(BackendError::NotReady)?;
            return Ok(execute_timed(&local.volume, &piece, request, cancel).await?.0);
        }
        let (id, start, direction) = (self.id, ashlar_reactor::now(), request.direction());
        let call = self.run_on_core(owner_core, move || {
            let (request, cancel) = (request.clone(), cancel.cloned());
            move || async move {
                let remote = wait_until_open(id).await?;
                execute_timed(&remote.volume, &piece, request, cancel.as_ref()).await
            }
        });
        let (response, remote_elapsed) = call.await?;
        if let Some(direction) = direction {
            let elapsed = ashlar_reactor::now().since(start).saturating_sub(remote_elapsed);
            stages::record(Stage::CrossCore, direction, piece.range.len, elapsed);
        }
        Ok(response)
    }

    /// Runs a task on another core, yielding and retrying while that core's mailbox is full.
    async fn run_on_core<T, F, Fut>(&self, core: CoreId, make_task: impl Fn() -> F) -> Result<T, BackendError>
    where
        T: Send + 'static,
        F: FnOnce() -> Fut + Send + 'static,
        Fut: Future<Output = Result<T, BackendError>> + 'static,
    {
        let cores = peers().ok_or(BackendError::NotReady)?;
        loop {
            match cores.run_on(core, make_task()).await {
                Ok(response) => return response,
                Err(ReactorError::InboxFull { .. }) => next_iteration().await,
                Err(_) => return Err(BackendError::NotReady),
            }
        }
    }
}

/// Splits a range into pieces that each fit one I/O buffer. An unaligned range can span one block more than a buffer
/// holds, so it needs an extra split.
fn pieces(layout: Layout, range: ByteRange) -> impl Iterator<Item = Piece> {
    let buffer_bytes = (ReactorWorld::MAX_BUFFER_BLOCKS * BLOCK_BYTES) as u64;
    let first = (buffer_bytes - range.offset % BLOCK_BYTES as u64).min(range.len);
    let rest = layout.pieces(range.offset + first, range.len - first);
    let rest = rest.map(move |piece| Piece { request_offset: first + piece.request_offset, ..piece });
    layout.pieces(range.offset, first).chain(rest)
}

/// Splits a range to clear so that partial blocks are separate pieces. Each piece is then a single shard update, with
/// its own cancellation check.
fn clear_pieces(layout: Layout, range: ByteRange) -> impl Iterator<Item = Piece> {
    let block = BLOCK_BYTES as u64;
    let head_end = range.offset.next_multiple_of(block).min(range.end());
    let tail_start = (range.end() / block * block).max(head_end);
    let spans = [range.offset..head_end, head_end..tail_start, tail_start..range.end()];
    spans.into_iter().flat_map(move |span| layout.pieces(span.start, span.end - span.start))
}

/// Trims whole blocks to the requested byte range.
fn trim(mut blocks: IoBuf, piece: &Piece) -> IoBuf {
    let (skip, len) = (piece.range.skip, piece.range.len);
    if skip > 0 {
        blocks.copy_within(skip..skip + len, 0);
    }
    blocks.set_len(len);
    blocks
}

impl Backend for VolumeBackend {
    async fn read(&self, range: ByteRange) -> Result<ReadData, BackendError> {
        let mut pieces = pieces(self.gate.layout(), range);
        let Some(first) = pieces.next() else { return Ok(ReadData::Zeroes) };
        if first.range.len as u64 == range.len {
            let response = self
                .submit(first, || ShardRequest::Read, None)
                .await
                .map_err(|error| with_absolute_offset(error, range))?;
            return Ok(match response {
                ShardResponse::Blocks(blocks) => ReadData::Buffer(trim(blocks, &first)),
                ShardResponse::Zeroes | ShardResponse::Done | ShardResponse::Traced(_) => ReadData::Zeroes,
            });
        }
        // Allocate from the heap, because holding a pool buffer while the pieces wait for theirs could deadlock. The
        // per-queue read limit bounds this memory.
        let mut buffer = IoBuf::heap(range.len as usize);
        let mut has_data = false;
        for piece in std::iter::once(first).chain(pieces) {
            let into = piece.request_offset as usize..piece.request_offset as usize + piece.range.len;
            match self
                .submit(piece, || ShardRequest::Read, None)
                .await
                .map_err(|error| with_absolute_offset(error, range))?
            {
                ShardResponse::Blocks(blocks) => {
                    has_data = true;
                    buffer[into].copy_from_slice(&blocks[piece.range.skip..][..piece.range.len]);
                }
                ShardResponse::Zeroes | ShardResponse::Done | ShardResponse::Traced(_) => {
                    buffer[into].fill(0)
                }
            }
        }
        Ok(if has_data { ReadData::Buffer(buffer) } else { ReadData::Zeroes })
    }

    async fn write(
        &self,
        range: ByteRange,
        data: WriteData,
        durability: Durability,
        cancel: &CancelToken,
    ) -> Result<(), BackendError> {
        let start = ashlar_reactor::now();
        let data = data.into_buffer().await.ok_or(BackendError::NotReady)?.freeze();
        let mut traced = None;
        for piece in pieces(self.gate.layout(), range) {
            // The piece must be block-aligned both in the volume and in the request's buffer.
            let aligned = piece.is_aligned() && (piece.request_offset as usize).is_multiple_of(BLOCK_BYTES);
            let request = || {
                let part = data
                    .subrange(piece.request_offset as usize..piece.request_offset as usize + piece.range.len);
                if aligned {
                    ShardRequest::Write(part, durability)
                } else {
                    ShardRequest::PartialWrite(part, durability)
                }
            };
            if let ShardResponse::Traced(change) = self.submit(piece, request, Some(cancel)).await? {
                traced = Some(change);
            }
        }
        if let Some(traced) = traced {
            traced.end_host_request(&ReactorWorld, start);
        }
        Ok(())
    }

    async fn flush(&self) -> Result<(), BackendError> {
        let id = self.id;
        let others = peers().into_iter().flat_map(|cores| cores.ids()).filter(|core| *core != self.core);
        let others = others.map(|core| self.run_on_core(core, move || move || flush(id)));
        let (local, others) =
            futures_util::future::join(flush(id), futures_util::future::join_all(others)).await;
        others.into_iter().fold(local, Result::and)
    }

    async fn clear(
        &self,
        range: ByteRange,
        _: Clear,
        durability: Durability,
        cancel: &CancelToken,
    ) -> Result<(), BackendError> {
        for piece in clear_pieces(self.gate.layout(), range) {
            self.submit(piece, || ShardRequest::Clear(durability), Some(cancel)).await?;
            next_iteration().await;
        }
        Ok(())
    }
}

/// Waits until the volume is open on this core.
async fn wait_until_open(id: Uuid) -> Result<Rc<CoreVolume>, BackendError> {
    let gate = core_state::gate(id).ok_or(BackendError::NotReady)?;
    gate.wait_until_open().await.ok_or_else(|| unavailable_error(&gate))
}

/// Returns the error for a volume that is not open here, telling the host to retry or to switch paths.
fn unavailable_error(gate: &IoGate) -> BackendError {
    if gate.is_redirected() { BackendError::PathLost } else { BackendError::NotReady }
}

/// Flushes this core's shards of a volume, if it has any.
async fn flush(id: Uuid) -> Result<(), BackendError> {
    let flushed = wait_until_open(id).await?.volume.flush().await;
    flushed.map_err(|error| match error {
        // The new primary has the written data, and the host retries the flush there.
        error if is_demoted(&error) => BackendError::PathLost,
        // Not retryable: cached writes lost with a device stay lost even if it returns (NVME N16).
        error => BackendError::WriteFault(std::io::Error::other(error.to_string())),
    })
}

/// Converts an error's request-relative offset to a namespace offset.
fn with_absolute_offset(error: BackendError, range: ByteRange) -> BackendError {
    match error {
        BackendError::Unrecovered { offset } => BackendError::Unrecovered { offset: range.offset + offset },
        other => other,
    }
}
