//! The per-block values of a journal record, which are not copied for encoding or decoding.

use zerocopy::little_endian::U32;

use crate::checksum::{Checksum, Fingerprint};

/// One checksum per block of a record.
pub type RecordChecksums<'a> = RecordValues<'a, Checksum>;

/// One fingerprint per block of a record.
pub type RecordFingerprints<'a> = RecordValues<'a, Fingerprint>;

/// One 32-bit value per block, borrowed from the caller or from an encoded journal block.
#[derive(Debug, Clone, Copy)]
pub struct RecordValues<'a, T>(Values<'a, T>);

#[derive(Debug, Clone, Copy)]
enum Values<'a, T> {
    Native(&'a [T]),
    Encoded(&'a [U32]),
}

impl<'a, T: Copy + From<u32> + Into<u32>> RecordValues<'a, T> {
    pub(super) const fn encoded(values: &'a [U32]) -> Self {
        Self(Values::Encoded(values))
    }

    /// Returns the size of the encoding in bytes.
    pub(super) const fn encoded_bytes(&self) -> usize {
        self.len() * size_of::<U32>()
    }

    /// Encodes the values at the start of `out`, and returns the rest of it.
    #[inline]
    pub(super) fn encode<'o>(&self, out: &'o mut [u8]) -> &'o mut [u8] {
        let (out, rest) = out.split_at_mut(self.encoded_bytes());
        for (out, value) in out.chunks_exact_mut(size_of::<U32>()).zip(self.iter()) {
            out.copy_from_slice(&value.into().to_le_bytes());
        }
        rest
    }

    /// Returns the number of blocks.
    pub const fn len(&self) -> usize {
        match self.0 {
            Values::Native(values) => values.len(),
            Values::Encoded(values) => values.len(),
        }
    }

    /// Returns whether there are no values.
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Iterates over the values in block order.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = T> + use<'a, T> {
        let (native, encoded): (&[T], &[U32]) = match self.0 {
            Values::Native(values) => (values, &[]),
            Values::Encoded(values) => (&[], values),
        };
        native.iter().copied().chain(encoded.iter().map(|value| T::from(value.get())))
    }
}

impl<'a, T> From<&'a [T]> for RecordValues<'a, T> {
    fn from(values: &'a [T]) -> Self {
        Self(Values::Native(values))
    }
}

impl<T: Copy + From<u32> + Into<u32> + PartialEq> PartialEq for RecordValues<'_, T> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<T: Copy + From<u32> + Into<u32> + Eq> Eq for RecordValues<'_, T> {}
