//! Splits a transfer into pieces of bounded size.

use ashlar_backend::ByteRange;

/// Splits `range` into slices of at most `max_bytes`, each paired with its offset in the transfer.
pub(super) fn slices(range: ByteRange, max_bytes: u64) -> impl Iterator<Item = (u64, ByteRange)> {
    let count = range.len.div_ceil(max_bytes);
    (0..count).map(move |index| {
        let offset = index * max_bytes;
        (offset, ByteRange { offset: range.offset + offset, len: max_bytes.min(range.len - offset) })
    })
}
