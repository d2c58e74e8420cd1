//! Write Zeroes and Dataset Management.

use ashlar_backend::{Backend, ByteRange, Clear, Durability};
use ashlar_nvme::Status;
use ashlar_nvme::nvm::DsmRange;
use ashlar_reactor::yield_now;

use super::namespace::NamespaceCore;
use super::port::DataPort;
use super::slices::slices;
use super::status::error_status;

/// Maximum bytes cleared before a waiting fused pair may run. Backends also yield internally.
const CLEAR_SLICE_BYTES: u64 = 1024 * 1024 * 1024;

/// Makes a range read as zeroes. WZSL keeps it below one slice (NVME N2).
pub(super) async fn write_zeroes<B: Backend, P: DataPort>(
    namespace: &NamespaceCore<B>,
    range: ByteRange,
    deallocate: bool,
    durability: Durability,
    port: &P,
) -> Result<(), Status> {
    let mode = if deallocate { Clear::Deallocate } else { Clear::Zero };
    let _running = namespace.start_write(range, port).await?;
    namespace.backend().clear(range, mode, durability, port.cancel_token()).await.map_err(error_status)
}

/// Fetches the non-empty byte ranges of a Dataset Management command. All are validated before any is executed.
pub(super) async fn fetch_ranges<B: Backend, P: DataPort>(
    namespace: &NamespaceCore<B>,
    ranges: u16,
    list_bytes: u16,
    port: &P,
) -> Result<Vec<ByteRange>, Status> {
    let list = port.fetch(0, u32::from(list_bytes)).await?;
    let list =
        DsmRange::slice_from(&list).get(..usize::from(ranges)).ok_or(Status::DATA_SGL_LENGTH_INVALID)?;
    namespace.with_namespace(|namespace| {
        if !list.iter().all(|range| range.fits(namespace.blocks)) {
            return Err(Status::LBA_OUT_OF_RANGE);
        }
        let shift = namespace.lba.shift();
        let bytes = |range: &DsmRange| ByteRange {
            offset: range.slba.get() << shift,
            len: u64::from(range.nlb.get()) << shift,
        };
        Ok(list.iter().map(bytes).filter(|range| range.len > 0).collect())
    })
}

/// Splits a range at multiples of [`CLEAR_SLICE_BYTES`]. A backend could not free a unit of allocation that is split
/// between two slices.
fn aligned_slices(range: ByteRange) -> impl Iterator<Item = ByteRange> {
    let bytes_to_boundary = CLEAR_SLICE_BYTES - range.offset % CLEAR_SLICE_BYTES;
    let head = ByteRange { len: range.len.min(bytes_to_boundary), ..range };
    let rest = slices(ByteRange { offset: head.end(), len: range.len - head.len }, CLEAR_SLICE_BYTES);
    std::iter::once(head).chain(rest.map(|(_, slice)| slice))
}

/// Discards ranges in bounded slices.
pub(super) async fn discard<B: Backend, P: DataPort>(
    namespace: &NamespaceCore<B>,
    ranges: &[ByteRange],
    durability: Durability,
    port: &P,
) -> Result<(), Status> {
    for &range in ranges {
        for slice in aligned_slices(range) {
            let running = namespace.start_write(slice, port).await?;
            let cleared = namespace
                .backend()
                .clear(slice, Clear::Discard, Durability::Cached, port.cancel_token())
                .await;
            drop(running);
            cleared.map_err(error_status)?;
            yield_now().await;
        }
    }
    // One flush covers all ranges.
    if durability == Durability::Durable && namespace.volatile_cache() {
        namespace.backend().flush().await.map_err(error_status)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_discard_is_split_at_aligned_offsets() {
        const GIB: u64 = CLEAR_SLICE_BYTES;
        let ends =
            |offset, len| Vec::from_iter(aligned_slices(ByteRange { offset, len }).map(ByteRange::end));
        assert_eq!(ends(4096, 2 * GIB), [GIB, 2 * GIB, 2 * GIB + 4096]);
        assert_eq!(ends(GIB, GIB), [2 * GIB]);
        assert_eq!(ends(512, 512), [1024]);
    }
}
