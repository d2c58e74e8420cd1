//! The namespace backend for volumes. Splits each request at extent boundaries and submits the pieces to the volume's
//! [`IoGate`], which routes them to the cores that own their shards.
//!
//! Almost every request is a single piece. The others take a boxed path, which keeps the future of a command small.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_agent::ReservationClient;
use ashlar_backend::{
    Backend, BackendError, ByteRange, CancelToken, Clear, Durability, Provisioning, ReadData, Sender,
    WriteData,
};
use ashlar_control::ids::VolumeId;
use ashlar_io::{BLOCK_BYTES, ControllerSerial, HostIdentity, Instant, World as _};
use ashlar_nvme::Status;
use ashlar_nvme::reservation::{Change, Issuer, Reservations};
use ashlar_reactor::world::ReactorWorld;
use ashlar_reactor::{CoreId, FrozenBuf, IoBuf, next_iteration};
use ashlar_replication::layout::{Layout, Piece};
use ashlar_target::backend::ReservationStore;
use ashlar_volume::data_core::{self, HostController, IoError, IoGate, ShardResponse};
use futures_util::stream::{self, StreamExt as _};
use uuid::Uuid;

use crate::reactor_core::{ReactorCore, current_core};

type ShardRequest = data_core::ShardRequest<FrozenBuf>;

/// Maximum number of pieces of one request in flight. Only clears have this many: one for each shard of a segment.
const CONCURRENT_PIECES_MAX: usize = 32;

/// One core's handle on a volume.
pub struct VolumeBackend {
    id: VolumeId,
    gate: Rc<IoGate<ReactorCore>>,
    reservations: ReservationClient,
}

impl fmt::Debug for VolumeBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VolumeBackend").field("id", &self.id).finish()
    }
}

fn shard_durability(durability: Durability) -> data_core::Durability {
    if durability == Durability::Durable {
        data_core::Durability::Durable
    } else {
        data_core::Durability::Cached
    }
}

/// Returns the storage engine's name for a controller of the NVMe-oF target.
pub fn host_controller(sender: Sender) -> HostController {
    HostController {
        serial: ControllerSerial(sender.controller),
        host: HostIdentity(Uuid::from_u128(sender.host)),
    }
}

/// Converts the error of a piece at namespace offset `offset`. `fault` wraps unclassified errors.
#[cold]
fn backend_error(error: IoError, offset: u64, fault: fn(std::io::Error) -> BackendError) -> BackendError {
    match error {
        IoError::NotReady => BackendError::NotReady,
        IoError::AwaitingSpace => BackendError::Deferred,
        IoError::NotPrimary => BackendError::PathLost,
        IoError::Canceled => BackendError::Canceled,
        IoError::NoSpace => BackendError::CapacityExceeded,
        IoError::Unrecovered => BackendError::Unrecovered { offset },
        IoError::WritesLost => fault(std::io::Error::other(error.to_string())),
        IoError::Failed(error) => fault(std::io::Error::other(error.to_string())),
    }
}

/// Converts the error of a piece of a write or clear.
#[cold]
fn write_error(error: IoError, offset: u64) -> BackendError {
    match error {
        // The first write to a segment waits until its shards exist, which a full device can prevent (SNAPSHOTS F10).
        IoError::NotReady => BackendError::Deferred,
        error => backend_error(error, offset, BackendError::WriteFault),
    }
}

/// Submits pieces concurrently and returns the first error. No piece starts after an error, but those in flight are
/// awaited, because a command must not modify data after it has completed.
async fn submit_all(
    mut pieces: impl Iterator<Item = Piece>,
    submit: impl AsyncFn(Piece) -> Result<(), BackendError>,
) -> Result<(), BackendError> {
    let failure = OnceCell::new();
    let submit = async |piece| {
        if let Err(error) = submit(piece).await {
            failure.get_or_init(|| error);
        }
    };
    let next_piece = || if failure.get().is_some() { None } else { pieces.next() };
    stream::iter(std::iter::from_fn(next_piece)).for_each_concurrent(CONCURRENT_PIECES_MAX, submit).await;
    match failure.into_inner() {
        Some(error) => Err(error),
        None => Ok(()),
    }
}

/// Converts the result of a write or clear that started at `started`.
#[inline]
fn write_result(
    result: Result<ShardResponse<IoBuf>, IoError>,
    offset: u64,
    started: Instant,
) -> Result<(), BackendError> {
    let response = result.map_err(|error| write_error(error, offset))?;
    if let ShardResponse::Traced(traced) = response {
        traced.end_host_request(&ReactorWorld, started);
    }
    Ok(())
}

impl VolumeBackend {
    pub(crate) fn open(id: VolumeId, reservations: ReservationClient) -> Result<Self, BackendError> {
        let gate = current_core().and_then(|core| core.gate(id)).ok_or(BackendError::NotReady)?;
        Ok(Self { id, gate, reservations })
    }

    /// Returns the only piece of a read or write, if it needs no split.
    #[inline]
    fn single_piece(&self, range: ByteRange) -> Option<Piece> {
        let piece = self.gate.layout().single_piece(range.offset, range.len)?;
        (piece.range.blocks.count() as usize <= ReactorWorld::MAX_BUFFER_BLOCKS).then_some(piece)
    }

    async fn read_pieces(&self, range: ByteRange, cancel: &CancelToken) -> Result<ReadData, BackendError> {
        let buffer = RefCell::new(IoBuf::allocate(range.len as usize));
        buffer.borrow_mut().fill(0);
        let read = async |piece: Piece| {
            let result = self.gate.submit(&piece, &ShardRequest::Read, Some(cancel)).await;
            let fault =
                |error| backend_error(error, range.offset + piece.request_offset, BackendError::ReadFault);
            if let ShardResponse::Blocks(blocks) = result.map_err(fault)? {
                let bytes = &blocks[piece.range.skip..][..piece.range.len];
                buffer.borrow_mut()[piece.request_offset as usize..][..bytes.len()].copy_from_slice(bytes);
            }
            Ok(())
        };
        submit_all(pieces(self.gate.layout(), range), read).await?;
        Ok(ReadData::Buffer(buffer.into_inner()))
    }

    async fn write_pieces(
        &self,
        range: ByteRange,
        data: FrozenBuf,
        durability: data_core::Durability,
        cancel: &CancelToken,
    ) -> Result<(), BackendError> {
        let started = ashlar_reactor::now();
        let write = async |piece: Piece| {
            let start = piece.request_offset as usize;
            let part = data.subrange(start..start + piece.range.len);
            // Direct I/O needs the piece to be block-aligned in the request's buffer too.
            let request = if piece.is_aligned() && start.is_multiple_of(BLOCK_BYTES) {
                ShardRequest::Write(part, durability)
            } else {
                ShardRequest::PartialWrite(part, durability)
            };
            let result = self.gate.submit(&piece, &request, Some(cancel)).await;
            write_result(result, range.offset + piece.request_offset, started)
        };
        submit_all(pieces(self.gate.layout(), range), write).await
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
#[inline]
fn trim(mut blocks: IoBuf, piece: &Piece) -> IoBuf {
    let skip = piece.range.skip;
    let len = piece.range.len;
    if skip > 0 {
        blocks.copy_within(skip..skip + len, 0);
    }
    blocks.set_len(len);
    blocks
}

impl Backend for VolumeBackend {
    #[inline]
    fn try_admit(&self, bytes: u64) -> bool {
        self.gate.try_admit(bytes)
    }

    async fn admit(&self, bytes: u64) {
        self.gate.admit(bytes).await;
    }

    fn provisioning(&self) -> Provisioning {
        Provisioning::Thin { allocated_bytes: self.gate.allocated_bytes() }
    }

    fn core_weights(&self) -> BTreeMap<CoreId, usize> {
        current_core().map(|core| core.shard_counts(self.id)).unwrap_or_default()
    }

    #[inline]
    #[expect(clippy::manual_async_fn, reason = "only an async block can force its poll to be inlined")]
    fn read(
        &self,
        range: ByteRange,
        cancel: &CancelToken,
    ) -> impl Future<Output = Result<ReadData, BackendError>> {
        #[inline(always)]
        async move {
            let Some(piece) = self.single_piece(range) else {
                return Box::pin(self.read_pieces(range, cancel)).await;
            };
            match self.gate.submit(&piece, &ShardRequest::Read, Some(cancel)).await {
                Ok(ShardResponse::Blocks(blocks)) => Ok(ReadData::Buffer(trim(blocks, &piece))),
                Ok(ShardResponse::Done | ShardResponse::Traced(_)) => Ok(ReadData::Zeroes),
                Err(error) => Err(backend_error(error, range.offset, BackendError::ReadFault)),
            }
        }
    }

    #[inline]
    #[expect(clippy::manual_async_fn, reason = "only an async block can force its poll to be inlined")]
    fn write(
        &self,
        range: ByteRange,
        data: WriteData<impl Deref<Target = [u8]>>,
        durability: Durability,
        cancel: &CancelToken,
    ) -> impl Future<Output = Result<(), BackendError>> {
        #[inline(always)]
        async move {
            let started = ashlar_reactor::now();
            let durability = shard_durability(durability);
            let sealed = match data {
                WriteData::Buffer(buffer) => self.gate.seal(range.offset, None, buffer),
                WriteData::Lent(slice) => {
                    self.gate.seal(range.offset, Some(&*slice), IoBuf::allocate(slice.len()))
                }
            };
            let data =
                sealed.map_err(|error| backend_error(error, range.offset, BackendError::WriteFault))?;
            let Some(piece) = self.single_piece(range) else {
                return Box::pin(self.write_pieces(range, data, durability, cancel)).await;
            };
            let request = ShardRequest::Write(data, durability);
            write_result(self.gate.submit(&piece, &request, Some(cancel)).await, range.offset, started)
        }
    }

    async fn flush(&self) -> Result<(), BackendError> {
        self.gate.flush().await.map_err(|error| backend_error(error, 0, BackendError::WriteFault))
    }

    async fn flush_for(&self, sender: Sender) -> Result<(), BackendError> {
        let flushed = self.gate.flush_for(host_controller(sender), sender.failures_received).await;
        flushed.map_err(|error| backend_error(error, 0, BackendError::WriteFault))
    }

    async fn record_reboot(&self, sender: Sender) -> Result<(), BackendError> {
        let recorded = self.gate.record_reboot(host_controller(sender)).await;
        recorded.map_err(|error| backend_error(error, 0, BackendError::ReadFault))
    }

    #[inline]
    fn may_cache_writes_of(&self, host: u128) -> bool {
        self.gate.may_cache_writes_of(HostIdentity(Uuid::from_u128(host)))
    }

    async fn clear(
        &self,
        range: ByteRange,
        _: Clear,
        durability: Durability,
        cancel: &CancelToken,
    ) -> Result<(), BackendError> {
        let started = ashlar_reactor::now();
        let request = ShardRequest::Clear(shard_durability(durability));
        let clear = async |piece| {
            write_result(self.gate.submit(&piece, &request, Some(cancel)).await, range.offset, started)?;
            // Clearing an unallocated extent never waits.
            next_iteration().await;
            Ok(())
        };
        submit_all(clear_pieces(self.gate.layout(), range), clear).await
    }
}

impl ReservationStore for VolumeBackend {
    async fn reservations(&self) -> Result<Arc<Reservations>, Status> {
        self.reservations.reservations(self.id).await
    }

    async fn change_reservations(&self, host: Issuer, change: Change) -> Result<(), Status> {
        self.reservations.change_reservations(self.id, host, change).await
    }
}
