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
use ashlar_reactor::{CoreId, FrozenBuf, IoBuf, call, core_count};
use ashlar_replication::layout::{Layout, Piece};
use ashlar_target::backend::{
    Backend, BackendError, BackendInfo, ByteRange, CancelToken, Clear, Deallocated, Durability, ReadData,
    WriteData,
};
use ashlar_volume::data_core::{self, IoError, IoGate, ShardResponse};
use uuid::Uuid;

use crate::platform::{ReactorCore, current_core};

type ShardRequest = data_core::ShardRequest<FrozenBuf>;

/// Properties of every volume, except for its size.
pub(crate) const VOLUME_INFO: BackendInfo = BackendInfo {
    bytes: 0,
    // The shard handles sub-block writes by read-modify-write.
    access_bytes: 512,
    // Replicas can move to devices with a volatile write cache at any time.
    volatile_cache: true,
    deallocated: Deallocated::Zeroes,
};

/// One core's handle on a volume.
pub struct VolumeBackend {
    core: CoreId,
    id: Uuid,
    gate: Rc<IoGate<ReactorCore>>,
}

impl fmt::Debug for VolumeBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VolumeBackend").field("core", &self.core).field("id", &self.id).finish()
    }
}

/// Returns a volume's gate on the calling core.
fn gate(id: Uuid) -> Result<Rc<IoGate<ReactorCore>>, IoError> {
    current_core().and_then(|core| core.gate(id)).ok_or(IoError::NotPrimary)
}

fn direction(request: &ShardRequest) -> Option<Direction> {
    match request {
        ShardRequest::Read => Some(Direction::Read),
        ShardRequest::Write(..) | ShardRequest::PartialWrite(..) => Some(Direction::Write),
        ShardRequest::Clear(_) => None,
    }
}

fn shard_durability(durability: Durability) -> data_core::Durability {
    if durability == Durability::Durable {
        data_core::Durability::Durable
    } else {
        data_core::Durability::Cached
    }
}

/// Converts the error of a piece at namespace offset `offset`. `fault` wraps unclassified errors.
fn backend_error(error: IoError, offset: u64, fault: fn(std::io::Error) -> BackendError) -> BackendError {
    match error {
        IoError::NotReady => BackendError::NotReady,
        IoError::NotPrimary => BackendError::PathLost,
        IoError::Canceled => BackendError::Canceled,
        IoError::NoSpace => BackendError::CapacityExceeded,
        IoError::Unrecovered => BackendError::Unrecovered { offset },
        IoError::Failed(error) => fault(std::io::Error::other(error.to_string())),
    }
}

/// Executes a request on the shard's own core and records its latency.
async fn execute_timed(
    gate: &IoGate<ReactorCore>,
    piece: &Piece,
    request: ShardRequest,
    cancel: Option<&CancelToken>,
) -> Result<(ShardResponse<IoBuf>, Duration), IoError> {
    let (start, direction) = (ashlar_reactor::now(), direction(&request));
    let response = gate.execute(piece, request, || cancel.is_some_and(CancelToken::is_canceled)).await?;
    let elapsed = ashlar_reactor::now().since(start);
    if let Some(direction) = direction {
        stages::record(Stage::Replication, direction, piece.range.len, elapsed);
    }
    Ok((response, elapsed))
}

impl VolumeBackend {
    pub(crate) fn open(core: CoreId, id: Uuid) -> Result<Self, BackendError> {
        Ok(Self { core, id, gate: gate(id).map_err(|_| BackendError::NotReady)? })
    }

    /// Submits one piece of a request for `range`. Only reads have no `cancel` token.
    async fn submit(
        &self,
        (range, piece): (ByteRange, Piece),
        request: impl Fn() -> ShardRequest,
        cancel: Option<&CancelToken>,
    ) -> Result<ShardResponse<IoBuf>, BackendError> {
        let result =
            self.gate.submit(&piece, |owner| self.dispatch(CoreId(owner), piece, request(), cancel)).await;
        let fault = if cancel.is_some() { BackendError::WriteFault } else { BackendError::ReadFault };
        result.map_err(|error| backend_error(error, range.offset + piece.request_offset, fault))
    }

    /// Executes a request on the core that owns the piece's shard.
    async fn dispatch(
        &self,
        owner: CoreId,
        piece: Piece,
        request: ShardRequest,
        cancel: Option<&CancelToken>,
    ) -> Result<ShardResponse<IoBuf>, IoError> {
        if owner == self.core {
            return Ok(execute_timed(&self.gate, &piece, request, cancel).await?.0);
        }
        let (id, start, direction) = (self.id, ashlar_reactor::now(), direction(&request));
        let call = self.run_on_core(owner, move || {
            let (request, cancel) = (request.clone(), cancel.cloned());
            move || async move { execute_timed(&*gate(id)?, &piece, request, cancel.as_ref()).await }
        });
        let (response, remote_elapsed) = call.await?;
        if let Some(direction) = direction {
            let elapsed = ashlar_reactor::now().since(start).saturating_sub(remote_elapsed);
            stages::record(Stage::CrossCore, direction, piece.range.len, elapsed);
        }
        Ok(response)
    }

    /// Runs a task on another core.
    async fn run_on_core<T, F, Fut>(&self, core: CoreId, make_task: impl Fn() -> F) -> Result<T, IoError>
    where
        T: Send + 'static,
        F: FnOnce() -> Fut + Send + 'static,
        Fut: Future<Output = Result<T, IoError>> + 'static,
    {
        call(core, make_task()).await.map_err(|_| IoError::NotReady)?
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
            let response = self.submit((range, first), || ShardRequest::Read, None).await?;
            return Ok(match response {
                ShardResponse::Blocks(blocks) => ReadData::Buffer(trim(blocks, &first)),
                ShardResponse::Done | ShardResponse::Traced(_) => ReadData::Zeroes,
            });
        }
        // Allocate from the heap, because holding a pool buffer while the pieces wait for theirs could deadlock. The
        // per-queue read limit bounds this memory.
        let mut buffer = IoBuf::heap(range.len as usize);
        let mut has_data = false;
        for piece in std::iter::once(first).chain(pieces) {
            let into = piece.request_offset as usize..piece.request_offset as usize + piece.range.len;
            match self.submit((range, piece), || ShardRequest::Read, None).await? {
                ShardResponse::Blocks(blocks) => {
                    has_data = true;
                    buffer[into].copy_from_slice(&blocks[piece.range.skip..][..piece.range.len]);
                }
                ShardResponse::Done | ShardResponse::Traced(_) => buffer[into].fill(0),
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
                    ShardRequest::Write(part, shard_durability(durability))
                } else {
                    ShardRequest::PartialWrite(part, shard_durability(durability))
                }
            };
            if let ShardResponse::Traced(change) = self.submit((range, piece), request, Some(cancel)).await? {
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
        let others = (0..core_count() as u16).map(CoreId).filter(|core| *core != self.core);
        let others = others.map(|core| self.run_on_core(core, move || move || flush(id)));
        let (local, others) =
            futures_util::future::join(flush(id), futures_util::future::join_all(others)).await;
        others
            .into_iter()
            .fold(local, Result::and)
            .map_err(|error| backend_error(error, 0, BackendError::WriteFault))
    }

    async fn clear(
        &self,
        range: ByteRange,
        _: Clear,
        durability: Durability,
        cancel: &CancelToken,
    ) -> Result<(), BackendError> {
        for piece in clear_pieces(self.gate.layout(), range) {
            self.submit((range, piece), || ShardRequest::Clear(shard_durability(durability)), Some(cancel))
                .await?;
            next_iteration().await;
        }
        Ok(())
    }
}

async fn flush(id: Uuid) -> Result<(), IoError> {
    gate(id)?.flush().await
}
