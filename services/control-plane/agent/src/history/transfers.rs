//! Reads snapshots, and writes the volumes that are being populated (BACKUP B8).

use std::ops::Range;

use ashlar_control::ids::Layer;
use ashlar_io::{BLOCK_BYTES, PrimaryEpoch};
use ashlar_volume::{DataRange, Transfer};

use crate::conversions::store_layer;
use crate::environment::Environment;
use crate::error::AgentError;
use crate::node::report::Reporter;
use crate::session::Session;
use crate::state::volume_table::VolumeTable;

/// Maximum size of the data in one request. Keeps it within a gRPC message, and bounds its time on a data core.
pub const TRANSFER_BYTES_MAX: u64 = 1 << 20;

/// Maximum size of all ranges in a write, including those of zeroes.
pub const TRANSFER_SPAN_MAX: u64 = 1 << 30;

/// Maximum number of ranges in one request.
pub const TRANSFER_RANGES_MAX: usize = 256;

/// A request for the data of a volume, which only its primary can serve.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DataRequest {
    /// Reads from the ready snapshot that ended a layer.
    ReadSnapshot(Layer, Vec<Range<u64>>),
    /// Reads from a volume that is being populated, in a primary epoch.
    Read(PrimaryEpoch, Vec<Range<u64>>),
    /// Writes to such a volume.
    Write(PrimaryEpoch, Vec<DataRange>),
    /// Waits for all earlier writes to such a volume, and makes them durable.
    Flush(PrimaryEpoch),
}

/// Returns whether `ranges` are whole blocks, and within the limits of a request.
fn is_valid(ranges: &[DataRange], span_max: u64) -> bool {
    let is_whole = |DataRange { range, data }: &DataRange| {
        range.start < range.end
            && range.end - range.start <= span_max
            && (range.start | range.end).is_multiple_of(BLOCK_BYTES as u64)
            && (data.is_empty() || data.len() as u64 == range.end - range.start)
    };
    ranges.len() <= TRANSFER_RANGES_MAX
        && ranges.iter().all(is_whole)
        && ranges.iter().map(|part| part.range.end - part.range.start).sum::<u64>() <= span_max
        && ranges.iter().map(|part| part.data.len() as u64).sum::<u64>() <= TRANSFER_BYTES_MAX
}

/// Implements [`crate::Agent::transfer`].
pub(crate) async fn transfer<E: Environment>(
    session: &Session<'_, E>,
    volumes: &VolumeTable,
    reporter: &Reporter<E>,
    request: DataRequest,
) -> Result<Vec<DataRange>, AgentError> {
    let volume = session.id();
    let history = session.history();
    if let Some(cause) = reporter.lock_cause(volume) {
        return Err(AgentError::Locked(cause));
    }
    if let DataRequest::Read(epoch, _) | DataRequest::Write(epoch, _) | DataRequest::Flush(epoch) = request {
        // The record of a later epoch may already admit hosts.
        let newest = volumes.get(volume).and_then(|slot| slot.desired());
        let is_populating =
            newest.is_some_and(|newest| newest.primary_epoch == epoch && newest.contents.is_populating());
        if epoch != history.epoch() || !is_populating {
            return Err(AgentError::NotPrimary);
        }
    }
    let blank = |ranges: Vec<_>| Vec::from_iter(ranges.into_iter().map(DataRange::blank));
    let (transfer, ranges, span_max) = match request {
        DataRequest::ReadSnapshot(layer, ranges) => {
            (Transfer::ReadSnapshot(store_layer(layer)), blank(ranges), TRANSFER_BYTES_MAX)
        }
        DataRequest::Read(_, ranges) => (Transfer::Read, blank(ranges), TRANSFER_BYTES_MAX),
        DataRequest::Write(_, ranges) => (Transfer::Write, ranges, TRANSFER_SPAN_MAX),
        DataRequest::Flush(_) => {
            let _permits = history.exclude_writes().await;
            session.node().engine().transfers().flush_transfers(volume, history.epoch()).await?;
            return Ok(Vec::new());
        }
    };
    if !is_valid(&ranges, span_max) {
        return Err(AgentError::InvalidRanges);
    }
    let _permit = if transfer == Transfer::Write { Some(history.admit_write().await) } else { None };
    let total =
        |ranges: &[DataRange]| ranges.iter().map(|part| part.range.end - part.range.start).sum::<u64>();
    let expected = total(&ranges);
    let done =
        session.node().engine().transfers().transfer(volume, history.epoch(), transfer, ranges).await?;
    // The data cores omit what lies beyond the volume. The caller may know of a resize that they have yet to see.
    if total(&done) != expected {
        return Err(AgentError::NotPrimary);
    }
    Ok(if transfer == Transfer::Write { Vec::new() } else { done })
}
