//! Execution of validated I/O commands: Read, Write and Flush, and dispatch of the others.

use ashlar_backend::{Backend, ByteRange, Durability, Sender, WriteData};
use ashlar_nvme::Status;

use super::check::{Action, Request};
use super::namespace::NamespaceCore;
use super::port::DataPort;
use super::status::error_status;
use super::{clear, compare, pipeline, reservation};
use crate::WriteCache;
use crate::backend::ReservationStore;
use crate::limits::SLICE_BYTES;

/// Executes `request`, which [`super::check`] validated for this namespace.
///
/// If the future is dropped, the command may or may not have taken effect, and its remaining device I/O could overlap a
/// fused pair. The transport therefore runs started commands to completion even if their connection is lost (NVME N6).
pub async fn execute<B: Backend + ReservationStore, P: DataPort>(
    namespace: &NamespaceCore<B>,
    request: &Request,
    port: &P,
    cache: WriteCache,
) -> Status {
    let range = request.range;
    if range.end() > namespace.bytes() {
        // The namespace shrank after the command was validated.
        return Status::LBA_OUT_OF_RANGE;
    }
    // The command may have waited for a rate limit since it arrived.
    if let Some(group) = request.command_group()
        && let Err(status) = namespace.fence().check(port.issuer(), port.ticket(), group)
    {
        return status;
    }
    let is_one_slice = range.len <= u64::from(SLICE_BYTES);
    let outcome = match request.action {
        Action::Read if is_one_slice && !request.force_unit_access => read(namespace, range, port).await,
        Action::Write if is_one_slice => {
            write(namespace, range, port, durability(namespace, request, port, cache)).await
        }
        Action::Flush => flush(namespace, port.sender()).await,
        // Boxed, so that the common commands' future stays small.
        _ => Box::pin(execute_slow_path(namespace, request, port, cache)).await,
    };
    outcome.err().unwrap_or(Status::SUCCESS)
}

async fn execute_slow_path<B: Backend + ReservationStore, P: DataPort>(
    namespace: &NamespaceCore<B>,
    request: &Request,
    port: &P,
    cache: WriteCache,
) -> Result<(), Status> {
    let range = request.range;
    let reads = matches!(request.action, Action::Read | Action::Compare | Action::Verify);
    if reads && request.force_unit_access && namespace.volatile_cache() {
        // Data returned by a FUA read must be made durable first (NVM Command Set 1.0 §3.2.4).
        namespace.backend().flush().await.map_err(error_status)?;
    }
    let durability = durability(namespace, request, port, cache);
    match request.action {
        Action::Read => pipeline::read(namespace, range, port).await,
        Action::Write => pipeline::write(namespace, range, port, durability).await,
        Action::Flush => flush(namespace, port.sender()).await,
        Action::Compare => compare::compare(namespace, range, port).await,
        Action::Verify => compare::verify(namespace, range, port.cancel_token()).await,
        Action::WriteZeroes { deallocate } => {
            clear::write_zeroes(namespace, range, deallocate, durability, port).await
        }
        Action::DatasetManagement { ranges, list_bytes, deallocate } => {
            let list = clear::fetch_ranges(namespace, ranges, list_bytes, port).await?;
            // Without AD the ranges are only access hints, which are ignored.
            if deallocate { clear::discard(namespace, &list, durability, port).await } else { Ok(()) }
        }
        Action::ChangeReservations { opcode, cdw10, data_bytes } => {
            reservation::change(namespace, opcode, cdw10, data_bytes, port).await
        }
        Action::ReportReservations { bytes } => reservation::report(namespace, bytes, port).await,
    }
}

/// Executes a Flush command (NVME N16). The caller must have checked the reservations.
pub(crate) async fn flush<B: Backend>(namespace: &NamespaceCore<B>, sender: Sender) -> Result<(), Status> {
    namespace.backend().flush_for(sender).await.map_err(error_status)
}

/// Reads a single slice.
#[inline]
async fn read<B: Backend, P: DataPort>(
    namespace: &NamespaceCore<B>,
    range: ByteRange,
    port: &P,
) -> Result<(), Status> {
    port.backend_started();
    let data = namespace.backend().read(range, port.cancel_token()).await;
    port.backend_finished();
    port.deliver(0, range.len as u32, data.map_err(error_status)?).await
}

/// Writes a single slice.
#[inline]
async fn write<B: Backend, P: DataPort>(
    namespace: &NamespaceCore<B>,
    range: ByteRange,
    port: &P,
    durability: Durability,
) -> Result<(), Status> {
    let mut data = port.fetch(0, range.len as u32).await?;
    let _running = match namespace.try_start_write(range, port)? {
        Some(running) => running,
        None => {
            // The gate stays closed while a device hangs, and all connections of a thread share the receive buffers.
            data = WriteData::Buffer(data.into_buffer());
            namespace.start_write(range, port).await?
        }
    };
    port.cancel_token().check().map_err(error_status)?;
    port.backend_started();
    let written = namespace.backend().write(range, data, durability, port.cancel_token()).await;
    port.backend_finished();
    written.map_err(error_status)
}

#[inline]
pub(super) fn durability<B: Backend>(
    namespace: &NamespaceCore<B>,
    request: &Request,
    port: &impl DataPort,
    cache: WriteCache,
) -> Durability {
    // NVME N16
    if request.force_unit_access
        || cache == WriteCache::Disabled
        || !namespace.backend().may_cache_writes_of(port.sender().host)
    {
        Durability::Durable
    } else {
        Durability::Cached
    }
}
