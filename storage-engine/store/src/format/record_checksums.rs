//! The checksums of a journal record, which are not copied for encoding or decoding.

use zerocopy::little_endian::U32;

use crate::checksum::Checksum;

/// Per-block checksums of a write record, borrowed from the caller or from an encoded journal block.
#[derive(Debug, Clone, Copy)]
pub struct RecordChecksums<'a>(ChecksumSlice<'a>);

#[derive(Debug, Clone, Copy)]
enum ChecksumSlice<'a> {
    Native(&'a [Checksum]),
    Encoded(&'a [U32]),
}

impl<'a> RecordChecksums<'a> {
    pub(super) const fn encoded(checksums: &'a [U32]) -> Self {
        Self(ChecksumSlice::Encoded(checksums))
    }

    /// Encodes the checksums at the start of `out`.
    #[inline]
    pub(super) fn encode(&self, out: &mut [u8]) {
        for (out, checksum) in out.chunks_exact_mut(size_of::<U32>()).zip(self.iter()) {
            out.copy_from_slice(&checksum.0.to_le_bytes());
        }
    }

    /// Returns the number of checksums.
    pub const fn len(&self) -> usize {
        match self.0 {
            ChecksumSlice::Native(checksums) => checksums.len(),
            ChecksumSlice::Encoded(checksums) => checksums.len(),
        }
    }

    /// Returns whether there are no checksums.
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Iterates over the checksums in block order.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = Checksum> + use<'a> {
        let (native, encoded): (&[Checksum], &[U32]) = match self.0 {
            ChecksumSlice::Native(checksums) => (checksums, &[]),
            ChecksumSlice::Encoded(checksums) => (&[], checksums),
        };
        native.iter().copied().chain(encoded.iter().map(|checksum| Checksum(checksum.get())))
    }
}

impl<'a> From<&'a [Checksum]> for RecordChecksums<'a> {
    fn from(checksums: &'a [Checksum]) -> Self {
        Self(ChecksumSlice::Native(checksums))
    }
}

impl PartialEq for RecordChecksums<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for RecordChecksums<'_> {}
