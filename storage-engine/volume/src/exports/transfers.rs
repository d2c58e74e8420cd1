//! Reads and writes of volume data for the control side: imports, exports, backups and restores.
//!
//! A request is split into pieces, and each core gets those of the shards that it owns. Unlike host I/O, it is bound
//! to one primary epoch. It is paced as background work (PROTOCOL Q3).

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, CoreId, PrimaryEpoch, VolumeId, World as _};
use ashlar_replication::layout::Piece;
use ashlar_replication::{SnapshotError, VolumeError};
use ashlar_store::Layer;
use ashlar_store::lane::ReadData;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};

use crate::data_core::{
    CoreCalls, DataCore, Durability, IoError, IoGate, OpenVolume, ShardRequest, ShardResponse,
};
use crate::platform::Platform;

/// Maximum size of a piece with data, which fits a buffer of every world.
const PIECE_BYTES: u64 = 32 * BLOCK_BYTES as u64;

/// Number of pieces of one request that a core has in flight.
const PIECES_MAX: usize = 8;

/// Whole blocks of a volume and their contents.
#[derive(Clone, PartialEq, Eq)]
pub struct DataRange {
    /// The byte offsets.
    pub range: Range<u64>,
    /// As many bytes, or none if all are zero.
    pub data: Bytes,
}

impl DataRange {
    /// Returns a range without data.
    pub fn blank(range: Range<u64>) -> Self {
        Self { range, data: Bytes::new() }
    }

    /// Removes and returns the first `length` bytes, which must exist.
    pub fn split_to(&mut self, length: u64) -> Self {
        let range = self.range.start..self.range.start + length;
        self.range.start = range.end;
        Self { range, data: self.data.split_to(self.data.len().min(length as usize)) }
    }
}

impl std::fmt::Debug for DataRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} with {} bytes", self.range, self.data.len())
    }
}

/// What a transfer does with each of its ranges.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transfer {
    /// Reads it from the snapshot that ended a layer.
    ReadSnapshot(Layer),
    /// Reads it from the head.
    Read,
    /// Writes it to the head.
    Write,
}

/// The part of a transfer that lies within one extent.
struct Part {
    piece: Piece,
    /// Its range of the volume, and the data to write.
    contents: DataRange,
}

async fn execute<C: CoreCalls>(
    gate: &IoGate<C>,
    volume: &OpenVolume<C>,
    world: &C::World,
    transfer: Transfer,
    Part { piece, contents: DataRange { range, data } }: Part,
) -> Result<DataRange, IoError> {
    let shard = volume.shards.shard(piece.segment, piece.shard);
    let response = match (transfer, shard) {
        (Transfer::ReadSnapshot(layer), Some(shard)) => {
            shard.pace_transfer(piece.range.blocks).await;
            match shard.read_snapshot(layer, piece.extent, piece.range.blocks).await {
                Ok(ReadData::Zeroes) => ShardResponse::Done,
                Ok(ReadData::Buffer(mut buffer)) => {
                    gate.unseal(&piece, &mut buffer)?;
                    ShardResponse::Blocks(buffer)
                }
                Err(SnapshotError::Shard(error)) => return Err(VolumeError::from(error).into()),
                Err(_) => return Err(IoError::NotReady),
            }
        }
        // A segment that has no shards has had none in any snapshot (PROTOCOL R21).
        (Transfer::ReadSnapshot(layer), None) if volume.shards.has_snapshot(layer) => {
            volume.execute_unwritten(piece.segment, &ShardRequest::Read).await?
        }
        (Transfer::ReadSnapshot(_), None) => return Err(IoError::NotReady),
        (Transfer::Read | Transfer::Write, _) => {
            let request = match transfer {
                Transfer::Write if data.is_empty() => ShardRequest::Clear(Durability::Cached),
                Transfer::Write => {
                    let buffer = world.spare_buffer(data.len() / BLOCK_BYTES);
                    ShardRequest::Write(gate.seal(range.start, Some(&data), buffer)?, Durability::Cached)
                }
                _ => ShardRequest::Read,
            };
            Box::pin(gate.submit_in_background(volume, &piece, &request)).await?
        }
    };
    let data = if let ShardResponse::Blocks(buffer) = response { buffer.to_vec() } else { Vec::new() };
    Ok(DataRange { range, data: data.into() })
}

impl<C: CoreCalls> DataCore<C> {
    /// Runs `work` unless the volume is not open in `epoch`, or until it closes. The next epoch waits for that.
    async fn in_epoch<T>(
        &self,
        id: VolumeId,
        epoch: PrimaryEpoch,
        work: impl AsyncFnOnce(&IoGate<C>, &OpenVolume<C>) -> Result<T, IoError>,
    ) -> Result<T, IoError> {
        let gate = self.gate(id).ok_or(IoError::NotPrimary)?;
        let volume = self.volume(id).ok_or(IoError::NotPrimary)?;
        volume.run_in_epoch(epoch, async |_| work(&gate, &volume).await).await.ok_or(IoError::NotPrimary)?
    }

    async fn transfer(
        self: Rc<Self>,
        volume: VolumeId,
        epoch: PrimaryEpoch,
        transfer: Transfer,
        parts: Vec<Part>,
    ) -> Result<Vec<DataRange>, IoError> {
        let work = async |gate: &IoGate<C>, volume: &OpenVolume<C>| {
            let pieces = stream::iter(parts).map(|part| execute(gate, volume, self.world(), transfer, part));
            // A failure must not cancel the other writes, which would then still be in flight.
            let results: Vec<_> = pieces.buffer_unordered(PIECES_MAX).collect().await;
            results.into_iter().collect()
        };
        self.in_epoch(volume, epoch, work).await
    }
}

/// Splits transfers among the cores that own their shards.
pub struct Transfers<P: Platform> {
    platform: P,
}

impl<P: Platform> Transfers<P> {
    pub(crate) fn new(platform: P) -> Self {
        Self { platform }
    }

    /// Reads or writes ranges of the volume that is open in a primary epoch. Returns them in order and in smaller
    /// pieces, with the data that was read.
    ///
    /// The ranges must consist of whole blocks within the volume. To be read, they must have no data.
    ///
    /// # Errors
    /// Fails like host I/O. A snapshot that the primary does not know yet, or no longer, is [`IoError::NotReady`].
    pub async fn transfer(
        &self,
        volume: VolumeId,
        epoch: PrimaryEpoch,
        transfer: Transfer,
        ranges: Vec<DataRange>,
    ) -> Result<Vec<DataRange>, IoError> {
        let route =
            self.platform.run_on(CoreId::FIRST, move |core| async move { Some(core.gate(volume)?.route()) });
        let Ok(Some(route)) = route.await else { return Err(IoError::NotPrimary) };
        let mut cores = BTreeMap::<CoreId, Vec<Part>>::new();
        for mut rest in ranges {
            let range = rest.range.clone();
            let is_discard = transfer == Transfer::Write && rest.data.is_empty();
            let step = if is_discard { range.end - range.start } else { PIECE_BYTES };
            for start in range.clone().step_by(step.max(1) as usize) {
                for piece in route.layout.pieces(start, step.min(range.end - start)) {
                    let contents = rest.split_to(piece.range.len as u64);
                    let owner = route.owner(piece.segment, piece.shard).ok_or(IoError::NotPrimary)?;
                    cores.entry(owner).or_default().push(Part { piece, contents });
                }
            }
        }
        let calls = cores.into_iter().map(|(owner, parts)| {
            self.platform.run_on(owner, move |core| core.transfer(volume, epoch, transfer, parts))
        });
        let mut done = Vec::new();
        for result in join_all(calls).await {
            done.extend(result.map_err(|_| IoError::NotPrimary)??);
        }
        done.sort_unstable_by_key(|part| part.range.start);
        Ok(done)
    }

    /// Makes the completed writes of [`Self::transfer`] durable.
    ///
    /// # Errors
    /// Fails like a host's Flush.
    pub async fn flush_transfers(&self, volume: VolumeId, epoch: PrimaryEpoch) -> Result<(), IoError> {
        let flush = self.platform.run_on(CoreId::FIRST, move |core| async move {
            core.in_epoch(volume, epoch, async |gate, _| gate.flush().await).await
        });
        flush.await.map_err(|_| IoError::NotPrimary)?
    }
}
