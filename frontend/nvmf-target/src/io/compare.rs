//! Compare and Verify: reads that return no data to the host.

use ashlar_backend::{Backend, ByteRange, CancelToken, ReadData};
use ashlar_nvme::Status;
use ashlar_reactor::yield_now;

use super::namespace::NamespaceCore;
use super::port::DataPort;
use super::slices::slices;
use super::status::error_status;
use crate::limits::SLICE_BYTES;

/// Compares the range with the host's data.
pub(super) async fn compare<B: Backend, P: DataPort>(
    namespace: &NamespaceCore<B>,
    range: ByteRange,
    port: &P,
) -> Result<(), Status> {
    for (offset, slice) in slices(range, u64::from(SLICE_BYTES)) {
        let expected = port.fetch(offset as u32, slice.len as u32).await?.into_buffer();
        let stored = namespace.backend().read(slice, port.cancel_token()).await.map_err(error_status)?;
        if !equal(&stored, &expected) {
            return Err(Status::COMPARE_FAILURE);
        }
    }
    Ok(())
}

/// Returns whether the stored data equals `expected`.
pub(super) fn equal(stored: &ReadData, expected: &[u8]) -> bool {
    match stored {
        ReadData::Buffer(bytes) => **bytes == *expected,
        ReadData::Zeroes => expected.iter().all(|&byte| byte == 0),
    }
}

/// Reads and discards the range so that the backend verifies its checksums, if it has any.
pub(super) async fn verify<B: Backend>(
    namespace: &NamespaceCore<B>,
    range: ByteRange,
    cancel: &CancelToken,
) -> Result<(), Status> {
    for (_, slice) in slices(range, u64::from(SLICE_BYTES)) {
        drop(namespace.backend().read(slice, cancel).await.map_err(error_status)?);
        // A Verify can cover 256 MiB, and an in-memory backend may never yield.
        yield_now().await;
    }
    Ok(())
}
